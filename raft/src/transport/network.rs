//! openraft's network over the connection pool.

use std::{
    future::Future,
    io,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use keystead_storage::{CHUNK_BYTES, SnapshotFile, StorageError};
use openraft::{
    OptionalSend, RaftMetrics,
    async_runtime::watch::WatchReceiver as _,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
        TransferLeaderRequest, VoteRequest, VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf, WatchReceiverOf},
};
use tokio::{
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{
    conn::{CallError, Conn, Method, StreamReceiver},
    handshake::Channel,
    pool::Pool,
    wire,
};
use crate::{
    leadership::acknowledgements::{Acknowledgements, Sent},
    state::machine::SnapshotData,
    timeouts::Timeouts,
    types::{Member, RpcError, TypeConfig, io_error},
};

type AppendAnswer = Result<StreamAppendResult<TypeConfig>, RpcError>;

/// Time limit for one part of a snapshot.
const PART_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of chunks per part, which make 1 MiB.
const PART_CHUNKS: u64 = 16;
/// Time limit for the verification and installation of a snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Creates openraft's network clients, one for each peer, over the connection pool.
#[derive(Clone)]
pub(crate) struct NetworkFactory {
    /// Connections to the other nodes.
    pub pool: Arc<Pool>,
    /// Timeouts of this node.
    pub timeouts: Timeouts,
    /// Records the announced commit index.
    pub announced: Arc<AnnouncedCommit>,
    /// Records the answers to heartbeats and appends.
    pub acknowledgements: Arc<Acknowledgements>,
    /// Set while this leader sends no heartbeats and entries, so that the others elect a new one.
    pub has_resigned: Arc<AtomicBool>,
    /// openraft's metrics. They are set when openraft has started, which needs the network.
    pub metrics: Arc<OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>>,
}

impl NetworkFactory {
    /// Encodes an append or a heartbeat, unless this leader has resigned.
    fn encode(&self, request: &AppendEntriesRequest<TypeConfig>) -> Result<Bytes, RpcError> {
        match self.has_resigned.load(Ordering::Relaxed) {
            true => Err(unreachable("this leader has resigned")),
            false => Ok(self.announced.encode(request)),
        }
    }

    /// Decodes the answer of a member to a heartbeat or an append, and records it.
    fn decode(&self, member: u64, sent: Sent, answer: Bytes) -> AppendAnswer {
        let answer = wire::decode_append_result(answer).map_err(network)?;
        if let (Ok(_) | Err(StreamAppendError::Conflict(_)), Some(metrics)) = (&answer, self.metrics.get()) {
            let metrics = metrics.borrow_watched();
            let voters = metrics.membership_config.membership().get_joint_config();
            self.acknowledgements.record(metrics.id, member, sent, voters);
        }
        Ok(answer)
    }

    /// Returns the index of this node's last entry.
    fn last_index(&self) -> u64 {
        self.metrics.get().and_then(|metrics| metrics.borrow_watched().last_log_index).unwrap_or(0)
    }

    /// Returns the index of the last entry that a follower has acknowledged.
    fn acknowledged_index(&self, follower: u64) -> Option<u64> {
        let metrics = self.metrics.get()?.borrow_watched();
        metrics.replication.as_ref()?.get(&follower)?.map(|id| id.index)
    }
}

/// Highest commit index that this node has announced to its followers while it was the leader.
///
/// A follower may have applied entries up to that index and served reads before this node has
/// applied them. So this node waits for the index before it serves a read.
#[derive(Debug, Default)]
pub(crate) struct AnnouncedCommit(AtomicU64);

impl AnnouncedCommit {
    /// Returns the highest announced commit index, or 0 before the first announcement.
    pub(crate) fn index(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    /// Encodes an append. Followers learn the commit index only from appends.
    fn encode(&self, request: &AppendEntriesRequest<TypeConfig>) -> Bytes {
        if let Some(committed) = &request.leader_commit {
            self.0.fetch_max(committed.index, Ordering::AcqRel);
        }
        wire::encode_append(request)
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = Network;

    async fn new_client(&mut self, target: u64, _node: &Member) -> Network {
        Network { node: self.clone(), target, is_for_heartbeats: false }
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &Member) -> Network {
        Network { node: self.clone(), target, is_for_heartbeats: true }
    }
}

/// openraft's network client for one peer: votes, heartbeats, entries, snapshots.
pub(crate) struct Network {
    node: NetworkFactory,
    target: u64,
    is_for_heartbeats: bool,
}

fn sent_now(request: &AppendEntriesRequest<TypeConfig>) -> Sent {
    Sent { term: request.vote.leader_id.term, at: std::time::Instant::now() }
}

fn unreachable(error: impl ToString) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(error))
}

fn network(error: impl ToString) -> RpcError {
    RPCError::Network(NetworkError::from_string(error))
}

impl Network {
    async fn control(&self, method: Method, body: Bytes) -> Result<Bytes, RpcError> {
        let NetworkFactory { pool, timeouts, .. } = &self.node;
        // The call ends just before openraft would drop it, so that the pool notices a dead connection.
        let timeout = timeouts.lease() * 15 / 16;
        pool.call(self.target, Channel::Control, method, &body, timeout).await.map_err(unreachable)
    }

    async fn heartbeat(&self, request: AppendEntriesRequest<TypeConfig>) -> AppendAnswer {
        let body = wire::encode_heartbeat(&self.node.encode(&request)?, self.node.last_index());
        let sent = sent_now(&request);
        let answer = self.node.decode(self.target, sent, self.control(Method::Heartbeat, body).await?)?;
        if let Err(StreamAppendError::Conflict(lost)) = &answer {
            let node = self.node.pool.node_id_of(self.target);
            tracing::warn!(
                node,
                index = lost.index,
                "the log of a member went back: it gets the entries again"
            );
        }
        Ok(answer)
    }

    /// Sends the requests of `input` without waiting for each answer, and returns the answers.
    async fn append<S>(&self, mut input: S) -> BoxStream<'_, AppendAnswer>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        // An error before the first request is polled would disable openraft's backoff.
        let Some(first) = input.next().await else { return Box::pin(stream::empty()) };
        let appends = match self.start_appends(stream::iter([first]).chain(input)).await {
            Ok(appends) => appends,
            Err(error) => return Box::pin(stream::iter([Err(error)])),
        };
        Box::pin(stream::unfold(Some(appends), move |appends| async move {
            let mut appends = appends?;
            // The channel closes when there are no more requests.
            let sent = appends.sent.recv().await?;
            let answer = self.next_answer(sent, &mut appends.answers).await;
            let continues = matches!(answer, Ok(Ok(_)));
            Some((answer, continues.then_some(appends)))
        }))
    }

    async fn start_appends<S>(&self, mut input: S) -> Result<Appends, RpcError>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        let node = self.node.clone();
        if node.has_resigned.load(Ordering::Relaxed) {
            return Err(unreachable("this leader has resigned"));
        }
        let conn = node.pool.get(self.target, Channel::Bulk).await.map_err(unreachable)?;
        let (stream, answers) = conn.open_stream().ok_or_else(|| unreachable("connection closed"))?;
        let (record_sent, sent) = mpsc::unbounded_channel();
        let sender = tokio::spawn(async move {
            while let Some(request) = input.next().await {
                let Ok(encoded) = node.encode(&request) else { return };
                if record_sent.send(sent_now(&request)).is_err() || !stream.send(encoded).await {
                    return;
                }
            }
            stream.end().await;
        });
        Ok(Appends { answers, sent, sender, _conn: conn })
    }

    /// Waits for the answer to an append. Large entries may take long, unless the peer is silent.
    async fn next_answer(&self, sent: Sent, answers: &mut StreamReceiver) -> AppendAnswer {
        let NetworkFactory { pool, timeouts, .. } = &self.node;
        let started = Instant::now();
        loop {
            if let Ok(answer) = timeout(timeouts.answer(), answers.recv()).await {
                let answer = answer.ok_or_else(|| unreachable("connection lost"))?;
                return match self.node.decode(self.target, sent, answer)? {
                    // Only a heartbeat tells the member that its log went back. openraft must not send
                    // the entries again before that.
                    Err(StreamAppendError::Conflict(id))
                        if Some(id.index) <= self.node.acknowledged_index(self.target) =>
                    {
                        Err(unreachable("the log of the member went back"))
                    }
                    answer => Ok(answer),
                };
            }
            if pool.close_if_silent(self.target, Channel::Bulk) || started.elapsed() >= timeouts.stall() * 2 {
                return Err(unreachable("no answer to an append in time"));
            }
        }
    }
}

/// A pipelined stream of appends to one peer.
struct Appends {
    answers: StreamReceiver,
    /// One item for each request that has no answer yet.
    sent: mpsc::UnboundedReceiver<Sent>,
    /// The task that sends the requests.
    sender: JoinHandle<()>,
    /// Keeps the connection open as long as the stream.
    _conn: Arc<Conn>,
}

impl Drop for Appends {
    /// Ends the sending task, because openraft holds a lock while the requests are polled.
    fn drop(&mut self) {
        self.sender.abort();
    }
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        self.heartbeat(request).await.map(Into::into)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendAnswer>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let network = &*self;
        let answers: BoxStream<'s, AppendAnswer> = match network.is_for_heartbeats {
            true => Box::pin(input.then(move |request| network.heartbeat(request))),
            false => Box::pin(stream::once(network.append(input)).flatten()),
        };
        Box::pin(std::future::ready(Ok(answers)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let answer = self.control(Method::Vote, wire::encode_vote_request(&request)).await?;
        wire::decode_vote_response(answer).map_err(network)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let answer = self.control(Method::PreVote, wire::encode_vote_request(&request)).await?;
        wire::decode_vote_response(answer).map_err(network)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Spooled(spool) = snapshot.snapshot else {
            return Err(StreamingError::Network(NetworkError::from_string("snapshot without content")));
        };
        let send = async {
            // Connects first, so that nothing is read for an unreachable node.
            let conn = self.node.pool.get(self.target, Channel::Snapshot).await.map_err(unreachable)?;
            let file = spool.file().await.map_err(network)?;
            send_snapshot(&conn, &vote, file).await
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = send => Ok(sent?),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<TypeConfig>, RpcError> {
        self.control(Method::TransferLeader, wire::encode_transfer(&request)).await?;
        Ok(Ok(()))
    }
}

async fn send_snapshot(
    conn: &Conn,
    vote: &VoteOf<TypeConfig>,
    file: Arc<SnapshotFile>,
) -> Result<SnapshotResponse<TypeConfig>, RpcError> {
    let lost = |error: CallError| network(error);
    let manifest = file.manifest();
    let begin = wire::encode_snapshot_begin(vote, &manifest.to_bytes());
    conn.call(Method::SnapshotBegin, &begin, PART_TIMEOUT).await.map_err(lost)?;
    let mut part = read_part(&file, 0).await.map_err(network)?;
    let mut sent = 0;
    while sent < manifest.chunks {
        sent += PART_CHUNKS;
        // Reads the next part while the peer writes this one.
        let (taken, next) =
            tokio::join!(conn.call(Method::SnapshotPart, &part, PART_TIMEOUT), read_part(&file, sent));
        taken.map_err(lost)?;
        part = next.map_err(network)?;
    }
    let answer = conn.call(Method::SnapshotEnd, &[], INSTALL_TIMEOUT).await.map_err(lost)?;
    Ok(SnapshotResponse::new(wire::decode_vote(answer).map_err(network)?))
}

/// Reads one part: the number of the first chunk, then the chunks. Waits until they are written.
async fn read_part(file: &Arc<SnapshotFile>, from: u64) -> io::Result<Vec<u8>> {
    let file = Arc::clone(file);
    let read = tokio::task::spawn_blocking(move || {
        let chunks = from..file.manifest().chunks.min(from + PART_CHUNKS);
        let mut part = Vec::with_capacity(8 + PART_CHUNKS as usize * CHUNK_BYTES);
        part.extend_from_slice(&from.to_be_bytes());
        for n in chunks {
            part.extend_from_slice(&file.read_chunk(n)?);
        }
        Ok::<_, StorageError>(part)
    });
    read.await.map_err(io::Error::other)?.map_err(io_error)
}
