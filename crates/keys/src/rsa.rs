//! RSA encryption and signatures (RFC 8017).
//!
//! AWS-LC does all that needs a private key, and all encryption. The crate `rsa` verifies
//! signatures, because it takes every hash function. It must never get a private key, because its
//! timing depends on the key (RUSTSEC-2023-0071).

use std::{mem, str::FromStr, sync::LazyLock};

use ::rsa::{
    BigUint, Pkcs1v15Sign, Pss, RsaPublicKey,
    pkcs1::DecodeRsaPublicKey,
    signature::digest::{DynDigest, InvalidBufferSize},
    traits::PublicKeyParts,
};
use aws_lc_rs::{
    digest::{self, Digest},
    rsa::{
        self as lc, OaepAlgorithm, OaepPrivateDecryptingKey, OaepPublicEncryptingKey,
        Pkcs1PrivateDecryptingKey, Pkcs1PublicEncryptingKey, PublicEncryptingKey,
    },
    signature::{self, RsaKeyPair, RsaPssSaltLength, RsaSignatureEncoding},
};

use crate::{
    Error, HashAlgorithm, HsmScheme, Secret, SignOptions,
    encoding::{left_pad, zeroes},
    error::ensure,
    private_key::PrivateKey,
    public_key::PublicKey,
};

pub(crate) const DECRYPTION_FAILED: &str =
    "failed to RSA decrypt the ciphertext: crypto/rsa: decryption error";

/// The hash functions with which AWS-LC signs.
const SIGNING_HASHES: [HashAlgorithm; 3] =
    [HashAlgorithm::Sha256, HashAlgorithm::Sha384, HashAlgorithm::Sha512];

/// The padding of an RSA ciphertext.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Padding {
    /// OAEP with SHA-256.
    #[default]
    Oaep,
    /// PKCS #1 version 1.5, for old systems. A client that can ask for decryptions can attack it.
    Pkcs1v15,
}

impl FromStr for Padding {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "" | "oaep" => Ok(Self::Oaep),
            "pkcs1v15" => Ok(Self::Pkcs1v15),
            _ => Err(Error::Invalid(format!("'padding_scheme' invalid: unknown padding scheme: {name}"))),
        }
    }
}

/// The hash function of OAEP when a key is wrapped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OaepHash {
    /// SHA-1.
    Sha1,
    /// SHA-256.
    #[default]
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
}

impl OaepHash {
    fn algorithm(self) -> &'static OaepAlgorithm {
        match self {
            Self::Sha1 => &lc::OAEP_SHA1_MGF1SHA1,
            Self::Sha256 => &lc::OAEP_SHA256_MGF1SHA256,
            Self::Sha384 => &lc::OAEP_SHA384_MGF1SHA384,
            Self::Sha512 => &lc::OAEP_SHA512_MGF1SHA512,
        }
    }
}

impl FromStr for OaepHash {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name.to_ascii_uppercase().as_str() {
            "SHA1" => Ok(Self::Sha1),
            "SHA256" => Ok(Self::Sha256),
            "SHA384" => Ok(Self::Sha384),
            "SHA512" => Ok(Self::Sha512),
            "SHA224" => {
                Err(Error::invalid("RSA-OAEP with SHA224 is not supported; use SHA256, SHA384 or SHA512"))
            }
            _ => Err(Error::Invalid(format!("unknown hash function: {name}"))),
        }
    }
}

/// The padding of an RSA signature: the field `signature_algorithm`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RsaScheme {
    /// RSASSA-PSS.
    #[default]
    Pss,
    /// RSASSA-PKCS1-v1_5.
    Pkcs1v15,
}

impl FromStr for RsaScheme {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        match name {
            "" | "pss" => Ok(Self::Pss),
            "pkcs1v15" => Ok(Self::Pkcs1v15),
            _ => Err(Error::Invalid(format!("unsupported rsa signature algorithm {name}"))),
        }
    }
}

/// The length of the salt of PSS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SaltLength {
    /// Signs with the longest salt, and verifies any length.
    #[default]
    Auto,
    /// The length of the hash.
    Hash,
    /// This length.
    Bytes(u32),
}

impl FromStr for SaltLength {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        // 0 and -1 are the constants of Go's library.
        match (text.to_ascii_lowercase().as_str(), text.parse::<i64>()) {
            ("" | "auto", _) | (_, Ok(0)) => Ok(Self::Auto),
            ("hash", _) | (_, Ok(-1)) => Ok(Self::Hash),
            (_, Ok(bytes)) => u32::try_from(bytes)
                .map(Self::Bytes)
                .map_err(|_| Error::Invalid(format!("salt length is invalid: {bytes}"))),
            _ => Err(Error::Invalid(format!("salt length neither 'auto', 'hash', nor an int: {text}"))),
        }
    }
}

pub(crate) fn check_public_key(key: PublicKey<'_>) -> Result<(), Error> {
    let (expected, found) = (key.key_type.size_bytes(), parse(key)?.size());
    ensure!(found == expected, "invalid key size: expected {expected} bytes, got {found} bytes");
    Ok(())
}

pub(crate) fn encrypt(key: PublicKey<'_>, padding: Padding, plaintext: &[u8]) -> Result<Vec<u8>, Error> {
    match padding {
        Padding::Oaep => encrypt_oaep(key, OaepHash::Sha256, plaintext),
        Padding::Pkcs1v15 => {
            let mut ciphertext = vec![0; key.key_type.size_bytes()];
            Pkcs1PublicEncryptingKey::new(encrypting_key(key)?)
                .and_then(|key| key.encrypt(plaintext, &mut ciphertext))
                .map_err(|_| too_long())?;
            Ok(ciphertext)
        }
    }
}

pub(crate) fn encrypt_oaep(key: PublicKey<'_>, hash: OaepHash, plaintext: &[u8]) -> Result<Vec<u8>, Error> {
    let mut ciphertext = vec![0; key.key_type.size_bytes()];
    OaepPublicEncryptingKey::new(encrypting_key(key)?)
        .and_then(|key| key.encrypt(hash.algorithm(), plaintext, &mut ciphertext, None))
        .map_err(|_| too_long())?;
    Ok(ciphertext)
}

pub(crate) fn decrypt(key: &PrivateKey, padding: Padding, ciphertext: &[u8]) -> Result<Secret, Error> {
    match padding {
        Padding::Oaep => decrypt_oaep(key, OaepHash::Sha256, ciphertext),
        Padding::Pkcs1v15 => decrypt_with(key, |key, buffer| {
            Some(Pkcs1PrivateDecryptingKey::new(key).ok()?.decrypt(ciphertext, buffer).ok()?.len())
        }),
    }
}

pub(crate) fn decrypt_oaep(key: &PrivateKey, hash: OaepHash, ciphertext: &[u8]) -> Result<Secret, Error> {
    decrypt_with(key, |key, buffer| {
        Some(
            OaepPrivateDecryptingKey::new(key)
                .ok()?
                .decrypt(hash.algorithm(), ciphertext, buffer, None)
                .ok()?
                .len(),
        )
    })
}

pub(crate) fn sign(key: &RsaKeyPair, hashed: &[u8], options: &SignOptions<'_>) -> Result<Vec<u8>, Error> {
    /// PSS with each hash function and length of salt. AWS-LC takes only static descriptions.
    static PSS: LazyLock<Vec<[RsaSignatureEncoding; 3]>> = LazyLock::new(|| {
        let all = || [signature::RSA_PSS_SHA256, signature::RSA_PSS_SHA384, signature::RSA_PSS_SHA512];
        (0..512)
            .map(|bytes| all().map(|pss| pss.with_pss_salt_length(RsaPssSaltLength::Custom(bytes))))
            .collect()
    });
    let (hash, hashed) = split_digest_info(options.hash, hashed)?;
    let (index, algorithm, pkcs1) = match hash {
        HashAlgorithm::Sha256 => (0, &digest::SHA256, &signature::RSA_PKCS1_SHA256),
        HashAlgorithm::Sha384 => (1, &digest::SHA384, &signature::RSA_PKCS1_SHA384),
        HashAlgorithm::Sha512 => (2, &digest::SHA512, &signature::RSA_PKCS1_SHA512),
        _ => return Err(unsupported_hash(hash)),
    };
    let hashed = Digest::import_less_safe(hashed, algorithm).map_err(|_| wrong_hash_length(hash))?;
    let encoding = match options.scheme {
        RsaScheme::Pkcs1v15 => pkcs1,
        RsaScheme::Pss => {
            let public = RsaPublicKey::from_pkcs1_der(signature::KeyPair::public_key(key).as_ref())
                .map_err(Error::failed_to("parse the public key"))?;
            &PSS[requested_salt_bytes(&public, options)?.unwrap_or(max_salt_bytes(&public, hash))][index]
        }
    };
    let mut signature = vec![0; key.public_modulus_len()];
    key.sign_digest(encoding, &hashed, &mut signature).map_err(Error::failed_to("sign"))?;
    Ok(signature)
}

/// Returns the scheme and the input with which an HSM makes the signature of [`sign`].
pub(crate) fn hsm_input(
    key: PublicKey<'_>,
    hashed: &[u8],
    options: &SignOptions<'_>,
) -> Result<(HsmScheme, Vec<u8>), Error> {
    let (key, (hash, hashed)) = (parse(key)?, split_digest_info(options.hash, hashed)?);
    if !SIGNING_HASHES.contains(&hash) {
        return Err(unsupported_hash(hash));
    }
    if hashed.len() != hash.size_bytes() {
        return Err(wrong_hash_length(hash));
    }
    Ok(match options.scheme {
        RsaScheme::Pkcs1v15 => (HsmScheme::RsaPkcs1v15, [&digest_info_prefix(hash)?, hashed].concat()),
        RsaScheme::Pss => {
            let salt_len = requested_salt_bytes(&key, options)?.unwrap_or(max_salt_bytes(&key, hash)) as u32;
            (HsmScheme::RsaPss { hash, salt_len }, hashed.to_vec())
        }
    })
}

/// Returns the hash function and the hash to sign. With `none`, the input is a DigestInfo with both.
fn split_digest_info(hash: HashAlgorithm, input: &[u8]) -> Result<(HashAlgorithm, &[u8]), Error> {
    if hash != HashAlgorithm::None {
        return Ok((hash, input));
    }
    for hash in SIGNING_HASHES {
        if let Some(hashed) = input.strip_prefix(digest_info_prefix(hash)?.as_slice()) {
            return Ok((hash, hashed));
        }
    }
    Err(Error::invalid(
        "RSA signing of raw data is not supported; with hash_algorithm=none, the input must be the \
         DigestInfo of a sha2-256, sha2-384 or sha2-512 hash",
    ))
}

fn unsupported_hash(hash: HashAlgorithm) -> Error {
    Error::Invalid(format!(
        "RSA signing with hash_algorithm={hash} is not supported; use sha2-256, sha2-384 or sha2-512"
    ))
}

fn wrong_hash_length(hash: HashAlgorithm) -> Error {
    Error::Invalid(format!("the prehashed input must have {} bytes for {hash}", hash.size_bytes()))
}

pub(crate) fn verify(
    key: PublicKey<'_>,
    hashed: &[u8],
    signature: &[u8],
    options: &SignOptions<'_>,
) -> Result<bool, Error> {
    let (key, hash) = (parse(key)?, options.hash);
    let prefix = digest_info_prefix(hash)?;
    let is_in_range = signature.len() == key.size() && BigUint::from_bytes_be(signature) < *key.n();
    Ok(match options.scheme {
        RsaScheme::Pkcs1v15 => {
            let hash_len = (hash != HashAlgorithm::None).then_some(hash.size_bytes());
            is_in_range
                && key.verify(Pkcs1v15Sign { hash_len, prefix: prefix.into() }, hashed, signature).is_ok()
        }
        RsaScheme::Pss => {
            let requested = requested_salt_bytes(&key, options)?;
            let digest = Box::new(Hasher { hash, input: Vec::new() });
            is_in_range
                && requested.or_else(|| find_salt_bytes(&key, hash, signature)).is_some_and(|salt_len| {
                    key.verify(Pss { blinded: false, digest, salt_len }, hashed, signature).is_ok()
                })
        }
    })
}

fn parse(key: PublicKey<'_>) -> Result<RsaPublicKey, Error> {
    RsaPublicKey::from_pkcs1_der(key.bytes)
        .map_err(|_| Error::invalid("error parsing public key: it is no valid RSA key of at most 4096 bits"))
}

fn encrypting_key(key: PublicKey<'_>) -> Result<PublicEncryptingKey, Error> {
    PublicEncryptingKey::from_der(&key.to_der()?)
        .map_err(|reason| Error::Invalid(format!("the RSA key cannot encrypt: {reason}")))
}

pub(crate) fn too_long() -> Error {
    Error::invalid("failed to RSA encrypt the plaintext: crypto/rsa: message too long for RSA key size")
}

/// Calls `decrypt` with a buffer. It returns the length of the plaintext.
fn decrypt_with(
    key: &PrivateKey,
    decrypt: impl FnOnce(lc::PrivateDecryptingKey, &mut [u8]) -> Option<usize>,
) -> Result<Secret, Error> {
    let PrivateKey::Rsa { decrypting, .. } = key else {
        return Err(Error::WrongUsage("unsupported key type in use; must be a rsa key".to_owned()));
    };
    let mut plaintext = zeroes(decrypting.key_size_bytes());
    let length =
        decrypt(decrypting.clone(), &mut plaintext).ok_or_else(|| Error::ciphertext(DECRYPTION_FAILED))?;
    plaintext.truncate(length);
    Ok(plaintext)
}

/// Size of the encoded message of PSS.
fn encoded_bytes(key: &RsaPublicKey) -> usize {
    (key.n().bits() - 1).div_ceil(8)
}

fn max_salt_bytes(key: &RsaPublicKey, hash: HashAlgorithm) -> usize {
    encoded_bytes(key) - hash.size_bytes() - 2
}

fn requested_salt_bytes(key: &RsaPublicKey, options: &SignOptions<'_>) -> Result<Option<usize>, Error> {
    let bytes = match options.salt_length {
        SaltLength::Auto => return Ok(None),
        SaltLength::Hash => options.hash.size_bytes(),
        SaltLength::Bytes(bytes) => bytes as usize,
    };
    ensure!(bytes <= max_salt_bytes(key, options.hash), "requested salt length {bytes} is invalid");
    Ok(Some(bytes))
}

/// Returns the length of the salt in a PSS signature (RFC 8017, section 9.1.2, steps 5 to 10).
///
/// Both libraries need the length in advance. This checks nothing: they do that afterwards.
fn find_salt_bytes(key: &RsaPublicKey, hash: HashAlgorithm, signature: &[u8]) -> Option<usize> {
    let encoded = BigUint::from_bytes_be(signature).modpow(key.e(), key.n()).to_bytes_be();
    let mut encoded = left_pad(&encoded, encoded_bytes(key))?;
    let (block, rest) = encoded.split_at_mut(max_salt_bytes(key, hash) + 1);
    for (counter, chunk) in (0_u32..).zip(block.chunks_mut(hash.size_bytes())) {
        let mask = hash.digest(&[&rest[..hash.size_bytes()], &counter.to_be_bytes()].concat()).ok()?;
        chunk.iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
    }
    block[0] &= 0xff >> (8 * encoded_bytes(key) + 1 - key.n().bits());
    // The block is zeroes, a one, and the salt.
    block.iter().position(|byte| *byte != 0).map(|one| block.len() - one - 1)
}

/// Returns the DER that precedes the hash in PKCS #1 version 1.5 (RFC 8017, section 9.2).
fn digest_info_prefix(hash: HashAlgorithm) -> Result<Vec<u8>, Error> {
    let last_arc = match hash {
        HashAlgorithm::None => return Ok(Vec::new()),
        HashAlgorithm::Sha1 => {
            return Ok(b"\x30\x21\x30\x09\x06\x05\x2b\x0e\x03\x02\x1a\x05\x00\x04\x14".to_vec());
        }
        HashAlgorithm::Keccak256 => {
            return Err(Error::invalid("RSA does not support hash_algorithm=keccak-256"));
        }
        HashAlgorithm::Sha256 => 1,
        HashAlgorithm::Sha384 => 2,
        HashAlgorithm::Sha512 => 3,
        HashAlgorithm::Sha224 => 4,
        HashAlgorithm::Sha3_224 => 7,
        HashAlgorithm::Sha3_256 => 8,
        HashAlgorithm::Sha3_384 => 9,
        HashAlgorithm::Sha3_512 => 10,
    };
    let size = hash.size_bytes() as u8;
    let nist_hash = b"\x30\x0d\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02";
    Ok([&[0x30, 17 + size][..], nist_hash, &[last_arc, 0x05, 0x00, 0x04, size]].concat())
}

/// A hash function in the form that the crate `rsa` takes.
#[derive(Clone)]
struct Hasher {
    hash: HashAlgorithm,
    input: Vec<u8>,
}

impl DynDigest for Hasher {
    fn update(&mut self, data: &[u8]) {
        self.input.extend_from_slice(data);
    }

    fn finalize_into(mut self, output: &mut [u8]) -> Result<(), InvalidBufferSize> {
        self.finalize_into_reset(output)
    }

    fn finalize_into_reset(&mut self, output: &mut [u8]) -> Result<(), InvalidBufferSize> {
        let hashed =
            self.hash.digest(&mem::take(&mut self.input)).ok().filter(|hashed| hashed.len() == output.len());
        output.copy_from_slice(&hashed.ok_or(InvalidBufferSize)?);
        Ok(())
    }

    fn reset(&mut self) {
        self.input.clear();
    }

    fn output_size(&self) -> usize {
        self.hash.size_bytes()
    }

    fn box_clone(&self) -> Box<dyn DynDigest> {
        Box::new(self.clone())
    }
}
