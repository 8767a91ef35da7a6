//! The directory of the state: a tree per installed snapshot or restore, and a pointer to the
//! current one.

use std::collections::VecDeque;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lsm_tree::Cache;

use super::{
    AppliedFields,
    digest::{LtHash, RowSum},
    memtable::BatchEnd,
    request_dedup::{AppliedRequest, DedupStart, RequestDedup},
    row::{self, Row},
    tree::{self, Purpose, Slice, Tree, WriteBatch},
    tree_snapshot::TreeSnapshot,
};
use crate::{
    codec,
    disk::{files, space, sync_meter::SyncMeter},
    error::StorageError,
    snapshot::RowTotals,
};

/// Size of the block cache.
///
/// The memtable and the row cache answer most reads, and the kernel caches the files.
const BLOCK_CACHE_BYTES: u64 = 8 * 1024 * 1024;
/// Format of the pointer and of the metadata.
const FORMAT: u8 = 3;
const POINTER: &str = "current";
const METADATA: &[u8] = b"m";
const REQUESTS: u8 = b'w';
/// Applied requests share a row up to this size. A larger request has a row of its own.
const REQUEST_ROW_BYTES: usize = 64 * 1024;
/// How long a start reads rows to find damage early.
///
/// The comparison with the digest after the unseal reads all.
const CHECK_TIME: Duration = Duration::from_millis(300);

/// The directory of the state, with one tree per installed snapshot or restore.
#[derive(Clone)]
pub(crate) struct StateDir {
    dir: PathBuf,
    cache: Arc<Cache>,
    meter: Arc<SyncMeter>,
    /// Number of the next tree. Numbers are not reused.
    next_number: Arc<AtomicU64>,
}

/// A tree with the rows of a state. The files of a replaced tree are removed with its last reader.
pub(crate) struct TreeHandle {
    tree: Tree,
    number: u64,
    remove_on_drop: AtomicBool,
}

/// Applied log entry, row totals and checkpoint digests of the state, stored as one row.
#[derive(Clone, Default)]
pub(crate) struct StateMeta {
    pub end: BatchEnd,
    pub sum: RowSum,
    /// Index and digest of the newest checkpoints, oldest first.
    pub checkpoints: VecDeque<(u64, [u8; 32])>,
}

/// Numbers of the first request in each stored row of applied requests.
pub(crate) type RequestRows = VecDeque<u64>;

/// The state as it was found on the disk at the start.
pub(crate) struct OpenedState {
    pub tree: Arc<TreeHandle>,
    pub meta: StateMeta,
    pub dedup: RequestDedup,
    pub request_rows: RequestRows,
}

type StoredMeta = (AppliedFields, (DedupStart, [u8; 32], u64), (Vec<u8>, RowTotals), Vec<(u64, [u8; 32])>);

impl StateDir {
    /// Opens the current tree of the state, or creates an empty one.
    pub(crate) fn open(dir: &Path) -> Result<(Self, OpenedState), StorageError> {
        space::check_room_to_open(dir)?;
        let cache = Arc::new(Cache::with_capacity_bytes(BLOCK_CACHE_BYTES));
        let dir = Self { dir: dir.to_owned(), cache, meter: Arc::default(), next_number: Arc::default() };
        let current = dir.current()?;
        if current.is_none() {
            dir.check_unfinished_creation()?;
        }
        dir.next_number.store(current.unwrap_or(1) + 1, Ordering::Relaxed);
        dir.remove_all_but(current)?;
        let opened = match current {
            Some(number) => dir.load(number)?,
            None => dir.create()?,
        };
        Ok((dir, opened))
    }

    /// Returns the meter that counts and times the syncs of all trees.
    pub(crate) fn meter(&self) -> &Arc<SyncMeter> {
        &self.meter
    }

    /// Creates an empty tree for a bulk load, beside the current one.
    pub(crate) fn create_tree(&self) -> Result<TreeHandle, StorageError> {
        self.open_new(self.next_number.fetch_add(1, Ordering::Relaxed), Purpose::BulkLoad)
    }

    /// Opens a bulk-loaded tree again, with the settings for serving reads.
    pub(crate) fn reopen(&self, loaded: TreeHandle) -> Result<TreeHandle, StorageError> {
        let number = loaded.number;
        loaded.remove_on_drop.store(false, Ordering::Release);
        drop(loaded);
        self.open_new(number, Purpose::Serve)
    }

    /// Opens a tree whose files are removed unless it becomes the current one.
    fn open_new(&self, number: u64, purpose: Purpose) -> Result<TreeHandle, StorageError> {
        let tree = self.open_tree(number, purpose).inspect_err(|_| {
            // If this fails too, the next start removes the directory.
            drop(fs::remove_dir_all(self.tree_dir(number)));
        })?;
        tree.remove_on_drop.store(true, Ordering::Release);
        Ok(tree)
    }

    /// Makes `new` the current tree in place of `old`, atomically and durably.
    ///
    /// `new` must be on the disk.
    ///
    /// # Errors
    /// [`StorageError::Full`] if there was no room for the pointer: `old` stays the current tree.
    /// After any other error the pointer may name either tree.
    pub(crate) fn set_current(&self, old: &TreeHandle, new: &TreeHandle) -> Result<(), StorageError> {
        // Before the pointer is written: if that fails, both trees must stay for the next start.
        new.remove_on_drop.store(false, Ordering::Release);
        self.write_pointer(new.number).inspect_err(|error| {
            let unchanged = matches!(error, StorageError::Full { .. });
            new.remove_on_drop.store(unchanged, Ordering::Release);
        })?;
        old.remove_on_drop.store(true, Ordering::Release);
        Ok(())
    }

    fn current(&self) -> Result<Option<u64>, StorageError> {
        let bytes = files::read_bounded(&self.dir.join(POINTER), 64)?;
        bytes.map(|bytes| codec::decode("pointer to the state", FORMAT, &bytes)).transpose()
    }

    fn write_pointer(&self, number: u64) -> Result<(), StorageError> {
        files::write_file_durably(&self.dir.join(POINTER), &codec::encode(FORMAT, &number), 0o600)
    }

    fn tree_dir(&self, number: u64) -> PathBuf {
        self.dir.join(number.to_string())
    }

    /// Numbers of the trees in the directory.
    fn tree_numbers(&self) -> Result<Vec<u64>, StorageError> {
        let context = |e| StorageError::io(format!("read {}", self.dir.display()), e);
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.dir).map_err(context)? {
            let name = entry.map_err(context)?.file_name();
            numbers.extend(name.to_str().and_then(|name| name.parse::<u64>().ok()));
        }
        Ok(numbers)
    }

    /// Checks that a directory without a pointer has at most an empty first tree.
    ///
    /// A crash leaves that when it interrupts the creation of the state.
    fn check_unfinished_creation(&self) -> Result<(), StorageError> {
        let is_used = |number| {
            let meta = self.open_tree(number, Purpose::Serve).and_then(|tree| tree.meta());
            meta.is_ok_and(|meta| meta.end.applied.log_id.is_some())
        };
        if self.tree_numbers()?.iter().any(|number| *number != 1 || is_used(*number)) {
            let what =
                format!("{} is missing, so the current state is unknown", self.dir.join(POINTER).display());
            return Err(StorageError::damaged(what));
        }
        Ok(())
    }

    /// Removes trees that a crash left behind: unfinished or replaced ones.
    fn remove_all_but(&self, current: Option<u64>) -> Result<(), StorageError> {
        let others = self.tree_numbers()?.into_iter().filter(|number| Some(*number) != current);
        others.map(|number| self.tree_dir(number)).try_for_each(|dir| tree::remove(&dir))
    }

    fn open_tree(&self, number: u64, purpose: Purpose) -> Result<TreeHandle, StorageError> {
        let tree = Tree::open(&self.tree_dir(number), &self.cache, &self.meter, purpose)?;
        Ok(TreeHandle { tree, number, remove_on_drop: AtomicBool::new(false) })
    }

    fn create(&self) -> Result<OpenedState, StorageError> {
        let tree = self.open_tree(1, Purpose::Serve)?;
        let mut meta = StateMeta::default();
        meta.end.applied.generation = 1;
        tree.commit([(METADATA.into(), Some(meta.encode().into()))].into())?;
        self.write_pointer(1)?;
        let (dedup, request_rows) = (RequestDedup::default(), RequestRows::default());
        Ok(OpenedState { tree: Arc::new(tree), meta, dedup, request_rows })
    }

    fn load(&self, number: u64) -> Result<OpenedState, StorageError> {
        let dir = self.tree_dir(number);
        if !dir.is_dir() {
            return Err(StorageError::damaged(format!("the tree in {} is missing", dir.display())));
        }
        let tree = self.open_tree(number, Purpose::Serve)?;
        let meta = tree.meta()?;
        let (dedup, request_rows) = tree.load_requests(&meta.end)?;
        tree.check_rows()?;
        Ok(OpenedState { tree: Arc::new(tree), meta, dedup, request_rows })
    }
}

impl Drop for TreeHandle {
    fn drop(&mut self) {
        if *self.remove_on_drop.get_mut()
            && let Err(error) = tree::remove(self.tree.dir())
        {
            tracing::warn!(%error, "cannot remove the files of a replaced state; the next start removes them");
        }
    }
}

impl TreeHandle {
    /// Returns the row that is stored under a tree key.
    pub(crate) fn row(&self, key: &[u8]) -> Result<Option<Row>, StorageError> {
        self.tree.get(key)?.map(|bytes| row::decode(&bytes)).transpose()
    }

    /// Returns the stored rows with keys in `[from, end)`, still encoded.
    pub(crate) fn range(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
    ) -> impl Iterator<Item = Result<(Bytes, Slice), StorageError>> {
        self.tree.range(from, end)
    }

    /// Returns a point-in-time view of all records and folders in the tree.
    pub(crate) fn snapshot(&self) -> Result<TreeSnapshot, StorageError> {
        self.tree.snapshot(&row::DATA_AREAS)
    }

    /// Writes row changes to the tree, durably and atomically; see [`Tree::commit`].
    pub(crate) fn commit(&self, batch: WriteBatch) -> Result<(), StorageError> {
        self.tree.commit(batch)
    }

    /// Compacts the tree if it has too many files; see [`Tree::merge`].
    pub(crate) fn merge(&self) -> Result<(), StorageError> {
        self.tree.merge()
    }

    /// Returns the number of files that are not compacted yet.
    pub(crate) fn uncompacted_files(&self) -> usize {
        self.tree.uncompacted_files()
    }

    fn meta(&self) -> Result<StateMeta, StorageError> {
        let bytes = self.tree.get(METADATA)?;
        let bytes = bytes.ok_or_else(|| StorageError::damaged("the metadata of the state is missing"))?;
        let (applied, (dedup_start, dedup_hash, dedup_next), (lanes, totals), checkpoints): StoredMeta =
            codec::decode("metadata of the state", FORMAT, &bytes)?;
        let lanes = LtHash::from_bytes(&lanes)
            .ok_or_else(|| StorageError::damaged("the digest of the state has the wrong length"))?;
        let end =
            BatchEnd { applied: applied.into(), dedup_start: dedup_start.check()?, dedup_hash, dedup_next };
        Ok(StateMeta { end, sum: RowSum { lanes, totals }, checkpoints: checkpoints.into() })
    }

    /// Reads rows for [`CHECK_TIME`] and verifies their checksums.
    fn check_rows(&self) -> Result<(), StorageError> {
        let began = Instant::now();
        for area in row::DATA_AREAS {
            for (number, item) in self.range(&[area], Some(&[area + 1])).enumerate() {
                if number % 1_024 == 1_023 && began.elapsed() >= CHECK_TIME {
                    return Ok(());
                }
                row::decode(&item?.1)?;
            }
        }
        Ok(())
    }

    fn load_requests(&self, end: &BatchEnd) -> Result<(RequestDedup, RequestRows), StorageError> {
        let mut dedup = RequestDedup::starting_at(end.dedup_start);
        let mut rows = RequestRows::default();
        for item in self.range(&[REQUESTS], Some(&[REQUESTS + 1])) {
            let (key, value) = item?;
            let (first, mut requests) = decode_request_row(&key, &value)?;
            rows.push_back(first);
            let mut number = first;
            while !requests.is_empty() {
                let request = AppliedRequest::decode(&mut requests)
                    .ok_or_else(|| StorageError::damaged("an applied request in the state is truncated"))?;
                // The oldest row also has requests that are evicted already.
                if number >= end.dedup_start.first {
                    dedup.insert(request);
                }
                number += 1;
            }
        }
        dedup.verify(&end.dedup_hash, end.dedup_next)?;
        Ok((dedup, rows))
    }
}

impl StateMeta {
    fn encode(&self) -> Vec<u8> {
        let end = &self.end;
        let stored: StoredMeta = (
            end.applied.fields(),
            (end.dedup_start, end.dedup_hash, end.dedup_next),
            (self.sum.lanes.to_bytes(), self.sum.totals),
            self.checkpoints.iter().copied().collect(),
        );
        codec::encode(FORMAT, &stored)
    }

    /// Adds this metadata and the newly applied requests to a batch of changes to the state tree.
    ///
    /// `requests` have consecutive numbers. `request_rows` lists the rows that store applied
    /// requests. Rows in which all requests are evicted are removed.
    pub(crate) fn add_to(
        &self,
        batch: &mut WriteBatch,
        requests: &[(u64, AppliedRequest)],
        request_rows: &mut RequestRows,
    ) {
        for (first, value) in encode_requests(requests) {
            request_rows.push_back(first);
            batch.insert(request_row_key(first), Some(value.into()));
        }
        while request_rows.get(1).is_some_and(|next| *next <= self.end.dedup_start.first) {
            batch.extend(request_rows.pop_front().map(|first| (request_row_key(first), None)));
        }
        batch.insert(METADATA.into(), Some(self.encode().into()));
    }
}

/// Packs numbered requests into rows: number of the first one, and their encodings with a CRC32.
fn encode_requests(requests: &[(u64, AppliedRequest)]) -> Vec<(u64, Vec<u8>)> {
    let mut rows: Vec<(u64, Vec<u8>)> = Vec::new();
    for (number, request) in requests {
        let fits = |row: &(u64, Vec<u8>)| row.1.len() + request.encoded_bytes() <= REQUEST_ROW_BYTES;
        if !rows.last().is_some_and(fits) {
            rows.push((*number, Vec::new()));
        }
        let (_, row) = rows.last_mut().expect("a row was just added if there was none");
        request.encode(row);
    }
    for (_, row) in &mut rows {
        let crc = crc32fast::hash(row);
        row.extend_from_slice(&crc.to_be_bytes());
    }
    rows
}

fn request_row_key(first: u64) -> Slice {
    let mut key = vec![REQUESTS];
    key.extend_from_slice(&first.to_be_bytes());
    key.into()
}

fn decode_request_row(key: &[u8], value: &[u8]) -> Result<(u64, Bytes), StorageError> {
    let bad = || StorageError::damaged("a row of applied requests cannot be read");
    let first = key.get(1..).and_then(|b| b.try_into().ok()).map(u64::from_be_bytes).ok_or_else(bad)?;
    DedupStart { first, ..DedupStart::default() }.check()?;
    let (requests, crc) = value.split_last_chunk::<4>().ok_or_else(bad)?;
    if crc32fast::hash(requests) != u32::from_be_bytes(*crc) {
        return Err(bad());
    }
    Ok((first, Bytes::copy_from_slice(requests)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{RequestId, Version};

    #[test]
    fn requests_share_rows_and_a_large_one_has_its_own() {
        let request = |number: u64, bytes: usize| {
            let response = vec![number as u8; bytes].into();
            (
                number,
                AppliedRequest { id: RequestId([number as u8; 16]), version: Version::default(), response },
            )
        };
        let requests = [request(7, 10), request(8, 20), request(9, 2 * REQUEST_ROW_BYTES), request(10, 0)];
        let rows = encode_requests(&requests);
        assert_eq!(rows.iter().map(|(first, _)| *first).collect::<Vec<_>>(), [7, 9, 10]);
        let mut decoded = Vec::new();
        for (first, value) in rows {
            let (number, mut bytes) = decode_request_row(&request_row_key(first), &value).expect("good");
            let requests = std::iter::from_fn(|| AppliedRequest::decode(&mut bytes));
            decoded.extend((number..).zip(requests));
        }
        assert_eq!(decoded, requests);
    }
}
