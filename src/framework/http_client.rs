//! The HTTP client with which auth methods call other servers, in the preparation of a request.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Uri, header};
use keystead_client::{
    environment::Environment,
    transport::{Address, Client, ClientConfig, HttpResponse, ProxySettings, Scheme},
};
use keystead_tls::ClientTls;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::state::{FairQueue, preparing_client};

/// Time limit of one call, from connecting to the last byte of the response.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a call waits for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of calls that one client makes at the same time. The addresses of requests take turns.
const MAX_CALLS: usize = 32;
const MAX_REDIRECTS: usize = 10;
const MAX_RESPONSE_BYTES: usize = 1 << 20;
/// Number of servers to which one client keeps connections open.
const MAX_SERVERS: usize = 8;

/// Calls other servers, with limits on time, size and the number of concurrent calls.
///
/// Keep one for each mount, in the [cached](super::MountView::cached) form of its configuration.
/// Then connections are reused, and a dead server delays only the requests of its own mount.
///
/// It uses the proxies of `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`. It never sends a vault token.
pub struct HttpClient {
    tls: ClientTls,
    turns: Arc<FairQueue>,
    /// The transports by the origin of their server.
    transports: Mutex<HashMap<String, Arc<Client>>>,
}

/// The reason why a call has no response. It names the URL and the cause, and has no secrets.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{0}")]
pub struct HttpError(String);

impl HttpClient {
    /// Creates a client that trusts the CAs in `ca_pem`, or those of the system if it is empty.
    pub fn new(ca_pem: &str) -> Self {
        let ca_pem = (!ca_pem.trim().is_empty()).then(|| ca_pem.to_owned());
        Self {
            tls: ClientTls { ca_pem, ..ClientTls::default() },
            turns: FairQueue::new(MAX_CALLS),
            transports: Mutex::default(),
        }
    }

    /// Gets a public document. Follows redirects, but not from HTTPS to HTTP.
    ///
    /// # Errors
    /// If there is no complete response. An error status is not an error here.
    pub async fn get(&self, url: &str) -> Result<HttpResponse, HttpError> {
        let follow = async {
            let mut url = url.to_owned();
            for _ in 0..=MAX_REDIRECTS {
                let response = self.send("GET", &url, &[], None).await?;
                let Some(target) = redirect_target(&url, &response) else { return Ok(response) };
                if url.starts_with("https:") && !target.starts_with("https:") {
                    return Err(HttpError(format!("{url} redirects to a URL without https")));
                }
                url = target;
            }
            Err(HttpError(format!("stopped after {MAX_REDIRECTS} redirects, at {url}")))
        };
        let followed = timeout(QUEUE_TIMEOUT + CALL_TIMEOUT, follow).await;
        followed.unwrap_or_else(|_| Err(HttpError(format!("{url} and its redirects take too long"))))
    }

    /// Sends a request that may have credentials. Follows no redirect.
    ///
    /// # Errors
    /// If there is no complete response. An error status is not an error here.
    pub async fn send(
        &self,
        method: &str,
        url: &str,
        headers: &[(HeaderName, &str)],
        body: Option<Bytes>,
    ) -> Result<HttpResponse, HttpError> {
        let invalid = || HttpError(format!("{url:?} is not a URL that begins with http:// or https://"));
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let (scheme, authority) = uri.scheme_str().zip(uri.authority()).ok_or_else(invalid)?;
        let transport = self.transport(format!("{scheme}://{authority}"))?;
        let path =
            uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));

        let mut values = vec![(header::USER_AGENT, HeaderValue::from_static("keystead"))];
        for (name, value) in headers {
            let mut value = HeaderValue::from_str(value)
                .map_err(|_| HttpError(format!("the header {name} has characters that cannot be sent")))?;
            value.set_sensitive(true);
            values.push((name.clone(), value));
        }

        let Ok(_turn) = self.turns.acquire_within(&preparing_client(), QUEUE_TIMEOUT).await else {
            return Err(HttpError(format!("too many requests wait for an answer of {authority}")));
        };
        let response = Box::pin(transport.request(method, &path, body, &values)).await;
        response.map_err(|error| HttpError(error.to_string()))
    }

    fn transport(&self, origin: String) -> Result<Arc<Client>, HttpError> {
        let mut transports = self.transports.lock();
        if let Some(transport) = transports.get(&origin) {
            return Ok(Arc::clone(transport));
        }
        let address = Address::parse(&origin).map_err(|error| HttpError(error.to_string()))?;
        let tls = match self.tls.build() {
            Ok(tls) => Some(tls),
            // A system without root certificates can still use plain HTTP.
            Err(_) if address.scheme() == Scheme::Http => None,
            Err(error) => return Err(HttpError(error.to_string())),
        };
        let environment = Environment::from_process();
        let config = ClientConfig {
            tls,
            proxies: Arc::new(ProxySettings::from_variables(|name| environment.variable(name))),
            timeout: CALL_TIMEOUT,
            follow_redirects: false,
            max_response_bytes: MAX_RESPONSE_BYTES,
            ..ClientConfig::new(address)
        };
        let transport = Arc::new(Client::new(config).map_err(|error| HttpError(error.to_string()))?);
        if transports.len() >= MAX_SERVERS {
            transports.clear();
        }
        transports.insert(origin, Arc::clone(&transport));
        Ok(transport)
    }
}

/// Returns the URL to which the response from `url` redirects, if it does.
fn redirect_target(url: &str, response: &HttpResponse) -> Option<String> {
    let location = response.headers.get(header::LOCATION).filter(|_| response.status.is_redirection())?;
    let (location, from) = (location.to_str().ok()?, url.parse::<Uri>().ok()?);
    let (scheme, authority) = from.scheme_str().zip(from.authority())?;
    Some(match location {
        _ if location.starts_with("http://") || location.starts_with("https://") => location.to_owned(),
        _ if location.starts_with("//") => format!("{scheme}:{location}"),
        _ if location.starts_with('/') => format!("{scheme}://{authority}{location}"),
        _ => format!("{scheme}://{authority}{}/{location}", from.path().rsplit_once('/')?.0),
    })
}
