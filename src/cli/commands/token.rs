//! `token`: creates, shows, renews and revokes tokens.

use serde_json::{Value, json};

use super::logical::{print_or_field, trim_path};
use crate::cli::{
    Command, Context, Error, FIELD, Format, GoDuration, Invocation, Outcome, WithFlags, data, flags, output,
};

/// Help text of `-accessor`.
const ACCESSOR: &str = "The argument is an accessor instead of a token.";

/// Definitions of `token` and its subcommands.
pub const COMMANDS: &[Command] = &[
    Command { name: "token", synopsis: "Manages tokens", about: "Manages tokens.", ..Command::DEFAULT },
    Command {
        name: "token create",
        synopsis: "Creates a token",
        about: "Creates a token. By default it is a child of the current token:\n\n    \
                $ {program} token create -policy=app -ttl=1h",
        run: Some(&WithFlags(create)),
        ..Command::DEFAULT
    },
    Command {
        name: "token lookup",
        synopsis: "Shows a token",
        arguments: "[options] [TOKEN | ACCESSOR]",
        about: "Shows the properties of a token. The default is the current token.",
        run: Some(&WithFlags(lookup)),
        ..Command::DEFAULT
    },
    Command {
        name: "token renew",
        synopsis: "Renews a token",
        arguments: "[options] [TOKEN | ACCESSOR]",
        about: "Renews a token. The default is the current token.",
        run: Some(&WithFlags(renew)),
        ..Command::DEFAULT
    },
    Command {
        name: "token revoke",
        synopsis: "Revokes a token and its children",
        arguments: "[options] [TOKEN | ACCESSOR]",
        about: "Revokes a token and all its child tokens:\n\n    \
                $ {program} token revoke -accessor 5Vb1dTqqZ0Ir0H0GZs9BkWGf",
        run: Some(&WithFlags(revoke)),
        ..Command::DEFAULT
    },
    Command {
        name: "token capabilities",
        synopsis: "Shows the capabilities of a token",
        arguments: "[options] [TOKEN] PATH",
        about: "Shows the capabilities of a token on a path. The default is the current token.",
        run: Some(&WithFlags(capabilities)),
        ..Command::DEFAULT
    },
];

flags! {
    struct CreateFlags {
        field: Option<String> => FIELD,
        id: String => "Value of the token; requires sudo.",
        display_name: String => "Display name, which appears in audit logs.",
        ttl: GoDuration => "Initial TTL.",
        explicit_max_ttl: GoDuration => "Maximum TTL, including all renewals.",
        period: GoDuration => "TTL after each renewal. A periodic token can be renewed without limit.",
        renewable: bool = true => "Allow renewal; true by default.",
        orphan: bool => "Create a token without a parent. It stays valid if the current token is revoked.",
        no_default_policy: bool => "Do not add the default policy.",
        use_limit: i64 => "Number of requests for which the token can be used.",
        type_: String = "service" => "Type of the token: service or batch.",
        metadata: Vec<(String, String)> => "Metadata of the token, key=value; can be given more than once.",
        policy: Vec<String> => "Name of a policy; can be given more than once.",
        role: Option<String> => "Token role to use (auth/token/roles).",
        entity_alias: String => "Entity alias of the token.",
    }
}

fn create(invocation: &mut Invocation<'_, '_>, flags: &CreateFlags) -> Outcome {
    invocation.expect_args(0)?;
    let mut body = json!({
        "display_name": flags.display_name,
        "entity_alias": flags.entity_alias,
        "explicit_max_ttl": flags.explicit_max_ttl,
        "id": flags.id,
        "meta": data::object(&flags.metadata),
        "no_default_policy": flags.no_default_policy,
        "no_parent": flags.orphan,
        "num_uses": flags.use_limit,
        "period": flags.period,
        // Batch tokens cannot be renewed.
        "renewable": flags.renewable && flags.type_ != "batch",
        "ttl": flags.ttl,
        "type": flags.type_,
    });
    if !flags.policy.is_empty() {
        body["policies"] = json!(flags.policy);
    }
    let path = match flags.role.as_deref() {
        Some(role) => format!("auth/token/create/{}", trim_path(role)),
        None => "auth/token/create".to_owned(),
    };
    let session = invocation.session()?;
    let response = session.send("POST", &path, Some(&body)).context("Error creating token")?;
    response.map_or(Ok(()), |secret| print_or_field(invocation, secret, flags.field.as_deref()))
}

/// Returns the token or accessor among the arguments.
fn token_argument(invocation: &mut Invocation<'_, '_>, by_accessor: bool) -> Outcome<Option<String>> {
    match invocation.args.as_slice() {
        [] if by_accessor => Err(Error::new("Not enough arguments with -accessor (expected 1, got 0)")),
        [] => Ok(None),
        [one] => Ok(Some(one.trim().to_owned())),
        more => Err(Error::new(format!("Too many arguments (expected 0-1, got {})", more.len()))),
    }
}

flags! {
    /// Flags of `token lookup` and `token capabilities`.
    struct AccessorFlags {
        accessor: bool => ACCESSOR,
    }
}

fn lookup(invocation: &mut Invocation<'_, '_>, flags: &AccessorFlags) -> Outcome {
    let token_argument = token_argument(invocation, flags.accessor)?;
    let session = invocation.session()?;
    let response = match token_argument {
        None => session.read("auth/token/lookup-self", &[]),
        Some(accessor) if flags.accessor => {
            session.send("POST", "auth/token/lookup-accessor", Some(&json!({ "accessor": accessor })))
        }
        Some(token) => session.send("POST", "auth/token/lookup", Some(&json!({ "token": token }))),
    };
    let response = response.context("Error looking up token")?;
    response.map_or(Ok(()), |secret| invocation.print(secret))
}

flags! {
    struct RenewFlags {
        field: Option<String> => FIELD,
        accessor: bool => ACCESSOR,
        increment: Option<GoDuration> => "Requested TTL from now on.",
        i: Option<GoDuration> => "Short for -increment.",
        fail_if_not_fulfilled: bool => "Fail if the token is renewed for less time than -increment.",
    }
}

fn renew(invocation: &mut Invocation<'_, '_>, flags: &RenewFlags) -> Outcome {
    let token_argument = token_argument(invocation, flags.accessor)?;
    let increment = [flags.increment, flags.i].into_iter().flatten().find_map(GoDuration::unsigned);
    let increment = increment.map_or(0, |increment| increment.as_secs());
    let session = invocation.session()?;
    let response = match token_argument {
        None => session.send("PUT", "auth/token/renew-self", Some(&json!({ "increment": increment }))),
        Some(accessor) if flags.accessor => {
            let body = json!({ "accessor": accessor, "increment": increment });
            session.send("POST", "auth/token/renew-accessor", Some(&body))
        }
        Some(token) => {
            session.send("PUT", "auth/token/renew", Some(&json!({ "token": token, "increment": increment })))
        }
    };
    let response = response.context("Error renewing token")?;
    let renewed = response.as_ref().and_then(|secret| secret.auth()?.get("lease_duration")?.as_u64());
    if flags.fail_if_not_fulfilled && renewed.unwrap_or(0) < increment {
        return Err(Error::new(
            "Token renewal completed with capped duration, failing the command because of --fail-if-not-fulfilled",
        ));
    }
    response.map_or(Ok(()), |secret| print_or_field(invocation, secret, flags.field.as_deref()))
}

flags! {
    struct RevokeFlags {
        accessor: bool => ACCESSOR,
        self_: bool => "Revoke the current token.",
        mode: String =>
            "\"orphan\" keeps the child tokens, \"path\" revokes all tokens that were created at a path.",
    }
}

fn revoke(invocation: &mut Invocation<'_, '_>, flags: &RevokeFlags) -> Outcome {
    let own = flags.self_;
    let mode = flags.mode.clone();
    let got = invocation.args.len();
    let fault = match (got, own) {
        (0, false) => Some("Not enough arguments (expected 1 or -self, got 0)".to_owned()),
        (1.., true) => Some(format!("Too many arguments with -self (expected 0, got {got})")),
        (2.., false) => Some(format!("Too many arguments (expected 1 or -self, got {got})")),
        _ if flags.accessor && mode == "orphan" => Some("Cannot use -accessor with -mode=orphan".to_owned()),
        _ if flags.accessor && mode == "path" => Some("Cannot use -accessor with -mode=path".to_owned()),
        _ if own && !mode.is_empty() => Some("Cannot use -self with -mode".to_owned()),
        _ if !matches!(mode.as_str(), "" | "orphan" | "path") => Some(format!("Invalid mode: {mode}")),
        _ => None,
    };
    if let Some(fault) = fault {
        return Err(Error::new(fault));
    }
    let token_argument =
        invocation.args.first().map(|token_argument| token_argument.trim().to_owned()).unwrap_or_default();
    let session = invocation.session()?;
    let response = match (own, flags.accessor, mode.as_str()) {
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
    let response = response.context("Error revoking token")?;
    if let Some(secret) = response {
        secret.print_warnings(invocation.ui);
    }
    invocation.ui.output("Success! Revoked token (if it existed)");
    Ok(())
}

fn capabilities(invocation: &mut Invocation<'_, '_>, flags: &AccessorFlags) -> Outcome {
    let (token_argument, path) = match invocation.args.as_slice() {
        [] => return Err(Error::new("Not enough arguments (expected 1-2, got 0)")),
        [_] if flags.accessor => {
            return Err(Error::new("Not enough arguments with -accessor (expected 2, got 1)"));
        }
        [path] => (None, path.clone()),
        [token_argument, path] => (Some(token_argument.clone()), path.clone()),
        more => {
            return Err(Error::new(format!("Too many arguments (expected 1-2, got {})", more.len())));
        }
    };
    let session = invocation.session()?;
    let response = match token_argument {
        None => session.send("POST", "sys/capabilities-self", Some(&json!({ "path": path }))),
        Some(accessor) if flags.accessor => {
            let body = json!({ "accessor": accessor, "path": path });
            session.send("POST", "sys/capabilities-accessor", Some(&body))
        }
        Some(token) => {
            session.send("POST", "sys/capabilities", Some(&json!({ "token": token, "path": path })))
        }
    };
    let response = response.context("Error listing capabilities")?;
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
        return output::print(ui, format, Value::from(names).into());
    }
    ui.output(&names.join(", "));
    Ok(())
}
