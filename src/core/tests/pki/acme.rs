//! What ACME stores, and what happens as time passes. `tests/e2e/certificates/acme` tests the protocol.

use std::time::Duration;

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{Ed25519KeyPair, KeyPair};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD as BASE64};
use serde_json::{Value, json};

use crate::{
    core::{
        node::Node,
        test_replica::{TestNode, leader, request},
    },
    logical::{HandlerResult, HttpResponse, Operation, ResponseBody},
    state::{MountTable, Transaction, restores::Recovery, seal_vault_record},
};

const BASE: &str = "https://vault/v1/pki/acme/";
const MINUTE: Duration = Duration::from_secs(60);

async fn server() -> TestNode {
    let node = leader();
    for (path, fields) in [
        ("sys/mounts/pki", json!({ "type": "pki" })),
        ("pki/root/generate/internal", json!({ "common_name": "Root", "key_type": "ec" })),
        ("pki/config/cluster", json!({ "path": "https://vault/v1/pki" })),
        // This port is closed, so each challenge fails.
        ("pki/config/acme", json!({ "enabled": true, "dns_resolver": "127.0.0.1:1" })),
    ] {
        node.write(path, &fields.to_string()).await.unwrap();
    }
    node
}

struct Client<'a> {
    node: &'a TestNode,
    key: Ed25519KeyPair,
    kid: Option<String>,
    address: &'static str,
}

impl<'a> Client<'a> {
    fn new(node: &'a TestNode) -> Self {
        Self { node, key: Ed25519KeyPair::generate().unwrap(), kid: None, address: "192.0.2.1:1" }
    }

    async fn registered(mut self) -> Self {
        let account = self.post("new-account", "{}").await;
        self.kid = Some(account["orders"].as_str().unwrap().replace("/orders", ""));
        self
    }

    async fn nonce(&self) -> String {
        let headers = http(self.node.read("pki/acme/new-nonce").await).headers;
        headers.into_iter().find(|(name, _)| name.starts_with("replay")).unwrap().1
    }

    async fn post(&self, url: &str, payload: &str) -> Value {
        self.post_with(&self.nonce().await, url, payload).await
    }

    async fn post_with(&self, nonce: &str, url: &str, payload: &str) -> Value {
        let path = url.trim_start_matches(BASE);
        let jwk = json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(self.key.public_key()) });
        let (url, jwk) = (format!("{BASE}{path}"), self.kid.is_none().then_some(jwk));
        let header = json!({ "alg": "EdDSA", "url": url, "nonce": nonce, "kid": self.kid, "jwk": jwk });
        let (header, payload) = (BASE64.encode(header.to_string()), BASE64.encode(payload));
        let signature = BASE64.encode(self.key.sign(format!("{header}.{payload}").as_bytes()));
        let message = json!({ "protected": header, "payload": payload, "signature": signature });
        let mut request = request(Operation::Update, &format!("pki/acme/{path}"), "{}");
        (request.token, request.client_address) = (None, self.address.to_owned());
        request.headers.push(("content-type".to_owned(), "application/jose+json".to_owned()));
        request.set_raw_body(message.to_string().as_bytes()).unwrap();
        serde_json::from_slice(&http(Box::pin(self.node.core.handle(request)).await.result).body).unwrap()
    }

    async fn order(&self) -> Value {
        self.post("new-order", r#"{"identifiers":[{"type":"dns","value":"a.test"}]}"#).await
    }
}

fn http(result: HandlerResult) -> HttpResponse {
    let ResponseBody::Http(response) = result.unwrap() else { panic!("not a response of ACME") };
    response
}

/// Returns the kinds of ACME records that exist.
fn stored(node: &TestNode) -> Vec<String> {
    let (unsealed, replica) = node.core.open().unwrap();
    let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
    let mount = MountTable::load(&mut txn).unwrap().route("pki/").unwrap().0.id;
    txn.list(mount, &["acme"]).unwrap().into_iter().map(|entry| entry.name).collect()
}

/// Does the background work of the leader until a condition holds. Each step is a second later.
async fn work_until(node: &TestNode, is_done: impl AsyncFn() -> bool) {
    let work = async {
        while !is_done().await {
            node.replica.shared.advance(Duration::from_secs(1));
            node.core.task_step().await.unwrap();
            node.core.garbage_collection_step().await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(MINUTE / 2, Box::pin(work)).await.unwrap_or_else(|_| panic!("{:?}", stored(node)));
}

#[tokio::test]
async fn refused_client_without_an_account_writes_nothing() {
    let node = server().await;
    node.write("pki/config/acme", r#"{"eab_policy":"always-required"}"#).await.unwrap();
    let log_index = || node.node.replica().unwrap().state().applied().log_id.unwrap().index;
    let before = log_index();
    let refused = Client::new(&node).post("new-account", "{}").await;
    assert_eq!(refused["detail"], "a new account needs a key from pki/acme/new-eab");
    assert_eq!(log_index(), before);
}

#[tokio::test]
async fn external_binding_from_before_a_recovery_is_refused() {
    let node = server().await;
    let new_key = async || match node.write("pki/acme/new-eab", "{}").await.unwrap() {
        ResponseBody::Logical(response) => json!(response.data),
        _ => panic!("the response has no data"),
    };
    let register = async |key: Value| {
        let client = Client::new(&node);
        let header = json!({ "alg": "HS256", "url": format!("{BASE}new-account"), "kid": key["id"] });
        let jwk = json!({ "kty": "OKP", "crv": "Ed25519", "x": BASE64.encode(client.key.public_key()) });
        let (header, payload) = (BASE64.encode(header.to_string()), BASE64.encode(jwk.to_string()));
        let key = hmac::Key::new(hmac::HMAC_SHA256, &BASE64.decode(key["key"].as_str().unwrap()).unwrap());
        let signature = BASE64.encode(hmac::sign(&key, format!("{header}.{payload}").as_bytes()));
        let binding = json!({ "protected": header, "payload": payload, "signature": signature });
        client.post("new-account", &json!({ "externalAccountBinding": binding }).to_string()).await
    };
    let old = new_key().await;
    node.replica.shared.advance(MINUTE);
    let barrier = &node.node.unsealed().unwrap().barrier;
    let at_ms = Transaction::begin(barrier, &*node.replica).now_ms();
    let recovery = Recovery { at_ms, node_id: "n1".into(), last: (1, 1), last_ms: 1, revoked_tokens: false };
    node.replica.shared.apply_writes(vec![seal_vault_record(barrier, &Recovery::PATH, &recovery).unwrap()]);
    assert!(register(old).await["detail"].to_string().contains("older than a recovery"));
    assert_eq!(register(new_key().await).await["status"], "valid");
}

#[tokio::test]
async fn one_address_cannot_fill_the_mount() {
    let node = server().await;
    let mut last = Value::Null;
    for _ in 0..4 {
        let client = Client::new(&node).registered().await;
        for _ in 0..250 {
            last = client.order().await;
        }
    }
    for refused in [last, Client::new(&node).post("new-account", "{}").await] {
        assert!(refused["detail"].to_string().contains("this address has 1000"), "{refused}");
    }
    let other = Client { address: "192.0.2.2:1", ..Client::new(&node) }.registered().await;
    assert_eq!(other.order().await["status"], "pending");
}

#[tokio::test]
async fn old_orders_and_nonces_are_removed() {
    let node = server().await;
    let client = Client::new(&node).registered().await;
    let (order, nonce) = (client.order().await, client.nonce().await);
    node.replica.shared.advance(16 * MINUTE);
    assert_eq!(client.post_with(&nonce, "orders", "").await["detail"], "the nonce is invalid or has expired");
    node.replica.shared.advance(24 * 60 * MINUTE);
    assert_eq!(client.post(order["authorizations"][0].as_str().unwrap(), "").await["status"], "expired");
    node.replica.shared.advance(18 * MINUTE);
    work_until(&node, async || stored(&node) == ["account", "account-key", "config"]).await;
}

#[tokio::test]
async fn challenge_fails_after_its_last_check() {
    let node = server().await;
    let client = Client::new(&node).registered().await;
    let authorization = client.post(client.order().await["authorizations"][0].as_str().unwrap(), "").await;
    let url = authorization["challenges"][0]["url"].as_str().unwrap();
    assert_eq!(client.post(url, "{}").await["status"], "processing");
    work_until(&node, async || client.post(url, "{}").await["status"] == "invalid").await;
    assert_eq!(client.post(url, "").await["error"]["type"], "urn:ietf:params:acme:error:dns");
    node.replica.shared.advance(60 * MINUTE);
    work_until(&node, async || !stored(&node).contains(&"order".to_owned())).await;
}

#[tokio::test]
async fn tidy_revokes_and_then_deletes_an_idle_account() {
    let node = server().await;
    let (idle, busy) = (Client::new(&node).registered().await, Client::new(&node).registered().await);
    busy.order().await;
    node.write("pki/acme/new-eab", "{}").await.unwrap();
    for expected in ["the account is revoked", "this directory has no such account"] {
        node.replica.shared.advance(61 * MINUTE);
        node.write("pki/tidy", r#"{"tidy_acme":true,"acme_account_safety_buffer":"1h"}"#).await.unwrap();
        work_until(&node, async || node.data("pki/tidy-status").await["state"] == "Finished").await;
        assert_eq!(idle.order().await["detail"], expected);
        assert_eq!(busy.order().await["status"], "pending");
    }
    assert!(!stored(&node).contains(&"eab".to_owned()));
}

#[tokio::test]
async fn repeated_request_does_not_write_its_order_again() {
    let node = server().await;
    let client = Client::new(&node).registered().await;
    let names = (0..100).map(|number| json!({ "type": "dns", "value": format!("{number:a>60}.test") }));
    let order = client.post("new-order", &json!({ "identifiers": Vec::from_iter(names) }).to_string()).await;
    let written_bytes = async || {
        client.post(order["authorizations"][0].as_str().unwrap(), r#"{"status":"deactivated"}"#).await;
        let entry = node.replica.proposals.lock().pop().unwrap();
        bincode::encode_to_vec(entry, bincode::config::standard()).unwrap().len()
    };
    let first = written_bytes().await;
    assert!(written_bytes().await + 6_000 < first, "{first}");
}
