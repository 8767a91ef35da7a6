//! Issues and checks identity tokens. Both only read, so they run on every node.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use keystead_keys::{SLOW_STACK_BYTES, Version, parse_id};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{issuer, keys, raw, respond, roles::Role, template};
use crate::{
    framework::{EngineRequest, MountView, NamedRecord},
    logical::{
        ApiError, HandlerResult,
        fields::NoFields,
        json::{into_object, parse},
    },
    secret::{SecretString, wiping_stack},
    state::{CpuQueue, Preparation},
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct IntrospectFields {
    /// The identity token.
    token: Option<SecretString>,
    /// If set, the token must have this audience.
    client_id: String,
}

pub fn issue(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    view.prepare(|view| signing(request, view))?;
    view.prepared()
}

/// Builds the claims, and returns the preparation that signs them.
fn signing(request: &EngineRequest<'_>, view: &mut MountView) -> Result<Preparation, ApiError> {
    let name = request.param("name");
    let role =
        Role::load(name, view)?.ok_or_else(|| ApiError::invalid(format!("role \"{name}\" not found")))?;
    let cached = keys::find(&role.key, view)?;
    let cached = cached.ok_or_else(|| ApiError::invalid(format!("key \"{}\" not found", role.key)))?;
    if !cached.key.settings.allowed_client_ids.iter().any(|id| id == "*" || *id == role.client_id) {
        return Err(ApiError::invalid(format!(
            "the key \"{}\" does not list the client ID of the role \"{name}\" as an allowed client ID",
            role.key
        )));
    }
    let identity = match request.caller.filter(|token| !token.entity_id.is_empty()) {
        Some(token) => view.identity().identity_of(token)?,
        None => None,
    };
    let identity =
        identity.ok_or_else(|| ApiError::invalid("no entity associated with the request's token"))?;
    let now_s = view.now_ms() / 1_000;
    let mut claims = template::claims(&role.template, &identity, now_s)?;
    claims.extend(into_object(json!({
        "iss": issuer(request, view)?,
        "sub": identity.entity.id,
        "aud": role.client_id,
        "iat": now_s,
        "exp": now_s.saturating_add(role.ttl.0),
        "namespace": "root",
    })));
    let sign = move || -> HandlerResult {
        let token = cached.key.settings.algorithm.sign(cached.signer()?, &claims.into())?;
        metrics::counter!("keystead_identity_tokens_total").increment(1);
        respond(json!({ "client_id": role.client_id, "token": token, "ttl": role.ttl.0 }))
    };
    Ok(Preparation::on_cpu(CpuQueue::KeyOperations, &request.original.client_address, move || {
        wiping_stack::<SLOW_STACK_BYTES, _>(sign)
    }))
}

pub fn introspect(
    request: &EngineRequest<'_>,
    fields: IntrospectFields,
    view: &mut MountView,
) -> HandlerResult {
    let token = fields.token.unwrap_or_default();
    raw(&match problem(token.expose(), &fields.client_id, request, view)? {
        Some(error) => json!({ "active": false, "error": error }),
        None => json!({ "active": true }),
    })
}

/// Returns why a token is not active.
fn problem(
    token: &str,
    client_id: &str,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> Result<Option<&'static str>, ApiError> {
    let Some([header, claims]) = decode(token) else {
        return Ok(Some("error parsing token: a JWT must have three parts in base64url"));
    };
    if !is_signed(token, header["kid"].as_str().and_then(parse_id), view)? {
        return Ok(Some("unable to validate the token signature"));
    }
    let now_s = view.now_ms() / 1_000;
    Ok(Some(if claims["iss"] != issuer(request, view)?.as_str() {
        "error validating claims: invalid issuer claim (iss)"
    } else if !client_id.is_empty() && claims["aud"] != client_id {
        "error validating claims: invalid audience claim (aud)"
    } else if claims["exp"].as_u64().is_none_or(|expires_s| expires_s <= now_s) {
        "error validating claims: token is expired (exp)"
    } else if claims["nbf"].as_u64().is_some_and(|begins_s| begins_s > now_s) {
        "error validating claims: token not valid yet (nbf)"
    } else {
        match view.identity().entity(claims["sub"].as_str().unwrap_or_default())? {
            None => "entity was not found",
            Some(entity) if entity.disabled => "entity is disabled",
            Some(_) => return Ok(None),
        }
    }))
}

/// Returns the header and the claims of a token, which are not verified.
fn decode(token: &str) -> Option<[Value; 2]> {
    let (header, claims) = token.rsplit_once('.')?.0.split_once('.')?;
    let decode = |part: &str| parse(&URL_SAFE_NO_PAD.decode(part).ok()?).ok();
    Some([decode(header)?, decode(claims)?])
}

/// Whether the published version with this id has signed a token. The header `alg` is not used.
fn is_signed(token: &str, id: Option<[u8; 16]>, view: &mut MountView) -> Result<bool, ApiError> {
    for cached in keys::in_use(view)? {
        let found = cached.key.published(view.now_ms()).find(|(_, version)| Some(version.id) == id);
        if let Some((algorithm, version)) = found {
            return Ok(algorithm.has_signed(&Version::parse(version.clone().without_secrets())?, token));
        }
    }
    Ok(false)
}
