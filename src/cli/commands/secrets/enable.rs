//! `secrets enable`.

use super::{super::logical::trim_path, options};
use crate::cli::{Flag, Invocation, Kind, Outcome};

pub const FLAGS: &[Flag] = &[
    Flag::new("path", Kind::Text, "Path of the engine; by default its type."),
    options::DESCRIPTION,
    options::DEFAULT_LEASE_TTL,
    options::MAX_LEASE_TTL,
    options::VERSION,
    options::OPTIONS,
    Flag::new("force-no-cache", Kind::Bool, "Do not cache data of the engine."),
    Flag::new("local", Kind::Bool, "Do not replicate the engine to other clusters."),
    Flag::new("seal-wrap", Kind::Bool, "Also encrypt critical values with the seal."),
    Flag::new(
        "external-entropy-access",
        Kind::Bool,
        "Allow the engine to use the entropy source of the seal.",
    ),
    options::PLUGIN_NAME,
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
    let flags = &invocation.flags;
    let kind = options::mount_type(flags, &invocation.args[0]);
    let path = flags.text("path").map(trim_path).filter(|path| !path.is_empty()).unwrap_or(&kind).to_owned();
    let mut body = options::enable_body(flags, &kind);
    body["config"]["force_no_cache"] = flags.bool("force-no-cache").into();
    let session = invocation.session()?;
    let response = session.send("POST", &format!("sys/mounts/{path}"), Some(&body));
    let response = response.map_err(|error| invocation.report_api_error("Error enabling", &error))?;
    if let Some(secret) = response {
        secret.print_warnings(invocation.ui);
    }
    invocation.ui.output(&format!("Success! Enabled the {kind} secrets engine at: {path}/"));
    Ok(0)
}
