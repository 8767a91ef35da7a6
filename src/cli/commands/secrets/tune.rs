//! `secrets tune`.

use serde_json::{Map, Value};

use super::{super::logical::trim_path, options};
use crate::cli::{Flag, Invocation, Outcome};

pub const FLAGS: &[Flag] = &[
    options::DESCRIPTION,
    options::DEFAULT_LEASE_TTL,
    options::MAX_LEASE_TTL,
    options::VERSION,
    options::OPTIONS,
    options::PLUGIN_VERSION,
    options::AUDIT_NON_HMAC_REQUEST_KEYS,
    options::AUDIT_NON_HMAC_RESPONSE_KEYS,
    options::LISTING_VISIBILITY,
    options::PASSTHROUGH_REQUEST_HEADERS,
    options::ALLOWED_RESPONSE_HEADERS,
    options::ALLOWED_MANAGED_KEYS,
    options::DELEGATED_AUTH_ACCESSORS,
    options::IDENTITY_TOKEN_KEY,
    options::TRIM_SLASHES,
];

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let body = body(invocation);
    send(invocation, &body)
}

/// Tunes the secrets engine at the path in the first argument, and prints the result.
pub fn send(invocation: &mut Invocation<'_, '_>, body: &Value) -> Outcome {
    let path = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let response = session.send("POST", &format!("sys/mounts/{path}/tune"), Some(body));
    let response = response.map_err(|error| {
        invocation.report_api_error(&format!("Error tuning secrets engine {path}/"), &error)
    })?;
    if let Some(secret) = response {
        secret.print_warnings(invocation.ui);
    }
    invocation.ui.output(&format!("Success! Tuned the secrets engine at: {path}/"));
    Ok(0)
}

/// Returns the body of the request. As in Vault, an empty TTL and null options mean "no change".
fn body(invocation: &Invocation<'_, '_>) -> Value {
    let flags = &invocation.flags;
    let ttl = |flag: &str| match flags.go_duration(flag) {
        None => String::new(),
        // As in Vault, -1 resets the TTL to the system default.
        Some(ttl) if ttl.0 == -1_000_000_000 => "system".to_owned(),
        Some(ttl) if ttl.0 == 0 => String::new(),
        Some(ttl) => ttl.to_string(),
    };
    let mut body = Map::from_iter([
        ("default_lease_ttl".to_owned(), ttl("default-lease-ttl").into()),
        ("max_lease_ttl".to_owned(), ttl("max-lease-ttl").into()),
        ("options".to_owned(), options::options(flags)),
    ]);
    if let Some(description) = flags.text("description") {
        body.insert("description".to_owned(), description.into());
    }
    options::add_given(flags, &mut body);
    Value::Object(body)
}
