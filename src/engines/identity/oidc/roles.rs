//! Roles: the key, the audience, the lifetime and the claims of identity tokens.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};

use super::{
    OIDC,
    keys::{DAY_S, NamedKey},
    store_issuer, template,
};
use crate::{
    framework::{EngineRequest, MountView, NamedRecord},
    logical::{
        ApiError, HandlerResult, ResponseBody,
        fields::{NoFields, Ttl},
        record::record,
        settings::settings,
    },
    token::random_base62,
};

/// The folder of the roles.
const ROLES: &str = "role";

settings! {
    /// The record of a role. The record of its key also lists the role's name and `ttl`.
    pub struct Role from RoleFields {
        /// Name of the key that signs the tokens. A new role needs it.
        key: String,
        /// More claims: a JSON object with values such as {{identity.entity.name}}. It can be in base64.
        template: String,
        /// Lifetime of the tokens, at most the verification_ttl of the key. The default is 24 hours.
        ttl: Ttl = Ttl(DAY_S),
        /// The audience of the tokens. The default is a random text.
        client_id: String,
    }
}
record!(Role);

impl NamedRecord for Role {
    const FOLDER: &'static [&'static str] = &[OIDC, ROLES];
    const NAME_MARKS: Option<&'static str> = Some("-.");

    fn show(&self, _: &mut MountView) -> Result<Map<String, Value>, ApiError> {
        Ok(self.to_json())
    }
}

pub fn write(request: &EngineRequest<'_>, mut fields: RoleFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let mut role = Role::load(name, view)?.unwrap_or_default();
    let old_key = role.key.clone();
    let decoded = |text: &str| String::from_utf8(STANDARD.decode(text).ok()?).ok();
    fields.template = fields.template.map(|text| decoded(&text).unwrap_or(text));
    role.merge(&mut fields);
    if role.key.is_empty() {
        return Err(ApiError::invalid("the key parameter is required"));
    }
    template::check(&role.template)?;
    if role.client_id.is_empty() {
        role.client_id = random_base62(26);
    }
    let key = NamedKey::load(&role.key, &request.original.client_address, view)?;
    let mut key = key.ok_or_else(|| ApiError::invalid(format!("cannot find key \"{:.128}\"", role.key)))?;
    if role.ttl.0 > key.settings.verification_ttl.0 {
        return Err(ApiError::invalid(
            "a role's token ttl cannot be longer than the verification_ttl of the key it references",
        ));
    }
    if key.roles.insert(name.to_owned(), role.ttl.0) != Some(role.ttl.0) {
        key.save(&role.key, view)?;
    }
    if !old_key.is_empty() && old_key != role.key {
        release_key(&old_key, name, view)?;
    }
    store_issuer(request, view)?;
    role.save(name, view)?;
    Ok(ResponseBody::NoContent)
}

pub fn delete(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    if let Some(role) = Role::load(name, view)? {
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
