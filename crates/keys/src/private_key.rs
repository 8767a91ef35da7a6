//! Private keys and their encodings.

use aws_lc_rs::{
    encoding::{AsBigEndian, AsDer, Curve25519SeedBin, EcPrivateKeyBin, Pkcs8V1Der},
    error::KeyRejected,
    rsa::{KeySize, PrivateDecryptingKey},
    signature::{
        self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, PqdsaKeyPair,
        PqdsaSigningAlgorithm, RsaKeyPair,
    },
};
use pkcs8::{ObjectIdentifier, PrivateKeyInfo, der::Decode};

use crate::{
    Error, KeyType, Secret,
    encoding::random_secret,
    error::ensure,
    key_type::Family,
    public_key::{ED25519, PublicKey, check_algorithm, oid},
};

const RSA_PSS: ObjectIdentifier = oid("1.2.840.113549.1.1.10");
/// The name of the curve before RFC 8410.
const GNU_ED25519: ObjectIdentifier = oid("1.3.6.1.4.1.11591.15.1");

/// A parsed private key. AWS-LC keeps it on the heap, and wipes it when it is dropped.
pub(crate) enum PrivateKey {
    Ed25519(Ed25519KeyPair),
    Ecdsa(EcdsaKeyPair),
    Rsa { signing: RsaKeyPair, decrypting: PrivateDecryptingKey },
    MlDsa(PqdsaKeyPair),
}

impl PrivateKey {
    pub(crate) fn generate(key_type: KeyType) -> Result<Self, Error> {
        let failed = Error::failed_to("generate a key");
        let size = match key_type {
            KeyType::Rsa2048 => KeySize::Rsa2048,
            KeyType::Rsa3072 => KeySize::Rsa3072,
            KeyType::Rsa4096 => KeySize::Rsa4096,
            _ if key_type.family() == Family::Ecdsa => {
                return EcdsaKeyPair::generate(curve(key_type)).map(Self::Ecdsa).map_err(failed);
            }
            _ => return Self::from_seed(key_type, &random_secret(32)),
        };
        Self::from_rsa(key_type, RsaKeyPair::generate(size).map_err(failed)?)
    }

    /// Parses PKCS #8 DER (RFC 5958), and checks that the parts of the key fit together.
    pub(crate) fn parse(key_type: KeyType, der: &[u8]) -> Result<Self, Error> {
        let info = PrivateKeyInfo::from_der(der).map_err(|_| {
            Error::invalid("error parsing asymmetric key: private key must be encoded as PKCS#8")
        })?;
        // NSS and some HSMs write Ed25519 like a key for ECDSA.
        if key_type == KeyType::Ed25519
            && info.algorithm.parameters_oid().is_ok_and(|curve| [ED25519, GNU_ED25519].contains(&curve))
        {
            let seed = sec1::EcPrivateKey::from_der(info.private_key).map_or(&[][..], |key| key.private_key);
            return Self::from_seed(key_type, seed);
        }
        if !(key_type.is_rsa() && info.algorithm.oid == RSA_PSS) {
            check_algorithm(key_type, &info.algorithm)?;
        }
        match key_type.family() {
            Family::Rsa => {
                return Self::from_rsa(key_type, RsaKeyPair::from_der(info.private_key).map_err(rejected)?);
            }
            Family::Ecdsa => EcdsaKeyPair::from_pkcs8(curve(key_type), der).map(Self::Ecdsa),
            Family::MlDsa => PqdsaKeyPair::from_pkcs8(parameter_set(key_type), der).map(Self::MlDsa),
            _ => Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map(Self::Ed25519),
        }
        .map_err(rejected)
    }

    /// Returns the Ed25519 or ML-DSA key of a seed.
    pub(crate) fn from_seed(key_type: KeyType, seed: &[u8]) -> Result<Self, Error> {
        ensure!(seed.len() == 32, "invalid key size {} bytes for key type {key_type}", seed.len());
        match key_type {
            KeyType::Ed25519 => Ed25519KeyPair::from_seed_unchecked(seed).map(Self::Ed25519),
            _ => PqdsaKeyPair::from_seed(parameter_set(key_type), seed).map(Self::MlDsa),
        }
        .map_err(rejected)
    }

    /// Returns the ECDSA key of a big-endian number. It must be the private key of `public`.
    pub(crate) fn from_scalar(public: PublicKey<'_>, scalar: &[u8]) -> Result<Self, Error> {
        EcdsaKeyPair::from_private_key_and_public_key(curve(public.key_type), scalar, public.bytes)
            .map(Self::Ecdsa)
            .map_err(rejected)
    }

    pub(crate) fn from_rsa(key_type: KeyType, signing: RsaKeyPair) -> Result<Self, Error> {
        PublicKey::new(key_type, signing.public_key().as_ref())?;
        let der: Pkcs8V1Der<'_> = signing.as_der().map_err(Error::failed_to("encode the private key"))?;
        let decrypting = PrivateDecryptingKey::from_pkcs8(der.as_ref()).map_err(rejected)?;
        Ok(Self::Rsa { signing, decrypting })
    }

    /// The bytes of the [`PublicKey`].
    pub(crate) fn public_key(&self) -> &[u8] {
        match self {
            Self::Ed25519(pair) => pair.public_key().as_ref(),
            Self::Ecdsa(pair) => pair.public_key().as_ref(),
            Self::Rsa { signing, .. } => signing.public_key().as_ref(),
            Self::MlDsa(pair) => pair.public_key().as_ref(),
        }
    }

    pub(crate) fn to_pkcs8(&self) -> Result<Secret, Error> {
        let copy = |der: &[u8]| Secret::new(der.to_vec());
        match self {
            Self::Ed25519(pair) => pair.to_pkcs8v1().map(|der| copy(der.as_ref())),
            Self::Ecdsa(pair) => pair.to_pkcs8v1().map(|der| copy(der.as_ref())),
            Self::Rsa { signing, .. } => signing.as_der().map(|der: Pkcs8V1Der<'_>| copy(der.as_ref())),
            Self::MlDsa(pair) => {
                let der = pair.to_pkcs8v1().map(|der| copy(der.as_ref()));
                return der.map_err(|_| Error::invalid("an ML-DSA private key must contain its seed"));
            }
        }
        .map_err(Error::failed_to("encode the private key"))
    }

    /// Returns the key without PKCS #8 around it.
    ///
    /// That is the seed and the public key for Ed25519, the big-endian number for ECDSA, an
    /// `RSAPrivateKey` (RFC 8017) for RSA, and the seed for ML-DSA.
    pub(crate) fn to_raw(&self) -> Result<Secret, Error> {
        let failed = Error::failed_to("encode the private key");
        match self {
            Self::Ed25519(pair) => {
                let seed: Curve25519SeedBin<'_> =
                    pair.seed().and_then(|seed| seed.as_be_bytes()).map_err(failed)?;
                Ok(Secret::new([seed.as_ref(), self.public_key()].concat()))
            }
            Self::Ecdsa(pair) => {
                let scalar: EcPrivateKeyBin<'_> = pair.private_key().as_be_bytes().map_err(failed)?;
                Ok(Secret::new(scalar.as_ref().to_vec()))
            }
            Self::Rsa { .. } | Self::MlDsa(_) => {
                let der = self.to_pkcs8()?;
                let info =
                    PrivateKeyInfo::from_der(&der).map_err(Error::failed_to("decode the private key"))?;
                // The seed of ML-DSA has a tag and a length (RFC 9881, section 6).
                Ok(Secret::new(
                    info.private_key.strip_prefix(&[0x80, 32]).unwrap_or(info.private_key).to_vec(),
                ))
            }
        }
    }
}

/// Converts the error of AWS-LC for an invalid key. Its text is a fixed word without secrets.
pub(crate) fn rejected(reason: KeyRejected) -> Error {
    Error::Invalid(format!("error parsing asymmetric key: {reason}"))
}

pub(crate) fn curve(key_type: KeyType) -> &'static EcdsaSigningAlgorithm {
    match key_type {
        KeyType::EcdsaP384 => &signature::ECDSA_P384_SHA384_ASN1_SIGNING,
        KeyType::EcdsaP521 => &signature::ECDSA_P521_SHA512_ASN1_SIGNING,
        KeyType::EcdsaSecp256k1 => &signature::ECDSA_P256K1_SHA256_ASN1_SIGNING,
        _ => &signature::ECDSA_P256_SHA256_ASN1_SIGNING,
    }
}

fn parameter_set(key_type: KeyType) -> &'static PqdsaSigningAlgorithm {
    match key_type {
        KeyType::MlDsa44 => &signature::ML_DSA_44_SIGNING,
        KeyType::MlDsa65 => &signature::ML_DSA_65_SIGNING,
        _ => &signature::ML_DSA_87_SIGNING,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ed25519_key_of_nss_is_parsed() {
        let head = b"\x30\x42\x02\x01\x00\x30\x14\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
            \x06\x09\x2b\x06\x01\x04\x01\xda\x47\x0f\x01\x04\x27\x30\x25\x02\x01\x01\x04\x20";
        let parsed = PrivateKey::parse(KeyType::Ed25519, &[&head[..], &[7; 32]].concat()).unwrap();
        assert_eq!(
            parsed.public_key(),
            PrivateKey::from_seed(KeyType::Ed25519, &[7; 32]).unwrap().public_key()
        );
    }
}
