//! Roles of the auth method cert: which certificates can log in, and the settings of their tokens.

use bincode::{Decode, Encode};
use keystead_tls::{ChainError, verify_client_chain};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};
use x509_parser::{
    extensions::{GeneralName, ParsedExtension},
    prelude::{ASN1Time, FromDer, X509Certificate},
};

use super::no_effect;
use crate::{
    framework::{EngineRequest, MountView, TokenFields, TokenParams, list_response},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl},
        glob_matches, json,
        record::record,
    },
};

/// Maximum number of certificates in one role.
const MAX_CERTIFICATES: usize = 32;

/// The field with patterns for the organizations (O) of the subject. It has a record of its own.
const ORGANIZATIONS: &str = "allowed_organizations";
const OCSP_SERVERS: &str = "ocsp_servers_override";

#[derive(Deserialize, JsonSchema)]
pub(super) struct RoleFields {
    /// The trusted CA certificates or client certificates, in PEM.
    certificate: Option<String>,
    /// Display name of the tokens. The default is the name of the role.
    display_name: Option<String>,
    /// Patterns of which one must match the common name, a DNS name or an email address.
    allowed_names: Option<Vec<String>>,
    /// Patterns of which one must match the common name (CN).
    allowed_common_names: Option<Vec<String>>,
    /// Patterns of which one must match a DNS name.
    allowed_dns_sans: Option<Vec<String>>,
    /// Patterns of which one must match an email address.
    allowed_email_sans: Option<Vec<String>>,
    /// Patterns of which one must match a URI.
    allowed_uri_sans: Option<Vec<String>>,
    /// Patterns of which one must match an organization (O).
    allowed_organizations: Option<Vec<String>>,
    /// Patterns of which one must match an organizational unit (OU).
    allowed_organizational_units: Option<Vec<String>>,
    /// Extensions that the certificate must have, as oid:pattern.
    required_extensions: Option<Vec<String>>,
    /// OIDs of certificate extensions. The token gets their values as metadata.
    allowed_metadata_extensions: Option<Vec<String>>,
    /// Oldest name of token_ttl.
    lease: Option<Ttl>,
    /// Not supported. It must be false.
    ocsp_enabled: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct OcspFields {
    /// Has no effect without OCSP.
    ocsp_ca_certificates: Option<String>,
    /// Has no effect without OCSP.
    ocsp_fail_open: Option<bool>,
    /// Has no effect without OCSP.
    ocsp_max_retries: Option<i64>,
    /// Has no effect without OCSP.
    ocsp_query_all_servers: Option<bool>,
    /// Has no effect without OCSP.
    ocsp_servers_override: Option<Vec<String>>,
    /// Has no effect without OCSP.
    ocsp_this_update_max_age: Option<Ttl>,
}

/// A role of the auth method cert: which client certificates can log in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Role {
    /// Name in lower case.
    pub name: String,
    /// Trusted CA and client certificates in PEM, as they were written to the role.
    pub pem: String,
    /// The same certificates in DER.
    pub certificates: Vec<Vec<u8>>,
    /// Patterns for the common name, DNS and email names. One must match. Empty for any name.
    pub allowed_names: Vec<String>,
    /// Patterns for the common name (CN) of the subject. Empty for any.
    pub allowed_common_names: Vec<String>,
    /// Patterns for the DNS names in the subject alternative names. Empty for any.
    pub allowed_dns_sans: Vec<String>,
    /// Patterns for the email addresses in the subject alternative names. Empty for any.
    pub allowed_email_sans: Vec<String>,
    /// Patterns for the URIs in the subject alternative names. Empty for any.
    pub allowed_uri_sans: Vec<String>,
    /// Patterns for the organizational units (OU) of the subject. Empty for any.
    pub allowed_organizational_units: Vec<String>,
    /// Extensions that the certificate must have, as `oid:pattern`.
    pub required_extensions: Vec<String>,
    /// OIDs of certificate extensions. The token gets their values as metadata.
    pub allowed_metadata_extensions: Vec<String>,
    /// Display name of the tokens, which appears in audit entries.
    pub display_name: String,
    /// The `token_*` fields.
    pub token: TokenParams,
}
record!(Role);

/// The record with the [`ORGANIZATIONS`] of a role.
#[derive(Default, Encode, Decode)]
struct Organizations(Vec<String>);
record!(Organizations);

impl Role {
    /// Reads a role from storage. `name` is in lower case.
    pub fn load(name: &str, view: &mut MountView) -> Result<Option<Self>, ApiError> {
        view.get(&["cert", name])
    }

    /// Reads the patterns for the organizations (O) of the subject. Empty for any.
    fn organizations(&self, view: &mut MountView) -> Result<Vec<String>, ApiError> {
        Ok(view.get::<Organizations>(&[ORGANIZATIONS, &self.name])?.unwrap_or_default().0)
    }

    fn store_organizations(&self, patterns: Vec<String>, view: &mut MountView) -> Result<(), ApiError> {
        let path = [ORGANIZATIONS, self.name.as_str()];
        match patterns.is_empty() {
            true => view.delete(&path),
            false => view.put(&path, &Organizations(patterns)),
        }
    }

    /// Whether a certificate has an organization that the role allows.
    pub fn allows_organization(
        &self,
        certificate: &X509Certificate<'_>,
        view: &mut MountView,
    ) -> Result<bool, ApiError> {
        Ok(one_of(&self.organizations(view)?, &Names::of(certificate).organizations))
    }

    /// Whether a client with the TLS certificate chain `sent` can log in with this role.
    ///
    /// `certificate` is the parsed first certificate of `sent`.
    ///
    /// # Errors
    /// If the certificate of the client is invalid.
    pub fn accepts(
        &self,
        sent: &[CertificateDer<'_>],
        certificate: &X509Certificate<'_>,
        now_ms: u64,
        is_revoked: &dyn Fn(&X509Certificate<'_>) -> bool,
    ) -> Result<bool, ChainError> {
        if self.certificates.iter().any(|own| sent.first().is_some_and(|der| **der == own[..])) {
            let now = ASN1Time::from_timestamp(i64::try_from(now_ms / 1_000).unwrap_or(i64::MAX));
            if !now.is_ok_and(|now| certificate.validity().is_valid_at(now)) {
                return Err(ChainError::Expired);
            }
            if is_revoked(certificate) {
                return Err(ChainError::UnknownAuthority);
            }
        } else {
            verify_client_chain(sent, &self.certificates, now_ms, is_revoked)?;
        }
        Ok(self.allows_names(certificate))
    }

    /// Whether a certificate has the names and extensions that the role requires.
    fn allows_names(&self, certificate: &X509Certificate<'_>) -> bool {
        let names = Names::of(certificate);
        let all_names: Vec<String> =
            [&names.common, &names.dns, &names.email].into_iter().flatten().cloned().collect();
        one_of(&self.allowed_names, &all_names)
            && one_of(&self.allowed_common_names, &names.common)
            && one_of(&self.allowed_dns_sans, &names.dns)
            && one_of(&self.allowed_email_sans, &names.email)
            && one_of(&self.allowed_uri_sans, &names.uri)
            && one_of(&self.allowed_organizational_units, &names.units)
            && self.required_extensions.iter().all(|wanted| has_extension(certificate, wanted))
    }

    fn change(&mut self, fields: RoleFields, token: TokenFields) -> Result<(), ApiError> {
        self.token.change(TokenFields { ttl: token.ttl.or(fields.lease), ..token })?;
        if let Some(pem) = fields.certificate.filter(|pem| !pem.is_empty()) {
            let malformed = || ApiError::invalid("failed to parse certificate");
            let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
            let found = found.map_err(|_| malformed())?;
            if found.is_empty() || found.len() > MAX_CERTIFICATES {
                return Err(malformed());
            }
            for der in &found {
                let (_, parsed) = X509Certificate::from_der(der.as_ref()).map_err(|_| malformed())?;
                let usable = parsed
                    .extended_key_usage()
                    .ok()
                    .flatten()
                    .is_none_or(|usage| usage.value.client_auth || usage.value.any);
                if !parsed.is_ca() && !usable {
                    return Err(ApiError::invalid(
                        "nonCA certificates should have TLS client authentication set as an extended key usage",
                    ));
                }
            }
            self.certificates = found.iter().map(|der| der.as_ref().to_vec()).collect();
            self.pem = pem;
        }
        if self.certificates.is_empty() {
            return Err(ApiError::invalid("failed to parse certificate"));
        }
        for (name, list, sent) in [
            ("allowed_names", &mut self.allowed_names, fields.allowed_names),
            ("allowed_common_names", &mut self.allowed_common_names, fields.allowed_common_names),
            ("allowed_dns_sans", &mut self.allowed_dns_sans, fields.allowed_dns_sans),
            ("allowed_email_sans", &mut self.allowed_email_sans, fields.allowed_email_sans),
            ("allowed_uri_sans", &mut self.allowed_uri_sans, fields.allowed_uri_sans),
            (
                "allowed_organizational_units",
                &mut self.allowed_organizational_units,
                fields.allowed_organizational_units,
            ),
            ("required_extensions", &mut self.required_extensions, fields.required_extensions),
            (
                "allowed_metadata_extensions",
                &mut self.allowed_metadata_extensions,
                fields.allowed_metadata_extensions,
            ),
        ] {
            if let Some(values) = sent {
                *list = values;
                self.token.mark_used(name);
            }
        }
        if self.required_extensions.iter().any(|wanted| !wanted.contains(':')) {
            return Err(ApiError::invalid("required_extensions are written as oid:value"));
        }
        if let Some(name) = fields.display_name {
            self.display_name = if name.is_empty() { self.name.clone() } else { name };
        }
        if fields.ocsp_enabled.unwrap_or(false) {
            return Err(ApiError::invalid("OCSP is not supported: write CRLs to crls/<name>"));
        }
        Ok(())
    }

    fn to_json(&self, organizations: &[String]) -> Map<String, Value> {
        let mut data = json::object([
            ("certificate", self.pem.clone().into()),
            ("display_name", self.display_name.clone().into()),
            (ORGANIZATIONS, self.token.list_json(ORGANIZATIONS, organizations)),
            // Vault's defaults. They have no effect without OCSP.
            ("ocsp_ca_certificates", "".into()),
            ("ocsp_enabled", false.into()),
            ("ocsp_fail_open", false.into()),
            ("ocsp_max_retries", 4.into()),
            ("ocsp_query_all_servers", false.into()),
            (OCSP_SERVERS, self.token.list_json(OCSP_SERVERS, &[])),
            ("ocsp_this_update_max_age", 0.into()),
        ]);
        for (name, list) in [
            ("allowed_names", &self.allowed_names),
            ("allowed_common_names", &self.allowed_common_names),
            ("allowed_dns_sans", &self.allowed_dns_sans),
            ("allowed_email_sans", &self.allowed_email_sans),
            ("allowed_uri_sans", &self.allowed_uri_sans),
            ("allowed_organizational_units", &self.allowed_organizational_units),
            ("required_extensions", &self.required_extensions),
            ("allowed_metadata_extensions", &self.allowed_metadata_extensions),
        ] {
            data.insert(name.to_owned(), self.token.list_json(name, list));
        }
        self.token.add_to(&mut data);
        data
    }
}

/// Whether the role that the request path names exists.
pub(super) fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(Role::load(request.param("name"), view)?.is_some())
}

/// Lists the names of the roles.
pub(super) fn list(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list_response(view.list_page(&["cert"], &request.original.page()?)?)
}

/// Returns the settings of a role.
pub(super) fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let role = Role::load(name, view)?.ok_or(ApiError::NotFound)?;
    let mut data = role.to_json(&role.organizations(view)?);
    data.extend(no_effect::load(&format!("certs/{name}"), view)?);
    Ok(ResponseBody::data(data))
}

/// Creates or changes a role.
pub(super) fn write(
    request: &EngineRequest<'_>,
    (mut fields, ocsp, token): (RoleFields, OcspFields, TokenFields),
    view: &mut MountView,
) -> HandlerResult {
    let name = request.param("name");
    let mut role = Role::load(name, view)?.unwrap_or_else(|| Role {
        name: name.to_owned(),
        display_name: name.to_owned(),
        ..Role::default()
    });
    let organizations = fields.allowed_organizations.take();
    role.change(fields, token)?;
    if let Some(patterns) = organizations {
        role.store_organizations(patterns, view)?;
        role.token.mark_used(ORGANIZATIONS);
    }
    let ocsp = serde_json::json!({
        "ocsp_ca_certificates": ocsp.ocsp_ca_certificates,
        "ocsp_fail_open": ocsp.ocsp_fail_open,
        "ocsp_max_retries": ocsp.ocsp_max_retries,
        "ocsp_query_all_servers": ocsp.ocsp_query_all_servers,
        OCSP_SERVERS: ocsp.ocsp_servers_override,
        "ocsp_this_update_max_age": ocsp.ocsp_this_update_max_age.map(|age| age.0),
    });
    no_effect::change(&format!("certs/{name}"), ocsp, view)?;
    view.put(&["cert", name], &role)?;
    Ok(ResponseBody::NoContent)
}

/// Deletes a role.
pub(super) fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    if let Some(role) = Role::load(name, view)? {
        role.store_organizations(Vec::new(), view)?;
        no_effect::delete(&format!("certs/{name}"), view)?;
        view.delete(&["cert", name])?;
    }
    Ok(ResponseBody::NoContent)
}

/// Whether one of the names matches one of the patterns, or there are no patterns.
fn one_of(patterns: &[String], names: &[String]) -> bool {
    patterns.is_empty() || names.iter().any(|name| patterns.iter().any(|glob| glob_matches(glob, name)))
}

/// Returns the common name (CN) of a certificate's subject. As in Vault, only the last one counts.
pub(super) fn common_name(certificate: &X509Certificate<'_>) -> Option<String> {
    certificate.subject().iter_common_name().last()?.as_str().ok().map(str::to_owned)
}

/// The names in a certificate.
#[derive(Default)]
struct Names {
    common: Vec<String>,
    organizations: Vec<String>,
    units: Vec<String>,
    dns: Vec<String>,
    email: Vec<String>,
    uri: Vec<String>,
}

impl Names {
    fn of(certificate: &X509Certificate<'_>) -> Self {
        let mut names = Self::default();
        let subject = certificate.subject();
        let texts = |found: Option<&str>| found.map(str::to_owned);
        names.common.extend(common_name(certificate));
        names.organizations =
            subject.iter_organization().filter_map(|name| texts(name.as_str().ok())).collect();
        names.units =
            subject.iter_organizational_unit().filter_map(|name| texts(name.as_str().ok())).collect();
        for extension in certificate.extensions() {
            let ParsedExtension::SubjectAlternativeName(all) = extension.parsed_extension() else { continue };
            for name in &all.general_names {
                match name {
                    GeneralName::DNSName(name) => names.dns.push((*name).to_owned()),
                    GeneralName::RFC822Name(name) => names.email.push((*name).to_owned()),
                    GeneralName::URI(name) => names.uri.push((*name).to_owned()),
                    _ => {}
                }
            }
        }
        names
    }
}

/// Whether a certificate has an extension, given as `oid:pattern`.
fn has_extension(certificate: &X509Certificate<'_>, wanted: &str) -> bool {
    let Some((oid, glob)) = wanted.split_once(':') else { return false };
    extension_texts(certificate, oid).any(|text| glob_matches(glob, text))
}

/// Returns the ASN.1 strings in the extensions of a certificate that have this OID.
///
/// Reads them like Vault.
pub(super) fn extension_texts<'a>(
    certificate: &'a X509Certificate<'a>,
    oid: &'a str,
) -> impl Iterator<Item = &'a str> {
    let named = certificate.extensions().iter().filter(move |extension| extension.oid.to_id_string() == oid);
    // Tag and length take two bytes before the text of a short string.
    named.filter_map(|extension| extension.value.get(2..).and_then(|text| std::str::from_utf8(text).ok()))
}
