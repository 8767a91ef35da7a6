//! The LDAP servers of a mount: failover between them, time limits, and the account for searches.

use std::{
    collections::HashMap,
    fmt::Display,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::timeout;

use super::{
    config::{self, Config},
    connection::{self, Connection, Server},
};
use crate::{
    framework::MountView,
    logical::ApiError,
    state::{Cacheable, FairQueue, preparing_client},
};

/// Time limit of one [`Question`], for all servers together.
const TOTAL_TIME: Duration = Duration::from_secs(30);
/// How long a question waits for a free connection.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_CONNECTIONS: usize = 32;
/// For this time after a failure, a server is asked last.
const AVOID_FOR: Duration = Duration::from_secs(60);

/// Why no server gave a usable answer. The text is for operators, and has no secrets.
#[derive(Clone)]
pub struct Unavailable {
    /// The step that failed, named by its setting.
    pub check: &'static str,
    pub reason: String,
}

impl Unavailable {
    pub fn new(check: &'static str, reason: impl Display) -> Self {
        Self { check, reason: reason.to_string() }
    }
}

/// An operation that uses one connection to a server: a login, or a rotation of the password.
pub trait Question: Sync {
    type Answer: Send;

    /// Asks a server. After an error, the next server is asked.
    fn ask<'a>(
        &'a self,
        config: &'a Config,
        connection: &'a mut Connection,
    ) -> BoxFuture<'a, Result<Self::Answer, Unavailable>>;
}

/// The configuration of a mount, with what this node knows about its servers.
pub struct Directory {
    pub config: Config,
    tls: OnceLock<Result<Arc<ClientConfig>, String>>,
    connections: Arc<FairQueue>,
    /// The time of the last failure, by URL.
    failures: Mutex<HashMap<String, Instant>>,
    /// Held during a rotation, so that only one request at a time changes the password.
    pub rotation: tokio::sync::Mutex<()>,
}

impl Cacheable for Directory {
    type Stored = Config;

    fn parse(mut config: Config) -> Result<Self, ApiError> {
        config.settings = config.settings.with_defaults();
        Ok(Self {
            config,
            tls: OnceLock::new(),
            connections: FairQueue::new(MAX_CONNECTIONS),
            failures: Mutex::default(),
            rotation: tokio::sync::Mutex::new(()),
        })
    }
}

impl Directory {
    /// Returns the directory of a mount. Fails if it is not configured.
    pub fn load(view: &mut MountView) -> Result<Arc<Self>, ApiError> {
        view.cached(&config::PATH)?.ok_or_else(|| ApiError::invalid("ldap backend not configured"))
    }

    /// Asks the servers at `urls`, until one answers. Takes at most 40 seconds.
    pub async fn ask<Q: Question>(&self, urls: &str, question: &Q) -> Result<Q::Answer, Unavailable> {
        let mut servers = config::servers("url", urls).map_err(|error| Unavailable::new("url", error))?;
        let Ok(_turn) = self.connections.acquire_within(&preparing_client(), QUEUE_TIMEOUT).await else {
            return Err(Unavailable::new("url", "too many requests wait for the directory"));
        };
        let failures = self.failures.lock().clone();
        servers
            .sort_by_key(|server| failures.get(&server.url).copied().filter(|at| at.elapsed() < AVOID_FOR));
        let (start, mut check, mut reasons) = (Instant::now(), "url", Vec::new());
        for (server, remaining) in servers.iter().zip((1..=servers.len() as u32).rev()) {
            let share = TOTAL_TIME.saturating_sub(start.elapsed()) / remaining;
            let answer = timeout(share, Box::pin(self.ask_server(server, question))).await;
            match answer.unwrap_or_else(|_| Err(Unavailable::new("request_timeout", "no answer in time"))) {
                Ok(answer) => return Ok(answer),
                Err(failure) => {
                    metrics::counter!("keystead_ldap_server_failures_total").increment(1);
                    self.failures.lock().insert(server.url.clone(), Instant::now());
                    check = failure.check;
                    reasons.push(format!("{}: {}", server.url, failure.reason));
                }
            }
        }
        Err(Unavailable::new(check, reasons.join("; ")))
    }

    async fn ask_server<Q: Question>(&self, server: &Server, question: &Q) -> Result<Q::Answer, Unavailable> {
        let config = &self.config;
        let limit =
            |seconds| if seconds == 0 { TOTAL_TIME } else { Duration::from_secs(seconds).min(TOTAL_TIME) };
        let (check, tls) = match server.is_ldaps || config.settings.starttls {
            true => {
                let tls = self.tls.get_or_init(|| config.tls().map_err(|error| error.to_string())).clone();
                let tls = tls.map_err(|why| Unavailable::new("certificate", why))?;
                (if server.is_ldaps { "url" } else { "starttls" }, Some(tls))
            }
            false => ("url", None),
        };
        let mut connection = timeout(limit(config.connection_timeout.0), Connection::open(server, tls))
            .await
            .map_err(|_| Unavailable::new("connection_timeout", "no connection in time"))?
            .map_err(|error| Unavailable::new(check, error))?;
        let answer = timeout(limit(config.request_timeout.0), question.ask(config, &mut connection))
            .await
            .map_err(|_| Unavailable::new("request_timeout", "no answer in time"))?;
        connection.close().await;
        answer
    }
}

/// Binds with the account for searches. During a rotation, either of its passwords can be valid.
pub async fn bind_account(config: &Config, connection: &mut Connection) -> Result<(), Unavailable> {
    let name = &config.settings.binddn;
    let result = match (connection.bind(name, config.bindpass.expose()).await, &config.pending_bindpass) {
        (Err(error), Some(pending)) if error.is_bad_credentials() => {
            connection.bind(name, pending.expose()).await
        }
        (result, _) => result,
    };
    result.map_err(account_refused)
}

/// Describes a failed bind of the account for searches.
pub fn account_refused(error: connection::Error) -> Unavailable {
    Unavailable::new("binddn", format!("the bind of binddn failed: {error}"))
}
