//! Endpoints about the state of a node: initialized, sealed, leader. `health` has those for probes.
//!
//! They work while the node is sealed, not initialized or without a leader, and return plain JSON
//! without Vault's envelope.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    core::{
        node::{
            ClusterUnseal, InitRequest, JoinRequest, ResetRequest, SealStatus, SealWrap, UnsealCandidate,
            UnsealRequest,
        },
        pipeline::{Access, NodeCall, Route, effect, local, route},
        settings::RAFT,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::{AnyFields, NoFields},
        go_json, json,
        time::{ZERO_TIME, rfc3339},
    },
    secret::SecretString,
};

/// The version that `sys/health` reports: that of the Vault whose API this is.
///
/// Clients such as Terraform's provider derive the supported features from it. The suffix has no
/// dots, because simple parsers split at them.
pub const API_VERSION: &str = "2.0.1+keystead";
/// The version of Keystead, which the API reports as `keystead_version`.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The date of the build, as an RFC 3339 time. Releases set `KEYSTEAD_BUILD_DATE`.
pub const BUILD_DATE: &str = match option_env!("KEYSTEAD_BUILD_DATE") {
    Some(date) => date,
    None => "1970-01-01T00:00:00Z",
};

/// The path of the endpoint that seals this node.
pub(in crate::core) const SEAL_PATH: &str = "sys/seal";

/// Warning of a node that `operator drill` has started, in case that it is a real server.
const DRILL_WARNING: &str =
    "KEYSTEAD_DRILL_NODE is set: this node discards audit entries and ignores the allow list.";

/// The endpoints about the state of a node, such as `sys/seal-status` and `sys/unseal`.
pub(in crate::core) fn routes() -> Vec<Route> {
    vec![
        route("sys/init", &[Read], Access::Public, local(init_status)),
        route("sys/init", &[Update], Access::Public, local(init)).ignoring_field_case(),
        route("sys/seal-status", &[Read], Access::Public, local(seal_status)),
        route("sys/seal-backend-status", &[Read], Access::Public, local(seal_backends)),
        // The leader wraps the root key, so the state of its seals counts.
        route("sys/seal-backend-sync", &[Read], Access::Sudo, effect(read_seal_wraps))
            .without_field_warnings(),
        route("sys/seal-backend-sync", &[Update], Access::Sudo, effect(sync_seals)).without_field_warnings(),
        route("sys/unseal", &[Update], Access::Public, local(unseal)).ignoring_field_case(),
        route("sys/unseal-members", &[Update], Access::Public, local(unseal_members)),
        route("sys/verify-share", &[Update], Access::Public, local(verify_share)),
        route(SEAL_PATH, &[Update], Access::Sudo, local(seal)),
        route("sys/leader", &[Read], Access::Public, local(leader)),
        route("sys/internal/ui/feature-flags", &[Read], Access::Public, local(feature_flags)),
        route("sys/storage/raft/join", &[Update], Access::Public, local(raft_join)),
        route("sys/storage/raft/bootstrap/address", &[Read], Access::Public, local(own_address)),
        route("sys/storage/raft/bootstrap/init-lock", &[Update], Access::Public, local(init_lock)),
        route("sys/storage/raft/bootstrap/epoch", &[Read, Update], Access::Public, local(epoch)),
    ]
}

/// The field with a key share.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ShareField {
    /// A key share, in hex or base64.
    key: SecretString,
}

impl ShareField {
    /// Returns the share, or an error if the client sent none.
    pub(super) fn required(self) -> Result<SecretString, ApiError> {
        match self.key.is_empty() {
            true => Err(ApiError::invalid("'key' must be specified in request body as JSON")),
            false => Ok(self.key),
        }
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct UnsealFields {
    /// If true, discards the shares that were entered so far.
    reset: bool,
    /// Nonce of the unseal in progress. Some listeners need it for a reset.
    nonce: String,
    /// If true, the share is for a migration to another seal.
    migrate: bool,
    /// If true, the response to the last share lists the members that can be unsealed, too.
    cluster: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct UnsealMembersFields {
    /// Nonce in the response to the last unseal share.
    nonce: String,
    /// The members to unseal. The default is all sealed ones.
    members: Option<Vec<String>>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct SyncFields {
    /// If true, deletes the wrapped keys of seals that are no longer configured.
    prune: bool,
}

async fn init_status(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(raw(&serde_json::json!({ "initialized": call.core.node.seal_status().initialized })))
}

async fn init(call: NodeCall<'_>, fields: InitRequest) -> HandlerResult {
    let made = call.core.node.init(fields).await?;

    #[derive(Serialize, Default)]
    struct Body<'a> {
        keys: Vec<&'a str>,
        keys_base64: Vec<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        recovery_keys: Option<Vec<&'a str>>,
        #[serde(skip_serializing_if = "Option::is_none")]
        recovery_keys_base64: Option<Vec<&'a str>>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        break_glass_keys: Vec<&'a str>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        break_glass_keys_base64: Vec<&'a str>,
        root_token: &'a str,
    }
    let hex = made.keys_hex.iter().map(SecretString::expose).collect();
    let base64 = made.keys_base64.iter().map(SecretString::expose).collect();
    let root_token = made.root_token.expose();
    let body = if made.recovery {
        let (recovery_keys, recovery_keys_base64) = (Some(hex), Some(base64));
        Body {
            recovery_keys,
            recovery_keys_base64,
            break_glass_keys: made.break_glass_hex.iter().map(SecretString::expose).collect(),
            break_glass_keys_base64: made.break_glass_base64.iter().map(SecretString::expose).collect(),
            root_token,
            ..Body::default()
        }
    } else {
        Body { keys: hex, keys_base64: base64, root_token, ..Body::default() }
    };
    Ok(ResponseBody::Raw(go_json::shares_to_string(&body)))
}

async fn unseal(call: NodeCall<'_>, (share, fields): (ShareField, UnsealFields)) -> HandlerResult {
    let UnsealFields { reset, nonce, migrate, cluster } = fields;
    let key = share.required().ok();
    if key.is_none() && !reset {
        return Err(ApiError::invalid(
            "'key' must be specified in request body as JSON, or 'reset' set to true",
        ));
    }
    let reset = reset.then_some(ResetRequest {
        nonce,
        client_address: call.request.client_address.clone(),
        nonce_required: call.context.no_unseal_reset,
    });
    let status = call.core.node.unseal(UnsealRequest { key, reset, migrate, cluster }).await?;
    Ok(seal_status_body(call, &status))
}

async fn unseal_members(call: NodeCall<'_>, fields: UnsealMembersFields) -> HandlerResult {
    let members = call.core.node.unseal_members(fields.nonce, fields.members).await?;
    Ok(raw(&serde_json::json!({ "members": members.iter().map(unseal_candidate_json).collect::<Vec<_>>() })))
}

async fn verify_share(call: NodeCall<'_>, share: ShareField) -> HandlerResult {
    let facts = call.core.node.verify_share(&share.required()?)?;
    Ok(raw(&serde_json::json!({
        "valid": true,
        "kind": facts.kind,
        "number": facts.number,
        "n": facts.shares,
        "t": facts.threshold,
        "generation": facts.generation,
    })))
}

async fn seal(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    call.core.node.seal().await?;
    call.core.clear_caches();
    Ok(ResponseBody::NoContent)
}

async fn seal_status(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    let mut status = call.core.node.seal_status();
    if call.context.no_unseal_reset {
        // On this listener only key holders who entered a share know the nonce, and may reset the
        // unseal.
        status.nonce.clear();
    }
    Ok(seal_status_body(call, &status))
}

fn seal_status_body(call: NodeCall<'_>, status: &SealStatus) -> ResponseBody {
    #[derive(Serialize)]
    struct Body<'a> {
        r#type: &'a str,
        initialized: bool,
        sealed: bool,
        t: u32,
        n: u32,
        progress: u32,
        nonce: &'a str,
        version: &'a str,
        keystead_version: &'a str,
        build_date: &'a str,
        migration: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        cluster_name: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        cluster_id: Option<&'a str>,
        recovery_seal: bool,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        break_glass: bool,
        storage_type: &'a str,
        log_engine: &'a str,
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        removed_from_cluster: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        ceremony: Option<Value>,
        #[serde(skip_serializing_if = "Option::is_none")]
        last_scheduled_snapshot: Option<String>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        warnings: Vec<String>,
    }
    let health = call.core.node.health();
    raw(&Body {
        r#type: &status.seal_type,
        initialized: status.initialized,
        sealed: status.sealed,
        t: status.threshold,
        n: status.shares,
        progress: status.progress,
        nonce: &status.nonce,
        version: API_VERSION,
        keystead_version: VERSION,
        build_date: BUILD_DATE,
        migration: status.migration,
        cluster_name: status.cluster_name.as_deref(),
        cluster_id: status.cluster_id.as_deref(),
        recovery_seal: status.recovery_seal,
        break_glass: status.break_glass,
        storage_type: call.core.settings.storage_type,
        log_engine: call.core.settings.log_engine.as_str(),
        removed_from_cluster: health.removed,
        ceremony: status.cluster_unseal.as_ref().map(cluster_unseal_json),
        last_scheduled_snapshot: health.last_snapshot_ms.map(rfc3339),
        warnings: [
            health.failure.iter().cloned().collect(),
            call.core.warnings.lock().clone(),
            call.core.settings.in_drill.then(|| DRILL_WARNING.to_owned()).into_iter().collect(),
            call.core.warnings(&health, call.request),
        ]
        .concat(),
    })
}

async fn read_seal_wraps(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(seal_wraps(&call.core.node.seal_wraps().await?))
}

/// Wraps the root key again for the seals that need it.
async fn sync_seals(call: NodeCall<'_>, fields: SyncFields) -> HandlerResult {
    Ok(seal_wraps(&call.core.node.sync_seals(fields.prune).await?))
}

async fn feature_flags(_: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(raw(&serde_json::json!({ "feature_flags": [] })))
}

async fn own_address(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(raw(&call.core.node.own_address()))
}

async fn init_lock(call: NodeCall<'_>, _: AnyFields) -> HandlerResult {
    Ok(raw(&call.core.node.raft_init_lock(&call.request.data)?))
}

async fn epoch(call: NodeCall<'_>, _: AnyFields) -> HandlerResult {
    Ok(raw(&call.core.node.compare_clusters(&call.request.data)?))
}

async fn raft_join(call: NodeCall<'_>, join: JoinRequest) -> HandlerResult {
    if call.core.settings.storage_type != RAFT {
        return Err(ApiError::Internal("raft backend not in use".to_owned()));
    }
    let joined = call.core.node.raft_join(join).await?;
    Ok(raw(&serde_json::json!({ "joined": joined })))
}

async fn leader(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    if call.core.node.unsealed().is_none() {
        return Err(ApiError::Sealed);
    }
    #[derive(Serialize)]
    struct Body {
        ha_enabled: bool,
        is_self: bool,
        active_time: String,
        leader_address: String,
        leader_cluster_address: String,
        performance_standby: bool,
        performance_standby_last_remote_wal: u64,
        raft_committed_index: u64,
        raft_applied_index: u64,
    }
    let status = call.core.node.leader_status();
    let active_time = if status.is_self { rfc3339(status.active_since_ms) } else { ZERO_TIME.to_owned() };
    Ok(raw(&Body {
        ha_enabled: status.ha_enabled && call.core.settings.storage_type == RAFT,
        is_self: status.is_self,
        active_time,
        leader_address: status.leader_address,
        leader_cluster_address: status.leader_cluster_address,
        performance_standby: false,
        performance_standby_last_remote_wal: 0,
        raft_committed_index: status.committed_index,
        raft_applied_index: status.applied_index,
    }))
}

fn raw<T: Serialize>(body: &T) -> ResponseBody {
    ResponseBody::Raw(go_json::to_string(body))
}

/// The response of `sys/seal-backend-sync`.
fn seal_wraps(wraps: &[SealWrap]) -> ResponseBody {
    let seals: Vec<Value> = wraps
        .iter()
        .map(|wrap| {
            serde_json::json!({
                "key": wrap.key,
                "name": wrap.name,
                "root_generation": wrap.root_generation,
                "state": wrap.state.name(),
                "type": wrap.kind,
                "why": wrap.why,
                "wrap_id": wrap.wrap_id,
                "wrapped_by": wrap.wrapped_by,
            })
        })
        .collect();
    ResponseBody::data(json::object([("seals", seals.into())]))
}

/// The response of `sys/seal-backend-status`, as in Vault 1.16.
async fn seal_backends(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    #[derive(Serialize)]
    struct Backend<'a> {
        name: &'a str,
        configured: bool,
        disabled: bool,
        healthy: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        unhealthy_since: Option<String>,
    }
    #[derive(Serialize)]
    struct Body<'a> {
        healthy: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        unhealthy_since: Option<String>,
        backends: Vec<Backend<'a>>,
        fully_wrapped: bool,
    }
    let seals = call.core.node.seal_backends();
    let backends: Vec<_> = seals
        .iter()
        .map(|seal| Backend {
            name: &seal.name,
            configured: true,
            disabled: false,
            healthy: seal.unhealthy_since_ms.is_none(),
            unhealthy_since: seal.unhealthy_since_ms.map(rfc3339),
        })
        .collect();
    let first = seals.iter().filter_map(|seal| seal.unhealthy_since_ms).min();
    Ok(raw(&Body {
        healthy: first.is_none(),
        unhealthy_since: first.map(rfc3339),
        backends,
        fully_wrapped: seals.iter().all(|seal| seal.wraps),
    }))
}

/// The other members in the response to the last unseal share.
fn cluster_unseal_json(unseal: &ClusterUnseal) -> Value {
    let members: Vec<Value> = unseal.members.iter().map(unseal_candidate_json).collect();
    serde_json::json!({ "nonce": unseal.nonce, "members": members })
}

fn unseal_candidate_json(member: &UnsealCandidate) -> Value {
    serde_json::json!({
        "node_id": member.node_id,
        "cluster_address": member.cluster_addr,
        "listed_address": member.listed_addr,
        "fingerprint": member.fingerprint,
        "state": member.state.name(),
        "why": member.why,
    })
}
