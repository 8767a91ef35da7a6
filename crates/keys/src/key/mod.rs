//! The record of a key: its settings, and how they can change.

mod metadata;
mod rules;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::{Range, RangeInclusive},
};

use bincode::{Decode, Encode};

pub use self::metadata::{MetadataUpdate, State, Usage, check_name};
use crate::{
    Error, KeyType, StoredVersion, error::ensure, key_type::Family, random_id, version::HMAC_KEY_BYTES,
};

const MIN_ROTATE_PERIOD_S: u64 = 3_600;
/// Backups have the period as a signed number of nanoseconds.
const MAX_ROTATE_PERIOD_S: u64 = i64::MAX as u64 / 1_000_000_000;

/// A key without its key material. A method that returns an error leaves the key unchanged.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct Key {
    /// Permanent UUID.
    pub id: [u8; 16],
    /// Name in the paths of the API.
    pub name: String,
    /// Algorithm of all versions.
    pub key_type: KeyType,
    /// Size of a key of type `hmac` in bytes. It is 0 for other types.
    pub key_size: u32,
    /// How the key for a context is derived, if it is.
    pub kdf: Option<Kdf>,
    /// Whether equal plaintexts have equal ciphertexts.
    pub convergent: bool,
    /// Whether clients can read the key material. It cannot be switched off.
    pub exportable: bool,
    /// Whether clients can make a backup of an exportable key. It cannot be switched off.
    pub allow_plaintext_backup: bool,
    /// Whether clients can delete the key.
    pub deletion_allowed: bool,
    /// Whether the latest version was imported.
    pub imported: bool,
    /// Whether an imported key can get generated versions.
    pub allow_rotation: bool,
    /// Number of the newest version. The first one is 1.
    pub latest_version: u32,
    /// Versions below this one are deleted. It is 0 before the first trim.
    pub min_available_version: u32,
    /// Oldest version that decrypts and verifies.
    pub min_decryption_version: u32,
    /// Oldest version that encrypts and signs, or 0 for no limit of its own.
    pub min_encryption_version: u32,
    /// Time between automatic rotations, or 0 for none.
    pub auto_rotate_period_s: u64,
    /// The last backup.
    pub backup_info: Option<Event>,
    /// The restore that created this record.
    pub restore_info: Option<Event>,
    /// Text for people.
    pub description: String,
    /// Labels for people and their tools.
    pub tags: BTreeMap<String, String>,
    /// Further names.
    pub aliases: BTreeSet<String>,
    /// The only use of the key. Without it, the key does all that its type can do.
    pub usage: Option<Usage>,
    /// Whether the key works.
    pub state: State,
    /// Time of creation.
    pub created_ms: u64,
    /// Time of the last change.
    pub updated_ms: u64,
    /// Time at which the latest version was added.
    pub rotated_ms: u64,
    /// Name of the HSM that has the key material.
    pub hsm: Option<String>,
}

/// The settings of a new key. [`Key`] explains the fields.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct KeyOptions {
    pub key_type: KeyType,
    pub key_size: i64,
    pub derived: bool,
    pub convergent: bool,
    pub exportable: bool,
    pub allow_plaintext_backup: bool,
    pub deletion_allowed: bool,
    pub auto_rotate_period_s: u64,
    pub usage: Option<Usage>,
    pub hsm: Option<String>,
    pub imported: bool,
    pub allow_rotation: bool,
    pub description: String,
    pub tags: BTreeMap<String, String>,
    pub aliases: Vec<String>,
}

/// New values for settings of a key. `None` keeps a value. [`Key`] explains the fields.
#[derive(Debug, Clone, Default)]
#[allow(missing_docs)]
pub struct ConfigUpdate {
    pub min_decryption_version: Option<i64>,
    pub min_encryption_version: Option<i64>,
    pub deletion_allowed: Option<bool>,
    pub exportable: Option<bool>,
    pub allow_plaintext_backup: Option<bool>,
    pub auto_rotate_period_s: Option<u64>,
}

/// A key derivation function.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Kdf {
    /// HMAC-SHA256 in counter mode (NIST SP 800-108). Only restored keys have it.
    HmacSha256Counter,
    /// HKDF with SHA-256 (RFC 5869).
    HkdfSha256,
}

impl fmt::Display for Kdf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::HmacSha256Counter => "hmac-sha256-counter",
            Self::HkdfSha256 => "hkdf_sha256",
        })
    }
}

/// A backup or a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Event {
    /// When it happened.
    pub time_ms: u64,
    /// The latest version at that time.
    pub version: u32,
}

impl Key {
    /// Returns a key with a random id. The caller stores version 1 with it.
    pub fn new(name: &str, options: KeyOptions, now_ms: u64) -> Result<Self, Error> {
        check_name(name)?;
        options.check()?;
        let mut key = Self {
            id: random_id(),
            name: name.to_owned(),
            key_type: options.key_type,
            key_size: options.checked_key_size()?,
            kdf: options.derived.then_some(Kdf::HkdfSha256),
            convergent: options.convergent,
            exportable: options.exportable,
            allow_plaintext_backup: options.allow_plaintext_backup,
            deletion_allowed: options.deletion_allowed,
            imported: options.imported,
            allow_rotation: options.allow_rotation,
            latest_version: 1,
            min_available_version: 0,
            min_decryption_version: 1,
            min_encryption_version: 0,
            auto_rotate_period_s: options.auto_rotate_period_s,
            backup_info: None,
            restore_info: None,
            description: String::new(),
            tags: BTreeMap::new(),
            aliases: BTreeSet::new(),
            usage: options.usage,
            state: State::Enabled,
            created_ms: now_ms,
            updated_ms: now_ms,
            rotated_ms: now_ms,
            hsm: options.hsm,
        };
        key.check_hsm_settings()?;
        let KeyOptions { description, tags, aliases, .. } = options;
        let metadata = MetadataUpdate { description: Some(description), tags, aliases, ..Default::default() };
        key.update_metadata(metadata, now_ms)?;
        Ok(key)
    }

    /// Returns a key whose version 1 is `first`, which comes from outside.
    pub fn imported(
        name: &str,
        options: KeyOptions,
        first: &StoredVersion,
        now_ms: u64,
    ) -> Result<Self, Error> {
        let mut key = Self::new(name, KeyOptions { imported: true, ..options }, now_ms)?;
        key.check_version(first)?;
        key.key_size = first.key_size();
        Ok(key)
    }

    /// Whether each operation needs a context.
    pub fn is_derived(&self) -> bool {
        self.kdf.is_some()
    }

    /// Where the latest version comes from: `generated`, `imported` or `hsm`.
    pub fn origin(&self) -> &'static str {
        match (&self.hsm, self.imported) {
            (Some(_), _) => "hsm",
            (None, true) => "imported",
            (None, false) => "generated",
        }
    }

    /// The versions that have a record.
    pub fn stored_versions(&self) -> RangeInclusive<u32> {
        self.min_available_version.max(1)..=self.latest_version
    }

    /// The versions that clients can see and use.
    pub fn usable_versions(&self) -> RangeInclusive<u32> {
        self.min_decryption_version..=self.latest_version
    }

    /// Checks that the key can get a generated version.
    pub fn check_rotation(&self) -> Result<(), Error> {
        self.check_enabled()?;
        ensure!(
            !self.imported || self.allow_rotation,
            "imported key {} does not allow rotation within Vault",
            self.name
        );
        Ok(())
    }

    /// Adds a version and returns its number. The caller stores a generated version under it.
    pub fn rotate(&mut self, now_ms: u64) -> Result<u32, Error> {
        self.check_rotation()?;
        let number = self.add_version(now_ms)?;
        self.imported = false;
        Ok(number)
    }

    /// Time of the next automatic rotation, if there is one.
    pub fn next_rotation_ms(&self) -> Option<u64> {
        (self.auto_rotate_period_s > 0 && self.check_rotation().is_ok())
            .then(|| self.rotated_ms.saturating_add(self.auto_rotate_period_s.saturating_mul(1_000)))
    }

    /// Adds an imported version. Returns the number and the record that the caller stores.
    ///
    /// With `target`, the number and record of a version that has only a public key, `new` is the
    /// private key of that version.
    pub fn import_version(
        &mut self,
        new: StoredVersion,
        target: Option<(u32, &StoredVersion)>,
        now_ms: u64,
    ) -> Result<(u32, StoredVersion), Error> {
        self.check_enabled()?;
        ensure!(self.imported, "the import_version endpoint can only be used with an imported key");
        ensure!(!self.convergent, "import_version cannot be used on keys with convergent encryption enabled");
        self.check_version(&new)?;
        let Some((number, old)) = target else {
            let number = self.add_version(now_ms)?;
            self.key_size = new.key_size();
            return Ok((number, new));
        };
        let completed = old.with_private_key(new)?;
        self.updated_ms = now_ms;
        Ok((number, completed))
    }

    /// Changes settings. Returns warnings for the client.
    pub fn configure(&mut self, update: ConfigUpdate, now_ms: u64) -> Result<Vec<String>, Error> {
        let (mut new, mut warnings) = (self.clone(), Vec::new());
        if let Some(minimum) = update.min_decryption_version {
            new.min_decryption_version = self.checked_minimum("decryption", minimum)?.max(1);
            if minimum == 0 {
                warnings.push(
                    "since Vault 0.3, transit key numbering starts at 1; forcing minimum to 1".to_owned(),
                );
            }
        }
        if let Some(minimum) = update.min_encryption_version {
            new.min_encryption_version = self.checked_minimum("encryption", minimum)?;
        }
        let (encryption, decryption) = (new.min_encryption_version, new.min_decryption_version);
        ensure!(
            encryption == 0 || encryption >= decryption,
            "cannot set min encryption/decryption values; min encryption version of {encryption} must be \
             greater than or equal to min decryption version of {decryption}"
        );
        if let Some(period_s) = update.auto_rotate_period_s {
            check_rotate_period(period_s)?;
            new.auto_rotate_period_s = period_s;
        }
        let available = self.min_available_version;
        ensure!(
            available <= encryption,
            "min encryption version should not be less than min available version"
        );
        ensure!(
            available <= decryption,
            "min decryption version should not be less then min available version"
        );
        new.deletion_allowed = update.deletion_allowed.unwrap_or(self.deletion_allowed);
        new.exportable |= update.exportable == Some(true);
        new.allow_plaintext_backup |= update.allow_plaintext_backup == Some(true);
        new.check_hsm_settings()?;
        if new != *self {
            *self = Self { updated_ms: now_ms, ..new };
        }
        Ok(warnings)
    }

    /// Raises the minimum available version. Returns the versions that the caller deletes.
    pub fn trim(&mut self, min_available_version: i64, now_ms: u64) -> Result<Range<u32>, Error> {
        let refuse = |reason| Err(Error::Invalid(format!("minimum available version {reason}")));
        let minimum = match min_available_version {
            new if new < self.min_available_version.into() => return refuse("cannot be decremented"),
            _ if self.min_encryption_version == 0 => {
                return refuse("cannot be set when minimum encryption version is not set");
            }
            // The spelling is Vault's.
            new if new > self.min_encryption_version.into() => {
                return refuse("cannot be greater than minmum encryption version");
            }
            new if new > self.min_decryption_version.into() => {
                return refuse("cannot be greater than minimum decryption version");
            }
            0 => return refuse("should be positive"),
            new => u32::try_from(new).expect("it is between two version numbers"),
        };
        let deleted = *self.stored_versions().start()..minimum;
        self.min_available_version = minimum;
        self.updated_ms = now_ms;
        Ok(deleted)
    }

    /// Checks that a version from outside fits this key.
    pub(crate) fn check_version(&self, version: &StoredVersion) -> Result<(), Error> {
        let (expected, found) = (self.key_type.algorithm_name(), version.key_type.algorithm_name());
        ensure!(self.key_type == version.key_type, "invalid key type: expected {expected}, got {found}");
        ensure!(
            !(self.is_derived() && version.is_public_only()),
            "unable to import only public key for derived Ed25519 key: imported key should not be an \
             Ed25519 key pair but is instead an HKDF key"
        );
        Ok(())
    }

    fn add_version(&mut self, now_ms: u64) -> Result<u32, Error> {
        let next = self.latest_version.checked_add(1);
        self.latest_version = next.ok_or_else(|| Error::invalid("the key has too many versions"))?;
        (self.rotated_ms, self.updated_ms) = (now_ms, now_ms);
        Ok(self.latest_version)
    }

    fn checked_minimum(&self, purpose: &str, minimum: i64) -> Result<u32, Error> {
        ensure!(minimum >= 0, "min {purpose} version cannot be negative");
        let latest = self.latest_version;
        u32::try_from(minimum).ok().filter(|minimum| *minimum <= latest).ok_or_else(|| {
            Error::Invalid(format!(
                "cannot set min {purpose} version of {minimum}, latest key version is {latest}"
            ))
        })
    }

    fn check_hsm_settings(&self) -> Result<(), Error> {
        let needs_material =
            self.exportable || self.allow_plaintext_backup || self.is_derived() || self.imported;
        ensure!(
            self.hsm.is_none() || !needs_material,
            "a key in an HSM cannot be exportable, backed up, derived or imported"
        );
        ensure!(
            self.hsm.is_none() || self.key_type.supports_hsm(),
            "a key of type {} cannot be in an HSM; use an AES, ECDSA or RSA key",
            self.key_type
        );
        Ok(())
    }
}

impl KeyOptions {
    fn check(&self) -> Result<(), Error> {
        let key_type = self.key_type;
        check_rotate_period(self.auto_rotate_period_s)?;
        ensure!(self.derived || !self.convergent, "convergent encryption requires derivation to be enabled");
        ensure!(
            !self.derived || key_type.supports_derivation(),
            "key derivation and convergent encryption not supported for keys of type {key_type}"
        );
        ensure!(
            !self.convergent || key_type.family() == Family::Aead,
            "convergent encryption not supported for keys of type {key_type}"
        );
        if self.imported {
            ensure!(!self.convergent, "import cannot be used on keys with convergent encryption enabled");
            ensure!(
                self.auto_rotate_period_s == 0 || self.allow_rotation,
                "allow_rotation must be set to true if auto-rotation is enabled"
            );
        }
        if let Some(usage) = self.usage {
            ensure!(usage.fits(key_type), "usage {usage} is not valid for keys of type {key_type}");
        }
        Ok(())
    }

    fn checked_key_size(&self) -> Result<u32, Error> {
        let size = self.key_size;
        if self.key_type != KeyType::Hmac {
            ensure!(size == 0, "key_size is not valid for algorithm {}", self.key_type);
            return Ok(0);
        }
        ensure!(
            size != 0 || self.imported,
            "invalid key size for HMAC key, must be between 32 and 512 bytes"
        );
        let is_valid = |size: &u32| *size == 0 || HMAC_KEY_BYTES.contains(&(*size as usize));
        u32::try_from(size)
            .ok()
            .filter(is_valid)
            .ok_or_else(|| Error::Invalid(format!("invalid key_size {size}")))
    }
}

fn check_rotate_period(period_s: u64) -> Result<(), Error> {
    ensure!(
        period_s == 0 || period_s >= MIN_ROTATE_PERIOD_S,
        "auto rotate period must be 0 to disable or at least an hour"
    );
    ensure!(period_s <= MAX_ROTATE_PERIOD_S, "auto rotate period must be less than 292 years");
    Ok(())
}
