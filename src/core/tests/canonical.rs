//! No spelling of a path gets around a `deny`.

use rcgen::generate_simple_self_signed;
use serde_json::{Value, json};

use super::token::{Client, auth, make, root};
use crate::{
    core::{
        pipeline::{Access, routes},
        test_replica::leader,
    },
    logical::{
        ApiError,
        Operation::{Delete, List, Read, Update},
    },
};

const OPEN: &str =
    r#"path "*" { capabilities = ["create", "read", "update", "patch", "delete", "list", "sudo"] }"#;

/// A client whose policies allow everything except the `denied` paths.
async fn limited<'a>(root: &Client<'a>, denied: &[String]) -> Client<'a> {
    let denied = denied.iter().map(|path| format!("path \"{path}\" {{ capabilities = [\"deny\"] }}\n"));
    let policy = json!({ "policy": format!("{OPEN}\n{}", denied.collect::<String>()) });
    root.write("sys/policies/acl/limited", policy).await.unwrap();
    make(root, json!({ "policies": "limited" })).await
}

#[tokio::test]
async fn deny_applies_to_paths_with_a_slash_at_the_end() {
    let node = leader();
    let guarded = routes::all().filter(|route| matches!(route.access, Access::Token | Access::Sudo));
    let paths: Vec<_> = guarded.map(|route| (route.path.replace('*', "name"), route.operations)).collect();
    let denied: Vec<String> = paths.iter().map(|(path, _)| path.clone()).collect();
    let client = limited(&root(&node), &denied).await;
    for (path, operations) in paths {
        for operation in operations {
            for slash in ["", "/"] {
                let sent = format!("{}{slash}", path.trim_end_matches('/'));
                // `sys/wrapping/unwrap` needs a policy only for a token in the body.
                let result = client.call(*operation, &sent, json!({ "token": "other" })).await;
                assert_eq!(result, Err(ApiError::PermissionDenied), "{operation:?} {sent}");
            }
        }
    }
}

#[tokio::test]
async fn deny_applies_to_every_spelling_of_a_name() {
    let node = leader();
    let root = root(&node);
    for kind in ["userpass", "approle", "cert"] {
        root.write(&format!("sys/auth/{kind}"), json!({ "type": kind })).await.unwrap();
    }
    let certificate = generate_simple_self_signed(["a".to_owned()]).unwrap().cert.pem();
    let policy = json!({ "policy": r#"path "x" { capabilities = ["read"] }"# });
    let password = json!({ "policy": r#"length = 20 rule "charset" { charset = "abc" }"# });
    let spellings =
        ["name", "name/", "Name", "NAME/", " name", "name ", "\u{a0}name", "name\u{a0}/", "\u{3000} nAme"];
    // The last column is the number of spellings that mean the same thing.
    for (folder, body, same) in [
        ("sys/mounts/", json!({ "type": "kv" }), 2),
        ("sys/auth/", json!({ "type": "userpass" }), 2),
        ("sys/policies/acl/", policy.clone(), 4),
        ("sys/policy/", policy, 4),
        ("sys/policies/password/", password, 2),
        ("sys/quotas/rate-limit/", json!({ "rate": 1_000_000 }), 2),
        ("sys/config/auditing/request-headers/", json!({}), 4),
        ("auth/token/roles/", json!({}), 2),
        ("auth/userpass/users/", json!({ "password": "p" }), 9),
        ("auth/approle/role/", json!({}), 4),
        ("auth/cert/certs/", json!({ "certificate": certificate }), 4),
        ("secret/data/", json!({ "data": { "a": 1 } }), 1),
    ] {
        let name = format!("{folder}name");
        root.write(&name, body).await.unwrap();
        let client = limited(&root, std::slice::from_ref(&name)).await;
        let mut found = 0;
        for spelling in spellings {
            let sent = format!("{folder}{spelling}");
            if root.read(&sent).await.is_ok() {
                found += 1;
                for operation in [Read, Update, Delete] {
                    let result = client.call(operation, &sent, Value::Object(Default::default())).await;
                    assert_eq!(result, Err(ApiError::PermissionDenied), "{operation:?} {sent:?}");
                }
            }
            // Requests with other spellings do not change it.
            let _other = client.call(Delete, &sent, json!({})).await;
            assert!(root.read(&name).await.is_ok(), "{sent:?}");
        }
        assert_eq!(found, same, "{folder}");
    }
}

#[tokio::test]
async fn deny_applies_to_all_spellings_below_a_user_or_role() {
    let node = leader();
    let root = root(&node);
    for (path, body) in [
        ("sys/auth/team/people", json!({ "type": "userpass" })),
        ("sys/auth/approle", json!({ "type": "approle" })),
        ("auth/team/people/users/admin", json!({ "password": "p" })),
        ("auth/approle/role/app", json!({})),
    ] {
        root.write(path, body).await.unwrap();
    }
    let denied = ["auth/team/people/users/admin*", "auth/approle/role/app*"].map(str::to_owned);
    let client = limited(&root, &denied).await;
    for (operation, path) in [
        (Update, "auth/team/people/users/Admin/password"),
        (Update, "auth/team/people/users/ admin/policies/"),
        (Update, "auth/approle/role/App/secret-id"),
        (List, "auth/approle/role/APP/secret-id"),
        (Read, "auth/approle/role/aPP/role-id/"),
    ] {
        let result = client.call(operation, path, json!({ "password": "new" })).await;
        assert_eq!(result, Err(ApiError::PermissionDenied), "{operation:?} {path}");
    }
    assert!(client.call(Update, "auth/team/people/users/Guest", json!({ "password": "p" })).await.is_ok());
    assert!(client.read("auth/team/people/users/guest").await.is_ok());
}

#[tokio::test]
async fn revoke_prefix_finds_all_logins_of_a_user() {
    for prefix in ["auth/userpass/login/ann", "auth/userpass/login/Ann/"] {
        let node = leader();
        let root = root(&node);
        root.write("sys/auth/userpass", json!({ "type": "userpass" })).await.unwrap();
        root.write("auth/userpass/users/ann", json!({ "password": "p" })).await.unwrap();
        let mut clients = Vec::new();
        for name in ["ann", "ANN", " ann"] {
            let login = root.write(&format!("auth/userpass/login/{name}"), json!({ "password": "p" })).await;
            let token = auth(login)["client_token"].as_str().unwrap().to_owned();
            clients.push(Client { node: &node, token });
        }
        assert!(clients[0].me().await.is_ok());
        root.write(&format!("sys/leases/revoke-prefix/{prefix}"), json!({})).await.unwrap();
        for client in &clients {
            assert_eq!(client.me().await, Err(ApiError::InvalidToken), "{prefix}");
        }
    }
}

#[tokio::test]
async fn capabilities_use_the_canonical_path() {
    let node = leader();
    let root = root(&node);
    root.write("sys/auth/userpass", json!({ "type": "userpass" })).await.unwrap();
    let client = limited(&root, &["auth/userpass/users/admin".to_owned()]).await;
    for (path, expected) in [("auth/userpass/users/Admin", true), ("auth/userpass/users/Ann", false)] {
        let answer = client.write("sys/capabilities-self", json!({ "path": path })).await.unwrap();
        let data = crate::core::test_replica::logical(answer).data.unwrap();
        assert_eq!(data["capabilities"] == json!(["deny"]), expected, "{path}");
        let question = json!({ "path": path, "capability": "read", "token": client.token });
        let answer = root.write("sys/policies/explain", question).await.unwrap();
        let data = crate::core::test_replica::logical(answer).data.unwrap();
        assert_eq!(data["allowed"] == json!(false), expected, "{path}");
    }
}
