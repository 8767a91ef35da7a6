//! Revokes certificates and issuers.

use bincode::{Decode, Encode};
use keystead_keys::{StoredVersion, decode_pem};
use schemars::JsonSchema;
use serde::Deserialize;
use x509_cert::der::oid::db::rfc5280;

use super::{REVOKED, authority, config::Config, crl, entries};
use crate::{
    engines::pki::{
        ca::{Catalog, Issuer},
        certificates::StoredCertificate,
        x509::{
            Certificate, PublicKey,
            der::{self, Tag},
        },
    },
    framework::{EngineRequest, MountView, list_response},
    logical::{
        ApiError, HandlerResult, ResponseBody, fields::NoFields, json::object, record::record, time::rfc3339,
    },
    secret::{SecretString, wiping_stack},
    state::{CpuQueue, Preparation},
};

/// In place of an authority: a root is not on its own CRL.
const NO_CRL: &str = "none";
/// A shorter text is no PEM block.
const MIN_PEM_BYTES: usize = 64;

/// The revocation of a certificate. Its name is the serial number.
#[derive(Encode, Decode)]
pub struct Revoked {
    /// Cluster time of the revocation.
    pub revoked_ms: u64,
    /// Id of the issuer. It is empty if the mount did not have the issuer.
    pub issuer_id: String,
    /// Id of the authority that has signed the certificate.
    pub(super) authority: String,
    /// The name of the issuer in the certificate, in DER. Another CA may use the same serial number.
    pub issuer_name: Vec<u8>,
    /// The `CRLReason` (RFC 5280, section 5.3.1). 0 is unspecified.
    pub(super) reason: u8,
}
record!(Revoked);

impl Revoked {
    /// Whether the certificate is from this issuer, which the mount may have got after the revocation.
    pub(super) fn is_from(&self, issuer: &Issuer) -> bool {
        self.authority == authority::of(issuer)
            || (self.issuer_id.is_empty() && self.issuer_name == issuer.certificate.subject.der)
    }
}

#[derive(Deserialize, JsonSchema)]
pub struct RevokeFields {
    /// Serial number of a stored certificate, in hexadecimal with colons or hyphens.
    serial_number: Option<String>,
    /// The certificate in PEM, instead of its serial number. An issuer of this mount must have signed it.
    certificate: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
pub struct WithKeyFields {
    /// Serial number of a stored certificate, in hexadecimal with colons or hyphens.
    serial_number: Option<String>,
    /// The certificate in PEM, instead of its serial number. An issuer of this mount must have signed it.
    certificate: Option<String>,
    /// The private key of the certificate in PEM. It is not stored.
    private_key: Option<SecretString>,
}

/// Returns the revocation of the certificate or issuer with this normalized serial number.
pub fn status(serial: &str, view: &mut MountView) -> Result<Option<Revoked>, ApiError> {
    view.get(&[REVOKED, serial])
}

/// Revokes a certificate that this mount has signed, with a `CRLReason`. `None` if it has expired.
pub fn revoke_der(der: &[u8], reason: u8, view: &mut MountView) -> Result<Option<Revoked>, ApiError> {
    let certificate = Certificate::parse(der)?;
    let (serial, issuers) = (&certificate.serial, Issuer::all(view)?);
    if let Some(issuer) = issuers.iter().find(|issuer| is_same(&issuer.certificate, &certificate)) {
        return Err(invalid!("adding issuer (id: {}) to its own CRL is not allowed", issuer.id));
    }
    let stored = StoredCertificate::load(serial, view)?;
    ensure!(
        stored.as_ref().is_none_or(|stored| stored.der == der),
        "certificate with same serial but unequal value already present in this cluster's storage; refusing to revoke"
    );
    let issuer =
        issuers.iter().find(|issuer| stored.as_ref().is_some_and(|stored| stored.issuer_id == issuer.id));
    let issuer = issuer.filter(|issuer| issuer.certificate.subject.der == certificate.issuer);
    let issuer =
        issuer.or_else(|| issuers.iter().find(|issuer| certificate.is_signed_by(&issuer.certificate)));
    ensure!(
        stored.is_some() || issuer.is_some(),
        "unable to verify signature on presented cert from any present issuer in this mount; certificates from \
         previous CAs will need to have their issuing CA and key re-imported if revocation is necessary"
    );
    // As in Vault. It includes the lease of a certificate, which ends at about the same time.
    if certificate.not_after_s < (view.now_ms() / 1_000 + 2).cast_signed() {
        return status(serial, view);
    }
    let revoked = add(&certificate, issuer.map(|issuer| &**issuer), reason, view)?;
    if stored.is_none() {
        let (issuer_id, not_after_s) = (revoked.issuer_id.clone(), certificate.not_after_s);
        StoredCertificate { der: der.to_vec(), issuer_id, not_after_s }.save(serial, view)?;
    }
    Ok(Some(revoked))
}

fn is_same(one: &Certificate, other: &Certificate) -> bool {
    one.serial == other.serial && one.issuer == other.issuer
}

/// Stores a revocation unless it exists, and adds it to the CRL.
fn add(
    certificate: &Certificate,
    issuer: Option<&Issuer>,
    reason: u8,
    view: &mut MountView,
) -> Result<Revoked, ApiError> {
    let serial = certificate.serial.clone();
    let authority = issuer.map_or_else(|| authority::named_by(certificate), authority::of);
    let revoked_ms = match status(&serial, view)? {
        Some(earlier) if earlier.authority == authority || issuer.is_none() => return Ok(earlier),
        // Its issuer was missing, and is back.
        Some(earlier) if earlier.authority == authority::named_by(certificate) => earlier.revoked_ms,
        Some(_) => {
            return Err(invalid!(
                "another CA has a revoked certificate with serial {serial}; use one mount for each of them"
            ));
        }
        None => view.now_ms(),
    };
    let (_, read) = x509_parser::parse_x509_certificate(&certificate.der)
        .map_err(|error| ApiError::internal("reading a serial number", &error))?;
    let extensions = match reason {
        0 => Vec::new(),
        _ => authority::extension(rfc5280::ID_CE_CRL_REASONS, false, &der::tlv(Tag::Enumerated, &[reason])),
    };
    let entry = authority::entry(read.raw_serial(), (revoked_ms / 1_000).cast_signed(), &extensions);
    let list = if issuer.is_some_and(|issuer| is_same(&issuer.certificate, certificate)) {
        NO_CRL
    } else {
        &authority
    };
    entries::append(list, certificate.not_after_s.unsigned_abs(), entry, view)?;
    crl::publish_entry(list, view)?;
    let issuer_id = issuer.map(|issuer| issuer.id.clone()).unwrap_or_default();
    let revoked =
        Revoked { revoked_ms, issuer_id, authority, issuer_name: certificate.issuer.clone(), reason };
    view.put(&[REVOKED, &serial], &revoked)?;
    // An almost full disk must not keep a stolen key valid.
    view.mark_delete();
    let mount = view.mount_path().to_owned();
    view.after_commit(move || {
        metrics::counter!("keystead_pki_revocations_total").increment(1);
        tracing::info!(mount, serial, "a certificate was revoked");
    });
    Ok(revoked)
}

/// Handles `revoke`.
pub fn revoke(request: &EngineRequest<'_>, fields: RevokeFields, view: &mut MountView) -> HandlerResult {
    respond(&find(request, fields, view)?, view)
}

/// Handles `revoke-with-key`.
pub fn with_key(request: &EngineRequest<'_>, fields: WithKeyFields, view: &mut MountView) -> HandlerResult {
    let WithKeyFields { serial_number, certificate, private_key } = fields;
    let certificate = find(request, RevokeFields { serial_number, certificate }, view)?;
    let pem = private_key
        .ok_or_else(|| invalid!("Must have private key to revoke via the /revoke-with-key path."))?;
    ensure!(
        pem.len() >= MIN_PEM_BYTES,
        "Provided data for private_key was too short; perhaps a path was passed to the API rather than the \
         contents of a PEM file?"
    );
    let derive = move || wiping_stack::<{ keystead_keys::SLOW_STACK_BYTES }, _>(|| public_part(&pem));
    view.prepare(|_| {
        Ok(Preparation::on_cpu(CpuQueue::KeyOperations, &request.original.client_address, derive))
    })?;
    let (proved, certified) = (view.prepared::<PublicKey>()?, &certificate.public_key);
    ensure!(proved.bytes == certified.bytes, "provided private key does not match certificate's public key");
    respond(&certificate, view)
}

/// Returns the public key of a private key. The import checks that they belong together.
fn public_part(pem: &SecretString) -> Result<PublicKey, ApiError> {
    let block =
        decode_pem(pem.expose()).into_iter().flatten().find(|(label, _)| label.ends_with("PRIVATE KEY"));
    let (_, der) =
        block.ok_or_else(|| invalid!("provided key PEM block contained no data or failed to parse"))?;
    PublicKey::of(&StoredVersion::import_private_key(&der, 0)?)
}

/// Returns the certificate that a request names.
fn find(
    request: &EngineRequest<'_>,
    fields: RevokeFields,
    view: &mut MountView,
) -> Result<Certificate, ApiError> {
    let certificate = match (fields.serial_number, fields.certificate.filter(|pem| !pem.is_empty())) {
        (None, None) => return Err(invalid!("The serial number or certificate to revoke must be provided.")),
        (Some(serial), None) => {
            ensure!(!serial.is_empty(), "The serial number must be provided");
            let stored = StoredCertificate::load(&serial, view)?;
            Certificate::parse(
                &stored.ok_or_else(|| invalid!("certificate with serial {serial:.200} not found."))?.der,
            )?
        }
        (serial, Some(pem)) => {
            ensure!(
                serial.is_none_or(|serial| serial.is_empty()),
                "Must provide either the certificate or the serial to revoke; not both."
            );
            ensure!(
                pem.len() >= MIN_PEM_BYTES,
                "provided certificate data was too short; perhaps a path was passed to the API rather than the \
                 contents of a PEM file"
            );
            let block = decode_pem(&pem).into_iter().flatten().find(|(label, _)| *label == "CERTIFICATE");
            Certificate::parse(&block.ok_or_else(|| invalid!("certificate contains no PEM data"))?.1)?
        }
    };
    if is_denied(request, &certificate.serial) { Err(ApiError::PermissionDenied) } else { Ok(certificate) }
}

/// Whether `denied_parameters` of a policy names this serial number, in any usual spelling.
fn is_denied(request: &EngineRequest<'_>, serial: &str) -> bool {
    let allows = |serial: &str| {
        let mut data = object([("serial_number", serial.into())]);
        let others = request.original.data.keys().filter(|name| *name != "serial_number");
        data.extend(others.map(|name| (name.clone(), "".into())));
        request.caller_may_write(request.path, &data)
    };
    let spellings = [":", "-", ""].map(|separator| serial.replace(':', separator));
    // A list of allowed values refuses the first call, too. It has already been applied.
    allows("any") && spellings.iter().any(|serial| !allows(serial) || !allows(&serial.to_uppercase()))
}

fn respond(certificate: &Certificate, view: &mut MountView) -> HandlerResult {
    let Some(revoked) = revoke_der(&certificate.der, 0, view)? else {
        let warning =
            format!("certificate with serial {} already expired; refusing to add to CRL", certificate.serial);
        return Ok(ResponseBody::NoContent.with_warnings(vec![warning]));
    };
    let mut warnings = Vec::new();
    if !authority::crl_signers(view)?.contains_key(&revoked.authority) {
        warnings.push(
            "The certificate is on no CRL, because no issuer of this mount can sign it. Import its issuer with the \
             key and the usage crl-signing, and revoke it again."
                .to_owned(),
        );
    }
    if view.count(&[REVOKED])? >= Config::load(view)?.max_crl_entries.try_into().unwrap_or(u64::MAX) {
        warnings.push(
            "The CRLs exceed max_crl_entries of config/crl. Run tidy with tidy_revoked_certs=true."
                .to_owned(),
        );
    }
    let data = object([
        ("revocation_time", (revoked.revoked_ms / 1_000).into()),
        ("revocation_time_rfc3339", rfc3339(revoked.revoked_ms).into()),
        ("state", "revoked".into()),
    ]);
    Ok(ResponseBody::data(data).with_warnings(warnings))
}

/// Handles `issuer/{issuer_ref}/revoke`.
pub fn issuer(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let issuer = Issuer::require(request.param("issuer_ref"), view)?;
    let (certificate, all) = (&issuer.certificate, Issuer::all(view)?);
    let parent =
        all.iter().find(|other| other.id != issuer.id && certificate.is_signed_by(&other.certificate));
    let is_root = certificate.is_self_signed();
    let signed_by = parent.or(is_root.then_some(&issuer)).map(|issuer| &**issuer);
    // Many roots have the serial number 1. They are on no CRL, so they need no record.
    let is_taken = status(&certificate.serial, view)?.is_some_and(|other| !other.is_from(&issuer));
    // A repeated request reaches the CRL of a parent that was imported meanwhile.
    let revoked_ms =
        if is_root && is_taken { view.now_ms() } else { add(certificate, signed_by, 0, view)?.revoked_ms };
    if issuer.revoked_ms.is_some() {
        return Ok(ResponseBody::data(issuer.to_json()));
    }
    let mut stored = issuer.stored.clone();
    stored.revoked_ms = Some(revoked_ms);
    (stored.usage.issuing, stored.modified_ms) = (false, view.now_ms());
    stored.save(view)?;
    crl::refresh(view)?;
    let warnings = [
        is_root.then_some(
            "This issuer is a self-signed (potentially root) certificate. This means it may not be considered \
             revoked if there is not an external, cross-signed variant of this certificate. This issuer's serial \
             number will not appear on its own CRL.",
        ),
        parent.is_none().then_some(
            "This issuer lacks another parent issuer within the mount. This means it will not appear on any other \
             CRLs and may not be considered revoked by clients. Consider adding this issuer to its issuer's CRL as \
             well if it is not self-signed.",
        ),
        (Catalog::load(view)?.default_issuer == issuer.id).then_some(
            "This issuer is currently configured as the default issuer for this mount; operations such as \
             certificate issuance may not work until a new default issuer is selected.",
        ),
    ];
    Ok(ResponseBody::data(stored.to_json())
        .with_warnings(warnings.into_iter().flatten().map(str::to_owned).collect()))
}

/// Handles `certs/revoked`.
pub fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_response(view.list_page(&[REVOKED], &request.original.page()?)?)
}
