//! openraft's log storage over [`keystead_storage::RaftLog`].
//!
//! openraft's core task awaits every method here. The methods therefore only queue work for the
//! log's writer thread. Votes and truncations wait for the disk, as Raft requires. When a method
//! must block, because the queue is full or entries are no longer in memory, the runtime moves
//! other tasks to another thread.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use bytes::Bytes;
use keystead_storage::{Done, LogEntry, RaftLog, StorageError};
use openraft::{
    OptionalSend,
    entry::RaftEntry as _,
    storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage},
};
use tokio::sync::oneshot;

use super::entry::{self, Payload};
use crate::types::{
    Proposal, RaftEntry, RaftLogId, RaftVote, TypeConfig, from_storage, io_error, to_storage,
    vote_from_storage, vote_to_storage,
};

type EntryPayload = openraft::EntryPayload<Proposal, u64, crate::types::Member>;

/// Maximum size of the entries in one append request, in bytes. openraft limits only their number.
const REQUEST_BYTES: usize = 1 << 20;

/// The Raft log on disk, behind openraft's log storage traits.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Arc<dyn RaftLog>,
}

impl LogStore {
    /// Wraps the Raft log of the storage crate for openraft.
    pub(crate) fn new(log: Arc<dyn RaftLog>) -> Self {
        Self { log }
    }

    fn read(&self, from: u64, until: u64, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        let records = run_blocking(!self.log.is_in_memory(from), || self.log.read(from, until, max_bytes));
        records.map_err(io_error)?.into_iter().map(|record| to_entry(&record)).collect()
    }

    fn queue(&self, start: impl FnOnce(&dyn RaftLog)) {
        run_blocking(!self.log.has_room(), || start(&*self.log));
    }

    async fn wait_for(&self, start: impl FnOnce(&dyn RaftLog, Done)) -> io::Result<()> {
        let (tx, rx) = oneshot::channel();
        self.queue(|log| start(log, callback(move |result| drop(tx.send(result)))));
        rx.await.map_err(|_| io::Error::other("the log's writer thread has ended"))?.map_err(io_error)
    }
}

/// Converts a range of log indexes to its first index and the index after its last one.
fn index_range(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(&index) => index,
        Bound::Excluded(&index) => index + 1,
        Bound::Unbounded => 0,
    };
    let until = match range.end_bound() {
        Bound::Included(&index) => index + 1,
        Bound::Excluded(&index) => index,
        Bound::Unbounded => u64::MAX,
    };
    (from, until)
}

/// Runs `work`, which may block if `waits` is set.
fn run_blocking<T>(waits: bool, work: impl FnOnce() -> T) -> T {
    if waits { tokio::task::block_in_place(work) } else { work() }
}

fn callback(f: impl FnOnce(Result<(), StorageError>) + Send + 'static) -> Done {
    Box::new(f)
}

/// Encodes an entry of openraft for the log on disk and for other nodes.
pub(crate) fn payload_of(entry: &RaftEntry) -> Bytes {
    match &entry.payload {
        EntryPayload::Blank => entry::encode_blank(),
        EntryPayload::Normal(proposal) => proposal.0.clone(),
        EntryPayload::Membership(membership) => entry::encode_membership(membership),
    }
}

/// Converts an encoded log entry to openraft's type. A command stays encoded until it is applied.
///
/// # Errors
/// `InvalidData` if the entry is invalid or of an unknown format.
pub(crate) fn entry_of(log_id: RaftLogId, payload: &Bytes) -> io::Result<RaftEntry> {
    let payload = if entry::is_command(payload) {
        EntryPayload::Normal(Proposal(payload.clone()))
    } else {
        match entry::decode(payload).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))? {
            Payload::Blank => EntryPayload::Blank,
            Payload::Membership(membership) => EntryPayload::Membership(membership),
            Payload::Command { .. } => unreachable!("is_command was false"),
        }
    };
    Ok(RaftEntry::new(log_id, payload))
}

fn to_entry(record: &LogEntry) -> io::Result<RaftEntry> {
    entry_of(from_storage(&record.log_id), &record.payload)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<RaftEntry>> {
        let (from, until) = index_range(&range);
        self.read(from, until, usize::MAX)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<RaftEntry>> {
        self.read(start, end, REQUEST_BYTES)
    }

    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl futures_util::Stream<Item = io::Result<RaftEntry>> + OptionalSend {
        let (from, until) = index_range(&range);
        entries_in_parts(self.clone(), from, until)
    }

    async fn read_vote(&mut self) -> io::Result<Option<RaftVote>> {
        Ok(self.log.vote().as_ref().map(vote_from_storage))
    }
}

/// Streams the entries of `[from, until)` and keeps at most [`REQUEST_BYTES`] of them in memory.
fn entries_in_parts(
    store: LogStore,
    from: u64,
    until: u64,
) -> impl futures_util::Stream<Item = io::Result<RaftEntry>> + Send {
    struct State {
        store: LogStore,
        next: u64,
        until: u64,
        ready: std::vec::IntoIter<RaftEntry>,
    }
    let state = Some(State { store, next: from, until, ready: Vec::new().into_iter() });
    futures_util::stream::unfold(state, |state| async move {
        let mut state = state?;
        if state.ready.len() == 0 && state.next < state.until {
            match state.store.read(state.next, state.until, REQUEST_BYTES) {
                Ok(entries) => state.ready = entries.into_iter(),
                Err(error) => return Some((Err(error), None)),
            }
        }
        let entry = state.ready.next()?;
        state.next = entry.index() + 1;
        Some((Ok(entry), Some(state)))
    })
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let bounds = self.log.bounds();
        let purged = bounds.purged.as_ref().map(from_storage);
        let last = bounds.last.as_ref().map(from_storage).or(purged);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> io::Result<()> {
        let vote = vote_to_storage(vote);
        self.wait_for(move |log, done| log.save_vote(vote, done)).await
    }

    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> io::Result<()> {
        if let Some(committed) = committed {
            self.log.save_committed(to_storage(&committed));
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<RaftLogId>> {
        Ok(self.log.committed().as_ref().map(from_storage))
    }

    async fn append<I>(&mut self, entries: I, callback_: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records = entries
            .into_iter()
            .map(|entry| LogEntry { log_id: to_storage(&entry.log_id), payload: payload_of(&entry) })
            .collect();
        let done = callback(move |result| callback_.io_completed(result.map_err(io_error)));
        self.queue(|log| log.append(records, done));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<RaftLogId>) -> io::Result<()> {
        self.wait_for(move |log, done| log.truncate_after(last.map(|id| id.index), done)).await
    }

    async fn purge(&mut self, up_to: RaftLogId) -> io::Result<()> {
        let done = callback(|result| {
            if let Err(error) = result {
                tracing::error!(%error, "purging the log failed");
            }
        });
        self.queue(|log| log.purge(to_storage(&up_to), done));
        Ok(())
    }
}
