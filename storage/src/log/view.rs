//! The log as callers see it: as if all queued operations were finished.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::StorageError;
use crate::ids::{LogId, Vote};
use crate::log::frame::{LogState, frame_bytes};
use crate::log::{LogBounds, LogEntry};

/// Size of the newest entries that stay in memory.
///
/// Entries that are not on the disk yet stay in any case.
const TAIL_BYTES: u64 = 4 * 1024 * 1024;

/// The log as readers see it: bounds, vote, commit point and the newest entries.
///
/// Operations that are queued for the disk count as finished.
pub(crate) struct LogView {
    pub bounds: LogBounds,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    /// Number of truncations.
    ///
    /// A reader of the disk compares it to see whether its entries were removed meanwhile.
    pub truncation_count: u64,
    /// Size of each entry between the bounds.
    sizes: VecDeque<u32>,
    size_bytes: u64,
    /// The newest entries, among them all that are not on the disk.
    tail: VecDeque<LogEntry>,
    tail_bytes: u64,
    /// Highest index up to which the log is on the disk.
    durable: Option<u64>,
    /// The same for the state, which must not keep the log open; 0 if the log is empty.
    durable_cell: Arc<AtomicU64>,
    /// The last index that each queued truncation keeps.
    ///
    /// An append that was queued before a truncation makes nothing durable beyond it.
    queued_truncations: VecDeque<Option<u64>>,
}

impl LogView {
    /// Creates the view of a log that was read from the disk.
    ///
    /// `sizes` are those of its entries in bytes.
    pub(crate) fn new(state: LogState, sizes: VecDeque<u32>) -> Self {
        let LogState { purged, last, vote, committed } = state;
        Self {
            bounds: LogBounds { purged, last },
            vote,
            committed,
            truncation_count: 0,
            size_bytes: sizes.iter().map(|&s| u64::from(s)).sum(),
            sizes,
            tail: VecDeque::new(),
            tail_bytes: 0,
            durable: last.map(|l| l.index),
            durable_cell: Arc::new(AtomicU64::new(last.map_or(0, |l| l.index))),
            queued_truncations: VecDeque::new(),
        }
    }

    /// Returns a shared counter with the highest log index that is on the disk.
    pub(crate) fn durable_cell(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.durable_cell)
    }

    fn set_durable(&mut self, durable: Option<u64>) {
        self.durable = durable;
        self.durable_cell.store(durable.unwrap_or(0), Ordering::Release);
    }

    /// Returns the total size of the log entries in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Adds new log entries, which must follow the newest one.
    ///
    /// # Errors
    /// The reason, if they do not follow it. Nothing was added then.
    pub(crate) fn append(&mut self, entries: &[LogEntry]) -> Result<(), String> {
        let mut next = self.bounds.last.map(|l| l.index + 1);
        for entry in entries {
            let index = entry.log_id.index;
            if next.map_or(index > 1, |next| next != index) {
                return Err(format!("entry {index} does not follow the log"));
            }
            next = Some(index + 1);
        }
        for entry in entries {
            self.bounds.last = Some(entry.log_id);
            let size = frame_bytes(entry);
            self.sizes.push_back(size);
            self.size_bytes += u64::from(size);
            self.tail_bytes += u64::from(size);
            self.tail.push_back(entry.clone());
        }
        self.evict();
        Ok(())
    }

    /// Records that the log entries up to index `last` are on the disk.
    ///
    /// They were queued before all queued truncations.
    pub(crate) fn append_synced(&mut self, last: u64) {
        let kept = self.queued_truncations.iter().copied().min();
        let durable = kept.map_or(Some(last), |kept| kept.min(Some(last)));
        self.set_durable(self.durable.max(durable));
        self.evict();
    }

    /// Removes all log entries after index `after`. `last` is the id of the entry at `after`.
    pub(crate) fn truncate_after(&mut self, after: Option<u64>, last: Option<LogId>) {
        let purged = self.bounds.purged.map(|p| p.index);
        let after = after.max(purged);
        while self.bounds.last.map(|l| l.index) > after {
            let Some(size) = self.sizes.pop_back() else { break };
            self.size_bytes -= u64::from(size);
            if self.tail.pop_back().is_some() {
                self.tail_bytes -= u64::from(size);
            }
            let index = self.bounds.last.map_or(0, |l| l.index);
            self.bounds.last = index.checked_sub(1).map(|index| LogId { index, ..LogId::default() });
        }
        self.bounds.last = if after.is_none() || after == purged { self.bounds.purged } else { last };
        self.set_durable(self.durable.min(after));
        self.queued_truncations.push_back(after);
        self.truncation_count += 1;
        if self.committed.map(|c| c.index) > after {
            self.committed = self.bounds.last;
        }
    }

    /// Records that the oldest queued truncation is on the disk.
    pub(crate) fn truncation_synced(&mut self) {
        self.queued_truncations.pop_front();
    }

    /// Removes all log entries up to `up_to`. Returns `false` if they were purged before.
    pub(crate) fn purge(&mut self, up_to: LogId) -> bool {
        let purged = self.bounds.purged.map(|p| p.index);
        if purged >= Some(up_to.index) {
            return false;
        }
        let last = self.bounds.last.map(|l| l.index);
        let first = last.map_or(0, |last| last + 1) - self.sizes.len() as u64;
        for _ in first..=up_to.index {
            let Some(size) = self.sizes.pop_front() else { break };
            self.size_bytes -= u64::from(size);
        }
        while self.tail.front().is_some_and(|r| r.log_id.index <= up_to.index) {
            self.pop_tail_front();
        }
        self.bounds.purged = Some(up_to);
        if last <= Some(up_to.index) {
            self.bounds.last = Some(up_to);
            self.set_durable(self.durable.max(Some(up_to.index)));
        }
        true
    }

    /// Returns the index of the oldest log entry that is in memory.
    ///
    /// If there is none, it is the one after the newest entry.
    pub(crate) fn tail_first(&self) -> u64 {
        match self.tail.front() {
            Some(entry) => entry.log_id.index,
            None => self.bounds.last.map_or(0, |l| l.index + 1),
        }
    }

    /// Returns the log entries `[from, until)` that are in memory, up to `max_bytes` of payload.
    ///
    /// With `at_least_one` the first entry may be larger.
    pub(crate) fn read(&self, from: u64, until: u64, max_bytes: usize, at_least_one: bool) -> Vec<LogEntry> {
        let Some(skipped) = from.checked_sub(self.tail_first()) else { return Vec::new() };
        let (mut entries, mut room) = (Vec::new(), max_bytes);
        let available = self.tail.iter().skip(usize::try_from(skipped).unwrap_or(usize::MAX));
        for entry in available.take_while(|entry| entry.log_id.index < until) {
            if entry.payload.len() > room && !(entries.is_empty() && at_least_one) {
                break;
            }
            room = room.saturating_sub(entry.payload.len());
            entries.push(entry.clone());
        }
        entries
    }

    fn evict(&mut self) {
        while self.tail_bytes > TAIL_BYTES
            && self.tail.front().is_some_and(|r| Some(r.log_id.index) <= self.durable)
        {
            self.pop_tail_front();
        }
    }

    fn pop_tail_front(&mut self) {
        if let Some(entry) = self.tail.pop_front() {
            self.tail_bytes -= u64::from(frame_bytes(&entry));
        }
    }
}

/// Returns the error for an append that leaves a gap in the log.
///
/// It is a mistake of the caller and changed nothing.
pub(crate) fn out_of_order(why: String) -> StorageError {
    StorageError::io("append to the log", std::io::Error::new(std::io::ErrorKind::InvalidInput, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, size: usize) -> LogEntry {
        let log_id = LogId { term: 1, node: 1, index };
        LogEntry { log_id, payload: vec![0; size].into() }
    }

    fn view(last: u64, size: usize) -> LogView {
        let mut view = LogView::new(LogState::default(), VecDeque::new());
        let entries: Vec<_> = (1..=last).map(|i| entry(i, size)).collect();
        view.append(&entries).expect("follows");
        view
    }

    #[test]
    fn records_stay_in_memory_until_they_are_on_the_disk() {
        let mut view = view(40, 1 << 20);
        assert_eq!(view.tail_first(), 1);
        view.append_synced(30);
        assert!(view.tail_first() > 20 && view.tail_first() <= 31, "{}", view.tail_first());
    }

    #[test]
    fn a_late_sync_makes_no_truncated_record_durable() {
        let mut view = view(10, 1);
        view.truncate_after(Some(5), Some(entry(5, 1).log_id));
        view.append(&[entry(6, 1)]).expect("follows");
        view.append_synced(10);
        assert_eq!(view.durable, Some(5));
        view.truncation_synced();
        view.append_synced(6);
        assert_eq!(view.durable, Some(6));
    }

    #[test]
    fn an_append_with_a_gap_changes_nothing() {
        let mut view = view(3, 1);
        assert!(view.append(&[entry(4, 1), entry(6, 1)]).is_err());
        assert_eq!(view.bounds.last.map(|l| l.index), Some(3));
    }

    #[test]
    fn the_size_shrinks_with_purge_and_truncation() {
        let mut view = view(10, 100);
        let each = view.size_bytes() / 10;
        view.purge(entry(4, 1).log_id);
        view.truncate_after(Some(8), Some(entry(8, 1).log_id));
        assert_eq!(view.size_bytes(), 4 * each);
        assert!(!view.purge(entry(3, 1).log_id));
        view.purge(entry(50, 1).log_id);
        assert_eq!((view.size_bytes(), view.bounds.last.map(|l| l.index)), (0, Some(50)));
        assert_eq!(view.durable, Some(50));
    }
}
