//! `kes key`: creates, lists, uses and deletes keys through the KES API.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::{
    COLOR, JSON, KES_COMMAND, arguments,
    client::{KesClient, client_flags},
    created_at, fail, list, print_info, text,
};
use crate::cli::{Command, Invocation, Outcome};

/// Definitions of `kes key` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "kes key",
        synopsis: "Manages and uses keys",
        about: "Manages and uses keys through the KES API.",
        ..KES_COMMAND
    },
    Command {
        name: "kes key create",
        synopsis: "Creates keys",
        arguments: "[options] NAME...",
        about: "Creates keys. It fails if a key exists.\n\n    $ {program} kes key create my-key",
        flags: client_flags![],
        run: Some(create),
        ..KES_COMMAND
    },
    Command {
        name: "kes key import",
        synopsis: "Imports a key",
        arguments: "[options] NAME KEY",
        about: "Imports an AES-256 key. KEY is 32 bytes in base64.",
        flags: client_flags![],
        run: Some(import),
        ..KES_COMMAND
    },
    Command {
        name: "kes key info",
        synopsis: "Describes a key",
        arguments: "[options] NAME",
        about: "Prints the algorithm of a key, and when and by which identity it was created.",
        flags: client_flags![JSON, COLOR],
        run: Some(info),
        ..KES_COMMAND
    },
    Command {
        name: "kes key ls",
        synopsis: "Lists keys",
        arguments: "[options] [PREFIX]",
        about: "Lists the keys whose names start with PREFIX.",
        flags: client_flags![JSON, COLOR],
        run: Some(|invocation| list(invocation, "Key", "names")),
        ..KES_COMMAND
    },
    Command {
        name: "kes key rm",
        synopsis: "Deletes keys",
        arguments: "[options] NAME...",
        about: "Deletes keys at once. Data that was encrypted with them cannot be read any more.",
        flags: client_flags![],
        run: Some(|invocation| for_each_key(invocation, "DELETE", "/v1/key/delete/", "remove")),
        ..KES_COMMAND
    },
    Command {
        name: "kes key encrypt",
        synopsis: "Encrypts a message",
        arguments: "[options] NAME MESSAGE",
        about: "Encrypts a text, and prints the ciphertext in base64.",
        flags: client_flags![],
        run: Some(encrypt),
        ..KES_COMMAND
    },
    Command {
        name: "kes key decrypt",
        synopsis: "Decrypts a ciphertext",
        arguments: "[options] NAME CIPHERTEXT [CONTEXT]",
        about: "Decrypts a ciphertext. Ciphertext, context and the printed plaintext are in base64.",
        flags: client_flags![],
        run: Some(decrypt),
        ..KES_COMMAND
    },
    Command {
        name: "kes key dek",
        synopsis: "Generates a data key",
        arguments: "[options] NAME [CONTEXT]",
        about: "Generates a data key, and prints it in plain and in encrypted form. CONTEXT is in base64. \
                Decryption needs the same context.",
        flags: client_flags![],
        run: Some(data_key),
        ..KES_COMMAND
    },
];

fn create(invocation: &mut Invocation<'_, '_>) -> Outcome {
    // Old releases of KES import with `key create NAME KEY`. That must not create a random key.
    if invocation.args.iter().any(|argument| argument.ends_with('=')) {
        return Err(fail(invocation, "an argument looks like a key; use `kes key import NAME KEY`"));
    }
    for_each_key(invocation, "POST", "/v1/key/create/", "create")
}

fn for_each_key(invocation: &mut Invocation<'_, '_>, method: &str, route: &str, verb: &str) -> Outcome {
    let names = arguments(invocation, 1, usize::MAX)?;
    let client = KesClient::open(invocation)?;
    for name in names {
        let done = client.call(method, route, &name, None);
        done.map_err(|why| fail(invocation, &format!("failed to {verb} key {name:?}: {why}")))?;
    }
    Ok(0)
}

fn import(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let args = arguments(invocation, 2, 2)?;
    let body = json!({ "key": base64_argument(invocation, "key", args.get(1))?, "cipher": "AES256" });
    let done = KesClient::open(invocation)?.call("POST", "/v1/key/import/", &args[0], Some(&body));
    done.map_err(|why| fail(invocation, &format!("failed to import {:?}: {why}", args[0])))?;
    Ok(0)
}

fn info(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let name = arguments(invocation, 1, 1)?.remove(0);
    let key = KesClient::open(invocation)?.call("GET", "/v1/key/describe/", &name, None);
    let key = key.map_err(|why| fail(invocation, &format!("failed to describe key {name:?}: {why}")))?;
    let date = created_at(&key);
    let rows = [
        ("Name", text(&key, "name")),
        ("Algorithm", text(&key, "algorithm")),
        ("Date", &date),
        ("Owner", text(&key, "created_by")),
    ];
    print_info(invocation, &key, &rows)
}

fn encrypt(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let args = arguments(invocation, 2, 2)?;
    let body = json!({ "plaintext": BASE64_STANDARD.encode(&args[1]) });
    use_key(invocation, "encrypt", &args[0], &body, &["ciphertext"])
}

fn decrypt(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let args = arguments(invocation, 2, 3)?;
    let body = json!({
        "ciphertext": base64_argument(invocation, "ciphertext", args.get(1))?,
        "context": base64_argument(invocation, "context", args.get(2))?,
    });
    use_key(invocation, "decrypt", &args[0], &body, &["plaintext"])
}

fn data_key(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let args = arguments(invocation, 1, 2)?;
    let body = json!({ "context": base64_argument(invocation, "context", args.get(1))? });
    use_key(invocation, "generate", &args[0], &body, &["plaintext", "ciphertext"])
}

/// Calls an operation of a key, and prints `fields` of the response. A pipe gets them as JSON.
fn use_key(
    invocation: &mut Invocation<'_, '_>,
    operation: &str,
    name: &str,
    body: &Value,
    fields: &[&str],
) -> Outcome {
    let route = format!("/v1/key/{operation}/");
    let response = KesClient::open(invocation)?.call("POST", &route, name, Some(body));
    let response = response
        .map_err(|why| fail(invocation, &format!("failed to {operation} with key {name:?}: {why}")))?;
    let values = fields.iter().map(|field| (*field, text(&response, field)));
    let output = match invocation.ui.prints_to_terminal() {
        true => values.map(|(field, value)| format!("\n{:<11} {value}", format!("{field}:"))).collect(),
        false => Value::from_iter(values).to_string(),
    };
    invocation.ui.output_raw(&output);
    Ok(0)
}

/// Returns an argument that must be base64. A missing one is empty.
fn base64_argument(
    invocation: &mut Invocation<'_, '_>,
    what: &str,
    argument: Option<&String>,
) -> Result<String, i32> {
    let argument = argument.cloned().unwrap_or_default();
    match keystead_keys::decode_base64(&argument) {
        Ok(_) => Ok(argument),
        Err(error) => Err(fail(invocation, &format!("invalid {what}: {error}"))),
    }
}
