//! Clients for the APIs of clouds, which seals and `auto_join` share.
//!
//! - [`aws`], [`azure`], [`google`] and [`kubernetes`] find the credentials of this node.
//! - [`oauth`] has the requests for access tokens.
//! - [`discovery`] lists the machines that `auto_join` describes.
//!
//! Each request opens a new connection and reads credentials from their files again. Errors are
//! texts for the operator. They contain no secret.

pub mod aws;
pub mod azure;
pub mod discovery;
mod ec2;
pub mod google;
pub mod kubernetes;
pub mod oauth;

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Uri, header};
use keystead_tls::ClientTls;
use zeroize::Zeroizing;

use crate::{
    client::{Address, Client, ClientConfig, HttpResponse, ProxySettings, Scheme},
    secret::SecretString,
};

/// Time limit for one request.
pub const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a response in bytes. The description of one machine can have 30 KiB.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// A request to the API of a cloud. It follows no redirect, because it has credentials.
pub struct Request {
    method: &'static str,
    url: String,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Option<Bytes>,
    tls: ClientTls,
    use_proxy: bool,
}

impl Request {
    /// Creates a request that trusts the CAs of the system, and uses the proxy of the environment.
    pub fn new(method: &'static str, url: String) -> Self {
        Self { method, url, headers: Vec::new(), body: None, tls: ClientTls::default(), use_proxy: true }
    }

    /// Creates a request to a service of this machine, which no proxy can reach.
    fn local(method: &'static str, url: String) -> Self {
        Self { use_proxy: false, ..Self::new(method, url) }
    }

    /// Sets the body.
    pub fn body(mut self, content_type: &'static str, body: Bytes) -> Self {
        self.headers.push((header::CONTENT_TYPE, HeaderValue::from_static(content_type)));
        Self { body: Some(body), ..self }
    }

    /// Sets a form as the body. Its memory is zeroized after it was sent.
    fn form(self, fields: &[(&str, &str)]) -> Self {
        let body = Zeroizing::new(encode(fields).into_bytes());
        self.body("application/x-www-form-urlencoded", Bytes::from_owner(body))
    }

    fn header(mut self, name: &str, value: &str) -> Result<Self, String> {
        let (Ok(name), Ok(mut value)) = (HeaderName::try_from(name), HeaderValue::from_str(value)) else {
            return Err("the credentials contain characters that cannot be sent".to_owned());
        };
        value.set_sensitive(true);
        self.headers.push((name, value));
        Ok(self)
    }

    /// Adds an access token (RFC 6750).
    pub fn bearer(self, token: &SecretString) -> Result<Self, String> {
        self.header("authorization", &Zeroizing::new(["Bearer ", token.expose()].concat()))
    }

    /// Sends the request. A response with an error status is not an error here.
    pub async fn send(self) -> Result<HttpResponse, String> {
        let invalid = || "the URL of the service is invalid".to_owned();
        let url: Uri = self.url.parse().map_err(|_| invalid())?;
        let (scheme, host) = url.scheme_str().zip(url.authority()).ok_or_else(invalid)?;
        let address = Address::parse(&format!("{scheme}://{host}")).map_err(|_| invalid())?;
        let tls = (address.scheme() == Scheme::Https).then(|| self.tls.build()).transpose();
        let client = Client::new(ClientConfig {
            tls: tls.map_err(|error| format!("the TLS settings are invalid: {error}"))?,
            proxies: if self.use_proxy { proxies() } else { Arc::default() },
            timeout: TIMEOUT,
            follow_redirects: false,
            max_response_bytes: MAX_RESPONSE_BYTES,
            ..ClientConfig::new(address)
        });
        let client = client.map_err(|error| error.to_string())?;
        let path = url.path_and_query().map_or("/", |path| path.as_str());
        Box::pin(client.request(self.method, path, self.body, &self.headers)).await.map_err(|error| {
            let (host, why) = (host.host(), error.cause());
            format!("no answer from {host}: {why}; check the address, the network and the server")
        })
    }
}

/// Returns the proxies that variables such as `HTTPS_PROXY` name.
pub fn proxies() -> Arc<ProxySettings> {
    let variables: HashMap<_, _> = std::env::vars_os().collect();
    let variable = |name: &str| variables.get(std::ffi::OsStr::new(name))?.to_str();
    Arc::new(ProxySettings::from_variables(variable))
}

/// Shortens the text of an error response, and escapes characters that a terminal would interpret.
pub fn printable(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    line.chars().take(300).flat_map(char::escape_debug).collect()
}

/// Encodes a form or a query. The buffer never grows, because that would leave copies of secrets.
fn encode(fields: &[(&str, &str)]) -> String {
    let capacity = fields.iter().map(|(name, value)| 3 * (name.len() + value.len()) + 2).sum();
    url::form_urlencoded::Serializer::new(String::with_capacity(capacity)).extend_pairs(fields).finish()
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}
