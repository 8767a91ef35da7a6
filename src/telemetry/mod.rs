//! The log and the metrics of this process.

mod collector;
pub mod log_file;
pub mod logging;
mod process;
mod push;
mod snapshot;

use std::sync::{Arc, OnceLock};

use collector::Collector;

use crate::config::TelemetryConfig;

static METRICS: OnceLock<Arc<Collector>> = OnceLock::new();

/// Starts to collect metrics, and to send them to the configured servers.
///
/// # Errors
/// If metrics are collected already, or a thread does not start.
pub fn install_metrics(config: &TelemetryConfig) -> Result<(), String> {
    let collector = Collector::install(config)?;
    // In a test a second server may run in the same process. It shares the metrics.
    drop(METRICS.set(collector));
    Ok(())
}

/// Sets the value of the label `cluster`, by which dashboards for Vault select their series.
pub fn set_cluster_name(name: &str) {
    if let Some(collector) = METRICS.get() {
        name.clone_into(&mut collector.cluster_name.lock());
    }
}

/// Returns the metrics of this process in the text format of Prometheus. `None` if it is disabled.
/// Empty before [`install_metrics`].
pub fn metrics_text() -> Option<String> {
    METRICS.get().map_or_else(|| Some(String::new()), |collector| collector.prometheus())
}

/// Returns the metrics of this process in the JSON format of Vault.
/// Empty before [`install_metrics`].
pub fn metrics_json() -> String {
    METRICS.get().map(|collector| collector.json()).unwrap_or_default()
}
