//! `sys/storage/raft/snapshot`: streams a snapshot of the whole vault to the client.
//!
//! The state is frozen between two log entries, and read at the speed of the client while writes
//! continue. The archive is not stored on this node. Writes have priority over the snapshot.
//!
//! `auto_snapshot` takes snapshots on a schedule, and `store` keeps them in a directory or bucket.

pub(super) mod auto_snapshot;
pub(super) mod store;

use std::{
    io::{self, Write},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_raft::{Consensus as _, wall_ms};
use keystead_storage::{
    EncryptedState, Manifest, SnapshotJob, SnapshotPipe, SpaceLevel, StorageError, units,
};
use tokio::{
    runtime::Handle,
    sync::{
        OwnedMutexGuard,
        mpsc::{self, error::SendTimeoutError},
    },
};

use super::{VaultKeys, VaultNode};
use crate::{
    backup::{self, Configuration, KeysteadMeta, Meta, Server},
    logical::{ApiError, Download},
    state::{Transaction, restores},
};

/// Maximum time to wait until another snapshot of this node has been sent.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time to wait if another operation has frozen the state.
/// This can be a snapshot for a follower or a comparison with the digest.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time for which a client or a store may accept no data.
/// Other snapshots of this node wait in the meantime.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of chunks that wait for the client.
const MAX_CHUNKS: usize = 8;
const CHUNK_BYTES: usize = 256 << 10;
/// Pause after each chunk while there are writes.
/// Snapshots compete with writes for the CPU, and for the disk if the client runs on the same
/// machine. This limits a snapshot to about 20 MB/s.
const WRITE_PAUSE: Duration = Duration::from_millis(10);

/// The snapshot in progress, and the results of the scheduled ones.
#[derive(Default)]
pub(super) struct SnapshotState {
    /// Held while a snapshot is being sent. A node sends one at a time.
    sending: Arc<tokio::sync::Mutex<()>>,
    summary: parking_lot::Mutex<auto_snapshot::AutoSnapshotSummary>,
}

impl SnapshotState {
    /// Returns the results of the latest scheduled snapshots.
    pub fn summary(&self) -> auto_snapshot::AutoSnapshotSummary {
        self.summary.lock().clone()
    }
}

impl VaultNode {
    /// Streams a snapshot of the whole vault. It contains all writes acknowledged before the call.
    ///
    /// # Errors
    /// 503 while sealed, without a leader, or if another snapshot takes too long; 507 if the disk is
    /// almost full.
    ///
    /// # Cancel safety
    /// Dropping the future or the download ends the snapshot.
    pub(super) async fn save_snapshot(&self) -> Result<Download, ApiError> {
        let (_, chunks) = self.take_snapshot().await?.send();
        Ok(Download::new(chunks, "application/gzip"))
    }

    /// Freezes the current state, so that it can be sent as a snapshot while writes continue.
    /// It contains all writes acknowledged before the call.
    ///
    /// # Errors
    /// As [`save_snapshot`](Self::save_snapshot).
    pub(super) async fn take_snapshot(&self) -> Result<FrozenSnapshot, ApiError> {
        let replica = self.replica().ok_or(ApiError::Sealed)?;
        let lock = tokio::time::timeout(QUEUE_TIMEOUT, self.snapshot.sending.clone().lock_owned());
        let guard = lock.await.map_err(|_| {
            ApiError::Busy("another snapshot is being taken from this node; try again later".to_owned())
        })?;
        let keys = self.keys.current().ok_or(ApiError::Sealed)?;
        replica.read_barrier().await.map_err(|_| ApiError::NoLeader)?;
        let failed = |error: &dyn std::fmt::Display| ApiError::internal("taking a snapshot", error);
        let space = self.settings.dir.disk().space().refresh().map_err(|e| failed(&e))?;
        if space.level != SpaceLevel::Ample {
            return Err(no_room(space.free_bytes));
        }
        let started = Instant::now();
        let state = replica.state();
        let result = tokio::task::spawn_blocking(move || begin(&*state)).await.map_err(|e| failed(&e))?;
        let (snapshot, writing) = result.map_err(|error| match error {
            StorageError::Full { free_bytes, .. } => no_room(free_bytes),
            StorageError::Busy { reason } => ApiError::Busy(format!("{reason}; try again")),
            error => failed(&error),
        })?;
        let size = snapshot.size();
        // Files that are merged in the meantime are kept until they have been read.
        if space.free_bytes < size + space.watermarks().low_bytes {
            return Err(no_room(space.free_bytes));
        }
        // The metadata must name the root key that the state is encrypted with.
        if self.keys.current().is_none_or(|now| now.root_generation() != keys.root_generation()) {
            return Err(ApiError::Busy(
                "the root key was replaced in the meantime; take the snapshot again".to_owned(),
            ));
        }
        let restored_ms = restores::latest_ms(&mut Transaction::begin(&keys.unsealed().barrier, &*replica))?;
        let meta = self.describe(snapshot.manifest(), &keys, size, restored_ms);
        tracing::info!(index = meta.index, bytes = size, "a snapshot was taken and is being sent");
        // The reader of the pipe gets the error, too.
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = writing.run() {
                tracing::warn!(%error, "reading the state for a snapshot failed");
            }
        }));
        let applied = Box::new(move || replica.applied_index());
        Ok(FrozenSnapshot { snapshot, meta, keys, guard, started, applied })
    }

    fn describe(&self, manifest: &Manifest, keys: &VaultKeys, size: u64, restored_ms: u64) -> Meta {
        let at = manifest.meta.log_id;
        let (index, term) = (at.map_or(0, |id| id.index), at.map_or(0, |id| id.term));
        let replica = self.replica();
        let members = replica.as_ref().map(|replica| replica.members.list()).unwrap_or_default();
        let servers = members.into_iter().map(|member| Server {
            suffrage: u32::from(!member.voter),
            id: member.node_id,
            address: member.cluster_addr,
        });
        // Retention compares these times, so they come from the cluster clock and not from a clock
        // that may be wrong.
        let created_ms = replica.map_or_else(wall_ms, |replica| replica.cluster_time_ms());
        let unsealed = keys.unsealed();
        Meta {
            version: 1,
            id: format!("{term}-{index}-{created_ms}"),
            index,
            term,
            peers: None,
            configuration: Configuration { servers: servers.collect() },
            configuration_index: manifest.meta.membership.as_ref().map_or(0, |(id, _)| id.index),
            size,
            keystead: KeysteadMeta {
                format: backup::FORMAT,
                vault_id: unsealed.vault_id.to_string(),
                root_generation: keys.root_generation(),
                cluster_id: unsealed.cluster_id.clone(),
                cluster_name: unsealed.cluster_name.clone(),
                node_id: self.settings.node_id.clone(),
                created_ms,
                restored_ms,
                digest: hex::encode(manifest.digest),
                rows: manifest.rows,
            },
        }
    }
}

/// A frozen state of the vault that can be sent as a snapshot.
pub(super) struct FrozenSnapshot {
    snapshot: SnapshotPipe,
    /// Metadata of the snapshot.
    pub meta: Meta,
    /// The keys of the vault when the state was frozen.
    pub keys: Arc<VaultKeys>,
    guard: OwnedMutexGuard<()>,
    started: Instant,
    applied: Box<Applied>,
}

/// Function that returns the index of the last applied log entry.
type Applied = dyn Fn() -> u64 + Send;

/// Receives the chunks of a snapshot archive. An archive that ends without an error is complete.
pub(super) type Archive = mpsc::Receiver<io::Result<Bytes>>;

impl FrozenSnapshot {
    /// Streams the archive at the speed of the receiver. Ends when the receiver is dropped.
    pub fn send(self) -> (Meta, Archive) {
        // One slot is reserved for an error at the end.
        let (chunks, archive) = mpsc::channel(MAX_CHUNKS + 1);
        let described = self.meta.clone();
        let working = tokio::task::spawn_blocking(move || {
            let Self { snapshot, meta, keys, guard, started, applied } = self;
            // The channel must close only after the lock is released, because the client may
            // request the next snapshot immediately.
            let end = chunks.clone();
            let sent = send(snapshot, &meta, &keys, applied, chunks);
            drop(guard);
            drop(end);
            match sent {
                Ok(()) => {
                    metrics::counter!("keystead_snapshots_saved_total").increment(1);
                    metrics::histogram!("keystead_snapshot_save_seconds").record(started.elapsed());
                    tracing::info!(milliseconds = started.elapsed().as_millis(), "the snapshot was sent");
                }
                Err(error) => tracing::warn!(%error, "sending a snapshot failed"),
            }
        });
        drop(working);
        (described, archive)
    }
}

fn no_room(free_bytes: u64) -> ApiError {
    ApiError::DiskFull(format!(
        "the disk of this node has no room for the files that a snapshot keeps until they are read ({} free): free space, or take the snapshot from another node",
        units::size(free_bytes)
    ))
}

/// Freezes the state. Waits if another operation has frozen it.
fn begin(state: &dyn EncryptedState) -> Result<(SnapshotPipe, SnapshotJob), StorageError> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    let snapshot = loop {
        match state.snapshot() {
            Err(StorageError::Busy { .. }) if Instant::now() < deadline => std::thread::sleep(RETRY_PAUSE),
            other => break other?,
        }
    };
    snapshot.begin_pipe()
}

/// Writes the archive into the channel.
/// `keys` are those of the frozen state, even if the root key has been replaced since.
fn send(
    snapshot: SnapshotPipe,
    meta: &Meta,
    keys: &VaultKeys,
    applied: Box<Applied>,
    chunks: mpsc::Sender<io::Result<Bytes>>,
) -> io::Result<()> {
    let incomplete = IncompleteError::reserve(&chunks);
    let mut out = ChunkWriter::new(chunks, CLIENT_TIMEOUT, applied);
    backup::write(&mut out, snapshot, meta, |sums| keys.sign_snapshot_checksums(sums))?;
    incomplete.disarm();
    Ok(())
}

/// Sends an error at the end of an incomplete archive.
/// Without it, the client would consider the archive complete.
struct IncompleteError(Option<mpsc::OwnedPermit<io::Result<Bytes>>>);

impl IncompleteError {
    /// Reserves a slot in the channel for the error.
    fn reserve(chunks: &mpsc::Sender<io::Result<Bytes>>) -> Self {
        // If there is none, the receiver is gone.
        Self(chunks.clone().try_reserve_owned().ok())
    }

    /// Releases the slot, because the archive is complete.
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for IncompleteError {
    fn drop(&mut self) {
        if let Some(place) = self.0.take() {
            place.send(Err(io::Error::other("the snapshot is incomplete")));
        }
    }
}

/// Collects bytes into chunks, and sends them to the client.
struct ChunkWriter {
    chunks: mpsc::Sender<io::Result<Bytes>>,
    timeout: Duration,
    pending: Vec<u8>,
    applied: Box<Applied>,
    /// Index of the last applied entry when the previous chunk was sent.
    seen: u64,
}

impl ChunkWriter {
    fn new(chunks: mpsc::Sender<io::Result<Bytes>>, timeout: Duration, applied: Box<Applied>) -> Self {
        Self { chunks, timeout, pending: Vec::with_capacity(CHUNK_BYTES), seen: applied(), applied }
    }

    fn send(&mut self) -> io::Result<()> {
        let applied = (self.applied)();
        if std::mem::replace(&mut self.seen, applied) != applied {
            std::thread::sleep(WRITE_PAUSE);
        }
        let chunk = std::mem::replace(&mut self.pending, Vec::with_capacity(CHUNK_BYTES));
        // This runs on a blocking thread.
        let given = Handle::current().block_on(self.chunks.send_timeout(Ok(chunk.into()), self.timeout));
        given.map_err(|refused| match refused {
            SendTimeoutError::Closed(_) => {
                io::Error::new(io::ErrorKind::BrokenPipe, "the client has disconnected")
            }
            SendTimeoutError::Timeout(_) => io::Error::new(
                io::ErrorKind::TimedOut,
                format!("the client accepted no data for {} s", self.timeout.as_secs()),
            ),
        })
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Growing the buffer would copy it.
        if self.pending.len() + bytes.len() > CHUNK_BYTES {
            self.flush()?;
        }
        self.pending.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.pending.is_empty() { Ok(()) } else { self.send() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn incomplete_snapshot_ends_with_an_error() {
        let sent = |count: u8| {
            let (chunks, archive) = mpsc::channel(2);
            let sent = tokio::task::spawn_blocking(move || {
                let incomplete = IncompleteError::reserve(&chunks);
                let mut out = ChunkWriter::new(chunks, Duration::from_millis(20), Box::new(|| 0));
                for n in 0..count {
                    out.write_all(&[n; CHUNK_BYTES])?;
                }
                out.flush()?;
                incomplete.disarm();
                Ok::<_, io::Error>(())
            });
            (sent, archive)
        };
        let (part, mut archive) = sent(2);
        assert_eq!(part.await.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(archive.recv().await.unwrap().unwrap()[0], 0);
        assert!(archive.recv().await.unwrap().is_err());
        let (whole, mut archive) = sent(1);
        whole.await.unwrap().unwrap();
        assert!(archive.recv().await.unwrap().is_ok() && archive.recv().await.is_none());
    }
}
