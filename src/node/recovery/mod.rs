//! What a node does after a recovery from lost quorum, and when members have moved.
//!
//! Read `post_recovery` first: it completes the recovered cluster. `foreign_cluster` fences the
//! members of the old one. `address_discovery` finds members at new addresses.

pub(super) mod address_discovery;
pub(super) mod foreign_cluster;
mod post_recovery;

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use super::challenges::ChallengeIssuer;

/// Validity of a challenge that a node of another cluster must answer.
const CHALLENGE_TTL: Duration = Duration::from_secs(10);

/// The state of a recovery, and of the comparisons of this cluster with other clusters.
pub(super) struct RecoveryState {
    challenges: ChallengeIssuer,
    is_incomplete: AtomicBool,
}

impl RecoveryState {
    /// Whether this node was recovered, and has not yet recorded that. It stays sealed until then.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete.load(Ordering::Acquire)
    }

    /// Sets the result of [`is_incomplete`](Self::is_incomplete).
    pub fn set_incomplete(&self, is_incomplete: bool) {
        self.is_incomplete.store(is_incomplete, Ordering::Release);
    }
}

impl Default for RecoveryState {
    fn default() -> Self {
        Self { challenges: ChallengeIssuer::with_ttl(CHALLENGE_TTL), is_incomplete: AtomicBool::new(false) }
    }
}
