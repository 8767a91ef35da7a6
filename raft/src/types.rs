//! openraft's type parameters, and conversions to the types of the storage crate.
//!
//! openraft's types never reach a disk or another node. [`crate::log::entry`] and
//! [`crate::transport::wire`] encode them in versioned formats of their own.

use std::{fmt, io};

use bytes::Bytes;
use keystead_storage as storage;
use openraft::{impls::leader_id_std, type_config::alias};

/// A node in Raft's membership. Keys and addresses are in the member directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Member {
    /// Configured name of the node.
    pub node_id: String,
}

/// An encoded log entry that is proposed to Raft. Clones share the bytes.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proposal(pub Bytes);

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Outcome of applying a log entry, which the proposer gets.
#[derive(Debug, Clone)]
pub(crate) struct EntryResult(pub storage::Outcome);

impl fmt::Display for EntryResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EntryResult")
    }
}

openraft::declare_raft_types!(
    /// Type parameters of openraft, with one leader per term (Raft paper, section 5.2).
    pub(crate) TypeConfig:
        D = Proposal,
        R = EntryResult,
        NodeId = u64,
        Node = Member,
        Term = u64,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
);

/// openraft's term and index of a log entry.
pub(crate) type RaftLogId = alias::LogIdOf<TypeConfig>;
/// openraft's vote: term, node and whether a quorum granted it.
pub(crate) type RaftVote = alias::VoteOf<TypeConfig>;
/// openraft's log entry.
pub(crate) type RaftEntry = alias::EntryOf<TypeConfig>;
/// openraft's set of voters and learners.
pub(crate) type RaftMembership = openraft::Membership<u64, Member>;
/// openraft's membership with the log id of its entry.
pub(crate) type StoredMembership = alias::StoredMembershipOf<TypeConfig>;
/// openraft's metadata of a snapshot: last log id and membership.
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
/// openraft's error of a network call.
pub(crate) type RpcError = openraft::errors::RPCError<TypeConfig>;

type CommittedLeader = alias::CommittedLeaderIdOf<TypeConfig>;

/// Converts a log id from openraft's type to that of the storage crate.
/// The node field is unused, because a term has one leader.
pub(crate) fn to_storage(id: &RaftLogId) -> storage::LogId {
    storage::LogId { term: *id.leader_id, node: 0, index: id.index }
}

/// Converts a log id from the storage crate's type to openraft's.
pub(crate) fn from_storage(id: &storage::LogId) -> RaftLogId {
    RaftLogId::new(CommittedLeader::from(id.term), id.index)
}

/// Converts a vote from openraft's type to that of the storage crate.
pub(crate) fn vote_to_storage(vote: &RaftVote) -> storage::Vote {
    storage::Vote { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

/// Converts a vote from the storage crate's type to openraft's.
pub(crate) fn vote_from_storage(vote: &storage::Vote) -> RaftVote {
    if vote.committed {
        RaftVote::new_committed(vote.term, vote.node)
    } else {
        RaftVote::new(vote.term, vote.node)
    }
}

/// Converts a storage error to the type that openraft expects. openraft stops after one.
pub(crate) fn io_error(error: storage::StorageError) -> io::Error {
    io::Error::other(error)
}
