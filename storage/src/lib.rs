//! Storage of a Keystead node: the Raft log, the encrypted state, and snapshots of it.
//!
//! [`open`] opens the two parts of a [`DataDir`]:
//!
//! - [`SegmentLog`], the [`RaftLog`]: an append-only log with the vote of the node. It reports an
//!   entry as durable after `fdatasync`. [`LogEngineName`] lists the engines that can store it.
//! - [`TreeState`], the [`EncryptedState`]: records and folders after the last applied entry. Changes
//!   go to a memtable, and a background thread flushes them to a log-structured merge tree.
//!
//! An applied [`Command`] contains a [`Txn`]: checks of what was read, and writes.
//! [`StateSnapshot`] and [`Installer`] copy a state to another node. [`RestoreChunks`] replaces it
//! through the log.
//!
//! # Guarantees
//! - An acknowledged log entry or vote survives a crash and a power failure.
//! - The state on the disk is exactly that after some log entry, and never ahead of the log on the
//!   disk. After a start, the entries that are missing are applied again.
//! - Applying is deterministic: equal logs lead to equal states. Nodes compare the digests of
//!   [`EncryptedState::newest_checkpoint`] to detect a difference.
//! - Damaged, missing or swapped files are detected. Errors name the file and the remedy.
//! - After a failed write or sync, the log or the state stops. A full disk only delays writes.
//!
//! The crate sees only encrypted data and has no keys. It uses threads, blocking calls and
//! callbacks, and needs no asynchronous runtime.
//!
//! # Reading order
//! 1. `ids`, `keys` and `txn`: what a log entry contains.
//! 2. `log/`: the Raft log.
//! 3. `state/`: the encrypted state.
//! 4. `snapshot/`: copies of the state, and restores.
//! 5. `disk/`: the data directory, free space, slow and failed syncs.

#![warn(unreachable_pub, unnameable_types)] // `pub` means that other crates can use the item

mod cache;
mod codec;
mod disk;
mod error;
#[cfg(test)]
mod fuzz_tests;
mod ids;
mod keys;
mod log;
mod open;
mod panics;
mod safety;
mod snapshot;
mod state;
mod txn;
pub mod units;

pub use cache::Cache;
pub use disk::datadir::{
    DataDir, DataDirReset, FORMAT, find_data, read_format, refuse_vault_data, reset_durable_tail,
};
pub use disk::files::{read_file, write_file_durably};
pub use disk::space::{DiskSpace, SpaceLevel, SpaceStatus, Watermarks};
pub use disk::watch::{DiskStatus, DiskWatch};
pub use error::{REBUILD, StorageError};
pub use ids::{LogId, RequestId, Version, Vote};
pub use keys::{FolderKey, InvalidKey, RecordKey};
pub use log::{Done, LogBounds, LogEngineName, LogEntry, RaftLog, SegmentLog, SyncStats};
pub use open::open;
pub use panics::is_panic_expected;
pub use safety::Safety;
pub use snapshot::restore_chunks::{RESTORE_CHUNK_BYTES, RestoreChunks};
pub use snapshot::{
    CHUNK_BYTES, Installer, Manifest, SnapshotFile, SnapshotItem, SnapshotJob, SnapshotPipe, SnapshotReader,
    StateSnapshot,
};
pub use state::interface::EncryptedState;
pub use state::tree_state::TreeState;
pub use state::{Applied, ApplyEntry, ApplyOp, Child, Observer, Outcome, Record};
pub use txn::{Check, CheckpointMark, Command, MAX_OPERATIONS, RestoreCommit, Txn, Write, operation_count};
