//! `kv delete`.

use serde_json::json;

use super::{super::logical::print_deleted, mount::SecretLocation};
use crate::cli::{CommaList, Context, FIELD, Invocation, Outcome, flags};

flags! {
    /// Flags of `kv delete`.
    pub struct DeleteFlags {
        field: Option<String> => FIELD,
        mount: Option<String> => super::MOUNT,
        versions: Option<CommaList> => super::VERSIONS,
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &DeleteFlags) -> Outcome {
    invocation.expect_args(1)?;
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session, flags.mount.as_deref())?;
    let path = location.path("data");
    let versions = json!({"versions": flags.versions});
    let response = if location.versioned && flags.versions.is_some() {
        session.send("PUT", &location.path("delete"), Some(&versions))
    } else {
        session.delete(&path, &[])
    };
    let response = response.context(&format!("Error deleting {path}"))?;
    print_deleted(invocation, response, &path, flags.field.as_deref())
}
