//! Versions in an HSM. The end-to-end tests of the server use a real PKCS#11 token.

use std::sync::atomic::{AtomicBool, Ordering};

use keystead_keys::*;

use crate::{TestKey, assert_refused, unbase64};

/// An HSM that only pretends to encrypt, and whose signatures are wrong.
#[derive(Default)]
struct FakeHsm {
    has_key: AtomicBool,
}

impl Hsm for FakeHsm {
    fn name(&self) -> &str {
        "fake"
    }

    fn generate(&self, _: &[u8], _: KeyType) -> Result<HsmPublicKey, Error> {
        self.has_key.store(true, Ordering::Relaxed);
        let pem = TestKey::of_type(KeyType::EcdsaP256).latest().public_key_pem().unwrap();
        // The point is at the end of the DER.
        let ec_point = unbase64(&pem.lines().filter(|line| !line.starts_with('-')).collect::<String>());
        Ok(HsmPublicKey { ec_point, ..Default::default() })
    }

    fn destroy(&self, _: &[u8]) -> Result<(), Error> {
        self.has_key.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn encrypt(&self, _: &[u8], _: HsmCipher, plaintext: &[u8]) -> Result<Secret, Error> {
        Ok(plaintext.to_vec().into())
    }

    fn decrypt(&self, _: &[u8], _: HsmCipher, ciphertext: &[u8]) -> Result<Option<Secret>, Error> {
        Ok(Some(ciphertext.to_vec().into()))
    }

    fn sign(&self, _: &[u8], _: HsmScheme, _: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(vec![1; 64])
    }
}

#[test]
fn version_in_an_hsm_never_leaves() {
    let stored = StoredVersion::generate_in(&FakeHsm::default(), KeyType::Aes256Gcm96, 0).unwrap();
    assert!(!stored.has_same_material(&stored), "a backup must not add versions to this key");
    let mut key = TestKey { versions: vec![stored], ..TestKey::of_type(KeyType::Aes256Gcm96) };
    assert_refused(key.export(ExportKind::EncryptionKey), "in an HSM");
    assert_refused(
        wrap_key(&key.latest(), &TestKey::of_type(KeyType::Rsa2048).latest(), OaepHash::Sha256),
        "in an HSM",
    );
    assert_refused(backup(&mut key.key, &key.versions, 0), "in an HSM");
    assert!(matches!(key.encrypt(b"a", &CipherOptions::default()), Err(Error::Unavailable(_))));
}

#[test]
fn key_with_wrong_signatures_is_destroyed() {
    let hsm = FakeHsm::default();
    assert_refused(StoredVersion::generate_in(&hsm, KeyType::EcdsaP256, 0), "does not match the public key");
    assert!(!hsm.has_key.load(Ordering::Relaxed));
}
