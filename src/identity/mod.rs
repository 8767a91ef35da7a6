//! Entities and groups: who a client is, whichever auth method it has used.
//!
//! An [`Entity`] is a person or workload, with one [`Alias`] for each auth mount. A [`Group`] has
//! entities and other groups as members. An [`Identity`] is an entity with all its groups. Its
//! policies are added to those of the entity's tokens, at each request.
//!
//! The records are in the vault's own folder `identity`, and are read on demand:
//!
//! - `entity/<id>`: an entity with its aliases and the ids of its groups.
//! - `group/<id>`: a group with its alias.
//! - `members/<group>`: the entities in an internal group.
//! - `external/<group alias>/<entity>`: the entities in an external group, only for listings.
//! - `structure`: which groups are members of which, and which groups are large.
//! - `epoch`: written by every change of a group, and when an auth mount is disabled or restored.
//!   A transaction depends on this one record instead of all groups that it has read, and so does
//!   a cached ACL.
//! - `imported/<id>`: each id that was imported. It stays after the deletion of its object.
//! - `mfa/`: the records of login MFA. See [`mfa`].
//! - Indexes by name and by alias, which lead to an id. See [`store::Kind`].

mod entities;
mod groups;
mod logins;
mod mfa;
mod store;
mod templates;
mod totp;

use std::collections::BTreeSet;

pub use self::{
    entities::{Alias, Entity},
    groups::{Group, GroupAlias},
    logins::MAX_ALIAS_BYTES,
    mfa::{Enforcement, EnforcementFields, MfaConfig, MfaMethod, MfaSecrets},
    store::{Kind, Store, fold_alias},
    templates::TemplateValue,
    totp::{TotpSecret, TotpSettings, barcode},
};
use crate::{logical::Auth, token::normalize_names};

/// An entity with all its groups.
pub struct Identity {
    /// The entity.
    pub entity: Entity,
    /// Its direct and inherited groups, sorted by id.
    pub groups: Vec<Group>,
    /// The ids of the groups that have the entity itself as a member.
    pub direct_group_ids: BTreeSet<String>,
}

impl Identity {
    /// Returns the policies of the entity and its groups, sorted. `root` is never among them.
    pub fn policies(&self) -> Vec<String> {
        let of_groups = self.groups.iter().flat_map(|group| &group.policies);
        let mut names = normalize_names(self.entity.policies.iter().chain(of_groups));
        names.retain(|name| name != "root");
        names
    }

    /// Adds the policies to the description of a token of this entity.
    pub fn add_policies(&self, auth: &mut Auth) {
        auth.identity_policies = self.policies();
        auth.policies = normalize_names(auth.token_policies.iter().chain(&auth.identity_policies));
    }
}
