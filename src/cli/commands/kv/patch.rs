//! `kv patch`.

use serde_json::{Map, Value, json};

use super::{
    super::logical::{no_value, print_or_field},
    mount::SecretLocation,
    put::print_written_version,
};
use crate::cli::{Format, Invocation, Outcome, RequestError, Secret, Session, data};

/// How `kv patch` applies the change.
enum Method {
    /// The server applies a JSON merge patch.
    Patch,
    /// As `Patch`, but `ReadWrite` if the policy does not allow HTTP PATCH.
    PatchElseReadWrite,
    /// The command reads, changes and writes the secret. The write checks the version.
    ReadWrite,
}

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let removed: Vec<String> = invocation.flags.list("remove-data").into_iter().map(str::to_owned).collect();
    match invocation.args.len() {
        0 => return Err(invocation.fail("Not enough arguments (expected >1, got 0)")),
        1 if removed.is_empty() => return Err(invocation.fail("Must supply data")),
        _ => {}
    }
    let mut change = data::parse(&invocation.args[1..], invocation.ui)
        .map_err(|why| invocation.fail(&format!("Failed to parse K=V data: {why}")))?;
    // In a JSON merge patch, null removes a field.
    change.extend(removed.into_iter().map(|key| (key, Value::Null)));
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session)?;
    if !location.versioned {
        invocation.ui.error("KV engine mount must be version 2 for patch support");
        return Err(2);
    }
    let path = location.path("data");
    let method = method(invocation)?;
    let response = match method {
        Method::ReadWrite => read_and_write(invocation, &session, &path, change)?,
        Method::Patch | Method::PatchElseReadWrite => patch(invocation, &session, &path, change, &method)?,
    };
    let Some(secret) = response else {
        return Ok(invocation.success(&format!("Success! Data written to: {path}")));
    };
    let as_table =
        invocation.format == Format::Table && !secret.is_wrapped() && !invocation.flags.has("field");
    if !as_table {
        return Ok(print_or_field(invocation, secret));
    }
    Ok(print_written_version(invocation, secret, &path))
}

fn method(invocation: &mut Invocation<'_, '_>) -> Result<Method, i32> {
    match invocation.flags.text("method").unwrap_or_default() {
        "" => Ok(Method::PatchElseReadWrite),
        "patch" => Ok(Method::Patch),
        "rw" => Ok(Method::ReadWrite),
        other => {
            let text = format!("Unsupported method provided to -method flag: {other}");
            invocation.ui.error(&text);
            Err(2)
        }
    }
}

fn patch(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    path: &str,
    change: Map<String, Value>,
    method: &Method,
) -> Result<Option<Secret>, i32> {
    let options = match invocation.flags.int("cas") {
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
        let response = read_and_write(invocation, session, path, change)?;
        let text = format!(
            "Data was written to {path} but we recommend that you add the \"patch\" capability to your ACL policy \
             in order to use HTTP PATCH in the future."
        );
        invocation.ui.warn(&text);
        return Ok(response);
    }
    Err(refused(invocation, path, &error))
}

fn refused(invocation: &mut Invocation<'_, '_>, path: &str, error: &RequestError) -> i32 {
    match error.status() {
        Some(404) => no_value(invocation, path),
        _ => invocation.report_api_error(&format!("Error writing data to {path}"), error),
    }
}

/// Reads, changes and writes the secret.
/// The write fails if the secret has a newer version in the meantime.
fn read_and_write(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    path: &str,
    change: Map<String, Value>,
) -> Result<Option<Secret>, i32> {
    let current = CurrentVersion::read(invocation, session, path, "patch")?;
    let mut data = current.data;
    for (key, value) in change {
        match value {
            Value::Null => drop(data.remove(&key)),
            value => drop(data.insert(key, value)),
        }
    }
    let body = json!({"data": data, "options": {"cas": current.version}});
    session.send("PUT", path, Some(&body)).map_err(|error| refused(invocation, path, &error))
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
    ///
    /// # Errors
    /// The exit code of the command, after printing the message.
    pub fn read(
        invocation: &mut Invocation<'_, '_>,
        session: &Session,
        path: &str,
        command: &str,
    ) -> Result<CurrentVersion, i32> {
        let (version, data) = CurrentVersion::read_allowing_deleted(invocation, session, path, command)?;
        let Some(data) = data else {
            let text = format!("No data found at {path}; {command} only works on existing data");
            invocation.ui.error(&text);
            return Err(2);
        };
        Ok(CurrentVersion { version, data })
    }

    /// Returns the current version number and its data, which is `None` if it was deleted.
    ///
    /// # Errors
    /// As [`CurrentVersion::read`].
    pub fn read_allowing_deleted(
        invocation: &mut Invocation<'_, '_>,
        session: &Session,
        path: &str,
        command: &str,
    ) -> Result<(Value, Option<Map<String, Value>>), i32> {
        let response = session.preread(path, &[]);
        let response = response.map_err(|error| {
            invocation.report_api_error(&format!("Error doing pre-read at {path}"), &error)
        })?;
        let Some(mut fields) = response.and_then(|secret| secret.data) else {
            return Err(no_value(invocation, path));
        };
        let version = fields.get("metadata").and_then(|metadata| metadata.get("version")).cloned();
        let Some(version) = version else {
            let text = format!("No metadata found at {path}; {command} only works on existing data");
            invocation.ui.error(&text);
            return Err(2);
        };
        let data = match fields.remove("data") {
            Some(Value::Object(data)) => Some(data),
            _ => None,
        };
        Ok((version, data))
    }
}
