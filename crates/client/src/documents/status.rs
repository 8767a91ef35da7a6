//! The state of one node and of its seals.

use std::{fmt, ops::Not};

use serde::{Deserialize, Serialize};

use super::ClusterUnseal;

/// The response of `sys/seal-status` and `sys/unseal`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SealStatus {
    /// `shamir`, or the type of the auto-unseal.
    #[serde(rename = "type")]
    pub seal_type: String,
    pub initialized: bool,
    #[serde(default = "sealed_if_unknown")]
    pub sealed: bool,
    #[serde(rename = "t")]
    pub threshold: u64,
    #[serde(rename = "n")]
    pub shares: u64,
    /// Number of distinct shares entered so far.
    pub progress: u64,
    /// Id of this unseal attempt; empty before the first share.
    pub nonce: String,
    /// The Vault version that the server is compatible with, such as `2.0.1+keystead`.
    pub version: String,
    pub keystead_version: Option<String>,
    pub build_date: String,
    /// Whether the configuration names other seals, to which key holders must migrate the vault.
    pub migration: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Whether the vault has auto-unseal. The shares are then recovery keys.
    pub recovery_seal: bool,
    /// Whether the node is sealed in spite of auto-unseal. The shares are then break-glass keys.
    #[serde(skip_serializing_if = "Not::not")]
    pub break_glass: bool,
    pub storage_type: String,
    pub log_engine: Option<String>,
    #[serde(skip_serializing_if = "Not::not")]
    pub removed_from_cluster: bool,
    /// The other members, in the response to the last share of an unseal of the whole cluster.
    #[serde(rename = "ceremony", skip_serializing_if = "Option::is_none")]
    pub cluster_unseal: Option<ClusterUnseal>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_scheduled_snapshot: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

fn sealed_if_unknown() -> bool {
    true
}

impl SealStatus {
    /// Whether the shares unseal the node. Recovery keys usually cannot.
    pub fn takes_keys(&self) -> bool {
        !self.recovery_seal || self.break_glass || self.migration
    }
}

/// The response of `sys/health`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthStatus {
    pub initialized: bool,
    /// `None` if the response is not from a node, but for example from a proxy.
    pub sealed: Option<bool>,
    pub standby: bool,
    pub performance_standby: bool,
    pub replication_performance_mode: String,
    pub replication_dr_mode: String,
    /// Seconds since the Unix epoch.
    pub server_time_utc: u64,
    pub version: String,
    pub keystead_version: String,
    pub enterprise: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Vault measures this and the next two values. Keystead sends 0, because clients expect them.
    pub echo_duration_ms: i64,
    pub clock_skew_ms: i64,
    pub replication_primary_canary_age_ms: i64,
    #[serde(skip_serializing_if = "Not::not")]
    pub removed_from_cluster: bool,
    /// On an unsealed standby: whether it can serve requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ha_connection_healthy: Option<bool>,
    /// The reason why the node has stopped permanently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response of `GET sys/init`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct InitStatus {
    pub initialized: bool,
}

/// The response of `sys/storage/raft/join`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JoinResult {
    pub joined: bool,
}

/// The response of `sys/leader`: the leader as an unsealed node knows it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaderStatus {
    pub ha_enabled: bool,
    /// Whether this node is the leader and serves requests.
    pub is_self: bool,
    /// When this node became the leader; Go's zero time if it is not.
    pub active_time: String,
    /// Base URL of the leader's API; empty if no leader is known.
    pub leader_address: String,
    pub leader_cluster_address: String,
    pub performance_standby: bool,
    pub performance_standby_last_remote_wal: u64,
    pub raft_committed_index: u64,
    pub raft_applied_index: u64,
}

/// The response of `sys/storage/raft/bootstrap/address`. A node without a cluster has only its id.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeAddress {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_addr: Option<String>,
    /// Random id of the process, by which a node recognizes its own response.
    pub process_id: String,
    /// The Raft id in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub raft_id: Option<String>,
}

/// The data of `sys/key-status`: the newest barrier key.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BarrierKeyStatus {
    pub term: u32,
    pub install_time: String,
    pub encryptions: u64,
}

/// The response of `sys/seal-backend-status`, as in Vault 1.16.
#[derive(Serialize, Deserialize)]
pub struct SealBackends {
    pub healthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unhealthy_since: Option<String>,
    pub backends: Vec<SealBackendStatus>,
    /// Whether each seal has encrypted a copy of the root key.
    pub fully_wrapped: bool,
}

/// The health of one auto-unseal seal.
#[derive(Serialize, Deserialize)]
pub struct SealBackendStatus {
    pub name: String,
    pub configured: bool,
    pub disabled: bool,
    pub healthy: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unhealthy_since: Option<String>,
}

/// The data of `sys/seal-backend-sync`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SealWraps {
    pub seals: Vec<SealWrap>,
}

/// The root key as one seal has encrypted it. Unknown fields are empty or 0.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SealWrap {
    /// Name of the seal.
    pub name: String,
    #[serde(rename = "type")]
    pub kind: String,
    pub state: WrapState,
    /// The generation of the root key that is wrapped.
    pub root_generation: u32,
    pub wrap_id: String,
    /// Id of the seal key that made the wrap.
    pub wrapped_by: String,
    /// Id of the newest seal key.
    pub key: String,
    /// The reason for the state, if the seal reports one.
    pub why: String,
}

impl SealWrap {
    /// Creates the entry of a seal of which only the state is known.
    pub fn with_state(name: &str, state: WrapState) -> Self {
        Self { name: name.to_owned(), state, ..Self::default() }
    }
}

/// Whether a seal can still decrypt its copy of the root key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WrapState {
    /// The wrap opens and has the newest key of the seal.
    Agrees,
    /// The wrap opens and has an older key of the seal.
    Stale,
    /// There is no wrap.
    Missing,
    /// The seal works but does not open the wrap: its key was replaced or deleted.
    #[serde(rename = "does-not-open")]
    Unopened,
    /// The seal does not work.
    Unreachable,
    /// The seal is disabled.
    Disabled,
    /// The configuration has no stanza for the seal.
    #[serde(rename = "no-stanza")]
    Unconfigured,
    /// The local token has another newest key than the leader's. Only `hsm status` finds this.
    Differs,
    /// A state of a newer server.
    #[default]
    #[serde(other)]
    Unknown,
}

impl fmt::Display for WrapState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
