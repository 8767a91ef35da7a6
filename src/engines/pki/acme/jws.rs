//! Signed messages: JWS in the flattened JSON form (RFC 8555, section 6.2; RFC 7515).

use std::collections::BTreeMap;

use aws_lc_rs::hmac;
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bincode::{Decode, Encode};
use serde::{
    Deserialize,
    de::{DeserializeOwned, IgnoredAny},
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::problem::{Kind, Problem};
use crate::{
    framework::jws::{Key, is_supported},
    logical::json,
};

/// Maximum length of a member of a key: the modulus of 8192 bits.
const MAX_MEMBER_CHARS: usize = 1_400;

/// A message whose signature is not verified yet.
#[derive(Deserialize)]
#[serde(try_from = "Encoded")]
pub(super) struct Jws {
    pub header: Header,
    /// Empty in a request that only reads ("POST-as-GET").
    pub payload: Vec<u8>,
    /// The encoded header and payload, which the signature covers.
    signed: String,
    signature: Vec<u8>,
}

/// An unprotected header and several signatures are forbidden.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Encoded {
    protected: String,
    payload: String,
    signature: String,
}

/// The protected header.
#[derive(Deserialize)]
pub(super) struct Header {
    alg: String,
    pub url: String,
    pub nonce: Option<String>,
    pub kid: Option<String>,
    pub jwk: Option<Value>,
    crit: Option<IgnoredAny>,
}

impl TryFrom<Encoded> for Jws {
    type Error = String;

    fn try_from(encoded: Encoded) -> Result<Self, String> {
        let decode = |text: &str| decode(text).map_err(|problem| problem.detail);
        let header: Header =
            parse("header", &decode(&encoded.protected)?).map_err(|problem| problem.detail)?;
        if header.crit.is_some() {
            return Err("critical headers (crit) are not supported".to_owned());
        }
        if header.kid.is_some() == header.jwk.is_some() {
            return Err("the header must have either jwk or kid".to_owned());
        }
        Ok(Self {
            header,
            payload: decode(&encoded.payload)?,
            signed: format!("{}.{}", encoded.protected, encoded.payload),
            signature: decode(&encoded.signature)?,
        })
    }
}

impl Jws {
    /// Parses the payload.
    pub fn fields<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        parse("payload", &self.payload)
    }

    /// Checks that `key` has signed the message.
    pub fn verify(&self, key: &AccountKey) -> Result<(), Problem> {
        if !is_supported(&self.header.alg) {
            return Kind::BadSignatureAlgorithm.fail("the algorithm of the signature is not supported");
        }
        if !self.is_signed_by(&Key::from_jwk(&parse("key", key.0.as_bytes())?).ok_or_else(unsupported_key)?) {
            return Kind::Malformed.fail("the signature is invalid");
        }
        Ok(())
    }

    /// Returns the key in the header, if it has signed the message.
    pub fn verify_with_own_key(&self) -> Result<AccountKey, Problem> {
        let Some(jwk) = &self.header.jwk else { return Kind::Malformed.fail("the header must have jwk") };
        let key = AccountKey::new(jwk)?;
        self.verify(&key).map(|()| key)
    }

    /// Whether the key with this `SubjectPublicKeyInfo` has signed the message.
    pub fn is_signed_by_der(&self, der: &[u8]) -> bool {
        Key::from_der(der).is_some_and(|key| self.is_signed_by(&key))
    }

    fn is_signed_by(&self, key: &Key) -> bool {
        key.verifies(&self.header.alg, self.signed.as_bytes(), &self.signature)
    }

    /// Whether the signature is an HMAC with this key.
    pub fn has_mac_of(&self, key: &[u8]) -> bool {
        let algorithm = match self.header.alg.as_str() {
            "HS256" => hmac::HMAC_SHA256,
            "HS384" => hmac::HMAC_SHA384,
            "HS512" => hmac::HMAC_SHA512,
            _ => return false,
        };
        hmac::verify(&hmac::Key::new(algorithm, key), self.signed.as_bytes(), &self.signature).is_ok()
    }
}

/// The public key of an account, as a JWK in the canonical form of RFC 7638.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct AccountKey(String);

impl AccountKey {
    pub fn new(jwk: &Value) -> Result<Self, Problem> {
        let names: &[&str] = match jwk["kty"].as_str() {
            Some("RSA") => &["e", "kty", "n"],
            Some("EC") => &["crv", "kty", "x", "y"],
            Some("OKP") => &["crv", "kty", "x"],
            _ => return Err(unsupported_key()),
        };
        let member = |name: &str| jwk[name].as_str().filter(|text| text.len() <= MAX_MEMBER_CHARS);
        let members: Option<BTreeMap<_, _>> = names.iter().map(|name| Some((name, member(name)?))).collect();
        let is_weak = member("n").is_some_and(|modulus| modulus.len() * 6 < 2_048);
        Ok(Self(json!(members.filter(|_| !is_weak).ok_or_else(unsupported_key)?).to_string()))
    }

    pub fn thumbprint(&self) -> String {
        digest(&self.0)
    }
}

fn unsupported_key() -> Problem {
    Kind::BadPublicKey.because("the key must be RSA with 2048 to 8192 bits, P-256, P-384, P-521 or Ed25519")
}

/// Parses JSON from a client. `what` names it in the error.
pub(super) fn parse<T: DeserializeOwned>(what: &str, text: &[u8]) -> Result<T, Problem> {
    let Ok(object @ Value::Object(_)) = json::parse(text) else {
        return Kind::Malformed.fail(format!("the {what} is not a JSON object"));
    };
    serde_json::from_value(object).or_else(|error| Kind::Malformed.fail(format!("invalid {what}: {error}")))
}

/// Decodes base64url.
pub(super) fn decode(text: &str) -> Result<Vec<u8>, Problem> {
    URL_SAFE_NO_PAD.decode(text).or_else(|_| Kind::Malformed.fail("a value is not base64url without padding"))
}

/// Encodes in base64url.
pub(super) fn encode(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Returns the SHA-256 digest of a text in base64url.
pub(super) fn digest(text: &str) -> String {
    encode(Sha256::digest(text))
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
    use keystead_fuzz::{Bounds, check};

    use super::*;

    const BOUNDS: Bounds = Bounds { base_bytes: 64 << 10, bytes_per_byte: 256 };

    fn key() -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap()
    }

    fn header() -> Vec<u8> {
        let jwk = json!({ "kty": "OKP", "crv": "Ed25519", "x": encode(key().public_key()) });
        json!({ "alg": "EdDSA", "url": "u", "nonce": "n", "jwk": jwk }).to_string().into_bytes()
    }

    /// Returns a message whose signature is that for the original header.
    fn message(sent_header: &[u8]) -> Vec<u8> {
        let signature = encode(key().sign(format!("{}.e30", encode(header())).as_bytes()));
        json!({ "protected": encode(sent_header), "payload": "e30", "signature": signature })
            .to_string()
            .into()
    }

    fn verified(message: &[u8]) -> Option<Jws> {
        parse("request", message).ok().filter(|jws: &Jws| jws.verify_with_own_key().is_ok())
    }

    #[test]
    fn thumbprint_is_that_of_rfc_8037() {
        let x = "11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo";
        let key = AccountKey::new(&json!({ "x": x, "kty": "OKP", "use": "sig", "crv": "Ed25519" })).unwrap();
        assert_eq!(key.thumbprint(), "kPrK_qmxVWaYVA9wwBF6Iuo3vVzz7TxHCTwXBygrS4k");
    }

    #[test]
    fn fuzz_acme_messages() {
        check!(vec![message(&header())], BOUNDS, |input: &[u8]| {
            assert!(verified(input).is_none_or(|jws| jws.signed == format!("{}.e30", encode(header()))));
        });
    }

    #[test]
    fn fuzz_acme_headers() {
        check!(vec![header()], BOUNDS, |input: &[u8]| {
            assert_eq!(verified(&message(input)).is_some(), input == header());
        });
    }
}
