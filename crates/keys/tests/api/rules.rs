//! The rules of a key: settings, versions, state and metadata.

use keystead_keys::*;

use crate::{NOW_MS, TestKey, assert_refused, options};

fn with_versions(key_type: KeyType, count: u32) -> Key {
    let mut key = Key::new("test", options(key_type), NOW_MS).unwrap();
    (1..count).for_each(|_| assert!(key.rotate(NOW_MS).is_ok()));
    key
}

fn minimums(decryption: i64, encryption: i64) -> ConfigUpdate {
    ConfigUpdate {
        min_decryption_version: Some(decryption),
        min_encryption_version: Some(encryption),
        ..Default::default()
    }
}

/// Asks for a version for each operation that uses key material.
fn all_uses(key: &Key, number: u32) -> [Result<u32, Error>; 6] {
    let text = format!("vault:v{number}:AAAA");
    [
        key.version_to_encrypt(number.into()),
        key.version_to_decrypt(&Ciphertext::parse(&text).unwrap()),
        key.version_to_sign(number.into()),
        key.version_to_verify(&Versioned::signature(&text).unwrap()),
        key.version_to_hmac(number.into()),
        key.version_to_verify_hmac(&Versioned::hmac(&text).unwrap()),
    ]
}

fn allowed_uses(key: &Key, number: u32) -> [bool; 6] {
    all_uses(key, number).map(|result| result == Ok(number))
}

#[test]
fn impossible_settings_are_refused() {
    use KeyType::*;
    let plain = |key_type| KeyOptions { key_type, ..Default::default() };
    for (options, message) in [
        (KeyOptions { convergent: true, ..plain(Aes256Gcm96) }, "requires derivation"),
        (KeyOptions { derived: true, ..plain(EcdsaP256) }, "not supported for keys of type ecdsa-p256"),
        (
            KeyOptions { derived: true, convergent: true, ..plain(Ed25519) },
            "convergent encryption not supported",
        ),
        (KeyOptions { auto_rotate_period_s: 3_599, ..plain(Ed25519) }, "at least an hour"),
        (
            KeyOptions { auto_rotate_period_s: 3_600, imported: true, ..plain(Ed25519) },
            "allow_rotation must be set",
        ),
        (KeyOptions { key_size: 32, ..plain(Aes256Gcm96) }, "key_size is not valid"),
        (KeyOptions { key_size: 513, ..plain(Hmac) }, "invalid key_size 513"),
        (plain(Hmac), "between 32 and 512"),
        (
            KeyOptions { usage: Some(Usage::SignVerify), ..plain(Aes256Gcm96) },
            "usage sign-verify is not valid",
        ),
        (KeyOptions { hsm: Some("hsm".into()), exportable: true, ..plain(Rsa2048) }, "in an HSM"),
    ] {
        assert_refused(Key::new("test", options, 0), message);
    }
    for name in ["", "a/b", "-a", "a.", "é", &"a".repeat(256)] {
        assert_refused(Key::new(name, plain(Ed25519), 0), "invalid key name");
    }
}

#[test]
fn minimum_versions_limit_each_operation() {
    let mut key = with_versions(KeyType::Rsa2048, 3);
    key.configure(minimums(2, 3), NOW_MS).unwrap();
    assert_eq!(allowed_uses(&key, 1), [false; 6]);
    assert_eq!(allowed_uses(&key, 2), [false, true, false, true, false, true]);
    assert_eq!(allowed_uses(&key, 3), [true; 6]);
    assert_eq!(allowed_uses(&key, 4), [false; 6]);
    key.configure(minimums(2, 0), NOW_MS).unwrap();
    assert_eq!((allowed_uses(&key, 1), allowed_uses(&key, 2)), ([false; 6], [true; 6]));
    assert_eq!(key.version_to_encrypt(0), Ok(3));
    assert_refused(key.version_to_sign(-1), "negative");
    assert_eq!(key.versions_to_export(ExportKind::SigningKey, ""), Ok(2..=3));
    assert_eq!(key.versions_to_wrap("v2"), Ok(2..=2));
    assert_refused(key.versions_to_wrap("1"), "below minimum decryption version");
    assert_refused(key.versions_to_wrap("4"), "does not exist");
}

#[test]
fn refused_configuration_changes_nothing() {
    let mut key = with_versions(KeyType::Aes256Gcm96, 3);
    let before = key.clone();
    for (update, message) in [
        (minimums(4, 0), "latest key version is 3"),
        (minimums(2, -1), "cannot be negative"),
        (minimums(3, 2), "must be greater than or equal"),
        (ConfigUpdate { auto_rotate_period_s: Some(1), ..minimums(2, 2) }, "at least an hour"),
    ] {
        assert_refused(key.configure(update, NOW_MS + 1), message);
    }
    let update =
        ConfigUpdate { exportable: Some(false), allow_plaintext_backup: Some(false), ..minimums(0, 0) };
    assert_eq!(key.configure(update, NOW_MS + 1).unwrap().len(), 1, "a warning about version 0");
    assert_eq!(key, before);
}

#[test]
fn trim_deletes_only_versions_that_are_out_of_use() {
    let mut key = with_versions(KeyType::Aes256Gcm96, 5);
    assert_refused(key.trim(1, 0), "minimum encryption version is not set");
    key.configure(minimums(4, 5), 0).unwrap();
    assert_refused(key.trim(5, 0), "greater than minimum decryption version");
    assert_eq!([key.trim(3, 0), key.trim(3, 0), key.trim(4, 0)], [Ok(1..3), Ok(3..3), Ok(3..4)]);
    assert_refused(key.trim(3, 0), "cannot be decremented");
    assert_refused(key.configure(minimums(3, 5), 0), "min available version");
    assert_eq!(key.stored_versions(), 4..=5);
}

#[test]
fn only_an_enabled_key_uses_its_material() {
    let TestKey { mut key, versions } = TestKey::of_type(KeyType::Rsa2048);
    key.auto_rotate_period_s = 3_600;
    let refusals = |key: &Key| {
        let others = [
            key.check_rotation().err(),
            key.version_to_certify(0).err(),
            key.versions_to_export(ExportKind::SigningKey, "").err(),
            key.versions_to_wrap("").err(),
            backup(&mut key.clone(), &versions, 0).err(),
        ];
        assert!(
            key.versions_to_export(ExportKind::PublicKey, "").is_ok() && key.next_rotation_ms().is_none()
        );
        all_uses(key, 1).map(Result::err).into_iter().chain(others)
    };
    key.disable(0).unwrap();
    assert!(refusals(&key).all(|error| matches!(error, Some(Error::Disabled(_)))));
    assert_refused(key.cancel_deletion(0), "not pending deletion");
    key.schedule_deletion(9, 0).unwrap();
    assert!(refusals(&key).all(|error| matches!(error, Some(Error::PendingDeletion(_)))));
    for result in [key.enable(0), key.disable(0), key.schedule_deletion(1, 0)] {
        assert_refused(result, "cancel the deletion first");
    }
    key.cancel_deletion(0).unwrap();
    assert_eq!(key.state, State::Disabled);
    key.enable(0).unwrap();
    assert_eq!((allowed_uses(&key, 1), key.next_rotation_ms()), ([true; 6], Some(NOW_MS + 3_600_000)));
}

#[test]
fn usage_excludes_the_other_operations() {
    let with_usage = |usage| Key { usage: Some(usage), ..with_versions(KeyType::Rsa2048, 1) };
    assert_eq!(allowed_uses(&with_usage(Usage::EncryptDecrypt), 1), [true, true, false, false, false, false]);
    assert_eq!(allowed_uses(&with_usage(Usage::SignVerify), 1), [false, false, true, true, false, false]);
    assert_refused(with_usage(Usage::EncryptDecrypt).version_to_certify(0), "has the usage encrypt-decrypt");
}

#[test]
fn key_material_needs_its_switches() {
    let TestKey { mut key, versions } = TestKey::of_type(KeyType::Rsa2048);
    key.allow_plaintext_backup = false;
    assert_refused(backup(&mut key, &versions, 0), "plaintext backup is disallowed");
    (key.exportable, key.allow_plaintext_backup) = (false, true);
    assert_refused(backup(&mut key, &versions, 0), "exporting is disallowed");
    assert_refused(key.versions_to_wrap(""), "not exportable");
    for kind in [ExportKind::EncryptionKey, ExportKind::SigningKey, ExportKind::HmacKey] {
        assert_refused(key.versions_to_export(kind, ""), "not exportable");
    }
    assert_refused(key.check_deletion(), "deletion is not allowed");
}

#[test]
fn metadata_has_limits() {
    let mut key = with_versions(KeyType::Aes256Gcm96, 1);
    let tags =
        |range: std::ops::Range<u32>| range.map(|number| (number.to_string(), String::new())).collect();
    let alias = |alias: &str| MetadataUpdate { aliases: vec![alias.to_owned()], ..Default::default() };
    key.update_metadata(MetadataUpdate { tags: tags(0..50), ..alias("a") }, NOW_MS).unwrap();
    let before = key.clone();
    for (update, message) in [
        (MetadataUpdate { tags: tags(50..51), ..alias("b") }, "at most 50 tags"),
        (MetadataUpdate { description: Some("x".repeat(8_193)), ..alias("b") }, "longer than"),
        (alias("a.b"), "invalid alias"),
        (alias("test"), "name of the key"),
        (alias(&format_id(&random_id())), "form of a key id"),
    ] {
        assert_refused(key.update_metadata(update, 0), message);
    }
    assert_eq!(key, before);
    let (remove_tags, remove_aliases) = (vec!["0".to_owned()], vec!["a".to_owned()]);
    key.update_metadata(MetadataUpdate { tags: tags(50..51), remove_tags, remove_aliases, ..alias("b") }, 7)
        .unwrap();
    assert_eq!((key.tags, key.aliases, key.updated_ms), (tags(1..51), ["b".to_owned()].into(), 7));
}
