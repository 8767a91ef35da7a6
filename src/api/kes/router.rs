//! The router of the KES API: parses bodies, calls the [`Backend`], and renders its results.

use std::{
    convert::Infallible,
    fmt, io,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::Body,
    extract::{FromRequestParts as _, Request, State},
    response::{IntoResponse as _, Response},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderValue, StatusCode, header};
use keystead_keys::KesCipher;
use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, MapAccess, Visitor},
};
use serde_json::{Value, json};
use tokio::sync::{broadcast, watch};
use tower::ServiceExt as _;

use super::{
    Backend, Call, Created, KesError, KesResult, Listing,
    call::{Action, ENDPOINTS, MAX_BODY_BYTES},
    monitor::{Monitor, processors},
};
use crate::{
    api::listener::{
        Handler, ListenerRules, ShutdownOutcome, Socket, TlsSource, VaultRequest, peer_address,
        serve_handler, zeroizing_bytes,
    },
    policy::kes::KesPolicy,
    secret::{SecretBytes, SecretString},
};

const VERSION: &str = concat!("keystead-", env!("CARGO_PKG_VERSION"));
const JSON: &str = "application/json";
/// Time limit for a request that [`serve`] receives, as in KES.
const TIME_LIMIT: Duration = Duration::from_secs(15);
/// A log stream sends an event only if its client was authorized at most this long ago.
const REAUTHORIZE_AFTER: Duration = Duration::from_secs(1);

/// Serves the KES API without a vault until `shutdown` becomes true.
///
/// Of the `rules`, only those for connections apply.
///
/// # Errors
/// [`io::Error`] if the socket cannot be registered with the runtime.
pub async fn serve(
    socket: Socket,
    tls: TlsSource,
    rules: Arc<ListenerRules>,
    backend: impl Backend,
    shutdown: watch::Receiver<bool>,
) -> io::Result<ShutdownOutcome> {
    let router: Router = router(backend, shutdown.clone());
    let handler: Handler = Arc::new(move |request| {
        let response = tokio::time::timeout(TIME_LIMIT, router.clone().oneshot(request));
        Box::pin(async move {
            match response.await {
                Ok(Ok(response)) => response,
                Err(_) => KesError::new(StatusCode::SERVICE_UNAVAILABLE, "request timeout").into_response(),
            }
        })
    });
    serve_handler(socket, Some(tls), rules, handler, shutdown).await
}

/// Returns the router for a backend. Its log streams end when `shutdown` becomes true.
pub(super) fn router<B: Backend, S: Clone + Send + Sync + 'static>(
    backend: B,
    shutdown: watch::Receiver<bool>,
) -> Router<S> {
    let server = Arc::new(Server { backend, monitor: Monitor::new(), shutdown });
    // The table in `call` has the endpoints, because paths are matched after they are decoded.
    Router::new().fallback(handle::<B>).with_state(server)
}

struct Server<B> {
    backend: B,
    monitor: Monitor,
    shutdown: watch::Receiver<bool>,
}

async fn handle<B: Backend>(State(server): State<Arc<Server<B>>>, request: Request) -> KesResult<Response> {
    let (mut head, body) = request.into_parts();
    let mut call = Call::parse(&head)?;
    call.vault = VaultRequest::from_request_parts(&mut head, &()).await.ok().map(Box::new);
    call.client_address = match &call.vault {
        Some(vault) => vault.request.client_address.clone(),
        None => peer_address(&head).to_owned(),
    };
    let active = server.monitor.begin(&call);
    let announces_json = head.headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == JSON);
    let needs_body = announces_json || call.endpoint.action != Action::Generate;
    let result = server.answer(call, body, needs_body).await;
    active.finish(result.as_ref().err());
    result
}

impl<B: Backend> Server<B> {
    async fn answer(self: &Arc<Self>, call: Call, body: Body, needs_body: bool) -> KesResult<Response> {
        let (backend, action, name) = (&self.backend, call.endpoint.action, call.name.clone());
        if action != Action::Version {
            backend.admit(&call)?;
        }
        let fields = if has_body(action) { Fields::read(body, needs_body).await? } else { Fields::default() };
        let context = decode(&fields.context)?;
        let empty = |()| Response::default();
        Ok(match action {
            Action::Generate => {
                let key = backend.generate(call, &context).await?;
                base64_document(&[("plaintext", &key.plaintext), ("ciphertext", &key.ciphertext)])
            }
            Action::Encrypt => {
                let ciphertext = backend.encrypt(call, &decode(&fields.plaintext)?, &context).await?;
                base64_document(&[("ciphertext", &ciphertext)])
            }
            Action::Decrypt => {
                let plaintext = backend.decrypt(call, &decode(&fields.ciphertext)?, &context).await?;
                base64_document(&[("plaintext", &plaintext)])
            }
            Action::Hmac => {
                let hmac = backend.hmac(call, &decode(&fields.message)?).await?;
                base64_document(&[("hmac", &hmac)])
            }
            Action::CreateKey => backend.create_key(call).await.map(empty)?,
            Action::ImportKey => {
                let (key, cipher) = fields.imported_key()?;
                backend.import_key(call, key, cipher).await.map(empty)?
            }
            Action::DeleteKey => backend.delete_key(call).await.map(empty)?,
            Action::DescribeKey => {
                let key = backend.describe_key(call).await?;
                description_response(json!({ "name": name, "algorithm": key.algorithm }), key.created, None)
            }
            Action::List(what) => self.list(call, what).await?,
            Action::DescribePolicy | Action::ReadPolicy => {
                let found = backend.policy(call).await?;
                let patterns = (action == Action::ReadPolicy).then_some(&found.policy);
                description_response(json!({ "name": name }), found.created, patterns)
            }
            Action::DescribeIdentity | Action::DescribeSelf if backend.admin() == Some(&name) => {
                backend.authorize(call).await?;
                document(&json!({ "identity": name, "admin": true, "created_at": self.monitor.started_at }))
            }
            Action::DescribeIdentity | Action::DescribeSelf => {
                let found = backend.identity(call).await?;
                let patterns = (action == Action::DescribeSelf).then_some(&found.policy);
                description_response(
                    json!({ "identity": name, "policy": found.policy_name }),
                    found.created,
                    patterns,
                )
            }
            Action::Version => document(&json!({ "version": VERSION, "commit": "" })),
            Action::Ready => backend.status(call).await.map(empty)?,
            Action::Status => self.status(call).await?,
            Action::Api => backend.authorize(call).await.map(|()| document(&endpoints()))?,
            Action::Metrics => {
                backend.authorize(call).await?;
                response("text/plain; version=0.0.4", self.monitor.metrics())
            }
            Action::AuditLog => self.log(call, &self.monitor.audit_log).await?,
            Action::ErrorLog => self.log(call, &self.monitor.error_log).await?,
        })
    }

    /// Lists all names on one page, because KES cannot tell the start of a page from a prefix.
    async fn list(&self, call: Call, what: Listing) -> KesResult<Response> {
        let prefix = call.name.clone();
        let mut names = self.backend.list(call, what).await?;
        if what == Listing::Identities {
            names.extend(self.backend.admin().map(str::to_owned));
        }
        names.retain(|name| name.starts_with(&prefix));
        names.sort_unstable();
        names.dedup();
        let field = if what == Listing::Identities { "identities" } else { "names" };
        Ok(document(&json!({ field: names, "continue_at": "" })))
    }

    async fn status(&self, call: Call) -> KesResult<Response> {
        let started = Instant::now();
        let is_down = match self.backend.status(call).await {
            Ok(()) => false,
            Err(KesError { status: StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT, .. }) => true,
            Err(error) => return Err(error),
        };
        Ok(document(&json!({
            "version": VERSION,
            "os": std::env::consts::OS,
            "arch": std::env::consts::ARCH.replace("x86_64", "amd64").replace("aarch64", "arm64"),
            "uptime": self.monitor.uptime().as_secs(),
            "num_cpu": processors(),
            "num_cpu_used": processors(),
            "mem_heap_used": 0,
            "mem_stack_used": 0,
            "keystore_latency": if is_down { 0 } else { started.elapsed().as_millis().max(1) as u64 },
            // Clients refuse a response with only one of the two.
            "keystore_unreachable": is_down,
            "keystore_unavailable": is_down,
        })))
    }

    /// Streams the events of a log.
    ///
    /// The stream ends if its client loses the permission, or reads so slowly that it would miss one.
    async fn log(self: &Arc<Self>, call: Call, log: &broadcast::Sender<Bytes>) -> KesResult<Response> {
        let repeated = call.repeated();
        self.backend.authorize(call).await?;
        let start = (Arc::clone(self), repeated, log.subscribe(), Instant::now());
        let lines = stream::unfold(start, |(server, call, mut events, mut authorized)| async move {
            let line = events.recv().await.ok()?;
            if authorized.elapsed() > REAUTHORIZE_AFTER {
                server.backend.admit(&call).ok()?;
                server.backend.authorize(call.repeated()).await.ok()?;
                authorized = Instant::now();
            }
            Some((Ok::<_, Infallible>(line), (server, call, events, authorized)))
        });
        let mut shutdown = self.shutdown.clone();
        let stopped = async move { shutdown.wait_for(|stop| *stop).await.is_ok() };
        Ok(response("application/x-ndjson", Body::from_stream(lines.take_until(stopped))))
    }
}

fn has_body(action: Action) -> bool {
    matches!(action, Action::ImportKey | Action::Generate | Action::Encrypt | Action::Decrypt | Action::Hmac)
}

/// The fields of all request bodies. All but `cipher` are base64. A missing one is empty.
#[derive(Default)]
struct Fields {
    context: Option<SecretString>,
    plaintext: Option<SecretString>,
    ciphertext: Option<SecretString>,
    message: Option<SecretString>,
    key: Option<SecretString>,
    cipher: Option<String>,
}

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

/// Reads the fields as Go does in KES: the case of a name does not matter, and the last one counts.
impl<'de> Visitor<'de> for Fields {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            match name.to_lowercase().as_str() {
                "context" => self.context = map.next_value()?,
                "plaintext" => self.plaintext = map.next_value()?,
                "ciphertext" => self.ciphertext = map.next_value()?,
                "message" => self.message = map.next_value()?,
                "key" => self.key = map.next_value()?,
                "cipher" => self.cipher = map.next_value()?,
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(self)
    }
}

impl Fields {
    /// Parses a body. Only a request for a data key that announces no JSON may have none.
    ///
    /// MinIO's client (`kms-go` 0.3.1) does not rewind a body when it moves on to its next server. A
    /// data key without its context would make the object unreadable for good. After the status
    /// 503, the client rewinds the body and sends it again.
    async fn read(body: Body, needs_body: bool) -> KesResult<Self> {
        let bytes = axum::body::to_bytes(body, MAX_BODY_BYTES).await.map_err(|_| KesError::INVALID_BODY)?;
        match bytes.is_empty() {
            true if needs_body => Err(KesError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "the JSON body is missing: send the request again with its body, or with {}",
            )),
            true => Ok(Self::default()),
            false => serde_json::from_slice(&bytes).map_err(|_| KesError::INVALID_BODY),
        }
    }

    fn imported_key(&self) -> KesResult<(SecretBytes, KesCipher)> {
        let refused = |text: String| KesError::new(StatusCode::NOT_ACCEPTABLE, text);
        let cipher = self.cipher.as_deref().and_then(|name| KesCipher::parse(name.as_bytes()));
        let cipher =
            cipher.ok_or_else(|| refused("algorithm is not supported: use AES256 or ChaCha20".to_owned()))?;
        match decode(&self.key)? {
            key if key.len() == 32 => Ok((key, cipher)),
            _ => Err(refused(format!("invalid key size for '{}'", cipher.name()))),
        }
    }
}

fn decode(field: &Option<SecretString>) -> KesResult<SecretBytes> {
    let text = field.as_ref().map_or("", SecretString::expose);
    STANDARD.decode(text).map(SecretBytes::from).map_err(|_| KesError::INVALID_BODY)
}

/// Returns the document of `/v1/api`.
fn endpoints() -> Value {
    let described = ENDPOINTS.iter().map(|endpoint| {
        let is_stream = matches!(endpoint.action, Action::AuditLog | Action::ErrorLog);
        json!({
            "method": endpoint.method,
            "path": endpoint.path,
            "max_body": if has_body(endpoint.action) { MAX_BODY_BYTES } else { 0 },
            "timeout": if is_stream { 0 } else { TIME_LIMIT.as_secs() },
        })
    });
    described.collect()
}

/// Renders `fields` together with an origin and the patterns of a policy.
fn description_response(mut fields: Value, created: Created, patterns: Option<&KesPolicy>) -> Response {
    fields["created_at"] = created.at.into();
    fields["created_by"] = created.by.into();
    if let Some(KesPolicy { allow, deny }) = patterns {
        for (name, patterns) in [("allow", allow), ("deny", deny)] {
            fields[name] = patterns.iter().map(|pattern| (pattern.as_str(), json!({}))).collect();
        }
    }
    document(&fields)
}

/// Renders an object of base64 strings in one buffer, which is wiped after it was sent.
fn base64_document(fields: &[(&str, &[u8])]) -> Response {
    let length: usize = fields.iter().map(|(name, bytes)| name.len() + bytes.len() / 3 * 4 + 12).sum();
    let mut text = String::with_capacity(length);
    for (name, bytes) in fields {
        let separator = if text.is_empty() { "{\"" } else { "\",\"" };
        text.extend([separator, *name, "\":\""]);
        STANDARD.encode_string(bytes, &mut text);
    }
    text.push_str("\"}");
    response(JSON, zeroizing_bytes(text.into_bytes()))
}

fn document(value: &Value) -> Response {
    response(JSON, value.to_string())
}

fn response(content_type: &'static str, body: impl Into<Body>) -> Response {
    let mut response = Response::new(body.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
