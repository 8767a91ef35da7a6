//! Finds the addresses of nodes for `auto_join`.

use std::{net::SocketAddr, sync::OnceLock, time::Duration};

use super::{aws::Signer, ec2, kubernetes};
use crate::config::{AutoJoin, Provider, RaftStorageConfig, RetryJoin};

/// Time limit for one search, with all its requests.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of addresses. More are an error, because a shortened list could hide a vault.
const MAX_ADDRESSES: usize = 64;

/// Client for the provider of one `auto_join`.
pub struct Finder {
    config: AutoJoin,
    signer: OnceLock<Signer>,
}

impl Finder {
    /// Creates the client. It sends no request yet.
    pub fn new(config: AutoJoin) -> Self {
        Self { config, signer: OnceLock::new() }
    }

    /// Asks the provider. Returns the API addresses of the nodes, sorted.
    pub async fn find(&self) -> Result<Vec<String>, String> {
        let AutoJoin { provider, scheme, port, .. } = &self.config;
        let search = Box::pin(async {
            match provider {
                Provider::Aws(query) => ec2::instance_addresses(query, &self.signer).await,
                Provider::Kubernetes(query) => kubernetes::pod_addresses(query).await,
                Provider::Invalid(why) => Err(format!("it {why}")),
                Provider::Unsupported => Err("its provider is not supported; use aws or k8s".to_owned()),
            }
        });
        let found = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
        let mut found = found.map_err(|_| "the provider does not answer in time; check the network")??;
        found.sort();
        found.dedup();
        if found.len() > MAX_ADDRESSES {
            return Err(format!(
                "it finds more than {MAX_ADDRESSES} addresses; select only the nodes of this cluster"
            ));
        }
        Ok(found.into_iter().map(|ip| format!("{scheme}://{}", SocketAddr::new(ip, *port))).collect())
    }
}

/// Returns a `retry_join` block for each configured or discovered node, and why searches found none.
pub async fn join_blocks(raft: &RaftStorageConfig) -> (Vec<RetryJoin>, Vec<String>) {
    let (mut blocks, mut errors) = (raft.retry_join.clone(), Vec::new());
    for config in &raft.auto_join {
        let found = Finder::new(config.clone()).find().await;
        if found.as_ref().is_ok_and(Vec::is_empty) {
            errors
                .push("it finds no nodes; check the tags or labels, and the region or namespace".to_owned());
        }
        for address in found.map_err(|why| errors.push(why)).unwrap_or_default() {
            if blocks.iter().all(|block| block.leader_api_addr != address) {
                blocks.push(config.block_for(&address));
            }
        }
    }
    (blocks, errors)
}
