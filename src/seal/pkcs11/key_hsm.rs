//! `key_hsm "pkcs11"`: the node's side of an HSM that holds transit keys.
//!
//! Each HSM has its own queue and its own helper processes. So a slow or lost HSM delays only the
//! requests for its keys. A process starts when a request needs it, also after a failure.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keystead_keys::{Error, Hsm, HsmCipher, HsmPublicKey, HsmScheme, KeyType, Secret};
use keystead_limits::{FairQueue, Permit, QueueFull};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::GENERATE_TIMEOUTS;
use super::connector::{ConnectError, Connector};
use super::helper_process::{HelperError, HelperProcess};
use super::objects::object_label;
use super::protocol::{Failure, HelperReply, HelperRequest, HsmTokenFacts, ObjectCall};
use super::refused_pin::RefusedPin;
use crate::config::KeyHsmConfig;
use crate::seal::SealError;
use crate::secret::random_array;

/// Number of times that a failed login is repeated before an outage begins.
const LOGIN_RETRIES: u32 = 3;
/// Time after a failure in which no new process is started for the same reason.
const PAUSE: Duration = Duration::from_secs(1);

/// The HSMs for transit keys that this node's configuration names.
#[derive(Clone, Default)]
pub struct KeyHsms(BTreeMap<String, Arc<KeyHsm>>);

impl KeyHsms {
    /// Creates the HSMs of the configuration, without connecting to them.
    ///
    /// `data_dir` is where a rejected PIN is recorded.
    /// `program` is [`current_program`](super::current_program).
    #[must_use]
    pub fn new(configs: &[KeyHsmConfig], data_dir: Option<&Path>, program: &Path) -> Self {
        let create = |config: &KeyHsmConfig| {
            let hsm = KeyHsm {
                name: config.name.clone(),
                connector: Connector {
                    title: format!("HSM \"{}\"", config.name),
                    config: config.pkcs11.clone(),
                    program: program.to_owned(),
                    refused: RefusedPin::of_key_hsm(data_dir, &config.name),
                },
                turns: Turns::new(config.max_parallel),
                idle: Mutex::default(),
                login: tokio::sync::Mutex::default(),
                outage: Mutex::default(),
            };
            (config.name.clone(), Arc::new(hsm))
        };
        Self(configs.iter().map(create).collect())
    }

    /// Returns the HSM with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<KeyHsm>> {
        self.0.get(name)
    }

    /// Returns all HSMs, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &KeyHsm> {
        self.0.values().map(Arc::as_ref)
    }
}

impl std::fmt::Debug for KeyHsms {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// A PKCS#11 token that holds transit keys.
pub struct KeyHsm {
    name: String,
    connector: Connector,
    turns: Turns,
    /// Helper processes that are logged in, and that no request uses.
    idle: Mutex<Vec<Connection>>,
    /// Held during a login, so that a wrong PIN is tried only once.
    login: tokio::sync::Mutex<()>,
    /// Time and reason of the last failure of the whole HSM. `None` after a successful call.
    outage: Mutex<Option<(Instant, String)>>,
}

/// The queues of an HSM, in which client addresses take turns.
struct Turns {
    all: Arc<FairQueue>,
    /// Requests without a token wait here first. So a flood of them, even from many addresses or
    /// through the same proxy, occupies only half of the HSM, and no place of other requests.
    public: Arc<FairQueue>,
}

impl Turns {
    fn new(max_parallel: usize) -> Self {
        Self { all: FairQueue::new(max_parallel), public: FairQueue::new(max_parallel.div_ceil(2)) }
    }

    async fn wait(
        &self,
        client: &str,
        is_public: bool,
        limit: Duration,
    ) -> Result<(Permit, Option<Permit>), QueueFull> {
        let public = if is_public { Some(self.public.acquire_within(client, limit).await?) } else { None };
        Ok((self.all.acquire_within(client, limit).await?, public))
    }
}

/// A helper process that is logged in.
struct Connection {
    process: HelperProcess,
    /// Until this time, a failed call is not repeated in a new process, because that did not help.
    keep_until: Instant,
}

impl KeyHsm {
    /// Logs in with a new helper process, and returns information about the token.
    ///
    /// # Errors
    /// Why the token cannot be used.
    pub async fn test_login(&self) -> Result<HsmTokenFacts, SealError> {
        let _login = self.login.lock().await;
        self.log_in().await.map(|(_, token)| token)
    }

    /// Waits for a turn, and runs `work` on a separate thread. There it can call the methods of [`Hsm`].
    ///
    /// `client` is an `address:port`, and `is_public` says that its request needs no token.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the HSM is busy for too long.
    ///
    /// # Cancel safety
    /// Work that has started runs to its end.
    pub async fn run<T: Send + 'static>(
        &self,
        client: &str,
        is_public: bool,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let busy = || {
            self.count("queue", "unavailable");
            Error::Unavailable(self.connector.with_name("too many requests are waiting; try again"))
        };
        let turn =
            self.turns.wait(client, is_public, self.connector.config.timeout).await.map_err(|_| busy())?;
        let result = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        result.await.map_err(|_| Error::Internal("the work with an HSM key did not finish".to_owned()))
    }

    fn call(&self, operation: &'static str, id: &[u8], call: ObjectCall) -> Result<HelperReply, Error> {
        let started = Instant::now();
        let reply = Handle::current().block_on(self.send(&HelperRequest::Object(id.to_vec(), call)));
        let result = match &reply {
            Err(Error::Unavailable(_)) => "unavailable",
            Err(_) | Ok(HelperReply::BadCiphertext) => "refused",
            Ok(_) => "ok",
        };
        self.count(operation, result);
        metrics::histogram!("keystead_hsm_call_seconds", "hsm" => self.name.clone())
            .record(started.elapsed());
        reply
    }

    /// Sends a request. If it fails in a process that worked before, it is repeated in a new one.
    async fn send(&self, request: &HelperRequest) -> Result<HelperReply, Error> {
        let is_generate = matches!(request, HelperRequest::Object(_, ObjectCall::Generate(_)));
        let within = self.connector.config.timeout * if is_generate { GENERATE_TIMEOUTS } else { 1 };
        let mut old = self.idle.lock().pop();
        loop {
            let is_new = old.is_none();
            let mut connection = match old.take() {
                Some(connection) => connection,
                None => self.connect().await?,
            };
            let result = match connection.process.exchange(request, within).await {
                // A module that has lost its token shows no objects. A new login proves that it is there.
                Ok(HelperReply::NothingToDestroy) if !is_new => continue,
                Ok(HelperReply::Failed(Failure::NeedsOperator(text))) => {
                    Err(Error::Invalid(self.connector.with_name(&text)))
                }
                Ok(HelperReply::Failed(
                    Failure::Unavailable(text) | Failure::WrongKey(text) | Failure::PinRefused(text),
                )) => {
                    if is_new {
                        tracing::warn!(hsm = self.name, reason = text, "a call to an HSM failed");
                        connection.keep_until = Instant::now() + PAUSE;
                    } else if connection.keep_until <= Instant::now() {
                        continue;
                    }
                    Err(Error::Unavailable(self.connector.with_name(&text)))
                }
                Ok(reply) => {
                    if self.outage.lock().take().is_some() {
                        tracing::info!(hsm = self.name, "an HSM is available again");
                    }
                    Ok(reply)
                }
                Err(HelperError::Disconnected(_)) if !is_new => continue,
                Err(lost) => {
                    let text = self.connector.end_unresponsive(connection.process, lost).await;
                    return Err(self.begin_outage(self.connector.with_name(&text)));
                }
            };
            self.idle.lock().push(connection);
            return result;
        }
    }

    async fn connect(&self) -> Result<Connection, Error> {
        let _login = self.login.lock().await;
        if let Some((_, text)) = self.outage.lock().as_ref().filter(|(at, _)| at.elapsed() < PAUSE) {
            return Err(Error::Unavailable(text.clone()));
        }
        match self.log_in().await {
            Ok((process, _)) => Ok(Connection { process, keep_until: Instant::now() }),
            Err(error) => Err(self.begin_outage(error.to_string())),
        }
    }

    /// Logs in, with several attempts if the HSM worked so far.
    ///
    /// SoftHSM can fail a login, or hide its token, while another process logs in. A refused PIN
    /// and a hung module get no second attempt.
    async fn log_in(&self) -> Result<(HelperProcess, HsmTokenFacts), SealError> {
        let mut retries = if self.outage.lock().is_none() { LOGIN_RETRIES } else { 0 };
        loop {
            match self.connector.connect().await {
                Ok(connected) => return Ok(connected),
                Err(ConnectError::Failed(SealError::Unavailable(reason))) if retries > 0 => {
                    tracing::debug!(hsm = self.name, reason, "a login to an HSM is repeated");
                }
                Err(ConnectError::Failed(error)) => return Err(error),
                Err(ConnectError::Lost(text)) => return Err(self.connector.unavailable(&text)),
            }
            retries -= 1;
            // The pause is random, so that two nodes do not meet again.
            sleep(Duration::from_millis((random_array::<1>()[0] % 64).into())).await;
        }
    }

    /// Ends the idle processes, so that waiting requests fail at once with the same reason.
    fn begin_outage(&self, text: String) -> Error {
        self.idle.lock().clear();
        let before = self.outage.lock().replace((Instant::now(), text.clone()));
        if before.is_none_or(|(_, before)| before != text) {
            tracing::warn!(hsm = self.name, reason = text, "an HSM is unavailable, and so are its keys");
        }
        Error::Unavailable(text)
    }

    fn output(&self, reply: HelperReply) -> Result<Secret, Error> {
        match reply {
            HelperReply::Output(bytes) => Ok(Secret::new(bytes.to_vec())),
            _ => Err(self.unexpected_reply()),
        }
    }

    fn unexpected_reply(&self) -> Error {
        Error::Internal(self.connector.unexpected_reply().to_string())
    }

    fn count(&self, operation: &'static str, result: &'static str) {
        let hsm = self.name.clone();
        metrics::counter!("keystead_hsm_calls_total", "hsm" => hsm, "operation" => operation, "result" => result)
            .increment(1);
    }
}

/// These methods block, so only the work of [`KeyHsm::run`] may call them.
impl Hsm for KeyHsm {
    fn name(&self) -> &str {
        &self.name
    }

    fn generate(&self, id: &[u8], key_type: KeyType) -> Result<HsmPublicKey, Error> {
        let HelperReply::PublicKey(key) = self.call("generate", id, ObjectCall::Generate(key_type))? else {
            return Err(self.unexpected_reply());
        };
        tracing::info!(hsm = self.name, label = object_label(id), %key_type, "a key was created in an HSM");
        Ok(key)
    }

    fn destroy(&self, id: &[u8]) -> Result<(), Error> {
        if matches!(self.call("destroy", id, ObjectCall::Destroy)?, HelperReply::Done) {
            tracing::info!(hsm = self.name, label = object_label(id), "a key was destroyed in an HSM");
        }
        Ok(())
    }

    fn encrypt(&self, id: &[u8], cipher: HsmCipher, plaintext: &[u8]) -> Result<Secret, Error> {
        self.output(self.call("encrypt", id, ObjectCall::Encrypt(cipher, plaintext.to_vec().into()))?)
    }

    fn decrypt(&self, id: &[u8], cipher: HsmCipher, ciphertext: &[u8]) -> Result<Option<Secret>, Error> {
        match self.call("decrypt", id, ObjectCall::Decrypt(cipher, ciphertext.to_vec()))? {
            HelperReply::BadCiphertext => Ok(None),
            reply => self.output(reply).map(Some),
        }
    }

    fn sign(&self, id: &[u8], scheme: HsmScheme, input: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(self.output(self.call("sign", id, ObjectCall::Sign(scheme, input.to_vec()))?)?.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flood_delays_another_request_by_two_calls_at_most() {
        const CALL: Duration = Duration::from_millis(10);
        for (flooder, is_public) in [("10.0.0.1:1", true), ("10.0.0.2:1", false)] {
            let turns = Turns::new(1);
            let call = async |client, is_public| {
                let started = Instant::now();
                let _turn = turns.wait(client, is_public, Duration::from_secs(60)).await?;
                let waited = started.elapsed();
                sleep(CALL).await;
                Ok::<_, QueueFull>(waited)
            };
            let (_, waited) = tokio::join!(join_all((0..700).map(|_| call(flooder, is_public))), async {
                sleep(CALL / 2).await;
                call("10.0.0.1:2", false).await
            });
            assert!(waited.unwrap() <= 2 * CALL);
        }
    }
}
