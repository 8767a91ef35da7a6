//! `token`: creates, shows, renews and revokes tokens.

use serde_json::{Map, Value, json};

use super::logical::{print_or_field, trim_path};
use crate::cli::{Command, FIELD, Flag, Format, Invocation, Kind, Outcome, duration::GoDuration, output};

const ACCESSOR: Flag = Flag::new("accessor", Kind::Bool, "The argument is an accessor instead of a token.");

/// Definitions of `token` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command { name: "token", synopsis: "Manages tokens", about: "Manages tokens.", ..Command::DEFAULT },
    Command {
        name: "token create",
        synopsis: "Creates a token",
        about: "Creates a token. By default it is a child of the current token:\n\n    \
                $ {program} token create -policy=app -ttl=1h",
        flags: &[
            FIELD,
            Flag::new("id", Kind::Text, "Value of the token; requires sudo."),
            Flag::new("display-name", Kind::Text, "Display name, which appears in audit logs."),
            Flag::new("ttl", Kind::Duration, "Initial TTL."),
            Flag::new("explicit-max-ttl", Kind::Duration, "Maximum TTL, including all renewals."),
            Flag::new(
                "period",
                Kind::Duration,
                "TTL after each renewal. A periodic token can be renewed without limit.",
            ),
            Flag::new("renewable", Kind::Bool, "Allow renewal; true by default."),
            Flag::new(
                "orphan",
                Kind::Bool,
                "Create a token without a parent. It stays valid if the current token is revoked.",
            ),
            Flag::new("no-default-policy", Kind::Bool, "Do not add the default policy."),
            Flag::new("use-limit", Kind::Int, "Number of requests for which the token can be used."),
            Flag::new("type", Kind::Text, "Type of the token: service or batch."),
            Flag::new(
                "metadata",
                Kind::Map,
                "Metadata of the token, key=value; can be given more than once.",
            ),
            Flag::new("policy", Kind::List, "Name of a policy; can be given more than once."),
            Flag::new("role", Kind::Text, "Token role to use (auth/token/roles)."),
            Flag::new("entity-alias", Kind::Text, "Entity alias of the token."),
        ],
        run: Some(create),
        ..Command::DEFAULT
    },
    Command {
        name: "token lookup",
        synopsis: "Shows a token",
        arguments: "[options] [TOKEN | ACCESSOR]",
        about: "Shows the properties of a token. The default is the current token.",
        flags: &[ACCESSOR],
        run: Some(lookup),
        ..Command::DEFAULT
    },
    Command {
        name: "token renew",
        synopsis: "Renews a token",
        arguments: "[options] [TOKEN | ACCESSOR]",
        about: "Renews a token. The default is the current token.",
        flags: &[
            FIELD,
            ACCESSOR,
            Flag::new("increment", Kind::Duration, "Requested TTL from now on."),
            Flag::new("i", Kind::Duration, "Short for -increment."),
            Flag::new(
                "fail-if-not-fulfilled",
                Kind::Bool,
                "Fail if the token is renewed for less time than -increment.",
            ),
        ],
        run: Some(renew),
        ..Command::DEFAULT
    },
    Command {
        name: "token revoke",
        synopsis: "Revokes a token and its children",
        arguments: "[options] [TOKEN | ACCESSOR]",
        about: "Revokes a token and all its child tokens:\n\n    \
                $ {program} token revoke -accessor 5Vb1dTqqZ0Ir0H0GZs9BkWGf",
        flags: &[
            ACCESSOR,
            Flag::new("self", Kind::Bool, "Revoke the current token."),
            Flag::new(
                "mode",
                Kind::Text,
                "\"orphan\" keeps the child tokens, \"path\" revokes all tokens that were created at a path.",
            ),
        ],
        run: Some(revoke),
        ..Command::DEFAULT
    },
    Command {
        name: "token capabilities",
        synopsis: "Shows the capabilities of a token",
        arguments: "[options] [TOKEN] PATH",
        about: "Shows the capabilities of a token on a path. The default is the current token.",
        flags: &[ACCESSOR],
        run: Some(capabilities),
        ..Command::DEFAULT
    },
];

fn create(invocation: &mut Invocation<'_, '_>) -> Outcome {
    invocation.expect_args(0)?;
    let flags = &invocation.flags;
    let ttl = |flag| flags.go_duration(flag).unwrap_or(GoDuration(0)).to_string();
    let text = |flag| flags.text(flag).unwrap_or_default();
    let meta: Map<String, Value> =
        flags.pairs("metadata").into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
    let mut body = json!({
        "display_name": text("display-name"),
        "entity_alias": text("entity-alias"),
        "explicit_max_ttl": ttl("explicit-max-ttl"),
        "id": text("id"),
        "meta": meta,
        "no_default_policy": flags.bool("no-default-policy"),
        "no_parent": flags.bool("orphan"),
        "num_uses": flags.int("use-limit").unwrap_or(0),
        "period": ttl("period"),
        "renewable": !flags.has("renewable") || flags.bool("renewable"),
        "ttl": ttl("ttl"),
        "type": flags.text("type").unwrap_or("service"),
    });
    let policies = flags.list("policy");
    if !policies.is_empty() {
        body["policies"] = policies.into();
    }
    // Batch tokens cannot be renewed.
    if flags.text("type") == Some("batch") {
        body["renewable"] = false.into();
    }
    let path = match flags.text("role") {
        Some(role) => format!("auth/token/create/{}", trim_path(role)),
        None => "auth/token/create".to_owned(),
    };
    let session = invocation.session()?;
    let response = session.send("POST", &path, Some(&body));
    let response = response.map_err(|error| invocation.report_api_error("Error creating token", &error))?;
    Ok(response.map_or(0, |secret| print_or_field(invocation, secret)))
}

/// Returns the token or accessor among the arguments.
fn token_argument(invocation: &mut Invocation<'_, '_>) -> Result<Option<String>, i32> {
    match invocation.args.as_slice() {
        [] if invocation.flags.bool("accessor") => {
            Err(invocation.fail("Not enough arguments with -accessor (expected 1, got 0)"))
        }
        [] => Ok(None),
        [one] => Ok(Some(one.trim().to_owned())),
        more => {
            let text = format!("Too many arguments (expected 0-1, got {})", more.len());
            Err(invocation.fail(&text))
        }
    }
}

fn lookup(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let token_argument = token_argument(invocation)?;
    let by_accessor = invocation.flags.bool("accessor");
    let session = invocation.session()?;
    let response = match token_argument {
        None => session.read("auth/token/lookup-self", &[]),
        Some(accessor) if by_accessor => {
            session.send("POST", "auth/token/lookup-accessor", Some(&json!({ "accessor": accessor })))
        }
        Some(token) => session.send("POST", "auth/token/lookup", Some(&json!({ "token": token }))),
    };
    let response = response.map_err(|error| invocation.report_api_error("Error looking up token", &error))?;
    Ok(response.map_or(0, |secret| invocation.print(secret)))
}

fn renew(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let token_argument = token_argument(invocation)?;
    let flags = &invocation.flags;
    let by_accessor = flags.bool("accessor");
    let increment = flags.duration("increment").or_else(|| flags.duration("i"));
    let increment = increment.map_or(0, |increment| increment.as_secs());
    let session = invocation.session()?;
    let response = match token_argument {
        None => session.send("PUT", "auth/token/renew-self", Some(&json!({ "increment": increment }))),
        Some(accessor) if by_accessor => {
            let body = json!({ "accessor": accessor, "increment": increment });
            session.send("POST", "auth/token/renew-accessor", Some(&body))
        }
        Some(token) => {
            session.send("PUT", "auth/token/renew", Some(&json!({ "token": token, "increment": increment })))
        }
    };
    let response = response.map_err(|error| invocation.report_api_error("Error renewing token", &error))?;
    let renewed = response.as_ref().and_then(|secret| secret.auth()?.get("lease_duration")?.as_u64());
    if invocation.flags.bool("fail-if-not-fulfilled") && renewed.unwrap_or(0) < increment {
        return Err(invocation.fail(
            "Token renewal completed with capped duration, failing the command because of --fail-if-not-fulfilled",
        ));
    }
    Ok(response.map_or(0, |secret| print_or_field(invocation, secret)))
}

fn revoke(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let own = invocation.flags.bool("self");
    let by_accessor = invocation.flags.bool("accessor");
    let mode = invocation.flags.text("mode").unwrap_or_default().to_owned();
    let got = invocation.args.len();
    let fault = match (got, own) {
        (0, false) => Some("Not enough arguments (expected 1 or -self, got 0)".to_owned()),
        (1.., true) => Some(format!("Too many arguments with -self (expected 0, got {got})")),
        (2.., false) => Some(format!("Too many arguments (expected 1 or -self, got {got})")),
        _ if by_accessor && mode == "orphan" => Some("Cannot use -accessor with -mode=orphan".to_owned()),
        _ if by_accessor && mode == "path" => Some("Cannot use -accessor with -mode=path".to_owned()),
        _ if own && !mode.is_empty() => Some("Cannot use -self with -mode".to_owned()),
        _ if !matches!(mode.as_str(), "" | "orphan" | "path") => Some(format!("Invalid mode: {mode}")),
        _ => None,
    };
    if let Some(fault) = fault {
        return Err(invocation.fail(&fault));
    }
    let token_argument =
        invocation.args.first().map(|token_argument| token_argument.trim().to_owned()).unwrap_or_default();
    let session = invocation.session()?;
    let response = match (own, by_accessor, mode.as_str()) {
        (true, ..) => session.send("PUT", "auth/token/revoke-self", None),
        (_, true, _) => {
            session.send("POST", "auth/token/revoke-accessor", Some(&json!({ "accessor": token_argument })))
        }
        (_, _, "orphan") => {
            session.send("PUT", "auth/token/revoke-orphan", Some(&json!({ "token": token_argument })))
        }
        (_, _, "path") => {
            session.send("PUT", &format!("sys/leases/revoke-prefix/{}", trim_path(&token_argument)), None)
        }
        _ => session.send("PUT", "auth/token/revoke", Some(&json!({ "token": token_argument }))),
    };
    let response = response.map_err(|error| invocation.report_api_error("Error revoking token", &error))?;
    if let Some(secret) = response {
        secret.print_warnings(invocation.ui);
    }
    invocation.ui.output("Success! Revoked token (if it existed)");
    Ok(0)
}

fn capabilities(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let by_accessor = invocation.flags.bool("accessor");
    let (token_argument, path) = match invocation.args.as_slice() {
        [] => return Err(invocation.fail("Not enough arguments (expected 1-2, got 0)")),
        [_] if by_accessor => {
            return Err(invocation.fail("Not enough arguments with -accessor (expected 2, got 1)"));
        }
        [path] => (None, path.clone()),
        [token_argument, path] => (Some(token_argument.clone()), path.clone()),
        more => {
            let text = format!("Too many arguments (expected 1-2, got {})", more.len());
            return Err(invocation.fail(&text));
        }
    };
    let session = invocation.session()?;
    let response = match token_argument {
        None => session.send("POST", "sys/capabilities-self", Some(&json!({ "path": path }))),
        Some(accessor) if by_accessor => {
            let body = json!({ "accessor": accessor, "path": path });
            session.send("POST", "sys/capabilities-accessor", Some(&body))
        }
        Some(token) => {
            session.send("POST", "sys/capabilities", Some(&json!({ "token": token, "path": path })))
        }
    };
    let response =
        response.map_err(|error| invocation.report_api_error("Error listing capabilities", &error))?;
    let found = response.and_then(|secret| secret.data).and_then(|mut data| data.remove("capabilities"));
    let mut names: Vec<String> = found
        .as_ref()
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect();
    names.sort_unstable();
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        return Ok(output::print(ui, format, Value::from(names).into()));
    }
    ui.output(&names.join(", "));
    Ok(0)
}
