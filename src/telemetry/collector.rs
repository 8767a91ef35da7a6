//! Collects the metrics of this process, and formats them for Prometheus and Vault's clients.

use std::{
    io,
    sync::Arc,
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use metrics_exporter_prometheus::{
    Matcher, PrometheusBuilder, PrometheusHandle, formatting::sanitize_label_value,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::{
    process, push,
    snapshot::{Names, Snapshot},
};
use crate::{config::TelemetryConfig, secret};

/// Upper bounds of the buckets of `kms_http_request_duration_seconds`.
const REQUEST_SECONDS: [f64; 13] =
    [0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];
/// Time between two merges of the samples of histograms, which take more memory until then.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Number of upkeeps in one interval of the JSON format. As in Vault, an interval has ten seconds.
const UPKEEPS: u32 = 2;

/// Beginnings of the names of the metrics that have the label `cluster` in Vault.
const WITH_CLUSTER_LABEL: [&str; 8] = [
    "vault_core_active",
    "vault_core_in_flight_requests",
    "vault_core_mount_table_",
    "vault_core_performance_standby",
    "vault_core_replication_",
    "vault_core_unsealed",
    "vault_token_count",
    "vault_token_creation",
];

/// Collects the metrics of this process.
pub(super) struct Collector {
    recorded: PrometheusHandle,
    /// Whether clients may read the text format of Prometheus.
    prometheus: bool,
    /// Prefix that replaces `vault` in the names of Vault's metrics.
    prefix: Option<String>,
    names: Names,
    /// Runtime whose tasks are counted.
    runtime: Option<Handle>,
    started: SystemTime,
    interval: Mutex<Interval>,
    /// Name of the cluster. It is empty until the node is unsealed for the first time.
    pub(super) cluster_name: Mutex<String>,
}

/// The last complete interval of the JSON format.
#[derive(Default)]
struct Interval {
    /// All metrics at the end of the interval.
    end: Snapshot,
    json: Option<String>,
}

impl Collector {
    /// Installs the metrics recorder, and starts the threads that update and send the metrics.
    pub(super) fn install(config: &TelemetryConfig) -> Result<Arc<Self>, String> {
        let names = Names::new(config);
        let mut builder = PrometheusBuilder::new()
            .set_buckets_for_metric(
                Matcher::Full("kms_http_request_duration_seconds".to_owned()),
                &REQUEST_SECONDS,
            )
            .map_err(|error| error.to_string())?;
        if config.enable_hostname_label {
            builder = builder.add_global_label("host", names.hostname());
        }
        let collector = Arc::new(Self {
            recorded: builder.install_recorder().map_err(|error| error.to_string())?,
            prometheus: !config.prometheus_retention_time.is_zero(),
            prefix: config.metrics_prefix.as_deref().map(prometheus_prefix),
            names,
            runtime: Handle::try_current().ok(),
            started: SystemTime::now(),
            interval: Mutex::default(),
            cluster_name: Mutex::default(),
        });
        // Alerts need these values before the first change.
        for name in
            ["keystead_node_disk_slow", "keystead_node_fenced", "vault_core_active", "vault_core_unsealed"]
        {
            metrics::gauge!(name).set(0.0);
        }
        for name in
            ["leadership_lost", "leadership_setup_failed", "post_unseal", "pre_seal", "step_down", "unseal"]
        {
            drop(metrics::histogram!(format!("vault_core_{name}")));
        }
        // These are roles of Vault Enterprise. Dashboards select nodes by them.
        for role in ["dr_primary", "dr_secondary", "performance_primary", "performance_secondary"] {
            metrics::gauge!(format!("vault_core_replication_{role}")).set(0.0);
        }
        metrics::gauge!("vault_core_performance_standby").set(0.0);
        metrics::counter!("vault_audit_log_request_failure").absolute(0);
        metrics::counter!("keystead_raft_resignations_total").absolute(0);
        metrics::counter!("keystead_raft_log_reversions_total").absolute(0);
        let failed = |error: io::Error| format!("a thread for metrics does not start: {error}");
        start_upkeep(Arc::clone(&collector)).map_err(failed)?;
        push::start(&collector, config).map_err(failed)?;
        Ok(collector)
    }

    /// The metrics in the text format of Prometheus. `None` if the configuration disables it.
    pub(super) fn prometheus(&self) -> Option<String> {
        let text = self.prometheus.then(|| self.render())?;
        let text = with_cluster_label(&text, &self.cluster_name.lock());
        Some(match &self.prefix {
            Some(prefix) => text
                .replace("# TYPE vault_", &format!("# TYPE {prefix}_"))
                .replace("\nvault_", &format!("\n{prefix}_")),
            None => text,
        })
    }

    /// The metrics of the last complete interval in the JSON format of Vault (`sys/metrics`).
    /// Before the first one is complete, those since the start.
    pub(super) fn json(&self) -> String {
        let complete = self.interval.lock().json.clone();
        complete.unwrap_or_else(|| {
            let seconds = self.started.elapsed().unwrap_or_default().as_secs_f64();
            let changes = self.snapshot().changes_since(&Snapshot::default());
            changes.to_json(&self.names, seconds.max(1.0), unix_seconds())
        })
    }

    /// Current values of all metrics.
    pub(super) fn snapshot(&self) -> Snapshot {
        Snapshot::parse(&self.render())
    }

    /// Names of the metrics for JSON and statsd.
    pub(super) fn names(&self) -> &Names {
        &self.names
    }

    fn render(&self) -> String {
        metrics::gauge!("keystead_mlock_failures").set(secret::mlock_failures() as f64);
        process::update_metrics(self.runtime.as_ref(), self.started);
        self.recorded.render()
    }

    fn complete_interval(&self) {
        let now = self.snapshot();
        let mut interval = self.interval.lock();
        let changes = now.changes_since(&interval.end);
        let seconds = (UPKEEP_INTERVAL * UPKEEPS).as_secs();
        let start = unix_seconds().saturating_sub(seconds);
        *interval = Interval { end: now, json: Some(changes.to_json(&self.names, seconds as f64, start)) };
    }
}

/// Adds the label `cluster`. It is no part of the recorded series, so that none keeps an old name.
fn with_cluster_label(text: &str, cluster: &str) -> String {
    let label = format!("cluster=\"{}\"", sanitize_label_value(cluster));
    let labelled = |line: &str| match line.find(['{', ' ']).map(|end| line.split_at(end)) {
        Some((name, rest)) if WITH_CLUSTER_LABEL.iter().any(|start| name.starts_with(start)) => {
            match rest.strip_prefix('{') {
                Some(rest) => format!("{name}{{{label},{rest}"),
                None => format!("{name}{{{label}}}{rest}"),
            }
        }
        _ => line.to_owned(),
    };
    text.split_inclusive('\n').map(labelled).collect()
}

fn start_upkeep(collector: Arc<Collector>) -> io::Result<()> {
    let upkeep = move || {
        loop {
            for _ in 0..UPKEEPS {
                thread::sleep(UPKEEP_INTERVAL);
                collector.recorded.run_upkeep();
            }
            collector.complete_interval();
        }
    };
    thread::Builder::new().name("metrics".to_owned()).spawn(upkeep).map(drop)
}

fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn prometheus_prefix(prefix: &str) -> String {
    prefix.replace(|c: char| !c.is_ascii_alphanumeric(), "_")
}
