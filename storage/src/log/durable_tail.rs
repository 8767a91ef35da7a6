//! The newest synced entry and vote, in a file outside of the log.
//!
//! A damaged end of the log looks like a write that a crash interrupted, and that is removed at the
//! start. This file shows whether acknowledged entries are missing then. It is written after every
//! sync of the log, and before the result is reported.
//!
//! The writes are not synced, because a second `fdatasync` would cost as much as the first. After a
//! crash of the process the kernel still writes them. After a power failure the file may be older,
//! and then requires less than the log has. It never requires more: before a truncation it is
//! lowered and synced.
//!
//! The file has two slots in sectors of their own, written in turn: `length[2]`, then format,
//! sequence number, entry, vote, CRC32. The slot with the higher sequence number counts.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::{
    codec,
    disk::{files, fsync_failure},
    error::StorageError,
    ids::{LogId, Vote},
};

const FORMAT: u8 = 1;
const SLOT_BYTES: usize = 512;
const SLOTS: usize = 2;

/// The newest log entry and vote that were acknowledged, which the log must still have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Acknowledged {
    /// The newest synced entry, or the last purged one.
    pub last: Option<LogId>,
    /// The newest synced vote.
    pub vote: Option<Vote>,
}

/// The file with the newest acknowledged entry and vote, which shows whether the log lost data.
pub(crate) struct DurableTail {
    file: File,
    path: PathBuf,
    sequence: u64,
    acknowledged: Acknowledged,
}

type Slot = (u64, Option<LogId>, Option<Vote>);

impl DurableTail {
    /// Creates the file for an empty log.
    pub(crate) fn create(path: &Path) -> Result<(), StorageError> {
        let mut bytes = vec![0; SLOT_BYTES * SLOTS];
        write_slot(&mut bytes[..SLOT_BYTES], 0, &Acknowledged::default());
        files::write_file_durably(path, &bytes, 0o600)
    }

    /// Opens the file of an existing log and reads the newest acknowledged entry and vote.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if it is missing or neither slot can be read.
    pub(crate) fn open(path: &Path) -> Result<Self, StorageError> {
        let unknown = |why: &str| {
            let what = format!("{} {why}: it is unknown what the log has acknowledged", path.display());
            StorageError::damaged(what)
        };
        let limit = (SLOT_BYTES * SLOTS) as u64;
        let bytes = files::read_bounded(path, limit)?.ok_or_else(|| unknown("is missing"))?;
        let newest = bytes.chunks(SLOT_BYTES).filter_map(read_slot).max_by_key(|(sequence, ..)| *sequence);
        let (sequence, last, vote) = newest.ok_or_else(|| unknown("cannot be read"))?;
        let file = OpenOptions::new()
            .write(true)
            .open(path)
            .map_err(|e| StorageError::io(format!("open {}", path.display()), e))?;
        Ok(Self { file, path: path.to_owned(), sequence, acknowledged: Acknowledged { last, vote } })
    }

    /// Returns the newest acknowledged entry and vote.
    pub(crate) fn acknowledged(&self) -> Acknowledged {
        self.acknowledged
    }

    /// Records `last` as the newest log entry that is on the disk.
    pub(crate) fn set_last(&mut self, last: LogId) -> Result<(), StorageError> {
        self.write(Acknowledged { last: Some(last), ..self.acknowledged })
    }

    /// Records that this vote is on the disk.
    pub(crate) fn set_vote(&mut self, vote: Vote) -> Result<(), StorageError> {
        self.write(Acknowledged { vote: Some(vote), ..self.acknowledged })
    }

    /// Records an older entry as the last one, durably, before the log is truncated.
    pub(crate) fn lower_to(&mut self, last: Option<LogId>) -> Result<(), StorageError> {
        for _ in 0..SLOTS {
            self.write(Acknowledged { last, ..self.acknowledged })?;
        }
        self.file.sync_data().map_err(|e| {
            fsync_failure::mark(self.path.parent().unwrap_or(&self.path));
            StorageError::io(format!("sync {}", self.path.display()), e)
        })
    }

    fn write(&mut self, acknowledged: Acknowledged) -> Result<(), StorageError> {
        let sequence = self.sequence + 1;
        let mut slot = [0; SLOT_BYTES];
        let length = write_slot(&mut slot, sequence, &acknowledged);
        let at = sequence % SLOTS as u64 * SLOT_BYTES as u64;
        // On a copy-on-write file system this may find the disk full. The other slot counts until
        // it succeeds.
        self.file.write_all_at(&slot[..length], at).map_err(|e| files::write_error(&self.path, e))?;
        (self.sequence, self.acknowledged) = (sequence, acknowledged);
        Ok(())
    }
}

/// Encodes a slot and returns its length.
fn write_slot(slot: &mut [u8], sequence: u64, acknowledged: &Acknowledged) -> usize {
    let content: Slot = (sequence, acknowledged.last, acknowledged.vote);
    let bytes = codec::encode(FORMAT, &content);
    let length = u16::try_from(bytes.len()).expect("a slot is short");
    slot[..2].copy_from_slice(&length.to_be_bytes());
    slot[2..2 + bytes.len()].copy_from_slice(&bytes);
    2 + bytes.len()
}

fn read_slot(slot: &[u8]) -> Option<Slot> {
    let (length, rest) = slot.split_first_chunk::<2>()?;
    let bytes = rest.get(..usize::from(u16::from_be_bytes(*length)))?;
    codec::decode("durable tail", FORMAT, bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: u64) -> LogId {
        LogId { term: 2, node: 1, index }
    }

    fn created() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("durable-tail");
        DurableTail::create(&path).expect("new");
        (dir, path)
    }

    #[test]
    fn a_torn_slot_leaves_the_one_before() {
        let (_dir, path) = created();
        let mut tail = DurableTail::open(&path).expect("open");
        assert_eq!(tail.acknowledged(), Acknowledged::default());
        let vote = Vote { term: 2, node: 1, committed: true };
        tail.set_vote(vote).expect("write");
        tail.set_last(id(7)).expect("write");
        tail.set_last(id(9)).expect("write");
        let newest = DurableTail::open(&path).expect("open");
        assert_eq!(newest.acknowledged(), Acknowledged { last: Some(id(9)), vote: Some(vote) });

        let good = std::fs::read(&path).expect("read");
        let slot = (newest.sequence % 2) as usize * SLOT_BYTES;
        let mut torn = good.clone();
        torn[slot + 20] ^= 1;
        std::fs::write(&path, torn).expect("write");
        assert_eq!(DurableTail::open(&path).expect("open").acknowledged().last, Some(id(7)));
    }

    #[test]
    fn lowering_the_last_entry_changes_both_slots() {
        let (_dir, path) = created();
        let mut tail = DurableTail::open(&path).expect("open");
        for index in 1..=9 {
            tail.set_last(id(index)).expect("write");
        }
        tail.lower_to(Some(id(3))).expect("write");
        let bytes = std::fs::read(&path).expect("read");
        for slot in bytes.chunks(SLOT_BYTES) {
            assert_eq!(read_slot(slot).expect("whole").1, Some(id(3)));
        }
    }

    #[test]
    fn a_missing_or_unreadable_file_is_damage() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("durable-tail");
        assert!(matches!(DurableTail::open(&path), Err(StorageError::Damaged { .. })));
        std::fs::write(&path, [0; 5_000]).expect("write");
        assert!(matches!(DurableTail::open(&path), Err(StorageError::Damaged { .. })));
        std::fs::write(&path, [0; 100]).expect("write");
        assert!(matches!(DurableTail::open(&path), Err(StorageError::Damaged { .. })));
    }
}
