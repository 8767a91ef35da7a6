//! The secrets engine `pki`: a private certificate authority with Vault's API.
//!
//! Reading order: [`x509`] has the formats, [`ca`] the keys and issuers, [`roles`] the limits for
//! clients, and [`issuing`] signs. `docs/design/certificates.md` explains the decisions.
//!
//! As in Vault, an error can repeat a name from the request. Names in certificates are public.

/// Returns [`ApiError::Invalid`] with a formatted message.
macro_rules! invalid {
    ($($message:tt)+) => {
        $crate::logical::ApiError::Invalid(format!($($message)+))
    };
}

/// Leaves the function with `invalid!`, unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(invalid!($($message)+));
        }
    };
}

mod acme;
mod ca;
mod certificates;
mod config;
pub mod inventory;
mod issuing;
mod revocation;
mod roles;
pub mod x509;

use std::sync::LazyLock;

use crate::{
    framework::{
        Description, Effects, Engine, EngineRequest, FindDenial, Holdings, Keys, MountView, SecretLease,
        dispatch, hsm,
    },
    logical::{ApiError, HandlerResult},
};

/// The secrets engine `pki`.
pub struct Pki;

const HOLDINGS: Holdings = Holdings {
    keys: Some(Keys {
        records: &[&[ca::KEY_FOLDER]],
        warning: "Revocations that are newer than the restored data are lost, so those certificates are \
                  valid again. Revoke them again; the server logs have their serial numbers. Newer keys \
                  of CAs are lost, too.",
    }),
    effects: Effects::OnKeys,
    secret_fields: &["pem_bundle", "private_key", "key"],
};

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "pki",
    type_name: "pki",
    feature_level: 5,
    holdings: HOLDINGS,
    help: "A certificate authority. It issues X.509 certificates within the limits of roles, and revokes them.",
    routes: [
        issuing::routes(),
        // `cert/crl` must come before `cert/{serial}`.
        revocation::routes(),
        inventory::routes(),
        certificates::routes(),
        ca::routes(),
        roles::routes(),
        config::routes(),
        acme::routes(),
    ]
    .concat(),
});

impl Engine for Pki {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn handle(&self, request: &EngineRequest<'_>, view: &mut MountView) -> HandlerResult {
        hsm::destroy_unless_stored(view)?;
        ca::check_denials(request, request.path, view)?;
        dispatch(&DESCRIPTION.routes, request, view)
    }

    fn denials(&self) -> Option<FindDenial> {
        Some(ca::find_denial)
    }

    fn collect_garbage(&self, view: &mut MountView) -> Result<bool, ApiError> {
        Ok(revocation::notice_restore(view)? || acme::collect_garbage(view)?)
    }

    fn revoke_lease(&self, lease: &SecretLease, view: &mut MountView) -> Result<(), ApiError> {
        revocation::revoke_lease(lease, view)
    }

    fn gauges(&self, view: &mut MountView) -> Result<Vec<(metrics::Key, f64)>, ApiError> {
        revocation::gauges(view)
    }

    fn destructive_tasks(&self) -> &'static [(&'static str, &'static str)] {
        &[(hsm::DESTROY, "removed keys in the HSM")]
    }

    fn run_task(&self, task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        match *task {
            [hsm::DESTROY, name, ref ids @ ..] => hsm::destroy(name, ids, view),
            [acme::ACME, ..] => acme::run_task(task, view),
            _ => revocation::run_task(task, view),
        }
    }
}

/// Returns a refusal for which Vault has the status 500. Its clients recognize a missing issuer by that.
fn refusal(message: impl std::fmt::Display) -> ApiError {
    ApiError::Internal(format!("1 error occurred:\n\t* {message}\n\n"))
}
