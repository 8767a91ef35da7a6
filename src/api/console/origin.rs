//! Refuses forms that the page of another origin has sent (cross-site request forgery, CSRF).

use http::{header, request::Parts};
use keystead_limits::LogRateLimiter;

use crate::{api::listener::peer_address, logical::ApiError};

fn text<'a>(head: &'a Parts, name: &str) -> Option<&'a str> {
    head.headers.get(name)?.to_str().ok()
}

/// Returns the origin of the page that has sent a form, such as `https://vault.example:8200`.
pub(super) fn of(head: &Parts) -> Option<&str> {
    text(head, header::ORIGIN.as_str())
}

/// Checks that a page of the console has sent a form. Scripts cannot set the headers that it reads.
///
/// # Errors
/// [`ApiError::Forbidden`] for another origin, and for a request that names none.
pub(super) fn check(head: &Parts, has_tls: bool) -> Result<(), ApiError> {
    if is_same_origin(head, has_tls) {
        return Ok(());
    }
    report_refusal(head, "origin");
    Err(ApiError::Forbidden(
        "This form was not sent by a page of this console, so nothing was done. Open the console and try \
         again. A proxy must pass on the headers Origin and Host."
            .to_owned(),
    ))
}

/// Counts and logs a refused form. `check` names the check that has failed.
pub(super) fn report_refusal(head: &Parts, check: &'static str) {
    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
    metrics::counter!("keystead_console_forms_refused_total", "check" => check).increment(1);
    if let Some(times) = LOG_LIMIT.check() {
        tracing::warn!(client = peer_address(head), check, times, "the console refused a form");
    }
}

fn is_same_origin(head: &Parts, has_tls: bool) -> bool {
    let Some((scheme, host)) = of(head).and_then(|origin| origin.split_once("://")) else { return false };
    // Browsers send this header with HTTPS. It is also right if a proxy changes the header Host.
    if let Some(site) = text(head, "sec-fetch-site") {
        return site == "same-origin";
    }
    // HTTP/2 has the host in the URI.
    let own = text(head, header::HOST.as_str()).or(head.uri.authority().map(|own| own.as_str()));
    own.is_some_and(|own| own.eq_ignore_ascii_case(host)) && (scheme == "https" || !has_tls)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(headers: &[(&str, &str)], has_tls: bool) -> bool {
        let request = http::Request::post("/ui/unseal").header("host", "vault.example:8200");
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        is_same_origin(&request.body(()).unwrap().into_parts().0, has_tls)
    }

    #[test]
    fn only_the_own_origin_may_send_a_form() {
        assert!(accepts(&[("origin", "https://vault.example:8200")], true));
        assert!(accepts(&[("origin", "http://vault.example:8200")], false));
        for other in
            ["null", "https://vault.example", "https://evil.example:8200", "http://vault.example:8200"]
        {
            assert!(!accepts(&[("origin", other)], true), "{other}");
        }
        assert!(!accepts(&[], true));
    }

    #[test]
    fn the_browser_decides_behind_a_proxy() {
        assert!(accepts(&[("origin", "https://proxy.example"), ("sec-fetch-site", "same-origin")], false));
        assert!(!accepts(&[("origin", "https://vault.example:8200"), ("sec-fetch-site", "same-site")], true));
    }
}
