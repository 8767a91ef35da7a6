//! `hsm`: manages the wrapping keys of `seal "pkcs11"`.
//!
//! These commands call the PKCS#11 module directly and need the PIN of the token's user.
//! Only `hsm status` and `hsm sync` also call a server. To initialize a token, use the tool of its
//! vendor.

mod seals;
mod status;
mod sync;
mod wrapped_keys;

use std::future::Future;

use serde_json::Value;

use crate::{
    cli::{Command, Document, Error, Format, Invocation, Outcome, WithFlags, output},
    seal::{HsmKeyFacts, HsmTokenFacts, SealError},
};
use seals::{ConfiguredSeal, TokenFlags};

/// Exit code if the PKCS#11 token rejects a call or does not respond.
const TOKEN_REFUSED: i32 = 2;

/// Definitions of `hsm` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "hsm",
        synopsis: "Manages the wrapping keys of PKCS#11 seals",
        about: "Creates, shows and rotates the wrapping key of a seal \"pkcs11\". These commands need the \
                PIN of the token's user. To initialize the token itself, use the tool of its vendor.",
        calls_api: false,
        ..Command::DEFAULT
    },
    Command {
        name: "hsm init",
        synopsis: "Creates the wrapping key on a token",
        about: "Creates the wrapping key on a token, and for RSA also an HMAC key, if they do not \
                exist:\n\n    $ {program} hsm init -config=/etc/keystead/config.hcl\n\nThe keys cannot be \
                exported from the token.",
        calls_api: false,
        has_format_flag: true,
        run: Some(&WithFlags(init)),
        ..Command::DEFAULT
    },
    Command {
        name: "hsm status",
        synopsis: "Shows tokens and their wrapping keys",
        about: "Shows the module, token, key and mechanism of each configured seal, and the time for \
                wrapping and unwrapping a key.\n\nWith the address of a server (-address, VAULT_ADDR), it \
                also checks whether the root key is wrapped with the newest key of each token. This requires \
                a Vault token with sudo on sys/seal-backend-sync.\n\nThe exit code is 1 if a wrapping key is \
                missing or outdated, and 2 if a token does not work.",
        run: Some(&WithFlags(status::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "hsm sync",
        synopsis: "Wraps the root key again where necessary",
        about: "Compares how each configured seal protects the root key, asks the leader to correct what is \
                missing, outdated or unusable, and waits for the result. The exit code is 2 if this does not \
                succeed in time. It requires a Vault token with sudo on sys/seal-backend-sync.",
        run: Some(&WithFlags(sync::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "hsm rotate-key",
        synopsis: "Rotates the wrapping key on a token",
        about: "Creates a new wrapping key with the same label. The leader uses it within a minute. The old \
                key stays on the token, because it unwraps what it wrapped.",
        calls_api: false,
        has_format_flag: true,
        run: Some(&WithFlags(rotate_key)),
        ..Command::DEFAULT
    },
];

fn init(invocation: &mut Invocation<'_, '_>, flags: &TokenFlags) -> Outcome {
    let opened = seals::single(invocation, flags)?;
    let seal = &opened.seal;
    let (token, key, made) = run_token_calls(async {
        let (token, before) = seal.facts().await?;
        if before.missing.is_empty() {
            return Ok((token, before, false));
        }
        seal.generate(false).await?;
        let (token, key) = seal.facts().await?;
        Ok((token, key, true))
    })?;
    let text = if made { "Success! Created the key" } else { "Nothing to do. The token already has the key" };
    print_key(invocation, &opened, &token, &key, Some(made), text)
}

fn rotate_key(invocation: &mut Invocation<'_, '_>, flags: &TokenFlags) -> Outcome {
    let opened = seals::single(invocation, flags)?;
    let seal = &opened.seal;
    let (token, key) = run_token_calls(async {
        seal.generate(true).await?;
        seal.facts().await
    })?;
    print_key(invocation, &opened, &token, &key, None, "Success! Created the key")
}

fn print_key(
    invocation: &mut Invocation<'_, '_>,
    opened: &ConfiguredSeal,
    token: &HsmTokenFacts,
    key: &HsmKeyFacts,
    made: Option<bool>,
    text: &str,
) -> Outcome {
    let (ui, format) = invocation.printer();
    if format == Format::Table {
        ui.output(&format!("{text} {} ({}) on token \"{}\"", key.key_id, key.mechanism, token.label));
        if made.is_none() {
            ui.output("The leader uses it within a minute.");
        }
        return Ok(());
    }
    let mut fields: Vec<(&str, Document)> = vec![
        ("seal", Value::from(opened.name.as_str()).into()),
        ("token_label", token.label.as_str().into()),
        ("serial_number", token.serial.as_str().into()),
        ("key", key.key_id.as_str().into()),
        ("mechanism", key.mechanism.as_str().into()),
        ("check_value", key.kcv.as_str().into()),
    ];
    fields.extend(made.map(|made| ("made", made.into())));
    output::print(ui, format, Document::object(fields))
}

/// Runs calls to a PKCS#11 token.
fn run_token_calls<T>(work: impl Future<Output = Result<T, SealError>>) -> Outcome<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the event loop: {error}"))?;
    runtime.block_on(work).map_err(|fault| Error::new(fault.to_string()).with_code(TOKEN_REFUSED))
}
