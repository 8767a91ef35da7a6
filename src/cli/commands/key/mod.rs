//! `key`: manages the keys of a transit secrets engine through their life cycle.
//!
//! Each command for one key ends by printing the record of the key, `keys/NAME/metadata`.
//! [`policies`] finds the ACL policies that `describe` names.

mod policies;

use serde_json::{Map, Value, json};

use super::logical::{AFTER, LIMIT, list_page, trim_path};
use crate::cli::{
    Command, FIELD, Flag, Format, Invocation, Kind, Outcome, RequestError, Secret, Session, data, output,
};

const MOUNT: Flag =
    Flag::new("mount", Kind::Text, "Path of the transit secrets engine. The default is transit.");
const DESCRIPTION: Flag = Flag::new("description", Kind::Text, "Text that says what the key is for.");
const ALIAS: Flag = Flag::new(
    "alias",
    Kind::CommaList,
    "Add another name for the key. This can be specified multiple times.",
);

/// Default values of a command for one key.
const ONE_KEY: Command = Command { arguments: "[options] KEY", flags: &[MOUNT, FIELD], ..Command::DEFAULT };

/// Definitions of `key` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "key",
        synopsis: "Manages keys for encryption and signing",
        about: "Manages the keys of a transit secrets engine. The argument KEY is the name, an alias or the id of \
                a key.\n\n    \
                $ {program} secrets enable transit\n    \
                $ {program} key create orders\n    \
                $ {program} write transit/encrypt/orders plaintext=aGVsbG8=",
        ..Command::DEFAULT
    },
    Command {
        name: "key create",
        synopsis: "Creates a key",
        arguments: "[options] NAME",
        about: "Creates a key. It fails if the name is in use.\n\n    \
                $ {program} key create -description=\"Customer orders\" -tag=team=shop orders\n    \
                $ {program} key create -type=ecdsa-secp256k1 -field=ethereum_address wallet",
        flags: CREATE_FLAGS,
        run: Some(create),
        ..Command::DEFAULT
    },
    Command {
        name: "key list",
        synopsis: "Lists the keys",
        flags: &[MOUNT, AFTER, LIMIT],
        run: Some(list),
        ..Command::DEFAULT
    },
    Command {
        name: "key describe",
        synopsis: "Shows a key and the policies that allow its use",
        about: "Shows the record of a key, and what each ACL policy allows on the key. For the policies, the token \
                needs `list` and `read` on sys/policies/acl/*.\n\n\
                Each policy is checked alone. Another policy of the same token can deny a request, and a rule can \
                restrict its parameters.",
        run: Some(describe),
        ..ONE_KEY
    },
    Command {
        name: "key update",
        synopsis: "Changes the description or the aliases of a key",
        about: "Changes the description or the aliases of a key.\n\n    \
                $ {program} key update -alias=shop -remove-alias=store orders",
        flags: &[
            DESCRIPTION,
            ALIAS,
            Flag::new(
                "remove-alias",
                Kind::CommaList,
                "Remove an alias. This can be specified multiple times.",
            ),
            MOUNT,
            FIELD,
        ],
        run: Some(update),
        ..ONE_KEY
    },
    Command {
        name: "key tag",
        synopsis: "Sets or removes tags of a key",
        arguments: "[options] KEY [K=V...]",
        about: "Sets or removes tags of a key. Other tags are kept.\n\n    \
                $ {program} key tag -remove=owner orders team=shop stage=production",
        flags: &[
            Flag::new(
                "remove",
                Kind::List,
                "Remove the tag with this name. This can be specified multiple times.",
            ),
            MOUNT,
            FIELD,
        ],
        run: Some(tag),
        ..ONE_KEY
    },
    Command {
        name: "key rotate",
        synopsis: "Adds a new version to a key",
        about: "Adds a new version to a key, which then encrypts and signs. Older versions still decrypt and \
                verify. The new version of a signing key has another public key, and that of a wallet key has \
                another address.",
        run: Some(rotate),
        ..ONE_KEY
    },
    Command {
        name: "key disable",
        synopsis: "Stops all use of a key",
        about: "Stops all use of a key on all nodes, also decryption. `key enable` undoes it.",
        run: Some(|invocation| change(invocation, "disabling", "disable", &json!({}))),
        ..ONE_KEY
    },
    Command {
        name: "key enable",
        synopsis: "Permits the use of a disabled key again",
        run: Some(|invocation| change(invocation, "enabling", "enable", &json!({}))),
        ..ONE_KEY
    },
    Command {
        name: "key delete",
        synopsis: "Schedules the deletion of a key",
        about: "Stops all use of a key now, and destroys it after a waiting period. Nothing that it has encrypted \
                can be decrypted after that. Until then, `key cancel-deletion` keeps the key.",
        flags: &[
            Flag::new(
                "after",
                Kind::Duration,
                "Waiting period. The default is 30 days. Less than 7 days needs deletion_allowed on the key.",
            ),
            MOUNT,
            FIELD,
        ],
        run: Some(delete),
        ..ONE_KEY
    },
    Command {
        name: "key cancel-deletion",
        synopsis: "Cancels the scheduled deletion of a key",
        about: "Cancels the scheduled deletion of a key. The key stays disabled until `key enable`.",
        run: Some(|invocation| {
            change(invocation, "cancelling the deletion of", "cancel-deletion", &json!({}))
        }),
        ..ONE_KEY
    },
];

/// Flags of `key create`. Those with one value are sent as the field of the same name.
const CREATE_FLAGS: &[Flag] = &[
    Flag::new(
        "type",
        Kind::Text,
        "aes256-gcm96 (the default), aes128-gcm96, chacha20-poly1305, xchacha20-poly1305, ed25519, ecdsa-p256, \
         ecdsa-p384, ecdsa-p521, ecdsa-secp256k1, rsa-2048, rsa-3072, rsa-4096, ml-dsa or hmac.",
    ),
    DESCRIPTION,
    ALIAS,
    Flag::new("tag", Kind::Map, "Tag of the key. This can be specified multiple times."),
    Flag::new(
        "usage",
        Kind::Text,
        "Permit only encrypt-decrypt, sign-verify or generate-verify-mac. The default is all that the type can do.",
    ),
    Flag::new("auto-rotate-period", Kind::Duration, "Rotate the key at this interval, at least one hour."),
    Flag::new("derived", Kind::Bool, "Derive a separate key for each context that a client sends."),
    Flag::new("convergent-encryption", Kind::Bool, "With -derived, equal plaintexts give equal ciphertexts."),
    Flag::new("exportable", Kind::Bool, "Permit the export of the key. This cannot be undone."),
    Flag::new(
        "deletion-allowed",
        Kind::Bool,
        "Permit the deletion of the key with a waiting period below 7 days, or none.",
    ),
    Flag::new("key-size", Kind::Int, "Size of an hmac key in bytes, from 32 to 512."),
    Flag::new("parameter-set", Kind::Text, "Parameter set of an ml-dsa key: 44, 65 or 87."),
    Flag::new(
        "hsm",
        Kind::Text,
        "Create the key inside the HSM with this name in the server's configuration.",
    ),
    MOUNT,
    FIELD,
];

/// The fields of a record in the order of the table. The public key is printed below the table.
const ROWS: [&str; 21] = [
    "name",
    "id",
    "aliases",
    "description",
    "tags",
    "type",
    "parameter_set",
    "usage",
    "state",
    "deletion_time",
    "origin",
    "hsm",
    "derived",
    "exportable",
    "deletion_allowed",
    "latest_version",
    "min_decryption_version",
    "creation_time",
    "update_time",
    "next_rotation_time",
    "ethereum_address",
];

/// The key that a command line names.
struct NamedKey {
    session: Session,
    mount: String,
    /// Name, alias or id.
    name: String,
}

impl NamedKey {
    /// Takes the key from the only argument.
    fn open(invocation: &mut Invocation<'_, '_>) -> Result<NamedKey, i32> {
        invocation.expect_args(1)?;
        let name = invocation.args[0].clone();
        // With a slash, the request would reach another endpoint.
        if name.is_empty() || name.contains('/') {
            let text = format!("{name:?} is not the name of a key. Give the path of the engine with -mount");
            return Err(invocation.fail(&text));
        }
        let (session, mount) = open_mount(invocation)?;
        Ok(NamedKey { session, mount, name })
    }

    fn path(&self, suffix: &str) -> String {
        format!("{}/keys/{}{suffix}", self.mount, self.name)
    }

    /// Sends `body` to the path of the key with `suffix`. Returns the data of the response.
    fn write(
        &self,
        invocation: &mut Invocation<'_, '_>,
        doing: &str,
        suffix: &str,
        body: &Value,
    ) -> Result<Map<String, Value>, i32> {
        self.data(invocation, doing, self.session.send("PUT", &self.path(suffix), Some(body)))
    }

    /// Returns the data of a response, and prints its warnings or its error.
    /// `doing` is the verb for the error message.
    fn data(
        &self,
        invocation: &mut Invocation<'_, '_>,
        doing: &str,
        response: Result<Option<Secret>, RequestError>,
    ) -> Result<Map<String, Value>, i32> {
        let secret = response.map_err(|error| self.report(invocation, doing, &error))?.unwrap_or_default();
        secret.print_warnings(invocation.ui);
        Ok(secret.data.unwrap_or_default())
    }

    fn read_record(&self) -> Result<Map<String, Value>, RequestError> {
        let response = self.session.call("GET", &self.path("/metadata"), &[], None)?;
        Ok(Secret::parse(&response.body).map_err(RequestError::Unreadable)?.data.unwrap_or_default())
    }

    /// Prints the record after a change whose response does not contain it.
    /// `done` says what has happened, for a token that may not read the record.
    fn print_after(&self, invocation: &mut Invocation<'_, '_>, done: &str) -> i32 {
        match self.read_record() {
            Ok(record) => print_record(invocation, record),
            Err(error) => {
                let (name, cause) = (&self.name, error.cause());
                invocation
                    .ui
                    .warn(&format!("The key {name} was {done}, but its record cannot be read: {cause}"));
                // A script that asks for a field cannot continue without it.
                if invocation.flags.has("field") { 2 } else { 0 }
            }
        }
    }

    /// Prints an error of the server, and returns the exit code.
    fn report(&self, invocation: &mut Invocation<'_, '_>, doing: &str, error: &RequestError) -> i32 {
        if error.status() != Some(404) {
            return invocation.report_api_error(&format!("Error {doing} the key {}", self.name), error);
        }
        invocation.ui.error(&format!("No key named {} at {}/", self.name, self.mount));
        2
    }
}

/// Returns the session and the path of the engine.
///
/// Checks the type of the engine first, because a KV engine would store the requests as secrets.
fn open_mount(invocation: &mut Invocation<'_, '_>) -> Result<(Session, String), i32> {
    let mount = trim_path(invocation.flags.text("mount").unwrap_or("transit")).to_owned();
    let mut session = invocation.session()?;
    session.disable_wrapping();
    // Unlike `sys/mounts`, this lists the mounts for every token that may use them.
    let response = session.preread("sys/internal/ui/mounts", &[]);
    let response =
        response.map_err(|error| invocation.report_api_error("Error listing the mounts", &error))?;
    let engines = response.and_then(|secret| secret.field("secret")).unwrap_or_default();
    if engines[format!("{mount}/")]["type"] == "transit" {
        return Ok((session, mount));
    }
    let program = invocation.program.command();
    invocation.ui.error(&format!(
        "There is no transit secrets engine at {mount}/ that this token may use. Name one with -mount, or run \
         `{program} secrets enable transit`."
    ));
    Err(2)
}

fn create(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let (flags, mut body) = (&invocation.flags, json!({ "fail_if_exists": true }));
    for Flag { name, kind, .. } in CREATE_FLAGS.iter().filter(|flag| flags.has(flag.name)) {
        let (field, value) = match (*name, kind) {
            ("mount" | "field", _) => continue,
            ("alias", _) => ("aliases", flags.list(name).into()),
            ("tag", _) => ("tags", flags.pairs(name).into_iter().collect()),
            (field, Kind::Bool) => (field, flags.bool(name).into()),
            (field, Kind::Int) => (field, flags.int(name).into()),
            (field, Kind::Duration) => (field, flags.go_duration(name).map(|time| time.to_string()).into()),
            (field, _) => (field, Value::from(flags.text(name))),
        };
        body[field.replace('-', "_")] = value;
    }
    let key = NamedKey::open(invocation)?;
    key.write(invocation, "creating", "", &body)?;
    Ok(key.print_after(invocation, "created"))
}

fn list(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let (session, mount) = open_mount(invocation)?;
    let page = list_page(invocation, &session, &format!("{mount}/metadata"))?.unwrap_or_default();
    let record = |name: &Value| page.key_info()?.get(name.as_str()?);
    let records = page.keys().into_iter().flatten().filter_map(record);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return Ok(output::print(ui, format, records.cloned().collect::<Value>().into()));
    }
    let columns = ["name", "type", "state", "latest_version", "aliases", "description"];
    let rows: Vec<_> = records.map(|record| columns.map(|name| cell(&record[name])).to_vec()).collect();
    ui.output(&output::table(&["Name", "Type", "State", "Version", "Aliases", "Description"], &rows));
    Ok(0)
}

fn describe(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let key = NamedKey::open(invocation)?;
    let mut record = key.read_record().map_err(|error| key.report(invocation, "reading", &error))?;
    let field = invocation.flags.text("field").map(str::to_owned);
    if field.as_ref().is_some_and(|field| field != "policies") {
        return Ok(print_record(invocation, record));
    }
    let allowed = policies::allowed_uses(&key.session, &key.mount, &record);
    record.insert("policies".to_owned(), json!(allowed.as_ref().ok()));
    let code = print_record(invocation, record);
    match allowed {
        Ok(allowed) if invocation.format == Format::Table && field.is_none() => {
            let rows: Vec<_> = allowed.into_iter().map(|(name, uses)| vec![name, uses.join(", ")]).collect();
            invocation.ui.output(&format!("\n{}", output::table(&["Policy", "Allows"], &rows)));
        }
        Ok(_) => {}
        Err(error) if error.status() == Some(403) => invocation.ui.warn(
            "The policies of the key are not shown, because this token may not list and read sys/policies/acl/*.",
        ),
        Err(error) => return Err(invocation.report_api_error("Error reading the policies", &error)),
    }
    Ok(code)
}

fn update(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let flags = &invocation.flags;
    if !["description", "alias", "remove-alias"].iter().any(|name| flags.has(name)) {
        return Err(invocation.fail("Nothing to change. Set -description, -alias or -remove-alias"));
    }
    let mut body = json!({ "aliases": flags.list("alias"), "remove_aliases": flags.list("remove-alias") });
    if let Some(description) = flags.text("description") {
        body["description"] = description.into();
    }
    change(invocation, "updating", "metadata", &body)
}

fn tag(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let pairs = invocation.args.split_off(invocation.args.len().min(1));
    let tags = data::parse(&pairs, invocation.ui)
        .map_err(|why| invocation.fail(&format!("Failed to parse K=V data: {why}")))?;
    if tags.is_empty() && !invocation.flags.has("remove") {
        return Err(invocation.fail("Nothing to change. Give tags as K=V after the key, or set -remove"));
    }
    let body = json!({ "tags": tags, "remove_tags": invocation.flags.list("remove") });
    change(invocation, "tagging", "metadata", &body)
}

fn rotate(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let key = NamedKey::open(invocation)?;
    key.write(invocation, "rotating", "/rotate", &json!({}))?;
    Ok(key.print_after(invocation, "rotated"))
}

fn delete(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let after = invocation.flags.go_duration("after").map(|after| after.to_string());
    let query = after.as_deref().map(|after| ("after", after));
    let key = NamedKey::open(invocation)?;
    let response = key.session.delete(&key.path("/scheduled"), query.as_slice());
    let record = key.data(invocation, "scheduling the deletion of", response)?;
    Ok(print_record(invocation, record))
}

/// Sends `body` to an endpoint of the key that answers with the record, and prints it.
fn change(invocation: &mut Invocation<'_, '_>, doing: &str, endpoint: &str, body: &Value) -> Outcome {
    let record = NamedKey::open(invocation)?.write(invocation, doing, &format!("/{endpoint}"), body)?;
    Ok(print_record(invocation, record))
}

/// Prints the record of a key, or the field of `-field`. A table omits the empty fields.
fn print_record(invocation: &mut Invocation<'_, '_>, record: Map<String, Value>) -> i32 {
    let (field, record) = (invocation.flags.text("field").map(str::to_owned), Value::from(record));
    let (ui, format) = invocation.printer();
    if let Some(field) = field {
        return output::print_field(ui, format, &field, record.get(&field));
    }
    if format != Format::Table {
        return output::print(ui, format, record.into());
    }
    let rows = ROWS.iter().map(|name| vec![(*name).to_owned(), cell(&record[*name])]);
    ui.output(&output::table(&["Key", "Value"], &rows.filter(|row| !row[1].is_empty()).collect::<Vec<_>>()));
    if let Some(public_key) = record["public_key"].as_str().filter(|text| !text.is_empty()) {
        ui.output(&format!("\nPublic key:\n{}", public_key.trim_end()));
    }
    0
}

/// Formats a field of a record for a table.
fn cell(value: &Value) -> String {
    let parts: Vec<_> = match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items.iter().map(cell).collect(),
        Value::Object(tags) => tags.iter().map(|(name, value)| format!("{name}={}", cell(value))).collect(),
        value => vec![output::format_go(value)],
    };
    parts.join(", ")
}
