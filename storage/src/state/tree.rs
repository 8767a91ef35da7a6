//! The log-structured merge tree of the state, on top of the crate `lsm-tree`.
//!
//! The tree has no log of its own: what is not in its files yet is in the Raft log.
//! [`Tree::commit`] sorts a batch of changes, writes it to a new file, syncs it, and adds the file
//! to the tree by replacing the library's pointer file atomically. So after a crash the tree is
//! exactly as some commit left it. Files are never modified.
//!
//! The library is used below its documented interface: its memtable is bypassed, because the state
//! has its own, and [`TreeSnapshot`] reads its files directly. Therefore its version is pinned in
//! `Cargo.toml`.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use lsm_tree::compaction::Leveled;
use lsm_tree::config::{
    BloomConstructionPolicy, CompressionPolicy, FilterPolicy, FilterPolicyEntry, PinningPolicy,
};
use lsm_tree::{
    AbstractTree, AnyTree, Cache, CompressionType, Config, Guard, InternalValue, SeqNo,
    SequenceNumberCounter, ValueType,
};

use super::tree_snapshot::TreeSnapshot;
use crate::{
    disk::{files, fsync_failure, sync_meter::SyncMeter},
    error::StorageError,
    panics::catch_damage,
};

/// Bytes of a key or a value, as the library `lsm-tree` stores them.
pub(crate) type Slice = lsm_tree::Slice;

/// Target size of the files in the sorted levels.
const TABLE_BYTES: u64 = 16 * 1024 * 1024;
/// Number of unsorted files (level 0) at which they are compacted into the sorted levels.
///
/// Each compaction rewrites the overlapping part of the next level, so fewer and larger ones write
/// less.
pub(crate) const UNSORTED_TABLES: u8 = 16;
/// Sequence number for reads that see every commit.
const NEWEST: SeqNo = SeqNo::MAX >> 1;
/// The library's directory of sorted files, and its pointer to the current set of them.
const TABLES: &str = "tables";
const POINTER: &str = "current";
/// Maximum number of merges after one flush.
const MERGES: usize = 8;

/// Row changes that are committed together, by key; `None` removes the row.
pub(crate) type WriteBatch = BTreeMap<Slice, Option<Slice>>;

/// What a tree is opened for, which decides how much of its indexes stays in memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Reads, and commits of recent changes.
    Serve,
    /// Commits of a whole new state, most of it already in the order of keys.
    BulkLoad,
}

/// A log-structured merge tree on the disk, which maps keys to values.
pub(crate) struct Tree {
    tree: AnyTree,
    sequence: SequenceNumberCounter,
    dir: PathBuf,
    meter: Arc<SyncMeter>,
    /// The first commit or merge that failed for another reason than a full disk.
    failure: OnceLock<String>,
}

impl Tree {
    /// Opens the tree in a directory, or creates an empty one.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if one of its files is missing or cannot be read.
    pub(crate) fn open(
        dir: &Path,
        cache: &Arc<Cache>,
        meter: &Arc<SyncMeter>,
        purpose: Purpose,
    ) -> Result<Self, StorageError> {
        // Every lookup reads the filters and indexes of all unsorted files, so these stay in memory
        // completely. Those of sorted files are partitioned, and only their upper level stays in
        // memory: otherwise memory would grow by 3 % of the state. Files of a bulk load become
        // sorted files without being rewritten.
        let partitioned = PinningPolicy::new([purpose == Purpose::BulkLoad, true]);
        let sequence = SequenceNumberCounter::default();
        // Sealed data does not compress.
        let uncompressed = CompressionPolicy::all(CompressionType::None);
        let bloom = FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(10.0));
        let config = Config::new(dir, sequence.clone(), SequenceNumberCounter::default())
            .use_cache(Arc::clone(cache))
            .data_block_compression_policy(uncompressed.clone())
            .index_block_compression_policy(uncompressed)
            .filter_block_pinning_policy(PinningPolicy::all(true))
            .index_block_pinning_policy(PinningPolicy::all(true))
            .filter_block_partitioning_policy(partitioned.clone())
            .index_block_partitioning_policy(partitioned)
            .filter_policy(FilterPolicy::all(bloom));
        let tree = catch_damage(dir, || config.open().map_err(|e| open_error(dir, e)))?;
        if let Some(highest) = tree.get_highest_persisted_seqno() {
            sequence.fetch_max(highest + 1);
        }
        let (dir, meter) = (dir.to_owned(), Arc::clone(meter));
        Ok(Self { tree, sequence, dir, meter, failure: OnceLock::new() })
    }

    /// Returns the directory with the files of the tree.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the value of a key; `None` if the tree does not have it.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Slice>, StorageError> {
        catch_damage(&self.dir, || self.tree.get(key, NEWEST).map_err(|e| self.error("read", e)))
    }

    /// Returns the keys in `[from, end)` with their values, as of this call.
    pub(crate) fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = Result<(Bytes, Slice), StorageError>> {
        let empty = end.is_some_and(|end| end <= from);
        let mut items = match end {
            Some(end) if !empty => self.tree.range(from..end, NEWEST, None),
            Some(_) => self.tree.range(from..from, NEWEST, None),
            None => self.tree.range(from.., NEWEST, None),
        };
        let mut next = move || {
            let item = items.next().map(Guard::into_inner).transpose();
            let item = item.map_err(|e| self.error("read", e))?;
            Ok(item.map(|(key, value)| (Bytes::copy_from_slice(&key), value)))
        };
        std::iter::from_fn(move || catch_damage(&self.dir, &mut next).transpose())
    }

    /// Returns a point-in-time view of the rows whose keys start with one of `areas`.
    pub(crate) fn snapshot(&self, areas: &'static [u8]) -> Result<TreeSnapshot, StorageError> {
        let version = self.tree.current_version();
        let runs = version.iter_levels().flat_map(|level| level.iter()).map(|run| run.to_vec());
        TreeSnapshot::new(&self.dir, areas, runs)
    }

    /// Writes a batch to a new file and adds it to the tree, atomically and durably.
    ///
    /// # Errors
    /// [`StorageError::Full`] if there was no room: the tree is unchanged, and the commit can be
    /// repeated. After any other failure every later call fails, because the kernel reports a page
    /// that it could not write only once, drops it, and lets the next sync succeed.
    pub(crate) fn commit(&self, batch: WriteBatch) -> Result<(), StorageError> {
        self.ensure_running()?;
        let sequence = self.sequence.next();
        let changes = batch.into_iter().map(|(key, value)| {
            Ok(match value {
                Some(value) => InternalValue::from_components(key, value, sequence, ValueType::Value),
                None => InternalValue::new_tombstone(key, sequence),
            })
        });
        let first_table = self.tree.next_table_id();
        let write = || {
            let _lock = self.tree.get_flush_lock();
            match self.tree.flush_to_tables(changes)? {
                Some((tables, _)) => self.tree.register_tables(&tables, None, None, &[], self.sequence.get()),
                None => Ok(()),
            }
        };
        self.meter
            .timed(|| catch_damage(&self.dir, || write().map_err(|e| self.error("sync", e))))
            .inspect_err(|error| self.handle_failure(error, first_table))
    }

    /// Returns the number of files that are not compacted into the sorted levels yet.
    pub(crate) fn uncompacted_files(&self) -> usize {
        self.tree.level_table_count(0).unwrap_or(0)
    }

    /// Compacts the tree while it has too many unsorted files. Does not block reads or commits.
    ///
    /// # Errors
    /// [`StorageError::Full`] if there was no room: the tree is unchanged, and later calls may
    /// succeed.
    pub(crate) fn merge(&self) -> Result<(), StorageError> {
        let strategy =
            Leveled::default().with_l0_threshold(UNSORTED_TABLES).with_table_target_size(TABLE_BYTES);
        let strategy = Arc::new(strategy);
        for _ in 0..MERGES {
            let (before, first_table) = (self.tree.current_version().id(), self.tree.next_table_id());
            let merged = catch_damage(&self.dir, || {
                // The merged tree gets the next sequence number. With this watermark the library
                // deletes the merged files now and not after the next commit.
                let merged = self.tree.compact(strategy.clone(), self.sequence.get() + 1);
                merged.map_err(|e| self.error("merge", e))
            });
            merged.inspect_err(|error| self.handle_failure(error, first_table))?;
            if self.tree.current_version().id() == before {
                break;
            }
        }
        Ok(())
    }

    /// Stops the tree after an error, unless the disk was only full and the tree is unchanged.
    ///
    /// If the disk was only full, removes the unfinished files. Their numbers start at `first_table`.
    fn handle_failure(&self, error: &StorageError, first_table: u64) {
        let version = self.tree.current_version();
        // The pointer file starts with the number of the version that a restart would open.
        let pointer = fs::read(self.dir.join(POINTER));
        let unchanged = pointer.is_ok_and(|bytes| bytes.starts_with(&version.id().to_le_bytes()));
        if !matches!(error, StorageError::Full { .. }) || !unchanged {
            // Only the first failure is kept.
            let _ = self.failure.set(error.to_string());
            let state = self.dir.parent().unwrap_or(&self.dir);
            return fsync_failure::mark(state.parent().unwrap_or(state));
        }
        let used: HashSet<u64> = version.iter_tables().map(|table| table.id()).collect();
        for table in (first_table..self.tree.next_table_id()).filter(|table| !used.contains(table)) {
            match fs::remove_file(self.dir.join(TABLES).join(table.to_string())) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => {
                    tracing::warn!(%error, table, "cannot remove an unfinished file of the state; the next start removes it");
                }
                _ => {}
            }
        }
    }

    fn ensure_running(&self) -> Result<(), StorageError> {
        match self.failure.get() {
            Some(first) => Err(StorageError::Stopped { first: first.clone() }),
            None => Ok(()),
        }
    }

    fn error(&self, context: &str, source: lsm_tree::Error) -> StorageError {
        storage_error(context, &self.dir, source)
    }
}

/// Translates an error of opening a tree: a missing file is damage then.
fn open_error(dir: &Path, source: lsm_tree::Error) -> StorageError {
    match source {
        lsm_tree::Error::Io(e) if e.kind() == io::ErrorKind::NotFound => {
            StorageError::damaged(format!("a file of the tree in {} is missing", dir.display()))
        }
        // The library seeks to a position before the start of a truncated file.
        lsm_tree::Error::Io(e) if e.kind() == io::ErrorKind::InvalidInput => {
            StorageError::damaged(format!("a file of the tree in {} is truncated", dir.display()))
        }
        other => storage_error("open", dir, other),
    }
}

/// Converts an error of the library `lsm-tree`: a full disk, an I/O error, or damage.
pub(crate) fn storage_error(context: &str, dir: &Path, source: lsm_tree::Error) -> StorageError {
    use io::ErrorKind::{InvalidData, UnexpectedEof};
    match source {
        lsm_tree::Error::Io(e) if files::is_full(&e) => {
            let free_bytes = files::free_bytes(dir).unwrap_or(0);
            StorageError::Full { path: dir.to_owned(), free_bytes }
        }
        lsm_tree::Error::Io(e) if !matches!(e.kind(), InvalidData | UnexpectedEof) => {
            StorageError::io(format!("{context} {}", dir.display()), e)
        }
        other => StorageError::damaged(format!("{context} {}: {other}", dir.display())),
    }
}

/// Deletes the directory of a tree with all its files.
pub(crate) fn remove(dir: &Path) -> Result<(), StorageError> {
    fs::remove_dir_all(dir).map_err(|e| StorageError::io(format!("remove {}", dir.display()), e))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Commits files of 5,000 rows each and merges them. Returns the bytes of filters and indexes
    /// in memory before and after, the latter in a tree that was opened again.
    fn pinned_bytes(purpose: Purpose, key: impl Fn(u64, u64) -> u64) -> (usize, usize) {
        let dir = tempfile::tempdir().expect("tempdir");
        let cache = Arc::new(Cache::with_capacity_bytes(1 << 20));
        let open = |purpose| Tree::open(dir.path(), &cache, &Arc::default(), purpose).expect("good");
        let pinned = |tree: &Tree| tree.tree.pinned_block_index_size() + tree.tree.pinned_filter_size();
        let tree = open(purpose);
        for file in 0..u64::from(UNSORTED_TABLES) {
            let row = |n| (key(file, n).to_be_bytes().into(), Some([7; 100].into()));
            tree.commit((0..5_000).map(row).collect()).expect("room");
        }
        let before = pinned(&tree);
        tree.merge().expect("room");
        assert_eq!(tree.uncompacted_files(), 0);
        drop(tree);
        let tree = open(Purpose::Serve);
        assert_eq!(tree.get(&77_777u64.to_be_bytes()).expect("read").expect("there")[..], [7; 100]);
        assert_eq!(tree.get(&80_000u64.to_be_bytes()).expect("read"), None);
        (before, pinned(&tree))
    }

    #[test]
    fn filters_and_indexes_of_sorted_files_mostly_stay_on_disk() {
        let (unsorted, sorted) =
            pinned_bytes(Purpose::Serve, |file, n| n * u64::from(UNSORTED_TABLES) + file);
        assert!(sorted * 10 < unsorted, "{sorted} bytes, and {unsorted} before");
        let (_, bulk_loaded) = pinned_bytes(Purpose::BulkLoad, |file, n| file * 5_000 + n);
        assert!(bulk_loaded * 10 < unsorted, "{bulk_loaded} bytes after a bulk load, and {unsorted} before");
    }
}
