//! Changes of the replicated directory.

use std::sync::Arc;

use keystead_storage::{Check, EncryptedState, RequestId, Txn, Write};
use tokio::sync::{Mutex, MutexGuard};

use super::directory::{Directory, MembershipError};
use crate::{
    application::Application,
    cluster_view::ClusterView,
    consensus::{ProposeError, ProposeOutcome},
    log::proposer::Proposer,
};

/// Changes the replicated member directory, one change at a time. Leader only.
pub(crate) struct DirectoryWriter {
    view: ClusterView,
    state: Arc<dyn EncryptedState>,
    application: Arc<dyn Application>,
    proposer: Proposer,
    lock: Mutex<()>,
}

impl DirectoryWriter {
    /// Creates the writer of the member directory.
    pub(crate) fn new(
        view: ClusterView,
        state: Arc<dyn EncryptedState>,
        application: Arc<dyn Application>,
        proposer: Proposer,
    ) -> Self {
        Self { view, state, application, proposer, lock: Mutex::default() }
    }

    /// Blocks changes of the member directory by this node until the guard is dropped.
    pub(crate) async fn lock(&self) -> MutexGuard<'_, ()> {
        self.lock.lock().await
    }

    /// Changes the member directory in one Raft transaction, unless `change` returns `false`.
    ///
    /// Returns the new directory. `change` runs again if another transaction wrote the directory
    /// first.
    pub(crate) async fn change(
        &self,
        change: impl FnMut(&mut Directory) -> Result<bool, MembershipError>,
    ) -> Result<Directory, MembershipError> {
        self.change_with(Vec::new(), change).await
    }

    /// Changes the member directory and writes other records in the same Raft transaction.
    pub(crate) async fn change_with(
        &self,
        writes: Vec<Write>,
        mut change: impl FnMut(&mut Directory) -> Result<bool, MembershipError>,
    ) -> Result<Directory, MembershipError> {
        let _guard = self.lock.lock().await;
        loop {
            if !self.view.leadership.borrow().is_self {
                return Err(MembershipError::NotLeader);
            }
            let unreadable = |e: &dyn std::fmt::Display| MembershipError::Directory(e.to_string());
            let record = self.state.get(&Directory::key()).map_err(|e| unreadable(&e))?;
            let record = record.ok_or_else(|| unreadable(&"it is missing"))?;
            let (directory, _) = Directory::decode(&record.value).map_err(|e| unreadable(&e))?;
            let node = &self.view.local_node;
            let mut directory = directory.adapted_to_cluster(node.cluster_id, node.epoch, node.raft_id);
            if !change(&mut directory)? {
                return Ok(directory);
            }
            let value = directory
                .encode(|signed| self.application.directory_mac(signed).ok_or(ProposeError::Sealed))
                .map_err(MembershipError::Propose)?;
            let txn = Txn {
                request_id: RequestId([0; 16]),
                checks: vec![Check::Record { key: Directory::key(), version: Some(record.version) }],
                writes: std::iter::once(Write::Put { key: Directory::key(), value })
                    .chain(writes.iter().cloned())
                    .collect(),
                ..Txn::default()
            };
            match self.proposer.propose(txn).await? {
                ProposeOutcome::Conflict { .. } => continue,
                _ => return Ok(directory),
            }
        }
    }
}
