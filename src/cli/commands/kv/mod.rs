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

use super::logical::{AFTER, LIMIT};
use crate::cli::{Command, FIELD, Flag, Invocation, Kind, Outcome, Session};

const MOUNT: Flag = Flag::new("mount", Kind::Text, "Path of the KV engine. KEY is then relative to it.");

const VERSIONS: Flag = Flag::new("versions", Kind::CommaList, "Version numbers, separated by commas.");

const CAS_REQUIRED: Flag = Flag::new("cas-required", Kind::Bool, "Refuse writes without -cas.");

const MAX_VERSIONS: Flag =
    Flag::new("max-versions", Kind::Int, "Number of versions to keep; 0 uses the setting of the engine.");

const DELETE_VERSION_AFTER: Flag = Flag::new(
    "delete-version-after",
    Kind::Duration,
    "Time after which a version is deleted; 0s uses the setting of the engine.",
);

const CUSTOM_METADATA: Flag =
    Flag::new("custom-metadata", Kind::Map, "Custom metadata, key=value; can be given more than once.");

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
        flags: &[
            FIELD,
            MOUNT,
            Flag::new(
                "cas",
                Kind::Int,
                "Write only if this is the current version; 0 writes only a new secret.",
            ),
        ],
        takes_pairs: true,
        run: Some(put::run),
        ..Command::DEFAULT
    },
    Command {
        name: "kv patch",
        synopsis: "Changes some fields of a secret",
        arguments: "[options] KEY [DATA K=V...]",
        about: "Changes the given fields of a secret and keeps the others. This creates a new version.",
        flags: &[
            FIELD,
            MOUNT,
            Flag::new("cas", Kind::Int, "Write only if this is the current version."),
            Flag::new(
                "method",
                Kind::Text,
                "\"patch\" lets the server change the secret, \"rw\" reads and writes it. The default is patch, or rw if \
                 the policy does not allow patch.",
            ),
            Flag::new("remove-data", Kind::List, "Field to remove; can be given more than once."),
        ],
        takes_pairs: true,
        run: Some(patch::run),
        ..Command::DEFAULT
    },
    Command {
        name: "kv rollback",
        synopsis: "Restores an earlier version",
        arguments: "[options] KEY",
        about: "Writes the data of an earlier version as a new version.",
        flags: &[MOUNT, Flag::new("version", Kind::Int, "Number of the earlier version.")],
        run: Some(rollback::run),
        ..Command::DEFAULT
    },
    Command {
        name: "kv enable-versioning",
        synopsis: "Upgrades a KV engine from version 1 to 2",
        arguments: "[options] PATH",
        about: "Upgrades a KV engine from version 1 to 2. Existing data become version 1 of each secret. \
                This cannot be undone.",
        run: Some(enable_versioning::run),
        ..Command::DEFAULT
    },
    Command {
        name: "kv get",
        synopsis: "Reads a secret",
        arguments: "[options] KEY",
        about: "Reads a secret. The default is the newest version.",
        flags: &[FIELD, MOUNT, Flag::new("version", Kind::Int, "Number of the version.")],
        run: Some(get::run),
        ..Command::DEFAULT
    },
    Command {
        name: "kv list",
        synopsis: "Lists secrets",
        arguments: "[options] [PREFIX]",
        about: "Lists the secrets under a prefix. A name that ends with a slash is a folder.",
        flags: &[AFTER, LIMIT, MOUNT],
        run: Some(list::run),
        ..Command::DEFAULT
    },
    Command {
        name: "kv delete",
        synopsis: "Deletes versions",
        arguments: "[options] KEY",
        about: "Deletes the newest version of a secret, or the given versions. In KV version 2, \"kv \
                undelete\" restores them.",
        flags: &[FIELD, MOUNT, VERSIONS],
        run: Some(delete::run),
        ..Command::DEFAULT
    },
    Command {
        name: "kv undelete",
        synopsis: "Restores deleted versions",
        arguments: "[options] KEY",
        about: "Restores deleted versions of a secret.",
        flags: &[MOUNT, VERSIONS],
        run: Some(versions::undelete),
        ..Command::DEFAULT
    },
    Command {
        name: "kv destroy",
        synopsis: "Destroys versions permanently",
        arguments: "[options] KEY",
        about: "Destroys the data of the given versions permanently.",
        flags: &[MOUNT, VERSIONS],
        run: Some(versions::destroy),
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
        flags: &[FIELD, MOUNT],
        run: Some(metadata::get),
        ..Command::DEFAULT
    },
    Command {
        name: "kv metadata put",
        synopsis: "Sets the metadata of a secret",
        arguments: "[options] KEY",
        about: "Sets the limits and the custom metadata of a secret. Existing custom metadata are replaced. \
                If the secret does not exist, this creates it without a version.",
        flags: &[MOUNT, CAS_REQUIRED, MAX_VERSIONS, DELETE_VERSION_AFTER, CUSTOM_METADATA],
        run: Some(metadata::put),
        ..Command::DEFAULT
    },
    Command {
        name: "kv metadata patch",
        synopsis: "Changes the metadata of a secret",
        arguments: "[options] KEY",
        about: "Changes the given limits and custom metadata of a secret and keeps the others.",
        flags: &[
            MOUNT,
            CAS_REQUIRED,
            MAX_VERSIONS,
            DELETE_VERSION_AFTER,
            CUSTOM_METADATA,
            Flag::new(
                "remove-custom-metadata",
                Kind::List,
                "Key of the custom metadata to remove; can be given more than once.",
            ),
        ],
        run: Some(metadata::patch),
        ..Command::DEFAULT
    },
    Command {
        name: "kv metadata delete",
        synopsis: "Deletes a secret with all versions",
        arguments: "[options] KEY",
        about: "Deletes a secret with all its versions and metadata permanently.",
        flags: &[MOUNT],
        run: Some(metadata::delete),
        ..Command::DEFAULT
    },
];

/// Writes `body` to an API path, and prints the response.
fn write(invocation: &mut Invocation<'_, '_>, session: &Session, path: &str, body: &Value) -> Outcome {
    let response = session.send("PUT", path, Some(body));
    let response = response
        .map_err(|error| invocation.report_api_error(&format!("Error writing data to {path}"), &error))?;
    Ok(invocation.print_or_success(response, &format!("Success! Data written to: {path}")))
}
