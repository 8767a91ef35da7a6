//! A cluster of server processes on loopback.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use keystead_client::documents::{InitKeys, LeaderStatus, RaftConfiguration};
use rustix::process::Signal;
use rustls::ClientConfig;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    Cli, Error, INSPECTABLE_VARIABLE, Net, Node, NodeConfig, Pki, Result, client::parse, ports, wait,
};

/// Maximum duration of an election in tests that do not measure it.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Length of the log output after a failed test, in bytes.
const LOG_TAIL_BYTES: usize = 3_000;
/// Maximum time for a node to join a cluster.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The unseal keys and the root token of a test cluster.
#[derive(Clone)]
pub struct Keys {
    /// The shares in base64.
    pub shares: Vec<String>,
    /// The root token.
    pub root_token: String,
}

type Change = Box<dyn Fn(usize, &mut NodeConfig)>;

/// Settings of a new test cluster.
pub struct Builder {
    binary: PathBuf,
    nodes: usize,
    name: String,
    proxied: bool,
    changes: Vec<Change>,
}

impl Builder {
    /// Creates the settings of a cluster with `nodes` nodes.
    /// The environment variable `KEYSTEAD_BIN` overrides the executable.
    pub fn new(binary: impl Into<PathBuf>, nodes: usize) -> Self {
        let binary = std::env::var_os("KEYSTEAD_BIN").map_or_else(|| binary.into(), PathBuf::from);
        Self { binary, nodes, name: "n".into(), proxied: false, changes: Vec::new() }
    }

    /// Sets the prefix of the node names, which is `n` by default.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        self.name = name.into();
        self
    }

    /// Adds proxies between the cluster ports, with which tests cause network faults ([`Net`]).
    #[must_use]
    pub fn with_net(mut self) -> Self {
        self.proxied = true;
        self
    }

    /// Changes the configuration of each node before its first start.
    /// The first argument of `change` is the node's index.
    #[must_use]
    pub fn configure(mut self, change: impl Fn(usize, &mut NodeConfig) + 'static) -> Self {
        self.changes.push(Box::new(change));
        self
    }

    /// Creates configuration files and certificates of the cluster without starting it.
    ///
    /// # Errors
    /// [`Error::NoBinary`], [`Error::Io`].
    pub async fn prepare(self) -> Result<Cluster> {
        if !self.binary.is_file() {
            return Err(Error::NoBinary(self.binary));
        }
        let directory = tempfile::Builder::new()
            .prefix("keystead-")
            .tempdir()
            .map_err(Error::io("temporary directory"))?;
        let pki = Pki::new(&directory.path().join("tls"))?;
        let mut cluster =
            Cluster { binary: self.binary, pki, nodes: Vec::new(), net: None, keys: None, directory };
        let mut configs = Vec::with_capacity(self.nodes);
        for at in 0..self.nodes {
            let mut config = cluster.new_node_config(&format!("{}{}", self.name, at + 1))?;
            if self.proxied {
                config.cluster_advertised = ports::free()?;
                config.environment.push((INSPECTABLE_VARIABLE.to_owned(), "1".to_owned()));
            }
            configs.push(config);
        }
        let apis: Vec<_> = configs.iter().map(|config| config.api).collect();
        for (at, config) in configs.iter_mut().enumerate() {
            let others = apis.iter().enumerate().filter(|(other, _)| *other != at);
            config.retry_join = others.map(|(_, api)| (*api, cluster.pki.ca_file())).collect();
            for change in &self.changes {
                change(at, config);
            }
        }
        let ends: Vec<_> = configs.iter().map(|config| (config.cluster_advertised, config.cluster)).collect();
        for config in configs {
            cluster.nodes.push(cluster.node(config));
        }
        if self.proxied {
            let pids = cluster.nodes.iter().map(|node| node.pid_cell()).collect();
            cluster.net = Some(Net::start(&ends, pids).await?);
        }
        Ok(cluster)
    }

    /// Starts all nodes without initializing the vault.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn start(self) -> Result<Cluster> {
        let cluster = self.prepare().await?;
        for node in &cluster.nodes {
            node.start().await?;
        }
        Ok(cluster)
    }

    /// Starts a cluster, initializes and unseals it, and mounts KV v2 at `secret/`.
    /// There are 5 shares with threshold 3. All nodes are voters at the end.
    ///
    /// # Errors
    /// The error of the first failed step.
    pub async fn ready(self) -> Result<Cluster> {
        let mut cluster = self.start().await?;
        let result = cluster.make_ready().await;
        if result.is_err() {
            cluster.show_logs();
        }
        result.map(|()| cluster)
    }
}

/// A test cluster of server processes. Dropping it ends them and removes their files.
pub struct Cluster {
    binary: PathBuf,
    pki: Pki,
    nodes: Vec<Node>,
    net: Option<Net>,
    keys: Option<Keys>,
    // Dropped last, so that all processes have ended before their files are removed.
    directory: TempDir,
}

impl Cluster {
    /// Returns the directory with all files of the cluster.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the CA that issues the certificates of the API listeners.
    pub fn pki(&self) -> &Pki {
        &self.pki
    }

    /// Returns the TLS configuration of a client that trusts the nodes.
    pub fn tls(&self) -> Arc<ClientConfig> {
        self.pki.client()
    }

    /// Returns all nodes.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the node with this index, counted from 0.
    pub fn at(&self, at: usize) -> &Node {
        &self.nodes[at]
    }

    /// Returns the proxies between the cluster ports, with which tests cause network faults.
    ///
    /// # Panics
    /// If the cluster was built without [`Builder::with_net`].
    pub fn net(&self) -> &Net {
        self.net.as_ref().expect("the cluster was built with Builder::with_net")
    }

    /// Returns the unseal keys and the root token.
    ///
    /// # Panics
    /// Before [`init`](Self::init).
    pub fn keys(&self) -> &Keys {
        self.keys.as_ref().expect("the vault is initialized")
    }

    /// Returns three unseal keys, which are enough to unseal a node.
    pub fn shares(&self) -> &[String] {
        &self.keys().shares[..3]
    }

    /// Replaces the unseal keys that later unseals use, for example after a rekey.
    /// At least three are needed.
    ///
    /// # Panics
    /// Before [`init`](Self::init).
    pub fn replace_shares(&mut self, shares: Vec<String>) {
        self.keys.as_mut().expect("the vault is initialized").shares = shares;
    }

    /// Creates, but does not start, another node with its files in the directory of this cluster.
    /// It is not in [`nodes`](Self::nodes).
    pub fn node(&self, config: NodeConfig) -> Node {
        let directory = self.directory.path().join(&config.node_id);
        let tls = config.tls.is_some().then(|| self.pki.client());
        let node = Node::new(config, directory, self.binary.clone(), tls);
        if let Some(keys) = &self.keys {
            node.set_token(&keys.root_token);
        }
        node
    }

    /// Returns the configuration of an additional node that will join this cluster.
    ///
    /// # Errors
    /// [`Error::Io`], [`Error::Tls`], or no free port.
    pub fn new_node_config(&self, node_id: &str) -> Result<NodeConfig> {
        let cluster = ports::free()?;
        Ok(NodeConfig {
            node_id: node_id.into(),
            data: self.directory.path().join(node_id).join("data"),
            api: ports::free()?,
            cluster,
            cluster_advertised: cluster,
            tls: Some(self.pki.issue(node_id)?),
            retry_join: self.nodes.iter().map(|node| (node.api(), self.pki.ca_file())).collect(),
            log_level: "info".into(),
            storage_lines: Vec::new(),
            listener_lines: Vec::new(),
            lines: Vec::new(),
            environment: Vec::new(),
            binary: None,
        })
    }

    async fn make_ready(&mut self) -> Result<()> {
        self.init(0).await?;
        self.unseal_all().await?;
        self.wait_for_voters(self.nodes.len(), JOIN_TIMEOUT).await?;
        self.mount_kv().await
    }

    /// Prints the end of each node's log to standard error.
    pub fn show_logs(&self) {
        for node in &self.nodes {
            let log = node.log();
            let from = log.char_indices().rev().map(|(at, _)| at).find(|at| log.len() - at >= LOG_TAIL_BYTES);
            eprintln!("--- the end of {}'s log ---\n{}", node.name(), &log[from.unwrap_or(0)..]);
        }
    }

    /// Initializes the vault through the node with the index `at`: 5 shares, threshold 3.
    ///
    /// # Errors
    /// [`Error::Status`].
    pub async fn init(&mut self, at: usize) -> Result<()> {
        let body = json!({ "secret_shares": 5, "secret_threshold": 3 });
        let made = self.nodes[at].call("PUT", "sys/init", Some(&body)).await?.ok()?.json();
        let InitKeys { keys_base64, root_token, .. } = parse(&made)?;
        let shares = keys_base64.into_iter().map(str::to_owned).collect();
        let keys = Keys { shares, root_token: root_token.to_owned() };
        if keys.shares.len() != 5 || keys.root_token.is_empty() {
            return Err(Error::Broken("sys/init did not return 5 shares and a root token".into()));
        }
        for node in &self.nodes {
            node.set_token(&keys.root_token);
        }
        self.keys = Some(keys);
        Ok(())
    }

    /// Unseals all running nodes.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub async fn unseal_all(&self) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            self.unseal(node).await?;
        }
        Ok(())
    }

    /// Waits until a node has found the cluster, and unseals it.
    /// Does nothing if it is unsealed. In a cluster with auto-unseal it waits until the node
    /// unseals itself.
    ///
    /// Without shares it waits until the node unseals by itself.
    ///
    /// # Errors
    /// [`Error::Deadline`], or those of [`Node::unseal`].
    pub async fn unseal(&self, node: &Node) -> Result<()> {
        let what = format!("{} to find a cluster", node.name());
        let status = wait::until(&what, JOIN_TIMEOUT, || async {
            node.check_running()?;
            node.expect_status(|status| status.initialized).await
        })
        .await?;
        if !status.sealed {
            return Ok(());
        }
        if self.keys.is_some() {
            return node.unseal(self.shares()).await;
        }
        wait::until(&format!("{} to unseal itself", node.name()), JOIN_TIMEOUT, || async {
            node.expect_status(|status| !status.sealed).await.map(drop)
        })
        .await
    }

    /// Unseals a node with an empty disk, and retries until the cluster accepts it as a new member.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub async fn unseal_until_joined(&self, node: &Node) -> Result<()> {
        wait::until(&format!("{} to join", node.name()), JOIN_TIMEOUT * 4, || async {
            self.unseal(node).await?;
            node.expect_status(|status| !status.sealed).await.map(drop)
        })
        .await
    }

    /// Waits until the cluster has `count` voters and a leader. Returns how long that took.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub async fn wait_for_voters(&self, count: usize, at_most: Duration) -> Result<Duration> {
        let start = Instant::now();
        wait::until(&format!("{count} voters"), at_most, || async {
            let data = self.raft_configuration().await?;
            let servers = parse::<RaftConfiguration>(&data)?.config.servers;
            let voters = servers.iter().filter(|server| server.voter).count();
            let leaders = servers.iter().filter(|server| server.leader).count();
            if voters == count && leaders == 1 { Ok(()) } else { Err(Error::Broken(data.to_string())) }
        })
        .await?;
        Ok(start.elapsed())
    }

    /// Returns the members that `sys/storage/raft/configuration` of a running node lists, for tests.
    ///
    /// # Errors
    /// The error of the last node.
    pub async fn servers(&self) -> Result<Vec<Value>> {
        Ok(self.raft_configuration().await?["config"]["servers"].as_array().cloned().unwrap_or_default())
    }

    async fn raft_configuration(&self) -> Result<Value> {
        let mut last = Error::Broken("no node runs".into());
        for node in self.nodes.iter().filter(|node| node.is_running()) {
            let client = node.client().with_timeout(Duration::from_secs(5));
            match client.call("GET", "sys/storage/raft/configuration", None).await.and_then(|r| r.ok()) {
                Ok(response) => return Ok(response.data()),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Mounts KV v2 at `secret/`.
    ///
    /// # Errors
    /// [`Error::Status`].
    pub async fn mount_kv(&self) -> Result<()> {
        let body = json!({ "type": "kv", "options": { "version": "2" } });
        let leader = self.leader().await?;
        self.nodes[leader].call("POST", "sys/mounts/secret", Some(&body)).await?.ok()?;
        Ok(())
    }

    /// Waits for a leader and returns its index.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub async fn leader(&self) -> Result<usize> {
        self.leader_among(&(0..self.nodes.len()).collect::<Vec<_>>(), ELECTION_TIMEOUT).await
    }

    /// Waits until one of the nodes in `among` is the leader and returns its index.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub async fn leader_among(&self, among: &[usize], at_most: Duration) -> Result<usize> {
        wait::until("a leader", at_most, || async {
            let mut seen = Vec::new();
            for at in among {
                let node = &self.nodes[*at];
                if !node.is_running() {
                    continue;
                }
                let client = node.client().with_timeout(Duration::from_secs(1));
                match client.call("GET", "sys/leader", None).await {
                    Ok(response)
                        if parse(&response.json()).is_ok_and(|status: LeaderStatus| status.is_self) =>
                    {
                        return Ok(*at);
                    }
                    Ok(response) => seen.push(format!("{}: {}", node.name(), response.text())),
                    Err(error) => seen.push(format!("{}: {error}", node.name())),
                }
            }
            Err(seen.join(" "))
        })
        .await
    }

    /// Returns the indexes of all running nodes except `at`.
    pub fn others(&self, at: usize) -> Vec<usize> {
        (0..self.nodes.len()).filter(|other| *other != at && self.nodes[*other].is_running()).collect()
    }

    /// Starts and unseals a stopped node, and waits until it is healthy.
    ///
    /// # Errors
    /// The error of the first failed step.
    pub async fn start_and_unseal(&self, at: usize) -> Result<()> {
        let node = &self.nodes[at];
        node.start().await?;
        self.unseal(node).await?;
        node.wait_for_health(&[200, 429], ELECTION_TIMEOUT).await?;
        Ok(())
    }

    /// Kills several nodes with SIGKILL at nearly the same time.
    ///
    /// # Errors
    /// As [`Node::signal`].
    pub fn kill_together(&self, nodes: &[usize]) -> Result<()> {
        for at in nodes {
            self.nodes[*at].signal(Signal::KILL)?;
        }
        nodes.iter().for_each(|at| self.nodes[*at].kill());
        Ok(())
    }

    /// Starts several stopped nodes at the same time, as after a power failure, and unseals them.
    ///
    /// # Errors
    /// The error of the first failed step.
    pub async fn start_and_unseal_together(&self, nodes: &[usize]) -> Result<()> {
        for at in nodes {
            self.nodes[*at].spawn()?;
        }
        for at in nodes {
            self.nodes[*at].wait_until_up().await?;
            self.unseal(&self.nodes[*at]).await?;
        }
        for at in nodes {
            self.nodes[*at].wait_for_health(&[200, 429], ELECTION_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Waits until a write through the node with the index `through` succeeds.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub async fn wait_writable(&self, through: usize, at_most: Duration) -> Result<()> {
        let node = &self.nodes[through];
        wait::until("a write to succeed", at_most, || async {
            node.put("chaos/serves", &json!({ "yes": true })).await
        })
        .await?;
        Ok(())
    }

    /// Returns a runner for `keystead` commands to the node with the index `at`.
    /// It uses the root token after [`init`](Self::init).
    pub fn cli(&self, at: usize) -> Cli {
        let home = self.directory.path().join("home");
        drop(std::fs::create_dir_all(&home));
        let cli = Cli::new(&self.binary, &home)
            .with("VAULT_ADDR", self.nodes[at].url())
            .with("VAULT_CACERT", self.pki.ca_file().display().to_string());
        match &self.keys {
            Some(keys) => cli.with("VAULT_TOKEN", &keys.root_token),
            None => cli,
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &self.nodes {
            node.kill();
        }
        if std::thread::panicking() {
            self.show_logs();
        }
    }
}
