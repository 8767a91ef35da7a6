//! Whether a member may be stopped without loss of the quorum or of service
//! (`sys/ha/safe-to-stop`).

use std::time::{Duration, Instant};

use futures_util::future::join_all;

use super::{
    links,
    members::{Limits, MemberFacts, Problem, counts_for_quorum},
};
use crate::{
    cluster_view::ClusterView,
    leadership::node_status::NodeStatus,
    replica::Replica,
    transport::{
        conn::{CallError, Method},
        handshake::Channel,
    },
};

/// Time since the last contact within which the status of a member is used.
const MAX_STATUS_AGE: Duration = Duration::from_secs(3);
/// Time since the last contact within which a voter counts towards the remaining quorum.
/// It is at least two heartbeats, and short enough to notice a voter that has just stopped.
const MAX_VOTER_SILENCE: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum time that a member may take to test its seals and its configuration.
pub const RESTART_TEST_TIMEOUT: Duration = Duration::from_secs(25);

/// Whether a cluster member may be stopped now, and the reasons against it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StopSafety {
    /// Configured name of the member.
    pub node_id: String,
    /// Whether the member is the leader, which transfers leadership when it stops.
    pub leads: bool,
    /// Reasons against stopping the member; empty if it may be stopped.
    pub reasons: Vec<String>,
    /// Problems of other members that are no reason against stopping this one.
    pub warnings: Vec<String>,
}

/// A voter that remains when the member stops.
#[derive(Debug, Clone)]
struct OtherVoter {
    raft_id: u64,
    node_id: String,
    node_status: NodeStatus,
    problem: Option<Problem>,
}

impl OtherVoter {
    /// Why the voter cannot be part of a quorum; `None` if it can.
    fn unavailable(&self) -> Option<String> {
        self.problem
            .filter(|_| !counts_for_quorum(self.problem))
            .map(|problem| problem.describe(&self.node_id))
    }
}

fn names<'a>(voters: impl Iterator<Item = &'a &'a OtherVoter>) -> Vec<&'a str> {
    voters.map(|voter| voter.node_id.as_str()).collect()
}

/// "n1 is sealed" or "n1, n2 are sealed".
fn are_sealed(names: &[&str]) -> String {
    format!("{} {} sealed", names.join(", "), if names.len() == 1 { "is" } else { "are" })
}

/// Why the member itself could not serve again after a restart.
fn restart_problems(node_id: &str, own: NodeStatus) -> Vec<String> {
    let mut reasons = Vec::new();
    if own.certificate_bad {
        reasons.push(format!(
            "clients could not connect to {node_id} after a restart: a certificate of its listeners has expired or cannot be \
             loaded; replace the certificate and its key first"
        ));
    }
    if own.configuration_bad {
        reasons.push(format!(
            "{node_id} would not start again: its configuration, or a file named in it, cannot be used; see its log, or run \
             `keystead operator diagnose`"
        ));
    }
    if own.disk_full {
        reasons.push(format!("{node_id} would not start again: its disk is full; free space first"));
    }
    if own.seals_down && !own.sealed {
        reasons.push(format!("{node_id} would stay sealed: none of its seals works"));
    }
    reasons
}

/// Why no node would serve requests if the member stopped.
/// `None` if an available voter is unsealed and its certificate is good.
fn no_server(available: &[&OtherVoter]) -> Option<String> {
    if available.iter().any(|voter| !voter.node_status.sealed && !voter.node_status.certificate_bad) {
        return None;
    }
    let sealed = names(available.iter().filter(|voter| voter.node_status.sealed));
    let refused = names(available.iter().filter(|voter| !voter.node_status.sealed));
    let mut why = Vec::new();
    if !sealed.is_empty() {
        why.push(format!("{}; unseal one first", are_sealed(&sealed)));
    }
    if !refused.is_empty() {
        why.push(format!("clients refuse the certificates of {}; replace one first", refused.join(", ")));
    }
    if available.is_empty() {
        why.push("no other voter is available".to_owned());
    }
    Some(format!("no node would be left to serve requests: {}", why.join("; ")))
}

fn warnings_about(voter: &OtherVoter) -> Vec<String> {
    let (name, status) = (&voter.node_id, voter.node_status);
    let all = [
        (status.sealed, format!("{name} is sealed")),
        (status.disk_slow, format!("the disk of {name} hangs")),
        (status.disk_low, format!("the disk of {name} is almost full")),
        (status.seals_down, format!("none of the seals of {name} works")),
        (status.certificate_bad, format!("a listener certificate of {name} has expired or cannot be loaded")),
    ];
    all.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
}

/// Decides whether the member `node_id` with the status `own` may stop.
/// `others` are the remaining voters.
fn decide(node_id: &str, is_voter: bool, own: NodeStatus, others: &[OtherVoter]) -> StopSafety {
    let mut safety = StopSafety { node_id: node_id.to_owned(), leads: own.leads, ..StopSafety::default() };
    safety.reasons = restart_problems(node_id, own);
    let voters = others.len() + usize::from(is_voter);
    let quorum = voters / 2 + 1;
    let unavailable: Vec<String> = others.iter().filter_map(|voter| voter.unavailable()).collect();
    let available: Vec<&OtherVoter> = others.iter().filter(|voter| voter.unavailable().is_none()).collect();
    if is_voter && available.len() < quorum {
        let why =
            if unavailable.is_empty() { String::new() } else { format!(": {}", unavailable.join("; ")) };
        safety.reasons.push(format!(
            "the quorum would be lost: {} of {voters} voters would remain available, {quorum} are needed{why}",
            available.len()
        ));
    } else {
        safety.warnings.extend(unavailable);
    }
    if is_voter {
        safety.reasons.extend(no_server(&available));
    }
    if own.leads
        && !others.is_empty()
        && others.iter().all(|voter| voter.problem == Some(Problem::CannotServe))
    {
        safety.reasons.push(format!(
            "only the leader {node_id} can serve, so the fault may be there; try `keystead operator step-down` first"
        ));
    }
    // A rolling restart would otherwise end with every node sealed.
    let unsealed = available.iter().filter(|voter| !voter.node_status.sealed).count();
    if safety.reasons.is_empty() && is_voter && !own.sealed && (1..quorum).contains(&unsealed) {
        let sealed = names(available.iter().filter(|voter| voter.node_status.sealed));
        safety.reasons.push(format!(
            "only {unsealed} of {voters} voters would remain unsealed, and the next failure could require the key holders: {}; \
             unseal {} first",
            are_sealed(&sealed),
            if sealed.len() == 1 { "it" } else { "them" },
        ));
    }
    safety.warnings.extend(available.iter().flat_map(|voter| warnings_about(voter)));
    safety
}

/// The limits are shorter than autopilot's, because the stop would follow at once.
fn other_voters(view: &ClusterView, without: u64) -> Vec<OtherVoter> {
    let directory = view.directory.current();
    let limits =
        Limits { silent: MAX_VOTER_SILENCE, stuck: view.timeouts.lease(), ..Limits::of_autopilot(view) };
    let voters = view.raft.voter_ids().filter(|id| *id != without);
    let voter = |id: u64| OtherVoter {
        raft_id: id,
        node_id: directory.node_id_of(id),
        node_status: view.node_status(id),
        problem: MemberFacts::of(view, id).problem(limits),
    };
    voters.map(voter).collect()
}

/// Decides from the last status reports whether a member may be stopped.
fn assess(view: &ClusterView, node_id: &str) -> Option<StopSafety> {
    let directory = view.directory.current();
    let id = directory.by_node_id(node_id)?.raft_id;
    let voters: Vec<u64> = view.raft.voter_ids().collect();
    // The last status of a member that is down says nothing about its next start.
    let reported = if view.time_since_contact(id) <= MAX_STATUS_AGE {
        view.node_status(id)
    } else {
        NodeStatus::default()
    };
    let own = NodeStatus { leads: view.leader() == Some(id), ..reported };
    let others = other_voters(view, id);
    let mut safety = decide(node_id, voters.contains(&id), own, &others);
    if voters.iter().any(|id| directory.member(*id).is_none_or(|member| !member.voter)) {
        safety.reasons.push("a voter is being removed; try again in a moment".to_owned());
    }
    Some(safety)
}

impl Replica {
    /// Decides on the leader whether a member may be stopped; `None` if there is no such member.
    /// The member first tests its seals and its configuration, and all voters report their status.
    ///
    /// # Cancel safety
    /// Dropping the future changes nothing.
    pub async fn safe_to_stop(&self, node_id: &str) -> Option<StopSafety> {
        let view = &self.view;
        let id = view.directory.current().by_node_id(node_id)?.raft_id;
        let tested = self.check_restart_readiness(id).await;
        refresh_status(view).await;
        let mut safety = assess(view, node_id)?;
        let serves = view.time_since_contact(id) <= MAX_VOTER_SILENCE && !view.node_status(id).sealed;
        if let Err(error) = tested
            && serves
        {
            let reason =
                format!("{node_id} did not test its seals and its configuration ({error}); try again");
            safety.reasons.push(reason);
        }
        if safety.reasons.is_empty() && view.raft.voter_ids().any(|voter| voter == id) {
            safety.reasons.extend(self.broken_links(id).await);
        }
        Some(safety)
    }

    /// Returns why no leader could replicate to a quorum without the voter `without`; `None` if one can.
    async fn broken_links(&self, without: u64) -> Option<String> {
        let view = &self.view;
        let mut others = other_voters(view, without);
        let quorum = others.len().div_ceil(2) + 1;
        others.retain(|voter| counts_for_quorum(voter.problem));
        // This node remains the leader, unless it is the one that stops.
        let may_lead = |voter: &&OtherVoter| {
            view.is_local(voter.raft_id) || (view.is_local(without) && !voter.node_status.sealed)
        };
        let leaders: Vec<&OtherVoter> = others.iter().filter(may_lead).collect();
        let tests = leaders.iter().map(|leader| links::test_on(view, &self.pool, leader.raft_id));
        let results = join_all(tests.collect::<Vec<_>>()).await;
        let mut broken = Vec::new();
        for (leader, reached) in leaders.iter().zip(results) {
            let is_missed = |id: u64| id != leader.raft_id && !reached.contains(&id);
            let missed: Vec<&str> = others
                .iter()
                .filter(|voter| is_missed(voter.raft_id))
                .map(|voter| voter.node_id.as_str())
                .collect();
            if others.len() - missed.len() >= quorum {
                return None;
            }
            broken.push(format!("{} gets no answer from {}", leader.node_id, missed.join(", ")));
        }
        Some(format!(
            "the remaining voters failed a test with large messages: {}; check the firewall between them, and that \
             large packets pass (MTU)",
            broken.join("; ")
        ))
    }

    /// Lets a member test what it needs for a restart. Its status then shows the result.
    async fn check_restart_readiness(&self, id: u64) -> Result<(), CallError> {
        if self.view.is_local(id) {
            self.application.check_restart_readiness().await;
            return Ok(());
        }
        let silent = async {
            while self.view.time_since_contact(id) <= MAX_STATUS_AGE {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let timeout = RESTART_TEST_TIMEOUT + MAX_STATUS_AGE;
        tokio::select! {
            answer = self.pool.call(id, Channel::Requests, Method::CheckRestartReadiness, &[], timeout) => answer.map(drop),
            () = silent => Err(CallError::Lost),
        }
    }
}

/// Waits until every reachable voter has reported its status once more, and has all present entries.
/// It waits for 1.5 seconds at most, or longer with a multiplier.
async fn refresh_status(view: &ClusterView) {
    let (started, last_index) = (Instant::now(), view.progress().last_index());
    let is_outdated = |id: u64| {
        let last = view.peers.status(id).map(|peer| peer.last_heard);
        let lacks_entries = view.progress().last_log_id(id).is_none_or(|last| last.index < last_index);
        !view.is_local(id)
            && last.is_some_and(|last| (last < started || lacks_entries) && last.elapsed() <= MAX_STATUS_AGE)
    };
    while started.elapsed() < MAX_VOTER_SILENCE.max(view.timeouts.answer())
        && view.raft.voter_ids().any(is_outdated)
    {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Explains for each other voter why it cannot become the leader.
pub(crate) fn why_no_transfer_target(view: &ClusterView) -> String {
    let others = other_voters(view, view.local_node.raft_id);
    if others.is_empty() {
        return "there is no other voter".to_owned();
    }
    let reason = |other: &OtherVoter| match other.problem {
        Some(problem) => problem.describe(&other.node_id),
        None => format!("{} did not win an election", other.node_id),
    };
    others.iter().map(reason).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::{super::members::LogFacts, *};

    fn other(node_id: &str, silent_s: u64, behind: Option<u64>, node_status: NodeStatus) -> OtherVoter {
        let log = Some(LogFacts { behind, ..LogFacts::default() });
        let facts = MemberFacts { silent: Duration::from_secs(silent_s), status: node_status, log };
        let problem =
            facts.problem(Limits { silent: MAX_VOTER_SILENCE, stuck: MAX_VOTER_SILENCE, behind: 1_000 });
        OtherVoter { raft_id: 0, node_id: node_id.into(), node_status, problem }
    }

    fn fine(node_id: &str) -> OtherVoter {
        other(node_id, 0, Some(0), NodeStatus::default())
    }

    fn sealed(node_id: &str) -> OtherVoter {
        other(node_id, 0, Some(0), NodeStatus { sealed: true, ..NodeStatus::default() })
    }

    fn reasons(others: &[OtherVoter]) -> String {
        decide("n1", true, NodeStatus::default(), others).reasons.join(" | ")
    }

    #[test]
    fn one_of_three_healthy_nodes_may_stop() {
        assert_eq!(reasons(&[fine("n2"), fine("n3")]), "");
        // One more restart would leave one unsealed node.
        let sealed_one = reasons(&[fine("n2"), sealed("n3")]);
        assert!(sealed_one.starts_with("only 1 of 3 voters would remain unsealed"), "{sealed_one}");
        assert!(sealed_one.ends_with("n3 is sealed; unseal it first"), "{sealed_one}");
        let itself = NodeStatus { sealed: true, ..NodeStatus::default() };
        assert_eq!(decide("n1", true, itself, &[fine("n2"), fine("n3")]).reasons, [""; 0]);
        let five = [fine("n2"), fine("n3"), fine("n4"), sealed("n5")];
        assert_eq!(decide("n1", true, NodeStatus::default(), &five).warnings, ["n5 is sealed"]);
        assert_eq!(reasons(&five), "");
    }

    #[test]
    fn every_reason_against_a_stop_is_reported() {
        let lost = "the quorum would be lost: 1 of 3 voters would remain available, 2 are needed: ";
        let silent = other("n3", 12, Some(0), NodeStatus::default());
        assert_eq!(reasons(&[fine("n2"), silent.clone()]), format!("{lost}n3 has not answered for 12 s"));
        let stopped = other("n3", 2, Some(0), NodeStatus::default());
        assert_eq!(reasons(&[fine("n2"), stopped]), format!("{lost}n3 has not answered for 2 s"));
        let behind = other("n3", 0, Some(5_000), NodeStatus::default());
        assert_eq!(reasons(&[fine("n2"), behind]), format!("{lost}n3 is 5000 log entries behind"));
        let incomplete = OtherVoter { problem: Some(Problem::NeedsSnapshot), ..fine("n3") };
        let reason = reasons(&[fine("n2"), incomplete]);
        assert!(reason.starts_with(&format!("{lost}n3 has not received a snapshot")), "{reason}");
        let full = other("n3", 0, Some(0), NodeStatus { disk_full: true, ..NodeStatus::default() });
        assert_eq!(reasons(&[fine("n2"), full]), format!("{lost}the disk of n3 is full"));
        let both = reasons(&[sealed("n2"), sealed("n3")]);
        assert_eq!(both, "no node would be left to serve requests: n2, n3 are sealed; unseal one first");
        let two = reasons(&[sealed("n2"), silent]);
        assert!(two.starts_with(lost) && two.ends_with("n2 is sealed; unseal one first"), "{two}");
    }

    #[test]
    fn expired_listener_certificate_is_a_reason_or_a_warning() {
        let bad = NodeStatus { certificate_bad: true, ..NodeStatus::default() };
        let own = decide("n1", true, bad, &[fine("n2"), fine("n3")]);
        assert!(own.reasons[0].starts_with("clients could not connect to n1"), "{own:?}");
        let refused = |node_id| other(node_id, 0, Some(0), bad);
        let one = decide("n1", true, NodeStatus::default(), &[refused("n2"), fine("n3")]);
        assert!(one.reasons.is_empty() && one.warnings[0].contains("certificate of n2"), "{one:?}");
        assert_eq!(
            reasons(&[refused("n2"), sealed("n3")]),
            "no node would be left to serve requests: n3 is sealed; unseal one first; clients refuse the certificates of n2; replace one first"
        );
    }

    #[test]
    fn node_that_cannot_restart_must_not_stop() {
        let others = [fine("n2"), fine("n3")];
        let reasons = |own: NodeStatus| decide("n1", true, own, &others).reasons.join(" | ");
        let seals_down = NodeStatus { seals_down: true, ..NodeStatus::default() };
        assert_eq!(reasons(seals_down), "n1 would stay sealed: none of its seals works");
        // The node is sealed already, so a restart changes nothing.
        assert_eq!(reasons(NodeStatus { sealed: true, ..seals_down }), "");
        assert!(reasons(NodeStatus { disk_full: true, ..NodeStatus::default() }).contains("disk is full"));
        let bad = NodeStatus { configuration_bad: true, ..NodeStatus::default() };
        assert!(reasons(bad).starts_with("n1 would not start again: its configuration"));
    }

    #[test]
    fn no_voter_of_one_or_two_may_stop() {
        assert!(reasons(&[]).contains("0 of 1 voters would remain"));
        assert!(reasons(&[fine("n2")]).contains("1 of 2 voters would remain"));
    }

    #[test]
    fn leader_whose_standbys_cannot_serve_should_step_down() {
        let failing =
            |node_id| other(node_id, 0, Some(0), NodeStatus { cannot_serve: true, ..NodeStatus::default() });
        let leads = NodeStatus { leads: true, ..NodeStatus::default() };
        let reasons = decide("n1", true, leads, &[failing("n2"), failing("n3")]).reasons.join(" | ");
        assert!(reasons.contains("step-down") && !reasons.contains("there is no other voter"), "{reasons}");
    }

    #[test]
    fn non_voter_may_always_stop() {
        let silent = other("n3", 12, Some(0), NodeStatus::default());
        let safety = decide("n4", false, NodeStatus::default(), &[fine("n2"), silent]);
        assert!(safety.reasons.is_empty());
        assert_eq!(safety.warnings, ["n3 has not answered for 12 s"]);
    }
}
