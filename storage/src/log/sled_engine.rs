//! The engine `sled`: each segment is a tree in one sled database.
//!
//! A tree has the bytes of its segment in chunks. The key of a chunk is its offset. sled recovers
//! to a prefix of what was written, so after a crash the chunks at the end may be missing, like the
//! end of a torn write to a file.
//!
//! sled 0.34 keeps data safe only under these rules, found in tests with power cuts and full disks:
//!
//! - `flush` is not an `fsync` on Linux. So there is no flusher thread, and each flush is followed
//!   by an `fdatasync` through a file handle of our own.
//! - Values of large leaves go to files that are never synced. Chunks of 64 KiB in database
//!   segments of 8 MiB stay below that size.
//! - A tree is not created atomically with its first chunk. So an empty newest tree is no segment.
//! - Damage is a panic. It is caught and becomes an error.
//! - A failed write does not wake the threads that wait for it. [`FailureWatch`] does.
//! - After a failed write sled writes nothing more. If the disk was full, the database is opened
//!   again as soon as there is room.
//! - The file of parameters is never synced, and the database does not open without it.
//! - While sled opens a database, it syncs a new snapshot file, renames it, and overwrites segments
//!   that only the old snapshot needs. It does not sync the rename. So a complete snapshot file is
//!   kept under its first name, too, which ext4, XFS and Btrfs make durable with the file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, RwLock};

use crate::{
    disk::{files, fsync_failure, space, sync_meter::SyncMeter},
    error::StorageError,
    log::engine::LogEngine,
    panics::{abort_on_panic, catch_damage, catch_panic},
};

/// Maximum size of a chunk.
const CHUNK_BYTES: usize = 64 * 1024;
/// Size of sled's own segments. It cannot be changed once a database exists.
const DATABASE_SEGMENT_BYTES: usize = 8 * 1024 * 1024;
/// The newest entries are in memory outside of sled, so its own cache is of little use.
const CACHE_BYTES: u64 = 8 * 1024 * 1024;
const TREE_PREFIX: &str = "segment-";
/// The file with sled's parameters: their text and its CRC32.
const PARAMETERS: &str = "conf";
/// The file with which the engine tests whether a full disk has room again.
const ROOM_TEST: &str = "room-test";
/// How long sled's threads may keep the file after a database was closed in this process.
const RELEASE_WAIT: Duration = Duration::from_secs(10);
/// How soon the waiting threads learn of a failed write.
const FAILURE_INTERVAL: Duration = Duration::from_millis(100);

/// The log engine that stores segments in the embedded database sled.
pub(crate) struct SledEngine {
    dir: PathBuf,
    /// `None` if the database could not be opened again after a full disk.
    segments: RwLock<Option<Segments>>,
    /// Whether a write has found the disk full since the database was opened.
    was_full: Mutex<bool>,
    meter: Arc<SyncMeter>,
}

/// An open database and the trees of its segments.
struct Segments {
    // Dropped before the database.
    trees: RwLock<BTreeMap<u64, sled::Tree>>,
    database: Database,
}

impl SledEngine {
    /// Opens or creates the sled database of the log in a directory.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if sled cannot read it.
    pub(crate) fn open(dir: &Path) -> Result<Self, StorageError> {
        let segments = RwLock::new(Some(Segments::open(dir)?));
        Ok(Self { dir: dir.to_owned(), segments, was_full: Mutex::new(false), meter: Arc::default() })
    }

    /// Calls `work` with the open database.
    fn with<T>(&self, work: impl FnOnce(&Segments) -> Result<T, StorageError>) -> Result<T, StorageError> {
        match &*self.segments.read() {
            Some(segments) => work(segments),
            None => Err(files::write_error(&self.dir, io::ErrorKind::StorageFull.into())),
        }
    }

    /// Calls `work`, which changes the database. It can be repeated after [`StorageError::Full`].
    fn change(&self, work: impl FnOnce(&Segments) -> Result<(), StorageError>) -> Result<(), StorageError> {
        self.meter.watched(|| self.reopen_if_full())?;
        let result = self.with(work);
        if matches!(result, Err(StorageError::Full { .. })) {
            *self.was_full.lock() = true;
        }
        result
    }

    /// Opens the database again after a full disk. [`StorageError::Full`] while there is no room.
    fn reopen_if_full(&self) -> Result<(), StorageError> {
        let mut was_full = self.was_full.lock();
        if !*was_full {
            return Ok(());
        }
        space::check_room_to_open(&self.dir)?;
        // Write a test file, because a disk quota can refuse writes despite free space.
        let path = self.dir.join(ROOM_TEST);
        let written = File::create(&path).and_then(|mut file| file.write_all(&vec![0; CHUNK_BYTES]));
        written.and(fs::remove_file(&path)).map_err(|e| files::write_error(&path, e))?;
        let mut segments = self.segments.write();
        if let Some(old) = &*segments {
            // Only the old file handle knows if the kernel has dropped pages.
            old.database.sync_file()?;
        }
        *segments = None;
        *segments = Some(Segments::open(&self.dir)?);
        *was_full = false;
        tracing::info!(path = %self.dir.display(), "the disk has room again; the log was opened again");
        Ok(())
    }

    /// Returns up to `length` bytes of a segment; `None` if it was removed.
    ///
    /// After a failed write, sled cannot read all of its data. This then waits for room on the disk.
    fn read_up_to(&self, segment: u64, offset: u64, length: usize) -> Result<Option<Bytes>, StorageError> {
        let read = |segments: &Segments| {
            let trees = segments.trees.read();
            let Some(tree) = trees.get(&segment) else { return Ok(None) };
            let read = catch_damage(&self.dir, || segments.read_tree(tree, offset, length));
            read.map(|bytes| Some(bytes.into()))
        };
        let mut result = self.with(read);
        while matches!(result, Err(StorageError::Full { .. })) {
            *self.was_full.lock() = true;
            thread::sleep(FAILURE_INTERVAL);
            result = self.reopen_if_full().and_then(|()| self.with(read));
        }
        result
    }
}

impl Segments {
    fn open(dir: &Path) -> Result<Self, StorageError> {
        space::check_room_to_open(dir)?;
        let database = Database::open(dir)?;
        let trees = catch_damage(dir, || {
            let mut trees = BTreeMap::new();
            for name in database.db().tree_names() {
                let name = String::from_utf8_lossy(&name);
                if let Some(segment) = name.strip_prefix(TREE_PREFIX).and_then(|number| number.parse().ok()) {
                    trees.insert(segment, database.tree(segment)?);
                }
            }
            // A crash can leave a new tree without its header. The next `create` uses that tree.
            if let Some(newest) = trees.last_entry()
                && newest.get().first().map_err(|e| database.error("read", e))?.is_none()
            {
                newest.remove();
            }
            Ok(trees)
        })?;
        Ok(Self { trees: RwLock::new(trees), database })
    }

    /// Returns the tree of a segment that was created or read before.
    fn tree(&self, segment: u64) -> Result<sled::Tree, StorageError> {
        let tree = self.trees.read().get(&segment).cloned();
        tree.ok_or_else(|| StorageError::damaged(format!("segment {segment} of the log is missing")))
    }

    /// Writes bytes to a tree, which has `end` bytes, and syncs them.
    ///
    /// A repeated call replaces the chunks of the first one, because they have the same offsets.
    fn write(&self, tree: &sled::Tree, end: u64, bytes: &[u8]) -> Result<(), StorageError> {
        for (offset, chunk) in (end..).step_by(CHUNK_BYTES).zip(bytes.chunks(CHUNK_BYTES)) {
            tree.insert(offset.to_be_bytes(), chunk).map_err(|e| self.database.error("write", e))?;
        }
        self.database.sync()
    }

    /// Removes the bytes of a tree after `end`.
    fn truncate(&self, tree: &sled::Tree, end: u64) -> Result<(), StorageError> {
        let error = |e| self.database.error("truncate", e);
        // From the end, so that an interrupted removal leaves no gap.
        for chunk in tree.range(end.to_be_bytes()..).rev() {
            tree.remove(chunk.map_err(error)?.0).map_err(error)?;
        }
        if let Some((key, value)) = tree.last().map_err(error)? {
            let kept = parse_offset(&key).and_then(|offset| usize::try_from(end - offset).ok());
            if let Some(kept) = kept.and_then(|kept| value.get(..kept)) {
                tree.insert(key, kept).map_err(error)?;
            }
        }
        Ok(())
    }

    /// Returns the bytes of a tree from `offset` on, up to `length`, or up to the first gap.
    fn read_tree(&self, tree: &sled::Tree, offset: u64, length: usize) -> Result<Vec<u8>, StorageError> {
        let error = |e| self.database.error("read", e);
        let first = tree.get_lt((offset + 1).to_be_bytes()).map_err(error)?;
        let Some(mut next) = first.as_ref().and_then(|(key, _)| parse_offset(key)) else {
            return Ok(Vec::new());
        };
        let skipped = usize::try_from(offset - next).expect("a segment fits into memory");
        let mut bytes = Vec::new();
        for chunk in tree.range(next.to_be_bytes()..) {
            let (key, value) = chunk.map_err(error)?;
            if parse_offset(&key) != Some(next) || bytes.len() >= length.saturating_add(skipped) {
                break;
            }
            next += value.len() as u64;
            bytes.extend_from_slice(&value);
        }
        bytes.drain(..skipped.min(bytes.len()));
        bytes.truncate(length);
        Ok(bytes)
    }
}

fn parse_offset(key: &[u8]) -> Option<u64> {
    key.try_into().ok().map(u64::from_be_bytes)
}

impl LogEngine for SledEngine {
    fn meter(&self) -> &Arc<SyncMeter> {
        &self.meter
    }

    fn segments(&self) -> Vec<u64> {
        let segments = self.segments.read();
        segments.as_ref().map(|segments| segments.trees.read().keys().copied().collect()).unwrap_or_default()
    }

    fn path(&self, _segment: u64) -> PathBuf {
        self.dir.join("db")
    }

    fn read_all(&self, segment: u64) -> Result<Bytes, StorageError> {
        Ok(self.read_up_to(segment, 0, usize::MAX)?.unwrap_or_default())
    }

    fn read(&self, segment: u64, offset: u64, length: usize) -> Result<Option<Bytes>, StorageError> {
        let read = self.read_up_to(segment, offset, length)?;
        match read.as_ref().is_some_and(|bytes| bytes.len() < length) {
            true => Err(StorageError::damaged(format!("segment {segment} of the log is truncated"))),
            false => Ok(read),
        }
    }

    fn resume(&self, segment: u64, end: u64, torn: bool) -> Result<(), StorageError> {
        self.change(|segments| {
            if torn {
                segments.truncate(&segments.tree(segment)?, end)?;
            }
            self.meter.timed(|| segments.database.sync())
        })
    }

    fn create(&self, segment: u64, header: &[u8]) -> Result<(), StorageError> {
        self.change(|segments| {
            let tree = self.meter.watched(|| segments.database.tree(segment))?;
            self.meter.timed(|| segments.write(&tree, 0, header))?;
            segments.trees.write().insert(segment, tree);
            Ok(())
        })
    }

    fn append(&self, segment: u64, end: u64, bytes: &[u8]) -> Result<(), StorageError> {
        self.change(|segments| {
            let tree = segments.tree(segment)?;
            // sled may write while a chunk is inserted.
            self.meter.timed(|| segments.write(&tree, end, bytes))
        })
    }

    fn remove_before(&self, segment: u64, _keep_spares: bool) -> Result<(), StorageError> {
        let removed = self.change(|Segments { trees, database }| {
            // No reader uses a tree while it is dropped.
            let mut trees = trees.write();
            while let Some(oldest) = trees.first_entry().filter(|oldest| *oldest.key() < segment) {
                let dropped = self.meter.watched(|| database.db().drop_tree(tree_name(*oldest.key())));
                dropped.map_err(|e| database.error("remove a segment from", e))?;
                oldest.remove();
            }
            Ok(())
        });
        match removed {
            // sled needs room even to remove a tree. The next purge tries again.
            Err(StorageError::Full { .. }) => Ok(()),
            other => other,
        }
    }
}

fn tree_name(segment: u64) -> String {
    format!("{TREE_PREFIX}{segment:020}")
}

/// A sled database, and a file handle of our own to sync it.
///
/// Dropped after all of its trees, because sled syncs when the last one is closed, and may panic
/// then.
struct Database {
    /// `None` only while it is dropped.
    db: Option<sled::Db>,
    /// `None` only while it is dropped.
    failure_watch: Option<FailureWatch>,
    file: File,
    dir: PathBuf,
}

impl Database {
    fn open(dir: &Path) -> Result<Self, StorageError> {
        remove_leftovers(dir).map_err(|e| StorageError::io(format!("read {}", dir.display()), e))?;
        let config = sled::Config::new()
            .path(dir)
            .segment_size(DATABASE_SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None);
        // sled may write a snapshot file that refers to data which a killed process did not sync.
        match File::open(dir.join("db")) {
            Ok(file) => {
                file.sync_data()
                    .map_err(|e| StorageError::io(format!("sync {}", dir.join("db").display()), e))?;
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(StorageError::io(format!("open {}", dir.join("db").display()), e)),
        }
        let db = catch_damage(dir, || open_when_released(&config, dir))?;
        let failure_watch = Some(FailureWatch::start(&db)?);
        let path = dir.join("db");
        let file = File::open(&path).map_err(|e| StorageError::io(format!("open {}", path.display()), e))?;
        let database = Self { db: Some(db), failure_watch, file, dir: dir.to_owned() };
        let synced = File::open(dir.join(PARAMETERS)).and_then(|file| file.sync_all());
        synced.map_err(|e| StorageError::io(format!("sync {}", dir.join(PARAMETERS).display()), e))?;
        database.sync()?;
        files::sync_dir(dir)?;
        Ok(database)
    }

    fn db(&self) -> &sled::Db {
        self.db.as_ref().expect("it is there until it is dropped")
    }

    fn path(&self) -> PathBuf {
        self.dir.join("db")
    }

    fn tree(&self, segment: u64) -> Result<sled::Tree, StorageError> {
        self.db().open_tree(tree_name(segment)).map_err(|e| self.error("open a segment in", e))
    }

    /// Brings everything that was written to the disk.
    fn sync(&self) -> Result<(), StorageError> {
        match self.db().flush().map_err(|e| self.error("write", e)) {
            Ok(_) => self.sync_file(),
            Err(full @ StorageError::Full { .. }) => Err(full),
            Err(error) => Err(self.failed_sync(error)),
        }
    }

    fn sync_file(&self) -> Result<(), StorageError> {
        let synced = self.file.sync_data();
        synced.map_err(|e| self.failed_sync(StorageError::io(format!("sync {}", self.path().display()), e)))
    }

    /// Records a failed sync for the next start, and returns its error.
    fn failed_sync(&self, error: StorageError) -> StorageError {
        fsync_failure::mark(self.dir.parent().unwrap_or(&self.dir));
        error
    }

    fn error(&self, step: &str, error: sled::Error) -> StorageError {
        sled_error(&self.dir, step, error)
    }
}

fn sled_error(dir: &Path, step: &str, error: sled::Error) -> StorageError {
    let path = dir.join("db");
    match error {
        sled::Error::Io(e) if files::is_full(&e) => files::write_error(&path, e),
        sled::Error::Io(e) => StorageError::io(format!("{step} {}", path.display()), e),
        error => StorageError::damaged(format!("{}: {error}", path.display())),
    }
}

impl Drop for Database {
    /// Nothing that was acknowledged depends on the writes of sled when it is closed.
    fn drop(&mut self) {
        let db = self.db.take();
        // Flush while the failure watch still runs, so that closing the database cannot hang.
        let flushed = catch_panic(|| db.as_ref().map(|db| db.flush()));
        self.failure_watch = None;
        if !matches!(flushed, Ok(None | Some(Ok(_)))) | catch_panic(|| drop(db)).is_err() {
            tracing::error!(path = %self.path().display(), "the log could not be synced when it was closed");
        }
    }
}

/// Opens the database. If it was open in this process, waits until sled's threads have released it.
/// Other processes are excluded by the lock of the data directory.
fn open_when_released(config: &sled::Config, dir: &Path) -> Result<sled::Db, StorageError> {
    let deadline = Instant::now() + RELEASE_WAIT;
    loop {
        match config.open() {
            Err(sled::Error::Io(e)) if e.to_string().contains("could not acquire lock") => {
                if Instant::now() > deadline {
                    return Err(StorageError::InUse { path: dir.to_owned() });
                }
                thread::sleep(Duration::from_millis(2));
            }
            result => return result.map_err(|e| sled_error(dir, "open", e)),
        }
    }
}

/// Removes files that an interrupted run left and that sled would report as damage.
fn remove_leftovers(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        let unfinished_snapshot = name.starts_with("snap.")
            && (entry.metadata()?.len() == 0
                || name.ends_with(".generating") && !snapshot_is_complete(&entry.path())?);
        // sled writes missing parameters again, and ours are always the same.
        let incomplete_parameters = name == PARAMETERS && !parameters_are_complete(&entry.path())?;
        if unfinished_snapshot || incomplete_parameters || name == ROOM_TEST {
            tracing::warn!(file = %entry.path().display(), "removing an incomplete file of an interrupted run");
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn parameters_are_complete(path: &Path) -> io::Result<bool> {
    let bytes = fs::read(path)?;
    Ok(bytes.split_last_chunk().is_some_and(|(text, crc)| crc_matches(text, crc)))
}

/// Between the data and the checksum, a snapshot file has the length of the data in 8 bytes.
fn snapshot_is_complete(path: &Path) -> io::Result<bool> {
    let bytes = fs::read(path)?;
    let (rest, crc) = bytes.split_last_chunk().unwrap_or((&[], &[0; 4]));
    Ok(rest.split_last_chunk::<8>().is_some_and(|(data, _)| crc_matches(data, crc)))
}

fn crc_matches(data: &[u8], crc: &[u8; 4]) -> bool {
    crc32fast::hash(data).to_le_bytes() == *crc
}

/// A thread that wakes the threads that wait for a failed write of sled.
///
/// When a write fails, sled records the error but wakes nobody, so a failed write would look like a
/// disk that hangs.
struct FailureWatch {
    stop: Arc<(Mutex<bool>, Condvar)>,
    thread: Option<JoinHandle<()>>,
}

impl FailureWatch {
    fn start(db: &sled::Db) -> Result<Self, StorageError> {
        let stop = Arc::<(Mutex<bool>, Condvar)>::default();
        let (db, stopped) = (db.clone(), Arc::clone(&stop));
        let thread = thread::Builder::new()
            .name("sled-failures".to_owned())
            .spawn(move || abort_on_panic("sled-failures", || watch_failures(&db, &stopped)))
            .map_err(|e| StorageError::io("start the thread that watches sled", e))?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

fn watch_failures(db: &sled::Db, (stop, changed): &(Mutex<bool>, Condvar)) {
    let mut stopped = stop.lock();
    while !*stopped {
        if db.context.global_error().is_err() {
            // Waits for more than sled will ever write. This returns the error, and wakes the
            // others.
            let woken = db.context.pagecache.log.make_stable(i64::MAX);
            debug_assert!(woken.is_err(), "a recorded error stays");
            return;
        }
        changed.wait_for(&mut stopped, FAILURE_INTERVAL);
    }
}

impl Drop for FailureWatch {
    fn drop(&mut self) {
        *self.stop.0.lock() = true;
        self.stop.1.notify_all();
        if let Some(thread) = self.thread.take() {
            // It cannot have panicked: that aborts the process.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> SledEngine {
        SledEngine::open(dir).expect("opens")
    }

    #[test]
    fn bytes_are_read_across_chunks() {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(dir.path());
        let bytes: Vec<u8> = (0..200_000_u32).map(|n| (n / 7) as u8).collect();
        engine.create(1, &bytes[..10]).expect("created");
        engine.append(1, 10, &bytes[10..150_000]).expect("appended");
        engine.append(1, 150_000, &bytes[150_000..]).expect("appended");
        for (from, length) in [(0, 5), (9, 2), (10, 65_536), (65_545, 3), (70_000, 130_000), (199_999, 1)] {
            let read = engine.read(1, from as u64, length).expect("read");
            assert_eq!(read.as_deref(), Some(&bytes[from..from + length]), "{length} from {from}");
        }
        assert!(engine.read(1, 199_999, 2).is_err(), "truncated");
        drop(engine);
        assert_eq!(open(dir.path()).read_all(1).expect("read"), bytes);
    }

    #[test]
    fn a_torn_end_is_removed_within_a_chunk() {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(dir.path());
        engine.create(1, b"header").expect("created");
        engine.append(1, 6, &[7; 200_000]).expect("appended");
        engine.resume(1, 70_000, true).expect("cut");
        engine.append(1, 70_000, b"next").expect("appended");
        drop(engine);
        let bytes = open(dir.path()).read_all(1).expect("read");
        assert_eq!((bytes.len(), &bytes[69_999..]), (70_004, &b"\x07next"[..]));
    }

    #[test]
    fn a_read_opens_the_database_again_after_a_full_disk() {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(dir.path());
        engine.create(1, b"header").expect("created");
        *engine.segments.write() = None;
        assert_eq!(engine.read_all(1).expect("read"), &b"header"[..]);
    }

    #[test]
    fn a_segment_does_not_exist_before_its_header() {
        let dir = tempfile::tempdir().expect("tempdir");
        open(dir.path()).create(1, b"header").expect("created");
        open(dir.path()).with(|segments| segments.database.tree(2).map(drop)).expect("an empty tree");
        assert_eq!(open(dir.path()).segments(), [1]);
        open(dir.path()).create(2, b"next").expect("created");
        assert_eq!(open(dir.path()).read_all(2).expect("read"), &b"next"[..]);
    }

    #[test]
    fn a_removed_segment_is_gone() {
        let dir = tempfile::tempdir().expect("tempdir");
        let engine = open(dir.path());
        for segment in 1..=3 {
            engine.create(segment, b"header").expect("created");
        }
        engine.remove_before(3, true).expect("removed");
        assert_eq!((engine.segments(), engine.read(2, 0, 1).expect("read")), (vec![3], None));
        engine.append(3, 6, b"x").expect("appended");
        drop(engine);
        assert_eq!(open(dir.path()).segments(), [3]);
    }

    #[test]
    fn incomplete_files_of_an_interrupted_run_are_removed() {
        let dir = tempfile::tempdir().expect("tempdir");
        open(dir.path()).create(1, b"header").expect("created");
        let path = dir.path().join(PARAMETERS);
        let complete = fs::read(&path).expect("read");
        fs::write(dir.path().join("snap.0000000000000001.generating"), "").expect("write");
        fs::write(dir.path().join("snap.00000000000000ff"), "").expect("write");
        for incomplete in [&complete[..0], &complete[..20], &complete[..complete.len() - 4], &[0; 63]] {
            fs::write(&path, incomplete).expect("write");
            assert_eq!(open(dir.path()).read_all(1).expect("read"), &b"header"[..]);
            assert_eq!(fs::read(&path).expect("read"), complete);
        }
    }

    #[test]
    fn a_complete_snapshot_keeps_its_first_name() {
        let dir = tempfile::tempdir().expect("tempdir");
        open(dir.path()).create(1, b"header").expect("created");
        drop(open(dir.path()));
        let entries = fs::read_dir(dir.path()).expect("read").flatten().map(|entry| entry.path());
        let is_snapshot =
            |path: &PathBuf| path.file_name().is_some_and(|n| n.as_encoded_bytes().starts_with(b"snap."));
        let snapshot =
            entries.into_iter().find(is_snapshot).expect("sled writes one when it opens a database");
        let first_name = snapshot.with_extension("0000000000000100.generating");
        fs::rename(&snapshot, &first_name).expect("renamed");
        remove_leftovers(dir.path()).expect("read");
        assert!(first_name.exists());
        assert_eq!(open(dir.path()).read_all(1).expect("read"), &b"header"[..]);
        let bytes = fs::read(&first_name).expect("read");
        fs::write(&first_name, &bytes[..bytes.len() - 1]).expect("write");
        remove_leftovers(dir.path()).expect("read");
        assert!(!first_name.exists());
    }

    #[test]
    fn a_failure_watch_releases_its_database() {
        let dir = tempfile::tempdir().expect("tempdir");
        let config = sled::Config::new().path(dir.path()).flush_every_ms(None);
        let db = config.open().expect("new");
        let watch = FailureWatch::start(&db).expect("a thread");
        drop(db);
        assert!(config.open().is_err(), "the watch uses it");
        drop(watch);
        drop(open_when_released(&config, dir.path()).expect("released"));
    }
}
