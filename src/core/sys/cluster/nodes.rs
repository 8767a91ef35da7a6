//! `sys/ha/nodes` and `sys/unseal-status`: the present state of all members.
//!
//! The leader answers the first, because it knows which members make progress. For the second, a node
//! asks each member directly, so that it also knows them while it is sealed.

use std::sync::LazyLock;

use keystead_raft::{Problem, failure_tolerance, wall_ms};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::members::{NodeFields, round_trip_text};
use crate::{
    core::{
        membership::MemberState,
        pipeline::{Access, NodeCall, Route, effect, local, route},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody, go_json, json,
    },
    secret::{SecretString, random_array},
};

/// The endpoint with the health of all members.
pub(super) const NODES_PATH: &str = "sys/ha/nodes";
/// Lifetime of a key holder's ticket.
const TICKET_MS: u64 = 3_600_000;

/// The endpoints that show the state of all members.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route(NODES_PATH, &[Read], Access::Token, effect(nodes)),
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

async fn nodes(call: NodeCall<'_>, asked: NodeFields) -> HandlerResult {
    let (members, waiting) = members_and_waiting_nodes(call).await?;
    let detailed = |member: &MemberState| {
        let status = member.status.unwrap_or_default();
        let problems = [
            ("disk_low", status.disk_low && !status.disk_full),
            ("disk_full", status.disk_full),
            ("disk_slow", status.disk_slow),
            ("certificate_bad", status.certificate_bad),
            ("seals_down", status.seals_down),
            ("configuration_bad", status.configuration_bad),
            (
                "lagging",
                matches!(
                    member.problem,
                    Some(Problem::Stuck(_) | Problem::Behind(_) | Problem::NeedsSnapshot)
                ),
            ),
            ("log_went_back", status.log_went_back),
            ("cannot_serve", status.cannot_serve),
        ];
        let mut fields = member_summary(member);
        fields["problems"] = problems.iter().filter(|(_, found)| *found).map(|(name, _)| *name).collect();
        fields["healthy"] = member.problem.is_none().into();
        fields["is_self"] = (member.node_id == asked.node).into();
        fields["round_trip"] = member.round_trip.map(round_trip_text).into();
        fields["leader"] = status.leads.into();
        fields["voter"] = member.voter.into();
        fields["version"] = member.version.as_str().into();
        fields
    };
    let voters: Vec<_> = members.iter().filter(|member| member.voter).map(|member| member.problem).collect();
    Ok(ResponseBody::data(json::object([
        ("failure_tolerance", failure_tolerance(&voters).into()),
        ("nodes", members.iter().map(detailed).collect()),
        ("waiting", waiting.into()),
    ])))
}

async fn members_and_waiting_nodes(call: NodeCall<'_>) -> Result<(Vec<MemberState>, Vec<String>), ApiError> {
    let (members, waiting) = tokio::join!(call.core.node.member_states(), call.core.node.waiting_nodes());
    Ok((members?, waiting))
}

fn member_summary(member: &MemberState) -> Value {
    let state = match member.status {
        None => "unreachable",
        Some(status) if status.sealed => "sealed",
        Some(_) => "unsealed",
    };
    json!({ "node_id": member.node_id, "api_address": member.api_address, "is_self": member.is_self, "state": state })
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
    let (members, waiting) = members_and_waiting_nodes(call).await?;
    let nodes: Vec<Value> = members.iter().map(member_summary).collect();
    Ok(ResponseBody::Raw(go_json::to_string(&json!({ "nodes": nodes, "waiting": waiting }))))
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
    use super::*;

    #[test]
    fn a_ticket_expires_and_cannot_be_extended() {
        assert!(is_valid(&ticket(200).into(), 100));
        assert!(!is_valid(&ticket(200).into(), 200));
        assert!(!is_valid(&ticket(200).replacen("200.", "900.", 1).into(), 100));
    }
}
