//! `sys/storage/raft/*`, `sys/step-down` and `sys/ha/safe-to-stop`: the members of the cluster.

use keystead_client::documents::{
    AutopilotServer, AutopilotSettings, AutopilotStatus, MemberComparison, MemberDigest, RaftConfiguration,
    RaftServers, SafeToStop, to_map,
};
use keystead_raft::{AutopilotConfig, AutopilotState, MembershipError, ServerState, StopSafety};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    core::{
        Core,
        pipeline::{Access, Call, NodeCall, Route, effect, reads, reads_on_leader, route},
        settings::RAFT,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        Request, ResponseBody,
        fields::{AnyFields, NoFields, Seconds},
        time::{go_duration, go_duration_exact, rfc3339},
    },
    state::Transaction,
};

const AUTOPILOT_PATH: &str = "sys/storage/raft/autopilot/configuration";
const SAFE_TO_STOP_PATH: &str = "sys/ha/safe-to-stop";

/// The endpoints that show and change the members of the cluster.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/storage/raft/bootstrap/challenge", &[Update], Access::Public, effect(challenge)),
        route("sys/storage/raft/bootstrap/answer", &[Update], Access::Public, effect(answer)),
        route("sys/storage/raft/configuration", &[Read], Access::Token, reads(raft_configuration)),
        route("sys/storage/raft/remove-peer", &[Update], Access::Token, effect(remove_peer)),
        route("sys/storage/raft/promote", &[Update], Access::Token, effect(promote)),
        route("sys/storage/raft/demote", &[Update], Access::Token, effect(demote)),
        route("sys/storage/raft/verify", &[Update], Access::Sudo, effect(verify_members))
            .without_field_warnings(),
        route(AUTOPILOT_PATH, &[Read], Access::Token, reads(read_autopilot)).without_field_warnings(),
        route(AUTOPILOT_PATH, &[Update], Access::Token, effect(configure_autopilot)),
        // The leader knows the last index of every member.
        route("sys/storage/raft/autopilot/state", &[Read], Access::Token, reads_on_leader(state))
            .without_field_warnings(),
        route("sys/step-down", &[Update], Access::Sudo, effect(step_down)),
        route(SAFE_TO_STOP_PATH, &[Read], Access::Token, effect(safe_to_stop)),
    ]
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct MemberFields {
    /// Node id of the member.
    server_id: String,
}

impl MemberFields {
    fn required(self) -> Result<String, ApiError> {
        match self.server_id.is_empty() {
            true => Err(ApiError::invalid("no server id provided")),
            false => Ok(self.server_id),
        }
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct VerifyFields {
    /// If true, each member reads all of its records from the disk.
    scrub: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct NodeFields {
    /// Node id of the member. The default is the node that receives the request.
    pub node: String,
}

async fn challenge(call: NodeCall<'_>, _: AnyFields) -> HandlerResult {
    call.core.node.raft_challenge().await.map(ResponseBody::data)
}

async fn answer(call: NodeCall<'_>, _: AnyFields) -> HandlerResult {
    call.core.node.raft_answer(call.request.data.clone()).await.map(ResponseBody::data)
}

async fn remove_peer(call: NodeCall<'_>, member: MemberFields) -> HandlerResult {
    done(call.core.node.remove_peer(member.required()?).await)
}

async fn promote(call: NodeCall<'_>, member: MemberFields) -> HandlerResult {
    done(call.core.node.promote(member.required()?).await)
}

async fn demote(call: NodeCall<'_>, member: MemberFields) -> HandlerResult {
    done(call.core.node.demote(member.required()?).await)
}

fn done(result: Result<(), ApiError>) -> HandlerResult {
    result.map(|()| ResponseBody::NoContent)
}

async fn step_down(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    // A retried request comes to the next leader, so the first one has stepped down. A single
    // node with its own storage has no other node to hand over to.
    if call.request.retry || call.core.settings.storage_type != RAFT {
        return Ok(ResponseBody::NoContent);
    }
    done(call.core.node.step_down().await)
}

fn read_autopilot(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    Ok(ResponseBody::data(config_data(&call.core.node.autopilot_config()?)))
}

fn state(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    Ok(ResponseBody::data(state_data(&call.core.node.autopilot_state()?)))
}

async fn configure_autopilot(call: NodeCall<'_>, fields: AutopilotFields) -> HandlerResult {
    let apply = fields.into_change()?;
    let change = move |config: &mut AutopilotConfig| {
        apply(config);
        config.check().map_err(MembershipError::Invalid)
    };
    done(call.core.node.configure_autopilot(Box::new(change)).await)
}

fn raft_configuration(call: &Call<'_>, _: NoFields, _: &mut Transaction) -> HandlerResult {
    if call.core.settings.storage_type != RAFT {
        return Err(ApiError::invalid("raft storage is not in use"));
    }
    let config = RaftServers { index: 0, servers: call.core.node.raft_configuration()? };
    Ok(ResponseBody::data(to_map(&RaftConfiguration { config })))
}

/// Compares the states of all members.
async fn verify_members(call: NodeCall<'_>, fields: VerifyFields) -> HandlerResult {
    let scrub = fields.scrub;
    let verified = call.core.node.verify_members(scrub).await?;
    let agreed = verified.agreed();
    let servers: Vec<_> = verified
        .members
        .iter()
        .map(|member| {
            let (digest, error) = match &member.digest {
                Ok(digest) => (hex::encode(digest), String::new()),
                Err(error) => (String::new(), error.clone()),
            };
            let agrees = member.digest.as_ref().ok() == agreed.as_ref() && agreed.is_some();
            MemberDigest { node_id: member.node_id.clone(), digest, agrees, error }
        })
        .collect();
    let agree = servers.iter().all(|server| server.agrees);
    let differ = verified.differs();
    tracing::info!(index = verified.index, scrub, agree, differ, "the states of all members were compared");
    let (index, majority) = (verified.index, agreed.is_some());
    Ok(ResponseBody::data(to_map(&MemberComparison { index, agree, majority, scrubbed: scrub, servers })))
}

/// Tells whether a member may be stopped, from a fresh response of each member.
async fn safe_to_stop(call: NodeCall<'_>, fields: NodeFields) -> HandlerResult {
    let safety = call.core.node.safe_to_stop(&fields.node).await?;
    let safety = safety.ok_or_else(|| {
        ApiError::invalid("no member has this node id; sys/storage/raft/configuration lists them")
    })?;
    let StopSafety { node_id, leads, reasons, warnings } = safety;
    Ok(ResponseBody::data(to_map(&SafeToStop {
        node_id,
        leader: leads,
        safe: reasons.is_empty(),
        reasons,
        warnings,
    })))
}

impl Core {
    /// Adds the name of this node to a request for `sys/ha/safe-to-stop` or `sys/ha/nodes` without one.
    ///
    /// The leader could not know which node received the request.
    pub(in crate::core) fn add_node_name(&self, request: &mut Request, route: &Route) {
        if ![SAFE_TO_STOP_PATH, super::nodes::NODES_PATH].contains(&route.path) {
            return;
        }
        let named = request.fields().is_ok_and(|sent: NodeFields| !sent.node.is_empty());
        if !named {
            let node_id = self.node.node_id();
            let joint = if request.uri.contains('?') { '&' } else { '?' };
            request.uri.push(joint);
            request.uri.push_str("node=");
            request.uri.extend(in_query(&node_id));
            request.data.insert("node".to_owned(), node_id.into());
        }
    }
}

/// Percent-encodes a node id for a query.
fn in_query(node_id: &str) -> percent_encoding::PercentEncode<'_> {
    use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    utf8_percent_encode(node_id, ESCAPED)
}

/// The fields of a change of autopilot's configuration. Fields without a value stay as they are.
#[derive(Deserialize, JsonSchema)]
struct AutopilotFields {
    /// If true, autopilot removes dead members.
    cleanup_dead_servers: Option<bool>,
    /// Time without contact to the leader after which a member is unhealthy.
    last_contact_threshold: Option<Seconds>,
    /// Time without contact to the leader after which a member is dead.
    dead_server_last_contact_threshold: Option<Seconds>,
    /// Number of log entries that a healthy member may lag behind.
    max_trailing_logs: Option<i64>,
    /// Minimum number of voters that remain when autopilot removes dead ones. It is at least 3.
    min_quorum: Option<i64>,
    /// Time for which a new member must be healthy before it becomes a voter.
    server_stabilization_time: Option<Seconds>,
    #[schemars(skip)]
    disable_upgrade_migration: Option<Value>,
}

impl AutopilotFields {
    /// Checks the fields. Returns the function that sets them.
    fn into_change(self) -> Result<impl Fn(&mut AutopilotConfig), ApiError> {
        if self.disable_upgrade_migration.is_some() {
            return Err(ApiError::invalid("disable_upgrade_migration is only available in Vault Enterprise"));
        }
        let count = |name: &str, sent: Option<i64>| {
            let negative = |_| ApiError::invalid(format!("{name} must not be negative"));
            sent.map(u64::try_from).transpose().map_err(negative)
        };
        let ms = |name: &str, sent: Option<Seconds>| count(name, sent.map(|s| s.0.saturating_mul(1_000)));
        let last_contact_ms = ms("last_contact_threshold", self.last_contact_threshold)?;
        let dead_ms = ms("dead_server_last_contact_threshold", self.dead_server_last_contact_threshold)?;
        let max_trailing_logs = count("max_trailing_logs", self.max_trailing_logs)?;
        let min_quorum = count("min_quorum", self.min_quorum)?;
        let stabilization_ms = ms("server_stabilization_time", self.server_stabilization_time)?;
        let cleanup = self.cleanup_dead_servers;
        Ok(move |config: &mut AutopilotConfig| {
            config.cleanup_dead_servers = cleanup.unwrap_or(config.cleanup_dead_servers);
            config.last_contact_threshold_ms = last_contact_ms.unwrap_or(config.last_contact_threshold_ms);
            config.dead_server_threshold_ms = dead_ms.unwrap_or(config.dead_server_threshold_ms);
            config.max_trailing_logs = max_trailing_logs.unwrap_or(config.max_trailing_logs);
            config.min_quorum = min_quorum.unwrap_or(config.min_quorum);
            config.server_stabilization_ms = stabilization_ms.unwrap_or(config.server_stabilization_ms);
        })
    }
}

fn seconds(ms: u64) -> String {
    go_duration(i64::try_from(ms / 1_000).unwrap_or(i64::MAX))
}

fn config_data(config: &AutopilotConfig) -> Map<String, Value> {
    to_map(&AutopilotSettings {
        cleanup_dead_servers: config.cleanup_dead_servers,
        dead_server_last_contact_threshold: seconds(config.dead_server_threshold_ms),
        disable_upgrade_migration: false,
        last_contact_threshold: seconds(config.last_contact_threshold_ms),
        max_trailing_logs: config.max_trailing_logs,
        min_quorum: config.min_quorum,
        server_stabilization_time: seconds(config.server_stabilization_ms),
    })
}

fn state_data(state: &AutopilotState) -> Map<String, Value> {
    let named = |fits: fn(&ServerState) -> bool| -> Vec<String> {
        state.servers.iter().filter(|server| fits(server)).map(|server| server.node_id.clone()).collect()
    };
    to_map(&AutopilotStatus {
        healthy: state.healthy,
        failure_tolerance: state.failure_tolerance,
        optimistic_failure_tolerance: Some(state.failure_tolerance),
        leader: named(|server| server.leader).concat(),
        voters: named(|server| server.voter),
        non_voters: Some(named(|server| !server.voter)).filter(|names| !names.is_empty()),
        servers: state.servers.iter().map(|server| (server.node_id.clone(), server_data(server))).collect(),
    })
}

fn server_data(server: &ServerState) -> AutopilotServer {
    let node_type = if server.voter { "voter" } else { "non-voter" };
    AutopilotServer {
        id: server.node_id.clone(),
        name: server.node_id.clone(),
        address: server.address.clone(),
        status: if server.leader { "leader" } else { node_type }.to_owned(),
        node_status: if server.answers { "alive" } else { "failed" }.to_owned(),
        node_type: Some(node_type.to_owned()),
        healthy: server.is_healthy(),
        stable_since: rfc3339(server.stable_since_ms),
        last_contact: go_duration_exact(server.last_contact),
        last_term: server.last_term,
        last_index: server.last_index,
        version: server.version.clone(),
        ..AutopilotServer::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn changed(data: Value) -> Result<AutopilotConfig, String> {
        let data = data.as_object().cloned().unwrap();
        let change = crate::logical::fields::parse(&data).and_then(AutopilotFields::into_change);
        let change = change.map_err(|error| error.to_string())?;
        let mut config = AutopilotConfig::default();
        change(&mut config);
        config.check().map(|()| config)
    }

    #[test]
    fn fields_without_a_value_stay_as_they_are() {
        let config = changed(json!({ "cleanup_dead_servers": "true", "min_quorum": "3" })).unwrap();
        assert!(config.cleanup_dead_servers);
        assert_eq!((config.min_quorum, config.max_trailing_logs), (3, 1_000));
        let data = config_data(&changed(json!({ "dead_server_last_contact_threshold": "90m" })).unwrap());
        assert_eq!(data["dead_server_last_contact_threshold"], "1h30m0s");
        assert_eq!(data["last_contact_threshold"], "10s");
        let route = routes()
            .into_iter()
            .find(|route| route.path.ends_with("autopilot/configuration") && route.operations == [Update]);
        let fields = route.unwrap().fields.body_schema()["properties"].as_object().unwrap().clone();
        // The only value of this one is that of Vault's free edition.
        let shown = data.keys().filter(|name| *name != "disable_upgrade_migration");
        assert!(shown.eq(fields.keys()));
    }

    #[test]
    fn errors_name_the_invalid_field() {
        for (data, why) in [
            (json!({ "min_quorum": -1 }), "min_quorum must not be negative"),
            (
                json!({ "max_trailing_logs": "many" }),
                "error converting input for field \"max_trailing_logs\"",
            ),
            (json!({ "server_stabilization_time": "-5s" }), "server_stabilization_time must not be negative"),
            (json!({ "last_contact_threshold": "soon" }), "field \"last_contact_threshold\""),
            (json!({ "dead_server_last_contact_threshold": "59s" }), "should not be less than 1m"),
            (json!({ "cleanup_dead_servers": true }), "it should at least be 3"),
            (json!({ "disable_upgrade_migration": false }), "only available in Vault Enterprise"),
        ] {
            let refused = changed(data.clone()).unwrap_err();
            assert!(refused.contains(why), "{data}: {refused}");
        }
    }

    #[test]
    fn node_ids_are_encoded_for_queries() {
        assert_eq!(in_query("n-1.a_B/ü").to_string(), "n-1.a_B%2F%C3%BC");
    }
}
