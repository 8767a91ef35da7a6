//! Starts helper processes that are logged in to a PKCS#11 token, without ever locking its PIN.

use std::path::PathBuf;

use super::helper_process::{HelperError, HelperProcess};
use super::protocol::{Failure, HelperReply, HelperRequest, HsmTokenFacts, TokenConfig};
use super::refused_pin::RefusedPin;
use crate::config::Pkcs11Config;
use crate::seal::SealError;
use crate::secret::SecretBytes;

/// Connects and logs in to one PKCS#11 token, for a seal or for transit keys.
pub(super) struct Connector {
    /// Start of every message, such as `seal "zone-a"`.
    pub(super) title: String,
    pub(super) config: Pkcs11Config,
    /// The executable of the helper process.
    pub(super) program: PathBuf,
    pub(super) refused: RefusedPin,
}

/// The reason why the login to a token failed.
pub(super) enum ConnectError {
    /// The token or the configuration does not permit it.
    Failed(SealError),
    /// The helper process did not reply. Contains the reason.
    Lost(String),
}

impl From<SealError> for ConnectError {
    fn from(error: SealError) -> Self {
        Self::Failed(error)
    }
}

impl Connector {
    /// Starts a helper process, opens the token and logs in.
    ///
    /// Calls must not overlap, because each of them could try a wrong PIN.
    pub(super) async fn connect(&self) -> Result<(HelperProcess, HsmTokenFacts), ConnectError> {
        let pin = self.config.pin.read().map_err(|text| self.needs_operator(&text))?;
        let mut process = HelperProcess::start(&self.program, &pin)
            .map_err(|error| self.unavailable(&format!("cannot start the helper process: {error}")))?;
        let within = self.config.timeout;
        let token = match process.exchange(&HelperRequest::Open(TokenConfig::new(&self.config)), within).await
        {
            Ok(HelperReply::Opened(token)) => token,
            other => return Err(self.end(process, other).await),
        };
        self.check_before_login(&token)?;
        let was_refused = self.refused.contains(&token.serial, &pin).map_err(|error| {
            self.needs_operator(&format!("cannot read the record of refused PINs: {error}"))
        })?;
        if was_refused {
            let text = format!(
                "token {} refused the PIN before; to avoid locking the token, it is not tried again; {}",
                token.serial,
                self.refused.remedy()
            );
            return Err(self.needs_operator(&text).into());
        }
        let login = HelperRequest::Login(SecretBytes::from(pin.expose().as_bytes().to_vec()));
        let reply = process.exchange(&login, within).await;
        if matches!(reply, Ok(HelperReply::Done)) {
            if let Err(error) = self.refused.clear() {
                tracing::warn!(%error, "{}: cannot remove the record of a refused PIN", self.title);
            }
            return Ok((process, token));
        }
        if matches!(reply, Ok(HelperReply::Failed(Failure::PinRefused(_))))
            && let Err(error) = self.refused.record(&token.serial, &pin)
        {
            tracing::error!(%error, "{}: cannot record the refused PIN: a restart will try it again", self.title);
        }
        Err(self.end(process, reply).await)
    }

    /// Returns an error if a login with a wrong PIN could lock the token.
    fn check_before_login(&self, token: &HsmTokenFacts) -> Result<(), SealError> {
        let HsmTokenFacts { label, serial, .. } = token;
        if token.pin_locked {
            let text =
                format!("token \"{label}\" ({serial}) is locked; its security officer must set a new PIN");
            return Err(self.needs_operator(&text));
        }
        if token.pin_final_try {
            let text = format!(
                "one more wrong PIN would lock token \"{label}\" ({serial}), so no login is attempted; log in once with \
                 the right PIN and the vendor's tool"
            );
            return Err(self.needs_operator(&text));
        }
        if !token.pin_initialized {
            let text =
                format!("token \"{label}\" ({serial}) has no user PIN; its security officer must set one");
            return Err(self.needs_operator(&text));
        }
        Ok(())
    }

    /// Ends a process that did not give the expected reply.
    async fn end(&self, process: HelperProcess, reply: Result<HelperReply, HelperError>) -> ConnectError {
        let error = match reply {
            Ok(HelperReply::Failed(failure)) => self.fault(failure),
            Ok(_) => self.unexpected_reply(),
            Err(lost) => return ConnectError::Lost(self.end_unresponsive(process, lost).await),
        };
        process.end().await;
        error.into()
    }

    /// Ends a process that did not reply, and returns the reason.
    pub(super) async fn end_unresponsive(&self, process: HelperProcess, lost: HelperError) -> String {
        match (lost, process.end().await) {
            (HelperError::Timeout, _) => {
                format!("the module did not answer within {:?}; its process was killed", self.config.timeout)
            }
            (HelperError::Disconnected(_), Some(how)) => format!("the module ended its process: {how}"),
            (HelperError::Disconnected(error), None) => format!("the helper process was lost: {error}"),
        }
    }

    pub(super) fn fault(&self, failure: Failure) -> SealError {
        match failure {
            Failure::Unavailable(text) => self.unavailable(&text),
            Failure::NeedsOperator(text) => self.needs_operator(&text),
            Failure::WrongKey(text) => SealError::WrongKey(self.with_name(&text)),
            Failure::PinRefused(text) => {
                self.needs_operator(&format!("{text}; the PIN is not tried again: {}", self.refused.remedy()))
            }
        }
    }

    pub(super) fn unavailable(&self, text: &str) -> SealError {
        SealError::Unavailable(self.with_name(text))
    }

    pub(super) fn needs_operator(&self, text: &str) -> SealError {
        SealError::NeedsOperator(self.with_name(text))
    }

    pub(super) fn unexpected_reply(&self) -> SealError {
        self.unavailable("the helper process sent an unexpected reply")
    }

    pub(super) fn with_name(&self, text: &str) -> String {
        format!("{}: {text}", self.title)
    }
}
