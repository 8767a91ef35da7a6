//! The forms for secrets, keys and policies.

use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{Browser, api, assert_page, hidden_field, token_with, with_console};
use crate::common::one_node;

fn edit<'a>(revision: &'a str, value: &'a str) -> [(&'a str, &'a str); 5] {
    [
        ("action", "save"),
        ("opened_revision", revision),
        ("rows", "1"),
        ("name.0", "password"),
        ("value.0", value),
    ]
}

#[tokio::test]
async fn one_of_32_simultaneous_edits_is_saved() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    cluster.at(0).put("db", &json!({ "password": "first" })).await.unwrap();
    let browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    let url = "/ui/secrets/secret/db?view=edit";
    let revision = hidden_field(&browser.get(url).await, "opened_revision");
    let values: Vec<_> = (0..32).map(|number| format!("typed-{number}")).collect();
    let pages =
        join_all(values.iter().map(async |value| browser.clone().post(url, &edit(&revision, value)).await))
            .await;
    let (saved, refused): (Vec<_>, Vec<_>) =
        values.iter().zip(&pages).partition(|(_, page)| page.status == 303);
    assert_eq!(saved.len(), 1);
    assert_eq!(
        api(&cluster, "GET", "secret/data/db", Value::Null).await["data"]["data"]["password"],
        *saved[0].0
    );
    for (value, page) in refused {
        assert_page(page, 400, &format!("{value}</textarea>"));
    }
}

#[tokio::test]
async fn a_mount_without_versions_also_notices_a_change() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    api(&cluster, "PUT", "sys/mounts/old", json!({ "type": "kv" })).await;
    api(&cluster, "PUT", "old/db", json!({ "password": "first" })).await;
    let mut browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    let url = "/ui/secrets/old/db?view=edit";
    let revision = hidden_field(&browser.get(url).await, "opened_revision");
    assert_eq!(browser.post(url, &edit(&revision, "two\r\nlines")).await.status, 303);
    assert_page(&browser.post(url, &edit(&revision, "late")).await, 400, "has changed since you opened it");
    assert_eq!(
        api(&cluster, "GET", "old/db", Value::Null).await["data"],
        json!({ "password": "two\nlines" })
    );
}

#[tokio::test]
async fn an_editor_notices_that_its_object_was_deleted() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let rules = r#"path "a" { capabilities = ["read"] }"#;
    api(&cluster, "PUT", "sys/policies/acl/app", json!({ "policy": rules })).await;
    cluster.at(0).put("db", &json!({ "password": "first" })).await.unwrap();
    let mut browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    for (url, path) in [
        ("/ui/access/policy?name=app", "sys/policies/acl/app"),
        ("/ui/secrets/secret/db?view=edit", "secret/metadata/db"),
    ] {
        let revision = hidden_field(&browser.get(url).await, "opened_revision");
        api(&cluster, "DELETE", path, Value::Null).await;
        // A deleted secret begins at version 1 again.
        if path.starts_with("secret") {
            cluster.at(0).put("db", &json!({ "password": "unseen" })).await.unwrap();
        }
        let mut form = [&edit(&revision, "mine")[..], &[("policy", rules)]].concat();
        let refused = browser.post(url, &form).await;
        assert_page(&refused, 400, "has changed since you opened it");
        let current = hidden_field(&refused, "replaced_revision");
        form.push(("replaced_revision", &current));
        assert_eq!(browser.post(url, &form).await.status, 303, "the user has agreed to replace it");
    }
}

#[tokio::test]
async fn a_token_that_cannot_read_must_agree_to_overwrite() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    api(&cluster, "PUT", "sys/mounts/old", json!({ "type": "kv" })).await;
    api(&cluster, "PUT", "old/db", json!({ "password": "first" })).await;
    let token = token_with(&cluster, r#"path "old/*" { capabilities = ["create", "update"] }"#).await;
    let mut browser = Browser::logged_in(cluster.at(0), &token).await;
    let stored = async || api(&cluster, "GET", "old/db", Value::Null).await["data"]["password"].clone();
    let (url, mut form) = ("/ui/secrets/old/?view=new", [&edit("0", "mine")[..], &[("name", "db")]].concat());
    let refused = browser.post(url, &form).await;
    assert_page(&refused, 400, "may exist, but your token may not read it");
    assert_eq!(stored().await, "first");

    let revision = hidden_field(&refused, "replaced_revision");
    form.push(("replaced_revision", &revision));
    assert_eq!(browser.post(url, &form).await.status, 303);
    assert_eq!(stored().await, "mine");
}

#[tokio::test]
async fn a_wrong_path_names_its_cause() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    assert_page(&browser.get("/ui/secrets/secret/stripe").await, 404, "does not search in folders");
}

#[tokio::test]
async fn an_ended_session_keeps_the_input() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let policy = json!({ "policy": r#"path "secret/*" { capabilities = ["create", "read"] }"# });
    api(&cluster, "PUT", "sys/policies/acl/writer", policy).await;
    api(&cluster, "PUT", "sys/auth/userpass", json!({ "type": "userpass" })).await;
    api(&cluster, "PUT", "auth/userpass/users/ana", json!({ "password": "p", "policies": "writer" })).await;
    let log_in = async || {
        let login = api(&cluster, "PUT", "auth/userpass/login/ana", json!({ "password": "p" })).await;
        login["auth"]["client_token"].as_str().unwrap().to_owned()
    };
    let token = log_in().await;
    let mut browser = Browser::logged_in(cluster.at(0), &token).await;
    api(&cluster, "PUT", "auth/token/revoke", json!({ "token": token })).await;
    let (url, form) = ("/ui/secrets/secret/db?view=edit", edit("0", "typed-value"));
    let page = browser.post(url, &form).await;
    assert_page(&page, 403, "Your session has ended");
    assert_page(&page, 403, "typed-value");

    browser.post("/ui/login", &[("method", "token"), ("token", &log_in().await)]).await;
    assert_eq!(browser.post(url, &form).await.status, 303, "the old form works after a new login");
}

#[tokio::test]
async fn an_irreversible_deletion_needs_the_name() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    cluster.at(0).put("app/db", &json!({ "password": "first" })).await.unwrap();
    let mut browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    assert_eq!(
        browser.get("/ui/secrets/secret/app").await.header("location"),
        Some("/ui/secrets/secret/app/")
    );
    let mut send = async |action, name| {
        browser
            .post("/ui/secrets/secret/app/db", &[("action", action), ("version", "1"), ("confirm", name)])
            .await
    };
    for action in ["destroy", "delete-all"] {
        assert_page(&send(action, "other").await, 400, "Nothing was done");
    }
    for (action, is_readable) in [("delete", false), ("undelete", true), ("destroy", false)] {
        assert_eq!(send(action, if action == "destroy" { "db" } else { "" }).await.status, 303, "{action}");
        assert_eq!(cluster.at(0).get("app/db").await.unwrap().is_some(), is_readable, "{action}");
    }
    assert_page(&send("undelete", "").await, 400, "it is destroyed");
}

#[tokio::test]
async fn large_secrets_and_folders_have_small_pages() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let node = cluster.at(0);
    for filler in ["<", "\n>"] {
        let fields = (0..2_000).map(|number| (number.to_string(), json!(filler.repeat(20))));
        node.put("large", &Value::Object(fields.collect())).await.unwrap();
    }
    join_all((0..60).map(async |number| node.put(&format!("s{number:02}"), &json!({})).await.unwrap())).await;
    let browser = Browser::logged_in(node, &cluster.keys().root_token).await;
    for (end, text) in [
        ("large", "do not fit on this page"),
        ("large?view=differences&from=1&to=2", "do not fit on this page"),
        ("", "href=\"?after=s48\""),
        ("?after=s48", ">s59<"),
    ] {
        let page = browser.get(&format!("/ui/secrets/secret/{end}")).await;
        assert_page(&page, 200, text);
        assert!(page.body.len() < 170_000, "{end}: {} bytes", page.body.len());
    }
}

#[tokio::test]
async fn a_key_goes_through_its_life_cycle() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    api(&cluster, "PUT", "sys/mounts/transit", json!({ "type": "transit" })).await;
    let mut browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    for (name, kind, status) in [
        ("orders", "aes256-gcm96", 303),
        ("orders", "ed25519", 400),
        ("orders/rotate", "ed25519", 400),
        ("quantum", "ml-dsa 44", 303),
        ("mac", "hmac", 303),
    ] {
        let page = browser.post("/ui/keys/transit/?view=new", &[("name", name), ("type", kind)]).await;
        assert_eq!(page.status, status, "{name}: {}", page.text());
    }
    let url = "/ui/keys/transit/orders";
    assert_page(&browser.post(url, &[("action", "encrypt"), ("input", "hello")]).await, 200, "vault:v1:");
    api(&cluster, "PUT", "transit/keys/orders/metadata", json!({ "aliases": ["shop"] })).await;
    assert_eq!(browser.get("/ui/keys/transit/shop").await.header("location"), Some(url));
    assert_page(&browser.post(url, &[("action", "disable")]).await, 400, "Nothing was done");
    for (action, state) in [
        ("rotate", "enabled"),
        ("schedule-deletion", "pending-deletion"),
        ("cancel-deletion", "disabled"),
        ("enable", "enabled"),
    ] {
        assert_eq!(
            browser.post(url, &[("action", action), ("confirm", "orders"), ("days", "7")]).await.status,
            303
        );
        let key = api(&cluster, "GET", "transit/keys/orders/metadata", Value::Null).await;
        assert_eq!((&key["data"]["state"], &key["data"]["latest_version"]), (&json!(state), &json!(2)));
    }
    assert_page(
        &browser.post(url, &[("action", "rotate"), ("version", "1")]).await,
        400,
        "was rotated a moment ago",
    );
}

#[tokio::test]
async fn rotating_a_wallet_key_needs_its_name() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    api(&cluster, "PUT", "sys/mounts/transit", json!({ "type": "transit" })).await;
    api(&cluster, "PUT", "transit/keys/wallet", json!({ "type": "ecdsa-secp256k1" })).await;
    let metadata = api(&cluster, "GET", "transit/keys/wallet/metadata", Value::Null).await;
    let mut browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    let url = "/ui/keys/transit/wallet";
    assert_page(&browser.get(url).await, 200, metadata["data"]["ethereum_address"].as_str().unwrap());
    assert_page(&browser.post(url, &[("action", "rotate")]).await, 400, "Nothing was done");
    assert_eq!(browser.post(url, &[("action", "rotate"), ("confirm", "wallet")]).await.status, 303);
}

#[tokio::test]
async fn the_policy_editor_names_the_wrong_line() {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let mut browser = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    for (text, line) in [
        ("path \"a\" {\n\n  capabilities = [\"raed\"]\n}", 3),
        ("\npath \"a\" {\n  capabilities = [\"read\"]\n  colour = 1\n}", 4),
        ("\npath \"a/{{b\" {\n  capabilities = [\"read\"]\n}", 2),
    ] {
        let page = browser.post("/ui/access/policy", &[("name", "app"), ("policy", text)]).await;
        assert_page(&page, 400, &format!("The mistake is in line {line}:"));
    }
    let existing = [("name", "default"), ("policy", "path \"a\" { capabilities = [\"read\"] }")];
    assert_page(&browser.post("/ui/access/policy", &existing).await, 400, "A policy with this name exists");
}
