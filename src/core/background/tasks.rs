//! Runs the scheduled tasks of engines on the leader. [`crate::state::tasks`] stores them.
//!
//! Each run is a tokio task of its own, so a slow or failing one delays no other. Its transaction
//! also removes it from the schedule. So its writes take effect exactly once, even if two leaders
//! run it. A task that fails is scheduled again, later after each failure.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use keystead_raft::{Consensus, ProposeError, ProposeOutcome};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{Progress, catch_panic, into_entry, report};
use crate::{
    barrier::MountId,
    core::{Core, pipeline::leader::lagging_standby_site, registry},
    framework::MountView,
    lease::secret::{self, SecretLease},
    logical::ApiError,
    state::{
        Transaction, external_changes,
        tasks::{self, Task, TaskId},
    },
};

/// Maximum number of tasks of one mount that run at a time, besides those in queues.
const MAX_PER_MOUNT: usize = 64;
/// Maximum number of tasks of one queue that run at a time.
const MAX_PER_QUEUE: usize = 16;
/// Maximum number of tasks of all mounts that run at a time.
const MAX_RUNNING: usize = 1_024;
/// Maximum number of tasks that one search of a queue returns. Each search passes over the deleted
/// records of completed tasks, so searches must be rare.
const BATCH: usize = 512;
/// Maximum number of times that one run starts again, after a preparation or a conflict.
const MAX_ATTEMPTS: usize = 10;
/// Time for which a step waits for the tasks that it has started. Slower ones go on without it.
const STEP_WAIT: Duration = Duration::from_millis(100);
/// Delay after the first failure in seconds. It doubles with each further one.
const FIRST_RETRY_S: u64 = 5;
/// Maximum delay after a failure in seconds.
const MAX_RETRY_S: u64 = 3_600;
/// The same for a task with a queue, such as the revocation of a secret.
const MAX_QUEUED_RETRY_S: u64 = 300;

/// A queue of a mount. `None` stands for the tasks without a queue.
type Queue = (MountId, Option<String>);

/// The tasks that run on this node, or wait for their turn.
pub(in crate::core) struct RunningTasks {
    ids: Mutex<HashSet<(MountId, TaskId)>>,
    /// The turns of each queue. Every [`Run`] of the queue has a reference.
    queues: Mutex<HashMap<Queue, Weak<Semaphore>>>,
    turns: Semaphore,
}

impl Default for RunningTasks {
    fn default() -> Self {
        Self { ids: Mutex::default(), queues: Mutex::default(), turns: Semaphore::new(MAX_RUNNING) }
    }
}

impl RunningTasks {
    /// Returns the turns of a queue, unless there are tasks for all of them.
    fn free_turns(&self, queue: &Queue) -> Option<Arc<Semaphore>> {
        let max = if queue.1.is_some() { MAX_PER_QUEUE } else { MAX_PER_MOUNT };
        let mut queues = self.queues.lock();
        queues.retain(|_, turns| turns.strong_count() > 0);
        let known = queues.entry(queue.clone()).or_default();
        if known.strong_count() >= max {
            return None;
        }
        let turns = known.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(max)));
        *known = Arc::downgrade(&turns);
        Some(turns)
    }
}

/// A due task, with the turns of its queue.
struct Run {
    mount: MountId,
    id: TaskId,
    turns: Arc<Semaphore>,
}

impl Core {
    /// Starts the due tasks of all enabled mounts.
    pub(crate) async fn task_step(self: &Arc<Self>) -> Result<Progress, ApiError> {
        let runs =
            self.due_tasks()?.into_iter().map(|run| self.runtime.spawn(Arc::clone(self).run_in_turn(run)));
        Ok(match tokio::time::timeout(STEP_WAIT, join_all(runs)).await {
            Ok(ended) if !ended.iter().any(|run| matches!(run, Ok(Ok(Progress::More)))) => Progress::Done,
            _ => Progress::More,
        })
    }

    async fn run_in_turn(self: Arc<Self>, Run { mount, id, turns }: Run) -> Result<Progress, ApiError> {
        let result = {
            let _turns = (turns.acquire().await, self.running_tasks.turns.acquire().await);
            match catch_panic(Box::pin(self.run_task(mount, &id))).await {
                Err(error) => Box::pin(self.postpone_task(mount, &id, &error)).await,
                result => result,
            }
        };
        self.running_tasks.ids.lock().remove(&(mount, id));
        if result == Ok(Progress::More) && turns.available_permits() > 0 {
            // The queue has room for more tasks.
            tasks::wake();
        }
        // For example, the record of the task is damaged.
        result.inspect_err(|error| report("tasks", error))
    }

    /// Returns due tasks that do not run yet, and marks them as running.
    fn due_tasks(&self) -> Result<Vec<Run>, ApiError> {
        let (unsealed, replica) = self.open()?;
        let is_disk_full = replica.disk_shortage().is_some_and(|shortage| !shortage.accepts_deletes);
        // The tasks in the copy of a real vault would revoke its secrets and change its passwords.
        if !replica.leadership().borrow().is_self || is_disk_full || self.settings.in_drill {
            return Ok(Vec::new());
        }
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let may_change_others = external_changes::are_enabled(&mut txn)?;
        let mut due = Vec::new();
        for mount in &self.mounts.table(&unsealed.barrier, &mut txn)?.mounts {
            // An error is in the log, and must not stop the other mounts.
            let mut names = tasks::queues(mount.id, &txn).unwrap_or_default();
            names.retain(|name| may_change_others || !tasks::is_external(name));
            for queue in names.into_iter().map(Some).chain([None]).map(|name| (mount.id, name)) {
                let Some(turns) = self.running_tasks.free_turns(&queue) else { continue };
                let ids = tasks::due(mount.id, queue.1.as_deref(), BATCH, &txn).unwrap_or_default();
                due.extend(ids.into_iter().map(|id| Run { mount: mount.id, id, turns: turns.clone() }));
            }
        }
        let mut running = self.running_tasks.ids.lock();
        due.retain(|run| running.insert((run.mount, run.id.clone())));
        Ok(due)
    }

    /// Runs a task and commits its writes. An error is a failure of the task itself.
    ///
    /// [`Progress::Done`] means that nothing was committed. A later step finds the task if it is
    /// still due.
    async fn run_task(&self, mount: MountId, id: &TaskId) -> Result<Progress, ApiError> {
        let mut prepared = None;
        let mut is_lease = false;
        for _ in 0..MAX_ATTEMPTS {
            let Ok((unsealed, replica)) = self.open() else { return Ok(Progress::Done) };
            // The task may have waited long for its turn.
            if !replica.leadership().borrow().is_self {
                return Ok(Progress::Done);
            }
            let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
            txn.set_prepared(prepared.clone())?;
            let table = self.mounts.table(&unsealed.barrier, &mut txn)?;
            let mount = table.mounts.iter().find(|entry| entry.id == mount);
            let Some(mount) = mount else { return Ok(Progress::Done) };
            let task = Task::take(mount.id, id, &mut txn)?.filter(|task| task.is_due(txn.now_ms()));
            let Some(mut task) = task else { return Ok(Progress::Done) };
            let engine = registry::engine(mount);
            let engine = engine.ok_or_else(|| ApiError::invalid("this release does not have the engine"))?;
            if engine.destructive_tasks().iter().any(|(kind, _)| task.name[0] == *kind)
                && let Some(at_ms) = task.restarted_wait_ms(mount.id, &mut txn)?
                && at_ms > txn.now_ms()
            {
                task.due_s = at_ms.div_ceil(1_000);
                task.schedule(mount.id, &mut txn)?;
                return Ok(self.commit_task(&*replica, txn).await?.unwrap_or(Progress::More));
            }
            let name: Vec<&str> = task.name.iter().map(String::as_str).collect();
            is_lease = name[0] == secret::TASK;
            let result = match name[..] {
                [secret::TASK, key] => self.run_lease_task(key, engine, mount, &unsealed, &mut txn),
                _ => engine.run_task(
                    &name,
                    &mut MountView::new(mount, &unsealed, &mut txn)
                        .for_engine(engine, &self.settings.key_hsms),
                ),
            };
            if txn.is_first_step() {
                // The task stays due until its last step, also for the next leader.
                task.schedule(mount.id, &mut txn)?;
                let call = txn.take_call();
                let has_new_key = txn.has_new_key;
                let committed = self.commit_task(&*replica, txn).await?;
                if has_new_key && committed == Some(Progress::More) {
                    lagging_standby_site(&*replica).await;
                }
                drop((unsealed, replica));
                match (committed, call) {
                    (Some(Progress::Done), _) => return Ok(Progress::Done),
                    (Some(Progress::More), Some(call)) => prepared = Some(Arc::new(call.run("").await?)),
                    _ => {}
                }
                continue;
            }
            if let Some(preparation) = txn.take_preparation() {
                // Slow work must not keep the keys of a sealed node in memory.
                drop((txn, unsealed, replica));
                prepared = Some(Arc::new(preparation.run("").await?));
                continue;
            }
            result?;
            if let Some(shortage) = replica.disk_shortage().filter(|_| !txn.is_deletion()) {
                return Err(ApiError::DiskFull(shortage.to_string()));
            }
            if let Some(progress) = self.commit_task(&*replica, txn).await? {
                if progress == Progress::More {
                    metrics::counter!("keystead_tasks_completed_total", "engine" => mount.engine.clone())
                        .increment(1);
                    tracing::debug!(mount = mount.path, task = name.join("/"), "a scheduled task has run");
                }
                return Ok(progress);
            }
        }
        if is_lease {
            // Many revocations may change one record of their engine. That is no failure.
            return Ok(Progress::More);
        }
        Err(ApiError::Busy("the records of the task keep changing".to_owned()))
    }

    /// Schedules a failed task again. The delay is stored, so it also holds for the next leader.
    async fn postpone_task(
        &self,
        mount: MountId,
        id: &TaskId,
        error: &ApiError,
    ) -> Result<Progress, ApiError> {
        let (unsealed, replica) = self.open()?;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let table = self.mounts.table(&unsealed.barrier, &mut txn)?;
        let Some(mount) = table.mounts.iter().find(|entry| entry.id == mount) else {
            return Ok(Progress::Done);
        };
        // A request may have cancelled the task meanwhile, or given it another time.
        let task = Task::take(mount.id, id, &mut txn)?.filter(|task| task.is_due(txn.now_ms()));
        let Some(mut task) = task else { return Ok(Progress::Done) };
        if *error == external_changes::refusal() {
            // The level of a recovered copy rises a moment after its start.
            if external_changes::check_feature_level(txn.feature_level()).is_err() {
                return Ok(Progress::Done);
            }
            task.wait_for_external_changes();
            task.schedule(mount.id, &mut txn)?;
            return Ok(self.commit_task(&*replica, txn).await?.unwrap_or(Progress::More));
        }
        let mut name = task.name.join("/");
        if let [kind, key] = &task.name[..]
            && kind == secret::TASK
            && let Some(mut lease) = SecretLease::load(key, &mut txn)?
        {
            lease.record_failure(error, &mut txn)?;
            name = format!("revoke {}", lease.id);
        }
        let max_s = if task.queue.is_some() { MAX_QUEUED_RETRY_S } else { MAX_RETRY_S };
        let retry_in_s = FIRST_RETRY_S.saturating_mul(2_u64.saturating_pow(task.failures)).min(max_s);
        task.failures = task.failures.saturating_add(1);
        task.due_s = txn.now_ms() / 1_000 + retry_in_s;
        task.schedule(mount.id, &mut txn)?;
        metrics::counter!("keystead_tasks_failed_total", "engine" => mount.engine.clone()).increment(1);
        tracing::warn!(
            mount = mount.path,
            task = name,
            failures = task.failures,
            retry_in_s,
            %error,
            "a scheduled task failed and will run again"
        );
        Ok(self.commit_task(&*replica, txn).await?.unwrap_or(Progress::More))
    }

    /// Commits the transaction of a task. `None` if a record that it has read has changed.
    async fn commit_task(
        &self,
        replica: &dyn Consensus,
        mut txn: Transaction,
    ) -> Result<Option<Progress>, ApiError> {
        let report = txn.take_reports();
        match self.propose_locked(replica, into_entry(txn)?).await {
            Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => {
                report();
                Ok(Some(Progress::More))
            }
            Ok(ProposeOutcome::Conflict { .. }) => Ok(None),
            Err(error @ (ProposeError::TooLarge { .. } | ProposeError::TooManyOperations { .. })) => {
                Err(ApiError::TooLarge(error.to_string()))
            }
            // This node cannot commit now, which is no failure of the task.
            Err(_) => Ok(Some(Progress::Done)),
        }
    }
}
