//! Deletes records that nothing refers to any more: those of removed mounts, and those that engines
//! no longer need.

use std::panic::{AssertUnwindSafe, catch_unwind};

use keystead_raft::ProposeOutcome;
use keystead_storage::{
    Check, Child, EncryptedState, FolderKey, MAX_OPERATIONS, RecordKey, Txn, Write, operation_count,
};

use super::{Progress, into_entry, panicked, report};
use crate::{
    barrier::MountId,
    core::{Core, registry},
    framework::MountView,
    logical::ApiError,
    state::{MountEntry, MountTable, Transaction, restores, storage_error},
    token::Unsealed,
};

/// Maximum number of records that one step deletes.
const BATCH: usize = 200;

impl Core {
    /// Deletes some records that nothing refers to any more, as one log entry.
    ///
    /// # Errors
    /// If the node is sealed, does not lead or cannot write. A later step does the work.
    pub async fn garbage_collection_step(&self) -> Result<Progress, ApiError> {
        let (unsealed, replica) = self.open()?;
        let state = replica.state();
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let mut table = MountTable::load(&mut txn)?;
        let entry = if table.delete_expired(txn.now_ms(), restores::latest_ms(&mut txn)?) {
            table.store(&mut txn)?;
            into_entry(txn)?
        } else if let Some(&mount) = table.deleted.first() {
            let records = some_records(&*state, mount)?;
            if records.is_empty() {
                table.deleted.remove(0);
                table.store(&mut txn)?;
                into_entry(txn)?
            } else {
                // The entry depends on the mount table, because a restore can bring the mount back.
                bounded_deletes(records, &into_entry(txn)?.checks)
            }
        } else {
            if !table.mounts.iter().any(|mount| collect_garbage(mount, &unsealed, &mut txn)) {
                return Ok(Progress::Done);
            }
            into_entry(txn)?
        };
        match self.propose_locked(&*replica, entry).await {
            Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => Ok(Progress::More),
            // A record was changed meanwhile. The next step tries again.
            Ok(ProposeOutcome::Conflict { .. }) => Ok(Progress::More),
            Err(error) => Err(ApiError::Busy(error.to_string())),
        }
    }
}

/// Lets the engine of a mount delete some records. Returns true if there may be more.
///
/// An engine that fails does not stop the others.
fn collect_garbage(mount: &MountEntry, unsealed: &Unsealed, txn: &mut Transaction) -> bool {
    let Some(engine) = registry::engine(mount) else { return false };
    let collect = AssertUnwindSafe(|| engine.collect_garbage(&mut MountView::new(mount, unsealed, txn)));
    catch_unwind(collect).unwrap_or_else(|_| Err(panicked())).unwrap_or_else(|error| {
        tracing::warn_span!("engine", mount = mount.path).in_scope(|| report("garbage_collection", &error));
        txn.discard_writes();
        false
    })
}

/// Up to [`BATCH`] records below a mount, depth first.
fn some_records(state: &dyn EncryptedState, mount: MountId) -> Result<Vec<RecordKey>, ApiError> {
    let mut records = Vec::new();
    let mut folders = vec![FolderKey::root(mount.0)];
    let invalid = |error| ApiError::internal("walking a removed mount", &error);
    while let Some(folder) = folders.pop() {
        let children = state.children(&folder, None, BATCH).map_err(|error| storage_error(&error))?;
        for Child { segment, folder: is_folder } in children {
            if is_folder {
                folders.push(folder.folder(&segment).map_err(invalid)?);
            } else {
                records.push(folder.child(&segment).map_err(invalid)?);
            }
        }
        if records.len() >= BATCH {
            break;
        }
    }
    records.truncate(BATCH);
    Ok(records)
}

/// An entry with as many deletions as it may hold. Empty folders are deleted with their last
/// record, and count.
fn bounded_deletes(mut records: Vec<RecordKey>, checks: &[Check]) -> Txn {
    loop {
        let writes = records.iter().map(|key| Write::Delete { key: key.clone() }).collect();
        let entry = Txn { checks: checks.to_vec(), writes, ..Txn::default() };
        if operation_count(&entry) <= MAX_OPERATIONS || records.len() == 1 {
            return entry;
        }
        records.truncate(records.len() / 2);
    }
}
