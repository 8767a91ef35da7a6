//! Hash functions, and HMACs with the HMAC key of a version.

use std::{fmt, str::FromStr};

use ::hmac::{KeyInit, Mac, SimpleHmac};
use aws_lc_rs::{constant_time, digest, hmac as lc_hmac};
use sha3::{Digest, Keccak256, Sha3_224, Sha3_256, Sha3_384, Sha3_512, digest::common::BlockSizeUser};

use crate::{Error, Version, Versioned, ciphertext::with_prefix, decode_base64, encoding::BASE64};

/// A hash function.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum HashAlgorithm {
    /// No hash function: the client has encoded the input of an RSA signature.
    None,
    /// SHA-1, for old systems.
    Sha1,
    /// SHA-224 (FIPS 180).
    Sha224,
    /// SHA-256.
    #[default]
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
    /// SHA3-224 (FIPS 202).
    Sha3_224,
    /// SHA3-256.
    Sha3_256,
    /// SHA3-384.
    Sha3_384,
    /// SHA3-512.
    Sha3_512,
    /// Keccak-256, which Ethereum uses. Its padding differs from that of SHA3-256.
    Keccak256,
}

impl HashAlgorithm {
    /// All hash functions.
    pub const ALL: [Self; 11] = [
        Self::None,
        Self::Sha1,
        Self::Sha224,
        Self::Sha256,
        Self::Sha384,
        Self::Sha512,
        Self::Sha3_224,
        Self::Sha3_256,
        Self::Sha3_384,
        Self::Sha3_512,
        Self::Keccak256,
    ];

    /// Returns the hash of `input`. It fails only for [`HashAlgorithm::None`].
    pub fn digest(self, input: &[u8]) -> Result<Vec<u8>, Error> {
        let with = |algorithm| digest::digest(algorithm, input).as_ref().to_vec();
        Ok(match self {
            Self::None => return Err(Error::invalid("unsupported algorithm none")),
            Self::Sha1 => with(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            Self::Sha224 => with(&digest::SHA224),
            Self::Sha256 => with(&digest::SHA256),
            Self::Sha384 => with(&digest::SHA384),
            Self::Sha512 => with(&digest::SHA512),
            Self::Sha3_224 => Sha3_224::digest(input).to_vec(),
            Self::Sha3_256 => Sha3_256::digest(input).to_vec(),
            Self::Sha3_384 => Sha3_384::digest(input).to_vec(),
            Self::Sha3_512 => Sha3_512::digest(input).to_vec(),
            Self::Keccak256 => Keccak256::digest(input).to_vec(),
        })
    }

    pub(crate) fn size_bytes(self) -> usize {
        match self {
            Self::None => 0,
            Self::Sha1 => 20,
            Self::Sha224 | Self::Sha3_224 => 28,
            Self::Sha256 | Self::Sha3_256 | Self::Keccak256 => 32,
            Self::Sha384 | Self::Sha3_384 => 48,
            Self::Sha512 | Self::Sha3_512 => 64,
        }
    }

    fn mac(self, key: &[u8], input: &[u8]) -> Result<Vec<u8>, Error> {
        fn with_sha3<D: Digest + BlockSizeUser>(key: &[u8], input: &[u8]) -> Vec<u8> {
            let mac = SimpleHmac::<D>::new_from_slice(key).expect("HMAC takes keys of any size");
            mac.chain_update(input).finalize().into_bytes().to_vec()
        }
        let with = |algorithm| lc_hmac::sign(&lc_hmac::Key::new(algorithm, key), input).as_ref().to_vec();
        Ok(match self {
            Self::None => return Err(Error::invalid("unsupported algorithm none")),
            Self::Sha1 => with(lc_hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY),
            Self::Sha224 => with(lc_hmac::HMAC_SHA224),
            Self::Sha256 => with(lc_hmac::HMAC_SHA256),
            Self::Sha384 => with(lc_hmac::HMAC_SHA384),
            Self::Sha512 => with(lc_hmac::HMAC_SHA512),
            Self::Sha3_224 => with_sha3::<Sha3_224>(key, input),
            Self::Sha3_256 => with_sha3::<Sha3_256>(key, input),
            Self::Sha3_384 => with_sha3::<Sha3_384>(key, input),
            Self::Sha3_512 => with_sha3::<Sha3_512>(key, input),
            Self::Keccak256 => with_sha3::<Keccak256>(key, input),
        })
    }

    fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Sha1 => "sha1",
            Self::Sha224 => "sha2-224",
            Self::Sha256 => "sha2-256",
            Self::Sha384 => "sha2-384",
            Self::Sha512 => "sha2-512",
            Self::Sha3_224 => "sha3-224",
            Self::Sha3_256 => "sha3-256",
            Self::Sha3_384 => "sha3-384",
            Self::Sha3_512 => "sha3-512",
            Self::Keccak256 => "keccak-256",
        }
    }
}

impl FromStr for HashAlgorithm {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        let found = Self::ALL.into_iter().find(|hash| hash.name() == name);
        found.ok_or_else(|| Error::Invalid(format!("invalid hash algorithm {name:?}")))
    }
}

impl fmt::Display for HashAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Returns the HMAC of `input` as `vault:vN:...`. The HMAC key is never derived.
pub fn hmac(number: u32, version: &Version, hash: HashAlgorithm, input: &[u8]) -> Result<String, Error> {
    Ok(with_prefix(number, &BASE64, &hash.mac(version.stored().hmac_key()?, input)?))
}

/// Returns whether `hmac` is the HMAC of `input`. The comparison takes constant time.
pub fn verify_hmac(
    version: &Version,
    hash: HashAlgorithm,
    input: &[u8],
    hmac: &Versioned<'_>,
) -> Result<bool, Error> {
    let given = decode_base64(hmac.body)
        .map_err(|error| Error::Invalid(format!("unable to decode verification HMAC as base64: {error}")))?;
    let expected = hash.mac(version.stored().hmac_key()?, input)?;
    Ok(constant_time::verify_slices_are_equal(&given, &expected).is_ok())
}
