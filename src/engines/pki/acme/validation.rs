//! Checks that a client controls a name: http-01, dns-01 (RFC 8555, section 8), tls-alpn-01 (RFC 8737).
//!
//! Errors never quote the body of a response. The client may have no access to that server itself.

use std::{fmt::Display, net::IpAddr, pin::pin, sync::Arc};

use bincode::{Decode, Encode};
use bytes::Bytes;
use futures_util::future::{Either, select};
use http::header;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use keystead_tls::ClientTls;
use rustls::pki_types::ServerName;
use sha2::{Digest, Sha256};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use url::{Position, Url};

use super::{
    dns,
    identifier::Identifier,
    jws,
    network::Network,
    problem::{Kind, Problem},
};

const MAX_REDIRECTS: usize = 10;
const MAX_HEAD_BYTES: usize = 32 << 10;
const MAX_BODY_BYTES: usize = 512;
const ALPN: &[u8] = b"acme-tls/1";
/// The certificate extension `id-pe-acmeIdentifier`.
const ACME_IDENTIFIER: &str = "1.3.6.1.5.5.7.1.31";

/// The type of a challenge.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(super) enum Method {
    Http,
    Dns,
    TlsAlpn,
}

impl Method {
    /// Returns the types that can prove the control of an identifier.
    pub fn all_for(identifier: &Identifier) -> &'static [Self] {
        match identifier {
            Identifier::Ip(_) => &[Self::Http],
            Identifier::Dns(_) if identifier.is_wildcard() => &[Self::Dns],
            Identifier::Dns(_) => &[Self::Http, Self::Dns, Self::TlsAlpn],
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Http => "http-01",
            Self::Dns => "dns-01",
            Self::TlsAlpn => "tls-alpn-01",
        }
    }
}

/// One check of a challenge.
pub(super) struct Validation {
    pub method: Method,
    pub host: Identifier,
    pub token: String,
    /// The key authorization: the token and the thumbprint of the account's key.
    pub expected: String,
}

impl Validation {
    /// Does the check. The caller limits its time.
    pub async fn run(&self, network: &Network) -> Result<(), Problem> {
        match self.method {
            Method::Http => Box::pin(self.http(network)).await,
            Method::Dns => Box::pin(self.dns(network)).await,
            Method::TlsAlpn => Box::pin(self.tls_alpn(network)).await,
        }
    }

    async fn http(&self, network: &Network) -> Result<(), Problem> {
        let host = match &self.host {
            Identifier::Ip(IpAddr::V6(ip)) => format!("[{ip}]"),
            host => host.to_string(),
        };
        let start = format!("http://{host}/.well-known/acme-challenge/{}", self.token);
        let mut url = Url::parse(&start).map_err(http_failure)?;
        for _ in 0..=MAX_REDIRECTS {
            match fetch(network, &url).await? {
                Fetched::Redirect(target) => url = target,
                Fetched::Body(body) if body.trim_ascii() == self.expected.as_bytes() => return Ok(()),
                Fetched::Body(_) => {
                    return Kind::IncorrectResponse
                        .fail(format!("{start} does not have the key authorization"));
                }
            }
        }
        Kind::Connection.fail(format!("{start} has more than {MAX_REDIRECTS} redirects"))
    }

    async fn dns(&self, network: &Network) -> Result<(), Problem> {
        let name = format!("_acme-challenge.{}", self.host);
        match dns::texts(network.resolver, &name).await {
            Ok(texts) if texts.contains(&jws::digest(&self.expected)) => Ok(()),
            Ok(texts) => Kind::IncorrectResponse
                .fail(format!("{name} has {} TXT records, but none for this challenge", texts.len())),
            Err(error) => Kind::Dns.fail(format!("cannot look up the TXT records of {name}: {error}")),
        }
    }

    async fn tls_alpn(&self, network: &Network) -> Result<(), Problem> {
        let stream = connect_tls(network, &self.host.to_string(), ALPN).await?;
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(ALPN) {
            return Kind::Tls.fail(format!("{} does not offer the protocol acme-tls/1", self.host));
        }
        match session.peer_certificates() {
            Some([certificate, ..]) if self.is_answered_by(certificate) => Ok(()),
            _ => Kind::IncorrectResponse.fail(format!(
                "the certificate of {} must have only this name, and the critical extension acmeIdentifier \
                 for this challenge",
                self.host
            )),
        }
    }

    fn is_answered_by(&self, certificate: &[u8]) -> bool {
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(certificate) else { return false };
        let Ok(Some(names)) = certificate.subject_alternative_name() else { return false };
        // An OCTET STRING of 32 bytes.
        let value = [&[4, 32], &Sha256::digest(&self.expected)[..]].concat();
        let mut critical = certificate.extensions().iter().filter(|extension| extension.critical);
        names.value.general_names.iter().map(Identifier::from_alt_name).eq([Some(self.host.clone())])
            && critical.any(|found| found.oid.to_id_string() == ACME_IDENTIFIER && found.value == value)
    }
}

enum Fetched {
    Body(Bytes),
    Redirect(Url),
}

async fn fetch(network: &Network, url: &Url) -> Result<Fetched, Problem> {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    // The port is `None` if it is the default of the scheme.
    match (url.scheme(), url.port()) {
        ("http", None) => get(Box::new(network.connect(host, 80).await?), url).await,
        ("https", None) => get(Box::new(connect_tls(network, host, b"http/1.1").await?), url).await,
        _ => Kind::RejectedIdentifier.fail("a redirect must lead to http on port 80 or https on port 443"),
    }
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

async fn get(stream: Box<dyn Stream>, url: &Url) -> Result<Fetched, Problem> {
    let request = http::Request::get(&url[Position::BeforePath..Position::AfterQuery])
        .header(header::HOST, url.host_str().unwrap_or_default())
        .header(header::USER_AGENT, "keystead")
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(http_failure)?;
    let mut builder = hyper::client::conn::http1::Builder::new();
    let handshake = builder.max_buf_size(MAX_HEAD_BYTES).handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(http_failure)?;
    let exchange = pin!(async { read(sender.send_request(request).await.map_err(http_failure)?, url).await });
    // The connection has no task of its own, so it is closed when the time of the check is over.
    match select(exchange, connection).await {
        Either::Left((fetched, _)) => fetched,
        Either::Right((_, exchange)) => exchange.await,
    }
}

async fn read(response: http::Response<hyper::body::Incoming>, url: &Url) -> Result<Fetched, Problem> {
    let (status, host) = (response.status(), url.host_str().unwrap_or_default());
    if let Some(location) = response.headers().get(header::LOCATION).filter(|_| status.is_redirection()) {
        return url
            .join(location.to_str().map_err(http_failure)?)
            .map(Fetched::Redirect)
            .map_err(http_failure);
    }
    if !status.is_success() {
        return Kind::IncorrectResponse
            .fail(format!("{host} answers the challenge with the status {status}"));
    }
    let body = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await.map_err(http_failure)?;
    Ok(Fetched::Body(body.to_bytes()))
}

fn http_failure(cause: impl Display) -> Problem {
    Kind::Connection.because(format!("cannot fetch the response to the challenge: {cause}"))
}

/// Accepts any certificate, because the host may not have a valid one yet.
async fn connect_tls(
    network: &Network,
    host: &str,
    protocol: &[u8],
) -> Result<TlsStream<TcpStream>, Problem> {
    let failure = |cause: &dyn Display| Kind::Tls.because(format!("TLS with {host} has failed: {cause}"));
    let tls = ClientTls { skip_verify: true, ..ClientTls::default() };
    let mut config = tls.build_without_alpn(rustls::DEFAULT_VERSIONS).map_err(|error| failure(&error))?;
    config.alpn_protocols = vec![protocol.to_vec()];
    let name = ServerName::try_from(host.to_owned()).map_err(|error| failure(&error))?;
    let stream = network.connect(host, 443).await?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(|error| failure(&error))
}
