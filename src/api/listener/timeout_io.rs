//! A stream that fails when its client exceeds one of the `http_*_timeout` settings.
//!
//! hyper has a single timer for headers, which also runs while a connection is idle. Vault has
//! separate settings, and clients keep idle connections for minutes. So the time limits are
//! enforced below hyper.

use std::{
    future::Future as _,
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep_until},
};

use crate::config::HttpTimeouts;

/// Time limit for a blocked write if `http_write_timeout` is not set. It is long because the kernel
/// reports progress in large steps.
const DEFAULT_WRITE_TIMEOUT: Duration = Duration::from_secs(300);

/// Tracks whether a connection has requests in flight, on which its time limits depend.
pub(super) struct ConnectionActivity {
    /// Number of requests that are being answered.
    active_requests: AtomicUsize,
    /// Number of requests whose headers were received.
    requests_started: AtomicU64,
    idle_since: Mutex<Instant>,
}

/// Marks a request as being answered until this value is dropped.
pub(super) struct ActiveRequest(Arc<ConnectionActivity>);

impl ConnectionActivity {
    /// Creates the counters of a new connection without requests.
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            active_requests: AtomicUsize::new(0),
            requests_started: AtomicU64::new(0),
            idle_since: Mutex::new(Instant::now()),
        })
    }

    /// Marks a request as being answered until the returned value is dropped.
    pub fn start_request(self: &Arc<Self>) -> ActiveRequest {
        self.active_requests.fetch_add(1, Ordering::AcqRel);
        self.requests_started.fetch_add(1, Ordering::AcqRel);
        ActiveRequest(Arc::clone(self))
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        *self.0.idle_since.lock() = Instant::now();
        self.0.active_requests.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A stream that fails when the client exceeds a time limit of the listener.
pub(super) struct TimeoutIo<S> {
    stream: S,
    timeouts: HttpTimeouts,
    activity: Arc<ConnectionActivity>,
    /// The time at which the first byte of a request's headers arrived, and `requests_started` at
    /// that time. Always `None` for HTTP/2, where bytes between requests need not belong to a
    /// request.
    headers: Option<(Instant, u64)>,
    http2: bool,
    read_timer: Pin<Box<Sleep>>,
    write_timer: Option<Pin<Box<Sleep>>>,
}

impl<S> TimeoutIo<S> {
    /// Wraps the stream of a connection, and enforces these time limits on it.
    pub fn new(stream: S, timeouts: HttpTimeouts, http2: bool, activity: Arc<ConnectionActivity>) -> Self {
        let read_timer = Box::pin(sleep_until(Instant::now()));
        Self { stream, timeouts, activity, headers: None, http2, read_timer, write_timer: None }
    }

    /// The time by which the client must send something. `None` while the client waits for a
    /// response.
    fn read_deadline(&mut self) -> Option<Instant> {
        let limit = |since: Instant, limit: Duration| (!limit.is_zero()).then(|| since + limit);
        if self.activity.active_requests.load(Ordering::Acquire) > 0 {
            return None;
        }
        let started = self.activity.requests_started.load(Ordering::Acquire);
        if self.headers.is_some_and(|(_, before)| before != started) {
            // These headers were complete, and their request was answered.
            self.headers = None;
        }
        match self.headers {
            Some((since, _)) => limit(since, self.timeouts.read_header),
            None => limit(*self.activity.idle_since.lock(), self.timeouts.idle),
        }
    }

    fn received(&mut self, bytes: usize) {
        let waits = self.activity.active_requests.load(Ordering::Acquire) == 0;
        if bytes > 0 && waits && !self.http2 {
            let started = self.activity.requests_started.load(Ordering::Acquire);
            if self.headers.is_none_or(|(_, before)| before != started) {
                self.headers = Some((Instant::now(), started));
            }
        }
    }

    /// Applies the write timeout to the result of a write. The time runs while a write is blocked.
    fn limit_write<T>(&mut self, cx: &mut Context<'_>, outcome: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if outcome.is_ready() {
            self.write_timer = None;
            return outcome;
        }
        let limit = if self.timeouts.write.is_zero() { DEFAULT_WRITE_TIMEOUT } else { self.timeouts.write };
        let timer = self.write_timer.get_or_insert_with(|| Box::pin(sleep_until(Instant::now() + limit)));
        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Err(timed_out()))
    }
}

fn timed_out() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "client timed out")
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutIo<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if let Poll::Ready(outcome) = Pin::new(&mut self.stream).poll_read(cx, buffer) {
            self.received(buffer.filled().len() - before);
            return Poll::Ready(outcome);
        }
        let Some(deadline) = self.read_deadline() else { return Poll::Pending };
        if self.read_timer.deadline() != deadline {
            self.read_timer.as_mut().reset(deadline);
        }
        ready!(self.read_timer.as_mut().poll(cx));
        Poll::Ready(Err(timed_out()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimeoutIo<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.limit_write(cx, outcome)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.stream).poll_flush(cx);
        self.limit_write(cx, outcome)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.limit_write(cx, outcome)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.limit_write(cx, outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    const TIMEOUTS: HttpTimeouts = HttpTimeouts {
        read_header: Duration::from_secs(2),
        read: Duration::ZERO,
        write: Duration::from_secs(5),
        idle: Duration::from_secs(60),
    };

    fn pair() -> (DuplexStream, TimeoutIo<DuplexStream>, Arc<ConnectionActivity>) {
        let (client, server) = duplex(16);
        let activity = ConnectionActivity::new();
        let stream = TimeoutIo::new(server, TIMEOUTS, false, Arc::clone(&activity));
        (client, stream, activity)
    }

    async fn waits(stream: &mut TimeoutIo<DuplexStream>) -> Option<Duration> {
        let started = Instant::now();
        let outcome = stream.read_u8().await;
        (outcome.unwrap_err().kind() == io::ErrorKind::TimedOut).then(|| started.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connections_may_wait_longer_than_partial_headers() {
        let (mut client, mut stream, activity) = pair();
        assert_eq!(waits(&mut stream).await.unwrap().as_secs(), 60);
        *activity.idle_since.lock() = Instant::now();
        client.write_all(b"G").await.unwrap();
        stream.read_u8().await.unwrap();
        assert_eq!(waits(&mut stream).await.unwrap().as_secs(), 2);
        // The headers were received and the request was answered, so the connection is idle again.
        drop(activity.start_request());
        assert_eq!(waits(&mut stream).await.unwrap().as_secs(), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn no_read_timeout_while_a_request_is_answered() {
        let (_client, mut stream, activity) = pair();
        let active = activity.start_request();
        let read = tokio::time::timeout(Duration::from_secs(3_600), stream.read_u8()).await;
        assert!(read.is_err(), "no timeout after an hour");
        drop(active);
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_write_times_out() {
        let (_client, mut stream, _activity) = pair();
        let started = Instant::now();
        let error = stream.write_all(&[0; 64]).await.unwrap_err();
        assert_eq!((error.kind(), started.elapsed().as_secs()), (io::ErrorKind::TimedOut, 5));
    }
}
