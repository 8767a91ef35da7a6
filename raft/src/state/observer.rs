//! Reacts to changes of the replicated state, before the index of the entry is published as
//! applied.

use std::sync::Arc;

use keystead_storage::{Applied, EncryptedState, LogId, Observer, REBUILD, RecordKey};
use keystead_tls::ClusterTls;
use tokio::sync::watch;

use super::machine::{ClusterEpoch, Fence};
use crate::{
    application::Application,
    clock::ClusterClock,
    keys::accepted::trust_directory_cas,
    membership::directory::{Directory, DirectoryCache},
};

/// Updates member directory, trusted CAs and the vault's caches after each applied log entry.
pub(crate) struct StateObserver {
    /// Stops the state machine after a failure.
    pub fence: Arc<Fence>,
    /// The observed state. A weak reference, because the state owns its observer.
    pub state: std::sync::Weak<dyn EncryptedState>,
    /// Receives the new directory.
    pub directory: Arc<DirectoryCache>,
    /// The vault.
    pub application: Arc<dyn Application>,
    /// Cluster time.
    pub clock: Arc<ClusterClock>,
    /// Receives the Raft id of each removed member.
    pub removed: watch::Sender<u64>,
    /// TLS configuration whose CAs the directory determines.
    pub tls: Arc<ClusterTls>,
    /// Cluster and epoch of this node.
    pub cluster_epoch: ClusterEpoch,
    /// Raft id of this node.
    pub raft_id: u64,
}

impl StateObserver {
    fn reload_directory(&self) {
        let Some(state) = self.state.upgrade() else { return };
        if let Some(directory) = read_directory(&*state, &*self.application, self.cluster_epoch, self.raft_id)
        {
            let before = self.directory.current();
            let removed = directory.tombstones.iter().copied().find(|id| before.member(*id).is_some());
            trust_directory_cas(&self.tls, &directory, self.raft_id);
            self.directory.set(directory);
            // Sent after the new directory is set, which the receivers read.
            if let Some(removed) = removed {
                self.removed.send_replace(removed);
            }
        }
    }
}

impl Observer for StateObserver {
    fn applied(&self, _log_id: LogId, changed: &[RecordKey]) {
        let key = Directory::key();
        if changed.contains(&key) {
            self.reload_directory();
        }
        if let Some(state) = self.state.upgrade() {
            self.clock.raise_to(state.applied().cluster_time_ms);
        }
        self.application.on_applied(changed);
    }

    fn replaced(&self, applied: &Applied) {
        self.reload_directory();
        self.clock.raise_to(applied.cluster_time_ms);
        self.application.on_state_replaced();
    }

    fn digest_mismatch(&self, index: u64) {
        tracing::error!(index, "the state of this node differs from that of most voters; {REBUILD}");
        metrics::counter!("keystead_state_digest_mismatches").increment(1);
        let reason =
            format!("the digest of the state at index {index} differs from that of most voters; {REBUILD}");
        self.fence.set(&reason);
        self.application.fence(&reason);
    }
}

/// Reads the member directory from the local state; `None` if it is missing or invalid.
/// After an invalid or edited directory the vault stops serving.
pub(crate) fn read_directory(
    state: &dyn EncryptedState,
    application: &dyn Application,
    cluster_epoch: ClusterEpoch,
    raft_id: u64,
) -> Option<Directory> {
    let record = match state.get(&Directory::key()) {
        Ok(record) => record?,
        Err(error) => {
            tracing::error!(%error, "the directory cannot be read");
            return None;
        }
    };
    match Directory::decode(&record.value) {
        Ok((directory, mac)) => {
            if directory.verify(&mac, application) == Some(false) {
                application.fence(&format!(
                    "the MAC of the directory is wrong: the directory was edited on disk; {REBUILD}"
                ));
                return None;
            }
            Some(directory.adapted_to_cluster(cluster_epoch.cluster_id, cluster_epoch.epoch, raft_id))
        }
        Err(error) => {
            application.fence(&format!("the directory is damaged: {error}; {REBUILD}"));
            None
        }
    }
}
