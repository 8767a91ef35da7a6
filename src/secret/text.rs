//! Secret text, such as tokens and shares.

use std::str::Utf8Error;

use bincode::{
    Decode, Encode,
    de::Decoder,
    enc::Encoder,
    error::{DecodeError, EncodeError},
};
use subtle::ConstantTimeEq;
use zeroize::ZeroizeOnDrop;

use super::bytes::{SecretBytes, wipe};

/// A secret string. It is zeroized on drop, and compared in constant time.
///
/// The memory is not locked, because the text also passes through unlocked buffers of HTTP and TLS.
#[derive(Clone, Default)]
pub struct SecretString(String);

impl Drop for SecretString {
    fn drop(&mut self) {
        wipe(&mut std::mem::take(&mut self.0).into_bytes());
    }
}

impl ZeroizeOnDrop for SecretString {}

impl SecretString {
    /// Takes ownership of `text` without a copy.
    #[must_use]
    pub fn new(text: String) -> Self {
        Self(text)
    }

    /// Returns the text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Compares the text in constant time. Only the lengths can influence the duration.
    #[must_use]
    pub fn ct_eq(&self, other: &str) -> bool {
        self.0.as_bytes().ct_eq(other.as_bytes()).into()
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether the text is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Encode for SecretString {
    /// Only for data that is encrypted next, or sent to an authenticated node over TLS.
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.encode(encoder)
    }
}

impl<C> Decode<C> for SecretString {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        String::decode(decoder).map(Self)
    }
}

bincode::impl_borrow_decode!(SecretString);

impl TryFrom<SecretBytes> for SecretString {
    type Error = Utf8Error;

    /// Takes ownership of the bytes without a copy. Zeroizes them if they are not UTF-8.
    fn try_from(bytes: SecretBytes) -> Result<Self, Utf8Error> {
        String::from_utf8(bytes.into_vec()).map(Self).map_err(|error| {
            let why = error.utf8_error();
            drop(SecretBytes::from(error.into_bytes()));
            why
        })
    }
}

impl From<String> for SecretString {
    fn from(text: String) -> Self {
        Self::new(text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_text_is_equal() {
        let token = SecretString::new("hvs.one".to_owned());
        assert!(token.ct_eq("hvs.one"));
        assert!(!token.ct_eq("hvs.onE"));
        assert!(!token.ct_eq("hvs.one "));
        assert!(!token.ct_eq(""));
    }
}
