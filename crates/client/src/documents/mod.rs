//! The documents of the API that Keystead both writes and reads.
//!
//! The server fills these structs. The command line, the web console, the drills and this client
//! read them with [`parse`], also from Vault and OpenBao. Times are RFC 3339 texts, and durations
//! are texts such as `1h30m0s`.
//!
//! The order of fields matters. A response without the field `data` keeps it, and so does the
//! output of some commands.

#![allow(missing_docs)] // a field has a comment only if its name in the API does not explain it

mod key_holders;
mod members;
mod pki;
mod status;
mod transit;

use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, SecondsFormat, Utc};
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        IntoDeserializer, Visitor,
        value::{MapDeserializer, SeqDeserializer},
    },
};
use serde_json::{Error, Map, Value};

pub use self::{key_holders::*, members::*, pki::*, status::*, transit::*};

/// Reads a document. It ignores unknown fields, and treats `null` as a missing field.
///
/// # Errors
/// If a field has another type. The message can quote its value.
pub fn parse<'a, T: Deserialize<'a>>(document: &'a Value) -> Result<T, Error> {
    T::deserialize(WithoutNulls(document))
}

/// Returns the fields of a document, sorted by name.
///
/// # Panics
/// If the document is not a struct.
pub fn to_map(document: &impl Serialize) -> Map<String, Value> {
    match serde_json::to_value(document) {
        Ok(Value::Object(fields)) => fields,
        _ => panic!("a document is a JSON object"),
    }
}

/// Formats milliseconds since the Unix epoch as an RFC 3339 time in UTC.
///
/// The fraction always has nine digits, as nearly all times of Vault. Scripts cut it at fixed
/// positions, or parse it with a format such as `%H:%M:%S.%fZ`.
pub fn rfc3339(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(DateTime::from_timestamp_millis);
    let mut text = time.unwrap_or(DateTime::<Utc>::MAX_UTC).to_rfc3339_opts(SecondsFormat::Nanos, true);
    // Go writes a year with more than four digits without a sign.
    if text.starts_with('+') {
        text.remove(0);
    }
    text
}

/// Returns a time in milliseconds since the Unix epoch; 0 for an earlier one.
pub fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX)
}

/// A JSON value without its fields that are `null`. Go writes that for an empty list or map.
struct WithoutNulls<'a>(&'a Value);

impl<'a> Deserializer<'a> for WithoutNulls<'a> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Null | Value::Object(_) => {
                let fields = self.0.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
                visitor.visit_map(MapDeserializer::new(fields.map(|(name, value)| (&**name, Self(value)))))
            }
            Value::Array(items) => visitor.visit_seq(SeqDeserializer::new(items.iter().map(Self))),
            other => other.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'a>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_enum<V: Visitor<'a>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.0.deserialize_enum(name, variants, visitor)
    }

    serde::forward_to_deserialize_any! {
        <V: Visitor<'a>> bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit
        unit_struct newtype_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}

impl<'a> IntoDeserializer<'a, Error> for WithoutNulls<'a> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missing_null_and_unknown_fields_are_tolerated() {
        let sent = json!({
            "t": 3, "nonce": null, "warnings": null, "hcp_link_status": { "load": 0.5 },
            "ceremony": { "members": [{ "state": "sealed", "why": null }, { "state": "newer" }] },
        });
        let status: SealStatus = parse(&sent).unwrap();
        assert_eq!((status.threshold, status.sealed, status.warnings.len()), (3, true, 0));
        let members = status.cluster_unseal.unwrap().members;
        assert_eq!((members[0].state, members[1].state), (SealState::Sealed, SealState::Unfit));
        assert!(!parse::<LeaderStatus>(&Value::Null).unwrap().is_self);
        assert!(parse::<SealStatus>(&json!({ "t": "three" })).is_err());
    }

    #[test]
    fn states_are_shown_with_their_names_in_the_api() {
        assert_eq!(WrapState::Unopened.to_string(), "does-not-open");
        assert_eq!(crate::KeyState::PendingDeletion.to_string(), "pending-deletion");
    }
}
