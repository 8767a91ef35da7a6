//! The ciphertexts of MinIO KES. The transit engine only reads them; `kes server` also writes them.
//!
//! The current format is the encrypted plaintext, the tag, an IV of 16 bytes and a nonce of 12
//! bytes. Older releases wrote the same parts as JSON or MessagePack.

use chacha20::{R20, hchacha};
use serde::Deserialize;

use crate::{
    Error, KeyType, Secret, decode_base64,
    encoding::fill_random,
    symmetric::{Cipher, TAG_BYTES, hmac_sha256},
};

const IV_BYTES: usize = 16;
const NONCE_BYTES: usize = 12;
/// Size of the shortest ciphertext.
pub(crate) const OVERHEAD_BYTES: usize = TAG_BYTES + IV_BYTES + NONCE_BYTES;

/// The cipher of a key in MinIO KES.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KesCipher {
    /// AES-256-GCM, with a key that HMAC-SHA256 derives for each message.
    Aes256,
    /// ChaCha20-Poly1305, with a key that HChaCha20 derives for each message.
    ChaCha20,
}

impl KesCipher {
    /// Parses any name that a release of KES has used for the cipher.
    pub fn parse(name: &[u8]) -> Option<Self> {
        match name {
            b"AES256" | b"AES256-GCM_SHA256" | b"AES-256-GCM-HMAC-SHA-256" => Some(Self::Aes256),
            b"ChaCha20" | b"XCHACHA20-POLY1305" | b"ChaCha20Poly1305" => Some(Self::ChaCha20),
            _ => None,
        }
    }

    /// The name in the KES API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Aes256 => "AES256",
            Self::ChaCha20 => "ChaCha20",
        }
    }

    /// The type of a key that is imported with this cipher.
    pub fn key_type(self) -> KeyType {
        match self {
            Self::Aes256 => KeyType::Aes256Gcm96,
            Self::ChaCha20 => KeyType::ChaCha20Poly1305,
        }
    }
}

/// Decrypts a ciphertext in any format of KES.
pub(crate) fn open(key_type: KeyType, key: &[u8], ciphertext: &[u8], aad: &[u8]) -> Result<Secret, Error> {
    match from_json(ciphertext).or_else(|| from_message_pack(ciphertext)) {
        // The oldest keys have no cipher of their own: each ciphertext names the one that it used.
        Some((cipher, raw)) => open_raw(cipher.key_type(), key, &raw, aad),
        None => open_raw(key_type, key, ciphertext, aad),
    }
}

fn open_raw(key_type: KeyType, key: &[u8], raw: &[u8], aad: &[u8]) -> Result<Secret, Error> {
    let too_short = || Error::ciphertext("invalid ciphertext length");
    let (rest, nonce) = raw.split_last_chunk::<NONCE_BYTES>().ok_or_else(too_short)?;
    let (sealed, iv) = rest.split_last_chunk::<IV_BYTES>().ok_or_else(too_short)?;
    Cipher { key_type, key: &message_key(key_type, key, iv)? }.open(nonce, aad, sealed)
}

/// Encrypts in the current format of KES.
pub(crate) fn seal(key_type: KeyType, key: &[u8], plaintext: &[u8], aad: &[u8]) -> Result<Vec<u8>, Error> {
    let (mut iv, mut nonce) = ([0; IV_BYTES], [0; NONCE_BYTES]);
    fill_random(&mut iv);
    fill_random(&mut nonce);
    let sealed =
        Cipher { key_type, key: &message_key(key_type, key, &iv)? }.seal(&nonce, aad, &[], plaintext)?;
    Ok([&sealed[..], &iv, &nonce].concat())
}

fn message_key(key_type: KeyType, key: &[u8], iv: &[u8; IV_BYTES]) -> Result<Secret, Error> {
    if key_type == KeyType::Aes256Gcm96 {
        return Ok(hmac_sha256(key, &[iv]));
    }
    let key = key.try_into().map_err(Error::failed_to("use the key from KES"))?;
    Ok(Secret::new(hchacha::<R20>(key, iv.into()).to_vec()))
}

fn from_json(ciphertext: &[u8]) -> Option<(KesCipher, Vec<u8>)> {
    #[derive(Deserialize)]
    struct Json {
        aead: String,
        iv: String,
        nonce: String,
        bytes: String,
    }
    let json: Json = ciphertext.starts_with(b"{").then(|| serde_json::from_slice(ciphertext).ok())??;
    let decode = |text: &str| decode_base64(text).ok();
    join(json.aead.as_bytes(), &decode(&json.bytes)?, &decode(&json.iv)?, &decode(&json.nonce)?)
}

/// Parses an array of the cipher, the id of the key, the IV, the nonce and the sealed bytes.
fn from_message_pack(ciphertext: &[u8]) -> Option<(KesCipher, Vec<u8>)> {
    const ARRAY_OF_FIVE: u8 = 0x95;
    let mut rest = ciphertext.strip_prefix(&[ARRAY_OF_FIVE])?;
    let mut next = |is_text: bool| {
        let length =
            if is_text { rmp::decode::read_str_len(&mut rest) } else { rmp::decode::read_bin_len(&mut rest) };
        let length = length.ok()?;
        rest.split_off(..length as usize)
    };
    let (cipher, _key_id) = (next(true)?, next(true)?);
    let (iv, nonce, sealed) = (next(false)?, next(false)?, next(false)?);
    join(cipher, sealed, iv, nonce).filter(|_| rest.is_empty())
}

/// Returns the parts of an old format in the current one.
fn join(cipher: &[u8], sealed: &[u8], iv: &[u8], nonce: &[u8]) -> Option<(KesCipher, Vec<u8>)> {
    let cipher = KesCipher::parse(cipher)?;
    (iv.len() == IV_BYTES && nonce.len() == NONCE_BYTES).then(|| (cipher, [sealed, iv, nonce].concat()))
}
