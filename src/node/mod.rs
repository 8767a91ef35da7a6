//! The life of a node: initialize, join, unseal, seal, snapshots, recovery.
//!
//! [`VaultNode`] is one server process. It is in one of three states:
//! - *empty*: it belongs to no vault. `sys/init` creates one. A key share or an auto seal lets the
//!   node join the cluster of a `retry_join` address.
//! - *sealed*: it takes part in replication, but has no keys and serves no data.
//! - *unsealed*: it has the [`VaultKeys`] and serves requests.
//!
//! | folder | subject |
//! |---|---|
//! | `init` | create a vault |
//! | `join` | join a cluster, and admit new nodes |
//! | `unseal` | unseal with key shares, with a seal or through another member; seal |
//! | `keys` | the keys of an unsealed node, and their rotation |
//! | `seals` | the auto seals: health, copies of the root key, seal migration |
//! | `key_holders` | operations that key holders approve: rekey, root token, break-glass keys |
//! | `cluster_tls` | certificates and keys of the cluster port |
//! | `snapshot` | take snapshots, on request or on a schedule |
//! | `restore` | restore a snapshot |
//! | `recovery` | lost quorum, and members that moved |
//!
//! `core` uses the node through the traits [`Node`](crate::core::node::Node) and
//! [`Membership`](crate::core::membership::Membership), and replication through
//! [`Application`](keystead_raft::Application). Neither keeps the keys after `sys/seal`.
//!
//! A crash during an initialization or a restore leaves a marker file, and the next start removes
//! the incomplete data. A node that detects damage or a forged log entry is *fenced*: it seals
//! itself and serves no requests until an operator has repaired it.

mod application;
mod challenges;
mod cluster_tls;
mod init;
mod join;
mod key_holders;
mod keys;
mod membership;
mod node_trait;
mod recovery;
mod restart_readiness;
mod restore;
mod seals;
mod snapshot;
mod unseal;

#[cfg(test)]
mod tests;

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock, Weak, atomic::AtomicBool},
    time::{Duration, Instant},
};

use keystead_raft::{
    Consensus as _, DirectoryMember, Enrolment, Identity, PinnedKey, Replica, ReplicaConfig, Timeouts,
};
use keystead_storage::DataDir;
use parking_lot::RwLock;
use tokio::sync::watch;

pub use cluster_tls::external_ca::CertificateExpiry;
pub use join::{auto_join::Discovery, target::JoinTarget};
pub use keys::{ClusterName, VaultKeys};
pub use recovery::foreign_cluster::Lineage;
pub use seals::Seals;

use crate::{
    core::Core,
    logical::{ApiError, uuid},
    seal::SealConfig,
    secret::SecretString,
    state::records,
};

/// Configuration of a [`VaultNode`], the server process of one cluster member.
pub struct NodeSettings {
    /// The locked data directory.
    pub dir: Arc<DataDir>,
    /// Unique name of this node in the cluster.
    pub node_id: String,
    /// Base URL of the API, which clients use.
    pub api_addr: String,
    /// Address of the cluster port as `host:port`, which other nodes use.
    pub cluster_addr: String,
    /// The bound cluster port. The node accepts connections on it once it belongs to a cluster.
    pub cluster_listener: TcpListener,
    /// Name of the cluster, if it is initialized on this node.
    pub cluster_name: Option<String>,
    /// The nodes through which this node joins a cluster.
    pub retry_join: Vec<Arc<JoinTarget>>,
    /// The searches for more such nodes.
    pub auto_join: Vec<Arc<Discovery>>,
    /// Whether an `auto_join` has a provider with which this node cannot find others.
    pub has_unsupported_auto_join: bool,
    /// Whether to join as a non-voter.
    pub non_voter: bool,
    /// Directory in which scheduled snapshots may be stored.
    pub snapshot_directory: Option<PathBuf>,
    /// Whether this node takes over leadership when possible.
    pub preferred_leader: bool,
    /// The site in which this node runs.
    pub site: Option<String>,
    /// Timeouts of this node, from `performance_multiplier`.
    pub timeouts: Timeouts,
    /// Maximum size of a log entry in bytes, if the cluster is initialized on this node.
    pub max_entry_size: u64,
    /// Whether the leader confirms its leadership with a quorum before each read.
    /// Otherwise it relies on a lease and the clocks.
    pub quorum_reads: bool,
    /// Whether init mounts a KV version 2 engine at `secret/`, like Vault's development server.
    pub dev_mounts: bool,
    /// The initial root token, if the operator of a development server has chosen one.
    pub dev_root_token: Option<SecretString>,
    /// The auto seals.
    pub seals: Seals,
}

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Replication failed to start.
    #[error(transparent)]
    Replica(#[from] keystead_raft::StartError),
    /// The identity file cannot be used.
    #[error(transparent)]
    Identity(#[from] keystead_raft::IdentityError),
    /// A certificate was requested but not installed, or it is for another node.
    #[error(transparent)]
    Enrolment(#[from] keystead_raft::EnrolmentError),
    /// An interrupted recovery from lost quorum cannot be finished.
    #[error(transparent)]
    Recovery(#[from] keystead_raft::recovery::RecoveryError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Storage(#[from] keystead_storage::StorageError),
    /// An operation of the operating system failed.
    #[error("{context}: {source}")]
    Io {
        /// The operation.
        context: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

/// One server process: its keys, its replica of the state, and the tasks that maintain them.
///
/// The second group of fields is the state of the folders of this module. Their fields are private,
/// so a folder uses the state of another one only through its methods. The state of `seals` is in
/// the settings.
pub struct VaultNode {
    settings: NodeSettings,
    /// Random id of this process. A node that contacts itself through `retry_join` recognizes it.
    process_id: String,
    /// The request pipeline. Set once, right after it was created.
    core: OnceLock<Weak<Core>>,
    replica: RwLock<Option<Arc<Replica>>>,
    /// Held while replication starts.
    replica_start: tokio::sync::Mutex<()>,
    /// Held during init, unseal, seal and join.
    lifecycle: tokio::sync::Mutex<()>,
    /// Why this node is fenced. `None` if it is not.
    fenced: watch::Sender<Option<String>>,
    stopping: watch::Sender<bool>,
    /// Runtime of this node's tasks, for threads of the storage.
    runtime: tokio::runtime::Handle,
    me: Weak<Self>,

    init_lock: init::lock::InitLock,
    join: join::JoinState,
    unseal: unseal::UnsealState,
    keys: keys::KeyState,
    key_holders: key_holders::PendingOperations,
    cluster_tls: cluster_tls::ClusterTlsState,
    snapshot: snapshot::SnapshotState,
    restore: restore::RestoreState,
    recovery: recovery::RecoveryState,
    readiness: restart_readiness::RestartReadiness,
}

impl VaultNode {
    /// Starts a node. A member of a cluster starts replication immediately, and is sealed.
    /// Any other node waits to be initialized or to join.
    pub async fn start(settings: NodeSettings) -> Result<Arc<Self>, StartError> {
        init::undo_interrupted(&settings.dir)?;
        finish_interrupted_recovery(&settings.dir).await?;
        let replacing = restore::other_vault::is_replacement_pending(&settings.dir)?;
        let identity = Identity::load(settings.dir.path())?.filter(|_| !replacing);
        let enrolment = match &identity {
            None => Enrolment::load_complete(settings.dir.path(), &settings.node_id)?,
            // The identity contains everything from the certificate request. Its Raft id must
            // not be used again.
            Some(_) => {
                forget_enrolment(settings.dir.path());
                None
            }
        };
        let join =
            join::JoinState::new(&settings, enrolment.as_ref()).map_err(keystead_raft::StartError::from)?;
        let node = Arc::new_cyclic(|me| Self {
            settings,
            process_id: uuid::random(),
            core: OnceLock::new(),
            replica: RwLock::default(),
            replica_start: tokio::sync::Mutex::default(),
            lifecycle: tokio::sync::Mutex::default(),
            fenced: watch::channel(None).0,
            stopping: watch::channel(false).0,
            runtime: tokio::runtime::Handle::current(),
            me: me.clone(),
            init_lock: Default::default(),
            join,
            unseal: Default::default(),
            keys: Default::default(),
            key_holders: Default::default(),
            cluster_tls: Default::default(),
            snapshot: Default::default(),
            restore: Default::default(),
            recovery: Default::default(),
            readiness: Default::default(),
        });
        match identity {
            Some(identity) => node.start_member(identity).await?,
            None => {
                node.load_stored_snapshot().await;
                node.fence_if_snapshot_missing();
                if !replacing {
                    node.clone().spawn_challenge_requests();
                }
            }
        }
        node.spawn_auto_join();
        node.clone().spawn_address_discovery();
        node.clone().spawn_auto_unseal();
        if !node.settings.seals.all().is_empty() {
            tokio::spawn(seals::health::check_seals_regularly(node.me.clone(), node.stopping.subscribe()));
        }
        Ok(node)
    }

    /// Starts replication on a node that belongs to a cluster.
    async fn start_member(self: &Arc<Self>, identity: Identity) -> Result<(), StartError> {
        if identity.node_id != self.settings.node_id {
            tracing::warn!(
                configured = self.settings.node_id,
                joined_as = identity.node_id,
                "node_id was changed after this node joined; the node keeps its old id until it joins again"
            );
        }
        let stand_in_ca = identity.stand_in_ca;
        self.recovery.set_incomplete(stand_in_ca);
        self.start_replica(Arc::new(identity), None).await?;
        self.clone().spawn_cluster_comparison();
        if stand_in_ca {
            tracing::warn!(
                "this node was recovered from lost quorum: other nodes can join once it is unsealed"
            );
        }
        Ok(())
    }

    /// Connects the node with its request pipeline, and starts the background tasks that need it.
    pub fn attach(&self, core: &Arc<Core>) {
        // This fails only if it was set before, which does not happen.
        drop(self.core.set(Arc::downgrade(core)));
        tokio::spawn(run_background_work(self.me.clone(), self.stopping.subscribe()));
        tokio::spawn(store_audit_hashes(Arc::downgrade(core), self.stopping.subscribe()));
        tokio::spawn(scrub(self.me.clone(), self.stopping.subscribe()));
        tokio::spawn(restore::collect_garbage(self.me.clone(), self.stopping.subscribe()));
        tokio::spawn(snapshot::auto_snapshot::run_schedules(self.me.clone(), self.stopping.subscribe()));
        tokio::spawn(cluster_tls::maintain_keys(self.me.clone(), self.stopping.subscribe()));
    }

    /// Why this node stopped itself (is fenced), such as damaged data. `None` if it is not fenced.
    pub fn fence_reason(&self) -> Option<String> {
        self.fenced.borrow().clone()
    }

    /// Prepares for a shutdown: transfers leadership while requests are still served.
    /// Clients then see latency, but no errors.
    pub async fn prepare_shutdown(&self) {
        self.stopping.send_replace(true);
        if self.keys.is_unsealed()
            && let Some(replica) = self.replica()
        {
            replica.transfers.transfer(Duration::from_secs(2)).await;
        }
    }

    /// Stops replication and drops the keys.
    pub async fn shutdown(&self) {
        self.stopping.send_replace(true);
        // The replica and this node reference each other. Removing it here breaks the cycle.
        let Some(replica) = self.replica.write().take() else { return };
        replica.shutdown().await;
        self.drop_keys();
    }

    fn replica(&self) -> Option<Arc<Replica>> {
        self.replica.read().clone()
    }

    /// Returns the replica and the keys of an unsealed node, or else [`ApiError::Sealed`].
    fn replica_and_keys(&self) -> Result<(Arc<Replica>, Arc<VaultKeys>), ApiError> {
        self.replica().zip(self.keys.current()).ok_or(ApiError::Sealed)
    }

    fn arc(&self) -> Arc<Self> {
        self.me.upgrade().expect("a node's methods run while it is alive")
    }

    fn core(&self) -> Option<Arc<Core>> {
        self.core.get().and_then(Weak::upgrade)
    }

    /// Starts replication, unless it already runs with this identity.
    ///
    /// # Cancel safety
    /// The start goes on when the future is dropped. New key shares or a reset drop that of a join.
    async fn start_replica(
        &self,
        identity: Arc<Identity>,
        directory: Option<keystead_raft::Directory>,
    ) -> Result<Arc<Replica>, StartError> {
        let node = self.arc();
        let started = tokio::spawn(async move {
            let _one_at_a_time = node.replica_start.lock().await;
            match node.replica().filter(|replica| replica.raft_id() == identity.raft_id) {
                Some(replica) => Ok(replica),
                None => node.open_replica(identity, directory).await,
            }
        });
        let context = "starting replication".to_owned();
        started.await.map_err(|e| StartError::Io { context, source: std::io::Error::other(e) })?
    }

    async fn open_replica(
        &self,
        identity: Arc<Identity>,
        directory: Option<keystead_raft::Directory>,
    ) -> Result<Arc<Replica>, StartError> {
        let listener = self
            .settings
            .cluster_listener
            .try_clone()
            .map_err(|source| StartError::Io { context: "cluster port".into(), source })?;
        let certificate_expiry = CertificateExpiry::of(&identity.cert_der, &identity.ca_cert_der);
        let config = ReplicaConfig {
            dir: self.settings.dir.clone(),
            identity,
            listener,
            cluster_addr: self.settings.cluster_addr.clone(),
            api_addr: self.settings.api_addr.clone(),
            application: self.arc(),
            quorum_reads: self.settings.quorum_reads,
            preferred_leader: self.settings.preferred_leader,
            site: self.settings.site.clone(),
            feature_level: feature_level(),
            version: crate::core::VERSION.to_owned(),
            timeouts: self.settings.timeouts,
            directory,
        };
        let replica = Arc::new(Replica::start(config).await?);
        *self.replica.write() = Some(replica.clone());
        self.cluster_tls.set_expiry(certificate_expiry);
        Ok(replica)
    }

    /// Returns the directory entry of this node as the only member of a new cluster.
    fn first_member(&self, raft_id: u64, key: PinnedKey) -> DirectoryMember {
        DirectoryMember {
            raft_id,
            node_id: self.settings.node_id.clone(),
            next_key: None,
            cluster_addr: self.settings.cluster_addr.clone(),
            api_addr: self.settings.api_addr.clone(),
            voter: true,
            feature_level: feature_level(),
            joined_ms: key.since_ms,
            key,
        }
    }

    /// Returns the seal configurations to which an entered key share may belong.
    /// This is the replicated one, the one of a snapshot to restore, or those of the clusters that
    /// this node can join.
    fn seal_configs(&self) -> Result<Vec<SealConfig>, ApiError> {
        if let Some(replica) = self.replica() {
            let config = records::seal_config(&*replica.state())
                .map_err(|e| ApiError::internal("reading the seal configuration", &e))?;
            if let Some(config) = config {
                return Ok(vec![config]);
            }
        }
        Ok(self.restore.stored_config().map_or_else(|| self.join.offered_configs(), |config| vec![config]))
    }

    fn drop_keys(&self) {
        self.keys.clear();
        self.unseal.clear();
        self.key_holders.clear();
        if let Some(core) = self.core() {
            core.close();
        }
    }

    fn data_dir(&self) -> PathBuf {
        self.settings.dir.path().to_path_buf()
    }
}

/// Feature level of a test program that pretends to be another release.
#[cfg(debug_assertions)]
static PRETENDED_LEVEL: std::sync::OnceLock<u32> = std::sync::OnceLock::new();

/// Makes this program behave like a release with another feature level. Only for upgrade tests.
#[cfg(debug_assertions)]
pub fn set_feature_level_for_tests(level: u32) {
    PRETENDED_LEVEL.get_or_init(|| level);
}

/// Feature level of this program: which features of the cluster it supports.
fn feature_level() -> u32 {
    #[cfg(debug_assertions)]
    if let Some(level) = PRETENDED_LEVEL.get() {
        return *level;
    }
    keystead_raft::FEATURE_LEVEL
}

/// Finishes a recovery from lost quorum that a crash interrupted.
async fn finish_interrupted_recovery(dir: &Arc<DataDir>) -> Result<(), StartError> {
    if !keystead_raft::recovery::is_pending(dir.path()) {
        return Ok(());
    }
    let dir = dir.clone();
    let finished = tokio::task::spawn_blocking(move || keystead_raft::recovery::finish(&dir)).await;
    let finished = finished
        .map_err(|e| StartError::Io { context: "recovering".into(), source: std::io::Error::other(e) })?;
    if finished?.is_some() {
        tracing::warn!("an interrupted recovery from lost quorum was finished");
    }
    Ok(())
}

/// Removes the certificate request of a node that has become a member.
fn forget_enrolment(data_dir: &Path) {
    if let Err(error) = Enrolment::remove(data_dir) {
        let path = Enrolment::path(data_dir);
        tracing::warn!(%error, path = %path.display(), "a used certificate request cannot be removed; the next start tries again");
    }
}

/// Waits for the duration `pause`. Returns false if the node stops in the meantime.
async fn sleep_while_running(stopping: &mut watch::Receiver<bool>, pause: Duration) -> bool {
    tokio::select! {
        _ = stopping.wait_for(|stop| *stop) => false,
        () = tokio::time::sleep(pause) => true,
    }
}

/// Background task that compares the state with its digest once an hour.
async fn scrub(node: Weak<VaultNode>, mut stopping: watch::Receiver<bool>) {
    const INTERVAL: Duration = Duration::from_secs(3600);
    loop {
        if !sleep_while_running(&mut stopping, INTERVAL).await {
            return;
        }
        let Some(node) = node.upgrade() else { return };
        if let Some(replica) = node.replica()
            && let Err(error) = node.scrub(replica, Arc::new(AtomicBool::new(true))).await
        {
            tracing::error!(%error, "the state does not match its digest");
        }
    }
}

/// Background task that updates usage metrics, and stores the last hashes of the audit logs.
/// They are stored in the vault when they have changed.
async fn store_audit_hashes(core: Weak<Core>, mut stopping: watch::Receiver<bool>) {
    const INTERVAL: Duration = Duration::from_secs(3);
    loop {
        if !sleep_while_running(&mut stopping, INTERVAL).await {
            return;
        }
        let Some(core) = core.upgrade() else { return };
        core.update_usage_metrics();
        if let Err(error) = core.save_audit_heads().await {
            tracing::debug!(%error, "the ends of the audit chains were not stored; trying again");
        }
    }
}

/// Runs the background work of the leader: garbage collection, leases, scheduled tasks and more.
/// The next step follows soon while there is more work.
async fn run_background_work(node: Weak<VaultNode>, mut stopping: watch::Receiver<bool>) {
    const IDLE: Duration = Duration::from_secs(5);
    const SHORTEST: Duration = Duration::from_millis(1);
    const LONGEST: Duration = Duration::from_millis(20);
    let mut wake_calls = crate::state::tasks::wake_calls();
    loop {
        let began = Instant::now();
        let Some(node_now) = node.upgrade() else { return };
        let core = node_now.core();
        drop(node_now);
        let wait = match core {
            None => IDLE,
            Some(core) => match core.background_step().await {
                // Background work takes at most half of the time. Under load a step takes
                // longer, so there are fewer steps.
                Ok(crate::core::Progress::More) => began.elapsed().clamp(SHORTEST, LONGEST),
                // This node is not the leader, is sealed, or has no quorum.
                Ok(crate::core::Progress::Done) | Err(_) => core.idle_time(),
            },
        };
        let pause = began.elapsed().clamp(SHORTEST, LONGEST);
        tokio::select! {
            is_running = sleep_while_running(&mut stopping, wait) => if !is_running { return },
            _ = wake_calls.changed() => tokio::time::sleep(pause).await,
        }
    }
}
