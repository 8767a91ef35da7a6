//! `operator members`.

use keystead_client::documents::{HaNode, HaStatus};
use serde_json::Value;

use crate::{
    cli::{Context, Document, Format, Invocation, Outcome, output, response},
    logical::Timestamp,
};

/// Runs `operator members`, which lists the nodes of the cluster.
pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.raw_json("GET", "sys/ha-status", None).context("Error reading HA status")?;
    let sent = response.get("data").filter(|data| data.is_object()).unwrap_or(&response);
    let HaStatus { nodes } = response::read(sent)?;
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(&table(&nodes));
        return Ok(());
    }
    let nodes = nodes.into_iter().enumerate().map(|(at, node)| document(node, &sent["nodes"][at])).collect();
    output::print(ui, format, Document::object([("Nodes", Document::List(nodes))]))
}

fn table(nodes: &[HaNode]) -> String {
    let in_zones = nodes.iter().any(|node| !node.redundancy_zone.is_empty());
    let mut header =
        vec!["Host Name", "API Address", "Cluster Address", "Active Node", "Version", "Upgrade Version"];
    header.extend(in_zones.then_some("Redundancy Zone"));
    header.push("Last Echo");
    let row = |node: &HaNode| {
        let active = node.active_node.to_string();
        let cells = [
            &node.hostname,
            &node.api_address,
            &node.cluster_address,
            &active,
            &node.version,
            &node.upgrade_version,
        ];
        let mut row = cells.map(String::clone).to_vec();
        row.extend(in_zones.then(|| node.redundancy_zone.clone()));
        let echo = node.last_echo.clone().unwrap_or_default();
        row.push(Timestamp::parse(&echo).map_or(echo, |time| time.whole_seconds()));
        row
    };
    output::table(&header, &nodes.iter().map(row).collect::<Vec<_>>())
}

/// Converts a node to a document: first Vault's fields, then the additional ones of the server.
fn document(node: HaNode, sent: &Value) -> Document {
    let known: [(&str, Value); 7] = [
        ("hostname", node.hostname.into()),
        ("api_address", node.api_address.into()),
        ("cluster_address", node.cluster_address.into()),
        ("active_node", node.active_node.into()),
        ("last_echo", node.last_echo.into()),
        ("version", node.version.into()),
        ("upgrade_version", node.upgrade_version.into()),
    ];
    let mut others = sent.as_object().cloned().unwrap_or_default();
    others.retain(|name, _| known.iter().all(|(known, _)| known != name));
    Document::object(known.map(|(name, value)| (name.to_owned(), value)).into_iter().chain(others))
}

#[cfg(test)]
mod tests {
    use keystead_client::documents::parse;

    use super::*;
    use serde_json::json;

    #[test]
    fn the_active_node_has_no_echo() {
        let nodes = json!([
            {"hostname": "a", "api_address": "https://a", "cluster_address": "https://ac", "active_node": true,
             "last_echo": null, "version": "1.16.3", "upgrade_version": "1.16.3"},
            {"hostname": "b", "api_address": "https://b", "cluster_address": "https://bc", "active_node": false,
             "last_echo": "2026-11-22T10:00:00.123Z", "version": "1.16.3", "upgrade_version": "1.16.3"},
        ]);
        let expected = "\
Host Name    API Address    Cluster Address    Active Node    Version    Upgrade Version    Last Echo
---------    -----------    ---------------    -----------    -------    ---------------    ---------
a            https://a      https://ac         true           1.16.3     1.16.3             n/a
b            https://b      https://bc         false          1.16.3     1.16.3             2026-11-22T10:00:00Z";
        assert_eq!(table(&parse::<Vec<_>>(&nodes).unwrap()), expected);
    }
}
