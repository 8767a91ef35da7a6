//! Reads the part of a request body that the handler did not need.
//!
//! A response can be ready before the whole body has arrived, for example if the path does not
//! exist.
//! - HTTP/1.1: hyper would close the connection, because the unread bytes precede the next request.
//!   The client's next request would fail. A client that is still sending might never see the
//!   response.
//! - HTTP/2: hyper would reset the stream after the response (RFC 9113, section 8.1). Some clients,
//!   such as curl 7.88, then report a stream error instead of the response.
//!
//! So the remaining bytes are read and discarded, within limits of time and size.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::body::{Bytes, HttpBody};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::{runtime::Handle, time::timeout};

/// Maximum number of bytes to read: about twice the default `max_request_size`.
const MAX_DRAINED_BYTES: usize = 64 << 20;

/// Reads and discards at most `max_bytes` of a request body.
///
/// Stops after five seconds, or after one second without data.
pub(super) async fn drain(mut body: impl HttpBody<Data = Bytes> + Unpin, max_bytes: usize) {
    const TIME_LIMIT: Duration = Duration::from_secs(5);
    const IDLE_LIMIT: Duration = Duration::from_secs(1);
    let reading = async {
        let mut received = 0;
        while received < max_bytes
            && let Ok(Some(Ok(frame))) = timeout(IDLE_LIMIT, body.frame()).await
        {
            received += frame.data_ref().map_or(0, Bytes::len);
        }
    };
    // The response is the same whether or not the end was reached.
    drop(timeout(TIME_LIMIT, reading).await);
}

/// A request body that reads and discards its unread part when it is dropped.
///
/// Very long bodies are not read to their end.
pub(super) struct DrainedBody {
    body: Option<Incoming>,
}

impl DrainedBody {
    /// Wraps a request body, so that its unread part is read and discarded on drop.
    pub fn new(body: Incoming) -> Self {
        Self { body: Some(body) }
    }
}

impl HttpBody for DrainedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for DrainedBody {
    fn drop(&mut self) {
        let long = |body: &Incoming| body.size_hint().lower() > MAX_DRAINED_BYTES as u64;
        let Some(body) = self.body.take().filter(|body| !body.is_end_stream() && !long(body)) else { return };
        // Without a runtime, the connection is closed already.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(drain(body, MAX_DRAINED_BYTES));
        }
    }
}
