//! The result of a failover drill: what was measured, the limits, and the verdict.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Limit for one request, unless the limit for the recovery time is higher.
/// A node without a quorum answers after five or six seconds.
const REQUEST_LIMIT_MS: u32 = 10_000;
/// Limit for the period whose writes the loss of a site may destroy.
const LOSS_WINDOW_LIMIT_MS: u32 = 5_000;

/// A write: its end and duration in milliseconds, and whether it was acknowledged.
/// The end counts from the start of the first write.
pub type DrillSample = (u32, f64, bool);

/// Whether a drill has met its limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// All steps succeeded, and all values are within their limits.
    Passed,
    /// A step failed, or a value exceeds its limit.
    Failed,
    /// The run ended before the drill was complete.
    Aborted,
    /// This machine cannot cause the fault.
    Skipped,
    /// The drill has no verdict yet.
    #[default]
    Unknown,
}

/// The operator's snapshot that a drill has restored.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RestoredSnapshot {
    /// Path of the file.
    pub file: String,
    /// When the snapshot was taken, in RFC 3339.
    pub created: String,
    /// Age at the start of the drill, in seconds (recovery point, RPO).
    pub age_s: u64,
    /// Limit for the age, in seconds.
    pub max_age_s: u64,
    /// Number of versions of secrets that were decrypted.
    pub secret_versions: Option<u64>,
}

/// Result of a drill. Times are in milliseconds. A value is `None` if the drill did not measure it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    /// Name of the drill.
    pub drill: String,
    /// The verdict.
    pub verdict: Verdict,
    /// Why the drill did not pass.
    pub reasons: Vec<String>,
    /// After a failure: the end of the nodes' logs, or that of a node that ended unexpectedly.
    pub log: Option<String>,
    /// Longest time without an acknowledged write after the fault (recovery time, RTO).
    pub without_writes_ms: Option<u32>,
    /// Limit for the recovery time.
    pub max_without_writes_ms: u32,
    /// Duration of the slowest request.
    pub slowest_ms: Option<u32>,
    /// Number of acknowledged writes that were lost, apart from those of the loss window.
    pub lost_writes: Option<usize>,
    /// After the loss of a site: time from the last entry of the standby site to the loss (RPO).
    pub loss_window_ms: Option<u32>,
    /// The operator's snapshot, if the drill used one.
    pub snapshot: Option<RestoredSnapshot>,
    /// Number of acknowledged writes.
    pub acknowledged: usize,
    /// Number of writes that failed. A real client would repeat them; the drill does not.
    pub errors: usize,
    /// Time from the fault until all nodes work again. It includes the time in which the drill waits.
    pub recovered_ms: Option<u32>,
    /// When the fault began.
    pub fault_ms: Option<u32>,
    /// Start and end of the longest time without an acknowledged write.
    pub outage_ms: Option<(u32, u32)>,
    /// All writes, in the order in which they ended.
    pub samples: Vec<DrillSample>,
}

impl Measurement {
    /// Creates the result of a drill that has not run yet.
    pub fn new(drill: crate::Drill, max_without_writes: Duration) -> Self {
        let max_without_writes_ms = millis(max_without_writes);
        Self { drill: drill.to_string(), max_without_writes_ms, ..Self::default() }
    }

    /// Records why the drill ended early.
    pub fn stop(&mut self, verdict: Verdict, reason: impl Into<String>) {
        self.verdict = verdict;
        self.reasons.push(reason.into());
    }

    /// Computes the values that follow from the samples. The writers stopped at `end_ms`.
    pub fn evaluate_samples(&mut self, end_ms: u32) {
        let mut times: Vec<u32> =
            self.samples.iter().filter(|sample| sample.2).map(|sample| sample.0).collect();
        (self.acknowledged, self.errors) = (times.len(), self.samples.len() - times.len());
        self.slowest_ms = self.samples.iter().map(|sample| sample.1.ceil() as u32).max();
        // Writes may never resume.
        times.extend([0, end_ms]);
        times.sort_unstable();
        let gaps = times.windows(2).map(|pair| (pair[0], pair[1]));
        let gaps = gaps.filter(|(_, to)| *to >= self.fault_ms.unwrap_or(0));
        self.outage_ms = gaps.max_by_key(|(from, to)| to - from);
        self.without_writes_ms = self.outage_ms.map(|(from, to)| to - from);
    }

    /// Returns the limit for one request.
    pub fn max_request_ms(&self) -> u32 {
        REQUEST_LIMIT_MS.max(self.max_without_writes_ms)
    }

    /// Returns whether the recovery time exceeds its limit.
    pub fn misses_rto(&self) -> bool {
        self.without_writes_ms > Some(self.max_without_writes_ms)
    }

    /// Returns whether the slowest request exceeds its limit.
    pub fn has_slow_request(&self) -> bool {
        self.slowest_ms > Some(self.max_request_ms())
    }

    /// Returns whether requests failed during a planned change of the leader, which must cause none.
    pub fn has_unexpected_errors(&self) -> bool {
        self.errors > 0
            && matches!(self.drill.parse(), Ok(crate::Drill::LeaderTransfer | crate::Drill::SiteSwitch))
    }

    /// Returns whether the operator's snapshot is older than its limit.
    pub fn has_old_snapshot(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.age_s > snapshot.max_age_s)
    }

    /// Returns whether the standby site was further behind than its limit.
    pub fn misses_rpo(&self) -> bool {
        self.loss_window_ms > Some(LOSS_WINDOW_LIMIT_MS)
    }

    /// Compares all values with their limits, and sets the verdict.
    pub fn decide(&mut self) {
        match self.verdict {
            Verdict::Aborted | Verdict::Skipped => return,
            _ => self.verdict = Verdict::Failed,
        }
        let above = |what: &str, ms: Option<u32>, limit: u32| {
            format!("{what} {}; the limit is {}", seconds(ms.unwrap_or(0)), seconds(limit))
        };
        let lost = self.lost_writes.unwrap_or(0);
        let old = self.snapshot.as_ref().filter(|_| self.has_old_snapshot());
        let missed = [
            (lost > 0).then(|| format!("{lost} acknowledged writes were lost")),
            self.misses_rpo()
                .then(|| above("the standby site was behind by", self.loss_window_ms, LOSS_WINDOW_LIMIT_MS)),
            self.misses_rto().then(|| {
                above("the cluster accepted no write for", self.without_writes_ms, self.max_without_writes_ms)
            }),
            self.has_slow_request()
                .then(|| above("the slowest request took", self.slowest_ms, self.max_request_ms())),
            self.has_unexpected_errors()
                .then(|| format!("{} requests failed; a planned change must cause no failure", self.errors)),
            old.map(|old| {
                format!("the snapshot is {} old; the limit is {}", age(old.age_s), age(old.max_age_s))
            }),
        ];
        self.reasons.extend(missed.into_iter().flatten());
        if self.reasons.is_empty() {
            self.verdict = Verdict::Passed;
        }
    }
}

/// Formats a duration in milliseconds as seconds, such as `1.25 s` or `5 s`.
pub fn seconds(ms: u32) -> String {
    let decimals = if ms.is_multiple_of(1_000) { 0 } else { 2 };
    format!("{:.decimals$} s", f64::from(ms) / 1000.0)
}

/// Formats an age in seconds, such as `42 s` or `23 h 5 min`.
pub fn age(seconds: u64) -> String {
    match (seconds / 3_600, seconds / 60 % 60) {
        (0, 0) => format!("{seconds} s"),
        (0, minutes) => format!("{minutes} min"),
        (hours, 0) => format!("{hours} h"),
        (hours, minutes) => format!("{hours} h {minutes} min"),
    }
}

/// Converts a duration to whole milliseconds.
pub fn millis(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

/// Converts a duration to milliseconds with two decimal places.
pub fn precise_millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 100_000.0).round() / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Drill;

    fn measured(drill: Drill, end_ms: u32) -> Measurement {
        let mut measured = Measurement::new(drill, Duration::from_secs(5));
        measured.samples.extend([10, 900, 910, 1_500, 1_510].map(|at| (at, 3.0, true)));
        measured.samples.extend([1_000, 1_400].map(|at| (at, 7.5, false)));
        (measured.fault_ms, measured.lost_writes) = (Some(950), Some(0));
        measured.evaluate_samples(end_ms);
        measured
    }

    #[test]
    fn the_longest_gap_after_the_fault_counts() {
        let measured = measured(Drill::LeaderKill, 1_520);
        assert_eq!((measured.without_writes_ms, measured.errors, measured.acknowledged), (Some(590), 2, 5));
        assert_eq!((measured.outage_ms, measured.slowest_ms), (Some((910, 1_500)), Some(8)));
    }

    #[test]
    fn each_missed_limit_fails_the_drill() {
        let mut good = measured(Drill::LeaderKill, 1_520);
        let old = RestoredSnapshot { age_s: 93_900, max_age_s: 90_000, ..RestoredSnapshot::default() };
        for (mut bad, reason) in [
            (Measurement { lost_writes: Some(3), ..good.clone() }, "3 acknowledged writes were lost"),
            (measured(Drill::LeaderKill, 9_000), "accepted no write for 7.49 s; the limit is 5 s"),
            (Measurement { loss_window_ms: Some(6_000), ..good.clone() }, "behind by 6 s; the limit is 5 s"),
            (Measurement { slowest_ms: Some(15_000), ..good.clone() }, "took 15 s; the limit is 10 s"),
            (measured(Drill::LeaderTransfer, 1_520), "2 requests failed"),
            (Measurement { snapshot: Some(old), ..good.clone() }, "is 26 h 5 min old; the limit is 25 h"),
        ] {
            bad.decide();
            assert_eq!((bad.verdict, bad.reasons.len()), (Verdict::Failed, 1), "{reason}");
            assert!(bad.reasons[0].contains(reason), "{:?}", bad.reasons);
        }
        good.decide();
        assert_eq!(good.verdict, Verdict::Passed);
    }
}
