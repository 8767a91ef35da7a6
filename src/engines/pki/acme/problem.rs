//! The errors of ACME: problem documents (RFC 8555, section 6.7).

use bincode::{Decode, Encode};
use serde::Serialize;
use serde_json::{Value, json};

use crate::{framework::jws, logical::ApiError};

/// Maximum length of the text of a problem. It can quote a client, and failed challenges store it.
const MAX_DETAIL_CHARS: usize = 500;

/// The type of a problem. It is stored, so new variants belong at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Kind {
    AccountDoesNotExist,
    AlreadyRevoked,
    #[serde(rename = "badCSR")]
    BadCsr,
    BadNonce,
    BadPublicKey,
    BadRevocationReason,
    BadSignatureAlgorithm,
    Connection,
    Dns,
    ExternalAccountRequired,
    IncorrectResponse,
    InvalidContact,
    Malformed,
    OrderNotReady,
    RateLimited,
    RejectedIdentifier,
    ServerInternal,
    Tls,
    Unauthorized,
    UnsupportedIdentifier,
}

impl Kind {
    /// Creates a problem of this type.
    pub fn because(self, detail: impl AsRef<str>) -> Problem {
        let status = match self {
            Self::Unauthorized | Self::ExternalAccountRequired => 401,
            Self::OrderNotReady => 403,
            Self::RateLimited => 429,
            Self::ServerInternal => 500,
            _ => 400,
        };
        Problem { kind: self, status, detail: detail.as_ref().chars().take(MAX_DETAIL_CHARS).collect() }
    }

    /// Fails with a problem of this type.
    pub fn fail<T, E: From<Problem>>(self, detail: impl AsRef<str>) -> Result<T, E> {
        Err(self.because(detail).into())
    }

    /// Returns the last part of the URN.
    pub fn name(self) -> String {
        json!(self).as_str().unwrap_or_default().to_owned()
    }
}

/// Why a request was refused, or a challenge has failed.
#[derive(Debug, Clone, Encode, Decode)]
pub(super) struct Problem {
    pub kind: Kind,
    pub status: u16,
    pub detail: String,
}

impl Problem {
    /// The problem for an object that does not exist, or belongs to another account.
    pub fn not_found(what: &str) -> Self {
        Self { status: 404, ..Kind::Malformed.because(format!("{what} does not exist")) }
    }

    pub fn to_json(&self) -> Value {
        let urn = format!("urn:ietf:params:acme:error:{}", self.kind.name());
        let mut document = json!({ "type": urn, "detail": self.detail });
        if self.kind == Kind::BadSignatureAlgorithm {
            document["algorithms"] = json!(jws::algorithm_names());
        }
        document
    }
}

/// Why a handler has no regular response.
pub(super) enum Error {
    /// The client gets this problem. The writes so far are committed, such as that of the nonce.
    Problem(Problem),
    /// The pipeline gets this error. It can also be the request for slow work.
    Vault(ApiError),
}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        Self::Problem(problem)
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        Self::Vault(error)
    }
}
