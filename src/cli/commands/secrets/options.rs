//! Flags that `secrets enable` and `secrets tune` share.

use serde_json::{Map, Value, json};

use super::super::logical::trim_path;
use crate::{
    cli::{Flag, Kind, ParsedFlags, duration::GoDuration},
    logical::json,
};

pub const DESCRIPTION: Flag = Flag::new("description", Kind::Text, "Human-readable description.");
pub const DEFAULT_LEASE_TTL: Flag =
    Flag::new("default-lease-ttl", Kind::Duration, "Default TTL of its leases and tokens.");
pub const MAX_LEASE_TTL: Flag =
    Flag::new("max-lease-ttl", Kind::Duration, "Maximum TTL of its leases and tokens.");
/// Flag `-version` of the KV engine, which is stored as the option `version`.
pub const VERSION: Flag = Flag::new("version", Kind::Int, "Version of a KV engine: 1 or 2.");
/// Flag `-options`, which sets the options of the engine itself, such as `version=2`.
pub const OPTIONS: Flag =
    Flag::new("options", Kind::Map, "Option of the engine, key=value; can be given more than once.");
pub const AUDIT_NON_HMAC_REQUEST_KEYS: Flag = Flag::new(
    "audit-non-hmac-request-keys",
    Kind::CommaList,
    "Request fields that audit devices log without hashing.",
);
pub const AUDIT_NON_HMAC_RESPONSE_KEYS: Flag = Flag::new(
    "audit-non-hmac-response-keys",
    Kind::CommaList,
    "Response fields that audit devices log without hashing.",
);
pub const LISTING_VISIBILITY: Flag = Flag::new(
    "listing-visibility",
    Kind::Text,
    "\"unauth\" lists the mount for clients without a token, \"hidden\" does not.",
);
pub const PASSTHROUGH_REQUEST_HEADERS: Flag =
    Flag::new("passthrough-request-headers", Kind::CommaList, "Request headers to pass to the engine.");
pub const ALLOWED_RESPONSE_HEADERS: Flag =
    Flag::new("allowed-response-headers", Kind::CommaList, "Response headers that the engine may set.");
pub const ALLOWED_MANAGED_KEYS: Flag =
    Flag::new("allowed-managed-keys", Kind::CommaList, "Managed keys that the engine may use.");
pub const DELEGATED_AUTH_ACCESSORS: Flag = Flag::new(
    "delegated-auth-accessors",
    Kind::CommaList,
    "Accessors of the auth methods to which the engine may delegate requests.",
);
pub const PLUGIN_NAME: Flag =
    Flag::new("plugin-name", Kind::Text, "Name of the plugin, if TYPE is \"plugin\".");
pub const PLUGIN_VERSION: Flag = Flag::new("plugin-version", Kind::Text, "Version of the plugin.");
pub const IDENTITY_TOKEN_KEY: Flag =
    Flag::new("identity-token-key", Kind::Text, "Key that signs the plugin's identity tokens.");
pub const TRIM_SLASHES: Flag = Flag::new(
    "trim-request-trailing-slashes",
    Kind::Bool,
    "Ignore a slash at the end of the path of a write.",
);

/// The type of a new mount: the argument, or `-plugin-name` if that is `plugin`.
pub fn mount_type(flags: &ParsedFlags, argument: &str) -> String {
    let given = trim_path(argument);
    flags.text(PLUGIN_NAME.name).filter(|_| given == "plugin").unwrap_or(given).to_owned()
}

/// Returns the body of a request that enables a secrets engine or an auth method of type `kind`.
pub fn enable_body(flags: &ParsedFlags, kind: &str) -> Value {
    let ttl = |flag| flags.go_duration(flag).unwrap_or(GoDuration(0)).to_string();
    let mut config = json::object([
        ("default_lease_ttl", ttl("default-lease-ttl").into()),
        ("max_lease_ttl", ttl("max-lease-ttl").into()),
        ("options", Value::Null),
    ]);
    add_given(flags, &mut config);
    json!({
        "type": kind,
        "description": flags.text("description").unwrap_or_default(),
        "config": config,
        "local": flags.bool("local"),
        "seal_wrap": flags.bool("seal-wrap"),
        "external_entropy_access": flags.bool("external-entropy-access"),
        "options": options(flags),
    })
}

/// Copies the mount settings that were given as flags to `config`, the body of the request.
pub fn add_given(flags: &ParsedFlags, config: &mut Map<String, Value>) {
    for (flag, field) in [
        (AUDIT_NON_HMAC_REQUEST_KEYS, "audit_non_hmac_request_keys"),
        (AUDIT_NON_HMAC_RESPONSE_KEYS, "audit_non_hmac_response_keys"),
        (PASSTHROUGH_REQUEST_HEADERS, "passthrough_request_headers"),
        (ALLOWED_RESPONSE_HEADERS, "allowed_response_headers"),
        (ALLOWED_MANAGED_KEYS, "allowed_managed_keys"),
        (DELEGATED_AUTH_ACCESSORS, "delegated_auth_accessors"),
    ] {
        if flags.has(flag.name) {
            config.insert(field.to_owned(), flags.list(flag.name).into());
        }
    }
    for (flag, field) in [
        (LISTING_VISIBILITY, "listing_visibility"),
        (PLUGIN_VERSION, "plugin_version"),
        (IDENTITY_TOKEN_KEY, "identity_token_key"),
    ] {
        if let Some(text) = flags.text(flag.name) {
            config.insert(field.to_owned(), text.into());
        }
    }
    if flags.has(TRIM_SLASHES.name) {
        config.insert("trim_request_trailing_slashes".to_owned(), flags.bool(TRIM_SLASHES.name).into());
    }
}

/// Returns the options of a secrets engine from `-options` and `-version`. Null if there are none.
pub fn options(flags: &ParsedFlags) -> Value {
    let mut options: Map<String, Value> =
        flags.pairs("options").into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
    if let Some(version) = flags.int("version") {
        options.insert("version".to_owned(), version.to_string().into());
    }
    if options.is_empty() { Value::Null } else { Value::Object(options) }
}
