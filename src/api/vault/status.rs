//! Maps results to HTTP status codes and error texts.

use http::StatusCode;

use crate::logical::{
    ApiError, HandlerResult, HealthState, HttpResponse, KeyErrorCode, Logical, ResponseBody,
};

/// Returns the HTTP status code for the result of a request.
pub fn status(result: &HandlerResult) -> StatusCode {
    match result {
        Ok(answer) => of_answer(answer),
        Err(error) => error_status(error),
    }
}

fn of_answer(answer: &ResponseBody) -> StatusCode {
    match answer {
        ResponseBody::NoContent => StatusCode::NO_CONTENT,
        ResponseBody::Logical(Logical { status: Some(status), .. })
        | ResponseBody::Http(HttpResponse { status, .. }) => {
            StatusCode::from_u16(*status).unwrap_or(StatusCode::BAD_REQUEST)
        }
        ResponseBody::Logical(_)
        | ResponseBody::KvVersion(_)
        | ResponseBody::Raw(_)
        | ResponseBody::Text { .. }
        | ResponseBody::Download(_) => StatusCode::OK,
        ResponseBody::NotFound(_) => StatusCode::NOT_FOUND,
        ResponseBody::Redirect { .. } => StatusCode::TEMPORARY_REDIRECT,
        ResponseBody::Health { state, code, .. } => {
            let code = code.unwrap_or(match state {
                HealthState::Active => 200,
                HealthState::Standby => 429,
                HealthState::Uninitialized => 501,
                HealthState::Sealed => 503,
                HealthState::Failed => 500,
                HealthState::Unhealthy => 474,
                HealthState::Removed => 530,
            });
            StatusCode::from_u16(code).unwrap_or(StatusCode::BAD_REQUEST)
        }
    }
}

/// Returns the HTTP status code for an error.
pub fn error_status(error: &ApiError) -> StatusCode {
    match error {
        ApiError::Invalid(_) | ApiError::Malformed | ApiError::Refused(_) => StatusCode::BAD_REQUEST,
        ApiError::InvalidToken | ApiError::PermissionDenied | ApiError::Forbidden(_) => StatusCode::FORBIDDEN,
        ApiError::NotFound
        | ApiError::NotFoundBecause(_)
        | ApiError::EnterpriseOnly
        | ApiError::NoRoute(_)
        | ApiError::UnsupportedPath { .. } => StatusCode::NOT_FOUND,
        ApiError::UnsupportedOperation { .. } | ApiError::MethodNotAllowed => StatusCode::METHOD_NOT_ALLOWED,
        ApiError::OutcomeUnknown | ApiError::OutcomeUnknownBecause(_) => StatusCode::CONFLICT,
        ApiError::TooLarge(_) | ApiError::BodyTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        ApiError::TooManyRequests(_) | ApiError::RateLimited { .. } | ApiError::TooManyLeases { .. } => {
            StatusCode::TOO_MANY_REQUESTS
        }
        ApiError::PreconditionFailed(_) => StatusCode::PRECONDITION_FAILED,
        ApiError::UnsupportedMediaType(_) => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        ApiError::Internal(_) => StatusCode::INTERNAL_SERVER_ERROR,
        ApiError::DiskFull(_) => StatusCode::INSUFFICIENT_STORAGE,
        ApiError::Sealed
        | ApiError::NoLeader
        | ApiError::NoLeaderBecause(_)
        | ApiError::LeaderOnly
        | ApiError::Busy(_)
        | ApiError::Key(KeyErrorCode::Unavailable, _) => StatusCode::SERVICE_UNAVAILABLE,
        ApiError::Key(..) | ApiError::InvalidWithData(..) => StatusCode::BAD_REQUEST,
    }
}

/// Returns the texts for the JSON field `errors` in the response to a failed request.
///
/// As in Vault, errors of policies, routing and engines are formatted as a list of one. All others
/// are plain text.
pub fn errors(error: &ApiError) -> Vec<String> {
    match error {
        ApiError::Malformed | ApiError::NotFound | ApiError::MethodNotAllowed => Vec::new(),
        ApiError::Refused(_)
        | ApiError::PermissionDenied
        | ApiError::TooManyLeases { .. }
        | ApiError::UnsupportedPath { authenticated: true }
        | ApiError::UnsupportedOperation { authenticated: true } => {
            vec![format!("1 error occurred:\n\t* {error}\n\n")]
        }
        // `vault agent` recognizes this text and logs in again.
        ApiError::InvalidToken => {
            vec!["2 errors occurred:\n\t* permission denied\n\t* invalid token\n\n".to_owned()]
        }
        other => vec![other.to_string()],
    }
}

/// Returns the seconds for the `Retry-After` header. `None` if the response has none.
pub fn retry_after_s(error: &ApiError) -> Option<u32> {
    match error {
        ApiError::NoLeader | ApiError::NoLeaderBecause(_) | ApiError::LeaderOnly | ApiError::Busy(_) => {
            Some(1)
        }
        ApiError::RateLimited { retry_after_s, .. } => Some(*retry_after_s),
        _ => None,
    }
}

/// Returns the value of the `X-Keystead-Error` header. `None` if the response has none.
pub fn error_code(error: &ApiError) -> Option<&'static str> {
    let ApiError::Key(code, _) = error else { return None };
    Some(match code {
        KeyErrorCode::NotFound => "key-not-found",
        KeyErrorCode::Exists => "key-exists",
        KeyErrorCode::Disabled => "key-disabled",
        KeyErrorCode::PendingDeletion => "key-pending-deletion",
        KeyErrorCode::InvalidCiphertext => "invalid-ciphertext",
        KeyErrorCode::WrongUsage => "wrong-key-usage",
        KeyErrorCode::Unavailable => "key-unavailable",
    })
}
