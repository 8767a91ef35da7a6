//! `secrets tune`.

use serde_json::{Value, json};

use super::{super::logical::trim_path, options};
use crate::cli::{Context, GoDuration, Invocation, Outcome, data, flags};

flags! {
    /// Flags of `secrets tune`.
    pub struct TuneFlags {
        mount: options::MountFlags,
        version: Option<i64> => options::VERSION,
        options: Vec<(String, String)> => options::OPTIONS,
        plugin_version: Option<String> => options::PLUGIN_VERSION,
        requests: options::RequestFlags,
        engine: options::EngineFlags,
        plugin: options::PluginFlags,
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &TuneFlags) -> Outcome {
    invocation.expect_args(1)?;
    let mut body = options::tune_body(&flags.mount, options::options(&flags.options, flags.version));
    for (field, ttl) in
        [("default_lease_ttl", flags.mount.default_lease_ttl), ("max_lease_ttl", flags.mount.max_lease_ttl)]
    {
        // As in Vault, -1 resets the TTL to the system default.
        if ttl == GoDuration::from_secs(-1) {
            body.insert(field.to_owned(), "system".into());
        }
    }
    body.extend(options::settings(&flags.requests, &flags.plugin, flags.plugin_version.as_deref()));
    body.extend(data::given(json!(flags.engine)));
    send(invocation, &body.into())
}

/// Tunes the secrets engine at the path in the first argument, and prints the result.
pub fn send(invocation: &mut Invocation<'_, '_>, body: &Value) -> Outcome {
    let path = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let response = session
        .send("POST", &format!("sys/mounts/{path}/tune"), Some(body))
        .context(&format!("Error tuning secrets engine {path}/"))?;
    if let Some(secret) = response {
        secret.print_warnings(invocation.ui);
    }
    invocation.ui.output(&format!("Success! Tuned the secrets engine at: {path}/"));
    Ok(())
}
