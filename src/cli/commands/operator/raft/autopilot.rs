//! `operator raft autopilot state`, `get-config` and `set-config`.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::cli::{Context, Document, Format, GoDuration, Invocation, Outcome, data, flags, output};

const CONFIG: &str = "sys/storage/raft/autopilot/configuration";

pub fn get_config(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.read(CONFIG, &[]).context("Error fetching autopilot configuration")?;
    let config = response.and_then(|secret| secret.data).unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, Document::Value(Value::Object(config)));
    }
    ui.output(&config_table(&config));
    Ok(())
}

fn config_table(config: &Map<String, Value>) -> String {
    let rows = [
        ("Cleanup Dead Servers", "cleanup_dead_servers"),
        ("Last Contact Threshold", "last_contact_threshold"),
        ("Dead Server Last Contact Threshold", "dead_server_last_contact_threshold"),
        ("Server Stabilization Time", "server_stabilization_time"),
        ("Min Quorum", "min_quorum"),
        ("Max Trailing Logs", "max_trailing_logs"),
    ];
    let row = |(name, key): (&str, &str)| vec![name.to_owned(), text(config, key)];
    output::table(&["Key", "Value"], &rows.map(row))
}

flags! {
    /// Flags of `operator raft autopilot set-config`. The API has the same names.
    #[derive(Serialize)]
    pub struct SetFlags {
        cleanup_dead_servers: Option<bool> => "Remove dead members automatically; requires -min-quorum.",
        last_contact_threshold: Option<GoDuration> =>
            "Time without contact after which a member is unhealthy.",
        dead_server_last_contact_threshold: Option<GoDuration> =>
            "Time without contact after which a member is dead; at least 1m.",
        max_trailing_logs: Option<i64> => "Number of missing log entries after which a member is unhealthy.",
        min_quorum: Option<i64> => "Number of voters that remain at least when dead members are removed.",
        server_stabilization_time: Option<GoDuration> =>
            "Time that a member must be healthy before it becomes a voter, if the cluster has three voters.",
        disable_upgrade_migration: Option<bool> => "Requires Vault Enterprise. The server refuses it.",
    }
}

pub fn set_config(invocation: &mut Invocation<'_, '_>, flags: &SetFlags) -> Outcome {
    invocation.expect_args(0)?;
    let body = data::given(json!(flags));
    let session = invocation.session()?;
    session
        .call("POST", CONFIG, &[], Some(&Value::Object(body)))
        .context("Error setting autopilot configuration")?;
    Ok(())
}

pub fn state(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response =
        session.read("sys/storage/raft/autopilot/state", &[]).context("Error checking autopilot state")?;
    let Some(state) = response.and_then(|secret| secret.data) else { return Ok(()) };
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, state_document(&state));
    }
    ui.output(&state_text(&state));
    Ok(())
}

fn text(map: &Map<String, Value>, key: &str) -> String {
    map.get(key).filter(|value| !value.is_null()).map(output::format_go).unwrap_or_default()
}

fn names(state: &Map<String, Value>, key: &str) -> Vec<String> {
    state.get(key).and_then(Value::as_array).into_iter().flatten().map(output::format_go).collect()
}

fn servers(state: &Map<String, Value>) -> impl Iterator<Item = (&String, &Map<String, Value>)> {
    let servers = state.get("servers").and_then(Value::as_object).into_iter().flatten();
    servers.filter_map(|(id, server)| Some((id, server.as_object()?)))
}

fn state_text(state: &Map<String, Value>) -> String {
    let mut out = String::new();
    for (label, key) in
        [("Healthy:", "healthy"), ("Failure Tolerance:", "failure_tolerance"), ("Leader:", "leader")]
    {
        let _ = writeln!(out, "{label:<33}{}", text(state, key));
    }
    for (label, key) in [("Voters:", "voters"), ("Non Voters:", "non_voters")] {
        let names = names(state, key);
        if key == "voters" || !names.is_empty() {
            let _ = writeln!(out, "{label}");
            for name in names {
                let _ = writeln!(out, "   {name}");
            }
        }
    }
    out.push_str("Servers:\n");
    for (id, server) in servers(state) {
        let _ = writeln!(out, "   {id}");
        for (label, key) in [
            ("Name:", "name"),
            ("Address:", "address"),
            ("Status:", "status"),
            ("Node Status:", "node_status"),
            ("Healthy:", "healthy"),
            ("Last Contact:", "last_contact"),
            ("Last Term:", "last_term"),
            ("Last Index:", "last_index"),
            ("Version:", "version"),
            ("Upgrade Version:", "upgrade_version"),
            ("Redundancy Zone:", "redundancy_zone"),
            ("Node Type:", "node_type"),
        ] {
            let value = text(server, key);
            if !value.is_empty() || key == "version" {
                let _ = writeln!(out, "      {label:<19}{value}");
            }
        }
    }
    out.trim_end().to_owned()
}

/// Converts the autopilot state to a document with the field names of Vault's JSON output.
fn state_document(state: &Map<String, Value>) -> Document {
    let value = |map: &Map<String, Value>, key: &str| map.get(key).cloned().unwrap_or_default();
    let string = |map: &Map<String, Value>, key: &str| Value::from(text(map, key));
    let server = |server: &Map<String, Value>| {
        let fields = [
            ("ID", "id"),
            ("Name", "name"),
            ("Address", "address"),
            ("NodeStatus", "node_status"),
            ("LastContact", "last_contact"),
            ("LastTerm", "last_term"),
            ("LastIndex", "last_index"),
            ("Healthy", "healthy"),
            ("StableSince", "stable_since"),
            ("Status", "status"),
            ("Version", "version"),
            ("UpgradeVersion", "upgrade_version"),
            ("NodeType", "node_type"),
        ];
        Document::object(fields.map(|(name, key)| match name {
            "UpgradeVersion" | "Version" => (name, string(server, key)),
            _ => (name, value(server, key)),
        }))
    };
    let servers = servers(state).map(|(id, fields)| (id.clone(), server(fields)));
    Document::object([
        ("Healthy", Document::Value(value(state, "healthy"))),
        ("FailureTolerance", Document::Value(value(state, "failure_tolerance"))),
        ("Servers", Document::object(servers)),
        ("Leader", Document::Value(value(state, "leader"))),
        ("Voters", Document::Value(value(state, "voters"))),
        ("NonVoters", Document::Value(value(state, "non_voters"))),
        ("Upgrade", Document::Value(Value::Null)),
        ("OptimisticFailureTolerance", Document::Value(value(state, "optimistic_failure_tolerance"))),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn state_has_the_labels_of_vault() {
        let state = json!({
            "healthy": true, "failure_tolerance": 0, "leader": "n0", "voters": ["n0"], "non_voters": ["n1"],
            "servers": {
                "n0": {"id": "n0", "name": "n0", "address": "127.0.0.1:8201", "status": "leader",
                       "node_status": "alive", "healthy": true, "last_contact": "0s", "last_term": 3,
                       "last_index": 33, "version": "1.16.3", "node_type": "voter"},
            },
        });
        let expected = "\
Healthy:                         true
Failure Tolerance:               0
Leader:                          n0
Voters:
   n0
Non Voters:
   n1
Servers:
   n0
      Name:              n0
      Address:           127.0.0.1:8201
      Status:            leader
      Node Status:       alive
      Healthy:           true
      Last Contact:      0s
      Last Term:         3
      Last Index:        33
      Version:           1.16.3
      Node Type:         voter";
        assert_eq!(state_text(state.as_object().unwrap()), expected);
    }

    #[test]
    fn configuration_is_printed_as_a_table() {
        let config = json!({
            "cleanup_dead_servers": false, "last_contact_threshold": "10s",
            "dead_server_last_contact_threshold": "24h0m0s", "server_stabilization_time": "10s",
            "min_quorum": 0, "max_trailing_logs": 1000,
        });
        let expected = "\
Key                                   Value
---                                   -----
Cleanup Dead Servers                  false
Last Contact Threshold                10s
Dead Server Last Contact Threshold    24h0m0s
Server Stabilization Time             10s
Min Quorum                            0
Max Trailing Logs                     1000";
        assert_eq!(config_table(config.as_object().unwrap()), expected);
    }
}
