//! `access-key`: creates, lists and revokes the access keys of `listener "minio"`.

use serde_json::{Map, Value, json};

use super::logical::{print_or_field, trim_path};
use crate::cli::{
    Command, Context, Error, FIELD, Format, Invocation, NoFlags, Outcome, WithFlags, flags, output,
};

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
        run: Some(&WithFlags(create)),
        ..Command::DEFAULT
    },
    Command {
        name: "access-key list",
        synopsis: "Lists the access keys",
        run: Some(&NoFlags(list)),
        ..Command::DEFAULT
    },
    Command {
        name: "access-key revoke",
        synopsis: "Revokes an access key",
        arguments: "[options] ACCESS_KEY",
        about: "Revokes an access key. Every node refuses it from then on.",
        run: Some(&NoFlags(revoke)),
        ..Command::DEFAULT
    },
];

flags! {
    struct CreateFlags {
        field: Option<String> => FIELD,
        policy: Vec<String> => "Name of an ACL policy; can be given more than once.",
        description: String => "What the access key is for.",
    }
}

fn create(invocation: &mut Invocation<'_, '_>, flags: &CreateFlags) -> Outcome {
    invocation.expect_args(0)?;
    if flags.policy.is_empty() {
        return Err(Error::new("Name the policies of the access key with -policy"));
    }
    let body = json!({ "policies": flags.policy, "description": flags.description });
    let session = invocation.session()?;
    let response = session.send("POST", PATH, Some(&body)).context("Error creating access key")?;
    response.map_or(Ok(()), |secret| print_or_field(invocation, secret, flags.field.as_deref()))
}

fn list(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let session = invocation.session()?;
    let response = session.list(PATH).context("Error listing access keys")?;
    let keys: Map<String, Value> = response.and_then(|secret| secret.key_info().cloned()).unwrap_or_default();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, keys.into());
    }
    let row = |(id, key): (&String, &Value)| {
        let fields = ["policies", "creation_time", "created_by", "description"];
        std::iter::once(id.clone()).chain(fields.map(|name| output::format_go(&key[name]))).collect()
    };
    let rows: Vec<Vec<String>> = keys.iter().map(row).collect();
    ui.output(&output::table(&["Access Key", "Policies", "Created", "Created By", "Description"], &rows));
    Ok(())
}

fn revoke(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let id = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    session.delete(&format!("{PATH}/{id}"), &[]).context("Error revoking access key")?;
    invocation.success(&format!("Success! Revoked access key: {id}"))
}
