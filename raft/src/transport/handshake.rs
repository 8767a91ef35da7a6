//! The hello messages with which a connection on the cluster port starts.

use crate::codec::{self, DecodeError};

/// Purpose of a connection between two nodes.
/// Each has a connection of its own, so that heartbeats do not wait behind large messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, bincode::Encode, bincode::Decode)]
pub enum Channel {
    /// Votes, heartbeats and leadership transfers.
    Control,
    /// Log entries.
    Bulk,
    /// Snapshots.
    Snapshot,
    /// Forwarded requests. Both nodes must hold the root key.
    Requests,
    /// ReadIndex requests. Both nodes must hold the root key.
    ReadIndex,
}

impl Channel {
    /// Returns whether both nodes must prove on this connection that they hold the root key.
    pub(crate) fn needs_root_key_proof(self) -> bool {
        matches!(self, Self::Requests | Self::ReadIndex)
    }

    /// Returns the maximum payload of a frame on this connection, in bytes.
    pub fn limit(self) -> usize {
        if self == Self::Requests { super::frame::REQUEST_LIMIT } else { super::frame::REPLICATION_LIMIT }
    }
}

/// First message in each direction of a connection: identity, addresses and release of the node.
/// It also spreads changed addresses, which are therefore not part of Raft's membership.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Hello {
    /// Feature level of the release.
    pub feature_level: u32,
    /// Lowest feature level of a cluster that the release can join.
    pub oldest_level: u32,
    /// The release.
    pub version: String,
    /// Epoch of the sender's cluster. Nodes of different epochs refuse each other.
    pub epoch: u64,
    /// Configured name of the sender.
    pub node_id: String,
    /// Raft id of the sender, which its certificate must contain.
    pub raft_id: u64,
    /// `host:port` of the sender's cluster port.
    pub cluster_addr: String,
    /// Base URL of the sender's API.
    pub api_addr: String,
    /// Random id of the sender's process. Two live processes with one Raft id are clones.
    pub boot_id: u64,
    /// Purpose of the connection.
    pub channel: Channel,
    /// Whether the sender is sealed.
    pub sealed: bool,
}

/// Identity and addresses of this node.
#[derive(Debug, Clone)]
pub(crate) struct LocalNode {
    /// Raft id.
    pub raft_id: u64,
    /// Random id of this process.
    pub boot_id: u64,
    /// Configured name of the node.
    pub node_id: String,
    /// Configured site of the node.
    pub site: Option<String>,
    /// Id of the cluster.
    pub cluster_id: [u8; 16],
    /// Epoch of the cluster.
    pub epoch: u64,
    /// `host:port` of the cluster port, as other nodes reach it.
    pub cluster_addr: String,
    /// Base URL of the API, as clients reach it.
    pub api_addr: String,
    /// Feature level of this release.
    pub feature_level: u32,
    /// This release.
    pub version: String,
}

impl LocalNode {
    /// Creates the first message of this node on a new connection.
    pub(crate) fn hello(&self, channel: Channel, sealed: bool) -> Hello {
        Hello {
            feature_level: self.feature_level,
            oldest_level: OLDEST_LEVEL,
            version: self.version.clone(),
            epoch: self.epoch,
            node_id: self.node_id.clone(),
            raft_id: self.raft_id,
            boot_id: self.boot_id,
            cluster_addr: self.cluster_addr.clone(),
            api_addr: self.api_addr.clone(),
            channel,
            sealed,
        }
    }
}

/// Feature level of this release. A cluster uses the lowest level of its members.
pub const FEATURE_LEVEL: u32 = 6;
/// Lowest feature level of a cluster that this release can join, and whose data it can read.
pub const OLDEST_LEVEL: u32 = 4;

/// Why a node refuses a connection from another node.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode, thiserror::Error)]
pub enum Refusal {
    /// The caller was removed from the cluster.
    #[error(
        "this node was removed from the cluster; to use it again, stop it, run `keystead operator raft rebuild -config=FILE` and start it: it joins as a new member"
    )]
    Removed,
    /// The directory pins another TLS key for the caller.
    #[error(
        "the directory pins another TLS key for this node, so its data directory is probably an old copy; stop it, run `keystead operator raft rebuild -config=FILE` and start it: it joins as a new member"
    )]
    KeyNotPinned,
    /// The caller has another epoch: one of the clusters was recovered from lost quorum.
    #[error(
        "this cluster is at epoch {ours}, the caller at {theirs}: one of the clusters was recovered from lost quorum"
    )]
    Epoch {
        /// Epoch of the refusing node.
        ours: u64,
        /// Epoch of the caller.
        theirs: u64,
    },
    /// Another live process has the same Raft id.
    /// One of them runs on a copy of the other's disk.
    #[error(
        "another process is connected under this node's identity: one of the two runs on a copy of the other's data directory; stop the copy"
    )]
    Clone,
    /// The caller's release is below the feature level of the cluster.
    #[error(
        "this node is too old: its release is at feature level {theirs}, the cluster at {cluster}; upgrade this node to a release at level {cluster} or newer"
    )]
    TooOld {
        /// Feature level of the cluster.
        cluster: u32,
        /// Feature level of the caller.
        theirs: u32,
    },
    /// The caller's release no longer supports the feature level of the cluster.
    #[error(
        "this node is too new: its release joins clusters at feature level {oldest} or above, and this one is at {cluster}; upgrade the other members to a release at level {oldest} first: the cluster's level then rises automatically"
    )]
    TooNew {
        /// Feature level of the cluster.
        cluster: u32,
        /// Lowest feature level that the caller supports.
        oldest: u32,
    },
    /// The hello message is malformed or contradicts the certificate.
    #[error("malformed hello message")]
    Malformed,
}

impl Hello {
    /// Decodes a hello message and checks the length of its texts.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let hello: Self = codec::decode(bytes)?;
        let plausible = hello.node_id.len() <= keystead_tls::NODE_ID_MAX_BYTES
            && hello.cluster_addr.len() <= 512
            && hello.version.len() <= 64
            && hello.api_addr.len() <= 512;
        if plausible { Ok(hello) } else { Err(DecodeError::Invalid("hello")) }
    }
}
