//! The keys of clients on a PKCS#11 token, in the helper process: create, use and destroy them.
//!
//! A key is one secret object, or a private and a public one. Every search asks for its random id
//! and for a label that contains the id. So it never finds the key of a seal or of another program,
//! and a seal never finds one of these keys.
//!
//! Every call searches again, because a token may give the handle of a destroyed key to another.

use cryptoki::error::Error;
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsPssParams};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{Attribute, AttributeType, ObjectClass, ObjectHandle};
use cryptoki::session::Session;
use keystead_keys::{HashAlgorithm, HsmCipher, HsmPublicKey, HsmScheme, KeyType};

use super::error::is_about_parameters;
use super::protocol::{Failure, HelperReply, ObjectCall};
use super::token::{HsmToken, IV_LEN, gcm, gcm_encrypt, oaep_params};
use crate::config::OaepHash;
use crate::secret::SecretBytes;

/// `CKA_EC_PARAMS` of the curves: their object identifiers in DER (SEC 2, section A.2).
const P256: &[u8] = &[0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
const P384: &[u8] = &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x22];
const P521: &[u8] = &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x23];
const SECP256K1: &[u8] = &[0x06, 0x05, 0x2b, 0x81, 0x04, 0x00, 0x0a];

/// Returns `CKA_LABEL` of the objects with this `CKA_ID`.
#[must_use]
pub fn object_label(id: &[u8]) -> String {
    format!("keystead-transit-{}", hex::encode(id))
}

/// The attributes that all objects of a key have.
fn common_attributes(id: &[u8]) -> Vec<Attribute> {
    vec![Attribute::Token(true), Attribute::Id(id.to_vec()), Attribute::Label(object_label(id).into_bytes())]
}

impl HsmToken {
    /// Runs a call on the key with this `CKA_ID`.
    ///
    /// [`Failure::NeedsOperator`] means that the token does not support the call.
    pub(super) fn call_object(&mut self, id: &[u8], call: &ObjectCall) -> Result<HelperReply, Failure> {
        let reply = match call {
            ObjectCall::Generate(key_type) => self.generate_object(id, *key_type).map(HelperReply::PublicKey),
            ObjectCall::Destroy => destroy(&self.open_session(true)?, id)
                .map(|found| if found { HelperReply::Done } else { HelperReply::NothingToDestroy }),
            ObjectCall::Encrypt(cipher, text) => self.encrypt_with(id, cipher, text).map(HelperReply::Output),
            ObjectCall::Decrypt(cipher, text) => self.decrypt_with(id, cipher, text),
            ObjectCall::Sign(scheme, digest) => self.sign_with(id, *scheme, digest).map(HelperReply::Output),
        };
        if reply.is_err() {
            // The failed operation may still be active in the session.
            self.renew_session()?;
        }
        reply
    }

    fn generate_object(&self, id: &[u8], key_type: KeyType) -> Result<HsmPublicKey, Failure> {
        let session = self.open_session(true)?;
        // An earlier attempt may have created it.
        destroy(&session, id)?;
        let generated = generate(&session, id, key_type);
        if generated.is_err() {
            destroy(&session, id)?;
        }
        generated
    }

    fn object(&self, id: &[u8], class: ObjectClass) -> Result<ObjectHandle, Failure> {
        let mut template = common_attributes(id);
        template.push(Attribute::Class(class));
        match self.session()?.find_objects(&template)?.as_slice() {
            [handle] => Ok(*handle),
            found => Err(Failure::Unavailable(format!(
                "token \"{}\" has {} keys with the label {}; check that all nodes use the same token, or \
                 restore the key from a backup of the HSM",
                self.facts.label,
                if found.is_empty() { "no" } else { "several" },
                object_label(id)
            ))),
        }
    }

    /// Encrypts on the token. It does so for RSA, too, so that it can decrypt every ciphertext.
    fn encrypt_with(&self, id: &[u8], cipher: &HsmCipher, text: &[u8]) -> Result<SecretBytes, Failure> {
        let session = self.session()?;
        let ciphertext = match cipher {
            HsmCipher::AesGcm { associated_data } => {
                let key = self.object(id, ObjectClass::SECRET_KEY)?;
                let (iv, ciphertext) = gcm_encrypt(session, key, text, associated_data, "use an RSA key")?;
                [iv, ciphertext].concat()
            }
            HsmCipher::RsaPkcs1v15 => {
                session.encrypt(&Mechanism::RsaPkcs, self.object(id, ObjectClass::PUBLIC_KEY)?, text)?
            }
            HsmCipher::RsaOaep => {
                let key = self.object(id, ObjectClass::PUBLIC_KEY)?;
                let encrypt = |hash| session.encrypt(&Mechanism::RsaPkcsOaep(oaep_params(hash)), key, text);
                match encrypt(OaepHash::Sha256) {
                    Err(error) if is_about_parameters(&error) => encrypt(OaepHash::Sha1)?,
                    result => result?,
                }
            }
        };
        Ok(ciphertext.into())
    }

    /// A bad ciphertext and a lost token can give the same error code. So the ciphertext is at fault
    /// only if it fails twice, and a test of the key succeeds after each failure.
    fn decrypt_with(&mut self, id: &[u8], cipher: &HsmCipher, text: &[u8]) -> Result<HelperReply, Failure> {
        for _ in 0..2 {
            if let Ok(plaintext) = self.try_decrypt(id, cipher, text)? {
                return Ok(HelperReply::Output(plaintext));
            }
            self.renew_session()?;
            let test = self.encrypt_with(id, cipher, b"test")?;
            self.try_decrypt(id, cipher, &test)??;
        }
        Ok(HelperReply::BadCiphertext)
    }

    /// The inner result is that of the decryption itself.
    fn try_decrypt(
        &self,
        id: &[u8],
        cipher: &HsmCipher,
        text: &[u8],
    ) -> Result<Result<SecretBytes, Error>, Failure> {
        let session = self.session()?;
        let plaintext = match cipher {
            HsmCipher::AesGcm { associated_data } => {
                let key = self.object(id, ObjectClass::SECRET_KEY)?;
                let Some((iv, text)) = text.split_first_chunk::<IV_LEN>() else {
                    return Ok(Err(Error::InvalidValue));
                };
                gcm(&mut iv.to_owned(), associated_data, |mechanism| session.decrypt(mechanism, key, text))
            }
            HsmCipher::RsaPkcs1v15 => {
                session.decrypt(&Mechanism::RsaPkcs, self.object(id, ObjectClass::PRIVATE_KEY)?, text)
            }
            HsmCipher::RsaOaep => {
                let key = self.object(id, ObjectClass::PRIVATE_KEY)?;
                let decrypt = |hash| session.decrypt(&Mechanism::RsaPkcsOaep(oaep_params(hash)), key, text);
                // Also if the token supports SHA-256: it may have learnt that after the encryption.
                decrypt(OaepHash::Sha256).or_else(|_| decrypt(OaepHash::Sha1))
            }
        };
        Ok(plaintext.map(SecretBytes::from))
    }

    fn sign_with(&self, id: &[u8], scheme: HsmScheme, digest: &[u8]) -> Result<SecretBytes, Failure> {
        let mechanism = match scheme {
            HsmScheme::Ecdsa => Mechanism::Ecdsa,
            HsmScheme::RsaPkcs1v15 => Mechanism::RsaPkcs,
            HsmScheme::RsaPss { hash, salt_len } => {
                let (hash_alg, mgf) = match hash {
                    HashAlgorithm::Sha256 => (MechanismType::SHA256, PkcsMgfType::MGF1_SHA256),
                    HashAlgorithm::Sha384 => (MechanismType::SHA384, PkcsMgfType::MGF1_SHA384),
                    HashAlgorithm::Sha512 => (MechanismType::SHA512, PkcsMgfType::MGF1_SHA512),
                    other => {
                        let text = format!("RSA-PSS with {other} is not supported; use sha2-256");
                        return Err(Failure::NeedsOperator(text));
                    }
                };
                Mechanism::RsaPkcsPss(PkcsPssParams { hash_alg, mgf, s_len: u64::from(salt_len).into() })
            }
        };
        Ok(self.session()?.sign(&mechanism, self.object(id, ObjectClass::PRIVATE_KEY)?, digest)?.into())
    }
}

/// Destroys all objects of a key, and returns whether there were any.
fn destroy(session: &Session, id: &[u8]) -> Result<bool, Failure> {
    let found = session.find_objects(&common_attributes(id))?;
    for handle in &found {
        session.destroy_object(*handle)?;
    }
    Ok(!found.is_empty())
}

/// Creates a key that cannot leave the token, and cannot wrap or derive other keys.
fn generate(session: &Session, id: &[u8], key_type: KeyType) -> Result<HsmPublicKey, Failure> {
    let mut public = common_attributes(id);
    public.extend([Attribute::Modifiable(false), Attribute::Derive(false)]);
    let mut secret = public.clone();
    public.extend([Attribute::Private(false), Attribute::Verify(true), Attribute::Wrap(false)]);
    secret.extend([
        Attribute::Private(true),
        Attribute::Sensitive(true),
        Attribute::Extractable(false),
        Attribute::Unwrap(false),
    ]);
    let curve = |oid: &[u8]| vec![Attribute::EcParams(oid.to_vec())];
    let rsa = |bits: u64| vec![Attribute::ModulusBits(bits.into()), Attribute::PublicExponent(vec![1, 0, 1])];
    let (mechanism, parameters) = match key_type {
        KeyType::Aes128Gcm96 | KeyType::Aes256Gcm96 => {
            let len: u64 = if key_type == KeyType::Aes128Gcm96 { 16 } else { 32 };
            secret.extend([
                Attribute::ValueLen(len.into()),
                Attribute::Encrypt(true),
                Attribute::Decrypt(true),
                Attribute::Wrap(false),
            ]);
            check_protection(session, session.generate_key(&Mechanism::AesKeyGen, &secret)?)?;
            return Ok(HsmPublicKey::default());
        }
        KeyType::EcdsaP256 => (Mechanism::EccKeyPairGen, curve(P256)),
        KeyType::EcdsaP384 => (Mechanism::EccKeyPairGen, curve(P384)),
        KeyType::EcdsaP521 => (Mechanism::EccKeyPairGen, curve(P521)),
        KeyType::EcdsaSecp256k1 => (Mechanism::EccKeyPairGen, curve(SECP256K1)),
        KeyType::Rsa2048 => (Mechanism::RsaPkcsKeyPairGen, rsa(2048)),
        KeyType::Rsa3072 => (Mechanism::RsaPkcsKeyPairGen, rsa(3072)),
        KeyType::Rsa4096 => (Mechanism::RsaPkcsKeyPairGen, rsa(4096)),
        other => return Err(Failure::NeedsOperator(format!("keys of type {other} are not supported"))),
    };
    let is_rsa = key_type.is_rsa();
    public.extend(parameters);
    public.push(Attribute::Encrypt(is_rsa));
    secret.extend([Attribute::Sign(true), Attribute::Decrypt(is_rsa)]);
    let (public, private) = session.generate_key_pair(&mechanism, &public, &secret)?;
    check_protection(session, private)?;
    let wanted: &[AttributeType] = if is_rsa {
        &[AttributeType::Modulus, AttributeType::PublicExponent]
    } else {
        &[AttributeType::EcPoint]
    };
    let mut key = HsmPublicKey::default();
    for attribute in session.get_attributes(public, wanted)? {
        match attribute {
            Attribute::EcPoint(bytes) => key.ec_point = bytes,
            Attribute::Modulus(bytes) => key.modulus = bytes,
            Attribute::PublicExponent(bytes) => key.exponent = bytes,
            _ => {}
        }
    }
    Ok(key)
}

/// Fails if the token has ignored the attributes that keep a key inside it.
fn check_protection(session: &Session, key: ObjectHandle) -> Result<(), Failure> {
    let found = session.get_attributes(key, &[AttributeType::Sensitive, AttributeType::Extractable])?;
    if found.contains(&Attribute::Sensitive(true)) && found.contains(&Attribute::Extractable(false)) {
        return Ok(());
    }
    let text =
        "the token does not confirm that the new key is sensitive and not extractable; check its policy";
    Err(Failure::NeedsOperator(text.to_owned()))
}
