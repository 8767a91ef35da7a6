use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::password;
use crate::{
    core::test_replica::{TestNode, cluster, leader, logical, request},
    logical::{ApiError, Operation},
    secret::SecretString,
};

async fn login(node: &TestNode, name: &str, password: &str) -> Result<Value, ApiError> {
    login_from("10.0.0.1:5", node, name, password).await
}

async fn login_from(address: &str, node: &TestNode, name: &str, password: &str) -> Result<Value, ApiError> {
    let body = json!({ "password": password }).to_string();
    let name = name.replace(' ', "%20");
    let mut sent = request(Operation::Update, &format!("auth/userpass/login/{name}"), &body);
    sent.token = None;
    sent.client_address = address.to_owned();
    let auth = logical(node.core.handle(sent).await.result?).auth.expect("a token");
    Ok(serde_json::to_value(auth).unwrap())
}

async fn enable(node: &TestNode) {
    node.write("sys/auth/userpass", r#"{"type":"userpass"}"#).await.unwrap();
    node.write("auth/userpass/users/Ana", r#"{"password":"right","token_policies":"dev","token_ttl":"1h"}"#)
        .await
        .unwrap();
}

const WRONG: &str = "invalid username or password";

#[tokio::test]
async fn user_logs_in_with_username_and_password() {
    let (leader, standby) = cluster();
    enable(&leader).await;
    for (node, name) in [(&leader, "ana"), (&standby, "ANA"), (&standby, " Ana ")] {
        let auth = login(node, name, "right").await.unwrap();
        assert_eq!(auth["policies"], json!(["default", "dev"]));
        assert_eq!((&auth["metadata"]["username"], &auth["lease_duration"]), (&json!("ana"), &json!(3600)));
    }
    assert_eq!(login(&leader, "ana", "wrong").await, Err(ApiError::invalid(WRONG)));
    assert_eq!(login(&leader, "bob", "right").await, Err(ApiError::invalid(WRONG)));
    let shown = leader.data("auth/userpass/users/ana").await.to_string();
    assert!(!shown.contains("hash") && !shown.contains("argon2"), "{shown}");
    leader.write("auth/userpass/users/ana/password", r#"{"password":"new"}"#).await.unwrap();
    assert!(login(&leader, "ana", "right").await.is_err());
    assert!(login(&leader, "ana", "new").await.is_ok());
    leader.write("auth/userpass/users/ana/policies", r#"{"token_policies":"ops"}"#).await.unwrap();
    assert_eq!(login(&leader, "ana", "new").await.unwrap()["policies"], json!(["default", "ops"]));
    let none = leader.write("auth/userpass/users/eve", "{}").await;
    assert_eq!(none, Err(ApiError::invalid("missing password")));
    leader.call(Operation::Delete, "auth/userpass/users/ana", "{}").await.unwrap();
    assert_eq!(login(&leader, "ana", "new").await, Err(ApiError::invalid(WRONG)));
}

#[tokio::test]
async fn all_notations_of_a_name_share_one_lockout() {
    let (leader, standby) = cluster();
    enable(&leader).await;
    for name in ["ana", "ANA", " ana", "Ana ", "aNA"] {
        assert_eq!(login(&leader, name, "wrong").await, Err(ApiError::invalid(WRONG)), "{name:?}");
    }
    // Even the right password is refused, on both nodes, and by another leader.
    for node in [&leader, &standby] {
        assert_eq!(login(node, "ana", "right").await, Err(ApiError::invalid(WRONG)));
    }
    standby.replica.lead(true);
    assert_eq!(login(&standby, "ana", "right").await, Err(ApiError::invalid(WRONG)));
    standby.replica.lead(false);
    let locked = leader.data("sys/locked-users").await;
    let mount = &locked["by_namespace"][0]["mount_accessors"][0];
    assert_eq!((&locked["total"], &mount["alias_identifiers"]), (&json!(1), &json!(["ana"])));
    leader.replica.shared.advance(Duration::from_secs(15 * 60));
    assert!(login(&leader, "ana", "right").await.is_ok());
    for _ in 0..5 {
        assert!(login(&leader, "ana", "wrong").await.is_err());
    }
    let accessor = leader.data("sys/auth/userpass").await["accessor"].as_str().unwrap().to_owned();
    leader.write(&format!("sys/locked-users/{accessor}/unlock/%20ANA"), "{}").await.unwrap();
    assert!(login(&leader, "ana", "right").await.is_ok());
}

#[tokio::test]
async fn lockout_can_be_configured_per_mount() {
    let node = leader();
    enable(&node).await;
    let tune = async |config: Value| {
        let body = json!({ "user_lockout_config": config }).to_string();
        node.write("sys/auth/userpass/tune", &body).await
    };
    let fail = async |times: usize| {
        for _ in 0..times {
            assert_eq!(login(&node, "ana", "wrong").await, Err(ApiError::invalid(WRONG)));
        }
    };
    tune(json!({ "lockout_threshold": "2", "lockout_duration": "1m" })).await.unwrap();
    let shown = node.data("sys/auth/userpass/tune").await;
    let shown = (&shown["user_lockout_threshold"], &shown["user_lockout_duration"]);
    assert_eq!(shown, (&json!(2), &json!(60)));
    fail(2).await;
    assert_eq!(login(&node, "ana", "right").await, Err(ApiError::invalid(WRONG)));
    // After a lockout the count starts at 0, although failed logins count for longer.
    node.replica.shared.advance(Duration::from_secs(60));
    fail(1).await;
    assert!(login(&node, "ana", "right").await.is_ok());
    fail(2).await;
    tune(json!({ "lockout_disable": true })).await.unwrap();
    fail(5).await;
    assert!(login(&node, "ana", "right").await.is_ok());
    assert!(tune(json!({ "lockout_threshold": -1 })).await.is_err());
    let body = r#"{"type":"cert","config":{"user_lockout_config":{"lockout_disable":true}}}"#;
    assert!(node.write("sys/auth/cert", body).await.is_err(), "it has no lockout");
}

#[tokio::test]
async fn renewal_uses_current_settings_of_the_user() {
    let node = leader();
    enable(&node).await;
    let auth = login(&node, "ana", "right").await.unwrap();
    let renew = async || {
        let mut sent = request(Operation::Update, "auth/token/renew-self", "{}");
        sent.token = Some(SecretString::new(auth["client_token"].as_str().unwrap().to_owned()));
        Ok::<_, ApiError>(logical(node.core.handle(sent).await.result?).auth.expect("a token"))
    };
    node.write("auth/userpass/users/ana", r#"{"token_ttl":"5m"}"#).await.unwrap();
    assert_eq!(renew().await.unwrap().lease_duration, 300);
    node.write("auth/userpass/users/ana", r#"{"token_policies":"default"}"#).await.unwrap();
    assert_eq!(renew().await.err(), Some(ApiError::invalid("policies have changed, not renewing")));
    node.write("auth/userpass/users/ana", r#"{"token_policies":"Dev,default"}"#).await.unwrap();
    assert!(renew().await.is_ok());
    let shown = node.data("auth/userpass/users/ana").await;
    assert_eq!(shown["token_policies"], json!(["Dev", "default"]), "as it was written");
}

#[tokio::test]
async fn token_type_of_the_mount_overrides_that_of_the_user() {
    let node = leader();
    enable(&node).await;
    for (mounts, users, expected) in [
        ("service", "batch", "service"),
        ("batch", "service", "batch"),
        ("default-service", "batch", "batch"),
        ("default-batch", "default", "batch"),
    ] {
        let tune = json!({ "token_type": mounts }).to_string();
        node.write("sys/auth/userpass/tune", &tune).await.unwrap();
        let user = json!({ "token_type": users }).to_string();
        node.write("auth/userpass/users/ana", &user).await.unwrap();
        let made = login(&node, "ana", "right").await.unwrap();
        assert_eq!(made["token_type"], expected, "{mounts} {users}");
    }
}

#[tokio::test]
async fn logins_do_not_reveal_which_users_exist() {
    let node = leader();
    enable(&node).await;
    // More failed logins than a lockout takes. They do not prolong it.
    for attempt in 0..8 {
        for name in ["nobody", "ana"] {
            assert_eq!(login(&node, name, "x").await, Err(ApiError::invalid(WRONG)), "{name} {attempt}");
        }
        node.replica.shared.advance(Duration::from_secs(60));
    }
    assert_eq!(login(&node, "ana", "right").await, Err(ApiError::invalid(WRONG)));
    // Each failed login is one write, which takes most of the time after the password check.
    let writes: Vec<usize> =
        node.replica.proposals.lock().iter().rev().take(17).map(|txn| txn.writes.len()).collect();
    assert_eq!(writes, [1; 17]);
    node.replica.shared.advance(Duration::from_secs(12 * 60));
    assert!(login(&node, "ana", "right").await.is_ok());
}

/// CPU time of this thread, without that of other tests.
fn cpu_time() -> Duration {
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(spent.tv_sec.unsigned_abs(), u32::try_from(spent.tv_nsec).unwrap())
}

#[test]
fn password_check_of_an_unknown_user_takes_as_long() {
    let hash = password::hash("right").unwrap();
    let mut least = [Duration::MAX; 2];
    for _ in 0..5 {
        for (least, hash) in least.iter_mut().zip([None, Some(hash.expose())]) {
            let start = cpu_time();
            assert!(!password::matches("wrong", hash).unwrap());
            *least = cpu_time().saturating_sub(start).min(*least);
        }
    }
    let [unknown, known] = least;
    assert!(
        unknown < 2 * known && known < 2 * unknown,
        "{unknown:?} for an unknown user, {known:?} for another"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_of_wrong_passwords_does_not_block_other_clients() {
    let node = Arc::new(leader());
    enable(&node).await;
    let flood: Vec<_> = (0..60)
        .map(|n| {
            let node = Arc::clone(&node);
            tokio::spawn(async move { login_from("10.0.0.9:1", &node, &format!("n{n}"), "x").await })
        })
        .collect();
    let writes = || node.replica.proposals.lock().len();
    let (before, deadline) = (writes(), Instant::now() + Duration::from_secs(60));
    while writes() == before {
        assert!(Instant::now() < deadline, "no password of the flood was checked");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    // The rest of the flood waits. A client with another address is next. A client with the same
    // address is served after the flood.
    assert!(login_from("10.0.0.1:1", &node, "ana", "right").await.is_ok());
    assert!(flood.iter().any(|task| !task.is_finished()), "the flood has not ended");
    assert!(login_from("10.0.0.9:1", &node, "ana", "right").await.is_ok());
    for task in flood {
        assert_eq!(task.await.unwrap(), Err(ApiError::invalid(WRONG)));
    }
}

#[test]
fn password_hash_must_have_the_own_parameters() {
    let hash = password::hash("x").unwrap();
    let own = hash.expose();
    assert!(password::is_hash(own), "{own}");
    assert!(own.starts_with("$argon2id$v=19$m=19456,t=2,p=1$"), "{own}");
    let costing = |cost: &str| format!("$argon2id$v=19${cost}$c2FsdHNhbHRzYWx0${}", "A".repeat(43));
    assert!(password::is_hash(&costing("m=19456,t=2,p=1")));
    for cost in ["m=9728,t=2,p=1", "m=38912,t=2,p=1", "m=19456,t=1,p=1", "m=19456,t=2,p=2"] {
        assert!(!password::is_hash(&costing(cost)), "{cost}");
    }
    for text in [
        "",
        "x",
        "$2b$12$abcdefghijklmnopqrstuv",
        "$argon2id$v=19$m=19456,t=2,p=1$c2FsdHNhbHQ",
        "$argon2id$v=19$m=4194304,t=2,p=1$c2FsdHNhbHRzYWx0$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA",
        "$argon2i$v=19$m=19456,t=2,p=1$c2FsdHNhbHRzYWx0$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA",
    ] {
        assert!(!password::is_hash(text), "{text}");
    }
}
