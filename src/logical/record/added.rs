//! [`Added`]: a field that a record got after its release, without a new version.

use std::ops::Deref;

use bincode::{
    BorrowDecode, Decode, Encode,
    de::{BorrowDecoder, Decoder, read::Reader},
    enc::Encoder,
    error::{DecodeError, EncodeError},
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A field at the end of a record, which is stored only if it differs from its default.
///
/// Older records therefore get the default, and older nodes read each record that leaves the field
/// alone. Any other value needs the feature level in `record!(Role, added { max_uses: 6 })`.
///
/// The format is `NUMBER`, followed by the value. The added fields of a record count from 1. A type
/// with such a field cannot be a part of another stored type. The test of layouts checks these rules.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
#[schemars(inline, description = "")]
pub struct Added<T, const NUMBER: u8 = 1>(pub T);

impl<T: Default + PartialEq, const NUMBER: u8> Added<T, NUMBER> {
    /// Whether the value differs from the default, so that it is stored.
    pub fn is_stored(&self) -> bool {
        self.0 != T::default()
    }
}

impl<T, const NUMBER: u8> Deref for Added<T, NUMBER> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Encode + Default + PartialEq, const NUMBER: u8> Encode for Added<T, NUMBER> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        if self.is_stored() { (NUMBER, &self.0).encode(encoder) } else { Ok(()) }
    }
}

impl<C, T: Decode<C> + Default, const NUMBER: u8> Decode<C> for Added<T, NUMBER> {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        if decoder.reader().peek_read(1) != Some(&[NUMBER][..]) {
            return Ok(Self::default());
        }
        <(u8, T)>::decode(decoder).map(|(_, value)| Self(value))
    }
}

impl<'de, C, T: Decode<C> + Default, const NUMBER: u8> BorrowDecode<'de, C> for Added<T, NUMBER> {
    fn borrow_decode<D: BorrowDecoder<'de, Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Self::decode(decoder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logical::record::{Record, record};

    #[derive(Debug, PartialEq, Encode, Decode)]
    struct Pet {
        name: String,
        age: Added<u8>,
        legs: Added<u8, 2>,
    }
    record!(Pet, added { age: 6, legs: 7 });

    fn rex(age: u8, legs: u8) -> Pet {
        Pet { name: "Rex".to_owned(), age: Added(age), legs: Added(legs) }
    }

    #[test]
    fn defaults_keep_the_old_format() {
        assert_eq!(*rex(0, 0).to_bytes(4).unwrap(), *b"\x01\x03Rex");
        assert_eq!(Pet::from_bytes(b"\x01\x03Rex"), Ok(rex(0, 0)));
    }

    #[test]
    fn each_value_needs_the_level_of_its_field() {
        for (pet, level) in [(rex(2, 0), 6), (rex(0, 1), 7), (rex(2, 1), 7)] {
            let refusal = pet.to_bytes(level - 1).err().unwrap().to_string();
            assert!(refusal.contains(&format!("needs level {level}")), "{refusal}");
            assert_eq!(Pet::from_bytes(&pet.to_bytes(level).unwrap()), Ok(pet));
        }
    }

    #[test]
    fn unknown_field_is_not_ignored() {
        assert!(Pet::from_bytes(b"\x01\x03Rex\x03\x01").is_err());
    }
}
