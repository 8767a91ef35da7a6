//! The configured rules of a listener: limits, trusted proxies, required headers and extra response
//! headers.

use std::{net::IpAddr, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::{
    config::{
        AllowList, DEFAULT_MAX_REQUEST_DURATION, DEFAULT_MAX_REQUEST_SIZE_BYTES, HttpTimeouts,
        KeyHolderRestrictions, ListenerMetrics, ProxyProtocol, StatusHeaders, XForwardedFor,
    },
    core::pipeline::RequestContext,
    logical::{ApiError, Request},
};

/// Maximum number of connections of a listener. The limit for open files can reduce it.
pub const MAX_CONNECTIONS: usize = 4_096;

/// The configured limits, trusted proxies and extra response headers of a listener.
#[derive(Debug, Clone)]
pub struct ListenerRules {
    /// Maximum length of a request body in bytes.
    pub max_body_bytes: usize,
    /// Time limit for a request.
    pub max_request_duration: Duration,
    /// Limits for slow and idle connections.
    pub timeouts: HttpTimeouts,
    /// Maximum number of connections.
    pub max_connections: usize,
    /// The proxies whose `X-Forwarded-For` is trusted.
    pub x_forwarded_for: XForwardedFor,
    /// Settings of the PROXY protocol. `None` if the listener does not accept it.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Allow list for client addresses, unless the cluster has one that this node can read.
    pub clients: AllowList,
    /// Whether to refuse requests without `X-Vault-Request: true`.
    pub require_request_header: bool,
    /// The rules for `sys/metrics`.
    pub metrics: ListenerMetrics,
    /// Which operations with unseal key shares need a token on this listener.
    pub key_holders: KeyHolderRestrictions,
    /// Extra response headers (`custom_response_headers`).
    pub headers: ResponseHeaders,
}

impl ListenerRules {
    /// Whether the address is a trusted proxy, which sends the requests of several clients.
    pub(super) fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        self.x_forwarded_for.authorized.iter().any(|range| range.contains(address.to_canonical()))
    }

    /// Applies the rules for metrics and for key holders to a request.
    ///
    /// # Errors
    /// This listener does not serve the path, or not without a token.
    pub(in crate::api) fn restrict(
        &self,
        request: &Request,
        context: &mut RequestContext,
    ) -> Result<(), ApiError> {
        match request.path.as_str() == "sys/metrics" {
            true if self.metrics.disallowed => {
                return Err(ApiError::Forbidden("metrics are disabled on this listener".to_owned()));
            }
            false if self.metrics.only => return Err(ApiError::NotFound),
            _ => {}
        }
        context.unauthenticated_metrics = self.metrics.unauthenticated;
        context.no_unseal_reset = self.key_holders.no_unseal_reset;
        context.token_required = requires_token(self.key_holders, request.path.as_str());
        if request.token.is_none() && context.token_required {
            let text = "permission denied: on this listener, rekeying and generating a root token need a token in addition to the key shares";
            return Err(ApiError::Forbidden(text.to_owned()));
        }
        Ok(())
    }
}

/// Whether this listener requires a token for an operation that normally requires only key shares.
fn requires_token(rules: KeyHolderRestrictions, path: &str) -> bool {
    let below = |prefixes: &[&str]| prefixes.iter().any(|prefix| path.starts_with(prefix));
    rules.no_rekey && below(&["sys/rekey/", "sys/rekey-recovery-key/", "sys/break-glass/"])
        || rules.no_generate_root && below(&["sys/generate-root/"])
}

impl Default for ListenerRules {
    fn default() -> Self {
        Self {
            max_body_bytes: usize::try_from(DEFAULT_MAX_REQUEST_SIZE_BYTES).unwrap_or(usize::MAX),
            max_request_duration: DEFAULT_MAX_REQUEST_DURATION,
            timeouts: HttpTimeouts::default(),
            max_connections: MAX_CONNECTIONS,
            x_forwarded_for: XForwardedFor::default(),
            proxy_protocol: None,
            clients: AllowList::default(),
            require_request_header: false,
            metrics: ListenerMetrics::default(),
            key_holders: KeyHolderRestrictions::default(),
            headers: ResponseHeaders::default(),
        }
    }
}

/// The extra response headers of a listener (`custom_response_headers`).
///
/// General ones come first, so that the header of a specific status replaces them.
#[derive(Debug, Clone, Default)]
pub struct ResponseHeaders(Vec<(StatusFilter, HeaderName, Vec<HeaderValue>)>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StatusFilter {
    All,
    /// All status codes with this first digit.
    Group(u16),
    One(u16),
}

impl ResponseHeaders {
    /// Parses the setting `custom_response_headers`.
    ///
    /// # Errors
    /// A message that names the invalid header.
    pub fn parse(configured: &[StatusHeaders]) -> Result<Self, String> {
        let mut all = Vec::new();
        for group in configured {
            let filter = match group.status.as_str() {
                "default" => StatusFilter::All,
                text => match text.parse() {
                    Ok(status) => StatusFilter::One(status),
                    Err(_) => StatusFilter::Group(u16::from(text.as_bytes()[0].saturating_sub(b'0'))),
                },
            };
            for (name, values) in &group.headers {
                let wrong = || {
                    format!(
                        "custom_response_headers: {name:?} is not a valid header name, or its value is not valid"
                    )
                };
                let header = HeaderName::from_bytes(name.as_bytes()).map_err(|_| wrong())?;
                let values = values.iter().map(|value| HeaderValue::from_str(value));
                all.push((filter, header, values.collect::<Result<_, _>>().map_err(|_| wrong())?));
            }
        }
        all.sort_by_key(|(filter, ..)| *filter);
        Ok(Self(all))
    }

    /// Adds a header to all responses. A configured header of the same name replaces it.
    pub fn add(&mut self, name: &'static str, value: &str) {
        // The value is the name of a host or node. A name that is not a valid header value is left
        // out.
        if let Ok(value) = HeaderValue::from_str(value) {
            self.0.insert(0, (StatusFilter::All, HeaderName::from_static(name), vec![value]));
        }
    }

    /// Sets the configured headers on a response. They replace headers of the same name.
    pub(super) fn apply(&self, status: StatusCode, headers: &mut HeaderMap) {
        for (filter, name, values) in &self.0 {
            let fits = match filter {
                StatusFilter::All => true,
                StatusFilter::Group(digit) => status.as_u16() / 100 == *digit,
                StatusFilter::One(code) => status.as_u16() == *code,
            };
            if !fits {
                continue;
            }
            headers.remove(name);
            for value in values {
                headers.append(name, value.clone());
            }
        }
    }
}

/// Returns the client's address, from `X-Forwarded-For` if the peer is a trusted proxy.
///
/// # Errors
/// [`ApiError::Invalid`] if the configuration rejects such requests, or the header is malformed.
pub(super) fn client_ip(
    rules: &XForwardedFor,
    peer: Option<IpAddr>,
    headers: &HeaderMap,
) -> Result<Option<IpAddr>, ApiError> {
    let (Some(peer), false) = (peer, rules.authorized.is_empty()) else {
        return Ok(peer);
    };
    let mut lines = headers.get_all("x-forwarded-for").iter().peekable();
    if lines.peek().is_none() {
        if rules.reject_not_present {
            return Err(ApiError::invalid(
                "missing x-forwarded-for header and configured to reject when not present",
            ));
        }
        return Ok(Some(peer));
    }
    // On a dual-stack socket, an IPv4 peer has an IPv4-mapped IPv6 address.
    if !rules.authorized.iter().any(|range| range.contains(peer.to_canonical())) {
        if rules.reject_not_authorized {
            return Err(ApiError::invalid(
                "client address not authorized for x-forwarded-for and configured to reject connection",
            ));
        }
        return Ok(Some(peer));
    }
    let malformed = || ApiError::invalid("malformed x-forwarded-for header");
    let mut chain = Vec::new();
    for line in lines {
        chain.extend(line.to_str().map_err(|_| malformed())?.split(',').map(str::trim));
    }
    let skips = usize::try_from(rules.hop_skips).unwrap_or(usize::MAX);
    let at = chain.len().checked_sub(1).and_then(|last| last.checked_sub(skips)).ok_or_else(|| {
        ApiError::invalid(format!(
            "malformed x-forwarded-for configuration or request, hops to skip ({skips}) would skip before \
             earliest chain link (chain length {})",
            chain.len()
        ))
    })?;
    chain[at].parse().map(Some).map_err(|_| malformed())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::IpRange;

    #[test]
    fn headers_of_a_status_replace_general_ones() {
        let group = |status: &str, pairs: &[(&str, &str)]| StatusHeaders {
            status: status.to_owned(),
            headers: pairs.iter().map(|(k, v)| ((*k).to_owned(), vec![(*v).to_owned()])).collect(),
        };
        let headers = ResponseHeaders::parse(&[
            group("404", &[("X-A", "exact")]),
            group("4xx", &[("X-A", "group"), ("X-B", "group")]),
            group("default", &[("X-A", "all"), ("Cache-Control", "private")]),
        ])
        .unwrap();
        let applied = |status: u16| {
            let mut map = HeaderMap::new();
            map.insert("cache-control", HeaderValue::from_static("no-store"));
            headers.apply(StatusCode::from_u16(status).unwrap(), &mut map);
            let text = |name: &str| map.get(name).map(|v| v.to_str().unwrap().to_owned());
            (text("x-a").unwrap(), text("x-b"), text("cache-control").unwrap())
        };
        assert_eq!(applied(404), ("exact".to_owned(), Some("group".to_owned()), "private".to_owned()));
        assert_eq!(applied(400).0, "group");
        assert_eq!(applied(200), ("all".to_owned(), None, "private".to_owned()));
        for (name, value) in [("a b", "x"), ("X", "a\nb"), ("", "x")] {
            assert!(ResponseHeaders::parse(&[group("200", &[(name, value)])]).is_err(), "{name}");
        }
    }

    #[test]
    fn x_forwarded_for_is_trusted_only_from_known_proxies() {
        let rules = XForwardedFor {
            authorized: vec![IpRange::parse("10.0.0.0/8").unwrap(), IpRange::parse("fd00::/8").unwrap()],
            ..XForwardedFor::default()
        };
        let lax = XForwardedFor { reject_not_authorized: false, reject_not_present: false, ..rules.clone() };
        let skip = XForwardedFor { hop_skips: 1, ..rules.clone() };
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let find = |rules: &XForwardedFor, peer: &str, sent: Option<&str>| {
            let mut headers = HeaderMap::new();
            if let Some(sent) = sent {
                headers.insert("x-forwarded-for", HeaderValue::from_str(sent).unwrap());
            }
            client_ip(rules, Some(ip(peer)), &headers).map(|ip| ip.unwrap().to_string()).ok()
        };
        let some = |text: &str| Some(text.to_owned());
        assert_eq!(find(&rules, "10.1.1.1", Some("1.1.1.1, 2.2.2.2")), some("2.2.2.2"));
        assert_eq!(find(&rules, "::ffff:10.1.1.1", Some("1.1.1.1, 2.2.2.2")), some("2.2.2.2"));
        assert_eq!(find(&skip, "fd00::1", Some("1.1.1.1, 2.2.2.2")), some("1.1.1.1"));
        assert_eq!(find(&skip, "10.1.1.1", Some("1.1.1.1")), None);
        assert_eq!(find(&rules, "10.1.1.1", Some("nonsense")), None);
        assert_eq!(find(&rules, "10.1.1.1", None), None);
        assert_eq!(find(&rules, "11.1.1.1", Some("1.1.1.1")), None);
        assert_eq!(find(&lax, "11.1.1.1", Some("1.1.1.1")), some("11.1.1.1"));
        assert_eq!(find(&lax, "10.1.1.1", None), some("10.1.1.1"));
        assert_eq!(find(&XForwardedFor::default(), "9.9.9.9", Some("1.1.1.1")), some("9.9.9.9"));
    }
}
