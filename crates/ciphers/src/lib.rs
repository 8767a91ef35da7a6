//! The two ciphers of the barrier, without type parameters.
//!
//! Generic code is compiled in the crate that calls it. A development build optimises this small
//! crate, but not the vault. `inline(never)` keeps the code here.
//!
//! Every call leaves parts of keys or plaintext on the stack. The caller wipes it.

use aes_gcm_siv::{Aes256GcmSiv, KeyInit as _, aead::AeadInOut as _};
use aes_siv::siv::Aes256Siv;
use zeroize::ZeroizeOnDrop;

/// An authentication tag, which is also the synthetic IV.
pub type Tag = [u8; 16];

/// The key or the associated data is wrong, or the ciphertext was changed.
#[derive(Debug)]
pub struct NotAuthentic;

/// AES-256-GCM-SIV (RFC 8452).
pub struct GcmSiv(Aes256GcmSiv);

/// It contains only AES round keys. `src/barrier/mod.rs` asserts that they are zeroized.
impl ZeroizeOnDrop for GcmSiv {}

impl GcmSiv {
    /// Computes the key schedule.
    #[inline(never)]
    pub fn new(key: &[u8; 32]) -> Self {
        Self(Aes256GcmSiv::new(key.into()))
    }

    /// Encrypts `text` in place.
    #[inline(never)]
    pub fn encrypt(&self, nonce: &[u8; 12], aad: &[u8], text: &mut [u8]) -> Tag {
        let tag = self.0.encrypt_inout_detached(nonce.into(), aad, text.into());
        tag.expect("values are below the limit of RFC 8452, 64 GiB").into()
    }

    /// Decrypts `text` in place.
    #[inline(never)]
    pub fn decrypt(
        &self,
        nonce: &[u8; 12],
        aad: &[u8],
        text: &mut [u8],
        tag: &Tag,
    ) -> Result<(), NotAuthentic> {
        self.0.decrypt_inout_detached(nonce.into(), aad, text.into(), tag.into()).map_err(|_| NotAuthentic)
    }
}

/// AES-256-SIV (RFC 5297) with one header and no nonce. Equal inputs have equal ciphertexts.
pub struct Siv(Aes256Siv);

impl ZeroizeOnDrop for Siv where Aes256Siv: ZeroizeOnDrop {}

impl Siv {
    /// Sets the cipher up, which costs more than one short text.
    #[inline(never)]
    pub fn new(key: &[u8; 64]) -> Self {
        Self(Aes256Siv::new(key.into()))
    }

    /// Encrypts `text` in place.
    #[inline(never)]
    pub fn encrypt(&mut self, aad: &[u8], text: &mut [u8]) -> Tag {
        self.0.encrypt_inout_detached([aad], text.into()).expect("AES-SIV accepts one header").into()
    }

    /// Decrypts `text` in place.
    #[inline(never)]
    pub fn decrypt(&mut self, aad: &[u8], text: &mut [u8], tag: &Tag) -> Result<(), NotAuthentic> {
        self.0.decrypt_inout_detached([aad], text.into(), tag.into()).map_err(|_| NotAuthentic)
    }
}
