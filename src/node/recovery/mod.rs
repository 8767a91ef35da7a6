//! What a node does after a recovery from lost quorum, and when members have moved.
//!
//! Read `post_recovery` first: it completes the recovered cluster. `foreign_cluster` fences the
//! members of the old one. `address_discovery` finds members at new addresses.

pub(super) mod address_discovery;
mod foreign_cluster;
mod post_recovery;

use std::time::Duration;

use super::challenges::ChallengeIssuer;

/// Validity of a challenge that a node of another cluster must answer.
const CHALLENGE_TTL: Duration = Duration::from_secs(10);

/// The state of the comparisons of this cluster with other clusters.
pub(super) struct RecoveryState {
    challenges: ChallengeIssuer,
}

impl Default for RecoveryState {
    fn default() -> Self {
        Self { challenges: ChallengeIssuer::with_ttl(CHALLENGE_TTL) }
    }
}
