//! The token key that came with the snapshot of another vault.
//!
//! Tokens and secret IDs are stored under keyed hashes, which a restore cannot compute again. So a
//! cluster that restores the snapshot of another vault stores that vault's key in a record, and uses
//! it instead of the key from its own keyring. The record is `key[32] since_ms[8]`.

use std::{fs::File, path::Path};

use keystead_storage::{EncryptedState, RecordKey, SnapshotItem, Write};
use zeroize::Zeroizing;

use super::bad_archive;
use crate::{
    backup,
    barrier::{Barrier, MountId, TokenHashing, VaultId, derive_persistent},
    logical::{ApiError, record::kind},
    secret::DerivedKey,
    state::{record_key, seal_record},
};

const PATH: [&str; 2] = ["core", "token-key"];

/// A token key from the snapshot of another vault.
pub(in crate::node) struct RestoredTokenKey {
    /// The key of the hashes.
    pub key: DerivedKey<TokenHashing>,
    /// Cluster time of the restore in milliseconds.
    pub since_ms: u64,
}

impl RestoredTokenKey {
    /// Returns the storage key of the record.
    pub fn record_key(barrier: &Barrier) -> Result<RecordKey, ApiError> {
        record_key(barrier, MountId::VAULT, &PATH)
    }

    /// Reads the record from the state. `None` if the vault uses the key from its keyring.
    pub fn load(state: &dyn EncryptedState, barrier: &Barrier) -> Result<Option<Self>, ApiError> {
        let key = Self::record_key(barrier)?;
        let record = state.get(&key).map_err(|e| ApiError::internal("reading the token key", &e))?;
        record.map(|record| Self::open(barrier, &key, &record.value)).transpose()
    }

    /// Returns the write that stores the record.
    pub fn seal(&self, barrier: &Barrier) -> Result<Write, ApiError> {
        let plain = Zeroizing::new([&self.key.expose()[..], &self.since_ms.to_be_bytes()[..]].concat());
        seal_record(barrier, MountId::VAULT, &PATH, kind::ENGINE, &plain)
    }

    fn open(barrier: &Barrier, key: &RecordKey, sealed: &[u8]) -> Result<Self, ApiError> {
        let failed = |e: &dyn std::fmt::Display| ApiError::internal("reading the token key", e);
        let plain = barrier.open_value(kind::ENGINE, key.as_bytes(), sealed).map_err(|e| failed(&e))?;
        let fields = plain.split_last_chunk::<8>().filter(|(key, _)| key.len() == 32);
        let (key, since_ms) = fields.ok_or_else(|| failed(&"its record has the wrong length"))?;
        let key = DerivedKey::filled(|own| own.copy_from_slice(key));
        Ok(Self { key, since_ms: u64::from_be_bytes(*since_ms) })
    }
}

/// Returns the restored token key, or else the one from the keyring.
pub(super) fn key_in_use(
    restored: Option<RestoredTokenKey>,
    barrier: &Barrier,
    vault_id: VaultId,
) -> DerivedKey<TokenHashing> {
    let own = || derive_persistent(barrier.keyring().persistent_key(), vault_id);
    restored.map_or_else(own, |restored| restored.key)
}

/// Reads the record from a verified snapshot archive, which `barrier` decrypts.
pub(super) async fn find_in_snapshot(
    archive: &Path,
    barrier: &Barrier,
) -> Result<Option<RestoredTokenKey>, ApiError> {
    let key = RestoredTokenKey::record_key(barrier)?;
    let (archive, wanted) = (archive.to_owned(), key.clone());
    let search = tokio::task::spawn_blocking(move || {
        let mut found = None;
        backup::read_verified(File::open(archive)?, |item| {
            if let SnapshotItem::Record { key, record } = item
                && key == wanted
            {
                found = Some(record.value);
            }
            Ok(())
        })?;
        Ok::<_, backup::BackupError>(found)
    });
    let found = search.await.map_err(|e| ApiError::internal("reading a snapshot", &e))?;
    found.map_err(bad_archive)?.map(|sealed| RestoredTokenKey::open(barrier, &key, &sealed)).transpose()
}
