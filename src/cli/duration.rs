//! Durations in the notation of the language Go, in which Vault is written.

use std::{fmt, time::Duration};

use crate::{config::parse_duration, logical::time::go_duration_exact};

/// A duration in nanoseconds, like Go's `time.Duration`.
/// [`Display`](fmt::Display) writes the same text as Go's `String()`.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct GoDuration(pub i64);

impl GoDuration {
    /// Converts seconds to a duration of at most 292 years.
    pub fn from_secs(seconds: i64) -> GoDuration {
        GoDuration(seconds.saturating_mul(1_000_000_000))
    }

    /// Converts the duration. `None` if it is negative.
    pub fn unsigned(self) -> Option<Duration> {
        u64::try_from(self.0).ok().map(Duration::from_nanos)
    }

    /// Parses the value of a flag or variable: seconds, or a duration such as `1h30m` or `-7d`.
    ///
    /// # Errors
    /// The message of Go's `time.ParseDuration`.
    pub fn parse_flag(text: &str) -> Result<GoDuration, String> {
        let (sign, amount) = match text.strip_prefix('-') {
            Some(amount) => (-1, amount),
            None => (1, text.strip_prefix('+').unwrap_or(text)),
        };
        let duration = parse_duration(amount).ok().filter(|_| !amount.is_empty());
        let nanos = duration.and_then(|duration| i64::try_from(duration.as_nanos()).ok());
        nanos.map(|nanos| GoDuration(sign * nanos)).ok_or_else(|| format!("time: invalid duration {text:?}"))
    }

    /// Formats the duration for tables, without the parts that are zero: `1h`, `59m59s`, `1h5s`.
    pub fn short(self) -> String {
        let mut text = self.to_string();
        if text.ends_with("m0s") {
            text.truncate(text.len() - 2);
        }
        match text.find("h0m") {
            Some(at) => format!("{}{}", &text[..=at], &text[at + 3..]),
            None => text,
        }
    }
}

impl fmt::Display for GoDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.0 < 0 { "-" } else { "" };
        write!(f, "{sign}{}", go_duration_exact(Duration::from_nanos(self.0.unsigned_abs())))
    }
}

impl serde::Serialize for GoDuration {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn durations_print_as_in_go() {
        for (nanos, text) in [
            (0, "0s"),
            (1, "1ns"),
            (1_500, "1.5µs"),
            (250_000_000, "250ms"),
            (1_999_744_654, "1.999744654s"),
            (90 * SECOND, "1m30s"),
            (3600 * SECOND, "1h0m0s"),
            (-5 * 60 * SECOND, "-5m0s"),
        ] {
            assert_eq!(GoDuration(nanos).to_string(), text);
        }
    }

    #[test]
    fn the_short_form_leaves_zero_parts_out() {
        for (seconds, text) in [
            (0, "0s"),
            (30, "30s"),
            (600, "10m"),
            (1800, "30m"),
            (3600, "1h"),
            (3605, "1h5s"),
            (36_000, "10h"),
            (3599, "59m59s"),
            (2_764_800, "768h"),
            (2_764_798, "767h59m58s"),
        ] {
            assert_eq!(GoDuration::from_secs(seconds).short(), text);
        }
    }

    #[test]
    fn flags_take_go_durations_and_bare_seconds() {
        for (text, nanos) in [
            ("90", 90 * SECOND),
            ("0", 0),
            ("1h30m", 5400 * SECOND),
            ("1.5s", 1_500_000_000),
            (".5m", 30 * SECOND),
            ("-5m", -300 * SECOND),
            ("7d", 7 * 86_400 * SECOND),
            ("100ms", 100_000_000),
        ] {
            assert_eq!(GoDuration::parse_flag(text), Ok(GoDuration(nanos)), "{text}");
        }
        for text in ["", "abc", "1x", "1h2", ".", "1..5s", "s", "-", "99999999999h"] {
            assert!(GoDuration::parse_flag(text).is_err(), "{text}");
        }
    }
}
