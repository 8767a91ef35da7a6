//! Writes a whole new state into a tree beside the current one, for installed snapshots and
//! restores.

use bytes::Bytes;

use super::{
    directory::{StateDir, TreeHandle},
    row::{self, Row},
    tree::{UNSORTED_TABLES, WriteBatch},
};
use crate::error::StorageError;

/// Bytes of rows per file. They are in memory until the file is written.
const FILE_BYTES: usize = 16 * 1024 * 1024;

/// Loads a whole new state into a tree of its own. Dropping it removes the files.
pub(crate) struct BulkLoad {
    dir: StateDir,
    tree: TreeHandle,
    batch: WriteBatch,
    bytes: usize,
}

impl BulkLoad {
    /// Starts a bulk load: creates an empty tree beside the current one.
    ///
    /// # Errors
    /// [`StorageError::Full`] or [`StorageError::Io`].
    pub(crate) fn begin(dir: &StateDir) -> Result<Self, StorageError> {
        Ok(Self { dir: dir.clone(), tree: dir.create_tree()?, batch: WriteBatch::default(), bytes: 0 })
    }

    /// Adds a row to the new tree, and writes a file once 16 MiB are buffered.
    ///
    /// Rows in the order of their keys are the fastest, because their files need no merging.
    ///
    /// # Errors
    /// [`StorageError::Full`] or [`StorageError::Io`]; the load cannot continue.
    pub(crate) fn insert(&mut self, key: Bytes, row: &Row) -> Result<(), StorageError> {
        self.bytes += Row::weight(&key, Some(row));
        self.batch.insert(key.into(), Some(row::encode(row).into()));
        if self.bytes >= FILE_BYTES { self.flush() } else { Ok(()) }
    }

    /// Writes all buffered rows to the disk, so that [`BulkLoad::tree`] can read them.
    ///
    /// # Errors
    /// As [`BulkLoad::insert`].
    pub(crate) fn flush(&mut self) -> Result<(), StorageError> {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.bytes = 0;
        self.tree.commit(std::mem::take(&mut self.batch))?;
        if self.tree.uncompacted_files() < UNSORTED_TABLES.into() { Ok(()) } else { self.tree.merge() }
    }

    /// Returns the new tree, which has all flushed rows.
    pub(crate) fn tree(&self) -> &TreeHandle {
        &self.tree
    }

    /// Writes the remaining rows to the disk and returns the new tree, ready to serve reads.
    ///
    /// # Errors
    /// As [`BulkLoad::insert`].
    pub(crate) fn finish(mut self) -> Result<TreeHandle, StorageError> {
        self.flush()?;
        self.dir.reopen(self.tree)
    }
}
