//! Checks whether a token is valid.

use std::sync::Arc;

use crate::{
    core::Core,
    logical::ApiError,
    secret::SecretString,
    state::{Transaction, restores},
    token::{MAX_ANCESTORS, TokenRecord, TokenType, Unsealed, find_by_hash, find_by_token},
};

impl Core {
    /// Returns the record of a token, if the token is valid.
    ///
    /// The transaction conflicts if the token is revoked before it commits.
    pub(in crate::core) fn lookup_token(
        &self,
        token: &SecretString,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<Option<Arc<TokenRecord>>, ApiError> {
        let Some(record) = find_by_token(token, unsealed, txn)? else { return Ok(None) };
        Ok(self.is_valid_token(&record, unsealed, txn)?.then_some(record))
    }

    /// Whether a token is neither expired nor revoked, by itself or together with an ancestor.
    ///
    /// A token can also be revoked with its prefix or its auth method. A recovery from a lost quorum
    /// ends those with limited uses, which include wrapping tokens.
    pub(in crate::core) fn is_valid_token(
        &self,
        record: &TokenRecord,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<bool, ApiError> {
        if record.uses_left > 0 && record.created_ms < restores::recovered_ms(txn)? {
            return Ok(false);
        }
        let revocations = self.revocations.get(&unsealed.barrier, txn)?;
        let now_ms = txn.now_ms();
        let good = |record: &TokenRecord, txn: &mut Transaction| -> Result<bool, ApiError> {
            // The record of a revoked orphan's parent stays for its children. It does not end them.
            if record.revoked {
                return Ok(true);
            }
            if record.expires_ms.is_some_and(|end| end <= now_ms) {
                return Ok(false);
            }
            let ended = revocations.as_ref().is_some_and(|all| {
                all.covers(&record.path, record.created_ms)
                    || (record.token_type == crate::token::TokenType::Batch
                        && all.covers_batch(&record.path, record.created_ms))
                    || record.mount.is_some_and(|method| all.covers_method(method, record.created_ms))
            });
            if ended {
                return Ok(false);
            }
            match record.mount {
                Some(mount) => Ok(self.mounts.table(&unsealed.barrier, txn)?.has_auth(mount, &record.path)),
                None => Ok(true),
            }
        };
        if !good(record, txn)? {
            return Ok(false);
        }
        let mut parent = record.parent;
        for generation in 0..MAX_ANCESTORS {
            let Some(hash) = parent else { return Ok(true) };
            let Some(ancestor) = find_by_hash(hash, unsealed, txn)? else { return Ok(false) };
            // A batch token cannot become an orphan: it ends with its parent, however that ended. A newer
            // token can have the same id as the parent.
            let parent_ended = ancestor.revoked || ancestor.created_ms > record.created_ms;
            let is_batch_orphan = parent_ended && generation == 0 && record.token_type == TokenType::Batch;
            if is_batch_orphan || !good(&ancestor, txn)? {
                return Ok(false);
            }
            parent = ancestor.parent;
        }
        Ok(false)
    }
}
