//! A complete linearizability test: a cluster, clients, faults, and the check.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    check::{CheckStats, check},
    clients::{Clients, Workload},
    faults::Fault,
    history::Recording,
    rng::Rng,
};
use crate::{Cluster, Error, Result};

/// Maximum time for the cluster to recover after the last fault.
const RECOVERY: Duration = Duration::from_secs(20);

/// Settings of a linearizability test: clients send operations while faults are injected.
pub struct Trial<'a> {
    /// An unsealed cluster, built with a [`Net`](keystead_drill::Net).
    pub cluster: &'a Cluster,
    /// Seed of all random decisions.
    pub seed: u64,
    /// Duration of the faults.
    pub length: Duration,
    /// Minimum number of responses before the test may end.
    /// On a slow machine the test takes up to four times as long to reach it.
    pub answers: usize,
    /// Settings of the clients.
    pub workload: Workload,
    /// Faults to choose from; empty for a test without faults.
    pub faults: &'a [Fault],
    /// Maximum pause between two faults.
    pub quiet_at_most: Duration,
}

impl<'a> Trial<'a> {
    /// Creates a test with the default workload and pauses.
    pub fn new(cluster: &'a Cluster, seed: u64, length: Duration, faults: &'a [Fault]) -> Self {
        let quiet_at_most = Duration::from_millis(900);
        Self { cluster, seed, length, answers: 0, workload: Workload::default(), faults, quiet_at_most }
    }

    /// Runs clients and faults, and returns the recorded history.
    ///
    /// # Errors
    /// The cluster does not recover from a fault, or a node does not answer at the end.
    pub async fn run(&self) -> Result<Recording> {
        let recording = Arc::new(Recording::default());
        let result = Box::pin(self.record(&recording)).await;
        if let Err(error) = result {
            let file = self.save(&recording)?;
            return Err(Error::Broken(format!("{error}\nthe history is in {}", file.display())));
        }
        // The clients have ended, so this is the only reference.
        Arc::try_unwrap(recording).map_err(|_| Error::Broken("a client did not end".into()))
    }

    /// Checks that the recorded history is linearizable.
    ///
    /// # Errors
    /// [`Error::Broken`] with the operations that cannot be explained, and how to check the saved history again.
    pub fn check(&self, recording: &Recording) -> Result<CheckStats> {
        match check(&recording.operations()) {
            Ok(checked) => Ok(checked),
            Err(violation) => {
                let file = self.save(recording)?;
                let file = file.display();
                Err(Error::Broken(format!(
                    "{violation}\nto check the complete history again: \
                     cargo run -p keystead-chaos --example check_history {file}"
                )))
            }
        }
    }

    async fn record(&self, recording: &Arc<Recording>) -> Result<()> {
        let seed = Rng::new(self.seed);
        let nodes = self.cluster.nodes().iter().map(|node| node.client()).collect();
        // Two trials with the same seed must not share folders, so the name is really random.
        let name = format!("lin/{:x}", Rng::new(getrandom::u64().unwrap_or(self.seed)).next());
        let clients = Arc::new(Clients::new(self.workload.clone(), &name, nodes, recording.clone()));
        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..self.workload.clients {
            let (clients, seed) = (clients.clone(), seed.fork(1 + number as u64));
            tasks.spawn(async move { clients.run(number, seed).await });
        }
        let injected = self.inject_faults(seed.fork(0), recording).await;
        clients.stop();
        // A client that panicked is a bug in this crate.
        while let Some(ended) = tasks.join_next().await {
            ended.map_err(|error| Error::Broken(format!("a client: {error}")))?;
        }
        injected?;
        for through in 0..self.cluster.nodes().len() {
            self.cluster.wait_writable(through, RECOVERY).await?;
        }
        clients.read_all(seed.fork(1_000)).await
    }

    async fn inject_faults(&self, mut seed: Rng, recording: &Recording) -> Result<()> {
        let start = Instant::now();
        let more = || {
            start.elapsed() < self.length
                || (recording.answers() < self.answers && start.elapsed() < self.length * 4)
        };
        while more() {
            let quiet_ms = u64::try_from(self.quiet_at_most.as_millis()).unwrap_or(u64::MAX).max(1);
            let quiet = Duration::from_millis(seed.below(quiet_ms));
            tokio::time::sleep(quiet).await;
            if !self.faults.is_empty() {
                let fault = *seed.pick(self.faults);
                Box::pin(fault.inject(self.cluster, &mut seed, recording)).await?;
            }
        }
        Ok(())
    }

    fn save(&self, recording: &Recording) -> Result<PathBuf> {
        let name = format!("keystead-history-{}-{}.jsonl", self.seed, std::process::id());
        let file = std::env::temp_dir().join(name);
        recording.save(&file)?;
        Ok(file)
    }
}
