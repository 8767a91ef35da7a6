//! Fuzz targets for everything that a client can send.

use std::sync::LazyLock;

use base64::Engine;
use keystead_fuzz::{Bounds, check, within};

use crate::{
    encoding::{BASE64, decode_pem, encode_pem},
    *,
};

const BOUNDS: Bounds = Bounds { base_bytes: 256 << 10, bytes_per_byte: 256 };

/// A key of each type. The larger RSA keys have the same code as the small one.
static KEYS: LazyLock<Vec<(Key, Version)>> = LazyLock::new(|| {
    let types =
        KeyType::ALL.into_iter().filter(|key_type| !matches!(key_type, KeyType::Rsa3072 | KeyType::Rsa4096));
    let generate = |key_type| match key_type {
        KeyType::Aes256Gcm96 => StoredVersion::from_kes(KesCipher::Aes256, &[0; 32], None, 0),
        _ => StoredVersion::generate(key_type, 32, 0),
    };
    let with_key = |stored: StoredVersion| {
        let options = KeyOptions { key_type: stored.key_type, ..Default::default() };
        (Key::imported("test", options, &stored, 0).unwrap(), Version::parse(stored).unwrap())
    };
    types.map(|key_type| with_key(generate(key_type).unwrap())).collect()
});

fn signers() -> impl Iterator<Item = &'static (Key, Version)> {
    KEYS.iter().filter(|(key, _)| key.key_type.supports_signing())
}

/// Bad input is never the fault of the server.
#[track_caller]
fn accepted<T>(result: Result<T, Error>) -> Option<T> {
    result.inspect_err(|error| assert!(!matches!(error, Error::Internal(_)), "{error}")).ok()
}

fn decoded(text: &str) -> Vec<u8> {
    decode_base64(text.rsplit(':').next().unwrap()).unwrap().to_vec()
}

#[test]
fn fuzz_ciphertexts() {
    let ciphers = || KEYS.iter().filter(|(key, _)| key.key_type.supports_encryption());
    let mut samples = vec![
        br#"{"aead":"ChaCha20Poly1305","iv":"AAAAAAAAAAAAAAAAAAAAAA==","nonce":"AAAAAAAAAAAAAAAA","bytes":"AAAA"}"#.to_vec(),
        [&b"\x95\xa6AES256\xa0\xc4\x10"[..], &[0; 16], b"\xc4\x0c", &[0; 12], b"\xc4\x14", &[0; 20]].concat(),
    ];
    for format in [CiphertextFormat::Vault, CiphertextFormat::Envelope] {
        let options = CipherOptions { format, ..Default::default() };
        for encrypted in ciphers().flat_map(|(key, version)| encrypt(key, 1, version, b"hello", &options)) {
            samples.extend([decoded(&encrypted.ciphertext), encrypted.ciphertext.into_bytes()]);
        }
    }
    check!(samples, BOUNDS, |input: &[u8]| {
        let body = BASE64.encode(input);
        let texts = [String::from_utf8_lossy(input).into_owned(), format!("vault:v1:{body}"), body];
        for ciphertext in texts.iter().filter_map(|text| accepted(Ciphertext::parse(text))) {
            for (key, version) in ciphers().filter(|(key, _)| key.version_to_decrypt(&ciphertext).is_ok()) {
                let plaintext = accepted(decrypt(key, version, &ciphertext, &Default::default()));
                assert!(plaintext.is_none_or(|plaintext| *plaintext == b"hello"));
            }
        }
    });
}

#[test]
fn fuzz_signatures() {
    let signed =
        signers().map(|(key, version)| sign(key, 1, version, b"hello", &Default::default()).unwrap());
    let samples =
        signed.flat_map(|signed| [decoded(&signed.signature), signed.signature.into_bytes()]).collect();
    check!(samples, BOUNDS, |input: &[u8]| {
        for text in
            [String::from_utf8_lossy(input).into_owned(), format!("vault:v1:{}", BASE64.encode(input))]
        {
            let Some(signature) = accepted(Versioned::signature(&text)) else { continue };
            for (key, version) in signers() {
                for marshaling in [Marshaling::Asn1, Marshaling::Jws] {
                    let options = SignOptions { marshaling, ..Default::default() };
                    assert_ne!(accepted(verify(key, version, b"other", &signature, &options)), Some(true));
                }
            }
            assert_ne!(accepted(verify_hmac(&KEYS[0].1, HashAlgorithm::Sha256, b"", &signature)), Some(true));
        }
    });
}

#[test]
fn fuzz_imported_keys() {
    let stored = signers().map(|(_, version)| version.stored());
    let samples = stored.flat_map(|stored| {
        [stored.expose().unwrap().to_vec(), stored.public_key().unwrap().to_der().unwrap()]
    });
    check!(samples.collect(), BOUNDS, |input: &[u8]| {
        for (key, _) in signers() {
            let public = StoredVersion::import_public_key(key.key_type, &encode_pem("PUBLIC KEY", input), 0);
            if let Some(stored) = accepted(public) {
                assert!(Version::parse(stored).unwrap().public_key_pem().is_some());
            }
            if let Some(stored) = accepted(StoredVersion::import(key.key_type, input, 0)) {
                let (version, options) = (Version::parse(stored).unwrap(), SignOptions::default());
                let signature = sign(key, 1, &version, b"", &options).unwrap().signature;
                assert_eq!(
                    verify(key, &version, b"", &Versioned::signature(&signature).unwrap(), &options),
                    Ok(true)
                );
            }
        }
    });
}

#[test]
fn fuzz_wrapped_keys() {
    let wrapping_key = || &KEYS.iter().find(|(key, _)| key.key_type.is_rsa()).unwrap().1;
    let samples = vec![decoded(&wrap_key(&KEYS[1].1, wrapping_key(), OaepHash::Sha256).unwrap())];
    check!(samples, BOUNDS, |input: &[u8]| {
        let material = accepted(unwrap_key(wrapping_key(), input, OaepHash::Sha256));
        assert!(material.is_none_or(|material| material == KEYS[1].1.stored().vault_key().unwrap()));
    });
}

#[test]
fn fuzz_backups() {
    let backups =
        KEYS.iter().map(|(key, version)| encode_backup(key, std::slice::from_ref(version.stored())).unwrap());
    check!(backups.map(|backup| decoded(&backup)).collect(), BOUNDS, |input: &[u8]| {
        if let Some(first) = accepted(restore(&BASE64.encode(input), None, 0)) {
            let second = restore(&encode_backup(&first.key, &first.versions).unwrap(), None, 0).unwrap();
            assert_eq!(first.key, second.key);
            assert!(
                first
                    .versions
                    .iter()
                    .zip(&second.versions)
                    .all(|(first, second)| first.has_same_material(second))
            );
        }
    });
}

#[test]
fn fuzz_certificates() {
    let (key, version) = signers().next().unwrap();
    let request = create_csr(key, version, "").unwrap();
    let samples = vec![
        decode_pem(&request).unwrap()[0].1.to_vec(),
        request.into_bytes(),
        decoded(
            "MIIBXDCCAQOgAwIBAgIUUSjwD24Cr1SIa6skDdVHTVS4OO8wCgYIKoZIzj0EAwIwDTELMAkGA1UEAwwCY2EwHhcNMjYxMjI2MDMxNTAwWhcNMjYxMjI3MDMxNTAwWjAXMRUwEwYDVQQDDAxsZWFmLmV4YW1wbGUwKjAFBgMrZXADIQBYcH06YFKasepp59atrU3ktXH1RyzldeGr30p85Y9CD6NmMGQwFwYDVR0RBBAwDoIMbGVhZi5leGFtcGxlMAkGA1UdEwQCMAAwHQYDVR0OBBYEFIJ+0vOZXBxBEQkpjw+GOtg/JIHoMB8GA1UdIwQYMBaAFGrjcQ/LzUqgqriFi3njnzFQbrKhMAoGCCqGSM49BAMCA0cAMEQCIFjPEGL6C3nq8taTrbMFW9Qw4qxKQLYqb7CCycWprWX6AiBh+L1UB7nt2kbuNG12DhLeEutlY8lyiWbDIvXE27PJTg==",
        ),
    ];
    check!(samples, BOUNDS, |input: &[u8]| {
        let (key, version) = signers().next().unwrap();
        for pem in [String::from_utf8_lossy(input).into_owned(), encode_pem("CERTIFICATE", input).to_string()]
        {
            accepted(create_csr(key, version, &pem));
            assert!(
                accepted(with_certificate_chain(key, version, &pem)).is_none(),
                "no certificate has this key"
            );
        }
    });
}

/// Returns a DER value. `content` has less than 64 KiB.
fn der(tag: u8, content: &[&[u8]]) -> Vec<u8> {
    let content = content.concat();
    let length = match u16::try_from(content.len()).unwrap().to_be_bytes() {
        [0, short @ ..0x80] => vec![short],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [vec![tag], length, content].concat()
}

/// The object identifier of Ed25519.
const OID: &[u8] = b"\x06\x03\x2b\x65\x70";
/// The header of an octet string of 16 MiB.
const LARGE: &[u8] = b"\x04\x84\x01\0\0\0";

/// Uses a request with one attribute as a template. `tag` is that of the set of attributes.
fn request_with_attribute(tag: u8, values: &[u8]) -> Result<String, Error> {
    let (algorithm, bits) = (der(0x30, &[OID]), der(0x03, &[&[0]]));
    let attributes = der(tag, &[&der(0x30, &[OID, &der(0x31, &[values])])]);
    let info = der(0x30, &[b"\x02\x01\0\x30\0", &der(0x30, &[&algorithm, &bits]), &attributes]);
    let (key, version) = signers().next().unwrap();
    create_csr(key, version, &encode_pem("CERTIFICATE REQUEST", &der(0x30, &[&info, &algorithm, &bits])))
}

#[test]
fn declared_length_in_a_request_takes_no_memory() {
    request_with_attribute(0xa0, b"\x05\0").unwrap();
    // The second tag says that the attributes contain no other values.
    for tag in [0xa0, 0x80] {
        within(BOUNDS, LARGE, &|values| assert!(accepted(request_with_attribute(tag, values)).is_none()));
    }
}

#[test]
fn declared_length_in_a_certificate_takes_no_memory() {
    let (key, version) = signers().next().unwrap();
    let certificate = der(0x30, &[&der(0x30, &[b"\x02\x01\x01", &der(0x30, &[OID, LARGE])])]);
    within(BOUNDS, &certificate, &|input| {
        assert!(accepted(with_certificate_chain(key, version, &encode_pem("CERTIFICATE", input))).is_none());
    });
}

#[test]
fn sets_in_a_request_have_at_most_64_elements() {
    let values = |count: u8| Vec::from_iter((0..count).rev().flat_map(|number| [0x04, 1, number]));
    request_with_attribute(0xa0, &values(64)).unwrap();
    let error = request_with_attribute(0xa0, &values(65)).unwrap_err().to_string();
    assert!(error.contains("more than 64 elements"), "{error}");
}

#[test]
fn deeply_nested_request_is_refused() {
    let nested = |depth| (0..depth).fold(Vec::new(), |inner, _| der(0x30, &[&inner]));
    request_with_attribute(0xa0, &nested(8)).unwrap();
    let error = request_with_attribute(0xa0, &nested(10_000)).unwrap_err().to_string();
    assert!(error.contains("nested too deeply"), "{error}");
}

#[test]
fn empty_versions_in_a_backup_take_little_memory() {
    let backup = format!(r#"{{"archived_keys":{{"keys":[{}{{}}]}}}}"#, "{},".repeat(1 << 14));
    within(BOUNDS, backup.as_bytes(), &|input| {
        assert!(accepted(restore(&BASE64.encode(input), None, 0)).is_none());
    });
}
