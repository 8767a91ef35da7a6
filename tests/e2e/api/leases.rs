//! Leases of secrets in a running cluster. The secrets are one-time passwords for SSH.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use keystead_chaos::{Node, wait};
use serde_json::{Value, json};

use crate::common::{one_node, ready_cluster, test_size};

const TIMEOUT: Duration = Duration::from_secs(60);

async fn write(node: &Node, path: &str, body: Value) -> Value {
    node.call("PUT", path, Some(&body)).await.unwrap().ok().unwrap().json()
}

async fn set_up(node: &Node) {
    write(node, "sys/mounts/ssh", json!({ "type": "ssh" })).await;
    write(
        node,
        "ssh/roles/web",
        json!({ "key_type": "otp", "default_user": "u", "cidr_list": "10.0.0.0/8" }),
    )
    .await;
    write(node, "sys/policy/app", json!({ "policy": r#"path "ssh/*" { capabilities = ["update"] }"# })).await;
}

/// Creates a token of this type, and passwords with it. Returns the token and the responses.
async fn passwords(node: &Node, token_type: &str, number: usize) -> (Value, Vec<Value>) {
    let fields = json!({ "type": token_type, "policies": "app", "ttl": "1h" });
    let token = write(node, "auth/token/create-orphan", fields).await["auth"]["client_token"].take();
    let (client, body) = (node.client().with_token(token.as_str().unwrap()), json!({ "ip": "10.0.0.1" }));
    let create =
        |_| async { client.call("PUT", "ssh/creds/web", Some(&body)).await.unwrap().ok().unwrap().json() };
    (token, stream::iter(0..number).map(create).buffer_unordered(32).collect().await)
}

/// Uses a password up, and returns whether it was valid.
async fn verify(node: &Node, created: &Value) -> bool {
    let body = json!({ "otp": created["data"]["key"] });
    let response = node.client().without_token().call("PUT", "ssh/verify", Some(&body)).await.unwrap();
    assert!([200, 400].contains(&response.status), "{}", response.text());
    response.status == 200
}

async fn has_leases(node: &Node) -> bool {
    node.call("GET", "sys/leases/lookup/ssh?list=true", None).await.unwrap().status != 404
}

async fn wait_until_revoked(node: &Node) {
    let look = || async { if has_leases(node).await { Err("leases are left") } else { Ok(()) } };
    wait::until("the revocation", TIMEOUT, look).await.unwrap();
}

#[tokio::test]
async fn next_leader_revokes_many_leases_without_a_failed_request() {
    let cluster = ready_cluster().await;
    let leader = cluster.leader().await.unwrap();
    let node = cluster.at(cluster.others(leader)[0]);
    set_up(node).await;
    let (token, created) = passwords(node, "service", test_size(300, 300, 10_000)).await;
    assert!(verify(node, &created[2]).await);
    write(node, "auth/token/revoke", json!({ "token": token })).await;
    assert!(!verify(node, &created[1]).await, "it ends with its token, before its task runs");
    cluster.at(leader).kill();
    let leader = cluster.leader_among(&cluster.others(leader), TIMEOUT).await.unwrap();
    let deadline = Instant::now() + TIMEOUT * test_size(1, 1, 10);
    while has_leases(node).await {
        assert!(Instant::now() < deadline, "leases are left");
        node.put("other", &json!({ "n": 1 })).await.unwrap();
    }
    for one in created.iter().step_by(10) {
        assert!(!verify(node, one).await);
    }

    let log = cluster.at(leader).data_dir().join("audit/audit.log");
    write(node, "sys/audit/file", json!({ "type": "file", "options": { "file_path": "audit.log" } })).await;
    write(node, "sys/mounts/ssh/tune", json!({ "default_lease_ttl": 1 })).await;
    let (_, created) = passwords(node, "service", 1).await;
    wait_until_revoked(node).await;
    let entry = format!(r#""secret":{{"lease_id":{}}}"#, created[0]["lease_id"]);
    assert!(std::fs::read_to_string(log).unwrap().contains(&entry));
}

#[tokio::test]
async fn restore_revives_no_lease_of_a_revoked_token() {
    let cluster = one_node().ready().await.unwrap();
    let (node, file) = (cluster.at(0), cluster.directory().join("a.snap").display().to_string());
    let snapshot = async |args: &[&str]| {
        let args = [&["operator", "raft", "snapshot"], args, &[file.as_str()]].concat();
        let output = cluster.cli(0).run(&args).await.unwrap();
        assert_eq!(output.code, 0, "{}", output.stderr);
    };
    set_up(node).await;
    let (token, created) = passwords(node, "service", 1).await;
    snapshot(&["save"]).await;
    write(node, "auth/token/revoke", json!({ "token": token })).await;
    snapshot(&["restore"]).await;
    wait_until_revoked(node).await;
    assert!(!verify(node, &created[0]).await);

    let (_, mut created) = passwords(node, "batch", 60).await;
    snapshot(&["save"]).await;
    snapshot(&["restore", "-revoke-tokens"]).await;
    while verify(node, &created.pop().expect("the passwords stay valid")).await {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}
