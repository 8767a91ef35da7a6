//! Roles of the auth method cert: which certificates can log in, and the settings of their tokens.

use bincode::{Decode, Encode};
use keystead_tls::{ChainError, verify_client_chain};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use x509_parser::{
    extensions::{GeneralName, ParsedExtension},
    prelude::{ASN1Time, FromDer, X509Certificate},
};

use super::no_effect;
use crate::{
    framework::{EngineRequest, MountView, NamedRecord, TokenFields, TokenParams},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl},
        glob_matches,
        json::into_object,
        record::record,
        settings::settings,
    },
};

/// Maximum number of certificates in one role.
const MAX_CERTIFICATES: usize = 32;

/// The field with patterns for the organizations (O) of the subject. It has a record of its own.
const ORGANIZATIONS: &str = "allowed_organizations";
const OCSP_SERVERS: &str = "ocsp_servers_override";

#[derive(Serialize, Deserialize, JsonSchema)]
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

settings! {
    /// A role of the auth method cert: which client certificates can log in.
    pub struct Role from RoleFields {
        /// Name in lower case.
        stored name: String,
        /// The trusted CA certificates or client certificates, in PEM.
        sent certificate: String => |role| Some(&role.pem),
        stored pem: String,
        /// The same certificates in DER.
        stored certificates: Vec<Vec<u8>>,
        /// Display name of the tokens. The default is the name of the role.
        sent display_name: String => |role| Some(&role.display_name),
        /// Patterns of which one must match the common name, a DNS name or an email address.
        null_until_sent allowed_names: Vec<String>,
        /// Patterns of which one must match the common name (CN).
        null_until_sent allowed_common_names: Vec<String>,
        /// Patterns of which one must match a DNS name.
        null_until_sent allowed_dns_sans: Vec<String>,
        /// Patterns of which one must match an email address.
        null_until_sent allowed_email_sans: Vec<String>,
        /// Patterns of which one must match a URI.
        null_until_sent allowed_uri_sans: Vec<String>,
        /// Patterns of which one must match an organization (O).
        sent allowed_organizations: Vec<String>,
        /// Patterns of which one must match an organizational unit (OU).
        null_until_sent allowed_organizational_units: Vec<String>,
        /// Extensions that the certificate must have, as oid:pattern.
        null_until_sent required_extensions: Vec<String>,
        /// OIDs of certificate extensions. The token gets their values as metadata.
        null_until_sent allowed_metadata_extensions: Vec<String>,
        /// Oldest name of token_ttl.
        sent lease: Ttl,
        /// Not supported. It must be false.
        sent ocsp_enabled: bool => |_| Some(false),
        stored display_name: String,
        stored token: TokenParams,
    }
}
record!(Role);

/// The record with the [`ORGANIZATIONS`] of a role.
#[derive(Default, Encode, Decode)]
struct Organizations(Vec<String>);
record!(Organizations);

impl NamedRecord for Role {
    const FOLDER: &'static [&'static str] = &["cert"];

    fn show(&self, view: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let mut data = self.to_json();
        data.insert(
            ORGANIZATIONS.to_owned(),
            self.token.list_json(ORGANIZATIONS, &self.organizations(view)?),
        );
        let vault_defaults = OcspFields {
            ocsp_ca_certificates: Some(String::new()),
            ocsp_fail_open: Some(false),
            ocsp_max_retries: Some(4),
            ocsp_query_all_servers: Some(false),
            ocsp_servers_override: self.token.is_used(OCSP_SERVERS).then(Vec::new),
            ocsp_this_update_max_age: Some(Ttl(0)),
        };
        data.extend(into_object(json!(vault_defaults)));
        data.extend(no_effect::load(&format!("certs/{}", self.name), view)?);
        self.token.add_to(&mut data);
        Ok(data)
    }
}

impl Role {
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

    fn change(&mut self, mut fields: RoleFields, token: TokenFields) -> Result<(), ApiError> {
        self.token.change(TokenFields { ttl: token.ttl.or(fields.lease), ..token })?;
        self.merge(&mut fields);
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
    no_effect::change(&format!("certs/{name}"), json!(ocsp), view)?;
    role.save(name, view)?;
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
