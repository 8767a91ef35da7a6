//! Small periodic tasks of every node.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use keystead_storage::{EncryptedState, RaftLog};
use tokio::sync::watch;

use crate::{
    cluster_view::ClusterView,
    membership::{directory::DirectoryMember, directory_writer::DirectoryWriter},
    state::spool::Spools,
    transport::{
        conn::{CallError, Method},
        handshake::Channel,
        incoming::Connections,
        pool::Pool,
    },
    types::TypeConfig,
};

const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a ping. It is long, so that a network that is too slow can be measured.
const PING_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum size of the Raft log before it is purged, in bytes.
/// On small file systems a sixteenth of their size applies.
const MAX_LOG_BYTES: u64 = 32 << 20;

/// Pings all members every second, to learn their addresses, free disk space, wall clocks and
/// round trips.
pub(crate) async fn ping_members(view: ClusterView, pool: Arc<Pool>) {
    loop {
        for member in &view.directory.current().members {
            let id = member.raft_id;
            if !view.is_local(id) {
                let (view, pool) = (view.clone(), pool.clone());
                tokio::spawn(async move { ping(&view, &pool, id).await });
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Sends one ping to a member and records its free disk space, flushed index and wall clock.
async fn ping(view: &ClusterView, pool: &Arc<Pool>, id: u64) {
    let call = async {
        // The time for a new connection is no part of the round trip.
        pool.get(id, Channel::Control).await.map_err(|error| CallError::NotSent(error.to_string()))?;
        let sent = Instant::now();
        pool.call(id, Channel::Control, Method::Ping, &[], PING_TIMEOUT).await.map(|answer| (answer, sent))
    };
    let (answer, sent) = match call.await {
        Ok(answered) => answered,
        Err(error) => {
            tracing::debug!(%error, peer = format!("{id:016x}"), "the peer does not answer");
            return;
        }
    };
    let (numbers, _) = answer.as_chunks::<8>();
    let [free_bytes, flushed_index, wall_ms] = numbers else { return };
    view.peers.record_disk(id, u64::from_be_bytes(*free_bytes), u64::from_be_bytes(*flushed_index));
    let round_trip = sent.elapsed();
    view.peers.record_round_trip(id, round_trip);
    // The peer read its clock about halfway between request and answer.
    if round_trip <= view.timeouts.answer() {
        view.peers.record_clock(id, u64::from_be_bytes(*wall_ms), sent + round_trip / 2);
    }
}

/// Background task that purges the Raft log when it exceeds a size in bytes.
/// openraft purges it by number of entries.
pub(crate) struct LogPurger {
    /// openraft, the local status and the disk.
    pub view: ClusterView,
    /// The log.
    pub log: Arc<dyn RaftLog>,
    /// The state. Entries that it has flushed may be purged.
    pub state: Arc<dyn EncryptedState>,
    /// Snapshots for followers, of which expired ones are removed.
    pub spools: Arc<Spools>,
    /// Index of the last applied entry.
    pub applied: watch::Receiver<u64>,
}

impl LogPurger {
    /// Checks the size of the log every second and purges it if needed, until replication stops.
    pub(crate) async fn run(self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let bytes = self.log.size_bytes();
            metrics::gauge!("keystead_raft_log_bytes").set(bytes as f64);
            metrics::gauge!("keystead_raft_log_sync_last_us").set(self.log.sync_stats().last_us as f64);
            let applied = *self.applied.borrow() as f64;
            metrics::gauge!("keystead_raft_applied_index").set(applied);
            metrics::gauge!("vault_raft_storage_stats_applied_index").set(applied);
            metrics::gauge!("vault_raft_peers").set(self.view.directory.current().members.len() as f64);
            self.spools.remove_expired();
            let disk_bytes = self.view.local_status.disk().status().space.total_bytes;
            let max_bytes = MAX_LOG_BYTES.min(disk_bytes / 16);
            if bytes > max_bytes
                && let Err(error) = self.purge(bytes, max_bytes).await
            {
                tracing::warn!(%error, "the log cannot be purged");
            }
        }
    }

    /// Purges flushed entries and keeps about half of `max_bytes`.
    async fn purge(&self, bytes: u64, max_bytes: u64) -> Result<(), openraft::errors::Fatal<TypeConfig>> {
        self.view.raft.trigger().snapshot().await?;
        let bounds = self.log.bounds();
        let (first, last) = (bounds.purged.map_or(0, |id| id.index), bounds.last.map_or(0, |id| id.index));
        let entries = last.saturating_sub(first).max(1);
        let kept = max_bytes / 2 / (bytes / entries).max(1);
        let flushed = self.state.flushed().map_or(0, |id| id.index);
        let up_to = last.saturating_sub(kept).min(flushed);
        if up_to > first { self.view.raft.trigger().purge_log(up_to).await } else { Ok(()) }
    }
}

/// Closes the connections of members that were removed from the cluster.
/// `removed` changes with each removal.
pub(crate) async fn disconnect_removed(
    view: ClusterView,
    pool: Arc<Pool>,
    connections: Arc<Connections>,
    mut removed: watch::Receiver<u64>,
) {
    while removed.changed().await.is_ok() {
        removed.borrow_and_update();
        for raft_id in &view.directory.current().tombstones {
            connections.close(*raft_id);
            pool.close(*raft_id);
            view.peers.forget(*raft_id);
        }
    }
}

/// Writes changed addresses of members into the replicated member directory, on the leader.
pub(crate) async fn update_addresses(view: ClusterView, directory: Arc<DirectoryWriter>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let has_changed = |member: &DirectoryMember| changed_addresses(&view, member).is_some();
        if !view.is_unsealed_leader() || !view.directory.current().members.iter().any(has_changed) {
            continue;
        }
        let updated = directory.change(|directory| {
            let mut any = false;
            for member in &mut directory.members {
                if let Some((cluster_addr, api_addr)) = changed_addresses(&view, member) {
                    (member.cluster_addr, member.api_addr) = (cluster_addr, api_addr);
                    any = true;
                }
            }
            Ok(any)
        });
        match updated.await {
            Ok(_) => tracing::info!("the directory has new addresses of members"),
            Err(error) => tracing::debug!(%error, "new addresses were not written yet"),
        }
    }
}

/// Cluster address and API address of a member if they differ from the directory.
/// Only addresses from a node that proved to hold the root key count.
fn changed_addresses(view: &ClusterView, member: &DirectoryMember) -> Option<(String, String)> {
    let (cluster_addr, api_addr) = match view.is_local(member.raft_id) {
        true => (view.local_node.cluster_addr.clone(), view.local_node.api_addr.clone()),
        false => view.peers.status(member.raft_id)?.proven_addresses?,
    };
    let is_same = member.cluster_addr == cluster_addr && member.api_addr == api_addr;
    (!is_same).then_some((cluster_addr, api_addr))
}
