//! What logins and renewals do with entities.

use std::collections::BTreeMap;

use super::{Alias, Entity, Identity, Kind, Store, entities::Membership, fold_alias};
use crate::{
    logical::ApiError,
    token::{LoginAlias, TokenRecord},
};

/// Maximum length of the name of an alias in bytes.
pub const MAX_ALIAS_BYTES: usize = 4_096;
/// Maximum number of member lists to which one login adds its entity. Later logins add the rest.
const MAX_MEMBER_ENTRIES_PER_LOGIN: usize = 100;

impl Store<'_> {
    /// Returns the identity of a token. `None` if it has no entity, or that was deleted.
    ///
    /// The alias of the token's login has the metadata of that login. So a job never gets the
    /// claims of a later job with the same alias.
    pub fn identity_of(&mut self, token: &TokenRecord) -> Result<Option<Identity>, ApiError> {
        let Some(mut entity) = self.entity_or_successor(&token.entity_id)? else { return Ok(None) };
        if let Some(login) = &token.login_alias
            && let Some(alias) = entity.alias_mut(&login.mount_accessor)
        {
            alias.metadata.clone_from(&login.metadata);
        }
        self.identity(entity).map(Some)
    }

    /// Returns the entity that has an alias. Creates both if there is none.
    ///
    /// # Errors
    /// [`ApiError::Forbidden`] if the entity is disabled.
    pub fn entity_for_alias(&mut self, mount_accessor: &str, name: &str) -> Result<Entity, ApiError> {
        if name.is_empty() || name.len() > MAX_ALIAS_BYTES {
            return Err(ApiError::invalid("the name of an alias must have 1 to 4096 bytes"));
        }
        let Some(id) = self.id_by_alias(Kind::Entity, mount_accessor, name)? else {
            let mut entity = Entity::new(self.now_ms());
            entity.aliases.push(Alias::new(mount_accessor, name, self.now_ms()));
            self.save_entity(&mut entity)?;
            return Ok(entity);
        };
        // The index and the entity are written together. They differ if a write came between the
        // two reads, and then the transaction runs again.
        let entity =
            self.entity(&id)?.ok_or_else(|| ApiError::Busy("the entity has changed; try again".into()))?;
        if entity.disabled { Err(ApiError::unauthenticated()) } else { Ok(entity) }
    }

    /// Returns the identity as it would be after a login with these groups. Writes nothing.
    pub fn preview_login(
        &mut self,
        mut entity: Entity,
        mount_accessor: &str,
        groups: &[String],
    ) -> Result<Identity, ApiError> {
        self.set_external_groups(&mut entity, mount_accessor, groups)?;
        self.identity(entity)
    }

    /// Stores the metadata and the groups of a login. Writes nothing if they are the same as before.
    pub fn record_login(
        &mut self,
        mut entity: Entity,
        login: &LoginAlias,
        groups: &[String],
    ) -> Result<Identity, ApiError> {
        let alias = entity.alias_mut(&login.mount_accessor);
        if let Some(alias) = alias.filter(|alias| alias.metadata != login.metadata) {
            alias.metadata.clone_from(&login.metadata);
            alias.updated_ms = self.now_ms();
        }
        self.set_external_groups(&mut entity, &login.mount_accessor, groups)?;
        self.save_entity(&mut entity)?;
        self.identity(entity)
    }

    /// Replaces the external groups that the entity of a token has through the token's login.
    pub fn renew_groups(&mut self, token: &TokenRecord, groups: &[String]) -> Result<(), ApiError> {
        let Some(login) = &token.login_alias else { return Ok(()) };
        let Some(mut entity) = self.entity_or_successor(&token.entity_id)? else { return Ok(()) };
        // An operator may have given the entity another account at this mount.
        let alias = entity.alias(&login.mount_accessor);
        if alias.is_some_and(|alias| fold_alias(&alias.name) == fold_alias(&login.name)) {
            let old = entity.clone();
            self.set_external_groups(&mut entity, &login.mount_accessor, groups)?;
            self.check_renewed_groups(&old, &entity)?;
        }
        self.save_entity(&mut entity)
    }

    /// Replaces the groups of the alias at one mount with those that have these names there.
    fn set_external_groups(
        &mut self,
        entity: &mut Entity,
        mount_accessor: &str,
        names: &[String],
    ) -> Result<(), ApiError> {
        let Some(alias) = entity.alias_mut(mount_accessor) else { return Ok(()) };
        let matched = self.read_groups(|store| {
            let mut matched = BTreeMap::new();
            for name in names {
                let Some(id) = store.id_by_alias(Kind::Group, mount_accessor, name)? else { continue };
                matched.extend(store.group(&id)?.and_then(|group| group.alias).map(|found| (id, found.id)));
            }
            Ok(matched)
        })?;
        let old = std::mem::take(&mut alias.groups);
        let mut added = 0;
        for (id, group_alias_id) in matched {
            let was_listed =
                old.get(&id).is_some_and(|it| it.is_listed && it.group_alias_id == group_alias_id);
            added += usize::from(!was_listed);
            let is_listed = was_listed || added <= MAX_MEMBER_ENTRIES_PER_LOGIN;
            alias.groups.insert(id, Membership { group_alias_id, is_listed });
        }
        Ok(())
    }
}
