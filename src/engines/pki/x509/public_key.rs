//! Public keys in certificates and requests, and the signatures that they verify.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use keystead_keys::{
    HashAlgorithm::{Sha1, Sha256, Sha384, Sha512},
    SignatureAlgorithm::{self, Ecdsa, Ed25519, Rsa, RsaPss},
    StoredVersion,
};
use x509_parser::{
    oid_registry as oid, public_key,
    signature_algorithm::RsaSsaPssParams,
    x509::{AlgorithmIdentifier, SubjectPublicKeyInfo},
};

use crate::logical::ApiError;

const ECDSA_WITH_SHA1: &str = "1.2.840.10045.4.1";

/// A public key.
#[derive(Clone)]
pub struct PublicKey {
    /// The `SubjectPublicKeyInfo`.
    pub der: Vec<u8>,
    /// Its field `subjectPublicKey`.
    pub bytes: Vec<u8>,
    /// `rsa`, `ec` or `ed25519`, as in the field `key_type`. Empty for other keys.
    pub kind: &'static str,
    /// Size of the modulus or the curve. 0 for Ed25519.
    pub bits: u32,
}

impl PublicKey {
    /// Returns the public key of a private key.
    pub fn of(key: &StoredVersion) -> Result<Self, ApiError> {
        let der = key.public_key_der()?;
        let info = super::parse_all(&der).map_err(|why| ApiError::internal("reading a public key", &why))?;
        Ok(Self::new(&info))
    }

    pub(super) fn new(info: &SubjectPublicKeyInfo<'_>) -> Self {
        let bytes = info.subject_public_key.data.to_vec();
        let curve = info.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
        let (kind, bits) = match info.parsed() {
            Ok(public_key::PublicKey::RSA(key)) => {
                let zeros = key.modulus.first().map_or(0, |byte| byte.leading_zeros());
                ("rsa", 8 * key.modulus.len() as u32 - zeros)
            }
            Ok(public_key::PublicKey::EC(_)) => match bytes.len() {
                65 if curve == Some(oid::OID_EC_P256) => ("ec", 256),
                97 if curve == Some(oid::OID_NIST_EC_P384) => ("ec", 384),
                133 if curve == Some(oid::OID_NIST_EC_P521) => ("ec", 521),
                _ => ("", 0),
            },
            _ if info.algorithm.algorithm == oid::OID_SIG_ED25519 => ("ed25519", 0),
            _ => ("", 0),
        };
        Self { der: info.raw.to_vec(), bytes, kind, bits }
    }

    /// Returns the key identifier (RFC 5280, section 4.2.1.2, method 1).
    pub fn id(&self) -> Vec<u8> {
        digest(&SHA1_FOR_LEGACY_USE_ONLY, &self.bytes).as_ref().to_vec()
    }

    /// Returns the name of its algorithm for messages.
    pub fn algorithm_name(&self) -> &'static str {
        match self.kind {
            "rsa" => "RSA",
            "ec" => "ECDSA",
            "ed25519" => "Ed25519",
            _ => "unknown",
        }
    }

    /// Whether the key has the type for an algorithm.
    pub fn fits(&self, algorithm: SignatureAlgorithm) -> bool {
        matches!(
            (self.kind, algorithm),
            ("rsa", Rsa(_) | RsaPss(_)) | ("ec", Ecdsa(_)) | ("ed25519", Ed25519)
        )
    }

    /// Whether a message has a signature of this key.
    pub fn verifies(&self, algorithm: &AlgorithmIdentifier<'_>, message: &[u8], signature: &[u8]) -> bool {
        signature_algorithm(algorithm).is_some_and(|algorithm| {
            self.fits(algorithm) && algorithm.verifies(&self.bytes, message, signature)
        })
    }
}

/// Returns the algorithm with this identifier, if it is supported.
pub(super) fn signature_algorithm(identifier: &AlgorithmIdentifier<'_>) -> Option<SignatureAlgorithm> {
    if identifier.algorithm == oid::OID_PKCS1_RSASSAPSS {
        let parameters = RsaSsaPssParams::try_from(identifier.parameters.as_ref()?).ok()?;
        let hashes = [
            (oid::OID_NIST_HASH_SHA256, Sha256),
            (oid::OID_NIST_HASH_SHA384, Sha384),
            (oid::OID_NIST_HASH_SHA512, Sha512),
        ];
        let used = &parameters.hash_algorithm()?.algorithm;
        return hashes.iter().find(|(oid, _)| oid == used).map(|(_, hash)| RsaPss(*hash));
    }
    if identifier.algorithm.to_id_string() == ECDSA_WITH_SHA1 {
        return Some(Ecdsa(Sha1));
    }
    let algorithms = [
        (oid::OID_PKCS1_SHA1WITHRSA, Rsa(Sha1)),
        (oid::OID_SHA1_WITH_RSA, Rsa(Sha1)),
        (oid::OID_PKCS1_SHA256WITHRSA, Rsa(Sha256)),
        (oid::OID_PKCS1_SHA384WITHRSA, Rsa(Sha384)),
        (oid::OID_PKCS1_SHA512WITHRSA, Rsa(Sha512)),
        (oid::OID_SIG_ECDSA_WITH_SHA256, Ecdsa(Sha256)),
        (oid::OID_SIG_ECDSA_WITH_SHA384, Ecdsa(Sha384)),
        (oid::OID_SIG_ECDSA_WITH_SHA512, Ecdsa(Sha512)),
        (oid::OID_SIG_ED25519, Ed25519),
    ];
    algorithms.iter().find(|(oid, _)| *oid == identifier.algorithm).map(|(_, algorithm)| *algorithm)
}
