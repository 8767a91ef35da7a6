//! The stored schedule of a mount's tasks. The leader runs them: see `core::background`.
//!
//! A task has two records below its mount. So it moves with the mount, waits while the mount is
//! disabled, and is deleted with it.
//!
//! - `/tasks/<id>`: the [`Task`]. The id is a hash of its name.
//! - `/due/<3 days>/<9 minutes>/<second>/<id>`: an empty entry of the index by time. A task
//!   with a queue has it below `/due/queues/<hash of the queue>` instead.
//!
//! Storage does not sort names by their plaintext, so the index is a tree of small folders. A search
//! for due tasks reads no task that is due later. The two top folders have a slash in their names, so
//! no request path can reach them.

use std::sync::LazyLock;

use bincode::{Decode, Encode};
use tokio::sync::watch;

use super::{Transaction, restores};
use crate::{
    barrier::MountId,
    logical::{
        ApiError,
        record::{Record, kind, record},
    },
};

pub(super) const TASKS: &str = "/tasks";
const DUE: &str = "/due";
const QUEUES: &str = "queues";
/// The start of the name of a queue that runs only while external changes are enabled, and of its folder.
const EXTERNAL: &str = "external:";
/// The folders of the index are named by the time in seconds, shifted right by these bits.
const SHIFTS: [u32; 3] = [18, 9, 0];
/// Waiting period after a restore for a destructive task that had none: 30 days, in milliseconds.
const WAIT_AFTER_RESTORE_MS: u64 = 30 * 86_400_000;

static WAKE: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

/// Makes the background work take its next step now.
pub fn wake() {
    WAKE.send_replace(());
}

/// Returns a channel that changes with each call of [`wake`].
pub fn wake_calls() -> watch::Receiver<()> {
    WAKE.subscribe()
}

/// A scheduled task of a mount.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub struct Task {
    /// The name that the engine has chosen, such as `["rotate", "my-key"]`.
    pub name: Vec<String>,
    /// Cluster time from which the task runs, in seconds since the Unix epoch.
    pub due_s: u64,
    /// Number of failed runs since it was scheduled.
    pub failures: u32,
    /// Cluster time at which it was scheduled, in milliseconds.
    scheduled_ms: u64,
    /// Time from then until its first run, in milliseconds.
    wait_ms: u64,
    /// The name of its queue. It waits only for the tasks of the same mount and queue.
    pub queue: Option<String>,
}

/// A [`Task`] without a queue.
#[derive(Encode, Decode)]
pub struct TaskV2 {
    name: Vec<String>,
    due_s: u64,
    failures: u32,
    scheduled_ms: u64,
    wait_ms: u64,
}

/// A [`Task`] without its waiting period.
#[derive(Encode, Decode)]
pub struct TaskV1 {
    name: Vec<String>,
    due_s: u64,
    failures: u32,
}
record!(TaskV1);

impl Record for Task {
    type Previous = TaskV2;
    const FEATURE_LEVEL: u32 = 5;

    fn upgrade(TaskV2 { name, due_s, failures, scheduled_ms, wait_ms }: TaskV2) -> Self {
        Self { name, due_s, failures, scheduled_ms, wait_ms, queue: None }
    }

    fn downgrade(&self) -> Option<TaskV2> {
        let Self { due_s, failures, scheduled_ms, wait_ms, .. } = *self;
        self.queue.is_none().then(|| TaskV2 {
            name: self.name.clone(),
            due_s,
            failures,
            scheduled_ms,
            wait_ms,
        })
    }
}

impl Record for TaskV2 {
    type Previous = TaskV1;
    const FEATURE_LEVEL: u32 = 0;

    fn upgrade(TaskV1 { name, due_s, failures }: TaskV1) -> Self {
        Self { name, due_s, failures, scheduled_ms: 0, wait_ms: 0 }
    }
}

/// Identifies a task within its mount.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct TaskId(String);

impl TaskId {
    /// Returns the id of the task with this name.
    pub fn of(name: &[impl AsRef<str>]) -> Self {
        let mut hash = blake3::Hasher::new();
        for part in name.iter().map(AsRef::as_ref) {
            hash.update(&(part.len() as u64).to_be_bytes()).update(part.as_bytes());
        }
        Self(hex::encode(&hash.finalize().as_bytes()[..16]))
    }
}

impl Task {
    /// Creates a task that does not run before `at_ms`. Both times are milliseconds of cluster time.
    pub fn new(at_ms: u64, name: Vec<String>, now_ms: u64) -> Self {
        let wait_ms = at_ms.saturating_sub(now_ms);
        Self { name, due_s: at_ms.div_ceil(1_000), failures: 0, scheduled_ms: now_ms, wait_ms, queue: None }
    }

    /// Reads a task. `None` if it is not scheduled.
    pub fn load(mount: MountId, id: &TaskId, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        txn.get(mount, &[TASKS, &id.0], Self::KIND)?.map(|bytes| Self::from_bytes(&bytes)).transpose()
    }

    /// Returns the end of the waiting period that a restore has started again, in milliseconds.
    ///
    /// `None` if the task was scheduled after the latest restore. It applies to destructive tasks.
    pub fn restarted_wait_ms(&self, mount: MountId, txn: &mut Transaction) -> Result<Option<u64>, ApiError> {
        let restored_ms = restores::latest_of_mount_ms(mount, txn)?;
        let wait_ms = if self.wait_ms == 0 { WAIT_AFTER_RESTORE_MS } else { self.wait_ms };
        Ok((self.scheduled_ms < restored_ms).then(|| restored_ms.saturating_add(wait_ms)))
    }

    /// Stores the task. It replaces a task of the same name.
    pub fn schedule(&self, mount: MountId, txn: &mut Transaction) -> Result<(), ApiError> {
        let id = TaskId::of(&self.name);
        Self::take(mount, &id, txn)?;
        self.with_index_path(&id, |path| txn.put(mount, path, kind::ENGINE, Vec::new()))?;
        txn.put(mount, &[TASKS, &id.0], Self::KIND, self.to_bytes(txn.feature_level())?)
    }

    /// Removes a task from the schedule and returns it. `None` if it is not scheduled.
    pub fn take(mount: MountId, id: &TaskId, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        let Some(task) = Self::load(mount, id, txn)? else { return Ok(None) };
        task.with_index_path(id, |path| txn.delete(mount, path))?;
        txn.delete(mount, &[TASKS, &id.0])?;
        Ok(Some(task))
    }

    /// Whether the task may run at the cluster time `now_ms`.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.due_s <= now_ms / 1_000
    }

    /// Moves the task to a queue that is not searched while external changes are disabled.
    pub fn wait_for_external_changes(&mut self) {
        let queue = self.queue.get_or_insert_default();
        if !is_external(queue) {
            queue.insert_str(0, EXTERNAL);
        }
    }

    fn with_index_path<T>(&self, id: &TaskId, work: impl FnOnce(&[&str]) -> T) -> T {
        let [a, b, c] = SHIFTS.map(|shift| (self.due_s >> shift).to_string());
        match &self.queue {
            Some(queue) => {
                let prefix = if is_external(queue) { EXTERNAL } else { "" };
                work(&[DUE, QUEUES, &format!("{prefix}{}", TaskId::of(&[queue]).0), &a, &b, &c, &id.0])
            }
            None => work(&[DUE, &a, &b, &c, &id.0]),
        }
    }
}

/// Returns all tasks of a mount, in no order. Tasks that are added meanwhile may be missing.
pub fn all(mount: MountId, txn: &mut Transaction) -> Result<Vec<Task>, ApiError> {
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        for entry in txn.more_names(mount, &[TASKS], &mut after, 1_000)? {
            if entry.name != restores::MOUNT_PATH[1] {
                found.extend(Task::load(mount, &TaskId(entry.name), txn)?);
            }
        }
        if after.is_none() {
            return Ok(found);
        }
    }
}

/// Returns the queues of a mount that have tasks. The transaction does not depend on them.
pub fn queues(mount: MountId, txn: &Transaction) -> Result<Vec<String>, ApiError> {
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        found.extend(
            txn.more_names(mount, &[DUE, QUEUES], &mut after, 1_000)?.into_iter().map(|queue| queue.name),
        );
        if after.is_none() {
            return Ok(found);
        }
    }
}

/// Whether the tasks of one of the [`queues`] wait while external changes are disabled.
pub fn is_external(queue: &str) -> bool {
    queue.starts_with(EXTERNAL)
}

/// Returns the oldest due tasks of a queue, or those without one. The transaction does not depend on them.
pub fn due(
    mount: MountId,
    queue: Option<&str>,
    limit: usize,
    txn: &Transaction,
) -> Result<Vec<TaskId>, ApiError> {
    let folder = queue.map_or(vec![DUE], |queue| vec![DUE, QUEUES, queue]);
    let mut found = Vec::new();
    find_due(mount, &folder, &SHIFTS, limit, &mut found, txn)?;
    Ok(found)
}

fn find_due(
    mount: MountId,
    folder: &[&str],
    shifts: &[u32],
    limit: usize,
    found: &mut Vec<TaskId>,
    txn: &Transaction,
) -> Result<(), ApiError> {
    let Some((shift, shifts)) = shifts.split_first() else {
        let ids = txn.some_names(mount, folder, limit - found.len())?;
        found.extend(ids.into_iter().map(|id| TaskId(id.name)));
        return Ok(());
    };
    let now = (txn.now_ms() / 1_000) >> shift;
    let (mut times, mut after) = (Vec::new(), None);
    loop {
        let page = txn.more_names(mount, folder, &mut after, 1_000)?;
        times
            .extend(page.iter().filter_map(|time| time.name.parse::<u64>().ok()).filter(|time| *time <= now));
        if after.is_none() {
            break;
        }
    }
    times.sort_unstable();
    for time in times {
        if found.len() < limit {
            find_due(mount, &[folder, &[time.to_string().as_str()]].concat(), shifts, limit, found, txn)?;
        }
    }
    Ok(())
}
