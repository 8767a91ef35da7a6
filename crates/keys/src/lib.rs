//! Keys of clients: their model, algorithms and formats.
//!
//! The crate has no I/O and no clock. The caller stores the records and passes times, in
//! milliseconds since 1970. Rules, formats and messages are those of Vault's transit engine.
//!
//! A [`Key`] has the settings of a key and no key material. Each version is a record of its own, a
//! [`StoredVersion`], which is parsed once into a [`Version`]. An operation has two steps: the key
//! checks its rules and names the version, and a function uses that version.
//!
//! ```
//! use keystead_keys::{CipherOptions, Ciphertext, Key, KeyOptions, StoredVersion, Version};
//!
//! let key = Key::new("orders", KeyOptions::default(), 0)?;
//! let version = Version::parse(StoredVersion::generate(key.key_type, key.key_size, 0)?)?;
//! let options = CipherOptions::default();
//!
//! let number = key.version_to_encrypt(0)?;
//! let encrypted = keystead_keys::encrypt(&key, number, &version, b"hello", &options)?;
//!
//! let ciphertext = Ciphertext::parse(&encrypted.ciphertext)?;
//! assert_eq!(key.version_to_decrypt(&ciphertext)?, number);
//! assert_eq!(*keystead_keys::decrypt(&key, &version, &ciphertext, &options)?, b"hello");
//! # Ok::<(), keystead_keys::Error>(())
//! ```
//!
//! # Secrets in memory
//! Keys on the heap are wiped when they are dropped. Ciphers also leave copies on the stack, so the
//! caller overwrites [`STACK_BYTES`] or [`SLOW_STACK_BYTES`] after a call that uses key material.
//! One thing cannot be wiped: the temporary numbers of [`backup()`] and [`restore`] for ECDSA and RSA,
//! and those of [`ssh::import_private_key`] for RSA.

mod backup;
mod certificate;
mod ciphertext;
mod encoding;
mod encryption;
mod error;
mod export;
#[cfg(test)]
mod fuzz_tests;
mod hash;
mod hsm;
mod kes;
mod kes_key;
mod key;
mod key_type;
mod private_key;
mod public_key;
mod rsa;
mod signature;
mod signer;
pub mod ssh;
mod symmetric;
mod version;
mod web_token;

pub use self::{
    backup::{Restored, backup, encode_backup, restore},
    certificate::{create_csr, decode_der, with_certificate_chain},
    ciphertext::{Ciphertext, CiphertextFormat, Versioned},
    encoding::{Secret, SecretText, decode_base64, decode_pem, encode_pem, format_id, parse_id, random_id},
    encryption::{CipherOptions, Encrypted, decrypt, encrypt},
    error::Error,
    export::{ExportKind, export, public_key, unwrap_key, wrap_for_import, wrap_key},
    hash::{HashAlgorithm, hmac, verify_hmac},
    hsm::{Hsm, HsmCipher, HsmPublicKey, HsmScheme},
    kes::KesCipher,
    kes_key::KesKey,
    key::{ConfigUpdate, Event, Kdf, Key, KeyOptions, MetadataUpdate, State, Usage, check_name},
    key_type::KeyType,
    rsa::{OaepHash, Padding, RsaScheme, SaltLength},
    signature::{Marshaling, Recoverable, SignOptions, Signed, sign, verify},
    signer::SignatureAlgorithm,
    version::{StoredVersion, Version},
    web_token::JwtAlgorithm,
};

/// Most stack that symmetric encryption, decryption or an HMAC uses.
pub const STACK_BYTES: usize = 32 << 10;

/// Most stack that any other call uses.
pub const SLOW_STACK_BYTES: usize = 256 << 10;
