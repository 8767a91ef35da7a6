//! Certificates for signing keys: `csr` and `set-certificate`.

use std::sync::Arc;

use keystead_keys::{self as algorithms, Key, Version};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{hsm, slow_work, store};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, ResponseBody, json},
    state::CpuQueue,
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CsrFields {
    /// Version of the key. The default is the latest one.
    version: i64,
    /// Template in PEM: the new certificate request gets its subject and extensions.
    csr: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ChainFields {
    /// Version of the key. The default is the latest one.
    version: i64,
    /// Certificates in PEM. The first one has the public key of that version.
    certificate_chain: String,
}

/// Signs a certificate request (RFC 2986) with a key.
pub fn create_csr(request: &EngineRequest<'_>, fields: CsrFields, view: &mut MountView) -> HandlerResult {
    view.prepare(|view| {
        let (key, _, version) = signing_version(request, fields.version, view)?;
        let in_hsm = key.hsm.clone();
        let sign = move || Ok(response(&key, "csr", algorithms::create_csr(&key, &version, &fields.csr)?));
        match in_hsm {
            Some(name) => hsm::work(&name, view, move |_| sign()),
            None => Ok(slow_work(CpuQueue::KeyOperations, &request.original.client_address, sign)),
        }
    })?;
    view.prepared()
}

/// Stores the certificate chain of a version.
pub fn set_chain(request: &EngineRequest<'_>, fields: ChainFields, view: &mut MountView) -> HandlerResult {
    let (key, number, version) = signing_version(request, fields.version, view)?;
    let certified = algorithms::with_certificate_chain(&key, &version, &fields.certificate_chain)?;
    store::put_versions(&key, [(number, certified)], view)?;
    Ok(response(&key, "certificate-chain", fields.certificate_chain))
}

fn signing_version(
    request: &EngineRequest<'_>,
    requested: i64,
    view: &mut MountView,
) -> Result<(Arc<Key>, u32, Arc<Version>), ApiError> {
    let name = request.param("name");
    let key = store::require(name, &format!("key with provided name '{name}' not found"), view)?;
    let number = key.version_to_certify(requested)?;
    let version = store::version(&key, number, view)?;
    Ok((key, number, version))
}

fn response(key: &Key, field: &str, pem: String) -> ResponseBody {
    ResponseBody::data(json::object([
        ("name", key.name.as_str().into()),
        ("type", key.key_type.to_string().into()),
        (field, pem.into()),
    ]))
}
