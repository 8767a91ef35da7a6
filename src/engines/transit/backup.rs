//! Key material in plaintext: `export`, `backup` and `restore`.

use std::sync::Arc;

use keystead_keys::{
    self as algorithms, ConfigUpdate, ExportKind, Key, Restored, SLOW_STACK_BYTES, StoredVersion, Version,
    format_id, random_id,
};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Map;

use super::{MAX_RECORDED_BYTES, path_below, slow_work, store};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{
        ApiError, HandlerResult, KeyErrorCode, ResponseBody,
        fields::{NoFields, Ttl},
        json,
    },
    policy::Capability,
    secret::{SecretString, wiping_stack},
    state::{CpuQueue, blocking_if},
};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RestoreFields {
    /// The result of backup, from Keystead, Vault or OpenBao.
    backup: SecretString,
    /// Whether an existing key is replaced. Its versions are destroyed.
    force: bool,
    /// Whether an existing key gets the newer versions of the backup, and stays unchanged otherwise.
    /// The versions that both have must be equal.
    merge: bool,
    /// False restores the key as not exportable.
    exportable: Option<bool>,
    /// False restores the key without the permission for further backups.
    allow_plaintext_backup: Option<bool>,
    /// Replaces the time between automatic rotations. 0 means never.
    auto_rotate_period: Option<Ttl>,
}

pub fn export(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let kind: ExportKind = request.param("type").parse()?;
    let key = store::find(request.param("name"), view)?.ok_or(ApiError::NotFound)?;
    let versions = store::versions(&key, key.versions_to_export(kind, requested_version(request))?, view)?;
    wiping_stack::<SLOW_STACK_BYTES, _>(|| {
        exported(&key, &versions, |version| Ok(algorithms::export(&key, version, kind)?.to_string()))
    })
}

/// Returns the version at the end of an export's path. Empty means all versions.
pub fn requested_version<'a>(request: &EngineRequest<'a>) -> &'a str {
    request.path.splitn(4, '/').nth(3).unwrap_or_default()
}

/// Returns the response to an export. `text` gives the exported form of one version.
pub fn exported(
    key: &Key,
    versions: &[(u32, Arc<Version>)],
    text: impl Fn(&Version) -> Result<String, ApiError>,
) -> HandlerResult {
    let texts = versions.iter().map(|(number, version)| Ok((number.to_string(), text(version)?.into())));
    Ok(ResponseBody::data(json::object([
        ("keys", texts.collect::<Result<Map<_, _>, ApiError>>()?.into()),
        ("name", key.name.as_str().into()),
        ("type", key.key_type.to_string().into()),
    ])))
}

pub fn backup(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    let name = request.param("name");
    let old = store::require(name, &format!("key \"{name}\" not found"), view)?;
    let versions = store::versions(&old, old.stored_versions(), view)?;
    let stored: Vec<StoredVersion> = versions.iter().map(|(_, version)| version.stored().clone()).collect();
    let (mut key, now_ms) = (Key::clone(&old), view.now_ms());
    let backup = blocking_if(stored.len() > 16, || {
        wiping_stack::<SLOW_STACK_BYTES, _>(|| algorithms::backup(&mut key, &stored, now_ms))
    });
    let backup = backup.map_err(|error| match error {
        algorithms::Error::Invalid(text) => refused_with_500(text),
        other => other.into(),
    })?;
    if backup.len() <= MAX_RECORDED_BYTES {
        store::save(Some(&old), &key, view)?;
    }
    Ok(ResponseBody::data(json::object([("backup", backup.as_str().into())])))
}

pub fn restore(request: &EngineRequest<'_>, fields: RestoreFields, view: &mut MountView) -> HandlerResult {
    let name = Some(path_below(request).to_owned()).filter(|name| !name.is_empty());
    if fields.backup.is_empty() {
        return Err(ApiError::invalid("'backup' must be supplied"));
    }
    if name.as_ref().is_some_and(|name| name.contains('/')) {
        return Err(ApiError::invalid("key names cannot be paths"));
    }
    if fields.force && fields.merge {
        return Err(ApiError::invalid("set force or merge, not both"));
    }
    let (backup, now_ms) = (fields.backup, view.now_ms());
    let parse = move || Ok(Arc::new(algorithms::restore(backup.expose(), name.as_deref(), now_ms)?));
    view.prepare(|_| Ok(slow_work(CpuQueue::KeyGeneration, &request.original.client_address, parse)))?;
    let restored: Arc<Restored> = view.prepared()?;
    let mut key = restored.key.clone();
    if request.is_name_denied("restore", &key.name) {
        return Err(ApiError::PermissionDenied);
    }
    match store::find(&key.name, view)? {
        Some(old) if fields.merge => return merge(&old, &restored, view),
        Some(old) if fields.force => store::destroy(&old, view)?,
        Some(_) => return Err(refused_with_500(format!("key \"{}\" already exists", key.name))),
        None => {}
    }
    key.exportable &= fields.exportable != Some(false);
    key.allow_plaintext_backup &= fields.allow_plaintext_backup != Some(false);
    if let Some(period) = fields.auto_rotate_period {
        key.configure(
            ConfigUpdate { auto_rotate_period_s: Some(period.0), ..ConfigUpdate::default() },
            now_ms,
        )?;
    }
    // A copy under another name is a key of its own.
    if store::own_name(&format_id(&key.id), view)?.is_some() {
        (key.id, key.aliases) = (random_id(), [].into());
    }
    let mut warnings = Vec::new();
    for alias in key.aliases.clone() {
        if alias == key.name || store::own_name(&alias, view)?.is_some() {
            key.aliases.remove(&alias);
            warnings.push(format!("the alias {alias} was not restored, because it is in use"));
        } else if !request.caller_may(Capability::Update, &format!("keys/{alias}")) {
            key.aliases.remove(&alias);
            warnings.push(format!(
                "the alias {alias} was not restored, because that needs update on keys/{alias}"
            ));
        }
    }
    // Its date may have passed, and a restored key must not vanish at once.
    if store::deletion_ms(&key).is_some() {
        key.cancel_deletion(now_ms)?;
        warnings.push("the scheduled deletion of the key was cancelled; the key is disabled".to_owned());
    }
    store::save(None, &key, view)?;
    store::put_versions(&key, key.stored_versions().zip(restored.versions.iter().cloned()), view)?;
    Ok(ResponseBody::NoContent.with_warnings(warnings))
}

/// Returns a refusal with the status of Vault, by which client libraries choose their exception.
fn refused_with_500(text: String) -> ApiError {
    ApiError::Internal(text)
}

/// Adds the newer versions of a backup to the same key in this vault.
fn merge(old: &Key, restored: &Restored, view: &mut MountView) -> HandlerResult {
    let backup = &restored.key;
    let numbered = backup.stored_versions().zip(&restored.versions);
    let kind = |key: &Key| (key.key_type, key.kdf, key.convergent);
    let mut shared = numbered.clone().filter(|(number, _)| old.stored_versions().contains(number)).peekable();
    let mut is_same_key = kind(old) == kind(backup) && shared.peek().is_some();
    for (number, version) in shared {
        is_same_key &= store::version(old, number, view)?.stored().has_same_material(version);
    }
    if !is_same_key {
        let text =
            format!("key \"{}\" already exists, and its versions differ from those of the backup", old.name);
        return Err(ApiError::Key(KeyErrorCode::Exists, text));
    }
    if backup.latest_version > old.latest_version {
        let (latest_version, rotated_ms) = (backup.latest_version, backup.rotated_ms);
        let key = Key { latest_version, rotated_ms, updated_ms: view.now_ms(), ..old.clone() };
        store::save(Some(old), &key, view)?;
        let newer = numbered.filter(|(number, _)| *number > old.latest_version);
        store::put_versions(&key, newer.map(|(number, version)| (number, version.clone())), view)?;
    }
    Ok(ResponseBody::NoContent)
}
