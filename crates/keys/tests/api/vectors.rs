//! The test vectors of Project Wycheproof.

use aws_lc_rs::rsa::{OAEP_SHA256_MGF1SHA256, OaepPublicEncryptingKey, PublicEncryptingKey};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use keystead_keys::*;
use wycheproof::{HashFunction, TestResult};

use crate::{TestKey, base64, pem, unbase64, v1};

/// Checks results, and that the filters of a test leave enough valid and invalid cases.
#[derive(Default)]
struct Tally {
    valid: usize,
    invalid: usize,
}

impl Tally {
    #[track_caller]
    fn check(&mut self, case: (&dyn std::fmt::Debug, usize), expected: TestResult, passed: bool) {
        assert!(
            expected == TestResult::Acceptable || passed != expected.must_fail(),
            "{case:?}: {expected:?}"
        );
        *(if passed { &mut self.valid } else { &mut self.invalid }) += 1;
    }

    #[track_caller]
    fn assert_at_least(self, cases: usize) {
        assert!(
            self.valid >= cases && self.invalid >= cases,
            "{} valid, {} invalid",
            self.valid,
            self.invalid
        );
    }
}

fn hash(function: HashFunction) -> Option<HashAlgorithm> {
    format!("{function:?}").to_lowercase().replace('_', "-").parse().ok()
}

fn rsa_type(bits: usize) -> Option<KeyType> {
    format!("rsa-{bits}").parse().ok()
}

fn imported(key_type: KeyType, material: &[u8]) -> Result<TestKey, Error> {
    StoredVersion::import(key_type, material, 0).map(TestKey::with_version)
}

fn verifier(key_type: KeyType, der: &[u8]) -> Result<TestKey, Error> {
    StoredVersion::import_public_key(key_type, &pem("PUBLIC KEY", der), 0).map(TestKey::with_version)
}

#[test]
fn authenticated_encryption() {
    use wycheproof::aead::{TestName, TestSet};
    for (name, key_type, key_bits, nonce_bits) in [
        (TestName::AesGcm, KeyType::Aes128Gcm96, 128, 96),
        (TestName::AesGcm, KeyType::Aes256Gcm96, 256, 96),
        (TestName::ChaCha20Poly1305, KeyType::ChaCha20Poly1305, 256, 96),
        (TestName::XChaCha20Poly1305, KeyType::XChaCha20Poly1305, 256, 192),
    ] {
        let mut tally = Tally::default();
        let groups = TestSet::load(name).unwrap().test_groups.into_iter();
        let groups = groups.filter(|group| (group.key_size, group.nonce_size) == (key_bits, nonce_bits));
        for test in groups.flat_map(|group| group.tests) {
            let options = CipherOptions { associated_data: &test.aad, ..Default::default() };
            let ciphertext = v1([&test.nonce[..], &test.ct, &test.tag].concat());
            let plaintext = imported(key_type, &test.key).unwrap().decrypt(&ciphertext, &options);
            tally.check((&name, test.tc_id), test.result, plaintext.is_ok());
            assert!(plaintext.is_err() || plaintext.unwrap() == *test.pt);
        }
        tally.assert_at_least(20);
    }
}

#[test]
fn hmacs() {
    use wycheproof::mac::{TestName::*, TestSet};
    let names = [
        HmacSha1,
        HmacSha224,
        HmacSha256,
        HmacSha384,
        HmacSha512,
        HmacSha3_224,
        HmacSha3_256,
        HmacSha3_384,
        HmacSha3_512,
    ];
    let mut tally = Tally::default();
    for (name, hash) in names.into_iter().zip(&HashAlgorithm::ALL[1..]) {
        let size = hash.digest(b"").unwrap().len();
        let tests = TestSet::load(name).unwrap().test_groups.into_iter().flat_map(|group| group.tests);
        for test in tests.filter(|test| test.key.len() >= 32 && test.tag.len() == size) {
            let valid =
                imported(KeyType::Hmac, &test.key).unwrap().verify_hmac(*hash, &test.msg, &v1(&*test.tag));
            tally.check((&name, test.tc_id), test.result, valid.unwrap());
        }
    }
    tally.assert_at_least(100);
}

#[test]
fn ecdsa() {
    use wycheproof::ecdsa::{TestName::*, TestSet};
    for (name, key_type, marshaling) in [
        (EcdsaSecp256r1Sha256, KeyType::EcdsaP256, Marshaling::Asn1),
        (EcdsaSecp256r1Sha512P1363, KeyType::EcdsaP256, Marshaling::Jws),
        (EcdsaSecp384r1Sha256, KeyType::EcdsaP384, Marshaling::Asn1),
        (EcdsaSecp384r1Sha3_512, KeyType::EcdsaP384, Marshaling::Asn1),
        (EcdsaSecp521r1Sha512P1363, KeyType::EcdsaP521, Marshaling::Jws),
        (EcdsaSecp256k1Sha256Bitcoin, KeyType::EcdsaSecp256k1, Marshaling::Asn1),
    ] {
        let mut tally = Tally::default();
        for group in TestSet::load(name).unwrap().test_groups {
            let key = verifier(key_type, &group.der).unwrap();
            let options = SignOptions { hash: hash(group.hash).unwrap(), marshaling, ..Default::default() };
            for test in group.tests {
                let signature = match marshaling {
                    Marshaling::Asn1 => v1(&*test.sig),
                    Marshaling::Jws => format!("vault:v1:{}", URL_SAFE_NO_PAD.encode(&*test.sig)),
                };
                tally.check(
                    (&name, test.tc_id),
                    test.result,
                    key.verify(&test.msg, &signature, &options) == Ok(true),
                );
            }
        }
        tally.assert_at_least(50);
    }
}

#[test]
fn ed25519() {
    use wycheproof::eddsa::{TestName, TestSet};
    let mut tally = Tally::default();
    for group in TestSet::load(TestName::Ed25519).unwrap().test_groups {
        let key = verifier(KeyType::Ed25519, &group.der).unwrap();
        for test in group.tests {
            let valid = key.verify(&test.msg, &v1(&*test.sig), &Default::default()).unwrap();
            tally.check((&"Ed25519", test.tc_id), test.result, valid);
        }
    }
    tally.assert_at_least(50);
}

#[test]
fn ml_dsa() {
    use wycheproof::mldsa_verify::{TestName::*, TestSet};
    for (name, key_type) in [
        (MlDsa44Verify, KeyType::MlDsa44),
        (MlDsa65Verify, KeyType::MlDsa65),
        (MlDsa87Verify, KeyType::MlDsa87),
    ] {
        let mut tally = Tally::default();
        for group in TestSet::load(name).unwrap().test_groups {
            let key = verifier(key_type, &group.der);
            for test in
                group.tests.iter().filter(|test| test.ctx.as_ref().is_none_or(|context| context.is_empty()))
            {
                let valid = key
                    .as_ref()
                    .is_ok_and(|key| key.verify(&test.msg, &v1(&*test.sig), &Default::default()).unwrap());
                tally.check((&name, test.tc_id), test.result, valid);
            }
        }
        tally.assert_at_least(20);
    }
}

#[test]
fn rsa_pkcs1_signatures() {
    use wycheproof::rsa_pkcs1_verify::{TestName::*, TestSet};
    let mut tally = Tally::default();
    for name in [Rsa2048Sha224, Rsa2048Sha256, Rsa2048Sha3_384, Rsa3072Sha384, Rsa4096Sha512] {
        for group in TestSet::load(name).unwrap().test_groups {
            let key = verifier(rsa_type(group.key_size).unwrap(), &group.der).unwrap();
            let options = SignOptions {
                hash: hash(group.hash).unwrap(),
                scheme: RsaScheme::Pkcs1v15,
                ..Default::default()
            };
            for test in group.tests {
                tally.check(
                    (&name, test.tc_id),
                    test.result,
                    key.verify(&test.msg, &v1(&*test.sig), &options).unwrap(),
                );
            }
        }
    }
    tally.assert_at_least(30);
}

#[test]
fn rsa_pss_signatures() {
    use wycheproof::rsa_pss_verify::{TestName::*, TestSet};
    let mut tally = Tally::default();
    for name in [
        RsaPss2048Sha256Mgf1SaltLen32,
        RsaPss3072Sha256Mgf1SaltLen32,
        RsaPss4096Sha512Mgf1SaltLen64,
        RsaPssmisc,
    ] {
        let groups = TestSet::load(name).unwrap().test_groups.into_iter();
        for group in groups.filter(|group| group.mgf_hash == Some(group.hash)) {
            let key = verifier(rsa_type(group.key_size).unwrap(), &group.der).unwrap();
            let any_salt = SignOptions { hash: hash(group.hash).unwrap(), ..Default::default() };
            let options = SignOptions { salt_length: SaltLength::Bytes(group.salt_size as u32), ..any_salt };
            for test in group.tests {
                let verify = |options| key.verify(&test.msg, &v1(&*test.sig), options).unwrap();
                tally.check((&name, test.tc_id), test.result, verify(&options));
                let has_other_salt = test.comment.contains("s_len changed");
                assert_eq!(
                    verify(&any_salt),
                    verify(&options) || has_other_salt,
                    "{name:?} {}",
                    test.comment
                );
            }
        }
    }
    tally.assert_at_least(100);
}

#[test]
fn rsa_decryption() {
    use wycheproof::{rsa_oaep, rsa_pkcs1_decrypt};
    let mut tally = Tally::default();
    let mut check = |key: &TestKey, padding: Padding, id, expected, ciphertext: &[u8], plaintext: &[u8]| {
        let result =
            key.decrypt(&v1(ciphertext), &CipherOptions { padding: Some(padding), ..Default::default() });
        tally.check((&padding, id), expected, result.is_ok());
        assert!(result.is_err() || result.unwrap() == plaintext);
    };
    for group in rsa_oaep::TestSet::load(rsa_oaep::TestName::Rsa2048Sha256Mgf1Sha256).unwrap().test_groups {
        let key = imported(KeyType::Rsa2048, &group.pkcs8).unwrap();
        for test in group.tests.iter().filter(|test| test.label.is_empty()) {
            check(&key, Padding::Oaep, test.tc_id, test.result, &test.ct, &test.pt);
        }
    }
    for group in rsa_pkcs1_decrypt::TestSet::load(rsa_pkcs1_decrypt::TestName::Rsa2048).unwrap().test_groups {
        let key = imported(KeyType::Rsa2048, &group.pkcs8).unwrap();
        for test in group.tests {
            check(&key, Padding::Pkcs1v15, test.tc_id, test.result, &test.ct, &test.pt);
        }
    }
    tally.assert_at_least(30);
}

#[test]
fn key_wrap_with_padding() {
    use wycheproof::keywrap::{TestName, TestSet};
    let wrapping_key = TestKey::of_type(KeyType::Rsa2048).latest();
    let pem = wrapping_key.public_key_pem().unwrap();
    let der = unbase64(&pem.lines().filter(|line| !line.starts_with('-')).collect::<String>());
    let oaep = OaepPublicEncryptingKey::new(PublicEncryptingKey::from_der(&der).unwrap()).unwrap();
    let mut tally = Tally::default();
    let tests = TestSet::load(TestName::AesKeyWrapWithPadding)
        .unwrap()
        .test_groups
        .into_iter()
        .flat_map(|group| group.tests);
    for test in tests.filter(|test| test.key.len() == 32) {
        let mut wrapped = vec![0; 256];
        oaep.encrypt(&OAEP_SHA256_MGF1SHA256, &test.key, &mut wrapped, None).unwrap();
        wrapped.extend_from_slice(&test.ct);
        let material = unwrap_key(&wrapping_key, &wrapped, OaepHash::Sha256);
        tally.check((&base64(&*test.ct), test.tc_id), test.result, material.is_ok());
        assert!(material.is_err() || *material.unwrap() == *test.pt);
    }
    tally.assert_at_least(20);
}
