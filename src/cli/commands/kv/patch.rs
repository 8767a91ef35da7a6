//! `kv patch`.

use serde_json::{Map, Value, json};

use super::{
    super::logical::{no_value, print_or_field},
    mount::SecretLocation,
    put::print_written_version,
};
use crate::cli::{
    Context, Envelope, Error, FIELD, Format, Invocation, Outcome, RequestError, Session, flags,
};

/// How `kv patch` applies the change.
enum Method {
    /// The server applies a JSON merge patch.
    Patch,
    /// As `Patch`, but `ReadWrite` if the policy does not allow HTTP PATCH.
    PatchElseReadWrite,
    /// The command reads, changes and writes the secret. The write checks the version.
    ReadWrite,
}

flags! {
    /// Flags of `kv patch`.
    pub struct PatchFlags {
        field: Option<String> => FIELD,
        mount: Option<String> => super::MOUNT,
        cas: Option<i64> => "Write only if this is the current version.",
        method: String =>
            "\"patch\" lets the server change the secret, \"rw\" reads and writes it. The default is patch, \
             or rw if the policy does not allow patch.",
        remove_data: Vec<String> => "Field to remove; can be given more than once.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &PatchFlags) -> Outcome {
    match invocation.args.len() {
        0 => return Err(Error::new("Not enough arguments (expected >1, got 0)")),
        1 if flags.remove_data.is_empty() => return Err(Error::new("Must supply data")),
        _ => {}
    }
    let mut change = invocation.pairs()?;
    // In a JSON merge patch, null removes a field.
    change.extend(flags.remove_data.iter().map(|key| (key.clone(), Value::Null)));
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session, flags.mount.as_deref())?;
    if !location.versioned {
        return Err(Error::new("KV engine mount must be version 2 for patch support").with_code(2));
    }
    let path = location.path("data");
    let method = method(&flags.method)?;
    let response = match method {
        Method::ReadWrite => read_and_write(&session, &path, change)?,
        Method::Patch | Method::PatchElseReadWrite => {
            patch(invocation, flags, &session, &path, change, &method)?
        }
    };
    let Some(secret) = response else {
        return invocation.success(&format!("Success! Data written to: {path}"));
    };
    let as_table = invocation.format == Format::Table && !secret.is_wrapped() && flags.field.is_none();
    if !as_table {
        return print_or_field(invocation, secret, flags.field.as_deref());
    }
    print_written_version(invocation, secret, &path)
}

fn method(name: &str) -> Outcome<Method> {
    match name {
        "" => Ok(Method::PatchElseReadWrite),
        "patch" => Ok(Method::Patch),
        "rw" => Ok(Method::ReadWrite),
        other => {
            Err(Error::new(format!("Unsupported method provided to -method flag: {other}")).with_code(2))
        }
    }
}

fn patch(
    invocation: &mut Invocation<'_, '_>,
    flags: &PatchFlags,
    session: &Session,
    path: &str,
    change: Map<String, Value>,
    method: &Method,
) -> Outcome<Option<Envelope>> {
    let options = match flags.cas {
        Some(version) if version > 0 => json!({"cas": version}),
        _ => json!({}),
    };
    let body = json!({"data": change, "options": options});
    let error = match session.merge_patch(path, &body) {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    let may_write_instead =
        matches!(method, Method::PatchElseReadWrite) && matches!(error.status(), Some(403 | 405));
    if may_write_instead {
        let response = read_and_write(session, path, change)?;
        let text = format!(
            "Data was written to {path} but we recommend that you add the \"patch\" capability to your ACL policy \
             in order to use HTTP PATCH in the future."
        );
        invocation.ui.warn(&text);
        return Ok(response);
    }
    Err(refused(path, &error))
}

fn refused(path: &str, error: &RequestError) -> Error {
    match error.status() {
        Some(404) => no_value(path),
        _ => Error::api(&format!("Error writing data to {path}"), error),
    }
}

/// Reads, changes and writes the secret.
/// The write fails if the secret has a newer version in the meantime.
fn read_and_write(session: &Session, path: &str, change: Map<String, Value>) -> Outcome<Option<Envelope>> {
    let current = CurrentVersion::read(session, path, "patch")?;
    let mut data = current.data;
    for (key, value) in change {
        match value {
            Value::Null => drop(data.remove(&key)),
            value => drop(data.insert(key, value)),
        }
    }
    let body = json!({"data": data, "options": {"cas": current.version}});
    session.send("PUT", path, Some(&body)).map_err(|error| refused(path, &error))
}

/// The newest version of a KV version 2 secret.
pub struct CurrentVersion {
    /// Number of the version, as the server sent it.
    pub version: Value,
    /// Data of the version.
    pub data: Map<String, Value>,
}

impl CurrentVersion {
    /// Reads the newest version, even with `-output-curl-string` or `-output-policy`.
    /// `command` is its name in error messages.
    pub fn read(session: &Session, path: &str, command: &str) -> Outcome<CurrentVersion> {
        let (version, data) = CurrentVersion::read_allowing_deleted(session, path, command)?;
        let Some(data) = data else {
            let text = format!("No data found at {path}; {command} only works on existing data");
            return Err(Error::new(text).with_code(2));
        };
        Ok(CurrentVersion { version, data })
    }

    /// Returns the current version number and its data, which is `None` if it was deleted.
    ///
    /// # Errors
    /// As [`CurrentVersion::read`].
    pub fn read_allowing_deleted(
        session: &Session,
        path: &str,
        command: &str,
    ) -> Outcome<(Value, Option<Map<String, Value>>)> {
        let response = session.preread(path, &[]).context(&format!("Error doing pre-read at {path}"))?;
        let Some(mut fields) = response.and_then(|secret| secret.data) else {
            return Err(no_value(path));
        };
        let version = fields.get("metadata").and_then(|metadata| metadata.get("version")).cloned();
        let Some(version) = version else {
            let text = format!("No metadata found at {path}; {command} only works on existing data");
            return Err(Error::new(text).with_code(2));
        };
        let data = match fields.remove("data") {
            Some(Value::Object(data)) => Some(data),
            _ => None,
        };
        Ok((version, data))
    }
}
