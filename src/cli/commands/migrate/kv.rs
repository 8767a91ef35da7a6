//! Copies the secrets of KV version 1 and 2.

use std::collections::BTreeMap;
use std::time::SystemTime;

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{Change, CopyResult, MISSING, Migration, api::Api, only_in_target};
use crate::{cli::RequestError, logical::Timestamp};

/// Number of versions that are kept if neither key nor mount has a setting.
const DEFAULT_MAX_VERSIONS: u64 = 10;

/// Settings of a KV version 2 mount or key.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Config {
    max_versions: u64,
    delete_version_after: String,
}

/// The metadata of a KV version 2 secret.
struct Metadata {
    current_version: u64,
    updated: i64,
    versions: BTreeMap<u64, Version>,
    settings: Map<String, Value>,
    /// All other fields.
    rest: Value,
}

/// The metadata of one version of a secret.
#[derive(Deserialize)]
struct Version {
    #[serde(default)]
    created_by: Value,
    /// Time of the deletion, which can be in the future. Empty if the version is never deleted.
    deletion_time: String,
    destroyed: bool,
}

impl Version {
    /// Returns the number of seconds until the version is deleted. Negative after the deletion.
    fn deleted_in(&self) -> Option<i64> {
        let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |age| age.as_secs());
        let deletion = Timestamp::parse(&self.deletion_time)?;
        Some(deletion.unix() - i64::try_from(now).unwrap_or(i64::MAX))
    }

    /// Whether a migration has written this version of the target, and not a client.
    fn is_imported(&self) -> bool {
        self.created_by["operation"] == "import"
    }

    fn is_readable(&self) -> bool {
        !self.destroyed && self.deleted_in().is_none_or(|seconds| seconds > 0)
    }
}

fn unix(time: &str) -> i64 {
    Timestamp::parse(time).map_or(0, |time| time.unix())
}

fn parse<T: for<'a> Deserialize<'a>>(value: Value) -> Result<T, RequestError> {
    serde_json::from_value(value)
        .map_err(|_| RequestError::Unreadable("the metadata are not those of a secret".to_owned()))
}

impl Metadata {
    async fn read(api: &Api, path: &str) -> Result<Option<Metadata>, RequestError> {
        let Some(mut fields) = api.read(path).await? else { return Ok(None) };
        let mut take = |name: &str| fields.remove(name).unwrap_or_default();
        let updated = take("updated_time");
        let (current_version, versions) = (parse(take("current_version"))?, parse(take("versions"))?);
        let custom = Some(take("custom_metadata")).filter(Value::is_object).unwrap_or(json!({}));
        let settings = ["max_versions", "cas_required", "delete_version_after"]
            .map(|name| (name.to_owned(), take(name)));
        Ok(Some(Metadata {
            current_version,
            updated: unix(updated.as_str().unwrap_or_default()),
            versions,
            settings: settings.into_iter().chain([("custom_metadata".to_owned(), custom)]).collect(),
            rest: fields.into(),
        }))
    }

    fn without_versions() -> Metadata {
        let settings = json!({
            "max_versions": 0, "cas_required": false, "delete_version_after": "0s", "custom_metadata": {},
        });
        let Value::Object(settings) = settings else { unreachable!("an object") };
        Metadata { current_version: 0, updated: 0, versions: BTreeMap::new(), settings, rest: Value::Null }
    }
}

/// A KV version 2 secret of the source.
struct SourceSecret<'a> {
    mount: &'a str,
    key: String,
    /// The settings of the mount in the target.
    config: &'a Config,
    source: Metadata,
}

impl SourceSecret<'_> {
    /// Returns the API path of the secret in an area such as `data`.
    fn path(&self, area: &str) -> String {
        format!("{}{area}/{}", self.mount, self.key)
    }
}

/// The numbers of the versions that differ between the servers, except new ones of the source.
#[derive(Default)]
struct Differences {
    /// The source has deleted them since they were copied.
    deleted: Vec<u64>,
    /// The source has destroyed them since they were copied.
    destroyed: Vec<u64>,
    /// Only the target has their data.
    only_in_target: Vec<u64>,
    /// Only the source can read them.
    only_in_source: Vec<u64>,
    /// Only one server deletes them automatically.
    other_expiry: Vec<u64>,
    /// Whether the target has data of a deleted version, which cannot be compared.
    has_deleted_data: bool,
}

impl Differences {
    /// Returns the change if only a new copy of the whole secret removes the differences.
    fn new_copy(&self) -> Option<Change> {
        let parts = [
            ("only the target has the data of", &self.only_in_target),
            ("only the source can read", &self.only_in_source),
            ("only one server has a deletion time for", &self.other_expiry),
        ];
        let parts = parts.iter().filter(|(_, numbers)| !numbers.is_empty());
        let parts: Vec<_> = parts.map(|(text, numbers)| format!("{text} {}", versions(numbers))).collect();
        let text = parts.join("; ");
        match parts.is_empty() {
            true => None,
            false if !self.only_in_target.is_empty() => Some(Change::Discard(text)),
            false if self.has_deleted_data => {
                Some(Change::Discard(format!("{text}; the target can undelete versions")))
            }
            false => Some(Change::Replace(text)),
        }
    }
}

/// Returns a text such as `versions 1, 2`.
fn versions(numbers: &[u64]) -> String {
    let mut numbers = numbers.to_vec();
    numbers.sort_unstable();
    let texts: Vec<_> = numbers.iter().map(u64::to_string).collect();
    format!("version{} {}", if texts.len() == 1 { "" } else { "s" }, texts.join(", "))
}

impl Migration<'_, '_> {
    /// Copies the secrets of a KV version 1 mount. `mount` ends with a slash.
    pub async fn copy_kv1(&self, mount: &str) -> Result<(), RequestError> {
        let copy = |key: String| async move {
            let path = format!("{mount}{key}");
            let (source, target) = (self.source.read(&path).await?, self.target.read(&path).await?);
            let Some(source) = source else { return Ok(only_in_target(target.is_some())) };
            let change = match target {
                None => Change::Add(MISSING),
                Some(target) if target == source => return Ok(CopyResult::Unchanged),
                Some(_) => Change::Replace("the target has other data, which may be newer".to_owned()),
            };
            self.apply(&path, change, self.target.write(&path, &source.into())).await
        };
        self.copy_keys("kv version 1", mount, "", copy).await
    }

    /// Copies the secrets of a KV version 2 mount.
    pub async fn copy_kv2(&self, mount: &str) -> Result<(), RequestError> {
        let config = self.target.read(&format!("{mount}config")).await?;
        let config: &Config = &parse(config.unwrap_or_default().into())?;
        let copy = |key: String| async move {
            let path = format!("{mount}metadata/{key}");
            let source = Metadata::read(&self.source, &path).await?;
            let target = Metadata::read(&self.target, &path).await?;
            let Some(source) = source else { return Ok(only_in_target(target.is_some())) };
            self.copy_secret(&SourceSecret { mount, key, config, source }, target).await
        };
        self.copy_keys("kv version 2", mount, "metadata/", copy).await
    }

    /// Copies the deletions, the new versions and the metadata of a secret.
    async fn copy_secret(
        &self,
        secret: &SourceSecret<'_>,
        target: Option<Metadata>,
    ) -> Result<CopyResult, RequestError> {
        let (path, source) = (format!("{}{}", secret.mount, secret.key), &secret.source);
        self.report_unknown(&path, &source.rest, &["created_time", "last_updated_by", "oldest_version"]);
        self.note_deleted_versions(&path, source, target.as_ref());
        let Some(target) = target else {
            return self.apply(&path, Change::Add(MISSING), self.write_secret(secret, false)).await;
        };
        let found = self.compare_versions(secret, &target).await?;
        if let Some(change) = found.new_copy() {
            return self.apply(&path, change, self.write_secret(secret, true)).await;
        }
        let is_behind = target.current_version < source.current_version;
        // An interrupted run leaves the settings of `settings_for_write` behind.
        let is_temporary = |name: &str| is_behind && matches!(name, "max_versions" | "delete_version_after");
        let differs = |(name, value): (&String, &Value)| {
            source.settings.get(name) != Some(value) && !is_temporary(name)
        };
        let change = match target.settings.iter().any(differs) {
            // A client can have reset the settings of a secret that has versions.
            true if !target.versions.is_empty()
                || target.settings != Metadata::without_versions().settings =>
            {
                Change::Replace("the target has other metadata".to_owned())
            }
            false if !is_behind && found.deleted.is_empty() && found.destroyed.is_empty() => {
                return Ok(CopyResult::Unchanged);
            }
            _ => Change::Add("the source has later changes"),
        };
        let write = async {
            self.change_versions(secret, "delete", &found.deleted).await?;
            self.change_versions(secret, "destroy", &found.destroyed).await?;
            let values = self.read_versions(secret, target.current_version).await?;
            self.write_versions(secret, target, values).await
        };
        self.apply(&path, change, write).await
    }

    /// Names the versions that the source can undelete and the target cannot.
    fn note_deleted_versions(&self, path: &str, source: &Metadata, target: Option<&Metadata>) {
        let is_lost = |(number, version): &(&u64, &Version)| {
            let copy = target.and_then(|target| target.versions.get(*number));
            !version.destroyed && !version.is_readable() && copy.is_none_or(|copy| copy.destroyed)
        };
        let lost: Vec<u64> = source.versions.iter().filter(is_lost).map(|(number, _)| *number).collect();
        if !lost.is_empty() {
            let text = format!("the data of the deleted {} cannot be read from the source", versions(&lost));
            self.report.borrow_mut().add_note(path, text);
        }
    }

    /// Compares each version of the target with that of the source.
    ///
    /// Clients can have written versions to the target that have the same numbers as those of the
    /// source. If the source no longer has the data of a version, they cannot be compared. Such a
    /// version is a copy only if a migration has written it, and a later one is equal on both servers.
    async fn compare_versions(
        &self,
        secret: &SourceSecret<'_>,
        target: &Metadata,
    ) -> Result<Differences, RequestError> {
        let (source, data) = (&secret.source, secret.path("data"));
        let is_behind = target.current_version < source.current_version;
        let (mut found, mut has_later_match) = (Differences::default(), false);
        for (&number, version) in target.versions.iter().rev() {
            let value = match version.is_readable() {
                true => self.target.read_version(&data, number).await?,
                false => None,
            };
            found.has_deleted_data |= value.is_none() && !version.destroyed;
            let is_copy = version.is_imported() && has_later_match;
            let list = match source.versions.get(&number) {
                Some(original) if original.is_readable() => {
                    if value.is_none() {
                        &mut found.only_in_source
                    } else if value != self.source.read_version(&data, number).await? {
                        &mut found.only_in_target
                    } else {
                        has_later_match = true;
                        if original.deletion_time.is_empty() == version.deletion_time.is_empty() {
                            continue;
                        }
                        &mut found.other_expiry
                    }
                }
                _ if number > source.current_version => &mut found.only_in_target,
                _ if version.destroyed => continue,
                // An interrupted run has written a version without data, and has not destroyed it.
                _ if value == Some(Value::Null) => &mut found.destroyed,
                _ if !version.is_imported() => &mut found.only_in_target,
                // This deletion can be undone.
                Some(deleted) if !deleted.destroyed => match value {
                    None => continue,
                    Some(_) if unix(&deleted.deletion_time) >= target.updated => &mut found.deleted,
                    Some(_) => &mut found.only_in_target,
                },
                // The new versions will displace it, as they did in the source.
                None if is_copy && is_behind => continue,
                _ if is_copy => &mut found.destroyed,
                _ => &mut found.only_in_target,
            };
            list.push(number);
        }
        found.has_deleted_data |= !found.deleted.is_empty();
        let displaced = source.versions.range(..=target.current_version);
        let displaced = displaced
            .filter(|(number, version)| version.is_readable() && !target.versions.contains_key(number));
        found.only_in_source.extend(displaced.map(|(number, _)| *number));
        Ok(found)
    }

    /// Copies a secret with all its versions. With `replace`, the secret of the target is deleted
    /// first.
    async fn write_secret(&self, secret: &SourceSecret<'_>, replace: bool) -> Result<(), RequestError> {
        let (source, metadata) = (&secret.source, secret.path("metadata"));
        // The target keeps its secret if the source cannot be read.
        let values = self.read_versions(secret, 0).await?;
        if replace {
            self.target.delete(&metadata).await?;
        }
        let mut target = Metadata::without_versions();
        let first = source.versions.keys().next();
        if first != Some(&1) {
            target.current_version = first.map_or(source.current_version, |first| first.saturating_sub(1));
            self.target.write(&metadata, &json!({ "current_version": target.current_version })).await?;
        }
        self.write_versions(secret, target, values).await
    }

    /// Reads the data of the readable versions of the source that follow the version `after`.
    async fn read_versions(
        &self,
        secret: &SourceSecret<'_>,
        after: u64,
    ) -> Result<BTreeMap<u64, Value>, RequestError> {
        let (mut values, data) = (BTreeMap::new(), secret.path("data"));
        for (&number, version) in secret.source.versions.range(after + 1..) {
            if version.is_readable() {
                values.extend(self.source.read_version(&data, number).await?.map(|value| (number, value)));
            }
        }
        Ok(values)
    }

    /// Writes the versions that the target lacks, and then the metadata.
    ///
    /// Versions keep their numbers. A version without an entry in `values` becomes a destroyed one.
    async fn write_versions(
        &self,
        secret: &SourceSecret<'_>,
        mut target: Metadata,
        values: BTreeMap<u64, Value>,
    ) -> Result<(), RequestError> {
        let (source, metadata) = (&secret.source, secret.path("metadata"));
        for number in target.current_version + 1..=source.current_version {
            let settings = settings_for_write(source, source.versions.get(&number), secret.config);
            self.change_settings(&metadata, &mut target, &settings).await?;
            let body =
                json!({ "data": values.get(&number), "options": { "cas": number - 1, "import": true } });
            self.target.write(&secret.path("data"), &body).await?;
            if !values.contains_key(&number) {
                self.change_versions(secret, "destroy", &[number]).await?;
            }
        }
        self.change_settings(&metadata, &mut target, &source.settings).await
    }

    /// Deletes or destroys versions in the target. `action` is `delete` or `destroy`.
    async fn change_versions(
        &self,
        secret: &SourceSecret<'_>,
        action: &str,
        numbers: &[u64],
    ) -> Result<(), RequestError> {
        if numbers.is_empty() {
            return Ok(());
        }
        self.target.write(&secret.path(action), &json!({ "versions": numbers })).await
    }

    /// Writes the settings of a secret that differ.
    async fn change_settings(
        &self,
        path: &str,
        target: &mut Metadata,
        settings: &Map<String, Value>,
    ) -> Result<(), RequestError> {
        let changes = settings.iter().filter(|(name, value)| target.settings.get(*name) != Some(*value));
        let changes: Map<String, Value> =
            changes.map(|(name, value)| (name.clone(), value.clone())).collect();
        if changes.is_empty() {
            return Ok(());
        }
        self.target.write(path, &changes.into()).await?;
        target.settings.clone_from(settings);
        Ok(())
    }
}

/// Returns the secret's settings for writing a version.
/// With them, the target keeps all versions, and deletes this one at the same time as the source.
fn settings_for_write(source: &Metadata, version: Option<&Version>, config: &Config) -> Map<String, Value> {
    let mut settings = source.settings.clone();
    let count = source.versions.len() as u64;
    let own = source.settings.get("max_versions").and_then(Value::as_u64).unwrap_or(0);
    let kept = Some(own.max(config.max_versions)).filter(|kept| *kept > 0).unwrap_or(DEFAULT_MAX_VERSIONS);
    if count > kept {
        settings.insert("max_versions".to_owned(), count.into());
    }
    let deleted_in = version.and_then(Version::deleted_in).filter(|seconds| *seconds > 0);
    let delete_after = match deleted_in {
        Some(seconds) => format!("{seconds}s"),
        None if config.delete_version_after != "0s" => "-1s".to_owned(),
        None => "0s".to_owned(),
    };
    settings.insert("delete_version_after".to_owned(), delete_after.into());
    settings
}
