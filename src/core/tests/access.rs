//! Tests for known vulnerabilities of similar systems that concern tokens, leases and logins.
//! `docs/threat-model.md` lists them.

use std::time::Duration;

use serde_json::{Value, json};

use super::token::{Client, auth, make, names, root, sweep};
use crate::{
    core::test_replica::{TestNode, cluster, leader, logical},
    logical::{ApiError, Operation, ResponseBody},
};

async fn policy(node: &TestNode, name: &str, text: &str) {
    root(node).write(&format!("sys/policies/acl/{name}"), json!({ "policy": text })).await.unwrap();
}

fn data(answer: Result<ResponseBody, ApiError>) -> Value {
    logical(answer.unwrap()).data.unwrap().into()
}

#[tokio::test]
async fn role_with_any_spelling_of_root_needs_a_root_token() {
    let node = leader();
    policy(&node, "ops", r#"path "auth/token/*" { capabilities = ["create", "update", "delete", "sudo"] }"#)
        .await;
    let ops = make(&root(&node), json!({ "policies": "ops" })).await;
    for spelling in ["root", "ROOT", " Root ", "ops,rOOt"] {
        for field in ["allowed_policies", "allowed_policies_glob"] {
            ops.write("auth/token/roles/up", json!({ field: spelling })).await.unwrap();
            for asked in [json!({}), json!({ "policies": spelling }), json!({ "policies": ["ops", "root"] })]
            {
                match ops.write("auth/token/create/up", asked.clone()).await {
                    Err(ApiError::Invalid(_)) => {}
                    // Policies that match a pattern are not granted unless the request names them.
                    made => {
                        assert_eq!(auth(made)["policies"], json!(["default"]), "{field} {spelling} {asked}")
                    }
                }
            }
            ops.call(Operation::Delete, "auth/token/roles/up", json!({})).await.unwrap();
        }
        assert!(ops.write("auth/token/create-orphan", json!({ "policies": spelling })).await.is_err());
    }
    root(&node).write("auth/token/roles/up", json!({ "allowed_policies": "root" })).await.unwrap();
    assert_eq!(auth(root(&node).write("auth/token/create/up", json!({})).await)["policies"], json!(["root"]));
}

#[tokio::test]
async fn failed_login_writes_nothing() {
    let node = leader();
    let root = root(&node);
    for (path, body) in [
        ("sys/auth/approle", json!({ "type": "approle" })),
        ("auth/approle/role/app", json!({ "role_id": "app", "token_bound_cidrs": "10.0.0.0/8" })),
        ("auth/approle/role/top", json!({ "role_id": "top", "token_policies": "root" })),
        ("sys/auth/userpass", json!({ "type": "userpass" })),
        ("auth/userpass/users/ana", json!({ "password": "right", "token_bound_cidrs": "10.0.0.0/8" })),
    ] {
        root.write(path, body).await.unwrap();
    }
    let folders = ["token", "accessor", "due", "token-child", "wrapped"];
    let before = folders.map(|folder| names(&node, &[folder]));
    let secret_id = async |role: &str| {
        let made = root.write(&format!("auth/approle/role/{role}/secret-id"), json!({})).await;
        data(made)["secret_id"].clone()
    };
    let (app, top) = (secret_id("app").await, secret_id("top").await);
    let ana = "auth/userpass/login/ana";
    for (path, body, address, wrap_ttl_s) in [
        ("auth/approle/login", json!({ "role_id": "app", "secret_id": "wrong" }), "10.0.0.1:1", None),
        ("auth/approle/login", json!({ "role_id": "app", "secret_id": app }), "11.0.0.1:1", None),
        ("auth/approle/login", json!({ "role_id": "top", "secret_id": top }), "10.0.0.1:1", None),
        // This fails after the token was created, because a response cannot be wrapped for 0
        // seconds.
        ("auth/approle/login", json!({ "role_id": "app", "secret_id": app }), "10.0.0.1:1", Some(0)),
        (ana, json!({ "password": "wrong" }), "10.0.0.1:1", None),
        (ana, json!({ "password": "right" }), "11.0.0.1:1", None),
        (ana, json!({ "password": "right" }), "10.0.0.1:1", Some(0)),
    ] {
        let mut login = root.request(Operation::Update, path, &body);
        (login.token, login.wrap_ttl_s, login.client_address) = (None, wrap_ttl_s, address.to_owned());
        assert!(node.core.handle(login).await.result.is_err(), "{path} {address} {wrap_ttl_s:?}");
        assert_eq!(folders.map(|folder| names(&node, &[folder])), before, "{path} {address} {wrap_ttl_s:?}");
    }
    assert_eq!(node.list("sys/leases/lookup/auth").await.unwrap(), ["token/"], "the root token's alone");
}

#[tokio::test]
async fn routes_for_cluster_members_refuse_clients() {
    let (leader, standby) = cluster();
    let forged = json!({ "node": "n1", "heads": [
        { "device": "d", "boot": "00".repeat(8), "mac": "00".repeat(32), "seq": 9, "at_ms": 1 },
    ] });
    let path = "sys/internal/audit-heads";
    for node in [&leader, &standby] {
        let limited = make(&root(&leader), json!({ "policies": "root", "num_uses": 5 })).await.token;
        for client in [root(node), Client { node, token: limited }] {
            for operation in [Operation::Update, Operation::Read, Operation::List] {
                // Response wrapping and use-limited tokens take another way to the leader.
                for wrap_ttl_s in [None, Some(60)] {
                    let mut request = client.request(operation, path, &forged);
                    request.wrap_ttl_s = wrap_ttl_s;
                    let refused = node.core.handle(request).await.result;
                    let nothing = Err(ApiError::UnsupportedPath { authenticated: true });
                    assert!(refused == nothing || refused == Err(ApiError::InvalidToken), "{refused:?}");
                }
            }
        }
    }
    assert!(names(&leader, &["audit-head"]).is_empty());
}

#[tokio::test]
async fn lease_id_or_accessor_alone_gives_no_access() {
    let (leader, standby) = cluster();
    let text = r#"path "sys/leases/*" { capabilities = ["update", "list", "read"] }
                  path "auth/token/create" { capabilities = ["update"] }"#;
    policy(&leader, "leases", text).await;
    let made =
        auth(root(&leader).write("auth/token/create", json!({ "policies": "leases", "ttl": "1h" })).await);
    let victim = Client { node: &leader, token: made["client_token"].as_str().unwrap().to_owned() };
    let ids = leader.list("sys/leases/lookup/auth/token/create").await.unwrap();
    let [id] = ids.as_slice() else { panic!("{ids:?}") };
    let lease = json!({ "lease_id": format!("auth/token/create/{id}") });
    let accessor = json!({ "accessor": made["accessor"] });
    let child = make(&victim, json!({ "policies": "leases" })).await;
    for stranger in [make(&root(&leader), json!({ "policies": "leases" })).await, child] {
        for node in [&leader, &standby] {
            let stranger = stranger.at(node);
            for path in ["lookup-accessor", "renew-accessor", "revoke-accessor"] {
                let refused = stranger.write(&format!("auth/token/{path}"), accessor.clone()).await;
                assert_eq!(refused, Err(ApiError::PermissionDenied), "{path}");
            }
            let looked = stranger.write("sys/leases/lookup", lease.clone()).await;
            assert_eq!(looked, Err(ApiError::invalid("invalid lease")), "as one that is not there");
            assert_eq!(
                stranger.write("sys/leases/renew", lease.clone()).await,
                Err(ApiError::invalid("lease not found"))
            );
            // A success would look as if the lease were revoked.
            let refused = stranger.write("sys/leases/revoke", lease.clone()).await;
            assert_eq!(refused, Err(ApiError::PermissionDenied));
            for (operation, path) in [
                (Operation::List, "sys/leases/lookup/auth/token/create"),
                (Operation::Update, "sys/leases/revoke-prefix/auth/token/create"),
                (Operation::Update, "sys/leases/revoke-force/auth/token/create"),
            ] {
                let refused = stranger.call(operation, path, json!({})).await;
                assert_eq!(refused, Err(ApiError::PermissionDenied), "{path}");
            }
            assert!(victim.at(node).me().await.is_ok());
        }
    }
    assert_eq!(data(victim.write("sys/leases/lookup", lease.clone()).await)["id"], lease["lease_id"]);
    victim.write("sys/leases/revoke", lease).await.unwrap();
    assert_eq!(victim.me().await, Err(ApiError::InvalidToken));
}

#[tokio::test]
async fn secret_id_accessor_works_only_for_its_role() {
    let node = leader();
    let root = root(&node);
    root.write("sys/auth/approle", json!({ "type": "approle" })).await.unwrap();
    for role in ["one", "two"] {
        root.write(&format!("auth/approle/role/{role}"), json!({ "role_id": role })).await.unwrap();
    }
    let made = data(root.write("auth/approle/role/one/secret-id", json!({})).await);
    let accessor = json!({ "secret_id_accessor": made["secret_id_accessor"] });
    let secret = json!({ "secret_id": made["secret_id"] });
    let below = |path: &str| format!("auth/approle/role/two/{path}");
    assert!(matches!(
        root.write(&below("secret-id-accessor/lookup"), accessor.clone()).await,
        Err(ApiError::NotFoundBecause(_))
    ));
    let destroyed = root.write(&below("secret-id-accessor/destroy"), accessor).await;
    assert_eq!(destroyed, Err(ApiError::PermissionDenied));
    for what in ["lookup", "destroy"] {
        let nothing = root.write(&below(&format!("secret-id/{what}")), secret.clone()).await;
        assert_eq!(nothing, Ok(ResponseBody::NoContent), "as for one that is not there");
    }
    for (role, good) in [("two", false), ("one", true)] {
        let login = json!({ "role_id": role, "secret_id": made["secret_id"] });
        assert_eq!(root.write("auth/approle/login", login).await.is_ok(), good, "{role}");
    }
}

#[tokio::test]
async fn policies_cannot_limit_listings() {
    let node = leader();
    let bounded = r#"path "secret/*" { capabilities = ["list"] pagination_limit = 1 }"#;
    let refused = root(&node).write("sys/policies/acl/bounded", json!({ "policy": bounded })).await;
    assert!(matches!(refused, Err(ApiError::Invalid(_))), "{refused:?}");
}

#[tokio::test]
async fn revoked_tokens_stay_revoked() {
    let (leader, standby) = cluster();
    let root = root(&leader);
    root.write("sys/auth/approle", json!({ "type": "approle" })).await.unwrap();
    root.write("auth/approle/role/app", json!({ "role_id": "app" })).await.unwrap();
    let secret = data(root.write("auth/approle/role/app/secret-id", json!({})).await)["secret_id"].clone();
    let login = async || {
        let body = json!({ "role_id": "app", "secret_id": secret });
        let made = auth(root.write("auth/approle/login", body).await);
        let token = made["client_token"].as_str().unwrap().to_owned();
        (Client { node: &leader, token }, made["accessor"].clone())
    };
    // Revoked while its auth method is disabled, which is restored later.
    let (by_token, by_accessor, kept) = (login().await, login().await, login().await);
    root.call(Operation::Delete, "sys/auth/approle", json!({})).await.unwrap();
    root.write("auth/token/revoke", json!({ "token": by_token.0.token })).await.unwrap();
    root.write("auth/token/revoke-accessor", json!({ "accessor": by_accessor.1 })).await.unwrap();
    root.write("sys/removed-mounts/restore", json!({ "mount": "auth/approle" })).await.unwrap();
    for node in [&leader, &standby] {
        assert_eq!(by_token.0.at(node).me().await, Err(ApiError::InvalidToken));
        assert_eq!(by_accessor.0.at(node).me().await, Err(ApiError::InvalidToken));
        assert!(kept.0.at(node).me().await.is_ok());
    }
    // A batch token is not stored, so the cleanup of a revoked prefix does not find it.
    let batch = make(&root, json!({ "type": "batch", "policies": "default", "ttl": "1h" })).await;
    assert!(batch.me().await.is_ok());
    root.write("sys/leases/revoke-prefix/auth/token/create", json!({})).await.unwrap();
    assert_eq!(batch.me().await, Err(ApiError::InvalidToken));
    sweep(&leader).await;
    assert_eq!(batch.at(&standby).me().await, Err(ApiError::InvalidToken));
    // A new token with the custom id of a revoked one is not the parent of its children.
    let chosen = json!({ "id": "chosen", "policies": "root" });
    let child = make(&make(&root, chosen.clone()).await, json!({})).await;
    root.write("auth/token/revoke", json!({ "token": "chosen" })).await.unwrap();
    let early = root.write("auth/token/create", chosen.clone()).await;
    assert!(matches!(early, Err(ApiError::Busy(_))), "{early:?}");
    sweep(&leader).await;
    let again = make(&root, chosen).await;
    leader.replica.shared.advance(Duration::from_secs(1));
    sweep(&leader).await;
    assert_eq!(child.me().await, Err(ApiError::InvalidToken));
    assert!(again.me().await.is_ok());
}
