//! Auto-unseal: the node requests the root key from its seals until one of them returns it.

use std::{sync::Arc, time::Duration};

use crate::{
    node::VaultNode,
    seal::{AutoSeal, AutoUnsealError, SealConfig, SealError},
    secret::{RootKey, random_array},
};

/// Time until the next attempt after the first failure. It doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

impl VaultNode {
    /// Starts the task that unseals this node with its seals.
    /// The task ends when the node is unsealed. It also ends at `sys/seal`: the node then stays
    /// sealed until the next start.
    pub(in crate::node) fn spawn_auto_unseal(self: Arc<Self>) {
        if self.settings.seals.all().is_empty() {
            return;
        }
        let node = Arc::downgrade(&self);
        let mut stopping = self.stopping.subscribe();
        let mut sealed_by_operator = self.unseal.sealed_by_operator.subscribe();
        drop(self);
        tokio::spawn(async move {
            let mut pause = FIRST_PAUSE;
            loop {
                let Some(node) = node.upgrade() else { return };
                if *node.unseal.sealed_by_operator.borrow() || node.keys.is_unsealed() {
                    return;
                }
                // An unseal in progress may wait for a leader.
                let tried = if node.unseal.is_in_progress() {
                    UnsealAttempt::Nothing
                } else {
                    node.try_seals().await
                };
                pause = match tried {
                    UnsealAttempt::Unsealed | UnsealAttempt::Nothing => FIRST_PAUSE,
                    UnsealAttempt::Failed => (pause * 2).min(LONGEST_PAUSE),
                };
                drop(node);
                tokio::select! {
                    _ = stopping.wait_for(|stop| *stop) => return,
                    _ = sealed_by_operator.wait_for(|sealed| *sealed) => return,
                    () = tokio::time::sleep(jittered(pause, random_array())) => {}
                }
            }
        });
    }

    /// Requests the root key from every seal that has encrypted it.
    async fn try_seals(&self) -> UnsealAttempt {
        let configs = match self.seal_configs() {
            Ok(configs) if configs.is_empty() => return UnsealAttempt::Nothing,
            Ok(configs) => configs,
            Err(error) => {
                tracing::warn!(%error, "the seal configuration cannot be read");
                return UnsealAttempt::Failed;
            }
        };
        let mut tried = UnsealAttempt::Nothing;
        let seals = &self.settings.seals;
        // Without an enabled seal, the vault is migrated to unseal keys, which operators enter.
        let all = if seals.enabled().is_empty() { &[] } else { seals.all() };
        for config in configs {
            for seal in all {
                match self.ask_seal(&**seal, &config).await {
                    None => {}
                    Some(Err(())) => tried = UnsealAttempt::Failed,
                    Some(Ok(root)) => return self.unseal_with_root_key(config, root, seal.name()).await,
                }
            }
        }
        tried
    }

    /// Decrypts the root key with one auto seal. `None` if it has no copy, `Err` if it failed.
    pub(in crate::node) async fn ask_seal(
        &self,
        seal: &dyn AutoSeal,
        config: &SealConfig,
    ) -> Option<Result<RootKey, ()>> {
        let mut entries = config.auto_seals();
        let entry = entries.find(|(entry, _)| entry.name == seal.name() && entry.kind() == seal.kind())?;
        let seals = &self.settings.seals;
        // A seal that needs an operator is used, too. It does not repeat dangerous calls, such as a
        // login with a wrong PIN.
        let joins = self.replica().is_none() && self.restore.stored_config().is_none();
        let root = match joins {
            true => config.unwrap_root_to_join(seal, entry).await,
            false => config.unwrap_root_with_seal(seal, entry).await,
        };
        Some(match root {
            Ok(root) => {
                seals.record(seal, Ok(()));
                Ok(root)
            }
            Err(error) => {
                if let Some(root) = seals.ask_predecessor(seal.name(), config).await {
                    return Some(Ok(root));
                }
                let fault = match error {
                    AutoUnsealError::Seal(fault) => fault,
                    AutoUnsealError::Wrap(_) | AutoUnsealError::Config(_) => SealError::WrongKey(format!(
                        "{error}; the seal configuration of this node was not made by this seal"
                    )),
                };
                seals.record(seal, Err(fault));
                Err(())
            }
        })
    }

    async fn unseal_with_root_key(&self, config: SealConfig, root: RootKey, seal: &str) -> UnsealAttempt {
        let _guard = self.lifecycle.lock().await;
        // In the meantime, an operator may have sealed the node, or unsealed it with keys.
        if *self.unseal.sealed_by_operator.borrow() || self.keys.is_unsealed() {
            return UnsealAttempt::Unsealed;
        }
        match self.unseal_and_wait(config, root).await {
            Ok(()) => {
                tracing::info!(seal, "the node was unsealed by a seal");
                UnsealAttempt::Unsealed
            }
            Err(error) => {
                tracing::warn!(seal, %error, "the seal returned the root key, but the node cannot be unsealed");
                UnsealAttempt::Failed
            }
        }
    }
}

/// Returns a random duration between half of `pause` and all of it.
/// So nodes that share an HSM do not call it at the same time.
fn jittered(pause: Duration, random: [u8; 2]) -> Duration {
    pause / 2 + (pause / 2).mul_f64(f64::from(u16::from_be_bytes(random)) / f64::from(u16::MAX))
}

/// Result of trying the seals.
enum UnsealAttempt {
    /// The node is unsealed, or unsealing.
    Unsealed,
    /// There is no vault to unseal, or no seal to ask.
    Nothing,
    /// No seal returned the root key.
    Failed,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_is_within_the_upper_half_of_the_pause() {
        let pause = Duration::from_secs(8);
        assert_eq!(jittered(pause, [0, 0]), pause / 2);
        assert_eq!(jittered(pause, [255, 255]), pause);
        let middle = jittered(pause, [128, 0]);
        assert!(middle > pause * 7 / 10 && middle < pause * 8 / 10, "{middle:?}");
    }
}
