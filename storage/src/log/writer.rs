//! The thread that writes the log, and its queue.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use metrics::{Counter, Histogram};
use parking_lot::{Condvar, Mutex, RwLock};

use crate::{
    disk::watch::DiskWatch,
    error::StorageError,
    ids::{LogId, Vote},
    log::{
        Done, LogEntry,
        durable_tail::DurableTail,
        frame::{ControlRecord, frame_bytes},
        segment::SegmentStore,
        view::LogView,
    },
};

/// Size of the queue at which callers wait.
const QUEUE_BYTES: u64 = 32 * 1024 * 1024;
/// Number of queued jobs at which callers wait.
const QUEUE_JOBS: usize = 16 * 1024;
/// Maximum size of a group of appends, so that the first one does not wait for too many others.
const GROUP_BYTES: u64 = 4 * 1024 * 1024;
/// Free space above which files of removed segments are kept for reuse.
const SPARE_FREE_BYTES: u64 = 256 << 20;
/// Space that a vote, a purge or a truncation needs, in bytes.
const CONTROL_BYTES: u64 = 64 * 1024;

/// Write operation that waits for the writer thread of the log.
pub(crate) enum Job {
    Append {
        entries: Vec<LogEntry>,
        done: Done,
    },
    Vote {
        vote: Vote,
        done: Done,
    },
    /// Removes the entries from `from` on. `last` is the entry before.
    Truncate {
        from: u64,
        last: Option<LogId>,
        done: Done,
    },
    Purge {
        up_to: LogId,
        done: Done,
    },
    Stop,
}

impl Job {
    fn bytes(&self) -> u64 {
        match self {
            Job::Append { entries, .. } => entries.iter().map(|r| u64::from(frame_bytes(r))).sum(),
            _ => 0,
        }
    }
}

#[derive(Default)]
struct QueuedJobs {
    jobs: VecDeque<Job>,
    bytes: u64,
}

impl QueuedJobs {
    fn is_full(&self) -> bool {
        self.bytes > QUEUE_BYTES || self.jobs.len() > QUEUE_JOBS
    }
}

/// Bounded queue of write operations for the writer thread of the log.
#[derive(Default)]
pub(crate) struct WriteQueue {
    queued: Mutex<QueuedJobs>,
    added: Condvar,
    removed: Condvar,
}

impl WriteQueue {
    /// Blocks while the queue is full.
    ///
    /// The caller must not hold the lock of the view, which the writer needs.
    pub(crate) fn wait_for_room(&self) {
        self.removed.wait_while(&mut self.queued.lock(), |queued| queued.is_full());
    }

    /// Whether an operation can be queued without blocking.
    pub(crate) fn has_room(&self) -> bool {
        !self.queued.lock().is_full()
    }

    /// Queues a write operation and wakes the writer thread.
    pub(crate) fn push(&self, job: Job) {
        let mut queued = self.queued.lock();
        queued.bytes += job.bytes();
        queued.jobs.push_back(job);
        drop(queued);
        self.added.notify_one();
    }

    /// Waits for jobs and removes the next one, or all appends at the front that form a group.
    fn pop_group(&self) -> Vec<Job> {
        let mut queued = self.queued.lock();
        self.added.wait_while(&mut queued, |queued| queued.jobs.is_empty());
        let mut group = Vec::new();
        let mut bytes = 0;
        while let Some(job) = queued.jobs.front() {
            let is_append = matches!(job, Job::Append { .. });
            if !group.is_empty() && (!is_append || bytes > GROUP_BYTES) {
                break;
            }
            bytes += job.bytes();
            group.extend(queued.jobs.pop_front());
            if !is_append {
                break;
            }
        }
        queued.bytes -= bytes;
        drop(queued);
        self.removed.notify_all();
        group
    }
}

/// State of the log that its callers and its writer thread share.
pub(crate) struct SharedLog {
    pub segments: SegmentStore,
    pub view: RwLock<LogView>,
    pub queue: WriteQueue,
    /// Whether the log is being closed.
    pub stopping: AtomicBool,
    disk: Arc<DiskWatch>,
    /// Only the writer uses it.
    durable_tail: Mutex<DurableTail>,
    failure: Mutex<Option<String>>,
}

impl SharedLog {
    /// Creates the shared state of a log that was opened.
    pub(crate) fn new(
        segments: SegmentStore,
        view: LogView,
        tail: DurableTail,
        disk: Arc<DiskWatch>,
    ) -> Self {
        Self {
            segments,
            view: RwLock::new(view),
            queue: WriteQueue::default(),
            stopping: AtomicBool::new(false),
            disk,
            durable_tail: Mutex::new(tail),
            failure: Mutex::default(),
        }
    }

    /// Returns an error if an earlier failure has stopped the log.
    pub(crate) fn ensure_running(&self) -> Result<(), StorageError> {
        match &*self.failure.lock() {
            Some(first) => Err(StorageError::Stopped { first: first.clone() }),
            None => Ok(()),
        }
    }

    /// Stops the log after a failure: later changes return an error, but it can still be read.
    pub(crate) fn fail(&self, error: &StorageError) {
        let mut failure = self.failure.lock();
        if failure.is_none() {
            tracing::error!(%error, "the log stops after a failure");
            metrics::counter!("keystead_storage_log_failures_total").increment(1);
            *failure = Some(error.to_string());
        }
    }
}

/// Runs the writer thread of the log until the log is closed.
pub(crate) fn run(shared: &Arc<SharedLog>) {
    let written = shared.view.read().bounds.last.map(|l| l.index);
    let mut writer = Writer { shared, metrics: Metrics::new(), written, written_commit: None };
    loop {
        let mut group = shared.queue.pop_group();
        match group.pop().expect("a group has at least one job") {
            Job::Stop => return,
            last @ Job::Append { .. } => {
                group.push(last);
                writer.append(group);
            }
            Job::Vote { vote, done } => done(writer.run_job(|w| w.save_vote(vote))),
            Job::Truncate { from, last, done } => done(writer.run_job(|w| w.truncate(from, last))),
            Job::Purge { up_to, done } => done(writer.run_job(|w| w.purge(up_to))),
        }
    }
}

/// Handles of the metrics that are updated for every group.
struct Metrics {
    entries: Counter,
    group_entries: Histogram,
    sync_seconds: Histogram,
}

impl Metrics {
    fn new() -> Self {
        Self {
            entries: metrics::counter!("keystead_storage_log_entries_total"),
            group_entries: metrics::histogram!("keystead_storage_log_group_entries"),
            sync_seconds: metrics::histogram!("keystead_storage_log_sync_seconds"),
        }
    }
}

/// Executes the queued write operations on the writer thread.
///
/// Every access to the disk is measured separately, so that the [`DiskWatch`] recognizes one that
/// hangs and does not mistake several slow ones for it. Waiting for jobs or for free space is not
/// measured.
struct Writer<'a> {
    shared: &'a Arc<SharedLog>,
    metrics: Metrics,
    /// Index of the newest written entry.
    written: Option<u64>,
    /// The last written commit point.
    written_commit: Option<LogId>,
}

impl Writer<'_> {
    /// Runs a job, unless the log has stopped. Stops the log if the job fails.
    fn run_job(
        &mut self,
        job: impl FnOnce(&mut Self) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        self.shared.ensure_running()?;
        job(self).inspect_err(|error| self.shared.fail(error))
    }

    fn append(&mut self, group: Vec<Job>) {
        let mut entries = Vec::new();
        let mut callbacks: Vec<Done> = Vec::with_capacity(group.len());
        for job in group {
            if let Job::Append { entries: more, done } = job {
                entries.extend(more);
                callbacks.push(done);
            }
        }
        let result = self.run_job(|w| w.write_group(&entries));
        for done in callbacks {
            done(result.clone());
        }
    }

    fn write_group(&mut self, entries: &[LogEntry]) -> Result<(), StorageError> {
        self.wait_for_space(entries.iter().map(|r| u64::from(frame_bytes(r))).sum())?;
        let segments = &self.shared.segments;
        self.retry_while_full(|| segments.append(entries))?;
        let last = entries.last().map(|r| r.log_id.index);
        self.written = last.or(self.written);
        // A commit point after the last written entry would look like a lost tail at the next
        // start.
        let committed = self.shared.view.read().committed.filter(|c| Some(c.index) <= self.written);
        if let Some(id) = committed.filter(|_| committed != self.written_commit) {
            segments.add_control(&ControlRecord::Committed(id));
            self.written_commit = committed;
        }
        self.sync()?;
        if let Some(last) = entries.last() {
            self.update_durable_tail(|tail| tail.set_last(last.log_id))?;
        }
        let count = entries.len() as u64;
        segments.meter().count_group(count);
        self.metrics.entries.increment(count);
        self.metrics.group_entries.record(count as f64);
        if let Some(last) = last {
            self.shared.view.write().append_synced(last);
        }
        Ok(())
    }

    fn save_vote(&mut self, vote: Vote) -> Result<(), StorageError> {
        self.wait_for_space(CONTROL_BYTES)?;
        self.shared.segments.add_control(&ControlRecord::Vote(vote));
        self.sync()?;
        self.update_durable_tail(|tail| tail.set_vote(vote))
    }

    fn truncate(&mut self, from: u64, last: Option<LogId>) -> Result<(), StorageError> {
        self.wait_for_space(CONTROL_BYTES)?;
        self.update_durable_tail(|tail| self.shared.segments.meter().timed(|| tail.lower_to(last)))?;
        self.shared.segments.add_control(&ControlRecord::Truncate { from, last });
        self.written = self.written.min(from.checked_sub(1));
        self.written_commit = self.written_commit.filter(|id| id.index < from);
        self.sync()?;
        self.shared.view.write().truncation_synced();
        Ok(())
    }

    fn purge(&mut self, up_to: LogId) -> Result<(), StorageError> {
        self.wait_for_space(CONTROL_BYTES)?;
        self.shared.segments.add_control(&ControlRecord::Purge(up_to));
        self.sync()?;
        let keep_spares = self.shared.disk.space().status().free_bytes >= SPARE_FREE_BYTES;
        self.shared.segments.remove_purged(up_to.index, keep_spares)?;
        if self.written < Some(up_to.index) {
            self.update_durable_tail(|tail| tail.set_last(up_to))?;
        }
        self.written = self.written.max(Some(up_to.index));
        metrics::gauge!("keystead_storage_log_bytes").set(self.shared.view.read().size_bytes() as f64);
        Ok(())
    }

    /// Waits while the disk is full. Nothing is acknowledged meanwhile, and nothing is lost.
    fn wait_for_space(&self, bytes: u64) -> Result<(), StorageError> {
        self.shared.disk.space().wait_for_space(bytes, || self.is_stopping())
    }

    /// Repeats an operation while the disk is full although it reported free space.
    fn retry_while_full(
        &self,
        mut operation: impl FnMut() -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        loop {
            match operation() {
                Err(StorageError::Full { .. }) => {
                    self.shared.disk.space().wait_after_full_disk(CONTROL_BYTES, || self.is_stopping())?;
                }
                result => return result,
            }
        }
    }

    fn update_durable_tail(
        &self,
        update: impl Fn(&mut DurableTail) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let meter = self.shared.segments.meter();
        self.retry_while_full(|| meter.watched(|| update(&mut self.shared.durable_tail.lock())))
    }

    fn is_stopping(&self) -> bool {
        self.shared.stopping.load(Ordering::Acquire)
    }

    fn sync(&self) -> Result<(), StorageError> {
        let began = Instant::now();
        self.retry_while_full(|| self.shared.segments.sync())?;
        self.metrics.sync_seconds.record(began.elapsed().as_secs_f64());
        Ok(())
    }
}
