//! Errors of test steps.

use std::{path::PathBuf, time::Duration};

/// Why a step of a test failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or process operation failed.
    #[error("{what}: {source}")]
    Io {
        /// The operation.
        what: String,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// The executable does not exist.
    #[error("{0} does not exist: build it first, or set KEYSTEAD_BIN")]
    NoBinary(PathBuf),
    /// A certificate could not be created or read.
    #[error("certificates: {0}")]
    Tls(#[from] keystead_tls::Error),
    /// The request was certainly not sent.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The connection was lost. The request may have been executed.
    #[error("response lost: {0}")]
    Lost(String),
    /// The time limit expired. The request may have been executed.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// The response has an unexpected status.
    #[error("{request}: {status} {body}")]
    Status {
        /// Method and path.
        request: String,
        /// The status.
        status: u16,
        /// The body, shortened.
        body: String,
    },
    /// A condition was not met in time.
    #[error("waited {waited:?} for {what}; last seen: {last}")]
    Deadline {
        /// The condition.
        what: String,
        /// The time since the start of the wait.
        waited: Duration,
        /// The last observed state.
        last: String,
    },
    /// A process ended unexpectedly.
    #[error("{name} ended with {status}; the end of its log:\n{log}")]
    Ended {
        /// Name of the process.
        name: String,
        /// Its exit status.
        status: String,
        /// The last lines of its log.
        log: String,
    },
    /// A guarantee was violated, or a test cannot continue.
    #[error("{0}")]
    Broken(String),
}

/// Result of a test step.
pub type Result<T> = std::result::Result<T, Error>;

impl Error {
    /// Converts an error of the operating system. `what` describes the failed operation.
    pub fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }

    /// Returns whether the failed request may have been executed.
    pub fn outcome_unknown(&self) -> bool {
        match self {
            Self::Lost(_) | Self::Timeout(_) => true,
            // 409 is the server's "outcome unknown". A 5xx does not exclude it either.
            Self::Status { status, .. } => *status == 409 || *status >= 500,
            _ => false,
        }
    }
}
