//! Metrics of requests and responses. The handles are kept, because a lookup by name and labels
//! costs more than the update.

use std::{collections::HashMap, sync::OnceLock, time::Duration};

use metrics::{Counter, Histogram};
use parking_lot::RwLock;

use crate::{
    core::{Core, registry::is_login},
    logical::Operation,
    state::MountEntry,
};

/// All operations, in the order of their counters.
const OPERATIONS: [Operation; 6] = [
    Operation::Read,
    Operation::List,
    Operation::Update,
    Operation::Patch,
    Operation::Delete,
    Operation::Help,
];

/// The lowest status code of a response, and the number of codes.
const FIRST_STATUS: u16 = 100;
const STATUSES: usize = 500;
/// Maximum number of mounts with their own metrics for each operation. Metrics are kept until the
/// server stops, also those of deleted mounts.
const MAX_MOUNTS: usize = 200;

/// Handles of the metrics about requests and HTTP responses.
pub(in crate::core) struct RequestMetrics {
    request_ms: Histogram,
    login_ms: Histogram,
    /// For each operation the number of errors and the number of successes.
    requests: [[Counter; 2]; OPERATIONS.len()],
    /// For each operation the durations by path of the mount.
    mounts: [RwLock<HashMap<String, Histogram>>; OPERATIONS.len()],
    response_seconds: Histogram,
    /// For each status code the counters of Keystead and of Vault.
    responses: Box<[OnceLock<[Counter; 2]>]>,
}

impl RequestMetrics {
    /// Creates the metrics. Must be called after the metrics recorder is installed.
    pub fn new() -> Self {
        let requests = OPERATIONS.map(|operation| {
            ["error", "ok"].map(|outcome| {
                metrics::counter!("keystead_core_requests_total", "operation" => operation.name(),
                    "outcome" => outcome)
            })
        });
        let metrics = Self {
            request_ms: metrics::histogram!("vault_core_handle_request"),
            login_ms: metrics::histogram!("vault_core_handle_login_request"),
            requests,
            mounts: Default::default(),
            response_seconds: metrics::histogram!("kms_http_request_duration_seconds"),
            responses: (0..STATUSES).map(|_| OnceLock::new()).collect(),
        };
        // `rate()` in Prometheus needs the value before the first increment.
        metrics.responses_with(200);
        metrics
    }

    /// Counts a request and its duration.
    ///
    /// `mount` is the mount that it belongs to, and the path below it.
    pub fn count(
        &self,
        operation: Operation,
        mount: Option<(&MountEntry, &str)>,
        ok: bool,
        elapsed: Duration,
    ) {
        let milliseconds = elapsed.as_secs_f64() * 1_000.0;
        let is_login = mount.is_some_and(|(mount, path)| mount.is_auth() && is_login(mount, path, operation));
        let total = if is_login { &self.login_ms } else { &self.request_ms };
        total.record(milliseconds);
        let at = OPERATIONS.iter().position(|known| *known == operation);
        let at = at.expect("every operation is listed");
        self.requests[at][usize::from(ok)].increment(1);
        let Some((MountEntry { path: mount, .. }, _)) = mount else { return };
        let known = self.mounts[at].read();
        if let Some(histogram) = known.get(mount) {
            return histogram.record(milliseconds);
        }
        let is_full = known.len() >= MAX_MOUNTS;
        drop(known);
        if !is_full {
            let histogram = metrics::histogram!(format!("vault_route_{}_{mount}", operation.name()));
            histogram.record(milliseconds);
            self.mounts[at].write().insert(mount.clone(), histogram);
        }
    }

    fn responses_with(&self, status: u16) -> Option<&[Counter; 2]> {
        let counters = self.responses.get(usize::from(status.checked_sub(FIRST_STATUS)?))?;
        Some(counters.get_or_init(|| {
            let (code, class) = (status.to_string(), format!("{}xx", status / 100));
            [
                metrics::counter!("kms_http_requests_total", "code" => code.clone()),
                metrics::counter!("vault_core_response_status_code", "code" => code, "type" => class),
            ]
        }))
    }
}

impl Core {
    /// Counts an HTTP response and its duration in the metrics.
    pub(crate) fn count_response(&self, status: u16, elapsed: Duration) {
        self.request_metrics.response_seconds.record(elapsed);
        for counter in self.request_metrics.responses_with(status).into_iter().flatten() {
            counter.increment(1);
        }
    }
}
