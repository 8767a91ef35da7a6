//! Requests that wait until secrets are revoked: `sync`, `revoke-force`, and the end of a mount.
//!
//! Such a request commits the end of the leases, waits for their tasks, and runs again with an
//! [`Outcome`]. The tasks go on if the request or the leader fails.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    barrier::MountId,
    core::{Core, Progress, pipeline::Call, registry},
    lease::{
        self,
        secret::{self, SecretLease},
    },
    logical::ApiError,
    state::{MountEntry, Preparation, Transaction, blocking_if, external_changes},
};

/// Maximum time for which a request waits, in milliseconds. A preparation may take a little longer.
const MAX_WAIT_MS: u64 = 40_000;
/// A request stops waiting if no revocation has ended for this time.
const MAX_SILENCE: Duration = Duration::from_secs(15);
/// Time between two looks at leases that wait for another server.
const PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of leases that one look reads.
const MAX_READS: usize = 100;
/// Maximum number of leases that an error names.
const MAX_NAMED: usize = 5;

/// The leases for which a request waits.
pub(super) enum Awaited {
    /// The lease with this key.
    One(String),
    /// The leases of these mounts below a prefix.
    Below(String, Vec<MountId>),
}

/// The leases that were left when a request stopped waiting.
#[derive(Clone)]
pub(super) struct Outcome {
    /// Keys of the leases whose revocation has failed or hangs.
    failed: Arc<Mutex<Vec<String>>>,
    /// Number of leases that have not had their turn.
    queued: usize,
}

impl Awaited {
    /// Returns the leases below a prefix. `None` if no mount there has leases of secrets.
    pub(super) fn below(
        call: &Call<'_>,
        prefix: &str,
        txn: &mut Transaction,
    ) -> Result<Option<Self>, ApiError> {
        let (folder, mut mounts) = (format!("{prefix}/"), Vec::new());
        for mount in call.core.mounts.table(&call.unsealed.barrier, txn)?.secrets_engines() {
            let overlaps = mount.path.starts_with(&folder) || folder.starts_with(&mount.path);
            if overlaps && txn.count(MountId::VAULT, &[secret::BY_MOUNT, &mount.id.to_string()])? > 0 {
                mounts.push(mount.id);
            }
        }
        Ok((!mounts.is_empty()).then(|| Self::Below(prefix.to_owned(), mounts)))
    }

    /// Commits the writes so far, and waits for the leases. Returns the error that ends this run.
    pub(super) fn commit_and_wait(self, call: &Call<'_>, txn: &mut Transaction) -> ApiError {
        let (core, since_ms) = (call.core.this.clone(), txn.now_ms());
        let wait = async move { self.wait(&core.upgrade().ok_or(ApiError::Sealed)?, since_ms).await };
        txn.commit_and_call(MountId::VAULT, Preparation::new(wait))
    }

    async fn wait(self, core: &Arc<Core>, since_ms: u64) -> Result<Outcome, ApiError> {
        let (started, mut last_change) = (Instant::now(), Instant::now());
        let mut waiting = blocking_if(matches!(self, Self::Below(..)), || self.keys(core, since_ms))?;
        let mut failed = Vec::new();
        while !waiting.is_empty() && started.elapsed() < Duration::from_millis(MAX_WAIT_MS) {
            let has_ended_more =
                matches!(self, Self::Below(..)) && core.lease_step().await == Ok(Progress::More);
            if core.task_step().await? == Progress::Done && !has_ended_more {
                sleep(started.elapsed().clamp(PAUSE / 50, PAUSE)).await;
            }
            let (mut txn, before) = (begin_as_leader(core)?, waiting.len());
            let may_call = external_changes::are_enabled(&mut txn)?;
            let has_failed = |lease: &SecretLease| {
                (!may_call && !lease.terms.server.is_empty())
                    || lease.failure.as_ref().is_some_and(|failure| failure.at_ms >= since_ms)
            };
            for key in waiting.drain(..before.min(MAX_READS)).collect::<Vec<_>>() {
                match SecretLease::load(&key, &mut txn)? {
                    Some(lease) if has_failed(&lease) => failed.push(key),
                    Some(_) => waiting.push_back(key),
                    None => {}
                }
            }
            if waiting.len() < before {
                last_change = Instant::now();
            } else if last_change.elapsed() > MAX_SILENCE && !has_ended_more {
                failed.extend(waiting.drain(..));
            }
        }
        Ok(Outcome { failed: Arc::new(Mutex::new(failed)), queued: waiting.len() })
    }

    fn keys(&self, core: &Core, until_ms: u64) -> Result<VecDeque<String>, ApiError> {
        let (prefix, mounts) = match self {
            Self::One(key) => return Ok([key.clone()].into()),
            Self::Below(prefix, mounts) => (prefix, mounts),
        };
        let (mut txn, mut keys) = (begin_as_leader(core)?, VecDeque::new());
        for mount in mounts {
            secret::for_each(&[secret::BY_MOUNT, &mount.to_string()], &mut txn, |lease| {
                if lease.issued_ms <= until_ms && lease::is_below(&lease.id, prefix) {
                    keys.push_back(lease.key().to_owned());
                }
            })?;
        }
        Ok(keys)
    }
}

impl Outcome {
    /// Returns the outcome if the request has waited already.
    pub(super) fn of(txn: &Transaction) -> Option<Self> {
        txn.prepared(MountId::VAULT)
    }

    /// Fails if leases are left. The error names some, with the reason.
    pub(super) fn check(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        let (failed, mut named) = (self.failed.lock(), Vec::new());
        for key in failed.iter() {
            let Some(lease) = txn.without_dependency(|txn| SecretLease::load(key, txn))? else { continue };
            let reason = match &lease.failure {
                _ if !external_changes::are_enabled(txn)? => "external changes are disabled",
                Some(failure) => failure.error.as_str(),
                None if lease.unsettled_until_ms > txn.now_ms() => "its creation may still be running",
                None => "its server does not answer",
            };
            named.push(format!("{}: {reason}", lease.id));
            if named.len() == MAX_NAMED {
                break;
            }
        }
        match (named.is_empty(), self.queued) {
            (true, 0) => Ok(()),
            (true, queued) => Err(ApiError::Busy(format!(
                "{queued} leases are still being revoked; repeat the request to wait for them"
            ))),
            (false, _) => Err(ApiError::invalid(format!(
                "failed to revoke {} of the leases ({}). The vault keeps trying. Correct the cause and repeat the \
                 request, or remove the secrets yourself and use `lease revoke -force -prefix LEASE_ID`",
                failed.len(),
                named.join("; ")
            ))),
        }
    }

    /// Deletes the failed leases, although their secrets may be valid. The request runs once per batch.
    pub(super) fn delete_failed(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        let batch: Vec<String> = self.failed.lock().iter().rev().take(secret::BATCH).cloned().collect();
        if batch.is_empty() {
            return Ok(());
        }
        for key in &batch {
            let Some(mut lease) = SecretLease::load(key, txn)? else { continue };
            lease.delete(txn)?;
            txn.after_commit(move || {
                metrics::counter!("keystead_secret_leases_abandoned_total").increment(1);
                tracing::warn!(
                    lease_id = lease.id,
                    "deleted a lease by force; its secret may still be valid"
                );
            });
        }
        let (failed, left) = (Arc::clone(&self.failed), self.failed.lock().len() - batch.len());
        txn.after_commit(move || failed.lock().truncate(left));
        txn.mark_delete();
        Err(txn.commit_and_run_again())
    }
}

/// Fails if one of these mounts has its secrets in another system, and external changes are disabled.
pub(super) fn check_may_revoke(
    call: &Call<'_>,
    mounts: &[MountId],
    txn: &mut Transaction,
) -> Result<(), ApiError> {
    let table = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    let mut engines =
        table.mounts.iter().filter(|mount| mounts.contains(&mount.id)).filter_map(registry::engine);
    if engines.any(|engine| engine.description().holdings.has_external_leases()) {
        external_changes::check(txn)?;
    }
    Ok(())
}

/// Revokes all secrets of a mount that is about to be disabled or moved. Call it before any write.
///
/// # Errors
/// If leases are left. The mount must then stay, because only its engine can revoke them.
pub(in crate::core) fn empty_mount(
    call: &Call<'_>,
    mount: &MountEntry,
    txn: &mut Transaction,
) -> Result<(), ApiError> {
    if txn.is_empty(MountId::VAULT, &[secret::BY_MOUNT, &mount.id.to_string()])? {
        return secret::set_closing(mount.id, None, txn);
    }
    if let Some(outcome) = Outcome::of(txn) {
        secret::set_closing(mount.id, None, txn)?;
        txn.keep_writes();
        outcome.check(txn)?;
        return Err(ApiError::Busy("the mount has new leases; try again".to_owned()));
    }
    check_may_revoke(call, &[mount.id], txn)?;
    let prefix = mount.path.trim_end_matches('/');
    secret::set_closing(mount.id, Some(txn.now_ms() + MAX_WAIT_MS), txn)?;
    lease::revoke_below(prefix, txn)?;
    Err(Awaited::Below(prefix.to_owned(), vec![mount.id]).commit_and_wait(call, txn))
}

/// Whether [`empty_mount`] has revoked leases in an earlier run of this request.
pub(in crate::core) fn has_revoked_leases(txn: &Transaction) -> bool {
    Outcome::of(txn).is_some()
}

fn begin_as_leader(core: &Core) -> Result<Transaction, ApiError> {
    let (unsealed, replica) = core.open()?;
    let leads = replica.leadership().borrow().is_self;
    leads.then(|| Transaction::begin(&unsealed.barrier, &*replica)).ok_or(ApiError::NoLeader)
}
