//! The responses of the console: pages in their layout, errors and redirects.

use std::{fmt::Display, sync::LazyLock};

use askama::Template;
use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use http::{HeaderValue, StatusCode, header};

use super::{
    SCRIPT, STYLE,
    format::{encode_parameter, secret_text},
    page_request::PageRequest,
};
use crate::{
    api::{listener::zeroizing_bytes, vault::error_status},
    logical::ApiError,
};

/// The result of a page's function. An error becomes an error page, or a redirect to its remedy.
pub(super) type PageResult = Result<Response, ApiError>;

/// The sections in the navigation: their paths and names.
const SECTIONS: [(&str, &str); 6] = [
    ("/ui/cluster", "Cluster"),
    ("/ui/secrets", "Secrets"),
    ("/ui/keys", "Keys"),
    ("/ui/certificates", "Certificates"),
    ("/ui/access", "Access"),
    ("/ui/settings", "Settings"),
];

/// The values of the URL's parameter `done`, with their messages. A link cannot add a text of its own.
const NOTICES: [(&str, &str); 20] = [
    ("saved", "Saved."),
    ("created", "Created."),
    ("deleted", "Deleted."),
    ("done", "Done."),
    ("unchanged", "You have changed nothing."),
    ("enabled", "Enabled."),
    ("disabled", "Disabled."),
    ("revoked", "Revoked."),
    ("password", "Your password is changed."),
    ("undeleted", "The version is restored."),
    ("destroyed", "The version is destroyed."),
    ("rotate", "The key has a new version."),
    ("enable", "The key is enabled."),
    ("disable", "The key is disabled."),
    ("schedule-deletion", "The deletion is scheduled. Until then, the key cannot be used."),
    ("cancel-deletion", "The deletion is cancelled. The key stays disabled until you enable it."),
    ("stepped-down", "The leader has stepped down."),
    ("logged-out", "You are logged out."),
    (
        "not-revoked",
        "You are logged out, but your token could not be revoked. It stays valid until it expires.",
    ),
    ("expired", "Your session has ended. Log in again."),
];

/// Changes with the assets, so that browsers load them again after an upgrade.
static ASSET_VERSION: LazyLock<String> =
    LazyLock::new(|| blake3::hash([STYLE, SCRIPT].concat().as_bytes()).to_hex()[..8].to_owned());

#[derive(Template)]
#[template(path = "layout.html")]
struct Layout<'a> {
    title: &'a str,
    content: &'a dyn Display,
    /// The path of the page, which selects the section.
    path: &'a str,
    /// The user's name and CSRF token, if the page shows the navigation.
    user: Option<(&'a str, &'a str)>,
    notice: Option<&'a str>,
    error: Option<&'a ApiError>,
}

impl Layout<'_> {
    fn asset_version(&self) -> &str {
        &ASSET_VERSION
    }

    /// Whether the user has to log in again before sending the form of this page.
    fn needs_login(&self) -> bool {
        matches!(self.error, Some(ApiError::InvalidToken))
    }

    fn into_response(self) -> Response {
        let html = match secret_text(&self, usize::MAX) {
            Ok(html) => html,
            Err(error) => {
                let error = ApiError::internal("rendering a page", &error);
                return (error_status(&error), error.to_string()).into_response();
            }
        };
        let status = self.error.map_or(StatusCode::OK, error_status);
        let body = Body::from(zeroizing_bytes(html.into_bytes()));
        (status, [(header::CONTENT_TYPE, "text/html; charset=utf-8")], body).into_response()
    }
}

#[derive(Template)]
#[template(path = "error.html")]
struct ErrorPage {
    title: &'static str,
}

#[derive(Template)]
#[template(path = "continue.html")]
struct ContinuePage<'a> {
    title: &'a str,
    url: &'a str,
}

impl PageRequest {
    /// Renders a page.
    pub fn show(&self, title: &str, content: &dyn Display) -> PageResult {
        self.show_with(None, title, content)
    }

    /// Renders a page, with the error of the form that was sent to it.
    pub fn show_with(&self, error: Option<ApiError>, title: &str, content: &dyn Display) -> PageResult {
        Ok(self.layout(error.as_ref(), title, content))
    }

    /// Renders the error of a page, or redirects to the page with its remedy.
    pub fn show_error(&self, error: &ApiError) -> Response {
        let remedy = match error {
            ApiError::Sealed => redirect("/ui/unseal"),
            ApiError::InvalidToken => {
                let wanted = self.head.uri.path_and_query().filter(|_| !self.is_post());
                let next = encode_parameter(wanted.map_or("/ui/", |wanted| wanted.as_str()));
                let expired = if self.session.is_some() { "&done=expired" } else { "" };
                redirect(&format!("/ui/login?next={next}{expired}"))
            }
            _ => {
                let title = error_title(error);
                Ok(self.layout(Some(error), title, &ErrorPage { title }))
            }
        };
        remedy.unwrap_or_else(render_refusal)
    }

    /// Sends the browser to `url` by way of a page.
    ///
    /// Unlike a redirect, this can lead from a form to another site, which the Content-Security-Policy
    /// forbids. And after a return from another site, the browser sends the session cookie again.
    pub fn continue_at(&self, title: &str, url: &str) -> PageResult {
        refresh(self.show(title, &ContinuePage { title, url })?, 0, url)
    }

    fn layout(&self, error: Option<&ApiError>, title: &str, content: &dyn Display) -> Response {
        let path = self.head.uri.path();
        let is_login = path.starts_with("/ui/login") || path.starts_with("/ui/vault/");
        let user =
            self.session.as_ref().filter(|_| !is_login).map(|session| (&*session.user, self.csrf_token()));
        let notice = NOTICES.iter().find(|(code, _)| *code == self.query("done") && !self.is_post());
        Layout { title, content, path, user, notice: notice.map(|(_, text)| *text), error }.into_response()
    }
}

/// Renders the error with which a layer of the listener has refused a request.
pub(super) fn render_refusal(error: ApiError) -> Response {
    let title = error_title(&error);
    let content = &ErrorPage { title };
    Layout { title, content, path: "", user: None, notice: None, error: Some(&error) }.into_response()
}

/// Sends the browser to another page, with a GET request.
pub(super) fn redirect(url: &str) -> PageResult {
    Ok((StatusCode::SEE_OTHER, [(header::LOCATION, header_value(url.to_owned())?)]).into_response())
}

/// Makes the browser load `url` some seconds after this response. It needs no script.
pub(super) fn refresh(mut response: Response, after_s: u32, url: &str) -> PageResult {
    response.headers_mut().insert(header::REFRESH, header_value(format!("{after_s}; url={url}"))?);
    Ok(response)
}

/// Returns a response that the browser saves as a file.
pub(super) fn download(file_name: &str, body: Body) -> PageResult {
    let disposition = header_value(format!("attachment; filename=\"{}\"", encode_parameter(file_name)))?;
    let content_type = HeaderValue::from_static("application/octet-stream");
    Ok(([(header::CONTENT_TYPE, content_type), (header::CONTENT_DISPOSITION, disposition)], body)
        .into_response())
}

/// Converts a text into the value of a header.
pub(super) fn header_value(text: String) -> Result<HeaderValue, ApiError> {
    HeaderValue::try_from(text)
        .map_err(|_| ApiError::invalid("The address has a character that is not allowed."))
}

fn error_title(error: &ApiError) -> &'static str {
    match error_status(error) {
        StatusCode::FORBIDDEN => "Not allowed",
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => "Not available now",
        _ => "The request failed",
    }
}

/// Returns the message for an error. Some texts of the API say too little to a user.
pub(super) fn user_message(error: &ApiError) -> String {
    match error {
        ApiError::InvalidToken => "Your session has ended, so nothing was saved.".to_owned(),
        ApiError::NotFound => "Nothing is at this address. It may have been deleted.".to_owned(),
        ApiError::Sealed => "This node is sealed. Key holders have to unseal it first.".to_owned(),
        ApiError::BodyTooLarge => "The form is too large. Shorten it, or use the command line.".to_owned(),
        ApiError::RateLimited { retry_after_s, .. } => format!("{error}. Try again in {retry_after_s} s."),
        ApiError::NoLeaderBecause(why) => format!("The cluster has no leader: {why}"),
        error => error.to_string().trim().replace("1 error occurred:\n\t* ", ""),
    }
}
