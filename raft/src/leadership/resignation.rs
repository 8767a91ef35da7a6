//! A leader that commits nothing lets the others elect a new one.
//!
//! Its small heartbeats may still arrive, for example if the network loses only large packets. The
//! followers then see no reason for an election, and none has the entries that a transfer needs. So
//! the leader sends nothing for a while.

use std::time::{Duration, Instant};

use crate::timeouts::Timeouts;

/// Minimum time between two resignations of a node. The fault may be one that every leader has.
const MIN_INTERVAL: Duration = Duration::from_secs(60);

/// What a leader does about its stall.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// It stops its heartbeats and entries.
    Resign,
    /// It sends them again, because no other leader was elected.
    Resume,
}

/// Decides when this node resigns as the leader.
#[derive(Default)]
pub(super) struct Resignation {
    /// Since when the other voters could elect a leader.
    electable_since: Option<Instant>,
    last: Option<Instant>,
    is_active: bool,
}

impl Resignation {
    /// Returns the next step of a leader that has been stalled for `stalled_for`.
    ///
    /// `others_can_elect` says that the other voters that answer and have disk space are a majority.
    /// `limit` is the time for which a stall may last.
    pub(super) fn step(
        &mut self,
        stalled_for: Duration,
        others_can_elect: bool,
        limit: Duration,
        now: Instant,
    ) -> Option<Step> {
        self.electable_since = self.electable_since.or(Some(now)).filter(|_| others_can_elect);
        let has_passed = |since: Instant, time| now.saturating_duration_since(since) >= time;
        if self.is_active {
            // The others may have a higher multiplier than this node.
            let silence = limit.max(Timeouts::slowest_election());
            self.is_active = self.last.is_some_and(|last| !has_passed(last, silence));
            return (!self.is_active).then_some(Step::Resume);
        }
        // Voters that have just returned get the same time to acknowledge the entries.
        self.is_active = stalled_for >= limit
            && self.electable_since.is_some_and(|since| has_passed(since, limit))
            && self.last.is_none_or(|last| has_passed(last, MIN_INTERVAL));
        self.is_active.then(|| {
            self.last = Some(now);
            Step::Resign
        })
    }

    /// Records that this node is not the leader.
    pub(super) fn follow(&mut self) {
        (self.electable_since, self.is_active) = (None, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the steps of a leader in 100 seconds. Both arguments are the first second of a state.
    fn steps(stalled_from: u64, electable_from: u64) -> Vec<(u64, Step)> {
        let (mut resignation, start, seconds) = (Resignation::default(), Instant::now(), Duration::from_secs);
        let step = |at: u64| {
            let stalled_for = seconds(at.saturating_sub(stalled_from));
            Some((at, resignation.step(stalled_for, at >= electable_from, seconds(5), start + seconds(at))?))
        };
        (0..100).filter_map(step).collect()
    }

    #[test]
    fn stalled_leader_resigns_at_most_once_a_minute() {
        assert_eq!(
            steps(10, 0),
            [(15, Step::Resign), (28, Step::Resume), (75, Step::Resign), (88, Step::Resume)]
        );
        assert_eq!(steps(100, 0), []);
    }

    #[test]
    fn leader_stays_while_the_others_cannot_elect() {
        assert_eq!(steps(0, 100), []);
        assert_eq!(steps(0, 90), [(95, Step::Resign)]);
    }
}
