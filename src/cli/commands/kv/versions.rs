//! `kv undelete` and `kv destroy`.

use serde_json::json;

use super::mount::SecretLocation;
use crate::cli::{CommaList, Error, Invocation, Outcome, flags};

flags! {
    /// Flags of `kv undelete` and `kv destroy`.
    pub struct VersionsFlags {
        mount: Option<String> => super::MOUNT,
        versions: CommaList => super::VERSIONS,
    }
}

pub fn undelete(invocation: &mut Invocation<'_, '_>, flags: &VersionsFlags) -> Outcome {
    change(invocation, flags, "undelete", "Undelete")
}

pub fn destroy(invocation: &mut Invocation<'_, '_>, flags: &VersionsFlags) -> Outcome {
    change(invocation, flags, "destroy", "Destroy")
}

fn change(invocation: &mut Invocation<'_, '_>, flags: &VersionsFlags, what: &str, title: &str) -> Outcome {
    invocation.expect_args(1)?;
    if flags.versions.0.is_empty() {
        let text =
            format!("No versions provided, use the \"-versions\" flag to specify the version to {what}.");
        return Err(Error::new(text));
    }
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session, flags.mount.as_deref())?;
    if !location.versioned {
        return Err(Error::new(format!("{title} not supported on KV Version 1")));
    }
    let path = location.path(what);
    let body = json!({"versions": flags.versions});
    super::write(invocation, &session, &path, &body)
}
