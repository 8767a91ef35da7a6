//! The keys and endpoints of a provider, which each node keeps in memory.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::future::{join_all, try_join_all};
use keystead_client::transport::HttpResponse;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{
    Refusal,
    claims::Claims,
    config::{Config, StoredConfig},
    signature::SignedToken,
};
use crate::{
    framework::{CallBudget, HttpClient, HttpError, jws::Key},
    logical::{ApiError, json},
    state::Cacheable,
};

/// Time after which keys are fetched again, so that a key that the provider has removed stops working.
const REFRESH_AFTER: Duration = Duration::from_secs(5 * 60);
/// How long keys are used while the provider does not answer.
const MAX_AGE: Duration = Duration::from_secs(24 * 3_600);
/// Minimum time between fetches after a burst. Any client can cause a fetch with an unknown key.
const FETCH_INTERVAL: Duration = Duration::from_secs(5);
const FETCH_BURST: u32 = 4;

/// A configuration with its parsed and fetched keys. A change of the configuration drops them.
pub(super) struct Provider {
    pub budget: CallBudget,
    pub config: Config,
    /// Whether groups come from Microsoft Graph even if the ID token has them.
    pub always_fetches_groups: bool,
    static_keys: Vec<Key>,
    sources: Vec<Source>,
}

/// A server that publishes keys.
pub(super) struct Source {
    /// The URL of a key set, or the issuer if `is_discovery`.
    url: String,
    is_discovery: bool,
    pub http: HttpClient,
    cache: Mutex<Cache>,
    /// Held during a fetch, so that concurrent logins share it.
    fetching: tokio::sync::Mutex<()>,
}

struct Cache {
    /// The result of the last fetch that succeeded, and its time.
    fetched: Option<(Arc<KeysAndEndpoints>, Instant)>,
    /// The error of the last fetch, if it failed.
    error: Option<String>,
    /// When the last fetch began.
    began: Instant,
    /// Each fetch moves this time by [`FETCH_INTERVAL`]. It may be a burst ahead of the clock.
    booked_until: Instant,
}

/// The signing keys of a server, and its OpenID Connect endpoints if it has any.
pub(super) struct KeysAndEndpoints {
    keys: Vec<Key>,
    /// Empty without discovery.
    pub endpoints: Endpoints,
}

/// The metadata of a provider (OpenID Connect Discovery 1.0, section 3).
#[derive(Default, Deserialize)]
pub(super) struct Endpoints {
    issuer: String,
    jwks_uri: String,
    pub authorization_endpoint: Option<String>,
    pub token_endpoint: Option<String>,
    pub userinfo_endpoint: Option<String>,
    pub device_authorization_endpoint: Option<String>,
}

impl Cacheable for Provider {
    type Stored = StoredConfig;

    fn parse(StoredConfig { config, fetch_groups }: StoredConfig) -> Result<Self, ApiError> {
        let static_keys =
            config.jwt_validation_pubkeys.iter().map(|pem| Key::from_pem(pem)).collect::<Option<Vec<_>>>();
        let static_keys = static_keys.ok_or_else(|| {
            ApiError::invalid("error parsing public key: data does not contain any valid public keys")
        })?;
        let single = (!config.jwks_url.is_empty()).then_some((&config.jwks_url, &config.jwks_ca_pem));
        let pairs = config.jwks_pairs.iter().map(|pair| (&pair.jwks_url, &pair.jwks_ca_pem));
        let mut sources: Vec<_> =
            single.into_iter().chain(pairs).map(|(url, ca_pem)| Source::new(url, ca_pem, false)).collect();
        if !config.oidc_discovery_url.is_empty() {
            sources.push(Source::new(&config.oidc_discovery_url, &config.oidc_discovery_ca_pem, true));
        }
        Ok(Self {
            budget: CallBudget::default(),
            config,
            always_fetches_groups: fetch_groups == Some(true),
            static_keys,
            sources,
        })
    }
}

impl Provider {
    /// Fetches from every server. The error says why one has no keys.
    pub async fn check(&self) -> Result<(), String> {
        try_join_all(self.sources.iter().map(Source::fetch)).await.map(drop)
    }

    /// Returns the server with the OpenID Connect endpoints, if this mount is a client there.
    pub fn oidc(&self) -> Option<&Source> {
        self.sources.first().filter(|_| !self.config.oidc_client_id.is_empty())
    }

    /// Verifies a token with the keys in memory. `None` if [`verify`](Self::verify) has to decide.
    pub fn verify_without_waiting(&self, token: &SignedToken) -> Option<Result<Claims, Refusal>> {
        if self.sources.is_empty() {
            return Some(token.verify(&self.static_keys).ok_or_else(|| token.unknown_signer()));
        }
        self.sources.iter().find_map(|source| token.verify(&source.current()?.keys)).map(Ok)
    }

    /// Verifies a token. Fetches the keys again if they are old, or if none of them fits.
    pub async fn verify(&self, token: &SignedToken) -> Result<Claims, Refusal> {
        if let Some(verified) = self.verify_without_waiting(token) {
            return verified;
        }
        let outcomes = join_all(self.sources.iter().map(Source::refresh)).await;
        if let Some(claims) =
            outcomes.iter().find_map(|(published, _)| token.verify(&published.as_ref()?.keys))
        {
            return Ok(claims);
        }
        Err(outcomes
            .into_iter()
            .find_map(|(_, error)| error)
            .map_or_else(|| token.unknown_signer(), unreachable))
    }
}

impl Source {
    fn new(url: &str, ca_pem: &str, is_discovery: bool) -> Self {
        let now = Instant::now();
        Self {
            url: url.to_owned(),
            is_discovery,
            http: HttpClient::new(ca_pem),
            cache: Mutex::new(Cache { fetched: None, error: None, began: now, booked_until: now }),
            fetching: tokio::sync::Mutex::new(()),
        }
    }

    /// Returns what the server publishes, from memory if possible.
    pub async fn published(&self) -> Result<Arc<KeysAndEndpoints>, Refusal> {
        if let Some(published) = self.current() {
            return Ok(published);
        }
        let (published, error) = self.refresh().await;
        published.ok_or_else(|| unreachable(error.unwrap_or_default()))
    }

    /// Returns the keys in memory, unless it is time to fetch them again.
    ///
    /// The time counts from the start of a fetch, so other logins do not wait for a dead server.
    fn current(&self) -> Option<Arc<KeysAndEndpoints>> {
        let cache = self.cache.lock();
        cache.usable().filter(|_| cache.began.elapsed() < REFRESH_AFTER)
    }

    /// Fetches, if the rate limit allows it. Returns the newest keys and the error of the last fetch.
    async fn refresh(&self) -> (Option<Arc<KeysAndEndpoints>>, Option<String>) {
        match self.fetching.try_lock() {
            Ok(_fetching) => {
                let is_allowed = self.cache.lock().begin_fetch();
                if is_allowed {
                    let fetched = self.fetch().await;
                    self.end_fetch(fetched);
                }
            }
            Err(_) => drop(self.fetching.lock().await),
        }
        let cache = self.cache.lock();
        (cache.usable(), cache.error.clone())
    }

    fn end_fetch(&self, fetched: Result<KeysAndEndpoints, String>) {
        let result = if fetched.is_ok() { "ok" } else { "error" };
        metrics::counter!("keystead_jwt_key_fetches_total", "result" => result).increment(1);
        let mut cache = self.cache.lock();
        match fetched {
            Ok(published) => {
                (cache.fetched, cache.error) = (Some((Arc::new(published), Instant::now())), None)
            }
            Err(error) => {
                tracing::warn!(url = self.url.as_str(), ?error, "cannot fetch the keys of a JWT provider");
                cache.error = Some(error);
            }
        }
    }

    async fn fetch(&self) -> Result<KeysAndEndpoints, String> {
        let endpoints = if self.is_discovery { self.discover().await? } else { Endpoints::default() };
        let url = if self.is_discovery { &endpoints.jwks_uri } else { &self.url };
        let keys = Key::from_jwks(&json_object(self.http.get(url).await)?);
        let keys = keys.ok_or_else(|| format!("{url} is not a JSON Web Key Set"))?;
        Ok(KeysAndEndpoints { keys, endpoints })
    }

    async fn discover(&self) -> Result<Endpoints, String> {
        let url = format!("{}/.well-known/openid-configuration", self.url.trim_end_matches('/'));
        let document = Value::Object(json_object(self.http.get(&url).await)?);
        let endpoints: Endpoints =
            serde_json::from_value(document).map_err(|error| format!("{url}: {error}"))?;
        if endpoints.issuer != self.url {
            return Err(format!("the provider calls itself {:?}; use exactly this URL", endpoints.issuer));
        }
        Ok(endpoints)
    }
}

impl Cache {
    fn usable(&self) -> Option<Arc<KeysAndEndpoints>> {
        self.fetched
            .as_ref()
            .filter(|(_, at)| at.elapsed() < MAX_AGE)
            .map(|(published, _)| Arc::clone(published))
    }

    /// Counts a fetch. False if there were too many recently.
    fn begin_fetch(&mut self) -> bool {
        let now = Instant::now();
        let booked_until = self.booked_until.max(now) + FETCH_INTERVAL;
        let is_allowed = booked_until <= now + FETCH_INTERVAL * FETCH_BURST;
        if is_allowed {
            (self.began, self.booked_until) = (now, booked_until);
        }
        is_allowed
    }
}

/// Returns the refusal for a provider that gives no usable answer. Only the log gets `error`.
pub(super) fn unreachable(error: String) -> Refusal {
    Refusal::new("provider", "the provider gave no usable answer; the log of the server has the reason")
        .with_detail(error)
}

/// Returns the JSON object of a successful response.
pub(super) fn json_object(response: Result<HttpResponse, HttpError>) -> Result<Map<String, Value>, String> {
    let response = response.map_err(|error| error.to_string())?;
    if !response.status.is_success() {
        return Err(format!("{} answered with status {}", response.url, response.status.as_u16()));
    }
    match json::parse(&response.body) {
        Ok(Value::Object(object)) => Ok(object),
        _ => Err(format!("{} did not answer with a JSON object", response.url)),
    }
}
