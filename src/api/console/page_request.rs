//! One request of a browser, and the vault requests that its page sends.

use std::{ops::Deref, sync::Arc};

use axum::{extract::FromRequestParts, response::Response};
use http::{Method, StatusCode, header, request::Parts};
use keystead_client::documents::{self, SealStatus};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{
    VaultApiWithConsole,
    format::{JsonFields as _, encode_parameter, encode_path},
    origin, page,
    session::{Cookie, Session},
};
use crate::{
    api::{
        listener::{VaultRequest, check_rate_limit},
        vault,
    },
    core::{Core, pipeline::RequestContext},
    logical::{self, ApiError, Operation, Request, RequestPath, ResponseBody, json, parse_query},
    quota::rate_limit::RateLimitDecision,
    secret::SecretString,
};

/// Maximum number of names on one page of a list.
const PAGE_SIZE: usize = 50;
/// Minimum length of a password that users choose for themselves.
pub(super) const MIN_PASSWORD_CHARS: usize = 12;

/// A browser's request for a page, or a form that it has sent.
pub(super) struct PageRequest {
    pub core: Arc<Core>,
    pub head: Parts,
    /// The session in the cookie. Its token may have expired.
    pub session: Option<Session>,
    front_end: VaultApiWithConsole,
    /// The client's address and the fields of the form.
    http_request: Request,
    query: Map<String, Value>,
    /// The listener's context of the request. It has the file of an uploaded snapshot.
    context: Mutex<RequestContext>,
}

/// JSON that can contain secrets. It is wiped when dropped.
#[derive(Default)]
pub(super) struct SecretJson(Value);

impl Deref for SecretJson {
    type Target = Value;

    fn deref(&self) -> &Value {
        &self.0
    }
}

impl Drop for SecretJson {
    fn drop(&mut self) {
        json::wipe(&mut std::iter::once(&mut self.0));
    }
}

impl From<Value> for SecretJson {
    fn from(value: Value) -> Self {
        Self(value)
    }
}

impl SecretJson {
    /// Reads a document of the API. The error does not quote it.
    pub fn parse<'a, T: Deserialize<'a>>(&'a self) -> Result<T, ApiError> {
        documents::parse(self)
            .map_err(|_| ApiError::internal("reading an answer", &std::any::type_name::<T>()))
    }

    /// Sets a field of an object.
    pub fn insert(&mut self, name: &str, value: Value) {
        self.0[name] = value;
    }

    /// Returns the value, for a request, which then wipes it.
    pub fn take(mut self) -> Value {
        self.0.take()
    }

    /// Returns the whole document of an API response. `null` if it has none.
    fn envelope(response: logical::Response) -> Result<Self, ApiError> {
        let Some(text) = vault::document(response).map(SecretString::new) else { return Ok(Self::default()) };
        let parsed = json::parse_trusted(text.expose().as_bytes());
        parsed.map(Self).map_err(|error| ApiError::internal("parsing an answer", &error))
    }

    /// Returns the `data` of an API response, or the whole document if it has none.
    fn of(response: logical::Response) -> Result<Self, ApiError> {
        let mut whole = Self::envelope(response)?;
        Ok(if whole["data"].is_object() { Self(whole.0["data"].take()) } else { whole })
    }
}

/// One page of a list.
#[derive(Default)]
pub(super) struct Listing {
    pub names: Vec<String>,
    /// The address of the next page, if there is one.
    pub next: Option<String>,
    answer: SecretJson,
}

impl Listing {
    /// Returns a list with these names.
    pub fn of(names: Vec<String>) -> Self {
        Self { names, ..Self::default() }
    }

    /// Returns what the API says about a name in `key_info`.
    pub fn details(&self, name: &str) -> Option<&Value> {
        self.answer["key_info"].get(name)
    }
}

/// What the user's token may do on some paths. It only decides which buttons a page shows.
pub(super) struct Capabilities(Option<SecretJson>);

impl Capabilities {
    /// Whether the token is known to have a capability on a path.
    pub fn is_granted(&self, capability: &str, path: &str) -> bool {
        let grants = |name: &&str| ["root", capability].contains(name);
        self.0.as_ref().is_some_and(|answer| answer.texts(path).iter().any(grants))
    }

    /// Like [`Capabilities::is_granted`], but also true if the token may not ask for its capabilities.
    pub fn is_granted_or_unknown(&self, capability: &str, path: &str) -> bool {
        self.0.is_none() || self.is_granted(capability, path)
    }
}

impl FromRequestParts<Arc<Core>> for PageRequest {
    type Rejection = Response;

    async fn from_request_parts(head: &mut Parts, core: &Arc<Core>) -> Result<Self, Response> {
        let (vault, front_end) =
            (VaultRequest::from_request_parts(head, core).await, head.extensions.remove());
        let (Ok(VaultRequest { mut request, context }), Some(front_end)) = (vault, front_end) else {
            return Err(page::render_refusal(ApiError::internal(
                "routing a page",
                &StatusCode::INTERNAL_SERVER_ERROR,
            )));
        };
        let query = parse_query(head.uri.query().unwrap_or_default()).map_err(page::render_refusal)?;
        let session = Session::of(core, head);
        if context.upload.is_some() {
            // The body is the file, so the script sends the other fields of the form as headers.
            for (field, header) in [("csrf_token", "x-csrf-token"), ("confirm", "x-confirm")] {
                let text = head.headers.get(header).and_then(|value| value.to_str().ok());
                request.data.insert(field.to_owned(), text.into());
            }
        }
        Ok(Self {
            core: Arc::clone(core),
            head: head.clone(),
            session,
            front_end,
            http_request: request,
            query,
            context: Mutex::new(context),
        })
    }
}

impl PageRequest {
    /// Whether the browser has sent a form.
    pub fn is_post(&self) -> bool {
        self.head.method == Method::POST
    }

    /// Returns a field of the form, or an empty text.
    pub fn field(&self, name: &str) -> &str {
        self.field_or(name, "")
    }

    /// Returns a field of the form, or `default` if the browser has not sent it.
    pub fn field_or<'a>(&'a self, name: &str, default: &'a str) -> &'a str {
        self.http_request.data.get(name).and_then(Value::as_str).unwrap_or(default)
    }

    /// Returns a field of several lines. Browsers send each line break as CR LF; this returns LF.
    pub fn text_area(&self, name: &str) -> SecretString {
        let sent = self.field(name);
        // A buffer that grows would leave copies of a secret in freed memory.
        let mut text = String::with_capacity(sent.len());
        text.extend(sent.chars().filter(|character| *character != '\r'));
        SecretString::new(text)
    }

    /// Returns a parameter of the URL, or an empty text.
    pub fn query(&self, name: &str) -> &str {
        self.query.get(name).and_then(Value::as_str).unwrap_or_default()
    }

    /// Returns the decoded part of the URL's path after `prefix`.
    pub fn path_below(&self, prefix: &str) -> Result<String, ApiError> {
        let encoded = self.head.uri.path().strip_prefix(prefix).ok_or(ApiError::NotFound)?;
        Ok(percent_decode_str(encoded).decode_utf8().map_err(|_| ApiError::NotFound)?.into_owned())
    }

    /// Returns the value of the field `csrf_token`, which each form of a session needs.
    pub fn csrf_token(&self) -> &str {
        self.session.as_ref().map_or("", |session| session.csrf_token.expose())
    }

    /// Checks that the user has typed the name of the object that an action destroys.
    pub fn check_confirmation(&self, name: &str) -> Result<(), ApiError> {
        match self.field("confirm").trim() == name.trim() {
            true => Ok(()),
            false => {
                Err(ApiError::invalid(format!("Nothing was done. To confirm, type the name \"{name}\".")))
            }
        }
    }

    /// Refuses a deletion if `depends_on_it` is true for the user's own token.
    ///
    /// The last administrator could not undo it, because unseal keys alone create no root token.
    pub async fn check_own_login(&self, depends_on_it: impl Fn(&Value) -> bool) -> Result<(), ApiError> {
        match unless_denied(self.read("auth/token/lookup-self").await)? {
            Some(token) if depends_on_it(&token) => Err(ApiError::invalid(
                "Nothing was done, because your own login depends on this. Use another login, or the command line.",
            )),
            _ => Ok(()),
        }
    }

    /// Returns the field `password`, if the user has typed the same into the field `repeated`.
    pub fn new_password(&self) -> Result<&str, ApiError> {
        match self.field("password") {
            password if password.chars().count() < MIN_PASSWORD_CHARS => Err(ApiError::invalid(format!(
                "The password needs at least {MIN_PASSWORD_CHARS} characters."
            ))),
            password if password == self.field("repeated") => Ok(password),
            _ => Err(ApiError::invalid("The two passwords differ. Enter them again.")),
        }
    }

    /// Adds a cookie to a response. An empty `value` deletes the cookie.
    pub fn set_cookie(&self, mut response: Response, cookie: &Cookie, value: &str) -> page::PageResult {
        // A proxy in front of the listener can end the TLS connection.
        let is_https = self.front_end.has_tls
            || origin::of(&self.head).is_some_and(|origin| origin.starts_with("https:"))
            || self.head.headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
        response
            .headers_mut()
            .append(header::SET_COOKIE, page::header_value(cookie.header(value, is_https))?);
        Ok(response)
    }

    /// Returns the user's token. Each request with it calls this, so no form skips the CSRF check.
    ///
    /// # Errors
    /// [`ApiError::InvalidToken`] without a session, and [`ApiError::Forbidden`] for a form without
    /// the session's CSRF token.
    pub fn token(&self) -> Result<&SecretString, ApiError> {
        self.core.barrier()?;
        let session = self.session.as_ref().ok_or(ApiError::InvalidToken)?;
        if self.is_post() && !session.csrf_token.ct_eq(self.field("csrf_token")) {
            origin::report_refusal(&self.head, "csrf_token");
            let text = "This form does not belong to your session, so nothing was done. Check it, and send it again.";
            return Err(ApiError::Forbidden(text.to_owned()));
        }
        session.token().ok_or(ApiError::InvalidToken)
    }

    /// Reads a path with the user's token.
    pub async fn read(&self, path: &str) -> Result<SecretJson, ApiError> {
        self.call(Operation::Read, path, json!({})).await
    }

    /// Writes to a path with the user's token.
    pub async fn write(&self, path: &str, fields: Value) -> Result<SecretJson, ApiError> {
        self.call(Operation::Update, path, fields).await
    }

    /// Like [`PageRequest::read`]. `None` if nothing is at the path.
    pub async fn read_if_exists(&self, path: &str) -> Result<Option<SecretJson>, ApiError> {
        match self.read(path).await {
            Err(ApiError::NotFound | ApiError::NotFoundBecause(_)) => Ok(None),
            Err(ApiError::Invalid(text)) if text == crate::engines::ssh::NO_CA => Ok(None),
            answer => answer.map(|answer| Some(answer).filter(|answer| !answer.is_null())),
        }
    }

    /// Like [`PageRequest::write`], but returns the whole response, with its `warnings`.
    pub async fn write_for_envelope(&self, path: &str, fields: Value) -> Result<SecretJson, ApiError> {
        SecretJson::envelope(self.call_raw(Operation::Update, path, fields).await?)
    }

    /// Wraps data for `ttl_s` seconds. Returns the whole response.
    pub async fn wrap(&self, data: Value, ttl_s: u64) -> Result<SecretJson, ApiError> {
        let mut request = self.new_request(Operation::Update, "sys/wrapping/wrap", data)?;
        request.wrap_ttl_s = Some(ttl_s);
        SecretJson::envelope(self.run_as_user(request, RequestContext::default()).await?)
    }

    /// Restores the snapshot that the listener has received. `None` if this node is not the leader.
    pub async fn send_upload(&self) -> Result<Option<SecretJson>, ApiError> {
        let mut request = self.new_request(Operation::Update, self.http_request.path.as_str(), json!({}))?;
        // The listener has audited the request under this id.
        (request.id, request.no_forward) = (self.http_request.id, true);
        let context = RequestContext { names_deletions: true, ..std::mem::take(&mut *self.context.lock()) };
        let response = self.run_as_user(request, context).await?;
        match response.result {
            Ok(ResponseBody::Redirect { .. }) => Ok(None),
            _ => SecretJson::envelope(response).map(Some),
        }
    }

    /// Sends a request with the user's token. A denial becomes a message that names the path.
    pub async fn call(
        &self,
        operation: Operation,
        path: &str,
        fields: Value,
    ) -> Result<SecretJson, ApiError> {
        SecretJson::of(self.call_raw(operation, path, fields).await?)
    }

    /// Like [`PageRequest::call`], for a response that is no JSON document.
    pub async fn call_raw(
        &self,
        operation: Operation,
        path: &str,
        fields: Value,
    ) -> Result<logical::Response, ApiError> {
        self.run_as_user(self.new_request(operation, path, fields)?, RequestContext::default()).await
    }

    async fn run_as_user(
        &self,
        mut request: Request,
        context: RequestContext,
    ) -> Result<logical::Response, ApiError> {
        request.token = Some(self.token()?.clone());
        let (operation, path) =
            (request.operation.name(), request.path.as_str().trim_end_matches('/').to_owned());
        self.run(request, context).await.map_err(|error| match error {
            ApiError::PermissionDenied => ApiError::Forbidden(format!(
                "Permission denied: your token may not {operation} {path}. Ask an operator for a policy that allows it."
            )),
            error => error,
        })
    }

    /// Sends a request without a token.
    pub async fn call_public(
        &self,
        operation: Operation,
        path: &str,
        fields: Value,
    ) -> Result<SecretJson, ApiError> {
        SecretJson::of(self.run(self.new_request(operation, path, fields)?, RequestContext::default()).await?)
    }

    /// Sends a request without fields, with a token that the caller names.
    pub async fn call_with_token(
        &self,
        token: &str,
        operation: Operation,
        path: &str,
    ) -> Result<SecretJson, ApiError> {
        let mut request = self.new_request(operation, path, json!({}))?;
        request.token = Some(SecretString::new(token.to_owned()));
        SecretJson::of(self.run(request, RequestContext::default()).await?)
    }

    /// Returns `sys/seal-status` as a client without a token sees it.
    pub async fn seal_status(&self) -> Result<SealStatus, ApiError> {
        self.call_public(Operation::Read, "sys/seal-status", json!({})).await?.parse()
    }

    /// Lists one page of a folder, as the URL's parameters `after` and `filter` say.
    pub async fn list(&self, path: &str) -> Result<Listing, ApiError> {
        self.list_page(path, self.query("after"), self.query("filter").trim()).await
    }

    /// Returns the first page of a folder's names, whatever the URL says.
    pub async fn first_names(&self, path: &str) -> Result<Vec<String>, ApiError> {
        Ok(self.list_page(path, "", "").await?.names)
    }

    /// Lists the names after `after` that contain `filter`, in upper or lower case.
    async fn list_page(&self, path: &str, after: &str, filter: &str) -> Result<Listing, ApiError> {
        // The API has no filter, so the console needs all names then.
        let fields = json!({ "after": after, "limit": if filter.is_empty() { PAGE_SIZE + 1 } else { 0 } });
        let answer = match self.call(Operation::List, path, fields).await {
            Err(ApiError::NotFound) => return Ok(Listing::default()),
            answer => answer?,
        };
        let (mut all, wanted) = (answer.texts("keys"), filter.to_lowercase());
        all.retain(|name| name.to_lowercase().contains(&wanted));
        all.sort_unstable();
        let filter =
            if filter.is_empty() { String::new() } else { format!("&filter={}", encode_parameter(filter)) };
        let next = (all.len() > PAGE_SIZE)
            .then(|| format!("?after={}{filter}", encode_parameter(all[PAGE_SIZE - 1])));
        Ok(Listing { names: all.into_iter().take(PAGE_SIZE).map(str::to_owned).collect(), next, answer })
    }

    /// Asks what the user's token may do on some paths.
    pub async fn capabilities(&self, paths: &[&str]) -> Result<Capabilities, ApiError> {
        Ok(Capabilities(unless_denied(self.write("sys/capabilities-self", json!({ "paths": paths })).await)?))
    }

    fn new_request(&self, operation: Operation, path: &str, fields: Value) -> Result<Request, ApiError> {
        let mut fields = SecretJson(fields);
        let parsed = RequestPath::from_decoded(path.to_owned());
        let parsed = parsed.map_err(|error| ApiError::invalid(format!("This name is not valid: {error}")))?;
        let parsed = if operation == Operation::List { parsed.into_folder() } else { parsed };
        let mut request = Request::with_uri(operation, parsed, format!("/v1/{}", encode_path(path)));
        request.data = json::into_object(fields.0.take());
        request.client_address.clone_from(&self.http_request.client_address);
        request.client_certificates.clone_from(&self.http_request.client_certificates);
        // The cookie is as good as the token, so audit devices do not get it.
        request
            .headers
            .extend(self.http_request.headers.iter().filter(|(name, _)| name != "cookie").cloned());
        Ok(request)
    }

    /// Runs a request with the rules of the listener and the quotas that apply to the API.
    async fn run(
        &self,
        mut request: Request,
        mut context: RequestContext,
    ) -> Result<logical::Response, ApiError> {
        let core = &self.core;
        core.resolve_path(&mut request);
        self.front_end.rules.restrict(&request, &mut context)?;
        let decision = match core.check_rate_limit(&request) {
            RateLimitDecision::ByRole => core.check_rate_limit_by_role(&request),
            decision => decision,
        };
        check_rate_limit(decision, &request)?;
        let (response, completion) = Box::pin(core.handle_request(request, context)).await;
        completion.finish().await?;
        match response.result {
            Err(error) => Err(error),
            Ok(_) => Ok(response),
        }
    }
}

/// Returns `None` instead of a denial, for a part of a page that not every user may see.
pub(super) fn unless_denied<T>(result: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match result {
        Err(ApiError::Forbidden(_)) => Ok(None),
        result => result.map(Some),
    }
}
