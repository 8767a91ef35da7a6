//! Unsealing other members from an unsealed node, which sends them the root key.
//!
//! A sealed node cannot prove that it holds the root key, so TLS with pinned keys is the only
//! authentication. A copy of a member's disk has the member's TLS key too. A Raft id that two
//! processes use therefore never gets the root key.

use std::{sync::Arc, time::Duration};

use crate::{
    cluster_view::ClusterView,
    membership::directory::DirectoryMember,
    transport::{
        conn::Method,
        handshake::Channel,
        incoming::Connections,
        pool::{DialError, Pool},
    },
};

const CLONED: &str =
    "two processes use its identity: one of them runs on a copy of the other's data directory; stop the copy";

/// A cluster member and whether it is sealed, as found by [`RemoteUnseal::probe_members`].
#[derive(Debug, Clone)]
pub struct MemberProbe {
    /// The member, with the TLS key that it presented.
    pub member: DirectoryMember,
    /// Seal state of the member.
    pub result: ProbeResult,
}

/// Whether a cluster member is sealed, unsealed or unreachable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProbeResult {
    /// The member is unsealed.
    Unsealed,
    /// The member is sealed. Only this process at this address may be unsealed.
    Sealed {
        /// Random id of the process.
        boot_id: u64,
        /// `host:port` at which the process was reached.
        cluster_addr: String,
    },
    /// The member did not answer, for the given reason. It may answer later.
    Unreachable(String),
    /// The member must not be unsealed, for the given reason.
    Refused(String),
}

/// Unseals other members from an unsealed node by sending them the root key.
pub struct RemoteUnseal {
    /// Read-only view of the cluster.
    pub(crate) view: ClusterView,
    /// Connections to the other nodes.
    pub(crate) pool: Arc<Pool>,
    /// Knows which nodes run twice.
    pub(crate) connections: Arc<Connections>,
}

impl RemoteUnseal {
    /// Asks all other members whether they are sealed.
    pub async fn probe_members(&self) -> Vec<MemberProbe> {
        let directory = self.view.directory.current();
        let others = directory.members.iter().filter(|member| !self.view.is_local(member.raft_id));
        // A new connection and the ping take four round trips.
        let timeout = self.view.timeouts.lease() * 3;
        let probes = others.map(|member| async move {
            let result = match tokio::time::timeout(timeout, self.probe(member)).await {
                Ok(result) => result,
                Err(_) => ProbeResult::Unreachable(format!("no answer within {timeout:?}")),
            };
            let mut member = member.clone();
            // While a key is replaced, two are pinned. Key holders compare the one that the node
            // has and logs at its start.
            let presented = self.view.peers.presented_key(member.raft_id);
            if let Some(presented) = presented.filter(|key| member.has_key(key)) {
                member.key.spki_sha256 = presented;
            }
            MemberProbe { member, result }
        });
        futures_util::future::join_all(probes).await
    }

    async fn probe(&self, member: &DirectoryMember) -> ProbeResult {
        let conn = match self.pool.get(member.raft_id, Channel::Control).await {
            Ok(conn) => conn,
            Err(error @ (DialError::Refused { .. } | DialError::Incompatible { .. })) => {
                return ProbeResult::Refused(error.to_string());
            }
            Err(error) => return ProbeResult::Unreachable(error.to_string()),
        };
        // The connection may be old. The flags of the answer hold the present seal state.
        if let Err(error) = conn.call(Method::Ping, &[], self.view.timeouts.answer()).await {
            return ProbeResult::Unreachable(error.to_string());
        }
        let boot_id = conn.peer.boot_id;
        if self.connections.has_clone(member.raft_id, boot_id) {
            return ProbeResult::Refused(CLONED.to_owned());
        }
        match self.view.node_status(member.raft_id).sealed {
            true => ProbeResult::Sealed { boot_id, cluster_addr: conn.address.clone() },
            false => ProbeResult::Unsealed,
        }
    }

    /// Sends the root key (`secret`) to a sealed member and waits until it is unsealed.
    /// `boot_id` and `address` identify the process that the probe found.
    ///
    /// # Errors
    /// A text when the process has changed, runs twice, does not answer or refuses the secret.
    ///
    /// # Cancel safety
    /// The member continues to unseal itself if the future is dropped after the secret was sent.
    pub async fn unseal(
        &self,
        member: &DirectoryMember,
        boot_id: u64,
        address: &str,
        secret: &[u8],
        timeout: Duration,
    ) -> Result<(), String> {
        let id = member.raft_id;
        let current = self.view.directory.current();
        if current.member(id).is_none_or(|current| !current.has_key(&member.key.spki_sha256)) {
            return Err("it was removed or has another key now".to_owned());
        }
        let conn = self.pool.get(id, Channel::Control).await.map_err(|error| error.to_string())?;
        if conn.peer.boot_id != boot_id || conn.address != address {
            return Err("it was restarted or moved in the meantime: list the members again".to_owned());
        }
        if self.connections.has_clone(id, boot_id) {
            return Err(CLONED.to_owned());
        }
        let unsealed = conn.call_encrypted(Method::Unseal, secret, timeout).await;
        unsealed.map(drop).map_err(|error| error.to_string())
    }
}
