//! Lists of certificates and CAs with their names and expiry. Vault lists only serial numbers and ids.

use std::collections::BTreeMap;

use chrono::{DateTime, SecondsFormat};
use keystead_client::documents::{
    self, CertificateSummary, DetailedList, IssuerSummary, MAX_LISTED_CERTIFICATES,
};
use serde::Serialize;

use super::{
    ca::{Catalog, Issuer},
    certificates::{FOLDER, StoredCertificate},
    revocation,
    x509::Certificate,
};
use crate::{
    framework::{Access, Also, EngineRequest, EngineRoute, MountView, reads, route},
    logical::{ApiError, HandlerResult, Operation::List, ResponseBody, fields::NoFields},
    policy::Capability,
};

/// Maximum number of alternative names in the summary of one certificate.
const MAX_NAMES: usize = 100;

/// Returns the routes of both lists.
pub(super) fn routes() -> Vec<EngineRoute> {
    vec![
        route("certs/detailed", &[List], Access::Token, reads(list_certificates))
            .also(&[Also::NeedsIfWildcard(Capability::List, "certs/")]),
        route("issuers/detailed", &[List], Access::Token, reads(list_issuers)),
    ]
}

/// Returns what a list shows of a certificate.
pub fn summarize(certificate: &Certificate, revoked: bool) -> CertificateSummary {
    let time = |unix_s| {
        DateTime::from_timestamp(unix_s, 0).unwrap_or_default().to_rfc3339_opts(SecondsFormat::Secs, true)
    };
    let names = &certificate.names;
    let texts = names.dns.iter().chain(&names.uris).chain(&names.emails).cloned();
    CertificateSummary {
        serial_number: certificate.serial.clone(),
        common_name: certificate.subject.common_name.clone(),
        alt_names: texts.chain(names.ips.iter().map(ToString::to_string)).take(MAX_NAMES).collect(),
        not_before: time(certificate.not_before_s),
        not_after: time(certificate.not_after_s),
        is_ca: certificate.is_ca,
        revoked,
    }
}

fn list_certificates(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut page = request.original.page()?;
    let limit = page.limit.unwrap_or(usize::MAX).min(MAX_LISTED_CERTIFICATES + 1);
    page.limit = Some(limit);
    let mut names = view.list_page(&[FOLDER], &page)?;
    names.truncate(limit);
    if names.len() > MAX_LISTED_CERTIFICATES {
        return Err(ApiError::invalid(format!(
            "there are more than {MAX_LISTED_CERTIFICATES} certificates; list them in pages with \
             limit={MAX_LISTED_CERTIFICATES} and after=<serial number>"
        )));
    }
    let (keys, mut key_info) =
        (names.into_iter().map(|entry| entry.name).collect::<Vec<_>>(), BTreeMap::new());
    for serial in &keys {
        // A certificate that `tidy` has just deleted keeps its key, because a short page ends a list.
        if let Some(stored) = StoredCertificate::load(serial, view)? {
            let is_revoked = revocation::status(serial, view)?.is_some();
            key_info.insert(serial.clone(), summarize(&Certificate::parse(&stored.der)?, is_revoked));
        }
    }
    respond(&DetailedList { keys, key_info })
}

fn list_issuers(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (catalog, mut key_info) = (Catalog::load(view)?, BTreeMap::new());
    for issuer in Issuer::all(view)? {
        let summary = IssuerSummary {
            issuer_id: issuer.id.clone(),
            issuer_name: issuer.name.clone(),
            is_default: issuer.id == catalog.default_issuer,
            has_key: !issuer.key_id.is_empty(),
            certificate: summarize(&issuer.certificate, issuer.revoked_ms.is_some()),
        };
        key_info.insert(issuer.id.clone(), summary);
    }
    respond(&DetailedList { keys: key_info.keys().cloned().collect(), key_info })
}

fn respond<T: Default + Serialize>(list: &DetailedList<T>) -> HandlerResult {
    if list.keys.is_empty() {
        Err(ApiError::NotFound)
    } else {
        Ok(ResponseBody::data(documents::to_map(list)))
    }
}
