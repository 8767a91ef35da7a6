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

use std::path::PathBuf;

use serde_json::Value;

use self::client::{KesClient, client_flags};
use crate::{
    cli::{Command, Flag, Invocation, Kind, Outcome, session::Session},
    server::kes::KesServerArgs,
};

/// Default values for a command of KES. Its flags may follow its arguments.
const KES_COMMAND: Command = Command { calls_api: false, takes_files: true, ..Command::DEFAULT };
/// Default values for a command that calls the Vault API.
const VAULT_COMMAND: Command = Command { takes_files: true, ..Command::DEFAULT };

const JSON: Flag = Flag::new("json", Kind::Bool, "Print JSON.");
const COLOR: Flag = Flag::new("color", Kind::Text, "Accepted for scripts. The output has no colors.");
const MOUNT: Flag = Flag::new("mount", Kind::Text, "Transit mount of the KES listener; transit by default.");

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
        flags: &[
            Flag::new("config", Kind::Text, "Configuration file in YAML."),
            Flag::new("addr", Kind::Text, "Address to listen on; replaces address."),
            Flag::new("root", Kind::Text, "Identity of the admin, or disabled; replaces admin.identity."),
            Flag::new("key", Kind::Text, "File with the private key of the server; replaces tls.key."),
            Flag::new("cert", Kind::Text, "File with the certificate of the server; replaces tls.cert."),
            Flag::new(
                "auth",
                Kind::Text,
                "Whether to verify client certificates, on or off; replaces tls.auth.",
            ),
            Flag::new("mlock", Kind::Bool, "Do not start if the cached keys cannot be locked in memory."),
            Flag::new("quiet", Kind::Bool, "Do not print the settings at the start."),
            Flag::new("q", Kind::Bool, "Short for -quiet."),
        ],
        run: Some(server),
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
        flags: &[
            Flag::new("from", Kind::Text, "Configuration file of KES."),
            Flag::new(
                "from-token-file",
                Kind::Text,
                "File with a token for the vault of KES, instead of the login in the configuration.",
            ),
            Flag::new("dry-run", Kind::Bool, "Read and compare the keys, but copy none."),
            MOUNT,
        ],
        run: Some(migrate::run),
        ..VAULT_COMMAND
    },
    Command {
        name: "kes status",
        synopsis: "Prints the status of a KES server",
        about: "Prints the status of a KES server. The exit code is 1 if it cannot reach its keys.",
        flags: client_flags![
            Flag::new("short", Kind::Bool, "Print only the address."),
            Flag::new("s", Kind::Bool, "Short for -short."),
            Flag::new("api", Kind::Bool, "List the routes of the server."),
            JSON,
            COLOR,
        ],
        run: Some(monitor::status),
        ..KES_COMMAND
    },
    Command {
        name: "kes log",
        synopsis: "Follows the audit log or the error log of a KES server",
        about: "Prints the new events of the audit log or the error log of one server, until you stop it.",
        flags: client_flags![
            Flag::new("audit", Kind::Bool, "Follow the audit log. This is the default."),
            Flag::new("error", Kind::Bool, "Follow the error log."),
            JSON,
        ],
        run: Some(monitor::log),
        ..KES_COMMAND
    },
    Command {
        name: "kes metric",
        synopsis: "Follows the metrics of a KES server",
        about: "Prints the metrics of one server again and again, until you stop it.",
        flags: client_flags![Flag::new("rate", Kind::Duration, "Time between two lines; 5s by default.")],
        run: Some(monitor::metric),
        ..KES_COMMAND
    },
];

fn server(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let flags = &invocation.flags;
    let text = |flag: &str| flags.text(flag).map(str::to_owned);
    let verify_clients = match flags.text("auth").map(str::to_ascii_lowercase).as_deref() {
        None => None,
        Some("on") => Some(true),
        Some("off") => Some(false),
        Some(_) => return Err(fail(invocation, "-auth must be on or off")),
    };
    let Some(config) = flags.text("config").map(PathBuf::from) else {
        return Err(fail(invocation, "name the configuration file with -config"));
    };
    Ok(crate::server::kes::run(&KesServerArgs {
        config,
        address: text("addr"),
        admin: text("root"),
        key_file: text("key"),
        cert_file: text("cert"),
        verify_clients,
        require_mlock: flags.bool("mlock"),
        quiet: flags.bool("quiet") || flags.bool("q"),
    }))
}

/// Prints an error in the form of KES, and returns exit code 1.
fn fail(invocation: &mut Invocation<'_, '_>, text: &str) -> i32 {
    invocation.fail(&format!("Error: {text}"))
}

/// Returns the positional arguments, if there are at least `least` and at most `most`.
fn arguments(invocation: &mut Invocation<'_, '_>, least: usize, most: usize) -> Result<Vec<String>, i32> {
    invocation.expect_args(invocation.args.len().clamp(least, most))?;
    Ok(std::mem::take(&mut invocation.args))
}

/// Runs `key ls`, `policy ls` or `identity ls`. `field` is the array of names in the response.
fn list(invocation: &mut Invocation<'_, '_>, title: &str, field: &str) -> Outcome {
    let pattern = arguments(invocation, 0, 1)?.pop().unwrap_or_default();
    let route = format!("/v1/{}/list/", title.to_ascii_lowercase());
    let names = KesClient::open(invocation)?.list(&route, field, &pattern);
    let names = names.map_err(|why| fail(invocation, &format!("failed to list {field}: {why}")))?;
    if invocation.flags.bool("json") {
        invocation.ui.output(&Value::from(names).to_string());
    } else if !names.is_empty() {
        invocation.ui.output(&format!("{title}\n{}", names.join("\n")));
    }
    Ok(0)
}

/// Prints a response as JSON if `-json` is given, or else the rows that have a value.
fn print_info(invocation: &mut Invocation<'_, '_>, response: &Value, rows: &[(&str, &str)]) -> Outcome {
    if invocation.flags.bool("json") {
        invocation.ui.output(&response.to_string());
        return Ok(0);
    }
    for (label, value) in rows.iter().filter(|(_, value)| !value.is_empty()) {
        invocation.ui.output(&format!("{label:<11} {value}"));
    }
    Ok(0)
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
fn transit_mount(invocation: &mut Invocation<'_, '_>) -> Result<(Session, String), i32> {
    let mount = invocation.flags.text("mount").unwrap_or("transit").trim_matches('/').to_owned();
    let mut session = invocation.session()?;
    session.disable_wrapping();
    let remedy = "Enable it with `secrets enable transit`, or set -mount.";
    let found = session.preread(&format!("sys/internal/ui/mounts/{mount}"), &[]).map_err(|error| {
        let code = invocation.report_api_error(&format!("Error reading the mount {mount}/"), &error);
        if error.status() == Some(403) {
            invocation.ui.error(&format!("\nThe token cannot use the mount, or it is missing. {remedy}"));
        }
        code
    })?;
    let found = Value::from(found.and_then(|found| found.data).unwrap_or_default());
    if found["type"] != "transit" || text(&found, "path").trim_matches('/') != mount {
        invocation.ui.error(&format!("There is no transit engine at {mount}/. {remedy}"));
        return Err(2);
    }
    Ok((session, mount))
}
