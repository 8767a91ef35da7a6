//! `kv rollback`.

use serde_json::{Value, json};

use super::{super::logical::no_value, mount::SecretLocation, patch::CurrentVersion};
use crate::cli::{Context, Error, Invocation, Outcome, flags};

flags! {
    /// Flags of `kv rollback`.
    pub struct RollbackFlags {
        mount: Option<String> => super::MOUNT,
        version: Option<i64> => "Number of the earlier version.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &RollbackFlags) -> Outcome {
    invocation.expect_args(1)?;
    let version = match flags.version {
        None => return Err(Error::new("Version flag must be specified")),
        Some(version) if version < 1 => {
            return Err(Error::new(format!("Invalid value {version:?} for the version flag")));
        }
        Some(version) => version.to_string(),
    };
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session, flags.mount.as_deref())?;
    if !location.versioned {
        return Err(Error::new("KV engine mount must be version 2 for rollback support").with_code(2));
    }
    let path = location.path("data");
    // The newest version may be deleted. A rollback restores the secret.
    let (newest, _) = CurrentVersion::read_allowing_deleted(&session, &path, "rollback")?;
    let response = session
        .preread(&path, &[("version", &version)])
        .context(&format!("Error doing pre-read at {path}"))?;
    let Some(mut fields) = response.and_then(|secret| secret.data) else {
        return Err(no_value(&path));
    };
    let data = match fields.remove("data") {
        Some(Value::Object(data)) => data,
        _ => {
            let text = format!("No data found at {path}; rollback only works on existing data");
            return Err(Error::new(text).with_code(2));
        }
    };
    let body = json!({"data": data, "options": {"cas": newest}});
    super::write(invocation, &session, &path, &body)
}
