//! The forced restore of another vault's snapshot.
//!
//! The leader first saves the present state as a snapshot in its data directory. Then:
//! - The only member of a cluster becomes the other vault, as in Vault. It seals itself and waits
//!   for the snapshot's keys, like a [new node](super::new_node). It removes its own data
//!   only after these keys have verified the snapshot.
//! - Several members [restore in place](super). They keep their seal configuration, because
//!   no log entry can replace the keys with which they sign entries and the member directory.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use keystead_raft::{Application as _, Replica};
use keystead_storage::{DataDir, write_file_durably};

use super::new_node::STORED_SNAPSHOT;
use crate::{
    logical::ApiError,
    node::{
        StartError, VaultNode,
        init::{MARKER, remove_marked_data},
        snapshot::store::put_file,
    },
    seal::SealConfig,
    secret::RootKey,
};

/// Directory for the states before forced restores, in the data directory.
const BACKUPS: &str = "snapshots-before-restore";
/// Number of newest backups that are kept, in addition to the oldest one.
/// Name of a file that exists while the stored snapshot is to replace the data of this node.
const REPLACING: &str = "replacing";
/// Maximum time to wait until requests and tasks have closed the previous log and state.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_POLL: Duration = Duration::from_millis(10);

/// Whether the data directory has a snapshot that is to replace its data.
/// An operator cancels that by removing the snapshot. This function then removes the file
/// [`REPLACING`].
pub(in crate::node) fn is_replacement_pending(dir: &DataDir) -> Result<bool, StartError> {
    let flag = dir.path().join(REPLACING);
    if flag.exists() && !dir.snapshots_dir().join(STORED_SNAPSHOT).exists() {
        let context = format!("removing {}", flag.display());
        std::fs::remove_file(&flag).map_err(|source| StartError::Io { context, source })?;
    }
    Ok(flag.exists())
}

impl VaultNode {
    /// Decrypts the root key of a snapshot with this node's seals. `None` if none of them can.
    /// A failure is not recorded, because it says nothing about the health of the seal.
    pub(super) async fn root_key_from_seals(&self, config: &SealConfig) -> Option<RootKey> {
        for seal in self.settings.seals.all() {
            for entry in config.auto_seals().filter(|(entry, _)| entry.kind() == seal.kind()) {
                match config.unwrap_root_with_seal(&**seal, entry).await {
                    Ok(root) => return Some(root),
                    Err(error) => {
                        tracing::warn!(seal = seal.name(), %error, "this seal cannot open the snapshot")
                    }
                }
            }
        }
        None
    }

    /// Saves the present state as a snapshot in the data directory.
    ///
    /// # Errors
    /// If it cannot be saved. Nothing must be restored then.
    pub(super) async fn save_state_before_restore(&self) -> Result<(), ApiError> {
        let (meta, archive) = self.take_snapshot().await?.send();
        let (node, dir) = (self.arc(), self.data_dir().join(BACKUPS));
        let file = format!("{:013}.snap", meta.keystead.created_ms);
        let path = dir.join(&file);
        // The node never deletes these files. Each may be the only copy of a vault.
        let saving = tokio::task::spawn_blocking(move || {
            put_file(&dir, &file, archive, |dir| node.free_space_in(dir))
        });
        saving.await.map_err(|e| e.to_string()).flatten().map_err(|why| {
            ApiError::Internal(format!(
                "nothing was restored, because the present data cannot be saved: {why}"
            ))
        })?;
        tracing::warn!(path = %path.display(), "the data before the forced restore were saved as a snapshot");
        Ok(())
    }

    /// Whether this node can become the vault with seal configuration `config`, and unseal it later.
    /// `seal_opens` tells whether one of its seals has decrypted the root key.
    pub(super) fn can_become_other_vault(
        &self,
        replica: &Replica,
        config: &SealConfig,
        seal_opens: bool,
    ) -> bool {
        let seals = &self.settings.seals;
        let can_unseal = match config.auto_seals().next() {
            Some(_) => seal_opens && seals.can_open(config),
            None => seals.enabled().is_empty(),
        };
        // The certificate of an external CA names the present cluster.
        can_unseal && replica.directory().members.len() == 1 && self.certificate_expiry().is_none()
    }

    /// Seals this node and stops its cluster. The node then waits for the keys of the snapshot.
    pub(super) async fn become_other_vault(
        &self,
        archive: &Path,
        config: SealConfig,
    ) -> Result<(), ApiError> {
        let _guard = self.lifecycle.lock().await;
        self.keep_snapshot_file(archive, true)?;
        write_file_durably(&self.data_dir().join(REPLACING), b"", 0o600)
            .map_err(|e| ApiError::internal("storing a snapshot", &e))?;
        tracing::warn!(
            vault_id = %config.vault_id,
            snapshot = %self.stored_snapshot_path().display(),
            "this node is sealed until it has the keys of the snapshot; to keep the previous data instead, stop it, remove the snapshot and start it"
        );
        *self.restore.stored_config.lock() = Some(config);
        let replica = self.replica.write().take();
        self.drop_keys();
        let node = self.arc();
        // These steps must not be cancelled with the request.
        let stopped = tokio::spawn(async move {
            if let Some(replica) = replica {
                replica.shutdown().await;
            }
            metrics::gauge!("vault_core_unsealed").set(0.0);
            metrics::gauge!("vault_core_active").set(0.0);
            node.unseal.allow_auto_unseal();
            node.spawn_auto_unseal();
        });
        stopped.await.map_err(|e| ApiError::internal("stopping the cluster", &e))
    }

    /// Whether the data directory still has the data that the stored snapshot is to replace.
    pub(in crate::node) fn has_data_to_replace(&self) -> bool {
        self.data_dir().join(REPLACING).exists()
    }

    /// Tells key holders that this node waits for the keys of a snapshot, and not for its own.
    pub(in crate::node) fn replacement_warning(&self) -> Option<String> {
        self.has_data_to_replace().then(|| {
            format!(
                "The snapshot of another vault was restored with -force. Enter the unseal keys of that vault. To \
                 keep the previous data instead, stop this node and remove snapshots/{STORED_SNAPSHOT} from its \
                 data directory."
            )
        })
    }

    /// Fences this node if it has lost the snapshot that was to replace its data.
    /// It would otherwise look empty, and a new vault could overwrite its identity.
    pub(in crate::node) fn fence_if_snapshot_missing(&self) {
        if self.has_data_to_replace() && self.restore.stored_config.lock().is_none() {
            self.fence("the snapshot of the forced restore cannot be used, see the log; restart this node");
        }
    }

    /// Removes the data that the stored snapshot replaces, if there are any.
    /// The caller has verified the snapshot with its root key.
    pub(super) async fn remove_old_data(&self) -> Result<(), ApiError> {
        if !self.has_data_to_replace() {
            return Ok(());
        }
        let failed = |e: &dyn std::fmt::Display| {
            ApiError::Internal(format!(
                "the previous data cannot be removed: {e}; restart this node and unseal it again"
            ))
        };
        let (dir, deadline) = (Arc::clone(&self.settings.dir), Instant::now() + CLOSE_TIMEOUT);
        while dir.has_open_data() {
            if Instant::now() > deadline {
                return Err(failed(&"they are still in use"));
            }
            tokio::time::sleep(CLOSE_POLL).await;
        }
        let removing = tokio::task::spawn_blocking(move || {
            // After a crash, the marker makes the next start finish the removal.
            write_file_durably(&dir.path().join(MARKER), b"", 0o600).map_err(|e| e.to_string())?;
            remove_marked_data(&dir).map_err(|e| e.to_string())?;
            std::fs::remove_file(dir.path().join(REPLACING)).map_err(|e| e.to_string())
        });
        removing.await.map_err(|e| failed(&e))?.map_err(|e| failed(&e))
    }
}
