//! A key as MinIO KES keeps it in its key store.
//!
//! The current format is the base64 of a message in Protocol Buffers. Older releases wrote JSON, and
//! had no HMAC key.
//!
//! ```text
//! 1: { 1: key, 2: cipher (1 is AES, 2 is ChaCha20) }    2: { 1: HMAC key, 2: hash (1 is SHA-256) }
//! 3: { 1: seconds, 2: nanoseconds }                     4: identity of the creator
//! ```

use aws_lc_rs::constant_time::verify_slices_are_equal;
use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::Deserialize;
use zeroize::{ZeroizeOnDrop, Zeroizing};

use crate::{
    Error, KesCipher, Secret, SecretText, decode_base64, encoding::random_secret, kes, symmetric::hmac_sha256,
};

const SHA256: u64 = 1;

/// A key of KES. It encrypts and decrypts in the formats of KES.
pub struct KesKey {
    /// The cipher.
    pub cipher: KesCipher,
    /// The time of creation, if it is known.
    pub created_ms: Option<u64>,
    /// The identity of the creator, or an empty string.
    pub created_by: String,
    key: Zeroizing<[u8; 32]>,
    hmac_key: Option<Zeroizing<[u8; 32]>>,
}

impl ZeroizeOnDrop for KesKey {}

impl KesKey {
    /// Creates a key from 32 bytes, or at random. Its HMAC key is always random.
    pub fn new(cipher: KesCipher, key: Option<&[u8]>, now_ms: u64, created_by: &str) -> Result<Self, Error> {
        let invalid = || Error::invalid("a key of KES has 32 bytes");
        Ok(Self {
            cipher,
            created_ms: Some(now_ms),
            created_by: created_by.to_owned(),
            key: key_bytes(key.unwrap_or(&random_secret(32))).ok_or_else(invalid)?,
            hmac_key: key_bytes(&random_secret(32)),
        })
    }

    /// Parses a value of the key store, in any format.
    pub fn parse(stored: &str) -> Result<Self, Error> {
        let stored = stored.trim();
        let key = if stored.starts_with('{') { Self::from_json(stored) } else { Self::from_protobuf(stored) };
        key.ok_or_else(|| Error::invalid("the value is not a key in a format of KES"))
    }

    fn from_json(stored: &str) -> Option<Self> {
        #[derive(Deserialize)]
        struct Json<'a> {
            bytes: &'a str,
            algorithm: Option<&'a str>,
            created_at: Option<&'a str>,
            created_by: Option<String>,
        }
        let json: Json<'_> = serde_json::from_str(stored).ok()?;
        let created = json.created_at.and_then(|time| chrono::DateTime::parse_from_rfc3339(time).ok());
        Some(Self {
            cipher: match json.algorithm {
                None | Some("" | "undefined") => KesCipher::Aes256,
                Some(name) => KesCipher::parse(name.as_bytes())?,
            },
            created_ms: created.and_then(|time| time.timestamp_millis().try_into().ok()),
            created_by: json.created_by.unwrap_or_default(),
            key: key_bytes(&decode_base64(json.bytes).ok()?)?,
            hmac_key: None,
        })
    }

    fn from_protobuf(stored: &str) -> Option<Self> {
        let bytes = decode_base64(stored).ok()?;
        let message = Message::parse(&bytes)?;
        let [secret, mac, time] = [1, 2, 3].map(|number| Message::parse(message.bytes[number]));
        let (secret, mac, time) = (secret?, mac?, time?);
        // Times before 1970 are negative, which is huge without a sign.
        let created_ms =
            time.numbers[1].checked_mul(1_000).and_then(|ms| ms.checked_add(time.numbers[2] / 1_000_000));
        Some(Self {
            cipher: match secret.numbers[2] {
                1 => KesCipher::Aes256,
                2 => KesCipher::ChaCha20,
                _ => return None,
            },
            created_ms: created_ms.filter(|ms| *ms > 0),
            created_by: String::from_utf8_lossy(message.bytes[4]).into_owned(),
            key: key_bytes(secret.bytes[1])?,
            hmac_key: match (mac.bytes[1], mac.numbers[2]) {
                ([], _) => None,
                (key, SHA256) => Some(key_bytes(key)?),
                _ => return None,
            },
        })
    }

    /// Returns the value for the key store, in the current format.
    pub fn encode(&self) -> SecretText {
        // With this capacity the buffer never moves, which would leave a copy.
        let mut message = Secret::new(Vec::with_capacity(128 + self.created_by.len()));
        let cipher = if self.cipher == KesCipher::Aes256 { 1 } else { 2 };
        for (number, key, kind) in [(1, Some(&self.key), cipher), (2, self.hmac_key.as_ref(), SHA256)] {
            let Some(key) = key else { continue };
            let mut inner = Secret::new(Vec::with_capacity(40));
            put_bytes(&mut inner, 1, &key[..]);
            put_number(&mut inner, 2, kind);
            put_bytes(&mut message, number, &inner);
        }
        let (mut time, ms) = (Vec::new(), self.created_ms.unwrap_or_default());
        put_number(&mut time, 1, ms / 1_000);
        put_number(&mut time, 2, ms % 1_000 * 1_000_000);
        put_bytes(&mut message, 3, &time);
        put_bytes(&mut message, 4, self.created_by.as_bytes());
        SecretText::new(BASE64_STANDARD.encode(&message))
    }

    /// Encrypts in the current format of KES.
    pub fn encrypt(&self, plaintext: &[u8], context: &[u8]) -> Result<Vec<u8>, Error> {
        kes::seal(self.cipher.key_type(), &self.key[..], plaintext, context)
    }

    /// Decrypts a ciphertext in any format of KES. `None` if it is not authentic.
    pub fn decrypt(&self, ciphertext: &[u8], context: &[u8]) -> Option<Secret> {
        kes::open(self.cipher.key_type(), &self.key[..], ciphertext, context).ok()
    }

    /// Returns the HMAC-SHA256 of a message. `None` for an old key, which has no HMAC key.
    pub fn hmac(&self, message: &[u8]) -> Option<Secret> {
        self.expose_hmac_key().map(|key| hmac_sha256(key, &[message]))
    }

    /// Whether the key and the HMAC key are those of `other`. Compares in constant time.
    pub fn has_same_material(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|key| key.expose_hmac_key().unwrap_or_default());
        verify_slices_are_equal(self.expose_key(), other.expose_key())
            .and(verify_slices_are_equal(own, others))
            .is_ok()
    }

    /// Returns the 32 bytes of the key.
    pub fn expose_key(&self) -> &[u8] {
        &self.key[..]
    }

    /// Returns the 32 bytes of the HMAC key.
    pub fn expose_hmac_key(&self) -> Option<&[u8]> {
        self.hmac_key.as_ref().map(|key| &key[..])
    }
}

fn key_bytes(bytes: &[u8]) -> Option<Zeroizing<[u8; 32]>> {
    bytes.try_into().ok().map(Zeroizing::new)
}

/// The fields 1 to 4 of a message in Protocol Buffers, by number. A missing one is zero or empty.
#[derive(Default)]
struct Message<'a> {
    numbers: [u64; 5],
    bytes: [&'a [u8]; 5],
}

impl<'a> Message<'a> {
    /// `None` if the message is damaged or has a field that no format of KES has.
    fn parse(mut rest: &'a [u8]) -> Option<Self> {
        let mut message = Self::default();
        while !rest.is_empty() {
            let (head, value) = (take_varint(&mut rest)?, take_varint(&mut rest)?);
            let number = usize::try_from(head >> 3).ok()?;
            match head & 7 {
                0 => *message.numbers.get_mut(number)? = value,
                2 => *message.bytes.get_mut(number)? = rest.split_off(..usize::try_from(value).ok()?)?,
                _ => return None,
            }
        }
        Some(message)
    }
}

fn take_varint(rest: &mut &[u8]) -> Option<u64> {
    let last = rest.iter().take(10).position(|byte| *byte < 0x80)?;
    Some(rest.split_off(..=last)?.iter().rev().fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
}

fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a numeric field. The format leaves out a zero.
fn put_number(out: &mut Vec<u8>, number: u8, value: u64) {
    if value != 0 {
        out.push(number << 3);
        put_varint(out, value);
    }
}

fn put_bytes(out: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    out.push((number << 3) | 2);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_key_of_kes_is_read_and_written() {
        // Written by KES.
        let stored = "CiQKIMiHG7XrN94FuwblJJor4f7f6rbqAl7DwsLaiIoyz0D2EAESJAognLXl4yqa4cjZTcSbsU6sNnN8kP9ARWkXwa20YQZa9HgQARoMCNithK0GEID67qYDIkAzZWNmY2RmMzhmY2JlMTQxYWUyNmExMDMwZjgxZTk2Yjc1MzM2NWE0Njc2MGFlNmI1Nzg2OThhOTdjNTlmZDIy";
        let key = KesKey::parse(stored).expect("a key");
        assert_eq!(BASE64_STANDARD.encode(key.expose_key()), "yIcbtes33gW7BuUkmivh/t/qtuoCXsPCwtqIijLPQPY=");
        let hmac_key = key.expose_hmac_key().map(|key| BASE64_STANDARD.encode(key));
        assert_eq!(hmac_key.as_deref(), Some("nLXl4yqa4cjZTcSbsU6sNnN8kP9ARWkXwa20YQZa9Hg="));
        assert_eq!((key.cipher, key.created_ms), (KesCipher::Aes256, Some(1_705_055_960_886)));
        // Only the fraction of the time, in these characters, loses its microseconds.
        let (encoded, fraction) = (key.encode(), 112..120);
        assert_eq!(encoded[..fraction.start], stored[..fraction.start]);
        assert_eq!(encoded[fraction.end..], stored[fraction.end..]);
    }

    #[test]
    fn truncated_key_is_refused() {
        let key = KesKey::new(KesCipher::ChaCha20, None, 1_700_000_000_123, "ada").expect("a random key");
        let bytes = decode_base64(&key.encode()).expect("base64");
        let parse = |length: &usize| KesKey::parse(&BASE64_STANDARD.encode(&bytes[..*length])).is_ok();
        // A message may end after each of its four fields.
        assert_eq!((0..=bytes.len()).filter(parse).count(), 4);
    }
}
