//! Engines of the log: where its segments are stored.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use crate::{disk::sync_meter::SyncMeter, error::StorageError};

/// Storage engine of the Raft log: creates, appends to, reads and removes segments.
///
/// A segment is a sequence of bytes that only grows at its end. The engine does not interpret them.
///
/// Only one thread changes segments; any thread reads them. Every change is on the disk when the
/// call returns. After an error other than [`StorageError::Full`], the caller changes nothing any
/// more.
pub(crate) trait LogEngine: Send + Sync {
    /// Returns the meter that counts and times all syncs of the log.
    fn meter(&self) -> &Arc<SyncMeter>;

    /// Returns the numbers of all segments, oldest first.
    fn segments(&self) -> Vec<u64>;

    /// Returns the path of the file or directory with a segment, for messages.
    fn path(&self, segment: u64) -> PathBuf;

    /// Returns all bytes of a segment. Old data may follow what was appended.
    fn read_all(&self, segment: u64) -> Result<Bytes, StorageError>;

    /// Returns `length` bytes of a segment from `offset` on; `None` if the segment was removed.
    fn read(&self, segment: u64, offset: u64, length: usize) -> Result<Option<Bytes>, StorageError>;

    /// Prepares the newest segment for appends after a start.
    ///
    /// Its frames end at `end`. If `torn`, removes the incomplete data after them.
    fn resume(&self, segment: u64, end: u64, torn: bool) -> Result<(), StorageError>;

    /// Creates a segment that begins with `header`, and syncs it.
    fn create(&self, segment: u64, header: &[u8]) -> Result<(), StorageError>;

    /// Appends bytes to the newest segment, which has `end` bytes so far, and syncs them.
    ///
    /// # Errors
    /// [`StorageError::Full`] if there was no room: the call can be repeated.
    fn append(&self, segment: u64, end: u64, bytes: &[u8]) -> Result<(), StorageError>;

    /// Removes all segments before `segment`.
    ///
    /// With `keep_spares`, some of their files may be kept for new segments.
    fn remove_before(&self, segment: u64, keep_spares: bool) -> Result<(), StorageError>;
}
