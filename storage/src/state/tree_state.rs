//! The encrypted state on the disk: applied to a memtable, flushed to a tree in the background.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};

use bytes::Bytes;

use super::{
    Applied, ApplyEntry, ApplyOp, Child, Observer, Outcome, Record,
    apply::{self, Plan, Rows as _},
    directory::StateDir,
    flusher,
    interface::EncryptedState,
    memtable::{AppliedEntry, BatchEnd, MemoryUse},
    request_dedup::AppliedRequest,
    row::{self, Row},
    scan,
    shared::SharedState,
};
use crate::{
    disk::datadir::DataDir,
    error::StorageError,
    ids::{LogId, RequestId, Version},
    keys::{FolderKey, RecordKey},
    log::Done,
    panics::abort_on_panic,
    snapshot::{Installer, Manifest, StateSnapshot},
    txn::{Check, CheckpointMark},
};

/// The [`EncryptedState`] on the disk: a memtable in front of a log-structured merge tree.
///
/// Applying an entry writes only to memory; a background thread flushes it to the disk. Dropping
/// the state flushes what the log has on the disk and stops the thread.
pub struct TreeState {
    shared: Arc<SharedState>,
    flusher: Option<JoinHandle<()>>,
}

impl TreeState {
    /// Opens the state of a data directory, or creates an empty one, and starts its flusher thread.
    ///
    /// A new state has generation 1.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if it cannot be read; [`StorageError::Full`] if there is less free
    /// space than [`Watermarks::full_bytes`](crate::Watermarks::full_bytes).
    pub fn open(dir: &DataDir) -> Result<Self, StorageError> {
        let (trees, opened) = StateDir::open(&dir.state_dir())?;
        dir.disk().add_meter(trees.meter());
        let shared = Arc::new(SharedState::new(dir, trees, opened));
        let for_flusher = Arc::clone(&shared);
        let flusher = thread::Builder::new()
            .name("state-flusher".to_owned())
            .spawn(move || abort_on_panic("state-flusher", || flusher::run(&for_flusher)))
            .map_err(|e| StorageError::io("start the state flusher", e))?;
        Ok(Self { shared, flusher: Some(flusher) })
    }

    /// Sets the function that returns the highest synced log index. Newer entries are not flushed.
    ///
    /// So the state is not ahead of the log after a crash. Without the function it flushes all
    /// entries.
    pub(crate) fn set_durable_log(&self, durable: Arc<dyn Fn() -> u64 + Send + Sync>) {
        *self.shared.durable_log.write() = Some(durable);
    }
}

impl SharedState {
    fn apply_one(&self, applied: &mut Applied, entry: ApplyEntry) -> Result<Outcome, StorageError> {
        let log_id = entry.log_id;
        let mut next = applied.clone();
        next.log_id = Some(log_id);
        let (mut request, mut checkpoint) = (None, None);
        let mut plan = match entry.op {
            ApplyOp::Blank | ApplyOp::NoOp => Plan::nothing(Outcome::Blank),
            ApplyOp::Membership(bytes) => {
                next.membership = Some((log_id, bytes));
                Plan::nothing(Outcome::Blank)
            }
            ApplyOp::Command(command) => {
                if let Some(commit) = &command.txn.restore_commit {
                    let outcome = self.apply_restore(&mut next, log_id, &command, commit)?;
                    if let Outcome::Applied { .. } = outcome {
                        *applied = next;
                        return Ok(outcome);
                    }
                    Plan::nothing(outcome)
                } else {
                    checkpoint = command.checkpoint;
                    request = Some((command.txn.request_id, command.txn.response.clone()));
                    apply::plan(self, &self.dedup.read(), &mut next, log_id, command)?
                }
            }
        };
        if plan.outcome == Outcome::Stale {
            checkpoint = None;
        }
        let memory = self.make_visible(&next, &mut plan, request, checkpoint);
        if let Some(observer) = self.observer() {
            observer.applied(log_id, &plan.changed);
        }
        *applied = next.clone();
        *self.published.write() = next;
        self.signals.entry_added(memory);
        Ok(plan.outcome)
    }

    /// Adds an applied entry to the memtable, atomically for readers.
    ///
    /// Returns how much memory it takes.
    fn make_visible(
        &self,
        next: &Applied,
        plan: &mut Plan,
        request: Option<(RequestId, Bytes)>,
        checkpoint: Option<CheckpointMark>,
    ) -> MemoryUse {
        let _visibility = self.visibility.lock();
        let mut view = self.view.write();
        let mut dedup = self.dedup.write();
        let request = match (&plan.outcome, request) {
            (Outcome::Applied { version }, Some((id, response))) if !id.is_none() => {
                // The response is a slice of its log entry and would keep all of it in memory.
                let response = Bytes::copy_from_slice(&response);
                let request = AppliedRequest { id, version: *version, response };
                Some((dedup.insert(request.clone()), request))
            }
            _ => None,
        };
        let end = BatchEnd {
            applied: next.clone(),
            dedup_start: dedup.start(),
            dedup_hash: dedup.hash(),
            dedup_next: dedup.next_number(),
        };
        drop(dedup);
        let changes = std::mem::take(&mut plan.changes);
        if let Some(undo) = &mut view.undo {
            changes.iter().for_each(|change| undo.record(&change.key, change.before.as_ref()));
        }
        view.memtable.add(AppliedEntry { changes, request, end, checkpoint })
    }
}

/// Checks that entries follow the applied ones without a gap.
fn check_order(applied: &Applied, entries: &[ApplyEntry]) -> Result<(), StorageError> {
    let mut last = applied.log_id.map(|id| id.index);
    for entry in entries {
        let index = entry.log_id.index;
        if last.is_some_and(|last| index != last + 1) {
            let why = format!("entry {index} does not follow entry {}", last.unwrap_or(0));
            let source = std::io::Error::new(std::io::ErrorKind::InvalidInput, why);
            return Err(StorageError::io("apply", source));
        }
        last = Some(index);
    }
    Ok(())
}

impl EncryptedState for TreeState {
    fn set_observer(&self, observer: Arc<dyn Observer>) {
        *self.shared.observer.write() = Some(observer);
    }

    fn apply(&self, entries: Vec<ApplyEntry>) -> Result<Vec<Outcome>, StorageError> {
        let mut applied = self.shared.applier.lock();
        self.shared.ensure_running()?;
        check_order(&applied, &entries)?;
        let mut outcomes = Vec::with_capacity(entries.len());
        for entry in entries {
            self.shared.signals.wait_for_memory();
            self.shared.ensure_running()?;
            match self.shared.apply_one(&mut applied, entry) {
                Ok(outcome) => outcomes.push(outcome),
                Err(error) => {
                    self.shared.fail(&error);
                    return Err(error);
                }
            }
        }
        Ok(outcomes)
    }

    fn applied(&self) -> Applied {
        self.shared.published.read().clone()
    }

    fn get(&self, key: &RecordKey) -> Result<Option<Record>, StorageError> {
        match self.shared.stop_if_damaged(self.shared.row(&row::record_key(key)))? {
            Some(Row::Record(record)) => Ok(Some(record)),
            Some(Row::Folder(_)) => Err(StorageError::damaged("the key of a record has a folder")),
            None => Ok(None),
        }
    }

    fn children_version(&self, folder: &FolderKey) -> Result<Option<Version>, StorageError> {
        let found = self.shared.stop_if_damaged(self.shared.folder(&row::folder_key(folder)))?;
        Ok(found.map(|folder| folder.version))
    }

    fn children_count(&self, folder: &FolderKey) -> Result<u64, StorageError> {
        let found = self.shared.stop_if_damaged(self.shared.folder(&row::folder_key(folder)))?;
        Ok(found.map_or(0, |folder| folder.children))
    }

    fn children(
        &self,
        folder: &FolderKey,
        after: Option<Child>,
        limit: usize,
    ) -> Result<Vec<Child>, StorageError> {
        self.shared.stop_if_damaged(scan::children(&self.shared, folder, after.as_ref(), limit))
    }

    fn restore_chunks(&self, limit: usize) -> Result<Vec<RecordKey>, StorageError> {
        self.shared.stop_if_damaged(scan::restore_chunks(&self.shared, limit))
    }

    fn validate(&self, checks: &[Check]) -> Result<bool, StorageError> {
        let _visibility = self.shared.visibility.lock();
        Ok(self.shared.stop_if_damaged(apply::first_failed_check(&*self.shared, checks))?.is_none())
    }

    fn request(&self, id: RequestId) -> Option<(Version, Bytes)> {
        self.shared.dedup.read().find(id).map(|r| (r.version, r.response.clone()))
    }

    fn oldest_request_index(&self) -> u64 {
        self.shared.dedup.read().oldest_index()
    }

    fn flushed(&self) -> Option<LogId> {
        self.shared.signals.flushed()
    }

    fn flush(&self, done: Done) {
        let index = self.shared.published.read().log_id.map(|id| id.index);
        self.shared.signals.request_flush(index, done);
    }

    fn digest_at(&self, index: u64) -> Option<[u8; 32]> {
        self.shared.flushed.lock().digest_at(index)
    }

    fn newest_checkpoint(&self) -> Option<(u64, [u8; 32])> {
        *self.shared.digest.read()
    }

    fn snapshot(&self) -> Result<StateSnapshot, StorageError> {
        StateSnapshot::begin(&self.shared)
    }

    fn begin_install(&self, manifest: Manifest) -> Result<Installer, StorageError> {
        self.shared.ensure_running()?;
        if self.shared.installing.swap(true, Ordering::AcqRel) {
            return Err(StorageError::busy("another snapshot is being installed"));
        }
        Installer::begin(&self.shared, manifest).inspect_err(|_| {
            self.shared.installing.store(false, Ordering::Release);
        })
    }

    fn failure(&self) -> Option<String> {
        self.shared.failure.lock().clone()
    }
}

impl Drop for TreeState {
    fn drop(&mut self) {
        self.shared.signals.stop();
        if let Some(flusher) = self.flusher.take() {
            // The last owner may be a callback on the flusher thread, which cannot wait for itself.
            if flusher.thread().id() != thread::current().id() {
                // It cannot have panicked: that aborts the process.
                let _ = flusher.join();
            }
        }
    }
}

#[cfg(test)]
#[path = "tree_state_tests.rs"]
mod tests;
