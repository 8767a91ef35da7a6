//! `sign` and `issue`: checks a request against its role, and signs the certificate.

use std::{collections::BTreeSet, sync::Arc};

use keystead_keys::ssh::{self, Certificate, KeyShape, Options, PublicKey};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{Role, ca::Ca, items, on_cpu};
use crate::{
    framework::{EngineRequest, MountView, NamedRecord, TemplateError, Templates},
    logical::{ApiError, HandlerResult, ResponseBody, fields::Ttl, json::object},
    secret::{SecretString, random_array},
    state::CpuQueue,
};

/// OpenSSH refuses a certificate with more principals.
const MAX_PRINCIPALS: usize = 256;
const SKIPPED_EXTENSIONS: &str = "default_extension templating enabled with at least one extension requiring \
    identity templating. However, this request lacked identity entity information, causing one or more \
    extensions to be skipped from the generated certificate.";

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CertificateFields {
    /// `user` (the default) or `host`.
    cert_type: Option<String>,
    /// Names of the users or hosts, separated by commas. For users, the default is `default_user` of the role.
    valid_principals: Option<String>,
    /// Lifetime of the certificate. The default is that of the role.
    ttl: Option<Ttl>,
    /// The id that the SSH server logs, if the role lets clients choose it.
    key_id: String,
    /// Critical options. They replace all defaults of the role.
    critical_options: Options,
    /// Extensions. They replace all defaults of the role.
    extensions: Options,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SignFields {
    /// The public key, as in the file `id_ed25519.pub`. Required.
    public_key: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IssueFields {
    /// Type of the new key: `rsa` (the default), `ec` or `ed25519`.
    key_type: Option<String>,
    /// Length of the new key. The default is 4096 for `rsa`, and 256 for `ec`.
    key_bits: u32,
}

/// Signs the public key of the client.
pub fn sign(
    request: &EngineRequest<'_>,
    (key, fields): (SignFields, CertificateFields),
    view: &mut MountView,
) -> HandlerResult {
    view.prepare(|view| {
        let role = Role::find(request, view)?
            .ok_or_else(|| ApiError::invalid(format!("Unknown role: {}", request.param("role"))))?;
        if key.public_key.is_empty() {
            return Err(ApiError::invalid("missing public_key"));
        }
        let key = PublicKey::parse(&key.public_key)
            .map_err(|why| ApiError::invalid(format!("failed to parse public_key as SSH key: {why}")))?;
        check_key(&role, &key.shape)?;
        let approved = Approved::new(request, &role, fields, view)?;
        Ok(on_cpu(CpuQueue::KeyOperations, request, move || approved.sign(&key)))
    })?;
    Ok(view.prepared::<Signed>()?.response())
}

/// Generates a key for the client, and signs it.
pub fn issue(
    request: &EngineRequest<'_>,
    (key, fields): (IssueFields, CertificateFields),
    view: &mut MountView,
) -> HandlerResult {
    view.prepare(|view| {
        let role = Role::find(request, view)?
            .ok_or_else(|| ApiError::invalid(format!("unknown role: {}", request.param("role"))))?;
        if role.is_otp() {
            return Err(ApiError::invalid("role key type 'otp' not allowed to issue key pairs"));
        }
        let type_name = key.key_type.unwrap_or_else(|| "rsa".to_owned());
        let (key_type, shape) = ssh::key_type(&type_name, key.key_bits)?;
        let allows_length = role.allows_length(&shape);
        if !allows_length
            .ok_or_else(|| ApiError::invalid("provided key_type value not in allowed_user_key_types"))?
        {
            return Err(ApiError::invalid(
                "provided key_bits value not in list of role's allowed_user_key_types",
            ));
        }
        let approved = Approved::new(request, &role, fields, view)?;
        let queue = if shape.family == "rsa" { CpuQueue::KeyGeneration } else { CpuQueue::KeyOperations };
        Ok(on_cpu(queue, request, move || {
            let (private_key, public_key) = ssh::generate_for_client(key_type)?;
            let private_key = Some((type_name, SecretString::new(private_key.as_str().to_owned())));
            Ok(Signed { private_key, ..approved.sign(&public_key)? })
        }))
    })?;
    Ok(view.prepared::<Signed>()?.response())
}

/// A certificate that its role allows. It lacks only the key.
struct Approved {
    certificate: Certificate,
    ca: Arc<Ca>,
    warnings: Vec<String>,
}

impl Approved {
    fn new(
        request: &EngineRequest<'_>,
        role: &Role,
        fields: CertificateFields,
        view: &mut MountView,
    ) -> Result<Self, ApiError> {
        let (templates, now_s, mut warnings) =
            (Templates::of(request, view)?, view.now_ms() / 1_000, Vec::new());
        let key_id = key_id(request, role, fields.key_id)?;
        let is_host = is_host(role, fields.cert_type.as_deref())?;
        let principals = requested_principals(role, is_host, fields.valid_principals, &templates)?;
        check_principals(role, is_host, &principals, &templates)?;
        let certificate = Certificate {
            serial: u64::from_be_bytes(random_array()),
            is_host,
            key_id,
            principals,
            valid_after_s: now_s.saturating_sub(role.not_before_duration.0),
            valid_before_s: now_s.saturating_add(role.ttl_s(request, fields.ttl)?),
            critical_options: critical_options(role, fields.critical_options)?,
            extensions: extensions(role, fields.extensions, &templates, &mut warnings)?,
            rsa_signature: role.rsa_signature()?,
        };
        Ok(Self { certificate, ca: Ca::required(view)?, warnings })
    }

    fn sign(self, key: &PublicKey) -> Result<Signed, ApiError> {
        let Self { mut certificate, ca, warnings } = self;
        certificate.key_id = certificate.key_id.replace("{{public_key_hash}}", &key.sha256_hex());
        let line = certificate.sign(key, &ca.key)?;
        let (kind, serial) = (if certificate.is_host { "host" } else { "user" }, certificate.serial);
        metrics::counter!("keystead_ssh_certificates_total", "type" => kind).increment(1);
        tracing::debug!(kind, serial, "signed an SSH certificate");
        Ok(Signed { line, serial, warnings, private_key: None })
    }
}

#[derive(Clone)]
struct Signed {
    line: String,
    serial: u64,
    warnings: Vec<String>,
    /// The type of a generated key as the client has named it, and the key.
    private_key: Option<(String, SecretString)>,
}

impl Signed {
    fn response(self) -> ResponseBody {
        let mut data = object([
            ("serial_number", format!("{:x}", self.serial).into()),
            ("signed_key", self.line.into()),
        ]);
        if let Some((type_name, key)) = self.private_key {
            data.extend(object([
                ("private_key", key.expose().into()),
                ("private_key_type", type_name.into()),
            ]));
        }
        ResponseBody::data(data).with_warnings(self.warnings)
    }
}

fn check_key(role: &Role, key: &KeyShape) -> Result<(), ApiError> {
    let problem = match role.allows_length(key) {
        Some(true) => return Ok(()),
        Some(false) => format!("key is of an invalid size: {}", key.bits),
        None => format!("key of type {} is not allowed", key.family),
    };
    Err(ApiError::invalid(format!("public_key failed to meet the key requirements: {problem}")))
}

/// Returns the key id, in which `{{public_key_hash}}` is not replaced yet.
fn key_id(request: &EngineRequest<'_>, role: &Role, requested: String) -> Result<String, ApiError> {
    if !requested.is_empty() {
        let allowed = role.allow_user_key_ids.then_some(requested);
        return allowed.ok_or_else(|| ApiError::invalid("setting key_id is not allowed by role"));
    }
    let display_name = request.caller.map_or("", |caller| &caller.display_name);
    let format = match role.key_id_format.as_str() {
        "" if display_name.is_empty() => "vault-{{public_key_hash}}",
        "" => "vault-{{token_display_name}}-{{public_key_hash}}",
        format => format,
    };
    Ok(format.replace("{{role_name}}", request.param("role")).replace("{{token_display_name}}", display_name))
}

fn is_host(role: &Role, cert_type: Option<&str>) -> Result<bool, ApiError> {
    match cert_type.unwrap_or("user") {
        "user" if role.allow_user_certificates => Ok(false),
        "host" if role.allow_host_certificates => Ok(true),
        kind @ ("user" | "host") => {
            Err(ApiError::invalid(format!("cert_type '{kind}' is not allowed by role")))
        }
        _ => Err(ApiError::invalid("cert_type must be either 'user' or 'host'")),
    }
}

/// Returns the principals of the request or the default ones, sorted.
fn requested_principals(
    role: &Role,
    is_host: bool,
    requested: Option<String>,
    templates: &Templates,
) -> Result<Vec<String>, ApiError> {
    let requested = requested.filter(|list| items(list).next().is_some());
    let is_template = requested.is_none() && role.default_user_template;
    let mut principals = BTreeSet::new();
    for name in items(requested.as_deref().unwrap_or(if is_host { "" } else { &role.default_user })) {
        let filled = if is_template { templates.fill_name(name) } else { Ok(name.to_owned()) };
        principals.insert(filled.map_err(|error| unfilled(name, error))?);
        if principals.len() > MAX_PRINCIPALS {
            return Err(ApiError::invalid(format!(
                "valid_principals can have at most {MAX_PRINCIPALS} names"
            )));
        }
    }
    Ok(principals.into_iter().collect())
}

fn check_principals(
    role: &Role,
    is_host: bool,
    principals: &[String],
    templates: &Templates,
) -> Result<(), ApiError> {
    let (list, is_template) = match is_host {
        true => (&role.allowed_domains, role.allowed_domains_template),
        false => (&role.allowed_users, role.allowed_users_template),
    };
    if principals.is_empty() && !role.allow_empty_principals {
        return Err(ApiError::invalid("empty valid principals not allowed by role"));
    }
    if !principals.is_empty() && items(list).next().is_none() {
        return Err(ApiError::invalid("role is not configured to allow any principals"));
    }
    let mut allowed = Vec::new();
    for item in items(list) {
        match if is_template { templates.fill_name(item) } else { Ok(item.to_owned()) } {
            Err(TemplateError::NoEntity) => {}
            filled => allowed.push(filled.map_err(|error| unfilled(item, error))?),
        }
    }
    let matches = |name: &str, allowed: &str| match name.strip_suffix(allowed) {
        Some("") => !is_host || role.allow_bare_domains,
        Some(prefix) => is_host && role.allow_subdomains && prefix.ends_with('.'),
        None => false,
    };
    // OpenSSH would end a name at a NUL.
    let is_allowed = |name: &str| {
        !name.contains(char::is_control)
            && (list == "*" || allowed.iter().any(|allowed| matches(name, allowed)))
    };
    match principals.iter().find(|name| !is_allowed(name)) {
        Some(name) => {
            Err(ApiError::invalid(format!("{} is not a valid value for valid_principals", shown(name))))
        }
        None => Ok(()),
    }
}

fn critical_options(role: &Role, requested: Options) -> Result<Options, ApiError> {
    if requested.is_empty() {
        return Ok(role.default_critical_options.clone());
    }
    match unlisted(&requested, &role.allowed_critical_options) {
        Some(names) if !role.allowed_critical_options.is_empty() => {
            Err(ApiError::invalid(format!("critical options not on allowed list: [{names}]")))
        }
        _ => Ok(requested),
    }
}

fn extensions(
    role: &Role,
    requested: Options,
    templates: &Templates,
    warnings: &mut Vec<String>,
) -> Result<Options, ApiError> {
    if let Some(names) =
        unlisted(&requested, &role.allowed_extensions).filter(|_| role.allowed_extensions != "*")
    {
        return Err(ApiError::invalid(format!("extensions [{names}] are not on allowed list")));
    }
    if !requested.is_empty() {
        return Ok(requested);
    }
    let mut extensions = role.default_extensions.clone();
    for (name, value) in role.default_extensions.iter().filter(|_| role.default_extensions_template) {
        match templates.fill_text(value) {
            Err(TemplateError::NoEntity) => extensions.remove(name),
            filled => extensions.insert(name.clone(), filled.map_err(|error| unfilled(value, error))?),
        };
    }
    if extensions.len() < role.default_extensions.len() {
        warnings.push(SKIPPED_EXTENSIONS.to_owned());
    }
    Ok(extensions)
}

/// Returns some names of the options that `list` lacks, for a message. `None` if it has all.
fn unlisted(options: &Options, list: &str) -> Option<String> {
    let names = options.keys().filter(|name| items(list).all(|listed| listed != name.as_str()));
    let names: Vec<String> = names.take(16).map(|name| shown(name)).collect();
    (!names.is_empty()).then(|| names.join(" "))
}

/// Makes a name from a request fit for a message.
fn shown(name: &str) -> String {
    name.escape_debug().take(256).collect()
}

fn unfilled(template: &str, error: TemplateError) -> ApiError {
    ApiError::invalid(format!("template '{template}' could not be rendered -> {error}"))
}
