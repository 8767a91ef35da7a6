//! Revokes tokens, and deletes their remaining data in the background.

use super::{TokenHash, TokenRecord, issue::child_path, path_of};
use crate::{
    barrier::MountId,
    lease,
    logical::{ApiError, record::kind},
    quota::lease_count::counted_path,
    state::{Transaction, tasks},
};

/// Maximum number of records or child tokens that one call deletes.
const MAX_DELETIONS: usize = 30;

/// Storage folder of the cubbyhole secrets of all tokens, by token hash.
pub(crate) const CUBBYHOLE: &str = "cubbyhole";

fn delete(txn: &mut Transaction, path: &[String]) -> Result<(), ApiError> {
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    txn.delete(MountId::VAULT, &path)
}

/// Revokes a token. Its descendants become invalid immediately, and are deleted in the background.
pub fn revoke(txn: &mut Transaction, hash: TokenHash, record: &TokenRecord) -> Result<(), ApiError> {
    delete(txn, &path_of(hash))?;
    delete_indexes(txn, hash, record)?;
    if record.policies == [lease::WRAPPING_POLICY] {
        delete(txn, &lease::wrapped_path(&hash))?;
    }
    let name = hex::encode(hash);
    let has_secrets = !txn.is_empty(MountId::VAULT, &[lease::secret::BY_TOKEN, &name])?;
    if has_secrets {
        txn.after_commit(tasks::wake);
    }
    let has_data = has_secrets
        || !txn.is_empty(MountId::VAULT, &["token-child", &name])?
        || !txn.is_empty(MountId::VAULT, &[CUBBYHOLE, &name])?;
    if has_data {
        txn.put(MountId::VAULT, &["token-gone", &name], kind::TOKEN_GONE, vec![1])?;
    }
    if let Some(parent) = record.parent {
        // A revoked parent whose record was kept for its children is deleted with the last of them.
        let name = hex::encode(parent);
        if txn.load::<TokenRecord>(&["token", &name])?.is_some_and(|parent| parent.revoked) {
            txn.put(MountId::VAULT, &["token-gone", &name], kind::TOKEN_GONE, vec![1])?;
        }
    }
    metrics::counter!("keystead_tokens_revoked_total").increment(1);
    Ok(())
}

/// Counts one use of a token with limited uses (`num_uses`). The last use revokes the token.
pub fn consume_use(txn: &mut Transaction, hash: TokenHash, record: &TokenRecord) -> Result<(), ApiError> {
    if record.uses_left <= 1 {
        return revoke(txn, hash, record);
    }
    let left = TokenRecord { uses_left: record.uses_left - 1, ..record.clone() };
    txn.store(&path_of(hash), &left)
}

/// Revokes a token without its children, which become orphans.
pub(crate) fn revoke_orphan(
    txn: &mut Transaction,
    hash: TokenHash,
    record: &TokenRecord,
) -> Result<(), ApiError> {
    let name = hex::encode(hash);
    if txn.is_empty(MountId::VAULT, &["token-child", &name])? {
        return revoke(txn, hash, record);
    }
    delete_indexes(txn, hash, record)?;
    let mut kept = record.clone();
    (kept.revoked, kept.parent, kept.due_minute) = (true, None, None);
    kept.quota = None;
    txn.store(&path_of(hash), &kept)?;
    // The cubbyhole is deleted. The record stays as long as there are children.
    txn.put(MountId::VAULT, &["token-gone", &name], kind::TOKEN_GONE, vec![1])
}

fn delete_indexes(txn: &mut Transaction, hash: TokenHash, record: &TokenRecord) -> Result<(), ApiError> {
    txn.delete(MountId::VAULT, &["accessor", &record.accessor])?;
    delete(txn, &lease::path_below(&lease::token_lease_id(&record.path, &hash)))?;
    if let Some(minute) = record.due_minute {
        delete(txn, &lease::due_path(minute, &hash))?;
    }
    if let Some(quota) = record.quota {
        delete(txn, &counted_path(quota, &hash))?;
    }
    match record.parent {
        Some(parent) => delete(txn, &child_path(&parent, &hash)),
        None => Ok(()),
    }
}

/// Returns the names of up to `limit` revoked tokens that have leases, children or a cubbyhole.
pub fn revoked_with_data(txn: &Transaction, limit: usize) -> Result<Vec<String>, ApiError> {
    Ok(txn.some_names(MountId::VAULT, &["token-gone"], limit)?.into_iter().map(|gone| gone.name).collect())
}

/// Deletes some remaining data of a token from [`revoked_with_data`].
pub fn delete_revoked(name: &str, txn: &mut Transaction) -> Result<(), ApiError> {
    let path = ["token", name];
    let children_live = txn.load::<TokenRecord>(&path)?.is_some_and(|record| record.revoked);
    if lease::secret::end_some_of_token(name, txn)?
        || delete_cubbyhole(txn, &mut vec![CUBBYHOLE.to_owned(), name.to_owned()])?
    {
        return Ok(());
    }
    // The commit depends on this folder, because another transaction may revoke the last child.
    if txn.is_empty(MountId::VAULT, &["token-child", name])? {
        txn.delete(MountId::VAULT, &path)?;
        return txn.delete(MountId::VAULT, &["token-gone", name]);
    }
    if children_live {
        // The last child puts the parent back on the list when it is revoked.
        return txn.delete(MountId::VAULT, &["token-gone", name]);
    }
    for child in txn.some_names(MountId::VAULT, &["token-child", name], MAX_DELETIONS)? {
        txn.delete(MountId::VAULT, &["token-child", name, &child.name])?;
        let Some(hash) = parse_hash(&child.name) else { continue };
        if let Some(record) = txn.load(&["token", &child.name])? {
            revoke(txn, hash, &record)?;
        }
    }
    Ok(())
}

/// Parses the token hash in the name of a record.
fn parse_hash(name: &str) -> Option<TokenHash> {
    hex::decode(name).ok()?.try_into().ok()
}

/// Deletes some records below a cubbyhole folder. Returns whether there were any.
fn delete_cubbyhole(txn: &mut Transaction, folder: &mut Vec<String>) -> Result<bool, ApiError> {
    let path: Vec<&str> = folder.iter().map(String::as_str).collect();
    let mut found = false;
    for name in txn.some_names(MountId::VAULT, &path, MAX_DELETIONS)? {
        found = true;
        folder.push(name.name);
        if name.folder {
            delete_cubbyhole(txn, folder)?;
        } else {
            delete(txn, folder)?;
        }
        folder.pop();
        if txn.write_count() >= 2 * MAX_DELETIONS {
            break;
        }
    }
    Ok(found)
}
