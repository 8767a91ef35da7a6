//! The OCSP responder (RFC 6960). Every node answers, with one signature for a request.

use std::time::Duration;

use aws_lc_rs::digest::{self, Algorithm};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_keys::decode_der;
use x509_cert::{
    der::{
        self as asn1, DateTime, Decode, Tag, TagNumber, Tagged as _,
        asn1::{AnyRef, OctetString, OctetStringRef},
        oid::db::{rfc5912, rfc6960},
    },
    ext::{Extension, pkix::CrlReason},
};
use x509_ocsp::{
    CertId, CertStatus, OcspGeneralizedTime, OcspResponse, OcspResponseStatus, Request, ResponderId,
    ResponseBytes, ResponseData, RevokedInfo, SingleResponse, Version,
};

use super::{
    config::{Config, checked_s},
    status,
};
use crate::{
    engines::pki::{
        ca::Issuer,
        x509::{self, der, format_serial},
    },
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, HttpResponse, fields::NoFields},
};

/// Maximum length of a request, as in Vault.
pub const MAX_BYTES: usize = 2_048;
/// Maximum number of certificates in a request.
const MAX_CERTIFICATES: usize = 16;
/// A longer nonce is not repeated (RFC 9654, section 2.1). That limits what a client can have signed.
const MAX_NONCE_BYTES: usize = 32;

/// A valid request, about at least one certificate.
struct Query {
    certificates: Vec<CertId>,
    nonce: Option<Extension>,
}

impl Query {
    /// Reads only the fields that are needed. `OcspRequest` allocates any length that a client declares.
    fn parse(bytes: &[u8]) -> Option<Self> {
        const EXTENSIONS: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber::N2 };
        let request = (bytes.len() <= MAX_BYTES).then(|| Vec::<AnyRef<'_>>::from_der(bytes))?.ok()?;
        let fields: Vec<AnyRef<'_>> = request.first()?.decode_as().ok()?;
        let field = |kind| fields.iter().find(|field| field.tag().assert_eq(kind).is_ok());
        let extensions: Vec<Extension> =
            field(EXTENSIONS).map_or(Ok(Vec::new()), |field| decode_der(field.value())).ok()?;
        let nonce = extensions.into_iter().find(is_nonce).map(|nonce| Extension { critical: false, ..nonce });
        let list: Vec<Request> = decode_der(&der::encode(field(Tag::Sequence)?)).ok()?;
        let certificates: Vec<_> = list.into_iter().map(|single| single.req_cert).collect();
        let is_valid = (1..=MAX_CERTIFICATES).contains(&certificates.len())
            && certificates.iter().all(|id| hash_of(id).is_some());
        is_valid.then_some(Self { certificates, nonce })
    }
}

/// Whether the extension is a nonce that the response repeats.
fn is_nonce(extension: &Extension) -> bool {
    extension.extn_id == rfc6960::ID_PKIX_OCSP_NONCE
        && OctetStringRef::from_der(extension.extn_value.as_bytes())
            .is_ok_and(|nonce| (1..=MAX_NONCE_BYTES).contains(&nonce.as_bytes().len()))
}

/// Returns the hash function of a well-formed id.
fn hash_of(id: &CertId) -> Option<&'static Algorithm> {
    let known = [
        (rfc5912::ID_SHA_1, &digest::SHA1_FOR_LEGACY_USE_ONLY),
        (rfc5912::ID_SHA_256, &digest::SHA256),
        (rfc5912::ID_SHA_384, &digest::SHA384),
        (rfc5912::ID_SHA_512, &digest::SHA512),
    ];
    let (_, function) = known.into_iter().find(|(oid, _)| *oid == id.hash_algorithm.oid)?;
    let lengths = [&id.issuer_name_hash, &id.issuer_key_hash].map(|value| value.as_bytes().len());
    let is_plain = id.hash_algorithm.parameters.as_ref().is_none_or(asn1::Any::is_null);
    (is_plain && lengths == [function.output_len(); 2]).then_some(function)
}

fn names_issuer(id: &CertId, issuer: &Issuer) -> bool {
    let matches = |sent: &OctetString, bytes: &[u8]| {
        let own = hash_of(id).map(|function| digest::digest(function, bytes));
        own.is_some_and(|own| own.as_ref() == sent.as_bytes())
    };
    matches(&id.issuer_key_hash, &issuer.certificate.public_key.bytes)
        && matches(&id.issuer_name_hash, &issuer.certificate.subject.der)
}

/// Handles a request in the path.
pub fn get(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    // The URL in a certificate may end in a slash. The Base64 of a request never begins with one.
    answer(&STANDARD.decode(request.raw_rest().trim_start_matches('/')).unwrap_or_default(), view)
}

/// Handles a request in the body.
pub fn post(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    answer(&request.raw_body(), view)
}

fn answer(bytes: &[u8], view: &mut MountView) -> HandlerResult {
    let send = |status, response: OcspResponse| {
        Ok(HttpResponse::new(status, "application/ocsp-response", der::encode(&response)).into())
    };
    let config = Config::load(view)?;
    if config.ocsp_disable {
        return send(401, OcspResponse::unauthorized());
    }
    let Some(query) = Query::parse(bytes) else { return send(400, OcspResponse::malformed_request()) };
    let mut issuers = Issuer::all(view)?;
    issuers.retain(|issuer| !issuer.key_id.is_empty() && names_issuer(&query.certificates[0], issuer));
    if issuers.is_empty() {
        // As in Vault, the default issuer says that it does not know the certificate.
        issuers.extend(Issuer::find("default", view)?);
    }
    let issuer = issuers.iter().find(|issuer| issuer.usage.ocsp_signing && !issuer.key_id.is_empty());
    let Some(issuer) = issuer else { return send(401, OcspResponse::unauthorized()) };
    let content = der::encode(&response_data(query, issuer, checked_s(&config.ocsp_expiry), view)?);
    let signer = issuer.signer(view)?;
    let algorithm = issuer.revocation_algorithm(&signer);
    let signed = signer.work(view, move |signer| {
        metrics::counter!("keystead_pki_ocsp_responses_total").increment(1);
        x509::sign(&content, algorithm, signer)
    })?;
    let bytes = ResponseBytes { response_type: rfc6960::ID_PKIX_OCSP_BASIC, response: octets(signed)? };
    send(200, OcspResponse { response_status: OcspResponseStatus::Successful, response_bytes: Some(bytes) })
}

fn response_data(
    query: Query,
    issuer: &Issuer,
    expiry_s: u64,
    view: &mut MountView,
) -> Result<ResponseData, ApiError> {
    let now_ms = view.now_ms();
    let (this_update, next_update) = (time(now_ms), (expiry_s > 0).then(|| time(now_ms + expiry_s * 1_000)));
    let mut responses = Vec::new();
    for cert_id in query.certificates {
        let cert_status = match status(&format_serial(cert_id.serial_number.as_bytes()), view)? {
            _ if !names_issuer(&cert_id, issuer) => CertStatus::unknown(),
            // Roles with `no_store` leave no record, so "good" means only "not revoked".
            None => CertStatus::good(),
            Some(revoked) if !revoked.is_from(issuer) => CertStatus::unknown(),
            Some(revoked) => CertStatus::revoked(RevokedInfo {
                revocation_time: time(revoked.revoked_ms),
                revocation_reason: CrlReason::try_from(u32::from(revoked.reason))
                    .ok()
                    .filter(|_| revoked.reason > 0),
            }),
        };
        responses.push(SingleResponse {
            cert_id,
            cert_status,
            this_update,
            next_update,
            single_extensions: None,
        });
    }
    Ok(ResponseData {
        version: Version::V1,
        responder_id: ResponderId::ByKey(octets(issuer.certificate.public_key.id())?),
        produced_at: this_update,
        responses,
        response_extensions: query.nonce.map(|nonce| vec![nonce]),
    })
}

fn time(unix_ms: u64) -> OcspGeneralizedTime {
    DateTime::from_unix_duration(Duration::from_secs(unix_ms / 1_000)).unwrap_or(DateTime::INFINITY).into()
}

fn octets(bytes: Vec<u8>) -> Result<OctetString, ApiError> {
    OctetString::new(bytes).map_err(|error| ApiError::internal("encoding an OCSP response", &error))
}

#[cfg(test)]
mod tests {
    use keystead_fuzz::{Bounds, check};

    use super::*;

    #[test]
    fn fuzz_ocsp_request() {
        // From `openssl ocsp -reqout`.
        let sample = STANDARD
            .decode(
                "MGcwZTA+MDwwOjAJBgUrDgMCGgUABBRwYSr7e1gdQjW5QFP8tvIwEjyB7QQUMtShcdBc95VlBBJo\
             /ZmnF0svV5kCAQWiIzAhMB8GCSsGAQUFBzABAgQSBBAo7BZ67A6A0QMzkvL/m1uj",
            )
            .unwrap();
        assert!(Query::parse(&sample).unwrap().nonce.is_some());
        const BOUNDS: Bounds = Bounds { base_bytes: 256 << 10, bytes_per_byte: 0 };
        // The hash of the issuer's key, and the nonce, declare a length of megabytes.
        let huge = [44, 88].map(|at| [&sample[..at], &[0x83], &sample[at + 1..]].concat());
        check!([&[sample][..], &huge].concat(), BOUNDS, |input: &[u8]| {
            let Some(query) = Query::parse(input) else { return };
            // This is all that a client can have signed.
            assert!(query.certificates.iter().all(|id| der::encode(id).len() < 180));
            assert!(query.nonce.is_none_or(|nonce| der::encode(&nonce).len() < 50));
        });
    }
}
