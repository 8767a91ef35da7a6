//! What all requests of ACME clients share: their authentication, and the headers of the response.

use serde_json::Value;

use super::{
    account::Account,
    config::Server,
    directory::Directory,
    jws::{self, AccountKey, Jws},
    limits,
    nonce::Nonce,
    problem::{Error, Kind, Problem},
};
use crate::{
    framework::{Access, EngineRequest, EngineRoute, MountView, reads, route, writes},
    logical::{
        ApiError, HandlerResult, HttpResponse,
        Operation::{Read, Update},
        fields::NoFields,
    },
};

const MAX_BODY_BYTES: usize = 64 << 10;

/// The result of a handler. A handler must not write before its last check: see [`Error::Problem`].
pub(super) type Reply = Result<HttpResponse, Error>;

/// Who has signed a request.
pub(super) enum Sender {
    /// The holder of the key in the header.
    Key(AccountKey),
    /// A valid account of the directory.
    Account(Box<Account>),
}

/// Declares an endpoint that every node serves without a signature.
pub(super) fn get(path: &'static str, handler: fn(&Directory<'_>, &mut MountView) -> Reply) -> EngineRoute {
    route(
        path,
        &[Read],
        Access::Public,
        reads(move |request, _: NoFields, view| serve(request, view, &handler)),
    )
    .headers(&[])
}

/// Declares an endpoint for signed requests.
pub(super) fn post(
    path: &'static str,
    handler: impl Fn(&Directory<'_>, &Jws, Sender, &mut MountView) -> Reply + Sync + 'static,
) -> EngineRoute {
    let signed = move |directory: &Directory<'_>, view: &mut MountView| -> Reply {
        let (message, sender, nonce) = authenticate(directory, view)?;
        let has_account = matches!(sender, Sender::Account(_));
        let reply = handler(directory, &message, sender, view);
        // Any client can create a key, so a refused request without an account causes no write.
        if has_account || reply.is_ok() {
            nonce.spend(view)?;
        }
        reply
    };
    route(
        path,
        &[Update],
        Access::Public,
        writes(move |request, _: NoFields, view| serve(request, view, &signed)),
    )
    .raw_body(MAX_BODY_BYTES)
    .headers(&["content-type"])
}

/// Declares an endpoint for requests that an account has signed.
pub(super) fn post_as_account(
    path: &'static str,
    handler: fn(&Directory<'_>, &Jws, Account, &mut MountView) -> Reply,
) -> EngineRoute {
    post(path, move |directory, message, sender, view| match sender {
        Sender::Account(account) => handler(directory, message, *account, view),
        Sender::Key(_) => Kind::Malformed.fail("the header must have the URL of an account in kid"),
    })
}

/// Returns a response with a JSON document.
pub(super) fn json_response(status: u16, document: &Value) -> HttpResponse {
    HttpResponse::new(status, "application/json", document.to_string())
}

/// Returns a response with a problem document.
pub(super) fn problem_response(problem: &Problem) -> HttpResponse {
    let response =
        HttpResponse::new(problem.status, "application/problem+json", problem.to_json().to_string());
    match problem.kind {
        Kind::RateLimited => response.header("retry-after", limits::WINDOW_S.to_string()),
        _ => response,
    }
}

fn serve(
    request: &EngineRequest<'_>,
    view: &mut MountView,
    handler: &dyn Fn(&Directory<'_>, &mut MountView) -> Reply,
) -> HandlerResult {
    let Some(server) = Server::if_enabled(view)? else { return Ok(HttpResponse::empty(404).into()) };
    let reply = Directory::open(*request, server, view).and_then(|directory| {
        let index = format!("<{}>;rel=\"index\"", directory.url("directory"));
        Ok(into_response(handler(&directory, view))?.header("link", index))
    });
    Ok(into_response(reply)?.header("replay-nonce", Nonce::create(request, view)).into())
}

fn into_response(reply: Reply) -> Result<HttpResponse, ApiError> {
    match reply {
        Ok(response) => Ok(response),
        Err(Error::Problem(problem)) => Ok(problem_response(&problem)),
        Err(Error::Vault(error)) => Err(error),
    }
}

/// Checks a signed request. The cheap checks come first.
fn authenticate(directory: &Directory<'_>, view: &mut MountView) -> Result<(Jws, Sender, Nonce), Error> {
    let request = &directory.request;
    directory.server.requests.add(limits::address_of(request), view.now_ms())?;
    let message: Jws = jws::parse("request", &request.raw_body())?;
    if !request.header("content-type").is_some_and(|kind| kind.starts_with("application/jose+json")) {
        let problem = Kind::Malformed.because("the content type must be application/jose+json");
        return Err(Problem { status: 415, ..problem }.into());
    }
    let url = directory.url(&request.path[directory.path.len()..]);
    if message.header.url != url {
        return Kind::Unauthorized.fail(format!("the url in the header must be {url}"));
    }
    let nonce = Nonce::check(message.header.nonce.as_deref().unwrap_or_default(), request, view)?;
    let Some(kid) = &message.header.kid else {
        let key = message.verify_with_own_key()?;
        return Ok((message, Sender::Key(key), nonce));
    };
    let account = Account::by_url(kid, directory, view)?;
    message.verify(&account.key)?;
    account.check_usable(&directory.server)?;
    Ok((message, Sender::Account(Box::new(account)), nonce))
}
