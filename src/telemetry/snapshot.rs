//! The values of all metrics at one time, with Vault's names.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use crate::config::TelemetryConfig;

/// Vault's names of those of its metrics that Keystead has, too.
/// In the format of Prometheus they begin with `vault_`, and have `_` instead of `.`.
pub const VAULT_NAMES: &[&str] = &[
    "audit.log_request",
    "audit.log_request_failure",
    "autopilot.failure_tolerance",
    "autopilot.healthy",
    "autopilot.node.healthy",
    "barrier.delete.count",
    "barrier.get.count",
    "barrier.list.count",
    "barrier.put.count",
    "core.active",
    "core.handle_login_request",
    "core.handle_request",
    "core.in_flight_requests",
    "core.leadership_lost",
    "core.leadership_setup_failed",
    "core.mount_table.num_entries",
    "core.performance_standby",
    "core.post_unseal",
    "core.pre_seal",
    "core.replication.dr.primary",
    "core.replication.dr.secondary",
    "core.replication.performance.primary",
    "core.replication.performance.secondary",
    "core.response_status_code",
    "core.step_down",
    "core.unseal",
    "core.unsealed",
    "expire.num_irrevocable_leases",
    "expire.num_leases",
    "raft.apply",
    "raft.commitTime",
    "raft.leader.lastContact",
    "raft.peers",
    "raft.state.leader",
    "raft_storage.stats.applied_index",
    "runtime.alloc_bytes",
    "runtime.num_goroutines",
    "runtime.sys_bytes",
    "token.count",
    "token.creation",
];

/// Formats the names of metrics for JSON and statsd.
/// They are like `vault.core.handle_request`, and `vault.HOST.core.unsealed` for a gauge.
pub(super) struct Names {
    prefix: String,
    hostname: String,
    gauges_have_hostname: bool,
}

impl Names {
    pub(super) fn new(config: &TelemetryConfig) -> Self {
        Self {
            prefix: config.metrics_prefix.clone().unwrap_or_else(|| "vault".to_owned()),
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            gauges_have_hostname: !config.disable_hostname && !config.enable_hostname_label,
        }
    }

    /// Returns the host name of this machine.
    pub(super) fn hostname(&self) -> &str {
        &self.hostname
    }

    /// Returns the name of a metric for JSON and statsd, without a host name.
    pub(super) fn plain(&self, name: &str) -> String {
        format!("{}.{}", self.prefix, vault_name(name))
    }

    /// Returns the name of a metric for JSON and statsd. That of a gauge contains the host name.
    /// The configuration can disable the host name.
    pub(super) fn full(&self, name: &str, value: Value) -> String {
        match value {
            Value::Gauge(_) if self.gauges_have_hostname => {
                format!("{}.{}.{}", self.prefix, self.hostname, vault_name(name))
            }
            _ => self.plain(name),
        }
    }
}

/// Returns Vault's name of a metric, without `vault`.
/// Metrics that Vault does not have keep their name.
fn vault_name(name: &str) -> String {
    let Some(rest) = name.strip_prefix("vault_") else { return name.to_owned() };
    if let Some((operation, mount)) = rest.strip_prefix("route_").and_then(|route| route.split_once('_')) {
        return format!("route.{operation}.{}", mount.replace('_', "-"));
    }
    let known = VAULT_NAMES.iter().find(|known| known.replace('.', "_") == rest);
    known.map_or(rest, |known| *known).to_owned()
}

/// The type and value of a metric.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Value {
    Counter(f64),
    Gauge(f64),
    Samples(Samples),
}

/// Summary of the samples of a histogram.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub(super) struct Samples {
    pub(super) count: f64,
    pub(super) sum: f64,
    /// Minimum of the last minute. `None` if only buckets are known.
    pub(super) min: Option<f64>,
    /// Maximum of the last minute. `None` if only buckets are known.
    pub(super) max: Option<f64>,
}

/// Names and values of the labels.
type Labels = Vec<(String, String)>;

/// The values of all metrics at one time, by name and labels.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Snapshot(pub(super) BTreeMap<(String, Labels), Value>);

impl Snapshot {
    /// Parses the text format of Prometheus, as the recorder writes it.
    pub(super) fn parse(text: &str) -> Self {
        let mut metrics = BTreeMap::new();
        let (mut family, mut kind) = ("", "");
        for line in text.lines() {
            if let Some(declared) = line.strip_prefix("# TYPE ") {
                (family, kind) = declared.split_once(' ').unwrap_or_default();
                continue;
            }
            let Some((series, value)) = line.rsplit_once(' ') else { continue };
            let (name, labels) = series.split_once('{').unwrap_or((series, ""));
            let (Some(part), Ok(value)) = (name.strip_prefix(family), value.parse::<f64>()) else {
                continue;
            };
            // The schedule or other object of this metric does not exist any more.
            if value.is_nan() {
                continue;
            }
            let mut labels = parse_labels(labels);
            let value = match (kind, part) {
                ("counter", "") => Value::Counter(value),
                ("gauge", "") => Value::Gauge(value),
                ("summary" | "histogram", "" | "_sum" | "_count") => {
                    let quantile = labels.iter().position(|(name, _)| name == "quantile");
                    let quantile = quantile.map(|at| labels.remove(at).1);
                    let key = (family.to_owned(), labels);
                    let samples = metrics.entry(key).or_insert(Value::Samples(Samples::default()));
                    if let Value::Samples(samples) = samples {
                        match (part, quantile.as_deref()) {
                            ("_sum", _) => samples.sum = value,
                            ("_count", _) => samples.count = value,
                            (_, Some("0")) => samples.min = Some(value),
                            (_, Some("1")) => samples.max = Some(value),
                            _ => {}
                        }
                    }
                    continue;
                }
                _ => continue,
            };
            metrics.insert((family.to_owned(), labels), value);
        }
        Self(metrics)
    }

    /// Returns all gauges, and the increase of the other metrics since the snapshot `before`.
    pub(super) fn changes_since(&self, before: &Self) -> Self {
        let changes = self.0.iter().filter_map(|(key, now)| {
            let (value, is_idle) = match (*now, before.0.get(key)) {
                (Value::Gauge(now), _) => (Value::Gauge(now), false),
                (Value::Counter(now), before) => {
                    let before = if let Some(Value::Counter(before)) = before { *before } else { 0.0 };
                    (Value::Counter(now - before), now <= before)
                }
                (Value::Samples(now), before) => {
                    let before =
                        if let Some(Value::Samples(before)) = before { *before } else { Samples::default() };
                    let (count, sum) = (now.count - before.count, now.sum - before.sum);
                    (Value::Samples(Samples { count, sum, ..now }), count <= 0.0)
                }
            };
            (!is_idle).then(|| (key.clone(), value))
        });
        Self(changes.collect())
    }

    /// Formats the metrics of an interval as JSON, like Vault's `sys/metrics`.
    /// The interval began at `start` (Unix time in seconds) and took `seconds`.
    pub(super) fn to_json(&self, names: &Names, seconds: f64, start: u64) -> String {
        let (mut gauges, mut counters, mut samples) = (Vec::new(), Vec::new(), Vec::new());
        for ((name, labels), value) in &self.0 {
            let labels: BTreeMap<_, _> = labels.iter().cloned().collect();
            let name = names.full(name, *value);
            let summary =
                |count: f64, sum: f64, min: Option<f64>, max: Option<f64>, deviation: Option<f64>| {
                    json!({
                        "Name": name, "Count": count as u64, "Rate": sum / seconds, "Sum": sum, "Min": min,
                        "Max": max, "Mean": sum / count, "Stddev": deviation, "Labels": labels,
                    })
                };
            match *value {
                Value::Gauge(value) => {
                    gauges.push(json!({ "Name": name, "Value": value, "Labels": labels }));
                }
                // Nearly all counters are incremented by one.
                Value::Counter(sum) => counters.push(summary(sum, sum, Some(1.0), Some(1.0), Some(0.0))),
                Value::Samples(all) => samples.push(summary(all.count, all.sum, all.min, all.max, None)),
            }
        }
        let start = i64::try_from(start).ok().and_then(|start| chrono::DateTime::from_timestamp(start, 0));
        json!({
            "Timestamp": start.unwrap_or_default().format("%Y-%m-%d %H:%M:%S +0000 UTC").to_string(),
            "Gauges": gauges,
            "Points": Json::Array(Vec::new()),
            "Counters": counters,
            "Samples": samples,
        })
        .to_string()
    }
}

/// Parses labels such as `a="b",c="d"}`.
fn parse_labels(mut text: &str) -> Labels {
    let mut labels = Labels::new();
    while let Some((name, rest)) = text.split_once("=\"") {
        let mut value = String::new();
        let mut rest = rest.chars();
        while let Some(c) = rest.next() {
            match c {
                '"' => break,
                '\\' => value.extend(rest.next().map(|c| if c == 'n' { '\n' } else { c })),
                c => value.push(c),
            }
        }
        labels.push((name.trim_start_matches(',').to_owned(), value));
        text = rest.as_str();
    }
    labels
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: &str = "# TYPE vault_raft_apply counter\nvault_raft_apply 3\n\n\
        # TYPE keystead_idle counter\nkeystead_idle{a=\"b\"} 3\n";
    const NOW: &str = r#"# HELP vault_raft_apply text 7
# TYPE vault_raft_apply counter
vault_raft_apply 5

# TYPE keystead_idle counter
keystead_idle{a="b"} 3

# TYPE vault_core_unsealed gauge
vault_core_unsealed 1

# TYPE keystead_deleted gauge
keystead_deleted{name="x"} NaN

# TYPE keystead_audit_healthy gauge
keystead_audit_healthy{device="a\\b\"c, d=\"x} 1",n="2"} 0

# TYPE vault_route_read_auth_userpass_ summary
vault_route_read_auth_userpass_{quantile="0"} 2
vault_route_read_auth_userpass_{quantile="0.5"} 3
vault_route_read_auth_userpass_{quantile="1"} 4
vault_route_read_auth_userpass__sum 6
vault_route_read_auth_userpass__count 2

# TYPE kms_http_request_duration_seconds histogram
kms_http_request_duration_seconds_bucket{le="0.5"} 1
kms_http_request_duration_seconds_bucket{le="+Inf"} 1
kms_http_request_duration_seconds_sum 0.25
kms_http_request_duration_seconds_count 1
"#;

    fn document(config: &TelemetryConfig) -> Json {
        let changes = Snapshot::parse(NOW).changes_since(&Snapshot::parse(BEFORE));
        let names = Names { hostname: "host1".to_owned(), ..Names::new(config) };
        serde_json::from_str(&changes.to_json(&names, 10.0, 1_798_107_430)).unwrap()
    }

    #[test]
    fn json_has_the_form_of_vault() {
        let shown = document(&TelemetryConfig::default());
        let expected = json!({
            "Timestamp": "2026-12-24 10:17:10 +0000 UTC",
            "Gauges": [
                { "Name": "vault.host1.keystead_audit_healthy", "Value": 0.0,
                  "Labels": { "device": "a\\b\"c, d=\"x} 1", "n": "2" } },
                { "Name": "vault.host1.core.unsealed", "Value": 1.0, "Labels": {} },
            ],
            "Points": [],
            "Counters": [{ "Name": "vault.raft.apply", "Count": 2, "Rate": 0.2, "Sum": 2.0, "Min": 1.0,
                "Max": 1.0, "Mean": 1.0, "Stddev": 0.0, "Labels": {} }],
            "Samples": [
                { "Name": "vault.kms_http_request_duration_seconds", "Count": 1, "Rate": 0.025, "Sum": 0.25,
                  "Min": null, "Max": null, "Mean": 0.25, "Stddev": null, "Labels": {} },
                { "Name": "vault.route.read.auth-userpass-", "Count": 2, "Rate": 0.6, "Sum": 6.0, "Min": 2.0,
                  "Max": 4.0, "Mean": 3.0, "Stddev": null, "Labels": {} },
            ],
        });
        assert_eq!(shown, expected);
    }

    #[test]
    fn prefix_and_hostname_can_be_configured() {
        let config = TelemetryConfig {
            metrics_prefix: Some("kms".to_owned()),
            disable_hostname: true,
            ..TelemetryConfig::default()
        };
        let shown = document(&config);
        assert_eq!(shown["Gauges"][1]["Name"], "kms.core.unsealed");
        assert_eq!(shown["Counters"][0]["Name"], "kms.raft.apply");
    }
}
