//! Encodes a snapshot. Its manifest is known before the first row.

use super::Manifest;
use crate::error::StorageError;

/// Size in bytes of every chunk of a snapshot except the last one.
pub const CHUNK_BYTES: usize = 64 * 1024;

/// First bytes of a snapshot.
pub(super) const MAGIC: &[u8; 5] = b"KSNAP";
/// Version number of the snapshot format.
pub(super) const FORMAT: u8 = 2;
/// Size in bytes of what comes before the manifest of a snapshot.
pub(super) const HEADER_BYTES: usize = MAGIC.len() + 1 + 4;
/// Bytes that mark the end of the chunks of a snapshot.
pub(super) const END: &[u8; 5] = b"KSEND";
/// Size of a BLAKE3 hash in bytes.
pub(super) const HASH_BYTES: usize = 32;
/// Size in bytes of the length and the hash before each chunk.
pub(super) const FRAME_BYTES: usize = 4 + HASH_BYTES;
/// Size in bytes of what comes after the last chunk of a snapshot.
pub(super) const TRAILER_BYTES: usize = END.len() + HASH_BYTES;
/// Maximum size of a snapshot's manifest in bytes.
pub(super) const MANIFEST_LIMIT: usize = 4 * 1024 * 1024;

/// Destination of a snapshot that is being written: a file or a pipe.
pub(super) trait SnapshotOutput: Send {
    /// Writes the next bytes of the snapshot.
    ///
    /// # Errors
    /// [`StorageError::Busy`] if all readers are gone.
    fn write(&mut self, bytes: Vec<u8>) -> Result<(), StorageError>;

    /// Reports to the readers whether the snapshot is complete. Only the first result counts.
    fn finish(&mut self, result: Result<(), StorageError>);
}

/// Size of a full chunk with its header.
const FULL: usize = FRAME_BYTES + CHUNK_BYTES;
/// Spare capacity for the item that fills a chunk.
const SPARE_BYTES: usize = 4096;

/// Encodes a snapshot: divides rows and requests into chunks and adds their hashes.
///
/// The format is that of a [`SnapshotFile`](super::SnapshotFile).
pub(crate) struct SnapshotWriter {
    out: Box<dyn SnapshotOutput>,
    manifest: Manifest,
    /// The current chunk, after space for its header.
    chunk: Vec<u8>,
    /// Hash over the manifest and the hashes of the chunks so far.
    hasher: blake3::Hasher,
    chunks: u64,
    bytes: u64,
    rows: u64,
}

impl SnapshotWriter {
    /// Writes the header of a snapshot. Returns the writer and the offset of the first chunk.
    pub(super) fn begin(
        out: Box<dyn SnapshotOutput>,
        manifest: &Manifest,
    ) -> Result<(Self, u64), StorageError> {
        let encoded = manifest.to_bytes();
        let mut header = Vec::with_capacity(HEADER_BYTES + encoded.len());
        header.extend_from_slice(MAGIC);
        header.push(FORMAT);
        header.extend_from_slice(&u32::try_from(encoded.len()).expect("manifests are small").to_be_bytes());
        header.extend_from_slice(&encoded);
        let mut hasher = blake3::Hasher::new();
        hasher.update(&encoded);
        let start = header.len() as u64;
        let (manifest, chunk) = (manifest.clone(), empty_chunk());
        let mut writer = Self { out, manifest, chunk, hasher, chunks: 0, bytes: 0, rows: 0 };
        writer.out.write(header)?;
        Ok((writer, start))
    }

    /// Adds a row or request, which `encode` appends to the buffer.
    ///
    /// # Errors
    /// [`StorageError::Busy`] if all readers are gone.
    pub(crate) fn write(&mut self, encode: impl FnOnce(&mut Vec<u8>)) -> Result<(), StorageError> {
        let before = self.chunk.len();
        encode(&mut self.chunk);
        self.rows += 1;
        self.bytes += (self.chunk.len() - before) as u64;
        if self.chunk.len() < FULL {
            return Ok(());
        }
        let more = self.chunk.split_off(FULL);
        self.end_chunk()?;
        for part in more.chunks(CHUNK_BYTES) {
            self.chunk.extend_from_slice(part);
            if self.chunk.len() == FULL {
                self.end_chunk()?;
            }
        }
        Ok(())
    }

    /// Writes the last chunk and the end of the snapshot.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the items do not match the manifest.
    pub(crate) fn finish(&mut self) -> Result<(), StorageError> {
        if self.chunk.len() > FRAME_BYTES {
            self.end_chunk()?;
        }
        let Manifest { chunks, bytes, rows, .. } = self.manifest;
        if (self.chunks, self.bytes, self.rows) != (chunks, bytes, rows) {
            return Err(StorageError::damaged("the number of rows in the state does not match its metadata"));
        }
        let mut trailer = END.to_vec();
        trailer.extend_from_slice(self.hasher.finalize().as_bytes());
        self.out.write(trailer)?;
        self.out.finish(Ok(()));
        Ok(())
    }

    /// Reports to the readers why the snapshot ends early.
    pub(crate) fn abort(&mut self, error: &StorageError) {
        self.out.finish(Err(error.clone()));
    }

    fn end_chunk(&mut self) -> Result<(), StorageError> {
        let length = u32::try_from(self.chunk.len() - FRAME_BYTES).expect("chunks are small");
        let hash = blake3::hash(&self.chunk[FRAME_BYTES..]);
        self.chunk[..4].copy_from_slice(&length.to_be_bytes());
        self.chunk[4..FRAME_BYTES].copy_from_slice(hash.as_bytes());
        self.hasher.update(hash.as_bytes());
        self.chunks += 1;
        self.out.write(std::mem::replace(&mut self.chunk, empty_chunk()))
    }
}

/// Returns a buffer that starts with space for the header of a chunk.
fn empty_chunk() -> Vec<u8> {
    let mut chunk = Vec::with_capacity(FULL + SPARE_BYTES);
    chunk.resize(FRAME_BYTES, 0);
    chunk
}

/// Returns the size in bytes of a complete snapshot whose first chunk is at offset `start`.
pub(super) fn total_bytes(manifest: &Manifest, start: u64) -> u64 {
    start + manifest.chunks * FRAME_BYTES as u64 + manifest.bytes + TRAILER_BYTES as u64
}

/// Returns the error for a snapshot whose writer or readers are gone.
pub(super) fn abandoned_error() -> StorageError {
    StorageError::busy("the snapshot was abandoned")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    struct Kept(Arc<Mutex<Vec<Vec<u8>>>>);

    impl SnapshotOutput for Kept {
        fn write(&mut self, bytes: Vec<u8>) -> Result<(), StorageError> {
            self.0.lock().push(bytes);
            Ok(())
        }

        fn finish(&mut self, _result: Result<(), StorageError>) {}
    }

    #[test]
    fn all_chunks_but_the_last_are_full() {
        for sizes in [
            &[CHUNK_BYTES][..],
            &[CHUNK_BYTES - 1, 1, 1],
            &[CHUNK_BYTES - 1, 2],
            &[3 * CHUNK_BYTES],
            &[1, 3 * CHUNK_BYTES],
            &[5, 2 * CHUNK_BYTES - 5, 7],
            &[],
        ] {
            let bytes: usize = sizes.iter().sum();
            let chunks = bytes.div_ceil(CHUNK_BYTES);
            let manifest = Manifest {
                chunks: chunks as u64,
                bytes: bytes as u64,
                rows: sizes.len() as u64,
                ..Manifest::default()
            };
            let kept = Arc::new(Mutex::new(Vec::new()));
            let (mut writer, _) =
                SnapshotWriter::begin(Box::new(Kept(Arc::clone(&kept))), &manifest).expect("begun");
            let mut items = Vec::new();
            for (n, size) in sizes.iter().enumerate() {
                let item = vec![n as u8 + 1; *size];
                writer.write(|out| out.extend_from_slice(&item)).expect("written");
                items.extend(item);
            }
            writer.finish().expect("as the manifest says");
            let kept = kept.lock();
            // Without the header and the end.
            let written = &kept[1..kept.len() - 1];
            let expected: Vec<&[u8]> = items.chunks(CHUNK_BYTES).collect();
            let found: Vec<&[u8]> = written.iter().map(|chunk| &chunk[FRAME_BYTES..]).collect();
            assert!(found == expected, "{sizes:?}");
        }
    }
}
