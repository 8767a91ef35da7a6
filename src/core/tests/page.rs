//! Tests of the parameters `after` and `limit` of lists.

use std::sync::Arc;

use keystead_raft::Consensus as _;
use serde_json::{Value, json};

use crate::{
    barrier::MountId,
    core::test_replica::{TestNode, leader, logical},
    logical::{ApiError, Operation, Page, record::kind},
    state::{Transaction, seal_record},
};

/// Returns the keys of a page. Empty for status 404.
async fn page(node: &TestNode, path: &str, query: Value) -> Vec<String> {
    let listed = match node.call(Operation::List, path, &query.to_string()).await {
        Err(ApiError::NotFound) => return Vec::new(),
        listed => logical(listed.unwrap()),
    };
    assert!(listed.warnings.is_empty(), "{path}: {:?}", listed.warnings);
    serde_json::from_value(listed.data.unwrap()["keys"].clone()).unwrap()
}

#[tokio::test]
async fn every_list_has_pages() {
    let node = leader();
    node.write("sys/mounts/kv", r#"{"type":"kv"}"#).await.unwrap();
    node.write("sys/auth/approle", r#"{"type":"approle"}"#).await.unwrap();
    for name in ["c", "a", "e", "b", "d"] {
        for (folder, body) in [
            ("secret/data", r#"{"data":{}}"#),
            ("kv", r#"{"a":1}"#),
            ("cubbyhole", r#"{"a":1}"#),
            ("auth/approle/role", "{}"),
            ("auth/token/roles", "{}"),
            ("sys/policies/acl", r##"{"policy":"# none"}"##),
        ] {
            node.write(&format!("{folder}/{name}"), body).await.unwrap();
        }
        let quota = json!({ "rate": 1000, "path": format!("kv/{name}") });
        node.write(&format!("sys/quotas/rate-limit/{name}"), &quota.to_string()).await.unwrap();
        node.write("auth/token/create", r#"{"ttl":"1h","policies":"a"}"#).await.unwrap();
    }
    for path in [
        "secret/metadata",
        "kv",
        "cubbyhole",
        "auth/approle/role",
        "auth/token/roles",
        "auth/token/accessors",
        "sys/policies/acl",
        "sys/policy",
        "sys/quotas/rate-limit",
        "sys/leases/lookup/auth/token/create",
        "sys/plugins/catalog/auth",
        "sys/version-history",
    ] {
        let mut all = node.list(path).await.unwrap();
        all.sort();
        let mut after = "";
        for expected in all.chunks(2) {
            assert_eq!(page(&node, path, json!({ "after": after, "limit": "2" })).await, expected, "{path}");
            after = expected.last().unwrap();
        }
        assert!(page(&node, path, json!({ "after": after })).await.is_empty(), "{path}");
    }
}

#[tokio::test]
async fn pages_follow_the_order_of_the_keys() {
    let node = leader();
    for name in ["a", "a-b", "a/x", "a0"] {
        node.write(&format!("secret/data/{name}"), r#"{"data":{}}"#).await.unwrap();
    }
    for (query, expected) in [
        (json!({ "limit": "2" }), &["a", "a-b"][..]),
        (json!({ "after": "a-b", "limit": "1" }), &["a/"]),
        (json!({ "after": "a/" }), &["a0"]),
        (json!({ "after": "a.", "limit": "0" }), &["a/", "a0"]),
        (json!({ "after": "a.", "limit": "-1" }), &["a/", "a0"]),
    ] {
        assert_eq!(page(&node, "secret/metadata", query.clone()).await, expected, "{query}");
    }
    let refused = node.call(Operation::List, "secret/metadata", r#"{"limit":"many"}"#).await;
    assert!(refused.unwrap_err().to_string().contains("\"limit\""));
}

#[tokio::test]
async fn a_page_of_a_long_folder_needs_little_memory() {
    let node = leader();
    let (unsealed, _) = node.core.open().unwrap();
    let add = |numbers: std::ops::Range<u32>| {
        let record = |n: u32| {
            seal_record(&unsealed.barrier, MountId::VAULT, &["long", &format!("{n:04}")], kind::ENGINE, b"")
        };
        node.replica.shared.apply_writes(numbers.map(|n| record(n).unwrap()).collect());
    };
    (0..25).for_each(|n| add(n * 200..(n + 1) * 200));
    let mut txn = Transaction::new(Arc::clone(&unsealed.barrier), node.replica.state(), 0);
    let page = Page { after: "0100".to_owned(), limit: Some(2) };
    let names = txn.list_page(MountId::VAULT, &["long"], &page).unwrap();
    assert_eq!(names.iter().map(|entry| entry.name.as_str()).collect::<Vec<_>>(), ["0101", "0102"]);
    assert!(names.capacity() <= 2_048, "room for {} names", names.capacity());
    add(5_000..5_001);
    assert!(txn.reads_are_current().unwrap(), "a write does not make the listing start again");
}
