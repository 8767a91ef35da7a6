//! The keyring: all keys that encrypt and authenticate stored data.
//!
//! It is stored encrypted: version `[1]`, nonce `[12]`, then AES-256-GCM-SIV with a key derived
//! from the root key. The AAD is the vault id and the root key generation. GCM-SIV is not
//! key-committing, but the root key has already been checked against the commitment in the seal
//! configuration. Plaintext, all integers big-endian:
//!
//! ```text
//! path key term [4]  path key [64]  persistent key [32]
//! barrier terms [4], then each: term [4]  installed_ms [8]  encryptions [8]  key [32]
//! log terms     [4], then each: term [4]  key [32]
//! ```
//!
//! The encoding is written by hand, because a codec would leave copies of the keys in its buffers.

use std::fmt;

use aes_gcm_siv::aead::AeadInOut;
use aes_gcm_siv::{Aes256GcmSiv, KeyInit};
use zeroize::Zeroizing;

use super::VaultId;
use super::aad::Aad;
use super::derive::{KeyringSeal, derive};
use crate::secret::{BarrierKey, LogKey, PathKey, PersistentKey, RootKey, random_array, wiping_deep_stack};

const VERSION: u8 = 2;
const TYPE_TAG: &str = "keystead/v1/keyring";
const HEADER_LEN: usize = 1 + 12;
const TAG_LEN: usize = 16;
/// Maximum number of key terms. There are a few rotations a year.
const MAX_TERMS: u32 = 100_000;

/// A barrier key, which encrypts values, with its key term and its number of encryptions.
pub struct BarrierTerm {
    /// Key term: the number of the key, from 1.
    pub term: u32,
    /// The key.
    pub key: BarrierKey,
    /// Time of creation, in milliseconds of cluster time since 1970.
    pub installed_ms: u64,
    /// Number of encryptions when the keyring was stored.
    pub encryptions: u64,
}

/// A key that authenticates Raft log entries, with its key term (not a Raft term).
///
/// It is created together with the barrier key of the same term.
pub struct LogKeyTerm {
    /// Key term: the number of the key, from 1.
    pub term: u32,
    /// The key.
    pub key: LogKey,
}

/// All keys of the barrier. Old terms are kept to decrypt and verify older data.
///
/// There is always at least one barrier term and one log term, both in rising order.
pub struct Keyring {
    /// The key term in which the path key was created. A rotation keeps the path key.
    path_term: u32,
    path_key: PathKey,
    persistent_key: PersistentKey,
    barrier: Vec<BarrierTerm>,
    log: Vec<LogKeyTerm>,
}

/// The reason why an encrypted keyring cannot be decrypted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// Its format is not supported.
    #[error("keyring has format {version}, which this version of Keystead does not support")]
    UnknownVersion {
        /// Its format.
        version: u8,
    },
    /// The root key, vault or generation is wrong, or it was changed.
    #[error("keyring is not authentic: it was modified, or belongs to another vault or root key")]
    NotAuthentic,
    /// It is authentic, but not a valid keyring. This is a bug in the program that created it.
    #[error("keyring is authentic but malformed")]
    Malformed,
}

impl Keyring {
    /// Creates the random keys of a new vault. `now_ms` is cluster time.
    #[must_use]
    pub fn generate(now_ms: u64) -> Self {
        Self {
            path_term: 1,
            path_key: PathKey::random(),
            persistent_key: PersistentKey::random(),
            barrier: vec![BarrierTerm {
                term: 1,
                key: BarrierKey::random(),
                installed_ms: now_ms,
                encryptions: 0,
            }],
            log: vec![LogKeyTerm { term: 1, key: LogKey::random() }],
        }
    }

    /// Adds a new barrier key and log key. Returns their key term.
    ///
    /// Path key and persistent key stay: another path key would make all records unreachable, and
    /// another persistent key all tokens.
    pub fn rotate(&mut self, now_ms: u64) -> u32 {
        let newest = self.barrier.last().expect("a keyring has at least one barrier key").term;
        let term = newest.checked_add(1).expect("there are fewer than 2^32 rotations");
        self.barrier.push(BarrierTerm {
            term,
            key: BarrierKey::random(),
            installed_ms: now_ms,
            encryptions: 0,
        });
        self.log.push(LogKeyTerm { term, key: LogKey::random() });
        term
    }

    /// Returns the barrier keys, oldest first.
    #[must_use]
    pub fn barrier_terms(&self) -> &[BarrierTerm] {
        &self.barrier
    }

    /// Returns the log keys, oldest first.
    #[must_use]
    pub fn log_key_terms(&self) -> &[LogKeyTerm] {
        &self.log
    }

    /// Returns the key that encrypts path segments.
    #[must_use]
    pub fn path_key(&self) -> &PathKey {
        &self.path_key
    }

    /// Returns the key from which keys are derived that must survive a new root key.
    #[must_use]
    pub fn persistent_key(&self) -> &PersistentKey {
        &self.persistent_key
    }

    /// Sets the number of encryptions for a key term. Unknown terms are ignored.
    pub fn set_encryptions(&mut self, term: u32, encryptions: u64) {
        if let Some(found) = self.barrier.iter_mut().find(|found| found.term == term) {
            found.encryptions = encryptions;
        }
    }

    /// Returns a copy of the keyring. It is not `Clone`, so that keys are only copied deliberately.
    #[must_use]
    pub fn duplicate(&self) -> Self {
        let barrier = self.barrier.iter().map(|from| BarrierTerm { key: from.key.duplicate(), ..*from });
        let log = self.log.iter().map(|from| LogKeyTerm { term: from.term, key: from.key.duplicate() });
        Self {
            path_term: self.path_term,
            path_key: self.path_key.duplicate(),
            persistent_key: self.persistent_key.duplicate(),
            barrier: barrier.collect(),
            log: log.collect(),
        }
    }

    /// Encrypts the keyring with a key derived from the root key.
    #[must_use]
    pub fn seal(&self, root: &RootKey, vault_id: VaultId, root_generation: u32) -> Vec<u8> {
        wiping_deep_stack(|| self.seal_with_nonce(random_array(), root, vault_id, root_generation))
    }

    fn seal_with_nonce(
        &self,
        nonce: [u8; 12],
        root: &RootKey,
        vault_id: VaultId,
        root_generation: u32,
    ) -> Vec<u8> {
        let mut text = self.encode();
        let aad = aad(vault_id, root_generation);
        let cipher = cipher(root, vault_id, root_generation);
        let tag = cipher.encrypt_inout_detached(&nonce.into(), &aad, text.as_mut_slice().into());
        let tag = tag.expect("keyrings are below the limit of RFC 8452, 64 GiB");
        [&[VERSION], &nonce[..], &text[..], &tag[..]].concat()
    }

    /// Decrypts a keyring.
    ///
    /// # Errors
    /// [`KeyringError`] if the root key, vault, generation or any byte differs.
    pub fn open(
        sealed: &[u8],
        root: &RootKey,
        vault_id: VaultId,
        root_generation: u32,
    ) -> Result<Self, KeyringError> {
        let (header, rest) = sealed.split_first_chunk::<HEADER_LEN>().ok_or(KeyringError::NotAuthentic)?;
        let (text, tag) = rest.split_last_chunk::<TAG_LEN>().ok_or(KeyringError::NotAuthentic)?;
        let (version, nonce) = header.split_first().expect("the header has 13 bytes");
        if *version != VERSION {
            return Err(KeyringError::UnknownVersion { version: *version });
        }
        let nonce: [u8; 12] = nonce.try_into().expect("12 of 13 bytes are left");
        let mut text = Zeroizing::new(text.to_vec());
        let aad = aad(vault_id, root_generation);
        wiping_deep_stack(|| {
            cipher(root, vault_id, root_generation)
                .decrypt_inout_detached(&nonce.into(), &aad, text.as_mut_slice().into(), tag.into())
                .map_err(|_| KeyringError::NotAuthentic)?;
            Self::decode(&text).ok_or(KeyringError::Malformed)
        })
    }

    fn encode(&self) -> Zeroizing<Vec<u8>> {
        // Allocated at full size: a growing vector leaves keys in freed memory.
        let len =
            4 + PathKey::LEN + PersistentKey::LEN + 4 + self.barrier.len() * 52 + 4 + self.log.len() * 36;
        let mut out = Zeroizing::new(Vec::with_capacity(len));
        let count = |len: usize| u32::try_from(len).expect("terms are numbered by u32").to_be_bytes();
        out.extend_from_slice(&self.path_term.to_be_bytes());
        out.extend_from_slice(self.path_key.expose());
        out.extend_from_slice(self.persistent_key.expose());
        out.extend_from_slice(&count(self.barrier.len()));
        for term in &self.barrier {
            out.extend_from_slice(&term.term.to_be_bytes());
            out.extend_from_slice(&term.installed_ms.to_be_bytes());
            out.extend_from_slice(&term.encryptions.to_be_bytes());
            out.extend_from_slice(term.key.expose());
        }
        out.extend_from_slice(&count(self.log.len()));
        for term in &self.log {
            out.extend_from_slice(&term.term.to_be_bytes());
            out.extend_from_slice(term.key.expose());
        }
        assert_eq!(out.len(), len, "the buffer was not reallocated");
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader(bytes);
        let path_term = reader.u32()?;
        let path_key = PathKey::from_bytes(reader.take()?);
        let persistent_key = PersistentKey::from_bytes(reader.take()?);
        let mut barrier = Vec::new();
        for _ in 0..reader.count()? {
            let (term, installed_ms, encryptions) = (reader.u32()?, reader.u64()?, reader.u64()?);
            barrier.push(BarrierTerm {
                term,
                key: BarrierKey::from_bytes(reader.take()?),
                installed_ms,
                encryptions,
            });
        }
        let mut log = Vec::new();
        for _ in 0..reader.count()? {
            log.push(LogKeyTerm { term: reader.u32()?, key: LogKey::from_bytes(reader.take()?) });
        }
        let in_order =
            barrier.is_sorted_by(|a, b| a.term < b.term) && log.is_sorted_by(|a, b| a.term < b.term);
        let whole = reader.0.is_empty() && !barrier.is_empty() && !log.is_empty();
        (in_order && whole).then_some(Self { path_term, path_key, persistent_key, barrier, log })
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("terms", &self.barrier.len()).finish_non_exhaustive()
    }
}

fn cipher(root: &RootKey, vault_id: VaultId, root_generation: u32) -> Aes256GcmSiv {
    Aes256GcmSiv::new(derive::<KeyringSeal>(root, vault_id, root_generation).expose().into())
}

fn aad(vault_id: VaultId, root_generation: u32) -> Vec<u8> {
    Aad::new(TYPE_TAG).field(&vault_id.0).u32(root_generation).finish()
}

/// Reads fields from the front. Returns `None` at the end.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take<const N: usize>(&mut self) -> Option<&'a [u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(taken)
    }

    fn u32(&mut self) -> Option<u32> {
        self.take().map(|bytes| u32::from_be_bytes(*bytes))
    }

    fn u64(&mut self) -> Option<u64> {
        self.take().map(|bytes| u64::from_be_bytes(*bytes))
    }

    fn count(&mut self) -> Option<u32> {
        self.u32().filter(|count| *count <= MAX_TERMS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VAULT: VaultId = VaultId([7; 16]);

    fn root() -> RootKey {
        RootKey::from_bytes(&[0x11; 32])
    }

    fn fixed() -> Keyring {
        Keyring {
            path_term: 1,
            path_key: PathKey::from_bytes(&[0xA1; 64]),
            persistent_key: PersistentKey::from_bytes(&[0xD1; 32]),
            barrier: vec![BarrierTerm {
                term: 1,
                key: BarrierKey::from_bytes(&[0xB1; 32]),
                installed_ms: 0x0102,
                encryptions: 0x0304,
            }],
            log: vec![LogKeyTerm { term: 1, key: LogKey::from_bytes(&[0xC1; 32]) }],
        }
    }

    #[test]
    fn format_is_stable() {
        let plain = [
            "00000001",
            &"a1".repeat(64),
            &"d1".repeat(32),
            "00000001",
            "0000000100000000000001020000000000000304",
            &"b1".repeat(32),
            "00000001",
            "00000001",
            &"c1".repeat(32),
        ]
        .concat();
        assert_eq!(hex::encode(&*fixed().encode()), plain);
        let sealed = fixed().seal_with_nonce([0x66; 12], &root(), VAULT, 1);
        assert_eq!(hex::encode(&sealed[..13]), format!("02{}", "66".repeat(12)));
        assert_eq!(hex::encode(&sealed[sealed.len() - 16..]), "34f456dad7b8436f728dec26f3732783");
    }

    #[test]
    fn decrypted_keyring_has_all_terms_and_counts() {
        let mut keyring = Keyring::generate(5);
        assert_eq!(keyring.rotate(6), 2);
        assert_eq!(keyring.rotate(7), 3);
        keyring.set_encryptions(2, 77);
        keyring.set_encryptions(4, 99);
        let opened = Keyring::open(&keyring.seal(&root(), VAULT, 1), &root(), VAULT, 1).unwrap();
        assert_eq!(*opened.encode(), *keyring.encode());
        assert_eq!(*opened.duplicate().encode(), *keyring.encode());
        let terms: Vec<_> =
            opened.barrier_terms().iter().map(|t| (t.term, t.installed_ms, t.encryptions)).collect();
        assert_eq!(terms, [(1, 5, 0), (2, 6, 77), (3, 7, 0)]);
        assert!(!opened.barrier_terms()[0].key.ct_eq(&opened.barrier_terms()[1].key));
        assert_eq!(opened.log_key_terms().len(), 3);
    }

    #[test]
    fn wrong_root_key_vault_or_generation_is_refused() {
        let sealed = fixed().seal(&root(), VAULT, 1);
        let refused = |result: Result<Keyring, _>| result.unwrap_err() == KeyringError::NotAuthentic;
        assert!(refused(Keyring::open(&sealed, &RootKey::random(), VAULT, 1)));
        assert!(refused(Keyring::open(&sealed, &root(), VaultId([8; 16]), 1)));
        assert!(refused(Keyring::open(&sealed, &root(), VAULT, 2)));
    }

    #[test]
    fn changed_or_truncated_keyring_is_refused() {
        let sealed = fixed().seal(&root(), VAULT, 1);
        for n in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[n] ^= 1;
            assert!(Keyring::open(&changed, &root(), VAULT, 1).is_err(), "byte {n}");
            assert!(Keyring::open(&sealed[..n], &root(), VAULT, 1).is_err(), "cut at {n}");
        }
    }

    #[test]
    fn invalid_plaintext_is_malformed() {
        let encoded = |keyring: Keyring| keyring.encode().to_vec();
        assert!(Keyring::decode(&encoded(fixed())).is_some());
        assert!(Keyring::decode(&encoded(Keyring { barrier: vec![], ..fixed() })).is_none());
        assert!(Keyring::decode(&encoded(Keyring { log: vec![], ..fixed() })).is_none());
        let mut twice = fixed();
        twice.log.push(LogKeyTerm { term: 1, key: LogKey::random() });
        assert!(Keyring::decode(&encoded(twice)).is_none());
        assert!(Keyring::decode(&[&encoded(fixed())[..], &[0]].concat()).is_none());
        let sealed = Keyring { log: vec![], ..fixed() }.seal(&root(), VAULT, 1);
        assert_eq!(Keyring::open(&sealed, &root(), VAULT, 1).unwrap_err(), KeyringError::Malformed);
    }

    #[test]
    fn debug_shows_no_key() {
        assert_eq!(format!("{:?}", fixed()), "Keyring { terms: 1, .. }");
    }
}
