//! The interface of seals that unseal without key holders, such as HSMs (auto-unseal).
//!
//! The vault generates the key-encryption key (KEK), not the seal.
//! The result of the seal is opaque: the wrapped root key contains a commitment that detects a
//! wrong KEK.

use std::time::Duration;

use keystead_raft::BoxFuture;

use super::config::SealKind;
use crate::secret::{Kek, SecretBytes};

/// A key-encryption key (KEK) that an auto seal encrypted, with the metadata for its decryption.
/// It is public.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct SealedKek {
    /// Id of the seal's key that encrypted the KEK. It changes when that key is rotated.
    pub key_id: String,
    /// The encrypted KEK in the seal's own format. It starts with a version byte.
    pub blob: Vec<u8>,
}

/// Maximum length of [`SealedKek::blob`] in bytes. An RSA-4096 ciphertext needs 512.
pub const MAX_BLOB_LEN: usize = 8 * 1024;

/// Why an auto seal failed. The variants say what can be done about it.
/// The messages contain no PIN and no key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// A temporary failure, such as an unreachable HSM or a PKCS#11 module that does not respond.
    /// The caller retries with backoff.
    #[error("{0}")]
    Unavailable(String),
    /// An operator must act first, for example after a wrong PIN.
    /// The seal rejects further calls if a retry could do harm, such as locking the HSM's user PIN.
    #[error("{0}")]
    NeedsOperator(String),
    /// The seal works, but the data was encrypted with another key or with other additional data.
    #[error("{0}")]
    WrongKey(String),
}

/// State of an auto seal, for `sys/seal-status`, metrics and `operator diagnose`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealReport {
    /// One line with the PKCS#11 module, token, key and mechanism, or the key service.
    /// It contains no secrets.
    pub description: String,
    /// Id of the key that encrypts the next KEK, as in [`SealedKek::key_id`]. Empty if unknown.
    pub key_id: String,
}

/// A seal that can decrypt the key-encryption key (KEK) without key holders, such as an HSM.
///
/// All methods may be called concurrently, return within [`AutoSeal::deadline`], and are
/// cancel-safe.
pub trait AutoSeal: Send + Sync + 'static {
    /// Returns the seal's name. It is unique in a vault, and part of every wrapped root key.
    fn name(&self) -> &str;

    /// Returns the type of the seal.
    fn kind(&self) -> SealKind;

    /// Returns the maximum duration of one call.
    fn deadline(&self) -> Duration;

    /// Encrypts `kek`. Decryption needs the same `aad` (public additional authenticated data).
    ///
    /// The implementation decrypts the result once and compares it before it returns.
    fn encrypt<'a>(&'a self, kek: &'a Kek, aad: &'a [u8]) -> BoxFuture<'a, Result<SealedKek, SealError>>;

    /// Decrypts the result of [`AutoSeal::encrypt`].
    fn decrypt<'a>(&'a self, sealed: &'a SealedKek, aad: &'a [u8]) -> BoxFuture<'a, Result<Kek, SealError>>;

    /// Decrypts like [`AutoSeal::decrypt`], but only with the key that the configuration names.
    /// It differs for a service that finds the key in the ciphertext.
    fn decrypt_with_configured_key<'a>(
        &'a self,
        sealed: &'a SealedKek,
        aad: &'a [u8],
    ) -> BoxFuture<'a, Result<Kek, SealError>> {
        self.decrypt(sealed, aad)
    }

    /// Returns random bytes from the seal's generator, or `None` if it has none.
    ///
    /// These bytes are only mixed with random bytes of the operating system, and never used alone.
    fn random(&self, len: usize) -> BoxFuture<'_, Result<Option<SecretBytes>, SealError>>;

    /// Returns the state of the seal without using its key.
    fn report(&self) -> BoxFuture<'_, Result<SealReport, SealError>>;

    /// Checks the files that the seal reads only at start, such as the file with the PIN.
    ///
    /// # Errors
    /// The problem with the files.
    fn check_files(&self) -> Result<(), SealError> {
        Ok(())
    }

    /// Creates missing objects of the seal, such as its key, if the configuration permits it.
    ///
    /// Only the node that initializes the vault calls this. Two nodes would create two keys.
    fn prepare(&self) -> BoxFuture<'_, Result<(), SealError>> {
        Box::pin(async { Ok(()) })
    }
}
