//! Identity tokens below `identity/oidc`: signed JWTs that tell other systems who a client is.
//!
//! | path | record |
//! |---|---|
//! | `oidc/config` | the issuer |
//! | `oidc/key/<name>` | a named key with all its versions, see [`keys`] |
//! | `oidc/role/<name>` | a role, see [`roles`] |

mod keys;
mod roles;
mod template;
mod tokens;

use bincode::{Decode, Encode};
use keystead_keys::JwtAlgorithm;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use self::roles::Role;
use super::respond;
use crate::{
    framework::{Access, EngineRequest, EngineRoute, MountView, NamedRecord, reads, route, writes},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::{AnyFields, NoFields},
        record::record,
    },
};

const OIDC: &str = "oidc";
/// The folder of the signing keys.
pub const KEY_FOLDER: &[&str] = &[OIDC, keys::KEYS];
const CONFIG: [&str; 2] = [OIDC, "config"];

/// The paths of Vault's OIDC provider, which is not supported.
const PROVIDER_PATHS: [&str; 4] = ["oidc/provider/*", "oidc/client/*", "oidc/scope/*", "oidc/assignment/*"];

pub(super) fn routes() -> Vec<EngineRoute> {
    let mut routes = vec![
        route("oidc/config", &[Read], Access::Token, reads(read_config)),
        route("oidc/config", &[Update], Access::Token, writes(write_config)),
        route("oidc/key", &[List], Access::Token, reads(keys::list)),
        route("oidc/key/{name}", &[Read], Access::Token, reads(keys::read)),
        route("oidc/key/{name}", &[Update], Access::Token, writes(keys::write)).exists(keys::exists),
        route("oidc/key/{name}", &[Delete], Access::Token, writes(keys::delete)),
        route("oidc/key/{name}/rotate", &[Update], Access::Token, writes(keys::rotate)),
        route("oidc/role", &[List], Access::Token, reads(Role::list)),
        route("oidc/role/{name}", &[Read], Access::Token, reads(Role::read)),
        route("oidc/role/{name}", &[Update], Access::Token, writes(roles::write)).exists(Role::exists),
        route("oidc/role/{name}", &[Delete], Access::Token, writes(roles::delete)),
        route("oidc/token/{name}", &[Read], Access::Token, reads(tokens::issue)),
        route("oidc/introspect", &[Update], Access::Token, reads(tokens::introspect)),
        route("oidc/.well-known/openid-configuration", &[Read], Access::Public, reads(discover)),
        route("oidc/.well-known/keys", &[Read], Access::Public, reads(keys::publish)),
    ];
    routes.extend(
        PROVIDER_PATHS.map(|path| route(path, &[Read, Update, Delete, List], Access::Token, reads(provider))),
    );
    routes
}

/// Runs a scheduled task of the mount `identity/`.
pub(super) fn run_task(task: &[&str], view: &mut MountView) -> Result<(), ApiError> {
    match *task {
        [OIDC, keys::KEYS, name] => keys::rotate_when_due(name, view),
        _ => Err(ApiError::invalid("unknown task")),
    }
}

/// The address in the claim `iss`. It is stored, because it must be the same on all nodes.
#[derive(Encode, Decode)]
struct Config {
    address: String,
    /// Whether the operator has set it. If not, it is the `api_addr` of a former or the present leader.
    is_explicit: bool,
}
record!(Config);

#[derive(Deserialize, JsonSchema)]
struct ConfigFields {
    /// Scheme, host and port at which other systems reach the cluster. Empty for the leader's api_addr.
    issuer: Option<String>,
}

impl Config {
    fn of_this_node(request: &EngineRequest<'_>) -> Self {
        Self { address: request.api_addr.trim_end_matches('/').to_owned(), is_explicit: false }
    }
}

/// Returns the value of the claim `iss`.
fn issuer(request: &EngineRequest<'_>, view: &mut MountView) -> Result<String, ApiError> {
    let config = view.get(&CONFIG)?.unwrap_or_else(|| Config::of_this_node(request));
    Ok(format!("{}/v1/identity/oidc", config.address))
}

/// Stores the address of this node as the issuer, if there is none.
fn store_issuer(request: &EngineRequest<'_>, view: &mut MountView) -> Result<(), ApiError> {
    match view.get::<Config>(&CONFIG)? {
        Some(_) => Ok(()),
        None => view.put(&CONFIG, &Config::of_this_node(request)),
    }
}

fn read_config(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let config = view.get::<Config>(&CONFIG)?.filter(|config| config.is_explicit);
    respond(json!({ "issuer": config.map(|config| config.address).unwrap_or_default() }))
}

fn write_config(request: &EngineRequest<'_>, fields: ConfigFields, view: &mut MountView) -> HandlerResult {
    let Some(address) = fields.issuer else { return Ok(ResponseBody::NoContent) };
    if address.is_empty() {
        view.put(&CONFIG, &Config::of_this_node(request))?;
        return Ok(ResponseBody::NoContent);
    }
    let host = address.strip_prefix("https://").or_else(|| address.strip_prefix("http://"));
    if !host.is_some_and(|host| !host.contains('@') && host.parse::<http::uri::Authority>().is_ok()) {
        return Err(ApiError::invalid(
            "invalid issuer, which must include only a scheme, host, and optional port (e.g. \
             https://example.com:8200)",
        ));
    }
    view.put(&CONFIG, &Config { address, is_explicit: true })?;
    let warning = "If \"issuer\" is set explicitly, all tokens must be validated against that address, including \
                   those issued by secondary clusters. Setting issuer to \"\" will restore the default behavior of \
                   using the cluster's api_addr as the issuer.";
    Ok(ResponseBody::NoContent.with_warnings(vec![warning.to_owned()]))
}

/// Responds with the document of OpenID Connect Discovery 1.0.
fn discover(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let issuer = issuer(request, view)?;
    raw(&json!({
        "issuer": issuer,
        "jwks_uri": format!("{issuer}/.well-known/keys"),
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": JwtAlgorithm::ALL.map(JwtAlgorithm::name),
    }))
}

fn provider(_: &EngineRequest<'_>, _: AnyFields, _: &mut MountView) -> HandlerResult {
    Err(ApiError::invalid(
        "the OIDC provider is not supported yet; identity/oidc/token/ROLE issues identity tokens",
    ))
}

/// Responds with plain JSON, without Vault's envelope (`data`, `request_id` and so on).
fn raw(document: &Value) -> HandlerResult {
    Ok(ResponseBody::Raw(document.to_string()))
}
