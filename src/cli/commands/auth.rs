//! `auth`: enables, tunes, moves and disables auth methods.

use serde_json::{Value, json};

use super::{
    logical::trim_path,
    secrets::{list, options, remount, restore},
};
use crate::cli::{Command, Context, Error, GoDuration, Invocation, NoFlags, Outcome, WithFlags, data, flags};

/// Help text of `-token-type`.
const TOKEN_TYPE: &str = "Type of the tokens that the method issues.";
/// Help text of `-version`.
const VERSION: &str = "Short for -options=version=N.";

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
        run: Some(&WithFlags(enable)),
        ..Command::DEFAULT
    },
    Command {
        name: "auth disable",
        synopsis: "Disables an auth method and revokes its tokens",
        arguments: "[options] PATH",
        about: "Disables an auth method. All tokens that it issued are revoked immediately. Within three \
                days, \"auth restore\" brings it back, unless -force was given.",
        run: Some(&WithFlags(disable)),
        ..Command::DEFAULT
    },
    Command {
        name: "auth list",
        synopsis: "Lists the enabled auth methods",
        about: "Lists the enabled auth methods by path.",
        run: Some(&WithFlags(list::run_auth)),
        ..Command::DEFAULT
    },
    Command {
        name: "auth tune",
        synopsis: "Tunes an auth method",
        arguments: "[options] PATH",
        about: "Changes the given options of an enabled auth method:\n\n    \
                $ {program} auth tune -default-lease-ttl=72h approle",
        run: Some(&WithFlags(tune)),
        ..Command::DEFAULT
    },
    Command {
        name: "auth move",
        synopsis: "Moves an auth method to another path",
        arguments: "[options] SOURCE DESTINATION",
        about: "Moves an auth method with its roles and users to another path. Its tokens are revoked, so \
                users have to log in again.",
        run: Some(&NoFlags(remount::run_auth)),
        ..Command::DEFAULT
    },
    Command {
        name: "auth restore",
        synopsis: "Restores a disabled auth method",
        arguments: "[options] PATH | UUID",
        about: "Restores a disabled auth method with its roles, users and tokens:\n\n    \
                $ {program} auth restore approle",
        run: Some(&WithFlags(restore::run_auth)),
        ..Command::DEFAULT
    },
    Command {
        name: "auth help",
        synopsis: "Prints usage for an auth method",
        arguments: "[options] TYPE | PATH",
        run: Some(&NoFlags(help)),
        ..Command::DEFAULT
    },
];

flags! {
    struct EnableFlags {
        path: Option<String> => "Path of the method; by default its type.",
        mount: options::MountFlags,
        options: Vec<(String, String)> => options::OPTIONS,
        local: bool => "Do not replicate the method to other clusters.",
        seal_wrap: bool => "Also encrypt critical values with the seal.",
        external_entropy_access: bool => "Allow the method to use the entropy source of the seal.",
        plugin_name: Option<String> => options::PLUGIN_NAME,
        plugin_version: Option<String> => options::PLUGIN_VERSION,
        requests: options::RequestFlags,
        plugin: options::PluginFlags,
        version: Option<i64> => VERSION,
        token_type: Option<String> => TOKEN_TYPE,
    }
}

fn enable(invocation: &mut Invocation<'_, '_>, flags: &EnableFlags) -> Outcome {
    invocation.expect_args(1)?;
    let kind = options::mount_type(&invocation.args[0], flags.plugin_name.as_deref());
    let path = flags.path.as_deref().map(trim_path).filter(|path| !path.is_empty()).unwrap_or(&kind);
    let mut config = options::settings(&flags.requests, &flags.plugin, flags.plugin_version.as_deref());
    config.extend(data::given(json!({ "token_type": flags.token_type })));
    let mut body =
        options::enable_body(&kind, &flags.mount, config, options::options(&flags.options, flags.version));
    body["local"] = flags.local.into();
    body["seal_wrap"] = flags.seal_wrap.into();
    body["external_entropy_access"] = flags.external_entropy_access.into();
    let session = invocation.session()?;
    session
        .send("POST", &format!("sys/auth/{path}"), Some(&body))
        .context(&format!("Error enabling {kind} auth"))?;
    invocation.ui.output(&format!("Success! Enabled {kind} auth method at: {path}/"));
    Ok(())
}

flags! {
    struct DisableFlags {
        force: bool => "Delete the method permanently. \"auth restore\" cannot bring it back.",
    }
}

fn disable(invocation: &mut Invocation<'_, '_>, flags: &DisableFlags) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    let force: &[(&str, &str)] = if flags.force { &[("force", "true")] } else { &[] };
    let session = invocation.session()?;
    let response = session.delete(&format!("sys/auth/{path}"), force);
    let doing = format!("Error disabling auth method at {path}/");
    response.context(&doing)?.unwrap_or_default().print_warnings(invocation.ui);
    invocation.ui.output(&format!("Success! Disabled the auth method (if it existed) at: {path}/"));
    Ok(())
}

flags! {
    struct TuneFlags {
        mount: options::MountFlags,
        options: Vec<(String, String)> => options::OPTIONS,
        requests: options::RequestFlags,
        plugin_version: Option<String> => options::PLUGIN_VERSION,
        plugin: options::PluginFlags,
        version: Option<i64> => VERSION,
        token_type: Option<String> => TOKEN_TYPE,
        user_lockout_threshold: Option<i64> => "Failed logins after which a user is locked out.",
        user_lockout_duration: Option<GoDuration> => "Duration of the lockout.",
        user_lockout_counter_reset_duration: Option<GoDuration> =>
            "Time after which failed logins are forgotten.",
        user_lockout_disable: Option<bool> => "Disable the lockout.",
    }
}

fn tune(invocation: &mut Invocation<'_, '_>, flags: &TuneFlags) -> Outcome {
    invocation.expect_args(1)?;
    let path = trim_path(&invocation.args[0]).to_owned();
    let mut body = options::tune_body(&flags.mount, options::options(&flags.options, flags.version));
    body.extend(options::settings(&flags.requests, &flags.plugin, flags.plugin_version.as_deref()));
    body.extend(data::given(json!({ "token_type": flags.token_type })));
    let lockout = data::given(json!({
        "lockout_threshold": flags.user_lockout_threshold.map(|threshold| threshold.to_string()),
        "lockout_duration": flags.user_lockout_duration,
        "lockout_counter_reset_duration": flags.user_lockout_counter_reset_duration,
        "lockout_disable": flags.user_lockout_disable,
    }));
    if !lockout.is_empty() {
        body.insert("user_lockout_config".to_owned(), lockout.into());
    }
    let session = invocation.session()?;
    session
        .send("POST", &format!("sys/mounts/auth/{path}/tune"), Some(&Value::Object(body)))
        .context(&format!("Error tuning auth method {path}/"))?;
    invocation.ui.output(&format!("Success! Tuned the auth method at: {path}/"));
    Ok(())
}

fn help(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(1)?;
    let name = trim_path(&invocation.args[0]).to_owned();
    let text = match super::login::help(&name) {
        Some(text) => text,
        None => {
            let session = invocation.session()?;
            let response = session.read("sys/auth", &[]).context("Error listing auth methods")?;
            let mounts = response.and_then(|secret| secret.data).unwrap_or_default();
            let kind = mounts.get(&format!("{name}/")).and_then(|mount| mount["type"].as_str());
            match kind.and_then(super::login::help) {
                Some(text) => text,
                None => {
                    let text = format!("No auth method available on the server at \"{name}/\"");
                    return Err(Error::new(text));
                }
            }
        }
    };
    invocation.ui.output(text);
    Ok(())
}
