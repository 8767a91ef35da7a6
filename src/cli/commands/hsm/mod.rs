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
    cli::{Command, Document, Flag, Format, Invocation, Kind, Outcome, output},
    seal::{HsmKeyFacts, HsmTokenFacts, SealError},
};
use seals::ConfiguredSeal;

/// Exit code if the PKCS#11 token rejects a call or does not respond.
const TOKEN_REFUSED: i32 = 2;

const FLAGS: &[Flag] = &[
    Flag::new(
        "config",
        Kind::List,
        "Configuration file or directory with the seal; can be given more than once.",
    ),
    Flag::new("seal", Kind::Text, "Name of the seal, if the configuration has several."),
    Flag::new(
        "lib",
        Kind::Text,
        "Path of the PKCS#11 module. This flag and those below override the configuration.",
    ),
    Flag::new("token-label", Kind::Text, "Label of the token."),
    Flag::new("serial", Kind::Text, "Serial number of the token."),
    Flag::new("slot", Kind::Text, "Number of the token's slot."),
    Flag::new(
        "pin-file",
        Kind::Text,
        "File with the PIN of the token's user. Without a PIN, the command asks for it.",
    ),
    Flag::new("key-label", Kind::Text, "Label of the wrapping key; \"keystead\" by default."),
    Flag::new("key-id", Kind::Text, "ID of the wrapping key (CKA_ID), in hexadecimal."),
    Flag::new(
        "mechanism",
        Kind::Text,
        "Wrapping mechanism; by default the best one that the token supports.",
    ),
    Flag::new("timeout", Kind::Text, "Time limit for one call; 10s by default."),
];

/// The flags of `hsm status`.
const STATUS_FLAGS: &[Flag] = &{
    const RETRY: Flag = Flag::new(
        "retry-pin",
        Kind::Bool,
        "Try a PIN again that the token refused before. This may lock the token.",
    );
    let mut flags = [RETRY; FLAGS.len() + 1];
    let mut at = 0;
    while at < FLAGS.len() {
        flags[at] = FLAGS[at];
        at += 1;
    }
    flags
};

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
        flags: FLAGS,
        calls_api: false,
        has_format_flag: true,
        run: Some(init),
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
        flags: STATUS_FLAGS,
        run: Some(status::run),
        ..Command::DEFAULT
    },
    Command {
        name: "hsm sync",
        synopsis: "Wraps the root key again where necessary",
        about: "Compares how each configured seal protects the root key, asks the leader to correct what is \
                missing, outdated or unusable, and waits for the result. The exit code is 2 if this does not \
                succeed in time. It requires a Vault token with sudo on sys/seal-backend-sync.",
        flags: sync::FLAGS,
        run: Some(sync::run),
        ..Command::DEFAULT
    },
    Command {
        name: "hsm rotate-key",
        synopsis: "Rotates the wrapping key on a token",
        about: "Creates a new wrapping key with the same label. The leader uses it within a minute. The old \
                key stays on the token, because it unwraps what it wrapped.",
        flags: FLAGS,
        calls_api: false,
        has_format_flag: true,
        run: Some(rotate_key),
        ..Command::DEFAULT
    },
];

fn init(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let opened = seals::single(invocation)?;
    let seal = &opened.seal;
    let (token, key, made) = run_token_calls(invocation, async {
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

fn rotate_key(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let opened = seals::single(invocation)?;
    let seal = &opened.seal;
    let (token, key) = run_token_calls(invocation, async {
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
        return Ok(0);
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
    Ok(output::print(ui, format, Document::object(fields)))
}

/// Runs calls to a PKCS#11 token. Prints the error if one fails.
fn run_token_calls<T>(
    invocation: &mut Invocation<'_, '_>,
    work: impl Future<Output = Result<T, SealError>>,
) -> Result<T, i32> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime =
        runtime.map_err(|error| invocation.fail(&format!("cannot start the event loop: {error}")))?;
    runtime.block_on(work).map_err(|fault| {
        invocation.ui.error(&fault.to_string());
        TOKEN_REFUSED
    })
}
