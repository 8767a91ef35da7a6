//! The error type of the client.

use std::time::Duration;

use http::header::RETRY_AFTER;
use serde::Deserialize;

use crate::transport::HttpResponse;

/// The response header in which the server says why it refused the use of a key.
pub const ERROR_HEADER: &str = "x-keystead-error";

/// The reason why an operation failed. The variants say what the caller can do.
///
/// An operation that fails has changed nothing, unless the error is [`Error::OutcomeUnknown`] or
/// [`Error::UnexpectedResponse`]. No message contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration is invalid. Correct it.
    #[error("invalid configuration: {0}")]
    Config(String),
    /// The request is invalid, or its mount does not exist. Correct it.
    #[error("{0}")]
    Invalid(String),
    /// The server refused the credentials. Get new ones.
    #[error("login failed: {0}")]
    LoginFailed(String),
    /// The token has expired or was revoked, and the client cannot log in again. Get a new one.
    #[error("the token is unknown, expired or revoked")]
    InvalidToken,
    /// The policies of the token do not permit the operation. The message names the path.
    #[error("{0}")]
    PermissionDenied(String),
    /// The key or path does not exist. Create it, or correct its name.
    #[error("{0}")]
    NotFound(String),
    /// A key with this name exists already.
    #[error("{0}")]
    KeyExists(String),
    /// The key is disabled. Enable it.
    #[error("{0}")]
    KeyDisabled(String),
    /// The key is scheduled for deletion. Cancel the deletion, and enable the key.
    #[error("{0}")]
    KeyPendingDeletion(String),
    /// The type or usage of the key does not permit the operation. Use another key.
    #[error("{0}")]
    WrongKeyUsage(String),
    /// The ciphertext was altered, or it belongs to another key or context.
    #[error("{0}")]
    InvalidCiphertext(String),
    /// The current version of the secret is not the expected one. Read the secret again.
    #[error("the current version of the secret is not the expected one")]
    VersionConflict,
    /// A quota is exceeded. Try again later.
    #[error("{message}")]
    RateLimited {
        /// The message of the server.
        message: String,
        /// The time to wait, if the server named one.
        retry_after: Option<Duration>,
    },
    /// No node served the request, despite retries. Try again later.
    #[error("no node served the request: {0}")]
    Unavailable(String),
    /// The change may or may not have been made. Read the state before you repeat it.
    #[error("the change may or may not have been made: {0}")]
    OutcomeUnknown(String),
    /// The server reported success, but its response does not have the expected fields.
    #[error("unexpected response: {0}")]
    UnexpectedResponse(String),
}

#[derive(Deserialize)]
struct ErrorBody {
    #[serde(default)]
    errors: Vec<String>,
}

impl Error {
    /// Returns the error of a response whose status is not a success.
    ///
    /// The result for a server error is `OutcomeUnknown`, unless the server has certainly not
    /// executed the request.
    pub(crate) fn from_response(path: &str, response: &HttpResponse) -> Error {
        let status = response.status.as_u16();
        let header = |name: &str| response.headers.get(name).and_then(|value| value.to_str().ok());
        // A response without this body is from a proxy, or from another kind of server.
        let errors = serde_json::from_slice::<ErrorBody>(&response.body).ok().map(|body| body.errors);
        let message = match errors.as_deref() {
            None | Some([]) => format!("status {}", response.status),
            Some(errors) => one_line(errors),
        };
        match (status, header(ERROR_HEADER)) {
            (_, Some("key-not-found")) => Error::NotFound(message),
            (_, Some("key-exists")) => Error::KeyExists(message),
            (_, Some("key-disabled")) => Error::KeyDisabled(message),
            (_, Some("key-pending-deletion")) => Error::KeyPendingDeletion(message),
            (_, Some("wrong-key-usage")) => Error::WrongKeyUsage(message),
            (_, Some("invalid-ciphertext")) => Error::InvalidCiphertext(message),
            // These two texts are part of Vault's API: its own clients compare them.
            (400, _) if message.contains("check-and-set parameter did not match") => Error::VersionConflict,
            (403, _) if message.ends_with("invalid token") => Error::InvalidToken,
            (403, _) => Error::PermissionDenied(format!("{path}: {message}")),
            (404, _) if errors.as_ref().is_some_and(Vec::is_empty) => {
                Error::NotFound(format!("{path} does not exist"))
            }
            (429, _) => {
                let seconds = header(RETRY_AFTER.as_str()).and_then(|seconds| seconds.parse().ok());
                Error::RateLimited { message, retry_after: seconds.map(Duration::from_secs) }
            }
            (503 | 507, _) if errors.is_some() => Error::Unavailable(format!("{}: {message}", response.url)),
            (409 | 500.., _) => Error::OutcomeUnknown(format!("{}: {message}", response.url)),
            _ => Error::Invalid(message),
        }
    }
}

/// Joins messages, without Vault's list format `1 error occurred:\n\t* ...`.
fn one_line(errors: &[String]) -> String {
    let lines =
        errors.iter().flat_map(|error| error.lines()).map(|line| line.trim_start_matches(['\t', '*']));
    let lines = lines.map(str::trim).filter(|line| !line.is_empty() && !line.ends_with(" occurred:"));
    lines.collect::<Vec<_>>().join("; ")
}
