//! The auth method cert: clients log in with a TLS client certificate.
//!
//! The TLS handshake has proved that the client has the private key. A role accepts the
//! certificates that it contains, and certificates with a chain to a CA that it contains. The
//! client can send intermediate certificates.

mod no_effect;
mod role;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashSet},
    sync::LazyLock,
};

use bincode::{Decode, Encode};
use keystead_tls::ChainError;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use self::role::{Role, common_name, extension_texts};
use crate::{
    framework::{
        Access, AuthMethod, Description, Engine, EngineRequest, Holdings, Login, LoginLog, MountView,
        NamedRecord, login_response, reads, route, writes,
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        client_address::matches_cidrs,
        fields::NoFields,
        json,
        record::record,
        settings::settings,
    },
    state::Cacheable,
    token::TokenRecord,
};

/// The auth method cert.
pub struct Cert;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "cert",
    type_name: "cert",
    feature_level: 4,
    holdings: Holdings::NONE,
    help: "Clients log in with a TLS client certificate.",
    routes: vec![
        route("login", &[Update], Access::Login, writes(login)),
        route("certs", &[List], Access::Token, reads(Role::list)),
        route("certs/{name}", &[Read], Access::Token, reads(Role::read)),
        route("certs/{name}", &[Update], Access::Token, writes(role::write)).exists(Role::exists),
        route("certs/{name}", &[Delete], Access::Token, writes(role::delete)),
        route("crls", &[List], Access::Token, reads(Crl::list)),
        route("crls/{name}", &[Read], Access::Token, reads(Crl::read)),
        route("crls/{name}", &[Update], Access::Token, writes(write_crl)),
        route("crls/{name}", &[Delete], Access::Token, writes(delete_crl)),
        route("config", &[Read], Access::Token, reads(read_config)),
        route("config", &[Update], Access::Token, writes(write_config)),
    ],
});

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct LoginFields {
    /// Name of the role to log in with. By default, all roles are tried.
    name: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct CrlFields {
    /// The certificate revocation list, in PEM.
    crl: String,
    /// Not supported: the server does not fetch revocation lists.
    url: String,
}

impl Engine for Cert {
    fn description(&self) -> &'static Description {
        &DESCRIPTION
    }

    fn canonical_name(&self, folder: &str, name: &str) -> Option<String> {
        (folder == "certs").then(|| name.to_lowercase())
    }
}

impl AuthMethod for Cert {
    /// The role that the client names, or else the role that accepts its certificate.
    fn login_role(
        &self,
        login: &EngineRequest<'_>,
        view: &mut MountView,
    ) -> Result<Option<String>, ApiError> {
        let LoginFields { name } = login.original.fields()?;
        if !name.is_empty() {
            return Ok(Some(name.to_lowercase()));
        }
        match matching_role("", &client_certificates(login), view) {
            Ok(role) => Ok(Some(role.name)),
            Err(ApiError::Invalid(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// By default, the client must send the certificate of its login again.
    fn renew(
        &self,
        request: &EngineRequest<'_>,
        token: &TokenRecord,
        view: &mut MountView,
    ) -> Result<TokenRecord, ApiError> {
        let name = token.meta.get("cert_name").map(String::as_str).unwrap_or_default();
        if Config::load(view)?.disable_binding {
            return match Role::load(name, view)? {
                Some(role) => role.token.renewed_with_same_policies(token),
                None => Err(ApiError::invalid("the role of this token does not exist any more")),
            };
        }
        let sent = client_certificates(request);
        let der = sent.first().ok_or_else(|| {
            ApiError::invalid("no client certificate found: a token of this method is renewed with the certificate of its login")
        })?;
        let role = matching_role(name, &sent, view)?;
        if metadata(der, &role) != token.meta {
            return Err(ApiError::invalid(
                "client identity during renewal not matching client identity used during login",
            ));
        }
        role.token.renewed_with_same_policies(token)
    }
}

settings! {
    /// Settings of a mount.
    pub struct Config from ConfigFields {
        /// If true, a token can be renewed without the certificate of its login.
        disable_binding: bool,
        /// Not supported. It must be false.
        sent enable_identity_alias_metadata: bool => |_| Some(false),
        /// Not supported. It must be false.
        sent enable_metadata_on_failures: bool => |_| Some(false),
        /// Has no effect without OCSP.
        sent ocsp_cache_size: i64 => |_| Some(0),
        /// Has no effect.
        sent role_cache_size: i64 => |_| Some(0),
    }
}
record!(Config);

impl Config {
    fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Ok(view.get(&["config"])?.unwrap_or_default())
    }
}

fn read_config(_request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut data = Config::load(view)?.to_json();
    data.extend(no_effect::load("config", view)?);
    Ok(ResponseBody::data(data))
}

fn write_config(_: &EngineRequest<'_>, mut fields: ConfigFields, view: &mut MountView) -> HandlerResult {
    let mut config = Config::load(view)?;
    for (name, is_set) in [
        ("enable_identity_alias_metadata", fields.enable_identity_alias_metadata),
        ("enable_metadata_on_failures", fields.enable_metadata_on_failures),
    ] {
        if is_set == Some(true) {
            return Err(ApiError::invalid(format!("{name} is not supported")));
        }
    }
    config.merge(&mut fields);
    let sizes = serde_json::json!({ "ocsp_cache_size": fields.ocsp_cache_size, "role_cache_size": fields.role_cache_size });
    no_effect::change("config", sizes, view)?;
    view.put(&["config"], &config)?;
    Ok(ResponseBody::NoContent)
}

/// A stored certificate revocation list in DER.
#[derive(Encode, Decode)]
struct Crl(Vec<u8>);
record!(Crl);

/// The certificates that a CRL revokes. Every login needs them, so they are cached.
#[derive(Default)]
struct Revoked {
    /// The name of their issuer in DER.
    issuer: Vec<u8>,
    serials: HashSet<Vec<u8>>,
}

impl Cacheable for Revoked {
    type Stored = Crl;

    fn parse(Crl(der): Crl) -> Result<Self, ApiError> {
        let Ok((_, crl)) = CertificateRevocationList::from_der(&der) else { return Ok(Self::default()) };
        let serials = crl.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec()).collect();
        Ok(Self { issuer: crl.issuer().as_raw().to_vec(), serials })
    }
}

impl NamedRecord for Crl {
    const FOLDER: &'static [&'static str] = &["crl"];

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        let mut serials = Map::new();
        if let Ok((_, crl)) = CertificateRevocationList::from_der(&self.0) {
            for entry in crl.iter_revoked_certificates() {
                serials.insert(entry.user_certificate.to_string(), Value::Object(Map::new()));
            }
        }
        Ok(json::object([("cdp", Value::Null), ("serials", serials.into())]))
    }
}

fn write_crl(request: &EngineRequest<'_>, fields: CrlFields, view: &mut MountView) -> HandlerResult {
    if !fields.url.is_empty() {
        return Err(ApiError::invalid(
            "fetching a CRL from a URL is not supported: write its text to \"crl\", and again before it expires",
        ));
    }
    if fields.crl.is_empty() {
        return Err(ApiError::invalid("one of 'crl' or 'url' must be provided"));
    }
    let malformed = || ApiError::invalid("parsed CRL is nil: a CRL in PEM is expected");
    let der = CertificateRevocationListDer::from_pem_slice(fields.crl.as_bytes()).map_err(|_| malformed())?;
    CertificateRevocationList::from_der(der.as_ref()).map_err(|_| malformed())?;
    Crl(der.as_ref().to_vec()).save(request.param("name"), view)?;
    Ok(ResponseBody::NoContent)
}

fn delete_crl(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    if Crl::load(name, view)?.is_some() {
        view.delete(&["crl", name])?;
    }
    Ok(ResponseBody::NoContent)
}

/// The certificates that the client has sent, its own first. Certificates after one that cannot be
/// read are missing.
fn client_certificates<'a>(request: &EngineRequest<'a>) -> Vec<CertificateDer<'a>> {
    let mut rest = request.original.client_certificates.as_deref().unwrap_or_default();
    let mut found = Vec::new();
    while let Ok((next, _)) = X509Certificate::from_der(rest) {
        found.push(CertificateDer::from(&rest[..rest.len() - next.len()]));
        rest = next;
    }
    found
}

/// The first role that accepts the certificates of the client. Only the role `name` is checked,
/// unless it is empty.
///
/// # Errors
/// [`ApiError::Invalid`] if there is none.
fn matching_role(name: &str, sent: &[CertificateDer<'_>], view: &mut MountView) -> Result<Role, ApiError> {
    let mut refused = ApiError::invalid("failed to match all constraints for this login certificate");
    let Some(Ok((_, certificate))) = sent.first().map(|der| X509Certificate::from_der(der)) else {
        return Err(refused);
    };
    let mut crls = Vec::new();
    for name in view.list(Crl::FOLDER)? {
        crls.extend(view.cached::<Revoked>(&["crl", &name.name])?);
    }
    let is_revoked = |certificate: &X509Certificate<'_>| {
        let (issuer, serial) = (certificate.issuer().as_raw(), certificate.raw_serial());
        crls.iter().any(|crl| crl.issuer == issuer && crl.serials.contains(serial))
    };
    let names = match name {
        "" => view.list(Role::FOLDER)?.into_iter().map(|name| name.name).collect(),
        name => vec![name.to_lowercase()],
    };
    for name in names {
        let Some(role) = Role::load(&name, view)? else { continue };
        match role.accepts(sent, &certificate, view.now_ms(), &is_revoked) {
            Ok(true) if role.allows_organization(&certificate, view)? => return Ok(role),
            Ok(_) | Err(ChainError::UnknownAuthority) => {}
            Err(error) => {
                refused = ApiError::invalid(format!("failed to verify client's certificate: {error}"));
            }
        }
    }
    Err(refused)
}

/// Metadata of a token: the names and ids in the certificate of its login.
fn metadata(der: &[u8], role: &Role) -> BTreeMap<String, String> {
    let mut meta = BTreeMap::from([("cert_name".to_owned(), role.name.clone())]);
    let Ok((_, certificate)) = X509Certificate::from_der(der) else { return meta };
    meta.insert("common_name".to_owned(), common_name(&certificate).unwrap_or_default());
    meta.insert("serial_number".to_owned(), certificate.serial.to_string());
    let (mut subject, mut authority) = (String::new(), String::new());
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            x509_parser::extensions::ParsedExtension::SubjectKeyIdentifier(id) => subject = colons(id.0),
            x509_parser::extensions::ParsedExtension::AuthorityKeyIdentifier(id) => {
                authority = id.key_identifier.as_ref().map(|id| colons(id.0)).unwrap_or_default();
            }
            _ => {}
        }
    }
    for oid in &role.allowed_metadata_extensions {
        if let Some(text) = extension_texts(&certificate, oid).next() {
            meta.insert(oid.replace('.', "-"), text.to_owned());
        }
    }
    meta.insert("subject_key_id".to_owned(), subject);
    meta.insert("authority_key_id".to_owned(), authority);
    meta
}

fn colons(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

fn login(request: &EngineRequest<'_>, fields: LoginFields, view: &mut MountView) -> HandlerResult {
    let sent = client_certificates(request);
    let der = sent
        .first()
        .ok_or_else(|| ApiError::invalid("invalid certificate or no client certificate supplied"))?;
    let role = matching_role(&fields.name, &sent, view);
    let role = role.inspect_err(|error| LoginLog::new(request).failed("", "certificate", error))?;
    if !matches_cidrs(&role.token.bound_cidrs, &request.original.client_address) {
        LoginLog::new(request).failed(
            &role.name,
            "token_bound_cidrs",
            "the client's address is not in the list",
        );
        return Err(ApiError::PermissionDenied);
    }
    let mut token = role.token.token_request(&role.name, request);
    token.meta = metadata(der, &role);
    token.display_name = role.display_name;
    // Certificates without a common name must not share one entity.
    let name = token.meta.get("common_name").filter(|name| !name.is_empty()).cloned();
    let alias = name.unwrap_or_else(|| format!("sha256:{}", hex::encode(Sha256::digest(der))));
    login_response(request, Login::new(alias, token), view)
}
