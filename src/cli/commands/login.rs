//! `login`: logs in with a token or an auth method.

use keystead_client::POD_TOKEN_FILE;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::{
    logical::{print_or_field, trim_path},
    login_oidc,
};
use crate::{
    cli::{
        Command, Context, Envelope, Error, FIELD, Format, Invocation, Outcome, RequestError, Session,
        WithFlags, data, flags, output, token_helper::TokenHelper, ui::wrap,
    },
    client::Token,
    logical::json,
};

/// Definition of the `login` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "login",
    synopsis: "Logs in and stores the token",
    arguments: "[options] [TOKEN | token=TOKEN | -]",
    about: "Checks a token and stores it for later commands: in ~/.vault-token, or with the token_helper \
                of ~/.vault. Without an argument, the command asks for the token. The argument - reads it \
                from stdin. With -method, you log in with an auth method:\n\n    $ {program} login \
                -method=userpass username=ana",
    takes_pairs: true,
    run: Some(&WithFlags(run)),
    ..Command::DEFAULT
}];

flags! {
    struct LoginFlags {
        field: Option<String> => FIELD,
        method: String = "token" => "Auth method; \"token\" by default.",
        path: Option<String> => "Path of the auth method; by default its type.",
        no_store: bool => "Do not store the token.",
        no_print: bool => "Print nothing.",
        token_only: bool => "Print only the token and do not store it.",
    }
}

fn run(invocation: &mut Invocation<'_, '_>, flags: &LoginFlags) -> Outcome {
    if flags.no_store && flags.no_print {
        return Err(Error::new("-no-store and -no-print cannot be used together"));
    }
    let method = trim_path(&flags.method).to_owned();
    let path = flags.path.as_deref().map(trim_path).filter(|path| !path.is_empty()).unwrap_or(&method);
    if help(&method).is_none() && !method.is_empty() {
        let text = format!(
            "Unknown auth method: {method}. Use \"{} auth list\" to see the complete list of auth methods. \
             Additionally, some auth methods are only available via the HTTP API.",
            invocation.program.command()
        );
        return Err(Error::new(wrap(&text, 0)));
    }
    let (mut session, mut secret) = match method.as_str() {
        "" | "token" => {
            let token = token_argument(invocation)?;
            let mut session = invocation.session()?;
            // The response of the lookup must be readable, so it must not be wrapped.
            session.disable_wrapping();
            let secret = authenticate(invocation, &mut session, token)?;
            (session, secret)
        }
        method => log_in(invocation, flags, method, path)?,
    };
    if secret.is_wrapped() {
        if flags.token_only {
            let (ui, format) = invocation.printer();
            let token = secret.field("wrapping_token");
            return output::print_field(ui, format, "wrapping_token", token.as_ref());
        }
        if flags.no_store {
            return print_or_field(invocation, secret, flags.field.as_deref());
        }
        secret = unwrap_token(invocation, flags, &mut session, &secret)?;
    }
    if secret.mfa_requirement().is_some() {
        return print_or_field(invocation, secret, flags.field.as_deref());
    }
    if !flags.no_store && !flags.token_only {
        store(invocation, flags, &session)?;
    } else if !flags.token_only {
        let text = "The token was not stored in token helper. Set the VAULT_TOKEN environment variable or pass the \
                    token below with each request to Vault.";
        invocation.ui.warn(&format!("{}\n", wrap(text, 0)));
    }
    if flags.no_print {
        return Ok(());
    }
    if flags.token_only {
        let (ui, format) = invocation.printer();
        return output::print_field(ui, format, "token", secret.field("token").as_ref());
    }
    if invocation.format == Format::Table && flags.field.is_none() {
        let text = format!(
            "Success! You are now authenticated. The token information displayed below is already stored in the \
             token helper. You do NOT need to run \"{} login\" again. Future Vault requests will automatically use \
             this token.",
            invocation.program.command()
        );
        invocation.ui.output(&format!("{}\n", wrap(&text, 0)));
    }
    print_or_field(invocation, secret, flags.field.as_deref())
}

/// Returns the help text of `login -method=<method>`. `None` if the method is not supported.
pub fn help(method: &str) -> Option<&'static str> {
    Some(match method {
        "token" => "Usage: login [TOKEN]\n\n  Logs in with a token. Without TOKEN, the command asks for it.",
        "userpass" => {
            "Usage: login -method=userpass username=NAME [password=PASSWORD]\n\n  Logs in with a user name and password. \
             Without a password, the command asks for it."
        }
        "ldap" => {
            "Usage: login -method=ldap username=NAME [password=PASSWORD]\n\n  Logs in with the user name and password of an \
             LDAP directory. Without a password, the command uses VAULT_LDAP_PASSWORD, or asks for it. The default \
             user name is LOGNAME or USER."
        }
        "approle" => {
            "Usage: login -method=approle role_id=ID [secret_id=ID]\n\n  Logs in with a role ID and a secret ID."
        }
        "jwt" => {
            "Usage: login -method=jwt [role=ROLE] [jwt=@FILE]\n\n  Logs in with a JSON Web Token. jwt=- reads it from stdin. \
             Without a JWT, the command asks for it."
        }
        "kubernetes" => {
            "Usage: login -method=kubernetes role=ROLE [token_path=FILE | jwt=TOKEN]\n\n  Logs in with the token of a \
             Kubernetes service account. By default, it is the token of this pod."
        }
        "oidc" => login_oidc::HELP,
        "cert" => {
            "Usage: login -method=cert -client-cert=FILE -client-key=FILE [name=ROLE]\n\n  Logs in with a TLS client \
             certificate."
        }
        _ => return None,
    })
}

/// Logs in with an auth method. Returns the session with the new token, and the response.
fn log_in(
    invocation: &mut Invocation<'_, '_>,
    flags: &LoginFlags,
    method: &str,
    path: &str,
) -> Outcome<(Session, Envelope)> {
    let args = std::mem::take(&mut invocation.args);
    let pairs = data::parse_texts(&args, invocation.ui);
    args.into_iter().for_each(|arg| drop(Zeroizing::new(arg)));
    let pairs = pairs.map_err(|why| format!("Error parsing configuration: {why}"))?;
    let given = |name: &str| pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone());
    let (path, mut body) = match method {
        "userpass" | "ldap" => {
            let variable = |name: &str| {
                let value = invocation.environment.variable(name).filter(|_| method == "ldap");
                value.map(|value| Zeroizing::new(value.to_owned())).filter(|value| !value.is_empty())
            };
            let name = given("username").filter(|name| !name.is_empty());
            let name = name.or_else(|| variable("LOGNAME")).or_else(|| variable("USER"));
            let password = given("password").or_else(|| variable("VAULT_LDAP_PASSWORD"));
            let Some(name) = name else {
                return Err(Error::new("Error authenticating: 'username' must be specified").with_code(2));
            };
            let password = match password {
                Some(password) => password,
                None => ask_for(invocation, "Password")?,
            };
            (format!("auth/{path}/login/{}", name.as_str()), json!({ "password": password.as_str() }))
        }
        "jwt" => {
            let jwt = match given("jwt") {
                Some(jwt) => jwt,
                None => ask_for(invocation, "JWT")?,
            };
            let role = given("role").unwrap_or_default();
            (format!("auth/{path}/login"), json!({ "role": role.as_str(), "jwt": jwt.trim() }))
        }
        "kubernetes" => {
            let file = given("token_path").unwrap_or_else(|| POD_TOKEN_FILE.to_owned().into());
            let jwt = given("jwt").map_or_else(|| std::fs::read_to_string(&*file).map(Zeroizing::new), Ok);
            let jwt = jwt.map_err(|error| {
                Error::new(format!("Error authenticating: cannot read {}: {error}", *file)).with_code(2)
            })?;
            let role = given("role").unwrap_or_default();
            (format!("auth/{path}/login"), json!({ "role": role.as_str(), "jwt": jwt.trim() }))
        }
        "oidc" => {
            let mut session = invocation.session()?;
            let response = login_oidc::log_in(&session, path, &pairs, invocation.ui);
            let secret = use_token(invocation, flags, &mut session, response)?;
            return Ok((session, secret));
        }
        "approle" => {
            let text = |name| given(name).unwrap_or_default().to_string();
            let body = json!({ "role_id": text("role_id"), "secret_id": text("secret_id") });
            (format!("auth/{path}/login"), body)
        }
        _ => (format!("auth/{path}/login"), json!({ "name": given("name").unwrap_or_default().as_str() })),
    };
    let mut session = invocation.session()?;
    let response = session.send("PUT", &path, Some(&body));
    for value in body.as_object_mut().into_iter().flat_map(Map::values_mut) {
        if let Value::String(text) = value.take() {
            drop(Zeroizing::new(text));
        }
    }
    let secret = use_token(invocation, flags, &mut session, response)?;
    Ok((session, secret))
}

/// Exchanges the wrapping token of a login for the token.
fn unwrap_token(
    invocation: &mut Invocation<'_, '_>,
    flags: &LoginFlags,
    session: &mut Session,
    wrapped: &Envelope,
) -> Outcome<Envelope> {
    session.disable_wrapping();
    let token = wrapped.field("wrapping_token").unwrap_or_default();
    session.replace_token(Token::new(token.as_str().unwrap_or_default()));
    let response = session.send("PUT", "sys/wrapping/unwrap", None);
    use_token(invocation, flags, session, response)
}

/// Uses the token in the response of a login for later requests.
fn use_token(
    invocation: &mut Invocation<'_, '_>,
    flags: &LoginFlags,
    session: &mut Session,
    response: Result<Option<Envelope>, RequestError>,
) -> Outcome<Envelope> {
    let response = response.context("Error authenticating")?;
    let Some(secret) = response else {
        return Err(Error::new("Error authenticating: the response contains no token").with_code(2));
    };
    let secret = complete_mfa(invocation, session, secret, flags.field.is_some())?;
    let token = secret.auth().and_then(|auth| auth.get("client_token")).and_then(Value::as_str);
    if let Some(token) = token {
        session.replace_token(Token::new(token));
    }
    Ok(secret)
}

/// Asks for the MFA codes that a login needs, and returns the response with the token.
///
/// Other responses are returned as they are, and so is this one if nobody can be asked.
pub fn complete_mfa(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    secret: Envelope,
    prints_field: bool,
) -> Outcome<Envelope> {
    let Some(requirement) = secret.mfa_requirement() else { return Ok(secret) };
    if !invocation.ui.is_interactive() || invocation.http.non_interactive {
        // The server's warning says the same. It is printed with the response, but not with a field.
        if !secret.has_warnings() || prints_field {
            let text = "A login request was issued that is subject to MFA validation. Please make sure to \
                        validate the login by sending another request to sys/mfa/validate endpoint.";
            invocation.ui.warn(&format!("{}\n", wrap(text, 0)));
        }
        return Ok(secret);
    }
    invocation.ui.warn("Initiating Interactive MFA Validation...");
    let request_id = &requirement["mfa_request_id"];
    let mut codes = Map::new();
    for constraint in requirement["mfa_constraints"].as_object().into_iter().flat_map(Map::values) {
        let methods = constraint["any"].as_array().map(Vec::as_slice).unwrap_or_default();
        for method in methods {
            // One code of each constraint is enough. An empty answer selects the next method.
            if methods.iter().any(|other| codes.contains_key(other["id"].as_str().unwrap_or_default())) {
                break;
            }
            let code = ask_for_code(invocation, session, request_id, method)?;
            if !code.trim().is_empty() {
                codes.insert(output::format_go(&method["id"]), json!([code.trim()]));
            }
        }
    }
    let body = json!({ "mfa_request_id": request_id, "mfa_payload": codes });
    let response = session.send("PUT", "sys/mfa/validate", Some(&body)).context("Error validating MFA")?;
    response.ok_or_else(|| Error::new("Error validating MFA: the response contains no token"))
}

/// Asks for the code of one MFA method. A user who can enrol gets a new secret first.
fn ask_for_code(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    request_id: &Value,
    method: &Value,
) -> Outcome<Zeroizing<String>> {
    if method["self_enrollment_enabled"] == true {
        let body = json!({ "mfa_request_id": request_id, "mfa_method_id": method["id"] });
        let response = session
            .send("PUT", "identity/mfa/method/totp/self-enroll", Some(&body))
            .context("Error enrolling in MFA")?;
        let url = output::format_go(&response.and_then(|secret| secret.field("url")).unwrap_or_default());
        invocation
            .ui
            .warn(&format!("Add this account to your authenticator app, and enter its code:\n\n    {url}\n"));
    }
    invocation.ui.ask_hidden(&code_question(method), false).map_err(|error| {
        Error::new(format!("Error reading the code: {error}. Use -mfa=METHOD:CODE instead.")).with_code(2)
    })
}

/// Returns the prompt for the code of an MFA method. It shows the id only if there is no name.
fn code_question(method: &Value) -> String {
    let name = method.get("name").filter(|name| *name != "").unwrap_or(&method["id"]);
    format!("Enter the one-time code for the MFA method {name}: ")
}

/// Returns the token argument: `token=...`, the token alone, or `-` to read it from stdin.
fn token_argument(invocation: &mut Invocation<'_, '_>) -> Outcome<Option<Zeroizing<String>>> {
    let mut args = std::mem::take(&mut invocation.args);
    if let [only] = args.as_mut_slice() {
        if only == "-" {
            *only = "token=-".to_owned();
        } else if !only.contains('=') && !only.starts_with('@') {
            *only = format!("token={only}");
        }
    }
    let pairs = data::parse_texts(&args, invocation.ui);
    // The arguments of the process itself cannot be zeroized, but this copy can.
    args.into_iter().for_each(|arg| drop(Zeroizing::new(arg)));
    let pairs = pairs.map_err(|why| format!("Error parsing configuration: {why}"))?;
    Ok(pairs.into_iter().find(|(key, _)| key == "token").map(|(_, token)| token))
}

fn authenticate(
    invocation: &mut Invocation<'_, '_>,
    session: &mut Session,
    token: Option<Zeroizing<String>>,
) -> Outcome<Envelope> {
    let token = match token {
        Some(token) => token,
        None => ask_for(invocation, "Token")?,
    };
    let token = token.trim();
    if token.is_empty() {
        let text =
            "Error authenticating: a token must be passed to auth, please view the help for more information";
        return Err(Error::new(text).with_code(2));
    }
    session.replace_token(Token::new(token));
    let response = session
        .read("auth/token/lookup-self", &[])
        .context("Error authenticating: error looking up token")?;
    match response.and_then(|secret| secret.data) {
        Some(data) => Ok(Envelope::from_auth(auth_from_lookup(data))),
        None => Err(Error::new("Error authenticating: empty response from lookup-self").with_code(2)),
    }
}

fn ask_for(invocation: &mut Invocation<'_, '_>, what: &str) -> Outcome<Zeroizing<String>> {
    let response = if invocation.http.non_interactive {
        Err(std::io::Error::other("refusing to ask with -non-interactive set"))
    } else {
        invocation.ui.ask_hidden(&format!("{what} (will be hidden): "), false)
    };
    response.map_err(|error| {
        let what = what.to_lowercase();
        let text = format!("Error authenticating: An error occurred attempting to ask for a {what}. The raw error message is \
                    shown below, but usually this is because you attempted to pipe a value into the command or you \
                    are executing outside of a terminal (tty). If you want to pipe the value, pass \"-\" as the \
                    argument to read from stdin. The raw error was:");
        Error::new(format!("{} {error}", wrap(&text, 0))).with_code(2)
    })
}

/// Converts the response of a token lookup to the response of a login.
fn auth_from_lookup(data: Map<String, Value>) -> Map<String, Value> {
    let value = |key: &str| data.get(key).cloned();
    let policies = value("policies").unwrap_or(Value::Null);
    json::object([
        ("client_token", value("id").unwrap_or_default()),
        ("accessor", value("accessor").unwrap_or_default()),
        ("policies", policies.clone()),
        ("token_policies", policies),
        ("identity_policies", value("identity_policies").unwrap_or_default()),
        ("metadata", value("meta").unwrap_or_default()),
        ("lease_duration", value("ttl").unwrap_or(json!(0))),
        ("renewable", value("renewable").unwrap_or(json!(false))),
    ])
}

fn store(invocation: &mut Invocation<'_, '_>, flags: &LoginFlags, session: &Session) -> Outcome {
    let stored = match (TokenHelper::from_environment(invocation.environment), session.token()) {
        (Err(why), _) => Err(why),
        (Ok(Some(helper)), Some(token)) => helper.store(token),
        _ => Err("cannot write ~/.vault-token, because HOME is not set".to_owned()),
    };
    if let Err(why) = stored {
        let text = format!(
            "Error storing token: {why}\nAuthentication was successful, but the token was not persisted."
        );
        return Err(Error::new(text).with_code(2));
    }
    let overriding = invocation.environment.non_empty("TOKEN").is_some();
    if overriding && invocation.format == Format::Table && flags.field.is_none() {
        let name = invocation.environment.variable_name("TOKEN");
        let text = format!(
            "WARNING! The {name} environment variable is set! The value of this variable will take precedence; if \
             this is unwanted please unset {name} or update its value accordingly."
        );
        invocation.ui.warn(&format!("{}\n", wrap(&text, 0)));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mfa_prompt_names_the_method() {
        for (method, shown) in [
            (json!({ "id": "0a1b", "name": "phone" }), "phone"),
            (json!({ "id": "0a1b", "name": "" }), "0a1b"),
            (json!({ "id": "0a1b" }), "0a1b"),
        ] {
            let expected = format!("Enter the one-time code for the MFA method \"{shown}\": ");
            assert_eq!(code_question(&method), expected);
        }
    }
}
