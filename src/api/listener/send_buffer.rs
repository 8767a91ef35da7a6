//! Limits the memory for responses that clients do not read.
//!
//! A client can send many requests on the streams of an HTTP/2 connection, and read no response.
//! All responses would stay in memory, while the connection still answers pings. An HTTP/1.1
//! connection has only one response at a time, but it can be long.
//!
//! Two mechanisms prevent this:
//! - A request waits before its response is built while too many bytes are unread on its
//!   connection, or for its client address.
//! - A connection is closed when the client has read nothing of a response for too long.

use std::{
    collections::HashMap,
    future::poll_fn,
    net::IpAddr,
    pin::{Pin, pin},
    sync::{
        Arc, LazyLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use axum::body::{Body, Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};
use keystead_limits::client_network;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OwnedMutexGuard},
    time::{Instant, sleep},
};

use super::{memory::zeroizing_bytes, timeout_io::ActiveRequest};

/// How long a client may read nothing of a response.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// The same limit for a streamed response, such as a snapshot.
///
/// It needs little memory, and its destination can be slow.
const STREAM_READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Memory is short while all connections together have more unread bytes than this.
const SHORTAGE_BYTES: usize = 64 << 20;
/// While memory is short, connections with more unread bytes have only [`SHORT_TIMEOUT`].
const SMALL_BACKLOG_BYTES: usize = 256 << 10;
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of the check for stalled responses.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Size of the chunks in which responses are handed to hyper.
///
/// hyper buffers one chunk for each stream, beyond the flow control window.
const CHUNK_BYTES: usize = 8 << 10;

/// Maximum number of unread bytes of a connection. Above it, no further response is built.
const MAX_CONNECTION_BYTES: usize = 4 << 20;
/// The same limit for all connections of a client address.
const MAX_ADDRESS_BYTES: usize = 64 << 20;

/// Unread bytes of all connections.
#[cfg(not(test))]
static TOTAL_BYTES: LazyLock<Arc<AtomicUsize>> = LazyLock::new(Arc::default);
#[cfg(test)]
thread_local! {
    /// `cargo test` runs many servers in one process, and the backlog of one must not time out another.
    static TOTAL_BYTES: Arc<AtomicUsize> = Arc::default();
}
/// The backlogs of all client addresses that have a connection.
static ADDRESSES: LazyLock<Mutex<HashMap<IpAddr, Weak<Backlog>>>> = LazyLock::new(Mutex::default);

/// The unread response bytes of a connection or of a client address.
#[derive(Default)]
struct Backlog {
    bytes: AtomicUsize,
    /// Notified when bytes were sent.
    sent: Notify,
    /// While the buffer is full, requests wait. They lock this to continue in the order of arrival.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Backlog {
    /// The backlog that all connections of a client address share.
    fn of(address: IpAddr) -> Arc<Self> {
        let mut addresses = ADDRESSES.lock();
        let known = addresses.entry(client_network(address)).or_default();
        known.upgrade().unwrap_or_else(|| {
            let new = Arc::<Self>::default();
            *known = Arc::downgrade(&new);
            new
        })
    }

    fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    fn remove(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.sent.notify_waiters();
    }

    /// Waits until `has_room` is true for the number of unread bytes. Requests that had to wait
    /// continue one at a time: each holds the returned guard until its response is counted.
    async fn wait_until(&self, has_room: impl Fn(usize) -> bool) -> Option<OwnedMutexGuard<()>> {
        if has_room(self.bytes.load(Ordering::Relaxed)) {
            return None;
        }
        let turn = Arc::clone(&self.turn).lock_owned().await;
        loop {
            let sent = self.sent.notified();
            if has_room(self.bytes.load(Ordering::Relaxed)) {
                return Some(turn);
            }
            sent.await;
        }
    }
}

/// Counts and limits the response bytes of a connection that its client has not read.
pub(super) struct SendBuffer {
    /// Responses up to this length are not counted. It is not 0 for HTTP/1.1, where a connection
    /// has a single response that is mostly short.
    uncounted: usize,
    own: Backlog,
    /// The backlog of the client address.
    shared: Arc<Backlog>,
    total_bytes: Arc<AtomicUsize>,
    address: Option<IpAddr>,
    /// Number of responses that are being sent.
    open: AtomicUsize,
    /// For each response, the time at which the client last read from it. A response whose next
    /// chunk is not ready yet is absent.
    responses: Mutex<HashMap<u64, ReadProgress>>,
    next: AtomicU64,
}

struct ReadProgress {
    at: Instant,
    /// Whether the response is streamed, so that its length is unknown.
    streamed: bool,
}

impl SendBuffer {
    /// Creates the counter of a new connection. Connections of one `address` share a limit.
    ///
    /// `address` is `None` for a trusted proxy, which has many clients.
    pub fn new(http2: bool, address: Option<IpAddr>) -> Arc<Self> {
        Arc::new(Self {
            uncounted: if http2 { 0 } else { CHUNK_BYTES },
            own: Backlog::default(),
            shared: address.map(Backlog::of).unwrap_or_default(),
            address,
            #[cfg(not(test))]
            total_bytes: Arc::clone(&TOTAL_BYTES),
            #[cfg(test)]
            total_bytes: TOTAL_BYTES.with(Arc::clone),
            open: AtomicUsize::new(0),
            responses: Mutex::default(),
            next: AtomicU64::new(0),
        })
    }

    /// Waits until the client has read enough of its earlier responses to build another one.
    ///
    /// The caller keeps the guards until [`SendBuffer::track`] has counted the response.
    pub async fn wait_for_room(&self) -> [Option<OwnedMutexGuard<()>>; 2] {
        // A single response can be long, such as a list. It does not delay other requests.
        let single = || self.open.load(Ordering::Relaxed) <= 1;
        let own = self.own.wait_until(|bytes| bytes <= MAX_CONNECTION_BYTES || single()).await;
        // A connection without unread bytes may use twice the limit of its address. It could be a
        // health check.
        let idle = self.own.bytes.load(Ordering::Relaxed) == 0;
        let most = if idle { 2 * MAX_ADDRESS_BYTES } else { MAX_ADDRESS_BYTES };
        [own, self.shared.wait_until(|bytes| bytes <= most).await]
    }

    /// Wraps a response body so that its unread bytes are counted.
    ///
    /// `active` is kept until the body was sent or dropped.
    pub fn track(self: &Arc<Self>, body: Body, active: ActiveRequest) -> Body {
        let left = body.size_hint().exact().map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        if left.is_some_and(|left| left <= self.uncounted) {
            return body;
        }
        self.open.fetch_add(1, Ordering::Relaxed);
        self.total_bytes.fetch_add(left.unwrap_or(0), Ordering::Relaxed);
        self.own.add(left.unwrap_or(0));
        self.shared.add(left.unwrap_or(0));
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let mut tracked = TrackedBody {
            body,
            chunk: Bytes::new(),
            left,
            number,
            buffer: Arc::clone(self),
            _active: active,
        };
        tracked.sent(0);
        Body::new(tracked)
    }

    /// Runs a connection until it ends. Returns false if its client stopped reading responses.
    pub async fn serve(&self, mut connection: Pin<&mut impl Future<Output = ()>>) -> bool {
        let mut stalled = pin!(self.stalled());
        poll_fn(|cx| {
            if connection.as_mut().poll(cx).is_ready() {
                return Poll::Ready(true);
            }
            // Without responses, no timer is needed.
            if self.open.load(Ordering::Relaxed) == 0 {
                return Poll::Pending;
            }
            stalled.as_mut().poll(cx).map(|()| false)
        })
        .await
    }

    async fn stalled(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let own = self.own.bytes.load(Ordering::Relaxed);
            // The bytes of a single response do not shorten its own timeout.
            let alone = if self.open.load(Ordering::Relaxed) == 1 { own } else { 0 };
            let short_of_memory = own > SMALL_BACKLOG_BYTES
                && self.total_bytes.load(Ordering::Relaxed).saturating_sub(alone) > SHORTAGE_BYTES;
            let timeout = |response: &ReadProgress| match response.streamed {
                true => STREAM_READ_TIMEOUT,
                false if short_of_memory => SHORT_TIMEOUT,
                false => READ_TIMEOUT,
            };
            if self.responses.lock().values().any(|response| response.at.elapsed() >= timeout(response)) {
                return;
            }
        }
    }
}

impl Drop for SendBuffer {
    fn drop(&mut self) {
        let Some(address) = self.address.map(client_network) else { return };
        let mut addresses = ADDRESSES.lock();
        // This is the last connection of the address. A new one needs the lock that is held here.
        if Arc::strong_count(&self.shared) == 1 {
            addresses.remove(&address);
        }
    }
}

/// A response body that is sent in chunks and counted.
struct TrackedBody {
    body: Body,
    chunk: Bytes,
    /// Bytes that hyper has not received yet. `None` for a streamed response.
    left: Option<usize>,
    number: u64,
    buffer: Arc<SendBuffer>,
    _active: ActiveRequest,
}

impl TrackedBody {
    fn sent(&mut self, bytes: usize) {
        if let Some(left) = &mut self.left {
            let bytes = bytes.min(*left);
            *left -= bytes;
            self.buffer.total_bytes.fetch_sub(bytes, Ordering::Relaxed);
            self.buffer.own.remove(bytes);
            self.buffer.shared.remove(bytes);
        }
        let read = ReadProgress { at: Instant::now(), streamed: self.left.is_none() };
        self.buffer.responses.lock().insert(self.number, read);
    }
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.chunk.is_empty() {
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                self.buffer.responses.lock().remove(&self.number);
                return Poll::Pending;
            };
            match frame {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => self.chunk = data,
                    Err(frame) => return Poll::Ready(Some(Ok(frame))),
                },
                other => return Poll::Ready(other),
            }
        }
        // A streamed response already consists of small chunks.
        let next = if self.left.is_none() { self.chunk.len() } else { self.chunk.len().min(CHUNK_BYTES) };
        let mut chunk = self.chunk.split_to(next);
        if self.left.is_some() {
            // A slice of the body would keep the whole body in memory while it waits.
            chunk = zeroizing_bytes(chunk.to_vec());
        }
        self.sent(next);
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.chunk.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, |left| SizeHint::with_exact(left as u64))
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        // This must come first. Changing the byte counts wakes waiting requests, and they read
        // both.
        self.buffer.open.fetch_sub(1, Ordering::Relaxed);
        self.sent(self.left.unwrap_or(0));
        self.buffer.responses.lock().remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::BodyExt as _;

    use super::{super::timeout_io::ConnectionActivity, *};

    #[tokio::test(start_paused = true)]
    async fn an_unread_response_ends_its_connection() {
        let (send_buffer, activity) = (SendBuffer::new(true, None), ConnectionActivity::new());
        let track = |body: Body| send_buffer.track(body, activity.start_request());
        let text: Vec<u8> = (0..40_000_u32).map(|n| n as u8).collect();
        let read = track(Body::from(text.clone())).collect().await.expect("whole").to_bytes();
        assert!(read == text, "chunks do not change the body");
        assert!(
            tokio::time::timeout(READ_TIMEOUT * 10, send_buffer.stalled()).await.is_err(),
            "no response is open"
        );
        let mut waits = track(Body::from(text));
        tokio::time::timeout(READ_TIMEOUT * 2, send_buffer.stalled()).await.expect("the response is stalled");
        // Reads of other responses do not count.
        let reading = async {
            loop {
                drop(track(Body::from("x")).collect().await);
                sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = send_buffer.stalled() => {}
            () = reading => {}
        }
        let chunk = waits.frame().await.expect("a chunk").expect("good").into_data().expect("data");
        assert_eq!(chunk.len(), CHUNK_BYTES);
        assert!(
            tokio::time::timeout(READ_TIMEOUT / 2, send_buffer.stalled()).await.is_err(),
            "the client has read a chunk"
        );
        drop(waits);
        assert_eq!(send_buffer.own.bytes.load(Ordering::Relaxed), 0);
        assert_eq!(send_buffer.open.load(Ordering::Relaxed), 0);
    }
    #[tokio::test]
    async fn no_response_is_built_while_too_many_bytes_are_unread() {
        let (activity, address) = (ConnectionActivity::new(), IpAddr::from([10, 9, 8, 7]));
        let connect = || SendBuffer::new(true, Some(address));
        let fill = |send_buffer: &Arc<SendBuffer>| {
            send_buffer.track(Body::from(vec![0; MAX_CONNECTION_BYTES]), activity.start_request())
        };
        let (first, second) = (connect(), connect());
        let mut unread = fill(&first);
        assert!(first.wait_for_room().now_or_never().is_some(), "a single response");
        let short = first.track(Body::from("x"), activity.start_request());
        assert!(first.wait_for_room().now_or_never().is_none());
        assert!(second.wait_for_room().now_or_never().is_some(), "another connection of the address");
        unread.frame().await.unwrap().unwrap();
        assert!(first.wait_for_room().now_or_never().is_some(), "a chunk was read");

        let many: Vec<_> = (0..MAX_ADDRESS_BYTES / MAX_CONNECTION_BYTES).map(|_| connect()).collect();
        let mut unread_too: Vec<Body> = many.iter().map(fill).collect();
        assert!(second.wait_for_room().now_or_never().is_some(), "this connection has read everything");
        unread_too.push(second.track(Body::from("x"), activity.start_request()));
        assert!(second.wait_for_room().now_or_never().is_none(), "too many bytes are unread for the address");
        unread_too.extend(many.iter().map(fill));
        assert!(connect().wait_for_room().now_or_never().is_none(), "twice as many");
        let other = SendBuffer::new(true, Some(IpAddr::from([10, 9, 8, 6])));
        assert!(other.wait_for_room().now_or_never().is_some(), "another address does not wait");
        drop((unread, short, unread_too));
        assert!(second.wait_for_room().now_or_never().is_some());
        drop((first, second, many));
        assert!(!ADDRESSES.lock().contains_key(&address), "an address without connections is forgotten");
    }
}
