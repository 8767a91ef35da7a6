//! Certificates: issuing, download, revocation (RFC 8555, sections 7.4 and 7.6), and renewal (RFC 9773).

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::json;

use super::{
    HOUR_MS,
    account::{self, Account},
    directory::Directory,
    identifier::Identifier,
    jws::{self, Jws},
    order::{Issued, Order, Status},
    problem::{Error, Kind, Problem},
    request::{Reply, Sender, json_response},
    time_text,
};
use crate::{
    engines::pki::{
        ca::Issuer,
        certificates::StoredCertificate,
        issuing, revocation,
        roles::Role,
        x509::{self, AltNames, Certificate, Csr},
    },
    framework::MountView,
    logical::{ApiError, HttpResponse},
};

/// `ub-common-name` of RFC 5280.
const MAX_COMMON_NAME_BYTES: usize = 64;
/// Maximum length of a serial number, with a zero for its sign.
const MAX_SERIAL_BYTES: usize = 21;
/// The reasons for a revocation that a subscriber can know (RFC 5280, section 5.3.1).
const REASONS: [u8; 5] = [0, 1, 3, 4, 5];

#[derive(Deserialize)]
struct FinalizeFields {
    csr: String,
}

/// Handles `order/{order_id}/finalize`. The certificate and the order are one transaction.
pub(super) fn finalize(
    directory: &Directory<'_>,
    message: &Jws,
    account: Account,
    view: &mut MountView,
) -> Reply {
    let mut order = Order::find(directory, &account, view)?;
    let status = order.status(view.now_ms());
    if status != Status::Ready {
        return Kind::OrderNotReady.fail(format!("the order has the status {}", json!(status)));
    }
    let csr = Csr::parse(&jws::decode(&message.fields::<FinalizeFields>()?.csr)?)
        .map_err(as_problem(Kind::BadCsr))?;
    let identifiers = order.identifiers();
    check_csr(&csr, &identifiers, message)?;
    // The role may have changed since the order was created.
    identifiers.iter().try_for_each(|identifier| directory.check_allowed(identifier))?;
    let issued = sign(directory, &csr, identifiers, view).map_err(as_problem(Kind::BadCsr))?;

    let (mount, serial, names) =
        (view.mount_path().to_owned(), issued.serial.clone(), order.names().join(","));
    order.complete(issued, view)?;
    account::release(&account.id, view)?;
    view.after_commit(move || {
        metrics::counter!("keystead_acme_orders_completed_total").increment(1);
        tracing::info!(mount, account = account.id, serial, names, "an ACME order was completed");
    });
    Ok(order.response(200, directory, view.now_ms()))
}

fn check_csr(csr: &Csr, ordered: &[Identifier], message: &Jws) -> Result<(), Problem> {
    let AltNames { dns, ips, emails, uris, others, has_unknown } = &csr.names;
    if *has_unknown || !emails.is_empty() || !uris.is_empty() || !others.is_empty() {
        return Kind::BadCsr.fail("the CSR may have only DNS names and IP addresses");
    }
    let mut requested: BTreeSet<_> =
        dns.iter().map(|name| Identifier::Dns(name.to_ascii_lowercase())).collect();
    requested.extend(ips.iter().copied().map(Identifier::Ip).chain(common_name(csr)));
    if requested != ordered.iter().cloned().collect() {
        return Kind::BadCsr.fail("the CSR must have exactly the names of the order");
    }
    if csr.is_ca {
        return Kind::BadCsr.fail("the CSR must not ask for a CA certificate");
    }
    if message.is_signed_by_der(&csr.public_key.der) {
        return Kind::BadCsr.fail("the CSR must not have the key of the account");
    }
    Ok(())
}

fn common_name(csr: &Csr) -> Option<Identifier> {
    (!csr.subject.common_name.is_empty()).then(|| Identifier::from_text(&csr.subject.common_name))
}

/// Signs the validated names. The CSR gives only the key, and says which name is the common name.
fn sign(
    directory: &Directory<'_>,
    csr: &Csr,
    identifiers: Vec<Identifier>,
    view: &mut MountView,
) -> Result<Issued, ApiError> {
    let Directory { request, issuer, role, server, .. } = directory;
    let mut names = AltNames::default();
    for identifier in identifiers {
        match identifier {
            Identifier::Dns(name) => names.dns.push(name),
            Identifier::Ip(ip) => names.ips.push(ip),
        }
    }
    let fitting = || names.dns.iter().filter(|name| name.len() <= MAX_COMMON_NAME_BYTES);
    let chosen = fitting().find(|name| name.eq_ignore_ascii_case(&csr.subject.common_name));
    let common_name = chosen.or_else(|| fitting().next()).cloned().unwrap_or_default();
    let role = Role { require_cn: false, ..role.clone() };
    let max_ttl_s = server.config.max_ttl.0;
    let signed =
        issuing::sign_names(request, &role, issuer, &csr.public_key, &common_name, names, max_ttl_s, view)?;
    Ok(Issued { serial: signed.serial, issuer_id: issuer.id.clone(), expires_ms: to_ms(signed.not_after_s) })
}

/// Handles `order/{order_id}/cert`: returns the certificate and the chain of its issuer.
pub(super) fn download(directory: &Directory<'_>, _: &Jws, account: Account, view: &mut MountView) -> Reply {
    let Some(issued) = Order::find(directory, &account, view)?.issued else {
        return Kind::OrderNotReady.fail("the order has no certificate");
    };
    let stored = StoredCertificate::load(&issued.serial, view)?.ok_or_else(missing)?;
    let issuer = Issuer::find(&issued.issuer_id, view)?;
    let chain = [&stored.der].into_iter().chain(issuer.iter().flat_map(|issuer| &issuer.chain));
    let text: String = chain.map(|der| x509::pem("CERTIFICATE", der) + "\n").collect();
    Ok(HttpResponse::new(200, "application/pem-certificate-chain", text))
}

#[derive(Deserialize)]
struct RevokeFields {
    certificate: String,
    reason: Option<u8>,
}

/// Handles `revoke-cert`, for the account that has ordered a certificate or the holder of its key.
pub(super) fn revoke(_: &Directory<'_>, message: &Jws, sender: Sender, view: &mut MountView) -> Reply {
    let fields: RevokeFields = message.fields()?;
    let reason = fields.reason.unwrap_or_default();
    if !REASONS.contains(&reason) {
        return Kind::BadRevocationReason.fail(format!("the reason must be one of {REASONS:?}"));
    }
    let sent = Certificate::parse(&jws::decode(&fields.certificate)?).map_err(as_problem(Kind::Malformed))?;
    // A client can put any serial number into a certificate for its own key.
    find(&sent.serial, view)?.filter(|stored| stored.der == sent.der).ok_or_else(missing)?;
    let is_allowed = match sender {
        Sender::Account(account) => Order::owner_of(&sent.serial, view)? == Some(account.id),
        Sender::Key(_) => !sent.is_ca && message.is_signed_by_der(&sent.public_key.der),
    };
    if !is_allowed {
        return Kind::Unauthorized.fail("only its account or its own key can revoke a certificate");
    }
    if revocation::status(&sent.serial, view)?.is_some() {
        return Kind::AlreadyRevoked.fail("the certificate is revoked already");
    }
    match revocation::revoke_der(&sent.der, reason, view).map_err(as_problem(Kind::Malformed))? {
        Some(_) => Ok(HttpResponse::empty(200)),
        None => Kind::Malformed.fail("the certificate has expired"),
    }
}

/// Handles `renewal-info/{certificate_id}`: says when a client should renew a certificate.
pub(super) fn renewal_info(directory: &Directory<'_>, view: &mut MountView) -> Reply {
    let Some((key_id, serial)) = directory.request.param("certificate_id").split_once('.') else {
        return Kind::Malformed.fail("the id must be the authority key id, a dot and the serial number");
    };
    let (key_id, serial) = (jws::decode(key_id)?, x509::format_serial(&jws::decode(serial)?));
    let stored = find(&serial, view)?.ok_or_else(missing)?;
    let certificate = Certificate::parse(&stored.der)?;
    if certificate.authority_key_id != key_id {
        return Err(missing().into());
    }
    let is_revoked = revocation::status(&serial, view)?.is_some()
        || Issuer::find(&stored.issuer_id, view)?.is_some_and(|issuer| issuer.revoked_ms.is_some());
    let expires_ms = to_ms(certificate.not_after_s);
    let lifetime_ms = expires_ms.saturating_sub(to_ms(certificate.not_before_s));
    let (start_ms, end_ms) = if is_revoked {
        (view.now_ms() - 2 * HOUR_MS, view.now_ms() - HOUR_MS)
    } else {
        (expires_ms - lifetime_ms / 3, expires_ms - lifetime_ms / 4)
    };
    let document = json!({ "suggestedWindow": { "start": time_text(start_ms), "end": time_text(end_ms) } });
    let next_question_s = (lifetime_ms / 20).clamp(60_000, 6 * HOUR_MS) / 1_000;
    Ok(json_response(200, &document).header("retry-after", next_question_s.to_string()))
}

/// Reads the certificate with a serial number from a client, which can have any length.
fn find(serial: &str, view: &mut MountView) -> Result<Option<StoredCertificate>, ApiError> {
    if (1..3 * MAX_SERIAL_BYTES).contains(&serial.len()) {
        StoredCertificate::load(serial, view)
    } else {
        Ok(None)
    }
}

fn missing() -> Problem {
    Problem::not_found("the certificate")
}

/// Converts a refusal of the engine into a problem. Other errors stay what they are.
fn as_problem(kind: Kind) -> impl Fn(ApiError) -> Error {
    move |error| match error {
        ApiError::Invalid(reason) | ApiError::Refused(reason) => kind.because(reason).into(),
        other => other.into(),
    }
}

fn to_ms(unix_s: i64) -> u64 {
    u64::try_from(unix_s).unwrap_or_default() * 1_000
}
