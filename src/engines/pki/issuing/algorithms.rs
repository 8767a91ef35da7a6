//! The fields `key_type`, `key_bits`, `signature_bits` and `use_pss`.

use keystead_keys::{HashAlgorithm, KeyType, SignatureAlgorithm};

use crate::{engines::pki::roles::Role, logical::ApiError};

/// Checks the size for a kind of key, and replaces 0 with its default.
pub fn key_bits(kind: &str, bits: u32) -> Result<u32, ApiError> {
    match (kind, bits) {
        ("rsa", 0) => Ok(2048),
        ("ec", 0) => Ok(256),
        ("rsa", 2048 | 3072 | 4096 | 8192) | ("ec", 224 | 256 | 384 | 521) | ("ed25519" | "any", _) => {
            Ok(bits)
        }
        ("rsa", ..2048) => Err(invalid!("RSA keys < 2048 bits are unsafe and not supported: got {bits}")),
        ("rsa", _) => Err(invalid!("unsupported bit length for RSA key: {bits}")),
        ("ec", _) => Err(invalid!("unsupported bit length for EC key: {bits}")),
        _ => Err(invalid!("unknown key type {kind}")),
    }
}

/// Returns the type of a key to generate.
pub fn key_type(kind: &str, bits: u32) -> Result<KeyType, ApiError> {
    match (kind, key_bits(kind, bits)?) {
        ("rsa", 2048) => Ok(KeyType::Rsa2048),
        ("rsa", 3072) => Ok(KeyType::Rsa3072),
        ("rsa", 4096) => Ok(KeyType::Rsa4096),
        ("ec", 256) => Ok(KeyType::EcdsaP256),
        ("ec", 384) => Ok(KeyType::EcdsaP384),
        ("ec", 521) => Ok(KeyType::EcdsaP521),
        ("ed25519", _) => Ok(KeyType::Ed25519),
        _ => Err(invalid!(
            "cannot generate a key of type {kind} with {bits} bits; use rsa with 2048, 3072 or 4096, ec with \
             256, 384 or 521, or ed25519"
        )),
    }
}

/// Returns the hash function for RSA.
pub fn rsa_hash(bits: u32) -> Result<HashAlgorithm, ApiError> {
    match bits {
        0 | 256 => Ok(HashAlgorithm::Sha256),
        384 => Ok(HashAlgorithm::Sha384),
        512 => Ok(HashAlgorithm::Sha512),
        _ => Err(invalid!("unsupported hash signature algorithm for keyType rsa: {bits}")),
    }
}

/// Returns the algorithm with which a key signs for a role. Only RSA has a choice.
pub fn signature_algorithm(signing: KeyType, role: &Role) -> Result<SignatureAlgorithm, ApiError> {
    match role.use_pss {
        _ if !signing.is_rsa() => Ok(SignatureAlgorithm::of(signing)),
        true => rsa_hash(role.signature_bits).map(SignatureAlgorithm::RsaPss),
        false => rsa_hash(role.signature_bits).map(SignatureAlgorithm::Rsa),
    }
}
