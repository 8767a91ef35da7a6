//! `kv rollback`.

use serde_json::{Value, json};

use super::{super::logical::no_value, mount::SecretLocation, patch::CurrentVersion};
use crate::cli::{Invocation, Outcome};

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let version = match invocation.flags.int("version") {
        None => return Err(invocation.fail("Version flag must be specified")),
        Some(version) if version < 1 => {
            return Err(invocation.fail(&format!("Invalid value {version:?} for the version flag")));
        }
        Some(version) => version.to_string(),
    };
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session)?;
    if !location.versioned {
        invocation.ui.error("KV engine mount must be version 2 for rollback support");
        return Err(2);
    }
    let path = location.path("data");
    // The newest version may be deleted. A rollback restores the secret.
    let (newest, _) = CurrentVersion::read_allowing_deleted(invocation, &session, &path, "rollback")?;
    let response = session.preread(&path, &[("version", &version)]);
    let response = response
        .map_err(|error| invocation.report_api_error(&format!("Error doing pre-read at {path}"), &error))?;
    let Some(mut fields) = response.and_then(|secret| secret.data) else {
        return Err(no_value(invocation, &path));
    };
    let data = match fields.remove("data") {
        Some(Value::Object(data)) => data,
        _ => {
            let text = format!("No data found at {path}; rollback only works on existing data");
            invocation.ui.error(&text);
            return Err(2);
        }
    };
    let body = json!({"data": data, "options": {"cas": newest}});
    super::write(invocation, &session, &path, &body)
}
