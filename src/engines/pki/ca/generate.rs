//! A new root, and the request for an intermediate CA.

use std::sync::Arc;

use keystead_keys::KeyType;
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    Catalog, StoredIssuer, import,
    key::{self, Key},
};
use crate::{
    engines::pki::{
        config::Urls,
        issuing::{
            self, CaFields, FormatFields, LifetimeFields, NO_URLS, NameFields, SubjectFields,
            signature_algorithm,
        },
        x509::{Certificate, Csr, Issued, PublicKey, Subject, Template, extension},
    },
    framework::{EngineRequest, MountView, Signer},
    logical::{ApiError, HandlerResult, ResponseBody, json::object, uuid},
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct KeyFields {
    /// Name for the new key.
    key_name: String,
    /// Type of the new key: rsa (the default), ec or ed25519.
    key_type: Option<String>,
    /// Size of the new key. rsa: 2048 (the default), 3072 or 4096. ec: 256 (the default), 384 or 521.
    key_bits: Option<u32>,
    /// Name of a key_hsm block. That HSM generates and keeps the new key.
    hsm: String,
    /// For the type existing: name or id of the key. The default is the default key.
    key_ref: String,
}

impl KeyFields {
    /// Returns the type of the new key.
    pub fn key_type(&self) -> Result<KeyType, ApiError> {
        issuing::key_type(self.key_type.as_deref().unwrap_or("rsa"), self.key_bits.unwrap_or(0))
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RequestFields {
    /// Requests CA:TRUE, which Active Directory Certificate Services demand.
    add_basic_constraints: bool,
}

/// The key that a request generates or names.
pub struct KeySource {
    fields: KeyFields,
    existing: Option<Arc<Key>>,
    key_type: KeyType,
}

impl KeySource {
    /// Checks the fields for the type `internal`, `exported` or `existing`.
    pub fn new(kind: &str, fields: KeyFields, view: &mut MountView) -> Result<Self, ApiError> {
        ensure!(
            kind != "kms",
            "managed keys are not supported; for a key in an HSM, use the type internal with hsm=NAME"
        );
        ensure!(
            matches!(kind, "internal" | "exported" | "existing"),
            r#"the "exported" path parameter must be "internal", "existing", exported" or "kms""#
        );
        ensure!(
            kind == "internal" || fields.hsm.is_empty(),
            "hsm needs the type internal, because the key stays in the HSM"
        );
        if kind != "existing" {
            Catalog::cached(view)?.keys.check("key", &fields.key_name, "")?;
            let key_type = fields.key_type()?;
            return Ok(Self { fields, existing: None, key_type });
        }
        ensure!(
            fields.key_type.is_none() && fields.key_bits.is_none(),
            "invalid parameter for the kms/existing path parameter, key_type nor key_bits arguments can be set in this mode"
        );
        let reference = if fields.key_ref.is_empty() { "default" } else { &fields.key_ref };
        let missing =
            || invalid!("failed to lookup public key from existing key: {}", Key::missing(reference));
        let key = Key::find(reference, view)?.ok_or_else(missing)?;
        Ok(Self { fields, key_type: key.material.stored.key_type, existing: Some(key) })
    }

    /// Calls `sign` with the key. A new key is generated before, and stored afterwards.
    pub fn sign(
        self,
        request: &EngineRequest<'_>,
        view: &mut MountView,
        sign: impl FnOnce(&Signer) -> Result<Vec<u8>, ApiError> + Send + 'static,
    ) -> Result<(Arc<Key>, Vec<u8>), ApiError> {
        if let Some(key) = self.existing {
            let signed = key.material.signer(view)?.work(view, sign)?;
            return Ok((key, signed));
        }
        let (material, signed) = key::generate(request, self.key_type, &self.fields.hsm, view, sign)?;
        Ok((Key::add(material, &self.fields.key_name, view)?.0, signed))
    }
}

type Fields<Own> = (NameFields, KeyFields, SubjectFields, LifetimeFields, FormatFields, Own);

pub fn root(request: &EngineRequest<'_>, fields: Fields<CaFields>, view: &mut MountView) -> HandlerResult {
    let (names, key, subject, lifetime, format, ca) = fields;
    let (kind, format, role) = (request.param("exported"), format.parse()?, subject.into_role());
    let source = KeySource::new(kind, key, view)?;
    let (id, name) = (issuer_id(request), issuer_name(request, &ca.issuer_name, view)?);
    let urls = Urls::load(view)?;
    let mut warnings = Vec::from_iter(urls.is_empty().then(|| NO_URLS.to_owned()));

    let mut template = ca.into_template(&role, None, &mut warnings)?;
    names.collect(&role, None)?.apply(&role, &mut template)?;
    ensure!(template.subject != Subject::default().to_der(), "a CA needs a subject; set common_name");
    // As in Vault, a root has no warning about a shortened ttl.
    lifetime.resolve(&role, request.limits, view.now_ms(), &mut Vec::new())?.apply(&mut template)?;
    match urls.extensions(&id, view) {
        Err(ApiError::Invalid(why)) => {
            warnings.push(format!("the certificate of the root has no URLs: {why}"))
        }
        extensions => template.extensions.extend(extensions?),
    }
    let algorithm = signature_algorithm(source.key_type, &role)?;
    let (key, der) = source.sign(request, view, move |signer| {
        Ok(template.sign(&PublicKey::of(signer.stored())?, None, algorithm, signer)?.der)
    })?;

    let certificate = Certificate::parse(&der)?;
    let mut issuer = StoredIssuer::new(id, &certificate, view.now_ms());
    (issuer.name, issuer.revocation_signature_algorithm) = (name, Some(algorithm));
    let issued = Issued { der, serial: certificate.serial, not_after_s: certificate.not_after_s };
    issuing::store(&issued, &issuer.id, view)?;
    import::add_issuers(std::slice::from_ref(&issuer), view)?;

    let mut data = format.certificate(&issued, &issued.der, &[]);
    data.extend(object([
        ("issuer_id", issuer.id.into()),
        ("issuer_name", issuer.name.into()),
        ("key_id", key.id.as_str().into()),
        ("key_name", key.name.as_str().into()),
    ]));
    if kind == "exported" {
        format.add_private_key(&key.material.stored, "certificate", &mut data)?;
    }
    Ok(ResponseBody::data(data).with_warnings(warnings))
}

pub fn request(
    request: &EngineRequest<'_>,
    fields: Fields<RequestFields>,
    view: &mut MountView,
) -> HandlerResult {
    let (names, key, subject, lifetime, format, fields) = fields;
    let kind = if request.path == "intermediate/cross-sign" { "existing" } else { request.param("exported") };
    let (format, role, source) = (format.parse()?, subject.into_role(), KeySource::new(kind, key, view)?);
    let mut warnings = Vec::new();
    lifetime.resolve(&role, request.limits, view.now_ms(), &mut warnings)?;
    if Urls::load(view)?.is_empty() {
        warnings.push(format!(
            "{NO_URLS} Since this certificate is an intermediate, it might be useful to regenerate this \
             certificate after fixing this problem for the root mount."
        ));
    }
    let mut template = Template::default();
    names.collect(&role, None)?.apply(&role, &mut template)?;
    let Template { subject, mut extensions, .. } = template;
    extensions.extend(fields.add_basic_constraints.then(|| extension::basic_constraints(true, None)));
    extensions.extend(extension::key_usage(extension::usages(&role.key_usage)));
    let algorithm = signature_algorithm(source.key_type, &role)?;
    let (key, der) =
        source.sign(request, view, move |signer| Csr::create(&subject, &extensions, algorithm, signer))?;

    let csr = format.encode("CERTIFICATE REQUEST", &der);
    let mut data = object([("csr", csr.into()), ("key_id", key.id.as_str().into())]);
    if kind == "exported" {
        format.add_private_key(&key.material.stored, "csr", &mut data)?;
    }
    Ok(ResponseBody::data(data).with_warnings(warnings))
}

/// Returns the id for a new root. Its URLs can contain it, so each run of the request gets the same.
fn issuer_id(request: &EngineRequest<'_>) -> String {
    let mut id = [0; 16];
    blake3::Hasher::new().update(&request.original.id.0).finalize_xof().fill(&mut id);
    uuid::format(&id)
}

/// Checks the name for a new root. After `root/rotate`, the default is `next`, if that is free.
fn issuer_name(request: &EngineRequest<'_>, name: &str, view: &mut MountView) -> Result<String, ApiError> {
    let issuers = &Catalog::cached(view)?.issuers;
    issuers.check("issuer", name, "")?;
    let is_next =
        name.is_empty() && request.path.starts_with("root/rotate/") && issuers.resolve("next", "").is_none();
    Ok(if is_next { "next" } else { name }.to_owned())
}
