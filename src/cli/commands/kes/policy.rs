//! `kes policy`: reads policies through the KES API, and changes them through the Vault API.

use std::path::Path;

use keystead_client::{KeyMetadata, documents};
use serde_json::{Value, json};

use super::{
    InfoFlags, JSON, KES_COMMAND, MountFlags, VAULT_COMMAND, arguments,
    client::{ClientFlags, KesClient},
    created_at, fail, list, print_info, text, transit_mount,
};
use crate::{
    cli::{
        Command, Context, Error, Invocation, Outcome, RequestError, WithFlags, exit, flags, session::Session,
    },
    policy::kes::is_valid_name,
    server::kes::{AccessRules, KesFile, is_identity},
};

/// Definitions of `kes policy` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "kes policy",
        synopsis: "Manages policies",
        about: "Manages the policies of KES identities. \"ls\", \"info\" and \"show\" call the KES API. The \
                other commands change the policies of a cluster, and need VAULT_ADDR and a token with sudo.",
        ..KES_COMMAND
    },
    Command {
        name: "kes policy ls",
        synopsis: "Lists policies",
        arguments: "[options] [PREFIX]",
        about: "Lists the policies whose names start with PREFIX.",
        run: Some(&WithFlags(|invocation, flags| list(invocation, flags, "Policy", "names"))),
        ..KES_COMMAND
    },
    Command {
        name: "kes policy info",
        synopsis: "Describes a policy",
        arguments: "[options] NAME",
        about: "Prints when and by whom a policy was created.",
        run: Some(&WithFlags(info)),
        ..KES_COMMAND
    },
    Command {
        name: "kes policy show",
        synopsis: "Prints the rules of a policy",
        arguments: "[options] NAME",
        about: "Prints the paths that a policy allows and denies.",
        run: Some(&WithFlags(show)),
        ..KES_COMMAND
    },
    Command {
        name: "kes policy create",
        synopsis: "Creates or replaces a policy of a cluster",
        arguments: "[options] NAME",
        about: "Creates or replaces a policy. A pattern is a path of the KES API. A final * matches any \
                rest. A path is allowed if it matches an -allow and no -deny.\n\n    $ {program} kes policy \
                create app -allow='/v1/key/generate/app-*' -allow='/v1/key/decrypt/app-*'",
        run: Some(&WithFlags(create)),
        ..VAULT_COMMAND
    },
    Command {
        name: "kes policy assign",
        synopsis: "Assigns a policy of a cluster to identities",
        arguments: "[options] NAME IDENTITY...",
        about: "Assigns a policy to identities. An identity has one policy, so it loses its previous one.\n\n    \
                $ {program} kes policy assign app $({program} kes identity of app.crt)",
        run: Some(&WithFlags(assign)),
        ..VAULT_COMMAND
    },
    Command {
        name: "kes policy rm",
        synopsis: "Deletes policies of a cluster",
        arguments: "[options] NAME...",
        about: "Deletes policies. Their identities lose all access.",
        run: Some(&WithFlags(|invocation, flags| remove(invocation, flags, "policies", "policy"))),
        ..VAULT_COMMAND
    },
    Command {
        name: "kes policy import",
        synopsis: "Imports the policies and identities of a KES configuration",
        arguments: "[options] FILE",
        about: "Imports the policies and identities of a configuration file of KES into a cluster:\n\n    \
                $ {program} kes policy import kes-config.yaml\n\nThe command changes nothing if the file \
                has a restriction that the import cannot enforce, or if the cluster has other rules for \
                one of its policies or identities, or if a pattern reaches keys that are not from KES. You can repeat it.",
        run: Some(&WithFlags(import)),
        ..VAULT_COMMAND
    },
];

fn fetch(invocation: &mut Invocation<'_, '_>, flags: &ClientFlags, route: &str) -> Outcome<Value> {
    let name = arguments(invocation, 1, 1)?.remove(0);
    let policy = KesClient::open(invocation, flags)?.call("GET", route, &name, None);
    policy.map_err(|why| fail(format!("failed to read policy {name:?}: {why}")))
}

fn info(invocation: &mut Invocation<'_, '_>, flags: &InfoFlags) -> Outcome {
    let policy = fetch(invocation, &flags.client, "/v1/policy/describe/")?;
    let date = created_at(&policy);
    let rows =
        [("Name", text(&policy, "name")), ("Date", &date), ("Created by", text(&policy, "created_by"))];
    print_info(invocation, flags.json, &policy, &rows)
}

flags! {
    struct ShowFlags {
        json: bool => JSON,
        client: ClientFlags,
    }
}

fn show(invocation: &mut Invocation<'_, '_>, flags: &ShowFlags) -> Outcome {
    let policy = fetch(invocation, &flags.client, "/v1/policy/read/")?;
    if !invocation.ui.prints_to_terminal() {
        invocation.ui.output(&policy.to_string());
        return Ok(());
    }
    print_info(invocation, flags.json, &policy, &rule_rows(&policy))
}

/// Returns a row for each pattern in a response of the KES API.
pub(super) fn rule_rows(policy: &Value) -> Vec<(&'static str, &str)> {
    let patterns = |label, field| {
        policy[field].as_object().into_iter().flatten().map(move |(pattern, _)| (label, pattern.as_str()))
    };
    patterns("Allow", "allow").chain(patterns("Deny", "deny")).collect()
}

flags! {
    struct CreateFlags {
        allow: Vec<String> => "Pattern of allowed paths; can be given more than once.",
        deny: Vec<String> => "Pattern of denied paths; can be given more than once.",
        transit: MountFlags,
    }
}

fn create(invocation: &mut Invocation<'_, '_>, flags: &CreateFlags) -> Outcome {
    let name = names(invocation, 1, 1)?.remove(0);
    if flags.allow.is_empty() {
        return Err(fail("name the allowed paths with -allow"));
    }
    let body = json!({ "allow": flags.allow, "deny": flags.deny });
    let (session, mount) = transit_mount(invocation, &flags.transit)?;
    write(&session, &format!("{mount}/kes/policies/{name}"), &body)?;
    invocation.success(&format!("Success! Wrote the KES policy: {name}"))
}

fn assign(invocation: &mut Invocation<'_, '_>, flags: &MountFlags) -> Outcome {
    let mut identities = names(invocation, 2, usize::MAX)?;
    let policy = identities.remove(0);
    if !identities.iter().all(|identity| is_identity(identity)) {
        return Err(fail("an identity is 64 hex digits; `kes identity of` prints it"));
    }
    let (session, mount) = transit_mount(invocation, flags)?;
    for identity in identities {
        write(&session, &format!("{mount}/kes/identities/{identity}"), &json!({ "policy": policy }))?;
        invocation.success(&format!("Success! Assigned the KES policy {policy} to: {identity}"))?;
    }
    Ok(())
}

/// Runs `policy rm` or `identity rm`. A missing name is an error, because a typo revokes nothing.
pub(super) fn remove(
    invocation: &mut Invocation<'_, '_>,
    flags: &MountFlags,
    folder: &str,
    noun: &str,
) -> Outcome {
    let names = names(invocation, 1, usize::MAX)?;
    let (session, mount) = transit_mount(invocation, flags)?;
    let mut code = 0;
    for name in names {
        let path = format!("{mount}/kes/{folder}/{name}");
        if read(&session, &path)?.is_none() {
            let error = Error::new(format!("The KES {noun} {name} does not exist in {mount}/")).with_code(2);
            code = invocation.report(Err(error));
            continue;
        }
        session.delete(&path, &[]).context(&format!("Error deleting {path}"))?;
        invocation.success(&format!("Success! Deleted the KES {noun}: {name}"))?;
    }
    exit(code)
}

/// Returns the arguments, which become parts of paths. Errors omit them: one may be an API key.
fn names(invocation: &mut Invocation<'_, '_>, least: usize, most: usize) -> Outcome<Vec<String>> {
    let names = arguments(invocation, least, most)?;
    match names.iter().position(|name| !is_valid_name(name)) {
        Some(at) => Err(fail(format!("argument {} is not a policy name or an identity", at + 1))),
        None => Ok(names),
    }
}

flags! {
    struct ImportFlags {
        ignore_unenforced: bool => "Import despite restrictions that are not enforced.",
        allow_other_keys: bool => "Import although a pattern reaches keys that are not from KES.",
        force: bool => "Replace policies and identities that differ from the file.",
        transit: MountFlags,
    }
}

fn import(invocation: &mut Invocation<'_, '_>, flags: &ImportFlags) -> Outcome {
    let path = arguments(invocation, 1, 1)?.remove(0);
    let environment = invocation.environment;
    let variables = |name: &str| environment.variable(name).map(str::to_owned);
    let (rules, unenforced) = KesFile::read(Path::new(&path), &variables)
        .and_then(read_rules)
        .map_err(|why| fail(format!("{path}: {why}")))?;
    for warning in rules.warnings.iter().chain(&unenforced) {
        invocation.ui.warn(&format!("WARNING! {warning}"));
    }
    if !unenforced.is_empty() && !flags.ignore_unenforced {
        let text = "nothing was imported. Deal with the settings above, then add -ignore-unenforced";
        return Err(fail(text));
    }

    let (session, mount) = transit_mount(invocation, &flags.transit)?;
    if !flags.allow_other_keys {
        let reached = other_keys_reached(&session, &mount, &rules)
            .context(&format!("Error reading the keys of {mount}/"))?;
        if !reached.is_empty() {
            let text = format!(
                "nothing was imported: these keys of {mount}/ are not from KES, and the policies reach them: {}. Use \
                 a mount of its own for KES (-mount), or add -allow-other-keys",
                reached.join(", ")
            );
            return Err(fail(text));
        }
    }
    let policies = rules.policies.iter().map(|(name, policy)| {
        (format!("{mount}/kes/policies/{name}"), json!({ "allow": policy.allow, "deny": policy.deny }))
    });
    let identities = rules.identities.iter();
    let identities =
        identities.map(|(id, policy)| (format!("{mount}/kes/identities/{id}"), json!({ "policy": policy })));
    let mut changes = Vec::new();
    for (path, body) in policies.chain(identities) {
        match read(&session, &path)? {
            Some(present) if has_fields(&present, &body) => {}
            Some(_) if !flags.force => {
                let text = format!("nothing was imported: {path} differs from the file. -force replaces it");
                return Err(fail(text));
            }
            _ => changes.push((path, body)),
        }
    }
    for (path, body) in &changes {
        write(&session, path, body)?;
    }

    let (policies, identities, written) = (rules.policies.len(), rules.identities.len(), changes.len());
    invocation.success(&format!(
        "Success! The mount {mount}/ has the file's policies ({policies}) and identities ({identities}). \
         Written now: {written}."
    ))?;
    if let Some(admin) = rules.admin {
        invocation.success(&format!(
            "\nThe admin is a setting of each node. To keep it, add this to the listener \"kes\":\n\n    \
             admin_identity = \"{admin}\""
        ))?;
    }
    Ok(())
}

/// Returns the keys of a mount that are not from KES, and that a policy of the file can use.
///
/// In KES, a `*` meant only the keys of that server.
fn other_keys_reached(
    session: &Session,
    mount: &str,
    rules: &AccessRules,
) -> Result<Vec<String>, RequestError> {
    const USES: [&str; 5] = ["generate", "encrypt", "decrypt", "hmac", "delete"];
    let (listed, mut reached) = (session.list(&format!("{mount}/keys"))?.unwrap_or_default(), Vec::new());
    for name in listed.keys().into_iter().flatten().filter_map(Value::as_str) {
        let paths = USES.map(|operation| format!("/v1/key/{operation}/{name}"));
        if rules.policies.values().any(|policy| paths.iter().any(|path| policy.allows(path))) {
            let metadata = session.preread(&format!("{mount}/keys/{name}/metadata"), &[])?;
            let metadata = documents::parse::<KeyMetadata>(&metadata.and_then(|found| found.data).into());
            // The KES API gives this tag to the keys that it creates.
            if !metadata.is_ok_and(|key| key.origin == "kes" || key.tags.contains_key("created_by")) {
                reached.push(name.to_owned());
            }
        }
    }
    Ok(reached)
}

/// Returns the rules of a file, and a message for each restriction that they do not include.
fn read_rules(mut file: KesFile<'_>) -> Result<(AccessRules, Vec<String>), String> {
    const VERIFY: &str = "set tls_require_and_verify_client_cert and tls_client_ca_file on the listener";
    let mut rules = file.access_rules(None)?;
    let mut unenforced = Vec::new();
    match file.verifies_clients()? {
        Some(true) => unenforced.push(format!("tls.auth is not imported: {VERIFY}")),
        None if file.is_old_format() => rules.warnings.push(format!(
            "Old releases of KES verify client certificates unless they run with --auth=off. For that, {VERIFY}"
        )),
        _ => {}
    }
    if file.text("log.audit")?.is_some_and(|level| !level.eq_ignore_ascii_case("off")) {
        rules.warnings.push("log.audit is not imported: use `audit enable`".to_owned());
    }
    for route in file.names("api") {
        if file.switch(&format!("api.{route}.skip_auth"))? == Some(true) {
            rules
                .warnings
                .push(format!("api.{route}.skip_auth is not imported: the route needs an identity"));
        }
        if file.duration(&format!("api.{route}.timeout"))?.is_some_and(|limit| !limit.is_zero()) {
            unenforced.push(format!(
                "api.{route}.timeout is not imported: set max_request_duration on the listener"
            ));
        }
    }
    // These settings configure the process and its key store. They do not limit clients.
    file.discard(&["address", "tls.key", "tls.cert", "tls.password", "tls.ca", "tls.proxy.header"]);
    file.discard(&["cache", "log.error", "keys", "keystore"]);
    unenforced.extend(file.unread().iter().map(|setting| format!("{setting} is unknown or not supported")));
    Ok((rules, unenforced))
}

/// Whether an object has all fields of `expected`, with the same values.
fn has_fields(object: &Value, expected: &Value) -> bool {
    expected.as_object().into_iter().flatten().all(|(name, value)| object[name] == *value)
}

fn read(session: &Session, path: &str) -> Outcome<Option<Value>> {
    let found = session.preread(path, &[]).context(&format!("Error reading {path}"))?;
    Ok(found.and_then(|found| found.data).map(Value::from))
}

fn write(session: &Session, path: &str, body: &Value) -> Outcome {
    session.send("POST", path, Some(body)).map(drop).context(&format!("Error writing {path}"))
}
