//! Short forms for the encoders of the crate `der`, to compose values from parts that are DER already.

use std::time::Duration;

pub use x509_cert::der::Tag;
use x509_cert::der::{
    DateTime, Encode, TagNumber,
    asn1::{AnyRef, GeneralizedTime, UtcTime},
};
use x509_parser::asn1_rs::Oid;

const SHORT: &str = "values are shorter than the 256 MiB that `der` encodes";

/// Encodes a value.
pub fn encode(value: &impl Encode) -> Vec<u8> {
    value.to_der().expect(SHORT)
}

/// Returns the tag, the length and the content of a value.
pub fn tlv(tag: Tag, content: &[u8]) -> Vec<u8> {
    encode(&AnyRef::new(tag, content).expect(SHORT))
}

/// Returns a `SEQUENCE` of encoded values. An empty part stands for an absent value.
pub fn sequence(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut content = Vec::new();
    parts.into_iter().for_each(|part| content.extend_from_slice(part.as_ref()));
    tlv(Tag::Sequence, &content)
}

/// Returns encoded values inside of the tag `[number]`.
pub fn constructed(number: u8, content: &[u8]) -> Vec<u8> {
    tlv(TagNumber::new(number).context_specific(true), content)
}

/// Returns a string with the implicit tag `[number]`.
pub fn primitive(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    tlv(TagNumber::new(number).context_specific(false), content.as_ref())
}

/// Returns a `BIT STRING` of whole bytes.
pub fn bit_string(bytes: &[u8]) -> Vec<u8> {
    tlv(Tag::BitString, &[&[0], bytes].concat())
}

/// Returns a `Time` (RFC 5280, section 4.1.2.5), limited to the years from 1970 to 9999.
pub fn time(unix_s: i64) -> Vec<u8> {
    let since_1970 = Duration::from_secs(unix_s.max(0).unsigned_abs());
    let time = DateTime::from_unix_duration(since_1970).unwrap_or(DateTime::INFINITY);
    match UtcTime::from_date_time(time) {
        Ok(before_2050) => encode(&before_2050),
        Err(_) => encode(&GeneralizedTime::from_date_time(time)),
    }
}

/// Returns the `OBJECT IDENTIFIER` of a text like `1.2.3`.
pub fn oid(text: &str) -> Option<Vec<u8>> {
    let arcs: Vec<u64> = text.split('.').map(|arc| arc.parse().ok()).collect::<Option<_>>()?;
    // X.690, section 8.19.4. The libraries refuse a second number above 39, as in `2.999`.
    let first = match arcs[..] {
        [first @ 0..=2, second, ..] if first == 2 || second < 40 => second.checked_add(40 * first)?,
        _ => return None,
    };
    let encoded = Oid::from_relative(&[&[first], &arcs[2..]].concat()).ok()?;
    Some(tlv(Tag::ObjectIdentifier, encoded.as_bytes()))
}
