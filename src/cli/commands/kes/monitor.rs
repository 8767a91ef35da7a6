//! `kes status`, `kes log` and `kes metric`. They print JSON if the output is not a terminal.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde_json::Value;

use super::{
    COLOR, JSON,
    client::{ClientFlags, KesClient},
    fail, text,
};
use crate::{
    cli::{GoDuration, Invocation, Outcome, flags},
    logical::time::go_duration,
};

flags! {
    /// Flags of `kes status`.
    pub struct StatusFlags {
        short: bool => "Print only the address.",
        s: bool => "Short for -short.",
        api: bool => "List the routes of the server.",
        json: bool => JSON,
        color: Option<String> => COLOR,
        client: ClientFlags,
    }
}

/// Runs `kes status`.
pub fn status(invocation: &mut Invocation<'_, '_>, flags: &StatusFlags) -> Outcome {
    invocation.expect_args(0)?;
    let client = KesClient::open(invocation, &flags.client)?;
    let started = Instant::now();
    let status = client.call("GET", "/v1/status", "", None).map_err(fail)?;
    let latency = started.elapsed();
    let routes = flags.api.then(|| client.call("GET", "/v1/api", "", None));
    let routes = routes.transpose().map_err(fail)?;
    if flags.json || !invocation.ui.prints_to_terminal() {
        invocation.ui.output(&routes.as_ref().unwrap_or(&status).to_string());
    } else {
        let mut lines = vec![format!("● {}", client.server())];
        if !flags.short && !flags.s {
            let rows = [
                ("Version", text(&status, "version").to_owned()),
                ("Uptime", go_duration(status["uptime"].as_i64().unwrap_or_default())),
                ("Latency", format!("{}ms", latency.as_millis())),
                ("OS", text(&status, "os").to_owned()),
                ("CPUs", format!("{} {}", status["num_cpu_used"], text(&status, "arch"))),
            ];
            lines.extend(rows.map(|(label, value)| format!("  {label:<8} {value}")));
        }
        if let Some(Value::Array(routes)) = &routes {
            lines.push(format!("\n  {:<7} {:<28} Timeout", "Method", "API"));
            lines.extend(routes.iter().map(|route| {
                let timeout = route["timeout"].as_i64().filter(|seconds| *seconds > 0);
                let timeout = timeout.map_or_else(|| "Inf".to_owned(), go_duration);
                format!("  {:<7} {:<28} {timeout}", text(route, "method"), text(route, "path"))
            }));
        }
        invocation.ui.output(&lines.join("\n"));
    }
    if status["keystore_unreachable"] == true || status["keystore_unavailable"] == true {
        return Err(fail("the server runs, but it cannot reach its keys; see its log"));
    }
    Ok(())
}

flags! {
    /// Flags of `kes log`.
    pub struct LogFlags {
        audit: bool => "Follow the audit log. This is the default.",
        error: bool => "Follow the error log.",
        json: bool => JSON,
        client: ClientFlags,
    }
}

/// Runs `kes log`.
pub fn log(invocation: &mut Invocation<'_, '_>, flags: &LogFlags) -> Outcome {
    invocation.expect_args(0)?;
    let errors = flags.error;
    if errors && flags.audit {
        return Err(fail("use only one of -audit and -error"));
    }
    let as_json = flags.json || !invocation.ui.prints_to_terminal();
    // A quiet server sends nothing for any length of time.
    let client = KesClient::with_timeout(invocation, &flags.client, Duration::MAX)?;
    let followed = client.follow(if errors { "/v1/log/error" } else { "/v1/log/audit" }, |line| {
        let event: Value = serde_json::from_str(line).unwrap_or_default();
        invocation.ui.output(&match (as_json, errors) {
            (true, _) => line.to_owned(),
            (false, true) => text(&event, "message").escape_debug().to_string(),
            (false, false) => audit_row(&event),
        });
        !invocation.ui.output_has_failed()
    });
    followed.map_err(|why| fail(format!("failed to follow the log: {why}")))
}

/// Formats an audit event. A client chooses the path, so its control characters are escaped.
fn audit_row(event: &Value) -> String {
    let request = &event["request"];
    format!(
        "{}  {}  {:<20.20}  {:<15}  {}",
        text(event, "time").get(11..19).unwrap_or_default(),
        event["response"]["code"],
        text(request, "identity"),
        text(request, "ip"),
        text(request, "path").escape_debug(),
    )
}

flags! {
    /// Flags of `kes metric`.
    pub struct MetricFlags {
        rate: Option<GoDuration> => "Time between two lines; 5s by default.",
        client: ClientFlags,
    }
}

/// Runs `kes metric`.
pub fn metric(invocation: &mut Invocation<'_, '_>, flags: &MetricFlags) -> Outcome {
    const COLUMNS: [&str; 4] = ["success", "error", "failure", "active"];
    invocation.expect_args(0)?;
    let rate = flags.rate.and_then(GoDuration::unsigned).filter(|rate| !rate.is_zero());
    let client = KesClient::open(invocation, &flags.client)?;
    let as_json = !invocation.ui.prints_to_terminal();
    if !as_json {
        invocation
            .ui
            .output(&format!("{:>12}{:>12}{:>12}{:>12}", "OK [2xx]", "Err [4xx]", "Err [5xx]", "Active"));
    }
    loop {
        let response = client.send("GET", "/v1/metrics", None);
        let response = response.map_err(|why| fail(format!("failed to fetch metrics: {why}")))?;
        let metrics = parse_metrics(&String::from_utf8_lossy(&response.body));
        let count = |name| metrics[format!("kes_http_request_{name}")].as_u64().unwrap_or_default();
        let row = COLUMNS.map(|name| format!("{:>12}", count(name))).concat();
        invocation.ui.output(&if as_json { metrics.to_string() } else { row });
        if invocation.ui.output_has_failed() {
            return Ok(());
        }
        std::thread::sleep(rate.unwrap_or(Duration::from_secs(5)));
    }
}

/// Converts the text format of Prometheus to the JSON of KES: sums, and times in nanoseconds.
fn parse_metrics(text: &str) -> Value {
    let nanoseconds = |seconds: f64| (seconds * 1e9).round() as u64;
    let mut sums =
        BTreeMap::from(["success", "error", "failure"].map(|n| (format!("kes_http_request_{n}"), 0)));
    let mut buckets = BTreeMap::new();
    for line in text.lines().filter(|line| line.starts_with("kes_")) {
        let Some((series, Ok(value))) = line.rsplit_once(' ').map(|(s, value)| (s, value.parse::<f64>()))
        else {
            continue;
        };
        match series.split_once('{').unwrap_or((series, "")) {
            ("kes_http_response_time_bucket", labels) => {
                let limit = labels.split('"').nth(1).and_then(|limit| limit.parse::<f64>().ok());
                if let Some(limit) = limit.filter(|limit| limit.is_finite()) {
                    buckets.insert(nanoseconds(limit).to_string(), value as u64);
                }
            }
            ("kes_http_response_time_sum" | "kes_http_response_time_count", _) => {}
            (name @ "kes_system_up_time", _) => drop(sums.insert(name.to_owned(), nanoseconds(value))),
            (name, _) => *sums.entry(name.to_owned()).or_default() += value as u64,
        }
    }
    let mut metrics = Value::from_iter(sums);
    metrics["kes_http_response_time"] = Value::from_iter(buckets);
    metrics
}
