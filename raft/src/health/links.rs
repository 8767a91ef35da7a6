//! Tests to which voters a node could replicate its log.
//!
//! An idle cluster sends only small messages, and only between the leader and the others. So it does
//! not notice that large packets are lost, or that two standbys cannot reach each other.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;

use super::probe::LARGE_PROBE_BYTES;
use crate::{
    cluster_view::ClusterView,
    transport::{conn::Method, handshake::Channel, pool::Pool},
};

/// Returns the Raft ids of the other voters that answer a large message of this node.
/// A node in the standby site tests the nodes with which it would vote after a switch.
pub(crate) async fn test(view: &ClusterView, pool: &Arc<Pool>) -> Vec<u64> {
    let (body, timeout) = (vec![0; LARGE_PROBE_BYTES], view.timeouts.answer() * 2);
    let mut voters = view.directory.current().sites.standby_members();
    if !voters.remove(&view.local_node.raft_id) {
        voters = view.raft.voter_ids().filter(|id| !view.is_local(*id)).collect();
    }
    let body = &body;
    let calls = voters.into_iter().map(|id| async move {
        // On the connection for snapshots, a message that is stuck holds up no heartbeat and no entry.
        let call = pool.call(id, Channel::Snapshot, Method::Ping, body, timeout);
        matches!(tokio::time::timeout(timeout, call).await, Ok(Ok(_))).then_some(id)
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// Returns the result of [`test`] on the unsealed member `id`. It is empty if the member does not answer.
pub(super) async fn test_on(view: &ClusterView, pool: &Arc<Pool>, id: u64) -> Vec<u64> {
    if view.is_local(id) {
        return test(view, pool).await;
    }
    let answer = pool.call(id, Channel::Requests, Method::TestLinks, &[], view.timeouts.answer() * 3).await;
    let answer = answer.inspect_err(|error| tracing::debug!(%error, "a member did not test its links"));
    answer.unwrap_or_default().as_chunks().0.iter().copied().map(u64::from_be_bytes).collect()
}

/// Describes each member of the standby site that cannot reach all others there.
pub(crate) async fn missing_in_standby_site(view: &ClusterView, pool: &Arc<Pool>) -> Vec<String> {
    let directory = view.directory.current();
    let members = directory.sites.standby_members();
    let results = join_all(members.iter().map(|id| test_on(view, pool, *id))).await;
    let missing = members.iter().zip(results).filter_map(|(from, reached)| {
        let to = members.iter().find(|to| *to != from && !reached.contains(to))?;
        let (from, to) = (directory.node_id_of(*from), directory.node_id_of(*to));
        Some(format!("{from} does not reach the cluster port of {to}"))
    });
    missing.collect()
}

/// Encodes the result of [`test`] as the answer to [`Method::TestLinks`]: `Raft id[8]` for each voter.
pub(crate) fn encode(ids: &[u64]) -> Bytes {
    ids.iter().flat_map(|id| id.to_be_bytes()).collect()
}
