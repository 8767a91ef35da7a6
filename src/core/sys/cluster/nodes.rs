//! `sys/ha/nodes` and `sys/unseal-status`: the state of all members, as this node finds it now.
//!
//! The node asks each member directly, so that it also knows them while it is sealed.

use std::sync::LazyLock;

use keystead_raft::wall_ms;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    core::{
        membership::MemberState,
        pipeline::{Access, NodeCall, Route, local, on_node, route},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::NoFields,
        go_json, json,
    },
    secret::{SecretString, random_array},
};

/// Lifetime of a key holder's ticket.
const TICKET_MS: u64 = 3_600_000;

/// The endpoints that show the state of all members.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/ha/nodes", &[Read], Access::Token, on_node(nodes)),
        route("sys/unseal-status", &[Update], Access::Public, local(unseal_status)),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct KeyHolderFields {
    /// A key share, in hex or base64. The response has a ticket, and the share unseals nothing.
    key: SecretString,
    /// A ticket of this node. The response has the seal state of all members.
    ticket: SecretString,
}

async fn nodes(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    let members = call.core.node.member_states().await?;
    let detailed = |member: &MemberState| {
        let status = member.status.unwrap_or_default();
        let problems = [
            ("disk_low", status.disk_low && !status.disk_full),
            ("disk_full", status.disk_full),
            ("disk_slow", status.disk_slow),
            ("certificate_bad", status.certificate_bad),
            ("seals_down", status.seals_down),
            ("configuration_bad", status.configuration_bad),
        ];
        let mut fields = member_summary(member);
        fields["problems"] = problems.iter().filter(|(_, found)| *found).map(|(name, _)| *name).collect();
        fields["leader"] = status.leads.into();
        fields["voter"] = member.voter.into();
        fields["version"] = member.version.as_str().into();
        fields
    };
    Ok(ResponseBody::data(json::object([
        ("failure_tolerance", failure_tolerance(&members).into()),
        ("nodes", members.iter().map(detailed).collect()),
    ])))
}

fn member_summary(member: &MemberState) -> Value {
    let state = match member.status {
        None => "unreachable",
        Some(status) if status.sealed => "sealed",
        Some(_) => "unsealed",
    };
    json!({ "node_id": member.node_id, "api_address": member.api_address, "is_self": member.is_self, "state": state })
}

/// Returns how many voters may fail while the cluster keeps serving.
///
/// A sealed voter counts for the quorum, but cannot lead. One with a full disk stores no entries.
fn failure_tolerance(members: &[MemberState]) -> usize {
    let voters = || members.iter().filter(|member| member.voter);
    let working = || voters().filter_map(|member| member.status).filter(|status| !status.disk_full);
    let quorum = voters().count() / 2 + 1;
    let unsealed = working().filter(|status| !status.sealed).count();
    working().count().saturating_sub(quorum).min(unsealed.saturating_sub(1))
}

/// Shows a key holder which members are sealed. Other clients without a token do not learn the members.
///
/// A ticket stands for the share, so that a client can ask again without keeping the share.
async fn unseal_status(call: NodeCall<'_>, fields: KeyHolderFields) -> HandlerResult {
    if fields.ticket.is_empty() {
        call.core.node.verify_share(&fields.key)?;
        let ticket = ticket(wall_ms() + TICKET_MS);
        return Ok(ResponseBody::Raw(go_json::to_string(&json!({ "ticket": ticket }))));
    }
    if !is_valid(&fields.ticket, wall_ms()) {
        let text = "this ticket has expired, or is not from this node: send a key share to get a new one";
        return Err(ApiError::Forbidden(text.to_owned()));
    }
    let nodes: Vec<Value> = call.core.node.member_states().await?.iter().map(member_summary).collect();
    Ok(ResponseBody::Raw(go_json::to_string(&json!({ "nodes": nodes }))))
}

/// Returns a ticket: its expiry, and a MAC.
///
/// A sealed node has no keys of the vault, so the key belongs to this process. It protects only the
/// list of members, and is not wiped.
fn ticket(expires_ms: u64) -> String {
    static KEY: LazyLock<[u8; 32]> = LazyLock::new(random_array);
    format!("{expires_ms}.{}", blake3::keyed_hash(&KEY, &expires_ms.to_be_bytes()))
}

fn is_valid(sent: &SecretString, now_ms: u64) -> bool {
    let expires_ms = sent.expose().split_once('.').and_then(|(expires_ms, _)| expires_ms.parse().ok());
    expires_ms.is_some_and(|expires_ms| now_ms < expires_ms && sent.ct_eq(&ticket(expires_ms)))
}

#[cfg(test)]
mod tests {
    use keystead_raft::NodeStatus;

    use super::*;

    /// Each letter is a member: unsealed, sealed, down, with a full disk, or a non-voter.
    fn tolerance(members: &str) -> usize {
        let member = |letter: char| {
            let status =
                NodeStatus { sealed: letter == 's', disk_full: letter == 'f', ..NodeStatus::default() };
            MemberState {
                voter: letter != 'n',
                status: (letter != 'd').then_some(status),
                ..MemberState::default()
            }
        };
        failure_tolerance(&members.chars().map(member).collect::<Vec<_>>())
    }

    #[test]
    fn tolerance_needs_a_quorum_and_an_unsealed_voter() {
        for (members, expected) in
            [("uuu", 1), ("uus", 1), ("uss", 0), ("uud", 0), ("uuf", 0), ("uuuuu", 2), ("unn", 0)]
        {
            assert_eq!(tolerance(members), expected, "{members}");
        }
    }

    #[test]
    fn a_ticket_expires_and_cannot_be_extended() {
        assert!(is_valid(&ticket(200).into(), 100));
        assert!(!is_valid(&ticket(200).into(), 200));
        assert!(!is_valid(&ticket(200).replacen("200.", "900.", 1).into(), 100));
    }
}
