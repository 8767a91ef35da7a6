//! Applying a [`RestoreCommit`]: the records in the chunks of a restore become the state.
//!
//! A new tree is loaded with the records of the chunks and with those that are kept, then with
//! their folders. It replaces the current tree as an installed snapshot does. The result depends
//! only on the state and the log entry, so it is the same on every node. After a crash in between,
//! the old state is still there, and the log has the entry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{Item, Items, restore_chunks::RESTORE_CHUNK_BYTES};
use crate::{
    error::StorageError,
    ids::{LogId, Version},
    keys::{CLEAR, RecordKey, SEALED},
    state::{
        Applied, Outcome, Record,
        apply::{self, Rows as _},
        bulk_load::BulkLoad,
        digest::RowSum,
        directory::TreeHandle,
        folder_rows::FolderRows,
        request_dedup::AppliedRequest,
        row::{self, Row},
        shared::{NewState, SharedState},
        tree::WriteBatch,
    },
    txn::{Command, RestoreCommit, Txn},
};

/// Number of folder rows that are written together.
const FOLDER_ROWS: usize = 20_000;
/// How often a restore checks whether the log has caught up.
const LOG_POLL: Duration = Duration::from_millis(2);

impl SharedState {
    /// Applies a restore commit: replaces the state with the records in the restore's chunks.
    ///
    /// The caller holds the applier's lock. Advances `applied`.
    pub(crate) fn apply_restore(
        &self,
        applied: &mut Applied,
        log_id: LogId,
        command: &Command,
        commit: &RestoreCommit,
    ) -> Result<Outcome, StorageError> {
        if let Some(outcome) = apply::rejection(self, &self.dedup.read(), applied, log_id, command)? {
            return Ok(outcome);
        }
        loop {
            match self.restore(applied, log_id, &command.txn, commit) {
                // The unfinished tree is removed. Start again when there is space for all of it.
                Err(StorageError::Full { .. }) => {
                    let bytes = commit.chunks * RESTORE_CHUNK_BYTES as u64;
                    let space = self.dir.disk().space();
                    space.wait_after_full_disk(bytes, || self.ensure_running().is_err())?;
                }
                result => return result,
            }
        }
    }

    fn restore(
        &self,
        applied: &mut Applied,
        log_id: LogId,
        txn: &Txn,
        commit: &RestoreCommit,
    ) -> Result<Outcome, StorageError> {
        let version = Version { generation: applied.generation + 1, index: log_id.index };
        let Some((tree, sum)) = self.load_restored(commit, version)? else {
            tracing::warn!(
                index = log_id.index,
                "the chunks of a restore do not match its commit; nothing was changed"
            );
            return Ok(Outcome::Conflict { check: txn.checks.len() });
        };
        let mut dedup = self.dedup.read().clone();
        if !txn.request_id.is_none() {
            let response = Bytes::copy_from_slice(&txn.response);
            dedup.insert(AppliedRequest { id: txn.request_id, version, response });
        }
        let restored = Applied { generation: version.generation, ..applied.clone() };
        self.wait_for_log(log_id.index)?;
        self.replace(NewState { tree: Arc::new(tree), sum, dedup, applied: restored.clone() })?;
        *applied = restored;
        Ok(Outcome::Applied { version })
    }

    /// Loads a new tree with the restored records and their folders.
    ///
    /// Returns `None` if the chunks do not match `commit`.
    fn load_restored(
        &self,
        commit: &RestoreCommit,
        version: Version,
    ) -> Result<Option<(TreeHandle, RowSum)>, StorageError> {
        let mut load = BulkLoad::begin(&self.trees)?;
        let Some(records) = self.load_records(commit, version, &mut load)? else { return Ok(None) };
        load.flush()?;
        let Some(sum) = add_folders(load.tree(), version, records)? else { return Ok(None) };
        Ok(Some((load.finish()?, sum)))
    }

    /// Loads the records of all chunks and those that are kept.
    ///
    /// Returns their number, or `None` if the chunks do not match `commit`.
    fn load_records(
        &self,
        commit: &RestoreCommit,
        version: Version,
        load: &mut BulkLoad,
    ) -> Result<Option<u64>, StorageError> {
        let keep: BTreeSet<Vec<u8>> = commit.keep.iter().map(row::record_key).collect();
        let intersect: Vec<Vec<u8>> = commit.intersect.iter().map(row::children_prefix).collect();
        let mut loaded = 0;
        for key in &keep {
            if let Some(row) = self.row(key)? {
                load.insert(Bytes::copy_from_slice(key), &row)?;
                loaded += 1;
            }
        }
        let (mut items, mut hasher, mut records) = (Items::default(), blake3::Hasher::new(), 0_u64);
        for sequence in 0..commit.chunks {
            let chunk = row::record_key(&RecordKey::restore_chunk(commit.restore, sequence));
            let Some(Row::Record(Record { value, .. })) = self.row(&chunk)? else { return Ok(None) };
            hasher.update(&value);
            items.feed(value);
            loop {
                let (key, value) = match items.next() {
                    Ok(Some(Item::Row(key, Row::Record(record)))) => (key, record.value),
                    Ok(None) => break,
                    Ok(Some(_)) | Err(_) => return Ok(None),
                };
                records += 1;
                if keep.contains(key.as_ref()) {
                    continue;
                }
                let row = match intersect.iter().any(|prefix| key.starts_with(prefix)) {
                    false => Some(Row::Record(Record { version, value })),
                    true => self.row(&key)?,
                };
                if let Some(row) = row {
                    load.insert(key, &row)?;
                    loaded += 1;
                }
            }
        }
        let matches =
            items.is_empty() && records == commit.records && *hasher.finalize().as_bytes() == commit.digest;
        Ok(matches.then_some(loaded))
    }

    /// Blocks until the log has an entry on the disk.
    ///
    /// After a crash the state must not be ahead of the log.
    fn wait_for_log(&self, index: u64) -> Result<(), StorageError> {
        while self.durable_log() < index {
            self.ensure_running()?;
            std::thread::sleep(LOG_POLL);
        }
        Ok(())
    }
}

/// Adds the folder rows to a tree that has all records, and returns the sum of all rows.
///
/// Returns `None` if there are not as many records as were loaded: a key came twice, or one is not
/// that of a record.
fn add_folders(tree: &TreeHandle, version: Version, loaded: u64) -> Result<Option<RowSum>, StorageError> {
    let (mut sum, mut folders, mut records) = (RowSum::default(), FolderRows::new(version), 0);
    let mut batch = WriteBatch::default();
    let mut add_rows = |rows: Vec<(Bytes, Row)>, sum: &mut RowSum| {
        for (key, row) in rows {
            sum.add(&key, &row);
            batch.insert(key.into(), Some(row::encode(&row).into()));
        }
        if batch.len() < FOLDER_ROWS { Ok(()) } else { tree.commit(std::mem::take(&mut batch)) }
    };
    for area in [CLEAR, SEALED] {
        for item in tree.range(&[area], Some(&[area + 1])) {
            let (key, stored) = item?;
            sum.add(&key, &row::decode(&stored)?);
            let Ok(record) = row::parse_record_key(&key) else { return Ok(None) };
            records += 1;
            if let Some(folder) = record.parent() {
                folders.add_record(folder);
                add_rows(folders.take_finished(), &mut sum)?;
            }
        }
    }
    add_rows(folders.finish(), &mut sum)?;
    if !batch.is_empty() {
        tree.commit(batch)?;
    }
    Ok((records == loaded).then_some(sum))
}
