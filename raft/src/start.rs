//! Start of a node's replication: opens the storage, starts openraft, the cluster port and the
//! background tasks.
//!
//! Consensus and the cluster port have a runtime of their own, so that a flood of requests does not
//! delay heartbeats.

use std::{
    net::TcpListener as StdListener,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use futures_util::future::BoxFuture;
use keystead_storage::{DataDir, EncryptedState, LogEngineName, RaftLog, StorageError};
use keystead_tls::{ClusterId, ClusterTls, PeerIdentity, PeerPolicy};
use openraft::SnapshotPolicy;
use tokio::{runtime, sync::watch};

use crate::{
    application::Application,
    background::{LogPurger, disconnect_removed, ping_members, update_addresses},
    clock::{ClusterClock, SuspendWatch},
    cluster_view::ClusterView,
    consensus::Leadership,
    health::{
        probe::{probe_forwarding, probe_reads},
        sites::publish_site_metrics,
        warnings::MemberWarnings,
    },
    keys::{accepted::trust_directory_cas, remote_unseal::RemoteUnseal, rotation::TlsKeys},
    leadership::{
        acknowledgements::Acknowledgements,
        monitor::{LeaderContact, LeadershipMonitor, send_heartbeats},
        node_status::LocalStatus,
        read_index::{ReadContext, ReadIndex},
        transfer::LeadershipTransfers,
    },
    log::{
        proposer::{EntrySigner, Proposer},
        reversion::LogReversion,
        store::LogStore,
    },
    membership::{
        autopilot::Autopilot,
        changes::Members,
        directory::{Directory, DirectoryCache},
        directory_writer::DirectoryWriter,
        identity::{Identity, IdentityError, random_raft_id},
        reconciler::MembershipReconciler,
        site_changes::SiteChanges,
    },
    replica::{RaftRuntime, Replica},
    state::{
        machine::{ClusterEpoch, Fence, Raft, StateMachine, StateMachineParts},
        observer::{StateObserver, read_directory},
        snapshot_receiver::SnapshotReceiver,
        spool::Spools,
        verification::Verifier,
    },
    timeouts::Timeouts,
    transport::{
        handshake::{LocalNode, OLDEST_LEVEL},
        incoming::Connections,
        network::{AnnouncedCommit, NetworkFactory},
        peers::Peers,
        pool::Pool,
        server::{CALL_MEMORY_KIB, Server},
    },
};

/// Configuration of a node's replication.
pub struct ReplicaConfig {
    /// The locked data directory.
    pub dir: Arc<DataDir>,
    /// Identity of this node.
    pub identity: Arc<Identity>,
    /// The bound socket of the cluster port.
    pub listener: StdListener,
    /// `host:port` of the cluster port, as other nodes reach it.
    pub cluster_addr: String,
    /// Base URL of the API, as clients reach it.
    pub api_addr: String,
    /// The vault.
    pub application: Arc<dyn Application>,
    /// Whether linearizable reads trust no clock. Each then costs a round of acknowledgements.
    pub quorum_reads: bool,
    /// Whether this node is the preferred leader.
    pub preferred_leader: bool,
    /// The site in which this node runs.
    pub site: Option<String>,
    /// Feature level of this release.
    pub feature_level: u32,
    /// This release.
    pub version: String,
    /// Timeouts of this node.
    pub timeouts: Timeouts,
    /// The member directory that a joining node got from the leader.
    /// `None` after a restart, because the state then contains it.
    pub directory: Option<Directory>,
}

/// Why replication cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The storage cannot be opened.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The key or the certificate of the identity is invalid.
    #[error("the node's identity cannot be used: {0}")]
    Identity(#[from] keystead_tls::Error),
    /// A file of the data directory cannot be read.
    #[error(transparent)]
    File(#[from] IdentityError),
    /// The operating system reported an error.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The cluster has a higher feature level than this release.
    #[error(
        "this release is at feature level {level}, and the cluster of this node at {cluster}: start it with a release at level {cluster} or newer"
    )]
    TooOld {
        /// Feature level of this release.
        level: u32,
        /// Feature level of the cluster.
        cluster: u32,
    },
    /// The cluster has a feature level that this release does not support.
    #[error(
        "the cluster of this node is at feature level {0}, and this release reads only level {OLDEST_LEVEL} or above: start the node with the release that wrote its data"
    )]
    TooNew(u32),
    /// openraft did not start.
    #[error("replication cannot start: {0}")]
    Raft(String),
}

/// Admits every peer whose certificate is valid.
/// Removed nodes and unpinned keys are refused after the handshake, with a reason.
struct AdmitCertified;

impl PeerPolicy for AdmitCertified {
    fn admit(&self, _peer: &PeerIdentity) -> Result<(), String> {
        Ok(())
    }
}

impl Replica {
    /// Opens the storage of a node and starts replication.
    ///
    /// The future is boxed, so that openraft is compiled once, in this crate. An `async fn` would
    /// be compiled in the crate of its caller, with all tasks that it starts.
    ///
    /// # Errors
    /// [`StartError::Storage`] with a remedy when the data is damaged or has a newer format.
    pub fn start(config: ReplicaConfig) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_on_own_runtime(config))
    }

    async fn start_on_own_runtime(config: ReplicaConfig) -> Result<Self, StartError> {
        let runtime = runtime::Builder::new_multi_thread()
            // The tasks wake each other several times per group of entries. A second thread would
            // be woken each time. Long work runs on other threads.
            .worker_threads(1)
            .thread_name("raft")
            .enable_all()
            .build()?;
        let started = runtime.spawn(start(config, runtime::Handle::current()));
        let runtime = RaftRuntime(Some(runtime));
        let replica = started.await.map_err(|error| StartError::Raft(error.to_string()))??;
        *replica.runtime.lock() = runtime;
        Ok(replica)
    }
}

fn local_node(config: &ReplicaConfig) -> LocalNode {
    let identity = &config.identity;
    LocalNode {
        raft_id: identity.raft_id,
        boot_id: random_raft_id(),
        node_id: identity.node_id.clone(),
        site: config.site.clone(),
        cluster_id: identity.cluster_id,
        epoch: identity.epoch,
        cluster_addr: config.cluster_addr.clone(),
        api_addr: config.api_addr.clone(),
        feature_level: config.feature_level,
        version: config.version.clone(),
    }
}

fn cluster_tls(identity: &Identity, cluster_addr: &str) -> Result<Arc<ClusterTls>, StartError> {
    let key = identity.key()?;
    let fingerprint: String = key.spki_sha256().iter().map(|byte| format!("{byte:02x}")).collect();
    tracing::info!(
        node_id = identity.node_id,
        cluster_addr,
        fingerprint,
        "this node's key on the cluster port"
    );
    let cluster_id = ClusterId(identity.cluster_id);
    let (authorities, policy) = (identity.authorities(), Arc::new(AdmitCertified));
    Ok(Arc::new(ClusterTls::new(cluster_id, &authorities, &identity.cert_der, key, policy)?))
}

/// Opens log and state, which takes long after a crash.
async fn open_storage(dir: Arc<DataDir>) -> Result<(Arc<dyn RaftLog>, Arc<dyn EncryptedState>), StartError> {
    let opened = tokio::task::spawn_blocking(move || keystead_storage::open(&dir));
    let (log, state) = opened.await.map_err(std::io::Error::other)??;
    Ok((Arc::new(log), Arc::new(state)))
}

fn raft_config(timeouts: Timeouts) -> Result<openraft::Config, StartError> {
    let lease_ms = timeouts.lease().as_millis() as u64;
    openraft::Config {
        cluster_name: "keystead".into(),
        // openraft drops an answer to a heartbeat that is later than its heartbeat interval, and an
        // answer to a vote request that is later than its minimum election timeout. So both are as
        // long as the lease, and the leadership monitor has the timers for heartbeats and elections.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: lease_ms - 2,
        election_timeout_min: lease_ms - 1,
        election_timeout_max: lease_ms,
        enable_pre_vote: Some(true),
        max_payload_entries: 300,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(10_000),
        max_in_snapshot_log_to_keep: 5_000,
        purge_batch_size: 1_000,
        replication_lag_threshold: 1_000_000,
        install_snapshot_timeout: 60_000,
        backoff: "20ms 50ms 100ms ..500ms".into(),
        // The member then stays out of elections until it has caught up: see `log::reversion`.
        allow_log_reversion: Some(true),
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
    .validate()
    .map_err(|e| StartError::Raft(e.to_string()))
}

/// Returns the member directory from the state, or the one with which this node joined.
/// The node trusts the CAs in it.
fn open_directory(
    config: &ReplicaConfig,
    state: &dyn EncryptedState,
    tls: &ClusterTls,
    cluster_epoch: ClusterEpoch,
) -> Result<Arc<DirectoryCache>, StartError> {
    let directory = Arc::new(DirectoryCache::default());
    let raft_id = config.identity.raft_id;
    let stored = read_directory(state, &*config.application, cluster_epoch, raft_id);
    if let Some(known) = stored.or_else(|| config.directory.clone()) {
        if known.feature_level > config.feature_level {
            return Err(StartError::TooOld { level: config.feature_level, cluster: known.feature_level });
        }
        if (1..OLDEST_LEVEL).contains(&known.feature_level) {
            return Err(StartError::TooNew(known.feature_level));
        }
        trust_directory_cas(tls, &known, raft_id);
        directory.set(known);
    }
    Ok(directory)
}

/// Starts openraft. It stays a follower until the leadership monitor starts an election.
async fn start_openraft(
    identity: &Identity,
    parts: StateMachineParts,
    network: NetworkFactory,
) -> Result<Raft, StartError> {
    let config = Arc::new(raft_config(network.timeouts)?);
    let log_store = LogStore::new(parts.log.clone());
    let is_running = parts.raft_is_running.clone();
    let state_machine = StateMachine::start(parts)?;
    let metrics = network.metrics.clone();
    let raft = Raft::new(identity.raft_id, config, network, log_store, state_machine).await;
    let raft = raft.map_err(|e| StartError::Raft(e.to_string()))?;
    metrics.get_or_init(|| raft.metrics());
    is_running.store(true, Ordering::Release);
    Ok(raft)
}

/// Creates all parts in the order of their dependencies.
/// Runs on the raft runtime; `requests` is that of the API.
#[expect(
    clippy::too_many_lines,
    reason = "a list of constructors in order; splitting it would hide the order"
)]
async fn start(config: ReplicaConfig, requests: runtime::Handle) -> Result<Replica, StartError> {
    let (identity, application) = (&config.identity, &config.application);
    let timeouts = config.timeouts;
    let (log, state) = open_storage(config.dir.clone()).await?;
    let local_node = Arc::new(local_node(&config));
    let tls = cluster_tls(identity, &config.cluster_addr)?;
    let cluster_epoch = ClusterEpoch { cluster_id: identity.cluster_id, epoch: identity.epoch };

    let directory = open_directory(&config, &*state, &tls, cluster_epoch)?;

    config.dir.disk().watch()?;
    let disk = config.dir.disk().clone();
    let log_on_sled = config.dir.log_engine() == LogEngineName::Sled;
    let reversion = LogReversion::load(config.dir.path(), (identity.cluster_id, identity.raft_id))?;
    let local_status = LocalStatus::new(
        application.clone(),
        disk.clone(),
        config.preferred_leader,
        log_on_sled,
        timeouts,
        reversion,
    );
    let local_status = Arc::new(local_status);
    let peers = Arc::new(Peers::default());
    let pool = Arc::new(Pool::new(
        local_node.clone(),
        tls.clone(),
        directory.clone(),
        peers.clone(),
        application.clone(),
        local_status.clone(),
        timeouts,
    ));

    let clock = Arc::new(ClusterClock::new());
    clock.raise_to(state.applied().cluster_time_ms);
    let fence = Arc::new(Fence::default());
    let applied_index = state.applied().log_id.map_or(0, |id| id.index);
    let (removed_sender, removed) = watch::channel(0);
    state.set_observer(Arc::new(StateObserver {
        fence: fence.clone(),
        state: Arc::downgrade(&state),
        directory: directory.clone(),
        application: application.clone(),
        clock: clock.clone(),
        removed: removed_sender,
        tls: tls.clone(),
        cluster_epoch,
        raft_id: identity.raft_id,
    }));

    let spools = Arc::new(Spools::new(config.dir.snapshots_dir()));
    let (applied_sender, applied) = watch::channel(applied_index);
    let announced = Arc::new(AnnouncedCommit::default());
    let acknowledgements = Arc::new(Acknowledgements::default());
    let network = NetworkFactory {
        pool: pool.clone(),
        timeouts,
        announced: announced.clone(),
        acknowledgements: acknowledgements.clone(),
        has_resigned: Arc::default(),
        metrics: Arc::default(),
    };
    let has_resigned = network.has_resigned.clone();
    let state_machine = StateMachineParts {
        state: state.clone(),
        log: log.clone(),
        cluster_epoch,
        application: application.clone(),
        directory: directory.clone(),
        fence: fence.clone(),
        spools: spools.clone(),
        disk,
        applied: applied_sender,
        raft_is_running: Arc::default(),
    };
    let raft = start_openraft(identity, state_machine, network).await?;

    let (leadership_sender, leadership) = watch::channel(Leadership::default());
    let view = ClusterView {
        raft: raft.clone(),
        directory,
        peers,
        local_node,
        local_status,
        leadership,
        progress_watch: Arc::default(),
        timeouts,
        started: Instant::now(),
    };
    let signer = EntrySigner { raft, application: application.clone(), cluster_epoch, clock: clock.clone() };
    let proposer = Proposer::start(signer, identity.max_entry_size as usize, timeouts);
    let directory =
        Arc::new(DirectoryWriter::new(view.clone(), state.clone(), application.clone(), proposer.clone()));
    let transfers = Arc::new(LeadershipTransfers::new(view.clone(), directory.clone()));
    let read_index = ReadIndex::new(ReadContext {
        view: view.clone(),
        pool: pool.clone(),
        clock: clock.clone(),
        suspend: SuspendWatch::new(),
        quorum_reads: config.quorum_reads,
        applied: applied.clone(),
        transfers: transfers.clone(),
        announced,
        acknowledgements,
        log: log.clone(),
        state: state.clone(),
        fence: fence.clone(),
        application: application.clone(),
    });

    let connections = Arc::new(Connections::default());
    let contact = Arc::new(LeaderContact::default());
    let sites =
        Arc::new(SiteChanges { view: view.clone(), directory: directory.clone(), pool: pool.clone() });
    let server = Arc::new(Server {
        view: view.clone(),
        pool: pool.clone(),
        tls: tls.clone(),
        state: state.clone(),
        application: application.clone(),
        fence: fence.clone(),
        read_index: read_index.clone(),
        contact: contact.clone(),
        requests,
        connections: connections.clone(),
        forwarded_memory_kib: Arc::new(tokio::sync::Semaphore::new(CALL_MEMORY_KIB)),
        memory_kib: Arc::new(tokio::sync::Semaphore::new(CALL_MEMORY_KIB)),
        sites: sites.clone(),
        snapshots: SnapshotReceiver::new(view.raft.clone(), state.clone()),
    });
    config.listener.set_nonblocking(true)?;
    let listener = tokio::net::TcpListener::from_std(config.listener.try_clone()?)?;
    tokio::spawn(server.run(listener));

    let (shortage_sender, shortage) = watch::channel(None);
    let monitor = LeadershipMonitor {
        view: view.clone(),
        log: log.clone(),
        state: state.clone(),
        application: application.clone(),
        fence,
        clock: clock.clone(),
        contact,
        transfers: transfers.clone(),
        has_resigned,
        leadership: leadership_sender,
        shortage: shortage_sender,
    };
    tokio::spawn(monitor.run());

    let members = Arc::new(Members::new(view.clone(), directory.clone()));
    let autopilot =
        Arc::new(Autopilot::new(view.clone(), directory.clone(), members.clone(), transfers.clone()));
    let tls_keys = Arc::new(TlsKeys {
        view: view.clone(),
        directory: directory.clone(),
        state: state.clone(),
        tls,
        pool: pool.clone(),
        connections: connections.clone(),
        clock: clock.clone(),
    });
    let verifier = Arc::new(Verifier {
        view: view.clone(),
        state: state.clone(),
        pool: pool.clone(),
        proposer: proposer.clone(),
        applied: applied.clone(),
    });
    let warnings = Arc::new(MemberWarnings {
        view: view.clone(),
        pool: pool.clone(),
        clock: clock.clone(),
        autopilot: autopilot.clone(),
        application: application.clone(),
    });
    let remote_unseal =
        RemoteUnseal { view: view.clone(), pool: pool.clone(), connections: connections.clone() };
    let purger =
        LogPurger { view: view.clone(), log, state: state.clone(), spools, applied: applied.clone() };

    let replica = Replica {
        members,
        sites,
        transfers,
        autopilot,
        tls_keys,
        verifier,
        warnings,
        remote_unseal,
        view,
        application: config.application,
        state,
        pool,
        connections,
        clock,
        proposer,
        read_index,
        shortage,
        applied,
        max_entry_size: config.identity.max_entry_size,
        runtime: parking_lot::Mutex::default(),
    };
    spawn_tasks(&replica, directory, purger, removed);
    Ok(replica)
}

/// Starts the background tasks of a replica.
fn spawn_tasks(
    replica: &Replica,
    directory: Arc<DirectoryWriter>,
    purger: LogPurger,
    removed: watch::Receiver<u64>,
) {
    let Replica { view, pool, connections, read_index, .. } = replica;
    let transfers = replica.transfers.clone();
    tokio::spawn(MembershipReconciler { view: view.clone(), directory: directory.clone(), transfers }.run());
    tokio::spawn(replica.sites.clone().report_own_site());
    tokio::spawn(publish_site_metrics(view.clone(), replica.autopilot.clone()));
    tokio::spawn(replica.autopilot.clone().run());
    tokio::spawn(replica.tls_keys.clone().run());
    tokio::spawn(replica.verifier.clone().run());
    tokio::spawn(replica.warnings.clone().run());
    tokio::spawn(purger.run());
    tokio::spawn(send_heartbeats(view.raft.clone()));
    tokio::spawn(ping_members(view.clone(), pool.clone()));
    tokio::spawn(probe_reads(view.clone(), read_index.clone()));
    tokio::spawn(probe_forwarding(view.clone(), pool.clone()));
    tokio::spawn(update_addresses(view.clone(), directory));
    tokio::spawn(disconnect_removed(view.clone(), pool.clone(), connections.clone(), removed));
}
