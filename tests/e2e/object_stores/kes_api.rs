//! The KES API on a `listener "kes"`: keys, errors, status and logs.

use std::time::Duration;

use serde_json::{Value, json};

use super::kes_cluster::{KesCluster, assert_error, base64, ok, wait_for_output};
use crate::common::{is_installed, one_node, three_nodes};

const NOT_AUTHENTIC: (u16, &str) = (400, "decryption failed: ciphertext is not authentic");
const KEY_NOT_FOUND: (u16, &str) = (404, "key does not exist");
const KEY_EXISTS: (u16, &str) = (400, "key already exists");

#[tokio::test]
async fn keys_work_on_every_node_and_under_transit() {
    let vault = KesCluster::start(three_nodes()).await;
    let nodes: Vec<_> = (0..3).map(|at| vault.client(at, &vault.admin)).collect();
    let context = base64("bucket/object");
    for (at, kes) in nodes.iter().enumerate() {
        let (name, next) = (format!("key-{at}"), &nodes[(at + 1) % 3]);
        kes.create(&name).await;
        assert_error(next.post(&format!("key/create/{name}"), Value::Null).await, KEY_EXISTS);
        let described = ok(next.get(&format!("key/describe/{name}")).await);
        assert_eq!(described["algorithm"], "AES256");
        assert_eq!(described["created_by"], vault.admin.identity());

        let data_key = ok(kes.post(&format!("key/generate/{name}"), json!({ "context": context })).await);
        assert_eq!(data_key["plaintext"].as_str().unwrap().len(), 44);
        let hmac = ok(kes.post(&format!("key/hmac/{name}"), json!({ "message": context })).await);
        vault.vault("POST", &format!("transit/keys/{name}/rotate"), json!({})).await;
        assert_eq!(ok(next.post(&format!("key/hmac/{name}"), json!({ "message": context })).await), hmac);
        let body = json!({ "ciphertext": data_key["ciphertext"], "context": context });
        assert_eq!(
            ok(next.post(&format!("key/decrypt/{name}"), body).await)["plaintext"],
            data_key["plaintext"]
        );

        // Each API decrypts the ciphertexts of the other one.
        let body = json!({ "ciphertext": data_key["ciphertext"], "associated_data": context });
        let decrypted = vault.vault("POST", &format!("transit/decrypt/{name}"), body).await;
        assert_eq!(decrypted["plaintext"], data_key["plaintext"]);
        let encrypted =
            vault.vault("POST", &format!("transit/encrypt/{name}"), json!({ "plaintext": context })).await;
        let body = json!({ "ciphertext": base64(encrypted["ciphertext"].as_str().unwrap()) });
        assert_eq!(ok(kes.post(&format!("key/decrypt/{name}"), body).await)["plaintext"], context);
    }

    // Of concurrent creations exactly one succeeds.
    let creations = (0..33).map(|n| nodes[n % 3].post("key/create/contested", Value::Null));
    let mut statuses: Vec<_> =
        futures_util::future::join_all(creations).await.iter().map(|sent| sent.status).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [&[200][..], &[400; 32]].concat());

    // A name with a dot does not exist for KES.
    vault.vault("POST", "transit/keys/key-3.a", json!({})).await;
    for (path, count) in [("key/list", 4), ("key/list/%2A", 4), ("key/list/key-*", 3), ("key/list/x", 0)] {
        assert_eq!(ok(nodes[0].get(path).await)["names"].as_array().unwrap().len(), count, "{path}");
    }
    ok(nodes[1].delete("key/delete/key-0").await);
    for kes in &nodes {
        assert_error(kes.generate("key-0").await, KEY_NOT_FOUND);
    }
}

#[tokio::test]
async fn imported_keys_decrypt_the_ciphertexts_of_kes() {
    let vault = KesCluster::start(one_node()).await;
    let kes = vault.client(0, &vault.admin);
    // The test vectors of KES: its raw, JSON and MessagePack formats.
    let zero = json!({ "key": base64([0; 32]), "cipher": "AES256" });
    ok(kes.post("key/import/zero", zero.clone()).await);
    assert_error(kes.post("key/import/zero", zero).await, KEY_EXISTS);
    vault.vault("POST", "transit/keys/zero/rotate", json!({})).await;
    for ciphertext in [
        "zwdDgHeRlIFRnJ7+DIhs/ka7GFK2CFSfDELqg1VCyTQzZ58o7MAdupMLk3ZjlMo2ZUDwldL2o41nAWDc",
        &base64(
            r#"{"aead":"AES-256-GCM-HMAC-SHA-256","iv":"xLxIN3tSCkg2xMafuvwUwg==","nonce":"gu0mGwUkwcvMEoi5","bytes":"WVgRjeIJm3w50C/l+y7y2i6mbNg5NCAqN1zvOYWZKmc="}"#,
        ),
        "lbFBRVMyNTYtR0NNX1NIQTI1NtkgNjY2ODdhYWRmODYyYmQ3NzZjOGZjMThiOGU5ZjhlMjDEEExv7LAd4oz0SaHZrX5LBufEDEKME1ow1CDfUFrqv8QgJuy7Sw+jVqz99TK1HV851LT3K4mwwDv46TB2ngWkAJQ=",
    ] {
        let decrypted = ok(kes.post("key/decrypt/zero", json!({ "ciphertext": ciphertext })).await);
        assert_eq!(decrypted["plaintext"], base64([0; 16]));
    }
    ok(kes.post("key/hmac/zero", json!({ "message": "" })).await);
    ok(kes.delete("key/delete/zero").await);

    // A migration also brings the HMAC key and the origin. The HMAC is case 1 of RFC 4231.
    let migrated = json!({
        "key": "dDHbTWgo+Yh3u804SYB5OyVMy6RiLeJYBQth1f6KlEU=",
        "cipher": "ChaCha20",
        "hmac_key": base64([&[0x0b; 20][..], &[0; 12]].concat()),
        "creation_time": "2021-03-04T05:06:07Z",
        "created_by": "ea98",
    });
    vault.vault("POST", "transit/keys/old/import-kes", migrated).await;
    let ciphertext =
        "gO4woRIswAJdjUjW7z2ApsSQxJlwB24yjLrmH4eI7sB0uh5nfEJfk9ybTPFft5FRFaZCVBmzhx7OJs9n0WWtxH3sySIxecIK";
    let decrypted =
        kes.post("key/decrypt/old", json!({ "ciphertext": ciphertext, "context": base64([0; 16]) }));
    assert_eq!(ok(decrypted.await)["plaintext"], "CLcJoykFCWZDkEIiUq9bJRqwCwW9ZDvdgu8EMA==");
    let hmac = hex::decode("b0344c61d8db38535ca8afceaf0bf12b881dc200c9833da726e9376c2e32cff7").unwrap();
    assert_eq!(
        ok(kes.post("key/hmac/old", json!({ "message": base64("Hi There") })).await)["hmac"],
        base64(hmac)
    );
    assert_eq!(
        ok(kes.get("key/describe/old").await),
        json!({ "name": "old", "algorithm": "ChaCha20", "created_at": "2021-03-04T05:06:07.000000000Z", "created_by": "ea98" })
    );
}

#[tokio::test]
async fn names_of_fields_ignore_case() {
    let vault = KesCluster::start(one_node()).await;
    let kes = vault.client(0, &vault.admin);
    kes.create("a").await;
    let data_key = ok(kes.post("key/generate/a", json!({ "Context": "YQ==" })).await);
    let body = json!({ "CIPHERTEXT": data_key["ciphertext"], "context": "YQ==" });
    assert_eq!(ok(kes.post("key/decrypt/a", body).await)["plaintext"], data_key["plaintext"]);
}

#[tokio::test]
async fn bad_requests_get_the_errors_of_kes() {
    let vault = KesCluster::start(one_node()).await;
    let kes = vault.client(0, &vault.admin);
    kes.create("a").await;
    kes.create("b").await;
    for endpoint in ["generate", "encrypt", "decrypt", "hmac"] {
        let body = json!({ "ciphertext": base64([1; 76]) });
        assert_error(kes.post(&format!("key/{endpoint}/missing"), body).await, KEY_NOT_FOUND);
    }
    assert_error(kes.get("key/describe/missing").await, KEY_NOT_FOUND);
    assert_error(kes.delete("key/delete/missing").await, KEY_NOT_FOUND);
    assert_error(kes.get("policy/read/missing").await, (404, "policy does not exist"));
    assert_error(kes.get("identity/describe/missing").await, (404, "identity does not exist"));

    let encrypted = ok(kes.post("key/encrypt/a", json!({ "plaintext": "AAAA", "context": "AQ==" })).await);
    for (name, ciphertext, context) in [
        ("a", encrypted["ciphertext"].clone(), json!("Ag==")),
        ("a", encrypted["ciphertext"].clone(), Value::Null),
        ("b", encrypted["ciphertext"].clone(), json!("AQ==")),
        ("a", base64([1; 76]).into(), Value::Null),
        ("a", base64("vault:v9:AAAA").into(), Value::Null),
        ("a", "AA==".into(), Value::Null),
        ("a", Value::Null, Value::Null),
    ] {
        let body = json!({ "ciphertext": ciphertext, "context": context });
        assert_error(kes.post(&format!("key/decrypt/{name}"), body).await, NOT_AUTHENTIC);
    }

    for name in
        ["", "..", "a/rotate", "a%2Frotate", "..%2F..%2Fsys%2Fseal", "a%252F", "a.b", "-a", &"a".repeat(81)]
    {
        let refused = kes.post(&format!("key/create/{name}"), Value::Null).await;
        assert_error(refused, (400, "key name is empty, too long or contains invalid characters"));
    }
    for body in [json!([1]), json!({ "context": "not base64" }), json!({ "context": "A".repeat(1_000_000) })]
    {
        assert_error(kes.post("key/generate/a", body).await, (400, "invalid request body"));
    }
    ok(kes.post("key/encrypt/a", json!({ "plaintext": "A".repeat(900_000) })).await);
    assert_eq!(kes.post("key/import/c", json!({ "key": "AAAA", "cipher": "AES256" })).await.status, 406);
    assert_eq!(
        kes.post("key/import/c", json!({ "key": base64([0; 32]), "cipher": "DES" })).await.status,
        406
    );
    assert_eq!(kes.get("key/create/c").await.status, 405);
    assert_eq!(kes.get("sys/health").await.status, 404);

    // A key of the Vault API keeps its protection.
    vault.vault("POST", "transit/keys/protected", json!({})).await;
    let refused = kes.delete("key/delete/protected").await;
    assert!(
        refused.status == 400 && refused.text().contains("deletion is not allowed"),
        "{}",
        refused.text()
    );
    assert_eq!(ok(kes.get("key/list/").await)["names"], json!(["a", "b", "protected"]));

    // Another engine at the path of the mount is out of reach, also for the admin.
    vault.vault("DELETE", "sys/mounts/transit", json!({})).await;
    vault.vault("POST", "sys/mounts/transit", json!({ "type": "kv" })).await;
    let refused = kes.post("key/create/c", Value::Null).await;
    assert!(refused.status == 503 && refused.text().contains("secrets enable"), "{}", refused.text());

    vault.vault("POST", "sys/seal", json!({})).await;
    for refused in [kes.generate("a").await, kes.get("status").await, kes.get("ready").await] {
        assert_error(refused, (503, "Vault is sealed"));
    }
}

/// After a failure of one server, MinIO sends the next one a request whose body it has used up.
#[tokio::test]
async fn lost_body_does_not_give_a_data_key_without_context() {
    let vault = KesCluster::start(one_node()).await;
    let kes = vault.client(0, &vault.admin);
    kes.create("a").await;
    for path in ["/v1/key/generate/a", "/v1/key/encrypt/a", "/v1/key/decrypt/a"] {
        let response = kes.0.send("POST", path, "".into(), &[("content-type", "application/json")]).await;
        assert_eq!(response.unwrap().status, 503, "{path}");
    }
    // Its request for an HMAC has no content type.
    assert_eq!(kes.post("key/hmac/a", Value::Null).await.status, 503);
    ok(kes.post("key/generate/a", json!({})).await);
    ok(kes.generate("a").await);
}

#[tokio::test]
async fn status_and_metrics_describe_the_listener() {
    let vault = KesCluster::start(one_node()).await;
    let kes = vault.client(0, &vault.admin);
    assert_eq!(ok(kes.get("status").await)["keystore_unreachable"], false);
    ok(kes.get("ready").await);
    let generate =
        json!({ "method": "PUT", "path": "/v1/key/generate/", "max_body": 1_000_000, "timeout": 15 });
    assert!(ok(kes.get("api").await).as_array().unwrap().contains(&generate));
    assert_error(kes.generate("missing").await, KEY_NOT_FOUND);
    let metrics = kes.get("metrics").await.text();
    for line in ["kes_http_request_success 3", "kes_http_request_error 1", "kes_http_response_time_count 4"] {
        assert!(metrics.lines().any(|found| found == line), "{line} in:\n{metrics}");
    }
    let metrics =
        vault.cluster.at(0).call("GET", "sys/metrics?format=prometheus", None).await.unwrap().text();
    assert!(
        metrics.contains(r#"keystead_kes_requests_total{endpoint="/v1/key/generate/",result="refused"} 1"#)
    );
}

#[tokio::test]
async fn log_streams_end_with_the_permission_and_the_server() {
    if !is_installed("curl", "curl") {
        return;
    }
    let vault = KesCluster::start(one_node()).await;
    let kes = vault.client(0, &vault.admin);
    let reader = vault.grant("reader", json!({ "allow": ["/v1/log/audit"] })).await;
    let (audit, errors) = (vault.follow(&reader, "audit").await, vault.follow(&vault.admin, "error").await);
    kes.create("logged").await;
    let identity = vault.admin.identity();
    let request = json!({ "identity": identity, "ip": "127.0.0.1", "path": "/v1/key/create/logged" });
    wait_for_output(&audit, &format!("\"request\":{request},\"response\":{{\"code\":200")).await;

    vault.vault("DELETE", &format!("transit/kes/identities/{}", reader.identity()), json!({})).await;
    let ended = keystead_chaos::wait::until("the stream to end", Duration::from_secs(10), || async {
        ok(kes.get("status").await);
        audit.ended().ok_or("it is open")
    });
    assert!(ended.await.unwrap().success());

    assert!(vault.cluster.at(0).stop().await.unwrap().success());
    assert!(errors.wait(Duration::from_secs(5)).await.unwrap().success());
    assert!(!vault.cluster.at(0).log().contains("connections were cut"));
}

#[tokio::test]
async fn requests_wait_for_an_election() {
    let vault = KesCluster::start(three_nodes()).await;
    vault.client(0, &vault.admin).create("a").await;
    let leader = vault.cluster.leader().await.unwrap();
    let standbys: Vec<_> =
        vault.cluster.others(leader).iter().map(|at| vault.client(*at, &vault.admin)).collect();
    vault.cluster.at(leader).kill();
    let (generated, ()) = tokio::join!(standbys[0].generate("a"), standbys[1].create("b"));
    ok(generated);
}
