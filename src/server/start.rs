//! Starts a server with a valid configuration, runs it, and shuts it down.

use std::{
    net::TcpListener,
    path::{Path, PathBuf},
    sync::Arc,
};

use keystead_raft::{Identity, MAX_ENTRY_SIZE, MIN_ENTRY_SIZE, Timeouts};
use keystead_storage::{DataDir, StorageError, read_file, write_file_durably};
use keystead_tls::ClientTls;
use tokio::sync::watch;

use super::{
    CommandError,
    certificates::Certificates,
    listeners::{Listener, bind},
    peers_file, pod_labels, sanitized_config, say, service_manager, stop,
};
use crate::{
    api,
    audit::AllowedDevices,
    config::{
        AutoJoin, DEFAULT_ENTRY_SIZE, LinearizableReads, ListenAddress, PodConfig, Provider,
        RaftStorageConfig, RetryJoin, SealStanza, SealStanzaKind, ServerConfig, StorageConfig,
        TcpListenerConfig,
    },
    core::{Core, Settings, node::Node as _},
    logical::uuid,
    node::{Discovery, JoinTarget, NodeSettings, Seals, VaultNode},
    seal,
    secret::SecretString,
};

/// Settings of a development server (`-dev`). Other servers use the defaults.
#[derive(Default)]
pub struct DevSettings {
    /// Whether to mount KV version 2 at `secret/` at init.
    pub dev_mounts: bool,
    /// Whether to stop when standard input is closed, because the parent process has ended.
    pub stop_with_parent: bool,
    /// The initial root token, if the operator chose one.
    pub root_token: Option<SecretString>,
}

/// Maximum time for requests in flight at a shutdown while there is no leader.
const LEADERLESS_DRAIN_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);
/// Interval of the checks for a leader during a shutdown.
const LEADER_CHECK_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);
/// Duration after which a step of the shutdown is logged.
const SLOW_STEP: std::time::Duration = std::time::Duration::from_secs(1);
/// Maximum time that a shutdown waits until the last hashes of the audit logs are stored.
const AUDIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

/// Name of the environment variable that marks the server processes of a development cluster.
pub const DEV_NODE: &str = "KEYSTEAD_DEV_NODE";
/// Name of the environment variable with the initial root token of a development cluster.
pub const DEV_ROOT_TOKEN: &str = "KEYSTEAD_DEV_NODE_ROOT_TOKEN";

impl DevSettings {
    /// Reads the settings of a development cluster's node, which its parent process has set.
    /// Returns the defaults for other servers.
    pub fn from_environment() -> Self {
        if std::env::var_os(DEV_NODE).is_none() {
            return Self::default();
        }
        let root_token = std::env::var(DEV_ROOT_TOKEN).ok().map(SecretString::new);
        Self { dev_mounts: true, stop_with_parent: true, root_token }
    }
}

/// Returns whether `operator drill` has started this process. It then ends when the drill is killed.
fn prepare_drill_node() -> std::io::Result<bool> {
    let variable = keystead_drill::DRILL_NODE;
    if std::env::var_os(variable).is_none() {
        return Ok(false);
    }
    tracing::warn!(
        "{variable} is set: this node discards audit entries, takes no scheduled snapshots, and ignores sys/config/allow-list"
    );
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    Ok(true)
}

/// A started server: the node, the request pipeline and the listeners.
pub struct Server {
    /// Replication, keys and seal state of this node.
    pub node: Arc<VaultNode>,
    /// The request pipeline.
    pub core: Arc<Core>,
    listeners: Vec<Listener>,
    api_addr: String,
    cluster_addr: String,
    parent: bool,
    pid_file: Option<PidFile>,
    pod: Option<PodConfig>,
    /// Data directory of storage "inmem". It is removed when the server is dropped.
    temporary: Option<tempfile::TempDir>,
}

impl Server {
    /// Opens the storage, binds all ports and starts the node.
    ///
    /// # Errors
    /// If a port or the data directory is in use, the data has a newer format or is damaged, or a
    /// certificate cannot be read. The message contains the remedy.
    pub async fn start(config: &ServerConfig, dev: DevSettings) -> Result<Self, CommandError> {
        let listener = config.cluster_listener();
        let listener =
            listener.ok_or_else(|| CommandError("a listener \"tcp\" must be configured".into()))?;
        warn_about_file_seals(&config.seals);
        let open_listeners = || {
            config
                .listeners
                .iter()
                .map(|listener| Listener::open(listener, config))
                .collect::<Result<Vec<_>, _>>()
        };
        let mut listeners = open_listeners()?;
        let api_addr = match &config.api_addr {
            Some(addr) => addr.clone(),
            None => derived_api_addr(config, listener)?,
        };
        let (cluster_listener, cluster_addr) = cluster_port(config, listener)?;
        let kind = config.storage.kind();
        let broken = |e: &dyn std::fmt::Display| {
            CommandError(format!("error initializing storage of type {kind}: {e}"))
        };
        let (mut raft, temporary) = storage(&config.storage).map_err(|e| broken(&e.0))?;
        peers_file::finish_keeping_data(&raft.path).map_err(|e| broken(&e.0))?;
        if peers_file::exists(&raft) {
            // The recovery may wait for other nodes. Clients would hang at a port that accepts nothing.
            listeners.clear();
            let recovered =
                Box::pin(peers_file::recover(config, &mut raft, &cluster_listener, &api_addr)).await;
            recovered.map_err(|e| broken(&e.0))?;
            listeners = open_listeners()?;
        }
        let (path, log_engine) = (raft.path.clone(), raft.log_engine);
        let dir = tokio::task::spawn_blocking(move || DataDir::open_with(path, log_engine))
            .await?
            .map_err(|e| broken(&e))?;
        let node_id = node_id(&raft, dir.path())?;
        let dir = Arc::new(dir);
        listeners.iter_mut().for_each(|listener| listener.add_node_headers(config, &node_id));
        let retry_join = raft.retry_join.iter().map(join_target).collect::<Result<_, _>>()?;
        let auto_join = discoveries(&raft)?;
        let max_entry_size = max_entry_size(&raft)?;
        let pid_file = config.pid_file.as_deref().map(PidFile::write).transpose()?;
        let disabled = config.seals.iter().filter(|stanza| stanza.disabled).map(|stanza| stanza.name.clone());
        let built = seal::create_auto_seals(&config.seals, Some(dir.path()), &seal::current_program());
        let seals = Seals::new(built, disabled.collect());
        let data = std::path::absolute(dir.path())?;
        let in_drill = prepare_drill_node()?;
        // The copy of a vault must not create or destroy keys in the HSMs of the real one.
        let key_hsms = if in_drill { &[] } else { config.key_hsms.as_slice() };
        let key_hsms = seal::KeyHsms::new(key_hsms, Some(dir.path()), &seal::current_program());
        let audit = AllowedDevices {
            directory: Some(config.audit_directory.clone().unwrap_or_else(|| data.join("audit"))),
            forbidden_directory: config.audit_directory.is_none().then_some(data),
            kinds: config.audit_kinds.clone(),
            discard: in_drill,
            ..AllowedDevices::default()
        };
        let audit_name = node_id.clone();
        let log_engine = dir.log_engine();
        let timeouts = Timeouts::new(raft.performance_multiplier.unwrap_or(0).into());
        let node = VaultNode::start(NodeSettings {
            dir,
            node_id,
            api_addr: api_addr.clone(),
            cluster_addr: cluster_addr.clone(),
            cluster_listener,
            cluster_name: config.cluster_name.clone(),
            retry_join,
            has_unsupported_auto_join: auto_join.len() < raft.auto_join.len(),
            auto_join,
            non_voter: raft.retry_join_as_non_voter,
            snapshot_directory: raft.snapshot_directory.clone(),
            preferred_leader: raft.preferred_leader,
            site: raft.site.clone(),
            timeouts,
            max_entry_size,
            quorum_reads: config.linearizable_reads == LinearizableReads::Quorum,
            dev_mounts: dev.dev_mounts,
            dev_root_token: dev.root_token,
            seals,
        })
        .await
        .map_err(|e| broken(&e))?;
        let settings = Settings {
            election_wait: timeouts.stall(),
            default_lease_ttl_s: config.default_lease_ttl_s,
            max_lease_ttl_s: config.max_lease_ttl_s,
            user_lockouts: config.user_lockouts,
            storage_type: kind,
            log_engine,
            node_id: audit_name,
            api_addr: api_addr.clone(),
            audit,
            key_hsms,
            in_drill,
            unauthenticated_access: config.unauthenticated_access,
            sanitized: sanitized_config::document(config, &api_addr, &cluster_addr),
            ..Settings::default()
        };
        let core = Core::new(node.clone(), settings);
        node.attach(&core);
        let parent = dev.stop_with_parent;
        let pod = config.pod.clone();
        Ok(Self { node, core, listeners, api_addr, cluster_addr, parent, pid_file, pod, temporary })
    }

    /// Returns the settings of the server as the text that is printed at the start.
    pub fn banner(&self, config: &ServerConfig) -> String {
        let mut rows = vec![
            ("Api Address".to_owned(), self.api_addr.clone()),
            ("Cluster Address".to_owned(), format!("https://{}", self.cluster_addr)),
        ];
        for (n, listener) in self.listeners.iter().enumerate() {
            rows.push((format!("Listener {}", n + 1), listener.describe(&self.cluster_addr)));
        }
        rows.push(("Log Level".to_owned(), config.log_level.as_str().to_owned()));
        let available = if matches!(config.storage, StorageConfig::Raft(_)) { " (HA available)" } else { "" };
        rows.push(("Storage".to_owned(), format!("{}{available}", config.storage.kind())));
        rows.push(("Version".to_owned(), format!("Keystead v{}", env!("CARGO_PKG_VERSION"))));
        rows.sort();
        let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        let rows: String = rows.iter().map(|(name, text)| format!("{name:>width$}: {text}\n")).collect();
        format!("==> Keystead server configuration:\n\n{rows}{}", super::BUILD_NOTICE)
    }

    /// Returns the temporary data directory of storage `inmem`. `None` for other storage.
    #[cfg(test)]
    pub fn temporary_directory(&self) -> Option<PathBuf> {
        self.temporary.as_ref().map(|dir| dir.path().to_owned())
    }

    /// Serves requests until the process receives a signal to stop, and then shuts down in order.
    /// It transfers leadership, closes the listeners, completes the requests in flight and writes
    /// the state to the disk. SIGHUP reloads the certificates and calls `reload`.
    pub async fn run(self, reload: impl Fn()) -> Result<(), CommandError> {
        let (stop_tx, stop_rx) = watch::channel(false);
        let mut serving = tokio::task::JoinSet::new();
        let mut loaded = Vec::new();
        for listener in self.listeners {
            loaded.extend(listener.tls.clone());
            serving.spawn(listener.serve(self.core.clone(), stop_rx.clone()));
        }
        let certificates = Arc::new(parking_lot::Mutex::new(Certificates::new(loaded)));
        let watching =
            Certificates::watch(Arc::clone(&certificates), Arc::clone(&self.core), self.node.clone());
        let watching = tokio::spawn(watching);
        let reporting = tokio::spawn(service_manager::report_state(self.node.clone()));
        // Runs until the end, so that the labels show that this node is no longer active.
        let labelling = self.pod.map(|pod| tokio::spawn(pod_labels::update(self.node.clone(), pod)));
        let core = Arc::clone(&self.core);
        let reason = stop::wait(self.parent, || {
            say("==> Keystead reload triggered");
            service_manager::report_reload(|| {
                certificates.lock().reload();
                core.reopen_audit_files();
                reload();
            });
        })
        .await?;
        watching.abort();
        reporting.abort();
        service_manager::report_stopping();
        say("==> Keystead shutdown triggered");
        tracing::info!(?reason, "shutting down");
        log_if_slow("another node to take over leadership", self.node.prepare_shutdown()).await;
        stop_tx.send_replace(true);
        tokio::select! {
            drained = log_if_slow("requests in flight", drain(&mut serving)) => drained?,
            // The requests in flight wait for a leader, and probably none will be elected.
            () = leader_lost(&self.node) => {
                tracing::warn!("requests in flight were aborted, because there is no leader");
                serving.shutdown().await;
            }
        }
        self.core.flush_audit().await;
        if !is_leaderless(&self.node) {
            // Only the leader can store the last hashes.
            let noted = tokio::time::timeout(AUDIT_TIMEOUT, self.core.save_audit_heads());
            if let Ok(Err(error)) =
                log_if_slow("the leader to store the ends of the audit chains", noted).await
            {
                tracing::debug!(%error, "the ends of the audit chains were not stored");
            }
        }
        log_if_slow("the state to be written to the disk", self.node.shutdown()).await;
        if let Some(labelling) = labelling {
            labelling.abort();
        }
        drop((self.pid_file, self.temporary));
        tracing::info!("stopped");
        Ok(())
    }
}

/// Whether the node is unsealed and knows no leader.
fn is_leaderless(node: &VaultNode) -> bool {
    let health = node.health();
    !health.sealed && !health.leader_known
}

/// Waits until no leader was known for [`LEADERLESS_DRAIN_TIMEOUT`]. A node that just lost its quorum
/// needs some seconds to notice it.
async fn leader_lost(node: &VaultNode) {
    let mut last_leader = tokio::time::Instant::now();
    while last_leader.elapsed() < LEADERLESS_DRAIN_TIMEOUT {
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        if !is_leaderless(node) {
            last_leader = tokio::time::Instant::now();
        }
    }
}

/// Waits until the listeners have answered their last requests.
async fn drain(
    serving: &mut tokio::task::JoinSet<std::io::Result<api::ShutdownOutcome>>,
) -> Result<(), CommandError> {
    while let Some(ended) = serving.join_next().await {
        match ended? {
            Ok(api::ShutdownOutcome::Graceful) => {}
            Ok(api::ShutdownOutcome::ConnectionsCut(connections)) => {
                tracing::warn!(connections, "connections were cut at the deadline");
            }
            Err(error) => tracing::error!(%error, "a listener failed"),
        }
    }
    Ok(())
}

/// Awaits a step of the shutdown, and logs it if it takes long. Each step has its own timeout.
async fn log_if_slow<T>(what: &str, step: impl Future<Output = T>) -> T {
    let mut step = std::pin::pin!(step);
    match tokio::time::timeout(SLOW_STEP, step.as_mut()).await {
        Ok(done) => done,
        Err(_) => {
            tracing::info!("the shutdown waits for {what}");
            step.await
        }
    }
}

/// Warns about seals that are for development only.
fn warn_about_file_seals(seals: &[SealStanza]) {
    for stanza in seals.iter().filter(|stanza| matches!(stanza.kind, SealStanzaKind::File(_))) {
        tracing::warn!(
            seal = stanza.name,
            "seal \"file\" is for development only: anyone who can read this disk can unseal the vault"
        );
    }
}

/// The PID file. It is removed when this value is dropped.
struct PidFile(PathBuf);

impl PidFile {
    fn write(path: &Path) -> Result<Self, CommandError> {
        std::fs::write(path, format!("{}\n", std::process::id()))
            .map_err(|e| CommandError(format!("could not store PID: pid_file {}: {e}", path.display())))?;
        Ok(Self(path.to_owned()))
    }
}

impl Drop for PidFile {
    fn drop(&mut self) {
        // The file may have been removed already, or belong to a later server.
        if std::fs::read_to_string(&self.0).is_ok_and(|pid| pid.trim() == std::process::id().to_string()) {
            drop(std::fs::remove_file(&self.0));
        }
    }
}

/// Binds the cluster port and returns its address.
/// Without raft storage there are no other nodes, so the port is a random one on the loopback
/// interface.
fn cluster_port(
    config: &ServerConfig,
    listener: &TcpListenerConfig,
) -> Result<(TcpListener, String), CommandError> {
    if matches!(config.storage, StorageConfig::Raft(_)) {
        return Ok((bind(&listener.cluster_address)?, cluster_addr(config, listener)?));
    }
    let listener = bind(&ListenAddress { host: "127.0.0.1".to_owned(), port: 0 })?;
    let address = listener.local_addr()?.to_string();
    Ok((listener, address))
}

/// Returns the URL of the API if `api_addr` is not set.
/// A listener on all addresses gets the host of `cluster_addr`, or loopback on a single server.
fn derived_api_addr(config: &ServerConfig, listener: &TcpListenerConfig) -> Result<String, CommandError> {
    let mut address = listener.address.local();
    if listener.address.is_wildcard() && matches!(config.storage, StorageConfig::Raft(_)) {
        let cluster =
            cluster_addr(config, listener).ok().and_then(|cluster| ListenAddress::parse(&cluster).ok());
        let cluster = cluster.ok_or_else(|| CommandError(
            "cluster_addr and api_addr must be set: the listener accepts connections on all addresses, and clients and other nodes need one that reaches this node".into(),
        ))?;
        address.host = cluster.host;
    }
    let scheme = if listener.tls.is_some() { "https" } else { "http" };
    Ok(format!("{scheme}://{address}"))
}

fn cluster_addr(config: &ServerConfig, listener: &TcpListenerConfig) -> Result<String, CommandError> {
    match &config.cluster_addr {
        Some(url) => Ok(url.split_once("://").map_or(url.as_str(), |(_, rest)| rest).trim_end_matches('/').to_owned()),
        None if listener.cluster_address.is_wildcard() => Err(CommandError(
            "cluster_addr must be set: the cluster port accepts connections on all addresses, and other nodes need one that reaches this node".into(),
        )),
        None => Ok(listener.cluster_address.to_string()),
    }
}

/// Returns the raft storage that implements a type of storage.
/// `file` is a single node, and `inmem` is a single node in a temporary directory.
fn storage(config: &StorageConfig) -> Result<(RaftStorageConfig, Option<tempfile::TempDir>), CommandError> {
    Ok(match config {
        StorageConfig::Raft(raft) => ((**raft).clone(), None),
        StorageConfig::File { path } => (RaftStorageConfig::new(path.clone()), None),
        StorageConfig::Inmem => {
            let dir = tempfile::Builder::new().prefix("keystead-inmem-").tempdir()?;
            (RaftStorageConfig::new(dir.path().join("data")), Some(dir))
        }
    })
}

/// Returns the configured `max_entry_size` in bytes, after checking its limits.
fn max_entry_size(raft: &RaftStorageConfig) -> Result<u64, CommandError> {
    let size = raft.max_entry_size_bytes.unwrap_or(DEFAULT_ENTRY_SIZE);
    if (MIN_ENTRY_SIZE..=MAX_ENTRY_SIZE).contains(&size) {
        return Ok(size);
    }
    Err(CommandError(format!(
        "max_entry_size is {size} bytes: it must be from {MIN_ENTRY_SIZE} to {MAX_ENTRY_SIZE}; the default is {DEFAULT_ENTRY_SIZE}"
    )))
}

/// Returns the configured node id, or the one that was generated for this data directory.
pub(super) fn node_id(raft: &RaftStorageConfig, data_dir: &Path) -> Result<String, CommandError> {
    if let Some(node_id) = &raft.node_id {
        return Ok(node_id.clone());
    }
    let path = data_dir.join("node-id");
    let kept = match read_file(&path, 1024) {
        Err(StorageError::TooLarge { .. }) => None,
        other => other?.and_then(|bytes| String::from_utf8(bytes).ok()),
    };
    if let Some(node_id) = kept.map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()) {
        return Ok(node_id);
    }
    // A member whose `node-id` file was lost has its id in the identity file.
    let node_id = Identity::load(data_dir)?.map_or_else(uuid::random, |identity| identity.node_id.clone());
    write_file_durably(&path, node_id.as_bytes(), 0o600)?;
    Ok(node_id)
}

/// Creates the client for the node in a `retry_join` stanza, with its TLS settings.
pub(super) fn join_target(stanza: &RetryJoin) -> Result<Arc<JoinTarget>, CommandError> {
    let read_tls = {
        let stanza = stanza.clone();
        move || client_tls(&stanza)
    };
    JoinTarget::with_tls_files(&stanza.leader_api_addr, read_tls)
        .map(Arc::new)
        .map_err(|e| CommandError(format!("retry_join {}: {e}", stanza.leader_api_addr)))
}

/// Creates the searches of all `auto_join` with a supported provider, and checks their TLS settings.
pub(super) fn discoveries(raft: &RaftStorageConfig) -> Result<Vec<Arc<Discovery>>, CommandError> {
    let create = |config: AutoJoin| -> Result<_, CommandError> {
        join_target(&config.block_for(&format!("{}://auto-join", config.scheme)))?;
        Ok(Arc::new(Discovery::new(config.clone(), move |address| {
            join_target(&config.block_for(address)).map_err(|CommandError(why)| why)
        })))
    };
    let supported = raft.auto_join.iter().filter(|config| !matches!(config.provider, Provider::Unsupported));
    supported.cloned().map(create).collect()
}

/// Reads the certificate files of a `retry_join` stanza.
fn client_tls(stanza: &RetryJoin) -> Result<ClientTls, String> {
    let read = |path: &Option<PathBuf>| match path {
        None => Ok(None),
        Some(path) => std::fs::read_to_string(path)
            .map(Some)
            .map_err(|e| format!("cannot read {}: {e}", path.display())),
    };
    let key = match (&stanza.leader_client_key, read(&stanza.leader_client_key_file)?) {
        (Some(key), _) => Some(zeroize::Zeroizing::new(key.expose().to_owned())),
        (None, key) => key.map(zeroize::Zeroizing::new),
    };
    Ok(ClientTls {
        ca_file: stanza.leader_ca_cert_file.clone(),
        ca_pem: stanza.leader_ca_cert.clone(),
        client_cert_pem: match &stanza.leader_client_cert {
            Some(pem) => Some(pem.clone()),
            None => read(&stanza.leader_client_cert_file)?,
        },
        client_key_pem: key,
        server_name: stanza.leader_tls_servername.clone(),
        ..ClientTls::default()
    })
}

#[cfg(test)]
mod tests {
    use super::PidFile;

    #[test]
    fn pid_file_of_another_server_stays() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        drop(PidFile::write(&path).ok().unwrap());
        assert!(!path.exists());
        let own = PidFile::write(&path).ok().unwrap();
        std::fs::write(&path, "1\n").unwrap();
        drop(own);
        assert!(path.exists());
    }
}
