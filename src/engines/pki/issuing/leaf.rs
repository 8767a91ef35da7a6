//! `issue`, `sign` and `sign-verbatim`: the certificates of servers and clients.

use std::sync::Arc;

use keystead_keys::StoredVersion;
use schemars::JsonSchema;
use serde::Deserialize;
use x509_cert::{der::oid::db::rfc5280, ext::pkix::KeyUsages};

use super::{
    Authority, Format, FormatFields, LifetimeFields, NameFields, Names, key_type, names::copy_verbatim,
};
use crate::{
    engines::pki::{
        ca::Issuer,
        revocation,
        roles::Role,
        x509::{AltNames, Csr, Issued, PublicKey, Template, colon_hex, extension},
    },
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, ResponseBody},
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct LeafFields {
    /// Leaves the roots out of ca_chain.
    remove_roots_from_chain: bool,
    /// Name or id of the issuer. It counts only if the path has neither a role nor an issuer.
    issuer_ref: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CsrFields {
    /// The certificate signing request in PEM.
    csr: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct VerbatimFields {
    /// The certificate signing request in PEM.
    csr: String,
    /// Key usages, if the CSR has none. The default is DigitalSignature, KeyAgreement and KeyEncipherment.
    key_usage: Option<Vec<String>>,
    /// Extended key usages, if the CSR has none.
    ext_key_usage: Vec<String>,
    /// Extended key usages as OIDs, if the CSR has none.
    ext_key_usage_oids: Vec<String>,
    /// Size of the hash for an RSA issuer: 256 (the default), 384 or 512.
    signature_bits: u32,
    /// Lets an RSA issuer sign with PSS.
    use_pss: bool,
}

type Common = (LifetimeFields, FormatFields, LeafFields);

/// A request for a certificate, while it is being handled.
struct Leaf {
    role: Arc<Role>,
    authority: Authority,
    format: Format,
    with_roots: bool,
    lifetime: LifetimeFields,
    warnings: Vec<String>,
}

pub fn issue(
    request: &EngineRequest<'_>,
    (names, common): (NameFields, Common),
    view: &mut MountView,
) -> HandlerResult {
    let role = Role::for_client(request, view)?;
    ensure!(
        role.key_type != "any",
        "role key type \"any\" not allowed for issuing certificates, only signing"
    );
    let key_type = key_type(&role.key_type, role.key_bits)?;
    let mut leaf = Leaf::new(request, role, common, view)?;
    let names = names.collect(&leaf.role, None)?;
    let template = leaf.template(request, view, |role, template| names.apply(role, template))?;
    let (issued, key) = leaf.authority.issue(template, key_type, view)?;
    leaf.finish(request, &issued, Some(&key), view)
}

pub fn sign(
    request: &EngineRequest<'_>,
    (fields, names, common): (CsrFields, NameFields, Common),
    view: &mut MountView,
) -> HandlerResult {
    let mut leaf = Leaf::new(request, Role::for_client(request, view)?, common, view)?;
    let csr = Csr::from_pem(&fields.csr)?;
    leaf.role.check_key(&csr.public_key)?;
    if has_basic_constraints(&csr) {
        leaf.warnings.push(
            "specified CSR contained a Basic Constraints extension that was ignored during issuance"
                .to_owned(),
        );
    }
    leaf.warn_of_unused(&names);
    let names = names.collect(&leaf.role, Some(&csr))?;
    let template = leaf.template(request, view, |role, template| names.apply(role, template))?;
    let issued = leaf.authority.sign(template, &csr.public_key, view)?;
    leaf.finish(request, &issued, None, view)
}

pub fn sign_verbatim(
    request: &EngineRequest<'_>,
    fields: (VerbatimFields, NameFields, Common),
    view: &mut MountView,
) -> HandlerResult {
    // As in Vault, the role limits neither names nor keys.
    let named = Role::for_client(request, view)?;
    let role = Role {
        ttl: named.ttl,
        max_ttl: named.max_ttl,
        not_before_duration: named.not_before_duration,
        no_store: named.no_store,
        generate_lease: named.generate_lease,
        issuer_ref: named.issuer_ref.clone(),
        ..Role::unrestricted()
    };
    verbatim(request, role, fields, view)
}

pub fn sign_verbatim_without_role(
    request: &EngineRequest<'_>,
    fields: (VerbatimFields, NameFields, Common),
    view: &mut MountView,
) -> HandlerResult {
    let (_, _, (_, _, LeafFields { issuer_ref, .. })) = &fields;
    verbatim(request, Role::unrestricted().with_issuer(issuer_ref), fields, view)
}

fn verbatim(
    request: &EngineRequest<'_>,
    role: Role,
    (fields, names, common): (VerbatimFields, NameFields, Common),
    view: &mut MountView,
) -> HandlerResult {
    let VerbatimFields { csr, key_usage, ext_key_usage, ext_key_usage_oids, signature_bits, use_pss } =
        fields;
    let csr = Csr::from_pem(&csr)?;
    ensure!(!csr.is_ca, "refusing to accept CSR with Basic Constraints extension setting isCA=true");
    let key_usage = key_usage.unwrap_or(role.key_usage);
    let mut role = Role { key_usage, ext_key_usage, ext_key_usage_oids, signature_bits, use_pss, ..role };
    role.basic_constraints_valid_for_non_ca = has_basic_constraints(&csr);
    let mut leaf = Leaf::new(request, Arc::new(role), common, view)?;
    leaf.warn_of_unused(&names);
    let template = leaf.template(request, view, |_, template| Ok(copy_verbatim(&csr, template)))?;
    let issued = leaf.authority.sign(template, &csr.public_key, view)?;
    leaf.finish(request, &issued, None, view)
}

/// Signs and stores a certificate with exactly these names, within the limits of a role.
///
/// It ends after `max_ttl_s` at the latest.
#[expect(clippy::too_many_arguments, reason = "each one is a part of the certificate")]
pub fn sign_names(
    request: &EngineRequest<'_>,
    role: &Role,
    issuer: &Arc<Issuer>,
    public_key: &PublicKey,
    common_name: &str,
    alternative: AltNames,
    max_ttl_s: u64,
    view: &mut MountView,
) -> Result<Issued, ApiError> {
    let authority = Authority::new(Arc::clone(issuer), role, view)?;
    role.check_key(public_key)?;
    let names =
        Names { common_name: common_name.to_owned(), alternative, are_from_csr: true, ..Names::default() };
    let mut template = content(role, &authority, |role, template| names.apply(role, template))?;
    let mut lifetime =
        LifetimeFields::default().resolve(role, request.limits, view.now_ms(), &mut Vec::new())?;
    lifetime.shorten(max_ttl_s);
    lifetime.fit(&issuer.certificate, issuer.leaf_not_after.lenient())?;
    lifetime.apply(&mut template)?;
    authority.sign(template, public_key, view)
}

impl Leaf {
    fn new(
        request: &EngineRequest<'_>,
        role: Arc<Role>,
        (lifetime, format, fields): Common,
        view: &mut MountView,
    ) -> Result<Self, ApiError> {
        let (format, authority) = (format.parse()?, Authority::of(request, &role, view)?);
        Ok(Self {
            role,
            authority,
            format,
            with_roots: !fields.remove_roots_from_chain,
            lifetime,
            warnings: Vec::new(),
        })
    }

    fn warn_of_unused(&mut self, names: &NameFields) {
        for (is_unused, field, setting) in [
            (
                self.role.use_csr_common_name && !names.common_name.is_empty(),
                "common_name",
                "use_csr_common_name",
            ),
            (self.role.use_csr_sans && !names.alt_names.is_empty(), "alt_names", "use_csr_sans"),
        ] {
            let warning =
                || format!("the {field} field was provided but the role is set with {setting:?} set to true");
            self.warnings.extend(is_unused.then(warning));
        }
    }

    fn template(
        &mut self,
        request: &EngineRequest<'_>,
        view: &MountView,
        add_names: impl FnOnce(&Role, &mut Template) -> Result<AltNames, ApiError>,
    ) -> Result<Template, ApiError> {
        let mut template = content(&self.role, &self.authority, add_names)?;
        let mut lifetime =
            self.lifetime.resolve(&self.role, request.limits, view.now_ms(), &mut self.warnings)?;
        lifetime.limit_to_mount(&self.role, request.limits);
        lifetime.fit(&self.authority.issuer.certificate, self.authority.issuer.leaf_not_after)?;
        lifetime.apply(&mut template)?;
        Ok(template)
    }

    fn finish(
        self,
        request: &EngineRequest<'_>,
        issued: &Issued,
        key: Option<&StoredVersion>,
        view: &mut MountView,
    ) -> HandlerResult {
        let Self { authority, format, .. } = &self;
        let issuer = &authority.issuer.certificate;
        let mut data = format.certificate(issued, &issuer.der, &authority.chain(true));
        data.insert("authority_key_id".to_owned(), colon_hex(&issuer.subject_key_id).into());
        let chain = authority.chain(self.with_roots);
        if !chain.is_empty() {
            data.insert("ca_chain".to_owned(), format.chain(&chain));
        }
        if let Some(key) = key {
            format.add_private_key(key, "certificate", &mut data)?;
        }
        let response = match self.role.generate_lease {
            true => revocation::lease(request, issued, data, view)?,
            false => ResponseBody::data(data),
        };
        Ok(response.with_warnings(self.warnings))
    }
}

/// Returns the template of a leaf without its validity.
fn content(
    role: &Role,
    authority: &Authority,
    add_names: impl FnOnce(&Role, &mut Template) -> Result<AltNames, ApiError>,
) -> Result<Template, ApiError> {
    let mut template = Template { usages: extension::usages(&role.key_usage), ..Template::default() };
    authority.check_constraints(&add_names(role, &mut template)?)?;
    template.extensions.extend(role.extensions()?);
    // Some verifiers take this usage for the mark of a CA.
    ensure!(
        template.usages != KeyUsages::KeyCertSign,
        "only a CA can have the key usage CertSign; use sign-intermediate"
    );
    template.usages -= KeyUsages::KeyCertSign;
    Ok(template)
}

fn has_basic_constraints(csr: &Csr) -> bool {
    csr.extensions.iter().any(|extension| extension.is(rfc5280::ID_CE_BASIC_CONSTRAINTS))
}
