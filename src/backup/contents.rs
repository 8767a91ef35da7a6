//! Decrypts every record of a snapshot, to prove that it can be restored.

use std::collections::BTreeMap;

use bytes::Bytes;
use keystead_raft::{Directory, OLDEST_LEVEL};
use keystead_storage::{RecordKey, SnapshotItem};

use super::{Backup, BackupError};
use crate::{
    barrier::{Barrier, Keyring, RecordType, derive},
    logical::record::kind,
    seal::SealConfig,
    secret::RootKey,
    state::{open_any, records::seal_config_and_keyring_keys},
};

/// The seal configuration and the keyring of a snapshot, which are needed to decrypt it.
#[derive(Default, Clone)]
pub struct KeyRecords {
    seal_config: Option<Bytes>,
    keyring: Option<Bytes>,
    /// Feature level of the cluster that saved the snapshot.
    feature_level: Option<u32>,
}

impl KeyRecords {
    /// Stores a copy of `item` in this value if it is the seal configuration or the keyring.
    pub fn collect(&mut self, item: &SnapshotItem) {
        if let SnapshotItem::Record { key, record } = item {
            let [seal_config, keyring] = seal_config_and_keyring_keys();
            if *key == seal_config {
                self.seal_config = Some(record.value.clone());
            } else if *key == keyring {
                self.keyring = Some(record.value.clone());
            } else if *key == Directory::key() {
                // A restore does not use the directory, so it need not be readable.
                let decoded = Directory::decode(&record.value).ok();
                self.feature_level = decoded.map(|(directory, _)| directory.feature_level);
            }
        }
    }

    /// Returns the seal configuration: which key shares and seals decrypt the root key.
    ///
    /// # Errors
    /// [`BackupError::Damaged`] if the snapshot has none. [`BackupError::Refused`] if this release
    /// cannot read its records.
    pub fn seal_config(&self) -> Result<SealConfig, BackupError> {
        if let Some(level @ 1..OLDEST_LEVEL) = self.feature_level {
            return Err(BackupError::Refused(format!(
                "the snapshot is of a cluster at feature level {level}, and this release reads only level {OLDEST_LEVEL} or above: use the release that wrote it"
            )));
        }
        let bytes = self.seal_config.as_ref();
        let bytes = bytes.ok_or_else(|| BackupError::Damaged("it has no seal configuration".to_owned()))?;
        SealConfig::decode(bytes).map_err(|error| BackupError::Damaged(error.to_string()))
    }

    /// Returns the keyring, encrypted with the root key.
    ///
    /// # Errors
    /// [`BackupError::Damaged`] if the snapshot has none.
    pub fn sealed_keyring(&self) -> Result<&Bytes, BackupError> {
        self.keyring.as_ref().ok_or_else(|| BackupError::Damaged("it has no keyring".to_owned()))
    }

    /// Decrypts the keyring of a snapshot, after checking that the snapshot is not forged.
    ///
    /// Checks that the root key, the seal configuration and the archive's
    /// [`SealedSums`](super::SealedSums) belong together.
    ///
    /// # Errors
    /// [`BackupError::Refused`] for the root key of another vault, and for a forged archive.
    pub fn open(&self, backup: &Backup, root: &RootKey) -> Result<Barrier, BackupError> {
        let config = self.seal_config()?;
        let refused = |error: &dyn std::fmt::Display| BackupError::Refused(error.to_string());
        config.verify(root).map_err(|error| refused(&error))?;
        let (vault_id, generation) = (config.vault_id, config.root_generation);
        let key = derive::<crate::barrier::SnapshotMac>(root, vault_id, generation);
        let seal = &backup.seal;
        if seal.vault_id != vault_id || seal.root_generation != generation || !seal.verify(&key, &backup.sums)
        {
            return Err(BackupError::Refused(
                "the snapshot was changed after it was made: its checksums are correct, but no unsealed node of this vault has signed them"
                    .to_owned(),
            ));
        }
        let keyring = Keyring::open(self.sealed_keyring()?, root, vault_id, generation)
            .map_err(|error| refused(&error))?;
        Ok(Barrier::new(vault_id, keyring))
    }
}

/// Number of records of each type in a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Contents {
    /// Number of unencrypted records.
    pub clear: u64,
    /// Number of encrypted records for each [`RecordType`] number.
    pub sealed: BTreeMap<u8, u64>,
}

impl Contents {
    /// Returns the number of encrypted records of one type.
    #[must_use]
    pub fn of(&self, kind: RecordType) -> u64 {
        self.sealed.get(&kind.0).copied().unwrap_or(0)
    }

    /// Returns the number of all records.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.clear + self.sealed.values().sum::<u64>()
    }
}

/// Checks that the path and value of a snapshot item can be decrypted, and counts the item.
///
/// # Errors
/// [`BackupError::Refused`] if it cannot be decrypted. The text does not contain the path.
pub fn check_item(
    barrier: &Barrier,
    item: &SnapshotItem,
    contents: &mut Contents,
) -> Result<(), BackupError> {
    let refused = |what: &str| {
        BackupError::Refused(format!("{what} cannot be decrypted with the keys of this snapshot"))
    };
    match item {
        SnapshotItem::Folder => {}
        SnapshotItem::Request { id, response } => {
            // Requests of the vault itself, such as a key rotation, are remembered without a
            // response.
            if !response.is_empty() {
                barrier
                    .open_value(kind::RESPONSE, &id.0, response)
                    .map_err(|_| refused("a remembered response"))?;
            }
        }
        SnapshotItem::Record { key, record } if is_sealed(key) => {
            barrier.open_path(key.as_bytes()).map_err(|_| refused("the path of a record"))?;
            let (kind, _) =
                open_any(barrier, key.as_bytes(), &record.value).ok_or_else(|| refused("a record"))?;
            *contents.sealed.entry(kind.0).or_default() += 1;
        }
        SnapshotItem::Record { .. } => contents.clear += 1,
    }
    Ok(())
}

fn is_sealed(key: &RecordKey) -> bool {
    key.split().is_some()
}

#[cfg(test)]
mod tests {
    use keystead_storage::{Record, Version};

    use super::*;

    #[test]
    fn snapshot_below_the_oldest_feature_level_is_refused() {
        let error_at = |feature_level| {
            let directory = Directory { feature_level, ..Directory::default() };
            let value = directory.encode(|_| Ok::<_, ()>([0; 32])).unwrap();
            let record = Record { version: Version { generation: 1, index: 1 }, value };
            let mut found = KeyRecords::default();
            found.collect(&SnapshotItem::Record { key: Directory::key(), record });
            found.seal_config().err().unwrap().to_string()
        };
        assert!(error_at(OLDEST_LEVEL - 1).contains("use the release that wrote it"));
        assert!(error_at(OLDEST_LEVEL).contains("it has no seal configuration"));
    }
}
