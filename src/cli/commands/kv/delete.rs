//! `kv delete`.

use serde_json::json;

use super::{super::logical::print_deleted, mount::SecretLocation};
use crate::cli::{Invocation, Outcome};

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session)?;
    let path = location.path("data");
    let versions = json!({"versions": invocation.flags.list("versions")});
    let response = if location.versioned && invocation.flags.has("versions") {
        session.send("PUT", &location.path("delete"), Some(&versions))
    } else {
        session.delete(&path, &[])
    };
    let response =
        response.map_err(|error| invocation.report_api_error(&format!("Error deleting {path}"), &error))?;
    Ok(print_deleted(invocation, response, &path))
}
