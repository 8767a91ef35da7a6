//! Operations on a PKCS#11 token in the helper process: open, log in, encrypt and decrypt KEKs.

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error, RvError};
use cryptoki::mechanism::aead::GcmParams;
use cryptoki::mechanism::rsa::{PkcsMgfType, PkcsOaepParams, PkcsOaepSource};
use cryptoki::mechanism::{Mechanism, MechanismType};
use cryptoki::object::{Attribute, AttributeType, KeyType, ObjectClass, ObjectHandle};
use cryptoki::session::{Session, UserType};
use cryptoki::slot::{Slot, TokenInfo};
use cryptoki::types::AuthPin;
use subtle::ConstantTimeEq;
use zeroize::{Zeroize, Zeroizing};

use super::blob::{Blob, key_name};
use super::error::{describe, is_about_parameters};
use super::keys::{Key, offers};
use super::protocol::{Failure, HsmKeyFacts, HsmTokenFacts, TokenConfig};
use crate::config::{OaepHash, WrapMechanism};
use crate::secret::{Kek, SecretBytes, fill_random, random_array};

const HASH_LEN: usize = 32;
pub(super) const IV_LEN: usize = 12;
const TAG_LEN: usize = 16;

/// The remedy for a seal whose token has no usable AES-GCM.
const WITHOUT_GCM: &str =
    "set mechanism = \"CKM_AES_KEY_WRAP_PAD\" or \"CKM_RSA_PKCS_OAEP\" and create a key for it";

/// A PKCS#11 token whose module is loaded in this process.
pub(super) struct HsmToken {
    pub(super) pkcs11: Pkcs11,
    pub(super) slot: Slot,
    /// The token and the keys that the seal is configured to use.
    pub(super) target: TokenConfig,
    pub(super) facts: HsmTokenFacts,
    /// The mechanisms that the token supports.
    pub(super) mechanisms: Vec<MechanismType>,
    session: Option<Session>,
    has_generator: bool,
    /// Whether a key was found since the login. If it is not found later, the token is gone.
    pub(super) key_was_found: bool,
}

impl HsmToken {
    /// Loads the PKCS#11 module and finds the token that matches the configuration.
    pub(super) fn open(target: TokenConfig) -> Result<(Self, HsmTokenFacts), Failure> {
        let pkcs11 = Pkcs11::new(&target.lib).map_err(|error| match error {
            // These messages of the dynamic linker already contain the path.
            Error::LibraryLoading(_) | Error::MissingSymbol(_) => Failure::from(error),
            other => Failure::Unavailable(format!("cannot load the module: {}", describe(&other))),
        })?;
        pkcs11.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)).map_err(|error| {
            Failure::Unavailable(format!(
                "cannot initialize the module: {}; check its own configuration and the permissions of its files",
                describe(&error)
            ))
        })?;
        let (slot, info) = select(&pkcs11, &target)?;
        let module = pkcs11.get_library_info()?;
        let facts = HsmTokenFacts {
            module: format!("{} {}", module.library_description().trim(), module.library_version()),
            label: info.label().to_owned(),
            serial: info.serial_number().to_owned(),
            model: format!("{} {}", info.manufacturer_id(), info.model()).trim().to_owned(),
            slot: slot.id(),
            pin_count_low: info.user_pin_count_low(),
            pin_final_try: info.user_pin_final_try(),
            pin_locked: info.user_pin_locked(),
            pin_initialized: info.user_pin_initialized(),
        };
        let mechanisms = pkcs11.get_mechanism_list(slot)?;
        let token = Self {
            pkcs11,
            slot,
            target,
            facts: facts.clone(),
            mechanisms,
            session: None,
            has_generator: info.rng(),
            key_was_found: false,
        };
        Ok((token, facts))
    }

    /// Opens a session on the token and logs in.
    pub(super) fn login(&mut self, pin: &SecretBytes) -> Result<(), Failure> {
        let session = self.open_session(self.target.force_rw_session)?;
        let text = std::str::from_utf8(pin)
            .map_err(|_| Failure::NeedsOperator("the PIN is not UTF-8 text".to_owned()))?;
        match session.login(UserType::User, Some(&AuthPin::from(text.to_owned()))) {
            Ok(()) | Err(Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => {}
            Err(error) => return Err(error.into()),
        }
        self.session = Some(session);
        Ok(())
    }

    /// Opens a PKCS#11 session on the token, without a login of its own.
    pub(super) fn open_session(&self, read_write: bool) -> Result<Session, Failure> {
        let session = if read_write {
            self.pkcs11.open_rw_session(self.slot)
        } else {
            self.pkcs11.open_ro_session(self.slot)
        };
        Ok(session?)
    }

    /// Returns the session that is logged in.
    pub(super) fn session(&self) -> Result<&Session, Failure> {
        self.session.as_ref().ok_or_else(|| Failure::Unavailable("there is no login to the token".to_owned()))
    }

    /// Opens a new session after an error. The login belongs to the token and stays valid.
    pub(super) fn renew_session(&mut self) -> Result<(), Failure> {
        self.session = Some(self.open_session(self.target.force_rw_session)?);
        Ok(())
    }

    /// Encrypts a KEK with the current wrapping key, and decrypts the result to verify it.
    /// Returns the name of the wrapping key and the encoded [`Blob`].
    pub(super) fn encrypt(&mut self, kek: &SecretBytes, aad: &[u8]) -> Result<(String, Vec<u8>), Failure> {
        let key = self.current_key()?;
        let blob = self.wrap(&key, kek, aad)?;
        let again = self.unwrap(&key, &blob, aad)?;
        if !bool::from(again.ct_eq(kek)) {
            return Err(Failure::Unavailable(
                "the token decrypts to a different key than it encrypted".to_owned(),
            ));
        }
        let bytes = blob.encode();
        let bytes = bytes.ok_or_else(|| Failure::Unavailable("the encrypted key is too long".to_owned()))?;
        Ok((blob.key_name(), bytes))
    }

    /// Decrypts an encoded [`Blob`] with the wrapping key that it names. Returns the KEK.
    pub(super) fn decrypt(&mut self, bytes: &[u8], aad: &[u8]) -> Result<SecretBytes, Failure> {
        let wrong_key = |text: String| Failure::WrongKey(text);
        let blob = Blob::decode(bytes).ok_or_else(|| {
            wrong_key("the KEK was not encrypted by a PKCS#11 seal, or by a newer version".to_owned())
        })?;
        let name = blob.key_name();
        if !offers(&self.mechanisms, blob.mechanism) {
            return Err(wrong_key(format!(
                "the token does not support {}, which encrypted the KEK",
                blob.mechanism.name()
            )));
        }
        let Some(key) = self.key_of(&blob)? else {
            // If the current key is missing too, the token is gone, and this returns that error.
            self.current_key()?;
            return Err(wrong_key(format!(
                "token \"{}\" has no key {name}: it was deleted, or another token encrypted the KEK",
                self.facts.label
            )));
        };
        if !blob.kcv.is_empty() && !key.kcv.is_empty() && blob.kcv != key.kcv {
            return Err(wrong_key(format!(
                "the key {name} was replaced by another one since it encrypted the KEK"
            )));
        }
        let failed = match self.unwrap(&key, &blob, aad) {
            Ok(kek) => return Ok(kek),
            Err(failure) => failure,
        };
        // A wrong tag and a missing token return the same error code. Only a working token passes
        // this test.
        self.renew_session()?;
        self.test_key(&key).map_err(|_| match &failed {
            Failure::WrongKey(text) => Failure::Unavailable(text.clone()),
            other => other.clone(),
        })?;
        let why = match &failed {
            Failure::Unavailable(text)
            | Failure::NeedsOperator(text)
            | Failure::WrongKey(text)
            | Failure::PinRefused(text) => text,
        };
        Err(wrong_key(format!(
            "the key {name} of token \"{}\" did not encrypt this KEK, or it was modified ({why})",
            self.facts.label
        )))
    }

    /// Tests whether the wrapping key can encrypt and decrypt.
    fn test_key(&self, key: &Key) -> Result<(), Failure> {
        let random = SecretBytes::from(random_array::<{ Kek::LEN }>().to_vec());
        let blob = self.wrap(key, &random, b"canary")?;
        self.unwrap(key, &blob, b"canary").map(|_| ())
    }

    /// Returns random bytes of the token, or `None` if it has no generator.
    pub(super) fn random(&mut self, len: u32) -> Result<Option<SecretBytes>, Failure> {
        if !self.has_generator {
            return Ok(None);
        }
        let mut bytes = SecretBytes::from(vec![0; usize::try_from(len.min(4096)).unwrap_or(4096)]);
        self.session()?.generate_random_slice(bytes.as_mut())?;
        Ok(Some(bytes))
    }

    /// Returns information about the current wrapping key.
    pub(super) fn facts(&mut self) -> Result<HsmKeyFacts, Failure> {
        let key = match self.current_key() {
            Ok(key) => key,
            Err(Failure::NeedsOperator(missing)) => {
                return Ok(HsmKeyFacts { missing, ..HsmKeyFacts::default() });
            }
            Err(other) => return Err(other),
        };
        Ok(HsmKeyFacts {
            key_id: key_name(&self.target.key_label, &key.id),
            mechanism: key.mechanism.name().to_owned(),
            kcv: hex::encode(&key.kcv),
            keys_with_label: self.keys_with_label(key.mechanism)?,
            never_left_token: key.never_left_token,
            missing: String::new(),
        })
    }

    fn wrap(&self, key: &Key, kek: &SecretBytes, aad: &[u8]) -> Result<Blob, Failure> {
        let session = self.session()?;
        let mut blob = Blob {
            mechanism: key.mechanism,
            oaep_hash: None,
            key_label: self.target.key_label.clone(),
            key_id: key.id.clone(),
            kcv: key.kcv.clone(),
            serial: self.facts.serial.clone(),
            iv: Vec::new(),
            ciphertext: Vec::new(),
            mac: Vec::new(),
        };
        match key.mechanism {
            WrapMechanism::AesGcm => {
                let bound = blob.authenticated_data(aad);
                (blob.iv, blob.ciphertext) = gcm_encrypt(session, key.encrypts, kek, &bound, WITHOUT_GCM)?;
            }
            WrapMechanism::AesKeyWrapPad => {
                let bound = blob.authenticated_data_hash(aad);
                blob.ciphertext = wrap_object(session, key.encrypts, kek, &bound)?;
            }
            WrapMechanism::RsaPkcsOaep => {
                let configured = self.target.oaep_hash;
                let mut outcome = self.oaep(key, kek, aad, &mut blob, configured.unwrap_or(OaepHash::Sha256));
                if configured.is_none() && outcome.as_ref().is_err_and(is_about_parameters) {
                    outcome = self.oaep(key, kek, aad, &mut blob, OaepHash::Sha1);
                }
                blob.ciphertext = outcome.map_err(|error| match configured {
                    Some(hash) if is_about_parameters(&error) => Failure::NeedsOperator(format!(
                        "the token does not support OAEP with {}: set rsa_oaep_hash = \"sha1\", or remove it",
                        hash.name()
                    )),
                    _ => Failure::from(error),
                })?;
                blob.mac = self.mac(&blob, aad)?;
            }
        }
        Ok(blob)
    }

    fn oaep(
        &self,
        key: &Key,
        kek: &SecretBytes,
        aad: &[u8],
        blob: &mut Blob,
        hash: OaepHash,
    ) -> Result<Vec<u8>, Error> {
        blob.oaep_hash = Some(hash);
        let text = Zeroizing::new([&kek[..], &blob.authenticated_data_hash(aad)].concat());
        // A key handle exists only with a session.
        let session = self.session.as_ref().ok_or(Error::PinNotSet)?;
        session.encrypt(&Mechanism::RsaPkcsOaep(oaep_params(hash)), key.encrypts, &text)
    }

    fn unwrap(&self, key: &Key, blob: &Blob, aad: &[u8]) -> Result<SecretBytes, Failure> {
        let session = self.session()?;
        match blob.mechanism {
            WrapMechanism::AesGcm => {
                let mut iv = blob.iv.clone();
                if iv.is_empty() {
                    return Err(Failure::WrongKey("the encrypted KEK has no IV".to_owned()));
                }
                let bound = blob.authenticated_data(aad);
                let text = gcm(&mut iv, &bound, |mechanism| {
                    session.decrypt(mechanism, key.decrypts, &blob.ciphertext)
                })?;
                whole_kek(SecretBytes::from(text))
            }
            WrapMechanism::AesKeyWrapPad => {
                let text = unwrap_object(session, key.decrypts, &blob.ciphertext)?;
                bound_kek(&text, &blob.authenticated_data_hash(aad))
            }
            WrapMechanism::RsaPkcsOaep => {
                // Checked first: anyone with the public key can create the rest.
                let expected = self.mac(blob, aad)?;
                if !bool::from(expected.ct_eq(&blob.mac)) {
                    return Err(Failure::WrongKey(
                        "this token did not encrypt the KEK: the MAC is wrong".to_owned(),
                    ));
                }
                let hash = blob.oaep_hash.unwrap_or(OaepHash::Sha256);
                let mechanism = Mechanism::RsaPkcsOaep(oaep_params(hash));
                let text = SecretBytes::from(session.decrypt(&mechanism, key.decrypts, &blob.ciphertext)?);
                bound_kek(&text, &blob.authenticated_data_hash(aad))
            }
        }
    }

    fn mac(&self, blob: &Blob, aad: &[u8]) -> Result<Vec<u8>, Failure> {
        let key = self.mac_key(&blob.key_id)?;
        Ok(self.session()?.sign(&Mechanism::Sha256Hmac, key, &blob.mac_input(aad))?)
    }
}

/// Returns the only token that matches the configured label, serial number and slot.
fn select(pkcs11: &Pkcs11, target: &TokenConfig) -> Result<(Slot, TokenInfo), Failure> {
    let mut found = Vec::new();
    let mut seen = Vec::new();
    for slot in pkcs11.get_slots_with_token()? {
        // One missing token must not hide the others.
        let Ok(info) = pkcs11.get_token_info(slot) else {
            seen.push(format!("slot {} (no answer)", slot.id()));
            continue;
        };
        if !info.token_initialized() {
            continue;
        }
        let fits = target.slot.is_none_or(|wanted| wanted == slot.id())
            && target.token_label.as_deref().is_none_or(|wanted| wanted == info.label())
            && target.serial.as_deref().is_none_or(|wanted| wanted == info.serial_number());
        seen.push(format!("\"{}\" (serial {}, slot {})", info.label(), info.serial_number(), slot.id()));
        if fits {
            found.push((slot, info));
        }
    }
    let wanted = [
        target.token_label.as_ref().map(|label| format!("label \"{label}\"")),
        target.serial.as_ref().map(|serial| format!("serial number {serial}")),
        target.slot.map(|slot| format!("slot {slot}")),
    ];
    let wanted = wanted.into_iter().flatten().collect::<Vec<_>>().join(" and ");
    if found.len() > 1 {
        let all: Vec<_> = found
            .iter()
            .map(|(slot, info)| format!("serial {} in slot {}", info.serial_number(), slot.id()))
            .collect();
        return Err(Failure::NeedsOperator(format!(
            "several tokens have {wanted}: {}; select one with \"serial\"",
            all.join(", ")
        )));
    }
    found.pop().ok_or_else(|| {
        let seen = if seen.is_empty() { "no token".to_owned() } else { seen.join(", ") };
        Failure::Unavailable(format!("no token has {wanted}; the module shows {seen}"))
    })
}

/// Passes the parameters of AES-GCM to `call`. The token may replace `iv`.
pub(super) fn gcm(
    iv: &mut [u8],
    aad: &[u8],
    call: impl FnOnce(&Mechanism<'_>) -> Result<Vec<u8>, Error>,
) -> Result<Vec<u8>, Error> {
    let tag_bits = 128_u64.into();
    let params = GcmParams::new(iv, aad, tag_bits)?;
    call(&Mechanism::AesGcm(params))
}

/// Encrypts with AES-GCM. Returns the IV and the ciphertext with its tag.
///
/// Some tokens generate the IV: they overwrite the one of this program, or accept only zeros.
/// `remedy` ends the message if the IV remains unknown.
pub(super) fn gcm_encrypt(
    session: &Session,
    key: ObjectHandle,
    text: &[u8],
    aad: &[u8],
    remedy: &str,
) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    let unknown_iv = |what: &str| Failure::NeedsOperator(format!("the token {what}; {remedy}"));
    let mut iv = [0; IV_LEN];
    fill_random(&mut iv);
    let mut outcome = gcm(&mut iv, aad, |mechanism| session.encrypt(mechanism, key, text));
    if outcome.as_ref().is_err_and(is_about_parameters) {
        iv = [0; IV_LEN];
        outcome = gcm(&mut iv, aad, |mechanism| session.encrypt(mechanism, key, text));
        // Do not use a result with a constant IV.
        if outcome.is_ok() && iv == [0; IV_LEN] {
            return Err(unknown_iv("accepts no IV for AES-GCM and does not return its own"));
        }
    }
    let ciphertext = outcome?;
    if ciphertext.len() != text.len() + TAG_LEN {
        return Err(unknown_iv("adds other data to the output of AES-GCM"));
    }
    Ok((iv.to_vec(), ciphertext))
}

pub(super) fn oaep_params(hash: OaepHash) -> PkcsOaepParams<'static> {
    let (hash, mask) = match hash {
        OaepHash::Sha1 => (MechanismType::SHA1, PkcsMgfType::MGF1_SHA1),
        OaepHash::Sha256 => (MechanismType::SHA256, PkcsMgfType::MGF1_SHA256),
        OaepHash::Sha384 => (MechanismType::SHA384, PkcsMgfType::MGF1_SHA384),
        OaepHash::Sha512 => (MechanismType::SHA512, PkcsMgfType::MGF1_SHA512),
    };
    PkcsOaepParams::new(hash, mask, PkcsOaepSource::empty())
}

/// Attributes of a readable secret that exists only in this session.
fn session_object() -> [Attribute; 6] {
    [
        Attribute::Class(ObjectClass::SECRET_KEY),
        Attribute::KeyType(KeyType::GENERIC_SECRET),
        Attribute::Token(false),
        Attribute::Private(true),
        Attribute::Sensitive(false),
        Attribute::Extractable(true),
    ]
}

/// Wraps the KEK and the hash of its additional data as a temporary session object.
fn wrap_object(session: &Session, key: ObjectHandle, kek: &[u8], bound: &[u8]) -> Result<Vec<u8>, Failure> {
    let mut template = session_object().to_vec();
    template.push(Attribute::Value([kek, bound].concat()));
    let object = session.create_object(&template);
    if let Some(Attribute::Value(value)) = template.last_mut() {
        value.zeroize();
    }
    let object = object?;
    let wrapped = session.wrap_key(&Mechanism::AesKeyWrapPad, key, object);
    let destroyed = session.destroy_object(object);
    let wrapped = wrapped?;
    destroyed?;
    Ok(wrapped)
}

fn unwrap_object(session: &Session, key: ObjectHandle, wrapped: &[u8]) -> Result<SecretBytes, Failure> {
    let object = session.unwrap_key(&Mechanism::AesKeyWrapPad, key, wrapped, &session_object())?;
    let value = session.get_attributes(object, &[AttributeType::Value]);
    let destroyed = session.destroy_object(object);
    let value = value?.into_iter().find_map(|attribute| match attribute {
        Attribute::Value(value) => Some(SecretBytes::from(value)),
        _ => None,
    });
    destroyed?;
    value.ok_or_else(|| Failure::NeedsOperator("the token does not return the unwrapped key".to_owned()))
}

fn whole_kek(text: SecretBytes) -> Result<SecretBytes, Failure> {
    if text.len() == Kek::LEN {
        Ok(text)
    } else {
        Err(Failure::WrongKey("the decrypted KEK has the wrong length".to_owned()))
    }
}

/// Splits a decrypted text into the KEK and the hash of its additional data, and verifies the hash.
fn bound_kek(text: &SecretBytes, bound: &[u8; HASH_LEN]) -> Result<SecretBytes, Failure> {
    match text.split_last_chunk::<HASH_LEN>() {
        Some((kek, hash)) if kek.len() == Kek::LEN && bool::from(hash.ct_eq(bound)) => {
            Ok(SecretBytes::from(kek.to_vec()))
        }
        _ => Err(Failure::WrongKey("the KEK was encrypted for other additional data".to_owned())),
    }
}
