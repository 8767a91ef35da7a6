//! OIDC logins at a mock provider. Each test sets the answers of that provider.

use aws_lc_rs::digest::{SHA256, digest};
use futures_util::future::join_all;
use keystead_chaos::{Client, Process, Response, ports};
use serde_json::{Value, json};

use super::{
    TIMEOUT, assert_accepted, assert_refused, now, post,
    provider::{Answer, Provider, Signer, encode},
    with,
};
use crate::common::{one_node, ready_cluster};

const REDIRECT: &str = "http://localhost:8250/oidc/callback";
const UNKNOWN_STATE: &str = "Expired or missing OAuth state";

/// A provider, and the method oidc with the role `people`.
struct Setup {
    signer: Signer,
    provider: Provider,
}

impl Setup {
    async fn new(root: &Client, role: Value) -> Self {
        let signer = Signer::new("ES256", "key");
        let provider = Provider::start(&[&signer]).await;
        post(root, "sys/auth/oidc", json!({ "type": "oidc" })).await;
        let setup = Self { signer, provider };
        setup.configure(root, json!({})).await;
        let base =
            json!({ "user_claim": "sub", "allowed_redirect_uris": [REDIRECT, "https://app.example/cb"] });
        post(root, "auth/oidc/role/people", with(base, role)).await;
        setup
    }

    async fn configure(&self, root: &Client, changes: Value) {
        let config = json!({
            "oidc_discovery_url": self.provider.url, "oidc_client_id": "vault", "oidc_client_secret": "canary",
            "default_role": "people",
        });
        post(root, "auth/oidc/config", with(config, changes)).await;
    }

    /// Lets the provider answer with an ID token for the login with this URL.
    fn grant(&self, url: &str, changes: Value) {
        self.provider.answer("/token", self.tokens(url, changes));
    }

    fn tokens(&self, url: &str, changes: Value) -> Answer {
        let claims = json!({
            "iss": self.provider.url, "sub": "ana", "aud": "vault", "nonce": parameter(url, "nonce"),
            "iat": now(), "exp": now() + 600, "auth_time": now(),
        });
        let tokens =
            json!({ "id_token": self.signer.sign(&with(claims, changes)), "access_token": "access" });
        Answer::Json(200, tokens)
    }

    /// Logs in with an ID token that has these changes.
    async fn log_in(&self, client: &Client, changes: Value) -> Response {
        let url = begin(client, REDIRECT).await;
        self.grant(&url, changes);
        callback(client, parameter(&url, "state"), "n").await
    }
}

fn parameter<'a>(url: &'a str, name: &str) -> &'a str {
    url.split(['?', '&', ' ']).find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
}

async fn begin(client: &Client, redirect_uri: &str) -> String {
    let begun =
        post(client, "auth/oidc/oidc/auth_url", json!({ "redirect_uri": redirect_uri, "client_nonce": "n" }))
            .await;
    begun["data"]["auth_url"].as_str().unwrap().to_owned()
}

async fn callback(client: &Client, state: &str, client_nonce: &str) -> Response {
    let path = format!("auth/oidc/oidc/callback?state={state}&code=code&client_nonce={client_nonce}");
    client.call("GET", &path, None).await.unwrap()
}

#[tokio::test]
async fn state_works_once_on_any_node_also_after_a_failover() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let (first, others) = (cluster.at(leader).client(), cluster.others(leader));
    let setup = Setup::new(&first, json!({})).await;
    let (used, pending) = (begin(&first, REDIRECT).await, begin(&first, REDIRECT).await);
    setup.grant(&used, json!({}));
    assert_accepted(&callback(&cluster.at(others[0]).client(), parameter(&used, "state"), "n").await);
    let exchange = setup.provider.requests("/token").remove(0);
    let challenge = encode(digest(&SHA256, parameter(&exchange, "code_verifier").as_bytes()));
    assert_eq!(parameter(&used, "code_challenge"), challenge);

    cluster.at(leader).kill();
    cluster.wait_writable(others[0], TIMEOUT).await.unwrap();
    let clients: Vec<_> = (0..16).map(|n| cluster.at(others[n % 2]).client().with_timeout(TIMEOUT)).collect();
    assert_refused(&callback(&clients[0], parameter(&used, "state"), "n").await, UNKNOWN_STATE);
    // This provider accepts a code any number of times.
    setup.grant(&pending, json!({}));
    let responses =
        join_all(clients.iter().map(|client| callback(client, parameter(&pending, "state"), "n"))).await;
    let (accepted, refused): (Vec<_>, Vec<_>) = responses.iter().partition(|response| response.status == 200);
    assert_eq!(accepted.len(), 1);
    refused.into_iter().for_each(|response| assert_refused(response, UNKNOWN_STATE));
    let token = &cluster.keys().root_token;
    assert!(setup.provider.requests("/").iter().all(|request| !request.contains(token)));
}

#[tokio::test]
async fn wrong_redirects_states_and_id_tokens_are_refused() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    let setup = Setup::new(&root, json!({ "max_age": 60, "bound_subject": "ana" })).await;
    for (uri, is_allowed) in [
        ("https://app.example/cb", true),
        ("http://localhost:1234/oidc/callback", true),
        ("https://app.example:444/cb", false),
        ("https://app.example/CB", false),
        ("https://app.example/cb?a", false),
        ("http://localhost:8250/oidc/callback/", false),
        ("http://localhost:8250/oidc/callback#a", false),
        ("http://localhost:8250@evil.example/oidc/callback", false),
        ("http://evil.example@localhost:8250/oidc/callback", false),
        ("http://localhost.evil.example:8250/oidc/callback", false),
    ] {
        assert_eq!(!begin(&root, uri).await.is_empty(), is_allowed, "{uri}");
    }
    for (changes, message) in [
        (json!({ "nonce": "other" }), "invalid nonce"),
        (json!({ "nonce": null }), "invalid nonce"),
        (json!({ "iss": "https://other.example" }), "invalid issuer"),
        (json!({ "aud": "other" }), "another client"),
        (json!({ "aud": ["vault", "other"], "azp": "other" }), "another client"),
        (json!({ "aud": ["vault", "other"] }), "another client"),
        (json!({ "exp": null }), "no expiration time"),
        (json!({ "sub": "ben" }), "invalid subject"),
        (json!({ "exp": now() - 100 }), "expired"),
        (json!({ "auth_time": now() - 200 }), "max_age"),
        (json!({ "auth_time": null }), "max_age"),
    ] {
        let url = begin(&root, REDIRECT).await;
        setup.grant(&url, changes);
        assert_refused(&callback(&root, parameter(&url, "state"), "n").await, message);
        setup.grant(&url, json!({}));
        assert_refused(&callback(&root, parameter(&url, "state"), "n").await, UNKNOWN_STATE);
    }

    let url = begin(&root, REDIRECT).await;
    let state = parameter(&url, "state");
    assert_refused(&callback(&root, &state.replacen("st_e", "st_f", 1), "n").await, UNKNOWN_STATE);
    assert_refused(&callback(&root, state, "").await, "invalid client_nonce");
    // The client secret does not follow a redirect, and a fault of the provider does not use the state.
    setup.provider.answer("/token", Answer::Redirect(format!("{}/elsewhere", setup.provider.url)));
    assert_refused(&callback(&root, state, "n").await, "no usable answer");
    assert_eq!(setup.provider.requests("/elsewhere"), [""; 0]);
    setup.grant(&url, json!({}));
    assert_accepted(&callback(&root, state, "n").await);
    assert!(!root.call("GET", "auth/oidc/config", None).await.unwrap().text().contains("canary"));
    assert!(!cluster.at(0).log().contains("canary"));
}

#[tokio::test]
async fn userinfo_counts_only_for_the_subject_of_the_id_token() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    let setup = Setup::new(&root, json!({ "groups_claim": "groups" })).await;
    let log_in = async |subject: &str| {
        let url = begin(&root, REDIRECT).await;
        setup.grant(&url, json!({}));
        setup.provider.answer("/userinfo", Answer::Json(200, json!({ "sub": subject, "groups": ["dev"] })));
        callback(&root, parameter(&url, "state"), "n").await
    };
    assert_accepted(&log_in("ana").await);
    assert_refused(&log_in("ben").await, "claim not found in token");
}

#[tokio::test]
async fn userinfo_replaces_no_claim_of_the_id_token() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    let setup = Setup::new(&root, json!({ "user_claim": "team", "bound_claims": { "team": "blue" } })).await;
    setup.provider.answer("/userinfo", Answer::Json(200, json!({ "sub": "ana", "team": "blue" })));
    assert_accepted(&setup.log_in(&root, json!({})).await);
    assert_refused(&setup.log_in(&root, json!({ "team": "red" })).await, "does not match");
    assert_refused(&setup.log_in(&root, json!({ "team": "blue", "sub": null })).await, "no subject");
}

#[tokio::test]
async fn client_secret_is_sent_in_the_body_after_any_refusal() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    let setup = Setup::new(&root, json!({})).await;
    let error = |status, code: &str| Answer::Json(status, json!({ "error": code }));
    for basic in
        [error(401, "access_denied"), error(400, "unauthorized_client"), error(200, "bad"), error(500, "")]
    {
        let url = begin(&root, REDIRECT).await;
        setup
            .provider
            .answer("/token", Answer::ByAuthorization(Box::new([basic, setup.tokens(&url, json!({}))])));
        assert_accepted(&callback(&root, parameter(&url, "state"), "n").await);
    }
    let url = begin(&root, REDIRECT).await;
    let errors = [error(400, "invalid_grant"), error(401, "invalid_client")];
    setup.provider.answer("/token", Answer::ByAuthorization(Box::new(errors)));
    assert_refused(&callback(&root, parameter(&url, "state"), "n").await, "invalid_grant");
}

#[tokio::test]
async fn posted_form_leads_the_browser_to_the_console() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (root, console) = (cluster.at(0).client(), "https://vault.example/ui/vault/auth/oidc/oidc/callback");
    let setup = Setup::new(&root, json!({ "allowed_redirect_uris": console })).await;
    let browser = root.clone().without_token();
    let post_form = async |state: &str| {
        let body = format!("state={state}&code=%22%3E%3Cb%3E");
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        browser.send("POST", "/v1/auth/oidc/oidc/callback", body.into(), &headers).await.unwrap()
    };
    assert_eq!(post_form("").await.status, 405);
    setup.configure(&root, json!({ "oidc_response_mode": "form_post" })).await;
    assert_refused(&post_form("forged").await, UNKNOWN_STATE);
    let url = begin(&root, console).await;
    assert!(parameter(&url, "redirect_uri").contains("%2Fv1%2Fauth%2F"), "{url}");
    let state = parameter(&url, "state");
    let page = post_form(state).await.ok().unwrap().text();
    let target = format!("url=/ui/vault/auth/oidc/oidc/callback?state={state}&amp;code=%22%3E%3Cb%3E\"");
    assert!(page.contains(&target), "{page}");
    setup.grant(&url, json!({}));
    assert_accepted(&callback(&browser, state, "n").await);
}

#[tokio::test]
async fn groups_of_entra_id_come_from_their_source() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    let setup =
        Setup::new(&root, json!({ "groups_claim": "groups", "bound_claims": { "groups": "dev" } })).await;
    let source = json!({ "endpoint": format!("{}/graph", setup.provider.url) });
    let overage = json!({ "_claim_names": { "groups": "a" }, "_claim_sources": { "a": source } });
    assert_refused(&setup.log_in(&root, overage.clone()).await, "group overage");

    let azure = json!({ "provider": "azure", "fetch_groups": false });
    setup.configure(&root, json!({ "provider_config": azure })).await;
    assert_eq!(root.call("GET", "auth/oidc/config", None).await.unwrap().data()["provider_config"], azure);
    assert_accepted(&setup.log_in(&root, json!({ "groups": ["dev"] })).await);
    assert_eq!(setup.provider.requests("/graph"), [""; 0]);
    assert_refused(&setup.log_in(&root, overage.clone()).await, "no usable answer");
    setup.provider.answer("/graph", Answer::Json(200, json!({ "value": ["ops", "dev"] })));
    assert_accepted(&setup.log_in(&root, overage).await);
    assert!(setup.provider.requests("/graph")[0].contains("Bearer access"));
}

#[tokio::test]
async fn device_login_waits_for_the_user_and_works_once() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = cluster.at(0).client();
    let setup = Setup::new(&root, json!({ "callback_mode": "device", "allowed_redirect_uris": null })).await;
    let device =
        json!({ "device_code": "code", "user_code": "ABCD", "verification_uri": "https://id.example" });
    setup.provider.answer("/device", Answer::Json(200, device));
    let begin =
        async || post(&root, "auth/oidc/oidc/auth_url", json!({ "client_nonce": "n" })).await["data"].take();
    let poll = async |begun: &Value, client_nonce: &str| {
        let body = json!({ "state": begun["state"], "client_nonce": client_nonce });
        root.call("POST", "auth/oidc/oidc/poll", Some(&body)).await.unwrap()
    };
    let (confirmed, denied) = (begin().await, begin().await);
    assert_eq!((&confirmed["user_code"], &confirmed["poll_interval"]), (&json!("ABCD"), &json!("5")));
    for (begun, error) in
        [(&confirmed, "authorization_pending"), (&confirmed, "slow_down"), (&denied, "access_denied")]
    {
        setup.provider.answer("/token", Answer::Json(400, json!({ "error": error })));
        assert_refused(&poll(begun, "n").await, error);
    }
    setup.grant("", json!({}));
    assert_refused(&poll(&confirmed, "other").await, "invalid client_nonce");
    assert_accepted(&poll(&confirmed, "n").await);
    assert_refused(&poll(&confirmed, "n").await, UNKNOWN_STATE);
    assert_refused(&poll(&denied, "n").await, UNKNOWN_STATE);
}

#[tokio::test]
async fn command_line_shows_the_error_of_the_provider_as_plain_text() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let _setup = Setup::new(&cluster.at(0).client(), json!({})).await;
    let address = ports::free().unwrap();
    let port = format!("port={}", address.port());
    let arguments = ["login", "-method=oidc", "skip_browser=true", "listenaddress=127.0.0.1", &port];
    let log = cluster.directory().join("login.log");
    let login = Process::start("login", cluster.cli(0).command(&arguments), &log).unwrap();
    let url = super::real::printed_url(&login).await;

    let browser = Client::new(address, None);
    let visit = async |state: &str| {
        let target =
            format!("/oidc/callback?state={state}&error=access_denied&error_description=%3Cscript%3E%1B");
        browser.send("GET", &target, Default::default(), &[]).await.unwrap()
    };
    assert!(visit("other").await.text().contains("does not belong"));
    let page = visit(parameter(&url, "state")).await;
    assert!(page.header("content-type").unwrap().starts_with("text/plain"));
    assert_eq!(login.wait(TIMEOUT).await.unwrap().code(), Some(2));
    assert!(login.log().contains("access_denied <script>\n"), "{}", login.log());
}
