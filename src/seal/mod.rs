//! Seals: how a vault's root key is protected, and how a node recovers it to unseal.
//!
//! The root key is wrapped (encrypted) once for each seal, with a separate key-encryption key
//! (KEK). There are two kinds of seals:
//! - A **Shamir seal** splits the KEK into [`Share`]s. Key holders enter them to unseal.
//! - An **auto seal** ([`AutoSeal`]) encrypts the KEK with a key that it keeps, for example in an
//!   HSM. The node unseals by itself. Key holders then have *recovery shares*, which authorize a
//!   rekey or a new root token but cannot unseal, and optionally *break-glass shares*, which can.
//!
//! [`SealConfig`] stores all wrapped root keys.
//! Every node stores it unencrypted, because a sealed node needs it.
//!
//! # How to add a seal
//! 1. Implement [`AutoSeal`]. [`FileSeal`] in `file.rs` is the smallest example, [`Pkcs11Seal`] a
//!    complete one. If the key is in a service on the network, such as a cloud KMS, implement the
//!    smaller trait `KeyService` in `key_service/`.
//! 2. Add a [`SealKind`] with its feature level in `config.rs`, and a stanza in `crate::config::seal`.
//! 3. Create the seal from its stanza in `registry.rs`.
//!
//! # Guarantees
//! - Fewer shares than the threshold reveal nothing about the KEK (Shamir, CACM 22, 1979).
//! - A wrapped root key commits to its KEK, and the configuration to its root key. A changed
//!   configuration is rejected as soon as the root key is known.
//! - After the root key was replaced, no older share or wrapped key opens the vault.
//!
//! # Formats
//! All integers are big-endian.
//!
//! | what | bytes |
//! |---|---|
//! | share | `1`, generation `[4]`, vault tag `[6]`, x `[1]`, y `[32]`, checksum `[4]` |
//! | bare share | x `[1]`, y `[32]` |
//! | seal configuration | `3`, then bincode (fixed-length integers) of [`SealConfig`] |
#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

mod auto_seal;
mod auto_unseal;
mod config;
mod file;
#[cfg(test)]
mod fuzz_tests;
mod gf256;
mod init;
mod key_service;
mod migration;
mod pgp;
mod pkcs11;
mod registry;
mod rotation;
mod shamir;
mod share;
mod static_key;
mod wrap;

pub use auto_seal::{AutoSeal, MAX_BLOB_LEN, SealError, SealReport, SealedKek};
pub use auto_unseal::{AutoSealInit, AutoSealInitError, AutoUnsealError, init_with_auto_seals, self_test};
pub use config::{
    KekProtection, SealConfig, SealConfigError, SealEntry, SealKind, ShareRejection, ShareSet, ShareVerifier,
    UnsealError,
};
pub use file::FileSeal;
pub use init::{
    BREAK_GLASS_SEAL, InitError, InitOutput, InitParams, SHAMIR_SEAL, create_shamir_config, init,
};
pub use pgp::{EncodedShares, PgpError, PgpKey, parse_keys, parse_share_holder_keys, remove_pgp_armor};
pub use pkcs11::{
    HELPER_ROLE, HsmKeyFacts, HsmTokenFacts, KeyHsm, KeyHsms, Pkcs11Seal, current_program, object_label,
    serve_helper,
};
pub use registry::create_auto_seals;
pub use rotation::NewRootKey;
pub use shamir::{CombineError, SharePoint, SplitError, combine, split};
pub use share::{Share, ShareOrigin, ShareTextError, vault_tag};
pub use wrap::{WrapError, WrappedRootKey};
