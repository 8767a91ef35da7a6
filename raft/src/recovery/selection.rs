//! Finds the survivor with the newest log among the nodes that an operator has named.
//!
//! The nodes do not run Raft meanwhile, so their logs do not change. Each asks all others for their
//! [`Position`] on the cluster port, with the certificates and pinned keys of the lost cluster. The
//! best one recovers itself, and only then tells the others. So no node stores anything before the
//! decision is durable, and each can be restarted at any time.

use std::{cmp::Reverse, io, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use keystead_storage::DataDir;
use keystead_tls::{ClusterId, ClusterTls, PeerIdentity, PeerPolicy, connected_peer};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::{LogEnd, RecoveryError, identity_of, log_end};
use crate::{codec, keys::accepted::trust_directory_cas, membership::directory::Directory};

/// The first bytes of a message. They name its format.
const MAGIC: &[u8] = b"keystead-selection-1";
const MAX_MESSAGE_BYTES: u64 = 64 << 10;
const MAX_CONNECTIONS: usize = 256;
/// Time limit for one connection.
const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const ANNOUNCEMENT_ATTEMPTS: usize = 3;

/// A survivor that the operator has named.
#[derive(Debug, Clone)]
pub struct NamedNode {
    /// Configured name of the node.
    pub node_id: String,
    /// `host:port` of its cluster port.
    pub cluster_addr: String,
}

/// The end of a survivor's log. Both sides of a connection send theirs.
#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct Position {
    /// Configured name of the node.
    pub node_id: String,
    /// Base URL of its API.
    pub api_addr: String,
    /// Term and index of its last log entry.
    pub last: (u64, u64),
    /// The sorted ids of all named nodes. With different lists, two nodes could both be the best.
    named: Vec<String>,
    is_recovered: bool,
}

impl Position {
    /// Logs are compared as in an election (Raft paper, section 5.4.1). The lowest node id wins a tie.
    fn is_better_than(&self, other: &Self) -> bool {
        (self.last, Reverse(&self.node_id)) > (other.last, Reverse(&other.node_id))
    }
}

/// Accepts the keys that the lost cluster has accepted.
struct FormerMembers {
    directory: Directory,
    own: u64,
}

impl PeerPolicy for FormerMembers {
    fn admit(&self, peer: &PeerIdentity) -> Result<(), String> {
        let raft_id = peer.name.raft_id;
        if self.directory.is_tombstoned(raft_id) {
            return Err("it was removed from the cluster".into());
        }
        let is_pinned = self.directory.accepts_key(self.own, raft_id, &peer.spki_sha256);
        if is_pinned { Ok(()) } else { Err("its key is not that of the member".into()) }
    }
}

/// This node's part in choosing the survivor with the newest log.
pub struct Selection {
    tls: ClusterTls,
    own: Position,
    others: Vec<NamedNode>,
}

impl Selection {
    /// Reads the position of a stopped node. `nodes` includes it.
    ///
    /// # Errors
    /// [`RecoveryError::NoMember`], or when the data is damaged.
    pub fn open(dir: &DataDir, api_addr: String, mut nodes: Vec<NamedNode>) -> Result<Self, RecoveryError> {
        let identity = identity_of(dir)?;
        let (log, state) = keystead_storage::open(dir)?;
        let LogEnd { last, directory, .. } = log_end(&log, &state)?;
        let policy = Arc::new(FormerMembers { directory, own: identity.raft_id });
        let (cluster_id, authorities) = (ClusterId(identity.cluster_id), identity.authorities());
        let tls =
            ClusterTls::new(cluster_id, &authorities, &identity.cert_der, identity.key()?, policy.clone())?;
        trust_directory_cas(&tls, &policy.directory, identity.raft_id);
        let mut named: Vec<_> = nodes.iter().map(|node| node.node_id.clone()).collect();
        named.sort();
        nodes.retain(|node| node.node_id != identity.node_id);
        let own = Position { node_id: identity.node_id.clone(), api_addr, last, named, is_recovered: false };
        Ok(Self { tls, own, others: nodes })
    }

    /// Waits without a time limit for the decision, and returns the other node that was recovered.
    /// With `None`, this node is the best: recover it, and call [`announce`](Self::announce).
    pub async fn wait(&self, listener: TcpListener) -> Option<Position> {
        tokio::select! {
            recovered = self.answer_until_announced(listener) => Some(recovered),
            () = self.ask_until_best() => None,
        }
    }

    /// Tells the other nodes that this one was recovered.
    pub async fn announce(mut self) {
        self.own.is_recovered = true;
        join_all(self.others.iter().map(|node| self.tell(node))).await;
    }

    async fn tell(&self, node: &NamedNode) {
        for _ in 0..ANNOUNCEMENT_ATTEMPTS {
            if self.ask(node).await.is_ok() {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
        tracing::warn!(
            node_id = node.node_id,
            "a named node was not told of the recovery; if it does not join, remove its peers.json and run `operator raft rebuild -keep` on it"
        );
    }

    async fn ask_until_best(&self) {
        let mut logged = Vec::new();
        loop {
            let answers = join_all(self.others.iter().map(|node| self.ask(node))).await;
            let mut reasons = Vec::new();
            for (NamedNode { node_id, cluster_addr }, answer) in self.others.iter().zip(answers) {
                match answer {
                    Ok(theirs) if self.own.is_better_than(&theirs) => {}
                    Ok(Position { last: (term, index), .. }) => {
                        reasons.push(format!("{node_id} comes first with index {index}, term {term}"));
                    }
                    Err(error) => reasons.push(format!("{node_id} at {cluster_addr}: {error}")),
                }
            }
            if reasons.is_empty() {
                return;
            }
            if reasons != logged {
                tracing::warn!(
                    reasons = reasons.join("; "),
                    "the recovery waits for all nodes in peers.json; start each with the same file, or remove a lost node from every file and restart"
                );
                logged = reasons;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn ask(&self, node: &NamedNode) -> io::Result<Position> {
        let asked = async {
            let tcp = TcpStream::connect(&node.cluster_addr).await?;
            let connector = TlsConnector::from(self.tls.client_config(None));
            let tls = connector.connect(ClusterTls::server_name(), tcp).await?;
            let peer = connected_peer(tls.get_ref().1).map_err(io::Error::other)?;
            if peer.name.node_id != node.node_id {
                return Err(io::Error::other(format!("this is the address of {}", peer.name.node_id)));
            }
            self.exchange(tls.into(), &peer).await
        };
        timeout(TIMEOUT, asked).await?
    }

    async fn answer_until_announced(&self, listener: TcpListener) -> Position {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok((tcp, _)) => connections.push(timeout(TIMEOUT, self.answer(tcp))),
                    Err(_) => sleep(RETRY_INTERVAL).await,
                },
                Some(answered) = connections.next() => match answered {
                    Ok(Ok(theirs)) if theirs.is_recovered && theirs.is_better_than(&self.own) => return theirs,
                    // The side that asks logs the errors.
                    _ => {}
                },
            }
        }
    }

    async fn answer(&self, tcp: TcpStream) -> io::Result<Position> {
        let tls = TlsAcceptor::from(self.tls.server_config()).accept(tcp).await?;
        let peer = connected_peer(tls.get_ref().1).map_err(io::Error::other)?;
        self.exchange(tls.into(), &peer).await
    }

    /// Sends this node's position, and returns that of the peer.
    async fn exchange(&self, mut tls: TlsStream<TcpStream>, peer: &PeerIdentity) -> io::Result<Position> {
        tls.write_all(&[MAGIC, &codec::encode(&self.own)].concat()).await?;
        tls.shutdown().await?;
        let mut bytes = Vec::new();
        let read = tls.take(MAX_MESSAGE_BYTES).read_to_end(&mut bytes).await;
        let Some(message) = bytes.strip_prefix(MAGIC).filter(|_| read.is_ok()) else {
            return Err(io::Error::other("it runs without the file, or does not accept this node"));
        };
        let theirs: Position = codec::decode(message).map_err(io::Error::other)?;
        if theirs.named != self.own.named {
            return Err(io::Error::other(format!("its file names other nodes: {}", theirs.named.join(", "))));
        }
        if theirs.node_id != peer.name.node_id || !self.own.named.contains(&theirs.node_id) {
            return Err(io::Error::other("its certificate is not that of a named node"));
        }
        Ok(theirs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn term_counts_before_index_and_node_id() {
        let best_first =
            [("c", (3, 5)), ("d", (2, 9)), ("a", (2, 8)), ("b", (2, 8))].map(|(id, last)| Position {
                node_id: id.into(),
                api_addr: String::new(),
                last,
                named: Vec::new(),
                is_recovered: false,
            });
        for pair in best_first.windows(2) {
            assert!(pair[0].is_better_than(&pair[1]) && !pair[1].is_better_than(&pair[0]), "{pair:?}");
        }
    }
}
