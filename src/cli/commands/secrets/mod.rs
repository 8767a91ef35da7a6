//! `secrets`: enables, tunes, moves and disables secrets engines.

mod enable;
pub mod list;
pub mod options;
pub mod remount;
pub mod restore;
pub mod tune;

use super::logical::trim_path;
use crate::cli::{Command, Flag, Invocation, Kind, Outcome, confirm::YES};

/// Definitions of `secrets` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "secrets",
        synopsis: "Manages secrets engines",
        about: "Manages secrets engines.",
        ..Command::DEFAULT
    },
    Command {
        name: "secrets enable",
        synopsis: "Enables a secrets engine",
        arguments: "[options] TYPE",
        about: "Enables a secrets engine. By default its path is its type:\n\n    \
                $ {program} secrets enable -path=secret kv-v2",
        flags: enable::FLAGS,
        run: Some(enable::run),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets disable",
        synopsis: "Disables a secrets engine and deletes its data",
        arguments: "[options] PATH",
        about: "Disables a secrets engine. Its data are deleted after three days. Until then, \"secrets \
                restore\" brings it back. With -force, the data are deleted immediately.",
        flags: &[
            Flag::new(
                "force",
                Kind::Bool,
                "Delete the data immediately. \"secrets restore\" cannot bring them back.",
            ),
            YES,
        ],
        run: Some(disable),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets list",
        synopsis: "Lists the enabled secrets engines",
        about: "Lists the enabled secrets engines by path.",
        flags: &[Flag::new("detailed", Kind::Bool, "Show all properties.")],
        run: Some(list::run),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets tune",
        synopsis: "Tunes a secrets engine",
        arguments: "[options] PATH",
        about: "Changes the given options of an enabled secrets engine:\n\n    \
                $ {program} secrets tune -default-lease-ttl=72h secret",
        flags: tune::FLAGS,
        run: Some(tune::run),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets move",
        synopsis: "Moves a secrets engine to another path",
        arguments: "[options] SOURCE DESTINATION",
        about: "Moves a secrets engine with its data to another path. Its leases are revoked.",
        run: Some(remount::run),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets restore",
        synopsis: "Restores a disabled secrets engine",
        arguments: "[options] PATH | UUID",
        about: "Restores a disabled secrets engine with its data:\n\n    \
                $ {program} secrets restore -to=old secret",
        flags: &[Flag::new("to", Kind::Text, "Restore it at this path instead.")],
        run: Some(restore::run),
        ..Command::DEFAULT
    },
];

fn disable(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    if invocation.flags.bool("force") {
        invocation
            .confirm(&format!("This deletes the secrets engine at {path}/ with all its data permanently."))?;
    }
    let force: &[(&str, &str)] = if invocation.flags.bool("force") { &[("force", "true")] } else { &[] };
    let session = invocation.session()?;
    let response = session.delete(&format!("sys/mounts/{path}"), force);
    let doing = format!("Error disabling secrets engine at {path}/");
    response.map_err(|error| invocation.report_api_error(&doing, &error))?;
    invocation.ui.output(&format!("Success! Disabled the secrets engine (if it existed) at: {path}/"));
    Ok(0)
}
