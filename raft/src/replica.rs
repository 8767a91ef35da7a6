//! Replication of one node, as the vault uses it.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_storage::{EncryptedState, Txn};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::{runtime::Runtime, sync::watch};

use crate::{
    application::Application,
    clock::{ClusterClock, uptime},
    cluster_view::ClusterView,
    consensus::{
        BoxFuture, Consensus, CutOff, DiskShortage, ForwardError, Leadership, MAX_LEADER_WAIT, ProposeError,
        ProposeOutcome, ReadBarrier, ReadError, wait_until_leader_replaced,
    },
    health::{probe::Check, sites::wait_for_standby_site, warnings::MemberWarnings},
    keys::{remote_unseal::RemoteUnseal, rotation::TlsKeys},
    leadership::{
        node_status::{LocalStatus, NodeStatus},
        read_index::ReadIndex,
        transfer::LeadershipTransfers,
    },
    log::proposer::Proposer,
    membership::{autopilot::Autopilot, changes::Members, directory::Directory, site_changes::SiteChanges},
    state::{machine::ClusterEpoch, observer::read_directory, verification::Verifier},
    transport::{
        conn::{CallError, Method},
        handshake::Channel,
        incoming::Connections,
        peers::PeerStatus,
        pool::Pool,
    },
    types::Member,
};

/// Time for which connections stay open that were authenticated with the former root key.
const FORMER_ROOT_KEY_GRACE: Duration = Duration::from_secs(10);
/// Time limit for an orderly shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit for the election in a new cluster.
const FIRST_ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// Replication of one node: the entry point of this crate.
/// It ends with [`shutdown`](Self::shutdown) or when it is dropped.
pub struct Replica {
    /// Lists, adds, removes, promotes and demotes members.
    pub members: Arc<Members>,
    /// Sets the standby site, and switches to it.
    pub sites: Arc<SiteChanges>,
    /// Transfers leadership to other nodes.
    pub transfers: Arc<LeadershipTransfers>,
    /// Health of the members and its configuration.
    pub autopilot: Arc<Autopilot>,
    /// Rotates the TLS keys of the cluster port.
    pub tls_keys: Arc<TlsKeys>,
    /// Compares the members' states.
    pub verifier: Arc<Verifier>,
    /// Warnings for the operator.
    pub warnings: Arc<MemberWarnings>,
    /// Unseals other members.
    pub remote_unseal: RemoteUnseal,
    pub(crate) view: ClusterView,
    pub(crate) application: Arc<dyn Application>,
    pub(crate) state: Arc<dyn EncryptedState>,
    pub(crate) pool: Arc<Pool>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) proposer: Proposer,
    pub(crate) read_index: ReadIndex,
    /// Writes that are refused because of a full disk; `None` if all are accepted.
    pub(crate) shortage: watch::Receiver<Option<DiskShortage>>,
    /// Index of the last applied log entry.
    pub(crate) applied: watch::Receiver<u64>,
    pub(crate) max_entry_size: u64,
    /// Runtime of consensus and the cluster port.
    pub(crate) runtime: parking_lot::Mutex<RaftRuntime>,
}

/// A runtime that may be dropped in asynchronous code, where tokio's own would panic.
#[derive(Default)]
pub(crate) struct RaftRuntime(pub Option<Runtime>);

impl Drop for RaftRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Replica {
    /// Creates a cluster with this node as the only member, and waits until it is the leader.
    ///
    /// # Errors
    /// A text when openraft refuses, or when the node does not lead after ten seconds.
    pub async fn bootstrap(&self) -> Result<(), String> {
        let (raft, local_node) = (&self.view.raft, &self.view.local_node);
        let member = Member { node_id: local_node.node_id.clone() };
        let members = BTreeMap::from([(local_node.raft_id, member)]);
        raft.initialize(members).await.map_err(|error| error.to_string())?;
        raft.trigger().elect(false).await.map_err(|error| error.to_string())?;
        let mut leadership = self.view.leadership.clone();
        match tokio::time::timeout(FIRST_ELECTION_TIMEOUT, leadership.wait_for(|l| l.is_self)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(format!("the new cluster elected no leader within {FIRST_ELECTION_TIMEOUT:?}")),
        }
    }

    /// Stops replication: flushes the state, ends all tasks and closes the cluster port.
    pub async fn shutdown(&self) {
        let stop = async {
            if let Err(error) = self.view.raft.shutdown().await {
                tracing::debug!(%error, "openraft had stopped already");
            }
            let (sender, flushed) = tokio::sync::oneshot::channel();
            self.state.flush(Box::new(move |result| drop(sender.send(result))));
            if let Ok(Err(error)) = flushed.await {
                tracing::warn!(%error, "the state was not flushed; the next start replays the log");
            }
        };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, stop).await.is_err() {
            tracing::warn!("replication did not stop within {SHUTDOWN_TIMEOUT:?}");
        }
        *self.runtime.lock() = RaftRuntime::default();
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = &self.runtime.lock().0 {
            runtime.spawn(task);
        }
    }

    /// Returns the Raft id of this node.
    pub fn raft_id(&self) -> u64 {
        self.view.local_node.raft_id
    }

    /// Returns the replicated member directory.
    pub fn directory(&self) -> Arc<Directory> {
        self.view.directory.current()
    }

    /// Returns the index of the last log entry that this node knows to be committed.
    pub fn committed_index(&self) -> u64 {
        let metrics = self.view.raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.local_committed.map_or(0, |id| id.index)
    }

    /// Returns the index of the last log entry that this node has applied.
    pub fn applied_index(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Returns the status of this node and its disk.
    pub fn local_status(&self) -> &LocalStatus {
        &self.view.local_status
    }

    /// Returns the last reported status of another node.
    pub fn peer_status(&self, raft_id: u64) -> Option<PeerStatus> {
        self.view.peers.status(raft_id)
    }

    /// Returns the last known status flags of any node, by Raft id.
    pub fn node_status(&self, raft_id: u64) -> NodeStatus {
        self.view.node_status(raft_id)
    }

    /// Returns the Raft ids of the voters, as far as this node knows them.
    pub fn voters(&self) -> Vec<u64> {
        self.view.raft.voter_ids().collect()
    }

    /// Returns the maximum size of a log entry in bytes, which all nodes share.
    pub fn max_entry_size(&self) -> u64 {
        self.max_entry_size
    }

    /// Adds a possible cluster address of a member, to be tried if the known ones fail.
    /// Its certificate is checked when this node connects.
    pub fn hint_address(&self, raft_id: u64, cluster_addr: String) {
        self.pool.add_address_hint(raft_id, cluster_addr);
    }

    /// Checks the MAC of the member directory, after this node was unsealed.
    /// An invalid MAC stops the node.
    pub fn verify_directory(&self) {
        let node = &self.view.local_node;
        let cluster_epoch = ClusterEpoch { cluster_id: node.cluster_id, epoch: node.epoch };
        // Only the check matters: the cache is updated with every change of the directory.
        drop(read_directory(&*self.state, &*self.application, cluster_epoch, node.raft_id));
    }

    /// Closes outgoing connections that were authenticated with the root key, after a seal.
    pub fn close_root_key_channels(&self) {
        self.pool.close_root_key_channels();
    }

    /// Replaces connections that were authenticated with the former root key.
    /// Calls in flight, and peers that have not applied the change yet, get ten more seconds.
    pub fn replace_root_key_channels(&self) {
        let replaced = Instant::now();
        self.pool.close_root_key_channels();
        let connections = self.connections.clone();
        self.spawn(async move {
            tokio::time::sleep(FORMER_ROOT_KEY_GRACE).await;
            connections.close_proven_before(replaced);
        });
    }

    /// Flushes the state to disk after the next log entry is applied.
    pub fn flush_when_applied(&self) {
        let (state, mut applied) = (self.state.clone(), self.applied.clone());
        self.spawn(async move {
            if applied.changed().await.is_ok() {
                state.flush(Box::new(|result| {
                    if let Err(error) = result {
                        tracing::debug!(%error, "the state was not flushed; the next start replays the log");
                    }
                }));
            }
        });
    }

    /// Sends the next root key to all other members. Returns the node ids that accepted it.
    /// Sealed members refuse it. Unreachable ones are left out.
    pub async fn distribute_root_key(&self, secret: &[u8]) -> Vec<String> {
        // A new connection and the two calls take six round trips.
        let timeout = self.view.timeouts.answer() * 2;
        let directory = self.directory();
        let is_reachable = |id: u64| {
            !self.view.is_local(id) && self.view.peers.heard_within(id, self.view.timeouts.lease() * 2)
        };
        let members = directory.members.iter().filter(|member| is_reachable(member.raft_id));
        let calls = members.map(|member| async move {
            let call = async {
                let conn = self.pool.get(member.raft_id, Channel::Requests).await;
                let conn = conn.map_err(|error| CallError::NotSent(error.to_string()))?;
                conn.call_encrypted(Method::RootKey, secret, timeout).await
            };
            match tokio::time::timeout(timeout, call).await {
                Ok(Ok(_)) => Some(member.node_id.clone()),
                Ok(Err(error)) => {
                    tracing::debug!(node = member.node_id, %error, "a member did not accept the next root key");
                    None
                }
                Err(_) => None,
            }
        });
        futures_util::future::join_all(calls).await.into_iter().flatten().collect()
    }
}

impl Consensus for Replica {
    fn propose(&self, txn: Txn) -> BoxFuture<'_, Result<ProposeOutcome, ProposeError>> {
        Box::pin(async move {
            let mut leadership = self.leadership();
            let term = match &*leadership.borrow() {
                Leadership { leader: None, .. } => return Err(ProposeError::NotLeader),
                Leadership { term, .. } => *term,
            };
            tokio::select! {
                biased;
                outcome = self.proposer.propose(txn) => outcome,
                // The entry stays in the log, and may commit when the quorum is back.
                Ok(_) = leadership.wait_for(|now| now.has_lost_quorum(term)) => Err(ProposeError::Unknown),
            }
        })
    }

    fn wait_for_standby_site(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(wait_for_standby_site(&self.view, self.state.applied().log_id.map_or(0, |id| id.index)))
    }

    fn disk_shortage(&self) -> Option<DiskShortage> {
        self.shortage.borrow().clone()
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<ReadBarrier, ReadError>> {
        Box::pin(self.read_index.barrier())
    }

    fn cut_off(&self) -> Option<CutOff> {
        self.view.local_status.health.cut_off(uptime)
    }

    fn confirm_read(&self, barrier: &ReadBarrier) -> bool {
        self.read_index.confirm(barrier)
    }

    fn state(&self) -> Arc<dyn EncryptedState> {
        self.state.clone()
    }

    fn cluster_time_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    fn feature_level(&self) -> u32 {
        self.directory().feature_level
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.view.leadership.clone()
    }

    fn forward(&self, request: Bytes, deadline: Duration) -> BoxFuture<'_, Result<Bytes, ForwardError>> {
        Box::pin(async move {
            let leader = self.view.leader().ok_or(ForwardError::NoLeader)?;
            if self.view.is_local(leader) {
                return Err(ForwardError::Refused("this node leads".into()));
            }
            let call = self.pool.call(leader, Channel::Requests, Method::Forward, &request, deadline);
            let answer = tokio::select! {
                biased;
                answer = call => answer,
                () = wait_until_leader_replaced(self.leadership(), leader, MAX_LEADER_WAIT) => {
                    return Err(ForwardError::Lost("it is no longer the leader".into()));
                }
            };
            if answer.is_ok() {
                // Under load a probe may wait long behind requests that succeed.
                self.view.local_status.health.record(Check::Forward, None, Instant::now());
            }
            answer.map_err(|error| match error {
                CallError::NotSent(text) => ForwardError::NotSent(text),
                CallError::Lost => ForwardError::Lost("connection lost".into()),
                CallError::Timeout(after) => ForwardError::Lost(format!("no answer within {after:?}")),
                CallError::Failed(text) => ForwardError::Refused(text),
            })
        })
    }
}
