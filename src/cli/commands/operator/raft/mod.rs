//! `operator raft list-peers`, `remove-peer`, `promote`, `demote` and `join`.

pub(super) mod autopilot;
pub(super) mod cluster_keys;
pub(super) mod rebuild;
pub(super) mod recover;
pub(super) mod restore;
pub(super) mod sites;
pub mod snapshot;

use std::collections::BTreeSet;

use keystead_client::documents::{JoinResult, MemberComparison, MemberDigest, RaftConfiguration, RaftServer};
use serde_json::json;

use crate::cli::{
    Context, Document, Error, Format, Invocation, Outcome, Session, confirm::YES, data, exit, flags, output,
    response,
};
use crate::{core::node::JoinRequest, secret::SecretString};

/// Checks that the number of arguments is in `allowed`. `expected` describes it in the error.
pub fn expect_arg_count(invocation: &mut Invocation<'_, '_>, allowed: &[usize], expected: &str) -> Outcome {
    let got = invocation.args.len();
    if allowed.contains(&got) {
        return Ok(());
    }
    Err(Error::new(format!("Incorrect arguments (expected {expected}, got {got})")))
}

/// Runs `operator raft list-peers`, which lists the members of the cluster.
pub fn list_peers(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[0], "0")?;
    let session = invocation.session()?;
    let response = session
        .read("sys/storage/raft/configuration", &[])
        .context("Error reading the raft cluster configuration")?;
    let Some(secret) = response else {
        return Err(Error::new("No raft cluster configuration found").with_code(2));
    };
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return secret.print(ui, format);
    }
    let RaftConfiguration { config } = response::read(&response::data_of(Some(secret)))?;
    let sites = has_sites(&config.servers).then(|| sites::summary(&session)).flatten();
    ui.output(&peers_table(config.servers));
    if let Some(sites) = sites {
        ui.output(&format!("\n{sites}"));
    }
    Ok(())
}

fn has_sites(servers: &[RaftServer]) -> bool {
    servers.iter().any(|server| server.site.is_some())
}

fn peers_table(servers: Vec<RaftServer>) -> String {
    let has_sites = has_sites(&servers);
    let row = |server: RaftServer| {
        let state = if server.leader { "leader" } else { "follower" };
        let answers =
            server.silent_for.map_or_else(|| "yes".to_owned(), |silent| format!("no, for {silent}"));
        let round_trip = server.round_trip.unwrap_or_else(|| "n/a".to_owned());
        let mut row = vec![
            server.node_id,
            server.address,
            state.to_owned(),
            server.voter.to_string(),
            answers,
            round_trip,
        ];
        row.extend(has_sites.then(|| server.site.unwrap_or_else(|| "n/a".to_owned())));
        row
    };
    let mut header = vec!["Node", "Address", "State", "Voter", "Answers", "Round Trip"];
    header.extend(has_sites.then_some("Site"));
    output::table(&header, &servers.into_iter().map(row).collect::<Vec<_>>())
}

/// Exit code of `operator raft verify` if a member differs or does not respond.
const MEMBERS_DIFFER: i32 = 2;

flags! {
    /// Flags of `operator raft verify`.
    pub struct VerifyFlags {
        scrub: bool => "Each member first reads all its data from disk.",
    }
}

/// Runs `operator raft verify`, which compares the data of all members.
pub fn verify(invocation: &mut Invocation<'_, '_>, flags: &VerifyFlags) -> Outcome {
    expect_arg_count(invocation, &[0], "0")?;
    let body = json!({"scrub": flags.scrub});
    let session = invocation.session()?;
    let response =
        session.send("PUT", "sys/storage/raft/verify", Some(&body)).context("Error comparing the members")?;
    let data = response::data_of(response);
    let MemberComparison { index, agree, majority, servers, .. } = response::read(&data)?;
    let code = if agree { 0 } else { MEMBERS_DIFFER };
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, data.into()).and(exit(code));
    }
    ui.output(&format!("Entry {index}"));
    let (table, advice) = comparison(&servers, majority);
    ui.output(&table);
    if let Some(advice) = advice {
        ui.warn(advice);
    }
    exit(code)
}

/// Returns the digest of each member as a table, and advice if they differ.
/// Without a `majority`, it is unknown which digest is right.
fn comparison(servers: &[MemberDigest], majority: bool) -> (String, Option<&'static str>) {
    let row = |server: &MemberDigest| {
        let state = match &server.error {
            _ if server.agrees => "agrees".to_owned(),
            error if !error.is_empty() => format!("not compared: {error}"),
            _ if majority => "DIFFERS".to_owned(),
            _ => "no majority".to_owned(),
        };
        vec![server.node_id.clone(), server.digest.chars().take(16).collect(), state]
    };
    let table = output::table(&["Node", "Digest", "State"], &servers.iter().map(row).collect::<Vec<_>>());
    let given: BTreeSet<_> =
        servers.iter().map(|server| &server.digest).filter(|digest| !digest.is_empty()).collect();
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

flags! {
    /// Flags of `operator raft remove-peer`.
    pub struct RemoveFlags {
        yes: bool => YES,
    }
}

/// Runs `operator raft remove-peer`, which removes a member from the cluster.
pub fn remove_peer(invocation: &mut Invocation<'_, '_>, flags: &RemoveFlags) -> Outcome {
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
        return Ok(());
    }
    invocation.confirm(flags.yes, &format!(
        "This removes {name} from the cluster. It stops serving. To join again, it needs an empty data directory."
    ))?;
    session
        .call("PUT", "sys/storage/raft/remove-peer", &[], Some(&body))
        .context("Error removing the peer from raft cluster")?;
    invocation.ui.output("Peer removed successfully!");
    Ok(())
}

/// Returns the node IDs of all members. Empty if the server does not return them.
fn peers(session: &Session) -> Vec<String> {
    let response = session.read("sys/storage/raft/configuration", &[]).ok().flatten();
    let raft: RaftConfiguration = response::read(&response::data_of(response)).unwrap_or_default();
    raft.config.servers.into_iter().map(|server| server.node_id).collect()
}

/// Runs `operator raft promote`, which makes a non-voter a voter.
pub fn promote(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[1], "1")?;
    let body = json!({"server_id": invocation.args[0].trim()});
    let session = invocation.session()?;
    session.call("PUT", "sys/storage/raft/promote", &[], Some(&body)).context("Error promoting server")?;
    invocation.ui.output("Server promoted successfully!");
    Ok(())
}

/// Runs `operator raft demote`, which makes a voter a non-voter.
pub fn demote(invocation: &mut Invocation<'_, '_>) -> Outcome {
    expect_arg_count(invocation, &[1], "1")?;
    let body = json!({"server_id": invocation.args[0].trim()});
    let session = invocation.session()?;
    session.call("PUT", "sys/storage/raft/demote", &[], Some(&body)).context("Error demoting server")?;
    invocation.ui.output("Server demoted successfully!");
    Ok(())
}

flags! {
    /// Flags of `operator raft join`.
    pub struct JoinFlags {
        leader_ca_cert: String => "CA certificate of the leader's API, as PEM text or @file.",
        leader_client_cert: String => "Client certificate for the leader, as PEM text or @file.",
        leader_client_key: String => "Private key of that certificate, as PEM text or @file.",
        retry: bool => "Keep trying in the background.",
        non_voter: bool => "Join as a non-voter.",
        auto_join_scheme: String => "URL scheme of discovered addresses.",
        auto_join_port: i64 => "Port of discovered addresses.",
    }
}

/// Runs `operator raft join`, which lets this node join a cluster.
pub fn join(invocation: &mut Invocation<'_, '_>, flags: &JoinFlags) -> Outcome {
    expect_arg_count(invocation, &[0, 1], "0 or 1")?;
    let target = invocation.args.first().map(|target| target.trim().to_owned()).unwrap_or_default();
    // As in Vault, an argument with a provider describes how to discover the leader.
    let (address, auto_join) =
        if target.contains("provider=") { (String::new(), target) } else { (target, String::new()) };
    let body = json!(JoinRequest {
        leader_api_addr: address,
        leader_ca_cert: text_or_file("leader-ca-cert", &flags.leader_ca_cert)?,
        leader_client_cert: text_or_file("leader-client-cert", &flags.leader_client_cert)?,
        leader_client_key: SecretString::new(text_or_file("leader-client-key", &flags.leader_client_key)?),
        leader_tls_servername: String::new(),
        retry: flags.retry,
        non_voter: flags.non_voter,
        auto_join: SecretString::new(auto_join),
        auto_join_scheme: flags.auto_join_scheme.clone(),
        auto_join_port: flags.auto_join_port,
    });
    let session = invocation.session()?;
    let response = session
        .raw_json("POST", "sys/storage/raft/join", Some(&body))
        .context("Error joining the node to the Raft cluster")?;
    let JoinResult { joined } = response::read(&response)?;
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, Document::object([("joined", joined)]));
    }
    ui.output(&output::table(&["Key", "Value"], &[vec!["Joined".to_owned(), joined.to_string()]]));
    Ok(())
}

fn text_or_file(flag: &str, value: &str) -> Outcome<String> {
    let value = value.trim().to_owned();
    let Some(path) = value.strip_prefix('@') else { return Ok(value) };
    let bytes = data::read_file(path).map_err(|why| format!("Failed to parse -{flag}: {why}"))?;
    String::from_utf8(bytes.to_vec())
        .map_err(|_| Error::new(format!("Failed to parse -{flag}: not a PEM file")))
}

#[cfg(test)]
mod tests {
    use keystead_client::documents::parse;

    use super::*;

    #[test]
    fn rebuild_is_advised_only_with_a_majority() {
        let server = |node_id: &str, digest: &str, agrees: bool, error: &str| MemberDigest {
            node_id: node_id.into(),
            digest: digest.into(),
            agrees,
            error: error.into(),
        };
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
        assert_eq!(peers_table(parse(&servers).unwrap()), expected);
    }
}
