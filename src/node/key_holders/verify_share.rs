//! `sys/verify-share`: tells a key holder whether a share is still valid.
//!
//! The seal configuration has a verifier for each share.
//! So this needs no other share, does not unseal anything, and does not affect shares that others
//! are entering.

use keystead_client::documents::ShareFacts;

use crate::{
    logical::ApiError,
    node::{VaultNode, unseal::progress},
    seal::{BREAK_GLASS_SEAL, SealConfig, Share, ShareRejection, ShareSet},
    secret::SecretString,
};

impl VaultNode {
    /// Returns to which set a key share belongs: the unseal, recovery or break-glass keys.
    ///
    /// # Errors
    /// 400 if the share does not belong to this vault, or if its set was replaced.
    pub(in crate::node) fn identify_share(&self, key: &SecretString) -> Result<ShareFacts, ApiError> {
        let configs = self.seal_configs()?;
        let share =
            Share::parse(key.expose()).map_err(|e| ApiError::invalid(progress::share_error_text(&e)))?;
        let mut rejected = None;
        for config in &configs {
            match identify(config, &share) {
                Ok((kind, set)) => {
                    metrics::counter!("keystead_seal_shares_verified").increment(1);
                    let (shares, threshold, generation) = (set.shares, set.threshold, set.generation);
                    let (kind, number) = (kind.to_owned(), share.point.x);
                    return Ok(ShareFacts { valid: true, kind, number, shares, threshold, generation });
                }
                Err(rejection) => {
                    rejected.get_or_insert(rejection);
                }
            }
        }
        metrics::counter!("keystead_seal_shares_refused").increment(1);
        let text = rejected.map_or_else(|| "Vault is not initialized".to_owned(), |why| why.to_string());
        Err(ApiError::invalid(text))
    }
}

fn identify<'c>(
    config: &'c SealConfig,
    share: &Share,
) -> Result<(&'static str, &'c ShareSet), ShareRejection> {
    if let Some(set) = config.recovery.as_ref().filter(|_| config.check_recovery_share(share).is_ok()) {
        return Ok(("recovery", set));
    }
    config.check_share(share)?;
    let (entry, set) = config.shamir().ok_or(ShareRejection::NoShamirSeal)?;
    Ok((if entry.name == BREAK_GLASS_SEAL { "break-glass" } else { "unseal" }, set))
}
