//! One version of a key: its record, and its parsed form.

use std::{ops::RangeInclusive, sync::Arc};

use bincode::{
    Decode, Encode,
    de::Decoder,
    enc::Encoder,
    error::{DecodeError, EncodeError},
};

use crate::{
    Error, Hsm, KesCipher, KeyType, Secret,
    encoding::{decode_pem, random_secret},
    error::ensure,
    private_key::PrivateKey,
    public_key::PublicKey,
    random_id,
    symmetric::hkdf_sha256,
};

/// Sizes of a key of type `hmac`.
pub(crate) const HMAC_KEY_BYTES: RangeInclusive<usize> = 32..=512;

/// The `info` of HKDF for [`StoredVersion::vault_key`].
const VAULT_KEY_LABEL: &[u8] = b"keystead vault key 1";

/// The record of one version of a key.
#[derive(Clone, Encode, Decode)]
pub struct StoredVersion {
    /// Random id. A number can occur twice, after the restore of a snapshot; an id cannot.
    pub id: [u8; 16],
    /// Type of the key.
    pub key_type: KeyType,
    /// Time of creation.
    pub created_ms: u64,
    /// Certificates in DER. The first one has the public key of this version.
    pub certificate_chain: Vec<Vec<u8>>,
    pub(crate) material: Material,
    /// The bytes of [`PublicKey`].
    pub(crate) public_key: Option<Vec<u8>>,
    /// Separate key for HMACs. A key of type `hmac` uses its material.
    pub(crate) hmac_key: Option<KeyBytes>,
    pub(crate) convergence: Convergence,
    /// Whether the version also decrypts the ciphertexts of KES.
    pub(crate) from_kes: bool,
}

/// The secret part of a version.
#[derive(Clone, Encode, Decode)]
pub(crate) enum Material {
    /// A symmetric key, or a private key in PKCS #8.
    Local(KeyBytes),
    /// The private key was not imported.
    Missing,
    /// The key is an object in the HSM with this name.
    Hsm { name: String, object_id: Vec<u8> },
}

/// Where the nonce comes from if the key is convergent.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Convergence {
    /// Vault's version 1: the client sends it, and it is no part of the ciphertext.
    ClientNonce,
    /// Vault's version 2: HMAC of the plaintext, with the context as key.
    ContextKey,
    /// Vault's version 3: HMAC of the plaintext, with a derived key.
    Plaintext,
    /// As version 3, but the HMAC also covers associated data, if there is any.
    PlaintextAndAssociatedData,
}

/// Key material in a record.
#[derive(Clone)]
pub(crate) struct KeyBytes(pub(crate) Secret);

impl KeyBytes {
    pub(crate) fn copy_of(bytes: &[u8]) -> Self {
        Self(Secret::new(bytes.to_vec()))
    }
}

impl Encode for KeyBytes {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.as_slice().encode(encoder)
    }
}

impl<Context> Decode<Context> for KeyBytes {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Vec::decode(decoder).map(|bytes| Self(Secret::new(bytes)))
    }
}
bincode::impl_borrow_decode!(KeyBytes);

impl StoredVersion {
    /// Generates a version. `key_size` is that of [`Key`](crate::Key). RSA can take seconds.
    pub fn generate(key_type: KeyType, key_size: u32, now_ms: u64) -> Result<Self, Error> {
        if key_type.is_asymmetric() {
            return Self::from_private_key(key_type, &PrivateKey::generate(key_type)?, now_ms);
        }
        let size = if key_type == KeyType::Hmac { key_size as usize } else { key_type.size_bytes() };
        check_size(key_type, size)?;
        Self::import(key_type, &random_secret(size), now_ms)
    }

    /// Returns a version with the bytes of a symmetric key, or with a private key in PKCS #8 DER.
    pub fn import(key_type: KeyType, material: &[u8], now_ms: u64) -> Result<Self, Error> {
        if key_type.is_asymmetric() {
            return Self::from_private_key(key_type, &PrivateKey::parse(key_type, material)?, now_ms);
        }
        check_size(key_type, material.len())?;
        Ok(Self::new(key_type, Material::Local(KeyBytes::copy_of(material)), None, now_ms))
    }

    /// Returns a version that only verifies or encrypts. `pem` is a block `PUBLIC KEY`.
    pub fn import_public_key(key_type: KeyType, pem: &str, now_ms: u64) -> Result<Self, Error> {
        ensure!(key_type.is_asymmetric(), "provided type does not support public_key import");
        let blocks = decode_pem(pem).unwrap_or_default();
        let (_, der) =
            blocks.first().ok_or_else(|| Error::invalid("error parsing public key: not in PEM format"))?;
        Ok(Self::from_public_key(PublicKey::from_der(key_type, der)?, now_ms))
    }

    /// Returns a version with a key of MinIO KES. As version 1, it decrypts the ciphertexts of KES.
    ///
    /// Old keys of KES have no HMAC key.
    pub fn from_kes(
        cipher: KesCipher,
        key: &[u8],
        hmac_key: Option<&[u8]>,
        now_ms: u64,
    ) -> Result<Self, Error> {
        hmac_key.map(|hmac_key| check_size(KeyType::Hmac, hmac_key.len())).transpose()?;
        let version = Self::import(cipher.key_type(), key, now_ms)?;
        Ok(Self { hmac_key: hmac_key.map(KeyBytes::copy_of), from_kes: true, ..version })
    }

    /// Whether two versions have the same key and the same HMAC key. It takes constant time.
    pub fn has_same_material(&self, other: &Self) -> bool {
        let equal = |a: &KeyBytes, b: &KeyBytes| {
            aws_lc_rs::constant_time::verify_slices_are_equal(&a.0, &b.0).is_ok()
        };
        let same_key = match (&self.material, &other.material) {
            (Material::Hsm { .. }, _) | (_, Material::Hsm { .. }) => false,
            // A private key has several encodings.
            _ if self.public_key.is_some() => self.public_key == other.public_key,
            (Material::Local(a), Material::Local(b)) => equal(a, b),
            _ => false,
        };
        let same_hmac_key = match (&self.hmac_key, &other.hmac_key) {
            (Some(a), Some(b)) => equal(a, b),
            (a, b) => a.is_none() && b.is_none(),
        };
        self.key_type == other.key_type && self.from_kes == other.from_kes && same_key && same_hmac_key
    }

    /// Whether only the public key was imported.
    pub fn is_public_only(&self) -> bool {
        matches!(self.material, Material::Missing)
    }

    /// Whether the key material comes from MinIO KES.
    pub fn is_from_kes(&self) -> bool {
        self.from_kes
    }

    /// Whether this version has only a public key, and `new` has its private key.
    pub fn is_completed_by(&self, new: &Self) -> bool {
        self.is_public_only() && !new.is_public_only() && self.public_key == new.public_key
    }

    /// Size of a key of type `hmac` in bytes. It is 0 for other types.
    pub fn key_size(&self) -> u32 {
        match &self.material {
            Material::Local(key) if self.key_type == KeyType::Hmac => key.0.len() as u32,
            _ => 0,
        }
    }

    /// Estimate of the size of the record.
    pub fn size_bytes(&self) -> usize {
        let material = self.expose().map_or(0, <[u8]>::len) + self.public_key.as_ref().map_or(0, Vec::len);
        96 + material + self.certificate_chain.iter().map(Vec::len).sum::<usize>()
    }

    pub(crate) fn from_private_key(key_type: KeyType, key: &PrivateKey, now_ms: u64) -> Result<Self, Error> {
        let material = Material::Local(KeyBytes(key.to_pkcs8()?));
        Ok(Self::new(key_type, material, Some(key.public_key().to_vec()), now_ms))
    }

    pub(crate) fn from_public_key(key: PublicKey<'_>, now_ms: u64) -> Self {
        Self::new(key.key_type, Material::Missing, Some(key.bytes.to_vec()), now_ms)
    }

    /// Returns this version with the private key of `new`.
    pub(crate) fn with_private_key(&self, new: Self) -> Result<Self, Error> {
        ensure!(self.key_type.is_asymmetric(), "provided type does not support importing key versions");
        ensure!(self.is_public_only(), "private key imported, key version cannot be updated");
        ensure!(
            !new.is_public_only(),
            "cannot add a public key to a key version that already has a public key set"
        );
        ensure!(self.public_key == new.public_key, "cannot import key, key pair does not match");
        Ok(Self { material: new.material, ..self.clone() })
    }

    /// Returns the symmetric key, or the private key in PKCS #8.
    pub(crate) fn expose(&self) -> Result<&[u8], Error> {
        match &self.material {
            Material::Local(key) => Ok(&key.0),
            _ => Err(self.missing_material()),
        }
    }

    /// Returns the material that Vault's formats use: ciphertexts, exports and backups.
    ///
    /// For a key from KES, it is a derived key. KES uses its key in HChaCha20, where one block of
    /// ChaCha20's key stream would reveal a message key, and let a client forge ciphertexts.
    pub(crate) fn vault_key(&self) -> Result<Secret, Error> {
        let material = self.expose()?;
        match self.from_kes {
            true => hkdf_sha256(material, &[], VAULT_KEY_LABEL, material.len()),
            false => Ok(Secret::new(material.to_vec())),
        }
    }

    pub(crate) fn hmac_key(&self) -> Result<&[u8], Error> {
        match &self.hmac_key {
            _ if self.key_type == KeyType::Hmac => self.expose(),
            Some(key) => Ok(&key.0),
            None if self.hsm_object().is_some() => Err(Error::WrongUsage(
                "a key in an HSM has no HMAC key; create a key of type hmac".to_owned(),
            )),
            None => Err(Error::WrongUsage("no HMAC key exists for that key version".to_owned())),
        }
    }

    pub(crate) fn public_key(&self) -> Result<PublicKey<'_>, Error> {
        let key_type = self.key_type;
        let key = self.public_key.as_deref().map(|bytes| PublicKey { key_type, bytes });
        key.ok_or_else(|| Error::WrongUsage(format!("keys of type {key_type} have no public key")))
    }

    pub(crate) fn missing_material(&self) -> Error {
        match self.material {
            Material::Hsm { .. } => Error::Unavailable("the key material is in an HSM".to_owned()),
            _ => Error::invalid("the key version does not contain a private part"),
        }
    }

    pub(crate) fn new(
        key_type: KeyType,
        material: Material,
        public_key: Option<Vec<u8>>,
        now_ms: u64,
    ) -> Self {
        Self {
            id: random_id(),
            key_type,
            created_ms: now_ms,
            certificate_chain: Vec::new(),
            material,
            public_key,
            hmac_key: (key_type != KeyType::Hmac).then(|| KeyBytes(random_secret(32))),
            convergence: Convergence::PlaintextAndAssociatedData,
            from_kes: false,
        }
    }
}

fn check_size(key_type: KeyType, size: usize) -> Result<(), Error> {
    let fits = if key_type == KeyType::Hmac {
        HMAC_KEY_BYTES.contains(&size)
    } else {
        size == key_type.size_bytes()
    };
    ensure!(fits, "invalid key size {size} bytes for key type {key_type}");
    Ok(())
}

/// A version that is ready for operations. Parsing a private key is slow, so cache it.
pub struct Version {
    stored: StoredVersion,
    private_key: Option<PrivateKey>,
    pub(crate) hsm: Option<Arc<dyn Hsm>>,
}

impl Version {
    /// Parses a record. It fails only if the record is damaged.
    pub fn parse(stored: StoredVersion) -> Result<Self, Error> {
        let private_key = match &stored.material {
            Material::Local(key) if stored.key_type.is_asymmetric() => Some(
                PrivateKey::parse(stored.key_type, &key.0)
                    .map_err(Error::failed_to("parse the stored key"))?,
            ),
            _ => None,
        };
        Ok(Self { stored, private_key, hsm: None })
    }

    /// The record.
    pub fn stored(&self) -> &StoredVersion {
        &self.stored
    }

    /// Estimate of the memory that the version uses.
    pub fn size_bytes(&self) -> usize {
        let stored = &self.stored;
        let material =
            stored.expose().map_or(0, <[u8]>::len) + stored.public_key.as_ref().map_or(0, Vec::len);
        // The libraries keep expanded forms of a private key.
        let parsed = if self.private_key.is_some() { 1_024 + 5 * material } else { 0 };
        size_of::<Self>()
            + 32
            + material
            + parsed
            + stored.certificate_chain.iter().map(Vec::len).sum::<usize>()
    }

    pub(crate) fn private_key(&self) -> Result<&PrivateKey, Error> {
        self.private_key.as_ref().ok_or_else(|| self.stored.missing_material())
    }
}
