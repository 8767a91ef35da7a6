//! `access-key`: creates, lists and revokes the access keys of `listener "minio"`.

use serde_json::{Map, Value, json};

use super::logical::{print_or_field, trim_path};
use crate::cli::{Command, FIELD, Flag, Format, Invocation, Kind, Outcome, output};

const PATH: &str = "sys/access-keys";

/// Definitions of `access-key` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "access-key",
        synopsis: "Manages access keys for the MinIO key API",
        about: "Manages access keys. With them, mc and other clients sign their requests to a listener \"minio\".",
        ..Command::DEFAULT
    },
    Command {
        name: "access-key create",
        synopsis: "Creates an access key",
        about: "Creates an access key, and shows its secret key once. It is valid until it is revoked, also \
                after the current token has ended:\n\n    \
                $ {program} access-key create -policy=key-admin -description=\"storage team\"",
        flags: &[
            FIELD,
            Flag::new("policy", Kind::List, "Name of an ACL policy; can be given more than once."),
            Flag::new("description", Kind::Text, "What the access key is for."),
        ],
        run: Some(create),
        ..Command::DEFAULT
    },
    Command {
        name: "access-key list",
        synopsis: "Lists the access keys",
        run: Some(list),
        ..Command::DEFAULT
    },
    Command {
        name: "access-key revoke",
        synopsis: "Revokes an access key",
        arguments: "[options] ACCESS_KEY",
        about: "Revokes an access key. Every node refuses it from then on.",
        run: Some(revoke),
        ..Command::DEFAULT
    },
];

fn create(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    if !invocation.flags.has("policy") {
        return Err(invocation.fail("Name the policies of the access key with -policy"));
    }
    let flags = &invocation.flags;
    let body =
        json!({ "policies": flags.list("policy"), "description": flags.text("description").unwrap_or("") });
    let session = invocation.session()?;
    let response = session.send("POST", PATH, Some(&body));
    let response =
        response.map_err(|error| invocation.report_api_error("Error creating access key", &error))?;
    Ok(response.map_or(0, |secret| print_or_field(invocation, secret)))
}

fn list(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.list(PATH);
    let response =
        response.map_err(|error| invocation.report_api_error("Error listing access keys", &error))?;
    let keys: Map<String, Value> = response.and_then(|secret| secret.key_info().cloned()).unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return Ok(output::print(ui, format, keys.into()));
    }
    let row = |(id, key): (&String, &Value)| {
        let fields = ["policies", "creation_time", "created_by", "description"];
        std::iter::once(id.clone()).chain(fields.map(|name| output::format_go(&key[name]))).collect()
    };
    let rows: Vec<Vec<String>> = keys.iter().map(row).collect();
    ui.output(&output::table(&["Access Key", "Policies", "Created", "Created By", "Description"], &rows));
    Ok(0)
}

fn revoke(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let id = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let response = session.delete(&format!("{PATH}/{id}"), &[]);
    response.map_err(|error| invocation.report_api_error("Error revoking access key", &error))?;
    Ok(invocation.success(&format!("Success! Revoked access key: {id}")))
}
