//! A client of the transit engine at `transit/`.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_chaos::{Client, Cluster, Node, Response};
use serde_json::{Value, json};

/// Generating an RSA key takes long on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Client of the transit engine on one node. Paths are below the mount.
pub struct Transit(pub Client);

impl Transit {
    /// Enables the engine, and returns a client of the first node.
    pub async fn mount(cluster: &Cluster) -> Self {
        let body = json!({ "type": "transit" });
        cluster.at(0).call("POST", "sys/mounts/transit", Some(&body)).await.unwrap().ok().unwrap();
        Self::on(cluster.at(0))
    }

    /// Returns a client of a node, with the root token.
    pub fn on(node: &Node) -> Self {
        Self(node.client().with_timeout(TIMEOUT))
    }

    /// Creates a periodic token that has only these rules and the default policy.
    pub async fn token(&self, policy_name: &str, rules: &str) -> String {
        let (path, policy) = (format!("sys/policies/acl/{policy_name}"), json!({ "policy": rules }));
        self.0.call("PUT", &path, Some(&policy)).await.unwrap().ok().unwrap();
        let body = json!({ "policies": [policy_name], "period": "1h" });
        let made = self.0.call("POST", "auth/token/create-orphan", Some(&body)).await.unwrap();
        text(&made.ok().unwrap().json()["auth"]["client_token"])
    }

    /// Sends a request, and returns the response with any status. A `null` body is not sent.
    pub async fn send(&self, method: &str, path: &str, body: Value) -> Response {
        let body = (!body.is_null()).then_some(body);
        self.0.call(method, &format!("transit/{path}"), body.as_ref()).await.unwrap()
    }

    /// Sends a POST that must succeed, and returns the data of the response.
    pub async fn post(&self, path: &str, body: Value) -> Value {
        self.send("POST", path, body).await.ok().unwrap().data()
    }

    /// Sends a GET that must succeed, and returns the data of the response.
    pub async fn get(&self, path: &str) -> Value {
        self.send("GET", path, Value::Null).await.ok().unwrap().data()
    }

    /// Sends a DELETE that must succeed.
    pub async fn delete(&self, path: &str) {
        self.send("DELETE", path, Value::Null).await.ok().unwrap();
    }

    /// Sends a POST that must fail with status 400 and a message that contains `reason`.
    pub async fn assert_refused(&self, path: &str, body: Value, reason: &str) {
        let shown: String = body.to_string().chars().take(300).collect();
        let response = self.send("POST", path, body).await;
        let errors = response.errors();
        let is_refused = response.status == 400 && !errors.is_empty() && errors.contains(reason);
        assert!(is_refused, "expected {reason:?} for {shown}: {}", response.to_error());
    }

    pub async fn encrypt(&self, key: &str, plaintext: &str) -> String {
        text(
            &self.post(&format!("encrypt/{key}"), json!({ "plaintext": encode(plaintext) })).await["ciphertext"],
        )
    }

    pub async fn decrypt(&self, key: &str, ciphertext: &str) -> String {
        let data = self.post(&format!("decrypt/{key}"), json!({ "ciphertext": ciphertext })).await;
        String::from_utf8(decode(&data["plaintext"])).unwrap()
    }
}

/// Encodes bytes as base64.
pub fn encode(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

/// Decodes a JSON string of base64.
pub fn decode(value: &Value) -> Vec<u8> {
    STANDARD.decode(text(value)).unwrap()
}

/// Returns a JSON string.
#[track_caller]
pub fn text(value: &Value) -> String {
    value.as_str().expect("the value is a string").to_owned()
}
