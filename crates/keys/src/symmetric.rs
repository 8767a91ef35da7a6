//! Authenticated encryption and key derivation with raw keys.
//!
//! Each call expands its key again. That takes less than a microsecond, and no cache has to hold
//! key schedules.

use aws_lc_rs::{
    aead::{self, Aad, LessSafeKey, Nonce, UnboundKey},
    hkdf, hmac,
};
use chacha20poly1305::{AeadInOut, KeyInit, XChaCha20Poly1305};

use crate::{Error, Kdf, KeyType, Secret, encoding::zeroes, error::ensure};

pub(crate) const TAG_BYTES: usize = 16;

/// The cipher of a symmetric key type, with its key.
pub(crate) struct Cipher<'a> {
    pub(crate) key_type: KeyType,
    pub(crate) key: &'a [u8],
}

impl Cipher<'_> {
    pub(crate) fn nonce_bytes(&self) -> usize {
        if self.key_type == KeyType::XChaCha20Poly1305 { 24 } else { 12 }
    }

    /// Returns `header`, the encrypted plaintext and the tag.
    pub(crate) fn seal(
        &self,
        nonce: &[u8],
        aad: &[u8],
        header: &[u8],
        plaintext: &[u8],
    ) -> Result<Secret, Error> {
        let mut sealed = Secret::new([header, plaintext, &[0; TAG_BYTES]].concat());
        let (data, tag) = sealed[header.len()..].split_at_mut(plaintext.len());
        self.seal_in_place(nonce, aad, data, tag).ok_or(()).map_err(Error::failed_to("encrypt"))?;
        Ok(sealed)
    }

    /// Returns the plaintext of `sealed`, which ends with the tag.
    pub(crate) fn open(&self, nonce: &[u8], aad: &[u8], sealed: &[u8]) -> Result<Secret, Error> {
        let opened = sealed.split_last_chunk().and_then(|(data, tag)| {
            let mut data = Secret::new(data.to_vec());
            self.open_in_place(nonce, aad, &mut data, tag).map(|()| data)
        });
        opened.ok_or_else(|| {
            let is_aes = matches!(self.key_type, KeyType::Aes128Gcm96 | KeyType::Aes256Gcm96);
            let source = if is_aes { "cipher" } else { "chacha20poly1305" };
            Error::InvalidCiphertext(format!("{source}: message authentication failed"))
        })
    }

    fn seal_in_place(&self, nonce: &[u8], aad: &[u8], data: &mut [u8], tag: &mut [u8]) -> Option<()> {
        if self.key_type == KeyType::XChaCha20Poly1305 {
            let cipher = XChaCha20Poly1305::new_from_slice(self.key).ok()?;
            tag.copy_from_slice(
                &cipher.encrypt_inout_detached(nonce.try_into().ok()?, aad, data.into()).ok()?,
            );
        } else {
            let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
            tag.copy_from_slice(
                self.expand()?.seal_in_place_separate_tag(nonce, Aad::from(aad), data).ok()?.as_ref(),
            );
        }
        Some(())
    }

    fn open_in_place(&self, nonce: &[u8], aad: &[u8], data: &mut [u8], tag: &[u8; TAG_BYTES]) -> Option<()> {
        if self.key_type == KeyType::XChaCha20Poly1305 {
            let cipher = XChaCha20Poly1305::new_from_slice(self.key).ok()?;
            cipher.decrypt_inout_detached(nonce.try_into().ok()?, aad, data.into(), tag.into()).ok()
        } else {
            let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
            self.expand()?.open_in_place_separate_tag(nonce, Aad::from(aad), tag, data).ok().map(|_| ())
        }
    }

    fn expand(&self) -> Option<LessSafeKey> {
        let algorithm = match self.key_type {
            KeyType::Aes128Gcm96 => &aead::AES_128_GCM,
            KeyType::Aes256Gcm96 => &aead::AES_256_GCM,
            KeyType::ChaCha20Poly1305 => &aead::CHACHA20_POLY1305,
            _ => return None,
        };
        UnboundKey::new(algorithm, self.key).ok().map(LessSafeKey::new)
    }
}

/// Derives the key for the context of a request. `length` is at most 32 bytes.
pub(crate) fn derive(kdf: Kdf, key: &[u8], context: &[u8], length: usize) -> Result<Secret, Error> {
    ensure!(
        !context.is_empty(),
        "missing 'context' for key derivation; the key was created using a derived key, which means \
         additional, per-request information must be included in order to perform operations with the key"
    );
    match kdf {
        Kdf::HkdfSha256 => hkdf_sha256(key, &[], context, length),
        Kdf::HmacSha256Counter => {
            let mut block = hmac_sha256(key, &[&0_u32.to_be_bytes(), context, &256_u32.to_be_bytes()]);
            block.truncate(length);
            Ok(block)
        }
    }
}

pub(crate) fn hkdf_sha256(key: &[u8], salt: &[u8], info: &[u8], length: usize) -> Result<Secret, Error> {
    struct Length(usize);
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let mut derived = zeroes(length);
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(key);
    let filled = extracted.expand(&[info], Length(length)).and_then(|output| output.fill(&mut derived));
    filled.map_err(Error::failed_to("derive a key"))?;
    Ok(derived)
}

/// Returns the HMAC of the joined parts.
pub(crate) fn hmac_sha256(key: &[u8], parts: &[&[u8]]) -> Secret {
    let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    parts.iter().for_each(|part| context.update(part));
    Secret::new(context.sign().as_ref().to_vec())
}
