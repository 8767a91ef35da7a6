//! Backups that Keystead wrote, and backups that are wrong.

use keystead_keys::*;
use serde_json::{Value, json};

use crate::{NOW_MS, TestKey, assert_refused, base64, options, vault::backup_of};

/// Restores a backup of Vault in which one value was replaced.
fn restore_changed(name: &str, pointer: &str, value: Value) -> Result<TestKey, Error> {
    let mut backup = backup_of(name);
    *backup.pointer_mut(pointer).unwrap() = value;
    TestKey::restore(&base64(backup.to_string()))
}

#[test]
fn restore_returns_the_whole_key() {
    let mut key = TestKey::new(KeyOptions {
        // The parser must not take digits in a string for a number.
        description: format!("\\\" {} \\", "1".repeat(30)),
        tags: [("team".to_owned(), "a".to_owned())].into(),
        aliases: vec!["other".to_owned()],
        usage: Some(Usage::SignVerify),
        auto_rotate_period_s: 7_200,
        deletion_allowed: true,
        ..options(KeyType::EcdsaP521)
    })
    .unwrap();
    (0..3).for_each(|_| key.rotate());
    (key.key.min_decryption_version, key.key.min_encryption_version) = (3, 4);
    key.versions.drain(..key.key.trim(2, NOW_MS).unwrap().len());

    let copy = TestKey::restore(&key.backup()).unwrap();
    let event = Some(Event { time_ms: NOW_MS, version: 4 });
    assert_eq!(copy.key, Key { backup_info: event, restore_info: event, ..key.key.clone() });
    let records = |key: &TestKey| bincode::encode_to_vec(&key.versions, bincode::config::standard()).unwrap();
    assert_eq!(records(&copy), records(&key));
    assert!(!key.versions[0].has_same_material(&key.versions[1]));
    assert_refused(restore(&key.backup(), Some("a/b"), 0), "invalid key name");
}

#[test]
fn parts_that_do_not_fit_are_refused() {
    let entry = |name: &str| backup_of(name)["policy"]["keys"]["1"].clone();
    let (rsa, other_ed25519) = (entry("rsa-2048")["rsa_key"].clone(), entry("ed25519-derived"));
    for (name, pointer, value, message) in [
        ("aes256-gcm96", "/policy", Value::Null, "does not contain a valid policy"),
        ("aes256-gcm96", "/policy/type", json!(8), "invalid key size 32 bytes"),
        ("aes256-gcm96", "/policy/type", json!(12), "key type 12, which is not supported"),
        ("aes256-gcm96", "/policy/latest_version", json!(u32::MAX), "version 2: it is missing"),
        ("aes256-gcm96", "/policy/latest_version", json!(0), "minimum versions"),
        ("aes256-gcm96", "/policy/min_available_version", json!(2), "minimum versions"),
        ("aes256-gcm96", "/policy/version_template", json!("v{{version}}"), "version template"),
        ("aes256-gcm96", "/policy/convergent_encryption", json!(true), "requires derivation"),
        ("aes256-gcm96", "/policy/keys/1/key", json!("no base64"), "not the JSON of a key backup"),
        ("aes256-gcm96-convergent", "/policy/keys/1/convergent_version", json!(4), "convergent version 4"),
        ("trimmed", "/archived_keys", Value::Null, "version 2: it is missing"),
        ("ed25519", "/policy/keys/1/public_key", other_ed25519["public_key"].clone(), "does not match"),
        ("ecdsa-p256", "/policy/keys/1/ec_d", json!(5), "error parsing asymmetric key"),
        ("ecdsa-p256", "/policy/keys/1/ec_x", json!(5), "no valid P-256 key"),
        (
            "ecdsa-p256",
            "/policy/keys/1/public_key",
            entry("ecdsa-p384")["public_key"].clone(),
            "does not match",
        ),
        ("rsa-2048", "/policy/keys/1/rsa_key/D", rsa["N"].clone(), "error parsing asymmetric key"),
        ("rsa-2048", "/policy/keys/1/rsa_key/Primes/0", json!(1), "two different primes"),
        ("rsa-2048", "/policy/keys/1/rsa_key/Primes/0", rsa["Primes"][1].clone(), "two different primes"),
        ("rsa-2048", "/policy/keys/1/rsa_public_key/E", json!(3), "does not match"),
        ("rsa-2048", "/policy/type", json!(9), "expected 384 bytes, got 256"),
    ] {
        assert_refused(restore_changed(name, pointer, value), message);
    }
}

#[test]
fn error_does_not_quote_the_backup() {
    let error = restore_changed("aes256-gcm96", "/policy/derived", json!("secret")).err().unwrap();
    assert!(!error.to_string().contains("secret"));
}

#[test]
fn openbao_has_other_numbers_for_types() {
    for (number, key_type, soft_deleted, state) in
        [(10, KeyType::Hmac, false, State::Enabled), (11, KeyType::XChaCha20Poly1305, true, State::Disabled)]
    {
        let mut backup = backup_of("aes256-gcm96");
        backup["policy"]["type"] = number.into();
        backup["policy"]["soft_deleted"] = soft_deleted.into();
        let key = TestKey::restore(&base64(backup.to_string())).unwrap().key;
        assert_eq!((key.key_type, key.state), (key_type, state));
    }
}

#[test]
fn rotation_ends_the_warning_of_a_restored_convergent_key() {
    let mut key = TestKey::restore(&base64(backup_of("aes256-gcm96-convergent").to_string())).unwrap();
    key.rotate();
    let key = TestKey::restore(&key.backup()).unwrap();
    let options = CipherOptions { context: b"c", associated_data: b"a", ..Default::default() };
    let warns =
        |number| encrypt(&key.key, number, &key.version(number), b"", &options).unwrap().warning.is_some();
    assert_eq!((warns(1), warns(2)), (true, false));
}
