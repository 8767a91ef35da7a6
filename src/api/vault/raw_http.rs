//! The HTTP side of engine routes that do not speak Vault's JSON. See [`RawHttp`].

use axum::body::Body;
use http::{HeaderName, HeaderValue, header, request::Parts};
use percent_encoding::percent_decode_str;

use super::request_head::text;
use crate::{
    core::Core,
    framework::route::RawHttp,
    logical::{HttpResponse, METHOD_HEADER, Operation, Request, RequestPath, RequestPathError, segments},
};

/// Longer headers are not passed to an engine.
const MAX_HEADER_BYTES: usize = 1_024;

/// Decodes the path of a request. Only a route with a raw rest accepts empty segments.
pub(super) fn parse_path(
    core: &Core,
    encoded: &str,
    operation: Operation,
) -> Result<RequestPath, RequestPathError> {
    match RequestPath::from_encoded(encoded) {
        Err(error @ RequestPathError::EmptySegment) => {
            let decoded = percent_decode_str(encoded).decode_utf8_lossy();
            let path = RequestPath::from_decoded(segments(&decoded).collect::<Vec<_>>().join("/"));
            path.ok().filter(|path| core.raw_http(path, operation).rest).ok_or(error)
        }
        parsed => parsed,
    }
}

/// Adds to a request what its route asks for.
pub(super) fn add_parts(wanted: RawHttp, head: &Parts, request: &mut Request) {
    request.max_raw_body = wanted.max_body;
    let Some(names) = wanted.headers else { return };
    request.headers.push((METHOD_HEADER.to_owned(), head.method.to_string()));
    for name in names {
        // HTTP/2 has the host in the URI.
        let authority = head.uri.authority().filter(|_| *name == "host").map(http::uri::Authority::as_str);
        let value = text(&head.headers, name).or(authority).filter(|value| value.len() <= MAX_HEADER_BYTES);
        request.headers.extend(value.map(|value| ((*name).to_owned(), value.to_owned())));
    }
}

/// Sets the headers and the body of an engine's response. Leaves out a header that HTTP forbids.
pub(super) fn fill(out: &mut http::Response<Body>, response: HttpResponse) {
    let headers = out.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    for (name, _) in &response.headers {
        headers.remove(name);
    }
    for (name, value) in response.headers {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) {
            headers.append(name, value);
        }
    }
    *out.body_mut() = Body::from(response.body);
}
