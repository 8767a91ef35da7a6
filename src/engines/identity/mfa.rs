//! `identity/mfa`: TOTP methods, the secrets of entities, and login enforcements.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::respond;
use crate::{
    framework::{Access, Also, EngineRequest, EngineRoute, MountView, Omitted, mfa, reads, route, writes},
    identity::{Enforcement, EnforcementFields, MfaConfig, MfaMethod, TotpSecret, TotpSettings},
    logical::{
        ApiError, HandlerResult,
        Operation::{Delete, List, Read, Update},
        ResponseBody,
        fields::{AnyFields, NoFields, Ttl},
        json::into_object,
        uuid,
    },
    policy::Capability,
    secret::SecretString,
};

/// Maximum length of a name or an issuer in bytes.
const MAX_NAME_BYTES: usize = 256;

pub(super) fn routes() -> Vec<EngineRoute> {
    let token = Access::Token;
    let mut routes = vec![
        route("mfa/method/totp/generate", &[Update], token, writes(generate)),
        route("mfa/method/totp/admin-generate", &[Update], token, writes(admin_generate))
            .also(&[Also::NoDeny("entity/id/<entity_id>")]),
        route("mfa/method/totp/admin-destroy", &[Update], token, writes(admin_destroy))
            .also(&[Also::NoDeny("entity/id/<entity_id>")]),
        route("mfa/method/totp/self-enroll", &[Update], Access::Public, writes(self_enroll)),
        route("mfa/method/totp", &[List], token, reads(list_methods)),
        route("mfa/method/totp", &[Update], token, writes(write_method))
            .also(&[Also::NoDeny("mfa/method/totp/<method_id>")]),
        route("mfa/method/totp/{method_id}", &[Read], token, reads(read_method)),
        route("mfa/method/totp/{method_id}", &[Update], token, writes(update_method)).omitted(Omitted::Reset),
        route("mfa/method/totp/{method_id}", &[Delete], token, writes(delete_method)),
        route("import/mfa-method", &[Update], Access::Sudo, writes(import_method)).also(&[
            Also::NeedsIfWildcard(Capability::Update, "mfa/method/totp"),
            Also::NoDeny("mfa/method/totp/<method_id>"),
        ]),
        route("mfa/login-enforcement", &[List], token, reads(list_enforcements)),
        route("mfa/login-enforcement/{name}", &[Read], token, reads(read_enforcement)),
        route("mfa/login-enforcement/{name}", &[Update], token, writes(write_enforcement))
            .omitted(Omitted::KeptExcept(&["mfa_method_ids"])),
        route("mfa/login-enforcement/{name}", &[Delete], token, writes(delete_enforcement)),
    ];
    for path in ["mfa/method/duo", "mfa/method/okta", "mfa/method/pingid"] {
        routes.push(route(path, &[Update], token, reads(refuse_type)));
    }
    routes.push(route("mfa/method", &[List], token, reads(list_methods)));
    routes.push(route("mfa/method/{method_id}", &[Read], token, reads(read_method)));
    routes
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct MethodFields {
    /// A name that clients can use instead of the id. It also selects the method that is replaced.
    method_name: String,
    /// The name that authenticator apps show. It is required.
    issuer: String,
    /// Lifetime of a code. The default is 30 seconds.
    period: Option<Ttl>,
    /// SHA1 (the default), SHA256 or SHA512. Some apps support only SHA1.
    algorithm: Option<String>,
    /// Length of a code: 6 (the default) or 8.
    digits: Option<i64>,
    /// Length of a secret in bytes. The default is 20.
    key_size: Option<i64>,
    /// Width of the barcode in pixels. The default is 200. 0 omits the barcode.
    qr_size: Option<i64>,
    /// Number of periods by which a code may be early or late: 0 or 1 (the default).
    skew: Option<i64>,
    /// Number of wrong codes after which an entity has to wait. The default is 5.
    max_validation_attempts: Option<i64>,
    /// Whether an entity without a secret can get one during its login.
    enable_self_enrollment: bool,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct MethodIdField {
    /// Id of the MFA method.
    method_id: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct SecretFields {
    /// Id of the MFA method.
    method_id: String,
    /// Id of the entity.
    entity_id: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
struct EnrollFields {
    /// The mfa_request_id in the response to the login.
    mfa_request_id: SecretString,
    /// Id of the MFA method.
    mfa_method_id: String,
}

fn require(holds: bool, otherwise: &str) -> Result<(), ApiError> {
    if holds { Ok(()) } else { Err(ApiError::invalid(otherwise)) }
}

impl MethodFields {
    fn into_method(self) -> Result<MfaMethod, ApiError> {
        let algorithm = self.algorithm.unwrap_or_else(|| "SHA1".to_owned());
        let (period_s, digits) = (self.period.map_or(30, |period| period.0), self.digits.unwrap_or(6));
        let (key_size, qr_size) = (self.key_size.unwrap_or(20), self.qr_size.unwrap_or(200));
        let (skew, attempts) = (self.skew.unwrap_or(1), self.max_validation_attempts.unwrap_or(0));
        require(["SHA1", "SHA256", "SHA512"].contains(&algorithm.as_str()), "unrecognized algorithm")?;
        require(digits == 6 || digits == 8, "digits can only be 6 or 8")?;
        require(period_s > 0, "period must be greater than zero")?;
        require(period_s <= 86_400, "period must be at most 24 hours")?;
        require(skew == 0 || skew == 1, "skew must be 0 or 1")?;
        require(key_size > 0, "key_size must be greater than zero")?;
        require((10..=128).contains(&key_size), "key_size must be between 10 and 128")?;
        require((0..=1_024).contains(&qr_size), "qr_size must be between 0 and 1024")?;
        require(!self.issuer.is_empty(), "issuer must be set")?;
        require(attempts >= 0, "max_validation_attempts must be greater than zero")?;
        let longest = self.issuer.len().max(self.method_name.len());
        require(longest <= MAX_NAME_BYTES, "issuer and method_name must have at most 256 bytes")?;
        Ok(MfaMethod {
            name: self.method_name,
            issuer: self.issuer,
            totp: TotpSettings { algorithm, digits: digits as u8, period_s },
            key_size: key_size as u32,
            qr_size: qr_size as u32,
            skew: skew as u16,
            max_attempts: if attempts == 0 { 5 } else { u32::try_from(attempts).unwrap_or(u32::MAX) },
            self_enrollment: self.enable_self_enrollment,
        })
    }
}

fn load_config(view: &mut MountView) -> Result<MfaConfig, ApiError> {
    Ok(MfaConfig::clone(&*view.identity().mfa_config()?))
}

fn save_config(config: &MfaConfig, view: &mut MountView) -> HandlerResult {
    view.identity().save_mfa_config(config)?;
    let (methods, enforcements) = (config.methods.len(), config.enforcements.len());
    view.after_commit(move || {
        tracing::info!(methods, enforcements, "the settings of login MFA have changed")
    });
    Ok(ResponseBody::NoContent)
}

fn list<T>(objects: &BTreeMap<String, T>, describe: fn(&str, &T) -> Value) -> HandlerResult {
    if objects.is_empty() {
        return Err(ApiError::NotFound);
    }
    let key_info: Map<String, Value> =
        objects.iter().map(|(key, object)| (key.clone(), describe(key, object))).collect();
    respond(json!({ "keys": objects.keys().collect::<Vec<_>>(), "key_info": key_info }))
}

fn refuse_type(request: &EngineRequest<'_>, _: AnyFields, _: &mut MountView) -> HandlerResult {
    let name = request.path.trim_start_matches("mfa/method/");
    Err(ApiError::invalid(format!("the MFA type \"{name}\" is not supported; use identity/mfa/method/totp")))
}

fn method_json(id: &str, method: &MfaMethod) -> Value {
    let mut data = json!({
        "id": id, "name": method.name, "type": "totp", "issuer": method.issuer,
        "algorithm": method.totp.algorithm, "digits": method.totp.digits, "period": method.totp.period_s,
        "key_size": method.key_size, "qr_size": method.qr_size, "skew": method.skew,
        "max_validation_attempts": method.max_attempts, "namespace_id": "root", "namespace_path": "",
    });
    if method.self_enrollment {
        data["enable_self_enrollment"] = true.into();
    }
    data
}

fn list_methods(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list(&view.identity().mfa_config()?.methods, method_json)
}

fn read_method(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (id, config) = (request.param("method_id"), view.identity().mfa_config()?);
    respond(method_json(id, config.methods.get(id).ok_or(ApiError::NotFound)?))
}

fn write_method(
    _: &EngineRequest<'_>,
    (sent, fields): (MethodIdField, MethodFields),
    view: &mut MountView,
) -> HandlerResult {
    save_method(&sent.method_id, fields, view)
}

fn update_method(request: &EngineRequest<'_>, fields: MethodFields, view: &mut MountView) -> HandlerResult {
    save_method(request.param("method_id"), fields, view)
}

/// Creates or replaces the TOTP method with a given id.
fn import_method(
    _: &EngineRequest<'_>,
    (MethodIdField { method_id }, fields): (MethodIdField, MethodFields),
    view: &mut MountView,
) -> HandlerResult {
    require(uuid::parse(&method_id).is_some(), "method_id must be a UUID in lower case")?;
    let (method, mut config) = (fields.into_method()?, load_config(view)?);
    config.methods.remove(&method_id);
    let is_free = method.name.is_empty() || config.methods.values().all(|other| other.name != method.name);
    require(is_free, "another MFA method has this method_name")?;
    config.methods.insert(method_id, method);
    save_config(&config, view)
}

/// Replaces the method `id`. Without an id, replaces the one with the same name, or creates one.
fn save_method(id: &str, fields: MethodFields, view: &mut MountView) -> HandlerResult {
    let (mut method, mut config) = (fields.into_method()?, load_config(view)?);
    let named = config.methods.iter().find(|(_, other)| !method.name.is_empty() && other.name == method.name);
    let named = named.map(|(id, _)| id.clone());
    if id.is_empty() {
        let id = named.unwrap_or_else(uuid::random);
        config.methods.insert(id.clone(), method);
        save_config(&config, view)?;
        return respond(json!({ "method_id": id }));
    }
    require(named.is_none_or(|other| other == id), "another MFA method has this method_name")?;
    let old = find_method(&config, id)?;
    if method.name.is_empty() {
        method.name.clone_from(&old.name);
    }
    config.methods.insert(id.to_owned(), method);
    save_config(&config, view)
}

fn delete_method(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (id, mut config) = (request.param("method_id").to_owned(), load_config(view)?);
    if let Some(rule) = config.enforcements.values().find(|rule| rule.mfa_method_ids.contains(&id)) {
        // The status and the text are Vault's.
        return Err(ApiError::Internal(format!(
            "1 error occurred:\n\t* methodID is still used by an enforcement configuration with ID: {}\n\n",
            rule.id
        )));
    }
    config.methods.remove(&id);
    save_config(&config, view)
}

fn find_method<'a>(config: &'a MfaConfig, id: &str) -> Result<&'a MfaMethod, ApiError> {
    let missing = || ApiError::invalid(format!("configuration for method ID \"{id:.64}\" does not exist"));
    config.methods.get(id).ok_or_else(missing)
}

impl SecretFields {
    /// Checks that the entity and the method exist, and returns the method.
    fn method(&self, view: &mut MountView) -> Result<MfaMethod, ApiError> {
        require(!self.method_id.is_empty(), "missing method ID")?;
        require(!self.entity_id.is_empty(), "missing entityID")?;
        let mut store = view.identity();
        require(store.entity(&self.entity_id)?.is_some(), "invalid entity ID")?;
        let config = store.mfa_config()?;
        find_method(&config, &self.method_id).cloned()
    }
}

fn generate(request: &EngineRequest<'_>, sent: MethodIdField, view: &mut MountView) -> HandlerResult {
    let own_id = request.caller.map_or("", |token| token.entity_id.as_str());
    let entity_id = view.identity().entity_or_successor(own_id)?.map(|entity| entity.id).unwrap_or_default();
    admin_generate(request, SecretFields { method_id: sent.method_id, entity_id }, view)
}

fn admin_generate(_: &EngineRequest<'_>, fields: SecretFields, view: &mut MountView) -> HandlerResult {
    let method = fields.method(view)?;
    let mut secrets = view.identity().mfa_secrets(&fields.entity_id)?;
    if secrets.by_method.contains_key(&fields.method_id) {
        let warning = format!("Entity already has a secret for MFA method \"{}\"", method.name);
        return Ok(ResponseBody::NoContent.with_warnings(vec![warning]));
    }
    let secret = TotpSecret::generate(&method);
    let data = secret.enrolment(&method, &fields.entity_id)?;
    let config = view.identity().mfa_config()?;
    secrets.by_method.retain(|id, _| config.methods.contains_key(id));
    secrets.by_method.insert(fields.method_id, secret);
    view.identity().save_mfa_secrets(&fields.entity_id, &secrets)?;
    Ok(ResponseBody::data(data))
}

fn admin_destroy(_: &EngineRequest<'_>, fields: SecretFields, view: &mut MountView) -> HandlerResult {
    fields.method(view)?;
    let mut store = view.identity();
    let mut secrets = store.mfa_secrets(&fields.entity_id)?;
    if secrets.by_method.remove(&fields.method_id).is_some() {
        store.save_mfa_secrets(&fields.entity_id, &secrets)?;
    }
    Ok(ResponseBody::NoContent)
}

fn self_enroll(request: &EngineRequest<'_>, fields: EnrollFields, view: &mut MountView) -> HandlerResult {
    mfa::enrol(request.original, fields.mfa_request_id.expose(), &fields.mfa_method_id, view)
}

fn enforcement_json(name: &str, rule: &Enforcement) -> Value {
    let mut data =
        into_object(json!({ "id": rule.id, "name": name, "namespace_id": "root", "namespace_path": "" }));
    data.extend(rule.to_json());
    data.into()
}

fn list_enforcements(_: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    list(&view.identity().mfa_config()?.enforcements, enforcement_json)
}

fn read_enforcement(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let (name, config) = (request.param("name"), view.identity().mfa_config()?);
    respond(enforcement_json(name, config.enforcements.get(name).ok_or(ApiError::NotFound)?))
}

fn write_enforcement(
    request: &EngineRequest<'_>,
    mut sent: EnforcementFields,
    view: &mut MountView,
) -> HandlerResult {
    let (name, mut config, mounts) = (request.param("name"), load_config(view)?, view.mounts()?);
    require(name.len() <= MAX_NAME_BYTES, "the name must have at most 256 bytes")?;
    let method_ids = sent.mfa_method_ids.as_deref().unwrap_or_default();
    require(!method_ids.is_empty(), "missing method ids")?;
    let exist = method_ids.iter().all(|id| config.methods.contains_key(id));
    require(exist, "one of the provided method ids doesn't exist")?;
    // The mount `token/` has no logins, so an enforcement for it would have no effect.
    let with_logins = || mounts.auth_methods().filter(|mount| mount.type_name != "token");
    for accessor in sent.auth_method_accessors.iter().flatten() {
        let exists = with_logins().any(|mount| mount.accessor == *accessor);
        require(exists, "one of the auth method accessors provided is invalid")?;
    }
    for type_name in sent.auth_method_types.iter().flatten() {
        let exists = with_logins().any(|mount| mount.type_name == *type_name);
        require(exists, "one of the auth method types provided is invalid")?;
    }
    view.identity().without_dependency(|store| {
        for id in sent.identity_group_ids.iter().flatten() {
            require(store.group(id)?.is_some(), "one of the provided group ids doesn't exist")?;
        }
        for id in sent.identity_entity_ids.iter().flatten() {
            require(
                store.entity_or_successor(id)?.is_some(),
                "one of the provided entity ids doesn't exist",
            )?;
        }
        Ok::<(), ApiError>(())
    })?;
    let mut rule = config.enforcements.remove(name).unwrap_or_default();
    rule.merge(&mut sent);
    let targets = [
        &rule.auth_method_accessors,
        &rule.auth_method_types,
        &rule.identity_group_ids,
        &rule.identity_entity_ids,
    ];
    require(
        targets.iter().any(|list| !list.is_empty()),
        "One of auth_method_accessors, auth_method_types, identity_group_ids, identity_entity_ids must be specified",
    )?;
    config.enforcements.insert(name.to_owned(), rule);
    save_config(&config, view)
}

fn delete_enforcement(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let mut config = load_config(view)?;
    config.enforcements.remove(request.param("name"));
    save_config(&config, view)
}
