//! Public keys, and the signatures of tokens (RFC 7515, RFC 7517, RFC 7518, RFC 8037).
//!
//! Keys come only from the configuration or the provider. The headers `jwk`, `jku`, `x5u` and `x5c`
//! of a token are never read. There are no symmetric algorithms, so a public key cannot be misused as
//! a shared secret.

use aws_lc_rs::{
    encoding::AsDer,
    signature::{self, ParsedPublicKey, RsaPublicKeyComponents, VerificationAlgorithm},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Map, Value};
use zeroize::Zeroizing;

use super::{Refusal, claims::Claims};
use crate::logical::json;

/// Maximum number of keys that are read from one key set.
const MAX_KEYS: usize = 100;
/// The header is parsed before the signature is checked. It can have a chain of certificates.
const MAX_HEADER_BYTES: usize = 32 << 10;

/// The supported algorithms: the name in a token, the type of its keys, and the implementation.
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

/// Whether tokens can be signed with the algorithm of this name.
pub(super) fn is_supported(algorithm: &str) -> bool {
    algorithms().iter().any(|(name, ..)| *name == algorithm)
}

/// Whether a text is a public key or a certificate in PEM that can verify tokens.
pub fn is_public_key(pem: &str) -> bool {
    Key::from_pem(pem).is_some()
}

/// Whether one of these keys in PEM has signed a token.
pub fn is_signed_by(token: &str, pems: &[String]) -> bool {
    let keys: Vec<_> = pems.iter().filter_map(|pem| Key::from_pem(pem)).collect();
    SignedToken::parse(token, &[]).is_ok_and(|token| token.verify(&keys).is_some())
}

/// A public key, parsed for each algorithm that it can be used with.
pub(super) struct Key {
    id: Option<String>,
    verifiers: Vec<(&'static str, ParsedPublicKey)>,
}

impl Key {
    /// Reads a public key or a certificate in PEM.
    pub fn from_pem(text: &str) -> Option<Self> {
        let (_, pem) = x509_parser::pem::parse_x509_pem(text.trim().as_bytes()).ok()?;
        match pem.label.as_str() {
            "CERTIFICATE" => Self::new(None, pem.parse_x509().ok()?.public_key().raw, |_, _| true),
            _ => Self::new(None, &pem.contents, |_, _| true),
        }
    }

    /// Reads the signing keys of a JSON Web Key Set. Keys of other kinds are left out.
    pub fn from_jwks(set: &Map<String, Value>) -> Option<Vec<Self>> {
        Some(set.get("keys")?.as_array()?.iter().filter_map(Self::from_jwk).take(MAX_KEYS).collect())
    }

    fn from_jwk(jwk: &Value) -> Option<Self> {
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

/// A token whose signature is not verified yet. Only [`verify`](Self::verify) returns its claims.
pub(super) struct SignedToken {
    algorithm: String,
    key_id: Option<String>,
    /// The encoded header and payload, which the signature covers.
    signed: String,
    payload: Vec<u8>,
    signature: Zeroizing<Vec<u8>>,
}

impl SignedToken {
    /// Splits a token in the compact form. `allowed` are the allowed algorithms; empty for all.
    pub fn parse(text: &str, allowed: &[String]) -> Result<Self, Refusal> {
        let (token, header) = Self::split(text.trim()).ok_or_else(|| {
            Refusal::new(
                "format",
                "error verifying token signature: a JWT must have three parts in base64url",
            )
        })?;
        if !is_supported(&token.algorithm) || !(allowed.is_empty() || allowed.contains(&token.algorithm)) {
            let message = "invalid algorithm (alg) header parameter: token signed with unexpected algorithm";
            let detail = format!("the token has {:?}", token.algorithm);
            return Err(Refusal::new("jwt_supported_algs", message).with_detail(detail));
        }
        if header.get("crit").is_some() {
            return Err(Refusal::new(
                "format",
                "the token has critical headers (crit), which are not supported",
            ));
        }
        Ok(token)
    }

    fn split(text: &str) -> Option<(Self, Value)> {
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part).ok();
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, payload) = signed.split_once('.')?;
        let header = json::parse(&decode(header).filter(|json| json.len() <= MAX_HEADER_BYTES)?).ok()?;
        let token = Self {
            algorithm: header["alg"].as_str()?.to_owned(),
            key_id: header["kid"].as_str().filter(|id| !id.is_empty()).map(str::to_owned),
            signed: signed.to_owned(),
            payload: decode(payload)?,
            signature: Zeroizing::new(decode(signature)?),
        };
        Some((token, header))
    }

    /// Returns the claims if one of the keys has signed the token.
    pub fn verify(&self, keys: &[Key]) -> Option<Claims> {
        let has_id = |key: &&Key| key.id.is_none() || self.key_id.is_none() || key.id == self.key_id;
        let is_signed = keys.iter().filter(has_id).flat_map(|key| &key.verifiers).any(|(name, key)| {
            *name == self.algorithm && key.verify_sig(self.signed.as_bytes(), &self.signature).is_ok()
        });
        match is_signed.then(|| json::parse(&self.payload)) {
            Some(Ok(claims @ Value::Object(_))) => Some(Claims(claims)),
            _ => None,
        }
    }

    /// Returns the refusal for a token that no key verifies.
    pub fn unknown_signer(&self) -> Refusal {
        let message =
            "error verifying token signature: no known key successfully validated the token signature";
        let key_id = self.key_id.as_deref().unwrap_or_default();
        Refusal::new("signature", message).with_detail(format!("alg {}, kid {key_id:?}", self.algorithm))
    }
}

#[cfg(test)]
mod tests {
    use keystead_fuzz::{Bounds, check};

    use super::*;

    const PUBLIC_KEY: &str = "6_5dLN_3afjwfNoQaBF0m6umiGvZiOXKmLBetFIV3Gc";
    const TOKEN: &str = "eyJhbGciOiJFZERTQSJ9.eyJzdWIiOiJhIn0.\
        43n45I4Hd3rK0BE5U1Btoy-Icpq29ZZrtzVHk3D66-NoeVM0ha-cJQtXpiOaW0P37QrR-R68nBlj01rxAhoIBQ";

    #[test]
    fn fuzz_jwts() {
        let bounds = Bounds { base_bytes: 64 << 10, bytes_per_byte: 256 };
        check!(vec![TOKEN.as_bytes().to_vec()], bounds, |input: &[u8]| {
            let Ok(text) = std::str::from_utf8(input) else { return };
            let jwk = serde_json::json!({ "kty": "OKP", "crv": "Ed25519", "x": PUBLIC_KEY });
            let keys = [Key::from_jwk(&jwk).unwrap()];
            let claims = SignedToken::parse(text, &[]).ok().and_then(|token| token.verify(&keys));
            // Only the token that was signed is accepted, and it has one spelling.
            assert_eq!(claims.is_some(), text.trim() == TOKEN);
        });
    }
}
