//! The formats that Vault lacks: envelopes, ciphertexts of KES, and signatures of wallets.

use chacha20poly1305::{AeadInOut, ChaCha20Poly1305, KeyInit};
use k256::ecdsa::{RecoveryId, Signature, VerifyingKey};
use keystead_keys::*;

use crate::{TestKey, assert_refused, base64, shared_version, unbase64};

const ENVELOPE: CipherOptions<'static> = CipherOptions {
    context: b"",
    nonce: b"",
    associated_data: b"aad",
    padding: None,
    format: CiphertextFormat::Envelope,
};

fn key_of_sevens() -> TestKey {
    TestKey::with_version(StoredVersion::import(KeyType::Aes256Gcm96, &[7; 32], 0).unwrap())
}

/// Python's package `cryptography` computed this from the description of the format.
#[test]
fn envelope_keeps_its_format() {
    let envelope = "S1NFAQEBAQEBAQEBAQEBAQEBAQEAAAABAgICAgICAgICAgICAgICAgMDAwMDAwMDAwMDA4poJhxtekcO4c6zquJ377REmw6tMg==";
    let parsed = Ciphertext::parse(envelope).unwrap();
    assert_eq!((parsed.key_id(), parsed.version()), (Some([1; 16]), 1));
    assert_eq!(key_of_sevens().decrypt(envelope, &ENVELOPE).unwrap(), b"hello");
}

#[test]
fn envelope_names_its_key_and_version() {
    let mut key = key_of_sevens();
    key.key.allow_rotation = true;
    let first = key.encrypt(b"hello", &ENVELOPE).unwrap();
    key.rotate();
    let second = key.encrypt(b"hello", &ENVELOPE).unwrap();
    let parsed = Ciphertext::parse(&second).unwrap();
    assert_eq!((parsed.key_id(), parsed.version()), (Some(key.key.id), 2));
    for envelope in [&first, &second] {
        assert_eq!(key.decrypt(envelope, &ENVELOPE).unwrap(), b"hello");
        let other = TestKey::of_type(KeyType::Aes256Gcm96);
        assert_refused(
            other.decrypt(envelope, &ENVELOPE),
            &format!("another key, with the id {}", format_id(&key.key.id)),
        );
    }
    key.key.min_decryption_version = 2;
    assert_refused(key.decrypt(&first, &ENVELOPE), "too old");
    // A restore under a second name changes the id. The minimum version still holds.
    key.key.id = random_id();
    assert!(key.decrypt(&second, &ENVELOPE).is_ok() && key.decrypt(&first, &ENVELOPE).is_err());
}

/// Python's package `cryptography` computed the expected ciphertext.
#[test]
fn convergent_nonce_covers_associated_data() {
    let mut key = key_of_sevens();
    (key.key.kdf, key.key.convergent) = (Some(Kdf::HkdfSha256), true);
    let encrypt = |associated_data, plaintext: &[u8]| {
        let options = CipherOptions { context: b"context", associated_data, ..Default::default() };
        key.encrypt(plaintext, &options).unwrap()
    };
    let expected = "vault:v1:/bGJ8o/FVSs9jTmuK2aqbnct6UlZssTodFWl7v11Jzd9";
    assert_eq!(encrypt(b"aad", b"hello"), expected);
    for other in
        [encrypt(b"aae", b"hello"), encrypt(b"aa", b"dhello"), encrypt(b"", b"\0\0\0\0\0\0\0\x03aadhello")]
    {
        assert_ne!(other[..25], expected[..25], "the nonces differ");
    }
}

/// The ciphertexts are from the tests of KES.
#[test]
fn ciphertexts_of_kes_decrypt_only_with_keys_from_kes() {
    let raw = "zwdDgHeRlIFRnJ7+DIhs/ka7GFK2CFSfDELqg1VCyTQzZ58o7MAdupMLk3ZjlMo2ZUDwldL2o41nAWDc";
    let json = base64(
        r#"{"aead":"AES-256-GCM-HMAC-SHA-256","iv":"xLxIN3tSCkg2xMafuvwUwg==","nonce":"gu0mGwUkwcvMEoi5","bytes":"WVgRjeIJm3w50C/l+y7y2i6mbNg5NCAqN1zvOYWZKmc="}"#,
    );
    let message_pack = "lbFBRVMyNTYtR0NNX1NIQTI1NtkgNjY2ODdhYWRmODYyYmQ3NzZjOGZjMThiOGU5ZjhlMjDEEExv7LAd4oz0SaHZrX5LBufEDEKME1ow1CDfUFrqv8QgJuy7Sw+jVqz99TK1HV851LT3K4mwwDv46TB2ngWkAJQ=";
    let aes =
        "s2gmfQHeGdlyL8x1yEWSACUV3GrSoz3t160hugMgzKWgyqesXDVUJ5Dw5Mt076rR1PNiU9X4YjLH14D8a81t2r2xsz4gVZac";
    let chacha =
        "gO4woRIswAJdjUjW7z2ApsSQxJlwB24yjLrmH4eI7sB0uh5nfEJfk9ybTPFft5FRFaZCVBmzhx7OJs9n0WWtxH3sySIxecIK";
    let (zeroes, random) = ([0; 32], unbase64("dDHbTWgo+Yh3u804SYB5OyVMy6RiLeJYBQth1f6KlEU="));
    let plaintext = unbase64("CLcJoykFCWZDkEIiUq9bJRqwCwW9ZDvdgu8EMA==");
    for (cipher, material, associated_data, ciphertext, plaintext) in [
        (KesCipher::Aes256, &zeroes[..], &[][..], raw, &zeroes[..16]),
        (KesCipher::Aes256, &zeroes, &[], &json, &zeroes[..16]),
        (KesCipher::ChaCha20, &zeroes, &[], &json, &zeroes[..16]),
        (KesCipher::Aes256, &zeroes, &[], message_pack, &zeroes[..16]),
        (KesCipher::Aes256, &random, &zeroes[..16], aes, &plaintext),
        (KesCipher::ChaCha20, &random, &zeroes[..16], chacha, &plaintext),
    ] {
        let options = CipherOptions { associated_data, ..Default::default() };
        let key = TestKey::with_version(StoredVersion::from_kes(cipher, material, None, 0).unwrap());
        let mut key = TestKey::restore(&key.backup()).unwrap();
        assert_refused(key.hmac(HashAlgorithm::Sha256, b""), "no HMAC key");
        key.key.allow_rotation = true;
        key.rotate();
        assert_eq!(key.decrypt(ciphertext, &options).unwrap(), plaintext);
        assert_refused(key.decrypt(ciphertext, &ENVELOPE), "message authentication failed");
        let plain = TestKey::with_version(StoredVersion::import(cipher.key_type(), material, 0).unwrap());
        assert_refused(plain.decrypt(ciphertext, &options), "invalid ciphertext: no prefix");
    }
}

/// Forges a ciphertext of KES from one block of the key stream of `source`.
///
/// HChaCha20 is a part of that block, minus the known words of ChaCha20's input.
fn forge_kes_ciphertext(source: &TestKey, plaintext: &[u8]) -> String {
    let known = unbase64(&source.encrypt(&[0; 64], &Default::default()).unwrap()["vault:v1:".len()..]);
    let (nonce, block) = known.split_at(12);
    let iv = [&1_u32.to_le_bytes()[..], nonce].concat();
    let (output, input) = ([&block[..16], &block[48..64]].concat(), [&b"expand 32-byte k"[..], &iv].concat());
    let word = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().unwrap());
    let words = output.chunks(4).zip(input.chunks(4));
    let message_key: Vec<u8> = words.flat_map(|(a, b)| word(a).wrapping_sub(word(b)).to_le_bytes()).collect();
    let mut data = plaintext.to_vec();
    let cipher = ChaCha20Poly1305::new_from_slice(&message_key).unwrap();
    let tag = cipher.encrypt_inout_detached(&[0_u8; 12].into(), &[], data.as_mut_slice().into()).unwrap();
    base64([&data[..], &tag[..], &iv, &[0; 12]].concat())
}

#[test]
fn known_plaintext_forges_no_ciphertext_of_kes() {
    let plain = CipherOptions::default();
    let import = |material: &[u8]| {
        TestKey::with_version(StoredVersion::import(KeyType::ChaCha20Poly1305, material, 0).unwrap())
    };
    let key = TestKey::with_version(StoredVersion::from_kes(KesCipher::ChaCha20, &[7; 32], None, 0).unwrap());
    // The forgery works if Vault's format uses the key of KES itself.
    assert_eq!(key.decrypt(&forge_kes_ciphertext(&import(&[7; 32]), b"forged"), &plain).unwrap(), b"forged");

    let rsa = Version::parse(shared_version(KeyType::Rsa2048)).unwrap();
    let wrapped = unbase64(&wrap_key(&key.latest(), &rsa, OaepHash::Sha256).unwrap());
    // Vault ignores the fields of Keystead in a backup.
    let in_vault = String::from_utf8(unbase64(&key.backup())).unwrap().replace("\"keystead\"", "\"other\"");
    let ciphertext = key.encrypt(b"hello", &plain).unwrap();
    for copy in [
        key.clone(),
        TestKey::restore(&key.backup()).unwrap(),
        TestKey::restore(&base64(in_vault)).unwrap(),
        import(&unbase64(&key.export(ExportKind::EncryptionKey).unwrap())),
        import(&unwrap_key(&rsa, &wrapped, OaepHash::Sha256).unwrap()),
    ] {
        assert_eq!(copy.decrypt(&ciphertext, &plain).unwrap(), b"hello");
        assert_refused(key.decrypt(&forge_kes_ciphertext(&copy, b"forged"), &plain), "authentication failed");
    }
}

/// Clients store the ciphertexts, so the derivation of their keys must never change.
#[test]
fn key_from_kes_keeps_its_formats() {
    let key = TestKey::with_version(StoredVersion::from_kes(KesCipher::Aes256, &[7; 32], None, 0).unwrap());
    // Python's package `cryptography` computed this.
    assert_eq!(
        key.export(ExportKind::EncryptionKey).unwrap(),
        "LYuVb7NUJ3qiRFXBfQfIInvht8hpK1lKPTz+13uGveI="
    );
    let envelope = key_of_sevens().encrypt(b"hello", &ENVELOPE).unwrap();
    assert_eq!(key.decrypt(&envelope, &ENVELOPE).unwrap(), b"hello");
}

/// The key, the hash and the signature are the example of EIP-155.
#[test]
fn wallet_key_signs_like_ethereum() {
    let pkcs8 =
        "303e020100301006072a8648ce3d020106052b8104000a042730250201010420".to_owned() + &"46".repeat(32);
    let version = StoredVersion::import(KeyType::EcdsaSecp256k1, &hex::decode(pkcs8).unwrap(), 0);
    let key = TestKey::with_version(version.unwrap());
    assert_eq!(key.latest().ethereum_address().unwrap(), "0x9d8A62f656a8d1615C1294fd71e9CFb3E4855A4F");
    let hash = hex::decode("daf5a779ae972f972197303d7b574746c7ef83eadac0f2791ad23db92e4c8e53").unwrap();
    let options = SignOptions { hash: HashAlgorithm::Keccak256, prehashed: true, ..Default::default() };
    let Recoverable { r, s, recovery_id } = key.sign(&hash, &options).unwrap().recoverable.unwrap();
    assert_eq!(hex::encode(r), "28ef61340bd939bc2195fe537567866003e1a15d3c71ff63e1590620aa636276");
    assert_eq!(hex::encode(s), "67cbe9d8997f761aecb703304b3800ccf555c9f3dc64214b297fb1966a3b6d83");
    assert_eq!(recovery_id, 0);
    assert_refused(key.sign(b"a message", &options), "must have 32 bytes");

    let signers: Vec<_> = (0..16)
        .map(|byte| {
            let Recoverable { r, s, recovery_id } =
                key.sign(&[byte; 32], &options).unwrap().recoverable.unwrap();
            assert!(s[0] < 0x80);
            let (signature, id) =
                (Signature::from_scalars(r, s).unwrap(), RecoveryId::from_byte(recovery_id).unwrap());
            VerifyingKey::recover_from_prehash(&[byte; 32], &signature, id).unwrap()
        })
        .collect();
    assert!(signers.iter().all(|signer| *signer == signers[0]));
}

#[test]
fn rsa_signs_a_digest_info_like_its_hash() {
    let key = TestKey::of_type(KeyType::Rsa2048);
    let pkcs1 = SignOptions { scheme: RsaScheme::Pkcs1v15, prehashed: true, ..Default::default() };
    let raw = SignOptions { hash: HashAlgorithm::None, ..pkcs1 };
    for (hash, prefix, hashed) in [
        (HashAlgorithm::Sha256, "3031300d060960864801650304020105000420", &[1; 32][..]),
        (HashAlgorithm::Sha512, "3051300d060960864801650304020305000440", &[1; 64]),
    ] {
        let digest_info = [&hex::decode(prefix).unwrap()[..], hashed].concat();
        let signature = key.sign(&digest_info, &raw).unwrap().signature;
        assert_eq!(signature, key.sign(hashed, &SignOptions { hash, ..pkcs1 }).unwrap().signature);
        assert!(key.verify(&digest_info, &signature, &raw).unwrap());
        assert_refused(key.sign(hashed, &raw), "must be the DigestInfo");
    }
}

#[test]
fn malformed_text_gets_the_message_of_vault() {
    let key = TestKey::of_type(KeyType::Aes256Gcm96);
    for (ciphertext, message) in [
        ("nonsense", "invalid ciphertext: no prefix"),
        (&base64([0; 80]), "invalid ciphertext: no prefix"),
        ("vault:v1", "invalid ciphertext: wrong number of fields"),
        ("vault:vx:AAAA", "invalid ciphertext: version number could not be decoded"),
        ("vault:v1:A", "invalid ciphertext: could not decode base64"),
        ("vault:v4294967297:AAAA", "invalid ciphertext: version is too new"),
        ("vault:v0:AAAA", "invalid ciphertext length"),
        ("vault:v1:AAAAAAAA\r\nAAAAAAAA", "cipher: message authentication failed"),
    ] {
        assert_eq!(
            key.decrypt(ciphertext, &Default::default()),
            Err(Error::InvalidCiphertext(message.to_owned()))
        );
    }
    assert_refused(decode_base64("not base64"), "illegal base64 data at input byte 3");
    assert_refused(decode_base64("YQ"), "illegal base64 data at input byte 0");
    assert_refused(
        key.encrypt(b"", &CipherOptions { nonce: &[0; 12], ..Default::default() }),
        "nonce not allowed",
    );
}

#[test]
fn id_has_one_spelling() {
    let text = "0a1b2c3d-0000-4000-8000-00000000000f";
    assert_eq!(format_id(&parse_id(text).unwrap()), text);
    assert_eq!((parse_id(&text.to_uppercase()), parse_id(&text.replace('-', ""))), (None, None));
}
