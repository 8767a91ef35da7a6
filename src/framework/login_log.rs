//! Tells operators why a login failed. The client often gets a less exact message.

use std::{
    collections::BTreeMap,
    fmt::Display,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::EngineRequest;
use crate::logical::{Request, uuid};

/// Anyone can cause failed logins, so the log gets at most this many of a mount in each [`WINDOW`].
const MAX_LINES: u64 = 200;
const WINDOW: Duration = Duration::from_secs(10);
/// A reason can quote what the client sent, so it is cut to this length after escaping.
const MAX_BYTES: usize = 512;

/// The start of the current window, and the number of failed logins in it, by the path of the mount.
static RECENT: Mutex<BTreeMap<String, (Instant, u64)>> = Mutex::new(BTreeMap::new());

/// Logs and counts the failure of a login. A preparation can take it along.
#[derive(Clone)]
pub struct LoginLog {
    request_id: [u8; 16],
    mount: String,
    client_address: String,
}

impl LoginLog {
    /// Creates the log of a login or a renewal.
    pub fn new(request: &EngineRequest<'_>) -> Self {
        Self::at(request.original, &request.mount.path)
    }

    /// Creates the log of a request that continues a login at the mount with this path.
    pub fn at(request: &Request, mount: &str) -> Self {
        Self {
            request_id: request.id.0,
            mount: mount.to_owned(),
            client_address: request.client_address.clone(),
        }
    }

    /// Reports that the login of the role or user `name` failed.
    ///
    /// `check` names the failed check, such as `bound_audiences`. `reason` must have no secrets. `name`
    /// must be empty unless it is known to be a name: a client may have sent its secret in that field.
    pub fn failed(&self, name: &str, check: &'static str, reason: impl Display) {
        metrics::counter!("keystead_login_failures_total", "check" => check).increment(1);
        let Some(omitted) = admit(&self.mount) else { return };
        tracing::warn!(
            request_id = %uuid::format(&self.request_id),
            mount = self.mount.as_str(),
            client = self.client_address.as_str(),
            name = %quoted(name),
            check,
            reason = %quoted(&reason.to_string()),
            omitted = (omitted > 0).then_some(omitted),
            "login failed"
        );
    }
}

/// Returns a text in quotation marks, escaped and then cut.
fn quoted(text: &str) -> String {
    let mut out = String::from('"');
    for c in text.chars() {
        if out.len() >= MAX_BYTES {
            break;
        }
        if c == '\'' { out.push(c) } else { out.extend(c.escape_debug()) }
    }
    out + "\""
}

/// Counts a failure. `None` if it must not be logged, else the number of omitted ones before it.
fn admit(mount: &str) -> Option<u64> {
    let mut recent = RECENT.lock();
    recent.retain(|_, (start, count)| start.elapsed() < WINDOW || *count > MAX_LINES);
    let (start, count) = recent.entry(mount.to_owned()).or_insert_with(|| (Instant::now(), 0));
    let mut omitted = 0;
    if start.elapsed() >= WINDOW {
        omitted = count.saturating_sub(MAX_LINES);
        (*start, *count) = (Instant::now(), 0);
    }
    *count += 1;
    (*count <= MAX_LINES).then_some(omitted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_short_and_hides_no_other_mount() {
        assert!(quoted(&"\u{10fffd}".repeat(600)).len() < MAX_BYTES + 16);
        assert_eq!((0..1_000).filter_map(|_| admit("auth/flooded/")).count() as u64, MAX_LINES);
        assert_eq!(admit("auth/other/"), Some(0));
    }
}
