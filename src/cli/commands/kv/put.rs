//! `kv put`.

use serde_json::{Map, Value, json};

use super::{super::logical::print_or_field, mount::SecretLocation};
use crate::cli::{Context, Envelope, Error, FIELD, Format, Invocation, Outcome, flags, output};

flags! {
    /// Flags of `kv put`.
    pub struct PutFlags {
        field: Option<String> => FIELD,
        mount: Option<String> => super::MOUNT,
        cas: Option<i64> => "Write only if this is the current version; 0 writes only a new secret.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &PutFlags) -> Outcome {
    match invocation.args.len() {
        0 => return Err(Error::new("Not enough arguments (expected >1, got 0)")),
        1 => return Err(Error::new("Must supply data")),
        _ => {}
    }
    let data = invocation.pairs()?;
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session, flags.mount.as_deref())?;
    let path = location.path("data");
    let body = body(data, location.versioned, flags.cas);
    let response =
        session.send("PUT", &path, Some(&body)).context(&format!("Error writing data to {path}"))?;
    let Some(secret) = response else {
        return invocation.success(&format!("Success! Data written to: {path}"));
    };
    let as_table = invocation.format == Format::Table && !secret.is_wrapped() && flags.field.is_none();
    if !as_table || !location.versioned {
        return print_or_field(invocation, secret, flags.field.as_deref());
    }
    print_written_version(invocation, secret, &path)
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

/// Prints path and metadata of the version that a command has written.
pub fn print_written_version(invocation: &mut Invocation<'_, '_>, secret: Envelope, path: &str) -> Outcome {
    secret.print_warnings(invocation.ui);
    let metadata = secret.data.unwrap_or_default();
    print_path(invocation, path, "Secret Path");
    invocation.ui.output(&output::section("Metadata", &metadata));
    invocation.ui.output(&output::map_table(&metadata));
    Ok(())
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
