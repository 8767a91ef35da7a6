//! The error of all operations.

/// Why an operation failed. The message is for the client, and never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request is wrong.
    #[error("{0}")]
    Invalid(String),
    /// The ciphertext is malformed or altered, or belongs to another key, version or context.
    #[error("{0}")]
    InvalidCiphertext(String),
    /// The type or the usage of the key does not allow the operation.
    #[error("{0}")]
    WrongUsage(String),
    /// The key is disabled.
    #[error("{0}")]
    Disabled(String),
    /// The deletion of the key is scheduled.
    #[error("{0}")]
    PendingDeletion(String),
    /// The key material is out of reach. The client can try again later.
    #[error("{0}")]
    Unavailable(String),
    /// A record is damaged, or a library failed.
    #[error("{0}")]
    Internal(String),
}

impl Error {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }

    pub(crate) fn ciphertext(message: impl Into<String>) -> Self {
        Self::InvalidCiphertext(message.into())
    }

    /// Returns a converter for the failure of a library call that has valid input.
    pub(crate) fn failed_to<E>(action: &'static str) -> impl Fn(E) -> Self {
        move |_| Self::Internal(format!("failed to {action}"))
    }
}

/// Returns `Error::Invalid` with a formatted message, unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err($crate::Error::Invalid(format!($($message)+)));
        }
    };
}
pub(crate) use ensure;
