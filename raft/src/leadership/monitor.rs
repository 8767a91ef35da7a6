//! Leadership of this node: sends heartbeats, starts elections, publishes the current leader, hands
//! leadership over.
//!
//! A leader that is sealed, or has a hanging or full disk, replicates its log and transfers
//! leadership to a better voter. One that commits nothing [resigns](super::resignation).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use keystead_storage::{EncryptedState, RaftLog};
use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{
    election_timer::ElectionTimer,
    node_status::{NodeStatus, RESIGNATION_ELECTION_PAUSE, VoterDisk, disk_shortage},
    resignation::{Resignation, Step},
    transfer::LeadershipTransfers,
};
use crate::{
    application::Application,
    clock::{ClusterClock, MajorityTime, wall_ms},
    cluster_view::ClusterView,
    consensus::{DiskShortage, LeaderInfo, Leadership},
    health::probe::{Check, Fault},
    state::machine::{Fence, Raft, storage_failure},
    timeouts::HEARTBEAT_INTERVAL,
};

/// Time since the last contact within which the disk of a voter is considered.
const MAX_VOTER_SILENCE: Duration = Duration::from_secs(3);
/// Time for which a new leader waits for the clocks of a majority before it serves without them.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which status and contacts are checked. Changes of leadership are noticed at once.
const INTERVAL: Duration = Duration::from_millis(25);

/// Raft id of the last leader whose message this node accepted, and the time of that message.
#[derive(Default)]
pub(crate) struct LeaderContact(Mutex<Option<(u64, Instant)>>);

impl LeaderContact {
    /// Records that this node has just accepted a message of the leader with this Raft id.
    pub(crate) fn record(&self, leader: u64) {
        *self.0.lock() = Some((leader, Instant::now()));
    }

    /// The leader and the time of its last message.
    fn last(&self) -> Option<(u64, Instant)> {
        *self.0.lock()
    }
}

/// Publishes the current leader and controls whether this node may be a candidate or the leader.
pub(crate) struct LeadershipMonitor {
    /// Read-only view of the cluster.
    pub view: ClusterView,
    /// The log, whose failure stops this node.
    pub log: Arc<dyn RaftLog>,
    /// The state, whose failure stops this node.
    pub state: Arc<dyn EncryptedState>,
    /// The vault, which stops serving after a failure.
    pub application: Arc<dyn Application>,
    /// Stops the state machine.
    pub fence: Arc<Fence>,
    /// Cluster time.
    pub clock: Arc<ClusterClock>,
    /// The last accepted message of a leader.
    pub contact: Arc<LeaderContact>,
    /// Requests transfers.
    pub transfers: Arc<LeadershipTransfers>,
    /// Set while this leader sends no heartbeats and entries.
    pub has_resigned: Arc<AtomicBool>,
    /// Receives the current leader.
    pub leadership: watch::Sender<Leadership>,
    /// Receives the writes that a full disk forbids.
    pub shortage: watch::Sender<Option<DiskShortage>>,
}

/// Sends heartbeats while this node leads, until replication stops.
pub(crate) async fn send_heartbeats(raft: Raft) {
    let mut metrics = raft.server_metrics();
    loop {
        if raft.is_leader() {
            if raft.trigger().heartbeat().await.is_err() {
                return;
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        } else if let Ok(Err(_)) = tokio::time::timeout(HEARTBEAT_INTERVAL, metrics.changed()).await {
            return;
        }
    }
}

impl LeadershipMonitor {
    /// Publishes leader changes until replication stops.
    pub(crate) async fn run(self) {
        let mut metrics = self.view.raft.server_metrics();
        let mut applied = self.view.raft.watch_apply_progress();
        let mut timer = ElectionTimer::new(self.view.timeouts, Instant::now());
        let mut vote = metrics.borrow_watched().vote;
        let mut resignation = Resignation::default();
        let mut was_leader = false;
        let mut leads_since = Instant::now();
        let mut last_transfer: Option<Instant> = None;
        let mut disk_low_since: Option<Instant> = None;
        loop {
            self.check_storage();
            let leads = self.view.raft.is_leader();
            if leads {
                self.update_majority_time();
            } else {
                if was_leader {
                    let led_ms = leads_since.elapsed().as_secs_f64() * 1_000.0;
                    metrics::histogram!("vault_core_leadership_lost").record(led_ms);
                }
                leads_since = Instant::now();
            }
            self.publish(leads_since);
            if leads && !was_leader {
                let term = self.view.raft.metrics().borrow_watched().current_term;
                tracing::info!(term, "this node leads");
                metrics::counter!("keystead_raft_elections_won").increment(1);
                metrics::counter!("vault_raft_state_leader").increment(1);
            }
            was_leader = leads;
            self.watch_progress(&mut resignation, leads);
            let former_vote = std::mem::replace(&mut vote, metrics.borrow_watched().vote);
            self.start_election_when_due(&mut timer, leads, vote != former_vote && !vote.committed).await;
            let status = self.view.local_status.current();
            if leads && status.leader_penalty() > 0 && !self.view.follows_a_leader() {
                self.transfer_to_better_leader(status, &mut last_transfer).await;
            }
            disk_low_since = disk_low_since.or(Some(Instant::now())).filter(|_| leads && status.disk_low);
            self.publish_shortage(leads, status, disk_low_since.map(|since| since.elapsed()));
            tokio::select! {
                changed = metrics.changed() => if changed.is_err() { return self.stopped().await },
                _ = applied.changed(), if leads && !self.leadership.borrow().is_self => {}
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
    }

    /// Stops this node after a failure of its log or state.
    /// The next write, which would fail, may be far away.
    fn check_storage(&self) {
        if self.fence.reason().is_some() {
            return;
        }
        let failure = self.log.failure().map(|why| storage_failure("log", &why));
        let failure = failure.or_else(|| self.state.failure().map(|why| storage_failure("state", &why)));
        let Some(reason) = failure else { return };
        self.fence.set(&reason);
        self.application.fence(&reason);
    }

    /// Watches whether the log advances. A leader that commits nothing is unhealthy, and resigns.
    fn watch_progress(&self, resignation: &mut Resignation, leads: bool) {
        let (view, now) = (&self.view, Instant::now());
        let status = &view.local_status;
        if status.reversion.is_pending() {
            let flushed = view.raft.watch_log_progress().get();
            status.reversion.end_if_caught_up(flushed.and_then(|flushed| flushed.last_log_id));
        }
        view.progress_watch.update(view);
        if !leads {
            status.health.record(Check::Commit, None, now);
            resignation.follow();
            self.has_resigned.store(false, Ordering::Relaxed);
            return;
        }
        let voters: Vec<u64> = view.raft.voter_ids().collect();
        let has_space = |id: &&u64| !view.node_status(**id).disk_full;
        // Full disks have an error of their own, reads go on, and another leader would not help.
        let disks_are_full =
            status.current().disk_full || voters.iter().filter(has_space).count() <= voters.len() / 2;
        let stalled_for =
            if disks_are_full { Duration::ZERO } else { view.progress_watch.leader_stalled_for() };
        let limit = view.timeouts.stall();
        let fault = (stalled_for >= limit).then_some(Fault::LeaderStalled);
        status.health.record(Check::Commit, fault, now.checked_sub(stalled_for).unwrap_or(now));

        let answers = |id: &&u64| !view.is_local(**id) && view.peers.heard_within(**id, MAX_VOTER_SILENCE);
        let others_can_elect = voters.iter().filter(answers).filter(has_space).count() > voters.len() / 2;
        let Some(step) = resignation.step(stalled_for, others_can_elect, limit, now) else { return };
        self.has_resigned.store(step == Step::Resign, Ordering::Relaxed);
        match step {
            Step::Resign => {
                status.pause_elections(RESIGNATION_ELECTION_PAUSE);
                metrics::counter!("keystead_raft_resignations_total").increment(1);
                tracing::warn!(
                    stalled_s = stalled_for.as_secs(),
                    "this leader commits nothing: it stops its heartbeats, so that the other voters elect a new one"
                );
            }
            Step::Resume => tracing::warn!("no other leader was elected: this node sends heartbeats again"),
        }
    }

    /// Publishes which writes the voters' disks forbid, and logs each change once.
    fn publish_shortage(&self, leads: bool, status: NodeStatus, low_for: Option<Duration>) {
        let shortage = if leads { self.shortage(status, low_for) } else { None };
        let kind = |shortage: &Option<DiskShortage>| {
            shortage.as_ref().map(|shortage| (shortage.node_id.clone(), shortage.accepts_deletes))
        };
        let before = kind(&self.shortage.borrow());
        match &shortage {
            Some(text) if before != kind(&shortage) => {
                tracing::warn!(shortage = %text, "writes are refused");
            }
            None if before.is_some() => tracing::info!("the disks have space again: all writes are accepted"),
            _ => {}
        }
        metrics::gauge!("keystead_raft_writes_refused").set(if shortage.is_some() { 1.0 } else { 0.0 });
        self.shortage.send_if_modified(|current| {
            let changed = *current != shortage;
            *current = shortage;
            changed
        });
    }

    fn shortage(&self, status: NodeStatus, low_for: Option<Duration>) -> Option<DiskShortage> {
        let voters = self.view.raft.voter_ids().filter(|id| !self.view.is_local(*id));
        let others = voters.map(|id| {
            let peer = self.view.peers.status(id);
            let recent = peer.as_ref().filter(|peer| peer.last_heard.elapsed() < MAX_VOTER_SILENCE);
            VoterDisk {
                node_id: peer.as_ref().map_or_else(|| format!("{id:016x}"), |peer| peer.node_id.clone()),
                node_status: recent.map(|peer| peer.node_status),
                free_bytes: peer.as_ref().and_then(|peer| peer.free_bytes),
            }
        });
        let own = VoterDisk {
            node_id: self.view.local_node.node_id.clone(),
            node_status: Some(status),
            free_bytes: Some(self.view.local_status.free_bytes()),
        };
        disk_shortage(&own, &others.collect::<Vec<_>>(), low_for)
    }

    /// Reports that openraft has stopped, and never returns.
    /// Observers must see that there is no leader, not a closed channel.
    async fn stopped(&self) {
        self.leadership.send_replace(Leadership::default());
        self.view.local_status.set_leads(false);
        self.check_storage();
        let state = self.view.raft.metrics().borrow_watched().running_state.clone();
        let why = match state {
            Err(openraft::errors::Fatal::Stopped) => None,
            Err(fatal) => Some(fatal.to_string()),
            // A core that ends normally reports it before its metrics end.
            Ok(()) => Some("its task panicked".to_owned()),
        };
        if let Some(why) = why {
            tracing::error!(why, "consensus has stopped on this node");
            self.application
                .fence(&format!("consensus has stopped: {why}; remove the cause and start this node again"));
        }
        std::future::pending().await
    }

    /// Updates cluster time with the wall clocks of the voters.
    fn update_majority_time(&self) {
        let voters: Vec<u64> = self.view.raft.voter_ids().collect();
        let clocks = voters.iter().filter_map(|id| self.view.wall_ms(*id)).collect();
        if let Some(time) = MajorityTime::of(clocks, voters.len()) {
            self.clock.set_majority(time);
            self.clock.adjusted_now_ms();
        }
    }

    fn publish(&self, leads_since: Instant) {
        let current = self.current_leadership(leads_since);
        let before = self.leadership.borrow().clone();
        if current.term == before.term && self.view.raft.is_leader() {
            match (before.is_self, current.is_self) {
                (true, false) if current.leader.is_none() => {
                    tracing::warn!(
                        "this node is the leader but reaches no majority: it serves no requests until it does"
                    );
                }
                (false, true) if before.leader.is_none() => {
                    tracing::info!("this node is the leader and reaches a majority again");
                }
                _ => {}
            }
        }
        self.leadership.send_if_modified(|published| {
            let mut current = current;
            if current.is_self && published.is_self && current.term == published.term {
                current.active_since_ms = published.active_since_ms;
            }
            if current.leader.is_none() {
                current.leaderless_since = published.leaderless_since.or_else(|| Some(Instant::now()));
            }
            let changed = *published != current;
            *published = current;
            changed
        });
        self.view.local_status.set_leads(self.leadership.borrow().is_self);
    }

    fn current_leadership(&self, leads_since: Instant) -> Leadership {
        let view = &self.view;
        let (term, leads, current) = {
            let metrics = view.raft.metrics();
            let metrics = metrics.borrow_watched();
            // The metrics of a stopped core may still name this node as the leader.
            if metrics.running_state.is_err() {
                return Leadership::default();
            }
            (metrics.current_term, metrics.state.is_leader(), metrics.current_leader)
        };
        // While its vote waits for a hanging disk, openraft does not notice a new leader. The other
        // nodes report it.
        if view.local_status.disk().is_stalled()
            && let Some(leader) =
                view.peers.reported_leader(view.timeouts.lease() * 2).and_then(|id| self.leader_info(id))
        {
            return Leadership { term, leader: Some(leader), ..Leadership::default() };
        }
        if leads {
            if !self.reaches_majority(leads_since) {
                return Leadership { term, ..Leadership::default() };
            }
            // Once the first entry of the term is applied, every acknowledged write is applied.
            // Expiry also needs cluster time.
            let is_self = self.state.applied().log_id.is_some_and(|id| id.term == term)
                && (self.clock.is_known() || leads_since.elapsed() > CLOCK_TIMEOUT);
            let active_since_ms = if is_self { wall_ms() } else { 0 };
            let leader = Some(LeaderInfo {
                raft_id: view.local_node.raft_id,
                node_id: view.local_node.node_id.clone(),
                api_addr: view.local_node.api_addr.clone(),
                cluster_addr: format!("https://{}", view.local_node.cluster_addr),
            });
            return Leadership { term, leader, is_self, active_since_ms, leaderless_since: None };
        }
        let recent = self.contact.last().filter(|(_, at)| at.elapsed() < view.timeouts.lease() * 2);
        let leader = match (current, recent) {
            (Some(id), Some((contact, _))) if id == contact && !view.is_local(id) => self.leader_info(id),
            _ => None,
        };
        Leadership { term, leader, ..Leadership::default() }
    }

    /// Whether a majority answered this leader recently, or had no time to answer yet.
    fn reaches_majority(&self, leads_since: Instant) -> bool {
        let acked = self.view.raft.as_leader().ok().and_then(|leader| leader.last_quorum_acked());
        let silent = acked.map_or_else(|| leads_since.elapsed(), |at| at.elapsed());
        silent < self.view.timeouts.stall() || self.view.is_only_voter()
    }

    /// Addresses of another leader.
    /// Clients send their tokens there, so only addresses from the directory or from a node that
    /// proved to hold the root key are used.
    fn leader_info(&self, raft_id: u64) -> Option<LeaderInfo> {
        let directory = self.view.directory.current();
        let member = directory.member(raft_id)?;
        let proven = self.view.peers.status(raft_id).and_then(|peer| peer.proven_addresses);
        let (cluster_addr, api_addr) =
            proven.unwrap_or_else(|| (member.cluster_addr.clone(), member.api_addr.clone()));
        let (node_id, cluster_addr) = (member.node_id.clone(), format!("https://{cluster_addr}"));
        Some(LeaderInfo { raft_id, node_id, api_addr, cluster_addr })
    }

    /// Starts an election with a Pre-Vote (Raft dissertation, section 9.6) if the time has come.
    /// `has_voted` says that this node has just seen a new candidate, which may be itself.
    async fn start_election_when_due(&self, timer: &mut ElectionTimer, leads: bool, has_voted: bool) {
        let (view, now) = (&self.view, Instant::now());
        if has_voted {
            timer.record_election(now);
        }
        if let Some(at) = if leads { Some(now) } else { self.contact.last().map(|(_, at)| at) } {
            timer.record_leader(at);
        }
        let status = &view.local_status;
        let should_lead = status.current().campaigns_on_timeout() && !status.defers_elections();
        // The only voter waits for no other one, but for its own vote to reach the disk.
        let is_due = match view.is_only_voter() {
            true => view.raft.server_metrics().borrow_watched().state.is_follower(),
            false => timer.is_due(now, should_lead),
        };
        if leads || !is_due || status.reversion.is_pending() || view.lacks_committed_entries() {
            return;
        }
        timer.record_election(now);
        tracing::debug!(should_lead, "no leader is known: this node asks for votes");
        // openraft ignores this on a node without a vote.
        if let Err(error) = view.raft.trigger().elect(true).await {
            tracing::debug!(%error, "cannot start an election");
        }
    }

    /// Transfers leadership to a voter with a lower penalty.
    async fn transfer_to_better_leader(&self, status: NodeStatus, last_transfer: &mut Option<Instant>) {
        if last_transfer.is_some_and(|at| at.elapsed() < self.view.timeouts.lease() * 2) {
            return;
        }
        let is_better = |other: NodeStatus| other.leader_penalty() < status.leader_penalty();
        let Some(target) = self.transfers.target(is_better) else { return };
        *last_transfer = Some(Instant::now());
        let why = match status {
            NodeStatus { sealed: true, .. } => "it is sealed",
            NodeStatus { disk_slow: true, .. } => "its disk hangs",
            NodeStatus { disk_full: true, .. } => "its disk is full",
            _ => "its disk is almost full",
        };
        let to = self.view.directory.current().node_id_of(target);
        metrics::counter!("keystead_raft_handovers_total").increment(1);
        if status.sealed {
            // Normal after a restart.
            tracing::info!(why, to, "this node hands leadership over");
        } else {
            tracing::warn!(why, to, "this node hands leadership over");
        }
        if let Err(error) = self.transfers.request(target).await {
            tracing::warn!(%error, "cannot hand leadership over");
        }
    }
}
