//! Tests of the public interface.
//!
//! `vault.json` has the answers of Vault 2.0.1. `record_vault.py` wrote it.

#![allow(clippy::unwrap_used)] // helpers of tests

mod backup;
mod formats;
mod hsm;
#[cfg(target_os = "linux")]
mod memory;
mod properties;
mod rules;

mod transfer;
mod vault;
mod vectors;

use std::sync::OnceLock;

use base64::{Engine, engine::general_purpose::STANDARD};
use keystead_keys::*;

const NOW_MS: u64 = 1_800_000_000_000;

/// A key with its versions, used as a server uses them.
#[derive(Clone)]
struct TestKey {
    key: Key,
    versions: Vec<StoredVersion>,
}

impl TestKey {
    fn new(options: KeyOptions) -> Result<Self, Error> {
        let key = Key::new("test", options, NOW_MS)?;
        Ok(Self { versions: vec![shared_version(key.key_type)], key })
    }

    fn of_type(key_type: KeyType) -> Self {
        Self::new(options(key_type)).unwrap()
    }

    fn with_version(version: StoredVersion) -> Self {
        let key = Key::imported("test", options(version.key_type), &version, NOW_MS).unwrap();
        Self { key, versions: vec![version] }
    }

    fn restore(backup: &str) -> Result<Self, Error> {
        restore(backup, None, NOW_MS).map(|Restored { key, versions }| Self { key, versions })
    }

    fn backup(&self) -> String {
        backup(&mut self.key.clone(), &self.versions, NOW_MS).unwrap().to_string()
    }

    fn rotate(&mut self) {
        self.key.rotate(NOW_MS).unwrap();
        self.versions.push(StoredVersion::generate(self.key.key_type, self.key.key_size, NOW_MS).unwrap());
    }

    /// Returns a version after its way through the format of records.
    fn version(&self, number: u32) -> Version {
        let stored = &self.versions[(number - self.key.stored_versions().start()) as usize];
        let record = bincode::encode_to_vec(stored, bincode::config::standard()).unwrap();
        Version::parse(bincode::decode_from_slice(&record, bincode::config::standard()).unwrap().0).unwrap()
    }

    fn latest(&self) -> Version {
        self.version(self.key.latest_version)
    }

    fn encrypt(&self, plaintext: &[u8], options: &CipherOptions<'_>) -> Result<String, Error> {
        let number = self.key.version_to_encrypt(0)?;
        Ok(encrypt(&self.key, number, &self.version(number), plaintext, options)?.ciphertext)
    }

    fn decrypt(&self, text: &str, options: &CipherOptions<'_>) -> Result<Vec<u8>, Error> {
        let ciphertext = Ciphertext::parse(text)?;
        let version = self.version(self.key.version_to_decrypt(&ciphertext)?);
        Ok(decrypt(&self.key, &version, &ciphertext, options)?.to_vec())
    }

    fn sign(&self, input: &[u8], options: &SignOptions<'_>) -> Result<Signed, Error> {
        let number = self.key.version_to_sign(0)?;
        sign(&self.key, number, &self.version(number), input, options)
    }

    fn verify(&self, input: &[u8], text: &str, options: &SignOptions<'_>) -> Result<bool, Error> {
        let signature = Versioned::signature(text)?;
        verify(&self.key, &self.version(self.key.version_to_verify(&signature)?), input, &signature, options)
    }

    fn hmac(&self, hash: HashAlgorithm, input: &[u8]) -> Result<String, Error> {
        let number = self.key.version_to_hmac(0)?;
        hmac(number, &self.version(number), hash, input)
    }

    fn verify_hmac(&self, hash: HashAlgorithm, input: &[u8], text: &str) -> Result<bool, Error> {
        let hmac = Versioned::hmac(text)?;
        verify_hmac(&self.version(self.key.version_to_verify_hmac(&hmac)?), hash, input, &hmac)
    }

    fn export(&self, kind: ExportKind) -> Result<String, Error> {
        let number = *self.key.versions_to_export(kind, "latest")?.end();
        Ok(export(&self.key, &self.version(number), kind)?.to_string())
    }
}

/// Options of a key that allows export and backup.
fn options(key_type: KeyType) -> KeyOptions {
    let key_size = if key_type == KeyType::Hmac { 32 } else { 0 };
    KeyOptions { key_type, key_size, exportable: true, allow_plaintext_backup: true, ..Default::default() }
}

/// Generates one version of each type for all tests, because RSA is slow.
fn shared_version(key_type: KeyType) -> StoredVersion {
    static VERSIONS: [OnceLock<StoredVersion>; KeyType::ALL.len()] =
        [const { OnceLock::new() }; KeyType::ALL.len()];
    VERSIONS[key_type as usize].get_or_init(|| StoredVersion::generate(key_type, 32, NOW_MS).unwrap()).clone()
}

fn base64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

fn unbase64(text: &str) -> Vec<u8> {
    STANDARD.decode(text).unwrap()
}

fn v1(bytes: impl AsRef<[u8]>) -> String {
    format!("vault:v1:{}", base64(bytes))
}

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", base64(der))
}

#[track_caller]
fn assert_refused<T>(result: Result<T, Error>, part: &str) {
    let message = result.err().expect("the call is refused").to_string();
    assert!(message.contains(part), "{message:?} lacks {part:?}");
}
