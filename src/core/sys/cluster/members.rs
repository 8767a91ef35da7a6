//! `sys/storage/raft/*`, `sys/step-down` and `sys/ha/safe-to-stop`: the members of the cluster.

use keystead_raft::{AutopilotConfig, AutopilotState, MembershipError, ServerState};
use serde_json::{Map, Value, json};

use crate::{
    core::{
        Core,
        pipeline::route::{Access, Action, FieldType, FieldTypes, Route, route},
        settings::RAFT,
    },
    logical::{
        error::ApiError,
        fields::Fields,
        request::{
            Operation::{Read, Update},
            Request,
        },
        response::ResponseBody,
        time::{go_duration, go_duration_exact, rfc3339},
    },
};

const SERVER_ID: FieldTypes = &[(FieldType::String, &["server_id"])];
const SAFE_TO_STOP_PATH: &str = "sys/ha/safe-to-stop";

/// The endpoints that show and change the members of the cluster.
pub(in crate::core) const ROUTES: &[Route] = &[
    route(
        "sys/storage/raft/bootstrap/challenge",
        &[Update],
        Access::Public,
        Action::Effect(|core, request, _| {
            Box::pin(
                async move { core.node.raft_challenge(request.data.clone()).await.map(ResponseBody::data) },
            )
        }),
    ),
    route(
        "sys/storage/raft/bootstrap/answer",
        &[Update],
        Access::Public,
        Action::Effect(|core, request, _| {
            Box::pin(async move { core.node.raft_answer(request.data.clone()).await.map(ResponseBody::data) })
        }),
    ),
    route(
        "sys/storage/raft/configuration",
        &[Read],
        Access::Token,
        Action::Read(|call, _| call.core.raft_configuration()),
    )
    .only_fields(&[]),
    route(
        "sys/storage/raft/remove-peer",
        &[Update],
        Access::Token,
        Action::Effect(|core, request, _| {
            Box::pin(async move { done(core.node.remove_peer(server_id(request)?).await) })
        }),
    )
    .fields(SERVER_ID),
    route(
        "sys/storage/raft/promote",
        &[Update],
        Access::Token,
        Action::Effect(|core, request, _| {
            Box::pin(async move { done(core.node.promote(server_id(request)?).await) })
        }),
    )
    .fields(SERVER_ID),
    route(
        "sys/storage/raft/demote",
        &[Update],
        Access::Token,
        Action::Effect(|core, request, _| {
            Box::pin(async move { done(core.node.demote(server_id(request)?).await) })
        }),
    )
    .fields(SERVER_ID),
    route(
        "sys/storage/raft/verify",
        &[Update],
        Access::Sudo,
        Action::Effect(|core, request, _| Box::pin(core.verify_members(request))),
    )
    .fields(&[(FieldType::Boolean, &["scrub"])]),
    route(
        "sys/storage/raft/autopilot/configuration",
        &[Read],
        Access::Token,
        Action::Read(|call, _| {
            call.core.node.autopilot_config().map(|config| ResponseBody::data(config_data(&config)))
        }),
    ),
    route(
        "sys/storage/raft/autopilot/configuration",
        &[Update],
        Access::Token,
        Action::Effect(|core, request, _| Box::pin(core.configure_autopilot(request))),
    )
    .fields(&[
        (FieldType::Boolean, &["cleanup_dead_servers"]),
        (FieldType::Integer, &["max_trailing_logs", "min_quorum"]),
        (
            FieldType::String,
            &["last_contact_threshold", "dead_server_last_contact_threshold", "server_stabilization_time"],
        ),
    ]),
    // The leader knows the last index of every member.
    route(
        "sys/storage/raft/autopilot/state",
        &[Read],
        Access::Token,
        Action::LeaderRead(|call, _| {
            call.core.node.autopilot_state().map(|state| ResponseBody::data(state_data(&state)))
        }),
    ),
    route(
        "sys/step-down",
        &[Update],
        Access::Sudo,
        Action::Effect(|core, request, _| Box::pin(core.step_down(request))),
    ),
    route(
        SAFE_TO_STOP_PATH,
        &[Read],
        Access::Token,
        Action::Effect(|core, request, _| Box::pin(core.safe_to_stop(request))),
    )
    .only_fields(&[(FieldType::String, &["node"])]),
];

/// The `server_id` of a request.
fn server_id(request: &Request) -> Result<String, ApiError> {
    match Fields(&request.data).text_or_empty("server_id")? {
        id if id.is_empty() => Err(ApiError::invalid("no server id provided")),
        id => Ok(id),
    }
}

fn done(result: Result<(), ApiError>) -> Result<ResponseBody, ApiError> {
    result.map(|()| ResponseBody::NoContent)
}

impl Core {
    async fn step_down(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        // A retried request comes to the next leader, so the first one has stepped down. A single
        // node with its own storage has no other node to hand over to.
        if request.retry || self.settings.storage_type != RAFT {
            return Ok(ResponseBody::NoContent);
        }
        done(self.node.step_down().await)
    }

    async fn configure_autopilot(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let fields = AutopilotFields::read(&Fields(&request.data))?;
        let change = move |config: &mut AutopilotConfig| {
            fields.apply(config);
            config.check().map_err(MembershipError::Invalid)
        };
        done(self.node.configure_autopilot(Box::new(change)).await)
    }

    fn raft_configuration(&self) -> Result<ResponseBody, ApiError> {
        if self.settings.storage_type != RAFT {
            return Err(ApiError::invalid("raft storage is not in use"));
        }
        let servers: Vec<Value> = self
            .node
            .raft_configuration()?
            .into_iter()
            .map(|server| {
                let mut fields = json!({
                    "address": server.address,
                    "leader": server.leader,
                    "node_id": server.node_id,
                    "protocol_version": "3",
                    "voter": server.voter,
                });
                if let Some(silent) = server.since_contact {
                    fields["silent_for"] =
                        go_duration(i64::try_from(silent.as_secs()).unwrap_or(i64::MAX)).into();
                }
                fields
            })
            .collect();
        Ok(ResponseBody::data(Map::from_iter([(
            "config".to_owned(),
            json!({ "index": 0, "servers": servers }),
        )])))
    }

    /// Compares the states of all members.
    async fn verify_members(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let scrub = Fields(&request.data).flag("scrub")?.unwrap_or(false);
        let verified = self.node.verify_members(scrub).await?;
        let agreed = verified.agreed();
        let servers: Vec<Value> = verified
            .members
            .iter()
            .map(|member| {
                let (digest, error) = match &member.digest {
                    Ok(digest) => (hex::encode(digest), String::new()),
                    Err(error) => (String::new(), error.clone()),
                };
                let agrees = member.digest.as_ref().ok() == agreed.as_ref() && agreed.is_some();
                json!({ "node_id": member.node_id, "digest": digest, "agrees": agrees, "error": error })
            })
            .collect();
        let agree = servers.iter().all(|server| server["agrees"] == true);
        let differ = verified.differs();
        tracing::info!(
            index = verified.index,
            scrub,
            agree,
            differ,
            "the states of all members were compared"
        );
        let data = json!({
            "index": verified.index,
            "agree": agree,
            "majority": agreed.is_some(),
            "scrubbed": scrub,
            "servers": servers,
        });
        Ok(ResponseBody::data(data.as_object().cloned().unwrap_or_default()))
    }

    /// Tells whether a member may be stopped, from a fresh response of each member.
    async fn safe_to_stop(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let node_id = Fields(&request.data).text_or_empty("node")?;
        let safety = self.node.safe_to_stop(&node_id).await?;
        let safety = safety.ok_or_else(|| {
            ApiError::invalid("no member has this node id; sys/storage/raft/configuration lists them")
        })?;
        let data = json!({
            "leader": safety.leads,
            "node_id": safety.node_id,
            "reasons": safety.reasons,
            "safe": safety.reasons.is_empty(),
            "warnings": safety.warnings,
        });
        Ok(ResponseBody::data(data.as_object().cloned().unwrap_or_default()))
    }

    /// Adds the name of this node to a `sys/ha/safe-to-stop` request without one.
    ///
    /// The leader could not know which node received the request.
    pub(in crate::core) fn add_node_name(&self, request: &mut Request, route: &Route) {
        if route.path != SAFE_TO_STOP_PATH {
            return;
        }
        let named = Fields(&request.data).text_or_empty("node").is_ok_and(|node| !node.is_empty());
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
struct AutopilotFields {
    cleanup_dead_servers: Option<bool>,
    last_contact_threshold_ms: Option<u64>,
    dead_server_threshold_ms: Option<u64>,
    max_trailing_logs: Option<u64>,
    min_quorum: Option<u64>,
    server_stabilization_ms: Option<u64>,
}

impl AutopilotFields {
    fn read(fields: &Fields<'_>) -> Result<Self, ApiError> {
        let negative = |name: &str| ApiError::invalid(format!("{name} must not be negative"));
        let ms = |name: &str| {
            let given = fields.duration_s(name)?;
            let ms = given.map(|s| u64::try_from(s).map(|s| s.saturating_mul(1_000)));
            ms.transpose().map_err(|_| negative(name))
        };
        let count = |name: &str| {
            let given = fields.integer(name)?;
            given.map(u64::try_from).transpose().map_err(|_| negative(name))
        };
        if fields.value("disable_upgrade_migration").is_some() {
            return Err(ApiError::invalid("disable_upgrade_migration is only available in Vault Enterprise"));
        }
        Ok(Self {
            cleanup_dead_servers: fields.flag("cleanup_dead_servers")?,
            last_contact_threshold_ms: ms("last_contact_threshold")?,
            dead_server_threshold_ms: ms("dead_server_last_contact_threshold")?,
            max_trailing_logs: count("max_trailing_logs")?,
            min_quorum: count("min_quorum")?,
            server_stabilization_ms: ms("server_stabilization_time")?,
        })
    }

    fn apply(&self, config: &mut AutopilotConfig) {
        fn set<T: Copy>(place: &mut T, given: Option<T>) {
            *place = given.unwrap_or(*place);
        }
        set(&mut config.cleanup_dead_servers, self.cleanup_dead_servers);
        set(&mut config.last_contact_threshold_ms, self.last_contact_threshold_ms);
        set(&mut config.dead_server_threshold_ms, self.dead_server_threshold_ms);
        set(&mut config.max_trailing_logs, self.max_trailing_logs);
        set(&mut config.min_quorum, self.min_quorum);
        set(&mut config.server_stabilization_ms, self.server_stabilization_ms);
    }
}

fn seconds(ms: u64) -> String {
    go_duration(i64::try_from(ms / 1_000).unwrap_or(i64::MAX))
}

fn config_data(config: &AutopilotConfig) -> Map<String, Value> {
    let data = json!({
        "cleanup_dead_servers": config.cleanup_dead_servers,
        "dead_server_last_contact_threshold": seconds(config.dead_server_threshold_ms),
        "disable_upgrade_migration": false,
        "last_contact_threshold": seconds(config.last_contact_threshold_ms),
        "max_trailing_logs": config.max_trailing_logs,
        "min_quorum": config.min_quorum,
        "server_stabilization_time": seconds(config.server_stabilization_ms),
    });
    data.as_object().cloned().unwrap_or_default()
}

fn state_data(state: &AutopilotState) -> Map<String, Value> {
    let named = |fits: fn(&ServerState) -> bool| -> Vec<&str> {
        let fitting = state.servers.iter().filter(|server| fits(server));
        fitting.map(|server| server.node_id.as_str()).collect()
    };
    let mut data = Map::new();
    data.insert("failure_tolerance".to_owned(), state.failure_tolerance.into());
    data.insert("healthy".to_owned(), state.healthy.into());
    data.insert("leader".to_owned(), named(|server| server.leader).concat().into());
    data.insert("optimistic_failure_tolerance".to_owned(), state.failure_tolerance.into());
    let servers = state.servers.iter().map(|server| (server.node_id.clone(), server_data(server)));
    data.insert("servers".to_owned(), Value::Object(servers.collect()));
    data.insert("voters".to_owned(), named(|server| server.voter).into());
    let others = named(|server| !server.voter);
    if !others.is_empty() {
        data.insert("non_voters".to_owned(), others.into());
    }
    data
}

fn server_data(server: &ServerState) -> Value {
    let status = match (server.leader, server.voter) {
        (true, _) => "leader",
        (false, true) => "voter",
        (false, false) => "non-voter",
    };
    json!({
        "address": server.address,
        "healthy": server.healthy,
        "id": server.node_id,
        "last_contact": go_duration_exact(server.last_contact),
        "last_index": server.last_index,
        "last_term": server.last_term,
        "name": server.node_id,
        "node_status": if server.answers { "alive" } else { "failed" },
        "node_type": if server.voter { "voter" } else { "non-voter" },
        "stable_since": rfc3339(server.stable_since_ms),
        "status": status,
        "version": server.version,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(data: Value) -> Result<AutopilotConfig, String> {
        let data = data.as_object().cloned().unwrap();
        let change = AutopilotFields::read(&Fields(&data)).map_err(|error| error.to_string())?;
        let mut config = AutopilotConfig::default();
        change.apply(&mut config);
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
        let route = ROUTES
            .iter()
            .find(|route| route.path.ends_with("autopilot/configuration") && route.operations == [Update]);
        let fields = route.unwrap().body_schema()["properties"].as_object().unwrap().clone();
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
