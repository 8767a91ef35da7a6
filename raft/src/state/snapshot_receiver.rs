//! Receives snapshots from the leader and installs them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_limits::LogRateLimiter;
use keystead_storage::{CHUNK_BYTES, EncryptedState, Installer, Manifest};
use openraft::{async_runtime::watch::WatchReceiver as _, storage::Snapshot};
use tokio::sync::Mutex;

use super::machine::{Raft, SnapshotData, snapshot_meta};
use crate::{transport::wire, types::RaftVote};

/// Time without a part after which another sender may replace an unfinished snapshot.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// The unfinished snapshot of one sender.
struct Incoming {
    sender: u64,
    last_part: Instant,
    vote: RaftVote,
    manifest: Manifest,
    installer: Box<Installer>,
}

/// Receives a snapshot of the state from the leader and installs it. One at a time.
pub(crate) struct SnapshotReceiver {
    raft: Raft,
    state: Arc<dyn EncryptedState>,
    incoming: Mutex<Option<Incoming>>,
}

impl SnapshotReceiver {
    /// Creates the snapshot receiver of a node.
    pub(crate) fn new(raft: Raft, state: Arc<dyn EncryptedState>) -> Self {
        Self { raft, state, incoming: Mutex::default() }
    }

    /// Starts to receive a snapshot from the node `sender`. Returns its size in bytes.
    /// The message holds the sender's vote and the manifest.
    ///
    /// # Errors
    /// A text when another snapshot is being received or the state cannot take this one.
    pub(crate) async fn begin(&self, sender: u64, message: Bytes) -> Result<u64, String> {
        let (vote, manifest) = wire::decode_snapshot_begin(message).map_err(|e| e.to_string())?;
        let manifest = Manifest::from_bytes(&manifest).map_err(|e| e.to_string())?;
        let mut incoming = self.incoming.lock().await;
        let is_busy = incoming.as_ref().is_some_and(|other| {
            // Only a leader sends snapshots, so a higher vote is that of a newer leader.
            other.sender != sender && other.last_part.elapsed() < ABANDONED_AFTER && vote <= other.vote
        });
        if is_busy {
            return Err("another snapshot is being received".into());
        }
        *incoming = None;
        let begun = tokio::task::block_in_place(|| self.state.begin_install(manifest.clone()));
        let installer = begun.map_err(|error| {
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(%error, bytes = manifest.bytes, times, "a snapshot cannot be received; this node lags behind until it can. The disk needs free space of more than twice its size");
            }
            error.to_string()
        })?;
        let (installer, bytes) = (Box::new(installer), manifest.bytes);
        *incoming = Some(Incoming { sender, last_part: Instant::now(), vote, manifest, installer });
        Ok(bytes)
    }

    /// Writes one part of the snapshot that is being received.
    /// The message holds the number of its first chunk, then the chunks.
    ///
    /// # Errors
    /// A text when the part is invalid, which abandons the snapshot.
    pub(crate) async fn part(&self, sender: u64, message: Bytes) -> Result<(), String> {
        let mut incoming = self.incoming.lock().await;
        let mut current = take_from(&mut incoming, sender)?;
        let written = tokio::task::spawn_blocking(move || {
            let result = match message.split_first_chunk::<8>() {
                Some((first, chunks)) => {
                    (u64::from_be_bytes(*first)..).zip(chunks.chunks(CHUNK_BYTES)).try_for_each(
                        |(n, chunk)| current.installer.add_chunk(n, chunk).map_err(|e| e.to_string()),
                    )
                }
                None => Err("malformed part".to_owned()),
            };
            (current, result)
        });
        let (mut current, result) = written.await.map_err(|_| "internal error".to_string())?;
        result?;
        current.last_part = Instant::now();
        *incoming = Some(current);
        Ok(())
    }

    /// Verifies the received snapshot and replaces the state by it. Returns this node's vote.
    ///
    /// # Errors
    /// A text when the snapshot is incomplete, damaged or contradicts the committed log. openraft
    /// would panic on the latter.
    pub(crate) async fn finish(&self, sender: u64) -> Result<RaftVote, String> {
        let mut incoming = take_from(&mut *self.incoming.lock().await, sender)?;
        let checked = tokio::task::spawn_blocking(move || {
            let result = incoming.installer.check();
            (incoming, result)
        });
        let (incoming, result) = checked.await.map_err(|_| "internal error".to_string())?;
        result.map_err(|e| e.to_string())?;
        let meta = snapshot_meta(&incoming.manifest.meta).map_err(|e| e.to_string())?;
        let (committed, term) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            (metrics.local_committed, metrics.current_term)
        };
        let is_beyond_vote = meta.last_log_id.is_some_and(|id| *id.leader_id > incoming.vote.leader_id.term);
        let is_behind = meta.last_log_id.map(|id| id.index) <= committed.map(|id| id.index);
        if is_beyond_vote || (is_behind && meta.last_log_id != committed) {
            return Err(format!("the snapshot contradicts the committed log at term {term}"));
        }
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Staged(incoming.installer) };
        let installed = self.raft.install_full_snapshot(incoming.vote, snapshot).await;
        installed.map(|response| response.vote).map_err(|e| e.to_string())
    }
}

/// Takes the unfinished snapshot of a sender.
fn take_from(incoming: &mut Option<Incoming>, sender: u64) -> Result<Incoming, String> {
    incoming.take_if(|current| current.sender == sender).ok_or_else(|| "no snapshot was begun".into())
}
