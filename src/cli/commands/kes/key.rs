//! `kes key`: creates, lists, uses and deletes keys through the KES API.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::{
    InfoFlags, KES_COMMAND, arguments,
    client::{ClientFlags, KesClient},
    created_at, fail, list, print_info, text,
};
use crate::cli::{Command, Invocation, Outcome, WithFlags};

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
        run: Some(&WithFlags(create)),
        ..KES_COMMAND
    },
    Command {
        name: "kes key import",
        synopsis: "Imports a key",
        arguments: "[options] NAME KEY",
        about: "Imports an AES-256 key. KEY is 32 bytes in base64.",
        run: Some(&WithFlags(import)),
        ..KES_COMMAND
    },
    Command {
        name: "kes key info",
        synopsis: "Describes a key",
        arguments: "[options] NAME",
        about: "Prints the algorithm of a key, and when and by which identity it was created.",
        run: Some(&WithFlags(info)),
        ..KES_COMMAND
    },
    Command {
        name: "kes key ls",
        synopsis: "Lists keys",
        arguments: "[options] [PREFIX]",
        about: "Lists the keys whose names start with PREFIX.",
        run: Some(&WithFlags(|invocation, flags| list(invocation, flags, "Key", "names"))),
        ..KES_COMMAND
    },
    Command {
        name: "kes key rm",
        synopsis: "Deletes keys",
        arguments: "[options] NAME...",
        about: "Deletes keys at once. Data that was encrypted with them cannot be read any more.",
        run: Some(&WithFlags(|invocation, flags| {
            for_each_key(invocation, flags, "DELETE", "/v1/key/delete/", "remove")
        })),
        ..KES_COMMAND
    },
    Command {
        name: "kes key encrypt",
        synopsis: "Encrypts a message",
        arguments: "[options] NAME MESSAGE",
        about: "Encrypts a text, and prints the ciphertext in base64.",
        run: Some(&WithFlags(encrypt)),
        ..KES_COMMAND
    },
    Command {
        name: "kes key decrypt",
        synopsis: "Decrypts a ciphertext",
        arguments: "[options] NAME CIPHERTEXT [CONTEXT]",
        about: "Decrypts a ciphertext. Ciphertext, context and the printed plaintext are in base64.",
        run: Some(&WithFlags(decrypt)),
        ..KES_COMMAND
    },
    Command {
        name: "kes key dek",
        synopsis: "Generates a data key",
        arguments: "[options] NAME [CONTEXT]",
        about: "Generates a data key, and prints it in plain and in encrypted form. CONTEXT is in base64. \
                Decryption needs the same context.",
        run: Some(&WithFlags(data_key)),
        ..KES_COMMAND
    },
];

fn create(invocation: &mut Invocation<'_, '_>, flags: &ClientFlags) -> Outcome {
    // Old releases of KES import with `key create NAME KEY`. That must not create a random key.
    if invocation.args.iter().any(|argument| argument.ends_with('=')) {
        return Err(fail("an argument looks like a key; use `kes key import NAME KEY`"));
    }
    for_each_key(invocation, flags, "POST", "/v1/key/create/", "create")
}

fn for_each_key(
    invocation: &mut Invocation<'_, '_>,
    flags: &ClientFlags,
    method: &str,
    route: &str,
    verb: &str,
) -> Outcome {
    let names = arguments(invocation, 1, usize::MAX)?;
    let client = KesClient::open(invocation, flags)?;
    for name in names {
        let done = client.call(method, route, &name, None);
        done.map_err(|why| fail(format!("failed to {verb} key {name:?}: {why}")))?;
    }
    Ok(())
}

fn import(invocation: &mut Invocation<'_, '_>, flags: &ClientFlags) -> Outcome {
    let args = arguments(invocation, 2, 2)?;
    let body = json!({ "key": base64_argument("key", args.get(1))?, "cipher": "AES256" });
    let done = KesClient::open(invocation, flags)?.call("POST", "/v1/key/import/", &args[0], Some(&body));
    done.map_err(|why| fail(format!("failed to import {:?}: {why}", args[0])))?;
    Ok(())
}

fn info(invocation: &mut Invocation<'_, '_>, flags: &InfoFlags) -> Outcome {
    let name = arguments(invocation, 1, 1)?.remove(0);
    let key = KesClient::open(invocation, &flags.client)?.call("GET", "/v1/key/describe/", &name, None);
    let key = key.map_err(|why| fail(format!("failed to describe key {name:?}: {why}")))?;
    let date = created_at(&key);
    let rows = [
        ("Name", text(&key, "name")),
        ("Algorithm", text(&key, "algorithm")),
        ("Date", &date),
        ("Owner", text(&key, "created_by")),
    ];
    print_info(invocation, flags.json, &key, &rows)
}

fn encrypt(invocation: &mut Invocation<'_, '_>, flags: &ClientFlags) -> Outcome {
    let args = arguments(invocation, 2, 2)?;
    let body = json!({ "plaintext": BASE64_STANDARD.encode(&args[1]) });
    use_key(invocation, flags, "encrypt", &args[0], &body, &["ciphertext"])
}

fn decrypt(invocation: &mut Invocation<'_, '_>, flags: &ClientFlags) -> Outcome {
    let args = arguments(invocation, 2, 3)?;
    let body = json!({
        "ciphertext": base64_argument("ciphertext", args.get(1))?,
        "context": base64_argument("context", args.get(2))?,
    });
    use_key(invocation, flags, "decrypt", &args[0], &body, &["plaintext"])
}

fn data_key(invocation: &mut Invocation<'_, '_>, flags: &ClientFlags) -> Outcome {
    let args = arguments(invocation, 1, 2)?;
    let body = json!({ "context": base64_argument("context", args.get(1))? });
    use_key(invocation, flags, "generate", &args[0], &body, &["plaintext", "ciphertext"])
}

/// Calls an operation of a key, and prints `fields` of the response. A pipe gets them as JSON.
fn use_key(
    invocation: &mut Invocation<'_, '_>,
    flags: &ClientFlags,
    operation: &str,
    name: &str,
    body: &Value,
    fields: &[&str],
) -> Outcome {
    let route = format!("/v1/key/{operation}/");
    let response = KesClient::open(invocation, flags)?.call("POST", &route, name, Some(body));
    let response = response.map_err(|why| fail(format!("failed to {operation} with key {name:?}: {why}")))?;
    let values = fields.iter().map(|field| (*field, text(&response, field)));
    let output = match invocation.ui.prints_to_terminal() {
        true => values.map(|(field, value)| format!("\n{:<11} {value}", format!("{field}:"))).collect(),
        false => Value::from_iter(values).to_string(),
    };
    invocation.ui.output_raw(&output);
    Ok(())
}

/// Returns an argument that must be base64. A missing one is empty.
fn base64_argument(what: &str, argument: Option<&String>) -> Outcome<String> {
    let argument = argument.cloned().unwrap_or_default();
    match keystead_keys::decode_base64(&argument) {
        Ok(_) => Ok(argument),
        Err(error) => Err(fail(format!("invalid {what}: {error}"))),
    }
}
