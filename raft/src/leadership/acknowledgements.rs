//! The newest message of this leader that a majority has answered. Reads depend on its time.
//!
//! openraft 0.10.0-alpha.37 records this time, too, but its value can be too late. openraft credits
//! an answer to all appends that end at the same entry, also to later ones that never arrived.
//! An answer that a partition held back would then renew the lease of a leader that was replaced.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Instant,
};

use parking_lot::Mutex;
use tokio::sync::watch;

/// When a leader sent a message. The order is that of the terms, then that of the times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Sent {
    /// Term of the leader.
    pub term: u64,
    /// A time before the message left this node.
    pub at: Instant,
}

/// Records which messages of this leader the other members have answered.
#[derive(Default)]
pub(crate) struct Acknowledgements {
    /// The newest answered message, by Raft id.
    members: Mutex<BTreeMap<u64, Sent>>,
    majority: watch::Sender<Option<Sent>>,
}

impl Acknowledgements {
    /// Records that `member` accepted `leader` in its answer to a message.
    /// `voters` has two sets during a change of the members. Each needs its majority.
    pub(crate) fn record(&self, leader: u64, member: u64, sent: Sent, voters: &[BTreeSet<u64>]) {
        let mut members = self.members.lock();
        for id in [leader, member] {
            members.entry(id).and_modify(|newest| *newest = sent.max(*newest)).or_insert(sent);
        }
        let of_majority = |voters: &BTreeSet<u64>| {
            let mut answered = Vec::from_iter(voters.iter().map(|id| members.get(id).copied()));
            answered.sort_unstable();
            answered.get(voters.len().saturating_sub(1) / 2).copied().flatten()
        };
        let answered = voters.iter().map(of_majority).min().flatten();
        self.majority.send_if_modified(|newest| std::mem::replace(newest, answered.max(*newest)) < answered);
    }

    /// Returns when the newest message of a term that a majority has answered was sent.
    pub(crate) fn majority_at(&self, term: u64) -> Option<Instant> {
        self.majority.borrow().filter(|sent| sent.term == term).map(|sent| sent.at)
    }

    /// Waits until a majority has answered a message that is not older than `sent`.
    pub(crate) async fn wait_for_majority(&self, sent: Sent) {
        let mut majority = self.majority.subscribe();
        majority.wait_for(|newest| *newest >= Some(sent)).await.expect("`self` has the sender");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_set_of_voters_needs_its_majority() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let voters = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 3, 4, 5])];
        let acknowledgements = Acknowledgements::default();
        let record = |member, term, ms| {
            acknowledgements.record(1, member, Sent { term, at: at(ms) }, &voters);
            acknowledgements.majority_at(term)
        };
        assert_eq!(record(9, 7, 5), None, "a node without a vote does not count");
        assert_eq!(record(3, 7, 10), None, "two of four voters are no majority");
        assert_eq!(record(4, 7, 20), Some(at(10)));
        assert_eq!(record(5, 7, 30), Some(at(10)));
        assert_eq!(record(2, 7, 40), Some(at(20)));
        assert_eq!(record(4, 7, 15), Some(at(20)), "a late answer changes nothing");
        assert_eq!(record(3, 8, 50), None, "answers of an earlier term do not count");
    }
}
