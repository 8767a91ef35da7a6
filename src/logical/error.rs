//! The error type of the API.

use bincode::{Decode, Encode};

/// An error that a client receives.
///
/// The variants say what the client can do: correct the request, use another token, or try again.
/// A front end derives the HTTP status and the response body from them. Messages never contain a
/// value that the client has sent, because errors end up in logs and terminals.
///
/// In a variant `XBecause`, the text explains the error `X`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum ApiError {
    /// 400: the request is invalid, for this reason.
    #[error("{0}")]
    Invalid(String),
    /// 400 without a message, as from Vault.
    #[error("malformed request")]
    Malformed,
    /// 400: an engine or the router refused an authenticated request. Vault formats this message as
    /// a list.
    #[error("{0}")]
    Refused(String),
    /// 403: the token is unknown, revoked, expired or used up. Clients recognize the message.
    #[error("permission denied")]
    InvalidToken,
    /// 403: the policies of the token do not permit the request.
    #[error("permission denied")]
    PermissionDenied,
    /// 403 for another reason.
    #[error("{0}")]
    Forbidden(String),
    /// 404 with a message.
    #[error("{0}")]
    NotFoundBecause(String),
    /// 404 without a message.
    #[error("nothing found")]
    NotFound,
    /// 404: only Vault Enterprise has this endpoint.
    #[error("enterprise-only feature")]
    EnterpriseOnly,
    /// 404: no secrets engine or auth method is mounted at the path.
    #[error("no handler for route \"{0}\". route entry not found.")]
    NoRoute(String),
    /// 404: the engine does not have this path.
    #[error("unsupported path")]
    UnsupportedPath {
        /// Whether the request was authenticated. Vault formats the message differently then.
        authenticated: bool,
    },
    /// 405: the path does not support the operation.
    #[error("unsupported operation")]
    UnsupportedOperation {
        /// Whether the request was authenticated. Vault formats the message differently then.
        authenticated: bool,
    },
    /// 405 without a message: the HTTP method is not supported.
    #[error("method not allowed")]
    MethodNotAllowed,
    /// 409: it is unknown whether the write was executed. Clients do not repeat a request after
    /// this status.
    #[error(
        "outcome unknown: the write may or may not have been executed; read the state before sending it again"
    )]
    OutcomeUnknown,
    /// 409 with a message that says how to continue.
    #[error("{0}")]
    OutcomeUnknownBecause(String),
    /// 413: a record is larger than a log entry may be.
    #[error("{0}")]
    TooLarge(String),
    /// 413: the body is longer than the listener permits.
    #[error("http: request body too large")]
    BodyTooLarge,
    /// 415: the operation does not support the content type of the body.
    #[error("{0}")]
    UnsupportedMediaType(String),
    /// 500: an internal error without details, or a refusal for which Vault has this status.
    #[error("{0}")]
    Internal(String),
    /// 503: only the leader can run the request, for example because its token has limited uses.
    /// The pipeline forwards it, so clients do not see this error.
    #[error("only the leader can run this request")]
    LeaderOnly,
    /// 503: this node is sealed or not initialized.
    #[error("Vault is sealed")]
    Sealed,
    /// 503 with `Retry-After`: no leader was found in time. The request was not executed.
    #[error("local node not active but active cluster node not found")]
    NoLeader,
    /// 503 with `Retry-After`: too many requests are in progress. The request was not executed.
    #[error("{0}")]
    Busy(String),
    /// 429: the client repeats this operation too often.
    #[error("{0}")]
    TooManyRequests(String),
    /// 412: the listener requires a header that the request does not have.
    #[error("{0}")]
    PreconditionFailed(String),
    /// 507: the disk is full. The request was not executed.
    #[error("{0}")]
    DiskFull(String),
    /// 429 with `Retry-After`: a rate limit quota is exceeded.
    #[error("request path \"{path}\": rate limit quota exceeded")]
    RateLimited {
        /// The path of the request.
        path: String,
        /// Seconds until the next request is permitted.
        retry_after_s: u32,
    },
    /// 429: a lease count quota is exceeded.
    #[error("request path \"{path}\": lease count quota exceeded")]
    TooManyLeases {
        /// The path of the request.
        path: String,
    },
    /// [`ApiError::NoLeader`] with the reason and the remedy. Only the node that answers the client
    /// creates it, so it is never sent between nodes.
    #[error("local node not active but active cluster node not found: {0}")]
    NoLeaderBecause(String),
    /// 400, or 503 for [`KeyErrorCode::Unavailable`]: a transit key cannot do what was asked.
    #[error("{1}")]
    Key(KeyErrorCode, String),
    /// 400 with a message, and with a JSON text for the field `data` of the response.
    #[error("{0}")]
    InvalidWithData(String, String),
}

/// Why a transit key cannot do what was asked. Other APIs than Vault's have a status for each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum KeyErrorCode {
    /// No key has this name, alias or id.
    NotFound,
    /// Another key has this name or alias.
    Exists,
    /// The key is disabled.
    Disabled,
    /// The deletion of the key is scheduled.
    PendingDeletion,
    /// The ciphertext is malformed or altered, or it belongs to another key or context.
    InvalidCiphertext,
    /// The type or usage of the key does not permit the operation.
    WrongUsage,
    /// The HSM of the key does not answer. The client can try again.
    Unavailable,
}

impl From<keystead_limits::QueueFull> for ApiError {
    fn from(error: keystead_limits::QueueFull) -> Self {
        Self::Busy(error.to_string())
    }
}

impl ApiError {
    /// The error 403 for a request without a token, or with one for other client addresses.
    pub fn unauthenticated() -> Self {
        Self::Forbidden("permission denied".to_owned())
    }

    /// The error 400 with this message.
    pub fn invalid(text: impl Into<String>) -> Self {
        Self::Invalid(text.into())
    }

    /// Whether the request was certainly not executed and may succeed if it is repeated.
    pub(crate) fn is_safe_to_retry(&self) -> bool {
        matches!(self, Self::Sealed | Self::NoLeader | Self::Busy(_) | Self::DiskFull(_))
    }

    /// Logs the cause of an internal error and returns [`ApiError::Internal`] without it.
    ///
    /// The cause may name a file or a log index, which clients must not see.
    pub fn internal(context: &'static str, cause: &dyn std::fmt::Display) -> Self {
        tracing::error!(context, cause = %cause, "internal error");
        Self::Internal("internal error".to_owned())
    }
}
