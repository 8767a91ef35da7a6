//! Certificates (RFC 5280) and their requests (RFC 2986), without rules and without storage.
//!
//! `x509-parser` reads them, and `der` writes them. Names, keys and foreign extensions stay DER from
//! input to output, because verifiers compare their exact bytes.

mod certificate;
mod constraints;
pub mod der;
pub mod extension;
mod names;
mod public_key;
mod request;
mod template;
#[cfg(test)]
mod tests;

use keystead_keys::{SignatureAlgorithm, encode_pem};

pub use self::{
    certificate::Certificate,
    constraints::Subtrees,
    extension::Extension,
    names::{AltNames, Name, Subject, is_uri},
    public_key::PublicKey,
    request::Csr,
    template::{Issued, Template},
};
use crate::{framework::Signer, logical::ApiError};

/// Maximum length of a certificate or a request in DER.
const MAX_BYTES: usize = 64 << 10;

/// Returns a PEM block without a final line break.
pub fn pem(label: &str, der: &[u8]) -> String {
    encode_pem(label, der).trim_end().to_owned()
}

/// Signs the content of a certificate, a request or a CRL, and returns the whole of it.
pub fn sign(content: &[u8], algorithm: SignatureAlgorithm, signer: &Signer) -> Result<Vec<u8>, ApiError> {
    let signature = der::bit_string(&signer.sign(algorithm, content)?);
    Ok(der::sequence([content, algorithm.identifier(), &signature]))
}

/// Formats bytes like `0a:1b`.
pub fn colon_hex(bytes: &[u8]) -> String {
    let digits = hex::encode(bytes);
    (0..bytes.len()).map(|index| &digits[2 * index..][..2]).collect::<Vec<_>>().join(":")
}

/// Formats a serial number like `0a:1b`, without leading zero bytes.
pub fn format_serial(mut bytes: &[u8]) -> String {
    while let [0, _, ..] = bytes {
        bytes = &bytes[1..];
    }
    colon_hex(bytes)
}

/// Converts each spelling of a serial number to that of [`format_serial`].
pub fn normalize_serial(text: &str) -> Option<String> {
    let bytes = hex::decode(text.replace([':', '-'], "")).ok()?;
    (1..=64).contains(&bytes.len()).then(|| format_serial(&bytes))
}

/// Parses all of `der`. The error is a reason without any of the input.
fn parse_all<'a, T>(der: &'a [u8]) -> Result<T, String>
where
    T: x509_parser::prelude::FromDer<'a, x509_parser::error::X509Error>,
{
    if der.len() > MAX_BYTES {
        return Err(format!("it has more than {MAX_BYTES} bytes"));
    }
    match T::from_der(der) {
        Ok(([], parsed)) => Ok(parsed),
        Ok(_) => Err("it has trailing data".to_owned()),
        Err(_) => Err("its ASN.1 structure is malformed".to_owned()),
    }
}
