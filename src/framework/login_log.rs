//! Tells operators why a login failed. The client often gets a less exact message.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::EngineRequest;
use crate::logical::{Request, uuid};

/// Anyone can cause failed logins, so the log gets at most this many in each [`WINDOW`].
const MAX_LINES: u64 = 200;
const WINDOW: Duration = Duration::from_secs(10);
/// A reason can quote what the client sent, so it is cut to this length.
const MAX_CHARS: usize = 512;

/// The start of the current window, and the number of failed logins in it.
static RECENT: Mutex<Option<(Instant, u64)>> = Mutex::new(None);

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
    /// `check` names the failed check, such as `bound_audiences`. `reason` must have no secrets.
    pub fn failed(&self, name: &str, check: &'static str, reason: impl Display) {
        metrics::counter!("keystead_login_failures_total", "check" => check).increment(1);
        let Some(omitted) = admit() else { return };
        let cut = |text: &str| text.chars().take(MAX_CHARS).collect::<String>();
        tracing::warn!(
            request_id = %uuid::format(&self.request_id),
            mount = self.mount.as_str(),
            client = self.client_address.as_str(),
            name = ?cut(name),
            check,
            reason = ?cut(&reason.to_string()),
            omitted = (omitted > 0).then_some(omitted),
            "login failed"
        );
    }
}

/// Counts a failure. `None` if it must not be logged, else the number of omitted ones before it.
fn admit() -> Option<u64> {
    let mut recent = RECENT.lock();
    let (start, count) = recent.get_or_insert_with(|| (Instant::now(), 0));
    let mut omitted = 0;
    if start.elapsed() >= WINDOW {
        omitted = count.saturating_sub(MAX_LINES);
        (*start, *count) = (Instant::now(), 0);
    }
    *count += 1;
    (*count <= MAX_LINES).then_some(omitted)
}
