//! The web console at `/ui/`: HTML pages for key holders, operators and users of secrets and keys.
//!
//! The console has no rights of its own. A page sends ordinary requests with the user's token to
//! [`Core`], which authorizes and audits them, and renders the answers with a template.
//!
//! Reading order: this file (the routes), `page_request` (what a page can ask), `page` (what it can
//! answer), `session` and `origin` (cookies and CSRF), `endpoints` and `form` (pages that are
//! generated from routes). Each other file has the pages of one subject, and their HTML is in
//! `templates/`. `docs/console.md` is the guide for users.

mod account;
mod certificates;
mod cluster;
mod endpoints;
mod form;
mod format;
mod identity;
mod init;
mod keys;
mod login;
mod origin;
mod page;
mod page_request;
mod policies;
mod revision;
mod secret_editor;
mod secrets;
mod session;
mod settings;
mod tokens;
mod unseal;

use std::sync::Arc;

use axum::{
    Extension, Router,
    response::{IntoResponse as _, Response},
    routing::{MethodRouter, any, get, post},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, header, request::Parts};
use keystead_limits::FairPermit;
use keystead_raft::BoxFuture;

use self::{
    page::PageResult,
    page_request::PageRequest,
    session::Session,
    settings::{mounts, records, setup, snapshots},
};
use super::{
    VaultApi,
    listener::{FrontEnd, ListenerRules, VaultRequest},
};
use crate::{
    core::{Core, pipeline::RequestContext},
    logical::{ApiError, Operation, Request, RequestPath, parse_body},
};

/// The style sheet of the console and of the drill report.
pub const STYLE: &str = include_str!("assets/style.css");
const SCRIPT: &str = include_str!("assets/script.js");
/// The files that browsers may cache: their paths, content types and texts.
const ASSETS: [(&str, &str, &str); 3] = [
    ("/ui/assets/style.css", "text/css; charset=utf-8", STYLE),
    ("/ui/assets/script.js", "text/javascript; charset=utf-8", SCRIPT),
    ("/ui/assets/icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];

/// Maximum length of a form. It has room for the largest secret, with each byte percent-encoded.
const MAX_FORM_BYTES: usize = 4 << 20;
/// The vault path by which quotas count the request for a page. It has no handler.
const QUOTA_PATH: &str = "sys/internal/ui/console";

/// The headers of every response. `data:` is for the barcode of an MFA enrolment.
const SECURITY_HEADERS: [(&str, &str); 7] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-frame-options", "DENY"),
    ("x-content-type-options", "nosniff"),
    // With `no-referrer`, browsers would send `Origin: null` with a form.
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("strict-transport-security", "max-age=31536000; includeSubDomains"),
];

/// The front end of a listener with `ui = true`: the Vault API, and the console below `/ui/`.
#[derive(Clone)]
pub struct VaultApiWithConsole {
    /// The rules of the listener. They also apply to the requests that a page sends.
    pub rules: Arc<ListenerRules>,
    /// Whether the listener uses TLS.
    pub has_tls: bool,
}

fn routes() -> Router<Arc<Core>> {
    let (secrets, keys) = (
        get(handler(secrets::show)).post(handler(secrets::submit)),
        get(handler(keys::show)).post(handler(keys::submit)),
    );
    let assets = ASSETS.into_iter().fold(Router::new(), |router, (path, content_type, text)| {
        router.route(
            path,
            get(async move || {
                ([(header::CONTENT_TYPE, content_type), (header::CACHE_CONTROL, "max-age=3600")], text)
            }),
        )
    });
    assets
        .route("/", get(to_start))
        .route("/ui", get(to_start))
        .route("/ui/", get(handler(login::start)))
        .route("/ui/init", get(handler(init::show)).post(handler(init::submit)))
        .route("/ui/unseal", get(handler(unseal::show)).post(handler(unseal::submit)))
        .route("/ui/unseal/nodes", post(handler(unseal::unseal_other_nodes)))
        .route("/ui/check-key", with_form(unseal::check_key))
        .route("/ui/login", get(handler(login::show)).post(handler(login::submit)))
        .route("/ui/login/mfa", post(handler(login::submit_codes)))
        .route("/ui/logout", post(handler(login::log_out)))
        // Roles name this address of Vault's console in `allowed_redirect_uris`.
        .route("/ui/vault/{*path}", get(handler(login::oidc_callback)))
        .route("/ui/cluster", get(handler(cluster::show)))
        .route("/ui/cluster/step-down", post(handler(cluster::step_down)))
        .route("/ui/cluster/seal", post(handler(cluster::seal)))
        .route("/ui/cluster/snapshot", post(handler(cluster::download_snapshot)))
        .route("/ui/secrets", get(handler(secrets::list_mounts)))
        .route("/ui/secrets/{*path}", secrets)
        .route("/ui/keys", get(handler(keys::list_mounts)))
        .route("/ui/keys/{*path}", keys)
        .route("/ui/certificates", get(handler(certificates::list_mounts)))
        .route("/ui/certificates/{*path}", with_form(certificates::handle))
        .route("/ui/access", get(handler(policies::list)))
        .route("/ui/access/policy", get(handler(policies::show)).post(handler(policies::submit)))
        .route("/ui/access/check", with_form(policies::check))
        .route("/ui/access/entities", with_form(identity::entities))
        .route("/ui/access/groups", with_form(identity::groups))
        .route("/ui/access/tokens", with_form(tokens::tokens))
        .route("/ui/access/leases/", with_form(tokens::leases))
        .route("/ui/access/leases/{*path}", with_form(tokens::leases))
        .route("/ui/account", with_form(account::account))
        .route("/ui/wrapping", with_form(account::wrapping))
        .route(setup::URL, with_form(setup::handle))
        .route("/ui/settings/engines", with_form(mounts::engines))
        .route("/ui/settings/auth", with_form(mounts::auth_methods))
        .route("/ui/settings/audit", with_form(mounts::audit_devices))
        .route("/ui/settings/snapshots", get(handler(snapshots::show)))
        .route(snapshots::RESTORE_URL, with_form(snapshots::restore))
        .route("/ui/settings/path/{*path}", with_form(records::handle))
        .route("/ui/{*unknown}", any(handler(|_| async { Err(ApiError::NotFound) })))
}

/// Returns the route of a function that shows a page, and also receives its forms.
fn with_form<F>(run: fn(Arc<PageRequest>) -> F) -> MethodRouter<Arc<Core>>
where
    F: Future<Output = PageResult> + Send + 'static,
{
    get(handler(run)).post(handler(run))
}

/// Converts the function of a page into a handler, which also renders its errors.
fn handler<F>(
    run: fn(Arc<PageRequest>) -> F,
) -> impl Fn(PageRequest) -> BoxFuture<'static, Response> + Clone + Send + Sync
where
    F: Future<Output = PageResult> + Send + 'static,
{
    move |request| {
        let request = Arc::new(request);
        Box::pin(
            async move { run(Arc::clone(&request)).await.unwrap_or_else(|error| request.show_error(&error)) },
        )
    }
}

async fn to_start() -> Response {
    axum::response::Redirect::temporary("/ui/").into_response()
}

fn is_console(head: &Parts) -> bool {
    matches!(head.uri.path(), "/" | "/ui") || head.uri.path().starts_with("/ui/")
}

/// Returns the vault request that the listener uses for the quota and the size limit of a page.
fn translate(core: &Core, head: &Parts, has_tls: bool) -> Result<VaultRequest, ApiError> {
    let operation = match head.method {
        Method::GET | Method::HEAD => Operation::Read,
        Method::POST => Operation::Update,
        _ => return Err(ApiError::MethodNotAllowed),
    };
    if operation == Operation::Update {
        origin::check(head, has_tls)?;
    }
    let path = match head.uri.path() {
        // A form with PGP keys may be large, although it has no token.
        "/ui/init" => "sys/init",
        // Quotas exempt this path by default, so that they cannot stop key holders.
        "/ui/unseal" | "/ui/unseal/nodes" => "sys/unseal",
        // The listener checks the right for this path, and writes the body to a file.
        snapshots::RESTORE_URL if operation == Operation::Update => cluster::SNAPSHOT_PATH,
        _ => QUOTA_PATH,
    };
    let path =
        RequestPath::from_encoded(path).map_err(|error| ApiError::internal("naming a page", &error))?;
    let mut request = Request::new(operation, path);
    request.token = Session::of(core, head).and_then(|session| session.token().cloned());
    Ok(VaultRequest { request, context: RequestContext::default() })
}

impl FrontEnd for VaultApiWithConsole {
    fn router(&self) -> Router<Arc<Core>> {
        VaultApi.router().merge(routes().route_layer(Extension(self.clone())))
    }

    fn translate(
        &self,
        core: &Core,
        rules: &ListenerRules,
        head: &Parts,
    ) -> Result<VaultRequest, Box<Response>> {
        match is_console(head) {
            true => {
                translate(core, head, self.has_tls).map_err(|error| Box::new(page::render_refusal(error)))
            }
            false => VaultApi.translate(core, rules, head),
        }
    }

    fn error_renderer(&self, head: &Parts) -> fn(ApiError) -> Response {
        if is_console(head) { page::render_refusal } else { VaultApi.error_renderer(head) }
    }

    fn response_headers(&self, core: &Core, head: &Parts) -> HeaderMap {
        if !is_console(head) {
            return VaultApi.response_headers(core, head);
        }
        // The handler of an asset allows caching. The refusal of an asset must not be cached.
        let is_asset = ASSETS.iter().any(|(path, ..)| *path == head.uri.path());
        let headers =
            SECURITY_HEADERS.into_iter().chain((!is_asset).then_some(("cache-control", "no-store")));
        headers
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect()
    }

    fn parse_body(
        &self,
        head: &Parts,
        body: &[u8],
        request: &mut Request,
        permit: &mut FairPermit,
    ) -> Result<(), ApiError> {
        if !is_console(head) {
            return VaultApi.parse_body(head, body, request, permit);
        }
        if body.len() > MAX_FORM_BYTES {
            return Err(ApiError::BodyTooLarge);
        }
        // One copy of the form, and a page that repeats it with up to five bytes for each byte.
        permit.try_grow(6 * body.len()).map_err(|_| crate::logical::not_enough_memory())?;
        let form = Some("application/x-www-form-urlencoded");
        request.data = parse_body(form, body, &mut |more| permit.try_grow(more).is_ok())?;
        Ok(())
    }
}
