//! Settings of the request pipeline.

use std::time::Duration;

use keystead_storage::LogEngineName;

use crate::{
    audit::AllowedDevices,
    config::{UnauthenticatedAccess, UserLockouts},
    seal::KeyHsms,
    state::DEFAULT_LEASE_TTL_S,
};

/// The storage type of clusters, as in the configuration file.
pub(super) const RAFT: &str = "raft";

/// Settings of the request pipeline, from the configuration file.
#[derive(Debug, Clone)]
pub struct Settings {
    /// How long a request waits for an election in progress.
    pub election_wait: Duration,
    /// How long a node tries to find out the outcome of a write that may have been executed.
    ///
    /// After that the client is told that the outcome is unknown. A node without a quorum reports
    /// that sooner.
    pub unknown_wait: Duration,
    /// Time limit of a forwarded request.
    pub forward_deadline: Duration,
    /// Lease time in seconds where neither the secret nor its mount sets one.
    pub default_lease_ttl_s: u64,
    /// Maximum lease time in seconds.
    pub max_lease_ttl_s: u64,
    /// Lockout settings of auth methods that were not tuned.
    pub user_lockouts: UserLockouts,
    /// Storage type: `raft`, or one for a single node.
    pub storage_type: &'static str,
    /// Engine of the Raft log of this node.
    pub log_engine: LogEngineName,
    /// The name of this node.
    pub node_id: String,
    /// The URL at which clients reach this node.
    pub api_addr: String,
    /// What audit devices may do on this node.
    pub audit: AllowedDevices,
    /// The HSMs for transit keys.
    pub key_hsms: KeyHsms,
    /// Whether this is a temporary node of `operator drill`, which may hold a copy of a real vault.
    pub in_drill: bool,
    /// What key holders may do without a token.
    pub unauthenticated_access: UnauthenticatedAccess,
    /// The response of `sys/config/state/sanitized`: the configuration without secrets.
    pub sanitized: serde_json::Map<String, serde_json::Value>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            election_wait: keystead_raft::MAX_LEADER_WAIT,
            unknown_wait: Duration::from_secs(30),
            forward_deadline: Duration::from_secs(60),
            default_lease_ttl_s: DEFAULT_LEASE_TTL_S,
            max_lease_ttl_s: DEFAULT_LEASE_TTL_S,
            user_lockouts: UserLockouts::default(),
            storage_type: RAFT,
            log_engine: LogEngineName::default(),
            node_id: String::new(),
            api_addr: String::new(),
            audit: AllowedDevices::default(),
            key_hsms: KeyHsms::default(),
            in_drill: false,
            unauthenticated_access: UnauthenticatedAccess::default(),
            sanitized: serde_json::Map::new(),
        }
    }
}
