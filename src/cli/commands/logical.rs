//! `read`, `write`, `patch`, `list` and `delete` for any API path.

use serde_json::Value;

use crate::cli::{
    Command, Document, FIELD, Flag, Format, Invocation, Kind, Outcome, Secret, Session, data, output,
};

/// Definitions of `read`, `write`, `patch`, `list` and `delete`.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "read",
        synopsis: "Reads data",
        arguments: "[options] PATH [K=V...]",
        about: "Reads data from a path. Key-value pairs become query parameters:\n\n    \
                $ {program} read secret/data/app version=2",
        flags: &[FIELD],
        takes_pairs: true,
        run: Some(read),
        ..Command::DEFAULT
    },
    Command {
        name: "write",
        synopsis: "Writes data",
        arguments: "[options] PATH [DATA K=V...]",
        about: "Writes data to a path. The value @FILE is read from a file and the value - from stdin. The \
                argument @FILE or - without a key is a JSON object:\n\n    $ {program} write kv1/app user=u \
                password=@password.txt",
        flags: &[
            FIELD,
            Flag::new("force", Kind::Bool, "Write without data."),
            Flag::new("f", Kind::Bool, "Short for -force."),
        ],
        takes_pairs: true,
        run: Some(write),
        ..Command::DEFAULT
    },
    Command {
        name: "patch",
        synopsis: "Changes data",
        arguments: "[options] PATH [DATA K=V...]",
        about: "Changes fields of the data at a path with a JSON merge patch. Fields that are null are \
                removed, and fields that are not given are kept.\n\n    $ {program} patch kv1/app \
                @change.json",
        flags: &[
            FIELD,
            Flag::new("force", Kind::Bool, "Send a patch without data."),
            Flag::new("f", Kind::Bool, "Short for -force."),
        ],
        takes_pairs: true,
        run: Some(patch),
        ..Command::DEFAULT
    },
    Command {
        name: "list",
        synopsis: "Lists data",
        arguments: "[options] PATH",
        about: "Lists the keys under a path. A key that ends with a slash is a folder.",
        flags: &[
            AFTER,
            Flag::new(
                "detailed",
                Kind::Bool,
                "Also show the details of each key, if the server returns them.",
            ),
            LIMIT,
        ],
        run: Some(list),
        ..Command::DEFAULT
    },
    Command {
        name: "delete",
        synopsis: "Deletes data",
        arguments: "[options] PATH [K=V...]",
        about: "Deletes the data at a path. Key-value pairs become query parameters.",
        flags: &[FIELD],
        takes_pairs: true,
        run: Some(delete),
        ..Command::DEFAULT
    },
];

/// The flag `-after` of commands that list keys.
pub const AFTER: Flag = Flag::new("after", Kind::Text, "List only the keys that sort after this one.");
/// The flag `-limit` of commands that list keys.
pub const LIMIT: Flag = Flag::new("limit", Kind::Int, "Maximum number of keys to list.");

/// Lists the keys at an API path that the flags `-after` and `-limit` select.
pub fn list_page(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    path: &str,
) -> Result<Option<Secret>, i32> {
    let limit = invocation.flags.int("limit").map(|limit| limit.to_string());
    let mut query = vec![("list", "true")];
    query.extend(invocation.flags.text("after").map(|after| ("after", after)));
    query.extend(limit.as_deref().map(|limit| ("limit", limit)));
    let response = session.read(path, &query);
    response.map_err(|error| invocation.report_api_error(&format!("Error listing {path}"), &error))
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
fn path_and_pairs(
    invocation: &mut Invocation<'_, '_>,
) -> Result<(String, serde_json::Map<String, Value>), i32> {
    let Some(path) = invocation.args.first().map(|path| secret_path(path)) else {
        return Err(invocation.fail("Not enough arguments (expected 1, got 0)"));
    };
    match data::parse(&invocation.args[1..], invocation.ui) {
        Ok(pairs) => Ok((path, pairs)),
        Err(why) => Err(invocation.fail(&format!("Failed to parse K=V data: {why}"))),
    }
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

fn read(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let (path, pairs) = path_and_pairs(invocation)?;
    let query = query(&pairs);
    let query: Vec<_> = query.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let session = invocation.session()?;
    if invocation.format == Format::Raw {
        let response = session.call("GET", &path, &query, None);
        let response = response
            .map_err(|error| invocation.report_api_error(&format!("Error reading: {path}"), &error))?;
        invocation.ui.output_bytes(&response.body);
        if !response.body.ends_with(b"\n") {
            invocation.ui.output_bytes(b"\n");
        }
        return Ok(0);
    }
    let response = session.read(&path, &query);
    let response =
        response.map_err(|error| invocation.report_api_error(&format!("Error reading {path}"), &error))?;
    let Some(secret) = response else { return Err(no_value(invocation, &path)) };
    let field = invocation.flags.text("field").map(str::to_owned);
    let (ui, format) = invocation.printer();
    Ok(match field {
        Some(field) => output::print_field(ui, format, &field, secret.field(&field).as_ref()),
        None => secret.print(ui, format),
    })
}

/// Prints that a path has no value, and returns the exit code of the command.
pub fn no_value(invocation: &mut Invocation<'_, '_>, path: &str) -> i32 {
    invocation.ui.error(&format!("No value found at {path}"));
    2
}

fn write(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let force = invocation.flags.bool("force") || invocation.flags.bool("f");
    if invocation.args.len() == 1 && !force {
        return Err(invocation.fail("Must supply data or use -force"));
    }
    let (path, pairs) = path_and_pairs(invocation)?;
    let body = if invocation.args.len() == 1 { Value::Null } else { Value::Object(pairs) };
    let session = invocation.session()?;
    let response = session.send("PUT", &path, Some(&body));
    let response = response
        .map_err(|error| invocation.report_api_error(&format!("Error writing data to {path}"), &error))?;
    let Some(secret) = response else {
        if invocation.flags.text("field").is_some() {
            return Ok(0);
        }
        return Ok(invocation.success(&format!("Success! Data written to: {path}")));
    };
    let secret = super::login::complete_mfa(invocation, &session, secret)?;
    Ok(print_or_field(invocation, secret))
}

fn patch(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let force = invocation.flags.bool("force") || invocation.flags.bool("f");
    if invocation.args.len() == 1 && !force {
        return Err(invocation.fail("Must supply data or use -force"));
    }
    let (path, pairs) = path_and_pairs(invocation)?;
    let session = invocation.session()?;
    let response = session.merge_patch(&path, &Value::Object(pairs));
    let response = response
        .map_err(|error| invocation.report_api_error(&format!("Error writing data to {path}"), &error))?;
    let Some(secret) = response else {
        return Ok(invocation.success(&format!("Success! Data written to: {path}")));
    };
    Ok(print_or_field(invocation, secret))
}

/// Prints a response, or only the field that `-field` names. Returns the exit code.
pub fn print_or_field(invocation: &mut Invocation<'_, '_>, secret: Secret) -> i32 {
    let field = invocation.flags.text("field").map(str::to_owned);
    let (ui, format) = invocation.printer();
    match field {
        Some(field) => output::print_field(ui, format, &field, secret.field(&field).as_ref()),
        None => secret.print(ui, format),
    }
}

fn list(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = secret_path(&invocation.args[0]);
    let session = invocation.session()?;
    let response = list_page(invocation, &session, &path)?;
    let detailed = invocation.flags.bool("detailed");
    let (ui, format) = invocation.printer();
    if detailed
        && format == Format::Table
        && let Some(secret) = &response
        && let (Some(keys), Some(about)) = (secret.keys(), secret.key_info())
    {
        secret.print_warnings(ui);
        ui.output(&output::detailed_list(keys, about));
        return Ok(0);
    }
    Ok(print_list(invocation, response, &path))
}

/// Prints the keys in the response to a list request, and returns the exit code of the command.
pub fn print_list(invocation: &mut Invocation<'_, '_>, response: Option<Secret>, path: &str) -> i32 {
    let (ui, format) = invocation.printer();
    let response = match response {
        Some(secret) if secret.is_wrapped() => return secret.print(ui, format),
        response => response,
    };
    if let Some(keys) = response.as_ref().and_then(Secret::keys) {
        let keys = Value::Array(keys.clone());
        if let Some(secret) = &response {
            secret.print_warnings(ui);
        }
        return output::print(ui, format, keys.into());
    }
    if format != Format::Table {
        let none: [(&str, Document); 0] = [];
        output::print(ui, format, Document::object(none));
        return 2;
    }
    match response {
        None => no_value(invocation, path),
        Some(secret) if secret.data.is_none() => secret.print(ui, format),
        Some(_) => {
            ui.error(&format!("No entries found at {path}"));
            2
        }
    }
}

fn delete(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let (path, pairs) = path_and_pairs(invocation)?;
    let query = query(&pairs);
    let query: Vec<_> = query.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let session = invocation.session()?;
    let response = session.delete(&path, &query);
    let response =
        response.map_err(|error| invocation.report_api_error(&format!("Error deleting {path}"), &error))?;
    Ok(print_deleted(invocation, response, &path))
}

/// Prints the response to a deletion, or a message if it is empty. Returns the exit code.
pub fn print_deleted(invocation: &mut Invocation<'_, '_>, response: Option<Secret>, path: &str) -> i32 {
    match response {
        Some(secret) => print_or_field(invocation, secret),
        None => invocation.success(&format!("Success! Data deleted (if it existed) at: {path}")),
    }
}
