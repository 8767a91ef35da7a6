//! `operator raft list-peers`, `remove-peer`, `promote`, `demote` and `join`.

pub(super) mod autopilot;
pub(super) mod cluster_keys;
pub(super) mod rebuild;
pub(super) mod recover;
pub(super) mod restore;
pub mod snapshot;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::cli::{Document, Flag, Format, Invocation, Kind, Outcome, Session, confirm::YES, data, output};

/// Flags of `operator raft join`.
pub const JOIN_FLAGS: &[Flag] = &[
    Flag::new("leader-ca-cert", Kind::Text, "CA certificate of the leader's API, as PEM text or @file."),
    Flag::new("leader-client-cert", Kind::Text, "Client certificate for the leader, as PEM text or @file."),
    Flag::new("leader-client-key", Kind::Text, "Private key of that certificate, as PEM text or @file."),
    Flag::new("retry", Kind::Bool, "Keep trying in the background."),
    Flag::new("non-voter", Kind::Bool, "Join as a non-voter."),
    Flag::new("auto-join-scheme", Kind::Text, "URL scheme of discovered addresses."),
    Flag::new("auto-join-port", Kind::Int, "Port of discovered addresses."),
];

/// Checks that the number of arguments is in `allowed`. `expected` describes it in the error.
pub fn expect_arg_count(
    invocation: &mut Invocation<'_, '_>,
    allowed: &[usize],
    expected: &str,
) -> Result<(), i32> {
    let got = invocation.args.len();
    if allowed.contains(&got) {
        return Ok(());
    }
    Err(invocation.fail(&format!("Incorrect arguments (expected {expected}, got {got})")))
}

/// Runs `operator raft list-peers`, which lists the members of the cluster.
pub fn list_peers(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[0], "0")?;
    let session = invocation.session()?;
    let response = session.read("sys/storage/raft/configuration", &[]);
    let response = response.map_err(|error| {
        invocation.report_api_error("Error reading the raft cluster configuration", &error)
    })?;
    let Some(secret) = response else {
        invocation.ui.error("No raft cluster configuration found");
        return Err(2);
    };
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return Ok(secret.print(ui, format));
    }
    let config = secret.data.as_ref().and_then(|data| data.get("config"));
    let servers = config.and_then(|config| config.get("servers")).and_then(Value::as_array);
    ui.output(&peers_table(servers.map(Vec::as_slice).unwrap_or_default()));
    Ok(0)
}

fn peers_table(servers: &[Value]) -> String {
    let row = |server: &Value| {
        let text = |key: &str| server.get(key).map(output::format_go).unwrap_or_default();
        let leads = server.get("leader").and_then(Value::as_bool).unwrap_or(false);
        let state = if leads { "leader" } else { "follower" };
        let answers = match text("silent_for") {
            silent if silent.is_empty() => "yes".to_owned(),
            silent => format!("no, for {silent}"),
        };
        let round_trip = server.get("round_trip").map_or_else(|| "n/a".to_owned(), output::format_go);
        vec![text("node_id"), text("address"), state.to_owned(), text("voter"), answers, round_trip]
    };
    let header = ["Node", "Address", "State", "Voter", "Answers", "Round Trip"];
    output::table(&header, &servers.iter().map(row).collect::<Vec<_>>())
}

/// Flags of `operator raft remove-peer`.
pub const REMOVE_FLAGS: &[Flag] = &[YES];

/// Exit code of `operator raft verify` if a member differs or does not respond.
const MEMBERS_DIFFER: i32 = 2;

/// Flags of `operator raft verify`.
pub const VERIFY_FLAGS: &[Flag] =
    &[Flag::new("scrub", Kind::Bool, "Each member first reads all its data from disk.")];

/// Runs `operator raft verify`, which compares the data of all members.
pub fn verify(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[0], "0")?;
    let body = json!({"scrub": invocation.flags.bool("scrub")});
    let session = invocation.session()?;
    let response = session.send("PUT", "sys/storage/raft/verify", Some(&body));
    let response =
        response.map_err(|error| invocation.report_api_error("Error comparing the members", &error))?;
    let data = response.and_then(|secret| secret.data).unwrap_or_default();
    let agree = data.get("agree").and_then(Value::as_bool).unwrap_or(false);
    let code = if agree { 0 } else { MEMBERS_DIFFER };
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let fields = data.into_iter().collect::<Vec<_>>();
        return match output::print(ui, format, Document::object(fields)) {
            0 => Ok(code),
            failed => Err(failed),
        };
    }
    let servers = data.get("servers").and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    let majority = data.get("majority").and_then(Value::as_bool).unwrap_or(true);
    ui.output(&format!("Entry {}", data.get("index").map(output::format_go).unwrap_or_default()));
    let (table, advice) = comparison(servers, majority);
    ui.output(&table);
    if let Some(advice) = advice {
        ui.warn(advice);
    }
    Ok(code)
}

/// Returns the digest of each member as a table, and advice if they differ.
/// Without a `majority`, it is unknown which digest is right.
fn comparison(servers: &[Value], majority: bool) -> (String, Option<&'static str>) {
    let text = |server: &Value, key: &str| server.get(key).map(output::format_go).unwrap_or_default();
    let row = |server: &Value| {
        let state = match text(server, "error") {
            _ if server["agrees"] == true => "agrees".to_owned(),
            error if !error.is_empty() => format!("not compared: {error}"),
            _ if majority => "DIFFERS".to_owned(),
            _ => "no majority".to_owned(),
        };
        vec![text(server, "node_id"), text(server, "digest").chars().take(16).collect(), state]
    };
    let table = output::table(&["Node", "Digest", "State"], &servers.iter().map(row).collect::<Vec<_>>());
    let given: BTreeSet<_> =
        servers.iter().map(|server| text(server, "digest")).filter(|digest| !digest.is_empty()).collect();
    let advice = match given.len() {
        0 | 1 => None,
        _ if majority => Some(
            "The data of a member differ from the others. Stop it, run \"operator raft rebuild\" and start it again, so that it receives all data again.",
        ),
        _ => Some(
            "The data of the members differ, and no majority agrees, so it is unknown which data are right. Do not rebuild a member yet. Start the members that did not answer and run this command again with -scrub, which finds damaged data.",
        ),
    };
    (table, advice)
}

/// Runs `operator raft remove-peer`, which removes a member from the cluster.
pub fn remove_peer(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[1], "1")?;
    let name = invocation.args[0].trim().to_owned();
    let body = json!({"server_id": name});
    let session = invocation.session()?;
    // The API reports success even if there is no such member, so a typing error would remain
    // unnoticed.
    let known = peers(&session);
    if !known.is_empty() && !known.contains(&name) {
        let text =
            format!("There is no peer {name:?}, so none was removed. The peers are {}.", known.join(", "));
        invocation.ui.warn(&text);
        return Ok(0);
    }
    invocation.confirm(&format!(
        "This removes {name} from the cluster. It stops serving. To join again, it needs an empty data directory."
    ))?;
    let response = session.call("PUT", "sys/storage/raft/remove-peer", &[], Some(&body));
    response
        .map_err(|error| invocation.report_api_error("Error removing the peer from raft cluster", &error))?;
    invocation.ui.output("Peer removed successfully!");
    Ok(0)
}

/// Returns the node IDs of all members. Empty if the server does not return them.
fn peers(session: &Session) -> Vec<String> {
    let response = session.read("sys/storage/raft/configuration", &[]).ok().flatten();
    let data = response.and_then(|secret| secret.data).unwrap_or_default();
    let servers = data.get("config").and_then(|config| config["servers"].as_array()).cloned();
    let ids = servers.unwrap_or_default().into_iter();
    ids.filter_map(|server| server["node_id"].as_str().map(str::to_owned)).collect()
}

/// Runs `operator raft promote`, which makes a non-voter a voter.
pub fn promote(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[1], "1")?;
    let body = json!({"server_id": invocation.args[0].trim()});
    let session = invocation.session()?;
    let response = session.call("PUT", "sys/storage/raft/promote", &[], Some(&body));
    response.map_err(|error| invocation.report_api_error("Error promoting server", &error))?;
    invocation.ui.output("Server promoted successfully!");
    Ok(0)
}

/// Runs `operator raft demote`, which makes a voter a non-voter.
pub fn demote(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[1], "1")?;
    let body = json!({"server_id": invocation.args[0].trim()});
    let session = invocation.session()?;
    let response = session.call("PUT", "sys/storage/raft/demote", &[], Some(&body));
    response.map_err(|error| invocation.report_api_error("Error demoting server", &error))?;
    invocation.ui.output("Server demoted successfully!");
    Ok(0)
}

/// Runs `operator raft join`, which lets this node join a cluster.
pub fn join(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[0, 1], "0 or 1")?;
    let target = invocation.args.first().map(|target| target.trim().to_owned()).unwrap_or_default();
    // As in Vault, an argument with a provider describes how to discover the leader.
    let (address, auto_join) =
        if target.contains("provider=") { (String::new(), target) } else { (target, String::new()) };
    let mut pem = |flag: &str| text_or_file(invocation, flag);
    let (ca, cert, key) = (pem("leader-ca-cert")?, pem("leader-client-cert")?, pem("leader-client-key")?);
    let flags = &invocation.flags;
    let body = json!({
        "leader_api_addr": address,
        "leader_ca_cert": ca,
        "leader_client_cert": cert,
        "leader_client_key": key,
        "retry": flags.bool("retry"),
        "non_voter": flags.bool("non-voter"),
        "auto_join": auto_join,
        "auto_join_scheme": flags.text("auto-join-scheme").unwrap_or_default(),
        "auto_join_port": flags.int("auto-join-port").unwrap_or(0),
    });
    let session = invocation.session()?;
    let response = session.raw_json("POST", "sys/storage/raft/join", Some(&body));
    let response = response
        .map_err(|error| invocation.report_api_error("Error joining the node to the Raft cluster", &error))?;
    let joined = response.get("joined").and_then(Value::as_bool).unwrap_or(false);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return Ok(output::print(ui, format, Document::object([("joined", joined)])));
    }
    ui.output(&output::table(&["Key", "Value"], &[vec!["Joined".to_owned(), joined.to_string()]]));
    Ok(0)
}

fn text_or_file(invocation: &mut Invocation<'_, '_>, flag: &str) -> Result<String, i32> {
    let value = invocation.flags.text(flag).unwrap_or_default().trim().to_owned();
    let Some(path) = value.strip_prefix('@') else { return Ok(value) };
    let bytes =
        data::read_file(path).map_err(|why| invocation.fail(&format!("Failed to parse -{flag}: {why}")))?;
    String::from_utf8(bytes.to_vec())
        .map_err(|_| invocation.fail(&format!("Failed to parse -{flag}: not a PEM file")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebuild_is_advised_only_with_a_majority() {
        let server = |node_id: &str, digest: &str, agrees: bool, error: &str| json!({"node_id": node_id, "digest": digest, "agrees": agrees, "error": error});
        let (table, advice) = comparison(
            &[server("n1", "aa", true, ""), server("n2", "bb", false, ""), server("n3", "aa", true, "")],
            true,
        );
        let expected = "\
Node    Digest    State
----    ------    -----
n1      aa        agrees
n2      bb        DIFFERS
n3      aa        agrees";
        assert_eq!(table, expected);
        assert!(advice.unwrap().contains("operator raft rebuild"));

        let (table, advice) = comparison(
            &[server("n1", "aa", false, ""), server("n2", "bb", false, ""), server("n3", "", false, "gone")],
            false,
        );
        let expected = "\
Node    Digest    State
----    ------    -----
n1      aa        no majority
n2      bb        no majority
n3      n/a       not compared: gone";
        assert_eq!(table, expected);
        assert!(advice.unwrap().contains("Do not rebuild"));

        let alike =
            [server("n1", "aa", true, ""), server("n2", "aa", true, ""), server("n3", "", false, "gone")];
        assert_eq!(comparison(&alike, true).1, None);
    }

    #[test]
    fn peers_are_printed_as_a_table() {
        let servers = json!([
            {"node_id": "n1", "address": "127.0.0.1:8201", "leader": true, "voter": true, "round_trip": "48.2ms"},
            {"node_id": "n2", "address": "127.0.0.1:8203", "leader": false, "voter": false, "silent_for": "15s"},
        ]);
        let expected = "\
Node    Address           State       Voter    Answers        Round Trip
----    -------           -----       -----    -------        ----------
n1      127.0.0.1:8201    leader      true     yes            48.2ms
n2      127.0.0.1:8203    follower    false    no, for 15s    n/a";
        assert_eq!(peers_table(servers.as_array().unwrap()), expected);
    }
}
