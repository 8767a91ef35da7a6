//! The login of `run`. Credentials come from files or variables, because all users of a machine can
//! see the arguments of a process.

use std::sync::atomic::Ordering;

use keystead_client::POD_TOKEN_FILE;
use serde_json::Value;
use zeroize::Zeroizing;

use super::{
    super::logical::trim_path,
    FORWARDS_SIGNALS,
    leases::{has_ended, send_with_retries},
};
use crate::{
    cli::{Context, Error, Invocation, Outcome, RequestError, Session, Ui, flags},
    client::Token,
    logical::json,
};

flags! {
    /// Flags for the login of `run`.
    pub struct LoginFlags {
        method: String = "token" => "Log in with approle, kubernetes or jwt. By default, your token is used.",
        path: Option<String> => "Path of the auth method (VAULT_LOGIN_MOUNT); by default its type.",
        role_id_file: Option<String> => "For approle: file with the role ID. Or set VAULT_ROLE_ID.",
        secret_id_file: Option<String> => "For approle: file with the secret ID. Or set VAULT_SECRET_ID.",
        role: Option<String> => "For kubernetes and jwt: the role (VAULT_KUBERNETES_ROLE, VAULT_JWT_ROLE).",
        jwt_file: Option<String> =>
            "For kubernetes and jwt: file with the JWT (VAULT_JWT_FILE). Or set VAULT_JWT. For kubernetes, \
             the default is the token of this pod.",
    }
}

/// Calls `read`, which reads `secrets` secrets, with the user's token or with that of a new login.
/// The token of a new login is revoked afterwards, also after an error.
pub fn with_session<T>(
    invocation: &mut Invocation<'_, '_>,
    flags: &LoginFlags,
    secrets: usize,
    read: impl FnOnce(&Session, &mut Ui<'_>) -> Outcome<T>,
) -> Outcome<T> {
    check_flags(flags)?;
    let logs_in = flags.method != "token";
    let mut session = if logs_in { Session::with_token(invocation, None)? } else { invocation.session()? };
    session.disable_wrapping();
    if !logs_in {
        return read(&session, invocation.ui);
    }
    let path = invocation.settings().text(&flags.path, "LOGIN_MOUNT").unwrap_or(&flags.method);
    let mut body = login_body(invocation, flags)?;
    let response = session.send("PUT", &format!("auth/{}/login", trim_path(path)), Some(&body));
    json::wipe(&mut std::iter::once(&mut body));
    let response = response.context("Error authenticating")?.unwrap_or_default();
    let auth = |name: &str| response.auth().and_then(|auth| auth.get(name)).unwrap_or(&Value::Null);
    let Some(token) = auth("client_token").as_str().filter(|token| !token.is_empty()) else {
        let text =
            "Error authenticating: the response contains no token. If the login needs MFA, set VAULT_MFA.";
        return Err(Error::new(text).with_code(2));
    };
    session.replace_token(Token::new(token));
    let outcome = read(&session, invocation.ui);
    // A batch token cannot be revoked, and a token with few uses ends with its last use.
    let may_be_used_up = auth("num_uses").as_u64().is_some_and(|uses| (1..=secrets as u64).contains(&uses));
    if auth("token_type") != "batch"
        && let Err(error) = revoke_token(&session)
        && !(may_be_used_up && error.status() == Some(403))
        && !has_ended(&error)
    {
        invocation.ui.warn(&format!(
            "WARNING! The token of this login stays valid until it expires, because auth/token/revoke-self failed: {}",
            error.cause()
        ));
    }
    outcome
}

fn revoke_token(session: &Session) -> Result<(), RequestError> {
    let path = "auth/token/revoke-self";
    // After a child, SIGTERM no longer ends this process, so a node that hangs must not hold it for long.
    match FORWARDS_SIGNALS.load(Ordering::Relaxed) {
        true => session.block_on(send_with_retries(session, "PUT", path, None)).map(drop),
        false => session.send("PUT", path, None).map(drop),
    }
}

/// Refuses flags of another method. Otherwise a forgotten `-method` would select the user's token.
fn check_flags(flags: &LoginFlags) -> Result<(), String> {
    let method = flags.method.as_str();
    if !["token", "approle", "kubernetes", "jwt"].contains(&method) {
        return Err(format!("Cannot log in with -method={method}. Use approle, kubernetes or jwt."));
    }
    for (name, value, methods) in [
        ("path", &flags.path, ["approle", "kubernetes", "jwt"].as_slice()),
        ("role-id-file", &flags.role_id_file, &["approle"]),
        ("secret-id-file", &flags.secret_id_file, &["approle"]),
        ("role", &flags.role, &["kubernetes", "jwt"]),
        ("jwt-file", &flags.jwt_file, &["kubernetes", "jwt"]),
    ] {
        if value.is_some() && !methods.contains(&method) {
            return Err(format!("-{name} needs -method={}", methods.join(" or -method=")));
        }
    }
    Ok(())
}

fn login_body(invocation: &Invocation<'_, '_>, flags: &LoginFlags) -> Outcome<Value> {
    let credential = |file: Option<&str>, variable| match file {
        Some(file) => read_credential(file).map(Some),
        None => Ok(invocation.environment.non_empty(variable).map(|text| Zeroizing::new(text.to_owned()))),
    };
    if flags.method == "approle" {
        let role_id = credential(flags.role_id_file.as_deref(), "ROLE_ID")?
            .ok_or_else(|| Error::new("The login needs a role ID. Set -role-id-file or VAULT_ROLE_ID."))?;
        // A role with `bind_secret_id=false` needs none.
        let secret_id = credential(flags.secret_id_file.as_deref(), "SECRET_ID")?.unwrap_or_default();
        return Ok(serde_json::json!({ "role_id": role_id.trim(), "secret_id": secret_id.trim() }));
    }
    let (settings, in_pod) = (invocation.settings(), flags.method == "kubernetes");
    let jwt = match credential(settings.text(&flags.jwt_file, "JWT_FILE"), "JWT")? {
        Some(jwt) => jwt,
        None if in_pod => read_credential(POD_TOKEN_FILE)?,
        None => return Err(Error::new("The login needs a JWT. Set -jwt-file or VAULT_JWT.")),
    };
    let role = settings.text(&flags.role, if in_pod { "KUBERNETES_ROLE" } else { "JWT_ROLE" });
    Ok(serde_json::json!({ "role": role.unwrap_or_default(), "jwt": jwt.trim() }))
}

fn read_credential(file: &str) -> Result<Zeroizing<String>, String> {
    match std::fs::read_to_string(file).map(Zeroizing::new) {
        Ok(text) if text.trim().is_empty() => Err(format!("Error authenticating: the file {file} is empty")),
        read => read.map_err(|error| format!("Error authenticating: cannot read {file}: {error}")),
    }
}
