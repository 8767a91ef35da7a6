//! Proposes log entries on the leader.
//!
//! One task assigns term, sequence number and cluster time to each proposal, has it signed and
//! passes it to openraft in that order. An entry that reaches the log in another term is a no-op on
//! every node. So a change of leadership in between cannot apply an entry twice or late.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use keystead_storage::{MAX_OPERATIONS, Outcome, Txn, operation_count};
use openraft::{
    errors::ClientWriteError, impls::ProgressResponder, raft::ClientWriteResult,
    type_config::alias::CommittedLeaderIdOf,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc};

use super::entry::{self, Body, EncodedBody, Header};
use crate::{
    application::Application,
    clock::ClusterClock,
    consensus::{ProposeError, ProposeOutcome},
    state::machine::{ClusterEpoch, Raft},
    timeouts::Timeouts,
    types::{Proposal, TypeConfig},
};

/// Maximum number of proposed log entries that are not applied yet.
pub(crate) const MAX_IN_FLIGHT: usize = 512;
/// Maximum number of records that one transaction may write.
pub(crate) const MAX_RECORDS: usize = 256;
/// Maximum size of all proposed log entries that are not applied yet, in bytes.
pub(crate) const MAX_BYTES_IN_FLIGHT: usize = 16 << 20;
/// Time for which a proposal waits for room among those in flight.
const ADMISSION_WAIT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(5);
/// Time after which the outcome of a proposal counts as unknown.
/// The caller then asks the next leader.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

type WriteResult = ClientWriteResult<TypeConfig>;
type Signed = (Proposal, CommittedLeaderIdOf<TypeConfig>);
type Responder = ProgressResponder<TypeConfig, WriteResult>;

/// Maximum number of groups of proposals in flight; see [`run`].
const BURSTS: usize = 2;
/// A larger burst counts as two, so that the next one can grow as large.
const SMALL_BURST: usize = 16;
/// Number of proposals after which a burst does not wait for others.
const FULL_BURST: usize = 128;
/// Maximum time for which a burst waits for earlier ones.
/// After that the disk or a peer is slow, and more bursts in flight help.
const BURST_WAIT: Duration = Duration::from_millis(20);

struct QueuedProposal {
    body: Arc<EncodedBody>,
    responder: Responder,
    sign_result: SignResult,
}

/// Result of signing a proposal: the permit of its burst, or an error.
/// The burst ends when all its proposals are done. The caller waits only for openraft's outcome and
/// then reads this value, because a second wake-up per proposal would cost more than the queue
/// itself.
type SignResult = Arc<OnceLock<Result<Arc<Option<OwnedSemaphorePermit>>, ProposeError>>>;

/// Proposes log entries on the leader and waits until they are applied.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<QueuedProposal>,
    count: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
    max_entry_size: usize,
    /// Time for which a proposal waits at a leader without a lease, which openraft requires.
    lease_wait: Duration,
}

/// Signs log entries with the vault's log key and passes them to openraft.
pub(crate) struct EntrySigner {
    /// openraft's handle.
    pub raft: Raft,
    /// The vault, which holds the keys.
    pub application: Arc<dyn Application>,
    /// Cluster and epoch of the entries.
    pub cluster_epoch: ClusterEpoch,
    /// Cluster time.
    pub clock: Arc<ClusterClock>,
}

impl Proposer {
    /// Starts the task that signs and appends proposals, on the current runtime.
    pub(crate) fn start(signer: EntrySigner, max_entry_size: usize, timeouts: Timeouts) -> Self {
        let (queue, jobs) = mpsc::channel(MAX_IN_FLIGHT);
        tokio::spawn(run(signer, jobs));
        Self {
            queue,
            count: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            bytes: Arc::new(Semaphore::new(MAX_BYTES_IN_FLIGHT)),
            max_entry_size,
            lease_wait: timeouts.lease(),
        }
    }

    /// Proposes a transaction and waits until this node has applied it.
    pub(crate) async fn propose(&self, txn: Txn) -> Result<ProposeOutcome, ProposeError> {
        if txn.writes.len() > MAX_RECORDS {
            return Err(ProposeError::TooManyOperations { operations: txn.writes.len(), max: MAX_RECORDS });
        }
        // A record and the folders above it are fewer than the bytes of its key, so small
        // transactions need no count.
        let key_bytes: usize = txn.writes.iter().map(|write| write.key().as_bytes().len()).sum();
        if key_bytes > MAX_OPERATIONS {
            let operations = operation_count(&txn);
            if operations > MAX_OPERATIONS {
                return Err(ProposeError::TooManyOperations { operations, max: MAX_OPERATIONS });
            }
        }
        let started = Instant::now();
        let outcome = self.submit(&Body::Txn(txn)).await?;
        metrics::counter!("vault_raft_apply").increment(1);
        metrics::histogram!("vault_raft_commitTime").record(started.elapsed().as_secs_f64() * 1_000.0);
        match outcome {
            Outcome::Applied { version } => Ok(ProposeOutcome::Applied(version)),
            Outcome::Duplicate { version, response } => Ok(ProposeOutcome::Duplicate { version, response }),
            Outcome::Conflict { check } => Ok(ProposeOutcome::Conflict { check }),
            // The entry was signed in one term and appended in another, so no node applied it.
            Outcome::Stale | Outcome::Blank => Err(ProposeError::NotLeader),
        }
    }

    /// Proposes a transaction or a checkpoint and waits until this node has applied it.
    pub(crate) async fn submit(&self, body: &Body) -> Result<Outcome, ProposeError> {
        let body = Arc::new(EncodedBody::new(body));
        let bytes = body.entry_len();
        if bytes > self.max_entry_size {
            return Err(ProposeError::TooLarge { bytes, max: self.max_entry_size });
        }
        let _admitted = self.admit(bytes).await?;
        let deadline = tokio::time::Instant::now() + self.lease_wait;
        loop {
            match self.propose_once(Arc::clone(&body)).await? {
                Ok(response) => return Ok(response.data.0),
                // This node was just elected, or the acknowledgements of its heartbeats are late.
                // Nothing was appended.
                Err(ClientWriteError::ForwardToLeader(forward))
                    if forward.leader_id.is_none() && tokio::time::Instant::now() < deadline =>
                {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(ClientWriteError::ForwardToLeader(_)) => return Err(ProposeError::NotLeader),
                Err(ClientWriteError::LogEntryDiscarded(_)) => return Err(ProposeError::Unknown),
                Err(error) => return Err(ProposeError::Stopped(error.to_string())),
            }
        }
    }

    async fn propose_once(&self, body: Arc<EncodedBody>) -> Result<WriteResult, ProposeError> {
        let (responder, outcome) = ProgressResponder::complete_only();
        let sign_result = SignResult::default();
        let stopped = || ProposeError::Stopped("replication is shutting down".into());
        let job = QueuedProposal { body, responder, sign_result: Arc::clone(&sign_result) };
        self.queue.send(job).await.map_err(|_| stopped())?;
        // A leader without a majority keeps the entry for as long as that lasts. openraft drops the
        // responder when it shuts down.
        match tokio::time::timeout(COMMIT_TIMEOUT, outcome).await {
            Ok(Ok(result)) => Ok(result),
            Ok(Err(_)) | Err(_) => match sign_result.get() {
                Some(Err(error)) => Err(error.clone()),
                _ => Err(ProposeError::Unknown),
            },
        }
    }

    /// Waits for room among the proposals in flight.
    async fn admit(&self, bytes: usize) -> Result<[SemaphorePermit<'_>; 2], ProposeError> {
        let bytes = u32::try_from(bytes.min(MAX_BYTES_IN_FLIGHT)).unwrap_or(u32::MAX);
        let permits =
            async { Some([self.count.acquire().await.ok()?, self.bytes.acquire_many(bytes).await.ok()?]) };
        tokio::time::timeout(ADMISSION_WAIT, permits).await.ok().flatten().ok_or_else(|| {
            metrics::counter!("keystead_raft_proposals_refused").increment(1);
            ProposeError::Overloaded
        })
    }
}

/// Signs and passes on proposals in bursts.
/// While two bursts are in flight, new proposals wait and form the next one (Nagle's algorithm, RFC
/// 896). A burst costs one message and one disk sync per node. A single proposal never waits.
async fn run(signer: EntrySigner, mut jobs: mpsc::Receiver<QueuedProposal>) {
    let mut sequence = Sequence::default();
    let bursts = Arc::new(Semaphore::new(BURSTS));
    let mut burst = Vec::new();
    while jobs.recv_many(&mut burst, FULL_BURST).await > 0 {
        let permit = match burst.len() {
            FULL_BURST.. => None,
            _ => tokio::time::timeout(BURST_WAIT, Arc::clone(&bursts).acquire_owned()).await.ok(),
        };
        while burst.len() < FULL_BURST
            && let Ok(job) = jobs.try_recv()
        {
            burst.push(job);
        }
        let mut permit = permit.and_then(Result::ok);
        if let Some(permit) = &mut permit
            && burst.len() > SMALL_BURST
            && let Ok(second) = Arc::clone(&bursts).try_acquire_owned()
        {
            permit.merge(second);
        }
        let permit = Arc::new(permit);
        // All entries are signed first, so that openraft finds them together.
        let sign = |job: QueuedProposal| (signer.sign(&mut sequence, &job.body), job);
        let signed: Vec<_> = burst.drain(..).map(sign).collect();
        for (signed, job) in signed {
            // The result is stored before the responder is used, because that wakes the caller.
            let QueuedProposal { responder, sign_result, .. } = job;
            match signed {
                Ok(signed) => {
                    drop(sign_result.set(Ok(Arc::clone(&permit))));
                    signer.append(signed, responder).await;
                }
                Err(error) => {
                    drop(sign_result.set(Err(error)));
                    drop(responder);
                }
            }
        }
    }
}

/// The last sequence number of a term.
#[derive(Default)]
struct Sequence {
    term: u64,
    last: u64,
}

impl Sequence {
    fn next(&mut self, term: u64) -> u64 {
        if self.term != term {
            *self = Self { term, last: 0 };
        }
        self.last += 1;
        self.last
    }
}

impl EntrySigner {
    fn sign(&self, sequence: &mut Sequence, body: &EncodedBody) -> Result<Signed, ProposeError> {
        let leader = self.raft.as_leader().map_err(|_| ProposeError::NotLeader)?;
        let term = leader.term();
        let key_term = self.application.log_key_term().ok_or(ProposeError::Sealed)?;
        let header = Header {
            cluster_id: self.cluster_epoch.cluster_id,
            epoch: self.cluster_epoch.epoch,
            term,
            sequence: sequence.next(term),
            cluster_time_ms: self.clock.adjusted_now_ms(),
            key_term,
        };
        let proposal = entry::encode_command(&header, body, |signed| {
            self.application.sign_entry(key_term, signed).ok_or(ProposeError::Sealed)
        })?;
        Ok((proposal, leader.to_committed_leader_id()))
    }

    /// Passes an entry to openraft.
    /// If openraft has stopped it drops the responder, and the outcome is unknown.
    async fn append(&self, (proposal, leader): Signed, responder: Responder) {
        if let Err(fatal) = self.raft.write(proposal).with_leader(leader).responder(responder).await {
            tracing::debug!(%fatal, "openraft has stopped: the proposal was dropped");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_proposal_waits_for_room() {
        let proposer = Proposer {
            queue: mpsc::channel(1).0,
            count: Arc::new(Semaphore::new(MAX_IN_FLIGHT)),
            bytes: Arc::new(Semaphore::new(MAX_BYTES_IN_FLIGHT)),
            max_entry_size: MAX_BYTES_IN_FLIGHT,
            lease_wait: Duration::ZERO,
        };
        let first = proposer.admit(MAX_BYTES_IN_FLIGHT).await.unwrap();
        let mut second = std::pin::pin!(proposer.admit(1));
        assert!(futures_util::poll!(&mut second).is_pending());
        drop(first);
        assert!(second.await.is_ok());
    }

    #[test]
    fn sequence_restarts_in_each_term() {
        let mut sequence = Sequence::default();
        assert_eq!([sequence.next(3), sequence.next(3), sequence.next(4), sequence.next(4)], [1, 2, 1, 2]);
    }
}
