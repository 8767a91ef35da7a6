//! The JSON of a backup. The names of the fields are those of Vault's `keysutil.Policy`.
//!
//! Private keys are bare integers of up to 4096 bits there. `serde_json` would copy them into
//! strings that it does not wipe, so this file parses and writes their digits itself.

use std::{collections::BTreeMap, fmt, io};

use base64::Engine;
use chrono::{DateTime, SecondsFormat};
use num_bigint_dig::BigUint;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use zeroize::Zeroizing;

use crate::{Error, Secret, SecretText, decode_base64, encoding::BASE64};

/// Digits of the largest number with 4096 bits.
const MAX_DIGITS: usize = 1_234;
/// Minimum number of digits of an integer that is key material. All other integers are shorter.
const MIN_QUOTED_DIGITS: usize = 20;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Backup {
    pub policy: Option<Policy>,
    pub archived_keys: Option<Archive>,
    /// Vault ignores this field.
    pub keystead: Option<KeyExtras>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Policy {
    pub name: String,
    /// The versions from `min_decryption_version` on.
    pub keys: Option<BTreeMap<u32, Entry>>,
    pub derived: bool,
    pub kdf: u32,
    pub convergent_encryption: bool,
    pub exportable: bool,
    pub min_decryption_version: u32,
    pub min_encryption_version: u32,
    pub latest_version: u32,
    pub archive_version: u32,
    pub archive_min_version: u32,
    pub min_available_version: u32,
    pub deletion_allowed: bool,
    /// -1 if each version has its own.
    pub convergent_version: i32,
    #[serde(rename = "type")]
    pub key_type: u32,
    pub key_size: u32,
    pub backup_info: Option<Event>,
    pub restore_info: Option<Event>,
    pub allow_plaintext_backup: bool,
    pub version_template: String,
    /// In nanoseconds.
    pub auto_rotate_period: u64,
    #[serde(rename = "Imported")]
    pub imported: bool,
    #[serde(rename = "AllowImportedKeyRotation")]
    pub allow_rotation: bool,
    /// Only OpenBao has this field.
    #[serde(skip_serializing)]
    pub soft_deleted: Option<bool>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Archive {
    /// The position of a version is its number minus `min_available_version`.
    pub keys: Option<Vec<Entry>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Event {
    pub time: Time,
    pub version: u32,
}

/// One version.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Entry {
    pub key: Option<Bytes>,
    pub hmac_key: Option<Bytes>,
    /// The only required field. Without one, a list of `{}` would take 120 times its size.
    pub time: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ec_x: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ec_y: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ec_d: Option<Number>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rsa_key: Option<RsaKey>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rsa_public_key: Option<RsaPublicKey>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub public_key: String,
    #[serde(default)]
    pub convergent_version: i32,
    /// In seconds.
    #[serde(default)]
    pub creation_time: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_chain: Option<Vec<Bytes>>,
    /// Vault ignores this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keystead: Option<VersionExtras>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct RsaKey {
    pub n: Number,
    pub e: Number,
    pub d: Number,
    pub primes: Vec<Number>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct RsaPublicKey {
    pub n: Number,
    pub e: Number,
}

/// What a key has only in Keystead.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct KeyExtras {
    pub id: String,
    pub description: String,
    pub tags: BTreeMap<String, String>,
    pub aliases: Vec<String>,
    pub usage: Option<String>,
    pub disabled: bool,
    pub creation_time: Time,
}

/// What a version has only in Keystead.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct VersionExtras {
    pub id: String,
    pub nonce_covers_associated_data: bool,
    pub from_kes: bool,
    /// The key of KES. The entry has the key that is derived from it, which Vault can use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kes_key: Option<Bytes>,
}

impl Backup {
    pub(super) fn decode(text: &str) -> Result<Self, Error> {
        let json = decode_base64(text).map_err(|error| Error::Invalid(format!("invalid backup: {error}")))?;
        // The message of the parser can quote the input.
        serde_json::from_slice(&quote_long_numbers(&json))
            .map_err(|_| Error::invalid("invalid backup: it is not the JSON of a key backup"))
    }

    pub(super) fn encode(&self) -> Result<SecretText, Error> {
        let mut json = SecretWriter(Secret::default());
        let mut serializer = serde_json::Serializer::with_formatter(&mut json, BareDigits);
        self.serialize(&mut serializer).map_err(Error::failed_to("encode the backup"))?;
        Ok(SecretText::new(BASE64.encode(&json.0)))
    }
}

/// Puts quotes around long integers, so that the parser borrows their digits instead of copying.
fn quote_long_numbers(json: &[u8]) -> Secret {
    let mut quoted = Secret::new(Vec::with_capacity(json.len() + 2 * (json.len() / MIN_QUOTED_DIGITS)));
    let (mut in_string, mut is_escaped) = (false, false);
    for token in json.chunk_by(|left, right| left.is_ascii_digit() && right.is_ascii_digit()) {
        let quote: &[u8] = if !in_string && token.len() >= MIN_QUOTED_DIGITS { b"\"" } else { b"" };
        [quote, token, quote].iter().for_each(|part| quoted.extend_from_slice(part));
        in_string ^= token == b"\"" && !is_escaped;
        is_escaped = token == b"\\" && !is_escaped;
    }
    quoted
}

/// A JSON formatter that writes the digits of a [`Number`] without quotes.
struct BareDigits;

impl serde_json::ser::Formatter for BareDigits {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, digits: &[u8]) -> io::Result<()> {
        writer.write_all(digits)
    }
}

/// A buffer that wipes its old memory when it grows.
struct SecretWriter(Secret);

impl io::Write for SecretWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let needed = self.0.len() + bytes.len();
        if needed > self.0.capacity() {
            let mut larger = Secret::new(Vec::with_capacity(2 * needed));
            larger.extend_from_slice(&self.0);
            self.0 = larger;
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Bytes in base64.
#[derive(Clone)]
pub(super) struct Bytes(pub Secret);

impl Bytes {
    pub(super) fn copy_of(bytes: &[u8]) -> Self {
        Self(Secret::new(bytes.to_vec()))
    }
}

impl Serialize for Bytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&SecretText::new(BASE64.encode(&self.0)))
    }
}

impl<'de> Deserialize<'de> for Bytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Text(|text| decode_base64(text).ok().map(Self)))
    }
}

/// A large unsigned integer. It has its bytes in big-endian order.
#[derive(Clone)]
pub(super) struct Number(pub Secret);

impl Number {
    pub(super) fn copy_of(bytes: &[u8]) -> Self {
        Self(Secret::new(bytes.to_vec()))
    }

    pub(super) fn value(&self) -> Zeroizing<BigUint> {
        Zeroizing::new(BigUint::from_bytes_be(&self.0))
    }

    fn parse(digits: &str) -> Option<Self> {
        let is_decimal = digits.len() <= MAX_DIGITS && digits.bytes().all(|byte| byte.is_ascii_digit());
        let value = Zeroizing::new(is_decimal.then(|| BigUint::parse_bytes(digits.as_bytes(), 10))??);
        Some(Self(Secret::new(value.to_bytes_be())))
    }
}

impl Serialize for Number {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(SecretText::new(self.value().to_str_radix(10)).as_bytes())
    }
}

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Text(Self::parse))
    }
}

/// Milliseconds since 1970, in the form of RFC 3339. An earlier time, such as Go's zero, is 0.
#[derive(Clone, Copy, Default)]
pub(super) struct Time(pub u64);

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let time = i64::try_from(self.0).ok().and_then(DateTime::from_timestamp_millis).unwrap_or_default();
        serializer.serialize_str(&time.to_rfc3339_opts(SecondsFormat::AutoSi, true))
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Text(|text| {
            let time = DateTime::parse_from_rfc3339(text).ok()?;
            Some(Self(u64::try_from(time.timestamp_millis()).unwrap_or(0)))
        }))
    }
}

/// Parses a string or the digits of a small integer.
struct Text<T>(fn(&str) -> Option<T>);

impl<T> de::Visitor<'_> for Text<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string or an integer")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        (self.0)(text).ok_or_else(|| E::custom("malformed value"))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<T, E> {
        self.visit_str(&number.to_string())
    }
}
