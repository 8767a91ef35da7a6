//! The error of a command, and the function that prints it.

use super::{Invocation, RequestError};
use crate::{client::Cause, server::CommandError};

/// The result of a command, or of one of its steps.
pub type Outcome<T = ()> = Result<T, Error>;

/// Why a command ends without success: a message and the exit code.
#[derive(Default)]
pub struct Error {
    /// `None` if the output of the command explains the exit code.
    message: Option<String>,
    code: i32,
    /// Whether the message is a request that was not sent. It goes to stdout, with exit code 0.
    is_preview: bool,
    /// Why the connection failed. The remedy is printed below the message.
    cause: Option<Cause>,
    advice: Option<String>,
}

impl Error {
    /// Creates an error with exit code 1.
    pub fn new(message: impl Into<String>) -> Error {
        Error { message: Some(message.into()), code: 1, ..Error::default() }
    }

    /// Creates an error without a message. See [`exit`].
    pub fn silent(code: i32) -> Error {
        Error { code, ..Error::default() }
    }

    /// Creates the error of an API call, with exit code 2. `context` names the failed operation.
    pub fn api(context: &str, error: &RequestError) -> Error {
        let cause = match error {
            RequestError::NotSent(text) => return Error { is_preview: true, ..Error::new(text) },
            RequestError::Client(error) => error.known_cause(),
            _ => None,
        };
        let colon = if context.is_empty() { "" } else { ": " };
        Error { code: 2, cause, ..Error::new(format!("{context}{colon}{error}")) }
    }

    /// Replaces the exit code.
    pub fn with_code(self, code: i32) -> Error {
        Error { code, ..self }
    }

    /// Sets the paragraph below the message, which says what to do.
    pub fn with_advice(self, advice: Option<String>) -> Error {
        Error { advice, ..self }
    }

    /// The exit code of the command.
    pub fn code(&self) -> i32 {
        if self.is_preview { 0 } else { self.code }
    }
}

impl From<String> for Error {
    fn from(message: String) -> Error {
        Error::new(message)
    }
}

impl From<CommandError> for Error {
    fn from(CommandError(message): CommandError) -> Error {
        Error::new(message)
    }
}

/// Ends a command with an exit code that needs no message, such as 2 for "sealed".
pub fn exit(code: i32) -> Outcome {
    if code == 0 { Ok(()) } else { Err(Error::silent(code)) }
}

/// Conversion of the result of an API call.
pub trait Context<T> {
    /// Converts the error with [`Error::api`].
    fn context(self, context: &str) -> Outcome<T>;
}

impl<T> Context<T> for Result<T, RequestError> {
    fn context(self, context: &str) -> Outcome<T> {
        self.map_err(|error| Error::api(context, &error))
    }
}

impl Invocation<'_, '_> {
    /// Prints the error of `outcome`, if it has one, and returns the exit code.
    /// A command calls this only if it continues after the error.
    #[must_use]
    pub fn report(&mut self, outcome: Outcome) -> i32 {
        let Err(error) = outcome else { return 0 };
        match &error.message {
            Some(text) if error.is_preview => self.ui.output(text),
            Some(text) => self.ui.error(text),
            None => {}
        }
        let hint = error.cause.and_then(|cause| self.connection_hint(cause));
        for advice in hint.iter().chain(&error.advice) {
            self.ui.error(&format!("\n{advice}"));
        }
        error.code()
    }

    /// Returns the remedy for a server that does not respond or whose certificate is not accepted.
    fn connection_hint(&self, cause: Cause) -> Option<String> {
        let program = self.program.command();
        let has_address = self.settings().address().is_some();
        Some(match cause {
            Cause::UnknownIssuer => {
                "Set -ca-cert or VAULT_CACERT to the file with the CA certificate of the server.".to_owned()
            }
            Cause::WrongName => "Use an address that the certificate names, or set -tls-server-name or \
                                 VAULT_TLS_SERVER_NAME to one of its names."
                .to_owned(),
            Cause::NotValidNow => format!(
                "Replace the certificate of the server, or correct the clock of this machine. Until then, \
                 `{program} status -tls-skip-verify` shows the state of the server."
            ),
            Cause::NoTls => "The server speaks HTTP: use an address that begins with http://.".to_owned(),
            Cause::NoHttps => {
                "This is not the port for clients. Use that of the API, normally 8200.".to_owned()
            }
            Cause::Refused if !has_address => "Is a server running? VAULT_ADDR is not set.".to_owned(),
            Cause::Refused => return None,
        })
    }
}
