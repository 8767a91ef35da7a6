//! Entities and their aliases.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};

use super::{
    Kind, Store,
    groups::EXTERNAL,
    store::{IndexEntry, IndexPaths},
};
use crate::logical::{ApiError, record::record, uuid};

/// Folder of the index entries that lead from the id of a merged entity to its successor.
const MERGED: &str = "merged";
/// Number of writes after which a transaction stops deleting outdated entries in [`EXTERNAL`].
const MAX_CLEANUP_WRITES: usize = 100;

/// A person or workload.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Entity {
    /// A UUID.
    pub id: String,
    /// The name. No other entity has it, in any case.
    pub name: String,
    /// Metadata from an operator.
    pub metadata: BTreeMap<String, String>,
    /// Policies that all tokens of the entity have.
    pub policies: Vec<String>,
    /// Whether its logins and tokens are refused.
    pub disabled: bool,
    /// Its accounts, at most one for each mount.
    pub aliases: Vec<Alias>,
    /// The entities that were merged into this one. Their tokens belong to it.
    pub merged_entity_ids: Vec<String>,
    /// Its internal groups, except the large ones.
    pub(super) group_ids: BTreeSet<String>,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Time of the last change in milliseconds since the Unix epoch.
    pub updated_ms: u64,
}
record!(Entity);

/// The account of an entity at one auth mount.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Alias {
    /// A UUID.
    pub id: String,
    /// The name of the client at the mount.
    pub name: String,
    /// The accessor of the mount.
    pub mount_accessor: String,
    /// Metadata from the latest login.
    pub metadata: BTreeMap<String, String>,
    /// Metadata from an operator.
    pub custom_metadata: BTreeMap<String, String>,
    /// Whether an operator has created the alias, and not a login.
    pub is_manual: bool,
    /// The entities that had the alias before a merge.
    pub merged_from_ids: Vec<String>,
    /// The external groups of the latest login or renewal, by their ids.
    pub(super) groups: BTreeMap<String, Membership>,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Time of the last change in milliseconds since the Unix epoch.
    pub updated_ms: u64,
}

/// The membership in an external group.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(super) struct Membership {
    /// The group alias that has matched. The membership ends when the group loses it.
    pub group_alias_id: String,
    /// Whether [`EXTERNAL`] has the entry.
    pub is_listed: bool,
}

impl Alias {
    /// Creates an alias with a new id.
    pub fn new(mount_accessor: &str, name: &str, now_ms: u64) -> Self {
        Self {
            id: uuid::random(),
            name: name.to_owned(),
            mount_accessor: mount_accessor.to_owned(),
            created_ms: now_ms,
            updated_ms: now_ms,
            ..Self::default()
        }
    }

    /// Drops what logins have stored, because the alias now stands for another account.
    pub fn forget_logins(&mut self) {
        self.metadata.clear();
        self.groups.clear();
    }
}

impl Entity {
    /// Creates an entity with a new id. It gets a name when it is saved without one.
    pub fn new(now_ms: u64) -> Self {
        Self { id: uuid::random(), created_ms: now_ms, ..Self::default() }
    }

    /// Returns the alias at a mount.
    pub fn alias(&self, mount_accessor: &str) -> Option<&Alias> {
        self.aliases.iter().find(|alias| alias.mount_accessor == mount_accessor)
    }

    pub(super) fn alias_mut(&mut self, mount_accessor: &str) -> Option<&mut Alias> {
        self.aliases.iter_mut().find(|alias| alias.mount_accessor == mount_accessor)
    }

    /// Returns the index entries that lead to the entity.
    fn index(&self) -> IndexPaths {
        let mut index = Kind::Entity.name_entries(&self.name);
        for alias in &self.aliases {
            index.extend(Kind::Entity.alias_entries(&alias.id, &alias.mount_accessor, &alias.name));
            let listed = alias.groups.values().filter(|membership| membership.is_listed);
            index.extend(
                listed.map(|it| vec![EXTERNAL.to_owned(), it.group_alias_id.clone(), self.id.clone()]),
            );
        }
        index.extend(self.merged_entity_ids.iter().map(|id| vec![MERGED.to_owned(), id.clone()]));
        index
    }
}

impl Store<'_> {
    /// Reads an entity.
    pub fn entity(&mut self, id: &str) -> Result<Option<Entity>, ApiError> {
        self.get(&[Kind::Entity.name(), id])
    }

    /// Reads an entity, or the one into which it was merged.
    pub fn entity_or_successor(&mut self, id: &str) -> Result<Option<Entity>, ApiError> {
        if let Some(entity) = self.entity(id)? {
            return Ok(Some(entity));
        }
        match self.get::<IndexEntry>(&[MERGED, id])? {
            Some(IndexEntry(successor)) => self.entity(&successor),
            None => Ok(None),
        }
    }

    /// Writes an entity and its index entries, if it has changed.
    ///
    /// The caller has checked that its name and its aliases are free.
    pub fn save_entity(&mut self, entity: &mut Entity) -> Result<(), ApiError> {
        let old = self.entity(&entity.id)?;
        if old.as_ref() == Some(&*entity) {
            return Ok(());
        }
        if entity.name.is_empty() {
            entity.name = self.unused_name(Kind::Entity)?;
        }
        entity.updated_ms = self.now_ms();
        self.create_epoch()?;
        self.report(Kind::Entity, if old.is_some() { "update" } else { "create" }, &entity.id);
        self.update_entity_index(
            old.as_ref().map(Entity::index).unwrap_or_default(),
            &entity.index(),
            &entity.id,
        )?;
        self.put(&[Kind::Entity.name(), &entity.id], entity)
    }

    /// Deletes an entity with its aliases. Its tokens are refused from then on.
    ///
    /// Its id stays in the lists of its groups, whose readers skip it.
    pub fn delete_entity(&mut self, id: &str) -> Result<(), ApiError> {
        let Some(entity) = self.entity(id)? else { return Ok(()) };
        self.report(Kind::Entity, "delete", id);
        self.update_entity_index(entity.index(), &IndexPaths::new(), id)?;
        self.delete_mfa_secrets(id)?;
        self.delete(&[Kind::Entity.name(), id])
    }

    fn update_entity_index(
        &mut self,
        mut old: IndexPaths,
        new: &IndexPaths,
        id: &str,
    ) -> Result<(), ApiError> {
        // An entity can leave more groups than a transaction can write. Readers skip such entries.
        let mut writes = self.write_count();
        old.retain(|entry| {
            let is_cleanup = entry[0] == EXTERNAL && !new.contains(entry);
            writes += usize::from(is_cleanup);
            !is_cleanup || writes <= MAX_CLEANUP_WRITES
        });
        self.update_index(&old, new, id)
    }
}
