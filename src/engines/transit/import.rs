//! Keys that arrive or leave wrapped for an RSA key ("bring your own key").
//!
//! The format is that of `CKM_RSA_AES_KEY_WRAP` in PKCS#11.

use std::sync::Arc;

use keystead_keys::{
    self as algorithms, Key, KeyOptions, KeyType, OaepHash, StoredVersion, Version, decode_base64,
};
use schemars::JsonSchema;
use serde::Deserialize;

use super::{
    backup::{exported, requested_version},
    keys::{ContextField, NewKeyFields},
    life_cycle::LabelFields,
    slow_work, store,
};
use crate::{
    framework::{EngineRequest, MountView},
    logical::{ApiError, HandlerResult, KeyErrorCode, ResponseBody, fields::NoFields, json, record::record},
    state::{Cacheable, CpuQueue},
};

/// The record of the RSA key for which clients wrap the keys that they import.
pub const WRAPPING_KEY: &[&str] = &["wrapping-key"];

record!(StoredVersion);

impl Cacheable for Version {
    type Stored = StoredVersion;

    fn parse(stored: StoredVersion) -> Result<Self, ApiError> {
        Ok(Version::parse(stored)?)
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct MaterialFields {
    /// The key, wrapped for the key of the path wrapping_key, in base64.
    ciphertext: String,
    /// Hash function of RSA-OAEP: SHA1, SHA224, SHA256 (the default), SHA384 or SHA512.
    hash_function: String,
    /// A public key in PEM, instead of ciphertext. Such a version only verifies or encrypts.
    public_key: String,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RotationField {
    /// Whether the vault may generate further versions of this key.
    allow_rotation: bool,
}

#[derive(Deserialize, JsonSchema)]
pub struct VersionField {
    /// A version that has only a public key, and now gets its private key. The default is a new one.
    version: Option<u64>,
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub struct HashField {
    /// Hash function of RSA-OAEP: SHA1, SHA224, SHA256 (the default), SHA384 or SHA512.
    hash: String,
}

/// Returns the public wrapping key. The first request generates it.
pub fn read_wrapping_key(request: &EngineRequest<'_>, _: NoFields, view: &mut MountView) -> HandlerResult {
    if let Some(wrapping_key) = view.cached::<Version>(WRAPPING_KEY)? {
        return Ok(ResponseBody::data(json::object([("public_key", wrapping_key.public_key_pem().into())])));
    }
    let now_ms = view.now_ms();
    let generate = move || Ok(StoredVersion::generate(KeyType::Rsa4096, 0, now_ms)?);
    view.prepare(|view| {
        // Read again, so that this record is locked.
        view.cached::<Version>(WRAPPING_KEY)?;
        Ok(slow_work(CpuQueue::KeyGeneration, &request.original.client_address, generate).exclusive())
    })?;
    view.put(WRAPPING_KEY, &view.prepared::<StoredVersion>()?)?;
    read_wrapping_key(request, NoFields, view)
}

pub fn import(
    request: &EngineRequest<'_>,
    (material, settings, labels, rotation, _): (
        MaterialFields,
        NewKeyFields,
        LabelFields,
        RotationField,
        ContextField,
    ),
    view: &mut MountView,
) -> HandlerResult {
    let name = request.param("name");
    if store::find(name, view)?.is_some() {
        let text = "the import path cannot be used with an existing key; use import-version to rotate an existing imported key";
        return Err(ApiError::Key(KeyErrorCode::Exists, text.to_owned()));
    }
    let options =
        KeyOptions { allow_rotation: rotation.allow_rotation, ..settings.options(labels, request)? };
    let version = material.into_version(options.key_type, request, view)?;
    let key = Key::imported(name, options, &version, view.now_ms())?;
    store::create(&key, version, view)?;
    Ok(ResponseBody::NoContent)
}

pub fn import_version(
    request: &EngineRequest<'_>,
    (material, fields): (MaterialFields, VersionField),
    view: &mut MountView,
) -> HandlerResult {
    let name = request.param("name");
    let missing = format!("no key found with name {name}; to import a new key, use the import/ endpoint");
    let old = store::require(name, &missing, view)?;
    if !old.imported {
        return Err(ApiError::invalid("the import_version endpoint can only be used with an imported key"));
    }
    let target = match fields.version.filter(|number| *number != 0).map(u32::try_from) {
        None => None,
        Some(Ok(number)) if old.stored_versions().contains(&number) => {
            Some((number, store::version(&old, number, view)?))
        }
        Some(_) => return Err(ApiError::invalid("version does not exist or cannot be found")),
    };
    let new = material.into_version(old.key_type, request, view)?;
    // As in Vault, the private key of the latest public key needs no version number.
    let latest = store::version(&old, old.latest_version, view)?;
    let target = target.or(latest.stored().is_completed_by(&new).then_some((old.latest_version, latest)));
    let mut key = Key::clone(&old);
    let target = target.as_ref().map(|(number, version)| (*number, version.stored()));
    let imported = key.import_version(new, target, view.now_ms())?;
    store::save(Some(&old), &key, view)?;
    store::put_versions(&key, [imported], view)?;
    Ok(ResponseBody::NoContent)
}

/// Wraps versions of a key for an RSA key of this mount, usually the wrapping key of another vault.
pub fn export_wrapped(request: &EngineRequest<'_>, fields: HashField, view: &mut MountView) -> HandlerResult {
    let hash = oaep_hash(&fields.hash)?;
    view.prepare(|view| {
        let destination =
            store::require(request.param("destination_name"), "no such destination key to export to", view)?;
        let key = store::require(request.param("name"), "no such source key for export", view)?;
        let versions = store::versions(&key, key.versions_to_wrap(requested_version(request))?, view)?;
        let destination = store::version(&destination, destination.version_to_encrypt(0)?, view)?;
        Ok(slow_work(CpuQueue::KeyOperations, &request.original.client_address, move || {
            exported(&key, &versions, |version| Ok(algorithms::wrap_key(version, &destination, hash)?))
        }))
    })?;
    view.prepared()
}

impl MaterialFields {
    /// Unwraps and checks the material of a version.
    fn into_version(
        self,
        key_type: KeyType,
        request: &EngineRequest<'_>,
        view: &mut MountView,
    ) -> Result<StoredVersion, ApiError> {
        let now_ms = view.now_ms();
        if self.ciphertext.is_empty() {
            if self.public_key.is_empty() {
                return Err(ApiError::invalid(
                    "one of the following fields, ciphertext xor public_key, has to be set",
                ));
            }
            return Ok(StoredVersion::import_public_key(key_type, &self.public_key, now_ms)?);
        }
        let hash = oaep_hash(&self.hash_function)?;
        view.prepare(|view| {
            // The type of the key must not change while the material is checked.
            store::find(request.param("name"), view)?;
            let wrapping_key: Arc<Version> = view.cached(WRAPPING_KEY)?.ok_or_else(|| {
                ApiError::invalid(
                    "this mount has no wrapping key yet; read wrapping_key, and wrap the key for it",
                )
            })?;
            Ok(slow_work(CpuQueue::KeyOperations, &request.original.client_address, move || {
                let material =
                    algorithms::unwrap_key(&wrapping_key, &decode_base64(&self.ciphertext)?, hash)?;
                Ok(StoredVersion::import(key_type, &material, now_ms)?)
            }))
        })?;
        view.prepared()
    }
}

fn oaep_hash(name: &str) -> Result<OaepHash, ApiError> {
    Ok(if name.is_empty() { OaepHash::default() } else { name.parse()? })
}
