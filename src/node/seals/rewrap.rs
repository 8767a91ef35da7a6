//! Shows, renews and removes the copies of the root key that the auto seals have encrypted.
//!
//! Only the leader changes them, and only in a vault with auto-unseal.
//! In a vault with unseal keys, a `seal` stanza requests a seal migration instead.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use keystead_client::documents::{SealWrap, WrapState};
use keystead_raft::Consensus as _;

use crate::{
    logical::ApiError,
    node::VaultNode,
    seal::{AutoSeal, AutoUnsealError, SealConfig, SealEntry, SealError},
    secret::RootKey,
};

/// Timeout for one seal. It is shorter than the timeout of a request.
const SEAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of attempts if other changes of the seal configuration interfere.
const ATTEMPTS: usize = 3;

impl VaultNode {
    /// Returns for each auto seal whether its encrypted copy of the root key is current.
    /// First come the configured seals in their order, then those without a `seal` stanza.
    ///
    /// # Errors
    /// If the node is sealed.
    pub(in crate::node) async fn wrap_states(&self) -> Result<Vec<SealWrap>, ApiError> {
        let (config, _) = self.verified_config()?;
        let seals = &self.settings.seals;
        let states = join_all(seals.all().iter().map(|seal| self.wrap_state(&**seal, &config))).await;
        let named = |entry: &SealEntry| seals.all().iter().any(|seal| seal.name() == entry.name);
        let others = config.auto_seals().filter(|(entry, _)| !named(entry));
        let others = others.map(|(entry, _)| seal_wrap(entry, WrapState::Unconfigured, String::new()));
        Ok(states.into_iter().chain(others).collect())
    }

    /// Renews missing, old or unusable root key copies of the seals, and returns the new states.
    /// With `prune`, removes the copies of seals without a `seal` stanza.
    ///
    /// # Errors
    /// If the node is sealed or not the leader, if the vault has unseal keys, or if no usable copy
    /// would remain.
    pub(in crate::node) async fn sync_wraps(&self, prune: bool) -> Result<Vec<SealWrap>, ApiError> {
        let (config, _) = self.verified_config()?;
        if config.auto_seals().next().is_none() {
            return Err(ApiError::invalid(
                "this vault has unseal keys, so no seal encrypts its root key; `operator unseal -migrate` migrates it to the \
                 configured seals",
            ));
        }
        // Update the health of the seals. The regular checks would do that within a minute.
        if tokio::time::timeout(SEAL_TIMEOUT, self.check_seals()).await.is_err() {
            tracing::warn!("the seals did not all answer within {SEAL_TIMEOUT:?}");
        }
        let enabled = self.settings.seals.enabled();
        let renewed = enabled.iter().map(|seal| async {
            if let Err(why) = within(self.renew_wrap(seal)).await {
                tracing::warn!(seal = seal.name(), why, "this seal could not encrypt the root key");
            }
        });
        join_all(renewed).await;
        let mut wraps = self.wrap_states().await?;
        if prune && wraps.iter().any(|wrap| wrap.state == WrapState::Unconfigured) {
            if !wraps.iter().any(|wrap| wrap.state == WrapState::Agrees) {
                return Err(ApiError::invalid(
                    "no configured seal can unseal this vault at the moment, so nothing was removed",
                ));
            }
            self.remove_wraps("without a seal block", |name| {
                self.settings.seals.all().iter().all(|seal| seal.name() != name)
            })
            .await
            .map_err(ApiError::Busy)?;
            wraps = self.wrap_states().await?;
        }
        Ok(wraps)
    }

    /// Returns the verified seal configuration and the root key.
    fn verified_config(&self) -> Result<(SealConfig, RootKey), ApiError> {
        let keys = self.keys.current().ok_or(ApiError::Sealed)?;
        let config = self.signed_config(keys.root()).map_err(ApiError::Internal)?;
        let (config, _) = config.ok_or(ApiError::Sealed)?;
        Ok((config, keys.root().duplicate()))
    }

    async fn wrap_state(&self, seal: &dyn AutoSeal, config: &SealConfig) -> SealWrap {
        let disabled = self.settings.seals.is_disabled(seal.name());
        let report = within(async { seal.report().await.map_err(|fault| fault.to_string()) }).await;
        let entry = config.auto_seals().find(|(entry, _)| entry.name == seal.name());
        let Some((entry, kek)) = entry.filter(|(entry, _)| entry.kind() == seal.kind()) else {
            let state = if disabled { WrapState::Disabled } else { WrapState::Missing };
            let (key, why) = match report {
                Ok(report) => (report.key_id, String::new()),
                Err(why) => (String::new(), why),
            };
            let kind = seal.kind().name().into();
            return SealWrap { kind, key, why, ..SealWrap::with_state(seal.name(), state) };
        };
        let key_id = match report {
            Ok(report) => report.key_id,
            Err(why) => return seal_wrap(entry, WrapState::Unreachable, why),
        };
        let (state, why) = match tokio::time::timeout(
            SEAL_TIMEOUT,
            config.unwrap_root_with_seal(seal, (entry, kek)),
        )
        .await
        {
            Err(_) => (WrapState::Unreachable, timed_out()),
            Ok(Err(AutoUnsealError::Seal(
                fault @ (SealError::Unavailable(_) | SealError::NeedsOperator(_)),
            ))) => (WrapState::Unreachable, fault.to_string()),
            Ok(Err(error)) => (WrapState::Unopened, error.to_string()),
            Ok(Ok(_)) if disabled => (WrapState::Disabled, String::new()),
            Ok(Ok(_)) if kek.key_id != key_id => (WrapState::Stale, String::new()),
            Ok(Ok(_)) => (WrapState::Agrees, String::new()),
        };
        SealWrap { key: key_id, ..seal_wrap(entry, state, why) }
    }

    /// Encrypts the root key with a seal if its current copy is missing, old or unusable.
    async fn renew_wrap(&self, seal: &Arc<dyn AutoSeal>) -> Result<(), String> {
        for _ in 0..ATTEMPTS {
            let (config, _) = self.verified_config().map_err(|error| error.to_string())?;
            match self.wrap_state(&**seal, &config).await.state {
                WrapState::Missing => seal.prepare().await.map_err(|fault| fault.to_string())?,
                WrapState::Stale | WrapState::Unopened => {}
                _ => return Ok(()),
            }
            if self.wrap_by(seal).await? {
                self.settings.seals.record(&**seal, Ok(()));
                return Ok(());
            }
        }
        Err("other changes of the seal configuration interfered; try again".to_owned())
    }

    /// Encrypts the root key with `seal`, and replaces its previous copy. False if nothing changed.
    /// That is so if this node is not the leader, or if another change interfered.
    pub(super) async fn wrap_by(&self, seal: &Arc<dyn AutoSeal>) -> Result<bool, String> {
        let (Some(replica), Some(keys)) = (self.replica(), self.keys.current()) else {
            return Ok(false);
        };
        if !replica.leadership().borrow().is_self {
            return Ok(false);
        }
        let Some((config, version)) = self.signed_config(keys.root())? else { return Ok(false) };
        let (vault_id, generation) = (config.vault_id, config.root_generation);
        let entry = SealEntry::wrap_root_key(&**seal, vault_id, generation, keys.root()).await;
        let entry = entry.map_err(|fault| fault.to_string())?;
        let mut seals = config.seals;
        seals.retain(|other| other.name != entry.name);
        seals.push(entry);
        let now_ms = keystead_raft::wall_ms();
        let changed = SealConfig::signed(vault_id, generation, seals, config.recovery, now_ms, keys.root());
        let done = self.replace_config(&changed, version).await?;
        if done {
            metrics::counter!("keystead_seal_rewraps_total", "seal" => seal.name().to_owned()).increment(1);
            tracing::info!(seal = seal.name(), "this seal has encrypted the root key");
        }
        Ok(done)
    }

    /// Removes the root key copies of the seals for which `is_removed` returns true, on the leader.
    /// Does nothing if no usable copy would remain. `which` describes the seals in the log.
    pub(super) async fn remove_wraps(
        &self,
        which: &str,
        is_removed: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let seals = &self.settings.seals;
        let (Some(replica), Some(keys)) = (self.replica(), self.keys.current()) else { return Ok(()) };
        if !replica.leadership().borrow().is_self {
            return Ok(());
        }
        let Some((config, version)) = self.signed_config(keys.root())? else { return Ok(()) };
        let works = |name: &str| seals.enabled().iter().any(|seal| seal.name() == name) && seals.works(name);
        let gone: Vec<_> = config.auto_seals().filter(|(entry, _)| is_removed(&entry.name)).collect();
        let gone: Vec<_> = gone.into_iter().map(|(entry, _)| entry.name.clone()).collect();
        let kept: Vec<_> = config.seals.into_iter().filter(|entry| !gone.contains(&entry.name)).collect();
        if gone.is_empty() || !kept.iter().any(|entry| works(&entry.name)) {
            return Ok(());
        }
        let now_ms = keystead_raft::wall_ms();
        let (vault_id, generation) = (config.vault_id, config.root_generation);
        let changed = SealConfig::signed(vault_id, generation, kept, config.recovery, now_ms, keys.root());
        if self.replace_config(&changed, version).await? {
            tracing::info!(seals = ?gone, "seals {which} can no longer unseal this vault");
        }
        Ok(())
    }
}

/// Limits the duration of a call to a seal.
async fn within<T>(work: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    tokio::time::timeout(SEAL_TIMEOUT, work).await.unwrap_or_else(|_| Err(timed_out()))
}

fn timed_out() -> String {
    format!("the seal did not answer within {SEAL_TIMEOUT:?}")
}

fn seal_wrap(entry: &SealEntry, state: WrapState, why: String) -> SealWrap {
    SealWrap {
        kind: entry.kind().name().into(),
        root_generation: entry.wrap.root_generation,
        wrap_id: hex::encode(entry.wrap.wrap_id),
        wrapped_by: entry.key_id().into(),
        why,
        ..SealWrap::with_state(&entry.name, state)
    }
}
