//! `sys/break-glass`: creates and removes the break-glass keys of a vault with auto-unseal.
//!
//! Both need a threshold of recovery keys, because a token alone must neither create a new way to
//! unseal the vault nor remove the last one. The recovery keys are only verified and counted, not
//! combined. The state is kept in memory on the leader.

use keystead_client::documents::{BreakGlassProgress, BreakGlassResult, BreakGlassStatus, to_map};
use keystead_raft::Consensus as _;
use serde_json::{Map, Value};

use super::{
    share_quorum::{KeyHolders, ShareQuorum},
    with_warning,
};
use crate::{
    core::node::{BreakGlassChange, BreakGlassRequest},
    logical::ApiError,
    node::{Seals, VaultNode, init::check_share_numbers},
    seal::{BREAK_GLASS_SEAL, InitParams, SealConfig, Share, ShareSet},
    secret::{RootKey, SecretString},
};

/// Maximum number of attempts if other changes of the seal configuration interfere.
const ATTEMPTS: usize = 8;

/// A pending change of the break-glass keys, which unseal the vault when no auto seal works.
/// It contains the recovery keys that were entered to approve it.
pub struct BreakGlassOperation {
    change: BreakGlassChange,
    quorum: ShareQuorum,
    /// Number of new shares and their threshold. `None` when the keys are removed.
    params: Option<InitParams>,
}

/// Returns the set of break-glass keys, if the vault has auto-unseal and such keys.
fn break_glass(config: &SealConfig) -> Option<&ShareSet> {
    let auto_unseal = config.auto_seals().next().is_some();
    config.shamir().filter(|(entry, _)| auto_unseal && entry.name == BREAK_GLASS_SEAL).map(|(_, set)| set)
}

/// Updates the metric that shows whether the vault has break-glass keys.
pub fn update_metric(config: &SealConfig) {
    metrics::gauge!("keystead_break_glass_enabled").set(f64::from(break_glass(config).is_some()));
}

/// Checks that the change of the break-glass keys is possible.
fn check(change: BreakGlassChange, config: &SealConfig) -> Result<(), ApiError> {
    let refused = |text: &str| Err(ApiError::invalid(text));
    match (change, break_glass(config).is_some()) {
        _ if config.auto_seals().next().is_none() => {
            refused("this vault has unseal keys; break-glass keys are for a vault with auto-unseal")
        }
        (BreakGlassChange::Enable, true) => refused(
            "there are break-glass keys already; disable them first, which replaces the root key, and then enable new ones",
        ),
        (BreakGlassChange::Disable, false) => refused("there are no break-glass keys"),
        _ => Ok(()),
    }
}

impl VaultNode {
    /// Returns whether the vault has break-glass keys, and the pending change (`sys/break-glass`).
    pub(in crate::node) fn break_glass_status(&self) -> Result<Map<String, Value>, ApiError> {
        let config = self.seal_configs()?.pop().ok_or(ApiError::Sealed)?;
        let set = break_glass(&config);
        Ok(to_map(&BreakGlassStatus {
            enabled: set.is_some(),
            shares: set.map_or(0, |set| set.shares),
            threshold: set.map_or(0, |set| set.threshold),
            generation: set.map_or(0, |set| set.generation),
            root_generation: config.root_generation,
            seals: config.auto_seals().map(|(entry, _)| entry.name.clone()).collect(),
            warning: Seals::single_seal_warning(&config).unwrap_or_default(),
        }))
    }

    /// Starts, approves or cancels the creation or deletion of the break-glass keys, on the leader.
    pub(in crate::node) async fn change_break_glass(
        &self,
        request: BreakGlassRequest,
    ) -> Result<Map<String, Value>, ApiError> {
        let (replica, keys) = self.replica_and_keys()?;
        let mut operation = self.key_holders.break_glass.lock().await;
        let term = replica.leadership().borrow().term;
        operation.take_if(|operation| operation.quorum.term() != term);
        let (config, _) = self.current_seal_config(keys.root())?;
        let recovery = config.recovery.as_ref();
        match request {
            BreakGlassRequest::Progress(change) => {
                let own = operation.as_ref().filter(|operation| operation.change == change);
                Ok(progress(own, recovery))
            }
            BreakGlassRequest::Cancel(change) => {
                if operation.take_if(|operation| operation.change == change).is_some() {
                    tracing::info!(change = change.name(), "a change of the break-glass keys was cancelled");
                }
                Ok(progress(None, recovery))
            }
            BreakGlassRequest::Begin { change, shares, threshold } => {
                if let Some(operation) = &*operation {
                    return Err(ApiError::invalid(format!(
                        "a change of the break-glass keys is in progress already: continue it with its nonce, or cancel it (DELETE sys/break-glass/{}/init)",
                        operation.change.name()
                    )));
                }
                check(change, &config)?;
                let recovery = recovery.ok_or_else(|| {
                    ApiError::invalid("this vault has no recovery keys, which are needed to approve this")
                })?;
                let params = match change {
                    BreakGlassChange::Enable => Some(check_share_numbers(shares, threshold)?),
                    BreakGlassChange::Disable => None,
                };
                let quorum = ShareQuorum::new("break-glass", KeyHolders::Recovery, recovery, term);
                let started = BreakGlassOperation { change, quorum, params };
                tracing::info!(
                    change = change.name(),
                    nonce = started.quorum.nonce(),
                    "a change of the break-glass keys was started"
                );
                Ok(progress(Some(&*operation.insert(started)), Some(recovery)))
            }
            BreakGlassRequest::Update { change, key, nonce } => {
                let mut started =
                    operation.take_if(|operation| operation.change == change).ok_or_else(|| {
                        ApiError::invalid("no such change of the break-glass keys is in progress")
                    })?;
                let result = match started.quorum.add_share(&config, &key, &nonce, true) {
                    Ok(false) => Ok(progress(Some(&started), recovery)),
                    Ok(true) => {
                        let done = self.carry_out_break_glass(&started, keys.root()).await;
                        if done.is_ok() {
                            return done;
                        }
                        // The client can try again with the same nonce.
                        started.quorum.forget_shares();
                        done
                    }
                    Err(refused) => Err(refused),
                };
                *operation = Some(started);
                result
            }
        }
    }

    async fn carry_out_break_glass(
        &self,
        operation: &BreakGlassOperation,
        root: &RootKey,
    ) -> Result<Map<String, Value>, ApiError> {
        let failed = |why: String| {
            ApiError::Internal(format!(
                "the change of the break-glass keys failed, or its outcome is unknown: {why}; read sys/break-glass before you try again"
            ))
        };
        for _ in 0..ATTEMPTS {
            let (config, version) = self.current_seal_config(root)?;
            check(operation.change, &config)?;
            let (done, made) = match &operation.params {
                Some(params) => {
                    let (changed, made) = config
                        .with_new_break_glass_shares(params, root)
                        .map_err(|e| ApiError::invalid(e.to_string()))?;
                    (self.replace_config(&changed, version).await.map_err(failed)?, made)
                }
                None => {
                    let now_ms = keystead_raft::wall_ms();
                    let new = config.rotate_root_key(&self.settings.seals.enabled(), now_ms).await;
                    let new =
                        new.map_err(|fault| failed(format!("no seal wraps a new root key: {fault}")))?;
                    (self.replace_root(new, version).await.map_err(failed)?, Vec::new())
                }
            };
            if done {
                let change = operation.change.name();
                metrics::counter!("keystead_break_glass_changes_total", "change" => change).increment(1);
                tracing::info!(change, shares = made.len(), "the break-glass shares were changed");
                let warning = self.confirm_shares_in_standby_site().await;
                return Ok(with_warning(completed(operation, &made), warning));
            }
        }
        Err(ApiError::Busy("the seal configuration kept changing; try again".to_owned()))
    }
}

fn progress(operation: Option<&BreakGlassOperation>, recovery: Option<&ShareSet>) -> Map<String, Value> {
    let params = operation.and_then(|operation| operation.params);
    to_map(&BreakGlassProgress {
        nonce: operation.map(|operation| operation.quorum.nonce()).unwrap_or_default().to_owned(),
        started: operation.is_some(),
        shares: params.map_or(0, |params| params.shares),
        threshold: params.map_or(0, |params| params.threshold),
        progress: operation.map_or(0, |operation| operation.quorum.progress()),
        required: recovery.map_or(0, |set| set.threshold),
        complete: false,
    })
}

fn completed(operation: &BreakGlassOperation, made: &[Share]) -> Map<String, Value> {
    let (hex, base64): (Vec<_>, Vec<_>) =
        made.iter().map(|share| (share.to_hex(), share.to_base64())).unzip();
    to_map(&BreakGlassResult {
        nonce: operation.quorum.nonce(),
        complete: true,
        shares: made.len(),
        threshold: operation.params.map_or(0, |params| params.threshold),
        keys: hex.iter().map(SecretString::expose).collect(),
        keys_base64: base64.iter().map(SecretString::expose).collect(),
    })
}
