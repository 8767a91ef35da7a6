//! Login MFA with TOTP.

use std::{
    process::Command,
    time::{Duration, SystemTime},
};

use aws_lc_rs::{
    encoding::AsDer as _,
    hmac,
    signature::{Ed25519KeyPair, KeyPair as _},
};
use base64::{
    Engine as _,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use futures_util::future::join_all;
use keystead_chaos::{Client, Cluster, Response};
use serde_json::{Value, json};

use crate::common::{one_node, ready_cluster};

const TIMEOUT: Duration = Duration::from_secs(60);
const TOTP: &str = "identity/mfa/method/totp";
const LOGIN: &str = "auth/approle/login";
/// A long period, so that no code and no wait ends during a test.
const PERIOD_S: u64 = 3_600;

fn client(cluster: &Cluster, at: usize) -> Client {
    cluster.at(at).client().with_timeout(TIMEOUT)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("not text: {value}")).to_owned()
}

fn now_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

async fn post(client: &Client, path: &str, body: Value) -> Value {
    client.call("POST", path, Some(&body)).await.unwrap().ok().unwrap().json()
}

/// Sends a request without a token.
async fn public(client: &Client, path: &str, body: Value, headers: &[(&str, &str)]) -> Response {
    let anonymous = client.clone().without_token();
    anonymous.send("POST", &format!("/v1/{path}"), body.to_string().into(), headers).await.unwrap()
}

#[track_caller]
fn assert_refused(response: &Response, status: u16, reason: &str) {
    let is_refused = response.status == status && response.errors().contains(reason);
    assert!(is_refused, "{} {}", response.status, response.text());
}

#[track_caller]
fn token_of(response: &Response) -> String {
    let token = response.json()["auth"]["client_token"].as_str().unwrap_or_default().to_owned();
    assert!(!token.is_empty(), "{}", response.text());
    token
}

/// An authenticator app (RFC 6238).
struct App {
    key: hmac::Key,
    first_period: u64,
}

impl App {
    fn new(enrolment: &Value) -> Self {
        assert!(STANDARD.decode(text(&enrolment["barcode"])).unwrap().starts_with(b"\x89PNG"));
        let url = text(&enrolment["url"]);
        let (mut key, mut bits, mut count) = (Vec::new(), 0_u32, 0);
        for letter in url.split_once("secret=").unwrap().1.chars() {
            bits = (bits << 5) | "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567".find(letter).unwrap() as u32;
            count += 5;
            if count >= 8 {
                count -= 8;
                key.push((bits >> count) as u8);
            }
        }
        let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, &key);
        Self { key, first_period: now_s() / PERIOD_S }
    }

    /// The code of a later period. Those of 0 and 1 are valid.
    fn code(&self, later: u64) -> String {
        let tag = hmac::sign(&self.key, &(self.first_period + later).to_be_bytes());
        let at = usize::from(tag.as_ref()[19] & 15);
        let number = u32::from_be_bytes(tag.as_ref()[at..at + 4].try_into().unwrap()) & 0x7fff_ffff;
        format!("{:08}", number % 100_000_000)
    }
}

async fn create_method(root: &Client, name: &str, self_enrollment: bool) -> String {
    let fields = json!({
        "method_name": name, "issuer": "Acme", "period": PERIOD_S, "digits": 8,
        "enable_self_enrollment": self_enrollment,
    });
    text(&post(root, TOTP, fields).await["data"]["method_id"])
}

async fn enforce(root: &Client, name: &str, fields: Value) {
    post(root, &format!("identity/mfa/login-enforcement/{name}"), fields).await;
}

async fn generate(root: &Client, method: &str, entity: &str) -> App {
    let fields = json!({ "method_id": method, "entity_id": entity });
    App::new(&post(root, &format!("{TOTP}/admin-generate"), fields).await["data"])
}

/// Creates an AppRole that needs only its name to log in. Returns the id of its entity.
async fn create_account(root: &Client, name: &str) -> String {
    let role = json!({ "role_id": name, "bind_secret_id": false, "secret_id_bound_cidrs": "127.0.0.0/8" });
    post(root, &format!("auth/approle/role/{name}"), role).await;
    text(&post(root, LOGIN, json!({ "role_id": name })).await["auth"]["entity_id"])
}

/// Enables AppRole with the accounts `ana` and `ben`, which need the method `phone`.
/// Returns the ids of the method and of both entities.
async fn set_up(root: &Client) -> (String, String, String) {
    post(root, "sys/auth/approle", json!({ "type": "approle" })).await;
    let (ana, ben) = (create_account(root, "ana").await, create_account(root, "ben").await);
    let method = create_method(root, "phone", false).await;
    enforce(root, "all", json!({ "mfa_method_ids": method, "auth_method_types": "approle" })).await;
    (method, ana, ben)
}

/// Does the first step of a login, and returns the id for the second.
async fn begin(client: &Client, name: &str) -> String {
    let auth = public(client, LOGIN, json!({ "role_id": name }), &[]).await.json()["auth"].take();
    assert_eq!(auth["client_token"], "", "{auth}");
    text(&auth["mfa_requirement"]["mfa_request_id"])
}

async fn validate(client: &Client, id: &str, method: &str, code: &str) -> Response {
    let body = json!({ "mfa_request_id": id, "mfa_payload": { method: [code] } });
    public(client, "sys/mfa/validate", body, &[]).await
}

async fn login_with(client: &Client, name: &str, header: &str) -> Response {
    public(client, LOGIN, json!({ "role_id": name }), &[("x-vault-mfa", header)]).await
}

#[tokio::test]
async fn a_code_works_once_on_any_node_and_is_never_recorded() {
    let cluster = ready_cluster().await;
    let nodes = [0, 1, 2].map(|at| client(&cluster, at));
    let standby = &nodes[cluster.others(cluster.leader().await.unwrap())[0]];
    let (method, ana, ben) = set_up(standby).await;
    post(standby, "sys/audit/out", json!({ "type": "file", "options": { "file_path": "stdout" } })).await;
    post(standby, "sys/config/auditing/request-headers/X-Vault-MFA", json!({ "hmac": false })).await;
    let (app, other) = (generate(standby, &method, &ana).await, generate(standby, &method, &ben).await);

    let ids = join_all((0..32).map(|n| begin(&nodes[n % 3], "ana"))).await;
    let code = app.code(0);
    let tries = ids.iter().enumerate().map(|(n, id)| validate(&nodes[(n + 1) % 3], id, &method, &code));
    let (accepted, refused): (Vec<_>, Vec<_>) =
        join_all(tries).await.into_iter().partition(|response| response.status == 200);
    assert_eq!(accepted.len(), 1);
    assert_eq!(accepted[0].json()["auth"]["entity_id"], ana);
    refused.iter().for_each(|response| assert_refused(response, 403, "code already used"));

    // One step, through a standby.
    for header in [format!("phone:{code}"), format!("phone:{}", other.code(0)), "phone".to_owned()] {
        assert_refused(&login_with(standby, "ana", &header).await, 403, "permission denied");
    }
    token_of(&login_with(standby, "ana", &format!("phone:passcode={}", app.code(1))).await);

    // Only the second step is wrapped, so a password alone stores no wrapping token.
    let wrap = [("x-vault-wrap-ttl", "60")];
    let first = public(standby, LOGIN, json!({ "role_id": "ben" }), &wrap).await.json();
    let id = text(&first["auth"]["mfa_requirement"]["mfa_request_id"]);
    let body = json!({ "mfa_request_id": id, "mfa_payload": { "phone": [other.code(0)] } });
    let wrapped = public(standby, "sys/mfa/validate", body, &wrap).await.json();
    let second =
        post(standby, "sys/wrapping/unwrap", json!({ "token": wrapped["wrap_info"]["token"] })).await;
    assert_eq!(second["auth"]["entity_id"], ben);
    assert_refused(&validate(standby, &id, &method, &other.code(1)).await, 400, "invalid request ID");

    let logs: String = cluster.nodes().iter().map(|node| node.log()).collect();
    assert!(logs.contains("sys/mfa/validate") && logs.contains("login failed"));
    for secret in [code, app.code(1), other.code(0), id, "otpauth".to_owned()] {
        assert!(!logs.contains(&secret), "{secret}");
    }
}

#[tokio::test]
async fn pending_logins_and_wrong_codes_survive_failover_and_restart() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let other = cluster.others(leader)[0];
    let node = client(&cluster, other);
    let (method, ana, ben) = set_up(&node).await;
    let (app, guessed) = (generate(&node, &method, &ana).await, generate(&node, &method, &ben).await);
    let (first, second) = (begin(&node, "ana").await, begin(&node, "ana").await);
    for _ in 0..3 {
        assert_eq!(login_with(&node, "ben", &format!("phone:{}", guessed.code(9))).await.status, 403);
    }

    cluster.at(leader).kill();
    cluster.wait_writable(other, TIMEOUT).await.unwrap();
    token_of(&validate(&node, &first, &method, &app.code(0)).await);
    let (id, wrong) = (begin(&node, "ben").await, guessed.code(9));
    let guesses = join_all((0..32).map(|_| validate(&node, &id, &method, &wrong))).await;
    assert_eq!(guesses.iter().filter(|it| it.errors().contains("failed to validate TOTP")).count(), 2);

    cluster.kill_together(&cluster.others(leader)).unwrap();
    cluster.start_and_unseal_together(&[0, 1, 2]).await.unwrap();
    cluster.wait_writable(other, TIMEOUT).await.unwrap();
    let node = client(&cluster, other).with_new_connections();
    assert_refused(&validate(&node, &id, &method, &guessed.code(0)).await, 403, "maximum TOTP validation");
    assert_refused(&validate(&node, &second, &method, &app.code(0)).await, 403, "code already used");
    token_of(&validate(&node, &second, &method, &app.code(1)).await);

    // A new secret ends the wait.
    post(&node, &format!("{TOTP}/admin-destroy"), json!({ "method_id": method, "entity_id": ben })).await;
    let replaced = generate(&node, &method, &ben).await;
    token_of(&validate(&node, &id, &method, &replaced.code(0)).await);
}

#[tokio::test]
async fn changes_between_the_steps_apply() {
    let cluster = one_node().ready().await.unwrap();
    let root = client(&cluster, 0);
    let (method, ana, ben) = set_up(&root).await;
    let app = generate(&root, &method, &ana).await;
    let code = app.code(0);

    let oldest = begin(&root, "ana").await;
    let id = join_all((0..32).map(|_| begin(&root, "ana"))).await.remove(0);
    assert_refused(&validate(&root, &oldest, &method, &code).await, 400, "invalid request ID");

    let entity = format!("identity/entity/id/{ana}");
    post(&root, &entity, json!({ "disabled": true })).await;
    assert_refused(&validate(&root, &id, &method, &code).await, 403, "the entity is disabled");
    post(&root, &entity, json!({ "disabled": false })).await;

    let card = create_method(&root, "card", false).await;
    enforce(&root, "more", json!({ "mfa_method_ids": card, "identity_entity_ids": ana })).await;
    assert_refused(&validate(&root, &id, &method, &code).await, 403, "enforcement more");

    // After a merge, the other entity has the secret and the enforcement.
    let to = text(&post(&root, "identity/entity", json!({ "name": "new" })).await["data"]["id"]);
    post(&root, "identity/entity/merge", json!({ "to_entity_id": to, "from_entity_ids": ana })).await;
    assert_refused(&validate(&root, &id, &method, &app.code(1)).await, 403, "another entity");
    let id = begin(&root, "ana").await;
    assert_refused(&validate(&root, &id, &method, &app.code(1)).await, 403, "enforcement more");

    let app = generate(&root, &method, &ben).await;
    let id = begin(&root, "ben").await;
    root.call("DELETE", "sys/auth/approle", None).await.unwrap().ok().unwrap();
    post(&root, "sys/auth/approle", json!({ "type": "approle" })).await;
    assert_refused(&validate(&root, &id, &method, &app.code(0)).await, 403, "disabled or moved");

    let duo = root.call("POST", "identity/mfa/method/duo", Some(&json!({}))).await.unwrap();
    assert_refused(&duo, 400, "\"duo\" is not supported");
}

#[tokio::test]
async fn a_new_external_group_needs_a_code_before_any_token_gains_it() {
    let cluster = one_node().ready().await.unwrap();
    let root = client(&cluster, 0);
    let key = Ed25519KeyPair::generate().unwrap();
    let der = STANDARD.encode(key.public_key().as_der().unwrap().as_ref());
    let pem = format!("-----BEGIN PUBLIC KEY-----\n{der}\n-----END PUBLIC KEY-----\n");
    post(&root, "sys/auth/jwt", json!({ "type": "jwt" })).await;
    let config = json!({ "jwt_validation_pubkeys": [pem], "jwt_supported_algs": "EdDSA" });
    post(&root, "auth/jwt/config", config).await;
    let role =
        json!({ "role_type": "jwt", "user_claim": "sub", "bound_subject": "ana", "groups_claim": "groups" });
    post(&root, "auth/jwt/role/staff", role).await;
    let credentials = |group: &str| {
        let claims = json!({ "sub": "ana", "groups": [group], "iat": now_s(), "exp": now_s() + 600 });
        let signed =
            [json!({ "alg": "EdDSA" }), claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string())).join(".");
        let signature = URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes()));
        json!({ "role": "staff", "jwt": format!("{signed}.{signature}") })
    };
    let accessor = root.call("GET", "sys/auth/jwt", None).await.unwrap().data()["accessor"].take();
    let group = json!({ "type": "external", "policies": "admin" });
    let group = text(&post(&root, "identity/group", group).await["data"]["id"]);
    let alias = json!({ "name": "admins", "mount_accessor": accessor, "canonical_id": group });
    post(&root, "identity/group-alias", alias).await;
    let parent =
        post(&root, "identity/group", json!({ "member_group_ids": group })).await["data"]["id"].take();
    let method = create_method(&root, "phone", false).await;
    enforce(&root, "admins", json!({ "mfa_method_ids": method, "identity_group_ids": parent })).await;

    let old = post(&root, "auth/jwt/login", credentials("users")).await["auth"].take();
    let app = generate(&root, &method, &text(&old["entity_id"])).await;
    let lookup = json!({ "token": old["client_token"] });
    let is_admin = async || {
        post(&root, "auth/token/lookup", lookup.clone()).await["data"]["identity_policies"]
            == json!(["admin"])
    };
    let pending = post(&root, "auth/jwt/login", credentials("admins")).await;
    let id = text(&pending["auth"]["mfa_requirement"]["mfa_request_id"]);
    assert_refused(&validate(&root, &id, &method, &app.code(9)).await, 403, "failed to validate");
    let wrong = [("x-vault-mfa", "phone:1")];
    assert_eq!(public(&root, "auth/jwt/login", credentials("admins"), &wrong).await.status, 403);
    assert!(!is_admin().await);
    token_of(&validate(&root, &id, &method, &app.code(0)).await);
    assert!(is_admin().await);
}

#[tokio::test]
async fn users_enrol_only_if_it_is_allowed_and_they_have_no_secret() {
    let cluster = one_node().ready().await.unwrap();
    let root = client(&cluster, 0);
    let (phone, _, ben) = set_up(&root).await;
    let enrol = async |id: &str, method: &str| {
        let body = json!({ "mfa_request_id": id, "mfa_method_id": method });
        public(&root, &format!("{TOTP}/self-enroll"), body, &[]).await
    };
    let (own, thief) = (begin(&root, "ana").await, begin(&root, "ana").await);
    assert_refused(&enrol(&own, &phone).await, 403, "enable_self_enrollment");

    let open = create_method(&root, "open", true).await;
    enforce(&root, "all", json!({ "mfa_method_ids": [phone, open] })).await;
    let app = App::new(&enrol(&own, &open).await.data());
    let late = App::new(&enrol(&thief, &open).await.data());
    token_of(&validate(&root, &own, &open, &app.code(0)).await);
    assert_refused(&validate(&root, &thief, &open, &late.code(1)).await, 403, "failed to validate");
    assert_refused(&enrol(&thief, &open).await, 403, "cannot enrol");

    generate(&root, &phone, &ben).await;
    assert_refused(&enrol(&begin(&root, "ben").await, &open).await, 403, "cannot enrol");

    // The secret also counts for an enforcement that does not name its method.
    enforce(&root, "all", json!({ "mfa_method_ids": [open] })).await;
    assert_refused(&enrol(&begin(&root, "ben").await, &open).await, 403, "cannot enrol");

    // The command line stores no token without a code.
    let home = tempfile::tempdir().unwrap();
    let login = |flag: &str| {
        let output = Command::new(env!("CARGO_BIN_EXE_keystead"))
            .args(["login", "-method=approle", flag, "role_id=ana"])
            .env_clear()
            .env("HOME", home.path())
            .env("VAULT_ADDR", cluster.at(0).url())
            .env("VAULT_CACERT", cluster.pki().ca_file())
            .output()
            .unwrap();
        (
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
            home.path().join(".vault-token").exists(),
        )
    };
    let (printed, is_stored) = login("-non-interactive");
    assert!(printed.contains("mfa_constraint_all_totp_id") && !is_stored, "{printed}");
    for printed in [printed, login("-field=token").0] {
        assert_eq!(printed.matches("subject to MFA validation").count(), 1, "{printed}");
    }
    let (printed, is_stored) = login(&format!("-mfa=open:{}", app.code(1)));
    assert!(printed.contains("Success!") && is_stored, "{printed}");
}
