//! Auto-unseal: the node requests the root key from its seals until one of them returns it.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;

use crate::{
    config::DISABLED_SUFFIX,
    core::node::{SealBackend, Warning},
    node::VaultNode,
    seal::{AutoSeal, AutoUnsealError, SealConfig, SealError, SealKind},
    secret::{RootKey, random_array},
};

/// Time until the next attempt after the first failure. It doubles up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

/// The configured auto seals of this node, with their latest errors.
#[derive(Default)]
pub struct Seals {
    /// All seals, in the order in which they are tried.
    all: Vec<Arc<dyn AutoSeal>>,
    /// Names of the seals with `disabled = true`. The vault is being migrated away from them.
    disabled: HashSet<String>,
    /// Latest error of each failed seal, and when it failed first, in milliseconds since the epoch.
    faults: Mutex<HashMap<String, (SealError, u64)>>,
    /// Names of the seals whose copy of the root key only their [predecessor](Self::predecessor) opens.
    migrating: Mutex<BTreeSet<String>>,
}

impl Seals {
    /// Creates the list of seals. `all` is in the order in which the seals are tried.
    /// `disabled` contains the names of the seals that the vault is being migrated away from.
    pub fn new(all: Vec<Arc<dyn AutoSeal>>, disabled: HashSet<String>) -> Self {
        Self { all, disabled, faults: Mutex::default(), migrating: Mutex::default() }
    }

    /// Returns the seals that are not disabled.
    pub fn enabled(&self) -> Vec<Arc<dyn AutoSeal>> {
        self.all.iter().filter(|seal| !self.is_disabled(seal.name())).cloned().collect()
    }

    /// Whether the seal `name` is disabled, because the vault is being migrated away from it.
    pub fn is_disabled(&self, name: &str) -> bool {
        self.disabled.contains(name)
    }

    /// Returns the disabled seal that the seal `name` replaces under the same name, if there is one.
    pub fn predecessor(&self, name: &str) -> Option<&Arc<dyn AutoSeal>> {
        let former = format!("{name}{DISABLED_SUFFIX}");
        self.all.iter().find(|seal| seal.name() == former && self.is_disabled(&former))
    }

    /// Records that the seal `name` has encrypted the root key, so that it needs no predecessor.
    pub fn record_migrated(&self, name: &str) {
        self.migrating.lock().remove(name);
    }

    /// Returns all seals, including disabled ones.
    pub fn all(&self) -> &[Arc<dyn AutoSeal>] {
        &self.all
    }

    /// Whether the latest use of the seal `name` succeeded.
    pub fn works(&self, name: &str) -> bool {
        !self.faults.lock().contains_key(name)
    }

    /// Whether an enabled seal that works can unseal a vault with seal configuration `config`.
    pub fn can_open(&self, config: &SealConfig) -> bool {
        let can = |seal: &Arc<dyn AutoSeal>| {
            let mut entries = config.auto_seals();
            self.works(seal.name())
                && entries.any(|(entry, _)| entry.name == seal.name() && entry.kind() == seal.kind())
        };
        self.enabled().iter().any(can)
    }

    /// Returns the state of the enabled seals for `sys/seal-backend-status`.
    pub fn backends(&self, config: Option<&SealConfig>) -> Vec<SealBackend> {
        let faults = self.faults.lock();
        let of = |seal: &Arc<dyn AutoSeal>| {
            let name = seal.name().to_owned();
            let mut entries = config.into_iter().flat_map(SealConfig::auto_seals);
            SealBackend {
                unhealthy_since_ms: faults.get(&name).map(|(_, since_ms)| *since_ms),
                wraps: entries.any(|(entry, _)| entry.name == name && entry.kind() == seal.kind()),
                name,
            }
        };
        self.enabled().iter().map(of).collect()
    }

    /// Whether the vault has auto-unseal, but no seal of this node can unseal it now.
    pub fn are_down(&self, config: &SealConfig) -> bool {
        !self.enabled().is_empty() && config.auto_seals().next().is_some() && !self.can_open(config)
    }

    /// Returns warnings for the operator: about failed seals, and about a vault with a single seal.
    pub fn warnings(&self, config: Option<&SealConfig>) -> Vec<Warning> {
        let mut warnings = self.fault_warnings();
        warnings.extend(self.migrating.lock().iter().map(|name| {
            Warning::public(format!(
                "the migration to the new seal \"{name}\" is not complete: keep the disabled seal block until a leader with both blocks has completed it"
            ))
        }));
        let Some(config) = config else { return warnings };
        warnings.extend(Self::single_seal_warning(config).map(Warning::public));
        let entries: Vec<_> = config.auto_seals().map(|(entry, _)| entry).collect();
        if entries.iter().any(|entry| entry.kind() == SealKind::File) {
            let text =
                "a key in a file unseals this vault, which protects nothing: use it for development only";
            warnings.push(Warning::public(text.to_owned()));
        }
        for seal in self.enabled() {
            if !entries.iter().any(|entry| entry.name == seal.name() && entry.kind() == seal.kind()) {
                warnings.push(Warning::public(format!(
                    "the root key is not encrypted by the seal \"{}\", which therefore cannot unseal this vault: run `keystead hsm sync`",
                    seal.name()
                )));
            }
        }
        warnings
    }

    /// Returns a warning if a single seal is the only way to unseal the vault, otherwise `None`.
    pub fn single_seal_warning(config: &SealConfig) -> Option<String> {
        let mut entries = config.auto_seals();
        let (only, _) = entries.next()?;
        (entries.next().is_none() && config.shamir().is_none()).then(|| {
            format!(
                "only the seal \"{}\" can unseal this vault. If it is lost, so are the data: configure a second seal, or enable break-glass keys",
                only.name
            )
        })
    }

    fn fault_warnings(&self) -> Vec<Warning> {
        let faults = self.faults.lock();
        let of = |seal: &Arc<dyn AutoSeal>| {
            let (fault, _) = faults.get(seal.name())?;
            let what = format!("seal \"{}\" does not work", seal.name());
            Some(Warning::private(format!("{what}: {fault}"), &format!("{what}.")))
        };
        self.all.iter().filter_map(of).collect()
    }

    /// Records whether the latest use of a seal succeeded, and logs each change.
    pub fn record(&self, seal: &dyn AutoSeal, result: Result<(), SealError>) {
        let name = seal.name();
        metrics::gauge!("keystead_seal_healthy", "seal" => name.to_owned()).set(f64::from(result.is_ok()));
        let mut faults = self.faults.lock();
        match result {
            Ok(()) => {
                if faults.remove(name).is_some() {
                    tracing::info!(seal = name, "a seal works again");
                }
            }
            Err(fault) => {
                let before = faults.get(name);
                if before.is_none_or(|(known, _)| *known != fault) {
                    tracing::warn!(seal = name, %fault, "a seal does not work");
                }
                let since_ms = before.map_or_else(keystead_raft::wall_ms, |(_, since_ms)| *since_ms);
                faults.insert(name.to_owned(), (fault, since_ms));
            }
        }
    }
}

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
        let mut wanted = self.auto_unseal_allowed.subscribe();
        drop(self);
        tokio::spawn(async move {
            let mut pause = FIRST_PAUSE;
            loop {
                let Some(node) = node.upgrade() else { return };
                if !*node.auto_unseal_allowed.borrow() || node.keys.read().is_some() {
                    return;
                }
                // An unseal in progress may wait for a leader.
                let tried = if node.is_unsealing() { Tried::Nothing } else { node.try_seals().await };
                pause = match tried {
                    Tried::Unsealed | Tried::Nothing => FIRST_PAUSE,
                    Tried::Failed => (pause * 2).min(LONGEST_PAUSE),
                };
                drop(node);
                tokio::select! {
                    _ = stopping.wait_for(|stop| *stop) => return,
                    _ = wanted.wait_for(|wanted| !*wanted) => return,
                    () = tokio::time::sleep(jittered(pause, random_array())) => {}
                }
            }
        });
    }

    /// Requests the root key from every seal that has encrypted it.
    async fn try_seals(&self) -> Tried {
        let configs = match self.seal_configs() {
            Ok(configs) if configs.is_empty() => return Tried::Nothing,
            Ok(configs) => configs,
            Err(error) => {
                tracing::warn!(%error, "the seal configuration cannot be read");
                return Tried::Failed;
            }
        };
        let mut tried = Tried::Nothing;
        let seals = &self.settings.seals;
        // Without an enabled seal, the vault is migrated to unseal keys, which operators enter.
        let all = if seals.enabled().is_empty() { &[] } else { seals.all() };
        for config in configs {
            for seal in all {
                match self.ask_seal(&**seal, &config).await {
                    None => {}
                    Some(Err(())) => tried = Tried::Failed,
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
        let joins = self.replica().is_none() && self.stored_snapshot.lock().is_none();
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
                if let Some(root) = self.ask_predecessor(seal.name(), config).await {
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

    /// Decrypts the root key with the disabled seal that the seal `name` replaces.
    /// `None` if there is none, if it fails, or if the new seal has encrypted the root key already.
    pub(in crate::node) async fn ask_predecessor(&self, name: &str, config: &SealConfig) -> Option<RootKey> {
        let former = self.settings.seals.predecessor(name)?;
        let entry =
            config.auto_seals().find(|(entry, _)| entry.name == name && entry.kind() == former.kind())?;
        match config.unwrap_root_with_seal(&**former, entry).await {
            Ok(root) => {
                self.settings.seals.migrating.lock().insert(name.to_owned());
                Some(root)
            }
            Err(error) => {
                tracing::warn!(seal = former.name(), %error, "a disabled seal does not work");
                None
            }
        }
    }

    async fn unseal_with_root_key(&self, config: SealConfig, root: RootKey, seal: &str) -> Tried {
        let _guard = self.lifecycle.lock().await;
        // In the meantime, an operator may have sealed the node, or unsealed it with keys.
        if !*self.auto_unseal_allowed.borrow() || self.keys.read().is_some() {
            return Tried::Unsealed;
        }
        match self.unseal_and_wait(config, root).await {
            Ok(()) => {
                tracing::info!(seal, "the node was unsealed by a seal");
                Tried::Unsealed
            }
            Err(error) => {
                tracing::warn!(seal, %error, "the seal returned the root key, but the node cannot be unsealed");
                Tried::Failed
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
enum Tried {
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
