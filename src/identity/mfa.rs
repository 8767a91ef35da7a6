//! The records of login MFA. `framework::mfa` has the steps of a login.
//!
//! - `mfa/config`: all methods and enforcements. A change also writes the epoch.
//! - `mfa/secrets/<entity>`: the secrets of an entity, with its used and wrong codes.
//! - `mfa/pending/<hash of the request id>`: a login that waits for a code.

use std::{collections::BTreeMap, sync::Arc};

use bincode::{Decode, Encode};

use super::{Entity, Identity, Store, TotpSecret, TotpSettings};
use crate::{
    barrier::MountId,
    logical::{ApiError, record::record, settings::settings, uuid},
    state::{Cacheable, ListEntry, MountEntry},
};

const CONFIG: [&str; 2] = ["mfa", "config"];

/// All MFA methods and login enforcements.
#[derive(Clone, Default, Encode, Decode)]
pub struct MfaConfig {
    /// The methods by their ids.
    pub methods: BTreeMap<String, MfaMethod>,
    /// The enforcements by their names.
    pub enforcements: BTreeMap<String, Enforcement>,
}
record!(MfaConfig);

impl Cacheable for MfaConfig {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }
}

/// A TOTP method.
#[derive(Clone, Encode, Decode)]
pub struct MfaMethod {
    /// A name that clients can use instead of the id, or an empty string.
    pub name: String,
    /// The name that authenticator apps show.
    pub issuer: String,
    /// The settings of new secrets.
    pub totp: TotpSettings,
    /// Length of new secrets in bytes.
    pub key_size: u32,
    /// Width of the barcode in pixels. 0 means none.
    pub qr_size: u32,
    /// Number of periods by which a code may be early or late.
    pub skew: u16,
    /// Number of wrong codes after which an entity has to wait.
    pub max_attempts: u32,
    /// Whether an entity without a secret can get one during its login.
    pub self_enrollment: bool,
}

settings! {
    /// A rule that says which logins need a code. A login matches if one of the last four lists names it.
    #[derive(Clone)]
    pub struct Enforcement from EnforcementFields {
        stored id: String = uuid::random(),
        /// Ids of MFA methods. A login needs a code of one of them.
        mfa_method_ids: Vec<String>,
        /// Accessors of the auth mounts whose logins need a code.
        auth_method_accessors: Vec<String>,
        /// Types of the auth methods whose logins need a code.
        auth_method_types: Vec<String>,
        /// Ids of the groups whose members need a code.
        identity_group_ids: Vec<String>,
        /// Ids of the entities that need a code.
        identity_entity_ids: Vec<String>,
    }
}

impl Enforcement {
    /// Whether a login of this identity at this mount needs a code.
    pub fn applies(&self, mount: &MountEntry, identity: &Identity) -> bool {
        let entity = &identity.entity;
        self.auth_method_accessors.contains(&mount.accessor)
            || self.auth_method_types.contains(&mount.type_name)
            || self
                .identity_entity_ids
                .iter()
                .any(|id| *id == entity.id || entity.merged_entity_ids.contains(id))
            || self.has_group_of(identity)
    }

    fn has_group_of(&self, identity: &Identity) -> bool {
        identity.groups.iter().any(|group| self.identity_group_ids.contains(&group.id))
    }
}

/// What login MFA keeps about one entity.
#[derive(Default, Encode, Decode)]
pub struct MfaSecrets {
    /// Its secrets by the ids of their methods.
    pub by_method: BTreeMap<String, TotpSecret>,
    /// The record names of its latest pending logins, oldest first. Some may be gone.
    pub pending: Vec<String>,
}
record!(MfaSecrets);

impl Store<'_> {
    /// Reads the methods and enforcements. It adds nothing to what a login depends on.
    pub fn mfa_config(&mut self) -> Result<Arc<MfaConfig>, ApiError> {
        Ok(self.read_groups(|store| store.cached::<MfaConfig>(&CONFIG))?.unwrap_or_default())
    }

    /// Writes the methods and enforcements.
    pub fn save_mfa_config(&mut self, config: &MfaConfig) -> Result<(), ApiError> {
        self.touch_epoch()?;
        self.put(&CONFIG, config)
    }

    /// Refuses a change of an entity's groups, without a code, if it makes an enforcement apply.
    pub(super) fn check_renewed_groups(&mut self, old: &Entity, new: &Entity) -> Result<(), ApiError> {
        let config = self.mfa_config()?;
        if old == new || config.enforcements.is_empty() {
            return Ok(());
        }
        let (old, new) = (self.identity(old.clone())?, self.identity(new.clone())?);
        if config.enforcements.values().any(|rule| rule.has_group_of(&new) && !rule.has_group_of(&old)) {
            return Err(ApiError::invalid("the user is now in a group that needs MFA; log in again"));
        }
        Ok(())
    }

    /// Reads the secrets of an entity.
    pub fn mfa_secrets(&mut self, entity_id: &str) -> Result<MfaSecrets, ApiError> {
        Ok(self.get(&["mfa", "secrets", entity_id])?.unwrap_or_default())
    }

    /// Writes the secrets of an entity.
    pub fn save_mfa_secrets(&mut self, entity_id: &str, secrets: &MfaSecrets) -> Result<(), ApiError> {
        self.put(&["mfa", "secrets", entity_id], secrets)
    }

    /// Deletes the secrets of an entity.
    pub(super) fn delete_mfa_secrets(&mut self, entity_id: &str) -> Result<(), ApiError> {
        let path = ["mfa", "secrets", entity_id];
        if self.get::<MfaSecrets>(&path)?.is_some() { self.delete(&path) } else { Ok(()) }
    }

    /// Gives the secrets of one entity to another. With `force`, that keeps those that it has.
    pub fn merge_mfa_secrets(&mut self, from_id: &str, to_id: &str, force: bool) -> Result<(), ApiError> {
        let mut from = self.mfa_secrets(from_id)?.by_method;
        if from.is_empty() {
            return Ok(());
        }
        let (config, mut to) = (self.mfa_config()?, self.mfa_secrets(to_id)?);
        from.retain(|id, _| config.methods.contains_key(id));
        for (id, secret) in from {
            if !force && to.by_method.contains_key(&id) {
                return Err(ApiError::invalid(format!(
                    "conflicting MFA config ID \"{id}\" in entity ID \"{from_id}\"; set force=true to keep the \
                     secret of to_entity_id"
                )));
            }
            to.by_method.entry(id).or_insert(secret);
        }
        self.save_mfa_secrets(to_id, &to)
    }

    /// Returns up to `limit` record names of pending logins. The commit does not depend on them.
    pub fn some_pending_logins(&self, limit: usize) -> Result<Vec<ListEntry>, ApiError> {
        self.txn.some_names(MountId::VAULT, &["identity", "mfa", "pending"], limit)
    }
}
