//! Health checks of the auto seals.
//!
//! Every seal encrypts and decrypts a test value once a minute, so that a failure is known long
//! before a restart depends on the seal. The leader also encrypts the root key with a seal that is
//! new or whose key was rotated.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use keystead_raft::Consensus as _;
use tokio::sync::watch;

use crate::{
    node::{VaultNode, sleep_while_running},
    seal::{AutoSeal, AutoUnsealError, SealConfig, SealError, self_test},
};

/// Time between two checks.
/// The first check comes sooner, because a seal that was unavailable at init has to encrypt the
/// root key.
const INTERVAL: Duration = Duration::from_secs(60);
const FIRST_DELAY: Duration = Duration::from_secs(1);
/// Time between two checks while a seal does not work, or has to encrypt the root key.
/// Another node may have to do that, because this one has lost leadership.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Background task that checks the seals of a node regularly, until the node stops.
pub async fn check_seals_regularly(node: Weak<VaultNode>, mut stopping: watch::Receiver<bool>) {
    let mut wait = FIRST_DELAY;
    loop {
        if !sleep_while_running(&mut stopping, wait).await {
            return;
        }
        let Some(node) = node.upgrade() else { return };
        // A sealed node uses its seals anyway.
        if !node.keys.is_unsealed() {
            wait = FIRST_DELAY;
            continue;
        }
        let wrapped = node.check_seals().await;
        let seals = &node.settings.seals;
        let all_work = seals.enabled().iter().all(|seal| seals.works(seal.name()));
        wait = if wrapped && all_work { INTERVAL } else { RETRY_INTERVAL };
    }
}

impl VaultNode {
    /// Tests every auto seal once. False if one works but has not encrypted the root key yet.
    pub(in crate::node) async fn check_seals(&self) -> bool {
        let mut wrapped = true;
        for seal in &self.settings.seals.enabled() {
            // A seal that was configured after init may have no key yet. Only the leader creates
            // one.
            if self.needs_new_key(&**seal)
                && let Err(fault) = seal.prepare().await
            {
                self.settings.seals.record(&**seal, Err(fault));
                continue;
            }
            let began = Instant::now();
            let outcome = match self_test(&**seal).await {
                Ok(sealed) => {
                    let name = seal.name().to_owned();
                    metrics::histogram!("keystead_seal_canary_seconds", "seal" => name.clone())
                        .record(began.elapsed().as_secs_f64());
                    metrics::gauge!("keystead_seal_last_success_time_seconds", "seal" => name)
                        .set(keystead_raft::wall_ms() as f64 / 1000.0);
                    self.check_root_key_copy(seal, &sealed.key_id).await.map(|done| wrapped &= done)
                }
                Err(fault) => Err(fault),
            };
            self.settings.seals.record(&**seal, outcome.and_then(|()| seal.check_files()));
        }
        let config = self.seal_configs().unwrap_or_default().pop();
        let down = config.is_some_and(|config| self.settings.seals.are_down(&config));
        self.readiness.set_seals_down(down);
        if let Err(why) =
            self.remove_wraps("that are disabled", |name| self.settings.seals.is_disabled(name)).await
        {
            tracing::warn!(why, "the root key copies of disabled seals cannot be removed");
        }
        wrapped
    }

    /// Whether this node must encrypt the root key with the seal, which has no copy of it.
    /// This is so on the leader of an auto-unseal vault.
    fn needs_new_key(&self, seal: &dyn AutoSeal) -> bool {
        let leads = self.replica().is_some_and(|replica| replica.leadership().borrow().is_self);
        let Some(config) = self.seal_configs().unwrap_or_default().pop().filter(|_| leads) else {
            return false;
        };
        config.auto_seals().next().is_some() && config.seals.iter().all(|entry| entry.name != seal.name())
    }

    /// Checks that the seal can decrypt the root key, as after a restart.
    /// If the seal has not encrypted the root key with its current key, the leader does that.
    /// Returns false until it is done.
    async fn check_root_key_copy(&self, seal: &Arc<dyn AutoSeal>, key_id: &str) -> Result<bool, SealError> {
        let Some(config) = self.seal_configs().unwrap_or_default().pop() else { return Ok(true) };
        if let Some(replica) = self.replica()
            && config.seals.iter().all(|entry| entry.kind() != seal.kind())
        {
            seal.kind().check_feature_level(replica.feature_level()).map_err(SealError::NeedsOperator)?;
        }
        let rewrap = || async {
            let done = self.wrap_by(seal).await.unwrap_or_else(|why| {
                tracing::warn!(seal = seal.name(), why, "this seal could not encrypt the root key");
                false
            });
            if done {
                self.settings.seals.record_migrated(seal.name());
            }
            done
        };
        let mut entries = config.auto_seals();
        let Some(entry) = entries.find(|(entry, _)| entry.name == seal.name() && entry.kind() == seal.kind())
        else {
            return Ok(!needs_rewrap(&config, &**seal, key_id) || rewrap().await);
        };
        let opened = config.unwrap_root_with_seal(&**seal, entry).await;
        // The keys of the old and the new seal can have the same id, such as on two transit servers.
        if opened.is_err() && self.settings.seals.ask_predecessor(seal.name(), &config).await.is_some() {
            return Ok(rewrap().await);
        }
        match opened {
            // A copy under another key is older only if this node can decrypt it. Otherwise the node may
            // have missed a rotation, and would bring the retired key back.
            Ok(_) if needs_rewrap(&config, &**seal, key_id) => Ok(rewrap().await),
            Ok(_) => {
                self.settings.seals.record_migrated(seal.name());
                Ok(true)
            }
            Err(AutoUnsealError::Seal(fault @ (SealError::Unavailable(_) | SealError::NeedsOperator(_)))) => {
                Err(fault)
            }
            Err(error) => Err(SealError::WrongKey(format!(
                "{error}; this seal works, but cannot unseal the vault after a restart: restore its key, give this \
                 node the seal block of the others, or, if its present key is the right one, run `keystead hsm sync`"
            ))),
        }
    }
}

/// Whether the seal of an auto-unseal vault has not encrypted the root key with its current key.
fn needs_rewrap(config: &SealConfig, seal: &dyn AutoSeal, key_id: &str) -> bool {
    let mut entries = config.auto_seals().peekable();
    if entries.peek().is_none() {
        return false;
    }
    match entries.find(|(entry, _)| entry.name == seal.name()) {
        None => config.seals.iter().all(|entry| entry.name != seal.name()),
        Some((entry, kek)) => entry.kind() == seal.kind() && kek.key_id != key_id,
    }
}
