//! Restores a snapshot on a node that belongs to no vault.
//!
//! The archive is stored first and waits for its unseal keys, also after a restart.
//! When its root key is known, from key shares or a seal, the node creates a new cluster and
//! restores the snapshot into it. A crash in the meantime leaves an empty node that waits for the
//! keys again.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use keystead_raft::Consensus as _;

use super::{Plan, bad_archive, cluster_records, inspect, propose_chunks_and_commit, seal_config_of};
use crate::{
    backup::Inspection,
    barrier::Keyring,
    core::{node::RestoreRequest, pipeline::Upload},
    logical::ApiError,
    node::{
        ClusterName, VaultKeys, VaultNode,
        init::{NewCluster, lock::InitRefused},
    },
    seal::SealConfig,
    secret::RootKey,
    state::{
        external_changes::{self, CopyMarker},
        restores,
    },
};

/// File name of the snapshot that waits for its unseal keys, in the directory `snapshots/`.
pub(super) const STORED_SNAPSHOT: &str = "awaiting-shares";

/// Directory for snapshots that cannot or need not be restored, in the data directory.
const SET_ASIDE: &str = "snapshots-not-restored";

impl VaultNode {
    /// Returns the path of the snapshot that waits for its unseal keys.
    pub(super) fn stored_snapshot_path(&self) -> PathBuf {
        self.settings.dir.snapshots_dir().join(STORED_SNAPSHOT)
    }

    /// Loads a snapshot that was uploaded before a restart, and waits again for its unseal keys.
    pub(in crate::node) async fn load_stored_snapshot(&self) {
        let archive = self.stored_snapshot_path();
        if !archive.exists() {
            return;
        }
        match self.inspect_stored(&archive, None).await {
            Ok(config) => *self.restore.stored_config.lock() = Some(config),
            Err(error @ ApiError::Invalid(_)) => {
                tracing::warn!(%error, "the stored snapshot cannot be restored; send it again");
                self.move_stored_snapshot_away();
            }
            // The archive stays, because there may be no other copy.
            Err(error) => tracing::error!(
                %error,
                archive = %archive.display(),
                "the stored snapshot cannot be read now; repair that and start this node again"
            ),
        }
    }

    async fn inspect_stored(
        &self,
        archive: &Path,
        inspection: Option<Box<Inspection>>,
    ) -> Result<SealConfig, ApiError> {
        self.check_space_to_restore(archive)?;
        let (backup, found) = inspect(archive, inspection).await?;
        seal_config_of(&backup, &found)
    }

    /// Stores a snapshot on this empty node until its unseal keys are entered.
    ///
    /// # Errors
    /// 400 for a damaged archive, and if this node belongs to a vault.
    pub(in crate::node) async fn store_snapshot(&self, request: RestoreRequest) -> Result<(), ApiError> {
        let archive = request.archive.as_path();
        let _guard = self.lifecycle.lock().await;
        if self.replica().is_some() || self.unseal.is_in_progress() {
            return Err(ApiError::invalid("Vault is already initialized"));
        }
        if !self.join.offered_configs().is_empty() {
            return Err(ApiError::invalid(
                "nothing was restored: this node has found a cluster that it can join. Enter the unseal keys here to join it. To replace the data of that cluster, restore the snapshot on one of its members",
            ));
        }
        // This request needs no token, so a newer snapshot must not replace the stored one.
        if self.restore.stored_config.lock().is_some() || self.stored_snapshot_path().exists() {
            return Err(ApiError::invalid(format!(
                "a snapshot waits for its unseal keys on this node already; to restore another one, stop the node, remove {}, and start it again",
                self.stored_snapshot_path().display()
            )));
        }
        if self.has_data_to_replace() {
            return Err(ApiError::invalid("Vault is already initialized"));
        }
        let config = self.inspect_stored(archive, request.inspection).await?;
        self.keep_snapshot_file(archive, request.practice)?;
        tracing::info!(
            vault_id = %config.vault_id,
            root_generation = config.root_generation,
            "a snapshot waits for its unseal keys on this node"
        );
        self.unseal.forget_shares();
        *self.restore.stored_config.lock() = Some(config);
        Ok(())
    }

    /// Durably moves an uploaded archive to the path of the stored snapshot.
    /// If it `is_copy`, its restore disables external changes.
    pub(super) fn keep_snapshot_file(&self, archive: &Path, is_copy: bool) -> Result<(), ApiError> {
        CopyMarker::of_restore(&self.settings.dir)
            .set(is_copy)
            .and_then(|()| std::fs::File::open(archive))
            .and_then(|file| file.sync_all())
            .and_then(|()| std::fs::rename(archive, self.stored_snapshot_path()))
            .and_then(|()| std::fs::File::open(self.settings.dir.snapshots_dir())?.sync_all())
            .map_err(|e| ApiError::internal("storing a snapshot", &e))
    }

    /// Moves the stored snapshot to [`SET_ASIDE`].
    /// It is not deleted, because there may be no other copy.
    fn move_stored_snapshot_away(&self) {
        self.restore.stored_config.lock().take();
        self.fence_if_snapshot_missing();
        let directory = self.data_dir().join(SET_ASIDE);
        let path = directory.join(format!("{}.snap", keystead_raft::wall_ms()));
        let moved = std::fs::create_dir_all(&directory)
            .and_then(|()| std::fs::rename(self.stored_snapshot_path(), &path))
            .and_then(|()| std::fs::File::open(&directory)?.sync_all());
        match moved {
            Ok(()) => {
                tracing::warn!(path = %path.display(), "the stored snapshot was moved; delete it if you do not need it")
            }
            Err(error) => {
                tracing::error!(%error, path = %path.display(), "the stored snapshot cannot be moved")
            }
        }
    }

    /// Moves the stored snapshot away if another node has restored its vault.
    /// This node joins that cluster instead.
    pub(in crate::node) fn move_superseded_snapshot_away(&self) {
        let Some(vault_id) = self.restore.stored_config().map(|stored| stored.vault_id) else {
            return;
        };
        let offered = self.join.offered_configs().iter().any(|config| config.vault_id == vault_id);
        // Do not interrupt a restore in progress.
        let Ok(_guard) = self.restore.running.try_lock() else { return };
        if offered || self.replica().is_some() {
            tracing::info!(%vault_id, "another node has restored the vault of the stored snapshot: this node joins its cluster instead");
            self.move_stored_snapshot_away();
        }
    }

    /// Restores the stored snapshot with its root key. False if there is nothing to restore.
    /// That is so if no snapshot with this seal configuration is stored, or if another node has
    /// restored it; this node then joins that cluster.
    ///
    /// # Errors
    /// If the snapshot is invalid, with the reason. It is moved away, and this node is empty again.
    pub(in crate::node) async fn restore_stored_snapshot(
        self: Arc<Self>,
        config: &SealConfig,
        root: &RootKey,
    ) -> Result<bool, ApiError> {
        if self.restore.stored_config.lock().as_ref() != Some(config) {
            return Ok(false);
        }
        let (node, config, root) = (Arc::clone(&self), config.clone(), root.duplicate());
        // The caller may be aborted by new key shares. The restore must not be.
        let work = tokio::spawn(async move {
            let _guard = node.restore.running.lock().await;
            if node.replica().is_some() {
                return Ok(true);
            }
            // The snapshot may have been moved away in the meantime.
            if node.restore.stored_config.lock().as_ref() != Some(&config) {
                return Ok(false);
            }
            node.create_cluster_from_snapshot(&config, root).await
        });
        work.await.unwrap_or_else(|e| Err(ApiError::internal("restoring", &e)))
    }

    async fn create_cluster_from_snapshot(
        &self,
        config: &SealConfig,
        root: RootKey,
    ) -> Result<bool, ApiError> {
        let began = std::time::Instant::now();
        let opened = self.open_stored(config, &root).await;
        let (sealed_keyring, keyring) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                if matches!(error, ApiError::Invalid(_)) {
                    self.move_stored_snapshot_away();
                }
                return Err(error);
            }
        };
        self.remove_old_data().await?;
        let _init_lock = match self.lock_init(Some(config.vault_id)).await {
            Ok(guard) => guard,
            Err(InitRefused(why)) => {
                self.join.record_error(why);
                return Ok(false);
            }
        };
        let cluster = self.new_cluster().map_err(|e| ApiError::internal("creating a cluster", &e))?;
        let restored = self.restore_into(config, root, keyring, sealed_keyring, cluster);
        let records = self.create_cluster("the restore", restored).await?;
        self.restore.stored_config.lock().take();
        drop(Upload::at(self.stored_snapshot_path()));
        // A marker that stays has no effect, because the next snapshot replaces it.
        drop(CopyMarker::of_restore(&self.settings.dir).set(false));
        metrics::counter!("keystead_backup_restored_total").increment(1);
        let seconds = began.elapsed().as_secs_f64();
        tracing::info!(
            records,
            seconds,
            "the snapshot was restored: this node leads a new cluster, which the other nodes can join"
        );
        self.core().map(|core| core.log_pending_deletions());
        Ok(true)
    }

    /// Verifies the stored snapshot with its root key, and decrypts its keyring.
    async fn open_stored(&self, config: &SealConfig, root: &RootKey) -> Result<(Vec<u8>, Keyring), ApiError> {
        let (backup, found) = inspect(&self.stored_snapshot_path(), None).await?;
        if found.seal_config().map_err(bad_archive)? != *config {
            return Err(ApiError::invalid(
                "another snapshot was stored in the meantime; enter its unseal keys",
            ));
        }
        let barrier = found.open(&backup, root).map_err(bad_archive)?;
        Ok((found.sealed_keyring().map_err(bad_archive)?.to_vec(), barrier.keyring().duplicate()))
    }

    /// Creates the cluster and restores the snapshot. Returns the number of records.
    async fn restore_into(
        &self,
        config: &SealConfig,
        root: RootKey,
        keyring: Keyring,
        sealed_keyring: Vec<u8>,
        cluster: NewCluster,
    ) -> Result<u64, ApiError> {
        let name = ClusterName { id: cluster.name.id.clone(), name: cluster.name.name.clone() };
        let keys = Arc::new(VaultKeys::new(config, root, keyring, &name));
        let replica = self.start_cluster(keys.clone(), config, sealed_keyring, cluster, Vec::new()).await?;
        let mut replace = vec![restores::of_vault(keys.barrier(), replica.cluster_time_ms())?];
        if CopyMarker::of_restore(&self.settings.dir).is_set() {
            replace.push(external_changes::disable(keys.barrier(), replica.cluster_time_ms())?);
        }
        let plan = Plan {
            keep: cluster_records(&keys)?,
            intersect: Vec::new(),
            leave_out: Vec::new(),
            replace,
            checks: Vec::new(),
            reencrypt: None,
        };
        let (_, records) = propose_chunks_and_commit(&replica, &self.stored_snapshot_path(), plan).await?;
        Ok(records)
    }
}
