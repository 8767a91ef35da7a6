//! `sys/ha/nodes` and `sys/unseal-status`: the present state of all members.
//!
//! The leader answers the first, because it knows which members make progress. For the second, a node
//! asks each member directly, so that it also knows them while it is sealed.

use std::sync::LazyLock;

use keystead_client::documents::{
    ClusterNode, ClusterNodes, KeyHolderTicket, NodeProblem, NodeSealState, SealState, UnsealStatus, to_map,
};
use keystead_raft::{Problem, failure_tolerance, wall_ms};
use schemars::JsonSchema;
use serde::Deserialize;

use super::members::NodeFields;
use crate::{
    core::{
        membership::{MemberState, round_trip_text},
        pipeline::{Access, NodeCall, Route, effect, local, route},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody, go_json,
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
    let detailed = |member: MemberState| {
        let status = member.status.unwrap_or_default();
        let lags =
            matches!(member.problem, Some(Problem::Stuck(_) | Problem::Behind(_) | Problem::NeedsSnapshot));
        let problems = [
            (NodeProblem::DiskLow, status.disk_low && !status.disk_full),
            (NodeProblem::DiskFull, status.disk_full),
            (NodeProblem::DiskSlow, status.disk_slow),
            (NodeProblem::CertificateBad, status.certificate_bad),
            (NodeProblem::SealsDown, status.seals_down),
            (NodeProblem::ConfigurationBad, status.configuration_bad),
            (NodeProblem::Lagging, lags),
            (NodeProblem::LogWentBack, status.log_went_back),
            (NodeProblem::CannotServe, status.cannot_serve),
        ];
        ClusterNode {
            is_self: member.node_id == asked.node,
            state: seal_state(&member),
            healthy: member.problem.is_none(),
            problems: problems.into_iter().filter_map(|(problem, found)| found.then_some(problem)).collect(),
            leader: status.leads,
            voter: member.voter,
            round_trip: member.round_trip.map(round_trip_text),
            node_id: member.node_id,
            api_address: member.api_address,
            version: member.version,
        }
    };
    let voters: Vec<_> = members.iter().filter(|member| member.voter).map(|member| member.problem).collect();
    let (failure_tolerance, nodes) =
        (failure_tolerance(&voters), members.into_iter().map(detailed).collect());
    let sites = Some(super::sites::document(call.core.node.sites()?)).filter(|all| !all.sites.is_empty());
    Ok(ResponseBody::data(to_map(&ClusterNodes { failure_tolerance, nodes, waiting, sites })))
}

async fn members_and_waiting_nodes(call: NodeCall<'_>) -> Result<(Vec<MemberState>, Vec<String>), ApiError> {
    let (members, waiting) = tokio::join!(call.core.node.member_states(), call.core.node.waiting_nodes());
    Ok((members?, waiting))
}

fn seal_state(member: &MemberState) -> SealState {
    match member.status {
        None => SealState::Unreachable,
        Some(status) if status.sealed => SealState::Sealed,
        Some(_) => SealState::Unsealed,
    }
}

/// Shows a key holder which members are sealed. Other clients without a token do not learn the members.
///
/// A ticket stands for the share, so that a client can ask again without keeping the share.
async fn unseal_status(call: NodeCall<'_>, fields: KeyHolderFields) -> HandlerResult {
    if fields.ticket.is_empty() {
        call.core.node.verify_share(&fields.key)?;
        let ticket = ticket(wall_ms() + TICKET_MS);
        return Ok(ResponseBody::Raw(go_json::to_string(&KeyHolderTicket { ticket })));
    }
    if !is_valid(&fields.ticket, wall_ms()) {
        let text = "this ticket has expired, or is not from this node: send a key share to get a new one";
        return Err(ApiError::Forbidden(text.to_owned()));
    }
    let (members, waiting) = members_and_waiting_nodes(call).await?;
    let nodes = members.into_iter().map(|member| NodeSealState {
        state: seal_state(&member),
        api_address: member.api_address,
        is_self: member.is_self,
        node_id: member.node_id,
    });
    Ok(ResponseBody::Raw(go_json::to_string(&UnsealStatus { nodes: nodes.collect(), waiting })))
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
