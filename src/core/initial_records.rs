//! The first records of a new vault.

use keystead_raft::OLDEST_LEVEL;
use keystead_storage::Write;

use crate::{
    audit::{AUDIT_PATH, AuditTable},
    barrier::MountId,
    lease::{REVOCATIONS_PATH, Revocations},
    logical::ApiError,
    policy::{EPOCH_PATH, PolicyEpoch},
    secret::SecretString,
    state::{MOUNTS_PATH, MountTable, seal_record, seal_vault_record},
    token::{self, TokenRecord, Unsealed},
};

/// Returns the encrypted first records of a new vault, such as its mount table and root token.
///
/// `dev_mounts` adds KV version 2 at `secret/`.
///
/// # Errors
/// If the token is not printable text.
pub fn initial_writes(
    unsealed: &Unsealed,
    root_token: &SecretString,
    now_ms: u64,
    dev_mounts: bool,
) -> Result<Vec<Write>, ApiError> {
    let barrier = &unsealed.barrier;
    let mut writes = vec![
        seal_vault_record(barrier, &MOUNTS_PATH, &MountTable::initial(dev_mounts))?,
        seal_vault_record(barrier, &REVOCATIONS_PATH, &Revocations::default())?,
        seal_vault_record(barrier, &AUDIT_PATH, &AuditTable::default())?,
        seal_vault_record(barrier, &EPOCH_PATH, &PolicyEpoch::default())?,
    ];
    writes.extend(root_token_writes(unsealed, root_token, now_ms)?);
    Ok(writes)
}

/// Returns the encrypted records that make `root_token` a valid root token.
///
/// # Errors
/// If the token is not printable text.
pub fn root_token_writes(
    unsealed: &Unsealed,
    root_token: &SecretString,
    now_ms: u64,
) -> Result<Vec<Write>, ApiError> {
    let hash = token::token_hash(&unsealed.token_key, root_token)
        .ok_or_else(|| ApiError::invalid("the root token must be printable text"))?;
    let mut record = TokenRecord::root(now_ms);
    // Vault has this name for the token of `-dev-root-token-id`. The names of database users show it.
    if !root_token.expose().starts_with("hvs.") {
        record.display_name = "token".to_owned();
    }
    let records = token::records(hash, &record, OLDEST_LEVEL)?;
    let sealed = records.into_iter().map(|put| {
        let path: Vec<&str> = put.path.iter().map(String::as_str).collect();
        seal_record(&unsealed.barrier, MountId::VAULT, &path, put.kind, &put.value)
    });
    sealed.collect()
}
