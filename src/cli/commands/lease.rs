//! `lease`: shows, renews and revokes leases.

use serde_json::json;

use super::logical::trim_path;
use crate::cli::{Command, Context, Error, GoDuration, Invocation, NoFlags, Outcome, WithFlags, flags};

/// Definitions of `lease` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command { name: "lease", synopsis: "Manages leases", about: "Manages leases.", ..Command::DEFAULT },
    Command {
        name: "lease lookup",
        synopsis: "Shows a lease",
        arguments: "[options] ID",
        run: Some(&NoFlags(lookup)),
        ..Command::DEFAULT
    },
    Command {
        name: "lease renew",
        synopsis: "Renews a lease",
        arguments: "[options] ID",
        run: Some(&WithFlags(renew)),
        ..Command::DEFAULT
    },
    Command {
        name: "lease revoke",
        synopsis: "Revokes leases",
        arguments: "[options] ID",
        about: "Revokes a lease, or with -prefix all leases below a path:\n\n    \
                $ {program} lease revoke -prefix auth/approle/login",
        run: Some(&WithFlags(revoke)),
        ..Command::DEFAULT
    },
];

fn lookup(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let id = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let response = session
        .send("PUT", "sys/leases/lookup", Some(&json!({ "lease_id": id })))
        .context(&format!("error looking up lease id {id}"))?;
    response.map_or(Ok(()), |secret| invocation.print(secret))
}

flags! {
    struct RenewFlags {
        increment: Option<GoDuration> => "Requested duration from now on.",
        i: Option<GoDuration> => "Short for -increment.",
    }
}

fn renew(invocation: &mut Invocation<'_, '_>, flags: &RenewFlags) -> Outcome {
    invocation.expect_args(1)?;
    let id = trim_path(&invocation.args[0]).to_owned();
    let increment = [flags.increment, flags.i].into_iter().flatten().find_map(GoDuration::unsigned);
    let increment = increment.map_or(0, |increment| increment.as_secs());
    let session = invocation.session()?;
    let body = json!({ "lease_id": id, "increment": increment });
    let response =
        session.send("PUT", "sys/leases/renew", Some(&body)).context(&format!("Error renewing {id}"))?;
    response.map_or(Ok(()), |secret| invocation.print(secret))
}

flags! {
    struct RevokeFlags {
        prefix: bool => "Revoke all leases whose ID begins with this path.",
        force: bool =>
            "With -prefix, delete the leases even if the credentials cannot be revoked in the target system.",
        f: bool => "Short for -force.",
        sync: bool => "Wait until the revocation is complete.",
    }
}

fn revoke(invocation: &mut Invocation<'_, '_>, flags: &RevokeFlags) -> Outcome {
    let force = flags.force || flags.f;
    if force && !flags.prefix {
        return Err(Error::new("Specifying -force requires also specifying -prefix"));
    }
    invocation.expect_args(1)?;
    let id = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let body = json!({ "sync": flags.sync });
    let (path, doing) = match (force, flags.prefix) {
        (true, _) => (format!("sys/leases/revoke-force/{id}"), "Error force revoking leases with prefix"),
        (_, true) => (format!("sys/leases/revoke-prefix/{id}"), "Error revoking leases with prefix"),
        _ => (format!("sys/leases/revoke/{id}"), "Error revoking lease"),
    };
    // As in Vault, messages have the argument as it was typed.
    let id = invocation.args[0].clone();
    if force {
        invocation.ui.warn(&format!(
            "Warning! Force-removing leases can leave their credentials valid in the target system. Prefix: {id}"
        ));
    }
    session.send("PUT", &path, Some(&body)).context(&format!("{doing} {id}"))?;
    let text = match (force, flags.prefix, flags.sync) {
        (true, ..) => format!("Success! Force revoked any leases with prefix: {id}"),
        (_, _, false) => "All revocation operations queued successfully!".to_owned(),
        (_, true, true) => format!("Success! Revoked any leases with prefix: {id}"),
        (_, false, true) => format!("Success! Revoked lease: {id}"),
    };
    invocation.ui.output(&text);
    Ok(())
}
