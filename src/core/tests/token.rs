//! Tokens, leases, the cubbyhole and wrapped answers, on a leader and a standby over one state.

use std::time::Duration;

use keystead_raft::DiskShortage;
use serde_json::{Value, json};

use crate::{
    core::{
        Progress,
        test_replica::{TestNode, cluster, leader, logical, request},
    },
    logical::{ApiError, Logical, Operation, Request, ResponseBody},
    secret::SecretString,
};

/// A client with a token.
pub struct Client<'a> {
    pub node: &'a TestNode,
    pub token: String,
}

impl<'a> Client<'a> {
    pub fn request(&self, operation: Operation, path: &str, data: &Value) -> Request {
        let mut request = request(operation, path, &data.to_string());
        request.token = Some(SecretString::new(self.token.clone()));
        request
    }

    pub async fn call(
        &self,
        operation: Operation,
        path: &str,
        data: Value,
    ) -> Result<ResponseBody, ApiError> {
        self.node.core.handle(self.request(operation, path, &data)).await.result
    }

    pub async fn write(&self, path: &str, data: Value) -> Result<ResponseBody, ApiError> {
        self.call(Operation::Update, path, data).await
    }

    pub async fn read(&self, path: &str) -> Result<ResponseBody, ApiError> {
        self.call(Operation::Read, path, json!({})).await
    }

    pub async fn me(&self) -> Result<Value, ApiError> {
        self.read("auth/token/lookup-self").await.map(|answer| logical(answer).data.unwrap().into())
    }

    pub fn at(&self, node: &'a TestNode) -> Self {
        Self { node, token: self.token.clone() }
    }
}

pub fn root(node: &TestNode) -> Client<'_> {
    Client { node, token: crate::core::test_replica::ROOT.to_owned() }
}

pub fn auth(answer: Result<ResponseBody, ApiError>) -> Value {
    let answer = logical(answer.unwrap());
    serde_json::to_value(answer.auth.expect("an answer with a token")).unwrap()
}

pub async fn make<'a>(parent: &Client<'a>, data: Value) -> Client<'a> {
    let made = auth(parent.write("auth/token/create", data).await);
    Client { node: parent.node, token: made["client_token"].as_str().unwrap().to_owned() }
}

pub async fn sweep(node: &TestNode) {
    while node.core.lease_step().await.unwrap() == Progress::More {}
}

#[tokio::test]
async fn created_token_has_the_requested_properties() {
    let (leader, standby) = cluster();
    let made = root(&standby)
        .write(
            "auth/token/create",
            json!({ "policies": "Dev,dev, ops", "ttl": "1h", "meta": { "who": "a" }, "display_name": "x y", "period": "0s", "explicit_max_ttl": "0s" }),
        )
        .await;
    let made = auth(made);
    assert_eq!(made["policies"], json!(["default", "dev", "ops"]));
    assert_eq!(made["lease_duration"], 3600);
    assert_eq!((&made["renewable"], &made["orphan"]), (&json!(true), &json!(false)));
    let token = made["client_token"].as_str().unwrap().to_owned();
    for node in [&leader, &standby] {
        let shown = root(node)
            .write("auth/token/lookup", json!({ "token": token }))
            .await
            .map(|a| logical(a).data.unwrap());
        let shown = Value::Object(shown.unwrap());
        assert_eq!(shown["display_name"], "token-x-y");
        assert_eq!(shown["path"], "auth/token/create");
        assert_eq!(shown["meta"]["who"], "a");
        assert_eq!(shown["ttl"], 3600);
        let by_accessor =
            root(node).write("auth/token/lookup-accessor", json!({ "accessor": made["accessor"] })).await;
        assert_eq!(logical(by_accessor.unwrap()).data.unwrap()["id"], "");
    }
    assert_eq!(
        root(&leader).write("auth/token/lookup", json!({ "token": "hvs.nosuch" })).await,
        Err(ApiError::Forbidden("bad token".to_owned()))
    );
    let unknown = root(&leader).write("auth/token/lookup-accessor", json!({ "accessor": "x" })).await;
    assert_eq!(unknown, Err(ApiError::Refused("invalid accessor".to_owned())));
}

#[tokio::test]
async fn revocation_ends_all_descendants_at_once() {
    let (leader, standby) = cluster();
    let parent = make(&root(&leader), json!({ "ttl": "1h" })).await;
    let child = make(&parent, json!({ "ttl": "1h" })).await;
    let grandchild = make(&child, json!({ "ttl": "1h" })).await;
    let orphan = make(&parent, json!({ "ttl": "1h", "no_parent": true })).await;
    grandchild.write("cubbyhole/deep/a", json!({ "k": "v" })).await.unwrap();
    assert_eq!(
        grandchild.at(&standby).read("cubbyhole/deep/a").await.map(|a| logical(a).data.unwrap()["k"].clone()),
        Ok("v".into())
    );
    assert_eq!(child.read("cubbyhole/deep/a").await, Err(ApiError::NotFound));
    root(&standby).write("auth/token/revoke", json!({ "token": parent.token })).await.unwrap();
    for client in [&parent, &child, &grandchild] {
        for node in [&leader, &standby] {
            assert_eq!(client.at(node).me().await, Err(ApiError::InvalidToken));
        }
    }
    assert!(orphan.me().await.is_ok());
    sweep(&leader).await;
    for folder in ["token-child", "token-gone", "cubbyhole"] {
        let names = names(&leader, &[folder]);
        assert!(names.is_empty(), "{folder}: {names:?}");
    }
    // The root token and the orphan.
    assert_eq!(names(&leader, &["token"]).len(), 2);
    assert_eq!(names(&leader, &["accessor"]).len(), 2);
}

pub fn names(node: &TestNode, folder: &[&str]) -> Vec<String> {
    use crate::state::Transaction;
    let (unsealed, replica) = node.core.open().unwrap();
    let mut txn = Transaction::new(std::sync::Arc::clone(&unsealed.barrier), replica.state(), 0);
    let found = txn.list(crate::barrier::MountId::VAULT, folder).unwrap();
    found.into_iter().map(|name| name.name).collect()
}

#[tokio::test]
async fn revoke_orphan_keeps_the_children() {
    let node = leader();
    let parent = make(&root(&node), json!({ "ttl": "1h" })).await;
    let child = make(&parent, json!({ "ttl": "1h" })).await;
    let batch = make(&parent, json!({ "ttl": "30m", "type": "batch", "policies": "default" })).await;
    let body = json!({ "token": parent.token });
    assert_eq!(child.me().await.unwrap()["orphan"], json!(false));
    root(&node).write("auth/token/revoke-orphan", body.clone()).await.unwrap();
    assert_eq!(parent.me().await, Err(ApiError::InvalidToken));
    assert_eq!(batch.me().await, Err(ApiError::InvalidToken), "it has no life of its own");
    assert_eq!(child.me().await.unwrap()["orphan"], json!(true));
    sweep(&node).await;
    assert!(child.me().await.is_ok());
    assert_eq!(
        root(&node).write("auth/token/revoke-orphan", body).await,
        Err(ApiError::invalid("token to revoke not found"))
    );
    child.write("auth/token/revoke-self", json!({})).await.unwrap();
    sweep(&node).await;
    assert_eq!(names(&node, &["token"]).len(), 1, "only the root token is left");
}

#[tokio::test]
async fn tokens_expire_by_cluster_time() {
    let (leader, standby) = cluster();
    let short = make(&root(&leader), json!({ "ttl": "90s" })).await;
    let long = make(&root(&leader), json!({ "ttl": "90s" })).await;
    let child = make(&short, json!({ "ttl": "1h" })).await;
    leader.replica.shared.advance(Duration::from_secs(60));
    auth(long.write("auth/token/renew-self", json!({ "increment": "1h" })).await);
    leader.replica.shared.advance(Duration::from_secs(60));
    for node in [&leader, &standby] {
        assert_eq!(short.at(node).me().await, Err(ApiError::InvalidToken));
        assert_eq!(child.at(node).me().await, Err(ApiError::InvalidToken), "it ends with its maker");
        assert!(long.at(node).me().await.is_ok());
    }
    leader.replica.shared.advance(Duration::from_secs(60));
    sweep(&leader).await;
    assert_eq!(names(&leader, &["token"]).len(), 2, "the root token and the renewed one");
    leader.replica.shared.advance(Duration::from_secs(3_700));
    assert_eq!(long.me().await, Err(ApiError::InvalidToken));
    sweep(&leader).await;
    assert_eq!(names(&leader, &["token"]).len(), 1);
    for folder in ["due", "token-child", "token-gone"] {
        assert!(names(&leader, &[folder]).is_empty(), "{folder}");
    }
}

#[tokio::test]
async fn many_tokens_of_one_minute_are_all_deleted() {
    let node = leader();
    for _ in 0..60 {
        make(&root(&node), json!({ "ttl": "30s" })).await;
    }
    node.replica.shared.advance(Duration::from_secs(120));
    let before = node.replica.proposals.lock().len();
    sweep(&node).await;
    assert_eq!(names(&node, &["token"]).len(), 1, "the root token");
    assert!(names(&node, &["due"]).is_empty());
    let steps = node.replica.proposals.lock().len() - before;
    assert!((3..10).contains(&steps), "{steps}");
}

#[tokio::test]
async fn next_leader_continues_the_lease_sweep() {
    let (leader, standby) = cluster();
    for _ in 0..500 {
        make(&root(&leader), json!({ "ttl": "30s" })).await;
    }
    leader.replica.shared.advance(Duration::from_secs(120));
    assert_eq!(leader.core.lease_step().await, Ok(Progress::More));
    let left = names(&leader, &["token"]).len();
    assert!((2..501).contains(&left), "{left}");
    leader.replica.lead(false);
    standby.replica.lead(true);
    let before = standby.replica.proposals.lock().len();
    sweep(&standby).await;
    assert_eq!(names(&standby, &["token"]).len(), 1, "the root token");
    let steps = standby.replica.proposals.lock().len() - before;
    assert!((1..8).contains(&steps), "{steps}");
}

#[tokio::test]
async fn uses_of_a_token_are_counted_across_nodes() {
    let (leader, standby) = cluster();
    let token = make(&root(&leader), json!({ "policies": "root", "num_uses": 3 })).await;
    assert_eq!(token.at(&standby).me().await.unwrap()["num_uses"], 2);
    // A failed request counts as a use, too.
    assert_eq!(token.read("secret/data/none").await, Err(ApiError::NotFound));
    assert_eq!(token.at(&standby).read("secret/data/none").await, Err(ApiError::NotFound));
    for node in [&leader, &standby] {
        assert_eq!(token.at(node).me().await, Err(ApiError::InvalidToken));
    }
    assert_eq!(names(&leader, &["token"]).len(), 1);
    // A request about a node runs on that node, although the leader counts the use.
    let local = make(&root(&leader), json!({ "policies": "root", "num_uses": 2 })).await;
    local.at(&standby).write("sys/loggers", json!({ "level": "debug" })).await.unwrap();
    let levels = [&leader, &standby].map(|node| node.node.log_level.lock().clone());
    assert_eq!(levels, ["info", "debug"]);
    // It runs only after its use is counted.
    *leader.replica.shortage.lock() =
        Some(DiskShortage { node_id: "n1".to_owned(), free_bytes: 0, accepts_deletes: false });
    assert!(local.at(&standby).write("sys/loggers", json!({ "level": "info" })).await.is_err());
    assert_eq!(*standby.node.log_level.lock(), "debug");
    *leader.replica.shortage.lock() = None;
    assert!(local.at(&standby).write("sys/loggers", json!({ "level": "loud" })).await.is_err());
    assert_eq!(local.me().await, Err(ApiError::InvalidToken));
    let limited = make(&root(&leader), json!({ "policies": "root", "num_uses": 2 })).await;
    let refused = limited.write("auth/token/create", json!({})).await;
    assert_eq!(refused, Err(ApiError::invalid("restricted use token cannot generate child tokens")));
    // Requests outside of a transaction count as uses, too.
    limited.write("sys/rotate", json!({})).await.unwrap();
    assert_eq!(limited.me().await, Err(ApiError::InvalidToken));
    let policy = json!({ "policy": r#"path "sys/rotate" { capabilities = ["update", "sudo"] }"# });
    root(&leader).write("sys/policies/acl/rotate", policy).await.unwrap();
    let narrow = json!({ "policies": "rotate", "no_default_policy": true, "num_uses": 1 });
    let narrow = make(&root(&leader), narrow).await;
    narrow.write("sys/rotate", json!({})).await.unwrap();
    assert_eq!(narrow.write("sys/rotate", json!({})).await, Err(ApiError::InvalidToken));
}

#[tokio::test]
async fn renewal_without_increment_repeats_the_last_one() {
    let node = leader();
    let token = make(&root(&node), json!({ "ttl": "1h" })).await;
    for (body, ttl_s) in [(json!({}), 3_600), (json!({ "increment": "3h" }), 10_800), (json!({}), 10_800)] {
        node.replica.shared.advance(Duration::from_secs(60));
        assert_eq!(auth(token.write("auth/token/renew-self", body).await)["lease_duration"], ttl_s);
    }
}

#[tokio::test]
async fn renewals_stay_within_their_limits() {
    let node = leader();
    let token = make(&root(&node), json!({ "ttl": "1h", "explicit_max_ttl": "2h" })).await;
    let renewed = token.write("auth/token/renew-self", json!({ "increment": "5h" })).await.unwrap();
    let Logical { auth: Some(renewed), warnings, .. } = logical(renewed) else { panic!("no token") };
    assert_eq!(renewed.lease_duration, 7_200);
    assert_eq!(
        warnings,
        ["TTL of \"5h\" exceeded the effective max_ttl of \"2h\"; TTL value is capped accordingly"]
    );
    node.replica.shared.advance(Duration::from_secs(7_000));
    let renewed = auth(token.write("auth/token/renew-self", json!({})).await);
    assert_eq!(renewed["lease_duration"], 200, "what is left of two hours");
    let periodic = make(&root(&node), json!({ "period": "10m" })).await;
    for _ in 0..3 {
        node.replica.shared.advance(Duration::from_secs(500));
        assert_eq!(
            auth(periodic.write("auth/token/renew-self", json!({ "increment": "9h" })).await)["lease_duration"],
            600
        );
    }
    let fixed = make(&root(&node), json!({ "ttl": "1h", "renewable": false })).await;
    let refused = Err(ApiError::invalid("lease is not renewable"));
    assert_eq!(fixed.write("auth/token/renew-self", json!({})).await, refused);
    assert_eq!(root(&node).write("auth/token/renew-self", json!({})).await, refused);
}

#[tokio::test]
async fn batch_tokens_are_not_stored_and_end_with_their_parent() {
    let (leader, standby) = cluster();
    let maker = make(&root(&leader), json!({ "ttl": "1h", "policies": "dev" })).await;
    let policy = r#"path "auth/token/*" { capabilities = ["update"] }"#;
    root(&leader).write("sys/policies/acl/dev", json!({ "policy": policy })).await.unwrap();
    let before = leader.replica.proposals.lock().len();
    let batch = make(&maker, json!({ "type": "batch", "ttl": "30m" })).await;
    assert_eq!(leader.replica.proposals.lock().len(), before);
    assert!(batch.token.starts_with("hvb."));
    let me = batch.at(&standby).me().await.unwrap();
    assert_eq!((&me["type"], &me["orphan"]), (&json!("batch"), &json!(false)));
    for (path, text) in [
        ("auth/token/renew-self", "batch tokens cannot be renewed"),
        ("auth/token/revoke-self", "batch tokens cannot be revoked"),
        ("auth/token/create", "batch tokens cannot create more tokens"),
        ("cubbyhole/a", "cubbyhole operations are only supported by \"service\" or enterprise type tokens"),
    ] {
        assert_eq!(batch.write(path, json!({ "a": 1 })).await, Err(ApiError::invalid(text)), "{path}");
    }
    for (field, value) in [
        ("num_uses", json!(1)),
        ("period", json!("1h")),
        ("id", json!("own")),
        ("explicit_max_ttl", json!(5)),
    ] {
        let refused = root(&leader)
            .write("auth/token/create", json!({ "type": "batch", "policies": "a", field: value }))
            .await;
        assert_eq!(refused, Err(ApiError::invalid(format!("batch tokens cannot have \"{field}\" set"))));
    }
    let mut forged = batch.at(&leader);
    let last = if forged.token.ends_with('A') { 'B' } else { 'A' };
    forged.token.pop();
    forged.token.push(last);
    assert_eq!(forged.me().await, Err(ApiError::InvalidToken));
    maker.write("auth/token/revoke-self", json!({})).await.unwrap();
    for node in [&leader, &standby] {
        assert_eq!(batch.at(node).me().await, Err(ApiError::InvalidToken));
    }
}

#[tokio::test]
async fn reusing_a_token_id_does_not_revive_batch_tokens() {
    let node = leader();
    let fixed = json!({ "id": "fixed", "policies": "root" });
    let parent = make(&root(&node), fixed.clone()).await;
    let batch = make(&parent, json!({ "type": "batch", "policies": "default" })).await;
    batch.me().await.unwrap();
    parent.write("auth/token/revoke-self", json!({})).await.unwrap();
    node.replica.shared.advance(Duration::from_secs(1));
    make(&root(&node), fixed).await.me().await.unwrap();
    assert_eq!(batch.me().await, Err(ApiError::InvalidToken));
}

#[tokio::test]
async fn token_cannot_grant_more_rights_than_it_has() {
    let node = leader();
    let policy = r#"path "auth/token/*" { capabilities = ["update"] }"#;
    root(&node).write("sys/policies/acl/dev", json!({ "policy": policy })).await.unwrap();
    let dev = make(&root(&node), json!({ "policies": "dev" })).await;
    for (body, text) in [
        (json!({ "policies": "ops" }), "child policies must be subset of parent"),
        (json!({ "policies": "root" }), "child policies must be subset of parent"),
        (json!({ "policies": " ROOT " }), "child policies must be subset of parent"),
        (json!({ "no_parent": true }), "root or sudo privileges required to create orphan token"),
        (json!({ "period": "1h" }), "root or sudo privileges required to create periodic token"),
        (json!({ "id": "mine" }), "root or sudo privileges required to specify token id"),
        (json!({ "type": "strange" }), "invalid 'token_type' value"),
        (json!({ "num_uses": -1 }), "number of uses cannot be negative"),
        (json!({ "ttl": "-1s" }), "ttl must be positive"),
        (json!({ "period": -1 }), "period must be positive"),
    ] {
        assert_eq!(
            dev.write("auth/token/create", body.clone()).await,
            Err(ApiError::invalid(text)),
            "{body}"
        );
    }
    // A role that was written by a token without the policy does not grant it either.
    root(&node).write("auth/token/roles/up", json!({ "allowed_policies": "root" })).await.unwrap();
    let made = dev.write("auth/token/create/up", json!({})).await;
    let text = "root tokens may not be created without parent token being root";
    assert_eq!(made, Err(ApiError::invalid(text)));
    let own = make(&root(&node), json!({ "id": "my-own-token", "policies": "root" })).await;
    assert_eq!(own.token, "my-own-token");
    let again = root(&node).write("auth/token/create", json!({ "id": "my-own-token" })).await;
    assert_eq!(again, Err(ApiError::invalid("cannot create a token with a duplicate ID")));
    for (id, text) in [
        ("a.b", "custom token ID cannot have a '.' in the value"),
        ("hvs.x", "custom token ID cannot have the 'hvs.' prefix"),
        ("s.x", "custom token ID cannot have the 's.' prefix"),
    ] {
        let refused = root(&node).write("auth/token/create", json!({ "id": id })).await;
        assert_eq!(refused, Err(ApiError::invalid(text)));
    }
}

/// The expected values are those of Vault 2.0.1.
#[tokio::test]
async fn lifetime_follows_ttl_period_and_explicit_maximum() {
    const HOUR: u64 = 3_600;
    const DAYS_32: u64 = 32 * 24 * HOUR;
    let node = leader();
    let root = root(&node);
    for (role, body) in [
        ("max", json!({ "allowed_policies_glob": "*", "token_explicit_max_ttl": "30m" })),
        ("periodic", json!({ "allowed_policies_glob": "*", "token_period": "2h" })),
        ("service", json!({ "allowed_policies_glob": "*", "token_type": "service" })),
    ] {
        root.write(&format!("auth/token/roles/{role}"), body).await.unwrap();
    }
    for (path, body, ttl_s, renewable) in [
        ("create", json!({ "policies": "root" }), 0, false),
        ("create", json!({ "policies": "root", "ttl": "1h" }), HOUR, true),
        ("create", json!({ "policies": "root", "explicit_max_ttl": "30m" }), HOUR / 2, true),
        ("create", json!({ "policies": "root", "explicit_max_ttl": "30m", "ttl": "1h" }), HOUR / 2, true),
        ("create", json!({ "policies": "root", "explicit_max_ttl": "30m", "period": "2h" }), HOUR / 2, true),
        ("create", json!({ "policies": "root", "period": "2h", "ttl": "1h" }), 2 * HOUR, true),
        ("create", json!({ "policies": "root", "explicit_max_ttl": "30m", "num_uses": 3 }), HOUR / 2, true),
        ("create/max", json!({ "policies": "root" }), HOUR / 2, true),
        ("create/max", json!({ "policies": "root", "explicit_max_ttl": "10m" }), HOUR / 6, true),
        ("create/max", json!({ "policies": "root", "explicit_max_ttl": "3h" }), HOUR / 2, true),
        ("create/periodic", json!({ "policies": "root" }), 2 * HOUR, true),
        ("create", json!({ "policies": "a" }), DAYS_32, true),
        ("create", json!({ "policies": "a", "ttl": "9999h" }), DAYS_32, true),
        ("create", json!({ "policies": "a", "period": "9999h" }), DAYS_32, true),
        ("create", json!({ "policies": "a", "explicit_max_ttl": "30m" }), HOUR / 2, true),
        ("create", json!({ "policies": "a", "type": "batch", "ttl": "1h" }), HOUR, false),
        ("create/max", json!({ "policies": "a" }), HOUR / 2, true),
        ("create/max", json!({ "policies": "a", "type": "batch", "ttl": "1h" }), HOUR / 2, false),
        ("create/service", json!({ "policies": "a", "type": "batch" }), DAYS_32, true),
    ] {
        let made = auth(root.write(&format!("auth/token/{path}"), body.clone()).await);
        assert_eq!(made["lease_duration"], ttl_s, "{path} {body}");
        assert_eq!(made["renewable"], renewable, "{path} {body}");
        let client = Client { node: &node, token: made["client_token"].as_str().unwrap().to_owned() };
        assert_eq!(client.me().await.unwrap()["ttl"], ttl_s, "{path} {body}");
    }
    for (field, value) in [("explicit_max_ttl", json!("1h")), ("period", json!("1h")), ("num_uses", json!(1))]
    {
        let refused =
            root.write("auth/token/create", json!({ "policies": "a", "type": "batch", field: value })).await;
        let text = format!("batch tokens cannot have \"{field}\" set");
        assert_eq!(refused, Err(ApiError::invalid(text)));
    }
}

#[tokio::test]
async fn login_token_ends_with_its_explicit_maximum() {
    let node = leader();
    let root = root(&node);
    root.write("sys/auth/userpass", json!({ "type": "userpass" })).await.unwrap();
    for (user, ttl_s) in [
        (json!({ "token_explicit_max_ttl": "30m" }), 1_800),
        (json!({ "token_explicit_max_ttl": "30m", "token_ttl": "1h", "token_num_uses": 3 }), 1_800),
        (json!({ "token_explicit_max_ttl": "30m", "token_period": "3h" }), 1_800),
        (json!({ "token_explicit_max_ttl": "30m", "token_type": "batch" }), 1_800),
        (json!({ "token_max_ttl": "2h", "token_period": "3h" }), 7_200),
        (json!({ "token_max_ttl": "2h" }), 7_200),
    ] {
        let mut written = user.clone();
        written["password"] = "right".into();
        root.write("auth/userpass/users/ana", written).await.unwrap();
        let made = auth(root.write("auth/userpass/login/ana", json!({ "password": "right" })).await);
        assert_eq!(made["lease_duration"], ttl_s, "{user}");
        root.call(Operation::Delete, "auth/userpass/users/ana", json!({})).await.unwrap();
    }
}

#[tokio::test]
async fn expiring_root_token_creates_no_permanent_one() {
    let node = leader();
    let root = root(&node);
    root.write("auth/token/roles/any", json!({ "allowed_policies_glob": "*", "orphan": true }))
        .await
        .unwrap();
    for limit in ["ttl", "period", "explicit_max_ttl"] {
        let parent = make(&root, json!({ "policies": "root", limit: "1h" })).await;
        for path in ["create", "create-orphan", "create/any"] {
            let path = format!("auth/token/{path}");
            let refused = parent.write(&path, json!({ "policies": "root" })).await;
            let text = "expiring root tokens cannot create non-expiring root tokens";
            assert_eq!(refused, Err(ApiError::invalid(text)), "{limit} {path}");
            auth(parent.write(&path, json!({ "policies": "root", "ttl": "1h" })).await);
        }
    }
}

#[tokio::test]
async fn role_does_not_replace_sudo() {
    let node = leader();
    let root = root(&node);
    let policy = r#"path "auth/token/create*" { capabilities = ["update"] }"#;
    root.write("sys/policies/acl/ci", json!({ "policy": policy })).await.unwrap();
    root.write("auth/token/roles/ci", json!({ "allowed_policies": "default" })).await.unwrap();
    let ci = make(&root, json!({ "policies": "ci" })).await;
    for (path, field, value, what) in [
        ("create", "period", "8760h", "create periodic token"),
        ("create-orphan", "period", "8760h", "create periodic token"),
        ("create/ci", "period", "8760h", "create periodic token"),
        ("create", "no_parent", "true", "create orphan token"),
        ("create-orphan", "no_parent", "true", "create orphan token"),
        ("create", "id", "mine", "specify token id"),
        ("create/ci", "id", "mine", "specify token id"),
    ] {
        let refused = ci.write(&format!("auth/token/{path}"), json!({ field: value })).await;
        let text = format!("root or sudo privileges required to {what}");
        assert_eq!(refused, Err(ApiError::invalid(text)), "{path} {field}");
    }
    // Only the role decides whether its tokens are orphans.
    let made = auth(ci.write("auth/token/create/ci", json!({ "no_parent": true })).await);
    assert_eq!(made["orphan"], false);
}

#[tokio::test]
async fn internal_policies_cannot_be_assigned() {
    let node = leader();
    let root = root(&node);
    for method in ["userpass", "approle"] {
        root.write(&format!("sys/auth/{method}"), json!({ "type": method })).await.unwrap();
    }
    for (name, spelling) in [
        ("response-wrapping", "response-wrapping"),
        ("response-wrapping", "a, Response-Wrapping"),
        ("control-group", "control-group"),
    ] {
        let user = json!({ "password": "right", "token_policies": spelling });
        root.write("auth/userpass/users/ana", user).await.unwrap();
        let role = json!({ "role_id": "ana", "bind_secret_id": false, "token_policies": spelling, "token_bound_cidrs": "0.0.0.0/0" });
        root.write("auth/approle/role/ana", role).await.unwrap();
        root.write("auth/token/roles/ana", json!({ "allowed_policies": spelling })).await.unwrap();
        for (path, body) in [
            ("auth/token/create", json!({ "policies": spelling })),
            ("auth/token/create", json!({ "policies": spelling, "type": "batch" })),
            ("auth/token/create-orphan", json!({ "policies": spelling })),
            ("auth/token/create/ana", json!({})),
            ("auth/userpass/login/ana", json!({ "password": "right" })),
            ("auth/approle/login", json!({ "role_id": "ana" })),
        ] {
            let mut request = root.request(Operation::Update, path, &body);
            request.client_address = "10.0.0.1:1".to_owned();
            let refused = node.core.handle(request).await.result;
            let text = format!("cannot assign policy \"{name}\"");
            assert_eq!(refused, Err(ApiError::invalid(text)), "{path} {spelling}");
        }
        let written = root.write(&format!("sys/policies/acl/{name}"), json!({ "policy": "" })).await;
        assert_eq!(written, Err(ApiError::invalid(format!("cannot update \"{name}\" policy"))));
    }
}

#[tokio::test]
async fn token_role_limits_its_tokens() {
    let node = leader();
    let root = root(&node);
    let unknown = root.write("auth/token/create/none", json!({})).await;
    assert_eq!(unknown, Err(ApiError::invalid("unknown role none")));
    let body = json!({ "allowed_policies": "dev", "allowed_policies_glob": "team-*", "disallowed_policies": "team-x", "orphan": true, "period": "1h", "token_num_uses": 0, "path_suffix": "pipeline" });
    root.write("auth/token/roles/ci", body).await.unwrap();
    let shown = node.data("auth/token/roles/ci").await;
    assert_eq!((&shown["period"], &shown["token_period"]), (&json!(3600), &json!(3600)));
    assert_eq!(node.list("auth/token/roles").await.unwrap(), ["ci"]);
    let made = auth(root.write("auth/token/create/ci", json!({ "policies": "team-a" })).await);
    assert_eq!(made["policies"], json!(["default", "team-a"]));
    assert_eq!((&made["orphan"], &made["lease_duration"]), (&json!(true), &json!(3600)));
    for policies in ["team-x", "ops", "root"] {
        let refused = root.write("auth/token/create/ci", json!({ "policies": policies })).await;
        assert!(matches!(refused, Err(ApiError::Invalid(_))), "{policies}: {refused:?}");
    }
    root.call(Operation::Delete, "auth/token/roles/ci", json!({})).await.unwrap();
    assert_eq!(root.read("auth/token/roles/ci").await, Err(ApiError::NotFound));
}

#[tokio::test]
async fn leases_are_listed_and_revoked_by_prefix() {
    let (leader, standby) = cluster();
    let root = root(&leader);
    let mut clients = Vec::new();
    for _ in 0..60 {
        clients.push(make(&root, json!({ "ttl": "1h" })).await);
    }
    let keys = leader.list("sys/leases/lookup/auth/token/create").await.unwrap();
    assert_eq!(keys.len(), 60);
    let id = format!("auth/token/create/{}", keys[0]);
    let found =
        logical(root.write("sys/leases/lookup", json!({ "lease_id": id })).await.unwrap()).data.unwrap();
    assert_eq!((&found["id"], &found["ttl"]), (&json!(id), &json!(3600)));
    let other = root.write("sys/leases/lookup", json!({ "lease_id": "auth/token/create/none" })).await;
    assert_eq!(other, Err(ApiError::invalid("invalid lease")));
    root.write("sys/leases/revoke", json!({ "lease_id": id })).await.unwrap();
    root.write("sys/leases/revoke-prefix/auth/token/create", json!({})).await.unwrap();
    let later = make(&root, json!({ "ttl": "1h" })).await;
    for client in &clients {
        for node in [&leader, &standby] {
            assert_eq!(client.at(node).me().await, Err(ApiError::InvalidToken), "at once, before any sweep");
        }
    }
    assert!(later.me().await.is_ok());
    sweep(&leader).await;
    assert!(later.me().await.is_ok());
    assert_eq!(names(&leader, &["token"]).len(), 2);
    assert_eq!(leader.list("sys/leases/lookup/auth/token/create").await.unwrap().len(), 1);
}

#[tokio::test]
async fn wrapped_response_is_unwrapped_once() {
    let (leader, standby) = cluster();
    leader.write("secret/data/a", r#"{"data":{"p":1}}"#).await.unwrap();
    for node in [&leader, &standby] {
        let mut wanted = root(node).request(Operation::Read, "secret/data/a", &json!({}));
        wanted.wrap_ttl_s = Some(60);
        let wrapped = logical(node.core.handle(wanted).await.result.unwrap());
        assert!(wrapped.data.is_none());
        let info = wrapped.wrap_info.expect("where it is");
        assert_eq!((info.ttl, info.creation_path.as_str()), (60, "secret/data/a"));
        let token = info.token.expose().to_owned();
        let looked = root(node).write("sys/wrapping/lookup", json!({ "token": token })).await.unwrap();
        assert_eq!(logical(looked).data.unwrap()["creation_ttl"], 60);
        // The wrapping token alone is enough.
        let wrapping = Client { node, token: token.clone() };
        let inner = logical(wrapping.write("sys/wrapping/unwrap", json!({})).await.unwrap());
        assert_eq!(inner.data.unwrap()["data"]["p"].to_string(), "1");
        let again = root(node).write("sys/wrapping/unwrap", json!({ "token": token })).await;
        assert_eq!(again, Err(ApiError::invalid("wrapping token is not valid or does not exist")));
    }
    let mut wanted = root(&leader).request(Operation::Update, "auth/token/create", &json!({ "ttl": "1h" }));
    wanted.wrap_ttl_s = Some(60);
    let wrapped = logical(leader.core.handle(wanted).await.result.unwrap()).wrap_info.unwrap();
    assert_eq!(wrapped.wrapped_accessor.len(), 24);
    let rewrapped =
        root(&leader).write("sys/wrapping/rewrap", json!({ "token": wrapped.token.expose() })).await;
    let rewrapped = logical(rewrapped.unwrap()).wrap_info.unwrap();
    let stale = root(&leader).write("sys/wrapping/unwrap", json!({ "token": wrapped.token.expose() })).await;
    assert_eq!(stale, Err(ApiError::invalid("wrapping token is not valid or does not exist")));
    leader.replica.shared.advance(Duration::from_secs(61));
    let late = root(&leader).write("sys/wrapping/unwrap", json!({ "token": rewrapped.token.expose() })).await;
    assert_eq!(late, Err(ApiError::invalid("wrapping token is not valid or does not exist")));
    let plain = root(&leader).write("sys/wrapping/wrap", json!({ "a": 1 })).await;
    assert_eq!(plain, Err(ApiError::invalid("endpoint requires response wrapping to be used")));
}

#[tokio::test]
async fn bound_token_works_from_its_addresses_only() {
    let node = leader();
    root(&node).write("auth/token/roles/near", json!({ "token_bound_cidrs": "10.0.0.0/8" })).await.unwrap();
    let made = auth(root(&node).write("auth/token/create/near", json!({ "policies": "root" })).await);
    let client = Client { node: &node, token: made["client_token"].as_str().unwrap().to_owned() };
    for (address, good) in
        [("10.1.2.3:5", true), ("11.1.2.3:5", false), ("", false), ("[::ffff:10.0.0.1]:7", true)]
    {
        let mut request = client.request(Operation::Read, "auth/token/lookup-self", &json!({}));
        request.client_address = address.to_owned();
        assert_eq!(node.core.handle(request).await.result.is_ok(), good, "{address}");
    }
}

#[tokio::test]
async fn no_default_policy_removes_an_inherited_default() {
    let node = leader();
    let text = r#"path "auth/token/create*" { capabilities = ["update"] }"#;
    root(&node).write("sys/policies/acl/team/app", json!({ "policy": text })).await.unwrap();
    assert!(node.list("sys/policies/acl").await.unwrap().contains(&"team/app".to_owned()));
    let maker = make(&root(&node), json!({ "policies": "team/app" })).await;
    for path in ["auth/token/create", "auth/token/create-orphan"] {
        for asked in [json!({}), json!({ "policies": ["default", "team/app"] })] {
            let mut asked = asked.clone();
            asked["no_default_policy"] = json!(true);
            let made = auth(maker.write(path, asked).await);
            assert_eq!(made["policies"], json!(["team/app"]), "{path}");
        }
    }
}

#[tokio::test]
async fn new_token_role_needs_the_create_capability() {
    let node = leader();
    for (capability, may_create) in [("update", false), ("create", true)] {
        let text = format!("path \"auth/token/roles/*\" {{ capabilities = [\"{capability}\"] }}");
        root(&node)
            .write(&format!("sys/policies/acl/{capability}"), json!({ "policy": text }))
            .await
            .unwrap();
        let client = make(&root(&node), json!({ "policies": capability })).await;
        let new = client.write(&format!("auth/token/roles/{capability}"), json!({})).await;
        assert_eq!(new.is_ok(), may_create, "{capability}");
        root(&node).write("auth/token/roles/known", json!({})).await.unwrap();
        assert_eq!(
            client.write("auth/token/roles/known", json!({})).await.is_ok(),
            !may_create,
            "{capability}"
        );
    }
}

#[tokio::test]
async fn policy_change_applies_on_every_node_at_once() {
    let (leader, standby) = cluster();
    leader.write("secret/data/a", r#"{"data":{"p":1}}"#).await.unwrap();
    let client = make(&root(&leader), json!({ "policies": "dev" })).await;
    let write = async |policy: &str| {
        root(&standby).write("sys/policies/acl/Dev", json!({ "policy": policy })).await.unwrap();
    };
    for node in [&leader, &standby] {
        assert_eq!(client.at(node).read("secret/data/a").await, Err(ApiError::PermissionDenied));
    }
    write(r#"path "secret/data/*" { capabilities = ["read", "create"] }"#).await;
    for node in [&leader, &standby] {
        assert!(client.at(node).read("secret/data/a").await.is_ok());
        let body = json!({ "data": { "p": 2 } });
        assert_eq!(
            client.at(node).write("secret/data/a", body).await,
            Err(ApiError::PermissionDenied),
            "it is there"
        );
        let new = client.at(node).write("secret/data/b", json!({ "data": {} })).await;
        assert_eq!(new.is_ok(), std::ptr::eq(node, &leader), "the second is there already");
        assert_eq!(client.at(node).read("sys/mounts").await, Err(ApiError::PermissionDenied));
        assert_eq!(client.at(node).write("sys/rotate", json!({})).await, Err(ApiError::PermissionDenied));
    }
    write(r#"path "secret/data/*" { capabilities = ["deny"] }"#).await;
    for node in [&leader, &standby] {
        assert_eq!(client.at(node).read("secret/data/a").await, Err(ApiError::PermissionDenied));
    }
    assert_eq!(leader.data("sys/policies/acl/dev").await.as_object().unwrap().len(), 2);
    assert_eq!(leader.list("sys/policies/acl").await.unwrap(), ["default", "dev", "root"]);
    root(&leader).call(Operation::Delete, "sys/policies/acl/dev", json!({})).await.unwrap();
    assert_eq!(leader.read("sys/policies/acl/dev").await, Err(ApiError::NotFound));
    for (operation, path, body, text) in [
        (
            Operation::Update,
            "sys/policies/acl/root",
            json!({ "policy": "x" }),
            "cannot update \"root\" policy",
        ),
        (Operation::Delete, "sys/policies/acl/root", json!({}), "cannot delete \"root\" policy"),
        (Operation::Delete, "sys/policy/default", json!({}), "cannot delete default policy"),
        (Operation::Update, "sys/policy/a", json!({}), "'policy' parameter not supplied or empty"),
    ] {
        assert_eq!(root(&leader).call(operation, path, body).await, Err(ApiError::invalid(text)), "{path}");
    }
}

#[tokio::test]
async fn operator_paths_need_sudo_and_the_capability() {
    let node = leader();
    let client = make(&root(&node), json!({ "policies": "ops" })).await;
    for (capabilities, allowed) in
        [(r#"["update"]"#, false), (r#"["sudo"]"#, false), (r#"["update", "sudo"]"#, true)]
    {
        let policy = format!("path \"sys/rotate\" {{ capabilities = {capabilities} }}");
        root(&node).write("sys/policies/acl/ops", json!({ "policy": policy })).await.unwrap();
        assert_eq!(client.write("sys/rotate", json!({})).await.is_ok(), allowed, "{capabilities}");
    }
}

#[tokio::test]
async fn capabilities_of_tokens_are_returned() {
    let (leader, standby) = cluster();
    let policy = r#"path "secret/data/*" { capabilities = ["read", "list"] } path "sys/capabilities" { capabilities = ["update"] }"#;
    root(&leader).write("sys/policies/acl/dev", json!({ "policy": policy })).await.unwrap();
    let client = make(&root(&leader), json!({ "policies": "dev" })).await;
    leader.write("sys/mounts/hidden", r#"{"type":"kv"}"#).await.unwrap();
    let told = async |client: &Client<'_>, path: &str, body: Value| -> Value {
        logical(client.write(path, body).await.unwrap()).data.unwrap().into()
    };
    for node in [&leader, &standby] {
        let client = client.at(node);
        let one = told(&client, "sys/capabilities-self", json!({ "path": "secret/data/a" })).await;
        assert_eq!(one, json!({ "capabilities": ["list", "read"], "secret/data/a": ["list", "read"] }));
        let two = told(&client, "sys/capabilities-self", json!({ "paths": ["sys/x", "cubbyhole/a"] })).await;
        let cubbyhole = json!(["create", "delete", "list", "read", "update"]);
        assert_eq!(two, json!({ "sys/x": ["deny"], "cubbyhole/a": cubbyhole }));
        let other = json!({ "token": crate::core::test_replica::ROOT, "path": "x" });
        assert_eq!(told(&client, "sys/capabilities", other).await["x"], json!(["root"]));
        let mounts = client.read("sys/internal/ui/mounts").await.map(|a| logical(a).data.unwrap()).unwrap();
        assert!(mounts["secret"].get("secret/").is_some() && mounts["secret"].get("hidden/").is_none());
        assert!(client.read("sys/internal/ui/mounts/secret/data").await.is_ok());
        let refused = client.read("sys/internal/ui/mounts/hidden/x").await;
        assert!(matches!(refused, Err(ApiError::Forbidden(_))), "{refused:?}");
        let acl =
            client.read("sys/internal/ui/resultant-acl").await.map(|a| logical(a).data.unwrap()).unwrap();
        assert_eq!(acl["glob_paths"]["secret/data/"]["capabilities"], json!(["list", "read"]));
    }
    let bad = client.write("sys/capabilities", json!({ "token": "hvs.none", "path": "x" })).await;
    assert_eq!(bad, Err(ApiError::Refused("invalid token".to_owned())));
    let none = client.write("sys/capabilities-self", json!({})).await;
    assert_eq!(none, Err(ApiError::invalid("paths must be supplied")));
}

#[tokio::test]
async fn explain_names_the_rule_that_refuses_a_request() {
    let node = leader();
    let policy = "# top\npath \"secret/data/*\" { capabilities = [\"read\"] }";
    root(&node).write("sys/policies/acl/dev", json!({ "policy": policy })).await.unwrap();
    let made = auth(root(&node).write("auth/token/create", json!({ "policies": "dev", "ttl": "1h" })).await);
    let ask = json!({ "accessor": made["accessor"], "path": "secret/data/a", "capability": "update" });
    let told = root(&node).write("sys/policies/explain", ask.clone()).await.unwrap();
    let told = Value::Object(logical(told).data.unwrap());
    assert_eq!(told["allowed"], false);
    assert_eq!(told["reason"], "the rule does not have the capability update");
    assert_eq!(
        (&told["rule"], &told["sources"]),
        (&json!("secret/data/*"), &json!([{ "line": 2, "policy": "dev" }]))
    );
    let dev = Client { node: &node, token: made["client_token"].as_str().unwrap().to_owned() };
    assert_eq!(dev.write("sys/policies/explain", ask.clone()).await, Err(ApiError::PermissionDenied));
    dev.write("auth/token/revoke-self", json!({})).await.unwrap();
    let told = logical(root(&node).write("sys/policies/explain", ask).await.unwrap()).data.unwrap();
    assert_eq!(told["allowed"], false);
    assert!(told["reason"].as_str().unwrap().contains("revoked"), "{told:?}");
    let text = "length = 12\nrule \"charset\" { charset = \"abc\" }";
    root(&node).write("sys/policies/password/short", json!({ "policy": text })).await.unwrap();
    let password =
        node.data("sys/policies/password/short/generate").await["password"].as_str().unwrap().to_owned();
    assert!(password.len() == 12 && password.chars().all(|c| "abc".contains(c)), "{password}");
}

#[tokio::test]
async fn snapshots_need_no_sudo() {
    let node = leader();
    let policy = r#"path "sys/storage/raft/snapshot" { capabilities = ["read"] }"#;
    root(&node).write("sys/policies/acl/backup", json!({ "policy": policy })).await.unwrap();
    let job = make(&root(&node), json!({ "policies": ["backup"] })).await;
    assert_ne!(job.read("sys/storage/raft/snapshot").await, Err(ApiError::PermissionDenied));
    let schedule = job.read("sys/storage/raft/snapshot-auto/config/daily").await;
    assert_eq!(schedule, Err(ApiError::PermissionDenied));
}
