//! `secrets restore` and `auth restore`.

use serde_json::{Value, json};

use super::super::logical::trim_path;
use crate::cli::{Context, Invocation, Outcome, flags};

flags! {
    /// Flags of `secrets restore` and `auth restore`.
    pub struct RestoreFlags {
        to: Option<String> => "Restore it at this path instead.",
    }
}

/// Runs `secrets restore`, which restores a disabled secrets engine.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &RestoreFlags) -> Outcome {
    restore(invocation, flags, "", "secrets engine")
}

/// Runs `auth restore`, which restores a disabled auth method.
pub fn run_auth(invocation: &mut Invocation<'_, '_>, flags: &RestoreFlags) -> Outcome {
    restore(invocation, flags, "auth/", "auth method")
}

fn restore(invocation: &mut Invocation<'_, '_>, flags: &RestoreFlags, area: &str, what: &str) -> Outcome {
    invocation.expect_args(1)?;
    let which = trim_path(&invocation.args[0]).to_owned();
    let is_id = which.len() == 36 && which.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    let mount = if is_id { which.clone() } else { format!("{area}{which}") };
    let to = flags.to.as_deref().map(|to| format!("{area}{}", trim_path(to)));
    let session = invocation.session()?;
    let body = json!({ "mount": mount, "to": to });
    let response = session
        .send("POST", "sys/removed-mounts/restore", Some(&body))
        .context(&format!("Error restoring {which}/"))?;
    response.iter().for_each(|secret| secret.print_warnings(invocation.ui));
    let path = response.and_then(|secret| secret.data).and_then(|mut data| data.remove("path"));
    let path = path.as_ref().and_then(Value::as_str).unwrap_or_default();
    let path = path.strip_prefix(area).unwrap_or(path);
    invocation.ui.output(&format!("Success! Restored the {what} at: {path}"));
    Ok(())
}
