//! The errors of the KES API.

use std::borrow::Cow;

use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use serde_json::json;

/// The result of a call of the KES API.
pub type KesResult<T> = Result<T, KesError>;

/// An error that a client of the KES API receives.
///
/// Clients compare the status and the message with those of the constants, so they must not change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct KesError {
    /// The HTTP status. After a 5xx, clients try their next server.
    pub status: StatusCode,
    /// The field `message` of the response.
    pub message: Cow<'static, str>,
}

impl KesError {
    /// The identity is unknown, or its policy does not allow the path.
    pub const NOT_ALLOWED: Self =
        Self::fixed(StatusCode::FORBIDDEN, "not authorized: insufficient permissions");
    /// No key has the name.
    pub const KEY_NOT_FOUND: Self = Self::fixed(StatusCode::NOT_FOUND, "key does not exist");
    /// A key has the name already.
    pub const KEY_EXISTS: Self = Self::fixed(StatusCode::BAD_REQUEST, "key already exists");
    /// The ciphertext is damaged, or belongs to another key or context.
    pub const NOT_AUTHENTIC: Self =
        Self::fixed(StatusCode::BAD_REQUEST, "decryption failed: ciphertext is not authentic");
    /// No policy has the name.
    pub const POLICY_NOT_FOUND: Self = Self::fixed(StatusCode::NOT_FOUND, "policy does not exist");
    /// The identity that the client asked about is unknown.
    pub const IDENTITY_NOT_FOUND: Self = Self::fixed(StatusCode::NOT_FOUND, "identity does not exist");
    /// The key has no HMAC key.
    pub const NO_HMAC: Self = Self::fixed(StatusCode::CONFLICT, "key does not support HMAC");
    pub(super) const NO_CERTIFICATE: Self =
        Self::fixed(StatusCode::BAD_REQUEST, "tls: client certificate is required");
    pub(super) const INVALID_BODY: Self = Self::fixed(StatusCode::BAD_REQUEST, "invalid request body");

    /// Creates an error. The message must not contain a secret.
    pub fn new(status: StatusCode, message: impl Into<Cow<'static, str>>) -> Self {
        Self { status, message: message.into() }
    }

    const fn fixed(status: StatusCode, message: &'static str) -> Self {
        Self { status, message: Cow::Borrowed(message) }
    }
}

impl IntoResponse for KesError {
    fn into_response(self) -> Response {
        let body = json!({ "message": self.message }).to_string();
        (self.status, [(header::CONTENT_TYPE, "application/json")], body).into_response()
    }
}
