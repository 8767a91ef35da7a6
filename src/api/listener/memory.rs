//! Limits the memory for requests in flight: receives bodies, and estimates the size of reads.

use std::{
    hint::black_box,
    mem,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use axum::body::Body;
use bytes::Bytes;
use http::{header, request::Parts};
use http_body_util::BodyExt as _;
use keystead_limits::FairPermit;

use super::{
    front_end::VaultRequest,
    layers::{Received, Translated},
    upload,
};
use crate::{
    core::{
        Core,
        pipeline::{RequestContext, body_limit::has_many_values},
        sys::cluster::snapshots::is_upload,
    },
    logical::{ApiError, Request, json, not_enough_memory},
};

/// Maximum memory for the bodies and parsed fields of all requests in flight.
///
/// The same limit applies separately to waiting reads.
pub(super) const MAX_MEMORY: usize = 128 << 20;
/// The part of [`MAX_MEMORY`] that the requests of one client address can use.
pub(super) const MAX_MEMORY_PER_ADDRESS: usize = 64 << 20;
/// Maximum length of a request body for a secrets engine.
///
/// Engines store what they receive, so a longer body cannot fit into a log entry. JSON needs at
/// most six bytes for one, plus names and braces.
const MAX_ENGINE_BODY_BYTES: usize = 6 * keystead_raft::MAX_ENTRY_SIZE as usize + (64 << 10);
/// Estimated memory for a header in addition to its text. With HTTP/2 header compression, it can be
/// a single byte on the wire.
const HEADER_BYTES: usize = 72;
/// Estimated memory for a request in flight in addition to what the client sent.
pub(super) const REQUEST_BYTES: usize = 16 << 10;
/// Memory for a body is allocated in advance up to this length, if `Content-Length` announces it.
const MAX_PREALLOCATED_BYTES: usize = 4 << 10;

/// The client address whose memory limits apply.
pub(super) fn address(request: &Request) -> Option<IpAddr> {
    request.client_address.parse().ok().map(|address: SocketAddr| address.ip())
}

/// Estimates the memory for a request without a body.
///
/// Its texts count, some of them twice, and the fields of its query.
pub(super) fn memory_for(request: &Request) -> usize {
    let texts = request.uri.len()
        + request.token.as_ref().map_or(0, |token| token.expose().len())
        + request.headers.iter().map(|(_, value)| value.len()).sum::<usize>();
    let fields = match request.data.is_empty() {
        true => 0,
        false => 1 + request.uri.bytes().filter(|byte| *byte == b'&').count(),
    };
    REQUEST_BYTES + 2 * texts + fields * json::FIELD_BYTES
}

/// Replaces the body of a write by its bytes, and lets the front end parse them.
///
/// The body of a read is discarded. A snapshot goes to a file.
///
/// # Errors
/// The body is too large for this client, incomplete, late or invalid, or memory is short.
pub(super) async fn receive_body(translated: &mut Translated) -> Result<(), ApiError> {
    let Received { listener, head, body, .. } = &mut *translated.http;
    let VaultRequest { request, context } = &mut translated.vault;
    let (core, rules, sent) = (&*listener.core, &*listener.rules, mem::take(body));
    if is_upload(request) {
        // Boxed, because it would make the future of every request larger.
        return Box::pin(upload::receive(core, rules, head, request, context, sent)).await;
    }
    if !request.operation.writes() {
        return Ok(());
    }
    let length = usize::try_from(content_length(head)).unwrap_or(usize::MAX);
    let max = match request.path.as_str().starts_with("sys/") {
        true => rules.max_body_bytes,
        false => rules.max_body_bytes.min(MAX_ENGINE_BODY_BYTES),
    };
    let mut limit = BodyLimit { core, request, context, max, authenticated: false };
    limit.check_length(length).await?;
    let headers: usize =
        head.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_BYTES).sum();
    let permit = listener.bodies.try_acquire(address(request), REQUEST_BYTES + headers);
    let mut permit = permit.map_err(|_| not_enough_memory())?;
    let receiving = receive_bytes(sent, length, &mut limit, &mut permit);
    let bytes = match rules.timeouts.read {
        Duration::ZERO => receiving.await?,
        time_limit => tokio::time::timeout(time_limit, receiving)
            .await
            .map_err(|_| ApiError::invalid("request body was not received in time"))??,
    };
    limit.check_values(&bytes.0).await?;
    listener.front_end.parse_body(head, &bytes.0, request, &mut permit)?;
    *body = Body::from(Bytes::from_owner(bytes));
    translated.body_permit = Some(permit);
    Ok(())
}

/// Returns the value of `Content-Length`, or 0 if the request has none.
pub(super) fn content_length(head: &Parts) -> u64 {
    let length = head.headers.get(header::CONTENT_LENGTH);
    length.and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0)
}

/// The limits of one request body. A large body needs a valid token.
struct BodyLimit<'a> {
    core: &'a Core,
    request: &'a Request,
    context: &'a RequestContext,
    /// Maximum length with a valid token.
    max: usize,
    authenticated: bool,
}

impl BodyLimit<'_> {
    async fn check_length(&mut self, length: usize) -> Result<(), ApiError> {
        if length > self.max {
            return Err(ApiError::BodyTooLarge);
        }
        if !self.authenticated && self.core.is_long_body(self.request, self.context, length) {
            self.authenticate().await?;
        }
        Ok(())
    }

    async fn check_values(&mut self, body: &[u8]) -> Result<(), ApiError> {
        if !self.authenticated && has_many_values(body) {
            self.authenticate().await?;
        }
        Ok(())
    }

    async fn authenticate(&mut self) -> Result<(), ApiError> {
        // Boxed, because it would make the future of every request larger.
        Box::pin(self.core.authenticate_large_body(self.request, self.context)).await?;
        self.authenticated = true;
        Ok(())
    }
}

/// Receives a body within its limit, and adds its length to `permit`.
async fn receive_bytes(
    mut body: Body,
    announced: usize,
    limit: &mut BodyLimit<'_>,
    permit: &mut FairPermit,
) -> Result<ZeroizingBody, ApiError> {
    // A buffer that grows would leave copies of a secret in freed memory.
    let mut bytes = ZeroizingBody(Vec::with_capacity(announced.min(MAX_PREALLOCATED_BYTES)));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| ApiError::invalid("request body could not be read"))?;
        if let Ok(data) = frame.into_data() {
            limit.check_length(bytes.0.len() + data.len()).await?;
            permit.try_grow(data.len()).map_err(|_| not_enough_memory())?;
            bytes.0.extend_from_slice(&data);
        }
    }
    Ok(bytes)
}

/// Converts a response body into bytes that are overwritten with zeros when dropped.
///
/// A response can contain secrets.
pub(in crate::api) fn zeroizing_bytes(bytes: Vec<u8>) -> Bytes {
    Bytes::from_owner(ZeroizingBody(bytes))
}

/// The bytes of a request or a response, which are overwritten with zeros when dropped.
struct ZeroizingBody(Vec<u8>);

impl AsRef<[u8]> for ZeroizingBody {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for ZeroizingBody {
    fn drop(&mut self) {
        self.0.fill(0);
        // Keeps the compiler from removing the write. `zeroize` writes byte by byte, which is slow
        // for a megabyte.
        black_box(&self.0);
    }
}
