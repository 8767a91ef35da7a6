//! Signatures of JSON Web Tokens, and public keys as JSON Web Keys (RFC 7515, 7517, 7518 and 8037).

use base64::Engine;
use bincode::{Decode, Encode};
use pkcs8::der::{Decode as _, asn1::UintRef};
use serde_json::{Value, json};

use crate::{
    Error, HashAlgorithm, Key, KeyOptions, KeyType, Marshaling, RsaScheme, SignOptions, StoredVersion,
    Version, Versioned, encoding::BASE64_URL, format_id, sign, verify, version::Material,
};

/// The algorithm of a JSON Web Token. Records contain the position of a variant: add new ones last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum JwtAlgorithm {
    /// RSASSA-PKCS1-v1_5 with SHA-256.
    Rs256,
    /// RSASSA-PKCS1-v1_5 with SHA-384.
    Rs384,
    /// RSASSA-PKCS1-v1_5 with SHA-512.
    Rs512,
    /// ECDSA on P-256 with SHA-256.
    Es256,
    /// ECDSA on P-384 with SHA-384.
    Es384,
    /// ECDSA on P-521 with SHA-512.
    Es512,
    /// Ed25519.
    EdDsa,
}

impl JwtAlgorithm {
    /// All algorithms.
    pub const ALL: [Self; 7] =
        [Self::Rs256, Self::Rs384, Self::Rs512, Self::Es256, Self::Es384, Self::Es512, Self::EdDsa];

    /// The value of the header `alg`.
    pub fn name(self) -> &'static str {
        self.parts().0
    }

    /// The type of the keys that are generated for it.
    pub fn key_type(self) -> KeyType {
        self.parts().1
    }

    fn parts(self) -> (&'static str, KeyType, HashAlgorithm) {
        match self {
            Self::Rs256 => ("RS256", KeyType::Rsa2048, HashAlgorithm::Sha256),
            Self::Rs384 => ("RS384", KeyType::Rsa2048, HashAlgorithm::Sha384),
            Self::Rs512 => ("RS512", KeyType::Rsa2048, HashAlgorithm::Sha512),
            Self::Es256 => ("ES256", KeyType::EcdsaP256, HashAlgorithm::Sha256),
            Self::Es384 => ("ES384", KeyType::EcdsaP384, HashAlgorithm::Sha384),
            Self::Es512 => ("ES512", KeyType::EcdsaP521, HashAlgorithm::Sha512),
            Self::EdDsa => ("EdDSA", KeyType::Ed25519, HashAlgorithm::default()),
        }
    }

    /// Returns a token in the compact form. Its header `kid` is the id of the version.
    pub fn sign(self, version: &Version, claims: &Value) -> Result<String, Error> {
        let header = json!({ "alg": self.name(), "kid": format_id(&version.stored().id) });
        let mut token = [&header, claims].map(|part| BASE64_URL.encode(part.to_string())).join(".");
        let (key, options) = self.settings()?;
        let signed = sign(&key, 1, version, token.as_bytes(), &options)?;
        token.push('.');
        token.push_str(Versioned::signature(&signed.signature)?.body);
        Ok(token)
    }

    /// Whether `version` has signed a token in the compact form with this algorithm.
    pub fn has_signed(self, version: &Version, token: &str) -> bool {
        let Some((input, signature)) = token.rsplit_once('.') else { return false };
        let signature = format!("vault:v1:{signature}");
        let verified = self.settings().and_then(|(key, options)| {
            verify(&key, version, input.as_bytes(), &Versioned::signature(&signature)?, &options)
        });
        matches!(verified, Ok(true))
    }

    /// Returns the public key of a version as a JSON Web Key.
    pub fn jwk(self, version: &StoredVersion) -> Result<Value, Error> {
        let (bytes, text) = (version.public_key()?.bytes, |bytes: &[u8]| BASE64_URL.encode(bytes));
        let point = |curve: &str| {
            let (x, y) = bytes[1..].split_at(bytes.len() / 2);
            json!({ "kty": "EC", "crv": curve, "x": text(x), "y": text(y) })
        };
        let mut jwk = match self {
            Self::Rs256 | Self::Rs384 | Self::Rs512 => {
                let [n, e] =
                    <[UintRef<'_>; 2]>::from_der(bytes).map_err(Error::failed_to("read the public key"))?;
                json!({ "kty": "RSA", "n": text(n.as_bytes()), "e": text(e.as_bytes()) })
            }
            Self::Es256 => point("P-256"),
            Self::Es384 => point("P-384"),
            Self::Es512 => point("P-521"),
            Self::EdDsa => json!({ "kty": "OKP", "crv": "Ed25519", "x": text(bytes) }),
        };
        jwk["use"] = "sig".into();
        jwk["alg"] = self.name().into();
        jwk["kid"] = format_id(&version.id).into();
        Ok(jwk)
    }

    fn settings(self) -> Result<(Key, SignOptions<'static>), Error> {
        let (name, key_type, hash) = self.parts();
        let key = Key::new(name, KeyOptions { key_type, ..KeyOptions::default() }, 0)?;
        let (scheme, marshaling) = (RsaScheme::Pkcs1v15, Marshaling::Jws);
        Ok((key, SignOptions { hash, scheme, marshaling, ..SignOptions::default() }))
    }
}

impl StoredVersion {
    /// Returns this version without its secrets. It only verifies or encrypts.
    #[must_use]
    pub fn without_secrets(self) -> Self {
        Self { material: Material::Missing, hmac_key: None, ..self }
    }
}
