//! `migrate vault` copies transit keys, and never loses a version.

use std::{path::Path, process::Command};

use keystead_chaos::Client;
use serde_json::{Value, json};

use super::{Vault, assert_to_do, list, migrate, read, read_only_token, reason, total, write};
use crate::common::{BINARY, is_installed, one_node};

const EXPORT: &str = "-allow-key-export";
const MESSAGE: &str = "aGVsbG8=";
const CONTEXT: &str = "dGVuYW50";

async fn with_transit(vault: Vault) -> Vault {
    vault.write("sys/mounts/transit", json!({ "type": "transit" })).await;
    vault
}

/// Returns a ciphertext of [`MESSAGE`].
async fn encrypt(client: &Client, key: &str) -> Value {
    let body = json!({ "plaintext": MESSAGE, "context": CONTEXT });
    write(client, &format!("transit/encrypt/{key}"), body).await["ciphertext"].take()
}

async fn assert_decrypts(client: &Client, key: &str, ciphertext: &Value) {
    let body = json!({ "ciphertext": ciphertext, "context": CONTEXT });
    assert_eq!(write(client, &format!("transit/decrypt/{key}"), body).await["plaintext"], MESSAGE, "{key}");
}

async fn rotate(client: &Client, key: &str) {
    write(client, &format!("transit/keys/{key}/rotate"), json!({})).await;
}

async fn configure(client: &Client, key: &str, settings: Value) {
    write(client, &format!("transit/keys/{key}/config"), settings).await;
}

/// Returns `exportable` and `allow_plaintext_backup` of a key.
async fn switches(client: &Client, key: &str) -> [bool; 2] {
    let key = read(client, &format!("transit/keys/{key}")).await;
    ["exportable", "allow_plaintext_backup"].map(|name| key[name].as_bool().unwrap())
}

/// A token with the permissions that the guide asks for.
async fn token_of_the_guide(vault: &Vault) -> String {
    let token = read_only_token(vault).await;
    let (_, section) =
        include_str!("../../../../docs/keys.md").split_once("## Move keys from Vault").unwrap();
    let rules = section.split_once("```hcl").unwrap().1.split_once("```").unwrap().0;
    let policy = format!("path \"*\" {{ capabilities = [\"read\", \"list\", \"sudo\"] }}{rules}");
    vault.write("sys/policies/acl/migration", json!({ "policy": policy })).await;
    token
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn stored_ciphertexts_and_signatures_stay_valid() {
    let vault = with_transit(Vault::start().await).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    let types =
        "aes128-gcm96 aes256-gcm96 chacha20-poly1305 ed25519 ecdsa-p256 ecdsa-p384 ecdsa-p521 rsa-2048";
    let mut keys: Vec<_> = types.split(' ').map(|name| (name, json!({ "type": name }))).collect();
    keys.extend([
        ("hmac", json!({ "type": "hmac", "key_size": 48 })),
        ("derived", json!({ "derived": true })),
        ("convergent", json!({ "derived": true, "convergent_encryption": true })),
        ("derived-ed25519", json!({ "type": "ed25519", "derived": true })),
    ]);
    // The endpoint and the body of requests that check what Vault has produced.
    let mut stored = Vec::new();
    for (name, options) in &keys {
        let key = vault.write(&format!("transit/keys/{name}"), options.clone()).await;
        for _ in 0..2 {
            if key["supports_encryption"] == true {
                let body = json!({ "ciphertext": encrypt(source, name).await, "context": CONTEXT });
                stored.push((format!("transit/decrypt/{name}"), body));
            }
            let (endpoint, field) =
                if key["supports_signing"] == true { ("sign", "signature") } else { ("hmac", "hmac") };
            let mut body = json!({ "input": MESSAGE, "context": CONTEXT });
            body[field] =
                vault.write(&format!("transit/{endpoint}/{name}"), body.clone()).await[field].take();
            stored.push((format!("transit/verify/{name}"), body));
            rotate(source, name).await;
        }
    }
    configure(source, "aes128-gcm96", json!({ "min_decryption_version": 3 })).await;
    configure(source, "derived", json!({ "min_encryption_version": 2, "deletion_allowed": true })).await;
    let public_key = &read(source, "transit/keys/rsa-2048").await["keys"]["1"]["public_key"];
    vault.write("transit/keys/public/import", json!({ "type": "rsa-2048", "public_key": public_key })).await;
    vault.write("transit/config/keys", json!({ "disable_upsert": true })).await;

    let token = token_of_the_guide(&vault).await;
    let outcome = migrate(&vault, &cluster, &token, &[EXPORT]).await;
    assert_to_do(&outcome, &[]);
    assert!(reason(&outcome.1, "transit/keys/derived").contains("below 2 are not proved"), "{:#}", outcome.1);
    for name in list(source, "transit/keys").await {
        let path = format!("transit/keys/{name}");
        let (mut original, mut copy) = (read(source, &path).await, read(target, &path).await);
        for field in ["exportable", "allow_plaintext_backup", "backup_info", "restore_info", "keys"] {
            (original[field], copy[field]) = (Value::Null, Value::Null);
        }
        assert_eq!(copy, original);
        assert_eq!(switches(target, &name).await, [false; 2], "{name}");
    }
    assert_eq!(read(target, "transit/config/keys").await["disable_upsert"], true);
    // The archived versions have arrived, too.
    configure(target, "aes128-gcm96", json!({ "min_decryption_version": 1 })).await;
    for (path, body) in stored {
        let answer = write(target, &path, body).await;
        assert!(answer["valid"] == true || answer["plaintext"] == MESSAGE, "{path}: {answer}");
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn the_source_is_changed_only_with_the_flag() {
    let vault = with_transit(Vault::start().await).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    let run = async |token: &str, flags: &[&str]| Box::pin(migrate(&vault, &cluster, token, flags)).await;
    vault.write("transit/keys/closed", json!({})).await;
    vault.write("transit/keys/exported", json!({ "exportable": true })).await;
    vault.write("transit/keys/open", json!({ "exportable": true, "allow_plaintext_backup": true })).await;
    // An earlier migration can have set the switches of a key that has a backup.
    read(source, "transit/backup/open").await;
    vault.write("transit/keys/owned", json!({ "exportable": true, "allow_plaintext_backup": true })).await;
    let [closed, exported, open] = ["transit/keys/closed", "transit/keys/exported", "transit/keys/open"];

    let (code, report) = run("root", &[EXPORT, "-dry-run"]).await;
    assert!(code == 2 && reason(&report, closed).contains("it would be copied"), "{report:#}");
    assert!(read(target, "sys/mounts").await["transit/"].is_null());
    let outcome = run("root", &[]).await;
    assert_to_do(&outcome, &[(closed, EXPORT), (exported, EXPORT)]);
    assert!(reason(&outcome.1, open).contains("are off in the target"), "{:#}", outcome.1);
    assert_eq!(list(target, "transit/keys").await, ["open", "owned"]);
    assert_eq!(switches(target, "owned").await, [true, true]);

    let outcome = run(&read_only_token(&vault).await, &[EXPORT, "-path=transit/"]).await;
    let remedy = "needs `update` on transit/keys/";
    assert_to_do(
        &outcome,
        &[
            (closed, remedy),
            (exported, remedy),
            (open, "needs `update` on encrypt"),
            ("transit/keys/owned", "needs `update` on encrypt"),
        ],
    );
    assert_to_do(&run("root", &[EXPORT, "-path=transit/keys/exported"]).await, &[]);
    assert_eq!(switches(source, "closed").await, [false, false]);
    assert_eq!(switches(target, "exported").await, [true, false]);
    assert_eq!(switches(target, "open").await, [false, false]);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn keys_stay_unexportable_if_the_target_refuses_them() {
    let vault = with_transit(Vault::start().await).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    for name in ["refused", "accepted"] {
        vault.write(&format!("transit/keys/{name}"), json!({})).await;
    }
    let policy = r#"
        path "*" { capabilities = ["create", "read", "update", "list", "sudo"] }
        path "transit/restore/refused" { capabilities = ["deny"] }"#;
    write(target, "sys/policies/acl/migration", json!({ "policy": policy })).await;
    let created = target.call("POST", "auth/token/create", Some(&json!({ "policies": ["migration"] }))).await;
    let token = created.unwrap().json()["auth"]["client_token"].take();
    let cli = cluster.cli(0).with("VAULT_FROM_TOKEN", "root").with("VAULT_TOKEN", token.as_str().unwrap());
    let from = format!("-from={}", vault.address);
    let output =
        cli.run(&["migrate", "vault", &from, "-format=json", "-path=transit/", EXPORT]).await.unwrap();

    let outcome = (output.code, serde_json::from_str(&output.stdout).unwrap());
    assert_to_do(&outcome, &[("transit/keys/refused", "the target refuses transit/restore/refused")]);
    assert_eq!(outcome.1["made_exportable"], json!(["transit/keys/accepted"]));
    assert_eq!(switches(source, "refused").await, [false; 2]);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn a_trim_in_the_source_is_reported() {
    let vault = with_transit(Vault::start().await).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    let run = async || Box::pin(migrate(&vault, &cluster, "root", &[EXPORT])).await;
    encrypt(source, "a").await;
    rotate(source, "a").await;
    configure(source, "a", json!({ "min_decryption_version": 2, "min_encryption_version": 2 })).await;
    assert_to_do(&run().await, &[]);
    let trim = json!({ "min_available_version": 2 });
    vault.write("transit/keys/a/trim", trim.clone()).await;
    assert_to_do(&run().await, &[("transit/keys/a", "destroyed the versions below 2")]);
    write(target, "transit/keys/a/trim", trim).await;
    assert_to_do(&run().await, &[]);
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault"]
async fn later_runs_lose_no_version() {
    Box::pin(migrate_rotating_keys(Vault::start().await)).await;
}

#[tokio::test]
async fn keys_of_another_keystead_are_copied() {
    Box::pin(migrate_rotating_keys(Vault::start_with(Path::new(BINARY), "").await)).await;
}

async fn migrate_rotating_keys(vault: Vault) {
    let vault = with_transit(vault).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let (source, target) = (&vault.client, &cluster.at(0).client());
    let run = async |flags: &[&str]| Box::pin(migrate(&vault, &cluster, "root", flags)).await;
    let mut first = Vec::new();
    for name in ["source", "target", "both", "hidden", "retired"] {
        first.push((name, encrypt(source, name).await));
    }
    assert_to_do(&run(&[EXPORT]).await, &[]);
    let (code, report) = run(&[EXPORT]).await;
    assert_eq!((code, total(&report, "copied")), (0, 0), "{report:#}");

    let record = write(target, "transit/keys/source/metadata", json!({ "aliases": ["alias"] })).await;
    for name in ["source", "both", "hidden", "hidden", "retired"] {
        rotate(source, name).await;
    }
    let mut own = Vec::new();
    for name in ["target", "both", "hidden"] {
        rotate(target, name).await;
        own.push((name, encrypt(target, name).await));
    }
    // No round trip can show that version 2 of this key differs. The target has to notice it.
    configure(source, "hidden", json!({ "min_decryption_version": 3 })).await;
    rotate(source, "retired").await;
    configure(source, "retired", json!({ "min_decryption_version": 3, "min_encryption_version": 3 })).await;
    vault.write("transit/keys/timed", json!({ "auto_rotate_period": "24h" })).await;
    // Different keys with one name. The source's key has more versions.
    encrypt(source, "twin").await;
    rotate(source, "twin").await;
    own.push(("twin", encrypt(target, "twin").await));
    encrypt(source, "alias").await;
    let newer = encrypt(source, "source").await;

    let conflicts = [
        ("transit/keys/both", "fail for version 2"),
        ("transit/keys/hidden", "its versions differ"),
        ("transit/keys/twin", "fail for version 1"),
        ("transit/keys/alias", "another key of this name"),
    ];
    let settings = [
        ("transit/keys/timed", "only one server may rotate"),
        ("transit/keys/retired", "min_decryption_version"),
    ];
    let outcome = run(&[EXPORT]).await;
    assert_to_do(&outcome, &[&conflicts[..], &settings].concat());
    assert!(reason(&outcome.1, "transit/keys/target").contains("only the target has"), "{:#}", outcome.1);
    assert_eq!(read(target, "transit/keys/timed").await["auto_rotate_period"], 0);
    assert_eq!(switches(source, "twin").await, [false; 2]);
    assert_decrypts(target, "alias", &newer).await;
    assert_eq!(read(target, "transit/keys/source/metadata").await["id"], record["id"]);
    assert_eq!(switches(target, "source").await, [false; 2]);
    for (name, ciphertext) in &first {
        assert_decrypts(target, name, ciphertext).await;
    }

    assert_to_do(&run(&[EXPORT, "-force", "-path=transit/", "-path=transit/keys/both"]).await, &conflicts);
    assert_eq!(read(target, "transit/keys/timed").await["auto_rotate_period"], 86_400);
    assert_eq!(read(target, "transit/keys/retired").await["min_decryption_version"], 3);
    for (name, ciphertext) in &own {
        assert_decrypts(target, name, ciphertext).await;
    }
}

#[tokio::test]
#[ignore = "tests/run --all: needs HashiCorp Vault and sops"]
async fn a_file_of_sops_decrypts_after_the_migration() {
    if !is_installed("sops", "sops") {
        return;
    }
    let vault = with_transit(Vault::start().await).await;
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let home = tempfile::tempdir().unwrap();
    let sops = |token: &str, args: &[&str]| {
        let mut command = Command::new("sops");
        command.args(args).current_dir(home.path()).env("HOME", home.path()).env("VAULT_TOKEN", token);
        let output = command.env("VAULT_CACERT", cluster.pki().ca_file()).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    vault.write("transit/keys/sops", json!({})).await;
    std::fs::write(home.path().join("plain.yaml"), "password: hunter2\n").unwrap();
    let key = format!("{}/v1/transit/keys/sops", vault.address);
    let encrypted = sops("root", &["--encrypt", "--hc-vault-transit", &key, "plain.yaml"]);
    assert!(!encrypted.contains("hunter2") && encrypted.contains(&vault.address), "{encrypted}");
    rotate(&vault.client, "sops").await;

    assert_to_do(&migrate(&vault, &cluster, "root", &[EXPORT]).await, &[]);
    // The file names its server. In a real migration, the name in DNS moves instead.
    let moved = encrypted.replace(&vault.address, &cluster.at(0).url());
    drop(vault);
    std::fs::write(home.path().join("moved.yaml"), moved).unwrap();
    assert_eq!(sops(&cluster.keys().root_token, &["--decrypt", "moved.yaml"]), "password: hunter2\n");
}
