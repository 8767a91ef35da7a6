//! Reads the fields of a request with Vault's weak type conversions. For example, the number 5 may
//! be sent as the string "5", and a single string stands for a list. Errors name the field and the
//! expected type, never the value.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::{integer, parse_bool};
use crate::logical::{error::ApiError, time::parse_duration_s};

/// Maximum number of items of a list that is sent as one string. Vault has this limit for arrays.
const MAX_SPLIT_ITEMS: usize = 10_000;
/// Maximum number of names in a warning.
const MAX_SHOWN: usize = 20;
/// Maximum length of a name in a warning.
const MAX_SHOWN_BYTES: usize = 128;

/// The fields of a request, with Vault's conversions between types.
pub struct Fields<'a>(pub &'a Map<String, Value>);

impl<'a> Fields<'a> {
    /// Returns a field as it was sent. `null` counts as absent.
    pub fn value(&self, name: &str) -> Option<&'a Value> {
        self.0.get(name).filter(|value| !value.is_null())
    }

    /// Returns a string field; `None` if it is absent. A number or boolean is converted.
    pub fn text(&self, name: &str) -> Result<Option<String>, ApiError> {
        self.value(name).map(|value| scalar_text(value).ok_or_else(|| wrong(name, "string"))).transpose()
    }

    /// Returns a string field, or an empty string if it is absent.
    pub fn text_or_empty(&self, name: &str) -> Result<String, ApiError> {
        Ok(self.text(name)?.unwrap_or_default())
    }

    /// Returns an integer field, which may be sent as a string; `None` if it is absent.
    pub fn integer(&self, name: &str) -> Result<Option<i64>, ApiError> {
        self.value(name).map(|value| integer(value).ok_or_else(|| wrong(name, "integer"))).transpose()
    }

    /// Returns a non-negative integer field, or 0 if it is absent.
    pub fn count(&self, name: &str) -> Result<u64, ApiError> {
        let number = self.integer(name)?.unwrap_or(0);
        u64::try_from(number).map_err(|_| wrong(name, "non-negative integer"))
    }

    /// Returns a floating-point field, which may be sent as a string; `None` if it is absent.
    pub fn number(&self, name: &str) -> Result<Option<f64>, ApiError> {
        let number = |value: &Value| match value {
            Value::Number(number) => number.as_f64(),
            Value::String(text) => text.trim().parse().ok(),
            _ => None,
        };
        self.value(name).map(|value| number(value).ok_or_else(|| wrong(name, "number"))).transpose()
    }

    /// Returns a boolean field, which may be sent as a string or number; `None` if it is absent.
    pub fn flag(&self, name: &str) -> Result<Option<bool>, ApiError> {
        self.value(name).map(|value| flag(value).ok_or_else(|| wrong(name, "bool"))).transpose()
    }

    /// Returns a duration field such as `90` or `1h30m` in seconds, which can be negative.
    pub fn duration_s(&self, name: &str) -> Result<Option<i64>, ApiError> {
        self.value(name)
            .map(|value| parse_duration_s(value).ok_or_else(|| wrong(name, "duration")))
            .transpose()
    }

    /// Returns a duration field in seconds, as [`Fields::duration_s`], but refuses a negative one.
    pub fn ttl_s(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let negative = |_| ApiError::invalid(format!("'{name}' cannot be negative"));
        self.duration_s(name)?.map(|seconds| u64::try_from(seconds).map_err(negative)).transpose()
    }

    /// Returns a field with a list of strings. A single string is split at its commas.
    pub fn texts(&self, name: &str) -> Result<Option<Vec<String>>, ApiError> {
        let Some(value) = self.value(name) else {
            return Ok(None);
        };
        // Each item needs many times the memory of its text.
        if value.as_str().is_some_and(|text| text.split(',').nth(MAX_SPLIT_ITEMS).is_some()) {
            return Err(wrong(name, &format!("list of at most {MAX_SPLIT_ITEMS} items")));
        }
        let texts = match value {
            Value::Array(items) => items
                .iter()
                .map(|item| Some(scalar_text(item)?.trim().to_owned()))
                .collect::<Option<Vec<_>>>(),
            other => scalar_text(other).map(|text| {
                text.split(',').map(|part| part.trim().to_owned()).filter(|part| !part.is_empty()).collect()
            }),
        };
        texts.map(Some).ok_or_else(|| wrong(name, "list"))
    }

    /// Returns a field with a map from strings to strings.
    pub fn text_map(&self, name: &str) -> Result<Option<BTreeMap<String, String>>, ApiError> {
        let Some(value) = self.value(name) else {
            return Ok(None);
        };
        let Value::Object(map) = value else {
            return Err(wrong(name, "map"));
        };
        let pairs = map.iter().map(|(key, value)| Some((key.clone(), scalar_text(value)?)));
        pairs.collect::<Option<_>>().map(Some).ok_or_else(|| wrong(name, "map of strings"))
    }

    /// Returns a field with key-value pairs: an object, `key=value`, or a list of such strings.
    pub fn pairs(&self, name: &str) -> Result<Option<BTreeMap<String, String>>, ApiError> {
        let texts: Option<Vec<&str>> = match self.value(name) {
            Some(Value::String(text)) if text.is_empty() => Some(Vec::new()),
            Some(Value::String(text)) => Some(vec![text]),
            Some(Value::Array(items)) => items.iter().map(Value::as_str).collect(),
            _ => return self.text_map(name),
        };
        let pair = |text: &str| text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()));
        let pairs = texts.and_then(|texts| texts.into_iter().map(pair).collect::<Option<_>>());
        pairs.map(Some).ok_or_else(|| wrong(name, "list of key=value pairs"))
    }

    /// Returns an object field as it was sent; `None` if it is absent.
    pub fn object(&self, name: &str) -> Result<Option<&'a Map<String, Value>>, ApiError> {
        match self.value(name) {
            None => Ok(None),
            Some(Value::Object(map)) => Ok(Some(map)),
            Some(_) => Err(wrong(name, "map")),
        }
    }

    /// Returns a copy of the fields with these names.
    pub fn only(&self, names: &[&str]) -> Map<String, Value> {
        names.iter().filter_map(|name| Some(((*name).to_owned(), self.value(name)?.clone()))).collect()
    }

    /// Returns a warning that lists the request's fields that are not in `known`.
    ///
    /// Empty if there are none.
    pub fn unknown_warning(&self, known: &[&str]) -> Vec<String> {
        // Only the client that has sent the names sees them. The length is limited because the
        // warning is replicated.
        let unknown: Vec<&str> = self
            .0
            .keys()
            .map(String::as_str)
            .filter(|name| !known.contains(name) && name.len() <= MAX_SHOWN_BYTES)
            .take(MAX_SHOWN)
            .collect();
        if unknown.is_empty() {
            return Vec::new();
        }
        vec![format!("Endpoint ignored these unrecognized parameters: [{}]", unknown.join(" "))]
    }
}

fn wrong(name: &str, kind: &str) -> ApiError {
    ApiError::invalid(format!("error converting input for field \"{name}\": expected {kind}"))
}

fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(true) => Some("1".to_owned()),
        Value::Bool(false) => Some("0".to_owned()),
        Value::Null => Some(String::new()),
        Value::Array(_) | Value::Object(_) => None,
    }
}

fn flag(value: &Value) -> Option<bool> {
    match value {
        Value::Bool(flag) => Some(*flag),
        // Policies that deny `true` also deny 1, so no other number may mean true.
        Value::Number(number) => match number.as_i64() {
            Some(0) => Some(false),
            Some(1) => Some(true),
            _ => None,
        },
        Value::String(text) => parse_bool(text),
        _ => None,
    }
}
