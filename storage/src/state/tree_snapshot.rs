//! A consistent read of all rows of a tree.
//!
//! The files are read sequentially and bypass the block cache: each row is read once, and would
//! only evict blocks that requests need.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::path::{Path, PathBuf};
use std::vec;

use lsm_tree::table::Scanner;
use lsm_tree::{InternalValue, Table};
use rustix::io::Errno;

use super::tree::{Slice, storage_error};
use crate::{error::StorageError, panics::catch_damage};

/// Point-in-time view of a tree, which is read once and in key order.
///
/// It keeps the files that it still has to read.
pub(crate) struct TreeSnapshot {
    dir: PathBuf,
    heads: BinaryHeap<Head>,
}

impl TreeSnapshot {
    /// Opens a view of the rows whose keys start with one of `areas`.
    ///
    /// `runs` are the sorted runs of files of the tree in `dir`.
    pub(crate) fn new(
        dir: &Path,
        areas: &'static [u8],
        runs: impl Iterator<Item = Vec<Table>>,
    ) -> Result<Self, StorageError> {
        let mut heads = BinaryHeap::new();
        for tables in runs {
            let mut run = Box::new(Run { areas, tables: tables.into_iter(), open: None });
            let first = catch_damage(dir, || run.next().transpose().map_err(|e| read_error(dir, e)))?;
            heads.extend(first.map(|item| Head { item, run }));
        }
        Ok(Self { dir: dir.to_owned(), heads })
    }

    /// Returns the next rows in key order, up to a number of rows or bytes; empty at the end.
    ///
    /// The last row may exceed `max_bytes`.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if a file cannot be read.
    pub(crate) fn next(
        &mut self,
        max_rows: usize,
        max_bytes: usize,
    ) -> Result<Vec<(Slice, Slice)>, StorageError> {
        let heads = &mut self.heads;
        catch_damage(&self.dir, || {
            let (mut rows, mut bytes) = (Vec::with_capacity(max_rows), 0);
            while rows.len() < max_rows && bytes < max_bytes {
                let Some(item) = next_row(heads).map_err(|e| read_error(&self.dir, e))? else { break };
                bytes += item.key.user_key.len() + item.value.len();
                rows.push((item.key.user_key, item.value));
            }
            Ok(rows)
        })
    }
}

fn read_error(dir: &Path, error: lsm_tree::Error) -> StorageError {
    match error {
        // Each run keeps a file open. Too many open files are not damage.
        lsm_tree::Error::Io(e) if matches!(Errno::from_io_error(&e), Some(Errno::MFILE | Errno::NFILE)) => {
            StorageError::busy("the process has too many files open")
        }
        error => storage_error("read", dir, error),
    }
}

/// Returns the next key that is not deleted, in its newest version.
fn next_row(heads: &mut BinaryHeap<Head>) -> lsm_tree::Result<Option<InternalValue>> {
    while let Some(item) = pop(heads)? {
        while heads.peek().is_some_and(|head| head.item.key.user_key == item.key.user_key) {
            pop(heads)?;
        }
        if !item.key.is_tombstone() {
            return Ok(Some(item));
        }
    }
    Ok(None)
}

/// Removes and returns the first item of all runs.
fn pop(heads: &mut BinaryHeap<Head>) -> lsm_tree::Result<Option<InternalValue>> {
    let Some(mut head) = heads.peek_mut() else { return Ok(None) };
    Ok(Some(match head.run.next().transpose()? {
        Some(next) => std::mem::replace(&mut head.item, next),
        None => PeekMut::pop(head).item,
    }))
}

/// A run and its next item.
///
/// The greatest head is the one whose item comes first, as [`BinaryHeap`] needs it.
struct Head {
    item: InternalValue,
    /// Boxed because the heap moves heads with every item.
    run: Box<Run>,
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        other.item.key.cmp(&self.item.key)
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Head {}

/// Items of files with disjoint and ascending key ranges.
struct Run {
    areas: &'static [u8],
    tables: vec::IntoIter<Table>,
    open: Option<Scanner>,
}

impl Iterator for Run {
    type Item = lsm_tree::Result<InternalValue>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            match self.open.as_mut().and_then(Iterator::next) {
                Some(Ok(item)) if !self.areas.contains(&item.key.user_key[0]) => {}
                Some(item) => return Some(item),
                None => {
                    let areas = self.areas;
                    match self.tables.find(|table| may_contain(table, areas))?.scan() {
                        Ok(scanner) => self.open = Some(scanner),
                        Err(error) => return Some(Err(error)),
                    }
                }
            }
        }
    }
}

fn may_contain(table: &Table, areas: &[u8]) -> bool {
    let range = &table.metadata.key_range;
    areas.iter().any(|area| (range.min()[0]..=range.max()[0]).contains(area))
}
