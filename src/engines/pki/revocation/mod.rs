//! Revocation, CRLs, OCSP and `tidy`. `docs/revocation.md` describes them for operators.
//!
//! Reading order: `revoke` stores a revocation and appends it to the `entries` of its `authority`.
//! `crl` signs them, and `download` serves them. `ocsp` reads the revocation itself.

mod authority;
mod config;
mod crl;
mod download;
mod entries;
mod ocsp;
mod resign;
mod revoke;
mod tidy;
mod tidy_settings;

use std::time::Duration;

use bincode::{Decode, Encode};
use serde_json::{Map, Value};

pub use self::{
    crl::{gauges, notice_restore, refresh as issuers_changed},
    revoke::{revoke_der, status},
};
use super::{certificates::StoredCertificate, x509::Issued};
use crate::{
    framework::{
        Access::{Public, Token},
        EngineRequest, EngineRoute, LeaseTerms, MountView, SecretLease, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{List, Read, Update},
        ResponseBody,
        fields::NoFields,
        json::object,
        record::record,
    },
    state::tasks,
};

/// The folder of the revocations.
const REVOKED: &str = "revoked";

/// Returns the routes. They must come before `cert/{serial}`.
pub fn routes() -> Vec<EngineRoute> {
    let mut routes = vec![
        route("revoke", &[Update], Token, writes(revoke::revoke)),
        route("revoke-with-key", &[Update], Token, writes(revoke::with_key)),
        route("issuer/{issuer_ref}/revoke", &[Update], Token, writes(revoke::issuer)),
        route("certs/revoked", &[List], Token, reads(revoke::list)),
        route("config/crl", &[Read], Token, reads(config::read)),
        route("config/crl", &[Update], Token, writes(config::write)),
        route("crl/rotate", &[Read], Token, writes(crl::rotate)),
        route("crl/rotate-delta", &[Read], Token, reads(rotate_delta)),
        route("issuer/{issuer_ref}/resign-crls", &[Update], Token, reads(resign::resign)),
        route("issuer/{issuer_ref}/sign-revocation-list", &[Update], Token, reads(resign::sign_list)),
        route("ocsp", &[Update], Public, reads(ocsp::post)).raw_body(ocsp::MAX_BYTES),
        route("ocsp/*", &[Read], Public, reads(ocsp::get)).raw_rest(),
        route("tidy", &[Update], Token, writes(tidy::tidy)),
        route("tidy-cancel", &[Update], Token, writes(tidy::cancel)),
        route("tidy-status", &[Read], Token, reads(tidy::status)),
        route("config/auto-tidy", &[Read], Token, reads(tidy_settings::read)),
        route("config/auto-tidy", &[Update], Token, writes(tidy_settings::write)),
    ];
    for (path, delta) in [
        ("crl", "crl/delta"),
        ("crl/pem", "crl/delta/pem"),
        ("cert/crl", "cert/delta-crl"),
        ("issuer/{issuer_ref}/crl", "issuer/{issuer_ref}/crl/delta"),
        ("issuer/{issuer_ref}/crl/der", "issuer/{issuer_ref}/crl/delta/der"),
        ("issuer/{issuer_ref}/crl/pem", "issuer/{issuer_ref}/crl/delta/pem"),
    ] {
        routes.extend([
            route(path, &[Read], Public, reads(download::read))
                .headers(&[download::MODIFIED_SINCE])
                .also_without_quorum(),
            route(delta, &[Read], Public, reads(read_delta)),
        ]);
    }
    routes
}

fn read_delta(_: &EngineRequest<'_>, _: NoFields, _: &mut MountView) -> HandlerResult {
    // `vault pki health-check` stops at an error without the words "unable to find".
    Err(ApiError::NotFoundBecause(format!("unable to find a delta CRL. {}", config::NO_DELTA)))
}

fn rotate_delta(_: &EngineRequest<'_>, _: NoFields, _: &mut MountView) -> HandlerResult {
    let warning = "requested rebuild of delta CRL when delta CRL is not enabled; this is a no-op";
    Ok(ResponseBody::data(object([("success", true.into())])).with_warnings(vec![warning.to_owned()]))
}

/// Runs a scheduled task of this module.
pub fn run_task(task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
    match task {
        [crl::CRL] => crl::run_task(view),
        [tidy::TIDY] => tidy::run_task(view),
        [tidy_settings::AUTO_TIDY] => tidy_settings::run_task(view),
        _ => Err(ApiError::invalid("unknown task")),
    }
}

/// Schedules a task for the start of the second of `at_ms`. If that is near, the task is punctual.
fn schedule(at_ms: u64, task: &str, view: &mut MountView) -> Result<(), ApiError> {
    let at_ms = at_ms.max(view.now_ms()) / 1_000 * 1_000;
    if let wait_ms @ ..10_000 = at_ms.saturating_sub(view.now_ms()) {
        view.after_commit(move || {
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(wait_ms + 5)).await;
                tasks::wake();
            });
        });
    }
    view.schedule(at_ms, &[task])
}

/// The serial number of a certificate with a lease.
#[derive(Encode, Decode)]
struct Leased(String);
record!(Leased);

/// Returns the response for a role with `generate_lease`. The lease ends with the certificate.
pub fn lease(
    request: &EngineRequest<'_>,
    issued: &Issued,
    data: Map<String, Value>,
    view: &mut MountView,
) -> HandlerResult {
    let ttl_s = issued.not_after_s.unsigned_abs().saturating_sub(view.now_ms() / 1_000).max(1);
    // A lease that the mount has shortened would revoke the certificate early.
    let mut request = *request;
    request.limits.max_s = request.limits.max_s.max(ttl_s);
    view.lease(&request, &LeaseTerms { ttl_s, ..LeaseTerms::default() }, &Leased(issued.serial.clone()), data)
}

/// Revokes the certificate of a lease, unless it has expired.
pub fn revoke_lease(lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
    let Leased(serial) = view.leased(lease)?;
    StoredCertificate::load(&serial, view)?
        .map_or(Ok(()), |stored| revoke_der(&stored.der, 0, view).map(drop))
}
