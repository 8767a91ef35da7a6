//! `issuers`, `issuer/<ref>`, `config/issuers` and the deletion of all CAs.

use keystead_keys::SignatureAlgorithm;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use x509_cert::ext::pkix::KeyUsages;

use super::{Catalog, Issuer, StoredIssuer, catalog::MAX_ENTRIES, chain, issuer::Usage, key::Key};
use crate::{
    engines::pki::{config::UrlsFields, refusal, roles::Role},
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, Logical, Operation, ResponseBody, fields::NoFields, json::object},
};

#[derive(Deserialize, JsonSchema)]
pub struct IssuerFields {
    /// Name of the issuer.
    issuer_name: Option<String>,
    /// What it may sign: issuing-certificates, crl-signing and ocsp-signing (the default), or read-only.
    usage: Option<Vec<String>>,
    /// For a certificate that would outlive it: err (the default), truncate, permit or always_enforce_err.
    leaf_not_after_behavior: Option<String>,
    /// Names or ids of the issuers in its chain, beginning with self. By default, the chain is computed.
    manual_chain: Option<Vec<String>>,
    /// Algorithm for CRLs and OCSP, such as SHA384WithRSA. By default, it follows from the key.
    revocation_signature_algorithm: Option<String>,
    /// URLs of its certificate. If it has any URL, those of config/urls are not used.
    issuing_certificates: Option<Vec<String>>,
    /// URLs of its CRL.
    crl_distribution_points: Option<Vec<String>>,
    /// URLs of its delta CRL.
    delta_crl_distribution_points: Option<Vec<String>>,
    /// URLs of its OCSP responders.
    ocsp_servers: Option<Vec<String>>,
    /// Whether the URLs can contain {{issuer_id}}, {{cluster_path}} and {{cluster_aia_path}}.
    enable_aia_url_templating: Option<bool>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct DefaultFields {
    /// Name or id of the default issuer.
    default: String,
    /// Makes each new issuer with a key the default.
    default_follows_latest_issuer: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
pub struct ReplaceFields {
    /// Name or id of the new default issuer. The default is next.
    default: Option<String>,
}

pub fn list(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let catalog = Catalog::cached(view)?;
    let describe = |issuer: &Issuer| {
        json!({
            "issuer_name": issuer.name,
            "is_default": issuer.id == catalog.default_issuer,
            "key_id": issuer.key_id,
            "serial_number": issuer.certificate.serial,
        })
    };
    listing(Issuer::all(view)?.iter().map(|issuer| (issuer.id.clone(), describe(issuer))).collect())
}

/// Returns the response to a listing with details for each id.
pub fn listing(details: Map<String, Value>) -> HandlerResult {
    if details.is_empty() {
        return Err(ApiError::NotFound);
    }
    Ok(ResponseBody::data(object([
        ("keys", details.keys().cloned().collect()),
        ("key_info", details.into()),
    ])))
}

pub fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Ok(ResponseBody::data(Issuer::require(request.param("issuer_ref"), view)?.to_json()))
}

pub fn write(request: &EngineRequest<'_>, fields: IssuerFields, view: &mut MountView) -> HandlerResult {
    let old = Issuer::require(request.param("issuer_ref"), view)?;
    let mut new = match request.operation() {
        Operation::Patch => StoredIssuer { modified_ms: view.now_ms(), ..old.stored.clone() },
        _ => StoredIssuer {
            revoked_ms: old.revoked_ms,
            ..StoredIssuer::new(old.id.clone(), &old.certificate, view.now_ms())
        },
    };
    fields.merge_into(&mut new, view)?;
    Catalog::cached(view)?.issuers.check("issuer", &new.name, &new.id)?;
    ensure!(
        !new.usage.issuing || new.revoked_ms.is_none(),
        "This issuer was revoked; unable to modify its usage to include certificate signing again. Reissue \
         this certificate (preferably with a new key) and modify that entry instead."
    );
    ensure!(
        !new.usage.crl_signing || old.certificate.usages.contains(KeyUsages::CRLSign),
        "This issuer's underlying certificate lacks the CRLSign KeyUsage value; unable to set CRLSigningUsage \
         on this issuer as a result."
    );
    if let Some(algorithm) = new.revocation_signature_algorithm {
        let key = &old.certificate.public_key;
        if !key.fits(algorithm) {
            let (kind, name) = (key.algorithm_name(), algorithm.name().replace("With", "-"));
            return Err(refusal(format!("unable to use issuer of type {kind} to sign with {name} key type")));
        }
    }
    new.save(view)?;
    chain::rebuild(view)?;
    let mut warnings = new.urls.warnings(view)?;
    if new.name != old.name {
        warnings.extend(roles_warning(&old.name, view)?);
    }
    Ok(ResponseBody::data(Issuer::require(&new.id, view)?.to_json()).with_warnings(warnings))
}

impl IssuerFields {
    fn merge_into(self, issuer: &mut StoredIssuer, view: &mut MountView) -> Result<(), ApiError> {
        if let Some(name) = self.issuer_name {
            issuer.name = name;
        }
        if let Some(names) = self.usage {
            issuer.usage = parse_usage(&names)?;
        }
        if let Some(name) = self.leaf_not_after_behavior {
            issuer.leaf_not_after = serde_json::from_value(name.into()).map_err(|_| {
                invalid!(
                    "Unknown value for field `leaf_not_after_behavior`. Possible values are `err`, \
                     `truncate`, and `permit`."
                )
            })?;
        }
        if let Some(name) = self.revocation_signature_algorithm {
            let known = if name.eq_ignore_ascii_case("PureEd25519") { "Ed25519" } else { &name };
            let found =
                SignatureAlgorithm::all().find(|algorithm| algorithm.name().eq_ignore_ascii_case(known));
            let names =
                SignatureAlgorithm::all().map(SignatureAlgorithm::name).collect::<Vec<_>>().join(", ");
            ensure!(
                found.is_some() || name.is_empty(),
                "Unknown signature algorithm value: {name} - valid values are {names}"
            );
            issuer.revocation_signature_algorithm = found;
        }
        if let Some(references) = self.manual_chain {
            issuer.manual_chain = resolve_chain(&issuer.id, &references, view)?;
        }
        issuer.urls.merge(&mut UrlsFields {
            issuing_certificates: self.issuing_certificates,
            crl_distribution_points: self.crl_distribution_points,
            delta_crl_distribution_points: self.delta_crl_distribution_points,
            ocsp_servers: self.ocsp_servers,
            enable_templating: self.enable_aia_url_templating,
        });
        issuer.urls.check()
    }
}

fn parse_usage(names: &[String]) -> Result<Usage, ApiError> {
    let mut usage = Usage::default();
    for name in names {
        match name.as_str() {
            "issuing-certificates" => usage.issuing = true,
            "crl-signing" => usage.crl_signing = true,
            "ocsp-signing" => usage.ocsp_signing = true,
            "read-only" => {}
            _ => {
                return Err(invalid!(
                    "Unable to parse specified usages: [{}] - valid values are \
                     crl-signing,issuing-certificates,ocsp-signing,read-only",
                    names.join(" ")
                ));
            }
        }
    }
    Ok(usage)
}

fn resolve_chain(own_id: &str, references: &[String], view: &mut MountView) -> Result<Vec<String>, ApiError> {
    ensure!(references.len() <= MAX_ENTRIES, "manual_chain can have at most {MAX_ENTRIES} issuers");
    let mut ids = Vec::new();
    for reference in references {
        let id =
            Issuer::require(if ids.is_empty() && reference == "self" { own_id } else { reference }, view)?
                .id
                .clone();
        ensure!(
            !ids.is_empty() || id == own_id,
            "expected first cert in chain to be a self-reference, but was: {reference}/{id}"
        );
        ids.push(id);
    }
    Ok(ids)
}

pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (reference, mut warnings) = (request.param("issuer_ref"), Vec::new());
    if let Some(issuer) = Issuer::find(reference, view)? {
        warnings.extend(roles_warning(&issuer.name, view)?);
        warnings.extend(roles_warning(&issuer.id, view)?);
        if Catalog::cached(view)?.default_issuer == issuer.id {
            warnings.push(format!(
                "Deleted issuer {} (via issuer_ref {reference}); this was configured as the default issuer. \
                 Operations without an explicit issuer will not work until a new default is configured.",
                issuer.id
            ));
            warnings.extend(roles_warning("default", view)?);
        }
        Issuer::remove(&issuer.id, view)?;
    }
    Ok(ResponseBody::Logical(Logical { warnings, ..Logical::default() }))
}

pub fn delete_all(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    Issuer::all(view)?.iter().try_for_each(|issuer| Issuer::remove_record(&issuer.id, view))?;
    Key::remove(&Key::all(view)?, view)?;
    chain::rebuild(view)?;
    let warning = "DELETE /root deletes all keys and issuers; prefer the new DELETE /key/:key_ref and DELETE \
                   /issuer/:issuer_ref for finer granularity, unless removal of all keys and issuers is desired.";
    Ok(ResponseBody::NoContent.with_warnings(vec![warning.to_owned()]))
}

pub fn read_default(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let catalog = Catalog::load(view)?;
    Ok(ResponseBody::data(object([
        ("default", catalog.default_issuer.into()),
        ("default_follows_latest_issuer", catalog.default_follows_latest_issuer.into()),
    ])))
}

pub fn write_default(
    request: &EngineRequest<'_>,
    fields: DefaultFields,
    view: &mut MountView,
) -> HandlerResult {
    let reference = fields.default.as_str();
    ensure!(
        !matches!(reference, "" | "default"),
        "Invalid issuer specification; must be non-empty and can't be 'default'."
    );
    let issuer = Issuer::find(reference, view)?
        .ok_or_else(|| invalid!("Error resolving issuer reference: {}", Issuer::missing(reference)))?;
    if let Some(follows) = fields.default_follows_latest_issuer {
        Catalog::update(view, |catalog| catalog.default_follows_latest_issuer = follows)?;
    }
    Issuer::set_default(&issuer.id, view)?;
    let warning = "This selected default issuer has no key associated with it. Some operations like issuing \
                   certificates and signing CRLs will be unavailable with the requested default issuer until a \
                   key is imported or the default issuer is changed.";
    let warnings = Vec::from_iter(issuer.key_id.is_empty().then(|| warning.to_owned()));
    Ok(read_default(request, NoFields, view)?.with_warnings(warnings))
}

pub fn replace_root(
    request: &EngineRequest<'_>,
    fields: ReplaceFields,
    view: &mut MountView,
) -> HandlerResult {
    let default = fields.default.unwrap_or_else(|| "next".to_owned());
    write_default(request, DefaultFields { default, default_follows_latest_issuer: None }, view)
}

/// Returns a warning if roles have a reference that no longer finds an issuer.
fn roles_warning(reference: &str, view: &mut MountView) -> Result<Option<String>, ApiError> {
    let count = Role::count_using(reference, view)?;
    Ok((count > 0).then(|| format!("{count} roles reference {reference}")))
}
