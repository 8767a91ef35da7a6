//! Restores a snapshot.
//! Checks the whole archive, proposes its records in chunks, and makes them the state with one log
//! entry.
//!
//! A cluster keeps its identity: seal configuration, keyring, name, directory and CA stay as they
//! are. A token is valid afterwards only if it was valid before and is in the snapshot. For a node
//! without a vault see [`new_node`], and for the snapshot of another vault [`other_vault`].

mod new_node;
pub(super) mod other_vault;
pub(super) mod token_key;

use std::{
    collections::BTreeMap,
    fs::File,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use keystead_raft::{Consensus as _, ProposeError, ProposeOutcome, Replica};
use keystead_storage::{
    Check, FolderKey, RESTORE_CHUNK_BYTES, RecordKey, RequestId, RestoreChunks, RestoreCommit, SnapshotItem,
    Txn, Version, Write, units,
};
use tokio::sync::{Mutex, MutexGuard, mpsc};

use self::token_key::RestoredTokenKey;
use super::{VaultKeys, VaultNode, sleep_while_running};
use crate::{
    backup::{self, Backup, BackupError, Inspection, KeyRecords},
    barrier::{Barrier, Keyring, MountId},
    core::{background::reencrypt, node::RestoreRequest, sys::seal::share_backup},
    lease::{REVOCATIONS_PATH, Revocations},
    logical::{ApiError, new_request_id},
    seal::SealConfig,
    secret::random_array,
    state::{external_changes, open_any, record_key, records, restores, seal_vault_record},
    token,
};

/// Maximum number of chunks in flight.
///
/// This leaves half of the bytes that a leader admits to other requests.
const IN_FLIGHT: usize = 12;
/// Maximum time to repeat a proposal while the leader is overloaded or the outcome is unknown.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(20);
/// How long to wait for the lock of restores, which maintenance tasks hold for a moment.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum space that the Raft log and merging files of the state take during a restore, in bytes.
const MERGE_BYTES: u64 = 1 << 30;
/// Number of abandoned chunks that one log entry removes.
const CHUNKS_PER_ENTRY: usize = 100;

/// The restore in progress, and the snapshot that waits for its keys.
#[derive(Default)]
pub(super) struct RestoreState {
    /// Held during a restore.
    running: Mutex<()>,
    /// Seal configuration of the snapshot that this node restores once its unseal keys are entered.
    stored_config: parking_lot::Mutex<Option<SealConfig>>,
}

impl RestoreState {
    /// Delays restores until the guard is dropped. `None` during a restore.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, ()>> {
        self.running.try_lock().ok()
    }

    /// Returns the seal configuration of the snapshot that waits for its unseal keys, if any.
    pub fn stored_config(&self) -> Option<SealConfig> {
        self.stored_config.lock().clone()
    }
}

/// Describes how a restore builds the new state from the snapshot and the current state.
struct Plan {
    /// Records of the current state that are kept.
    pub keep: Vec<RecordKey>,
    /// Folders whose records are kept only if they are in both states.
    pub intersect: Vec<FolderKey>,
    /// Folders of the snapshot that are not restored.
    pub leave_out: Vec<FolderKey>,
    /// Records that are written instead of those in the snapshot.
    pub replace: Vec<Write>,
    /// Conditions that must still hold when the restore is committed.
    pub checks: Vec<Check>,
    /// Keys for re-encryption, if the records need other keys than in the snapshot.
    pub reencrypt: Option<ReencryptionKeys>,
}

/// The keys that decrypt the records of a snapshot, and the keys of the current vault.
struct ReencryptionKeys {
    from: Barrier,
    to: Arc<VaultKeys>,
}

impl ReencryptionKeys {
    fn reencrypt(&self, key: &RecordKey, value: &[u8]) -> Result<(RecordKey, bytes::Bytes), BackupError> {
        let invalid = |e: &dyn std::fmt::Display| {
            BackupError::Refused(format!("a record cannot be encrypted again: {e}"))
        };
        let opened = open_any(&self.from, key.as_bytes(), value);
        let (kind, plain) =
            opened.ok_or_else(|| invalid(&"it cannot be decrypted with the keys of the snapshot"))?;
        let (mount, path) = self.from.open_path(key.as_bytes()).map_err(|e| invalid(&e))?;
        let segments: Vec<&str> = path.iter().map(String::as_str).collect();
        let barrier = self.to.barrier();
        let key = barrier.seal_path(mount, &segments).map_err(|e| invalid(&e))?;
        let key = RecordKey::parse(key).map_err(|e| invalid(&e))?;
        let value = barrier.seal_value(kind, key.as_bytes(), &plain);
        Ok((key, value.into()))
    }
}

/// Converts an error of a snapshot archive to the error for the client.
fn bad_archive(error: BackupError) -> ApiError {
    match error {
        BackupError::Io(_) => ApiError::internal("reading a backup", &error),
        _ => ApiError::invalid(error.to_string()),
    }
}

/// Error if the leader lost its quorum or its disk while it committed the restore.
const MAYBE_RESTORED: &str = "outcome unknown: this node lost leadership during the last step of the restore. Check the data, or restore again";

/// Vault's message for a snapshot of another vault. Clients compare this text.
const OTHER_KEYS: &str = "could not verify hash file, possibly the snapshot is using a different set of unseal keys; use the snapshot-force API to bypass this check";

impl VaultNode {
    /// Checks that the disk has enough free space to restore an archive, which is on it already.
    ///
    /// # Errors
    /// 507 with the remedy.
    fn check_space_to_restore(&self, archive: &Path) -> Result<(), ApiError> {
        let archive_bytes = std::fs::metadata(archive).map_or(0, |found| found.len());
        let space = self.settings.dir.disk().space().refresh();
        let space = space.map_err(|e| ApiError::internal("reading the free disk space", &e))?;
        // The chunks and the new state are each as large as the archive, and exist together.
        let need = archive_bytes * 2 + archive_bytes.min(MERGE_BYTES) + space.watermarks().low_bytes;
        let free = space.free_bytes;
        if free >= need {
            return Ok(());
        }
        let (need, free) = (units::size(need), units::size(free));
        Err(ApiError::DiskFull(format!(
            "nothing was restored: a restore needs {need} of free disk space on this node, and it has {free}; free space on its file system or enlarge it"
        )))
    }

    /// Restores a snapshot into the cluster of this node, which must be the leader.
    /// A single node may instead seal itself to become the vault of the snapshot.
    ///
    /// # Errors
    /// 400 for an archive that is damaged, forged, or of another vault or root key. 503 if
    /// leadership was lost before anything changed. 409 if the outcome is unknown.
    pub(super) async fn restore_in_place(&self, mut request: RestoreRequest) -> Result<(), ApiError> {
        let inspection = request.inspection.take();
        let archive = request.archive.as_path();
        let busy = |_| {
            ApiError::Busy(
                "another restore is running, or the keyring is being changed; try again when it has finished"
                    .to_owned(),
            )
        };
        let _guard = tokio::time::timeout(LOCK_TIMEOUT, self.restore.running.lock()).await.map_err(busy)?;
        let began = std::time::Instant::now();
        let (replica, keys) = self.replica_and_keys()?;
        self.check_space_to_restore(archive)?;
        let (backup, found) = inspect(archive, inspection).await?;
        let other_vault = backup.seal.vault_id != keys.unsealed().vault_id;
        if other_vault && !request.force {
            return Err(ApiError::invalid(OTHER_KEYS));
        }
        if request.root.is_none() && (other_vault || backup.seal.root_generation != keys.root_generation()) {
            let config = seal_config_of(&backup, &found)?;
            request.root = self.root_key_from_seals(&config).await;
            if let Some(root) = &request.root {
                found.open(&backup, root).map_err(bad_archive)?;
            }
            // An older snapshot of this vault is restored in place if its root key is known.
            let may_become_other_vault =
                request.force && !request.revoke_tokens && (other_vault || request.root.is_none());
            if may_become_other_vault
                && self.can_become_other_vault(&replica, &config, request.root.is_some())
            {
                self.save_state_before_restore().await?;
                return self.become_other_vault(archive, config).await;
            }
        }
        let from = open_snapshot(&keys, &backup, &found, &request)?;
        let other_key = other_token_key(&replica, &keys, &backup, &from, &request).await?;
        let takes_over_token_key = other_key.is_some();
        let plan = plan_in_place(&replica, &keys, &backup, from, other_key, &request)?;
        if takes_over_token_key {
            self.save_state_before_restore().await?;
        }
        if let Some(shortage) = replica.disk_shortage() {
            return Err(ApiError::DiskFull(format!("nothing was restored: {shortage}")));
        }
        let of_index = backup.meta.index;
        let (version, records) = propose_chunks_and_commit(&replica, archive, plan).await?;
        metrics::counter!("keystead_backup_restored_total").increment(1);
        tracing::info!(
            records,
            of_index,
            other_vault,
            generation = version.generation,
            seconds = began.elapsed().as_secs_f64(),
            "a snapshot was restored"
        );
        Ok(())
    }

    /// Removes the chunks of a restore that failed or whose leader is gone.
    async fn remove_abandoned_chunks(&self) -> Result<(), ApiError> {
        let Ok(_guard) = self.restore.running.try_lock() else { return Ok(()) };
        let Some(replica) = self.replica() else { return Ok(()) };
        loop {
            if !self.keys.is_unsealed() || !replica.leadership().borrow().is_self {
                return Ok(());
            }
            let found = replica
                .state()
                .restore_chunks(CHUNKS_PER_ENTRY)
                .map_err(|e| ApiError::internal("reading the chunks of a restore", &e))?;
            if found.is_empty() {
                return Ok(());
            }
            let writes = found.into_iter().map(|key| Write::Delete { key }).collect();
            match replica.propose(Txn { writes, ..Txn::default() }).await {
                Ok(_) => {}
                Err(error) => return Err(ApiError::Busy(error.to_string())),
            }
        }
    }
}

/// Background task that removes the chunks of failed restores, on the leader.
pub(super) async fn collect_garbage(
    node: std::sync::Weak<VaultNode>,
    mut stopping: tokio::sync::watch::Receiver<bool>,
) {
    const INTERVAL: Duration = Duration::from_secs(5);
    loop {
        if !sleep_while_running(&mut stopping, INTERVAL).await {
            return;
        }
        let Some(node) = node.upgrade() else { return };
        if let Err(error) = node.remove_abandoned_chunks().await {
            tracing::debug!(%error, "abandoned chunks of a restore were not removed; trying again");
        }
    }
}

/// Verifies the snapshot's MAC, and decrypts its keyring.
///
/// The root key is either the current one, or the one of the snapshot, which a seal has decrypted
/// or the operator has entered.
fn open_snapshot(
    keys: &VaultKeys,
    backup: &Backup,
    found: &KeyRecords,
    request: &RestoreRequest,
) -> Result<Barrier, ApiError> {
    let seal = &backup.seal;
    let is_own = seal.vault_id == keys.unsealed().vault_id;
    let (then, now) = (seal.root_generation, keys.root_generation());
    match &request.root {
        Some(root) => found.open(backup, root).map_err(bad_archive),
        None if is_own && then == now => found.open(backup, keys.root()).map_err(bad_archive),
        None if seal_config_of(backup, found)?.shamir().is_none() => Err(ApiError::invalid(
            "nothing was restored: only a seal can open the snapshot, and no seal of this node does. Add the seal block of the cluster that saved it to the configuration; the log of this node shows why its seals failed",
        )),
        None if is_own => Err(ApiError::invalid(format!(
            "the snapshot was made with root key generation {then}, and the present one is {now}: enter the unseal keys of that time with `keystead operator raft snapshot restore -shares`, or restore it on a node that is not initialized"
        ))),
        None => Err(ApiError::invalid(
            "the snapshot is of another vault, and this cluster needs its unseal keys in advance: enter them with `keystead operator raft snapshot restore -force -shares`, or restore it on a single node with the same type of seal, and let the other nodes join",
        )),
    }
}

/// Returns the seal configuration of a snapshot, which must be of the vault that signed it.
fn seal_config_of(backup: &Backup, found: &KeyRecords) -> Result<SealConfig, ApiError> {
    let config = found.seal_config().map_err(bad_archive)?;
    if (config.vault_id, config.root_generation) != (backup.seal.vault_id, backup.seal.root_generation) {
        return Err(ApiError::invalid("the snapshot contains the seal configuration of another vault"));
    }
    Ok(config)
}

/// Returns the token key of a snapshot whose tokens are unrelated to the present ones.
/// That is a snapshot of another vault, or one from before this cluster restored such a snapshot.
///
/// # Errors
/// 400 if such a restore is not forced.
async fn other_token_key(
    replica: &Replica,
    keys: &VaultKeys,
    backup: &Backup,
    from: &Barrier,
    request: &RestoreRequest,
) -> Result<Option<RestoredTokenKey>, ApiError> {
    let present = RestoredTokenKey::load(&*replica.state(), keys.barrier())?;
    if present.is_none() && !request.force {
        return Ok(None);
    }
    let (own_id, their_id) = (keys.unsealed().vault_id, backup.seal.vault_id);
    let present = token_key::key_in_use(present, keys.barrier(), own_id);
    let key =
        token_key::key_in_use(token_key::find_in_snapshot(&request.archive, from).await?, from, their_id);
    match (own_id == their_id && key.ct_eq(&present), request.force) {
        (true, _) => Ok(None),
        (false, true) => Ok(Some(RestoredTokenKey { key, since_ms: replica.cluster_time_ms() })),
        (false, false) => Err(ApiError::invalid(OTHER_KEYS)),
    }
}

/// Whether the keyring `present` can decrypt all records that `snapshot` can decrypt.
fn has_all_keys(present: &Keyring, snapshot: &Keyring) -> bool {
    let terms: BTreeMap<_, _> = present.barrier_terms().iter().map(|term| (term.term, &term.key)).collect();
    snapshot.path_key().ct_eq(present.path_key())
        && snapshot
            .barrier_terms()
            .iter()
            .all(|term| terms.get(&term.term).is_some_and(|present| present.ct_eq(&term.key)))
}

/// Decides which records are restored. With `other_key`, the snapshot's tokens replace all others.
fn plan_in_place(
    replica: &Replica,
    keys: &Arc<VaultKeys>,
    backup: &Backup,
    from: Barrier,
    other_key: Option<RestoredTokenKey>,
    request: &RestoreRequest,
) -> Result<Plan, ApiError> {
    let same_keys = backup.seal.vault_id == keys.unsealed().vault_id
        && has_all_keys(keys.barrier().keyring(), from.keyring());
    let folder = |path: &[&str]| {
        let sealed = keys.barrier().seal_folder(MountId::VAULT, path);
        let sealed = sealed.map_err(|e| ApiError::internal("path of the tokens", &e))?;
        FolderKey::parse(sealed).map_err(|e| ApiError::internal("path of the tokens", &e))
    };
    let state = replica.state();
    let check = |key: RecordKey| -> Result<Check, ApiError> {
        let record = state.get(&key).map_err(|e| ApiError::internal("reading the state", &e))?;
        Ok(Check::Record { key, version: record.map(|record| record.version) })
    };
    let checks = vec![check(records::seal_config_key())?, check(records::keyring_key())?];
    let (mut keep, mut intersect) = (cluster_records(keys)?, Vec::new());
    let mut replace = vec![restores::of_vault(keys.barrier(), replica.cluster_time_ms())?];
    for path in share_backup::paths() {
        keep.push(record_key(keys.barrier(), MountId::VAULT, &path)?);
    }
    if other_key.is_some() || request.practice {
        external_changes::check_feature_level(replica.feature_level())?;
        replace.push(external_changes::disable(keys.barrier(), replica.cluster_time_ms())?);
    } else {
        keep.push(record_key(keys.barrier(), MountId::VAULT, &external_changes::PATH)?);
    }
    match &other_key {
        Some(key) => replace.push(key.seal(keys.barrier())?),
        None => {
            keep.push(RestoredTokenKey::record_key(keys.barrier())?);
            intersect.push(folder(&["token"])?);
        }
    }
    // Batch tokens are in neither state. Only the record of revocations ends them, so it is kept,
    // or all tokens are revoked. Another token key ends them, too.
    if request.revoke_tokens {
        let all = Revocations::all_tokens(replica.cluster_time_ms());
        replace.push(seal_vault_record(keys.barrier(), &REVOCATIONS_PATH, &all)?);
    } else if other_key.is_none() {
        keep.push(record_key(keys.barrier(), MountId::VAULT, &REVOCATIONS_PATH)?);
    }
    if other_key.is_none() {
        // An older snapshot must not revive the one-time credentials that a recovery has ended.
        keep.push(record_key(keys.barrier(), MountId::VAULT, &restores::Recovery::PATH)?);
    }
    let mut leave_out = Vec::new();
    if request.revoke_tokens {
        // Without tokens, the records that refer to tokens are useless.
        for name in token::FOLDERS {
            leave_out.push(folder(&[name])?);
        }
    }
    if !same_keys {
        // Records are encrypted with the newest key, so the snapshot's progress of a re-encryption
        // is wrong.
        leave_out.push(folder(&reencrypt::PATH)?);
    }
    Ok(Plan {
        keep,
        replace,
        leave_out,
        intersect,
        checks,
        reencrypt: (!same_keys).then(|| ReencryptionKeys { from, to: Arc::clone(keys) }),
    })
}

/// Returns the storage keys of the records that identify the cluster and its keys.
/// They are never restored.
fn cluster_records(keys: &VaultKeys) -> Result<Vec<RecordKey>, ApiError> {
    Ok(vec![
        records::seal_config_key(),
        records::keyring_key(),
        records::cluster_name_key(),
        records::directory_key(),
        records::cluster_ca_key(keys.barrier())?,
    ])
}

/// Checks a whole snapshot archive, unless `inspection` has the result from the upload.
/// Returns its metadata and its key records.
async fn inspect(
    archive: &Path,
    inspection: Option<Box<Inspection>>,
) -> Result<(Backup, KeyRecords), ApiError> {
    let inspection = match inspection {
        Some(inspection) => *inspection,
        None => {
            let archive = archive.to_owned();
            let inspected = tokio::task::spawn_blocking(move || backup::inspect(File::open(&archive)?));
            inspected.await.map_err(|e| ApiError::internal("reading a snapshot", &e))?
        }
    };
    inspection.map_err(bad_archive)
}

/// Proposes all records of an archive that was [inspected](inspect), and makes them the state.
/// Returns the version of the new state and the number of records.
///
/// # Errors
/// Like [`VaultNode::restore_in_place`].
async fn propose_chunks_and_commit(
    replica: &Replica,
    archive: &Path,
    plan: Plan,
) -> Result<(Version, u64), ApiError> {
    let restore: [u8; 16] = random_array();
    // A cluster can have a lower limit for entries.
    let chunk_bytes = RESTORE_CHUNK_BYTES.min(replica.max_entry_size() as usize / 2);
    let (chunks, mut ready) = mpsc::channel(IN_FLIGHT);
    let plan = Arc::new(plan);
    let (planned, archive) = (Arc::clone(&plan), archive.to_owned());
    let sending =
        tokio::task::spawn_blocking(move || send_chunks(&archive, restore, chunk_bytes, &planned, &chunks));
    let mut in_flight = FuturesUnordered::new();
    while let Some(chunk) = ready.recv().await {
        in_flight.push(propose_chunk(replica, chunk));
        if in_flight.len() == IN_FLIGHT
            && let Some(staged) = in_flight.next().await
        {
            staged?;
        }
    }
    let sent = sending.await.map_err(|e| ApiError::internal("reading a backup", &e))?;
    let commit = match sent {
        Ok(commit) => RestoreCommit { keep: plan.keep.clone(), intersect: plan.intersect.clone(), ..commit },
        Err(error) => return Err(bad_archive(error)),
    };
    while let Some(staged) = in_flight.next().await {
        staged?;
    }
    let records = commit.records;
    commit_restore(replica, commit, plan.checks.clone()).await.map(|version| (version, records))
}

/// Reads an archive that was [inspected](inspect), and sends its records in chunks to `ready`.
fn send_chunks(
    archive: &PathBuf,
    restore: [u8; 16],
    chunk_bytes: usize,
    plan: &Plan,
    ready: &mpsc::Sender<Write>,
) -> Result<RestoreCommit, BackupError> {
    let mut chunks = RestoreChunks::new(restore, chunk_bytes);
    // The channel is closed after a failed proposal. The receiver knows the reason.
    let send = |chunk: Write| {
        ready.blocking_send(chunk).map_err(|_| BackupError::Refused("the restore was abandoned".to_owned()))
    };
    let mut replaced = Vec::new();
    for write in &plan.replace {
        if let Write::Put { key, value } = write {
            chunks.add(key, value.clone());
            replaced.push(key);
        }
    }
    backup::read_verified(File::open(archive)?, |item| {
        // Unencrypted records belong to the cluster, or to a restore that was in progress.
        let SnapshotItem::Record { key, record } = item else { return Ok(()) };
        if key.parent().is_none() || plan.keep.contains(&key) {
            return Ok(());
        }
        let (key, value) = match &plan.reencrypt {
            Some(keys) => keys.reencrypt(&key, &record.value)?,
            None => (key, record.value),
        };
        if plan.keep.contains(&key)
            || replaced.contains(&&key)
            || plan.leave_out.iter().any(|folder| key.as_bytes().starts_with(folder.as_bytes()))
        {
            return Ok(());
        }
        chunks.add(&key, value);
        while let Some(chunk) = chunks.next_chunk() {
            send(chunk)?;
        }
        Ok(())
    })?;
    let (last, commit) = chunks.finish();
    last.map_or(Ok(()), send)?;
    Ok(commit)
}

/// Proposes one chunk of the restored records, with retries.
///
/// Writing it twice has no effect, so it can be repeated after an unknown outcome.
async fn propose_chunk(replica: &Replica, chunk: Write) -> Result<(), ApiError> {
    let deadline = tokio::time::Instant::now() + PROPOSE_TIMEOUT;
    loop {
        let txn = Txn { writes: vec![chunk.clone()], ..Txn::default() };
        match replica.propose(txn).await {
            Ok(ProposeOutcome::Applied(_)) => return Ok(()),
            Ok(other) => return Err(ApiError::internal("staging a chunk", &format!("{other:?}"))),
            Err(ProposeError::Overloaded | ProposeError::Unknown)
                if tokio::time::Instant::now() < deadline
                    && replica.disk_shortage().is_none()
                    && !another_leads(replica) =>
            {
                tokio::time::sleep(RETRY).await;
            }
            Err(error) => return Err(restore_failed(replica, &error)),
        }
    }
}

/// Whether another node leads.
///
/// A node whose disk hangs may only see unknown outcomes and not know that it was deposed.
fn another_leads(replica: &Replica) -> bool {
    let leadership = replica.leadership();
    let leadership = leadership.borrow();
    leadership.leader.is_some() && !leadership.is_self
}

fn restore_failed(replica: &Replica, error: &ProposeError) -> ApiError {
    match replica.disk_shortage() {
        Some(shortage) => ApiError::DiskFull(format!("nothing was restored: {shortage}")),
        None => ApiError::Busy(format!("nothing was restored: {error}; restore again")),
    }
}

/// Replaces the state by the records of all proposed chunks.
async fn commit_restore(
    replica: &Replica,
    commit: RestoreCommit,
    checks: Vec<Check>,
) -> Result<Version, ApiError> {
    let deadline = tokio::time::Instant::now() + PROPOSE_TIMEOUT;
    let id: RequestId = new_request_id();
    let held = checks.len();
    let mut unsure = false;
    loop {
        let restore_commit = Some(Box::new(commit.clone()));
        let txn = Txn { request_id: id, checks: checks.clone(), restore_commit, ..Txn::default() };
        match replica.propose(txn).await {
            Ok(ProposeOutcome::Applied(version) | ProposeOutcome::Duplicate { version, .. }) => {
                return Ok(version);
            }
            Ok(ProposeOutcome::Conflict { check }) => {
                return Err(match check < held {
                    true => ApiError::Busy(
                        "nothing was restored, because the keys of the vault were changed in the meantime; restore again"
                            .to_owned(),
                    ),
                    false => ApiError::internal("committing a restore", &"the staged chunks are incomplete"),
                });
            }
            Err(error) => {
                // A replica that stops may still have sent the entry.
                unsure |= matches!(error, ProposeError::Unknown | ProposeError::Stopped(_));
                let again = matches!(error, ProposeError::Overloaded | ProposeError::Unknown)
                    && tokio::time::Instant::now() < deadline
                    && !another_leads(replica);
                if again {
                    tokio::time::sleep(RETRY).await;
                }
                match replica.state().request(id) {
                    Some((version, _)) => return Ok(version),
                    None if again => {}
                    None if unsure => return Err(ApiError::OutcomeUnknownBecause(MAYBE_RESTORED.to_owned())),
                    None => return Err(restore_failed(replica, &error)),
                }
            }
        }
    }
}
