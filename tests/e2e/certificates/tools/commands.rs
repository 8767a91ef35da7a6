//! The `pki` commands, and the lists that they read.

use futures_util::{StreamExt as _, future::join_all, stream};
use keystead_chaos::{Cli, Cluster};
use serde_json::{Value, json};

use crate::{
    common::{guide, one_node},
    keys::hsm::with_hsm,
    seal::hsm::fixture::Fixture,
};

const INIT: &str = "pki init -format=json -domain=a.test";

/// Runs a command that must succeed, and returns the JSON that it prints.
async fn run(cli: &Cli, line: &str) -> Value {
    let output = cli.run(&line.split(' ').collect::<Vec<_>>()).await.unwrap();
    assert_eq!(output.code, 0, "{line}: {}", output.stderr);
    serde_json::from_str(&output.stdout).unwrap_or(Value::String(output.stdout))
}

async fn assert_fails(cli: &Cli, line: &str, code: i32, text: &str) {
    let output = cli.run(&line.split(' ').collect::<Vec<_>>()).await.unwrap();
    assert!(output.code == code && output.stderr.contains(text), "{line}: {output:?}");
}

async fn post(cluster: &Cluster, path: &str, body: Value) -> Value {
    cluster.at(0).call("POST", path, Some(&body)).await.unwrap().ok().unwrap().data()
}

async fn read(cluster: &Cluster, path: &str) -> Value {
    cluster.at(0).call("GET", path, None).await.unwrap().data()
}

/// Returns a command line whose token has this policy.
async fn with_policy(cluster: &Cluster, policy: &str) -> Cli {
    post(cluster, "sys/policies/acl/limited", json!({ "policy": policy })).await;
    let token = run(&cluster.cli(0), "token create -policy=limited -field=token").await;
    cluster.cli(0).with("VAULT_TOKEN", token.as_str().unwrap())
}

async fn assert_one_ca_each(cluster: &Cluster, mount: &str) {
    for (folder, count) in [("-root/keys", 1), ("-root/issuers", 1), ("/keys", 1), ("/roles", 1)] {
        let names = read(cluster, &format!("{mount}{folder}?list=true")).await;
        assert_eq!(names["keys"].as_array().unwrap().len(), count, "{mount}{folder}");
    }
    assert_eq!(read(cluster, &format!("{mount}/issuer/default")).await["issuer_name"], "issuing-1");
}

#[tokio::test]
async fn init_continues_after_each_interruption() {
    let cluster = one_node().ready().await.unwrap();
    for path in [
        "pki-root/config/urls",
        "pki-root/keys/generate/internal",
        "pki-root/root/generate/existing",
        "sys/mounts/pki",
        "pki/config/auto-tidy",
        "pki-root/root/sign-intermediate",
        "pki/intermediate/set-signed",
        "pki/issuer/default",
        "pki/roles/server",
        "pki/issue/server",
    ] {
        let policy = format!(
            r#"path "*" {{ capabilities = ["create", "read", "update", "patch", "list"] }}
            path "{path}" {{ capabilities = ["read"] }}"#
        );
        assert_fails(&with_policy(&cluster, &policy).await, INIT, 2, &format!("{path}: ")).await;
    }
    let cli = cluster.cli(0);
    assert_eq!(run(&cli, INIT).await["created"], json!([]));
    assert_one_ca_each(&cluster, "pki").await;
    assert_eq!(read(&cluster, "pki/config/auto-tidy").await["enabled"], true);

    // Simultaneous runs can fail, but they create no second key or root.
    join_all((0..4).map(|_| cli.run(&["pki", "init", "-domain=a.test", "-mount=race"]))).await;
    run(&cli, &format!("{INIT} -mount=race")).await;
    assert_one_ca_each(&cluster, "race").await;
}

#[tokio::test]
async fn init_changes_nothing_that_exists() {
    let cluster = one_node().ready().await.unwrap();
    let cli = cluster.cli(0);
    let first = run(&cli, INIT).await;
    for (fields, text) in [
        ("common_name=*.a.test", "not allowed by this role"),
        ("common_name=localhost", "not allowed by this role"),
        ("common_name=www.b.test", "not allowed by this role"),
        ("common_name=www.a.test ip_sans=10.0.0.1", "not allowed in this role"),
    ] {
        assert_fails(&cli, &format!("write pki/issue/server {fields}"), 2, text).await;
    }
    run(&cli, "patch pki/roles/server ttl=1h").await;
    post(&cluster, "pki/config/auto-tidy", json!({ "enabled": false })).await;
    post(&cluster, "sys/mounts/own", json!({ "type": "pki" })).await;
    let mounts = read(&cluster, "sys/mounts").await;
    for (flags, code, text) in [
        ("-domain=*.b.test", 1, "without a wildcard"),
        ("-url=vault:8200", 1, "Set -url"),
        ("-root-mount=pki/", 1, "two different paths"),
        ("-hsm=", 1, "Set -hsm"),
        ("-mount=secret", 2, "secret/ exists"),
        ("-mount=own", 2, "own/ exists"),
        ("-root-mount=other", 2, "root is not at other/"),
        ("-hsm=main", 2, "another value of -hsm"),
        ("-key-type=rsa", 2, "another value of -key-type"),
        ("-url=https://b.test", 2, "another value of -url"),
        ("-domain=b.test", 2, "does not allow b.test"),
    ] {
        assert_fails(&cli, &format!("{INIT} {flags}"), code, text).await;
    }
    assert_eq!(run(&cli, INIT).await["issuing_certificate"], first["issuing_certificate"]);
    assert_eq!(read(&cluster, "sys/mounts").await, mounts);
    assert_eq!(read(&cluster, "pki/roles/server").await["ttl"], 3600);
    assert_eq!(read(&cluster, "pki/config/auto-tidy").await["enabled"], false);

    // This root has the same name, but another key.
    run(&cli, &format!("{INIT} -mount=other")).await;
    assert_fails(&cli, &format!("{INIT} -root-mount=other-root"), 2, "No CA of other-root/ has signed").await;
}

#[tokio::test]
async fn init_creates_both_keys_in_an_hsm() {
    let Some(fixture) = Fixture::new() else { return };
    let cluster = with_hsm(one_node(), &fixture, "20s").ready().await.unwrap();
    let cli = cluster.cli(0);
    assert_fails(&cli, &format!("{INIT} -hsm=typo"), 2, "typo").await;
    for created in [5, 0] {
        assert_eq!(
            run(&cli, &format!("{INIT} -hsm=main")).await["created"].as_array().unwrap().len(),
            created
        );
    }
    run(&cli, "pki reissue pki-root/issuer/default pki/issuer/default pki hsm=main key_name=next").await;
    for key in ["pki-root/key/default", "pki/key/default", "pki/key/next"] {
        assert_eq!(read(&cluster, key).await["hsm"], "main", "{key}");
    }
}

#[tokio::test]
async fn reissue_keeps_names_and_constraints() {
    let cluster = one_node().ready().await.unwrap();
    let script = "keystead pki init -domain=a.test
        keystead pki issue -issuer_name=a pki-root/issuer/default pki common_name=A key_type=ec key_bits=521 \
            ou=x,y country=DE alt_names=ca.a.test ip_sans=10.0.0.1 max_path_length=1 \
            permitted_dns_domains=a.test excluded_ip_ranges=10.1.0.0/16
        keystead pki reissue -issuer_name=b pki-root/issuer/default pki/issuer/a pki
        keystead pki reissue -issuer_name=c -type=existing pki-root/issuer/default pki/issuer/a pki
        for name in a b c; do
            keystead read -field=certificate pki/issuer/$name | openssl x509 -noout -text |
                grep -vE '(..:){5}|Not |^ *[0-9a-f:]*$' >$name.txt
        done
        grep 10.1.0.0/255.255.0.0 a.txt; diff a.txt b.txt; diff a.txt c.txt
        keystead pki issue -issuer_name=d pki/issuer/a pki common_name=d.a.test key_type=ec ttl=1h";
    guide::run(&cluster, script).await;
    let cli = cluster.cli(0);
    for (parent, has_signed) in [("a", true), ("b", false), ("c", true)] {
        let found =
            run(&cli, &format!("pki verify-sign -format=json pki/issuer/{parent} pki/issuer/d")).await;
        assert!(
            found["subject_match"] == true && found["signature_match"] == has_signed,
            "{parent}: {found}"
        );
    }
    assert_fails(&cli, "pki reissue -issuer_name=b pki-root/issuer/default pki/issuer/a pki", 2, "exists")
        .await;
    assert_fails(&cli, "pki issue pki-root/issuer/default secret a=b", 2, "no pki secrets engine").await;
}

#[tokio::test]
async fn list_reads_all_pages_and_sorts_by_expiry() {
    const MANY: usize = 1_010;
    let cluster = one_node().ready().await.unwrap();
    let cli = cluster.cli(0);
    run(&cli, INIT).await;
    let issue = |fields| post(&cluster, "pki/issue/server", fields);
    let many = (0..MANY).map(|number| issue(json!({ "common_name": format!("host-{number}.a.test") })));
    stream::iter(many).buffer_unordered(32).count().await;
    issue(json!({ "common_name": "first.a.test", "alt_names": "host-x.a.test", "ttl": "1h" })).await;
    let serial = issue(json!({ "common_name": "host-y.a.test" })).await["serial_number"].take();
    post(&cluster, "pki/revoke", json!({ "serial_number": serial })).await;

    let list = async |flags: &str| {
        run(&cli, &format!("pki list -format=json {flags}")).await.as_array().unwrap().clone()
    };
    let valid = list("-name=HOST").await;
    assert_eq!((valid.len(), &valid[0]["common_name"]), (MANY + 1, &json!("first.a.test")));
    assert_eq!(list("-name=host -expires-within=2h").await, valid[..1]);
    assert_eq!(list(&format!("-all -name={}", serial.as_str().unwrap())).await[0]["revoked"], true);
    let issuers = list("-issuers").await;
    assert_eq!(json!([issuers[0]["issuer_name"], issuers[1]["has_key"]]), json!(["issuing-1", false]));
    assert_fails(&cli, "list pki/certs/detailed", 2, "limit=1000").await;
    assert_fails(&cli, "pki list -mount=secret", 2, "no pki secrets engine at secret/").await;

    // A policy for Vault that hides the serial numbers also hides this list.
    let hidden = r#"path "pki/*" { capabilities = ["list"] } path "pki/certs" { capabilities = ["deny"] }"#;
    assert_fails(&with_policy(&cluster, hidden).await, "pki list", 2, "permission denied").await;
    for path in ["pki/*", "pki/certs/detailed"] {
        let policy = format!(r#"path "{path}" {{ capabilities = ["list"] }}"#);
        run(&with_policy(&cluster, &policy).await, "list -limit=1 pki/certs/detailed").await;
    }
}
