//! Signing and verification with one version of a key.

use std::{borrow::Cow, str::FromStr};

use aws_lc_rs::{
    digest::{self, Digest},
    signature::UnparsedPublicKey,
};
use base64::Engine;
use pkcs8::der::{
    Decode, Encode, ErrorKind,
    asn1::{IntRef, UintRef},
};

use crate::{
    Error, HashAlgorithm, Key, KeyType, RsaScheme, SaltLength, Version, Versioned,
    ciphertext::with_prefix,
    decode_base64,
    encoding::{BASE64, BASE64_URL, left_pad},
    error::ensure,
    key_type::Family,
    private_key::PrivateKey,
    public_key::PublicKey,
    rsa,
    symmetric::derive,
};

/// The encoding of a signature: the field `marshaling_algorithm`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Marshaling {
    /// Base64. ECDSA has a DER sequence of r and s.
    #[default]
    Asn1,
    /// Base64url without padding. ECDSA has r and s with a fixed width (RFC 7518, section 3.4).
    Jws,
}

impl FromStr for Marshaling {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "asn1" => Ok(Self::Asn1),
            "jws" => Ok(Self::Jws),
            _ => Err(Error::Invalid(format!("invalid marshaling type {name:?}"))),
        }
    }
}

/// The fields of a request to sign or verify.
#[derive(Clone, Copy, Default)]
pub struct SignOptions<'a> {
    /// Selects the key of a derived key. Other keys ignore it.
    pub context: &'a [u8],
    /// Hash function for ECDSA and RSA.
    pub hash: HashAlgorithm,
    /// Whether the input is the hash of the message.
    pub prehashed: bool,
    /// Only for RSA.
    pub scheme: RsaScheme,
    /// Encoding of the signature.
    pub marshaling: Marshaling,
    /// Only for RSA with PSS.
    pub salt_length: SaltLength,
}

/// A signature on secp256k1, from which a verifier can compute the public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Recoverable {
    /// Big-endian.
    pub r: [u8; 32],
    /// Big-endian, and in the lower half of its range (EIP-2).
    pub s: [u8; 32],
    /// 0 or 1 in practice. Ethereum's `v` is this plus 27.
    pub recovery_id: u8,
}

/// The result of signing.
#[derive(Debug)]
pub struct Signed {
    /// `vault:vN:...`
    pub signature: String,
    /// The public key for the context, if the key is derived.
    pub public_key: Option<Vec<u8>>,
    /// The parts of the signature, if the key is on secp256k1.
    pub recoverable: Option<Recoverable>,
}

/// Signs with the version that [`Key::version_to_sign`] has named.
pub fn sign(
    key: &Key,
    number: u32,
    version: &Version,
    input: &[u8],
    options: &SignOptions<'_>,
) -> Result<Signed, Error> {
    ensure!(
        !version.stored().is_public_only(),
        "requested version for signing does not contain a private part"
    );
    let derived = derived_key(key, version, options.context)?;
    let (bytes, recoverable) = match &derived {
        Some(derived) => sign_bytes(key.key_type, derived, input, options)?,
        None => sign_with_version(version, input, options)?,
    };
    let signature = match options.marshaling {
        Marshaling::Asn1 => with_prefix(number, &BASE64, &bytes),
        Marshaling::Jws if key.key_type.family() == Family::Ecdsa => {
            let fixed = der_to_fixed(key.key_type, &bytes)
                .ok_or(())
                .map_err(Error::failed_to("encode the signature"))?;
            with_prefix(number, &BASE64_URL, &fixed)
        }
        Marshaling::Jws => with_prefix(number, &BASE64_URL, &bytes),
    };
    Ok(Signed { signature, public_key: derived.map(|key| key.public_key().to_vec()), recoverable })
}

/// Returns whether the version that [`Key::version_to_verify`] has named made `signature`.
///
/// A signature that cannot be decoded is an error.
pub fn verify(
    key: &Key,
    version: &Version,
    input: &[u8],
    signature: &Versioned<'_>,
    options: &SignOptions<'_>,
) -> Result<bool, Error> {
    let key_type = key.key_type;
    let message = options.message(key_type, input)?;
    let signature = match options.marshaling {
        Marshaling::Asn1 => decode_base64(signature.body).ok().map(|bytes| bytes.to_vec()),
        Marshaling::Jws => BASE64_URL.decode(signature.body).ok(),
    };
    let signature = signature.ok_or_else(|| Error::invalid("invalid base64 signature value"))?;
    let derived = derived_key(key, version, options.context)?;
    let public = match &derived {
        Some(derived) => PublicKey { key_type, bytes: derived.public_key() },
        None => version.stored().public_key()?,
    };
    match key_type.family() {
        Family::Rsa => rsa::verify(public, &message, &signature, options),
        Family::Ecdsa => verify_ecdsa(public, &message, signature, options.marshaling),
        _ => Ok(UnparsedPublicKey::new(public.verification_algorithm(), public.bytes)
            .verify(&message, &signature)
            .is_ok()),
    }
}

/// Returns the Ed25519 key for a context, if the key is derived.
pub(crate) fn derived_key(key: &Key, version: &Version, context: &[u8]) -> Result<Option<PrivateKey>, Error> {
    let Some(kdf) = key.kdf else { return Ok(None) };
    // As in Vault, the input of the derivation is the seed followed by the public key.
    let seed = derive(kdf, &version.private_key()?.to_raw()?, context, 32)?;
    PrivateKey::from_seed(key.key_type, &seed).map(Some)
}

/// Returns a signature in the encoding of X.509.
pub(crate) fn sign_with_version(
    version: &Version,
    input: &[u8],
    options: &SignOptions<'_>,
) -> Result<(Vec<u8>, Option<Recoverable>), Error> {
    let key_type = version.stored().key_type;
    match version.hsm_key()? {
        Some(key) => key.sign(&options.message(key_type, input)?, options),
        None => sign_bytes(key_type, version.private_key()?, input, options),
    }
}

fn sign_bytes(
    key_type: KeyType,
    key: &PrivateKey,
    input: &[u8],
    options: &SignOptions<'_>,
) -> Result<(Vec<u8>, Option<Recoverable>), Error> {
    let message = options.message(key_type, input)?;
    let failed = Error::failed_to("sign");
    let signature = match key {
        PrivateKey::Ecdsa(_) if key_type == KeyType::EcdsaSecp256k1 => return sign_secp256k1(key, &message),
        PrivateKey::Ecdsa(pair) => {
            pair.sign_digest(&ecdsa_digest(key_type, &message)?).map_err(failed)?.as_ref().to_vec()
        }
        PrivateKey::Ed25519(pair) => pair.try_sign(&message).map_err(failed)?.as_ref().to_vec(),
        PrivateKey::Rsa { signing, .. } => rsa::sign(signing, &message, options)?,
        PrivateKey::MlDsa(pair) => {
            let mut signature = vec![0; pair.algorithm().signature_len()];
            pair.sign(&message, &mut signature).map_err(failed)?;
            signature
        }
    };
    Ok((signature, None))
}

impl SignOptions<'_> {
    /// Checks the options, and returns what the algorithm signs: the hash for ECDSA and RSA.
    fn message<'a>(&self, key_type: KeyType, input: &'a [u8]) -> Result<Cow<'a, [u8]>, Error> {
        let hash = self.hash;
        ensure!(
            hash != HashAlgorithm::None || (self.prehashed && self.scheme == RsaScheme::Pkcs1v15),
            "hash_algorithm=none requires both prehashed=true and signature_algorithm=pkcs1v15"
        );
        match key_type.family() {
            Family::Ed25519 => {
                ensure!(!self.prehashed, "only Pure Ed25519 signatures supported, prehashed must be false");
                // The spelling is Vault's.
                ensure!(
                    hash != HashAlgorithm::Sha512,
                    "only Pure Ed25519 signatures supported, hash_alogithm should not be set"
                );
            }
            Family::MlDsa => {
                ensure!(
                    !self.prehashed,
                    "only pure ML-DSA signatures are supported, prehashed must be false"
                );
            }
            _ if !self.prehashed => return hash.digest(input).map(Cow::Owned),
            // A wallet that sends a message in place of its hash must not get a signature.
            _ if key_type == KeyType::EcdsaSecp256k1 => {
                let size = if hash == HashAlgorithm::None { 32 } else { hash.size_bytes() };
                ensure!(input.len() == size, "the prehashed input must have {size} bytes for {hash}");
            }
            _ => {}
        }
        Ok(Cow::Borrowed(input))
    }
}

/// Pads or truncates a hash to the length that AWS-LC expects for the curve.
///
/// ECDSA reads the leftmost bits of a hash as a number (FIPS 186-5, section 6.4.1). So leading
/// zeroes, and bytes beyond the size of the curve, do not change a signature.
pub(crate) fn ecdsa_digest(key_type: KeyType, hashed: &[u8]) -> Result<Digest, Error> {
    let algorithm = match key_type {
        KeyType::EcdsaP384 => &digest::SHA384,
        KeyType::EcdsaP521 => &digest::SHA512,
        _ => &digest::SHA256,
    };
    let used = &hashed[..hashed.len().min(key_type.size_bytes())];
    let padded = left_pad(used, algorithm.output_len()).filter(|_| !used.is_empty());
    let padded =
        padded.ok_or_else(|| Error::invalid("the prehashed input must be a hash of 1 to 64 bytes"))?;
    Digest::import_less_safe(&padded, algorithm).map_err(Error::failed_to("use the hash"))
}

/// Signs with the nonce of RFC 6979, so that the signature equals that of other wallets.
fn sign_secp256k1(key: &PrivateKey, hashed: &[u8]) -> Result<(Vec<u8>, Option<Recoverable>), Error> {
    let hashed = ecdsa_digest(KeyType::EcdsaSecp256k1, hashed)?;
    let (signature, recovery_id) = k256::ecdsa::SigningKey::from_slice(&key.to_raw()?)
        .and_then(|key| key.sign_prehash_recoverable(hashed.as_ref()))
        .map_err(Error::failed_to("sign"))?;
    let (r, s) = signature.split_bytes();
    let recoverable = Recoverable { r: r.into(), s: s.into(), recovery_id: recovery_id.to_byte() };
    Ok((signature.to_der().as_bytes().to_vec(), Some(recoverable)))
}

pub(crate) fn verify_ecdsa(
    key: PublicKey<'_>,
    hashed: &[u8],
    signature: Vec<u8>,
    marshaling: Marshaling,
) -> Result<bool, Error> {
    let der = match marshaling {
        Marshaling::Jws => fixed_to_der(key.key_type, &signature),
        Marshaling::Asn1 => match <[IntRef<'_>; 2]>::from_der(&signature).map_err(|error| error.kind()) {
            Ok(_) => Some(signature),
            Err(ErrorKind::TrailingData { .. }) => {
                return Err(Error::invalid("supplied signature contains extra data"));
            }
            Err(_) => return Err(Error::invalid("supplied signature is invalid")),
        },
    };
    // Anyone can turn (r, s) into (r, n - s). Ethereum and Bitcoin accept only the lower s (EIP-2).
    let has_low_s = |der: &[u8]| {
        k256::ecdsa::Signature::from_der(der).is_ok_and(|signature| signature.normalize_s().is_none())
    };
    let der = der.filter(|der| key.key_type != KeyType::EcdsaSecp256k1 || has_low_s(der));
    let hashed = ecdsa_digest(key.key_type, hashed)?;
    let key = UnparsedPublicKey::new(key.verification_algorithm(), key.bytes);
    Ok(der.is_some_and(|der| key.verify_digest(&hashed, &der).is_ok()))
}

fn der_to_fixed(key_type: KeyType, der: &[u8]) -> Option<Vec<u8>> {
    let [r, s] = <[UintRef<'_>; 2]>::from_der(der)
        .ok()?
        .map(|number| left_pad(number.as_bytes(), key_type.size_bytes()));
    Some([r?.as_slice(), s?.as_slice()].concat())
}

pub(crate) fn fixed_to_der(key_type: KeyType, fixed: &[u8]) -> Option<Vec<u8>> {
    let (r, s) = fixed.split_at_checked(key_type.size_bytes()).filter(|(r, s)| r.len() == s.len())?;
    [UintRef::new(r).ok()?, UintRef::new(s).ok()?].to_der().ok()
}
