//! A ciphertext together with the name of its key.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{Error, keys::check_key_name};

/// A ciphertext together with the name of its key, so that it can be decrypted by itself.
///
/// Store it as its text, `NAME:vault:v1:...`, with `to_string` and `parse`, or with serde. The part
/// after the name is what the transit API returns.
///
/// The name is the one that encryption was given. If that is an alias, the alias must stay with its
/// key. The name is not authenticated: if others can write the stored text, check
/// [`key`](Self::key).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Ciphertext {
    key: String,
    text: String,
}

impl Ciphertext {
    /// Joins the name of a key with a ciphertext from another client.
    ///
    /// `text` is `vault:vN:...`, or the base64 of a ciphertext from the KES API.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid name, and [`Error::InvalidCiphertext`].
    pub fn new(key: impl Into<String>, text: impl Into<String>) -> Result<Self, Error> {
        let (key, text) = (key.into(), text.into());
        check_key_name(&key)?;
        let versioned = text.strip_prefix("vault:v").and_then(|rest| rest.split_once(':'));
        let encoded = match versioned {
            Some((version, encoded)) if version.parse::<u32>().is_ok() => encoded,
            _ => &text,
        };
        let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte);
        if encoded.is_empty() || !encoded.bytes().all(is_base64) {
            return Err(malformed());
        }
        Ok(Self { key, text })
    }

    /// Returns the name of the key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the ciphertext without the name, as the transit API takes it.
    pub fn text(&self) -> &str {
        &self.text
    }
}

fn malformed() -> Error {
    Error::InvalidCiphertext("a ciphertext must have the form NAME:vault:vN:BASE64".to_owned())
}

impl fmt::Display for Ciphertext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.key, self.text)
    }
}

impl FromStr for Ciphertext {
    type Err = Error;

    fn from_str(stored: &str) -> Result<Self, Error> {
        let (key, text) = stored.split_once(':').ok_or_else(malformed)?;
        Self::new(key, text).map_err(|_| malformed())
    }
}

impl TryFrom<String> for Ciphertext {
    type Error = Error;

    fn try_from(stored: String) -> Result<Self, Error> {
        stored.parse()
    }
}

impl From<Ciphertext> for String {
    fn from(ciphertext: Ciphertext) -> String {
        ciphertext.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_ciphertext_is_parsed_again() {
        for (key, text) in [("orders", "vault:v12:YWJj+/=="), ("vault", "vault:v1:YQ=="), ("a.b", "YWJj")] {
            let ciphertext = Ciphertext::new(key, text).unwrap();
            assert_eq!(ciphertext.to_string().parse(), Ok(ciphertext.clone()));
            let json = serde_json::to_string(&ciphertext).unwrap();
            assert_eq!(json, format!("\"{key}:{text}\""));
            assert_eq!(serde_json::from_str::<Ciphertext>(&json).unwrap(), ciphertext);
        }
    }

    #[test]
    fn malformed_ciphertext_is_refused() {
        for stored in ["", "k", "k:", ":YQ==", "vault:v1:YQ==", "k:vault:vx:YQ==", "k:vault:v1:", "k:a b"] {
            assert_eq!(stored.parse::<Ciphertext>(), Err(malformed()), "{stored}");
        }
    }

    #[test]
    fn stored_name_cannot_select_another_path() {
        for key in ["..", "../keys/k/rotate", "k/rotate"] {
            assert_eq!(format!("{key}:vault:v1:YQ==").parse::<Ciphertext>(), Err(malformed()), "{key}");
        }
    }
}
