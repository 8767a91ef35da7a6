//! Writes data continuously and verifies that no acknowledged write is lost.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::{Client, Cluster, Error, Result};

/// Maximum number of writes per writer.
const MOST_WRITES: u64 = 1_000_000;

/// Whether a write was acknowledged, refused, or has an unknown outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The server acknowledged it.
    Acknowledged,
    /// The response was lost. The write may have been executed.
    Unknown,
    /// It was certainly not executed.
    Refused,
}

/// End, duration and outcome of a write.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// Time from the start of the load to the end of this write.
    pub ended_at: Duration,
    /// Duration of the write.
    pub took: Duration,
    /// Outcome.
    pub outcome: WriteOutcome,
}

/// All writes of a [`Load`] and their outcomes.
#[derive(Debug, Default, Clone)]
pub struct History {
    writes: BTreeMap<String, WriteOutcome>,
    /// When each write has ended, by the wall clock.
    ends: BTreeMap<String, SystemTime>,
    /// All writes, in the order in which they ended.
    pub samples: Vec<Sample>,
    /// Error responses.
    pub refusals: Vec<String>,
}

impl History {
    /// Returns the number of writes with this outcome.
    pub fn count(&self, outcome: WriteOutcome) -> usize {
        self.writes.values().filter(|write| **write == outcome).count()
    }

    /// Splits the writes into those that have ended in this period and all others. Both have no samples.
    pub fn split(&self, period: &Range<SystemTime>) -> (Self, Self) {
        let (within, others) =
            self.writes.clone().into_iter().partition(|(path, _)| period.contains(&self.ends[path]));
        let part = |writes| Self { writes, ends: self.ends.clone(), ..Self::default() };
        (part(within), part(others))
    }

    /// Returns how many acknowledged writes are missing on at least one of these nodes.
    ///
    /// # Errors
    /// If a node cannot be read.
    pub async fn lost(&self, cluster: &Cluster, nodes: &[usize]) -> Result<usize> {
        let acknowledged = self.writes.iter().filter(|(_, ended)| **ended == WriteOutcome::Acknowledged);
        let paths: Vec<String> = acknowledged.map(|(path, _)| path.clone()).collect();
        let mut found = vec![true; paths.len()];
        for at in nodes {
            let values = read_all(cluster.at(*at).client(), paths.clone()).await?;
            for ((found, path), value) in found.iter_mut().zip(&paths).zip(values) {
                *found &= value.is_some_and(|value| value["value"] == value_of(path));
            }
        }
        Ok(found.iter().filter(|found| !**found).count())
    }

    /// Checks on these nodes that no acknowledged write is lost and no refused write exists.
    ///
    /// Writes with an unknown outcome must be the same on all nodes.
    ///
    /// # Errors
    /// [`Error::Broken`] with the first few violations.
    pub async fn check(&self, cluster: &Cluster, nodes: &[usize]) -> Result<()> {
        let mut violations = Vec::new();
        let mut readers = Vec::with_capacity(nodes.len());
        for at in nodes {
            let paths: Vec<String> = self.writes.keys().cloned().collect();
            readers.push((*at, tokio::spawn(read_all(cluster.at(*at).client(), paths))));
        }
        let mut found = Vec::with_capacity(nodes.len());
        for (at, reader) in readers {
            found.push((at, reader.await.map_err(|error| Error::Broken(error.to_string()))??));
        }
        for (n, (path, ended)) in self.writes.iter().enumerate() {
            let mut seen = Vec::new();
            for (at, values) in &found {
                let value = &values[n];
                let right = value.as_ref().is_none_or(|value| value["value"] == value_of(path));
                if !right {
                    violations.push(format!("{path} on node {at} has a value that was never written"));
                }
                seen.push(value.is_some());
            }
            let wrong = match ended {
                WriteOutcome::Acknowledged => seen.contains(&false),
                WriteOutcome::Refused => seen.contains(&true),
                WriteOutcome::Unknown => seen.contains(&true) && seen.contains(&false),
            };
            if wrong {
                violations.push(format!("{path}: {ended:?}, found {seen:?}"));
            }
        }
        if violations.is_empty() {
            return Ok(());
        }
        violations.truncate(10);
        Err(Error::Broken(format!("{} writes checked: {}", self.writes.len(), violations.join("; "))))
    }
}

/// Reads all paths through one client. Missing ones are `None`.
async fn read_all(client: Client, paths: Vec<String>) -> Result<Vec<Option<Value>>> {
    const AT_ONCE: usize = 4;
    let mut readers = Vec::with_capacity(AT_ONCE);
    for part in paths.chunks(paths.len().div_ceil(AT_ONCE).max(1)) {
        let (client, part) = (client.clone(), part.to_vec());
        readers.push(tokio::spawn(async move {
            let mut values = Vec::with_capacity(part.len());
            for path in part {
                let response = client.call("GET", &format!("secret/data/{path}"), None).await?;
                values.push(match response.status {
                    404 => None,
                    _ => Some(response.ok()?.data()["data"].take()),
                });
            }
            Ok::<_, Error>(values)
        }));
    }
    let mut values = Vec::with_capacity(paths.len());
    for reader in readers {
        values.extend(reader.await.map_err(|error| Error::Broken(error.to_string()))??);
    }
    Ok(values)
}

fn value_of(path: &str) -> String {
    format!("value of {path}")
}

/// Tasks that write secrets to a cluster continuously.
pub struct Load {
    stop: Arc<AtomicBool>,
    history: Arc<Mutex<History>>,
    begun: Instant,
    tasks: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts tasks that write continuously, each write through the next client.
    /// Every write has its own key, so that a lost response can be distinguished from a lost write.
    /// A writer waits for `pause` after each write.
    pub fn start(clients: &[Client], writers: usize, pause: Duration) -> Self {
        Self::spawn(clients, writers, pause, true)
    }

    /// Starts tasks that write continuously and change their client only after a failed write.
    /// They behave like applications behind a load balancer.
    pub fn start_with_failover(clients: &[Client], writers: usize, pause: Duration) -> Self {
        Self::spawn(clients, writers, pause, false)
    }

    fn spawn(clients: &[Client], writers: usize, pause: Duration, in_turn: bool) -> Self {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let load = STARTED.fetch_add(1, Ordering::Relaxed);
        let stop = Arc::new(AtomicBool::new(false));
        let history = Arc::new(Mutex::new(History::default()));
        let begun = Instant::now();
        let tasks = (0..writers).map(|writer| {
            let (clients, stop, history) = (clients.to_vec(), stop.clone(), history.clone());
            tokio::spawn(async move {
                let mut at = writer;
                for n in 0..MOST_WRITES {
                    if stop.load(Ordering::Acquire) {
                        return;
                    }
                    let (client, path) = (&clients[at % clients.len()], format!("load/{load}/w{writer}/{n}"));
                    let ended = write(client, &path, begun, &history).await;
                    at += usize::from(in_turn || ended != WriteOutcome::Acknowledged);
                    tokio::time::sleep(pause).await;
                }
            })
        });
        let tasks = tasks.collect();
        Self { stop, history, begun, tasks }
    }

    /// Returns the time since the start of the load.
    pub fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    /// Returns the number of acknowledged writes so far.
    pub fn acknowledged(&self) -> usize {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).count(WriteOutcome::Acknowledged)
    }

    /// Waits for `more` acknowledged writes, however slowly they come.
    ///
    /// # Errors
    /// [`Error::Deadline`] if no write is acknowledged for a minute.
    pub async fn wait_for_writes(&self, more: usize) -> Result<()> {
        let due = self.acknowledged() + more;
        crate::wait::for_count("more acknowledged writes", due, Duration::from_secs(60), || {
            self.acknowledged()
        })
        .await
    }

    /// Returns the writes so far.
    pub fn history(&self) -> History {
        self.history.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns when the last write that was acknowledged, or that failed, has ended.
    pub fn last_write(&self, acknowledged: bool) -> Option<Duration> {
        let history = self.history.lock().unwrap_or_else(PoisonError::into_inner);
        let wanted = |sample: &&Sample| (sample.outcome == WriteOutcome::Acknowledged) == acknowledged;
        history.samples.iter().rfind(wanted).map(|sample| sample.ended_at)
    }

    /// Tells the writers to start no more writes.
    pub fn request_stop(&self) {
        self.stop.store(true, Ordering::Release);
    }

    /// Returns whether all writers have ended.
    pub fn is_finished(&self) -> bool {
        self.tasks.iter().all(JoinHandle::is_finished)
    }

    /// Stops the writers, waits for their last responses, and returns all writes.
    pub async fn stop(mut self) -> History {
        self.request_stop();
        for task in self.tasks.drain(..) {
            // A writer that panicked has nothing more to report.
            drop(task.await);
        }
        self.history()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

async fn write(client: &Client, path: &str, begun: Instant, history: &Mutex<History>) -> WriteOutcome {
    let sent = Instant::now();
    let body = json!({ "data": { "value": value_of(path) } });
    let result = client.call("POST", &format!("secret/data/{path}"), Some(&body)).await.and_then(|r| r.ok());
    let ended = match &result {
        Ok(_) => WriteOutcome::Acknowledged,
        Err(error) if error.outcome_unknown() => WriteOutcome::Unknown,
        Err(_) => WriteOutcome::Refused,
    };
    let mut history = history.lock().unwrap_or_else(PoisonError::into_inner);
    if let Err(error @ Error::Status { .. }) = result {
        history.refusals.push(error.to_string());
    }
    history.samples.push(Sample { ended_at: begun.elapsed(), took: sent.elapsed(), outcome: ended });
    history.ends.insert(path.into(), SystemTime::now());
    history.writes.insert(path.into(), ended);
    ended
}
