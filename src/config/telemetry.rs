//! The `telemetry` block.

use std::time::Duration;

use super::error::{ConfigError, ConfigWarning};
use super::section::{KeySupport, Keys, Section};

use KeySupport::{NotNeeded, NotYet, Supported};

/// The `telemetry` block: settings for metrics.
#[derive(Debug, Clone, PartialEq)]
pub struct TelemetryConfig {
    /// Zero disables the text format of Prometheus. Other values have no effect.
    ///
    /// In Vault, it is the time for which a metric without updates is kept. Keystead keeps all.
    pub prometheus_retention_time: Duration,
    /// Whether to omit the host name from the names of gauges in JSON and statsd.
    ///
    /// In the text format of Prometheus, names never contain it.
    pub disable_hostname: bool,
    /// Whether metrics have the host name as the label `host`, and not in the names of gauges.
    pub enable_hostname_label: bool,
    /// Prefix of metric names instead of `vault`.
    pub metrics_prefix: Option<String>,
    /// Host and port of a statsd server.
    pub statsd_address: Option<String>,
    /// Host and port of a statsite server.
    pub statsite_address: Option<String>,
    /// Host and port of a DogStatsD server.
    pub dogstatsd_addr: Option<String>,
    /// Tags of all metrics for the DogStatsD server, such as `env:prod`.
    pub dogstatsd_tags: Vec<String>,
    /// Vault's prefixes of metrics to allow (`+prefix`) or block (`-prefix`). It has no effect.
    pub prefix_filter: Vec<String>,
    /// Vault's switch that allows metrics that match no prefix filter. It has no effect.
    pub filter_default: bool,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            prometheus_retention_time: Duration::from_secs(24 * 3600),
            disable_hostname: false,
            enable_hostname_label: false,
            metrics_prefix: None,
            statsd_address: None,
            statsite_address: None,
            dogstatsd_addr: None,
            dogstatsd_tags: Vec::new(),
            prefix_filter: Vec::new(),
            filter_default: true,
        }
    }
}

/// The known keys of the block `telemetry`.
pub(super) const KEYS: Keys = &[
    ("prometheus_retention_time", Supported),
    ("disable_hostname", Supported),
    ("enable_hostname_label", Supported),
    ("metrics_prefix", Supported),
    ("usage_gauge_period", NotNeeded("usage metrics are cheap and updated every three seconds")),
    ("maximum_gauge_cardinality", NotNeeded("usage metrics have few labels")),
    ("prefix_filter", NotYet),
    ("filter_default", NotYet),
    ("lease_metrics_epsilon", NotYet),
    ("num_lease_metrics_buckets", NotYet),
    ("add_lease_metrics_namespace_labels", NotYet),
    ("rollback_metrics_include_mount_point", NotYet),
    ("add_mount_point_rollback_metrics", NotYet),
    ("statsite_address", Supported),
    ("statsd_address", Supported),
    ("dogstatsd_addr", Supported),
    ("dogstatsd_tags", Supported),
    ("circonus_api_token", NotYet),
    ("circonus_api_app", NotYet),
    ("circonus_api_url", NotYet),
    ("circonus_submission_interval", NotYet),
    ("circonus_submission_url", NotYet),
    ("circonus_check_id", NotYet),
    ("circonus_check_force_metric_activation", NotYet),
    ("circonus_check_instance_id", NotYet),
    ("circonus_check_search_tag", NotYet),
    ("circonus_check_display_name", NotYet),
    ("circonus_check_tags", NotYet),
    ("circonus_broker_id", NotYet),
    ("circonus_broker_select_tag", NotYet),
    ("stackdriver_project_id", NotYet),
    ("stackdriver_location", NotYet),
    ("stackdriver_namespace", NotYet),
    ("stackdriver_debug_logs", NotYet),
];

/// Parses the `telemetry` block. Returns the defaults without one.
pub(super) fn read(
    server: &Section<'_>,
    warnings: &mut Vec<ConfigWarning>,
) -> Result<TelemetryConfig, ConfigError> {
    let default = TelemetryConfig::default();
    let Some(block) = server.block("telemetry")? else { return Ok(default) };
    let section = block.open("telemetry", &[KEYS], warnings)?;
    let prometheus_retention_time = section.duration("prometheus_retention_time")?;
    Ok(TelemetryConfig {
        prometheus_retention_time: prometheus_retention_time.unwrap_or(default.prometheus_retention_time),
        disable_hostname: section.boolean("disable_hostname")?.unwrap_or(false),
        enable_hostname_label: section.boolean("enable_hostname_label")?.unwrap_or(false),
        metrics_prefix: section.string("metrics_prefix")?,
        statsd_address: section.parsed_or_ignored("statsd_address", host_and_port, warnings)?,
        statsite_address: section.parsed_or_ignored("statsite_address", host_and_port, warnings)?,
        dogstatsd_addr: section.parsed_or_ignored("dogstatsd_addr", host_and_port, warnings)?,
        dogstatsd_tags: section.strings("dogstatsd_tags")?,
        prefix_filter: section.strings("prefix_filter")?,
        filter_default: section.boolean("filter_default")?.unwrap_or(true),
    })
}

fn host_and_port(text: &str) -> Result<String, String> {
    let is_valid =
        text.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if is_valid { Ok(text.to_owned()) } else { Err("must be HOST:PORT, such as 127.0.0.1:8125".to_owned()) }
}
