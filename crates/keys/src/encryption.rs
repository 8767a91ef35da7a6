//! Encryption and decryption with one version of a key.

use base64::Engine;

use crate::{
    Ciphertext, CiphertextFormat, Error, Key, KeyType, Padding, Secret, Version,
    ciphertext::{EnvelopeHeader, Layout, NO_PREFIX, with_prefix},
    encoding::{BASE64, random_secret},
    error::ensure,
    format_id, kes, rsa,
    symmetric::{Cipher, derive, hkdf_sha256, hmac_sha256},
    version::Convergence,
};

const ENVELOPE_LABEL: &[u8] = b"keystead envelope 1";
const NONCE_KEY_BYTES: usize = 32;
const REPEATED_NONCE_WARNING: &str = "this key version computes its convergent nonce without associated_data, \
    so never encrypt one plaintext with different associated data; rotate the key to remove this limit";

/// The fields of a request to encrypt or decrypt. An empty field is absent.
#[derive(Clone, Copy, Default)]
pub struct CipherOptions<'a> {
    /// Selects the key of a derived key. Other keys ignore it.
    pub context: &'a [u8],
    /// Only for restored keys with Vault's first kind of convergent encryption.
    pub nonce: &'a [u8],
    /// Data that the ciphertext authenticates, but does not contain.
    pub associated_data: &'a [u8],
    /// Only for RSA. The default is OAEP.
    pub padding: Option<Padding>,
    /// Format of a new ciphertext.
    pub format: CiphertextFormat,
}

/// The result of an encryption.
#[derive(Debug)]
pub struct Encrypted {
    /// `vault:vN:...`, or the base64 of an envelope.
    pub ciphertext: String,
    /// A warning for the client.
    pub warning: Option<&'static str>,
}

/// Encrypts with the version that [`Key::version_to_encrypt`] has named.
pub fn encrypt(
    key: &Key,
    number: u32,
    version: &Version,
    plaintext: &[u8],
    options: &CipherOptions<'_>,
) -> Result<Encrypted, Error> {
    options.check(key.key_type)?;
    let convergence = convergence(key, version);
    ensure!(
        options.nonce.is_empty() || convergence == Some(Convergence::ClientNonce),
        "provided nonce not allowed for this key"
    );
    let ciphertext = match options.format {
        CiphertextFormat::Envelope => BASE64.encode(seal_envelope(key, number, version, plaintext, options)?),
        CiphertextFormat::Vault => {
            let padding = options.padding.unwrap_or_default();
            let body = match version.hsm_key()? {
                Some(in_hsm) => in_hsm.encrypt(plaintext, options.associated_data, padding)?,
                None if key.key_type.is_rsa() => {
                    rsa::encrypt(version.stored().public_key()?, padding, plaintext)?.into()
                }
                None => seal(key, version, plaintext, options)?,
            };
            with_prefix(number, &BASE64, &body)
        }
    };
    let nonce_can_repeat = !options.associated_data.is_empty()
        && matches!(convergence, Some(Convergence::ContextKey | Convergence::Plaintext));
    Ok(Encrypted { ciphertext, warning: nonce_can_repeat.then_some(REPEATED_NONCE_WARNING) })
}

/// Decrypts with the version that [`Key::version_to_decrypt`] has named.
pub fn decrypt(
    key: &Key,
    version: &Version,
    ciphertext: &Ciphertext,
    options: &CipherOptions<'_>,
) -> Result<Secret, Error> {
    options.check(key.key_type)?;
    let bytes = &ciphertext.bytes;
    let open_kes = || match version.stored() {
        stored if stored.is_from_kes() && !key.is_derived() => {
            kes::open(key.key_type, stored.expose()?, bytes, options.associated_data)
        }
        _ => Err(Error::ciphertext(NO_PREFIX)),
    };
    match &ciphertext.layout {
        Layout::Vault { .. } => {
            let padding = options.padding.unwrap_or_default();
            match version.hsm_key()? {
                Some(in_hsm) => in_hsm.decrypt(bytes, options.associated_data, padding),
                None if key.key_type.is_rsa() => rsa::decrypt(version.private_key()?, padding, bytes),
                None => open(key, version, bytes, options),
            }
        }
        Layout::Unversioned => open_kes(),
        // A key that was restored under a second name has another id, so the id can differ.
        Layout::Envelope(header) => match open_envelope(key, version, header, bytes, options) {
            Err(Error::InvalidCiphertext(_)) if header.key_id != key.id => open_kes().map_err(|_| {
                let id = format_id(&header.key_id);
                Error::InvalidCiphertext(format!(
                    "invalid ciphertext: it names another key, with the id {id}"
                ))
            }),
            result => result,
        },
    }
}

impl CipherOptions<'_> {
    fn check(&self, key_type: KeyType) -> Result<(), Error> {
        ensure!(
            self.padding.is_none() || key_type.is_rsa(),
            "'padding_scheme' invalid: unsupported key type {key_type} for padding scheme"
        );
        ensure!(
            self.associated_data.is_empty() || key_type.supports_associated_data(),
            "'associated_data' provided for non-AEAD cipher suite {key_type}"
        );
        Ok(())
    }
}

fn convergence(key: &Key, version: &Version) -> Option<Convergence> {
    key.convergent.then_some(version.stored().convergence)
}

/// Returns the body of Vault's format: the nonce, the encrypted plaintext and the tag.
fn seal(
    key: &Key,
    version: &Version,
    plaintext: &[u8],
    options: &CipherOptions<'_>,
) -> Result<Secret, Error> {
    let cipher = Cipher { key_type: key.key_type, key: &cipher_key(key, version, options.context)? };
    let (aad, size) = (options.associated_data, cipher.nonce_bytes());
    // The derived bytes are the cipher key, the nonce key without associated data, and the one with.
    let nonce_key = |index: usize| {
        let start = cipher.key.len() + index * NONCE_KEY_BYTES;
        let derived =
            hkdf_sha256(&version.stored().vault_key()?, &[], options.context, start + NONCE_KEY_BYTES)?;
        Ok::<_, Error>(Secret::new(derived[start..].to_vec()))
    };
    let nonce = match convergence(key, version) {
        None => random_secret(size),
        Some(Convergence::ClientNonce) => {
            ensure!(
                options.nonce.len() == size,
                "base64-decoded nonce must be {size} bytes long when using convergent encryption with this key"
            );
            return cipher.seal(options.nonce, aad, &[], plaintext);
        }
        Some(Convergence::ContextKey) => hmac_sha256(options.context, &[plaintext]),
        Some(Convergence::PlaintextAndAssociatedData) if !aad.is_empty() => {
            hmac_sha256(&nonce_key(1)?, &[&(aad.len() as u64).to_be_bytes(), aad, plaintext])
        }
        Some(_) => hmac_sha256(&nonce_key(0)?, &[plaintext]),
    };
    cipher.seal(&nonce[..size], aad, &nonce[..size], plaintext)
}

fn open(key: &Key, version: &Version, body: &[u8], options: &CipherOptions<'_>) -> Result<Secret, Error> {
    let cipher = Cipher { key_type: key.key_type, key: &cipher_key(key, version, options.context)? };
    let (nonce, sealed) = if convergence(key, version) == Some(Convergence::ClientNonce) {
        ensure!(options.nonce.len() == cipher.nonce_bytes(), "invalid convergent nonce supplied");
        (options.nonce, body)
    } else {
        body.split_at_checked(cipher.nonce_bytes())
            .ok_or_else(|| Error::ciphertext("invalid ciphertext length"))?
    };
    cipher.open(nonce, options.associated_data, sealed)
}

fn cipher_key(key: &Key, version: &Version, context: &[u8]) -> Result<Secret, Error> {
    let material = version.stored().vault_key()?;
    match key.kdf {
        Some(kdf) => derive(kdf, &material, context, material.len()),
        None => Ok(material),
    }
}

fn seal_envelope(
    key: &Key,
    number: u32,
    version: &Version,
    plaintext: &[u8],
    options: &CipherOptions<'_>,
) -> Result<Secret, Error> {
    let header = EnvelopeHeader::random(key.id, number);
    let encoded = header.encode();
    if let Some(in_hsm) = version.hsm_key()?.filter(|_| !key.key_type.is_asymmetric()) {
        let start = &encoded[..EnvelopeHeader::BYTES_BEFORE_NONCE];
        let body =
            in_hsm.encrypt(plaintext, &[start, options.associated_data].concat(), Padding::default())?;
        return Ok([start, &body].concat().into());
    }
    let (key_type, cipher_key) = envelope_key(key, version, &header)?;
    let aad = [&encoded, options.associated_data].concat();
    Cipher { key_type, key: &cipher_key }.seal(&header.nonce, &aad, &encoded, plaintext)
}

fn open_envelope(
    key: &Key,
    version: &Version,
    header: &EnvelopeHeader,
    envelope: &[u8],
    options: &CipherOptions<'_>,
) -> Result<Secret, Error> {
    if let Some(in_hsm) = version.hsm_key()?.filter(|_| !key.key_type.is_asymmetric()) {
        let (start, body) = envelope.split_at(EnvelopeHeader::BYTES_BEFORE_NONCE);
        return in_hsm.decrypt(body, &[start, options.associated_data].concat(), Padding::default());
    }
    let (key_type, cipher_key) = envelope_key(key, version, header)?;
    let (encoded, sealed) = envelope.split_at(EnvelopeHeader::BYTES);
    Cipher { key_type, key: &cipher_key }.open(
        &header.nonce,
        &[encoded, options.associated_data].concat(),
        sealed,
    )
}

/// Returns the cipher and the key of one envelope.
fn envelope_key(key: &Key, version: &Version, header: &EnvelopeHeader) -> Result<(KeyType, Secret), Error> {
    if key.is_derived() || !key.key_type.supports_associated_data() {
        let message =
            format!("key {} cannot make envelopes: they need a symmetric key that is not derived", key.name);
        return Err(Error::WrongUsage(message));
    }
    let material = version.stored().expose()?;
    // The salt does for an envelope what the longer nonce does for XChaCha20.
    let key_type =
        if key.key_type == KeyType::XChaCha20Poly1305 { KeyType::ChaCha20Poly1305 } else { key.key_type };
    Ok((key_type, hkdf_sha256(material, &header.salt, ENVELOPE_LABEL, material.len())?))
}
