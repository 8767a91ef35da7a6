//! Whether this node would start and unseal again after a restart, for `sys/ha/safe-to-stop`.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use keystead_raft::RESTART_TEST_TIMEOUT;

use super::VaultNode;

/// The known problems that would prevent a restart of this node. Other members ask for them.
#[derive(Default)]
pub struct RestartReadiness {
    certificate_bad: AtomicBool,
    seals_down: AtomicBool,
    configuration_bad: AtomicBool,
    configuration_check: OnceLock<Arc<dyn Fn() -> bool + Send + Sync>>,
    /// Start of the last test that `sys/ha/safe-to-stop` requested. It is locked during a test.
    tested: tokio::sync::Mutex<Option<Instant>>,
}

impl RestartReadiness {
    /// Records whether an API certificate has expired, or cannot be loaded at the next start.
    pub fn set_certificate_bad(&self, bad: bool) {
        self.certificate_bad.store(bad, Ordering::Relaxed);
    }

    /// Records whether a restart would fail because of the configuration or a file that it names.
    pub fn set_configuration_bad(&self, bad: bool) {
        self.configuration_bad.store(bad, Ordering::Relaxed);
    }

    /// Sets the blocking function that tells whether the configuration would prevent a restart.
    pub fn set_configuration_check(&self, is_bad: Arc<dyn Fn() -> bool + Send + Sync>) {
        self.configuration_check.get_or_init(|| is_bad);
    }

    /// Records whether all seals that could unseal this node after a restart fail.
    pub(super) fn set_seals_down(&self, down: bool) {
        self.seals_down.store(down, Ordering::Relaxed);
    }

    pub(super) fn is_certificate_bad(&self) -> bool {
        self.certificate_bad.load(Ordering::Relaxed)
    }

    pub(super) fn is_configuration_bad(&self) -> bool {
        self.configuration_bad.load(Ordering::Relaxed)
    }

    pub(super) fn are_seals_down(&self) -> bool {
        self.seals_down.load(Ordering::Relaxed)
    }
}

impl VaultNode {
    /// Returns where the server reports problems that would prevent a restart.
    pub fn restart_readiness(&self) -> &RestartReadiness {
        &self.readiness
    }

    /// Tests the seals and the configuration now, for `sys/ha/safe-to-stop`.
    /// Callers that arrive during a test share the next test.
    pub(super) async fn test_seals_and_configuration(&self) {
        let asked = Instant::now();
        let mut tested = self.readiness.tested.lock().await;
        if tested.is_some_and(|began| began >= asked) {
            return;
        }
        let began = Instant::now();
        if let Some(is_bad) = self.readiness.configuration_check.get().cloned() {
            self.readiness
                .set_configuration_bad(tokio::task::spawn_blocking(move || is_bad()).await.unwrap_or(true));
        }
        if !self.settings.seals.enabled().is_empty()
            && tokio::time::timeout(RESTART_TEST_TIMEOUT, self.check_seals()).await.is_err()
        {
            tracing::warn!("the seals did not all answer within {RESTART_TEST_TIMEOUT:?}");
            self.readiness.set_seals_down(true);
        }
        *tested = Some(began);
    }
}
