//! Identities and policies of the KES API.

use keystead_tls::{ClientTls, kes::ApiKey};
use serde_json::{Value, json};

use super::kes_cluster::{KesCluster, NOT_ALLOWED, assert_error, base64, ok};
use crate::common::{one_node, three_nodes};

#[test]
fn api_key_has_the_identity_that_kes_computes() {
    let text = "kes:v1:AGaV6VXHasF0FnaB60WdCOeTZ8eTIDikL4zlN16c8NAs";
    let key = ApiKey::parse(text).unwrap();
    assert_eq!(key.identity(), "ea9826089311fe44d7590408ede9150f7c637b6cab0a91ee6fe1aa5d9fb366f6");
    assert_eq!(*key.expose(), text);
    assert!(ApiKey::parse(&text.replace(":AG", ":BG")).is_none() && ApiKey::parse("kes:v1:AAAA").is_none());
}

#[tokio::test]
async fn changes_of_access_apply_to_the_next_call_on_every_node() {
    let vault = KesCluster::start(three_nodes()).await;
    let key =
        vault.grant("app", json!({ "allow": ["/v1/key/create/app-*", "/v1/key/generate/app-*"] })).await;
    let nodes: Vec<_> = (0..3).map(|at| vault.client(at, &key)).collect();
    for (at, kes) in nodes.iter().enumerate() {
        // A standby forwards the identity, and the leader checks its policy.
        kes.create(&format!("app-{at}")).await;
        assert_error(kes.post("key/create/other", Value::Null).await, NOT_ALLOWED);
    }
    let identity = format!("transit/kes/identities/{}", key.identity());
    for (method, path, body, status) in [
        ("POST", "transit/kes/policies/app", json!({ "allow": "*", "deny": "/v1/key/generate/app-0" }), 403),
        ("POST", "transit/kes/policies/app", json!({ "allow": "*" }), 200),
        ("DELETE", &identity, json!({}), 403),
        ("POST", &identity, json!({ "policy": "app" }), 200),
        ("POST", "transit/keys/app-0/disable", json!({}), 403),
        ("POST", "transit/keys/app-0/enable", json!({}), 200),
        ("DELETE", "transit/kes/policies/app", json!({}), 403),
    ] {
        vault.vault(method, path, body).await;
        for kes in &nodes {
            assert_eq!(kes.generate("app-0").await.status, status, "after {method} {path}");
        }
    }
}

#[tokio::test]
async fn aliases_and_ids_do_not_bypass_a_policy() {
    let vault = KesCluster::start(one_node()).await;
    let mut ids = Vec::new();
    for name in ["secret", "open"] {
        let body = json!({ "aliases": [format!("app-{name}")], "deletion_allowed": true });
        vault.vault("POST", &format!("transit/keys/{name}"), body).await;
        let metadata = vault.vault("GET", &format!("transit/keys/{name}/metadata"), json!({})).await;
        ids.push(metadata["id"].as_str().unwrap().to_owned());
    }
    let endpoints = ["generate", "encrypt", "decrypt", "hmac", "describe", "delete"];
    let deny = endpoints.map(|endpoint| format!("/v1/key/{endpoint}/secret"));
    let denying =
        vault.client(0, &vault.grant("denying", json!({ "allow": "/v1/key/*", "deny": deny })).await);
    let allow = endpoints.map(|endpoint| format!("/v1/key/{endpoint}/app-*"));
    let narrow = vault.client(0, &vault.grant("narrow", json!({ "allow": allow })).await);
    for kes in [&denying, &narrow] {
        for name in ["secret", "%73ecret", "app-secret", &ids[0]] {
            for endpoint in &endpoints[..4] {
                assert_error(
                    kes.post(&format!("key/{endpoint}/{name}"), json!({ "ciphertext": "AAAA" })).await,
                    NOT_ALLOWED,
                );
            }
            assert_error(kes.get(&format!("key/describe/{name}")).await, NOT_ALLOWED);
            assert_error(kes.delete(&format!("key/delete/{name}")).await, NOT_ALLOWED);
        }
    }
    for name in ["open", "app-open", &ids[1]] {
        ok(denying.generate(name).await);
    }
}

#[tokio::test]
async fn only_known_identities_get_an_answer() {
    let vault = KesCluster::start(one_node()).await;
    vault.client(0, &vault.admin).create("a").await;
    let anonymous = vault.client_with(0, ClientTls::default());
    let stranger = vault.client(0, &ApiKey::generate());
    // A certificate is public. The admin's one behind the client's own proves nothing.
    let (own, key) = ApiKey::generate().certificate().unwrap();
    let chain = Some(own + &vault.admin.certificate().unwrap().0);
    let impostor = vault.client_with(
        0,
        ClientTls { client_cert_pem: chain, client_key_pem: Some(key), ..ClientTls::default() },
    );
    // The name of a KES policy has no meaning for ACL policies.
    let powerless = vault.client(0, &vault.grant("root", json!({})).await);
    let token = vault.cluster.keys().root_token.clone();
    let with_token = super::kes_cluster::Kes(stranger.0.clone().with_token(token));

    let admin = format!("identity/describe/{}", vault.admin.identity());
    for path in [
        "status",
        "ready",
        "metrics",
        "api",
        "log/audit",
        "log/error",
        "key/describe/a",
        "key/list/",
        "policy/list/",
        "policy/read/root",
        "identity/list/",
        &admin,
    ] {
        assert_error(anonymous.get(path).await, (400, "tls: client certificate is required"));
        for kes in [&stranger, &impostor, &powerless, &with_token] {
            assert_error(kes.get(path).await, NOT_ALLOWED);
        }
    }
    assert_error(stranger.get("identity/self/describe").await, NOT_ALLOWED);
    assert_error(
        stranger.post("key/encrypt/a", json!({ "plaintext": "A".repeat(100_000) })).await,
        NOT_ALLOWED,
    );
    let version = anonymous.0.send("GET", "/version", "".into(), &[]).await.unwrap();
    assert!(ok(version)["version"].is_string());
}

#[tokio::test]
async fn policies_and_identities_are_described_and_audited() {
    let vault = KesCluster::start(one_node()).await;
    vault
        .vault("POST", "sys/audit/file", json!({ "type": "file", "options": { "file_path": "audit.log" } }))
        .await;
    let key = vault.grant("app", json!({ "allow": ["/v1/key/*"], "deny": ["/v1/key/delete/*"] })).await;
    let (kes, admin, identity) = (vault.client(0, &key), vault.client(0, &vault.admin), key.identity());
    let own = ok(kes.get("identity/self/describe").await);
    assert_eq!((&own["identity"], &own["policy"]), (&json!(identity), &json!("app")));
    assert_eq!(own["allow"], json!({ "/v1/key/*": {} }));
    assert_eq!(ok(admin.get("identity/self/describe").await)["admin"], true);
    assert_eq!(ok(admin.get(&format!("identity/describe/{identity}")).await)["policy"], "app");
    assert_eq!(ok(admin.get("identity/list").await)["identities"].as_array().unwrap().len(), 2);
    assert_eq!(ok(admin.get("policy/list/a*").await)["names"], json!(["app"]));
    assert_eq!(ok(admin.get("policy/read/app").await)["deny"], json!({ "/v1/key/delete/*": {} }));
    assert_eq!(ok(admin.get("policy/describe/app").await)["created_by"], "root");

    kes.create("a").await;
    let data_key = ok(kes.generate("a").await);
    let stranger = ApiKey::generate();
    assert_error(vault.client(0, &stranger).generate("a").await, NOT_ALLOWED);
    let log = std::fs::read_to_string(vault.cluster.at(0).data_dir().join("audit/audit.log")).unwrap();
    let entries = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let entries: Vec<_> = entries
        .filter(|entry| {
            entry["type"] == "request" && entry["request"]["path"] == "transit/datakey/plaintext/a"
        })
        .collect();
    assert_eq!(entries[0]["auth"]["display_name"], format!("kes-{identity}"));
    assert_eq!(
        entries[0]["auth"]["metadata"],
        json!({ "kes_path": "/v1/key/generate/a", "kes_policy": "app" })
    );
    assert_eq!(entries[1]["error"], format!("unknown KES identity {}", stranger.identity()));
    assert!(!log.contains(data_key["plaintext"].as_str().unwrap()));

    let quota = json!({ "path": "transit/", "rate": 1, "interval": "1h" });
    vault.vault("POST", "sys/quotas/rate-limit/kes", quota).await;
    ok(kes.generate("a").await);
    assert_eq!(kes.generate("a").await.status, 429);
}

#[tokio::test]
async fn access_that_would_not_be_enforced_is_refused() {
    let vault = KesCluster::start(one_node()).await;
    let identity = vault.grant("app", json!({})).await.identity();
    let root = vault.cluster.at(0).client();
    for (method, path, body) in [
        ("POST", "policies/a".to_owned(), json!({ "deny": "/v1/key/*/secret" })),
        ("POST", "policies/a".to_owned(), json!({ "deny": "v1/key/delete/*" })),
        ("POST", "policies/a".to_owned(), json!({ "allow": "*", "denied": "/v1/key/delete/*" })),
        ("POST", "policies/a".to_owned(), json!({ "deny": "/v1/key/delete" })),
        ("POST", "policies/a".to_owned(), json!({ "deny": "/v1/key/list/" })),
        ("POST", "policies/a".to_owned(), json!({ "deny": ["/v1/key/delete/a,/v1/key/delete/b"] })),
        ("POST", format!("identities/{identity}"), json!({ "policy": "app", "ttl": "1h" })),
        ("POST", "policies/a.b".to_owned(), json!({})),
        ("POST", format!("identities/{identity}"), json!({ "policy": "missing" })),
        ("POST", "identities/minio".to_owned(), json!({ "policy": "app" })),
        ("DELETE", format!("identities/{}", identity.to_uppercase()), json!({})),
    ] {
        let refused = root.call(method, &format!("transit/kes/{path}"), Some(&body)).await.unwrap();
        assert_eq!(refused.status, 400, "{path} {body}");
    }
    let import = json!({ "key": base64([7_u8; 32]), "cipher": "AES256", "deletion_allowed": false });
    assert_eq!(root.call("POST", "transit/keys/a/import-kes", Some(&import)).await.unwrap().status, 400);
    let policy = r#"path "transit/*" { capabilities = ["create", "update", "read", "delete"] }"#;
    vault.vault("POST", "sys/policies/acl/keys", json!({ "policy": policy })).await;
    let created = root.call("POST", "auth/token/create", Some(&json!({ "policies": "keys" }))).await.unwrap();
    let without_sudo = root.with_token(created.json()["auth"]["client_token"].as_str().unwrap());
    for path in ["policies/app".to_owned(), format!("identities/{identity}")] {
        for method in ["POST", "DELETE"] {
            assert_eq!(
                without_sudo.call(method, &format!("transit/kes/{path}"), None).await.unwrap().status,
                403
            );
        }
    }
}
