//! The encrypted state: records and folders after the last applied log entry.
//!
//! This file has the types: records, log entries to apply, and their outcomes. [`interface`] has
//! the trait, and [`tree_state`] implements it:
//!
//! - A write: [`apply`] checks a command, with [`request_dedup`], and puts its [`row`]s into the
//!   [`memtable`]. The [`flusher`] writes them to the [`tree`]. [`digest`] sums them up.
//! - A read: [`scan`] merges memtable and tree. [`tree_snapshot`] reads all rows of one moment.
//! - A new state: [`bulk_load`] and [`folder_rows`] fill another tree, and [`directory`] makes it
//!   the current one.
//! - [`shared`] is what these threads have in common.

pub(crate) mod apply;
pub(crate) mod bulk_load;
pub(crate) mod digest;
pub(crate) mod directory;
pub(crate) mod flusher;
pub(crate) mod folder_rows;
pub(crate) mod interface;
pub(crate) mod memtable;
pub(crate) mod request_dedup;
pub(crate) mod row;
pub(crate) mod scan;
pub(crate) mod shared;
pub(crate) mod tree;
pub(crate) mod tree_snapshot;
pub(crate) mod tree_state;

use bytes::Bytes;

use crate::ids::{LogId, Version};
use crate::keys::RecordKey;
use crate::txn::Command;

/// Encrypted value of a record, with its version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The write that created or replaced it.
    pub version: Version,
    /// Encrypted value.
    pub value: Bytes,
}

/// Name of a record or folder that is directly in a folder.
///
/// If a record and a folder have the same name, they are two children.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Child {
    /// Encrypted name: one segment of a path.
    pub segment: Vec<u8>,
    /// Whether it is a folder.
    pub folder: bool,
}

/// Content of a committed log entry, as the state applies it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ApplyOp {
    /// An empty entry, which a new leader proposes.
    Blank,
    /// A new membership. The state stores it without interpreting it.
    Membership(Bytes),
    /// A transaction.
    Command(Command),
    /// An entry that the caller rejected. It has no effect.
    NoOp,
}

/// A committed log entry to apply to the state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyEntry {
    /// Id of the entry. Indexes must be consecutive.
    pub log_id: LogId,
    /// Content of the entry.
    pub op: ApplyOp,
}

/// Result of applying a log entry, which is the same on every node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The entry had no transaction.
    Blank,
    /// The command has another term than the entry, or its sequence is not newer than the last one.
    /// No effect.
    Stale,
    /// All checks succeeded and all writes took effect.
    Applied {
        /// Version of all written records.
        version: Version,
    },
    /// The request was applied before. No effect.
    Duplicate {
        /// Version of the first application.
        version: Version,
        /// Response of the first application.
        response: Bytes,
    },
    /// A check failed. No effect.
    Conflict {
        /// Position of the first check that failed.
        check: usize,
    },
}

/// Callbacks for changes of the state.
///
/// They are called on the applying thread before
/// [`EncryptedState::applied`](crate::EncryptedState::applied) shows the change. They must not block and
/// must not call `apply`, `validate`, `snapshot` or an installer.
pub trait Observer: Send + Sync {
    /// Called after a log entry was applied, with the keys of the changed records.
    fn applied(&self, log_id: LogId, changed: &[RecordKey]);

    /// Called after a snapshot or a restore replaced the whole state.
    fn replaced(&self, applied: &Applied);

    /// Called when the state digest at a checkpoint differs from that of the leader.
    ///
    /// This is on the flusher thread.
    fn digest_mismatch(&self, index: u64);
}

/// The newest applied log entry, and the metadata of the state at that entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Applied {
    /// The newest applied entry.
    pub log_id: Option<LogId>,
    /// The newest applied membership, and the entry that set it.
    pub membership: Option<(LogId, Bytes)>,
    /// Cluster time in milliseconds since the Unix epoch. It never decreases.
    pub cluster_time_ms: u64,
    /// Generation of the state. Each restore increments it.
    pub generation: u32,
    /// Term and sequence of the newest command that was not stale.
    pub last_sequence: (u64, u64),
}

/// Fields of [`Applied`] in the order in which they are encoded.
pub(crate) type AppliedFields = (Option<LogId>, Option<(LogId, Vec<u8>)>, u64, u32, (u64, u64));

impl Applied {
    /// Returns all fields as a tuple that can be encoded.
    pub(crate) fn fields(&self) -> AppliedFields {
        let membership = self.membership.as_ref().map(|(id, bytes)| (*id, bytes.to_vec()));
        (self.log_id, membership, self.cluster_time_ms, self.generation, self.last_sequence)
    }
}

impl From<AppliedFields> for Applied {
    fn from(fields: AppliedFields) -> Self {
        let (log_id, membership, cluster_time_ms, generation, last_sequence) = fields;
        let membership = membership.map(|(id, bytes)| (id, bytes.into()));
        Self { log_id, membership, cluster_time_ms, generation, last_sequence }
    }
}
