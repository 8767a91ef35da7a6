//! Encryption of values: AES-256-GCM-SIV (RFC 8452) with a random nonce.
//!
//! Random nonces of 96 bits can repeat after very many encryptions. With GCM-SIV, unlike GCM, that
//! reveals only whether two values at one path are equal.

use keystead_ciphers::GcmSiv;

use super::aad::Aad;
use super::{RecordType, VaultId};
use crate::secret::{BarrierKey, Locked, SecretBytes, random_array, wiping_stack};

const VERSION: u8 = 1;
const TYPE_TAG: &str = "keystead/v1/value";
const NONCE_AT: usize = 5;
const TEXT_AT: usize = NONCE_AT + 12;
const TAG_LEN: usize = 16;
/// Stack that is wiped after the cipher, which leaves blocks of the plaintext there.
const STACK_BYTES: usize = if cfg!(debug_assertions) { 64 << 10 } else { 16 << 10 };

/// Number of bytes that encryption adds to a value.
pub const VALUE_OVERHEAD: usize = TEXT_AT + TAG_LEN;

/// The reason why an encrypted value cannot be decrypted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpenValueError {
    /// It is too short.
    #[error("encrypted value is truncated")]
    Short,
    /// Its format is not supported.
    #[error("encrypted value has format {version}, which this version of Keystead does not support")]
    UnknownVersion {
        /// Its format.
        version: u8,
    },
    /// The keyring does not have its key, because it is older than the value.
    #[error("value is encrypted with key term {term}, which this keyring does not have")]
    UnknownKeyTerm {
        /// Its key term.
        term: u32,
    },
    /// The key, vault, record type or path is wrong, or it was changed.
    #[error("encrypted value is not authentic: it was modified, or belongs to another vault, record or path")]
    NotAuthentic,
}

/// Returns the key term of an encrypted value. Values of older terms should be encrypted again.
///
/// # Errors
/// [`OpenValueError::Short`] or [`OpenValueError::UnknownVersion`].
pub fn value_key_term(sealed: &[u8]) -> Result<u32, OpenValueError> {
    match sealed {
        [] => Err(OpenValueError::Short),
        [VERSION, a, b, c, d, rest @ ..] if rest.len() >= VALUE_OVERHEAD - NONCE_AT => {
            Ok(u32::from_be_bytes([*a, *b, *c, *d]))
        }
        [VERSION, ..] => Err(OpenValueError::Short),
        [version, ..] => Err(OpenValueError::UnknownVersion { version: *version }),
    }
}

/// A barrier key with its precomputed key schedule.
pub(super) struct ValueCipher {
    term: u32,
    cipher: Locked<GcmSiv>,
}

impl ValueCipher {
    /// Creates the cipher for a barrier key. `term` is the key term.
    pub(super) fn new(term: u32, key: &BarrierKey) -> Self {
        // The key schedule begins with the key. It is built on the stack, and then moved.
        let build = || Locked::new(GcmSiv::new(key.expose()));
        let cipher = wiping_stack::<{ 128 << 10 }, _>(build);
        Self { term, cipher }
    }

    /// Returns the key term of the barrier key.
    pub(super) fn term(&self) -> u32 {
        self.term
    }

    /// Encrypts a value. The vault, record type and path of its record are authenticated.
    pub(super) fn seal(
        &self,
        vault: VaultId,
        record_type: RecordType,
        path: &[u8],
        plaintext: &[u8],
    ) -> Vec<u8> {
        self.seal_with_nonce(random_array(), vault, record_type, path, plaintext)
    }

    fn seal_with_nonce(
        &self,
        nonce: [u8; 12],
        vault: VaultId,
        record_type: RecordType,
        path: &[u8],
        plaintext: &[u8],
    ) -> Vec<u8> {
        // Allocated at full size: a growing vector leaves plaintext in freed memory.
        let mut sealed = Vec::with_capacity(VALUE_OVERHEAD + plaintext.len());
        sealed.push(VERSION);
        sealed.extend_from_slice(&self.term.to_be_bytes());
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(plaintext);
        let aad = self.aad(vault, record_type, path);
        let encrypt = || self.cipher.expose().encrypt(&nonce, &aad, &mut sealed[TEXT_AT..]);
        let tag = wiping_stack::<STACK_BYTES, _>(encrypt);
        sealed.extend_from_slice(&tag);
        sealed
    }

    /// Decrypts a value. The caller has checked its key term.
    pub(super) fn open(
        &self,
        vault: VaultId,
        record_type: RecordType,
        path: &[u8],
        sealed: &[u8],
    ) -> Result<SecretBytes, OpenValueError> {
        let (rest, tag) = sealed.split_last_chunk::<TAG_LEN>().ok_or(OpenValueError::Short)?;
        let (header, text) = rest.split_first_chunk::<TEXT_AT>().ok_or(OpenValueError::Short)?;
        let nonce: [u8; 12] = header[NONCE_AT..].try_into().expect("the nonce has 12 bytes");
        let aad = self.aad(vault, record_type, path);
        let mut plaintext = SecretBytes::from(text.to_vec());
        let decrypt = || self.cipher.expose().decrypt(&nonce, &aad, plaintext.as_mut(), tag);
        wiping_stack::<STACK_BYTES, _>(decrypt).map_err(|_| OpenValueError::NotAuthentic)?;
        Ok(plaintext)
    }

    fn aad(&self, vault: VaultId, record_type: RecordType, path: &[u8]) -> Vec<u8> {
        Aad::new(TYPE_TAG).field(&vault.0).u8(record_type.0).field(path).u32(self.term).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VAULT: VaultId = VaultId([7; 16]);
    const KIND: RecordType = RecordType(3);

    fn cipher() -> ValueCipher {
        ValueCipher::new(9, &BarrierKey::from_bytes(&[0x55; 32]))
    }

    #[test]
    fn cipher_matches_the_test_vector_of_rfc_8452() {
        // Appendix C.2, AEAD_AES_256_GCM_SIV, vector 11: 8 bytes of plaintext, 1 byte of AAD.
        let key: [u8; 32] = std::array::from_fn(|n| u8::from(n == 0));
        let nonce: [u8; 12] = std::array::from_fn(|n| u8::from(n == 0) * 3);
        let mut text = hex::decode("0200000000000000").unwrap();
        let tag = GcmSiv::new(&key).encrypt(&nonce, &[1], &mut text);
        assert_eq!(
            hex::encode([&text[..], &tag[..]].concat()),
            "1de22967237a813291213f267e3b452f02d01ae33e4ec854"
        );
    }

    #[test]
    fn format_is_stable() {
        let sealed = cipher().seal_with_nonce([0x66; 12], VAULT, KIND, b"path", b"secret");
        assert_eq!(
            hex::encode(&sealed),
            "010000000966666666666666666666666667ca0d6ca3bc0f4e5354f56b386967ed77186c6a2134"
        );
        assert_eq!(sealed.len(), b"secret".len() + VALUE_OVERHEAD);
        assert_eq!(value_key_term(&sealed), Ok(9));
    }

    #[test]
    fn equal_values_have_different_ciphertexts() {
        for plaintext in [&b""[..], b"x", &[0xAB; 100_000]] {
            let one = cipher().seal(VAULT, KIND, b"path", plaintext);
            let two = cipher().seal(VAULT, KIND, b"path", plaintext);
            assert_ne!(one, two);
            assert_eq!(*cipher().open(VAULT, KIND, b"path", &one).unwrap(), *plaintext);
        }
    }

    #[test]
    fn wrong_vault_record_type_path_or_key_is_refused() {
        let sealed = cipher().seal(VAULT, KIND, b"path", b"secret");
        let refused = |result: Result<_, _>| result.err() == Some(OpenValueError::NotAuthentic);
        assert!(refused(cipher().open(VaultId([8; 16]), KIND, b"path", &sealed)));
        assert!(refused(cipher().open(VAULT, RecordType(4), b"path", &sealed)));
        assert!(refused(cipher().open(VAULT, KIND, b"pati", &sealed)));
        assert!(refused(cipher().open(VAULT, KIND, b"", &sealed)));
        let other_key = ValueCipher::new(9, &BarrierKey::from_bytes(&[0x56; 32]));
        assert!(refused(other_key.open(VAULT, KIND, b"path", &sealed)));
        let other_term = ValueCipher::new(10, &BarrierKey::from_bytes(&[0x55; 32]));
        assert!(refused(other_term.open(VAULT, KIND, b"path", &sealed)));
    }

    #[test]
    fn changed_or_truncated_value_is_refused() {
        let sealed = cipher().seal(VAULT, KIND, b"path", b"secret");
        let open = |sealed: &[u8]| match value_key_term(sealed)? {
            9 => cipher().open(VAULT, KIND, b"path", sealed),
            term => Err(OpenValueError::UnknownKeyTerm { term }),
        };
        assert!(open(&sealed).is_ok());
        for n in 0..sealed.len() {
            let mut changed = sealed.clone();
            changed[n] ^= 0x10;
            assert!(open(&changed).is_err(), "byte {n}");
            assert!(open(&sealed[..n]).is_err(), "cut at {n}");
        }
        assert_eq!(open(&[]).err(), Some(OpenValueError::Short));
        assert_eq!(open(&[2, 0, 0, 0, 9]).err(), Some(OpenValueError::UnknownVersion { version: 2 }));
    }
}
