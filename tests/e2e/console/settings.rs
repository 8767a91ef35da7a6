//! The checklist of the setup, generated forms, and the other pages for administrators.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use keystead_chaos::{Cluster, Response};
use serde_json::{Value, json};

use super::{Browser, api, assert_page, hidden_field, token_with, wait_for_page, with_console};
use crate::{
    common::one_node,
    databases::server::{Database, Kind},
};

const PAGES: &str = "/ui/settings/path/";
const SECRET: &str = "stored-secret";

async fn start() -> (Cluster, Browser) {
    let cluster = with_console(one_node()).ready().await.unwrap();
    let root = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    (cluster, root)
}

async fn read(cluster: &Cluster, path: &str) -> Value {
    api(cluster, "GET", path, Value::Null).await["data"].take()
}

/// Returns each text of a page between `start` and the next quotation mark.
fn texts_after(page: &Response, start: &str) -> Vec<String> {
    page.text().split(start).skip(1).map(|rest| rest.split('"').next().unwrap().to_owned()).collect()
}

/// Returns a record of each kind: its path, its fields, and a change. The fields differ from their defaults.
async fn records(cluster: &Cluster) -> Value {
    for method in ["approle", "cert", "jwt", "kubernetes", "ldap", "userpass"] {
        api(cluster, "PUT", &format!("sys/auth/{method}"), json!({ "type": method })).await;
    }
    for engine in ["transit", "pki", "ssh", "totp", "database"] {
        api(cluster, "PUT", &format!("sys/mounts/{engine}"), json!({ "type": engine })).await;
    }
    let root = json!({ "common_name": "a", "issuer_name": "a", "key_type": "ec" });
    api(cluster, "PUT", "pki/root/generate/internal", root).await;
    let create = async |path, id: &str, fields| {
        let answer = api(cluster, "PUT", &format!("identity/{path}"), fields).await;
        answer["data"][id].as_str().unwrap().to_owned()
    };
    let alias = json!({ "name": "a", "mount_accessor": read(cluster, "sys/auth/ldap").await["accessor"] });
    let entity_alias = create("entity-alias", "id", alias.clone()).await;
    let group_alias = create("group-alias", "id", alias.clone()).await;
    let entity = create("entity", "id", json!({ "name": "a" })).await;
    let totp = create("mfa/method/totp", "method_id", json!({ "issuer": "a" })).await;
    let pem = include_str!("../../fixtures/6e1e4078/web.pem");
    let uses = json!({ "token_num_uses": 7 });
    json!([
        ["secret/config", { "cas_required": true, "delete_version_after": "1h" }, { "max_versions": 7 }],
        ["transit/config/keys", {}, { "disable_upsert": true }],
        ["transit/kes/policies/a", { "allow": ["/v1/status"] }, { "deny": ["/v1/metrics"] }],
        ["ssh/roles/a", {
            "key_type": "ca", "allow_user_certificates": true, "default_extensions": { "permit-pty": "" },
            "allowed_user_key_lengths": { "rsa": [4096] }, "not_before_duration": 0, "max_ttl": "1h",
        }, { "allowed_users": "b" }],
        ["ssh/roles/b", { "key_type": "otp", "default_user": "a", "cidr_list": "10.0.0.0/8" }, { "port": 7 }],
        ["ssh/config/zeroaddress", { "roles": "a" }, { "roles": ["b"] }],
        ["pki/roles/a", {
            "allowed_domains": "a", "allow_localhost": false, "key_type": "ec", "key_usage": [], "max_ttl": "9h",
            "policy_identifiers": "1.2.3", "issuer_ref": "a",
        }, { "allow_subdomains": true }],
        ["pki/config/urls", { "ocsp_servers": "http://a.example" }, { "issuing_certificates": ["http://b.example"] }],
        ["pki/config/cluster", { "path": "https://a.example" }, { "aia_path": "http://b.example" }],
        ["pki/config/crl", { "auto_rebuild": true }, { "expiry": "48h" }],
        ["pki/config/auto-tidy", { "enabled": true, "tidy_cert_store": true }, { "tidy_revoked_certs": true }],
        ["pki/config/acme", { "eab_policy": "always-required" }, { "enabled": true }],
        ["pki/config/issuers", { "default": "a" }, { "default_follows_latest_issuer": true }],
        ["database/config/a", {
            "plugin_name": "postgresql-database-plugin", "verify_connection": false, "username": "a", "password": SECRET,
            "connection_url": format!("postgresql://a:{SECRET}@127.0.0.1:1/a"), "root_rotation_statements": "a, b",
        }, { "allowed_roles": ["b"] }],
        ["database/roles/a", { "db_name": "a", "creation_statements": ["a", "b"] }, { "renew_statements": ["a, b"] }],
        ["database/static-roles/b", {
            "db_name": "a", "username": "b", "rotation_period": "9h", "skip_import_rotation": true, "password": SECRET,
        }, { "rotation_statements": ["a, b"] }],
        ["auth/token/roles/a", { "allowed_policies": "a", "orphan": true, "renewable": false }, uses],
        ["auth/approle/role/a", { "bind_secret_id": false, "secret_id_bound_cidrs": "127.0.0.0/8" }, uses],
        ["auth/userpass/users/a", { "password": SECRET, "token_policies": "a" }, uses],
        ["auth/cert/config", { "role_cache_size": 7 }, { "disable_binding": true }],
        ["auth/cert/certs/a", { "certificate": pem, "allowed_common_names": "a", "display_name": "b" }, uses],
        ["auth/jwt/config", { "jwt_validation_pubkeys": [pem], "bound_issuer": "a" }, { "default_role": "b" }],
        ["auth/jwt/role/a", {
            "role_type": "jwt", "user_claim": "sub", "bound_claims_type": "glob", "bound_claims": { "a": "b*" },
            "bound_audiences": "a", "user_claim_json_pointer": true, "clock_skew_leeway": 5,
        }, uses],
        ["auth/jwt/role/b", {
            "user_claim": "sub", "allowed_redirect_uris": "https://a.example", "callback_mode": "device", "max_age": 60,
        }, uses],
        ["auth/kubernetes/config", {
            "kubernetes_host": "https://a.example", "kubernetes_ca_cert": pem, "disable_local_ca_jwt": true,
        }, { "issuer": "b" }],
        ["auth/kubernetes/role/a", {
            "bound_service_account_names": "a", "bound_service_account_namespaces": "a", "audience": "a",
            "alias_name_source": "serviceaccount_name",
        }, uses],
        ["auth/ldap/config", { "url": "ldap://a.example", "starttls": true, "binddn": "cn=a", "bindpass": SECRET }, uses],
        ["auth/ldap/groups/a", { "policies": "a" }, { "policies": ["b"] }],
        ["auth/ldap/users/a", { "groups": "a,b" }, { "policies": ["b"] }],
        ["identity/entity/name/a", { "disabled": true, "metadata": { "a": "b" } }, { "policies": ["b"] }],
        ["identity/group/name/a", { "member_entity_ids": [entity] }, { "policies": ["b"] }],
        [format!("identity/entity-alias/id/{entity_alias}"), { "custom_metadata": { "a": "b" } }, { "name": "b" }],
        [format!("identity/group-alias/id/{group_alias}"), alias, { "name": "b" }],
        [format!("identity/mfa/method/totp/{totp}"), { "issuer": "a", "digits": 8, "method_name": "a" }, { "issuer": "b" }],
        ["identity/mfa/login-enforcement/a", { "mfa_method_ids": [totp], "identity_entity_ids": [entity] },
            { "auth_method_types": ["ldap"] }],
        ["identity/oidc/config", {}, { "issuer": "https://a.example" }],
        ["identity/oidc/key/a", { "algorithm": "EdDSA", "rotation_period": "9h" }, { "allowed_client_ids": ["b"] }],
        ["identity/oidc/role/a", { "key": "a", "ttl": "5m" }, { "client_id": "b" }],
    ])
}

#[tokio::test]
async fn a_generated_form_changes_only_the_edited_field() {
    let (cluster, mut root) = start().await;
    let mut faults = Vec::new();
    for record in records(&cluster).await.as_array().unwrap() {
        let (path, (name, value)) =
            (record[0].as_str().unwrap(), record[2].as_object().unwrap().iter().next().unwrap());
        api(&cluster, "PUT", path, record[1].clone()).await;
        let (mut expected, url) = (read(&cluster, path).await, format!("{PAGES}{path}"));
        let page = root.get(&url).await;
        assert!(!page.text().contains(SECRET), "{path}");
        let (field, opened) = (format!("field.{name}"), format!("opened.{name}"));
        let (old, new) = (hidden_field(&page, &opened), value.to_string());
        let removed = texts_after(&page, "type=\"checkbox\" name=\"");
        let mut form = vec![(&*field, new.trim_matches(['[', '"', ']'])), (&opened, &old)];
        form.extend(removed.iter().filter(|_| path == "auth/jwt/config").map(|name| (name.as_str(), "on")));
        let status = root.post(&url, &form).await.status;

        expected[name] = value.clone();
        for (name, stored) in read(&cluster, path).await.as_object().unwrap() {
            let always_changes = ["last_update_time", "modify_index", "created_at"].contains(&name.as_str());
            if *stored != expected[name] && !always_changes {
                faults.push(format!("{path} ({status}): {name} is {stored}, not {}", expected[name]));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");

    // Each link between the generated pages leads to a page.
    let (mut seen, mut open) =
        (BTreeSet::new(), vec!["/ui/settings/engines".to_owned(), "/ui/settings/auth".into()]);
    while let Some(url) = open.pop() {
        let page = root.get(&url).await;
        assert!(page.status == 200 && !page.text().contains(SECRET), "{url}: {}", page.text());
        let links = texts_after(&page, "href=\"").into_iter();
        let links = links.map(|link| if link.starts_with("?view") { format!("{url}{link}") } else { link });
        open.extend(links.filter(|link| link.starts_with(PAGES) && seen.insert(link.clone())));
    }
    assert!(seen.contains("/ui/settings/path/auth/approle/role/a/secret-id"), "{seen:?}");
}

#[tokio::test]
async fn a_save_drops_a_stored_secret_only_on_request() {
    let (cluster, mut root) = start().await;
    api(&cluster, "PUT", "sys/auth/kubernetes", json!({ "type": "kubernetes" })).await;
    let config = json!({ "kubernetes_host": "https://a.example", "disable_local_ca_jwt": true, "token_reviewer_jwt": SECRET });
    api(&cluster, "PUT", "auth/kubernetes/config", config).await;
    let page = root.post("/ui/settings/path/auth/kubernetes/config", &[("field.issuer", "a")]).await;
    assert_page(&page, 400, "again, or choose to save without it");
    assert_eq!(read(&cluster, "auth/kubernetes/config").await["token_reviewer_jwt_set"], true);
    root.post("/ui/settings/path/auth/kubernetes/config", &[("remove.token_reviewer_jwt", "on")]).await;
    assert_eq!(read(&cluster, "auth/kubernetes/config").await["token_reviewer_jwt_set"], false);

    // This route keeps an omitted secret.
    api(&cluster, "PUT", "sys/auth/ldap", json!({ "type": "ldap" })).await;
    api(&cluster, "PUT", "auth/ldap/config", json!({ "bindpass": SECRET })).await;
    let page = root.post("/ui/settings/path/auth/ldap/config", &[("remove.bindpass", "on")]).await;
    assert!(page.header("location").is_some_and(|url| url.ends_with("done=saved")), "{}", page.text());
}

#[tokio::test]
async fn secrets_have_no_generated_page() {
    let (cluster, root) = start().await;
    api(&cluster, "PUT", "sys/mounts/old", json!({ "type": "kv" })).await;
    for path in ["old/config", "cubbyhole/config", "secret/data/config"] {
        api(&cluster, "PUT", path, json!({ "data": { "max_versions": SECRET } })).await;
        assert_eq!(root.get(&format!("{PAGES}{path}")).await.status, 404, "{path}");
    }
}

#[tokio::test]
async fn simultaneous_changes_of_members_are_not_lost() {
    let (cluster, root) = start().await;
    api(&cluster, "PUT", "identity/group/name/team", json!({})).await;
    let names: Vec<_> = (0..32).map(|number| format!("user-{number}")).collect();
    for name in &names {
        api(&cluster, "PUT", "identity/entity", json!({ "name": name })).await;
    }
    let add = async |name: &String| {
        root.clone().post("/ui/access/groups?name=team", &[("action", "add-member"), ("member", name)]).await
    };
    let (saved, refused): (Vec<_>, Vec<_>) =
        join_all(names.iter().map(add)).await.into_iter().partition(|page| page.status == 303);
    refused.iter().for_each(|page| assert_page(page, 400, "has changed meanwhile"));
    assert!(!saved.is_empty());
    let group = read(&cluster, "identity/group/name/team").await;
    assert_eq!(group["member_entity_ids"].as_array().unwrap().len(), saved.len());
}

#[tokio::test]
async fn the_checklist_needs_a_login_to_revoke_the_root_token() {
    let (cluster, root) = start().await;
    let everything = r#"path "*" { capabilities = ["create", "read", "update", "list", "sudo"] }"#;
    let child = Browser::logged_in(cluster.at(0), &token_with(&cluster, everything).await).await;
    for mut browser in [root, child] {
        let page = browser.post("/ui/settings", &[("action", "revoke-root"), ("confirm", "root")]).await;
        assert_page(&page, 400, "Log in as an administrator first");
    }
}

#[tokio::test]
async fn the_checklist_replaces_no_user_and_no_policy() {
    let (cluster, mut root) = start().await;
    let form = [("action", "administrator"), ("username", "ana"), ("password", SECRET), ("repeated", SECRET)];
    assert_eq!(root.post("/ui/settings", &form).await.status, 303);
    assert_page(&root.post("/ui/settings", &form).await, 400, "This user exists");
    api(&cluster, "PUT", "sys/policies/acl/admin", json!({ "policy": "# ours" })).await;
    assert_page(&root.post("/ui/settings", &form).await, 400, "Another policy");
    assert_eq!(read(&cluster, "sys/policies/acl/admin").await["policy"], "# ours");
}

#[tokio::test]
async fn administration_needs_the_csrf_token_and_the_rights() {
    let (cluster, root) = start().await;
    let mut guessing = Browser { csrf_token: "guessed".to_owned(), ..root.clone() };
    let mut user = Browser::logged_in(cluster.at(0), &token_with(&cluster, "# nothing").await).await;
    for (url, field) in [
        ("/ui/settings", ("action", "audit")),
        ("/ui/settings/engines?view=new", ("field.type", "transit")),
        ("/ui/settings/path/secret/", ("confirm", "secret")),
        ("/ui/settings/path/secret/config", ("field.max_versions", "1")),
        ("/ui/settings/restore", ("confirm", "restore")),
        ("/ui/access/tokens?view=new", ("field.policies", "default")),
        ("/ui/access/leases/auth/", ("confirm", "auth/")),
        ("/ui/cluster/seal", ("confirm", "n1")),
    ] {
        assert_page(&guessing.post(url, &[field]).await, 403, "does not belong to your session");
        assert_eq!(user.post(url, &[field]).await.status, 403, "{url}");
    }
    assert_eq!(read(&cluster, "secret/config").await["max_versions"], 0);
    assert_eq!(read(&cluster, "sys/audit").await, json!({}));
}

#[tokio::test]
async fn the_checklist_shows_a_failing_schedule() {
    let backups = tempfile::tempdir().unwrap();
    let line = format!("snapshot_directory = \"{}\"", backups.path().display());
    let builder = one_node().configure(move |_, config| config.storage_lines.push(line.clone()));
    let cluster = with_console(builder).ready().await.unwrap();
    std::fs::write(backups.path().join("bad"), "no directory").unwrap();
    for name in ["bad", "good"] {
        let schedule =
            json!({ "storage_type": "local", "interval": "1h", "path_prefix": backups.path().join(name) });
        api(&cluster, "PUT", &format!("sys/storage/raft/snapshot-auto/config/{name}"), schedule).await;
    }
    let root = Browser::logged_in(cluster.at(0), &cluster.keys().root_token).await;
    let page = wait_for_page(&root, "/ui/settings", "has stored a snapshot").await;
    assert_page(&page, 200, "has failed, or has not run yet");
    assert_page(&page, 200, "1 of 5 steps");
}

#[tokio::test]
async fn an_administrator_cannot_delete_the_own_login() {
    let (cluster, mut root) = start().await;
    let form = [("action", "administrator"), ("username", "ana"), ("password", SECRET), ("repeated", SECRET)];
    root.post("/ui/settings", &form).await;
    let login = api(&cluster, "PUT", "auth/userpass/login/ana", json!({ "password": SECRET })).await;
    let mut ana = Browser::logged_in(cluster.at(0), login["auth"]["client_token"].as_str().unwrap()).await;
    let objects = [
        ("/ui/access/policy?name=admin", "admin"),
        ("/ui/settings/path/auth/userpass/users/ana", "ana"),
        ("/ui/settings/path/auth/userpass/", "userpass"),
    ];
    for (url, name) in objects {
        assert_page(&ana.post(url, &[("action", "delete"), ("confirm", name)]).await, 400, "your own login");
    }
    for (url, name) in objects {
        assert_eq!(root.post(url, &[("action", "delete"), ("confirm", name)]).await.status, 303, "{url}");
    }
}

#[tokio::test]
async fn an_ignored_change_is_not_reported_as_saved() {
    let (cluster, mut root) = start().await;
    let entity = api(&cluster, "PUT", "identity/entity", json!({ "name": "ana" })).await;
    let url = format!("{PAGES}identity/entity/id/{}", entity["data"]["id"].as_str().unwrap());
    assert_page(
        &root.post(&url, &[("opened.name", "ana"), ("field.name", "")]).await,
        400,
        "keeps its value",
    );
}

#[tokio::test]
async fn an_orphan_root_token_does_not_finish_the_checklist() {
    let (cluster, mut root) = start().await;
    let page = root.post("/ui/access/tokens?view=new", &[("field.policies", "Root")]).await;
    assert_page(&page, 400, "creates no root tokens");
    let orphan = api(&cluster, "PUT", "auth/token/create-orphan", json!({ "policies": ["root"] })).await;
    api(&cluster, "PUT", "auth/token/revoke-self", json!({})).await;
    let orphan = Browser::logged_in(cluster.at(0), orphan["auth"]["client_token"].as_str().unwrap()).await;
    assert_page(&orphan.get("/ui/settings").await, 200, "1 of 5 steps");
}

#[tokio::test]
async fn leases_page_has_the_mounts_with_leases() {
    let (cluster, _) = start().await;
    let role = json!({ "key_type": "otp", "default_user": "u", "cidr_list": "10.0.0.0/8" });
    api(&cluster, "PUT", "sys/mounts/ssh", json!({ "type": "ssh" })).await;
    api(&cluster, "PUT", "ssh/roles/web", role).await;
    api(&cluster, "PUT", "ssh/creds/web", json!({ "ip": "10.0.0.1" })).await;
    let policy = json!({ "policy": r#"path "*" { capabilities = ["read", "list", "sudo"] }"# });
    api(&cluster, "PUT", "sys/policy/viewer", policy).await;
    let created = api(&cluster, "PUT", "auth/token/create", json!({ "policies": "viewer" })).await;
    let viewer = Browser::logged_in(cluster.at(0), created["auth"]["client_token"].as_str().unwrap()).await;
    let page = viewer.get("/ui/access/leases/").await;
    assert_eq!(texts_after(&page, r#"class="folder" href="/ui/access/leases/"#), ["auth/", "ssh/"]);
}

#[tokio::test]
#[ignore = "tests/run --all: needs PostgreSQL"]
async fn pages_of_database_roles_lead_to_leases_and_rotation() {
    let (cluster, mut root) = start().await;
    let Some(database) = Database::start(Kind::Postgres).await else { return };
    database.sql("CREATE ROLE b");
    for (path, body) in [
        ("sys/mounts/db", json!({ "type": "database" })),
        ("db/config/pg", database.config()),
        ("db/roles/a", json!({ "db_name": "pg", "creation_statements": "CREATE ROLE \"{{name}}\"" })),
        ("db/static-roles/b", json!({ "db_name": "pg", "username": "b", "rotation_period": "9h" })),
    ] {
        api(&cluster, "PUT", path, body).await;
    }
    let (lease, leases) =
        (api(&cluster, "GET", "db/creds/a", Value::Null).await, "/ui/access/leases/db/creds/a/");
    assert_page(&root.get(&format!("{PAGES}db/roles/a")).await, 200, leases);
    assert_page(&root.get(leases).await, 200, lease["lease_id"].as_str().unwrap());

    let (old, action) = (read(&cluster, "db/static-creds/b").await, format!("{PAGES}db/rotate-role/b"));
    let page = root.get(&format!("{PAGES}db/static-roles/b")).await;
    assert_page(&page, 200, &action);
    assert_page(&page, 200, "Last rotation: 2");
    assert_eq!(root.post(&action, &[("confirm", "rotate-role")]).await.status, 303);
    assert_ne!(read(&cluster, "db/static-creds/b").await["password"], old["password"]);
}
