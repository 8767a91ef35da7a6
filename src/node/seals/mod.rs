//! The auto seals of a node, and the replicated seal configuration.
//!
//! Read [`Seals`] first. `health` tests the seals, `rewrap` renews their copies of the root key, and
//! `migration` changes between unseal keys and auto seals. `config` reads and replaces the record
//! that they all change.

mod config;
pub(super) mod health;
pub(super) mod migration;
mod rewrap;

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::{
    config::DISABLED_SUFFIX,
    core::node::{SealBackend, Warning},
    seal::{AutoSeal, SealConfig, SealError, SealKind},
    secret::RootKey,
};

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

    /// Decrypts the root key with the disabled seal that the seal `name` replaces.
    /// `None` if there is none, if it fails, or if the new seal has encrypted the root key already.
    pub(super) async fn ask_predecessor(&self, name: &str, config: &SealConfig) -> Option<RootKey> {
        let former = self.predecessor(name)?;
        let entry =
            config.auto_seals().find(|(entry, _)| entry.name == name && entry.kind() == former.kind())?;
        match config.unwrap_root_with_seal(&**former, entry).await {
            Ok(root) => {
                self.migrating.lock().insert(name.to_owned());
                Some(root)
            }
            Err(error) => {
                tracing::warn!(seal = former.name(), %error, "a disabled seal does not work");
                None
            }
        }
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
        let remedy = if entries.is_empty() {
            "`keystead operator unseal -migrate` on a voter"
        } else {
            "`keystead hsm sync`"
        };
        for seal in self.enabled() {
            if !entries.iter().any(|entry| entry.name == seal.name() && entry.kind() == seal.kind()) {
                warnings.push(Warning::public(format!(
                    "the root key is not encrypted by the seal \"{}\", which therefore cannot unseal this vault: run {remedy}",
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
