//! The life cycle of keys, encryption, and the example program.

#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
#[path = "../../../../crates/client/examples/encrypt_file.rs"]
mod encrypt_file;

use std::{
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use futures_util::{StreamExt, TryStreamExt, stream};
use keystead_client::{Ciphertext, Client, EncryptionContext, Error, KeyOptions, KeyState};
use serde_json::json;

use super::{TASKS, connect, connect_with_token, enable_transit, post, root_config};
use crate::common::ready_cluster;

/// Asserts that a call fails with a variant of [`Error`].
macro_rules! assert_fails {
    ($call:expr, $variant:ident) => {
        let error = $call.await.err();
        assert!(matches!(error, Some(Error::$variant(_))), "{error:?}");
    };
}

async fn decrypt(client: &Client, ciphertext: &Ciphertext) -> Result<Vec<u8>, Error> {
    Ok(client.decrypt(ciphertext, &EncryptionContext::new()).await?.expose().to_vec())
}

#[tokio::test]
async fn key_goes_through_its_life_cycle() {
    let cluster = ready_cluster().await;
    enable_transit(&cluster).await;
    let (client, none) = (connect(&cluster, &[1]).await, EncryptionContext::new());
    assert_eq!(client.list_keys().await, Ok(Vec::new()));
    let options = KeyOptions {
        key_type: Some("chacha20-poly1305".to_owned()),
        description: "Card numbers".to_owned(),
        aliases: vec!["cards".to_owned()],
        tags: BTreeMap::from([("team".to_owned(), "shop".to_owned())]),
        ..KeyOptions::default()
    };
    client.create_key("orders", &options).await.unwrap();
    assert_fails!(client.create_key("orders", &KeyOptions::default()), KeyExists);
    let key = client.describe_key("cards").await.unwrap();
    assert_eq!((key.name.as_str(), key.state, key.latest_version), ("orders", KeyState::Enabled, 1));
    assert_eq!((&key.description, &key.tags), (&options.description, &options.tags));
    assert_eq!((Some(&key.key_type), &key.aliases), (options.key_type.as_ref(), &options.aliases));
    assert!(key.creation_time.elapsed().unwrap() < Duration::from_secs(600));
    assert_eq!(client.list_keys().await.unwrap(), std::slice::from_ref(&key));

    let old = client.encrypt(&key.id, b"old", &none).await.unwrap();
    assert_eq!(client.rotate_key("orders").await, Ok(2));
    let new = client.encrypt("orders", b"new", &none).await.unwrap();
    assert!(new.to_string().starts_with("orders:vault:v2:"), "{new}");

    assert_eq!(client.disable_key("orders").await.unwrap().state, KeyState::Disabled);
    for node in 0..3 {
        let client = connect(&cluster, &[node]).await;
        assert_fails!(client.encrypt("orders", b"a", &none), KeyDisabled);
        assert_fails!(client.generate_data_key("orders", &none), KeyDisabled);
        assert_fails!(decrypt(&client, &old), KeyDisabled);
    }

    let day = Duration::from_secs(86_400);
    let pending = client.schedule_key_deletion("orders", 8 * day).await.unwrap();
    assert_eq!(pending.state, KeyState::PendingDeletion);
    let now = SystemTime::now();
    assert!((now + 7 * day..now + 9 * day).contains(&pending.deletion_time.unwrap()));
    assert_fails!(decrypt(&client, &old), KeyPendingDeletion);
    let cancelled = client.cancel_key_deletion("orders").await.unwrap();
    assert_eq!((cancelled.state, cancelled.deletion_time), (KeyState::Disabled, None));
    assert_eq!(client.enable_key("orders").await.unwrap().state, KeyState::Enabled);
    assert_eq!(decrypt(&client, &old).await.unwrap(), b"old");

    // The list has two pages.
    let names: Vec<_> = (0..501).map(|n| format!("k{n:03}")).collect();
    let options = KeyOptions::default();
    let created = stream::iter(&names).map(|name| client.create_key(name, &options));
    created.buffer_unordered(TASKS).try_collect::<()>().await.unwrap();
    let listed: Vec<_> = client.list_keys().await.unwrap().into_iter().map(|key| key.name).collect();
    assert_eq!(listed, [names, vec!["orders".to_owned()]].concat());
}

#[tokio::test]
async fn ciphertext_needs_its_key_and_context() {
    let cluster = ready_cluster().await;
    enable_transit(&cluster).await;
    let (client, none) = (connect(&cluster, &[2]).await, EncryptionContext::new());
    assert_fails!(client.encrypt("k", b"a", &none), NotFound);
    assert_fails!(client.generate_data_key("k", &none), NotFound);
    assert_fails!(client.rotate_key("k"), NotFound);
    assert_fails!(client.disable_key("k"), NotFound);
    assert_fails!(client.describe_key("k"), NotFound);
    let of_type = |name: &str| KeyOptions { key_type: Some(name.to_owned()), ..KeyOptions::default() };
    assert_fails!(client.create_key("k", &of_type("rot13")), Invalid);
    client.create_key("signer", &of_type("ed25519")).await.unwrap();
    assert_fails!(client.encrypt("signer", b"a", &none), WrongKeyUsage);
    for name in ["k", "other"] {
        client.create_key(name, &KeyOptions::default()).await.unwrap();
    }

    let context = EncryptionContext::new().with("object", "o").with("bucket", "b");
    for plaintext in [Vec::new(), (0..=255).cycle().take(100_000).collect()] {
        let stored = client.encrypt("k", &plaintext, &context).await.unwrap().to_string();
        assert_eq!(client.decrypt(&stored.parse().unwrap(), &context).await.unwrap().expose(), plaintext);
    }
    let data_key = client.generate_data_key("k", &context).await.unwrap();
    let (text, bytes) = (data_key.ciphertext.text(), data_key.plaintext.expose());
    assert_eq!(bytes.len(), 32);
    assert_fails!(decrypt(&client, &data_key.ciphertext), InvalidCiphertext);
    assert_fails!(
        client.decrypt(&data_key.ciphertext, &context.clone().with("object", "p")),
        InvalidCiphertext
    );
    assert_fails!(client.decrypt(&Ciphertext::new("other", text).unwrap(), &context), InvalidCiphertext);

    // Other clients use the same ciphertexts.
    let associated_data = BASE64_STANDARD.encode(r#"{"bucket":"b","object":"o"}"#);
    let fields = json!({ "ciphertext": text, "associated_data": associated_data });
    let decrypted = post(&cluster, "transit/decrypt/k", fields).await;
    assert_eq!(decrypted["data"]["plaintext"], BASE64_STANDARD.encode(bytes));
    for mut fields in [json!({}), json!({ "ciphertext_format": "envelope" })] {
        fields["plaintext"] = "YQ==".into();
        let encrypted = post(&cluster, "transit/encrypt/k", fields).await;
        let ciphertext = Ciphertext::new("k", encrypted["data"]["ciphertext"].as_str().unwrap()).unwrap();
        assert_eq!(decrypt(&client, &ciphertext).await.unwrap(), b"a");
    }

    // The capability `update` is enough to encrypt.
    let policy = r#"path "transit/encrypt/*" { capabilities = ["update"] }"#;
    post(&cluster, "sys/policies/acl/writer", json!({ "policy": policy })).await;
    let writer = connect_with_token(&cluster, json!({ "policies": ["writer"] })).await;
    let ciphertext = writer.encrypt("k", b"a", &none).await.unwrap();
    assert_fails!(decrypt(&writer, &ciphertext), PermissionDenied);
}

#[tokio::test]
async fn example_encrypts_a_file() {
    let cluster = ready_cluster().await;
    enable_transit(&cluster).await;
    let client = connect(&cluster, &[0]).await;
    client.create_key("files", &KeyOptions::default()).await.unwrap();
    let [plain, encrypted, copy, never] = ["plain", "encrypted", "copy", "never"]
        .map(|name| cluster.directory().join(name).display().to_string());
    let run = async |arguments: &[&str]| {
        let outcome = encrypt_file::run(root_config(&cluster, &[0, 1, 2]), arguments).await;
        outcome.map_err(|error| error.to_string())
    };
    let content = "a confidential line\n".repeat(1_000);
    std::fs::write(&plain, &content).unwrap();

    run(&["encrypt", "files", &plain, &encrypted]).await.unwrap();
    let mut bytes = std::fs::read(&encrypted).unwrap();
    assert!(
        bytes.starts_with(b"files:vault:v1:") && !String::from_utf8_lossy(&bytes).contains("confidential")
    );
    client.rotate_key("files").await.unwrap();
    run(&["decrypt", &encrypted, &copy]).await.unwrap();
    assert_eq!(std::fs::read_to_string(&copy).unwrap(), content);
    assert!(run(&["decrypt", &encrypted, &plain]).await.unwrap_err().contains("File exists"));

    bytes[1_000] ^= 1;
    std::fs::write(&encrypted, bytes).unwrap();
    assert!(run(&["decrypt", &encrypted, &never]).await.unwrap_err().contains("was changed"));
    assert!(!std::fs::exists(&never).unwrap());
}
