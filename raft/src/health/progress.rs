//! How long entries have waited for each member and for their commit, on the leader.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::cluster_view::{ClusterView, ReplicationProgress};

/// A position in the log, and since when it has not advanced although it should.
#[derive(Clone, Copy, Default)]
struct Position {
    index: u64,
    waiting_since: Option<Instant>,
}

impl Position {
    fn update(&mut self, index: u64, is_waiting: bool, now: Instant) {
        let since = self.waiting_since.filter(|_| index <= self.index).unwrap_or(now);
        *self = Self { index, waiting_since: is_waiting.then_some(since) };
    }

    fn waiting_for(self) -> Duration {
        self.waiting_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// The time up to which a member has the leader's log. It needs no time for each entry.
#[derive(Clone, Copy)]
struct Completeness {
    /// The member has all entries from before this time.
    until: Instant,
    /// The leader's last index at a later time. `until` advances when the member reaches it.
    next: (u64, Instant),
}

impl Completeness {
    fn update(&mut self, index: u64, last_index: u64, now: Instant) {
        if index >= self.next.0 {
            *self = Self { until: self.next.1, next: (last_index, now) };
        }
    }
}

#[derive(Default)]
struct Positions {
    term: u64,
    members: BTreeMap<u64, Position>,
    /// The members that lack entries.
    lagging: BTreeMap<u64, Completeness>,
    /// The last entry that a majority has. A new leader finds it step by step, before it commits.
    majority: Position,
    /// Since when openraft refuses proposals, because the acknowledgements are late.
    without_lease_since: Option<Instant>,
}

/// Watches the progress of the log during one term of this leader. Without entries, nothing waits.
#[derive(Default)]
pub(crate) struct ProgressWatch(Mutex<Positions>);

impl ProgressWatch {
    /// Records the present positions. The leadership monitor calls it at short intervals.
    pub(crate) fn update(&self, view: &ClusterView) {
        let Ok(leader) = view.raft.as_leader() else {
            *self.0.lock() = Positions::default();
            return;
        };
        let (progress, voters) = (view.progress(), Vec::from_iter(view.raft.voter_ids()));
        let has_lease = voters.len() == 1
            || leader
                .last_quorum_acked()
                .is_some_and(|at| openraft::Instant::elapsed(&at) < view.timeouts.lease());
        let (directory, now) = (view.directory.current(), Instant::now());
        let mut positions = self.0.lock();
        if positions.term != leader.term() {
            *positions = Positions { term: leader.term(), ..Positions::default() };
        }
        positions.members.retain(|id, _| directory.member(*id).is_some());
        let last_index = progress.last_index();
        positions
            .lagging
            .retain(|id, _| directory.member(*id).is_some() && index_of(&progress, *id) < last_index);
        for id in directory.members.iter().map(|member| member.raft_id) {
            let index = index_of(&progress, id);
            positions.members.entry(id).or_default().update(index, index < last_index, now);
            if index < last_index {
                let first = Completeness { until: now, next: (last_index, now) };
                positions.lagging.entry(id).or_insert(first).update(index, last_index, now);
            }
        }
        let mut indexes: Vec<u64> = voters.iter().map(|id| index_of(&progress, *id)).collect();
        indexes.sort_unstable();
        let of_majority = indexes.get(voters.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        let committed = progress.committed_index();
        positions.majority.update(of_majority.max(committed), committed < progress.last_index(), now);
        positions.without_lease_since = positions.without_lease_since.or(Some(now)).filter(|_| !has_lease);
    }

    /// Returns for how long a member has received none of the entries that it lacks.
    pub(crate) fn member_waiting_for(&self, raft_id: u64) -> Duration {
        self.0.lock().members.get(&raft_id).map_or(Duration::ZERO, |position| position.waiting_for())
    }

    /// Returns the age of the oldest entry that a member lacks, or up to twice as much.
    /// It counts at most from the start of the term.
    pub(crate) fn member_lag(&self, raft_id: u64) -> Duration {
        self.0.lock().lagging.get(&raft_id).map_or(Duration::ZERO, |complete| complete.until.elapsed())
    }

    /// Returns for how long this leader has committed none of its waiting entries, or could accept none.
    pub(crate) fn leader_stalled_for(&self) -> Duration {
        let positions = self.0.lock();
        let without_lease = positions.without_lease_since.map_or(Duration::ZERO, |since| since.elapsed());
        positions.majority.waiting_for().max(without_lease)
    }
}

fn index_of(progress: &ReplicationProgress, raft_id: u64) -> u64 {
    progress.last_log_id(raft_id).map_or(0, |id| id.index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_progress_does_not_hide_a_growing_lag() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let lag_s = |index_at: fn(u64) -> u64| {
            let mut complete = Completeness { until: start, next: (1, start) };
            (1..=100).for_each(|second| complete.update(index_at(second), second * 10, at(second)));
            (at(100) - complete.until).as_secs()
        };
        assert_eq!(lag_s(|second| second * 10 - 10), 1);
        assert!(lag_s(|second| second * 5) >= 50);
    }

    #[test]
    fn only_a_position_that_should_advance_waits() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut position = Position::default();
        position.update(5, false, at(0));
        position.update(5, false, at(60));
        assert_eq!(position.waiting_since, None, "an idle log");
        position.update(5, true, at(61));
        position.update(5, true, at(65));
        assert_eq!(position.waiting_since, Some(at(61)));
        position.update(6, true, at(66));
        assert_eq!(position.waiting_since, Some(at(66)), "slow progress is progress");
        position.update(0, true, at(67));
        assert_eq!(position.waiting_since, Some(at(66)), "a step back is none");
    }
}
