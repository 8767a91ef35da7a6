//! A snapshot as a local file, which can be read while it is written.
//!
//! The format is `KSNAP`, a format byte, `u32` length of the manifest, the manifest; then per chunk
//! `u32` length, BLAKE3 and the bytes; then `KSEND` and BLAKE3 over the manifest and the hashes of
//! all chunks.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::{
    Manifest,
    writer::{
        CHUNK_BYTES, END, FORMAT, FRAME_BYTES, HASH_BYTES, HEADER_BYTES, MAGIC, MANIFEST_LIMIT,
        SnapshotOutput, SnapshotWriter, TRAILER_BYTES, abandoned_error, total_bytes,
    },
};
use crate::{disk::files, error::StorageError};

/// How much of a file is written.
#[derive(Debug, Default)]
struct Progress {
    written: Mutex<Written>,
    moved: Condvar,
}

#[derive(Debug, Default)]
struct Written {
    bytes: u64,
    end: Option<Result<(), StorageError>>,
}

impl Progress {
    fn whole(bytes: u64) -> Self {
        Self { written: Mutex::new(Written { bytes, end: Some(Ok(())) }), moved: Condvar::new() }
    }

    fn reach(&self, bytes: u64) {
        self.written.lock().bytes = bytes;
        self.moved.notify_all();
    }

    /// Sets the final result. Only the first one counts.
    fn end(&self, result: Result<(), StorageError>) {
        self.written.lock().end.get_or_insert(result);
        self.moved.notify_all();
    }

    /// Waits until `wanted` bytes are written, or until the end.
    fn wait_for(&self, wanted: u64) -> Result<(), StorageError> {
        let mut written = self.written.lock();
        self.moved.wait_while(&mut written, |written| written.bytes < wanted && written.end.is_none());
        match &written.end {
            Some(Err(error)) => Err(error.clone()),
            _ => Ok(()),
        }
    }
}

/// A snapshot file on the local disk, complete or still being written.
#[derive(Debug)]
pub struct SnapshotFile {
    path: PathBuf,
    file: Arc<File>,
    manifest: Manifest,
    /// Offset of the first chunk.
    start: u64,
    progress: Arc<Progress>,
}

impl SnapshotFile {
    /// Opens a complete snapshot file and verifies sizes, manifest and the hash over all hashes.
    ///
    /// The bytes of a chunk are verified when it is read.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the file is truncated or changed, [`StorageError::NewerFormat`]
    /// if a newer release wrote it.
    pub fn open(path: &Path) -> Result<Self, StorageError> {
        let io = |e| StorageError::io(format!("read {}", path.display()), e);
        let file = File::open(path).map_err(io)?;
        let length = file.metadata().map_err(io)?.len();
        let mut header = [0; HEADER_BYTES];
        if length < HEADER_BYTES as u64 {
            return Err(damaged(path, "truncated"));
        }
        file.read_exact_at(&mut header, 0).map_err(io)?;
        if !header.starts_with(MAGIC) {
            return Err(damaged(path, "not a snapshot"));
        }
        let found = header[MAGIC.len()];
        if found > FORMAT {
            return Err(StorageError::NewerFormat {
                path: path.to_owned(),
                found: found.into(),
                known: FORMAT.into(),
            });
        }
        let size = u32::from_be_bytes([header[6], header[7], header[8], header[9]]) as usize;
        let start = (HEADER_BYTES + size) as u64;
        if found < FORMAT || size > MANIFEST_LIMIT || length < start {
            return Err(damaged(path, "the header is invalid"));
        }
        let mut manifest = vec![0; size];
        file.read_exact_at(&mut manifest, HEADER_BYTES as u64).map_err(io)?;
        let mut hasher = blake3::Hasher::new();
        hasher.update(&manifest);
        let manifest =
            Manifest::from_bytes(&manifest).map_err(|_| damaged(path, "the manifest was changed"))?;
        let (file, progress) = (Arc::new(file), Arc::new(Progress::whole(length)));
        let snapshot = Self { path: path.to_owned(), file, manifest, start, progress };
        snapshot.verify_frame(length, hasher)?;
        Ok(snapshot)
    }

    /// Returns the manifest of the snapshot.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the path of the snapshot file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the size of the complete file in bytes.
    pub fn size(&self) -> u64 {
        total_bytes(&self.manifest, self.start)
    }

    /// Whether the whole snapshot was written successfully.
    pub fn is_complete(&self) -> bool {
        matches!(self.progress.written.lock().end, Some(Ok(())))
    }

    /// Whether writing the file has ended, successfully or not.
    pub fn is_finished(&self) -> bool {
        self.progress.written.lock().end.is_some()
    }

    /// Reads and verifies chunk `n`, counted from 0. Blocks until it is written.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the chunk is changed or does not exist. If writing failed, the
    /// error of the writer.
    pub fn read_chunk(&self, n: u64) -> Result<Bytes, StorageError> {
        let io = |e| StorageError::io(format!("read {}", self.path.display()), e);
        if n >= self.manifest.chunks {
            return Err(damaged(&self.path, "it has no such chunk"));
        }
        let (at, expected) = (self.chunk_at(n), self.chunk_length(n));
        self.progress.wait_for(at + (FRAME_BYTES + expected) as u64)?;
        let mut bytes = vec![0; FRAME_BYTES + expected];
        self.file.read_exact_at(&mut bytes, at).map_err(io)?;
        let bytes = Bytes::from(bytes);
        let (length, hash) = bytes[..FRAME_BYTES].split_at(4);
        if length != u32::try_from(expected).expect("chunks are small").to_be_bytes() {
            return Err(damaged(&self.path, "a chunk has the wrong length"));
        }
        if blake3::hash(&bytes[FRAME_BYTES..]).as_bytes() != hash {
            return Err(damaged(&self.path, &format!("chunk {n} was changed")));
        }
        Ok(bytes.slice(FRAME_BYTES..))
    }

    /// Syncs the complete file and renames it to `path`, so that it survives a power failure.
    pub(super) fn sync_and_rename(&mut self, path: &Path) -> Result<(), StorageError> {
        let io = |e| StorageError::io(format!("write {}", path.display()), e);
        self.file.sync_all().map_err(io)?;
        fs::rename(&self.path, path).map_err(io)?;
        self.path = path.to_owned();
        files::sync_dir(path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new(".")))
    }

    fn chunk_at(&self, n: u64) -> u64 {
        self.start + n * (FRAME_BYTES + CHUNK_BYTES) as u64
    }

    fn chunk_length(&self, n: u64) -> usize {
        let rest = self.manifest.bytes - n * CHUNK_BYTES as u64;
        usize::try_from(rest).map_or(CHUNK_BYTES, |rest| rest.min(CHUNK_BYTES))
    }

    fn verify_frame(&self, length: u64, mut hasher: blake3::Hasher) -> Result<(), StorageError> {
        let io = |e| StorageError::io(format!("read {}", self.path.display()), e);
        let Manifest { chunks, bytes, .. } = self.manifest;
        let end = chunks
            .checked_mul(FRAME_BYTES as u64)
            .and_then(|frames| frames.checked_add(bytes)?.checked_add(self.start));
        let fits = bytes.div_ceil(CHUNK_BYTES as u64) == chunks
            && end.and_then(|end| end.checked_add(TRAILER_BYTES as u64)) == Some(length);
        let (Some(end), true) = (end, fits) else {
            return Err(damaged(&self.path, "its length does not match its manifest"));
        };
        for n in 0..chunks {
            let mut hash = [0; HASH_BYTES];
            self.file.read_exact_at(&mut hash, self.chunk_at(n) + 4).map_err(io)?;
            hasher.update(&hash);
        }
        let mut trailer = [0; TRAILER_BYTES];
        self.file.read_exact_at(&mut trailer, end).map_err(io)?;
        let (mark, hash) = trailer.split_at(END.len());
        if mark != END || hash != hasher.finalize().as_bytes() {
            return Err(damaged(&self.path, "the hashes of the chunks were changed"));
        }
        Ok(())
    }
}

fn damaged(path: &Path, why: &str) -> StorageError {
    StorageError::Damaged {
        what: format!("snapshot {} is damaged: {why}", path.display()),
        remedy: "delete it; the node writes a new one when it needs one".to_owned(),
    }
}

impl SnapshotWriter {
    /// Creates a snapshot file with mode 0600, and returns a reader and a writer for it.
    ///
    /// The file is not synced. An incomplete file is removed.
    pub(crate) fn create(path: &Path, manifest: Manifest) -> Result<(SnapshotFile, Self), StorageError> {
        let options =
            OpenOptions::new().create(true).truncate(true).read(true).write(true).mode(0o600).open(path);
        let file = options.map_err(|e| StorageError::io(format!("write {}", path.display()), e))?;
        let (path, file, progress) = (path.to_owned(), Arc::new(file), Arc::new(Progress::default()));
        let growing = GrowingFile {
            path: path.clone(),
            file: Arc::clone(&file),
            progress: Arc::clone(&progress),
            at: 0,
        };
        let (writer, start) = Self::begin(Box::new(growing), &manifest)?;
        Ok((SnapshotFile { path, file, manifest, start, progress }, writer))
    }
}

/// Output of a [`SnapshotWriter`] to a file.
struct GrowingFile {
    path: PathBuf,
    file: Arc<File>,
    progress: Arc<Progress>,
    at: u64,
}

impl SnapshotOutput for GrowingFile {
    fn write(&mut self, bytes: Vec<u8>) -> Result<(), StorageError> {
        if Arc::strong_count(&self.progress) == 1 {
            return Err(abandoned_error());
        }
        let written = self.file.write_all_at(&bytes, self.at);
        written.map_err(|e| StorageError::io(format!("write {}", self.path.display()), e))?;
        self.at += bytes.len() as u64;
        self.progress.reach(self.at);
        Ok(())
    }

    fn finish(&mut self, result: Result<(), StorageError>) {
        self.progress.end(result);
    }
}

impl Drop for GrowingFile {
    fn drop(&mut self) {
        self.progress.end(Err(abandoned_error()));
        if !matches!(self.progress.written.lock().end, Some(Ok(()))) {
            // If this fails, the next start removes the file.
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> Manifest {
        Manifest { chunks: 3, bytes: 150_000, rows: 5, digest: [9; 32], ..Manifest::default() }
    }

    fn written(path: &Path) -> SnapshotFile {
        let (file, mut writer) = SnapshotWriter::create(path, manifest()).expect("create");
        for n in 0..5u8 {
            writer.write(|out| out.extend([n; 30_000])).expect("write");
        }
        writer.finish().expect("finish");
        file
    }

    /// Reads all chunks of a file.
    fn read_all(path: &Path) -> Result<Vec<u8>, StorageError> {
        let file = SnapshotFile::open(path)?;
        let mut bytes = Vec::new();
        for n in 0..file.manifest().chunks {
            bytes.extend_from_slice(&file.read_chunk(n)?);
        }
        Ok(bytes)
    }

    #[test]
    fn chunks_survive_writing_and_reading() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("snap");
        let mut file = written(&path);
        assert!(file.is_complete() && file.read_chunk(3).is_err());
        assert_eq!(file.size(), fs::metadata(&path).expect("there").len());
        let kept = dir.path().join("kept");
        file.sync_and_rename(&kept).expect("kept");
        assert_eq!(SnapshotFile::open(&kept).expect("good").manifest(), &manifest());
        let bytes = read_all(&kept).expect("good");
        assert!(bytes.chunks(30_000).zip(0u8..).all(|(chunk, n)| chunk == [n; 30_000]));
        assert!(!path.exists());
    }

    #[test]
    fn a_file_can_be_read_while_it_is_written() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("snap");
        let (file, mut writer) = SnapshotWriter::create(&path, manifest()).expect("create");
        std::thread::scope(|scope| {
            let chunks =
                scope.spawn(|| (0..3).map(|n| file.read_chunk(n).map(|chunk| chunk.len())).collect());
            for n in 0..5u8 {
                writer.write(|out| out.extend([n; 30_000])).expect("write");
            }
            assert!(!file.is_complete());
            writer.finish().expect("finish");
            let chunks: Result<Vec<usize>, StorageError> = chunks.join().expect("reads");
            assert_eq!(chunks.expect("all"), [CHUNK_BYTES, CHUNK_BYTES, 150_000 - 2 * CHUNK_BYTES]);
        });
    }

    #[test]
    fn readers_and_writer_learn_that_the_other_has_stopped() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("snap");
        let (file, mut writer) = SnapshotWriter::create(&path, manifest()).expect("create");
        writer.write(|out| out.extend([1; 70_000])).expect("write");
        assert!(writer.finish().is_err(), "rows are missing");
        writer.abort(&StorageError::damaged("a page"));
        drop(writer);
        assert!(matches!(file.read_chunk(2), Err(StorageError::Damaged { .. })));
        assert!(!path.exists());

        let (file, mut writer) = SnapshotWriter::create(&path, manifest()).expect("create");
        drop(file);
        assert!(matches!(writer.write(|out| out.extend([1; 70_000])), Err(StorageError::Busy { .. })));
    }

    #[test]
    fn a_truncated_or_changed_file_is_damaged() {
        let dir = tempfile::tempdir().expect("tempdir");
        let path = dir.path().join("snap");
        written(&path);
        let good = fs::read(&path).expect("read");
        let bad_path = dir.path().join("bad");
        for at in (0..good.len()).step_by(good.len() / 97).chain([6, 20, good.len() - 1]) {
            let mut bad = good.clone();
            bad[at] ^= 0x40;
            fs::write(&bad_path, &bad).expect("write");
            assert!(read_all(&bad_path).is_err(), "byte {at}");
            fs::write(&bad_path, &good[..at]).expect("write");
            let error = SnapshotFile::open(&bad_path).expect_err("truncated");
            assert!(matches!(error, StorageError::Damaged { .. }), "{error}");
        }
    }
}
