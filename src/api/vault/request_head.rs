//! Parses the path, the query and the headers of an HTTP request.

use std::{net::SocketAddr, sync::Arc};

use http::{HeaderMap, Method, Version, header, request::Parts};
use serde_json::{Map, Value};

use super::ClientInfo;
use crate::{
    api::listener::rules::{ListenerRules, client_ip},
    config::KeyHolderRestrictions,
    core::pipeline::{canonical, context::RequestContext},
    logical::{
        error::ApiError,
        fields::parse_bool,
        path::{RequestPath, RequestPathError},
        request::{Operation, Request, parse_query},
        time::parse_duration_s,
    },
    secret::SecretString,
};

/// Refuses an HTTP/1.1 request that does not have exactly one `Host` header.
///
/// RFC 9112, section 3.2, requires this. A proxy could interpret such a request in another way.
pub(super) fn check_host<B>(request: &http::Request<B>) -> Result<(), ApiError> {
    match request.headers().get_all(header::HOST).iter().take(2).count() {
        0 if request.version() == Version::HTTP_11 => Err(ApiError::invalid("missing required Host header")),
        0 | 1 => Ok(()),
        _ => Err(ApiError::invalid("too many Host headers")),
    }
}

/// Parses everything except the body.
pub(super) fn parse_head(
    parts: &Parts,
    rules: &ListenerRules,
) -> Result<(Request, RequestContext), ApiError> {
    let raw = parts.uri.path();
    let encoded = match raw.strip_prefix("/v1/") {
        Some(encoded) => encoded,
        // A client would mistake a 404 for a missing secret.
        None if raw.contains("//") => {
            return Err(ApiError::invalid(RequestPathError::EmptySegment.to_string()));
        }
        None => probe_path(raw).ok_or(ApiError::NotFound)?,
    };
    let query = parts.uri.query().unwrap_or_default();
    let mut fields = parse_query(query)?;
    let operation = operation(&parts.method, &mut fields)?;
    let mut path =
        RequestPath::from_encoded(encoded).map_err(|error| ApiError::invalid(error.to_string()))?;
    if operation == Operation::List {
        path = path.into_folder();
    }
    let location = parts.uri.path_and_query().map_or(raw, |location| location.as_str());
    canonical::resolve(&mut path, operation, None);
    let mut request = Request::with_uri(operation, path, location.to_owned());
    match request.path.as_str() == "sys/metrics" {
        true if rules.metrics.disallowed => {
            return Err(ApiError::Forbidden("metrics are disabled on this listener".to_owned()));
        }
        false if rules.metrics.only => return Err(ApiError::NotFound),
        // `/metrics` is the default path of Prometheus.
        true if raw == "/metrics" || accepts_open_metrics(&parts.headers) => {
            fields.entry("format").or_insert_with(|| "prometheus".into());
        }
        _ => {}
    }
    let headers = &parts.headers;
    if rules.require_request_header && text(headers, "x-vault-request") != Some("true") {
        return Err(ApiError::PreconditionFailed("missing \"X-Vault-Request\" header".to_owned()));
    }
    request.token = token(headers);
    request.wrap_ttl_s = wrap_ttl(headers)?;
    let context = RequestContext {
        unauthenticated_metrics: rules.metrics.unauthenticated,
        no_unseal_reset: rules.key_holders.no_unseal_reset,
        token_required: requires_token(rules.key_holders, request.path.as_str()),
        stale: accepts_stale(headers)?,
        ..RequestContext::default()
    };
    if request.token.is_none() && context.token_required {
        let text = "permission denied: on this listener, rekeying and generating a root token need a token in addition to the key shares";
        return Err(ApiError::Forbidden(text.to_owned()));
    }
    request.no_forward = headers.contains_key("x-vault-no-request-forwarding");
    if let Some(client) = parts.extensions.get::<Arc<ClientInfo>>() {
        let peer = client.address.map(|address| address.ip());
        let found = client_ip(&rules.x_forwarded_for, peer, headers)?;
        // The port is always the peer's, as in Vault.
        request.client_address = match (found, client.address) {
            (Some(ip), Some(address)) if ip != address.ip() => {
                SocketAddr::new(ip, address.port()).to_string()
            }
            (Some(_), Some(_)) => client.address_text.clone(),
            _ => "@".to_owned(),
        };
        request.client_certificates.clone_from(&client.certificates);
    }
    if matches!(operation, Operation::Delete) || !operation.writes() {
        request.data = fields;
    }
    Ok((request, context))
}

/// Whether this listener requires a token for an operation that normally requires only key shares.
fn requires_token(rules: KeyHolderRestrictions, path: &str) -> bool {
    let below = |prefixes: &[&str]| prefixes.iter().any(|prefix| path.starts_with(prefix));
    rules.no_rekey && below(&["sys/rekey/", "sys/rekey-recovery-key/", "sys/break-glass/"])
        || rules.no_generate_root && below(&["sys/generate-root/"])
}

/// Whether the client is Prometheus, as Vault recognizes it.
fn accepts_open_metrics(headers: &HeaderMap) -> bool {
    let formats = ["application/openmetrics-text", "prometheus/telemetry"];
    text(headers, "accept").is_some_and(|accept| formats.iter().any(|format| accept.starts_with(format)))
}

/// Health and metrics paths outside of `/v1/`, which orchestrators use by default.
fn probe_path(path: &str) -> Option<&'static str> {
    Some(match path {
        "/health" | "/livez" => "sys/livez",
        "/ready" | "/readyz" => "sys/readyz",
        "/metrics" => "sys/metrics",
        _ => return None,
    })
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
pub(in crate::api) fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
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

/// Whether the client accepts stale data.
///
/// Unknown values are refused, because a client must be able to rely on the consistency that it
/// asks for.
fn accepts_stale(headers: &HeaderMap) -> Result<bool, ApiError> {
    let Some(value) = headers.get("x-keystead-consistency") else { return Ok(false) };
    match value.as_bytes() {
        b"linearizable" => Ok(false),
        b"stale" => Ok(true),
        _ => Err(ApiError::invalid(
            "X-Keystead-Consistency must be \"linearizable\" (the default) or \"stale\"",
        )),
    }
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
