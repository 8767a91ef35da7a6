//! Installs a snapshot: loads its rows into a new tree, verifies them, and replaces the state.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::{
    CHUNK_BYTES, Manifest,
    stream::{Item, Items},
};
use crate::{
    error::StorageError,
    state::{
        Applied,
        bulk_load::BulkLoad,
        digest::{RowSum, digest},
        directory::TreeHandle,
        request_dedup::RequestDedup,
        row::{DATA_AREAS, Row},
        shared::{NewState, SharedState},
    },
};

/// Space for the metadata and the applied requests, which are written last.
const LAST_COMMIT_BYTES: u64 = 16 * 1024 * 1024;

/// Installs a snapshot that arrives in chunks. Dropping it removes what was written.
pub struct Installer {
    shared: Arc<SharedState>,
    manifest: Manifest,
    /// `None` after the last row, or after a failed write.
    load: Option<BulkLoad>,
    /// The new tree, once it has all rows.
    tree: Option<Arc<TreeHandle>>,
    items: Items,
    next_chunk: u64,
    bytes: u64,
    rows: u64,
    sum: RowSum,
    last_key: Vec<u8>,
    dedup: RequestDedup,
}

impl Installer {
    /// Starts to install a snapshot into a new tree, if the disk has enough space for it.
    pub(crate) fn begin(shared: &Arc<SharedState>, manifest: Manifest) -> Result<Self, StorageError> {
        // Merging needs as much again as the rows, and the present state stays until the end.
        let space = shared.dir.disk().space().refresh()?;
        let needed = manifest.bytes.saturating_mul(2).saturating_add(space.watermarks().low_bytes);
        if space.free_bytes < needed {
            return Err(StorageError::Full { path: shared.dir.state_dir(), free_bytes: space.free_bytes });
        }
        let load = BulkLoad::begin(&shared.trees).inspect_err(|error| stop_unless_full(shared, error))?;
        let dedup = RequestDedup::starting_at(manifest.dedup);
        Ok(Self {
            shared: Arc::clone(shared),
            manifest,
            load: Some(load),
            tree: None,
            items: Items::default(),
            next_chunk: 0,
            bytes: 0,
            rows: 0,
            sum: RowSum::default(),
            last_key: Vec::new(),
            dedup,
        })
    }

    /// Returns the number of the next expected chunk, where an interrupted transfer continues.
    pub fn next_chunk(&self) -> u64 {
        self.next_chunk
    }

    /// Returns the manifest of the snapshot that is being installed.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Adds chunk `n` of the snapshot, and writes its rows to the new tree.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if it is not the next one or not part of a snapshot,
    /// [`StorageError::Full`] if there is no room for it: the state is unchanged, and the transfer
    /// must start again. Any other error stops the state.
    pub fn add_chunk(&mut self, n: u64, bytes: &[u8]) -> Result<(), StorageError> {
        self.bytes += bytes.len() as u64;
        let last = n + 1 == self.manifest.chunks;
        if n != self.next_chunk || n >= self.manifest.chunks || (!last && bytes.len() != CHUNK_BYTES) {
            return Err(damaged("a chunk is out of order or has the wrong length"));
        }
        self.next_chunk += 1;
        self.items.feed(Bytes::copy_from_slice(bytes));
        while let Some(item) = self.items.next()? {
            self.rows += 1;
            match item {
                Item::Row(key, row) => self.add_row(key, &row)?,
                Item::Request(request) => {
                    self.dedup.insert(request);
                    // A snapshot has no evicted requests. This also bounds their memory.
                    if self.dedup.start() != self.manifest.dedup {
                        return Err(damaged("it has more requests than a state can remember"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Verifies the complete snapshot, so that [`finish`](Self::finish) cannot reject it any more.
    ///
    /// All rows are on the disk afterwards.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if chunks are missing or do not match the digest of the manifest:
    /// the state is unchanged. Any other error stops the state.
    pub fn check(&mut self) -> Result<(), StorageError> {
        self.verify(&self.manifest.meta)?;
        self.finish_load().map(drop)
    }

    /// Verifies the snapshot and replaces the state with it.
    ///
    /// A snapshot that is not newer than the state changes nothing.
    ///
    /// # Errors
    /// As [`check`](Self::check).
    pub fn finish(mut self) -> Result<(), StorageError> {
        self.check()?;
        let applied = self.manifest.meta.clone();
        let shared = Arc::clone(&self.shared);
        let mut applier = shared.applier.lock();
        shared.ensure_running()?;
        if self.manifest.meta.log_id.map(|id| id.index) <= applier.log_id.map(|id| id.index) {
            tracing::info!("the snapshot is not newer than the state and is ignored");
            return Ok(());
        }
        let tree = self.finish_load()?;
        loop {
            let new = NewState {
                tree: Arc::clone(&tree),
                sum: self.sum.clone(),
                dedup: self.dedup.clone(),
                applied: applied.clone(),
            };
            match shared.replace(new) {
                Ok(()) => {
                    *applier = applied;
                    return Ok(());
                }
                // The sender cannot repeat the transfer now, and little is left to write: wait
                // for space.
                Err(StorageError::Full { .. }) => {
                    let space = shared.dir.disk().space();
                    space.wait_after_full_disk(LAST_COMMIT_BYTES, || shared.ensure_running().is_err())?;
                }
                Err(error) => {
                    shared.fail(&error);
                    return Err(error);
                }
            }
        }
    }

    fn add_row(&mut self, key: Bytes, row: &Row) -> Result<(), StorageError> {
        let is_data = key.first().is_some_and(|area| DATA_AREAS.contains(area));
        if !is_data || key[..] <= self.last_key[..] || !self.dedup.requests().is_empty() {
            return Err(damaged("its rows are out of order"));
        }
        self.sum.add(&key, row);
        self.last_key.clear();
        self.last_key.extend_from_slice(&key);
        let load = self.load.as_mut().ok_or_else(|| damaged("it could not be written"))?;
        load.insert(key, row).inspect_err(|error| {
            self.load = None;
            stop_unless_full(&self.shared, error);
        })
    }

    /// Returns the new tree with all rows on the disk.
    fn finish_load(&mut self) -> Result<Arc<TreeHandle>, StorageError> {
        self.shared.ensure_running()?;
        if let Some(tree) = &self.tree {
            return Ok(Arc::clone(tree));
        }
        let load = self.load.take().ok_or_else(|| damaged("it could not be written"))?;
        let tree = load.finish().inspect_err(|error| stop_unless_full(&self.shared, error))?;
        Ok(Arc::clone(self.tree.insert(Arc::new(tree))))
    }

    fn verify(&self, applied: &Applied) -> Result<(), StorageError> {
        let Manifest { chunks, bytes, rows, digest: expected, .. } = &self.manifest;
        if self.next_chunk != *chunks || self.bytes != *bytes || self.rows != *rows || !self.items.is_empty()
        {
            return Err(damaged("it is incomplete"));
        }
        if digest(&self.sum.lanes, &self.dedup.hash(), applied) != *expected {
            return Err(damaged("its digest is wrong"));
        }
        Ok(())
    }
}

impl Drop for Installer {
    fn drop(&mut self) {
        self.shared.installing.store(false, Ordering::Release);
    }
}

/// Stops the state after a failed write, because it is on the same disk. A full disk stops nothing.
fn stop_unless_full(shared: &SharedState, error: &StorageError) {
    if !matches!(error, StorageError::Full { .. }) {
        shared.fail(error);
    }
}

fn damaged(why: &str) -> StorageError {
    StorageError::Damaged {
        what: format!("the snapshot cannot be installed: {why}"),
        remedy: "nothing was changed; transfer it again".to_owned(),
    }
}
