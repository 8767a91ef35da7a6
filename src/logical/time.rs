//! Times in RFC 3339 and durations in Go's notation.

use std::time::Duration;

use chrono::DateTime;
pub use keystead_client::documents::rfc3339;
use serde_json::Value;

use crate::config::parse_duration_ns;

/// Parses an RFC 3339 time into milliseconds since the Unix epoch.
///
/// It can have any fraction and time zone.
pub fn parse_rfc3339(text: &str) -> Option<u64> {
    u64::try_from(DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis()).ok()
}

/// Go's zero time, which Vault returns when a time is not set.
pub const ZERO_TIME: &str = "0001-01-01T00:00:00Z";

/// Parses a JSON duration into seconds: an integer, or a string such as `90` or `1h30m`.
///
/// Also accepts `d` for days. Durations can be negative.
pub fn parse_duration_s(value: &Value) -> Option<i64> {
    match value {
        Value::Number(number) => number.as_i64(),
        Value::String(text) => parse_duration_text_s(text.trim()),
        _ => None,
    }
}

fn parse_duration_text_s(text: &str) -> Option<i64> {
    const MAX_S: i64 = 9_000_000_000_000_000;
    if let Ok(seconds) = text.parse::<i64>() {
        return Some(seconds);
    }
    let amount = text.strip_prefix(['-', '+']).unwrap_or(text);
    let seconds = i64::try_from(parse_duration_ns(amount)? / 1_000_000_000).ok().filter(|s| *s <= MAX_S)?;
    // Zero often means "no limit", so a shorter duration becomes one second.
    let seconds = seconds.max(amount.contains(|c| matches!(c, '1'..='9')).into());
    Some(if text.starts_with('-') { -seconds } else { seconds })
}

/// Formats seconds like Go's `Duration.String`: 90 is `1m30s`, 3600 is `1h0m0s`.
pub fn go_duration(seconds: i64) -> String {
    let sign = if seconds < 0 { "-" } else { "" };
    let whole = seconds.unsigned_abs();
    let (hours, minutes, rest) = (whole / 3_600, whole / 60 % 60, whole % 60);
    if hours > 0 {
        format!("{sign}{hours}h{minutes}m{rest}s")
    } else if minutes > 0 {
        format!("{sign}{minutes}m{rest}s")
    } else {
        format!("{sign}{rest}s")
    }
}

/// Like [`go_duration`], without parts that are zero: `1h`, `30m`, `1m30s`.
pub fn short_duration(seconds: u64) -> String {
    let mut text = go_duration(i64::try_from(seconds).unwrap_or(i64::MAX));
    for zero in ["m0s", "h0m"] {
        if text.ends_with(zero) {
            text.truncate(text.len() - 2);
        }
    }
    text
}

/// Like [`go_duration`], with fractions of a second: `1.999744654s`, `2.5ms`.
pub fn go_duration_exact(duration: Duration) -> String {
    let (whole, nanos) = (duration.as_secs(), duration.subsec_nanos());
    let trimmed = |number: u64, nanos: u32, digits: usize| {
        let fraction = format!("{nanos:0digits$}");
        let fraction = fraction.trim_end_matches('0');
        if fraction.is_empty() { number.to_string() } else { format!("{number}.{fraction}") }
    };
    if whole > 0 {
        let text = go_duration(i64::try_from(whole).unwrap_or(i64::MAX));
        let rest = (whole % 60).to_string();
        let front = text.strip_suffix('s').and_then(|text| text.strip_suffix(&rest)).unwrap_or_default();
        return format!("{front}{}s", trimmed(whole % 60, nanos, 9));
    }
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", trimmed(u64::from(nanos / 1_000), nanos % 1_000, 3)),
        _ => format!("{}ms", trimmed(u64::from(nanos / 1_000_000), nanos % 1_000_000, 6)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_the_format_rfc3339() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000000000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000000000Z"),
            (1_716_992_982_120, "2024-05-29T14:29:42.120000000Z"),
            (1_716_992_982_007, "2024-05-29T14:29:42.007000000Z"),
            (4_102_444_799_999, "2099-12-31T23:59:59.999000000Z"),
            (253_402_300_800_050, "10000-01-01T00:00:00.050000000Z"),
        ] {
            assert_eq!(rfc3339(ms), text);
            assert_eq!(parse_rfc3339(text), Some(ms).filter(|_| !text.starts_with("10000")));
        }
        for (text, ms) in [
            ("1970-01-01T01:00:00+01:00", Some(0)),
            ("2024-05-29T14:29:42.1239-00:30", Some(1_716_994_782_123)),
            ("2024-05-29", None),
            ("2024-13-29T14:29:42Z", None),
            ("2024-05-29T14:29Z", None),
            ("2024-05-29T14:29:42.xZ", None),
            ("1969-12-31T23:59:59Z", None),
        ] {
            assert_eq!(parse_rfc3339(text), ms, "{text}");
        }
    }

    #[test]
    fn impossible_dates_are_refused() {
        for date in ["2024-02-30", "2024-02-31", "2023-02-29", "2100-02-29", "2024-04-31"] {
            assert_eq!(parse_rfc3339(&format!("{date}T00:00:00Z")), None, "{date}");
        }
        assert_eq!(parse_rfc3339("2024-02-29 00:00:00z"), Some(1_709_164_800_000));
        assert_eq!(parse_rfc3339("2016-12-31T23:59:60Z"), Some(1_483_228_800_000), "a leap second");
    }

    #[test]
    fn durations_are_parsed() {
        for (sent, seconds) in [
            (Value::from(30), Some(30)),
            (Value::from("30"), Some(30)),
            (Value::from("30s"), Some(30)),
            (Value::from("1h30m"), Some(5_400)),
            (Value::from("7d"), Some(604_800)),
            (Value::from("0s"), Some(0)),
            (Value::from(""), Some(0)),
            (Value::from("-1s"), Some(-1)),
            (Value::from("1.5m"), Some(90)),
            (Value::from("500ms"), Some(1)),
            (Value::from("0.1ns"), Some(1)),
            (Value::from("300000000h"), Some(1_080_000_000_000)),
            (Value::from("0.50000000000000000000h"), Some(1_800)),
            (Value::from("0ms"), Some(0)),
            (Value::from("xyz"), None),
            (Value::from("5x"), None),
            (Value::from("h"), None),
            (Value::from("9999999999999999999h"), None),
            (Value::from(vec![1]), None),
        ] {
            assert_eq!(parse_duration_s(&sent), seconds, "{sent}");
        }
    }

    #[test]
    fn durations_are_formatted_like_in_go() {
        for (seconds, text) in [(0, "0s"), (59, "59s"), (90, "1m30s"), (3_600, "1h0m0s"), (-1, "-1s")] {
            assert_eq!(go_duration(seconds), text);
            if seconds >= 0 {
                assert_eq!(go_duration_exact(Duration::from_secs(seconds as u64)), text);
            }
        }
        for (nanos, text) in [
            (1, "1ns"),
            (1_500, "1.5µs"),
            (999_000_000, "999ms"),
            (2_000_010, "2.00001ms"),
            (1_999_744_654, "1.999744654s"),
            (70_250_000_000, "1m10.25s"),
        ] {
            assert_eq!(go_duration_exact(Duration::from_nanos(nanos)), text);
        }
    }
}
