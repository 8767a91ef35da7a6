//! Free space of the file system with the data directory.
//!
//! There are two watermarks, which depend on the size of the file system. Below the upper one the
//! node is *low*: the cluster rejects writes that need space while a majority of nodes is low, and
//! still serves reads and deletes. Below the lower one the node is *full* and accepts nothing new.
//! A ballast file reserves space that other programs cannot take. It is removed at the lower
//! watermark, so that acknowledged data can still be written.
//!
//! Every writer waits for free space first. If its write then finds the disk full anyway, because
//! of other programs, a quota or missing inodes, it waits and repeats the write from the start.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::files::{self, FileSystem, statvfs};
use crate::{error::StorageError, units};

const MIB: u64 = 1024 * 1024;
/// Time and number of written bytes after which the free space is read again.
const MAX_CHECK_AGE: Duration = Duration::from_millis(20);
const MAX_UNCHECKED_BYTES: u64 = MIB;
/// Interval at which a waiting writer reads the free space.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the disk counts as full after a write failed, whatever the file system reports.
const FULL_AFTER_REFUSAL: Duration = Duration::from_secs(1);
/// How long after a failed write the ballast file is not created again.
const NO_BALLAST_AFTER_REFUSAL: Duration = Duration::from_secs(60);
/// Space that a write needs besides twice its size.
///
/// Twice, because the written data is merged later.
const OVERHEAD_BYTES: u64 = MIB;
/// Name of the ballast file.
const BALLAST: &str = "ballast";

/// How much disk space is left, and which operations are still possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SpaceLevel {
    /// Enough for all operations.
    Ample,
    /// Enough for reads, deletes and operations in progress, but not for growth.
    Low,
    /// Only acknowledged data is still written. Nothing new is accepted.
    Full,
}

/// Free space in bytes below which a file system counts as low or full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermarks {
    /// Free space below which the level is [`SpaceLevel::Low`]: 2 % of the file system.
    ///
    /// It is at least 64 and at most 256 MiB, but never more than a quarter of the file system.
    pub low_bytes: u64,
    /// Free space below which the level is [`SpaceLevel::Full`]: a quarter of `low_bytes`.
    ///
    /// Log and state are not opened then.
    pub full_bytes: u64,
    /// Size of the ballast file: as `full_bytes`, but at most 16 MiB.
    pub ballast_bytes: u64,
}

impl Watermarks {
    /// Returns the watermarks of a file system with this size in bytes.
    pub fn of(total_bytes: u64) -> Self {
        let low_bytes = (total_bytes / 50).clamp(64 * MIB, 256 * MIB).min(total_bytes / 4);
        let full_bytes = low_bytes / 4;
        Self { low_bytes, full_bytes, ballast_bytes: full_bytes.min(16 * MIB) }
    }

    /// Threshold to become ample again.
    ///
    /// It is a quarter above `low_bytes`, so that the level does not flap.
    fn ample_bytes(self) -> u64 {
        self.low_bytes + self.low_bytes / 4
    }

    fn level(self, before: SpaceLevel, free_bytes: u64) -> SpaceLevel {
        let (low, full) = match before {
            SpaceLevel::Ample => (self.low_bytes, self.full_bytes),
            SpaceLevel::Low => (self.ample_bytes(), self.full_bytes),
            SpaceLevel::Full => (self.ample_bytes(), self.full_bytes + self.full_bytes / 2),
        };
        match free_bytes {
            free if free < full => SpaceLevel::Full,
            free if free < low => SpaceLevel::Low,
            _ => SpaceLevel::Ample,
        }
    }
}

/// Free space of the file system at the last check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceStatus {
    /// Free bytes for an unprivileged process.
    pub free_bytes: u64,
    /// Size of the file system in bytes.
    pub total_bytes: u64,
    /// Level that follows from the free space.
    pub level: SpaceLevel,
}

impl SpaceStatus {
    /// Returns the watermarks of this file system.
    pub fn watermarks(&self) -> Watermarks {
        Watermarks::of(self.total_bytes)
    }

    /// Returns how many bytes must be free before a node with a full disk accepts all writes again.
    pub fn required_free_bytes(&self) -> u64 {
        self.watermarks().ample_bytes()
    }
}

type Source = Box<dyn Fn(&Path) -> Result<FileSystem, StorageError> + Send + Sync>;

/// Monitors the free space of a file system, and lets writers wait for it.
pub struct DiskSpace {
    path: PathBuf,
    source: Source,
    last: Mutex<LastCheck>,
    /// Notified after each check.
    checked: Condvar,
    // The last result, readable without a lock while a check hangs.
    free_bytes: AtomicU64,
    total_bytes: AtomicU64,
    level: AtomicU8,
    waiting: AtomicU32,
}

struct LastCheck {
    at: Instant,
    /// Bytes that may be written before the next check.
    budget: u64,
    level: SpaceLevel,
    ballast: Ballast,
    /// When a write failed although there seemed to be space.
    refused: Option<Instant>,
    /// The worst level that was logged since the last ample one.
    logged: SpaceLevel,
}

impl std::fmt::Debug for DiskSpace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DiskSpace({:?})", self.status())
    }
}

impl DiskSpace {
    /// Checks the free space of the file system at `path` for the first time.
    ///
    /// An existing ballast file is used.
    ///
    /// # Errors
    /// [`StorageError::Io`] if the file system does not report its free space.
    pub fn new(path: &Path) -> Result<Self, StorageError> {
        Self::with_source(path, Box::new(statvfs))
    }

    fn with_source(path: &Path, source: Source) -> Result<Self, StorageError> {
        let ballast = Ballast::found(path.join(BALLAST));
        let space = Self {
            path: path.to_owned(),
            source,
            last: Mutex::new(LastCheck {
                at: Instant::now(),
                budget: 0,
                level: SpaceLevel::Ample,
                ballast,
                refused: None,
                logged: SpaceLevel::Ample,
            }),
            checked: Condvar::new(),
            free_bytes: AtomicU64::new(0),
            total_bytes: AtomicU64::new(0),
            level: AtomicU8::new(SpaceLevel::Ample as u8),
            waiting: AtomicU32::new(0),
        };
        space.refresh()?;
        Ok(space)
    }

    /// Returns the result of the last check without accessing the disk.
    pub fn status(&self) -> SpaceStatus {
        let level = match self.level.load(Ordering::Acquire) {
            0 => SpaceLevel::Ample,
            1 => SpaceLevel::Low,
            _ => SpaceLevel::Full,
        };
        SpaceStatus {
            free_bytes: self.free_bytes.load(Ordering::Relaxed),
            total_bytes: self.total_bytes.load(Ordering::Relaxed),
            level,
        }
    }

    /// Whether a writer waits for free disk space.
    pub(crate) fn has_waiting_writers(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Checks the free space now. On a full disk, removes the ballast file to make room.
    ///
    /// # Errors
    /// [`StorageError::Io`] if the file system does not report its free space.
    pub fn refresh(&self) -> Result<SpaceStatus, StorageError> {
        let mut last = self.last.lock();
        self.check(&mut last, 0)?;
        drop(last);
        self.checked.notify_all();
        Ok(self.status())
    }

    /// Creates the ballast file, which reserves space for emergencies, if there is enough space.
    ///
    /// Does nothing if the file system cannot reserve blocks.
    pub(crate) fn create_ballast(&self) {
        let mut last = self.last.lock();
        let marks = Watermarks::of(self.total_bytes.load(Ordering::Relaxed));
        let free = self.free_bytes.load(Ordering::Relaxed);
        let refused = last.refused.is_some_and(|at| at.elapsed() < NO_BALLAST_AFTER_REFUSAL);
        if !refused && last.level == SpaceLevel::Ample && free >= marks.ample_bytes() + marks.ballast_bytes {
            last.ballast.create(marks.ballast_bytes);
        }
    }

    /// Blocks until the disk has room for a write of `bytes`, or until `give_up` returns `true`.
    ///
    /// Returns immediately while the last check leaves no doubt.
    ///
    /// # Errors
    /// [`StorageError::Full`] if `give_up` returns `true` while there is no space. Nothing was
    /// written.
    pub(crate) fn wait_for_space(&self, bytes: u64, give_up: impl Fn() -> bool) -> Result<(), StorageError> {
        let mut last = self.last.lock();
        if last.budget >= bytes && last.at.elapsed() < MAX_CHECK_AGE {
            last.budget -= bytes;
            return Ok(());
        }
        self.wait(last, bytes, None, give_up)
    }

    /// Blocks after a write failed on a full disk, until it can be repeated or `give_up` is true.
    ///
    /// It waits a short time at least. The disk counts as full meanwhile.
    ///
    /// # Errors
    /// As [`DiskSpace::wait_for_space`].
    pub(crate) fn wait_after_full_disk(
        &self,
        bytes: u64,
        give_up: impl Fn() -> bool,
    ) -> Result<(), StorageError> {
        let mut last = self.last.lock();
        let now = Instant::now();
        if last.refused.replace(now).is_none_or(|before| now - before >= FULL_AFTER_REFUSAL) {
            let free_bytes = self.free_bytes.load(Ordering::Relaxed);
            tracing::warn!(
                path = %self.path.display(), free_bytes,
                "a write found the disk full although the file system reports free space; if this continues, check quotas and inodes"
            );
        }
        metrics::counter!("keystead_disk_refused_writes_total").increment(1);
        self.wait(last, bytes, Some(now + RECHECK_INTERVAL), give_up)
    }

    fn wait(
        &self,
        mut last: MutexGuard<'_, LastCheck>,
        bytes: u64,
        not_before: Option<Instant>,
        give_up: impl Fn() -> bool,
    ) -> Result<(), StorageError> {
        let need = bytes.saturating_mul(2) + OVERHEAD_BYTES;
        let mut waiting = None;
        loop {
            // If the free space is unknown, the write itself will find out.
            let free = self.check(&mut last, need).unwrap_or(u64::MAX);
            if free >= need && not_before.is_none_or(|at| Instant::now() >= at) {
                last.budget = (free - need).min(MAX_UNCHECKED_BYTES);
                return Ok(());
            }
            if give_up() {
                return Err(StorageError::Full { path: self.path.clone(), free_bytes: free });
            }
            waiting.get_or_insert_with(|| Waiting::new(&self.waiting));
            self.checked.wait_for(&mut last, RECHECK_INTERVAL);
        }
    }

    /// Checks the free space, for a writer that needs `need` bytes. Returns the free bytes.
    fn check(&self, last: &mut LastCheck, need: u64) -> Result<u64, StorageError> {
        let refused = last.refused.is_some_and(|at| at.elapsed() < FULL_AFTER_REFUSAL);
        let level_of = |free: u64, total: u64, before: SpaceLevel| match refused || free < need {
            true => SpaceLevel::Full,
            false => Watermarks::of(total).level(before, free),
        };
        let (mut free, mut total) = (self.source)(&self.path)?;
        let mut level = level_of(free, total, last.level);
        if level == SpaceLevel::Full && last.ballast.release() {
            tracing::warn!(path = %self.path.display(), free_bytes = free, "the ballast file was removed to make room");
            (free, total) = (self.source)(&self.path)?;
            level = level_of(free, total, last.level.min(SpaceLevel::Low));
        }
        (last.at, last.budget) = (Instant::now(), 0);
        self.free_bytes.store(free, Ordering::Relaxed);
        self.total_bytes.store(total, Ordering::Relaxed);
        self.level.store(level as u8, Ordering::Release);
        self.report(&mut last.logged, SpaceStatus { free_bytes: free, total_bytes: total, level });
        last.level = level;
        Ok(free)
    }

    /// Updates the metrics, and logs when the level gets worse or becomes ample again.
    ///
    /// In between it may change with every write.
    fn report(&self, logged: &mut SpaceLevel, now: SpaceStatus) {
        let flag = |set: bool| if set { 1.0 } else { 0.0 };
        metrics::gauge!("keystead_disk_free_bytes").set(now.free_bytes as f64);
        metrics::gauge!("keystead_disk_total_bytes").set(now.total_bytes as f64);
        metrics::gauge!("keystead_node_disk_low").set(flag(now.level >= SpaceLevel::Low));
        metrics::gauge!("keystead_node_disk_full").set(flag(now.level == SpaceLevel::Full));
        if now.level == *logged || (now.level < *logged && now.level != SpaceLevel::Ample) {
            return;
        }
        *logged = now.level;
        let path = self.path.display();
        let (free, needed) = (units::size(now.free_bytes), units::size(now.required_free_bytes()));
        match now.level {
            SpaceLevel::Ample => tracing::info!(%path, free, "the disk has enough free space again"),
            SpaceLevel::Low => tracing::warn!(
                %path, free, needed,
                "the disk is almost full: free space on this file system or enlarge it; the node then continues by itself"
            ),
            SpaceLevel::Full => tracing::error!(
                %path, free, needed,
                "the disk is full, and this node accepts no new data: free space on this file system or enlarge it; the node then continues by itself"
            ),
        }
    }
}

/// Returns an error if the disk is too full to open the log and the state.
///
/// On a full disk, opening could fail half-way and leave files that look damaged.
pub(crate) fn check_room_to_open(path: &Path) -> Result<(), StorageError> {
    let (free_bytes, total_bytes) = statvfs(path)?;
    if free_bytes < Watermarks::of(total_bytes).full_bytes {
        return Err(StorageError::Full { path: path.to_owned(), free_bytes });
    }
    Ok(())
}

/// Counts a waiting writer while it exists.
struct Waiting<'a>(&'a AtomicU32);

impl<'a> Waiting<'a> {
    fn new(count: &'a AtomicU32) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The ballast file.
struct Ballast {
    path: PathBuf,
    exists: bool,
    /// Whether the file system cannot reserve blocks.
    unsupported: bool,
}

impl Ballast {
    fn found(path: PathBuf) -> Self {
        let exists = path.is_file();
        Self { path, exists, unsupported: false }
    }

    fn create(&mut self, bytes: u64) {
        if self.exists || self.unsupported {
            return;
        }
        match reserve(&self.path, bytes) {
            Ok(()) => self.exists = true,
            // It is tried again later.
            Err(error) if files::is_full(&error) => drop(fs::remove_file(&self.path)),
            Err(error) => {
                tracing::info!(%error, path = %self.path.display(), "the file system cannot reserve space for the ballast file");
                self.unsupported = true;
                self.exists = true;
                self.release();
            }
        }
    }

    /// Removes the file. Returns whether it existed.
    fn release(&mut self) -> bool {
        if !self.exists {
            return false;
        }
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %self.path.display(), "cannot remove the ballast file");
                false
            }
            _ => {
                self.exists = false;
                true
            }
        }
    }
}

fn reserve(path: &Path, bytes: u64) -> io::Result<()> {
    let file: File = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path)?;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes.max(1))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Returns a file system of 256 MiB with this much free space, less the ballast file.
    fn fake(free: &Arc<AtomicU64>, path: &Path) -> DiskSpace {
        let free = free.clone();
        let source = move |path: &Path| {
            let ballast = fs::metadata(path.join(BALLAST)).map_or(0, |found| found.len());
            Ok((free.load(Ordering::Relaxed).saturating_sub(ballast), 256 * MIB))
        };
        DiskSpace::with_source(path, Box::new(source)).unwrap()
    }

    #[test]
    fn watermarks_of_small_and_large_disks() {
        let marks = |total: u64| {
            let marks = Watermarks::of(total * MIB);
            [marks.low_bytes / MIB, marks.full_bytes / MIB, marks.ballast_bytes / MIB]
        };
        assert_eq!(marks(64), [16, 4, 4]);
        assert_eq!(marks(256), [64, 16, 16]);
        assert_eq!(marks(3_200), [64, 16, 16]);
        assert_eq!(marks(10_000), [200, 50, 16]);
        assert_eq!(marks(1_000_000), [256, 64, 16]);
    }

    #[test]
    fn levels_have_hysteresis() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(200 * MIB));
        let space = fake(&free, dir.path());
        let at = |mib: u64| {
            free.store(mib * MIB, Ordering::Relaxed);
            space.refresh().unwrap().level
        };
        use SpaceLevel::{Ample, Full, Low};
        let seen = [64, 63, 64, 79, 80, 16, 15, 16, 23, 24, 15, 80].map(at);
        assert_eq!(seen, [Ample, Low, Low, Low, Ample, Low, Full, Full, Full, Low, Full, Ample]);
    }

    #[test]
    fn the_ballast_file_is_removed_when_needed_and_created_again() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(200 * MIB));
        let space = fake(&free, dir.path());
        space.create_ballast();
        let ballast = dir.path().join(BALLAST);
        assert_eq!(fs::metadata(&ballast).unwrap().len(), 16 * MIB);
        free.store(30 * MIB, Ordering::Relaxed); // 14 without the ballast's
        assert_eq!(space.refresh().unwrap().level, SpaceLevel::Low, "the ballast was given up instead");
        assert!(!ballast.exists());
        free.store(10 * MIB, Ordering::Relaxed);
        assert_eq!(space.refresh().unwrap().level, SpaceLevel::Full);
        free.store(90 * MIB, Ordering::Relaxed);
        space.refresh().unwrap();
        space.create_ballast();
        assert!(!ballast.exists(), "there would be too little without it");
        free.store(96 * MIB, Ordering::Relaxed);
        space.refresh().unwrap();
        space.create_ballast();
        assert!(ballast.exists());
    }

    #[test]
    fn a_writer_waits_for_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(0));
        let space = fake(&free, dir.path());
        let error = space.wait_for_space(MIB, || true).unwrap_err();
        assert!(matches!(error, StorageError::Full { free_bytes: 0, .. }), "{error}");
        let looks = AtomicU64::new(0);
        let freeing = || {
            let seen = looks.fetch_add(1, Ordering::Relaxed);
            assert_eq!(space.has_waiting_writers(), seen > 0);
            if seen == 2 {
                free.store(3 * MIB, Ordering::Relaxed);
            }
            false
        };
        space.wait_for_space(MIB, freeing).unwrap();
        assert_eq!(looks.load(Ordering::Relaxed), 3);
        assert!(!space.has_waiting_writers());
        assert_eq!(space.status().level, SpaceLevel::Full, "enough for this write, and for nothing new");
    }

    #[test]
    fn the_disk_counts_as_full_after_a_failed_write() {
        let dir = tempfile::tempdir().unwrap();
        let free = Arc::new(AtomicU64::new(200 * MIB));
        let space = fake(&free, dir.path());
        let began = Instant::now();
        let seen = std::cell::Cell::new(SpaceLevel::Ample);
        let look = || {
            seen.set(space.status().level);
            assert!(space.has_waiting_writers() || began.elapsed() < RECHECK_INTERVAL);
            false
        };
        space.wait_after_full_disk(MIB, look).unwrap();
        assert!(began.elapsed() >= RECHECK_INTERVAL && seen.get() == SpaceLevel::Full);
        assert_eq!(space.refresh().unwrap().level, SpaceLevel::Full);
        let error = space.wait_after_full_disk(MIB, || true).unwrap_err();
        assert!(matches!(error, StorageError::Full { .. }), "{error}");
        space.last.lock().refused = Instant::now().checked_sub(FULL_AFTER_REFUSAL);
        assert_eq!(space.refresh().unwrap().level, SpaceLevel::Ample);
    }

    #[test]
    fn the_kernel_reports_the_space_of_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let space = DiskSpace::new(dir.path()).unwrap();
        let view = space.status();
        assert!(view.total_bytes > 0 && view.free_bytes <= view.total_bytes);
    }
}
