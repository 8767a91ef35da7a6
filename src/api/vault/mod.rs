//! The front end for the Vault HTTP API.
//!
//! It translates each HTTP request into a [`Request`], hands it to [`Core`], and renders the
//! response as Vault does. Start with [`VaultApi`]; `request_head` parses, and `envelope` renders.
//!
//! `/v1/{*path}` is one route. The route table in `core` has the endpoints, because it also says
//! who may call a path and which node serves it.

mod cors;
mod envelope;
mod raw_http;
mod request_head;
mod status;

use std::{borrow::Cow, sync::Arc};

use axum::{Router, body::Body, extract::State, routing::any};
use http::{HeaderMap, HeaderName, HeaderValue, header, request::Parts};
use keystead_limits::FairPermit;
use keystead_storage::RequestId;

pub use self::request_head::SNAPSHOT_ROOT_HEADER;
pub(crate) use self::status::error_status;
use self::{
    envelope::render,
    request_head::{PROBES, parse_head, text},
};
use super::listener::{FrontEnd, ListenerRules, VaultRequest, stream, zeroizing_bytes};
use crate::{
    core::Core,
    logical::{ApiError, Operation, Request, Response, ResponseBody, parse_body},
    state::blocking_if,
};

/// Longer bodies are parsed outside of the asynchronous runtime.
const LONG_PARSE_BYTES: usize = 256 << 10;
/// A response repeats this header of its request.
const NAMESPACE: HeaderName = HeaderName::from_static("x-vault-namespace");
/// Says why a key was refused, because Vault's API has the same status for all reasons.
const ERROR_CODE: HeaderName = HeaderName::from_static(keystead_client::ERROR_HEADER);

/// The front end for the Vault HTTP API: `/v1/`, and the paths for health checks and metrics.
pub struct VaultApi;

impl FrontEnd for VaultApi {
    fn router(&self) -> Router<Arc<Core>> {
        // `translate` has refused all other paths and the unknown methods, with Vault's errors.
        let paths = ["/v1/{*path}", "/v1/"].into_iter().chain(PROBES.map(|(path, _)| path));
        paths.fold(Router::new(), |router, path| router.route(path, any(handle)))
    }

    fn translate(
        &self,
        core: &Core,
        rules: &ListenerRules,
        head: &Parts,
    ) -> Result<VaultRequest, Box<http::Response<Body>>> {
        cors::check_origin(core, head)?;
        parse_head(core, head, rules).map_err(|error| Box::new(error_response(error)))
    }

    fn error_renderer(&self, _head: &Parts) -> fn(ApiError) -> http::Response<Body> {
        error_response
    }

    fn response_headers(&self, core: &Core, head: &Parts) -> HeaderMap {
        let mut headers = HeaderMap::new();
        // A copy, because a clone would keep all other headers in memory.
        if let Some(Ok(name)) =
            head.headers.get(NAMESPACE).map(|name| HeaderValue::from_bytes(name.as_bytes()))
        {
            headers.insert(NAMESPACE, name);
        }
        if let Ok(Some(origin)) = cors::check_origin(core, head) {
            origin.add_headers(&mut headers);
        }
        headers
    }

    fn parse_body(
        &self,
        head: &Parts,
        body: &[u8],
        request: &mut Request,
        permit: &mut FairPermit,
    ) -> Result<(), ApiError> {
        let content_type = text(&head.headers, header::CONTENT_TYPE.as_str());
        match request.operation {
            // The fields of a DELETE are in its query.
            Operation::Delete => return Ok(()),
            _ if request.max_raw_body.is_some() => return request.set_raw_body(body),
            Operation::Patch => check_patch_content_type(content_type)?,
            _ => {}
        }
        request.data = blocking_if(body.len() > LONG_PARSE_BYTES, || {
            parse_body(content_type, body, &mut |more| permit.try_grow(more).is_ok())
        })?;
        Ok(())
    }
}

/// Runs a request. Its response is rendered while an audit device records the request.
async fn handle(State(core): State<Arc<Core>>, vault: VaultRequest) -> http::Response<Body> {
    let (response, completion) = core.handle_request(vault.request, vault.context).await;
    let rendered = into_http(response);
    completion.finish().await.map_or_else(error_response, |()| rendered)
}

/// Returns the text that a client of the API would get for a response. `None` if it has no text.
pub(super) fn document(response: Response) -> Option<String> {
    render(response).body
}

fn error_response(error: ApiError) -> http::Response<Body> {
    into_http(Response { id: RequestId::NONE, result: Err(error) })
}

fn into_http(response: Response) -> http::Response<Body> {
    let status = status::status(&response.result);
    let retry_after = response.result.as_ref().err().and_then(status::retry_after_s);
    let error_code = response.result.as_ref().err().and_then(status::error_code);
    let location = match &response.result {
        Ok(ResponseBody::Redirect { location }) => HeaderValue::from_str(location).ok(),
        _ => None,
    };
    let download = match &response.result {
        Ok(ResponseBody::Download(download)) => download.take(),
        _ => None,
    };
    let raw = match &response.result {
        Ok(ResponseBody::Http(raw)) => Some(raw.clone()),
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
    set(ERROR_CODE, error_code.map(HeaderValue::from_static));
    if let Some(pieces) = download {
        set(header::CONTENT_DISPOSITION, Some(HeaderValue::from_static("attachment")));
        *out.body_mut() = Body::from_stream(stream(pieces));
    } else if let Some(raw) = raw {
        raw_http::fill(&mut out, raw);
    } else if let Some(body) = rendered.body {
        *out.body_mut() = Body::from(zeroizing_bytes(body.into_bytes()));
    }
    out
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

#[cfg(test)]
mod bad_input_tests;
#[cfg(test)]
pub(super) mod tests;
