//! Errors of the client, with the texts of Go's `net/http`.

use std::{error::Error, io, iter, sync::Arc};

use ::http::{Method, StatusCode, Uri};
use chrono::{DateTime, SecondsFormat, Utc};
use hyper_util::client::legacy;

/// The reason why a request has no complete response.
///
/// The text is that of Go's `url.Error`: method, URL in quotes, cause.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The configuration or the request is invalid. Nothing was sent.
    #[error("{0}")]
    Unusable(String),
    /// None of several addresses answered.
    #[error("no address answered:\n\n{}", listed(.0))]
    NoneAnswered(Vec<ClientError>),
    /// A file to upload cannot be read, or a downloaded one cannot be written.
    #[error("{0}")]
    File(io::Error),
    /// There is no complete response. The server may have executed the request, unless
    /// [`ClientError::was_not_sent`] is true.
    #[error("{} \"{url}\": {source}", capitalised(.method))]
    Transport {
        /// Method, in capitals.
        method: String,
        /// The whole URL.
        url: String,
        /// Cause.
        source: Arc<Failure>,
    },
}

impl ClientError {
    /// Whether the failed request may be sent to the next address of the cluster.
    ///
    /// This is safe if no server received it, or if it changes nothing. An untrusted certificate is
    /// reported at once, because an operator has to know of it.
    pub(super) fn allows_next_address(&self, method: &Method) -> bool {
        let ClientError::Transport { source, .. } = self else { return false };
        match &**source {
            Failure::Lookup { .. }
            | Failure::Dial { .. }
            | Failure::ProxyConnect(_)
            | Failure::ProxyRefused { .. } => true,
            Failure::Tls(error) => !error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()),
            Failure::Exchange(_) => matches!(*method, Method::GET | Method::HEAD),
            Failure::Timeout | Failure::TooLarge { .. } | Failure::Redirect(_) => false,
        }
    }

    /// Returns the cause of the error without method and URL, such as "connection refused".
    pub fn cause(&self) -> String {
        let ClientError::Transport { source, .. } = self else { return self.to_string() };
        match &**source {
            Failure::Lookup { host, .. } => format!("no such host {host}"),
            Failure::Dial { source, .. } => errno_text(source),
            Failure::Tls(error) => tls_text(error).trim_start_matches(UNVERIFIED).to_owned(),
            other => other.to_string(),
        }
    }

    /// Returns the cause of the error if an error message can name a remedy for it.
    pub fn known_cause(&self) -> Option<Cause> {
        use rustls::CertificateError as Certificate;
        let source = match self {
            ClientError::NoneAnswered(failures) => return failures.first()?.known_cause(),
            ClientError::Transport { source, .. } => source,
            ClientError::Unusable(_) | ClientError::File(_) => return None,
        };
        let tls = match &**source {
            Failure::Dial { source, .. } => {
                return (source.kind() == io::ErrorKind::ConnectionRefused).then_some(Cause::Refused);
            }
            Failure::Tls(error) => error.get_ref()?.downcast_ref::<rustls::Error>()?,
            _ => return None,
        };
        match tls {
            rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => Some(Cause::NoTls),
            rustls::Error::AlertReceived(rustls::AlertDescription::NoApplicationProtocol) => {
                Some(Cause::NoHttps)
            }
            rustls::Error::InvalidCertificate(certificate) => match certificate {
                Certificate::UnknownIssuer | Certificate::BadSignature => Some(Cause::UnknownIssuer),
                Certificate::NotValidForName | Certificate::NotValidForNameContext { .. } => {
                    Some(Cause::WrongName)
                }
                Certificate::Expired
                | Certificate::ExpiredContext { .. }
                | Certificate::NotValidYet
                | Certificate::NotValidYetContext { .. } => Some(Cause::NotValidNow),
                _ => None,
            },
            _ => None,
        }
    }

    /// Whether it is certain that no server received the request, so that it can be sent again.
    pub fn was_not_sent(&self) -> bool {
        match self {
            ClientError::NoneAnswered(failures) => failures.iter().all(ClientError::was_not_sent),
            ClientError::Unusable(_) => true,
            ClientError::File(_) => false,
            ClientError::Transport { source, .. } => matches!(
                **source,
                Failure::Lookup { .. }
                    | Failure::Dial { .. }
                    | Failure::Tls(_)
                    | Failure::ProxyConnect(_)
                    | Failure::ProxyRefused { .. }
            ),
        }
    }
}

/// A common cause of connection errors, for which error messages can name a remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// Nothing listens at the address.
    Refused,
    /// The server uses HTTP instead of HTTPS.
    NoTls,
    /// The port is not one for HTTPS, but probably the cluster port.
    NoHttps,
    /// No trusted CA has signed the certificate of the server.
    UnknownIssuer,
    /// The certificate is valid for other hosts only.
    WrongName,
    /// The certificate has expired or is not yet valid.
    NotValidNow,
}

/// The reason why a request that was sent to one address has no complete response.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The name of the host cannot be resolved.
    #[error("dial tcp: lookup {host}: no such host")]
    Lookup {
        /// Name of the host.
        host: String,
        /// Error of the resolver.
        source: io::Error,
    },
    /// The TCP connection was not established.
    #[error("dial tcp {peer}: connect: {}", errno_text(.source))]
    Dial {
        /// The address and port that was tried first.
        peer: String,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The TLS handshake failed. The request was not sent.
    #[error("{}", tls_text(.0))]
    Tls(io::Error),
    /// There is no connection to the proxy.
    #[error("proxyconnect tcp: {0}")]
    ProxyConnect(Box<Failure>),
    /// The proxy refused to connect to the server.
    #[error("the proxy {proxy} answered {status}")]
    ProxyRefused {
        /// URL of the proxy, without credentials.
        proxy: Uri,
        /// Status of its response.
        status: StatusCode,
    },
    /// The connection failed after the request was sent, at least in part.
    #[error("{}", exchange_text(&**.0))]
    Exchange(Box<dyn Error + Send + Sync>),
    /// The time limit was exceeded.
    #[error("context deadline exceeded")]
    Timeout,
    /// The response is larger than the client accepts.
    #[error("response is larger than {limit} bytes")]
    TooLarge {
        /// Limit in bytes.
        limit: usize,
    },
    /// The target of a redirect is missing, invalid or not allowed.
    #[error("{0}")]
    Redirect(String),
}

impl Failure {
    /// Converts an error of the HTTP library.
    ///
    /// If there was no connection, the result is the error of the connector.
    pub(super) fn of_exchange(error: legacy::Error) -> Arc<Self> {
        let connect = error.source().and_then(|source| source.downcast_ref::<Arc<Self>>());
        connect.cloned().unwrap_or_else(|| Arc::new(Self::Exchange(error.into())))
    }
}

fn listed(failures: &[ClientError]) -> String {
    failures.iter().map(|failure| format!("* {failure}")).collect::<Vec<_>>().join("\n")
}

fn capitalised(method: &str) -> String {
    let mut characters = method.chars();
    match characters.next() {
        Some(first) => first.to_uppercase().chain(characters.flat_map(char::to_lowercase)).collect(),
        None => String::new(),
    }
}

/// The text of the operating system, in lower case as in Go, without Rust's "(os error N)".
fn errno_text(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or_default();
    text.to_lowercase()
}

/// Go's prefix for the reason why a certificate is refused.
const UNVERIFIED: &str = "tls: failed to verify certificate: x509: ";
const NOT_VALID_NOW: &str = "certificate has expired or is not yet valid";

fn date(time: rustls::pki_types::UnixTime) -> String {
    let time = i64::try_from(time.as_secs()).ok().and_then(|seconds| DateTime::from_timestamp(seconds, 0));
    time.unwrap_or(DateTime::<Utc>::MAX_UTC).to_rfc3339_opts(SecondsFormat::Secs, true)
}

fn tls_text(error: &io::Error) -> String {
    use rustls::{AlertDescription as Alert, CertificateError as Certificate};
    let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) else {
        return match error.kind() {
            io::ErrorKind::UnexpectedEof => "EOF".to_owned(),
            _ => errno_text(error),
        };
    };
    let verify = |cause: &str| format!("{UNVERIFIED}{cause}");
    match tls {
        // The signature is bad if another authority has the same name.
        rustls::Error::InvalidCertificate(Certificate::UnknownIssuer | Certificate::BadSignature) => {
            verify("certificate signed by unknown authority")
        }
        rustls::Error::InvalidCertificate(Certificate::ExpiredContext { time, not_after }) => {
            verify(&format!("{NOT_VALID_NOW}: current time {} is after {}", date(*time), date(*not_after)))
        }
        rustls::Error::InvalidCertificate(Certificate::NotValidYetContext { time, not_before }) => {
            verify(&format!("{NOT_VALID_NOW}: current time {} is before {}", date(*time), date(*not_before)))
        }
        rustls::Error::InvalidCertificate(Certificate::Expired | Certificate::NotValidYet) => {
            verify(NOT_VALID_NOW)
        }
        rustls::Error::InvalidCertificate(Certificate::NotValidForNameContext { expected, presented }) => {
            // rustls presents each as `DnsName("localhost")` or `IpAddress(127.0.0.1)`.
            let bare = |name: &String| {
                let inside = name.split_once('(').map_or(name.as_str(), |(_, inside)| inside);
                inside.trim_matches(['(', ')', '"']).to_owned()
            };
            let presented: Vec<_> = presented.iter().map(bare).collect();
            verify(&format!("certificate is valid for {}, not {}", presented.join(", "), expected.to_str()))
        }
        rustls::Error::InvalidCertificate(Certificate::Other(other)) => verify(&other.to_string()),
        rustls::Error::InvalidCertificate(other) => verify(&other.to_string()),
        rustls::Error::AlertReceived(
            Alert::HandshakeFailure | Alert::ProtocolVersion | Alert::InsufficientSecurity,
        )
        | rustls::Error::PeerIncompatible(_) => format!(
            "remote error: tls: {tls}; the server probably offers only weak TLS, or requires a client \
             certificate; it must offer TLS 1.3, or TLS 1.2 with ECDHE and AES-GCM or ChaCha20, because CBC \
             cipher suites are refused"
        ),
        // The first byte of "HTTP/1.1 400" is not a TLS record type.
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            "http: server gave HTTP response to HTTPS client".to_owned()
        }
        other => format!("remote error: tls: {other}"),
    }
}

fn exchange_text(error: &(dyn Error + Send + Sync + 'static)) -> String {
    let chain = || iter::successors(Some(error as &(dyn Error + 'static)), |error| (*error).source());
    let http = chain().find_map(|error| error.downcast_ref::<hyper::Error>());
    if http.is_some_and(|http| http.is_incomplete_message() || http.is_canceled() || http.is_closed()) {
        return "EOF".to_owned();
    }
    if let Some(io) = chain().find_map(|error| error.downcast_ref::<io::Error>()) {
        return match io.kind() {
            io::ErrorKind::UnexpectedEof => "unexpected EOF".to_owned(),
            _ => tls_text(io),
        };
    }
    match http {
        Some(http) if http.is_parse() => {
            format!("net/http: HTTP/1.x transport connection broken: malformed HTTP response: {http}")
        }
        Some(http) => http.to_string(),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_connection_has_the_text_of_go() {
        let error = ClientError::Transport {
            method: "GET".into(),
            url: "http://127.0.0.1:1/v1/sys/seal-status".into(),
            source: Failure::Dial {
                peer: "127.0.0.1:1".into(),
                source: io::Error::from_raw_os_error(rustix::io::Errno::CONNREFUSED.raw_os_error()),
            }
            .into(),
        };
        assert_eq!(
            error.to_string(),
            "Get \"http://127.0.0.1:1/v1/sys/seal-status\": dial tcp 127.0.0.1:1: connect: connection refused"
        );
        assert!(error.was_not_sent());
    }

    #[test]
    fn unknown_issuer_has_the_text_of_go() {
        let tls = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        assert_eq!(
            Failure::Tls(io::Error::new(io::ErrorKind::InvalidData, tls)).to_string(),
            "tls: failed to verify certificate: x509: certificate signed by unknown authority"
        );
    }

    #[test]
    fn failed_negotiation_names_the_required_cipher_suites() {
        let tls = rustls::Error::AlertReceived(rustls::AlertDescription::HandshakeFailure);
        let text = Failure::Tls(io::Error::new(io::ErrorKind::InvalidData, tls)).to_string();
        assert!(text.contains("ECDHE and AES-GCM") && text.contains("CBC"), "{text}");
    }

    #[test]
    fn wrong_certificate_name_is_reported_with_both_names() {
        let other = rustls::CertificateError::NotValidForNameContext {
            expected: rustls::pki_types::ServerName::try_from("n2").unwrap(),
            presented: vec!["DnsName(\"n1\")".to_owned(), "IpAddress(127.0.0.1)".to_owned()],
        };
        let tls = rustls::Error::InvalidCertificate(other);
        let text = Failure::Tls(io::Error::new(io::ErrorKind::InvalidData, tls)).to_string();
        assert!(text.ends_with("x509: certificate is valid for n1, 127.0.0.1, not n2"), "{text}");
    }

    #[test]
    fn expired_certificate_is_reported_with_its_date() {
        let at =
            |seconds| rustls::pki_types::UnixTime::since_unix_epoch(std::time::Duration::from_secs(seconds));
        let expired = rustls::CertificateError::ExpiredContext { time: at(86_400), not_after: at(60) };
        let tls = rustls::Error::InvalidCertificate(expired);
        let source = Failure::Tls(io::Error::new(io::ErrorKind::InvalidData, tls));
        let error = ClientError::Transport { method: "GET".into(), url: "u".into(), source: source.into() };
        assert_eq!(error.known_cause(), Some(Cause::NotValidNow));
        let text = error.to_string();
        let end = "not yet valid: current time 1970-01-02T00:00:00Z is after 1970-01-01T00:01:00Z";
        assert!(text.ends_with(end), "{text}");
    }

    #[test]
    fn request_may_have_been_sent_before_a_timeout() {
        let error =
            ClientError::Transport { method: "PUT".into(), url: "u".into(), source: Failure::Timeout.into() };
        assert_eq!(error.to_string(), "Put \"u\": context deadline exceeded");
        assert!(!error.was_not_sent());
    }
}
