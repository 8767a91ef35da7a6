//! Sends a request to the nodes of a cluster in turn, until one of them serves it.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method, header::USER_AGENT};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use zeroize::Zeroize;

use crate::{
    Config, Error,
    secret::json_body,
    transport::{self, Address, ClientConfig, ClientError, Scheme, escape_path, escape_query},
};

/// Pause before the first retry. It doubles with each further one.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// A request to any endpoint, for [`Client::send`](crate::Client::send).
///
/// A path is the part after `/v1/`, and is not percent-encoded.
#[must_use]
pub struct Request {
    method: Method,
    path: String,
    /// The encoded query with its `?`, or nothing.
    query: String,
    body: Bytes,
    /// Whether it does no harm if the server executes the request twice.
    repeatable: bool,
}

impl Request {
    /// A GET. It is repeatable.
    pub fn get(path: impl Into<String>) -> Self {
        let (path, query, body) = (path.into(), String::new(), Bytes::new());
        Self { method: Method::GET, path, query, body, repeatable: true }
    }

    /// A request for the names below a path. It is repeatable.
    pub fn list(path: impl Into<String>) -> Self {
        Self::get(path).query("list", "true")
    }

    /// A POST without fields.
    pub fn post(path: impl Into<String>) -> Self {
        Self { method: Method::POST, repeatable: false, ..Self::get(path) }
    }

    /// A DELETE.
    pub fn delete(path: impl Into<String>) -> Self {
        Self { method: Method::DELETE, ..Self::post(path) }
    }

    /// Adds a parameter to the query.
    pub fn query(mut self, name: &str, value: &str) -> Self {
        let separator = if self.query.is_empty() { '?' } else { '&' };
        self.query.push_str(&format!("{separator}{}={}", escape_query(name), escape_query(value)));
        self
    }

    /// Sets the fields of the body. [`Error::Invalid`] if they cannot be written as JSON.
    pub fn json(self, fields: &impl Serialize) -> Result<Self, Error> {
        Ok(Self { body: json_body(fields)?, ..self })
    }

    /// Permits a repetition after an attempt whose outcome is unknown.
    pub fn repeatable(self) -> Self {
        Self { repeatable: true, ..self }
    }
}

/// The body of a successful response. It is wiped on drop, unless the connection shares its memory.
pub struct Response(Bytes);

impl Response {
    /// Parses the whole body. [`Error::UnexpectedResponse`] if it is not a `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        // The message of the parser can quote a secret.
        serde_json::from_slice(&self.0).map_err(|error| {
            let (expected, at) = (std::any::type_name::<T>(), error.column());
            Error::UnexpectedResponse(format!("it does not match the type {expected} at byte {at}"))
        })
    }

    /// Parses the field `data`. [`Error::UnexpectedResponse`] if it is not a `T`.
    pub fn data<T: DeserializeOwned>(&self) -> Result<T, Error> {
        #[derive(Deserialize)]
        struct Body<T> {
            data: T,
        }
        self.json::<Body<T>>().map(|body| body.data)
    }
}

impl Drop for Response {
    fn drop(&mut self) {
        if let Ok(mut body) = std::mem::take(&mut self.0).try_into_mut() {
            body.zeroize();
        }
    }
}

/// The connections to the nodes of a cluster.
pub(crate) struct Cluster {
    pub transport: transport::Client,
    pub addresses: Vec<Address>,
    /// Index of the address that gets the next request.
    current: AtomicUsize,
    max_retries: u32,
}

impl Cluster {
    /// Reads the TLS files. It does not connect yet.
    pub fn new(config: &Config) -> Result<Self, Error> {
        let [first, further @ ..] = config.addresses.as_slice() else {
            return Err(Error::Config("there is no address".to_owned()));
        };
        let uses_tls = config.addresses.iter().any(|address| address.scheme() == Scheme::Https);
        let tls = uses_tls.then(|| config.tls.build()).transpose();
        let user_agent = HeaderValue::from_static(concat!("keystead-client/", env!("CARGO_PKG_VERSION")));
        let transport = transport::Client::new(ClientConfig {
            further_addresses: further.to_vec(),
            headers: vec![(USER_AGENT, user_agent)],
            namespace: config.namespace.clone(),
            timeout: config.timeout,
            tls: tls.map_err(|error| Error::Config(error.to_string()))?,
            tls_server_name: config.tls.server_name.clone(),
            proxies: config.proxies.clone(),
            ..ClientConfig::new(first.clone())
        });
        Ok(Self {
            transport: transport.map_err(|error| Error::Config(error.to_string()))?,
            addresses: config.addresses.clone(),
            current: AtomicUsize::new(0),
            max_retries: config.max_retries,
        })
    }

    /// Sends a request, with failover and retries.
    ///
    /// A request that is not repeatable goes to another node only if no node has executed it.
    pub async fn send(
        &self,
        request: &Request,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<Response, Error> {
        let (mut retries, mut pause) = (0, FIRST_PAUSE);
        loop {
            match self.try_each_node(request, headers).await {
                Err(Error::Unavailable(_)) if retries < self.max_retries => tokio::time::sleep(pause).await,
                outcome => return outcome,
            }
            (retries, pause) = (retries + 1, MAX_PAUSE.min(2 * pause));
        }
    }

    async fn try_each_node(
        &self,
        request: &Request,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<Response, Error> {
        let (first, count) = (self.current.load(Ordering::Relaxed), self.addresses.len());
        let mut failures = Vec::new();
        for index in (first..count).chain(0..first) {
            let address = &self.addresses[index];
            let (failure, may_repeat) = match self.try_node(address, request, headers).await {
                Err(Error::Unavailable(failure)) => (failure, true),
                Err(Error::OutcomeUnknown(failure)) => (failure, request.repeatable),
                outcome => return outcome,
            };
            // Of the tasks that see this node fail, only the first moves on to the next one.
            let next = (index + 1) % count;
            if self.current.compare_exchange(index, next, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
                // Not with the failure, whose URL can contain the name of a secret.
                tracing::warn!(%address, "a node did not serve a request");
            }
            if !may_repeat {
                return Err(Error::OutcomeUnknown(failure));
            }
            failures.push(failure);
        }
        Err(Error::Unavailable(failures.join("; ")))
    }

    async fn try_node(
        &self,
        address: &Address,
        request: &Request,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<Response, Error> {
        let Request { method, path, query, body, .. } = request;
        let target = format!("/v1/{}{query}", escape_path(path));
        match self.transport.request_at(address, method, &target, body.clone(), headers).await {
            Ok(response) if response.status.is_success() => Ok(Response(response.body)),
            Ok(response) => Err(Error::from_response(path, &response)),
            Err(ClientError::Unusable(why)) => Err(Error::Invalid(why)),
            Err(error) if error.was_not_sent() => Err(Error::Unavailable(error.to_string())),
            Err(error) => Err(Error::OutcomeUnknown(error.to_string())),
        }
    }
}
