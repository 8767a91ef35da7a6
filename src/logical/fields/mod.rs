//! The fields of a request, as a struct.
//!
//! An endpoint declares its fields once, in a struct that derives `Deserialize` and `JsonSchema`.
//! Parsing, the warning about unknown fields, `path-help` and the OpenAPI schema derive from it.
//!
//! - The doc comment of a field is its help text. Write it for clients.
//! - Types are converted as in Vault: `"5"` is a number, and `"a, b"` is a list. `null` is the
//!   empty value of a type. Errors name the field and the expected type, never the value.
//! - A secret has the type [`SecretString`]. The forms of the console then never show its value.
//! - A field is required unless it is an `Option`, or the struct has `#[serde(default)]`.
//! - A tuple of structs has the fields of all of them. Use it instead of `#[serde(flatten)]`.
//! - A field with two names is two fields. Policies have to know such names: see `policy::param`.
//! - A role or a configuration gets its struct from [`settings`](super::settings).

mod list;
mod weak;

#[cfg(test)]
mod tests;

use std::{borrow::Cow, collections::BTreeMap};

use bincode::{Decode, Encode};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

pub use self::{
    list::FieldList,
    weak::{integer, parse_bool},
};
use super::{ApiError, Request};
use crate::secret::SecretString;

/// A struct with the fields of a request, or a tuple of such structs.
pub trait RequestFields: DeserializeOwned + JsonSchema + 'static {}

impl<T: DeserializeOwned + JsonSchema + 'static> RequestFields for T {}

/// Parses the fields of a request. Unknown fields are ignored.
///
/// # Errors
/// [`ApiError::Invalid`] if a field is missing, or cannot be converted to its type.
pub fn parse<F: DeserializeOwned>(data: &Map<String, Value>) -> Result<F, ApiError> {
    Ok(F::deserialize(weak::Object::new(data))?)
}

/// Parses the value of the field `name`.
///
/// # Errors
/// [`ApiError::Invalid`] if it cannot be converted to `T`.
pub fn parse_value<T: DeserializeOwned>(name: &str, value: &Value) -> Result<T, ApiError> {
    Ok(T::deserialize(weak::Field::new(name, value)).map_err(|error| error.in_field(name))?)
}

impl Request {
    /// Parses the fields of the body or the query. See [`parse`].
    ///
    /// As in Vault, `null` is the empty value of its type, also in an `Option`. So it clears a stored
    /// setting. Only a duration that is `null` counts as not sent.
    pub fn fields<F: RequestFields>(&self) -> Result<F, ApiError> {
        if !self.data.values().any(Value::is_null) {
            return parse(&self.data);
        }
        let declared = FieldList::of::<F>();
        let mut data = self.data.clone();
        for (name, value) in data.iter_mut().filter(|(_, value)| value.is_null()) {
            *value = declared.meaning_of_null(name);
        }
        let fields = parse(&data);
        super::json::wipe(&mut data.values_mut());
        fields
    }
}

/// The fields of an endpoint that has none.
#[derive(Deserialize, JsonSchema)]
pub struct NoFields;

/// The fields of an endpoint that accepts all names. Its handler reads [`Request::data`].
#[derive(Deserialize, JsonSchema)]
#[schemars(extend("additionalProperties" = true))]
pub struct AnyFields;

/// A duration in seconds, which can be negative. Clients send `90` or `"1h30m"`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, JsonSchema)]
#[schemars(description = "", with = "DurationText")]
pub struct Seconds(pub i64);

/// A duration in seconds that is not negative. Clients send `90` or `"1h30m"`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, JsonSchema)]
#[schemars(description = "", with = "DurationText")]
pub struct Ttl(pub u64);

/// Names with values. Clients send an object, `"key=value"`, or a list of such strings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, JsonSchema)]
#[schemars(description = "")]
pub struct Pairs(pub BTreeMap<String, String>);

impl Pairs {
    /// Whether there are no pairs.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// A list of texts that can have commas, such as SQL. Unlike in other lists, a single text is not split.
#[derive(Debug, Clone, Default, Encode, Decode, Serialize, Deserialize, JsonSchema)]
#[schemars(description = "")]
pub struct Texts(pub Vec<String>);

/// A field for which `null` means "reset", as in a JSON merge patch. It needs `#[serde(default)]`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Nullable<T> {
    /// The client did not send the field.
    #[default]
    Absent,
    /// The client sent `null`.
    Null,
    /// The client sent a value.
    Value(T),
}

impl<T: Default> Nullable<T> {
    /// Returns the new value of a setting, which is the default for `null`. `None` for no change.
    pub fn change(self) -> Option<T> {
        match self {
            Self::Absent => None,
            Self::Null => Some(T::default()),
            Self::Value(value) => Some(value),
        }
    }
}

/// A field that stays in the request, such as the data of a secret. It needs `#[serde(default)]`.
///
/// It is neither converted nor copied, so it may be large. It cannot be part of a nested object.
#[derive(Default, Deserialize, JsonSchema)]
#[schemars(description = "", with = "Value")]
pub struct Unparsed(String);

impl Unparsed {
    /// Returns the value as the client sent it, which may be `null`. `None` if it sent none.
    pub fn get<'a>(&self, data: &'a Map<String, Value>) -> Option<&'a Value> {
        data.get(&self.0).filter(|_| !self.0.is_empty())
    }

    /// Returns the value as an object. `None` if the client sent none, or `null`.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if it has another type.
    pub fn object<'a>(
        &self,
        data: &'a Map<String, Value>,
    ) -> Result<Option<Cow<'a, Map<String, Value>>>, ApiError> {
        match self.get(data) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => weak::object(value)
                .map(Some)
                .ok_or_else(|| weak::Error::expected("map").in_field(&self.0).into()),
        }
    }
}

/// The schema of a duration.
#[derive(JsonSchema)]
#[schemars(description = "", extend("format" = "duration"))]
struct DurationText(#[expect(dead_code, reason = "only its schema is used")] String);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Nullable<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Option::deserialize(deserializer)?.map_or(Self::Null, Self::Value))
    }
}

impl<T: JsonSchema> JsonSchema for Nullable<T> {
    fn schema_name() -> Cow<'static, str> {
        <Option<T>>::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut schema = <Option<T>>::json_schema(generator);
        schema.insert("nullable".to_owned(), true.into());
        schema
    }
}

impl<'de> Deserialize<'de> for SecretString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::new)
    }
}

impl JsonSchema for SecretString {
    fn schema_name() -> Cow<'static, str> {
        "SecretString".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "string", "format": "password" })
    }
}
