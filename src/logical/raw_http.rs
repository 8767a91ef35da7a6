//! Requests and responses of protocols other than Vault's JSON, such as OCSP and ACME.
//!
//! The raw parts of a request are kept among its fields and headers. So they are forwarded and
//! audited like those of any other request.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;

use super::{ApiError, Request, ResponseBody};

/// The field that holds a raw body, in Base64.
const BODY_FIELD: &str = "http_raw_body";
/// The name of the HTTP method among the headers, as in HTTP/2. No client can send such a header.
pub const METHOD_HEADER: &str = ":method";

/// A response with its own status, headers and bytes. It is not wiped, so it must hold no secret.
#[derive(Clone)]
#[cfg_attr(test, derive(PartialEq))]
pub struct HttpResponse {
    /// The status code.
    pub status: u16,
    /// The headers, with lower-case names. A name may occur several times.
    pub headers: Vec<(String, String)>,
    /// The body. The response to HEAD is sent without it.
    pub body: Bytes,
}

impl HttpResponse {
    /// The feature level of the first release that can receive such a response from the leader.
    pub const FEATURE_LEVEL: u32 = 5;

    /// Creates a response with a body.
    pub fn new(status: u16, content_type: &str, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..Self::empty(status) }.header("content-type", content_type)
    }

    /// Creates a response without a body.
    pub fn empty(status: u16) -> Self {
        Self { status, headers: Vec::new(), body: Bytes::new() }
    }

    /// Adds a header. It replaces a default, such as `Cache-Control: no-store`.
    #[must_use]
    pub fn header(mut self, name: &str, value: impl Into<String>) -> Self {
        self.headers.push((name.to_ascii_lowercase(), value.into()));
        self
    }
}

impl From<HttpResponse> for ResponseBody {
    fn from(response: HttpResponse) -> Self {
        Self::Http(response)
    }
}

impl Request {
    /// Keeps the body for a route that takes it unparsed.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`] if it is longer than [`Request::max_raw_body`].
    pub fn set_raw_body(&mut self, body: &[u8]) -> Result<(), ApiError> {
        if let Some(max) = self.max_raw_body.filter(|max| body.len() > *max) {
            return Err(ApiError::TooLarge(format!(
                "http: request body too large: this path accepts {max} bytes"
            )));
        }
        self.data.insert(BODY_FIELD.to_owned(), STANDARD.encode(body).into());
        Ok(())
    }

    /// Returns the body from [`Request::set_raw_body`]. It is empty if there is none.
    pub fn raw_body(&self) -> Vec<u8> {
        let text = self.data.get(BODY_FIELD).filter(|_| self.operation.writes());
        text.and_then(|text| STANDARD.decode(text.as_str()?).ok()).unwrap_or_default()
    }

    /// Returns one of [`Request::headers`] by its lower-case name.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }
}
