//! The timeouts of a node, which follow from its own `performance_multiplier`.
//!
//! Nodes negotiate nothing, so they may have different multipliers. Two values therefore do not
//! depend on the multiplier: [`HEARTBEAT_INTERVAL`] and [`READ_LEASE`].

use std::time::Duration;

/// Time between two heartbeats. A follower with any multiplier gets several per election timeout.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(75);
/// Time after an acknowledgement of the majority for which a leader serves reads without asking.
/// It is half of the shortest lease that a follower grants, so clock rates may differ by a factor of two.
pub(crate) const READ_LEASE: Duration = Duration::from_millis(300);
/// Largest `performance_multiplier`, as in Vault.
const MAX_MULTIPLIER: u32 = 10;
/// Round trip that leaves room for jitter and load, with the multiplier 1.
const COMFORTABLE_ROUND_TRIP: Duration = Duration::from_millis(200);

/// The timeouts of one node. The default is that of the multiplier 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeouts {
    multiplier: u32,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self::new(1)
    }
}

impl Timeouts {
    /// Returns the timeouts for Vault's setting `performance_multiplier`; 0 means 1.
    pub fn new(performance_multiplier: u32) -> Self {
        Self { multiplier: performance_multiplier.clamp(1, MAX_MULTIPLIER) }
    }

    /// Returns the timeouts that suit a network with this round trip.
    pub(crate) fn for_round_trip(round_trip: Duration) -> Self {
        Self::new(round_trip.div_duration_f64(COMFORTABLE_ROUND_TRIP).ceil() as u32)
    }

    /// Returns the time after which a voter with any multiplier has started an election.
    pub(crate) fn slowest_election() -> Duration {
        Self::new(MAX_MULTIPLIER).lease() * 2 + Duration::from_secs(1)
    }

    /// Returns the `performance_multiplier`.
    pub fn multiplier(self) -> u32 {
        self.multiplier
    }

    /// Returns the time after a message of the leader for which a follower votes for no other node.
    ///
    /// A leader accepts writes for as long after it has sent a message that a majority acknowledged.
    /// It has one heartbeat in flight, so the lease must last for two round trips. The answer to a
    /// heartbeat or to a vote request counts until the lease is over.
    pub(crate) fn lease(self) -> Duration {
        self.max_round_trip() * 2
    }

    /// Returns the time limit for the answer to a small message.
    pub fn answer(self) -> Duration {
        self.lease() * 2
    }

    /// Returns the time without progress after which a node counts as unhealthy. An election takes less.
    pub fn stall(self) -> Duration {
        (self.lease() * 4).max(Duration::from_secs(5))
    }

    /// Returns the longest round trip between nodes at which the cluster works reliably.
    pub(crate) fn max_round_trip(self) -> Duration {
        Duration::from_millis(300) * self.multiplier
    }

    /// Returns whether a round trip is near the limit or beyond it.
    pub(crate) fn is_slow(self, round_trip: Duration) -> bool {
        round_trip > self.max_round_trip() * 5 / 6
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_lease_is_safe_with_every_multiplier() {
        for multiplier in [0, 1, 5, 10, u32::MAX] {
            let timeouts = Timeouts::new(multiplier);
            assert!(READ_LEASE * 2 <= timeouts.lease());
        }
    }

    #[test]
    fn advised_multiplier_ends_the_warning() {
        assert!(!Timeouts::default().is_slow(Duration::from_millis(230)));
        for (round_trip_ms, multiplier) in [(260, 2), (450, 3), (1_000, 5)] {
            let round_trip = Duration::from_millis(round_trip_ms);
            let advised = Timeouts::for_round_trip(round_trip);
            assert!(Timeouts::default().is_slow(round_trip) && !advised.is_slow(round_trip));
            assert_eq!(advised.multiplier(), multiplier);
        }
    }
}
