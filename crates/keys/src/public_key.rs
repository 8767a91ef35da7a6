//! Public keys and their encodings.

use aws_lc_rs::signature::{self, ParsedPublicKey, VerificationAlgorithm};
use pkcs8::{
    AlgorithmIdentifierRef, ObjectIdentifier, SubjectPublicKeyInfoRef,
    der::{
        Decode, Encode,
        asn1::{AnyRef, BitStringRef},
    },
};
use sha3::{Digest, Keccak256};

use crate::{Error, KeyType, Version, encoding::encode_pem, error::ensure, key_type::Family, rsa};

pub(crate) const fn oid(text: &str) -> ObjectIdentifier {
    ObjectIdentifier::new_unwrap(text)
}

// RFC 8017, RFC 5480, RFC 8410 and RFC 9881.
const RSA: ObjectIdentifier = oid("1.2.840.113549.1.1.1");
const ELLIPTIC_CURVE: ObjectIdentifier = oid("1.2.840.10045.2.1");
static P256: ObjectIdentifier = oid("1.2.840.10045.3.1.7");
static P384: ObjectIdentifier = oid("1.3.132.0.34");
static P521: ObjectIdentifier = oid("1.3.132.0.35");
static SECP256K1: ObjectIdentifier = oid("1.3.132.0.10");
pub(crate) const ED25519: ObjectIdentifier = oid("1.3.101.112");
const ML_DSA_44: ObjectIdentifier = oid("2.16.840.1.101.3.4.3.17");
const ML_DSA_65: ObjectIdentifier = oid("2.16.840.1.101.3.4.3.18");
const ML_DSA_87: ObjectIdentifier = oid("2.16.840.1.101.3.4.3.19");

/// First byte of a point that has both coordinates (SEC 1, section 2.3.3).
pub(crate) const UNCOMPRESSED: u8 = 4;

/// A public key.
#[derive(Clone, Copy)]
pub(crate) struct PublicKey<'a> {
    pub(crate) key_type: KeyType,
    /// The field `subjectPublicKey`: an uncompressed point, an `RSAPublicKey`, or raw bytes.
    pub(crate) bytes: &'a [u8],
}

impl<'a> PublicKey<'a> {
    /// Checks that `bytes` are a key of this type.
    pub(crate) fn new(key_type: KeyType, bytes: &'a [u8]) -> Result<Self, Error> {
        let key = Self { key_type, bytes };
        let size = key_type.size_bytes();
        let parses = || ParsedPublicKey::new(key.verification_algorithm(), bytes).is_ok();
        let is_valid = match key_type.family() {
            Family::Rsa => return rsa::check_public_key(key).map(|()| key),
            Family::Ecdsa => bytes.len() == 1 + 2 * size && bytes[0] == UNCOMPRESSED && parses(),
            Family::Ed25519 => bytes.len() == size,
            Family::MlDsa => matches!(
                (key_type, bytes.len()),
                (KeyType::MlDsa44, 1_312) | (KeyType::MlDsa65, 1_952) | (KeyType::MlDsa87, 2_592)
            ),
            Family::Aead | Family::Hmac => false,
        };
        ensure!(is_valid, "error parsing public key: it is no valid {} key", key_type.algorithm_name());
        Ok(key)
    }

    /// Parses a `SubjectPublicKeyInfo` (RFC 5280).
    pub(crate) fn from_der(key_type: KeyType, der: &'a [u8]) -> Result<Self, Error> {
        let info = SubjectPublicKeyInfoRef::from_der(der)
            .map_err(|error| Error::Invalid(format!("error parsing public key: {error}")))?;
        check_algorithm(key_type, &info.algorithm)?;
        Self::new(key_type, info.subject_public_key.as_bytes().unwrap_or_default())
    }

    pub(crate) fn to_der(self) -> Result<Vec<u8>, Error> {
        let algorithm = algorithm_identifier(self.key_type);
        BitStringRef::from_bytes(self.bytes)
            .and_then(|subject_public_key| SubjectPublicKeyInfoRef { algorithm, subject_public_key }.to_der())
            .map_err(Error::failed_to("encode the public key"))
    }

    pub(crate) fn to_pem(self) -> Result<String, Error> {
        Ok(encode_pem("PUBLIC KEY", &self.to_der()?).to_string())
    }

    /// The algorithm that verifies signatures, for all types but RSA.
    pub(crate) fn verification_algorithm(self) -> &'static dyn VerificationAlgorithm {
        match self.key_type {
            KeyType::EcdsaP256 => &signature::ECDSA_P256_SHA256_ASN1,
            KeyType::EcdsaP384 => &signature::ECDSA_P384_SHA384_ASN1,
            KeyType::EcdsaP521 => &signature::ECDSA_P521_SHA512_ASN1,
            KeyType::EcdsaSecp256k1 => &signature::ECDSA_P256K1_SHA256_ASN1,
            KeyType::MlDsa44 => &signature::ML_DSA_44,
            KeyType::MlDsa65 => &signature::ML_DSA_65,
            KeyType::MlDsa87 => &signature::ML_DSA_87,
            _ => &signature::ED25519,
        }
    }
}

/// The algorithm of an asymmetric type in the encodings of its keys.
pub(crate) fn algorithm_identifier(key_type: KeyType) -> AlgorithmIdentifierRef<'static> {
    let (oid, parameters) = match key_type {
        KeyType::EcdsaP256 => (ELLIPTIC_CURVE, Some((&P256).into())),
        KeyType::EcdsaP384 => (ELLIPTIC_CURVE, Some((&P384).into())),
        KeyType::EcdsaP521 => (ELLIPTIC_CURVE, Some((&P521).into())),
        KeyType::EcdsaSecp256k1 => (ELLIPTIC_CURVE, Some((&SECP256K1).into())),
        KeyType::Ed25519 => (ED25519, None),
        KeyType::MlDsa44 => (ML_DSA_44, None),
        KeyType::MlDsa65 => (ML_DSA_65, None),
        KeyType::MlDsa87 => (ML_DSA_87, None),
        _ => (RSA, Some(AnyRef::NULL)),
    };
    AlgorithmIdentifierRef { oid, parameters }
}

/// Checks that an encoded key has the algorithm of `key_type`.
pub(crate) fn check_algorithm(key_type: KeyType, found: &AlgorithmIdentifierRef<'_>) -> Result<(), Error> {
    let is_found = |key_type: &KeyType| key_type.is_asymmetric() && algorithm_identifier(*key_type) == *found;
    if is_found(&key_type) {
        return Ok(());
    }
    let expected = key_type.algorithm_name();
    Err(Error::Invalid(match KeyType::ALL.into_iter().find(is_found) {
        Some(other) if other.is_rsa() => format!("invalid key type: expected {expected}, got RSA"),
        Some(other) => format!("invalid key type: expected {expected}, got {}", other.algorithm_name()),
        None => format!("invalid key type: expected {expected}, got an unknown algorithm or curve"),
    }))
}

impl Version {
    /// The public key as a PEM block, if the type has one. It is not derived.
    pub fn public_key_pem(&self) -> Option<String> {
        self.stored().public_key().and_then(PublicKey::to_pem).ok()
    }

    /// The Ethereum address of a key on secp256k1, with the checksum of EIP-55.
    pub fn ethereum_address(&self) -> Option<String> {
        let key = self.stored().public_key().ok().filter(|key| key.key_type == KeyType::EcdsaSecp256k1)?;
        let address = hex::encode(&Keccak256::digest(key.bytes.get(1..)?)[12..]);
        let checksum = hex::encode(Keccak256::digest(&address));
        let digits = address.chars().zip(checksum.chars());
        let digits =
            digits.map(|(digit, check)| if check >= '8' { digit.to_ascii_uppercase() } else { digit });
        Some("0x".chars().chain(digits).collect())
    }
}
