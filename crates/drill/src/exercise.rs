//! Failover drills: each starts a cluster, writes to it, causes one fault, and measures the effect.

use std::{
    cell::{Cell, RefCell},
    fmt,
    ops::Range,
    path::{Path, PathBuf},
    pin::pin,
    str::FromStr,
    time::{Duration, Instant, SystemTime},
};

use keystead_client::documents::InitKeys;
use serde_json::{Value, json};
use tempfile::TempDir;
use zeroize::Zeroizing;

use crate::{
    Builder, Client, Cluster, Error, History, Load, Node, Result,
    client::parse,
    load::WriteOutcome,
    measurement::{Measurement, RestoredSnapshot, Verdict, millis, precise_millis},
    sites::{self, EAST, WEST},
    small_disk::SmallDisk,
    softhsm, wait,
};

/// Name of the environment variable that marks the server processes of a drill.
///
/// They may hold a copy of a real vault. So they write to none of its audit devices, and take no
/// scheduled snapshots, which would replace its backups. They accept clients on loopback despite an
/// allow list, and end with the drill.
pub const DRILL_NODE: &str = "KEYSTEAD_DRILL_NODE";

/// Indexes of the nodes.
const NODES: [usize; 3] = [0, 1, 2];
/// Number of writers, and the pause of each between two writes.
const WRITERS: usize = 4;
const PAUSE: Duration = Duration::from_millis(10);
/// Number of acknowledged writes before the fault, and after the recovery.
const WRITES: usize = 150;
/// Round trip between the nodes in [`Drill::SlowNetwork`], and the number of writes in each of its steps.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(200);
const SLOW_WRITES: usize = 20;
/// Number of lines of each node's log in the result of a failed drill.
const LOG_LINES: usize = 40;
/// Time limit for everything that the cluster does by itself.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit for the start of the cluster.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Time limit for a drill, in addition to twice the limit for the recovery time.
const DRILL_TIMEOUT: Duration = Duration::from_secs(120);
/// Time for which a drill waits for writes to resume after the recovery time has exceeded its limit.
const OVERTIME: Duration = Duration::from_secs(20);
/// Time between two checks whether a drill must end early.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);

/// A failover drill, named after its fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Drill {
    /// `kill -9` of the leader.
    LeaderKill,
    /// The leader hands over, as before maintenance.
    LeaderTransfer,
    /// A standby loses its disk and is replaced.
    NodeLoss,
    /// The leader cannot reach the other nodes.
    Partition,
    /// The round trip between the nodes is 200 ms, and the leader is killed.
    SlowNetwork,
    /// The disk of the leader is almost full.
    DiskFull,
    /// The HSM that unseals the nodes is not available, and a node restarts.
    HsmLoss,
    /// All nodes lose their disks, and a snapshot is restored.
    Restore,
    /// The voters move to the standby site, and back.
    SiteSwitch,
    /// The active site is lost. The standby site is promoted, and the lost one returns as standby.
    SiteLoss,
}

impl Drill {
    /// All failover drills.
    pub const ALL: [Self; 10] = [
        Self::LeaderKill,
        Self::LeaderTransfer,
        Self::NodeLoss,
        Self::Partition,
        Self::SlowNetwork,
        Self::DiskFull,
        Self::HsmLoss,
        Self::Restore,
        Self::SiteSwitch,
        Self::SiteLoss,
    ];

    /// Returns the name of the drill on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::LeaderKill => "leader-kill",
            Self::LeaderTransfer => "leader-transfer",
            Self::NodeLoss => "node-loss",
            Self::Partition => "partition",
            Self::SlowNetwork => "slow-network",
            Self::DiskFull => "disk-full",
            Self::HsmLoss => "hsm-loss",
            Self::Restore => "restore",
            Self::SiteSwitch => "site-switch",
            Self::SiteLoss => "site-loss",
        }
    }

    /// Returns one clause about the fault, for the help text and the report.
    pub fn fault(self) -> &'static str {
        match self {
            Self::LeaderKill => "the leader is killed",
            Self::LeaderTransfer => "the leader hands over to another node",
            Self::NodeLoss => "a standby loses its disk and is replaced",
            Self::Partition => "the leader cannot reach the other nodes",
            Self::SlowNetwork => "the leader is killed while a round trip takes 200 ms",
            Self::DiskFull => "the disk of the leader fills up",
            Self::HsmLoss => "the HSM is gone while a node restarts",
            Self::Restore => "all disks are lost, and a snapshot is restored",
            Self::SiteSwitch => "the voters move to the standby site and back",
            Self::SiteLoss => "the active site is lost, and the standby site is promoted",
        }
    }

    /// Returns the default limit for the time without writes (RTO).
    pub fn max_rto(self) -> Duration {
        Duration::from_secs(match self {
            Self::LeaderTransfer | Self::NodeLoss | Self::HsmLoss | Self::SiteSwitch => 3,
            Self::LeaderKill | Self::Partition | Self::DiskFull => 5,
            Self::SlowNetwork => 10,
            Self::SiteLoss => 60,
            Self::Restore => 300,
        })
    }

    fn node_count(self) -> usize {
        match self {
            Self::SiteSwitch | Self::SiteLoss => EAST.len() + WEST.len(),
            _ => NODES.len(),
        }
    }
}

impl fmt::Display for Drill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Drill {
    type Err = String;

    fn from_str(name: &str) -> std::result::Result<Self, String> {
        let names = || Self::ALL.map(Self::name).join(", ");
        let found = Self::ALL.into_iter().find(|drill| drill.name() == name);
        found.ok_or_else(|| format!("unknown drill {name:?}; use {} or all", names()))
    }
}

/// Server executable, additional configuration lines and limits of a drill.
#[derive(Default)]
pub struct Settings<'a> {
    /// The program to run.
    pub binary: PathBuf,
    /// Additional lines in the `storage` stanza.
    pub storage_lines: Vec<String>,
    /// Additional lines in the `listener` stanza.
    pub listener_lines: Vec<String>,
    /// Additional lines at the top level.
    pub lines: Vec<String>,
    /// Limit for the time without writes, instead of [`Drill::max_rto`].
    pub max_rto: Option<Duration>,
    /// The snapshot that [`Drill::Restore`] uses instead of test data.
    pub backup: Option<Backup<'a>>,
}

impl Settings<'_> {
    /// Returns the limit for the time without writes in a drill.
    pub fn max_rto(&self, drill: Drill) -> Duration {
        self.max_rto.unwrap_or(drill.max_rto())
    }
}

/// A snapshot of a real vault, and its keys.
pub struct Backup<'a> {
    /// Absolute path and age of the snapshot.
    pub snapshot: RestoredSnapshot,
    /// The unseal keys or break-glass keys.
    pub keys: &'a [String],
}

/// Why a drill ended early.
enum Stop {
    Failed(Error),
    /// The text says what has ended the run.
    Aborted(String),
    Skipped(String),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Runs a failover drill on a new cluster, and returns its result with the verdict.
///
/// `progress` gets a short text for each step. When `abort` returns a reason, the drill ends. In
/// each case its processes, mounts and files are gone afterwards.
pub async fn run(
    drill: Drill,
    settings: &Settings<'_>,
    progress: &mut dyn FnMut(&str),
    abort: impl Future<Output = String>,
) -> Measurement {
    let mut measured = Measurement::new(drill, settings.max_rto(drill));
    let backup = settings.backup.as_ref().filter(|_| drill == Drill::Restore);
    measured.snapshot = backup.map(|backup| backup.snapshot.clone());
    let mut abort = pin!(abort);
    progress("starting the nodes");
    let start = Box::pin(DrillCluster::start(drill, settings, backup.is_none()));
    let mut logs = None;
    let result = match supervise(start, START_TIMEOUT, &mut abort).await {
        Ok(site) => {
            let exercise = Exercise::new(drill, &site, backup, measured, progress);
            let work = async {
                tokio::select! {
                    result = Box::pin(exercise.run()) => Ok(result?),
                    error = exercise.watch() => Err(Stop::Failed(error)),
                }
            };
            let result = supervise(work, DRILL_TIMEOUT + settings.max_rto(drill) * 2, &mut abort).await;
            // A node that has ended explains a failed step better than the error of that step.
            let result = result.map_err(|stop| match (stop, exercise.ended_node()) {
                (Stop::Failed(_), Some(ended)) => Stop::Failed(ended),
                (stop, _) => stop,
            });
            measured = exercise.into_measurement();
            logs = Some(log_ends(&site.cluster));
            result
        }
        Err(stop) => Err(stop),
    };
    match result {
        Ok(()) => {}
        Err(Stop::Failed(Error::Ended { name, status, log })) => {
            measured.stop(Verdict::Failed, format!("node {name} ended unexpectedly with {status}"));
            measured.log = Some(log);
        }
        Err(Stop::Failed(error)) => measured.stop(Verdict::Failed, error.to_string()),
        Err(Stop::Aborted(why)) => measured.stop(Verdict::Aborted, why),
        Err(Stop::Skipped(why)) => measured.stop(Verdict::Skipped, why),
    }
    measured.decide();
    if measured.verdict == Verdict::Failed && measured.log.is_none() {
        measured.log = logs;
    }
    measured
}

/// Returns the last lines of each node's log.
fn log_ends(cluster: &Cluster) -> String {
    let end = |node: &Node| {
        let log = node.log();
        let lines: Vec<&str> = log.lines().collect();
        format!("--- {} ---\n{}\n", node.name(), lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"))
    };
    cluster.nodes().iter().map(end).collect()
}

/// Runs `work` until it ends, its time is up, or the run is aborted.
async fn supervise<T>(
    work: impl Future<Output = std::result::Result<T, Stop>>,
    limit: Duration,
    abort: impl Future<Output = String>,
) -> std::result::Result<T, Stop> {
    tokio::select! {
        // Ctrl-C also ends the nodes, which is no failure.
        biased;
        why = abort => Err(Stop::Aborted(why)),
        result = work => result,
        () = tokio::time::sleep(limit) => {
            Err(Error::Broken(format!("the drill did not end within {} s", limit.as_secs())).into())
        }
    }
}

/// The cluster of a drill, and the means to cause its fault. The fields are dropped in this order.
struct DrillCluster {
    cluster: Cluster,
    disks: Vec<SmallDisk>,
    tokens: Option<softhsm::Tokens>,
    _directory: TempDir,
}

impl DrillCluster {
    /// Starts the nodes. With `initialize`, they form a vault with KV v2 at `secret/`.
    async fn start(
        drill: Drill,
        settings: &Settings<'_>,
        initialize: bool,
    ) -> std::result::Result<Self, Stop> {
        let directory = tempfile::tempdir().map_err(Error::io("temporary directory"))?;
        let builder = builder(drill, settings);
        let (mut disks, mut tokens) = (Vec::new(), None);
        let cluster = match drill {
            _ if !initialize => Box::pin(builder.start()).await?,
            Drill::Partition | Drill::SlowNetwork => {
                let cluster = Box::pin(builder.with_net().ready()).await?;
                if !cluster.net().sees_all_nodes() {
                    let why = "the sockets of a program with capabilities are hidden: run the drill as root";
                    return Err(Stop::Skipped(why.to_owned()));
                }
                cluster
            }
            Drill::SiteSwitch | Drill::SiteLoss => Box::pin(sites::start(builder)).await?,
            Drill::DiskFull => {
                for at in NODES {
                    let disk = SmallDisk::mount(directory.path().join(at.to_string()));
                    let why =
                        |error| Stop::Skipped(format!("a small file system cannot be mounted: {error}"));
                    disks.push(disk.map_err(why)?);
                }
                let data: Vec<_> = disks.iter().map(|disk| disk.path().join("data")).collect();
                Box::pin(builder.configure(move |at, config| config.data = data[at].clone()).ready()).await?
            }
            Drill::HsmLoss => {
                let missing = || Stop::Skipped("SoftHSM is not installed (package softhsm2)".to_owned());
                let module = softhsm::module().ok_or_else(missing)?;
                let tokens = tokens.insert(softhsm::Tokens::new(directory.path())?);
                tokens.add("drill")?;
                Box::pin(unsealed_by_hsm(builder, module, tokens)).await?
            }
            _ => Box::pin(builder.ready()).await?,
        };
        Ok(Self { cluster, disks, tokens, _directory: directory })
    }
}

/// Returns the settings of the cluster.
fn builder(drill: Drill, settings: &Settings<'_>) -> Builder {
    let (storage, listener, lines) =
        (settings.storage_lines.clone(), settings.listener_lines.clone(), settings.lines.clone());
    Builder::new(&settings.binary, drill.node_count()).configure(move |_, config| {
        config.storage_lines.extend(storage.iter().cloned());
        config.listener_lines.extend(listener.iter().cloned());
        config.lines.extend(lines.iter().cloned());
        config.environment.push((DRILL_NODE.to_owned(), "1".to_owned()));
    })
}

/// Starts a cluster that uses a SoftHSM token for auto-unseal.
async fn unsealed_by_hsm(builder: Builder, module: &Path, tokens: &softhsm::Tokens) -> Result<Cluster> {
    let seal = format!(
        "seal \"pkcs11\" {{\n  lib = {module:?}\n  token_label = \"drill\"\n  pin = \"{}\"\n  key_label = \"drill\"\n  \
         generate_key = true\n}}",
        softhsm::PIN
    );
    let conf = ("SOFTHSM2_CONF".to_owned(), tokens.conf().display().to_string());
    let builder = builder.configure(move |_, config| {
        config.lines.push(seal.clone());
        config.environment.push(conf.clone());
    });
    let cluster = builder.start().await?;
    let body = json!({ "recovery_shares": 1, "recovery_threshold": 1 });
    let made = cluster.at(0).call("PUT", "sys/init", Some(&body)).await?.ok()?.json();
    let InitKeys { root_token, .. } = parse(&made)?;
    cluster.nodes().iter().for_each(|node| node.set_token(root_token));
    cluster.wait_for_voters(3, WAIT_TIMEOUT).await?;
    cluster.mount_kv().await?;
    for at in 0..cluster.nodes().len() {
        cluster.wait_writable(at, WAIT_TIMEOUT).await?;
    }
    Ok(cluster)
}

/// A drill in progress. It keeps what was measured so far, also if a step fails.
struct Exercise<'a> {
    drill: Drill,
    site: &'a DrillCluster,
    backup: Option<&'a Backup<'a>>,
    /// The writers. There are none on the copy of a real vault, because the drill has no token for
    /// it.
    load: Load,
    /// When the writers were told to stop.
    load_stopped: Cell<Option<Duration>>,
    /// The period whose writes may be lost, according to the promotion of the standby site.
    loss_window: Cell<Option<Range<SystemTime>>>,
    measured: RefCell<Measurement>,
    progress: RefCell<&'a mut dyn FnMut(&str)>,
}

impl<'a> Exercise<'a> {
    fn new(
        drill: Drill,
        site: &'a DrillCluster,
        backup: Option<&'a Backup<'a>>,
        measured: Measurement,
        progress: &'a mut dyn FnMut(&str),
    ) -> Self {
        let clients: Vec<Client> = site.cluster.nodes().iter().map(Node::client).collect();
        let load = Load::start_with_failover(&clients, if backup.is_some() { 0 } else { WRITERS }, PAUSE);
        let (measured, progress) = (RefCell::new(measured), RefCell::new(progress));
        Self {
            drill,
            site,
            backup,
            load,
            load_stopped: Cell::new(None),
            loss_window: Cell::new(None),
            measured,
            progress,
        }
    }

    fn report(&self, step: &str) {
        self.progress.borrow_mut()(step);
    }

    async fn run(&self) -> Result<()> {
        if let Some(backup) = self.backup {
            return self.restore_backup(backup).await;
        }
        let cluster = &self.site.cluster;
        self.report("writing");
        self.load.wait_for_writes(WRITES).await?;
        // A restore loses the writes after its snapshot.
        let mut saved = None;
        if self.drill == Drill::Restore {
            saved = Some(self.load.history());
            self.command(&["save", &self.test_snapshot()], "").await?;
        }
        let leader = cluster.leader().await?;
        self.report("the fault is active");
        let fault = self.load.elapsed();
        self.measured.borrow_mut().fault_ms = Some(millis(fault));
        self.cause_fault(leader).await?;
        self.report("waiting until all nodes work");
        self.wait_for_health().await?;
        cluster.wait_for_voters(NODES.len(), WAIT_TIMEOUT).await?;
        self.measured.borrow_mut().recovered_ms = Some(millis(self.load.elapsed() - fault));
        self.load.wait_for_writes(WRITES).await?;
        let history = self.stop_load().await?;
        self.report("reading all writes back");
        let saved = saved.or_else(|| Some(history.split(&self.loss_window.take()?).1));
        let nodes: Vec<usize> = (0..self.drill.node_count()).collect();
        let lost = saved.unwrap_or(history).lost(cluster, &nodes).await?;
        self.measured.borrow_mut().lost_writes = Some(lost);
        Ok(())
    }

    /// Causes the fault of the drill, and then does what an operator would do.
    async fn cause_fault(&self, leader: usize) -> Result<()> {
        let DrillCluster { cluster, disks, .. } = self.site;
        let others: Vec<usize> = NODES.into_iter().filter(|at| *at != leader).collect();
        let new_leader = async || cluster.leader_among(&others, WAIT_TIMEOUT).await.map(drop);
        let standby = cluster.at(others[0]);
        match self.drill {
            Drill::LeaderKill => {
                cluster.at(leader).kill();
                new_leader().await?;
                cluster.start_and_unseal(leader).await
            }
            Drill::LeaderTransfer => {
                cluster.at(leader).call("PUT", "sys/step-down", None).await?.ok()?;
                new_leader().await
            }
            Drill::NodeLoss => {
                standby.kill();
                standby.wipe()?;
                standby.start().await?;
                cluster.unseal_until_joined(standby).await
            }
            Drill::Partition => {
                let before = self.load.last_write(false);
                cluster.net().isolate(leader);
                new_leader().await?;
                // Each node has a writer, so one of them waits for the isolated node.
                wait::until_now("a request to fail", WAIT_TIMEOUT, || {
                    if self.load.last_write(false) > before { Ok(()) } else { Err("none failed".to_owned()) }
                })
                .await?;
                cluster.net().heal();
                Ok(())
            }
            Drill::SlowNetwork => {
                cluster.net().delay(&NODES, SLOW_ROUND_TRIP);
                self.load.wait_for_writes(SLOW_WRITES).await?;
                let leader = cluster.leader().await?;
                cluster.at(leader).kill();
                self.load.wait_for_writes(SLOW_WRITES).await?;
                cluster.start_and_unseal(leader).await?;
                cluster.net().heal();
                Ok(())
            }
            Drill::DiskFull => {
                disks[leader].leave_mib(20)?;
                new_leader().await?;
                disks[leader].clear()
            }
            Drill::SiteSwitch => {
                sites::switch(cluster, WEST).await?;
                self.load.wait_for_writes(WRITES).await?;
                sites::switch(cluster, EAST).await
            }
            Drill::SiteLoss => self.lose_active_site().await,
            Drill::HsmLoss => self.restart_without_hsm(standby).await,
            Drill::Restore => {
                cluster.kill_together(&NODES)?;
                cluster.nodes().iter().try_for_each(Node::wipe)?;
                for node in cluster.nodes() {
                    node.start().await?;
                }
                self.restore(&self.test_snapshot(), cluster.shares()).await
            }
        }
    }

    /// Kills the active site, promotes the standby site, and lets the lost nodes join it.
    async fn lose_active_site(&self) -> Result<()> {
        let cluster = &self.site.cluster;
        // The writes so far must be older than the loss window, so that they are checked.
        tokio::time::sleep(sites::CLOCK_TOLERANCE * 2).await;
        cluster.kill_together(&EAST)?;
        let lost_at = SystemTime::now();
        self.report("promoting the standby site");
        let window = sites::promote(cluster).await?;
        let behind = lost_at.duration_since(window.start).unwrap_or_default();
        self.measured.borrow_mut().loss_window_ms = Some(millis(behind));
        self.loss_window.set(Some(window.start - sites::CLOCK_TOLERANCE..window.end));
        self.report("the lost site joins as standby");
        for at in EAST {
            sites::rejoin(cluster, at).await?;
        }
        sites::wait_until_ready(cluster.at(WEST[0])).await
    }

    /// Makes the HSM unavailable, restarts a standby, and makes the HSM available again.
    async fn restart_without_hsm(&self, standby: &Node) -> Result<()> {
        let store = self.site.tokens.as_ref().expect("the site of this drill has an HSM").store();
        let away = store.with_extension("away");
        std::fs::rename(&store, &away).map_err(Error::io("making the HSM unavailable"))?;
        standby.kill();
        standby.start().await?;
        self.load.wait_for_writes(WRITES).await?;
        std::fs::rename(&away, &store).map_err(Error::io("making the HSM available"))
    }

    /// Decrypts all data of the operator's snapshot, and restores it on the empty nodes.
    async fn restore_backup(&self, backup: &Backup<'_>) -> Result<()> {
        self.report("decrypting the snapshot");
        let file = &backup.snapshot.file;
        let keys = Zeroizing::new(backup.keys.join("\n"));
        let facts = self.command(&["verify", "-deep", "-format=json", file, "-"], &keys).await?;
        let facts: Value = serde_json::from_str(&facts).unwrap_or_default();
        if let Some(snapshot) = &mut self.measured.borrow_mut().snapshot {
            snapshot.secret_versions = facts["secret_versions"].as_u64();
        }
        let begun = Instant::now();
        self.restore(file, backup.keys).await?;
        // A node is active only after it has committed a log entry.
        self.site.cluster.leader().await?;
        self.measured.borrow_mut().without_writes_ms = Some(millis(begun.elapsed()));
        self.wait_for_health().await?;
        self.measured.borrow_mut().recovered_ms = Some(millis(begun.elapsed()));
        Ok(())
    }

    /// Restores a snapshot on the first of the empty nodes, and lets the others join.
    async fn restore(&self, file: &str, keys: &[String]) -> Result<()> {
        self.report("restoring the snapshot");
        self.command(&["restore", file], "").await?;
        for node in self.site.cluster.nodes() {
            node.unseal(keys).await?;
        }
        Ok(())
    }

    fn test_snapshot(&self) -> String {
        self.site.cluster.directory().join("drill.snap").display().to_string()
    }

    /// Runs a subcommand of `operator raft snapshot` for the first node, and returns its output.
    async fn command(&self, args: &[&str], input: &str) -> Result<String> {
        // The drill has its own time limit.
        let cli = self.site.cluster.cli(0).time_limit(Duration::MAX);
        let output =
            cli.run_with(&[&["operator", "raft", "snapshot"], args].concat(), input.as_bytes()).await?;
        match output.code {
            0 => Ok(output.stdout),
            _ => Err(Error::Broken(format!("`snapshot {}` failed: {}", args[0], output.stderr.trim()))),
        }
    }

    async fn wait_for_health(&self) -> Result<()> {
        for node in self.site.cluster.nodes() {
            node.wait_for_health(&[200, 429], WAIT_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Stops the writers, waits for their last responses, and returns all writes.
    async fn stop_load(&self) -> Result<History> {
        self.load_stopped.set(Some(self.load.elapsed()));
        self.load.request_stop();
        wait::until_now("the last responses", WAIT_TIMEOUT, || {
            if self.load.is_finished() { Ok(self.load.history()) } else { Err("a writer waits".to_owned()) }
        })
        .await
    }

    /// Returns the error of a node that has ended, although the drill did not kill it.
    fn ended_node(&self) -> Option<Error> {
        let mut errors = self.site.cluster.nodes().iter().filter_map(|node| node.check_running().err());
        errors.find(|error| matches!(error, Error::Ended { .. }))
    }

    /// Returns an error as soon as a node has ended, or writes do not resume.
    async fn watch(&self) -> Error {
        let patience = Duration::from_millis(self.measured.borrow().max_without_writes_ms.into()) + OVERTIME;
        loop {
            if let Some(ended) = self.ended_node() {
                return ended;
            }
            let writes = self.backup.is_none() && self.load_stopped.get().is_none();
            let last = self.load.last_write(true).unwrap_or_default();
            if writes && self.load.elapsed().saturating_sub(last) > patience {
                return Error::Broken("writes did not resume, so the drill was stopped".to_owned());
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    fn into_measurement(self) -> Measurement {
        let mut measured = self.measured.into_inner();
        if self.backup.is_none() {
            let samples = self.load.history().samples.into_iter();
            measured.samples = samples
                .map(|s| {
                    (millis(s.ended_at), precise_millis(s.took), s.outcome == WriteOutcome::Acknowledged)
                })
                .collect();
            measured.evaluate_samples(millis(self.load_stopped.get().unwrap_or(self.load.elapsed())));
        }
        measured
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drills_are_found_by_name() {
        for drill in Drill::ALL {
            assert_eq!(drill.name().parse(), Ok(drill));
        }
        assert!("leader".parse::<Drill>().unwrap_err().contains("leader-kill"));
    }
}
