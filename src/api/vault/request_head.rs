//! Parses the path, the query and the headers of an HTTP request.

use http::{HeaderMap, Method, header, request::Parts};
use serde_json::{Map, Value};

use super::raw_http;
use crate::{
    api::listener::{ListenerRules, VaultRequest},
    core::{
        Core,
        pipeline::{RequestContext, canonical},
        sys::cluster::snapshots::is_upload,
    },
    logical::{
        ApiError, Operation, Request, RequestPathError, fields::parse_bool, parse_query,
        time::parse_duration_s,
    },
    secret::SecretString,
};

/// HTTP header with the root key that decrypts an uploaded snapshot, in Base64.
pub const SNAPSHOT_ROOT_HEADER: &str = "x-keystead-snapshot-root";

/// Health and metrics paths outside of `/v1/`, which orchestrators use by default, with the vault
/// paths that they stand for.
pub(super) const PROBES: [(&str, &str); 5] = [
    ("/health", "sys/livez"),
    ("/livez", "sys/livez"),
    ("/ready", "sys/readyz"),
    ("/readyz", "sys/readyz"),
    ("/metrics", "sys/metrics"),
];

/// Parses everything except the body.
pub(super) fn parse_head(
    core: &Core,
    parts: &Parts,
    rules: &ListenerRules,
) -> Result<VaultRequest, ApiError> {
    let raw = parts.uri.path();
    let encoded = match raw.strip_prefix("/v1/") {
        Some(encoded) => encoded,
        // A client would mistake a 404 for a missing secret.
        None if raw.contains("//") => {
            return Err(ApiError::invalid(RequestPathError::EmptySegment.to_string()));
        }
        None => PROBES.iter().find(|(probe, _)| *probe == raw).ok_or(ApiError::NotFound)?.1,
    };
    let query = parts.uri.query().unwrap_or_default();
    let mut fields = parse_query(query)?;
    let operation = operation(&parts.method, &mut fields)?;
    let mut path = raw_http::parse_path(core, encoded, operation)
        .map_err(|error| ApiError::invalid(error.to_string()))?;
    if operation == Operation::List {
        path = path.into_folder();
    }
    let location = parts.uri.path_and_query().map_or(raw, |location| location.as_str());
    canonical::resolve(&mut path, operation, None);
    let mut request = Request::with_uri(operation, path, location.to_owned());
    raw_http::add_parts(core.raw_http(&request.path, operation), parts, &mut request);
    // `/metrics` is the default path of Prometheus.
    if request.path.as_str() == "sys/metrics" && (raw == "/metrics" || accepts_open_metrics(&parts.headers)) {
        fields.entry("format").or_insert_with(|| "prometheus".into());
    }
    let headers = &parts.headers;
    if rules.require_request_header && text(headers, "x-vault-request") != Some("true") {
        return Err(ApiError::PreconditionFailed("missing \"X-Vault-Request\" header".to_owned()));
    }
    // A sealed node knows no routes of engines, and would refuse this body as invalid JSON.
    if text(headers, "content-type") == Some("application/ocsp-request") {
        core.barrier()?;
    }
    request.token = token(headers);
    let codes = headers.get_all("x-vault-mfa").iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
    request.mfa = codes.map(|text| SecretString::new(text.into_owned())).collect();
    request.wrap_ttl_s = wrap_ttl(headers)?;
    request.no_forward = headers.contains_key("x-vault-no-request-forwarding");
    let mut context = RequestContext::default();
    if is_upload(&request) {
        // A value that is not understood must not count as "no": these parameters ask for a protection.
        let is_on = |name: &str| {
            let Some(value) = fields.get(name) else { return Ok(false) };
            let flag = value.as_str().filter(|text| !text.is_empty()).and_then(parse_bool);
            flag.ok_or_else(|| {
                ApiError::invalid(format!("nothing was restored: {name} must be true or false"))
            })
        };
        context.revoke_tokens = is_on("revoke_tokens")?;
        context.names_deletions = is_on("name_deletions")?;
        context.practice = is_on("practice")?;
        let root = text(headers, SNAPSHOT_ROOT_HEADER);
        context.snapshot_root = root.map(|root| SecretString::new(root.to_owned()));
    }
    if matches!(operation, Operation::Delete) || !operation.writes() {
        request.data = fields;
    }
    Ok(VaultRequest { request, context })
}

/// Whether the client is Prometheus, as Vault recognizes it.
fn accepts_open_metrics(headers: &HeaderMap) -> bool {
    let formats = ["application/openmetrics-text", "prometheus/telemetry"];
    text(headers, "accept").is_some_and(|accept| formats.iter().any(|format| accept.starts_with(format)))
}

fn operation(method: &Method, query: &mut Map<String, Value>) -> Result<Operation, ApiError> {
    match method.as_str() {
        "GET" | "HEAD" => {
            let flag = |value: Option<Value>| match value {
                None => Ok(false),
                Some(value) => value.as_str().and_then(parse_bool).ok_or(ApiError::Malformed),
            };
            let list = flag(query.remove("list"))?;
            let help = flag(query.remove("help"))?;
            Ok(match (help, list) {
                (true, _) => Operation::Help,
                (false, true) => Operation::List,
                (false, false) => Operation::Read,
            })
        }
        "LIST" => Ok(Operation::List),
        "HELP" => Ok(Operation::Help),
        "POST" | "PUT" => Ok(Operation::Update),
        "PATCH" => Ok(Operation::Patch),
        "DELETE" => Ok(Operation::Delete),
        _ => Err(ApiError::MethodNotAllowed),
    }
}

/// Returns a header, if it is text.
pub(super) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Returns the token. `X-Vault-Token` takes precedence over `Authorization` even if it is invalid.
fn token(headers: &HeaderMap) -> Option<SecretString> {
    if headers.contains_key("x-vault-token") {
        // A value that is not text is an invalid token.
        let sent = text(headers, "x-vault-token").unwrap_or("\u{0}");
        return (!sent.is_empty()).then(|| SecretString::new(sent.to_owned()));
    }
    let bearer = text(headers, header::AUTHORIZATION.as_str())?.strip_prefix("Bearer ")?.trim();
    (!bearer.is_empty()).then(|| SecretString::new(bearer.to_owned()))
}

/// Parses `X-Vault-Wrap-TTL`.
fn wrap_ttl(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let Some(value) = headers.get("x-vault-wrap-ttl") else {
        return Ok(None);
    };
    let wrong = |why: &str| ApiError::invalid(format!("error parsing X-Vault-Wrap-TTL header: {why}"));
    let sent = value.to_str().map_err(|_| wrong("not text"))?;
    match parse_duration_s(&Value::from(sent)) {
        None => Err(wrong("time: invalid duration")),
        Some(0) => Ok(None),
        Some(seconds) => match u64::try_from(seconds) {
            Ok(_) if headers.contains_key("x-vault-wrap-format") => {
                Err(ApiError::invalid("X-Vault-Wrap-Format is not supported: omit this header"))
            }
            Ok(seconds) => Ok(Some(seconds)),
            Err(_) => Err(wrong("requested wrap ttl cannot be negative")),
        },
    }
}
