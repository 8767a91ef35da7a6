//! The requests of RustFS's two Vault back ends, with its client library vaultrs and its policy.

use std::fmt::Debug;

use keystead_chaos::Cluster;
use serde_json::{Value, json};
use vaultrs::{
    api::{
        kv2::requests::SetSecretRequestOptions,
        transit::{
            KeyType,
            requests::{
                CreateKeyRequest, DecryptDataRequest, EncryptDataRequest, UpdateKeyConfigurationRequest,
            },
        },
    },
    auth::approle,
    client::{Client as _, VaultClient, VaultClientSettingsBuilder},
    error::ClientError,
    kv2, token,
    transit::{data, key},
};

use crate::common::ready_cluster;

const GUIDE: &str = include_str!("../../../docs/minio.md");
const KEYS: &str = "rustfs/kms/keys";

/// Logs in at a standby with AppRole, and with the policy of the guide.
async fn log_in(cluster: &Cluster) -> VaultClient {
    let standby = cluster.at(cluster.others(cluster.leader().await.unwrap())[0]);
    let policy = GUIDE.split("cat rustfs.hcl\n").nth(1).unwrap().split("\n$ ").next().unwrap();
    let mut secret_id = Value::Null;
    for (path, body) in [
        ("sys/mounts/transit", json!({ "type": "transit" })),
        ("sys/auth/approle", json!({ "type": "approle" })),
        ("sys/policies/acl/rustfs", json!({ "policy": policy })),
        (
            "auth/approle/role/rustfs",
            json!({ "token_policies": "rustfs", "period": "1h", "role_id": "rustfs" }),
        ),
        ("auth/approle/role/rustfs/secret-id", json!({})),
    ] {
        secret_id =
            standby.call("POST", path, Some(&body)).await.unwrap().ok().unwrap().data()["secret_id"].clone();
    }
    // An error means that another test has installed the provider.
    drop(rustls::crypto::aws_lc_rs::default_provider().install_default());
    let settings = VaultClientSettingsBuilder::default()
        .address(standby.url())
        .ca_certs(vec![cluster.pki().ca_file().display().to_string()])
        .identity(None)
        .token("")
        .verify(true)
        .build();
    let mut client = VaultClient::new(settings.unwrap()).unwrap();
    let login = approle::login(&client, "approle", "rustfs", secret_id.as_str().unwrap()).await.unwrap();
    client.set_token(&login.client_token);
    client
}

/// Returns the status and the messages of a refused request.
fn refusal<T: Debug>(result: Result<T, ClientError>) -> (u16, String) {
    match result {
        Err(ClientError::APIError { code, errors }) => (code, errors.join("; ")),
        other => panic!("not an API error: {other:?}"),
    }
}

async fn kv_back_end(client: &VaultClient) {
    // RustFS tells an empty folder from a missing mount by the messages.
    assert_eq!(refusal(kv2::list(client, "secret", KEYS).await), (404, String::new()));
    let (path, record) = (format!("{KEYS}/k"), json!({ "version": u64::MAX }));
    let set = async |path: &str, cas| {
        kv2::set_with_options(client, "secret", path, &record, SetSecretRequestOptions { cas }).await
    };
    assert_eq!(set(&path, 0).await.unwrap().version, 1);
    let (status, message) = refusal(set(&path, 0).await);
    assert!(status == 400 && message.contains("check-and-set"), "{message}");
    assert_eq!(kv2::read_metadata(client, "secret", &path).await.unwrap().current_version, 1);
    assert_eq!(kv2::read_version::<Value>(client, "secret", &path, 1).await.unwrap(), record);
    assert_eq!(set(&path, 1).await.unwrap().version, 2);
    let version = format!("{path}/versions/1");
    set(&version, 0).await.unwrap();
    assert_eq!(kv2::list(client, "secret", KEYS).await.unwrap(), ["k", "k/"]);
    for path in [&version, &path] {
        kv2::delete_metadata(client, "secret", path).await.unwrap();
    }
    assert_eq!(refusal(kv2::read::<Value>(client, "secret", &path).await), (404, String::new()));
}

async fn transit_back_end(client: &VaultClient) {
    assert_eq!(refusal(key::list(client, "transit").await), (404, String::new()));
    assert_eq!(refusal(key::read(client, "transit", "k").await).0, 404);
    for _ in 0..2 {
        let mut options = CreateKeyRequest::builder();
        key::create(client, "transit", "k", Some(options.key_type(KeyType::Aes256Gcm96))).await.unwrap();
    }
    assert!(key::read(client, "transit", "k").await.unwrap().supports_encryption);
    assert_eq!(key::list(client, "transit").await.unwrap().keys, ["k"]);

    let (plaintext, context) = ("ZGF0YSBrZXk=", "eyJhIjoiYiJ9");
    let mut options = EncryptDataRequest::builder();
    let bound =
        data::encrypt(client, "transit", "k", plaintext, Some(options.associated_data(context))).await;
    let bound = bound.unwrap().ciphertext;
    let unbound = data::encrypt(client, "transit", "k", plaintext, None).await.unwrap().ciphertext;
    key::rotate(client, "transit", "k").await.unwrap();
    let mut options = DecryptDataRequest::builder();
    let decrypted =
        data::decrypt(client, "transit", "k", &bound, Some(options.associated_data(context))).await;
    assert_eq!(decrypted.unwrap().plaintext, plaintext);
    assert_eq!(refusal(data::decrypt(client, "transit", "k", &bound, None).await).0, 400);
    let rewrapped = data::rewrap(client, "transit", "k", &unbound, None).await.unwrap().ciphertext;
    assert!(unbound.starts_with("vault:v1:") && rewrapped.starts_with("vault:v2:"), "{rewrapped}");

    assert_eq!(refusal(key::delete(client, "transit", "k").await).0, 400);
    let mut options = UpdateKeyConfigurationRequest::builder();
    key::update(client, "transit", "k", Some(options.deletion_allowed(true))).await.unwrap();
    key::delete(client, "transit", "k").await.unwrap();
    assert_eq!(refusal(key::read(client, "transit", "k").await).0, 404);
}

#[tokio::test]
async fn rustfs_keeps_its_keys_in_kv_or_transit() {
    let cluster = ready_cluster().await;
    let mut client = log_in(&cluster).await;
    assert_eq!(token::renew_self(&client, None).await.unwrap().lease_duration, 3_600);
    assert_eq!(token::lookup_self(&client).await.unwrap().policies, ["default", "rustfs"]);
    Box::pin(kv_back_end(&client)).await;
    Box::pin(transit_back_end(&client)).await;

    client.set_token(&cluster.keys().root_token);
    let (status, message) = refusal(kv2::list(&client, "missing", KEYS).await);
    assert!(status == 404 && message.contains("no handler for route"), "{message}");
    client.set_token("hvs.unknown");
    assert_eq!(refusal(key::list(&client, "transit").await).0, 403);
}
