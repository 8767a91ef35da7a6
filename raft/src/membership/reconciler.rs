//! Adapts Raft's membership to the directory.
//!
//! A join, a replacement and a removal each change the directory in one transaction. The leader
//! then changes Raft's membership step by step. Every step may be repeated, so the next leader
//! continues after a failure.
//!
//! A switch of sites has three steps: one joint change to the whole standby site, the exchange of the
//! roles in the directory, and a transfer of leadership. It can be cancelled only before the first.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::{Duration, Instant},
};

use openraft::{ChangeMembers, async_runtime::watch::WatchReceiver as _};

use super::{directory::Directory, directory_writer::DirectoryWriter};
use crate::{
    cluster_view::ClusterView, health::sites::obstacle, leadership::transfer::LeadershipTransfers,
    types::Member,
};

const INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of log entries that a learner may lack to become a voter, apart from those in flight.
const MAX_MISSING_ENTRIES: u64 = 64;
/// Time for which a single voter waits for a second learner.
/// It avoids a cluster of two voters, which survives no failure.
const SECOND_LEARNER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time since the last contact within which a learner counts as reachable.
const MAX_SILENCE: Duration = Duration::from_secs(2);

/// Raft's present membership.
#[derive(Debug, Clone, Default)]
struct RaftMembership {
    voters: BTreeSet<u64>,
    /// Voters and learners.
    nodes: BTreeSet<u64>,
    /// Whether a joint configuration is in effect (Raft paper, section 6).
    is_joint: bool,
    names: BTreeMap<u64, String>,
    /// Learners that are reachable and have caught up.
    ready: BTreeSet<u64>,
    /// Whether a switch of sites has waited too long for the standby site.
    is_switch_overdue: bool,
}

/// Recent values of the leader's last index. Under load, a distant learner never has the newest entries.
#[derive(Default)]
struct RecentIndexes(VecDeque<(Instant, u64)>);

impl RecentIndexes {
    /// Adds the present index, and returns the oldest one that is younger than `max_age`.
    fn advance(&mut self, index: u64, now: Instant, max_age: Duration) -> u64 {
        self.0.push_back((now, index));
        self.0.retain(|(at, _)| now.duration_since(*at) < max_age);
        self.0.front().map_or(index, |(_, oldest)| *oldest)
    }
}

/// One change of Raft's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Completes a joint change.
    FinishJoint,
    /// Starts replication to a member.
    AddLearner(u64),
    /// Replaces the set of voters in one joint change.
    SetVoters(BTreeSet<u64>),
    /// Ends replication to removed nodes.
    RemoveNodes(BTreeSet<u64>),
    /// Exchanges the roles of the sites, after the votes have moved.
    FinishSwitch,
    /// Ends a switch of sites that has moved no vote.
    CancelSwitch,
}

/// The next step towards the directory; `None` if there is none.
/// `may_promote` gets the number of voters and the learners to promote.
fn next_step(
    directory: &Directory,
    present: &RaftMembership,
    may_promote: impl Fn(usize, &BTreeSet<u64>) -> bool,
) -> Option<Step> {
    if present.is_joint {
        return Some(Step::FinishJoint);
    }
    if let Some(new) = directory.members.iter().find(|m| !present.nodes.contains(&m.raft_id)) {
        return Some(Step::AddLearner(new.raft_id));
    }
    if directory.sites.is_switching() {
        return next_switch_step(directory, present);
    }
    let shall_vote = |id: &u64| directory.member(*id).is_some_and(|m| m.voter);
    let promoted: BTreeSet<u64> =
        present.ready.iter().filter(|id| shall_vote(id) && !present.voters.contains(id)).copied().collect();
    // A replaced voter leaves in the same joint change in which its successor becomes a voter,
    // never earlier.
    let remaining = |promoted: &BTreeSet<u64>| -> BTreeSet<u64> {
        let remains = |id: &u64| shall_vote(id) || awaits_successor(directory, present, *id, promoted);
        present.voters.iter().filter(|id| remains(id)).copied().collect()
    };
    let mut target = remaining(&promoted);
    if !promoted.is_empty() && may_promote(target.len(), &promoted) {
        target.extend(&promoted);
    } else {
        target = remaining(&BTreeSet::new());
    }
    if target != present.voters && !target.is_empty() {
        return Some(Step::SetVoters(target));
    }
    let removed: BTreeSet<u64> = present
        .nodes
        .iter()
        .filter(|id| directory.member(**id).is_none() && !present.voters.contains(id))
        .copied()
        .collect();
    (!removed.is_empty()).then_some(Step::RemoveNodes(removed))
}

/// The next step of a switch of sites. All members of the standby site get their votes, or none does.
fn next_switch_step(directory: &Directory, present: &RaftMembership) -> Option<Step> {
    let standby = directory.sites.standby_members();
    if !present.voters.iter().any(|id| directory.sites.is_active(*id)) {
        Some(Step::FinishSwitch)
    } else if !standby.is_empty() && standby.is_subset(&present.ready) {
        Some(Step::SetVoters(standby))
    } else {
        present.is_switch_overdue.then_some(Step::CancelSwitch)
    }
}

/// Whether the node of the voter `old` has joined again and its new Raft id has no vote yet.
/// Members in `promoted` are about to get one.
fn awaits_successor(
    directory: &Directory,
    present: &RaftMembership,
    old: u64,
    promoted: &BTreeSet<u64>,
) -> bool {
    let Some(name) = present.names.get(&old) else { return false };
    directory.by_node_id(name).is_some_and(|new| {
        new.voter
            && new.raft_id != old
            && !promoted.contains(&new.raft_id)
            && !present.voters.contains(&new.raft_id)
    })
}

/// Background task of the leader that changes Raft's membership until it matches the directory.
pub(crate) struct MembershipReconciler {
    /// Read-only view of the cluster.
    pub view: ClusterView,
    /// Ends a switch of sites.
    pub directory: Arc<DirectoryWriter>,
    /// Moves the leadership to the active site.
    pub transfers: Arc<LeadershipTransfers>,
}

impl MembershipReconciler {
    /// Checks the membership every 50 ms until replication stops.
    pub(crate) async fn run(self) {
        let mut ready_since: BTreeMap<u64, Instant> = BTreeMap::new();
        let mut indexes = RecentIndexes::default();
        // When this leader first saw the present switch of sites, and its last index at that time.
        let mut switch: Option<(Instant, u64)> = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            // In this order, because a new leader has the newest directory only once it serves.
            let (leads, directory) = (self.view.is_unsealed_leader(), self.view.directory.current());
            switch = (leads && directory.sites.is_switching())
                .then(|| switch.unwrap_or_else(|| (Instant::now(), self.view.progress().last_index())));
            if !leads || directory.members.is_empty() {
                ready_since.clear();
                continue;
            }
            let (last, in_flight) = (self.view.progress().last_index(), self.view.timeouts.answer());
            let mut present = self.present(indexes.advance(last, Instant::now(), in_flight));
            if let Some((since, index)) = switch {
                present.ready = self.ready_to_take_over(&directory, index);
                present.is_switch_overdue = since.elapsed() >= self.view.timeouts.stall();
            }
            ready_since.retain(|id, _| present.ready.contains(id));
            for id in &present.ready {
                ready_since.entry(*id).or_insert_with(Instant::now);
            }
            let stabilization = Duration::from_millis(directory.autopilot.server_stabilization_ms);
            let step = next_step(&directory, &present, |voters, promoted| {
                may_promote(voters, promoted, &ready_since, stabilization)
            });
            if let Some(step) = step {
                switch = switch.filter(|_| !matches!(step, Step::FinishSwitch | Step::CancelSwitch));
                self.execute(&directory, step).await;
            } else if !present.voters.contains(&self.view.local_node.raft_id) {
                // openraft lets a leader go on after it has lost its vote.
                self.transfers.transfer(self.view.timeouts.answer()).await;
            }
        }
    }

    /// Returns the members of the standby site that are healthy and have the log up to `index`.
    fn ready_to_take_over(&self, directory: &Directory, index: u64) -> BTreeSet<u64> {
        let (mut members, progress) = (directory.sites.standby_members(), self.view.progress());
        members.retain(|id| progress.last_log_id(*id).is_some_and(|last| last.index >= index));
        members.retain(|id| obstacle(&self.view, *id).is_none());
        members
    }

    async fn end_switch(&self, votes_have_moved: bool) {
        if let Err(error) =
            self.directory.change(|directory| Ok(directory.end_switch(votes_have_moved))).await
        {
            return tracing::debug!(%error, "the switch of sites was not ended yet");
        }
        let result = if votes_have_moved { "finished" } else { "cancelled" };
        metrics::counter!("keystead_site_switches_total", "result" => result).increment(1);
        tracing::info!(result, "a switch of sites has ended");
    }

    /// Returns Raft's membership. A learner is ready if its log is near `due_index`.
    fn present(&self, due_index: u64) -> RaftMembership {
        let metrics = self.view.raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let has_caught_up = |id: &u64| {
            let matched = metrics.replication.as_ref().and_then(|all| all.get(id)).cloned().flatten();
            matched.is_some_and(|at| at.index + MAX_MISSING_ENTRIES >= due_index)
        };
        let ready = membership
            .learner_ids()
            .filter(|id| has_caught_up(id) && self.view.peers.heard_within(*id, MAX_SILENCE))
            .collect();
        RaftMembership {
            voters: membership.voter_ids().collect(),
            nodes: membership.nodes().map(|(id, _)| *id).collect(),
            is_joint: membership.get_joint_config().len() > 1,
            names: membership.nodes().map(|(id, node)| (*id, node.node_id.clone())).collect(),
            ready,
            is_switch_overdue: false,
        }
    }

    async fn execute(&self, directory: &Directory, step: Step) {
        let raft = &self.view.raft;
        let result = match &step {
            Step::FinishSwitch => return self.end_switch(true).await,
            Step::CancelSwitch => return self.end_switch(false).await,
            Step::FinishJoint => {
                let no_change = ChangeMembers::AddVoterIds(BTreeSet::new());
                // Former voters remain learners. Removed ones leave with a later step.
                raft.change_membership(no_change, true).await.map(drop)
            }
            Step::AddLearner(id) => {
                let node_id = directory.member(*id).map(|m| m.node_id.clone()).unwrap_or_default();
                raft.add_learner(*id, Member { node_id }, false).await.map(drop)
            }
            Step::SetVoters(voters) => {
                let all = ChangeMembers::ReplaceAllVoters(voters.clone());
                // A demoted member remains a learner. A removed one leaves now or with the next
                // step.
                let mut lost = raft.voter_ids().filter(|id| !voters.contains(id));
                let keeps_learners = lost.any(|id| directory.member(id).is_some());
                raft.change_membership(all, keeps_learners).await.map(drop)
            }
            Step::RemoveNodes(ids) => {
                raft.change_membership(ChangeMembers::RemoveNodes(ids.clone()), false).await.map(drop)
            }
        };
        match result {
            Ok(()) => {
                metrics::counter!("keystead_raft_membership_changes").increment(1);
                tracing::info!(step = describe(directory, &step), "membership changed");
            }
            Err(error) => tracing::debug!(%error, ?step, "the membership was not changed yet"),
        }
    }
}

fn describe(directory: &Directory, step: &Step) -> String {
    let names =
        |ids: &BTreeSet<u64>| ids.iter().map(|id| directory.node_id_of(*id)).collect::<Vec<_>>().join(", ");
    match step {
        Step::FinishJoint => "joint change finished".into(),
        Step::FinishSwitch | Step::CancelSwitch => "switch of sites ended".into(),
        Step::AddLearner(id) => format!("{} added as a learner", directory.node_id_of(*id)),
        Step::SetVoters(ids) => format!("voters are {}", names(ids)),
        Step::RemoveNodes(ids) => format!("{} removed", names(ids)),
    }
}

/// Whether learners may become voters now.
/// From the fourth voter on they must have been ready for `stabilization`.
fn may_promote(
    voters: usize,
    promoted: &BTreeSet<u64>,
    ready_since: &BTreeMap<u64, Instant>,
    stabilization: Duration,
) -> bool {
    let ready = promoted.iter().filter_map(|id| ready_since.get(id)).map(Instant::elapsed);
    let longest = ready.max().unwrap_or_default();
    match voters {
        1 => promoted.len() > 1 || longest >= SECOND_LEARNER_TIMEOUT,
        2 => true,
        _ => longest >= stabilization,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::{directory::DirectoryMember, sites::tests::two_sites};

    fn directory(members: &[(u64, &str)]) -> Directory {
        let members = members
            .iter()
            .map(|(raft_id, node_id)| DirectoryMember {
                raft_id: *raft_id,
                node_id: (*node_id).into(),
                key: crate::membership::directory::PinnedKey::default(),
                next_key: None,
                cluster_addr: String::new(),
                api_addr: String::new(),
                voter: true,
                feature_level: 4,
                joined_ms: 0,
            })
            .collect();
        Directory { members, ..Directory::default() }
    }

    fn present(voters: &[u64], learners: &[u64], ready: &[u64]) -> RaftMembership {
        let nodes: BTreeSet<u64> = voters.iter().chain(learners).copied().collect();
        RaftMembership {
            voters: voters.iter().copied().collect(),
            names: nodes.iter().map(|id| (*id, format!("n{}", id % 10))).collect(),
            nodes,
            is_joint: false,
            is_switch_overdue: false,
            ready: ready.iter().copied().collect(),
        }
    }

    fn always(_: usize, _: &BTreeSet<u64>) -> bool {
        true
    }

    #[test]
    fn member_becomes_learner_then_voter() {
        let directory = directory(&[(1, "n1"), (2, "n2")]);
        assert_eq!(next_step(&directory, &present(&[1], &[], &[]), always), Some(Step::AddLearner(2)));
        assert_eq!(next_step(&directory, &present(&[1], &[2], &[]), always), None);
        let all = BTreeSet::from([1, 2]);
        assert_eq!(next_step(&directory, &present(&[1], &[2], &[2]), always), Some(Step::SetVoters(all)));
        assert_eq!(next_step(&directory, &present(&[1, 2], &[], &[]), always), None);
    }

    #[test]
    fn learner_may_lack_only_the_entries_in_flight() {
        let (mut indexes, start) = (RecentIndexes::default(), Instant::now());
        let due = [0, 600, 1_200, 9_000].map(|ms| {
            indexes.advance(10_000 + ms, start + Duration::from_millis(ms), Duration::from_secs(1))
        });
        assert_eq!(due, [10_000, 10_000, 10_600, 19_000]);
    }

    #[test]
    fn unfinished_joint_change_is_finished_first() {
        let mut present = present(&[1], &[], &[]);
        present.is_joint = true;
        assert_eq!(next_step(&directory(&[(1, "n1"), (2, "n2")]), &present, always), Some(Step::FinishJoint));
    }

    #[test]
    fn replaced_voter_leaves_in_the_same_joint_change() {
        let directory = directory(&[(1, "n1"), (2, "n2"), (13, "n3")]);
        // The old member 3 of n3 keeps its vote until 13 has caught up.
        assert_eq!(next_step(&directory, &present(&[1, 2, 3], &[13], &[]), always), None);
        let swapped = BTreeSet::from([1, 2, 13]);
        let step = next_step(&directory, &present(&[1, 2, 3], &[13], &[13]), always);
        assert_eq!(step, Some(Step::SetVoters(swapped)));
        let step = next_step(&directory, &present(&[1, 2, 13], &[3], &[]), always);
        assert_eq!(step, Some(Step::RemoveNodes(BTreeSet::from([3]))));
    }

    #[test]
    fn replaced_voter_of_five_waits_for_stabilization() {
        let directory = directory(&[(1, "n1"), (2, "n2"), (3, "n3"), (4, "n4"), (15, "n5")]);
        let present = present(&[1, 2, 3, 4, 5], &[15], &[15]);
        let after = |healthy: Duration| {
            let since = BTreeMap::from([(15, Instant::now().checked_sub(healthy).unwrap())]);
            next_step(&directory, &present, |voters, promoted| {
                may_promote(voters, promoted, &since, Duration::from_secs(10))
            })
        };
        assert_eq!(after(Duration::ZERO), None);
        assert_eq!(after(Duration::from_secs(10)), Some(Step::SetVoters(BTreeSet::from([1, 2, 3, 4, 15]))));
    }

    #[test]
    fn removed_member_loses_its_vote_at_once() {
        let step = next_step(&directory(&[(1, "n1"), (2, "n2")]), &present(&[1, 2, 3], &[], &[]), always);
        assert_eq!(step, Some(Step::SetVoters(BTreeSet::from([1, 2]))));
    }

    #[test]
    fn standby_site_gets_no_vote_by_itself() {
        assert_eq!(next_step(&two_sites(false), &present(&[1, 2, 3], &[4, 5, 6], &[4, 5, 6]), always), None);
    }

    #[test]
    fn switch_moves_all_votes_or_none() {
        let step = |ready: &[u64], is_switch_overdue| {
            let present = RaftMembership { is_switch_overdue, ..present(&[1, 2, 3], &[4, 5, 6], ready) };
            next_step(&two_sites(true), &present, always)
        };
        for ready in [&[][..], &[4], &[4, 5]] {
            assert_eq!((step(ready, false), step(ready, true)), (None, Some(Step::CancelSwitch)));
        }
        assert_eq!(step(&[4, 5, 6], false), Some(Step::SetVoters(BTreeSet::from([4, 5, 6]))));
    }

    #[test]
    fn switch_that_has_moved_votes_is_never_cancelled() {
        let mut directory = two_sites(true);
        let joint = RaftMembership {
            is_joint: true,
            is_switch_overdue: true,
            ..present(&[1, 2, 3, 4, 5, 6], &[], &[])
        };
        assert_eq!(next_step(&directory, &joint, always), Some(Step::FinishJoint));
        let moved = RaftMembership { is_switch_overdue: true, ..present(&[4, 5, 6], &[1, 2, 3], &[1, 2, 3]) };
        assert_eq!(next_step(&directory, &moved, always), Some(Step::FinishSwitch));
        directory.end_switch(true);
        assert_eq!(next_step(&directory, &moved, always), None);
    }

    #[test]
    fn empty_set_of_voters_is_never_proposed() {
        assert_eq!(next_step(&directory(&[]), &present(&[1], &[], &[]), always), None);
    }

    #[test]
    fn first_promotion_waits_for_a_second_learner() {
        let fresh = BTreeMap::from([(2, Instant::now()), (3, Instant::now())]);
        assert!(!may_promote(1, &BTreeSet::from([2]), &fresh, Duration::from_secs(10)));
        assert!(may_promote(1, &BTreeSet::from([2, 3]), &fresh, Duration::from_secs(10)));
        assert!(may_promote(2, &BTreeSet::from([2]), &fresh, Duration::from_secs(10)));
        assert!(!may_promote(3, &BTreeSet::from([2]), &fresh, Duration::from_secs(10)));
    }
}
