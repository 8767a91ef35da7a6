//! A seal with its key in a file, for development and tests.
//!
//! It does not protect the keys: anybody who has the disk has the key file, too.
//! It shows auto-unseal without an HSM, and it is the smallest example of an [`AutoSeal`].

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use aes_gcm_siv::aead::AeadInOut;
use aes_gcm_siv::{Aes256GcmSiv, KeyInit};
use keystead_raft::BoxFuture;
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::auto_seal::{AutoSeal, SealError, SealReport, SealedKek};
use super::config::SealKind;
use crate::secret::{Kek, SecretBytes, fill_random, random_array, wiping_deep_stack};

/// First byte of a blob: `format[1] nonce[12] ciphertext[32] tag[16]`.
const FORMAT: u8 = 1;
const BLOB_LEN: usize = 1 + 12 + 32 + 16;
/// 64 hexadecimal digits and a newline.
const FILE_LEN: usize = 65;

/// An auto seal with its key in a file, for development and tests.
pub struct FileSeal {
    name: String,
    path: PathBuf,
}

impl FileSeal {
    /// Creates the seal. `path` is its key file, which is created at the first encryption.
    #[must_use]
    pub fn new(name: &str, path: &Path) -> Self {
        Self { name: name.to_owned(), path: path.to_owned() }
    }

    fn shown(&self) -> String {
        self.path.display().to_string()
    }

    fn key(&self) -> Result<Kek, SealError> {
        let shown = self.shown();
        let unreadable =
            |error: io::Error| SealError::Unavailable(format!("cannot read the key file {shown}: {error}"));
        let mode = fs::metadata(&self.path).map_err(unreadable)?.permissions().mode();
        if mode & 0o077 != 0 {
            return Err(SealError::NeedsOperator(format!(
                "other users can read the key file {shown} (mode {:o}); run `chmod 600` on it",
                mode & 0o777
            )));
        }
        let text = fs::read(&self.path).map(Zeroizing::new).map_err(unreadable)?;
        let digits = text.trim_ascii_end();
        let mut decoded = Ok(());
        let key = Kek::filled(|key| decoded = hex::decode_to_slice(digits, key));
        decoded.map(|()| key).map_err(|_| {
            SealError::NeedsOperator(format!(
                "the key file {shown} does not contain 64 hexadecimal digits; restore the original file"
            ))
        })
    }

    /// Returns the key. Creates the file if it does not exist.
    fn key_or_new(&self) -> Result<Kek, SealError> {
        let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&self.path);
        match made {
            Ok(mut file) => {
                let mut key = Zeroizing::new([0; 32]);
                fill_random(&mut *key);
                let mut text = Zeroizing::new([b'\n'; FILE_LEN]);
                hex::encode_to_slice(*key, &mut text[..64]).expect("32 bytes have 64 digits");
                let written = file.write_all(&*text).and_then(|()| file.sync_all());
                written.map_err(|error| {
                    SealError::Unavailable(format!("cannot write the key file {}: {error}", self.shown()))
                })?;
                tracing::warn!(
                    path = self.shown(),
                    "created the key file of a seal; use it for development only"
                );
                Ok(Kek::from_bytes(&key))
            }
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => self.key(),
            Err(error) => {
                Err(SealError::Unavailable(format!("cannot create the key file {}: {error}", self.shown())))
            }
        }
    }

    fn encrypt_now(&self, kek: &Kek, aad: &[u8]) -> Result<SealedKek, SealError> {
        let key = self.key_or_new()?;
        let sealed = SealedKek { key_id: key_id(&key), blob: encrypt_blob(&key, kek, aad) };
        match self.decrypt_now(&sealed, aad) {
            Ok(again) if again.ct_eq(kek) => Ok(sealed),
            Ok(_) | Err(_) => Err(SealError::Unavailable(format!(
                "the key file {} was replaced during the call",
                self.shown()
            ))),
        }
    }

    fn decrypt_now(&self, sealed: &SealedKek, aad: &[u8]) -> Result<Kek, SealError> {
        decrypt_blob(&self.key()?, &sealed.blob, aad).ok_or_else(|| {
            SealError::WrongKey(format!("another key than the one in {} wrapped the root key", self.shown()))
        })
    }
}

/// Encrypts `kek` with AES-256-GCM-SIV (RFC 8452). The caller wipes the stack.
pub(super) fn encrypt_blob(key: &Kek, kek: &Kek, aad: &[u8]) -> Vec<u8> {
    let nonce: [u8; 12] = random_array();
    let mut text = Zeroizing::new(*kek.expose());
    let tag = cipher(key)
        .encrypt_inout_detached(&nonce.into(), aad, text.as_mut_slice().into())
        .expect("32 bytes are below the limit of RFC 8452, 64 GiB");
    [&[FORMAT][..], &nonce, &*text, &tag].concat()
}

/// Reverses [`encrypt_blob`]. `None` if the key, the blob or `aad` differs.
pub(super) fn decrypt_blob(key: &Kek, blob: &[u8], aad: &[u8]) -> Option<Kek> {
    let blob: &[u8; BLOB_LEN] = blob.try_into().ok()?;
    let (nonce, rest) = blob.strip_prefix(&[FORMAT])?.split_first_chunk::<12>()?;
    let (text, tag) = rest.split_last_chunk::<16>()?;
    let mut opened = Ok(());
    let kek = Kek::filled(|kek| {
        kek.copy_from_slice(text);
        opened =
            cipher(key).decrypt_inout_detached(&(*nonce).into(), aad, kek.as_mut_slice().into(), tag.into());
    });
    opened.ok().map(|()| kek)
}

fn cipher(key: &Kek) -> Aes256GcmSiv {
    Aes256GcmSiv::new_from_slice(key.expose()).expect("the key has 32 bytes")
}

/// Returns the public id of a key: a part of its hash.
fn key_id(key: &Kek) -> String {
    let digest =
        Sha256::new().chain_update(b"keystead/v1/file-seal-key\0").chain_update(key.expose()).finalize();
    hex::encode(&digest[..8])
}

impl AutoSeal for FileSeal {
    fn name(&self) -> &str {
        &self.name
    }

    fn kind(&self) -> SealKind {
        SealKind::File
    }

    fn deadline(&self) -> Duration {
        Duration::from_secs(5)
    }

    fn encrypt<'a>(&'a self, kek: &'a Kek, aad: &'a [u8]) -> BoxFuture<'a, Result<SealedKek, SealError>> {
        Box::pin(std::future::ready(wiping_deep_stack(|| self.encrypt_now(kek, aad))))
    }

    fn decrypt<'a>(&'a self, sealed: &'a SealedKek, aad: &'a [u8]) -> BoxFuture<'a, Result<Kek, SealError>> {
        Box::pin(std::future::ready(wiping_deep_stack(|| self.decrypt_now(sealed, aad))))
    }

    fn random(&self, _len: usize) -> BoxFuture<'_, Result<Option<SecretBytes>, SealError>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    fn report(&self) -> BoxFuture<'_, Result<SealReport, SealError>> {
        let description = format!("key file {} (for development only)", self.shown());
        let found = match self.path.try_exists() {
            Ok(false) => Ok(String::new()),
            Ok(true) | Err(_) => self.key().map(|key| key_id(&key)),
        };
        Box::pin(std::future::ready(found.map(|key_id| SealReport { description, key_id })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal() -> (tempfile::TempDir, FileSeal) {
        let dir = tempfile::tempdir().unwrap();
        let seal = FileSeal::new("file", &dir.path().join("key"));
        (dir, seal)
    }

    #[test]
    fn kek_is_decrypted_only_with_the_same_aad() {
        let (_dir, seal) = seal();
        let kek = Kek::random();
        let sealed = seal.encrypt_now(&kek, b"fields").unwrap();
        assert!(seal.decrypt_now(&sealed, b"fields").unwrap().ct_eq(&kek));
        assert!(matches!(seal.decrypt_now(&sealed, b"other"), Err(SealError::WrongKey(_))));
        for at in 0..sealed.blob.len() {
            let mut changed = sealed.clone();
            changed.blob[at] ^= 1;
            assert!(
                matches!(seal.decrypt_now(&changed, b"fields"), Err(SealError::WrongKey(_))),
                "byte {at}"
            );
        }
        assert_eq!(fs::metadata(&seal.path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn no_key_stays_on_the_stack() {
        let (_dir, seal) = seal();
        let kek = Kek::random();
        let sealed = seal.encrypt_now(&kek, b"").unwrap();
        for key in [&kek, &seal.key().unwrap()] {
            assert!(!crate::secret::leaves_on_stack(key.expose(), &|| drop(seal.encrypt(&kek, b""))));
            assert!(!crate::secret::leaves_on_stack(key.expose(), &|| drop(seal.decrypt(&sealed, b""))));
        }
    }

    #[test]
    fn missing_file_is_temporary_and_invalid_one_is_not() {
        let (dir, seal) = seal();
        let sealed = seal.encrypt_now(&Kek::random(), b"").unwrap();
        let aside = dir.path().join("aside");
        fs::rename(&seal.path, &aside).unwrap();
        assert!(matches!(seal.decrypt_now(&sealed, b""), Err(SealError::Unavailable(_))));
        fs::rename(&aside, &seal.path).unwrap();
        assert!(seal.decrypt_now(&sealed, b"").is_ok());
        fs::set_permissions(&seal.path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(matches!(seal.decrypt_now(&sealed, b""), Err(SealError::NeedsOperator(_))));
        fs::set_permissions(&seal.path, fs::Permissions::from_mode(0o600)).unwrap();
        fs::write(&seal.path, "short").unwrap();
        assert!(matches!(seal.decrypt_now(&sealed, b""), Err(SealError::NeedsOperator(_))));
        fs::remove_file(&seal.path).unwrap();
        seal.encrypt_now(&Kek::random(), b"").unwrap();
        assert!(matches!(seal.decrypt_now(&sealed, b""), Err(SealError::WrongKey(_))));
    }
}
