//! Scheduled snapshots (`sys/storage/raft/snapshot-auto`), which the leader takes.
//!
//! The replicated state contains the start time of the latest snapshot of each schedule, so a new
//! leader continues where the previous leader stopped. If a leader crashes before it has written
//! the result, the snapshot is taken again.

use std::{
    collections::HashMap,
    os::unix::fs::MetadataExt as _,
    path::{Component, Path},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use keystead_raft::Consensus as _;
use tokio::{sync::watch, task::JoinHandle};

use super::{FrozenSnapshot, store::SnapshotStore};
use crate::{
    backup::{self, BackupError, Contents, KeyRecords},
    core::{
        Core,
        node::Node as _,
        sys::cluster::snapshot_auto::{Schedule, ScheduleStatus, Target},
    },
    logical::ApiError,
    node::{VaultKeys, VaultNode, sleep_while_running},
};

/// Time between two checks of the schedules.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time that a scheduled snapshot waits for other snapshots in progress.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(600);

/// Scheduled snapshots in progress.
/// Each has its own task, so that a directory or bucket that does not respond does not block the
/// others. Dropping this value aborts them.
#[derive(Default)]
pub(in crate::node) struct SnapshotsInProgress(HashMap<String, Task>);

/// A snapshot in progress. Dropping this value aborts it.
struct Task {
    task: JoinHandle<()>,
    schedule: Schedule,
    started: Instant,
}

impl Drop for Task {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl SnapshotsInProgress {
    /// Removes completed tasks.
    /// Call this before reading their results, or a snapshot may be taken twice.
    fn remove_completed(&mut self) {
        self.0.retain(|_, taken| !taken.task.is_finished());
    }

    /// Aborts the snapshots of schedules that were removed or changed.
    fn abort_changed(&mut self, schedules: &[(String, Schedule, ScheduleStatus)]) {
        self.0.retain(|name, taken| {
            schedules.iter().any(|(known, schedule, _)| known == name && *schedule == taken.schedule)
        });
    }

    /// Starts a snapshot, unless the previous one of this schedule is still in progress.
    fn start(&mut self, name: &str, schedule: &Schedule, task: impl Future<Output = ()> + Send + 'static) {
        self.0.entry(name.to_owned()).or_insert_with(|| Task {
            task: tokio::spawn(task),
            schedule: schedule.clone(),
            started: Instant::now(),
        });
    }

    /// Returns how long the snapshot of a schedule has been in progress.
    fn since(&self, name: &str) -> Duration {
        self.0.get(name).map_or(Duration::ZERO, |taken| taken.started.elapsed())
    }
}

/// Summary of all snapshot schedules, for `sys/health` and `status`.
#[derive(Default, Clone)]
pub(in crate::node) struct AutoSnapshotSummary {
    /// Warnings about schedules whose snapshots fail.
    pub warnings: Vec<String>,
    /// When the latest snapshot was stored, in milliseconds since the Unix epoch.
    pub succeeded_ms: Option<u64>,
    /// Names of the schedules, for the labels of the metrics.
    names: Vec<String>,
}

fn set_metrics(schedule: &str, succeeded_s: f64, consecutive_errors: f64) {
    let name = || schedule.to_owned();
    metrics::gauge!("keystead_snapshot_auto_last_success_time_seconds", "name" => name()).set(succeeded_s);
    metrics::gauge!("keystead_snapshot_auto_consecutive_errors", "name" => name()).set(consecutive_errors);
}

/// Background task that starts scheduled snapshots when they are due, until the node stops.
pub(in crate::node) async fn run_schedules(node: Weak<VaultNode>, mut stopping: watch::Receiver<bool>) {
    let mut in_progress = SnapshotsInProgress::default();
    loop {
        if !sleep_while_running(&mut stopping, CHECK_INTERVAL).await {
            return;
        }
        let Some(node) = node.upgrade() else { return };
        node.start_due_snapshots(&mut in_progress);
    }
}

impl VaultNode {
    /// Starts the scheduled snapshots that are due, on the leader.
    /// Updates the summary on every unsealed node.
    pub(in crate::node) fn start_due_snapshots(self: Arc<Self>, in_progress: &mut SnapshotsInProgress) {
        let core = self.core().filter(|_| self.keys.is_unsealed());
        let (Some(core), Some(replica)) = (core, self.replica()) else {
            // Snapshots in progress use keys, and their results could not be written.
            *in_progress = SnapshotsInProgress::default();
            self.set_snapshot_summary(AutoSnapshotSummary::default());
            return;
        };
        let leads = self.leads();
        in_progress.remove_completed();
        let schedules = match core.snapshot_schedules() {
            Ok(schedules) => schedules,
            Err(error) => {
                tracing::debug!(%error, "the schedules of snapshots cannot be read");
                return;
            }
        };
        in_progress.abort_changed(&schedules);
        let mut scheduled = AutoSnapshotSummary::default();
        let now_ms = replica.cluster_time_ms();
        for (name, schedule, status) in schedules {
            scheduled.succeeded_ms =
                scheduled.succeeded_ms.max(Some(status.succeeded_ms).filter(|ms| *ms > 0));
            let stuck = in_progress.since(&name).as_secs() > 2 * schedule.interval_s;
            if stuck || schedule.is_overdue(&status, now_ms) {
                scheduled.warnings.push(format!(
                    "scheduled snapshots {name:?} have not succeeded for more than twice their interval: {}",
                    if stuck { "the latest one is still being stored" } else { &status.error }
                ));
            }
            if status.consecutive_errors == 0 && !status.error.is_empty() {
                scheduled.warnings.push(format!("the latest scheduled snapshot {name:?}: {}", status.error));
            }
            let seconds = status.succeeded_ms as f64 / 1000.0;
            set_metrics(&name, seconds, status.consecutive_errors as f64);
            scheduled.names.push(name.clone());
            if leads && schedule.next_ms(&status) <= now_ms {
                let (node, core, name_of, of) = (self.clone(), core.clone(), name.clone(), schedule.clone());
                in_progress.start(&name, &schedule, async move {
                    node.run_scheduled(&core, &name_of, &of, status).await;
                });
            }
        }
        self.set_snapshot_summary(scheduled);
    }

    /// Replaces the summary of the snapshot schedules.
    /// The metrics of a deleted schedule become NaN, so that they cause no alert.
    fn set_snapshot_summary(&self, summary: AutoSnapshotSummary) {
        let before = std::mem::replace(&mut *self.snapshot.summary.lock(), summary.clone());
        for name in before.names.iter().filter(|name| !summary.names.contains(name)) {
            set_metrics(name, f64::NAN, f64::NAN);
        }
    }

    async fn run_scheduled(&self, core: &Core, name: &str, schedule: &Schedule, before: ScheduleStatus) {
        let now = || self.replica().map_or(0, |replica| replica.cluster_time_ms());
        let started_ms = now();
        let taken = self.take_and_store(name, schedule).await;
        let mut status = ScheduleStatus { started_ms, ended_ms: now(), ..before };
        match taken {
            Ok(Stored { url, index, tested, troubles }) => {
                tracing::info!(name, url, index, tested, "a scheduled snapshot was stored");
                if !troubles.is_empty() {
                    tracing::warn!(name, troubles, "a scheduled snapshot was stored, but with problems");
                }
                status.consecutive_errors = 0;
                status.succeeded_ms = status.ended_ms;
                (status.url, status.index, status.tested, status.error) = (url, index, tested, troubles);
            }
            Err(error) => {
                tracing::warn!(name, error, "a scheduled snapshot failed; trying again");
                metrics::counter!("keystead_snapshot_auto_failures_total").increment(1);
                status.consecutive_errors += 1;
                status.error = error;
            }
        }
        if let Err(error) = core.save_snapshot_status(name, &status).await {
            tracing::warn!(name, %error, "the result of a scheduled snapshot cannot be written");
        }
    }

    fn leads(&self) -> bool {
        self.replica().is_some_and(|replica| replica.leadership().borrow().is_self)
    }

    /// Returns the number of bytes that a snapshot may use in a directory.
    /// On the disk of the data directory, some space stays reserved.
    pub(in crate::node) fn free_space_in(&self, dir: &Path) -> Result<u64, String> {
        let disk = |dir: &Path| std::fs::metadata(dir).map(|found| found.dev()).map_err(|e| e.to_string());
        if disk(dir)? != disk(self.settings.dir.path())? {
            return Ok(u64::MAX);
        }
        self.upload_directory().map(|(_, room)| room).map_err(|error| error.to_string())
    }

    /// Takes a snapshot. Waits for other snapshots, because a node sends one at a time.
    pub(in crate::node) async fn take_snapshot_when_free(&self) -> Result<FrozenSnapshot, ApiError> {
        let deadline = Instant::now() + SNAPSHOT_WAIT;
        loop {
            match self.take_snapshot().await {
                // After a loss of leadership, the next leader takes the snapshot.
                Err(ApiError::Busy(_)) if Instant::now() < deadline && self.leads() => {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
                taken => return taken,
            }
        }
    }

    async fn take_and_store(&self, name: &str, schedule: &Schedule) -> Result<Stored, String> {
        if matches!(schedule.target, Target::Local { .. }) {
            self.check_directory(Path::new(&schedule.path_prefix))?;
        }
        let store = SnapshotStore::open(name, schedule)?;
        let taken = self.take_snapshot_when_free().await.map_err(|error| error.to_string())?;
        let keys = Arc::clone(&taken.keys);
        let (meta, archive) = taken.send();
        let file = store.file(meta.keystead.created_ms);
        let node = self.arc();
        store.put(&file, archive, move |dir| node.free_space_in(dir)).await?;
        let tested = match schedule.test_restore {
            true => self.verify_stored(&store, &file, keys).await.map(|()| true),
            false => Ok(false),
        };
        let mut troubles = Vec::new();
        let tested = match tested {
            Ok(tested) => tested,
            Err(VerifyError::Damaged(why)) => {
                // The attempt is repeated soon, so damaged snapshots must not accumulate.
                if let Err(error) = store.remove(&file).await {
                    tracing::warn!(file, error, "a stored snapshot that failed its test cannot be removed");
                }
                return Err(format!("the stored snapshot is damaged: {why}"));
            }
            // The snapshot may be good, and the only one.
            Err(VerifyError::NotRun(why)) => {
                troubles.push(format!("the snapshot was stored, but it could not be verified: {why}"));
                false
            }
        };
        // This is no failure, because a new attempt would store another snapshot.
        match store.remove_old(&meta.keystead).await {
            Ok(others) if others.is_empty() => {}
            Ok(others) => troubles.push(format!(
                "the snapshot was stored beside {} that are not from this cluster, such as {}. They are never deleted: move them away, or choose another path_prefix",
                others.len(),
                store.url(&others[0])
            )),
            Err(error) => {
                troubles.push(format!("the snapshot was stored, but older ones cannot be removed: {error}"));
            }
        }
        Ok(Stored { url: store.url(&file), index: meta.index, tested, troubles: troubles.join("; ") })
    }

    /// Verifies a stored snapshot: reads it again, and decrypts every record with `keys`.
    /// These are the keys of the time when the snapshot was created.
    pub(in crate::node) async fn verify_stored(
        &self,
        store: &SnapshotStore,
        file: &str,
        keys: Arc<VaultKeys>,
    ) -> Result<(), VerifyError> {
        let not_run = |why: &dyn std::fmt::Display| VerifyError::NotRun(why.to_string());
        let copy = format!("spool-test-{:016x}", keystead_raft::random_raft_id());
        let place = self.settings.dir.snapshots_dir();
        let copy = place.join(copy);
        let room = || self.free_space_in(&place);
        let fetched = store.fetch(file, copy, room).await.map_err(|why| not_run(&why))?;
        let tested = tokio::task::spawn_blocking(move || {
            let open = || std::fs::File::open(fetched.path()).map_err(BackupError::Io);
            let mut records = KeyRecords::default();
            let backup = backup::read(open()?, |item| {
                records.collect(&item);
                Ok(())
            })?;
            let barrier = records.open(&backup, keys.root())?;
            let mut contents = Contents::default();
            backup::read_verified(open()?, |item| backup::check_item(&barrier, &item, &mut contents))?;
            Ok::<_, BackupError>(contents)
        });
        let contents = tested.await.map_err(|e| not_run(&e))?.map_err(|error| match error {
            BackupError::Io(_) => not_run(&error),
            _ => VerifyError::Damaged(error.to_string()),
        })?;
        tracing::debug!(records = contents.records(), "a stored snapshot was verified");
        Ok(())
    }

    /// Checks that a schedule may store snapshots in `directory`: at or below `snapshot_directory`.
    /// Otherwise a token could write to other paths.
    pub(in crate::node) fn check_directory(&self, directory: &Path) -> Result<(), String> {
        let Some(allowed) = &self.settings.snapshot_directory else {
            return Err("this node stores no snapshots on its disk: set snapshot_directory in its storage \"raft\" block, or use aws-s3".to_owned());
        };
        let plain =
            directory.components().all(|part| matches!(part, Component::Normal(_) | Component::RootDir));
        if !plain || !directory.starts_with(allowed) {
            return Err(format!(
                "path_prefix must be {} or below it (snapshot_directory)",
                allowed.display()
            ));
        }
        Ok(())
    }
}

/// Result of a scheduled snapshot that was stored.
struct Stored {
    url: String,
    index: u64,
    /// Whether the stored snapshot was verified.
    tested: bool,
    /// Problems that occurred although the snapshot was stored.
    troubles: String,
}

/// Why a stored snapshot could not be verified.
#[derive(Debug)]
pub(in crate::node) enum VerifyError {
    /// The snapshot is damaged.
    Damaged(String),
    /// The verification could not run.
    NotRun(String),
}
