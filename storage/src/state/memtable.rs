//! The memtable: rows that were applied and are not in the tree yet.
//!
//! Readers see the newest row of every key. For the flusher the same changes are grouped in
//! batches, with one row per key and batch. A batch consists of whole log entries and is written to
//! the tree atomically.

use std::collections::{BTreeMap, VecDeque, btree_map};
use std::ops::{AddAssign, Bound, SubAssign};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::{
    Applied,
    digest::ExpectedRows,
    request_dedup::{AppliedRequest, DedupStart},
    row::Row,
};
use crate::txn::CheckpointMark;

/// Size in bytes at which a batch is closed.
const BATCH_BYTES: i64 = 1024 * 1024;
/// Number of rows at which a batch is closed.
const BATCH_ROWS: usize = 4_000;

/// Change of one row by a log entry, with the old row.
#[derive(Clone)]
pub(crate) struct RowChange {
    pub key: Bytes,
    /// The new row; `None` removes it.
    pub row: Option<Row>,
    /// The row that is replaced. The digest of the state needs it.
    pub before: Option<Row>,
}

/// Last value of a row that changed in a batch, and its value before the batch.
pub(crate) struct ChangedRow {
    pub row: Option<Row>,
    /// The row before the batch, which is the one in the tree when the batch is written.
    pub before: Option<Row>,
}

/// Applied log position and request deduplication data after the last log entry of a batch.
#[derive(Clone, Default)]
pub(crate) struct BatchEnd {
    pub applied: Applied,
    pub dedup_start: DedupStart,
    /// Running hash over all applied requests.
    pub dedup_hash: [u8; 32],
    /// Number that the next applied request gets.
    pub dedup_next: u64,
}

/// Memory of the rows in the memtable, in bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub(crate) struct MemoryUse {
    /// New rows and requests, which the flusher writes to the disk.
    pub new: i64,
    /// Replaced rows, which are only kept for the digest.
    pub replaced: i64,
}

impl MemoryUse {
    /// Returns the memory of new and replaced rows together, in bytes.
    pub(crate) fn total(self) -> i64 {
        self.new + self.replaced
    }
}

impl AddAssign for MemoryUse {
    fn add_assign(&mut self, other: Self) {
        self.new += other.new;
        self.replaced += other.replaced;
    }
}

impl SubAssign for MemoryUse {
    fn sub_assign(&mut self, other: Self) {
        self.new -= other.new;
        self.replaced -= other.replaced;
    }
}

/// Changes of consecutive log entries, which the flusher writes to the tree atomically.
#[derive(Default)]
pub(crate) struct MemtableBatch {
    number: u64,
    pub rows: BTreeMap<Bytes, ChangedRow>,
    /// Applied requests with their numbers.
    pub requests: Vec<(u64, AppliedRequest)>,
    pub end: BatchEnd,
    pub checkpoint: Option<CheckpointMark>,
    /// Digest and totals of the state after this batch.
    ///
    /// The flusher sets them when it has written the batch.
    pub flushed: OnceLock<ExpectedRows>,
    pub memory: MemoryUse,
    /// Number of log entries in the batch.
    pub entries: usize,
}

impl MemtableBatch {
    /// Returns the index of the last log entry in the batch.
    pub(crate) fn last_index(&self) -> u64 {
        self.end.applied.log_id.map_or(0, |id| id.index)
    }
}

struct Slot {
    row: Option<Row>,
    /// Number of the last batch that changed the row.
    batch: u64,
}

/// Rows that were changed by applied log entries and are not in the tree yet.
#[derive(Default)]
pub(crate) struct Memtable {
    rows: BTreeMap<Bytes, Slot>,
    open: MemtableBatch,
    closed: VecDeque<Arc<MemtableBatch>>,
}

/// Changed rows, request and metadata of one applied log entry.
pub(crate) struct AppliedEntry {
    pub changes: Vec<RowChange>,
    /// The applied request with its number, if it is remembered for deduplication.
    pub request: Option<(u64, AppliedRequest)>,
    pub end: BatchEnd,
    pub checkpoint: Option<CheckpointMark>,
}

impl Memtable {
    /// Returns the changed row of a key; `Some(None)` if it was removed, `None` if it is unchanged.
    ///
    /// Without a change, the tree has the newest row.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<&Row>> {
        self.rows.get(key).map(|slot| slot.row.as_ref())
    }

    /// Returns up to `limit` changed rows with keys in `[from, end)`; `None` for removed rows.
    pub(crate) fn range(&self, from: &[u8], end: Option<&[u8]>, limit: usize) -> Vec<(Bytes, Option<Row>)> {
        if end.is_some_and(|end| end <= from) {
            return Vec::new();
        }
        let bounds = (Bound::Included(from), end.map_or(Bound::Unbounded, Bound::Excluded));
        let rows = self.rows.range::<[u8], _>(bounds);
        rows.take(limit).map(|(key, slot)| (key.clone(), slot.row.clone())).collect()
    }

    /// Adds the changes of an applied log entry. Returns the memory that they take.
    pub(crate) fn add(&mut self, entry: AppliedEntry) -> MemoryUse {
        let AppliedEntry { changes, request, end, checkpoint } = entry;
        if self.open.rows.len() > BATCH_ROWS || self.open.memory.new > BATCH_BYTES {
            self.close_batch();
        }
        let before_entry = self.open.memory;
        for RowChange { key, row, before } in changes {
            self.open.memory.new += Row::weight(&key, row.as_ref()) as i64;
            match self.open.rows.entry(key.clone()) {
                btree_map::Entry::Occupied(mut slot) => {
                    // `before` stays: the tree still has the row from before the batch.
                    let old = std::mem::replace(&mut slot.get_mut().row, row.clone());
                    self.open.memory.new -= Row::weight(&key, old.as_ref()) as i64;
                }
                btree_map::Entry::Vacant(slot) => {
                    if before.is_some() {
                        self.open.memory.replaced += Row::weight(&[], before.as_ref()) as i64;
                    }
                    slot.insert(ChangedRow { row: row.clone(), before });
                }
            }
            self.rows.insert(key, Slot { row, batch: self.open.number });
        }
        if let Some((number, request)) = request {
            self.open.memory.new += (request.encoded_bytes() + 64) as i64;
            self.open.requests.push((number, request));
        }
        self.open.entries += 1;
        self.open.end = end;
        let mut added = self.open.memory;
        added -= before_entry;
        if checkpoint.is_some() {
            self.open.checkpoint = checkpoint;
            self.close_batch();
        }
        added
    }

    /// Closes the batch that new entries are added to, so that it can be flushed.
    pub(crate) fn close_batch(&mut self) {
        if self.open.entries > 0 {
            let next = MemtableBatch { number: self.open.number + 1, ..MemtableBatch::default() };
            self.closed.push_back(Arc::new(std::mem::replace(&mut self.open, next)));
        }
    }

    /// Returns the newest batch that can be flushed.
    pub(crate) fn newest_closed(&self) -> Option<Arc<MemtableBatch>> {
        self.closed.back().cloned()
    }

    /// Returns the index of the last log entry in the oldest batch that can be flushed.
    pub(crate) fn oldest_closed_index(&self) -> Option<u64> {
        self.closed.front().map(|batch| batch.last_index())
    }

    /// Returns the oldest closed batches for one flush: about `bytes`, up to log entry `until`.
    ///
    /// Returns at least one batch if there is one.
    pub(crate) fn flush_group(&self, bytes: i64, until: u64) -> Vec<Arc<MemtableBatch>> {
        let mut room = bytes;
        let mut group: Vec<Arc<MemtableBatch>> = Vec::new();
        for batch in self.closed.iter().take_while(|batch| batch.last_index() <= until) {
            if !group.is_empty() && batch.memory.new > room {
                break;
            }
            room -= batch.memory.new;
            group.push(Arc::clone(batch));
        }
        group
    }

    /// Removes batches that are in the tree now. Returns the memory that they took.
    pub(crate) fn remove_flushed(&mut self, group: &[Arc<MemtableBatch>]) -> MemoryUse {
        let mut freed = MemoryUse::default();
        for batch in group {
            let oldest = self.closed.pop_front();
            debug_assert!(oldest.is_some_and(|oldest| Arc::ptr_eq(&oldest, batch)));
            freed += batch.memory;
            for key in batch.rows.keys() {
                if self.rows.get(key).is_some_and(|slot| slot.batch == batch.number) {
                    self.rows.remove(key);
                }
            }
        }
        freed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        ids::{LogId, Version},
        state::{Record, row::Folder},
    };

    fn entry(index: u64, keys: &[&'static str]) -> AppliedEntry {
        let version = Version { generation: 1, index };
        let row = Row::Folder(Folder { version, children: index });
        let log_id = Some(LogId { term: 1, node: 1, index });
        let change = |key: &&'static str| RowChange {
            key: Bytes::from_static(key.as_bytes()),
            row: Some(row.clone()),
            before: None,
        };
        AppliedEntry {
            changes: keys.iter().map(change).collect(),
            request: None,
            end: BatchEnd { applied: Applied { log_id, ..Applied::default() }, ..BatchEnd::default() },
            checkpoint: None,
        }
    }

    #[test]
    fn a_row_stays_until_its_last_change_is_flushed() {
        let mut memtable = Memtable::default();
        memtable.add(entry(1, &["a", "b"]));
        memtable.close_batch();
        let first = memtable.flush_group(1, 9);
        memtable.add(entry(2, &["b"]));
        memtable.remove_flushed(&first);
        assert!(memtable.get(b"a").is_none());
        assert!(memtable.get(b"b").is_some());
        memtable.close_batch();
        memtable.remove_flushed(&memtable.flush_group(1, 9));
        assert!(memtable.get(b"b").is_none());
    }

    #[test]
    fn a_range_has_each_row_once_and_in_order() {
        let mut memtable = Memtable::default();
        let range = |memtable: &Memtable, from: &str, end: Option<&str>, limit| {
            let rows = memtable.range(from.as_bytes(), end.map(str::as_bytes), limit);
            rows.into_iter().map(|(key, _)| String::from_utf8(key.to_vec()).unwrap()).collect::<String>()
        };
        memtable.add(entry(1, &["d", "b"]));
        memtable.close_batch();
        let first = memtable.flush_group(1, 9);
        memtable.add(entry(2, &["c", "b", "a"]));
        assert_eq!(range(&memtable, "", None, 9), "abcd");
        assert_eq!(range(&memtable, "b", Some("d"), 9), "bc");
        assert_eq!(range(&memtable, "", None, 2), "ab");
        assert_eq!(range(&memtable, "c", Some("b"), 9), "");
        memtable.remove_flushed(&first);
        assert_eq!(range(&memtable, "", None, 9), "abc");
    }

    #[test]
    fn flushing_frees_the_memory_that_entries_took() {
        let value =
            |length| Some(Row::Record(Record { version: Version::default(), value: vec![7; length].into() }));
        let mut memtable = Memtable::default();
        let mut memory = MemoryUse::default();
        for (index, length) in [(1, 10), (2, 50_000), (3, 10), (4, 90_000), (5, 20)] {
            let mut entry = entry(index, &["a"]);
            entry.changes[0].row = value(length);
            entry.changes[0].before = (index > 1).then(|| value(60_000)).flatten();
            memory += memtable.add(entry);
        }
        assert!(memory.total() < 1_000, "{memory:?}");
        memtable.close_batch();
        memory -= memtable.remove_flushed(&memtable.flush_group(1, 9));
        assert_eq!(memory, MemoryUse::default());
    }

    #[test]
    fn a_checkpoint_ends_its_batch() {
        let mut memtable = Memtable::default();
        memtable.add(entry(1, &["a"]));
        memtable.add(AppliedEntry { checkpoint: Some(CheckpointMark::default()), ..entry(2, &["a"]) });
        memtable.add(entry(3, &["a"]));
        memtable.close_batch();
        let batches = memtable.flush_group(i64::MAX, 9);
        assert_eq!(batches.iter().map(|b| b.last_index()).collect::<Vec<_>>(), [2, 3]);
        assert_eq!((batches[0].rows.len(), batches[0].entries), (1, 2));
        assert_eq!(memtable.flush_group(i64::MAX, 2).len(), 1, "entry 3 may not be written yet");
    }
}
