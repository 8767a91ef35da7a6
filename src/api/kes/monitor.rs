//! The metrics and the log streams of one KES router. They describe only its own requests.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::StatusCode;
use keystead_limits::LogRateLimiter;
use keystead_raft::wall_ms;
use serde_json::{Value, json};
use tokio::sync::broadcast;

use super::{Call, KesError};
use crate::logical::time::rfc3339;

/// Upper bounds of the buckets of `kes_http_response_time` in seconds, as in KES.
const BUCKETS_S: [f64; 10] = [0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 1.5, 3.0, 5.0, 10.0];
/// Maximum number of events that the client of a log stream can be behind.
const MAX_BACKLOG: usize = 4_096;

/// The counters and the log streams of a router.
pub(super) struct Monitor {
    started: Instant,
    /// The start time in RFC 3339.
    pub started_at: String,
    /// The lines of `/v1/log/audit`: one for each request.
    pub audit_log: broadcast::Sender<Bytes>,
    /// The lines of `/v1/log/error`: one for each response with a status 5xx.
    pub error_log: broadcast::Sender<Bytes>,
    active: AtomicU64,
    /// The number of responses with a status 2xx, 4xx and 5xx.
    responses: [AtomicU64; 3],
    /// The number of responses in each bucket, not cumulative. Slower ones are in none.
    buckets: [AtomicU64; BUCKETS_S.len()],
    total_us: AtomicU64,
}

/// A request in progress. It counts as active until it is dropped.
pub(super) struct ActiveRequest<'a> {
    monitor: &'a Monitor,
    started: Instant,
    endpoint: &'static str,
    /// A copy of the call, if a client reads the audit log.
    audited: Option<Box<Call>>,
}

impl Monitor {
    pub fn new() -> Self {
        Self {
            started: Instant::now(),
            started_at: rfc3339(wall_ms()),
            audit_log: broadcast::Sender::new(MAX_BACKLOG),
            error_log: broadcast::Sender::new(MAX_BACKLOG),
            active: AtomicU64::default(),
            responses: Default::default(),
            buckets: Default::default(),
            total_us: AtomicU64::default(),
        }
    }

    pub fn begin(&self, call: &Call) -> ActiveRequest<'_> {
        self.active.fetch_add(1, Relaxed);
        let audited = (self.audit_log.receiver_count() > 0).then(|| Box::new(call.repeated()));
        ActiveRequest { monitor: self, started: Instant::now(), endpoint: call.endpoint.path, audited }
    }

    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the metrics in the text format of Prometheus.
    ///
    /// They have no labels, because older clients refuse a family with several samples.
    pub fn metrics(&self) -> String {
        let [succeeded, refused, failed] = self.responses.each_ref().map(|count| count.load(Relaxed));
        let mut count = 0;
        let mut text = "# TYPE kes_http_response_time histogram\n".to_owned();
        for (bound, bucket) in BUCKETS_S.iter().zip(&self.buckets) {
            count += bucket.load(Relaxed);
            text += &format!("kes_http_response_time_bucket{{le=\"{bound}\"}} {count}\n");
        }
        let count = count.max(succeeded + refused + failed);
        let sum_s = Duration::from_micros(self.total_us.load(Relaxed)).as_secs_f64();
        text += &format!("kes_http_response_time_bucket{{le=\"+Inf\"}} {count}\n");
        text += &format!("kes_http_response_time_sum {sum_s}\nkes_http_response_time_count {count}\n");
        for (name, kind, value) in [
            ("http_request_success", "counter", succeeded),
            ("http_request_error", "counter", refused),
            ("http_request_failure", "counter", failed),
            ("http_request_active", "gauge", self.active.load(Relaxed)),
            ("log_audit_events", "counter", count),
            ("log_error_events", "counter", failed),
            ("system_up_time", "gauge", self.uptime().as_secs()),
            ("system_num_cpu", "gauge", processors()),
            ("system_num_cpu_used", "gauge", processors()),
        ] {
            text += &format!("# TYPE kes_{name} {kind}\nkes_{name} {value}\n");
        }
        text
    }
}

/// Returns the number of processors that this process can use.
pub(super) fn processors() -> u64 {
    std::thread::available_parallelism().map_or(1, |count| count.get() as u64)
}

impl ActiveRequest<'_> {
    /// Counts and logs the response. `error` is `None` for the status 200.
    pub fn finish(self, error: Option<&KesError>) {
        static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
        let (monitor, endpoint, elapsed) = (self.monitor, self.endpoint, self.started.elapsed());
        let status = error.map_or(StatusCode::OK, |error| error.status);
        let class = usize::from(status.is_client_error()) + 2 * usize::from(status.is_server_error());
        monitor.responses[class].fetch_add(1, Relaxed);
        monitor.total_us.fetch_add(elapsed.as_micros() as u64, Relaxed);
        if let Some(bucket) = BUCKETS_S.iter().position(|bound| elapsed.as_secs_f64() <= *bound) {
            monitor.buckets[bucket].fetch_add(1, Relaxed);
        }
        let result = ["ok", "refused", "failed"][class];
        metrics::counter!("keystead_kes_requests_total", "endpoint" => endpoint, "result" => result)
            .increment(1);
        if let Some(error) = error.filter(|_| status.is_server_error()) {
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(endpoint, %error, times, "a request to the KES API failed");
            }
            publish(&monitor.error_log, &json!({ "message": format!("{endpoint}: {error}") }));
        }
        if let Some(call) = &self.audited {
            let ip = call.client_address.parse().ok().map(|address: SocketAddr| address.ip().to_string());
            let event = json!({
                "time": rfc3339(wall_ms()),
                "request": { "ip": ip, "path": call.path, "identity": call.identity().unwrap_or_default() },
                "response": { "code": status.as_u16(), "time": elapsed.as_millis() as u64 },
            });
            publish(&monitor.audit_log, &event);
        }
    }
}

impl Drop for ActiveRequest<'_> {
    fn drop(&mut self) {
        self.monitor.active.fetch_sub(1, Relaxed);
    }
}

fn publish(log: &broadcast::Sender<Bytes>, event: &Value) {
    // An error means that no client reads the log.
    drop(log.send(format!("{event}\n").into()));
}
