//! The pages for each user: the own token and password, and response wrapping.

use std::sync::Arc;

use askama::Template;
use serde_json::{Value, json};

use super::{
    form::{AnswerPage, finish},
    format::JsonFields as _,
    page::PageResult,
    page_request::{PageRequest, SecretJson, unless_denied},
    policies,
};
use crate::logical::{ApiError, Operation::Update, time::short_duration};

const WRAPPING_URL: &str = "/ui/wrapping";
/// The lifetimes of a wrapping token in seconds, with their labels.
const WRAP_TTLS: [(&str, &str); 4] =
    [("1800", "30 minutes"), ("300", "5 minutes"), ("86400", "1 day"), ("604800", "7 days")];

/// The user of a login with a username.
struct User<'a> {
    /// The path of the mount, without a final slash.
    mount: &'a str,
    name: &'a str,
}

impl User<'_> {
    fn password_path(&self) -> String {
        format!("{}/users/{}/password", self.mount, self.name)
    }
}

#[derive(Template)]
#[template(path = "account.html")]
struct AccountPage<'a> {
    request: &'a PageRequest,
    token: &'a Value,
    user: Option<User<'a>>,
    /// Whether the user is one of userpass, and may change the password.
    may_change: bool,
}

/// Shows the user's token, or changes the user's password.
pub(super) async fn account(request: Arc<PageRequest>) -> PageResult {
    let token = request.read("auth/token/lookup-self").await?;
    let mut user = token.text("path").rsplit_once("/login/").map(|(mount, name)| User { mount, name });
    let mut may_change = false;
    if let Some(path) = user.as_ref().map(User::password_path) {
        match unless_denied(request.read(&format!("sys/internal/ui/mounts/{path}")).await)? {
            // LDAP has the same paths, with another meaning.
            Some(mount) if mount.text("type") != "userpass" => user = None,
            Some(_) => {
                may_change = request.capabilities(&[&path]).await?.is_granted_or_unknown("update", &path)
            }
            None => {}
        }
    }
    let mut error = None;
    if request.is_post() {
        let changed = match user.as_ref().filter(|_| may_change) {
            Some(user) => change_password(&request, user).await,
            None => Err(ApiError::Forbidden("Your token may not change a password.".to_owned())),
        };
        match changed {
            Ok(()) => return finish(&request, &Value::Null, "/ui/account", "password"),
            Err(failure) => error = Some(failure),
        }
    }
    request.show_with(
        error,
        "Your account",
        &AccountPage { request: &request, token: &token, user, may_change },
    )
}

async fn change_password(request: &PageRequest, user: &User<'_>) -> Result<(), ApiError> {
    let password = request.new_password()?;
    // A login checks the current password, so that an open browser is not enough to take the account.
    let (path, fields) =
        (format!("{}/login/{}", user.mount, user.name), json!({ "password": request.field("current") }));
    let login = request.call_public(Update, &path, fields).await.map_err(|error| match error {
        ApiError::Invalid(_) => {
            ApiError::invalid("Nothing was changed. The current password is wrong, or you are locked out.")
        }
        error => error,
    })?;
    if let Some(token) = login["auth"]["client_token"].as_str().filter(|token| !token.is_empty())
        && let Err(error) = request.call_with_token(token, Update, "auth/token/revoke-self").await
    {
        // No client has this token. A batch token, for example, can only expire.
        tracing::debug!(%error, "the token of a password check was not revoked");
    }
    request.write(&user.password_path(), json!({ "password": password })).await.map(drop)
}

#[derive(Template)]
#[template(path = "wrapping.html")]
struct WrappingPage<'a> {
    request: &'a PageRequest,
    /// The answer of `sys/wrapping/lookup`.
    found: Option<SecretJson>,
}

/// Wraps a text, or looks up or unwraps a wrapping token.
pub(super) async fn wrapping(request: Arc<PageRequest>) -> PageResult {
    request.token()?;
    let show = |found, error| {
        request.show_with(error, "Wrap and unwrap", &WrappingPage { request: &request, found })
    };
    let token = || match request.field("token").trim() {
        // The API would take the user's own token.
        "" => Err(ApiError::invalid("Enter a wrapping token.")),
        token => Ok(json!({ "token": token })),
    };
    let done = async {
        match request.field("action") {
            "wrap" => wrap(&request).await,
            "lookup" => show(Some(request.write("sys/wrapping/lookup", token()?).await?), None),
            "unwrap" => {
                let answer = request.write_for_envelope("sys/wrapping/unwrap", token()?).await?;
                let parts = [&answer["auth"], &answer["data"]];
                let content = parts.into_iter().find(|part| part.is_object()).unwrap_or(&answer);
                AnswerPage::new("Unwrapped", answer.texts("warnings"), content, WRAPPING_URL).show(&request)
            }
            _ => show(None, None),
        }
    };
    done.await.or_else(|error| show(None, Some(error)))
}

async fn wrap(request: &PageRequest) -> PageResult {
    let text = request.text_area("text");
    let ttl_s = request.field("ttl").parse().ok().filter(|ttl_s| *ttl_s > 0 && !text.is_empty());
    let ttl_s = ttl_s.ok_or_else(|| ApiError::invalid("Enter a text, and choose a lifetime."))?;
    let answer = request.wrap(json!({ "value": text.expose() }), ttl_s).await?;
    let token = SecretJson::from(json!({ "token": answer["wrap_info"]["token"] }));
    AnswerPage::new("Wrapped", answer.texts("warnings"), &token, WRAPPING_URL)
        .with("ttl", short_duration(answer["wrap_info"].number("ttl")))
        .with("use", "The recipient unwraps it once: on this page, or with keystead unwrap.".to_owned())
        .show(request)
}
