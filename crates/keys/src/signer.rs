//! Keys of certificate authorities: plain signatures, and the usual encodings of keys.

use aws_lc_rs::signature::{self as lc, EcdsaKeyPair, RsaKeyPair, UnparsedPublicKey, VerificationAlgorithm};
use pkcs8::{
    PrivateKeyInfo,
    der::{self, Decode, Encode},
};

use crate::{
    Error,
    HashAlgorithm::{self, Sha1, Sha256, Sha384, Sha512},
    KeyType::{self, EcdsaP256, EcdsaP384, EcdsaP521, Rsa2048, Rsa3072, Rsa4096},
    Marshaling, RsaScheme, SaltLength, Secret, SignOptions, StoredVersion, Version,
    encoding::zeroes,
    error::ensure,
    key_type::Family,
    private_key::{PrivateKey, curve},
    public_key::PublicKey,
    signature::{sign_with_version, verify_ecdsa},
};

const CURVES: [KeyType; 3] = [EcdsaP256, EcdsaP384, EcdsaP521];

/// An algorithm with which certificates are signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub enum SignatureAlgorithm {
    /// RSASSA-PKCS1-v1_5 (RFC 8017).
    Rsa(HashAlgorithm),
    /// RSASSA-PSS, with a salt as long as the hash.
    RsaPss(HashAlgorithm),
    /// ECDSA. A signature is a DER sequence of r and s.
    Ecdsa(HashAlgorithm),
    /// Ed25519 (RFC 8032).
    Ed25519,
}

/// Each algorithm that signs, its name in Vault, and its `AlgorithmIdentifier` (RFC 4055, 5758, 8410).
///
/// The Baseline Requirements of the CA/Browser Forum, section 7.1.3.2, prescribe the exact bytes.
const ALGORITHMS: [(SignatureAlgorithm, &str, &[u8]); 10] = {
    use SignatureAlgorithm::{Ecdsa, Ed25519, Rsa, RsaPss};
    [
        (Rsa(Sha256), "SHA256WithRSA", b"\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0b\x05\x00"),
        (Rsa(Sha384), "SHA384WithRSA", b"\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0c\x05\x00"),
        (Rsa(Sha512), "SHA512WithRSA", b"\x30\x0d\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0d\x05\x00"),
        (RsaPss(Sha256), "SHA256WithRSAPSS", &pss_identifier(1, 32)),
        (RsaPss(Sha384), "SHA384WithRSAPSS", &pss_identifier(2, 48)),
        (RsaPss(Sha512), "SHA512WithRSAPSS", &pss_identifier(3, 64)),
        (Ecdsa(Sha256), "ECDSAWithSHA256", b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x02"),
        (Ecdsa(Sha384), "ECDSAWithSHA384", b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x03"),
        (Ecdsa(Sha512), "ECDSAWithSHA512", b"\x30\x0a\x06\x08\x2a\x86\x48\xce\x3d\x04\x03\x04"),
        (Ed25519, "Ed25519", b"\x30\x05\x06\x03\x2b\x65\x70"),
    ]
};

/// `hash` is the last number in the OID of the hash function.
#[rustfmt::skip]
const fn pss_identifier(hash: u8, salt_bytes: u8) -> [u8; 67] {
    [
        0x30, 0x41, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 10, 0x30, 0x34, // RSASSA-PSS
        0xa0, 0x0f, 0x30, 0x0d, 6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, hash, 5, 0,
        0xa1, 0x1c, 0x30, 0x1a, 6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 8, // MGF1
        0x30, 0x0d, 6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, hash, 5, 0,
        0xa2, 3, 2, 1, salt_bytes,
    ]
}

impl SignatureAlgorithm {
    /// Returns the usual algorithm for an RSA, ECDSA or Ed25519 key.
    pub fn of(key_type: KeyType) -> Self {
        match key_type {
            KeyType::Ed25519 => Self::Ed25519,
            EcdsaP384 => Self::Ecdsa(Sha384),
            EcdsaP521 => Self::Ecdsa(Sha512),
            _ if key_type.is_rsa() => Self::Rsa(Sha256),
            _ => Self::Ecdsa(Sha256),
        }
    }

    /// Returns the algorithms that can sign.
    pub fn all() -> impl Iterator<Item = Self> {
        ALGORITHMS.iter().map(|row| row.0)
    }

    /// Returns the name in Vault's API. It is empty if the algorithm only verifies.
    pub fn name(self) -> &'static str {
        ALGORITHMS.iter().find(|row| row.0 == self).map_or("", |row| row.1)
    }

    /// Returns the `AlgorithmIdentifier` in DER. It is empty if the algorithm only verifies.
    pub fn identifier(self) -> &'static [u8] {
        ALGORITHMS.iter().find(|row| row.0 == self).map_or(&[], |row| row.2)
    }

    /// Whether a key of this type can use the algorithm.
    pub fn fits(self, key_type: KeyType) -> bool {
        matches!(
            (self, key_type.family()),
            (Self::Rsa(_) | Self::RsaPss(_), Family::Rsa)
                | (Self::Ecdsa(_), Family::Ecdsa)
                | (Self::Ed25519, Family::Ed25519)
        )
    }

    /// Whether `signature` is valid. `public_key` is the field `subjectPublicKey` of RFC 5280.
    pub fn verifies(self, public_key: &[u8], message: &[u8], signature: &[u8]) -> bool {
        let algorithm: &'static dyn VerificationAlgorithm = match self {
            Self::Ecdsa(hash) => {
                let key = CURVES.into_iter().find_map(|curve| PublicKey::new(curve, public_key).ok());
                return key.zip(hash.digest(message).ok()).is_some_and(|(key, hashed)| {
                    verify_ecdsa(key, &hashed, signature.to_vec(), Marshaling::Asn1) == Ok(true)
                });
            }
            Self::Ed25519 if public_key.len() == 32 => &lc::ED25519,
            Self::Rsa(Sha1) => &lc::RSA_PKCS1_2048_8192_SHA1_FOR_LEGACY_USE_ONLY,
            Self::Rsa(Sha256) => &lc::RSA_PKCS1_2048_8192_SHA256,
            Self::Rsa(Sha384) => &lc::RSA_PKCS1_2048_8192_SHA384,
            Self::Rsa(Sha512) => &lc::RSA_PKCS1_2048_8192_SHA512,
            Self::RsaPss(Sha256) => &lc::RSA_PSS_2048_8192_SHA256,
            Self::RsaPss(Sha384) => &lc::RSA_PSS_2048_8192_SHA384,
            Self::RsaPss(Sha512) => &lc::RSA_PSS_2048_8192_SHA512,
            _ => return false,
        };
        UnparsedPublicKey::new(algorithm, public_key).verify(message, signature).is_ok()
    }
}

impl Version {
    /// Returns the signature of a message, without a prefix. It blocks if the key is in an HSM.
    pub fn sign_message(&self, algorithm: SignatureAlgorithm, message: &[u8]) -> Result<Vec<u8>, Error> {
        let key_type = self.stored().key_type;
        ensure!(algorithm.fits(key_type), "a key of type {key_type} cannot sign with {}", algorithm.name());
        let (hash, scheme) = match algorithm {
            SignatureAlgorithm::Rsa(hash) | SignatureAlgorithm::Ecdsa(hash) => (hash, RsaScheme::Pkcs1v15),
            SignatureAlgorithm::RsaPss(hash) => (hash, RsaScheme::Pss),
            SignatureAlgorithm::Ed25519 => Default::default(),
        };
        let options = SignOptions { hash, scheme, salt_length: SaltLength::Hash, ..SignOptions::default() };
        sign_with_version(self, message, &options).map(|(signature, _)| signature)
    }
}

impl StoredVersion {
    /// Returns a version with an RSA, ECDSA or Ed25519 key in PKCS #8, PKCS #1 or SEC 1.
    pub fn import_private_key(der: &[u8], now_ms: u64) -> Result<Self, Error> {
        let parse = |key_type: KeyType| match key_type.family() {
            Family::Ecdsa => {
                EcdsaKeyPair::from_private_key_der(curve(key_type), der).ok().map(PrivateKey::Ecdsa)
            }
            _ => match RsaKeyPair::from_der(der) {
                Ok(pair) => PrivateKey::from_rsa(key_type, pair).ok(),
                Err(_) => PrivateKey::parse(key_type, der).ok(),
            },
        };
        let mut types = CURVES.into_iter().chain([Rsa2048, Rsa3072, Rsa4096, KeyType::Ed25519]);
        let (key_type, key) =
            types.find_map(|key_type| Some((key_type, parse(key_type)?))).ok_or_else(|| {
                Error::invalid(
                    "the private key is malformed, encrypted or of another type; use RSA with 2048, 3072 or \
                 4096 bits, P-256, P-384, P-521 or Ed25519",
                )
            })?;
        Self::from_private_key(key_type, &key, now_ms)
    }

    /// Returns the `SubjectPublicKeyInfo` (RFC 5280) in DER.
    pub fn public_key_der(&self) -> Result<Vec<u8>, Error> {
        self.public_key()?.to_der()
    }

    /// Returns the field `subjectPublicKey`: an uncompressed point, an `RSAPublicKey`, or raw bytes.
    pub fn public_key_bytes(&self) -> Result<&[u8], Error> {
        Ok(self.public_key()?.bytes)
    }

    /// Returns the private key in PKCS #8 DER. It is an error if the key is in an HSM.
    pub fn private_key_pkcs8(&self) -> Result<&[u8], Error> {
        self.public_key().and_then(|_| self.expose())
    }

    /// Returns the PEM label and the DER of the private key in PKCS #1 or SEC 1. Ed25519 has only PKCS #8.
    pub fn private_key_traditional(&self) -> Result<(&'static str, Secret), Error> {
        let failed = Error::failed_to::<der::Error>("encode the private key");
        let pkcs8 = self.private_key_pkcs8()?;
        let info = PrivateKeyInfo::from_der(pkcs8).map_err(&failed)?;
        Ok(match self.key_type.family() {
            Family::Rsa => ("RSA PRIVATE KEY", Secret::new(info.private_key.to_vec())),
            Family::Ecdsa => {
                let mut key = sec1::EcPrivateKey::from_der(info.private_key).map_err(&failed)?;
                key.parameters = info.algorithm.parameters_oid().ok().map(sec1::EcParameters::NamedCurve);
                let mut encoded = zeroes(key.encoded_len().and_then(usize::try_from).map_err(&failed)?);
                key.encode_to_slice(&mut encoded).map_err(&failed)?;
                ("EC PRIVATE KEY", encoded)
            }
            _ => ("PRIVATE KEY", Secret::new(pkcs8.to_vec())),
        })
    }
}
