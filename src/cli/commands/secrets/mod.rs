//! `secrets`: enables, tunes, moves and disables secrets engines.

mod enable;
pub mod list;
pub mod options;
pub mod remount;
pub mod restore;
pub mod tune;

use super::logical::trim_path;
use crate::cli::{Command, Context, Invocation, NoFlags, Outcome, WithFlags, confirm::YES, flags};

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
        run: Some(&WithFlags(enable::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets disable",
        synopsis: "Disables a secrets engine and deletes its data",
        arguments: "[options] PATH",
        about: "Disables a secrets engine. Its data are deleted after three days. Until then, \"secrets \
                restore\" brings it back. With -force, the data are deleted immediately.",
        run: Some(&WithFlags(disable)),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets list",
        synopsis: "Lists the enabled secrets engines",
        about: "Lists the enabled secrets engines by path.",
        run: Some(&WithFlags(list::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets tune",
        synopsis: "Tunes a secrets engine",
        arguments: "[options] PATH",
        about: "Changes the given options of an enabled secrets engine:\n\n    \
                $ {program} secrets tune -default-lease-ttl=72h secret",
        run: Some(&WithFlags(tune::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets move",
        synopsis: "Moves a secrets engine to another path",
        arguments: "[options] SOURCE DESTINATION",
        about: "Moves a secrets engine with its data to another path. Its leases are revoked.",
        run: Some(&NoFlags(remount::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "secrets restore",
        synopsis: "Restores a disabled secrets engine",
        arguments: "[options] PATH | UUID",
        about: "Restores a disabled secrets engine with its data:\n\n    \
                $ {program} secrets restore -to=old secret",
        run: Some(&WithFlags(restore::run)),
        ..Command::DEFAULT
    },
];

flags! {
    struct DisableFlags {
        force: bool => "Delete the data immediately. \"secrets restore\" cannot bring them back.",
        yes: bool => YES,
    }
}

fn disable(invocation: &mut Invocation<'_, '_>, flags: &DisableFlags) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    if flags.force {
        invocation.confirm(
            flags.yes,
            &format!("This deletes the secrets engine at {path}/ with all its data permanently."),
        )?;
    }
    let force: &[(&str, &str)] = if flags.force { &[("force", "true")] } else { &[] };
    let session = invocation.session()?;
    let response = session.delete(&format!("sys/mounts/{path}"), force);
    let doing = format!("Error disabling secrets engine at {path}/");
    response.context(&doing)?.unwrap_or_default().print_warnings(invocation.ui);
    invocation.ui.output(&format!("Success! Disabled the secrets engine (if it existed) at: {path}/"));
    Ok(())
}
