//! Measures the syncs of the log or the state.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::log::SyncStats;

/// Counts and times `fsync` calls, including the one that is running.
#[derive(Debug)]
pub(crate) struct SyncMeter {
    epoch: Instant,
    /// Start of the current sync in microseconds since `epoch`, plus one; 0 if there is none.
    running: AtomicU64,
    syncs: AtomicU64,
    last_us: AtomicU64,
    total_us: AtomicU64,
    groups: AtomicU64,
    entries: AtomicU64,
}

impl Default for SyncMeter {
    fn default() -> Self {
        let zero = || AtomicU64::new(0);
        Self {
            epoch: Instant::now(),
            running: zero(),
            syncs: zero(),
            last_us: zero(),
            total_us: zero(),
            groups: zero(),
            entries: zero(),
        }
    }
}

impl SyncMeter {
    fn now_us(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    /// Starts a sync. [`end`](Self::end) needs the returned value.
    fn begin(&self) -> u64 {
        let now = self.now_us();
        self.running.store(now + 1, Ordering::Relaxed);
        now
    }

    /// Ends a sync, whether it succeeded or not.
    fn end(&self, began: u64) {
        let took = self.now_us() - began;
        self.running.store(0, Ordering::Relaxed);
        self.last_us.store(took, Ordering::Relaxed);
        self.total_us.fetch_add(took, Ordering::Relaxed);
        self.syncs.fetch_add(1, Ordering::Relaxed);
    }

    /// Calls `sync` and records it as one sync with its duration.
    pub(crate) fn timed<T>(&self, sync: impl FnOnce() -> T) -> T {
        let began = self.begin();
        let result = sync();
        self.end(began);
        result
    }

    /// Calls `work`, and shows it as running so that a hanging disk is recognized.
    ///
    /// It does not count as a sync.
    pub(crate) fn watched<T>(&self, work: impl FnOnce() -> T) -> T {
        self.running.store(self.now_us() + 1, Ordering::Relaxed);
        let result = work();
        self.running.store(0, Ordering::Relaxed);
        result
    }

    /// Counts a group of log entries that were written with one sync.
    pub(crate) fn count_group(&self, entries: u64) {
        self.groups.fetch_add(1, Ordering::Relaxed);
        self.entries.fetch_add(entries, Ordering::Relaxed);
    }

    /// Returns the number and the duration of all syncs so far.
    pub(crate) fn stats(&self) -> SyncStats {
        let syncs = self.syncs.load(Ordering::Relaxed);
        SyncStats {
            syncs,
            groups: self.groups.load(Ordering::Relaxed),
            entries: self.entries.load(Ordering::Relaxed),
            last_us: self.last_us.load(Ordering::Relaxed),
            mean_us: self.total_us.load(Ordering::Relaxed).checked_div(syncs).unwrap_or(0),
            running_us: self.running_us(),
        }
    }

    /// Returns how long the current sync has been running, in microseconds; 0 if there is none.
    pub(crate) fn running_us(&self) -> u64 {
        match self.running.load(Ordering::Relaxed) {
            0 => 0,
            began => (self.now_us() + 1).saturating_sub(began),
        }
    }
}

#[cfg(test)]
impl SyncMeter {
    /// Returns a meter with a sync that started some time ago.
    pub(crate) fn begun(ago: std::time::Duration) -> Self {
        Self { epoch: Instant::now() - ago, running: AtomicU64::new(1), ..Self::default() }
    }

    /// Ends the sync that [`begun`](Self::begun) started.
    pub(crate) fn finish(&self) {
        self.end(0);
    }
}
