//! The errors of MinIO: their statuses, codes and bodies.

use std::borrow::Cow;

use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, header::CONTENT_TYPE};
use serde_json::json;

use crate::{
    logical::{ApiError, KeyErrorCode},
    token::access_key::WRONG_SIGNATURE,
};

/// An error as MinIO reports it. Clients recognize it by its code.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MinioError {
    pub status: StatusCode,
    pub code: &'static str,
    pub message: Cow<'static, str>,
}

impl MinioError {
    /// The request has no signature, or the policies do not permit it.
    pub const ACCESS_DENIED: Self = Self::new(StatusCode::FORBIDDEN, "AccessDenied", "Access Denied.");
    /// The path of the listener has no transit engine.
    pub const NO_TRANSIT: Self = Self::new(
        StatusCode::NOT_IMPLEMENTED,
        "NotImplemented",
        "KMS is not configured: enable the transit engine at the mount of this listener",
    );

    /// Creates an error with a fixed message.
    pub const fn new(status: StatusCode, code: &'static str, message: &'static str) -> Self {
        Self { status, code, message: Cow::Borrowed(message) }
    }

    /// Renders the error for the admin API. `request_id` is that of the audit entries, or empty.
    pub fn to_json(&self, request_id: &str) -> Response {
        let body = json!({
            "Code": self.code,
            "Message": self.message,
            "Resource": "",
            "RequestId": request_id,
            "HostId": "",
        });
        (self.status, [(CONTENT_TYPE, "application/json")], body.to_string()).into_response()
    }

    /// Renders the error for the S3 API.
    pub fn to_xml(&self) -> Response {
        let message = self.message.replace('&', "&amp;").replace('<', "&lt;");
        let body = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>{}</Code><Message>{message}</Message></Error>",
            self.code
        );
        (self.status, [(CONTENT_TYPE, "application/xml")], body).into_response()
    }
}

impl From<ApiError> for MinioError {
    fn from(error: ApiError) -> Self {
        use StatusCode as Status;
        let (status, code) = match &error {
            ApiError::InvalidToken => {
                let message = "The Access Key Id you provided does not exist in our records.";
                return Self::new(Status::FORBIDDEN, "InvalidAccessKeyId", message);
            }
            ApiError::Forbidden(message) if message == WRONG_SIGNATURE => {
                let message = "The request signature we calculated does not match the signature you provided. \
                               Check your key and signing method.";
                return Self::new(Status::FORBIDDEN, "SignatureDoesNotMatch", message);
            }
            ApiError::PermissionDenied => return Self::ACCESS_DENIED,
            _ if error == ApiError::unauthenticated() => return Self::ACCESS_DENIED,
            ApiError::NoRoute(_) => {
                return Self::NO_TRANSIT;
            }
            ApiError::NotFound | ApiError::Key(KeyErrorCode::NotFound, _) => {
                return Self::new(
                    Status::NOT_FOUND,
                    "kms:KeyNotFound",
                    "key with given key ID does not exist",
                );
            }
            ApiError::Key(KeyErrorCode::Exists, _) => {
                let message = "key with given key ID already exists";
                return Self::new(Status::CONFLICT, "kms:KeyAlreadyExists", message);
            }
            ApiError::Forbidden(_) => (Status::FORBIDDEN, "AccessDenied"),
            ApiError::Sealed => (Status::SERVICE_UNAVAILABLE, "XMinioServerNotInitialized"),
            ApiError::NoLeader
            | ApiError::NoLeaderBecause(_)
            | ApiError::LeaderOnly
            | ApiError::Busy(_)
            | ApiError::Key(KeyErrorCode::Unavailable, _) => {
                (Status::SERVICE_UNAVAILABLE, "ServiceUnavailable")
            }
            ApiError::Invalid(_)
            | ApiError::Malformed
            | ApiError::Refused(_)
            | ApiError::Key(..)
            | ApiError::InvalidWithData(..) => (Status::BAD_REQUEST, "InvalidRequest"),
            ApiError::TooLarge(_) | ApiError::BodyTooLarge => (Status::BAD_REQUEST, "EntityTooLarge"),
            ApiError::RateLimited { .. } | ApiError::TooManyRequests(_) => {
                (Status::TOO_MANY_REQUESTS, "TooManyRequests")
            }
            ApiError::DiskFull(_) => (Status::INSUFFICIENT_STORAGE, "XMinioStorageFull"),
            // `mc` does not repeat a request after this status, so it fits an unknown outcome, too.
            _ => (Status::INTERNAL_SERVER_ERROR, "InternalError"),
        };
        Self { status, code, message: error.to_string().into() }
    }
}
