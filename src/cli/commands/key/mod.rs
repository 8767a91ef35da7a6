//! `key`: manages the keys of a transit secrets engine through their life cycle.
//!
//! Each command for one key ends by printing the record of the key, `keys/NAME/metadata`.
//! [`policies`] finds the ACL policies that `describe` names.

mod policies;

use keystead_client::{KeyMetadata, documents};
use serde_json::{Map, Value, json};

use super::logical::{AFTER, LIMIT, list_page, trim_path};
use crate::cli::{
    CommaList, Command, Context, Envelope, Error, FIELD, Format, GoDuration, Invocation, Outcome,
    RequestError, Session, WithFlags, data, exit, flags, output, response,
};

/// Help text of `-mount`.
const MOUNT: &str = "Path of the transit secrets engine. The default is transit.";
/// Help text of `-description`.
const DESCRIPTION: &str = "Text that says what the key is for.";
/// Help text of `-alias`.
const ALIAS: &str = "Add another name for the key. This can be specified multiple times.";

/// Default values of a command for one key.
const ONE_KEY: Command = Command { arguments: "[options] KEY", ..Command::DEFAULT };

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
        run: Some(&WithFlags(create)),
        ..Command::DEFAULT
    },
    Command { name: "key list", synopsis: "Lists the keys", run: Some(&WithFlags(list)), ..Command::DEFAULT },
    Command {
        name: "key describe",
        synopsis: "Shows a key and the policies that allow its use",
        about: "Shows the record of a key, and what each ACL policy allows on the key. For the policies, the token \
                needs `list` and `read` on sys/policies/acl/*.\n\n\
                Each policy is checked alone. Another policy of the same token can deny a request, and a rule can \
                restrict its parameters.",
        run: Some(&WithFlags(describe)),
        ..ONE_KEY
    },
    Command {
        name: "key update",
        synopsis: "Changes the description or the aliases of a key",
        about: "Changes the description or the aliases of a key.\n\n    \
                $ {program} key update -alias=shop -remove-alias=store orders",
        run: Some(&WithFlags(update)),
        ..ONE_KEY
    },
    Command {
        name: "key tag",
        synopsis: "Sets or removes tags of a key",
        arguments: "[options] KEY [K=V...]",
        about: "Sets or removes tags of a key. Other tags are kept.\n\n    \
                $ {program} key tag -remove=owner orders team=shop stage=production",
        run: Some(&WithFlags(tag)),
        ..ONE_KEY
    },
    Command {
        name: "key rotate",
        synopsis: "Adds a new version to a key",
        about: "Adds a new version to a key, which then encrypts and signs. Older versions still decrypt and \
                verify. The new version of a signing key has another public key, and that of a wallet key has \
                another address.",
        run: Some(&WithFlags(rotate)),
        ..ONE_KEY
    },
    Command {
        name: "key disable",
        synopsis: "Stops all use of a key",
        about: "Stops all use of a key on all nodes, also decryption. `key enable` undoes it.",
        run: Some(&WithFlags(|invocation, flags| {
            change(invocation, flags, "disabling", "disable", &json!({}))
        })),
        ..ONE_KEY
    },
    Command {
        name: "key enable",
        synopsis: "Permits the use of a disabled key again",
        run: Some(&WithFlags(|invocation, flags| {
            change(invocation, flags, "enabling", "enable", &json!({}))
        })),
        ..ONE_KEY
    },
    Command {
        name: "key delete",
        synopsis: "Schedules the deletion of a key",
        about: "Stops all use of a key now, and destroys it after a waiting period. Nothing that it has encrypted \
                can be decrypted after that. Until then, `key cancel-deletion` keeps the key.",
        run: Some(&WithFlags(delete)),
        ..ONE_KEY
    },
    Command {
        name: "key cancel-deletion",
        synopsis: "Cancels the scheduled deletion of a key",
        about: "Cancels the scheduled deletion of a key. The key stays disabled until `key enable`.",
        run: Some(&WithFlags(|invocation, flags| {
            change(invocation, flags, "cancelling the deletion of", "cancel-deletion", &json!({}))
        })),
        ..ONE_KEY
    },
];

flags! {
    /// Flags of every command for one key.
    struct KeyFlags {
        mount: String = "transit" => MOUNT,
        field: Option<String> => FIELD,
    }
}

/// The key that a command line names.
struct NamedKey {
    session: Session,
    mount: String,
    /// Name, alias or id.
    name: String,
}

impl NamedKey {
    /// Takes the key from the only argument.
    fn open(invocation: &mut Invocation<'_, '_>, flags: &KeyFlags) -> Outcome<NamedKey> {
        invocation.expect_args(1)?;
        let name = invocation.args[0].clone();
        // With a slash, the request would reach another endpoint.
        if name.is_empty() || name.contains('/') {
            let text = format!("{name:?} is not the name of a key. Give the path of the engine with -mount");
            return Err(Error::new(text));
        }
        let (session, mount) = open_mount(invocation, &flags.mount)?;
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
    ) -> Outcome<Map<String, Value>> {
        self.data(invocation, doing, self.session.send("PUT", &self.path(suffix), Some(body)))
    }

    /// Returns the data of a response, and prints its warnings.
    /// `doing` is the verb for the error message.
    fn data(
        &self,
        invocation: &mut Invocation<'_, '_>,
        doing: &str,
        response: Result<Option<Envelope>, RequestError>,
    ) -> Outcome<Map<String, Value>> {
        let secret = response.map_err(|error| self.error(doing, &error))?.unwrap_or_default();
        secret.print_warnings(invocation.ui);
        Ok(secret.data.unwrap_or_default())
    }

    fn read_record(&self) -> Result<Map<String, Value>, RequestError> {
        let response = self.session.call("GET", &self.path("/metadata"), &[], None)?;
        Ok(Envelope::parse(&response.body).map_err(RequestError::Unreadable)?.data.unwrap_or_default())
    }

    /// Prints the record after a change whose response does not contain it.
    /// `done` says what has happened, for a token that may not read the record.
    fn print_after(&self, invocation: &mut Invocation<'_, '_>, flags: &KeyFlags, done: &str) -> Outcome {
        match self.read_record() {
            Ok(record) => print_record(invocation, flags, record),
            Err(error) => {
                let (name, cause) = (&self.name, error.cause());
                invocation
                    .ui
                    .warn(&format!("The key {name} was {done}, but its record cannot be read: {cause}"));
                // A script that asks for a field cannot continue without it.
                exit(if flags.field.is_some() { 2 } else { 0 })
            }
        }
    }

    /// Converts an error of the server.
    fn error(&self, doing: &str, error: &RequestError) -> Error {
        if error.status() != Some(404) {
            return Error::api(&format!("Error {doing} the key {}", self.name), error);
        }
        Error::new(format!("No key named {} at {}/", self.name, self.mount)).with_code(2)
    }
}

/// Returns the session and the path of the engine.
///
/// Checks the type of the engine first, because a KV engine would store the requests as secrets.
fn open_mount(invocation: &mut Invocation<'_, '_>, mount: &str) -> Outcome<(Session, String)> {
    let mount = trim_path(mount).to_owned();
    let mut session = invocation.session()?;
    session.disable_wrapping();
    // Unlike `sys/mounts`, this lists the mounts for every token that may use them.
    let response = session.preread("sys/internal/ui/mounts", &[]).context("Error listing the mounts")?;
    let engines = response.and_then(|secret| secret.field("secret")).unwrap_or_default();
    if engines[format!("{mount}/")]["type"] == "transit" {
        return Ok((session, mount));
    }
    let program = invocation.program.command();
    Err(Error::new(format!(
        "There is no transit secrets engine at {mount}/ that this token may use. Name one with -mount, or run \
         `{program} secrets enable transit`."
    )).with_code(2))
}

flags! {
    struct CreateFlags {
        type_: Option<String> =>
            "aes256-gcm96 (the default), aes128-gcm96, chacha20-poly1305, xchacha20-poly1305, ed25519, \
             ecdsa-p256, ecdsa-p384, ecdsa-p521, ecdsa-secp256k1, rsa-2048, rsa-3072, rsa-4096, ml-dsa or \
             hmac.",
        description: Option<String> => DESCRIPTION,
        alias: Option<CommaList> => ALIAS,
        tag: Vec<(String, String)> => "Tag of the key. This can be specified multiple times.",
        usage: Option<String> =>
            "Permit only encrypt-decrypt, sign-verify or generate-verify-mac. The default is all that the \
             type can do.",
        auto_rotate_period: Option<GoDuration> => "Rotate the key at this interval, at least one hour.",
        derived: Option<bool> => "Derive a separate key for each context that a client sends.",
        convergent_encryption: Option<bool> => "With -derived, equal plaintexts give equal ciphertexts.",
        exportable: Option<bool> => "Permit the export of the key. This cannot be undone.",
        deletion_allowed: Option<bool> =>
            "Permit the deletion of the key with a waiting period below 7 days, or none.",
        key_size: Option<i64> => "Size of an hmac key in bytes, from 32 to 512.",
        parameter_set: Option<String> => "Parameter set of an ml-dsa key: 44, 65 or 87.",
        hsm: Option<String> => "Create the key inside the HSM with this name in the server's configuration.",
        key: KeyFlags,
    }
}

fn create(invocation: &mut Invocation<'_, '_>, flags: &CreateFlags) -> Outcome {
    let body = data::given(json!({
        "fail_if_exists": true,
        "type": flags.type_,
        "description": flags.description,
        "aliases": flags.alias,
        "tags": (!flags.tag.is_empty()).then(|| data::object(&flags.tag)),
        "usage": flags.usage,
        "auto_rotate_period": flags.auto_rotate_period,
        "derived": flags.derived,
        "convergent_encryption": flags.convergent_encryption,
        "exportable": flags.exportable,
        "deletion_allowed": flags.deletion_allowed,
        "key_size": flags.key_size,
        "parameter_set": flags.parameter_set,
        "hsm": flags.hsm,
    }));
    let key = NamedKey::open(invocation, &flags.key)?;
    key.write(invocation, "creating", "", &body.into())?;
    key.print_after(invocation, &flags.key, "created")
}

flags! {
    struct ListFlags {
        mount: String = "transit" => MOUNT,
        after: Option<String> => AFTER,
        limit: Option<i64> => LIMIT,
    }
}

fn list(invocation: &mut Invocation<'_, '_>, flags: &ListFlags) -> Outcome {
    invocation.expect_args(0)?;
    let (session, mount) = open_mount(invocation, &flags.mount)?;
    let page = list_page(&session, &format!("{mount}/metadata"), flags.after.as_deref(), flags.limit)?
        .unwrap_or_default();
    let record = |name: &Value| page.key_info()?.get(name.as_str()?);
    let records = page.keys().into_iter().flatten().filter_map(record);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return output::print(ui, format, records.cloned().collect::<Value>().into());
    }
    let row = |name: &Value| {
        // The listing has only the name of a key that the token may not read.
        let key = documents::parse::<KeyMetadata>(record(name)?).map(|key| {
            let (state, version) = (key.state.to_string(), key.latest_version.to_string());
            [key.key_type, state, version, key.aliases.join(", "), key.description]
        });
        Some(std::iter::once(cell(name)).chain(key.unwrap_or_default()).collect())
    };
    let rows: Vec<Vec<_>> = page.keys().into_iter().flatten().filter_map(row).collect();
    ui.output(&output::table(&["Name", "Type", "State", "Version", "Aliases", "Description"], &rows));
    Ok(())
}

fn describe(invocation: &mut Invocation<'_, '_>, flags: &KeyFlags) -> Outcome {
    let key = NamedKey::open(invocation, flags)?;
    let mut record = key.read_record().map_err(|error| key.error("reading", &error))?;
    if flags.field.as_ref().is_some_and(|field| field != "policies") {
        return print_record(invocation, flags, record);
    }
    let allowed = policies::allowed_uses(&key.session, &key.mount, &response::read(&record.clone().into())?);
    record.insert("policies".to_owned(), json!(allowed.as_ref().ok()));
    let printed = print_record(invocation, flags, record);
    let code = invocation.report(printed);
    match allowed {
        Ok(allowed) if invocation.format == Format::Table && flags.field.is_none() => {
            let rows: Vec<_> = allowed.into_iter().map(|(name, uses)| vec![name, uses.join(", ")]).collect();
            invocation.ui.output(&format!("\n{}", output::table(&["Policy", "Allows"], &rows)));
        }
        Ok(_) => {}
        Err(error) if error.status() == Some(403) => invocation.ui.warn(
            "The policies of the key are not shown, because this token may not list and read sys/policies/acl/*.",
        ),
        Err(error) => return Err(Error::api("Error reading the policies", &error)),
    }
    exit(code)
}

flags! {
    struct UpdateFlags {
        description: Option<String> => DESCRIPTION,
        alias: Option<CommaList> => ALIAS,
        remove_alias: Option<CommaList> => "Remove an alias. This can be specified multiple times.",
        key: KeyFlags,
    }
}

fn update(invocation: &mut Invocation<'_, '_>, flags: &UpdateFlags) -> Outcome {
    if flags.description.is_none() && flags.alias.is_none() && flags.remove_alias.is_none() {
        return Err(Error::new("Nothing to change. Set -description, -alias or -remove-alias"));
    }
    let names = |list: &Option<CommaList>| list.as_ref().map_or(json!([]), |list| json!(list));
    let mut body = json!({ "aliases": names(&flags.alias), "remove_aliases": names(&flags.remove_alias) });
    if let Some(description) = flags.description.as_deref() {
        body["description"] = description.into();
    }
    change(invocation, &flags.key, "updating", "metadata", &body)
}

flags! {
    struct TagFlags {
        remove: Vec<String> => "Remove the tag with this name. This can be specified multiple times.",
        key: KeyFlags,
    }
}

fn tag(invocation: &mut Invocation<'_, '_>, flags: &TagFlags) -> Outcome {
    let tags = invocation.pairs()?;
    invocation.args.truncate(1);
    if tags.is_empty() && flags.remove.is_empty() {
        return Err(Error::new("Nothing to change. Give tags as K=V after the key, or set -remove"));
    }
    let body = json!({ "tags": tags, "remove_tags": flags.remove });
    change(invocation, &flags.key, "tagging", "metadata", &body)
}

fn rotate(invocation: &mut Invocation<'_, '_>, flags: &KeyFlags) -> Outcome {
    let key = NamedKey::open(invocation, flags)?;
    key.write(invocation, "rotating", "/rotate", &json!({}))?;
    key.print_after(invocation, flags, "rotated")
}

flags! {
    struct DeleteFlags {
        after: Option<GoDuration> =>
            "Waiting period. The default is 30 days. Less than 7 days needs deletion_allowed on the key.",
        key: KeyFlags,
    }
}

fn delete(invocation: &mut Invocation<'_, '_>, flags: &DeleteFlags) -> Outcome {
    let after = flags.after.map(|after| after.to_string());
    let query = after.as_deref().map(|after| ("after", after));
    let key = NamedKey::open(invocation, &flags.key)?;
    let response = key.session.delete(&key.path("/scheduled"), query.as_slice());
    let record = key.data(invocation, "scheduling the deletion of", response)?;
    print_record(invocation, &flags.key, record)
}

/// Sends `body` to an endpoint of the key that answers with the record, and prints it.
fn change(
    invocation: &mut Invocation<'_, '_>,
    flags: &KeyFlags,
    doing: &str,
    endpoint: &str,
    body: &Value,
) -> Outcome {
    let record =
        NamedKey::open(invocation, flags)?.write(invocation, doing, &format!("/{endpoint}"), body)?;
    print_record(invocation, flags, record)
}

/// Prints the record of a key, or the field of `-field`. A table omits the empty fields.
fn print_record(
    invocation: &mut Invocation<'_, '_>,
    flags: &KeyFlags,
    record: Map<String, Value>,
) -> Outcome {
    let mut record = Value::from(record);
    let (ui, format) = invocation.printer();
    if let Some(field) = &flags.field {
        return output::print_field(ui, format, field, record.get(field));
    }
    if format != Format::Table {
        return output::print(ui, format, record.into());
    }
    let public_key = record["public_key"].take();
    let rows = response::field_names::<KeyMetadata>()
        .iter()
        .map(|name| vec![(*name).to_owned(), cell(&record[*name])]);
    ui.output(&output::table(&["Key", "Value"], &rows.filter(|row| !row[1].is_empty()).collect::<Vec<_>>()));
    if let Some(public_key) = public_key.as_str().filter(|text| !text.is_empty()) {
        ui.output(&format!("\nPublic key:\n{}", public_key.trim_end()));
    }
    Ok(())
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
