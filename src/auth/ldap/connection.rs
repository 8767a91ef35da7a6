//! A connection to a directory: bind, search and the change of a password (RFC 4511).
//!
//! A directory must not be able to harm a node. So this module reads the responses itself, with a
//! limit on their size. The crate `ldap3` only encodes filters.

use std::sync::Arc;

use keystead_client::transport::Failure;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::ber::{self, BOOLEAN, ENUMERATED, Element, INTEGER, Malformed, OCTETS, Reader, SEQUENCE, SET};

/// Maximum total size of the responses on one connection.
const MAX_RECEIVED_BYTES: usize = 4 << 20;

const BIND_REQUEST: u8 = 0x60;
const BIND_RESPONSE: u8 = 0x61;
const UNBIND_REQUEST: u8 = 0x42;
const SEARCH_REQUEST: u8 = 0x63;
const SEARCH_ENTRY: u8 = 0x64;
const SEARCH_DONE: u8 = 0x65;
const SEARCH_REFERENCE: u8 = 0x73;
const MODIFY_REQUEST: u8 = 0x66;
const MODIFY_RESPONSE: u8 = 0x67;
const EXTENDED_REQUEST: u8 = 0x77;
const EXTENDED_RESPONSE: u8 = 0x78;
const CONTROLS: u8 = 0xa0;
/// The context-specific tag `[0]`. Add `n` for the tag `[n]`.
const FIELD: u8 = 0x80;

const START_TLS: &str = "1.3.6.1.4.1.1466.20037";
/// OID of the Password Modify operation (RFC 3062).
const PASSWORD_MODIFY: &str = "1.3.6.1.4.1.4203.1.11.1";
/// OID of the control for paged results (RFC 2696).
const PAGED_RESULTS: &str = "1.2.840.113556.1.4.319";

const NO_SUCH_OBJECT: u32 = 32;

/// Why an operation failed. The messages have no secrets.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The result of the operation is not `success`.
    #[error("the directory answered with the result code {code} {message:?}")]
    Refused { code: u32, message: String },
    #[error("the directory sent a malformed response")]
    Malformed,
    #[error("the directory sent more than 4 MiB")]
    TooLarge,
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("the TLS handshake failed: {0}")]
    Tls(Failure),
}

impl From<Malformed> for Error {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

impl Error {
    /// Whether a bind failed because of its name, its password or the state of its account.
    ///
    /// Beside 49 (`invalidCredentials`), servers use other codes for locked and unknown accounts.
    pub fn is_bad_credentials(&self) -> bool {
        matches!(self, Self::Refused { code: 19 | NO_SUCH_OBJECT | 34 | 48 | 49 | 50 | 53, .. })
    }

    /// Whether the base of a search does not exist.
    pub fn is_no_such_object(&self) -> bool {
        matches!(self, Self::Refused { code: NO_SUCH_OBJECT, .. })
    }

    /// Whether another server has the entry.
    pub fn is_referral(&self) -> bool {
        matches!(self, Self::Refused { code: 10, .. })
    }

    /// Removes a password that the directory may have quoted.
    fn without(self, password: &str) -> Self {
        match self {
            Self::Refused { code, message } if !password.is_empty() && message.contains(password) => {
                Self::Refused { code, message: String::new() }
            }
            other => other,
        }
    }
}

/// The address of a server, from a URL such as `ldaps://ldap.example.org`.
pub struct Server {
    pub url: String,
    name: ServerName<'static>,
    port: u16,
    /// Whether the connection begins with TLS.
    pub is_ldaps: bool,
}

impl Server {
    /// Parses a URL. `None` unless it has the scheme `ldap` or `ldaps`, a host, and no password.
    pub fn parse(url: &str) -> Option<Self> {
        let uri: http::Uri = url.parse().ok()?;
        let (is_ldaps, default_port) = match uri.scheme_str()?.to_ascii_lowercase().as_str() {
            "ldap" => (false, 389),
            "ldaps" => (true, 636),
            _ => return None,
        };
        let host = uri.host()?;
        let port = match uri.authority()?.as_str().strip_prefix(host)? {
            "" => default_port,
            rest => rest.strip_prefix(':')?.parse().ok()?,
        };
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()?;
        Some(Self { url: url.to_owned(), name, port, is_ldaps })
    }
}

/// What a search looks for.
pub struct Search<'a> {
    pub base: &'a str,
    /// Whether it includes the entries below the base.
    pub subtree: bool,
    /// The value of `derefAliases`, from 0 (never) to 3 (always).
    pub dereference: u32,
    /// The encoded filter.
    pub filter: &'a [u8],
    pub attributes: &'a [&'a str],
    /// Number of entries in one response. 0 for all.
    pub page_size: u32,
}

/// An entry that a search has found.
pub struct Entry {
    pub dn: String,
    attributes: Vec<(String, Vec<Vec<u8>>)>,
}

impl Entry {
    fn parse(content: &[u8]) -> Result<Self, Malformed> {
        let mut entry = Reader(content);
        let dn = entry.text()?.to_owned();
        let (mut list, mut attributes) = (Reader(entry.take(SEQUENCE)?), Vec::new());
        while !list.is_empty() {
            let mut attribute = Reader(list.take(SEQUENCE)?);
            let name = attribute.text()?.to_owned();
            let (mut set, mut values) = (Reader(attribute.take(SET)?), Vec::new());
            while !set.is_empty() {
                values.push(set.take(OCTETS)?.to_vec());
            }
            attributes.push((name, values));
        }
        Ok(Self { dn, attributes })
    }

    /// Returns the values of an attribute.
    pub fn values(&self, attribute: &str) -> &[Vec<u8>] {
        let found = self.attributes.iter().find(|(name, _)| name.eq_ignore_ascii_case(attribute));
        found.map(|(_, values)| values.as_slice()).unwrap_or_default()
    }

    /// Returns the values of an attribute that are text, and not empty.
    pub fn texts(&self, attribute: &str) -> Vec<&str> {
        let texts = self.values(attribute).iter().filter_map(|value| std::str::from_utf8(value).ok());
        texts.filter(|text| !text.is_empty()).collect()
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A connection with one operation at a time. The caller limits the time.
pub struct Connection {
    stream: BufReader<Box<dyn Stream>>,
    message_id: u32,
    received_bytes: usize,
}

impl Connection {
    /// Connects to a server. With `tls`, the connection is encrypted, or it fails.
    pub async fn open(server: &Server, tls: Option<Arc<ClientConfig>>) -> Result<Self, Error> {
        let host = server.name.to_str().into_owned();
        let tcp = TcpStream::connect((host.as_str(), server.port)).await?;
        tcp.set_nodelay(true)?;
        let stream: Box<dyn Stream> = Box::new(tcp);
        let mut plain = Self { stream: BufReader::new(stream), message_id: 0, received_bytes: 0 };
        let Some(tls) = tls else { return Ok(plain) };
        if !server.is_ldaps {
            let request = ber::element(EXTENDED_REQUEST, &[&ber::element(FIELD, &[START_TLS.as_bytes()])]);
            plain.call(request, EXTENDED_RESPONSE).await?;
        }
        // This drops buffered plaintext, which must not pass for a response over TLS.
        let handshake = TlsConnector::from(tls).connect(server.name.clone(), plain.stream.into_inner());
        let encrypted = Box::pin(handshake).await.map_err(|error| Error::Tls(Failure::Tls(error)))?;
        let stream: Box<dyn Stream> = Box::new(encrypted);
        Ok(Self { stream: BufReader::new(stream), message_id: plain.message_id, received_bytes: 0 })
    }

    /// Authenticates the connection. With an empty password, it becomes anonymous.
    pub async fn bind(&mut self, name: &str, password: &str) -> Result<(), Error> {
        let (version, simple) = (ber::number(INTEGER, 3), ber::element(FIELD, &[password.as_bytes()]));
        let request = ber::element(BIND_REQUEST, &[&version, &ber::text(name), &simple]);
        self.call(request, BIND_RESPONSE).await.map_err(|error| error.without(password))
    }

    /// Returns all entries that a search finds. It follows no references to other servers.
    pub async fn search(&mut self, search: &Search<'_>) -> Result<Vec<Entry>, Error> {
        let attributes: Vec<u8> =
            search.attributes.iter().flat_map(|name| ber::text(name).to_vec()).collect();
        let no_limit = ber::number(INTEGER, 0);
        let request = ber::element(
            SEARCH_REQUEST,
            &[
                &ber::text(search.base),
                &ber::number(ENUMERATED, if search.subtree { 2 } else { 0 }),
                &ber::number(ENUMERATED, search.dereference),
                &no_limit,
                &no_limit,
                &ber::element(BOOLEAN, &[&[0]]),
                search.filter,
                &ber::element(SEQUENCE, &[&attributes]),
            ],
        );
        let (mut entries, mut cookie) = (Vec::new(), Vec::new());
        loop {
            self.send(&request, &page_control(search.page_size, &cookie)).await?;
            cookie = loop {
                let response = self.receive().await?;
                let mut response = Reader(&response);
                match response.any()? {
                    (SEARCH_ENTRY, entry) => entries.push(Entry::parse(entry)?),
                    (SEARCH_REFERENCE, _) => {}
                    (SEARCH_DONE, result) => {
                        check_result(result)?;
                        break page_cookie(response)?.to_vec();
                    }
                    _ => return Err(Error::Malformed),
                }
            };
            if cookie.is_empty() || search.page_size == 0 {
                return Ok(entries);
            }
        }
    }

    /// Changes the password of the bound account, if it is still `old`.
    pub async fn change_password(&mut self, old: &str, new: &str) -> Result<(), Error> {
        let old_field = ber::element(FIELD + 1, &[old.as_bytes()]);
        let passwords = ber::element(SEQUENCE, &[&old_field, &ber::element(FIELD + 2, &[new.as_bytes()])]);
        let name = ber::element(FIELD, &[PASSWORD_MODIFY.as_bytes()]);
        let request = ber::element(EXTENDED_REQUEST, &[&name, &ber::element(FIELD + 1, &[&passwords])]);
        self.call(request, EXTENDED_RESPONSE).await.map_err(|error| error.without(old).without(new))
    }

    /// Sets the password of an account of Active Directory (MS-ADTS, section 3.1.1.3.1.5.1).
    pub async fn replace_unicode_password(&mut self, dn: &str, new: &str) -> Result<(), Error> {
        let mut quoted = Element::new(Vec::with_capacity(2 * new.len() + 4));
        let quote = || "\"".encode_utf16();
        quoted.extend(quote().chain(new.encode_utf16()).chain(quote()).flat_map(u16::to_le_bytes));
        let values = ber::element(SET, &[&ber::element(OCTETS, &[&quoted])]);
        let attribute = ber::element(SEQUENCE, &[&ber::text("unicodePwd"), &values]);
        let replace = ber::element(SEQUENCE, &[&ber::number(ENUMERATED, 2), &attribute]);
        let request = ber::element(MODIFY_REQUEST, &[&ber::text(dn), &ber::element(SEQUENCE, &[&replace])]);
        self.call(request, MODIFY_RESPONSE).await.map_err(|error| error.without(new))
    }

    /// Closes the connection. Ignores errors, because all responses have arrived.
    pub async fn close(mut self) {
        if self.send(&[UNBIND_REQUEST, 0], &[]).await.is_ok() {
            self.stream.shutdown().await.ok();
        }
    }

    /// Sends a request that has one response, and checks its result.
    async fn call(&mut self, request: Element, response_tag: u8) -> Result<(), Error> {
        self.send(&request, &[]).await?;
        let response = self.receive().await?;
        check_result(Reader(&response).take(response_tag)?)
    }

    async fn send(&mut self, request: &[u8], controls: &[u8]) -> Result<(), Error> {
        self.message_id += 1;
        let message = ber::element(SEQUENCE, &[&ber::number(INTEGER, self.message_id), request, controls]);
        self.stream.write_all(&message).await?;
        Ok(self.stream.flush().await?)
    }

    /// Returns the operation and the controls of the next response to the last request.
    async fn receive(&mut self) -> Result<Vec<u8>, Error> {
        if self.stream.read_u8().await? != SEQUENCE {
            return Err(Error::Malformed);
        }
        let first = self.stream.read_u8().await?;
        let mut more = vec![0; ber::more_length_bytes(first)?];
        self.stream.read_exact(&mut more).await?;
        let length = ber::length(first, &more);
        self.received_bytes = self.received_bytes.saturating_add(length);
        if self.received_bytes > MAX_RECEIVED_BYTES {
            return Err(Error::TooLarge);
        }
        let mut message = vec![0; length];
        self.stream.read_exact(&mut message).await?;
        let mut message = Reader(&message);
        if message.number(INTEGER)? != self.message_id {
            return Err(Error::Malformed);
        }
        Ok(message.0.to_vec())
    }
}

fn check_result(content: &[u8]) -> Result<(), Error> {
    let mut result = Reader(content);
    let code = result.number(ENUMERATED)?;
    let (_matched_dn, message) = (result.take(OCTETS)?, result.take(OCTETS)?);
    match code {
        0 => Ok(()),
        _ if message.len() > 256 => Err(Error::Refused { code, message: String::new() }),
        _ => Err(Error::Refused { code, message: String::from_utf8_lossy(message).into_owned() }),
    }
}

/// Encodes the control that requests the page at `cookie`. Empty if `size` is 0 (no paging).
fn page_control(size: u32, cookie: &[u8]) -> Element {
    if size == 0 {
        return Element::default();
    }
    let page = ber::element(SEQUENCE, &[&ber::number(INTEGER, size), &ber::element(OCTETS, &[cookie])]);
    let control = ber::element(SEQUENCE, &[&ber::text(PAGED_RESULTS), &ber::element(OCTETS, &[&page])]);
    ber::element(CONTROLS, &[&control])
}

/// Finds the cookie of the next page in the rest of a response. It is empty after the last page.
fn page_cookie(mut rest: Reader<'_>) -> Result<&[u8], Malformed> {
    let mut controls = Reader(if rest.is_empty() { &[] } else { rest.take(CONTROLS)? });
    while !controls.is_empty() {
        let mut control = Reader(controls.take(SEQUENCE)?);
        if control.text()? == PAGED_RESULTS {
            let value = match control.any()? {
                (BOOLEAN, _) => control.take(OCTETS)?,
                (_, value) => value,
            };
            let mut page = Reader(Reader(value).take(SEQUENCE)?);
            page.take(INTEGER)?;
            return page.take(OCTETS);
        }
    }
    Ok(&[])
}
