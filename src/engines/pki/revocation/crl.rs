//! Signs CRLs when they change, and before they expire.
//!
//! A small CRL with a key in software is signed in the transaction that changes it. One task of the
//! mount signs all others, at most once a second.

use std::sync::Arc;

use bincode::{Decode, Encode};
use futures_util::future::join_all;
use keystead_keys::SignatureAlgorithm;
use metrics::{Key, Label};

use super::{
    REVOKED,
    authority::{self, Frame},
    config::Config,
    entries::{self, Selection},
    schedule,
};
use crate::{
    engines::pki::{ca::Issuer, certificates, x509::der},
    framework::{EngineRequest, MountView, Signer},
    logical::{ApiError, HandlerResult, ResponseBody, fields::NoFields, json::object, record::record},
    state::{Preparation, blocking_if},
};

/// The name of the task, and of the folder of the signed CRLs.
pub const CRL: &str = "crl";
const STATE: &[&str] = &["crl-state"];
/// Maximum number of revocations of a CRL that a transaction signs itself.
const MAX_INLINE_ENTRIES: u64 = 1_000;
/// Maximum number of CRLs that a transaction signs itself.
const MAX_INLINE_CRLS: usize = 8;
/// Time until the next attempt after a signature has failed.
const RETRY_MS: u64 = 5_000;

/// The newest CRL of an authority. It stays when the issuer is deleted, so that no number repeats.
#[derive(Clone, Encode, Decode)]
pub struct SignedCrl {
    number: u64,
    /// Cluster time of the signature.
    pub signed_ms: u64,
    /// What it was made from.
    pub basis: Basis,
    frame: Frame,
    /// Hash of the signed content.
    digest: [u8; 32],
    /// The algorithm and the signature, in DER.
    signature: Vec<u8>,
}
record!(SignedCrl);

/// What a CRL is made from. Any change needs a new CRL.
#[derive(Clone, Copy, PartialEq, Encode, Decode)]
pub struct Basis {
    /// Its entries.
    pub selection: Selection,
    /// Time of the latest restore or recovery of the vault.
    pub restored_ms: u64,
    expiry_s: u64,
    algorithm: Option<SignatureAlgorithm>,
}

#[derive(Default, Encode, Decode)]
struct State {
    /// See [`Selection::cutoff_s`]. It only rises.
    cutoff_s: u64,
    /// Time of the latest restore for which the task was started.
    restored_ms: u64,
}
record!(State);

impl SignedCrl {
    /// Returns the whole CRL in DER.
    pub fn assemble(&self, authority: &str, view: &mut MountView) -> Result<Vec<u8>, ApiError> {
        let content = self.frame.content(entries::read(authority, self.basis.selection, view)?);
        if blake3::hash(&content) != blake3::Hash::from(self.digest) {
            return Err(ApiError::Busy(
                "the CRL is being replaced; try again, or read crl/rotate".to_owned(),
            ));
        }
        Ok(der::sequence([content, self.signature.clone()]))
    }

    fn save(&self, authority: &str, view: &mut MountView) -> Result<(), ApiError> {
        let (mount, number) = (view.mount_path().to_owned(), self.number);
        view.after_commit(move || {
            metrics::counter!("keystead_pki_crls_signed_total").increment(1);
            tracing::debug!(mount, number, "a CRL was signed");
        });
        view.put(&[CRL, authority], self)
    }
}

/// The CRL that an authority has, and the one that it should have.
struct Plan {
    authority: String,
    issuer: Arc<Issuer>,
    last: Option<SignedCrl>,
    basis: Basis,
    /// From when a new CRL is due.
    due_ms: u64,
}

impl Plan {
    /// Returns the plan of each authority that can sign. The commit does not depend on revocations.
    fn all(view: &mut MountView) -> Result<Vec<Self>, ApiError> {
        let (config, restored_ms) = (Config::load(view)?, view.restored_ms()?);
        let cutoff_s = view.get::<State>(STATE)?.unwrap_or_default().cutoff_s;
        let mut plans = Vec::new();
        for (authority, issuer) in authority::crl_signers(view)? {
            let count = view.without_dependency(|view| entries::count(&authority, view))?.total;
            let basis = Basis {
                selection: Selection { count: if config.disable { 0 } else { count }, cutoff_s },
                restored_ms,
                expiry_s: config.expiry_s(),
                algorithm: issuer.revocation_signature_algorithm,
            };
            let last = view.get::<SignedCrl>(&[CRL, &authority])?;
            let due_ms = match &last {
                Some(last) if last.basis == basis => last.signed_ms + config.renewal_age_s() * 1_000,
                _ => last.as_ref().map_or(issuer.modified_ms, |last| last.signed_ms).min(view.now_ms()),
            };
            plans.push(Self { authority, issuer, last, basis, due_ms });
        }
        Ok(plans)
    }

    /// Like [`all`](Self::all), but a concurrent revocation makes the transaction run again.
    fn all_current(view: &mut MountView) -> Result<Vec<Self>, ApiError> {
        for authority in authority::crl_signers(view)?.keys() {
            entries::count(authority, view)?;
        }
        Self::all(view)
    }

    fn is_large(&self) -> bool {
        self.basis.selection.count > MAX_INLINE_ENTRIES
    }

    /// Reads the entries. Returns the work that signs them.
    fn draft(
        &self,
        view: &mut MountView,
    ) -> Result<impl FnOnce(&Signer) -> Result<SignedCrl, ApiError> + Send + use<>, ApiError> {
        let (issuer, basis, signed_ms) = (Arc::clone(&self.issuer), self.basis, view.now_ms());
        let (last, restored_ms) =
            self.last.as_ref().map_or((0, 0), |last| (last.number, last.basis.restored_ms));
        // Clients may have seen numbers that the restored state does not know.
        let number = (last + 1).max(if restored_ms == basis.restored_ms { 0 } else { signed_ms });
        let entries = blocking_if(self.is_large(), || entries::read(&self.authority, basis.selection, view))?;
        Ok(move |signer: &Signer| {
            let (algorithm, now_s) = (issuer.revocation_algorithm(signer), signed_ms / 1_000);
            let frame = Frame::new(&issuer, algorithm, number, [now_s, now_s + basis.expiry_s], &[]);
            let content = frame.content(entries);
            let signature =
                [algorithm.identifier(), &der::bit_string(&signer.sign(algorithm, &content)?)].concat();
            Ok(SignedCrl {
                number,
                signed_ms,
                basis,
                frame,
                digest: blake3::hash(&content).into(),
                signature,
            })
        })
    }

    /// Signs the CRL in this transaction if that is fast. Returns whether it did.
    fn sign_inline(&self, view: &mut MountView) -> Result<bool, ApiError> {
        // The task reports a key that is not available.
        let signer = self.issuer.signer(view).ok().filter(|signer| !signer.is_in_hsm() && !self.is_large());
        let Some(signer) = signer else { return Ok(false) };
        let sign = self.draft(view)?;
        blocking_if(signer.is_slow(), || sign(&signer))?.save(&self.authority, view)?;
        Ok(true)
    }
}

/// Brings all CRLs up to date after a change of issuers or settings, now or soon.
pub fn refresh(view: &mut MountView) -> Result<(), ApiError> {
    let now_ms = view.now_ms();
    for plan in Plan::all_current(view)?.iter().filter(|plan| plan.due_ms <= now_ms).take(MAX_INLINE_CRLS) {
        plan.sign_inline(view)?;
    }
    schedule_next(view)
}

/// Publishes the entry that was just appended for an authority, now or soon.
pub fn publish_entry(authority: &str, view: &mut MountView) -> Result<(), ApiError> {
    let plan = Plan::all(view)?.into_iter().find(|plan| plan.authority == authority);
    let Some(plan) = plan.filter(|plan| plan.due_ms <= view.now_ms()) else { return Ok(()) };
    if !Config::load(view)?.auto_rebuild && plan.sign_inline(view)? {
        return Ok(());
    }
    match plan.last {
        // Only the first missing entry starts the task. Others would make it begin its work again.
        Some(last) if last.basis.selection.count + 1 == plan.basis.selection.count => {
            schedule(last.signed_ms + 1_000, CRL, view)
        }
        _ => Ok(()),
    }
}

/// Leaves certificates that have expired before `cutoff_s` out of all later CRLs.
pub fn raise_cutoff(cutoff_s: u64, view: &mut MountView) -> Result<(), ApiError> {
    let state = view.get::<State>(STATE)?.unwrap_or_default();
    view.put(STATE, &State { cutoff_s: state.cutoff_s.max(cutoff_s), ..state })?;
    refresh(view)
}

/// Starts the task once after a restore or a recovery. Returns whether it did.
pub fn notice_restore(view: &mut MountView) -> Result<bool, ApiError> {
    let (restored_ms, state) = (view.restored_ms()?, view.get::<State>(STATE)?.unwrap_or_default());
    if state.restored_ms == restored_ms {
        return Ok(false);
    }
    view.put(STATE, &State { restored_ms, ..state })?;
    schedule(0, CRL, view).map(|()| true)
}

/// Signs the CRLs that are due.
pub fn run_task(view: &mut MountView) -> Result<(), ApiError> {
    let now_ms = view.now_ms();
    let mut plans = Plan::all(view)?;
    plans.retain(|plan| plan.due_ms <= now_ms);
    if plans.is_empty() {
        return schedule_next(view);
    }
    let errors = sign_all(&plans, view)?;
    for error in &errors {
        tracing::warn!(mount = view.mount_path(), %error, "a CRL could not be signed; the last one is still served");
    }
    // The next run finds the revocations that came in meanwhile.
    schedule(now_ms + if errors.is_empty() { 1_000 } else { RETRY_MS }, CRL, view)
}

fn schedule_next(view: &mut MountView) -> Result<(), ApiError> {
    match Plan::all_current(view)?.iter().map(|plan| plan.due_ms).min() {
        Some(due_ms) => schedule(due_ms, CRL, view),
        None => view.cancel(&[CRL]),
    }
}

/// Signs CRLs as slow work, and stores them. Returns the errors, because one must not stop the others.
fn sign_all(plans: &[Plan], view: &mut MountView) -> Result<Vec<ApiError>, ApiError> {
    type Signed = Vec<(String, Result<SignedCrl, ApiError>)>;
    view.prepare(|view| {
        let (mut work, mut is_on_cpu) = (Vec::new(), true);
        for plan in plans {
            let (authority, signer, sign) =
                (plan.authority.clone(), plan.issuer.signer(view), plan.draft(view)?);
            is_on_cpu &= !signer.as_ref().is_ok_and(Signer::is_in_hsm);
            work.push(async move { (authority, async move { signer?.run(sign).await }.await) });
        }
        Ok(Preparation::new::<Signed>(async { Ok(join_all(work).await) }).only_on_cpu(is_on_cpu).exclusive())
    })?;
    let mut errors = Vec::new();
    for (authority, signed) in view.prepared::<Signed>()? {
        match signed {
            Ok(signed) => signed.save(&authority, view)?,
            Err(error) => errors.push(error),
        }
    }
    Ok(errors)
}

/// Handles `crl/rotate`, which returns when all CRLs are signed again.
pub fn rotate(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let error = sign_all(&Plan::all(view)?, view)?.pop();
    view.keep_writes();
    error.map_or_else(|| Ok(ResponseBody::data(object([("success", true.into())]))), Err)
}

/// Returns the gauges about the certificates, issuers and CRLs of a mount.
pub fn gauges(view: &mut MountView) -> Result<Vec<(Key, f64)>, ApiError> {
    let (mount, mut gauges) = (Label::new("mount", view.mount_path().to_owned()), Vec::new());
    let mut add = |name: &'static str, issuer: Option<&Issuer>, value: u64| {
        let issuer = issuer.map(|issuer| if issuer.name.is_empty() { &issuer.id } else { &issuer.name });
        let mut labels = vec![mount.clone()];
        labels.extend(issuer.map(|issuer| Label::new("issuer", issuer.clone())));
        gauges.push((Key::from_parts(name, labels), value as f64));
    };
    add("keystead_pki_stored_certificates", None, view.count(&[certificates::FOLDER])?);
    add("keystead_pki_revoked_certificates", None, view.count(&[REVOKED])?);
    for issuer in Issuer::all(view)?.iter().filter(|issuer| issuer.usage.issuing) {
        add(
            "keystead_pki_issuer_not_after_seconds",
            Some(issuer),
            issuer.certificate.not_after_s.unsigned_abs(),
        );
    }
    for Plan { issuer, last, due_ms, .. } in Plan::all(view)? {
        let next_update_s = last.map_or(0, |last| last.signed_ms / 1_000 + last.basis.expiry_s);
        add("keystead_pki_crl_next_update_seconds", Some(&issuer), next_update_s);
        add("keystead_pki_crl_overdue_seconds", Some(&issuer), view.now_ms().saturating_sub(due_ms) / 1_000);
    }
    Ok(gauges)
}
