//! Autopilot: health of the members, removal of dead members, the cluster's feature level, the
//! preferred leader.
//!
//! The leader measures all times with its own monotonic clock, from the start of its term. A
//! changed wall clock or the measurements of a former leader never remove a member.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    changes::Members,
    directory::{AutopilotConfig, Directory, MIN_QUORUM, MembershipError},
    directory_writer::DirectoryWriter,
};
use crate::{
    clock::wall_ms,
    cluster_view::ClusterView,
    health::members::{Limits, MemberFacts, Problem, failure_tolerance},
    leadership::transfer::LeadershipTransfers,
};

const INTERVAL: Duration = Duration::from_secs(1);
/// Time for which the preferred leader must be healthy before it gets the leadership.
/// Another node must have led for as long. This keeps two nodes from passing leadership back and
/// forth.
const PREFERENCE_DELAY: Duration = Duration::from_secs(30);

/// Health of one cluster member, as the leader measures it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerState {
    /// Raft id.
    pub raft_id: u64,
    /// Configured name of the node.
    pub node_id: String,
    /// `host:port` of the cluster port.
    pub address: String,
    /// Time since the last contact; zero for the leader.
    pub last_contact: Duration,
    /// Term of the last log entry that the member is known to have.
    pub last_term: u64,
    /// Index of the last log entry that the member is known to have.
    pub last_index: u64,
    /// Whether the last contact is more recent than `last_contact_threshold`.
    pub answers: bool,
    /// Why the member cannot serve; `None` if it is healthy.
    pub problem: Option<Problem>,
    /// Wall clock of the last change of its health, in milliseconds since the Unix epoch.
    pub stable_since_ms: u64,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Release of the member.
    pub version: String,
}

impl ServerState {
    /// Returns whether the member can serve.
    pub fn is_healthy(&self) -> bool {
        self.problem.is_none()
    }
}

/// Health of all cluster members, as the leader measures it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AutopilotState {
    /// Whether all members are healthy.
    pub healthy: bool,
    /// Number of voters that may fail while the cluster keeps serving.
    pub failure_tolerance: usize,
    /// Members by node id.
    pub servers: Vec<ServerState>,
}

impl AutopilotState {
    fn of(servers: Vec<ServerState>) -> Self {
        let voters: Vec<_> =
            servers.iter().filter(|server| server.voter).map(|server| server.problem).collect();
        Self {
            healthy: servers.iter().all(ServerState::is_healthy),
            failure_tolerance: failure_tolerance(&voters),
            servers,
        }
    }
}

/// Health of the members during one term of this leader.
#[derive(Default)]
struct HealthHistory(Mutex<Option<TermHealth>>);

struct TermHealth {
    term: u64,
    since: Instant,
    health: BTreeMap<u64, Health>,
}

#[derive(Clone, Copy)]
struct Health {
    healthy: bool,
    since: Instant,
    since_ms: u64,
}

impl HealthHistory {
    /// Time since this node was first seen as the leader of `term`.
    /// Another term clears the history.
    fn led_for(&self, term: u64) -> Duration {
        let mut current = self.0.lock();
        let begin = || TermHealth { term, since: Instant::now(), health: BTreeMap::new() };
        let known = current.take().filter(|known| known.term == term);
        current.insert(known.unwrap_or_else(begin)).since.elapsed()
    }

    fn clear(&self) {
        *self.0.lock() = None;
    }

    fn record(&self, servers: &[ServerState]) {
        let mut current = self.0.lock();
        let Some(current) = current.as_mut() else { return };
        current.health.retain(|id, _| servers.iter().any(|server| server.raft_id == *id));
        for server in servers {
            let now = Health {
                healthy: server.is_healthy(),
                since: Instant::now(),
                since_ms: server.stable_since_ms,
            };
            let known = current.health.entry(server.raft_id).or_insert(now);
            if known.healthy != server.is_healthy() {
                *known = now;
            }
        }
    }

    fn health(&self, raft_id: u64) -> Option<Health> {
        self.0.lock().as_ref()?.health.get(&raft_id).copied()
    }
}

/// Background task of the leader: health of the members, removal of dead ones, feature level.
pub struct Autopilot {
    view: ClusterView,
    directory: Arc<DirectoryWriter>,
    members: Arc<Members>,
    transfers: Arc<LeadershipTransfers>,
    history: HealthHistory,
}

impl Autopilot {
    /// Creates the autopilot of a node. [`run`](Self::run) starts it.
    pub(crate) fn new(
        view: ClusterView,
        directory: Arc<DirectoryWriter>,
        members: Arc<Members>,
        transfers: Arc<LeadershipTransfers>,
    ) -> Self {
        Self { view, directory, members, transfers, history: HealthHistory::default() }
    }

    /// Checks all members once a second, while this node leads, until replication stops.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let is_active = self.view.is_unsealed_leader();
            // Alerts need it, because a former leader keeps the last values of the other gauges.
            metrics::gauge!("vault_core_active").set(f64::from(u8::from(is_active)));
            if !is_active {
                self.history.clear();
                continue;
            }
            let term = self.view.leadership.borrow().term;
            let led_for = self.history.led_for(term);
            let state = self.state();
            self.history.record(&state.servers);
            publish_metrics(&state);
            if let Err(error) = self.update_feature_levels().await {
                tracing::debug!(%error, "the feature level was not written yet");
            }
            self.remove_dead(&state, led_for).await;
            if led_for >= PREFERENCE_DELAY {
                self.transfer_to_preferred_leader().await;
            }
        }
    }

    /// Returns the health of all members. Only the leader knows their replication progress.
    pub fn state(&self) -> AutopilotState {
        let view = &self.view;
        let (directory, progress, leader) = (view.directory.current(), view.progress(), view.leader());
        let limits = Limits::of_autopilot(view);
        let voters: Vec<u64> = view.raft.voter_ids().collect();
        let servers = directory.members.iter().map(|member| {
            let id = member.raft_id;
            let facts = MemberFacts::of(view, id);
            let last = progress.last_log_id(id);
            let problem = facts.problem(limits);
            let before = self.history.health(id).filter(|before| before.healthy == problem.is_none());
            let version = match view.is_local(id) {
                true => Some(view.local_node.version.clone()),
                false => view.peers.status(id).map(|peer| peer.version),
            };
            ServerState {
                raft_id: id,
                node_id: member.node_id.clone(),
                address: member.cluster_addr.clone(),
                last_contact: facts.silent,
                last_term: last.map_or(0, |last| last.term),
                last_index: last.map_or(0, |last| last.index),
                answers: facts.silent <= limits.silent,
                problem,
                stable_since_ms: before.map_or_else(wall_ms, |before| before.since_ms),
                voter: voters.contains(&id),
                leader: leader == Some(id),
                version: version.unwrap_or_default(),
            }
        });
        let mut servers: Vec<_> = servers.collect();
        servers.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        AutopilotState::of(servers)
    }

    /// Applies `change` to the autopilot configuration and replicates the result.
    ///
    /// # Errors
    /// The errors of `change`, and if this node does not lead or the change is not committed.
    pub async fn configure(
        &self,
        mut change: impl FnMut(&mut AutopilotConfig) -> Result<(), MembershipError>,
    ) -> Result<(), MembershipError> {
        let written = self.directory.change(|directory| {
            let mut config = directory.autopilot.clone();
            change(&mut config)?;
            let changed = config != directory.autopilot;
            directory.autopilot = config;
            Ok(changed)
        });
        written.await.map(drop)
    }

    /// Raises the cluster's feature level to the lowest level of all members.
    /// Also writes the level of each member into the directory.
    async fn update_feature_levels(&self) -> Result<(), MembershipError> {
        let view = &self.view;
        let reported = |id: u64, listed: u32| {
            let level = match view.is_local(id) {
                true => Some(view.local_node.feature_level),
                false => view.peers.status(id).and_then(|peer| peer.proven_level),
            };
            level.unwrap_or(listed)
        };
        let lowest = |d: &Directory| d.members.iter().map(|m| m.feature_level).min().unwrap_or(0);
        let directory = view.directory.current();
        let is_current =
            directory.members.iter().all(|m| reported(m.raft_id, m.feature_level) == m.feature_level);
        if is_current && lowest(&directory) <= directory.feature_level {
            return Ok(());
        }
        let before = directory.feature_level;
        let written = self.directory.change(|directory| {
            let mut changed = false;
            for member in &mut directory.members {
                let level = reported(member.raft_id, member.feature_level);
                changed |= level != member.feature_level;
                member.feature_level = level;
            }
            let level = lowest(directory).max(directory.feature_level);
            changed |= level != directory.feature_level;
            directory.feature_level = level;
            Ok(changed)
        });
        let level = written.await?.feature_level;
        if level != before {
            tracing::info!(level, before, "the cluster's feature level was raised: every member supports it");
        }
        Ok(())
    }

    async fn remove_dead(&self, state: &AutopilotState, led_for: Duration) {
        let directory = self.view.directory.current();
        let Some(dead) = next_dead(&directory, &state.servers, led_for) else { return };
        let silent_s = dead.last_contact.as_secs();
        match self.members.remove_raft_id(dead.raft_id).await {
            Ok(_) => {
                metrics::counter!("keystead_autopilot_dead_servers_removed").increment(1);
                tracing::warn!(node = dead.node_id, silent_s, "a dead member was removed");
            }
            Err(error) => tracing::debug!(%error, node = dead.node_id, "a dead member was not removed"),
        }
    }

    async fn transfer_to_preferred_leader(&self) {
        if self.view.local_status.current().preferred {
            return;
        }
        let target = self.transfers.target(|status| status.preferred && status.leader_penalty() == 0);
        let is_stable = |id: u64| {
            let health = self.history.health(id);
            health.is_some_and(|health| health.healthy && health.since.elapsed() >= PREFERENCE_DELAY)
        };
        let Some(target) = target.filter(|id| is_stable(*id)) else { return };
        tracing::info!("leadership goes to the preferred leader");
        if let Err(error) = self.transfers.request(target).await {
            tracing::warn!(%error, "cannot transfer leadership to the preferred leader");
        }
    }
}

/// The next dead member to remove, if any: non-voters first, then the one with the oldest contact.
/// The standby site stays, because it has to catch up by itself after an outage of any length.
fn next_dead<'a>(
    directory: &Directory,
    servers: &'a [ServerState],
    led_for: Duration,
) -> Option<&'a ServerState> {
    let config = &directory.autopilot;
    if !config.cleanup_dead_servers {
        return None;
    }
    let threshold = Duration::from_millis(config.dead_server_threshold_ms);
    let voters = servers.iter().filter(|server| server.voter).count() as u64;
    let may_lose_voter = voters > config.min_quorum.max(MIN_QUORUM);
    servers
        .iter()
        .filter(|server| !server.leader && server.last_contact.min(led_for) >= threshold)
        .filter(|server| !directory.sites.is_standby(server.raft_id))
        .filter(|server| !server.voter || may_lose_voter)
        .max_by_key(|server| (!server.voter, server.last_contact))
}

fn publish_metrics(state: &AutopilotState) {
    for follower in state.servers.iter().filter(|server| server.voter && !server.leader) {
        let silent_ms = follower.last_contact.as_secs_f64() * 1_000.0;
        metrics::histogram!("vault_raft_leader_lastContact").record(silent_ms);
    }
    let gauge = |yes: bool| if yes { 1.0 } else { 0.0 };
    for prefix in ["vault", "keystead"] {
        metrics::gauge!(format!("{prefix}_autopilot_healthy")).set(gauge(state.healthy));
        metrics::gauge!(format!("{prefix}_autopilot_failure_tolerance")).set(state.failure_tolerance as f64);
        for server in &state.servers {
            let name = format!("{prefix}_autopilot_node_healthy");
            metrics::gauge!(name, "node_id" => server.node_id.clone()).set(gauge(server.is_healthy()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(id: u64, voter: bool, silent_s: u64) -> ServerState {
        ServerState {
            raft_id: id,
            node_id: format!("n{id}"),
            address: String::new(),
            last_contact: Duration::from_secs(silent_s),
            last_term: 1,
            last_index: 1,
            answers: silent_s < 10,
            problem: (silent_s >= 10).then_some(Problem::Silent(Duration::from_secs(silent_s))),
            stable_since_ms: 0,
            voter,
            leader: id == 1,
            version: String::new(),
        }
    }

    fn cleaning() -> AutopilotConfig {
        AutopilotConfig {
            cleanup_dead_servers: true,
            min_quorum: 3,
            dead_server_threshold_ms: 60_000,
            ..AutopilotConfig::default()
        }
    }

    fn removed(config: &AutopilotConfig, servers: &[ServerState], led_s: u64) -> Option<u64> {
        let directory = Directory { autopilot: config.clone(), ..Directory::default() };
        next_dead(&directory, servers, Duration::from_secs(led_s)).map(|server| server.raft_id)
    }

    #[test]
    fn dead_voters_are_removed_down_to_min_quorum() {
        let servers = [1, 2, 3, 4, 5].map(|id| server(id, true, if id > 3 { 60 + id } else { 0 }));
        assert_eq!(removed(&cleaning(), &servers, 1_000), Some(5));
        assert_eq!(removed(&cleaning(), &servers[..4], 1_000), Some(4));
        let three = [server(1, true, 0), server(2, true, 0), server(3, true, 1_000)];
        assert_eq!(removed(&cleaning(), &three, 1_000), None, "three voters are the minimum");
        assert_eq!(removed(&AutopilotConfig::default(), &servers, 1_000), None, "disabled by default");
    }

    #[test]
    fn dead_non_voter_is_removed_at_any_quorum() {
        let servers = [server(1, true, 0), server(2, false, 61), server(3, false, 59)];
        assert_eq!(removed(&cleaning(), &servers, 1_000), Some(2));
    }

    #[test]
    fn dead_standby_site_is_never_removed() {
        let directory =
            Directory { autopilot: cleaning(), ..crate::membership::sites::tests::two_sites(false) };
        let servers = [1, 2, 3, 4, 5, 6].map(|id| server(id, id <= 3, if id <= 3 { 0 } else { 100_000 }));
        assert_eq!(next_dead(&directory, &servers, Duration::MAX), None);
    }

    #[test]
    fn new_leader_restarts_the_dead_server_threshold() {
        let servers = [1, 2, 3, 4, 5].map(|id| server(id, true, if id > 4 { 100_000 } else { 0 }));
        assert_eq!(removed(&cleaning(), &servers, 59), None);
        assert_eq!(removed(&cleaning(), &servers, 60), Some(5));
        let history = HealthHistory::default();
        assert!(history.led_for(3) < Duration::from_secs(1));
        history.record(&servers);
        assert!(history.health(5).is_some_and(|health| !health.healthy));
        history.led_for(4);
        assert!(history.health(5).is_none(), "a new term clears the history");
    }

    #[test]
    fn failure_tolerance_counts_healthy_voters_beyond_quorum() {
        let all = |silent: [u64; 3]| {
            let mut servers: Vec<_> = [1, 2, 3].map(|id| server(id, true, silent[id as usize - 1])).into();
            servers.push(server(4, false, 0));
            let state = AutopilotState::of(servers);
            (state.healthy, state.failure_tolerance)
        };
        assert_eq!(all([0, 0, 0]), (true, 1));
        assert_eq!(all([0, 0, 60]), (false, 0));
        assert_eq!(all([0, 60, 60]), (false, 0));
    }
}
