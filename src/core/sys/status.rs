//! Endpoints about the state of a node: initialized, sealed, leader. `health` has those for probes.
//!
//! They work while the node is sealed, not initialized or without a leader, and return plain JSON
//! without Vault's envelope.

use keystead_client::documents::{
    ClusterUnseal, InitKeys, InitStatus, JoinResult, SealBackendStatus, SealBackends, SealStatus, SealWraps,
    to_map,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    core::{
        node::{InitRequest, JoinRequest, ResetRequest, UnsealRequest},
        pipeline::{Access, NodeCall, Route, effect, local, route},
        settings::RAFT,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Read, Update},
        ResponseBody,
        fields::{AnyFields, NoFields},
        go_json,
        time::rfc3339,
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
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ShareField {
    /// A key share, in hex or base64.
    #[serde(serialize_with = "crate::logical::serialize_exposed")]
    pub key: SecretString,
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

/// The fields of `sys/unseal`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnsealFields {
    /// A key share, in hex or base64.
    #[serde(serialize_with = "crate::logical::serialize_exposed")]
    pub key: SecretString,
    /// If true, discards the shares that were entered so far.
    pub reset: bool,
    /// Nonce of the unseal in progress. Some listeners need it for a reset.
    pub nonce: String,
    /// If true, the share is for a migration to another seal.
    pub migrate: bool,
    /// If true, the response to the last share lists the members that can be unsealed, too.
    pub cluster: bool,
}

/// The fields that unseal other members.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UnsealMembersFields {
    /// Nonce in the response to the last unseal share.
    pub nonce: String,
    /// The members to unseal. The default is all sealed ones.
    pub members: Option<Vec<String>>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct SyncFields {
    /// If true, deletes the wrapped keys of seals that are no longer configured.
    prune: bool,
}

async fn init_status(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(raw(&InitStatus { initialized: call.core.node.seal_status().initialized }))
}

async fn init(call: NodeCall<'_>, fields: InitRequest) -> HandlerResult {
    let made = call.core.node.init(fields).await?;
    let hex = made.keys_hex.iter().map(SecretString::expose).collect();
    let base64 = made.keys_base64.iter().map(SecretString::expose).collect();
    let root_token = made.root_token.expose();
    let body = if made.recovery {
        let (recovery_keys, recovery_keys_base64) = (Some(hex), Some(base64));
        InitKeys {
            recovery_keys,
            recovery_keys_base64,
            break_glass_keys: made.break_glass_hex.iter().map(SecretString::expose).collect(),
            break_glass_keys_base64: made.break_glass_base64.iter().map(SecretString::expose).collect(),
            root_token,
            ..InitKeys::default()
        }
    } else {
        InitKeys { keys: hex, keys_base64: base64, root_token, ..InitKeys::default() }
    };
    Ok(ResponseBody::Raw(go_json::shares_to_string(&body)))
}

async fn unseal(call: NodeCall<'_>, fields: UnsealFields) -> HandlerResult {
    let UnsealFields { key, reset, nonce, migrate, cluster } = fields;
    let key = Some(key).filter(|key| !key.is_empty());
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
    Ok(seal_status_body(call, status))
}

async fn unseal_members(call: NodeCall<'_>, fields: UnsealMembersFields) -> HandlerResult {
    let members = call.core.node.unseal_members(fields.nonce, fields.members).await?;
    Ok(raw(&ClusterUnseal { members, nonce: String::new() }))
}

async fn verify_share(call: NodeCall<'_>, share: ShareField) -> HandlerResult {
    Ok(raw(&to_map(&call.core.node.verify_share(&share.required()?)?)))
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
    Ok(seal_status_body(call, status))
}

fn seal_status_body(call: NodeCall<'_>, status: SealStatus) -> ResponseBody {
    let health = call.core.node.health();
    raw(&SealStatus {
        version: API_VERSION.to_owned(),
        keystead_version: Some(VERSION.to_owned()),
        build_date: BUILD_DATE.to_owned(),
        storage_type: call.core.settings.storage_type.to_owned(),
        log_engine: Some(call.core.settings.log_engine.as_str().to_owned()),
        removed_from_cluster: health.removed,
        last_scheduled_snapshot: health.last_snapshot_ms.map(rfc3339),
        warnings: [
            health.failure.iter().cloned().collect(),
            call.core.warnings.lock().clone(),
            call.core.settings.in_drill.then(|| DRILL_WARNING.to_owned()).into_iter().collect(),
            call.core.warnings(&health, call.request),
        ]
        .concat(),
        ..status
    })
}

async fn read_seal_wraps(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    Ok(ResponseBody::data(to_map(&SealWraps { seals: call.core.node.seal_wraps().await? })))
}

/// Wraps the root key again for the seals that need it.
async fn sync_seals(call: NodeCall<'_>, fields: SyncFields) -> HandlerResult {
    Ok(ResponseBody::data(to_map(&SealWraps { seals: call.core.node.sync_seals(fields.prune).await? })))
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
    Ok(raw(&JoinResult { joined }))
}

async fn leader(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    if call.core.node.unsealed().is_none() {
        return Err(ApiError::Sealed);
    }
    let mut status = call.core.node.leader_status();
    status.ha_enabled &= call.core.settings.storage_type == RAFT;
    Ok(raw(&status))
}

fn raw<T: Serialize>(body: &T) -> ResponseBody {
    ResponseBody::Raw(go_json::to_string(body))
}

/// The response of `sys/seal-backend-status`, as in Vault 1.16.
async fn seal_backends(call: NodeCall<'_>, _: NoFields) -> HandlerResult {
    let seals = call.core.node.seal_backends();
    let backends: Vec<_> = seals
        .iter()
        .map(|seal| SealBackendStatus {
            name: seal.name.clone(),
            configured: true,
            disabled: false,
            healthy: seal.unhealthy_since_ms.is_none(),
            unhealthy_since: seal.unhealthy_since_ms.map(rfc3339),
        })
        .collect();
    let first = seals.iter().filter_map(|seal| seal.unhealthy_since_ms).min();
    Ok(raw(&SealBackends {
        healthy: first.is_none(),
        unhealthy_since: first.map(rfc3339),
        backends,
        fully_wrapped: seals.iter().all(|seal| seal.wraps),
    }))
}
