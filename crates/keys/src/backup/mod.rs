//! Backups of one key with all its versions, in the format of Vault and OpenBao.
//!
//! A backup is base64 of JSON. It is neither encrypted nor authenticated. Vault can restore the
//! backups of Keystead if it has their key type.

mod entry;
mod json;

use self::json::{Archive, Backup, Entry, KeyExtras, Policy, Time};
use crate::{
    Error, Event, Kdf, Key, KeyOptions, KeyType, SecretText, State, StoredVersion, error::ensure, format_id,
    parse_id,
};

const NANOSECONDS: u64 = 1_000_000_000;

/// The content of a backup.
pub struct Restored {
    /// The key. If another key has its id or aliases, the caller replaces them.
    pub key: Key,
    /// The records of [`Key::stored_versions`], in their order.
    pub versions: Vec<StoredVersion>,
}

/// Returns a backup if the key allows it, and notes it in `key`, which the caller stores.
///
/// `versions` are the records of [`Key::stored_versions`], in their order.
pub fn backup(key: &mut Key, versions: &[StoredVersion], now_ms: u64) -> Result<SecretText, Error> {
    ensure!(key.exportable, "exporting is disallowed on the policy");
    ensure!(key.allow_plaintext_backup, "plaintext backup is disallowed on the policy");
    key.check_enabled()?;
    let noted =
        Key { backup_info: Some(Event { time_ms: now_ms, version: key.latest_version }), ..key.clone() };
    let backup = encode_backup(&noted, versions)?;
    *key = noted;
    Ok(backup)
}

/// Returns a backup without checking whether the key allows it.
///
/// It is for tools that have the key material and send it to a server. A server calls [`backup`].
pub fn encode_backup(key: &Key, versions: &[StoredVersion]) -> Result<SecretText, Error> {
    if versions.len() != key.stored_versions().count() {
        return Err(Error::Internal(format!("a version of key {} is missing", key.name)));
    }
    let mut archive =
        versions.iter().map(|version| entry::encode(key, version)).collect::<Result<Vec<_>, _>>()?;
    let usable =
        key.stored_versions().zip(&archive).filter(|(number, _)| key.usable_versions().contains(number));
    let keys = usable.map(|(number, entry)| (number, entry.clone())).collect();
    if key.min_available_version == 0 {
        archive.insert(0, Entry::default());
    }
    let event = |event: Event| json::Event { time: Time(event.time_ms), version: event.version };
    let policy = Policy {
        name: key.name.clone(),
        keys: Some(keys),
        derived: key.is_derived(),
        kdf: u32::from(key.kdf == Some(Kdf::HkdfSha256)),
        convergent_encryption: key.convergent,
        exportable: key.exportable,
        min_decryption_version: key.min_decryption_version,
        min_encryption_version: key.min_encryption_version,
        latest_version: key.latest_version,
        archive_version: key.latest_version,
        archive_min_version: key.min_available_version,
        min_available_version: key.min_available_version,
        deletion_allowed: key.deletion_allowed,
        convergent_version: if key.convergent { -1 } else { 0 },
        key_type: type_number(key.key_type),
        key_size: key.key_size,
        backup_info: key.backup_info.map(event),
        restore_info: key.restore_info.map(event),
        allow_plaintext_backup: key.allow_plaintext_backup,
        version_template: String::new(),
        auto_rotate_period: key.auto_rotate_period_s.saturating_mul(NANOSECONDS),
        imported: key.imported,
        allow_rotation: key.allow_rotation,
        soft_deleted: None,
    };
    let extras = KeyExtras {
        id: format_id(&key.id),
        description: key.description.clone(),
        tags: key.tags.clone(),
        aliases: key.aliases.iter().cloned().collect(),
        usage: key.usage.map(|usage| usage.to_string()),
        disabled: key.state != State::Enabled,
        creation_time: Time(key.created_ms),
    };
    Backup {
        policy: Some(policy),
        archived_keys: Some(Archive { keys: Some(archive) }),
        keystead: Some(extras),
    }
    .encode()
}

/// Parses and checks a backup of Keystead, Vault or OpenBao. `name` replaces the name in it.
///
/// It parses each private key, which takes a millisecond or more for RSA.
pub fn restore(backup: &str, name: Option<&str>, now_ms: u64) -> Result<Restored, Error> {
    let Backup { policy, archived_keys, keystead } = Backup::decode(backup)?;
    let policy = policy.ok_or_else(|| Error::invalid("backup data does not contain a valid policy"))?;
    let archive = archived_keys.and_then(|archive| archive.keys).unwrap_or_default();
    let mut key = restore_key(&policy, keystead.as_ref(), name.unwrap_or(&policy.name), now_ms)?;
    let restore_version = |number: u32| {
        // Vault does not update the archive when a version gets a certificate or its private key.
        let entry = policy.keys.as_ref().and_then(|keys| keys.get(&number));
        let entry = entry.or_else(|| archive.get((number - policy.min_available_version) as usize));
        let version =
            entry::decode(&policy, key.key_type, entry.ok_or_else(|| Error::invalid("it is missing"))?)?;
        key.check_version(&version).map(|()| version)
    };
    let versions = key.stored_versions().map(|number| {
        restore_version(number)
            .map_err(|error| Error::Invalid(format!("invalid backup: version {number}: {error}")))
    });
    let versions = versions.collect::<Result<Vec<_>, _>>()?;
    if let (Some(first), Some(latest)) = (versions.first(), versions.last()) {
        key.created_ms = keystead.map_or(first.created_ms, |extras| extras.creation_time.0);
        (key.rotated_ms, key.key_size) = (latest.created_ms, latest.key_size());
    }
    Ok(Restored { key, versions })
}

fn restore_key(policy: &Policy, extras: Option<&KeyExtras>, name: &str, now_ms: u64) -> Result<Key, Error> {
    let key_type = parse_type(policy)?;
    let (available, latest) = (policy.min_available_version, policy.latest_version);
    let (decryption, encryption) = (policy.min_decryption_version.max(1), policy.min_encryption_version);
    ensure!(
        (available..=latest).contains(&decryption)
            && (encryption == 0 || (decryption..=latest).contains(&encryption)),
        "invalid backup: its minimum versions do not fit its latest version"
    );
    ensure!(
        matches!(policy.version_template.as_str(), "" | "vault:v{{version}}:"),
        "invalid backup: a version template is not supported"
    );
    let kdf = match policy.kdf {
        _ if !policy.derived => None,
        // Ed25519 has always needed HKDF, but an import did not always record that.
        0 if key_type != KeyType::Ed25519 => Some(Kdf::HmacSha256Counter),
        0 | 1 => Some(Kdf::HkdfSha256),
        _ => return Err(Error::invalid("invalid backup: unsupported key derivation mode")),
    };
    let no_extras = KeyExtras::default();
    let KeyExtras { description, tags, aliases, usage, disabled, .. } = extras.unwrap_or(&no_extras);
    let options = KeyOptions {
        key_type,
        // The caller sets the size of the latest version.
        key_size: if key_type == KeyType::Hmac { 32 } else { 0 },
        derived: policy.derived,
        convergent: policy.convergent_encryption,
        exportable: policy.exportable,
        allow_plaintext_backup: policy.allow_plaintext_backup,
        deletion_allowed: policy.deletion_allowed,
        auto_rotate_period_s: policy.auto_rotate_period / NANOSECONDS,
        allow_rotation: policy.allow_rotation,
        usage: usage.as_deref().map(str::parse).transpose()?,
        description: description.clone(),
        tags: tags.clone(),
        aliases: aliases.iter().filter(|alias| *alias != name).cloned().collect(),
        ..Default::default()
    };
    let key = Key::new(name, options, now_ms)?;
    let id = extras.map_or(Some(key.id), |extras| parse_id(&extras.id));
    Ok(Key {
        id: id.ok_or_else(|| Error::invalid("invalid backup: the id of the key is no UUID"))?,
        kdf,
        imported: policy.imported,
        latest_version: latest,
        min_available_version: available,
        min_decryption_version: decryption,
        min_encryption_version: encryption,
        backup_info: policy
            .backup_info
            .as_ref()
            .map(|event| Event { time_ms: event.time.0, version: event.version }),
        restore_info: Some(Event { time_ms: now_ms, version: latest }),
        state: if *disabled || policy.soft_deleted == Some(true) { State::Disabled } else { State::Enabled },
        ..key
    })
}

fn parse_type(policy: &Policy) -> Result<KeyType, Error> {
    let found = match (policy.key_type, policy.soft_deleted.is_some()) {
        // OpenBao counts in another way from 10 on.
        (10, true) => Some(KeyType::Hmac),
        (11, true) => Some(KeyType::XChaCha20Poly1305),
        (number, _) => KeyType::ALL.into_iter().find(|key_type| type_number(*key_type) == number),
    };
    found.ok_or_else(|| {
        Error::Invalid(format!("the backup has the key type {}, which is not supported", policy.key_type))
    })
}

/// The number of a type in Vault. Types that only Keystead has start at 1000.
fn type_number(key_type: KeyType) -> u32 {
    match key_type {
        KeyType::Aes256Gcm96 => 0,
        KeyType::EcdsaP256 => 1,
        KeyType::Ed25519 => 2,
        KeyType::Rsa2048 => 3,
        KeyType::Rsa4096 => 4,
        KeyType::ChaCha20Poly1305 => 5,
        KeyType::EcdsaP384 => 6,
        KeyType::EcdsaP521 => 7,
        KeyType::Aes128Gcm96 => 8,
        KeyType::Rsa3072 => 9,
        KeyType::Hmac => 11,
        KeyType::XChaCha20Poly1305 => 1_000,
        KeyType::EcdsaSecp256k1 => 1_001,
        KeyType::MlDsa44 => 1_002,
        KeyType::MlDsa65 => 1_003,
        KeyType::MlDsa87 => 1_004,
    }
}
