//! The auth method cert: clients log in with a TLS client certificate.
//!
//! The TLS handshake has proved that the client has the private key. A role accepts the
//! certificates that it contains, and certificates with a chain to a CA that it contains. The
//! client can send intermediate certificates.

mod role;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::LazyLock};

use bincode::{Decode, Encode};
use keystead_tls::ChainError;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use self::role::{Role, common_name, extension_texts};
use crate::{
    barrier::MountId,
    framework::{
        Access, AuthMethod, Description, Engine, EngineRequest, list_response, login_response, reads, route,
        writes,
    },
    logical::{
        client_address::matches_cidrs,
        codec,
        error::ApiError,
        fields::NoFields,
        request::Operation::{Delete, List, Read, Update},
        response::ResponseBody,
    },
    state::transaction::{Transaction, kind},
    token::TokenRecord,
};

/// The auth method cert.
pub struct Cert;

static DESCRIPTION: LazyLock<Description> = LazyLock::new(|| Description {
    name: "cert",
    type_name: "cert",
    help: "Clients log in with a TLS client certificate.",
    routes: vec![
        route("login", &[Update], Access::Login, writes(login)),
        route("certs", &[List], Access::Token, reads(role::list)),
        route("certs/{name}", &[Read], Access::Token, reads(role::read)),
        route("certs/{name}", &[Update], Access::Token, writes(role::write)).exists(role::exists),
        route("certs/{name}", &[Delete], Access::Token, writes(role::delete)),
        route("crls", &[List], Access::Token, reads(list_crls)),
        route("crls/{name}", &[Read], Access::Token, reads(read_crl)),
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

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct ConfigFields {
    /// If true, a token can be renewed without the certificate of its login.
    disable_binding: Option<bool>,
    /// Not supported. It must be false.
    enable_identity_alias_metadata: bool,
    /// Not supported. It must be false.
    enable_metadata_on_failures: bool,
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
        txn: &mut Transaction,
    ) -> Result<Option<String>, ApiError> {
        let LoginFields { name } = login.original.fields()?;
        if !name.is_empty() {
            return Ok(Some(name.to_lowercase()));
        }
        match matching_role("", &client_certificates(login), login, txn) {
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
        txn: &mut Transaction,
    ) -> Result<TokenRecord, ApiError> {
        let name = token.meta.get("cert_name").map(String::as_str).unwrap_or_default();
        if Config::load(request.mount.id, txn)?.disable_binding {
            return match Role::load(request.mount.id, name, txn)? {
                Some(role) => role.token.renewed_with_same_policies(token),
                None => Err(ApiError::invalid("the role of this token does not exist any more")),
            };
        }
        let sent = client_certificates(request);
        let der = sent.first().ok_or_else(|| {
            ApiError::invalid("no client certificate found: a token of this method is renewed with the certificate of its login")
        })?;
        let role = matching_role(name, &sent, request, txn)?;
        if metadata(der, &role) != token.meta {
            return Err(ApiError::invalid(
                "client identity during renewal not matching client identity used during login",
            ));
        }
        role.token.renewed_with_same_policies(token)
    }
}

/// Settings of a mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
struct Config {
    /// Whether a token can be renewed with another certificate than that of the login.
    disable_binding: bool,
}

impl Config {
    fn load(mount: MountId, txn: &mut Transaction) -> Result<Self, ApiError> {
        let bytes = txn.get(mount, &["config"], kind::ENGINE)?;
        bytes.map_or(Ok(Self::default()), |bytes| codec::decode(&bytes))
    }
}

fn read_config(
    request: &EngineRequest<'_>,
    _: NoFields,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    let config = Config::load(request.mount.id, txn)?;
    Ok(ResponseBody::data(Map::from_iter([
        ("disable_binding".to_owned(), config.disable_binding.into()),
        ("enable_identity_alias_metadata".to_owned(), false.into()),
        ("enable_metadata_on_failures".to_owned(), false.into()),
        ("ocsp_cache_size".to_owned(), 0.into()),
        ("role_cache_size".to_owned(), 0.into()),
    ])))
}

fn write_config(
    request: &EngineRequest<'_>,
    fields: ConfigFields,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    let mut config = Config::load(request.mount.id, txn)?;
    for (name, is_set) in [
        ("enable_identity_alias_metadata", fields.enable_identity_alias_metadata),
        ("enable_metadata_on_failures", fields.enable_metadata_on_failures),
    ] {
        if is_set {
            return Err(ApiError::invalid(format!("{name} is not supported")));
        }
    }
    config.disable_binding = fields.disable_binding.unwrap_or(config.disable_binding);
    txn.put(request.mount.id, &["config"], kind::ENGINE, codec::encode(&config)?)?;
    Ok(ResponseBody::NoContent)
}

fn list_crls(
    request: &EngineRequest<'_>,
    _: NoFields,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    list_response(txn.list_page(request.mount.id, &["crl"], &request.original.page()?)?)
}

fn load_crl(mount: MountId, name: &str, txn: &mut Transaction) -> Result<Option<Vec<u8>>, ApiError> {
    let bytes = txn.get(mount, &["crl", name], kind::ENGINE)?;
    bytes.map(|bytes| codec::decode(&bytes)).transpose()
}

fn read_crl(
    request: &EngineRequest<'_>,
    _: NoFields,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    let der = load_crl(request.mount.id, request.param("name"), txn)?.ok_or(ApiError::NotFound)?;
    let mut serials = Map::new();
    if let Ok((_, crl)) = CertificateRevocationList::from_der(&der) {
        for entry in crl.iter_revoked_certificates() {
            serials.insert(entry.user_certificate.to_string(), Value::Object(Map::new()));
        }
    }
    let data = [("cdp".to_owned(), Value::Null), ("serials".to_owned(), serials.into())];
    Ok(ResponseBody::data(Map::from_iter(data)))
}

fn write_crl(
    request: &EngineRequest<'_>,
    fields: CrlFields,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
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
    let path = ["crl", request.param("name")];
    txn.put(request.mount.id, &path, kind::ENGINE, codec::encode(&der.as_ref().to_vec())?)?;
    Ok(ResponseBody::NoContent)
}

fn delete_crl(
    request: &EngineRequest<'_>,
    _: NoFields,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    let (mount, name) = (request.mount.id, request.param("name"));
    if load_crl(mount, name, txn)?.is_some() {
        txn.delete(mount, &["crl", name])?;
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
fn matching_role(
    name: &str,
    sent: &[CertificateDer<'_>],
    request: &EngineRequest<'_>,
    txn: &mut Transaction,
) -> Result<Role, ApiError> {
    let mount = request.mount.id;
    let mut refused = ApiError::invalid("failed to match all constraints for this login certificate");
    let Some(Ok((_, certificate))) = sent.first().map(|der| X509Certificate::from_der(der)) else {
        return Err(refused);
    };
    let mut crls = Vec::new();
    for name in txn.list(mount, &["crl"])? {
        crls.extend(load_crl(mount, &name.name, txn)?);
    }
    let crls: Vec<CertificateRevocationList<'_>> =
        crls.iter().filter_map(|der| Some(CertificateRevocationList::from_der(der).ok()?.1)).collect();
    let is_revoked = |certificate: &X509Certificate<'_>| {
        crls.iter().filter(|crl| crl.issuer().as_raw() == certificate.issuer().as_raw()).any(|crl| {
            crl.iter_revoked_certificates().any(|entry| entry.raw_serial() == certificate.raw_serial())
        })
    };
    let names = match name {
        "" => txn.list(mount, &["cert"])?.into_iter().map(|name| name.name).collect(),
        name => vec![name.to_lowercase()],
    };
    for name in names {
        let Some(role) = Role::load(mount, &name, txn)? else { continue };
        match role.accepts(sent, &certificate, txn.now_ms(), &is_revoked) {
            Ok(true) if role.allows_organization(&certificate, mount, txn)? => return Ok(role),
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

fn login(
    request: &EngineRequest<'_>,
    fields: LoginFields,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    let sent = client_certificates(request);
    let der = sent
        .first()
        .ok_or_else(|| ApiError::invalid("invalid certificate or no client certificate supplied"))?;
    let role = matching_role(&fields.name, &sent, request, txn)?;
    if !matches_cidrs(&role.token.bound_cidrs, &request.original.client_address) {
        return Err(ApiError::PermissionDenied);
    }
    let mut token = role.token.token_request(&role.name, request);
    token.meta = metadata(der, &role);
    token.display_name = role.display_name;
    login_response(request, token, txn)
}
