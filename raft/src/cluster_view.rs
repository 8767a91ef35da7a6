//! What this node knows about its cluster: members, their status, and the leader.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::watch;

use crate::{
    clock::wall_ms,
    consensus::Leadership,
    health::progress::ProgressWatch,
    leadership::node_status::{LocalStatus, NodeStatus},
    membership::directory::{Directory, DirectoryCache},
    state::machine::Raft,
    timeouts::Timeouts,
    transport::{handshake::LocalNode, peers::Peers},
    types::to_storage,
};

/// What this node knows about the cluster: members, their status, and the leader.
#[derive(Clone)]
pub(crate) struct ClusterView {
    /// openraft's handle.
    pub raft: Raft,
    /// The replicated directory.
    pub directory: Arc<DirectoryCache>,
    /// Last known status of the other nodes.
    pub peers: Arc<Peers>,
    /// Identity and addresses of this node.
    pub local_node: Arc<LocalNode>,
    /// Status of this node.
    pub local_status: Arc<LocalStatus>,
    /// The current leader.
    pub leadership: watch::Receiver<Leadership>,
    /// How long entries have waited, while this node leads.
    pub progress_watch: Arc<ProgressWatch>,
    /// Timeouts of this node.
    pub timeouts: Timeouts,
    /// Start of this process.
    pub started: Instant,
}

/// Last log entry of the leader, and the last one that each follower is known to have.
pub(crate) struct ReplicationProgress {
    last: Option<keystead_storage::LogId>,
    committed_index: u64,
    purged: Option<keystead_storage::LogId>,
    followers: std::collections::BTreeMap<u64, keystead_storage::LogId>,
    local: u64,
}

impl ReplicationProgress {
    /// Returns the index of the last entry in the leader's log.
    pub(crate) fn last_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }

    /// Returns the index of the last committed entry.
    pub(crate) fn committed_index(&self) -> u64 {
        self.committed_index
    }

    /// Returns term and index of the last log entry that a node is known to have.
    pub(crate) fn last_log_id(&self, raft_id: u64) -> Option<keystead_storage::LogId> {
        if raft_id == self.local { self.last } else { self.followers.get(&raft_id).copied() }
    }

    /// Returns how many log entries a node lacks compared to the leader; `None` if unknown.
    pub(crate) fn missing_entries(&self, raft_id: u64) -> Option<u64> {
        let index = if raft_id == self.local { self.last_index() } else { self.last_log_id(raft_id)?.index };
        Some(self.last_index().saturating_sub(index))
    }

    /// Returns whether a node lacks entries that the leader's log no longer has.
    pub(crate) fn needs_snapshot(&self, raft_id: u64) -> bool {
        self.last_log_id(raft_id)
            .is_some_and(|last| self.purged.is_some_and(|purged| last.index < purged.index))
    }
}

impl ClusterView {
    /// Returns whether this node is unsealed and the active leader, so that it may change members.
    pub(crate) fn is_unsealed_leader(&self) -> bool {
        self.leadership.borrow().is_self && !self.local_status.is_sealed()
    }

    /// Returns the Raft id of the current leader, if one is known.
    pub(crate) fn leader(&self) -> Option<u64> {
        self.leadership.borrow().leader.as_ref().map(|leader| leader.raft_id)
    }

    /// Returns whether another node is known to be the leader.
    pub(crate) fn follows_a_leader(&self) -> bool {
        self.leader().is_some_and(|leader| !self.is_local(leader))
    }

    /// Returns whether this node may vote for another one.
    /// It may not while it lacks entries that it had acknowledged, or while a former lease may last.
    pub(crate) fn may_vote(&self, is_transfer: bool) -> bool {
        !former_lease_may_last(self.started.elapsed(), is_transfer)
            && !self.local_status.reversion.is_pending()
    }

    /// Returns whether the log of this node ends before an entry that is known to be committed.
    pub(crate) fn lacks_committed_entries(&self) -> bool {
        let last_index = self.raft.metrics().borrow_watched().last_log_index;
        last_index < self.local_status.reversion.committed().map(|entry| entry.index)
    }

    /// Returns whether this node is a majority by itself. A leader can lose its vote and still lead.
    pub(crate) fn is_only_voter(&self) -> bool {
        self.raft.voter_ids().eq([self.local_node.raft_id])
    }

    /// Returns whether a Raft id is that of this node.
    pub(crate) fn is_local(&self, raft_id: u64) -> bool {
        raft_id == self.local_node.raft_id
    }

    /// Returns the time since the last message from a node.
    /// For a node without contact it counts from its join, or from the start of this process.
    pub(crate) fn time_since_contact(&self, raft_id: u64) -> Duration {
        if self.is_local(raft_id) {
            return Duration::ZERO;
        }
        let heard = self.peers.status(raft_id).map(|peer| peer.last_heard);
        // A node that joins may have been heard long before, while it was refused.
        heard.max(self.directory.known_since(raft_id)).unwrap_or(self.started).elapsed()
    }

    /// Returns the last known status of a node, or the default if there was no contact.
    pub(crate) fn node_status(&self, raft_id: u64) -> NodeStatus {
        match self.is_local(raft_id) {
            true => self.local_status.current(),
            false => self.peers.status(raft_id).map(|peer| peer.node_status).unwrap_or_default(),
        }
    }

    /// Returns the current wall clock of a node, in milliseconds since the Unix epoch.
    /// `None` if the node has not reported it recently.
    pub(crate) fn wall_ms(&self, raft_id: u64) -> Option<u64> {
        match self.is_local(raft_id) {
            true => Some(wall_ms()),
            false => self.peers.status(raft_id)?.wall_ms(),
        }
    }

    /// Returns how far the log of each follower is replicated. Only the leader knows it.
    pub(crate) fn progress(&self) -> ReplicationProgress {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let followers = metrics.replication.iter().flatten();
        ReplicationProgress {
            last: metrics.last_log.as_ref().map(to_storage),
            committed_index: metrics.local_committed.map_or(0, |id| id.index),
            purged: metrics.purged.as_ref().map(to_storage),
            followers: followers.filter_map(|(id, at)| Some((*id, to_storage(at.as_ref()?)))).collect(),
            local: self.local_node.raft_id,
        }
    }

    /// Returns whether a voter of Raft's membership is still a voter in the member directory.
    /// Raft's membership follows the directory a moment later.
    pub(crate) fn keeps_vote(&self, directory: &Directory, raft_id: u64) -> bool {
        let takes_over = directory.sites.is_switching() && directory.sites.is_standby(raft_id);
        !directory.is_tombstoned(raft_id)
            && directory.member(raft_id).is_none_or(|member| member.voter || takes_over)
    }
}

/// Returns whether a leader may still rely on a lease that this node granted before its start.
/// A leader ends its lease before it requests a transfer (Raft dissertation, section 4.2.3).
fn former_lease_may_last(uptime: std::time::Duration, is_transfer: bool) -> bool {
    !is_transfer && uptime < Timeouts::default().lease()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_that_has_just_started_votes_only_in_a_transfer() {
        let lease = Timeouts::default().lease();
        assert!(former_lease_may_last(lease / 2, false));
        assert!(!former_lease_may_last(lease / 2, true));
        assert!(!former_lease_may_last(lease, false));
    }
}
