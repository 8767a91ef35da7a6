//! An HTTP client that never repeats a request that may have been executed.
//!
//! So a test can rely on its result. A request is repeated only if it was certainly not sent.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Request, header};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use keystead_client::documents;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use serde::Deserialize;
use serde_json::Value;
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::TlsConnector;

use crate::{Error, Result};

/// Default time limit of a request. It is longer than a server waits for an election.
pub const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum size of a response in bytes.
const RESPONSE_LIMIT: usize = 40 << 20;
/// Maximum number of idle connections.
const IDLE: usize = 256;

/// An HTTP response with any status.
#[derive(Debug, Clone)]
pub struct Response {
    /// The HTTP status.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
    request: String,
}

impl Response {
    /// Returns the body as JSON, or `null` if it is not JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }

    /// Returns the body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the field `data` of the body.
    pub fn data(&self) -> Value {
        self.json()["data"].take()
    }

    /// Returns the messages in the field `errors` of the body, joined by semicolons.
    pub fn errors(&self) -> String {
        let json = self.json();
        let texts = json["errors"].as_array().into_iter().flatten();
        texts.filter_map(Value::as_str).collect::<Vec<_>>().join("; ")
    }

    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).and_then(|value| value.to_str().ok())
    }

    /// Returns the response if its status is 2xx, otherwise an error.
    ///
    /// # Errors
    /// [`Error::Status`].
    pub fn ok(self) -> Result<Self> {
        if (200..300).contains(&self.status) { Ok(self) } else { Err(self.to_error()) }
    }

    /// Converts the response to an error, for a test that expected another status.
    pub fn to_error(&self) -> Error {
        let body: String = self.text().chars().take(400).collect();
        Error::Status { request: self.request.clone(), status: self.status, body }
    }
}

/// Reads a document of the API. The error does not quote it, because it can contain keys.
pub(crate) fn parse<'a, T: Deserialize<'a>>(document: &'a Value) -> Result<T> {
    documents::parse(document)
        .map_err(|_| Error::Broken(format!("a response is no {}", std::any::type_name::<T>())))
}

/// HTTP client of one node that never repeats an executed request. Clones share connections.
#[derive(Clone)]
pub struct Client {
    address: SocketAddr,
    tls: Option<Arc<ClientConfig>>,
    token: Option<String>,
    timeout: Duration,
    source: Option<IpAddr>,
    idle: Arc<Mutex<Vec<SendRequest<Full<Bytes>>>>>,
}

impl Client {
    /// Creates a client of the server at `address`. It uses TLS if a configuration is given.
    pub fn new(address: SocketAddr, tls: Option<Arc<ClientConfig>>) -> Self {
        Self { address, tls, token: None, timeout: TIMEOUT, source: None, idle: Arc::default() }
    }

    /// Returns a client that sends this Vault token.
    #[must_use]
    pub fn with_token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Returns a client that sends no Vault token.
    #[must_use]
    pub fn without_token(mut self) -> Self {
        self.token = None;
        self
    }

    /// Returns a client with this time limit for each request.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Returns a client that connects from this source address.
    ///
    /// On Linux, all of 127.0.0.0/8 can be used.
    #[must_use]
    pub fn with_source_address(mut self, source: IpAddr) -> Self {
        self.source = Some(source);
        self.with_new_connections()
    }

    /// Returns a client of the server at another address.
    #[must_use]
    pub fn with_address(mut self, address: SocketAddr) -> Self {
        self.address = address;
        self.with_new_connections()
    }

    /// Returns a client that does not use the open connections of this one.
    #[must_use]
    pub fn with_new_connections(mut self) -> Self {
        self.idle = Arc::default();
        self
    }

    /// Sends a request without or with a JSON body. `path` is the part after `/v1/`.
    ///
    /// # Errors
    /// [`Error::NotSent`], [`Error::Lost`] or [`Error::Timeout`]. Every status is a success.
    pub async fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Response> {
        let body = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        self.send(method, &format!("/v1/{path}"), body, &[]).await
    }

    /// Sends a request with any body and additional headers. `target` is the complete path.
    ///
    /// # Errors
    /// As [`call`](Self::call).
    pub async fn send(
        &self,
        method: &str,
        target: &str,
        body: Bytes,
        headers: &[(&str, &str)],
    ) -> Result<Response> {
        let what = format!("{method} {target}");
        let work = async {
            loop {
                let (mut connection, reused) = match self.take() {
                    Some(connection) => (connection, true),
                    None => (self.connect().await?, false),
                };
                let request = self.request(method, target, &body, headers)?;
                match connection.try_send_request(request).await {
                    Ok(response) => {
                        let (parts, body) = response.into_parts();
                        let body = Limited::new(body, RESPONSE_LIMIT).collect().await;
                        let body = body.map_err(|error| Error::Lost(format!("{what}: {error}")))?.to_bytes();
                        self.keep(connection);
                        let (status, headers) = (parts.status.as_u16(), parts.headers);
                        return Ok(Response { status, headers, body, request: what.clone() });
                    }
                    Err(mut error) => {
                        let unsent = error.take_message().is_some();
                        if unsent && reused {
                            // The server had closed the idle connection. Try again with a new one.
                            continue;
                        }
                        let text = format!("{what}: {}", chain(error.error()));
                        return Err(if unsent { Error::NotSent(text) } else { Error::Lost(text) });
                    }
                }
            }
        };
        tokio::time::timeout(self.timeout, work).await.unwrap_or(Err(Error::Timeout(self.timeout)))
    }

    fn request(
        &self,
        method: &str,
        target: &str,
        body: &Bytes,
        headers: &[(&str, &str)],
    ) -> Result<Request<Full<Bytes>>> {
        let mut request = Request::builder()
            .method(method)
            .uri(target)
            .header(header::HOST, self.address.to_string())
            .header("X-Vault-Request", "true");
        if let Some(token) = &self.token {
            request = request.header("X-Vault-Token", token);
        }
        let typed = headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        if !body.is_empty() && !typed {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(Full::new(body.clone())).map_err(|error| Error::NotSent(error.to_string()))
    }

    /// Opens a TCP connection, optionally from a given source address.
    async fn connect(&self) -> Result<SendRequest<Full<Bytes>>> {
        let unsent = |error: std::io::Error| Error::NotSent(format!("{}: {error}", self.address));
        let tcp = connect(self.source, self.address).await.map_err(unsent)?;
        tcp.set_nodelay(true).map_err(unsent)?;
        match &self.tls {
            None => handshake(TokioIo::new(tcp)).await,
            Some(config) => {
                let name = ServerName::IpAddress(self.address.ip().into());
                let tls = TlsConnector::from(config.clone()).connect(name, tcp).await.map_err(unsent)?;
                handshake(TokioIo::new(tls)).await
            }
        }
    }

    fn take(&self) -> Option<SendRequest<Full<Bytes>>> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(connection) = idle.pop() {
            if connection.is_ready() {
                return Some(connection);
            }
        }
        None
    }

    fn keep(&self, connection: SendRequest<Full<Bytes>>) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if !connection.is_closed() && idle.len() < IDLE {
            idle.push(connection);
        }
    }
}

/// Connects to an address, optionally from a given source address.
///
/// # Errors
/// The error of the operating system.
pub async fn connect(source: Option<IpAddr>, to: SocketAddr) -> std::io::Result<TcpStream> {
    let Some(source) = source else { return TcpStream::connect(to).await };
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(source, 0))?;
    socket.connect(to).await
}

async fn handshake<T>(io: TokioIo<T>) -> Result<SendRequest<Full<Bytes>>>
where
    T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (sender, connection) =
        http1::handshake(io).await.map_err(|error| Error::NotSent(error.to_string()))?;
    // The request that uses the connection reports its errors.
    tokio::spawn(async move { drop(connection.await) });
    Ok(sender)
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        text = format!("{text}: {error}");
        source = error.source();
    }
    text
}
