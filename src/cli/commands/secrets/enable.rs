//! `secrets enable`.

use serde_json::json;

use super::{super::logical::trim_path, options};
use crate::cli::{Context, Invocation, Outcome, data, flags};

flags! {
    /// Flags of `secrets enable`.
    pub struct EnableFlags {
        path: Option<String> => "Path of the engine; by default its type.",
        mount: options::MountFlags,
        version: Option<i64> => options::VERSION,
        options: Vec<(String, String)> => options::OPTIONS,
        force_no_cache: bool => "Do not cache data of the engine.",
        local: bool => "Do not replicate the engine to other clusters.",
        seal_wrap: bool => "Also encrypt critical values with the seal.",
        external_entropy_access: bool => "Allow the engine to use the entropy source of the seal.",
        plugin_name: Option<String> => options::PLUGIN_NAME,
        plugin_version: Option<String> => options::PLUGIN_VERSION,
        requests: options::RequestFlags,
        engine: options::EngineFlags,
        plugin: options::PluginFlags,
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &EnableFlags) -> Outcome {
    invocation.expect_args(1)?;
    let kind = options::mount_type(&invocation.args[0], flags.plugin_name.as_deref());
    let path = flags.path.as_deref().map(trim_path).filter(|path| !path.is_empty()).unwrap_or(&kind);
    let mut config = options::settings(&flags.requests, &flags.plugin, flags.plugin_version.as_deref());
    config.extend(data::given(json!(flags.engine)));
    let mut body =
        options::enable_body(&kind, &flags.mount, config, options::options(&flags.options, flags.version));
    body["local"] = flags.local.into();
    body["seal_wrap"] = flags.seal_wrap.into();
    body["external_entropy_access"] = flags.external_entropy_access.into();
    body["config"]["force_no_cache"] = flags.force_no_cache.into();
    let session = invocation.session()?;
    let response =
        session.send("POST", &format!("sys/mounts/{path}"), Some(&body)).context("Error enabling")?;
    if let Some(secret) = response {
        secret.print_warnings(invocation.ui);
    }
    invocation.ui.output(&format!("Success! Enabled the {kind} secrets engine at: {path}/"));
    Ok(())
}
