//! `kv get`.

use serde_json::{Map, Value};

use super::{super::logical::no_value, mount::SecretLocation, put::print_path};
use crate::cli::{Context, Envelope, Error, FIELD, Format, Invocation, Outcome, flags, output};

flags! {
    /// Flags of `kv get`.
    pub struct GetFlags {
        field: Option<String> => FIELD,
        mount: Option<String> => super::MOUNT,
        version: Option<i64> => "Number of the version.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &GetFlags) -> Outcome {
    invocation.expect_args(1)?;
    let session = invocation.session()?;
    let location = SecretLocation::resolve(invocation, &session, flags.mount.as_deref())?;
    let path = location.path("data");
    let version = flags.version.filter(|version| *version > 0 && location.versioned);
    let version = version.map(|version| version.to_string());
    let query: Vec<_> = version.iter().map(|version| ("version", version.as_str())).collect();
    let response = session.read(&path, &query).context(&format!("Error reading {path}"))?;
    let Some(secret) = response else { return Err(no_value(&path)) };
    if let Some(field) = flags.field.as_deref() {
        return print_field(invocation, &secret, field, location.versioned, &path);
    }
    if invocation.format != Format::Table || secret.is_wrapped() {
        return invocation.print(secret);
    }
    secret.print_warnings(invocation.ui);
    print_table(invocation, secret.data.unwrap_or_default(), location.versioned, &path);
    Ok(())
}

fn print_field(
    invocation: &mut Invocation<'_, '_>,
    secret: &Envelope,
    field: &str,
    versioned: bool,
    path: &str,
) -> Outcome {
    let (ui, format) = invocation.printer();
    if !versioned {
        return output::print_field(ui, format, field, secret.field(field).as_ref());
    }
    let Some(Value::Object(data)) = secret.data.as_ref().and_then(|data| data.get("data")) else {
        return Err(Error::new(format!("No data found at {path}")).with_code(2));
    };
    // The field "data" is the whole secret, unless the secret has a key with this name.
    let whole = Value::Object(data.clone());
    let value = data.get(field).or_else(|| (field == "data").then_some(&whole));
    output::print_field(ui, format, field, value)
}

fn print_table(
    invocation: &mut Invocation<'_, '_>,
    mut data: Map<String, Value>,
    versioned: bool,
    path: &str,
) {
    if versioned {
        print_path(invocation, path, "Secret Path");
    }
    let mut shown = Some(data.clone());
    if versioned {
        if let Some(Value::Object(metadata)) = data.remove("metadata") {
            invocation.ui.output(&output::section("Metadata", &metadata));
            invocation.ui.output(&output::map_table(&metadata));
            invocation.ui.output("");
        }
        shown = match data.remove("data") {
            Some(Value::Object(data)) => Some(data),
            // The version was deleted or destroyed.
            _ => None,
        };
    }
    if let Some(data) = shown {
        invocation.ui.output(&output::section("Data", &data));
        let table = output::map_table(&data);
        if !table.is_empty() {
            invocation.ui.output(&table);
        }
    }
}
