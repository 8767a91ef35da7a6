//! The auth methods jwt and oidc.

mod flow;
mod provider;
pub(super) mod real;
mod tokens;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keystead_chaos::{Client, Response};
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(30);

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64
}

/// Returns `base` with the fields of `changes`. `null` removes a field.
fn with(mut base: Value, changes: Value) -> Value {
    base.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    base.as_object_mut().unwrap().retain(|_, value| !value.is_null());
    base
}

/// The claims of a CI job.
fn claims(changes: Value) -> Value {
    let base = json!({
        "iss": "https://ci.example.com", "sub": "job", "aud": "vault", "iat": now(), "exp": now() + 600,
        "repository": "acme/shop", "run": { "attempt": 1, "actor": "ana" }, "groups": ["dev"],
    });
    with(base, changes)
}

/// A role that accepts [`claims`].
fn role(changes: Value) -> Value {
    with(json!({ "role_type": "jwt", "user_claim": "sub", "bound_audiences": "vault" }), changes)
}

/// Sends a POST that must succeed.
async fn post(client: &Client, path: &str, body: Value) -> Value {
    let response = client.call("POST", path, Some(&body)).await.unwrap();
    assert!(response.status < 300, "{path}: {}", response.text());
    serde_json::from_str(&response.text()).unwrap_or_default()
}

/// Enables the method jwt at `mount`, with the default role `ci`.
async fn enable(root: &Client, mount: &str, config: Value) {
    post(root, &format!("sys/auth/{mount}"), json!({ "type": "jwt" })).await;
    post(root, &format!("auth/{mount}/config"), with(config, json!({ "default_role": "ci" }))).await;
    post(root, &format!("auth/{mount}/role/ci"), role(json!({}))).await;
}

async fn log_in(client: &Client, mount: &str, jwt: &str) -> Response {
    client.call("POST", &format!("auth/{mount}/login"), Some(&json!({ "jwt": jwt }))).await.unwrap()
}

#[track_caller]
fn assert_accepted(response: &Response) {
    assert!(
        response.status == 200 && response.json()["auth"]["client_token"].is_string(),
        "{}",
        response.text()
    );
}

#[track_caller]
fn assert_refused(response: &Response, message: &str) {
    let is_refused = matches!(response.status, 400 | 403) && response.errors().contains(message);
    assert!(is_refused, "expected {message:?}: {} {}", response.status, response.text());
}
