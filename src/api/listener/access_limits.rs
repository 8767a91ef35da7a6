//! Checks that come before authentication: the `Host` header, the client's address and its rate
//! limit quota.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
};

use http::{HeaderMap, HeaderName, HeaderValue, Version, header, request::Parts};
use keystead_limits::LogRateLimiter;

use super::rules::{ListenerRules, client_ip};
use crate::{
    core::Core,
    logical::{ApiError, Request},
    quota::rate_limit::{RateLimitDecision, rate_limit_error},
};

/// The address and the TLS certificates of a connection's client.
pub(super) struct ClientInfo {
    /// The address of the peer, or the one in its PROXY header. `None` for a Unix socket.
    pub address: Option<SocketAddr>,
    /// The address as a string, as it appears in requests.
    pub address_text: String,
    /// The TLS certificate chain that the client has sent, as concatenated DER, not yet verified.
    pub certificates: Option<Vec<u8>>,
    /// See [`client_key_hash`].
    key_hash: OnceLock<Option<String>>,
}

impl ClientInfo {
    /// Creates the record for a connection with this peer address and TLS certificate chain.
    pub fn new(address: Option<SocketAddr>, certificates: Option<Vec<u8>>) -> Self {
        let address_text = address.map_or_else(|| "@".to_owned(), |address| address.to_string());
        Self { address, address_text, certificates, key_hash: OnceLock::new() }
    }
}

/// Returns the SHA-256 of the public key in the client's TLS certificate, in hexadecimal.
///
/// The client has proved that it has the private key. `None` if it has sent no certificate.
pub(in crate::api) fn client_key_hash(head: &Parts) -> Option<&str> {
    let client = head.extensions.get::<Arc<ClientInfo>>()?;
    client.key_hash.get_or_init(|| keystead_tls::kes::identity_of(client.certificates.as_ref()?)).as_deref()
}

/// Returns the address and port of the peer of a request's connection.
pub(in crate::api) fn peer_address(head: &Parts) -> &str {
    head.extensions.get::<Arc<ClientInfo>>().map_or("", |client| &client.address_text)
}

/// Refuses an HTTP/1.1 request that does not have exactly one `Host` header.
///
/// RFC 9112, section 3.2, requires this. A proxy could interpret such a request in another way.
pub(super) fn check_host(head: &Parts) -> Result<(), ApiError> {
    match head.headers.get_all(header::HOST).iter().take(2).count() {
        0 if head.version == Version::HTTP_11 => Err(ApiError::invalid("missing required Host header")),
        0 | 1 => Ok(()),
        _ => Err(ApiError::invalid("too many Host headers")),
    }
}

/// Refuses a request if the allow list does not contain the client's address.
///
/// The allow list of the cluster applies, or that of the listener if the cluster has none. Clients
/// of a Unix socket have no address; the permissions of the socket apply to them.
///
/// # Errors
/// [`ApiError::Forbidden`] for an address that is not on the list.
pub(super) fn check_client_address(core: &Core, rules: &ListenerRules, head: &Parts) -> Result<(), ApiError> {
    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
    let cluster_list = core.allow_list()?;
    let list = cluster_list.as_deref().unwrap_or(&rules.clients);
    if list.is_empty() {
        return Ok(());
    }
    let peer = head.extensions.get::<Arc<ClientInfo>>().and_then(|client| client.address);
    let client = client_ip(&rules.x_forwarded_for, peer.map(|peer| peer.ip()), &head.headers)?;
    let Some(address) = client.filter(|address| !list.admits(*address)) else { return Ok(()) };
    let address = address.to_canonical();
    metrics::counter!("keystead_api_clients_refused_total").increment(1);
    if let Some(times) = LOG_LIMIT.check() {
        let list = if cluster_list.is_some() { "sys/config/allow-list" } else { "client_authorized_addrs" };
        tracing::warn!(%address, list, times, "refused a client: its address is not on the allow list");
    }
    Err(ApiError::Forbidden(format!("client address {address} is not on the allow list")))
}

/// Sets the address and the TLS certificates of the client in a request.
///
/// # Errors
/// See [`client_ip`].
pub(super) fn identify_client(
    rules: &ListenerRules,
    head: &Parts,
    request: &mut Request,
) -> Result<(), ApiError> {
    let Some(client) = head.extensions.get::<Arc<ClientInfo>>() else { return Ok(()) };
    let found = client_ip(&rules.x_forwarded_for, client.address.map(|peer| peer.ip()), &head.headers)?;
    // The port is always the peer's, as in Vault.
    request.client_address = match (found, client.address) {
        (Some(ip), Some(peer)) if ip != peer.ip() => SocketAddr::new(ip, peer.port()).to_string(),
        _ => client.address_text.clone(),
    };
    request.client_certificates.clone_from(&client.certificates);
    Ok(())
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
pub(super) fn add_rate_limit_headers(decision: RateLimitDecision, headers: &mut HeaderMap) {
    let RateLimitDecision::Limited { limit, remaining, reset_s, show_headers: true, .. } = decision else {
        return;
    };
    for (name, value) in
        [("x-ratelimit-limit", limit), ("x-ratelimit-remaining", remaining), ("x-ratelimit-reset", reset_s)]
    {
        headers.insert(HeaderName::from_static(name), HeaderValue::from(value));
    }
}
