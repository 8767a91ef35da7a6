//! Roles: the key, the audience, the lifetime and the claims of identity tokens.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bincode::{Decode, Encode};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::{
    OIDC,
    keys::{DAY_S, NamedKey},
    respond, store_issuer, template,
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl},
        record::record,
    },
    token::random_base62,
};

/// The folder of the roles.
pub const ROLES: &str = "role";

/// The record of a role. The record of its key also lists the role's name and `ttl_s`.
#[derive(Default, Encode, Decode)]
pub struct Role {
    pub key: String,
    pub template: String,
    pub ttl_s: u64,
    pub client_id: String,
}
record!(Role);

#[derive(Deserialize, JsonSchema)]
pub struct RoleFields {
    /// Name of the key that signs the tokens. A new role needs it.
    key: Option<String>,
    /// More claims: a JSON object with values such as {{identity.entity.name}}. It can be in base64.
    template: Option<String>,
    /// Lifetime of the tokens, at most the verification_ttl of the key. The default is 24 hours.
    ttl: Option<Ttl>,
    /// The audience of the tokens. The default is a random text.
    client_id: Option<String>,
}

/// Returns a role.
pub fn find(name: &str, view: &mut MountView) -> Result<Option<Role>, ApiError> {
    view.get(&[OIDC, ROLES, name])
}

pub fn exists(request: &EngineRequest<'_>, view: &mut MountView) -> Result<bool, ApiError> {
    Ok(find(request.param("name"), view)?.is_some())
}

pub fn read(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let Role { key, template, ttl_s, client_id } =
        find(request.param("name"), view)?.ok_or(ApiError::NotFound)?;
    respond(json!({ "client_id": client_id, "key": key, "template": template, "ttl": ttl_s }))
}

pub fn write(request: &EngineRequest<'_>, fields: RoleFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let old = find(name, view)?.unwrap_or_else(|| Role { ttl_s: DAY_S, ..Role::default() });
    let decoded = |text: &str| String::from_utf8(STANDARD.decode(text).ok()?).ok();
    let mut role = Role {
        key: fields.key.unwrap_or_else(|| old.key.clone()),
        template: fields.template.map_or(old.template, |text| decoded(&text).unwrap_or(text)),
        ttl_s: fields.ttl.map_or(old.ttl_s, |ttl| ttl.0),
        client_id: fields.client_id.unwrap_or(old.client_id),
    };
    if role.key.is_empty() {
        return Err(ApiError::invalid("the key parameter is required"));
    }
    template::check(&role.template)?;
    if role.client_id.is_empty() {
        role.client_id = random_base62(26);
    }
    let key = NamedKey::load(&role.key, &request.original.client_address, view)?;
    let mut key = key.ok_or_else(|| ApiError::invalid(format!("cannot find key \"{:.128}\"", role.key)))?;
    if role.ttl_s > key.settings.verification_ttl_s {
        return Err(ApiError::invalid(
            "a role's token ttl cannot be longer than the verification_ttl of the key it references",
        ));
    }
    if key.roles.insert(name.to_owned(), role.ttl_s) != Some(role.ttl_s) {
        key.save(&role.key, view)?;
    }
    if !old.key.is_empty() && old.key != role.key {
        release_key(&old.key, name, view)?;
    }
    store_issuer(request, view)?;
    view.put(&[OIDC, ROLES, name], &role)?;
    Ok(ResponseBody::NoContent)
}

pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    if let Some(role) = find(name, view)? {
        release_key(&role.key, name, view)?;
        view.delete(&[OIDC, ROLES, name])?;
    }
    Ok(ResponseBody::NoContent)
}

/// Removes a role from the record of a key.
fn release_key(key_name: &str, role_name: &str, view: &mut MountView) -> Result<(), ApiError> {
    let Some(mut key) = NamedKey::load(key_name, "", view)? else { return Ok(()) };
    key.roles.remove(role_name);
    key.save(key_name, view)
}
