//! `kv`: reads and writes secrets of KV engines, version 1 and 2.
//! Users omit the `data/` and `metadata/` parts of the API paths.

mod delete;
mod enable_versioning;
mod get;
mod list;
mod metadata;
mod mount;
mod patch;
mod put;
mod rollback;
mod versions;

use serde_json::Value;

pub use self::mount::SecretLocation;
use crate::cli::{Command, Context, Invocation, NoFlags, Outcome, Session, WithFlags};

/// Help text of `-mount`.
const MOUNT: &str = "Path of the KV engine. KEY is then relative to it.";

/// Help text of `-versions`.
const VERSIONS: &str = "Version numbers, separated by commas.";

/// Definitions of `kv` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "kv",
        synopsis: "Reads and writes secrets in a KV engine",
        about: "Reads and writes secrets in a KV engine, version 1 or 2:\n\n    \
                $ {program} kv put -mount=secret app/db password=s3cr3t\n    \
                $ {program} kv get -mount=secret app/db",
        ..Command::DEFAULT
    },
    Command {
        name: "kv put",
        synopsis: "Writes a secret",
        arguments: "[options] KEY [DATA K=V...]",
        about: "Writes a secret. In KV version 2, this creates a new version and keeps the others.",
        takes_pairs: true,
        run: Some(&WithFlags(put::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv patch",
        synopsis: "Changes some fields of a secret",
        arguments: "[options] KEY [DATA K=V...]",
        about: "Changes the given fields of a secret and keeps the others. This creates a new version.",
        takes_pairs: true,
        run: Some(&WithFlags(patch::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv rollback",
        synopsis: "Restores an earlier version",
        arguments: "[options] KEY",
        about: "Writes the data of an earlier version as a new version.",
        run: Some(&WithFlags(rollback::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv enable-versioning",
        synopsis: "Upgrades a KV engine from version 1 to 2",
        arguments: "[options] PATH",
        about: "Upgrades a KV engine from version 1 to 2. Existing data become version 1 of each secret. \
                This cannot be undone.",
        run: Some(&NoFlags(enable_versioning::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv get",
        synopsis: "Reads a secret",
        arguments: "[options] KEY",
        about: "Reads a secret. The default is the newest version.",
        run: Some(&WithFlags(get::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv list",
        synopsis: "Lists secrets",
        arguments: "[options] [PREFIX]",
        about: "Lists the secrets under a prefix. A name that ends with a slash is a folder.",
        run: Some(&WithFlags(list::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv delete",
        synopsis: "Deletes versions",
        arguments: "[options] KEY",
        about: "Deletes the newest version of a secret, or the given versions. In KV version 2, \"kv \
                undelete\" restores them.",
        run: Some(&WithFlags(delete::run)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv undelete",
        synopsis: "Restores deleted versions",
        arguments: "[options] KEY",
        about: "Restores deleted versions of a secret.",
        run: Some(&WithFlags(versions::undelete)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv destroy",
        synopsis: "Destroys versions permanently",
        arguments: "[options] KEY",
        about: "Destroys the data of the given versions permanently.",
        run: Some(&WithFlags(versions::destroy)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv metadata",
        synopsis: "Manages the metadata of a secret",
        about: "Manages the metadata of a secret: its versions, limits and custom metadata.",
        ..Command::DEFAULT
    },
    Command {
        name: "kv metadata get",
        synopsis: "Shows the metadata of a secret",
        arguments: "[options] KEY",
        about: "Shows the versions, limits and custom metadata of a secret.",
        run: Some(&WithFlags(metadata::get)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv metadata put",
        synopsis: "Sets the metadata of a secret",
        arguments: "[options] KEY",
        about: "Sets the limits and the custom metadata of a secret. Existing custom metadata are replaced. \
                If the secret does not exist, this creates it without a version.",
        run: Some(&WithFlags(metadata::put)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv metadata patch",
        synopsis: "Changes the metadata of a secret",
        arguments: "[options] KEY",
        about: "Changes the given limits and custom metadata of a secret and keeps the others.",
        run: Some(&WithFlags(metadata::patch)),
        ..Command::DEFAULT
    },
    Command {
        name: "kv metadata delete",
        synopsis: "Deletes a secret with all versions",
        arguments: "[options] KEY",
        about: "Deletes a secret with all its versions and metadata permanently.",
        run: Some(&WithFlags(metadata::delete)),
        ..Command::DEFAULT
    },
];

/// Writes `body` to an API path, and prints the response.
fn write(invocation: &mut Invocation<'_, '_>, session: &Session, path: &str, body: &Value) -> Outcome {
    let response = session.send("PUT", path, Some(body)).context(&format!("Error writing data to {path}"))?;
    invocation.print_or_success(response, &format!("Success! Data written to: {path}"))
}
