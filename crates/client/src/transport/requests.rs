//! Sends requests: the addresses in turn, one redirect, limits for time and size.

use std::{
    fs::File,
    io::{self, Read as _},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use ::http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, header};
use bytes::Bytes;
use futures_util::{TryStreamExt, stream};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Frame, Incoming};
use hyper_util::{client::legacy, rt::TokioExecutor};

use super::{
    Address, ClientConfig, ClientError, Failure, Scheme, Token,
    connect::{Connector, Tls},
};

/// Age at which an idle connection is no longer used, because servers close idle connections.
const MAX_IDLE_AGE: Duration = Duration::from_secs(30);
/// Time limit for connecting to one of several addresses, TLS handshake included.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the pieces in which a file is sent.
const UPLOAD_CHUNK_BYTES: usize = 256 << 10;

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A complete HTTP response with any status.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    /// Status code.
    pub status: StatusCode,
    /// Headers.
    pub headers: HeaderMap,
    /// The whole body.
    pub body: Bytes,
    /// The URL that answered. After a redirect, this is its target.
    pub url: String,
}

/// An HTTP client for one server, or for a cluster with several addresses.
///
/// With several addresses, a request goes to the one that answered last. It goes to the next one
/// only if no server can have received it, or if it is a GET, which may be sent twice.
///
/// A client can be shared. All its requests must run on the same tokio runtime, with I/O and time
/// enabled.
pub struct Client {
    config: ClientConfig,
    connections: legacy::Client<Connector, Body>,
    /// Index of the address that answered last.
    current: AtomicUsize,
}

/// What a request sends. A redirect sends it a second time.
enum Payload<'a> {
    Bytes(Bytes),
    File { path: &'a Path, progress: Arc<dyn Fn(u64) + Send + Sync> },
}

/// The head of a response. Its body is still on the connection.
struct OpenResponse {
    response: ::http::Response<Incoming>,
    url: String,
}

impl Client {
    /// Creates a client. It does not connect yet.
    ///
    /// # Errors
    /// [`ClientError::Unusable`] if there is an `https` address and no TLS configuration.
    pub fn new(config: ClientConfig) -> Result<Client, ClientError> {
        let tls = config.tls.as_deref().map(|tls| Tls::new(tls, config.tls_server_name.clone()));
        if tls.is_none() && config.addresses().any(|address| address.scheme() == Scheme::Https) {
            return Err(unusable("an https address needs a TLS configuration"));
        }
        let time_limit = (!config.further_addresses.is_empty()).then_some(CONNECT_TIMEOUT);
        let connector = Connector { tls, proxies: config.proxies.clone(), time_limit };
        let connections =
            legacy::Client::builder(TokioExecutor::new()).pool_idle_timeout(MAX_IDLE_AGE).build(connector);
        Ok(Client { config, connections, current: AtomicUsize::new(0) })
    }

    /// Returns the address of the server. If there are several, the one that answered last.
    pub fn address(&self) -> &Address {
        let current = self.current.load(Ordering::Relaxed);
        self.config.addresses().nth(current).unwrap_or(&self.config.address)
    }

    /// Makes later requests begin with the address after `failed`, a result of [`address`](Self::address).
    pub fn skip_address(&self, failed: &Address) {
        if let Some(index) = self.config.addresses().position(|address| std::ptr::eq(address, failed)) {
            self.current.store((index + 1) % self.config.addresses().count(), Ordering::Relaxed);
        }
    }

    /// The token that every request carries.
    pub fn token(&self) -> Option<&Token> {
        self.config.token.as_ref()
    }

    /// Replaces the token for later requests.
    pub fn replace_token(&mut self, token: Option<Token>) {
        self.config.token = token;
    }

    /// Returns the URL of a path on the current server.
    pub fn url(&self, path_and_query: &str) -> String {
        format!("{}{path_and_query}", self.address())
    }

    /// Sends a request and reads the whole response.
    ///
    /// `path_and_query` begins with a slash and is percent-encoded (see
    /// [`escape_path`](super::escape_path)). The base path of the address is put in front.
    /// `headers` replace those of the configuration that have the same name.
    ///
    /// # Errors
    /// [`ClientError::Transport`] without a complete response, [`ClientError::NoneAnswered`] if
    /// this holds for several addresses. A response with an error status is not an error.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. The server may still execute the request.
    pub async fn request(
        &self,
        method: &str,
        path_and_query: &str,
        body: Option<Bytes>,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<HttpResponse, ClientError> {
        let method: Method = method.parse().map_err(|_| unusable(format!("invalid method {method:?}")))?;
        let payload = Payload::Bytes(body.unwrap_or_default());
        let response = self.try_addresses(&method, path_and_query, &payload, headers);
        self.in_time(&method, &self.url(path_and_query), response).await
    }

    /// Sends a request to one address only. Otherwise it is like [`request`](Self::request).
    pub(crate) async fn request_at(
        &self,
        address: &Address,
        method: &Method,
        path_and_query: &str,
        body: Bytes,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<HttpResponse, ClientError> {
        let response = async {
            let open = self.send(address, method, path_and_query, &Payload::Bytes(body), headers).await?;
            self.read(method, open).await
        };
        self.in_time(method, &format!("{address}{path_and_query}"), response).await
    }

    /// Sends a request to the address that answered last, then to the others in turn, until one
    /// answers.
    async fn try_addresses(
        &self,
        method: &Method,
        path_and_query: &str,
        payload: &Payload<'_>,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<HttpResponse, ClientError> {
        let addresses: Vec<_> = self.config.addresses().collect();
        let first = self.current.load(Ordering::Relaxed);
        let mut failures = Vec::new();
        for step in 0..addresses.len() {
            let index = (first + step) % addresses.len();
            let response = async {
                let open = self.send(addresses[index], method, path_and_query, payload, headers).await?;
                self.read(method, open).await
            };
            match response.await {
                Err(error) if error.allows_next_address(method) => failures.push(error),
                outcome => {
                    self.current.store(index, Ordering::Relaxed);
                    return outcome;
                }
            }
        }
        if failures.len() > 1 {
            return Err(ClientError::NoneAnswered(failures));
        }
        Err(failures.pop().unwrap_or_else(|| unusable("there is no address")))
    }

    /// Sends a GET and passes the response body to `sink` in chunks.
    ///
    /// The time limit applies to each chunk. Only the body of a successful response goes to `sink`.
    ///
    /// # Errors
    /// As [`request`](Self::request), and [`ClientError::File`] with an error of `sink`. After an
    /// error, `sink` has received only a part of the body.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn download(
        &self,
        path_and_query: &str,
        headers: &[(HeaderName, HeaderValue)],
        mut sink: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> Result<HttpResponse, ClientError> {
        let (method, nothing) = (Method::GET, Payload::Bytes(Bytes::new()));
        let opened = self.send(self.address(), &method, path_and_query, &nothing, headers);
        let open = self.in_time(&method, &self.url(path_and_query), opened).await?;
        if !open.response.status().is_success() {
            return self.in_time(&method, &open.url.clone(), self.read(&method, open)).await;
        }
        let OpenResponse { response, url } = open;
        let (parts, mut body) = response.into_parts();
        loop {
            let frame = async {
                let frame = body.frame().await.transpose();
                frame.map_err(|error| transport(&method, &url, Failure::Exchange(error.into())))
            };
            let Some(frame) = self.in_time(&method, &url, frame).await? else { break };
            if let Ok(data) = frame.into_data() {
                sink(&data).map_err(ClientError::File)?;
            }
        }
        Ok(HttpResponse { status: parts.status, headers: parts.headers, body: Bytes::new(), url })
    }

    /// Sends a POST with the content of a file and reads the whole response.
    ///
    /// There is no time limit.
    ///
    /// `progress` receives the number of bytes sent so far.
    ///
    /// # Errors
    /// As [`request`](Self::request), and [`ClientError::File`] if the file cannot be read.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection. The server may still execute the request.
    pub async fn upload(
        &self,
        path_and_query: &str,
        file: &Path,
        headers: &[(HeaderName, HeaderValue)],
        progress: impl Fn(u64) + Send + Sync + 'static,
    ) -> Result<HttpResponse, ClientError> {
        let payload = Payload::File { path: file, progress: Arc::new(progress) };
        let open = self.send(self.address(), &Method::POST, path_and_query, &payload, headers).await?;
        self.read(&Method::POST, open).await
    }

    /// Sends a request, and sends it again to the target of a redirect.
    async fn send(
        &self,
        address: &Address,
        method: &Method,
        path_and_query: &str,
        payload: &Payload<'_>,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<OpenResponse, ClientError> {
        let open = self.send_once(method, format!("{address}{path_and_query}"), payload, headers).await?;
        let is_redirect = matches!(
            open.response.status(),
            StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND | StatusCode::TEMPORARY_REDIRECT
        );
        if !is_redirect || !self.config.follow_redirects {
            return Ok(open);
        }
        // The connection can be used again only after the body was read.
        let redirect = self.read(method, open).await?;
        let failed = |why: String| transport(method, &redirect.url, Failure::Redirect(why));
        let Some(location) = redirect.headers.get(header::LOCATION) else {
            return Err(failed(format!("{} response missing Location header", redirect.status.as_u16())));
        };
        let location = location.to_str().map_err(|_| failed("unreadable Location header".to_owned()))?;
        let url = redirect_url(address, location).map_err(failed)?;
        self.send_once(method, url, payload, headers).await
    }

    async fn send_once(
        &self,
        method: &Method,
        url: String,
        payload: &Payload<'_>,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<OpenResponse, ClientError> {
        let request = self.build(method, &url, payload, headers)?;
        match self.connections.request(request).await {
            Ok(response) => Ok(OpenResponse { response, url }),
            Err(error) => Err(transport(method, &url, Failure::of_exchange(error))),
        }
    }

    fn build(
        &self,
        method: &Method,
        url: &str,
        payload: &Payload<'_>,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<Request<Body>, ClientError> {
        let uri: Uri = url.parse().map_err(|_| unusable(format!("{url:?} is not a valid URL")))?;
        let (body, length) = payload.open().map_err(ClientError::File)?;
        let mut request = Request::new(body);
        *request.method_mut() = method.clone();
        let fields = request.headers_mut();
        if let Some(length) = length {
            fields.insert(header::CONTENT_LENGTH, length.into());
        }
        if let Some(authorization) = self.config.proxies.authorization_for(&uri) {
            fields.insert(header::PROXY_AUTHORIZATION, authorization);
        }
        fields.insert("x-vault-request", HeaderValue::from_static("true"));
        if let Some(token) = self.config.token.as_ref().filter(|token| !token.is_empty()) {
            let mut value = HeaderValue::from_str(token.expose()).map_err(|_| {
                unusable("the token contains characters that cannot be sent; is it complete, on one line?")
            })?;
            value.set_sensitive(true);
            fields.insert("x-vault-token", value);
        }
        if let Some(namespace) = self.config.namespace.as_deref().filter(|namespace| !namespace.is_empty()) {
            let value = HeaderValue::from_str(namespace).map_err(|_| unusable("invalid namespace"))?;
            fields.insert("x-vault-namespace", value);
        }
        // A list may have several values with the same name. They replace those of the list before.
        for list in [self.config.headers.as_slice(), headers] {
            for (name, _) in list {
                fields.remove(name);
            }
            for (name, value) in list {
                fields.append(name, value.clone());
            }
        }
        *request.uri_mut() = uri;
        Ok(request)
    }

    /// Reads the body of a response, up to the size limit.
    async fn read(&self, method: &Method, open: OpenResponse) -> Result<HttpResponse, ClientError> {
        let OpenResponse { response, url } = open;
        let (parts, body) = response.into_parts();
        let limit = self.config.max_response_bytes;
        let body = Limited::new(body, limit).collect().await.map_err(|error| {
            let too_large = error.is::<LengthLimitError>();
            let failure = if too_large { Failure::TooLarge { limit } } else { Failure::Exchange(error) };
            transport(method, &url, failure)
        })?;
        Ok(HttpResponse { status: parts.status, headers: parts.headers, body: body.to_bytes(), url })
    }

    async fn in_time<T>(
        &self,
        method: &Method,
        url: &str,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let timeout = |_| Err(transport(method, url, Failure::Timeout));
        tokio::time::timeout(self.config.timeout, work).await.unwrap_or_else(timeout)
    }
}

impl Payload<'_> {
    /// The body from its beginning, and the length of a file.
    fn open(&self) -> io::Result<(Body, Option<u64>)> {
        let (path, progress) = match self {
            Self::Bytes(bytes) => {
                return Ok((Body::new(Full::new(bytes.clone()).map_err(io::Error::other)), None));
            }
            Self::File { path, progress } => (path, progress.clone()),
        };
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        let chunks = stream::try_unfold((file, 0), move |(mut file, sent)| {
            let chunk = (|| {
                // A command has nothing else to do while it reads.
                let mut chunk = Vec::with_capacity(UPLOAD_CHUNK_BYTES);
                let read = (&mut file).take(UPLOAD_CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
                let sent = sent + read as u64;
                progress(sent);
                Ok::<_, io::Error>((read > 0).then(|| (Bytes::from(chunk), (file, sent))))
            })();
            std::future::ready(chunk)
        });
        Ok((Body::new(StreamBody::new(chunks.map_ok(Frame::data))), Some(length)))
    }
}

/// The URL that a `Location` header names: on another server, or another path on this one.
///
/// The token is sent there too, as by Vault's client. Only a redirect from TLS to plain text is
/// refused.
fn redirect_url(from: &Address, location: &str) -> Result<String, String> {
    if location.starts_with('/') && !location.starts_with("//") {
        return Ok(format!("{}://{}{location}", from.scheme().as_str(), from.authority()));
    }
    let address = Address::parse(location).map_err(|error| format!("unusable redirect: {error}"))?;
    if from.scheme() == Scheme::Https && address.scheme() == Scheme::Http {
        return Err("redirect would cause protocol downgrade".to_owned());
    }
    Ok(location.to_owned())
}

fn unusable(why: impl Into<String>) -> ClientError {
    ClientError::Unusable(why.into())
}

fn transport(method: &Method, url: &str, source: impl Into<Arc<Failure>>) -> ClientError {
    ClientError::Transport { method: method.to_string(), url: url.to_owned(), source: source.into() }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Read, Write};
    use std::net::{TcpListener, TcpStream};
    use std::sync::mpsc;

    use super::*;

    /// Starts a server that sends the given raw responses, one per request. Reports the number of
    /// the connection and the head of each request.
    fn serve(responses: Vec<String>) -> (Address, mpsc::Receiver<(usize, String)>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let (report, seen) = mpsc::channel();
        std::thread::spawn(move || {
            let mut responses = responses.into_iter();
            for connection in 0.. {
                let Ok((stream, _)) = listener.accept() else { return };
                let mut reader = BufReader::new(stream);
                while let Some(head) = read_request(&mut reader) {
                    report.send((connection, head)).unwrap();
                    let Some(response) = responses.next() else { return };
                    reader.get_mut().write_all(response.as_bytes()).unwrap();
                    if response.contains("connection: close") {
                        break;
                    }
                }
            }
        });
        (Address::parse(&address).unwrap(), seen)
    }

    fn read_request(reader: &mut BufReader<TcpStream>) -> Option<String> {
        let mut head = String::new();
        loop {
            let mut line = String::new();
            if reader.read_line(&mut line).ok()? == 0 {
                return None;
            }
            if line == "\r\n" {
                break;
            }
            head.push_str(&line.to_lowercase());
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.trim().parse().unwrap())];
        reader.read_exact(&mut body).ok()?;
        Some(head)
    }

    fn response(status: &str, headers: &str, body: &str) -> String {
        format!("HTTP/1.1 {status}\r\n{headers}content-length: {}\r\n\r\n{body}", body.len())
    }

    fn client(address: Address) -> Client {
        let config = ClientConfig { token: Some(Token::new("s.root")), ..ClientConfig::new(address) };
        Client::new(config).unwrap()
    }

    #[tokio::test]
    async fn second_request_reuses_the_connection() {
        let (address, seen) = serve(vec![response("200 OK", "", "a"), response("404 Not Found", "", "b")]);
        let client = client(address);
        assert_eq!(client.request("GET", "/v1/a", None, &[]).await.unwrap().body, "a");
        let second = client.request("PUT", "/v1/b", Some("{}".into()), &[]).await.unwrap();
        assert_eq!((second.status.as_u16(), &second.body[..]), (404, &b"b"[..]));
        let (first, head) = seen.recv().unwrap();
        assert!(head.contains("x-vault-token: s.root\r\n") && head.contains("x-vault-request: true\r\n"));
        assert_eq!((first, seen.recv().unwrap().0), (0, 0));
    }

    #[tokio::test]
    async fn closed_connection_is_opened_again() {
        let closing = response("200 OK", "connection: close\r\n", "a");
        let (address, seen) = serve(vec![closing, response("200 OK", "", "b")]);
        let client = client(address);
        client.request("GET", "/v1/a", None, &[]).await.unwrap();
        assert_eq!(client.request("GET", "/v1/b", None, &[]).await.unwrap().body, "b");
        assert_eq!((seen.recv().unwrap().0, seen.recv().unwrap().0), (0, 1));
    }

    #[tokio::test]
    async fn redirect_is_followed_with_the_token() {
        let (leader, seen) = serve(vec![response("200 OK", "", "from the leader")]);
        let location = format!("location: {leader}/v1/x?version=2\r\n");
        let (standby, _at_standby) = serve(vec![response("307 Temporary Redirect", &location, "")]);
        let response = client(standby).request("GET", "/v1/x?version=2", None, &[]).await.unwrap();
        assert_eq!(response.body, "from the leader");
        assert_eq!(response.url, format!("{leader}/v1/x?version=2"));
        let head = seen.recv().unwrap().1;
        assert!(head.starts_with("get /v1/x?version=2 http/1.1") && head.contains("x-vault-token: s.root"));
    }

    #[tokio::test]
    async fn only_one_redirect_is_followed() {
        let again = response("307 Temporary Redirect", "location: /v1/y\r\n", "");
        let (address, seen) = serve(vec![again.clone(), again.clone()]);
        let status = client(address).request("GET", "/v1/x", None, &[]).await.unwrap().status;
        assert_eq!((status.as_u16(), seen.iter().take(2).count()), (307, 2));

        let (address, _seen) = serve(vec![again]);
        let config = ClientConfig { follow_redirects: false, ..ClientConfig::new(address) };
        let response = Client::new(config).unwrap().request("GET", "/v1/x", None, &[]).await.unwrap();
        assert_eq!(response.status.as_u16(), 307);
    }

    /// An address without a server. Its port was free a moment ago.
    fn unused_address() -> Address {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Address::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap()
    }

    fn client_with_addresses(addresses: [Address; 2]) -> Client {
        let [first, second] = addresses;
        Client::new(ClientConfig { further_addresses: vec![second], ..ClientConfig::new(first) }).unwrap()
    }

    #[tokio::test]
    async fn next_address_is_used_if_one_does_not_answer() {
        let (there, seen) = serve(vec![response("200 OK", "", "a"), response("503 Unavailable", "", "b")]);
        let client = client_with_addresses([unused_address(), there.clone()]);
        assert_eq!(client.request("PUT", "/v1/a", Some("{}".into()), &[]).await.unwrap().body, "a");
        assert_eq!(client.address(), &there);
        // A response with an error status does not lead to the next address.
        assert_eq!(client.request("GET", "/v1/b", None, &[]).await.unwrap().status.as_u16(), 503);
        assert_eq!(seen.try_iter().count(), 2);

        let error = client_with_addresses([unused_address(), unused_address()])
            .request("GET", "/v1/x", None, &[])
            .await
            .unwrap_err();
        assert!(matches!(&error, ClientError::NoneAnswered(failures) if failures.len() == 2));
        assert_eq!(error.to_string().matches("connection refused").count(), 2, "{error}");
        assert!(error.was_not_sent());
    }

    /// A server that reads a request and closes the connection without a response.
    fn hang_up() -> Address {
        serve(Vec::new()).0
    }

    #[tokio::test]
    async fn only_get_is_repeated_after_it_was_sent() {
        let (there, seen) = serve(vec![response("200 OK", "", "a")]);
        let read = client_with_addresses([hang_up(), there.clone()]).request("GET", "/v1/a", None, &[]).await;
        assert_eq!(read.unwrap().body, "a");
        assert_eq!(seen.try_iter().count(), 1);

        for method in ["PUT", "POST", "PATCH", "DELETE"] {
            let error = client_with_addresses([hang_up(), there.clone()])
                .request(method, "/v1/a", None, &[])
                .await
                .unwrap_err();
            assert!(!error.was_not_sent(), "{error}");
        }
        assert_eq!(seen.try_iter().count(), 0);
    }

    #[test]
    fn redirect_from_tls_to_plain_text_is_refused() {
        let from = Address::parse("https://a").unwrap();
        assert!(redirect_url(&from, "http://a/v1/x").unwrap_err().contains("downgrade"));
        assert_eq!(redirect_url(&from, "https://b:1").unwrap(), "https://b:1");
    }

    #[tokio::test]
    async fn response_size_and_time_are_limited() {
        let (address, _seen) = serve(vec![response("200 OK", "", "0123456789")]);
        let config = ClientConfig { max_response_bytes: 9, ..ClientConfig::new(address) };
        let error = Client::new(config).unwrap().request("GET", "/v1/x", None, &[]).await.unwrap_err();
        assert!(error.to_string().ends_with("response is larger than 9 bytes"), "{error}");

        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = Address::parse(&format!("http://{}", silent.local_addr().unwrap())).unwrap();
        let config = ClientConfig { timeout: Duration::from_millis(50), ..ClientConfig::new(address) };
        let error = Client::new(config).unwrap().request("GET", "/v1/x", None, &[]).await.unwrap_err();
        assert!(error.to_string().ends_with("context deadline exceeded"), "{error}");
    }

    #[tokio::test]
    async fn invalid_token_is_refused_without_printing_it() {
        let config = ClientConfig {
            token: Some(Token::new("s.abc\ndef")),
            ..ClientConfig::new(Address::parse("http://127.0.0.1:1").unwrap())
        };
        let error = Client::new(config).unwrap().request("GET", "/v1/x", None, &[]).await.unwrap_err();
        assert!(error.was_not_sent() && !error.to_string().contains("abc"));
    }
}
