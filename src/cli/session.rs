//! API calls of a command, with the connection settings from its flags and environment variables.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderName, HeaderValue, StatusCode};
use serde_json::Value;
use zeroize::Zeroizing;

use super::{
    Envelope, Invocation, RequestError, RequestMode,
    duration::GoDuration,
    environment::Environment,
    request_preview::{
        CurlTls, canonical_header_name, escape_double_quotes, escape_single_quotes, required_policy,
    },
    token_helper::TokenHelper,
};
use crate::client::{Address, Client, ClientConfig, HttpResponse, Scheme, Token, escape_path, escape_query};

/// Address of the server if neither `-address` nor `VAULT_ADDR` is set.
const DEFAULT_ADDRESS: &str = "https://127.0.0.1:8200";

/// Time before a retry, the shortest that Vault uses.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Headers that the requests of a command have in addition to the configured ones.
struct ExtraHeaders {
    wrap_ttl: Option<GoDuration>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

/// API client of a command. Calls block. Each session has a separate single-threaded runtime.
pub struct Session {
    address: String,
    client: Client,
    runtime: tokio::runtime::Runtime,
    namespace: Option<String>,
    extra: ExtraHeaders,
    retries: u32,
    request_mode: RequestMode,
    program: &'static str,
    configured_headers: Vec<(HeaderName, HeaderValue)>,
    curl_tls: CurlTls,
}

impl Session {
    /// Creates the client from the address, TLS settings, token and headers of a command.
    /// It does not connect yet.
    ///
    /// # Errors
    /// A message about an invalid address, file or variable.
    pub fn open(invocation: &Invocation<'_, '_>) -> Result<Session, String> {
        Session::with_token(invocation, effective_token(invocation.environment)?)
    }

    /// As [`Session::open`], but with `token` instead of the user's token.
    ///
    /// # Errors
    /// As [`Session::open`].
    pub fn with_token(invocation: &Invocation<'_, '_>, token: Option<Token>) -> Result<Session, String> {
        let (settings, flags, environment) =
            (invocation.settings(), &invocation.http, invocation.environment);
        let address = settings.address().unwrap_or(DEFAULT_ADDRESS).to_owned();
        let mut addresses = Address::parse_list(&address).map_err(|error| error.to_string())?.into_iter();
        let first = addresses.next().ok_or("the list of addresses is empty")?;
        let mut config = ClientConfig::new(first);
        config.further_addresses = addresses.collect();
        config.token = token;
        config.namespace = settings.namespace();
        config.headers = settings.headers()?;
        config.timeout = settings.timeout()?;
        config.follow_redirects = !settings.bool(flags.disable_redirects, "DISABLE_REDIRECTS")?;
        config.proxies = Arc::new(environment.proxies()?);
        config.tls_server_name = settings.text(&flags.tls_server_name, "TLS_SERVER_NAME").map(str::to_owned);
        let tls = settings.tls()?;
        if config.addresses().any(|address| address.scheme() == Scheme::Https) {
            config.tls = Some(tls.build().map_err(|error| error.to_string())?);
        }
        let namespace = config.namespace.clone();
        let extra = ExtraHeaders { wrap_ttl: settings.wrap_ttl()?, headers: settings.request_headers()? };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let configured_headers = config.headers.clone();
        Ok(Session {
            address,
            client: Client::new(config).map_err(|error| error.to_string())?,
            runtime: runtime.map_err(|error| format!("cannot start the async runtime: {error}"))?,
            namespace,
            extra,
            retries: settings.retries()?,
            request_mode: invocation.request_mode,
            program: invocation.program.command(),
            configured_headers,
            curl_tls: CurlTls {
                skip_verify: tls.skip_verify,
                ca_file: tls.ca_file,
                ca_path: tls.ca_path,
                client_cert: tls.client_cert,
                client_key: tls.client_key,
            },
        })
    }

    /// Returns the client and its runtime, for a command that sends requests in parallel.
    pub fn into_client(self) -> (Client, tokio::runtime::Runtime) {
        (self.client, self.runtime)
    }

    /// The address of the server, as the user has given it.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The token that requests are sent with. `None` if there is none.
    pub fn token(&self) -> Option<&Token> {
        self.client.token()
    }

    /// Replaces the token for later requests.
    pub fn replace_token(&mut self, token: Token) {
        self.client.replace_token(Some(token));
    }

    /// Disables response wrapping for later requests.
    pub fn disable_wrapping(&mut self) {
        self.extra.wrap_ttl = None;
    }

    /// Sends a request, and returns any response with a status below 400.
    ///
    /// `path` is not percent-encoded. The prefix `/v1/` is added.
    ///
    /// # Errors
    /// Every kind of [`RequestError`].
    pub fn call(
        &self,
        method: &str,
        path: &str,
        query: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<HttpResponse, RequestError> {
        self.call_with(method, path, query, body, Vec::new())
    }

    /// As [`Session::call`], with additional headers.
    fn call_with(
        &self,
        method: &str,
        path: &str,
        query: &[(&str, &str)],
        body: Option<&Value>,
        mut headers: Vec<(HeaderName, HeaderValue)>,
    ) -> Result<HttpResponse, RequestError> {
        let target = target(path, query);
        let body = body.map(|body| Zeroizing::new(body.to_string()));
        headers.extend(self.extra_headers());
        // As in Vault, because this endpoint requires wrapping.
        if path == "sys/wrapping/wrap" && self.extra.wrap_ttl.is_none() {
            headers.push((HeaderName::from_static("x-vault-wrap-ttl"), HeaderValue::from_static("5m")));
        }
        match self.request_mode {
            RequestMode::Send => self.send_checked(method, &target, body, &headers),
            RequestMode::PrintCurl => {
                Err(RequestError::NotSent(self.curl(method, &target, body.as_ref(), &headers)))
            }
            RequestMode::PrintPolicy => Err(RequestError::NotSent(required_policy(method, path, query))),
        }
    }

    /// Sends a GET request that a command needs first, even if `-output-curl-string` is given.
    /// The same applies to `-output-policy`. The response is never wrapped.
    ///
    /// # Errors
    /// As [`Session::call`].
    pub fn preflight(&self, path: &str) -> Result<HttpResponse, RequestError> {
        self.send_checked("GET", &target(path, &[]), None, &self.extra.headers)
    }

    /// Reads the data at an API path. Returns `None` if the path has no value.
    ///
    /// # Errors
    /// As [`Session::call`], but not for a 404.
    pub fn read(&self, path: &str, query: &[(&str, &str)]) -> Result<Option<Envelope>, RequestError> {
        let (response, error) = self.call_for_any_status("GET", path, query, None)?;
        read_result(&response, error)
    }

    /// Lists the keys at an API path. Returns `None` if there are none.
    ///
    /// # Errors
    /// As [`Session::read`].
    pub fn list(&self, path: &str) -> Result<Option<Envelope>, RequestError> {
        self.read(path, &[("list", "true")])
    }

    /// Sends a request, and parses the response. Returns `None` if the response has no body.
    ///
    /// # Errors
    /// As [`Session::call`].
    pub fn send(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Option<Envelope>, RequestError> {
        parse(&self.call(method, path, &[], body)?)
    }

    /// Runs a future on the runtime of this session. It can call [`Session::send_within`].
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// As [`Session::send`], with a time limit and without blocking. If a node hangs or cannot serve,
    /// the next request goes to another address.
    ///
    /// # Errors
    /// As [`Session::call`].
    pub async fn send_within(
        &self,
        limit: Duration,
        method: &str,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Envelope, RequestError> {
        let (address, target) = (self.client.address(), target(path, &[]));
        let body = body.map(|body| wiped_body(Zeroizing::new(body.to_string())));
        let request = Box::pin(self.client.request(method, &target, body, &self.extra.headers));
        let error = match tokio::time::timeout(limit, request).await {
            Err(_) => RequestError::Unreadable(format!("{address} did not answer in time")),
            Ok(Err(error)) => RequestError::Client(error),
            Ok(Ok(response)) => match self.error_of(method, &response) {
                Some(error) => error,
                None => return parse(&response).map(Option::unwrap_or_default),
            },
        };
        if matches!(error.status(), None | Some(502..)) {
            self.client.skip_address(address);
        }
        Err(error)
    }

    /// Sends a JSON merge patch (RFC 7396). Returns `None` if the response has no body.
    ///
    /// # Errors
    /// As [`Session::call`].
    pub fn merge_patch(&self, path: &str, body: &Value) -> Result<Option<Envelope>, RequestError> {
        let content_type = HeaderValue::from_static("application/merge-patch+json");
        let headers = vec![(CONTENT_TYPE, content_type)];
        parse(&self.call_with("PATCH", path, &[], Some(body), headers)?)
    }

    /// Reads data that a command needs before its actual request. `None` if the path has no value.
    /// As [`Session::preflight`], this ignores `-output-curl-string`, `-output-policy` and
    /// wrapping.
    ///
    /// # Errors
    /// As [`Session::read`].
    pub fn preread(&self, path: &str, query: &[(&str, &str)]) -> Result<Option<Envelope>, RequestError> {
        let response = self.send_with_retries("GET", &target(path, query), None, &self.extra.headers)?;
        read_result(&response, self.error_of("GET", &response))
    }

    /// Sends a DELETE request. Returns `None` if the response has no body.
    ///
    /// # Errors
    /// As [`Session::call`].
    pub fn delete(&self, path: &str, query: &[(&str, &str)]) -> Result<Option<Envelope>, RequestError> {
        parse(&self.call("DELETE", path, query, None)?)
    }

    /// Sends a request to an endpoint that returns plain JSON without the fields of [`Envelope`].
    ///
    /// # Errors
    /// As [`Session::call`], and for a response that is not JSON.
    pub fn raw_json(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, RequestError> {
        let response = self.call(method, path, &[], body)?;
        serde_json::from_slice(&response.body)
            .map_err(|error| RequestError::Unreadable(format!("error parsing the response: {error}")))
    }

    /// Sends a request, and returns the response for any status. An error status adds its error.
    ///
    /// # Errors
    /// Only if there is no response.
    pub fn call_for_any_status(
        &self,
        method: &str,
        path: &str,
        query: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<(HttpResponse, Option<RequestError>), RequestError> {
        if self.request_mode != RequestMode::Send {
            return self.call(method, path, query, body).map(|response| (response, None));
        }
        let body = body.map(|body| Zeroizing::new(body.to_string()));
        let response = self.send_with_retries(method, &target(path, query), body, &self.extra_headers())?;
        let error = self.error_of(method, &response);
        Ok((response, error))
    }

    /// Downloads data that is not JSON, and passes it to `sink` piece by piece.
    ///
    /// # Errors
    /// As [`Session::call`]. After an error, `sink` has received only a part of the data.
    pub fn download(
        &self,
        path: &str,
        sink: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), RequestError> {
        if self.request_mode != RequestMode::Send {
            return self.call("GET", path, &[], None).map(drop);
        }
        let headers = self.extra_headers();
        let target = target(path, &[]);
        let answer = self.client.download(&target, &headers, sink);
        let response = self.runtime.block_on(answer).map_err(RequestError::Client)?;
        self.error_of("GET", &response).map_or(Ok(()), Err)
    }

    /// Uploads a file with POST. `progress` is called with the number of bytes sent so far.
    ///
    /// # Errors
    /// As [`Session::call`].
    pub fn upload(
        &self,
        path: &str,
        query: &[(&str, &str)],
        file: &std::path::Path,
        header: Option<(HeaderName, HeaderValue)>,
        progress: impl Fn(u64) + Send + Sync + 'static,
    ) -> Result<HttpResponse, RequestError> {
        if self.request_mode != RequestMode::Send {
            // `header` may contain a key, so it is not printed.
            return self.call("POST", path, query, None).map_err(|error| match (error, self.request_mode) {
                (RequestError::NotSent(command), RequestMode::PrintCurl) => RequestError::NotSent(format!(
                    "{command} --data-binary '@{}'",
                    escape_single_quotes(&file.display().to_string())
                )),
                (error, _) => error,
            });
        }
        let mut headers = self.extra_headers();
        headers.extend(header);
        let target = target(path, query);
        let answer = self.client.upload(&target, file, &headers, progress);
        let response = self.runtime.block_on(answer).map_err(RequestError::Client)?;
        self.error_of("POST", &response).map_or(Ok(response), Err)
    }

    /// Sends a request. A status of 400 or above is an error.
    fn send_checked(
        &self,
        method: &str,
        target: &str,
        body: Option<Zeroizing<String>>,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<HttpResponse, RequestError> {
        let response = self.send_with_retries(method, target, body, headers)?;
        match self.error_of(method, &response) {
            Some(error) => Err(error),
            None => Ok(response),
        }
    }

    /// Sends a request, and returns the response whatever its status. Repeats only a failed GET.
    fn send_with_retries(
        &self,
        method: &str,
        target: &str,
        body: Option<Zeroizing<String>>,
        headers: &[(HeaderName, HeaderValue)],
    ) -> Result<HttpResponse, RequestError> {
        let body = body.map(wiped_body);
        // Writes are not repeated, because the server may have executed them despite the error.
        let retries = if method == "GET" { self.retries } else { 0 };
        self.runtime.block_on(async {
            for _ in 0..retries {
                match self.client.request(method, target, body.clone(), headers).await {
                    Ok(answer) if !is_temporary(answer.status) => return Ok(answer),
                    _ => tokio::time::sleep(RETRY_AFTER).await,
                }
            }
            self.client.request(method, target, body, headers).await.map_err(RequestError::Client)
        })
    }

    fn error_of(&self, method: &str, response: &HttpResponse) -> Option<RequestError> {
        let failed = !(200..400).contains(&response.status.as_u16());
        failed.then(|| RequestError::from_response(method, self.namespace.as_deref(), response))
    }

    fn extra_headers(&self) -> Vec<(HeaderName, HeaderValue)> {
        let mut headers = self.extra.headers.clone();
        if let Some(ttl) = self.extra.wrap_ttl.and_then(|ttl| HeaderValue::try_from(ttl.to_string()).ok()) {
            headers.push((HeaderName::from_static("x-vault-wrap-ttl"), ttl));
        }
        headers
    }

    fn curl(
        &self,
        method: &str,
        target: &str,
        body: Option<&Zeroizing<String>>,
        headers: &[(HeaderName, HeaderValue)],
    ) -> String {
        let mut command = String::from("curl ");
        if self.curl_tls.skip_verify {
            command.push_str("--insecure ");
        }
        if method != "GET" {
            command.push_str(&format!("-X {method} "));
        }
        for (option, file) in self.curl_tls.files() {
            command.push_str(&format!("{option} '{}' ", escape_single_quotes(&file.display().to_string())));
        }
        command.push_str("-H \"X-Vault-Request: true\" ");
        if self.client.token().is_some() {
            command.push_str(&format!("-H \"X-Vault-Token: $({} print token)\" ", self.program));
        }
        if let Some(namespace) = &self.namespace {
            command.push_str(&format!("-H \"X-Vault-Namespace: {namespace}\" "));
        }
        for (name, value) in self.configured_headers.iter().chain(headers) {
            let value = escape_double_quotes(&String::from_utf8_lossy(value.as_bytes()));
            command.push_str(&format!("-H \"{}: {value}\" ", canonical_header_name(name)));
        }
        if let Some(body) = body {
            command.push_str(&format!("-d '{}' ", escape_single_quotes(body)));
        }
        format!("{command}\"{}\"", self.client.url(target))
    }
}

/// Whether a retry can succeed after this status.
fn is_temporary(status: StatusCode) -> bool {
    status == StatusCode::PRECONDITION_FAILED
        || status.is_server_error() && status != StatusCode::NOT_IMPLEMENTED
}

/// Converts a text to a request body whose memory is zeroized when the HTTP client drops it.
/// The copies of TLS and the socket cannot be zeroized.
pub fn wiped_body(text: Zeroizing<String>) -> Bytes {
    Bytes::from_owner(WipedBody(text))
}

struct WipedBody(Zeroizing<String>);

impl AsRef<[u8]> for WipedBody {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

/// Returns the token for requests: from `VAULT_TOKEN`, or else from the token helper.
///
/// # Errors
/// If the token helper fails.
pub fn effective_token(environment: &Environment) -> Result<Option<Token>, String> {
    if let Some(token) = environment.non_empty("TOKEN") {
        return Ok(Some(Token::new(token)));
    }
    TokenHelper::from_environment(environment)?.map_or(Ok(None), |helper| helper.load())
}

/// Returns the result of a read: `None` if there is no value.
fn read_result(
    response: &HttpResponse,
    error: Option<RequestError>,
) -> Result<Option<Envelope>, RequestError> {
    match error {
        None => parse(response),
        Some(error) if error.status() == Some(404) => {
            // A 404 may contain data, such as the metadata of a deleted version, or warnings.
            let secret = parse(response).unwrap_or_default();
            Ok(secret.filter(|secret| {
                secret.has_warnings() || secret.data.as_ref().is_some_and(|data| !data.is_empty())
            }))
        }
        Some(error) => Err(error),
    }
}

fn parse(response: &HttpResponse) -> Result<Option<Envelope>, RequestError> {
    if response.body.iter().all(u8::is_ascii_whitespace) {
        return Ok(None);
    }
    Envelope::parse(&response.body)
        .map(Some)
        .map_err(|error| RequestError::Unreadable(format!("error parsing the response: {error}")))
}

fn target(path: &str, query: &[(&str, &str)]) -> String {
    let mut target = format!("/v1/{}", escape_path(path));
    for (at, (name, value)) in query.iter().enumerate() {
        target.push(if at == 0 { '?' } else { '&' });
        target.push_str(&format!("{}={}", escape_query(name), escape_query(value)));
    }
    target
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_and_queries_are_percent_encoded() {
        assert_eq!(
            target("secret/data/a b?", &[("version", "1"), ("x y", "&")]),
            "/v1/secret/data/a%20b%3F?version=1&x+y=%26"
        );
    }
}
