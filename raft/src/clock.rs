//! Cluster time, and detection of suspended machines.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use keystead_storage::units;
use parking_lot::Mutex;

/// Minimum jump of cluster time that is logged.
const LOGGED_JUMP_NS: u128 = 5_000 * NS_PER_MS;
/// Maximum age of the leader's time and of the members' clocks.
const ESTIMATE_AGE: Duration = Duration::from_secs(60);
const NS_PER_MS: u128 = 1_000_000;

/// Clock that all nodes share and that never goes backwards. Tokens and leases expire by it.
/// Its unit is milliseconds since the Unix epoch.
///
/// It advances with the monotonic clock and approaches the wall clocks of a majority of the voters,
/// by at most a tenth of the elapsed time. It jumps forward only if no leader has reported the time
/// recently, for example after the whole cluster was down. A single wrong clock has no effect.
pub(crate) struct ClusterClock {
    inner: Mutex<Anchor>,
}

/// Cluster time at an instant of the monotonic clock.
/// It has nanoseconds, so that frequent updates lose nothing.
struct Anchor {
    cluster_ns: u128,
    at: Instant,
    /// Last time that a leader, possibly this node, reported the time.
    last_report: Option<Instant>,
    /// Wall clocks of a majority, and when they were read.
    majority: Option<(MajorityTime, Instant)>,
    /// Latest reported time. Slewing may set `cluster_ns` back below it.
    reported_ns: u128,
}

/// Time range on which the wall clocks of a majority of the voters agree.
/// In milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MajorityTime {
    /// A majority of the clocks shows this time or a later one.
    pub at_least_ms: u64,
    /// A majority of the clocks shows this time or an earlier one.
    pub at_most_ms: u64,
}

impl MajorityTime {
    /// Computes the time range on which the wall clocks of a majority of `voters` voters agree.
    /// Returns `None` if fewer than a majority of the clocks are known.
    pub(crate) fn of(mut clocks_ms: Vec<u64>, voters: usize) -> Option<Self> {
        let quorum = voters / 2 + 1;
        clocks_ms.sort_unstable();
        let at_least_ms = *clocks_ms.len().checked_sub(quorum).and_then(|at| clocks_ms.get(at))?;
        let at_most_ms = *clocks_ms.get(quorum - 1)?;
        Some(Self { at_least_ms, at_most_ms })
    }
}

impl Anchor {
    fn now_ns(&self, now: Instant) -> u128 {
        self.cluster_ns + now.duration_since(self.at).as_nanos()
    }

    /// The time to report, which never goes backwards.
    fn report_ms(&mut self, now: Instant) -> u64 {
        self.reported_ns = self.reported_ns.max(self.now_ns(now));
        to_ms(self.reported_ns)
    }

    fn set(&mut self, cluster_ns: u128, now: Instant) {
        self.cluster_ns = cluster_ns;
        self.at = now;
    }

    /// Whether a leader reported the time recently.
    fn is_reported(&self, now: Instant) -> bool {
        self.last_report.is_some_and(|last_report| now.duration_since(last_report) < ESTIMATE_AGE)
    }

    /// The range of the majority, advanced to `now`.
    fn majority_ns(&self, now: Instant) -> Option<(u128, u128)> {
        let (time, at) = self.majority?;
        let since = now.duration_since(at);
        let now_ns = |ms: u64| u128::from(ms) * NS_PER_MS + since.as_nanos();
        (since < ESTIMATE_AGE).then(|| (now_ns(time.at_least_ms), now_ns(time.at_most_ms)))
    }
}

/// Returns the wall clock of this machine, in milliseconds since the Unix epoch.
pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Returns the time since the machine started. Unlike [`Instant`], it counts a suspension.
pub(crate) fn uptime() -> Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

impl ClusterClock {
    /// Creates a clock that has no time until a log entry or a message of the leader sets it.
    pub(crate) fn new() -> Self {
        let inner =
            Anchor { cluster_ns: 0, at: Instant::now(), last_report: None, majority: None, reported_ns: 0 };
        Self { inner: Mutex::new(inner) }
    }

    /// Records the cluster time that the current leader reported.
    pub(crate) fn record_leader_time(&self, cluster_ms: u64) {
        let mut anchor = self.inner.lock();
        let now = Instant::now();
        let later = anchor.now_ns(now).max(u128::from(cluster_ms) * NS_PER_MS);
        anchor.set(later, now);
        anchor.last_report = Some(now);
    }

    /// Moves cluster time forward to that of a log entry, unless it is later already.
    /// The entry may be old, so its time is only a lower limit.
    pub(crate) fn raise_to(&self, cluster_ms: u64) {
        let mut anchor = self.inner.lock();
        let now = Instant::now();
        let later = anchor.now_ns(now).max(u128::from(cluster_ms) * NS_PER_MS);
        anchor.set(later, now);
    }

    /// Records the wall clocks of a majority of the voters, to which cluster time is adjusted.
    pub(crate) fn set_majority(&self, time: MajorityTime) {
        self.inner.lock().majority = Some((time, Instant::now()));
    }

    /// Returns whether cluster time is reliable enough for a new leader to serve requests.
    /// A leader must have reported it recently, or the clocks of a majority must be known.
    pub(crate) fn is_known(&self) -> bool {
        let anchor = self.inner.lock();
        let now = Instant::now();
        anchor.is_reported(now) || anchor.majority_ns(now).is_some()
    }

    /// Returns the cluster time in milliseconds since the Unix epoch.
    pub(crate) fn now_ms(&self) -> u64 {
        self.inner.lock().report_ms(Instant::now())
    }

    /// Adjusts cluster time towards the wall clocks of the majority and returns it. Leader only.
    pub(crate) fn adjusted_now_ms(&self) -> u64 {
        let mut anchor = self.inner.lock();
        let now = Instant::now();
        let elapsed = now.duration_since(anchor.at).as_nanos();
        let here = anchor.cluster_ns + elapsed;
        let reported = anchor.is_reported(now);
        let moved = match anchor.majority_ns(now) {
            Some((at_least, _)) if here < at_least && !reported => {
                let jump = at_least - here;
                if jump > LOGGED_JUMP_NS && anchor.cluster_ns > LOGGED_JUMP_NS {
                    let by = units::duration(Duration::from_millis(to_ms(jump)));
                    tracing::info!(by, "cluster time jumped forward to the clocks of the majority");
                }
                at_least
            }
            Some((at_least, _)) if here < at_least => here + (elapsed / 10).min(at_least - here),
            Some((_, at_most)) if here > at_most => here - (elapsed / 10).min(here - at_most),
            _ => here,
        };
        anchor.set(moved, now);
        if reported || anchor.majority_ns(now).is_some() {
            anchor.last_report = Some(now);
        }
        anchor.report_ms(now)
    }
}

fn to_ms(ns: u128) -> u64 {
    u64::try_from(ns / NS_PER_MS).unwrap_or(u64::MAX)
}

impl Default for ClusterClock {
    fn default() -> Self {
        Self::new()
    }
}

/// Detects that this machine was suspended, which makes the leader lease unreliable.
/// While it is suspended, CLOCK_BOOTTIME advances and CLOCK_MONOTONIC does not.
pub(crate) struct SuspendWatch {
    /// The last difference, and when it last changed.
    inner: Mutex<(Option<i128>, Option<Instant>)>,
}

/// Minimum change that means a suspension. Smaller ones are measurement errors.
const SUSPENDED_NS: i128 = 5_000_000;
/// Maximum duration of a usable measurement.
const SPREAD_NS: i128 = 1_000_000;

/// Returns CLOCK_BOOTTIME minus CLOCK_MONOTONIC.
/// `None` if the thread was interrupted during the measurement.
fn boottime_minus_monotonic_ns() -> Option<i128> {
    use rustix::time::{ClockId, clock_gettime};
    let ns = |id| {
        let t = clock_gettime(id);
        i128::from(t.tv_sec) * 1_000_000_000 + i128::from(t.tv_nsec)
    };
    let (before, boot, after) = (ns(ClockId::Monotonic), ns(ClockId::Boottime), ns(ClockId::Monotonic));
    (after - before < SPREAD_NS).then(|| boot - before)
}

impl SuspendWatch {
    /// Starts watching whether this machine is suspended.
    pub(crate) fn new() -> Self {
        Self { inner: Mutex::new((boottime_minus_monotonic_ns(), None)) }
    }

    /// Returns whether the machine was suspended during the last `window`.
    pub(crate) fn suspended_within(&self, window: Duration) -> bool {
        let difference = boottime_minus_monotonic_ns();
        let mut inner = self.inner.lock();
        if let Some(difference) = difference {
            if inner.0.is_some_and(|before| (difference - before).abs() > SUSPENDED_NS) {
                inner.1 = Some(Instant::now());
            }
            inner.0 = Some(difference);
        }
        inner.1.is_some_and(|at| at.elapsed() < window)
    }
}

impl Default for SuspendWatch {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// A clock that knows the wall clocks of three voters.
    fn clock(wall_ms: [u64; 3]) -> ClusterClock {
        let clock = ClusterClock::new();
        clock.set_majority(MajorityTime::of(wall_ms.to_vec(), 3).unwrap());
        clock
    }

    #[test]
    fn single_wrong_clock_has_no_effect() {
        let now = 30 * DAY_MS;
        for wrong in [now - 2 * DAY_MS, now + 2 * DAY_MS] {
            let clock = clock([wrong, now, now + 100]);
            // The cluster was down for an hour.
            clock.raise_to(now - 3_600_000);
            let reported = clock.adjusted_now_ms();
            assert!((now..now + 1_000).contains(&reported), "{reported} with a clock at {wrong}");
        }
        let two_of_three = MajorityTime::of(vec![now + 2 * DAY_MS, now], 3).unwrap();
        assert_eq!(two_of_three.at_least_ms, now, "two of three clocks must agree");
        assert_eq!(MajorityTime::of(vec![now], 3), None);
        assert_eq!(MajorityTime::of(vec![], 1), None);
        let alone = MajorityTime { at_least_ms: now, at_most_ms: now };
        assert_eq!(MajorityTime::of(vec![now], 1), Some(alone));
    }

    #[test]
    fn time_advances_until_a_majority_is_known() {
        let clock = ClusterClock::new();
        clock.raise_to(50_000);
        assert!(!clock.is_known());
        assert!((50_000..60_000).contains(&clock.adjusted_now_ms()));
        clock.set_majority(MajorityTime { at_least_ms: DAY_MS, at_most_ms: DAY_MS });
        assert!(clock.is_known());
        assert!(clock.adjusted_now_ms() >= DAY_MS, "time jumps forward once");
    }

    #[test]
    fn time_never_goes_backwards() {
        let clock = clock([1_000; 3]);
        clock.record_leader_time(50_000);
        let mut last = 0;
        for _ in 0..1_000 {
            let now = clock.adjusted_now_ms();
            assert!(now >= last && now >= 50_000);
            last = now;
        }
        clock.record_leader_time(1);
        assert!(clock.now_ms() >= 50_000, "a leader cannot set time back");
        clock.record_leader_time(u64::MAX);
        assert_eq!(clock.adjusted_now_ms(), u64::MAX, "a leader cannot overflow time");
    }

    #[test]
    fn step_of_the_wall_clocks_is_slewed() {
        let clock = clock([1_000_000; 3]);
        clock.record_leader_time(10_000);
        let started = Instant::now();
        let now = clock.adjusted_now_ms();
        let elapsed = started.elapsed().as_millis() as u64 + 1;
        assert!(now - 10_000 <= elapsed + elapsed / 10 + 1, "time jumped by {} ms", now - 10_000);
    }

    #[test]
    fn slewing_never_reduces_the_reported_time() {
        let clock = clock([1_000; 3]);
        // The last update was ten seconds ago, on a leader whose wall clock is far behind.
        let before = Instant::now().checked_sub(Duration::from_secs(10)).unwrap();
        clock.inner.lock().set(50_000 * NS_PER_MS, before);
        let reported = clock.now_ms();
        assert!(reported >= 60_000, "{reported}");
        assert!(clock.adjusted_now_ms() >= reported, "entries carry at least the reported time");
        assert!(clock.now_ms() >= reported);
        let slewed = clock.inner.lock().now_ns(Instant::now());
        assert!(slewed < u128::from(reported) * NS_PER_MS, "time is slewed although the reported time stays");
    }

    #[test]
    fn machine_without_suspension_is_recognized() {
        assert!(!SuspendWatch::new().suspended_within(Duration::from_secs(60)));
    }
}
