//! The import of certificates and keys. What the mount has already is reported, and not added again.

use std::collections::BTreeMap;

use keystead_keys::{SLOW_STACK_BYTES, StoredVersion, decode_pem};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::{Catalog, Issuer, StoredIssuer, catalog::MAX_ENTRIES, chain, key::Key, manage_keys, report};
use crate::{
    engines::pki::{config::Urls, issuing::NO_URLS, revocation, x509::Certificate},
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, ResponseBody, json::into_object, uuid},
    secret::{SecretString, wiping_stack},
    state::{CpuQueue, Preparation},
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct BundleFields {
    /// Certificates of CAs and unencrypted private keys, in PEM.
    pem_bundle: SecretString,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SignedFields {
    /// The certificate of the intermediate CA in PEM, and those of the CAs above it.
    certificate: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct KeyFields {
    /// One unencrypted private key in PEM.
    pem_bundle: SecretString,
    /// Name for the key.
    key_name: String,
}

#[derive(Clone, Default)]
struct Bundle {
    keys: Vec<StoredVersion>,
    certificates: Vec<Certificate>,
}

/// The ids of what a bundle has.
#[derive(Default)]
struct Ids {
    imported: Option<Vec<String>>,
    existing: Option<Vec<String>>,
}

pub fn bundle(request: &EngineRequest<'_>, fields: BundleFields, view: &mut MountView) -> HandlerResult {
    import(request, fields.pem_bundle, true, view)
}

pub fn certificates(
    request: &EngineRequest<'_>,
    fields: BundleFields,
    view: &mut MountView,
) -> HandlerResult {
    import(request, fields.pem_bundle, false, view)
}

pub fn signed(request: &EngineRequest<'_>, fields: SignedFields, view: &mut MountView) -> HandlerResult {
    import(request, fields.certificate.into(), false, view)
}

pub fn key(request: &EngineRequest<'_>, fields: KeyFields, view: &mut MountView) -> HandlerResult {
    let mut bundle = Bundle::prepare(request, fields.pem_bundle, view)?;
    let only = bundle.keys.pop().filter(|_| bundle.keys.is_empty() && bundle.certificates.is_empty());
    let material =
        only.ok_or_else(|| invalid!("only a single key can be present within the pem_bundle for importing"))?;
    let (key, is_new) = Key::add(material, &fields.key_name, view)?;
    add_issuers(&[], view)?;
    let warning = (!is_new).then(|| "Key already imported, use key/ endpoint to update name.".to_owned());
    Ok(ResponseBody::data(manage_keys::describe(&key)).with_warnings(Vec::from_iter(warning)))
}

fn import(
    request: &EngineRequest<'_>,
    pem: SecretString,
    allows_keys: bool,
    view: &mut MountView,
) -> HandlerResult {
    ensure!(!pem.is_empty(), "'pem_bundle' and 'certificate' parameters were empty");
    let bundle = Bundle::prepare(request, pem, view)?;
    ensure!(
        allows_keys || bundle.keys.is_empty(),
        "private keys found in the PEM bundle but not allowed by the path; use /issuers/import/bundle"
    );
    let (mut keys, mut issuers) = (Ids::default(), Ids::default());
    for material in bundle.keys {
        let (key, is_new) = Key::add(material, "", view)?;
        keys.add(&key.id, is_new);
    }
    let (known, mut new) = (Issuer::all(view)?, Vec::new());
    for (index, certificate) in bundle.certificates.iter().enumerate() {
        ensure!(certificate.is_ca, "Error parsing issuer {index}: Refusing to import non-CA certificate");
        let mut all = known.iter().map(|issuer| &issuer.stored).chain(&new);
        if let Some(existing) = all.find(|issuer| issuer.chain.first() == Some(&certificate.der)) {
            issuers.add(&existing.id, false);
            continue;
        }
        let mut issuer = StoredIssuer::new(uuid::random(), certificate, view.now_ms());
        issuer.revoked_ms = revocation::status(&certificate.serial, view)?
            .filter(|revoked| revoked.issuer_name == certificate.issuer)
            .map(|revoked| revoked.revoked_ms);
        issuer.usage.issuing = issuer.revoked_ms.is_none();
        issuers.add(&issuer.id, true);
        new.push(issuer);
    }
    let mut warnings = Vec::from_iter(add_issuers(&new, view)?);
    warnings.extend(Urls::load(view)?.is_empty().then(|| NO_URLS.to_owned()));
    let mut mapping = BTreeMap::new();
    for id in issuers.imported.iter().chain(&issuers.existing).flatten() {
        mapping.insert(id, Issuer::require(id, view)?.key_id.clone());
    }
    let data = json!({
        "mapping": mapping,
        "imported_keys": keys.imported,
        "imported_issuers": issuers.imported,
        "existing_keys": keys.existing,
        "existing_issuers": issuers.existing,
    });
    Ok(ResponseBody::data(into_object(data)).with_warnings(warnings))
}

/// Stores new issuers, connects all issuers and keys, and updates the default. Returns a warning.
pub fn add_issuers(new: &[StoredIssuer], view: &mut MountView) -> Result<Option<String>, ApiError> {
    let without_key: Vec<_> =
        Issuer::all(view)?.into_iter().filter(|issuer| issuer.key_id.is_empty()).collect();
    for issuer in new {
        issuer.save(view)?;
        report("an issuer was added", &issuer.id, view);
    }
    chain::rebuild(view)?;
    let mut now_signing = Vec::new();
    for StoredIssuer { id, .. } in new.iter().chain(without_key.iter().map(|issuer| &issuer.stored)) {
        now_signing.extend((!Issuer::require(id, view)?.key_id.is_empty()).then_some(id));
    }
    let catalog = Catalog::cached(view)?;
    let follows = catalog.default_follows_latest_issuer && !new.is_empty();
    match now_signing[..] {
        [first, ..] if catalog.default_issuer.is_empty() => Issuer::set_default(first, view)?,
        [only] if follows => Issuer::set_default(only, view)?,
        [_, _, ..] if follows => {
            let warning = "Default issuer left unchanged: could not select new issuer automatically as multiple \
                           imported issuers had key material in Vault.";
            return Ok(Some(warning.to_owned()));
        }
        _ => {}
    }
    Ok(None)
}

impl Ids {
    fn add(&mut self, id: &str, is_new: bool) {
        let list = if is_new { &mut self.imported } else { &mut self.existing };
        list.get_or_insert_default().push(id.to_owned());
    }
}

impl Bundle {
    /// Parses PEM outside of the transaction, because the check of an RSA key is slow.
    fn prepare(
        request: &EngineRequest<'_>,
        pem: SecretString,
        view: &mut MountView,
    ) -> Result<Self, ApiError> {
        ensure!(
            pem.len() >= 75,
            "provided data for import was too short; perhaps a path was passed to the API rather than the \
             contents of a PEM file"
        );
        let (client, now_ms) = (&request.original.client_address, view.now_ms());
        let parse = move || wiping_stack::<SLOW_STACK_BYTES, _>(|| Self::parse(pem.expose(), now_ms));
        view.prepare(|_| Ok(Preparation::on_cpu(CpuQueue::KeyGeneration, client, parse)))?;
        view.prepared()
    }

    fn parse(pem: &str, now_ms: u64) -> Result<Self, ApiError> {
        let blocks = decode_pem(pem).unwrap_or_default();
        ensure!(!blocks.is_empty(), "provided PEM block contained no data");
        ensure!(blocks.len() <= 2 * MAX_ENTRIES, "the bundle has more than {} PEM blocks", 2 * MAX_ENTRIES);
        let mut bundle = Self::default();
        for (label, der) in blocks {
            match label {
                "CERTIFICATE" | "X509 CERTIFICATE" => bundle.certificates.push(Certificate::parse(&der)?),
                "CRL" | "X509 CRL" | "EC PARAMS" | "EC PARAMETERS" => {}
                _ => {
                    let key = StoredVersion::import_private_key(&der, now_ms);
                    bundle
                        .keys
                        .push(key.map_err(|why| invalid!("Error parsing key {}: {why}", bundle.keys.len()))?);
                }
            }
        }
        Ok(bundle)
    }
}
