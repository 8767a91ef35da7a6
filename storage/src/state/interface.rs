//! The trait of the encrypted state, which applies log entries and serves reads.

use std::sync::Arc;

use bytes::Bytes;

use super::{Applied, ApplyEntry, Child, Observer, Outcome, Record};
use crate::{
    error::StorageError,
    ids::{LogId, RequestId, Version},
    keys::{FolderKey, RecordKey},
    log::Done,
    snapshot::{Installer, Manifest, StateSnapshot},
    txn::Check,
};

/// The replicated, encrypted state of a node: records, folders and recently applied requests.
///
/// Applying is deterministic: the same entries lead to the same outcomes and the same digest on
/// every node. After a crash the state on the disk is that of an earlier entry, not before
/// [`EncryptedState::flushed`], and the caller applies the entries after it again. After the first
/// failure the state is stopped: every later change returns [`StorageError::Stopped`].
pub trait EncryptedState: Send + Sync + 'static {
    /// Sets the observer, which is told about every change of the state.
    fn set_observer(&self, observer: Arc<dyn Observer>);

    /// Applies committed log entries in order, and returns the outcome of each.
    ///
    /// Blocks while too much is waiting for the disk. Entries that are not newer than the applied
    /// index are rejected.
    ///
    /// # Errors
    /// Any [`StorageError`] stops the state.
    fn apply(&self, entries: Vec<ApplyEntry>) -> Result<Vec<Outcome>, StorageError>;

    /// Returns the newest applied log entry with the metadata of the state at it.
    ///
    /// Its changes are visible, and the observer knows them.
    fn applied(&self) -> Applied;

    /// Returns the version and the encrypted value of a record.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the disk does not have what was written.
    fn get(&self, key: &RecordKey) -> Result<Option<Record>, StorageError>;

    /// Returns the version of the last write that changed a folder's list of children.
    ///
    /// Returns `None` if the folder is empty.
    ///
    /// # Errors
    /// As [`EncryptedState::get`].
    fn children_version(&self, folder: &FolderKey) -> Result<Option<Version>, StorageError>;

    /// Returns the number of direct children of a folder, in constant time.
    ///
    /// # Errors
    /// As [`EncryptedState::get`].
    fn children_count(&self, folder: &FolderKey) -> Result<u64, StorageError>;

    /// Returns up to `limit` direct children of a folder that follow `after`, in key order.
    ///
    /// The order is (segment, is a folder).
    ///
    /// The list is not a consistent snapshot. It is one if [`EncryptedState::children_version`] is the
    /// same before and after, or if a [`Check::Children`] of it succeeds.
    ///
    /// # Errors
    /// As [`EncryptedState::get`].
    fn children(
        &self,
        folder: &FolderKey,
        after: Option<Child>,
        limit: usize,
    ) -> Result<Vec<Child>, StorageError>;

    /// Returns the keys of up to `limit` stored restore chunks, by restore and sequence.
    ///
    /// # Errors
    /// As [`EncryptedState::get`].
    fn restore_chunks(&self, limit: usize) -> Result<Vec<RecordKey>, StorageError>;

    /// Whether all checks of a transaction succeed against one consistent state.
    ///
    /// # Errors
    /// As [`EncryptedState::get`].
    fn validate(&self, checks: &[Check]) -> Result<bool, StorageError>;

    /// Returns the version and the response of an applied request, if it is still remembered.
    fn request(&self, id: RequestId) -> Option<(Version, Bytes)>;

    /// Returns the log index of the oldest remembered request; 0 if none was ever evicted.
    fn oldest_request_index(&self) -> u64;

    /// Returns the newest log entry whose changes are on the disk. The log may be purged up to it.
    fn flushed(&self) -> Option<LogId>;

    /// Writes the changes of all entries applied so far to the disk, then calls `done`.
    fn flush(&self, done: Done);

    /// Returns the digest of the state at a recent checkpoint, once the checkpoint is on the disk.
    fn digest_at(&self, index: u64) -> Option<[u8; 32]>;

    /// Returns the log index and the state digest of the newest checkpoint on the disk.
    fn newest_checkpoint(&self) -> Option<(u64, [u8; 32])>;

    /// Takes a point-in-time snapshot of the state without stopping writes.
    ///
    /// This is fast, and only one can exist at a time.
    ///
    /// # Errors
    /// [`StorageError::Busy`] while another [`StateSnapshot`] exists.
    fn snapshot(&self) -> Result<StateSnapshot, StorageError>;

    /// Starts to install a peer's snapshot. The state is unchanged until [`Installer::finish`].
    ///
    /// # Errors
    /// [`StorageError::Busy`] while another [`Installer`] exists.
    fn begin_install(&self, manifest: Manifest) -> Result<Installer, StorageError>;

    /// Returns the text of the failure that stopped the state; `None` while it runs.
    fn failure(&self) -> Option<String>;
}
