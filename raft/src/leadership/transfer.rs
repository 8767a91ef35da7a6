//! Leadership transfer (Raft dissertation, section 3.10): choosing the next leader, stepping down.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use super::node_status::{NodeStatus, STEP_DOWN_ELECTION_PAUSE};
use crate::{
    cluster_view::ClusterView, health::safe_to_stop, membership::directory_writer::DirectoryWriter,
    types::TypeConfig,
};

/// Maximum number of log entries that the next leader may lack.
/// openraft sends them before the target's election.
const MAX_MISSING_ENTRIES: u64 = 64;
/// Time for which a leader that steps down waits for a node that can take over.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a leader could not give up its leadership.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StepDownError {
    /// This node is not the leader.
    #[error("this node is not the leader")]
    NotLeader,
    /// No other voter can lead; the text gives a reason for each.
    #[error("no other node can take over leadership: {0}")]
    NoTransferTarget(String),
}

/// Transfers the leadership of this node to another one.
///
/// The requested node may win an election although its voters granted this leader a lease. So the
/// lease of a term ends with the first request, and reads ask `requested_in` before they rely on
/// it.
pub struct LeadershipTransfers {
    view: ClusterView,
    directory: Arc<DirectoryWriter>,
    requested_term: AtomicU64,
}

impl LeadershipTransfers {
    /// Creates the leadership transfers of a node.
    pub(crate) fn new(view: ClusterView, directory: Arc<DirectoryWriter>) -> Self {
        Self { view, directory, requested_term: AtomicU64::new(0) }
    }

    /// Requests the node with the Raft id `target` to start an election.
    ///
    /// # Errors
    /// [`openraft::errors::Fatal`] when openraft has stopped.
    pub(crate) async fn request(&self, target: u64) -> Result<(), openraft::errors::Fatal<TypeConfig>> {
        let Ok(leader) = self.view.raft.as_leader() else { return Ok(()) };
        self.requested_term.store(leader.term(), Ordering::SeqCst);
        self.view.raft.trigger().transfer_leader(target).await
    }

    /// Returns whether this node has requested a leadership transfer in this Raft term.
    pub(crate) fn requested_in(&self, term: u64) -> bool {
        self.requested_term.load(Ordering::SeqCst) == term
    }

    /// Returns the Raft id of the voter that can best take over leadership; `None` if none can.
    /// It is unsealed, was heard within one lease, has almost the whole log and is accepted by
    /// `accepts`. The lowest [penalty](NodeStatus::leader_penalty) wins, then one that can serve, then
    /// the preferred leader.
    pub fn target(&self, accepts: impl Fn(NodeStatus) -> bool) -> Option<u64> {
        let view = &self.view;
        let (directory, progress) = (view.directory.current(), view.progress());
        // After a switch of sites all voters are far away, and each lacks the entries in flight.
        let in_flight = match view.raft.voter_ids().any(|id| view.is_local(id)) {
            true => 0,
            false => progress.last_index().saturating_sub(progress.committed_index()),
        };
        let candidates = view.raft.voter_ids().filter(|id| {
            !view.is_local(*id)
                && view.keeps_vote(&directory, *id)
                && progress
                    .missing_entries(*id)
                    .is_some_and(|missing| missing <= MAX_MISSING_ENTRIES + in_flight)
        });
        let accepted = candidates.filter_map(|id| {
            let peer =
                view.peers.status(id).filter(|peer| peer.last_heard.elapsed() <= view.timeouts.lease())?;
            let status = peer.node_status;
            (!status.sealed && !status.log_went_back && accepts(status)).then_some((id, status))
        });
        let best = accepted
            .min_by_key(|(_, status)| (status.leader_penalty(), status.cannot_serve, !status.preferred));
        best.map(|(id, _)| id)
    }

    /// Whether another unsealed voter was heard recently.
    /// It may then catch up and become a target.
    fn may_find_target(&self) -> bool {
        let view = &self.view;
        view.raft.voter_ids().any(|id| {
            !view.is_local(id)
                && view.peers.heard_within(id, view.timeouts.lease() * 2)
                && view.peers.status(id).is_some_and(|peer| !peer.node_status.sealed)
        })
    }

    /// Transfers leadership, with retries until `timeout`. Returns whether this node has lost it.
    /// Any suitable node can become the leader. On a slow network, it may take longer than `timeout`.
    pub async fn transfer(&self, timeout: Duration) -> bool {
        let view = &self.view;
        let deadline = tokio::time::Instant::now() + timeout.max(view.timeouts.answer());
        while view.raft.is_leader() && tokio::time::Instant::now() < deadline {
            match self.target(|_| true) {
                // A stopped core ends the loop.
                Some(target) => drop(self.request(target).await),
                None if self.may_find_target() => {}
                None => return false,
            }
            let own = view.local_node.raft_id;
            let mut leadership = view.leadership.clone();
            // Callers forward their requests in flight, so the next leader has to be known.
            let moved =
                leadership.wait_for(|l| l.leader.as_ref().is_some_and(|leader| leader.raft_id != own));
            // After a timeout the loop chooses again.
            drop(tokio::time::timeout(view.timeouts.lease(), moved).await);
        }
        !view.raft.is_leader()
    }

    /// Transfers leadership and keeps this node out of elections for the next ten seconds.
    ///
    /// # Errors
    /// [`StepDownError::NoTransferTarget`] when this node still leads after ten seconds.
    pub async fn step_down(&self) -> Result<(), StepDownError> {
        if !self.view.raft.is_leader() {
            return Err(StepDownError::NotLeader);
        }
        // A concurrent change of members could take the vote of the target.
        let _no_changes = self.directory.lock().await;
        self.view.local_status.pause_elections(STEP_DOWN_ELECTION_PAUSE);
        if self.transfer(STEP_DOWN_TIMEOUT).await {
            return Ok(());
        }
        self.view.local_status.resume_elections();
        Err(StepDownError::NoTransferTarget(safe_to_stop::why_no_transfer_target(&self.view)))
    }
}
