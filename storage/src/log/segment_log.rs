//! The public operations of the log.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};

use crate::{
    disk::datadir::DataDir,
    error::StorageError,
    ids::{LogId, Vote},
    log::{
        Done, LogBounds, LogEntry, RaftLog, SyncStats,
        durable_tail::{Acknowledged, DurableTail},
        engine::LogEngine,
        engine_name::LogEngineName,
        frame::MAX_PAYLOAD_BYTES,
        segment::VerifiedLog,
        segment_files::SegmentFiles,
        sled_engine::SledEngine,
        view::{LogView, out_of_order},
        writer::{self, Job, SharedLog},
    },
    panics::abort_on_panic,
};

/// The [`RaftLog`] of a data directory, in segments that are only appended to.
///
/// The newest 4 MiB of entries stay in memory. Dropping the log writes what is queued and stops the
/// writer thread.
pub struct SegmentLog {
    shared: Arc<SharedLog>,
    writer: Option<JoinHandle<()>>,
    _dir: DataDir,
}

impl SegmentLog {
    /// Opens the log of a data directory, verifies all entries, and starts the writer thread.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if an entry is missing or changed, or if the log ends before an
    /// acknowledged entry; [`StorageError::Full`] if there is less free space than
    /// [`Watermarks::full_bytes`](crate::Watermarks::full_bytes).
    pub fn open(dir: &DataDir) -> Result<Self, StorageError> {
        let tail = DurableTail::open(&dir.durable_tail_file())?;
        let log = VerifiedLog::read(open_engine(dir)?)?;
        check_acknowledged(&tail.acknowledged(), &log).map_err(|e| e.found_in(&dir.log_dir()))?;
        let view = LogView::new(log.state(), log.entry_sizes());
        let segments = log.into_store()?;
        dir.disk().add_meter(segments.meter());
        let shared = Arc::new(SharedLog::new(segments, view, tail, Arc::clone(dir.disk())));
        let for_writer = Arc::clone(&shared);
        let writer = thread::Builder::new()
            .name("log-writer".to_owned())
            .spawn(move || abort_on_panic("log-writer", || writer::run(&for_writer)))
            .map_err(|e| StorageError::io("start the log writer", e))?;
        Ok(Self { shared, writer: Some(writer), _dir: dir.clone() })
    }

    /// Returns a function that returns the highest log index on the disk; 0 for an empty log.
    ///
    /// It does not keep the log open.
    /// [`TreeState::set_durable_log`](crate::TreeState::set_durable_log) needs it.
    pub(crate) fn durable_index(&self) -> Arc<dyn Fn() -> u64 + Send + Sync> {
        let cell = self.shared.view.read().durable_cell();
        Arc::new(move || cell.load(Ordering::Acquire))
    }

    /// Waits for room in the queue.
    ///
    /// If the log has stopped, calls `done` with the error and returns `None`.
    fn admit(&self, done: Done) -> Option<Done> {
        match self.shared.ensure_running() {
            Ok(()) => {
                self.shared.queue.wait_for_room();
                Some(done)
            }
            Err(error) => {
                done(Err(error));
                None
            }
        }
    }
}

impl RaftLog for SegmentLog {
    fn bounds(&self) -> LogBounds {
        self.shared.view.read().bounds
    }

    fn vote(&self) -> Option<Vote> {
        self.shared.view.read().vote
    }

    fn committed(&self) -> Option<LogId> {
        self.shared.view.read().committed
    }

    fn read(&self, from: u64, until: u64, max_bytes: usize) -> Result<Vec<LogEntry>, StorageError> {
        loop {
            let view = self.shared.view.read();
            if from >= until || !has_record(from, view.bounds) {
                return Ok(Vec::new());
            }
            let tail_first = view.tail_first();
            if from >= tail_first {
                return Ok(view.read(from, until, max_bytes, true));
            }
            let tail = view.read(tail_first, until, max_bytes, false);
            let seen = ViewExcerpt { tail_first, tail, truncation_count: view.truncation_count };
            drop(view);
            if let Some(entries) = self.read_disk(from, until, max_bytes, seen)? {
                return Ok(entries);
            }
        }
    }

    fn is_in_memory(&self, from: u64) -> bool {
        from >= self.shared.view.read().tail_first()
    }

    fn has_room(&self) -> bool {
        self.shared.queue.has_room()
    }

    fn append(&self, entries: Vec<LogEntry>, done: Done) {
        if let Some(large) = entries.iter().find(|r| r.payload.len() > MAX_PAYLOAD_BYTES) {
            let what = format!("log entry {} in bytes", large.log_id.index);
            let (size, limit) = (large.payload.len() as u64, MAX_PAYLOAD_BYTES as u64);
            return done(Err(StorageError::TooLarge { what, size, limit }));
        }
        let Some(done) = self.admit(done) else { return };
        // The lock is held until the job is queued, so that the view and the writer see the same
        // order.
        let mut view = self.shared.view.write();
        match view.append(&entries) {
            Ok(()) => self.shared.queue.push(Job::Append { entries, done }),
            Err(why) => {
                drop(view);
                done(Err(out_of_order(why)));
            }
        }
    }

    fn save_vote(&self, vote: Vote, done: Done) {
        let Some(done) = self.admit(done) else { return };
        let mut view = self.shared.view.write();
        view.vote = Some(vote);
        self.shared.queue.push(Job::Vote { vote, done });
    }

    fn save_committed(&self, committed: LogId) {
        let mut view = self.shared.view.write();
        if view.committed.is_none_or(|c| c.index < committed.index) {
            view.committed = Some(committed);
        }
    }

    fn truncate_after(&self, after: Option<u64>, done: Done) {
        let Some(done) = self.admit(done) else { return };
        let last = match self.log_id_at(after) {
            Ok(last) => last,
            Err(error) => return done(Err(error)),
        };
        let mut view = self.shared.view.write();
        let purged = view.bounds.purged.map(|p| p.index);
        if view.bounds.last.map(|l| l.index) <= after {
            drop(view);
            return done(Ok(()));
        }
        view.truncate_after(after, last);
        let from = after.max(purged).map_or(0, |kept| kept + 1);
        let last = view.bounds.last;
        self.shared.queue.push(Job::Truncate { from, last, done });
    }

    fn purge(&self, up_to: LogId, done: Done) {
        let Some(done) = self.admit(done) else { return };
        let mut view = self.shared.view.write();
        if view.purge(up_to) {
            self.shared.queue.push(Job::Purge { up_to, done });
        } else {
            drop(view);
            done(Ok(()));
        }
    }

    fn size_bytes(&self) -> u64 {
        self.shared.view.read().size_bytes()
    }

    fn sync_stats(&self) -> SyncStats {
        self.shared.segments.meter().stats()
    }

    fn failure(&self) -> Option<String> {
        match self.shared.ensure_running() {
            Err(StorageError::Stopped { first }) => Some(first),
            _ => None,
        }
    }
}

/// The part of the view that a read needs besides the disk.
struct ViewExcerpt {
    /// Index of the first entry in memory.
    tail_first: u64,
    /// Entries from there on.
    tail: Vec<LogEntry>,
    truncation_count: u64,
}

/// Whether the log has an entry at index `from`.
fn has_record(from: u64, LogBounds { purged, last }: LogBounds) -> bool {
    purged.is_none_or(|purged| from > purged.index) && last.is_some_and(|last| from <= last.index)
}

impl SegmentLog {
    /// Reads log entries from the disk and continues with those in memory.
    ///
    /// Returns `None` if the log was truncated since the view was read, because other entries may
    /// be in their place now.
    fn read_disk(
        &self,
        from: u64,
        until: u64,
        max_bytes: usize,
        seen: ViewExcerpt,
    ) -> Result<Option<Vec<LogEntry>>, StorageError> {
        let read = self.shared.segments.read(from, until.min(seen.tail_first), max_bytes);
        let (truncation_count, bounds) = {
            let view = self.shared.view.read();
            (view.truncation_count, view.bounds)
        };
        if truncation_count != seen.truncation_count {
            return Ok(None);
        }
        let mut entries = read?;
        if entries.is_empty() {
            // They were purged meanwhile, or they are lost.
            if has_record(from, bounds) {
                return Err(StorageError::damaged(format!("log entry {from} is missing")));
            }
            return Ok(Some(entries));
        }
        let mut room = max_bytes.saturating_sub(entries.iter().map(|r| r.payload.len()).sum());
        if entries.last().is_some_and(|r| r.log_id.index + 1 == seen.tail_first) {
            for entry in seen.tail {
                if entry.payload.len() > room {
                    break;
                }
                room -= entry.payload.len();
                entries.push(entry);
            }
        }
        Ok(Some(entries))
    }

    /// Returns the id of the entry at `index`, which may be the last purged one.
    fn log_id_at(&self, index: Option<u64>) -> Result<Option<LogId>, StorageError> {
        let Some(index) = index else { return Ok(None) };
        let entries = self.read(index, index + 1, 0)?;
        Ok(entries.first().map(|r| r.log_id).or(self.bounds().purged.filter(|p| p.index == index)))
    }
}

/// Opens the log of a data directory with the engine that wrote it.
fn open_engine(dir: &DataDir) -> Result<Arc<dyn LogEngine>, StorageError> {
    Ok(match dir.log_engine() {
        LogEngineName::Segments => Arc::new(SegmentFiles::open(&dir.log_dir())?),
        LogEngineName::Sled => Arc::new(SledEngine::open(&dir.log_dir())?),
    })
}

/// Checks that the log still has what it acknowledged, unless that was purged or truncated.
fn check_acknowledged(acknowledged: &Acknowledged, log: &VerifiedLog) -> Result<(), StorageError> {
    let state = log.state();
    if let Some(vote) = acknowledged.vote {
        let kept = state.vote.is_some_and(|found| {
            found.term > vote.term
                || (found.term == vote.term && found.node == vote.node && found.committed >= vote.committed)
        });
        if !kept {
            return Err(StorageError::damaged(format!("the log has lost its vote in term {}", vote.term)));
        }
    }
    let Some(last) = acknowledged.last else { return Ok(()) };
    if state.last.is_none_or(|found| found.index < last.index) {
        let end = state.last.map_or("it is empty".to_owned(), |l| format!("it ends with {}", l.index));
        let what = format!("the log has lost its tail: {end}, but had acknowledged entry {}", last.index);
        return Err(StorageError::damaged(what));
    }
    if state.purged.is_some_and(|purged| purged.index > last.index) {
        return Ok(());
    }
    let found = match state.purged.filter(|purged| purged.index == last.index) {
        Some(purged) => Some(purged),
        None => log.log_id(last.index)?,
    };
    if found != Some(last) {
        let what =
            format!("the log has lost its tail: entry {} is not the one it had acknowledged", last.index);
        return Err(StorageError::damaged(what));
    }
    Ok(())
}

impl Drop for SegmentLog {
    fn drop(&mut self) {
        // Ends a wait for space on a full disk.
        self.shared.stopping.store(true, Ordering::Release);
        self.shared.queue.push(Job::Stop);
        if let Some(writer) = self.writer.take() {
            // The last owner may be a callback on the writer thread, which cannot wait for itself.
            if writer.thread().id() != thread::current().id() {
                // It cannot have panicked: that aborts the process.
                let _ = writer.join();
            }
        }
    }
}

#[cfg(test)]
#[path = "segment_log_tests.rs"]
mod tests;
