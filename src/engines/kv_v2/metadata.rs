//! Records of KV version 2: the configuration of a mount, and the metadata and versions of its
//! keys.
//!
//! Paths below the mount:
//!
//! - `c`: configuration
//! - `m/<path>`: metadata of a key. Folders of keys are folders of records.
//! - `v/<id>.<n>`: version `n` of the key whose metadata contains `id`
//! - `t/<id>.<from>`: deleted versions that the garbage collection still has to delete
//!
//! A key gets a random id when it is created. So a key that is deleted and created again never
//! shows old versions, and a put writes two records, however long the history is.
//!
//! The secrets that a mount had before its upgrade from KV version 1 are never moved. Each counts as
//! version 1 of its key, created at the time of the upgrade.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bincode::{Decode, Encode};
use serde_json::{Map, Value, json};

use super::authors::Authors;
use crate::{
    framework::MountView,
    logical::{
        ApiError, json,
        record::{kind, record},
        time::{go_duration, rfc3339},
    },
    secret::{SecretBytes, random_array},
};

/// Number of versions that are kept if neither key nor mount has a setting.
const DEFAULT_MAX_VERSIONS: u64 = 10;
/// Number of version records that one request deletes itself. The garbage collection deletes the
/// rest.
const MAX_DELETED_AT_ONCE: u64 = 100;

/// Random id of a key. 12 bytes are enough to never repeat.
type Id = [u8; 12];

/// The settings of a KV version 2 mount.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Config {
    /// Maximum number of versions of a key. 0 is the default of 10.
    pub max_versions: u64,
    pub cas_required: bool,
    /// Seconds after which new versions are deleted. 0 is unset, a negative number is never.
    pub delete_version_after_s: i64,
}
record!(Config, KV2_CONFIG);

/// The metadata of one version of a key: when it was created and deleted.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct VersionMeta {
    pub created_ms: u64,
    /// Time of the soft deletion in milliseconds, which can be in the future. 0 is never.
    pub deletion_ms: u64,
    pub destroyed: bool,
}

/// The metadata of a KV version 2 key: its settings and the list of its versions.
///
/// Times are stored as differences to the time before. This makes the record smaller, which every
/// put writes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct Metadata {
    /// Random id of the key, with which the names of its version records begin.
    pub id: Id,
    pub created_ms: u64,
    pub updated_ms: u64,
    /// Number of the newest version, 0 if there is none.
    pub current_version: u64,
    /// Version number of the first element of `versions`. Unused if that is empty.
    pub first_version: u64,
    /// Maximum number of versions. The larger one of this and the setting of the mount counts.
    pub max_versions: u64,
    pub cas_required: bool,
    /// Seconds after which new versions are deleted. 0 is the mount's setting, negative is never.
    pub delete_version_after_s: i64,
    /// The `custom_metadata` that clients have written.
    pub custom: Option<BTreeMap<String, String>>,
    /// The versions from `first_version` to `current_version`, without gaps.
    pub versions: Vec<VersionMeta>,
    /// The clients that wrote and deleted the versions.
    pub authors: Authors,
}
record!(Metadata, KV2_META, 2);

/// Versions that are deleted for clients, but whose data still has to be deleted.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct Garbage {
    /// Random id of the key, with which the names of its version records begin.
    pub id: Id,
    /// Number of the first of these versions.
    pub from: u64,
    /// Number of the last of these versions.
    pub to: u64,
}
record!(Garbage, KV2_GARBAGE);

impl Config {
    /// Reads the settings of a mount.
    pub fn load(view: &mut MountView) -> Result<Self, ApiError> {
        Ok(view.get(&["c"])?.unwrap_or_default())
    }

    /// Writes the settings of a mount.
    pub fn store(&self, view: &mut MountView) -> Result<(), ApiError> {
        view.put(&["c"], self)
    }
}

impl VersionMeta {
    /// Whether the version is soft-deleted at the time `now_ms`.
    pub fn is_deleted(&self, now_ms: u64) -> bool {
        self.deletion_ms != 0 && self.deletion_ms <= now_ms
    }

    fn deletion_time(&self) -> String {
        if self.deletion_ms == 0 { String::new() } else { rfc3339(self.deletion_ms) }
    }
}

impl Metadata {
    /// Creates the metadata of a new key without versions.
    pub fn new(now_ms: u64) -> Self {
        Self {
            id: random_array(),
            created_ms: now_ms,
            updated_ms: now_ms,
            current_version: 0,
            first_version: 0,
            max_versions: 0,
            cas_required: false,
            delete_version_after_s: 0,
            custom: None,
            versions: Vec::new(),
            authors: Authors::default(),
        }
    }

    /// Reads the metadata of a key.
    pub fn load(key: &[&str], view: &mut MountView) -> Result<Option<Self>, ApiError> {
        if let Some(stored) = view.get::<Self>(&meta_path(key))? {
            return Ok(Some(stored.with_absolute_times()));
        }
        let Some((mut v1, upgraded_ms)) = view.before_kv_upgrade() else { return Ok(None) };
        Ok(v1.get_bytes(key, kind::KV1)?.map(|_| Self::of_v1_secret(upgraded_ms)))
    }

    /// Metadata of a KV version 1 secret, as if it had been written once, at the time of the
    /// upgrade.
    fn of_v1_secret(upgraded_ms: u64) -> Self {
        let mut meta = Self::new(upgraded_ms);
        meta.add_version(&Config::default(), upgraded_ms);
        meta
    }

    /// Reads the data of the version `number` of a key.
    pub fn read(
        &self,
        key: &[&str],
        number: u64,
        view: &mut MountView,
    ) -> Result<Option<SecretBytes>, ApiError> {
        let bytes = view.get_bytes(&["v", &version_name(self.id, number)], kind::KV2_VERSION)?;
        match (bytes, view.before_kv_upgrade()) {
            (None, Some((mut v1, _))) if number == 1 => v1.get_bytes(key, kind::KV1),
            (bytes, _) => Ok(bytes),
        }
    }

    /// Writes `text`, a JSON object, as the data of the version `number` of a key.
    pub fn write(&self, number: u64, text: SecretBytes, view: &mut MountView) -> Result<(), ApiError> {
        view.put_bytes(&["v", &version_name(self.id, number)], kind::KV2_VERSION, text)
    }

    /// Deletes the data of the version `number` of a key, but not its metadata.
    pub fn delete_data(&self, key: &[&str], number: u64, view: &mut MountView) -> Result<(), ApiError> {
        self.delete_v1_secret(key, number, view)?;
        delete_version(self.id, number, view)
    }

    /// Deletes the KV version 1 secret of the key if `from` is version 1.
    fn delete_v1_secret(&self, key: &[&str], from: u64, view: &mut MountView) -> Result<(), ApiError> {
        match view.before_kv_upgrade() {
            Some((mut v1, _)) if from == 1 => v1.delete(key),
            _ => Ok(()),
        }
    }

    /// Deletes the metadata of a key and the data of all its versions.
    pub fn delete(&self, key: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        view.delete(&meta_path(key))?;
        if self.versions.is_empty() {
            return Ok(());
        }
        self.delete_v1_secret(key, self.first_version, view)?;
        discard(self.id, self.first_version, self.current_version, view)
    }

    /// Writes the metadata of a key.
    pub fn store(&self, key: &[&str], view: &mut MountView) -> Result<(), ApiError> {
        view.put(&meta_path(key), &self.with_relative_times())
    }

    /// The stored form. A time can be earlier than the one before, so differences wrap around.
    fn with_relative_times(&self) -> Self {
        let mut stored = self.clone();
        let mut before = self.created_ms;
        for version in &mut stored.versions {
            let created_ms = version.created_ms;
            version.created_ms = created_ms.wrapping_sub(before);
            before = created_ms;
        }
        stored.updated_ms = self.updated_ms.wrapping_sub(before);
        stored
    }

    /// The inverse of [`Metadata::with_relative_times`].
    fn with_absolute_times(mut self) -> Self {
        let mut before = self.created_ms;
        for version in &mut self.versions {
            version.created_ms = version.created_ms.wrapping_add(before);
            before = version.created_ms;
        }
        self.updated_ms = self.updated_ms.wrapping_add(before);
        self
    }

    /// Returns the metadata of the version `number`, if it exists.
    pub fn version(&self, number: u64) -> Option<&VersionMeta> {
        let at = number.checked_sub(self.first_version)?;
        self.versions.get(usize::try_from(at).ok()?)
    }

    /// Returns the metadata of the version `number`, to change it, if it exists.
    pub fn version_mut(&mut self, number: u64) -> Option<&mut VersionMeta> {
        let at = number.checked_sub(self.first_version)?;
        self.versions.get_mut(usize::try_from(at).ok()?)
    }

    /// Returns when a version that is written or undeleted now will be deleted. 0 means never.
    pub fn deletion_ms(&self, config: &Config, now_ms: u64) -> u64 {
        let after_s = match (self.delete_version_after_s, config.delete_version_after_s) {
            (own, mount) if own < 0 || mount < 0 => 0,
            (0, seconds) | (seconds, 0) => seconds,
            (own, mount) => own.min(mount),
        };
        match u64::try_from(after_s) {
            Ok(seconds) if seconds > 0 => now_ms.saturating_add(seconds.saturating_mul(1_000)),
            _ => 0,
        }
    }

    /// Adds a new current version to the metadata, without its data. Returns its number.
    pub fn add_version(&mut self, config: &Config, now_ms: u64) -> u64 {
        let deletion_ms = self.deletion_ms(config, now_ms);
        self.current_version += 1;
        if self.versions.is_empty() {
            self.first_version = self.current_version;
        }
        self.versions.push(VersionMeta { created_ms: now_ms, deletion_ms, destroyed: false });
        self.updated_ms = now_ms;
        self.current_version
    }

    /// Deletes the oldest versions of a key if it has more than `max_versions`.
    pub fn delete_excess_versions(
        &mut self,
        key: &[&str],
        config: &Config,
        view: &mut MountView,
    ) -> Result<(), ApiError> {
        // As in Vault, the larger setting counts.
        let keep = match self.max_versions.max(config.max_versions) {
            0 => DEFAULT_MAX_VERSIONS,
            max => max,
        };
        let excess = self.versions.len().saturating_sub(usize::try_from(keep).unwrap_or(usize::MAX));
        if excess == 0 {
            return Ok(());
        }
        let from = self.first_version;
        let to = from + excess as u64 - 1;
        self.versions.drain(..excess);
        self.first_version = to + 1;
        self.authors.forget_before(self.first_version);
        self.delete_v1_secret(key, from, view)?;
        discard(self.id, from, to, view)
    }

    /// Number of the oldest version as clients see it: 0 until one was deleted by [`Metadata::delete_excess_versions`].
    fn oldest_version(&self) -> u64 {
        if self.first_version > 1 { self.first_version } else { 0 }
    }

    fn custom_json(&self) -> Value {
        match &self.custom {
            Some(custom) if !custom.is_empty() => {
                custom.iter().map(|(k, v)| (k.clone(), Value::from(v.as_str()))).collect()
            }
            _ => Value::Null,
        }
    }

    /// Returns the metadata of one version, as `data/<key>` shows it.
    pub fn version_json(&self, number: u64, version: &VersionMeta) -> Map<String, Value> {
        json::object([
            ("created_time", rfc3339(version.created_ms).into()),
            ("custom_metadata", self.custom_json()),
            ("deletion_time", version.deletion_time().into()),
            ("destroyed", version.destroyed.into()),
            ("version", number.into()),
        ])
    }

    /// Returns the metadata of a key, as `metadata/<key>` shows it.
    pub fn to_json(&self) -> Map<String, Value> {
        let versions: Map<String, Value> = (self.first_version..)
            .zip(&self.versions)
            .map(|(number, version)| {
                let json = json!({
                    "created_by": self.authors.created_by(number),
                    "created_time": rfc3339(version.created_ms),
                    "deleted_by": self.authors.deleted_by(number),
                    "deletion_time": version.deletion_time(),
                    "destroyed": version.destroyed,
                });
                (number.to_string(), json)
            })
            .collect();
        json::object([
            ("cas_required", self.cas_required.into()),
            ("created_time", rfc3339(self.created_ms).into()),
            ("current_version", self.current_version.into()),
            ("custom_metadata", self.custom_json()),
            ("delete_version_after", go_duration(self.delete_version_after_s).into()),
            ("last_updated_by", self.authors.last_updated_by()),
            ("max_versions", self.max_versions.into()),
            ("oldest_version", self.oldest_version().into()),
            ("updated_time", rfc3339(self.updated_ms).into()),
            ("versions", versions.into()),
        ])
    }
}

/// Deletes the data of versions. If there are too many for one log entry, the garbage collection
/// deletes the rest.
fn discard(id: Id, from: u64, to: u64, view: &mut MountView) -> Result<(), ApiError> {
    let direct_to = to.min(from.saturating_add(MAX_DELETED_AT_ONCE - 1));
    for number in from..=direct_to {
        delete_version(id, number, view)?;
    }
    if direct_to < to {
        let rest = Garbage { id, from: direct_to + 1, to };
        let name = format!("{}.{}", hex::encode(id), rest.from);
        view.put(&["t", &name], &rest)?;
    }
    Ok(())
}

/// Deletes data of versions that clients no longer see. Returns true if there may be more.
///
/// These are the versions that [`discard`] has left.
pub(super) fn collect_garbage(view: &mut MountView) -> Result<bool, ApiError> {
    let Some(note) = view.list(&["t"])?.into_iter().next() else {
        return Ok(false);
    };
    if let Some(garbage) = view.get::<Garbage>(&["t", &note.name])? {
        view.delete(&["t", &note.name])?;
        discard(garbage.id, garbage.from, garbage.to, view)?;
    }
    Ok(true)
}

fn delete_version(id: Id, number: u64, view: &mut MountView) -> Result<(), ApiError> {
    view.delete(&["v", &version_name(id, number)])
}

/// Name of the record of a version. All versions of all keys are in one folder, because a put also
/// changes the row of the folder.
fn version_name(id: Id, number: u64) -> String {
    format!("{}.{number}", URL_SAFE_NO_PAD.encode(id))
}

fn meta_path<'a>(key: &[&'a str]) -> Vec<&'a str> {
    let mut path = Vec::with_capacity(key.len() + 1);
    path.push("m");
    path.extend_from_slice(key);
    path
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logical::record::Record;

    #[test]
    fn times_survive_storage_as_differences() {
        let mut meta = Metadata::new(1_700_000_000_000);
        let before = meta.with_relative_times().to_bytes(4).unwrap().len();
        for now_ms in [1_700_000_000_000, 1_700_000_060_000, 1_600_000_000_000, u64::MAX] {
            meta.add_version(&Config::default(), now_ms);
        }
        assert_eq!(meta.with_relative_times().with_absolute_times(), meta);
        let mut fresh = Metadata::new(1_700_000_000_000);
        fresh.add_version(&Config::default(), fresh.created_ms);
        assert_eq!(fresh.with_relative_times().to_bytes(4).unwrap().len(), before + 3);
    }
}
