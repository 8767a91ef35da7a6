//! Rules of entities, groups and identity tokens. `tests/e2e/logins` has the tests that need servers.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::{Value, json};

use super::{
    mount_view::pass,
    token::{Client, auth, make, root},
};
use crate::{
    api::vault::error_status,
    core::test_replica::{leader, logical},
    logical::{
        ApiError,
        Operation::{Delete, Read},
        ResponseBody,
    },
};

/// Returns the data of a successful response, or its whole document if it has no standard fields.
fn data(response: Result<ResponseBody, ApiError>) -> Value {
    match response.unwrap() {
        ResponseBody::NoContent => Value::Null,
        ResponseBody::Raw(document) => serde_json::from_str(&document).unwrap(),
        body => logical(body).data.into(),
    }
}

async fn post(client: &Client<'_>, path: &str, body: Value) -> Value {
    data(client.write(path, body).await)
}

async fn read(client: &Client<'_>, path: &str) -> Value {
    data(client.read(path).await)
}

async fn refused(client: &Client<'_>, path: &str, body: Value, text: &str) {
    let error = client.write(path, body).await.unwrap_err();
    assert!(error_status(&error) == 400 && error.to_string().contains(text), "{path}: {error:?}");
}

/// Logs in with the role of [`enable_approle`]. Returns the client and the id of its entity.
async fn login<'a>(root: &Client<'a>) -> (Client<'a>, String) {
    let secret_id = post(root, "auth/a/role/app/secret-id", json!({})).await["secret_id"].take();
    let auth = auth(root.write("auth/a/login", json!({ "role_id": "app", "secret_id": secret_id })).await);
    (Client { node: root.node, token: text(&auth["client_token"]) }, text(&auth["entity_id"]))
}

async fn issue(workload: &Client<'_>) -> String {
    text(&read(workload, "identity/oidc/token/shop").await["token"])
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// Creates an entity, a group or an alias, and returns its id.
async fn create(root: &Client<'_>, kind: &str, fields: Value) -> String {
    text(&post(root, &format!("identity/{kind}"), fields).await["id"])
}

async fn policy(root: &Client<'_>, name: &str, rules: &str) {
    post(root, &format!("sys/policies/acl/{name}"), json!({ "policy": rules })).await;
}

/// Enables AppRole at `mount`, with the role `app`, whose role ID is `app`. Returns the accessor.
async fn enable_approle(root: &Client<'_>, mount: &str) -> String {
    post(root, &format!("sys/auth/{mount}"), json!({ "type": "approle" })).await;
    post(root, &format!("auth/{mount}/role/app"), json!({ "role_id": "app" })).await;
    text(&read(root, &format!("sys/auth/{mount}")).await["accessor"])
}

/// Logs in with a policy that allows identity tokens. Returns the token and the path of its entity.
async fn workload<'a>(root: &Client<'a>) -> (Client<'a>, String) {
    enable_approle(root, "a").await;
    policy(root, "ids", r#"path "identity/oidc/token/*" { capabilities = ["read"] }"#).await;
    let (token, id) = login(root).await;
    let entity = format!("identity/entity/id/{id}");
    post(root, &entity, json!({ "policies": "ids" })).await;
    (token, entity)
}

/// Returns the header (0) or the claims (1) of a token.
fn part(token: &str, index: usize) -> Value {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(index).unwrap()).unwrap()).unwrap()
}

/// Returns why a token is not active, or `active`.
async fn state(root: &Client<'_>, token: &str) -> String {
    let answer = post(root, "identity/oidc/introspect", json!({ "token": token, "client_id": "shop" })).await;
    if answer["active"] == true { "active".to_owned() } else { text(&answer["error"]) }
}

#[tokio::test]
async fn no_spelling_passes_a_deny_or_gives_root() {
    let node = leader();
    let root = root(&node);
    let rules = r#"path "identity/*" { policy = "write" }
                   path "identity/entity/name/Admin" { capabilities = ["deny"] }
                   path "identity/+/+/Boss" { capabilities = ["deny"] }
                   path "identity/group/name/admins" { capabilities = ["deny"] }"#;
    policy(&root, "manager", rules).await;
    let manager = make(&root, json!({ "policies": "manager" })).await;
    let admin = create(&root, "entity", json!({ "name": "Admin" })).await;
    let denied = ["entity/name/Admin", "entity/name/admin", "entity/name/ADMIN", "group/name/Admins"];
    for path in
        denied.into_iter().chain(["entity/name/Boss", "group/name/boss", "import/entity", "import/group"])
    {
        let error = manager.write(&format!("identity/{path}"), json!({})).await.unwrap_err();
        assert_eq!(error_status(&error), 403, "{path}");
    }
    post(&manager, "identity/entity/name/other", json!({ "id": admin, "disabled": true })).await;
    assert_eq!(read(&root, "identity/entity/name/aDMIN").await["disabled"], false);
    for path in ["identity/entity", "identity/group"] {
        for name in ["root", " ROOT ", "a,Root"] {
            refused(&manager, path, json!({ "policies": name }), "cannot contain root").await;
        }
    }
}

#[tokio::test]
async fn another_character_with_the_same_lower_case_is_another_alias() {
    let node = leader();
    let root = root(&node);
    let accessor = enable_approle(&root, "a").await;
    let kate = create(&root, "entity-alias", json!({ "name": "kate", "mount_accessor": accessor })).await;
    // The second name begins with the Kelvin sign.
    for (name, is_kate) in [("KATE", true), ("\u{212a}ate", false)] {
        let query = json!({ "alias_name": name, "alias_mount_accessor": accessor });
        let found = post(&root, "identity/lookup/entity", query).await;
        assert_eq!(found["aliases"][0]["id"] == kate, is_kate, "{name}");
    }
}

#[tokio::test]
async fn merge_does_not_revive_the_tokens_of_a_disabled_entity() {
    let node = leader();
    let root = root(&node);
    enable_approle(&root, "a").await;
    policy(&root, "team", r#"path "secret/data/team" { policy = "read" }"#).await;
    let (token, from) = login(&root).await;
    let to = create(&root, "entity", json!({ "name": "to", "policies": "team" })).await;
    post(&root, &format!("identity/entity/id/{from}"), json!({ "disabled": true })).await;
    let merge = json!({ "from_entity_ids": [from], "to_entity_id": to, "force": true });
    refused(&root, "identity/entity/merge", merge.clone(), "is disabled").await;
    assert_eq!(error_status(&token.read("secret/data/team").await.unwrap_err()), 403);

    post(&root, "identity/entity/name/to", json!({ "disabled": true })).await;
    post(&root, "identity/entity/merge", merge).await;
    assert_eq!(error_status(&token.read("secret/data/team").await.unwrap_err()), 403);
}

#[tokio::test]
async fn restrictions_of_keys_roles_and_tokens_apply() {
    let node = leader();
    let root = root(&node);
    let (token, entity) = workload(&root).await;
    let (key, role) = ("identity/oidc/key/apps", "identity/oidc/role/shop");
    post(&root, key, json!({ "algorithm": "ES256", "allowed_client_ids": "other" })).await;
    post(&root, role, json!({ "key": "apps", "client_id": "shop" })).await;
    for (path, body, error) in [
        (key, json!({ "algorithm": "HS256" }), "unknown signing algorithm"),
        (key, json!({ "rotation_period": 59 }), "at least one minute"),
        (key, json!({ "verification_ttl": "1h" }), "roles with a token ttl greater than 3600"),
        (role, json!({ "ttl": "25h" }), "longer than the verification_ttl"),
        (role, json!({ "key": "none" }), "cannot find key"),
        (role, json!({ "template": r#"{"sub": 1}"# }), "\"sub\" not allowed"),
        (role, json!({ "template": r#"{"a": {{identity.entity.age}} }"# }), "no value could be found"),
        (role, json!({ "template": r#"{"a": "{{identity.entity.groups.names}}"}"# }), "within quotes"),
        ("identity/oidc/config", json!({ "issuer": "https://a.example/b" }), "invalid issuer"),
        ("identity/oidc/provider/default", json!({}), "the OIDC provider is not supported"),
    ] {
        refused(&root, path, body, error).await;
    }
    let error =
        async |operation, path: &str| root.call(operation, path, json!({})).await.unwrap_err().to_string();
    assert!(error(Delete, key).await.contains("these roles: shop"));
    assert!(error(Read, "identity/oidc/token/shop").await.contains("allowed client ID"));
    post(&root, key, json!({ "allowed_client_ids": "shop,other" })).await;
    assert!(error(Read, "identity/oidc/token/shop").await.contains("no entity"));

    // A rotation keeps tokens valid for its verification_ttl, and the new signer was published before.
    let (first, published) =
        (issue(&token).await, read(&root, "identity/oidc/.well-known/keys").await.to_string());
    post(&root, "identity/oidc/key/apps/rotate", json!({ "verification_ttl": 5 })).await;
    assert_eq!(state(&root, &first).await, "active");
    let second = issue(&token).await;
    assert!(part(&second, 0) != part(&first, 0) && published.contains(&text(&part(&second, 0)["kid"])));
    post(&root, "identity/oidc/key/apps/rotate", json!({ "verification_ttl": 0 })).await;
    assert!(state(&root, &second).await.contains("signature"));

    let third = issue(&token).await;
    post(&root, role, json!({ "ttl": 1 })).await;
    let short = issue(&token).await;
    post(&root, role, json!({ "ttl": 60, "client_id": "other" })).await;
    assert!(state(&root, &issue(&token).await).await.contains("(aud)"));
    pass(&node, 30).await;
    assert!(state(&root, &short).await.contains("(exp)"));
    assert!(state(&root, &first).await.contains("signature"));
    post(&root, &entity, json!({ "disabled": true })).await;
    assert_eq!(state(&root, &third).await, "entity is disabled");
    post(&root, "identity/oidc/config", json!({ "issuer": "https://a.example" })).await;
    assert!(state(&root, &third).await.contains("(iss)"));
    post(&root, role, json!({ "key": "default" })).await;
    root.call(Delete, key, json!({})).await.unwrap();
}

#[tokio::test]
async fn keys_rotate_on_schedule() {
    let node = leader();
    let root = root(&node);
    let (token, _) = workload(&root).await;
    post(&root, "identity/oidc/key/default", json!({ "rotation_period": 60, "verification_ttl": 600 })).await;
    post(&root, "identity/oidc/role/shop", json!({ "key": "default", "ttl": 600, "client_id": "shop" }))
        .await;
    let first = issue(&token).await;
    let keys = async || read(&root, "identity/oidc/.well-known/keys").await["keys"].as_array().unwrap().len();
    pass(&node, 30).await;
    assert_eq!(keys().await, 2);
    pass(&node, 45).await;
    // The new key is generated in the background.
    let rotated = async {
        while keys().await != 3 {
            tokio::time::sleep(Duration::from_millis(20)).await;
            pass(&node, 0).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), rotated).await.expect("the key is rotated");
    assert_ne!(part(&issue(&token).await, 0), part(&first, 0));
    assert_eq!(state(&root, &first).await, "active");
}
