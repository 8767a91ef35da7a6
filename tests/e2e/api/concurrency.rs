//! A valid request never fails because other requests run at the same time.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use futures_util::future::join_all;
use keystead_chaos::{Client, Cluster};
use serde_json::{Value, json};

use crate::common::{ready_cluster, test_size};

const CLIENTS: usize = 32;
/// Passwords are checked one after the other, which takes long on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Every kind of write, in an order in which each is valid: method, path and body.
///
/// `@` stands for the name of the object. A write that begins with `once` creates or removes
/// something, so that all but one client are rightly refused if they name the same object.
const WRITES: &[&str] = &[
    r#"PUT sys/policies/acl/@ {"policy":"path \"@/*\" { capabilities = [\"read\"] }"}"#,
    r#"PUT sys/policies/password/@ {"policy":"length = 20\nrule \"charset\" { charset = \"abcdef\" }"}"#,
    r#"once POST sys/mounts/@ {"type":"kv"}"#,
    r#"POST sys/mounts/@/tune {"description":"tuned"}"#,
    r#"PUT @/secret {"a":"b"}"#,
    "DELETE @/secret",
    r#"once POST sys/remount {"from":"@","to":"moved-@"}"#,
    "DELETE sys/mounts/moved-@",
    r#"once POST sys/auth/@ {"type":"approle"}"#,
    r#"POST sys/auth/@/tune {"max_lease_ttl":"1h"}"#,
    "DELETE sys/auth/@",
    r#"PUT secret/data/@ {"data":{"a":"b"}}"#,
    r#"PATCH secret/data/@ {"data":{"c":"d"}}"#,
    r#"PUT secret/metadata/@ {"max_versions":3}"#,
    r#"PUT secret/delete/@ {"versions":[1]}"#,
    r#"PUT secret/undelete/@ {"versions":[1]}"#,
    r#"PUT secret/destroy/@ {"versions":[1]}"#,
    "DELETE secret/data/@",
    "DELETE secret/metadata/@",
    r#"PUT secret/config {"max_versions":5}"#,
    r#"POST transit/encrypt/first-@ {"plaintext":"YQ=="}"#,
    r#"once POST transit/keys/new-@ {"fail_if_exists":true}"#,
    r#"POST transit/keys/@ {"exportable":true,"allow_plaintext_backup":true}"#,
    "POST transit/keys/@/rotate",
    r#"POST transit/keys/@/config {"min_decryption_version":2,"min_encryption_version":2}"#,
    r#"POST transit/keys/@/trim {"min_available_version":2}"#,
    r#"POST transit/keys/@/metadata {"aliases":["alias-@"],"tags":{"a":"b"}}"#,
    r#"POST transit/keys/alias-@/config {"auto_rotate_period":"24h","deletion_allowed":true}"#,
    "GET transit/backup/@",
    "POST transit/keys/@/disable",
    "POST transit/keys/@/enable",
    "once DELETE transit/keys/@/scheduled",
    "once POST transit/keys/@/cancel-deletion",
    "once DELETE transit/keys/@",
    r#"POST transit/restore/@ {"force":true,"backup":"eyJwb2xpY3kiOnsidHlwZSI6OCwibGF0ZXN0X3ZlcnNpb24iOjEsImtleXMiOnsiMSI6eyJrZXkiOiJBQUFBQUFBQUFBQUFBQUFBQUFBQUFBPT0iLCJ0aW1lIjoiMjAyNi0wMS0wMVQwMDowMDowMFoifX19fQ=="}"#,
    r#"once POST transit/keys/public-@/import {"type":"ed25519","public_key":"-----BEGIN PUBLIC KEY-----\nMCowBQYDK2VwAyEAFMv+aKC4wm8xsCuuqH0kO/Ftu4tiPTBmhr80PXvWcWk=\n-----END PUBLIC KEY-----\n"}"#,
    r#"POST transit/config/keys {"disable_upsert":false}"#,
    r#"POST transit/cache-config {"size":500}"#,
    r#"PUT cubbyhole/@ {"a":"b"}"#,
    r#"PUT auth/token/roles/@ {"allowed_policies":"@"}"#,
    "POST auth/token/create/@",
    r#"once POST auth/token/create {"id":"token-@","policies":"default","ttl":"1h"}"#,
    r#"POST auth/token/renew {"token":"token-@"}"#,
    r#"POST auth/token/revoke {"token":"token-@"}"#,
    "PUT sys/leases/revoke-prefix/auth/token/create/@",
    "DELETE auth/token/roles/@",
    r#"PUT auth/approle/role/@ {"role_id":"role-@","secret_id_num_uses":1000}"#,
    "POST auth/approle/role/@/secret-id",
    r#"once POST auth/approle/role/@/custom-secret-id {"secret_id":"secret-@"}"#,
    r#"POST auth/approle/login {"role_id":"role-@","secret_id":"secret-@"}"#,
    "DELETE auth/approle/role/@",
    r#"PUT auth/userpass/users/@ {"password":"p"}"#,
    r#"PUT auth/userpass/users/@/policies {"token_policies":"@"}"#,
    r#"POST auth/userpass/login/@ {"password":"p"}"#,
    "DELETE auth/userpass/users/@",
    r#"PUT identity/entity/name/@ {"policies":"@"}"#,
    r#"PUT identity/group/name/@ {"policies":"@","member_entity_ids":[],"member_group_ids":[]}"#,
    r#"PUT identity/mfa/method/totp {"method_name":"@","issuer":"@"}"#,
    r#"PUT identity/import/entity {"id":"0a1b2c3d-0000-4000-8000-000000000001","name":"imported"}"#,
    r#"PUT identity/import/group {"id":"0a1b2c3d-0000-4000-8000-000000000002","name":"imported"}"#,
    "DELETE identity/group/name/@",
    "DELETE identity/entity/name/@",
    r#"PUT identity/oidc/config {"issuer":"https://@.example"}"#,
    r#"PUT identity/oidc/key/@ {"algorithm":"ES256"}"#,
    r#"PUT identity/oidc/role/@ {"key":"default"}"#,
    r#"PUT identity/oidc/key/@/rotate {"verification_ttl":0}"#,
    "DELETE identity/oidc/role/@",
    "DELETE identity/oidc/key/@",
    r#"PUT sys/quotas/rate-limit/@ {"path":"secret/limited/@","rate":100000}"#,
    "DELETE sys/quotas/rate-limit/@",
    r#"PUT sys/quotas/lease-count/all {"max_leases":100000}"#,
    r#"PUT sys/config/cors {"allowed_origins":"https://@.example"}"#,
    r#"PUT sys/config/auditing/request-headers/X-@ {"hmac":true}"#,
    r#"PUT sys/rotate/config {"interval":"48h"}"#,
    "PUT sys/rotate",
    r#"PUT sys/storage/raft/autopilot/configuration {"max_trailing_logs":2000}"#,
    "DELETE sys/policies/password/@",
    "DELETE sys/policies/acl/@",
];

/// Sends a line of [`WRITES`]. Returns the status, and the text of the response.
async fn send(client: &Client, line: &str) -> (u16, String) {
    let mut words = line.splitn(3, ' ');
    let (method, path) = (words.next().unwrap(), words.next().unwrap());
    let body = words.next().unwrap_or_default().to_owned();
    let content_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let target = format!("/v1/{path}");
    let response =
        client.send(method, &target, body.into(), &[("content-type", content_type)]).await.unwrap();
    (response.status, response.text())
}

/// Sends a request that must succeed, and returns the response.
async fn succeed(client: &Client, line: &str) -> Value {
    let (status, text) = send(client, line).await;
    assert!(status < 300, "{line}: {status} {text}");
    serde_json::from_str(&text).unwrap_or_default()
}

/// Clients of all nodes, with the root token.
fn clients(cluster: &Cluster) -> Vec<Client> {
    (0..CLIENTS).map(|n| cluster.at(n % 3).client().with_timeout(TIMEOUT)).collect()
}

/// Creates a token with the policy `app`, and these further fields.
async fn token(cluster: &Cluster, mut fields: Value) -> String {
    let root = cluster.at(0).client();
    let policy = r#"path "secret/*" { capabilities = ["create", "update", "read", "list"] }"#;
    succeed(&root, &format!("PUT sys/policies/acl/app {}", json!({ "policy": policy }))).await;
    fields["policies"] = "app".into();
    let created = succeed(&root, &format!("POST auth/token/create {fields}")).await;
    created["auth"]["client_token"].as_str().unwrap().to_owned()
}

/// Runs `work` while each client repeats its requests, which must succeed. `#` is a counter.
async fn beside(traffic: &[(Client, &[&str])], work: impl Future<Output = ()>) {
    let done = &AtomicBool::new(false);
    let repeated = traffic.iter().enumerate().map(|(at, (client, lines))| async move {
        for round in (0..).take_while(|_| !done.load(Ordering::Relaxed)) {
            for line in *lines {
                succeed(client, &line.replace('#', &format!("{at}-{round}"))).await;
            }
        }
    });
    tokio::join!(join_all(repeated), async {
        work.await;
        done.store(true, Ordering::Relaxed);
    });
}

/// Sends each write from all clients at once, beside the traffic of an application.
async fn send_all_writes(name: impl Fn(usize) -> String) {
    let cluster = ready_cluster().await;
    let clients = &clients(&cluster)[..test_size(12, CLIENTS, CLIENTS)];
    for method in ["approle", "userpass"] {
        succeed(&clients[0], &format!(r#"POST sys/auth/{method} {{"type":"{method}"}}"#)).await;
    }
    succeed(&clients[0], r#"POST sys/mounts/transit {"type":"transit"}"#).await;
    let app = token(&cluster, json!({})).await;
    let lines: &[&str] = &[r#"PUT secret/data/app/# {"data":{"a":"b"}}"#, "GET secret/data/app/#"];
    let traffic = [0, 1].map(|at| (cluster.at(at).client().with_token(&app), lines));
    let same_object = name(0) == name(1);
    beside(&traffic, async {
        for write in WRITES {
            let line = write.trim_start_matches("once ");
            let lines: Vec<_> = (0..clients.len()).map(|n| line.replace('@', &name(n))).collect();
            let results = join_all(clients.iter().zip(&lines).map(|(client, line)| send(client, line))).await;
            let failed: Vec<_> = results.iter().filter(|(status, _)| *status >= 300).collect();
            let refusals = if same_object && write.starts_with("once ") { clients.len() - 1 } else { 0 };
            assert_eq!(failed.len(), refusals, "{line}: {:?}", failed.first());
            assert!(failed.iter().all(|(_, text)| !text.contains("try again")), "{line}: {failed:?}");
        }
    })
    .await;
}

#[tokio::test]
async fn writes_to_one_object_all_succeed() {
    Box::pin(send_all_writes(|_| "one".to_owned())).await;
}

#[tokio::test]
async fn writes_to_different_objects_all_succeed() {
    Box::pin(send_all_writes(|n| format!("object{n}"))).await;
}

#[tokio::test]
async fn a_shared_token_is_renewed_and_counts_each_use() {
    const ROUNDS: usize = 8;
    let cluster = ready_cluster().await;
    let shared = token(&cluster, json!({ "ttl": "1h", "num_uses": 1000 })).await;
    join_all(clients(&cluster).into_iter().map(|client| client.with_token(&shared)).map(
        |client| async move {
            for _ in 0..ROUNDS {
                succeed(&client, "POST auth/token/renew-self").await;
            }
        },
    ))
    .await;
    let lookup = format!("POST auth/token/lookup {}", json!({ "token": shared }));
    assert_eq!(succeed(&cluster.at(0).client(), &lookup).await["data"]["num_uses"], 1000 - CLIENTS * ROUNDS);
}

#[tokio::test]
async fn a_folder_is_listed_while_it_keeps_changing() {
    let cluster = ready_cluster().await;
    let clients = clients(&cluster);
    let fill = clients.iter().enumerate().map(|(at, client)| async move {
        for n in 0..50 {
            succeed(client, &format!(r#"PUT secret/data/busy/first-{at}-{n} {{"data":{{}}}}"#)).await;
        }
    });
    join_all(fill).await;
    let lines: &[&str] = &[r#"PUT secret/data/busy/# {"data":{}}"#];
    let traffic: Vec<_> = clients.iter().take(4).map(|client| (client.clone(), lines)).collect();
    beside(&traffic, async {
        for client in &clients[..6] {
            let listed = succeed(client, "LIST secret/metadata/busy").await;
            assert!(listed["data"]["keys"].as_array().unwrap().len() >= CLIENTS * 50);
        }
    })
    .await;
}

#[tokio::test]
async fn a_user_logs_in_while_the_account_keeps_changing() {
    let cluster = ready_cluster().await;
    let clients = clients(&cluster);
    succeed(&clients[0], r#"POST sys/auth/userpass {"type":"userpass"}"#).await;
    succeed(&clients[0], r#"PUT auth/userpass/users/ann {"password":"p"}"#).await;
    let lines: &[&str] = &[r#"PUT auth/userpass/users/ann/policies {"token_policies":"p#"}"#];
    let traffic: Vec<_> = clients.iter().take(4).map(|client| (client.clone(), lines)).collect();
    let login = r#"POST auth/userpass/login/ann {"password":"p"}"#;
    beside(&traffic, async {
        drop(join_all(clients[..8].iter().map(|client| succeed(client, login))).await)
    })
    .await;
}
