//! `sign-intermediate` and `sign-self-issued`: the certificates of other CAs.

use keystead_keys::decode_pem;
use schemars::JsonSchema;
use serde::Deserialize;
use x509_cert::ext::pkix::KeyUsages;

use super::{
    Authority, CaFields, FormatFields, LifetimeFields, NO_URLS, NameFields, Names, SubjectFields,
    names::copy_verbatim,
};
use crate::{
    engines::pki::{
        ca::report,
        refusal,
        roles::Role,
        x509::{Certificate, Csr, Subject, pem},
    },
    framework::{EngineRequest, MountView},
    logical::{HandlerResult, ResponseBody, json::object},
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IntermediateFields {
    /// The certificate signing request in PEM.
    csr: String,
    /// Name or id of the issuer, if the path has none. The default is the default issuer.
    issuer_ref: String,
    /// Takes the exact subject and the extensions from the CSR.
    use_csr_values: bool,
    /// Subject key identifier in hexadecimal. The default is the hash of the key.
    skid: String,
    /// Applies the issuer's leaf_not_after_behavior err. Otherwise the certificate ends with the issuer.
    enforce_leaf_not_after_behavior: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SelfIssuedFields {
    /// The self-issued certificate of a CA in PEM.
    certificate: String,
    /// Name or id of the issuer, if the path has none. The default is the default issuer.
    issuer_ref: String,
    /// Demands that the certificate and the issuer have the same type of key.
    require_matching_certificate_algorithms: bool,
}

type SignFields = (IntermediateFields, NameFields, SubjectFields, CaFields, LifetimeFields, FormatFields);

pub fn sign(request: &EngineRequest<'_>, fields: SignFields, view: &mut MountView) -> HandlerResult {
    let (fields, names, subject, ca, lifetime, format) = fields;
    let role = Role {
        use_csr_common_name: names.common_name.is_empty(),
        ..subject.into_role().with_issuer(&fields.issuer_ref)
    };
    let (format, authority) = (format.parse()?, Authority::of(request, &role, view)?);
    let (issuer, csr) = (&authority.issuer, Csr::from_pem(&fields.csr)?);
    let mut warnings = Vec::from_iter(authority.urls.is_empty().then(|| NO_URLS.to_owned()));

    let mut template = ca.into_template(&role, Some(&issuer.certificate), &mut warnings)?;
    let names = match fields.use_csr_values {
        true => copy_verbatim(&csr, &mut template),
        false => {
            Names { user_ids: Vec::new(), ..names.collect(&role, Some(&csr))? }.apply(&role, &mut template)?
        }
    };
    authority.check_constraints(&names)?;
    // RFC 5280 demands a subject, but Consul's built-in CA cannot send one.
    if template.subject == Subject::default().to_der() {
        warnings.push(
            "This CA has no subject, so some programs refuse its certificates. Set common_name.".to_owned(),
        );
    }
    template.usages |= KeyUsages::KeyCertSign;
    let key_id = hex::decode(fields.skid.replace([':', '-', ' '], ""));
    let key_id = key_id.map_err(|_| invalid!("cannot parse requested SKID value as hex"))?;
    template.key_id = Some(key_id).filter(|id| !id.is_empty());

    let mut lifetime = lifetime.resolve(&role, request.limits, view.now_ms(), &mut warnings)?;
    let behavior = issuer.leaf_not_after;
    if lifetime.fit(
        &issuer.certificate,
        if fields.enforce_leaf_not_after_behavior { behavior } else { behavior.lenient() },
    )? {
        warnings.push(
            "the signed intermediary CA certificate's notAfter was truncated to the issuer's notAfter"
                .to_owned(),
        );
    }
    lifetime.apply(&mut template)?;

    let issued = authority.sign(template, &csr.public_key, view)?;
    report("the certificate of another CA was signed", &issued.serial, view);
    let mut chain = authority.chain(true);
    let mut data = format.certificate(&issued, &issuer.certificate.der, &chain);
    chain.insert(0, &issued.der);
    data.insert("ca_chain".to_owned(), format.chain(&chain));
    Ok(ResponseBody::data(data).with_warnings(warnings))
}

/// Cross-signs a root. The result has a new serial number and is stored, so that it can be revoked.
pub fn sign_self_issued(
    request: &EngineRequest<'_>,
    fields: SelfIssuedFields,
    view: &mut MountView,
) -> HandlerResult {
    let blocks = decode_pem(&fields.certificate).unwrap_or_default();
    ensure!(!blocks.is_empty(), "error parsing certificate: unable to parse certificate: invalid PEM");
    let [(_, der)] = blocks.as_slice() else {
        return Err(invalid!("{} certificates found in PEM file, expected 1", blocks.len()));
    };
    let given = Certificate::parse(der)?;
    ensure!(given.is_ca, "given certificate is not a CA certificate");
    ensure!(given.issuer == given.subject.der, "given certificate is not self-issued");
    let authority = Authority::of(request, &Role::unrestricted().with_issuer(&fields.issuer_ref), view)?;
    let issuer = &authority.issuer.certificate;
    let (own, other) = (issuer.public_key.algorithm_name(), given.public_key.algorithm_name());
    if fields.require_matching_certificate_algorithms && own != other {
        return Err(refusal(format!(
            "signing certificate's public key algorithm ({own}) does not match submitted certificate's \
             ({other}), and require_matching_certificate_algorithms is true"
        )));
    }
    let issued = authority.sign(given.to_template()?, &given.public_key, view)?;
    report("the certificate of another CA was signed", &issued.serial, view);
    let certificate = pem("CERTIFICATE", &issued.der);
    Ok(ResponseBody::data(object([("certificate", certificate.into()), ("issuing_ca", issuer.pem().into())])))
}
