//! Stored certificates, and the paths that serve them and the CAs without a token.

use bincode::{Decode, Encode};
use serde_json::{Map, Value};

use super::{
    ca::{Catalog, Issuer},
    revocation,
    x509::{Certificate, colon_hex, normalize_serial, pem},
};
use crate::{
    framework::{Access, EngineRequest, EngineRoute, MountView, list_response, reads, route},
    logical::{
        ApiError, HandlerResult, HttpResponse,
        Operation::{List, Read},
        ResponseBody, Timestamp,
        fields::NoFields,
        json::object,
        record::record,
        time::rfc3339,
    },
};

/// The folder of the certificates. Their names are serial numbers like `0a:1b`.
pub const FOLDER: &str = "cert";

const DER_TYPE: &str = "application/pkix-cert";
const PEM_TYPE: &str = "application/pem-certificate-chain";
const MODIFIED_SINCE: &str = "if-modified-since";

/// A certificate that the mount has signed.
#[derive(Encode, Decode)]
pub struct StoredCertificate {
    /// The certificate.
    pub der: Vec<u8>,
    /// Id of its issuer, which may be deleted.
    pub issuer_id: String,
    /// End of its validity in seconds since 1970.
    pub not_after_s: i64,
}
record!(StoredCertificate);

impl StoredCertificate {
    /// Reads a certificate by any spelling of its serial number.
    pub fn load(serial: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        normalize_serial(serial).map_or(Ok(None), |serial| view.get(&[FOLDER, &serial]))
    }

    /// Writes the certificate under its normalized serial number.
    pub fn save(&self, serial: &str, view: &mut MountView) -> Result<(), ApiError> {
        view.put(&[FOLDER, serial], self)
    }
}

pub fn routes() -> Vec<EngineRoute> {
    let public = |path, handler| -> EngineRoute { route(path, &[Read], Access::Public, handler) };
    let of_ca = |path, handler| public(path, handler).headers(&[MODIFIED_SINCE]).also_without_quorum();
    let default_ca =
        ["ca", "ca/pem", "ca_chain", "cert/ca", "cert/ca/raw", "cert/ca/raw/pem", "cert/ca_chain"];
    let issuer = ["issuer/{issuer_ref}/json", "issuer/{issuer_ref}/pem", "issuer/{issuer_ref}/der"];
    let mut routes = Vec::from(default_ca.map(|path| of_ca(path, reads(read_default_ca))));
    routes.extend(issuer.map(|path| of_ca(path, reads(read_issuer))));
    routes.extend([
        public("cert/{serial}", reads(read)),
        public("cert/{serial}/raw", reads(read_raw)),
        public("cert/{serial}/raw/pem", reads(read_raw)),
        route("certs", &[List], Access::Token, reads(list)),
    ]);
    routes
}

fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_response(view.list_page(&[FOLDER], &request.original.page()?)?)
}

fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let stored = StoredCertificate::load(request.param("serial"), view)?.ok_or(ApiError::NotFound)?;
    let certificate = Certificate::parse(&stored.der)?;
    let mut data = describe(&certificate);
    if let Some(revoked) = revocation::status(&certificate.serial, view)? {
        data.extend(object([
            ("revocation_time", (revoked.revoked_ms / 1_000).into()),
            ("revocation_time_rfc3339", rfc3339(revoked.revoked_ms).into()),
            ("issuer_id", revoked.issuer_id.into()),
        ]));
    }
    Ok(ResponseBody::data(data))
}

fn read_raw(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let stored = StoredCertificate::load(request.param("serial"), view)?;
    Ok(raw(request, stored.as_ref().map(|stored| stored.der.as_slice())))
}

fn read_default_ca(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    if is_unmodified(request, view)? {
        return Ok(HttpResponse::empty(304).into());
    }
    let chain = |issuer: &Issuer| {
        issuer.chain.iter().map(|der| pem("CERTIFICATE", der)).collect::<Vec<_>>().join("\n")
    };
    Ok(match (request.path, Issuer::find("default", view)?) {
        ("cert/ca" | "cert/ca_chain", None) => return Err(ApiError::Invalid(Issuer::missing("default"))),
        ("cert/ca", Some(issuer)) => ResponseBody::data(describe(&issuer.certificate)),
        ("cert/ca_chain", Some(issuer)) => {
            let mut data = describe(&issuer.certificate);
            data.extend(object(["certificate", "ca_chain"].map(|name| (name, chain(&issuer).into()))));
            ResponseBody::data(data)
        }
        ("ca_chain", Some(issuer)) => HttpResponse::new(200, DER_TYPE, chain(&issuer)).into(),
        (_, issuer) => raw(request, issuer.as_ref().map(|issuer| issuer.certificate.der.as_slice())),
    })
}

fn read_issuer(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let reference = request.param("issuer_ref");
    let issuer =
        Issuer::find(reference, view)?.ok_or_else(|| ApiError::Internal(Issuer::missing(reference)))?;
    Ok(match request.path.rsplit('/').next() {
        _ if is_unmodified(request, view)? => HttpResponse::empty(304).into(),
        Some("json") => ResponseBody::data(issuer.to_public_json()),
        Some("pem") => HttpResponse::new(200, PEM_TYPE, issuer.certificate.pem() + "\n").into(),
        _ => raw(request, Some(&issuer.certificate.der)),
    })
}

/// Whether no issuer has changed since the time in `If-Modified-Since`.
fn is_unmodified(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    let Some(since) = request.header(MODIFIED_SINCE).and_then(Timestamp::parse_http) else {
        return Ok(false);
    };
    let modified_s = Catalog::load(view)?.modified_ms / 1_000;
    Ok(modified_s > 0 && modified_s.cast_signed() < since.unix())
}

/// Returns a certificate as the whole body. As in Vault, a missing one has the status 204.
fn raw(request: &EngineRequest<'_>, der: Option<&[u8]>) -> ResponseBody {
    let (content_type, body) = match request.path.ends_with("/pem") {
        true => (PEM_TYPE, der.map(|der| pem("CERTIFICATE", der).into_bytes())),
        false => (DER_TYPE, der.map(<[u8]>::to_vec)),
    };
    HttpResponse::new(if body.is_some() { 200 } else { 204 }, content_type, body.unwrap_or_default()).into()
}

fn describe(certificate: &Certificate) -> Map<String, Value> {
    object([
        ("certificate", certificate.pem().into()),
        ("authority_key_id", colon_hex(&certificate.authority_key_id).into()),
        ("revocation_time", 0.into()),
        ("revocation_time_rfc3339", "".into()),
    ])
}
