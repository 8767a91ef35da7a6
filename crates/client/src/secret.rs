//! Types for secrets: they are wiped when they are dropped, and they cannot be printed.

use std::io;

use base64::{Engine, display::Base64Display, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use zeroize::Zeroizing;

use crate::Error;

/// A secret text, such as a token or a field of a KV secret.
///
/// It is serialized as a plain string, so that it can be written to KV.
#[derive(Clone)]
pub struct SecretString(Zeroizing<String>);

impl SecretString {
    /// Returns the text.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for SecretString {
    fn from(text: String) -> Self {
        Self(Zeroizing::new(text))
    }
}

impl From<&str> for SecretString {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl Serialize for SecretString {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.expose())
    }
}

impl<'de> Deserialize<'de> for SecretString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::from)
    }
}

/// Secret bytes: a decrypted message, or a data key.
pub struct Plaintext(Zeroizing<Vec<u8>>);

impl Plaintext {
    /// Returns the bytes.
    pub fn expose(&self) -> &[u8] {
        &self.0
    }

    /// Reads a field in base64.
    pub(crate) fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = SecretString::deserialize(deserializer)?;
        let mut bytes = Zeroizing::new(Vec::new());
        BASE64_STANDARD.decode_vec(text.expose(), &mut bytes).map_err(|_| de::Error::custom("no base64"))?;
        Ok(Self(bytes))
    }
}

/// Bytes that are serialized in base64, without a copy.
pub(crate) struct Base64<'a>(pub &'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &BASE64_STANDARD))
    }
}

/// Returns a request body in JSON. Its memory is wiped when the last clone is dropped.
pub(crate) fn json_body(fields: &impl Serialize) -> Result<Bytes, Error> {
    let mut buffer = WipedBuffer(Zeroizing::new(Vec::with_capacity(256)));
    serde_json::to_writer(&mut buffer, fields)
        .map_err(|error| Error::Invalid(format!("the data cannot be written as JSON: {error}")))?;
    Ok(Bytes::from_owner(buffer.0))
}

/// A buffer that wipes its former memory when it grows, which a `Vec` does not do.
struct WipedBuffer(Zeroizing<Vec<u8>>);

impl io::Write for WipedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let needed = self.0.len() + bytes.len();
        if needed > self.0.capacity() {
            let mut larger = Vec::with_capacity(2 * needed);
            larger.extend_from_slice(&self.0);
            self.0 = Zeroizing::new(larger);
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
