//! Background work of the leader: expired leases, scheduled tasks, quotas, key rotation and
//! unreferenced records.

mod garbage_collection;
pub mod reencrypt;
mod secret_leases;
mod tasks;
mod usage_metrics;

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{FutureExt, future::join_all};
use keystead_raft::{Consensus, ProposeError, ProposeOutcome};
use keystead_storage::{Check, RequestId, Txn, Write};

pub(super) use self::{secret_leases::LeaseReview, tasks::RunningTasks};
use super::{Core, registry};
use crate::{
    barrier::MountId,
    lease::{LeaseCleanup, secret},
    logical::{ApiError, Response, ResponseBody, new_request_id},
    quota::Recount,
    state::{Transaction, blocking_if},
};

/// The result of a step of background work: whether there may be more to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Progress {
    /// There was nothing to do.
    Done,
    /// Some work was done, and there may be more.
    More,
}

impl Core {
    /// Does a small part of the leader's background work.
    ///
    /// Called from time to time, and soon again after [`Progress::More`]. A step that fails or panics
    /// does not stop the others.
    ///
    /// # Errors
    /// [`ApiError::Sealed`].
    pub async fn background_step(self: &Arc<Self>) -> Result<Progress, ApiError> {
        self.open()?;
        // These steps run each time, because clients can create work for each one without end.
        let has_more = run_step("garbage_collection", self.garbage_collection_step()).await
            | run_step("leases", self.lease_step()).await
            | run_step("lease_review", self.lease_review_step()).await
            | run_step("connections", async { self.close_unused_connections() }).await
            | run_step("tasks", self.task_step()).await;
        let has_more = has_more
            || run_step("recount", self.recount_step()).await
            || run_step("key_rotation", self.rotate_key_if_due()).await
            || run_step("reencryption", self.reencryption_step()).await;
        Ok(if has_more { Progress::More } else { Progress::Done })
    }

    /// Returns the time until the next step if there is no work.
    ///
    /// Leases of secrets and rotations of database passwords need a short one.
    pub fn idle_time(&self) -> Duration {
        let is_urgent = self.open().and_then(|(unsealed, replica)| {
            let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
            let table = self.mounts.table(&unsealed.barrier, &mut txn)?;
            let mut engines = table.mounts.iter().filter_map(registry::engine);
            let has_accounts = engines.any(|engine| engine.description().holdings.has_external_leases());
            Ok(has_accounts || txn.count(MountId::VAULT, &[secret::ALL])? > 0)
        });
        Duration::from_secs(if is_urgent == Ok(true) { 1 } else { 5 })
    }

    /// Drops the pools of changed records and of disabled mounts. Every node does this.
    fn close_unused_connections(&self) -> Result<Progress, ApiError> {
        let (unsealed, replica) = self.open()?;
        if unsealed.parsed.keeps_any() {
            let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
            let mounts = self.mounts.table(&unsealed.barrier, &mut txn)?;
            unsealed.parsed.drop_unused(&mounts, &mut txn);
        }
        Ok(Progress::Done)
    }

    /// Proposes an entry of background work under its locks, so that it disturbs no request.
    pub(super) async fn propose_locked(
        &self,
        replica: &dyn Consensus,
        entry: Txn,
    ) -> Result<ProposeOutcome, ProposeError> {
        let (mut records, mut folders) = (Vec::new(), Vec::new());
        for check in &entry.checks {
            match check {
                Check::Record { key, .. } => records.push(key),
                Check::Children { folder, .. } => folders.push(folder),
            }
        }
        let mut ticket = self.record_locks.ticket();
        ticket.lock_or_enqueue(&self.record_locks.lock_set(
            records,
            folders,
            entry.writes.iter().map(Write::key),
        ));
        ticket.wait().await;
        replica.propose(entry).await
    }

    /// Deletes some leases that have expired or were revoked with their prefix.
    pub(crate) async fn lease_step(&self) -> Result<Progress, ApiError> {
        let (unsealed, replica) = self.open()?;
        let mut sweep = self.lease_sweep.lock().await;
        if !replica.leadership().borrow().is_self {
            *sweep = LeaseCleanup::default();
            return Ok(Progress::Done);
        }
        if replica.disk_shortage().is_some_and(|shortage| !shortage.accepts_deletes) {
            return Ok(Progress::Done);
        }
        let state = replica.state();
        let begin = || Transaction::begin(&unsealed.barrier, &*replica);
        let (txns, found) = blocking_if(true, || sweep.next(&unsealed, &*state, begin))?;
        if txns.is_empty() {
            return Ok(if found { Progress::More } else { Progress::Done });
        }
        let mut entries = Vec::with_capacity(txns.len());
        for mut txn in txns {
            txn.mark_delete();
            entries.push(into_entry(txn)?);
        }
        for outcome in join_all(entries.into_iter().map(|entry| self.propose_locked(&*replica, entry))).await
        {
            match outcome {
                Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => {}
                Ok(ProposeOutcome::Conflict { .. }) => sweep.restart_walk(),
                Err(error) => {
                    *sweep = LeaseCleanup::default();
                    return Err(ApiError::Busy(error.to_string()));
                }
            }
        }
        Ok(Progress::More)
    }

    /// Assigns some existing tokens to lease count quotas, after the quotas were changed.
    pub(crate) async fn recount_step(&self) -> Result<Progress, ApiError> {
        let (unsealed, replica) = self.open()?;
        let mut recount = self.recount.lock().await;
        if !replica.leadership().borrow().is_self {
            *recount = Recount::default();
            return Ok(Progress::Done);
        }
        // The recount writes records, which is refused while a disk is almost full.
        if replica.disk_shortage().is_some() {
            return Ok(Progress::Done);
        }
        let state = replica.state();
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let mounts = self.mounts.table(&unsealed.barrier, &mut txn)?;
        let Some(txn) = recount.next_step(&unsealed.leases, &mounts, &*state, txn)? else {
            return Ok(Progress::Done);
        };
        if txn.write_count() > 0 {
            match self.propose_locked(&*replica, into_entry(txn)?).await {
                Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => {}
                Ok(ProposeOutcome::Conflict { .. }) => recount.repeat_step(),
                Err(error) => {
                    *recount = Recount::default();
                    return Err(ApiError::Busy(error.to_string()));
                }
            }
        }
        Ok(Progress::More)
    }
}

/// Runs a step of background work. Returns whether it may have more to do.
async fn run_step(name: &'static str, step: impl Future<Output = Result<Progress, ApiError>>) -> bool {
    catch_panic(step).await.inspect_err(|error| report(name, error)) == Ok(Progress::More)
}

/// Logs and counts the error of a step, unless it says only that this node cannot write now.
fn report(step: &'static str, error: &ApiError) {
    if !matches!(error, ApiError::Sealed | ApiError::NoLeader | ApiError::Busy(_)) {
        metrics::counter!("keystead_background_failures_total", "step" => step).increment(1);
        tracing::warn!(step, %error, "a step of the background work failed and will run again");
    }
}

async fn catch_panic<T>(work: impl Future<Output = Result<T, ApiError>>) -> Result<T, ApiError> {
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(|_| Err(panicked()))
}

/// The error for work that has panicked. The message of the panic is left out: it may have secrets.
fn panicked() -> ApiError {
    ApiError::Internal("it panicked".to_owned())
}

/// Converts a transaction of background work into a log entry without a request id or response.
pub(super) fn into_entry(txn: Transaction) -> Result<Txn, ApiError> {
    let response = Response { id: new_request_id(), result: Ok(ResponseBody::NoContent) };
    let mut entry = txn.into_entry(response.id, &response)?;
    entry.request_id = RequestId::NONE;
    entry.response = Bytes::new();
    Ok(entry)
}
