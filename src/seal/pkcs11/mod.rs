//! `seal "pkcs11"`: an HSM or another PKCS#11 token (OASIS, version 2.40) encrypts the KEK.
//!
//! The PKCS#11 module runs in a helper process ([`serve_helper`], the same executable).
//! A process that does not respond is killed. After a crash, or when the token is available again,
//! a new process is started, because most modules do not recover by themselves.
//!
//! [`Pkcs11Seal`] is the node's side. Calls run one at a time, each with a deadline. If a call fails in
//! a process that worked before, it is repeated once in a new process.
//!
//! Reading order:
//! `protocol` (messages), `helper_process` and `connector` (the node's side), `helper` (the other
//! side), `token` and `keys` (operations on the token), `blob` (the result), `error`, `refused_pin`.
//!
//! Transit keys in an HSM use the same helper: `key_hsm` is the node's side, `objects` the other.

mod blob;
mod connector;
mod error;
mod helper;
mod helper_process;
mod key_hsm;
mod keys;
mod objects;
mod protocol;
mod refused_pin;
mod token;

use std::path::{Path, PathBuf};
use std::time::Duration;

use keystead_raft::BoxFuture;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, timeout};

pub use helper::{HELPER_ROLE, serve as serve_helper};
pub use key_hsm::{KeyHsm, KeyHsms};
pub use objects::object_label;
pub use protocol::{HsmKeyFacts, HsmTokenFacts};

use super::config::SealKind;
use super::{AutoSeal, SealError, SealReport, SealedKek};
use crate::config::Pkcs11Config;
use crate::secret::{Kek, SecretBytes};
use connector::{ConnectError, Connector};
use helper_process::{HelperError, HelperProcess};
use protocol::{Failure, HelperReply, HelperRequest};
use refused_pin::RefusedPin;

/// Maximum number of waiting calls. Further calls fail immediately.
const QUEUE_LEN: usize = 32;

/// Factor by which the timeout is longer when a key is created.
/// An RSA key takes seconds on small devices.
const GENERATE_TIMEOUTS: u32 = 6;

const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const LONGEST_BACKOFF: Duration = Duration::from_secs(5);

/// Returns the path of the running executable, even if its file was replaced.
/// Helper processes use it.
#[must_use]
pub fn current_program() -> PathBuf {
    PathBuf::from("/proc/self/exe")
}

/// An auto seal whose key is on a PKCS#11 token, such as an HSM.
pub struct Pkcs11Seal {
    name: String,
    connector: Connector,
    queue: Semaphore,
    state: Mutex<State>,
}

/// State that only one call at a time uses.
#[derive(Default)]
struct State {
    process: Option<HelperProcess>,
    token: Option<HsmTokenFacts>,
    /// Number of helper processes that failed since the last successful call.
    lost: u32,
    /// Earliest time to start the next helper process.
    not_before: Option<Instant>,
}

impl Pkcs11Seal {
    /// Creates the seal. The first call starts the helper process.
    ///
    /// `data_dir` is where a rejected PIN is recorded.
    /// `program` is [`current_program`], except in tests.
    #[must_use]
    pub fn new(name: &str, config: Pkcs11Config, data_dir: Option<&Path>, program: PathBuf) -> Self {
        Self {
            name: name.to_owned(),
            connector: Connector {
                title: format!("seal \"{name}\""),
                config,
                program,
                refused: RefusedPin::new(data_dir, name),
            },
            queue: Semaphore::new(QUEUE_LEN),
            state: Mutex::default(),
        }
    }

    /// Returns information about the PKCS#11 token and its wrapping key.
    ///
    /// # Errors
    /// As the methods of [`AutoSeal`].
    pub async fn facts(&self) -> Result<(HsmTokenFacts, HsmKeyFacts), SealError> {
        let key = match self.call(HelperRequest::Facts).await? {
            HelperReply::Facts(key) => key,
            _ => return Err(self.connector.unexpected_reply()),
        };
        let token = self.state.lock().await.token.clone().unwrap_or_default();
        Ok((token, key))
    }

    /// Creates a wrapping key on the PKCS#11 token if there is none, or always with `rotate`.
    ///
    /// # Errors
    /// As the methods of [`AutoSeal`].
    pub async fn generate(&self, rotate: bool) -> Result<(), SealError> {
        let HelperReply::Done = self.call(HelperRequest::Generate { rotate }).await? else {
            return Err(self.connector.unexpected_reply());
        };
        // Another node may have created a key at the same time.
        let (_, key) = self.facts().await?;
        if key.missing.is_empty() { Ok(()) } else { Err(self.connector.needs_operator(&key.missing)) }
    }

    /// Permits another login attempt after the PKCS#11 token rejected the PIN.
    ///
    /// # Errors
    /// If the record of the rejected PIN cannot be removed.
    pub fn forget_refused_pin(&self) -> Result<(), SealError> {
        let kept = |error| {
            self.connector.needs_operator(&format!("cannot remove the record of the refused PIN: {error}"))
        };
        self.connector.refused.clear().map_err(kept)
    }

    async fn call(&self, request: HelperRequest) -> Result<HelperReply, SealError> {
        let Ok(_place) = self.queue.try_acquire() else {
            return Err(self.connector.unavailable("too many calls are waiting for the token"));
        };
        match timeout(self.deadline(), self.call_in_turn(&request)).await {
            Ok(answered) => answered,
            Err(_) => Err(self.connector.unavailable("the token is still busy with earlier calls")),
        }
    }

    async fn call_in_turn(&self, request: &HelperRequest) -> Result<HelperReply, SealError> {
        let mut state = self.state.lock().await;
        let once_only = matches!(request, HelperRequest::Generate { .. });
        loop {
            let (mut process, is_new) = match state.process.take() {
                Some(process) => (process, false),
                None => (self.start(&mut state).await?, true),
            };
            // Until the process is put back, a cancelled call drops it, which kills it.
            let within = self.connector.config.timeout * if once_only { GENERATE_TIMEOUTS } else { 1 };
            let failure = match process.exchange(request, within).await {
                Ok(HelperReply::Failed(failure)) => failure,
                Ok(reply) => {
                    // The next call counts the keys in a new process: right after it created a key,
                    // SoftHSM does not show a key that another process created at the same time.
                    if once_only {
                        process.end().await;
                    } else {
                        state.process = Some(process);
                    }
                    (state.lost, state.not_before) = (0, None);
                    return Ok(reply);
                }
                Err(lost) => {
                    let hung = matches!(lost, HelperError::Timeout);
                    let fault = self.lost(&mut state, &self.connector.end_unresponsive(process, lost).await);
                    if is_new || once_only || hung {
                        return Err(fault);
                    }
                    continue;
                }
            };
            if let Failure::WrongKey(text) = failure {
                state.process = Some(process);
                return Err(SealError::WrongKey(self.connector.with_name(&text)));
            }
            process.end().await;
            if is_new || once_only {
                return Err(self.connector.fault(failure));
            }
        }
    }

    /// Starts a helper process that is logged in, unless the backoff forbids it.
    async fn start(&self, state: &mut State) -> Result<HelperProcess, SealError> {
        if let Some(wait) = state.not_before.and_then(|then| then.checked_duration_since(Instant::now())) {
            let text = format!("the module failed {} times; next attempt in {wait:.1?}", state.lost);
            return Err(self.connector.unavailable(&text));
        }
        match self.connector.connect().await {
            Ok((process, token)) => {
                state.token = Some(token);
                Ok(process)
            }
            Err(ConnectError::Failed(error)) => Err(error),
            Err(ConnectError::Lost(text)) => Err(self.lost(state, &text)),
        }
    }

    /// Counts a process that did not reply.
    /// The first restart is immediate, later ones have a backoff.
    fn lost(&self, state: &mut State, text: &str) -> SealError {
        state.lost = state.lost.saturating_add(1);
        if state.lost > 1 {
            let factor = 1_u32 << (state.lost - 2).min(10);
            state.not_before = Some(Instant::now() + (FIRST_BACKOFF * factor).min(LONGEST_BACKOFF));
        }
        tracing::warn!(seal = %self.name, "{text}");
        self.connector.unavailable(text)
    }
}

impl AutoSeal for Pkcs11Seal {
    fn name(&self) -> &str {
        &self.name
    }

    fn kind(&self) -> SealKind {
        SealKind::Pkcs11
    }

    /// Returns the time limit of a call.
    /// It is enough to open the token, to log in, and for the call with one repetition, or to
    /// create a key.
    fn deadline(&self) -> Duration {
        self.connector.config.timeout * (GENERATE_TIMEOUTS + 3)
    }

    fn encrypt<'a>(&'a self, kek: &'a Kek, aad: &'a [u8]) -> BoxFuture<'a, Result<SealedKek, SealError>> {
        Box::pin(async move {
            let request =
                HelperRequest::Encrypt { kek: SecretBytes::from(kek.expose().to_vec()), aad: aad.to_vec() };
            match self.call(request).await? {
                HelperReply::Sealed { key_id, blob } => Ok(SealedKek { key_id, blob }),
                _ => Err(self.connector.unexpected_reply()),
            }
        })
    }

    fn decrypt<'a>(&'a self, sealed: &'a SealedKek, aad: &'a [u8]) -> BoxFuture<'a, Result<Kek, SealError>> {
        Box::pin(async move {
            let request = HelperRequest::Decrypt { blob: sealed.blob.clone(), aad: aad.to_vec() };
            match self.call(request).await? {
                HelperReply::Kek(kek) if kek.len() == Kek::LEN => {
                    Ok(Kek::filled(|own| own.copy_from_slice(&kek)))
                }
                _ => Err(self.connector.unexpected_reply()),
            }
        })
    }

    fn random(&self, len: usize) -> BoxFuture<'_, Result<Option<SecretBytes>, SealError>> {
        Box::pin(async move {
            let len = u32::try_from(len).unwrap_or(u32::MAX);
            match self.call(HelperRequest::Random { len }).await? {
                HelperReply::Random(bytes) => Ok(Some(bytes)),
                HelperReply::NoRandom => Ok(None),
                _ => Err(self.connector.unexpected_reply()),
            }
        })
    }

    fn report(&self) -> BoxFuture<'_, Result<SealReport, SealError>> {
        Box::pin(async move {
            let (token, key) = self.facts().await?;
            if !key.missing.is_empty() {
                return Err(self.connector.needs_operator(&key.missing));
            }
            let description = format!(
                "{}, token \"{}\" ({}), key {} by {}",
                token.module, token.label, token.serial, key.key_id, key.mechanism
            );
            Ok(SealReport { description, key_id: key.key_id })
        })
    }

    fn check_files(&self) -> Result<(), SealError> {
        self.connector.config.pin.read().map(drop).map_err(|text| self.connector.needs_operator(&text))
    }

    fn prepare(&self) -> BoxFuture<'_, Result<(), SealError>> {
        Box::pin(async move {
            if self.connector.config.generate_key { self.generate(false).await } else { Ok(()) }
        })
    }
}
