//! Hostile and unusual input. A refusal has status 400 and a message, and changes nothing.

use keystead_chaos::Cluster;
use keystead_keys::wrap_for_import;
use serde_json::{Value, json};

use crate::common::{
    one_node,
    transit::{Transit, decode, encode, text},
};

async fn start() -> (Cluster, Transit) {
    let cluster = Box::pin(one_node().ready()).await.unwrap();
    let transit = Transit::mount(&cluster).await;
    (cluster, transit)
}

/// Returns every truncation of a ciphertext, every change of one byte, and a longer one.
fn damaged(ciphertext: &str) -> Vec<String> {
    let (prefix, encoded) = ciphertext.split_at(ciphertext.rfind(':').map_or(0, |at| at + 1));
    let bytes = decode(&encoded.into());
    let mut variants = vec![[&bytes[..], &[0]].concat()];
    for at in 0..bytes.len() {
        let mut altered = bytes.clone();
        altered[at] ^= 0x80;
        variants.extend([altered, bytes[..at].to_vec()]);
    }
    variants.iter().map(|bytes| format!("{prefix}{}", encode(bytes))).collect()
}

#[tokio::test]
async fn damaged_and_foreign_ciphertexts_are_refused() {
    let (_cluster, transit) = start().await;
    for (key, format) in [
        ("aes128-gcm96", ""),
        ("aes256-gcm96", ""),
        ("aes256-gcm96", "envelope"),
        ("chacha20-poly1305", ""),
        ("xchacha20-poly1305", ""),
        ("rsa-2048", ""),
    ] {
        for name in [key, &format!("other-{key}")] {
            transit.post(&format!("keys/{name}"), json!({ "type": key })).await;
        }
        let body = json!({ "plaintext": encode("text"), "ciphertext_format": format });
        let ciphertext = text(&transit.post(&format!("encrypt/{key}"), body).await["ciphertext"]);
        assert_eq!(transit.decrypt(key, &ciphertext).await, "text");
        transit
            .assert_refused(&format!("decrypt/other-{key}"), json!({ "ciphertext": ciphertext }), "")
            .await;
        let batch: Vec<_> = damaged(&ciphertext).iter().map(|text| json!({ "ciphertext": text })).collect();
        transit.assert_refused(&format!("rewrap/{key}"), batch[1].clone(), "").await;
        let response = transit.send("POST", &format!("decrypt/{key}"), json!({ "batch_input": batch })).await;
        let results = response.data()["batch_results"].take();
        assert_eq!(response.status, 400, "{key}: {}", response.to_error());
        for (at, item) in batch.iter().enumerate() {
            let plaintext = results[at]["plaintext"].as_str().unwrap_or_default();
            assert!(
                results[at]["error"].is_string() && plaintext.is_empty(),
                "{key}, {item}: {}",
                results[at]
            );
        }
    }
    for version in ["", "x", "-1", "2", "4294967297", "18446744073709551617"] {
        let ciphertext =
            transit.encrypt("k", "text").await.replace("vault:v1:", &format!("vault:v{version}:"));
        transit.assert_refused("decrypt/k", json!({ "ciphertext": ciphertext }), "").await;
    }
    for ciphertext in ["", "vault:", "vault:v1", "vault:v1:!", "vault:v1:ä", "\0"] {
        transit.assert_refused("decrypt/k", json!({ "ciphertext": ciphertext }), "").await;
    }
}

/// See localstack#8503 and vault#31791.
#[tokio::test]
async fn data_keys_are_bound_to_context_and_associated_data() {
    let (_cluster, transit) = start().await;
    transit.post("keys/k", json!({ "derived": true })).await;
    let (right, wrong) = (encode("right"), encode("wrong"));
    let made =
        transit.post("datakey/plaintext/k", json!({ "context": right, "associated_data": right })).await;
    let body = |ciphertext: &Value, context: &str, data: &str| json!({ "ciphertext": ciphertext, "context": context, "associated_data": data });
    let rewrapped = transit.post("rewrap/k", body(&made["ciphertext"], &right, &right)).await;
    for ciphertext in [&made["ciphertext"], &rewrapped["ciphertext"]] {
        assert_eq!(
            transit.post("decrypt/k", body(ciphertext, &right, &right)).await["plaintext"],
            made["plaintext"]
        );
        for (context, data) in [(&*wrong, &*right), (&right, &wrong), (&right, "")] {
            transit
                .assert_refused("decrypt/k", body(ciphertext, context, data), "authentication failed")
                .await;
        }
        transit.assert_refused("decrypt/k", body(ciphertext, "", &right), "context").await;
    }
}

/// See CVE-2023-4680.
#[tokio::test]
async fn a_nonce_of_the_client_is_refused() {
    let (_cluster, transit) = start().await;
    transit.post("keys/random", Value::Null).await;
    transit.post("keys/convergent", json!({ "derived": true, "convergent_encryption": true })).await;
    for key in ["random", "convergent"] {
        let mut body = json!({ "plaintext": "YQ==", "context": "YQ==" });
        body["ciphertext"] = transit.post(&format!("encrypt/{key}"), body.clone()).await["ciphertext"].take();
        body["nonce"] = encode([0; 12]).into();
        for operation in ["encrypt", "rewrap", "datakey/wrapped"] {
            transit.assert_refused(&format!("{operation}/{key}"), body.clone(), "nonce").await;
        }
    }
}

/// See vault#11628, vault#10386 and vault#9991.
#[tokio::test]
async fn batches_honour_versions_nulls_and_their_limit() {
    let (_cluster, transit) = start().await;
    transit.post("keys/k", Value::Null).await;
    transit.post("keys/k/rotate", Value::Null).await;
    let batch = json!([
        { "plaintext": "YQ==", "key_version": 1 },
        { "plaintext": "YQ==", "key_version": null, "context": null, "nonce": null },
        { "plaintext": "" },
    ]);
    let data = transit.post("encrypt/k", json!({ "batch_input": batch })).await;
    for (at, (prefix, plaintext)) in
        [("vault:v1:", "a"), ("vault:v2:", "a"), ("vault:v2:", "")].iter().enumerate()
    {
        let ciphertext = text(&data["batch_results"][at]["ciphertext"]);
        assert!(ciphertext.starts_with(prefix), "item {at}: {ciphertext}");
        assert_eq!(transit.decrypt("k", &ciphertext).await, *plaintext);
    }

    let batch = |items: usize| json!({ "batch_input": vec![json!({ "plaintext": "" }); items] });
    assert!(transit.post("encrypt/k", batch(10_000)).await["batch_results"][9_999]["ciphertext"].is_string());
    transit.post("keys/signer", json!({ "type": "ed25519" })).await;
    for path in
        ["encrypt/k", "encrypt/new", "decrypt/k", "rewrap/k", "hmac/k", "sign/signer", "verify/signer"]
    {
        transit.assert_refused(path, batch(10_001), "10").await;
    }
    for batch in [json!([]), json!([7]), json!([[]]), json!("text"), json!([{ "plaintext": {} }])] {
        let response = transit.send("POST", "encrypt/k", json!({ "batch_input": batch })).await;
        assert_eq!(response.status, 400, "{batch}: {}", response.text());
    }
    assert_eq!(transit.send("GET", "keys/new", Value::Null).await.status, 404);
}

/// Creates a key, and returns the JSON of its backup.
async fn backup_of_new_key(transit: &Transit, name: &str, key_type: &str) -> Value {
    let options = json!({ "type": key_type, "exportable": true, "allow_plaintext_backup": true });
    transit.post(&format!("keys/{name}"), options).await;
    serde_json::from_slice(&decode(&transit.get(&format!("backup/{name}")).await["backup"])).unwrap()
}

#[tokio::test]
async fn a_malformed_backup_replaces_no_key() {
    let (_cluster, transit) = start().await;
    let ciphertext = transit.encrypt("target", "text").await;
    let aes = backup_of_new_key(&transit, "aes", "aes256-gcm96").await;
    let ec = backup_of_new_key(&transit, "ec", "ecdsa-p256").await;
    let rsa = backup_of_new_key(&transit, "rsa", "rsa-2048").await;
    let changed = |backup: &Value, pointer: &str, value: Value| {
        let mut backup = backup.clone();
        *backup.pointer_mut(pointer).expect(pointer) = value;
        // A backup has each version twice.
        backup["archived_keys"]["keys"][1] = backup["policy"]["keys"]["1"].clone();
        encode(backup.to_string())
    };
    let whole = aes.to_string();
    for backup in [
        "not base64".to_owned(),
        encode("{}"),
        encode(r#"{"policy":null}"#),
        encode("[".repeat(100_000)),
        encode(&whole[..whole.len() / 2]),
        changed(&aes, "/policy/type", json!(99)),
        changed(&aes, "/policy/type", json!(3)),
        changed(&aes, "/policy/latest_version", json!(0)),
        changed(&aes, "/policy/latest_version", json!(4_000_000_000_u32)),
        changed(&aes, "/policy/min_decryption_version", json!(2)),
        changed(&aes, "/policy/keys/1/key", json!("c2hvcnQ=")),
        changed(&ec, "/policy/keys/1/ec_d", json!(0)),
        changed(&ec, "/policy/keys/1/ec_d", json!(7)),
        changed(&rsa, "/policy/keys/1/rsa_key/N", json!(15)),
        changed(&rsa, "/policy/keys/1/rsa_key/Primes", json!([0, 1])),
    ] {
        transit.assert_refused("restore/target", json!({ "backup": backup, "force": true }), "").await;
    }
    // See vault#7998.
    transit
        .assert_refused("restore", json!({ "backup": changed(&aes, "/policy/name", json!("a/b")) }), "name")
        .await;
    assert!(transit.send("POST", "restore/a/b", json!({ "backup": encode(&whole) })).await.status >= 400);
    let repeated = transit.send("POST", "restore/target", json!({ "backup": encode(&whole) })).await;
    assert!(repeated.status == 500 && repeated.errors().contains("already exists"), "{}", repeated.text());
    assert_eq!(transit.decrypt("target", &ciphertext).await, "text");
    assert_eq!(transit.get("keys?list=true").await["keys"], json!(["aes", "ec", "rsa", "target"]));
}

/// See vault#2705.
#[tokio::test]
async fn a_key_has_thousands_of_versions() {
    const VERSIONS: usize = 3_000;
    let (_cluster, transit) = start().await;
    let mut backup = backup_of_new_key(&transit, "small", "aes256-gcm96").await;
    let (version, first) = (backup["policy"]["keys"]["1"].clone(), transit.encrypt("small", "text").await);
    for number in 2..=VERSIONS {
        backup["policy"]["keys"][number.to_string()] = version.clone();
        backup["archived_keys"]["keys"].as_array_mut().unwrap().push(version.clone());
    }
    backup["policy"]["latest_version"] = VERSIONS.into();
    transit.post("restore/k", json!({ "backup": encode(backup.to_string()) })).await;
    let latest = transit.post("keys/k/rotate", Value::Null).await["latest_version"].take();
    assert_eq!(latest, VERSIONS + 1);
    assert_eq!(transit.decrypt("k", &first).await, "text");
    let rewrapped = text(&transit.post("rewrap/k", json!({ "ciphertext": first })).await["ciphertext"]);

    transit
        .post("keys/k/config", json!({ "min_decryption_version": latest, "min_encryption_version": latest }))
        .await;
    transit.post("keys/k/trim", json!({ "min_available_version": latest })).await;
    transit.assert_refused("decrypt/k", json!({ "ciphertext": first }), "too old").await;
    transit.assert_refused("keys/k/config", json!({ "min_decryption_version": 1 }), "").await;
    assert_eq!(transit.decrypt("k", &rewrapped).await, "text");
}

#[tokio::test]
async fn a_key_changes_although_its_public_keys_exceed_a_log_entry() {
    const VERSIONS: usize = 330;
    let (_cluster, transit) = start().await;
    let options = json!({ "type": "ml-dsa", "parameter_set": "87", "exportable": true, "allow_plaintext_backup": true });
    transit.post("keys/small", options).await;
    let mut backup: Value =
        serde_json::from_slice(&decode(&transit.get("backup/small").await["backup"])).unwrap();
    for number in 2..=VERSIONS {
        backup["policy"]["keys"][number.to_string()] = backup["policy"]["keys"]["1"].clone();
    }
    backup["policy"]["latest_version"] = VERSIONS.into();
    transit.post("restore/k", json!({ "backup": encode(backup.to_string()) })).await;

    let rotated = transit.post("keys/k/rotate", Value::Null).await;
    assert!(rotated["keys"][(VERSIONS + 1).to_string()].is_object());
    let configured = transit.send("POST", "keys/k/config", json!({ "deletion_allowed": true })).await;
    assert!(configured.ok().unwrap().json()["warnings"].to_string().contains("only the latest versions"));
    assert_eq!(transit.get("keys/k").await["keys"].as_object().unwrap().len(), VERSIONS + 1);
}

/// See vault#15447 and vault#30665.
#[tokio::test]
async fn a_key_is_imported_after_failed_attempts() {
    let (_cluster, transit) = start().await;
    let pem = text(&transit.get("wrapping_key").await["public_key"]);
    // An Ed25519 key in the format of RFC 8410.
    let key = [hex::decode("302e020100300506032b657004220420").unwrap(), vec![7; 32]].concat();
    let wrapped = wrap_for_import(&key, &pem).unwrap();
    let import = |ciphertext: &str, key_type: &str| json!({ "ciphertext": ciphertext, "type": key_type, "derived": true });
    // The samples reach both parts: the encrypted wrapping key, and the wrapped key behind it.
    for ciphertext in damaged(&wrapped).iter().step_by(37) {
        transit.assert_refused("keys/k/import", import(ciphertext, "ed25519"), "").await;
    }
    transit.assert_refused("keys/k/import", import("not base64", "ed25519"), "").await;
    transit.assert_refused("keys/k/import", import(&wrapped, "aes256-gcm96"), "").await;
    transit.assert_refused("keys/k/import", json!({ "ciphertext": wrapped, "type": "ecdsa-p256" }), "").await;
    transit.assert_refused("keys/k/import", json!({ "public_key": pem, "type": "rsa-2048" }), "").await;
    assert_eq!(transit.send("GET", "keys/k", Value::Null).await.status, 404);

    transit.post("keys/k/import", import(&wrapped, "ed25519")).await;
    transit.assert_refused("keys/k/import", import(&wrapped, "ed25519"), "exist").await;
    let mut body = json!({ "input": "YQ==", "context": "YQ==" });
    body["signature"] = transit.post("sign/k", body.clone()).await["signature"].take();
    assert_eq!(transit.post("verify/k", body).await["valid"], true);
}
