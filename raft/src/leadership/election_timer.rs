//! The timer after which a node without a leader starts an election (Raft paper, section 5.2).
//!
//! Some voters should not lead: sealed ones, those with a hanging or full disk, and a leader that
//! stepped down. Such a voter may hold entries that the others lack, so it becomes a candidate too,
//! but only after the others had time to win.

use std::time::{Duration, Instant};

use crate::{
    membership::identity::random_raft_id,
    timeouts::{HEARTBEAT_INTERVAL, Timeouts},
};

/// Decides when this node starts an election.
pub(super) struct ElectionTimer {
    lease: Duration,
    /// Last message of a leader, last change of the vote, or last attempt.
    since: Instant,
    /// The part of the timeout that is not random.
    minimum: Duration,
    /// Between 0 and 1. Its range is wide, so that votes rarely split on a slow network.
    random: f64,
}

impl ElectionTimer {
    /// Creates the timer of a node that starts. It may have granted a lease before.
    pub(super) fn new(timeouts: Timeouts, now: Instant) -> Self {
        let mut timer = Self { lease: timeouts.lease(), since: now, minimum: Duration::ZERO, random: 0.0 };
        timer.restart(now, timer.after_leader());
        timer
    }

    /// The other voters refuse their votes for a lease, and their last heartbeat may be newer.
    fn after_leader(&self) -> Duration {
        self.lease + HEARTBEAT_INTERVAL
    }

    fn restart(&mut self, since: Instant, minimum: Duration) {
        (self.since, self.minimum) = (since, minimum);
        self.random = (random_raft_id() % 1_000) as f64 / 1_000.0;
    }

    /// Records that a leader, possibly this node, was alive at the time `at`.
    pub(super) fn record_leader(&mut self, at: Instant) {
        if at > self.since {
            self.restart(at, self.after_leader());
        }
    }

    /// Records that an election has begun. It gets a round trip to end.
    pub(super) fn record_election(&mut self, now: Instant) {
        self.restart(now, self.lease / 2);
    }

    /// Returns whether the time has come. A node that should not lead waits two to five leases longer.
    pub(super) fn is_due(&self, now: Instant, should_lead: bool) -> bool {
        let leases = if should_lead { self.random } else { 2.0 + 3.0 * self.random };
        now.saturating_duration_since(self.since) >= self.minimum + self.lease.mul_f64(leases)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_starts_after_the_lease_and_good_leaders_go_first() {
        let (timeouts, start) = (Timeouts::default(), Instant::now());
        for _ in 0..100 {
            let mut timer = ElectionTimer::new(timeouts, start);
            assert!(!timer.is_due(start + timeouts.lease(), true));
            let heartbeat = start + Duration::from_secs(1);
            timer.record_leader(heartbeat);
            assert!(!timer.is_due(heartbeat + timeouts.lease(), true));
            let latest = heartbeat + timeouts.lease() * 2 + HEARTBEAT_INTERVAL;
            assert!(timer.is_due(latest, true) && !timer.is_due(latest, false));
            assert!(timer.is_due(heartbeat + timeouts.stall(), false));
        }
    }
}
