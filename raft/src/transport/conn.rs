//! An outgoing connection to the cluster port. Calls and streams share it.
//!
//! One task writes frames, another reads them. Every call and every stream has a slot with its
//! number. When the connection ends, all slots are dropped, and the callers get an error.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufWriter},
    sync::{mpsc, oneshot, watch},
    task::JoinHandle,
};

use super::{
    frame::{self, Frame, Kind},
    handshake::Hello,
};
use crate::keys::{root_key_proof::KeyHashes, root_key_transport};

/// Maximum number of frames that wait to be written. Senders block beyond it.
const WRITE_QUEUE: usize = 128;
/// Maximum number of queued answers per stream.
const STREAM_QUEUE: usize = 256;

/// Remote procedure on the cluster port. Its number is the first byte of a call's payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Method {
    /// RequestVote (Raft paper, section 5.2).
    Vote = 1,
    /// Pre-Vote (Raft dissertation, section 9.6).
    PreVote = 2,
    /// TimeoutNow (Raft dissertation, section 3.10).
    TransferLeader = 3,
    /// AppendEntries without entries, and the leader's last index.
    Heartbeat = 4,
    /// Starts a snapshot.
    SnapshotBegin = 5,
    /// Sends one part of a snapshot.
    SnapshotPart = 6,
    /// Installs the complete snapshot.
    SnapshotEnd = 7,
    /// Proves that the caller holds the root key.
    ProveRootKey = 8,
    /// Forwards a client's request to the leader.
    Forward = 9,
    /// Requests the index for a linearizable read.
    ReadIndex = 10,
    /// Requests free disk space, flushed index and wall clock. The body is ignored.
    Ping = 11,
    /// Tests whether the leader could run a forwarded request. The answer repeats the body.
    Probe = 12,
    /// Sends the next root key to an unsealed member.
    RootKey = 13,
    /// Sends the root key to a sealed member.
    Unseal = 14,
    /// Requests the digest of the state at a checkpoint.
    Digest = 15,
    /// Requests a certificate for a member's new TLS key.
    Certify = 16,
    /// Requests a public key to which the caller encrypts a root key.
    OfferKey = 17,
    /// Asks a member to test what it needs for a restart. The flags of the reply hold the result.
    CheckRestartReadiness = 18,
    /// Requests the Raft ids of the voters to which a member can send large messages.
    TestLinks = 19,
    /// Tells the leader the site of the caller. It needs feature level 5.
    ReportSite = 20,
}

impl Method {
    /// Decodes the number of a method. Returns `None` if it is unknown.
    pub(crate) fn from_u8(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Vote,
            2 => Self::PreVote,
            3 => Self::TransferLeader,
            4 => Self::Heartbeat,
            5 => Self::SnapshotBegin,
            6 => Self::SnapshotPart,
            7 => Self::SnapshotEnd,
            8 => Self::ProveRootKey,
            9 => Self::Forward,
            10 => Self::ReadIndex,
            11 => Self::Ping,
            12 => Self::Probe,
            13 => Self::RootKey,
            14 => Self::Unseal,
            15 => Self::Digest,
            16 => Self::Certify,
            17 => Self::OfferKey,
            18 => Self::CheckRestartReadiness,
            19 => Self::TestLinks,
            20 => Self::ReportSite,
            _ => return None,
        })
    }

    /// Returns whether the caller must have proved that it holds the root key.
    pub(crate) fn needs_root_key_proof(self) -> bool {
        matches!(
            self,
            Self::Forward
                | Self::ReadIndex
                | Self::Probe
                | Self::RootKey
                | Self::Certify
                | Self::CheckRestartReadiness
                | Self::TestLinks
                | Self::ReportSite
        )
    }
}

/// Why a remote call on the cluster port has no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum CallError {
    /// The call was not sent.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The connection ended. The peer may have executed the call.
    #[error("connection lost")]
    Lost,
    /// The answer did not arrive in time. The peer may have executed the call.
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    /// The peer refused the call, for the given reason.
    #[error("{0}")]
    Failed(String),
}

enum Slot {
    Call(oneshot::Sender<Result<Bytes, CallError>>),
    Stream(mpsc::Sender<Bytes>),
}

type Slots = Arc<Mutex<Option<HashMap<u64, Slot>>>>;

/// An outgoing connection to the cluster port of another node.
pub(crate) struct Conn {
    /// The peer's hello message.
    pub peer: Hello,
    /// `host:port` that was dialled. The peer may report another address.
    pub address: String,
    /// Hashes of the TLS keys of both ends.
    pub key_hashes: KeyHashes,
    outgoing: mpsc::Sender<Frame>,
    slots: Slots,
    next: AtomicU64,
    closed: watch::Receiver<bool>,
    tasks: [JoinHandle<()>; 2],
}

impl Drop for Conn {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Receives the answers to the append requests of a [`StreamSender`].
pub(crate) struct StreamReceiver {
    id: u64,
    slots: Slots,
    answers: mpsc::Receiver<Bytes>,
}

impl StreamReceiver {
    /// Waits for the next answer. Returns `None` when the stream or the connection has ended.
    pub(crate) async fn recv(&mut self) -> Option<Bytes> {
        self.answers.recv().await
    }
}

impl Drop for StreamReceiver {
    fn drop(&mut self) {
        if let Some(slots) = self.slots.lock().as_mut() {
            slots.remove(&self.id);
        }
    }
}

impl Conn {
    /// Starts the reading and the writing task of a connection, after the handshake.
    /// `flags` returns the flags of each outgoing frame, and `on_flags` receives those of each
    /// incoming one.
    pub(crate) fn start<R, W>(
        peer: Hello,
        key_hashes: KeyHashes,
        reader: R,
        writer: W,
        limit: usize,
        flags: impl Fn() -> u16 + Send + Sync + 'static,
        on_flags: impl Fn(u16) + Send + 'static,
    ) -> Self
    where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        let (outgoing, queue) = mpsc::channel(WRITE_QUEUE);
        let (closed_tx, closed) = watch::channel(false);
        let closed_tx = Arc::new(closed_tx);
        let slots: Slots = Arc::new(Mutex::new(Some(HashMap::new())));
        let writing = tokio::spawn({
            let closed_tx = closed_tx.clone();
            async move {
                write_loop(writer, queue, flags).await;
                closed_tx.send_replace(true);
            }
        });
        let reading = tokio::spawn({
            let slots = slots.clone();
            async move {
                read_loop(reader, limit, &slots, on_flags).await;
                slots.lock().take();
                closed_tx.send_replace(true);
            }
        });
        Self {
            peer,
            address: String::new(),
            key_hashes,
            outgoing,
            slots,
            next: AtomicU64::new(1),
            closed,
            tasks: [writing, reading],
        }
    }

    /// Returns whether the connection has ended.
    pub(crate) fn is_closed(&self) -> bool {
        *self.closed.borrow()
    }

    /// Calls a method of the peer and waits for the answer.
    ///
    /// # Cancel safety
    /// The peer may execute the call even if the future is dropped.
    pub(crate) async fn call(
        &self,
        method: Method,
        body: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let payload = Bytes::from([&[method as u8], body].concat());
        let (tx, rx) = oneshot::channel();
        let id = self.slot(Slot::Call(tx)).ok_or_else(|| CallError::NotSent("connection closed".into()))?;
        let guard = StreamReceiver { id, slots: self.slots.clone(), answers: mpsc::channel(1).1 };
        let answer = async {
            let frame = Frame { kind: Kind::Call, flags: 0, stream: id, payload };
            if self.outgoing.send(frame).await.is_err() {
                return Err(CallError::NotSent("connection closed".into()));
            }
            rx.await.unwrap_or(Err(CallError::Lost))
        };
        let result = tokio::time::timeout(timeout, answer).await.unwrap_or(Err(CallError::Timeout(timeout)));
        drop(guard);
        result
    }

    /// Calls a method of the peer with a secret, encrypted to a fresh key of the peer.
    /// See [`root_key_transport`].
    ///
    /// # Cancel safety
    /// As [`call`](Self::call).
    pub(crate) async fn call_encrypted(
        &self,
        method: Method,
        secret: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let key = self.call(Method::OfferKey, &[], timeout).await?;
        let message = root_key_transport::encrypt(&key, &self.key_hashes, secret);
        let message = message.map_err(|_| CallError::NotSent("the peer offered an invalid key".into()))?;
        self.call(method, &message, timeout).await
    }

    /// Opens a stream for AppendEntries requests. Returns `None` if the connection has ended.
    pub(crate) fn open_stream(&self) -> Option<(StreamSender, StreamReceiver)> {
        let (tx, answers) = mpsc::channel(STREAM_QUEUE);
        let id = self.slot(Slot::Stream(tx))?;
        let sender = StreamSender { ended: false, id, outgoing: self.outgoing.clone() };
        Some((sender, StreamReceiver { id, slots: self.slots.clone(), answers }))
    }

    fn slot(&self, slot: Slot) -> Option<u64> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        self.slots.lock().as_mut()?.insert(id, slot);
        Some(id)
    }
}

/// Sends AppendEntries requests to one peer without waiting for each answer.
pub(crate) struct StreamSender {
    ended: bool,
    id: u64,
    outgoing: mpsc::Sender<Frame>,
}

impl Drop for StreamSender {
    fn drop(&mut self) {
        if !self.ended {
            self.end_without_waiting();
        }
    }
}

impl StreamSender {
    /// Queues a request, and waits while the queue is full; `false` if the connection has ended.
    pub(crate) async fn send(&self, payload: Bytes) -> bool {
        let frame = Frame { kind: Kind::Append, flags: 0, stream: self.id, payload };
        self.outgoing.send(frame).await.is_ok()
    }

    /// Ends the stream without waiting, for use in `drop`.
    fn end_without_waiting(&self) {
        let frame = Frame { kind: Kind::End, flags: 0, stream: self.id, payload: Bytes::new() };
        // If the queue is full, the frame is lost. The peer limits the number of streams.
        drop(self.outgoing.try_send(frame));
    }

    /// Ends the append stream and tells the peer.
    pub(crate) async fn end(mut self) {
        self.ended = true;
        let frame = Frame { kind: Kind::End, flags: 0, stream: self.id, payload: Bytes::new() };
        // If the connection has ended, so has the stream.
        drop(self.outgoing.send(frame).await);
    }
}

/// Writes queued frames to a connection until the queue is closed.
/// Flushes whenever the queue is empty.
pub(crate) async fn write_loop<W: AsyncWrite + Unpin>(
    writer: W,
    mut queue: mpsc::Receiver<Frame>,
    flags: impl Fn() -> u16,
) {
    let mut writer = BufWriter::with_capacity(64 << 10, writer);
    while let Some(mut frame) = queue.recv().await {
        loop {
            frame.flags = flags();
            if frame::write(&mut writer, &frame).await.is_err() {
                return;
            }
            match queue.try_recv() {
                Ok(next) => frame = next,
                Err(_) => break,
            }
        }
        if writer.flush().await.is_err() {
            return;
        }
    }
    // The peer treats a reset like an orderly end.
    drop(writer.shutdown().await);
}

async fn read_loop<R: AsyncRead + Unpin>(mut reader: R, limit: usize, slots: &Slots, on_flags: impl Fn(u16)) {
    while let Ok(Some(frame)) = frame::read(&mut reader, limit).await {
        on_flags(frame.flags);
        match frame.kind {
            Kind::Reply | Kind::Failed => {
                let slot = slots.lock().as_mut().and_then(|slots| slots.remove(&frame.stream));
                if let Some(Slot::Call(tx)) = slot {
                    let failed = frame.kind == Kind::Failed;
                    let text = || String::from_utf8_lossy(&frame.payload).into_owned();
                    // A caller that timed out has dropped its receiver.
                    drop(tx.send(if failed { Err(CallError::Failed(text())) } else { Ok(frame.payload) }));
                }
            }
            Kind::Appended => {
                let tx = match slots.lock().as_ref().and_then(|slots| slots.get(&frame.stream)) {
                    Some(Slot::Stream(tx)) => tx.clone(),
                    _ => continue,
                };
                drop(tx.send(frame.payload).await);
            }
            Kind::End => {
                slots.lock().as_mut().and_then(|slots| slots.remove(&frame.stream));
            }
            _ => return,
        }
    }
}

#[cfg(test)]
#[path = "conn_tests.rs"]
mod tests;
