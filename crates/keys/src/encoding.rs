//! Buffers for secrets, random bytes, and the text forms of bytes: base64, PEM and UUID.

use base64::{
    DecodeError, DecodeSliceError, Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use zeroize::Zeroizing;

use crate::Error;

/// Bytes that are wiped when they are dropped. Do not let them grow: that leaves a copy.
pub type Secret = Zeroizing<Vec<u8>>;

/// Text that is wiped when it is dropped.
pub type SecretText = Zeroizing<String>;

/// Base64 settings that accept any value in the unused bits of the last character, as Go does.
const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
pub(crate) const BASE64: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
pub(crate) const BASE64_URL: GeneralPurpose = GeneralPurpose::new(
    &alphabet::URL_SAFE,
    LENIENT.with_encode_padding(false).with_decode_padding_mode(DecodePaddingMode::RequireNone),
);

const PEM_LINE_BYTES: usize = 48;

/// Decodes base64 as Vault does: padding is required, and line breaks are ignored.
pub fn decode_base64(text: &str) -> Result<Secret, Error> {
    let decode = |text: &[u8]| {
        let mut bytes = zeroes(base64::decoded_len_estimate(text.len()));
        let length = BASE64.decode_slice(text, &mut bytes).map_err(|error| {
            let position = match error {
                DecodeSliceError::DecodeError(DecodeError::InvalidByte(position, _)) => position,
                _ => text.len() / 4 * 4,
            };
            Error::Invalid(format!("illegal base64 data at input byte {position}"))
        })?;
        bytes.truncate(length);
        Ok(bytes)
    };
    decode(text.as_bytes()).or_else(|_| {
        let mut joined = Secret::new(text.as_bytes().to_vec());
        joined.retain(|byte| !matches!(byte, b'\r' | b'\n'));
        decode(&joined)
    })
}

/// Returns a random UUID (RFC 9562, version 4).
pub fn random_id() -> [u8; 16] {
    let mut id = [0; 16];
    fill_random(&mut id);
    id[6] = id[6] & 0x0f | 0x40;
    id[8] = id[8] & 0x3f | 0x80;
    id
}

/// Returns an id in the text form of a UUID.
pub fn format_id(id: &[u8; 16]) -> String {
    [&id[..4], &id[4..6], &id[6..8], &id[8..10], &id[10..]].map(hex::encode).join("-")
}

/// Parses the text that [`format_id`] returns. Upper case is refused, so an id has one spelling.
pub fn parse_id(text: &str) -> Option<[u8; 16]> {
    let mut id = [0; 16];
    (text.len() == 36).then(|| hex::decode_to_slice(text.replace('-', ""), &mut id))?.ok()?;
    (format_id(&id) == text).then_some(id)
}

pub(crate) fn zeroes(length: usize) -> Secret {
    Secret::new(vec![0; length])
}

pub(crate) fn fill_random(bytes: &mut [u8]) {
    aws_lc_rs::rand::fill(bytes).expect("AWS-LC ends the process if it has no random numbers");
}

pub(crate) fn random_secret(length: usize) -> Secret {
    let mut secret = zeroes(length);
    fill_random(&mut secret);
    secret
}

/// Returns a big-endian number with leading zeroes, or `None` if it is longer than `length`.
pub(crate) fn left_pad(number: &[u8], length: usize) -> Option<Secret> {
    let mut padded = zeroes(length);
    padded[length.checked_sub(number.len())?..].copy_from_slice(number);
    Some(padded)
}

/// Returns a PEM block (RFC 7468) that ends with a line break.
pub fn encode_pem(label: &str, der: &[u8]) -> SecretText {
    let mut pem = SecretText::new(String::with_capacity(2 * (der.len() + label.len()) + 64));
    pem.extend(["-----BEGIN ", label, "-----\n"]);
    for line in der.chunks(PEM_LINE_BYTES) {
        BASE64.encode_string(line, &mut pem);
        pem.push('\n');
    }
    pem.extend(["-----END ", label, "-----\n"]);
    pem
}

/// Returns the label and the content of each PEM block, or `None` if one is malformed.
///
/// Text between the blocks is ignored, and lines can have any length.
pub fn decode_pem(text: &str) -> Option<Vec<(&str, Secret)>> {
    let blocks = text.split("-----BEGIN ").skip(1).map(|block| {
        let (label, rest) = block.split_once("-----")?;
        let (content, end) = rest.split_once("-----END ")?;
        end.strip_prefix(label)?.strip_prefix("-----")?;
        Some((label, decode_base64(content.trim()).ok()?))
    });
    blocks.collect()
}
