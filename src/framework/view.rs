//! The records of one mount in a transaction: all that an engine can read and write.

use std::{borrow::Cow, sync::Arc};

use keystead_storage::Child;

use super::{Effects, Engine, EngineRequest, Holdings};
use crate::{
    barrier::{MountId, RecordType},
    identity::Store,
    logical::{ApiError, Page, record::Record},
    policy::password_policies,
    seal::{KeyHsm, KeyHsms},
    secret::{SecretBytes, SecretString},
    state::{
        Cacheable, ListEntry, MountEntry, MountTable, Preparation, Transaction, external_changes,
        tasks::{Task, TaskId},
    },
    token::{CUBBYHOLE, Unsealed, token_hash},
};

/// The records and tasks of one mount, in a transaction. An engine cannot reach those of
/// other mounts.
///
/// A path is a list of names, such as `["user", "ana"]`. Reads see earlier writes of the transaction,
/// but listings do not. The writes take effect together, and only if nothing that was read has
/// changed. Otherwise the request runs again.
pub struct MountView<'a> {
    pub(super) txn: &'a mut Transaction,
    unsealed: &'a Unsealed,
    pub(super) mount: &'a MountEntry,
    /// The id with which the storage keys of the records begin.
    root: MountId,
    /// For the cubbyhole: the name of the folder of the client's token.
    owner: Option<String>,
    hsms: Option<&'a KeyHsms>,
    holdings: &'static Holdings,
}

impl<'a> MountView<'a> {
    /// Creates the view of a mount.
    pub fn new(mount: &'a MountEntry, unsealed: &'a Unsealed, txn: &'a mut Transaction) -> Self {
        let root = mount.kv_upgrade.map_or(mount.id, |upgrade| upgrade.records);
        Self { txn, unsealed, mount, root, owner: None, hsms: None, holdings: &Holdings::NONE }
    }

    /// Applies the declarations of the engine, and lets it use the HSMs of this node.
    #[must_use]
    pub fn for_engine(self, engine: &dyn Engine, hsms: &'a KeyHsms) -> Self {
        Self { hsms: Some(hsms), holdings: &engine.description().holdings, ..self }
    }

    /// Returns the HSM with this name in the configuration of this node.
    ///
    /// Its calls are slow work: see [`prepare`](Self::prepare).
    pub fn hsm(&self, name: &str) -> Option<Arc<KeyHsm>> {
        self.hsms?.get(name).cloned()
    }

    /// Creates the view for a request. In the cubbyhole it has only the records of the client's token.
    pub fn for_request(request: &EngineRequest<'a>, txn: &'a mut Transaction) -> Self {
        let view = Self::new(request.mount, request.unsealed, txn);
        let token = request.original.token.as_ref().filter(|_| request.mount.engine == "cubbyhole");
        match token.and_then(|token| token_hash(&request.unsealed.token_key, token)) {
            // They are among the vault's records, because they are deleted with the token.
            Some(hash) => Self { root: MountId::VAULT, owner: Some(hex::encode(hash)), ..view },
            None => view,
        }
    }

    /// Cluster time of the transaction in milliseconds since the Unix epoch.
    pub fn now_ms(&self) -> u64 {
        self.txn.now_ms()
    }

    /// Feature level of the cluster, for an engine that stores more when all members can read it.
    pub fn feature_level(&self) -> u32 {
        self.txn.feature_level()
    }

    /// Returns the entities and groups, which all mounts share.
    pub fn identity(&mut self) -> Store<'_> {
        Store::with_cache(self.txn, &self.unsealed.parsed)
    }

    /// Reads the mount table.
    pub fn mounts(&mut self) -> Result<MountTable, ApiError> {
        MountTable::load(self.txn)
    }

    /// Reads a record.
    pub fn get<T: Record>(&mut self, path: &[&str]) -> Result<Option<T>, ApiError> {
        self.get_bytes(path, T::KIND)?.map(|bytes| T::from_bytes(&bytes)).transpose()
    }

    /// Like [`get`](Self::get), but a change of the record does not repeat [slow work](Self::prepare).
    ///
    /// It is for a record that the work does not use, such as a count of failed logins.
    pub fn get_unbound<T: Record>(&mut self, path: &[&str]) -> Result<Option<T>, ApiError> {
        self.txn.unbind(self.root, &full_path(&self.owner, path))?;
        self.get(path)
    }

    /// Treats all records that were read so far like those of [`get_unbound`](Self::get_unbound).
    pub fn unbind_all(&mut self) {
        self.txn.unbind_all();
    }

    /// Runs `read`. Neither the commit nor slow work depends on the records that it reads.
    ///
    /// It is for walks through many records. They may be from different points in time.
    pub fn without_dependency<T>(&mut self, read: impl FnOnce(&mut MountView) -> T) -> T {
        let Self { unsealed, mount, root, hsms, holdings, .. } = *self;
        let owner = self.owner.clone();
        self.txn.without_dependency(|txn| {
            read(&mut MountView { txn, unsealed, mount, root, owner, hsms, holdings })
        })
    }

    /// Returns the cluster time of the latest snapshot restore or recovery. 0 if there was none.
    pub fn restored_ms(&mut self) -> Result<u64, ApiError> {
        crate::state::restores::latest_ms(self.txn)
    }

    /// Whether this cluster time is before the latest recovery from a lost quorum.
    ///
    /// Refuse a one-time credential of that time: the record of its use may be lost.
    pub fn is_before_recovery(&mut self, time_ms: u64) -> Result<bool, ApiError> {
        Ok(time_ms < crate::state::restores::recovered_ms(self.txn)?)
    }

    /// Returns the path of the mount, for log events and metrics.
    pub fn mount_path(&self) -> &'a str {
        &self.mount.path
    }

    /// Like [`get`](Self::get), but decrypts and parses the record only once for each change.
    ///
    /// The value is never stale. It is dropped when the node is sealed.
    pub fn cached<T: Cacheable>(&mut self, path: &[&str]) -> Result<Option<Arc<T>>, ApiError> {
        self.unsealed.parsed.get(self.root, &full_path(&self.owner, path), self.txn)
    }

    /// Generates a password by a policy in `sys/policies/password`. `None` if there is no such policy.
    pub fn generate_password(&mut self, policy: &str) -> Result<Option<SecretString>, ApiError> {
        password_policies::generate(policy, self.txn)
    }

    /// Like [`cached`](Self::cached), for a pool of connections. All requests of a node share one value.
    ///
    /// It is never evicted. It is dropped when the node is sealed, and within seconds after its
    /// record has changed or its mount was disabled. `parse` must not connect.
    pub fn connections<T: Cacheable>(&mut self, path: &[&str]) -> Result<Option<Arc<T>>, ApiError> {
        self.unsealed.parsed.keep(self.root, path, self.txn)
    }

    /// Writes a record, in a version that all members of the cluster can read.
    pub fn put<T: Record>(&mut self, path: &[&str], record: &T) -> Result<(), ApiError> {
        self.put_bytes(path, T::KIND, record.to_bytes(self.txn.feature_level())?)
    }

    /// Like [`put`](Self::put), for a record whose [keys](Holdings::keys) have not changed.
    ///
    /// The response does not wait for the standby site.
    pub fn put_with_same_keys<T: Record>(&mut self, path: &[&str], record: &T) -> Result<(), ApiError> {
        let bytes = record.to_bytes(self.txn.feature_level())?;
        self.txn.put(self.root, &full_path(&self.owner, path), T::KIND, bytes)
    }

    /// Reads a value that is not a [`Record`], such as JSON text.
    pub fn get_bytes(&mut self, path: &[&str], kind: RecordType) -> Result<Option<SecretBytes>, ApiError> {
        self.txn.get(self.root, &full_path(&self.owner, path), kind)
    }

    /// Writes a value that is not a [`Record`], such as JSON text.
    pub fn put_bytes(&mut self, path: &[&str], kind: RecordType, bytes: SecretBytes) -> Result<(), ApiError> {
        self.txn.has_new_key |= self.holdings.is_key(path);
        self.txn.put(self.root, &full_path(&self.owner, path), kind, bytes)
    }

    /// Deletes a record, if it exists.
    pub fn delete(&mut self, path: &[&str]) -> Result<(), ApiError> {
        self.txn.delete(self.root, &full_path(&self.owner, path))
    }

    /// Lists all names in a folder, sorted.
    pub fn list(&mut self, folder: &[&str]) -> Result<Vec<ListEntry>, ApiError> {
        self.list_page(folder, &Page::default())
    }

    /// Lists the names in a folder that are on a page, sorted, and up to two more.
    ///
    /// The pipeline cuts the response to the length of the page.
    pub fn list_page(&mut self, folder: &[&str], page: &Page) -> Result<Vec<ListEntry>, ApiError> {
        // At the top, the page may also have the two folders of the tasks.
        let longer =
            Page { after: page.after.clone(), limit: page.limit.map(|limit| limit.saturating_add(2)) };
        Ok(without_tasks(self.txn.list_page(self.root, &full_path(&self.owner, folder), &longer)?))
    }

    /// Returns up to `limit` names in a folder, unsorted. The commit does not depend on them.
    pub fn some_names(&self, folder: &[&str], limit: usize) -> Result<Vec<ListEntry>, ApiError> {
        self.more_names(folder, &mut None, limit)
    }

    /// Like [`some_names`](Self::some_names), but continues at `cursor`, and advances it.
    ///
    /// The cursor is `None` at the start and after the end, and stays valid in later transactions.
    /// Unlike [`list_page`](Self::list_page), a call costs the same in a folder of any size.
    pub fn more_names(
        &self,
        folder: &[&str],
        cursor: &mut Option<Child>,
        limit: usize,
    ) -> Result<Vec<ListEntry>, ApiError> {
        self.txn.more_names(self.root, &full_path(&self.owner, folder), cursor, limit).map(without_tasks)
    }

    /// Returns the number of names in a folder. The commit does not depend on it.
    pub fn count(&self, folder: &[&str]) -> Result<u64, ApiError> {
        self.txn.count(self.root, &full_path(&self.owner, folder))
    }

    /// Schedules a call of [`Engine::run_task`] with the name `task`, at the cluster time `at_ms`.
    ///
    /// It replaces the time of a task with the same name. The task runs up to some seconds late, and
    /// later if there is no leader. The name appears in the log if the task fails.
    ///
    /// [`Engine::run_task`]: super::Engine::run_task
    pub fn schedule(&mut self, at_ms: u64, task: &[&str]) -> Result<(), ApiError> {
        let name = task.iter().map(|part| (*part).to_owned()).collect();
        Task::new(at_ms, name, self.now_ms()).schedule(self.mount.id, self.txn)
    }

    /// Like [`schedule`](Self::schedule), for a task that calls `server`. It waits for no other server.
    pub fn schedule_call(&mut self, server: &str, at_ms: u64, task: &[&str]) -> Result<(), ApiError> {
        let mut task = Task::new(at_ms, task.iter().map(|part| (*part).to_owned()).collect(), self.now_ms());
        task.queue = Some(server.to_owned());
        task.schedule(self.mount.id, self.txn)
    }

    /// Returns the time to which a restore has postponed a destructive task, if it has.
    ///
    /// See [`Engine::destructive_tasks`](super::Engine::destructive_tasks).
    pub fn postponed_ms(&mut self, task: &[&str]) -> Result<Option<u64>, ApiError> {
        let task = Task::load(self.mount.id, &TaskId::of(task), self.txn)?;
        task.map_or(Ok(None), |task| task.restarted_wait_ms(self.mount.id, self.txn))
    }

    /// Removes a task from the schedule, if it is there.
    pub fn cancel(&mut self, task: &[&str]) -> Result<(), ApiError> {
        Task::take(self.mount.id, &TaskId::of(task), self.txn).map(drop)
    }

    /// Requests slow work outside of the transaction. `start` describes the work.
    ///
    /// The first call returns an error, which the caller must pass on. The handler or task runs again
    /// when the work is done. Then the call succeeds, and [`prepared`](Self::prepared) has the result.
    /// The work is repeated if the mount is replaced meanwhile, or if a record changes that `start` or
    /// the handler has read so far. See [`get_unbound`](Self::get_unbound) for the exception.
    pub fn prepare(
        &mut self,
        start: impl FnOnce(&mut MountView) -> Result<Preparation, ApiError>,
    ) -> Result<(), ApiError> {
        if self.txn.is_prepared(self.root) {
            return Ok(());
        }
        let Self { unsealed, mount, root, hsms, holdings, .. } = *self;
        let owner = self.owner.clone();
        Err(self
            .txn
            .prepare(root, |txn| start(&mut MountView { txn, unsealed, mount, root, owner, hsms, holdings })))
    }

    /// Returns the result of the slow work. Fails if there is none of the type `T`.
    pub fn prepared<T: Clone + 'static>(&self) -> Result<T, ApiError> {
        self.try_prepared().ok_or_else(|| ApiError::internal("preparing a request", &"it has no result"))
    }

    /// Like [`prepared`](Self::prepared), but it is no error if there is no result of the type `T`.
    pub fn try_prepared<T: Clone + 'static>(&self) -> Option<T> {
        self.txn.prepared(self.root)
    }

    /// Checks that the vault may change another system now. Pass its error on: a task then waits.
    ///
    /// Call it before the [slow work](Self::prepare) that makes the change. Leases with a server,
    /// [`commit_and_call`](Self::commit_and_call) and the functions for HSMs call it themselves.
    pub fn begin_external_change(&mut self) -> Result<(), ApiError> {
        if self.holdings.effects == Effects::None {
            return Err(ApiError::internal("changing another system", &"the engine declares no effects"));
        }
        external_changes::check(self.txn)
    }

    /// Sends a `reads` request to the leader, before it does costly work for a write.
    pub fn require_leader(&self) -> Result<(), ApiError> {
        if self.txn.is_local_read { Err(ApiError::LeaderOnly) } else { Ok(()) }
    }

    /// Keeps the writes so far: they are committed even if the request fails later.
    ///
    /// It has no effect in a task: a task that fails writes nothing.
    pub fn keep_writes(&mut self) {
        self.txn.keep_writes();
    }

    /// Commits the writes so far, and runs the request again. Returns the error that ends this run.
    ///
    /// It is for an intent that must be stored before [slow work](Self::prepare) changes another
    /// server. Only for `writes` handlers and tasks.
    pub fn commit_and_run_again(&mut self) -> ApiError {
        self.txn.commit_and_run_again()
    }

    /// Commits an intent, awaits `call`, and runs the handler or task again. Returns the error that ends this run.
    ///
    /// In the next run, [`try_prepared`](Self::try_prepared) has the result. Unlike other slow work,
    /// the call is never repeated, so that run must check that the intent is still stored. After a
    /// failover there is no result, and a task must complete or undo the intent.
    pub fn commit_and_call<T: Send + Sync + 'static>(
        &mut self,
        call: impl Future<Output = T> + Send + 'static,
    ) -> ApiError {
        match self.begin_external_change() {
            Ok(()) => self.txn.commit_and_call(self.root, Preparation::new(async { Ok(call.await) })),
            Err(refusal) => refusal,
        }
    }

    /// Counts or logs a change once it is committed. A handler itself may run several times.
    ///
    /// `report` is not called if the leader fails before it knows the outcome.
    pub fn after_commit(&mut self, report: impl FnOnce() + Send + Sync + 'static) {
        self.txn.after_commit(report);
    }

    /// Marks the request or task as a deletion, which is possible while a disk is almost full.
    pub fn mark_delete(&mut self) {
        self.txn.mark_delete();
    }

    /// For a KV mount that was upgraded to version 2: the view of its version 1 secrets, and the time
    /// of the upgrade in milliseconds.
    pub fn before_kv_upgrade(&mut self) -> Option<(MountView<'_>, u64)> {
        let Self { unsealed, mount, hsms, holdings, .. } = *self;
        let upgraded_ms = mount.kv_upgrade?.upgraded_ms;
        Some((
            MountView { txn: self.txn, unsealed, mount, root: mount.id, owner: None, hsms, holdings },
            upgraded_ms,
        ))
    }
}

/// Removes the folders of the tasks. Only their names begin with a slash.
fn without_tasks(mut names: Vec<ListEntry>) -> Vec<ListEntry> {
    names.retain(|entry| !entry.name.starts_with('/'));
    names
}

fn full_path<'p>(owner: &'p Option<String>, path: &'p [&'p str]) -> Cow<'p, [&'p str]> {
    match owner {
        Some(owner) => [&[CUBBYHOLE, owner.as_str()], path].concat().into(),
        None => path.into(),
    }
}
