//! Tests of quotas with a leader and a standby.

use std::{sync::Arc, time::Duration};

use keystead_raft::{Consensus as _, DiskShortage};
use serde_json::{Value, json};

use super::{
    lease_count::{LeaseQuotas, counted_path},
    rate_limit::RateLimitDecision,
};
use crate::{
    barrier::MountId,
    core::{
        Progress,
        test_replica::{Fault, TestNode, cluster, leader, logical, request},
    },
    logical::{
        ApiError, Operation, ResponseBody,
        record::{Record, kind},
    },
    state::{MountTable, Transaction, seal_record},
    token::TokenRecord,
};

const CREATE: &str = "auth/token/create";

fn decide(node: &TestNode, operation: Operation, path: &str, client: &str, data: &str) -> RateLimitDecision {
    let mut request = request(operation, path, data);
    client.clone_into(&mut request.client_address);
    match node.core.check_rate_limit(&request) {
        RateLimitDecision::ByRole => node.core.check_rate_limit_by_role(&request),
        decision => decision,
    }
}

fn allowed(decision: RateLimitDecision) -> bool {
    !matches!(decision, RateLimitDecision::Limited { allowed: false, .. })
}

async fn counter(node: &TestNode, name: &str) -> u64 {
    node.data(&format!("sys/quotas/lease-count/{name}")).await["counter"].as_u64().unwrap()
}

async fn settle(node: &TestNode) {
    while node.core.recount_step().await.unwrap() == Progress::More {}
}

fn token(answer: Result<ResponseBody, ApiError>) -> String {
    let auth = logical(answer.unwrap()).auth.expect("an answer with a token");
    auth.client_token.expose().to_owned()
}

#[tokio::test]
async fn quotas_can_be_managed() {
    let (leader, standby) = cluster();
    let body = r#"{"path":"secret","rate":"897.3","interval":"2m","block_interval":"5m"}"#;
    standby.write("sys/quotas/rate-limit/kv", body).await.unwrap();
    assert_eq!(
        leader.data("sys/quotas/rate-limit/kv").await,
        json!({
            "block_interval": 300, "group_by": "ip", "inheritable": false, "interval": 120, "name": "kv",
            "path": "secret/", "rate": 897.3, "role": "", "secondary_rate": 0, "type": "rate-limit",
        })
    );
    leader.write("sys/quotas/lease-count/all", r#"{"max_leases":7}"#).await.unwrap();
    settle(&leader).await;
    assert_eq!(
        standby.data("sys/quotas/lease-count/all").await,
        json!({
            "counter": 0, "inheritable": true, "max_leases": 7, "name": "all", "path": "", "role": "",
            "type": "lease-count",
        })
    );
    for (path, body, phrase) in [
        ("rate-limit/kv", r#"{"rate":0}"#, "'rate' is invalid"),
        ("rate-limit/kv", r#"{"rate":1,"interval":"-1s"}"#, "'interval' is invalid"),
        ("rate-limit/kv", r#"{"rate":1,"group_by":"none"}"#, "'group_by' is invalid"),
        ("rate-limit/two", r#"{"path":"secret/","rate":1}"#, "exists under the name \"kv\""),
        ("rate-limit/-", r#"{"rate":1}"#, "name"),
        ("rate-limit/a/b", r#"{"rate":1}"#, "name"),
        ("lease-count/two", r#"{"max_leases":1}"#, "exists under the name \"all\""),
        ("lease-count/two", r#"{"path":"secret/"}"#, "'max_leases' is invalid"),
        (
            "lease-count/two",
            r#"{"path":"nowhere/","max_leases":1}"#,
            "the value of 'path' is not the path of an enabled",
        ),
    ] {
        let refused = leader.write(&format!("sys/quotas/{path}"), body).await.unwrap_err().to_string();
        assert!(refused.contains(phrase), "{path} {body}: {refused}");
    }
    for (kind, name) in [("rate-limit", "kv"), ("lease-count", "all")] {
        let folder = format!("sys/quotas/{kind}");
        assert_eq!(leader.list(&folder).await.unwrap(), [name]);
        leader.call(Operation::Delete, &format!("{folder}/{name}"), "{}").await.unwrap();
        assert_eq!(standby.read(&format!("{folder}/{name}")).await, Err(ApiError::NotFound));
        assert_eq!(standby.list(&folder).await, Err(ApiError::NotFound));
    }
}

#[tokio::test]
async fn requests_count_per_node_client_and_quota() {
    let (leader, standby) = cluster();
    let read = |node: &TestNode, path: &str, client: &str| decide(node, Operation::Read, path, client, "{}");
    assert_eq!(read(&leader, "secret/data/a", "10.0.0.1:1"), RateLimitDecision::Free);
    leader.write("sys/quotas/rate-limit/all", r#"{"rate":1,"interval":"1h"}"#).await.unwrap();
    leader
        .write("sys/quotas/rate-limit/a", r#"{"path":"secret/data/a","rate":2,"interval":60}"#)
        .await
        .unwrap();
    assert_eq!(leader.data("sys/quotas/rate-limit/a").await["rate"], 2);
    leader.write("sys/quotas/config", r#"{"enable_rate_limit_response_headers":true}"#).await.unwrap();
    for node in [&leader, &standby] {
        assert!(allowed(read(node, "secret/data/b", "10.0.0.1:1")));
        let refused = read(node, "sys/mounts", "10.0.0.1:2");
        let expected = RateLimitDecision::Limited {
            allowed: false,
            limit: 1,
            remaining: 0,
            reset_s: 3_600,
            show_headers: true,
        };
        assert_eq!(refused, expected, "both are the global quota's");
        assert!(allowed(read(node, "sys/mounts", "10.0.0.2:1")), "another client");
        for remaining in [1, 0] {
            let taken = read(node, "secret/data/a", "10.0.0.1:1");
            assert_eq!(
                taken,
                RateLimitDecision::Limited {
                    allowed: true,
                    limit: 2,
                    remaining,
                    reset_s: 60,
                    show_headers: true
                }
            );
        }
        assert!(!allowed(read(node, "secret/data/a", "10.0.0.1:1")));
        for exempt in ["sys/health", "sys/seal-status", "sys/unseal", "sys/generate-root/attempt"] {
            assert_eq!(read(node, exempt, "10.0.0.1:1"), RateLimitDecision::Free, "{exempt}");
        }
    }
    let exempt = r#"{"rate_limit_exempt_paths":"/v1/sys/mounts,secret/metadata/*"}"#;
    leader.write("sys/quotas/config", exempt).await.unwrap();
    assert_eq!(read(&standby, "sys/mounts", "10.0.0.1:1"), RateLimitDecision::Free);
    assert_eq!(read(&standby, "secret/metadata/x", "10.0.0.1:1"), RateLimitDecision::Free);
    assert!(!allowed(read(&standby, "sys/health", "10.0.0.1:1")));
    let shown = leader.data("sys/quotas/config").await;
    assert_eq!(shown["enable_rate_limit_response_headers"], true, "other settings keep their values");
    assert_eq!(shown["rate_limit_exempt_paths"], json!(["sys/mounts", "secret/metadata/*"]));
}

#[tokio::test]
async fn roles_can_have_their_own_quotas() {
    let node = leader();
    node.write("sys/auth/approle", r#"{"type":"approle"}"#).await.unwrap();
    for role in ["web", "other"] {
        let path = format!("auth/approle/role/{role}");
        node.write(&path, r#"{"bind_secret_id":false,"token_bound_cidrs":"10.0.0.0/8"}"#).await.unwrap();
        node.write(&format!("{path}/role-id"), &json!({ "role_id": role }).to_string()).await.unwrap();
    }
    for (kind, limit) in [("rate-limit", "\"rate\":1,\"interval\":60"), ("lease-count", "\"max_leases\":1")] {
        let body = format!(r#"{{"path":"auth/approle","role":"web",{limit}}}"#);
        node.write(&format!("sys/quotas/{kind}/web"), &body).await.unwrap();
    }
    let body = |role: &str| json!({ "role_id": role }).to_string();
    let no_login =
        || decide(&node, Operation::Update, "auth/approle/login", "10.0.0.2:1", r#"{"role_id":[{}]}"#);
    let with_role =
        |role: &str| decide(&node, Operation::Update, "auth/approle/login", "10.0.0.1:1", &body(role));
    assert!(allowed(with_role("web")) && !allowed(with_role("web")));
    assert_eq!(with_role("other"), RateLimitDecision::Free);
    node.write("sys/quotas/rate-limit/all", r#"{"rate":1,"interval":60}"#).await.unwrap();
    assert!(allowed(no_login()) && !allowed(no_login()), "a login without a valid role counts as well");
    let login = async |role: &str| {
        let mut login = request(Operation::Update, "auth/approle/login", &body(role));
        (login.token, login.client_address) = (None, "10.0.0.1:1".to_owned());
        node.core.handle(login).await.result
    };
    token(login("web").await);
    let refused = login("web").await.unwrap_err();
    assert_eq!(refused, ApiError::TooManyLeases { path: "auth/approle/login".to_owned() });
    assert_eq!(refused.to_string(), "request path \"auth/approle/login\": lease count quota exceeded");
    token(login("other").await);
    token(login("other").await);
    assert_eq!(counter(&node, "web").await, 1);
}

#[tokio::test]
async fn lease_count_quotas_are_enforced() {
    let (leader, standby) = cluster();
    leader.write("sys/quotas/lease-count/tokens", r#"{"path":"auth/token","max_leases":2}"#).await.unwrap();
    let create = async |data: Value| standby.write(CREATE, &data.to_string()).await;
    let first = token(create(json!({ "ttl": "1h", "policies": "a" })).await);
    token(create(json!({ "ttl": "1h", "policies": "a" })).await);
    let full = Err(ApiError::TooManyLeases { path: CREATE.to_owned() });
    assert_eq!(create(json!({ "ttl": "1h", "policies": "a" })).await, full);
    assert_eq!(create(json!({ "ttl": "1h", "policies": "a", "type": "batch" })).await, full);
    token(create(json!({ "policies": "root" })).await);
    assert_eq!(counter(&leader, "tokens").await, 2, "a root token does not count");
    leader.write("auth/token/revoke", &json!({ "token": first }).to_string()).await.unwrap();
    assert_eq!(counter(&leader, "tokens").await, 1);
    token(create(json!({ "ttl": "1h", "policies": "a", "type": "batch" })).await);
    assert_eq!(counter(&leader, "tokens").await, 1, "a batch token does not count either");
    token(create(json!({ "ttl": "1m", "policies": "a" })).await);
    leader.replica.shared.advance(Duration::from_secs(300));
    while leader.core.lease_step().await.unwrap() == Progress::More {}
    assert_eq!(counter(&leader, "tokens").await, 1, "an expired token no longer counts");
}

#[tokio::test]
async fn failed_token_creation_does_not_count() {
    let node = leader();
    node.write("sys/quotas/lease-count/tokens", r#"{"path":"auth/token","max_leases":1}"#).await.unwrap();
    for _ in 0..2 {
        node.replica.propose_faults.lock().push_back(Fault::LostUnknown);
        token(node.write(CREATE, r#"{"ttl":"1h","policies":"a","id":"one"}"#).await);
        assert_eq!(counter(&node, "tokens").await, 1);
        node.write("auth/token/revoke", r#"{"token":"one"}"#).await.unwrap();
    }
}

#[tokio::test]
async fn existing_tokens_are_counted_by_new_quotas() {
    let node = leader();
    let count = 200;
    for number in 0..count {
        let data = json!({ "ttl": "1h", "policies": "a", "id": format!("t{number}") });
        node.write(CREATE, &data.to_string()).await.unwrap();
    }
    node.write("sys/quotas/lease-count/all", r#"{"max_leases":10}"#).await.unwrap();
    assert!(
        matches!(node.read("sys/quotas/lease-count/all").await, Ok(ResponseBody::Logical(shown)) if !shown.warnings.is_empty())
    );
    settle(&node).await;
    assert_eq!(counter(&node, "all").await, count);
    assert!(node.write(CREATE, r#"{"ttl":"1h","policies":"a"}"#).await.is_err());

    // A more specific quota takes over the tokens, until it is deleted.
    let body = r#"{"path":"auth/token/create","max_leases":1000}"#;
    node.write("sys/quotas/lease-count/tokens", body).await.unwrap();
    settle(&node).await;
    assert_eq!((counter(&node, "all").await, counter(&node, "tokens").await), (0, count));
    node.call(Operation::Delete, "sys/quotas/lease-count/tokens", "{}").await.unwrap();
    settle(&node).await;
    assert_eq!(counter(&node, "all").await, count);
    node.write("auth/token/revoke", r#"{"token":"t7"}"#).await.unwrap();
    assert_eq!(counter(&node, "all").await, count - 1);
    let written = node.replica.proposals.lock().len();
    settle(&node).await;
    assert_eq!(node.replica.proposals.lock().len(), written, "once is enough");
}

#[tokio::test]
async fn tokens_of_disabled_auth_methods_do_not_count() {
    let node = leader();
    node.write("sys/auth/userpass", r#"{"type":"userpass"}"#).await.unwrap();
    node.write("auth/userpass/users/ana", r#"{"password":"p"}"#).await.unwrap();
    node.write("sys/quotas/lease-count/all", r#"{"max_leases":10}"#).await.unwrap();
    token(node.write("auth/userpass/login/ana", r#"{"password":"p"}"#).await);
    token(node.write(CREATE, r#"{"ttl":"1h","policies":"a"}"#).await);
    settle(&node).await;
    assert_eq!(counter(&node, "all").await, 2);
    node.call(Operation::Delete, "sys/auth/userpass", "{}").await.unwrap();
    *node.replica.shortage.lock() =
        Some(DiskShortage { node_id: "n1".to_owned(), free_bytes: 0, accepts_deletes: true });
    settle(&node).await;
    assert_eq!(counter(&node, "all").await, 2, "nothing is written while a disk is full");
    *node.replica.shortage.lock() = None;
    settle(&node).await;
    assert_eq!(counter(&node, "all").await, 1);
    node.write("sys/removed-mounts/restore", r#"{"mount":"auth/userpass"}"#).await.unwrap();
    settle(&node).await;
    assert_eq!(counter(&node, "all").await, 2);
}

#[tokio::test]
async fn a_quota_follows_its_mount() {
    let node = leader();
    node.write("sys/quotas/rate-limit/kv", r#"{"path":"secret/data/a","rate":1}"#).await.unwrap();
    node.write("sys/quotas/lease-count/kv", r#"{"path":"secret/","max_leases":1}"#).await.unwrap();
    node.write("sys/remount", r#"{"from":"secret","to":"moved"}"#).await.unwrap();
    assert_eq!(node.data("sys/quotas/rate-limit/kv").await["path"], "moved/data/a");
    assert_eq!(node.data("sys/quotas/lease-count/kv").await["path"], "moved/");
}

#[tokio::test]
async fn tokens_are_counted_again_after_a_restore() {
    let node = leader();
    node.write("sys/quotas/lease-count/all", r#"{"max_leases":10}"#).await.unwrap();
    for _ in 0..3 {
        node.write(CREATE, r#"{"ttl":"1h","policies":"a"}"#).await.unwrap();
    }
    settle(&node).await;
    let unsealed = node.node.unsealed.lock().clone().unwrap();
    let mut txn = Transaction::new(Arc::clone(&unsealed.barrier), node.replica.state(), 0);
    let quotas = unsealed.leases.quotas(&mut txn).unwrap().unwrap();
    // The snapshot is from another generation of the state, and counts a token that was revoked
    // since.
    let restored = LeaseQuotas { generation: quotas.generation + 1, ..(*quotas).clone() };
    let record = TokenRecord { policies: vec!["a".to_owned()], ..TokenRecord::root(0) };
    let ended = counted_path(quotas.quota_for(&record, &MountTable::initial(false)).unwrap(), &[9; 32]);
    let ended: Vec<&str> = ended.iter().map(String::as_str).collect();
    let seal = |path: &[&str], kind, value: &[u8]| {
        seal_record(&unsealed.barrier, MountId::VAULT, path, kind, value).unwrap()
    };
    node.replica.shared.apply_writes(vec![
        seal(&["lease-quotas"], kind::LEASE_QUOTAS, &restored.to_bytes(4).unwrap()),
        seal(&ended, kind::COUNTED, &[1]),
    ]);
    assert_eq!(counter(&node, "all").await, 4);
    settle(&node).await;
    assert_eq!(counter(&node, "all").await, 3);
}
