//! Assigns existing tokens to lease count quotas after the quotas have changed.
//! This is a background task of the leader.
//!
//! It reads the records of all tokens in steps, and writes only those to which another quota
//! applies now.

use std::sync::Arc;

use keystead_storage::{Child, EncryptedState, FolderKey, Record, RecordKey};

use super::{
    MAX_QUOTAS,
    lease_count::{COUNTED, LeaseCounter, LeaseQuotas, counted_path},
};
use crate::{
    barrier::MountId,
    logical::{
        ApiError,
        record::{Record as _, kind},
    },
    state::{MountTable, Transaction, storage_error},
    token::TokenRecord,
};

/// Maximum number of tokens that a step writes, with three records each.
const MAX_WRITES: usize = 80;
/// Number of tokens that a step reads if none of them has to be written.
const MAX_READS: usize = 1_000;
/// Maximum size in bytes of the token records that a step writes.
/// A single larger record is permitted. The smallest limit for a log entry is twice as much.
const MAX_STEP_BYTES: usize = 32 << 10;

/// Background task that assigns existing tokens to changed lease count quotas.
/// Its progress is not stored: a new leader starts again, and finds most of the work done.
#[derive(Default)]
pub struct Recount(Option<Progress>);

struct Progress {
    /// The quotas that apply now. The task starts again when they change.
    quotas: Arc<LeaseQuotas>,
    /// The last token before the latest step.
    before: Option<Child>,
    /// The last token of the latest step.
    after: Option<Child>,
}

impl Recount {
    /// Assigns some tokens to their quotas in `txn`. Returns `txn`, or `None` if nothing is left.
    pub(crate) fn next_step(
        &mut self,
        counter: &LeaseCounter,
        mounts: &MountTable,
        state: &dyn EncryptedState,
        mut txn: Transaction,
    ) -> Result<Option<Transaction>, ApiError> {
        let generation = state.applied().generation;
        let due = |quotas: &Arc<LeaseQuotas>| !quotas.up_to_date || quotas.generation != generation;
        let progress = self.0.take();
        let Some(quotas) = counter.quotas(&mut txn)?.filter(due) else { return Ok(None) };
        if quotas.generation != generation {
            quotas.with_new_ids(generation).store(&mut txn)?;
            return Ok(Some(txn));
        }
        let before = progress
            .filter(|progress| Arc::ptr_eq(&progress.quotas, &quotas))
            .and_then(|progress| progress.after);
        let (after, at_end) = assign_tokens(before.clone(), &quotas, mounts, state, &mut txn)?;
        if at_end && !delete_old_counts(&quotas, &mut txn)? {
            LeaseQuotas { up_to_date: true, ..(*quotas).clone() }.store(&mut txn)?;
        }
        self.0 = Some(Progress { quotas, before, after });
        Ok(Some(txn))
    }

    /// Repeats the latest step at the next call, because its transaction failed.
    /// A token was used or revoked in the meantime.
    pub(crate) fn repeat_step(&mut self) {
        if let Some(progress) = &mut self.0 {
            progress.after = progress.before.take();
        }
    }
}

/// Assigns the tokens that follow `after` until there is enough to write.
/// Returns the last token, and whether it was the last of all.
fn assign_tokens(
    mut after: Option<Child>,
    quotas: &LeaseQuotas,
    mounts: &MountTable,
    state: &dyn EncryptedState,
    txn: &mut Transaction,
) -> Result<(Option<Child>, bool), ApiError> {
    let invalid = |error: &dyn std::fmt::Display| ApiError::internal("parsing the path of a token", error);
    let folder = txn.barrier().seal_folder(MountId::VAULT, &["token"]).map_err(|error| invalid(&error))?;
    let folder = FolderKey::parse(folder).map_err(|error| invalid(&error))?;
    let (mut read, mut bytes) = (0, 0);
    while txn.write_count() == 0 && read < MAX_READS {
        let page =
            state.children(&folder, after.clone(), MAX_WRITES).map_err(|error| storage_error(&error))?;
        if page.is_empty() {
            return Ok((after, true));
        }
        read += page.len();
        for child in page {
            let key = folder.child(&child.segment).map_err(|error| invalid(&error))?;
            if let Some(found) = state.get(&key).map_err(|error| storage_error(&error))? {
                let size = found.value.len();
                if bytes > 0 && bytes + size > MAX_STEP_BYTES {
                    return Ok((after, false));
                }
                if assign_token(&key, found, quotas, mounts, txn)? {
                    bytes += size;
                }
            }
            after = Some(child);
        }
    }
    Ok((after, false))
}

/// Deletes some records of deleted quotas. Returns false if there were none.
fn delete_old_counts(quotas: &LeaseQuotas, txn: &mut Transaction) -> Result<bool, ApiError> {
    for folder in txn.some_names(MountId::VAULT, &[COUNTED], 2 * MAX_QUOTAS)? {
        if quotas.contains(&folder.name) {
            continue;
        }
        for token in txn.some_names(MountId::VAULT, &[COUNTED, &folder.name], MAX_WRITES)? {
            txn.delete(MountId::VAULT, &[COUNTED, &folder.name, &token.name])?;
        }
        return Ok(true);
    }
    Ok(false)
}

/// Assigns a token to the quota that applies to it.
/// Returns false if it was assigned already; the transaction does not depend on the token then.
fn assign_token(
    key: &RecordKey,
    found: Record,
    quotas: &LeaseQuotas,
    mounts: &MountTable,
    txn: &mut Transaction,
) -> Result<bool, ApiError> {
    let barrier = Arc::clone(txn.barrier());
    let bytes = barrier
        .open_value(kind::TOKEN, key.as_bytes(), &found.value)
        .map_err(|error| ApiError::internal("decrypting a token record", &error))?;
    let mut record = TokenRecord::from_bytes(&bytes)?;
    let quota = if record.revoked { None } else { quotas.quota_for(&record, mounts) };
    if record.quota == quota {
        return Ok(false);
    }
    txn.depend_on(key.clone(), Some(found.version));
    let path = barrier.open_path(key.as_bytes());
    let (_, path) = path.map_err(|error| ApiError::internal("parsing the path of a token", &error))?;
    let name = path.last().map(String::as_str).unwrap_or_default();
    let hash = hex::decode(name).ok().and_then(|hash| hash.try_into().ok());
    let hash = hash.ok_or_else(|| ApiError::internal("parsing the path of a token", &"not a hash"))?;
    if let Some(former) = record.quota {
        let path = counted_path(former, &hash);
        txn.delete(MountId::VAULT, &[&path[0], &path[1], &path[2]])?;
    }
    if let Some(quota) = quota {
        let path = counted_path(quota, &hash);
        txn.put(MountId::VAULT, &[&path[0], &path[1], &path[2]], kind::COUNTED, vec![1])?;
    }
    record.quota = quota;
    txn.store(&["token", name], &record)?;
    Ok(true)
}
