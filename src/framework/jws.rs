//! Public keys that verify JSON Web Signatures, for JWTs and ACME (RFC 7517, RFC 7518, RFC 8037).
//!
//! There are no symmetric algorithms, so a public key cannot be misused as a shared secret.

use aws_lc_rs::{
    encoding::AsDer,
    signature::{self, ParsedPublicKey, RsaPublicKeyComponents, VerificationAlgorithm},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};

/// Maximum number of keys that are read from one key set.
const MAX_KEYS: usize = 100;

/// The supported algorithms: the name in a header, the type of its keys, and the implementation.
fn algorithms() -> [(&'static str, &'static str, &'static dyn VerificationAlgorithm); 10] {
    [
        ("RS256", "RSA", &signature::RSA_PKCS1_2048_8192_SHA256),
        ("RS384", "RSA", &signature::RSA_PKCS1_2048_8192_SHA384),
        ("RS512", "RSA", &signature::RSA_PKCS1_2048_8192_SHA512),
        ("PS256", "RSA", &signature::RSA_PSS_2048_8192_SHA256),
        ("PS384", "RSA", &signature::RSA_PSS_2048_8192_SHA384),
        ("PS512", "RSA", &signature::RSA_PSS_2048_8192_SHA512),
        ("ES256", "P-256", &signature::ECDSA_P256_SHA256_FIXED),
        ("ES384", "P-384", &signature::ECDSA_P384_SHA384_FIXED),
        ("ES512", "P-521", &signature::ECDSA_P521_SHA512_FIXED),
        ("EdDSA", "Ed25519", &signature::ED25519),
    ]
}

/// Returns the names of the supported algorithms.
pub fn algorithm_names() -> [&'static str; 10] {
    algorithms().map(|(name, ..)| name)
}

/// Whether the algorithm of this name is supported.
pub fn is_supported(algorithm: &str) -> bool {
    algorithm_names().contains(&algorithm)
}

/// A public key, parsed for each algorithm that it can be used with.
pub struct Key {
    id: Option<String>,
    verifiers: Vec<(&'static str, ParsedPublicKey)>,
}

impl Key {
    /// Reads a public key or a certificate in PEM.
    pub fn from_pem(text: &str) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.trim().as_bytes()).ok()?;
        match pem.label.as_str() {
            "CERTIFICATE" => Self::from_der(pem.parse_x509().ok()?.public_key().raw),
            _ => Self::from_der(&pem.contents),
        }
    }

    /// Reads a `SubjectPublicKeyInfo` (RFC 5280).
    pub fn from_der(der: &[u8]) -> Option<Self> {
        Self::new(None, der, |_, _| true)
    }

    /// Reads the signing keys of a JSON Web Key Set. Keys of other kinds are left out.
    pub fn from_jwks(set: &Map<String, Value>) -> Option<Vec<Self>> {
        Some(set.get("keys")?.as_array()?.iter().filter_map(Self::from_jwk).take(MAX_KEYS).collect())
    }

    /// Reads a JSON Web Key. `None` if it cannot verify signatures.
    pub fn from_jwk(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk[name].as_str().filter(|text| !text.is_empty());
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(text(name)?.trim_end_matches('=')).ok();
        // Some providers write a zero byte before a number.
        let number =
            |name: &str| Some(bytes(name)?.into_iter().skip_while(|byte| *byte == 0).collect::<Vec<_>>());
        if text("use").is_some_and(|usage| usage != "sig") {
            return None;
        }
        let (key_type, encoded) = match text("kty")? {
            "RSA" => {
                let der = RsaPublicKeyComponents { n: number("n")?, e: number("e")? }.as_der().ok()?;
                ("RSA", der.as_ref().to_vec())
            }
            "EC" => (text("crv")?, [vec![4], bytes("x")?, bytes("y")?].concat()),
            "OKP" => (text("crv")?, bytes("x")?),
            _ => return None,
        };
        let only = text("alg").filter(|name| is_supported(name));
        Self::new(text("kid"), &encoded, |name, kind| {
            kind == key_type && only.is_none_or(|only| only == name)
        })
    }

    /// Whether the header `kid` can mean this key.
    pub fn fits_id(&self, id: Option<&str>) -> bool {
        self.id.is_none() || id.is_none() || self.id.as_deref() == id
    }

    /// Whether this key has signed `message` with the algorithm of this name.
    pub fn verifies(&self, algorithm: &str, message: &[u8], signature: &[u8]) -> bool {
        self.verifiers
            .iter()
            .any(|(name, key)| *name == algorithm && key.verify_sig(message, signature).is_ok())
    }

    /// `allows` gets the name and the key type of each algorithm. `None` if no algorithm fits.
    fn new(id: Option<&str>, encoded: &[u8], allows: impl Fn(&str, &str) -> bool) -> Option<Self> {
        let verifiers: Vec<_> = algorithms()
            .into_iter()
            .filter(|(name, key_type, _)| allows(name, key_type))
            .filter_map(|(name, _, algorithm)| Some((name, ParsedPublicKey::new(algorithm, encoded).ok()?)))
            .collect();
        (!verifiers.is_empty()).then(|| Self { id: id.map(str::to_owned), verifiers })
    }
}
