//! A consistent snapshot of the state while writes continue.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use super::{
    CHUNK_BYTES, Manifest, SnapshotFile, SnapshotPipe,
    rows::{self, SnapshotRows, StoredRow},
    stream::{self, RowTotals},
    writer::SnapshotWriter,
};
use crate::{
    error::StorageError,
    ids::LogId,
    state::{
        Applied,
        digest::{ExpectedRows, LtHash, digest},
        memtable::MemtableBatch,
        request_dedup::{AppliedRequest, DedupStart},
        shared::{SharedState, UndoLog},
        tree::Slice,
    },
};

/// How long the flusher may take to write everything up to the start of a snapshot.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of steps that rows may be read ahead of the writer.
const STEPS_AHEAD: usize = 8;

type Requests = VecDeque<AppliedRequest>;

/// Point-in-time snapshot of the state between two log entries. Only one exists at a time.
///
/// Until it is used, it keeps the old values of changed rows in memory, up to 64 MiB; beyond that
/// it is useless. Dropping it frees them.
pub struct StateSnapshot {
    shared: Arc<SharedState>,
    applied: Applied,
    dedup_start: DedupStart,
    dedup_hash: [u8; 32],
    requests: Requests,
    expected: ExpectedTotals,
}

/// Digest and totals of the rows at the start of a snapshot.
enum ExpectedTotals {
    Known(ExpectedRows),
    /// The flusher determines them when it writes this batch, the last one before the start.
    AfterFlush(Arc<MemtableBatch>),
}

impl StateSnapshot {
    /// Starts a snapshot of the state as it is now, without stopping writes.
    pub(crate) fn begin(shared: &Arc<SharedState>) -> Result<Self, StorageError> {
        if shared.snapshot_starting.swap(true, Ordering::AcqRel) {
            return Err(StorageError::busy("another snapshot is being started"));
        }
        let applied = shared.applier.lock();
        let last_batch = {
            let mut view = shared.view.write();
            view.memtable.close_batch();
            view.undo = Some(UndoLog::new());
            view.memtable.newest_closed()
        };
        let expected = match last_batch {
            Some(batch) => ExpectedTotals::AfterFlush(batch),
            None => ExpectedTotals::Known(shared.flushed.lock().expected_rows()),
        };
        let dedup = shared.dedup.read();
        Ok(Self {
            shared: Arc::clone(shared),
            applied: applied.clone(),
            dedup_start: dedup.start(),
            dedup_hash: dedup.hash(),
            requests: dedup.requests().clone(),
            expected,
        })
    }

    /// Returns the log entry that the snapshot was taken at, with the metadata of the state.
    pub fn meta(&self) -> &Applied {
        &self.applied
    }

    /// Writes the snapshot to a new file with mode 0600, and syncs it.
    ///
    /// An incomplete file has another name.
    ///
    /// # Errors
    /// As [`StateSnapshot::begin_file`] and [`SnapshotJob::run`].
    pub fn write_file(self, path: &Path) -> Result<SnapshotFile, StorageError> {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(".tmp");
        let (mut file, job) = self.begin_file(&path.with_file_name(name))?;
        job.run()?;
        match file.sync_and_rename(path) {
            Ok(()) => Ok(file),
            Err(error) => {
                // The caller knows neither name of the file. If this fails, the next start removes
                // it.
                let _ = fs::remove_file(file.path());
                Err(error)
            }
        }
    }

    /// Creates a snapshot file that can be read while the returned job writes it.
    ///
    /// It has mode 0600. It is not synced, because only this process uses it. Waits until
    /// everything up to the start of the snapshot is on the disk.
    ///
    /// # Errors
    /// [`StorageError::Busy`] if that takes too long, too much has changed since, or another state
    /// has replaced this one; [`StorageError::Io`] if the file cannot be created.
    pub fn begin_file(self, path: &Path) -> Result<(SnapshotFile, SnapshotJob), StorageError> {
        self.begin_job(|manifest| SnapshotWriter::create(path, manifest))
    }

    /// Creates a reader that receives the snapshot while the returned job encodes it.
    ///
    /// Waits as [`StateSnapshot::begin_file`].
    ///
    /// # Errors
    /// [`StorageError::Busy`] as [`StateSnapshot::begin_file`].
    pub fn begin_pipe(self) -> Result<(SnapshotPipe, SnapshotJob), StorageError> {
        self.begin_job(SnapshotWriter::begin_pipe)
    }

    fn begin_job<T>(
        self,
        open: impl FnOnce(Manifest) -> Result<(T, SnapshotWriter), StorageError>,
    ) -> Result<(T, SnapshotJob), StorageError> {
        let (ExpectedRows { digest, totals }, rows) = self.rows()?;
        let bytes = totals.bytes + self.requests.iter().map(stream::request_bytes).sum::<u64>();
        let manifest = Manifest {
            meta: self.applied.clone(),
            chunks: bytes.div_ceil(CHUNK_BYTES as u64),
            bytes,
            rows: totals.rows + self.requests.len() as u64,
            digest,
            dedup: self.dedup_start,
        };
        let (reader, writer) = open(manifest)?;
        Ok((reader, SnapshotJob { rows, requests: self.requests.clone(), totals, writer }))
    }

    /// Reads the whole state, compares it with its digest, and returns the digest.
    ///
    /// The digest was updated with every change.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if they differ; [`StorageError::Busy`] as
    /// [`StateSnapshot::begin_file`].
    pub fn verify(self) -> Result<[u8; 32], StorageError> {
        self.scrub(&AtomicBool::new(false))
    }

    /// Like [`verify`](Self::verify), but pauses half of the time while `gently` is set.
    ///
    /// # Errors
    /// As [`StateSnapshot::verify`].
    pub fn scrub(self, gently: &AtomicBool) -> Result<[u8; 32], StorageError> {
        let (expected, rows) = self.rows()?;
        let (dedup_hash, applied) = (self.dedup_hash, self.applied.clone());
        // Allows other snapshots meanwhile.
        drop(self);
        let mut lanes = LtHash::default();
        let mut began = Instant::now();
        rows.for_each(|rows| {
            for (key, row) in &rows {
                lanes.add(key, row.decode()?);
            }
            if gently.load(Ordering::Relaxed) {
                thread::sleep(began.elapsed());
            }
            began = Instant::now();
            Ok(())
        })?;
        let found = digest(&lanes, &dedup_hash, &applied);
        if found == expected.digest { Ok(found) } else { Err(wrong_digest()) }
    }

    fn rows(&self) -> Result<(ExpectedRows, SnapshotRows), StorageError> {
        let expected = self.expected_rows()?;
        Ok((expected, SnapshotRows::take(&self.shared)?))
    }

    /// Waits for the flusher, if it has not written everything yet.
    fn expected_rows(&self) -> Result<ExpectedRows, StorageError> {
        let batch = match &self.expected {
            ExpectedTotals::Known(expected) => return Ok(*expected),
            ExpectedTotals::AfterFlush(batch) => batch,
        };
        self.shared.signals.request_flush(Some(batch.last_index()), Box::new(|_| {}));
        let written = |flushed: Option<LogId>| match batch.flushed.get() {
            Some(expected) => Some(Ok(*expected)),
            // The flushed state is newer but never had this batch: another state has replaced it.
            None => {
                flushed.is_some_and(|at| at.index >= batch.last_index()).then(|| Err(rows::outdated_error()))
            }
        };
        let timeout = || StorageError::busy("the disk is too slow to start a snapshot");
        self.shared.signals.wait_until(Instant::now() + FLUSH_TIMEOUT, written)?.ok_or_else(timeout)?
    }
}

/// A snapshot that is ready to be written, by a thread of the caller's choice.
///
/// It does not depend on its [`StateSnapshot`] any more. Dropping it reports to the readers that
/// the snapshot ends early.
pub struct SnapshotJob {
    rows: SnapshotRows,
    requests: Requests,
    /// Expected totals of the rows.
    totals: RowTotals,
    writer: SnapshotWriter,
}

impl SnapshotJob {
    /// Writes the whole snapshot to its file or pipe.
    ///
    /// # Errors
    /// [`StorageError::Busy`] if all readers are gone; [`StorageError::Damaged`] if the rows do not
    /// match the digest of the state. The readers get the same error.
    pub fn run(self) -> Result<(), StorageError> {
        let Self { rows, requests, totals, mut writer } = self;
        let written = write(rows, &totals, &requests, &mut writer).and_then(|()| writer.finish());
        written.inspect_err(|error| writer.abort(error))
    }
}

/// Writes all rows and requests. Encodes and hashes on a second thread while this one reads.
fn write(
    rows: SnapshotRows,
    expected: &RowTotals,
    requests: &Requests,
    writer: &mut SnapshotWriter,
) -> Result<(), StorageError> {
    let totals = thread::scope(|scope| {
        let (sender, steps) = sync_channel(STEPS_AHEAD);
        let writing = thread::Builder::new()
            .name("snapshot".to_owned())
            .spawn_scoped(scope, || write_rows(steps, writer))
            .map_err(|e| StorageError::io("start the snapshot writer", e))?;
        let closed = |_| StorageError::busy("the snapshot writer has stopped");
        let read = rows.for_each(|rows| sender.send(rows).map_err(closed));
        drop(sender);
        // If both fail, the error of the writer is the cause.
        let written = writing.join().map_err(|_| StorageError::damaged("writing a snapshot panicked"))?;
        written.and_then(|totals| read.map(|()| totals))
    })?;
    for request in requests {
        writer.write(|out| stream::write_request(out, request))?;
    }
    if totals == *expected { Ok(()) } else { Err(wrong_digest()) }
}

/// Writes rows and returns their totals.
fn write_rows(
    steps: Receiver<Vec<(Slice, StoredRow)>>,
    writer: &mut SnapshotWriter,
) -> Result<RowTotals, StorageError> {
    let mut totals = RowTotals::default();
    for rows in steps {
        for (key, row) in &rows {
            let row = row.decode()?;
            totals.add(key, row);
            writer.write(|out| stream::write_row(out, key, row))?;
        }
    }
    Ok(totals)
}

fn wrong_digest() -> StorageError {
    StorageError::damaged("the rows of the state do not match its digest")
}

impl Drop for StateSnapshot {
    fn drop(&mut self) {
        self.shared.view.write().undo = None;
        self.shared.snapshot_starting.store(false, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        disk::datadir::DataDir,
        keys::RecordKey,
        state::{ApplyEntry, ApplyOp, interface::EncryptedState, row::Row, tree_state::TreeState},
        txn::{Command, Txn, Write},
    };

    #[test]
    fn a_snapshot_reads_few_large_values_at_a_time() {
        const VALUE_BYTES: usize = 200_000;
        let dir = tempfile::tempdir().expect("tempdir");
        let state = TreeState::open(&DataDir::open(dir.path()).expect("free")).expect("new");
        let put = |index: u64| {
            let key = RecordKey::clear(&format!("r{index:03}")).expect("valid");
            let value = Bytes::from(vec![index as u8; VALUE_BYTES]);
            let txn = Txn { writes: vec![Write::Put { key, value }], ..Txn::default() };
            let command = Command { term: 1, sequence: index, cluster_time_ms: index, txn, checkpoint: None };
            ApplyEntry { log_id: LogId { term: 1, node: 1, index }, op: ApplyOp::Command(command) }
        };
        state.apply((1..=50).map(put).collect()).expect("apply");
        let snapshot = state.snapshot().expect("free");
        let (_, rows) = snapshot.rows().expect("on the disk");
        let mut steps = Vec::new();
        let of_row = |(_, row): &(Slice, StoredRow)| match row {
            StoredRow::Encoded(bytes) => bytes.len(),
            StoredRow::Undone(row) => Row::weight(&[], Some(row)),
        };
        rows.for_each(|rows| {
            steps.push(rows.iter().map(of_row).sum::<usize>());
            Ok(())
        })
        .expect("read");
        assert!(steps.iter().sum::<usize>() >= 50 * VALUE_BYTES);
        assert!(steps.iter().all(|bytes| *bytes < 1_300_000), "{steps:?}");
    }
}
