//! The one definition of a healthy member, and the failure tolerance that follows from it.

use std::time::Duration;

use crate::{cluster_view::ClusterView, leadership::node_status::NodeStatus};

/// Why a member cannot serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Problem {
    /// It has not answered for this time.
    Silent(Duration),
    /// Its disk is full, so it stores no entries.
    DiskFull,
    /// It has lost entries that it had acknowledged, and does not vote until it has them again.
    LogWentBack,
    /// It lacks entries that the leader no longer has.
    NeedsSnapshot,
    /// It has received none of the entries that it lacks for this time.
    Stuck(Duration),
    /// The leader has not found the end of its log yet.
    UnknownProgress,
    /// It lacks this number of entries, more than `max_trailing_logs`.
    Behind(u64),
    /// It reports that its reads or its forwarding keep failing, or that it commits nothing as the leader.
    CannotServe,
    /// It is sealed. It still stores entries and votes.
    Sealed,
}

impl Problem {
    /// Returns a clause about the member `node_id`, without a full stop.
    pub fn describe(self, node_id: &str) -> String {
        match self {
            Self::Silent(time) => format!("{node_id} has not answered for {} s", time.as_secs()),
            Self::DiskFull => format!("the disk of {node_id} is full"),
            Self::LogWentBack => format!(
                "{node_id} has lost log entries, as after a return to an older disk image, and does not vote until \
                 the leader has sent them again"
            ),
            Self::NeedsSnapshot => format!(
                "{node_id} has not received a snapshot that it needs; if it takes long, see the log of {node_id}"
            ),
            Self::Stuck(time) => format!(
                "{node_id} has stored none of the leader's new log entries for {} s; check its disk, and that large \
                 packets reach it (MTU)",
                time.as_secs()
            ),
            Self::UnknownProgress => format!("the replication progress of {node_id} is not known yet"),
            Self::Behind(entries) => format!("{node_id} is {entries} log entries behind"),
            Self::CannotServe => {
                format!("{node_id} cannot serve requests; `keystead status` there names the cause")
            }
            Self::Sealed => format!("{node_id} is sealed"),
        }
    }
}

/// How long a member may be silent or stuck, and how far behind.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Time since the last contact.
    pub silent: Duration,
    /// Time without progress while entries wait.
    pub stuck: Duration,
    /// Number of missing entries.
    pub behind: u64,
}

impl Limits {
    /// Returns the limits of autopilot's configuration.
    pub(crate) fn of_autopilot(view: &ClusterView) -> Self {
        let config = &view.directory.current().autopilot;
        let silent = Duration::from_millis(config.last_contact_threshold_ms);
        Self { silent, stuck: view.timeouts.stall(), behind: config.max_trailing_logs }
    }
}

/// The log of a member, as the leader knows it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogFacts {
    /// Number of entries that the member lacks; `None` if unknown.
    pub behind: Option<u64>,
    /// Whether it lacks entries that the leader no longer has.
    pub needs_snapshot: bool,
    /// Time without progress while entries wait.
    pub waiting: Duration,
}

/// What this node knows about a member.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MemberFacts {
    /// Time since the last contact.
    pub silent: Duration,
    /// What the member reports.
    pub status: NodeStatus,
    /// `None` unless this node is the leader.
    pub log: Option<LogFacts>,
}

impl MemberFacts {
    /// Collects the facts about the member with this Raft id.
    pub(crate) fn of(view: &ClusterView, raft_id: u64) -> Self {
        let log = view.raft.is_leader().then(|| view.progress()).map(|progress| LogFacts {
            behind: progress.missing_entries(raft_id),
            needs_snapshot: progress.needs_snapshot(raft_id),
            waiting: view.progress_watch.member_waiting_for(raft_id),
        });
        Self { silent: view.time_since_contact(raft_id), status: view.node_status(raft_id), log }
    }

    /// Returns the most serious problem of the member; `None` if it is healthy.
    pub(crate) fn problem(&self, limits: Limits) -> Option<Problem> {
        let log = self.log.unwrap_or(LogFacts { behind: Some(0), ..LogFacts::default() });
        Some(match log.behind {
            _ if self.silent > limits.silent => Problem::Silent(self.silent),
            _ if self.status.disk_full => Problem::DiskFull,
            _ if self.status.log_went_back => Problem::LogWentBack,
            _ if log.needs_snapshot => Problem::NeedsSnapshot,
            _ if log.waiting >= limits.stuck => Problem::Stuck(log.waiting),
            None => Problem::UnknownProgress,
            Some(behind) if behind > limits.behind => Problem::Behind(behind),
            _ if self.status.sealed => Problem::Sealed,
            _ if self.status.cannot_serve => Problem::CannotServe,
            _ => return None,
        })
    }
}

/// Returns whether a voter with this problem, or without one, counts for the quorum.
pub(crate) fn counts_for_quorum(problem: Option<Problem>) -> bool {
    matches!(problem, None | Some(Problem::Sealed))
}

/// Returns how many voters may fail while the cluster keeps serving. `voters` has the problem of each.
///
/// A quorum must remain, and a healthy voter that can lead.
pub fn failure_tolerance(voters: &[Option<Problem>]) -> usize {
    let counting = voters.iter().filter(|problem| counts_for_quorum(**problem)).count();
    let healthy = voters.iter().filter(|problem| problem.is_none()).count();
    counting.saturating_sub(voters.len() / 2 + 1).min(healthy.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits =
        Limits { silent: Duration::from_secs(10), stuck: Duration::from_secs(5), behind: 1_000 };

    #[test]
    fn heartbeats_alone_do_not_make_a_member_healthy() {
        let problem = |behind, waiting_s| {
            let log = LogFacts { behind, needs_snapshot: false, waiting: Duration::from_secs(waiting_s) };
            MemberFacts { log: Some(log), ..MemberFacts::default() }.problem(LIMITS)
        };
        assert_eq!(problem(Some(0), 0), None);
        assert_eq!(problem(Some(900), 4), None);
        assert_eq!(problem(Some(1), 5), Some(Problem::Stuck(Duration::from_secs(5))));
        assert_eq!(problem(None, 0), Some(Problem::UnknownProgress));
        let status = NodeStatus { cannot_serve: true, ..NodeStatus::default() };
        assert_eq!(
            MemberFacts { status, ..MemberFacts::default() }.problem(LIMITS),
            Some(Problem::CannotServe)
        );
    }

    #[test]
    fn tolerance_needs_a_quorum_and_a_healthy_voter() {
        // Each letter is a voter: healthy, sealed, with a full disk, or one that cannot serve.
        let problem = |letter| match letter {
            'h' => None,
            's' => Some(Problem::Sealed),
            'f' => Some(Problem::DiskFull),
            _ => Some(Problem::CannotServe),
        };
        for (voters, expected) in
            [("hhh", 1), ("hhs", 1), ("hss", 0), ("hhc", 0), ("hhf", 0), ("hhhhh", 2), ("h", 0)]
        {
            assert_eq!(failure_tolerance(&Vec::from_iter(voters.chars().map(problem))), expected, "{voters}");
        }
    }
}
