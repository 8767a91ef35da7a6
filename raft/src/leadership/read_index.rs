//! Linearizable reads on every node: ReadIndex and leases (Raft dissertation, section 6.4).
//!
//! The leader confirms a read by its lease, for the time [`READ_LEASE`]. An older lease, a suspended
//! machine or the option to trust no clock cost a round of acknowledgements instead. A standby
//! requests the leader's index, in one exchange for all waiting reads, and waits until it has
//! applied that entry. It also sends the term and index of its last applied entry, and stops serving
//! if the leader does not have that entry.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{BufMut, Bytes, BytesMut};
use keystead_storage::{EncryptedState, RaftLog, Safety};
use openraft::{Instant as _, raft::linearizable_read::LinearizerOption};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use super::{
    acknowledgements::{Acknowledgements, Sent},
    transfer::LeadershipTransfers,
};
use crate::{
    application::Application,
    clock::{ClusterClock, SuspendWatch},
    cluster_view::ClusterView,
    codec::Reader,
    consensus::{ReadBarrier, ReadError, wait_until_leader_replaced},
    log::conflict::{self, EntryId},
    state::machine::Fence,
    timeouts::{READ_LEASE, Timeouts},
    transport::{
        conn::{CallError, Method},
        handshake::Channel,
        network::AnnouncedCommit,
        pool::Pool,
    },
};

type Waiter = oneshot::Sender<Result<ReadBarrier, ReadError>>;

/// Dependencies of [`ReadIndex`].
pub(crate) struct ReadContext {
    /// Read-only view of the cluster.
    pub view: ClusterView,
    /// Connections to the leader.
    pub pool: Arc<Pool>,
    /// Cluster time.
    pub clock: Arc<ClusterClock>,
    /// Detects that the machine was suspended, which makes the lease unreliable.
    pub suspend: SuspendWatch,
    /// Whether every read costs a round of acknowledgements, because no clock is trusted.
    pub quorum_reads: bool,
    /// Index of the last applied entry.
    pub applied: watch::Receiver<u64>,
    /// Knows whether a transfer has ended the lease.
    pub transfers: Arc<LeadershipTransfers>,
    /// Commit index that this node announced to its followers.
    pub announced: Arc<AnnouncedCommit>,
    /// The messages that the other voters have answered.
    pub acknowledgements: Arc<Acknowledgements>,
    /// The log of this node.
    pub log: Arc<dyn RaftLog>,
    /// The state of this node.
    pub state: Arc<dyn EncryptedState>,
    /// Keeps the state from changing after a conflict with the leader.
    pub fence: Arc<Fence>,
    /// Stops serving after such a conflict.
    pub application: Arc<dyn Application>,
}

/// Confirms linearizable reads on any node (Raft dissertation, section 6.4).
#[derive(Clone)]
pub(crate) struct ReadIndex {
    context: Arc<ReadContext>,
    exchange: Arc<Exchange>,
}

/// Reads that share the next exchange with the leader.
#[derive(Default)]
struct Exchange {
    waiting: Mutex<Vec<Waiter>>,
    /// Held during an exchange, so that later reads join the next one.
    in_flight: tokio::sync::Mutex<()>,
}

impl ReadIndex {
    /// Creates the handler of linearizable reads of a node.
    pub(crate) fn new(context: ReadContext) -> Self {
        Self { context: Arc::new(context), exchange: Arc::default() }
    }

    /// Waits until all acknowledged writes are applied here.
    /// Writes that are acknowledged after the call do not count.
    pub(crate) async fn barrier(&self) -> Result<ReadBarrier, ReadError> {
        if self.context.view.local_status.is_sealed() {
            return Err(ReadError::Sealed);
        }
        if self.context.view.raft.is_leader() {
            return self.context.leader_barrier().await;
        }
        let (sender, barrier) = oneshot::channel();
        let is_first = {
            let mut waiting = self.exchange.waiting.lock();
            waiting.push(sender);
            waiting.len() == 1
        };
        if is_first {
            tokio::spawn(self.clone().run_exchange());
        }
        barrier.await.map_err(|_| ReadError::Stopped("replication is shutting down".into()))?
    }

    /// Performs one exchange with the leader for all reads that wait when it starts.
    ///
    /// It runs on the runtime of the requests. After the yield, requests that were ready have
    /// joined, and one message from another thread wakes all of them.
    async fn run_exchange(self) {
        let exchange = &self.exchange;
        let _in_flight = exchange.in_flight.lock().await;
        tokio::task::yield_now().await;
        let waiters = std::mem::take(&mut *exchange.waiting.lock());
        let result = self.context.standby_barrier().await;
        for waiter in waiters {
            // A cancelled request has dropped its receiver.
            drop(waiter.send(result.clone()));
        }
    }

    /// Returns `false` if this node confirmed the barrier as the leader and may have been replaced.
    /// The result of the read must not be used then.
    pub(crate) fn confirm(&self, barrier: &ReadBarrier) -> bool {
        barrier.own_term == 0 || self.context.still_leads(barrier)
    }

    /// Answers the ReadIndex request of a standby, on the leader.
    ///
    /// The request is `term[8] index[8]` of the standby's last applied entry, or empty from a release
    /// below feature level 6. Such a release ignores the request, and sends no entry in its answer.
    pub(crate) async fn answer(&self, request: Bytes) -> Result<Bytes, ReadError> {
        let barrier = self.context.leader_barrier().await?;
        let shared = match read_entry(&mut Reader::new(request)) {
            Some(applied) => Some(self.context.compare(applied, &barrier).await?),
            None => None,
        };
        Ok(encode_answer(&barrier, shared))
    }
}

/// Returns `index[8] cluster_time_ms[8]`, and the last entry that the standby's log can share with this one.
fn encode_answer(barrier: &ReadBarrier, shared: Option<EntryId>) -> Bytes {
    let mut out = BytesMut::with_capacity(32);
    out.put_u64(barrier.applied_index);
    out.put_u64(barrier.cluster_time_ms);
    out.extend(shared.into_iter().flat_map(encode_entry));
    out.freeze()
}

fn encode_entry(entry: EntryId) -> Vec<u8> {
    [entry.term, entry.index].map(u64::to_be_bytes).concat()
}

fn read_entry(reader: &mut Reader) -> Option<EntryId> {
    Some(EntryId { term: reader.u64().ok()?, index: reader.u64().ok()? })
}

impl ReadContext {
    async fn leader_barrier(&self) -> Result<ReadBarrier, ReadError> {
        if Safety::LeaseCheck.is_off() {
            let (applied_index, cluster_time_ms) = (*self.applied.borrow(), self.clock.now_ms());
            return Ok(ReadBarrier { applied_index, cluster_time_ms, own_term: 0, by_lease: false });
        }
        let timeouts = self.view.timeouts;
        let by_lease = self.lease_term();
        let (own_term, index) = match by_lease {
            Some(term) => (term, self.announced.index()),
            None => self.ask_majority().await?,
        };
        let applied_index = self.wait_applied(index, timeouts.answer() * 2).await?;
        Ok(ReadBarrier {
            applied_index,
            cluster_time_ms: self.clock.now_ms(),
            own_term,
            by_lease: by_lease.is_some(),
        })
    }

    /// Returns the term of this node if its lease confirms a read.
    /// This avoids openraft's task, which would cost two thread switches per read.
    ///
    /// It is correct for three reasons. The leader acknowledges a write only after it has applied
    /// it. It counts as the leader only after the first entry of its term, so every earlier
    /// acknowledged write is applied too. And while its lease holds there is no newer leader, which
    /// [`still_leads`](Self::still_leads) checks again after the read. The caller still has to wait
    /// for entries that followers may have served already ([`AnnouncedCommit`]).
    fn lease_term(&self) -> Option<u64> {
        if self.quorum_reads || self.suspend.suspended_within(self.view.timeouts.lease() * 2) {
            return None;
        }
        let term = self.leading_term(Some(READ_LEASE))?;
        let leadership = self.view.leadership.borrow();
        (leadership.is_self && leadership.term == term && !self.transfers.requested_in(term)).then_some(term)
    }

    /// Confirms the leadership with a round of acknowledgements. Returns the term and the read index.
    async fn ask_majority(&self) -> Result<(u64, u64), ReadError> {
        let sent = Sent { term: self.leading_term(None).ok_or(ReadError::NoLeader)?, at: Instant::now() };
        let timeout = self.view.timeouts.answer();
        let option = LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(timeout);
        // openraft does not answer while its vote waits for a hanging disk.
        let linearizer = tokio::time::timeout(timeout * 2, self.view.raft.get_read_linearizer(option));
        let linearizer = linearizer.await.map_err(|_| ReadError::Timeout)?.map_err(|error| match error {
            openraft::errors::RaftError::Fatal(fatal) => ReadError::Stopped(fatal.to_string()),
            openraft::errors::RaftError::APIError(_) => ReadError::NoLeader,
        })?;
        // openraft has sent heartbeats, but an older answer may have satisfied it.
        if !self.view.is_only_voter() {
            let answered = self.acknowledgements.wait_for_majority(sent);
            tokio::time::timeout(timeout, answered).await.map_err(|_| ReadError::Timeout)?;
        }
        match self.leading_term(None) == Some(sent.term) {
            true => Ok((sent.term, linearizer.read_log_id().index())),
            false => Err(ReadError::NoLeader),
        }
    }

    /// Returns the term of this node if it leads, and a majority has confirmed that within `max_age`.
    fn leading_term(&self, max_age: Option<Duration>) -> Option<u64> {
        let leader = self.view.raft.as_leader().ok()?;
        // openraft's time follows a change of the voters at once, and ours with the next answer.
        let is_fresh = |max_age| {
            leader.last_quorum_acked().is_some_and(|at| at.elapsed() < max_age)
                && self.acknowledgements.majority_at(leader.term()).is_some_and(|at| at.elapsed() < max_age)
        };
        // A single voter needs no lease. Checked last, because openraft copies the membership for it.
        (max_age.is_none_or(is_fresh) || self.view.is_only_voter()).then(|| leader.term())
    }

    /// Whether the lease of a barrier still held when the read was done.
    /// An eighth of the shortest lease is the margin for clock drift.
    fn still_leads(&self, barrier: &ReadBarrier) -> bool {
        let lease = Timeouts::default().lease();
        self.leading_term(barrier.by_lease.then_some(lease * 7 / 8)) == Some(barrier.own_term)
            && !(barrier.by_lease && self.suspend.suspended_within(lease))
    }

    async fn wait_applied(&self, index: u64, timeout: Duration) -> Result<u64, ReadError> {
        let applied = *self.applied.borrow();
        if applied >= index {
            return Ok(applied);
        }
        let mut applied = self.applied.clone();
        match tokio::time::timeout(timeout, applied.wait_for(|&applied| applied >= index)).await {
            Ok(Ok(applied)) => Ok(*applied),
            Ok(Err(_)) => Err(ReadError::Stopped("the apply thread has ended".into())),
            Err(_) => Err(ReadError::Timeout),
        }
    }

    /// Waits until a standby has applied an entry.
    /// A standby with a full disk gets no entries, so it does not wait.
    async fn catch_up(&self, index: u64) -> Result<u64, ReadError> {
        if *self.applied.borrow() < index && self.view.local_status.current().disk_full {
            return Err(ReadError::Behind);
        }
        match self.wait_applied(index, self.view.timeouts.answer()).await {
            Err(ReadError::Timeout) => Err(ReadError::Behind),
            waited => waited,
        }
    }

    /// Looks for the last applied entry of a standby in the log of this leader.
    ///
    /// The entry was committed before `barrier` confirmed the leadership, so the log must have it.
    async fn compare(&self, applied: EntryId, barrier: &ReadBarrier) -> Result<EntryId, ReadError> {
        let is_own = applied.term == barrier.own_term && applied.index <= barrier.applied_index;
        if is_own || Safety::LeaseCheck.is_off() {
            return Ok(applied);
        }
        let shared = self.last_possible_match(applied).await?;
        // Only a present leader may make a standby stop.
        if shared != applied && self.ask_majority().await?.0 != barrier.own_term {
            return Err(ReadError::NoLeader);
        }
        Ok(shared)
    }

    async fn last_possible_match(&self, other: EntryId) -> Result<EntryId, ReadError> {
        let log = Arc::clone(&self.log);
        let search = tokio::task::spawn_blocking(move || conflict::last_possible_match(&*log, other));
        // A read can fail because its entry has just been purged. A failure of the disk stops the node elsewhere.
        search.await.ok().and_then(Result::ok).ok_or(ReadError::Timeout)
    }

    /// Stops this standby, because the leader's log does not have its entry `applied`, but at most `shared`.
    async fn stop_for_conflict(&self, leader: u64, applied: EntryId, shared: EntryId) -> ReadError {
        let shared = self.last_possible_match(shared).await.unwrap_or(shared);
        let indexes = shared.index.saturating_add(1).min(applied.index)..=applied.index;
        let reason = conflict::describe(&indexes, &self.view.directory.current().node_id_of(leader));
        self.fence.set(&reason);
        self.application.fence(&reason);
        ReadError::Sealed
    }

    /// Requests the leader's index and waits for it.
    async fn standby_barrier(&self) -> Result<ReadBarrier, ReadError> {
        let leader = self.view.leader().ok_or(ReadError::NoLeader)?;
        let timeouts = self.view.timeouts;
        let applied = self.state.applied().log_id.unwrap_or_default();
        let applied = EntryId { term: applied.term, index: applied.index };
        let request = encode_entry(applied);
        // The leader may have to ask the majority before it answers.
        let call =
            self.pool.call(leader, Channel::ReadIndex, Method::ReadIndex, &request, timeouts.answer() * 2);
        let answer = tokio::select! {
            biased;
            answer = call => answer.map_err(|error| {
                tracing::debug!(%error, "the ReadIndex request failed");
                if matches!(error, CallError::Failed(_)) { ReadError::Timeout } else { ReadError::NoLeader }
            })?,
            () = wait_until_leader_replaced(self.view.leadership.clone(), leader, timeouts.lease()) => {
                return Err(ReadError::NoLeader);
            }
        };
        let mut reader = Reader::new(answer);
        let malformed = |_| ReadError::NoLeader;
        let index = reader.u64().map_err(malformed)?;
        let cluster_time_ms = reader.u64().map_err(malformed)?;
        if let Some(shared) = read_entry(&mut reader).filter(|shared| *shared != applied) {
            return Err(self.stop_for_conflict(leader, applied, shared).await);
        }
        self.clock.record_leader_time(cluster_time_ms);
        let applied_index = self.catch_up(index).await?;
        Ok(ReadBarrier { applied_index, cluster_time_ms, own_term: 0, by_lease: false })
    }
}
