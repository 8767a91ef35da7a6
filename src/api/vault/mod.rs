//! Translates HTTP requests into [`Request`]s and [`Response`]s into HTTP responses.

mod cors;
mod envelope;
pub(super) mod request_head;
mod status;

use std::{
    borrow::Cow,
    hint::black_box,
    net::{IpAddr, SocketAddr},
    panic::AssertUnwindSafe,
    pin::pin,
    sync::Arc,
    task::Poll,
    time::{Duration, Instant},
};

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures_util::{FutureExt, poll};
use http::{HeaderName, HeaderValue, Method, header, request::Parts};
use http_body_util::BodyExt;
use keystead_limits::{FairPermit, FairSemaphore};
use serde_json::{Map, Value};

use self::{
    envelope::render,
    request_head::{check_host, parse_head, text},
};
use super::listener::{
    access_limits::{add_rate_limit_headers, check_client_address, check_rate_limit},
    rules::ListenerRules,
    upload,
};
use crate::{
    core::{
        Core, RequestCompletion,
        pipeline::{body_limit::has_many_values, context::RequestContext},
        sys::cluster::snapshots::is_upload,
    },
    logical::{
        error::ApiError,
        json,
        request::{Operation, Request, new_request_id, not_enough_memory, parse_body},
        response::{Response, ResponseBody},
    },
    quota::rate_limit::RateLimitDecision,
    state::blocking::blocking_if,
};

/// Maximum memory for the bodies and parsed fields of all requests in flight.
///
/// The same limit applies separately to waiting reads.
const MAX_MEMORY: usize = 128 << 20;
/// The part of [`MAX_MEMORY`] that the requests of one client address can use.
const MAX_MEMORY_PER_ADDRESS: usize = 64 << 20;
/// Maximum length of a request body for a secrets engine.
///
/// Engines store what they receive, so a longer body cannot fit into a log entry. JSON needs at
/// most six bytes for one, plus names and braces.
const MAX_ENGINE_BODY_BYTES: usize = 6 * keystead_raft::MAX_ENTRY_SIZE as usize + (64 << 10);
/// Estimated memory for a header in addition to its text. With HTTP/2 header compression, it can be
/// a single byte on the wire.
const HEADER_BYTES: usize = 72;
/// Estimated memory for a request in flight in addition to what the client sent.
const REQUEST_BYTES: usize = 16 << 10;
/// Memory for a body is allocated in advance up to this length, if `Content-Length` announces it.
const MAX_PREALLOCATED_BYTES: usize = 4 << 10;
/// Longer bodies are parsed outside of the asynchronous runtime.
const LONG_PARSE_BYTES: usize = 256 << 10;

/// The address and the TLS certificates of a connection's client.
pub(super) struct ClientInfo {
    /// The address of the peer, or the one in its PROXY header. `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// The address as a string, as it appears in requests.
    pub address_text: String,
    /// The TLS certificate chain that the client has sent, as concatenated DER, not yet verified.
    pub certificates: Option<Vec<u8>>,
}

impl ClientInfo {
    /// Creates the record for a connection with this peer address and TLS certificate chain.
    pub fn new(address: Option<SocketAddr>, certificates: Option<Vec<u8>>) -> Self {
        let address_text = address.map_or_else(|| "@".to_owned(), |address| address.to_string());
        Self { address, address_text, certificates }
    }
}

/// The state that all requests of a listener share.
#[derive(Clone)]
pub(super) struct ListenerState {
    pub core: Arc<Core>,
    rules: Arc<ListenerRules>,
    /// Memory for request bodies.
    bodies: Arc<FairSemaphore>,
    /// Memory for waiting reads. It is separate, so that large bodies cannot displace reads.
    reads: Arc<FairSemaphore>,
}

impl ListenerState {
    /// Creates the state of a listener with these rules.
    pub fn new(core: Arc<Core>, rules: Arc<ListenerRules>) -> Self {
        let share = || FairSemaphore::new(MAX_MEMORY, MAX_MEMORY_PER_ADDRESS);
        Self { core, rules, bodies: share(), reads: share() }
    }
}

/// Returns the response to an HTTP request, and counts it in the metrics.
pub(super) async fn answer(state: ListenerState, request: axum::extract::Request) -> http::Response<Body> {
    let started = Instant::now();
    let answer = respond(&state, request).await;
    state.core.count_response(answer.status().as_u16(), started.elapsed());
    answer
}

async fn respond(state: &ListenerState, request: axum::extract::Request) -> http::Response<Body> {
    let head = request.method() == Method::HEAD;
    // A copy, because a clone would keep all other headers in memory.
    let namespace = request.headers().get("x-vault-namespace");
    let namespace = namespace.and_then(|name| HeaderValue::from_bytes(name.as_bytes()).ok());
    let rules = Arc::clone(&state.rules);
    if let Err(error) =
        check_host(&request).and_then(|()| check_client_address(&state.core, &rules, &request))
    {
        let mut answer = into_http(Response { id: new_request_id(), result: Err(error) }, namespace, head);
        rules.headers.apply(answer.status(), answer.headers_mut());
        return answer;
    }
    let origin = match cors::check_origin(&state.core, &request) {
        Ok(origin) => origin,
        Err(answer) => return *answer,
    };
    let handled = AssertUnwindSafe(handle(state, request)).catch_unwind().await;
    let (response, decision, completion) = handled.unwrap_or_else(|_panic| {
        // The panic message may contain secrets, so it is not logged.
        tracing::error!("a request panicked; this is a bug");
        metrics::counter!("keystead_core_panics_total").increment(1);
        let result = Err(ApiError::Internal("internal error".to_owned()));
        (Response { id: new_request_id(), result }, RateLimitDecision::Free, None)
    });
    let id = response.id;
    let mut answer = into_http(response, namespace.clone(), head);
    if let Some(completion) = completion
        && let Err(error) = completion.finish().await
    {
        answer = into_http(Response { id, result: Err(error) }, namespace, head);
    }
    add_rate_limit_headers(decision, answer.headers_mut());
    let status = answer.status();
    rules.headers.apply(status, answer.headers_mut());
    if let Some(origin) = origin {
        origin.add_headers(answer.headers_mut());
    }
    answer
}

/// Runs a request. The returned [`RequestCompletion`] must finish before the response is sent.
async fn handle(
    state: &ListenerState,
    request: axum::extract::Request,
) -> (Response, RateLimitDecision, Option<RequestCompletion<'_>>) {
    let (parts, body) = request.into_parts();
    let rules = Arc::clone(&state.rules);
    // The permit for the request's memory, until it is answered.
    let mut _permit = None;
    let mut decision = RateLimitDecision::Free;
    let head = parse_head(&parts, &rules).and_then(|(mut request, context)| {
        state.core.resolve_path(&mut request);
        state.core.copy_audited_headers(&mut request, &parts.headers);
        decision = state.core.check_rate_limit(&request);
        check_rate_limit(decision, &request).map(|()| (request, context))
    });
    let parsed = match head {
        Ok((mut request, mut context)) if is_upload(&request) => {
            // Boxed, because it would make the future of every request larger.
            Box::pin(upload::receive(&state.core, &rules, &parts, &mut request, &mut context, body))
                .await
                .map(|()| (request, context))
        }
        Ok((mut request, context)) if request.operation.writes() => {
            let received = receive(state, &parts, &request, &context, body).await.map(|(data, permit)| {
                request.data = data;
                _permit = Some(permit);
            });
            let mut permitted = Ok(());
            if decision == RateLimitDecision::ByRole {
                // A login with an invalid body counts as well.
                decision = state.core.check_rate_limit_by_role(&request);
                permitted = check_rate_limit(decision, &request);
            }
            permitted.and(received).map(|()| (request, context))
        }
        other => {
            // The rest of the body is drained.
            drop(body);
            other
        }
    };
    let (request, context) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return (Response { id: new_request_id(), result: Err(error) }, decision, None),
    };
    drop(parts);
    let (id, writes) = (request.id, request.operation.writes());
    let read_memory = (!writes).then(|| (address(&request), memory_for(&request)));
    let mut work =
        pin!(tokio::time::timeout(rules.max_request_duration, state.core.handle_request(request, context)));
    let done = match poll!(work.as_mut()) {
        Poll::Ready(done) => done,
        Poll::Pending => {
            // On the leader, most reads never wait, so they need no permit.
            if let Some((address, bytes)) = read_memory {
                match state.reads.try_acquire(address, bytes) {
                    Ok(permit) => _permit = Some(permit),
                    Err(_) => return (Response { id, result: Err(not_enough_memory()) }, decision, None),
                }
            }
            work.await
        }
    };
    let error = match done {
        Ok((response, completion)) => return (response, decision, Some(completion)),
        // A proposed log entry can still be committed.
        Err(_) if writes => ApiError::OutcomeUnknown,
        Err(_) => ApiError::Busy("the request took longer than max_request_duration; try again".to_owned()),
    };
    (Response { id, result: Err(error) }, decision, None)
}

/// The client address whose memory limits apply.
fn address(request: &Request) -> Option<IpAddr> {
    request.client_address.parse().ok().map(|address: SocketAddr| address.ip())
}

/// Estimates the memory for a request without a body.
///
/// Its texts count, some of them twice, and the fields of its query.
fn memory_for(request: &Request) -> usize {
    let texts = request.uri.len()
        + request.token.as_ref().map_or(0, |token| token.expose().len())
        + request.headers.iter().map(|(_, value)| value.len()).sum::<usize>();
    let fields = match request.data.is_empty() {
        true => 0,
        false => 1 + request.uri.bytes().filter(|byte| *byte == b'&').count(),
    };
    REQUEST_BYTES + 2 * texts + fields * json::FIELD_BYTES
}

/// Receives and parses the body of a write.
async fn receive(
    state: &ListenerState,
    parts: &Parts,
    request: &Request,
    context: &RequestContext,
    body: Body,
) -> Result<(Map<String, Value>, FairPermit), ApiError> {
    let content_type = text(&parts.headers, header::CONTENT_TYPE.as_str());
    if request.operation == Operation::Patch {
        check_patch_content_type(content_type)?;
    }
    let length = text(&parts.headers, header::CONTENT_LENGTH.as_str()).and_then(|text| text.parse().ok());
    let length = length.map_or(0, |length: u64| usize::try_from(length).unwrap_or(usize::MAX));
    let max = match request.path.as_str().starts_with("sys/") {
        true => state.rules.max_body_bytes,
        false => state.rules.max_body_bytes.min(MAX_ENGINE_BODY_BYTES),
    };
    let mut limit = BodyLimit { core: &state.core, request, context, max, authenticated: false };
    limit.check_length(length).await?;
    let headers: usize =
        parts.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + HEADER_BYTES).sum();
    let head = REQUEST_BYTES + headers;
    let receiving = receive_bytes(&state.bodies, address(request), head, &mut limit, length, body);
    let (mut bytes, mut permit) = match state.rules.timeouts.read {
        Duration::ZERO => receiving.await?,
        time_limit => tokio::time::timeout(time_limit, receiving)
            .await
            .map_err(|_| ApiError::invalid("request body was not received in time"))??,
    };
    if request.operation == Operation::Delete {
        // The fields of a DELETE are in its query. The body is read to keep the connection usable.
        return Ok((request.data.clone(), permit));
    }
    let data = limit.check_values(&bytes).await.and_then(|()| {
        blocking_if(bytes.len() > LONG_PARSE_BYTES, || {
            parse_body(content_type, &bytes, &mut |more| permit.try_grow(more).is_ok())
        })
    });
    // The body may contain a secret. `black_box` keeps the compiler from removing the write.
    bytes.fill(0);
    black_box(&bytes);
    Ok((data?, permit))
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

fn check_patch_content_type(content_type: Option<&str>) -> Result<(), ApiError> {
    let Some(sent) = content_type.filter(|sent| !sent.is_empty()) else {
        return Err(ApiError::invalid("mime: no media type"));
    };
    let kind = sent.split(';').next().unwrap_or_default().trim();
    if kind.eq_ignore_ascii_case("application/merge-patch+json") {
        return Ok(());
    }
    // The client may have sent a secret by mistake, so only well-known types are repeated in the
    // message.
    const COMMON: [&str; 4] = [
        "application/json",
        "application/json-patch+json",
        "application/x-www-form-urlencoded",
        "text/plain",
    ];
    let provided = COMMON.iter().find(|common| kind.eq_ignore_ascii_case(common)).unwrap_or(&"another");
    Err(ApiError::UnsupportedMediaType(format!(
        "PATCH requires Content-Type of application/merge-patch+json, provided {provided}"
    )))
}

/// Receives a body within its limit. Returns it with its memory permit.
///
/// `head` is the memory for the rest of the request, `announced` the value of `Content-Length`.
async fn receive_bytes(
    bodies: &Arc<FairSemaphore>,
    address: Option<IpAddr>,
    head: usize,
    limit: &mut BodyLimit<'_>,
    announced: usize,
    mut body: Body,
) -> Result<(BytesMut, FairPermit), ApiError> {
    let mut permit = bodies.try_acquire(address, head).map_err(|_| not_enough_memory())?;
    // A buffer that grows would leave copies of a secret in freed memory.
    let mut bytes = BytesMut::with_capacity(announced.min(MAX_PREALLOCATED_BYTES));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|_| ApiError::invalid("request body could not be read"))?;
        if let Ok(data) = frame.into_data() {
            limit.check_length(bytes.len() + data.len()).await?;
            permit.try_grow(data.len()).map_err(|_| not_enough_memory())?;
            bytes.extend_from_slice(&data);
        }
    }
    Ok((bytes, permit))
}

/// Converts a response body into bytes that are overwritten with zeros when dropped.
///
/// A response can contain secrets.
pub(super) fn zeroizing_bytes(bytes: Vec<u8>) -> Bytes {
    Bytes::from_owner(ZeroizingBody(bytes))
}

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

fn into_http(response: Response, namespace: Option<HeaderValue>, head: bool) -> http::Response<Body> {
    let status = status::status(&response.result);
    let retry_after = response.result.as_ref().err().and_then(status::retry_after_s);
    let location = match &response.result {
        Ok(ResponseBody::Redirect { location }) => HeaderValue::from_str(location).ok(),
        _ => None,
    };
    let download = match &response.result {
        Ok(ResponseBody::Download(download)) => download.take(),
        _ => None,
    };
    let rendered = render(response);
    let mut out = http::Response::new(Body::empty());
    *out.status_mut() = status;
    let headers = out.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(
        header::STRICT_TRANSPORT_SECURITY,
        HeaderValue::from_static("max-age=31536000; includeSubDomains"),
    );
    let mut set = |name: HeaderName, value: Option<HeaderValue>| {
        if let Some(value) = value {
            headers.insert(name, value);
        }
    };
    set(
        header::CONTENT_TYPE,
        rendered.content_type.and_then(|kind| match kind {
            Cow::Borrowed(kind) => Some(HeaderValue::from_static(kind)),
            Cow::Owned(kind) => HeaderValue::try_from(kind).ok(),
        }),
    );
    set(header::RETRY_AFTER, retry_after.map(HeaderValue::from));
    set(header::LOCATION, location);
    set(HeaderName::from_static("x-vault-namespace"), namespace);
    if let Some(pieces) = download {
        set(header::CONTENT_DISPOSITION, Some(HeaderValue::from_static("attachment")));
        *out.body_mut() = Body::from_stream(upload::stream(pieces));
        return out;
    }
    match rendered.body {
        Some(body) if head => set(header::CONTENT_LENGTH, Some(HeaderValue::from(body.len()))),
        Some(body) => *out.body_mut() = Body::from(zeroizing_bytes(body.into_bytes())),
        None => {}
    }
    out
}

#[cfg(test)]
mod bad_input_tests;
#[cfg(test)]
pub(super) mod tests;

#[cfg(test)]
mod memory_tests {
    use super::*;
    use crate::core::test_replica::{ROOT, TestNode, cluster, leader};

    fn state(node: &TestNode) -> ListenerState {
        ListenerState::new(Arc::clone(&node.core), Arc::new(ListenerRules::default()))
    }

    fn read(query: &str) -> axum::extract::Request {
        let request = http::Request::get(format!("/v1/sys/mounts?{query}"))
            .header("host", "x")
            .header("x-vault-token", ROOT);
        let client = ClientInfo::new(Some(SocketAddr::from(([10, 0, 0, 1], 1))), None);
        request.extension(Arc::new(client)).body(Body::empty()).unwrap()
    }

    #[tokio::test]
    async fn waiting_reads_need_memory_permits() {
        let (_leader, standby) = cluster();
        standby.replica.lose_leader();
        let state = state(&standby);
        let mut waiting: Vec<_> = (0..100).map(|_| Box::pin(answer(state.clone(), read("")))).collect();
        for one in &mut waiting {
            assert!(poll!(one.as_mut()).is_pending());
        }
        assert!(state.reads.in_use() >= 100 * REQUEST_BYTES);
        drop(waiting);
        assert_eq!(state.reads.in_use(), 0);
        let mut long = Box::pin(answer(state.clone(), read(&"a&".repeat(9_000))));
        assert!(poll!(long.as_mut()).is_pending());
        assert!(state.reads.in_use() >= 9_000 * json::FIELD_BYTES, "the fields of the query count");
    }

    #[tokio::test]
    async fn without_memory_only_reads_that_wait_are_refused() {
        let (_leader, standby) = cluster();
        standby.replica.lose_leader();
        for (node, status) in [(standby, 503), (leader(), 200)] {
            let state = state(&node);
            let _others = state.reads.try_acquire(None, MAX_MEMORY).unwrap();
            let answered = answer(state.clone(), read("")).now_or_never().expect("at once");
            assert_eq!(answered.status(), status);
        }
    }
}
