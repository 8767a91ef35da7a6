//! Moves single versions in and out: public keys, plain export, and wrapped keys (BYOK).

use std::str::FromStr;

use aws_lc_rs::{
    encoding::{AsDer, EcPrivateKeyRfc5915Der},
    key_wrap::{AES_256, AesKek, KeyWrapPadded},
};
use base64::Engine;

use crate::{
    Error, Key, KeyType, OaepHash, Secret, SecretText, StoredVersion, Version,
    encoding::{BASE64, encode_pem, random_secret, zeroes},
    error::ensure,
    key_type::Family,
    private_key::PrivateKey,
    public_key::PublicKey,
    rsa,
    signature::derived_key,
};

const EPHEMERAL_KEY_BYTES: usize = 32;

/// The part of a version to export.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportKind {
    /// The symmetric key, or the private key of RSA.
    EncryptionKey,
    /// The private key.
    SigningKey,
    /// The key for HMACs.
    HmacKey,
    /// The public key.
    PublicKey,
    /// The certificates.
    CertificateChain,
}

impl FromStr for ExportKind {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "encryption-key" => Ok(Self::EncryptionKey),
            "signing-key" => Ok(Self::SigningKey),
            "hmac-key" => Ok(Self::HmacKey),
            "public-key" => Ok(Self::PublicKey),
            "certificate-chain" => Ok(Self::CertificateChain),
            _ => Err(Error::Invalid(format!("invalid export type: {name}"))),
        }
    }
}

/// Returns the public key as Vault shows it: PEM, or base64 for Ed25519 and ML-DSA.
///
/// A symmetric key has none. A derived key has one only for a context.
pub fn public_key(key: &Key, version: &Version, context: &[u8]) -> Result<Option<String>, Error> {
    if !key.key_type.is_asymmetric() || (key.is_derived() && context.is_empty()) {
        return Ok(None);
    }
    match derived_key(key, version, context)? {
        Some(derived) => Ok(Some(BASE64.encode(derived.public_key()))),
        None => public_key_text(version.stored().public_key()?).map(Some),
    }
}

/// Returns a part of a version that [`Key::versions_to_export`] has named, in Vault's encoding.
///
/// A private key that was not imported is an empty text.
pub fn export(key: &Key, version: &Version, kind: ExportKind) -> Result<SecretText, Error> {
    let (stored, key_type) = (version.stored(), key.key_type);
    let mut text = match kind {
        ExportKind::PublicKey => {
            ensure!(key_type.is_asymmetric(), "unknown key type {key_type} for export type public-key");
            SecretText::new(public_key_text(stored.public_key()?)?)
        }
        ExportKind::CertificateChain => {
            ensure!(
                !stored.certificate_chain.is_empty(),
                "selected key version does not have a certificate chain imported"
            );
            SecretText::new(version.certificate_chain_pem())
        }
        _ if stored.hsm_object().is_some() => {
            return Err(Error::invalid("a key in an HSM cannot be exported"));
        }
        ExportKind::HmacKey => {
            SecretText::new(stored.hmac_key().map(|key| BASE64.encode(key)).unwrap_or_default())
        }
        _ if stored.is_public_only() => SecretText::default(),
        _ if key_type.is_asymmetric() => private_key_text(version.private_key()?)?,
        _ => SecretText::new(BASE64.encode(stored.vault_key()?)),
    };
    // Vault keeps the last line break of a PEM block only for RSA.
    if key_type.family() == Family::Ecdsa && text.ends_with('\n') {
        text.pop();
    }
    Ok(text)
}

/// Wraps a version for the RSA key `destination`, in the format that [`unwrap_key`] reads.
pub fn wrap_key(version: &Version, destination: &Version, hash: OaepHash) -> Result<String, Error> {
    ensure!(destination.stored().key_type.is_rsa(), "unsupported key type in use; must be a rsa key");
    ensure!(version.stored().hsm_object().is_none(), "a key in an HSM cannot be exported");
    wrap(&version.stored().vault_key()?, destination.stored().public_key()?, hash)
}

/// Wraps key material for the endpoint `import` of a server, which has given its wrapping key.
pub fn wrap_for_import(material: &[u8], wrapping_key_pem: &str) -> Result<String, Error> {
    ensure!(!material.is_empty(), "the key material is empty");
    let wrapping_key = StoredVersion::import_public_key(KeyType::Rsa4096, wrapping_key_pem, 0)?;
    wrap(material, wrapping_key.public_key()?, OaepHash::Sha256)
}

fn wrap(material: &[u8], destination: PublicKey<'_>, hash: OaepHash) -> Result<String, Error> {
    let ephemeral_key = random_secret(EPHEMERAL_KEY_BYTES);
    let mut wrapped = rsa::encrypt_oaep(destination, hash, &ephemeral_key)?;
    let mut buffer = zeroes(material.len() + 15);
    let padded =
        AesKek::new(&AES_256, &ephemeral_key).and_then(|kek| kek.wrap_with_padding(material, &mut buffer));
    wrapped.extend_from_slice(padded.map_err(Error::failed_to("wrap the key"))?);
    Ok(BASE64.encode(wrapped))
}

/// Returns the key material that a client has wrapped for the RSA key `wrapping_key`.
///
/// `ciphertext` is an AES-256 key under RSA-OAEP, followed by the material under that key (RFC 5649).
pub fn unwrap_key(wrapping_key: &Version, ciphertext: &[u8], hash: OaepHash) -> Result<Secret, Error> {
    let key_type = wrapping_key.stored().key_type;
    ensure!(ciphertext.len() > key_type.size_bytes(), "provided ciphertext is too short");
    let (wrapped_key, wrapped_material) = ciphertext.split_at(key_type.size_bytes());
    let ephemeral_key = rsa::decrypt_oaep(wrapping_key.private_key()?, hash, wrapped_key).map_err(|_| {
        Error::invalid(
            "failed to decrypt the ephemeral AES key; wrap it for the wrapping key of this mount, with the \
             hash function that hash_function names",
        )
    })?;
    ensure!(ephemeral_key.len() == EPHEMERAL_KEY_BYTES, "expected ephemeral AES key to be 256-bit");
    let mut material = zeroes(wrapped_material.len());
    let length = AesKek::new(&AES_256, &ephemeral_key)
        .and_then(|kek| kek.unwrap_with_padding(wrapped_material, &mut material))
        .map_err(|_| Error::invalid("failed to unwrap the key material; wrap it with AES-KWP (RFC 5649)"))?
        .len();
    material.truncate(length);
    Ok(material)
}

pub(crate) fn public_key_text(key: PublicKey<'_>) -> Result<String, Error> {
    match key.key_type.family() {
        Family::Ed25519 | Family::MlDsa => Ok(BASE64.encode(key.bytes)),
        _ => key.to_pem(),
    }
}

fn private_key_text(key: &PrivateKey) -> Result<SecretText, Error> {
    Ok(match key {
        PrivateKey::Ecdsa(pair) => {
            let der: EcPrivateKeyRfc5915Der<'_> =
                pair.private_key().as_der().map_err(Error::failed_to("encode the private key"))?;
            encode_pem("EC PRIVATE KEY", der.as_ref())
        }
        PrivateKey::Rsa { .. } => encode_pem("RSA PRIVATE KEY", &key.to_raw()?),
        PrivateKey::Ed25519(_) | PrivateKey::MlDsa(_) => SecretText::new(BASE64.encode(key.to_raw()?)),
    })
}
