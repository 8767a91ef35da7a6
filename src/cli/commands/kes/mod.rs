//! `kes`: the command line of MinIO's key server KES, and the migration from it.
//!
//! KES's own commands call the KES API through [`client::KesClient`], and exit with 1 on every
//! error, as in KES. `migrate` and the commands that change policies call the Vault API.

mod client;
pub mod identity;
pub mod key;
mod migrate;
mod monitor;
pub mod policy;

use std::{fmt::Display, path::PathBuf};

use serde_json::Value;

use self::client::{ClientFlags, KesClient};
use crate::{
    cli::{Command, Error, Invocation, Outcome, WithFlags, exit, flags, session::Session},
    server::kes::KesServerArgs,
};

/// Default values for a command of KES. Its flags may follow its arguments.
const KES_COMMAND: Command = Command { calls_api: false, takes_files: true, ..Command::DEFAULT };
/// Default values for a command that calls the Vault API.
const VAULT_COMMAND: Command = Command { takes_files: true, ..Command::DEFAULT };

/// Help text of `-json`.
const JSON: &str = "Print JSON.";
/// Help text of `-color`.
const COLOR: &str = "Accepted for scripts. The output has no colors.";

flags! {
    /// Flags of the commands that work on the transit mount of the KES listener.
    pub struct MountFlags {
        mount: String = "transit" => "Transit mount of the KES listener; transit by default.",
    }
}

flags! {
    /// Flags of the commands that list or describe something.
    struct InfoFlags {
        json: bool => JSON,
        color: Option<String> => COLOR,
        client: ClientFlags,
    }
}

/// Definitions of `kes` and of its subcommands that are not in a group.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "kes",
        synopsis: "Runs the commands of MinIO KES",
        about: "The commands of MinIO's key server KES. They call the KES listener of a cluster, or any \
                other KES server. If this program is called \"kes\", they are its only commands.",
        ..KES_COMMAND
    },
    Command {
        name: "kes server",
        synopsis: "Starts a KES server that stores its keys in a vault",
        about: "Starts a KES server with a configuration file of KES. It stores its keys in the KV engine \
                of a vault, in the format of KES:\n\n    $ {program} kes server --config kes-config.yaml\n\n\
                A cluster does not need this process if it has a listener \"kes\".",
        run: Some(&WithFlags(server)),
        ..KES_COMMAND
    },
    Command {
        name: "kes migrate",
        synopsis: "Copies the keys of KES into a transit mount",
        arguments: "[options] -from=FILE [NAME | PREFIX*]...",
        about: "Copies keys from the key store of KES into a transit mount, and checks that both sides \
                decrypt the same ciphertext and compute the same HMAC. The key store is a vault or a \
                directory. The target is VAULT_ADDR.\n\n    $ {program} kes migrate -from=kes-config.yaml\n\n\
                The command does not change the source and does not replace a key, so you can repeat it. \
                The exit code is 2 if a key was not copied.",
        run: Some(&WithFlags(migrate::run)),
        ..VAULT_COMMAND
    },
    Command {
        name: "kes status",
        synopsis: "Prints the status of a KES server",
        about: "Prints the status of a KES server. The exit code is 1 if it cannot reach its keys.",
        run: Some(&WithFlags(monitor::status)),
        ..KES_COMMAND
    },
    Command {
        name: "kes log",
        synopsis: "Follows the audit log or the error log of a KES server",
        about: "Prints the new events of the audit log or the error log of one server, until you stop it.",
        run: Some(&WithFlags(monitor::log)),
        ..KES_COMMAND
    },
    Command {
        name: "kes metric",
        synopsis: "Follows the metrics of a KES server",
        about: "Prints the metrics of one server again and again, until you stop it.",
        run: Some(&WithFlags(monitor::metric)),
        ..KES_COMMAND
    },
];

flags! {
    struct ServerFlags {
        config: Option<PathBuf> => "Configuration file in YAML.",
        addr: Option<String> => "Address to listen on; replaces address.",
        root: Option<String> => "Identity of the admin, or disabled; replaces admin.identity.",
        key: Option<String> => "File with the private key of the server; replaces tls.key.",
        cert: Option<String> => "File with the certificate of the server; replaces tls.cert.",
        auth: Option<String> => "Whether to verify client certificates, on or off; replaces tls.auth.",
        mlock: bool => "Do not start if the cached keys cannot be locked in memory.",
        quiet: bool => "Do not print the settings at the start.",
        q: bool => "Short for -quiet.",
    }
}

fn server(invocation: &mut Invocation<'_, '_>, flags: &ServerFlags) -> Outcome {
    invocation.expect_args(0)?;
    let verify_clients = match flags.auth.as_deref().map(str::to_ascii_lowercase).as_deref() {
        None => None,
        Some("on") => Some(true),
        Some("off") => Some(false),
        Some(_) => return Err(fail("-auth must be on or off")),
    };
    let Some(config) = flags.config.clone() else {
        return Err(fail("name the configuration file with -config"));
    };
    exit(crate::server::kes::run(&KesServerArgs {
        config,
        address: flags.addr.clone(),
        admin: flags.root.clone(),
        key_file: flags.key.clone(),
        cert_file: flags.cert.clone(),
        verify_clients,
        require_mlock: flags.mlock,
        quiet: flags.quiet || flags.q,
    }))
}

/// Creates an error in the form of KES, with exit code 1.
fn fail(text: impl Display) -> Error {
    Error::new(format!("Error: {text}"))
}

/// Returns the positional arguments, if there are at least `least` and at most `most`.
fn arguments(invocation: &mut Invocation<'_, '_>, least: usize, most: usize) -> Outcome<Vec<String>> {
    invocation.expect_args(invocation.args.len().clamp(least, most))?;
    Ok(std::mem::take(&mut invocation.args))
}

/// Runs `key ls`, `policy ls` or `identity ls`. `field` is the array of names in the response.
fn list(invocation: &mut Invocation<'_, '_>, flags: &InfoFlags, title: &str, field: &str) -> Outcome {
    let pattern = arguments(invocation, 0, 1)?.pop().unwrap_or_default();
    let route = format!("/v1/{}/list/", title.to_ascii_lowercase());
    let names = KesClient::open(invocation, &flags.client)?.list(&route, field, &pattern);
    let names = names.map_err(|why| fail(format!("failed to list {field}: {why}")))?;
    if flags.json {
        invocation.ui.output(&Value::from(names).to_string());
    } else if !names.is_empty() {
        invocation.ui.output(&format!("{title}\n{}", names.join("\n")));
    }
    Ok(())
}

/// Prints a response as JSON if `-json` is given, or else the rows that have a value.
fn print_info(
    invocation: &mut Invocation<'_, '_>,
    json: bool,
    response: &Value,
    rows: &[(&str, &str)],
) -> Outcome {
    if json {
        invocation.ui.output(&response.to_string());
        return Ok(());
    }
    for (label, value) in rows.iter().filter(|(_, value)| !value.is_empty()) {
        invocation.ui.output(&format!("{label:<11} {value}"));
    }
    Ok(())
}

/// Returns a text of a response. It is empty if the field is missing.
fn text<'a>(response: &'a Value, field: &str) -> &'a str {
    response[field].as_str().unwrap_or_default()
}

/// Returns the field `created_at` of a response as `2026-01-31 12:00:00`.
fn created_at(response: &Value) -> String {
    text(response, "created_at").get(..19).unwrap_or_default().replace('T', " ")
}

/// Opens a session for the Vault API. Returns it with the path of the mount in `-mount`.
///
/// The mount must be a transit engine, because a KV engine would store any request as a secret.
fn transit_mount(invocation: &mut Invocation<'_, '_>, flags: &MountFlags) -> Outcome<(Session, String)> {
    let mount = flags.mount.trim_matches('/').to_owned();
    let mut session = invocation.session()?;
    session.disable_wrapping();
    let remedy = "Enable it with `secrets enable transit`, or set -mount.";
    let found = session.preread(&format!("sys/internal/ui/mounts/{mount}"), &[]).map_err(|error| {
        let advice = format!("The token cannot use the mount, or it is missing. {remedy}");
        Error::api(&format!("Error reading the mount {mount}/"), &error)
            .with_advice((error.status() == Some(403)).then_some(advice))
    })?;
    let found = Value::from(found.and_then(|found| found.data).unwrap_or_default());
    if found["type"] != "transit" || text(&found, "path").trim_matches('/') != mount {
        return Err(Error::new(format!("There is no transit engine at {mount}/. {remedy}")).with_code(2));
    }
    Ok((session, mount))
}
