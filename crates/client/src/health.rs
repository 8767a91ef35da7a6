//! The health of the nodes of a cluster.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::Method;

use crate::{Client, documents::HealthStatus, transport::Address};

/// Time limit for the answer of a node.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(5);

/// The states of the nodes that a client knows.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The state at each address, in the order of the configuration.
    pub nodes: Vec<(Address, NodeState)>,
}

impl Health {
    /// Whether at least one node serves requests.
    pub fn is_healthy(&self) -> bool {
        self.nodes.iter().any(|(_, state)| matches!(state, NodeState::Leader | NodeState::Standby))
    }
}

/// The state of a node, as `sys/health` reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeState {
    /// The node is the leader.
    Leader,
    /// The node serves reads, and forwards writes to the leader.
    Standby,
    /// The node is unsealed, but has had no leader for some seconds.
    NoLeader,
    /// The node is sealed.
    Sealed,
    /// The node is not initialized.
    Uninitialized,
    /// The node does not answer, has stopped itself, or was removed. The text has the reason.
    Down(String),
}

impl Client {
    /// Asks all nodes at once for their state. It takes at most 5 seconds, and needs no token.
    pub async fn health(&self) -> Health {
        let addresses = self.session.cluster.addresses.iter();
        let nodes = addresses.map(|address| async move { (address.clone(), self.node_state(address).await) });
        Health { nodes: join_all(nodes).await }
    }

    async fn node_state(&self, address: &Address) -> NodeState {
        let transport = &self.session.cluster.transport;
        let request = transport.request_at(address, &Method::GET, "/v1/sys/health", Bytes::new(), &[]);
        let response = match tokio::time::timeout(HEALTH_TIMEOUT, request).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return NodeState::Down(error.cause()),
            Err(_) => return NodeState::Down("no answer in time".to_owned()),
        };
        let body: HealthStatus = serde_json::from_slice(&response.body).unwrap_or_default();
        // A proxy can answer with the same status codes, but not with this field.
        match (body.sealed.is_some(), response.status.as_u16()) {
            (true, 200) => NodeState::Leader,
            (true, 429) => NodeState::Standby,
            (true, 474) => NodeState::NoLeader,
            (true, 501) => NodeState::Uninitialized,
            (true, 503) => NodeState::Sealed,
            (true, 530) => NodeState::Down("removed from the cluster".to_owned()),
            (_, status) => NodeState::Down(body.failure.unwrap_or_else(|| format!("status {status}"))),
        }
    }
}
