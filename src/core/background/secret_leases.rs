//! The leader's work on the leases of secrets: their tasks, and a review after rare events.

use std::sync::Arc;

use keystead_raft::ProposeOutcome;
use keystead_storage::Child;

use super::{Progress, into_entry};
use crate::{
    barrier::MountId,
    core::Core,
    framework::{Engine, MountView},
    lease::{
        Revocations,
        secret::{self, SecretLease, Stage},
    },
    logical::ApiError,
    quota::lease_count::LeaseQuotas,
    state::{MountEntry, Transaction, blocking_if},
    token::{self, Unsealed},
};

/// Maximum number of batches that a step of the review reads.
const MAX_BATCHES: usize = 10;

/// The position of a pass over all leases of secrets.
///
/// A restore or a disabled auth method ends tokens without visiting them. So after such a change the
/// leader ends the leases of invalid tokens. It also assigns leases to changed quotas.
#[derive(Default)]
pub(in crate::core) struct LeaseReview {
    /// The state at the start of the latest pass.
    basis: Option<Basis>,
    /// The last lease that was read. `None` between passes.
    after: Option<Child>,
}

#[derive(PartialEq)]
struct Basis {
    generation: u32,
    revocations: Option<Arc<Revocations>>,
    quotas: Option<Arc<LeaseQuotas>>,
}

impl Core {
    /// Whether a lease is active, and has neither expired nor ended with its token or a prefix.
    pub(in crate::core) fn is_valid_lease(
        &self,
        lease: &SecretLease,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<bool, ApiError> {
        let revocations = self.revocations.get(&unsealed.barrier, txn)?;
        let is_revoked = revocations.is_some_and(|all| all.covers(&lease.id, lease.issued_ms));
        if is_revoked || lease.stage != Stage::Active || lease.expires_ms <= txn.now_ms() {
            return Ok(false);
        }
        let Some(hash) = lease.token else { return Ok(true) };
        let token = token::find_by_hash(hash, unsealed, txn)?.filter(|token| !token.revoked);
        token.map_or(Ok(false), |token| self.is_valid_token(&token, unsealed, txn))
    }

    /// Runs the task of a lease: revokes its secret, unless its token was renewed in time.
    pub(super) fn run_lease_task(
        &self,
        key: &str,
        engine: &dyn Engine,
        mount: &MountEntry,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<(), ApiError> {
        txn.mark_delete();
        let Some(mut lease) = SecretLease::load(key, txn)? else { return Ok(()) };
        if self.is_valid_lease(&lease, unsealed, txn)? {
            return lease.activate(unsealed, txn);
        }
        if !lease.has_ended() && !lease.terms.server.is_empty() {
            // After this commit, no request can renew or issue a secret that the call revokes.
            lease.end(txn)?;
            return Err(txn.commit_and_run_again());
        }
        let mut view = MountView::new(mount, unsealed, txn).for_engine(engine, &self.settings.key_hsms);
        view.begin_lease_change(&lease)?;
        engine.revoke_lease(&lease, &mut view)?;
        lease.finish(txn)?;
        let engine = mount.engine.clone();
        txn.after_commit(move || {
            metrics::counter!("keystead_secret_leases_revoked_total", "engine" => engine).increment(1);
            tracing::debug!(lease_id = lease.id, "revoked a lease");
        });
        Ok(())
    }

    /// Does a step of the [`LeaseReview`].
    pub(super) async fn lease_review_step(&self) -> Result<Progress, ApiError> {
        let (unsealed, replica) = self.open()?;
        let mut review = self.lease_review.lock().await;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let is_disk_full = replica.disk_shortage().is_some_and(|shortage| !shortage.accepts_deletes);
        let leads = replica.leadership().borrow().is_self;
        if !leads || is_disk_full || txn.count(MountId::VAULT, &[secret::ALL])? == 0 {
            *review = LeaseReview::default();
            return Ok(Progress::Done);
        }
        let basis = Basis {
            generation: txn.generation(),
            revocations: self.revocations.get(&unsealed.barrier, &mut txn)?,
            quotas: unsealed.leases.quotas(&mut txn)?,
        };
        if review.after.is_none() && review.basis.as_ref() == Some(&basis) {
            return Ok(Progress::Done);
        }
        let mut after = review.after.clone();
        blocking_if(true, || self.review_some(&mut after, &basis, &unsealed, &mut txn))?;
        if txn.write_count() > 0 {
            let outcome = self.propose_locked(&*replica, into_entry(txn)?).await;
            if let ProposeOutcome::Conflict { .. } =
                outcome.map_err(|error| ApiError::Busy(error.to_string()))?
            {
                return Ok(Progress::More);
            }
        }
        if std::mem::replace(&mut review.after, after).is_none() {
            review.basis = Some(basis);
        }
        Ok(Progress::More)
    }

    fn review_some(
        &self,
        after: &mut Option<Child>,
        basis: &Basis,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<(), ApiError> {
        for _ in 0..MAX_BATCHES {
            for entry in txn.more_names(MountId::VAULT, &[secret::ALL], after, secret::BATCH)? {
                self.review_lease(&entry.name, basis, unsealed, txn)?;
            }
            if after.is_none() || txn.write_count() > 0 {
                break;
            }
        }
        Ok(())
    }

    /// The transaction depends on the lease only if it changes it.
    fn review_lease(
        &self,
        key: &str,
        basis: &Basis,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<(), ApiError> {
        let Some(seen) = txn.without_dependency(|txn| SecretLease::load(key, txn))? else { return Ok(()) };
        let is_listed = txn.without_dependency(|txn| seen.is_listed(txn))?;
        let is_invalid = seen.stage == Stage::Active
            && !txn.without_dependency(|txn| self.is_valid_lease(&seen, unsealed, txn))?;
        let quota = basis.quotas.as_ref().and_then(|quotas| quotas.quota_for_secret(seen.path()));
        if is_listed && !is_invalid && quota == seen.quota {
            return Ok(());
        }
        let Some(mut lease) = SecretLease::load(key, txn)? else { return Ok(()) };
        lease.set_quota(quota, txn)?;
        match (is_listed, is_invalid && lease.stage == Stage::Active) {
            (false, _) => lease.end(txn),
            // The task decides, in a transaction that depends on the tokens.
            (true, true) => lease.schedule(txn.now_ms() - txn.now_ms() % 1_000, txn),
            (true, false) => lease.store(txn),
        }
    }
}
