//! The times of automatic rotations.

use bincode::{Decode, Encode};
use chrono::DateTime;
use chrono_tz::Tz;
use croner::{Cron, parser::CronParser};

use crate::logical::ApiError;

pub const BOTH_FIELDS: &str = "mutually exclusive fields rotation_period and rotation_schedule were both \
    specified; only one of them can be provided";
pub const SHORT_PERIOD: &str = "rotation_period must be 5 seconds or more";

/// A period, a cron expression with an optional window, or neither.
#[derive(Default, PartialEq, Encode, Decode)]
pub struct Schedule {
    pub period_s: u64,
    pub cron: String,
    pub window_s: u64,
}

impl Schedule {
    /// Refuses fields that do not fit together, and an expression without a next time.
    pub fn check(&self, now_ms: u64) -> Result<(), ApiError> {
        Err(ApiError::invalid(match (self.period_s, !self.cron.is_empty(), self.window_s) {
            (1.., true, _) => BOTH_FIELDS,
            (1..5, ..) => SHORT_PERIOD,
            (5.., _, 1..) => "rotation_window is invalid with use of rotation_period",
            (0, false, 1..) => "cannot use rotation_window without rotation_schedule",
            (0, true, 1..3_600) => "rotation_window is invalid: rotation_window must be 3600 seconds or more",
            (0, true, _) => {
                let invalid = |why| ApiError::invalid(format!("could not parse rotation_schedule: {why}"));
                return self.next_match_ms(now_ms).map(drop).map_err(invalid);
            }
            (_, false, 0) => return Ok(()),
        }))
    }

    /// Returns the time of the rotation that follows one at `after_ms`.
    pub fn next_ms(&self, after_ms: u64) -> Option<u64> {
        match self.period_s {
            0 => self.next_match_ms(after_ms).ok(),
            period_s => Some(after_ms.saturating_add(period_s.saturating_mul(1_000))),
        }
    }

    /// Whether an automatic rotation may begin now.
    pub fn is_in_window(&self, now_ms: u64) -> bool {
        let earliest_ms = now_ms.saturating_sub(self.window_s.saturating_mul(1_000));
        self.window_s == 0 || self.next_ms(earliest_ms).is_some_and(|start_ms| start_ms <= now_ms)
    }

    fn next_match_ms(&self, after_ms: u64) -> Result<u64, String> {
        let (cron, zone) = parse(&self.cron)?;
        let after = DateTime::from_timestamp((after_ms / 1_000).cast_signed(), 0).unwrap_or_default();
        let next = cron.find_next_occurrence(&after.with_timezone(&zone), false);
        Ok(next.map_err(|_| "no date matches it")?.timestamp_millis().unsigned_abs())
    }
}

/// Parses five fields. They are in UTC, unless a prefix such as `CRON_TZ=Europe/Berlin` names a zone.
fn parse(text: &str) -> Result<(Cron, Tz), String> {
    let prefixed = text.strip_prefix("CRON_TZ=").or_else(|| text.strip_prefix("TZ="));
    let (zone, text) = prefixed.and_then(|rest| rest.split_once(' ')).unwrap_or(("UTC", text));
    let zone = zone.parse().map_err(|_| "unknown time zone")?;
    let fields = text.split_whitespace().count();
    if fields != 5 {
        return Err(format!("expected exactly 5 fields, found {fields}"));
    }
    let cron = CronParser::builder().sloppy_ranges(true).build().parse(&text.replace('?', "*"));
    Ok((cron.map_err(|_| "a field is invalid; an example is \"0 3 * * SAT\"")?, zone))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logical::time::parse_rfc3339;

    fn at(time: &str) -> u64 {
        parse_rfc3339(&format!("2026-07-{time}Z")).unwrap()
    }

    fn cron(text: &str) -> Schedule {
        Schedule { period_s: 0, cron: text.to_owned(), window_s: 3_600 }
    }

    #[test]
    fn next_time_is_after_the_last_one() {
        for (text, next) in [
            ("0 3 * * SAT", "11T03:00:00"),
            ("0/15 * ? * *", "04T03:15:00"),
            ("0 0 20 * MON", "06T00:00:00"),
            ("CRON_TZ=Europe/Berlin 0 3 * * *", "05T01:00:00"),
        ] {
            assert_eq!(cron(text).next_ms(at("04T03:00:00.5")), Some(at(next)), "{text}");
        }
        for wrong in ["@daily", "* * * * * *", "61 * * * *", "0 0 30 2 *", "TZ=Moon 0 0 * * *"] {
            assert!(cron(wrong).check(at("04T03:00:00")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn window_begins_at_each_match() {
        let times = ["04T02:59:59", "04T03:00:00", "04T03:59:59", "04T04:00:00"];
        assert_eq!(times.map(|time| cron("0 3 * * *").is_in_window(at(time))), [false, true, true, false]);
    }
}
