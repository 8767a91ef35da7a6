//! Looks up the records of tokens.

use std::sync::Arc;

use super::{AccessorTarget, TokenHash, TokenRecord, batch, cache::CachedToken, path_of, token_hash};
use crate::{
    barrier::MountId,
    logical::{ApiError, record::Record},
    secret::SecretString,
    state::{Transaction, record_key},
    token::Unsealed,
};

/// Maximum number of ancestors (parent, its parent and so on) of a valid token.
pub(crate) const MAX_ANCESTORS: usize = 64;

/// Returns the record of a token, even if it has expired. `None` if it is unknown or was revoked.
/// An ancestor may have been revoked.
pub(crate) fn find_by_token(
    token: &SecretString,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<Option<Arc<TokenRecord>>, ApiError> {
    let record = if batch::is_batch_token(token) {
        let record = batch::open(token, &unsealed.barrier);
        record.filter(|record| record.created_ms >= unsealed.token_key.since_ms).map(Arc::new)
    } else {
        match token_hash(&unsealed.token_key, token) {
            Some(hash) => find_by_hash(hash, unsealed, txn)?,
            None => None,
        }
    };
    Ok(record.filter(|record| !record.revoked))
}

/// Returns the record of the token with this hash, even if it has expired. `None` if it is unknown.
/// Uses the cache if that is up to date. The record can be that of a revoked token with children.
pub(crate) fn find_by_hash(
    hash: TokenHash,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<Option<Arc<TokenRecord>>, ApiError> {
    if let Some(known) = unsealed.tokens.get(&hash)
        && !txn.has_written(&known.key)
        && txn.version(&known.key)? == Some(known.version)
    {
        return Ok(Some(known.token));
    }
    let path = path_of(hash);
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let Some((bytes, version)) = txn.get_versioned(MountId::VAULT, &path, TokenRecord::KIND)? else {
        return Ok(None);
    };
    let token = Arc::new(TokenRecord::from_bytes(&bytes)?);
    if let Some(version) = version {
        let key = Arc::new(record_key(&unsealed.barrier, MountId::VAULT, &path)?);
        let known = CachedToken { key, version, token: Arc::clone(&token) };
        unsealed.tokens.put(hash, known, bytes.len());
    }
    Ok(Some(token))
}

/// Whether the token `hash` is a descendant of the token `ancestor`. False without an ancestor.
pub(crate) fn is_descendant(
    hash: TokenHash,
    ancestor: Option<TokenHash>,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<bool, ApiError> {
    let Some(ancestor) = ancestor else { return Ok(false) };
    let mut next = Some(hash);
    for _ in 0..MAX_ANCESTORS {
        let Some(hash) = next else { return Ok(false) };
        let Some(record) = find_by_hash(hash, unsealed, txn)? else { return Ok(false) };
        if record.parent == Some(ancestor) {
            return Ok(true);
        }
        next = record.parent;
    }
    Ok(false)
}

/// Returns the record of the token with this accessor. `None` if it is unknown or was revoked.
pub(crate) fn find_by_accessor(
    accessor: &str,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<Option<Arc<TokenRecord>>, ApiError> {
    match hash_by_accessor(accessor, txn)? {
        Some(hash) => Ok(find_by_hash(hash, unsealed, txn)?.filter(|record| !record.revoked)),
        None => Ok(None),
    }
}

/// Returns the hash of the token with this accessor. `None` if the accessor is unknown.
pub(crate) fn hash_by_accessor(accessor: &str, txn: &mut Transaction) -> Result<Option<TokenHash>, ApiError> {
    if accessor.is_empty()
        || accessor.len() > 64
        || !accessor.bytes().all(|byte| byte.is_ascii_alphanumeric())
    {
        return Ok(None);
    }
    Ok(txn.load(&["accessor", accessor])?.map(|AccessorTarget(hash)| hash))
}
