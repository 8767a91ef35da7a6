//! The transit engine on a leader and a standby over one state.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use keystead_keys::{Key, KeyOptions, KeyType, StoredVersion, encode_backup};
use keystead_tls::issue::{create_ca, issue_certificate};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject as _};
use serde_json::{Value, json};

use super::{
    mount_view::{commit, pass},
    token::{Client, make, root},
};
use crate::{
    core::{
        node::Node,
        test_replica::{TestNode, cluster, logical},
    },
    framework::MountView,
    logical::{ApiError, KeyErrorCode, Operation, ResponseBody},
    quota::rate_limit::RateLimitDecision,
    state::{MountTable, Transaction},
};

const HELLO: &str = "aGVsbG8=";
const DAY_S: u64 = 86_400;

async fn cluster_with_key(settings: Value) -> (TestNode, TestNode) {
    let (leader, standby) = cluster();
    root(&leader).write("sys/mounts/transit", json!({ "type": "transit" })).await.unwrap();
    post(&leader, "keys/k", settings).await;
    (leader, standby)
}

async fn try_post(client: &Client<'_>, path: &str, body: Value) -> Result<Value, ApiError> {
    Ok(match client.write(&format!("transit/{path}"), body).await? {
        ResponseBody::NoContent => Value::Null,
        body => logical(body).data.into(),
    })
}

async fn post(node: &TestNode, path: &str, body: Value) -> Value {
    try_post(&root(node), path, body).await.unwrap_or_else(|error| panic!("{path}: {error}"))
}

async fn refusal(node: &TestNode, path: &str, body: Value) -> KeyErrorCode {
    match try_post(&root(node), path, body).await {
        Err(ApiError::Key(code, _)) => code,
        other => panic!("{path}: {other:?}"),
    }
}

async fn delete(client: &Client<'_>, path: &str, query: Value) -> Result<ResponseBody, ApiError> {
    client.call(Operation::Delete, &format!("transit/{path}"), query).await
}

async fn with_policy<'a>(node: &'a TestNode, rules: Value) -> Client<'a> {
    let policy = json!({ "policy": json!({ "path": rules }).to_string() });
    root(node).write("sys/policies/acl/app", policy).await.unwrap();
    make(&root(node), json!({ "policies": "app" })).await
}

/// Returns the number of names in a folder of the mount.
fn count_records(node: &TestNode, folder: &[&str]) -> usize {
    let unsealed = node.node.unsealed().unwrap();
    let mut txn = Transaction::begin(&unsealed.barrier, &*node.replica);
    let table = MountTable::load(&mut txn).unwrap();
    MountView::new(table.at("transit/").unwrap(), &unsealed, &mut txn).list(folder).unwrap().len()
}

/// Returns the backup of the key `k`, changed so that it has its first version `count` times.
async fn backup_with_versions(node: &TestNode, count: usize) -> String {
    let backup = STANDARD.decode(node.data("transit/backup/k").await["backup"].as_str().unwrap()).unwrap();
    let backup: Value = serde_json::from_slice(&backup).unwrap();
    let (mut policy, version) = (backup["policy"].clone(), &backup["policy"]["keys"]["1"]);
    policy["keys"] = (1..=count).map(|number| (number.to_string(), version.clone())).collect();
    (policy["latest_version"], policy["archive_version"]) = (count.into(), count.into());
    let archive: Vec<_> =
        std::iter::once(&backup["archived_keys"]["keys"][0]).chain(vec![version; count]).collect();
    STANDARD.encode(json!({ "policy": policy, "archived_keys": { "keys": archive } }).to_string())
}

#[tokio::test]
async fn standby_does_slow_work_itself() {
    let (_leader, standby) = cluster_with_key(json!({ "type": "rsa-2048" })).await;
    let mut request = root(&standby).request(Operation::Update, "transit/sign/k", &json!({ "input": HELLO }));
    request.no_forward = true;
    let signed = logical(standby.core.handle(request).await.result.unwrap()).data.unwrap();
    let verified =
        post(&standby, "verify/k", json!({ "input": HELLO, "signature": signed["signature"] })).await;
    assert_eq!(verified["valid"], true);
}

#[tokio::test]
async fn first_encryption_uses_the_key_that_it_stores() {
    let (leader, standby) = cluster_with_key(json!({})).await;
    for (key_type, items) in [("aes256-gcm96", 1_000), ("rsa-2048", 2)] {
        let batch = json!({ "type": key_type, "batch_input": vec![json!({ "plaintext": HELLO }); items] });
        let encrypted = post(&standby, &format!("encrypt/{key_type}"), batch).await;
        let decrypted = post(
            &leader,
            &format!("decrypt/{key_type}"),
            json!({ "batch_input": encrypted["batch_results"] }),
        )
        .await;
        assert_eq!(decrypted["batch_results"][items - 1]["plaintext"], HELLO);
    }
    assert_eq!(
        refusal(&standby, "encrypt/new", json!({ "plaintext": "", "upsert": false })).await,
        KeyErrorCode::NotFound
    );
    assert!(try_post(&root(&standby), "encrypt/new", json!({ "plaintext": "!" })).await.is_err());
    assert_eq!(leader.read("transit/keys/new").await, Err(ApiError::NotFound));
}

#[tokio::test]
async fn policies_see_the_name_behind_an_alias() {
    let (leader, standby) = cluster_with_key(json!({ "aliases": "orders" })).await;
    let id = leader.data("transit/keys/orders/metadata").await["id"].as_str().unwrap().to_owned();
    let (update, deny) = (json!({ "capabilities": ["update"] }), json!({ "capabilities": ["deny"] }));
    let rules = json!({ "transit/encrypt/k": update, "transit/datakey/*": update, "transit/datakey/wrapped/k": deny });
    let app = with_policy(&leader, rules).await.at(&standby);
    for name in ["k", "orders", &id] {
        try_post(&app, &format!("encrypt/{name}"), json!({ "plaintext": HELLO })).await.unwrap();
        assert_eq!(
            try_post(&app, &format!("datakey/wrapped/{name}"), json!({})).await,
            Err(ApiError::PermissionDenied)
        );
    }
}

#[tokio::test]
async fn leader_resolves_the_alias_for_a_node_that_lags() {
    let (leader, _standby) = cluster_with_key(json!({ "aliases": "orders" })).await;
    let request = root(&leader).request(Operation::Update, "transit/keys/orders/rotate", &json!({}));
    leader.core.handle_forwarded(request.encode(4).unwrap().to_vec().into(), "n2").await;
    assert_eq!(leader.data("transit/keys/k").await["latest_version"], 2);
}

#[tokio::test]
async fn alias_does_not_bypass_the_quota_of_its_key() {
    let (leader, _standby) = cluster_with_key(json!({ "aliases": "orders" })).await;
    let quota = json!({ "path": "transit/encrypt/k", "rate": 1, "interval": "1h" });
    root(&leader).write("sys/quotas/rate-limit/q", quota).await.unwrap();
    let by_name = root(&leader).request(Operation::Update, "transit/encrypt/k", &json!({}));
    assert!(matches!(
        leader.core.check_rate_limit(&by_name),
        RateLimitDecision::Limited { allowed: true, .. }
    ));
    let by_alias = try_post(&root(&leader), "encrypt/orders", json!({ "plaintext": HELLO })).await;
    assert!(matches!(by_alias, Err(ApiError::RateLimited { .. })), "{by_alias:?}");
}

#[tokio::test]
async fn names_and_aliases_never_collide() {
    let (leader, _standby) = cluster_with_key(json!({ "aliases": "orders" })).await;
    post(&leader, "keys/other", json!({})).await;
    for (path, body) in [
        ("keys/other/metadata", json!({ "aliases": "orders" })),
        ("keys/other/metadata", json!({ "aliases": "k" })),
        ("keys/new", json!({ "aliases": "orders" })),
        ("keys/orders", json!({ "fail_if_exists": true })),
        ("keys/k", json!({ "usage": "encrypt-decrypt" })),
    ] {
        assert_eq!(refusal(&leader, path, body).await, KeyErrorCode::Exists, "{path}");
    }
    post(&leader, "keys/k/metadata", json!({ "remove_aliases": "orders" })).await;
    post(&leader, "keys/other/metadata", json!({ "aliases": "orders" })).await;
    assert_eq!(leader.data("transit/keys/orders").await["name"], "other");
}

#[tokio::test]
async fn scheduled_deletion_needs_the_right_to_delete() {
    let (leader, _standby) = cluster_with_key(json!({})).await;
    let app = with_policy(&leader, json!({ "transit/*": { "capabilities": ["create", "update"] } })).await;
    assert_eq!(delete(&app, "keys/k/scheduled", json!({})).await, Err(ApiError::PermissionDenied));
    let too_soon = delete(&root(&leader), "keys/k/scheduled", json!({ "after": "167h" })).await;
    assert!(too_soon.unwrap_err().to_string().contains("deletion_allowed"));
}

#[tokio::test]
async fn scheduled_deletion_destroys_the_key_at_its_date() {
    let (leader, standby) = cluster_with_key(json!({ "aliases": "orders" })).await;
    post(&leader, "keys/kept", json!({})).await;
    for name in ["k", "kept"] {
        delete(&root(&standby), &format!("keys/{name}/scheduled"), json!({})).await.unwrap();
    }
    assert_eq!(post(&leader, "keys/kept/cancel-deletion", json!({})).await["state"], "disabled");
    pass(&leader, 29 * DAY_S).await;
    assert_eq!(
        refusal(&standby, "encrypt/k", json!({ "plaintext": "" })).await,
        KeyErrorCode::PendingDeletion
    );
    pass(&leader, DAY_S + 10).await;
    assert_eq!(leader.list("transit/keys/").await.unwrap(), ["kept"]);
    assert_eq!((count_records(&leader, &["alias"]), count_records(&leader, &["versions"])), (1, 1));
}

#[tokio::test]
async fn restored_mount_keeps_a_key_whose_deletion_is_overdue() {
    let (leader, _standby) = cluster_with_key(json!({ "deletion_allowed": true })).await;
    let root = root(&leader);
    delete(&root, "keys/k/scheduled", json!({ "after": "1h" })).await.unwrap();
    root.call(Operation::Delete, "sys/mounts/transit", json!({})).await.unwrap();
    pass(&leader, 7_200).await;
    let restored = root.write("sys/removed-mounts/restore", json!({ "mount": "transit" })).await.unwrap();
    assert!(logical(restored).warnings[0].contains("the key k of transit/"));
    pass(&leader, 3_500).await;
    assert_eq!(leader.list("transit/keys/").await.unwrap(), ["k"]);
    pass(&leader, 200).await;
    assert_eq!(leader.read("transit/keys/k").await, Err(ApiError::NotFound));
}

#[tokio::test]
async fn disabled_mount_is_kept_for_its_whole_time_after_a_restore() {
    let (leader, _standby) = cluster_with_key(json!({})).await;
    root(&leader).call(Operation::Delete, "sys/mounts/transit", json!({})).await.unwrap();
    leader.replica.shared.advance(std::time::Duration::from_secs(4 * DAY_S));
    let barrier = &leader.node.unsealed().unwrap().barrier;
    let now_ms = Transaction::begin(barrier, &*leader.replica).now_ms();
    leader.replica.shared.apply_writes(vec![crate::state::restores::of_vault(barrier, now_ms).unwrap()]);
    pass(&leader, 2 * DAY_S).await;
    let pending = async || leader.data("sys/pending-deletions").await;
    assert!(pending().await["the disabled mount transit/"].is_string());
    let forced = root(&leader).call(Operation::Delete, "sys/mounts/transit", json!({ "force": true })).await;
    assert!(forced.unwrap_err().to_string().contains("disabled already"));
    pass(&leader, DAY_S + 10).await;
    assert_eq!(pending().await, json!({}));
}

#[tokio::test]
async fn deletion_without_a_period_waits_30_days_after_a_restore() {
    let (leader, _standby) = cluster_with_key(json!({})).await;
    for task in [["destroy-in-hsm", "main"], ["prune", "id"]] {
        commit(&leader, "transit", |view| view.schedule(view.now_ms(), &task));
    }
    leader.replica.shared.advance(std::time::Duration::from_secs(1));
    let barrier = &leader.node.unsealed().unwrap().barrier;
    let now_ms = Transaction::begin(barrier, &*leader.replica).now_ms();
    leader.replica.shared.apply_writes(vec![crate::state::restores::of_vault(barrier, now_ms).unwrap()]);
    pass(&leader, 29 * DAY_S).await;
    let time = crate::logical::time::rfc3339((now_ms + 30 * DAY_S * 1_000).next_multiple_of(1_000));
    let pending = leader.data("sys/pending-deletions").await;
    for object in ["removed keys in the HSM main", "removed versions of the key id"] {
        assert_eq!(pending[format!("{object} of transit/")], time, "{pending}");
    }
}

#[tokio::test]
async fn automatic_rotation_pauses_while_the_key_is_disabled() {
    let (leader, _standby) = cluster_with_key(json!({ "auto_rotate_period": "1h" })).await;
    let latest_after = async |seconds| {
        pass(&leader, seconds).await;
        leader.data("transit/keys/k").await["latest_version"].clone()
    };
    assert_eq!(latest_after(3_500).await, 1);
    assert_eq!(latest_after(200).await, 2);
    assert_eq!(latest_after(3_700).await, 3);
    post(&leader, "keys/k/disable", json!({})).await;
    assert_eq!(latest_after(DAY_S).await, 3);
    post(&leader, "keys/k/enable", json!({})).await;
    assert_eq!(latest_after(10).await, 4);
}

#[tokio::test]
async fn thousands_of_versions_reach_no_limit() {
    let settings = json!({ "exportable": true, "allow_plaintext_backup": true, "deletion_allowed": true });
    let (leader, standby) = cluster_with_key(settings).await;
    post(&leader, "restore/old", json!({ "backup": backup_with_versions(&leader, 5_000).await })).await;
    assert_eq!(post(&leader, "keys/old/rotate", json!({})).await["latest_version"], 5_001);
    let encrypted = post(&standby, "encrypt/old", json!({ "plaintext": HELLO, "key_version": 4_000 })).await;
    assert!(leader.data("transit/backup/old").await["backup"].is_string());
    let id = leader.data("transit/keys/old/metadata").await["id"].as_str().unwrap().to_owned();

    post(
        &leader,
        "keys/old/config",
        json!({ "min_decryption_version": 4_000, "min_encryption_version": 4_000 }),
    )
    .await;
    post(&leader, "keys/old/trim", json!({ "min_available_version": 4_000 })).await;
    pass(&leader, 10).await;
    assert_eq!(count_records(&leader, &["versions", &id]), 17);
    assert_eq!(post(&standby, "decrypt/old", encrypted).await["plaintext"], HELLO);
    delete(&root(&leader), "keys/old", json!({})).await.unwrap();
    assert_eq!(count_records(&leader, &["versions", &id]), 0);
}

#[tokio::test]
async fn certificate_chains_do_not_stop_rotation() {
    let (leader, standby) = cluster_with_key(json!({})).await;
    let (ca, ca_key) = create_ca("test CA").unwrap();
    let (leaf, private_key) = issue_certificate(&ca, &ca_key, &["signer".to_owned()], &[], 1).unwrap();
    // All versions have the key of this certificate.
    let private_key = PrivateKeyDer::from_pem_slice(private_key.as_bytes()).unwrap();
    let version = StoredVersion::import(KeyType::EcdsaP256, private_key.secret_der(), 0).unwrap();
    let options = KeyOptions { key_type: KeyType::EcdsaP256, allow_rotation: true, ..KeyOptions::default() };
    let key = Key::imported("signer", options, &version, 0).unwrap();
    let key = Key { latest_version: 12, deletion_allowed: true, ..key };
    let backup = encode_backup(&key, &vec![version; 12]).unwrap();
    post(&leader, "restore", json!({ "backup": backup.as_str() })).await;

    let chain = leaf.clone() + &ca.repeat(160_000 / ca.len());
    for (number, chain) in (1..=12).map(|number| (number, &chain)).chain([(12, &leaf)]) {
        let body = json!({ "version": number, "certificate_chain": chain });
        post(&leader, "keys/signer/set-certificate", body).await;
        let exported = standby.data(&format!("transit/export/certificate-chain/signer/{number}")).await;
        let certificates = |pem: &str| pem.matches("BEGIN").count();
        assert_eq!(certificates(exported["keys"][number.to_string()].as_str().unwrap()), certificates(chain));
    }
    assert_eq!(post(&leader, "keys/signer/rotate", json!({})).await["latest_version"], 13);
    delete(&root(&leader), "keys/signer", json!({})).await.unwrap();
    assert_eq!(count_records(&leader, &["versions"]), 1);
}

#[tokio::test]
async fn only_rsa_keys_refuse_an_unknown_signature_algorithm() {
    let (leader, _standby) = cluster_with_key(json!({ "type": "rsa-2048" })).await;
    let body = json!({ "input": HELLO, "signature_algorithm": "sha2-512" });
    let refused = try_post(&root(&leader), "sign/k", body.clone()).await.unwrap_err();
    assert_eq!(refused.to_string(), "unsupported rsa signature algorithm sha2-512");
    for (key_type, operation, field) in [
        ("ecdsa-p256", "sign", "signature"),
        ("ed25519", "sign", "signature"),
        ("aes256-gcm96", "hmac", "hmac"),
    ] {
        post(&leader, &format!("keys/{key_type}"), json!({ "type": key_type })).await;
        let mut check = body.clone();
        check[field] = post(&leader, &format!("{operation}/{key_type}"), body.clone()).await[field].take();
        assert_eq!(post(&leader, &format!("verify/{key_type}"), check).await["valid"], true);
    }
}

#[tokio::test]
async fn refused_backup_has_the_status_of_vault() {
    let (leader, _standby) = cluster_with_key(json!({ "exportable": true })).await;
    let refused = root(&leader).call(Operation::Read, "transit/backup/k", json!({})).await;
    assert_eq!(refused, Err(ApiError::Internal("plaintext backup is disallowed on the policy".to_owned())));
}

#[tokio::test]
async fn merge_adds_versions_only_to_the_same_key() {
    let (leader, _standby) =
        cluster_with_key(json!({ "exportable": true, "allow_plaintext_backup": true })).await;
    let backup = async || json!({ "backup": leader.data("transit/backup/k").await["backup"], "merge": true, "exportable": false });
    post(&leader, "restore/copy", backup().await).await;
    post(&leader, "keys/k/rotate", json!({})).await;
    post(&leader, "restore/copy", backup().await).await;
    let copy = leader.data("transit/keys/copy").await;
    assert_eq!((&copy["latest_version"], &copy["exportable"]), (&json!(2), &json!(false)));
    for name in ["k", "copy"] {
        post(&leader, &format!("keys/{name}/rotate"), json!({})).await;
    }
    assert_eq!(refusal(&leader, "restore/copy", backup().await).await, KeyErrorCode::Exists);
}

#[tokio::test]
async fn rewrap_and_data_keys_bind_associated_data() {
    let (_leader, standby) = cluster_with_key(json!({})).await;
    let bound =
        |ciphertext: &Value| json!({ "ciphertext": ciphertext["ciphertext"], "associated_data": "YWFk" });
    for format in ["vault", "envelope"] {
        let data_key = post(
            &standby,
            "datakey/plaintext/k",
            json!({ "associated_data": "YWFk", "ciphertext_format": format }),
        )
        .await;
        let rewrapped = post(&standby, "rewrap/k", bound(&data_key)).await;
        assert_eq!(rewrapped["ciphertext"].as_str().unwrap().starts_with("vault:"), format == "vault");
        assert_eq!(post(&standby, "decrypt/k", bound(&rewrapped)).await["plaintext"], data_key["plaintext"]);
        assert_eq!(refusal(&standby, "decrypt/k", rewrapped).await, KeyErrorCode::InvalidCiphertext);
    }
    let batch = json!({ "associated_data": "YWFk", "batch_input": [{ "plaintext": null }] });
    let warnings = logical(root(&standby).write("transit/encrypt/k", batch).await.unwrap()).warnings;
    assert!(warnings[0].contains("set it in each item"));
}

#[tokio::test]
async fn failed_item_of_a_decryption_has_an_empty_plaintext() {
    let node = crate::core::test_replica::leader();
    node.write("sys/mounts/batch", r#"{"type":"transit"}"#).await.unwrap();
    node.write("batch/keys/k", "{}").await.unwrap();
    let response = node.write("batch/decrypt/k", r#"{"batch_input":[{"ciphertext":"vault:v1:AAAA"}]}"#).await;
    assert_eq!(logical(response.unwrap()).data.unwrap()["batch_results"][0]["plaintext"], "");
}
