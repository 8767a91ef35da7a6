//! Reads and changes the settings of mounts: the bodies of `sys/mounts/<path>`, `sys/auth/<path>`
//! and their `tune` endpoints.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::{
    core::registry,
    framework::lockout::LockoutFields,
    logical::{
        ApiError,
        fields::{Nullable, Pairs, Seconds, Ttl, parse_value},
    },
    state::{LeaseLimits, MountEntry, MountTable, PLUGIN_VERSION, TRIM_SLASHES, is_reserved},
};

/// The fields of a new mount. A tune reads `description` and `options`, too.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MountFields {
    /// Type of the secrets engine or auth method, such as kv.
    r#type: String,
    /// Former name of type.
    plugin_name: String,
    /// Description of the mount.
    description: Option<String>,
    /// Options of the engine, such as the version of a kv mount.
    options: Nullable<Pairs>,
    /// Stored and shown, without an effect.
    local: bool,
    /// Stored and shown, without an effect.
    seal_wrap: bool,
    /// Stored and shown, without an effect.
    external_entropy_access: bool,
    /// The settings of a new mount. They are the same as those of a tune.
    pub config: Option<TuneFields>,
}

/// The settings that a tune changes, and the `config` of a new mount.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct TuneFields {
    /// Default TTL of leases, or "system" for that of the server.
    #[schemars(with = "Option<Ttl>")]
    default_lease_ttl: Option<Value>,
    /// Maximum TTL of leases, or "system" for that of the server.
    #[schemars(with = "Option<Ttl>")]
    max_lease_ttl: Option<Value>,
    /// Stored with a new mount and shown, without an effect.
    force_no_cache: bool,
    /// Whether clients without a token see the mount: unauth shows it, and hidden does not.
    listing_visibility: Option<String>,
    /// Type of an auth method's tokens: service, batch, default-service or default-batch.
    token_type: String,
    /// If true, a slash at the end of the path of a write is ignored.
    trim_request_trailing_slashes: Option<bool>,
    /// When an auth method locks a user out.
    pub user_lockout_config: Option<LockoutFields>,
    /// Version of the plugin. Only that of the built-in one is accepted.
    plugin_version: String,
    /// Key for identity tokens. Only "default" is accepted.
    identity_token_key: String,
    /// Fields of requests that audit devices record in plaintext.
    audit_non_hmac_request_keys: Option<Vec<String>>,
    /// Fields of responses that audit devices record in plaintext.
    audit_non_hmac_response_keys: Option<Vec<String>>,
    /// Stored and shown. Each engine gets the headers that it needs without this list, and no others.
    passthrough_request_headers: Option<Vec<String>>,
    /// Stored and shown. Each engine sends the headers of its protocol without this list.
    allowed_response_headers: Option<Vec<String>>,
    /// Stored and shown, without an effect.
    allowed_managed_keys: Option<Vec<String>>,
    /// Stored and shown, without an effect.
    delegated_auth_accessors: Option<Vec<String>>,
}

impl MountFields {
    /// Returns the type of a new mount, or an error if the client sent none.
    pub fn requested_type(&self) -> Result<&str, ApiError> {
        let sent = [&self.r#type, &self.plugin_name].into_iter().find(|sent| !sent.is_empty());
        sent.map(String::as_str)
            .ok_or_else(|| ApiError::invalid("backend type must be specified as a string"))
    }

    /// Vault shows an empty map if the options are missing, and null if they are null.
    fn options(&self) -> Option<BTreeMap<String, String>> {
        match &self.options {
            Nullable::Absent => Some(BTreeMap::new()),
            Nullable::Null => None,
            Nullable::Value(options) => Some(options.0.clone()),
        }
    }
}

const NO_VERSIONS: &str = "secrets engine of this type does not support versioning";

/// Creates a secrets engine mount from the body of `POST sys/mounts/<path>`.
///
/// # Errors
/// [`ApiError::Invalid`] for an unknown type or an invalid setting.
pub fn new_mount(path: &str, fields: &MountFields) -> Result<MountEntry, ApiError> {
    let requested = fields.requested_type()?;
    let mut options = fields.options();
    let version = options.as_ref().and_then(|options| options.get("version").cloned());
    let (engine, type_name) = match requested {
        "kv" | "kv-v1" | "kv-v2" => {
            let version = requested.strip_prefix("kv-v").map(str::to_owned).or(version);
            if let Some(version) = &version {
                options.get_or_insert_default().insert("version".to_owned(), version.clone());
            }
            match version.as_deref() {
                None | Some("" | "1") => ("kv-v1", "kv"),
                Some("2") => ("kv-v2", "kv"),
                Some(_) => return Err(ApiError::invalid("invalid version for a kv mount: use 1 or 2")),
            }
        }
        // The former name of KV version 1.
        "generic" if version.is_none() => ("kv-v1", "generic"),
        "generic" => return Err(ApiError::invalid(NO_VERSIONS)),
        other => {
            let description = registry::engine_by_type(other)?.description();
            if version.is_some() {
                return Err(ApiError::invalid(NO_VERSIONS));
            }
            (description.name, description.type_name)
        }
    };
    let mount = MountEntry::new(path, engine, type_name, "");
    with_settings(mount, fields, options)
}

/// Creates an auth method mount from the body of `POST sys/auth/<path>`.
///
/// `path` begins with `auth/`.
///
/// # Errors
/// [`ApiError::Invalid`] for an unknown type or an invalid setting.
pub fn new_auth_mount(path: &str, fields: &MountFields) -> Result<MountEntry, ApiError> {
    let requested = fields.requested_type()?;
    let name = registry::auth_method_by_type(requested)?.description().name;
    let options = fields.options();
    if options.as_ref().is_some_and(|options| options.contains_key("version")) {
        return Err(ApiError::invalid(format!("auth method \"{name}\" does not allow setting a version")));
    }
    with_settings(auth_mount(path, name), fields, options)
}

/// Creates an auth method mount with default settings. `name` is the type of the method.
pub fn auth_mount(path: &str, name: &str) -> MountEntry {
    MountEntry::new(path, name, name, "")
}

fn with_settings(
    mut mount: MountEntry,
    fields: &MountFields,
    options: Option<BTreeMap<String, String>>,
) -> Result<MountEntry, ApiError> {
    mount.options = options;
    mount.description = fields.description.clone().unwrap_or_default();
    mount.local = fields.local;
    mount.seal_wrap = fields.seal_wrap;
    mount.external_entropy_access = fields.external_entropy_access;
    let Some(config) = &fields.config else { return Ok(mount) };
    check_identity_token_key(config)?;
    check_plugin_version(&mount, config)?;
    set_lease_ttls(&mut mount, config)?;
    if mount.max_lease_ttl_s > 0 && mount.default_lease_ttl_s > mount.max_lease_ttl_s {
        return Err(ApiError::invalid("given default lease TTL greater than given max lease TTL"));
    }
    mount.force_no_cache = config.force_no_cache;
    if let Some(token_type) = token_type(config)?.filter(|_| mount.is_auth()) {
        mount.token_type = token_type;
    }
    set_lists_and_visibility(&mut mount, config)?;
    Ok(mount)
}

/// Applies the body of `POST sys/mounts/<path>/tune` to the settings of a mount.
///
/// # Errors
/// [`ApiError::Invalid`] for an unknown mount or an invalid setting. The table must not be stored
/// then.
pub fn tune(
    table: &mut MountTable,
    path: &str,
    fields: &MountFields,
    settings: &TuneFields,
    now_ms: u64,
) -> Result<(), ApiError> {
    if !path.starts_with("auth/") && is_reserved(path, false) {
        return Err(ApiError::invalid(format!("cannot tune \"{path}\"")));
    }
    let mount = table.mounts.iter_mut().find(|mount| mount.path == path);
    let mount = mount
        .ok_or_else(|| ApiError::invalid(format!("tune of path \"{path}\" failed: no mount entry found")))?;
    check_plugin_version(mount, settings)?;
    check_identity_token_key(settings)?;
    set_lease_ttls(mount, settings)?;
    let (default_s, max_s) = (mount.default_lease_ttl_s, mount.max_lease_ttl_s);
    if max_s > 0 && default_s > max_s {
        return Err(ApiError::invalid(format!(
            "backend max lease TTL of {max_s} would be less than backend default lease TTL of {default_s}"
        )));
    }
    if let Some(description) = &fields.description {
        mount.description.clone_from(description);
    }
    tune_token_type(mount, settings)?;
    set_lists_and_visibility(mount, settings)?;
    match &fields.options {
        Nullable::Value(options) => tune_options(mount, options.0.clone(), now_ms),
        Nullable::Absent | Nullable::Null => Ok(()),
    }
}

fn tune_token_type(mount: &mut MountEntry, fields: &TuneFields) -> Result<(), ApiError> {
    // Clients send back the type that they have read.
    let Some(token_type) = token_type(fields)?.filter(|sent| *sent != mount.token_type) else {
        return Ok(());
    };
    if !mount.is_auth() {
        return Err(ApiError::invalid("'token_type' can only be modified on auth mounts"));
    }
    if !mount.has_login_roles() {
        return Err(ApiError::invalid("'token_type' cannot be set for 'token' or 'ns_token' auth mounts"));
    }
    mount.token_type = token_type;
    Ok(())
}

fn tune_options(
    mount: &mut MountEntry,
    changes: BTreeMap<String, String>,
    now_ms: u64,
) -> Result<(), ApiError> {
    if let Some(version) = changes.get("version") {
        match registry::engine(mount) {
            Some(engine) => engine.change_version(mount, version, now_ms)?,
            None => return Err(ApiError::invalid("only kv mounts have a version")),
        }
    }
    let mut options = mount.options.take().unwrap_or_default();
    for (name, value) in changes {
        if value.is_empty() && name != "version" {
            options.remove(&name);
        } else {
            options.insert(name, value);
        }
    }
    mount.options = Some(options);
    Ok(())
}

/// Returns the effective settings of a mount, as `sys/mounts/<path>/tune` shows them.
pub fn tuned_json(mount: &MountEntry, server_limits: LeaseLimits) -> Map<String, Value> {
    let or_server = |own: u64, server: u64| if own == 0 { server } else { own };
    let mut data = Map::new();
    let mut set = |name: &str, value: Value| data.insert(name.to_owned(), value);
    set("default_lease_ttl", or_server(mount.default_lease_ttl_s, server_limits.default_s).into());
    set("description", mount.description.clone().into());
    set("force_no_cache", mount.force_no_cache.into());
    set("max_lease_ttl", or_server(mount.max_lease_ttl_s, server_limits.max_s).into());
    if let Some(options) = mount.options.as_ref().filter(|options| !options.is_empty()) {
        set("options", options.iter().map(|(k, v)| (k.clone(), Value::from(v.as_str()))).collect());
    }
    if !mount.listing_visibility.is_empty() {
        set("listing_visibility", mount.listing_visibility.clone().into());
    }
    if !mount.token_type.is_empty() {
        set("token_type", mount.token_type.clone().into());
    }
    // Vault shows this list only with the mount itself.
    data.extend(mount.list_settings().filter(|(name, _)| name != "delegated_auth_accessors"));
    data
}

fn check_identity_token_key(fields: &TuneFields) -> Result<(), ApiError> {
    match fields.identity_token_key.as_str() {
        "" | "default" => Ok(()),
        _ => Err(ApiError::invalid("identity_token_key names a key that does not exist")),
    }
}

/// Refuses any version but that of the built-in engine. A client that selects a version must not
/// get another one.
fn check_plugin_version(mount: &MountEntry, fields: &TuneFields) -> Result<(), ApiError> {
    match fields.plugin_version.as_str() {
        "" | PLUGIN_VERSION => Ok(()),
        _ => {
            let kind = if mount.is_auth() { "auth" } else { "secrets" };
            let text = format!("cannot select non-builtin version of {kind} plugin {}", mount.type_name);
            Err(ApiError::invalid(text))
        }
    }
}

/// Sets the lease durations. `"system"` is stored as 0, which stands for the server's.
fn set_lease_ttls(mount: &mut MountEntry, fields: &TuneFields) -> Result<(), ApiError> {
    for (name, sent, ttl_s) in [
        ("default_lease_ttl", &fields.default_lease_ttl, &mut mount.default_lease_ttl_s),
        ("max_lease_ttl", &fields.max_lease_ttl, &mut mount.max_lease_ttl_s),
    ] {
        // The CLI sends all settings. An empty text means no change.
        let Some(sent) = sent.as_ref().filter(|sent| *sent != "") else { continue };
        let Seconds(seconds) = if sent == "system" { Seconds(0) } else { parse_value(name, sent)? };
        *ttl_s = u64::try_from(seconds).map_err(|_| ApiError::invalid("ttl must be positive"))?;
    }
    Ok(())
}

fn token_type(fields: &TuneFields) -> Result<Option<String>, ApiError> {
    match fields.token_type.as_str() {
        "" => Ok(None),
        "service" | "batch" | "default-service" | "default-batch" => Ok(Some(fields.token_type.clone())),
        _ => Err(ApiError::invalid("invalid value for 'token_type'")),
    }
}

fn set_lists_and_visibility(mount: &mut MountEntry, fields: &TuneFields) -> Result<(), ApiError> {
    match fields.listing_visibility.clone() {
        None => {}
        Some(sent) if matches!(sent.as_str(), "" | "unauth" | "hidden") => mount.listing_visibility = sent,
        Some(_) => {
            return Err(ApiError::invalid("invalid value for \"listing_visibility\": use unauth or hidden"));
        }
    }
    match fields.trim_request_trailing_slashes {
        Some(true) => drop(mount.name_lists.insert(TRIM_SLASHES.to_owned(), Vec::new())),
        Some(false) => drop(mount.name_lists.remove(TRIM_SLASHES)),
        None => {}
    }
    // Only the lists for audit devices have an effect. The others permit features that no engine
    // has, such as managed keys.
    for (name, sent) in [
        ("audit_non_hmac_request_keys", &fields.audit_non_hmac_request_keys),
        ("audit_non_hmac_response_keys", &fields.audit_non_hmac_response_keys),
        ("passthrough_request_headers", &fields.passthrough_request_headers),
        ("allowed_response_headers", &fields.allowed_response_headers),
        ("allowed_managed_keys", &fields.allowed_managed_keys),
        ("delegated_auth_accessors", &fields.delegated_auth_accessors),
    ] {
        match sent {
            Some(names) if names.is_empty() => drop(mount.name_lists.remove(name)),
            Some(names) => drop(mount.name_lists.insert(name.to_owned(), names.clone())),
            None => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logical::{fields::parse, text_to_map};

    fn mount(path: &str, body: &str) -> Result<MountEntry, ApiError> {
        new_mount(path, &parse(&text_to_map(body).unwrap())?)
    }

    fn tune(table: &mut MountTable, path: &str, body: &str) -> Result<(), ApiError> {
        let (fields, settings) = parse(&text_to_map(body).unwrap())?;
        super::tune(table, path, &fields, &settings, 5)
    }

    fn table() -> MountTable {
        let mut table = MountTable::initial(true);
        table.enable(mount("kv1/", r#"{"type":"kv"}"#).unwrap()).unwrap();
        table
    }

    #[test]
    fn kv_version_comes_from_type_or_options() {
        for (body, engine, version) in [
            (r#"{"type":"kv"}"#, "kv-v1", None),
            (r#"{"type":"kv","options":null}"#, "kv-v1", None),
            (r#"{"type":"kv","options":{"version":2}}"#, "kv-v2", Some("2")),
            (r#"{"type":"kv-v1"}"#, "kv-v1", Some("1")),
            (r#"{"type":"kv-v2"}"#, "kv-v2", Some("2")),
            (r#"{"type":"generic"}"#, "kv-v1", None),
        ] {
            let entry = mount("x/", body).unwrap();
            assert_eq!(entry.engine, engine, "{body}");
            let found = entry.options.as_ref().and_then(|options| options.get("version"));
            assert_eq!(found.map(String::as_str), version, "{body}");
        }
        for body in [
            "{}",
            r#"{"type":"nomad"}"#,
            r#"{"type":"kv","options":{"version":"3"}}"#,
            r#"{"type":"generic","options":{"version":"1"}}"#,
        ] {
            assert!(matches!(mount("x/", body), Err(ApiError::Invalid(_))), "{body}");
        }
    }

    #[test]
    fn lease_durations_are_read_in_all_notations() {
        let body =
            r#"{"type":"kv","config":{"default_lease_ttl":"0s","max_lease_ttl":"1h0m0s","options":null}}"#;
        let entry = mount("x/", body).unwrap();
        assert_eq!((entry.default_lease_ttl_s, entry.max_lease_ttl_s), (0, 3_600));
    }

    #[test]
    fn missing_and_empty_settings_do_not_change() {
        let mut table = table();
        let shown = |table: &MountTable| {
            let limits = LeaseLimits { default_s: 1, max_s: 2 };
            Value::Object(tuned_json(table.at("kv1/").unwrap(), limits))
        };
        tune(&mut table, "kv1/", r#"{"default_lease_ttl":"1h","max_lease_ttl":7200,"description":"d"}"#)
            .unwrap();
        tune(&mut table, "kv1/", r#"{"default_lease_ttl":"","max_lease_ttl":"","options":null}"#).unwrap();
        let expected =
            r#"{"default_lease_ttl":3600,"description":"d","force_no_cache":false,"max_lease_ttl":7200}"#;
        assert_eq!(shown(&table).to_string(), expected);
        tune(&mut table, "kv1/", r#"{"default_lease_ttl":"system","max_lease_ttl":"system"}"#).unwrap();
        assert_eq!(shown(&table)["default_lease_ttl"].to_string(), "1");
    }

    #[test]
    fn invalid_settings_are_refused() {
        let mut table = table();
        for (path, body, text) in [
            (
                "kv1/",
                r#"{"default_lease_ttl":"3h","max_lease_ttl":"1h"}"#,
                "backend max lease TTL of 3600 would be less than backend default lease TTL of 10800",
            ),
            ("no/", "{}", "tune of path \"no/\" failed: no mount entry found"),
            ("sys/", "{}", "cannot tune \"sys/\""),
            ("secret/", r#"{"options":{"version":"1"}}"#, "cannot downgrade mount from version 2"),
            ("kv1/", r#"{"options":{"version":"3"}}"#, "invalid version provided: use 1 or 2"),
            ("auth/token/", r#"{"options":{"version":"1"}}"#, "only kv mounts have a version"),
            ("kv1/", r#"{"default_lease_ttl":-5}"#, "ttl must be positive"),
        ] {
            assert_eq!(tune(&mut table.clone(), path, body), Err(ApiError::invalid(text)), "{path} {body}");
        }
        assert!(tune(&mut table, "kv1/", r#"{"listing_visibility":"loud"}"#).is_err());
    }
}
