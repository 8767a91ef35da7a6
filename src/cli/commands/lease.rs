//! `lease`: shows, renews and revokes leases.

use serde_json::json;

use super::logical::trim_path;
use crate::cli::{Command, Flag, Invocation, Kind, Outcome};

/// Definitions of `lease` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command { name: "lease", synopsis: "Manages leases", about: "Manages leases.", ..Command::DEFAULT },
    Command {
        name: "lease lookup",
        synopsis: "Shows a lease",
        arguments: "[options] ID",
        run: Some(lookup),
        ..Command::DEFAULT
    },
    Command {
        name: "lease renew",
        synopsis: "Renews a lease",
        arguments: "[options] ID",
        flags: &[
            Flag::new("increment", Kind::Duration, "Requested duration from now on."),
            Flag::new("i", Kind::Duration, "Short for -increment."),
        ],
        run: Some(renew),
        ..Command::DEFAULT
    },
    Command {
        name: "lease revoke",
        synopsis: "Revokes leases",
        arguments: "[options] ID",
        about: "Revokes a lease, or with -prefix all leases below a path:\n\n    \
                $ {program} lease revoke -prefix auth/approle/login",
        flags: &[
            Flag::new("prefix", Kind::Bool, "Revoke all leases whose ID begins with this path."),
            Flag::new(
                "force",
                Kind::Bool,
                "With -prefix, delete the leases even if the credentials cannot be revoked in the target system.",
            ),
            Flag::new("f", Kind::Bool, "Short for -force."),
            Flag::new("sync", Kind::Bool, "Wait until the revocation is complete."),
        ],
        run: Some(revoke),
        ..Command::DEFAULT
    },
];

fn lookup(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let id = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let response = session.send("PUT", "sys/leases/lookup", Some(&json!({ "lease_id": id })));
    let response = response
        .map_err(|error| invocation.report_api_error(&format!("error looking up lease id {id}"), &error))?;
    Ok(response.map_or(0, |secret| invocation.print(secret)))
}

fn renew(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let id = trim_path(&invocation.args[0]).to_owned();
    let flags = &invocation.flags;
    let increment = flags.duration("increment").or_else(|| flags.duration("i"));
    let increment = increment.map_or(0, |increment| increment.as_secs());
    let session = invocation.session()?;
    let body = json!({ "lease_id": id, "increment": increment });
    let response = session.send("PUT", "sys/leases/renew", Some(&body));
    let response =
        response.map_err(|error| invocation.report_api_error(&format!("Error renewing {id}"), &error))?;
    Ok(response.map_or(0, |secret| invocation.print(secret)))
}

fn revoke(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let flags = &invocation.flags;
    let force = flags.bool("force") || flags.bool("f");
    let (prefix, sync) = (flags.bool("prefix"), flags.bool("sync"));
    if force && !prefix {
        return Err(invocation.fail("Specifying -force requires also specifying -prefix"));
    }
    invocation.expect_args(1)?;
    let id = trim_path(&invocation.args[0]).to_owned();
    let session = invocation.session()?;
    let body = json!({ "sync": sync });
    let (path, doing) = match (force, prefix) {
        (true, _) => (format!("sys/leases/revoke-force/{id}"), "Error force revoking leases with prefix"),
        (_, true) => (format!("sys/leases/revoke-prefix/{id}"), "Error revoking leases with prefix"),
        _ => (format!("sys/leases/revoke/{id}"), "Error revoking lease"),
    };
    if force {
        invocation.ui.warn(&format!(
            "Warning! Force-removing leases can leave their credentials valid in the target system. Prefix: {id}"
        ));
    }
    let response = session.send("PUT", &path, Some(&body));
    response.map_err(|error| invocation.report_api_error(&format!("{doing} {id}"), &error))?;
    let text = match (force, prefix, sync) {
        (true, ..) => format!("Success! Force revoked any leases with prefix: {id}"),
        (_, _, false) => "All revocation operations queued successfully!".to_owned(),
        (_, true, true) => format!("Success! Revoked any leases with prefix: {id}"),
        (_, false, true) => format!("Success! Revoked lease: {id}"),
    };
    invocation.ui.output(&text);
    Ok(0)
}
