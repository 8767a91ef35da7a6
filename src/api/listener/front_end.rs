//! The interface between a listener and the HTTP API that it serves.

use std::sync::Arc;

use axum::{Router, extract::FromRequestParts, response::Response};
use http::{HeaderMap, StatusCode, request::Parts};
use keystead_limits::FairPermit;

use super::rules::ListenerRules;
use crate::{
    core::{Core, pipeline::RequestContext},
    logical::{ApiError, Request},
};

/// An HTTP API: its routes, and what the layers of a listener need to know about its requests.
///
/// [`serve`](super::serve) puts the layers around the router, so no route can skip them.
pub trait FrontEnd: Send + Sync + 'static {
    /// Returns the routes. A handler gets only requests that have passed all layers.
    ///
    /// The body of a write is in memory by then, so a handler can use axum's extractors.
    fn router(&self) -> Router<Arc<Core>>;

    /// Returns the vault request that the head of an HTTP request stands for.
    ///
    /// The layers use these parts of it, and add the client's address and certificates:
    /// - The path selects the rate limit quota.
    /// - The token decides whether the body may be large.
    /// - The operation decides whether the body is received. Only a write has one.
    ///
    /// # Errors
    /// The response to send instead. No quota counts such a request, so it must cost little.
    fn translate(
        &self,
        core: &Core,
        rules: &ListenerRules,
        head: &Parts,
    ) -> Result<VaultRequest, Box<Response>>;

    /// Returns the function that renders the error if a layer refuses this request.
    fn error_renderer(&self, head: &Parts) -> fn(ApiError) -> Response;

    /// Returns headers for the response to this request, whether a handler or a layer creates it.
    fn response_headers(&self, _core: &Core, _head: &Parts) -> HeaderMap {
        HeaderMap::new()
    }

    /// Sets the fields of a write from its body, and adds their memory to `permit`.
    ///
    /// Without fields, the rate limit quotas count a login as one without a role.
    ///
    /// # Errors
    /// The body is invalid, or memory is short.
    fn parse_body(
        &self,
        _head: &Parts,
        _body: &[u8],
        _request: &mut Request,
        _permit: &mut FairPermit,
    ) -> Result<(), ApiError> {
        Ok(())
    }
}

/// The result of [`FrontEnd::translate`]. A handler can extract it once, and pass it to [`Core`].
pub struct VaultRequest {
    /// The request.
    pub request: Request,
    /// The data about the request that stays on this node.
    pub context: RequestContext,
}

impl<S: Sync> FromRequestParts<S> for VaultRequest {
    type Rejection = StatusCode;

    async fn from_request_parts(head: &mut Parts, _state: &S) -> Result<Self, StatusCode> {
        // An extension must implement `Clone`. A request does not, because it contains secrets.
        let shared = head.extensions.remove::<Arc<Self>>();
        shared.and_then(Arc::into_inner).ok_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}
