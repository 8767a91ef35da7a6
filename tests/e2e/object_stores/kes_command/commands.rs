//! The client commands, and those that change the policies and identities of a cluster.

use std::{os::unix::fs::PermissionsExt as _, path::Path};

use keystead_chaos::{Process, wait};
use keystead_tls::kes::ApiKey;

use super::{Fixture, PATIENCE, fails, field, succeeds};
use crate::common::time_limit;

#[tokio::test]
async fn key_commands_work_on_the_listener_and_on_kes_server() {
    let fixture = Fixture::start().await;
    let (_server, standalone) = fixture.kes_server(&fixture.kes_config("")).await;
    for kes in [&fixture.kes(fixture.listener), &standalone] {
        assert_eq!(succeeds(kes, "key ls").await, "");
        succeeds(kes, "key create app-1 app-2").await;
        fails(kes, "key create app-1", "Error: failed to create key \"app-1\": key already exists").await;
        let zeros = format!("{}=", "A".repeat(43));
        fails(kes, &format!("key create old {zeros}"), "use `kes key import NAME KEY`").await;
        succeeds(kes, &format!("key import old {zeros}")).await;
        assert_eq!(succeeds(kes, "key ls app-*").await, "Key\napp-1\napp-2\n");
        assert_eq!(succeeds(kes, "key ls --json").await, "[\"app-1\",\"app-2\",\"old\"]\n");
        assert!(
            succeeds(kes, "key info app-1")
                .await
                .starts_with("Name        app-1\nAlgorithm   AES256\nDate  ")
        );

        let ciphertext = field(&succeeds(kes, "key encrypt app-1 hello").await, "ciphertext");
        assert_eq!(
            succeeds(kes, &format!("key decrypt app-1 {ciphertext}")).await,
            r#"{"plaintext":"aGVsbG8="}"#
        );
        let data_key = succeeds(kes, "key dek app-2 e30=").await;
        let decrypt = format!("key decrypt app-2 {}", field(&data_key, "ciphertext"));
        let decrypted = succeeds(kes, &format!("{decrypt} e30=")).await;
        assert_eq!(field(&decrypted, "plaintext"), field(&data_key, "plaintext"));
        fails(kes, &decrypt, "ciphertext is not authentic").await;
        succeeds(kes, "key rm app-2").await;
        fails(kes, &decrypt, "key does not exist").await;
        fails(kes, "key rm app-2", "key does not exist").await;

        assert!(field(&succeeds(kes, "status").await, "version").starts_with("keystead-"));
        assert!(succeeds(kes, "identity info").await.contains("Role        Admin"));
        for (command, expected) in
            [("log", "\"/v1/key/describe/old\""), ("metric", "\"kes_http_request_success\":")]
        {
            let log = fixture.path(&format!("{command}.log"));
            let follower = Process::start(command, kes.command(&[command]), Path::new(&log)).unwrap();
            let printed = || async {
                succeeds(kes, "key info old").await;
                Some(follower.log()).filter(|log| log.contains(expected)).ok_or_else(|| follower.log())
            };
            wait::until("a line", time_limit(PATIENCE), printed).await.unwrap();
            std::fs::remove_file(log).unwrap();
        }
    }
    fails(&fixture.anonymous(fixture.listener), "key ls", "no identity: set KES_API_KEY").await;
    fails(&fixture.kes(fixture.listener).with("KES_CACERT", ""), "key ls", "KES_CACERT").await;
}

#[tokio::test]
async fn new_identity_gets_and_loses_a_policy() {
    let fixture = Fixture::start().await;
    let (operator, kes) = (fixture.cluster.cli(0), fixture.anonymous(fixture.listener));
    let known = "identity of kes:v1:AGaV6VXHasF0FnaB60WdCOeTZ8eTIDikL4zlN16c8NAs";
    assert_eq!(
        succeeds(&kes, known).await,
        "ea9826089311fe44d7590408ede9150f7c637b6cab0a91ee6fe1aa5d9fb366f6"
    );

    let (key, cert) = (fixture.path("app.key"), fixture.path("app.crt"));
    let new = format!("identity new app --key {key} --cert {cert} --ip 127.0.0.1 --expiry 1h");
    let printed = succeeds(&kes, &new).await;
    fails(&kes, &new, "already exists; use --force").await;
    assert_eq!(std::fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
    let identity = succeeds(&kes, &format!("identity of {cert}")).await;
    let api_key = printed.split_whitespace().find_map(ApiKey::parse).unwrap();
    assert!(printed.contains(&identity) && api_key.identity() == identity, "{printed}");

    let app = kes.with("KES_CLIENT_CERT", cert).with("KES_CLIENT_KEY", key);
    fails(&app, "key create app-1", "not authorized").await;
    succeeds(&operator, "kes policy create app --allow /v1/key/create/app-* --deny /v1/key/create/app-0")
        .await;
    let with_secret = format!("kes policy assign app {}", *api_key.expose());
    assert!(!fails(&operator, &with_secret, "is not a policy name or an identity").await.contains("kes:v1:"));
    succeeds(&operator, &format!("kes policy assign app {identity}")).await;
    succeeds(&app, "key create app-1").await;
    fails(&app, "key create app-0", "not authorized").await;
    assert!(
        succeeds(&app, "identity info").await.contains("Policy      app\nAllow       /v1/key/create/app-*\n")
    );
    let admin = fixture.kes(fixture.listener);
    assert_eq!(succeeds(&admin, "policy ls").await, "Policy\napp\n");
    assert!(succeeds(&admin, "policy show app").await.contains("\"deny\":{\"/v1/key/create/app-0\":{}}"));

    succeeds(&operator, &format!("kes identity rm {identity}")).await;
    fails(&app, "key create app-2", "not authorized").await;
    succeeds(&operator, "kes policy rm app").await;
    fails(&operator, "kes policy rm app", "does not exist").await;
    fails(&operator, "kes policy create app --allow /v1/status --mount kv", "no transit engine at kv/").await;
}

#[tokio::test]
async fn failed_new_identity_changes_no_file() {
    let fixture = Fixture::start().await;
    let (kes, folder) = (fixture.anonymous(fixture.listener), fixture.path("identity"));
    std::fs::create_dir(&folder).unwrap();
    let new = |cert: &str| format!("tool identity new --key {folder}/key --cert {folder}/{cert}");
    let key = || std::fs::read_to_string(format!("{folder}/key")).unwrap();
    let count = || std::fs::read_dir(&folder).unwrap().count();
    fails(&kes, &new("./key"), "must be different files").await;
    fails(&kes, &new("missing/cert"), "cannot write").await;
    assert_eq!(count(), 0);

    succeeds(&kes, &new("cert")).await;
    let first = key();
    fails(&kes, &new("./key --force"), "must be different files").await;
    fails(&kes, &new("missing/cert --force"), "cannot write").await;
    assert!(key() == first && count() == 2);
    succeeds(&kes, &new("cert --force")).await;
    assert!(key() != first && key().contains("PRIVATE KEY") && count() == 2);
}

#[tokio::test]
async fn policy_import_names_other_keys_that_a_pattern_reaches() {
    let fixture = Fixture::start().await;
    let operator = fixture.cluster.cli(0);
    succeeds(&fixture.kes(fixture.listener), "key create minio").await;
    succeeds(&operator, "write -f transit/keys/autounseal").await;
    let line = format!(
        "kes policy import {}",
        fixture.write("a.yaml", "policy: { app: { allow: [/v1/key/decrypt/*] } }")
    );
    fails(&operator, &line, "autounseal.").await;
    succeeds(&operator, &format!("{line} --allow-other-keys")).await;
}

#[tokio::test]
async fn policy_import_drops_no_restriction() {
    let fixture = Fixture::start().await;
    let app = ApiKey::generate();
    let operator = fixture.cluster.cli(0).with("APP", app.identity());
    let import = |text: &str| format!("kes policy import {}", fixture.write("import.yaml", text));
    let policy = "policy:\n  app:\n    allow: [/v1/key/create/*]\n    identities: [\"${APP}\"]\n";
    for (text, message) in [
        (format!("{policy}tls: {{ auth: on }}"), "tls.auth is not imported"),
        (format!("{policy}    denny: [/v1/key/create/x]"), "policy.app.denny is unknown"),
        (format!("{policy}    deny: [/v1/key/*/x]"), "has a wildcard other than a final *"),
        (format!("{policy}    deny: [/v1/key/create]"), "policy.app: a pattern in deny would protect no key"),
        (format!("{policy}api: {{ /v1/status: {{ timeout: 1s }} }}"), "timeout is not imported"),
        (format!("{policy}  other: {{ identities: [\"${{APP}}\"] }}"), "already has the policy app"),
        (format!("{policy}admin: {{ identity: \"${{ADMIN}}\" }}"), "set the environment variable ADMIN"),
        ("policy: { app: { paths: [/v1/key/*] } }".to_owned(), "would match more paths"),
    ] {
        fails(&operator, &import(&text), message).await;
    }
    let admin = fixture.kes(fixture.listener);
    assert_eq!(succeeds(&admin, "policy ls").await, "");

    // The secret of the key store is not needed.
    let file = format!(
        "{policy}keystore: {{ vault: {{ approle: {{ secret: \"${{UNSET}}\" }} }} }}\ntls: {{ auth: on }}"
    );
    let line = format!("{} --ignore-unenforced", import(&file));
    assert!(succeeds(&operator, &line).await.contains("Written now: 2."));
    assert!(succeeds(&operator, &line).await.contains("Written now: 0."));
    let app = fixture.anonymous(fixture.listener).with("KES_API_KEY", app.expose().as_str());
    succeeds(&app, "key create x").await;

    let stricter = import(&format!("{policy}    deny: [/v1/key/create/y]"));
    fails(&operator, &stricter, "differs from the file").await;
    succeeds(&operator, &format!("{stricter} --force")).await;
    fails(&app, "key create y", "not authorized").await;
}
