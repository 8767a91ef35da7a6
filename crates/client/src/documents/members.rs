//! The members of a cluster.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

/// The data of `sys/storage/raft/configuration`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RaftConfiguration {
    pub config: RaftServers,
}

/// The members in the configuration that a node has applied.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RaftServers {
    pub index: u64,
    pub servers: Vec<RaftServer>,
}

/// A member in the Raft configuration.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RaftServer {
    pub node_id: String,
    /// `host:port` of its cluster port.
    pub address: String,
    pub leader: bool,
    pub voter: bool,
    pub protocol_version: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// Time since its last response; `None` while it responds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silent_for: Option<String>,
    /// `None` for the node that answers, and for one that does not respond.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_trip: Option<String>,
}

/// The data of `sys/storage/raft/sites`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSites {
    /// This name and the next are empty if the cluster has no standby site.
    pub active: String,
    pub standby: String,
    pub switching: bool,
    /// Reasons why the standby site could not take over now.
    pub switch_obstacles: Vec<String>,
    pub sites: Vec<ClusterSite>,
}

impl ClusterSites {
    /// Returns a sentence about a standby site that is taking over, or that cannot.
    pub fn warning(&self) -> Option<String> {
        let (standby, obstacles) = (&self.standby, self.switch_obstacles.join("; "));
        if self.switching {
            return Some(format!("A switch to site {standby} is in progress."));
        }
        (!obstacles.is_empty())
            .then(|| format!("A switch to site {standby} is not possible now: {obstacles}."))
    }
}

/// A site in `sys/storage/raft/sites`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterSite {
    pub name: String,
    /// `active`, `standby` or empty.
    pub role: String,
    /// The node ids of its members.
    pub nodes: Vec<String>,
    pub voters: usize,
    pub healthy: usize,
    /// Whether the cluster would keep serving without this site, and without an operator.
    pub survives_loss: bool,
    /// Only the standby site has a lag: that of its member with the newest log.
    pub lag_entries: Option<u64>,
    pub lag_seconds: Option<f64>,
}

impl ClusterSite {
    /// Returns the lag as a text, such as `12 entries, 0.1 s`.
    pub fn lag(&self) -> Option<String> {
        let (entries, seconds) = (self.lag_entries?, self.lag_seconds?);
        Some(format!("{entries} {}, {seconds:.1} s", if entries == 1 { "entry" } else { "entries" }))
    }
}

/// The data of `sys/ha-status`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HaStatus {
    pub nodes: Vec<HaNode>,
}

/// A member in `sys/ha-status`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HaNode {
    /// The node id.
    pub hostname: String,
    pub api_address: String,
    pub cluster_address: String,
    pub active_node: bool,
    /// Time of its last response. `None` for the leader, and before the first response.
    pub last_echo: Option<String>,
    /// Empty before the first response.
    pub version: String,
    pub upgrade_version: String,
    /// Only Vault Enterprise has zones.
    #[serde(skip_serializing)]
    pub redundancy_zone: String,
    pub log_engine: String,
    /// Vault measures this and the next two values. Keystead sends 0, because clients expect them.
    pub echo_duration_ms: i64,
    pub clock_skew_ms: i64,
    pub replication_primary_canary_age_ms: i64,
}

/// The data of `sys/ha/nodes`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNodes {
    pub failure_tolerance: usize,
    pub nodes: Vec<ClusterNode>,
    /// The API addresses of new nodes that wait to join.
    pub waiting: Vec<String>,
    /// `None` if no member names a site.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sites: Option<ClusterSites>,
}

/// A member in `sys/ha/nodes`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterNode {
    pub node_id: String,
    pub api_address: String,
    /// Whether it is the node that has received the request.
    pub is_self: bool,
    pub state: SealState,
    pub healthy: bool,
    pub problems: Vec<NodeProblem>,
    pub leader: bool,
    pub voter: bool,
    pub version: String,
    /// Round trip from the leader.
    pub round_trip: Option<String>,
}

/// The seal state of a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SealState {
    Unsealed,
    Sealed,
    Unreachable,
    /// In an unseal of the whole cluster: it cannot be reached, or must not be unsealed.
    #[default]
    #[serde(other)]
    Unfit,
}

impl fmt::Display for SealState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A problem of a member that an operator should fix.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeProblem {
    DiskLow,
    DiskFull,
    DiskSlow,
    CertificateBad,
    SealsDown,
    ConfigurationBad,
    Lagging,
    LogWentBack,
    CannotServe,
    /// A problem that only a newer server knows.
    #[serde(other)]
    Unknown,
}

/// The data of `sys/ha/safe-to-stop`.
#[derive(Serialize, Deserialize)]
pub struct SafeToStop {
    pub node_id: String,
    pub leader: bool,
    pub safe: bool,
    #[serde(default)]
    pub reasons: Vec<String>,
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// The data of `sys/storage/raft/autopilot/configuration`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AutopilotSettings {
    pub cleanup_dead_servers: bool,
    pub last_contact_threshold: String,
    pub dead_server_last_contact_threshold: String,
    pub server_stabilization_time: String,
    pub min_quorum: u64,
    pub max_trailing_logs: u64,
    pub disable_upgrade_migration: bool,
}

/// The data of `sys/storage/raft/autopilot/state`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AutopilotStatus {
    pub healthy: bool,
    pub failure_tolerance: usize,
    pub optimistic_failure_tolerance: Option<usize>,
    /// Node id of the leader.
    pub leader: String,
    pub voters: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub non_voters: Option<Vec<String>>,
    /// The members by their node ids.
    pub servers: BTreeMap<String, AutopilotServer>,
}

/// A member in autopilot's state.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AutopilotServer {
    pub id: String,
    pub name: String,
    pub address: String,
    /// `leader`, `voter` or `non-voter`.
    pub status: String,
    /// `alive` or `failed`.
    pub node_status: String,
    /// `voter` or `non-voter`.
    pub node_type: Option<String>,
    pub healthy: bool,
    pub stable_since: String,
    pub last_contact: String,
    pub last_term: u64,
    pub last_index: u64,
    pub version: String,
    /// Only Vault sends this and the zone.
    #[serde(skip_serializing)]
    pub upgrade_version: String,
    #[serde(skip_serializing)]
    pub redundancy_zone: String,
}

/// The data of `sys/storage/raft/verify`: the states of all members at one log index.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberComparison {
    pub index: u64,
    /// Whether all members have the same digest.
    pub agree: bool,
    /// Whether most members have the same digest.
    pub majority: bool,
    pub scrubbed: bool,
    pub servers: Vec<MemberDigest>,
}

/// The digest of a member's state, or the reason why it is unknown.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberDigest {
    pub node_id: String,
    pub digest: String,
    /// Whether it is the digest of the majority.
    pub agrees: bool,
    pub error: String,
}

/// The data of `sys/storage/raft/keys`: the TLS keys of the cluster port.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterKeyStatus {
    /// The CAs. During a rotation, the second one replaces the first.
    pub authorities: Vec<AuthorityStatus>,
    pub servers: Vec<MemberKeyStatus>,
}

/// A CA of the cluster port.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthorityStatus {
    pub fingerprint: String,
    pub since: String,
    /// Age in seconds.
    pub age: u64,
}

/// The TLS key of a member.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberKeyStatus {
    pub node_id: String,
    pub fingerprint: String,
    pub next_fingerprint: String,
    pub since: String,
    /// Age in seconds.
    pub age: u64,
    /// `current` or `changing`.
    pub state: String,
    /// Why the member still has its old key.
    pub waits_for: String,
}
