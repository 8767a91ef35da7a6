//! Comparison of the members' states by digest, while they serve.
//!
//! The leader proposes a checkpoint. Every node computes the digest of its state there, and the
//! leader collects the digests. They cover sealed bytes, so sealed members take part. A digest
//! follows the applied entries. Whether the disk still holds what was applied shows only a scrub,
//! which reads the whole state.
//!
//! Under writes the leader compares by itself. The digest of most voters is the right one, not the
//! leader's: a leader that has diverged alone stops itself and not the others.

use std::{
    collections::BTreeSet,
    sync::{Arc, mpsc},
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_storage::{CheckpointMark, EncryptedState, LogId, Outcome, StorageError};
use tokio::sync::watch;

use crate::{
    cluster_view::ClusterView,
    consensus::ProposeError,
    log::{entry::Body, proposer::Proposer},
    membership::directory::DirectoryMember,
    transport::{conn::Method, handshake::Channel, pool::Pool},
};

/// Time limit for a member to reach the checkpoint of a requested verification.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a member's digest before a periodic checkpoint; the next one follows soon.
const PERIODIC_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for reading a member's whole state.
const SCRUB_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for which a scrub restarts after it had to give way to a snapshot or to writes.
/// Requests wait one minute at most.
const SCRUB_RETRIES: Duration = Duration::from_secs(30);
const SCRUB_RETRY_DELAY: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of entries between two periodic checkpoints.
const CHECKPOINT_ENTRIES: u64 = 1024;
/// Maximum time between two periodic checkpoints under writes.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

/// Digests of all members' states at one log entry, to find members that have diverged.
#[derive(Debug, Clone)]
pub struct Verification {
    /// Index of the entry.
    pub index: u64,
    /// Members in the order of joining.
    pub members: Vec<MemberDigest>,
}

/// Digest of one member's state, or why there is none.
#[derive(Debug, Clone)]
pub struct MemberDigest {
    /// Configured name of the node.
    pub node_id: String,
    /// Whether the member is a voter. Other digests do not count for a majority.
    pub voter: bool,
    /// The digest, or why there is none.
    pub digest: Result<[u8; 32], String>,
}

impl Verification {
    /// Returns the digest that more than half of all voters have; `None` if there is none.
    /// Voters without a digest count, too. Without a majority the right state is unknown.
    #[must_use]
    pub fn agreed(&self) -> Option<[u8; 32]> {
        let voters = || self.members.iter().filter(|member| member.voter);
        let digests = || voters().filter_map(|member| member.digest.as_ref().ok());
        let is_majority =
            |digest: &&[u8; 32]| digests().filter(|other| other == digest).count() * 2 > voters().count();
        digests().find(is_majority).copied()
    }

    /// Returns whether two members have different digests.
    #[must_use]
    pub fn differs(&self) -> bool {
        let digests: BTreeSet<_> =
            self.members.iter().filter_map(|member| member.digest.as_ref().ok()).collect();
        digests.len() > 1
    }

    /// The mark of the next checkpoint, with which every member compares its own digest.
    fn mark(&self) -> CheckpointMark {
        CheckpointMark { of: self.agreed().map(|digest| (self.index, digest)) }
    }
}

/// Answers the leader's request for the digest of this node's state.
/// The request is `index[8] scrub[1]`. The answer has 32 bytes, or none while the digest is
/// missing. With `scrub` the node first reads its whole state.
pub(crate) async fn answer_digest_request(
    state: Arc<dyn EncryptedState>,
    body: &[u8],
) -> Result<Bytes, String> {
    let request = body.split_first_chunk::<8>().filter(|(_, rest)| rest.len() == 1);
    let (index, scrub) =
        request.map(|(index, rest)| (u64::from_be_bytes(*index), rest[0] != 0)).ok_or("malformed request")?;
    let lookup = tokio::task::spawn_blocking(move || {
        if scrub {
            read_all(&*state)?;
        }
        Ok::<_, String>(digest_at(&*state, index))
    });
    let digest = lookup.await.map_err(|_| "internal error".to_owned())???;
    Ok(digest.map_or_else(Bytes::new, |digest| Bytes::copy_from_slice(&digest)))
}

/// The digest at a checkpoint; `None` before the checkpoint is on disk.
///
/// # Errors
/// When the node no longer remembers the digest.
fn digest_at(state: &dyn EncryptedState, index: u64) -> Result<Option<[u8; 32]>, String> {
    let includes = |id: Option<LogId>| id.is_some_and(|id| id.index >= index);
    // Read before the digest: a flushed checkpoint without a digest will never have one.
    let is_flushed = includes(state.flushed());
    let digest = state.digest_at(index);
    if digest.is_some() || !includes(state.applied().log_id) {
        return Ok(digest);
    }
    if is_flushed {
        return Err(format!("the node no longer has the digest of entry {index}"));
    }
    let (sent, done) = mpsc::channel();
    state.flush(Box::new(move |result| drop(sent.send(result))));
    // Whether the flush succeeded shows the next line.
    drop(done.recv_timeout(REACH_TIMEOUT));
    Ok(state.digest_at(index))
}

/// Compares the whole state on the disk with its digest.
fn read_all(state: &dyn EncryptedState) -> Result<(), String> {
    let deadline = Instant::now() + SCRUB_RETRIES;
    loop {
        match state.snapshot().and_then(|snapshot| snapshot.verify()) {
            Ok(_) => return Ok(()),
            Err(StorageError::Busy { .. }) if Instant::now() < deadline => {
                std::thread::sleep(SCRUB_RETRY_DELAY);
            }
            Err(error) => return Err(format!("the state could not be read completely: {error}")),
        }
    }
}

/// Compares the members' states by digest, on the leader.
pub struct Verifier {
    /// Read-only view of the cluster.
    pub(crate) view: ClusterView,
    /// Replicated state.
    pub(crate) state: Arc<dyn EncryptedState>,
    /// Connections to the other nodes.
    pub(crate) pool: Arc<Pool>,
    /// Proposes checkpoints.
    pub(crate) proposer: Proposer,
    /// Index of the last applied entry.
    pub(crate) applied: watch::Receiver<u64>,
}

impl Verifier {
    /// Compares the digests of all members at a new checkpoint.
    /// With `scrub` each member also reads its whole state from the disk.
    ///
    /// # Errors
    /// When the checkpoint was not committed.
    pub async fn verify(&self, scrub: bool) -> Result<Verification, ProposeError> {
        let index = match self.proposer.submit(&Body::Checkpoint(CheckpointMark::default())).await? {
            Outcome::Applied { version } => version.index,
            _ => return Err(ProposeError::Unknown),
        };
        Ok(self.compare(index, scrub, REACH_TIMEOUT).await)
    }

    /// Compares the states periodically while there are writes, until replication stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut last_index, mut last_at) = (0, Instant::now());
        let mut last_marked = 0;
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            if !self.view.leadership.borrow().is_self {
                // The next leader reports divergence.
                metrics::gauge!("keystead_state_diverged").set(0.0);
                continue;
            }
            let applied = *self.applied.borrow();
            let written = applied.saturating_sub(last_index);
            let is_due =
                written >= CHECKPOINT_ENTRIES || (written > 0 && last_at.elapsed() >= CHECKPOINT_INTERVAL);
            if !is_due || self.view.local_status.is_sealed() {
                continue;
            }
            match self.propose_checkpoint(&mut last_marked).await {
                Ok(Outcome::Applied { version }) => last_index = version.index,
                Ok(_) => last_index = applied,
                Err(error) => tracing::debug!(%error, "the checkpoint was not proposed"),
            }
            last_at = Instant::now();
        }
    }

    /// Proposes a checkpoint with the digest that most voters had at an earlier one.
    /// That is the newest checkpoint on this node's disk, unless `last_marked` names it. A member
    /// with another digest there stops itself, even if it is this leader.
    async fn propose_checkpoint(&self, last_marked: &mut u64) -> Result<Outcome, ProposeError> {
        let verification = match self.state.newest_checkpoint() {
            Some((index, _)) if index > *last_marked => {
                Some(self.compare(index, false, PERIODIC_TIMEOUT).await)
            }
            _ => None,
        };
        let mark = verification.as_ref().map(Verification::mark).unwrap_or_default();
        let outcome = self.proposer.submit(&Body::Checkpoint(mark)).await?;
        if let Some((index, _)) = mark.of {
            *last_marked = index;
            if let Outcome::Applied { version } = &outcome
                && verification.is_some_and(|verification| verification.differs())
            {
                // A member compares the mark when it flushes the checkpoint. This request makes it
                // flush now.
                self.compare(version.index, false, PERIODIC_TIMEOUT).await;
            }
        }
        Ok(outcome)
    }

    /// Collects the digests of all members at a checkpoint.
    async fn compare(&self, index: u64, scrub: bool, timeout: Duration) -> Verification {
        let directory = self.view.directory.current();
        let digests = directory.members.iter().map(|member| async move {
            MemberDigest {
                node_id: member.node_id.clone(),
                voter: member.voter,
                digest: self.digest_of(member, index, scrub, timeout).await,
            }
        });
        let verification = Verification { index, members: futures_util::future::join_all(digests).await };
        metrics::gauge!("keystead_state_diverged").set(if verification.differs() { 1.0 } else { 0.0 });
        if verification.differs() && verification.agreed().is_none() {
            tracing::error!(
                index,
                "the states of two members differ, and no majority has the same state: run `keystead operator raft verify -scrub`"
            );
        }
        verification
    }

    /// Requests a member's digest, then a scrub.
    /// In this order, because a member remembers few digests.
    async fn digest_of(
        &self,
        member: &DirectoryMember,
        index: u64,
        scrub: bool,
        timeout: Duration,
    ) -> Result<[u8; 32], String> {
        let deadline = Instant::now() + timeout;
        let digest = loop {
            let answer = self.request(member, index, false, timeout).await?;
            if let Ok(digest) = <[u8; 32]>::try_from(&answer[..]) {
                break digest;
            }
            if Instant::now() >= deadline {
                return Err(format!("the node has not reached entry {index} within {timeout:?}"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        if scrub {
            self.request(member, index, true, SCRUB_TIMEOUT).await?;
        }
        Ok(digest)
    }

    async fn request(
        &self,
        member: &DirectoryMember,
        index: u64,
        scrub: bool,
        timeout: Duration,
    ) -> Result<Bytes, String> {
        let body = [&index.to_be_bytes()[..], &[u8::from(scrub)]].concat();
        if self.view.is_local(member.raft_id) {
            return answer_digest_request(self.state.clone(), &body).await;
        }
        let call = self.pool.call(member.raft_id, Channel::Snapshot, Method::Digest, &body, timeout);
        call.await.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MISSING: Result<u8, &str> = Err("no answer");

    /// Voters with these digests at entry 7.
    fn voters(digests: &[Result<u8, &str>]) -> Verification {
        let member = |digest: &Result<u8, &str>| MemberDigest {
            node_id: String::new(),
            voter: true,
            digest: digest.map(|byte| [byte; 32]).map_err(str::to_owned),
        };
        Verification { index: 7, members: digests.iter().map(member).collect() }
    }

    #[test]
    fn more_than_half_of_all_voters_agree_on_a_digest() {
        assert_eq!(voters(&[Ok(2), Ok(1), Ok(1)]).agreed(), Some([1; 32]));
        assert_eq!(voters(&[Ok(1), Ok(1), MISSING]).agreed(), Some([1; 32]));
        assert_eq!(voters(&[Ok(1)]).agreed(), Some([1; 32]));
        let undecided = [
            &[Ok(1), Ok(2)][..],
            &[Ok(1), Ok(2), MISSING],
            &[Ok(1), MISSING],
            &[Ok(1), Ok(1), Ok(2), Ok(2)],
            &[Ok(1), Ok(1), Ok(2), Ok(3), MISSING],
            &[MISSING],
            &[],
        ];
        for digests in undecided {
            assert_eq!(voters(digests).agreed(), None, "{digests:?}");
        }
        let mut one_votes = voters(&[Ok(1), Ok(2), Ok(2)]);
        one_votes.members[1..].iter_mut().for_each(|member| member.voter = false);
        assert_eq!(one_votes.agreed(), Some([1; 32]));
    }

    #[test]
    fn checkpoint_names_the_majority_digest_or_none() {
        // The leader is the first one, and has diverged.
        assert_eq!(voters(&[Ok(9), Ok(1), Ok(1)]).mark().of, Some((7, [1; 32])));
        // A tie stops no member.
        assert_eq!(voters(&[Ok(9), Ok(1)]).mark().of, None);
        assert_eq!(voters(&[Ok(9), Ok(1), MISSING]).mark().of, None);
    }

    #[test]
    fn different_digests_are_reported() {
        assert!(voters(&[Ok(1), Ok(2), MISSING]).differs());
        assert!(!voters(&[Ok(1), Ok(1), MISSING]).differs());
    }
}
