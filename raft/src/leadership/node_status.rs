//! Status of a node, which it reports in the flags of every frame, and what the leader derives from
//! the status of all voters.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use keystead_storage::{DiskWatch, SpaceLevel};
use parking_lot::Mutex;

use crate::{
    application::Application, consensus::DiskShortage, health::probe::NodeHealth,
    log::reversion::LogReversion, timeouts::Timeouts, transport::frame,
};

/// Time for which a leader with an almost full disk still accepts writes.
/// It transfers leadership meanwhile.
pub(crate) const LOW_DISK_TRANSFER_TIME: Duration = Duration::from_secs(1);
/// Time for which a leader that stepped down leaves elections to the other voters.
pub(crate) const STEP_DOWN_ELECTION_PAUSE: Duration = Duration::from_secs(10);
/// Time for which a leader that resigned leaves elections to the other voters.
pub(crate) const RESIGNATION_ELECTION_PAUSE: Duration = Duration::from_secs(30);
/// Time for which a preferred leader that stepped down is not preferred.
/// The operator probably works on that node.
const STEP_DOWN_PREFERENCE_PAUSE: Duration = Duration::from_secs(600);

/// Status that a node reports in every frame: sealed, leader, problems of its disk and others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node is sealed.
    pub sealed: bool,
    /// The node is the leader and serves requests.
    pub leads: bool,
    /// The disk is almost full.
    pub disk_low: bool,
    /// The disk is full. The node accepts no log entries.
    pub disk_full: bool,
    /// Syncs of the disk hang.
    pub disk_slow: bool,
    /// The node is configured as the preferred leader.
    pub preferred: bool,
    /// A listener certificate has expired or cannot be loaded at the next start.
    pub certificate_bad: bool,
    /// The vault uses auto-unseal, and none of this node's seals works.
    pub seals_down: bool,
    /// The configuration, or a file named in it, cannot be used at the next start.
    pub configuration_bad: bool,
    /// The Raft log uses the engine `sled`.
    pub log_on_sled: bool,
    /// The node is unsealed, but its reads, its forwarding or its commits keep failing.
    pub cannot_serve: bool,
    /// The node has lost entries that it had acknowledged. It does not vote until it has them again.
    pub log_went_back: bool,
}

impl NodeStatus {
    /// Encodes the status as the flags of a frame.
    pub(crate) fn to_flags(self) -> u16 {
        let flag = |set: bool, flag: u16| if set { flag } else { 0 };
        flag(self.sealed, frame::FLAG_SEALED)
            | flag(self.leads, frame::FLAG_LEADS)
            | flag(self.disk_low, frame::FLAG_DISK_LOW)
            | flag(self.disk_full, frame::FLAG_DISK_FULL)
            | flag(self.disk_slow, frame::FLAG_DISK_SLOW)
            | flag(self.preferred, frame::FLAG_PREFERRED)
            | flag(self.certificate_bad, frame::FLAG_CERTIFICATE_BAD)
            | flag(self.seals_down, frame::FLAG_SEALS_DOWN)
            | flag(self.configuration_bad, frame::FLAG_CONFIGURATION_BAD)
            | flag(self.log_on_sled, frame::FLAG_LOG_ON_SLED)
            | flag(self.cannot_serve, frame::FLAG_CANNOT_SERVE)
            | flag(self.log_went_back, frame::FLAG_LOG_WENT_BACK)
    }

    /// Decodes the status from the flags of a frame.
    pub(crate) fn from_flags(flags: u16) -> Self {
        let set = |flag: u16| flags & flag != 0;
        Self {
            sealed: set(frame::FLAG_SEALED),
            leads: set(frame::FLAG_LEADS),
            disk_low: set(frame::FLAG_DISK_LOW),
            disk_full: set(frame::FLAG_DISK_FULL),
            disk_slow: set(frame::FLAG_DISK_SLOW),
            preferred: set(frame::FLAG_PREFERRED),
            certificate_bad: set(frame::FLAG_CERTIFICATE_BAD),
            seals_down: set(frame::FLAG_SEALS_DOWN),
            configuration_bad: set(frame::FLAG_CONFIGURATION_BAD),
            log_on_sled: set(frame::FLAG_LOG_ON_SLED),
            cannot_serve: set(frame::FLAG_CANNOT_SERVE),
            log_went_back: set(frame::FLAG_LOG_WENT_BACK),
        }
    }

    /// Returns how unsuitable the node is as the leader; 0 is best.
    /// A leader transfers leadership to a voter with a lower penalty.
    pub(crate) fn leader_penalty(self) -> u8 {
        u8::from(self.disk_low)
            + 2 * u8::from(self.disk_full)
            + 4 * u8::from(self.disk_slow)
            + 8 * u8::from(self.sealed)
    }

    /// Returns whether the node becomes a candidate after a normal election timeout.
    /// Otherwise it lets the others go first.
    pub(crate) fn campaigns_on_timeout(self) -> bool {
        !(self.sealed || self.disk_slow || self.disk_full)
    }
}

/// Determines the status of this node from the vault, the disk and the leadership.
pub struct LocalStatus {
    application: Arc<dyn Application>,
    disk: Arc<DiskWatch>,
    leads: AtomicBool,
    preferred: bool,
    log_on_sled: bool,
    /// When this node gave up leadership, and for how long it leaves elections to the others.
    stepped_down: Mutex<Option<(Instant, Duration)>>,
    /// Whether this node can serve.
    pub(crate) health: NodeHealth,
    /// Whether the log of this node went back.
    pub(crate) reversion: LogReversion,
}

impl LocalStatus {
    /// Creates the status of this node. `preferred` marks the configured preferred leader.
    pub(crate) fn new(
        application: Arc<dyn Application>,
        disk: Arc<DiskWatch>,
        preferred: bool,
        log_on_sled: bool,
        timeouts: Timeouts,
        reversion: LogReversion,
    ) -> Self {
        let (leads, stepped_down) = (AtomicBool::new(false), Mutex::default());
        Self {
            application,
            disk,
            leads,
            preferred,
            log_on_sled,
            stepped_down,
            health: NodeHealth::new(timeouts),
            reversion,
        }
    }

    /// Keeps this node out of elections for the time `pause`, after it gave up leadership.
    pub(crate) fn pause_elections(&self, pause: Duration) {
        *self.stepped_down.lock() = Some((Instant::now(), pause));
    }

    /// Lets this node take part in elections again, because no other node took over leadership.
    pub(crate) fn resume_elections(&self) {
        *self.stepped_down.lock() = None;
    }

    /// Returns whether this node leaves elections to the others, because it stepped down recently.
    pub(crate) fn defers_elections(&self) -> bool {
        self.stepped_down.lock().is_some_and(|(at, pause)| at.elapsed() < pause)
    }

    fn stepped_down_within(&self, time: Duration) -> bool {
        self.stepped_down.lock().is_some_and(|(at, _)| at.elapsed() < time)
    }

    /// Returns whether this node is sealed.
    pub fn is_sealed(&self) -> bool {
        !self.application.is_unsealed()
    }

    /// Returns the current status of this node.
    pub fn current(&self) -> NodeStatus {
        let (disk, sealed) = (self.disk.status(), self.is_sealed());
        NodeStatus {
            sealed,
            leads: self.leads.load(Ordering::Relaxed),
            disk_low: disk.space.level >= SpaceLevel::Low,
            disk_full: disk.space.level == SpaceLevel::Full,
            disk_slow: disk.slow,
            preferred: self.preferred && !self.stepped_down_within(STEP_DOWN_PREFERENCE_PAUSE),
            certificate_bad: self.application.is_certificate_bad(),
            seals_down: self.application.are_seals_down(),
            configuration_bad: self.application.is_configuration_bad(),
            log_on_sled: self.log_on_sled,
            cannot_serve: !sealed && self.health.fault().is_some(),
            log_went_back: self.reversion.is_pending(),
        }
    }

    /// Returns the last measured free space on the disk of the data directory, in bytes.
    pub fn free_bytes(&self) -> u64 {
        self.disk.status().space.free_bytes
    }

    /// Returns the monitor of the disk that has the data directory.
    pub fn disk(&self) -> &DiskWatch {
        &self.disk
    }

    /// Records whether this node is the leader and serves requests.
    pub(crate) fn set_leads(&self, leads: bool) {
        self.leads.store(leads, Ordering::Relaxed);
    }
}

/// Status and free disk space of a voter, as the leader knows them.
#[derive(Debug, Clone)]
pub(crate) struct VoterDisk {
    /// Configured name of the node.
    pub node_id: String,
    /// Last status; `None` without recent contact.
    pub node_status: Option<NodeStatus>,
    /// Free bytes on the disk, if known.
    pub free_bytes: Option<u64>,
}

/// Returns which writes the leader must refuse because disks of voters are full, or `None`.
///
/// Writes that store data need a majority of disks with space. Otherwise the cluster would stop
/// once the almost full disks are full. Deletes need a majority that still accepts log entries.
/// `own_low_for` is the time since the leader's own disk is almost full.
pub(crate) fn disk_shortage(
    own: &VoterDisk,
    others: &[VoterDisk],
    own_low_for: Option<Duration>,
) -> Option<DiskShortage> {
    let voters = || std::iter::once(own).chain(others);
    let quorum = voters().count() / 2 + 1;
    let count = |applies: fn(&NodeStatus) -> bool| {
        voters().filter(|voter| voter.node_status.as_ref().is_some_and(applies)).count()
    };
    let short = voters().filter(|voter| voter.node_status.is_some_and(|s| s.disk_low || s.disk_full));
    let shortest = short.min_by_key(|voter| voter.free_bytes.unwrap_or(u64::MAX))?;
    let own_full = own.node_status.is_some_and(|status| status.disk_full);
    let own_low = own_full || own_low_for.is_some_and(|low| low >= LOW_DISK_TRANSFER_TIME);
    let accepts_deletes = !own_full && count(|status| !status.disk_full) >= quorum;
    if accepts_deletes && !own_low && count(|status| !status.disk_low) >= quorum {
        return None;
    }
    let named = if own_low { own } else { shortest };
    Some(DiskShortage {
        node_id: named.node_id.clone(),
        free_bytes: named.free_bytes.unwrap_or(0),
        accepts_deletes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: NodeStatus = NodeStatus {
        sealed: false,
        leads: false,
        disk_low: false,
        disk_full: false,
        disk_slow: false,
        preferred: false,
        certificate_bad: false,
        seals_down: false,
        configuration_bad: false,
        log_on_sled: false,
        cannot_serve: false,
        log_went_back: false,
    };
    const LOW: NodeStatus = NodeStatus { disk_low: true, ..GOOD };
    const FULL: NodeStatus = NodeStatus { disk_full: true, ..LOW };

    fn voter(node_id: &str, node_status: Option<NodeStatus>, free: u64) -> VoterDisk {
        VoterDisk { node_id: node_id.into(), node_status, free_bytes: Some(free) }
    }

    fn shortage(own: NodeStatus, low_for: u64, others: [Option<NodeStatus>; 2]) -> Option<(String, bool)> {
        let own = voter("n1", Some(own), 5);
        let others = [voter("n2", others[0], 3), voter("n3", others[1], 4)];
        let low_for = own.node_status.filter(|s| s.disk_low).map(|_| Duration::from_millis(low_for));
        disk_shortage(&own, &others, low_for).map(|found| (found.node_id, found.accepts_deletes))
    }

    fn refused(node_id: &str, deletes: bool) -> Option<(String, bool)> {
        Some((node_id.to_owned(), deletes))
    }

    #[test]
    fn storing_writes_need_a_majority_of_disks_with_space() {
        assert_eq!(shortage(GOOD, 0, [Some(GOOD), Some(GOOD)]), None);
        assert_eq!(shortage(GOOD, 0, [Some(LOW), Some(GOOD)]), None);
        assert_eq!(shortage(GOOD, 0, [Some(FULL), Some(GOOD)]), None);
        assert_eq!(shortage(GOOD, 0, [None, Some(GOOD)]), None);
        assert_eq!(shortage(GOOD, 0, [None, None]), None, "other voters are down, which is no shortage");
        assert_eq!(shortage(GOOD, 0, [Some(LOW), Some(LOW)]), refused("n2", true));
        assert_eq!(shortage(GOOD, 0, [Some(LOW), None]), refused("n2", true));
    }

    #[test]
    fn leader_with_low_disk_has_time_to_hand_over() {
        assert_eq!(shortage(LOW, 900, [Some(GOOD), Some(GOOD)]), None);
        assert_eq!(shortage(LOW, 1_100, [Some(GOOD), Some(GOOD)]), refused("n1", true));
        assert_eq!(shortage(LOW, 0, [Some(LOW), Some(GOOD)]), refused("n2", true));
        assert_eq!(shortage(FULL, 0, [Some(GOOD), Some(GOOD)]), refused("n1", false));
    }

    #[test]
    fn deletes_need_a_majority_that_accepts_entries() {
        assert_eq!(shortage(LOW, 2_000, [Some(LOW), Some(FULL)]), refused("n1", true));
        assert_eq!(shortage(GOOD, 0, [Some(FULL), Some(FULL)]), refused("n2", false));
        assert_eq!(shortage(GOOD, 0, [Some(FULL), None]), refused("n2", false));
    }

    #[test]
    fn status_round_trips_through_flags() {
        for flags in 0..4096 {
            assert_eq!(NodeStatus::from_flags(flags).to_flags(), flags);
        }
    }

    #[test]
    fn sealed_node_is_the_worst_leader() {
        let slow = NodeStatus { disk_slow: true, ..GOOD };
        let sealed = NodeStatus { sealed: true, ..GOOD };
        let ranks = [GOOD, LOW, FULL, slow, sealed].map(NodeStatus::leader_penalty);
        assert!(ranks.is_sorted() && ranks[0] == 0);
        assert!(LOW.campaigns_on_timeout() && !FULL.campaigns_on_timeout() && !slow.campaigns_on_timeout());
    }
}
