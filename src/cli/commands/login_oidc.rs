//! `login -method=oidc`: the login at a provider, with a redirect to this process or with a device code.

use std::{
    collections::BTreeMap,
    process::{Command, Stdio},
    time::Duration,
};

use axum::{Router, extract::State, http::Uri, routing::get};
use percent_encoding::percent_decode_str;
use serde_json::json;
use tokio::{
    net::TcpListener,
    sync::{mpsc, oneshot},
    time::timeout,
};
use zeroize::Zeroizing;

use crate::{
    cli::{Envelope, RequestError, Session, Ui},
    logical::fields::parse_bool,
    secret::random_array,
};

/// The help text of the method.
pub const HELP: &str = "Usage: login -method=oidc [role=ROLE] [skip_browser=true] [port=8250]

  Logs in at an OpenID Connect provider, with a browser. The provider sends the browser back to
  http://localhost:8250/oidc/callback, where this command waits. listenaddress and port change where it
  waits. callbackmethod, callbackhost and callbackport change the URL.

  If the role has callback_mode=device, the command shows a code to confirm in any browser.";

/// How long the user has for the login. After this time the server refuses it.
const TIME_LIMIT: Duration = Duration::from_secs(10 * 60);
/// How long the command waits until the browser has got its page.
const PAGE_TIME_LIMIT: Duration = Duration::from_secs(2);

type Answer = Result<Option<Envelope>, RequestError>;
/// The parameters that the browser has sent, and where to send the text of its page.
type Callback = (BTreeMap<String, String>, oneshot::Sender<String>);

/// Logs in at the provider of the auth method at `mount`. Returns the response with the token.
pub fn log_in(
    session: &Session,
    mount: &str,
    pairs: &[(String, Zeroizing<String>)],
    ui: &mut Ui<'_>,
) -> Answer {
    let option = |name: &str, default: &str| {
        pairs.iter().find(|(key, _)| key == name).map_or(default, |(_, value)| value.as_str()).to_owned()
    };
    let skip_browser = parse_bool(&option("skip_browser", "false"));
    let skip_browser = skip_browser.ok_or_else(|| failure("skip_browser must be true or false"))?;
    let (role, port) = (option("role", ""), option("port", "8250"));
    let (scheme, host) = (option("callbackmethod", "http"), option("callbackhost", "localhost"));
    let redirect_uri = format!("{scheme}://{host}:{}/oidc/callback", option("callbackport", &port));
    let client_nonce = Zeroizing::new(hex::encode(random_array::<20>()));

    let body = json!({ "role": role, "redirect_uri": redirect_uri, "client_nonce": client_nonce.as_str() });
    let begun = session.send("PUT", &format!("auth/{mount}/oidc/auth_url"), Some(&body))?.unwrap_or_default();
    let field = |name: &str| printable(begun.field(name).unwrap_or_default().as_str().unwrap_or_default());
    let url = field("auth_url");
    if url.is_empty() {
        return Err(failure(format!(
            "Unable to authorize role {role:?} with redirect_uri {redirect_uri:?}. Add this URI to \
             allowed_redirect_uris of the role."
        )));
    }
    let login = Login { session, mount, client_nonce: &client_nonce };
    if !field("state").is_empty() {
        ui.error_plain(&format!("Your code for this login is {}.", field("user_code")));
        show(&url, skip_browser, ui);
        return login.poll(&field("state"), field("poll_interval").parse().unwrap_or(5));
    }
    let address = format!("{}:{port}", option("listenaddress", "localhost"));
    let state = parameters(url.split_once('?').map_or("", |(_, query)| query)).remove("state");
    login.wait_for_browser(&address, &state.unwrap_or_default(), || show(&url, skip_browser, ui))
}

/// A login that has begun.
struct Login<'a> {
    session: &'a Session,
    mount: &'a str,
    client_nonce: &'a str,
}

impl Login<'_> {
    /// Asks until the user has confirmed or refused the device code, or until the state expires.
    fn poll(&self, state: &str, mut interval_s: u64) -> Answer {
        let body = json!({ "state": state, "client_nonce": self.client_nonce });
        loop {
            std::thread::sleep(Duration::from_secs(interval_s.clamp(1, 60)));
            match self.session.send("PUT", &format!("auth/{}/oidc/poll", self.mount), Some(&body)) {
                Err(error) if error.cause() == "authorization_pending" => {}
                Err(error) if error.cause() == "slow_down" => interval_s = interval_s.saturating_add(5),
                answer => return answer,
            }
        }
    }

    /// Listens at `address`, calls `ready`, and ends the login with the code that the browser brings.
    fn wait_for_browser(&self, address: &str, state: &str, ready: impl FnOnce()) -> Answer {
        let unusable =
            |error| failure(format!("cannot listen at {address}: {error}; choose another port=PORT"));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(unusable)?;
        let listener = runtime.block_on(TcpListener::bind(address)).map_err(unusable)?;
        let (sender, mut callbacks) = mpsc::channel::<Callback>(1);
        let (stop, stopped) = oneshot::channel::<()>();
        let router = Router::new().route("/oidc/callback", get(receive).post(receive)).with_state(sender);
        let server =
            axum::serve(listener, router).with_graceful_shutdown(async { stopped.await.unwrap_or(()) });
        let server = runtime.spawn(server.into_future());
        ready();

        // Any web page can send a request to this port. Only the provider knows the state.
        let ours = async {
            loop {
                match callbacks.recv().await {
                    Some((sent, _)) if sent.get("state").is_none_or(|sent| sent != state) => {}
                    callback => return callback,
                }
            }
        };
        let callback = runtime.block_on(async { timeout(TIME_LIMIT, ours).await }).ok().flatten();
        let (sent, page) = callback.ok_or_else(|| failure("Timed out waiting for response from provider"))?;
        let sent = |name: &str| sent.get(name).map_or("", String::as_str);
        let answer = if sent("error").is_empty() {
            let query = [("state", state), ("code", sent("code")), ("client_nonce", self.client_nonce)];
            self.session.read(&format!("auth/{}/oidc/callback", self.mount), &query)
        } else {
            let why =
                format!("the provider refused the login: {} {}", sent("error"), sent("error_description"));
            Err(failure(printable(&why)))
        };
        // The browser may be gone, which does not change the outcome.
        drop(page.send(match &answer {
            Ok(_) => "The login at the provider is complete. You can close this page.\n".to_owned(),
            Err(error) => format!("The login failed: {}\n", error.cause()),
        }));
        drop(stop);
        drop(runtime.block_on(async { timeout(PAGE_TIME_LIMIT, server).await }));
        answer
    }
}

/// Handles a request of the browser. The page is plain text, so the provider's words cannot be a script.
async fn receive(State(callbacks): State<mpsc::Sender<Callback>>, uri: Uri, form: String) -> String {
    let sent = parameters(&format!("{}&{form}", uri.query().unwrap_or_default()));
    let (page, text) = oneshot::channel();
    drop(callbacks.send((sent, page)).await);
    text.await.unwrap_or_else(|_| "This request does not belong to the current login.\n".to_owned())
}

/// Decodes a query or a form.
fn parameters(encoded: &str) -> BTreeMap<String, String> {
    let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    encoded
        .split('&')
        .filter_map(|pair| pair.split_once('='))
        .map(|(name, value)| (decode(name), decode(value)))
        .collect()
}

/// Prints the URL of the login, and opens it in a browser.
fn show(url: &str, skip_browser: bool, ui: &mut Ui<'_>) {
    let is_opened = !skip_browser && (url.starts_with("https://") || url.starts_with("http://")) && {
        let mut opener = Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
        opener.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().is_ok()
    };
    let action = if is_opened { "Launching browser to" } else { "Open the following link in your browser" };
    ui.error_plain(&format!("Complete the login via your OIDC provider. {action}:\n\n    {url}\n\n"));
    ui.error_plain("Waiting for OIDC authentication to complete...");
}

/// Removes the characters that a terminal would interpret.
fn printable(text: &str) -> String {
    text.chars().filter(|character| !character.is_control()).collect()
}

fn failure(why: impl Into<String>) -> RequestError {
    RequestError::Unreadable(why.into())
}
