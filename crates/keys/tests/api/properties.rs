//! Crosses all key types with all options.

use keystead_keys::*;
use proptest::{collection::vec, option, prelude::*, sample::select};

use crate::{TestKey, base64, options, unbase64};

fn bytes() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![Just(Vec::new()), vec(any::<u8>(), 1..150)]
}

fn other(bytes: &[u8]) -> Vec<u8> {
    [b"x", bytes].concat()
}

/// Keys of all types and settings that exist.
fn keys(filter: fn(KeyType) -> bool) -> impl Strategy<Value = (KeyType, bool, bool)> {
    let settings = |key_type| [(key_type, false, false), (key_type, true, false), (key_type, true, true)];
    let all = KeyType::ALL.into_iter().filter(|key_type| filter(*key_type)).flat_map(settings);
    select(
        all.filter(|&(key_type, derived, convergent)| {
            Key::new("test", KeyOptions { derived, convergent, ..options(key_type) }, 0).is_ok()
        })
        .collect::<Vec<_>>(),
    )
}

/// Returns a key, and its copy from a backup.
fn with_copy((key_type, derived, convergent): (KeyType, bool, bool)) -> (TestKey, TestKey) {
    let key = TestKey::new(KeyOptions { derived, convergent, ..options(key_type) }).unwrap();
    let copy = TestKey::restore(&key.backup()).unwrap();
    (key, copy)
}

fn flip_bit(ciphertext: &str, bit: usize) -> String {
    let (prefix, body) = ciphertext.split_at(ciphertext.rfind(':').map_or(0, |colon| colon + 1));
    let mut bytes = unbase64(body);
    let index = bit / 8 % bytes.len();
    bytes[index] ^= 1 << (bit % 8);
    format!("{prefix}{}", base64(bytes))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..Default::default() })]

    #[test]
    fn only_the_same_inputs_decrypt(
        settings in keys(KeyType::supports_encryption),
        (plaintext, context, aad) in (bytes(), bytes(), bytes()),
        padding in option::weighted(0.15, select(vec![Padding::Oaep, Padding::Pkcs1v15])),
        format in select(vec![CiphertextFormat::Vault, CiphertextFormat::Vault, CiphertextFormat::Envelope]),
        bit in any::<usize>(),
    ) {
        let ((key, copy), (key_type, derived, convergent)) = (with_copy(settings), settings);
        let options = CipherOptions { context: &context, nonce: &[], associated_data: &aad, padding, format };
        let is_allowed = match (key_type.is_rsa(), format) {
            (true, _) => aad.is_empty() && format == CiphertextFormat::Vault,
            (false, CiphertextFormat::Envelope) => padding.is_none() && !derived,
            (false, CiphertextFormat::Vault) => padding.is_none() && !(derived && context.is_empty()),
        };
        let result = key.encrypt(&plaintext, &options);
        prop_assert_eq!(result.is_ok(), is_allowed, "{:?}", result);
        let Ok(ciphertext) = result else { return Ok(()) };

        prop_assert_eq!(copy.decrypt(&ciphertext, &options), Ok(plaintext.clone()));
        prop_assert_eq!(copy.encrypt(&plaintext, &options)? == ciphertext, convergent);
        prop_assert_ne!(key.decrypt(&flip_bit(&ciphertext, bit), &options), Ok(plaintext));
        let with_context = key.decrypt(&ciphertext, &CipherOptions { context: &other(&context), ..options });
        prop_assert_eq!(with_context.is_err(), derived);
        let with_aad = key.decrypt(&ciphertext, &CipherOptions { associated_data: &other(&aad), ..options });
        prop_assert!(with_aad.is_err());
    }

    #[test]
    fn only_the_same_inputs_verify(
        settings in keys(KeyType::supports_signing),
        (message, context, prehashed) in (bytes(), bytes(), any::<bool>()),
        hash in select(&HashAlgorithm::ALL[1..]),
        scheme in select(vec![RsaScheme::Pss, RsaScheme::Pkcs1v15]),
        marshaling in select(vec![Marshaling::Asn1, Marshaling::Jws]),
        salt_length in prop_oneof![Just(SaltLength::Auto), Just(SaltLength::Hash), (1..190_u32).prop_map(SaltLength::Bytes)],
    ) {
        use HashAlgorithm::{Sha256, Sha384, Sha512};
        let ((key, copy), (key_type, derived, _)) = (with_copy(settings), settings);
        let options = SignOptions { context: &context, hash, prehashed, scheme, marshaling, salt_length };
        let is_allowed = match key_type {
            KeyType::Ed25519 => !(prehashed || hash == Sha512 || (derived && context.is_empty())),
            _ if key_type.is_rsa() => [Sha256, Sha384, Sha512].contains(&hash),
            _ => !prehashed || key_type.parameter_set().is_none(),
        };
        let result = key.sign(&if prehashed { hash.digest(&message)? } else { message.clone() }, &options);
        prop_assert_eq!(result.is_ok(), is_allowed, "{:?}", result);
        let Ok(Signed { signature, public_key, recoverable }) = result else { return Ok(()) };

        prop_assert_eq!((public_key.is_some(), recoverable.is_some()), (derived, key_type == KeyType::EcdsaSecp256k1));
        let options = SignOptions { prehashed: false, ..options };
        prop_assert!(copy.verify(&message, &signature, &options)?);
        let any_salt = SignOptions { salt_length: SaltLength::Auto, ..options };
        prop_assert!(copy.verify(&message, &signature, &any_salt)?);
        prop_assert!(!key.verify(&other(&message), &signature, &options)?);
        let with_context = key.verify(&message, &signature, &SignOptions { context: &other(&context), ..options })?;
        prop_assert_eq!(with_context, !derived);
    }
}

#[test]
fn each_type_does_what_it_says_and_nothing_else() {
    for key_type in KeyType::ALL {
        let (key, copy) = with_copy((key_type, false, false));
        let refusal =
            |result: Result<u32, Error>| result.err().map(|error| matches!(error, Error::WrongUsage(_)));
        assert_eq!(refusal(key.key.version_to_encrypt(0)), (!key_type.supports_encryption()).then_some(true));
        assert_eq!(refusal(key.key.version_to_sign(0)), (!key_type.supports_signing()).then_some(true));
        assert_eq!(key.latest().public_key_pem().is_some(), key_type.is_asymmetric());
        assert!(key.versions[0].has_same_material(&copy.versions[0]));
        for hash in &HashAlgorithm::ALL[1..] {
            let hmac = key.hmac(*hash, b"a").unwrap();
            assert_eq!(
                (copy.verify_hmac(*hash, b"a", &hmac), copy.verify_hmac(*hash, b"b", &hmac)),
                (Ok(true), Ok(false))
            );
        }
        assert_eq!(
            KeyType::parse(&key_type.to_string(), key_type.parameter_set().unwrap_or("")),
            Ok(key_type)
        );
    }
}
