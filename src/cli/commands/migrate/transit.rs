//! Copies the keys of a transit secrets engine with all versions, through `backup` and `restore`.
//!
//! A key of the target is never replaced, not even with `-force`, because a lost version cannot be
//! created again. The target adds the newer versions of a backup in one transaction, and only if the
//! versions that it has already are equal.

use std::ops::RangeInclusive;

use keystead_keys::KeyType;
use serde_json::{Value, json};

use super::{
    Change, CopyResult, MISSING, Migration,
    api::is_outage,
    documents::{Fields, describe_differences, differences, object, text},
    only_in_target,
    round_trip::RoundTrip,
};
use crate::cli::RequestError;

/// The settings without which the source gives no backup. They cannot be turned off again.
const SWITCHES: [&str; 2] = ["exportable", "allow_plaintext_backup"];

/// The properties that a key has from its creation. The name differs if it is an alias in the target.
const PROPERTIES: [&str; 4] = ["name", "type", "derived", "convergent_encryption"];

/// The settings that `keys/NAME/config` can change in both directions.
const SETTINGS: [&str; 4] =
    ["min_decryption_version", "min_encryption_version", "deletion_allowed", "auto_rotate_period"];

/// Number of the latest versions of a key that are proved. The oldest one is proved, too.
const PROVED_VERSIONS: u64 = 100;

/// A key of the source.
struct SourceKey<'a> {
    mount: &'a str,
    name: String,
    /// Its path in the API and in the report.
    path: String,
    /// The answer to `GET keys/NAME`.
    fields: Value,
}

impl SourceKey<'_> {
    fn has_both_switches(&self) -> bool {
        SWITCHES.iter().all(|name| self.fields[*name] == true)
    }

    /// Whether a switch is on, and no migration can have set it. A migration sets both, and takes a backup.
    fn keeps(&self, switch: &str) -> bool {
        self.fields[switch] == true && (!self.has_both_switches() || self.fields["backup_info"].is_null())
    }
}

impl Migration<'_, '_> {
    /// Copies the keys and the configuration of a transit mount. `mount` ends with a slash.
    pub async fn copy_transit(&self, mount: &str) -> Result<(), RequestError> {
        for config in [format!("{mount}config/keys"), format!("{mount}cache-config")] {
            if self.selection.contains(&config) {
                let row = self.add_row("settings", &config);
                self.count(row, &config, self.copy_config(&config, &config)).await?;
            }
        }
        let copy = |name: String| self.copy_key(mount, name);
        self.copy_keys("transit keys", &format!("{mount}keys/"), "", copy).await
    }

    async fn copy_key(&self, mount: &str, name: String) -> Result<CopyResult, RequestError> {
        let path = format!("{mount}keys/{name}");
        let (source, target) = (self.source.read(&path).await?, self.target.read(&path).await?);
        let Some(source) = source else { return Ok(only_in_target(target.is_some())) };
        let key = SourceKey { mount, name, path, fields: source.into() };
        let Some(target) = target.map(Value::from) else { return self.add_versions(&key, MISSING).await };
        if !differences(&select(&key.fields, PROPERTIES), &select(&target, PROPERTIES)).is_empty() {
            return Ok(conflict("the target has another key of this name"));
        }
        let is_behind = latest(&target) < latest(&key.fields);
        // Without a common version to try, the target compares the versions in the backup.
        if !(is_behind && common_versions(&key.fields, &target).is_empty())
            && let Some(failure) = self.prove(&key, &target).await?
        {
            return Ok(conflict(&failure));
        }
        if is_behind {
            return self.add_versions(&key, "the source has newer versions").await;
        }
        if latest(&target) > latest(&key.fields) {
            self.note(
                &key.path,
                "only the target has the latest version; do not rotate the key in the source",
            );
        }
        self.copy_key_settings(&key, &target).await
    }

    /// Copies the versions that the target lacks, and proves the key.
    async fn add_versions(
        &self,
        key: &SourceKey<'_>,
        difference: &'static str,
    ) -> Result<CopyResult, RequestError> {
        let kind = text(&key.fields, "type");
        if !KeyType::ALL.iter().any(|known| known.to_string() == kind) {
            let reason = format!("keys of type {kind} are not copied; keep the old server for them");
            return Ok(CopyResult::Failed(reason));
        }
        if !key.has_both_switches() && !self.allows_key_export {
            return Ok(CopyResult::Failed(format!(
                "{difference}; -allow-key-export sets exportable and allow_plaintext_backup in the source, \
                 which cannot be undone, and copies the key"
            )));
        }
        let result = self.apply(&key.path, Change::Add(difference), self.transfer(key)).await?;
        if !matches!(result, CopyResult::Copied) {
            return Ok(result);
        }
        let target = Value::from(self.target.read(&key.path).await?.unwrap_or_default());
        if let Some(failure) = self.prove(key, &target).await? {
            return Ok(CopyResult::Failed(format!("the key was copied, but {failure}")));
        }
        Ok(match self.copy_key_settings(key, &target).await? {
            CopyResult::Unchanged => CopyResult::Copied,
            replaced => replaced,
        })
    }

    /// Restores a backup of the source in the target.
    async fn transfer(&self, key: &SourceKey<'_>) -> Result<(), RequestError> {
        let SourceKey { mount, name, path, .. } = key;
        // If both servers rotated the key, they would have different versions with the same number.
        let mut body = json!({ "backup": "", "merge": true, "auto_rotate_period": 0 });
        for name in SWITCHES.into_iter().filter(|name| !key.keeps(name)) {
            body[name] = false.into();
        }
        let (backup, restore) = (format!("{mount}backup/{name}"), format!("{mount}restore/{name}"));
        if !key.has_both_switches() {
            self.try_transfer(&backup, &restore, &body).await?;
            let (config, on) =
                (format!("{path}/config"), SWITCHES.into_iter().map(|name| (name, true)).collect());
            let written = self.source.write(&config, &on).await;
            // A write without an answer can have succeeded.
            if written.as_ref().err().is_none_or(is_outage) {
                self.report.borrow_mut().add_made_exportable(path);
            }
            written.map_err(|error| needs_update(error, &config))?;
        }
        let backup = self.source.read(&backup).await?;
        body["backup"] = backup.and_then(|mut fields| fields.remove("backup")).unwrap_or_default();
        self.target.write(&restore, &body).await
    }

    /// Sends both requests of a transfer before the key is exportable. Each server must authorize its
    /// request, and the target must refuse only the empty backup in `body`.
    async fn try_transfer(&self, backup: &str, restore: &str, body: &Value) -> Result<(), RequestError> {
        let refusal = match (self.source.read(backup).await, self.target.write(restore, body).await) {
            (Err(error), _) | (_, Err(error)) if is_outage(&error) => return Err(error),
            (Err(error), _) if error.status() == Some(403) => {
                format!("the token of the source needs `read` on {backup}")
            }
            (_, Err(error)) if !error.cause().contains("'backup' must be supplied") => {
                format!("the target refuses {restore}: {}", error.cause())
            }
            _ => return Ok(()),
        };
        Err(RequestError::Unreadable(format!("{refusal}; the key was not made exportable")))
    }

    /// Proves the versions that both servers can use. Returns the first failure.
    async fn prove(&self, key: &SourceKey<'_>, target: &Value) -> Result<Option<String>, RequestError> {
        let SourceKey { mount, name, fields, .. } = key;
        let (first, last) = common_versions(fields, target).into_inner();
        if first > last {
            return Ok(Some("the minimum versions leave no version that both servers can use".to_owned()));
        }
        let latest_ones = (first + 1).max(last.saturating_sub(PROVED_VERSIONS - 1))..=last;
        for version in std::iter::once(first).chain(latest_ones) {
            let public_key = |key: &Value| text(&key["keys"][version.to_string()], "public_key").to_owned();
            if public_key(fields) != public_key(target) {
                return Ok(Some(format!("version {version} has another public key in the target")));
            }
            let round_trip = RoundTrip { mount, name, key: fields, version };
            let failure = Box::pin(round_trip.failure(&self.source, &self.target)).await;
            let paths = "encrypt, decrypt, sign, verify and hmac, to prove the key";
            if let Some(failure) = failure.map_err(|error| needs_update(error, paths))? {
                return Ok(Some(failure));
            }
        }
        if first > number(fields, "min_decryption_version") {
            self.note(
                &key.path,
                format!("the versions below {first} are not proved, because they no longer encrypt or sign"),
            );
        }
        Ok(None)
    }

    /// Reports the differences in all fields that the command does not write.
    fn report_other_fields(&self, key: &SourceKey<'_>, target: &Value) {
        let (path, source) = (&key.path, &key.fields);
        for name in differences(&object(source), &object(target)) {
            match name.as_str() {
                // The versions are proved, and each server has its own history.
                "keys" | "latest_version" | "backup_info" | "restore_info" => {}
                name if SETTINGS.contains(&name) => {}
                name if SWITCHES.contains(&name) && target[name] != true && !key.keeps(name) => {
                    // With the flag, this is true for most keys, so one note stands for all.
                    let item = if self.allows_key_export { &format!("{}keys/", key.mount) } else { path };
                    let text = "exportable and allow_plaintext_backup are off in the target; set them if clients need them";
                    self.note(item, text);
                }
                "min_available_version" if number(source, &name) > number(target, &name) => {
                    let first = number(source, &name);
                    let remedy = format!("write min_available_version={first} to {path}/trim in the target");
                    self.report(
                        path,
                        format!("the source has destroyed the versions below {first}; {remedy}"),
                    );
                }
                _ => self
                    .report(path, format!("the target has another value of {name}, which is not replaced")),
            }
        }
        for (version, copy) in target["keys"].as_object().into_iter().flatten() {
            let chain = |version| text(version, "certificate_chain").split_whitespace().collect::<String>();
            if source["keys"].get(version).is_some_and(|original| chain(original) != chain(copy)) {
                let remedy = format!("write it to {path}/set-certificate in the target");
                self.report(
                    path,
                    format!("version {version} has another certificate_chain in the source; {remedy}"),
                );
            }
        }
    }

    /// Copies the settings of a key that both servers have. A difference that remains is an item to
    /// do, but the key counts as copied.
    async fn copy_key_settings(
        &self,
        key: &SourceKey<'_>,
        target: &Value,
    ) -> Result<CopyResult, RequestError> {
        self.report_other_fields(key, target);
        let settings = select(&key.fields, SETTINGS);
        let differing = differences(&settings, &select(target, SETTINGS));
        if differing.is_empty() {
            return Ok(CopyResult::Unchanged);
        }
        let mut difference = describe_differences(&differing);
        if number(&key.fields, "auto_rotate_period") > 0 && number(target, "auto_rotate_period") == 0 {
            difference
                .push_str("; only one server may rotate a key, so wait until the last client has moved");
        }
        let (config, settings) = (format!("{}/config", key.path), Value::from(settings));
        match self
            .apply(&key.path, Change::Replace(difference), self.target.write(&config, &settings))
            .await?
        {
            CopyResult::Failed(reason) => {
                self.report(&key.path, reason);
                Ok(CopyResult::Unchanged)
            }
            replaced => Ok(replaced),
        }
    }
}

/// Returns the result for a key of the target that is not known to be the key of the source.
fn conflict(difference: &str) -> CopyResult {
    CopyResult::Failed(format!(
        "{difference}; the key of the target is never replaced: if the keys differ, restore a backup of the source \
         under another name"
    ))
}

/// Adds the remedy to an error about a missing permission.
fn needs_update(error: RequestError, paths: &str) -> RequestError {
    if error.status() != Some(403) || is_outage(&error) {
        return error;
    }
    RequestError::Unreadable(format!("permission denied; the token of the source needs `update` on {paths}"))
}

/// Returns the versions with which both servers encrypt, sign and compute HMACs.
fn common_versions(source: &Value, target: &Value) -> RangeInclusive<u64> {
    let first = |key| number(key, "min_decryption_version").max(number(key, "min_encryption_version"));
    first(source).max(first(target)).max(1)..=latest(source).min(latest(target))
}

fn latest(key: &Value) -> u64 {
    number(key, "latest_version")
}

fn number(key: &Value, field: &str) -> u64 {
    key[field].as_u64().unwrap_or(0)
}

fn select(key: &Value, names: [&str; 4]) -> Fields {
    names.into_iter().map(|name| (name.to_owned(), key[name].clone())).collect()
}
