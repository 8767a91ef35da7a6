//! The two kinds of context: one is bound to a ciphertext, and one goes to the audit log.

use std::{collections::BTreeMap, net::IpAddr};

use http::HeaderValue;

use crate::Error;

/// Maximum length of an [`OperationContext`] as JSON.
const MAX_OPERATION_CONTEXT_BYTES: usize = 2_048;

/// Names and values that are bound to a ciphertext. Decryption needs the same ones, in any order.
///
/// The context is neither secret nor part of the ciphertext. It is sent as the `associated_data`
/// of transit: compact JSON with sorted names, or nothing if it is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncryptionContext(BTreeMap<String, String>);

impl EncryptionContext {
    /// Creates an empty context.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a value, or replaces the one with this name.
    #[must_use]
    pub fn with(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.insert(name.into(), value.into());
        self
    }

    /// Returns the bytes that are authenticated. Stored ciphertexts depend on this format.
    pub fn associated_data(&self) -> Vec<u8> {
        if self.0.is_empty() { Vec::new() } else { to_json(&self.0) }
    }
}

impl From<BTreeMap<String, String>> for EncryptionContext {
    fn from(values: BTreeMap<String, String>) -> Self {
        Self(values)
    }
}

/// The user or job for which an application calls the vault. Audit devices record it.
///
/// It is sent as a JSON object of at most 2 KiB in the header `Correlation-Id`. Audit entries have
/// that header in `request.headers`, by default in plain text. The server does not verify the
/// values, and policies do not see them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperationContext(BTreeMap<String, String>);

impl OperationContext {
    /// Creates a context with the value `principal`, such as the name of a user.
    pub fn new(principal: impl Into<String>) -> Self {
        Self(BTreeMap::new()).with("principal", principal)
    }

    /// Adds `source_ip`, the address of the application's own client.
    #[must_use]
    pub fn with_source_ip(self, address: IpAddr) -> Self {
        self.with("source_ip", address.to_string())
    }

    /// Adds `user_agent`, the program of the application's own client.
    #[must_use]
    pub fn with_user_agent(self, user_agent: impl Into<String>) -> Self {
        self.with("user_agent", user_agent)
    }

    /// Adds a value, or replaces the one with this name.
    #[must_use]
    pub fn with(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.insert(name.into(), value.into());
        self
    }

    pub(crate) fn to_header(&self) -> Result<HeaderValue, Error> {
        let json = to_json(&self.0);
        if json.len() > MAX_OPERATION_CONTEXT_BYTES {
            let limit = MAX_OPERATION_CONTEXT_BYTES;
            return Err(Error::Invalid(format!("the operation context is longer than {limit} bytes")));
        }
        // JSON escapes all control characters except DEL.
        HeaderValue::try_from(json)
            .map_err(|_| Error::Invalid("the operation context contains the character DEL".to_owned()))
    }
}

fn to_json(values: &BTreeMap<String, String>) -> Vec<u8> {
    serde_json::to_vec(values).expect("a map of strings is valid JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn associated_data_is_compact_json_with_sorted_names() {
        let context = EncryptionContext::new().with("b", "x/\"ü\"").with("a", "");
        assert_eq!(context.associated_data(), r#"{"a":"","b":"x/\"ü\""}"#.as_bytes());
        assert_eq!(EncryptionContext::new().associated_data(), b"");
    }

    #[test]
    fn operation_context_is_one_line_of_bounded_length() {
        let header = OperationContext::new("a\r\nb: c").to_header().unwrap();
        assert_eq!(header, r#"{"principal":"a\r\nb: c"}"#);
        assert!(matches!(OperationContext::new("a".repeat(2_048)).to_header(), Err(Error::Invalid(_))));
    }
}
