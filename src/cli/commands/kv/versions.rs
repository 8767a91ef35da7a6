//! `kv undelete` and `kv destroy`.

use serde_json::json;

use super::mount::SecretLocation;
use crate::cli::{Invocation, Outcome};

pub fn undelete(invocation: &mut Invocation<'_, '_>) -> Outcome {
    change(invocation, "undelete", "Undelete")
}

pub fn destroy(invocation: &mut Invocation<'_, '_>) -> Outcome {
    change(invocation, "destroy", "Destroy")
}

fn change(invocation: &mut Invocation<'_, '_>, what: &str, title: &str) -> Outcome {
    invocation.expect_args(1)?;
    if invocation.flags.list("versions").is_empty() {
        let text =
            format!("No versions provided, use the \"-versions\" flag to specify the version to {what}.");
        return Err(invocation.fail(&text));
    }
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session)?;
    if !location.versioned {
        return Err(invocation.fail(&format!("{title} not supported on KV Version 1")));
    }
    let path = location.path(what);
    let body = json!({"versions": invocation.flags.list("versions")});
    super::write(invocation, &session, &path, &body)
}
