//! Splits the records of a backup into chunks that fit into log entries.

use bytes::Bytes;

use super::write_row;
use crate::{
    ids::Version,
    keys::RecordKey,
    state::{
        Record,
        row::{self, Row},
    },
    txn::{RestoreCommit, Write},
};

/// Maximum size in bytes of a chunk, which is one log entry of a restore.
pub const RESTORE_CHUNK_BYTES: usize = 512 << 10;

/// Splits the records of a snapshot into chunks, which a restore sends through the Raft log.
///
/// Each chunk is written by a transaction of its own, and writing one twice has no further effect.
/// Once all of them are written, a transaction with the [`RestoreCommit`] makes their records the
/// state. Folders are derived from the records.
pub struct RestoreChunks {
    commit: RestoreCommit,
    chunk_bytes: usize,
    pending: Vec<u8>,
    hasher: blake3::Hasher,
}

impl RestoreChunks {
    /// Creates an encoder for a restore with this unique id and chunks of `chunk_bytes`.
    pub fn new(restore: [u8; 16], chunk_bytes: usize) -> Self {
        let commit = RestoreCommit { restore, ..RestoreCommit::default() };
        Self { commit, chunk_bytes, pending: Vec::new(), hasher: blake3::Hasher::new() }
    }

    /// Adds a record to the current chunk. Each key may be added only once.
    pub fn add(&mut self, key: &RecordKey, value: Bytes) {
        let row = Row::Record(Record { version: Version::default(), value });
        write_row(&mut self.pending, &row::record_key(key), &row);
        self.commit.records += 1;
    }

    /// Returns the write that stores the next full chunk; `None` until a chunk is full.
    pub fn next_chunk(&mut self) -> Option<Write> {
        (self.pending.len() >= self.chunk_bytes).then(|| {
            let rest = self.pending.split_off(self.chunk_bytes);
            self.write(rest)
        })
    }

    /// Returns the write of the last chunk, and the commit that makes all records the state.
    ///
    /// There is no last chunk if no record is left. The caller adds to the commit what the restore
    /// keeps.
    pub fn finish(mut self) -> (Option<Write>, RestoreCommit) {
        let last = (!self.pending.is_empty()).then(|| self.write(Vec::new()));
        self.commit.digest = self.hasher.finalize().into();
        (last, self.commit)
    }

    fn write(&mut self, rest: Vec<u8>) -> Write {
        let chunk = std::mem::replace(&mut self.pending, rest);
        self.hasher.update(&chunk);
        let key = RecordKey::restore_chunk(self.commit.restore, self.commit.chunks);
        self.commit.chunks += 1;
        Write::Put { key, value: chunk.into() }
    }
}
