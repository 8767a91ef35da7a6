//! The private key of one or more issuers.

use std::{collections::BTreeMap, sync::Arc};

use bincode::{Decode, Encode};
use keystead_keys::{KeyType, SLOW_STACK_BYTES, StoredVersion};

use super::Catalog;
use crate::{
    engines::pki::{refusal, x509::PublicKey},
    framework::{EngineRequest, MountView, ParsedKey, Signer, hsm},
    logical::{ApiError, record::record, uuid},
    seal::object_label,
    secret::wiping_stack,
    state::{Cacheable, CpuQueue, Preparation},
};

/// The folder of the keys.
pub const FOLDER: &str = "key";

#[derive(Encode, Decode)]
pub struct StoredKey {
    id: String,
    name: String,
    material: StoredVersion,
}
record!(StoredKey);

/// A key of the mount.
pub struct Key {
    pub id: String,
    pub name: String,
    pub public_key: PublicKey,
    pub material: ParsedKey,
}

impl Cacheable for Key {
    type Stored = StoredKey;

    fn parse(StoredKey { id, name, material }: StoredKey) -> Result<Self, ApiError> {
        Ok(Self { id, name, public_key: PublicKey::of(&material)?, material: ParsedKey::new(material) })
    }

    fn memory_bytes(&self, stored_bytes: usize) -> usize {
        2_048 + 8 * stored_bytes
    }
}

impl Key {
    /// Returns the key for `default`, an id or a name.
    pub fn find(reference: &str, view: &mut MountView) -> Result<Option<Arc<Self>>, ApiError> {
        let catalog = Catalog::cached(view)?;
        let id = catalog.keys.resolve(reference, &catalog.default_key);
        id.map_or(Ok(None), |id| view.cached(&[FOLDER, id]))
    }

    /// Like [`find`](Self::find), but a missing key is an error.
    pub fn require(reference: &str, view: &mut MountView) -> Result<Arc<Self>, ApiError> {
        Self::find(reference, view)?.ok_or_else(|| refusal(Self::missing(reference)))
    }

    /// Returns the message for a reference without a key.
    pub fn missing(reference: &str) -> String {
        match reference {
            "default" => "no default key currently configured".to_owned(),
            _ => format!("unable to find PKI key for reference: {reference}"),
        }
    }

    /// Returns all keys, sorted by id.
    pub fn all(view: &mut MountView) -> Result<Vec<Arc<Self>>, ApiError> {
        Catalog::cached(view)?.keys.0.keys().filter_map(|id| view.cached(&[FOLDER, id]).transpose()).collect()
    }

    /// Stores a key, unless the mount has it. Returns the key, and whether it is new.
    pub fn add(
        material: StoredVersion,
        name: &str,
        view: &mut MountView,
    ) -> Result<(Arc<Self>, bool), ApiError> {
        let public_key = material.public_key_der()?;
        if let Some(existing) = Self::all(view)?.into_iter().find(|key| key.public_key.der == public_key) {
            return Ok((existing, false));
        }
        let id = uuid::random();
        let (mount, label) =
            (view.mount_path().to_owned(), material.hsm_object().map(|(_, id)| object_label(id)));
        let key = Self::save(&id, name, material, view)?;
        Catalog::update(view, |catalog| {
            if catalog.default_key.is_empty() {
                catalog.default_key.clone_from(&id);
            }
        })?;
        view.after_commit(move || tracing::info!(mount, id, label, "a CA key was added"));
        Ok((key, true))
    }

    /// Writes a key under a name.
    pub fn save(
        id: &str,
        name: &str,
        material: StoredVersion,
        view: &mut MountView,
    ) -> Result<Arc<Self>, ApiError> {
        Catalog::cached(view)?.keys.check("key", name, id)?;
        Catalog::update(view, |catalog| catalog.keys.0.insert(id.to_owned(), name.to_owned()))?;
        view.put(&[FOLDER, id], &StoredKey { id: id.to_owned(), name: name.to_owned(), material })?;
        Self::require(id, view)
    }

    /// Deletes keys, also in their HSMs.
    pub fn remove(keys: &[Arc<Self>], view: &mut MountView) -> Result<(), ApiError> {
        let mut by_hsm = BTreeMap::<_, Vec<_>>::new();
        for Self { id, material, .. } in keys.iter().map(Arc::as_ref) {
            Catalog::update(view, |catalog| {
                catalog.keys.0.remove(id);
                if catalog.default_key == *id {
                    catalog.default_key.clear();
                }
            })?;
            view.delete(&[FOLDER, id])?;
            super::report("a CA key was deleted", id, view);
            by_hsm
                .entry(material.stored.hsm_object().map(|(name, _)| name))
                .or_default()
                .push(&material.stored);
        }
        by_hsm.into_values().try_for_each(|keys| hsm::destroy_later(keys, view))
    }
}

/// Generates a key, in the HSM with the name `hsm` unless that is empty, and calls `first_use` with it.
pub fn generate(
    request: &EngineRequest<'_>,
    key_type: KeyType,
    hsm: &str,
    view: &mut MountView,
    first_use: impl FnOnce(&Signer) -> Result<Vec<u8>, ApiError> + Send + 'static,
) -> Result<(StoredVersion, Vec<u8>), ApiError> {
    let connected = view.hsm(hsm).filter(|_| !hsm.is_empty());
    let first_use = move |key: &StoredVersion| first_use(&Signer::with_hsm(key.clone(), connected)?);
    if !hsm.is_empty() {
        hsm::check_name(hsm, view)?;
        ensure!(key_type.supports_hsm(), "a key of type {key_type} cannot be in an HSM; use rsa or ec");
        return hsm::generate(hsm, key_type, view, first_use);
    }
    let now_ms = view.now_ms();
    let work = move || {
        let key = wiping_stack::<SLOW_STACK_BYTES, _>(|| StoredVersion::generate(key_type, 0, now_ms))?;
        first_use(&key).map(|used| (key, used))
    };
    // Another new key or issuer is no reason to repeat the work.
    view.unbind_all();
    view.prepare(|_| {
        Ok(Preparation::on_cpu(CpuQueue::KeyGeneration, &request.original.client_address, work))
    })?;
    view.prepared()
}
