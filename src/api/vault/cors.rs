//! Cross-origin resource sharing (CORS): lets web pages of allowed origins call the API.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header, request::Parts};

use super::{envelope::render, status};
use crate::{
    core::Core,
    logical::{ApiError, Response, new_request_id},
};

/// The HTTP methods that web pages may use.
const METHODS: &str = "DELETE,GET,OPTIONS,POST,PUT,PATCH,LIST";

/// The value of an `Origin` header that the CORS settings of the cluster allow.
pub(super) struct AllowedOrigin(HeaderValue);

impl AllowedOrigin {
    /// Adds the CORS headers for this origin to a response.
    pub fn add_headers(&self, headers: &mut HeaderMap) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, self.0.clone());
        headers.append(header::VARY, HeaderValue::from_static("Origin"));
    }
}

/// Checks the `Origin` header against the CORS settings. An `Err` is the response to send.
///
/// Returns `None` if the request has no such header, or if CORS is disabled.
///
/// # Errors
/// The response to a preflight request, or to a request from an origin that is not allowed.
pub(super) fn check_origin(
    core: &Core,
    head: &Parts,
) -> Result<Option<AllowedOrigin>, Box<http::Response<Body>>> {
    let Some(origin) = head.headers.get(header::ORIGIN) else { return Ok(None) };
    let Some(config) = core.cors() else { return Ok(None) };
    if !origin.to_str().is_ok_and(|origin| config.allows(origin)) {
        let error = ApiError::Forbidden("origin not allowed".to_owned());
        return Err(Box::new(error_response(Err(error), StatusCode::FORBIDDEN)));
    }
    let origin = AllowedOrigin(origin.clone());
    if head.method != Method::OPTIONS {
        return Ok(Some(origin));
    }
    let wanted = head.headers.get(header::ACCESS_CONTROL_REQUEST_METHOD);
    let known = wanted.is_some_and(|wanted| METHODS.split(',').any(|method| wanted == method));
    if !known {
        return Err(Box::new(error_response(
            Err(ApiError::MethodNotAllowed),
            StatusCode::METHOD_NOT_ALLOWED,
        )));
    }
    let mut answer = http::Response::new(Body::empty());
    let headers = answer.headers_mut();
    origin.add_headers(headers);
    if let Ok(allowed) = HeaderValue::from_str(&config.all_headers().join(",")) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, allowed);
    }
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(METHODS));
    headers.insert(header::ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("300"));
    Err(Box::new(answer))
}

fn error_response(
    result: Result<crate::logical::ResponseBody, ApiError>,
    status: StatusCode,
) -> http::Response<Body> {
    debug_assert_eq!(status::status(&result), status);
    let rendered = render(Response { id: new_request_id(), result });
    let mut answer = http::Response::new(Body::from(rendered.body.unwrap_or_default()));
    *answer.status_mut() = status;
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}
