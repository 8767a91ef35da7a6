//! Rebuilds the state of a log by reading its segments in order, and verifies them.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::error::StorageError;
use crate::ids::LogId;
use crate::log::frame::{self, ControlRecord, Frame, FramePosition, LogState, SegmentHeader};

/// State of the log while its segments are read and verified at the start.
#[derive(Default)]
pub(crate) struct Replay {
    pub state: LogState,
    /// Log index of the first entry that is not purged.
    pub first: u64,
    /// Positions of the entries that are not purged.
    pub positions: VecDeque<FramePosition>,
    /// Size of all frames in the newest segment.
    pub end: u64,
    /// Whether the newest segment has other data after its frames.
    pub torn: bool,
    /// Why that data is not a frame.
    end_reason: &'static str,
    newest_segment: Option<u64>,
}

/// Updates the state of the log for a control record.
pub(crate) fn apply_control(state: &mut LogState, control: &ControlRecord) {
    match *control {
        ControlRecord::Vote(vote) => state.vote = Some(vote),
        ControlRecord::Committed(committed) => state.committed = Some(committed),
        ControlRecord::Purge(purged) => {
            state.purged = Some(purged);
            if state.last.is_none_or(|last| last.index <= purged.index) {
                state.last = Some(purged);
            }
        }
        ControlRecord::Truncate { from, last } => {
            state.last = last;
            // A commit point after the end of the log would look as if committed entries were lost.
            state.committed = state.committed.filter(|committed| committed.index < from);
        }
    }
}

impl Replay {
    /// Reads and verifies all frames of the next segment.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if it does not continue the segment before.
    pub(crate) fn read_segment(&mut self, number: u64, mut bytes: Bytes) -> Result<(), StorageError> {
        let length = bytes.len() as u64;
        let first_frame = frame::read(&mut bytes, number);
        let Ok(Some(Frame::Header(header))) = first_frame else {
            let why = first_frame.err().unwrap_or("no segment header");
            return Err(StorageError::damaged(format!("segment {number} of the log is damaged ({why})")));
        };
        self.check_header(number, &header)?;
        self.newest_segment = Some(number);
        loop {
            let offset = length - bytes.len() as u64;
            match frame::read(&mut bytes, number) {
                Ok(Some(frame)) => {
                    let size = length - bytes.len() as u64 - offset;
                    let bytes = u32::try_from(size).expect("a frame is shorter than 4 GiB");
                    self.add_frame(frame, FramePosition { segment: number, offset, bytes })?;
                }
                end => {
                    self.end = offset;
                    self.torn = bytes.iter().any(|byte| *byte != 0);
                    self.end_reason = end.err().unwrap_or("no data");
                    return Ok(());
                }
            }
        }
    }

    /// Checks after the last segment that no log entry is missing.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if entries are missing after the last purged one or before the
    /// commit point.
    pub(crate) fn finish(&mut self) -> Result<(), StorageError> {
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let (purged, last) = (index(self.state.purged), index(self.state.last));
        let count = self.positions.len() as u64;
        let first = if count == 0 { last.saturating_add(1) } else { self.first };
        if first > purged.saturating_add(1) {
            let what = format!("the log starts with entry {first}, the ones after {purged} are missing");
            return Err(StorageError::damaged(what));
        }
        if last < purged || last != first.saturating_add(count).saturating_sub(1) {
            let what = format!("the log ends with entry {last}, but has {count} entries after {purged}");
            return Err(StorageError::damaged(what));
        }
        if self.state.committed.map(|id| id.index) > self.state.last.map(|id| id.index) {
            let committed = self.state.committed.unwrap_or_default().index;
            let end = self
                .state
                .last
                .map_or("is empty".to_owned(), |last| format!("ends with entry {}", last.index));
            let what = format!("the log {end}, but entry {committed} was committed");
            return Err(StorageError::damaged(what));
        }
        Ok(())
    }

    /// Checks that a segment starts with the state at the end of the one before.
    fn check_header(&mut self, number: u64, header: &SegmentHeader) -> Result<(), StorageError> {
        let Some(previous) = self.newest_segment else {
            self.state = header.state;
            return Ok(());
        };
        if self.end != header.previous_bytes || self.state != header.state {
            let (end, why) = (self.end, self.end_reason);
            let next = self.state.last.map_or(1, |last| last.index.saturating_add(1));
            let what = format!(
                "segment {previous} of the log is damaged at byte {end} ({why}): log entry {next} or a control record is missing, \
                 and segment {number} follows"
            );
            return Err(StorageError::damaged(what));
        }
        Ok(())
    }

    fn add_frame(&mut self, frame: Frame, position: FramePosition) -> Result<(), StorageError> {
        match frame {
            Frame::Header(_) => {
                let segment = position.segment;
                return Err(StorageError::damaged(format!("segment {segment} of the log has two headers")));
            }
            Frame::Entry(entry) => {
                debug_assert_eq!(frame::frame_bytes(&entry), position.bytes);
                self.check_order(entry.log_id)?;
                if self.positions.is_empty() {
                    self.first = entry.log_id.index;
                }
                self.positions.push_back(position);
                self.state.last = Some(entry.log_id);
            }
            Frame::Control(control) => {
                apply_control(&mut self.state, &control);
                match control {
                    ControlRecord::Purge(purged) => self.remove_up_to(purged.index),
                    ControlRecord::Truncate { from, .. } => self.remove_from(from),
                    ControlRecord::Vote(_) | ControlRecord::Committed(_) => {}
                }
            }
        }
        Ok(())
    }

    /// Checks that an entry follows the one before.
    fn check_order(&self, id: LogId) -> Result<(), StorageError> {
        let index = id.index;
        let what = match self.state.last {
            None if index > 1 => {
                format!("the log starts with entry {index}, the ones before are missing")
            }
            Some(last) if last.index.checked_add(1) != Some(index) => {
                format!("log entry {} is missing, the next one is {index}", last.index.saturating_add(1))
            }
            Some(last) if id.term < last.term => {
                format!("log entry {index} has an older term than the one before it")
            }
            _ => return Ok(()),
        };
        Err(StorageError::damaged(what))
    }

    fn remove_up_to(&mut self, purged: u64) {
        let removed =
            usize::try_from(purged.saturating_add(1).saturating_sub(self.first)).unwrap_or(usize::MAX);
        let removed = removed.min(self.positions.len());
        self.positions.drain(..removed);
        self.first = self.first.saturating_add(removed as u64);
    }

    fn remove_from(&mut self, from: u64) {
        let kept = usize::try_from(from.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.positions.truncate(kept);
    }
}
