//! Groups, their members, and how the groups of an entity are found.
//!
//! A transaction can write only a few hundred records, but one request can set all members of a
//! group. So only the members of a small group have its id in their records. The large groups are
//! listed in the [`Structure`], and an entity is searched in each of them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bincode::{Decode, Encode};

use super::{
    Alias, Entity, Identity, Kind, Store,
    store::{IndexPaths, Marker, full_path},
};
use crate::{
    barrier::MountId,
    logical::{ApiError, record::record, uuid},
    state::Cacheable,
};

/// Folder with the members of external groups, by the id of the group's alias.
pub(super) const EXTERNAL: &str = "external";
/// Folder with the ids of deleted group aliases, whose folders in [`EXTERNAL`] are garbage.
const GARBAGE: &str = "garbage";
const MEMBERS: &str = "members";
const STRUCTURE: [&str; 1] = ["structure"];
/// Maximum number of entities in a small group.
const MAX_SMALL_GROUP_SIZE: usize = 64;
/// Number of records that one step of the garbage collection deletes.
const GARBAGE_BATCH: usize = 100;

/// A set of entities and other groups.
#[derive(Clone, Default, Encode, Decode)]
pub struct Group {
    /// A UUID.
    pub id: String,
    /// The name. No other group has it, in any case.
    pub name: String,
    /// Whether logins decide who is a member, and not an operator.
    pub external: bool,
    /// Policies that all tokens of the members have.
    pub policies: Vec<String>,
    /// Metadata from an operator.
    pub metadata: BTreeMap<String, String>,
    /// For an external group: its name at an auth mount.
    pub alias: Option<GroupAlias>,
    /// Number of changes.
    pub modify_index: u64,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Time of the last change in milliseconds since the Unix epoch.
    pub updated_ms: u64,
}
record!(Group);

/// The name of an external group at an auth mount.
#[derive(Clone, Encode, Decode)]
pub struct GroupAlias {
    /// A UUID.
    pub id: String,
    /// The name of the group at the identity server.
    pub name: String,
    /// The accessor of the mount.
    pub mount_accessor: String,
    /// Creation time in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// Time of the last change in milliseconds since the Unix epoch.
    pub updated_ms: u64,
}

/// The ids of the entities in an internal group, sorted. Some may have been deleted.
#[derive(Clone, Default, Encode, Decode)]
struct Members(Vec<[u8; 16]>);
record!(Members);

/// The hierarchy of all groups and the list of the large ones, in one record.
#[derive(Clone, Default, Encode, Decode)]
struct Structure {
    /// The groups that a group is a member of, by its id. They form no cycle.
    parents: BTreeMap<String, BTreeSet<String>>,
    /// The internal groups whose members do not have the id of the group.
    large: BTreeSet<String>,
}
record!(Structure);

impl Cacheable for Members {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }
}

impl Cacheable for Structure {
    type Stored = Self;

    fn parse(stored: Self) -> Result<Self, ApiError> {
        Ok(stored)
    }
}

impl Members {
    fn ids(&self) -> BTreeSet<String> {
        self.0.iter().map(uuid::format).collect()
    }

    fn of(ids: &BTreeSet<String>) -> Self {
        // The text of a UUID sorts like its bytes.
        Self(ids.iter().filter_map(|id| uuid::parse(id)).collect())
    }

    fn contains(&self, id: &str) -> bool {
        uuid::parse(id).is_some_and(|id| self.0.binary_search(&id).is_ok())
    }
}

impl Structure {
    /// Returns these groups and all that they are members of, directly or not.
    fn with_ancestors(&self, mut ids: BTreeSet<String>) -> BTreeSet<String> {
        let mut open: Vec<String> = ids.iter().cloned().collect();
        while let Some(id) = open.pop() {
            for parent in self.parents.get(&id).into_iter().flatten() {
                if ids.insert(parent.clone()) {
                    open.push(parent.clone());
                }
            }
        }
        ids
    }

    fn remove_children(&mut self, id: &str) {
        self.parents.retain(|_, parents| {
            parents.remove(id);
            !parents.is_empty()
        });
    }
}

impl Group {
    /// Creates a group with a new id. It gets a name when it is saved without one.
    pub fn new(external: bool, now_ms: u64) -> Self {
        Self { id: uuid::random(), external, created_ms: now_ms, ..Self::default() }
    }

    /// Whether the latest login of an account has named this external group.
    fn has_external_member(&self, account: &Alias) -> bool {
        let (Some(own), Some(membership)) = (&self.alias, account.groups.get(&self.id)) else { return false };
        own.mount_accessor == account.mount_accessor && own.id == membership.group_alias_id
    }

    /// Returns the index entries that lead to the group.
    fn index(&self) -> IndexPaths {
        let mut index = Kind::Group.name_entries(&self.name);
        if let Some(alias) = &self.alias {
            index.extend(Kind::Group.alias_entries(&alias.id, &alias.mount_accessor, &alias.name));
        }
        index
    }
}

impl Store<'_> {
    /// Reads a group.
    pub fn group(&mut self, id: &str) -> Result<Option<Group>, ApiError> {
        self.get(&[Kind::Group.name(), id])
    }

    fn structure(&mut self) -> Result<Arc<Structure>, ApiError> {
        Ok(self.cached(&STRUCTURE)?.unwrap_or_default())
    }

    fn members(&mut self, group_id: &str) -> Result<Option<Arc<Members>>, ApiError> {
        self.cached(&[MEMBERS, group_id])
    }

    /// Returns the ids of the internal groups that have an entity as a member.
    fn internal_groups(&mut self, entity: &Entity) -> Result<BTreeSet<String>, ApiError> {
        let mut ids = entity.group_ids.clone();
        for id in &self.structure()?.large {
            if self.members(id)?.is_some_and(|members| members.contains(&entity.id)) {
                ids.insert(id.clone());
            }
        }
        Ok(ids)
    }

    /// Finds the groups of an entity. The commit fails if any group changes.
    pub fn identity(&mut self, entity: Entity) -> Result<Identity, ApiError> {
        self.read_groups(|store| {
            let mut direct_group_ids = store.internal_groups(&entity)?;
            let mut external = BTreeMap::new();
            for alias in entity.aliases.iter().filter(|alias| !alias.groups.is_empty()) {
                // No login at a disabled mount could ever end these memberships.
                if !store.is_mount_enabled(&alias.mount_accessor)? {
                    continue;
                }
                for id in alias.groups.keys() {
                    if let Some(group) = store.group(id)?.filter(|group| group.has_external_member(alias)) {
                        direct_group_ids.insert(id.clone());
                        external.insert(id.clone(), group);
                    }
                }
            }
            let mut groups = Vec::new();
            for id in store.structure()?.with_ancestors(direct_group_ids.clone()) {
                match external.remove(&id) {
                    Some(group) => groups.push(group),
                    None => groups.extend(store.group(&id)?),
                }
            }
            Ok(Identity { entity, groups, direct_group_ids })
        })
    }

    /// Writes a group and its index entries. The caller has checked that its names are free.
    pub fn save_group(&mut self, group: &mut Group) -> Result<(), ApiError> {
        let old = self.group(&group.id)?;
        if group.name.is_empty() {
            group.name = self.unused_name(Kind::Group)?;
        }
        group.updated_ms = self.now_ms();
        group.modify_index += 1;
        self.report(Kind::Group, if old.is_some() { "update" } else { "create" }, &group.id);
        self.update_index(&old.as_ref().map(Group::index).unwrap_or_default(), &group.index(), &group.id)?;
        let kept = group.alias.as_ref().map(|alias| &alias.id);
        if let Some(removed) = old.and_then(|old| old.alias).filter(|alias| Some(&alias.id) != kept) {
            self.put(&[GARBAGE, &removed.id], &Marker)?;
        }
        self.touch_epoch()?;
        self.put(&[Kind::Group.name(), &group.id], group)
    }

    /// Deletes a group with its alias. Its members lose its policies and those of its parents.
    pub fn delete_group(&mut self, id: &str) -> Result<(), ApiError> {
        let Some(group) = self.group(id)? else { return Ok(()) };
        self.set_member_entities(id, &BTreeSet::new())?;
        self.delete(&[MEMBERS, id])?;
        let mut structure = Arc::unwrap_or_clone(self.structure()?);
        structure.remove_children(id);
        structure.parents.remove(id);
        self.put(&STRUCTURE, &structure)?;
        if let Some(alias) = &group.alias {
            self.put(&[GARBAGE, &alias.id], &Marker)?;
        }
        self.report(Kind::Group, "delete", id);
        self.update_index(&group.index(), &IndexPaths::new(), id)?;
        self.delete(&[Kind::Group.name(), id])
    }

    /// Replaces the entities in an internal group.
    ///
    /// # Errors
    /// [`ApiError::Refused`] if one does not exist.
    pub fn set_member_entities(&mut self, group_id: &str, ids: &BTreeSet<String>) -> Result<(), ApiError> {
        self.touch_epoch()?;
        // An entity that is deleted meanwhile does no harm.
        self.without_dependency(|store| {
            ids.iter().try_for_each(|id| match store.entity(id)? {
                Some(_) => Ok(()),
                None => Err(ApiError::Refused(format!("invalid entity ID \"{id:.36}\""))),
            })
        })?;
        let structure = self.structure()?;
        let (was_large, is_large) = (structure.large.contains(group_id), ids.len() > MAX_SMALL_GROUP_SIZE);
        let old = self.members(group_id)?.filter(|_| !was_large).map(|old| old.ids()).unwrap_or_default();
        let new = if is_large { BTreeSet::new() } else { ids.clone() };
        for id in old.union(&new) {
            let Some(mut entity) = self.entity(id)? else { continue };
            let is_changed = match new.contains(id) {
                true => entity.group_ids.insert(group_id.to_owned()),
                false => entity.group_ids.remove(group_id),
            };
            if is_changed {
                self.put(&[Kind::Entity.name(), id], &entity)?;
            }
        }
        if was_large != is_large {
            let mut structure = Arc::unwrap_or_clone(structure);
            structure.large.retain(|id| id != group_id);
            structure.large.extend(is_large.then(|| group_id.to_owned()));
            self.put(&STRUCTURE, &structure)?;
        }
        self.put(&[MEMBERS, group_id], &Members::of(ids))
    }

    /// Replaces the groups in an internal group.
    ///
    /// # Errors
    /// If one does not exist, or would be a member of itself.
    pub fn set_member_groups(&mut self, group_id: &str, ids: &BTreeSet<String>) -> Result<(), ApiError> {
        self.touch_epoch()?;
        let mut structure = Arc::unwrap_or_clone(self.structure()?);
        structure.remove_children(group_id);
        let ancestors = structure.with_ancestors(BTreeSet::from([group_id.to_owned()]));
        for id in ids {
            if id == group_id {
                let why = format!("member group ID \"{id}\" is same as the ID of the group");
                return Err(ApiError::Refused(why));
            }
            if ancestors.contains(id) {
                let why = format!("cyclic relationship detected for member group ID \"{id}\"");
                return Err(ApiError::invalid(why));
            }
            if self.without_dependency(|store| store.group(id))?.is_none() {
                return Err(ApiError::Refused(format!("invalid member group ID \"{id:.36}\"")));
            }
            structure.parents.entry(id.clone()).or_default().insert(group_id.to_owned());
        }
        // As in Vault, this is a change of the member, too. Only its `modify_index` shows that.
        let old = BTreeSet::from_iter(self.member_group_ids(group_id)?);
        for id in old.symmetric_difference(ids).take(MAX_SMALL_GROUP_SIZE) {
            if let Some(member) = self.group(id)? {
                self.put(
                    &[Kind::Group.name(), id],
                    &Group { modify_index: member.modify_index + 1, ..member },
                )?;
            }
        }
        self.put(&STRUCTURE, &structure)
    }

    /// Replaces `from` with `to` in all internal groups. The caller saves `to`.
    pub fn move_memberships(&mut self, from: &Entity, to: &mut Entity) -> Result<(), ApiError> {
        for group_id in self.read_groups(|store| store.internal_groups(from))? {
            let mut ids = self.members(&group_id)?.unwrap_or_default().ids();
            ids.remove(&from.id);
            ids.insert(to.id.clone());
            self.put(&[MEMBERS, &group_id], &Members::of(&ids))?;
        }
        to.group_ids.extend(from.group_ids.iter().cloned());
        self.touch_epoch()
    }

    /// Returns the ids of the entities in a group, sorted. `None` if it has never had a list.
    pub fn member_entity_ids(&mut self, group: &Group) -> Result<Option<Vec<String>>, ApiError> {
        let listed: Option<BTreeSet<String>> = match &group.alias {
            Some(alias) if !self.is_mount_enabled(&alias.mount_accessor)? => None,
            Some(alias) => {
                // Logins change the folder all the time, so the transaction does not depend on it.
                let names =
                    self.txn.some_names(MountId::VAULT, &full_path(&[EXTERNAL, &alias.id]), usize::MAX)?;
                (!names.is_empty()).then(|| names.into_iter().map(|entry| entry.name).collect())
            }
            None => self.members(&group.id)?.map(|members| members.ids()),
        };
        let Some(listed) = listed else { return Ok(None) };
        let is_large = self.structure()?.large.contains(&group.id);
        let is_member = |entity: Entity| {
            is_large
                || entity.group_ids.contains(&group.id)
                || entity.aliases.iter().any(|alias| group.has_external_member(alias))
        };
        let mut ids = Vec::new();
        for id in listed {
            if self.without_dependency(|store| store.entity(&id))?.is_some_and(is_member) {
                ids.push(id);
            }
        }
        Ok(Some(ids))
    }

    /// Returns the number of entities in a group. For a large one it may include deleted entities.
    pub fn member_count(&mut self, group: &Group) -> Result<u64, ApiError> {
        if let Some(alias) = &group.alias {
            if !self.is_mount_enabled(&alias.mount_accessor)? {
                return Ok(0);
            }
            return self.txn.count(MountId::VAULT, &full_path(&[EXTERNAL, &alias.id]));
        }
        Ok(match self.members(&group.id)?.map_or(0, |members| members.0.len()) {
            count if count > MAX_SMALL_GROUP_SIZE => count,
            _ => self.member_entity_ids(group)?.map_or(0, |ids| ids.len()),
        } as u64)
    }

    /// Returns the ids of the groups that are direct members of a group.
    pub fn member_group_ids(&mut self, id: &str) -> Result<Vec<String>, ApiError> {
        let structure = self.structure()?;
        let children = structure.parents.iter().filter(|(_, parents)| parents.contains(id));
        Ok(children.map(|(child, _)| child.clone()).collect())
    }

    /// Returns the ids of the groups that have a group as a direct member.
    pub fn parent_group_ids(&mut self, id: &str) -> Result<Vec<String>, ApiError> {
        Ok(self.structure()?.parents.get(id).into_iter().flatten().cloned().collect())
    }

    /// Deletes some entries for the members of deleted group aliases. True if there may be more.
    pub fn collect_garbage(&mut self) -> Result<bool, ApiError> {
        let Some(alias) = self.txn.some_names(MountId::VAULT, &full_path(&[GARBAGE]), 1)?.pop() else {
            return Ok(false);
        };
        let alias_id = alias.name.as_str();
        // An alias that has moved to another group is still in use.
        let entries = match self.id_by_alias_id(Kind::Group, alias_id)? {
            Some(_) => Vec::new(),
            None => self.txn.some_names(MountId::VAULT, &full_path(&[EXTERNAL, alias_id]), GARBAGE_BATCH)?,
        };
        if entries.is_empty() {
            self.delete(&[GARBAGE, alias_id])?;
        }
        entries.iter().try_for_each(|entry| self.delete(&[EXTERNAL, alias_id, &entry.name]))?;
        Ok(true)
    }
}
