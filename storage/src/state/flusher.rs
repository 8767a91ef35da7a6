//! Writes the memtable to the tree, in the background and in batches of whole log entries.
//!
//! An entry is written only once the log has it on the disk, so after a crash the state is never
//! ahead of the log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{
    digest::{ExpectedRows, digest},
    directory::{RequestRows, StateMeta},
    memtable::{MemoryUse, MemtableBatch},
    row,
    shared::SharedState,
    tree::WriteBatch,
};
use crate::{disk::space::SpaceLevel, error::StorageError, ids::LogId, log::Done};

/// Size of the memtable at which it is flushed.
///
/// The log has the entries, so only memory limits how long they can wait, and small files would
/// cost more in merging than they hold.
const FLUSH_BYTES: i64 = 4 * 1024 * 1024;
/// Maximum size of one commit to the tree, which makes one file.
///
/// Twice [`FLUSH_BYTES`], so that entries that were applied since the flusher woke up do not need a
/// small file of their own.
const GROUP_BYTES: i64 = 2 * FLUSH_BYTES;
/// Size of the memtable at which apply waits for the flusher.
const MAX_MEMTABLE_BYTES: i64 = 32 * 1024 * 1024;
/// How often the flusher checks whether the log has caught up.
const LOG_POLL: Duration = Duration::from_millis(2);
/// How long a stop waits for the log.
///
/// Entries that are not written by then are applied again after the start.
const STOP_GRACE: Duration = if cfg!(test) { Duration::from_millis(20) } else { Duration::from_secs(2) };
/// Number of checkpoints whose digests are kept for comparison.
const CHECKPOINTS: usize = 8;

#[derive(Default)]
struct Pending {
    memtable: MemoryUse,
    requested: bool,
    /// When the state was closed.
    stopping: Option<Instant>,
    failure: Option<StorageError>,
    flushed: Option<LogId>,
    /// Callbacks with the index that must be on the disk before they are called.
    waiting: Vec<(u64, Done)>,
}

impl Pending {
    fn is_flush_due(&self) -> bool {
        self.memtable.new >= FLUSH_BYTES || self.memtable.replaced >= FLUSH_BYTES
    }
}

/// Wakes the flusher thread when there is work, and callers when their data is on the disk.
#[derive(Default)]
pub(crate) struct FlushSignals {
    pending: Mutex<Pending>,
    work: Condvar,
    progress: Condvar,
}

impl FlushSignals {
    /// Creates the signals for a state whose entries up to `flushed` are on the disk.
    pub(crate) fn new(flushed: Option<LogId>) -> Self {
        let pending = Pending { flushed, ..Pending::default() };
        Self { pending: Mutex::new(pending), ..Self::default() }
    }

    /// Blocks while the memtable is larger than its limit.
    pub(crate) fn wait_for_memory(&self) {
        let mut pending = self.pending.lock();
        self.progress
            .wait_while(&mut pending, |p| p.memtable.total() > MAX_MEMTABLE_BYTES && p.failure.is_none());
    }

    /// Adds the memory of an applied entry, and wakes the flusher if a flush is due.
    pub(crate) fn entry_added(&self, memory: MemoryUse) {
        let mut pending = self.pending.lock();
        pending.memtable += memory;
        if pending.is_flush_due() {
            self.work.notify_one();
        }
    }

    /// Returns the id of the newest log entry whose changes are on the disk.
    pub(crate) fn flushed(&self) -> Option<LogId> {
        self.pending.lock().flushed
    }

    /// Requests a flush, and calls `done` when log entry `index` is on the disk (`None`: at once).
    pub(crate) fn request_flush(&self, index: Option<u64>, done: Done) {
        let mut pending = self.pending.lock();
        let result = match (&pending.failure, index) {
            (Some(error), _) => Err(StorageError::Stopped { first: error.to_string() }),
            (None, Some(index)) if pending.flushed.is_none_or(|f| f.index < index) => {
                pending.waiting.push((index, done));
                pending.requested = true;
                self.work.notify_one();
                return;
            }
            _ => Ok(()),
        };
        drop(pending);
        done(result);
    }

    /// Blocks until `ready` returns a value for the last flushed entry; `None` after the deadline.
    ///
    /// # Errors
    /// [`StorageError::Stopped`] if the state fails.
    pub(crate) fn wait_until<T>(
        &self,
        deadline: Instant,
        ready: impl Fn(Option<LogId>) -> Option<T>,
    ) -> Result<Option<T>, StorageError> {
        let mut pending = self.pending.lock();
        loop {
            if let Some(value) = ready(pending.flushed) {
                return Ok(Some(value));
            }
            if let Some(error) = &pending.failure {
                return Err(StorageError::Stopped { first: error.to_string() });
            }
            if self.progress.wait_until(&mut pending, deadline).timed_out() {
                return Ok(ready(pending.flushed));
            }
        }
    }

    /// Records that the entries up to `flushed` are on the disk, and how much memory that freed.
    fn batches_flushed(&self, flushed: Option<LogId>, freed: MemoryUse) {
        let mut pending = self.pending.lock();
        pending.memtable -= freed;
        self.advance(pending, flushed);
    }

    /// Records that a snapshot or restore replaced the state and emptied the memtable.
    ///
    /// The new state is on the disk up to `flushed`.
    pub(crate) fn state_replaced(&self, flushed: Option<LogId>) {
        let mut pending = self.pending.lock();
        pending.memtable = MemoryUse::default();
        self.advance(pending, flushed);
    }

    fn advance(&self, mut pending: MutexGuard<'_, Pending>, flushed: Option<LogId>) {
        pending.flushed = flushed;
        let index = flushed.map(|f| f.index);
        let ready: Vec<_> = pending.waiting.extract_if(.., |(wanted, _)| Some(*wanted) <= index).collect();
        drop(pending);
        self.progress.notify_all();
        for (_, done) in ready {
            done(Ok(()));
        }
    }

    /// Reports a failure of the state to all callers that wait for a flush.
    pub(crate) fn fail(&self, error: &StorageError) {
        let mut pending = self.pending.lock();
        pending.failure = Some(error.clone());
        let waiting = std::mem::take(&mut pending.waiting);
        drop(pending);
        self.progress.notify_all();
        self.work.notify_all();
        for (_, done) in waiting {
            done(Err(error.clone()));
        }
    }

    /// Tells the flusher thread to flush once more and then end.
    pub(crate) fn stop(&self) {
        self.pending.lock().stopping = Some(Instant::now());
        self.work.notify_all();
    }

    /// Waits until a flush is due. Returns whether it is the last one.
    fn wait_for_work(&self) -> bool {
        let mut pending = self.pending.lock();
        loop {
            let last = pending.stopping.is_some();
            let requested = std::mem::take(&mut pending.requested);
            if last || requested || pending.is_flush_due() {
                return last;
            }
            self.work.wait(&mut pending);
        }
    }

    /// Whether to stop waiting for the log or for free space.
    fn gives_up(&self) -> bool {
        let pending = self.pending.lock();
        pending.failure.is_some() || pending.stopping.is_some_and(|at| at.elapsed() > STOP_GRACE)
    }

    /// Waits a moment for the log. Returns `false` if the flusher should give up.
    fn wait_for_log(&self) -> bool {
        if self.gives_up() {
            return false;
        }
        self.work.wait_for(&mut self.pending.lock(), LOG_POLL);
        true
    }
}

/// Metadata and digest of the state as it is on the disk.
#[derive(Clone)]
pub(crate) struct FlushedState {
    pub meta: StateMeta,
    pub request_rows: RequestRows,
}

impl FlushedState {
    /// Returns the digest of the state on the disk.
    pub(crate) fn digest(&self) -> [u8; 32] {
        digest(&self.meta.sum.lanes, &self.meta.end.dedup_hash, &self.meta.end.applied)
    }

    /// Returns the digest and totals that a complete read of the state on the disk must give.
    pub(crate) fn expected_rows(&self) -> ExpectedRows {
        ExpectedRows { digest: self.digest(), totals: self.meta.sum.totals }
    }

    /// Returns the digest at the checkpoint with this log index, if it is one of the last eight.
    pub(crate) fn digest_at(&self, index: u64) -> Option<[u8; 32]> {
        self.meta.checkpoints.iter().find(|(at, _)| *at == index).map(|(_, digest)| *digest)
    }

    /// Adds the changes of `batch` to the metadata and to `commit`.
    ///
    /// Returns the index of an earlier checkpoint if the batch names another digest for it.
    fn add(&mut self, batch: &MemtableBatch, commit: &mut WriteBatch) -> Option<u64> {
        for (key, changed) in &batch.rows {
            if let Some(before) = &changed.before {
                self.meta.sum.remove(key, before);
            }
            if let Some(row) = &changed.row {
                self.meta.sum.add(key, row);
            }
            commit.insert(key.clone().into(), changed.row.as_ref().map(|row| row::encode(row).into()));
        }
        self.meta.end = batch.end.clone();
        let mut mismatch = None;
        if let Some(mark) = batch.checkpoint {
            mismatch = mark.of.and_then(|(index, theirs)| {
                self.digest_at(index).is_some_and(|ours| ours != theirs).then_some(index)
            });
            let digest = self.digest();
            self.meta.checkpoints.push_back((batch.last_index(), digest));
            if self.meta.checkpoints.len() > CHECKPOINTS {
                self.meta.checkpoints.pop_front();
            }
        }
        self.meta.add_to(commit, &batch.requests, &mut self.request_rows);
        mismatch
    }
}

/// Runs the flusher thread, which writes the memtable to the tree, until the state is closed.
pub(crate) fn run(shared: &Arc<SharedState>) {
    loop {
        let last = shared.signals.wait_for_work();
        if let Err(error) = flush(shared).and_then(|()| if last { Ok(()) } else { merge(shared) }) {
            shared.fail(&error);
        }
        if last || shared.ensure_running().is_err() {
            return;
        }
    }
}

/// Writes everything that was applied before the call.
fn flush(shared: &SharedState) -> Result<(), StorageError> {
    let until = {
        let mut view = shared.view.write();
        view.memtable.close_batch();
        view.memtable.newest_closed().map_or(0, |batch| batch.last_index())
    };
    let space = shared.dir.disk().space();
    let gives_up = || shared.signals.gives_up();
    loop {
        let oldest = shared.view.read().memtable.oldest_closed_index();
        if oldest.is_none_or(|oldest| oldest > until) {
            return Ok(());
        }
        if oldest > Some(shared.durable_log()) {
            if !shared.signals.wait_for_log() {
                return Ok(());
            }
            continue;
        }
        // While the disk is full, wait without holding a lock. Entries that are not written are
        // applied again later.
        if space.wait_for_space(GROUP_BYTES as u64, gives_up).is_err() {
            return Ok(());
        }
        match write_group(shared) {
            Err(StorageError::Full { .. }) => {
                if space.wait_after_full_disk(GROUP_BYTES as u64, gives_up).is_err() {
                    return Ok(());
                }
            }
            result => result?,
        }
    }
}

/// Merges files of the tree. On a full disk this is left for later.
fn merge(shared: &SharedState) -> Result<(), StorageError> {
    if shared.dir.disk().space().status().level == SpaceLevel::Full {
        return Ok(());
    }
    let tree = Arc::clone(&shared.view.read().tree);
    match tree.merge() {
        Err(error @ StorageError::Full { .. }) => {
            tracing::warn!(%error, "the files of the state cannot be merged now; the next flush tries again");
            Ok(())
        }
        result => result,
    }
}

/// Commits the oldest batches that the log has on the disk.
///
/// After [`StorageError::Full`] it can be called again.
fn write_group(shared: &SharedState) -> Result<(), StorageError> {
    let mut mismatches = Vec::new();
    {
        // While this lock is held, no install replaces the tree.
        let mut flushed = shared.flushed.lock();
        let (group, tree) = {
            let view = shared.view.read();
            (view.memtable.flush_group(GROUP_BYTES, shared.durable_log()), Arc::clone(&view.tree))
        };
        let Some(last) = group.last() else { return Ok(()) };
        let began = Instant::now();
        let mut commit = WriteBatch::default();
        let mut next = flushed.clone();
        let mut expected_rows = Vec::with_capacity(group.len());
        for batch in &group {
            mismatches.extend(next.add(batch, &mut commit));
            expected_rows.push(next.expected_rows());
        }
        tree.commit(commit)?;
        *flushed = next;
        for (batch, expected) in group.iter().zip(expected_rows) {
            // Only this function sets it.
            let _ = batch.flushed.set(expected);
        }
        metrics::histogram!("keystead_storage_state_group_seconds").record(began.elapsed().as_secs_f64());
        *shared.digest.write() = flushed.meta.checkpoints.back().copied();
        let freed = {
            let mut view = shared.view.write();
            group.iter().for_each(|batch| shared.cache_flushed(&mut view, batch));
            view.memtable.remove_flushed(&group)
        };
        shared.signals.batches_flushed(last.end.applied.log_id, freed);
    }
    for index in mismatches {
        tracing::error!(index, "the digest of the state differs from the one in a checkpoint of the leader");
        if let Some(observer) = shared.observer() {
            observer.digest_mismatch(index);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        ids::Version,
        state::{
            Applied, Record,
            memtable::{AppliedEntry, BatchEnd, Memtable, RowChange},
            row::Row,
        },
    };

    #[test]
    fn new_or_replaced_rows_make_a_flush_due() {
        let pending = |new, replaced| Pending { memtable: MemoryUse { new, replaced }, ..Pending::default() };
        assert!(!pending(FLUSH_BYTES - 1, FLUSH_BYTES - 1).is_flush_due());
        assert!(pending(FLUSH_BYTES, 0).is_flush_due());
        assert!(pending(0, FLUSH_BYTES).is_flush_due(), "otherwise apply could wait for memory forever");
    }

    #[test]
    fn entries_up_to_the_wakeup_fit_into_one_group() {
        let (signals, mut memtable) = (FlushSignals::default(), Memtable::default());
        let value = Bytes::from_static(&[7; 1_000]);
        let mut index = 0;
        while !signals.pending.lock().is_flush_due() {
            index += 1;
            let key = Bytes::copy_from_slice(&u64::to_be_bytes(index));
            let row = Row::Record(Record { version: Version::default(), value: value.clone() });
            let log_id = Some(LogId { term: 1, node: 1, index });
            signals.entry_added(memtable.add(AppliedEntry {
                changes: vec![RowChange { key, row: Some(row), before: None }],
                request: None,
                end: BatchEnd { applied: Applied { log_id, ..Applied::default() }, ..BatchEnd::default() },
                checkpoint: None,
            }));
        }
        memtable.close_batch();
        let group = memtable.flush_group(GROUP_BYTES, index);
        assert_eq!(group.last().map(|batch| batch.last_index()), Some(index));
        assert!(
            memtable.flush_group(FLUSH_BYTES, index).len() < group.len(),
            "the rest would need a file of its own"
        );
    }
}
