//! openraft's network over the connection pool.

use std::{
    future::Future,
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use keystead_storage::{CHUNK_BYTES, SnapshotFile, StorageError};
use openraft::{
    OptionalSend,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, RaftNetworkFactory, RaftNetworkV2},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
        TransferLeaderRequest, VoteRequest, VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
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
    state::machine::SnapshotData,
    types::{Member, RpcError, TypeConfig, io_error},
};

type AppendResult = Result<StreamAppendResult<TypeConfig>, RpcError>;

/// Time limit for one part of a snapshot.
const PART_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of chunks per part, which make 1 MiB.
const PART_CHUNKS: u64 = 16;
/// Time limit for the verification and installation of a snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);

/// Creates openraft's network clients, one for each peer, over the connection pool.
pub(crate) struct NetworkFactory {
    /// Connections to the other nodes.
    pub pool: Arc<Pool>,
    /// Time limit for the answer to an append: twice the maximum election timeout.
    pub append_timeout: Duration,
    /// Records the announced commit index.
    pub announced: Arc<AnnouncedCommit>,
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
        self.client(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &Member) -> Network {
        self.client(target, true)
    }
}

impl NetworkFactory {
    fn client(&self, target: u64, heartbeat: bool) -> Network {
        let (pool, announced) = (self.pool.clone(), self.announced.clone());
        Network { pool, target, heartbeat, append_timeout: self.append_timeout, announced }
    }
}

/// openraft's network client for one peer: votes, heartbeats, entries, snapshots.
pub(crate) struct Network {
    pool: Arc<Pool>,
    target: u64,
    heartbeat: bool,
    append_timeout: Duration,
    announced: Arc<AnnouncedCommit>,
}

fn unreachable(error: impl ToString) -> RpcError {
    RPCError::Unreachable(Unreachable::from_string(error))
}

fn network(error: impl ToString) -> RpcError {
    RPCError::Network(NetworkError::from_string(error))
}

impl Network {
    async fn control(&self, method: Method, body: Bytes, option: &RPCOption) -> Result<Bytes, RpcError> {
        self.pool
            .call(self.target, Channel::Control, method, &body, option.soft_ttl())
            .await
            .map_err(unreachable)
    }
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RpcError> {
        let answer = self.control(Method::Heartbeat, self.announced.encode(&request), &option).await?;
        Ok(wire::decode_append_result(answer).map_err(network)?.into())
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, RpcError>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // An error before the first request is polled would disable openraft's backoff.
        let stream: BoxStream<'s, AppendResult> = if self.heartbeat {
            let (pool, announced) = (self.pool.clone(), self.announced.clone());
            Box::pin(heartbeats(pool, announced, self.target, input, option.soft_ttl()))
        } else {
            let start = Appends::Start {
                input: Box::pin(input),
                pool: self.pool.clone(),
                target: self.target,
                timeout: self.append_timeout,
                announced: self.announced.clone(),
            };
            Box::pin(futures_util::stream::unfold(start, Appends::next))
        };
        Box::pin(std::future::ready(Ok(stream)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let answer = self.control(Method::Vote, wire::encode_vote_request(&request), &option).await?;
        wire::decode_vote_response(answer).map_err(network)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let answer = self.control(Method::PreVote, wire::encode_vote_request(&request), &option).await?;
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
            let conn = self.pool.get(self.target, Channel::Snapshot).await.map_err(unreachable)?;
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
        option: RPCOption,
    ) -> Result<openraft::raft::TransferLeaderResponse<TypeConfig>, RpcError> {
        self.control(Method::TransferLeader, wire::encode_transfer(&request), &option).await?;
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

fn heartbeats<S>(
    pool: Arc<Pool>,
    announced: Arc<AnnouncedCommit>,
    target: u64,
    input: S,
    ttl: Duration,
) -> impl Stream<Item = AppendResult>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
{
    input.then(move |request| {
        let pool = pool.clone();
        let body = announced.encode(&request);
        async move {
            let answer = pool
                .call(target, Channel::Control, Method::Heartbeat, &body, ttl)
                .await
                .map_err(unreachable)?;
            wire::decode_append_result(answer).map_err(network)
        }
    })
}

/// A pipelined stream of appends to one peer.
enum Appends<S> {
    /// No request has been polled yet.
    Start {
        input: std::pin::Pin<Box<S>>,
        pool: Arc<Pool>,
        target: u64,
        timeout: Duration,
        announced: Arc<AnnouncedCommit>,
    },
    /// A task sends requests while answers are received here.
    Running(Running),
    /// The stream has ended.
    Ended,
}

struct Running {
    pool: Arc<Pool>,
    target: u64,
    answers: StreamReceiver,
    /// Send times of the unanswered requests.
    sent: mpsc::UnboundedReceiver<Instant>,
    timeout: Duration,
    _sender: SenderTask,
}

/// The task that sends requests.
/// It ends with the stream, because openraft holds a lock while the requests are polled.
struct SenderTask(JoinHandle<()>);

impl Drop for SenderTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<S> Appends<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
{
    async fn next(self) -> Option<(AppendResult, Self)> {
        let mut running = match self {
            Self::Ended => return None,
            Self::Running(running) => running,
            Self::Start { mut input, pool, target, timeout, announced } => {
                let first = input.next().await?;
                match start(input, first, &pool, target, timeout, announced).await {
                    Ok(running) => running,
                    Err(error) => return Some((Err(error), Self::Ended)),
                }
            }
        };
        // The channel closes when there are no more requests.
        let sent = running.sent.recv().await?;
        let deadline = sent.max(Instant::now() - running.timeout) + running.timeout;
        let answer = timeout(deadline.duration_since(Instant::now()), running.answers.recv()).await;
        let result = match answer {
            Ok(Some(bytes)) => wire::decode_append_result(bytes).map_err(network),
            Ok(None) => Err(unreachable("connection lost")),
            Err(_) => {
                running.pool.close_if_silent(running.target, Channel::Bulk);
                Err(unreachable("no answer to an append in time"))
            }
        };
        let over = !matches!(result, Ok(Ok(_)));
        Some((result, if over { Self::Ended } else { Self::Running(running) }))
    }
}

async fn start<S>(
    mut input: std::pin::Pin<Box<S>>,
    first: AppendEntriesRequest<TypeConfig>,
    pool: &Arc<Pool>,
    target: u64,
    timeout: Duration,
    announced: Arc<AnnouncedCommit>,
) -> Result<Running, RpcError>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
{
    let conn = pool.get(target, Channel::Bulk).await.map_err(unreachable)?;
    let (stream, answers) = conn.open_stream().ok_or_else(|| unreachable("connection closed"))?;
    let (sent_tx, sent) = mpsc::unbounded_channel();
    let task = tokio::spawn(async move {
        // Keeps the connection open as long as the stream.
        let _conn = conn;
        let mut next = Some(first);
        while let Some(request) = next {
            if sent_tx.send(Instant::now()).is_err() || !stream.send(announced.encode(&request)).await {
                return;
            }
            next = input.next().await;
        }
        stream.end().await;
    });
    Ok(Running { pool: pool.clone(), target, answers, sent, timeout, _sender: SenderTask(task) })
}
