//! The signatures of tokens (RFC 7515).
//!
//! Keys come only from the configuration or the provider. The headers `jwk`, `jku`, `x5u` and `x5c`
//! of a token are never read.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::Value;
use zeroize::Zeroizing;

use super::{Refusal, claims::Claims};
use crate::{
    framework::jws::{Key, is_supported},
    logical::json,
};

/// The header is parsed before the signature is checked. It can have a chain of certificates.
const MAX_HEADER_BYTES: usize = 32 << 10;

/// Whether a text is a public key or a certificate in PEM that can verify tokens.
pub fn is_public_key(pem: &str) -> bool {
    Key::from_pem(pem).is_some()
}

/// Whether one of these keys in PEM has signed a token.
pub fn is_signed_by(token: &str, pems: &[String]) -> bool {
    let keys: Vec<_> = pems.iter().filter_map(|pem| Key::from_pem(pem)).collect();
    SignedToken::parse(token, &[]).is_ok_and(|token| token.verify(&keys).is_some())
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
            // Vault checks the signature first, so its clients expect either of these two texts.
            let message = "error verifying token signature: no known key successfully validated the token signature: \
                           invalid algorithm (alg) header parameter: token signed with unexpected algorithm";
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
        let mut keys = keys.iter().filter(|key| key.fits_id(self.key_id.as_deref()));
        let is_signed =
            keys.any(|key| key.verifies(&self.algorithm, self.signed.as_bytes(), &self.signature));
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
