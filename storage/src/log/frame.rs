//! Frames: the encoding of everything in a segment of the log.
//!
//! A frame is `length[4] CRC32[4] kind[1] body[length]`, big-endian. The checksum covers the number
//! of the segment, the length, the kind and the body. So a frame that another segment left in a
//! reused file is invalid. After the last frame there are zeros or the end of the file.

use bincode::{Decode, Encode};
use bytes::{Buf, Bytes};

use crate::codec;
use crate::error::StorageError;
use crate::ids::{LogId, Vote};
use crate::log::LogEntry;

/// Maximum size of a log entry's payload in bytes.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 16 * 1024 * 1024;

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 4 + 4 + 1;
const ID_BYTES: usize = 24;
/// Size in bytes of a log entry's frame without the payload.
pub(crate) const ENTRY_BYTES: usize = HEADER_BYTES + ID_BYTES;
const SEGMENT_HEADER: u8 = 1;
const CONTROL: u8 = 2;
const ENTRY: u8 = 3;

/// Vote, commit point, and first and last entry of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(crate) struct LogState {
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// The newest entry, or the last purged one if the log is empty.
    pub last: Option<LogId>,
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
}

/// The first frame of a segment, with the state of the log at the end of the previous segment.
///
/// Therefore older segments are only needed for their entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub(crate) struct SegmentHeader {
    /// Size of all frames in the previous segment; 0 in the first segment.
    pub previous_bytes: u64,
    /// State at the end of the previous segment.
    pub state: LogState,
}

/// Change of the log other than a new entry: a vote, commit point, purge or truncation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(crate) enum ControlRecord {
    Vote(Vote),
    /// The commit point.
    Committed(LogId),
    /// Entries up to and including this one are purged.
    Purge(LogId),
    /// Entries from index `from` on are removed.
    Truncate {
        from: u64,
        /// The entry before `from`.
        last: Option<LogId>,
    },
}

/// A decoded frame: a segment header, a control record or a log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Frame {
    Header(SegmentHeader),
    Control(ControlRecord),
    Entry(LogEntry),
}

/// Returns the size in bytes of the frame that stores a log entry.
pub(crate) fn frame_bytes(entry: &LogEntry) -> u32 {
    u32::try_from(ENTRY_BYTES + entry.payload.len()).expect("payloads are below 4 GiB")
}

/// Where the frame of a log entry is: segment, offset and size in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct FramePosition {
    pub segment: u64,
    pub offset: u64,
    /// Size of the frame.
    pub bytes: u32,
}

impl FramePosition {
    /// Returns the size of the entry's payload in bytes.
    pub(crate) fn payload_bytes(self) -> u64 {
        u64::from(self.bytes).saturating_sub(ENTRY_BYTES as u64)
    }
}

/// Appends the frame of a log entry to `out`.
pub(crate) fn write_entry(out: &mut Vec<u8>, segment: u64, entry: &LogEntry) {
    let LogId { term, node, index } = entry.log_id;
    let mut id = [0; ID_BYTES];
    for (bytes, field) in id.chunks_exact_mut(8).zip([term, node, index]) {
        bytes.copy_from_slice(&field.to_be_bytes());
    }
    write(out, segment, ENTRY, &[&id, &entry.payload]);
}

/// Appends the frame of a control record to `out`.
pub(crate) fn write_control(out: &mut Vec<u8>, segment: u64, control: &ControlRecord) {
    write(out, segment, CONTROL, &[&codec::encode(FORMAT, control)]);
}

/// Appends the first frame of a segment to `out`.
pub(crate) fn write_header(out: &mut Vec<u8>, segment: u64, header: &SegmentHeader) {
    write(out, segment, SEGMENT_HEADER, &[&codec::encode(FORMAT, header)]);
}

fn write(out: &mut Vec<u8>, segment: u64, kind: u8, body: &[&[u8]]) {
    let length: usize = body.iter().map(|part| part.len()).sum();
    let length = u32::try_from(length).expect("payloads are below 4 GiB").to_be_bytes();
    out.extend_from_slice(&length);
    out.extend_from_slice(&checksum(segment, length, kind, body).to_be_bytes());
    out.push(kind);
    for part in body {
        out.extend_from_slice(part);
    }
}

fn checksum(segment: u64, length: [u8; 4], kind: u8, body: &[&[u8]]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&segment.to_be_bytes());
    crc.update(&length);
    crc.update(&[kind]);
    for part in body {
        crc.update(part);
    }
    crc.finalize()
}

/// Decodes the first frame in `bytes` and removes it there; `None` after the last frame.
/// `segment` is the number of the segment file, which the checksum of the frame covers.
///
/// # Errors
/// Why the bytes are no frame; `bytes` is unchanged then.
pub(crate) fn read(bytes: &mut Bytes, segment: u64) -> Result<Option<Frame>, &'static str> {
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return if bytes.iter().all(|byte| *byte == 0) { Ok(None) } else { Err("truncated") };
    };
    if *header == [0; HEADER_BYTES] {
        return Ok(None);
    }
    let (length, mut crc, kind) = ([header[0], header[1], header[2], header[3]], &header[4..8], header[8]);
    let body_bytes = u32::from_be_bytes(length) as usize;
    if body_bytes > MAX_PAYLOAD_BYTES + ID_BYTES {
        return Err("invalid length");
    }
    let body = rest.get(..body_bytes).ok_or("truncated")?;
    if checksum(segment, length, kind, &[body]) != crc.get_u32() {
        return Err("wrong checksum");
    }
    let mut body = bytes.slice(HEADER_BYTES..HEADER_BYTES + body_bytes);
    let frame = match kind {
        SEGMENT_HEADER => {
            let header = codec::decode("segment header", FORMAT, &body);
            header.map(Frame::Header).map_err(|_| "invalid segment header")?
        }
        CONTROL => codec::decode("control record", FORMAT, &body)
            .map(Frame::Control)
            .map_err(|_| "invalid control record")?,
        ENTRY if body_bytes >= ID_BYTES => {
            let log_id = LogId { term: body.get_u64(), node: body.get_u64(), index: body.get_u64() };
            Frame::Entry(LogEntry { log_id, payload: body })
        }
        _ => return Err("unknown kind"),
    };
    bytes.advance(HEADER_BYTES + body_bytes);
    Ok(Some(frame))
}

/// Decodes the frame of the log entry with this index.
///
/// # Errors
/// [`StorageError::Damaged`] if the bytes are anything else.
pub(crate) fn read_entry(mut bytes: Bytes, segment: u64, index: u64) -> Result<LogEntry, StorageError> {
    let bad = |why: &str| StorageError::damaged(format!("log entry {index} is damaged ({why})"));
    match read(&mut bytes, segment) {
        Ok(Some(Frame::Entry(entry))) if entry.log_id.index == index => Ok(entry),
        Ok(_) => Err(bad("something else is in its place")),
        Err(why) => Err(bad(why)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(index: u64, size: usize) -> LogEntry {
        let log_id = LogId { term: 2, node: 3, index };
        LogEntry { log_id, payload: vec![index as u8; size].into() }
    }

    fn all(bytes: Vec<u8>, segment: u64) -> Result<Vec<Frame>, &'static str> {
        let mut bytes = Bytes::from(bytes);
        std::iter::from_fn(|| read(&mut bytes, segment).transpose()).collect()
    }

    fn sample(segment: u64) -> (Vec<u8>, Vec<Frame>) {
        let state =
            LogState { vote: Some(Vote { term: 4, node: 5, committed: true }), ..LogState::default() };
        let header = SegmentHeader { previous_bytes: 77, state };
        let id = LogId { term: 1, node: 1, index: 2 };
        let changes = [ControlRecord::Truncate { from: 6, last: Some(id) }, ControlRecord::Purge(id)];
        let mut bytes = Vec::new();
        write_header(&mut bytes, segment, &header);
        write_entry(&mut bytes, segment, &entry(5, 40));
        changes.iter().for_each(|change| write_control(&mut bytes, segment, change));
        write_entry(&mut bytes, segment, &entry(6, 0));
        let frames = [Frame::Header(header), Frame::Entry(entry(5, 40))].into_iter();
        let frames = frames.chain(changes.map(Frame::Control)).chain([Frame::Entry(entry(6, 0))]);
        (bytes, frames.collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn frames_survive_encoding(sizes in prop::collection::vec(0usize..2000, 0..20), zeros in 0usize..40) {
            let entries: Vec<_> = sizes.iter().zip(5u64..).map(|(&size, index)| entry(index, size)).collect();
            let mut bytes = Vec::new();
            for entry in &entries {
                let before = bytes.len() as u64;
                write_entry(&mut bytes, 9, entry);
                prop_assert_eq!(bytes.len() as u64 - before, u64::from(frame_bytes(entry)));
            }
            bytes.resize(bytes.len() + zeros, 0);
            let frames = all(bytes, 9).expect("good");
            prop_assert_eq!(frames, entries.into_iter().map(Frame::Entry).collect::<Vec<_>>());
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let (good, frames) = sample(3);
        assert_eq!(all(good.clone(), 3), Ok(frames));
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(all(bad, 3).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_frame_of_another_segment_is_invalid() {
        assert!(all(sample(3).0, 4).is_err());
    }

    #[test]
    fn a_truncated_frame_is_not_taken_for_the_end() {
        let (good, _) = sample(3);
        let mut whole = Bytes::from(good.clone());
        let mut ends = vec![0, good.len()];
        while read(&mut whole, 3).expect("good").is_some() {
            ends.push(good.len() - whole.len());
        }
        for length in 1..good.len() {
            let cut = all(good[..length].to_vec(), 3);
            // Trailing zeros are not part of a frame.
            let end = good[..length].iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            assert_eq!(
                cut.is_ok(),
                ends.iter().any(|at| (end..=length).contains(at)),
                "cut to {length}: {cut:?}"
            );
        }
    }
}
