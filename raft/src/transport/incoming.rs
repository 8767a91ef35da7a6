//! Incoming connections of the cluster port, and the detection of cloned nodes.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::handshake::Hello;
use crate::{keys::root_key_proof::KeyHashes, membership::directory::Directory};

/// Time for which connections stay open after one of their TLS keys was replaced.
const REPLACED_KEY_GRACE: Duration = Duration::from_secs(10);
/// Time since the last frame within which a process counts as alive.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// Time for which a Raft id counts as cloned after a second process was seen.
const CLONE_MEMORY: Duration = Duration::from_secs(600);

/// The open incoming connections on the cluster port.
///
/// Every process draws a random `boot_id`. Two live processes with the same Raft id mean that
/// one of them runs on a copy of the other's disk.
#[derive(Default)]
pub(crate) struct Connections {
    open: Mutex<HashMap<u64, Connection>>,
    next_id: AtomicU64,
    /// Cloned Raft ids and the last time that a second process was seen.
    clones: Mutex<HashMap<u64, Instant>>,
}

struct Connection {
    raft_id: u64,
    boot_id: u64,
    keys: KeyHashes,
    /// When one of the keys was first found to be replaced.
    key_replaced_at: Option<Instant>,
    needs_root_key_proof: bool,
    opened: Instant,
    last_heard: Instant,
    task: AbortHandle,
}

impl Connection {
    fn is_of(&self, raft_id: u64, boot_id: u64) -> bool {
        self.raft_id == raft_id && self.boot_id == boot_id
    }

    /// Whether the connection belongs to another process with the same Raft id.
    fn is_clone_of(&self, raft_id: u64, boot_id: u64) -> bool {
        self.raft_id == raft_id && self.boot_id != boot_id
    }

    fn is_alive(&self) -> bool {
        self.last_heard.elapsed() < MAX_SILENCE
    }
}

impl Connections {
    fn close_where(&self, mut is_closed: impl FnMut(&mut Connection) -> bool) {
        self.open.lock().retain(|_, connection| {
            let closed = is_closed(connection);
            if closed {
                connection.task.abort();
            }
            !closed
        });
    }

    /// Closes all incoming connections of the node with this Raft id.
    pub(crate) fn close(&self, raft_id: u64) {
        self.close_where(|connection| connection.raft_id == raft_id);
    }

    /// Closes connections on which the peer proved before `until` that it holds the root key.
    pub(crate) fn close_proven_before(&self, until: Instant) {
        self.close_where(|connection| connection.needs_root_key_proof && connection.opened < until);
    }

    /// Closes connections ten seconds after one of their two TLS keys was replaced.
    /// The peers have opened others by then. `own` is the Raft id of this node.
    pub(crate) fn close_with_replaced_keys(&self, directory: &Directory, own: u64) {
        self.close_where(|connection| {
            let is_current = directory.accepts_key(own, connection.raft_id, &connection.keys.client)
                && directory.accepts_key(own, own, &connection.keys.server);
            if is_current {
                connection.key_replaced_at = None;
                return false;
            }
            connection.key_replaced_at.get_or_insert_with(Instant::now).elapsed() >= REPLACED_KEY_GRACE
        });
    }

    /// Returns whether a live process other than `boot_id` is connected with this Raft id.
    /// One of the two then runs on a copy of the other's data directory.
    pub(crate) fn has_live_clone(&self, raft_id: u64, boot_id: u64) -> bool {
        let open = self.open.lock();
        open.values().any(|other| other.is_clone_of(raft_id, boot_id) && other.is_alive())
    }

    /// Returns whether a process other than `boot_id` used this Raft id in the last ten minutes.
    /// One that was refused counts, too.
    pub(crate) fn has_clone(&self, raft_id: u64, boot_id: u64) -> bool {
        let was_seen = self.clones.lock().get(&raft_id).is_some_and(|seen| seen.elapsed() < CLONE_MEMORY);
        was_seen || self.has_live_clone(raft_id, boot_id)
    }

    /// Remembers that two processes use the same Raft id, because a data directory was copied.
    pub(crate) fn record_clone(&self, raft_id: u64) {
        let mut clones = self.clones.lock();
        clones.retain(|_, seen| seen.elapsed() < CLONE_MEMORY);
        clones.insert(raft_id, Instant::now());
    }

    /// Registers a connection and returns its id; `None` if another live process has its Raft id.
    /// Closes the connections of an earlier process of the node.
    pub(crate) fn add(&self, hello: &Hello, keys: KeyHashes, task: AbortHandle) -> Option<u64> {
        let mut open = self.open.lock();
        let is_clone = |other: &Connection| other.is_clone_of(hello.raft_id, hello.boot_id);
        if open.values().any(|other| is_clone(other) && other.is_alive()) {
            return None;
        }
        open.retain(|_, other| {
            let is_former = is_clone(other);
            if is_former {
                other.task.abort();
            }
            !is_former
        });
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        let connection = Connection {
            raft_id: hello.raft_id,
            boot_id: hello.boot_id,
            keys,
            key_replaced_at: None,
            needs_root_key_proof: hello.channel.needs_root_key_proof(),
            opened: now,
            last_heard: now,
            task,
        };
        open.insert(id, connection);
        Some(id)
    }

    /// Records that a process has just sent a frame, so it is alive.
    pub(crate) fn record_frame(&self, hello: &Hello) {
        let mut open = self.open.lock();
        for connection in open.values_mut().filter(|c| c.is_of(hello.raft_id, hello.boot_id)) {
            connection.last_heard = Instant::now();
        }
    }

    /// Removes the incoming connection with the id from [`add`](Self::add), after it has ended.
    pub(crate) fn remove(&self, id: u64) {
        self.open.lock().remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_id_counts_as_cloned_after_second_process() {
        let connections = Connections::default();
        assert!(!connections.has_clone(7, 1));
        connections.record_clone(7);
        assert!(connections.has_clone(7, 1) && !connections.has_clone(8, 1));
    }
}
