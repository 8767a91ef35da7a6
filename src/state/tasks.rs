//! The stored schedule of a mount's tasks. The leader runs them: see `core::background`.
//!
//! A task has two records below its mount. So it moves with the mount, waits while the mount is
//! disabled, and is deleted with it.
//!
//! - `/tasks/<id>`: the [`Task`]. The id is a hash of its name.
//! - `/due/<3 days>/<9 minutes>/<second>/<id>`: an empty entry of the index by time.
//!
//! Storage does not sort names by their plaintext, so the index is a tree of small folders. A search
//! for due tasks reads no task that is due later. The two top folders have a slash in their names, so
//! no request path can reach them.

use bincode::{Decode, Encode};

use super::Transaction;
use crate::{
    barrier::MountId,
    logical::{
        ApiError,
        record::{Record, kind, record},
    },
};

const TASKS: &str = "/tasks";
const DUE: &str = "/due";
/// The folders of the index are named by the time in seconds, shifted right by these bits.
const SHIFTS: [u32; 3] = [18, 9, 0];

/// A scheduled task of a mount.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub struct Task {
    /// The name that the engine has chosen, such as `["rotate", "my-key"]`.
    pub name: Vec<String>,
    /// Cluster time from which the task runs, in seconds since the Unix epoch.
    pub due_s: u64,
    /// Number of failed runs since it was scheduled.
    pub failures: u32,
}
record!(Task);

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
    /// Creates a task that does not run before `at_ms`, in milliseconds of cluster time.
    pub fn new(at_ms: u64, name: Vec<String>) -> Self {
        Self { name, due_s: at_ms.div_ceil(1_000), failures: 0 }
    }

    /// Stores the task. It replaces a task of the same name.
    pub fn schedule(&self, mount: MountId, txn: &mut Transaction) -> Result<(), ApiError> {
        let id = TaskId::of(&self.name);
        Self::take(mount, &id, txn)?;
        let [a, b, c] = self.folders();
        txn.put(mount, &[DUE, &a, &b, &c, &id.0], kind::ENGINE, Vec::new())?;
        txn.put(mount, &[TASKS, &id.0], Self::KIND, self.to_bytes(txn.feature_level())?)
    }

    /// Removes a task from the schedule and returns it. `None` if it is not scheduled.
    pub fn take(mount: MountId, id: &TaskId, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        let Some(bytes) = txn.get(mount, &[TASKS, &id.0], Self::KIND)? else { return Ok(None) };
        let task = Self::from_bytes(&bytes)?;
        let [a, b, c] = task.folders();
        txn.delete(mount, &[DUE, &a, &b, &c, &id.0])?;
        txn.delete(mount, &[TASKS, &id.0])?;
        Ok(Some(task))
    }

    /// Whether the task may run at the cluster time `now_ms`.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.due_s <= now_ms / 1_000
    }

    fn folders(&self) -> [String; 3] {
        SHIFTS.map(|shift| (self.due_s >> shift).to_string())
    }
}

/// Returns up to `limit` due tasks of a mount, oldest first. The transaction does not depend on them.
pub fn due(mount: MountId, limit: usize, txn: &Transaction) -> Result<Vec<TaskId>, ApiError> {
    let mut found = Vec::new();
    find_due(mount, &[DUE], limit, &mut found, txn)?;
    Ok(found)
}

fn find_due(
    mount: MountId,
    folder: &[&str],
    limit: usize,
    found: &mut Vec<TaskId>,
    txn: &Transaction,
) -> Result<(), ApiError> {
    let Some(shift) = SHIFTS.get(folder.len() - 1) else {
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
            find_due(mount, &[folder, &[time.to_string().as_str()]].concat(), limit, found, txn)?;
        }
    }
    Ok(())
}
