//! `kes migrate`, with each key store and each format of keys and ciphertexts.

use base64::{Engine as _, prelude::BASE64_STANDARD as BASE64};
use futures_util::future::join_all;
use serde_json::json;

use super::{Fixture, fails, field, succeeds};

/// The key of the test vectors of KES, their context and their plaintext.
const KEY: &str = "dDHbTWgo+Yh3u804SYB5OyVMy6RiLeJYBQth1f6KlEU=";
const ZEROS: &str = "AAAAAAAAAAAAAAAAAAAAAA==";
const PLAINTEXT: &str = "CLcJoykFCWZDkEIiUq9bJRqwCwW9ZDvdgu8EMA==";

#[tokio::test]
async fn directory_with_all_formats_is_copied_once() {
    let fixture = Fixture::start().await;
    let (operator, kes) = (fixture.cluster.cli(0), fixture.kes(fixture.listener));
    std::fs::create_dir(fixture.path("keys")).unwrap();
    // Protocol buffers: the key and its type, the HMAC key and its hash, the time, the creator.
    let key = BASE64.decode(KEY).unwrap();
    let message =
        [&b"\x0a\x24\x0a\x20"[..], &key[..], b"\x10\x01\x12\x24\x0a\x20", &[7; 32], b"\x10\x01"].concat();
    let message = [&message[..], b"\x1a\x06\x08\x80\xe2\xcf\xaa\x06\x22\x03ada"].concat();
    fixture.write("keys/aes", &BASE64.encode(message));
    fixture.write("keys/chacha", &json!({ "bytes": KEY, "algorithm": "XCHACHA20-POLY1305" }).to_string());
    fixture.write("keys/zero", &json!({ "bytes": BASE64.encode([0; 32]) }).to_string());
    let config =
        fixture.write("kes.yaml", &format!("keys: {{ fs: {{ path: {:?} }} }}", fixture.path("keys")));
    let migrate = format!("kes migrate --from {config}");

    fails(&operator, &format!("{migrate} --mount kv"), "no transit engine at kv/").await;
    assert!(succeeds(&operator, &format!("{migrate} --dry-run")).await.starts_with("aes: would be copied\n"));
    assert_eq!(succeeds(&kes, "key ls").await, "");
    assert!(succeeds(&operator, &format!("{migrate} a*")).await.starts_with("aes: copied\n\nSuccess!"));
    // The policy in docs/kes.md is enough.
    let guide = include_str!("../../../../docs/kes.md");
    let policy = guide.split("```hcl").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    fixture.post("sys/policies/acl/migrate", json!({ "policy": policy })).await;
    let token = succeeds(&operator, "token create -policy=migrate -field=token").await;
    let printed = succeeds(&fixture.cluster.cli(0).with("VAULT_TOKEN", token), &migrate).await;
    assert!(printed.starts_with("aes: already there\nchacha: copied\nzero: copied\n"), "{printed}");
    assert!(succeeds(&kes, "key info aes").await.contains("Date        2023-11-14 22:13:20\n"));

    let in_json = BASE64.encode(
        r#"{"aead":"AES-256-GCM-HMAC-SHA-256","iv":"xLxIN3tSCkg2xMafuvwUwg==","nonce":"gu0mGwUkwcvMEoi5","bytes":"WVgRjeIJm3w50C/l+y7y2i6mbNg5NCAqN1zvOYWZKmc="}"#,
    );
    let in_message_pack = "lbFBRVMyNTYtR0NNX1NIQTI1NtkgNjY2ODdhYWRmODYyYmQ3NzZjOGZjMThiOGU5ZjhlMjDEEExv7LAd4oz0SaHZrX5LBufEDEKME1ow1CDfUFrqv8QgJuy7Sw+jVqz99TK1HV851LT3K4mwwDv46TB2ngWkAJQ=";
    for ciphertext in [
        "zwdDgHeRlIFRnJ7+DIhs/ka7GFK2CFSfDELqg1VCyTQzZ58o7MAdupMLk3ZjlMo2ZUDwldL2o41nAWDc",
        &in_json,
        in_message_pack,
    ] {
        assert_eq!(
            field(&succeeds(&kes, &format!("key decrypt zero {ciphertext}")).await, "plaintext"),
            ZEROS
        );
    }
    for (name, ciphertext) in [
        (
            "aes",
            "s2gmfQHeGdlyL8x1yEWSACUV3GrSoz3t160hugMgzKWgyqesXDVUJ5Dw5Mt076rR1PNiU9X4YjLH14D8a81t2r2xsz4gVZac",
        ),
        (
            "chacha",
            "gO4woRIswAJdjUjW7z2ApsSQxJlwB24yjLrmH4eI7sB0uh5nfEJfk9ybTPFft5FRFaZCVBmzhx7OJs9n0WWtxH3sySIxecIK",
        ),
    ] {
        let decrypted = succeeds(&kes, &format!("key decrypt {name} {ciphertext} {ZEROS}")).await;
        assert_eq!(field(&decrypted, "plaintext"), PLAINTEXT);
    }

    // Keys that cannot be copied are reported, and do not stop the others.
    succeeds(&kes, "key create taken").await;
    succeeds(&kes, &format!("key import other-hmac {KEY}")).await;
    let ciphertext = field(&succeeds(&kes, "key encrypt taken text").await, "ciphertext");
    for name in ["taken", "other-hmac", "with.dot", "zzz"] {
        std::fs::copy(fixture.path("keys/aes"), fixture.path(&format!("keys/{name}"))).unwrap();
    }
    fixture.write("keys/damaged", r#"{"bytes":"c2VjcmV0"}"#);
    let printed = fails(&operator, &migrate, "Not copied: 4 of 8 keys").await;
    for line in [
        "damaged: NOT COPIED: source:",
        "other-hmac: NOT COPIED: the target has a key of this name that computes another HMAC",
        "taken: NOT COPIED: the target has a key of this name that does not decrypt",
        "with.dot: NOT COPIED",
        "zzz: copied",
    ] {
        assert!(printed.contains(line) && !printed.contains("c2VjcmV0"), "{line}\n{printed}");
    }
    succeeds(&kes, &format!("key decrypt taken {ciphertext}")).await;
}

#[tokio::test]
async fn concurrent_migrations_copy_each_key_once() {
    let fixture = Fixture::start().await;
    std::fs::create_dir(fixture.path("keys")).unwrap();
    for number in 0..20 {
        fixture.write(&format!("keys/key-{number}"), &json!({ "bytes": KEY }).to_string());
    }
    // The template of KES has empty sections for other stores.
    let others = "vault: { endpoint: '', status: { ping: 10s } }, gemalto: { keysecure: { credentials: { retry: 15s } } }";
    let config = fixture
        .write("kes.yaml", &format!("keystore: {{ fs: {{ path: {:?} }}, {others} }}", fixture.path("keys")));
    let (operator, migrate) = (fixture.cluster.cli(0), format!("kes migrate --from {config}"));
    let printed = join_all((0..4).map(|_| succeeds(&operator, &migrate))).await.concat();
    assert_eq!(printed.matches(": copied").count(), 20, "{printed}");
}

#[tokio::test]
async fn keys_of_a_vault_are_copied() {
    let fixture = Fixture::start().await;
    let (operator, listener) = (fixture.cluster.cli(0), fixture.kes(fixture.listener));
    fixture.post("sys/mounts/wrap", json!({ "type": "transit" })).await;
    fixture.post("wrap/keys/kes", json!({})).await;
    for (name, store) in
        [("one", ""), ("two", "engine: secret, version: v2, transit: { engine: wrap, key: kes }")]
    {
        let config = fixture.kes_config(store);
        let migrate = format!("kes migrate --from {}", fixture.write("kes.yaml", &config));
        fails(&operator, &migrate, "no key of the source matches").await;
        let (_server, kes) = fixture.kes_server(&config).await;
        succeeds(&kes, &format!("key create {name}")).await;
        let data_key = succeeds(&kes, &format!("key dek {name} e30=")).await;
        assert!(succeeds(&operator, &migrate).await.starts_with(&format!("{name}: copied\n")));
        let decrypted =
            succeeds(&listener, &format!("key decrypt {name} {} e30=", field(&data_key, "ciphertext"))).await;
        assert_eq!(field(&decrypted, "plaintext"), field(&data_key, "plaintext"));
        fails(
            &operator,
            &format!("{migrate} missing"),
            "missing: NOT COPIED: source: the key does not exist",
        )
        .await;
    }
    assert!(
        fixture.get("secret/data/minio/two").await["data"]["two"].as_str().unwrap().starts_with("vault:v1:")
    );
    let without_transit = fixture.write("kes.yaml", &fixture.kes_config("engine: secret, version: v2"));
    fails(&operator, &format!("kes migrate --from {without_transit}"), "set keystore.vault.transit.key")
        .await;
}
