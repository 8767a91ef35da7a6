//! Reads on a node that is cut off from the quorum.

use std::time::Duration;

use keystead_raft::{Consensus as _, CutOff};
use serde_json::{Value, json};

use super::token::{Client, make, root};
use crate::{
    core::{
        pipeline::{DataAge, RequestContext},
        test_replica::{TestNode, cluster, logical},
    },
    logical::{
        ApiError, HandlerResult,
        Operation::{self, Delete, List, Read, Update},
        Request,
    },
};

const CONFIG: &str = "sys/config/reads-without-quorum";
const INPUT: &str = "aGVsbG8=";

/// A leader with the mounts `secret`, `other` and `transit`, and a standby. `other` is not named.
async fn vault() -> (TestNode, TestNode) {
    let (leader, standby) = cluster();
    for (path, data) in [
        ("sys/mounts/other", json!({ "type": "kv" })),
        ("sys/mounts/transit", json!({ "type": "transit" })),
        ("secret/data/a", json!({ "data": { "n": 1 } })),
        ("other/a", json!({ "n": 1 })),
        ("transit/keys/k", json!({ "exportable": true })),
        (CONFIG, json!({ "mounts": "secret,transit/", "max_age": "10m" })),
    ] {
        root(&leader).write(path, data).await.unwrap();
    }
    (leader, standby)
}

fn cut_off(node: &TestNode, age_s: u64) {
    node.replica.lose_leader();
    let cluster_time_ms = node.replica.cluster_time_ms() + age_s * 1_000;
    *node.replica.cut_off.lock() = Some(CutOff { age: Duration::from_secs(age_s), cluster_time_ms });
}

/// Runs a request as a listener does, whose client accepts an answer without a quorum.
async fn send(node: &TestNode, request: Request) -> HandlerResult {
    let context = RequestContext { data_age: Some(DataAge::default()), ..RequestContext::default() };
    node.core.handle_request(request, context).await.0.result
}

async fn call(client: &Client<'_>, operation: Operation, path: &str, data: Value) -> HandlerResult {
    send(client.node, client.request(operation, path, &data)).await
}

fn is_unavailable(result: &HandlerResult) -> bool {
    matches!(result, Err(ApiError::NoLeaderBecause(_)))
}

#[tokio::test]
async fn only_reads_of_named_mounts_are_served() {
    let (leader, standby) = vault().await;
    let output = async |path: &str, field: &str| {
        let body = root(&leader).write(path, json!({ "plaintext": INPUT, "input": INPUT })).await;
        logical(body.unwrap()).data.unwrap()[field].clone()
    };
    let ciphertext = output("transit/encrypt/k", "ciphertext").await;
    let hmac = output("transit/hmac/k", "hmac").await;
    let newer = |text: &Value| text.as_str().unwrap().replace(":v1:", ":v2:");
    cut_off(&standby, 60);
    let client = root(&standby);
    for (operation, path, data) in [
        (Read, "secret/data/a", json!({})),
        (List, "secret/metadata/", json!({})),
        (Read, "sys/internal/ui/mounts/secret/a", json!({})),
        (Read, "auth/token/lookup-self", json!({})),
        (Read, "transit/keys/k", json!({})),
        (Update, "transit/verify/k", json!({ "input": INPUT, "hmac": hmac })),
        (Update, "transit/decrypt/k", json!({ "batch_input": [{ "ciphertext": ciphertext }] })),
    ] {
        call(&client, operation, path, data).await.unwrap_or_else(|error| panic!("{path}: {error}"));
    }
    let decrypted = call(&client, Update, "transit/decrypt/k", json!({ "ciphertext": ciphertext })).await;
    let decrypted = logical(decrypted.unwrap());
    assert_eq!(decrypted.data.unwrap()["plaintext"], INPUT);
    assert!(
        decrypted.warnings[0].contains("no quorum") && decrypted.warnings[0].contains("60 s"),
        "{:?}",
        decrypted.warnings
    );

    let mixed = json!([{ "ciphertext": ciphertext }, { "ciphertext": newer(&ciphertext) }]);
    for (operation, path, data) in [
        (Read, "other/a", json!({})),
        (Read, "sys/internal/ui/mounts/other/a", json!({})),
        (Read, "sys/mounts", json!({})),
        (Read, "cubbyhole/a", json!({})),
        (Update, "secret/data/a", json!({ "data": {} })),
        (Update, "auth/token/renew-self", json!({})),
        (Update, "transit/encrypt/k", json!({ "plaintext": INPUT })),
        (Update, "transit/rewrap/k", json!({ "ciphertext": ciphertext })),
        (Update, "transit/hmac/k", json!({ "input": INPUT })),
        (Update, "transit/datakey/plaintext/k", json!({})),
        (Read, "transit/export/encryption-key/k", json!({})),
        // The other side may have these.
        (Read, "secret/data/unknown", json!({})),
        (Read, "secret/data/a", json!({ "version": 2 })),
        (List, "secret/metadata/unknown/", json!({})),
        (Update, "transit/decrypt/unknown", json!({ "ciphertext": ciphertext })),
        (Update, "transit/decrypt/k", json!({ "ciphertext": newer(&ciphertext) })),
        (Update, "transit/decrypt/k", json!({ "batch_input": mixed, "partial_failure_response_code": 200 })),
        (Update, "transit/verify/k", json!({ "batch_input": [{ "input": INPUT, "hmac": newer(&hmac) }] })),
    ] {
        let result = call(&client, operation, path, data.clone()).await;
        assert!(is_unavailable(&result), "{path} {data}: {:?}", result.err());
    }
    let mut wrapped = client.request(Read, "secret/data/a", &json!({}));
    wrapped.wrap_ttl_s = Some(60);
    assert!(is_unavailable(&send(&standby, wrapped).await));
    assert!(is_unavailable(&client.read("secret/data/a").await), "this client requires a quorum");
}

#[tokio::test]
async fn tokens_and_policies_apply_without_a_quorum() {
    let (leader, standby) = vault().await;
    let policy = json!({ "policy": r#"path "secret/data/a" { capabilities = ["read"] }"# });
    root(&leader).write("sys/policies/acl/reader", policy).await.unwrap();
    let token = async |data| make(&root(&leader), data).await.at(&standby);
    let reader = token(json!({ "policies": "reader", "ttl": "2m" })).await;
    let limited = token(json!({ "policies": "reader", "num_uses": 5 })).await;
    let unknown = Client { node: &standby, token: "hvs.unknown".to_owned() };
    let read = async |client, path| call(client, Read, path, json!({})).await;
    cut_off(&standby, 60);
    read(&reader, "secret/data/a").await.unwrap();
    assert_eq!(read(&reader, "secret/data/b").await, Err(ApiError::PermissionDenied));
    assert!(is_unavailable(&read(&limited, "secret/data/a").await));
    assert!(is_unavailable(&read(&unknown, "secret/data/a").await));
    cut_off(&standby, 121);
    assert!(is_unavailable(&read(&reader, "secret/data/a").await), "the token has expired");
}

#[tokio::test]
async fn the_setting_limits_time_and_follows_its_mounts() {
    let (leader, standby) = vault().await;
    let (admin, client) = (root(&leader), root(&standby));
    let is_served = async |path| call(&client, Read, path, json!({})).await.is_ok();
    cut_off(&standby, 600);
    assert!(!is_served("secret/data/a").await && !is_served("auth/token/lookup-self").await);
    cut_off(&standby, 599);
    assert!(is_served("secret/data/a").await);

    admin.write("sys/remount", json!({ "from": "secret", "to": "moved" })).await.unwrap();
    admin.write("sys/remount", json!({ "from": "other", "to": "secret" })).await.unwrap();
    assert!(is_served("moved/data/a").await && !is_served("secret/a").await);
    assert_eq!(
        leader.data(CONFIG).await,
        json!({ "enabled": true, "max_age": 600, "mounts": ["moved/", "transit/"] })
    );

    for (mounts, max_age) in [
        ("moved", "61m"),
        ("moved", "9s"),
        ("", "1m"),
        ("none", "1m"),
        ("cubbyhole", "1m"),
        ("moved/a", "1m"),
    ] {
        let refused = admin.write(CONFIG, json!({ "mounts": mounts, "max_age": max_age })).await;
        assert!(matches!(refused, Err(ApiError::Invalid(_))), "{mounts} {max_age}");
    }
    let off = admin.write(CONFIG, json!({ "mounts": "moved", "max_age": "1m", "enabled": false })).await;
    assert!(matches!(off, Err(ApiError::Invalid(_))));
    admin.call(Delete, CONFIG, json!({})).await.unwrap();
    assert!(!is_served("moved/data/a").await);
    assert_eq!(leader.data(CONFIG).await["enabled"], false);
}

#[tokio::test]
async fn node_promises_reads_only_while_a_named_mount_exists() {
    let (leader, standby) = vault().await;
    cut_off(&standby, 60);
    let promises_reads = async || match call(&root(&standby), Read, "other/a", json!({})).await {
        Err(ApiError::NoLeaderBecause(why)) => why.contains(CONFIG),
        _ => panic!("a mount that is not named must be unavailable"),
    };
    assert!(promises_reads().await);
    for path in ["sys/mounts/secret", "sys/mounts/transit"] {
        root(&leader).call(Delete, path, json!({})).await.unwrap();
    }
    assert!(!promises_reads().await);
    assert_eq!(standby.core.time_left_without_quorum(), None);
}
