//! `kv metadata get`, `put`, `patch` and `delete`.

use serde_json::{Map, Value};

use super::{
    super::logical::{no_value, print_or_field},
    mount::SecretLocation,
    put::print_path,
};
use crate::cli::{Format, Invocation, Outcome, RequestError, Secret, Session, output};

fn open(invocation: &mut Invocation<'_, '_>) -> Result<(Session, String), i32> {
    invocation.expect_args(1)?;
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session)?;
    if !location.versioned {
        return Err(invocation.fail("Metadata not supported on KV Version 1"));
    }
    Ok((session, location.path("metadata")))
}

pub fn get(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let (session, path) = open(invocation)?;
    let response = session.read(&path, &[]);
    let response =
        response.map_err(|error| invocation.report_api_error(&format!("Error reading {path}"), &error))?;
    let Some(secret) = response else { return Err(no_value(invocation, &path)) };
    let as_table =
        invocation.format == Format::Table && !secret.is_wrapped() && !invocation.flags.has("field");
    if !as_table {
        return Ok(print_or_field(invocation, secret));
    }
    secret.print_warnings(invocation.ui);
    print_table(invocation, secret.data.unwrap_or_default(), &path);
    Ok(0)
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

pub fn put(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let (session, path) = open(invocation)?;
    let mut body = limits(invocation);
    let custom_metadata: Map<String, Value> = custom_metadata(invocation).collect();
    if !custom_metadata.is_empty() {
        body.insert("custom_metadata".to_owned(), custom_metadata.into());
    }
    let response = session.send("PUT", &path, Some(&Value::Object(body)));
    written(invocation, response, &path)
}

pub fn patch(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let (session, path) = open(invocation)?;
    let mut body = limits(invocation);
    let removed = invocation.flags.list("remove-custom-metadata");
    // In a JSON merge patch, null removes a field.
    let removed = removed.into_iter().map(|key| (key.to_owned(), Value::Null));
    let custom_metadata: Map<String, Value> = custom_metadata(invocation).chain(removed).collect();
    body.insert("custom_metadata".to_owned(), custom_metadata.into());
    let response = session.merge_patch(&path, &Value::Object(body));
    written(invocation, response, &path)
}

/// Returns the limits among the flags, such as `-max-versions`.
fn limits(invocation: &Invocation<'_, '_>) -> Map<String, Value> {
    let flags = &invocation.flags;
    let mut body = Map::new();
    if let Some(versions) = flags.int("max-versions").filter(|versions| *versions >= 0) {
        body.insert("max_versions".to_owned(), versions.into());
    }
    if flags.has("cas-required") {
        body.insert("cas_required".to_owned(), flags.bool("cas-required").into());
    }
    if let Some(life) = flags.go_duration("delete-version-after").filter(|life| life.0 >= 0) {
        body.insert("delete_version_after".to_owned(), life.to_string().into());
    }
    body
}

fn custom_metadata(invocation: &Invocation<'_, '_>) -> impl Iterator<Item = (String, Value)> {
    let pairs = invocation.flags.pairs("custom-metadata").into_iter();
    pairs.map(|(key, value)| (key.to_owned(), value.into()))
}

fn written(
    invocation: &mut Invocation<'_, '_>,
    response: Result<Option<Secret>, RequestError>,
    path: &str,
) -> Outcome {
    let response = response
        .map_err(|error| invocation.report_api_error(&format!("Error writing data to {path}"), &error))?;
    match response {
        None => Ok(invocation.success(&format!("Success! Data written to: {path}"))),
        Some(secret) if secret.data.is_none() && !secret.is_wrapped() => {
            secret.print_warnings(invocation.ui);
            Ok(invocation.success(&format!("Success! Data written to: {path}")))
        }
        Some(secret) => Ok(invocation.print(secret)),
    }
}

pub fn delete(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let (session, path) = open(invocation)?;
    let response = session.delete(&path, &[]);
    let response =
        response.map_err(|error| invocation.report_api_error(&format!("Error deleting {path}"), &error))?;
    Ok(invocation.print_or_success(response, &format!("Success! Data deleted (if it existed) at: {path}")))
}
