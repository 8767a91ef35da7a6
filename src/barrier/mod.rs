//! The encryption barrier: everything the vault stores or replicates is encrypted and authenticated
//! here.
//!
//! - [`Keyring`] holds the keys of a vault. It is stored encrypted with the root key.
//! - [`Barrier`] encrypts and decrypts records, record keys and log tags with a keyring.
//! - [`derive`] derives keys for other purposes from the root key.
//!
//! # Guarantees
//! - Values use AES-256-GCM-SIV (RFC 8452) with random nonces. A repeated nonce reveals only
//!   whether two values at one path are equal.
//! - Paths use AES-SIV (RFC 5297), which is deterministic: a path always has the same key, so that
//!   records can be found and listed. Lengths and the shape of the tree stay visible.
//! - A value cannot be moved to another path, record type or vault: these are authenticated too.
//! - After a rotation, old key terms stay in the keyring and can decrypt older data.
//!
//! # Formats
//! All integers are big-endian.
//!
//! | what | bytes |
//! |---|---|
//! | value | `1`, key term `[4]`, nonce `[12]`, AES-256-GCM-SIV ciphertext and tag |
//! | record key | `s`, mount `[16]`, then for every segment its length `[2]` and AES-SIV ciphertext |
//! | keyring | `2`, nonce `[12]`, AES-256-GCM-SIV ciphertext and tag of the layout in `keyring.rs` |
#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

mod aad;
mod derive;
mod keyring;
mod log_mac;
mod path;
mod path_cache;
mod value;

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

pub use aad::{Aad, Mac};
pub use derive::{
    DirectoryMac, JoinMac, KeyPurpose, PeerMac, SealConfigMac, SnapshotMac, TokenHashing, derive,
    derive_persistent, root_commitment,
};
pub use keyring::{BarrierTerm, Keyring, KeyringError, LogKeyTerm};
pub use log_mac::{LogTag, LogTagError};
pub use path::{MAX_SEGMENT_LEN, MAX_SEGMENTS, MountId, PathError};
pub use value::{OpenValueError, VALUE_OVERHEAD, value_key_term};

use bytes::Bytes;
use log_mac::LogMac;
use path::PathSealer;
use path_cache::{PathCache, PathName};
use value::ValueCipher;

use crate::secret::SecretBytes;

/// Id of a vault's data: random, created at init, and also valid for the vault's snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Hash, bincode::Encode, bincode::Decode)]
pub struct VaultId(pub [u8; 16]);

impl fmt::Display for VaultId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for VaultId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VaultId({self})")
    }
}

/// Number of a record's type. It is authenticated, so a record cannot stand in for another type.
///
/// `crate::state` assigns the numbers. They must never be reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RecordType(pub u8);

/// Encrypts and authenticates stored data with the keys of a [`Keyring`], and counts encryptions.
///
/// A barrier never changes. A rotation creates a new one. The old one can still be used meanwhile,
/// because every later keyring can decrypt its values.
pub struct Barrier {
    vault_id: VaultId,
    keyring: Keyring,
    /// In the order of `keyring.barrier_terms()`, the newest last.
    values: Vec<ValueKey>,
    log_macs: Vec<LogMac>,
    paths: PathSealer,
    sealed_paths: PathCache,
}

struct ValueKey {
    cipher: ValueCipher,
    encryptions: AtomicU64,
}

impl Barrier {
    /// Creates the barrier of a vault from its keyring.
    #[must_use]
    pub fn new(vault_id: VaultId, keyring: Keyring) -> Self {
        let values = keyring
            .barrier_terms()
            .iter()
            .map(|term| ValueKey {
                cipher: ValueCipher::new(term.term, &term.key),
                encryptions: AtomicU64::new(term.encryptions),
            })
            .collect();
        let log_macs = keyring.log_key_terms().iter().map(|term| LogMac::new(term.term, &term.key)).collect();
        let paths = PathSealer::new(keyring.path_key());
        Self { vault_id, keyring, values, log_macs, paths, sealed_paths: path_cache::new() }
    }

    /// Returns the id of the vault.
    #[must_use]
    pub fn vault_id(&self) -> VaultId {
        self.vault_id
    }

    /// Returns the keyring, with the counts of encryptions when the barrier was created.
    #[must_use]
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Returns the newest key term, which encrypts values and tags log entries.
    #[must_use]
    pub fn key_term(&self) -> u32 {
        self.newest().cipher.term()
    }

    /// Encrypts a value with the newest key. The path and the type of its record are authenticated.
    #[must_use]
    pub fn seal_value(&self, record_type: RecordType, sealed_path: &[u8], plaintext: &[u8]) -> Vec<u8> {
        let key = self.newest();
        key.encryptions.fetch_add(1, Ordering::Relaxed);
        key.cipher.seal(self.vault_id, record_type, sealed_path, plaintext)
    }

    /// Decrypts a value with the key whose term it contains.
    ///
    /// # Errors
    /// [`OpenValueError`] if the vault, record type, path or any byte differs.
    pub fn open_value(
        &self,
        record_type: RecordType,
        sealed_path: &[u8],
        sealed: &[u8],
    ) -> Result<SecretBytes, OpenValueError> {
        let term = value_key_term(sealed)?;
        let key = self.values.iter().find(|key| key.cipher.term() == term);
        let key = key.ok_or(OpenValueError::UnknownKeyTerm { term })?;
        key.cipher.open(self.vault_id, record_type, sealed_path, sealed)
    }

    /// Encrypts a record's path. Returns its storage key.
    ///
    /// The result is always the same for a path. The key of a folder is a prefix of the keys below
    /// it.
    ///
    /// # Errors
    /// [`PathError`] if there are no segments, or one of them is empty or too long.
    pub fn seal_path(&self, mount: MountId, segments: &[&str]) -> Result<Bytes, PathError> {
        if segments.is_empty() {
            return Err(PathError::NoSegments);
        }
        self.seal_folder(mount, segments)
    }

    /// Encrypts a folder's path. Returns its storage key. Without segments, it is the mount's.
    ///
    /// # Errors
    /// [`PathError`] if a segment is empty or too long.
    pub fn seal_folder(&self, mount: MountId, segments: &[&str]) -> Result<Bytes, PathError> {
        if segments.len() > MAX_SEGMENTS {
            return Err(PathError::TooDeep { count: segments.len() });
        }
        let name = PathName::new(mount, segments);
        if let Some(sealed) = self.sealed_paths.get(&name) {
            return Ok(sealed);
        }
        let sealed = match segments.split_last() {
            // The parent folder is often in the cache.
            Some((last, parent)) => {
                let parent = self.seal_folder(mount, parent)?;
                self.paths.seal_below(&parent, last)?
            }
            None => self.paths.seal(mount, segments)?,
        };
        let sealed = Bytes::from(sealed);
        self.sealed_paths.insert(name, sealed.clone());
        Ok(sealed)
    }

    /// Decrypts names of records or folders. `folder` is the storage key of their parent folder.
    ///
    /// # Errors
    /// [`PathError::NotAuthentic`] if one was encrypted for another folder or with another key, or
    /// was changed.
    pub fn open_segments<'a>(
        &self,
        folder: &[u8],
        sealed: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Vec<String>, PathError> {
        self.paths.open_segments(folder, sealed)
    }

    /// Decrypts the storage key of a record or folder.
    ///
    /// # Errors
    /// [`PathError`] if the key is malformed or a segment is not authentic.
    pub fn open_path(&self, key: &[u8]) -> Result<(MountId, Vec<String>), PathError> {
        self.paths.open(key)
    }

    /// Returns the authentication tag of a log entry under the newest log key.
    #[must_use]
    pub fn log_tag(&self, entry: &[u8]) -> LogTag {
        self.log_macs.last().expect("a keyring has at least one log key").tag(entry)
    }

    /// Verifies the authentication tag of a log entry.
    ///
    /// # Errors
    /// [`LogTagError::UnknownKeyTerm`] if this keyring does not have the key because it is older
    /// than the entry; [`LogTagError::Forged`] if the tag is wrong.
    pub fn verify_log_tag(&self, entry: &[u8], tag: &LogTag) -> Result<(), LogTagError> {
        let log = self.log_macs.iter().find(|log| log.key_term() == tag.key_term);
        log.ok_or(LogTagError::UnknownKeyTerm { key_term: tag.key_term })?.verify(entry, tag)
    }

    /// Returns the number of encryptions for each key term, oldest first.
    #[must_use]
    pub fn encryption_counts(&self) -> Vec<(u32, u64)> {
        let count = |key: &ValueKey| (key.cipher.term(), key.encryptions.load(Ordering::Relaxed));
        self.values.iter().map(count).collect()
    }

    /// Adds the encryptions of other nodes for a key term. Unknown terms are ignored.
    pub fn add_encryptions(&self, term: u32, count: u64) {
        if let Some(key) = self.values.iter().find(|key| key.cipher.term() == term) {
            key.encryptions.fetch_add(count, Ordering::Relaxed);
        }
    }

    /// Returns the number of encryptions since the keyring was stored.
    #[must_use]
    pub fn unsaved_encryptions(&self) -> u64 {
        let known: u64 = self.keyring.barrier_terms().iter().map(|term| term.encryptions).sum();
        self.encryption_counts().iter().map(|(_, count)| count).sum::<u64>().saturating_sub(known)
    }

    /// Returns a copy of the keyring with the current number of encryptions for each key.
    #[must_use]
    pub fn keyring_with_current_counts(&self) -> Keyring {
        let mut keyring = self.keyring.duplicate();
        for (term, encryptions) in self.encryption_counts() {
            keyring.set_encryptions(term, encryptions);
        }
        keyring
    }

    fn newest(&self) -> &ValueKey {
        self.values.last().expect("a keyring has at least one barrier key")
    }
}

impl fmt::Debug for Barrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Barrier")
            .field("vault_id", &self.vault_id)
            .field("term", &self.key_term())
            .finish_non_exhaustive()
    }
}

/// Compilation fails if a cipher or hash does not zeroize its keys on drop because a feature is
/// off. (No type of polyval shows it.) It also fails if [`Barrier`] cannot be shared between
/// threads.
const _: () = {
    const fn wiped<T: zeroize::ZeroizeOnDrop>() {}
    wiped::<aes::Aes256>();
    wiped::<keystead_ciphers::Siv>();
    wiped::<sha2::block_api::Sha256VarCore>();
    const fn shared<T: Send + Sync>() {}
    shared::<Barrier>();
};

#[cfg(test)]
mod tests {
    use super::*;

    fn barrier() -> Barrier {
        Barrier::new(VaultId([7; 16]), Keyring::generate(1_000))
    }

    #[test]
    fn values_of_older_terms_can_be_decrypted_after_a_rotation() {
        let old = barrier();
        let sealed = old.seal_value(RecordType(1), b"path", b"secret");
        let mut keyring = old.keyring_with_current_counts();
        assert_eq!(keyring.rotate(2_000), 2);
        let new = Barrier::new(old.vault_id(), keyring);
        assert_eq!(new.key_term(), 2);
        assert_eq!(*new.open_value(RecordType(1), b"path", &sealed).unwrap(), *b"secret");
        let resealed = new.seal_value(RecordType(1), b"path", b"secret");
        assert_eq!(value_key_term(&resealed).unwrap(), 2);
        let refused = old.open_value(RecordType(1), b"path", &resealed).err().unwrap();
        assert!(matches!(refused, OpenValueError::UnknownKeyTerm { term: 2 }));
        assert_eq!(
            old.seal_path(MountId::VAULT, &["a"]).unwrap(),
            new.seal_path(MountId::VAULT, &["a"]).unwrap(),
            "a rotation keeps the path key"
        );
    }

    #[test]
    fn encryptions_are_counted_per_term() {
        let barrier = barrier();
        for _ in 0..3 {
            let _ = barrier.seal_value(RecordType(1), b"path", b"secret");
        }
        assert_eq!(barrier.encryption_counts(), [(1, 3)]);
        barrier.add_encryptions(1, 4);
        barrier.add_encryptions(9, 4);
        assert_eq!(barrier.keyring_with_current_counts().barrier_terms()[0].encryptions, 7);
        assert_eq!(barrier.unsaved_encryptions(), 7);
        assert_eq!(
            Barrier::new(barrier.vault_id(), barrier.keyring_with_current_counts()).unsaved_encryptions(),
            0
        );
    }

    #[test]
    fn log_tags_of_older_terms_are_valid_and_newer_ones_unknown() {
        let old = barrier();
        let mut keyring = old.keyring().duplicate();
        keyring.rotate(2_000);
        let new = Barrier::new(old.vault_id(), keyring);
        let (first, second) = (old.log_tag(b"entry"), new.log_tag(b"entry"));
        assert_eq!((first.key_term, second.key_term), (1, 2));
        assert!(new.verify_log_tag(b"entry", &first).is_ok());
        assert!(matches!(
            old.verify_log_tag(b"entry", &second),
            Err(LogTagError::UnknownKeyTerm { key_term: 2 })
        ));
        let relabelled = LogTag { key_term: 1, ..second };
        assert!(matches!(new.verify_log_tag(b"entry", &relabelled), Err(LogTagError::Forged)));
    }

    #[test]
    fn debug_shows_no_key() {
        let shown = format!("{:?}", barrier());
        assert_eq!(shown, format!("Barrier {{ vault_id: VaultId({}), term: 1, .. }}", "07".repeat(16)));
    }
}
