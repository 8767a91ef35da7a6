//! The transit engine through vaultrs. Its responses have strict types.

use vaultrs::{
    api::transit::{
        KeyType, OutputFormat,
        requests::{
            CreateKeyRequest, DataKeyType, ExportKeyType, ExportVersion, RandomBytesSource,
            UpdateKeyConfigurationRequest, VerifySignedDataRequest,
        },
        responses::ReadKeyData,
    },
    sys::mount,
    transit::{cache, data, generate, key},
};

use super::{Side, refusal, sides};
use crate::common::ready_cluster;

const HELLO: &str = "aGVsbG8=";

#[tokio::test]
async fn vaultrs_encrypts_and_signs() {
    let cluster = ready_cluster().await;
    for side in sides(&cluster).await {
        mount::enable(&side.here, side.name, "transit", None).await.unwrap();
        Box::pin(encrypt(&side)).await;
        Box::pin(sign(&side)).await;
        Box::pin(trim_and_restore(&side)).await;
    }
}

async fn encrypt(Side { name: mount, here, there }: &Side) {
    key::create(here, mount, "k", None).await.unwrap();
    let old = data::encrypt(here, mount, "k", HELLO, None).await.unwrap().ciphertext;
    key::rotate(here, mount, "k").await.unwrap();
    let new = data::rewrap(there, mount, "k", &old, None).await.unwrap().ciphertext;
    assert!(new.starts_with("vault:v2:"), "{new}");
    assert_eq!(data::decrypt(there, mount, "k", &new, None).await.unwrap().plaintext, HELLO);
    let read = key::read(there, mount, "k").await.unwrap();
    assert!(matches!(&read.keys, ReadKeyData::Symmetric(versions) if versions.len() == 2), "{read:?}");
    let data_key = generate::data_key(here, mount, "k", DataKeyType::Plaintext, None).await.unwrap();
    let decrypted = data::decrypt(there, mount, "k", &data_key.ciphertext, None).await.unwrap();
    assert_eq!(Some(decrypted.plaintext), data_key.plaintext);
    let random = generate::random_bytes(here, mount, OutputFormat::Hex, RandomBytesSource::Platform, None);
    assert_eq!(random.await.unwrap().random_bytes.len(), 64);
    assert!(generate::hash(here, mount, HELLO, None).await.unwrap().sum.starts_with("2cf24dba"));
    assert_eq!(cache::read(here, mount).await.unwrap().size, 0);
}

async fn sign(Side { name: mount, here, there }: &Side) {
    for (name, key_type) in [("ed", KeyType::Ed25519), ("ec", KeyType::EcdsaP384), ("rsa", KeyType::Rsa2048)]
    {
        key::create(here, mount, name, Some(CreateKeyRequest::builder().key_type(key_type))).await.unwrap();
        assert!(matches!(key::read(there, mount, name).await.unwrap().keys, ReadKeyData::Asymmetric(_)));
        let signature = data::sign(here, mount, name, HELLO, None).await.unwrap().signature;
        let hmac = generate::hmac(here, mount, name, HELLO, None).await.unwrap().hmac;
        for (input, valid) in [(HELLO, true), ("YQ==", false)] {
            let mut request = VerifySignedDataRequest::builder();
            let verified = data::verify(there, mount, name, input, Some(request.signature(&signature))).await;
            assert_eq!(verified.unwrap().valid, valid, "signature of {name}");
            let mut request = VerifySignedDataRequest::builder();
            let verified = data::verify(there, mount, name, input, Some(request.hmac(&hmac))).await;
            assert_eq!(verified.unwrap().valid, valid, "HMAC of {name}");
        }
    }
}

async fn trim_and_restore(Side { name: mount, here, there }: &Side) {
    assert_eq!(refusal(key::delete(here, mount, "k").await).0, 400);
    let mut config = UpdateKeyConfigurationRequest::builder();
    config.min_decryption_version(2_u64).min_encryption_version(2_u64);
    config.deletion_allowed(true).exportable(true).allow_plaintext_backup(true);
    key::update(here, mount, "k", Some(&mut config)).await.unwrap();
    key::trim(here, mount, "k", 2).await.unwrap();
    let export = async || {
        key::export(there, mount, "k", ExportKeyType::EncryptionKey, ExportVersion::All).await.unwrap().keys
    };
    let (exported, backup) = (export().await, key::backup(here, mount, "k").await.unwrap().backup);
    key::delete(here, mount, "k").await.unwrap();
    assert_eq!(key::list(there, mount).await.unwrap().keys, ["ec", "ed", "rsa"]);
    key::restore(here, mount, &backup, None).await.unwrap();
    assert_eq!((export().await, 1), (exported.clone(), exported.len()));
}
