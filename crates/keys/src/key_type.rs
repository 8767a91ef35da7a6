//! Types of keys, and what each can do.

use std::{fmt, str::FromStr};

use bincode::{Decode, Encode};

use crate::Error;

/// The algorithm and size of a key. Records contain the position of a variant: add new ones last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum KeyType {
    /// AES-128 in GCM mode with a nonce of 96 bits (NIST SP 800-38D).
    Aes128Gcm96,
    /// AES-256 in GCM mode with a nonce of 96 bits.
    #[default]
    Aes256Gcm96,
    /// ChaCha20-Poly1305 (RFC 8439).
    ChaCha20Poly1305,
    /// ChaCha20-Poly1305 with a nonce of 192 bits (draft-irtf-cfrg-xchacha).
    XChaCha20Poly1305,
    /// Ed25519 (RFC 8032).
    Ed25519,
    /// ECDSA on the curve P-256 (FIPS 186).
    EcdsaP256,
    /// ECDSA on the curve P-384.
    EcdsaP384,
    /// ECDSA on the curve P-521.
    EcdsaP521,
    /// ECDSA on the curve secp256k1 (SEC 2), which Bitcoin and Ethereum use.
    EcdsaSecp256k1,
    /// RSA with 2048 bits (RFC 8017).
    Rsa2048,
    /// RSA with 3072 bits.
    Rsa3072,
    /// RSA with 4096 bits.
    Rsa4096,
    /// ML-DSA-44 (FIPS 204).
    MlDsa44,
    /// ML-DSA-65.
    MlDsa65,
    /// ML-DSA-87.
    MlDsa87,
    /// A key of 32 to 512 bytes, only for HMAC (RFC 2104).
    Hmac,
}

/// A group of key types that use the same algorithm code.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    Aead,
    Hmac,
    Ed25519,
    Ecdsa,
    Rsa,
    MlDsa,
}

impl KeyType {
    /// All types.
    pub const ALL: [Self; 16] = [
        Self::Aes128Gcm96,
        Self::Aes256Gcm96,
        Self::ChaCha20Poly1305,
        Self::XChaCha20Poly1305,
        Self::Ed25519,
        Self::EcdsaP256,
        Self::EcdsaP384,
        Self::EcdsaP521,
        Self::EcdsaSecp256k1,
        Self::Rsa2048,
        Self::Rsa3072,
        Self::Rsa4096,
        Self::MlDsa44,
        Self::MlDsa65,
        Self::MlDsa87,
        Self::Hmac,
    ];

    /// Parses the fields `type` and `parameter_set`. Only `ml-dsa` has a parameter set.
    pub fn parse(name: &str, parameter_set: &str) -> Result<Self, Error> {
        let matches = |key_type: &Self| {
            key_type.name() == name && key_type.parameter_set().is_none_or(|set| set == parameter_set)
        };
        Self::ALL.into_iter().find(matches).ok_or_else(|| match name {
            "ml-dsa" => Error::Invalid(format!(
                "invalid parameter set {parameter_set} for key type ml-dsa; use 44, 65 or 87"
            )),
            _ => Error::Invalid(format!("unknown key type {name}")),
        })
    }

    /// The parameter set of ML-DSA.
    pub fn parameter_set(self) -> Option<&'static str> {
        self.algorithm_name().strip_prefix("ml-dsa-")
    }

    /// Whether the type encrypts and decrypts.
    pub fn supports_encryption(self) -> bool {
        matches!(self.family(), Family::Aead | Family::Rsa)
    }

    /// Whether the type signs and verifies.
    pub fn supports_signing(self) -> bool {
        self.is_asymmetric()
    }

    /// Whether a key of the type can derive a key for each context.
    pub fn supports_derivation(self) -> bool {
        matches!(self.family(), Family::Aead | Family::Ed25519)
    }

    /// Whether a ciphertext of the type can authenticate associated data.
    pub fn supports_associated_data(self) -> bool {
        self.family() == Family::Aead
    }

    /// Whether the type has a public key.
    pub fn is_asymmetric(self) -> bool {
        !matches!(self.family(), Family::Aead | Family::Hmac)
    }

    /// Whether the type is one of the RSA types.
    pub fn is_rsa(self) -> bool {
        self.family() == Family::Rsa
    }

    /// Whether generating or using a key takes more than about 100 µs.
    pub fn is_slow(self) -> bool {
        self.is_asymmetric() && !matches!(self, Self::Ed25519 | Self::EcdsaP256)
    }

    /// The name that Vault shows beside a public key, such as `P-256` or `rsa-2048`.
    pub fn algorithm_name(self) -> &'static str {
        match self {
            Self::EcdsaP256 => "P-256",
            Self::EcdsaP384 => "P-384",
            Self::EcdsaP521 => "P-521",
            Self::EcdsaSecp256k1 => "secp256k1",
            Self::MlDsa44 => "ml-dsa-44",
            Self::MlDsa65 => "ml-dsa-65",
            Self::MlDsa87 => "ml-dsa-87",
            _ => self.name(),
        }
    }

    pub(crate) fn family(self) -> Family {
        match self {
            Self::Aes128Gcm96 | Self::Aes256Gcm96 | Self::ChaCha20Poly1305 | Self::XChaCha20Poly1305 => {
                Family::Aead
            }
            Self::Ed25519 => Family::Ed25519,
            Self::EcdsaP256 | Self::EcdsaP384 | Self::EcdsaP521 | Self::EcdsaSecp256k1 => Family::Ecdsa,
            Self::Rsa2048 | Self::Rsa3072 | Self::Rsa4096 => Family::Rsa,
            Self::MlDsa44 | Self::MlDsa65 | Self::MlDsa87 => Family::MlDsa,
            Self::Hmac => Family::Hmac,
        }
    }

    /// Size of a cipher key, a seed, a number on the curve, or an RSA modulus.
    pub(crate) fn size_bytes(self) -> usize {
        match self {
            Self::Aes128Gcm96 => 16,
            Self::EcdsaP384 => 48,
            Self::EcdsaP521 => 66,
            Self::Rsa2048 => 256,
            Self::Rsa3072 => 384,
            Self::Rsa4096 => 512,
            _ => 32,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Aes128Gcm96 => "aes128-gcm96",
            Self::Aes256Gcm96 => "aes256-gcm96",
            Self::ChaCha20Poly1305 => "chacha20-poly1305",
            Self::XChaCha20Poly1305 => "xchacha20-poly1305",
            Self::Ed25519 => "ed25519",
            Self::EcdsaP256 => "ecdsa-p256",
            Self::EcdsaP384 => "ecdsa-p384",
            Self::EcdsaP521 => "ecdsa-p521",
            Self::EcdsaSecp256k1 => "ecdsa-secp256k1",
            Self::Rsa2048 => "rsa-2048",
            Self::Rsa3072 => "rsa-3072",
            Self::Rsa4096 => "rsa-4096",
            Self::MlDsa44 | Self::MlDsa65 | Self::MlDsa87 => "ml-dsa",
            Self::Hmac => "hmac",
        }
    }
}

impl FromStr for KeyType {
    type Err = Error;

    fn from_str(name: &str) -> Result<Self, Error> {
        Self::parse(name, "")
    }
}

impl fmt::Display for KeyType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
