//! Checks the limits of the operating system: open files and locked memory.

use rustix::process::{Resource, Rlimit, getrlimit};

use super::Check;
use crate::{config::ServerConfig, secret};

/// Recommended minimum.
/// Below it, a busy server runs out of file descriptors for connections and storage.
const LOW_OPEN_FILES: u64 = 4096;
/// Required minimum. Below it, the server may not start.
const MIN_OPEN_FILES: u64 = 256;

/// Checks the limit of open files, and whether memory can be locked.
pub(super) fn check(config: &ServerConfig) -> Check {
    Check::group("Check Operating System", vec![open_files(), locked_memory(config.disable_mlock)])
}

/// Checks the limit of open files (`RLIMIT_NOFILE`).
pub(super) fn open_files() -> Check {
    open_files_of(getrlimit(Resource::Nofile))
}

fn open_files_of(limit: Rlimit) -> Check {
    const NAME: &str = "Check Open File Limit";
    // The server raises the soft limit to the hard limit. No limit counts as the highest value.
    let limit = limit.maximum.unwrap_or(u64::MAX);
    let advice = "raise it: LimitNOFILE=65536 in the systemd unit, or ulimit -n 65536";
    let message = if limit == u64::MAX { "no limit".to_owned() } else { format!("{limit} files") };
    match limit {
        _ if limit < MIN_OPEN_FILES => Check::fail(NAME, message, advice),
        _ if limit < LOW_OPEN_FILES => Check::warn(NAME, message, advice),
        _ => Check::ok(NAME, message),
    }
}

/// Checks that a page of memory can be locked, like the server does for its keys.
fn locked_memory(disabled: bool) -> Check {
    const NAME: &str = "Check Memory Lock";
    if disabled {
        let advice = "disable or encrypt swap, or remove disable_mlock";
        return Check::warn(NAME, "disable_mlock is set: keys may be written to swap", advice);
    }
    if !secret::can_lock() {
        let advice = "allow it: LimitMEMLOCK=infinity in the systemd unit, or CAP_IPC_LOCK; \
                      or set disable_mlock on a machine without swap";
        return Check::warn(NAME, "this user is not allowed to lock memory", advice);
    }
    Check::ok(NAME, "memory can be locked")
}

#[cfg(test)]
mod tests {
    use super::{super::Status, *};

    #[test]
    fn low_limits_are_reported() {
        let open_files = |current, maximum| open_files_of(Rlimit { current, maximum }).status;
        assert_eq!(open_files(Some(100), Some(100)), Status::Fail);
        assert_eq!(open_files(Some(1024), Some(1024)), Status::Warn);
        assert_eq!(open_files(Some(1024), Some(65536)), Status::Ok);
        assert_eq!(open_files(None, None), Status::Ok);
        assert_eq!(locked_memory(true).status, Status::Warn);
    }
}
