//! The log says why a login failed. The tests of each method that asks another server check it, too.

use std::time::Duration;

use keystead_chaos::wait;
use serde_json::json;

use super::identity::{client, enable_approle, post};
use crate::common::one_node;

#[tokio::test]
async fn log_names_the_failed_check_without_secrets() {
    let cluster = one_node().ready().await.unwrap();
    let root = client(&cluster, 0);
    enable_approle(&root, "approle").await;
    post(&root, "sys/auth/userpass", json!({ "type": "userpass" })).await;
    post(&root, "auth/userpass/users/ana", json!({ "password": "right" })).await;
    post(
        &root,
        "auth/userpass/users/far",
        json!({ "password": "right", "token_bound_cidrs": "192.0.2.0/24" }),
    )
    .await;
    for (path, body, check) in [
        ("userpass/login/canary", json!({ "password": "canary" }), "username"),
        ("userpass/login/ana", json!({ "password": "canary" }), "password"),
        ("userpass/login/far", json!({ "password": "right" }), "token_bound_cidrs"),
        ("approle/login", json!({ "role_id": "canary", "secret_id": "canary" }), "role_id"),
        ("approle/login", json!({ "role_id": "app", "secret_id": "canary" }), "secret_id"),
    ] {
        let response =
            root.clone().without_token().call("POST", &format!("auth/{path}"), Some(&body)).await.unwrap();
        assert_eq!(response.status, 400, "{path}");
        let is_logged = wait::until("the log line", Duration::from_secs(30), || async {
            let log = cluster.at(0).log();
            let mut lines = log.lines().filter(|line| line.contains("login failed"));
            if lines.any(|line| line.contains(&format!("\"{check}\""))) { Ok(()) } else { Err(log) }
        });
        is_logged.await.unwrap();
    }
    let guess = json!({ "role_id": "app", "secret_id": "canary" });
    let is_logged = wait::until("the lockout of the role", Duration::from_secs(30), || async {
        root.clone().without_token().call("POST", "auth/approle/login", Some(&guess)).await.unwrap();
        let log = cluster.at(0).log();
        if log.contains("\"lockout\"") { Ok(()) } else { Err(log) }
    });
    is_logged.await.unwrap();
    assert!(!cluster.at(0).log().contains("canary"));
}
