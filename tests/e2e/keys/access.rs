//! Who may use a key, and where its secrets must not appear.

use std::path::PathBuf;

use keystead_chaos::{
    memory::{self, Needle},
    scan,
};
use serde_json::{Value, json};

use crate::common::{
    one_node, ready_cluster, three_nodes,
    transit::{Transit, decode, encode, text},
};

/// Requests that name the key `@`. The key `own` belongs to the client.
const REQUESTS: [&str; 25] = [
    "POST encrypt/@",
    "POST decrypt/@",
    "POST rewrap/@",
    "POST datakey/plaintext/@",
    "POST hmac/@",
    "POST hmac/@/sha2-512",
    "POST sign/@",
    "POST sign/@/sha2-512",
    "POST verify/@/sha2-512",
    "GET export/encryption-key/@",
    "GET export/hmac-key/@/1",
    "GET byok-export/own/@",
    "GET byok-export/own/@/1",
    "GET backup/@",
    "GET keys/@",
    "POST keys/@/config",
    "POST keys/@/rotate",
    "POST keys/@/trim",
    "POST keys/@/import_version",
    "POST keys/@/csr",
    "POST keys/@/metadata",
    "POST keys/@/disable",
    "POST keys/@/enable",
    "DELETE keys/@/scheduled",
    "DELETE keys/@",
];

/// Returns rules that allow everything in the mount, except the [`REQUESTS`] for one key.
fn all_except(name: &str) -> String {
    let paths = REQUESTS.map(|request| request.split_once(' ').unwrap().1.replace('@', name));
    let denied = paths.map(|path| format!(r#"path "transit/{path}" {{ capabilities = ["deny"] }}"#));
    let allowed = r#"path "transit/*" { capabilities = ["create", "read", "update", "delete"] }"#;
    format!("{allowed}\n{}", denied.join("\n"))
}

async fn assert_denied(client: &Transit, request: &str, name: &str) {
    let (method, path) = request.split_once(' ').unwrap();
    let response = client.send(method, &path.replace('@', name), Value::Null).await;
    assert_eq!(response.status, 403, "{}", response.to_error());
}

#[tokio::test]
async fn aliases_and_ids_do_not_bypass_a_deny() {
    let cluster = ready_cluster().await;
    let root = Transit::mount(&cluster).await;
    root.post("keys/payroll", json!({ "aliases": ["app-alias"] })).await;
    let id = text(&root.get("keys/payroll/metadata").await["id"]);
    let envelope =
        root.post("encrypt/app-alias", json!({ "plaintext": "YQ==", "ciphertext_format": "envelope" }));
    let envelope = json!({ "ciphertext": envelope.await["ciphertext"] });
    assert_eq!(root.post(&format!("decrypt/{id}"), envelope.clone()).await["plaintext"], "YQ==");
    let denied = root.token("denied", &all_except("payroll")).await;
    let prefixed =
        root.token("prefixed", r#"path "transit/decrypt/app-*" { capabilities = ["update"] }"#).await;
    for node in cluster.nodes() {
        let client = Transit(node.client().with_token(&denied));
        for name in ["payroll", "app-alias", &id] {
            for request in REQUESTS {
                assert_denied(&client, request, name).await;
            }
        }
        // An envelope names its key, but only the key of the path is authorized.
        client.post("keys/own", json!({ "exportable": true, "allow_plaintext_backup": true })).await;
        client.assert_refused("decrypt/own", envelope.clone(), "").await;
        for spelling in
            [&id.to_uppercase(), &id.replace('-', ""), "Payroll", "APP-ALIAS", "app%2Dalias", "app-alias/"]
        {
            let response = client.send("POST", &format!("decrypt/{spelling}"), envelope.clone()).await;
            assert!(response.status >= 400, "{spelling}: {}", response.text());
        }
        // A client cannot draw the requests of others to its own key.
        let named = client.send("POST", "keys/own/metadata", json!({ "aliases": ["payroll"] })).await;
        assert_eq!(named.status, 403);
        for taken in ["app-alias", &id] {
            client.assert_refused("keys/own/metadata", json!({ "aliases": [taken] }), "").await;
        }
        for taken in ["app-alias", &id] {
            root.assert_refused(&format!("keys/{taken}"), Value::Null, "already").await;
        }
        let restore = json!({ "backup": client.get("backup/own").await["backup"], "force": true });
        for taken in ["app-alias", &id] {
            client.assert_refused(&format!("restore/{taken}"), restore.clone(), "already").await;
        }
        // A rule that matches only the alias allows nothing.
        assert_denied(&Transit(node.client().with_token(&prefixed)), "POST decrypt/@", "app-alias").await;
    }
}

/// See COSMIAN-2026-003, -016 and -018.
#[tokio::test]
async fn the_right_to_encrypt_changes_no_key() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = Transit::mount(&cluster).await;
    let token = root.token("app", r#"path "transit/encrypt/*" { capabilities = ["update"] }"#).await;
    let client = Transit(cluster.at(0).client().with_token(token));
    root.post("keys/k", Value::Null).await;
    let before = root.get("keys/k/metadata").await;
    let body =
        json!({ "plaintext": "", "type": "chacha20-poly1305", "exportable": true, "tags": { "a": "b" } });
    client.post("encrypt/k", body.clone()).await;
    for request in &REQUESTS[1..] {
        assert_denied(&client, request, "k").await;
    }
    assert_denied(&client, "POST keys/@", "k").await;
    assert_denied(&client, "POST restore/@", "k").await;
    assert_eq!(root.get("keys/k/metadata").await, before);
    assert_eq!(client.send("POST", "encrypt/new", body.clone()).await.status, 403);
    root.post("keys/k/disable", Value::Null).await;
    client.assert_refused("encrypt/k", body, "disabled").await;
}

#[tokio::test]
async fn disks_and_logs_contain_no_key_and_no_plaintext() {
    const PLAINTEXT: &str = "canary-plaintext-6d2e";
    const CONTEXT: &str = "canary-context-b380";
    let builder = three_nodes().configure(|_, config| config.log_level = "trace".into());
    let cluster = Box::pin(builder.ready()).await.unwrap();
    let device = json!({ "type": "file", "options": { "file_path": "audit.log" } });
    cluster.at(0).call("PUT", "sys/audit/file", Some(&device)).await.unwrap().ok().unwrap();
    let (input, context) = (encode(PLAINTEXT), encode(CONTEXT));
    let options =
        json!({ "derived": true, "exportable": true, "allow_plaintext_backup": true, "aliases": ["alias"] });
    Transit::mount(&cluster).await.post("keys/k", options).await;
    let mut secrets = Vec::new();
    for node in cluster.nodes() {
        let transit = Transit::on(node);
        // This encryption creates its key, so it is forwarded and its response enters the log.
        transit.encrypt(&node.name(), PLAINTEXT).await;
        let item = json!({ "plaintext": input, "context": context, "associated_data": context });
        let mut encrypted = transit.post("encrypt/alias", json!({ "batch_input": [item] })).await;
        let ciphertext = encrypted["batch_results"][0]["ciphertext"].take();
        let item = json!({ "ciphertext": ciphertext, "context": context, "associated_data": context });
        assert_eq!(transit.post("decrypt/k", item).await["plaintext"], input);
        transit.post("hmac/k", json!({ "input": input })).await;
        transit.assert_refused("encrypt/k", json!({ "plaintext": PLAINTEXT, "context": context }), "").await;
        transit.assert_refused("decrypt/k", json!({ "ciphertext": PLAINTEXT, "context": context }), "").await;
        transit
            .assert_refused(
                "restore/x",
                json!({ "backup": encode(json!({ "policy": PLAINTEXT }).to_string()) }),
                "",
            )
            .await;
        let backup = transit.get("backup/k").await["backup"].take();
        transit.post(&format!("restore/copy-{}", node.name()), json!({ "backup": backup })).await;
        secrets.extend([
            transit.post("datakey/plaintext/k", json!({ "context": context })).await["plaintext"].take(),
            transit.get("export/encryption-key/k").await["keys"]["1"].take(),
            transit.get("export/hmac-key/k").await["keys"]["1"].take(),
        ]);
    }
    for node in cluster.nodes() {
        node.stop().await.unwrap();
        let audit = std::fs::read_to_string(node.data_dir().join("audit/audit.log")).unwrap();
        assert!(audit.contains(r#""path":"transit/encrypt/k""#), "an entry names the key, not its alias");
    }

    let places: Vec<_> = cluster.nodes().iter().flat_map(|node| [node.data_dir(), node.log_file()]).collect();
    let places: Vec<_> = places.iter().map(PathBuf::as_path).collect();
    // The scan also finds base64 of these texts, as a backup has it.
    let texts: Vec<_> = secrets.iter().map(text).chain([PLAINTEXT, CONTEXT].map(str::to_owned)).collect();
    assert_eq!(scan::scan(&places, &texts.iter().map(String::as_str).collect::<Vec<_>>()).unwrap(), []);
    let needles: Vec<_> = secrets.iter().map(|secret| Needle::new("key", &decode(secret))).collect();
    for file in scan::files(&places).unwrap() {
        assert_eq!(memory::find_in_file(&file, &needles).unwrap(), []);
    }
}

#[tokio::test]
async fn an_item_does_not_sign_with_a_version_that_the_policy_forbids() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = Transit::mount(&cluster).await;
    root.post("keys/wallet", json!({ "type": "ecdsa-secp256k1" })).await;
    root.post("keys/wallet/rotate", Value::Null).await;
    let rules = r#"path "transit/+/wallet" {
        capabilities = ["update"]
        denied_parameters = { "key_version" = [] }
    }"#;
    let client = Transit(cluster.at(0).client().with_token(root.token("latest", rules).await));
    let items = [1, 2].map(|version| json!({ "input": "YQ==", "key_version": version }));
    for (path, field) in [("sign/wallet", "signature"), ("hmac/wallet", "hmac")] {
        assert_eq!(client.send("POST", path, items[0].clone()).await.status, 403);
        let results = client.post(path, json!({ "batch_input": items })).await["batch_results"].take();
        assert!(results[0][field].is_null() && results[0]["error"].is_string(), "{results}");
        assert!(text(&results[1][field]).starts_with("vault:v2:"), "{results}");
    }
}
