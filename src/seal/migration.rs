//! Seal migration: from Shamir shares to auto seals and back.
//!
//! Key holders keep their shares.
//! Unseal shares become recovery shares, and vice versa: the KEK that the shares recover wraps a
//! new root key. The root key is replaced because backups may contain root keys that the old seals
//! wrapped.

use std::sync::Arc;

use super::auto_seal::{AutoSeal, SealError};
use super::config::SealConfig;
use super::rotation::NewRootKey;
use crate::secret::Kek;

impl SealConfig {
    /// Migrates the vault to auto seals, with a new root key.
    /// The unseal shares become recovery shares.
    ///
    /// # Errors
    /// The error of the last seal if none of them works. One is enough.
    pub async fn migrate_to_auto_seals(
        &self,
        seals: &[Arc<dyn AutoSeal>],
        now_ms: u64,
    ) -> Result<NewRootKey, SealError> {
        let recovery = self.shamir().map(|(_, set)| set.clone());
        self.with_new_root_key(seals, recovery, now_ms).await
    }

    /// Migrates the vault to a Shamir seal with a new root key. `None` without recovery shares.
    /// The recovery shares become unseal shares.
    ///
    /// `kek` is the key that the recovery shares [`combine`](super::combine) to.
    #[must_use]
    pub fn migrate_to_shares(&self, kek: &Kek, now_ms: u64) -> Option<NewRootKey> {
        Some(self.with_new_root_key_for_shares(kek, self.recovery.clone()?, now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seal::{FileSeal, InitParams, Share, SharePoint, init};

    fn points(shares: &[Share]) -> Vec<SharePoint> {
        shares.iter().map(|share| SharePoint { x: share.point.x, y: share.point.y.duplicate() }).collect()
    }

    #[tokio::test]
    async fn shares_stay_valid_after_migration_there_and_back() {
        let dir = tempfile::tempdir().unwrap();
        let seal: Arc<dyn AutoSeal> = Arc::new(FileSeal::new("file", &dir.path().join("key")));
        let made = init(&InitParams { shares: 5, threshold: 3, now_ms: 1 }).unwrap();
        let root = &made.root_key;
        let there = made.seal_config.migrate_to_auto_seals(std::slice::from_ref(&seal), 2).await.unwrap();
        assert!(!there.root.ct_eq(root) && there.config.verify(root).is_err());
        let (config, root) = (there.config, there.root);
        assert!(config.unwrap_root_with_shares(&points(&made.shares[..3])).is_err());
        assert!(made.shares.iter().all(|share| config.check_recovery_share(share).is_ok()));
        let entry = config.auto_seals().next().unwrap();
        assert!(config.unwrap_root_with_seal(&*seal, entry).await.unwrap().ct_eq(&root));
        let kek = crate::seal::combine(&points(&made.shares[1..4])).unwrap();
        let back = config.migrate_to_shares(&kek, 3).unwrap();
        assert!(!back.root.ct_eq(&root));
        let config = SealConfig::decode(&back.config.encode()).unwrap();
        assert!(config.auto_seals().next().is_none() && config.recovery.is_none());
        assert!(made.shares.iter().all(|share| config.check_share(share).is_ok()));
        assert!(config.unwrap_root_with_shares(&points(&made.shares[2..])).unwrap().ct_eq(&back.root));
    }

    #[tokio::test]
    async fn migration_fails_without_a_working_seal() {
        let made = init(&InitParams { shares: 1, threshold: 1, now_ms: 1 }).unwrap();
        assert!(made.seal_config.migrate_to_auto_seals(&[], 2).await.is_err());
        let gone: Arc<dyn AutoSeal> = Arc::new(FileSeal::new("gone", std::path::Path::new("/no/such/key")));
        assert!(made.seal_config.migrate_to_auto_seals(&[gone], 2).await.is_err());
        assert!(made.seal_config.migrate_to_shares(&Kek::random(), 2).is_none());
    }
}
