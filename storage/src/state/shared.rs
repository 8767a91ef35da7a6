//! The parts of the state that callers, the flusher, snapshots and installers share.
//!
//! Locks are taken in this order: applier, flushed, visibility, view, dedup; then the signals and
//! single values. A change of the state as a whole needs the applier's lock: apply, the start of a
//! snapshot, the end of an install. Readers never wait for it. To read several rows as of one
//! moment they hold `visibility`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::{
    Applied, Observer,
    apply::Rows,
    digest::{RowSum, digest},
    directory::{OpenedState, RequestRows, StateDir, StateMeta, TreeHandle},
    flusher::{FlushSignals, FlushedState},
    memtable::{BatchEnd, ChangedRow, Memtable, MemtableBatch},
    request_dedup::RequestDedup,
    row::Row,
    tree::WriteBatch,
};
use crate::{cache::Cache, disk::datadir::DataDir, error::StorageError};

/// Size of the row cache.
const ROW_CACHE_BYTES: usize = 12 * 1024 * 1024;
/// Larger rows are not cached. Each write checks the row of the mount table, so that must fit.
const MAX_CACHED_ROW_BYTES: usize = 512 * 1024;
/// Larger rows are cached only when they are read.
const MAX_CACHED_NEW_ROW_BYTES: usize = 16 * 1024;
/// Maximum size of the undo log of a snapshot that waits for the flusher.
const UNDO_BYTES: usize = 64 * 1024 * 1024;

/// Function that returns the highest log index that is on the disk.
pub(crate) type DurableLog = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The state in memory and on the disk, shared by callers, the flusher and snapshots.
pub(crate) struct SharedState {
    pub dir: DataDir,
    pub trees: StateDir,
    /// Progress of apply. Holding the lock makes the caller the only one who applies.
    pub applier: Mutex<Applied>,
    /// Digest and metadata of the state on the disk.
    ///
    /// Holding the lock makes the caller the only writer of the tree.
    pub flushed: Mutex<FlushedState>,
    /// Lock that makes the changes of a log entry visible at once.
    ///
    /// Readers who need several rows as of one moment hold it, too.
    pub visibility: Mutex<()>,
    pub view: RwLock<ReadView>,
    /// Rows of the current tree that were read recently; `None` for keys that it does not have.
    cache: Cache<Bytes, Option<Row>>,
    pub dedup: RwLock<RequestDedup>,
    /// Progress that callers see: everything up to here is visible, and the observer knows it.
    pub published: RwLock<Applied>,
    pub signals: FlushSignals,
    /// Index and digest of the newest checkpoint on the disk.
    pub digest: RwLock<Option<(u64, [u8; 32])>>,
    pub observer: RwLock<Option<Arc<dyn Observer>>>,
    pub durable_log: RwLock<Option<DurableLog>>,
    /// Whether a snapshot is being started.
    pub snapshot_starting: AtomicBool,
    /// Whether a snapshot is being installed.
    pub installing: AtomicBool,
    /// The first failure, after which nothing changes any more.
    pub failure: Mutex<Option<String>>,
}

/// What readers see: rows in the memtable, and below them the tree.
pub(crate) struct ReadView {
    pub memtable: Memtable,
    pub tree: Arc<TreeHandle>,
    /// Number of commits to the tree.
    ///
    /// A row that was read from the tree may only be cached if there was none since.
    pub commits: u64,
    /// The undo log of the snapshot that is being started.
    pub undo: Option<UndoLog>,
}

/// Old values of the rows that changed since a snapshot was started.
pub(crate) struct UndoLog {
    rows: BTreeMap<Bytes, Option<Row>>,
    bytes: usize,
    /// Whether the log was over its limit.
    ///
    /// The rows are gone then, and the snapshot must be abandoned.
    pub overflowed: bool,
}

impl UndoLog {
    /// Creates an empty undo log.
    pub(crate) fn new() -> Self {
        Self { rows: BTreeMap::new(), bytes: 0, overflowed: false }
    }

    /// Records the old value of a row, unless the log already has an older one.
    pub(crate) fn record(&mut self, key: &[u8], before: Option<&Row>) {
        if self.overflowed || self.rows.contains_key(key) {
            return;
        }
        self.bytes += Row::weight(key, before);
        self.rows.insert(Bytes::copy_from_slice(key), before.map(Row::to_owned_memory));
        if self.bytes > UNDO_BYTES {
            self.overflowed = true;
            self.rows.clear();
        }
    }

    /// Returns the old values of the changed rows in key order; `None` for new rows.
    pub(crate) fn into_rows(self) -> impl Iterator<Item = (Bytes, Option<Row>)> {
        self.rows.into_iter()
    }
}

/// A complete state from a snapshot or restore, which is about to replace the current one.
///
/// All its rows are in `tree`. Its metadata and applied requests are not.
pub(crate) struct NewState {
    pub tree: Arc<TreeHandle>,
    pub sum: RowSum,
    pub dedup: RequestDedup,
    pub applied: Applied,
}

impl SharedState {
    /// Creates the shared state from what was found on the disk.
    pub(crate) fn new(dir: &DataDir, trees: StateDir, opened: OpenedState) -> Self {
        let OpenedState { tree, meta, dedup, request_rows } = opened;
        let applied = meta.end.applied.clone();
        let checkpoint = meta.checkpoints.back().copied();
        let view = ReadView { memtable: Memtable::default(), tree, commits: 0, undo: None };
        Self {
            dir: dir.clone(),
            trees,
            signals: FlushSignals::new(applied.log_id),
            applier: Mutex::new(applied.clone()),
            published: RwLock::new(applied),
            flushed: Mutex::new(FlushedState { meta, request_rows }),
            visibility: Mutex::default(),
            view: RwLock::new(view),
            cache: Cache::new(ROW_CACHE_BYTES),
            dedup: RwLock::new(dedup),
            digest: RwLock::new(checkpoint),
            observer: RwLock::default(),
            durable_log: RwLock::default(),
            snapshot_starting: AtomicBool::new(false),
            installing: AtomicBool::new(false),
            failure: Mutex::default(),
        }
    }

    /// Returns an error if an earlier failure has stopped the state.
    pub(crate) fn ensure_running(&self) -> Result<(), StorageError> {
        match &*self.failure.lock() {
            Some(first) => Err(StorageError::Stopped { first: first.clone() }),
            None => Ok(()),
        }
    }

    /// Stops the state after a failure and wakes all waiting callers.
    pub(crate) fn fail(&self, error: &StorageError) {
        {
            let mut failure = self.failure.lock();
            if failure.is_some() {
                return;
            }
            tracing::error!(%error, "the state stops after a failure");
            metrics::counter!("keystead_storage_state_failures_total").increment(1);
            *failure = Some(error.to_string());
        }
        self.signals.fail(error);
    }

    /// Stops the state if a read found damage, because more of the disk may be damaged.
    pub(crate) fn stop_if_damaged<T>(&self, read: Result<T, StorageError>) -> Result<T, StorageError> {
        if let Err(error) = &read
            && error.is_damage()
        {
            self.fail(error);
        }
        read
    }

    /// Moves the rows of a flushed batch to the row cache, because new rows are often read soon.
    ///
    /// The caller holds the view's lock and removes the same rows from the memtable.
    pub(crate) fn cache_flushed(&self, view: &mut ReadView, batch: &MemtableBatch) {
        view.commits += 1;
        for (key, ChangedRow { row, .. }) in &batch.rows {
            let bytes = Row::weight(key, row.as_ref());
            match row.as_ref().filter(|_| bytes <= MAX_CACHED_NEW_ROW_BYTES) {
                Some(row) => self.cache.insert(key.clone(), Some(row.to_owned_memory()), bytes),
                None => self.cache.remove(key),
            }
        }
    }

    /// Returns the highest log index that is on the disk.
    ///
    /// Without a log it returns the highest possible index.
    pub(crate) fn durable_log(&self) -> u64 {
        let durable = self.durable_log.read().clone();
        durable.map_or(u64::MAX, |durable| durable())
    }

    /// Returns the observer of state changes, if one is set.
    pub(crate) fn observer(&self) -> Option<Arc<dyn Observer>> {
        self.observer.read().clone()
    }

    /// Replaces the whole state with that of a snapshot or restore.
    ///
    /// The caller holds the applier's lock.
    ///
    /// # Errors
    /// [`StorageError::Full`] if there was no room: nothing was changed. After any other error the
    /// caller must stop the state, because the next start may open either one.
    pub(crate) fn replace(&self, new: NewState) -> Result<(), StorageError> {
        let NewState { tree, sum, dedup, applied } = new;
        let mut flushed = self.flushed.lock();
        let end = BatchEnd {
            applied: applied.clone(),
            dedup_start: dedup.start(),
            dedup_hash: dedup.hash(),
            dedup_next: dedup.next_number(),
        };
        let digest = digest(&sum.lanes, &dedup.hash(), &applied);
        let checkpoint = (applied.log_id.map_or(0, |id| id.index), digest);
        let meta = StateMeta { end, sum, checkpoints: [checkpoint].into() };
        let requests: Vec<_> = (dedup.start().first..).zip(dedup.requests().iter().cloned()).collect();
        let (mut batch, mut request_rows) = (WriteBatch::default(), RequestRows::default());
        meta.add_to(&mut batch, &requests, &mut request_rows);
        tree.commit(batch)?;
        let old = Arc::clone(&self.view.read().tree);
        self.trees.set_current(&old, &tree)?;
        *flushed = FlushedState { meta, request_rows };
        {
            let _visibility = self.visibility.lock();
            let mut view = self.view.write();
            // Without its undo log, a snapshot of the old state is abandoned.
            *view = ReadView { memtable: Memtable::default(), tree, commits: view.commits + 1, undo: None };
            self.cache.clear();
            *self.dedup.write() = dedup;
        }
        *self.digest.write() = Some(checkpoint);
        drop(flushed);
        if let Some(observer) = self.observer() {
            observer.replaced(&applied);
        }
        *self.published.write() = applied.clone();
        self.signals.state_replaced(applied.log_id);
        Ok(())
    }
}

#[cfg(test)]
impl SharedState {
    /// Returns the cached row; `Some(None)` if there is no such row, `None` if it is not cached.
    pub(crate) fn cached(&self, key: &[u8]) -> Option<Option<Row>> {
        self.cache.get(key)
    }
}

impl Rows for SharedState {
    fn row(&self, key: &[u8]) -> Result<Option<Row>, StorageError> {
        let (tree, commits) = {
            let view = self.view.read();
            if let Some(row) = view.memtable.get(key) {
                return Ok(row.cloned());
            }
            if let Some(row) = self.cache.get(key) {
                return Ok(row);
            }
            (Arc::clone(&view.tree), view.commits)
        };
        let row = tree.row(key)?;
        let bytes = Row::weight(key, row.as_ref());
        if bytes <= MAX_CACHED_ROW_BYTES {
            // The lock keeps the flusher from committing between the comparison and the insertion.
            let view = self.view.read();
            if view.commits == commits {
                self.cache.insert(Bytes::copy_from_slice(key), row.clone(), bytes);
            }
        }
        Ok(row)
    }
}
