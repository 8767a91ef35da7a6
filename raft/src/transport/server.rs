//! The cluster port: accepts connections of other nodes and answers their messages.
//!
//! A node with a certificate of the cluster's CA may connect. The directory then decides whether
//! its handshake is accepted. Every connection carries Raft messages. Requests and reads also need
//! a [proof of the root key](crate::keys::root_key_proof).

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::StreamExt as _;
use keystead_limits::{FairPermit, FairSemaphore, LogRateLimiter};
use keystead_storage::EncryptedState;
use keystead_tls::{ClusterTls, PeerIdentity, connected_peer};
use openraft::{
    EntryPayload,
    async_runtime::watch::WatchReceiver as _,
    raft::{AppendEntriesRequest, StreamAppendError, VoteRequest, VoteResponse},
};
use tokio::{
    io::{AsyncRead, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
};
use tokio_rustls::TlsAcceptor;
use zeroize::Zeroizing;

use super::{
    conn::{Method, write_loop},
    frame::{self, Frame, Kind},
    handshake::{Hello, Refusal},
    incoming::Connections,
    pool::Pool,
    wire,
};
use crate::{
    application::{Application, Peer},
    clock::wall_ms,
    cluster_view::ClusterView,
    codec,
    health::{links, probe::Fault},
    keys::{
        root_key_proof::{self, End, KeyHashes},
        root_key_transport::OfferedKeys,
    },
    leadership::{monitor::LeaderContact, node_status::NodeStatus, read_index::ReadIndex},
    membership::site_changes::SiteChanges,
    state::{machine::Fence, snapshot_receiver::SnapshotReceiver, verification},
    types::{RaftEntry, TypeConfig},
};

/// Time limit for the TLS handshake and the hello messages.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections before the hello message, in total and per address.
/// A client without a certificate can occupy only these, and only those of its own address.
const MAX_HANDSHAKES: usize = 256;
const MAX_HANDSHAKES_PER_ADDRESS: usize = 64;
/// Maximum number of connections, in total and per address.
/// A node needs five, and one machine may run many nodes.
const MAX_CONNECTIONS: usize = 512;
const MAX_CONNECTIONS_PER_ADDRESS: usize = 256;
/// Maximum number of concurrent calls per connection. Further frames are not read.
const CALLS_PER_CONNECTION: usize = 256;
/// The same for forwarded requests. Logins can wait for a dead server, so this is as many requests as
/// a listener of the standby admits. The vault then limits them for each mount and each client.
const FORWARDED_PER_CONNECTION: usize = 8_192;
/// Maximum number of queued append requests per stream.
const APPENDS_PER_STREAM: usize = 64;
/// Maximum number of append streams per connection.
const STREAMS_PER_CONNECTION: usize = 8;
/// Maximum memory for calls in progress on all connections of the cluster port, in KiB.
/// Forwarded requests have the same amount for themselves, so that they delay no heartbeat.
pub(crate) const CALL_MEMORY_KIB: usize = 256 << 10;

/// Server of the cluster port: accepts connections of other nodes and answers their messages.
pub(crate) struct Server {
    /// Read-only view of the cluster.
    pub view: ClusterView,
    /// Connections to the other nodes.
    pub pool: Arc<Pool>,
    /// TLS configuration.
    pub tls: Arc<ClusterTls>,
    /// Replicated state.
    pub state: Arc<dyn EncryptedState>,
    /// The vault.
    pub application: Arc<dyn Application>,
    /// Answers ReadIndex requests.
    pub read_index: ReadIndex,
    /// Says whether the state of this node must stay as it is.
    pub fence: Arc<Fence>,
    /// Records messages of the leader.
    pub contact: Arc<LeaderContact>,
    /// Runtime for forwarded requests.
    pub requests: tokio::runtime::Handle,
    /// Open connections.
    pub connections: Arc<Connections>,
    /// Limits the memory for calls in progress, in KiB.
    pub memory_kib: Arc<Semaphore>,
    /// Limits the memory for forwarded requests in progress, in KiB.
    pub forwarded_memory_kib: Arc<Semaphore>,
    /// Receives snapshots.
    pub snapshots: SnapshotReceiver,
    /// Stores the sites that members report.
    pub sites: Arc<SiteChanges>,
}

/// An authenticated peer on one connection.
struct Caller {
    hello: Hello,
    identity: PeerIdentity,
    /// SHA-256 of the public key that this node presented.
    own_key: [u8; 32],
    exporter: [u8; 32],
    address: SocketAddr,
    has_proved_root_key: AtomicBool,
    offered_keys: OfferedKeys,
}

impl Caller {
    fn peer(&self) -> Peer {
        Peer { raft_id: self.hello.raft_id, node_id: self.hello.node_id.clone() }
    }

    fn key_hashes(&self) -> KeyHashes {
        KeyHashes { client: self.identity.spki_sha256, server: self.own_key }
    }

    fn decrypt(&self, message: &[u8]) -> Result<Zeroizing<Vec<u8>>, String> {
        let decrypted = self.offered_keys.decrypt(&self.key_hashes(), message);
        decrypted.map_err(|_| "the message was not encrypted to this node's key".into())
    }
}

fn end_of(stream: u64) -> Frame {
    Frame { kind: Kind::End, flags: 0, stream, payload: Bytes::new() }
}

impl Server {
    /// Accepts connections until replication stops.
    pub(crate) async fn run(self: Arc<Self>, listener: TcpListener) {
        let handshakes = FairSemaphore::new(MAX_HANDSHAKES, MAX_HANDSHAKES_PER_ADDRESS);
        let connections = FairSemaphore::new(MAX_CONNECTIONS, MAX_CONNECTIONS_PER_ADDRESS);
        loop {
            let (tcp, address) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
                    if let Some(times) = LOG_LIMIT.check() {
                        tracing::warn!(%error, times, "the cluster port cannot accept connections");
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            let client = Some(address.ip());
            let (Ok(handshake), Ok(connection)) =
                (handshakes.try_acquire(client, 1), connections.try_acquire(client, 1))
            else {
                static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
                metrics::counter!("keystead_cluster_connections_refused").increment(1);
                if let Some(times) = LOG_LIMIT.check() {
                    tracing::warn!(
                        times,
                        "connections on the cluster port were refused: too many are open, in total or from one address"
                    );
                }
                continue;
            };
            let server = self.clone();
            tokio::spawn(async move {
                if let Err(error) = server.serve(tcp, address, handshake).await {
                    tracing::debug!(%error, %address, "connection on the cluster port ended");
                }
                drop(connection);
            });
        }
    }

    async fn serve(
        self: Arc<Self>,
        tcp: TcpStream,
        address: SocketAddr,
        handshake: FairPermit,
    ) -> io::Result<()> {
        tcp.set_nodelay(true)?;
        super::pool::set_keepalive(&tcp)?;
        let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.accept(tcp, address));
        let (reader, writer, caller) = accepted.await.map_err(io::Error::other)??;
        drop(handshake);
        self.view.peers.record_hello(&caller.hello, caller.identity.spki_sha256);
        let (outgoing, queue) = mpsc::channel(128);
        let status = self.view.local_status.clone();
        let writing = tokio::spawn(write_loop(writer, queue, move || status.current().to_flags()));
        let reading = tokio::spawn(self.clone().read_loop(reader, caller.clone(), outgoing));
        let id = self.connections.add(&caller.hello, caller.key_hashes(), reading.abort_handle());
        // Since the handshake the node may have been removed, or a clone may have connected.
        if id.is_none() || self.view.directory.current().is_tombstoned(caller.hello.raft_id) {
            reading.abort();
        }
        let result = reading.await;
        if let Some(id) = id {
            self.connections.remove(id);
        }
        writing.abort();
        // The reader was aborted if the node was removed.
        result.unwrap_or(Ok(()))
    }

    /// Performs the TLS handshake and exchanges the hello messages.
    async fn accept(
        &self,
        tcp: TcpStream,
        address: SocketAddr,
    ) -> io::Result<(impl AsyncRead + Unpin + use<>, impl tokio::io::AsyncWrite + Unpin + use<>, Arc<Caller>)>
    {
        let (config, own_key) = self.tls.server_config_and_key();
        let tls = TlsAcceptor::from(config).accept(tcp).await;
        let tls = tls.inspect_err(|error| super::pool::warn_of_certificate(&address, error))?;
        let identity = connected_peer(tls.get_ref().1).map_err(io::Error::other)?;
        let exporter = *keystead_tls::channel_binding(tls.get_ref().1).map_err(io::Error::other)?;
        let (mut reader, mut writer) = tokio::io::split(tls);
        let first = frame::read(&mut reader, frame::HELLO_LIMIT).await?;
        let first = first.ok_or(io::ErrorKind::UnexpectedEof)?;
        let hello = self.check_hello(&first, &identity);
        let (kind, payload) = match &hello {
            Ok(hello) => {
                let is_sealed = self.view.local_status.is_sealed();
                (Kind::Hello, codec::encode(&self.view.local_node.hello(hello.channel, is_sealed)))
            }
            Err(refusal) => (Kind::Refused, codec::encode(refusal)),
        };
        frame::write(&mut writer, &Frame { kind, flags: 0, stream: 0, payload }).await?;
        writer.flush().await?;
        let hello = hello.map_err(|refusal| {
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(%address, node = identity.name.node_id, %refusal, times, "peer refused");
            }
            io::Error::other(refusal)
        })?;
        let (has_proved_root_key, offered_keys) = (AtomicBool::new(false), OfferedKeys::default());
        let caller =
            Caller { hello, identity, own_key, exporter, address, has_proved_root_key, offered_keys };
        Ok((reader, writer, Arc::new(caller)))
    }

    /// Checks the hello message of a node with a valid certificate.
    fn check_hello(&self, first: &Frame, identity: &PeerIdentity) -> Result<Hello, Refusal> {
        if first.kind != Kind::Hello {
            return Err(Refusal::Malformed);
        }
        let hello = Hello::decode(&first.payload).map_err(|_| Refusal::Malformed)?;
        if hello.raft_id != identity.name.raft_id || hello.node_id != identity.name.node_id {
            return Err(Refusal::Malformed);
        }
        let (directory, local_node) = (self.view.directory.current(), &self.view.local_node);
        if directory.is_tombstoned(hello.raft_id) {
            return Err(Refusal::Removed);
        }
        if !directory.accepts_key(local_node.raft_id, hello.raft_id, &identity.spki_sha256) {
            return Err(Refusal::KeyNotPinned);
        }
        if hello.epoch != local_node.epoch {
            return Err(Refusal::Epoch { ours: local_node.epoch, theirs: hello.epoch });
        }
        directory.check_release(hello.feature_level, hello.oldest_level)?;
        let is_own_clone = self.view.is_local(hello.raft_id) && hello.boot_id != local_node.boot_id;
        if is_own_clone || self.connections.has_live_clone(hello.raft_id, hello.boot_id) {
            metrics::counter!("keystead_cluster_clones_noticed").increment(1);
            self.connections.record_clone(hello.raft_id);
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                tracing::error!(
                    node = hello.node_id,
                    times,
                    "two processes use the identity of one node: one of them runs on a copy of the other's data directory"
                );
            }
            return Err(Refusal::Clone);
        }
        Ok(hello)
    }

    async fn read_loop<R: AsyncRead + Unpin>(
        self: Arc<Self>,
        mut reader: R,
        caller: Arc<Caller>,
        outgoing: mpsc::Sender<Frame>,
    ) -> io::Result<()> {
        let channel_limit = caller.hello.channel.limit();
        let calls = Arc::new(Semaphore::new(CALLS_PER_CONNECTION));
        let forwarded = Arc::new(Semaphore::new(FORWARDED_PER_CONNECTION));
        let mut streams: HashMap<u64, mpsc::Sender<AppendEntriesRequest<TypeConfig>>> = HashMap::new();
        loop {
            // Large frames are accepted only from a peer that holds the root key.
            let limit = match caller.has_proved_root_key.load(Ordering::Acquire) {
                true => channel_limit,
                false => channel_limit.min(frame::REPLICATION_LIMIT),
            };
            let Some(frame) = frame::read(&mut reader, limit).await? else { return Ok(()) };
            self.view.peers.record_frame(caller.hello.raft_id, NodeStatus::from_flags(frame.flags));
            match frame.kind {
                Kind::Call => {
                    let is_forwarded = frame.payload.first() == Some(&(Method::Forward as u8))
                        && caller.has_proved_root_key.load(Ordering::Acquire);
                    let (calls, memory_kib) = match is_forwarded {
                        true => (&forwarded, &self.forwarded_memory_kib),
                        false => (&calls, &self.memory_kib),
                    };
                    // No further frame of the connection is read while a call waits here.
                    let permit = calls.clone().acquire_owned().await.map_err(io::Error::other)?;
                    let kib = u32::try_from(frame.payload.len() / 1024 + 1).unwrap_or(u32::MAX);
                    let memory =
                        memory_kib.clone().acquire_many_owned(kib).await.map_err(io::Error::other)?;
                    let answer =
                        self.clone().answer(caller.clone(), frame, outgoing.clone(), (permit, memory));
                    tokio::spawn(answer);
                }
                Kind::Append => {
                    let request = wire::decode_append(frame.payload).map_err(io::Error::other)?;
                    self.check_append(&request).map_err(io::Error::other)?;
                    // The leader retries with increasing delays. Heartbeats continue.
                    if self.must_wait_for_space(&request) {
                        streams.remove(&frame.stream);
                        drop(outgoing.send(end_of(frame.stream)).await);
                        continue;
                    }
                    streams.retain(|_, stream| !stream.is_closed());
                    if !streams.contains_key(&frame.stream) {
                        if streams.len() >= STREAMS_PER_CONNECTION {
                            return Err(io::Error::other("too many append streams"));
                        }
                        let (requests, queue) = mpsc::channel(APPENDS_PER_STREAM);
                        let stream =
                            self.clone().append(caller.clone(), frame.stream, queue, outgoing.clone());
                        tokio::spawn(stream);
                        streams.insert(frame.stream, requests);
                    }
                    // A stream that ended after a conflict or a higher vote drops the request. Its
                    // end frame follows.
                    drop(streams[&frame.stream].send(request).await);
                }
                Kind::End => {
                    streams.remove(&frame.stream);
                }
                _ => return Err(io::Error::other("unexpected frame")),
            }
            self.connections.record_frame(&caller.hello);
        }
    }

    /// Refuses an AppendEntries request that contradicts the committed log.
    /// That is an entry up to the commit index with a later term. No correct leader sends one, and
    /// openraft relies on that.
    fn check_append(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<(), String> {
        let committed = self.view.raft.metrics().borrow_watched().local_committed;
        let Some(committed) = committed else { return Ok(()) };
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let contradicts = request
            .prev_log_id
            .into_iter()
            .chain(entries)
            .take_while(|id| id.index <= committed.index)
            .any(|id| id > committed);
        if contradicts {
            metrics::counter!("keystead_cluster_impossible_appends").increment(1);
            return Err("an append contradicts the committed log".into());
        }
        Ok(())
    }

    /// Whether an append of commands must wait because the disk is full.
    ///
    /// The first entry of a term and the entries before it must not wait, because the new leader
    /// serves no reads before that entry is committed. A quarter of the reserved space is kept for
    /// them.
    fn must_wait_for_space(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        if !self.view.local_status.current().disk_full {
            return false;
        }
        let is_command = |entry: &RaftEntry| matches!(entry.payload, EntryPayload::Normal(_));
        let Some(last) = request.entries.last() else { return false };
        if !request.entries.iter().all(is_command) {
            return false;
        }
        let own_last = self.view.raft.data_metrics().borrow_watched().last_log;
        let Some(own_last) = own_last else { return true };
        let space = self.view.local_status.disk().status().space;
        let is_new_leader = *own_last.leader_id < request.vote.leader_id.term;
        let has_reserve = space.free_bytes >= space.watermarks().full_bytes / 4;
        last.log_id.index > own_last.index && !(is_new_leader && has_reserve)
    }

    /// Passes one stream of appends to openraft and sends the answers in order.
    async fn append(
        self: Arc<Self>,
        caller: Arc<Caller>,
        stream: u64,
        requests: mpsc::Receiver<AppendEntriesRequest<TypeConfig>>,
        outgoing: mpsc::Sender<Frame>,
    ) {
        let input = tokio_stream::wrappers::ReceiverStream::new(requests);
        let mut answers = std::pin::pin!(self.view.raft.stream_append(input));
        while let Some(answer) = answers.next().await {
            let Ok(answer) = answer else { break };
            if answer.is_ok() {
                self.contact.record(caller.hello.raft_id);
            }
            let payload = wire::encode_append_result(&answer);
            let frame = Frame { kind: Kind::Appended, flags: 0, stream, payload };
            if outgoing.send(frame).await.is_err() {
                return;
            }
        }
        drop(outgoing.send(end_of(stream)).await);
    }

    async fn answer(
        self: Arc<Self>,
        caller: Arc<Caller>,
        frame: Frame,
        outgoing: mpsc::Sender<Frame>,
        permits: (OwnedSemaphorePermit, OwnedSemaphorePermit),
    ) {
        let stream = frame.stream;
        let (kind, payload) = match self.call(&caller, frame.payload).await {
            Ok(payload) => (Kind::Reply, payload),
            Err(text) => (Kind::Failed, Bytes::from(text)),
        };
        drop(outgoing.send(Frame { kind, flags: 0, stream, payload }).await);
        drop(permits);
    }

    async fn call(&self, caller: &Caller, mut payload: Bytes) -> Result<Bytes, String> {
        let method = payload.first().copied().and_then(Method::from_u8).ok_or("unknown method")?;
        let body = payload.split_off(1);
        if method.needs_root_key_proof() {
            let channel = caller.hello.channel;
            if !channel.needs_root_key_proof() || !caller.has_proved_root_key.load(Ordering::Acquire) {
                metrics::counter!("keystead_cluster_unproven_calls_refused").increment(1);
                return Err("the caller has not proved that it holds the root key".into());
            }
            if self.view.local_status.is_sealed() {
                return Err("this node is sealed".into());
            }
        }
        let sender = caller.hello.raft_id;
        match method {
            Method::Ping => {
                let flushed = self.state.flushed().map_or(0, |id| id.index);
                let numbers = [self.view.local_status.free_bytes(), flushed, wall_ms()];
                Ok(numbers.map(u64::to_be_bytes).concat().into())
            }
            Method::Probe => {
                self.require_leader()?;
                match self.view.local_status.health.fault() {
                    Some(Fault::LeaderStalled) => Err("this leader commits nothing".into()),
                    _ => Ok(body),
                }
            }
            Method::TestLinks => Ok(links::encode(&links::test(&self.view, &self.pool).await)),
            Method::ReportSite => {
                self.sites.record_site(sender, &String::from_utf8_lossy(&body)).await.map(|()| Bytes::new())
            }
            Method::Vote => self.vote(body, false).await,
            Method::PreVote => self.vote(body, true).await,
            Method::TransferLeader => self.transfer_leader(body).await,
            Method::Heartbeat => self.heartbeat(caller, body).await,
            Method::SnapshotBegin | Method::SnapshotEnd if self.fence.reason().is_some() => {
                Err("this node has stopped, and keeps its data".into())
            }
            Method::SnapshotBegin => {
                let bytes = self.snapshots.begin(sender, body).await?;
                tracing::info!(from = caller.hello.node_id, bytes, "receiving a snapshot");
                Ok(Bytes::new())
            }
            Method::SnapshotPart => self.snapshots.part(sender, body).await.map(|()| Bytes::new()),
            Method::SnapshotEnd => {
                let vote = self.snapshots.finish(sender).await?;
                self.contact.record(sender);
                Ok(wire::encode_vote(&vote))
            }
            Method::ProveRootKey => self.check_root_key_proof(caller, &body),
            Method::Forward => self.forward(caller, body).await,
            Method::OfferKey => match caller.offered_keys.offer() {
                Ok(key) => Ok(Bytes::copy_from_slice(&key)),
                Err(_) => Err("the key could not be generated".into()),
            },
            Method::RootKey => {
                let secret = caller.decrypt(&body)?;
                self.application.receive_root_key(caller.peer(), &secret).map(|()| Bytes::new())
            }
            Method::Unseal => self.unseal(caller, &body).await,
            Method::Certify => self.certify(caller, body).await,
            Method::CheckRestartReadiness => {
                let application = self.application.clone();
                let tested =
                    self.requests.spawn(async move { application.check_restart_readiness().await }).await;
                tested.map(|()| Bytes::new()).map_err(|_| "internal error".to_string())
            }
            Method::Digest => verification::answer_digest_request(self.state.clone(), &body).await,
            Method::ReadIndex => self.read_index.answer(body).await.map_err(|error| error.to_string()),
        }
    }

    fn require_leader(&self) -> Result<(), String> {
        if self.view.raft.is_leader() { Ok(()) } else { Err("this node is not the leader".into()) }
    }

    async fn vote(&self, body: Bytes, is_pre_vote: bool) -> Result<Bytes, String> {
        let request: VoteRequest<TypeConfig> = wire::decode_vote_request(body).map_err(|e| e.to_string())?;
        if !self.view.may_vote(request.leadership_transfer)
            || request.last_log_id < self.view.local_status.reversion.committed()
        {
            let (vote, last) = {
                let metrics = self.view.raft.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.vote, metrics.last_applied)
            };
            return Ok(wire::encode_vote_response(&VoteResponse::new(vote, last, false)));
        }
        let response = match is_pre_vote {
            true => self.view.raft.pre_vote(request).await,
            false => self.view.raft.vote(request).await,
        };
        response.map(|r| wire::encode_vote_response(&r)).map_err(|e| e.to_string())
    }

    async fn transfer_leader(&self, body: Bytes) -> Result<Bytes, String> {
        let request = wire::decode_transfer(body).map_err(|e| e.to_string())?;
        let status = self.view.local_status.current();
        if self.view.is_local(*request.to_node_id()) && (status.sealed || status.log_went_back) {
            return Err("this node is sealed or has lost log entries, and cannot lead".into());
        }
        match self.view.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => Ok(Bytes::new()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(fatal) => Err(fatal.to_string()),
        }
    }

    async fn heartbeat(&self, caller: &Caller, body: Bytes) -> Result<Bytes, String> {
        let (request, last_index) = wire::decode_heartbeat(body).map_err(|e| e.to_string())?;
        self.check_append(&request)?;
        let (leaders_last_entry, committed) =
            ((request.vote.leader_id.term, last_index), request.leader_commit);
        let input = futures_util::stream::iter([request]);
        let mut answers = std::pin::pin!(self.view.raft.stream_append(input));
        match answers.next().await {
            Some(Ok(answer)) => {
                match answer {
                    Ok(_) => {
                        self.contact.record(caller.hello.raft_id);
                        self.view.local_status.reversion.record_committed(committed);
                    }
                    // A heartbeat names an entry that this node has acknowledged.
                    Err(StreamAppendError::Conflict(_)) => {
                        let status = self.view.local_status.clone();
                        let stored =
                            tokio::task::spawn_blocking(move || status.reversion.require(leaders_last_entry));
                        stored.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())?;
                    }
                    Err(StreamAppendError::HigherVote(_)) => {}
                }
                Ok(wire::encode_append_result(&answer))
            }
            Some(Err(fatal)) => Err(fatal.to_string()),
            None => Err("replication has stopped".into()),
        }
    }

    fn check_root_key_proof(&self, caller: &Caller, body: &[u8]) -> Result<Bytes, String> {
        if !caller.hello.channel.needs_root_key_proof() {
            return Err("this channel takes no proof of the root key".into());
        }
        let (keys, epoch) = (caller.key_hashes(), self.view.local_node.epoch);
        let (application, exporter) = (&*self.application, &caller.exporter);
        let own = root_key_proof::proof(application, End::Server, exporter, &keys, epoch);
        let own = own.ok_or("this node is sealed")?;
        if !root_key_proof::verify(application, End::Client, exporter, &keys, epoch, body) {
            metrics::counter!("keystead_cluster_false_proofs").increment(1);
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(node = caller.hello.node_id, address = %caller.address, times, "a peer could not prove that it holds the root key");
            }
            return Err("the proof is wrong".into());
        }
        caller.has_proved_root_key.store(true, Ordering::Release);
        self.view.peers.record_proof(&caller.hello);
        Ok(Bytes::copy_from_slice(&own))
    }

    /// Unseals this node with a root key from a member. The vault checks the key.
    async fn unseal(&self, caller: &Caller, body: &[u8]) -> Result<Bytes, String> {
        let (raft_id, key) = (caller.hello.raft_id, caller.identity.spki_sha256);
        let directory = self.view.directory.current();
        if directory.member(raft_id).is_none_or(|member| !member.has_key(&key)) {
            return Err("only a member of the cluster may unseal this node".into());
        }
        let (application, peer, root_key) = (self.application.clone(), caller.peer(), caller.decrypt(body)?);
        let unsealed = self.requests.spawn(async move { application.unseal(peer, root_key).await }).await;
        unsealed.map_err(|_| "internal error".to_string())?.map(|()| Bytes::new())
    }

    async fn certify(&self, caller: &Caller, body: Bytes) -> Result<Bytes, String> {
        self.require_leader()?;
        let (application, peer) = (self.application.clone(), caller.peer());
        let certified = self.requests.spawn(async move { application.certify(peer, body).await }).await;
        certified.map_err(|_| "internal error".to_string())?
    }

    async fn forward(&self, caller: &Caller, body: Bytes) -> Result<Bytes, String> {
        self.require_leader()?;
        let (application, peer) = (self.application.clone(), caller.peer());
        // Requests run outside the raft runtime. A panic in one does not end the connection.
        let answer = self.requests.spawn(async move { application.serve(peer, body).await }).await;
        // A request that panicked may have been executed before. An empty answer means an unknown
        // outcome.
        Ok(answer.unwrap_or_default())
    }
}
