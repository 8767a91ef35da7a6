//! Health of the sites: whether the cluster survives the loss of each, and the lag of the standby site.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use openraft::async_runtime::watch::WatchReceiver as _;

use super::members::{Limits, MemberFacts, Problem, counts_for_quorum};
use crate::{
    cluster_view::ClusterView,
    membership::{
        autopilot::{Autopilot, ServerState},
        sites::SiteRoles,
    },
    replica::Replica,
};

/// Maximum time for which a write waits until the standby site has it.
const STANDBY_WAIT: Duration = Duration::from_secs(2);
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// The sites of a cluster, as the leader sees them.
#[derive(Debug, Clone, Default)]
pub struct SitesState {
    /// `None` if the cluster has no standby site.
    pub roles: Option<SiteRoles>,
    /// The sites, sorted by name.
    pub sites: Vec<SiteState>,
    /// Reasons why the standby site could not take over now.
    pub switch_obstacles: Vec<String>,
}

/// One site, as the leader sees it.
#[derive(Debug, Clone)]
pub struct SiteState {
    /// Name of the site.
    pub name: String,
    /// Its members.
    pub servers: Vec<ServerState>,
    /// Whether the cluster would keep serving without this site, and without an operator.
    pub survives_loss: bool,
    /// Only for a standby site with members: the lag of the one with the newest log.
    pub lag: Option<Lag>,
}

/// How far a member is behind the leader. Both values are upper limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lag {
    /// Number of log entries that it lacks.
    pub entries: u64,
    /// Age of the oldest of them. For a silent member it is at least the time of its silence.
    pub time: Duration,
}

impl Replica {
    /// Returns the state of all sites. Only the leader knows the progress of the members.
    pub fn sites_state(&self) -> SitesState {
        state(&self.view, &self.autopilot.state().servers)
    }
}

fn state(view: &ClusterView, servers: &[ServerState]) -> SitesState {
    let directory = view.directory.current();
    let sites = &directory.sites;
    let standby = sites.roles.as_ref().map(|roles| &roles.standby);
    let voters = servers.iter().filter(|server| server.voter);
    let voters = Vec::from_iter(voters.map(|server| (sites.of(server.raft_id), server.problem)));
    let site = |name: &String| {
        let members = servers.iter().filter(|server| sites.of(server.raft_id) == Some(name));
        SiteState {
            name: name.clone(),
            servers: members.clone().cloned().collect(),
            survives_loss: survives_loss(name, &voters),
            lag: members.filter(|_| standby == Some(name)).map(|server| lag(view, server.raft_id)).min(),
        }
    };
    SitesState {
        roles: sites.roles.clone(),
        sites: BTreeSet::from_iter(sites.by_member.values().chain(standby)).into_iter().map(site).collect(),
        switch_obstacles: switch_obstacles(view),
    }
}

/// Returns whether a quorum with a healthy voter remains without the site `lost`.
/// `voters` has the site and the problem of each. One that names no site may be in the lost one.
fn survives_loss(lost: &str, voters: &[(Option<&str>, Option<Problem>)]) -> bool {
    let mut remaining = voters.iter().filter(|(site, _)| site.is_some_and(|site| site != lost));
    remaining.clone().filter(|(_, problem)| counts_for_quorum(*problem)).count() > voters.len() / 2
        && remaining.any(|(_, problem)| problem.is_none())
}

fn lag(view: &ClusterView, raft_id: u64) -> Lag {
    let progress = view.progress();
    // A new leader knows only what a silent member has last reported.
    let flushed = || view.peers.status(raft_id).map_or(0, |peer| peer.flushed_index);
    let silent = Some(view.time_since_contact(raft_id)).filter(|silent| *silent > view.timeouts.answer());
    Lag {
        entries: progress
            .missing_entries(raft_id)
            .unwrap_or_else(|| progress.last_index().saturating_sub(flushed())),
        time: view.progress_watch.member_lag(raft_id).max(silent.unwrap_or_default()),
    }
}

/// Returns why the cluster must not depend on a member now; `None` if it is ready.
///
/// Its lag is measured in time. Under load, a distant member always lacks many entries.
pub(crate) fn obstacle(view: &ClusterView, raft_id: u64) -> Option<String> {
    let (name, limit) = (view.directory.current().node_id_of(raft_id), view.timeouts.answer());
    let (facts, behind) = (MemberFacts::of(view, raft_id), lag(view, raft_id).time);
    match facts.problem(Limits { silent: limit, stuck: limit, behind: u64::MAX }) {
        Some(problem) => Some(problem.describe(&name)),
        None if behind > limit => Some(format!("{name} is {} s behind", behind.as_secs())),
        None if facts.status.disk_low => Some(format!("the disk of {name} is almost full")),
        None if facts.status.disk_slow => Some(format!("the disk of {name} hangs")),
        None => None,
    }
}

/// Returns the reasons why the standby site could not take over now.
pub(crate) fn switch_obstacles(view: &ClusterView) -> Vec<String> {
    let directory = view.directory.current();
    let members = directory.sites.standby_members();
    match &directory.sites.roles {
        Some(roles) if members.is_empty() => vec![format!("no member has site = {:?}", roles.standby)],
        _ => members.into_iter().filter_map(|id| obstacle(view, id)).collect(),
    }
}

/// See [`Consensus::wait_for_standby_site`](crate::Consensus::wait_for_standby_site).
pub(crate) async fn wait_for_standby_site(view: &ClusterView, index: u64) -> Result<(), String> {
    let directory = view.directory.current();
    let Some(roles) = &directory.sites.roles else { return Ok(()) };
    let members = directory.sites.standby_members();
    let has_entry = || {
        let progress = view.progress();
        members.iter().any(|id| progress.last_log_id(*id).is_some_and(|last| last.index >= index))
    };
    // During an outage of the site, waiting would only delay each request.
    let answers = members.iter().any(|id| view.time_since_contact(*id) < view.timeouts.stall());
    let mut metrics = view.raft.data_metrics();
    let arrival = async { while answers && !has_entry() && metrics.changed().await.is_ok() {} };
    drop(tokio::time::timeout(STANDBY_WAIT, arrival).await);
    if has_entry() {
        return Ok(());
    }
    metrics::counter!("keystead_standby_site_unconfirmed_keys_total").increment(1);
    Err(roles.standby.clone())
}

/// Publishes the metrics of the sites while this node leads, until replication stops.
pub(crate) async fn publish_site_metrics(view: ClusterView, autopilot: Arc<Autopilot>) {
    // A gauge cannot be removed, so a site that no longer exists keeps getting harmless values.
    let mut known = BTreeSet::new();
    loop {
        tokio::time::sleep(METRICS_INTERVAL).await;
        known.extend(view.directory.current().sites.by_member.values().cloned());
        if known.is_empty() || !view.is_unsealed_leader() {
            continue;
        }
        let SitesState { sites, switch_obstacles, .. } = state(&view, &autopilot.state().servers);
        for name in &known {
            let survives = sites.iter().all(|site| site.name != *name || site.survives_loss);
            metrics::gauge!("keystead_site_survives_loss", "site" => name.clone()).set(f64::from(survives));
        }
        let lag = sites.iter().find_map(|site| site.lag).unwrap_or_default();
        metrics::gauge!("keystead_standby_site_lag_entries").set(lag.entries as f64);
        metrics::gauge!("keystead_standby_site_lag_seconds").set(lag.time.as_secs_f64());
        metrics::gauge!("keystead_standby_site_unavailable").set(f64::from(!switch_obstacles.is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn surviving_a_site_needs_a_quorum_elsewhere() {
        let (a, b, c) = ((Some("a"), None), (Some("b"), None), (Some("c"), None));
        let (sealed, full) = ((Some("c"), Some(Problem::Sealed)), (Some("c"), Some(Problem::DiskFull)));
        assert!(survives_loss("a", &[a, a, b, b, c]) && survives_loss("b", &[a, a, a]));
        assert!(!survives_loss("a", &[a, a, b]) && !survives_loss("a", &[a, a, b, b]));
        assert!(survives_loss("a", &[a, b, sealed]) && !survives_loss("a", &[a, sealed, sealed]));
        assert!(!survives_loss("a", &[a, b, full]) && !survives_loss("a", &[a, b, (None, None)]));
    }
}
