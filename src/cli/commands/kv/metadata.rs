//! `kv metadata get`, `put`, `patch` and `delete`.

use serde_json::{Map, Value, json};

use super::{
    super::logical::{no_value, print_or_field},
    mount::SecretLocation,
    put::print_path,
};
use crate::cli::{
    Context, Envelope, Error, FIELD, Format, GoDuration, Invocation, Outcome, RequestError, Session, data,
    flags, output,
};

fn open(invocation: &mut Invocation<'_, '_>, mount: Option<&str>) -> Outcome<(Session, String)> {
    invocation.expect_args(1)?;
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session, mount)?;
    if !location.versioned {
        return Err(Error::new("Metadata not supported on KV Version 1"));
    }
    Ok((session, location.path("metadata")))
}

flags! {
    /// Flags of `kv metadata get`.
    pub struct GetFlags {
        field: Option<String> => FIELD,
        mount: Option<String> => super::MOUNT,
    }
}

pub fn get(invocation: &mut Invocation<'_, '_>, flags: &GetFlags) -> Outcome {
    let (session, path) = open(invocation, flags.mount.as_deref())?;
    let response = session.read(&path, &[]).context(&format!("Error reading {path}"))?;
    let Some(secret) = response else { return Err(no_value(&path)) };
    let as_table = invocation.format == Format::Table && !secret.is_wrapped() && flags.field.is_none();
    if !as_table {
        return print_or_field(invocation, secret, flags.field.as_deref());
    }
    secret.print_warnings(invocation.ui);
    print_table(invocation, secret.data.unwrap_or_default(), &path);
    Ok(())
}

fn print_table(invocation: &mut Invocation<'_, '_>, mut metadata: Map<String, Value>, path: &str) {
    let versions = match metadata.remove("versions") {
        Some(Value::Object(versions)) => versions,
        _ => Map::new(),
    };
    print_path(invocation, path, "Metadata Path");
    invocation.ui.output(&output::section("Metadata", &metadata));
    invocation.ui.output(&output::map_table(&metadata));
    let mut versions: Vec<_> =
        versions.iter().filter_map(|(number, about)| Some((number, about.as_object()?))).collect();
    versions.sort_by_key(|(number, _)| number.parse::<u64>().unwrap_or(u64::MAX));
    for (number, about) in versions {
        // As in Vault, the authors of a version are shown as JSON.
        let mut about = about.clone();
        about
            .values_mut()
            .filter(|value| value.is_object())
            .for_each(|value| *value = value.to_string().into());
        invocation.ui.output("");
        invocation.ui.output(&output::section(&format!("Version {number}"), &about));
        invocation.ui.output(&output::map_table(&about));
    }
}

flags! {
    /// Flags of `kv metadata put`.
    pub struct PutFlags {
        mount: Option<String> => super::MOUNT,
        cas_required: Option<bool> => "Refuse writes without -cas.",
        max_versions: Option<i64> => "Number of versions to keep; 0 uses the setting of the engine.",
        delete_version_after: Option<GoDuration> =>
            "Time after which a version is deleted; 0s uses the setting of the engine.",
        custom_metadata: Vec<(String, String)> => "Custom metadata, key=value; can be given more than once.",
    }
}

pub fn put(invocation: &mut Invocation<'_, '_>, flags: &PutFlags) -> Outcome {
    let (session, path) = open(invocation, flags.mount.as_deref())?;
    let mut body = limits(flags);
    let custom_metadata = data::object(&flags.custom_metadata);
    if !custom_metadata.is_empty() {
        body.insert("custom_metadata".to_owned(), custom_metadata.into());
    }
    let response = session.send("PUT", &path, Some(&Value::Object(body)));
    written(invocation, response, &path)
}

flags! {
    /// Flags of `kv metadata patch`.
    pub struct PatchFlags {
        put: PutFlags,
        remove_custom_metadata: Vec<String> =>
            "Key of the custom metadata to remove; can be given more than once.",
    }
}

pub fn patch(invocation: &mut Invocation<'_, '_>, flags: &PatchFlags) -> Outcome {
    let (session, path) = open(invocation, flags.put.mount.as_deref())?;
    let mut body = limits(&flags.put);
    let mut custom_metadata = data::object(&flags.put.custom_metadata);
    // In a JSON merge patch, null removes a field.
    custom_metadata.extend(flags.remove_custom_metadata.iter().map(|key| (key.clone(), Value::Null)));
    body.insert("custom_metadata".to_owned(), custom_metadata.into());
    let response = session.merge_patch(&path, &Value::Object(body));
    written(invocation, response, &path)
}

/// Returns the limits among the flags, such as `-max-versions`.
fn limits(flags: &PutFlags) -> Map<String, Value> {
    data::given(json!({
        "max_versions": flags.max_versions.filter(|versions| *versions >= 0),
        "cas_required": flags.cas_required,
        "delete_version_after": flags.delete_version_after.filter(|life| life.0 >= 0),
    }))
}

fn written(
    invocation: &mut Invocation<'_, '_>,
    response: Result<Option<Envelope>, RequestError>,
    path: &str,
) -> Outcome {
    let response = response.context(&format!("Error writing data to {path}"))?;
    match response {
        None => invocation.success(&format!("Success! Data written to: {path}")),
        Some(secret) if secret.data.is_none() && !secret.is_wrapped() => {
            secret.print_warnings(invocation.ui);
            invocation.success(&format!("Success! Data written to: {path}"))
        }
        Some(secret) => invocation.print(secret),
    }
}

flags! {
    /// Flags of `kv metadata delete`.
    pub struct DeleteFlags {
        mount: Option<String> => super::MOUNT,
    }
}

pub fn delete(invocation: &mut Invocation<'_, '_>, flags: &DeleteFlags) -> Outcome {
    let (session, path) = open(invocation, flags.mount.as_deref())?;
    let response = session.delete(&path, &[]).context(&format!("Error deleting {path}"))?;
    invocation.print_or_success(response, &format!("Success! Data deleted (if it existed) at: {path}"))
}
