//! Parses times of the API (RFC 3339), and converts them to the formats that tables use.

use chrono::{DateTime, FixedOffset, SecondsFormat, Utc};

/// A point in time, with the UTC offset that the server sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timestamp(DateTime<FixedOffset>);

impl Timestamp {
    /// Parses `2006-01-02T15:04:05[.999999999](Z|±hh:mm)`.
    pub fn parse(text: &str) -> Option<Timestamp> {
        DateTime::parse_from_rfc3339(text).ok().map(Timestamp)
    }

    /// Parses the date in an HTTP header, such as `Sun, 06 Nov 1994 08:49:37 GMT`.
    pub fn parse_http(text: &str) -> Option<Timestamp> {
        DateTime::parse_from_rfc2822(text).ok().map(Timestamp)
    }

    /// Converts seconds since the Unix epoch to a time in UTC.
    /// A number outside of the supported range becomes the latest possible time.
    pub fn from_unix(seconds: i64) -> Timestamp {
        Timestamp(DateTime::from_timestamp(seconds, 0).unwrap_or(DateTime::<Utc>::MAX_UTC).fixed_offset())
    }

    /// Number of seconds since the Unix epoch.
    pub fn unix(&self) -> i64 {
        self.0.timestamp()
    }

    /// Formats the time as RFC 3339, without fractions of a second.
    pub fn whole_seconds(&self) -> String {
        self.0.to_rfc3339_opts(SecondsFormat::Secs, true)
    }

    /// Formats the time like Go's `time.RFC822`: `22 Nov 26 10:55 UTC`.
    pub fn rfc822(&self) -> String {
        let zone = if self.is_utc() { "UTC" } else { "%z" };
        self.0.format(&format!("%d %b %y %H:%M {zone}")).to_string()
    }

    /// Formats the time like Go's `Time.String()`: `2026-11-22 10:55:56.6 +0000 UTC`.
    pub fn go_string(&self) -> String {
        let fraction = format!(".{:09}", self.0.timestamp_subsec_nanos());
        let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
        let zone = if self.is_utc() { "+0000 UTC" } else { "%z %z" };
        self.0.format(&format!("%Y-%m-%d %H:%M:%S{fraction} {zone}")).to_string()
    }

    fn is_utc(&self) -> bool {
        self.0.offset().local_minus_utc() == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_the_formats_of_go() {
        let time = Timestamp::parse("2026-11-02T10:55:56.600000Z").unwrap();
        assert_eq!(time.rfc822(), "02 Nov 26 10:55 UTC");
        assert_eq!(time.go_string(), "2026-11-02 10:55:56.6 +0000 UTC");
        assert_eq!(time.whole_seconds(), "2026-11-02T10:55:56Z");
        let time = Timestamp::parse("2026-01-02T10:55:56+02:00").unwrap();
        assert_eq!(
            (time.rfc822(), time.go_string()),
            ("02 Jan 26 10:55 +0200".into(), "2026-01-02 10:55:56 +0200 +0200".into())
        );
        assert_eq!(time.whole_seconds(), "2026-01-02T10:55:56+02:00");
    }

    #[test]
    fn invalid_times_are_refused() {
        for text in ["", "2026-11-02", "2026-13-02T10:55:56Z", "2026-11-02T10:55:56", "ü026-11-02T10:55:56Z"]
        {
            assert_eq!(Timestamp::parse(text), None, "{text}");
        }
        assert_eq!(Timestamp::parse_http("yesterday"), None);
    }

    #[test]
    fn seconds_since_1970_are_converted_both_ways() {
        for (text, seconds) in [
            ("1969-12-31T23:59:59Z", -1),
            ("2000-02-29T12:00:00Z", 951_825_600),
            ("9999-12-31T23:59:59Z", 253_402_300_799),
        ] {
            assert_eq!(Timestamp::from_unix(seconds).whole_seconds(), text);
            assert_eq!(Timestamp::parse(text).unwrap().unix(), seconds);
        }
        assert_eq!(Timestamp::parse_http("Sun, 06 Nov 1994 08:49:37 GMT").unwrap().unix(), 784_111_777);
    }
}
