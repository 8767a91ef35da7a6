//! Reports the state of the server to systemd, with the protocol of `sd_notify(3)`.
//! All functions do nothing if systemd does not request reports (`NOTIFY_SOCKET`).

use std::{sync::Arc, time::Duration};

use sd_notify::NotifyState;
use tokio::time::Instant;

use crate::{core::node::Node as _, logical::HealthState, node::VaultNode};

/// Time between two checks of the node's state.
const INTERVAL: Duration = Duration::from_secs(1);

/// Reports the state of the node to systemd: ready, every change, and watchdog messages.
/// If the node does not respond, it sends no watchdog messages, and systemd restarts it after
/// `WatchdogSec`.
pub async fn report_state(node: Arc<VaultNode>) {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        return;
    }
    let watchdog = sd_notify::watchdog_enabled();
    let mut messages = vec![NotifyState::Ready];
    let mut reported = None;
    let mut reset = Instant::now();
    loop {
        // This takes the same locks as `sys/livez`.
        let state = node.health().state();
        if reported.replace(state) != Some(state) {
            messages.push(NotifyState::Status(status(state)));
        }
        if watchdog.is_some_and(|timeout| reset.elapsed() >= timeout / 3) {
            messages.push(NotifyState::Watchdog);
            reset = Instant::now();
        }
        if !messages.is_empty() {
            let messages = std::mem::take(&mut messages);
            // This call blocks if systemd does not respond.
            drop(tokio::task::spawn_blocking(move || notify(&messages)).await);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Runs `reload`, and reports its start and its end to systemd.
pub fn report_reload(reload: impl FnOnce()) {
    // The clock cannot fail. Newer versions of systemd need the time.
    let now = NotifyState::monotonic_usec_now().ok();
    notify(&[Some(NotifyState::Reloading), now].into_iter().flatten().collect::<Vec<_>>());
    reload();
    notify(&[NotifyState::Ready]);
}

/// Reports to systemd that the shutdown has started.
pub fn report_stopping() {
    notify(&[NotifyState::Stopping]);
}

fn notify(messages: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(messages) {
        tracing::warn!(%error, "the state cannot be reported to systemd");
    }
}

/// Returns the text that `systemctl status` shows.
fn status(state: HealthState) -> &'static str {
    match state {
        HealthState::Active => "active",
        HealthState::Standby => "standby",
        HealthState::Sealed => "sealed",
        HealthState::Uninitialized => "not initialized",
        HealthState::Failed => "stopped serving after a failure: see keystead status",
        HealthState::Unhealthy => "cannot serve: see keystead status",
        HealthState::Removed => "removed from the cluster",
    }
}
