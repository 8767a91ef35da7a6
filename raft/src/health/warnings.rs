//! Warnings about the members for the operator: lost quorum, silent members, full disks, wrong
//! clocks.
//!
//! The texts contain only node ids, sites and durations, so they may be shown without a token.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use keystead_storage::units;

use super::{members::Problem, probe::Fault};
use crate::{
    application::Application,
    clock::{ClusterClock, wall_ms},
    cluster_view::ClusterView,
    leadership::node_status::NodeStatus,
    membership::autopilot::Autopilot,
    timeouts::Timeouts,
    transport::{handshake::Refusal, pool::Pool},
};

/// Time since the last contact after which a voter does not count towards a quorum.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// Difference from the other clocks above which a clock is wrong, in milliseconds.
const MAX_CLOCK_SKEW_MS: u64 = 5_000;
/// Time for which a member may lag behind before a warning, in milliseconds.
const CATCH_UP_MS: u64 = 10_000;
/// Difference between cluster time and the clocks above which a warning is given.
const MAX_CLUSTER_TIME_AHEAD: Duration = Duration::from_secs(60);
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Subject of a warning. It identifies the warning while the durations in its text change.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Topic {
    NoQuorum,
    SlowNetwork,
    CannotServe,
    Silent(String),
    DiskFull(String),
    Unhealthy(String),
    Clock(String),
    ClusterTime,
    Site,
}

impl Topic {
    /// Log message for the end of the warning.
    fn resolved(&self) -> String {
        match self {
            Self::NoQuorum => "a quorum answers again".into(),
            Self::Silent(node_id) => format!("{node_id} answers again, or is no longer a member"),
            Self::DiskFull(node_id) => format!("the disk of {node_id} has space again"),
            Self::Unhealthy(node_id) => format!("the warning about {node_id} has ended"),
            Self::CannotServe => "the warning that this node cannot serve has ended".into(),
            Self::Clock(node_id) => format!("the clock of {node_id} is right again"),
            Self::ClusterTime => "cluster time agrees with the clocks again".into(),
            Self::Site => "the warning about the site of this node has ended".into(),
            Self::SlowNetwork => "the round trips between the nodes are within the limit again".into(),
        }
    }
}

/// A member without recent contact.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SilentMember {
    node_id: String,
    silent: Duration,
}

/// The warning of a node that reaches too few voters to elect a leader.
/// `None` without silent voters.
fn no_quorum(own: &str, silent: &[SilentMember]) -> Option<String> {
    let names: Vec<&str> = silent.iter().map(|member| member.node_id.as_str()).collect();
    let unreached = match names.as_slice() {
        [] => return None,
        [one] => format!("does not reach {one}"),
        [first, second] => format!("reaches neither {first} nor {second}"),
        [first @ .., last] => format!("reaches none of {} and {last}", first.join(", ")),
    };
    let since = units::duration(silent.iter().map(|member| member.silent).min()?);
    let (them, they_are) = if names.len() == 1 { ("it", "it is") } else { ("them", "they are") };
    Some(format!(
        "No quorum: {own} {unreached} (silent for {since}). Start {them} again. If {they_are} lost for good, \
         run `keystead operator raft recover -config=FILE`."
    ))
}

/// The warning about a round trip that is near the limit of this node, or beyond it.
fn slow_network(node_id: &str, round_trip: Duration, timeouts: Timeouts) -> String {
    let advised = Timeouts::for_round_trip(round_trip);
    let remedy = match advised.multiplier() > timeouts.multiplier() {
        true => format!(
            "Set performance_multiplier = {} in the block storage \"raft\" of every node, and restart them one at a time.",
            advised.multiplier()
        ),
        false => "Use a faster network.".to_owned(),
    };
    format!(
        "The network is slow, or a node is overloaded: the round trip to {node_id} is {} ms, and the limit of this node is {} ms. {remedy}",
        round_trip.as_millis(),
        timeouts.max_round_trip().as_millis()
    )
}

/// Members whose clocks differ from the median.
/// Each has its node id, the difference in milliseconds, and whether the clock is ahead.
///
/// Of two clocks neither is known to be right. The other node's is reported.
fn wrong_clocks(own: &str, clocks_ms: &BTreeMap<String, u64>) -> Vec<(String, u64, bool)> {
    let mut sorted: Vec<u64> = clocks_ms.values().copied().collect();
    sorted.sort_unstable();
    let right = match sorted.as_slice() {
        [] | [_] => return Vec::new(),
        [_, _] => clocks_ms.get(own).copied().unwrap_or_default(),
        more => more[more.len() / 2],
    };
    let wrong = clocks_ms.iter().filter(|(_, clock)| clock.abs_diff(right) > MAX_CLOCK_SKEW_MS);
    wrong.map(|(node_id, clock)| (node_id.clone(), clock.abs_diff(right), *clock > right)).collect()
}

/// Finds problems of the cluster members and logs them as warnings for the operator.
pub struct MemberWarnings {
    /// Read-only view of the cluster.
    pub(crate) view: ClusterView,
    /// Knows why members refuse this node.
    pub(crate) pool: Arc<Pool>,
    /// Cluster time.
    pub(crate) clock: Arc<ClusterClock>,
    /// Knows which members lag behind.
    pub(crate) autopilot: Arc<Autopilot>,
    /// Stops serving when this node was removed.
    pub(crate) application: Arc<dyn Application>,
}

impl MemberWarnings {
    /// Logs each warning when it begins and ends, until the cluster has removed this node.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut logged = BTreeMap::new();
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            if self.is_removed() {
                self.application.fence(&Refusal::Removed.to_string());
                return;
            }
            let is_healthy = !self.view.local_status.is_sealed() && !self.cannot_serve();
            metrics::gauge!("keystead_node_healthy").set(f64::from(u8::from(is_healthy)));
            let warnings = self.by_topic();
            for (topic, text) in &warnings {
                if !logged.contains_key(topic) {
                    tracing::warn!("{text}");
                }
            }
            for topic in logged.keys().filter(|topic| !warnings.contains_key(topic)) {
                tracing::info!("{}", topic.resolved());
            }
            logged = warnings;
        }
    }

    /// Returns the texts of all present warnings about members.
    pub fn current(&self) -> Vec<String> {
        let mut warnings = self.by_topic();
        if warnings.contains_key(&Topic::NoQuorum) {
            // That warning names the silent members.
            warnings.retain(|topic, _| !matches!(topic, Topic::Silent(_)));
        }
        warnings.into_values().collect()
    }

    /// Returns whether this node is unsealed, and has not been able to serve for longer than an election takes.
    pub fn cannot_serve(&self) -> bool {
        let status = self.view.local_status.current();
        status.cannot_serve || (!status.sealed && self.view.leadership.borrow().is_leaderless())
    }

    /// Explains to a client why this node has no leader, or cannot follow it.
    pub fn why_no_leader(&self) -> String {
        if let Some(why) = self.refusal().or_else(|| self.lost_quorum()) {
            return why;
        }
        let full = self.members_where(|status| status.disk_full);
        if !full.is_empty() {
            return format!("Disk full on {}. Free space there or enlarge the file system.", full.join(", "));
        }
        [Some(self.cause()), self.slow_network()].into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    /// Explains why this node cannot serve, although a majority of the voters answers.
    fn cause(&self) -> String {
        let view = &self.view;
        let is_too_far = |id: u64| {
            view.peers.status(id).and_then(|peer| peer.steady_round_trip())
                > Some(view.timeouts.max_round_trip())
        };
        let voters: Vec<u64> = view.raft.voter_ids().collect();
        if voters.iter().filter(|id| !is_too_far(**id)).count() <= voters.len() / 2 {
            return "The round trip to a majority of the voters is above the limit.".into();
        }
        let health = &view.local_status.health;
        let leader = if view.raft.is_leader() { Some(view.local_node.raft_id) } else { view.leader() };
        let Some(leader) = leader else { return self.why_no_election() };
        let name = view.directory.current().node_id_of(leader);
        match health.fault().or_else(|| health.last_fault()) {
            _ if view.node_status(leader).sealed => {
                format!(
                    "The leader {name} is sealed, and no unsealed voter has taken over yet. Unseal {name}."
                )
            }
            Some(Fault::LeaderStalled) => format!(
                "The leader {name} commits nothing: a majority does not acknowledge its entries in time. Check the disks of \
                 the voters, and that large packets pass between them (MTU)."
            ),
            Some(Fault::Behind) => format!(
                "The log entries of the leader {name} do not arrive here in time. If this node does not catch up, check its \
                 disk, and that large packets reach it (MTU)."
            ),
            Some(Fault::NoAnswer) if !view.is_local(leader) => format!(
                "The heartbeats of the leader {name} arrive, but calls to it get no answer. Check that this node can connect \
                 to the cluster port of {name} (firewall), and that large packets pass (MTU)."
            ),
            _ => format!("The leader {name} did not answer in time. Try again in a few seconds."),
        }
    }

    /// Explains why this node knows no leader, although a majority of the voters answers.
    fn why_no_election(&self) -> String {
        let view = &self.view;
        if let Some(leader) = view.peers.reported_leader(MAX_SILENCE).filter(|_| self.cannot_serve()) {
            let name = view.directory.current().node_id_of(leader);
            return format!(
                "{name} leads, but its heartbeats do not arrive here. Check that {name} can connect to the cluster port of \
                 this node (firewall)."
            );
        }
        let reverted = self.members_where(|status| status.log_went_back);
        if !reverted.is_empty() {
            return format!(
                "No leader can be elected without {}, which lost log entries and must not vote before a leader has sent \
                 them again. Start the other voters. If they are lost for good, run `keystead operator raft recover \
                 -config=FILE` on the voter with the newest data.",
                reverted.join(", ")
            );
        }
        match self.cannot_serve() {
            true if view.lacks_committed_entries() => {
                "This node lacks committed log entries, and no voter that has them was elected. Start the other voters, \
                 and check that all nodes can connect to each other's cluster ports."
            }
            true => {
                "This node knows no leader, although a majority answers. Check that all nodes can connect to \
                     each other's cluster ports."
            }
            false => "An election is in progress. Try again in a few seconds.",
        }
        .into()
    }

    /// Returns why the other members refuse this node; `None` while a leader is known.
    /// The node was removed, is too old, or is a copy.
    pub fn refusal(&self) -> Option<String> {
        let refusal = self.pool.refusal().filter(|_| self.view.leader().is_none());
        refusal.map(|refusal| refusal.to_string())
    }

    /// Returns whether the cluster has removed this node.
    /// The directory says so, or the members refuse it and none has contact.
    pub fn is_removed(&self) -> bool {
        let directory = self.view.directory.current();
        if directory.is_tombstoned(self.view.local_node.raft_id) {
            return true;
        }
        let has_contact = |id: u64| !self.view.is_local(id) && self.view.peers.heard_within(id, MAX_SILENCE);
        self.pool.refusal() == Some(Refusal::Removed)
            && !self.view.follows_a_leader()
            && !directory.members.iter().any(|member| has_contact(member.raft_id))
    }

    fn silent(&self, longer_than: Duration, includes: impl Fn(u64) -> bool) -> Vec<SilentMember> {
        let directory = self.view.directory.current();
        let members = directory.members.iter().filter(|member| includes(member.raft_id));
        let silent = members.map(|member| SilentMember {
            node_id: member.node_id.clone(),
            silent: self.view.time_since_contact(member.raft_id),
        });
        silent.filter(|member| member.silent > longer_than).collect()
    }

    /// Why no leader can be elected, if too few voters answer.
    fn lost_quorum(&self) -> Option<String> {
        // A leader without a majority considers itself the leader for some seconds, so it is not
        // asked.
        if self.view.follows_a_leader() {
            return None;
        }
        // Members that refuse this node are running, so a recovery would be the wrong remedy.
        if self.pool.refusal() == Some(Refusal::KeyNotPinned) {
            return None;
        }
        let voters: Vec<u64> = self.view.raft.voter_ids().collect();
        let silent = voters.iter().filter(|id| self.view.time_since_contact(**id) > MAX_SILENCE).count();
        if voters.len() - silent > voters.len() / 2 {
            return None;
        }
        no_quorum(&self.view.local_node.node_id, &self.silent(MAX_SILENCE, |id| voters.contains(&id)))
    }

    /// Node ids of the members that have this status.
    fn members_where(&self, has_status: impl Fn(NodeStatus) -> bool) -> Vec<String> {
        let directory = self.view.directory.current();
        let found =
            directory.members.iter().filter(|member| has_status(self.view.node_status(member.raft_id)));
        found.map(|member| member.node_id.clone()).collect()
    }

    /// Adds the wrong clocks. Also updates the metric of this node's clock.
    fn clock_warnings(&self, warnings: &mut BTreeMap<Topic, String>) {
        let directory = self.view.directory.current();
        let clock = |id: u64| self.view.wall_ms(id);
        let members = directory.members.iter();
        let clocks_ms: BTreeMap<String, u64> =
            members.filter_map(|member| Some((member.node_id.clone(), clock(member.raft_id)?))).collect();
        for (node_id, by_ms, ahead) in wrong_clocks(&self.view.local_node.node_id, &clocks_ms) {
            // The clocks are read one after the other. Half a second more keeps a difference of
            // whole hours a whole number.
            let by = units::duration(Duration::from_millis(by_ms + 500));
            let how = if ahead { "ahead of" } else { "behind" };
            let others = if clocks_ms.len() == 2 { "this node's" } else { "the other members'" };
            let text =
                format!("The clock of {node_id} is {by} {how} {others}. Correct it, and check NTP there.");
            warnings.insert(Topic::Clock(node_id), text);
        }
        let local_ms = clocks_ms.get(&self.view.local_node.node_id).copied();
        let mut sorted: Vec<u64> = clocks_ms.into_values().collect();
        sorted.sort_unstable();
        let Some(median) = sorted.get(sorted.len() / 2) else { return };
        if let Some(local_ms) = local_ms {
            let seconds = (local_ms as f64 - *median as f64) / 1000.0;
            metrics::gauge!("keystead_clock_offset_seconds").set(seconds);
        }
        let ahead = Duration::from_millis(self.clock.now_ms().saturating_sub(*median));
        if ahead > MAX_CLUSTER_TIME_AHEAD {
            let by = units::duration(ahead);
            warnings.insert(
                Topic::ClusterTime,
                format!(
                    "Cluster time is {by} ahead of the members' clocks, and tokens and leases expire by it. A wrong clock moved \
                     it. It approaches the clocks by 6 minutes an hour."
                ),
            );
        }
    }

    /// Returns the warning about the longest round trip, if it is too long. Also updates the metrics.
    fn slow_network(&self) -> Option<String> {
        let (directory, timeouts) = (self.view.directory.current(), self.view.timeouts);
        let measured = directory.members.iter().filter_map(|member| {
            let peer = self.view.peers.status(member.raft_id)?;
            let seconds = peer.round_trip().map_or(0.0, |round_trip| round_trip.as_secs_f64());
            metrics::gauge!("keystead_cluster_round_trip_seconds", "node_id" => member.node_id.clone())
                .set(seconds);
            Some((peer.steady_round_trip()?, &member.node_id))
        });
        let slowest = measured.max().filter(|(round_trip, _)| timeouts.is_slow(*round_trip));
        metrics::gauge!("keystead_cluster_network_slow").set(f64::from(u8::from(slowest.is_some())));
        slowest.map(|(round_trip, node_id)| slow_network(node_id, round_trip, timeouts))
    }

    /// Adds the unhealthy members, unless their problem has another warning or is likely to pass.
    fn member_warnings(&self, warnings: &mut BTreeMap<Topic, String>) {
        let has_quorum = !warnings.contains_key(&Topic::NoQuorum);
        for server in self.autopilot.state().servers {
            let Some(problem) = server.problem else { continue };
            let is_reported = match problem {
                Problem::Silent(_) | Problem::DiskFull | Problem::Sealed => false,
                Problem::LogWentBack => true,
                // A member that has stopped is stuck before it counts as silent.
                Problem::Stuck(_) => server.last_contact <= MAX_SILENCE,
                Problem::CannotServe => {
                    has_quorum && server.last_contact <= MAX_SILENCE && !self.view.is_local(server.raft_id)
                }
                Problem::NeedsSnapshot | Problem::UnknownProgress | Problem::Behind(_) => {
                    wall_ms().saturating_sub(server.stable_since_ms) > CATCH_UP_MS
                }
            };
            if is_reported {
                let text = format!("{}.", problem.describe(&server.node_id));
                warnings.insert(Topic::Unhealthy(server.node_id), text);
            }
        }
    }

    /// Returns the warning about a configured site that does not fit a cluster with a standby site.
    fn wrong_site(&self) -> Option<String> {
        let (directory, node) = (self.view.directory.current(), &self.view.local_node);
        let (sites, active) = (&directory.sites, &directory.sites.roles.as_ref()?.active);
        match sites.of(node.raft_id) {
            Some(site) if sites.is_fixed(node.raft_id) && node.site.as_deref() != Some(site) => {
                Some(format!(
                    "This node stays in site {site}, although its configuration differs. Set site = \"{site}\", or \
                 remove the node and let it join again."
                ))
            }
            None if node.site.is_none() => Some(format!(
                "This node names no site, and only site {active} votes. Set `site` in the block storage \"raft\"."
            )),
            _ => None,
        }
    }

    fn by_topic(&self) -> BTreeMap<Topic, String> {
        let mut warnings = BTreeMap::new();
        let (directory, local_node) = (self.view.directory.current(), &self.view.local_node);
        if directory.member(local_node.raft_id).is_none() {
            // A node that joins, or was removed, has an outdated view.
            return warnings;
        }
        if let Some(text) = self.lost_quorum() {
            warnings.insert(Topic::NoQuorum, text);
        } else if self.cannot_serve() && self.refusal().is_none() {
            warnings.insert(Topic::CannotServe, format!("This node cannot serve requests. {}", self.cause()));
        }
        let threshold = Duration::from_millis(directory.autopilot.last_contact_threshold_ms);
        for SilentMember { node_id, silent } in self.silent(threshold, |id| !self.view.is_local(id)) {
            let text = format!("{node_id} has not answered for {}.", units::duration(silent));
            warnings.insert(Topic::Silent(node_id), text);
        }
        for node_id in self
            .members_where(|status| status.disk_full)
            .into_iter()
            .filter(|node_id| *node_id != local_node.node_id)
        {
            let text = format!("The disk of {node_id} is full. Free space there or enlarge the file system.");
            warnings.insert(Topic::DiskFull(node_id), text);
        }
        self.member_warnings(&mut warnings);
        self.clock_warnings(&mut warnings);
        warnings.extend(self.wrong_site().map(|text| (Topic::Site, text)));
        warnings.extend(self.slow_network().map(|text| (Topic::SlowNetwork, text)));
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn silent(members: &[(&str, u64)]) -> Vec<SilentMember> {
        let member = |(node_id, s): &(&str, u64)| SilentMember {
            node_id: (*node_id).to_owned(),
            silent: Duration::from_secs(*s),
        };
        members.iter().map(member).collect()
    }

    #[test]
    fn lost_quorum_names_silent_members_and_remedy() {
        assert_eq!(no_quorum("n0", &[]), None);
        let text = |members| no_quorum("n0", &silent(members)).unwrap();
        let two = text(&[("n1", 42), ("n2", 50)]);
        assert!(two.starts_with("No quorum: n0 reaches neither n1 nor n2 (silent for 42 s)."), "{two}");
        assert!(two.ends_with("run `keystead operator raft recover -config=FILE`."), "{two}");
        let one = text(&[("n1", 42)]);
        assert!(one.starts_with("No quorum: n0 does not reach n1 (silent for 42 s)."), "{one}");
        let three = text(&[("n1", 6), ("n2", 7), ("n3", 8)]);
        assert!(
            three.starts_with("No quorum: n0 reaches none of n1, n2 and n3 (silent for 6 s)."),
            "{three}"
        );
    }

    #[test]
    fn clock_that_differs_from_the_others_is_named() {
        let clocks = |ms: &[u64]| -> BTreeMap<String, u64> {
            ms.iter().enumerate().map(|(n, ms)| (format!("n{n}"), *ms)).collect()
        };
        assert_eq!(wrong_clocks("n0", &clocks(&[100_000])), []);
        assert_eq!(wrong_clocks("n0", &clocks(&[100_000, 104_000, 99_000])), []);
        let ahead = [("n0".to_owned(), 100_000, true)];
        assert_eq!(wrong_clocks("n0", &clocks(&[200_000, 100_000, 99_000])), ahead);
        let behind = [("n1".to_owned(), 100_000, false)];
        assert_eq!(wrong_clocks("n0", &clocks(&[200_000, 100_000])), behind);
        assert_eq!(wrong_clocks("n0", &clocks(&[200_000, 100_000, 200_000])), behind);
    }
}
