//! Endpoints about the state of a node: initialized, sealed, leader. `health` has those for probes.
//!
//! They work while the node is sealed, not initialized or without a leader, and return plain JSON
//! without Vault's envelope.

use serde::Serialize;
use serde_json::{Map, Value};

use crate::{
    core::{
        Core,
        node::{
            ClusterUnseal, InitRequest, JoinRequest, ResetRequest, SealBackend, SealStatus, SealWrap,
            UnsealCandidate, UnsealRequest,
        },
        pipeline::{
            context::RequestContext,
            route::{Access, Action, FieldType, Route, ready, route},
        },
        settings::RAFT,
    },
    logical::{
        error::ApiError,
        fields::Fields,
        go_json,
        request::{
            Operation::{Read, Update},
            Request,
        },
        response::ResponseBody,
        time::{ZERO_TIME, rfc3339},
    },
    secret::SecretString,
};

/// The version that `sys/health` reports: that of Vault, with ours as build metadata.
///
/// Clients such as Terraform's provider derive the supported features from it.
pub const API_VERSION: &str = concat!("1.16.3+keystead.", env!("CARGO_PKG_VERSION"));
/// The version of Keystead.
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
pub(in crate::core) const ROUTES: &[Route] = &[
    route(
        "sys/init",
        &[Read],
        Access::Public,
        Action::Local(|core, _, _| {
            let initialized = core.node.seal_status().initialized;
            ready(Ok(raw(&serde_json::json!({ "initialized": initialized }))))
        }),
    ),
    route(
        "sys/init",
        &[Update],
        Access::Public,
        Action::Local(|core, request, _| Box::pin(core.init(request))),
    )
    .fields(&[
        (
            FieldType::Integer,
            &[
                "secret_shares",
                "secret_threshold",
                "recovery_shares",
                "recovery_threshold",
                "break_glass_shares",
                "break_glass_threshold",
            ],
        ),
        (FieldType::Array, &["pgp_keys", "recovery_pgp_keys", "break_glass_pgp_keys"]),
        (FieldType::String, &["root_token_pgp_key"]),
    ])
    .ignoring_field_case(),
    route(
        "sys/seal-status",
        &[Read],
        Access::Public,
        Action::Local(|core, request, context| {
            let mut status = core.node.seal_status();
            if context.no_unseal_reset {
                // On this listener only key holders who entered a share know the nonce, and may
                // reset the unseal.
                status.nonce.clear();
            }
            ready(Ok(core.seal_status(&status, request)))
        }),
    ),
    route(
        "sys/seal-backend-status",
        &[Read],
        Access::Public,
        Action::Local(|core, _, _| ready(Ok(seal_backends(&core.node.seal_backends())))),
    ),
    // The leader wraps the root key, so the state of its seals counts.
    route(
        "sys/seal-backend-sync",
        &[Read],
        Access::Sudo,
        Action::Effect(|core, _, _| {
            Box::pin(async move { core.node.seal_wraps().await.map(|wraps| seal_wraps(&wraps)) })
        }),
    ),
    route(
        "sys/seal-backend-sync",
        &[Update],
        Access::Sudo,
        Action::Effect(|core, request, _| Box::pin(core.sync_seals(request))),
    )
    .fields(&[(FieldType::Boolean, &["prune"])]),
    route(
        "sys/unseal",
        &[Update],
        Access::Public,
        Action::Local(|core, request, context| Box::pin(core.unseal(request, context))),
    )
    .fields(&[(FieldType::String, &["key", "nonce"]), (FieldType::Boolean, &["reset", "migrate", "cluster"])])
    .ignoring_field_case(),
    route(
        "sys/unseal-members",
        &[Update],
        Access::Public,
        Action::Local(|core, request, _| Box::pin(core.unseal_members(request))),
    )
    .fields(&[(FieldType::String, &["nonce"]), (FieldType::Array, &["members"])]),
    route(
        "sys/verify-share",
        &[Update],
        Access::Public,
        Action::Local(|core, request, _| ready(core.verify_share(request))),
    )
    .fields(&[(FieldType::String, &["key"])]),
    route(
        SEAL_PATH,
        &[Update],
        Access::Sudo,
        Action::Local(|core, _, _| {
            Box::pin(async move {
                core.node.seal().await?;
                core.clear_caches();
                Ok(ResponseBody::NoContent)
            })
        }),
    ),
    route("sys/leader", &[Read], Access::Public, Action::Local(|core, _, _| ready(core.leader()))),
    route(
        "sys/internal/ui/feature-flags",
        &[Read],
        Access::Public,
        Action::Local(|_, _, _| ready(Ok(raw(&serde_json::json!({ "feature_flags": [] }))))),
    ),
    route(
        "sys/storage/raft/join",
        &[Update],
        Access::Public,
        Action::Local(|core, request, _| Box::pin(core.raft_join(request))),
    )
    .fields(&[
        (
            FieldType::String,
            &[
                "leader_api_addr",
                "leader_ca_cert",
                "leader_client_cert",
                "leader_client_key",
                "leader_tls_servername",
            ],
        ),
        (FieldType::Boolean, &["retry", "non_voter"]),
    ]),
    route(
        "sys/storage/raft/bootstrap/address",
        &[Read],
        Access::Public,
        Action::Local(|core, _, _| ready(Ok(raw(&core.node.own_address())))),
    ),
    route(
        "sys/storage/raft/bootstrap/init-lock",
        &[Update],
        Access::Public,
        Action::Local(|core, request, _| {
            ready(core.node.raft_init_lock(&request.data).map(|body| raw(&body)))
        }),
    ),
    route(
        "sys/storage/raft/bootstrap/epoch",
        &[Read, Update],
        Access::Public,
        Action::Local(|core, request, _| ready(core.node.raft_epoch(&request.data).map(|body| raw(&body)))),
    ),
];

impl Core {
    async fn init(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let fields = Fields(&request.data);
        let init = InitRequest {
            secret_shares: fields.count("secret_shares")?,
            secret_threshold: fields.count("secret_threshold")?,
            pgp_keys: fields.texts("pgp_keys")?.unwrap_or_default(),
            root_token_pgp_key: fields.text_or_empty("root_token_pgp_key")?,
            recovery_shares: fields.count("recovery_shares")?,
            recovery_threshold: fields.count("recovery_threshold")?,
            break_glass_shares: fields.count("break_glass_shares")?,
            break_glass_threshold: fields.count("break_glass_threshold")?,
            recovery_pgp_keys: fields.texts("recovery_pgp_keys")?.unwrap_or_default(),
            break_glass_pgp_keys: fields.texts("break_glass_pgp_keys")?.unwrap_or_default(),
        };
        let made = self.node.init(init).await?;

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

    async fn unseal(&self, request: &Request, context: &RequestContext) -> Result<ResponseBody, ApiError> {
        let fields = Fields(&request.data);
        let key = fields.text("key")?.filter(|key| !key.is_empty()).map(SecretString::new);
        let reset = fields.flag("reset")?.unwrap_or(false);
        let migrate = fields.flag("migrate")?.unwrap_or(false);
        if key.is_none() && !reset {
            return Err(ApiError::invalid(
                "'key' must be specified in request body as JSON, or 'reset' set to true",
            ));
        }
        let cluster = fields.flag("cluster")?.unwrap_or(false);
        let reset = reset.then_some(ResetRequest {
            nonce: fields.text_or_empty("nonce")?,
            client_address: request.client_address.clone(),
            nonce_required: context.no_unseal_reset,
        });
        let status = self.node.unseal(UnsealRequest { key, reset, migrate, cluster }).await?;
        Ok(self.seal_status(&status, request))
    }

    async fn unseal_members(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let fields = Fields(&request.data);
        let nonce = fields.text_or_empty("nonce")?;
        let members = self.node.unseal_members(nonce, fields.texts("members")?).await?;
        Ok(raw(
            &serde_json::json!({ "members": members.iter().map(unseal_candidate_json).collect::<Vec<_>>() }),
        ))
    }

    fn verify_share(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let key = Fields(&request.data).text("key")?.filter(|key| !key.is_empty());
        let key = key.ok_or_else(|| ApiError::invalid("'key' must be specified in request body as JSON"))?;
        let facts = self.node.verify_share(&SecretString::new(key))?;
        Ok(raw(&serde_json::json!({
            "valid": true,
            "kind": facts.kind,
            "number": facts.number,
            "n": facts.shares,
            "t": facts.threshold,
            "generation": facts.generation,
        })))
    }

    fn seal_status(&self, status: &SealStatus, request: &Request) -> ResponseBody {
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
        let health = self.node.health();
        raw(&Body {
            r#type: &status.seal_type,
            initialized: status.initialized,
            sealed: status.sealed,
            t: status.threshold,
            n: status.shares,
            progress: status.progress,
            nonce: &status.nonce,
            version: API_VERSION,
            build_date: BUILD_DATE,
            migration: status.migration,
            cluster_name: status.cluster_name.as_deref(),
            cluster_id: status.cluster_id.as_deref(),
            recovery_seal: status.recovery_seal,
            break_glass: status.break_glass,
            storage_type: self.settings.storage_type,
            log_engine: self.settings.log_engine.as_str(),
            removed_from_cluster: health.removed,
            ceremony: status.cluster_unseal.as_ref().map(cluster_unseal_json),
            last_scheduled_snapshot: health.last_snapshot_ms.map(rfc3339),
            warnings: [
                health.failure.iter().cloned().collect(),
                self.warnings.lock().clone(),
                self.settings.in_drill.then(|| DRILL_WARNING.to_owned()).into_iter().collect(),
                self.warnings(&health, request),
            ]
            .concat(),
        })
    }

    /// Wraps the root key again for the seals that need it.
    async fn sync_seals(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        let prune = Fields(&request.data).flag("prune")?.unwrap_or(false);
        self.node.sync_seals(prune).await.map(|wraps| seal_wraps(&wraps))
    }

    async fn raft_join(&self, request: &Request) -> Result<ResponseBody, ApiError> {
        if self.settings.storage_type != RAFT {
            return Err(ApiError::Internal("raft backend not in use".to_owned()));
        }
        let fields = Fields(&request.data);
        let join = JoinRequest {
            leader_api_addr: fields.text_or_empty("leader_api_addr")?,
            leader_ca_cert: fields.text_or_empty("leader_ca_cert")?,
            leader_client_cert: fields.text_or_empty("leader_client_cert")?,
            leader_client_key: SecretString::new(fields.text_or_empty("leader_client_key")?),
            leader_tls_servername: fields.text_or_empty("leader_tls_servername")?,
            retry: fields.flag("retry")?.unwrap_or(false),
            non_voter: fields.flag("non_voter")?.unwrap_or(false),
        };
        let joined = self.node.raft_join(join).await?;
        Ok(raw(&serde_json::json!({ "joined": joined })))
    }

    fn leader(&self) -> Result<ResponseBody, ApiError> {
        if self.node.unsealed().is_none() {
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
        let status = self.node.leader_status();
        let active_time = if status.is_self { rfc3339(status.active_since_ms) } else { ZERO_TIME.to_owned() };
        Ok(raw(&Body {
            ha_enabled: status.ha_enabled && self.settings.storage_type == RAFT,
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
    ResponseBody::data(Map::from_iter([("seals".to_owned(), seals.into())]))
}

/// The response of `sys/seal-backend-status`, as in Vault 1.16.
fn seal_backends(seals: &[SealBackend]) -> ResponseBody {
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
    raw(&Body {
        healthy: first.is_none(),
        unhealthy_since: first.map(rfc3339),
        backends,
        fully_wrapped: seals.iter().all(|seal| seal.wraps),
    })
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
