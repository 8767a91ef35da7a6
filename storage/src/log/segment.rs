//! The segments of the log: frames, and where each entry is.
//!
//! Everything that happens to the log is a [frame](crate::log::frame) at the end of the newest
//! segment: entries, votes, commit points, purges and truncations. So a group of appends is one
//! write and one sync, and [`replay`] rebuilds the log by reading the frames in order. A segment
//! starts with the state of the log at the end of the segment before. Freeing space removes whole
//! segments from the front.
//!
//! A [`LogEngine`] stores the segments. After the last frame it may return older bytes. They are
//! not taken for frames, because the checksum of a frame includes the number of its segment.
//!
//! Only the writer thread changes anything here.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use crate::{
    disk::sync_meter::SyncMeter,
    error::StorageError,
    ids::LogId,
    log::{
        LogEntry,
        engine::LogEngine,
        frame::{self, ControlRecord, FramePosition, LogState, SegmentHeader},
        replay::{self, Replay},
    },
};

/// Size in bytes at which the log starts a new segment.
///
/// A larger group of appends has a segment of its own.
pub(crate) const SEGMENT_BYTES: u64 = 4 * 1024 * 1024;
/// Capacity that the write buffer keeps between groups.
const BUFFER_BYTES: usize = 1024 * 1024;
/// Spare capacity for control records after the entries of a group.
const CONTROL_BYTES: usize = 256;
/// Maximum gap between two entries that are read with one call.
const MAX_READ_GAP_BYTES: u64 = 16 * 1024;

/// Positions of all entries.
#[derive(Default)]
struct EntryIndex {
    /// Log index of the first position.
    first: u64,
    positions: VecDeque<FramePosition>,
}

/// The newest segment, and the frames that the next sync writes to it.
struct ActiveSegment {
    number: u64,
    /// End of the written frames.
    end: u64,
    buffer: Vec<u8>,
    /// State of the log after the frames in the buffer.
    state: LogState,
}

/// Writes and reads log entries in segments, and knows the position of each entry.
pub(crate) struct SegmentStore {
    engine: Arc<dyn LogEngine>,
    index: RwLock<EntryIndex>,
    active: Mutex<ActiveSegment>,
    /// The first write or sync that failed for another reason than a full disk.
    failure: OnceLock<String>,
}

/// A log that was read and verified at the start, and is not changed yet.
pub(crate) struct VerifiedLog {
    engine: Arc<dyn LogEngine>,
    /// The oldest and the newest segment.
    segments: Option<(u64, u64)>,
    index: EntryIndex,
    replay: Replay,
}

impl VerifiedLog {
    /// Reads all segments of the log and verifies all frames.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if an older segment does not lead to the next one without a gap.
    /// In the newest segment the first invalid frame is the end, because a power failure leaves it
    /// so.
    pub(crate) fn read(engine: Arc<dyn LogEngine>) -> Result<Self, StorageError> {
        let mut numbers = engine.segments();
        // Segments are removed from the front. A crash can undo the removal of an older one and not
        // of a newer one.
        let gap = (1..numbers.len()).rev().find(|at| numbers[at - 1] + 1 != numbers[*at]).unwrap_or(0);
        numbers.drain(..gap);
        let mut replay = Replay::default();
        for number in &numbers {
            let read = engine.read_all(*number).and_then(|bytes| replay.read_segment(*number, bytes));
            read.map_err(|e| e.found_in(&engine.path(*number)))?;
        }
        let segments = numbers.first().copied().zip(numbers.last().copied());
        replay.finish().map_err(|e| match engine.path(0).parent() {
            Some(dir) => e.found_in(dir),
            None => e,
        })?;
        let positions = std::mem::take(&mut replay.positions);
        Ok(Self { engine, segments, index: EntryIndex { first: replay.first, positions }, replay })
    }

    /// Returns vote, commit point, and first and last entry of the log.
    pub(crate) fn state(&self) -> LogState {
        self.replay.state
    }

    /// Returns the size of each log entry's frame in bytes, oldest first.
    pub(crate) fn entry_sizes(&self) -> VecDeque<u32> {
        self.index.positions.iter().map(|position| position.bytes).collect()
    }

    /// Returns the id of the log entry at this index; `None` if the log does not have it.
    pub(crate) fn log_id(&self, index: u64) -> Result<Option<LogId>, StorageError> {
        let entries = read_runs(&*self.engine, self.index.runs(index, index + 1, 0))?;
        Ok(entries.first().map(|entry| entry.log_id))
    }

    /// Makes the log writable: removes a torn write at its end and syncs what was read.
    pub(crate) fn into_store(self) -> Result<SegmentStore, StorageError> {
        let Self { engine, segments, index, replay } = self;
        let active = match segments {
            None => create_segment(&*engine, 1, SegmentHeader::default())?,
            Some((oldest, newest)) => {
                engine.remove_before(oldest, false)?;
                if replay.torn {
                    tracing::info!(
                        file = %engine.path(newest).display(),
                        at = replay.end,
                        "removing an incomplete write or old data at the end of the log"
                    );
                }
                engine.resume(newest, replay.end, replay.torn)?;
                ActiveSegment { number: newest, end: replay.end, buffer: Vec::new(), state: replay.state }
            }
        };
        let (index, active) = (RwLock::new(index), Mutex::new(active));
        Ok(SegmentStore { engine, index, active, failure: OnceLock::new() })
    }
}

impl ActiveSegment {
    /// Writes and syncs the buffer.
    ///
    /// After [`StorageError::Full`] the buffer is kept, to be written to the same position.
    fn write(&mut self, engine: &dyn LogEngine) -> Result<(), StorageError> {
        engine.append(self.number, self.end, &self.buffer)?;
        self.end += self.buffer.len() as u64;
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES);
        Ok(())
    }
}

fn create_segment(
    engine: &dyn LogEngine,
    number: u64,
    header: SegmentHeader,
) -> Result<ActiveSegment, StorageError> {
    let mut frames = Vec::new();
    frame::write_header(&mut frames, number, &header);
    engine.create(number, &frames)?;
    Ok(ActiveSegment { number, end: frames.len() as u64, buffer: Vec::new(), state: header.state })
}

impl SegmentStore {
    /// Returns the meter that counts and times all syncs of the log.
    pub(crate) fn meter(&self) -> &Arc<SyncMeter> {
        self.engine.meter()
    }

    /// Adds log entries to the write buffer. The next [`sync`](Self::sync) writes them.
    ///
    /// They must follow the newest entry.
    ///
    /// # Errors
    /// As [`SegmentStore::sync`], when a new segment is needed; none of the entries was added.
    pub(crate) fn append(&self, entries: &[LogEntry]) -> Result<(), StorageError> {
        let bytes: u64 = entries.iter().map(|entry| u64::from(frame::frame_bytes(entry))).sum();
        let mut active = self.active.lock();
        if active.end + active.buffer.len() as u64 + bytes > SEGMENT_BYTES {
            self.start_segment(&mut active)?;
        }
        active.buffer.reserve(usize::try_from(bytes).unwrap_or(0) + CONTROL_BYTES);
        let mut index = self.index.write();
        for entry in entries {
            let offset = active.end + active.buffer.len() as u64;
            let segment = active.number;
            frame::write_entry(&mut active.buffer, segment, entry);
            index.push(
                entry.log_id.index,
                FramePosition { segment, offset, bytes: frame::frame_bytes(entry) },
            );
            active.state.last = Some(entry.log_id);
        }
        Ok(())
    }

    /// Adds a control record to the write buffer. The next [`sync`](Self::sync) writes it.
    pub(crate) fn add_control(&self, control: &ControlRecord) {
        let mut active = self.active.lock();
        let segment = active.number;
        frame::write_control(&mut active.buffer, segment, control);
        replay::apply_control(&mut active.state, control);
        drop(active);
        if let ControlRecord::Truncate { from, .. } = *control {
            let mut index = self.index.write();
            let kept = from.saturating_sub(index.first);
            index.positions.truncate(usize::try_from(kept).unwrap_or(usize::MAX));
        }
    }

    /// Writes the buffer to the disk, with one write and one `fdatasync`.
    ///
    /// # Errors
    /// [`StorageError::Full`] if there was no room: the call can be repeated. After any other
    /// failure every later call fails, because the kernel reports a page that it could not write
    /// only once, drops it, and lets the next sync succeed.
    pub(crate) fn sync(&self) -> Result<(), StorageError> {
        if let Some(first) = self.failure.get() {
            return Err(StorageError::Stopped { first: first.clone() });
        }
        self.stop_on_failure(self.active.lock().write(&*self.engine))
    }

    fn stop_on_failure(&self, result: Result<(), StorageError>) -> Result<(), StorageError> {
        if let Err(error) = &result
            && !matches!(error, StorageError::Full { .. })
        {
            // Only the first failure is kept.
            let _ = self.failure.set(error.to_string());
        }
        result
    }

    /// Removes segments with only purged entries. With `keep_spares`, keeps some files for reuse.
    ///
    /// `purged` is the index of the last purged entry. The purge must be on the disk already.
    pub(crate) fn remove_purged(&self, purged: u64, keep_spares: bool) -> Result<(), StorageError> {
        let newest = self.active.lock().number;
        let needed = {
            let mut index = self.index.write();
            index.remove_up_to(purged);
            index.positions.front().map_or(newest, |position| position.segment)
        };
        self.engine.remove_before(needed, keep_spares)
    }

    /// Reads the log entries `[from, until)` from the disk, or the first of them up to `max_bytes`.
    ///
    /// The first entry is always included.
    pub(crate) fn read(
        &self,
        from: u64,
        until: u64,
        max_bytes: usize,
    ) -> Result<Vec<LogEntry>, StorageError> {
        // Reading needs no lock, because frames are not overwritten.
        let runs = self.index.read().runs(from, until, max_bytes);
        read_runs(&*self.engine, runs)
    }

    /// Syncs the active segment and starts a new one, which is on the disk afterwards.
    fn start_segment(&self, active: &mut ActiveSegment) -> Result<(), StorageError> {
        if !active.buffer.is_empty() {
            self.stop_on_failure(active.write(&*self.engine))?;
        }
        let header = SegmentHeader { previous_bytes: active.end, state: active.state };
        let next = create_segment(&*self.engine, active.number + 1, header);
        self.stop_on_failure(next.map(|next| *active = next))
    }
}

impl EntryIndex {
    fn push(&mut self, index: u64, position: FramePosition) {
        if self.positions.is_empty() {
            self.first = index;
        }
        self.positions.push_back(position);
    }

    fn remove_up_to(&mut self, purged: u64) {
        let removed = (purged + 1).saturating_sub(self.first);
        let removed = usize::try_from(removed).unwrap_or(usize::MAX).min(self.positions.len());
        self.positions.drain(..removed);
        self.first += removed as u64;
    }

    fn position(&self, index: u64) -> Option<FramePosition> {
        self.positions.get(usize::try_from(index.checked_sub(self.first)?).ok()?).copied()
    }

    /// Returns where the entries `[from, until)` are, grouped by the reads that they need.
    ///
    /// It may be a prefix of them with at most `max_bytes` of payload. The first entry is always
    /// included.
    fn runs(&self, from: u64, until: u64, max_bytes: usize) -> Vec<Run> {
        let mut runs: Vec<Run> = Vec::new();
        let mut room = max_bytes as u64;
        for index in from..until {
            let Some(position) = self.position(index) else { break };
            if position.payload_bytes() > room && index > from {
                break;
            }
            room = room.saturating_sub(position.payload_bytes());
            match runs.last_mut() {
                Some(run) if run.is_followed_by(position) => run.positions.push(position),
                _ => runs.push(Run { first: index, positions: vec![position] }),
            }
        }
        runs
    }
}

/// Entries that are read with one call.
struct Run {
    /// Log index of the first entry.
    first: u64,
    positions: Vec<FramePosition>,
}

impl Run {
    /// Whether the next entry is in the same segment and close enough.
    fn is_followed_by(&self, position: FramePosition) -> bool {
        let last = self.positions[self.positions.len() - 1];
        let end = last.offset + u64::from(last.bytes);
        last.segment == position.segment && (end..=end + MAX_READ_GAP_BYTES).contains(&position.offset)
    }

    fn read(&self, engine: &dyn LogEngine) -> Result<Option<Bytes>, StorageError> {
        let (first, last) = (self.positions[0], self.positions[self.positions.len() - 1]);
        let length = last.offset + u64::from(last.bytes) - first.offset;
        engine.read(first.segment, first.offset, usize::try_from(length).expect("a run fits into memory"))
    }
}

/// Reads runs until one is in a removed segment.
fn read_runs(engine: &dyn LogEngine, runs: Vec<Run>) -> Result<Vec<LogEntry>, StorageError> {
    let mut entries = Vec::new();
    for run in runs {
        let Some(bytes) = run.read(engine)? else { break };
        for (position, index) in run.positions.iter().zip(run.first..) {
            let at =
                usize::try_from(position.offset - run.positions[0].offset).expect("a run fits into memory");
            let frame = bytes.slice(at..at + position.bytes as usize);
            entries.push(frame::read_entry(frame, position.segment, index)?);
        }
    }
    Ok(entries)
}

#[cfg(test)]
#[path = "segment_tests.rs"]
mod tests;
