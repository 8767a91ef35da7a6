//! Each kind of login, renewal, and a new login when a token ends.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use keystead_chaos::{Cluster, wait};
use keystead_client::{Client, Config, Error, Request, environment::Environment};
use serde_json::{Value, json};

use super::{TASKS, TIMEOUT, connect_with_token, post, variables};
use crate::common::ready_cluster;

/// A cluster with the secret `a`, and the policy `app`, which may read it.
async fn cluster_with_policy() -> Cluster {
    let cluster = ready_cluster().await;
    let policy = r#"path "secret/data/a" { capabilities = ["read"] }"#;
    post(&cluster, "sys/policies/acl/app", json!({ "policy": policy })).await;
    cluster.at(0).put("a", &json!({ "k": "v" })).await.unwrap();
    cluster
}

/// Creates an AppRole at `auth/apps`, and returns the variables for a login with it.
async fn approle(cluster: &Cluster, role: Value) -> Environment {
    post(cluster, "sys/auth/apps", json!({ "type": "approle" })).await;
    post(cluster, "auth/apps/role/app", role).await;
    post(cluster, "auth/apps/role/app/role-id", json!({ "role_id": "app-id" })).await;
    let created = post(cluster, "auth/apps/role/app/secret-id", json!({})).await;
    variables(cluster, &[1, 2, 0])
        .with("VAULT_LOGIN_MOUNT", "apps")
        .with("VAULT_ROLE_ID", "app-id")
        .with("VAULT_SECRET_ID", created["data"]["secret_id"].as_str().unwrap())
}

async fn log_in(variables: &Environment) -> Result<Client, Error> {
    Client::connect(Config::from_variables(variables)?).await
}

async fn read(client: &Client) -> Result<Value, Error> {
    Ok(client.kv("secret").read("a").await?.unwrap().data)
}

async fn own_token(client: &Client) -> Value {
    client.send(Request::get("auth/token/lookup-self")).await.unwrap().data().unwrap()
}

async fn accessors(cluster: &Cluster) -> BTreeSet<String> {
    let listed = cluster.at(0).call("LIST", "auth/token/accessors", None).await.unwrap();
    serde_json::from_value(listed.data()["keys"].take()).unwrap()
}

/// Waits until a token has been renewed at least `after_s` seconds after its creation.
async fn wait_for_renewal(cluster: &Cluster, token: &Value, after_s: u64) {
    let (path, fields) = ("auth/token/lookup-accessor", json!({ "accessor": token["accessor"] }));
    let renewed = wait::until("a renewal", TIMEOUT, || async {
        let now = post(cluster, path, fields.clone()).await["data"].take();
        let due = now["creation_time"].as_u64().unwrap() + after_s;
        if now["last_renewal_time"].as_u64() >= Some(due) { Ok(()) } else { Err(now) }
    });
    renewed.await.unwrap();
}

#[tokio::test]
async fn idle_client_renews_its_token() {
    let cluster = cluster_with_policy().await;
    let client = connect_with_token(&cluster, json!({ "policies": ["app"], "ttl": "4s" })).await;
    let token = own_token(&client).await;
    wait_for_renewal(&cluster, &token, 5).await;
    assert_eq!(read(&client).await, Ok(json!({ "k": "v" })));
    let denied = Error::PermissionDenied("secret/data/b: permission denied".to_owned());
    assert_eq!(client.kv("secret").delete("b").await, Err(denied));

    post(&cluster, "auth/token/revoke-accessor", json!({ "accessor": token["accessor"] })).await;
    assert_eq!(read(&client).await, Err(Error::InvalidToken));
    let unknown = variables(&cluster, &[0]).with("VAULT_TOKEN", "hvs.unknown");
    assert_eq!(log_in(&unknown).await.err(), Some(Error::InvalidToken));
}

#[tokio::test]
async fn approle_logs_in_again_before_the_maximum_lifetime() {
    let cluster = cluster_with_policy().await;
    let role = json!({ "token_policies": "app", "token_ttl": "4s", "token_max_ttl": "7s" });
    let client = log_in(&approle(&cluster, role).await).await.unwrap();
    let (first, before) = (own_token(&client).await, accessors(&cluster).await);
    wait_for_renewal(&cluster, &first, 1).await;
    // The client is idle, so no refused request causes this login.
    let with_second = wait::until("a second token", TIMEOUT, || async {
        let now = accessors(&cluster).await;
        if now.is_subset(&before) { Err("no new token") } else { Ok(now) }
    });
    assert!(with_second.await.unwrap().is_superset(&before), "the first token is still valid");
    assert_eq!(read(&client).await, Ok(json!({ "k": "v" })));
}

#[tokio::test]
async fn tasks_share_one_login_after_a_revocation() {
    let cluster = cluster_with_policy().await;
    let variables = approle(&cluster, json!({ "token_policies": "app", "secret_id_num_uses": 2 })).await;
    let client = log_in(&variables).await.unwrap();
    let revoke = async || {
        let accessor = own_token(&client).await["accessor"].take();
        post(&cluster, "auth/token/revoke-accessor", json!({ "accessor": accessor })).await;
    };
    revoke().await;
    // The secret id permits only one more login.
    let tasks =
        (0..TASKS).map(|_| client.clone()).map(|client| tokio::spawn(async move { read(&client).await }));
    for outcome in join_all(tasks).await {
        assert_eq!(outcome.unwrap(), Ok(json!({ "k": "v" })));
    }
    revoke().await;
    assert!(matches!(read(&client).await, Err(Error::LoginFailed(_))));
    assert!(matches!(log_in(&variables).await, Err(Error::LoginFailed(_))));
}

#[tokio::test]
async fn certificate_logs_in_and_renews() {
    let cluster = cluster_with_policy().await;
    post(&cluster, "sys/auth/cert", json!({ "type": "cert" })).await;
    let role = json!({ "certificate": cluster.pki().ca_pem(), "token_policies": "app", "token_ttl": "4s" });
    post(&cluster, "auth/cert/certs/web", role).await;
    let files = cluster.pki().issue("app").unwrap();
    let variables = variables(&cluster, &[1, 2, 0])
        .with("VAULT_CLIENT_CERT", files.cert)
        .with("VAULT_CLIENT_KEY", files.key);
    let client = log_in(&variables).await.unwrap();
    wait_for_renewal(&cluster, &own_token(&client).await, 1).await;
    assert_eq!(read(&client).await, Ok(json!({ "k": "v" })));

    log_in(&variables.clone().with("VAULT_CERT_ROLE", "web")).await.unwrap();
    assert!(matches!(log_in(&variables.with("VAULT_CERT_ROLE", "other")).await, Err(Error::LoginFailed(_))));
}
