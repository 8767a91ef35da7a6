//! Import, wrapped export, and certificates.

use keystead_keys::*;
use x509_cert::{
    der::{DecodePem, Encode},
    request::CertReq,
};

use crate::{TestKey, assert_refused, options, pem, shared_version, unbase64, v1};

// OpenSSL made this test key for Ed25519, its request and its certificates.
const LEAF_KEY: &str = "MC4CAQAwBQYDK2VwBCIEICXjKMZUgua1RcqvSp0y6ubyc8JgQaC0cVmoxoJEJCGF";
const LEAF_REQUEST: &str = "MIHLMH8CAQAwFzEVMBMGA1UEAwwMbGVhZi5leGFtcGxlMCowBQYDK2VwAyEAWHB9OmBSmrHqaefWra1N5LVx9Ucs5XXhq99KfOWPQg+gNTAzBgkqhkiG9w0BCQ4xJjAkMBcGA1UdEQQQMA6CDGxlYWYuZXhhbXBsZTAJBgNVHRMEAjAAMAUGAytlcANBAF6Js/eR9CEtRqmI8DuXMuiMBjk3CLO74AXloThuv08MZxcdOjuTm5IeOLF6452Lp2Qi9Qg2pRUMAOuJ0jXc5gc=";
const LEAF: &str = "MIIBXDCCAQOgAwIBAgIUUSjwD24Cr1SIa6skDdVHTVS4OO8wCgYIKoZIzj0EAwIwDTELMAkGA1UEAwwCY2EwHhcNMjYxMjI2MDMxNTAwWhcNMjYxMjI3MDMxNTAwWjAXMRUwEwYDVQQDDAxsZWFmLmV4YW1wbGUwKjAFBgMrZXADIQBYcH06YFKasepp59atrU3ktXH1RyzldeGr30p85Y9CD6NmMGQwFwYDVR0RBBAwDoIMbGVhZi5leGFtcGxlMAkGA1UdEwQCMAAwHQYDVR0OBBYEFIJ+0vOZXBxBEQkpjw+GOtg/JIHoMB8GA1UdIwQYMBaAFGrjcQ/LzUqgqriFi3njnzFQbrKhMAoGCCqGSM49BAMCA0cAMEQCIFjPEGL6C3nq8taTrbMFW9Qw4qxKQLYqb7CCycWprWX6AiBh+L1UB7nt2kbuNG12DhLeEutlY8lyiWbDIvXE27PJTg==";
const CA: &str = "MIIBcDCCARWgAwIBAgIUO9h2EDRsyyhFY43GxdbOe3OHicgwCgYIKoZIzj0EAwIwDTELMAkGA1UEAwwCY2EwHhcNMjYxMjI2MDMxNTAwWhcNMjYxMjI3MDMxNTAwWjANMQswCQYDVQQDDAJjYTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABGJopltCgAWQZ7JS1L733664Bg3NmyuZWMVv06XCNTuSvrygJxICVCJ1YeQVSyVxh7iJcDaWBqL0cW4RtymefRyjUzBRMB0GA1UdDgQWBBRq43EPy81KoKq4hYt5458xUG6yoTAfBgNVHSMEGDAWgBRq43EPy81KoKq4hYt5458xUG6yoTAPBgNVHRMBAf8EBTADAQH/MAoGCCqGSM49BAMCA0kAMEYCIQCqMssEjy/vkyTrA2srtSx9x4mmby6qe3b0lvZJalC63QIhANCZmLbn4hQXeP7wg3LH5UxFu8slKcTMqX/iXxvC8ksb";

fn leaf_version() -> StoredVersion {
    StoredVersion::import(KeyType::Ed25519, &unbase64(LEAF_KEY), 0).unwrap()
}

fn public_part(version: StoredVersion) -> StoredVersion {
    let key_type = version.key_type;
    StoredVersion::import_public_key(key_type, &Version::parse(version).unwrap().public_key_pem().unwrap(), 0)
        .unwrap()
}

#[test]
fn wrapped_key_imports_only_as_its_own_type() {
    let wrapping_key = TestKey::of_type(KeyType::Rsa2048).latest();
    let destination = Version::parse(public_part(wrapping_key.stored().clone())).unwrap();
    for key_type in KeyType::ALL {
        let key = TestKey::of_type(key_type);
        let wrapped = unbase64(&wrap_key(&key.latest(), &destination, OaepHash::Sha512).unwrap());
        assert_refused(unwrap_key(&wrapping_key, &wrapped, OaepHash::Sha256), "hash_function");
        assert_refused(unwrap_key(&wrapping_key, &wrapped[..260], OaepHash::Sha512), "AES-KWP");
        let material = unwrap_key(&wrapping_key, &wrapped, OaepHash::Sha512).unwrap();
        let copy = TestKey::with_version(StoredVersion::import(key_type, &material, 0).unwrap());
        let kind = match key_type {
            KeyType::Hmac => ExportKind::HmacKey,
            _ if key_type.is_asymmetric() => ExportKind::SigningKey,
            _ => ExportKind::EncryptionKey,
        };
        assert_eq!(copy.export(kind).unwrap(), key.export(kind).unwrap());
        for other in KeyType::ALL.into_iter().filter(|other| other.is_asymmetric() && *other != key_type) {
            assert!(
                matches!(StoredVersion::import(other, &material, 0), Err(Error::Invalid(_))),
                "{key_type} {other}"
            );
            let public_key = key.latest().public_key_pem().unwrap_or_default();
            assert!(StoredVersion::import_public_key(other, &public_key, 0).is_err(), "{key_type} {other}");
        }
    }
}

#[test]
fn client_wraps_for_the_wrapping_key() {
    let wrapping_key = TestKey::of_type(KeyType::Rsa4096).latest();
    let wrapped = wrap_for_import(&[7; 40], &wrapping_key.public_key_pem().unwrap()).unwrap();
    let material = unwrap_key(&wrapping_key, &unbase64(&wrapped), OaepHash::default()).unwrap();
    assert_refused(StoredVersion::import(KeyType::Aes256Gcm96, &material, 0), "invalid key size 40 bytes");
    assert_eq!(
        TestKey::with_version(StoredVersion::import(KeyType::Hmac, &material, 0).unwrap()).key.key_size,
        40
    );
}

#[test]
fn public_key_verifies_until_its_private_key_is_added() {
    for key_type in KeyType::ALL.into_iter().filter(|key_type| key_type.is_asymmetric()) {
        let private = shared_version(key_type);
        let signature = TestKey::of_type(key_type).sign(b"a", &Default::default()).unwrap().signature;
        let mut key =
            TestKey::restore(&TestKey::with_version(public_part(private.clone())).backup()).unwrap();
        assert_eq!(key.verify(b"a", &signature, &Default::default()), Ok(true));
        assert_refused(key.sign(b"a", &Default::default()), "does not contain a private part");
        assert_eq!(key.export(ExportKind::SigningKey).unwrap(), "");

        assert!(key.versions[0].is_completed_by(&private));
        let (number, completed) = key.key.import_version(private, Some((1, &key.versions[0])), 0).unwrap();
        assert_eq!((number, completed.id, key.key.latest_version), (1, key.versions[0].id, 1));
        key.versions = vec![completed];
        assert!(key.sign(b"a", &Default::default()).is_ok());
    }
}

#[test]
fn imported_version_replaces_no_key_material() {
    let (private, public, other) =
        (leaf_version(), public_part(leaf_version()), shared_version(KeyType::Ed25519));
    let mut key = TestKey::with_version(public.clone()).key;
    assert_refused(key.import_version(other.clone(), Some((1, &public)), 0), "key pair does not match");
    assert_refused(key.import_version(public.clone(), Some((1, &public)), 0), "already has a public key");
    assert_refused(key.import_version(private.clone(), Some((1, &private)), 0), "cannot be updated");
    assert_refused(key.import_version(shared_version(KeyType::EcdsaP256), None, 0), "invalid key type");
    assert_refused(key.rotate(0), "does not allow rotation");
    assert_eq!(key.import_version(other.clone(), None, 0).unwrap().0, 2);
    assert_refused(
        TestKey::of_type(KeyType::Ed25519).key.import_version(other, None, 0),
        "only be used with an imported key",
    );

    let derived = || KeyOptions { derived: true, ..options(KeyType::Ed25519) };
    assert_refused(Key::imported("test", derived(), &public, 0), "unable to import only public key");
    let key =
        TestKey { key: Key::imported("test", derived(), &private, 0).unwrap(), versions: vec![private] };
    assert!(key.sign(b"a", &SignOptions { context: b"c", ..Default::default() }).is_ok());
}

#[test]
fn request_equals_that_of_openssl() {
    let key = TestKey::with_version(leaf_version());
    let request =
        create_csr(&key.key, &key.latest(), &pem("CERTIFICATE REQUEST", &unbase64(LEAF_REQUEST))).unwrap();
    assert_eq!(CertReq::from_pem(request).unwrap().to_der().unwrap(), unbase64(LEAF_REQUEST));
    assert_refused(create_csr(&key.key, &key.latest(), "nonsense"), "could not decode PEM");
}

#[test]
fn each_signing_type_signs_a_request() {
    for key_type in KeyType::ALL.into_iter().filter(|key_type| key_type.supports_signing()) {
        let key = TestKey::of_type(key_type);
        let request = CertReq::from_pem(create_csr(&key.key, &key.latest(), "").unwrap()).unwrap();
        let hash = match key_type {
            KeyType::EcdsaP384 => HashAlgorithm::Sha384,
            KeyType::EcdsaP521 => HashAlgorithm::Sha512,
            _ => HashAlgorithm::Sha256,
        };
        let options = SignOptions { hash, scheme: RsaScheme::Pkcs1v15, ..Default::default() };
        assert_eq!(
            key.verify(&request.info.to_der().unwrap(), &v1(request.signature.raw_bytes()), &options),
            Ok(true)
        );
    }
}

#[test]
fn certificate_chain_must_fit_the_key() {
    let [leaf, ca] = [LEAF, CA].map(|der| pem("CERTIFICATE", &unbase64(der)));
    let set = |key: &TestKey, chain: &str| with_certificate_chain(&key.key, &key.latest(), chain);
    let mut key = TestKey::with_version(leaf_version());
    for (chain, message) in [
        ("", "did not contain any valid PEM certificate"),
        ("nonsense", "could not decode PEM block"),
        (&pem("CERTIFICATE", b"nonsense"), "failed to parse certificate"),
        (&format!("{ca}{leaf}"), "not a leaf certificate"),
        (&format!("{leaf}{leaf}"), "more than one leaf"),
    ] {
        assert_refused(set(&key, chain), message);
    }
    assert_refused(set(&TestKey::of_type(KeyType::Ed25519), &leaf), "does not match");

    key.versions = vec![set(&key, &format!("{leaf}a comment\n{ca}")).unwrap()];
    let copy = TestKey::restore(&key.backup()).unwrap();
    assert_eq!(copy.versions[0].certificate_chain, [unbase64(LEAF), unbase64(CA)]);
    assert_eq!(
        copy.export(ExportKind::CertificateChain).unwrap().replace('\n', ""),
        (leaf + &ca).replace('\n', "")
    );
}
