//! JSON output with the same escaping as Go's `encoding/json`, which clients compare byte by byte.

use std::io;

use serde::Serialize;
use serde_json::ser::{CompactFormatter, Formatter, Serializer};

use super::json::find_byte;

/// Serializes a value as JSON like Go's `encoding/json`, without a trailing newline.
///
/// # Panics
/// Panics if the value has a map with keys that are not strings.
pub fn to_string<T: Serialize + ?Sized>(value: &T) -> String {
    to_string_with_capacity(512, value)
}

/// Like [`to_string`], for documents with key shares: leaves no copies of them in freed memory.
///
/// A buffer that grows would leave copies, so this one is large enough for all shares at once.
pub fn shares_to_string<T: Serialize + ?Sized>(value: &T) -> String {
    // Two sets of 255 shares, each in hexadecimal and in base64.
    to_string_with_capacity(128 << 10, value)
}

fn to_string_with_capacity<T: Serialize + ?Sized>(capacity: usize, value: &T) -> String {
    let mut out = Vec::with_capacity(capacity);
    let mut serializer = Serializer::with_formatter(&mut out, GoFormatter(CompactFormatter));
    value.serialize(&mut serializer).expect("all keys are strings, and writing to memory does not fail");
    String::from_utf8(out).expect("serde_json writes UTF-8")
}

/// Appends a JSON document to `out`. Escapes `<`, `>` and `&` in its strings, as Go does.
///
/// The escaped characters can only occur in strings, so the document need not be parsed.
pub fn push_escaped(out: &mut String, document: &str) {
    for (plain, escape) in split_at_escapes(document) {
        out.push_str(plain);
        out.push_str(escape);
    }
}

/// Splits a text into parts and the escape sequences that replace the characters after them. A
/// sequence can be empty.
fn split_at_escapes(mut text: &str) -> impl Iterator<Item = (&str, &'static str)> {
    // U+2028 and U+2029 begin with the byte 0xE2, like other characters of three bytes.
    let may_need_escape = |byte| (byte == b'<') | (byte == b'>') | (byte == b'&') | (byte == 0xE2);
    std::iter::from_fn(move || {
        let end = match find_byte(text.as_bytes(), may_need_escape) {
            Some(at) => at + text[at..].chars().next()?.len_utf8(),
            None => text.len(),
        };
        let part;
        (part, text) = text.split_at(end);
        let last = part.chars().next_back()?;
        let escape = escape(last);
        let length = if escape.is_empty() { part.len() } else { part.len() - last.len_utf8() };
        Some((&part[..length], escape))
    })
}

/// The escape sequence for a character, or an empty string if it needs none.
fn escape(character: char) -> &'static str {
    match character {
        '<' => "\\u003c",
        '>' => "\\u003e",
        '&' => "\\u0026",
        '\u{2028}' => "\\u2028",
        '\u{2029}' => "\\u2029",
        _ => "",
    }
}

struct GoFormatter(CompactFormatter);

impl Formatter for GoFormatter {
    fn write_string_fragment<W: io::Write + ?Sized>(&mut self, out: &mut W, text: &str) -> io::Result<()> {
        for (plain, escape) in split_at_escapes(text) {
            self.0.write_string_fragment(out, plain)?;
            out.write_all(escape.as_bytes())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn keys_and_values_are_escaped() {
        let value = json!({"<k>": "a&b\u{2028}\n\"é"});
        assert_eq!(to_string(&value), "{\"\\u003ck\\u003e\":\"a\\u0026b\\u2028\\n\\\"é\"}");
    }

    #[test]
    fn escapes_are_found_at_every_position() {
        for length in 0..70 {
            let plain = "x".repeat(length);
            let mut out = String::new();
            push_escaped(&mut out, &["", "<", "€", "\u{2029}", "é&", ""].join(&plain));
            assert_eq!(out, ["", "\\u003c", "€", "\\u2029", "é\\u0026", ""].join(&plain));
        }
    }
}
