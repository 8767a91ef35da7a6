//! Watches the disk of the data directory: free space, and syncs that hang.
//!
//! Raft does not notice a sync that hangs, so a leader whose disk hangs would stay the leader.
//! Therefore a thread of its own calls the disk *slow* when a sync takes longer than [`SLOW_SYNC`].
//! The disk stops being slow after some small test writes in a row were synced fast.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{
    space::{DiskSpace, SpaceStatus},
    sync_meter::SyncMeter,
};
use crate::{error::StorageError, panics::abort_on_panic};

/// Duration of a sync at which the disk counts as slow, so that a leader steps down.
pub(crate) const SLOW_SYNC: Duration = Duration::from_secs(1);
/// Interval of the checks.
const INTERVAL: Duration = Duration::from_millis(100);
/// Number of checks in a row that must see the same hanging sync.
///
/// After a pause of the whole process, a single check proves nothing.
const HUNG_CHECKS: u32 = 2;
/// Interval of test writes to a slow disk.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum duration of a successful test write.
const PROBE_FAST: Duration = Duration::from_millis(100);
/// Number of test writes in a row that must succeed.
const PROBES: u32 = 3;
/// Content of a test write.
const PROBE_BYTES: [u8; 4096] = [0; 4096];

/// Monitors the disk of the data directory: free space, and syncs that hang.
#[derive(Debug)]
pub struct DiskWatch {
    space: DiskSpace,
    probe: PathBuf,
    meters: Mutex<Vec<Weak<SyncMeter>>>,
    slow: AtomicBool,
    watched: AtomicBool,
}

/// Free space and speed of the disk at the last check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskStatus {
    /// Free space.
    pub space: SpaceStatus,
    /// Whether a sync took longer than a second, and the disk has not been fast since.
    pub slow: bool,
}

impl DiskWatch {
    /// Creates the monitor and checks the free space once.
    ///
    /// Call [`watch`](Self::watch) to start the thread.
    ///
    /// # Errors
    /// [`StorageError::Io`] if the file system does not report its free space.
    pub fn new(path: &Path) -> Result<Self, StorageError> {
        let probe = path.join("probe");
        remove(&probe);
        Ok(Self {
            space: DiskSpace::new(path)?,
            probe,
            meters: Mutex::default(),
            slow: AtomicBool::new(false),
            watched: AtomicBool::new(false),
        })
    }

    /// Returns the free space of the file system, for writers that must wait for it.
    pub fn space(&self) -> &DiskSpace {
        &self.space
    }

    /// Returns the last status without accessing the disk, so that it works while the disk hangs.
    pub fn status(&self) -> DiskStatus {
        DiskStatus { space: self.space.status(), slow: self.slow.load(Ordering::Acquire) }
    }

    /// Returns the duration of the oldest sync that is still running; zero if there is none.
    pub fn longest_sync(&self) -> Duration {
        let meters = self.meters.lock();
        let running = meters.iter().filter_map(Weak::upgrade).map(|meter| meter.running_us()).max();
        Duration::from_micros(running.unwrap_or(0))
    }

    /// Whether writes are delayed by a hanging sync or by missing disk space.
    pub fn is_stalled(&self) -> bool {
        self.space.has_waiting_writers() || self.longest_sync() > SLOW_SYNC
    }

    /// Also monitors the syncs that this meter measures.
    pub(crate) fn add_meter(&self, meter: &Arc<SyncMeter>) {
        let mut meters = self.meters.lock();
        meters.retain(|known| known.strong_count() > 0);
        meters.push(Arc::downgrade(meter));
    }

    /// Starts the thread that checks the disk every 100 ms and maintains the ballast file.
    ///
    /// It ends with the last reference to this value.
    ///
    /// # Errors
    /// [`StorageError::Io`] if no thread can be started.
    pub fn watch(self: &Arc<Self>) -> Result<(), StorageError> {
        if self.watched.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        let watch = Arc::downgrade(self);
        let run = move || {
            let mut history = History::default();
            while let Some(watch) = watch.upgrade() {
                watch.tick(&mut history);
                drop(watch);
                std::thread::sleep(INTERVAL);
            }
        };
        std::thread::Builder::new()
            .name("disk-watch".to_owned())
            .spawn(move || abort_on_panic("disk-watch", run))
            .map_err(|e| StorageError::io("start the disk watch", e))?;
        Ok(())
    }

    fn tick(&self, history: &mut History) {
        let running = self.longest_sync();
        metrics::gauge!("keystead_disk_sync_running_seconds").set(running.as_secs_f64());
        history.hung = if running > SLOW_SYNC { history.hung + 1 } else { 0 };
        if history.hung >= HUNG_CHECKS {
            history.good = 0;
            self.set_slow(true, running);
        } else if self.slow.load(Ordering::Acquire)
            && history.due()
            && history.add_test_write(self.test_write())
        {
            self.set_slow(false, running);
        }
        // After an error the last known value stays.
        match self.space.refresh() {
            Ok(_) => self.space.create_ballast(),
            Err(error) => tracing::debug!(%error, "cannot read the free space"),
        }
    }

    fn set_slow(&self, slow: bool, running: Duration) {
        if self.slow.swap(slow, Ordering::AcqRel) == slow {
            return;
        }
        metrics::gauge!("keystead_node_disk_slow").set(if slow { 1.0 } else { 0.0 });
        let running_ms = u64::try_from(running.as_millis()).unwrap_or(u64::MAX);
        if slow {
            metrics::counter!("keystead_disk_slow_total").increment(1);
            tracing::error!(
                running_ms,
                "a sync hangs: this node gives up leadership until its disk is fast again; check the disk"
            );
        } else {
            tracing::info!("the disk is fast again");
        }
    }

    /// Writes and syncs a small file, and returns how long that took.
    fn test_write(&self) -> io::Result<Duration> {
        let began = Instant::now();
        let mut file =
            OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(&self.probe)?;
        let result = file.write_all(&PROBE_BYTES).and_then(|()| file.sync_data());
        remove(&self.probe);
        result.map(|()| began.elapsed())
    }
}

/// History of the checks.
#[derive(Default)]
struct History {
    /// Checks in a row that saw a sync hang.
    hung: u32,
    /// Time of the last test write.
    last: Option<Instant>,
    /// Successful test writes in a row.
    good: u32,
}

impl History {
    fn due(&self) -> bool {
        self.last.is_none_or(|last| last.elapsed() >= PROBE_INTERVAL)
    }

    /// Records the result of a test write. Returns whether the disk is fast again.
    fn add_test_write(&mut self, took: io::Result<Duration>) -> bool {
        self.last = Some(Instant::now());
        self.good = match took {
            Ok(took) if took <= PROBE_FAST => self.good + 1,
            _ => 0,
        };
        self.good >= PROBES
    }
}

fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::debug!(%error, path = %path.display(), "cannot remove the file of a test write");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hanging_sync_makes_the_disk_slow_until_test_writes_are_fast() {
        let dir = tempfile::tempdir().unwrap();
        let watch = DiskWatch::new(dir.path()).unwrap();
        let fast = Arc::new(SyncMeter::begun(SLOW_SYNC / 2));
        watch.add_meter(&fast);
        let mut history = History::default();
        watch.tick(&mut history);
        assert!(!watch.status().slow);
        let meter = Arc::new(SyncMeter::begun(SLOW_SYNC * 2));
        watch.add_meter(&meter);
        watch.tick(&mut history);
        assert!(!watch.status().slow, "the process may have been paused");
        watch.tick(&mut history);
        assert!(watch.status().slow);
        assert!(watch.longest_sync() >= SLOW_SYNC);
        fast.finish();
        meter.finish();
        watch.tick(&mut history);
        assert!(watch.status().slow, "one fast test write is not enough");
        assert_eq!(history.good, 1);
        assert!(!history.add_test_write(Ok(PROBE_FAST * 2)), "a slow test write resets the count");
        assert!(
            !history.add_test_write(Ok(PROBE_FAST))
                && !history.add_test_write(Err(io::ErrorKind::Other.into()))
        );
        history = History { last: None, good: PROBES - 1, hung: 0 };
        watch.tick(&mut history);
        assert!(!watch.status().slow);
        assert!(!dir.path().join("probe").exists());
    }

    #[test]
    fn the_thread_ends_with_the_last_reference() {
        let dir = tempfile::tempdir().unwrap();
        let watch = Arc::new(DiskWatch::new(dir.path()).unwrap());
        watch.watch().unwrap();
        let weak = Arc::downgrade(&watch);
        drop(watch);
        let deadline = Instant::now() + Duration::from_secs(10);
        while weak.strong_count() > 0 {
            assert!(Instant::now() < deadline, "the watch is still held");
            std::thread::yield_now();
        }
    }
}
