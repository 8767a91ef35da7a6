//! Configuration of a client.

use std::sync::Arc;
use std::time::Duration;

use ::http::{HeaderName, HeaderValue};
use zeroize::Zeroizing;

use super::{Address, ProxySettings};

/// A Vault token, wiped when dropped.
///
/// The copies in HTTP headers and socket buffers cannot be wiped.
#[derive(Clone)]
pub struct Token(Zeroizing<String>);

impl Token {
    /// Wraps a token. The caller wipes its own copies.
    pub fn new(token: impl Into<String>) -> Token {
        Token(Zeroizing::new(token.into()))
    }

    /// The token as text.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Whether the token is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// The configuration of a [`Client`](super::Client), which applies to all its requests.
#[derive(Clone)]
pub struct ClientConfig {
    /// Address of the server.
    pub address: Address,
    /// More addresses of the same cluster. They are used if the ones before do not answer.
    pub further_addresses: Vec<Address>,
    /// Token for the header `X-Vault-Token`.
    pub token: Option<Token>,
    /// Namespace for the header `X-Vault-Namespace`.
    pub namespace: Option<String>,
    /// Additional headers for every request.
    pub headers: Vec<(HeaderName, HeaderValue)>,
    /// Time limit for a request and its redirect, from connecting to the last byte of the response.
    pub timeout: Duration,
    /// TLS configuration, required for `https` addresses.
    ///
    /// Its list of protocols (ALPN) is replaced by `http/1.1`.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// Server name for TLS (SNI), if it is not the host of the address.
    pub tls_server_name: Option<String>,
    /// Proxies between the client and the server.
    pub proxies: Arc<ProxySettings>,
    /// Whether to follow one redirect (301, 302 or 307), with the token sent again.
    pub follow_redirects: bool,
    /// Maximum size of a response in bytes.
    pub max_response_bytes: usize,
}

impl ClientConfig {
    /// Creates a client configuration with Vault's defaults.
    ///
    /// The time limit is 60 seconds. One redirect is followed, and a response can have 64 MiB.
    pub fn new(address: Address) -> ClientConfig {
        ClientConfig {
            address,
            further_addresses: Vec::new(),
            token: None,
            namespace: None,
            headers: Vec::new(),
            timeout: Duration::from_secs(60),
            tls: None,
            tls_server_name: None,
            proxies: Arc::default(),
            follow_redirects: true,
            max_response_bytes: 64 * 1024 * 1024,
        }
    }
    /// Returns the addresses of the cluster, in the order in which they are tried.
    pub fn addresses(&self) -> impl Iterator<Item = &Address> {
        std::iter::once(&self.address).chain(&self.further_addresses)
    }
}
