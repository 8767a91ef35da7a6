//! Seal migration: from unseal keys to auto-unseal, and back.
//!
//! Key holders enter their shares with `migrate`.
//! The leader then writes a new seal configuration and a new root key in one log entry. So the
//! vault always has either the old seals or the new ones.

use std::time::Duration;

use keystead_raft::Consensus as _;

use crate::{
    core::node::Warning,
    logical::ApiError,
    node::{VaultNode, sleep_while_running},
    seal::{SealConfig, Share, SharePoint, ShareRejection, ShareSet, combine},
    secret::{Kek, RootKey},
};

/// Time until the next attempt after the first failure. It doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// Maximum time that a recovery key with `migrate` waits for the auto-unseal and for a leader.
const CONFIRM_WAIT: Duration = Duration::from_secs(10);

/// Direction of a seal migration: from unseal keys to auto seals, or back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Migration {
    /// From unseal keys to the auto seals of this node.
    ToSeals,
    /// From auto seals, which are all disabled, to the current recovery keys.
    ToShares,
}

/// A seal migration that enough key holders have approved.
pub enum ApprovedMigration {
    /// To the auto seals of this node.
    ToSeals,
    /// To the shares of this KEK.
    ToShares(Kek),
}

impl Migration {
    /// Returns the set of key shares whose holders approve the migration. `None` if it is missing.
    pub fn shares(self, config: &SealConfig) -> Option<&ShareSet> {
        match self {
            Self::ToSeals => config.shamir().map(|(_, set)| set),
            Self::ToShares => config.recovery.as_ref(),
        }
    }

    /// Checks that `share` is one of the key shares that approve this seal migration.
    pub fn check_share(self, config: &SealConfig, share: &Share) -> Result<(), ShareRejection> {
        match self {
            Self::ToSeals => config.check_share(share),
            Self::ToShares => config.check_recovery_share(share),
        }
    }
}

impl VaultNode {
    /// Returns the migration that this node's `seal` stanzas request, if any.
    pub(in crate::node) fn migration(&self, config: &SealConfig) -> Option<Migration> {
        let seals = &self.settings.seals;
        let auto_unseal = config.auto_seals().next().is_some();
        if !auto_unseal && config.shamir().is_some() && !seals.enabled().is_empty() {
            return Some(Migration::ToSeals);
        }
        let left = auto_unseal && config.auto_seals().any(|(entry, _)| seals.is_disabled(&entry.name));
        (left && config.recovery.is_some() && seals.enabled().is_empty()).then_some(Migration::ToShares)
    }

    /// Refuses the keys for a migration on a node without a vote, because only a leader can carry it out.
    pub(in crate::node) fn check_can_migrate(&self) -> Result<(), ApiError> {
        let Some(replica) = self.replica() else { return Ok(()) };
        let voters = replica.voters();
        match voters.first() {
            Some(voter) if !voters.contains(&replica.raft_id()) => Err(ApiError::invalid(format!(
                "this node has no vote, so it cannot carry out the seal migration; run `keystead operator unseal \
                 -migrate` on a voter, such as {}",
                replica.directory().node_id_of(*voter)
            ))),
            _ => Ok(()),
        }
    }

    /// Handles a recovery key with `migrate` for a migration that needs no key holders.
    /// The leader replaces one auto seal by another by itself, and one node migrates the whole
    /// cluster, but Vault's procedures enter the keys on each node. On a standby, the seal status
    /// has a warning until the leader is done.
    ///
    /// # Errors
    /// If this node stays sealed, or if no enabled seal can unseal the vault on the leader.
    pub(in crate::node) async fn confirm_migration(&self) -> Result<(), ApiError> {
        let seals = &self.settings.seals;
        let deadline = tokio::time::Instant::now() + CONFIRM_WAIT;
        // A node that has just won the election is not a standby, although it does not serve yet.
        let has_leader = || {
            self.replica().is_some_and(|replica| {
                let now = replica.leadership().borrow().clone();
                now.is_self || now.leader.is_some_and(|leader| leader.raft_id != replica.raft_id())
            })
        };
        while (!self.keys.is_unsealed() || !has_leader()) && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(FIRST_PAUSE).await;
        }
        if self.keys.is_unsealed() {
            // Try twice, because the periodic check may change the seal configuration at the same
            // time.
            let done = self.check_seals().await || self.check_seals().await;
            let leads = self.replica().is_some_and(|replica| replica.leadership().borrow().is_self);
            let can_open = self.seal_configs()?.iter().any(|config| seals.can_open(config));
            if !leads || (done && can_open) {
                return Ok(());
            }
        }
        let text = "the seal migration is not complete: keep the old seal block, and see `keystead status` and the log";
        Err(ApiError::Internal(text.to_owned()))
    }

    /// Recovers the root key from enough shares, and returns it with the approved migration.
    pub(in crate::node) async fn approve_migration(
        &self,
        migration: Migration,
        config: &SealConfig,
        points: &[SharePoint],
    ) -> Result<(RootKey, ApprovedMigration), ApiError> {
        let invalid = |e: &dyn std::fmt::Display| {
            ApiError::invalid(format!("unable to retrieve stored keys: invalid key: {e}"))
        };
        if migration == Migration::ToSeals {
            return Ok((
                config.unwrap_root_with_shares(points).map_err(|e| invalid(&e))?,
                ApprovedMigration::ToSeals,
            ));
        }
        let kek = combine(points).map_err(|e| invalid(&e))?;
        for seal in self.settings.seals.all() {
            if let Some(Ok(root)) = self.ask_seal(&**seal, config).await {
                return Ok((root, ApprovedMigration::ToShares(kek)));
            }
        }
        let why = Warning::texts(&self.settings.seals.warnings(None), true).join("; ");
        Err(ApiError::Internal(format!(
            "the migration needs the old seal once more, but it cannot decrypt the root key: {why}"
        )))
    }

    /// Starts the task that carries out a migration as soon as this node is the leader.
    /// It ends when the node is sealed.
    pub(in crate::node) fn spawn_migration(&self, approved: ApprovedMigration) {
        let node = self.me.clone();
        let mut stopping = self.stopping.subscribe();
        tokio::spawn(async move {
            let mut logged = None;
            let mut pause = FIRST_PAUSE;
            loop {
                let Some(node) = node.upgrade() else { return };
                if !node.keys.is_unsealed() && !node.unseal.is_in_progress() {
                    return;
                }
                match node.try_migration(&approved).await {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(why) => {
                        if logged.as_ref() != Some(&why) {
                            tracing::warn!(why, "the seal migration cannot be completed yet");
                            logged = Some(why);
                        }
                    }
                }
                drop(node);
                if !sleep_while_running(&mut stopping, pause).await {
                    return;
                }
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
        });
    }

    /// Carries out the migration if this node is the leader.
    /// Returns whether the migration is complete.
    async fn try_migration(&self, approved: &ApprovedMigration) -> Result<bool, String> {
        let (Some(replica), Some(keys)) = (self.replica(), self.keys.current()) else {
            return Ok(false);
        };
        let Some((config, version)) = self.signed_config(keys.root())? else { return Ok(false) };
        let pending = self.migration(&config);
        if pending.is_none() {
            return Ok(true);
        }
        if !replica.leadership().borrow().is_self {
            return Err("this node does not lead; unseal the leader with -migrate as well".to_owned());
        }
        let now_ms = keystead_raft::wall_ms();
        let moved = match approved {
            ApprovedMigration::ToSeals => {
                let seals = self.settings.seals.enabled();
                let moved = config.migrate_to_auto_seals(&seals, now_ms).await;
                Some(moved.map_err(|fault| fault.to_string())?)
            }
            ApprovedMigration::ToShares(kek) => config.migrate_to_shares(kek, now_ms),
        };
        let Some(moved) = moved else { return Ok(true) };
        let seals: Vec<_> = moved.config.seals.iter().map(|entry| entry.name.clone()).collect();
        let done = self.replace_root(moved, version).await?;
        if done {
            tracing::info!(?seals, "the seal migration is complete");
        }
        Ok(done)
    }
}
