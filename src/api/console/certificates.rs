//! The pages about `pki` engines: their CAs, their certificates, and the revocation of one.

use std::sync::Arc;

use askama::Template;
use axum::body::Body;
use keystead_client::documents::{CertificateSummary, DetailedList, IssuerSummary, MAX_LISTED_CERTIFICATES};
use keystead_raft::wall_ms;
use keystead_tls::{Certificate, certificates_from_pem};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    form::{Confirmation, finish},
    format::{self, JsonFields as _, encode_path},
    page::{PageResult, download, redirect},
    page_request::{PageRequest, unless_denied},
    secrets::{mount_of, visible_mounts},
    settings::records,
};
use crate::{
    engines::pki::{inventory::summarize, x509},
    logical::{ApiError, Operation::List, time::parse_rfc3339},
};

const PREFIX: &str = "/ui/certificates/";
/// Number of certificates that one page searches. The API sorts them only by serial number.
const SEARCHED: usize = 5 * MAX_LISTED_CERTIFICATES;
/// Number of certificates that one page shows.
const SHOWN: usize = 100;

/// Returns the address of the page for a `pki` mount.
pub(super) fn url(mount: &str) -> String {
    format!("{PREFIX}{}", encode_path(mount))
}

/// Returns the state of a certificate. It is `expiring` in the last fifth of its lifetime.
fn state(certificate: &CertificateSummary) -> &'static str {
    let [start_ms, end_ms] =
        [&certificate.not_before, &certificate.not_after].map(|time| parse_rfc3339(time).unwrap_or_default());
    match certificate.state(wall_ms()) {
        "valid" if certificate.is_expired(wall_ms() + end_ms.saturating_sub(start_ms) / 5) => "expiring",
        state => state,
    }
}

fn title(certificate: &CertificateSummary) -> &str {
    certificate.names().first().copied().unwrap_or(&certificate.serial_number)
}

#[derive(Template)]
#[template(path = "certificate_mounts.html")]
struct MountsPage<'a> {
    mounts: Vec<(&'a str, &'a Value)>,
}

#[derive(Template)]
#[template(path = "certificate_list.html")]
struct ListPage<'a> {
    request: &'a PageRequest,
    mount: &'a str,
    /// Each is `None` if the user may not list it.
    issuers: Option<Vec<IssuerSummary>>,
    found: Option<Search>,
}

/// The result of a search in the certificates of a mount.
#[derive(Default)]
struct Search {
    /// The matches that expire first.
    shown: Vec<CertificateSummary>,
    matches: usize,
    /// The last serial number that was searched, if the mount can have more.
    last: Option<String>,
}

#[derive(Template)]
#[template(path = "certificate.html")]
struct CertificatePage<'a> {
    request: &'a PageRequest,
    mount: &'a str,
    summary: CertificateSummary,
    details: Certificate,
    pem: &'a str,
    revocation: Option<Confirmation>,
}

/// Lists the `pki` engines, or opens the only one.
pub(super) async fn list_mounts(request: Arc<PageRequest>) -> PageResult {
    let visible = visible_mounts(&request).await?;
    let mut mounts = visible.entries("secret");
    mounts.retain(|(_, mount)| mount.text("type") == "pki");
    mounts.sort_by_key(|&(path, _)| path.trim_end_matches('/'));
    match mounts[..] {
        [(only, _)] => redirect(&url(only)),
        _ => request.show("Certificates", &MountsPage { mounts }),
    }
}

/// Shows a mount, `cert/SERIAL` or `issuer/ID`, or revokes a certificate.
pub(super) async fn handle(request: Arc<PageRequest>) -> PageResult {
    let path = request.path_below(PREFIX)?;
    let details = mount_of(&request, &path, &["pki"]).await?;
    let mount = details.text("path");
    match path.strip_prefix(mount).unwrap_or_default().split('/').collect::<Vec<_>>()[..] {
        [""] => show_list(&request, mount).await,
        ["cert" | "issuer", _] => show_certificate(&request, mount, &path).await,
        _ => Err(ApiError::NotFound),
    }
}

async fn list<T: Default + DeserializeOwned>(
    request: &PageRequest,
    path: &str,
    after: &str,
) -> Result<DetailedList<T>, ApiError> {
    match request.call(List, path, json!({ "after": after, "limit": MAX_LISTED_CERTIFICATES })).await {
        Err(ApiError::NotFound) => Ok(DetailedList::default()),
        answer => answer?.parse(),
    }
}

async fn show_list(request: &PageRequest, mount: &str) -> PageResult {
    let issuers =
        unless_denied(list::<IssuerSummary>(request, &format!("{mount}issuers/detailed"), "").await)?;
    let issuers = issuers.map(|list| {
        let mut issuers: Vec<_> = list.key_info.into_values().collect();
        issuers.sort_by_key(|issuer| (!issuer.is_default, !issuer.has_key));
        issuers
    });
    let found = unless_denied(search(request, mount).await)?;
    request.show("Certificates", &ListPage { request, mount, issuers, found })
}

/// Finds the certificates that the parameters `filter`, `state` and `after` select.
async fn search(request: &PageRequest, mount: &str) -> Result<Search, ApiError> {
    let is_wanted = |certificate: &CertificateSummary| {
        certificate.matches(request.query("filter").trim())
            && match request.query("state") {
                "all" => true,
                "" => certificate.state(wall_ms()) == "valid",
                wanted => state(certificate) == wanted,
            }
    };
    let mut search = Search { last: Some(request.query("after").to_owned()), ..Search::default() };
    for _ in 0..SEARCHED / MAX_LISTED_CERTIFICATES {
        let Some(after) = &search.last else { break };
        let page = list::<CertificateSummary>(request, &format!("{mount}certs/detailed"), after).await?;
        search.last = page.keys.get(MAX_LISTED_CERTIFICATES - 1).cloned();
        search.shown.extend(page.key_info.into_values().filter(is_wanted));
    }
    search.matches = search.shown.len();
    search.shown.sort_by(|one, other| one.not_after.cmp(&other.not_after));
    search.shown.truncate(SHOWN);
    Ok(search)
}

async fn show_certificate(request: &PageRequest, mount: &str, path: &str) -> PageResult {
    let answer = request.read(path).await?;
    let pem = answer.text("certificate").trim();
    let parsed = || {
        let der = certificates_from_pem(pem.as_bytes(), path).ok()?.into_iter().next()?;
        let details = Certificate::parse_pem(pem.as_bytes(), path).ok()?.into_iter().next()?;
        Some((
            summarize(&x509::Certificate::parse(&der).ok()?, answer.number("revocation_time") > 0),
            details,
        ))
    };
    let (summary, details) = parsed().ok_or(ApiError::NotFound)?;
    let name = title(&summary).to_owned();
    if request.query("view") == "pem" {
        let file =
            name.replace(|character: char| !character.is_ascii_alphanumeric() && character != '.', "-");
        return download(&format!("{file}.pem"), Body::from(format!("{pem}\n")));
    }
    let (revoke, mut error) = (format!("{mount}revoke"), None);
    if request.is_post() {
        let revoked = async {
            request.check_confirmation(&name)?;
            request.write_for_envelope(&revoke, json!({ "serial_number": summary.serial_number })).await
        };
        match revoked.await {
            Ok(answer) => return finish(request, &answer, &url(path), "revoked"),
            Err(failure) => error = Some(failure),
        }
    }
    let is_revocable = !summary.is_ca
        && summary.state(wall_ms()) == "valid"
        && request.capabilities(&[&revoke]).await?.is_granted_or_unknown("update", &revoke);
    let revocation = is_revocable.then(|| Confirmation {
        label: "Revoke".to_owned(),
        name: name.clone(),
        effect: "Clients that check the CRL or OCSP then refuse this certificate. It cannot be undone."
            .to_owned(),
    });
    request.show_with(error, &name, &CertificatePage { request, mount, summary, details, pem, revocation })
}
