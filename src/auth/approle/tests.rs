//! Tests of AppRole on a leader and a standby.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{
    core::test_replica::{TestNode, cluster, leader, logical, request},
    logical::{ApiError, Operation, ResponseBody},
    secret::SecretString,
};

async fn enable(node: &TestNode) {
    node.write("sys/auth/approle", r#"{"type":"approle"}"#).await.unwrap();
}

async fn role(node: &TestNode, body: Value) -> String {
    node.write("auth/approle/role/KES", &body.to_string()).await.unwrap();
    node.data("auth/approle/role/kes/role-id").await["role_id"].as_str().unwrap().to_owned()
}

async fn secret(node: &TestNode, body: Value) -> Value {
    let made = node.write("auth/approle/role/kes/secret-id", &body.to_string()).await.unwrap();
    logical(made).data.unwrap().into()
}

/// Logs in from an address, without a token.
async fn login_from(
    node: &TestNode,
    address: &str,
    role_id: &str,
    secret_id: &str,
) -> Result<Value, ApiError> {
    let body = json!({ "role_id": role_id, "secret_id": secret_id });
    let mut sent = request(Operation::Update, "auth/approle/login", &body.to_string());
    sent.token = None;
    sent.client_address = address.to_owned();
    let auth = logical(node.core.handle(sent).await.result?).auth.expect("a token");
    Ok(serde_json::to_value(auth).unwrap())
}

async fn login(node: &TestNode, role_id: &str, secret_id: &str) -> Result<Value, ApiError> {
    login_from(node, "10.0.0.1:5", role_id, secret_id).await
}

async fn me(node: &TestNode, auth: &Value) -> Result<ResponseBody, ApiError> {
    let mut sent = request(Operation::Read, "auth/token/lookup-self", "{}");
    sent.token = Some(SecretString::new(auth["client_token"].as_str().unwrap().to_owned()));
    node.core.handle(sent).await.result
}

#[tokio::test]
async fn machine_logs_in_with_role_id_and_secret_id() {
    let (leader, standby) = cluster();
    enable(&leader).await;
    let role_id =
        role(&leader, json!({ "token_policies": "minio-key-policy", "period": "5m", "token_num_uses": 0 }))
            .await;
    leader.write("auth/approle/role/kes", r#"{"policies":"Other"}"#).await.unwrap();
    let shown = leader.data("auth/approle/role/kes").await;
    assert_eq!((&shown["token_policies"], &shown["policies"]), (&json!(["Other"]), &json!(["Other"])));
    assert_eq!((&shown["token_period"], &shown["period"]), (&json!(300), &json!(300)));
    assert_eq!(shown["secret_id_bound_cidrs"], Value::Null);
    let made = secret(&leader, json!({ "metadata": "{\"tag\":\"x\"}" })).await;
    let secret_id = made["secret_id"].as_str().unwrap();
    for node in [&leader, &standby] {
        let auth = login(node, &role_id, secret_id).await.unwrap();
        assert_eq!(auth["policies"], json!(["default", "other"]));
        assert_eq!(auth["metadata"], json!({ "role_name": "kes", "tag": "x" }));
        assert_eq!((&auth["lease_duration"], &auth["orphan"]), (&json!(300), &json!(true)));
        assert!(me(&standby, &auth).await.is_ok());
    }
    let invalid = Err(ApiError::invalid("invalid role or secret ID"));
    assert_eq!(login(&leader, &role_id, "wrong").await, invalid);
    assert_eq!(login(&leader, "wrong", secret_id).await, invalid);
    assert_eq!(login(&leader, "", secret_id).await, Err(ApiError::invalid("missing role_id")));
    assert_eq!(login(&leader, &role_id, "").await, Err(ApiError::invalid("missing secret_id")));
}

#[tokio::test]
async fn tokens_of_a_disabled_method_are_invalid_until_it_is_restored() {
    let (leader, standby) = cluster();
    enable(&leader).await;
    let role_id = role(&leader, json!({})).await;
    let made = secret(&leader, json!({})).await;
    let auth = login(&leader, &role_id, made["secret_id"].as_str().unwrap()).await.unwrap();
    standby.call(Operation::Delete, "sys/auth/approle", "{}").await.unwrap();
    for node in [&leader, &standby] {
        assert_eq!(me(node, &auth).await, Err(ApiError::InvalidToken));
    }
    // Without a token, a path that is not mounted is forbidden.
    assert_eq!(login(&leader, &role_id, "x").await, Err(ApiError::unauthenticated()));
    let removed = leader.data("sys/removed-mounts").await;
    let entry = removed.as_object().unwrap().values().next().unwrap();
    assert_eq!(entry["path"], "auth/approle/");
    leader.write("sys/removed-mounts/restore", r#"{"mount":"auth/approle"}"#).await.unwrap();
    for node in [&leader, &standby] {
        assert!(me(node, &auth).await.is_ok());
    }
}

#[tokio::test]
async fn moved_method_revokes_its_tokens_and_accepts_new_logins() {
    let (leader, standby) = cluster();
    enable(&leader).await;
    let role_id = role(&leader, json!({})).await;
    let made = secret(&leader, json!({})).await;
    let secret_id = made["secret_id"].as_str().unwrap();
    let before = login(&leader, &role_id, secret_id).await.unwrap();
    leader.write("sys/remount", r#"{"from":"auth/approle","to":"auth/machines"}"#).await.unwrap();
    for node in [&leader, &standby] {
        assert_eq!(me(node, &before).await, Err(ApiError::InvalidToken));
    }
    assert_eq!(login(&leader, &role_id, secret_id).await, Err(ApiError::unauthenticated()));
    let body = json!({ "role_id": role_id, "secret_id": secret_id }).to_string();
    let after = logical(standby.write("auth/machines/login", &body).await.unwrap()).auth;
    let after = serde_json::to_value(after).unwrap();
    assert!(me(&leader, &after).await.is_ok());

    // Another method is mounted at the same path and then moved away. Restoring the first one
    // restores its tokens only.
    leader.write("sys/remount", r#"{"from":"auth/machines","to":"auth/approle"}"#).await.unwrap();
    assert_eq!(me(&leader, &after).await, Err(ApiError::InvalidToken));
    let kept = login(&leader, &role_id, secret_id).await.unwrap();
    leader.call(Operation::Delete, "sys/auth/approle", "{}").await.unwrap();
    enable(&leader).await;
    leader.write("sys/remount", r#"{"from":"auth/approle","to":"auth/aside"}"#).await.unwrap();
    leader.write("sys/removed-mounts/restore", r#"{"mount":"auth/approle"}"#).await.unwrap();
    assert!(me(&standby, &kept).await.is_ok());
    assert_eq!(me(&standby, &before).await, Err(ApiError::InvalidToken));
}

#[tokio::test]
async fn secret_id_is_limited_in_uses_and_time() {
    let (leader, standby) = cluster();
    enable(&leader).await;
    let role_id = role(&leader, json!({ "secret_id_num_uses": 3, "secret_id_ttl": "2m" })).await;
    let made = secret(&leader, json!({ "num_uses": 2 })).await;
    let secret_id = made["secret_id"].as_str().unwrap().to_owned();
    assert_eq!((&made["secret_id_num_uses"], &made["secret_id_ttl"]), (&json!(2), &json!(120)));
    // A failed login does not count as a use.
    assert!(login_from(&leader, "x", "none", &secret_id).await.is_err());
    login(&standby, &role_id, &secret_id).await.unwrap();
    let body = json!({ "secret_id": secret_id }).to_string();
    let looked = leader.write("auth/approle/role/kes/secret-id/lookup", &body).await.unwrap();
    assert_eq!(logical(looked).data.unwrap()["secret_id_num_uses"], 1);
    login(&leader, &role_id, &secret_id).await.unwrap();
    assert!(login(&leader, &role_id, &secret_id).await.is_err());
    assert_eq!(leader.list("auth/approle/role/kes/secret-id").await, Err(ApiError::NotFound));
    let made = secret(&leader, json!({})).await;
    leader.replica.shared.advance(Duration::from_secs(121));
    assert!(login(&leader, &role_id, made["secret_id"].as_str().unwrap()).await.is_err());
    leader.replica.shared.advance(Duration::from_secs(60));
    while leader.core.background_step().await.unwrap() == crate::core::Progress::More {}
    assert_eq!(leader.list("auth/approle/role/kes/secret-id").await, Err(ApiError::NotFound));
    for (body, text) in [
        (json!({ "num_uses": 4 }), "num_uses cannot be higher than the role's secret_id_num_uses"),
        (json!({ "num_uses": 0 }), "num_uses cannot be higher than the role's secret_id_num_uses"),
        (json!({ "ttl": "3m" }), "ttl cannot be longer than the role's secret_id_ttl"),
        (
            json!({ "metadata": "[1]" }),
            "failed to parse metadata: expected a JSON object of strings, or key=value pairs separated by commas",
        ),
    ] {
        let refused = leader.write("auth/approle/role/kes/secret-id", &body.to_string()).await;
        assert_eq!(refused, Err(ApiError::invalid(text)), "{body}");
    }
}

#[tokio::test]
async fn deleting_a_role_deletes_its_secret_ids() {
    let node = leader();
    enable(&node).await;
    let role_id = role(&node, json!({ "role_id": "my-role" })).await;
    assert_eq!(role_id, "my-role");
    let made = secret(&node, json!({})).await;
    let secret_id = made["secret_id"].as_str().unwrap();
    let auth = login(&node, &role_id, secret_id).await.unwrap();
    assert!(node.write("auth/approle/role/second", r#"{"role_id":"my-role"}"#).await.is_err());
    node.call(Operation::Delete, "auth/approle/role/kes", "{}").await.unwrap();
    assert!(login(&node, &role_id, secret_id).await.is_err());
    role(&node, json!({ "role_id": "my-role" })).await;
    assert!(login(&node, &role_id, secret_id).await.is_err(), "it belongs to the deleted role");
    // The token is still valid. It can be renewed because a role with the same name exists.
    let mut renew = request(Operation::Update, "auth/token/renew-self", "{}");
    renew.token = Some(SecretString::new(auth["client_token"].as_str().unwrap().to_owned()));
    assert!(node.core.handle(renew).await.result.is_ok());
    while node.core.background_step().await.unwrap() == crate::core::Progress::More {}
    assert_eq!(node.list("auth/approle/role").await.unwrap(), ["kes"]);
}

#[tokio::test]
async fn client_address_is_checked_by_role_and_secret_id() {
    let node = leader();
    enable(&node).await;
    let role_id =
        role(&node, json!({ "secret_id_bound_cidrs": "10.0.0.0/8", "token_bound_cidrs": "10.0.0.0/8" }))
            .await;
    let made = secret(&node, json!({ "cidr_list": "10.1.0.0/16" })).await;
    let secret_id = made["secret_id"].as_str().unwrap();
    assert!(login_from(&node, "10.1.2.3:1", &role_id, secret_id).await.is_ok());
    assert_eq!(
        login_from(&node, "10.2.2.3:1", &role_id, secret_id).await,
        Err(ApiError::invalid(
            "source address \"10.2.2.3\" unauthorized through CIDR restrictions on the secret ID"
        ))
    );
    let outside = node.write("auth/approle/role/kes/secret-id", r#"{"cidr_list":"11.0.0.0/8"}"#).await;
    assert!(matches!(outside, Err(ApiError::Invalid(_))), "{outside:?}");
    let open = node.write("auth/approle/role/open", r#"{"bind_secret_id":false}"#).await;
    assert_eq!(open, Err(ApiError::invalid("at least one constraint should be enabled on the role")));
}

#[tokio::test]
async fn login_never_creates_a_root_token() {
    let node = leader();
    enable(&node).await;
    for spelling in ["root", "ROOT", " Root ", "a,root"] {
        let role_id = role(&node, json!({ "token_policies": spelling })).await;
        let made = secret(&node, json!({})).await;
        let refused = login(&node, &role_id, made["secret_id"].as_str().unwrap()).await;
        assert_eq!(refused, Err(ApiError::invalid("auth methods cannot create root tokens")), "{spelling}");
    }
}

#[tokio::test]
async fn fields_of_a_role_have_their_own_paths() {
    let node = leader();
    enable(&node).await;
    role(&node, json!({})).await;
    for (path, field, value, shown, reset) in [
        ("policies", "policies", json!("a,b"), json!(["a", "b"]), json!([])),
        ("secret-id-num-uses", "secret_id_num_uses", json!(5), json!(5), json!(0)),
        ("secret-id-ttl", "secret_id_ttl", json!("1h"), json!(3600), json!(0)),
        ("token-ttl", "token_ttl", json!("1m"), json!(60), json!(0)),
        ("token-max-ttl", "token_max_ttl", json!("1h"), json!(3600), json!(0)),
        ("token-num-uses", "token_num_uses", json!(3), json!(3), json!(0)),
        ("period", "period", json!("5m"), json!(300), json!(0)),
        ("token-bound-cidrs", "token_bound_cidrs", json!("10.0.0.0/8"), json!(["10.0.0.0/8"]), json!([])),
        (
            "secret-id-bound-cidrs",
            "secret_id_bound_cidrs",
            json!(["10.0.0.0/8"]),
            json!(["10.0.0.0/8"]),
            json!([]),
        ),
    ] {
        let path = format!("auth/approle/role/kes/{path}");
        node.write(&path, &json!({ field: value }).to_string()).await.unwrap();
        assert_eq!(node.data(&path).await[field], shown, "{path}");
        node.call(Operation::Delete, &path, "{}").await.unwrap();
        assert_eq!(node.data(&path).await[field], reset, "{path}");
    }
    assert!(matches!(node.read("auth/approle/role/kes/nosuch").await, Err(ApiError::UnsupportedPath { .. })));
    assert!(matches!(
        node.write("auth/approle/role/none/secret-id", "{}").await,
        Err(ApiError::NotFoundBecause(_))
    ));
}
