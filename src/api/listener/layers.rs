//! The tower layers between a connection and the router of a front end.
//!
//! [`answer`] lists them in order. Each is a function that refuses a request, or passes it to the
//! next layer.

use std::{convert::Infallible, panic::AssertUnwindSafe, pin::pin, sync::Arc, task::Poll, time::Instant};

use axum::{
    Router,
    body::{Body, HttpBody as _},
    response::Response,
    routing::future::RouteFuture,
};
use futures_util::{FutureExt as _, poll};
use http::{Method, StatusCode, header, request::Parts};
use keystead_limits::{FairPermit, FairSemaphore};
use tower::{Service, ServiceBuilder, ServiceExt as _, layer::layer_fn, service_fn};

use super::{
    access_limits::{
        add_rate_limit_headers, check_client_address, check_host, check_rate_limit, identify_client,
    },
    front_end::{FrontEnd, VaultRequest},
    memory::{self, MAX_MEMORY, MAX_MEMORY_PER_ADDRESS},
    rules::ListenerRules,
};
use crate::{
    core::{Core, pipeline::DataAge},
    logical::{ApiError, fields::parse_bool, not_enough_memory},
    quota::rate_limit::RateLimitDecision,
};

/// A request with this header is never answered without a quorum.
const REQUIRE_QUORUM: &str = "x-keystead-require-quorum";
/// In a response without a quorum: the age of the node's data, in seconds.
const DATA_AGE: &str = "x-keystead-data-age";

/// The state that all requests of a listener share.
pub(super) struct ListenerState {
    pub core: Arc<Core>,
    pub rules: Arc<ListenerRules>,
    pub front_end: Box<dyn FrontEnd>,
    router: Router,
    /// Memory for request bodies.
    pub bodies: Arc<FairSemaphore>,
    /// Memory for waiting reads. It is separate, so that large bodies cannot displace reads.
    pub reads: Arc<FairSemaphore>,
}

impl ListenerState {
    /// Creates the state of a listener with these rules.
    pub fn new(core: Arc<Core>, rules: Arc<ListenerRules>, front_end: impl FrontEnd) -> Arc<Self> {
        let router = front_end.router().with_state(Arc::clone(&core));
        let [bodies, reads] = [(); 2].map(|()| FairSemaphore::new(MAX_MEMORY, MAX_MEMORY_PER_ADDRESS));
        Arc::new(Self { core, rules, front_end: Box::new(front_end), router, bodies, reads })
    }
}

/// An HTTP request on its way through the layers.
///
/// It carries the state of the listener, so that the layers have none and cost nothing to clone.
/// The layers pass it in a box, which keeps their futures small.
pub(super) struct Received {
    pub listener: Arc<ListenerState>,
    pub head: Parts,
    pub body: Body,
    refuse: fn(ApiError) -> Response,
}

/// A request after [`FrontEnd::translate`].
pub(super) struct Translated {
    pub http: Box<Received>,
    pub vault: VaultRequest,
    /// The permit for the memory of the body, once it is received.
    pub body_permit: Option<FairPermit>,
}

/// The result of a layer. A refusal is a response, too.
type Outcome = Result<Response, Infallible>;

/// The layers below the present one.
trait Next<R>: Service<Box<R>, Response = Response, Error = Infallible> {}
impl<R, S: Service<Box<R>, Response = Response, Error = Infallible>> Next<R> for S {}

/// Converts a function into a layer. Unlike `axum::middleware::from_fn`, it allocates nothing.
///
/// It is a macro, because the types of a generic function would repeat the type of the next layer
/// in their names. Those grow exponentially, to more than a gigabyte of debug information.
macro_rules! layer {
    ($run:ident) => {
        layer_fn(|next| service_fn(move |request| $run(request, Clone::clone(&next))))
    };
}

/// Passes a request through the layers to the router. Returns the response.
pub(super) async fn answer(listener: Arc<ListenerState>, request: axum::extract::Request) -> Response {
    let layers = ServiceBuilder::new()
        .layer(layer!(count_response))
        .layer(layer!(set_response_headers))
        .layer(layer!(catch_panic))
        .layer(layer!(check_client))
        .layer(layer!(translate))
        .layer(layer!(limit_rate))
        .layer(layer!(receive_body))
        .layer(layer!(limit_waiting_reads))
        .layer(layer!(limit_duration))
        .layer(layer!(report_data_age))
        .service_fn(route);
    let (head, body) = request.into_parts();
    let refuse = listener.front_end.error_renderer(&head);
    let Ok(response) = layers.oneshot(Box::new(Received { listener, head, body, refuse })).await;
    response
}

/// Counts the response and its duration in the metrics.
async fn count_response(request: Box<Received>, next: impl Next<Received>) -> Outcome {
    let (core, started) = (Arc::clone(&request.listener.core), Instant::now());
    let response = next.oneshot(request).await?;
    core.count_response(response.status().as_u16(), started.elapsed());
    Ok(response)
}

/// Sets the response headers of the listener and of the front end.
async fn set_response_headers(request: Box<Received>, next: impl Next<Received>) -> Outcome {
    let listener = Arc::clone(&request.listener);
    let of_front_end = listener.front_end.response_headers(&listener.core, &request.head);
    let is_head = request.head.method == Method::HEAD;
    let mut response = next.oneshot(request).await?;
    let status = response.status();
    if matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
        // The router sets a length on every response, but these have none (RFC 9110, section 8.6).
        response.headers_mut().remove(header::CONTENT_LENGTH);
    } else if is_head && let Some(length @ 1..) = response.body().size_hint().exact() {
        // The router removes the body of its own responses, but not that of a refusal.
        response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
        *response.body_mut() = Body::empty();
    }
    let headers = response.headers_mut();
    listener.rules.headers.apply(status, headers);
    for (name, value) in &of_front_end {
        if name == header::VARY {
            headers.append(name, value.clone());
        } else {
            headers.insert(name, value.clone());
        }
    }
    Ok(response)
}

/// Converts a panic into an internal error.
async fn catch_panic(request: Box<Received>, next: impl Next<Received>) -> Outcome {
    let refuse = request.refuse;
    AssertUnwindSafe(next.oneshot(request)).catch_unwind().await.unwrap_or_else(|_panic| {
        // The panic message may contain secrets, so it is not logged.
        tracing::error!("a request panicked; this is a bug");
        metrics::counter!("keystead_core_panics_total").increment(1);
        Ok(refuse(ApiError::Internal("internal error".to_owned())))
    })
}

/// Checks the `Host` header and the allow list.
async fn check_client(request: Box<Received>, next: impl Next<Received>) -> Outcome {
    let Received { listener, head, refuse, .. } = &*request;
    if let Err(error) =
        check_host(head).and_then(|()| check_client_address(&listener.core, &listener.rules, head))
    {
        return Ok(refuse(error));
    }
    next.oneshot(request).await
}

/// Asks the front end for the vault request, and applies the rules of the listener to it.
async fn translate(http: Box<Received>, next: impl Next<Translated>) -> Outcome {
    let ListenerState { core, rules, front_end, .. } = &*http.listener;
    let mut translated = match front_end.translate(core, rules, &http.head) {
        Ok(vault) => Box::new(Translated { http, vault, body_permit: None }),
        Err(response) => return Ok(*response),
    };
    let Received { listener, head, refuse, .. } = &*translated.http;
    let VaultRequest { request, context } = &mut translated.vault;
    listener.core.resolve_path(request);
    listener.core.copy_audited_headers(request, &head.headers);
    let rules = &listener.rules;
    if let Err(error) = rules.restrict(request, context).and_then(|()| identify_client(rules, head, request))
    {
        return Ok(refuse(error));
    }
    next.oneshot(translated).await
}

/// Counts the request against its rate limit quota, if possible before its body is received.
async fn limit_rate(mut request: Box<Translated>, next: impl Next<Translated>) -> Outcome {
    let mut decision = request.http.listener.core.check_rate_limit(&request.vault.request);
    let mut received = Ok(());
    if decision == RateLimitDecision::ByRole {
        // The role is in the body. A login with an invalid body counts as well.
        received = memory::receive_body(&mut request).await;
        decision = request.http.listener.core.check_rate_limit_by_role(&request.vault.request);
    }
    let permitted = check_rate_limit(decision, &request.vault.request).and(received);
    let mut response = match permitted {
        Ok(()) => next.oneshot(request).await?,
        Err(error) => (request.http.refuse)(error),
    };
    add_rate_limit_headers(decision, response.headers_mut());
    Ok(response)
}

/// Receives the body within its limits, and holds its memory permit until the response exists.
async fn receive_body(mut request: Box<Translated>, next: impl Next<Translated>) -> Outcome {
    if request.body_permit.is_none()
        && let Err(error) = memory::receive_body(&mut request).await
    {
        return Ok((request.http.refuse)(error));
    }
    let permit = request.body_permit.take().map(Arc::new);
    request.vault.context.memory.clone_from(&permit);
    next.oneshot(request).await
}

/// Takes a memory permit for a read that has to wait. On the leader, most reads never wait.
async fn limit_waiting_reads(request: Box<Translated>, next: impl Next<Translated>) -> Outcome {
    let (vault, refuse) = (&request.vault.request, request.http.refuse);
    let needed = (!vault.operation.writes()).then(|| {
        (Arc::clone(&request.http.listener.reads), memory::address(vault), memory::memory_for(vault))
    });
    let mut response = pin!(next.oneshot(request));
    if let Poll::Ready(response) = poll!(response.as_mut()) {
        return response;
    }
    let permit = needed.map(|(reads, address, bytes)| reads.try_acquire(address, bytes));
    let Ok(_permit) = permit.transpose() else { return Ok(refuse(not_enough_memory())) };
    response.await
}

/// Ends a request after `max_request_duration`. The time for receiving the body does not count.
async fn limit_duration(request: Box<Translated>, next: impl Next<Translated>) -> Outcome {
    let (refuse, may_write) = (request.http.refuse, request.vault.context.may_write.clone());
    may_write.set(request.vault.request.operation.writes());
    let time_limit = request.http.listener.rules.max_request_duration;
    tokio::time::timeout(time_limit, next.oneshot(request)).await.unwrap_or_else(|_elapsed| {
        Ok(refuse(match may_write.is_set() {
            // A proposed log entry can still be committed.
            true => ApiError::OutcomeUnknown,
            false => {
                ApiError::Busy("the request took longer than max_request_duration; try again".to_owned())
            }
        }))
    })
}

/// Accepts an answer without a quorum unless the client refuses it, and tells the client its age.
async fn report_data_age(mut request: Box<Translated>, next: impl Next<Translated>) -> Outcome {
    let mut required = request.http.head.headers.get_all(REQUIRE_QUORUM).iter();
    let accepts = required.all(|value| value.to_str().ok().and_then(parse_bool) == Some(false));
    let age = accepts.then(DataAge::default);
    request.vault.context.data_age.clone_from(&age);
    let mut response = next.oneshot(request).await?;
    if let Some(age) = age.as_ref().and_then(DataAge::get) {
        response.headers_mut().insert(DATA_AGE, age.as_secs().into());
    }
    Ok(response)
}

/// Passes a request to the router of the front end.
#[allow(clippy::boxed_local, reason = "all layers pass the request in a box")]
fn route(request: Box<Translated>) -> RouteFuture<Infallible> {
    let Translated { http, vault, .. } = *request;
    let Received { listener, mut head, body, .. } = *http;
    head.extensions.insert(Arc::new(vault));
    // A router is always ready, and its clone shares the routes.
    listener.router.clone().call(http::Request::from_parts(head, body))
}
