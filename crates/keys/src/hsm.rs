//! Versions whose key is in an HSM.
//!
//! The HSM does only what needs the key. Hashes and formats are the same as for other versions.

use std::sync::Arc;

use bincode::{Decode, Encode};
use k256::ecdsa::{RecoveryId, Signature, VerifyingKey};
use pkcs8::der::{Encode as _, asn1::UintRef};

use crate::{
    Error, HashAlgorithm, KeyType, Marshaling, Padding, Recoverable, RsaScheme, Secret, SignOptions,
    StoredVersion, Version,
    error::ensure,
    key_type::Family,
    public_key::PublicKey,
    random_id, rsa,
    signature::{ecdsa_digest, fixed_to_der, verify_ecdsa},
    symmetric::TAG_BYTES,
    version::Material,
};

/// Maximum length of a plaintext and its associated data. An HSM gets them in one message.
const MAX_INPUT_BYTES: usize = 32 << 10;
const NONCE_BYTES: usize = 12;

/// A hardware security module. Its methods block, and `id` names one key in it.
///
/// Each method returns [`Error::Unavailable`] if the HSM or the key is out of reach, and
/// [`Error::Invalid`] if the HSM does not support the call.
pub trait Hsm: Send + Sync {
    /// Returns the name by which clients select the HSM.
    fn name(&self) -> &str;

    /// Creates a key that cannot leave the HSM.
    fn generate(&self, id: &[u8], key_type: KeyType) -> Result<HsmPublicKey, Error>;

    /// Destroys a key. It succeeds if the HSM works and does not have the key.
    fn destroy(&self, id: &[u8]) -> Result<(), Error>;

    /// Encrypts. For AES-GCM, it returns a nonce of 12 bytes, the encrypted plaintext and the tag.
    fn encrypt(&self, id: &[u8], cipher: HsmCipher, plaintext: &[u8]) -> Result<Secret, Error>;

    /// Decrypts. It returns `None` only if the HSM works and the ciphertext is at fault.
    fn decrypt(&self, id: &[u8], cipher: HsmCipher, ciphertext: &[u8]) -> Result<Option<Secret>, Error>;

    /// Signs an input that is already hashed.
    fn sign(&self, id: &[u8], scheme: HsmScheme, input: &[u8]) -> Result<Vec<u8>, Error>;
}

/// How an HSM encrypts.
#[derive(Clone, Encode, Decode)]
pub enum HsmCipher {
    /// AES-GCM with a tag of 16 bytes.
    AesGcm {
        /// Data that the tag also covers.
        associated_data: Vec<u8>,
    },
    /// RSA-OAEP with SHA-256, or with SHA-1 if the HSM has nothing else.
    RsaOaep,
    /// RSAES-PKCS1-v1_5.
    RsaPkcs1v15,
}

/// How an HSM signs.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub enum HsmScheme {
    /// ECDSA. The signature is r and s with a fixed width.
    Ecdsa,
    /// RSASSA-PKCS1-v1_5. The input is a `DigestInfo` (RFC 8017, section 9.2).
    RsaPkcs1v15,
    /// RSASSA-PSS.
    RsaPss {
        /// Hash function of the input and of the mask.
        hash: HashAlgorithm,
        /// Length of the salt in bytes.
        salt_len: u32,
    },
}

/// A public key as PKCS#11 shows it. The fields that its type does not have are empty.
#[derive(Debug, Clone, Default, Encode, Decode)]
pub struct HsmPublicKey {
    /// The uncompressed point, with or without a DER `OCTET STRING` around it.
    pub ec_point: Vec<u8>,
    /// The modulus of RSA, big-endian.
    pub modulus: Vec<u8>,
    /// The public exponent of RSA, big-endian.
    pub exponent: Vec<u8>,
}

impl HsmPublicKey {
    /// Returns the bytes of the [`PublicKey`], or `None` for a symmetric type.
    fn to_bytes(&self, key_type: KeyType) -> Result<Option<Vec<u8>>, Error> {
        let bytes = match key_type.family() {
            Family::Ecdsa => {
                let header = self.ec_point.len().saturating_sub(1 + 2 * key_type.size_bytes());
                self.ec_point[header..].to_vec()
            }
            Family::Rsa => UintRef::new(&self.modulus)
                .and_then(|modulus| [modulus, UintRef::new(&self.exponent)?].to_der())
                .map_err(Error::failed_to("encode the public key"))?,
            _ => return Ok(None),
        };
        PublicKey::new(key_type, &bytes)?;
        Ok(Some(bytes))
    }
}

impl KeyType {
    /// Whether keys of this type can be in an HSM.
    pub fn supports_hsm(self) -> bool {
        matches!(self, Self::Aes128Gcm96 | Self::Aes256Gcm96)
            || matches!(self.family(), Family::Ecdsa | Family::Rsa)
    }
}

impl StoredVersion {
    /// Generates a version in an HSM and tests it. A key that fails the test is destroyed.
    pub fn generate_in(hsm: &dyn Hsm, key_type: KeyType, now_ms: u64) -> Result<Self, Error> {
        let id = random_id();
        let public_key = hsm.generate(&id, key_type)?;
        let tested = public_key.to_bytes(key_type).and_then(|public_key| {
            let material = Material::Hsm { name: hsm.name().to_owned(), object_id: id.to_vec() };
            let stored = Self { hmac_key: None, ..Self::new(key_type, material, public_key, now_ms) };
            HsmKey { hsm, id: &id, stored: &stored }.test()?;
            Ok(stored)
        });
        if tested.is_err() {
            hsm.destroy(&id)?;
        }
        tested
    }

    /// The name of the HSM that has the key, and the id of the key in it.
    pub fn hsm_object(&self) -> Option<(&str, &[u8])> {
        match &self.material {
            Material::Hsm { name, object_id } => Some((name, object_id)),
            _ => None,
        }
    }
}

impl Version {
    /// Connects a version to the HSM that has its key. Operations that need the key then block.
    #[must_use]
    pub fn with_hsm(mut self, hsm: Option<Arc<dyn Hsm>>) -> Self {
        self.hsm = hsm;
        self
    }

    /// Returns the key, if it is in an HSM. It is an error if that HSM is not connected.
    pub(crate) fn hsm_key(&self) -> Result<Option<HsmKey<'_>>, Error> {
        let stored = self.stored();
        let Some((_, id)) = stored.hsm_object() else { return Ok(None) };
        let hsm = self.hsm.as_deref().ok_or_else(|| stored.missing_material())?;
        Ok(Some(HsmKey { hsm, id, stored }))
    }
}

/// The key of a version in its HSM.
pub(crate) struct HsmKey<'a> {
    hsm: &'a dyn Hsm,
    id: &'a [u8],
    stored: &'a StoredVersion,
}

impl HsmKey<'_> {
    /// Returns the body of Vault's format.
    pub(crate) fn encrypt(&self, plaintext: &[u8], aad: &[u8], padding: Padding) -> Result<Secret, Error> {
        let key_type = self.stored.key_type;
        // The overheads of RFC 8017, sections 7.1.1 and 7.2.1.
        let overhead = if padding == Padding::Oaep { 66 } else { 11 };
        if key_type.is_rsa() && plaintext.len() + overhead > key_type.size_bytes() {
            return Err(rsa::too_long());
        }
        ensure!(
            plaintext.len() + aad.len() <= MAX_INPUT_BYTES,
            "a key in an HSM encrypts at most {MAX_INPUT_BYTES} bytes, including associated data; use datakey for more"
        );
        self.hsm.encrypt(self.id, self.cipher(aad, padding), plaintext)
    }

    /// Decrypts the body of Vault's format.
    pub(crate) fn decrypt(&self, body: &[u8], aad: &[u8], padding: Padding) -> Result<Secret, Error> {
        let key_type = self.stored.key_type;
        let (can_be_valid, failure) = if key_type.is_rsa() {
            (body.len() == key_type.size_bytes(), rsa::DECRYPTION_FAILED)
        } else {
            let length = body.len().checked_sub(NONCE_BYTES + TAG_BYTES);
            (
                length.is_some_and(|length| length + aad.len() <= MAX_INPUT_BYTES),
                "cipher: message authentication failed",
            )
        };
        let plaintext =
            if can_be_valid { self.hsm.decrypt(self.id, self.cipher(aad, padding), body)? } else { None };
        plaintext.ok_or_else(|| Error::ciphertext(failure))
    }

    /// Returns a signature in the encoding of X.509, after checking it with the public key.
    pub(crate) fn sign(
        &self,
        hashed: &[u8],
        options: &SignOptions<'_>,
    ) -> Result<(Vec<u8>, Option<Recoverable>), Error> {
        let public = self.stored.public_key()?;
        let signed = if public.key_type.is_rsa() {
            let (scheme, input) = rsa::hsm_input(public, hashed, options)?;
            let signature = self.hsm.sign(self.id, scheme, &input)?;
            rsa::verify(public, hashed, &signature, options)?.then_some((signature, None))
        } else {
            let digest = ecdsa_digest(public.key_type, hashed)?;
            let fixed = self.hsm.sign(self.id, HsmScheme::Ecdsa, digest.as_ref())?;
            match fixed_to_der(public.key_type, &fixed) {
                Some(_) if public.key_type == KeyType::EcdsaSecp256k1 => {
                    recoverable(public, digest.as_ref(), &fixed)
                }
                Some(der) if verify_ecdsa(public, hashed, der.clone(), Marshaling::Asn1)? => {
                    Some((der, None))
                }
                _ => None,
            }
        };
        signed.ok_or_else(|| self.fault("its signature does not match the public key of this version"))
    }

    fn cipher(&self, aad: &[u8], padding: Padding) -> HsmCipher {
        match padding {
            _ if !self.stored.key_type.is_rsa() => HsmCipher::AesGcm { associated_data: aad.to_vec() },
            Padding::Oaep => HsmCipher::RsaOaep,
            Padding::Pkcs1v15 => HsmCipher::RsaPkcs1v15,
        }
    }

    fn test(&self) -> Result<(), Error> {
        if self.stored.key_type.is_asymmetric() {
            let options = SignOptions { scheme: RsaScheme::Pkcs1v15, ..SignOptions::default() };
            return self.sign(&[1; 32], &options).map(drop);
        }
        let body = self.encrypt(b"test", b"data", Padding::default())?;
        match self.hsm.decrypt(self.id, self.cipher(b"data", Padding::default()), &body)? {
            Some(plaintext) if *plaintext == b"test" => Ok(()),
            _ => Err(self.fault("it does not decrypt what it has encrypted")),
        }
    }

    fn fault(&self, text: &str) -> Error {
        Error::Unavailable(format!("HSM \"{}\": {text}; check the token", self.hsm.name()))
    }
}

/// Lowers s (EIP-2) and finds the recovery id. `None` if `public` did not make the signature.
fn recoverable(public: PublicKey<'_>, digest: &[u8], fixed: &[u8]) -> Option<(Vec<u8>, Option<Recoverable>)> {
    let signature = Signature::from_slice(fixed).ok()?;
    let signature = signature.normalize_s().unwrap_or(signature);
    let key = VerifyingKey::from_sec1_bytes(public.bytes).ok()?;
    let recovery_id = RecoveryId::trial_recovery_from_prehash(&key, digest, &signature).ok()?.to_byte();
    let (r, s) = signature.split_bytes();
    Some((
        signature.to_der().as_bytes().to_vec(),
        Some(Recoverable { r: r.into(), s: s.into(), recovery_id }),
    ))
}
