//! The rows of the state as they were when a snapshot was started.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    disk::datadir::DataDir,
    error::StorageError,
    state::{
        directory::TreeHandle,
        row::{self, Row, RowRef},
        shared::{SharedState, UndoLog},
        tree::Slice,
        tree_snapshot::TreeSnapshot,
    },
};

/// Limits of the rows that are read at a time. A step fits into the processor's cache.
const STEP_ROWS: usize = 256;
const STEP_BYTES: usize = 256 * 1024;

/// All rows of the state as they were when a snapshot was started.
///
/// They are the rows in the files of the tree some time later. Those that changed in between are
/// taken from the undo log. Later changes affect neither.
pub(super) struct SnapshotRows {
    tree_rows: TreeSnapshot,
    undo: UndoLog,
    /// Keeps the files of the tree, and the lock of the data directory.
    _tree: Arc<TreeHandle>,
    _dir: DataDir,
}

impl SnapshotRows {
    /// Opens the rows of the state for a snapshot, and ends its undo log.
    ///
    /// Everything up to the start of the snapshot must be on the disk.
    ///
    /// # Errors
    /// [`StorageError::Busy`] if too much has changed since, or another state has replaced this
    /// one.
    pub(crate) fn take(shared: &SharedState) -> Result<Self, StorageError> {
        let tree = Arc::clone(&shared.view.read().tree);
        // In this order, so that every change that is already in the files is in the undo log.
        let tree_rows = tree.snapshot()?;
        let undo = shared.view.write().undo.take().filter(|undo| !undo.overflowed);
        Ok(Self { tree_rows, undo: undo.ok_or_else(outdated_error)?, _tree: tree, _dir: shared.dir.clone() })
    }

    /// Calls `consume` with all rows in key order, up to 256 at a time.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if a row cannot be read, and those of `consume`.
    pub(crate) fn for_each(
        self,
        mut consume: impl FnMut(Vec<(Slice, StoredRow)>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let Self { mut tree_rows, undo, _tree, _dir } = self;
        let mut undo = undo.into_rows().peekable();
        let undone = |(key, row): (Bytes, Option<Row>)| row.map(|row| (key.into(), StoredRow::Undone(row)));
        loop {
            let step = tree_rows.next(STEP_ROWS, STEP_BYTES)?;
            if step.is_empty() {
                return consume(undo.filter_map(undone).collect());
            }
            let mut rows = Vec::with_capacity(step.len());
            for (key, stored) in step {
                while let Some(removed) = undo.next_if(|(changed, _)| changed[..] < key[..]) {
                    rows.extend(undone(removed));
                }
                match undo.next_if(|(changed, _)| changed[..] == key[..]) {
                    Some(changed) => rows.extend(undone(changed)),
                    None => rows.push((key, StoredRow::Encoded(stored))),
                }
            }
            consume(rows)?;
        }
    }
}

/// A row of a snapshot: from the tree, or from the undo log if it changed after the snapshot began.
///
/// Rows from the tree are decoded by the thread that uses them.
pub(super) enum StoredRow {
    /// Encoded, from the tree.
    Encoded(Slice),
    /// Decoded old value, from the undo log.
    Undone(Row),
}

impl StoredRow {
    /// Decodes the row without copying it.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if it cannot be read.
    pub(crate) fn decode(&self) -> Result<RowRef<'_>, StorageError> {
        match self {
            Self::Encoded(bytes) => row::decode_unverified(bytes),
            Self::Undone(row) => Ok(row.into()),
        }
    }
}

/// Returns the error for a snapshot whose state was replaced or changed too much.
pub(super) fn outdated_error() -> StorageError {
    StorageError::busy("the state was replaced or changed too much before the snapshot could start")
}
