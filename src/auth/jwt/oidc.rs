//! The login at an OpenID Connect provider: with a redirect and PKCE, or on a device (RFC 8628).

use std::{net::IpAddr, sync::Arc};

use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use bytes::Bytes;
use http::{Uri, header};
use keystead_client::transport::{escape_path, escape_query};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use sha2::{Digest, Sha256};
use zeroize::Zeroizing;

use super::{
    Refusal, accept, azure, check_address,
    claims::{Claims, clock_skew_s},
    load_provider, load_role,
    provider::{Endpoints, KeysAndEndpoints, Provider, Source, json_object, unreachable},
    role::Role,
    signature::SignedToken,
    state::{Grant, Outcome, State},
};
use crate::{
    framework::{EngineRequest, MountView, login_response},
    logical::{ApiError, HandlerResult, ResponseBody, json},
    secret::SecretString,
    state::Preparation,
};

const NOT_CONFIGURED: &str = "OIDC login is not configured for this mount";
/// Vault's command line recognizes these beginnings of a message.
const LOGIN_FAILED: &str = "Vault login failed.";
const TOKEN_INVALID: &str = "Token verification failed.";
/// The errors of a device login after which the client asks again.
const PENDING: [&str; 2] = ["authorization_pending", "slow_down"];
const FORM_POST: &str = "form_post";
/// The console has its callback below this path, in place of `/v1/`.
const CONSOLE_PREFIX: &str = "/ui/vault/";
const DEFAULT_POLL_INTERVAL_S: u64 = 5;

#[derive(Deserialize, JsonSchema)]
pub(super) struct AuthUrlFields {
    /// Name of the role. The default is the default_role of the configuration.
    role: Option<String>,
    /// Where the provider sends the browser after the login. The role must allow it.
    redirect_uri: Option<String>,
    /// A random text. Only a client that sends it again can end the login.
    client_nonce: Option<SecretString>,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct PollFields {
    /// The state of the login.
    pub state: Option<SecretString>,
    /// The client_nonce with which the login began.
    client_nonce: Option<SecretString>,
}

#[derive(Deserialize, JsonSchema)]
pub(super) struct CodeFields {
    /// The authorization code from the provider.
    code: Option<SecretString>,
    /// Ignored. Vault's command line sends it.
    #[expect(dead_code, reason = "declared so that it causes no warning")]
    id_token: Option<SecretString>,
    /// Ignored. Some clients send it.
    #[expect(dead_code, reason = "declared so that it causes no warning")]
    nonce: Option<SecretString>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ErrorField {
    /// The error code of the provider.
    error: String,
}

/// Begins a login, and returns the URL for the browser. It stores nothing.
pub(super) fn auth_url(
    request: &EngineRequest<'_>,
    fields: AuthUrlFields,
    view: &mut MountView,
) -> HandlerResult {
    let provider = load_provider(view)?;
    provider.oidc().ok_or_else(|| ApiError::invalid(NOT_CONFIGURED))?;
    let (name, parsed) = load_role(fields.role.as_deref(), &provider, request, view)?;
    let (role, client_nonce) = (&parsed.role, fields.client_nonce.unwrap_or_default());
    if role.uses_device_flow {
        return begin_on_device(name, role, &client_nonce, request, view);
    }
    let redirect_uri = fields.redirect_uri.filter(|uri| !uri.is_empty());
    let redirect_uri = redirect_uri.ok_or_else(|| ApiError::invalid("missing redirect_uri"))?;
    if !role.allowed_redirect_uris.iter().any(|allowed| is_same_redirect(allowed, &redirect_uri)) {
        // As in Vault, the client gets an empty URL instead of the error.
        Refusal::new("allowed_redirect_uris", "unauthorized redirect_uri")
            .with_detail(redirect_uri)
            .report(request, &name);
        return Ok(ResponseBody::data(json::object([("auth_url", "".into())])));
    }
    let endpoint = call_provider(view, None, |client| async move {
        client.endpoint("authorization_endpoint", |all| &all.authorization_endpoint).map(str::to_owned)
    })?;
    let endpoint = endpoint.map_err(|refusal| refusal.report(request, &name))?;

    // As in Vault, the provider posts the form of a console login to the API.
    let redirect_uri = match provider.config.oidc_response_mode == FORM_POST {
        true => redirect_uri.replacen(CONSOLE_PREFIX, "/v1/", 1),
        false => redirect_uri,
    };
    let grant = Grant::Redirect(redirect_uri.clone());
    let state = State::new(name, grant, client_nonce.expose(), request, view.now_ms());
    let challenge = URL_SAFE_NO_PAD.encode(Sha256::digest(state.verifier(request).expose()));
    let max_age = if role.max_age.0 > 0 { role.max_age.0.to_string() } else { String::new() };
    let query = form(&[
        ("client_id", &provider.config.oidc_client_id),
        ("code_challenge", &challenge),
        ("code_challenge_method", "S256"),
        ("max_age", &max_age),
        ("nonce", state.nonce(request).expose()),
        ("redirect_uri", &redirect_uri),
        ("response_mode", &provider.config.oidc_response_mode),
        ("response_type", "code"),
        ("scope", &scope(role)),
        ("state", &state.seal(request)),
    ]);
    let url = format!("{endpoint}{}{}", if endpoint.contains('?') { '&' } else { '?' }, query.as_str());
    Ok(ResponseBody::data(json::object([("auth_url", url.into())])))
}

fn begin_on_device(
    name: String,
    role: &Role,
    client_nonce: &SecretString,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> HandlerResult {
    if client_nonce.is_empty() {
        return Err(ApiError::invalid("missing client_nonce"));
    }
    let max_age = if role.max_age.0 > 0 { role.max_age.0.to_string() } else { String::new() };
    let fields = form(&[("scope", &scope(role)), ("max_age", &max_age)]);
    let answer = call_provider(view, Some(|_| false), |client| async move {
        let url =
            client.endpoint("device_authorization_endpoint", |all| &all.device_authorization_endpoint)?;
        client.post(url, &fields).await
    })?;
    let answer = answer.map_err(|refusal| refusal.prefixed(LOGIN_FAILED).report(request, &name))?;
    // Google uses the last name.
    let names = ["verification_uri_complete", "verification_uri", "verification_url"];
    let url = names.iter().find_map(|name| answer[*name].as_str());
    let Some((url, device_code)) = url.zip(answer["device_code"].as_str()) else {
        return Err(unreachable("its answer has no device_code or verification_uri".to_owned())
            .report(request, &name));
    };
    let interval_s =
        Some(role.poll_interval.0).filter(|interval| *interval > 0).or(answer["interval"].as_u64());
    let grant = Grant::Device(device_code.to_owned());
    let state = State::new(name, grant, client_nonce.expose(), request, view.now_ms());
    Ok(ResponseBody::data(json::object([
        ("auth_url", url.into()),
        ("user_code", answer["user_code"].clone()),
        ("state", state.seal(request).into()),
        ("poll_interval", interval_s.unwrap_or(DEFAULT_POLL_INTERVAL_S).to_string().into()),
    ])))
}

/// Ends a login with the code that the provider has sent to the client.
pub(super) fn callback(
    request: &EngineRequest<'_>,
    (fields, code): (PollFields, CodeFields),
    view: &mut MountView,
) -> HandlerResult {
    finish(fields, Some(code.code.unwrap_or_default()), request, view)
}

/// Receives the form of a provider, and returns a page that hands it on to the console.
///
/// Vault stores the code here, for the client that has begun the login. That client could be an attacker
/// who has sent the link to a victim. So the code stays in the browser.
pub(super) fn form_post(
    request: &EngineRequest<'_>,
    (fields, code, ErrorField { error }): (PollFields, CodeFields, ErrorField),
    view: &mut MountView,
) -> HandlerResult {
    if load_provider(view)?.config.oidc_response_mode != FORM_POST {
        return Err(ApiError::MethodNotAllowed);
    }
    let (state, code) = (fields.state.unwrap_or_default(), code.code.unwrap_or_default());
    if State::open(state.expose(), request, view.now_ms()).is_none() {
        return Err(unknown_state(request, ""));
    }
    let query = form(&[("state", state.expose()), ("code", code.expose()), ("error", &error)]);
    let url = format!("{CONSOLE_PREFIX}{}?{}", escape_path(request.original.path.as_str()), query.as_str());
    let url = url.replace('&', "&amp;").replace('"', "&quot;");
    Ok(ResponseBody::Text {
        content_type: "text/html; charset=utf-8".to_owned(),
        body: format!(
            "<!doctype html><title>Login</title><meta http-equiv=\"refresh\" content=\"0; url={url}\">\
             <a href=\"{url}\">Continue</a>"
        ),
    })
}

fn unknown_state(request: &EngineRequest<'_>, role: &str) -> ApiError {
    Refusal::new("state", "Expired or missing OAuth state.").prefixed(LOGIN_FAILED).report(request, role)
}

/// Ends a device login, if the user has confirmed it at the provider.
pub(super) fn poll(request: &EngineRequest<'_>, fields: PollFields, view: &mut MountView) -> HandlerResult {
    finish(fields, None, request, view)
}

fn finish(
    fields: PollFields,
    code: Option<SecretString>,
    request: &EngineRequest<'_>,
    view: &mut MountView,
) -> HandlerResult {
    let provider = load_provider(view)?;
    let unknown = |name: &str| unknown_state(request, name);
    let state = State::open(fields.state.unwrap_or_default().expose(), request, view.now_ms());
    let state = state.ok_or_else(|| unknown(""))?;
    if !state.belongs_to(fields.client_nonce.unwrap_or_default().expose(), request) {
        return Err(Refusal::new("client_nonce", "invalid client_nonce").report(request, &state.role));
    }
    let (name, parsed) = load_role(Some(&state.role), &provider, request, view)?;
    let role = &parsed.role;
    check_address(&name, &parsed, request)?;
    let (grant, nonce) = match (&state.grant, code) {
        (Grant::Redirect(_), Some(code)) if code.is_empty() => {
            let refusal = Refusal::new("code", "No code or id_token received.");
            return Err(refusal.prefixed(LOGIN_FAILED).report(request, &name));
        }
        (Grant::Redirect(uri), Some(code)) if !role.uses_device_flow => {
            let grant = form(&[
                ("grant_type", "authorization_code"),
                ("code", code.expose()),
                ("redirect_uri", uri),
                ("code_verifier", state.verifier(request).expose()),
            ]);
            (grant, Some(state.nonce(request)))
        }
        (Grant::Device(code), None) if role.uses_device_flow => (
            form(&[("grant_type", "urn:ietf:params:oauth:grant-type:device_code"), ("device_code", code)]),
            None,
        ),
        _ => return Err(unknown(&name)),
    };

    // If a code is sent twice at once, the provider accepts one. The other one must not spoil it. So a
    // failure only stops the requests that have not asked the provider yet.
    let outcome = state.outcome(view)?;
    if outcome == Some(Outcome::Succeeded) {
        return Err(unknown(&name));
    }
    if outcome.is_some() {
        view.prepare(|_| Err(unknown(&name)))?;
    }
    let groups_claim = role.groups_claim.clone();
    let answer = call_provider(view, Some(Result::is_ok), |client| async move {
        client.redeem(&grant, &groups_claim).await
    })?;
    let now_ms = view.now_ms();
    let accepted = answer.and_then(|mut user| {
        let checked = check_id_token(&user.claims, nonce, &provider, role, now_ms);
        checked.map_err(|refusal| refusal.prefixed(TOKEN_INVALID))?;
        // Only the ID token is signed, so userinfo adds claims and replaces none.
        for (name, value) in user.userinfo {
            if user.claims.0[&name].is_null() {
                user.claims.0[name] = value;
            }
        }
        if role.verbose_oidc_logging {
            tracing::debug!(role = name.as_str(), claims = %user.claims.0, "claims of an OIDC login");
        }
        accept(&user.claims, &name, &parsed, request)
    });
    match accepted {
        Ok(accepted) => {
            state.end(Outcome::Succeeded, view)?;
            login_response(request, accepted, view)
        }
        Err(refusal) if PENDING.contains(&refusal.message.as_str()) => {
            Err(ApiError::Invalid(refusal.message))
        }
        // The client can try again when the provider is back.
        Err(refusal) if refusal.check == "provider" => Err(refusal.report(request, &name)),
        Err(refusal) => {
            state.end(Outcome::Failed, view)?;
            view.keep_writes();
            Err(refusal.report(request, &name))
        }
    }
}

/// Checks the claims of an ID token (OpenID Connect Core 1.0, section 3.1.3.7).
fn check_id_token(
    claims: &Claims,
    nonce: Option<SecretString>,
    provider: &Provider,
    role: &Role,
    now_ms: u64,
) -> Result<(), Refusal> {
    let config = &provider.config;
    claims.check_registered(&config.bound_issuer, role, now_ms)?;
    let is_ours = claims.audiences().iter().any(|audience| *audience == config.oidc_client_id)
        && match claims.text("azp") {
            "" => claims.audiences().len() == 1,
            party => party == config.oidc_client_id,
        };
    let oldest_s =
        ((now_ms / 1_000).saturating_sub(role.max_age.0) as i64).saturating_sub(clock_skew_s(role));
    let (check, message) = if claims.text("iss") != config.oidc_discovery_url {
        ("iss", "invalid issuer (iss) claim")
    } else if claims.time("exp")?.is_none() {
        ("exp", "the ID token has no expiration time (exp) claim")
    } else if claims.text("sub").is_empty() {
        ("sub", "the ID token has no subject (sub) claim")
    } else if !is_ours {
        ("aud", "invalid audience (aud) claim: the ID token is for another client")
    } else if nonce.is_some_and(|nonce| !nonce.ct_eq(claims.text("nonce"))) {
        ("nonce", "invalid nonce claim: the ID token belongs to another login")
    } else if role.max_age.0 > 0 && claims.time("auth_time")?.is_none_or(|time| time < oldest_s) {
        ("max_age", "invalid auth_time claim: it is missing, or older than max_age of the role")
    } else {
        return Ok(());
    };
    Err(Refusal::new(check, message))
}

/// A function that says whether the answer of the provider logs a user in.
type IsLogin<T> = fn(&Result<T, Refusal>) -> bool;

/// Does slow work with the provider before the transaction, and returns its result.
///
/// Work that sends our client secret has `is_login`, and uses the [budget](crate::framework::CallBudget).
fn call_provider<T, F>(
    view: &mut MountView,
    is_login: Option<IsLogin<T>>,
    work: impl FnOnce(Client) -> F + Send + 'static,
) -> Result<Result<T, Refusal>, ApiError>
where
    T: Clone + Send + Sync + 'static,
    F: Future<Output = Result<T, Refusal>> + Send + 'static,
{
    view.prepare(|view| {
        let provider = load_provider(view)?;
        Ok(Preparation::new(async move {
            let published =
                provider.oidc().ok_or_else(|| ApiError::invalid(NOT_CONFIGURED))?.published().await;
            let call = match published {
                Ok(published) => work(Client { provider: Arc::clone(&provider), published }),
                Err(refusal) => return Ok(Err(refusal)),
            };
            match is_login {
                Some(is_login) => provider.budget.spend(call, is_login).await,
                None => Ok(call.await),
            }
        }))
    })?;
    view.prepared()
}

/// This vault as a client of the provider.
struct Client {
    provider: Arc<Provider>,
    published: Arc<KeysAndEndpoints>,
}

/// What the provider says about a user.
#[derive(Clone)]
struct User {
    /// The claims of the ID token. Only its signature is checked.
    claims: Claims,
    userinfo: serde_json::Map<String, Value>,
}

impl Client {
    fn source(&self) -> &Source {
        self.provider.oidc().expect("a client exists only for a provider with endpoints")
    }

    fn endpoint(&self, name: &str, select: fn(&Endpoints) -> &Option<String>) -> Result<&str, Refusal> {
        let missing = || Refusal::new("provider", format!("the provider has no {name}"));
        select(&self.published.endpoints).as_deref().ok_or_else(missing)
    }

    /// Exchanges a code for tokens, and asks for the claims of their user.
    async fn redeem(&self, grant: &str, groups_claim: &str) -> Result<User, Refusal> {
        let url = self.endpoint("token_endpoint", |all| &all.token_endpoint)?;
        let mut tokens = self.post(url, grant).await.map_err(|refusal| {
            if PENDING.contains(&refusal.message.as_str()) {
                return refusal;
            }
            refusal.prefixed("Error exchanging oidc code:").prefixed(LOGIN_FAILED)
        })?;
        let text = |name: &str| SecretString::new(tokens[name].as_str().unwrap_or_default().to_owned());
        let (id_token, access_token) = (text("id_token"), text("access_token"));
        json::wipe(&mut std::iter::once(&mut tokens));
        if id_token.is_empty() {
            return Err(Refusal::new("id_token", "No id_token found in response.").prefixed(TOKEN_INVALID));
        }
        let invalid = |refusal: Refusal| refusal.prefixed(TOKEN_INVALID);
        let token = SignedToken::parse(id_token.expose(), &self.provider.config.jwt_supported_algs)
            .map_err(invalid)?;
        let mut claims = self.provider.verify(&token).await.map_err(invalid)?;
        azure::add_groups(&mut claims, groups_claim, &access_token, &self.provider, &self.source().http)
            .await?;
        let userinfo = self.userinfo(&access_token, claims.text("sub")).await;
        Ok(User { claims, userinfo })
    }

    /// Returns further claims about `subject`. After an error there are none, as in Vault.
    async fn userinfo(&self, access_token: &SecretString, subject: &str) -> serde_json::Map<String, Value> {
        let Some(url) = &self.published.endpoints.userinfo_endpoint else { return serde_json::Map::new() };
        let bearer = Zeroizing::new(format!("Bearer {}", access_token.expose()));
        let response =
            self.source().http.send("GET", url, &[(header::AUTHORIZATION, bearer.as_str())], None).await;
        let error = match json_object(response) {
            Ok(claims) if claims.get("sub").is_some_and(|sub| sub == subject) => return claims,
            Ok(_) => "it describes another subject than the ID token".to_owned(),
            Err(error) => error,
        };
        tracing::warn!(?error, "cannot read userinfo; the login uses only the claims of the ID token");
        serde_json::Map::new()
    }

    /// Sends a form with our credentials. The message of a refusal is the provider's error code.
    ///
    /// Providers do not publish which of the two ways of RFC 6749, section 2.3.1 one client must use.
    /// They refuse the wrong one with all kinds of errors.
    async fn post(&self, url: &str, fields: &str) -> Result<Value, Refusal> {
        let (id, secret) =
            (&self.provider.config.oidc_client_id, self.provider.config.oidc_client_secret.expose());
        let pair = Zeroizing::new(format!("{}:{}", escape_query(id), escape_query(secret)));
        let basic = Zeroizing::new(format!("Basic {}", STANDARD.encode(pair.as_bytes())));
        let body =
            |credentials: Zeroizing<String>| Zeroizing::new(format!("{fields}&{}", credentials.as_str()));
        let first = match self.send(url, body(form(&[("client_id", id)])), Some(&basic)).await? {
            Err(refusal) if !PENDING.contains(&refusal.message.as_str()) => refusal,
            outcome => return outcome,
        };
        match self.send(url, body(form(&[("client_id", id), ("client_secret", secret)])), None).await? {
            // The provider wants the first way, so its first answer has the cause.
            Err(second) if ["invalid_client", "invalid_request"].contains(&second.message.as_str()) => {
                Err(first)
            }
            outcome => outcome,
        }
    }

    /// Returns the provider's answer. The outer error means that there is none.
    async fn send(
        &self,
        url: &str,
        body: Zeroizing<String>,
        basic: Option<&str>,
    ) -> Result<Result<Value, Refusal>, Refusal> {
        let mut headers = vec![
            (header::CONTENT_TYPE, "application/x-www-form-urlencoded"),
            (header::ACCEPT, "application/json"),
        ];
        headers.extend(basic.map(|basic| (header::AUTHORIZATION, basic)));
        let body = Bytes::from_owner(Zeroizing::new(body.as_bytes().to_vec()));
        let response = self.source().http.send("POST", url, &headers, Some(body)).await;
        let response = response.map_err(|error| unreachable(error.to_string()))?;
        let status = response.status.as_u16();
        let answer = match status {
            400..=428 => json::parse(&response.body).unwrap_or_default(),
            _ => match json_object(Ok(response)).map(Value::Object) {
                // Some providers send their errors with the status 200.
                Ok(answer) if answer["error"].as_str().is_some_and(|code| !code.is_empty()) => answer,
                outcome => return Ok(outcome.map_err(unreachable)),
            },
        };
        let is_code = |code: &&str| {
            code.len() <= 64 && code.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        };
        let code = answer["error"].as_str().filter(is_code).unwrap_or("invalid_request");
        let description = answer["error_description"].as_str().unwrap_or_default();
        Ok(Err(Refusal::new("code", code).with_detail(format!("status {status} {description}"))))
    }
}

/// Encodes a form or a query. Empty values are left out.
fn form(fields: &[(&str, &str)]) -> Zeroizing<String> {
    let fields = fields.iter().filter(|(_, value)| !value.is_empty());
    let pairs: Vec<_> = fields.map(|(name, value)| format!("{name}={}", escape_query(value))).collect();
    Zeroizing::new(Zeroizing::new(pairs).join("&"))
}

fn scope(role: &Role) -> String {
    let others = role.oidc_scopes.iter().map(String::as_str).filter(|scope| *scope != "openid");
    std::iter::once("openid").chain(others).collect::<Vec<_>>().join(" ")
}

/// Whether two redirect URIs are equal, except for the case of the host and a loopback port (RFC 8252, 7.3).
fn is_same_redirect(allowed: &str, asked: &str) -> bool {
    let normalized = |text: &str| {
        let uri: Uri = text.parse().ok()?;
        let authority = uri.authority()?.as_str();
        let host = uri.host()?;
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        let is_loopback = host.eq_ignore_ascii_case("localhost") || ip.is_ok_and(|ip| ip.is_loopback());
        // Nothing but a port may be around the host. A user name could make browsers see another host.
        let is_plain = authority == host || authority == format!("{host}:{}", uri.port_u16()?);
        let server = if is_loopback { host } else { authority };
        is_plain.then(|| text.replacen(authority, &server.to_ascii_lowercase(), 1))
    };
    allowed == asked || normalized(asked).is_some_and(|asked| normalized(allowed) == Some(asked))
}

#[cfg(test)]
mod tests {
    use super::is_same_redirect;

    #[test]
    fn only_the_host_of_a_redirect_ignores_case() {
        assert!(is_same_redirect("https://v.example/ui/cb", "https://V.example/ui/cb"));
        for asked in ["https://v.example/UI/cb", "https://v.example:1/ui/cb", "https://a@v.example/ui/cb"] {
            assert!(!is_same_redirect("https://v.example/ui/cb", asked), "{asked}");
        }
    }
}
