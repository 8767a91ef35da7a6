//! The directory: the members of the cluster with their keys and addresses, and the settings that
//! they share.
//!
//! It is one record of the replicated state that is not encrypted, so that sealed nodes can read
//! it. A MAC under `K_directory` shows unsealed nodes that it was edited on disk. Raft's own
//! membership follows the directory (see [`super::reconciler`]).

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_storage::RecordKey;
use parking_lot::RwLock;

use super::sites::Sites;
use crate::{
    application::Application,
    codec::{self, DecodeError},
    consensus::ProposeError,
    transport::handshake::Refusal,
};

/// Name of the state record that holds the member directory.
pub(crate) const DIRECTORY_RECORD: &str = "directory";
const FORMAT: u8 = 5;
/// Format of a directory without sites, which release 0.1.0 reads. It lacks the last field.
const FORMAT_WITHOUT_SITES: u8 = 4;
/// Maximum number of removed members that are remembered.
/// Forgetting older ones is safe: a Raft id is random and never reused.
const MAX_TOMBSTONES: usize = 4096;
/// Time without contact after which a new node may join under the node id of a member.
pub(crate) const REPLACEABLE_AFTER: Duration = Duration::from_secs(10);
/// Minimum of `dead_server_last_contact_threshold`, in milliseconds.
const MIN_DEAD_MS: u64 = 60_000;
/// Lowest permitted `min_quorum` of autopilot if it removes dead members.
pub(crate) const MIN_QUORUM: u64 = 3;

/// A cluster member in the member directory: ids, addresses, TLS keys, vote.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct DirectoryMember {
    /// Raft id of the node. It changes when the node joins again with an empty data directory.
    pub raft_id: u64,
    /// Configured name of the node.
    pub node_id: String,
    /// TLS key of the member on the cluster port.
    pub key: PinnedKey,
    /// Next TLS key. Both keys are accepted until the member has used this one.
    pub next_key: Option<PinnedKey>,
    /// `host:port` of the cluster port.
    pub cluster_addr: String,
    /// Base URL of the API.
    pub api_addr: String,
    /// Whether the member is, or shall become, a voter.
    pub voter: bool,
    /// Feature level of the member's release.
    pub feature_level: u32,
    /// Cluster time of joining, in milliseconds since the Unix epoch.
    pub joined_ms: u64,
}

/// The TLS key that a member must use on the cluster port, identified by its hash.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct PinnedKey {
    /// SHA-256 of the public key.
    pub spki_sha256: [u8; 32],
    /// Number of the CA that certified the key; 0 for an external CA.
    pub ca_number: u32,
    /// Cluster time at which the key was pinned, in milliseconds since the Unix epoch.
    pub since_ms: u64,
}

/// Certificate of a built-in CA, which signs the nodes' certificates for the cluster port.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct CaCertificate {
    /// Number of the CA, counted from 1.
    pub number: u32,
    /// Certificate, DER.
    pub cert_der: Vec<u8>,
    /// Cluster time at which the CA was created, in milliseconds since the Unix epoch.
    pub since_ms: u64,
}

/// How often the TLS keys of the cluster port and their CA are replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct KeyRotation {
    /// Maximum age of a member's key, in seconds; 0 disables rotation.
    pub interval_s: u64,
    /// Maximum age of the CA, in seconds; 0 disables rotation.
    pub ca_interval_s: u64,
    /// Keys that were pinned before this cluster time are replaced whatever their age.
    /// In milliseconds since the Unix epoch.
    pub due_before_ms: u64,
}

impl Default for KeyRotation {
    fn default() -> Self {
        const DAY_S: u64 = 24 * 3_600;
        Self { interval_s: 30 * DAY_S, ca_interval_s: 365 * DAY_S, due_before_ms: 0 }
    }
}

/// Configuration of autopilot, with Vault's names and defaults.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct AutopilotConfig {
    /// Whether dead members are removed.
    pub cleanup_dead_servers: bool,
    /// Time without contact after which a member is unhealthy, in milliseconds.
    pub last_contact_threshold_ms: u64,
    /// Time without contact after which a member is dead, in milliseconds.
    pub dead_server_threshold_ms: u64,
    /// Number of missing log entries above which a member is unhealthy.
    pub max_trailing_logs: u64,
    /// Minimum number of voters that remain when dead members are removed.
    pub min_quorum: u64,
    /// Time for which a new member must be healthy before it gets a vote, in milliseconds.
    /// It applies from the fourth voter on.
    pub server_stabilization_ms: u64,
    /// Vault's switch for automated upgrades. It is stored and has no effect.
    pub disable_upgrade_migration: bool,
}

impl Default for AutopilotConfig {
    fn default() -> Self {
        Self {
            cleanup_dead_servers: false,
            last_contact_threshold_ms: 10_000,
            dead_server_threshold_ms: 24 * 3_600_000,
            max_trailing_logs: 1_000,
            min_quorum: 0,
            server_stabilization_ms: 10_000,
            disable_upgrade_migration: false,
        }
    }
}

impl AutopilotConfig {
    /// Checks that the settings are valid and do not contradict each other.
    ///
    /// # Errors
    /// Vault's message for the first invalid value.
    pub fn check(&self) -> Result<(), String> {
        if self.cleanup_dead_servers && self.min_quorum < MIN_QUORUM {
            return Err(format!(
                "min_quorum must be set when cleanup_dead_servers is set and it should at least be {MIN_QUORUM}; cleanup_dead_servers: true, min_quorum: {}",
                self.min_quorum
            ));
        }
        if self.dead_server_threshold_ms < MIN_DEAD_MS {
            return Err("dead_server_last_contact_threshold should not be less than 1m".into());
        }
        if self.last_contact_threshold_ms == 0 {
            return Err("last_contact_threshold must be positive".into());
        }
        if self.last_contact_threshold_ms > self.dead_server_threshold_ms {
            return Err("last_contact_threshold must not exceed dead_server_last_contact_threshold".into());
        }
        Ok(())
    }
}

/// Message for a node whose node id belongs to a member that was seen recently.
fn in_use(node_id: &str, silent_s: u64) -> String {
    let after_s = REPLACEABLE_AFTER.as_secs();
    match silent_s {
        0 => format!(
            "{node_id} is running already. Give this node another node_id, or stop the other {node_id}: this node can join {after_s} s later and will retry."
        ),
        _ => format!(
            "{node_id} was seen {silent_s} s ago. It can join in {} s and will retry.",
            after_s.saturating_sub(silent_s).max(1)
        ),
    }
}

/// Why a change of the cluster members or of their settings was refused.
#[derive(Debug, Clone, thiserror::Error)]
pub enum MembershipError {
    /// Another node leads, or none.
    #[error("this node is not the leader")]
    NotLeader,
    /// The node id belongs to a member that is alive.
    #[error("{}", in_use(node_id, *silent_s))]
    InUse {
        /// The node id.
        node_id: String,
        /// Time since the last contact with its member, in seconds.
        silent_s: u64,
    },
    /// Another node has drawn the same Raft id.
    #[error("this node's random id is taken; start it again so that it draws another")]
    Collision,
    /// The change would leave a cluster without a reachable quorum.
    #[error(
        "removing or demoting {node_id:?} now would leave no quorum: {reachable} of {voters} voters can be reached; bring more of them back first"
    )]
    Unsafe {
        /// The member to remove or demote.
        node_id: String,
        /// Number of reachable voters, this node included.
        reachable: usize,
        /// Number of voters.
        voters: usize,
    },
    /// The member has not lost its vote in time, so it was not removed.
    #[error("{node_id:?} still has its vote after {waited_s} s; remove it again later")]
    Pending {
        /// The member to remove.
        node_id: String,
        /// Time waited, in seconds.
        waited_s: u64,
    },
    /// The votes or the leadership have not reached the active site in time.
    #[error(
        "site {site:?} has not taken over after {waited_s} s; the cluster keeps trying: see `keystead operator raft list-peers`"
    )]
    SitePending {
        /// The site that shall vote.
        site: String,
        /// Time waited, in seconds.
        waited_s: u64,
    },
    /// The member with this Raft id was removed from the cluster earlier.
    #[error(
        "this node was removed from the cluster; stop this node, run `keystead operator raft rebuild -config=FILE` and start it again"
    )]
    Removed,
    /// The member is the only voter.
    #[error("the last voter can be neither removed nor demoted; let another node join and vote first")]
    LastVoter,
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The member does not exist or is a voter already. The text is Vault's.
    #[error("server is not a non-voter")]
    NotNonVoter,
    /// The member does not exist or is not a voter. The text is Vault's.
    #[error("server is not a voter")]
    NotVoter,
    /// The directory record cannot be read.
    #[error("the directory cannot be read: {0}")]
    Directory(String),
    /// The change could not be proposed.
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The member directory: members with keys and addresses, and settings that all nodes share.
#[derive(Debug, Clone, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Directory {
    /// Id of the cluster.
    pub cluster_id: [u8; 16],
    /// Epoch of the cluster, which a recovery from lost quorum raises.
    pub epoch: u64,
    /// Members in the order of joining.
    pub members: Vec<DirectoryMember>,
    /// Raft ids of removed members, which may never join again.
    pub tombstones: Vec<u64>,
    /// Configuration of autopilot.
    pub autopilot: AutopilotConfig,
    /// Feature level that every member supports. It never falls.
    pub feature_level: u32,
    /// Ids of the former clusters, before each recovery from lost quorum. The oldest is first.
    pub ancestors: Vec<[u8; 16]>,
    /// Trusted built-in CAs: one, or two during a replacement.
    /// Empty under an external CA, and after a recovery until the first leader creates a CA. Each
    /// node then trusts the CAs of its identity.
    pub authorities: Vec<CaCertificate>,
    /// Rotation intervals of the TLS keys.
    pub key_rotation: KeyRotation,
    /// The sites of the members. It must remain the last field.
    pub sites: Sites,
}

impl Directory {
    /// Returns the key of the state record that holds the member directory.
    pub fn key() -> RecordKey {
        RecordKey::clear(DIRECTORY_RECORD).expect("the name is a valid record name")
    }

    /// Returns the directory for a cluster that a recovery created, with `survivor` as only member.
    /// A directory that already has this cluster id stays as it is.
    ///
    /// A survivor that was removed before the recovery is no member until
    /// [`readmit`](Self::readmit) adds it. Epoch 1 marks a copy of the cluster for a drill. It has
    /// no ancestors, so the copy and the original never stop each other.
    #[must_use]
    pub fn adapted_to_cluster(mut self, cluster_id: [u8; 16], epoch: u64, survivor: u64) -> Self {
        if self.cluster_id == cluster_id {
            return self;
        }
        let others: Vec<u64> = self.members.iter().map(|member| member.raft_id).collect();
        for other in others.into_iter().filter(|other| *other != survivor) {
            self.remove(other);
        }
        if let Some(member) = self.members.first_mut() {
            member.voter = true;
        }
        self.tombstones.retain(|removed| *removed != survivor);
        self.ancestors.push(std::mem::replace(&mut self.cluster_id, cluster_id));
        if epoch == 1 {
            self.ancestors.clear();
            self.sites.roles = None;
        }
        self.sites.activate_site_of(survivor);
        // The CAs of the former cluster certified its nodes, not those of this one.
        self.authorities.clear();
        self.epoch = epoch;
        self
    }

    /// Adds the node that survived a loss of quorum, unless it is a member already.
    pub fn readmit(&mut self, survivor: DirectoryMember) {
        if self.member(survivor.raft_id).is_none() {
            self.members.push(survivor);
        }
    }

    /// Checks whether a node with these feature levels may be a member.
    /// Its release is at level `newest` and supports clusters from level `oldest` on.
    ///
    /// # Errors
    /// [`Refusal::TooOld`] or [`Refusal::TooNew`], which name the nodes to upgrade.
    pub fn check_release(&self, newest: u32, oldest: u32) -> Result<(), Refusal> {
        let cluster = self.feature_level;
        if newest < cluster {
            return Err(Refusal::TooOld { cluster, theirs: newest });
        }
        // Level 0 means that this node has no directory yet.
        if cluster > 0 && oldest > cluster {
            return Err(Refusal::TooNew { cluster, oldest });
        }
        Ok(())
    }

    /// Finds a member by its Raft id.
    pub fn member(&self, raft_id: u64) -> Option<&DirectoryMember> {
        self.members.iter().find(|member| member.raft_id == raft_id)
    }

    /// Finds a member by its node id, which is its configured name.
    pub fn by_node_id(&self, node_id: &str) -> Option<&DirectoryMember> {
        self.members.iter().find(|member| member.node_id == node_id)
    }

    /// Returns the node id of the member with this Raft id, or else the Raft id in hexadecimal.
    pub fn node_id_of(&self, raft_id: u64) -> String {
        let member = self.member(raft_id);
        member.map_or_else(|| format!("{raft_id:016x}"), |member| member.node_id.clone())
    }

    /// Returns whether the member with this Raft id was removed from the cluster.
    pub(crate) fn is_tombstoned(&self, raft_id: u64) -> bool {
        self.tombstones.contains(&raft_id)
    }

    /// Removes a member, whose Raft id may never join again; `false` if there is no such member.
    pub fn remove(&mut self, raft_id: u64) -> bool {
        let before = self.members.len();
        self.members.retain(|member| member.raft_id != raft_id);
        if self.members.len() == before {
            return false;
        }
        self.sites.by_member.remove(&raft_id);
        self.tombstones.push(raft_id);
        if self.tombstones.len() > MAX_TOMBSTONES {
            self.tombstones.remove(0);
        }
        true
    }

    /// Encodes the member directory as a state record: `format[1] mac[32] body`.
    /// `mac` computes the MAC over format and body.
    pub fn encode<E>(&self, mac: impl FnOnce(&[u8]) -> Result<[u8; 32], E>) -> Result<Bytes, E> {
        let signed = self.signed();
        let mut out = vec![signed[0]];
        out.extend_from_slice(&mac(&signed)?);
        out.extend_from_slice(&signed[1..]);
        Ok(out.into())
    }

    fn signed(&self) -> Vec<u8> {
        let mut signed = vec![FORMAT];
        signed.extend_from_slice(&codec::encode(self));
        if self.sites == Sites::default() {
            signed[0] = FORMAT_WITHOUT_SITES;
            signed.truncate(signed.len() - codec::encode(&self.sites).len());
        }
        signed
    }

    /// Decodes the state record of the member directory. Returns the directory and its MAC.
    /// [`verify`](Self::verify) checks the MAC.
    pub fn decode(record: &[u8]) -> Result<(Self, [u8; 32]), DecodeError> {
        let (&format, rest) = record.split_first().ok_or(DecodeError::Short)?;
        let missing = match format {
            FORMAT => Bytes::new(),
            FORMAT_WITHOUT_SITES => codec::encode(&Sites::default()),
            _ => return Err(DecodeError::Unknown("directory format", u64::from(format))),
        };
        let (mac, body) = rest.split_first_chunk::<32>().ok_or(DecodeError::Short)?;
        Ok((codec::decode(&[body, &missing[..]].concat())?, *mac))
    }

    /// Returns whether the MAC of the member directory is valid; `None` while this node is sealed.
    pub fn verify(&self, mac: &[u8; 32], application: &dyn Application) -> Option<bool> {
        use subtle::ConstantTimeEq as _;
        application.directory_mac(&self.signed()).map(|expected| expected.ct_eq(mac).into())
    }
}

/// The newest member directory of the cluster, decoded and shared by all tasks of a node.
#[derive(Default)]
pub(crate) struct DirectoryCache {
    current: RwLock<Arc<Directory>>,
    /// When this process first saw each member, by Raft id.
    known_since: RwLock<BTreeMap<u64, Instant>>,
}

impl DirectoryCache {
    /// Returns the newest member directory.
    pub(crate) fn current(&self) -> Arc<Directory> {
        self.current.read().clone()
    }

    /// Returns when this process first saw a member in the directory.
    pub(crate) fn known_since(&self, raft_id: u64) -> Option<Instant> {
        self.known_since.read().get(&raft_id).copied()
    }

    /// Replaces the member directory, without checking that the new one is newer.
    pub(crate) fn set(&self, directory: Directory) {
        let mut known_since = self.known_since.write();
        known_since.retain(|id, _| directory.member(*id).is_some());
        for member in &directory.members {
            known_since.entry(member.raft_id).or_insert_with(Instant::now);
        }
        *self.current.write() = Arc::new(directory);
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A member directory with one member.
    pub(crate) fn sample() -> Directory {
        let member = DirectoryMember {
            raft_id: 11,
            node_id: "n1".into(),
            key: PinnedKey { spki_sha256: [1; 32], ca_number: 1, since_ms: 5 },
            next_key: None,
            cluster_addr: "127.0.0.1:8201".into(),
            api_addr: "https://127.0.0.1:8200".into(),
            voter: true,
            feature_level: 4,
            joined_ms: 5,
        };
        Directory {
            cluster_id: [9; 16],
            epoch: 1,
            members: vec![member],
            tombstones: vec![3],
            feature_level: 4,
            ..Directory::default()
        }
    }

    #[test]
    fn directory_round_trips_with_its_mac() {
        let record = sample().encode(|_| Ok::<_, ()>([4; 32])).unwrap();
        assert_eq!(Directory::decode(&record).unwrap(), (sample(), [4; 32]));
    }

    #[test]
    fn removed_raft_id_is_remembered() {
        let mut directory = sample();
        assert!(directory.remove(11));
        assert!(!directory.remove(11));
        assert!(directory.is_tombstoned(11) && directory.is_tombstoned(3));
        assert!(directory.by_node_id("n1").is_none());
    }

    #[test]
    fn survivor_is_the_only_member_after_a_recovery() {
        let mut directory = sample();
        let lost = DirectoryMember { raft_id: 12, node_id: "n2".into(), ..directory.members[0].clone() };
        directory.members[0].voter = false;
        directory.members.push(lost);
        let same = directory.clone().adapted_to_cluster([9; 16], 1, 11);
        assert_eq!(same, directory);
        let recovered = directory.adapted_to_cluster([8; 16], 2, 11);
        assert_eq!((recovered.cluster_id, recovered.epoch), ([8; 16], 2));
        assert_eq!(recovered.ancestors, [[9; 16]]);
        assert!(recovered.members.len() == 1 && recovered.members[0].voter && recovered.is_tombstoned(12));
        let copy = recovered.adapted_to_cluster([7; 16], 1, 11);
        assert!(copy.ancestors.is_empty(), "a copy for a drill has no ancestors");
    }

    #[test]
    fn removed_survivor_is_readmitted() {
        let mut directory = sample();
        let survivor = directory.members[0].clone();
        let lost = DirectoryMember { raft_id: 12, node_id: "n2".into(), ..survivor.clone() };
        directory.members.push(lost);
        assert!(directory.remove(11));
        let mut recovered = directory.adapted_to_cluster([8; 16], 2, 11);
        assert!(!recovered.is_tombstoned(11) && recovered.is_tombstoned(12) && recovered.is_tombstoned(3));
        for _ in 0..2 {
            recovered.readmit(survivor.clone());
            assert_eq!(recovered.members, std::slice::from_ref(&survivor));
        }
    }

    #[test]
    fn release_is_checked_against_cluster_level() {
        let cluster = Directory { feature_level: 5, ..sample() };
        assert_eq!(cluster.check_release(4, 4), Err(Refusal::TooOld { cluster: 5, theirs: 4 }));
        for (newest, oldest) in [(5, 4), (5, 5), (7, 5)] {
            assert_eq!(cluster.check_release(newest, oldest), Ok(()), "{newest}, {oldest}");
        }
        let refused = cluster.check_release(7, 6).unwrap_err();
        assert_eq!(refused, Refusal::TooNew { cluster: 5, oldest: 6 });
        assert!(
            refused.to_string().contains("upgrade the other members to a release at level 6"),
            "{refused}"
        );
        assert_eq!(Directory::default().check_release(7, 6), Ok(()), "this node has no directory yet");
    }

    #[test]
    fn damaged_record_is_refused() {
        let record = sample().encode(|_| Ok::<_, ()>([4; 32])).unwrap();
        for len in 0..record.len() {
            assert!(Directory::decode(&record[..len]).is_err(), "{len} bytes were accepted");
        }
        let mut newer = record.to_vec();
        newer[0] = FORMAT + 1;
        assert!(matches!(Directory::decode(&newer), Err(DecodeError::Unknown(..))));
    }

    #[test]
    fn invalid_autopilot_config_is_refused_with_vaults_message() {
        let refused = |change: fn(&mut AutopilotConfig)| {
            let mut config = AutopilotConfig::default();
            change(&mut config);
            config.check().unwrap_err()
        };
        assert_eq!(AutopilotConfig::default().check(), Ok(()));
        let cleaning = AutopilotConfig { cleanup_dead_servers: true, min_quorum: 3, ..Default::default() };
        assert_eq!(cleaning.check(), Ok(()));
        assert_eq!(
            refused(|config| config.cleanup_dead_servers = true),
            "min_quorum must be set when cleanup_dead_servers is set and it should at least be 3; cleanup_dead_servers: true, min_quorum: 0"
        );
        assert!(refused(|config| config.dead_server_threshold_ms = 59_999).contains("1m"));
        assert!(refused(|config| config.last_contact_threshold_ms = 0).contains("positive"));
    }
}
