//! The transaction of a request: an optimistic view of the encrypted state that buffers writes.
//!
//! Engines see plaintext and names. On the request path, this is the only module that encrypts and
//! decrypts them.
//!
//! The transaction records the version of every record that it reads. The log entry carries these
//! versions as checks, so its writes apply only if nothing that the request has read changed since.
//! The versions also prove that all reads of a read-only request belong to one point in time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use keystead_limits::{FairQueue, Permit};
use keystead_raft::{Consensus, OLDEST_LEVEL};
use keystead_storage::{
    Check, Child, EncryptedState, FolderKey, RecordKey, RequestId, Safety, StorageError, Txn, Version, Write,
};
use metrics::Counter;

use super::{Preparation, preparation::Prepared};
use crate::{
    barrier::{Barrier, MountId, OpenValueError, RecordType},
    logical::{
        ApiError, Operation, Page, Response,
        record::{Record, kind},
    },
    secret::SecretBytes,
};

/// Maximum number of records that one request may write.
pub const MAX_WRITES: usize = 256;

type Report = Box<dyn FnOnce() + Send + Sync>;
/// Number of children that a listing reads from storage at a time.
const LIST_PAGE: usize = 1_000;
/// Maximum number of names in one listing.
const MAX_LISTED: usize = 1_000_000;
/// Number of names above which a listing needs a [`ListingPermit`].
const LONG_LISTING: usize = 4_000;
/// Limits long listings to two at a time. The longest takes about 200 MB of memory.
static LONG_LISTINGS: LazyLock<Arc<FairQueue>> = LazyLock::new(|| FairQueue::new(2));

/// An entry of a folder listing: the name of a record or of a subfolder.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListEntry {
    /// The name without a trailing slash.
    pub name: String,
    /// Whether it is a subfolder.
    pub folder: bool,
}

impl ListEntry {
    /// The bytes of the key that clients see. The key of a folder ends in a slash.
    fn key(&self) -> impl Iterator<Item = u8> {
        self.name.bytes().chain(self.folder.then_some(b'/'))
    }
}

/// Keeps the `limit` entries with the first keys, in any order.
fn keep_first(names: &mut Vec<ListEntry>, limit: usize) {
    if names.len() > limit {
        names.select_nth_unstable_by(limit, |one, other| one.key().cmp(other.key()));
        names.truncate(limit);
    }
}

/// Plaintext of a record, and its version. `None` if this transaction has written the record.
pub type Versioned = (SecretBytes, Option<Version>);

#[derive(Clone)]
enum Pending {
    Put { kind: RecordType, value: SecretBytes },
    Delete,
}

/// Number of barrier operations.
/// Vault also measures their duration, which would cost more than a read.
struct BarrierMetrics {
    gets: Counter,
    lists: Counter,
    puts: Counter,
    deletes: Counter,
}

static BARRIER: LazyLock<BarrierMetrics> = LazyLock::new(|| BarrierMetrics {
    gets: metrics::counter!("vault_barrier_get_count"),
    lists: metrics::counter!("vault_barrier_list_count"),
    puts: metrics::counter!("vault_barrier_put_count"),
    deletes: metrics::counter!("vault_barrier_delete_count"),
});

/// Permission for one request to list a folder with more than 4,000 names.
pub struct ListingPermit(#[expect(dead_code, reason = "it is held")] Permit);

impl ListingPermit {
    /// Waits for the permission to list a long folder. Client addresses take turns.
    /// `client` is the address and port of the client.
    ///
    /// # Errors
    /// [`ApiError::Busy`] if too many listings wait.
    pub async fn wait(client: &str) -> Result<Self, ApiError> {
        Ok(Self(LONG_LISTINGS.acquire(client).await?))
    }
}

/// Whether a transaction may list long folders.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listings {
    All,
    Short,
    /// Short folders only, and the request needs a long one.
    PermitNeeded,
}

/// An optimistic transaction on the encrypted state, for one request. See the text of this module.
pub struct Transaction {
    barrier: Arc<Barrier>,
    state: Arc<dyn EncryptedState>,
    now_ms: u64,
    feature_level: u32,
    start_index: u64,
    /// The records that were read, with their versions. `None` if there was no record.
    records: BTreeMap<RecordKey, Option<Version>>,
    /// Whether a read may have seen a newer state than that at `start_index`.
    may_have_read_newer: bool,
    /// The folders that were listed, with their versions. `None` if there was no folder.
    folders: BTreeMap<FolderKey, Option<Version>>,
    writes: BTreeMap<RecordKey, Pending>,
    /// Writes that are committed even if the request fails.
    kept_writes: BTreeMap<RecordKey, Pending>,
    is_deletion: bool,
    omits_response_of: Option<Operation>,
    /// Whether it is a read on any node, whose writes would be discarded.
    pub is_local_read: bool,
    /// Whether it runs a public route of an engine.
    pub is_public: bool,
    /// Whether it stores a new key, so that its response waits for the standby site.
    pub has_new_key: bool,
    /// Whether a record was encrypted with a newer key than `barrier` has.
    needs_newer_keys: bool,
    /// What [`hold`](Self::hold) keeps alive until the outcome of the log entry is known.
    guards: Vec<Box<dyn Send + Sync>>,
    /// What [`after_commit`](Self::after_commit) has collected.
    reports: Vec<Report>,
    listings: Listings,
    /// Slow work that must be done before the request runs again.
    preparation: Option<Preparation>,
    /// The result of that work.
    prepared: Option<Arc<Prepared>>,
    /// Records that were read, but on which no slow work is based.
    unbound: BTreeSet<RecordKey>,
    /// Whether the request runs again after the commit.
    is_first_step: bool,
    /// Slow work between that commit and the next run.
    call: Option<Preparation>,
    /// The writes that count the use of a token.
    token_use: Vec<RecordKey>,
}

impl Transaction {
    /// Begins a transaction on the state of a replica, at its cluster time and feature level.
    pub fn begin(barrier: &Arc<Barrier>, replica: &dyn Consensus) -> Self {
        Self::begin_at(barrier, replica, replica.cluster_time_ms())
    }

    /// Like [`begin`](Self::begin), at cluster time `now_ms` (milliseconds since the Unix epoch).
    pub fn begin_at(barrier: &Arc<Barrier>, replica: &dyn Consensus, now_ms: u64) -> Self {
        let feature_level = replica.feature_level();
        Self { feature_level, ..Self::new(Arc::clone(barrier), replica.state(), now_ms) }
    }

    /// Creates a transaction without a replica. It assumes the lowest supported feature level.
    pub fn new(barrier: Arc<Barrier>, state: Arc<dyn EncryptedState>, now_ms: u64) -> Self {
        // Taken before the first read: see `reads_are_consistent`.
        let start_index = state.applied().log_id.map_or(0, |id| id.index);
        Self {
            barrier,
            state,
            now_ms,
            feature_level: OLDEST_LEVEL,
            start_index,
            records: BTreeMap::new(),
            may_have_read_newer: false,
            folders: BTreeMap::new(),
            writes: BTreeMap::new(),
            kept_writes: BTreeMap::new(),
            is_deletion: false,
            omits_response_of: None,
            is_local_read: false,
            is_public: false,
            has_new_key: false,
            needs_newer_keys: false,
            guards: Vec::new(),
            reports: Vec::new(),
            listings: Listings::All,
            preparation: None,
            prepared: None,
            unbound: BTreeSet::new(),
            is_first_step: false,
            call: None,
            token_use: Vec::new(),
        }
    }

    /// Gives the transaction the result of the slow work that was done before it.
    /// Ignores the result if a record that it is based on has changed.
    ///
    /// # Errors
    /// When the state cannot be read.
    pub fn set_prepared(&mut self, prepared: Option<Arc<Prepared>>) -> Result<(), ApiError> {
        let Some(prepared) = prepared else { return Ok(()) };
        for (key, version) in &prepared.reads {
            if self.version(key)? != *version {
                return Ok(());
            }
        }
        self.prepared = Some(prepared);
        Ok(())
    }

    /// Whether the slow work that `mount` has requested with [`prepare`](Self::prepare) is done.
    pub fn is_prepared(&self, mount: MountId) -> bool {
        self.prepared.as_ref().is_some_and(|prepared| prepared.mount == mount)
    }

    /// Returns the result of the slow work of `mount`, if there is one of type `T`.
    pub fn prepared<T: Clone + 'static>(&self, mount: MountId) -> Option<T> {
        self.prepared.as_ref().filter(|prepared| prepared.mount == mount)?.value.downcast_ref::<T>().cloned()
    }

    /// Keeps slow work from depending on a record. The commit still depends on it.
    pub fn unbind(&mut self, mount: MountId, path: &[&str]) -> Result<(), ApiError> {
        self.record_key(mount, path).map(|key| _ = self.unbound.insert(key))
    }

    /// Like [`unbind`](Self::unbind), for all records that were read so far.
    pub fn unbind_all(&mut self) {
        self.unbound.extend(self.records.keys().cloned());
    }

    /// Requests slow work before the transaction. Returns the error with which this run must end.
    ///
    /// # Errors
    /// The error of `prepare`, else [`ApiError::Busy`].
    /// The caller awaits the work from [`take_preparation`](Self::take_preparation) and runs the
    /// request again. The result depends on all records that `prepare` reads, and on those of `mount`
    /// that were read before.
    pub fn prepare(
        &mut self,
        mount: MountId,
        prepare: impl FnOnce(&mut Self) -> Result<Preparation, ApiError>,
    ) -> ApiError {
        let before = std::mem::take(&mut self.records);
        let preparation = prepare(self);
        let mut reads = std::mem::replace(&mut self.records, before);
        for (key, version) in &reads {
            self.records.entry(key.clone()).or_insert(*version);
        }
        let root = FolderKey::root(mount.0);
        let is_bound =
            |key: &RecordKey| key.as_bytes().starts_with(root.as_bytes()) && !self.unbound.contains(key);
        reads.extend(
            self.records
                .iter()
                .filter(|(key, _)| is_bound(key))
                .map(|(key, version)| (key.clone(), *version)),
        );
        match preparation {
            Ok(mut preparation) => {
                (preparation.reads, preparation.mount) = (reads.into_iter().collect(), mount);
                self.preparation = Some(preparation);
                ApiError::Busy("the server cannot prepare this request now; try again".to_owned())
            }
            Err(error) => error,
        }
    }

    /// Removes and returns the slow work that must be done before the request runs again.
    pub fn take_preparation(&mut self) -> Option<Preparation> {
        let mut preparation = self.preparation.take()?;
        preparation.is_public = self.is_public;
        Some(preparation)
    }

    /// Asks the caller to commit the writes and run the request again. Returns the error with which
    /// this run must end.
    pub fn commit_and_run_again(&mut self) -> ApiError {
        self.is_first_step = true;
        ApiError::Busy("the server cannot run this request in steps now; try again".to_owned())
    }

    /// Like [`commit_and_run_again`](Self::commit_and_run_again), with slow work after the commit.
    ///
    /// The work is done at most once. Its result is bound to `mount`, but to no record.
    pub fn commit_and_call(&mut self, mount: MountId, mut call: Preparation) -> ApiError {
        call.mount = mount;
        self.call = Some(call);
        self.commit_and_run_again()
    }

    /// Removes and returns the work of [`commit_and_call`](Self::commit_and_call).
    pub fn take_call(&mut self) -> Option<Preparation> {
        self.call.take()
    }

    /// Declares that the writes so far count the use of a token. They are kept if the request fails.
    pub fn keep_token_use(&mut self) {
        self.token_use = self.writes.keys().cloned().collect();
        self.keep_writes();
    }

    /// Discards the writes of [`keep_token_use`](Self::keep_token_use), and returns their keys.
    pub fn discard_token_use(&mut self) -> Vec<RecordKey> {
        self.writes.retain(|key, _| !self.token_use.contains(key));
        std::mem::take(&mut self.token_use)
    }

    /// Whether [`commit_and_run_again`](Self::commit_and_run_again) was called.
    pub fn is_first_step(&self) -> bool {
        self.is_first_step
    }

    /// Sets the permit for folders with many names. With `None`, listing such a folder fails.
    /// Used for requests of clients, because many can arrive at once.
    pub fn set_listing_permit(&mut self, permit: Option<&ListingPermit>) {
        self.listings = if permit.is_some() { Listings::All } else { Listings::Short };
    }

    /// Whether a listing failed because it needs a [`ListingPermit`].
    /// The caller waits for one and runs the request again.
    pub fn needs_listing_permit(&self) -> bool {
        self.listings == Listings::PermitNeeded
    }

    /// Whether a read failed because the barrier key was rotated after the caller took its keys.
    /// The caller takes the keys again, and runs the request again.
    pub fn needs_newer_keys(&self) -> bool {
        self.needs_newer_keys
    }

    /// Restore generation of the state: each restore of a snapshot increases it.
    pub fn generation(&self) -> u32 {
        self.state.applied().generation
    }

    /// Log index of the state at the start of the transaction.
    pub fn start_index(&self) -> u64 {
        self.start_index
    }

    /// Cluster time of the transaction in milliseconds since the Unix epoch.
    /// Tokens and leases expire by it.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Feature level of the cluster: what all its members can read. It never falls.
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    /// Reads and decodes a record of the vault itself, below [`MountId::VAULT`].
    pub fn load<T: Record>(&mut self, path: &[impl AsRef<str>]) -> Result<Option<T>, ApiError> {
        let path: Vec<&str> = path.iter().map(AsRef::as_ref).collect();
        self.get(MountId::VAULT, &path, T::KIND)?.map(|bytes| T::from_bytes(&bytes)).transpose()
    }

    /// Writes a record of the vault itself, in a version that all members can read.
    pub fn store<T: Record>(&mut self, path: &[impl AsRef<str>], record: &T) -> Result<(), ApiError> {
        let path: Vec<&str> = path.iter().map(AsRef::as_ref).collect();
        self.put(MountId::VAULT, &path, T::KIND, record.to_bytes(self.feature_level)?)
    }

    /// Reads and decrypts a record. Earlier writes of this transaction are visible.
    pub fn get(
        &mut self,
        mount: MountId,
        path: &[&str],
        kind: RecordType,
    ) -> Result<Option<SecretBytes>, ApiError> {
        self.get_versioned(mount, path, kind).map(|found| found.map(|(value, _)| value))
    }

    /// Reads and decrypts a record, and returns it with its version.
    pub fn get_versioned(
        &mut self,
        mount: MountId,
        path: &[&str],
        kind: RecordType,
    ) -> Result<Option<Versioned>, ApiError> {
        let key = self.record_key(mount, path)?;
        match self.writes.get(&key) {
            Some(Pending::Put { value, .. }) => return Ok(Some((value.clone(), None))),
            Some(Pending::Delete) => return Ok(None),
            None => {}
        }
        let record = self.state.get(&key).map_err(|error| storage_error(&error))?;
        if Safety::ReadValidation.is_off() {
            // Only in test builds: leaves time for a change between this read and the next.
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        let version = record.as_ref().map(|record| record.version);
        self.depend_on(key.clone(), version);
        let Some(record) = record else {
            return Ok(None);
        };
        let value =
            self.barrier.open_value(kind, key.as_bytes(), &record.value).map_err(|error| match error {
                OpenValueError::UnknownKeyTerm { .. } => {
                    self.needs_newer_keys = true;
                    ApiError::Internal(error.to_string())
                }
                _ => ApiError::internal("opening a record", &error),
            })?;
        Ok(Some((value, version)))
    }

    /// Whether this transaction writes or deletes a record.
    /// Caches of the committed record are then outdated here.
    pub fn has_written(&self, key: &RecordKey) -> bool {
        self.writes.contains_key(key)
    }

    /// Reads the version of a record without decrypting it. The commit fails if it has changed.
    pub fn version(&mut self, key: &RecordKey) -> Result<Option<Version>, ApiError> {
        let version =
            self.state.get(key).map_err(|error| storage_error(&error))?.map(|record| record.version);
        self.depend_on(key.clone(), version);
        Ok(version)
    }

    /// Returns the version that the first read of a record has seen. `None` if it found no record.
    pub fn read_version(&self, key: &RecordKey) -> Option<Version> {
        self.records.get(key).copied().flatten()
    }

    /// Makes the commit fail unless this record, which came from a cache, still has `version`.
    /// The cached version must be as new as the start of the transaction.
    pub fn depend_on(&mut self, key: RecordKey, version: Option<Version>) {
        self.may_have_read_newer |= version.is_none_or(|version| version.index > self.start_index);
        // The first version counts: if a later read sees another one, validation fails.
        self.records.entry(key).or_insert(version);
    }

    /// Makes the commit fail if this record exists by then.
    /// The caller knows from a cache that the record has not existed since the write with version
    /// `since`.
    pub fn depend_on_absence(&mut self, key: RecordKey, since: Version) {
        self.may_have_read_newer |= since.index > self.start_index;
        self.records.entry(key).or_insert(None);
    }

    /// Runs `read`. The commit does not depend on the records that it reads.
    pub fn without_dependency<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> T {
        let before = std::mem::take(&mut self.records);
        let result = read(self);
        self.records = before;
        result
    }

    /// Returns the keys of the records on which the commit depends.
    pub fn read_records(&self) -> impl Iterator<Item = &RecordKey> {
        self.records.keys()
    }

    /// Returns the keys of the folders on which the commit depends.
    pub fn read_folders(&self) -> impl Iterator<Item = &FolderKey> {
        self.folders.keys()
    }

    /// Returns the keys of the records that the transaction will write or delete.
    pub fn written_records(&self) -> impl Iterator<Item = &RecordKey> {
        self.writes.keys()
    }

    /// Lists all names in a folder, sorted. Writes of this transaction are not visible.
    pub fn list(&mut self, mount: MountId, folder: &[&str]) -> Result<Vec<ListEntry>, ApiError> {
        self.list_page(mount, folder, &Page::default())
    }

    /// Lists the names in a folder that are on a page, sorted.
    ///
    /// Storage sorts names by their ciphertext. So every page reads the whole folder, but keeps
    /// little more than its own names in memory.
    ///
    /// The transaction does not depend on a long folder if the page has a limit. Otherwise a folder
    /// that changes all the time could never be listed. Such a page may or may not have the names
    /// that are added or deleted meanwhile.
    pub fn list_page(
        &mut self,
        mount: MountId,
        folder: &[&str],
        page: &Page,
    ) -> Result<Vec<ListEntry>, ApiError> {
        let folder = self.folder_key(mount, folder)?;
        let version = self.state.children_version(&folder).map_err(|error| storage_error(&error))?;
        let limit = page.limit.unwrap_or(usize::MAX);
        let (mut names, mut read) = (Vec::new(), 0);
        let mut after: Option<Child> = None;
        loop {
            let children = self
                .state
                .children(&folder, after.take(), LIST_PAGE)
                .map_err(|error| storage_error(&error))?;
            let opened = self.open_names(&folder, &children)?;
            names.extend(opened.into_iter().filter(|entry| entry.key().gt(page.after.bytes())));
            read += children.len();
            if read > LONG_LISTING && self.listings != Listings::All {
                self.listings = Listings::PermitNeeded;
                return Err(ApiError::Busy("other long listings are under way; try again".to_owned()));
            }
            if names.len().min(limit) > MAX_LISTED {
                return Err(ApiError::Refused(format!(
                    "folder holds more than {MAX_LISTED} names: list it in pages, with the parameters \"limit\" \
                     (at most {MAX_LISTED}) and \"after\" (the last key of the previous page)"
                )));
            }
            if names.len() > limit.saturating_add(limit / 4) {
                keep_first(&mut names, limit);
            }
            if children.len() < LIST_PAGE {
                break;
            }
            after = children.into_iter().next_back();
        }
        if page.limit.is_none() || read <= LONG_LISTING {
            self.folders.entry(folder).or_insert(version);
        }
        keep_first(&mut names, limit);
        names.sort_unstable();
        Ok(names)
    }

    /// Encrypts and writes a record when the transaction commits.
    pub fn put(
        &mut self,
        mount: MountId,
        path: &[&str],
        kind: RecordType,
        value: impl Into<SecretBytes>,
    ) -> Result<(), ApiError> {
        let key = self.record_key(mount, path)?;
        self.writes.insert(key, Pending::Put { kind, value: value.into() });
        Ok(())
    }

    /// Deletes a record, if it exists, when the transaction commits.
    pub fn delete(&mut self, mount: MountId, path: &[&str]) -> Result<(), ApiError> {
        let key = self.record_key(mount, path)?;
        self.writes.insert(key, Pending::Delete);
        Ok(())
    }

    /// Marks the request as a deletion, whatever its HTTP method.
    /// Deletions are possible while the disk is almost full.
    pub fn mark_delete(&mut self) {
        self.is_deletion = true;
    }

    /// Whether the request was marked as a deletion with [`mark_delete`](Self::mark_delete).
    pub fn is_deletion(&self) -> bool {
        self.is_deletion
    }

    /// Keeps the data of the response out of the log entry. A repeated request gets an error instead.
    pub fn omit_response(&mut self, operation: Operation) {
        self.omits_response_of = Some(operation);
    }

    /// Keeps the writes so far: they are committed even if the request fails later.
    pub fn keep_writes(&mut self) {
        self.kept_writes.clone_from(&self.writes);
    }

    /// Discards all writes that were not kept with [`keep_writes`](Self::keep_writes).
    /// The transaction still depends on everything that it has read.
    pub fn discard_writes(&mut self) {
        self.writes.clone_from(&self.kept_writes);
    }

    /// Whether a folder is empty. The commit fails if the folder has changed.
    /// Writes of this transaction are not visible.
    pub fn is_empty(&mut self, mount: MountId, folder: &[&str]) -> Result<bool, ApiError> {
        let folder = self.folder_key(mount, folder)?;
        // A folder is deleted with its last child.
        let version = self.state.children_version(&folder).map_err(|error| storage_error(&error))?;
        self.folders.entry(folder).or_insert(version);
        Ok(version.is_none())
    }

    /// Number of names in a folder.
    /// The transaction does not depend on it, and its writes are not visible.
    pub fn count(&self, mount: MountId, folder: &[&str]) -> Result<u64, ApiError> {
        let folder = self.folder_key(mount, folder)?;
        self.state.children_count(&folder).map_err(|error| storage_error(&error))
    }

    /// Keeps `guard` alive until the outcome of the log entry is known.
    /// An example is a reservation under a quota.
    pub fn hold(&mut self, guard: impl Send + Sync + 'static) {
        self.guards.push(Box::new(guard));
    }

    /// Removes and returns the guards of [`hold`](Self::hold).
    /// The caller drops them when the outcome of the log entry is known.
    pub fn take_guards(&mut self) -> Vec<Box<dyn Send + Sync>> {
        std::mem::take(&mut self.guards)
    }

    /// Adds a function that counts or logs what the transaction did, once it is committed.
    pub fn after_commit(&mut self, report: impl FnOnce() + Send + Sync + 'static) {
        self.reports.push(Box::new(report));
    }

    /// Removes the functions of [`after_commit`](Self::after_commit), and returns one that calls them.
    pub fn take_reports(&mut self) -> impl FnOnce() + use<> {
        let reports = std::mem::take(&mut self.reports);
        || reports.into_iter().for_each(|report| report())
    }

    /// Returns up to `limit` names in a folder, unsorted. The transaction does not depend on them.
    /// For background work, which lists the folder again later.
    pub fn some_names(
        &self,
        mount: MountId,
        folder: &[&str],
        limit: usize,
    ) -> Result<Vec<ListEntry>, ApiError> {
        self.more_names(mount, folder, &mut None, limit)
    }

    /// Returns up to `limit` names in a folder after the entry `after`, which it updates.
    pub fn more_names(
        &self,
        mount: MountId,
        folder: &[&str],
        after: &mut Option<Child>,
        limit: usize,
    ) -> Result<Vec<ListEntry>, ApiError> {
        let folder = self.folder_key(mount, folder)?;
        let from = after.take();
        // Most folders that background work looks into do not exist. Checking that is cheaper than
        // a search.
        if self.state.children_version(&folder).map_err(|error| storage_error(&error))?.is_none() {
            return Ok(Vec::new());
        }
        let page = self.state.children(&folder, from, limit).map_err(|error| storage_error(&error))?;
        *after = page.last().cloned();
        self.open_names(&folder, &page)
    }

    fn open_names(&self, folder: &FolderKey, children: &[Child]) -> Result<Vec<ListEntry>, ApiError> {
        let names =
            self.barrier.open_segments(folder.as_bytes(), children.iter().map(|child| &child.segment[..]));
        let names = names.map_err(|error| ApiError::internal("opening a name", &error))?;
        Ok(names
            .into_iter()
            .zip(children)
            .map(|(name, child)| ListEntry { name, folder: child.folder })
            .collect())
    }

    /// The barrier that encrypts the records of this transaction.
    pub fn barrier(&self) -> &Arc<Barrier> {
        &self.barrier
    }

    /// Number of records that the transaction will write or delete.
    pub fn write_count(&self) -> usize {
        self.writes.len()
    }

    /// Whether all reads saw the state of one point in time after the transaction started.
    ///
    /// This costs nothing if every read found a record not newer than the applied index at the
    /// start. Versions only grow, so each record was in the state at that index. An absent record
    /// proves nothing, because it may have been deleted between two reads. Neither does a listing.
    /// These are read again under the apply lock.
    pub fn reads_are_consistent(&self) -> Result<bool, ApiError> {
        self.count_reads();
        if self.folders.is_empty() && !self.may_have_read_newer {
            return Ok(true);
        }
        self.reads_are_current()
    }

    /// Whether everything that the transaction has read is unchanged in the current state.
    pub fn reads_are_current(&self) -> Result<bool, ApiError> {
        if Safety::ReadValidation.is_off() {
            return Ok(true);
        }
        self.state.validate(&self.checks()).map_err(|error| storage_error(&error))
    }

    /// Converts the transaction to a Raft log entry, with its writes and the versions of its reads.
    /// The entry also contains the encrypted response, for a client that repeats the request.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`] if it would write more records than [`MAX_WRITES`].
    pub fn into_entry(self, id: RequestId, response: &Response) -> Result<Txn, ApiError> {
        if self.writes.len() > MAX_WRITES {
            return Err(ApiError::TooLarge(format!(
                "request would write {} records; {MAX_WRITES} are allowed",
                self.writes.len()
            )));
        }
        self.count_reads();
        let deletes = self.writes.values().filter(|pending| matches!(pending, Pending::Delete)).count();
        BARRIER.puts.increment((self.writes.len() - deletes) as u64);
        BARRIER.deletes.increment(deletes as u64);
        let checks = self.checks();
        let substitute = self.omits_response_of.and_then(|operation| response.without_data(operation));
        let response = substitute.as_ref().unwrap_or(response).encode_result(self.feature_level)?;
        // The request id is authenticated, so the response can only be decrypted for this request.
        let response = Bytes::from(self.barrier.seal_value(kind::RESPONSE, &id.0, &response));
        let barrier = &self.barrier;
        let writes = self
            .writes
            .into_iter()
            .map(|(key, pending)| match pending {
                Pending::Put { kind, value } => {
                    let value = Bytes::from(barrier.seal_value(kind, key.as_bytes(), &value));
                    Write::Put { key, value }
                }
                Pending::Delete => Write::Delete { key },
            })
            .collect();
        Ok(Txn { request_id: id, checks, writes, response, restore_commit: None })
    }

    /// Counts the reads in the metrics, all at once because there are several in each request.
    fn count_reads(&self) {
        BARRIER.gets.increment(self.records.len() as u64);
        if !self.folders.is_empty() {
            BARRIER.lists.increment(self.folders.len() as u64);
        }
    }

    fn checks(&self) -> Vec<Check> {
        let records =
            self.records.iter().map(|(key, version)| Check::Record { key: key.clone(), version: *version });
        let folders = self
            .folders
            .iter()
            .map(|(folder, version)| Check::Children { folder: folder.clone(), version: *version });
        records.chain(folders).collect()
    }

    fn record_key(&self, mount: MountId, path: &[&str]) -> Result<RecordKey, ApiError> {
        record_key(&self.barrier, mount, path)
    }

    fn folder_key(&self, mount: MountId, path: &[&str]) -> Result<FolderKey, ApiError> {
        let bytes =
            self.barrier.seal_folder(mount, path).map_err(|error| ApiError::invalid(error.to_string()))?;
        FolderKey::parse(bytes).map_err(|error| ApiError::invalid(error.to_string()))
    }
}

/// Returns the storage key of the record at `path`: the encrypted path.
///
/// # Errors
/// [`ApiError::Invalid`] if the path is longer than storage allows.
pub fn record_key(barrier: &Barrier, mount: MountId, path: &[&str]) -> Result<RecordKey, ApiError> {
    let bytes = barrier.seal_path(mount, path).map_err(|error| ApiError::invalid(error.to_string()))?;
    RecordKey::parse(bytes).map_err(|error| ApiError::invalid(error.to_string()))
}

/// Encodes and encrypts a record of the vault itself outside of a transaction.
/// It gets a version that every supported release can read.
pub fn seal_vault_record<T: Record>(barrier: &Barrier, path: &[&str], record: &T) -> Result<Write, ApiError> {
    seal_record(barrier, MountId::VAULT, path, T::KIND, &record.to_bytes(OLDEST_LEVEL)?)
}

/// Encrypts one record outside of a transaction.
pub fn seal_record(
    barrier: &Barrier,
    mount: MountId,
    path: &[&str],
    kind: RecordType,
    value: &[u8],
) -> Result<Write, ApiError> {
    let key = record_key(barrier, mount, path)?;
    let value = Bytes::from(barrier.seal_value(kind, key.as_bytes(), value));
    Ok(Write::Put { key, value })
}

/// Decrypts a record of unknown type, and returns its type. `None` if it cannot be decrypted.
/// The type is authenticated but not stored, so this tries all types.
pub fn open_any(barrier: &Barrier, key: &[u8], sealed: &[u8]) -> Option<(RecordType, SecretBytes)> {
    // Each attempt decrypts the whole record, so the most frequent and the largest types are tried
    // first.
    const FIRST: [RecordType; 8] = [
        kind::KV2_VERSION,
        kind::KV2_META,
        kind::KV1,
        kind::ENGINE,
        kind::TOKEN,
        kind::LEASE,
        kind::ACCESSOR,
        kind::DUE,
    ];
    let mut kinds = FIRST.iter().chain(kind::ALL);
    kinds.find_map(|kind| barrier.open_value(*kind, key, sealed).ok().map(|value| (*kind, value)))
}

/// Decrypts a response that was stored for a client that repeats the request.
pub fn open_response(barrier: &Barrier, id: RequestId, sealed: &[u8]) -> Result<Response, ApiError> {
    let plain = barrier
        .open_value(kind::RESPONSE, &id.0, sealed)
        .map_err(|error| ApiError::internal("opening a stored response", &error))?;
    Response::decode_result(id, &plain)
}

/// Converts a storage error to the error for the client.
pub fn storage_error(error: &StorageError) -> ApiError {
    ApiError::internal("reading the state", error)
}
