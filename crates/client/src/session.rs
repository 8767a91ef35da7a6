//! The token of a client: login, renewal, and a new login when the token ends.

use std::{path::Path, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep, timeout_at},
};
use zeroize::Zeroizing;

use crate::{
    Config, Error, Login, SecretString,
    cluster::{Cluster, Request, Response},
};

/// Time after a failed login or renewal in which no other one is tried.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// A cluster, and the token that requests to it carry.
pub(crate) struct Session {
    pub cluster: Cluster,
    /// How the client gets a new token. `None` if it was given its token.
    login: Option<Credentials>,
    lease: watch::Sender<Lease>,
    /// The last failed login. A task holds this lock while it logs in.
    failed_login: Mutex<Option<(Instant, Error)>>,
}

/// What a client logs in with.
struct Credentials {
    login: Login,
    /// Path of the auth method, if it is not the default one.
    mount: Option<String>,
}

/// A token and its lifetime.
#[derive(Clone)]
struct Lease {
    /// The header `X-Vault-Token`. It is empty without a token. Renewals keep the `Arc`.
    header: Arc<[(HeaderName, HeaderValue)]>,
    /// Zero if the token does not expire, or if its lifetime is unknown.
    ttl: Duration,
    renewable: bool,
    received: Instant,
}

impl Session {
    /// Logs in, or looks up the given token.
    pub async fn open(config: &Config) -> Result<Self, Error> {
        let cluster = Cluster::new(config)?;
        let login = (!matches!(config.login, Login::None | Login::Token(_)))
            .then(|| Credentials { login: config.login.clone(), mount: config.login_mount.clone() });
        let lease = match (&login, &config.login) {
            (Some(login), _) => log_in(&cluster, login).await?,
            (None, Login::Token(token)) => look_up(&cluster, token).await?,
            (None, _) => Lease::new(Arc::new([]), 0, false),
        };
        Ok(Self { cluster, login, lease: watch::Sender::new(lease), failed_login: Mutex::default() })
    }

    /// Sends a request with the token. If the token is invalid, logs in and sends it again.
    pub async fn send(&self, request: &Request, context: Option<HeaderValue>) -> Result<Response, Error> {
        let context = context.map(|value| (HeaderName::from_static("correlation-id"), value));
        let headers = |lease: &Lease| [&lease.header, context.as_slice()].concat();
        let lease = self.current();
        match (self.cluster.send(request, &headers(&lease)).await, &self.login) {
            // The server has not executed the request, so every request may be repeated.
            (Err(Error::InvalidToken), Some(login)) => {
                self.replace(&lease, login).await?;
                self.cluster.send(request, &headers(&self.current())).await
            }
            (outcome, _) => outcome,
        }
    }

    /// Renews or replaces the token whenever half of its lifetime has passed. Never returns.
    pub async fn keep_token_valid(self: Arc<Self>) {
        let mut leases = self.lease.subscribe();
        loop {
            let lease = leases.borrow_and_update().clone();
            if !lease.ttl.is_zero() {
                if timeout_at(lease.received + lease.ttl / 2, leases.changed()).await.is_ok() {
                    continue;
                }
                let Err(error) = self.extend(&lease).await else { continue };
                tracing::warn!(%error, "cannot extend the lifetime of the token");
                if is_temporary(&error) {
                    sleep(PAUSE_AFTER_FAILURE).await;
                    continue;
                }
            }
            // Nothing can be done with this lease. A request that is refused logs in again.
            leases.changed().await.expect("the session has the sender");
        }
    }

    fn current(&self) -> Lease {
        self.lease.borrow().clone()
    }

    /// Renews a token. Logs in if the token cannot get its full lifetime again.
    async fn extend(&self, lease: &Lease) -> Result<(), Error> {
        match (self.renew(lease).await, &self.login) {
            (Ok(ttl), Some(login)) if ttl < lease.ttl => self.replace(lease, login).await,
            (Err(error), Some(login)) if !is_temporary(&error) => self.replace(lease, login).await,
            (outcome, _) => outcome.map(drop),
        }
    }

    /// Renews a token, and returns its new lifetime.
    async fn renew(&self, lease: &Lease) -> Result<Duration, Error> {
        if !lease.renewable {
            return Err(Error::Invalid("the token is not renewable".to_owned()));
        }
        let request = Request::post("auth/token/renew-self").repeatable();
        let AuthBody { auth } = self.cluster.send(&request, &lease.header).await?.json()?;
        tracing::debug!(ttl_s = auth.lease_duration, "renewed the token");
        let renewed = Lease::new(lease.header.clone(), auth.lease_duration, auth.renewable);
        self.lease.send_modify(|current| {
            // A request may have replaced the token meanwhile.
            if current.has_token_of(lease) {
                current.clone_from(&renewed);
            }
        });
        Ok(renewed.ttl)
    }

    /// Replaces the token of `old` with a new one. Concurrent callers share one login.
    async fn replace(&self, old: &Lease, login: &Credentials) -> Result<(), Error> {
        let mut failed_login = self.failed_login.lock().await;
        if !self.current().has_token_of(old) {
            return Ok(());
        }
        if let Some((_, error)) = failed_login.as_ref().filter(|(at, _)| at.elapsed() < PAUSE_AFTER_FAILURE) {
            return Err(error.clone());
        }
        let outcome = log_in(&self.cluster, login).await;
        *failed_login = outcome.as_ref().err().map(|error| (Instant::now(), error.clone()));
        self.lease.send_replace(outcome?);
        Ok(())
    }
}

impl Lease {
    fn new(header: Arc<[(HeaderName, HeaderValue)]>, ttl_s: u64, renewable: bool) -> Self {
        // The limit keeps the time of the renewal in the range of `Instant`.
        let ttl = Duration::from_secs(ttl_s.min(u32::MAX.into()));
        Self { header, ttl, renewable, received: Instant::now() }
    }

    fn has_token_of(&self, other: &Lease) -> bool {
        Arc::ptr_eq(&self.header, &other.header)
    }
}

#[derive(Deserialize)]
struct AuthBody {
    auth: Auth,
}

#[derive(Deserialize)]
struct Auth {
    client_token: SecretString,
    lease_duration: u64,
    renewable: bool,
}

fn login_request(credentials: &Credentials) -> Result<Request, Error> {
    #[derive(Serialize)]
    struct AppRoleFields<'a> {
        role_id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        secret_id: Option<&'a SecretString>,
    }
    // If a login runs twice, the token of the first one expires unused.
    let post = |default_mount| {
        let mount = credentials.mount.as_deref().unwrap_or(default_mount).trim_matches('/');
        Request::post(format!("auth/{mount}/login")).repeatable()
    };
    match &credentials.login {
        Login::None | Login::Token(_) => Err(Error::Config("a given token cannot be replaced".to_owned())),
        Login::AppRole { role_id, secret_id } => {
            post("approle").json(&AppRoleFields { role_id, secret_id: secret_id.as_ref() })
        }
        Login::Certificate { role } => {
            post("cert").json(&serde_json::json!({ "name": role.as_deref().unwrap_or_default() }))
        }
        Login::Kubernetes { role, file } => with_jwt(post("kubernetes"), role, file),
        Login::Jwt { role, file } => with_jwt(post("jwt"), role.as_deref().unwrap_or_default(), file),
    }
}

/// Adds a role and the current content of a file with a JWT to a login.
fn with_jwt(login: Request, role: &str, file: &Path) -> Result<Request, Error> {
    #[derive(Serialize)]
    struct Fields<'a> {
        role: &'a str,
        jwt: &'a str,
    }
    let unreadable = |error| Error::LoginFailed(format!("cannot read {}: {error}", file.display()));
    let text = Zeroizing::new(std::fs::read_to_string(file).map_err(unreadable)?);
    login.json(&Fields { role, jwt: text.trim() })
}

async fn log_in(cluster: &Cluster, login: &Credentials) -> Result<Lease, Error> {
    let response = cluster.send(&login_request(login)?, &[]).await.map_err(|error| match error {
        error if is_temporary(&error) => error,
        refused => Error::LoginFailed(refused.to_string()),
    })?;
    let AuthBody { auth } = response.json()?;
    tracing::debug!(ttl_s = auth.lease_duration, "logged in");
    Ok(Lease::new(token_header(&auth.client_token)?, auth.lease_duration, auth.renewable))
}

/// Checks a given token, and finds out its lifetime.
async fn look_up(cluster: &Cluster, token: &SecretString) -> Result<Lease, Error> {
    #[derive(Default, Deserialize)]
    struct Lifetime {
        ttl: u64,
        #[serde(default)]
        renewable: bool,
    }
    let header = token_header(token)?;
    let lifetime = match cluster.send(&Request::get("auth/token/lookup-self"), &header).await {
        Err(Error::PermissionDenied(_)) => {
            tracing::warn!("the token is not renewed, because it may not read auth/token/lookup-self");
            Lifetime::default()
        }
        response => response?.data()?,
    };
    Ok(Lease::new(header, lifetime.ttl, lifetime.renewable))
}

fn is_temporary(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::RateLimited { .. })
}

/// Returns the header with a token. Its memory is wiped when the last clone is dropped.
fn token_header(token: &SecretString) -> Result<Arc<[(HeaderName, HeaderValue)]>, Error> {
    let bytes = Bytes::from_owner(Zeroizing::new(token.expose().as_bytes().to_vec()));
    let value = HeaderValue::from_maybe_shared(bytes).ok().filter(|value| !value.is_empty());
    let mut value =
        value.ok_or_else(|| Error::Config("the token is empty, or not on one line".to_owned()))?;
    value.set_sensitive(true);
    Ok(Arc::new([(HeaderName::from_static("x-vault-token"), value)]))
}
