//! `operator raft autopilot state`, `get-config` and `set-config`.

use keystead_client::documents::{AutopilotServer, AutopilotSettings, AutopilotStatus};
use serde::Serialize;
use serde_json::{Value, json};

use crate::cli::{Context, Document, Format, GoDuration, Invocation, Outcome, data, flags, output, response};

const CONFIG: &str = "sys/storage/raft/autopilot/configuration";

pub fn get_config(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.read(CONFIG, &[]).context("Error fetching autopilot configuration")?;
    let config = response::data_of(response);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, Document::Value(config));
    }
    ui.output(&config_table(response::read(&config)?));
    Ok(())
}

fn config_table(config: AutopilotSettings) -> String {
    let rows = [
        ("Cleanup Dead Servers", config.cleanup_dead_servers.to_string()),
        ("Last Contact Threshold", config.last_contact_threshold),
        ("Dead Server Last Contact Threshold", config.dead_server_last_contact_threshold),
        ("Server Stabilization Time", config.server_stabilization_time),
        ("Min Quorum", config.min_quorum.to_string()),
        ("Max Trailing Logs", config.max_trailing_logs.to_string()),
    ];
    output::table(&["Key", "Value"], &rows.map(|(name, value)| vec![name.to_owned(), value]))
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
    let state = response::read(&state.into())?;
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, state_document(state));
    }
    ui.output(&state_text(state));
    Ok(())
}

fn state_text(state: AutopilotStatus) -> String {
    let mut lines = vec![
        format!("{:<33}{}", "Healthy:", state.healthy),
        format!("{:<33}{}", "Failure Tolerance:", state.failure_tolerance),
        format!("{:<33}{}", "Leader:", state.leader),
    ];
    let non_voters = state.non_voters.filter(|names| !names.is_empty()).map(|names| ("Non Voters:", names));
    for (label, names) in std::iter::once(("Voters:", state.voters)).chain(non_voters) {
        lines.push(label.to_owned());
        lines.extend(names.iter().map(|name| format!("   {name}")));
    }
    lines.push("Servers:".to_owned());
    for (id, server) in state.servers {
        lines.push(format!("   {id}"));
        for (label, value) in [
            ("Name:", server.name),
            ("Address:", server.address),
            ("Status:", server.status),
            ("Node Status:", server.node_status),
            ("Healthy:", server.healthy.to_string()),
            ("Last Contact:", server.last_contact),
            ("Last Term:", server.last_term.to_string()),
            ("Last Index:", server.last_index.to_string()),
            ("Version:", server.version),
            ("Upgrade Version:", server.upgrade_version),
            ("Redundancy Zone:", server.redundancy_zone),
            ("Node Type:", server.node_type.unwrap_or_default()),
        ] {
            if !value.is_empty() || label == "Version:" {
                lines.push(format!("      {label:<19}{value}"));
            }
        }
    }
    lines.join("\n").trim_end().to_owned()
}

/// Converts the autopilot state to a document with the field names of Vault's JSON output.
fn state_document(state: AutopilotStatus) -> Document {
    let server = |server: AutopilotServer| {
        Document::object([
            ("ID", Value::from(server.id)),
            ("Name", server.name.into()),
            ("Address", server.address.into()),
            ("NodeStatus", server.node_status.into()),
            ("LastContact", server.last_contact.into()),
            ("LastTerm", server.last_term.into()),
            ("LastIndex", server.last_index.into()),
            ("Healthy", server.healthy.into()),
            ("StableSince", server.stable_since.into()),
            ("Status", server.status.into()),
            ("Version", server.version.into()),
            ("UpgradeVersion", server.upgrade_version.into()),
            ("NodeType", server.node_type.into()),
        ])
    };
    let servers = state.servers.into_iter().map(|(id, fields)| (id, server(fields)));
    Document::object([
        ("Healthy", Document::from(state.healthy)),
        ("FailureTolerance", state.failure_tolerance.into()),
        ("Servers", Document::object(servers)),
        ("Leader", state.leader.into()),
        ("Voters", state.voters.into()),
        ("NonVoters", state.non_voters.into()),
        ("Upgrade", Value::Null.into()),
        ("OptimisticFailureTolerance", state.optimistic_failure_tolerance.into()),
    ])
}

#[cfg(test)]
mod tests {
    use keystead_client::documents::parse;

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
        assert_eq!(state_text(parse(&state).unwrap()), expected);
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
        assert_eq!(config_table(parse(&config).unwrap()), expected);
    }
}
