//! The PROXY protocol, versions 1 and 2: a load balancer begins a connection with the address of
//! its client (<https://www.haproxy.org/download/3.0/doc/proxy-protocol.txt>).
//!
//! The header is optional, as in Vault, so that nodes and health checks can connect directly.

use std::{io, net::SocketAddr, time::Duration};

use keystead_limits::LogRateLimiter;
use proxy_header::{Error, ParseConfig, ProxyHeader};
use tokio::{io::AsyncReadExt as _, net::TcpStream, time::timeout};

use super::HANDSHAKE_TIMEOUT;
use crate::config::ProxyProtocol;

/// Maximum length of a header. With the usual extensions, it has less than 300 bytes.
const MAX_HEADER_BYTES: usize = 4 << 10;

/// Reads the PROXY header of a new connection, if it has one. Returns the address of the client.
///
/// That is `peer` unless a trusted load balancer reports another one. `None` if the connection must
/// be closed.
pub(super) async fn client_address(
    stream: &mut TcpStream,
    peer: SocketAddr,
    settings: &ProxyProtocol,
) -> Option<SocketAddr> {
    match timeout(HANDSHAKE_TIMEOUT, read_header(stream)).await {
        Ok(Ok(None)) => Some(peer),
        Ok(Ok(Some(client))) if settings.trusts(peer.ip()) => Some(client),
        Ok(Ok(Some(_))) => {
            report(peer, "ignored a PROXY header: the peer is not in proxy_protocol_authorized_addrs");
            Some(peer)
        }
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            report(peer, "closed a connection: its PROXY header is invalid");
            None
        }
        // The peer has closed the connection, or sends nothing.
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Counts and logs a connection that does not fit the settings of the PROXY protocol.
pub(super) fn report(peer: SocketAddr, problem: &str) {
    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
    metrics::counter!("keystead_api_proxy_protocol_errors_total").increment(1);
    if let Some(times) = LOG_LIMIT.check() {
        tracing::warn!(%peer, times, "{problem}");
    }
}

/// Returns the source address in the header. Takes no byte from the stream that follows the header.
async fn read_header(stream: &mut TcpStream) -> io::Result<Option<SocketAddr>> {
    if !has_header(stream).await? {
        return Ok(None);
    }
    let mut header = Vec::new();
    let mut chunk = [0; 256];
    while header.len() < MAX_HEADER_BYTES {
        let (taken, available) = (header.len(), stream.peek(&mut chunk).await?);
        if available == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        header.extend_from_slice(&chunk[..available]);
        match ProxyHeader::parse(&header, ParseConfig::default()) {
            Ok((parsed, length)) => {
                let source = parsed.proxied_address().map(|address| address.source);
                stream.read_exact(&mut chunk[..length.saturating_sub(taken)]).await?;
                return Ok(source);
            }
            Err(Error::BufferTooShort) => stream.read_exact(&mut chunk[..available]).await?,
            Err(_) => break,
        };
    }
    Err(io::ErrorKind::InvalidData.into())
}

/// Whether a stream begins like a PROXY header, and not like TLS or a supported HTTP method.
async fn has_header(stream: &TcpStream) -> io::Result<bool> {
    loop {
        let mut start = [0; 2];
        let available = stream.peek(&mut start).await?;
        match &start[..available] {
            b"PR" | [b'\r', ..] => return Ok(true),
            // It may be `PUT`, too. `peek` cannot wait for a second byte.
            b"P" => tokio::time::sleep(Duration::from_millis(50)).await,
            _ => return Ok(false),
        }
    }
}
