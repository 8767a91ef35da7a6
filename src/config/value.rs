//! Parses scalars with the type conversions of Vault: `"5"` is 5, `1` is `true`, and `30` or
//! `"30s"` are half a minute.
//!
//! The error is a phrase that follows the name of the key. It does not contain the value, which may
//! be a secret.

use std::time::Duration;

/// Parses a boolean as Go's `strconv.ParseBool`. An empty text is `false`.
pub(super) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" | "" => Ok(false),
        _ => Err("must be true or false".to_owned()),
    }
}

/// Parses an integer that is not negative.
///
/// Leading zeros are refused, because HCL reads `010` as 8.
pub(super) fn unsigned(text: &str) -> Result<u64, String> {
    let error = || "must be a whole number, 0 or greater, in decimal digits".to_owned();
    let leading_zero = text.len() > 1 && text.starts_with('0');
    if leading_zero || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(error());
    }
    text.parse().map_err(|_| error())
}

/// Parses a duration: a number of seconds, or a Go duration such as `1h30m` or `500ms`.
///
/// As in Vault, `d` is 24 hours.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = match !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        true => text.parse().ok().map(Duration::from_secs),
        false => parse_duration_ns(text).and_then(|ns| ns.try_into().ok()).map(Duration::from_nanos),
    };
    duration.ok_or_else(|| "must be a duration such as \"30s\", \"1h30m\", or a number of seconds".to_owned())
}

/// Parses a Go duration without a sign, such as `1h30m`, into nanoseconds. An empty text is 0.
pub fn parse_duration_ns(text: &str) -> Option<u128> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let (mut total, mut rest) = (0_u128, text);
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c| !is_numeric(c))?);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let unit_ns = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60 * 1_000_000_000,
            "h" => 3_600 * 1_000_000_000,
            "d" => 86_400 * 1_000_000_000,
            _ => return None,
        };
        total = total.checked_add(scaled(number, unit_ns)?)?;
        rest = tail;
    }
    Some(total)
}

/// Multiplies a number of digits and dots by a unit in nanoseconds. Only 18 decimals count.
fn scaled(number: &str, unit_ns: u128) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if fraction.contains('.') {
        return None;
    }
    let fraction = &fraction[..fraction.len().min(18)];
    let digits: u128 = [whole, fraction].concat().parse().ok()?;
    let divisor = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    (digits / divisor).checked_mul(unit_ns)?.checked_add(digits % divisor * unit_ns / divisor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn booleans_are_parsed_as_in_go() {
        for text in ["true", "1", "T", "TRUE"] {
            assert_eq!(boolean(text), Ok(true), "{text}");
        }
        for text in ["false", "0", "False", ""] {
            assert_eq!(boolean(text), Ok(false), "{text}");
        }
        for text in ["yes", "no", "2", "on", " true"] {
            assert!(boolean(text).is_err(), "{text}");
        }
    }

    #[test]
    fn integers_have_no_sign_fraction_or_leading_zero() {
        assert_eq!(unsigned("0"), Ok(0));
        assert_eq!(unsigned("1048576"), Ok(1_048_576));
        for text in ["-1", "+1", "1.5", "010", "0x10", "1e3", "18446744073709551616", "five"] {
            assert!(unsigned(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_go_durations_or_seconds() {
        let cases = [
            ("30", 30_000),
            ("30s", 30_000),
            ("1h30m", 5_400_000),
            ("1.5h", 5_400_000),
            ("500ms", 500),
            ("768h", 2_764_800_000),
            ("2d", 172_800_000),
            ("0", 0),
            ("0s", 0),
            (".5s", 500),
        ];
        for (text, milliseconds) in cases {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(milliseconds)), "{text}");
        }
        for text in
            ["-5s", "5 s", "s", "1.2.3s", "10x", "5s3", ".s", "99999999999999999999s", "1y", "300000000h"]
        {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
