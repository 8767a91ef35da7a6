//! The paths that serve CRLs, on every node and without a token. They never sign.

use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    authority,
    config::Config,
    crl::{CRL, SignedCrl},
    entries,
};
use crate::{
    engines::pki::{
        ca::{Catalog, Issuer},
        x509::pem,
    },
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, HttpResponse, ResponseBody, Timestamp, fields::NoFields, json::object,
    },
    state::{Cacheable, Preparation, blocking_if},
};

/// The header with which a client avoids the download of a CRL that it has.
pub const MODIFIED_SINCE: &str = "if-modified-since";
/// For so long after a change, a request waits for the task that signs the new CRL.
const WAIT_MS: u64 = 2_500;

/// A CRL whose bytes all responses share. They are assembled at their first use.
struct CachedCrl {
    signed: SignedCrl,
    /// DER, and PEM with a final line break.
    forms: Mutex<[Option<Bytes>; 2]>,
}

// The bytes do not count for the limit of the cache, which would refuse a large CRL. Each request
// would then assemble it again.
impl Cacheable for CachedCrl {
    type Stored = SignedCrl;

    fn parse(signed: SignedCrl) -> Result<Self, ApiError> {
        Ok(Self { signed, forms: Mutex::default() })
    }
}

impl CachedCrl {
    fn bytes(&self, authority: &str, as_pem: bool, view: &mut MountView) -> Result<Bytes, ApiError> {
        if let Some(bytes) = self.forms.try_lock().and_then(|forms| forms[usize::from(as_pem)].clone()) {
            return Ok(bytes);
        }
        blocking_if(true, || {
            let form = &mut self.forms.lock()[usize::from(as_pem)];
            if form.is_none() {
                let der = self.signed.assemble(authority, view)?;
                *form = Some(if as_pem { (pem("X509 CRL", &der) + "\n").into() } else { der.into() });
            }
            Ok(form.clone().unwrap_or_default())
        })
    }
}

/// Handles `crl`, `cert/crl` and `issuer/{issuer_ref}/crl`, with their formats.
pub fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (has_reference, is_json) = (request.path.starts_with("issuer/"), request.path.ends_with("/crl"));
    let as_pem = is_json || request.path.ends_with("/pem");
    let content_type = if as_pem { "application/x-pem-file" } else { "application/pkix-crl" };
    let reference = if has_reference { request.param("issuer_ref") } else { "default" };
    if !has_reference && !is_json && Issuer::find(reference, view)?.is_none() {
        return Ok(HttpResponse::new(204, content_type, "").into());
    }
    let authority = authority::of(&*Issuer::require(reference, view)?);
    let crl = view.cached::<CachedCrl>(&[CRL, &authority])?;
    let issuers_changed_ms = Catalog::load(view)?.modified_ms;
    wait_for_newer(crl.as_ref().map(|crl| &crl.signed), &authority, issuers_changed_ms, view)?;
    let Some(crl) = crl else { return Err(missing(&authority, view)?) };
    let modified_s = (crl.signed.signed_ms.max(issuers_changed_ms) / 1_000).cast_signed();
    // A second CRL may follow within the same second, so an equal time does not count.
    if request
        .header(MODIFIED_SINCE)
        .and_then(Timestamp::parse_http)
        .is_some_and(|since| modified_s < since.unix())
    {
        return Ok(HttpResponse::empty(304).into());
    }
    let mut bytes = crl.bytes(&authority, as_pem, view)?;
    // As in Vault, the older paths have no final line break.
    bytes.truncate(bytes.len() - usize::from(as_pem && !has_reference));
    Ok(match (is_json, has_reference) {
        (false, _) => HttpResponse::new(200, content_type, bytes).into(),
        (true, true) => ResponseBody::data(object([("crl", String::from_utf8_lossy(&bytes).into())])),
        (true, false) => ResponseBody::data(object([
            ("certificate", String::from_utf8_lossy(&bytes).into()),
            ("revocation_time", 0.into()),
            ("revocation_time_rfc3339", "".into()),
        ])),
    })
}

/// Delays a request once if the CRL is about to be replaced, so that a client sees its own change.
fn wait_for_newer(
    crl: Option<&SignedCrl>,
    authority: &str,
    issuers_changed_ms: u64,
    view: &mut MountView,
) -> Result<(), ApiError> {
    let (config, restored_ms) = (Config::load(view)?, view.restored_ms()?);
    let count = view.without_dependency(|view| entries::count(authority, view))?;
    let changed_ms = match crl.map(|crl| crl.basis) {
        None => issuers_changed_ms,
        // The restore itself takes some time.
        Some(basis) if basis.restored_ms != restored_ms => view.now_ms().min(restored_ms + 60_000),
        Some(basis) if basis.selection.count < count.total && !config.auto_rebuild && !config.disable => {
            count.changed_ms
        }
        Some(_) => return Ok(()),
    };
    let Some(wait_ms) = (changed_ms + WAIT_MS).checked_sub(view.now_ms()) else { return Ok(()) };
    view.unbind_all();
    view.prepare(|_| {
        Ok(Preparation::new(async move {
            tokio::time::sleep(Duration::from_millis(wait_ms.min(WAIT_MS))).await;
            Ok(())
        }))
    })
}

fn missing(authority: &str, view: &mut MountView) -> Result<ApiError, ApiError> {
    Ok(match authority::crl_signers(view)?.contains_key(authority) {
        true => ApiError::Busy(
            "the first CRL of this issuer is not signed yet; try again, or read crl/rotate".to_owned(),
        ),
        false => ApiError::NotFoundBecause(
            "unable to find CRL for issuer: it needs its key and the usage crl-signing".to_owned(),
        ),
    })
}
