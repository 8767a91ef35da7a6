//! `sys/health`, `sys/livez` and `sys/readyz`, which load balancers and orchestrators call.

use keystead_client::documents::HealthStatus;
use keystead_storage::units;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    core::{
        API_VERSION, Core, VERSION,
        node::{HealthFacts, Warning},
        pipeline::{Access, NodeCall, Route, local, route},
    },
    logical::{
        ApiError, HandlerResult, HealthState,
        Operation::Read,
        Request, ResponseBody,
        fields::{integer, parse_bool},
        go_json,
    },
    state::{Transaction, external_changes},
};

/// The endpoints about the health of a node.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/health", &[Read], Access::Public, local(health)),
        route("sys/livez", &[Read], Access::Public, local(liveness)),
        route("sys/readyz", &[Read], Access::Public, local(readiness)),
    ]
}

/// The values are converted later: as in Vault, an invalid one gets an error without a message.
#[derive(Deserialize, JsonSchema)]
struct HealthFields {
    /// If true, a standby responds with the status of the leader.
    standbyok: Option<Value>,
    /// No effect. There are no performance standbys.
    perfstandbyok: Option<Value>,
    /// If true, a node that serves reads without a quorum responds like a standby.
    readonlyok: Option<Value>,
    /// Status of the leader. The default is 200.
    activecode: Option<Value>,
    /// Status of a standby. The default is 429.
    standbycode: Option<Value>,
    /// Status of a sealed node. The default is 503.
    sealedcode: Option<Value>,
    /// Status of a node that is not initialized. The default is 501.
    uninitcode: Option<Value>,
    /// Status of an unsealed node that cannot serve. The default is 474.
    haunhealthycode: Option<Value>,
    /// Status of a node that was removed from the cluster. The default is 530.
    removedcode: Option<Value>,
    /// No effect. There is no replication between clusters.
    drsecondarycode: Option<Value>,
    /// No effect. There are no performance standbys.
    performancestandbycode: Option<Value>,
}

#[derive(Deserialize, JsonSchema)]
struct ReadinessFields {
    /// If true, a node that serves reads without a quorum is ready.
    readonlyok: Option<Value>,
}

impl Core {
    /// The warnings that the client may read.
    pub(in crate::core) fn warnings(&self, facts: &HealthFacts, request: &Request) -> Vec<String> {
        let audit = self.audit.failing_devices().into_iter();
        let audit = audit.map(|text| Warning::private(text, "An audit device of this node does not record."));
        let read_only = self.time_left_without_quorum().map(|left| {
            let left = units::duration(left);
            Warning::public(format!(
                "This node serves reads of some mounts without a quorum, for another {left}."
            ))
        });
        let copy = self
            .are_external_changes_disabled()
            .then(|| Warning::public(external_changes::WARNING.to_owned()));
        let warnings: Vec<Warning> =
            facts.warnings.iter().cloned().chain(read_only).chain(copy).chain(audit).collect();
        let has_details = warnings.iter().any(|warning| warning.text != warning.public);
        Warning::texts(&warnings, has_details && self.has_valid_token(request))
    }

    /// Whether a request has a valid token, by the state that this node has applied. No leader is
    /// needed.
    fn has_valid_token(&self, request: &Request) -> bool {
        let (Some(token), Ok((unsealed, replica))) = (&request.token, self.open()) else { return false };
        let time_ms = replica.cluster_time_ms();
        let mut txn = Transaction::begin_at(&unsealed.barrier, &*replica, time_ms);
        let found = self.lookup_token(token, &unsealed, &mut txn);
        matches!(found, Ok(Some(record)) if record.admits(&request.client_address))
    }
}

async fn health(call: NodeCall<'_>, query: HealthFields) -> HandlerResult {
    let facts = call.core.node.health();
    let closed = facts.sealed || !facts.initialized;
    let mut state = facts.state();
    let standby_ok = health_flag(query.standbyok)?;
    // There are no performance standbys, but an invalid value is still an error.
    health_flag(query.perfstandbyok)?;
    let mut codes = [None; 7];
    for (sent, of) in [
        (query.activecode, Some(HealthState::Active)),
        (query.standbycode, Some(HealthState::Standby)),
        (query.sealedcode, Some(HealthState::Sealed)),
        (query.uninitcode, Some(HealthState::Uninitialized)),
        (query.drsecondarycode, None),
        (query.performancestandbycode, None),
        (query.haunhealthycode, Some(HealthState::Unhealthy)),
        (query.removedcode, Some(HealthState::Removed)),
    ] {
        let code = health_code(sent)?;
        if let Some(of) = of {
            codes[of as usize] = code;
        }
    }
    if is_read_only_ok(call.core, query.readonlyok)? && state == HealthState::Unhealthy {
        state = HealthState::Standby;
    }
    if state == HealthState::Standby && standby_ok {
        state = HealthState::Active;
    }
    let mode = if closed || !facts.leader_known { "unknown" } else { "disabled" };
    let body = go_json::to_string(&HealthStatus {
        initialized: facts.initialized,
        sealed: Some(facts.sealed),
        standby: closed || facts.standby,
        replication_performance_mode: mode.to_owned(),
        replication_dr_mode: mode.to_owned(),
        server_time_utc: facts.server_time_s,
        version: API_VERSION.to_owned(),
        keystead_version: VERSION.to_owned(),
        removed_from_cluster: facts.removed,
        ha_connection_healthy: (!closed && facts.standby).then_some(!facts.cannot_serve),
        warnings: call.core.warnings(&facts, call.request),
        cluster_name: facts.cluster_name,
        cluster_id: facts.cluster_id,
        failure: facts.failure,
        ..HealthStatus::default()
    });
    Ok(ResponseBody::Health { state, code: codes[state as usize], body })
}

/// `/health` and `/livez`: as `sys/health`, but with status 200 unless the query names another one.
/// An orchestrator restarts what does not answer 200 here, and a restart would not unseal a sealed
/// node.
async fn liveness(call: NodeCall<'_>, query: HealthFields) -> HandlerResult {
    Ok(match health(call, query).await? {
        ResponseBody::Health { state, code, body } => {
            ResponseBody::Health { state, code: Some(code.unwrap_or(200)), body }
        }
        other => other,
    })
}

/// `/ready` and `/readyz`: 200 if this node serves or forwards requests for secrets.
async fn readiness(call: NodeCall<'_>, query: ReadinessFields) -> HandlerResult {
    let facts = call.core.node.health();
    let ready = is_read_only_ok(call.core, query.readonlyok)?
        || (facts.initialized && !facts.sealed && facts.leader_known && !facts.cannot_serve);
    let body = go_json::to_string(&serde_json::json!({
        "initialized": facts.initialized,
        "leader_known": facts.leader_known,
        "ready": ready,
        "sealed": facts.sealed,
    }));
    let state = if ready { HealthState::Active } else { HealthState::Sealed };
    Ok(ResponseBody::Health { state, code: None, body })
}

/// Whether this node serves reads without a quorum, and the client has asked to count that as healthy.
fn is_read_only_ok(core: &Core, flag: Option<Value>) -> Result<bool, ApiError> {
    Ok(health_flag(flag)? && core.time_left_without_quorum().is_some())
}

/// A flag of `sys/health`. A flag without a value is true.
fn health_flag(sent: Option<Value>) -> Result<bool, ApiError> {
    match sent.as_ref().map(Value::as_str) {
        None => Ok(false),
        Some(Some("")) => Ok(true),
        Some(Some(text)) => parse_bool(text).ok_or(ApiError::Malformed),
        Some(None) => Err(ApiError::Malformed),
    }
}

fn health_code(sent: Option<Value>) -> Result<Option<u16>, ApiError> {
    let Some(value) = sent else {
        return Ok(None);
    };
    if value.as_str() == Some("") {
        return Err(ApiError::Malformed);
    }
    integer(&value)
        .and_then(|code| u16::try_from(code).ok())
        // Codes below 200 are for interim responses.
        .filter(|code| (200..=999).contains(code))
        .map(Some)
        .ok_or(ApiError::Malformed)
}
