//! openraft's state machine over [`keystead_storage::EncryptedState`].
//!
//! A thread of its own applies the entries, so that a slow disk does not stall openraft's tasks. It
//! decodes each entry, checks origin and tag, applies it and reports the outcome to the proposer.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc as std_mpsc,
    },
};

use bytes::Bytes;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use keystead_storage::{
    Applied, ApplyEntry, ApplyOp, DiskWatch, EncryptedState, Installer, LogId, REBUILD, RaftLog, SpaceLevel,
    StateSnapshot, StorageError,
};
use openraft::{
    OptionalSend,
    storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot},
};
use tokio::sync::{oneshot, watch};

use super::spool::{Spool, Spools};
use crate::{
    application::{Application, TagCheck},
    log::{
        entry::{self, Header, Payload},
        store::payload_of,
    },
    membership::directory::DirectoryCache,
    types::{
        EntryResult, RaftLogId, RaftMembership, SnapshotMeta, StoredMembership, TypeConfig, from_storage,
        io_error, to_storage,
    },
};

/// Maximum number of entries per batch of the apply thread.
const MAX_BATCH: usize = 512;
/// Number of entries after which outcomes are published.
/// Their proposers continue while the rest is applied.
const PUBLISH_ENTRIES: usize = 16;

/// Content of an openraft snapshot: flushed state, a file to send, or received data.
pub(crate) enum SnapshotData {
    /// The state is flushed up to the index of the snapshot. That is enough to purge the log.
    Flushed,
    /// A snapshot that is being written to a local file, to be sent to followers.
    Spooled(Arc<Spool>),
    /// A received snapshot that is complete and not installed yet.
    Staged(Box<Installer>),
}

/// Cluster id and recovery epoch. Log entries with other values are ignored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterEpoch {
    /// Id of the cluster.
    pub cluster_id: [u8; 16],
    /// Epoch of the cluster.
    pub epoch: u64,
}

impl ClusterEpoch {
    /// Returns whether a command is from this cluster and epoch, and from the leader of its term.
    pub(crate) fn accepts(&self, header: &Header, log_id: &LogId) -> bool {
        header.cluster_id == self.cluster_id && header.epoch == self.epoch && header.term == log_id.term
    }
}

/// openraft's state machine: applies committed log entries to the encrypted state.
pub(crate) struct StateMachine {
    state: Arc<dyn EncryptedState>,
    log: Arc<dyn RaftLog>,
    batches: std_mpsc::Sender<ApplyBatch>,
    spools: Arc<Spools>,
    disk: Arc<DiskWatch>,
    applied: watch::Sender<u64>,
    raft_is_running: Arc<AtomicBool>,
}

/// Dependencies of [`StateMachine`].
pub(crate) struct StateMachineParts {
    /// The replicated state.
    pub state: Arc<dyn EncryptedState>,
    /// The log, whose purged index limits which snapshots can be used.
    pub log: Arc<dyn RaftLog>,
    /// Cluster and epoch of this node.
    pub cluster_epoch: ClusterEpoch,
    /// The vault, which checks tags.
    pub application: Arc<dyn Application>,
    /// Members that may appear in a membership entry.
    pub directory: Arc<DirectoryCache>,
    /// Stops the state machine.
    pub fence: Arc<Fence>,
    /// Snapshots for followers.
    pub spools: Arc<Spools>,
    /// Space for snapshots.
    pub disk: Arc<DiskWatch>,
    /// Receives the index of the last applied entry.
    pub applied: watch::Sender<u64>,
    /// Set when openraft runs. Before, it requests a snapshot only to learn its index.
    pub raft_is_running: Arc<AtomicBool>,
}

/// Handle of openraft with this crate's state machine.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

type Responder = Option<ApplyResponder<TypeConfig>>;

/// Committed entries for the thread that applies them, and the channel for its result.
struct ApplyBatch {
    entries: Vec<(LogId, Bytes, Responder)>,
    done: oneshot::Sender<Result<(), StorageError>>,
}

impl StateMachine {
    /// Starts the thread that applies log entries.
    pub(crate) fn start(parts: StateMachineParts) -> io::Result<Self> {
        let StateMachineParts {
            state,
            log,
            cluster_epoch,
            application,
            directory,
            fence,
            spools,
            disk,
            applied,
            raft_is_running,
        } = parts;
        let (batches, queue) = std_mpsc::channel::<ApplyBatch>();
        let applier = Applier {
            fence,
            state: state.clone(),
            cluster_epoch,
            application,
            directory,
            applied: applied.clone(),
        };
        std::thread::Builder::new().name("apply".into()).spawn(move || applier.run(queue))?;
        Ok(Self { state, log, batches, spools, disk, applied, raft_is_running })
    }

    /// Applies entries and waits for the result.
    /// openraft must stop after a failure: a node with a forged entry could otherwise win an
    /// election with its longer log and replicate the entry.
    async fn apply_batch(&self, entries: Vec<(LogId, Bytes, Responder)>) -> io::Result<()> {
        let (done, applied) = oneshot::channel();
        let ended = || io::Error::other("the apply thread has ended");
        self.batches.send(ApplyBatch { entries, done }).map_err(|_| ended())?;
        applied.await.map_err(|_| ended())?.map_err(io_error)
    }

    /// Checks that the disk has space for a snapshot, which is a copy of the state.
    fn check_space(&self) -> Result<(), StorageError> {
        let space = self.disk.status().space;
        if space.level == SpaceLevel::Ample {
            return Ok(());
        }
        Err(StorageError::Full { path: self.spools.dir().to_owned(), free_bytes: space.free_bytes })
    }

    /// Takes a snapshot of the state. Waits while a snapshot or a restore replaces the state.
    fn take_snapshot(&self) -> Result<StateSnapshot, StorageError> {
        self.check_space()?;
        tokio::task::block_in_place(|| self.state.snapshot())
    }

    fn stored_membership(&self) -> io::Result<StoredMembership> {
        match self.state.applied().membership {
            None => Ok(StoredMembership::default()),
            Some((id, payload)) => stored_membership(&id, &payload),
        }
    }
}

fn stored_membership(id: &LogId, payload: &Bytes) -> io::Result<StoredMembership> {
    match entry::decode(payload) {
        Ok(Payload::Membership(membership)) => Ok(StoredMembership::new(Some(from_storage(id)), membership)),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the stored membership is invalid")),
    }
}

/// Converts the metadata of a snapshot from the storage crate's type to openraft's.
pub(crate) fn snapshot_meta(meta: &Applied) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: meta.log_id.as_ref().map(from_storage),
        last_membership: match &meta.membership {
            None => StoredMembership::default(),
            Some((id, payload)) => stored_membership(id, payload)?,
        },
    })
}

/// Switch that stops applying log entries until a restart, after a failure. It keeps the reason.
#[derive(Default)]
pub(crate) struct Fence(parking_lot::Mutex<Option<String>>);

impl Fence {
    /// Stops applying log entries until the process is restarted. The first reason is kept.
    pub(crate) fn set(&self, reason: &str) {
        self.0.lock().get_or_insert_with(|| reason.to_owned());
    }

    /// Returns why log entries are no longer applied. `None` if they are.
    pub(crate) fn reason(&self) -> Option<String> {
        self.0.lock().clone()
    }
}

/// Formats the error message for a disk failure of the log or the state (`what`).
pub(crate) fn storage_failure(what: &str, why: &str) -> String {
    format!(
        "the {what} on this node's disk has failed: {why}; repair or replace the disk and start this node again, or rebuild the node from its peers"
    )
}

struct Applier {
    fence: Arc<Fence>,
    state: Arc<dyn EncryptedState>,
    cluster_epoch: ClusterEpoch,
    application: Arc<dyn Application>,
    directory: Arc<DirectoryCache>,
    applied: watch::Sender<u64>,
}

/// Whether an entry may change how later entries are checked.
/// It then writes the keyring, the member directory or the seal configuration.
fn changes_checks(entry: &ApplyEntry) -> bool {
    let ApplyOp::Command(command) = &entry.op else { return false };
    let txn = &command.txn;
    txn.restore_commit.is_some()
        || txn.writes.iter().any(|write| write.key().as_bytes().first() == Some(&b'c'))
}

impl Applier {
    fn run(self, queue: std_mpsc::Receiver<ApplyBatch>) {
        while let Ok(batch) = queue.recv() {
            if batch.entries.iter().all(|(_, _, responder)| responder.is_none()) {
                // No proposer waits for these entries. This gives way to the log writer, for which
                // one may wait.
                std::thread::yield_now();
            }
            let result = self.apply(batch.entries);
            if let Err(error) = &result {
                tracing::error!(%error, "an entry could not be applied: this node stops replicating");
                let failed = self.state.failure().map(|why| storage_failure("state", &why));
                self.application.fence(&failed.unwrap_or_else(|| error.to_string()));
            }
            let failed = result.is_err();
            // openraft may have shut down.
            drop(batch.done.send(result));
            if failed {
                return;
            }
        }
    }

    fn apply(&self, entries: Vec<(LogId, Bytes, Responder)>) -> Result<(), StorageError> {
        if let Some(first) = self.fence.reason() {
            return Err(StorageError::Stopped { first });
        }
        let (mut ready, mut responders) = (Vec::new(), Vec::new());
        for (id, payload, responder) in entries {
            let entry = self.check_entry(id, payload)?;
            // Later entries are checked after this one is applied.
            let must_apply_now = changes_checks(&entry);
            ready.push(entry);
            responders.push(responder);
            if must_apply_now || ready.len() == PUBLISH_ENTRIES {
                self.apply_ready(&mut ready, &mut responders)?;
            }
        }
        self.apply_ready(&mut ready, &mut responders)
    }

    /// Applies entries and reports their outcomes to the proposers.
    fn apply_ready(
        &self,
        ready: &mut Vec<ApplyEntry>,
        responders: &mut Vec<Responder>,
    ) -> Result<(), StorageError> {
        let Some(last) = ready.last().map(|entry| entry.log_id.index) else { return Ok(()) };
        let outcomes = self.state.apply(std::mem::take(ready))?;
        self.applied.send_replace(last);
        for (responder, outcome) in responders.drain(..).zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(EntryResult(outcome));
            }
        }
        Ok(())
    }

    /// Whether every node of a membership is or was a member of the directory.
    /// A sealed node cannot check the directory and accepts all.
    fn is_in_directory(&self, membership: &RaftMembership) -> bool {
        let directory = self.directory.current();
        !self.application.is_unsealed()
            || membership
                .nodes()
                .all(|(id, _)| directory.member(*id).is_some() || directory.is_tombstoned(*id))
    }

    /// Decodes an entry and decides how to apply it. An unknown or forged entry stops this node.
    /// An entry of another cluster, epoch or term is a no-op on every node.
    fn check_entry(&self, log_id: LogId, payload: Bytes) -> Result<ApplyEntry, StorageError> {
        let damaged = |what: String| StorageError::Damaged {
            what: format!("log entry {log_id}: {what}"),
            remedy: REBUILD.into(),
        };
        let op = match entry::decode(&payload).map_err(|e| damaged(e.to_string()))? {
            Payload::Blank => ApplyOp::Blank,
            Payload::Membership(membership) if !self.is_in_directory(&membership) => {
                return Err(damaged("the membership contradicts the directory".into()));
            }
            Payload::Membership(_) => ApplyOp::Membership(payload),
            Payload::Command { header, body, signed, tag } => {
                if !self.cluster_epoch.accepts(&header, &log_id) {
                    tracing::warn!(
                        index = log_id.index,
                        "ignored a log entry of another cluster, epoch or term"
                    );
                    ApplyOp::NoOp
                } else if self.application.verify_entry(header.key_term, &signed, &tag) == TagCheck::Invalid {
                    return Err(damaged("its tag is wrong: the entry was forged or damaged".into()));
                } else {
                    ApplyOp::Command(entry::to_command(&header, body))
                }
            }
        };
        Ok(ApplyEntry { log_id, op })
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembership)> {
        let applied = self.state.applied();
        Ok((applied.log_id.as_ref().map(from_storage), self.stored_membership()?))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut entries = entries.fuse();
        while let Some(first) = entries.next().await {
            let mut batch = Vec::new();
            let mut ready = Some(first);
            while let Some(item) = ready {
                let (entry, responder) = item?;
                batch.push((to_storage(&entry.log_id), payload_of(&entry), responder));
                ready = if batch.len() < MAX_BATCH { entries.next().now_or_never().flatten() } else { None };
            }
            self.apply_batch(batch).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { state: self.state.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData::Staged(installer) = snapshot else {
            return Err(io::Error::other("only a staged snapshot can be installed"));
        };
        tokio::task::spawn_blocking(move || installer.finish())
            .await
            .map_err(io::Error::other)?
            .map_err(io_error)?;
        let index = self.state.applied().log_id.map_or(0, |id| id.index);
        self.applied.send_if_modified(|applied| {
            let newer = index > *applied;
            *applied = index.max(*applied);
            newer
        });
        tracing::info!(index = meta.last_log_id.map(|id| id.index), "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(
        &mut self,
    ) -> io::Result<Option<openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>>> {
        if !self.raft_is_running.load(Ordering::Acquire) {
            let meta = snapshot_meta(&self.state.applied())?;
            return Ok(Some(Snapshot { meta, snapshot: SnapshotData::Flushed }));
        }
        let floor = self.log.bounds().purged.map_or(0, |id| id.index);
        let spool = match self.spools.latest(floor) {
            Some(spool) => spool,
            // openraft would stop after an error here. It retries a snapshot that cannot be sent.
            None => match self.take_snapshot() {
                Ok(snapshot) => self.spools.start(snapshot),
                Err(error) => self.spools.failed(self.state.applied(), error),
            },
        };
        let meta = snapshot_meta(&spool.meta)?;
        Ok(Some(Snapshot { meta, snapshot: SnapshotData::Spooled(spool) }))
    }
}

/// openraft's snapshot builder. It only flushes the state to disk, so that the log can be purged.
pub(crate) struct SnapshotBuilder {
    state: Arc<dyn EncryptedState>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(
        &mut self,
    ) -> io::Result<openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>> {
        let applied = self.state.applied();
        let (tx, rx) = oneshot::channel();
        self.state.flush(Box::new(move |result| drop(tx.send(result))));
        rx.await.map_err(|_| io::Error::other("the flush thread has ended"))?.map_err(io_error)?;
        let last_membership = match &applied.membership {
            None => StoredMembership::default(),
            Some((id, payload)) => stored_membership(id, payload)?,
        };
        let meta = SnapshotMeta { last_log_id: applied.log_id.as_ref().map(from_storage), last_membership };
        Ok(Snapshot { meta, snapshot: SnapshotData::Flushed })
    }
}
