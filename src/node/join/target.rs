//! Collects the responses of the nodes through which this node can join a cluster.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use keystead_client::documents::{self, NodeAddress};
use keystead_tls::ClientTls;
use parking_lot::{Mutex, RwLock};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::{
    client::{Address, Client, ClientConfig, ClientError, HttpResponse, Scheme},
    core::node::{CANNOT_JOIN_YET, JoinRequest, REACHES_NO_MEMBER},
    logical::ApiError,
    node::VaultNode,
};

/// Timeout of one request.
const TARGET_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time that a request with an unseal key waits for a cluster that this node can join.
const WAIT_FOR_CLUSTER: Duration = Duration::from_secs(3);
/// Time between two checks for a cluster while such a request waits.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Time between two requests to the addresses while such a request waits.
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);

type ReadTls = Box<dyn Fn() -> Result<ClientTls, String> + Send + Sync>;

/// HTTP client for another node, through which this node can join a cluster (`retry_join`).
pub struct JoinTarget {
    /// URL of the other node's API.
    pub address: String,
    /// HTTP client with the current TLS settings.
    client: RwLock<Arc<Client>>,
    /// Reads the TLS settings again, with the certificate files of the `retry_join` stanza.
    read_tls: Option<ReadTls>,
    /// Result of the latest request for a challenge. `None` before the first request.
    last: Mutex<Option<Result<(), Obstacle>>>,
    /// Whether the node was a member of a cluster at its latest answer.
    was_member: AtomicBool,
}

/// Why this node cannot join a cluster through a certain address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    /// The address belongs to this node.
    #[error("the node itself")]
    Itself,
    /// There is no response from the address, or it is not from a Keystead node.
    #[error("{0}")]
    Unreachable(String),
    /// The server's certificate is not trusted.
    #[error("{0}")]
    Untrusted(String),
    /// The node belongs to no cluster either.
    #[error("empty, too")]
    Empty,
    /// The node belongs to a cluster, but another node cannot join through it now.
    /// It may be sealed.
    #[error("{0}")]
    Closed(String),
    /// The leader rejected this node.
    #[error("{0}")]
    Refused(String),
}

impl Obstacle {
    /// Whether the address leads to no cluster at all: to this node or another empty one.
    pub(super) fn means_no_cluster(&self) -> bool {
        matches!(self, Self::Itself | Self::Empty)
    }
}

/// Formats why this node cannot join a cluster, from pairs of address and obstacle.
/// If the leader has rejected this node, only that reason. Otherwise a reason for each address,
/// except for this node's own.
pub fn reasons(obstacles: &[(&str, Obstacle)]) -> String {
    let refused = obstacles.iter().find_map(|(_, obstacle)| match obstacle {
        Obstacle::Refused(why) => Some(why.clone()),
        _ => None,
    });
    let others = obstacles.iter().filter(|(_, obstacle)| *obstacle != Obstacle::Itself);
    let listed = || others.map(|(address, why)| format!("{address}: {why}")).collect::<Vec<_>>().join("; ");
    match refused.unwrap_or_else(listed) {
        none if none.is_empty() => "retry_join names no other node".to_owned(),
        found => found,
    }
}

impl JoinTarget {
    /// Creates a client for `address` with the TLS settings of a `sys/storage/raft/join` request.
    ///
    /// # Errors
    /// If the address or a certificate is invalid, as a text.
    pub(in crate::node) fn new(address: &str, request: &JoinRequest) -> Result<Self, String> {
        let pem = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let tls = ClientTls {
            ca_pem: pem(&request.leader_ca_cert),
            client_cert_pem: pem(&request.leader_client_cert),
            client_key_pem: pem(request.leader_client_key.expose()).map(zeroize::Zeroizing::new),
            server_name: pem(&request.leader_tls_servername),
            ..ClientTls::default()
        };
        Self::with_tls(address, &tls)
    }

    /// Creates a client for the node at `address` with the given TLS settings.
    ///
    /// # Errors
    /// If the address or a certificate is invalid, as a text.
    pub fn with_tls(address: &str, tls: &ClientTls) -> Result<Self, String> {
        let client = RwLock::new(client(address, tls)?);
        Ok(Self {
            address: address.to_owned(),
            client,
            read_tls: None,
            last: Mutex::default(),
            was_member: AtomicBool::new(false),
        })
    }

    /// Creates a client for `address` that calls `read_tls` again after a failed request.
    ///
    /// # Errors
    /// If the address or a certificate is invalid, as a text.
    pub fn with_tls_files(
        address: &str,
        read_tls: impl Fn() -> Result<ClientTls, String> + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let target = Self::with_tls(address, &read_tls()?)?;
        Ok(Self { read_tls: Some(Box::new(read_tls)), ..target })
    }

    /// Sends a request without a token.
    /// If it fails, the next request reads the certificate files again, because an operator may
    /// have corrected them.
    ///
    /// # Errors
    /// [`ClientError`] if there is no complete response.
    pub async fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<Bytes>,
    ) -> Result<HttpResponse, ClientError> {
        let present = self.client.read().clone();
        let response = present.request(method, path, body, &[]).await;
        if response.is_err()
            && let Some(read_tls) = &self.read_tls
            && let Ok(renewed) = read_tls().and_then(|tls| client(&self.address, &tls))
        {
            *self.client.write() = renewed;
        }
        response
    }

    /// Sends a request without a token. `None` without a successful JSON response within `timeout`.
    pub(in crate::node) async fn request_json<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: Option<Bytes>,
        timeout: Duration,
    ) -> Option<T> {
        let response = self.request(method, path, body);
        let response = tokio::time::timeout(timeout, response).await.ok()?.ok()?;
        response.status.is_success().then(|| serde_json::from_slice(&response.body).ok())?
    }

    /// Whether the node answered the latest request for a join challenge with a challenge.
    pub(super) fn sent_challenge(&self) -> bool {
        matches!(*self.last.lock(), Some(Ok(())))
    }

    /// Whether the latest request found a node without a cluster.
    pub(super) fn has_no_cluster(&self) -> bool {
        matches!(&*self.last.lock(), Some(Err(why)) if why.means_no_cluster())
    }

    /// Whether the node was a member of a cluster at its latest answer. It may be down now.
    pub(in crate::node) fn was_member(&self) -> bool {
        self.was_member.load(Ordering::Relaxed)
    }

    /// Records whether this address sent a join challenge at the latest request, or why not.
    pub(in crate::node) fn record(&self, result: Result<(), Obstacle>) {
        match &result {
            Ok(()) => self.was_member.store(true, Ordering::Relaxed),
            Err(why) if why.means_no_cluster() => self.was_member.store(false, Ordering::Relaxed),
            Err(_) => {}
        }
        *self.last.lock() = Some(result);
    }

    fn last(&self) -> Option<Result<(), Obstacle>> {
        self.last.lock().clone()
    }
}

fn client(address: &str, tls: &ClientTls) -> Result<Arc<Client>, String> {
    let parsed = Address::parse(address).map_err(|e| e.to_string())?;
    let mut config = ClientConfig::new(parsed);
    if config.address.scheme() == Scheme::Https {
        config.tls = Some(tls.build().map_err(|e| e.to_string())?);
    }
    config.timeout = TARGET_TIMEOUT;
    Client::new(config).map(Arc::new).map_err(|e| e.to_string())
}

impl VaultNode {
    /// Finds out why `target` sent no join challenge: it is this node, empty, or a closed cluster.
    pub(super) async fn classify_refusal(&self, target: &JoinTarget, why: String) -> Obstacle {
        let response = target.request("GET", crate::node::recovery::address_discovery::PATH, None).await;
        let body = response.ok().and_then(|response| serde_json::from_slice::<Value>(&response.body).ok());
        let body = body.filter(|body| body.is_object() && body.get("errors").is_none());
        match body.as_ref().map(documents::parse::<NodeAddress>) {
            // The address does not show this, because a node can have several.
            Some(Ok(node)) if node.process_id == self.process_id => Obstacle::Itself,
            Some(Ok(node)) if node.raft_id.is_none() => Obstacle::Empty,
            Some(Ok(_)) => {
                target.was_member.store(true, Ordering::Relaxed);
                Obstacle::Closed(why)
            }
            _ => Obstacle::Closed(why),
        }
    }

    /// Returns why this empty node cannot join a cluster; `None` if nothing is known to prevent it.
    /// If all other nodes are empty, too, there is no cluster to join, and the result is `None`.
    pub(in crate::node) fn join_obstacle(&self) -> Option<String> {
        if self.replica().is_some() || !self.seal_configs().ok()?.is_empty() {
            return None;
        }
        let targets = self.join.targets();
        let mut obstacles = Vec::new();
        for target in &targets {
            // An address that was not contacted yet, or that sent a challenge, is no reason.
            obstacles.push((target.address.as_str(), target.last()?.err()?));
        }
        let is_closed =
            |(_, why): &(&str, Obstacle)| matches!(why, Obstacle::Closed(_) | Obstacle::Refused(_));
        if obstacles.iter().any(is_closed) {
            obstacles.retain(is_closed);
            let why = reasons(&obstacles);
            return Some(format!("This node is empty and {CANNOT_JOIN_YET}: {why}. Unseal a member first."));
        }
        let all_empty = obstacles.iter().all(|(_, why)| why.means_no_cluster());
        let why =
            self.auto_join_obstacle(&obstacles).or_else(|| (!all_empty).then(|| reasons(&obstacles)))?;
        Some(format!(
            "This node is empty and {REACHES_NO_MEMBER}: {why}. Do not run `operator init` if a vault exists."
        ))
    }

    /// Returns an error while the certificate of a `retry_join` server is not trusted.
    /// That server may have a vault that this node cannot see, so this node must not create one.
    ///
    /// # Errors
    /// 400 with the address and the remedy.
    pub(in crate::node) fn check_trust(&self) -> Result<(), ApiError> {
        let targets = self.join.targets.read();
        let untrusted = targets.iter().find_map(|target| match target.last() {
            Some(Err(Obstacle::Untrusted(why))) => Some((&target.address, why)),
            _ => None,
        });
        let Some((address, why)) = untrusted else { return Ok(()) };
        Err(ApiError::invalid(format!(
            "a vault may exist already: {address} answers, but its certificate is not trusted: {why}. Correct the certificate files, or correct retry_join in the configuration file and restart this node"
        )))
    }

    /// Returns why this node cannot join a cluster, as a warning in `status`. `None` for a member.
    pub(in crate::node) fn join_warning(&self) -> Option<String> {
        if self.replica().is_some() {
            return None;
        }
        if !self.unseal.is_in_progress() {
            return self.join_obstacle();
        }
        let why = self.join.last_error().map(|why| format!(": {why}")).unwrap_or_default();
        Some(format!("This node has all keys that it needs and keeps trying to join the cluster{why}"))
    }

    /// Waits up to three seconds for a cluster that this node can join.
    /// Another node may just have been initialized or unsealed.
    pub(in crate::node) async fn wait_for_cluster(&self) {
        let found =
            || self.replica().is_some() || !self.seal_configs().is_ok_and(|configs| configs.is_empty());
        if found() || self.join.is_alone() {
            return;
        }
        let ask = async {
            // If several requests wait, only one of them contacts the other nodes.
            let _guard = self.join.cluster_search.lock().await;
            drop(self.discover(super::auto_join::SEARCH_INTERVAL / 4).await);
            loop {
                self.ask_for_clusters().await;
                let targets = self.join.targets();
                if !targets.iter().any(|target| matches!(target.last(), Some(Err(Obstacle::Closed(_))))) {
                    return;
                }
                tokio::time::sleep(REQUEST_INTERVAL).await;
            }
        };
        let look = async {
            while !found() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = ask => {}
            () = look => {}
            () = tokio::time::sleep(WAIT_FOR_CLUSTER) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_name_each_address_except_the_nodes_own() {
        let unreachable = |why: &str| Obstacle::Unreachable(why.to_owned());
        let mut obstacles = vec![
            ("https://n1:8200", unreachable("certificate signed by unknown authority")),
            ("https://n2:8200", Obstacle::Itself),
            ("https://n3:8200", unreachable("connection refused")),
        ];
        let expected =
            "https://n1:8200: certificate signed by unknown authority; https://n3:8200: connection refused";
        assert_eq!(reasons(&obstacles), expected);
        obstacles.push(("https://n4:8200", Obstacle::Refused("n2 was seen 8 s ago".to_owned())));
        assert_eq!(reasons(&obstacles), "n2 was seen 8 s ago", "the leader's reason comes first");
        assert_eq!(reasons(&[("https://n2:8200", Obstacle::Itself)]), "retry_join names no other node");
    }
}
