//! JSON parser for untrusted request bodies: `serde_json` with limits on depth, number of values
//! and memory.
//!
//! Four rules differ from `serde_json::from_slice::<Value>`:
//! - A body of a few bytes can become a tree of many kilobytes. The parser reserves memory for the
//!   tree while it grows, and stops when there is none.
//! - An object with a repeated key is refused. A proxy or an audit log might read the other value.
//! - Half of a surrogate pair becomes U+FFFD, as in Go. Clients that cut a text send such escapes.
//! - An object whose first key is `serde_json`'s private marker for numbers stays an object.
//!   Otherwise a client could store one value and read another.
//!
//! [`object`] and [`into_object`] build the objects of responses.
//!
//! Errors name a position and never quote the document, because it may hold secrets.

use std::{fmt, hint::black_box};

use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value, error::Category};
use zeroize::Zeroizing;

/// Maximum nesting of arrays and objects in a document.
pub const MAX_DEPTH: usize = 500;
/// Maximum number of keys and values in a document.
pub const MAX_VALUES: usize = 100_000;
/// Estimated memory for a value without its text: a slot in a vector or half-full map node, and the
/// allocator's minimum.
const VALUE_BYTES: usize = 96;
/// Estimated memory in bytes for a key and its value, without their texts.
pub const FIELD_BYTES: usize = 2 * VALUE_BYTES;
/// Memory for the first node of a map, which has room for eleven keys.
const MAP_BYTES: usize = 640;
/// Memory is reserved in steps of this size.
const STEP_BYTES: usize = 64 << 10;
/// Maximum length of a number.
const MAX_NUMBER_LENGTH: usize = 1_024;

/// The reason why a JSON document was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// The document is incomplete.
    #[error("unexpected EOF")]
    UnexpectedEnd,
    /// The document is not valid JSON.
    #[error("invalid character at line {line} column {column}")]
    Syntax {
        /// Line of the error, from 1.
        line: usize,
        /// Column of the error in bytes, from 1.
        column: usize,
    },
    /// The document is nested deeper than [`MAX_DEPTH`].
    #[error("exceeded max depth")]
    TooDeep,
    /// The document has more keys and values than [`MAX_VALUES`].
    #[error("exceeded max number of values")]
    TooManyValues,
    /// An object has the same key twice.
    #[error("duplicate key in object")]
    DuplicateKey,
    /// A number is longer than 1,024 characters.
    #[error("number too long")]
    NumberTooLong,
    /// The memory for the parsed document could not be reserved.
    #[error("not enough memory for the document")]
    OutOfMemory,
}

/// Parses a JSON document that this program wrote, without limits on its size.
///
/// A listing can be long. The last value of a repeated key wins.
pub fn parse_trusted(input: &[u8]) -> Result<Value, JsonError> {
    Limits { values_left: usize::MAX, unique_keys: false, reserve: &mut |_| true, unreserved: 0, error: None }
        .parse(input)
}

/// Parses an untrusted JSON document, with limits for depth and values. Numbers keep all digits.
pub fn parse(input: &[u8]) -> Result<Value, JsonError> {
    parse_with_memory(input, &mut |_| true)
}

/// Like [`parse`], but calls `reserve` before it uses more memory, and stops if that returns false.
///
/// The argument is the number of bytes that the parsed document needs in addition to its text.
pub fn parse_with_memory(input: &[u8], reserve: &mut dyn FnMut(usize) -> bool) -> Result<Value, JsonError> {
    Limits { values_left: MAX_VALUES, unique_keys: true, reserve, unreserved: 0, error: None }.parse(input)
}

/// Builds a JSON object. Unlike `json!`, it moves the values, so it leaves no copy of a secret.
pub fn object<const N: usize>(fields: [(&str, Value); N]) -> Map<String, Value> {
    fields.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the fields of an object, such as one from `json!({ .. })`. Other values have none.
pub fn into_object(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

/// Overwrites every string in the JSON values with zeros. Numbers stay as they are.
pub fn wipe(values: &mut dyn Iterator<Item = &mut Value>) {
    for value in values {
        match value {
            Value::String(text) => {
                let mut bytes = std::mem::take(text).into_bytes();
                bytes.fill(0);
                // Keeps the compiler from removing the write. `zeroize` writes byte by byte, which
                // is slow for a megabyte.
                black_box(&bytes);
            }
            Value::Array(items) => wipe(&mut items.iter_mut()),
            Value::Object(map) => wipe(&mut map.values_mut()),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }
}

/// Returns the position of the first byte that matches, such as one that needs an escape.
///
/// It tests whole blocks without a branch, for which the compiler uses vector instructions.
pub fn find_byte(bytes: &[u8], matches: impl Fn(u8) -> bool) -> Option<usize> {
    const BLOCK: usize = 16;
    let has_none =
        |block: &&[u8; BLOCK]| block.iter().fold(0, |any, byte| any | u8::from(matches(*byte))) == 0;
    let skipped = bytes.as_chunks().0.iter().take_while(has_none).count() * BLOCK;
    bytes[skipped..].iter().position(|byte| matches(*byte)).map(|at| skipped + at)
}

/// Replaces escapes of lone surrogates by `\ufffd`. `None` if there are none.
fn replace_lone_surrogates(input: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    let escape = |at: usize| -> Option<u16> {
        let digits = input.get(at..at + 6)?.strip_prefix(b"\\u")?;
        u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    };
    let mut replaced: Option<Zeroizing<Vec<u8>>> = None;
    let mut at = 0;
    while let Some(next) = input.get(at..).and_then(|rest| find_byte(rest, |byte| byte == b'\\')) {
        at += next;
        at += match (escape(at), escape(at + 6)) {
            (Some(0xD800..=0xDBFF), Some(0xDC00..=0xDFFF)) => 12,
            (Some(0xD800..=0xDFFF), _) => {
                let copy = replaced.get_or_insert_with(|| Zeroizing::new(input.to_vec()));
                copy[at + 2..at + 6].copy_from_slice(b"fffd");
                6
            }
            _ => 2,
        };
    }
    replaced
}

/// What is left of the limits of one document while it is parsed.
struct Limits<'a> {
    values_left: usize,
    unique_keys: bool,
    reserve: &'a mut dyn FnMut(usize) -> bool,
    /// Bytes of the tree that are not reserved yet.
    unreserved: usize,
    /// The limit that was exceeded. `serde_json` errors hold only text.
    error: Option<JsonError>,
}

impl Limits<'_> {
    fn parse(mut self, input: &[u8]) -> Result<Value, JsonError> {
        let replaced = replace_lone_surrogates(input);
        let input = replaced.as_ref().map_or(input, |replaced| replaced.as_slice());
        let mut deserializer = serde_json::Deserializer::from_slice(input);
        // `ValueSeed` limits the depth.
        deserializer.disable_recursion_limit();
        let seed = ValueSeed { limits: &mut self, depth: 0 };
        let parsed = seed.deserialize(&mut deserializer).and_then(|value| {
            deserializer.end()?;
            Ok(value)
        });
        let value = parsed.map_err(|error| {
            self.error.unwrap_or(match error.classify() {
                Category::Eof => JsonError::UnexpectedEnd,
                _ => JsonError::Syntax { line: error.line(), column: error.column() },
            })
        })?;
        if (self.reserve)(self.unreserved) { Ok(value) } else { Err(JsonError::OutOfMemory) }
    }

    fn fail<E: serde::de::Error>(&mut self, error: JsonError) -> E {
        self.error = Some(error);
        E::custom(error)
    }

    fn count_value<E: serde::de::Error>(&mut self) -> Result<(), E> {
        let Some(left) = self.values_left.checked_sub(1) else {
            return Err(self.fail(JsonError::TooManyValues));
        };
        self.values_left = left;
        self.grow(VALUE_BYTES)
    }

    fn grow<E: serde::de::Error>(&mut self, bytes: usize) -> Result<(), E> {
        self.unreserved += bytes;
        if self.unreserved >= STEP_BYTES && !(self.reserve)(std::mem::take(&mut self.unreserved)) {
            return Err(self.fail(JsonError::OutOfMemory));
        }
        Ok(())
    }
}

/// Deserializes one value within the limits of its document.
struct ValueSeed<'a, 'b> {
    limits: &'a mut Limits<'b>,
    /// Number of arrays and objects around the value.
    depth: usize,
}

impl<'b> ValueSeed<'_, 'b> {
    fn child(&mut self) -> ValueSeed<'_, 'b> {
        ValueSeed { limits: self.limits, depth: self.depth + 1 }
    }

    fn check_depth<E: serde::de::Error>(&mut self) -> Result<(), E> {
        if self.depth < MAX_DEPTH { Ok(()) } else { Err(self.limits.fail(JsonError::TooDeep)) }
    }
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_, '_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        self.limits.count_value()?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_, '_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::String(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Value, A::Error> {
        self.check_depth()?;
        let mut array = Vec::new();
        while let Some(item) = items.next_element_seed(self.child())? {
            array.push(item);
        }
        Ok(Value::Array(array))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = fields.next_key_seed(KeySeed)? {
            let Key::Name(name) = key else {
                let text: String = fields.next_value()?;
                if text.len() > MAX_NUMBER_LENGTH {
                    return Err(self.limits.fail(JsonError::NumberTooLong));
                }
                return text.parse().map(Value::Number).map_err(A::Error::custom);
            };
            if object.is_empty() {
                self.check_depth()?;
                self.limits.grow(MAP_BYTES)?;
            }
            self.limits.count_value()?;
            let value = fields.next_value_seed(self.child())?;
            if object.insert(name, value).is_some() && self.limits.unique_keys {
                return Err(self.limits.fail(JsonError::DuplicateKey));
            }
        }
        Ok(Value::Object(object))
    }
}

enum Key {
    Name(String),
    /// With its feature `arbitrary_precision`, `serde_json` presents most numbers as a map with one
    /// private key.
    NumberMarker,
}

/// Deserializes a key. A key of the document is presented as an option, the private key of a number
/// as plain text.
struct KeySeed;

impl<'de> DeserializeSeed<'de> for KeySeed {
    type Value = Key;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Key, D::Error> {
        deserializer.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for KeySeed {
    type Value = Key;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Key, D::Error> {
        serde::Deserialize::deserialize(deserializer).map(Key::Name)
    }

    fn visit_str<E>(self, _marker: &str) -> Result<Key, E> {
        Ok(Key::NumberMarker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agrees_with_serde_json_on_ordinary_documents() {
        for text in [
            r#"{}"#,
            r#"[]"#,
            r#" { "a" : [ 1 , 2.5e-3 , true , false , null , "x\n\u00e9\ud83d\ude00" ] , "b" : { "c" : {} } } "#,
            r#""plain""#,
            "-0.0",
            "[[[]],{}]",
        ] {
            let expected: Value = serde_json::from_str(text).unwrap();
            assert_eq!(parse(text.as_bytes()), Ok(expected), "{text}");
        }
    }

    #[test]
    fn numbers_keep_every_digit() {
        for text in ["2.50", "12345678901234567890123", "1e+400", "-0.0", "0.1000"] {
            assert_eq!(parse(text.as_bytes()).unwrap().to_string(), text);
        }
    }

    #[test]
    fn an_object_with_the_private_number_marker_stays_an_object() {
        let text = br#"{"$serde_json::private::Number":"7"}"#;
        assert!(parse(text).unwrap().is_object());
        assert!(parse(br#"{"a":1,"\u0024serde_json::private::Number":"7"}"#).unwrap().is_object());
    }

    #[test]
    fn a_repeated_key_is_refused_unless_it_was_stored() {
        let text = br#"{"a":1,"b":{"a":1,"a":2}}"#;
        assert_eq!(parse(text), Err(JsonError::DuplicateKey));
        assert_eq!(parse_trusted(text).unwrap()["b"]["a"].to_string(), "2");
    }

    #[test]
    fn malformed_documents_are_refused() {
        for text in ["", "{", r#"{"a":"#, r#""abc"#, "nul"] {
            assert_eq!(parse(text.as_bytes()), Err(JsonError::UnexpectedEnd), "{text}");
        }
        for (text, column) in [
            (r#"{"a":1,}"#, 8),
            ("{a:1}", 2),
            ("[1,]", 4),
            ("NaN", 1),
            ("01", 2),
            ("1 2", 3),
            (r#"{"a":1}trailing"#, 8),
            ("\u{feff}{}", 1),
            (r#""\x""#, 3),
        ] {
            assert_eq!(parse(text.as_bytes()), Err(JsonError::Syntax { line: 1, column }), "{text}");
        }
        assert!(parse(b"\"\n\"").is_err());
        assert!(parse(b"\"\xff\"").is_err());
    }

    #[test]
    fn half_of_a_surrogate_pair_becomes_the_replacement_character() {
        for (text, expected) in [
            (r#""\ud83d""#, "\u{fffd}"),
            (r#""\ude00\ud83d\ude00 \\ud83d""#, "\u{fffd}\u{1f600} \\ud83d"),
            (r#""\ud83d\n""#, "\u{fffd}\n"),
        ] {
            assert_eq!(parse(text.as_bytes()), Ok(expected.into()), "{text}");
        }
    }

    #[test]
    fn depth_is_bounded_and_400_is_fine() {
        let nested = |depth: usize| "[".repeat(depth) + &"]".repeat(depth);
        assert!(parse(nested(400).as_bytes()).is_ok());
        assert!(parse(nested(MAX_DEPTH).as_bytes()).is_ok());
        assert_eq!(parse(nested(MAX_DEPTH + 1).as_bytes()), Err(JsonError::TooDeep));
        assert_eq!(parse("[".repeat(20_000_000).as_bytes()), Err(JsonError::TooDeep));
    }

    #[test]
    fn the_number_of_values_is_bounded() {
        let many = format!("[{}1]", "1,".repeat(MAX_VALUES));
        assert_eq!(parse(many.as_bytes()), Err(JsonError::TooManyValues));
        let long = "9".repeat(MAX_NUMBER_LENGTH + 1);
        assert_eq!(parse(long.as_bytes()), Err(JsonError::NumberTooLong));
    }

    #[test]
    fn room_is_taken_for_what_a_document_becomes_and_not_for_its_length() {
        let taken = |text: &str, room: usize| {
            let (mut taken, mut largest) = (0, 0);
            let parsed = parse_with_memory(text.as_bytes(), &mut |more| {
                taken += more;
                largest = largest.max(more);
                taken <= room
            });
            assert!(largest < STEP_BYTES + MAP_BYTES, "{largest} bytes were used before they were reserved");
            (parsed.map(drop), taken)
        };
        let deep = format!("{}1{}", "{\"a\":".repeat(400), "}".repeat(400));
        let wide = format!("[{}1]", format!("{deep},").repeat(100));
        let (parsed, bytes) = taken(&wide, usize::MAX);
        assert_eq!(parsed, Ok(()));
        assert!(bytes > 40_000 * MAP_BYTES, "{bytes} bytes for 40,000 maps");
        let (parsed, bytes) = taken(&wide, 1 << 20);
        assert_eq!(parsed, Err(JsonError::OutOfMemory));
        assert!(
            bytes < (1 << 20) + STEP_BYTES + MAP_BYTES,
            "{bytes} bytes: parsing continues without memory"
        );
        let (parsed, bytes) = taken(&format!(r#"{{"data":{{"a":"{}"}}}}"#, "x".repeat(1 << 20)), 4_096);
        assert_eq!(parsed, Ok(()), "{bytes} bytes for a long text");
    }

    #[test]
    fn errors_show_nothing_of_the_document() {
        let error = parse(br#"{"password":"hunter2" oops}"#).unwrap_err();
        let text = error.to_string();
        assert!(!text.contains("hunter2") && !text.contains("oops"), "{text}");
    }
}
