//! The Basic Encoding Rules of ASN.1, as far as LDAP uses them (RFC 4511, section 5.1).

use zeroize::Zeroizing;

pub const BOOLEAN: u8 = 0x01;
pub const INTEGER: u8 = 0x02;
pub const OCTETS: u8 = 0x04;
pub const ENUMERATED: u8 = 0x0a;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;

/// An encoded element. It is wiped, because it can have a password.
pub type Element = Zeroizing<Vec<u8>>;

/// The bytes are not the expected element.
#[derive(Debug, PartialEq, Eq)]
pub struct Malformed;

/// Encodes an element whose content is the concatenation of `parts`.
pub fn element(tag: u8, parts: &[&[u8]]) -> Element {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let digits = length.to_be_bytes();
    let digits = &digits[length.leading_zeros() as usize / 8..];
    let mut bytes = Zeroizing::new(Vec::with_capacity(2 + digits.len() + length));
    bytes.push(tag);
    if length < 0x80 {
        bytes.push(length as u8);
    } else {
        bytes.push(0x80 | digits.len() as u8);
        bytes.extend_from_slice(digits);
    }
    for part in parts {
        bytes.extend_from_slice(part);
    }
    bytes
}

/// Encodes a text as an octet string.
pub fn text(text: &str) -> Element {
    element(OCTETS, &[text.as_bytes()])
}

/// Encodes an integer or an enumerated value.
pub fn number(tag: u8, value: u32) -> Element {
    let value = u64::from(value);
    // The first bit is the sign, so one leading zero stays.
    element(tag, &[&value.to_be_bytes()[(value.leading_zeros() as usize - 1) / 8..]])
}

/// Returns the number of length bytes that follow the first length byte, `first`.
pub fn more_length_bytes(first: u8) -> Result<usize, Malformed> {
    match first {
        0..=0x7f => Ok(0),
        0x81..=0x84 => Ok(usize::from(first - 0x80)),
        _ => Err(Malformed),
    }
}

/// Decodes a length from its first byte and the others.
pub fn length(first: u8, more: &[u8]) -> usize {
    match more {
        [] => usize::from(first),
        _ => more.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)),
    }
}

/// Reads a series of elements. It does not recurse, so deep nesting does no harm.
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Whether all elements were read.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the tag and the content of the next element.
    pub fn any(&mut self) -> Result<(u8, &'a [u8]), Malformed> {
        let (&[tag, first], rest) = self.0.split_first_chunk::<2>().ok_or(Malformed)?;
        let (more, rest) = rest.split_at_checked(more_length_bytes(first)?).ok_or(Malformed)?;
        let (content, rest) = rest.split_at_checked(length(first, more)).ok_or(Malformed)?;
        self.0 = rest;
        Ok((tag, content))
    }

    /// Returns the content of the next element, which must have the tag `expected`.
    pub fn take(&mut self, expected: u8) -> Result<&'a [u8], Malformed> {
        let (found, content) = self.any()?;
        if found == expected { Ok(content) } else { Err(Malformed) }
    }

    /// Reads an octet string that is UTF-8.
    pub fn text(&mut self) -> Result<&'a str, Malformed> {
        std::str::from_utf8(self.take(OCTETS)?).map_err(|_| Malformed)
    }

    /// Reads an integer or an enumerated value that is not negative.
    pub fn number(&mut self, tag: u8) -> Result<u32, Malformed> {
        match self.take(tag)? {
            bytes @ [0..=0x7f, ..] if bytes.len() <= 4 => {
                Ok(bytes.iter().fold(0, |value, byte| value << 8 | u32::from(*byte)))
            }
            _ => Err(Malformed),
        }
    }
}
