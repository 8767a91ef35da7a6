//! Fuzz targets for the keys that clients send.

use std::sync::LazyLock;

use base64::Engine as _;
use keystead_fuzz::{Bounds, check};

use super::{Certificate, PublicKey, generate_for_client, import_private_key};
use crate::{
    Error, KeyType, StoredVersion, Version,
    encoding::{BASE64, decode_pem, encode_pem},
};

/// The library reserves up to 1 MiB for a field before it finds that the input is too short.
const BOUNDS: Bounds = Bounds { base_bytes: 2 << 20, bytes_per_byte: 256 };
const TYPES: [KeyType; 4] = [KeyType::Ed25519, KeyType::EcdsaP256, KeyType::EcdsaP521, KeyType::Rsa2048];

static CA: LazyLock<Version> =
    LazyLock::new(|| Version::parse(StoredVersion::generate(KeyType::EcdsaP256, 0, 0).unwrap()).unwrap());

#[test]
fn fuzz_ssh_public_keys() {
    let mut samples = TYPES.map(|key_type| generate_for_client(key_type).unwrap().1.bytes).to_vec();
    samples
        .push([&b"\0\0\0\x1ask-ssh-ed25519@openssh.com\0\0\0\x20"[..], &[9; 32], b"\0\0\0\x04ssh:"].concat());
    let of_authenticator = PublicKey::parse(&BASE64.encode(&samples[4])).unwrap();
    let certificate = Certificate::default().sign(&of_authenticator, &CA).unwrap();
    assert_eq!(
        PublicKey::parse(&certificate),
        Err(Error::invalid("it is a certificate; send the key itself"))
    );
    samples.push(BASE64.decode(certificate.split_whitespace().nth(1).unwrap()).unwrap());
    samples.push(of_authenticator.to_line().into_bytes());
    check!(samples, BOUNDS, |input: &[u8]| {
        for text in [String::from_utf8_lossy(input).into_owned(), BASE64.encode(input)] {
            let Ok(key) = PublicKey::parse(&text) else { continue };
            // No byte of a key may end up in another field of its certificate.
            let wanted = Certificate { principals: vec!["ana".to_owned()], ..Certificate::default() };
            let signed = ssh_key::Certificate::from_openssh(&wanted.sign(&key, &CA).unwrap()).unwrap();
            assert_eq!(signed.valid_principals(), wanted.principals);
        }
    });
}

#[test]
fn fuzz_ssh_private_keys() {
    let samples = TYPES.map(|key_type| {
        let (pem, public) = generate_for_client(key_type).unwrap();
        assert_eq!(PublicKey::of(&import_private_key(&pem, 0).unwrap()), Ok(public));
        decode_pem(&pem).unwrap()[0].1.to_vec()
    });
    check!(samples.to_vec(), BOUNDS, |input: &[u8]| {
        for label in ["OPENSSH PRIVATE KEY", "PRIVATE KEY"] {
            match import_private_key(&encode_pem(label, input), 0) {
                Ok(key) => drop(PublicKey::of(&key).unwrap()),
                Err(error) => assert!(matches!(error, Error::Invalid(_)), "{error}"),
            }
        }
    });
}
