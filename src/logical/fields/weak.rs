//! A serde deserializer with the weak type conversions of Vault.

use std::cell::RefCell;

use std::{borrow::Cow, fmt::Display};

use serde::{
    de::{self, DeserializeSeed, Expected, IntoDeserializer, Unexpected, Visitor, value::MapDeserializer},
    forward_to_deserialize_any,
};
use serde_json::{Map, Value};

use crate::logical::{ApiError, time::parse_duration_s};

/// Maximum number of items of a list that is sent as one string. Vault has this limit for arrays.
pub(super) const MAX_SPLIT_ITEMS: usize = 10_000;

/// Why a field was refused. It never contains the value, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// The value has another type. The name of its field is not known yet.
    #[error("expected {0}")]
    Expected(String),
    /// A TTL is negative. The name of its field is not known yet.
    #[error("cannot be negative")]
    Negative,
    /// The whole message.
    #[error("{0}")]
    Message(String),
}

impl Error {
    pub(super) fn expected(kind: impl Display) -> Self {
        Self::Expected(kind.to_string())
    }

    /// Adds the name of the field, unless the error is about a field of a nested object.
    pub(super) fn in_field(self, name: &str) -> Self {
        Self::Message(match self {
            Self::Expected(_) => format!("error converting input for field \"{name}\": {self}"),
            Self::Negative => format!("'{name}' {self}"),
            Self::Message(message) => message,
        })
    }

    /// Turns the error about an item into one about its list or map.
    fn in_collection(self, collection: &str) -> Self {
        match self {
            Self::Expected(kind) if !kind.contains(" of ") => {
                Self::Expected(format!("{collection} of {kind}s"))
            }
            other => other,
        }
    }
}

impl de::Error for Error {
    /// The message of a hand-written `Deserialize` says what it expects, such as `base64`.
    fn custom<T: Display>(expected: T) -> Self {
        Self::expected(expected)
    }

    fn invalid_type(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::expected(expected)
    }

    fn invalid_value(_: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::expected(expected)
    }

    fn unknown_variant(_: &str, variants: &'static [&'static str]) -> Self {
        Self::expected(format_args!("one of {}", variants.join(", ")))
    }

    fn missing_field(name: &'static str) -> Self {
        Self::Message(format!("missing {name}"))
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self::invalid(error.to_string())
    }
}

/// Deserializes the fields of a request, or those of a nested object.
#[derive(Clone, Copy)]
pub(super) struct Object<'a> {
    data: &'a Map<String, Value>,
    /// Gets the names of the fields in the order of their declaration.
    declared: Option<&'a RefCell<Vec<&'static str>>>,
}

impl<'a> Object<'a> {
    pub(super) fn new(data: &'a Map<String, Value>) -> Self {
        Self { data, declared: None }
    }
}

/// Returns the names of the fields of `F` in the order of their declaration, which a schema lacks.
///
/// In a tuple, it ends with the first struct that has a required field.
pub(super) fn declared_names<F: de::DeserializeOwned>() -> Vec<&'static str> {
    let names = RefCell::default();
    // The only possible error is that a required field is missing.
    drop(F::deserialize(Object { data: &Map::new(), declared: Some(&names) }));
    names.into_inner()
}

impl<'de> de::Deserializer<'de> for Object<'_> {
    type Error = Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        if let Some(declared) = self.declared {
            declared.borrow_mut().extend(names);
        }
        let sent = names.iter().filter_map(|name| Some((*name, self.data.get(*name)?)));
        visitor.visit_map(Members { sent, current: None })
    }

    /// Each struct of a tuple gets all fields.
    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items(std::iter::repeat_n(self, length)))
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    /// `#[serde(flatten)]` ends here, because it would skip the conversions.
    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::Message("the fields of an endpoint must be a struct or a tuple of structs".to_owned()))
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit newtype_struct seq
        tuple_struct map enum identifier ignored_any
    }
}

/// Deserializes the value of one field.
pub(super) struct Field<'a> {
    name: &'a str,
    value: Cow<'a, Value>,
    /// Strings in a list lose the spaces around them.
    is_item: bool,
}

impl<'a> Field<'a> {
    pub(super) fn new(name: &'a str, value: &'a Value) -> Self {
        Self { name, value: Cow::Borrowed(value), is_item: false }
    }

    /// Converts the value with `convert`. `null` is the default of the type.
    fn convert<T: Default>(&self, kind: &str, convert: impl Fn(&Value) -> Option<T>) -> Result<T, Error> {
        match &*self.value {
            Value::Null => Ok(T::default()),
            value => convert(value).ok_or_else(|| Error::expected(kind)),
        }
    }

    fn text(&self) -> Result<String, Error> {
        match &*self.value {
            Value::String(text) if self.is_item => Ok(text.trim().to_owned()),
            _ => self.convert("string", text),
        }
    }

    fn object(&self) -> Result<Cow<'_, Map<String, Value>>, Error> {
        object(&self.value).ok_or_else(|| Error::expected("map"))
    }

    /// The pairs of `"key=value"`, or of a list of such strings.
    fn pairs(&self) -> Result<Vec<(&str, &str)>, Error> {
        let texts = match &*self.value {
            Value::String(text) if text.is_empty() => &[],
            Value::Array(items) => items.as_slice(),
            value => std::slice::from_ref(value),
        };
        let pairs = texts.iter().map(|text| text.as_str()?.split_once('='));
        pairs.collect::<Option<_>>().ok_or_else(|| Error::expected("list of key=value pairs"))
    }
}

/// Implements deserializer methods by calling another one.
macro_rules! same_as {
    ($other:ident: $($method:ident)+) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.$other(visitor)
        })+
    };
}

impl<'de> de::Deserializer<'de> for Field<'_> {
    type Error = Error;

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.convert("bool", flag)?)
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_i64(self.convert("integer", integer)?)
    }

    fn deserialize_u64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = u64::try_from(self.convert("integer", integer)?);
        visitor.visit_u64(number.map_err(|_| Error::expected("non-negative integer"))?)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(self.convert("number", |value| match value {
            Value::String(text) => text.trim().parse().ok(),
            other => other.as_f64(),
        })?)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_string(self.text()?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_enum(self.text()?.into_deserializer())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.value.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    /// A single value stands for a list. A string is split at its commas.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let item = |value| Field { name: self.name, value, is_item: true };
        let list = if let Some(items) = items(&self.value) {
            visitor.visit_seq(Items(items.iter().map(|value| item(Cow::Borrowed(value)))))
        } else {
            let text = self.convert("list", text)?;
            // Each item needs many times the memory of its text.
            if text.split(',').nth(MAX_SPLIT_ITEMS).is_some() {
                return Err(Error::expected(format_args!("list of at most {MAX_SPLIT_ITEMS} items")));
            }
            let parts = text.split(',').filter(|part| !part.trim().is_empty());
            visitor.visit_seq(Items(parts.map(|part| item(Cow::Owned(part.into())))))
        };
        list.map_err(|error| error.in_collection("list"))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let object = self.object()?;
        let entries = object.iter().map(|(key, value)| (key.as_str(), Field::new(self.name, value)));
        visitor.visit_map(MapDeserializer::new(entries)).map_err(|error| error.in_collection("map"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        names: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        Object::new(&*self.object()?).deserialize_struct(name, names, visitor)
    }

    /// The types of the parent module are recognized by their names.
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        match name {
            "Seconds" | "Ttl" => match self.convert("duration", parse_duration_s)? {
                ..0 if name == "Ttl" => Err(Error::Negative),
                seconds => visitor.visit_newtype_struct(seconds.into_deserializer()),
            },
            "Pairs" if object(&self.value).is_none() => {
                visitor.visit_newtype_struct(MapDeserializer::new(self.pairs()?.into_iter()))
            }
            "Texts" if text(&self.value).is_some_and(|text| !text.is_empty()) => visitor
                .visit_newtype_struct(Field::new(self.name, &Value::Array(vec![self.value.into_owned()]))),
            "Unparsed" => visitor.visit_newtype_struct(self.name.into_deserializer()),
            _ => visitor.visit_newtype_struct(self),
        }
    }

    /// For `serde_json::Value`, which gets the value as it was sent.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.value.into_owned().deserialize_any(visitor).map_err(|_| Error::expected("another type"))
    }

    same_as!(deserialize_i64: deserialize_i8 deserialize_i16 deserialize_i32);
    same_as!(deserialize_u64: deserialize_u8 deserialize_u16 deserialize_u32);
    same_as!(deserialize_f64: deserialize_f32);
    same_as!(deserialize_string: deserialize_str);
    forward_to_deserialize_any!(char bytes byte_buf unit unit_struct tuple tuple_struct identifier ignored_any);
}

impl IntoDeserializer<'_, Error> for Field<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The fields of a struct that the client has sent.
struct Members<'a, I> {
    sent: I,
    current: Option<(&'a str, &'a Value)>,
}

impl<'de, 'a, I: Iterator<Item = (&'a str, &'a Value)>> de::MapAccess<'de> for Members<'a, I> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.current = self.sent.next();
        self.current.map(|(name, _)| seed.deserialize(name.into_deserializer())).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let (name, value) = self.current.expect("serde reads a key before its value");
        seed.deserialize(Field::new(name, value)).map_err(|error| error.in_field(name))
    }
}

/// The items of a list or tuple.
struct Items<I>(I);

impl<'de, I: Iterator<Item: de::Deserializer<'de, Error = Error>>> de::SeqAccess<'de> for Items<I> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        self.0.next().map(|item| seed.deserialize(item)).transpose()
    }
}

/// Returns the items of a list. An empty map is one, too, because Lua has one value for both.
fn items(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(items) => Some(items),
        Value::Object(object) if object.is_empty() => Some(&[]),
        _ => None,
    }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(u8::from(*flag).to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Converts a value to a map. As in Vault, a list of maps is merged.
///
/// HCL turns a block into such a list, and PHP sends an empty map as `[]`.
pub fn object(value: &Value) -> Option<Cow<'_, Map<String, Value>>> {
    match value {
        Value::Object(object) => Some(Cow::Borrowed(object)),
        Value::Null => Some(Cow::Owned(Map::new())),
        Value::Array(items) if items.len() == 1 => items[0].as_object().map(Cow::Borrowed),
        Value::Array(items) if items.iter().all(Value::is_object) => {
            Some(Cow::Owned(items.iter().filter_map(Value::as_object).flat_map(Map::clone).collect()))
        }
        _ => None,
    }
}

/// Converts a number, boolean or string to an integer. An empty string is 0.
pub fn integer(value: &Value) -> Option<i64> {
    match value {
        Value::Number(number) => number.as_i64(),
        Value::String(text) if text.is_empty() => Some(0),
        Value::String(text) => text.trim().parse().ok(),
        Value::Bool(flag) => Some(i64::from(*flag)),
        _ => None,
    }
}

fn flag(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(flag) => Some(*flag),
        // Policies that deny `true` also deny 1, so no other number may mean true.
        Value::Number(number) => {
            number.as_i64().filter(|number| matches!(number, 0 | 1)).map(|number| number == 1)
        }
        Value::String(text) => parse_bool(text),
        _ => None,
    }
}

/// Parses a boolean in any spelling that Go accepts. An empty string is false.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" | "" => Some(false),
        _ => None,
    }
}
