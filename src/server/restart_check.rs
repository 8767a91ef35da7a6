//! Checks regularly that the running server could start again with the current configuration files.

use std::{
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use keystead_storage::StorageError;

use super::{
    CommandError,
    listeners::load_tls,
    start::{discoveries, join_target},
};
use crate::{
    config::{self, ListenerConfig, StorageConfig},
    node::VaultNode,
};

const POLL: Duration = Duration::from_secs(3);

/// Checks the configuration files regularly, and reports to the node whether a restart would fail.
/// Ends when the node was dropped. Logs each change.
///
/// # Cancel safety
/// Dropping the future ends the checks.
pub async fn watch(paths: Vec<PathBuf>, node: Weak<VaultNode>) {
    let known = parking_lot::Mutex::new(None);
    let is_bad = Arc::new(move || {
        let mut known = known.lock();
        let problem = check(&paths).err().map(|CommandError(why)| why);
        if problem != *known {
            match &problem {
                Some(why) => tracing::warn!("a restart of this node would fail: {why}"),
                None => tracing::info!("the configuration is valid again"),
            }
            *known = problem;
        }
        known.is_some()
    });
    if let Some(node) = node.upgrade() {
        node.restart_readiness().set_configuration_check(is_bad.clone());
    }
    loop {
        let is_bad = Arc::clone(&is_bad);
        let bad = tokio::task::spawn_blocking(move || is_bad()).await.unwrap_or(true);
        let Some(node) = node.upgrade() else { return };
        node.restart_readiness().set_configuration_bad(bad);
        drop(node);
        tokio::time::sleep(POLL).await;
    }
}

/// Reads the configuration, and the certificates, keys and CA files that it names.
/// The seals check their PIN files themselves.
fn check(paths: &[PathBuf]) -> Result<(), CommandError> {
    let config = config::load_with_env(paths, |name| std::env::var(name).ok())
        .map_err(|e| CommandError(format!("error loading configuration: {e}")))?;
    for listener in &config.listeners {
        if let ListenerConfig::Tcp(tcp) = listener {
            load_tls(tcp.tls.as_ref())?;
        }
    }
    if let StorageConfig::Raft(raft) = &config.storage {
        let found = keystead_storage::read_format(&raft.path)?;
        if let (Some(found), Some(configured)) = (found, raft.log_engine)
            && found != configured
        {
            return Err(StorageError::OtherLogEngine { path: raft.path.clone(), found, configured }.into());
        }
        for stanza in &raft.retry_join {
            join_target(stanza)?;
        }
        discoveries(raft)?;
    }
    Ok(())
}
