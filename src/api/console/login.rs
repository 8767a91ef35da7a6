//! The start page, and the logins: token, userpass, LDAP and OIDC, with MFA.

use std::{collections::BTreeMap, sync::Arc};

use askama::Template;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value, json};

use super::{
    cluster::{NODES_PATH, is_leaderless},
    format::{JsonFields as _, encode_parameter, encode_path},
    origin,
    page::{PageResult, redirect},
    page_request::{PageRequest, SecretJson},
    session::{self, OIDC_LOGIN, SESSION, Session},
    settings::setup,
};
use crate::logical::{
    ApiError,
    Operation::{Read, Update},
    json, parse_query,
};

/// The auth methods of the console, with their names.
const METHODS: [(&str, &str); 4] =
    [("token", "Token"), ("userpass", "Username"), ("ldap", "LDAP"), ("oidc", "OIDC")];
/// Maximum number of MFA methods on one page.
const MAX_MFA_METHODS: usize = 8;

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    request: &'a PageRequest,
    method: &'a str,
    /// The paths of the method's mounts that have `listing_visibility = "unauth"`.
    mounts: Vec<&'a str>,
    next: &'a str,
    /// Whether the page has to say that no login works at the moment.
    is_leaderless: bool,
}

impl LoginPage<'_> {
    fn is_selected(&self, method: &str) -> bool {
        self.method == method
    }

    fn default_mount(&self) -> &str {
        self.mounts.first().unwrap_or(&self.method)
    }
}

#[derive(Template)]
#[template(path = "login_mfa.html")]
struct MfaPage<'a> {
    /// The `mfa_requirement` of the login, as JSON. The form carries it, because no node keeps it.
    requirement: &'a str,
    methods: Vec<MfaMethod<'a>>,
    next: &'a str,
}

struct MfaMethod<'a> {
    id: &'a str,
    name: &'a str,
    /// The barcode and the URL of a new secret, if the user has to enrol first.
    enrolment: Option<SecretJson>,
}

/// Sends the browser to the page that fits the state of the node and the rights of the user.
pub(super) async fn start(request: Arc<PageRequest>) -> PageResult {
    request.token()?;
    // Without a leader, only the cluster's page works.
    if is_leaderless(&request).await? {
        return redirect("/ui/cluster");
    }
    let capabilities = match request.capabilities(&[NODES_PATH]).await {
        Err(ApiError::NoLeaderBecause(_)) => return redirect("/ui/cluster"),
        capabilities => capabilities?,
    };
    if capabilities.is_granted("root", NODES_PATH) && setup::first_engine(&request).await?.is_none() {
        return redirect(setup::URL);
    }
    redirect(if capabilities.is_granted("read", NODES_PATH) { "/ui/cluster" } else { "/ui/secrets" })
}

/// Returns the page to open after the login. It is always one of the console.
fn next_page(wanted: &str) -> &str {
    let is_plain = wanted.len() <= 2_048 && wanted.bytes().all(|byte| byte.is_ascii_graphic());
    if wanted.starts_with("/ui/") && is_plain { wanted } else { "/ui/" }
}

/// Shows the form of an auth method.
pub(super) async fn show(request: Arc<PageRequest>) -> PageResult {
    show_form(&request, request.query("method"), request.query("next"), None).await
}

async fn show_form(request: &PageRequest, method: &str, next: &str, error: Option<ApiError>) -> PageResult {
    request.core.barrier()?;
    let method = METHODS.iter().map(|(name, _)| *name).find(|name| *name == method).unwrap_or("token");
    let is_leaderless = error.is_none() && is_leaderless(request).await?;
    // The mounts are only suggestions, so the form works without them.
    let visible = match method {
        "token" => SecretJson::default(),
        _ if is_leaderless => SecretJson::default(),
        _ => request.call_public(Read, "sys/internal/ui/mounts", json!({})).await.unwrap_or_default(),
    };
    let fits = |kind: &str| kind == method || (kind, method) == ("jwt", "oidc");
    let mounts = visible.entries("auth").into_iter().filter(|(_, mount)| fits(mount.text("type")));
    let mounts = mounts.map(|(path, _)| path.trim_end_matches('/')).collect();
    request.show_with(
        error,
        "Log in",
        &LoginPage { request, method, mounts, next: next_page(next), is_leaderless },
    )
}

/// Logs in, or begins a login that needs another step.
pub(super) async fn submit(request: Arc<PageRequest>) -> PageResult {
    let (method, next) = (request.field("method"), next_page(request.field("next")));
    let mount = request.field_or("mount", method).trim().trim_matches('/');
    let result = match method {
        "token" => log_in_with_token(&request, next).await,
        "oidc" => begin_oidc(&request, mount, next).await,
        _ => log_in_with_password(&request, mount, next).await,
    };
    let error = match result {
        Ok(response) => return Ok(response),
        // The API does not tell a client without a token which mounts exist.
        Err(ApiError::Forbidden(text)) if method != "token" && text == "permission denied" => {
            ApiError::Forbidden(format!(
                "Permission denied. Check that the method is enabled at auth/{mount}. After several failed logins, \
                 a user is locked out for a while."
            ))
        }
        Err(ApiError::Invalid(text)) if text == "invalid username or password" => ApiError::invalid(format!(
            "{text}. After several failed logins, a user is locked out for a while."
        )),
        Err(error) => error,
    };
    show_form(&request, method, next, Some(error)).await
}

async fn log_in_with_token(request: &PageRequest, next: &str) -> PageResult {
    let token = request.field("token").trim();
    // Any other request would use up a wrapping token, and its secret would be lost.
    if request.call_public(Update, "sys/wrapping/lookup", json!({ "token": token })).await.is_ok() {
        return Err(ApiError::invalid(
            "This is a wrapping token. Get its content with keystead unwrap, or log in and open \"Wrap and unwrap\".",
        ));
    }
    let about = match request.call_with_token(token, Read, "auth/token/lookup-self").await {
        // A token without the policy `default` is valid, but may not look itself up.
        Err(ApiError::PermissionDenied) => SecretJson::default(),
        Err(ApiError::InvalidToken | ApiError::Forbidden(_)) => {
            let text =
                "This token is not valid. It may be mistyped, expired, revoked or bound to another address.";
            return Err(ApiError::Forbidden(text.to_owned()));
        }
        about => about?,
    };
    let user = about["display_name"].as_str().unwrap_or("token");
    let session = Session::new(token, user, about.text("entity_id"), false, request.session.as_ref());
    begin_session(request, &session, next).await
}

async fn log_in_with_password(request: &PageRequest, mount: &str, next: &str) -> PageResult {
    let path = format!("auth/{mount}/login/{}", request.field("username").trim());
    let answer = request.call_public(Update, &path, json!({ "password": request.field("password") })).await?;
    continue_login(request, &answer["auth"], next).await
}

async fn begin_oidc(request: &PageRequest, mount: &str, next: &str) -> PageResult {
    let origin = origin::of(&request.head).unwrap_or_default();
    let callback = format!("{origin}/ui/vault/auth/{}/oidc/callback", encode_path(mount));
    let nonce = session::random_text();
    let mut fields = json!({ "redirect_uri": callback, "client_nonce": nonce.expose() });
    if !request.field("role").trim().is_empty() {
        fields["role"] = request.field("role").trim().into();
    }
    let answer = request.call_public(Update, &format!("auth/{mount}/oidc/auth_url"), fields).await?;
    let url = answer.text("auth_url");
    if answer.get("user_code").is_some() {
        return Err(ApiError::invalid(
            "This role is for logins on a device. Use another role, or the command line.",
        ));
    }
    if !url.starts_with("https://") && !url.starts_with("http://") {
        return Err(ApiError::invalid(format!(
            "Ask an operator to add {callback} to allowed_redirect_uris of the role."
        )));
    }
    let response = request.continue_at("Continue at your identity provider", url)?;
    let parameters = Value::Object(parse_query(url.split_once('?').unwrap_or_default().1)?);
    let state_hash = blake3::hash(parameters.text("state").as_bytes());
    request.set_cookie(
        response,
        &OIDC_LOGIN,
        &format!("{state_hash}:{}:{}", nonce.expose(), encode_parameter(next)),
    )
}

/// Ends an OIDC login. Other addresses of Vault's console lead to the start page.
pub(super) async fn oidc_callback(request: Arc<PageRequest>) -> PageResult {
    let path = request.path_below("/ui/vault/")?;
    if !path.starts_with("auth/") || !path.ends_with("/oidc/callback") {
        return redirect("/ui/");
    }
    // The API accepts any nonce for a login that began without one. So the cookie also names the
    // state. Otherwise an attacker could send the callback URL of their own login to the user.
    let state_hash = format!("{}:", blake3::hash(request.query("state").as_bytes()));
    let cookie = OIDC_LOGIN.get(&request.head).and_then(|cookie| cookie.strip_prefix(&state_hash));
    let (nonce, next) = cookie.and_then(|rest| rest.split_once(':')).unwrap_or_default();
    let next = percent_decode_str(next).decode_utf8_lossy();
    let response = match end_oidc(&request, &path, nonce, next_page(&next)).await {
        Ok(response) => request.set_cookie(response, &OIDC_LOGIN, "")?,
        Err(error) => show_form(&request, "oidc", &next, Some(error)).await?,
    };
    Ok(response)
}

async fn end_oidc(request: &PageRequest, path: &str, nonce: &str, next: &str) -> PageResult {
    if nonce.is_empty() {
        return Err(ApiError::invalid(
            "This login began in another browser, or more than ten minutes ago. Log in again.",
        ));
    }
    if !request.query("error").is_empty() {
        // The provider's description is not shown, because a link can have any text there.
        return Err(ApiError::Forbidden(
            "The identity provider has refused the login, or you cancelled it.".to_owned(),
        ));
    }
    let fields =
        json!({ "state": request.query("state"), "code": request.query("code"), "client_nonce": nonce });
    continue_login(request, &request.call_public(Read, path, fields).await?["auth"], next).await
}

/// Begins the session of a login's token, or asks for its MFA codes.
async fn continue_login(request: &PageRequest, auth: &Value, next: &str) -> PageResult {
    if auth["mfa_requirement"].is_object() {
        return ask_for_codes(request, &auth["mfa_requirement"], next, None).await;
    }
    let token = auth.text("client_token");
    if token.is_empty() {
        return Err(ApiError::invalid("The auth method at this path has returned no token."));
    }
    let about = match request.call_with_token(token, Read, "auth/token/lookup-self").await {
        Err(ApiError::PermissionDenied) => SecretJson::default(),
        about => about?,
    };
    let user = auth["metadata"]["username"].as_str().or(about["display_name"].as_str()).unwrap_or("user");
    let session = Session::new(token, user, auth.text("entity_id"), true, request.session.as_ref());
    begin_session(request, &session, next).await
}

async fn begin_session(request: &PageRequest, session: &Session, next: &str) -> PageResult {
    let cookie = session.encrypt(&request.core)?;
    // The new cookie replaces the only copy of the previous token. If this fails, that token expires.
    revoke_owned_token(request).await;
    metrics::counter!("keystead_console_sessions_total").increment(1);
    let response =
        if request.is_post() { redirect(next)? } else { request.continue_at("You are logged in", next)? };
    request.set_cookie(response, &SESSION, &cookie)
}

/// Returns the MFA methods of a requirement by their ids.
fn mfa_methods(requirement: &Value) -> BTreeMap<&str, &Value> {
    let constraints = requirement.entries("mfa_constraints").into_iter();
    let methods = constraints.flat_map(|(_, constraint)| constraint.items("any"));
    methods.map(|method| (method.text("id"), method)).collect()
}

async fn ask_for_codes(
    request: &PageRequest,
    requirement: &Value,
    next: &str,
    error: Option<ApiError>,
) -> PageResult {
    let mut methods = Vec::new();
    for (id, method) in mfa_methods(requirement).into_iter().take(MAX_MFA_METHODS) {
        let fields = json!({ "mfa_request_id": requirement.text("mfa_request_id"), "mfa_method_id": id });
        let enrolment = match method.flag("self_enrollment_enabled") {
            true => Some(request.call_public(Update, "identity/mfa/method/totp/self-enroll", fields).await?),
            false => None,
        };
        methods.push(MfaMethod { id, name: method.text("name"), enrolment });
    }
    request.show_with(
        error,
        "Enter your code",
        &MfaPage { requirement: &requirement.to_string(), methods, next },
    )
}

/// Ends a login with its MFA codes.
pub(super) async fn submit_codes(request: Arc<PageRequest>) -> PageResult {
    let requirement =
        json::parse(request.field("requirement").as_bytes()).map_err(|_| ApiError::Malformed)?;
    let next = next_page(request.field("next"));
    let mut codes = Map::new();
    for id in mfa_methods(&requirement).into_keys() {
        let code = request.field(&format!("code.{id}")).replace(' ', "");
        if !code.is_empty() {
            codes.insert(id.to_owned(), json!([code]));
        }
    }
    let fields = json!({ "mfa_request_id": requirement.text("mfa_request_id"), "mfa_payload": codes });
    match request.call_public(Update, "sys/mfa/validate", fields).await {
        Ok(answer) => continue_login(&request, &answer["auth"], next).await,
        Err(error) => ask_for_codes(&request, &requirement, next, Some(error)).await,
    }
}

/// Revokes the token of the session, if its login has created it. Returns false if that fails.
async fn revoke_owned_token(request: &PageRequest) -> bool {
    let Some(token) = request.session.as_ref().and_then(Session::owned_token) else { return true };
    let revoked = request.call_with_token(token.expose(), Update, "auth/token/revoke-self").await;
    matches!(revoked, Ok(_) | Err(ApiError::InvalidToken))
}

/// Ends the session, and revokes the token that its login has created.
pub(super) async fn log_out(request: Arc<PageRequest>) -> PageResult {
    if let Err(error @ ApiError::Forbidden(_)) = request.token() {
        return Err(error);
    }
    // The browser forgets the session in any case.
    let done = if revoke_owned_token(&request).await { "logged-out" } else { "not-revoked" };
    request.set_cookie(redirect(&format!("/ui/login?done={done}"))?, &SESSION, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_leads_only_to_the_console() {
        assert_eq!(next_page("/ui/secrets/a?version=2"), "/ui/secrets/a?version=2");
        for other in ["", "https://evil.example/ui/", "//evil.example/ui/", "/v1/sys/health", "/ui/\r\nX: y"]
        {
            assert_eq!(next_page(other), "/ui/");
        }
    }
}
