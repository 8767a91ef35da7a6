//! Finds the new addresses of members that moved.
//!
//! While a member is unreachable, this node asks the nodes at all `retry_join` addresses for their
//! ids and cluster addresses. The responses are only hints: the TLS handshake verifies the
//! identity.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use keystead_client::documents::NodeAddress;

use crate::node::{JoinTarget, VaultNode, sleep_while_running};

/// Time between two rounds of requests.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// API path at which a node returns its cluster address.
pub(in crate::node) const PATH: &str = "/v1/sys/storage/raft/bootstrap/address";

impl VaultNode {
    /// Starts the task that searches for the addresses of unreachable members.
    pub(in crate::node) fn spawn_address_discovery(self: Arc<Self>) {
        let node = Arc::downgrade(&self);
        let mut stopping = self.stopping.subscribe();
        drop(self);
        tokio::spawn(async move {
            loop {
                if !sleep_while_running(&mut stopping, ROUND_INTERVAL).await {
                    return;
                }
                let Some(node) = node.upgrade() else { return };
                let Some(replica) = node.replica().filter(|replica| replica.members.has_silent_members())
                else {
                    continue;
                };
                let targets = node.join.targets();
                drop(node);
                let answers = join_all(targets.iter().map(|target| address_of(target))).await;
                let others = answers.into_iter().flatten().filter(|(id, _)| *id != replica.raft_id());
                for (raft_id, address) in others {
                    replica.hint_address(raft_id, address);
                }
            }
        });
    }

    /// Returns the cluster address and Raft id of this node, for members that lost its address.
    /// Handles `sys/storage/raft/bootstrap/address`. The response also has the random id of this
    /// process.
    pub(in crate::node) fn own_address(&self) -> NodeAddress {
        let replica = self.replica();
        NodeAddress {
            cluster_addr: replica.as_ref().map(|_| self.settings.cluster_addr.clone()),
            process_id: self.process_id.clone(),
            raft_id: replica.map(|replica| format!("{:016x}", replica.raft_id())),
        }
    }

    /// Returns the addresses in `retry_join` at which a node answers that belongs to no cluster.
    ///
    /// Key holders enter their keys there, so addresses from requests without a token do not count.
    pub(in crate::node) async fn find_waiting_nodes(&self) -> Vec<String> {
        let Some(replica) = self.replica() else { return Vec::new() };
        let directory = replica.directory();
        let targets = self.settings.retry_join.iter();
        let others =
            targets.filter(|target| directory.members.iter().all(|member| member.api_addr != target.address));
        join_all(others.map(|target| address_if_empty(target))).await.into_iter().flatten().collect()
    }
}

async fn address_if_empty(target: &JoinTarget) -> Option<String> {
    let node: NodeAddress = target.request_json("GET", PATH, None, TIMEOUT / 2).await?;
    node.raft_id.is_none().then(|| target.address.trim_end_matches('/').to_owned())
}

async fn address_of(target: &JoinTarget) -> Option<(u64, String)> {
    let node: NodeAddress = target.request_json("GET", PATH, None, TIMEOUT).await?;
    Some((u64::from_str_radix(&node.raft_id?, 16).ok()?, node.cluster_addr?))
}
