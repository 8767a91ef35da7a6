//! A snapshot as a stream to one reader, who sets the pace. Nothing is written to the disk.

use std::io::{self, BufRead, Cursor, Read};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use super::Manifest;
use super::writer::{SnapshotOutput, SnapshotWriter, abandoned_error, total_bytes};
use crate::error::StorageError;

/// Number of chunks that may wait for the reader.
const CHUNKS_AHEAD: usize = 16;

type Part = Result<Vec<u8>, StorageError>;

/// Reader for a snapshot that is not stored: it is encoded while it is read.
///
/// The bytes are the same as in a [`SnapshotFile`](super::SnapshotFile).
#[derive(Debug)]
pub struct SnapshotPipe {
    manifest: Manifest,
    size: u64,
    parts: Receiver<Part>,
    part: Cursor<Vec<u8>>,
}

impl SnapshotPipe {
    /// Returns the manifest of the snapshot.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the size of the complete snapshot in bytes.
    ///
    /// If reading ends earlier, the writer has stopped.
    pub fn size(&self) -> u64 {
        self.size
    }
}

impl BufRead for SnapshotPipe {
    /// Fails with the error of the writer if the snapshot ends early.
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        // Parts are never empty.
        if self.part.position() == self.part.get_ref().len() as u64
            && let Ok(part) = self.parts.recv()
        {
            self.part = Cursor::new(part.map_err(io::Error::other)?);
        }
        self.part.fill_buf()
    }

    fn consume(&mut self, amount: usize) {
        self.part.consume(amount);
    }
}

impl Read for SnapshotPipe {
    /// Fails with the error of the writer if the snapshot ends early.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}

impl SnapshotWriter {
    /// Creates a reader and a writer for a snapshot that is not stored on the disk.
    ///
    /// The writer blocks while the reader is more than 16 chunks behind.
    pub(crate) fn begin_pipe(manifest: Manifest) -> Result<(SnapshotPipe, Self), StorageError> {
        let (out, parts) = sync_channel(CHUNKS_AHEAD);
        let (writer, start) = Self::begin(Box::new(PartSender(out)), &manifest)?;
        let size = total_bytes(&manifest, start);
        Ok((SnapshotPipe { manifest, size, parts, part: Cursor::default() }, writer))
    }
}

struct PartSender(SyncSender<Part>);

impl SnapshotOutput for PartSender {
    fn write(&mut self, bytes: Vec<u8>) -> Result<(), StorageError> {
        self.0.send(Ok(bytes)).map_err(|_| abandoned_error())
    }

    fn finish(&mut self, result: Result<(), StorageError>) {
        if let Err(error) = result {
            // If the reader is gone, it does not need the reason.
            let _ = self.0.send(Err(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_has_the_bytes_of_a_file_and_reports_errors() {
        let manifest =
            Manifest { chunks: 3, bytes: 150_000, rows: 5, digest: [9; 32], ..Manifest::default() };
        let piped = |items: u8| {
            let (mut pipe, mut writer) = SnapshotWriter::begin_pipe(manifest.clone()).expect("begun");
            let write = move || {
                let written = (0..items).try_for_each(|n| writer.write(|out| out.extend([n; 30_000])));
                let written = written.and_then(|()| writer.finish());
                written.inspect_err(|error| writer.abort(error))
            };
            let writing = std::thread::spawn(write);
            let (mut bytes, size) = (Vec::new(), pipe.size());
            let read = pipe.read_to_end(&mut bytes);
            assert_eq!(read.is_ok(), writing.join().expect("it writes").is_ok());
            read.map(|_| (bytes, size))
        };
        let (bytes, size) = piped(5).expect("whole");
        assert_eq!(bytes.len() as u64, size);
        let dir = tempfile::tempdir().expect("tempdir");
        let (_file, mut writer) =
            SnapshotWriter::create(&dir.path().join("file"), manifest.clone()).expect("begun");
        (0..5)
            .try_for_each(|n| writer.write(|out| out.extend([n; 30_000])))
            .and_then(|()| writer.finish())
            .expect("written");
        assert!(std::fs::read(dir.path().join("file")).expect("there") == bytes);

        let error = piped(4).expect_err("rows are missing");
        assert!(error.to_string().contains("number of rows"), "{error}");
        let (pipe, mut writer) = SnapshotWriter::begin_pipe(manifest.clone()).expect("begun");
        drop(pipe);
        assert!(matches!(writer.write(|out| out.extend([1; 70_000])), Err(StorageError::Busy { .. })));
    }
}
