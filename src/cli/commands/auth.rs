//! `auth`: enables, tunes, moves and disables auth methods.

use serde_json::{Map, Value};

use super::{
    logical::trim_path,
    secrets::{list, options, remount, restore},
};
use crate::{
    cli::{Command, Flag, Invocation, Kind, Outcome},
    logical::json,
};

const TOKEN_TYPE: Flag = Flag::new("token-type", Kind::Text, "Type of the tokens that the method issues.");
const VERSION: Flag = Flag::new("version", Kind::Int, "Short for -options=version=N.");

/// Definitions of `auth` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command {
        name: "auth",
        synopsis: "Manages auth methods",
        about: "Manages auth methods, with which users and machines log in.",
        ..Command::DEFAULT
    },
    Command {
        name: "auth enable",
        synopsis: "Enables an auth method",
        arguments: "[options] TYPE",
        about: "Enables an auth method. By default its path is its type:\n\n    \
                $ {program} auth enable approle",
        flags: &[
            Flag::new("path", Kind::Text, "Path of the method; by default its type."),
            options::DESCRIPTION,
            options::DEFAULT_LEASE_TTL,
            options::MAX_LEASE_TTL,
            options::OPTIONS,
            Flag::new("local", Kind::Bool, "Do not replicate the method to other clusters."),
            Flag::new("seal-wrap", Kind::Bool, "Also encrypt critical values with the seal."),
            Flag::new(
                "external-entropy-access",
                Kind::Bool,
                "Allow the method to use the entropy source of the seal.",
            ),
            options::PLUGIN_NAME,
            options::PLUGIN_VERSION,
            options::AUDIT_NON_HMAC_REQUEST_KEYS,
            options::AUDIT_NON_HMAC_RESPONSE_KEYS,
            options::LISTING_VISIBILITY,
            options::PASSTHROUGH_REQUEST_HEADERS,
            options::ALLOWED_RESPONSE_HEADERS,
            options::IDENTITY_TOKEN_KEY,
            options::TRIM_SLASHES,
            VERSION,
            TOKEN_TYPE,
        ],
        run: Some(enable),
        ..Command::DEFAULT
    },
    Command {
        name: "auth disable",
        synopsis: "Disables an auth method and revokes its tokens",
        arguments: "[options] PATH",
        about: "Disables an auth method. All tokens that it issued are revoked immediately. Within three \
                days, \"auth restore\" brings it back, unless -force was given.",
        flags: &[Flag::new(
            "force",
            Kind::Bool,
            "Delete the method permanently. \"auth restore\" cannot bring it back.",
        )],
        run: Some(disable),
        ..Command::DEFAULT
    },
    Command {
        name: "auth list",
        synopsis: "Lists the enabled auth methods",
        about: "Lists the enabled auth methods by path.",
        flags: &[Flag::new("detailed", Kind::Bool, "Show all properties.")],
        run: Some(list::run_auth),
        ..Command::DEFAULT
    },
    Command {
        name: "auth tune",
        synopsis: "Tunes an auth method",
        arguments: "[options] PATH",
        about: "Changes the given options of an enabled auth method:\n\n    \
                $ {program} auth tune -default-lease-ttl=72h approle",
        flags: &[
            options::DESCRIPTION,
            options::DEFAULT_LEASE_TTL,
            options::MAX_LEASE_TTL,
            options::OPTIONS,
            options::AUDIT_NON_HMAC_REQUEST_KEYS,
            options::AUDIT_NON_HMAC_RESPONSE_KEYS,
            options::LISTING_VISIBILITY,
            options::PASSTHROUGH_REQUEST_HEADERS,
            options::ALLOWED_RESPONSE_HEADERS,
            options::PLUGIN_VERSION,
            options::IDENTITY_TOKEN_KEY,
            options::TRIM_SLASHES,
            VERSION,
            TOKEN_TYPE,
            Flag::new("user-lockout-threshold", Kind::Int, "Failed logins after which a user is locked out."),
            Flag::new("user-lockout-duration", Kind::Duration, "Duration of the lockout."),
            Flag::new(
                "user-lockout-counter-reset-duration",
                Kind::Duration,
                "Time after which failed logins are forgotten.",
            ),
            Flag::new("user-lockout-disable", Kind::Bool, "Disable the lockout."),
        ],
        run: Some(tune),
        ..Command::DEFAULT
    },
    Command {
        name: "auth move",
        synopsis: "Moves an auth method to another path",
        arguments: "[options] SOURCE DESTINATION",
        about: "Moves an auth method with its roles and users to another path. Its tokens are revoked, so \
                users have to log in again.",
        run: Some(remount::run_auth),
        ..Command::DEFAULT
    },
    Command {
        name: "auth restore",
        synopsis: "Restores a disabled auth method",
        arguments: "[options] PATH | UUID",
        about: "Restores a disabled auth method with its roles, users and tokens:\n\n    \
                $ {program} auth restore approle",
        flags: &[Flag::new("to", Kind::Text, "Restore it at this path instead.")],
        run: Some(restore::run_auth),
        ..Command::DEFAULT
    },
    Command {
        name: "auth help",
        synopsis: "Prints usage for an auth method",
        arguments: "[options] TYPE | PATH",
        run: Some(help),
        ..Command::DEFAULT
    },
];

fn enable(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let flags = &invocation.flags;
    let kind = options::mount_type(flags, &invocation.args[0]);
    let path = flags.text("path").map(trim_path).filter(|path| !path.is_empty()).unwrap_or(&kind).to_owned();
    let mut body = options::enable_body(flags, &kind);
    if let Some(token_type) = flags.text("token-type") {
        body["config"]["token_type"] = token_type.into();
    }
    let session = invocation.session()?;
    let response = session.send("POST", &format!("sys/auth/{path}"), Some(&body));
    response.map_err(|error| invocation.report_api_error(&format!("Error enabling {kind} auth"), &error))?;
    invocation.ui.output(&format!("Success! Enabled {kind} auth method at: {path}/"));
    Ok(0)
}

fn disable(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    let force: &[(&str, &str)] = if invocation.flags.bool("force") { &[("force", "true")] } else { &[] };
    let session = invocation.session()?;
    let response = session.delete(&format!("sys/auth/{path}"), force);
    let doing = format!("Error disabling auth method at {path}/");
    response.map_err(|error| invocation.report_api_error(&doing, &error))?;
    invocation.ui.output(&format!("Success! Disabled the auth method (if it existed) at: {path}/"));
    Ok(0)
}

fn tune(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    let flags = &invocation.flags;
    let ttl = |flag: &str| flags.go_duration(flag).filter(|ttl| ttl.0 != 0).map(|ttl| ttl.to_string());
    let mut body = json::object([
        ("default_lease_ttl", ttl("default-lease-ttl").unwrap_or_default().into()),
        ("max_lease_ttl", ttl("max-lease-ttl").unwrap_or_default().into()),
        ("options", options::options(flags)),
    ]);
    for (flag, field) in [("description", "description"), ("token-type", "token_type")] {
        if let Some(text) = flags.text(flag) {
            body.insert(field.to_owned(), text.into());
        }
    }
    options::add_given(flags, &mut body);
    let mut lockout = Map::new();
    if let Some(threshold) = flags.int("user-lockout-threshold") {
        lockout.insert("lockout_threshold".to_owned(), threshold.to_string().into());
    }
    for (flag, field) in [
        ("user-lockout-duration", "lockout_duration"),
        ("user-lockout-counter-reset-duration", "lockout_counter_reset_duration"),
    ] {
        if let Some(time) = flags.go_duration(flag) {
            lockout.insert(field.to_owned(), time.to_string().into());
        }
    }
    if flags.has("user-lockout-disable") {
        lockout.insert("lockout_disable".to_owned(), flags.bool("user-lockout-disable").into());
    }
    if !lockout.is_empty() {
        body.insert("user_lockout_config".to_owned(), lockout.into());
    }
    let session = invocation.session()?;
    let response = session.send("POST", &format!("sys/mounts/auth/{path}/tune"), Some(&Value::Object(body)));
    response
        .map_err(|error| invocation.report_api_error(&format!("Error tuning auth method {path}/"), &error))?;
    invocation.ui.output(&format!("Success! Tuned the auth method at: {path}/"));
    Ok(0)
}

fn help(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let name = trim_path(&invocation.args[0]).to_owned();
    let text = match super::login::help(&name) {
        Some(text) => text,
        None => {
            let session = invocation.session()?;
            let response = session.read("sys/auth", &[]);
            let response = response
                .map_err(|error| invocation.report_api_error("Error listing auth methods", &error))?;
            let mounts = response.and_then(|secret| secret.data).unwrap_or_default();
            let kind = mounts.get(&format!("{name}/")).and_then(|mount| mount["type"].as_str());
            match kind.and_then(super::login::help) {
                Some(text) => text,
                None => {
                    let text = format!("No auth method available on the server at \"{name}/\"");
                    return Err(invocation.fail(&text));
                }
            }
        }
    };
    invocation.ui.output(text);
    Ok(0)
}
