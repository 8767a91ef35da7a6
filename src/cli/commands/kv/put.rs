//! `kv put`.

use serde_json::{Map, Value, json};

use super::{super::logical::print_or_field, mount::SecretLocation};
use crate::cli::{Format, Invocation, Outcome, Secret, data, output};

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    match invocation.args.len() {
        0 => return Err(invocation.fail("Not enough arguments (expected >1, got 0)")),
        1 => return Err(invocation.fail("Must supply data")),
        _ => {}
    }
    let data = data::parse(&invocation.args[1..], invocation.ui)
        .map_err(|why| invocation.fail(&format!("Failed to parse K=V data: {why}")))?;
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session)?;
    let path = location.path("data");
    let body = body(data, location.versioned, invocation.flags.int("cas"));
    let response = session.send("PUT", &path, Some(&body));
    let response = response
        .map_err(|error| invocation.report_api_error(&format!("Error writing data to {path}"), &error))?;
    let Some(secret) = response else {
        return Ok(invocation.success(&format!("Success! Data written to: {path}")));
    };
    let as_table =
        invocation.format == Format::Table && !secret.is_wrapped() && !invocation.flags.has("field");
    if !as_table || !location.versioned {
        return Ok(print_or_field(invocation, secret));
    }
    Ok(print_written_version(invocation, secret, &path))
}

fn body(data: Map<String, Value>, versioned: bool, cas: Option<i64>) -> Value {
    if !versioned {
        return Value::Object(data);
    }
    let options = match cas {
        Some(version) if version >= 0 => json!({"cas": version}),
        _ => json!({}),
    };
    json!({"data": data, "options": options})
}

/// Prints path and metadata of the version that a command has written. Returns the exit code.
pub fn print_written_version(invocation: &mut Invocation<'_, '_>, secret: Secret, path: &str) -> i32 {
    secret.print_warnings(invocation.ui);
    let metadata = secret.data.unwrap_or_default();
    print_path(invocation, path, "Secret Path");
    invocation.ui.output(&output::section("Metadata", &metadata));
    invocation.ui.output(&output::map_table(&metadata));
    0
}

/// Prints the path of a secret below a `title` such as "Secret Path".
pub fn print_path(invocation: &mut Invocation<'_, '_>, path: &str, title: &str) {
    invocation.ui.output(&output::title(title, path.chars().count()));
    invocation.ui.output(path);
    invocation.ui.output("");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cas_is_sent_to_kv_version_2_only() {
        let data = || Map::from_iter([("a".to_owned(), Value::from("1"))]);
        assert_eq!(body(data(), false, Some(1)), json!({"a": "1"}));
        assert_eq!(body(data(), true, None), json!({"data": {"a": "1"}, "options": {}}));
        assert_eq!(body(data(), true, Some(0)), json!({"data": {"a": "1"}, "options": {"cas": 0}}));
    }
}
