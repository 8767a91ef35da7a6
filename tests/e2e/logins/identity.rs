//! Entities, groups and policy templates.

use std::{path::Path, process::Command, time::Duration};

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair},
};
use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use futures_util::{StreamExt as _, future::join_all, stream};
use keystead_chaos::{Client, Cluster, Process, wait};
use serde_json::{Value, json};

use crate::common::{one_node, ready_cluster, test_size, venv_program};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn client(cluster: &Cluster, at: usize) -> Client {
    cluster.at(at).client().with_timeout(TIMEOUT)
}

/// Sends a request that must succeed, and returns the response.
pub(super) async fn call(client: &Client, method: &str, path: &str, body: Option<&Value>) -> Value {
    let response = client.call(method, path, body).await.unwrap();
    assert!(response.status < 300, "{method} {path}: {} {}", response.status, response.text());
    serde_json::from_str(&response.text()).unwrap_or_default()
}

pub(super) async fn post(client: &Client, path: &str, body: Value) -> Value {
    call(client, "POST", path, Some(&body)).await
}

pub(super) async fn read(client: &Client, path: &str) -> Value {
    call(client, "GET", path, None).await["data"].take()
}

/// Sends a request that must fail with 400 and this text.
pub(super) async fn refused(client: &Client, path: &str, body: Value, text: &str) {
    let response = client.call("POST", path, Some(&body)).await.unwrap();
    assert!(response.status == 400 && response.errors().contains(text), "{body}: {}", response.text());
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

/// Creates an entity, a group or an alias, and returns its id.
async fn create(root: &Client, kind: &str, fields: Value) -> String {
    text(&post(root, &format!("identity/{kind}"), fields).await["data"]["id"])
}

pub(super) async fn policy(root: &Client, name: &str, rules: &str) {
    post(root, &format!("sys/policies/acl/{name}"), json!({ "policy": rules })).await;
}

/// Enables AppRole at `mount`, with the role `app`, whose role ID is `app`. Returns the accessor.
pub(super) async fn enable_approle(root: &Client, mount: &str) -> String {
    post(root, &format!("sys/auth/{mount}"), json!({ "type": "approle" })).await;
    post(root, &format!("auth/{mount}/role/app"), json!({ "role_id": "app" })).await;
    text(&read(root, &format!("sys/auth/{mount}")).await["accessor"])
}

/// Returns the body of a login whose alias gets this metadata.
async fn credentials(root: &Client, mount: &str, metadata: Value) -> Value {
    let fields = json!({ "metadata": metadata.to_string() });
    let created = post(root, &format!("auth/{mount}/role/app/secret-id"), fields).await;
    json!({ "role_id": "app", "secret_id": created["data"]["secret_id"] })
}

/// Logs in. Returns the token and the id of its entity.
pub(super) async fn login(root: &Client, mount: &str, metadata: Value) -> (String, String) {
    let body = credentials(root, mount, metadata).await;
    let auth = post(root, &format!("auth/{mount}/login"), body).await["auth"].take();
    (text(&auth["client_token"]), text(&auth["entity_id"]))
}

/// Whether a token may read a secret, which does not exist.
async fn may_read(client: &Client, token: &str, secret: &str) -> bool {
    let path = format!("secret/data/{secret}");
    let response = client.clone().with_token(token).call("GET", &path, None).await.unwrap();
    assert!(matches!(response.status, 403 | 404), "{path}: {}", response.text());
    response.status == 404
}

/// Checks on every node that tokens may read the secret `yes`, if there is one, but not `no`.
async fn check_all_nodes(cluster: &Cluster, tokens: &[String], yes: Option<&str>, no: &str) {
    for node in (0..3).map(|at| client(cluster, at)) {
        for token in tokens {
            assert!(!may_read(&node, token, no).await, "{no}");
            if let Some(yes) = yes {
                assert!(may_read(&node, token, yes).await, "{yes}");
            }
        }
    }
}

#[tokio::test]
async fn simultaneous_logins_of_one_alias_share_one_entity() {
    let cluster = ready_cluster().await;
    let root = client(&cluster, 0);
    enable_approle(&root, "a").await;
    let body = credentials(&root, "a", json!({})).await;
    let nodes = [0, 1, 2].map(|at| client(&cluster, at).without_token());
    let logins = (0..test_size(150, 1_000, 1_000)).map(|n| post(&nodes[n % 3], "auth/a/login", body.clone()));
    let mut ids: Vec<_> = join_all(logins).await.iter().map(|it| text(&it["auth"]["entity_id"])).collect();
    ids.dedup();
    assert_eq!(call(&root, "LIST", "identity/entity/id", None).await["data"]["keys"], json!(ids));
    let path = format!("identity/entity/id/{}", ids[0]);
    let before = read(&root, &path).await;
    post(&root, "auth/a/login", body).await;
    assert_eq!(read(&root, &path).await, before, "the login has changed nothing");
}

#[tokio::test]
async fn changes_reach_existing_tokens_on_every_node() {
    let cluster = ready_cluster().await;
    let root = client(&cluster, 0);
    enable_approle(&root, "a").await;
    let rules = r#"path "secret/data/{{identity.entity.name}}/{{identity.entity.metadata.team}}" { policy = "read" }
                   path "auth/token/create" { capabilities = ["update"] }"#;
    policy(&root, "own", rules).await;
    policy(&root, "company", r#"path "secret/data/company" { policy = "read" }"#).await;
    let (token, id) = login(&root, "a", json!({})).await;
    let entity = format!("identity/entity/id/{id}");
    post(&root, &entity, json!({ "name": "ana", "policies": "own", "metadata": { "team": "blue" } })).await;
    let question = json!({ "token": token, "path": "secret/data/ana/blue", "capability": "read" });
    assert_eq!(
        post(&root, "sys/policies/explain", question).await["data"]["identity_policies"],
        json!(["own"])
    );
    let mut tokens = vec![token.clone()];
    for kind in ["service", "batch"] {
        let child =
            post(&root.clone().with_token(&token), "auth/token/create", json!({ "type": kind })).await;
        assert_eq!(child["auth"]["identity_policies"], json!(["own"]));
        tokens.push(text(&child["auth"]["client_token"]));
    }
    check_all_nodes(&cluster, &tokens, Some("ana/blue"), "ana/red").await;
    post(&root, &entity, json!({ "metadata": { "team": "red" } })).await;
    check_all_nodes(&cluster, &tokens, Some("ana/red"), "ana/blue").await;
    post(&root, &entity, json!({ "name": "bea" })).await;
    check_all_nodes(&cluster, &tokens, Some("bea/red"), "ana/red").await;
    let team = create(&root, "group", json!({ "name": "team", "member_entity_ids": [id] })).await;
    check_all_nodes(&cluster, &tokens, None, "company").await;
    let parent = json!({ "name": "company", "policies": "company", "member_group_ids": [team] });
    let company = create(&root, "group", parent).await;
    check_all_nodes(&cluster, &tokens, Some("company"), "other").await;
    refused(&root, "identity/group/name/team", json!({ "member_group_ids": [company] }), "cyclic").await;
    post(&root, "identity/group/name/company", json!({ "member_group_ids": [] })).await;
    check_all_nodes(&cluster, &tokens, Some("bea/red"), "company").await;
    post(&root, &entity, json!({ "disabled": true })).await;
    check_all_nodes(&cluster, &tokens, None, "bea/red").await;
    let body = credentials(&root, "a", json!({})).await;
    assert_eq!(root.call("POST", "auth/a/login", Some(&body)).await.unwrap().status, 403);
    wait::until("the reason in a log", TIMEOUT, || async {
        let is_logged = (0..3).any(|at| cluster.at(at).log().contains("the entity is disabled"));
        if is_logged { Ok(()) } else { Err("no log has it".to_owned()) }
    })
    .await
    .unwrap();
    post(&root, &entity, json!({ "disabled": false })).await;
    check_all_nodes(&cluster, &tokens, Some("bea/red"), "company").await;
    call(&root, "DELETE", &entity, None).await;
    check_all_nodes(&cluster, &tokens, None, "bea/red").await;
}

#[tokio::test]
async fn templates_use_the_claims_of_the_tokens_own_login() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = client(&cluster, 0);
    let value = format!("{{{{identity.entity.aliases.{}.metadata.job}}}}", enable_approle(&root, "a").await);
    let rules = r#"path "secret/data/plain/@/*" { policy = "read" }
                   path "secret/data/slash/@/*" {
                     policy = "read"
                     allow_slashes_in_identity_templates = true
                   }
                   path "secret/data/open/*" { policy = "read" }
                   path "secret/data/open/@/own" { capabilities = ["deny"] }"#;
    policy(&root, "job", &rules.replace('@', &value)).await;
    post(&root, "auth/a/role/app", json!({ "token_policies": "job" })).await;
    // The value of each job, what it may read, and what it may not.
    let jobs = [
        (json!({}), "open/x", "plain/one/x slash/one/x open/one/own"),
        (json!({ "job": "one" }), "plain/one/x slash/one/x open/two/own", "plain/a+b/x open/one/own"),
        (json!({ "job": "a+b" }), "plain/a+b/x", "plain/one/x open/a+b/own"),
        (json!({ "job": "g/p" }), "slash/g/p/x", "plain/g/p/x slash/g/q/x open/g/p/own"),
        (json!({ "job": "*" }), "open/x", "plain/one/x slash/one/x open/*/own"),
        (json!({ "job": "+" }), "open/x", "plain/one/x slash/one/x open/+/own"),
        (json!({ "job": "g/+" }), "open/x", "slash/g/p/x open/g/+/own"),
    ];
    let mut tokens = Vec::new();
    for (metadata, ..) in &jobs {
        tokens.push(login(&root, "a", metadata.clone()).await.0);
    }
    for (token, (metadata, allowed, denied)) in tokens.iter().zip(&jobs) {
        for (secrets, expected) in [(allowed, true), (denied, false)] {
            for secret in secrets.split(' ') {
                assert_eq!(may_read(&root, token, secret).await, expected, "{metadata} {secret}");
            }
        }
    }
    assert!(cluster.at(0).log().contains("allow_slashes_in_identity_templates = true"));
}

#[tokio::test]
async fn merge_keeps_one_alias_for_each_mount() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = client(&cluster, 0);
    let accessor = enable_approle(&root, "a").await;
    enable_approle(&root, "b").await;
    policy(&root, "team", r#"path "secret/data/team" { policy = "read" }"#).await;
    let (token, first) = login(&root, "a", json!({ "at": "a" })).await;
    let (_, second) = login(&root, "b", json!({ "at": "b" })).await;
    create(&root, "group", json!({ "name": "team", "policies": "team", "member_entity_ids": [first] })).await;
    post(&root, "identity/entity/merge", json!({ "from_entity_ids": [first], "to_entity_id": second })).await;
    let aliases = read(&root, &format!("identity/entity/id/{second}")).await["aliases"].take();
    assert_eq!(json!([aliases[0]["metadata"]["at"], aliases[1]["metadata"]["at"]]), json!(["b", "a"]));
    let third = create(&root, "entity", json!({})).await;
    let alias = json!({ "name": "other", "mount_accessor": accessor, "canonical_id": third });
    let own = create(&root, "entity-alias", alias).await;
    let mut merge = json!({ "from_entity_ids": [second], "to_entity_id": third });
    for keep in [json!([]), json!([own, aliases[1]["id"]])] {
        merge["conflicting_alias_ids_to_keep"] = keep;
        refused(&root, "identity/entity/merge", merge.clone(), "conflicting mount accessors").await;
    }
    let conflicts =
        root.call("POST", "identity/entity/merge", Some(&merge)).await.unwrap().json()["data"].take();
    assert_eq!(json!([conflicts[0]["alias"], conflicts[1]["entity_id"]]), json!(["other", second]));
    assert!(conflicts[0]["mount_path"].as_str().unwrap().starts_with("auth/"));
    merge["conflicting_alias_ids_to_keep"] = json!([own]);
    post(&root, "identity/entity/merge", merge).await;
    assert_eq!(read(&root, "identity/group/name/team").await["member_entity_ids"], json!([third]));
    assert!(may_read(&root, &token, "team").await, "the token has followed both merges");
    assert_eq!(login(&root, "b", json!({})).await.1, third);
    assert_ne!(login(&root, "a", json!({})).await.1, third, "its alias was not kept");
    refused(&root, "identity/import/entity", json!({ "id": first }), "not found").await;
}

#[tokio::test]
async fn large_groups_and_many_groups_fit_a_transaction() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = client(&cluster, 0);
    enable_approle(&root, "a").await;
    policy(&root, "all", r#"path "secret/data/all" { policy = "write" }"#).await;
    let (token, id) = login(&root, "a", json!({})).await;
    let entities = stream::iter(0..test_size(300, 1_000, 20_000)).map(|_| create(&root, "entity", json!({})));
    let mut ids: Vec<String> = entities.buffer_unordered(32).collect().await;
    ids.push(id.clone());
    let (all, path) = (ids.len(), "identity/group/name/all");
    // Groups with up to 64 members are stored in another way.
    for range in [0..all, all - 64..all, 0..64, all - 65..all, 0..65, 0..all] {
        let mut members = ids[range.clone()].to_vec();
        post(&root, path, json!({ "policies": "all", "member_entity_ids": members })).await;
        members.sort();
        assert_eq!(read(&root, path).await["member_entity_ids"], json!(members));
        assert_eq!(may_read(&root, &token, "all").await, range.end == all, "{range:?}");
    }
    refused(&root, "identity/entity/batch-delete", json!({ "entity_ids": ids }), "none was deleted").await;
    post(&root, "identity/entity/batch-delete", json!({ "entity_ids": ids[..50] })).await;
    assert_eq!(read(&root, path).await["member_entity_ids"].as_array().unwrap().len(), all - 50);
    call(&root, "DELETE", path, None).await;
    assert!(!may_read(&root, &token, "all").await);

    for n in 0..50 {
        let fields = json!({ "policies": format!("p{n}"), "member_entity_ids": [id] });
        create(&root, "group", fields).await;
    }
    assert!(!may_read(&root, &token, "p49").await);
    policy(&root, "p49", r#"path "secret/data/p49" { policy = "write" }"#).await;
    post(&root.clone().with_token(&token), "secret/data/p49", json!({ "data": {} })).await;
    let author = json!({ "actor": "a", "client_id": id, "entity_id": id, "operation": "create" });
    assert_eq!(read(&root, "secret/metadata/p49").await["versions"]["1"]["created_by"], author);
}

/// Enables a mount for [`login_with_groups`]. Returns the accessor.
async fn enable_jwt(root: &Client, mount: &str, key: &rcgen::KeyPair) -> Value {
    post(root, &format!("sys/auth/{mount}"), json!({ "type": "jwt" })).await;
    let config = json!({ "jwt_validation_pubkeys": [key.public_key_pem()], "jwt_supported_algs": "ES256" });
    post(root, &format!("auth/{mount}/config"), config).await;
    let role =
        json!({ "role_type": "jwt", "bound_subject": "ana", "user_claim": "sub", "groups_claim": "groups" });
    post(root, &format!("auth/{mount}/role/r"), role).await;
    read(root, &format!("sys/auth/{mount}")).await["accessor"].take()
}

/// Logs in as `ana` with a JWT that names these groups. Returns the token.
async fn login_with_groups(root: &Client, mount: &str, key: &rcgen::KeyPair, groups: &[String]) -> String {
    let now_s = keystead_raft::wall_ms() / 1_000;
    let claims = json!({ "sub": "ana", "iat": now_s, "exp": now_s + 600, "groups": groups });
    let signed =
        [json!({ "alg": "ES256" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &key.serialize_der()).unwrap();
    let signature = key.sign(&SystemRandom::new(), signed.as_bytes()).unwrap();
    let body = json!({ "role": "r", "jwt": format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)) });
    text(&post(root, &format!("auth/{mount}/login"), body).await["auth"]["client_token"])
}

#[tokio::test]
async fn login_changes_only_the_external_groups_of_its_mount() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = client(&cluster, 0);
    let key = rcgen::KeyPair::generate().unwrap();
    let ana = create(&root, "entity", json!({ "name": "ana" })).await;
    // More groups than one transaction can write. Both mounts have a group with the first name.
    let names: Vec<String> = (0..270).map(|n| format!("g{n}")).collect();
    let mut last_alias = String::new();
    for (mount, count) in [("a", names.len()), ("b", 1)] {
        let accessor = enable_jwt(&root, mount, &key).await;
        create(
            &root,
            "entity-alias",
            json!({ "name": "ana", "mount_accessor": accessor, "canonical_id": ana }),
        )
        .await;
        for name in &names[..count] {
            let own = format!("{mount}-{name}");
            let group =
                create(&root, "group", json!({ "name": own, "type": "external", "policies": own })).await;
            let alias =
                json!({ "name": name.to_uppercase(), "mount_accessor": accessor, "canonical_id": group });
            last_alias = create(&root, "group-alias", alias).await;
        }
    }
    let first = root.clone().with_token(login_with_groups(&root, "b", &key, &names).await);
    let policies = async || read(&first, "auth/token/lookup-self").await["identity_policies"].take();
    assert_eq!(policies().await, json!(["b-g0"]));
    for _ in 0..3 {
        login_with_groups(&root, "a", &key, &names).await;
        assert_eq!(policies().await.as_array().unwrap().len(), names.len() + 1);
    }
    let members = async |name: &str| {
        read(&root, &format!("identity/group/name/a-{name}")).await["member_entity_ids"].take()
    };
    for name in &names {
        assert_eq!(members(name).await, json!([ana]), "{name}");
    }
    login_with_groups(&root, "a", &key, &names[1..2]).await;
    assert_eq!(policies().await, json!(["a-g1", "b-g0"]));
    for name in &names[2..] {
        assert_ne!(members(name).await, json!([ana]), "{name}");
    }
    call(&root, "DELETE", &format!("identity/group-alias/id/{last_alias}"), None).await;
    assert_eq!(policies().await, json!(["a-g1"]));
    call(&root, "DELETE", "identity/group/name/a-g1", None).await;
    assert_eq!(policies().await, Value::Null);
}

#[tokio::test]
async fn external_group_has_no_members_while_its_mount_is_disabled() {
    let cluster = ready_cluster().await;
    let root = client(&cluster, 0);
    let key = rcgen::KeyPair::generate().unwrap();
    enable_approle(&root, "a").await;
    let accessor = enable_jwt(&root, "jwt", &key).await;
    policy(&root, "team", r#"path "secret/data/team" { policy = "read" }"#).await;
    let (token, ana) = login(&root, "a", json!({})).await;
    let group =
        create(&root, "group", json!({ "name": "team", "type": "external", "policies": "team" })).await;
    for (kind, name, id) in [("entity-alias", "ana", &ana), ("group-alias", "team", &group)] {
        create(&root, kind, json!({ "name": name, "mount_accessor": accessor, "canonical_id": id })).await;
    }
    login_with_groups(&root, "jwt", &key, &["team".to_owned()]).await;
    let members = async || {
        let listed = call(&root, "LIST", "identity/group/id", None).await;
        let ids = read(&root, "identity/group/name/team").await["member_entity_ids"].take();
        json!([ids, listed["data"]["key_info"][&group]["num_member_entities"]])
    };
    let tokens = [token];
    check_all_nodes(&cluster, &tokens, Some("team"), "other").await;

    call(&root, "DELETE", "sys/auth/jwt", None).await;
    check_all_nodes(&cluster, &tokens, None, "team").await;
    assert_eq!(members().await, json!([null, 0]));

    post(&root, "sys/removed-mounts/restore", json!({ "mount": "auth/jwt" })).await;
    check_all_nodes(&cluster, &tokens, Some("team"), "other").await;
    assert_eq!(members().await, json!([[ana], 1]));
}

#[tokio::test]
async fn audit_entries_name_the_entity() {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let root = client(&cluster, 0);
    enable_approle(&root, "a").await;
    let (token, id) = login(&root, "a", json!({})).await;
    post(&root, &format!("identity/entity/id/{id}"), json!({ "policies": "team" })).await;
    post(&root, "sys/audit/out", json!({ "type": "file", "options": { "file_path": "stdout" } })).await;
    assert!(!may_read(&root, &token, "a").await);
    let log = cluster.at(0).log();
    let entry = log.lines().find(|line| line.contains("secret/data/a") && line.starts_with('{')).expect(&log);
    let auth = serde_json::from_str::<Value>(entry).unwrap()["auth"].take();
    assert_eq!(json!([auth["entity_id"], auth["identity_policies"]]), json!([id, ["team"]]));
}

#[tokio::test]
async fn hvac_manages_identities_on_three_nodes() {
    let Some(python) = venv_program("python") else { return };
    let cluster = ready_cluster().await;
    let mut command = Command::new(python);
    command
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/hvac/test_identity.py"))
        .env_clear()
        .env("KEYSTEAD_NODES", [0, 1, 2].map(|at| cluster.at(at).url()).join(","))
        .env("KEYSTEAD_CA", cluster.pki().ca_file())
        .env("KEYSTEAD_TOKEN", &cluster.keys().root_token);
    let tests = Process::start("hvac", command, &cluster.directory().join("hvac.log")).unwrap();
    let status = tests.wait(Duration::from_secs(120)).await.unwrap();
    assert!(status.success() && tests.log().contains("Ran 4 tests"), "{}", tests.log());
}
