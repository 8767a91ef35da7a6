//! `sys/unseal` and `sys/seal`.
//!
//! Read [`VaultNode::submit_share`] first. `auto_unseal` gets the root key from a seal, and
//! `cluster_unseal` from another member. Both continue in [`VaultNode::unseal_and_wait`].

mod auto_unseal;
mod cluster_unseal;
pub(super) mod progress;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use keystead_client::documents::SealStatus;
use keystead_limits::LogRateLimiter;
use keystead_raft::{Application, Consensus as _, Replica};
use keystead_storage::{StorageError, Version};
use parking_lot::Mutex;
use subtle::ConstantTimeEq as _;
use tokio::{sync::watch, task::AbortHandle};

use super::{
    ClusterName, VaultKeys, VaultNode, join::joining::JOIN_RETRY_INTERVAL, key_holders::break_glass,
    seals::migration::Migration, sleep_while_running,
};
use crate::{
    barrier::Keyring,
    core::node::{Node as _, ResetRequest, UnsealRequest},
    logical::{ApiError, uuid},
    seal::{SealConfig, Share, ShareRejection},
    secret::RootKey,
    state::records,
};

/// Maximum time that the response to the last key share waits for the unseal.
/// The unseal then continues in the background.
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// Maximum time that an unseal waits while the state is compared with its digest.
/// That is enough for some ten thousand secrets. With more, the node serves requests during the
/// comparison.
const SCRUB_WAIT: Duration = Duration::from_millis(150);
/// Time before a comparison that was interrupted is repeated.
/// It doubles each time, so that comparisons take little CPU time under constant load.
const SCRUB_AGAIN: Duration = Duration::from_secs(2);
const SCRUB_AGAIN_MAX: Duration = Duration::from_secs(600);
/// Maximum time for a leader to transfer leadership before it is sealed.
const HAND_OVER: Duration = Duration::from_secs(3);
const RETRY: Duration = Duration::from_millis(100);
/// Last words of a join error for which the operator need not do anything.
const WILL_RETRY: &str = "will retry.";

/// The progress of an unseal of this node.
#[derive(Default)]
pub(super) struct UnsealState {
    shares: Mutex<progress::EnteredShares>,
    resets: Mutex<progress::ResetLimits>,
    /// The unseal in progress.
    task: Mutex<Option<AbortHandle>>,
    /// Pending unseal of the other members.
    cluster_unseal: Mutex<Option<cluster_unseal::PendingClusterUnseal>>,
    /// True from `sys/seal` until the next start. The seals must not unseal this node then.
    sealed_by_operator: watch::Sender<bool>,
}

impl UnsealState {
    /// Returns the number of entered key shares, and their nonce.
    pub fn progress(&self) -> (u32, String) {
        let shares = self.shares.lock();
        (shares.count(), shares.nonce())
    }

    /// Whether this node has enough key shares, and is now unsealing or joining its cluster.
    pub fn is_in_progress(&self) -> bool {
        self.task.lock().as_ref().is_some_and(|task| !task.is_finished())
    }

    /// Lets the seals unseal this node again after `sys/seal`.
    pub fn allow_auto_unseal(&self) {
        self.sealed_by_operator.send_replace(false);
    }

    /// Removes the entered key shares.
    pub fn forget_shares(&self) {
        self.shares.lock().reset();
    }

    /// Removes the entered key shares and the pending unseal of the other members.
    pub fn clear(&self) {
        self.cluster_unseal.lock().take();
        self.forget_shares();
    }
}

impl VaultNode {
    /// Handles `sys/unseal`: adds one key share, or removes those entered so far.
    /// The last share unseals the node.
    pub(super) async fn submit_share(&self, request: UnsealRequest) -> Result<SealStatus, ApiError> {
        if request.key.is_some() {
            self.wait_for_cluster().await;
        }
        let one = self.lifecycle.lock().await;
        let unsealed = self.keys.is_unsealed();
        if let Some(reset) = request.reset {
            return self.reset_shares(&reset, unsealed);
        }
        let key = request.key.ok_or_else(|| {
            ApiError::invalid("'key' must be specified in request body as JSON, or 'reset' set to true")
        })?;
        let configs = self.seal_configs()?;
        if configs.is_empty() {
            let why = self.join_obstacle().map(|why| format!(". {why}")).unwrap_or_default();
            return Err(ApiError::invalid(format!("Vault is not initialized{why}")));
        }
        if let Some(reason) = self.fence_reason() {
            return Err(ApiError::Internal(format!("this node is fenced: {reason}")));
        }
        let share =
            Share::parse(key.expose()).map_err(|e| ApiError::invalid(progress::share_error_text(&e)))?;
        let migration = configs.iter().find_map(|config| self.migration(config));
        let seals = &self.settings.seals;
        // Another node may have completed the migration to unseal keys.
        let migrated = migration.is_none() && !seals.all().is_empty() && seals.enabled().is_empty();
        match (migration, request.migrate && !migrated) {
            (None, true) if configs.iter().any(|config| config.check_recovery_share(&share).is_ok()) => {
                // The auto-unseal needs the lock.
                drop(one);
                self.confirm_migration().await?;
                return Ok(self.seal_status());
            }
            (None, true) => {
                let text = "can't perform a seal migration, no migration seal found";
                return Err(ApiError::Internal(text.into()));
            }
            (Some(_), true) => self.check_can_migrate()?,
            (Some(_), false) if !unsealed => {
                let text = "migrate option not provided and seal migration is pending";
                return Err(ApiError::Internal(text.into()));
            }
            // An unsealed node accepts shares only for a seal migration or for the unseal of other
            // members.
            (None, false) if unsealed && request.cluster => {}
            // The share was not checked, so the client must not learn the nonce.
            (None, false) | (Some(_), false) if unsealed => {
                return Ok(SealStatus { nonce: String::new(), ..self.seal_status() });
            }
            _ => {}
        }
        let config = matching_config(configs, &share, migration)?;
        let set = match migration {
            Some(migration) => migration.shares(&config),
            None => config.shamir().map(|(_, set)| set),
        };
        let threshold = set.map_or(1, |set| set.threshold);
        let points = self.unseal.shares.lock().add(config.vault_id, config.root_generation, share, threshold);
        let Some(points) = points else { return Ok(self.seal_status()) };
        if let Some(migration) = migration {
            let (root, approved) = self.approve_migration(migration, &config, &points).await?;
            if !unsealed {
                self.unseal_and_wait(config, root).await?;
            }
            self.spawn_migration(approved);
            return Ok(self.seal_status());
        }
        let root = config
            .unwrap_root_with_shares(&points)
            .map_err(|e| ApiError::invalid(format!("unable to retrieve stored keys: invalid key: {e}")))?;
        // On an unsealed node, the shares only prove that the key holders agree.
        if !unsealed {
            self.unseal_and_wait(config, root).await?;
        }
        // Read the status before the other members are contacted. Otherwise an empty list from a
        // node that is still unsealing looks like the list of an unsealed node.
        let mut status = self.seal_status();
        if request.cluster {
            // This may wait for members that are starting, and this node may be sealed in the
            // meantime.
            drop(one);
            status.cluster_unseal = Some(self.offer_members().await);
        }
        Ok(status)
    }

    /// Removes the key shares entered so far. As in Vault, this needs no token.
    /// So the number of resets is limited, with a separate limit for clients that send the nonce.
    fn reset_shares(&self, reset: &ResetRequest, unsealed: bool) -> Result<SealStatus, ApiError> {
        let (shares, nonce) = self.unseal.progress();
        if unsealed && shares == 0 {
            return Err(ApiError::invalid("vault is unsealed"));
        }
        let from = &reset.client_address;
        // After the last share the nonce is no longer valid, but the unseal in progress can be
        // reset.
        let has_nonce = shares > 0 && bool::from(reset.nonce.as_bytes().ct_eq(nonce.as_bytes()));
        let pending = shares > 0 || self.unseal.is_in_progress();
        if pending && !has_nonce && reset.nonce_required {
            let text = "on this listener a reset needs the nonce of the entered shares. \
                        The response to each share has it";
            return Err(ApiError::Forbidden(text.to_owned()));
        }
        if pending && !self.unseal.resets.lock().allow(has_nonce, Instant::now()) {
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(
                    from,
                    has_nonce,
                    times,
                    "too many resets within a minute: a reset of the entered shares was refused"
                );
            }
            let remedy = if has_nonce { "wait" } else { "send the nonce, or wait" };
            return Err(ApiError::TooManyRequests(format!("too many resets within a minute; {remedy}")));
        }
        if pending {
            tracing::warn!(from, shares, "the entered shares were reset");
            metrics::counter!("keystead_seal_resets_total").increment(1);
        }
        self.unseal.forget_shares();
        self.abort_unseal();
        if !unsealed {
            self.unseal.cluster_unseal.lock().take();
        }
        Ok(self.seal_status())
    }

    /// Aborts the unseal in progress and drops its keys.
    fn abort_unseal(&self) {
        let mut task = self.unseal.task.lock();
        if let Some(task) = task.take() {
            task.abort();
        }
        // A restore in progress signs its entries with these keys.
        if self.restore.try_lock().is_some() {
            self.keys.set_provisional(None);
        }
    }

    /// Unseals the node with the root key. Waits for at most five seconds.
    /// After that, the unseal continues in the background.
    async fn unseal_and_wait(&self, config: SealConfig, root: RootKey) -> Result<(), ApiError> {
        let task = {
            // The lock is held until the handle is stored, because the task checks for it.
            let mut present = self.unseal.task.lock();
            let task = tokio::spawn(self.arc().unseal_with(config, root));
            // New key shares replace an unseal that still waits.
            if let Some(former) = present.replace(task.abort_handle()) {
                former.abort();
            }
            task
        };
        match tokio::time::timeout(ANSWER_WAIT, task).await {
            Ok(Ok(result)) => result,
            Ok(Err(panicked)) => Err(ApiError::internal("unsealing the node", &panicked)),
            // The unseal continues. A joining node may have to wait for a leader, or until it can
            // replace its old member. The seal status shows that.
            Err(_) => match self.join.last_error().filter(|_| self.replica().is_none()) {
                Some(error) if !error.ends_with(WILL_RETRY) => Err(ApiError::Internal(format!(
                    "failed to join raft cluster: {error}. The unseal keys were accepted, and this node {WILL_RETRY}"
                ))),
                _ => Ok(()),
            },
        }
    }

    async fn unseal_with(self: Arc<Self>, config: SealConfig, root: RootKey) -> Result<(), ApiError> {
        let began = Instant::now();
        self.clone().become_member(&config, &root).await?;
        let replica = self.replica().ok_or(ApiError::Sealed)?;
        let (mut sealed, mut keys) = self.load_keys(&replica, config.root_generation, &root).await?;
        self.compare_epochs_before_serving(&keys).await;
        while !self.install_keys(&replica, &keys, sealed.keyring_version)? {
            (sealed, keys) = self.load_keys(&replica, config.root_generation, &root).await?;
        }
        let has_keys = Instant::now();
        self.publish_keys(&replica, keys.root_generation()).await?;
        if let Some(core) = self.core() {
            core.clear_caches();
        }
        break_glass::update_metric(&sealed.config);
        metrics::gauge!("vault_core_unsealed").set(1.0);
        metrics::histogram!("vault_core_unseal").record(began.elapsed().as_secs_f64() * 1_000.0);
        metrics::histogram!("vault_core_post_unseal").record(has_keys.elapsed().as_secs_f64() * 1_000.0);
        tracing::info!("vault is unsealed");
        Ok(())
    }

    /// Makes this node a member of a cluster.
    /// It restores the snapshot that waits for this root key, or joins the cluster of another node
    /// that has restored it before.
    async fn become_member(self: Arc<Self>, config: &SealConfig, root: &RootKey) -> Result<(), ApiError> {
        // A node that joins uses only keys that are derived from the root key. It receives the real
        // keyring with the state.
        let placeholder = ClusterName { id: String::new(), name: String::new() };
        let keys = VaultKeys::new(config, root.duplicate(), Keyring::generate(0), &placeholder);
        let mut stopping = self.stopping.subscribe();
        loop {
            // Wait for a restore in progress, because the state is incomplete before its end.
            if self.clone().restore_stored_snapshot(config, root).await? || self.replica().is_some() {
                return Ok(());
            }
            let joined = self.try_to_join(config, &keys).await;
            if joined.map_err(|why| ApiError::Internal(format!("failed to join raft cluster: {why}")))? {
                self.move_superseded_snapshot_away();
                return Ok(());
            }
            if !sleep_while_running(&mut stopping, JOIN_RETRY_INTERVAL).await {
                return Err(ApiError::Internal("this node is shutting down".into()));
            }
        }
    }

    /// Decrypts the vault's current keys with the root key.
    /// Waits until the state has the root key generation `known` or a later one.
    async fn load_keys(
        &self,
        replica: &Replica,
        known: u32,
        root: &RootKey,
    ) -> Result<(records::SealedKeys, Arc<VaultKeys>), ApiError> {
        let mut stopping = self.stopping.subscribe();
        let sealed = loop {
            let found = records::sealed_keys(&*replica.state());
            let found = found.map_err(|e| ApiError::internal("reading the sealed keys", &e))?;
            // A node that has just joined replays older states of the vault.
            if let Some(found) = found.filter(|found| found.config.root_generation >= known) {
                break found;
            }
            if !sleep_while_running(&mut stopping, RETRY).await {
                return Err(ApiError::Sealed);
            }
        };
        let config = &sealed.config;
        // Another member sent the seal configuration with which the root key was verified. The
        // replicated one must match, too.
        config.verify(root).map_err(|e| ApiError::invalid(e.to_string()))?;
        let keyring = Keyring::open(&sealed.keyring, root, config.vault_id, config.root_generation)
            .map_err(|e| ApiError::internal("decrypting the keyring", &e))?;
        let cluster = ClusterName {
            id: uuid::format(&replica.directory().cluster_id),
            name: records::cluster_name(&*replica.state()),
        };
        crate::telemetry::set_cluster_name(&cluster.name);
        let keys = Arc::new(VaultKeys::new(config, root.duplicate(), keyring, &cluster));
        Ok((sealed, keys))
    }

    /// Installs the keys for replication messages, and keeps them up to date.
    /// Returns false if a log entry has changed the keyring since it was read; the caller then
    /// reads it again.
    fn install_keys(
        &self,
        replica: &Replica,
        keys: &Arc<VaultKeys>,
        read: Version,
    ) -> Result<bool, ApiError> {
        let _guard = self.keys.pause_reloads();
        let present = records::keyring(&*replica.state());
        let present = present.map_err(|e| ApiError::internal("reading the sealed keys", &e))?;
        let unchanged = present.is_some_and(|(version, _)| version == read);
        // An unseal that was aborted still runs up to its next await, and must not leave keys
        // behind.
        let task = self.unseal.task.lock();
        if task.is_none() {
            return Err(ApiError::Sealed);
        }
        if unchanged {
            self.keys.set_provisional(Some(keys.clone()));
        }
        Ok(unchanged)
    }

    /// Makes the installed keys available to requests.
    /// Before that, it verifies the directory and the digest of the state, and completes a recovery.
    async fn publish_keys(&self, replica: &Arc<Replica>, root_generation: u32) -> Result<(), ApiError> {
        replica.verify_directory();
        let slowly = Arc::new(AtomicBool::new(false));
        let scrub = tokio::spawn(self.arc().scrub(replica.clone(), slowly.clone()));
        match tokio::time::timeout(SCRUB_WAIT, scrub).await {
            Ok(Ok(found)) => found?,
            Ok(Err(panicked)) => return Err(ApiError::internal("checking the state", &panicked)),
            // The comparison continues, and fences the node if it finds a difference.
            Err(_) => slowly.store(true, Ordering::Relaxed),
        }
        let was_recovered = self.complete_recovery_before_serving(replica).await?;
        self.publish_provisional_keys(replica, root_generation)?;
        if let Some(core) = self.core().filter(|_| was_recovered) {
            core.log_pending_deletions();
        }
        Ok(())
    }

    /// Verifies the digest of the whole state. If it is wrong, this node stops serving (is fenced).
    /// While `slowly` is true, it uses at most half of a CPU. If it was interrupted by a snapshot
    /// or by many writes, it starts again later.
    pub(super) async fn scrub(
        self: Arc<Self>,
        replica: Arc<Replica>,
        slowly: Arc<AtomicBool>,
    ) -> Result<(), ApiError> {
        let mut stopping = self.stopping.subscribe();
        let mut pause = SCRUB_AGAIN;
        loop {
            let (state, slowly) = (replica.state(), slowly.clone());
            let checked =
                tokio::task::spawn_blocking(move || state.snapshot()?.scrub(&slowly).map(drop)).await;
            match checked.map_err(|e| ApiError::internal("checking the state", &e))? {
                Ok(()) => return Ok(()),
                Err(StorageError::Busy { .. }) => {}
                Err(error) => {
                    Application::fence(&*self, &error.to_string());
                    return Err(ApiError::Internal(format!("this node is fenced: {error}")));
                }
            }
            tokio::select! {
                _ = stopping.wait_for(|stop| *stop) => return Ok(()),
                () = tokio::time::sleep(pause) => pause = (pause * 2).min(SCRUB_AGAIN_MAX),
            }
            // If the replica was replaced, the new one has its own comparison.
            if !self.replica().is_some_and(|present| Arc::ptr_eq(&present, &replica)) {
                return Ok(());
            }
        }
    }

    /// Seals this node (`sys/seal`): transfers leadership, then drops the keys.
    pub(super) async fn seal_now(&self) -> Result<(), ApiError> {
        // An auto-unseal that holds the lock ends when the unseal is aborted.
        self.unseal.sealed_by_operator.send_replace(true);
        let _guard = self.lifecycle.lock().await;
        self.abort_unseal();
        let open = self.keys.is_unsealed();
        if !open {
            self.unseal.clear();
            return Ok(());
        }
        let began = Instant::now();
        // Without a quorum the rekey cannot be ended in the log. The next leader does not show it
        // either.
        if tokio::time::timeout(HAND_OVER, self.cancel_rekey()).await.is_err() {
            tracing::debug!("a pending rekey could not be ended in the log");
        }
        let replica = self.replica();
        if let Some(replica) = &replica
            && !replica.transfers.transfer(HAND_OVER).await
        {
            tracing::warn!(
                "no unsealed voter can take over leadership: the cluster serves no requests until one is unsealed"
            );
        }
        self.drop_keys();
        if let Some(replica) = &replica {
            replica.close_root_key_channels();
        }
        metrics::histogram!("vault_core_pre_seal").record(began.elapsed().as_secs_f64() * 1_000.0);
        metrics::gauge!("vault_core_unsealed").set(0.0);
        tracing::info!("vault is sealed");
        Ok(())
    }
}

/// Returns the seal configuration that a key share belongs to.
/// A wrong share is rejected here, before it is counted.
fn matching_config(
    configs: Vec<SealConfig>,
    share: &Share,
    migration: Option<Migration>,
) -> Result<SealConfig, ApiError> {
    let mut first: Option<ShareRejection> = None;
    for config in configs {
        let checked = match migration {
            Some(migration) => migration.check_share(&config, share),
            None => config.check_share(share),
        };
        match checked {
            Ok(()) => return Ok(config),
            Err(rejection) => {
                first.get_or_insert(rejection);
            }
        }
    }
    let text = first.map_or_else(|| "Vault is not initialized".into(), |rejection| rejection.to_string());
    metrics::counter!("keystead_seal_shares_refused").increment(1);
    Err(ApiError::invalid(text))
}
