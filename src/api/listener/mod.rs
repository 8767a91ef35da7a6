//! A listener: accepts connections, and limits what their clients can use.
//!
//! [`serve`] accepts the connections of one listener: TCP or Unix socket, with or without TLS,
//! HTTP/1.1 or HTTP/2. Each request passes the tower layers in `layers`, and then reaches the axum
//! router of a [`FrontEnd`]. Read `front_end` and `layers` first.
//!
//! Guarantees for untrusted clients:
//! - The number of connections and of unfinished TLS handshakes is limited, in total and per client
//!   address.
//! - Memory for request bodies, waiting reads and unread responses is limited as well.
//! - Only a client with a valid token may send a large body.
//! - Slow and idle connections are closed after the configured `http_*_timeout`.

mod access_limits;
mod drain_body;
mod front_end;
mod layers;
mod memory;
mod proxy_protocol;
mod rules;
mod send_buffer;
mod timeout_io;
mod upload;

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use self::{
    access_limits::ClientInfo,
    drain_body::DrainedBody,
    layers::{ListenerState, answer},
    send_buffer::SendBuffer,
    timeout_io::{ConnectionActivity, TimeoutIo},
};
pub(super) use self::{
    access_limits::{check_rate_limit, client_key_hash, peer_address},
    memory::zeroizing_bytes,
    upload::stream,
};
pub use self::{
    front_end::{FrontEnd, VaultRequest},
    rules::{ListenerRules, MAX_CONNECTIONS, ResponseHeaders},
};
use crate::{config::HttpTimeouts, core::Core};
use axum::body::Body;
use http::{HeaderValue, header};
use hyper::{
    body::Incoming,
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::graceful::GracefulConnection,
};
use keystead_limits::{FairPermit, FairSemaphore, LogRateLimiter};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream, UnixListener, UnixStream},
    sync::watch,
    task::JoinSet,
    time::timeout,
};

/// A function that returns the TLS configuration for a new connection.
///
/// The configuration can change while the listener runs.
pub type TlsSource = Arc<dyn Fn() -> Arc<rustls::ServerConfig> + Send + Sync>;

/// Each client address may use this fraction of a listener's connections: a quarter.
///
/// By default, that is 1,024. It is enough for a connection pool, and for several clients behind
/// one NAT address.
const ADDRESS_FRACTION: usize = 4;
/// Unfinished TLS handshakes may use this fraction of the connections: half.
const HANDSHAKE_FRACTION: usize = 2;
/// Time limit for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval of HTTP/2 pings, which detect dead connections.
const PING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum size of a request's headers.
pub(super) const MAX_HEADER_BYTES: usize = 64 << 10;
/// Maximum number of headers of an HTTP/1 request. hyper's default is 100; Vault limits only the
/// size.
const MAX_HEADERS: usize = 500;
/// Maximum number of concurrent requests on an HTTP/2 connection.
const MAX_STREAMS: u32 = 128;
/// Time limit for requests in flight after the listener was told to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an idle HTTP/1 connection stays open after the listener was told to stop.
///
/// Its client may have just sent the next request, and could not know whether it was executed.
const KEEP_ALIVE_GRACE: Duration = Duration::from_millis(250);

/// Whether a listener answered all requests before it stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownOutcome {
    /// All requests in flight were answered.
    Graceful,
    /// This number of connections was closed at the time limit.
    ConnectionsCut(usize),
}

/// The listening socket of a `listener` block: TCP or Unix.
pub enum Socket {
    /// A `listener "tcp"`.
    Tcp(std::net::TcpListener),
    /// A `listener "unix"`, which has no TLS.
    Unix(std::os::unix::net::UnixListener),
}

enum Acceptor {
    Tcp(TcpListener),
    Unix(UnixListener),
}

enum Accepted {
    Tcp(TcpStream, SocketAddr),
    Unix(UnixStream),
}

/// Serves the router of a front end on a listening socket until `shutdown` becomes true.
///
/// The layers of the listener wrap the router. At the end, requests in flight are answered first.
///
/// # Errors
/// [`io::Error`] if the socket cannot be registered with the runtime. Errors of a connection only
/// end that connection.
///
/// # Cancel safety
/// Dropping the future closes all connections.
pub async fn serve(
    socket: Socket,
    tls: Option<TlsSource>,
    core: Arc<Core>,
    rules: Arc<ListenerRules>,
    front_end: impl FrontEnd,
    shutdown: watch::Receiver<bool>,
) -> io::Result<ShutdownOutcome> {
    let state = ListenerState::new(core, Arc::clone(&rules), front_end);
    let handler: Handler = Arc::new(move |request| Box::pin(answer(Arc::clone(&state), request)));
    serve_handler(socket, tls, rules, handler, shutdown).await
}

/// Like [`serve`], but without a vault and the layers. Only the limits of connections apply.
pub(super) async fn serve_handler(
    socket: Socket,
    tls: Option<TlsSource>,
    rules: Arc<ListenerRules>,
    handler: Handler,
    mut shutdown: watch::Receiver<bool>,
) -> io::Result<ShutdownOutcome> {
    let acceptor = Acceptor::new(socket)?;
    let timeouts = rules.timeouts;
    let limits = Arc::new(ConnectionLimits::new(rules));
    let mut connections = JoinSet::new();
    let stop = shutdown.clone();
    let mut stopped = pin!(stopped(&mut shutdown));
    loop {
        let accepted = tokio::select! {
            () = stopped.as_mut() => break,
            accepted = accept(&acceptor) => accepted,
        };
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok(accepted) => {
                let Some(permits) = limits.admit(&accepted, tls.is_some()) else { continue };
                let (handler, stop) = (Arc::clone(&handler), stop.clone());
                let context = ConnectionContext { handler, timeouts, stop, address: permits.address };
                let (tls, limits) = (tls.clone(), Arc::clone(&limits));
                connections.spawn(async move {
                    match accepted {
                        Accepted::Tcp(stream, address) => {
                            serve_connection(stream, address, tls, &limits, permits, context).await;
                        }
                        Accepted::Unix(stream) => {
                            let client = ClientInfo::new(None, None);
                            serve_http(stream, false, client, context).await;
                        }
                    }
                });
            }
            Err(error) => {
                static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
                if let Some(times) = LOG_LIMIT.check() {
                    tracing::warn!(%error, times, "cannot accept connections");
                }
                // The process is probably out of file descriptors. Retrying at once would waste CPU
                // time.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop(acceptor);
    let drained = timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await;
    Ok(match drained {
        Ok(()) => ShutdownOutcome::Graceful,
        Err(_) => ShutdownOutcome::ConnectionsCut(connections.len()),
    })
}

/// Limits for the connections of a listener, in total and per client address.
struct ConnectionLimits {
    rules: Arc<ListenerRules>,
    connections: Arc<FairSemaphore>,
    handshakes: Arc<FairSemaphore>,
}

/// The permits of one connection.
struct ConnectionPermits {
    /// The client address whose limits apply. `None` for a trusted proxy, which has many clients,
    /// and for a Unix socket.
    address: Option<IpAddr>,
    _connection: FairPermit,
    handshake: Option<FairPermit>,
}

impl ConnectionLimits {
    fn new(rules: Arc<ListenerRules>) -> Self {
        let (total, each) = (rules.max_connections, rules.max_connections / ADDRESS_FRACTION);
        Self {
            rules,
            connections: FairSemaphore::new(total, each),
            handshakes: FairSemaphore::new(total / HANDSHAKE_FRACTION, each / HANDSHAKE_FRACTION),
        }
    }

    /// Returns permits for a new connection, or `None` if it must be closed.
    fn admit(&self, accepted: &Accepted, tls: bool) -> Option<ConnectionPermits> {
        let Accepted::Tcp(_, peer) = accepted else { return self.try_acquire(None, tls) };
        match &self.rules.proxy_protocol {
            // The limits of the client's address apply after the header has arrived.
            Some(settings) if settings.trusts(peer.ip()) => self.try_acquire(None, tls),
            Some(settings) if settings.deny_unauthorized => {
                let problem = "closed a connection: the peer is not in proxy_protocol_authorized_addrs";
                proxy_protocol::report(*peer, problem);
                None
            }
            _ => self.try_acquire(Some(peer.ip()), tls),
        }
    }

    /// Returns permits for a connection from this address, or `None` if a limit is reached.
    ///
    /// The connection is refused at once, because waiting connections of one address would fill the
    /// kernel's queue for all others.
    fn try_acquire(&self, address: Option<IpAddr>, tls: bool) -> Option<ConnectionPermits> {
        let address = address.filter(|address| !self.rules.is_trusted_proxy(*address));
        let take = || {
            let handshake = tls.then(|| self.handshakes.try_acquire(address, 1)).transpose()?;
            Ok::<_, keystead_limits::LimitReached>(ConnectionPermits {
                address,
                _connection: self.connections.try_acquire(address, 1)?,
                handshake,
            })
        };
        let permits = take().ok();
        if permits.is_none() {
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            metrics::counter!("keystead_api_connections_refused").increment(1);
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(times, "refused connections: too many are open, in total or from one address");
            }
        }
        permits
    }
}

/// Returns the response to a request.
pub(super) type Handler = Arc<
    dyn Fn(axum::extract::Request) -> Pin<Box<dyn Future<Output = http::Response<Body>> + Send>>
        + Send
        + Sync,
>;

/// Everything that is needed to serve a connection.
struct ConnectionContext {
    handler: Handler,
    timeouts: HttpTimeouts,
    stop: watch::Receiver<bool>,
    /// See [`ConnectionPermits::address`].
    address: Option<IpAddr>,
}

impl Acceptor {
    fn new(socket: Socket) -> io::Result<Self> {
        Ok(match socket {
            Socket::Tcp(listener) => {
                listener.set_nonblocking(true)?;
                Self::Tcp(TcpListener::from_std(listener)?)
            }
            Socket::Unix(listener) => {
                listener.set_nonblocking(true)?;
                Self::Unix(UnixListener::from_std(listener)?)
            }
        })
    }
}

/// Waits until the listener must stop. A closed channel means the same.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    // The returned guard must not be held while the caller awaits.
    let _ = stop.wait_for(|stop| *stop).await;
}

async fn accept(acceptor: &Acceptor) -> io::Result<Accepted> {
    Ok(match acceptor {
        Acceptor::Tcp(listener) => {
            let (stream, address) = listener.accept().await?;
            Accepted::Tcp(stream, address)
        }
        Acceptor::Unix(listener) => Accepted::Unix(listener.accept().await?.0),
    })
}

async fn serve_connection(
    mut stream: TcpStream,
    mut address: SocketAddr,
    tls: Option<TlsSource>,
    limits: &ConnectionLimits,
    mut permits: ConnectionPermits,
    mut context: ConnectionContext,
) {
    // Responses are written at once, so Nagle's algorithm would only delay them.
    let _ = stream.set_nodelay(true);
    if let Some(settings) = &limits.rules.proxy_protocol {
        let Some(client) = proxy_protocol::client_address(&mut stream, address, settings).await else {
            return;
        };
        drop(permits);
        let Some(of_client) = limits.try_acquire(Some(client.ip()), tls.is_some()) else { return };
        (address, context.address) = (client, of_client.address);
        permits = of_client;
    }
    let (peer, address) = (address, Some(address));
    let Some(tls) = tls else {
        let client = ClientInfo::new(address, None);
        return serve_http(stream, false, client, context).await;
    };
    let handshake = timeout(HANDSHAKE_TIMEOUT, handshake(stream, peer, tls())).await;
    drop(permits.handshake.take());
    match handshake {
        Ok(Some(stream)) => {
            let session = stream.get_ref().1;
            let http2 = session.alpn_protocol() == Some(b"h2");
            let certificates =
                session.peer_certificates().map(|sent| sent.iter().flat_map(|der| der.to_vec()).collect());
            serve_http(stream, http2, ClientInfo::new(address, certificates), context).await;
        }
        Ok(None) => {}
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

/// Performs the TLS handshake. A client that speaks plain HTTP gets an error in plain HTTP, as from
/// Vault.
async fn handshake(
    mut stream: TcpStream,
    peer: SocketAddr,
    config: Arc<rustls::ServerConfig>,
) -> Option<tokio_rustls::server::TlsStream<TcpStream>> {
    const HANDSHAKE_RECORD: u8 = 0x16;
    const PLAIN: &[u8] = b"HTTP/1.0 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\n\
        Connection: close\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
    let mut first = [0];
    match stream.peek(&mut first).await {
        Ok(1) if first[0] == HANDSHAKE_RECORD => {}
        Ok(1) if first[0].is_ascii_uppercase() => {
            // Closing a socket with unread data would reset the connection before the client sees
            // the response.
            let mut discarded = [0; 4096];
            let _ = stream.try_read(&mut discarded);
            let _ = stream.write_all(PLAIN).await;
            let _ = stream.shutdown().await;
            return None;
        }
        Ok(1) if first[0] == b'\r' => {
            proxy_protocol::report(
                peer,
                "closed a connection with a PROXY header: set proxy_protocol_behavior",
            );
            return None;
        }
        _ => return None,
    }
    match tokio_rustls::TlsAcceptor::from(config).accept(stream).await {
        Ok(stream) => Some(stream),
        Err(error) => {
            tracing::debug!(%error, "TLS handshake failed");
            None
        }
    }
}

async fn serve_http<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    http2: bool,
    client: ClientInfo,
    context: ConnectionContext,
) {
    let ConnectionContext { handler, timeouts, stop, address } = context;
    let activity = ConnectionActivity::new();
    let client = Arc::new(client);
    let send_buffer = SendBuffer::new(http2, address);
    let watched = Arc::clone(&send_buffer);
    let stopping = stop.clone();
    let io = TokioIo::new(TimeoutIo::new(stream, timeouts, http2, Arc::clone(&activity)));
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let active = activity.start_request();
        let mut request = request.map(|body| Body::new(DrainedBody::new(body)));
        request.extensions_mut().insert(Arc::clone(&client));
        let answer = handler(request);
        let (send_buffer, stopping) = (Arc::clone(&send_buffer), stopping.clone());
        async move {
            let _permits = send_buffer.wait_for_room().await;
            let mut answer = answer.await;
            if !http2 && *stopping.borrow() {
                answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(answer.map(|body| send_buffer.track(body, active)))
        }
    });
    // ALPN has decided the version.
    let responses_read = if http2 {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_STREAMS)
            .max_header_list_size(u32::try_from(MAX_HEADER_BYTES).unwrap_or(u32::MAX))
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(HANDSHAKE_TIMEOUT);
        let connection =
            pin!(serve_until_stopped(builder.serve_connection(io, service), stop, Duration::ZERO));
        watched.serve(connection).await
    } else {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            // `TimeoutIo` enforces this limit.
            .header_read_timeout(None)
            .max_buf_size(MAX_HEADER_BYTES)
            .max_headers(MAX_HEADERS)
            // Scripts search the output of curl for names such as `Retry-After`.
            .title_case_headers(true)
            .half_close(false);
        let connection =
            pin!(serve_until_stopped(builder.serve_connection(io, service), stop, KEEP_ALIVE_GRACE));
        watched.serve(connection).await
    };
    if !responses_read {
        static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
        metrics::counter!("keystead_api_unread_answers_total").increment(1);
        if let Some(times) = LOG_LIMIT.check() {
            tracing::warn!(times, "closed connections whose clients did not read the responses");
        }
    }
}

/// Serves a connection until it ends, or until the listener is told to stop.
///
/// In the second case, it accepts further requests for `grace`, and closes the connection when its
/// requests are answered.
async fn serve_until_stopped<C>(connection: C, mut stop: watch::Receiver<bool>, grace: Duration)
where
    C: GracefulConnection<Error = hyper::Error>,
{
    let mut connection = pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stopped(&mut stop) => match timeout(grace, connection.as_mut()).await {
            Ok(result) => result,
            Err(_) => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        },
    };
    if let Err(error) = result {
        tracing::debug!(%error, "connection ended with an error");
    }
}

#[cfg(test)]
mod front_end_tests;
#[cfg(test)]
mod memory_tests;
#[cfg(test)]
mod proxy_protocol_tests;
#[cfg(test)]
mod rules_tests;
#[cfg(test)]
mod send_buffer_tests;
#[cfg(test)]
mod tls_tests;
