//! Checks that come before authentication: the client's address and its rate limit quota.

use std::sync::Arc;

use http::{HeaderMap, HeaderName, HeaderValue};
use keystead_limits::LogRateLimiter;

use super::rules::{ListenerRules, client_ip};
use crate::{
    api::vault::ClientInfo,
    core::Core,
    logical::{error::ApiError, request::Request},
    quota::rate_limit::{RateLimitDecision, rate_limit_error},
};

/// Refuses a request if the allow list does not contain the client's address.
///
/// The allow list of the cluster applies, or that of the listener if the cluster has none. Clients
/// of a Unix socket have no address; the permissions of the socket apply to them.
///
/// # Errors
/// [`ApiError::Forbidden`] for an address that is not on the list.
pub(in crate::api) fn check_client_address<B>(
    core: &Core,
    rules: &ListenerRules,
    request: &http::Request<B>,
) -> Result<(), ApiError> {
    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
    let cluster_list = core.allow_list()?;
    let list = cluster_list.as_deref().unwrap_or(&rules.clients);
    if list.is_empty() {
        return Ok(());
    }
    let peer = request.extensions().get::<Arc<ClientInfo>>().and_then(|client| client.address);
    let client = client_ip(&rules.x_forwarded_for, peer.map(|peer| peer.ip()), request.headers())?;
    let Some(address) = client.filter(|address| !list.admits(*address)) else { return Ok(()) };
    let address = address.to_canonical();
    metrics::counter!("keystead_api_clients_refused_total").increment(1);
    if let Some(times) = LOG_LIMIT.check() {
        let list = if cluster_list.is_some() { "sys/config/allow-list" } else { "client_authorized_addrs" };
        tracing::warn!(%address, list, times, "refused clients whose addresses are not on the allow list");
    }
    Err(ApiError::Forbidden(format!("client address {address} is not on the allow list")))
}

/// Returns an error if `decision` says that a rate limit quota refuses the request.
///
/// # Errors
/// [`ApiError::RateLimited`].
pub(in crate::api) fn check_rate_limit(
    decision: RateLimitDecision,
    request: &Request,
) -> Result<(), ApiError> {
    match decision {
        RateLimitDecision::Limited { allowed: false, reset_s, .. } => Err(rate_limit_error(request, reset_s)),
        _ => Ok(()),
    }
}

/// Adds the headers `x-ratelimit-*` to a response if `sys/quotas/config` enables them.
pub(in crate::api) fn add_rate_limit_headers(decision: RateLimitDecision, headers: &mut HeaderMap) {
    let RateLimitDecision::Limited { limit, remaining, reset_s, show_headers: true, .. } = decision else {
        return;
    };
    for (name, value) in
        [("x-ratelimit-limit", limit), ("x-ratelimit-remaining", remaining), ("x-ratelimit-reset", reset_s)]
    {
        headers.insert(HeaderName::from_static(name), HeaderValue::from(value));
    }
}
