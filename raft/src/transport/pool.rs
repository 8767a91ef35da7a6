//! Connections to the other nodes, opened on demand.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_limits::LogRateLimiter;
use keystead_tls::{ClusterTls, connected_peer};
use parking_lot::Mutex;
use tokio::{net::TcpStream, sync::Mutex as AsyncMutex, task::JoinHandle};
use tokio_rustls::{TlsConnector, rustls};

use super::{
    conn::{Conn, Method},
    frame::{self, Frame, Kind},
    handshake::{Channel, Hello, LocalNode, Refusal},
    peers::Peers,
};
use crate::{
    application::Application,
    codec,
    keys::root_key_proof::{self, End},
    leadership::node_status::{LocalStatus, NodeStatus},
    membership::directory::DirectoryCache,
    timeouts::Timeouts,
};

/// Time limit for opening a TCP connection, which takes one round trip.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for one connection attempt, including the TLS handshake and the hello messages.
/// It does not depend on the multiplier, so that a node can report a network that is too slow for it.
const DIAL_TIMEOUT: Duration = Duration::from_secs(8);

/// Why this node cannot connect to another one.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum DialError {
    /// No address of the node is known.
    #[error("no address is known for node {0:016x}")]
    Unknown(u64),
    /// No address of the node answered.
    #[error("{0}")]
    Unreachable(String),
    /// The node refused the connection.
    #[error("{node}: {refusal}")]
    Refused {
        /// Configured name of the node.
        node: String,
        /// The reason that the node gave.
        refusal: Refusal,
    },
    /// The release of the node cannot be a member of this cluster.
    #[error("{node} is refused: {refusal}")]
    Incompatible {
        /// Configured name of the node.
        node: String,
        /// The reason.
        refusal: Refusal,
    },
    /// One of the two nodes could not prove that it holds the root key.
    #[error("{0}")]
    NotProven(String),
}

/// The result of the last connection attempt, and when it ended.
type Slot = Arc<AsyncMutex<Option<(Result<Arc<Conn>, DialError>, Instant)>>>;

/// Outgoing connections to the other nodes, one for each node and [`Channel`].
pub(crate) struct Pool {
    local_node: Arc<LocalNode>,
    tls: Arc<ClusterTls>,
    directory: Arc<DirectoryCache>,
    peers: Arc<Peers>,
    application: Arc<dyn Application>,
    local_status: Arc<LocalStatus>,
    timeouts: Timeouts,
    slots: Mutex<HashMap<(u64, Channel), Slot>>,
    /// The last refusal by a member since a connection succeeded. Each is logged once.
    refused: Mutex<Option<Refusal>>,
    /// Possible addresses of members that other sources reported.
    hints: Mutex<HashMap<u64, String>>,
}

/// Logs a failed TLS handshake if one side refused the other's certificate.
pub(crate) fn warn_of_certificate(address: &dyn std::fmt::Display, error: &std::io::Error) {
    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    let refused = match tls {
        Some(rustls::Error::InvalidCertificate(_)) => "this node refused the certificate of a peer",
        Some(rustls::Error::AlertReceived(_)) => "a peer refused the certificate of this node",
        _ => return,
    };
    if let Some(times) = LOG_LIMIT.check() {
        tracing::warn!(
            %address,
            %error,
            times,
            "{refused} on the cluster port: the nodes belong to different clusters, or the CA was replaced while one of them \
             was away; see `keystead operator raft key-status`"
        );
    }
}

impl Pool {
    /// Creates a pool without connections.
    pub(crate) fn new(
        local_node: Arc<LocalNode>,
        tls: Arc<ClusterTls>,
        directory: Arc<DirectoryCache>,
        peers: Arc<Peers>,
        application: Arc<dyn Application>,
        local_status: Arc<LocalStatus>,
        timeouts: Timeouts,
    ) -> Self {
        let (slots, refused, hints) = (Mutex::default(), Mutex::default(), Mutex::default());
        Self { local_node, tls, directory, peers, application, local_status, timeouts, slots, refused, hints }
    }

    /// Returns the connection to a peer for a channel. Connects if there is none.
    ///
    /// # Cancel safety
    /// The connection attempt continues if the future is dropped, because other callers may wait
    /// for it.
    pub(crate) async fn get(self: &Arc<Self>, peer: u64, channel: Channel) -> Result<Arc<Conn>, DialError> {
        let pool = self.clone();
        let dialling: JoinHandle<_> = tokio::spawn(async move { pool.get_now(peer, channel).await });
        dialling.await.unwrap_or_else(|e| Err(DialError::Unreachable(e.to_string())))
    }

    async fn get_now(&self, peer: u64, channel: Channel) -> Result<Arc<Conn>, DialError> {
        let slot = self.slots.lock().entry((peer, channel)).or_default().clone();
        let asked = Instant::now();
        // Concurrent callers get the result of the same attempt. Otherwise their attempts would queue up.
        let mut slot = slot.lock().await;
        match &*slot {
            Some((Ok(conn), _)) if !conn.is_closed() => return Ok(conn.clone()),
            Some((Err(error), ended)) if *ended > asked => return Err(error.clone()),
            _ => *slot = None,
        }
        let dialled = self.dial(peer, channel).await.map(Arc::new);
        match &dialled {
            Ok(_) => *self.refused.lock() = None,
            Err(error) => self.record_refusal(error),
        }
        *slot = Some((dialled.clone(), Instant::now()));
        dialled
    }

    fn record_refusal(&self, error: &DialError) {
        match error {
            DialError::Refused { node, refusal } => {
                // This node may have been removed, or its cluster may have been recovered without it.
                self.local_status.health.forget_confirmed_state();
                let mut last = self.refused.lock();
                if last.as_ref() != Some(refusal) {
                    tracing::warn!(node, %refusal, "a member refuses this node");
                    *last = Some(refusal.clone());
                }
            }
            DialError::Incompatible { node, refusal } => {
                static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
                if let Some(times) = LOG_LIMIT.check() {
                    tracing::warn!(node, %refusal, times, "peer refused");
                }
            }
            _ => {}
        }
    }

    /// Closes all connections to a peer.
    pub(crate) fn close(&self, peer: u64) {
        self.slots.lock().retain(|(id, _), _| *id != peer);
    }

    /// Closes the connections on which the root key was proved, for example after a seal.
    pub(crate) fn close_root_key_channels(&self) {
        self.slots.lock().retain(|(_, channel), _| !channel.needs_root_key_proof());
    }

    /// Closes a connection after an unanswered call if the peer is silent. Returns whether it is.
    /// The next call then connects again and does not wait for a TCP timeout.
    pub(crate) fn close_if_silent(&self, peer: u64, channel: Channel) -> bool {
        let is_silent = !self.peers.heard_within(peer, self.timeouts.answer());
        if is_silent {
            self.slots.lock().remove(&(peer, channel));
        }
        is_silent
    }

    /// Returns why a member refused this node; `None` if a connection has succeeded since.
    pub(crate) fn refusal(&self) -> Option<Refusal> {
        self.refused.lock().clone()
    }

    /// Adds a possible address of a member, to be tried if the known ones fail.
    /// The member's certificate is checked when this node connects.
    pub(crate) fn add_address_hint(&self, peer: u64, address: String) {
        if address.len() <= 512 && self.directory.current().member(peer).is_some() {
            self.hints.lock().insert(peer, address);
        }
    }

    /// Possible addresses of a peer: its own report, then the directory, then hints.
    fn addresses(&self, peer: u64) -> Vec<String> {
        let heard = self.peers.status(peer).map(|status| status.cluster_addr);
        let listed = self.directory.current().member(peer).map(|member| member.cluster_addr.clone());
        let hinted = self.hints.lock().get(&peer).cloned();
        let mut addresses: Vec<String> = Vec::with_capacity(3);
        for address in heard.into_iter().chain(listed).chain(hinted) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    async fn dial(&self, peer: u64, channel: Channel) -> Result<Conn, DialError> {
        let mut last = DialError::Unknown(peer);
        for address in self.addresses(peer) {
            let attempt = self.dial_address(peer, channel, &address);
            match tokio::time::timeout(DIAL_TIMEOUT, attempt).await {
                Ok(Ok(conn)) => return Ok(conn),
                Ok(Err(error)) => last = error,
                Err(_) => {
                    last = DialError::Unreachable(format!("{address}: no answer within {DIAL_TIMEOUT:?}"))
                }
            }
        }
        Err(last)
    }

    async fn dial_address(&self, peer: u64, channel: Channel, address: &str) -> Result<Conn, DialError> {
        let unreachable =
            |error: &dyn std::fmt::Display| DialError::Unreachable(format!("{address}: {error}"));
        let tcp = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
        let tcp = tcp.map_err(|_| unreachable(&format_args!("no answer within {CONNECT_TIMEOUT:?}")))?;
        let tcp = tcp.map_err(|e| unreachable(&e))?;
        tcp.set_nodelay(true).map_err(|e| unreachable(&e))?;
        set_keepalive(&tcp).map_err(|e| unreachable(&e))?;
        let (config, own_key) = self.tls.client_config_and_key(Some(peer));
        let connector = TlsConnector::from(config);
        let tls = connector.connect(ClusterTls::server_name(), tcp).await.map_err(|e| {
            warn_of_certificate(&address, &e);
            unreachable(&e)
        })?;
        let identity = connected_peer(tls.get_ref().1).map_err(|e| unreachable(&e))?;
        self.check_pinned(peer, &identity)?;
        let exporter = keystead_tls::channel_binding(tls.get_ref().1).map_err(|e| unreachable(&e))?;
        let (mut reader, mut writer) = tokio::io::split(tls);

        let hello = codec::encode(&self.local_node.hello(channel, self.local_status.is_sealed()));
        let frame = Frame { kind: Kind::Hello, flags: 0, stream: 0, payload: hello };
        frame::write(&mut writer, &frame).await.map_err(|e| unreachable(&e))?;
        tokio::io::AsyncWriteExt::flush(&mut writer).await.map_err(|e| unreachable(&e))?;
        let answer = frame::read(&mut reader, frame::HELLO_LIMIT)
            .await
            .map_err(|e| unreachable(&e))?
            .ok_or_else(|| unreachable(&"closed the connection"))?;
        let theirs = self.check_hello(peer, &answer)?;
        self.peers.record_hello(&theirs, identity.spki_sha256);

        let (status, peers) = (self.local_status.clone(), self.peers.clone());
        let flags = move || status.current().to_flags();
        let heard = move |flags| peers.record_frame(peer, NodeStatus::from_flags(flags));
        let key_hashes = root_key_proof::KeyHashes { client: own_key, server: identity.spki_sha256 };
        let mut conn = Conn::start(theirs, key_hashes, reader, writer, channel.limit(), flags, heard);
        conn.address = address.to_owned();
        if channel.needs_root_key_proof() {
            self.prove_root_key(&conn, &exporter).await?;
            self.peers.record_proof(&conn.peer);
        }
        Ok(conn)
    }

    /// Checks that the directory accepts the peer and its TLS key.
    fn check_pinned(&self, peer: u64, identity: &keystead_tls::PeerIdentity) -> Result<(), DialError> {
        let directory = self.directory.current();
        let refused = |refusal| Err(DialError::Refused { node: self.node_id_of(peer), refusal });
        if directory.is_tombstoned(peer) {
            return refused(Refusal::Removed);
        }
        match directory.accepts_key(self.local_node.raft_id, peer, &identity.spki_sha256) {
            true => Ok(()),
            false => refused(Refusal::KeyNotPinned),
        }
    }

    fn check_hello(&self, peer: u64, answer: &Frame) -> Result<Hello, DialError> {
        match answer.kind {
            Kind::Hello => {
                let hello = Hello::decode(&answer.payload)
                    .map_err(|e| DialError::Unreachable(format!("malformed hello message: {e}")))?;
                if hello.raft_id != peer {
                    return Err(DialError::Unreachable("the peer has another Raft id".into()));
                }
                let checked = self.directory.current().check_release(hello.feature_level, hello.oldest_level);
                checked
                    .map_err(|refusal| DialError::Incompatible { node: self.node_id_of(peer), refusal })?;
                Ok(hello)
            }
            Kind::Refused => Err(DialError::Refused {
                node: self.node_id_of(peer),
                refusal: codec::decode(&answer.payload).unwrap_or(Refusal::Malformed),
            }),
            _ => Err(DialError::Unreachable("the peer sent no hello message".into())),
        }
    }

    /// Returns the name of a peer, for messages.
    pub(super) fn node_id_of(&self, peer: u64) -> String {
        self.directory.current().node_id_of(peer)
    }

    async fn prove_root_key(&self, conn: &Conn, exporter: &[u8; 32]) -> Result<(), DialError> {
        let sealed_here = || DialError::NotProven("this node is sealed".into());
        let (application, keys, epoch) = (&*self.application, &conn.key_hashes, self.local_node.epoch);
        let proof = root_key_proof::proof(application, End::Client, exporter, keys, epoch);
        let proof = proof.ok_or_else(sealed_here)?;
        let answer = conn
            .call(Method::ProveRootKey, &proof, DIAL_TIMEOUT)
            .await
            .map_err(|e| DialError::NotProven(e.to_string()))?;
        if root_key_proof::verify(application, End::Server, exporter, keys, epoch, &answer) {
            Ok(())
        } else {
            Err(DialError::NotProven("the peer could not prove that it holds the root key".into()))
        }
    }

    /// Calls a method of a peer and waits for the answer. Connects first if necessary.
    pub(crate) async fn call(
        self: &Arc<Self>,
        peer: u64,
        channel: Channel,
        method: Method,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, super::conn::CallError> {
        let conn = self
            .get(peer, channel)
            .await
            .map_err(|error| super::conn::CallError::NotSent(error.to_string()))?;
        let result = conn.call(method, body, timeout).await;
        if matches!(result, Err(super::conn::CallError::Timeout(_))) {
            self.close_if_silent(peer, channel);
        }
        result
    }
}

/// Sets TCP timeouts so that connections to unreachable machines end within seconds.
///
/// # Errors
/// When a socket option cannot be set.
pub(crate) fn set_keepalive(tcp: &TcpStream) -> std::io::Result<()> {
    use rustix::net::sockopt;
    sockopt::set_tcp_user_timeout(tcp, 4_000)?;
    sockopt::set_socket_keepalive(tcp, true)?;
    sockopt::set_tcp_keepidle(tcp, Duration::from_secs(2))?;
    sockopt::set_tcp_keepintvl(tcp, Duration::from_secs(1))?;
    sockopt::set_tcp_keepcnt(tcp, 3)?;
    Ok(())
}
