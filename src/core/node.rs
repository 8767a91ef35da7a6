//! The node as the request pipeline sees it: seal state, replica, init, unseal, key shares and
//! snapshots.
//!
//! The node itself (init, unseal, join, the supervisor of replication) lives in `crate::node` and
//! implements [`Node`]; the request path sees nothing else of it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use keystead_client::documents::{
    HaNode, LeaderStatus, RaftServer, SealStatus, SealWrap, ShareFacts, UnsealCandidate,
};
use keystead_raft::{BoxFuture, Consensus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::membership::Membership;
use crate::{
    backup::Inspection,
    logical::{ApiError, Download, HealthState},
    secret::{RootKey, SecretString},
    token::Unsealed,
};

/// What the request pipeline needs from its node: seal state, replica, init, snapshots.
///
/// The synchronous methods return values from memory and never wait, so that `sys/health` works
/// while everything else hangs.
pub trait Node: Membership {
    /// The keys of the vault; `None` while sealed.
    fn unsealed(&self) -> Option<Arc<Unsealed>>;
    /// The replica of this node; `None` before the node belongs to a vault.
    fn replica(&self) -> Option<Arc<dyn Consensus>>;
    /// The seal state. The handler adds the versions, the storage and the warnings.
    fn seal_status(&self) -> SealStatus;
    /// The auto-unseal seals of this node.
    fn seal_backends(&self) -> Vec<SealBackend>;
    /// The state of a node for `sys/health`.
    fn health(&self) -> HealthFacts;
    /// Why no leader is known or why this node cannot follow it, and what to do.
    fn why_no_leader(&self) -> String;
    /// The leader as this node knows it.
    fn leader_status(&self) -> LeaderStatus;
    /// The newest barrier key; `None` while sealed.
    fn key_status(&self) -> Option<KeyStatus>;
    /// The members in the configuration that this node has applied.
    fn raft_configuration(&self) -> Result<Vec<RaftServer>, ApiError>;
    /// The members with their last response.
    fn ha_nodes(&self) -> Result<Vec<HaNode>, ApiError>;
    /// The loggers of this process and their levels.
    fn log_levels(&self) -> Vec<(String, String)>;
    /// Sets the level of a logger, or of all. Without a level the configured one applies again.
    ///
    /// # Errors
    /// A text for the client, for an unknown level or logger.
    fn set_log_level(&self, name: Option<&str>, level: Option<&str>) -> Result<(), String>;
    /// The metrics of this process in the text format of Prometheus. `None` if it is disabled.
    fn metrics_text(&self) -> Option<String>;
    /// The metrics of this process in the JSON format of Vault.
    fn metrics_json(&self) -> String;

    /// Creates a vault on this node.
    fn init(&self, request: InitRequest) -> BoxFuture<'_, Result<InitResponse, ApiError>>;
    /// Enters an unseal share, or discards the entered ones.
    fn unseal(&self, request: UnsealRequest) -> BoxFuture<'_, Result<SealStatus, ApiError>>;
    /// Unseals the named members, or all sealed ones. Returns the new state of all members.
    ///
    /// The nonce can be used once.
    fn unseal_members(
        &self,
        nonce: String,
        node_ids: Option<Vec<String>>,
    ) -> BoxFuture<'_, Result<Vec<UnsealCandidate>, ApiError>>;
    /// Returns the properties of a share in hexadecimal or base64.
    fn verify_share(&self, key: &SecretString) -> Result<ShareFacts, ApiError>;
    /// Seals this node. A leader hands its leadership over before.
    fn seal(&self) -> BoxFuture<'_, Result<(), ApiError>>;
    /// The states of the root key's wraps by the seals of this node.
    fn seal_wraps(&self) -> BoxFuture<'_, Result<Vec<SealWrap>, ApiError>>;
    /// Wraps the root key again where needed, on the leader, and returns the new states. `prune`
    /// removes the wraps of seals that are not in the configuration.
    fn sync_seals(&self, prune: bool) -> BoxFuture<'_, Result<Vec<SealWrap>, ApiError>>;
    /// `sys/storage/raft/bootstrap/init-lock`: tells another node whether it may create a vault.
    fn raft_init_lock(&self, body: &Map<String, Value>) -> Result<Map<String, Value>, ApiError>;
    /// `sys/storage/raft/bootstrap/epoch`: exchanges the cluster ids and epochs of two nodes.
    fn compare_clusters(&self, body: &Map<String, Value>) -> Result<Map<String, Value>, ApiError>;
    /// `sys/storage/raft/bootstrap/challenge`, on the leader. Returns the data of the response.
    fn raft_challenge(&self) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>>;
    /// `sys/storage/raft/bootstrap/answer`, on the leader. Returns the data of the response.
    fn raft_answer(&self, body: Map<String, Value>) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>>;
    /// Joins this node to a cluster. Returns false if it retries in the background.
    fn raft_join(&self, request: JoinRequest) -> BoxFuture<'_, Result<bool, ApiError>>;
    /// `sys/break-glass`: returns the data of the response.
    ///
    /// # Errors
    /// If the seal configuration cannot be read.
    fn break_glass(&self) -> Result<Map<String, Value>, ApiError>;
    /// `sys/break-glass/enable/*` and `disable/*`, on the leader. Returns the data of the response.
    fn change_break_glass(
        &self,
        request: BreakGlassRequest,
    ) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>>;
    /// Runs a step of `sys/rekey/*` or `sys/rekey-recovery-key/*`, on the leader.
    ///
    /// Returns the response. A `trusted` client has a valid token.
    fn rekey(
        &self,
        target: RekeyTarget,
        request: RekeyRequest,
        trusted: bool,
    ) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>>;
    /// Runs a step of `sys/generate-root/*`, on the leader.
    ///
    /// Returns the response. A `trusted` client has a valid token.
    fn generate_root(
        &self,
        request: GenerateRootRequest,
        trusted: bool,
    ) -> BoxFuture<'_, Result<Map<String, Value>, ApiError>>;
    /// Whether every client may restore a snapshot here, because this node has no vault.
    fn allows_public_restore(&self) -> bool;
    /// Restores a snapshot: at once on the leader, and after the unseal on a node without a vault.
    ///
    /// # Errors
    /// 400 for an unusable snapshot, 503 and 507 if nothing was changed, 409 if the snapshot may
    /// have been restored.
    fn restore_snapshot(&self, request: RestoreRequest) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Takes a snapshot of the vault.
    fn save_snapshot(&self) -> BoxFuture<'_, Result<Download, ApiError>>;
    /// Checks that scheduled snapshots may be stored in a directory of this node.
    ///
    /// # Errors
    /// 400 if the configuration does not allow it. The text names the option that does.
    fn check_snapshot_directory(&self, directory: &Path) -> Result<(), ApiError>;
    /// Returns the directory for uploaded snapshots, and its free space in bytes.
    ///
    /// # Errors
    /// If the free space is unknown or the disk is almost full.
    fn upload_directory(&self) -> Result<(PathBuf, u64), ApiError>;
    /// Stores the number of encryptions in the keyring, or rotates the barrier key.
    ///
    /// Runs on the leader. Returns false during a restore, which needs an unchanged keyring.
    fn maintain_keyring(&self, rotation_due: bool) -> BoxFuture<'_, Result<bool, ApiError>>;
    /// Rotates the barrier key, on the leader.
    fn rotate(&self) -> BoxFuture<'_, Result<(), ApiError>>;
}

/// Part of the warning of a new node that reaches none of its `retry_join` addresses.
///
/// `operator init` asks for confirmation when it finds this text.
pub const REACHES_NO_MEMBER: &str = "reaches no member";

/// Part of the warning of a new node that has found a cluster, but no member that can add it.
///
/// The console offers no initialization when it finds this text.
pub const CANNOT_JOIN_YET: &str = "cannot join a cluster yet";

/// The health of an auto-unseal seal, in `sys/seal-backend-status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealBackend {
    /// Its name.
    pub name: String,
    /// Start of its failure in milliseconds since the Unix epoch; `None` while it works.
    pub unhealthy_since_ms: Option<u64>,
    /// Whether the stored seal configuration has a copy of the root key that this seal encrypted.
    pub wraps: bool,
}

/// A problem that an operator should fix although the node serves requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    /// The text for clients with a valid token.
    pub text: String,
    /// The text for all clients: without paths, system errors and messages of an HSM.
    pub public: String,
}

impl Warning {
    /// Creates a warning that all clients may read.
    pub fn public(text: String) -> Self {
        Self { public: text.clone(), text }
    }

    /// Creates a warning whose details only clients with a valid token may read.
    ///
    /// Other clients read only `about`.
    pub fn private(text: String, about: &str) -> Self {
        Self { text, public: format!("{about} For the details, see the server's log or send a valid token.") }
    }

    /// Returns the distinct texts of the warnings that a client may read.
    ///
    /// A `trusted` client has a valid token.
    pub fn texts(warnings: &[Self], trusted: bool) -> Vec<String> {
        let mut texts: Vec<String> = Vec::with_capacity(warnings.len());
        for warning in warnings {
            let text = if trusted { &warning.text } else { &warning.public };
            if !texts.contains(text) {
                texts.push(text.clone());
            }
        }
        texts
    }
}

/// The state of a node, for `sys/health`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HealthFacts {
    /// Whether the vault is initialized.
    pub initialized: bool,
    /// Whether this node is sealed.
    pub sealed: bool,
    /// Whether this node is unsealed and does not lead.
    pub standby: bool,
    /// Whether a leader is known, which may be this node.
    pub leader_known: bool,
    /// Whether this node is unsealed, and has not been able to serve for longer than an election takes.
    pub cannot_serve: bool,
    /// Whether the cluster has removed this node.
    pub removed: bool,
    /// The reason why this node has stopped permanently.
    pub failure: Option<String>,
    /// Problems that an operator should fix.
    pub warnings: Vec<Warning>,
    /// Time of the last scheduled snapshot in milliseconds since the Unix epoch.
    pub last_snapshot_ms: Option<u64>,
    /// Wall clock in seconds since the Unix epoch.
    pub server_time_s: u64,
    /// Name of the cluster, while unsealed.
    pub cluster_name: Option<String>,
    /// Id of the cluster, while unsealed.
    pub cluster_id: Option<String>,
}

impl HealthFacts {
    /// Returns the state that decides about the status code of `sys/health`.
    #[must_use]
    pub fn state(&self) -> HealthState {
        if self.removed {
            HealthState::Removed
        } else if self.failure.is_some() {
            HealthState::Failed
        } else if !self.initialized {
            HealthState::Uninitialized
        } else if self.sealed {
            HealthState::Sealed
        } else if self.cannot_serve {
            HealthState::Unhealthy
        } else if self.standby {
            HealthState::Standby
        } else {
            HealthState::Active
        }
    }
}

/// The fields of `sys/init`. The node checks their combination.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct InitRequest {
    /// Number of unseal shares.
    pub secret_shares: u64,
    /// Number of shares that unseal the vault.
    pub secret_threshold: u64,
    /// An OpenPGP key for each share, in base64; none for shares in plaintext.
    pub pgp_keys: Vec<String>,
    /// OpenPGP key for the root token; empty for a token in plaintext.
    pub root_token_pgp_key: String,
    /// Number of recovery shares, with auto-unseal.
    pub recovery_shares: u64,
    /// Number of recovery shares needed.
    pub recovery_threshold: u64,
    /// Number of break-glass shares, which unseal a vault whose seals are lost; 0 for none.
    pub break_glass_shares: u64,
    /// Number of break-glass shares needed.
    pub break_glass_threshold: u64,
    /// An OpenPGP key for each recovery share.
    pub recovery_pgp_keys: Vec<String>,
    /// An OpenPGP key for each break-glass share.
    pub break_glass_pgp_keys: Vec<String>,
}

/// The key shares and the root token of a new vault, which init returns once.
pub struct InitResponse {
    /// Whether the shares are recovery shares.
    pub recovery: bool,
    /// The shares in hexadecimal. Encrypted shares are OpenPGP messages.
    pub keys_hex: Vec<SecretString>,
    /// The same shares in base64.
    pub keys_base64: Vec<SecretString>,
    /// The break-glass shares in hexadecimal.
    pub break_glass_hex: Vec<SecretString>,
    /// The same in base64.
    pub break_glass_base64: Vec<SecretString>,
    /// The root token. An encrypted one is an OpenPGP message in base64.
    pub root_token: SecretString,
}

/// The fields of `sys/unseal`.
pub struct UnsealRequest {
    /// A share, in hexadecimal or base64.
    pub key: Option<SecretString>,
    /// Discards the shares entered so far. `key` is then ignored.
    pub reset: Option<ResetRequest>,
    /// Whether to confirm a seal migration.
    pub migrate: bool,
    /// Whether to unseal the other members, too.
    pub cluster: bool,
}

/// A request to restore a snapshot.
pub struct RestoreRequest {
    /// Path of the snapshot.
    pub archive: PathBuf,
    /// The result of its checks, if they were made while it came in.
    pub inspection: Option<Box<Inspection>>,
    /// Whether the snapshot may be of another vault.
    pub force: bool,
    /// Whether to revoke all tokens of the restored vault.
    pub revoke_tokens: bool,
    /// Whether the restored vault is a copy for practice, which must not change other systems.
    pub practice: bool,
    /// The root key of the snapshot, if it is not the current one.
    pub root: Option<RootKey>,
}

/// A request to discard the unseal shares entered so far.
pub struct ResetRequest {
    /// Id of the unseal attempt; empty if the client does not know it.
    pub nonce: String,
    /// Address of the client.
    pub client_address: String,
    /// Whether the client must know the nonce.
    pub nonce_required: bool,
}

/// Whether to create or remove break-glass shares, which unseal a vault whose seals are lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BreakGlassChange {
    /// Create them.
    Enable,
    /// Remove them, and replace the root key.
    Disable,
}

impl BreakGlassChange {
    /// Returns the name of the change in request paths.
    pub fn name(self) -> &'static str {
        match self {
            Self::Enable => "enable",
            Self::Disable => "disable",
        }
    }
}

/// A step of creating or removing the break-glass shares, in `sys/break-glass/<change>`.
pub enum BreakGlassRequest {
    /// Return the progress.
    Progress(BreakGlassChange),
    /// Start.
    Begin {
        /// The change.
        change: BreakGlassChange,
        /// Number of new shares.
        shares: u64,
        /// Number of shares that unseal the vault.
        threshold: u64,
    },
    /// Cancel.
    Cancel(BreakGlassChange),
    /// Enter a recovery share.
    Update {
        /// The change.
        change: BreakGlassChange,
        /// The share.
        key: SecretString,
        /// The id that the start returned.
        nonce: String,
    },
}

/// The shares that a rekey replaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RekeyTarget {
    /// The unseal shares.
    Barrier,
    /// The recovery shares of a vault with auto-unseal.
    Recovery,
}

impl RekeyTarget {
    /// Returns the name of the shares in Vault's texts: `barrier` or `recovery`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Barrier => "barrier",
            Self::Recovery => "recovery",
        }
    }
}

/// A step of `sys/rekey/*` or `sys/rekey-recovery-key/*`.
pub enum RekeyRequest {
    /// Return the progress.
    Status,
    /// Start.
    Begin {
        /// Number of new shares.
        shares: u64,
        /// Number of shares needed.
        threshold: u64,
        /// An OpenPGP key for each share, in base64; none for shares in plaintext.
        pgp_keys: Vec<String>,
        /// Whether to store a backup of the encrypted shares.
        backup: bool,
        /// Whether the new shares become valid only after they were entered for verification.
        verify: bool,
    },
    /// Cancel.
    Cancel {
        /// The id that the start returned. Clients with a token need none.
        nonce: String,
    },
    /// Enter a current share.
    Update {
        /// The share.
        key: SecretString,
        /// The id that the start returned.
        nonce: String,
    },
    /// Return the progress of the verification.
    Verification,
    /// Enter a new share for verification.
    Verify {
        /// The share.
        key: SecretString,
        /// The id of the verification.
        nonce: String,
    },
    /// Start the verification again. The new shares stay the same.
    RestartVerification {
        /// The id of the verification. Clients with a token need none.
        nonce: String,
    },
}

/// A step of `sys/generate-root/*`.
pub enum GenerateRootRequest {
    /// Return the progress.
    Status,
    /// Start.
    Begin {
        /// The one-time password that encrypts the token; empty for a generated one, or with an
        /// OpenPGP key.
        otp: SecretString,
        /// The OpenPGP key that encrypts the token, in base64; empty with a one-time password.
        pgp_key: String,
    },
    /// Cancel.
    Cancel {
        /// The id that the start returned. Clients with a token need none.
        nonce: String,
    },
    /// Enter a share.
    Update {
        /// The share.
        key: SecretString,
        /// The id that the start returned.
        nonce: String,
    },
}

/// The fields of `sys/storage/raft/join`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct JoinRequest {
    /// Base URL of a member's API.
    pub leader_api_addr: String,
    /// CA certificates for the member, PEM.
    pub leader_ca_cert: String,
    /// Client certificate, PEM.
    pub leader_client_cert: String,
    /// Key of the client certificate, PEM.
    #[serde(serialize_with = "crate::logical::serialize_exposed")]
    pub leader_client_key: SecretString,
    /// Expected name in the member's certificate.
    pub leader_tls_servername: String,
    /// Whether to respond at once and retry in the background.
    pub retry: bool,
    /// Whether to join as a non-voter.
    pub non_voter: bool,
    /// Query for a member, in place of leader_api_addr: provider=aws or provider=k8s, and its keys.
    #[serde(serialize_with = "crate::logical::serialize_exposed")]
    pub auto_join: SecretString,
    /// URL scheme of the addresses that auto_join finds.
    pub auto_join_scheme: String,
    /// Port of the addresses that auto_join finds.
    pub auto_join_port: i64,
}

/// The newest barrier key: its term, age and number of encryptions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyStatus {
    /// Its term.
    pub term: u32,
    /// Time of its installation in milliseconds since the Unix epoch.
    pub installed_ms: u64,
    /// Number of encryptions with it.
    pub encryptions: u64,
    /// Number of encryptions with any key that the keyring does not count yet.
    pub uncounted: u64,
    /// Time of the installation of the first key, in milliseconds since the Unix epoch.
    ///
    /// That is when the vault was created.
    pub first_installed_ms: u64,
}
