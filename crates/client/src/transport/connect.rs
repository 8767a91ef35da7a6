//! Opens connections for HTTP/1.1: TCP, through a proxy if one is configured, and TLS.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use ::http::{Request, Uri, header};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper_util::{
    client::{
        legacy::connect::{Connected, Connection, proxy::SocksV5},
        proxy::matcher::Intercept,
    },
    rt::TokioIo,
};
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tower_service::Service;

use super::{Failure, ProxySettings};

/// Opens connections for an HTTP client: TCP, through a proxy if one is configured, and TLS.
#[derive(Clone, Default)]
pub(super) struct Connector {
    pub tls: Option<Tls>,
    pub proxies: Arc<ProxySettings>,
    /// Time limit for opening one connection, TLS handshake included.
    pub time_limit: Option<Duration>,
}

/// TLS configuration of a client.
#[derive(Clone)]
pub(super) struct Tls {
    connector: TlsConnector,
    server_name: Option<String>,
}

impl Tls {
    /// Creates the TLS settings of a client that uses only HTTP/1.1.
    ///
    /// `server_name` replaces the host of the URL.
    pub fn new(config: &rustls::ClientConfig, server_name: Option<String>) -> Self {
        let mut config = config.clone();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Self { connector: TlsConnector::from(Arc::new(config)), server_name }
    }
}

trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// An open connection to a server or a proxy.
pub(super) struct Stream {
    io: Box<dyn Duplex>,
    /// Whether a proxy reads the requests and forwards them. Their request line then has the whole
    /// URL.
    forwarded: bool,
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = Arc<Failure>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let opened = connector.open(&server);
            let stream = match connector.time_limit {
                None => opened.await,
                Some(limit) => tokio::time::timeout(limit, opened).await.unwrap_or_else(|_| {
                    let (host, port) = host_and_port(&server);
                    Err(Failure::Dial {
                        peer: format!("{host}:{port}"),
                        source: io::ErrorKind::TimedOut.into(),
                    })
                }),
            };
            stream.map(TokioIo::new).map_err(Arc::new)
        })
    }
}

impl Connector {
    async fn open(&self, server: &Uri) -> Result<Stream, Failure> {
        let encrypted = server.scheme_str() == Some("https");
        let proxy = self.proxies.proxy_for(server);
        let (io, forwarded) = match &proxy {
            None => (dial(server).await?, false),
            Some(proxy) => match proxy.uri().scheme_str() {
                Some("http" | "https") => {
                    let io = self.dial_proxy(proxy).await.map_err(|e| Failure::ProxyConnect(Box::new(e)))?;
                    if encrypted { (open_tunnel(io, proxy, server).await?, false) } else { (io, true) }
                }
                _ => (open_socks(proxy, server).await?, false),
            },
        };
        let io = if encrypted { self.start_tls(io, server).await? } else { io };
        Ok(Stream { io, forwarded })
    }

    async fn dial_proxy(&self, proxy: &Intercept) -> Result<Box<dyn Duplex>, Failure> {
        let io = dial(proxy.uri()).await?;
        if proxy.uri().scheme_str() == Some("https") { self.start_tls(io, proxy.uri()).await } else { Ok(io) }
    }

    async fn start_tls(&self, io: Box<dyn Duplex>, server: &Uri) -> Result<Box<dyn Duplex>, Failure> {
        let failed = |why: String| Failure::Tls(io::Error::other(why));
        let tls = self.tls.as_ref().ok_or_else(|| failed("no TLS configuration".to_owned()))?;
        let (host, _) = host_and_port(server);
        let name = tls.server_name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| failed(format!("{name:?} is not a valid TLS server name")))?;
        Ok(Box::new(tls.connector.connect(name, io).await.map_err(Failure::Tls)?))
    }
}

/// Host and port of a URL. An IPv6 address has no brackets.
pub(super) fn host_and_port(url: &Uri) -> (&str, u16) {
    let default = if url.scheme_str() == Some("https") { 443 } else { 80 };
    (url.host().unwrap_or_default().trim_matches(['[', ']']), url.port_u16().unwrap_or(default))
}

async fn dial(server: &Uri) -> Result<Box<dyn Duplex>, Failure> {
    let (host, port) = host_and_port(server);
    let no_host = |source| Failure::Lookup { host: host.to_owned(), source };
    let mut first_failure = None;
    for peer in tokio::net::lookup_host((host, port)).await.map_err(no_host)? {
        match TcpStream::connect(peer).await {
            Ok(stream) => {
                // Requests are small. Waiting to fill a segment would only delay them.
                let _ = stream.set_nodelay(true);
                return Ok(Box::new(stream));
            }
            Err(source) => {
                first_failure.get_or_insert(Failure::Dial { peer: peer.to_string(), source });
            }
        }
    }
    Err(first_failure.unwrap_or_else(|| no_host(io::ErrorKind::NotFound.into())))
}

/// Asks an HTTP proxy for a tunnel to a server (CONNECT, RFC 9110, section 9.3.6).
async fn open_tunnel(
    io: Box<dyn Duplex>,
    proxy: &Intercept,
    server: &Uri,
) -> Result<Box<dyn Duplex>, Failure> {
    let exchange = async {
        let (mut sender, connection) = http1::handshake(TokioIo::new(io)).await?;
        tokio::spawn(connection.with_upgrades());
        let (host, port) = host_and_port(server);
        let authority =
            if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let mut request = Request::connect(&authority).header(header::HOST, &authority);
        if let Some(authorization) = proxy.basic_auth() {
            request = request.header(header::PROXY_AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::<Bytes>::new()).expect("an authority is a valid target and header");
        let response = sender.send_request(request).await?;
        if !response.status().is_success() {
            return Ok(Err(Failure::ProxyRefused { proxy: proxy.uri().clone(), status: response.status() }));
        }
        Ok(Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)) as Box<dyn Duplex>))
    };
    exchange.await.unwrap_or_else(|error: hyper::Error| Err(Failure::Exchange(error.into())))
}

/// Asks a SOCKS proxy (RFC 1928) for a connection to a server. The proxy resolves the name of the
/// server.
async fn open_socks(proxy: &Intercept, server: &Uri) -> Result<Box<dyn Duplex>, Failure> {
    let mut socks = SocksV5::new(proxy.uri().clone(), Connector::default());
    if let Some((user, password)) = proxy.raw_auth() {
        socks = socks.with_auth(user.to_owned(), password.to_owned());
    }
    let (host, port) = host_and_port(server);
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    let server =
        Uri::builder().scheme("http").authority(format!("{host}:{port}")).path_and_query("/").build();
    let server = server.expect("these are the parts of a valid URL");
    let stream = socks.call(server).await.map_err(|error| {
        Failure::ProxyConnect(Box::new(Failure::Exchange(io::Error::other(error.to_string()).into())))
    })?;
    Ok(stream.into_inner().io)
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.forwarded)
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
