//! Last known status and addresses of the other nodes.

use std::{
    collections::{HashMap, VecDeque},
    time::{Duration, Instant},
};

use parking_lot::RwLock;

use super::handshake::Hello;
use crate::leadership::node_status::NodeStatus;

/// Maximum age of a reported wall clock.
const MAX_CLOCK_AGE: Duration = Duration::from_secs(60);
/// Number of TLS keys remembered per peer.
const MAX_PRESENTED_KEYS: usize = 4;
/// Number of round trips that are remembered per peer. A pause of the peer delays fewer than half.
const ROUND_TRIPS: usize = 11;
/// Time since the last frame of a peer after which its round trip is unknown.
const MAX_ROUND_TRIP_AGE: Duration = Duration::from_secs(5);

/// Last reported status, addresses and release of another node.
#[derive(Debug, Clone)]
pub struct PeerStatus {
    /// Configured name of the node.
    pub node_id: String,
    /// `host:port` of the cluster port, as the peer reports it.
    pub cluster_addr: String,
    /// Base URL of the API, as the peer reports it.
    pub api_addr: String,
    /// Release of the peer.
    pub version: String,
    /// Status from the flags of the newest frame.
    pub node_status: NodeStatus,
    /// Free bytes on the peer's disk.
    pub free_bytes: Option<u64>,
    /// Index up to which the state is on the peer's disk; 0 while unknown.
    pub flushed_index: u64,
    /// Time of the newest frame.
    pub last_heard: Instant,
    /// Cluster address and API address, from a peer that proved to hold the root key.
    pub proven_addresses: Option<(String, String)>,
    /// Feature level, from a peer that proved to hold the root key.
    pub proven_level: Option<u32>,
    /// Wall clock in milliseconds since the Unix epoch, and when it was read.
    clock: Option<(u64, Instant)>,
    /// Durations of the last pings, the newest last.
    round_trips: VecDeque<Duration>,
    /// SHA-256 of the public keys that the peer used for TLS, the newest last.
    presented_keys: Vec<[u8; 32]>,
}

impl PeerStatus {
    /// Returns the median duration of the last pings; `None` if the peer does not answer.
    pub fn round_trip(&self) -> Option<Duration> {
        let mut sorted = Vec::from_iter(self.round_trips.iter().copied());
        sorted.sort_unstable();
        let median = sorted.get(sorted.len().saturating_sub(1) / 2).copied();
        median.filter(|_| self.last_heard.elapsed() <= MAX_ROUND_TRIP_AGE)
    }

    /// Returns the round trip if it rests on enough pings for a warning.
    pub(crate) fn steady_round_trip(&self) -> Option<Duration> {
        self.round_trip().filter(|_| self.round_trips.len() >= ROUND_TRIPS / 2)
    }

    /// Returns the current wall clock of the peer, in milliseconds since the Unix epoch.
    /// `None` if the peer has not reported it within the last minute.
    pub fn wall_ms(&self) -> Option<u64> {
        let (wall_ms, at) = self.clock.filter(|(_, at)| at.elapsed() < MAX_CLOCK_AGE)?;
        Some(wall_ms.saturating_add(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Last reported status of all other nodes, by Raft id.
#[derive(Default)]
pub(crate) struct Peers {
    by_raft_id: RwLock<HashMap<u64, PeerStatus>>,
}

impl Peers {
    /// Records identity, addresses and TLS key of a peer after the handshake of a connection.
    pub(crate) fn record_hello(&self, hello: &Hello, spki_sha256: [u8; 32]) {
        let mut all = self.by_raft_id.write();
        let peer = all.entry(hello.raft_id).or_insert_with(|| PeerStatus {
            node_id: String::new(),
            cluster_addr: String::new(),
            api_addr: String::new(),
            version: String::new(),
            node_status: NodeStatus::default(),
            free_bytes: None,
            flushed_index: 0,
            last_heard: Instant::now(),
            proven_addresses: None,
            proven_level: None,
            clock: None,
            round_trips: VecDeque::new(),
            presented_keys: Vec::new(),
        });
        peer.node_id.clone_from(&hello.node_id);
        peer.cluster_addr.clone_from(&hello.cluster_addr);
        peer.api_addr.clone_from(&hello.api_addr);
        peer.version.clone_from(&hello.version);
        peer.node_status.sealed = hello.sealed;
        peer.last_heard = Instant::now();
        peer.presented_keys.retain(|key| *key != spki_sha256);
        peer.presented_keys.push(spki_sha256);
        if peer.presented_keys.len() > MAX_PRESENTED_KEYS {
            peer.presented_keys.remove(0);
        }
    }

    fn update(&self, raft_id: u64, update: impl FnOnce(&mut PeerStatus)) {
        if let Some(peer) = self.by_raft_id.write().get_mut(&raft_id) {
            update(peer);
        }
    }

    /// Records that a peer has proved to hold the root key. Its addresses are trusted from then on.
    /// `hello` is its hello message on the same connection.
    pub(crate) fn record_proof(&self, hello: &Hello) {
        self.update(hello.raft_id, |peer| {
            peer.proven_addresses = Some((hello.cluster_addr.clone(), hello.api_addr.clone()));
            peer.proven_level = Some(hello.feature_level);
        });
    }

    /// Records the time of a frame from a peer, and the status in its flags.
    pub(crate) fn record_frame(&self, raft_id: u64, node_status: NodeStatus) {
        self.update(raft_id, |peer| {
            peer.node_status = node_status;
            peer.last_heard = Instant::now();
        });
    }

    /// Records the free disk space of a peer and the log index up to which its state is on disk.
    pub(crate) fn record_disk(&self, raft_id: u64, free_bytes: u64, flushed_index: u64) {
        self.update(raft_id, |peer| {
            peer.free_bytes = Some(free_bytes);
            // It falls if the peer returns to an older disk image.
            peer.flushed_index = flushed_index;
        });
    }

    /// Records the duration of a ping.
    pub(crate) fn record_round_trip(&self, raft_id: u64, round_trip: Duration) {
        self.update(raft_id, |peer| {
            if peer.round_trips.len() == ROUND_TRIPS {
                peer.round_trips.pop_front();
            }
            peer.round_trips.push_back(round_trip);
        });
    }

    /// Records what the wall clock of a peer showed at the local time `at`.
    pub(crate) fn record_clock(&self, raft_id: u64, wall_ms: u64, at: Instant) {
        self.update(raft_id, |peer| peer.clock = Some((wall_ms, at)));
    }

    /// Returns whether a peer has used a TLS key, given by its hash, in a recent connection.
    pub(crate) fn has_presented(&self, raft_id: u64, spki_sha256: &[u8; 32]) -> bool {
        let all = self.by_raft_id.read();
        all.get(&raft_id).is_some_and(|peer| peer.presented_keys.contains(spki_sha256))
    }

    /// Returns the SHA-256 of the public key that a peer used in its newest TLS connection.
    pub(crate) fn presented_key(&self, raft_id: u64) -> Option<[u8; 32]> {
        self.by_raft_id.read().get(&raft_id)?.presented_keys.last().copied()
    }

    /// Returns the Raft id of the peer that last reported to be the leader, within `window`.
    pub(crate) fn reported_leader(&self, window: Duration) -> Option<u64> {
        let all = self.by_raft_id.read();
        let leads = |peer: &PeerStatus| peer.node_status.leads && peer.last_heard.elapsed() <= window;
        let leading = all.iter().filter(|(_, peer)| leads(peer));
        leading.max_by_key(|(_, peer)| peer.last_heard).map(|(id, _)| *id)
    }

    /// Returns the last reported status of a peer. `None` if it never connected.
    pub(crate) fn status(&self, raft_id: u64) -> Option<PeerStatus> {
        self.by_raft_id.read().get(&raft_id).cloned()
    }

    /// Returns whether a peer has sent a frame within `window`.
    pub(crate) fn heard_within(&self, raft_id: u64, window: Duration) -> bool {
        let all = self.by_raft_id.read();
        all.get(&raft_id).is_some_and(|peer| peer.last_heard.elapsed() <= window)
    }

    /// Deletes the status of a peer that was removed from the cluster.
    pub(crate) fn forget(&self, raft_id: u64) {
        self.by_raft_id.write().remove(&raft_id);
    }
}
