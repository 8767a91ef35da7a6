//! Re-encrypts all records with the newest barrier key after a rotation, in the background.
//!
//! The leader reads all records, some at a time. Each value names the term of its key, so values
//! with the newest key are only read. A write that changes a record meanwhile uses the newest key
//! anyway. At the end the leader stores the term, so that the next leader does not start again.

use bincode::{Decode, Encode};
use bytes::Bytes;
use keystead_raft::ProposeOutcome;
use keystead_storage::{Check, Child, EncryptedState, FolderKey, RecordKey, Txn, Write};

use super::Progress;
use crate::{
    barrier::{Barrier, MountId, value_key_term},
    core::Core,
    logical::{ApiError, record::record},
    state::{MountEntry, MountTable, Transaction, open_any, seal_vault_record, storage_error},
};

/// Storage path of the record that holds the barrier key term with which all records are encrypted.
pub(crate) const PATH: [&str; 2] = ["core", "sealed-under"];
/// Maximum number of records that one log entry re-encrypts.
const MAX_RECORDS: usize = 64;
/// Maximum size of these records in bytes.
const MAX_BYTES: usize = 256 << 10;
/// Maximum number of records that one step reads.
const MAX_READS: usize = 2_000;
const PAGE_LENGTH: usize = 200;

/// The barrier key term with which all records are encrypted.
#[derive(Encode, Decode)]
struct SealedUnder(u32);
record!(SealedUnder, SEALED_UNDER);

/// Progress of re-encrypting all records after a rotation of the barrier key.
#[derive(Default)]
pub(in crate::core) struct Reencryption {
    /// The term of the newest key.
    term: u32,
    /// Folders that are left, the next one last, each with the last child that was read.
    todo: Vec<(FolderKey, Option<Child>)>,
    reencrypted: u64,
    done: bool,
}

/// The result of one step.
struct StepResult {
    todo: Vec<(FolderKey, Option<Child>)>,
    checks: Vec<Check>,
    writes: Vec<Write>,
}

impl Core {
    /// Re-encrypts some records that are encrypted with an older barrier key.
    ///
    /// # Errors
    /// If the node is sealed or cannot write, and if a record cannot be decrypted. The next step tries the
    /// same record again.
    pub(in crate::core) async fn reencryption_step(&self) -> Result<Progress, ApiError> {
        let (unsealed, replica) = self.open()?;
        let mut position = self.reencryption.lock().await;
        let term = unsealed.barrier.key_term();
        if !replica.leadership().borrow().is_self {
            *position = Reencryption::default();
            return Ok(Progress::Done);
        }
        let state = replica.state();
        if position.term != term {
            let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
            *position = begin(term, &unsealed.barrier, &mut txn)?;
        }
        // Writes are refused while a disk is almost full.
        if position.done || replica.disk_shortage().is_some() {
            return Ok(Progress::Done);
        }
        let found = reencrypt_next(&position.todo, term, &unsealed.barrier, &*state)?;
        let (ends, records) = (found.todo.is_empty(), found.writes.len() as u64);
        let mut writes = found.writes;
        if ends {
            writes.push(seal_vault_record(&unsealed.barrier, &PATH, &SealedUnder(term))?);
        }
        if !writes.is_empty() {
            let entry = Txn { checks: found.checks, writes, ..Txn::default() };
            match self.propose_locked(&*replica, entry).await {
                Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => {}
                // A record was changed meanwhile. The next step reads it again.
                Ok(ProposeOutcome::Conflict { .. }) => return Ok(Progress::More),
                Err(error) => return Err(ApiError::Busy(error.to_string())),
            }
        }
        metrics::counter!("keystead_barrier_resealed_total").increment(records);
        position.todo = found.todo;
        position.reencrypted += records;
        if ends {
            position.done = true;
            tracing::info!(
                term,
                records = position.reencrypted,
                "all records are encrypted with the newest barrier key"
            );
        }
        Ok(Progress::More)
    }
}

fn begin(term: u32, barrier: &Barrier, txn: &mut Transaction) -> Result<Reencryption, ApiError> {
    let SealedUnder(known) = txn.load(&PATH)?.unwrap_or(SealedUnder(1));
    if known >= term {
        return Ok(Reencryption { term, done: true, ..Reencryption::default() });
    }
    let table = MountTable::load(txn)?;
    let all = table.mounts.iter().chain(table.disabled.iter().map(|disabled| &disabled.mount));
    let mounts = all.flat_map(MountEntry::record_roots);
    let roots = std::iter::once(MountId::VAULT).chain(mounts);
    let todo = roots.map(|mount| (FolderKey::root(mount.0), None)).collect();
    debug_assert_eq!(barrier.key_term(), term);
    Ok(Reencryption { term, todo, ..Reencryption::default() })
}

/// Re-encrypts the next records that have an older key, and returns the new position.
fn reencrypt_next(
    todo: &[(FolderKey, Option<Child>)],
    term: u32,
    barrier: &Barrier,
    state: &dyn EncryptedState,
) -> Result<StepResult, ApiError> {
    let mut found = StepResult { todo: todo.to_vec(), checks: Vec::new(), writes: Vec::new() };
    let (mut bytes, mut reads) = (0, 0);
    let invalid = |error| ApiError::internal("walking the records", &error);
    while let Some((folder, after)) = found.todo.pop() {
        let page =
            state.children(&folder, after.clone(), PAGE_LENGTH).map_err(|error| storage_error(&error))?;
        let whole = page.len() < PAGE_LENGTH;
        let (mut last, mut below) = (after, Vec::new());
        let mut full = false;
        for child in page {
            full = found.writes.len() >= MAX_RECORDS || bytes >= MAX_BYTES || reads >= MAX_READS;
            if full {
                break;
            }
            reads += 1;
            if child.folder {
                below.push((folder.folder(&child.segment).map_err(invalid)?, None));
            } else {
                let key = folder.child(&child.segment).map_err(invalid)?;
                bytes += reencrypt_record(key, term, barrier, state, &mut found)?;
            }
            last = Some(child);
        }
        if full || !whole {
            found.todo.push((folder, last));
        }
        found.todo.extend(below);
        if full {
            break;
        }
    }
    Ok(found)
}

/// Re-encrypts a record if it has an older key. Returns the size of the new value.
fn reencrypt_record(
    key: RecordKey,
    term: u32,
    barrier: &Barrier,
    state: &dyn EncryptedState,
    found: &mut StepResult,
) -> Result<usize, ApiError> {
    let Some(record) = state.get(&key).map_err(|error| storage_error(&error))? else { return Ok(0) };
    let of = value_key_term(&record.value).map_err(|error| ApiError::internal("reading a record", &error))?;
    if of >= term {
        return Ok(0);
    }
    let opened = open_any(barrier, key.as_bytes(), &record.value);
    let (kind, value) =
        opened.ok_or_else(|| ApiError::internal("re-encrypting a record", &"it cannot be decrypted"))?;
    let value = Bytes::from(barrier.seal_value(kind, key.as_bytes(), &value));
    let bytes = value.len();
    found.checks.push(Check::Record { key: key.clone(), version: Some(record.version) });
    found.writes.push(Write::Put { key, value });
    Ok(bytes)
}
