//! One authorization for every form of a name, and for the endpoints that Vault does not have.

use proptest::{prelude::*, sample::select, strategy::ValueTree, test_runner::TestRunner};
use serde_json::{Map, Value, json};

use super::token::{Client, make, root};
use crate::{
    core::{
        pipeline::{Access, routes},
        registry,
        test_replica::{TestNode, leader, logical},
    },
    logical::{
        ApiError,
        Operation::{self, Delete, List, Patch, Read, Update},
    },
};

const ALL: [&str; 7] = ["create", "read", "update", "patch", "delete", "list", "sudo"];
const MOUNTS: [&str; 8] = [
    "transit",
    "auth/userpass",
    "auth/approle",
    "auth/cert",
    "auth/jwt",
    "auth/kubernetes",
    "auth/ldap",
    "identity",
];

/// A vault with all engines, and the key `prod` with the alias `Name`.
async fn vault() -> TestNode {
    let node = leader();
    node.write("sys/mounts/transit", r#"{"type":"transit"}"#).await.unwrap();
    for method in MOUNTS.iter().filter_map(|mount| mount.strip_prefix("auth/")) {
        root(&node).write(&format!("sys/auth/{method}"), json!({ "type": method })).await.unwrap();
    }
    node.write("transit/keys/prod", r#"{"aliases":"Name","description":"private"}"#).await.unwrap();
    node
}

/// Returns a client whose only policy has these patterns with their capabilities.
async fn with_rules<'a>(node: &'a TestNode, rules: &[(&str, &[&str])]) -> Client<'a> {
    let rules = rules.iter().map(|(path, granted)| ((*path).to_owned(), json!({ "capabilities": granted })));
    let policy = json!({ "path": rules.collect::<Map<_, _>>() }).to_string();
    root(node).write("sys/policies/acl/tested", json!({ "policy": policy })).await.unwrap();
    make(&root(node), json!({ "policies": "tested", "no_default_policy": true })).await
}

async fn is_denied(client: &Client<'_>, operation: Operation, path: &str, data: Value) -> bool {
    client.call(operation, path, data).await == Err(ApiError::PermissionDenied)
}

async fn ask_about(client: &Client<'_>, endpoint: &str, mut fields: Value) -> Value {
    fields["token"] = client.token.as_str().into();
    logical(root(client.node).write(endpoint, fields).await.unwrap()).data.into()
}

#[tokio::test]
async fn policy_for_vault_protects_a_key_from_our_endpoints() {
    let node = vault().await;
    let rules = [
        ("transit/*", &ALL[..6]),
        ("transit/keys/+/config", &["deny"]),
        ("transit/keys/+/import", &["deny"]),
        ("transit/keys/prod", &["deny"]),
    ];
    let client = with_rules(&node, &rules).await;
    for (operation, path) in [
        (Update, "keys/prod/disable"),
        (Update, "keys/prod/metadata"),
        (Read, "keys/prod/metadata"),
        (Delete, "keys/prod/scheduled"),
        (Update, "keys/new/import-kes"),
    ] {
        assert!(is_denied(&client, operation, &format!("transit/{path}"), json!({})).await, "{path}");
    }
    let listed = logical(client.call(List, "transit/metadata/", json!({})).await.unwrap()).data.unwrap();
    assert_eq!(listed["key_info"], json!({ "prod": { "name": "prod" } }));
    client.write("transit/keys/own", json!({ "deletion_allowed": true })).await.unwrap();
    let scheduled = client.call(Delete, "transit/keys/own/scheduled", json!({})).await;
    assert!(scheduled.unwrap_err().to_string().contains("deletion is not allowed"));

    let limited = r#"path "transit/keys/*" { capabilities = ["update"] allowed_parameters = { auto_rotate_period = [] } }"#;
    root(&node).write("sys/policies/acl/tested", json!({ "policy": limited })).await.unwrap();
    assert!(is_denied(&client, Update, "transit/keys/prod/disable", json!({})).await);

    let client = with_rules(&node, &[("transit/keys/+/disable", &["update"])]).await;
    client.write("transit/keys/prod/disable", json!({})).await.unwrap();
}

#[tokio::test]
async fn alias_needs_the_right_to_create_its_name() {
    let node = vault().await;
    let settings = json!({ "aliases": "payroll", "exportable": true, "allow_plaintext_backup": true, "deletion_allowed": true });
    root(&node).write("transit/keys/a-old", settings).await.unwrap();
    let backup = node.data("transit/backup/a-old").await;
    node.call(Delete, "transit/keys/a-old", "{}").await.unwrap();
    let client =
        with_rules(&node, &[("transit/keys/a-*", &["update"]), ("transit/restore/a-*", &["update"])]).await;
    client.write("transit/keys/a-1", json!({ "aliases": "a-2" })).await.unwrap();
    for path in ["keys/a-3", "keys/a-3/import", "keys/a-1/metadata"] {
        for aliases in [json!("a-4, payroll"), json!(["payroll"])] {
            assert!(
                is_denied(&client, Update, &format!("transit/{path}"), json!({ "aliases": aliases })).await,
                "{path}"
            );
        }
    }
    client.write("transit/restore/a-old", backup).await.unwrap();
    assert_eq!(node.read("transit/keys/payroll").await, Err(ApiError::NotFound));
}

#[tokio::test]
async fn deny_on_a_name_or_an_alias_refuses() {
    let node = vault().await;
    for denied in ["transit/hmac/Name", "transit/hmac/prod"] {
        let client = with_rules(&node, &[("*", &ALL), (denied, &["deny"])]).await;
        assert!(is_denied(&client, Update, "transit/hmac/Name", json!({ "input": "" })).await, "{denied}");
        let shown = ask_about(&client, "sys/capabilities", json!({ "path": "transit/hmac/Name" })).await;
        assert_eq!(shown["capabilities"], json!(["deny"]));
    }
}

#[tokio::test]
async fn rules_ignore_case_where_the_engine_does() {
    let node = vault().await;
    for folder in [
        "auth/ldap/groups",
        "auth/ldap/users",
        "auth/userpass/users",
        "auth/jwt/role",
        "auth/approle/role",
        "auth/kubernetes/role",
        "auth/cert/certs",
        "sys/policies/acl",
        "identity/group/name",
    ] {
        let client = with_rules(&node, &[("*", &ALL), (&format!("{folder}/Admins"), &["deny"])]).await;
        for name in ["Admins", "admins", "ADMINS"] {
            assert!(
                is_denied(&client, Delete, &format!("{folder}/{name}"), json!({})).await,
                "{folder}/{name}"
            );
        }
        let client = with_rules(&node, &[(&format!("{folder}/Admins"), &ALL)]).await;
        assert!(!is_denied(&client, Delete, &format!("{folder}/Admins"), json!({})).await, "{folder}");
    }
    node.write("auth/ldap/config", r#"{"url":"ldap://a","case_sensitive_names":true}"#).await.unwrap();
    let client = with_rules(&node, &[("auth/ldap/groups/R&D/Lab", &ALL)]).await;
    client.write("auth/ldap/groups/R&D/Lab", json!({ "policies": "p" })).await.unwrap();
    assert!(is_denied(&client, Read, "auth/ldap/groups/r&d/lab", json!({})).await);
    assert_eq!(node.list("auth/ldap/groups/").await.unwrap(), ["R&D/Lab"]);
}

#[tokio::test]
async fn deny_applies_to_a_name_in_the_body() {
    let node = vault().await;
    let rules = [
        ("*", &ALL[..]),
        ("identity/entity/name/Admin", &["deny"]),
        ("identity/entity/id/e1", &["deny"]),
        ("sys/mounts/transit", &["deny"]),
    ];
    let client = with_rules(&node, &rules).await;
    for (path, body) in [
        ("identity/entity", json!({ "name": "admin" })),
        ("identity/entity/name/other", json!({ "name": "ADMIN" })),
        ("identity/lookup/entity", json!({ "name": "Admin" })),
        ("identity/entity-alias", json!({ "canonical_id": "e1" })),
        ("identity/entity/merge", json!({ "from_entity_ids": "e2,e1" })),
        ("sys/remount", json!({ "from": "/transit/", "to": "mine" })),
    ] {
        assert!(is_denied(&client, Update, path, body).await, "{path}");
    }
    let client = with_rules(&node, &[("identity/*", &["deny"]), ("identity/entity", &["update"])]).await;
    client.write("identity/entity", json!({ "name": "ana" })).await.unwrap();
}

#[tokio::test]
async fn import_needs_the_right_for_the_endpoint_of_vault() {
    let node = vault().await;
    for kind in ["entity", "group", "entity-alias", "group-alias", "mfa-method"] {
        let path = format!("identity/import/{kind}");
        let usual = format!("identity/{}*", kind.replace("mfa-", "mfa/"));
        let client = with_rules(&node, &[("identity/*", &ALL), (&usual, &["deny"])]).await;
        assert!(is_denied(&client, Update, &path, json!({})).await, "{path}");
        let client = with_rules(&node, &[(&path, &ALL)]).await;
        assert!(!is_denied(&client, Update, &path, json!({})).await, "{path}");
    }
}

#[tokio::test]
async fn deny_for_a_mount_holds_while_it_is_disabled() {
    let node = vault().await;
    node.call(Delete, "sys/mounts/transit", "{}").await.unwrap();
    let id = node.data("sys/removed-mounts").await.as_object().unwrap().keys().next().unwrap().clone();
    let client =
        with_rules(&node, &[("*", &ALL), ("sys/mounts/transit", &["deny"]), ("sys/auth/ldap", &["deny"])])
            .await;
    let restored =
        client.write("sys/removed-mounts/restore", json!({ "mount": "transit", "to": "mine" })).await;
    let deleted = client.call(Delete, &format!("sys/removed-mounts/{id}"), json!({})).await;
    for refused in [restored, deleted] {
        assert!(refused.unwrap_err().to_string().contains("on sys/mounts/transit"));
    }
    assert!(
        is_denied(&client, Update, "sys/remount", json!({ "from": "auth/ldap", "to": "auth/mine" })).await
    );
}

#[tokio::test]
async fn client_without_a_token_learns_no_name_behind_an_alias() {
    let node = vault().await;
    node.write("sys/quotas/rate-limit/q", r#"{"path":"transit/hmac/prod","rate":1,"interval":"1h"}"#)
        .await
        .unwrap();
    let stranger = Client { node: &node, token: "hvs.unknown".to_owned() };
    for _ in 0..3 {
        assert_eq!(stranger.write("transit/hmac/Name", json!({})).await, Err(ApiError::InvalidToken));
    }
}

/// Returns a path for each operation of each route that needs a policy.
fn all_requests() -> Vec<(Operation, String, Access)> {
    let mounts = registry::mounts_at_default_paths().unwrap();
    let of_engines = mounts.mounts.iter().flat_map(|mount| {
        registry::routes(mount)
            .iter()
            .map(|route| (format!("{}{}", mount.path, route.path), route.operations, route.access))
    });
    let all =
        routes::all().map(|route| (route.path.to_owned(), route.operations, route.access)).chain(of_engines);
    // These end the token or the vault, need a body or a node, or generate an RSA key.
    let left_out = [
        "sys/seal",
        "revoke-self",
        "revoke-prefix",
        "revoke-force",
        "snapshot",
        "wrapping",
        "oidc/",
        "bootstrap",
    ];
    let all = all.filter(|(path, _, access)| {
        matches!(access, Access::Token | Access::Sudo) && !left_out.iter().any(|part| path.contains(part))
    });
    let requests = all.flat_map(|(path, operations, access)| {
        let segments: Vec<_> =
            path.split('/').map(|part| if part.starts_with(['{', '*']) { "Name" } else { part }).collect();
        let path = segments.join("/");
        operations.iter().map(move |operation| {
            (*operation, format!("{path}{}", if *operation == List { "/" } else { "" }), access)
        })
    });
    requests.collect()
}

#[tokio::test]
async fn capabilities_and_explanations_agree_with_requests() {
    let requests = all_requests();
    let paths: Vec<_> = requests.iter().map(|(_, path, _)| path.clone()).collect();
    let pattern = (select(paths), select(vec!["Name", "name", "prod", "+"]), any::<bool>())
        .prop_map(|(path, name, is_prefix)| path.replace("Name", name) + if is_prefix { "*" } else { "" });
    let granted = prop_oneof![Just(vec!["deny"]), proptest::sample::subsequence(ALL.to_vec(), 1..7)];
    let (policies, mut runner) =
        (proptest::collection::vec((pattern, granted), 150), TestRunner::deterministic());
    let mut outcomes = [0, 0];
    for _ in 0..4 {
        let (node, random) = (vault().await, policies.new_tree(&mut runner).unwrap().current());
        let random = random.iter().filter(|(pattern, _)| !pattern.contains("+*"));
        let rules: Vec<_> = [("*", &ALL[..])]
            .into_iter()
            .chain(random.map(|(path, granted)| (path.as_str(), &granted[..])))
            .collect();
        let client = with_rules(&node, &rules).await;
        for (operation, path, access) in &requests {
            let needed: &[&str] = match operation {
                Update => &["create", "update"],
                Read => &["read"],
                List => &["list"],
                Patch => &["patch"],
                _ => &["delete"],
            };
            let shown = ask_about(&client, "sys/capabilities", json!({ "paths": [path] })).await;
            let has =
                |capability: &str| shown["capabilities"].as_array().unwrap().contains(&capability.into());
            let mut answers = Vec::new();
            for capability in needed {
                let explained = ask_about(
                    &client,
                    "sys/policies/explain",
                    json!({ "path": path, "capability": capability }),
                )
                .await;
                answers.push((
                    explained["allowed"] == true,
                    has(capability) && (*access != Access::Sudo || has("sudo")),
                ));
            }
            let is_allowed = !is_denied(&client, *operation, path, json!({})).await;
            // A POST needs one of two capabilities, depending on whether its object exists.
            assert!(
                answers.contains(&(is_allowed, is_allowed)),
                "{operation:?} {path}: {is_allowed} {answers:?}"
            );
            outcomes[usize::from(is_allowed)] += 1;
        }
    }
    assert!(outcomes.iter().all(|count| *count > 200), "{outcomes:?}");
}
