//! `read`, `write`, `patch`, `list` and `delete` for any API path.

use serde_json::Value;

use crate::cli::{
    Command, Context, Document, Envelope, Error, FIELD, FieldFlags, Format, Invocation, Outcome, Session,
    WithFlags, exit, flags, output,
};

/// Definitions of `read`, `write`, `patch`, `list` and `delete`.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "read",
        synopsis: "Reads data",
        arguments: "[options] PATH [K=V...]",
        about: "Reads data from a path. Key-value pairs become query parameters:\n\n    \
                $ {program} read secret/data/app version=2",
        takes_pairs: true,
        run: Some(&WithFlags(read)),
        ..Command::DEFAULT
    },
    Command {
        name: "write",
        synopsis: "Writes data",
        arguments: "[options] PATH [DATA K=V...]",
        about: "Writes data to a path. The value @FILE is read from a file and the value - from stdin. The \
                argument @FILE or - without a key is a JSON object:\n\n    $ {program} write kv1/app user=u \
                password=@password.txt",
        takes_pairs: true,
        run: Some(&WithFlags(write)),
        ..Command::DEFAULT
    },
    Command {
        name: "patch",
        synopsis: "Changes data",
        arguments: "[options] PATH [DATA K=V...]",
        about: "Changes fields of the data at a path with a JSON merge patch. Fields that are null are \
                removed, and fields that are not given are kept.\n\n    $ {program} patch kv1/app \
                @change.json",
        takes_pairs: true,
        run: Some(&WithFlags(patch)),
        ..Command::DEFAULT
    },
    Command {
        name: "list",
        synopsis: "Lists data",
        arguments: "[options] PATH",
        about: "Lists the keys under a path. A key that ends with a slash is a folder.",
        run: Some(&WithFlags(list)),
        ..Command::DEFAULT
    },
    Command {
        name: "delete",
        synopsis: "Deletes data",
        arguments: "[options] PATH [K=V...]",
        about: "Deletes the data at a path. Key-value pairs become query parameters.",
        takes_pairs: true,
        run: Some(&WithFlags(delete)),
        ..Command::DEFAULT
    },
];

/// Help text of `-after`.
pub const AFTER: &str = "List only the keys that sort after this one.";
/// Help text of `-limit`.
pub const LIMIT: &str = "Maximum number of keys to list.";

/// Lists the keys at an API path that the flags `-after` and `-limit` select.
pub fn list_page(
    session: &Session,
    path: &str,
    after: Option<&str>,
    limit: Option<i64>,
) -> Outcome<Option<Envelope>> {
    let limit = limit.map(|limit| limit.to_string());
    let mut query = vec![("list", "true")];
    query.extend(after.map(|after| ("after", after)));
    query.extend(limit.as_deref().map(|limit| ("limit", limit)));
    session.read(path, &query).context(&format!("Error listing {path}"))
}

/// Removes surrounding spaces and slashes from the path of a mount, policy or audit device.
pub fn trim_path(path: &str) -> &str {
    path.trim().trim_matches('/')
}

/// Removes superfluous slashes from the path of a secret. A space at the end is part of the name.
pub fn secret_path(path: &str) -> String {
    path.trim_start().split('/').filter(|segment| !segment.is_empty()).collect::<Vec<_>>().join("/")
}

/// Returns the first argument as a path, and the key-value pairs after it.
fn path_and_pairs(invocation: &mut Invocation<'_, '_>) -> Outcome<(String, serde_json::Map<String, Value>)> {
    let Some(path) = invocation.args.first().map(|path| secret_path(path)) else {
        return Err(Error::new("Not enough arguments (expected 1, got 0)"));
    };
    Ok((path, invocation.pairs()?))
}

/// Converts key-value pairs to query parameters. A list becomes a repeated parameter.
fn query(pairs: &serde_json::Map<String, Value>) -> Vec<(String, String)> {
    let mut query = Vec::new();
    for (name, value) in pairs {
        match value {
            Value::Array(values) => {
                query.extend(values.iter().map(|value| (name.clone(), output::format_go(value))))
            }
            value => query.push((name.clone(), output::format_go(value))),
        }
    }
    query
}

fn read(invocation: &mut Invocation<'_, '_>, flags: &FieldFlags) -> Outcome {
    let (path, pairs) = path_and_pairs(invocation)?;
    let query = query(&pairs);
    let query: Vec<_> = query.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let session = invocation.session()?;
    if invocation.format == Format::Raw {
        let response = session.call("GET", &path, &query, None).context(&format!("Error reading: {path}"))?;
        invocation.ui.output_bytes(&response.body);
        if !response.body.ends_with(b"\n") {
            invocation.ui.output_bytes(b"\n");
        }
        return Ok(());
    }
    let response = session.read(&path, &query).context(&format!("Error reading {path}"))?;
    let Some(secret) = response else { return Err(no_value(&path)) };
    print_or_field(invocation, secret, flags.field.as_deref())
}

/// Returns the error for a path that has no value.
pub fn no_value(path: &str) -> Error {
    Error::new(format!("No value found at {path}")).with_code(2)
}

flags! {
    struct WriteFlags {
        field: Option<String> => FIELD,
        force: bool => "Write without data.",
        f: bool => "Short for -force.",
    }
}

fn write(invocation: &mut Invocation<'_, '_>, flags: &WriteFlags) -> Outcome {
    let force = flags.force || flags.f;
    if invocation.args.len() == 1 && !force {
        return Err(Error::new("Must supply data or use -force"));
    }
    let (path, pairs) = path_and_pairs(invocation)?;
    let body = if invocation.args.len() == 1 { Value::Null } else { Value::Object(pairs) };
    let session = invocation.session()?;
    let response =
        session.send("PUT", &path, Some(&body)).context(&format!("Error writing data to {path}"))?;
    let Some(secret) = response else {
        if flags.field.is_some() {
            return Ok(());
        }
        return invocation.success(&format!("Success! Data written to: {path}"));
    };
    let secret = super::login::complete_mfa(invocation, &session, secret, flags.field.is_some())?;
    print_or_field(invocation, secret, flags.field.as_deref())
}

flags! {
    struct PatchFlags {
        field: Option<String> => FIELD,
        force: bool => "Send a patch without data.",
        f: bool => "Short for -force.",
    }
}

fn patch(invocation: &mut Invocation<'_, '_>, flags: &PatchFlags) -> Outcome {
    let force = flags.force || flags.f;
    if invocation.args.len() == 1 && !force {
        return Err(Error::new("Must supply data or use -force"));
    }
    let (path, pairs) = path_and_pairs(invocation)?;
    let session = invocation.session()?;
    let response = session
        .merge_patch(&path, &Value::Object(pairs))
        .context(&format!("Error writing data to {path}"))?;
    let Some(secret) = response else {
        return invocation.success(&format!("Success! Data written to: {path}"));
    };
    print_or_field(invocation, secret, flags.field.as_deref())
}

/// Prints a response, or only the field that `-field` names.
pub fn print_or_field(invocation: &mut Invocation<'_, '_>, secret: Envelope, field: Option<&str>) -> Outcome {
    let (ui, format) = invocation.printer();
    match field {
        Some(field) => output::print_field(ui, format, field, secret.field(field).as_ref()),
        None => secret.print(ui, format),
    }
}

flags! {
    struct ListFlags {
        after: Option<String> => AFTER,
        detailed: bool => "Also show the details of each key, if the server returns them.",
        limit: Option<i64> => LIMIT,
    }
}

fn list(invocation: &mut Invocation<'_, '_>, flags: &ListFlags) -> Outcome {
    invocation.expect_args(1)?;
    let path = secret_path(&invocation.args[0]);
    let session = invocation.session()?;
    let response = list_page(&session, &path, flags.after.as_deref(), flags.limit)?;
    let (ui, format) = invocation.printer();
    if flags.detailed
        && format == Format::Table
        && let Some(secret) = &response
        && let (Some(keys), Some(about)) = (secret.keys(), secret.key_info())
    {
        secret.print_warnings(ui);
        ui.output(&output::detailed_list(keys, about));
        return Ok(());
    }
    print_list(invocation, response, &path)
}

/// Prints the keys in the response to a list request.
pub fn print_list(invocation: &mut Invocation<'_, '_>, response: Option<Envelope>, path: &str) -> Outcome {
    let (ui, format) = invocation.printer();
    let response = match response {
        Some(secret) if secret.is_wrapped() => return secret.print(ui, format),
        response => response,
    };
    if let Some(keys) = response.as_ref().and_then(Envelope::keys) {
        let keys = Value::Array(keys.clone());
        if let Some(secret) = &response {
            secret.print_warnings(ui);
        }
        return output::print(ui, format, keys.into());
    }
    if format != Format::Table {
        let none: [(&str, Document); 0] = [];
        return output::print(ui, format, Document::object(none))
            .and(exit(2))
            .map_err(|error| error.with_code(2));
    }
    match response {
        None => Err(no_value(path)),
        Some(secret) if secret.data.is_none() => secret.print(ui, format),
        Some(_) => Err(Error::new(format!("No entries found at {path}")).with_code(2)),
    }
}

fn delete(invocation: &mut Invocation<'_, '_>, flags: &FieldFlags) -> Outcome {
    let (path, pairs) = path_and_pairs(invocation)?;
    let query = query(&pairs);
    let query: Vec<_> = query.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let session = invocation.session()?;
    let response = session.delete(&path, &query).context(&format!("Error deleting {path}"))?;
    print_deleted(invocation, response, &path, flags.field.as_deref())
}

/// Prints the response to a deletion, or a message if it is empty.
pub fn print_deleted(
    invocation: &mut Invocation<'_, '_>,
    response: Option<Envelope>,
    path: &str,
    field: Option<&str>,
) -> Outcome {
    match response {
        Some(secret) => print_or_field(invocation, secret, field),
        None => invocation.success(&format!("Success! Data deleted (if it existed) at: {path}")),
    }
}
