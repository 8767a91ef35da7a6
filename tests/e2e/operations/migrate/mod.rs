//! `migrate vault` copies the data of HashiCorp's `vault` into a cluster.

mod certificates;
mod databases;
mod keys;
mod logins;

use std::{
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use keystead::client::escape_path;
use keystead_chaos::{Client, Cluster, Process, ports, wait};
use serde_json::{Value, json};

use crate::common::{BINARY, one_node, vault_program};

/// Paths of secrets with names that need care in URLs.
const ODD_NAMES: [&str; 6] =
    ["a", "a/b/c", "with space/and more ", "grüße/密码", "100%/%2F/50%25", "x?y=1&z#+;=,@:'\"<>[]{}|\\^`"];

/// Time limit of a state that a server reaches soon.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A development server of HashiCorp's `vault` with kv version 2 at `secret/`.
struct Vault {
    client: Client,
    address: String,
    _process: Process,
    _home: tempfile::TempDir,
}

impl Vault {
    async fn start() -> Vault {
        Vault::start_with(&vault_program(), "").await
    }

    /// Starts `program` with a configuration file.
    async fn start_with(program: &Path, config: &str) -> Vault {
        let (home, address) = (tempfile::tempdir().unwrap(), ports::free_row(1, 2).unwrap());
        let mut command = Command::new(program);
        command.args(["server", "-dev", "-dev-no-store-token", "-dev-root-token-id=root"]);
        std::fs::write(home.path().join("config.hcl"), config).unwrap();
        command.arg("-config").arg(home.path().join("config.hcl"));
        command.arg(format!("-dev-listen-address={address}")).env_clear().env("HOME", home.path());
        let process = Process::start("vault server -dev", command, &home.path().join("log")).unwrap();
        let client = Client::new(address, None).with_token("root");
        wait::until("the server to have kv at secret/", TIMEOUT, async || {
            client.call("GET", "secret/config", None).await?.ok().map(drop)
        })
        .await
        .unwrap();
        Vault { client, address: format!("http://{address}"), _process: process, _home: home }
    }

    async fn write(&self, path: &str, body: Value) -> Value {
        write(&self.client, path, body).await
    }
}

async fn write(client: &Client, path: &str, body: Value) -> Value {
    client.call("POST", &escape_path(path), Some(&body)).await.unwrap().ok().unwrap().data()
}

async fn read(client: &Client, path: &str) -> Value {
    client.call("GET", path, None).await.unwrap().data()
}

async fn delete(client: &Client, path: &str) {
    client.call("DELETE", path, None).await.unwrap().ok().unwrap();
}

/// Writes a version of a secret at `secret/`.
async fn put(client: &Client, key: &str, value: &str) {
    write(client, &format!("secret/data/{key}"), json!({ "data": { "value": value } })).await;
}

/// The value that [`put`] has written, or null.
async fn get(client: &Client, key: &str, version: u64) -> Value {
    read(client, &format!("secret/data/{key}?version={version}")).await["data"]["value"].take()
}

/// The names at a path, or nothing.
async fn list(client: &Client, path: &str) -> Vec<String> {
    let names = read(client, &format!("{}?list=true", escape_path(path))).await["keys"].take();
    serde_json::from_value(names).unwrap_or_default()
}

/// All keys below a folder.
async fn all_keys(client: &Client, folder: &str) -> Vec<String> {
    let (mut folders, mut keys) = (vec![String::new()], Vec::new());
    while let Some(below) = folders.pop() {
        for name in list(client, &format!("{folder}{below}")).await {
            let found = if name.ends_with('/') { &mut folders } else { &mut keys };
            found.push(format!("{below}{name}"));
        }
    }
    keys.sort();
    keys
}

/// Everything that clients see of a KV version 2 secret, except times.
async fn secret(client: &Client, key: &str) -> Value {
    let key = escape_path(key);
    let mut metadata = read(client, &format!("secret/metadata/{key}")).await;
    let mut versions = json!({});
    for (number, version) in metadata["versions"].as_object().unwrap() {
        let data = read(client, &format!("secret/data/{key}?version={number}")).await["data"].take();
        versions[number] = json!({ "data": data, "readable_until": version["deletion_time"] != "" });
        if data.is_null() {
            versions[number] = json!("deleted or destroyed");
        }
    }
    metadata["versions"] = versions;
    for name in ["created_time", "updated_time", "last_updated_by"] {
        metadata.as_object_mut().unwrap().remove(name);
    }
    metadata
}

async fn assert_same_secrets(vault: &Vault, cluster: &Cluster) {
    let target = cluster.at(0).client();
    let keys = all_keys(&vault.client, "secret/metadata/").await;
    assert_eq!(all_keys(&target, "secret/metadata/").await, keys);
    for key in keys {
        assert_eq!(secret(&target, &key).await, secret(&vault.client, &key).await, "{key}");
    }
}

/// Runs the command. Returns its exit code and its report.
async fn migrate(vault: &Vault, cluster: &Cluster, token: &str, flags: &[&str]) -> (i32, Value) {
    let from = format!("-from={}", vault.address);
    let args = [&["migrate", "vault", &from, "-format=json"][..], flags].concat();
    let output = cluster.cli(0).with("VAULT_FROM_TOKEN", token).run(&args).await.unwrap();
    assert_eq!(output.stderr, "", "{}", output.stdout);
    assert!(!output.stdout.contains("hunter2"), "{}", output.stdout);
    (output.code, serde_json::from_str(&output.stdout).unwrap())
}

/// The reason why a path was not copied.
fn reason<'a>(report: &'a Value, path: &str) -> &'a str {
    let issues = report["not_copied"].as_array().unwrap();
    issues.iter().find(|issue| issue["path"] == path).map_or("", |issue| issue["reason"].as_str().unwrap())
}

/// Checks that the items to do are exactly these paths, each with a text in its reason.
#[track_caller]
fn assert_to_do((code, report): &(i32, Value), expected: &[(&str, &str)]) {
    let issues = report["not_copied"].as_array().unwrap();
    let to_do: Vec<_> = issues.iter().filter(|issue| issue["needs_operator"] == true).collect();
    for (path, text) in expected {
        let has_text =
            |issue: &&Value| issue["path"] == *path && issue["reason"].as_str().unwrap().contains(text);
        assert!(to_do.iter().any(has_text), "{path}: {text}: {report:#}");
    }
    assert_eq!(to_do.len(), expected.len(), "{report:#}");
    assert_eq!(*code, if expected.is_empty() { 0 } else { 2 }, "{report:#}");
    assert_eq!(report["complete"], expected.is_empty());
}

/// The sum of a column of the report.
fn total(report: &Value, column: &str) -> u64 {
    report["copied"].as_array().unwrap().iter().map(|row| row[column].as_u64().unwrap()).sum()
}

async fn fill_secrets(vault: &Vault) {
    for name in ODD_NAMES {
        for number in 1..=3 {
            let data =
                json!({ "password": "hunter2", "n": number, "exact": 1.10, "nested": { "a": [null, name] } });
            vault.write(&format!("secret/data/{name}"), json!({ "data": data })).await;
        }
    }
    let data = json!({ "data": { "password": "hunter2" } });
    vault.write("secret/delete/a", json!({ "versions": [3] })).await;
    vault.write("secret/destroy/a/b/c", json!({ "versions": [2] })).await;
    // The first versions of this key are gone.
    for _ in 0..14 {
        vault.write("secret/data/trimmed", data.clone()).await;
    }
    vault.write("secret/metadata/expiring", json!({ "delete_version_after": "1h" })).await;
    vault.write("secret/data/expiring", data.clone()).await;
    let settings = json!({ "max_versions": 2, "cas_required": true, "custom_metadata": { "owner": "Zoë" } });
    vault.write("secret/metadata/a/b/c", settings).await;
    vault.write("secret/config", json!({ "max_versions": 7 })).await;
}

async fn fill_others(vault: &Vault) {
    let mount = json!({ "type": "kv", "options": { "version": "1" }, "config": { "max_lease_ttl": "90m" } });
    vault.write("sys/mounts/old", mount).await;
    vault.write("old/a b/%41", json!({ "password": "hunter2" })).await;
    vault.write("sys/mounts/nomad", json!({ "type": "nomad" })).await;
    vault
        .write(
            "sys/policies/acl/app",
            json!({ "policy": "path \"secret/data/a\" { capabilities = [\"read\"] }" }),
        )
        .await;
    let own = "path \"secret/data/{{identity.entity.id}}/*\" { capabilities = [\"read\"] }";
    vault.write("sys/policies/acl/own", json!({ "policy": own })).await;
    vault.write("sys/quotas/rate-limit/old", json!({ "path": "old/", "rate": 500, "interval": "2s" })).await;
    vault.write("identity/entity", json!({ "name": "ann", "policies": "app" })).await;
    for method in ["approle", "userpass", "cert"] {
        vault.write(&format!("sys/auth/{method}"), json!({ "type": method })).await;
    }
    let role = json!({ "token_policies": "app", "secret_id_num_uses": 3, "token_ttl": "20m" });
    vault.write("auth/approle/role/web", role).await;
    vault.write("auth/approle/role/web/role-id", json!({ "role_id": "web-role-id" })).await;
    vault.write("auth/approle/role/web/secret-id", json!({})).await;
    vault.write("auth/userpass/users/ann", json!({ "password": "hunter2" })).await;
    vault.write("auth/token/roles/ci", json!({ "allowed_policies": "app", "orphan": true })).await;
    let mut params = rcgen::CertificateParams::new(vec!["ca.example".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
    let role = json!({ "certificate": certificate, "token_policies": "app" });
    vault.write("auth/cert/certs/web", role).await;
    let role = json!({ "certificate": certificate, "ocsp_enabled": true });
    vault.write("auth/cert/certs/restricted", role).await;
}

/// A token with the permissions that the documentation asks for.
async fn read_only_token(vault: &Vault) -> String {
    let policy = "path \"*\" { capabilities = [\"read\", \"list\", \"sudo\"] }";
    vault.write("sys/policies/acl/migration", json!({ "policy": policy })).await;
    let body = json!({ "policies": ["migration"] });
    let created = vault.client.call("POST", "auth/token/create", Some(&body)).await.unwrap().json();
    created["auth"]["client_token"].as_str().unwrap().to_owned()
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn everything_that_the_api_shows_is_copied() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let target = cluster.at(0).client();
    fill_secrets(&vault).await;
    fill_others(&vault).await;
    let token = read_only_token(&vault).await;

    let (code, report) = migrate(&vault, &cluster, &token, &[]).await;
    assert_eq!(
        (code, &report["complete"], total(&report, "not_copied")),
        (2, &json!(false), 2),
        "{report:#}"
    );
    assert_same_secrets(&vault, &cluster).await;
    for path in [
        "old/a%20b/%2541",
        "secret/config",
        "sys/policies/acl/app",
        "sys/policies/acl/own",
        "auth/approle/role/web/role-id",
        "auth/token/roles/ci",
        "sys/quotas/rate-limit/old",
    ] {
        let copied = read(&target, path).await;
        assert!(copied.is_object() && copied == read(&vault.client, path).await, "{path}: {copied}");
    }
    assert_eq!(read(&target, "sys/mounts/old").await["config"]["max_lease_ttl"], 5400);
    assert_eq!(read(&target, "auth/approle/role/web").await["token_ttl"], 1200);
    assert_eq!(read(&target, "auth/cert/certs/web").await["token_policies"], json!(["app"]));
    assert!(read(&target, "auth/cert/certs/restricted").await.is_null(), "a role without its restriction");
    for (path, text) in [
        ("nomad/", "secrets engines of type nomad are not copied"),
        ("auth/cert/certs/restricted", "OCSP is not supported"),
        ("auth/userpass/users/ann", "passwords cannot be read"),
        ("auth/approle/role/web/secret-id", "secret IDs cannot be read"),
        ("auth/token/", "tokens and leases are not copied"),
        ("secret/a", "the data of the deleted version 3 cannot be read"),
    ] {
        assert!(reason(&report, path).contains(text), "{path}: {report:#}");
    }
    assert_eq!(read(&target, "identity/entity/name/ann").await["policies"], json!(["app"]));

    // What is new in the source is added, and what is new in the target is kept.
    let [new, newer] = ["new", "newer"].map(|value| json!({ "data": { "value": value } }));
    vault.write("secret/data/trimmed", new.clone()).await;
    vault.write("secret/data/new", new.clone()).await;
    vault.write("secret/destroy/grüße/密码", json!({ "versions": [1] })).await;
    write(&target, "secret/data/100%/%2F/50%25", newer.clone()).await;
    write(&target, "old/a b/%41", json!({ "value": "newer" })).await;
    let (_, report) = migrate(&vault, &cluster, &token, &[]).await;
    assert_eq!((total(&report, "copied"), total(&report, "not_copied")), (3, 4), "{report:#}");
    assert!(reason(&report, "old/a b/%41").contains("-force"), "{report:#}");
    assert_eq!(read(&target, "secret/data/100%25/%252F/50%2525").await["data"]["value"], "newer");
    write(&target, "secret/data/new", newer).await;
    // Now both servers have a version 4 of this secret.
    vault.write("secret/data/100%/%2F/50%25", new).await;
    let (_, report) = migrate(&vault, &cluster, &token, &[]).await;
    assert!(reason(&report, "secret/100%/%2F/50%25").contains("-force"), "{report:#}");
    assert_eq!(total(&report, "copied"), 0, "{report:#}");
    let flags = ["-force", "-path=old/", "-path=secret/new", "-path=secret/100%/%2F/50%25"];
    assert_to_do(&migrate(&vault, &cluster, &token, &flags).await, &[]);
    assert_same_secrets(&vault, &cluster).await;
    assert_eq!(read(&target, "old/a%20b/%2541").await["password"], "hunter2");
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn later_changes_of_the_source_are_copied_or_listed() {
    Box::pin(migrate_changing_source(Vault::start().await)).await;
}

#[tokio::test]
async fn another_keystead_can_be_the_source() {
    Box::pin(migrate_changing_source(Vault::start_with(Path::new(BINARY), "").await)).await;
}

async fn migrate_changing_source(vault: Vault) {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    let run = async |flags: &[&str]| Box::pin(migrate(&vault, &cluster, "root", flags)).await;
    let first = json!({ "versions": [1] });
    for key in ["undeleted", "gone/a", "destroyed", "rotated", "rotated", "again", "again"] {
        put(source, key, "1").await;
    }
    delete(source, "secret/data/undeleted").await;
    vault.write("secret/metadata/empty", json!({ "max_versions": 0 })).await;
    vault.write("sys/mounts/gone", json!({ "type": "kv" })).await;
    vault.write("sys/auth/approle", json!({ "type": "approle" })).await;
    let policy = json!({ "policy": "path \"a\" { capabilities = [\"read\"] }" });
    let documents = [
        ("sys/policies/acl/gone", policy),
        ("auth/approle/role/gone", json!({ "token_ttl": "1h" })),
        ("auth/token/roles/gone", json!({ "orphan": true })),
        ("sys/quotas/rate-limit/gone", json!({ "rate": 5000 })),
    ];
    for (path, body) in &documents {
        vault.write(path, body.clone()).await;
    }
    assert_to_do(&run(&[]).await, &[]);

    vault.write("secret/delete/destroyed", first.clone()).await;
    vault.write("secret/delete/rotated", first.clone()).await;
    assert_to_do(&run(&[]).await, &[]);
    assert_eq!(get(target, "destroyed", 1).await, Value::Null);

    vault.write("secret/undelete/undeleted", first.clone()).await;
    vault.write("secret/destroy/destroyed", first.clone()).await;
    vault.write("secret/destroy/rotated", first.clone()).await;
    // Only the first version of this secret changes.
    delete(source, "secret/metadata/again").await;
    put(source, "again", "other").await;
    put(source, "again", "1").await;
    for path in documents.iter().map(|(path, _)| *path).chain(["secret/metadata/gone/a", "sys/mounts/gone"]) {
        delete(source, path).await;
    }
    let mut expected = vec![
        ("secret/undeleted", "only the source can read version 1; -force"),
        ("secret/destroyed", "only the target has the data of version 1; -force"),
        ("secret/again", "only the target has the data of version 1; -force"),
        ("secret/gone/a", "only the target has it"),
        ("gone/", "only the target has it"),
    ];
    expected.extend(documents.iter().map(|(path, _)| (*path, "only the target has it")));
    assert_to_do(&run(&[]).await, &expected);
    assert_eq!(read(target, "secret/metadata/rotated").await["versions"]["1"]["destroyed"], true);

    for path in documents.iter().map(|(path, _)| *path).chain(["secret/metadata/gone/a", "sys/mounts/gone"]) {
        delete(target, path).await;
    }
    assert_to_do(
        &run(&["-force", "-path=secret/", "-path=secret/destroyed", "-path=secret/again"]).await,
        &[],
    );
    assert_to_do(&run(&[]).await, &[]);
    assert_same_secrets(&vault, &cluster).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn newer_data_are_replaced_only_by_name() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    let run = async |flags: &[&str]| Box::pin(migrate(&vault, &cluster, "root", flags)).await;
    vault.write("sys/mounts/kv1", json!({ "type": "kv" })).await;
    for path in ["kv1/a", "kv1/a/b"] {
        vault.write(path, json!({ "value": "1" })).await;
    }
    for key in ["newer", "both", "labelled"] {
        put(source, key, "1").await;
    }
    let would_copy = [
        "sys/mounts/secret/",
        "sys/mounts/kv1/",
        "kv1/a",
        "kv1/a/b",
        "secret/newer",
        "secret/both",
        "secret/labelled",
    ];
    assert_to_do(&run(&["-dry-run"]).await, &would_copy.map(|path| (path, "would be copied")));
    assert!(read(target, "sys/mounts").await["kv1/"].is_null() && get(target, "newer", 1).await.is_null());
    assert_to_do(&run(&["-path=kv1/a"]).await, &[]);
    assert!(read(target, "kv1/a/b").await.is_null() && get(target, "newer", 1).await.is_null());
    assert_to_do(&run(&["-path=kv1"]).await, &[("kv1", "selects nothing")]);
    assert_to_do(&run(&[]).await, &[]);

    vault.write("kv1/a", json!({ "value": "2" })).await;
    write(target, "kv1/a/b", json!({ "value": "new" })).await;
    put(target, "newer", "new").await;
    // The destroyed version of the source is not that of the target.
    put(target, "both", "new").await;
    put(source, "both", "2").await;
    vault.write("secret/destroy/both", json!({ "versions": [2] })).await;
    write(target, "secret/metadata/labelled", json!({ "custom_metadata": { "owner": "new" } })).await;
    put(source, "labelled", "2").await;
    let discarded =
        ["secret/newer", "secret/both"].map(|path| (path, "the data of version 2; -force discards"));
    let all = |text| {
        [["kv1/a", "kv1/a/b", "secret/labelled"].map(|path| (path, text)).as_slice(), &discarded].concat()
    };
    assert_to_do(&run(&[]).await, &all("-force with -path replaces it"));
    assert_to_do(&run(&["-force", "-dry-run"]).await, &all("would be replaced"));
    assert_eq!(read(target, "kv1/a").await["value"], "1");

    let outcome = run(&["-force", "-path=kv1/a", "-path=secret/"]).await;
    assert_to_do(&outcome, &discarded);
    assert_eq!(outcome.1["replaced"], json!(["kv1/a", "secret/labelled"]));
    assert_eq!(read(target, "kv1/a").await["value"], "2");
    assert_eq!(read(target, "kv1/a/b").await["value"], "new");
    assert_eq!([get(target, "newer", 2).await, get(target, "both", 2).await], ["new", "new"]);

    assert_to_do(&run(&["-force", "-path=secret/newer"]).await, &[]);
    assert_eq!(get(target, "newer", 2).await, Value::Null);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn a_write_in_the_target_is_never_replaced_without_force() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    let run = async |flags: &[&str]| Box::pin(migrate(&vault, &cluster, "root", flags)).await;
    for (key, max_versions) in
        [("displaced", 1), ("dual", 2), ("destroyed", 0), ("deleted", 0), ("copied", 2)]
    {
        vault.write(&format!("secret/metadata/{key}"), json!({ "max_versions": max_versions })).await;
        put(source, key, "1").await;
    }
    vault.write("sys/auth/ldap", json!({ "type": "ldap" })).await;
    vault.write("auth/ldap/groups/ops", json!({ "policies": "admin" })).await;
    assert_to_do(&run(&[]).await, &[]);

    let written = ["displaced", "dual", "destroyed", "deleted"];
    for key in written {
        put(target, key, "new").await;
        put(source, key, "2").await;
    }
    // An equal later version does not show that version 2 is a copy.
    for key in ["dual", "destroyed"] {
        put(target, key, "3").await;
    }
    for (key, value) in [("displaced", "3"), ("dual", "3"), ("dual", "4"), ("destroyed", "3")] {
        put(source, key, value).await;
    }
    vault.write("secret/destroy/destroyed", json!({ "versions": [2] })).await;
    delete(source, "secret/data/deleted").await;
    write(target, "auth/ldap/groups/ops", json!({ "policies": "" })).await;
    let paths = written.map(|key| format!("secret/{key}"));
    let mut expected = Vec::from_iter(paths.iter().map(|path| (path.as_str(), "-force discards")));
    expected.push(("auth/ldap/groups/ops", "policies; -force"));
    // The versions of this secret are displaced, too, but they are copies.
    for value in ["2", "3"] {
        put(source, "copied", value).await;
        assert_to_do(&run(&[]).await, &expected);
    }
    assert_eq!(get(target, "copied", 3).await, "3");
    assert_to_do(&run(&["-force", "-path=secret/"]).await, &expected[..4]);
    for key in written {
        assert_eq!(get(target, key, 2).await, "new", "{key}");
    }
    // This limit would remove versions that only the target has.
    vault.write("secret/config", json!({ "max_versions": 1 })).await;
    assert!(reason(&run(&[]).await.1, "sys/mounts/secret/").contains("max_versions"));
    assert_eq!(read(target, "secret/config").await["max_versions"], 0);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn final_comparison_finds_a_wrong_copy() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    // With this setting of the mount, the target accepts the version and never deletes it.
    vault.write("secret/metadata/a", json!({ "delete_version_after": "1h" })).await;
    put(&vault.client, "a", "1").await;
    vault.write("secret/config", json!({ "delete_version_after": "-1s" })).await;
    let outcome = migrate(&vault, &cluster, "root", &[]).await;
    assert_to_do(&outcome, &[("secret/a", "only one server has a deletion time for version 1")]);
    assert_eq!(total(&outcome.1, "not_copied"), 0, "every write succeeded");
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn deep_secrets_and_event_policies_are_copied() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let deep = (0..150).fold(json!("bottom"), |inner, _| json!({ "a": inner }));
    vault.write("secret/data/deep", json!({ "data": deep })).await;
    let rule = "capabilities = [\"read\", \"subscribe\"]\nsubscribe_event_types = [\"*\"]";
    vault.write("sys/policies/acl/events", json!({ "policy": format!("path \"a\" {{\n{rule}\n}}") })).await;
    assert_to_do(&migrate(&vault, &cluster, "root", &[]).await, &[]);
    let output = cluster.cli(0).run(&["kv", "get", "-format=json", "secret/deep"]).await.unwrap();
    assert!(output.stdout.contains("bottom"), "{output:?}");
}

/// A CRL that revokes the certificate with this serial number.
fn crl(serial: u64) -> Value {
    let mut params = rcgen::CertificateParams::new(vec!["ca.example".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let issuer = rcgen::Issuer::new(params, rcgen::KeyPair::generate().unwrap());
    let revoked = rcgen::RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: rcgen::date_time_ymd(2020, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: rcgen::date_time_ymd(2100, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    json!({ "crl": list.signed_by(&issuer).unwrap().pem().unwrap() })
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn every_restriction_is_copied_or_an_item_to_do() {
    let config = format!(
        "max_lease_ttl = \"1000h\"\nuser_lockout \"userpass\" {{ lockout_threshold = \"2\" }}\n\
         listener \"tcp\" {{\naddress = \"{}\"\ncluster_address = \"{}\"\ntls_disable = true\n\
         x_forwarded_for_authorized_addrs = \"10.0.0.1\"\n}}",
        ports::free().unwrap(),
        ports::free().unwrap(),
    );
    let vault = Vault::start_with(&vault_program(), &config).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    let run = async |flags: &[&str]| Box::pin(migrate(&vault, &cluster, "root", flags)).await;
    for method in ["approle", "userpass", "cert"] {
        vault.write(&format!("sys/auth/{method}"), json!({ "type": method })).await;
    }
    let default = read(source, "sys/policies/acl/default").await["policy"].take();
    let default =
        format!("{}\npath \"secret/data/a\" {{ capabilities = [\"deny\"] }}", default.as_str().unwrap());
    let role =
        json!({ "role_id": "hunter2", "bind_secret_id": false, "secret_id_bound_cidrs": "127.0.0.0/8" });
    for (path, body) in [
        ("sys/auth/token/tune", json!({ "max_lease_ttl": "8h" })),
        ("sys/mounts/secret/tune", json!({ "max_lease_ttl": "2h" })),
        ("sys/auth/userpass/tune", json!({ "user_lockout_config": { "lockout_threshold": "3" } })),
        ("sys/policies/acl/default", json!({ "policy": default })),
        ("auth/userpass/users/ann", json!({ "password": "hunter2", "token_bound_cidrs": "10.0.0.0/8" })),
        ("auth/cert/crls/ca", crl(1)),
        ("auth/token/roles/ci", json!({ "token_num_uses": 3 })),
        ("auth/approle/role/web", role),
        ("auth/approle/login", json!({ "role_id": "hunter2" })),
        ("sys/quotas/config", json!({ "rate_limit_exempt_paths": ["sys/health"] })),
        ("sys/mounts/secret/tune", json!({ "description": "passwords" })),
        ("sys/config/auditing/request-headers/X-Team", json!({ "hmac": true })),
        ("sys/rotate/config", json!({ "interval": "48h" })),
        ("sys/config/cors", json!({ "allowed_origins": "https://a.example" })),
    ] {
        vault.write(path, body).await;
    }
    let entity = format!("identity/entity/name/{}", list(source, "identity/entity/name").await[0]);
    vault.write(&entity, json!({ "disabled": true })).await;
    let method = vault.write("identity/mfa/method/totp", json!({ "issuer": "a" })).await;
    let enforcement = json!({ "mfa_method_ids": [method["method_id"]], "auth_method_types": ["userpass"] });
    vault.write("identity/mfa/login-enforcement/all", enforcement).await;

    let expected = [
        ("sys/policies/acl/default", "-force"),
        ("auth/userpass/users/ann", "passwords cannot be read"),
        ("auth/cert/crls/ca", "write it to the target"),
        ("identity/mfa/login-enforcement/all", "TOTP secrets cannot be read"),
        ("sys/quotas/config", "rate_limit_exempt_paths"),
        ("sys/rotate/config", "interval"),
        ("sys/config/cors", "allowed_origins"),
        ("sys/config/state/sanitized", "set max_lease_ttl = \"3600000s\""),
        ("sys/config/state/sanitized", "user_lockout"),
        ("sys/config/state/sanitized", "x_forwarded_for_authorized_addrs"),
    ];
    assert_to_do(&run(&[]).await, &expected);
    assert_to_do(&run(&["-path=sys/config/"]).await, &expected[6..]);
    assert_eq!(read(target, &entity).await["disabled"], true);
    let path = format!("identity/mfa/method/totp/{}", method["method_id"].as_str().unwrap());
    assert_eq!(read(target, &path).await, read(source, &path).await);
    let enforcement = read(target, "identity/mfa/login-enforcement/all").await;
    assert_eq!(enforcement["mfa_method_ids"], json!([method["method_id"]]));
    let created = target
        .call("POST", "auth/token/create", Some(&json!({ "ttl": "700h", "policies": ["default"] })))
        .await;
    assert_eq!(created.unwrap().json()["auth"]["lease_duration"], 8 * 3600);
    assert_eq!(read(target, "sys/mounts/secret/tune").await["max_lease_ttl"], 7200);
    assert_eq!(read(target, "sys/mounts/secret").await["description"], "passwords");
    assert_eq!(read(target, "sys/config/auditing/request-headers").await["headers"]["x-team"]["hmac"], true);
    assert_eq!(read(target, "sys/auth/userpass/tune").await["user_lockout_threshold"], 3);

    // The operator's user and CRL lack restrictions, and the source changes its settings.
    write(target, "auth/userpass/users/ann", json!({ "password": "hunter2" })).await;
    write(target, "auth/cert/crls/ca", crl(2)).await;
    vault.write("sys/auth/token/tune", json!({ "max_lease_ttl": "1h" })).await;
    vault.write("auth/token/roles/ci", json!({ "token_num_uses": 0 })).await;
    vault.write("auth/approle/role/web", json!({ "token_ttl": "1m" })).await;
    let paths = ["-path=auth/", "-path=sys/auth/", "-path=sys/policies/"];
    let expected = [
        ("auth/cert/crls/ca", "revokes other certificates"),
        ("sys/policies/acl/default", "-force"),
        ("auth/userpass/users/ann", "token_bound_cidrs; -force"),
        ("sys/auth/token/", "max_lease_ttl; -force"),
        ("auth/token/roles/ci", "token_num_uses; -force"),
        ("auth/approle/role/web", "token_ttl; -force"),
    ];
    assert_to_do(&run(&paths).await, &expected);
    write(target, "auth/cert/crls/ca", crl(1)).await;
    assert_to_do(&run(&[&paths[..], &["-force"]].concat()).await, &[]);
    assert_eq!(read(target, "sys/policies/acl/default").await["policy"], default);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn an_interrupted_migration_is_continued() {
    const SECRETS: usize = 500;
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let target = cluster.at(0).client();
    for number in 0..SECRETS {
        for version in 1..=2 {
            let body = json!({ "data": { "version": version } });
            vault.write(&format!("secret/data/{}/{number}", number % 7), body).await;
        }
    }
    let from = format!("-from={}", vault.address);
    let mut command = cluster.cli(0).command(&["migrate", "vault", &from]);
    command.env("VAULT_FROM_TOKEN", "root");
    let process = Process::start("migrate vault", command, &cluster.directory().join("migrate")).unwrap();
    wait::until("some secrets to arrive", TIMEOUT, async || {
        let copied = all_keys(&target, "secret/metadata/").await.len();
        if copied < SECRETS / 10 { Err(process.log()) } else { Ok(()) }
    })
    .await
    .unwrap();
    process.kill();
    let copied = all_keys(&target, "secret/metadata/").await.len();
    assert!((1..SECRETS).contains(&copied), "{copied} secrets were copied before the interruption");

    let (code, report) = migrate(&vault, &cluster, "root", &[]).await;
    assert_eq!((code, &report["complete"]), (0, &json!(true)), "{report:#}");
    assert!(total(&report, "unchanged") > 0 && total(&report, "copied") < SECRETS as u64, "{report:#}");
    assert_same_secrets(&vault, &cluster).await;
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn migration_stops_when_a_token_expires() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let policy = "path \"*\" { capabilities = [\"read\", \"list\", \"sudo\"] }";
    vault.write("sys/policies/acl/migration", json!({ "policy": policy })).await;
    // Its last use is the listing of the policies.
    let body = json!({ "policies": ["migration"], "num_uses": 2 });
    let created = vault.client.call("POST", "auth/token/create", Some(&body)).await.unwrap().json();
    let token = created["auth"]["client_token"].as_str().unwrap();
    let from = format!("-from={}", vault.address);
    let cli = cluster.cli(0).with("VAULT_FROM_TOKEN", token);
    let output = cli.run(&["migrate", "vault", &from]).await.unwrap();
    assert_eq!(output.code, 2);
    for text in
        ["The migration stopped", "auth/token/lookup-self", "A token has expired or lacks permissions"]
    {
        assert!(output.stderr.contains(text), "{text}: {output:?}");
    }
    assert!(!output.stdout.contains("permission denied"), "an item for each refused request: {output:?}");
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn wrong_servers_and_tokens_are_refused_at_once() {
    let vault = Vault::start().await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let from = format!("-from={}", vault.address);
    let same = format!("-address={}", vault.address);
    let unused = format!("-from=http://{}", ports::free().unwrap());
    let (from, same, unused) = (from.as_str(), same.as_str(), unused.as_str());
    let begun = Instant::now();
    for (token, flags, code, text) in [
        ("hvs.wrong-token", &[from][..], 2, "Error connecting to the source: "),
        ("root", &[unused], 2, "connection refused"),
        ("", &[from], 1, "Set VAULT_FROM_TOKEN"),
        ("root", &[], 1, "Set -from"),
        ("root", &[from, "-force"], 1, "-force needs -path"),
        ("root", &[from, "-output-policy"], 1, "does not support"),
    ] {
        let args = [&["migrate", "vault"][..], flags].concat();
        let output = cluster.cli(0).with("VAULT_FROM_TOKEN", token).run(&args).await.unwrap();
        assert!(output.code == code && output.stderr.contains(text), "{flags:?}: {output:?}");
        assert!(output.stdout.is_empty() && !output.stderr.contains("wrong-token"), "{output:?}");
    }
    let cli = cluster.cli(0).with("VAULT_FROM_TOKEN", "root").with("VAULT_TOKEN", "root");
    let output = cli.run(&["migrate", "vault", from, same]).await.unwrap();
    assert!(output.code == 2 && output.stderr.contains("are the same cluster"), "{output:?}");
    let swapped = [
        format!("-from={}", cluster.at(0).url()),
        format!("-from-ca-cert={}", cluster.pki().ca_file().display()),
    ];
    let cli = cli.with("VAULT_FROM_TOKEN", &cluster.keys().root_token);
    let output = cli.run(&["migrate", "vault", &swapped[0], &swapped[1], same]).await.unwrap();
    assert!(output.code == 2 && output.stderr.contains("the target is not Keystead"), "{output:?}");
    // A TLS server with a certificate that only `-ca-cert` trusts.
    let from = format!("-from={}", cluster.at(0).url());
    let output =
        cluster.cli(0).with("VAULT_FROM_TOKEN", "root").run(&["migrate", "vault", &from]).await.unwrap();
    assert!(output.code == 2 && output.stderr.contains("Set -from-ca-cert"), "{output:?}");
    assert!(begun.elapsed() < TIMEOUT, "{:?}", begun.elapsed());
}
