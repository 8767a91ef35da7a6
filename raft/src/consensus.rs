//! The interface that the vault calls: propose transactions, read linearizably, follow the leader.
//!
//! It contains no types of openraft or of the storage engine.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_storage::{EncryptedState, Txn, Version, units};
use tokio::sync::watch;

/// A boxed future, which makes [`Consensus`] usable as a trait object.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The Raft interface of the vault: propose transactions, read linearizably, find the leader.
pub trait Consensus: Send + Sync + 'static {
    /// Proposes a transaction and waits until this node has applied it.
    ///
    /// # Cancel safety
    /// Dropping the future does not cancel the proposal. Its outcome is then unknown.
    fn propose(&self, txn: Txn) -> BoxFuture<'_, Result<ProposeOutcome, ProposeError>>;
    /// Waits up to two seconds until a node of the standby site has all that this leader has applied.
    /// Without a standby site it succeeds at once.
    ///
    /// # Errors
    /// The name of the site, if it has not confirmed that.
    fn wait_for_standby_site(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }
    /// Returns which writes the leader must refuse because a disk is full, or `None`.
    /// The caller knows which writes delete.
    fn disk_shortage(&self) -> Option<DiskShortage>;
    /// Waits until the local state includes every write that was acknowledged before the call.
    /// Works on the leader and on a standby.
    fn read_barrier(&self) -> BoxFuture<'_, Result<ReadBarrier, ReadError>>;
    /// Returns how old the local state is, if no leader with a quorum has answered for some seconds.
    /// `None` otherwise, and also if none has confirmed the state since this node started or was refused.
    fn cut_off(&self) -> Option<CutOff>;
    /// Returns whether the barrier was still valid after the read.
    /// To be called before the answer is sent.
    fn confirm_read(&self, barrier: &ReadBarrier) -> bool;
    /// Returns the replicated state. Its records are encrypted.
    fn state(&self) -> Arc<dyn EncryptedState>;
    /// Returns the cluster time in milliseconds since the Unix epoch.
    /// It never goes backwards and differs between nodes by at most a round trip.
    fn cluster_time_ms(&self) -> u64;
    /// Returns the feature level of the cluster: the lowest of its members. It never falls.
    fn feature_level(&self) -> u32;
    /// Returns a channel that follows the current leader.
    fn leadership(&self) -> watch::Receiver<Leadership>;
    /// Forwards a request to the leader and waits for its answer.
    fn forward(&self, request: Bytes, deadline: Duration) -> BoxFuture<'_, Result<Bytes, ForwardError>>;
}

/// Name and addresses of the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderInfo {
    /// Raft id of the leader.
    pub raft_id: u64,
    /// Configured name of the leader.
    pub node_id: String,
    /// Base URL of the API.
    pub api_addr: String,
    /// URL of the cluster port.
    pub cluster_addr: String,
}

/// The current term and leader, as this node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leadership {
    /// Raft term.
    pub term: u64,
    /// The leader, if this node heard from it within two election timeouts.
    pub leader: Option<LeaderInfo>,
    /// Whether this node is the leader and serves requests.
    /// It does so after it has applied the first entry of its term.
    pub is_self: bool,
    /// When this node became the leader, in milliseconds since the Unix epoch; 0 on a standby.
    pub active_since_ms: u64,
    /// Time since which no leader is known.
    pub leaderless_since: Option<Instant>,
}

impl Leadership {
    /// Returns whether no leader has been known for more than five seconds.
    /// An election takes less.
    pub fn is_leaderless(&self) -> bool {
        self.leaderless_since.is_some_and(|since| since.elapsed() > MAX_LEADER_WAIT)
    }

    /// Returns whether this node, which was the leader in `term`, no longer reaches a majority.
    /// If it had lost an election instead, it would know a later term.
    pub fn has_lost_quorum(&self, term: u64) -> bool {
        self.term == term && self.leader.is_none()
    }
}

/// Maximum time for which a request waits for a new leader to be elected.
pub const MAX_LEADER_WAIT: Duration = Duration::from_secs(5);

/// Waits until a node other than `leader` leads, or no leader has been known for `grace`.
///
/// Callers wait for it beside an answer of the leader. A hanging leader keeps its connections open,
/// so a call alone does not end.
///
/// # Cancel safety
/// Dropping the future changes nothing.
pub(crate) async fn wait_until_leader_replaced(
    mut leadership: watch::Receiver<Leadership>,
    leader: u64,
    grace: Duration,
) {
    let is_leader = |view: &Leadership| view.leader.as_ref().map(|known| known.raft_id == leader);
    loop {
        let known = is_leader(&leadership.borrow_and_update());
        let changed = match known {
            Some(false) => return,
            Some(true) => leadership.changed().await.is_ok(),
            None => match tokio::time::timeout(grace, leadership.changed()).await {
                Ok(changed) => changed.is_ok(),
                Err(_) => return,
            },
        };
        if !changed {
            // Replication has stopped, which ends the call.
            std::future::pending::<()>().await;
        }
    }
}

/// Result of a transaction that was proposed to Raft and committed.
#[derive(Debug, Clone)]
pub enum ProposeOutcome {
    /// All checks succeeded and all writes were applied.
    Applied(Version),
    /// A transaction with the same request id was applied earlier.
    Duplicate {
        /// Version of the earlier transaction.
        version: Version,
        /// Its encrypted response.
        response: Bytes,
    },
    /// A check failed; nothing was written.
    Conflict {
        /// Index of the first check that failed.
        check: usize,
    },
}

/// Why a transaction was not proposed to Raft, or has no known outcome.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ProposeError {
    /// Another node leads, or none. Nothing was proposed.
    #[error("this node is not the leader")]
    NotLeader,
    /// Too many proposals were in flight for several seconds. Nothing was proposed.
    #[error("too many writes in flight")]
    Overloaded,
    /// The entry is larger than `max_entry_size`.
    #[error("entry of {bytes} bytes is larger than max_entry_size ({max} bytes)")]
    TooLarge {
        /// Size of the encoded entry, in bytes.
        bytes: usize,
        /// Value of `max_entry_size`, in bytes.
        max: usize,
    },
    /// The transaction changes too many records.
    #[error("transaction of {operations} operations is over the limit of {max}")]
    TooManyOperations {
        /// Maximum number of storage operations that the transaction may cause.
        operations: usize,
        /// The limit.
        max: usize,
    },
    /// This node is sealed and cannot sign log entries.
    #[error("this node is sealed")]
    Sealed,
    /// Leadership was lost while the entry was in flight, so it may or may not commit.
    /// A retry with the same request id at the next leader is safe.
    #[error("outcome unknown: leadership was lost while the write was in flight")]
    Unknown,
    /// Replication on this node has stopped.
    #[error("replication has stopped: {0}")]
    Stopped(String),
}

/// The node whose disk is full, and which writes the cluster refuses because of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskShortage {
    /// Configured name of a node with a full disk.
    pub node_id: String,
    /// Free bytes on that disk.
    pub free_bytes: u64,
    /// Whether deletes are accepted. Otherwise all writes are refused.
    pub accepts_deletes: bool,
}

impl std::fmt::Display for DiskShortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { node_id, free_bytes, accepts_deletes } = self;
        let (how, what) = match accepts_deletes {
            true => ("almost full", "reads and deletes are served, other writes are refused"),
            false => ("full", "reads are served, writes are refused"),
        };
        let free = units::size(*free_bytes);
        write!(
            f,
            "the disk of node {node_id:?} is {how} ({free} free): {what}; free space on that node's file system or enlarge it; writes are then accepted again"
        )
    }
}

/// Why a linearizable read cannot be served.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadError {
    /// No leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// This node is sealed.
    #[error("this node is sealed")]
    Sealed,
    /// The leader did not answer in time.
    #[error("the leader did not confirm the read in time")]
    Timeout,
    /// This node lags behind the leader.
    #[error("this node lags behind the leader")]
    Behind,
    /// Replication on this node has stopped.
    #[error("replication has stopped: {0}")]
    Stopped(String),
}

/// Why a request that was forwarded to the leader has no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ForwardError {
    /// No leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// The request was not sent.
    #[error("the leader could not be reached: {0}")]
    NotSent(String),
    /// The connection was lost after the request was sent. The leader may have executed it.
    #[error("the connection to the leader was lost: {0}")]
    Lost(String),
    /// The node refused the request: it is no longer the leader, or it is sealed.
    #[error("the leader refused the request: {0}")]
    Refused(String),
}

/// The state of a node that is cut off from the quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CutOff {
    /// Time since this node last had all entries that a leader with a quorum had committed.
    /// It counts a suspension of the machine.
    pub age: Duration,
    /// The cluster time of that moment plus the age, in milliseconds since the Unix epoch.
    pub cluster_time_ms: u64,
}

/// Proof that this node has applied all writes that a linearizable read must see.
/// It includes every write that was acknowledged before the barrier was requested.
#[derive(Debug, Clone)]
pub struct ReadBarrier {
    /// Applied index of the local state.
    pub applied_index: u64,
    /// Cluster time in milliseconds since the Unix epoch.
    pub cluster_time_ms: u64,
    /// Term of this node if it confirmed the barrier as the leader; otherwise 0.
    pub(crate) own_term: u64,
    /// Whether only the lease confirmed the barrier.
    /// A pause of the process can make a lease expire, but not a round of acknowledgements.
    pub(crate) by_lease: bool,
}

impl ReadBarrier {
    /// Creates a barrier for tests without replication.
    #[doc(hidden)]
    pub fn for_tests(applied_index: u64, cluster_time_ms: u64) -> Self {
        Self { applied_index, cluster_time_ms, own_term: 0, by_lease: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn led_by(leader: Option<u64>) -> Leadership {
        let leader = leader.map(|raft_id| LeaderInfo {
            raft_id,
            node_id: "n".into(),
            api_addr: String::new(),
            cluster_addr: String::new(),
        });
        Leadership { leader, ..Leadership::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_ends_when_the_leader_is_replaced() {
        let (tx, rx) = watch::channel(led_by(Some(1)));
        let grace = Duration::from_secs(5);
        let waits =
            |wait: Duration| tokio::time::timeout(wait, wait_until_leader_replaced(rx.clone(), 1, grace));
        assert!(waits(grace * 2).await.is_err(), "the leader still leads");
        tx.send_replace(led_by(None));
        assert!(waits(grace / 2).await.is_err(), "an election may keep the leader");
        assert!(waits(grace * 2).await.is_ok(), "no leader is known for too long");
        tx.send_replace(led_by(Some(2)));
        assert!(waits(Duration::ZERO).await.is_ok(), "another node leads");
    }
}
