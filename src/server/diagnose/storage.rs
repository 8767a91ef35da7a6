//! Checks the data directory: access, format, lock and disk space.

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use keystead_storage::{FORMAT, LogEngineName, StorageError, read_format};
use rustix::fs::Access;

use super::{Check, Status};

/// Free disk space in bytes that a server needs to start.
const MIN_FREE_BYTES: u64 = 64 << 20;
/// Free disk space in bytes below which the disk may soon be full.
const LOW_FREE_BYTES: u64 = 1 << 30;

/// Checks a data directory: access, format, lock and disk space.
pub(super) fn check(path: &Path, log_engine: Option<LogEngineName>) -> Check {
    let mut checks = vec![directory(path)];
    if checks[0].status != Status::Fail && path.exists() {
        checks.push(format(path, log_engine));
        checks.push(lock(path));
    }
    checks.push(space(path));
    Check::group("Check Storage", checks)
}

/// Whether a running server has locked the data directory.
pub(super) fn is_in_use(path: &Path) -> bool {
    File::open(path.join("LOCK")).is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock)))
}

fn directory(path: &Path) -> Check {
    const NAME: &str = "Check Data Directory";
    let shown = path.display();
    let about = match std::fs::metadata(path) {
        Ok(about) => about,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return missing(path),
        Err(error) => {
            let advice = "run this as the user that runs the server; if you do, give that user access to the directory";
            return Check::fail(NAME, format!("{shown}: {error}"), advice);
        }
    };
    if !about.is_dir() {
        return Check::fail(
            NAME,
            format!("{shown} is not a directory"),
            "choose another path, or remove what is there",
        );
    }
    if !writable(path) {
        let advice =
            format!("run this as the user that runs the server; if you do, chown {shown} to that user");
        return Check::fail(NAME, format!("{shown} is not writable"), advice);
    }
    let own = rustix::process::geteuid().as_raw();
    if about.uid() != own {
        let advice = "run the server and this command as the user that owns the data";
        return Check::warn(
            NAME,
            format!("{shown} belongs to user {}, but this command runs as {own}", about.uid()),
            advice,
        );
    }
    if about.mode() & 0o077 != 0 {
        let message = format!("other users can read {shown} (mode {:03o})", about.mode() & 0o777);
        return Check::warn(NAME, message, format!("chmod 700 {shown}"));
    }
    Check::ok(NAME, format!("{shown} is private and writable"))
}

fn missing(path: &Path) -> Check {
    const NAME: &str = "Check Data Directory";
    let parent = nearest_existing(path);
    if parent.is_dir() && writable(parent) {
        return Check::ok(NAME, format!("{} will be created at the first start", path.display()));
    }
    let advice = format!("create {} for the user that runs the server, with mode 700", path.display());
    Check::fail(
        NAME,
        format!("{} does not exist, and cannot be created in {}", path.display(), parent.display()),
        advice,
    )
}

fn nearest_existing(path: &Path) -> &Path {
    let above = path.ancestors().find(|path| path.exists());
    // The last ancestor of a relative path is empty, which means the working directory.
    above.filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn writable(path: &Path) -> bool {
    rustix::fs::access(path, Access::WRITE_OK | Access::EXEC_OK).is_ok()
}

fn format(path: &Path, configured: Option<LogEngineName>) -> Check {
    const NAME: &str = "Check Data Format";
    match read_format(path) {
        Ok(None) => Check::ok(NAME, "the directory has not been used yet"),
        Ok(Some(found)) => match configured.filter(|configured| *configured != found) {
            None => Check::ok(NAME, format!("format {FORMAT}, log engine {found}")),
            Some(configured) => {
                fail(NAME, &StorageError::OtherLogEngine { path: path.to_owned(), found, configured })
            }
        },
        Err(error) => fail(NAME, &error),
    }
}

/// Creates a failed check from a storage error.
/// Its text is the problem and, after a semicolon, the remedy.
fn fail(name: &str, error: &StorageError) -> Check {
    let text = error.to_string();
    match text.split_once("; ") {
        Some((problem, remedy)) => Check::fail(name, problem, remedy),
        None => Check::fail(name, text, "see the system's error for this file"),
    }
}

fn lock(path: &Path) -> Check {
    const NAME: &str = "Check Data Directory Lock";
    if is_in_use(path) {
        let message = format!("a running server uses {}", path.display());
        return Check::warn(NAME, message, "stop that server before you start another one here");
    }
    Check::ok(NAME, "no server uses it")
}

fn space(path: &Path) -> Check {
    const NAME: &str = "Check Disk Space";
    let place = nearest_existing(path);
    let shown = place.display();
    let free = match rustix::fs::statvfs(place) {
        Ok(about) => about.f_bavail.saturating_mul(about.f_frsize),
        Err(error) => return Check::skip(NAME, format!("the free space at {shown} is unknown: {error}")),
    };
    let message = format!("{} MiB free at {shown}", free >> 20);
    match free {
        _ if free < MIN_FREE_BYTES => Check::fail(
            NAME,
            message,
            format!("a server needs {} MiB to start: free space on this disk", MIN_FREE_BYTES >> 20),
        ),
        _ if free < LOW_FREE_BYTES => {
            Check::warn(NAME, message, "free space on this disk: the log and snapshots may need 1 GiB")
        }
        _ => Check::ok(NAME, message),
    }
}
