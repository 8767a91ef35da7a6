//! Flags that `secrets enable` and `secrets tune` share.

use serde::Serialize;
use serde_json::{Map, Value, json};

use super::super::logical::trim_path;
use crate::cli::{CommaList, GoDuration, data, flags};

/// Help text of `-version`.
pub const VERSION: &str = "Version of a KV engine: 1 or 2.";
/// Help text of `-options`.
pub const OPTIONS: &str = "Option of the engine, key=value; can be given more than once.";
/// Help text of `-plugin-name`.
pub const PLUGIN_NAME: &str = "Name of the plugin, if TYPE is \"plugin\".";
/// Help text of `-plugin-version`.
pub const PLUGIN_VERSION: &str = "Version of the plugin.";

flags! {
    /// Flags for the description and the TTLs of a mount.
    pub struct MountFlags {
        description: Option<String> => "Human-readable description.",
        default_lease_ttl: GoDuration => "Default TTL of its leases and tokens.",
        max_lease_ttl: GoDuration => "Maximum TTL of its leases and tokens.",
    }
}

flags! {
    /// Flags for the requests to a mount. The API has the same names.
    #[derive(Serialize)]
    pub struct RequestFlags {
        audit_non_hmac_request_keys: Option<CommaList> =>
            "Request fields that audit devices log without hashing.",
        audit_non_hmac_response_keys: Option<CommaList> =>
            "Response fields that audit devices log without hashing.",
        listing_visibility: Option<String> =>
            "\"unauth\" lists the mount for clients without a token, \"hidden\" does not.",
        passthrough_request_headers: Option<CommaList> => "Request headers to pass to the engine.",
        allowed_response_headers: Option<CommaList> => "Response headers that the engine may set.",
    }
}

flags! {
    /// Flags that auth methods do not have. The API has the same names.
    #[derive(Serialize)]
    pub struct EngineFlags {
        allowed_managed_keys: Option<CommaList> => "Managed keys that the engine may use.",
        delegated_auth_accessors: Option<CommaList> =>
            "Accessors of the auth methods to which the engine may delegate requests.",
    }
}

flags! {
    /// Flags for the plugin of a mount. The API has the same names.
    #[derive(Serialize)]
    pub struct PluginFlags {
        identity_token_key: Option<String> => "Key that signs the plugin's identity tokens.",
        trim_request_trailing_slashes: Option<bool> => "Ignore a slash at the end of the path of a write.",
    }
}

/// The type of a new mount: the argument, or `-plugin-name` if that is `plugin`.
pub fn mount_type(argument: &str, plugin_name: Option<&str>) -> String {
    let given = trim_path(argument);
    plugin_name.filter(|_| given == "plugin").unwrap_or(given).to_owned()
}

/// Returns the settings of a mount that were given as flags, as fields of a request.
pub fn settings(
    requests: &RequestFlags,
    plugin: &PluginFlags,
    plugin_version: Option<&str>,
) -> Map<String, Value> {
    let groups = [json!(requests), json!(plugin), json!({ "plugin_version": plugin_version })];
    groups.into_iter().flat_map(data::given).collect()
}

/// Returns the body of a request that enables a mount. `config` has its settings.
pub fn enable_body(kind: &str, mount: &MountFlags, config: Map<String, Value>, options: Value) -> Value {
    let mut body = json!({ "type": kind, "config": config, "options": options });
    body["description"] = mount.description.as_deref().unwrap_or_default().into();
    body["config"]["default_lease_ttl"] = json!(mount.default_lease_ttl);
    body["config"]["max_lease_ttl"] = json!(mount.max_lease_ttl);
    body["config"]["options"] = Value::Null;
    body
}

/// Returns the fields that every request to tune a mount has.
/// As in Vault, an empty TTL and null options mean "no change".
pub fn tune_body(mount: &MountFlags, options: Value) -> Map<String, Value> {
    let ttl = |ttl: GoDuration| if ttl.0 == 0 { String::new() } else { ttl.to_string() };
    let mut body = data::given(json!({
        "default_lease_ttl": ttl(mount.default_lease_ttl),
        "max_lease_ttl": ttl(mount.max_lease_ttl),
        "description": mount.description,
    }));
    body.insert("options".to_owned(), options);
    body
}

/// Returns the options of a secrets engine from `-options` and `-version`. Null if there are none.
pub fn options(pairs: &[(String, String)], version: Option<i64>) -> Value {
    let mut options = data::object(pairs);
    if let Some(version) = version {
        options.insert("version".to_owned(), version.to_string().into());
    }
    if options.is_empty() { Value::Null } else { Value::Object(options) }
}
