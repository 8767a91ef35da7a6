//! Snapshots: the whole encrypted state at one log index.
//!
//! - [`StateSnapshot`] fixes the state between two entries, without stopping writes. From it a
//!   [`SnapshotJob`] writes a [`SnapshotFile`] or a [`SnapshotPipe`].
//! - [`Installer`] replaces the state of a node with the chunks of a snapshot.
//! - [`SnapshotReader`] reads a snapshot from an archive.
//! - [`restore_chunks`] and [`restore_commit`] replace the state of all nodes through the log.
//!
//! A snapshot is a [`Manifest`] and chunks of 64 KiB, whatever the size of the rows: first the rows
//! in the order of their keys, then the applied requests.

mod file;
#[cfg(test)]
pub(crate) mod fuzz;
mod install;
mod pipe;
mod read;
pub(crate) mod restore_chunks;
pub(crate) mod restore_commit;
mod rows;
mod state_snapshot;
mod stream;
mod writer;

use crate::{
    codec,
    error::StorageError,
    state::{Applied, AppliedFields, request_dedup::DedupStart},
};

pub(crate) use stream::{Item, Items, RowTotals, write_row};

pub use file::SnapshotFile;
pub use install::Installer;
pub use pipe::SnapshotPipe;
pub use read::{SnapshotItem, SnapshotReader};
pub use state_snapshot::{SnapshotJob, StateSnapshot};
pub use writer::CHUNK_BYTES;

/// Description of a snapshot that comes before its chunks: log entry, size and digest.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Manifest {
    /// The last log entry in the snapshot, and the metadata of the state at that entry.
    pub meta: Applied,
    /// Number of chunks. All but the last one are [`CHUNK_BYTES`] long.
    pub chunks: u64,
    /// Size of all chunks in bytes.
    pub bytes: u64,
    /// Number of records, folders and applied requests.
    pub rows: u64,
    /// Digest of the state.
    pub digest: [u8; 32],
    /// Number of the first applied request, and the hash of those before it.
    pub(crate) dedup: DedupStart,
}

impl Manifest {
    /// Encodes the manifest for a peer or a file.
    pub fn to_bytes(&self) -> Vec<u8> {
        let totals = (self.chunks, self.bytes, self.rows, self.digest, self.dedup);
        codec::encode(FORMAT, &(self.meta.fields(), totals))
    }

    /// Decodes the manifest of a snapshot.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the bytes are not a valid manifest.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, StorageError> {
        type Totals = (u64, u64, u64, [u8; 32], DedupStart);
        let (meta, totals): (AppliedFields, Totals) = codec::decode("snapshot manifest", FORMAT, bytes)?;
        let (chunks, bytes, rows, digest, dedup) = totals;
        Ok(Manifest { meta: meta.into(), chunks, bytes, rows, digest, dedup: dedup.check()? })
    }
}

/// Format of the manifest.
const FORMAT: u8 = 1;
