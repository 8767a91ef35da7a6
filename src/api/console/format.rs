//! Formats values for pages: fields of the API's documents, times, sizes and links.

use std::{
    cmp::Reverse,
    fmt::{self, Display, Write as _},
};

use keystead_raft::wall_ms;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::{
    logical::time::{parse_rfc3339, rfc3339},
    secret::SecretString,
};

/// Maximum number of versions in the list of a secret or a key.
pub(super) const MAX_VERSIONS: usize = 25;

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED.remove(b'/');

/// Reads the fields of a JSON object. A missing field is empty, zero or false.
pub(super) trait JsonFields {
    /// Returns a field as it is.
    fn field(&self, name: &str) -> &Value;

    /// Returns a string.
    fn text(&self, name: &str) -> &str {
        self.field(name).as_str().unwrap_or_default()
    }

    /// Returns a whole number.
    fn number(&self, name: &str) -> u64 {
        self.field(name).as_u64().unwrap_or_default()
    }

    /// Returns a boolean.
    fn flag(&self, name: &str) -> bool {
        self.field(name).as_bool().unwrap_or_default()
    }

    /// Returns the items of an array.
    fn items(&self, name: &str) -> &[Value] {
        self.field(name).as_array().map_or(&[], Vec::as_slice)
    }

    /// Returns the strings of an array.
    fn texts(&self, name: &str) -> Vec<&str> {
        self.items(name).iter().filter_map(Value::as_str).collect()
    }

    /// Returns the names and values of an object.
    fn entries(&self, name: &str) -> Vec<(&str, &Value)> {
        self.field(name)
            .as_object()
            .into_iter()
            .flatten()
            .map(|(name, value)| (name.as_str(), value))
            .collect()
    }

    /// Returns the newest versions in an object whose names are version numbers.
    fn newest_versions(&self, name: &str) -> Vec<(u64, &Value)> {
        let all = self.entries(name).into_iter();
        let mut versions: Vec<_> =
            all.filter_map(|(number, version)| Some((number.parse().ok()?, version))).collect();
        versions.sort_by_key(|(number, _)| Reverse(*number));
        versions.truncate(MAX_VERSIONS);
        versions
    }

    /// Returns an object of strings as `name=value`.
    fn labels(&self, name: &str) -> Vec<String> {
        let label = |(name, value): (&str, &Value)| format!("{name}={}", value.as_str().unwrap_or_default());
        self.entries(name).into_iter().map(label).collect()
    }

    /// Returns an RFC 3339 time as [`time_of`] does.
    fn time(&self, name: &str) -> String {
        time_of(self.text(name))
    }

    /// Returns an RFC 3339 time as [`relative_time_of`] does.
    fn relative_time(&self, name: &str) -> String {
        relative_time_of(self.text(name))
    }
}

impl JsonFields for Value {
    fn field(&self, name: &str) -> &Value {
        &self[name]
    }
}

/// Counts the bytes of a text, and fails beyond a limit.
struct ByteCounter {
    bytes: usize,
    max_bytes: usize,
}

impl fmt::Write for ByteCounter {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.bytes += text.len();
        if self.bytes <= self.max_bytes { Ok(()) } else { Err(fmt::Error) }
    }
}

/// Formats a text with secrets. It counts first, because a buffer that grows leaves copies behind.
///
/// # Errors
/// The text is longer than `max_bytes`, or cannot be formatted.
pub(super) fn secret_text(text: &dyn Display, max_bytes: usize) -> Result<String, fmt::Error> {
    let mut counter = ByteCounter { bytes: 0, max_bytes };
    write!(counter, "{text}")?;
    // A relative time in the text can become longer between the two runs.
    let mut formatted = String::with_capacity(counter.bytes + 64);
    write!(formatted, "{text}").map(|()| formatted)
}

/// Formats the data of a secret as JSON. It is indented, unless deep nesting makes that too long.
pub(super) fn secret_json(value: &Value) -> SecretString {
    let compact = SecretString::new(secret_text(value, usize::MAX).expect("a JSON value can be formatted"));
    secret_text(&format_args!("{value:#}"), 4 * compact.len() + 1_024).map_or(compact, SecretString::new)
}

/// Returns a string as it is, if a browser can show it, and any other value as JSON.
pub(super) fn as_text(value: &Value) -> SecretString {
    let text = value.as_str().filter(|text| is_plain(text));
    text.map_or_else(|| secret_json(value), |text| SecretString::new(text.to_owned()))
}

/// Whether a browser leaves a text unchanged. It changes carriage returns and NUL characters.
pub(super) fn is_plain(text: &str) -> bool {
    !text.contains(['\r', '\0'])
}

/// Formats milliseconds since the Unix epoch, such as `2026-03-01 14:05 UTC`.
pub(super) fn time(ms: u64) -> String {
    format!(
        "{} UTC",
        rfc3339(ms).chars().take("2026-03-01T14:05".len()).collect::<String>().replace('T', " ")
    )
}

/// Formats the relative_time of a time from now, such as `3 hours ago` or `in 30 days`.
pub(super) fn relative_time(ms: u64, now_ms: u64) -> String {
    let minutes = (ms.abs_diff(now_ms) + 30_000) / 60_000;
    let length = match minutes {
        0 if ms <= now_ms => return "just now".to_owned(),
        0..90 => count(minutes.max(1), "minute"),
        90..2_160 => count((minutes + 30) / 60, "hour"),
        _ => count((minutes + 720) / 1_440, "day"),
    };
    if ms <= now_ms { format!("{length} ago") } else { format!("in {length}") }
}

/// Formats an RFC 3339 time as [`time`] does. Another text gives an empty one.
pub(super) fn time_of(text: &str) -> String {
    parse_rfc3339(text).map(time).unwrap_or_default()
}

/// Formats an RFC 3339 time as [`relative_time`] does. Another text gives an empty one.
pub(super) fn relative_time_of(text: &str) -> String {
    parse_rfc3339(text).map(|ms| relative_time(ms, wall_ms())).unwrap_or_default()
}

/// Formats a number with a noun, such as `1 key` or `2 keys`.
pub(super) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Percent-encodes the value of a URL's parameter.
pub(super) fn encode_parameter(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Percent-encodes a path, except for its slashes.
pub(super) fn encode_path(path: &str) -> String {
    utf8_percent_encode(path, ESCAPED_IN_PATH).to_string()
}

/// The text and the address of a link.
pub(super) struct Link {
    pub text: String,
    pub url: String,
}

impl Link {
    /// Creates a link.
    pub fn new(text: &str, url: &str) -> Self {
        Self { text: text.to_owned(), url: url.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distances_are_rounded() {
        const NOW_MS: u64 = 1 << 40;
        assert_eq!(relative_time(NOW_MS - 5_000, NOW_MS), "just now");
        assert_eq!(relative_time(NOW_MS + 5_000, NOW_MS), "in 1 minute");
        assert_eq!(relative_time(NOW_MS - 3 * 3_600_000, NOW_MS), "3 hours ago");
        assert_eq!(relative_time(NOW_MS + 30 * 86_400_000 - 2_000, NOW_MS), "in 30 days");
    }

    #[test]
    fn deep_json_is_not_indented() {
        let deep = (0..400).fold(Value::from(vec![0; 10_000]), |inner, _| Value::Array(vec![inner]));
        assert_eq!(secret_json(&deep).expose(), deep.to_string());
        assert_eq!(secret_json(&Value::from([1])).expose(), "[\n  1\n]");
    }

    #[test]
    fn names_cannot_end_a_url() {
        assert_eq!(encode_path("a b/<c>?d#e%"), "a%20b/%3Cc%3E%3Fd%23e%25");
        assert_eq!(encode_parameter("a/b&c=d"), "a%2Fb%26c%3Dd");
    }
}
