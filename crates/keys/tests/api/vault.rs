//! Keys that were restored from Vault give the answers of Vault.

use keystead_keys::*;
use serde_json::Value;

use crate::{TestKey, assert_refused, unbase64};

const TEXT: &[u8] = b"hello";
const CONTEXT: &[u8] = b"context";

fn recorded() -> Vec<(Value, TestKey)> {
    let keys: Vec<Value> = serde_json::from_str(include_str!("vault.json")).unwrap();
    assert_eq!(keys.len(), 22);
    keys.into_iter().map(|json| (json.clone(), TestKey::restore(text(&json["backup"])).unwrap())).collect()
}

/// Returns the decoded backup that Vault made of a key.
pub fn backup_of(name: &str) -> Value {
    let keys: Vec<Value> = serde_json::from_str(include_str!("vault.json")).unwrap();
    decode(text(&keys.iter().find(|key| key["name"] == name).unwrap()["backup"]))
}

fn decode(backup: &str) -> Value {
    serde_json::from_slice(&unbase64(backup)).unwrap()
}

fn text(json: &Value) -> &str {
    json.as_str().unwrap_or_default()
}

fn parsed<T: std::str::FromStr<Err = Error>>(json: &Value) -> Option<T> {
    json.as_str().map(|text| text.parse().unwrap())
}

#[test]
fn ciphertexts_decrypt_and_convergent_ones_are_equal() {
    for (json, key) in recorded() {
        for case in json["ciphertexts"].as_array().unwrap() {
            let (nonce, aad) = (unbase64(text(&case["nonce"])), unbase64(text(&case["associated_data"])));
            let padding = parsed(&case["padding_scheme"]);
            let options = CipherOptions {
                context: CONTEXT,
                nonce: &nonce,
                associated_data: &aad,
                padding,
                ..Default::default()
            };
            assert_eq!(key.decrypt(text(&case["text"]), &options).as_deref(), Ok(TEXT), "{}", json["name"]);
            let own = encrypt(&key.key, key.key.latest_version, &key.latest(), TEXT, &options).unwrap();
            assert_eq!(own.ciphertext == case["text"], key.key.convergent, "{}", json["name"]);
            assert_eq!(own.warning.is_some(), key.key.convergent && !aad.is_empty() && nonce.is_empty());
        }
    }
}

#[test]
fn signatures_verify_and_deterministic_ones_are_equal() {
    for (json, key) in recorded() {
        for case in json["signatures"].as_array().unwrap() {
            let options = SignOptions {
                context: CONTEXT,
                hash: parsed(&case["hash_algorithm"]).unwrap_or_default(),
                prehashed: case["prehashed"] == true,
                scheme: parsed(&case["signature_algorithm"]).unwrap_or_default(),
                marshaling: parsed(&case["marshaling_algorithm"]).unwrap_or_default(),
                salt_length: parsed(&case["salt_length"]).unwrap_or_default(),
            };
            let signature = text(&case["text"]);
            assert_eq!(key.verify(TEXT, signature, &options), Ok(true), "{} {case}", json["name"]);
            assert_eq!(key.verify(b"other", signature, &options), Ok(false));
            let any_salt = SignOptions { salt_length: SaltLength::Auto, ..options };
            assert_eq!(key.verify(TEXT, signature, &any_salt), Ok(true));
            match key.sign(TEXT, &options) {
                Ok(own) if key.key.key_type == KeyType::Ed25519 || options.scheme == RsaScheme::Pkcs1v15 => {
                    assert_eq!(own.signature, signature);
                }
                Ok(_) => {}
                refused if options.hash == HashAlgorithm::None => {
                    assert_refused(refused, "must be the DigestInfo")
                }
                refused => {
                    assert_refused(refused, &format!("RSA signing with hash_algorithm={}", options.hash))
                }
            }
        }
    }
}

#[test]
fn hmacs_exports_and_public_keys_are_equal() {
    for (json, key) in recorded() {
        for (hash, expected) in json["hmacs"].as_object().unwrap() {
            assert_eq!(key.hmac(hash.parse().unwrap(), TEXT).unwrap(), *expected);
        }
        for (kind, expected) in json["exports"].as_object().unwrap() {
            assert_eq!(key.export(kind.parse().unwrap()).unwrap(), *expected, "{} {kind}", json["name"]);
        }
        let public_key = public_key(&key.key, &key.latest(), CONTEXT).unwrap();
        assert_eq!(public_key.as_deref(), json["public_key"].as_str());
    }
}

#[test]
fn archived_version_decrypts_after_its_minimum_is_lowered() {
    let (json, mut key) = recorded().pop().unwrap();
    assert_eq!((key.key.stored_versions(), key.key.usable_versions()), (2..=4, 3..=4));
    assert_eq!(key.key.auto_rotate_period_s, 24 * 3_600);
    let ciphertext = text(&json["archived_ciphertext"]);
    assert_refused(key.decrypt(ciphertext, &Default::default()), "too old");
    key.key.configure(ConfigUpdate { min_decryption_version: Some(2), ..Default::default() }, 0).unwrap();
    assert_eq!(key.decrypt(ciphertext, &Default::default()).unwrap(), TEXT);
}

#[test]
fn backup_has_the_fields_that_vault_wrote() {
    /// Times are rounded, Vault computes the CRT values again, and old convergent versions move.
    const CAN_DIFFER: [&str; 5] =
        ["time", "backup_info", "restore_info", "Precomputed", "convergent_version"];
    fn compare(path: &str, vault: &Value, own: &Value) {
        match vault {
            Value::Object(fields) => {
                for (name, value) in fields.iter().filter(|(name, _)| !CAN_DIFFER.contains(&name.as_str())) {
                    compare(&format!("{path}.{name}"), value, &own[name]);
                }
            }
            Value::Array(items) => {
                assert_eq!(Some(items.len()), own.as_array().map(Vec::len), "{path}");
                items.iter().enumerate().for_each(|(index, item)| compare(path, item, &own[index]));
            }
            _ => assert!(
                vault == own || (own.is_null() && (vault == "" || vault == 0)),
                "{path}: {vault} {own}"
            ),
        }
    }
    for (json, key) in recorded() {
        compare(text(&json["name"]), &decode(text(&json["backup"])), &decode(&key.backup()));
    }
}
