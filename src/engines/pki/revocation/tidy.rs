//! `tidy` removes what has expired, in small steps. Its position is stored, so it survives a failover.

use bincode::{Decode, Encode};
use keystead_storage::Child;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::{
    REVOKED, authority,
    crl::{self, CRL, SignedCrl},
    entries::{self, CHUNKS, Chunk},
    schedule,
    tidy_settings::{AutoTidy, ENABLE_ONE, OptionFields, Options},
};
use crate::{
    engines::pki::{
        acme,
        ca::{Catalog, Issuer},
        certificates::{self, StoredCertificate},
    },
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, Logical, ResponseBody,
        fields::{NoFields, Ttl},
        json::into_object,
        record::record,
        time::{ZERO_TIME, rfc3339},
        uuid,
    },
};

/// The name of the task that takes the next step, and of the record of the latest run.
pub const TIDY: &str = "tidy";
/// A step ends when it has looked at so many records.
const STEP_RECORDS: usize = 64;
/// Time for which a run waits for the CRLs without the expired entries.
const CRL_WAIT_MS: u64 = 300_000;

#[derive(Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize)]
enum State {
    #[default]
    Inactive,
    Running,
    Finished,
    Cancelled,
    Error,
}

#[derive(Clone, Copy, Encode, Decode)]
enum Phase {
    NewCrls,
    Certificates,
    Revocations,
    Issuers,
    Accounts,
    Bindings,
}

#[derive(Default, Encode, Decode, Serialize)]
struct Counts {
    cert_store_deleted_count: u64,
    revoked_cert_deleted_count: u64,
    total_acme_account_count: u64,
    acme_account_revoked_count: u64,
    acme_account_deleted_count: u64,
}

#[derive(Default, Encode, Decode)]
struct Run {
    options: Options,
    state: State,
    started_ms: u64,
    finished_ms: Option<u64>,
    /// The remaining phases. The last one is the current one.
    phases: Vec<Phase>,
    /// The encrypted name of the last record that this phase has looked at.
    cursor: Option<Vec<u8>>,
    counts: Counts,
}
record!(Run);

impl Run {
    fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Ok(view.get(&[TIDY])?.unwrap_or_default())
    }

    /// What has expired before the returned time is removed.
    fn cutoff_s(&self, buffer: Ttl) -> u64 {
        (self.started_ms / 1_000 + 1).saturating_sub(buffer.0)
    }

    /// Does the work of one transaction, and schedules the next.
    fn step(mut self, view: &mut MountView) -> Result<(), ApiError> {
        let (mut records, mut pause_ms) = (0, self.options.pause_ms());
        while let Some(&phase) = self.phases.last().filter(|_| records < STEP_RECORDS) {
            if matches!(phase, Phase::NewCrls) && !self.has_new_crls(view)? {
                if view.now_ms() > self.started_ms + CRL_WAIT_MS {
                    return self.end(State::Error, view);
                }
                pause_ms = 1_000;
                break;
            }
            match self.next(phase, view)? {
                Some(name) => records += self.visit(phase, &name, view)?,
                None => drop(self.phases.pop()),
            }
        }
        view.mark_delete();
        if self.phases.is_empty() {
            return self.end(State::Finished, view);
        }
        schedule(view.now_ms() + pause_ms, TIDY, view)?;
        view.put(&[TIDY], &self)
    }

    fn has_new_crls(&self, view: &mut MountView) -> Result<bool, ApiError> {
        for authority in authority::crl_signers(view)?.keys() {
            if self.removable_s(authority, view)? < self.cutoff_s(self.options.safety_buffer) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the cutoff for the entries of an authority. A CRL that is served keeps its entries.
    fn removable_s(&self, authority: &str, view: &mut MountView) -> Result<u64, ApiError> {
        let is_served = Issuer::all(view)?.iter().any(|issuer| authority::of(issuer) == authority);
        // The cutoff of a later CRL is never lower.
        let crl =
            view.without_dependency(|view| view.get::<SignedCrl>(&[CRL, authority]))?.filter(|_| is_served);
        Ok(crl
            .map_or(u64::MAX, |crl| crl.basis.selection.cutoff_s)
            .min(self.cutoff_s(self.options.safety_buffer)))
    }

    /// Returns the name of the next record of a phase.
    fn next(&mut self, phase: Phase, view: &mut MountView) -> Result<Option<String>, ApiError> {
        let folder: &[&str] = match phase {
            Phase::NewCrls => return Ok(None),
            Phase::Issuers => return self.expired_issuer(view),
            Phase::Certificates => &[certificates::FOLDER],
            Phase::Revocations => &[CHUNKS],
            Phase::Accounts => acme::ACCOUNTS,
            Phase::Bindings => acme::BINDINGS,
        };
        let mut cursor = self.cursor.take().map(|segment| Child { segment, folder: false });
        let entry = view.more_names(folder, &mut cursor, 1)?.pop();
        self.cursor = cursor.map(|child| child.segment);
        Ok(entry.map(|entry| entry.name))
    }

    fn expired_issuer(&self, view: &mut MountView) -> Result<Option<String>, ApiError> {
        let (default, cutoff_s) =
            (Catalog::load(view)?.default_issuer, self.cutoff_s(self.options.issuer_safety_buffer));
        let mut others = Issuer::all(view)?.into_iter().filter(|issuer| issuer.id != default);
        Ok(others
            .find(|issuer| issuer.certificate.not_after_s < cutoff_s.cast_signed())
            .map(|issuer| issuer.id.clone()))
    }

    /// Removes a record if it has expired. Returns the work that it was, as a number of records.
    fn visit(&mut self, phase: Phase, name: &str, view: &mut MountView) -> Result<usize, ApiError> {
        let idle_ms = self.options.acme_account_safety_buffer.0.saturating_mul(1_000);
        match phase {
            Phase::NewCrls => {}
            Phase::Certificates => {
                let cutoff_s = self.cutoff_s(self.options.safety_buffer).cast_signed();
                if StoredCertificate::load(name, view)?.is_some_and(|stored| stored.not_after_s < cutoff_s) {
                    view.delete(&[certificates::FOLDER, name])?;
                    self.counts.cert_store_deleted_count += 1;
                }
            }
            Phase::Revocations => return self.visit_chunk(name, view),
            Phase::Issuers => return Issuer::remove(name, view).map(|()| STEP_RECORDS),
            Phase::Accounts => {
                self.counts.total_acme_account_count += 1;
                match acme::tidy_account(name, idle_ms, view)? {
                    acme::Tidied::Kept => {}
                    acme::Tidied::Revoked => self.counts.acme_account_revoked_count += 1,
                    acme::Tidied::Deleted => self.counts.acme_account_deleted_count += 1,
                }
            }
            Phase::Bindings => acme::tidy_binding(name, idle_ms, view)?,
        }
        Ok(1)
    }

    fn visit_chunk(&mut self, name: &str, view: &mut MountView) -> Result<usize, ApiError> {
        let (path, cutoff_s) = ([CHUNKS, name], self.removable_s(entries::authority_of(name), view)?);
        // The last chunk changes with each revocation, and seldom has an expired entry.
        let seen = view.without_dependency(|view| view.get::<Chunk>(&path))?.unwrap_or_default();
        if seen.0.iter().all(|entry| entry.not_after_s >= cutoff_s) {
            return Ok(1);
        }
        let all = view.get::<Chunk>(&path)?.unwrap_or_default().0;
        let (expired, kept): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|entry| entry.not_after_s < cutoff_s);
        for entry in &expired {
            let serial = entry.serial()?;
            view.delete(&[REVOKED, &serial])?;
            view.delete(&[certificates::FOLDER, &serial])?;
            self.counts.revoked_cert_deleted_count += 1;
        }
        if kept.is_empty() { view.delete(&path) } else { view.put(&path, &Chunk(kept)) }?;
        Ok(1 + 2 * expired.len())
    }

    fn end(mut self, state: State, view: &mut MountView) -> Result<(), ApiError> {
        (self.state, self.finished_ms) = (state, Some(view.now_ms()));
        let Counts {
            cert_store_deleted_count: certificates, revoked_cert_deleted_count: revocations, ..
        } = self.counts;
        let mount = view.mount_path().to_owned();
        view.after_commit(move || {
            let is_complete = state == State::Finished;
            metrics::counter!("keystead_pki_tidy_runs_total").increment(is_complete.into());
            tracing::info!(mount, certificates, revocations, is_complete, "tidy has ended");
        });
        view.cancel(&[TIDY])?;
        view.put(&[TIDY], &self)
    }

    fn to_json(&self) -> Map<String, Value> {
        let mut data = self.options.to_json();
        data.extend(into_object(json!(self.counts)));
        data.extend(into_object(json!({
            "time_started": rfc3339(self.started_ms),
            "time_finished": self.finished_ms.map(rfc3339),
            "error": (self.state == State::Error).then_some("a CRL could not be signed; read crl/rotate for the reason"),
            "message": (self.state == State::Running).then_some("Tidying"),
            "acme_orders_deleted_count": 0,
            "cert_metadata_deleted_count": 0,
            "cmpv2_nonce_deleted_count": 0,
            "cross_revoked_cert_deleted_count": 0,
            "missing_issuer_cert_count": 0,
            "revocation_queue_deleted_count": 0,
        })));
        if self.state == State::Inactive {
            data.remove("revocation_queue_safety_buffer");
            data.values_mut().for_each(|value| *value = Value::Null);
        }
        data
    }
}

/// Starts a run and takes its first step. Returns false if another one is under way.
pub fn start(options: Options, view: &mut MountView) -> Result<bool, ApiError> {
    if Run::load(view)?.state == State::Running {
        return Ok(false);
    }
    let phases = [
        (Phase::Certificates, options.tidy_cert_store),
        (Phase::NewCrls, options.tidy_revoked_certs),
        (Phase::Revocations, options.tidy_revoked_certs),
        (Phase::Issuers, options.tidy_expired_issuers),
        (Phase::Accounts, options.tidy_acme),
        (Phase::Bindings, options.tidy_acme),
    ];
    let phases = phases.into_iter().rev().filter_map(|(phase, is_on)| is_on.then_some(phase)).collect();
    let run = Run { options, phases, state: State::Running, started_ms: view.now_ms(), ..Run::default() };
    if run.options.tidy_revoked_certs {
        crl::raise_cutoff(run.cutoff_s(run.options.safety_buffer), view)?;
    }
    run.step(view).map(|()| true)
}

/// Takes the next step of the run.
pub fn run_task(view: &mut MountView) -> Result<(), ApiError> {
    Run::load(view)?.step(view)
}

/// Handles `tidy`.
pub fn tidy(_: &EngineRequest<'_>, fields: OptionFields, view: &mut MountView) -> HandlerResult {
    let mut options = Options::default();
    options.apply(fields, |name| invalid!("{name} must be greater than zero"))?;
    let warning = match options.has_operation() {
        true => "Tidy operation successfully started. Any information from the operation will be printed to Vault's \
                 server logs."
            .to_owned(),
        false => format!("Manual tidy requested but no tidy operations were set. {ENABLE_ONE}"),
    };
    Ok(match start(options, view)? {
        true => ResponseBody::Logical(Logical {
            status: Some(202),
            warnings: vec![warning],
            ..Logical::default()
        }),
        false => {
            ResponseBody::NoContent.with_warnings(vec!["Tidy operation already in progress.".to_owned()])
        }
    })
}

/// Handles `tidy-cancel`.
pub fn cancel(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let run = Run::load(view)?;
    if run.state != State::Running {
        let warning = "Tidy operation cannot be cancelled as none is currently running.";
        return Ok(ResponseBody::NoContent.with_warnings(vec![warning.to_owned()]));
    }
    run.end(State::Cancelled, view)?;
    status(request, NoFields, view)
}

/// Handles `tidy-status`.
pub fn status(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (run, has_counts) = (Run::load(view)?, AutoTidy::load(view)?.maintain_stored_certificate_counts);
    let mut data = run.to_json();
    data.extend(into_object(json!({
        "state": run.state,
        "internal_backend_uuid": uuid::format(&request.mount.id.0),
        "last_auto_tidy_finished": run.finished_ms.map_or_else(|| ZERO_TIME.to_owned(), rfc3339),
        "current_cert_store_count": has_counts.then_some(view.count(&[certificates::FOLDER])?),
        "current_revoked_cert_count": has_counts.then_some(view.count(&[REVOKED])?),
    })));
    Ok(ResponseBody::data(data))
}
