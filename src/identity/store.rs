//! Access to the records of entities and groups, and their indexes.

use std::{collections::BTreeSet, sync::Arc};

use bincode::{Decode, Encode};
use keystead_storage::RecordKey;

use crate::{
    barrier::MountId,
    logical::{
        ApiError, Page,
        record::{Record, record},
    },
    secret::random_array,
    state::{Cacheable, ListEntry, MOUNTS_PATH, MountTable, ParsedCache, Transaction, record_key},
};

const FOLDER: &str = "identity";
const EPOCH: [&str; 1] = ["epoch"];
/// Maximum length of a name in bytes.
const MAX_NAME_BYTES: usize = 1_024;

/// Entities or groups. Each kind has these folders, here for entities:
///
/// - `entity/<id>`: the records.
/// - `entity-name/<name>`: the index by name.
/// - `entity-lowercase/<name>`: the same in lower case, for the names that have capitals.
/// - `entity-alias/<id>`: the index by the id of an alias.
/// - `entity-login/<mount accessor>/<hash of the name>`: the index by the name of an alias.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Entities.
    Entity,
    /// Groups.
    Group,
}

/// The paths of index entries.
pub(super) type IndexPaths = BTreeSet<Vec<String>>;

impl Kind {
    /// `entity` or `group`. It is also the folder of the records.
    pub fn name(self) -> &'static str {
        match self {
            Self::Entity => "entity",
            Self::Group => "group",
        }
    }

    /// The folder that lists all names.
    pub fn names_folder(self) -> String {
        format!("{}-name", self.name())
    }

    /// The folder that lists the ids of all aliases.
    pub fn aliases_folder(self) -> String {
        format!("{}-alias", self.name())
    }

    fn lowercase_entry(self, name: &str) -> Vec<String> {
        vec![format!("{}-lowercase", self.name()), name.to_lowercase()]
    }

    fn login_entry(self, mount_accessor: &str, name: &str) -> Vec<String> {
        // A name from another server can be longer than a segment of a path.
        let hash = blake3::hash(fold_alias(name).as_bytes());
        vec![format!("{}-login", self.name()), mount_accessor.to_owned(), hex::encode(hash.as_bytes())]
    }

    /// Returns the index entries of a name.
    pub(super) fn name_entries(self, name: &str) -> IndexPaths {
        let mut entries = IndexPaths::from([vec![self.names_folder(), name.to_owned()]]);
        entries.extend((name != name.to_lowercase()).then(|| self.lowercase_entry(name)));
        entries
    }

    /// Returns the index entries of an alias.
    pub(super) fn alias_entries(self, id: &str, mount_accessor: &str, name: &str) -> [Vec<String>; 2] {
        [vec![self.aliases_folder(), id.to_owned()], self.login_entry(mount_accessor, name)]
    }
}

/// An index entry: the id of an entity or group.
#[derive(Encode, Decode)]
pub(super) struct IndexEntry(pub String);
record!(IndexEntry);

/// An empty record. Readers use only its existence or its version.
#[derive(Encode, Decode)]
pub(super) struct Marker;
record!(Marker);

/// The accessors of the enabled auth mounts.
struct AuthAccessors(BTreeSet<String>);

impl Cacheable for AuthAccessors {
    type Stored = MountTable;

    fn parse(table: MountTable) -> Result<Self, ApiError> {
        Ok(Self(table.auth_methods().map(|mount| mount.accessor.clone()).collect()))
    }
}

/// The entities and groups as a transaction sees them. Names match without regard to case.
pub struct Store<'a> {
    pub(super) txn: &'a mut Transaction,
    cache: Option<&'a ParsedCache>,
}

impl<'a> Store<'a> {
    /// Creates the store of a transaction.
    pub fn new(txn: &'a mut Transaction) -> Self {
        Self { txn, cache: None }
    }

    /// Like [`new`](Self::new), with a cache for the large records from which groups are found.
    pub fn with_cache(txn: &'a mut Transaction, cache: &'a ParsedCache) -> Self {
        Self { txn, cache: Some(cache) }
    }

    /// Cluster time of the transaction in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.txn.now_ms()
    }

    /// Returns the cluster time of the latest recovery from a lost quorum. 0 if there was none.
    pub fn recovered_ms(&mut self) -> Result<u64, ApiError> {
        crate::state::restores::recovered_ms(self.txn)
    }

    /// Number of records that the transaction writes so far.
    pub fn write_count(&self) -> usize {
        self.txn.write_count()
    }

    /// Reads a record below the folder `identity`. A path with an impossible name has none.
    pub fn get<T: Record>(&mut self, path: &[&str]) -> Result<Option<T>, ApiError> {
        if path.iter().any(|name| name.is_empty() || name.len() > 2 * MAX_NAME_BYTES) {
            return Ok(None);
        }
        self.txn.load(&full_path(path))
    }

    /// Writes a record below the folder `identity`.
    pub fn put<T: Record>(&mut self, path: &[&str], record: &T) -> Result<(), ApiError> {
        self.txn.store(&full_path(path), record)
    }

    /// Deletes a record below the folder `identity`, if it exists.
    pub fn delete(&mut self, path: &[&str]) -> Result<(), ApiError> {
        self.txn.delete(MountId::VAULT, &full_path(path))
    }

    /// Lists all names in a folder below `identity`, sorted.
    pub fn list(&mut self, folder: &[&str]) -> Result<Vec<ListEntry>, ApiError> {
        self.list_page(folder, &Page::default())
    }

    /// Lists the names in a folder that are on a page, sorted.
    pub fn list_page(&mut self, folder: &[&str], page: &Page) -> Result<Vec<ListEntry>, ApiError> {
        self.txn.list_page(MountId::VAULT, &full_path(folder), page)
    }

    /// Runs `read`. The commit does not depend on the records that it reads, which can be many.
    pub fn without_dependency<T>(&mut self, read: impl FnOnce(&mut Store<'_>) -> T) -> T {
        let cache = self.cache;
        self.txn.without_dependency(|txn| read(&mut Store { txn, cache }))
    }

    /// Runs `read`, which reads any number of groups. The commit fails if any group changes.
    pub(super) fn read_groups<T>(
        &mut self,
        read: impl FnOnce(&mut Store<'_>) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        self.get::<Marker>(&EPOCH)?;
        self.without_dependency(read)
    }

    /// Marks a change of a group, which outdates the cached ACLs on all nodes.
    ///
    /// It reads the epoch, too, so that changes of groups happen one after the other.
    pub(super) fn touch_epoch(&mut self) -> Result<(), ApiError> {
        self.get::<Marker>(&EPOCH)?;
        self.put(&EPOCH, &Marker)
    }

    /// Creates the epoch if it is missing. A read that depends on an absent record is slower.
    pub(super) fn create_epoch(&mut self) -> Result<(), ApiError> {
        if self.get::<Marker>(&EPOCH)?.is_some() { Ok(()) } else { self.touch_epoch() }
    }

    /// Whether the auth mount with this accessor is enabled.
    pub(super) fn is_mount_enabled(&mut self, accessor: &str) -> Result<bool, ApiError> {
        let enabled = match self.cache {
            Some(cache) => cache.get(MountId::VAULT, &MOUNTS_PATH, self.txn)?,
            None => Some(Arc::new(AuthAccessors::parse(MountTable::load(self.txn)?)?)),
        };
        Ok(enabled.is_some_and(|enabled| enabled.0.contains(accessor)))
    }

    /// Marks that an auth mount was disabled or restored, which changes its external groups.
    pub fn auth_mounts_changed(&mut self) -> Result<(), ApiError> {
        // Without the epoch there are no entities, and some nodes may not know this folder.
        if self.get::<Marker>(&EPOCH)?.is_some() { self.touch_epoch() } else { Ok(()) }
    }

    /// Returns the keys of the two records that change whenever the identity of an entity changes.
    pub fn identity_keys(&self, entity_id: &str) -> Result<[RecordKey; 2], ApiError> {
        let key = |path: &[&str]| record_key(self.txn.barrier(), MountId::VAULT, &full_path(path));
        Ok([key(&[Kind::Entity.name(), entity_id])?, key(&EPOCH)?])
    }

    /// Like [`get`](Self::get), from the cache if the store has one.
    pub(super) fn cached<T>(&mut self, path: &[&str]) -> Result<Option<Arc<T>>, ApiError>
    where
        T: Record + Cacheable,
    {
        match self.cache {
            Some(cache) => cache.get(MountId::VAULT, &full_path(path), self.txn),
            None => Ok(self.get(path)?.map(Arc::new)),
        }
    }

    fn target(&mut self, entry: &[String]) -> Result<Option<String>, ApiError> {
        Ok(self.get::<IndexEntry>(&borrowed(entry))?.map(|target| target.0))
    }

    /// Returns the id of the entity or group with this name.
    pub fn id_by_name(&mut self, kind: Kind, name: &str) -> Result<Option<String>, ApiError> {
        match self.target(&[kind.names_folder(), name.to_lowercase()])? {
            None => self.target(&kind.lowercase_entry(name)),
            found => Ok(found),
        }
    }

    /// Returns the id of the entity or group that has the alias with this id.
    pub fn id_by_alias_id(&mut self, kind: Kind, alias_id: &str) -> Result<Option<String>, ApiError> {
        self.target(&[kind.aliases_folder(), alias_id.to_owned()])
    }

    /// Returns the id of the entity or group that has an alias with this name at a mount.
    pub fn id_by_alias(
        &mut self,
        kind: Kind,
        mount_accessor: &str,
        name: &str,
    ) -> Result<Option<String>, ApiError> {
        self.target(&kind.login_entry(mount_accessor, name))
    }

    /// Records that an object with this id is imported. Returns whether that has happened before.
    pub fn record_import(&mut self, id: &str) -> Result<bool, ApiError> {
        let was_imported = self.get::<Marker>(&["imported", id])?.is_some();
        self.put(&["imported", id], &Marker).map(|()| was_imported)
    }

    /// Generates a name that is not in use, such as `entity_0a1b2c3d`.
    pub(super) fn unused_name(&mut self, kind: Kind) -> Result<String, ApiError> {
        loop {
            let suffix: [u8; 4] = random_array();
            let name = format!("{}_{}", kind.name(), hex::encode(suffix));
            if self.id_by_name(kind, &name)?.is_none() {
                return Ok(name);
            }
        }
    }

    /// Checks that the entity or group `id` can have a name.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if another one has it, or if no path could name it.
    pub fn check_name(&mut self, kind: Kind, id: &str, name: &str) -> Result<(), ApiError> {
        if name.len() > MAX_NAME_BYTES || name.chars().any(char::is_control) || name.ends_with('/') {
            return Err(ApiError::invalid(
                "a name must be printable text of at most 1024 bytes, without a final \"/\"",
            ));
        }
        match (self.id_by_name(kind, name)?.is_some_and(|owner| owner != id), kind) {
            (false, _) => Ok(()),
            (true, Kind::Entity) => Err(ApiError::invalid(format!("entity name '{name}' is already in use"))),
            (true, Kind::Group) => Err(ApiError::invalid("group name is already in use")),
        }
    }

    /// Replaces the index entries `old` with `new`, which lead to `id`.
    pub(super) fn update_index(
        &mut self,
        old: &IndexPaths,
        new: &IndexPaths,
        id: &str,
    ) -> Result<(), ApiError> {
        for entry in old.difference(new) {
            self.delete(&borrowed(entry))?;
        }
        new.difference(old).try_for_each(|entry| self.put(&borrowed(entry), &IndexEntry(id.to_owned())))
    }

    /// Counts and logs a change of an entity or group, once it is committed.
    pub(super) fn report(&mut self, kind: Kind, change: &'static str, id: &str) {
        let (kind, id) = (kind.name(), id.to_owned());
        self.txn.after_commit(move || {
            metrics::counter!("keystead_identity_changes_total", "kind" => kind, "change" => change)
                .increment(1);
            tracing::debug!(kind, change, id, "identity changed");
        });
    }
}

/// Converts the name of an alias to the form in which its upper and lower case are equal.
///
/// Clients can often choose their names at an identity server. So a character that is not the capital
/// of its lower case stays: the Kelvin sign (U+212A) must not give the entity of a name with `k`.
pub fn fold_alias(name: &str) -> String {
    let fold = |c: char| c.to_lowercase().find(|lower| lower.to_uppercase().eq([c])).unwrap_or(c);
    name.chars().map(fold).collect()
}

pub(super) fn full_path<'p>(path: &[&'p str]) -> Vec<&'p str> {
    [&[FOLDER], path].concat()
}

fn borrowed(path: &[String]) -> Vec<&str> {
    path.iter().map(String::as_str).collect()
}
