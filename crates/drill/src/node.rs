//! A server process with its configuration and client.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use keystead_client::documents::SealStatus;
use rustix::process::Signal;
use rustls::ClientConfig;
use serde_json::{Value, json};

use crate::{Client, Error, NodeConfig, Process, Response, Result, client::parse, wait};

/// Maximum time for a node to unseal.
/// A joining node copies the complete state first.
const UNSEAL_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum time until the API of a started node answers.
pub const START_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time for a node to stop after SIGTERM.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// A server process of a test cluster, with its configuration. Dropping it kills the process.
pub struct Node {
    /// Changes take effect at the next start.
    config: Mutex<NodeConfig>,
    directory: PathBuf,
    binary: PathBuf,
    tls: Option<Arc<ClientConfig>>,
    client: Mutex<Client>,
    process: Mutex<Option<Process>>,
    pid: Arc<AtomicU32>,
}

impl Node {
    /// Creates a node without starting it. `directory` is for its configuration and log.
    pub fn new(
        config: NodeConfig,
        directory: PathBuf,
        binary: PathBuf,
        tls: Option<Arc<ClientConfig>>,
    ) -> Self {
        let client = Mutex::new(Client::new(config.api, tls.clone()));
        Self {
            config: Mutex::new(config),
            directory,
            binary,
            tls,
            client,
            process: Mutex::new(None),
            pid: Arc::default(),
        }
    }

    /// Returns the `node_id` of this node.
    pub fn name(&self) -> String {
        self.config().node_id
    }

    /// Returns a copy of the node's configuration.
    pub fn config(&self) -> NodeConfig {
        lock(&self.config).clone()
    }

    /// Changes the node's configuration for its next start.
    pub fn configure<T>(&self, change: impl FnOnce(&mut NodeConfig) -> T) -> T {
        let mut config = lock(&self.config);
        let api = config.api;
        let result = change(&mut config);
        if config.api != api {
            let mut client = lock(&self.client);
            *client = client.clone().with_address(config.api);
        }
        result
    }

    /// Returns the address of the node's API.
    pub fn api(&self) -> SocketAddr {
        self.config().api
    }

    /// Returns the base URL of the node's API.
    pub fn url(&self) -> String {
        self.config().api_url()
    }

    /// Returns the path of the node's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.config().data
    }

    /// Returns the path of the node's log.
    pub fn log_file(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Returns the content of the node's log since the first start.
    pub fn log(&self) -> String {
        std::fs::read(self.log_file())
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    /// Returns the path of the node's configuration file.
    pub fn config_file(&self) -> PathBuf {
        self.directory.join("config.hcl")
    }

    /// Returns the TLS configuration for clients of this node; `None` if it does not use TLS.
    pub fn tls(&self) -> Option<Arc<ClientConfig>> {
        self.tls.clone()
    }

    /// Returns an HTTP client of this node with the root token. Clones share connections.
    pub fn client(&self) -> Client {
        lock(&self.client).clone()
    }

    /// Sets the Vault token of [`client`](Self::client).
    pub fn set_token(&self, token: &str) {
        let mut client = lock(&self.client);
        *client = client.clone().with_token(token);
    }

    /// Returns a shared variable with the current process id. It is 0 while the node does not run.
    pub fn pid_cell(&self) -> Arc<AtomicU32> {
        self.pid.clone()
    }

    /// Returns the process id, or 0 if the node does not run.
    pub fn pid(&self) -> u32 {
        self.pid.load(Ordering::Acquire)
    }

    /// Writes the configuration file and starts the process without waiting for its API.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn spawn(&self) -> Result<()> {
        std::fs::create_dir_all(&self.directory).map_err(Error::io("directory of a node"))?;
        std::fs::write(self.config_file(), self.config().to_hcl()).map_err(Error::io("configuration"))?;
        let mut command = Command::new(self.config().binary.as_ref().unwrap_or(&self.binary));
        command.arg("server").arg(format!("-config={}", self.config_file().display()));
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let sets = ["VAULT_", "KEYSTEAD_", "BAO_", "AWS_"].iter().any(|prefix| text.starts_with(prefix));
            // Tests of disabled safeties need this one.
            if sets && text != "KEYSTEAD_TESTS_SAFETY_OFF" {
                command.env_remove(&name);
            }
        }
        command.env("HOME", &self.directory).envs(self.config().environment);
        let process = Process::start(&self.name(), command, &self.log_file())?;
        self.pid.store(process.pid(), Ordering::Release);
        *self.process() = Some(process);
        Ok(())
    }

    /// Starts the node and waits until its API answers.
    ///
    /// # Errors
    /// [`Error::Ended`] with its log if it ends, [`Error::Deadline`].
    pub async fn start(&self) -> Result<()> {
        self.spawn()?;
        self.wait_until_up().await
    }

    /// Waits until the API of the started process answers.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub async fn wait_until_up(&self) -> Result<()> {
        let what = format!("the API of {}", self.name());
        let up = async || -> Result<()> {
            self.check_running()?;
            self.client().with_timeout(Duration::from_secs(2)).call("GET", "sys/seal-status", None).await?;
            Ok(())
        };
        wait::until(&what, START_TIMEOUT, || async {
            match up().await {
                // The process has ended, so stop waiting.
                Err(error @ Error::Ended { .. }) => Ok(Err(error)),
                Err(error) => Err(error),
                Ok(()) => Ok(Ok(())),
            }
        })
        .await?
    }

    /// Returns an error with the end of the log if the process has ended.
    ///
    /// # Errors
    /// [`Error::Ended`] with the end of its log.
    pub fn check_running(&self) -> Result<()> {
        match &*self.process() {
            Some(process) => process.check_running(),
            None => Err(Error::Broken(format!("{} was not started", self.name()))),
        }
    }

    /// Returns whether the process is running.
    pub fn is_running(&self) -> bool {
        self.process().as_ref().is_some_and(|process| process.ended().is_none())
    }

    /// Kills the process with SIGKILL and waits until it has ended.
    pub fn kill(&self) {
        self.pid.store(0, Ordering::Release);
        if let Some(process) = self.process().take() {
            process.kill();
        }
    }

    /// Stops the process with SIGTERM and waits until it has ended.
    ///
    /// # Errors
    /// [`Error::Deadline`] if it does not end. It is then killed.
    pub async fn stop(&self) -> Result<ExitStatus> {
        self.pid.store(0, Ordering::Release);
        let Some(process) = self.process().take() else {
            return Err(Error::Broken(format!("{} is not running", self.name())));
        };
        process.signal(Signal::TERM)?;
        process.wait(STOP_TIMEOUT).await
    }

    /// Waits until the server process has ended by itself.
    ///
    /// # Errors
    /// [`Error::Deadline`].
    pub async fn wait_for_exit(&self, at_most: Duration) -> Result<ExitStatus> {
        let Some(process) = self.process().take() else {
            return Err(Error::Broken(format!("{} is not running", self.name())));
        };
        process.wait(at_most).await
    }

    /// Suspends the process with SIGSTOP. Its connections stay open.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Resumes a suspended process with SIGCONT.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn signal(&self, signal: Signal) -> Result<()> {
        match &*self.process() {
            Some(process) => process.signal(signal),
            None => Ok(()),
        }
    }

    /// Deletes the node's data directory. The process must not run.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn wipe(&self) -> Result<()> {
        std::fs::remove_dir_all(self.data_dir()).map_err(Error::io("wiping a node"))
    }

    /// Returns the response of `sys/seal-status` as JSON, for tests of its format.
    ///
    /// # Errors
    /// As [`Client::call`], or [`Error::Status`].
    pub async fn seal_status(&self) -> Result<Value> {
        Ok(self.client().call("GET", "sys/seal-status", None).await?.ok()?.json())
    }

    /// Returns the seal status if it satisfies a condition. Otherwise the error shows it.
    pub(crate) async fn expect_status(&self, condition: fn(&SealStatus) -> bool) -> Result<SealStatus> {
        let sent = self.seal_status().await?;
        Some(parse(&sent)?).filter(condition).ok_or_else(|| Error::Broken(sent.to_string()))
    }

    /// Enters unseal keys and waits until the node is unsealed.
    /// A joining node first copies the state.
    ///
    /// # Errors
    /// [`Error::Deadline`] if it is still sealed after five minutes.
    pub async fn unseal(&self, shares: &[String]) -> Result<()> {
        let client = self.client();
        for share in shares {
            let status = client.call("PUT", "sys/unseal", Some(&json!({ "key": share }))).await?.ok()?;
            if !parse::<SealStatus>(&status.json())?.sealed {
                return Ok(());
            }
        }
        wait::until(&format!("{} to be unsealed", self.name()), UNSEAL_TIMEOUT, || async {
            // A process that has ended stays sealed, so stop waiting.
            if let Err(ended @ Error::Ended { .. }) = self.check_running() {
                return Ok(Err(ended));
            }
            self.expect_status(|status| !status.sealed).await.map(|_| Ok(()))
        })
        .await?
    }

    /// Waits until `sys/health` responds with one of the HTTP `statuses`, and returns that status.
    ///
    /// # Errors
    /// [`Error::Deadline`], [`Error::Ended`].
    pub async fn wait_for_health(&self, statuses: &[u16], at_most: Duration) -> Result<u16> {
        let what = format!("{} to be one of {statuses:?}", self.name());
        wait::until(&what, at_most, || async {
            self.check_running().map_err(|error| error.to_string())?;
            let client = self.client().with_timeout(Duration::from_secs(2));
            match client.call("GET", "sys/health", None).await {
                Ok(response) if statuses.contains(&response.status) => Ok(response.status),
                Ok(response) => Err(format!("{} {}", response.status, response.text())),
                Err(error) => Err(error.to_string()),
            }
        })
        .await
    }

    /// Writes a KV v2 secret to `secret/<path>` and returns its new version.
    ///
    /// # Errors
    /// As [`Client::call`], or [`Error::Status`].
    pub async fn put(&self, path: &str, data: &Value) -> Result<u64> {
        let body = json!({ "data": data });
        let response = self.client().call("POST", &format!("secret/data/{path}"), Some(&body)).await?.ok()?;
        Ok(response.data()["version"].as_u64().unwrap_or(0))
    }

    /// Writes a KV v2 secret if its current version is `version` (check-and-set).
    /// Returns its new version.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn cas(&self, path: &str, version: u64, data: &Value) -> Result<u64> {
        let body = json!({ "data": data, "options": { "cas": version } });
        let response = self.client().call("POST", &format!("secret/data/{path}"), Some(&body)).await?.ok()?;
        Ok(response.data()["version"].as_u64().unwrap_or(0))
    }

    /// Reads the KV v2 secret `secret/<path>`. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn get(&self, path: &str) -> Result<Option<Value>> {
        let response = self.client().call("GET", &format!("secret/data/{path}"), None).await?;
        match response.status {
            404 => Ok(None),
            _ => Ok(Some(response.ok()?.data()["data"].take())),
        }
    }

    /// Lists the names of the KV v2 secrets below `secret/<path>`.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub async fn list(&self, path: &str) -> Result<Vec<String>> {
        let response = self.client().call("LIST", &format!("secret/metadata/{path}"), None).await?;
        if response.status == 404 {
            return Ok(Vec::new());
        }
        let data = response.ok()?.data();
        let keys = data["keys"].as_array().into_iter().flatten();
        Ok(keys.filter_map(Value::as_str).map(str::to_owned).collect())
    }

    /// Sends a request to the node's API with its token. `path` is the part after `/v1/`.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Response> {
        self.client().call(method, path, body).await
    }

    fn process(&self) -> MutexGuard<'_, Option<Process>> {
        lock(&self.process)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Copies a directory recursively.
///
/// # Errors
/// [`Error::Io`].
pub fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    std::fs::create_dir_all(to).map_err(Error::io("copying a directory"))?;
    for entry in std::fs::read_dir(from).map_err(Error::io("copying a directory"))?.flatten() {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            std::fs::copy(entry.path(), &target).map_err(Error::io("copying a directory"))?;
        }
    }
    Ok(())
}
