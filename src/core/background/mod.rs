//! Background work of the leader: expired leases, quotas, key rotation and unreferenced records.

mod garbage_collection;
pub mod reencrypt;
mod usage_metrics;

use bytes::Bytes;
use futures_util::future::join_all;
use keystead_raft::{Consensus, ProposeError, ProposeOutcome};
use keystead_storage::{Check, RequestId, Txn, Write};

use super::{Core, registry};
use crate::{
    lease::LeaseCleanup,
    logical::{
        error::ApiError,
        request::new_request_id,
        response::{Response, ResponseBody},
    },
    quota::Recount,
    state::{blocking::blocking_if, transaction::Transaction},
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
    /// Called from time to time, and soon again after [`Progress::More`].
    ///
    /// # Errors
    /// If the node is sealed, does not lead or cannot write. A later step does the work.
    pub async fn background_step(&self) -> Result<Progress, ApiError> {
        // Both steps run each time, because clients can create work for either one without end.
        if [self.garbage_collection_step().await?, self.lease_step().await?].contains(&Progress::More) {
            return Ok(Progress::More);
        }
        if self.recount_step().await? == Progress::More {
            return Ok(Progress::More);
        }
        if self.rotate_key_if_due().await? == Progress::More {
            return Ok(Progress::More);
        }
        self.reencryption_step().await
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
        let (txns, found) = blocking_if(true, || sweep.next(&unsealed, &*state, begin, registry::expire))?;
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

/// Converts a transaction of background work into a log entry without a request id or response.
pub(super) fn into_entry(txn: Transaction) -> Result<Txn, ApiError> {
    let response = Response { id: new_request_id(), result: Ok(ResponseBody::NoContent) };
    let mut entry = txn.into_entry(response.id, &response)?;
    entry.request_id = RequestId::NONE;
    entry.response = Bytes::new();
    Ok(entry)
}
