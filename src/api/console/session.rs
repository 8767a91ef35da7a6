//! The cookies of the console, and the session that one of them contains.
//!
//! No node stores a session. The barrier encrypts it, so every unsealed node can read it.

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use bincode::{Decode, Encode};
use http::{header, request::Parts};
use keystead_raft::wall_ms;

use crate::{
    core::Core,
    logical::{
        ApiError,
        record::{Record, kind, record},
    },
    secret::{SecretString, random_array},
};

/// Maximum duration of a session. It ends earlier if its token expires or is revoked.
const MAX_SESSION_MS: u64 = 12 * 3_600_000;
/// Browsers drop a cookie whose name and value have more than 4,096 bytes.
const MAX_COOKIE_BYTES: usize = 4_000;
const MAX_NAME_CHARS: usize = 64;
/// The associated data of an encrypted session.
const CONTEXT: &[u8] = b"console-session";

/// The name and the attributes of a cookie. Each is `HttpOnly`, and is not sent to `/v1`.
pub(super) struct Cookie {
    name: &'static str,
    attributes: &'static str,
}

/// The cookie with the encrypted [`Session`]. The browser deletes it when it is closed.
pub(super) const SESSION: Cookie =
    Cookie { name: "keystead_session", attributes: "Path=/ui; SameSite=Strict" };
/// The cookie that binds an OIDC login to its browser.
///
/// It is `Lax`, because the browser returns from another site.
pub(super) const OIDC_LOGIN: Cookie =
    Cookie { name: "keystead_oidc", attributes: "Path=/ui/vault; SameSite=Lax; Max-Age=600" };
/// The cookie with the ticket of `sys/unseal-status`, with which a key holder sees the other nodes.
pub(super) const KEY_HOLDER: Cookie =
    Cookie { name: "keystead_key_holder", attributes: "Path=/ui; SameSite=Strict; Max-Age=3600" };

impl Cookie {
    /// Returns the value that the browser has sent.
    pub fn get<'a>(&self, head: &'a Parts) -> Option<&'a str> {
        // Another application on this host can have cookies that are not ASCII.
        let lines = head
            .headers
            .get_all(header::COOKIE)
            .iter()
            .filter_map(|line| str::from_utf8(line.as_bytes()).ok());
        let mut cookies = lines.flat_map(|line| line.split(';'));
        cookies.find_map(|cookie| cookie.trim().strip_prefix(self.name)?.strip_prefix('='))
    }

    /// Returns the value of a `Set-Cookie` header. An empty `value` deletes the cookie.
    pub fn header(&self, value: &str, is_https: bool) -> String {
        let Self { name, attributes } = self;
        let secure = if is_https { "; Secure" } else { "" };
        // Of two attributes with one name, the last one counts (RFC 6265, section 5.3).
        let deleted = if value.is_empty() { "; Max-Age=0" } else { "" };
        format!("{name}={value}; {attributes}; HttpOnly{secure}{deleted}")
    }
}

/// A user's login to the console.
#[derive(Encode, Decode)]
pub(super) struct Session {
    token: SecretString,
    expires_ms: u64,
    /// A random text that each form repeats. The page of another site cannot know it.
    pub csrf_token: SecretString,
    /// The name that pages show.
    pub user: String,
    /// Whether the login has created the token. Logging out then revokes it.
    owns_token: bool,
}
record!(Session);

impl Session {
    /// Creates a session.
    ///
    /// It takes over the CSRF token of the browser's `previous` session if both have the same entity,
    /// so that a form in another tab can still be saved. `entity_id` can be empty.
    pub fn new(token: &str, user: &str, entity_id: &str, owns_token: bool, previous: Option<&Self>) -> Self {
        // A CSRF token ends with the id of its entity, so no other user takes it over.
        let suffix = format!(".{entity_id}");
        let kept = previous.map(|previous| &previous.csrf_token);
        let kept = kept.filter(|kept| !entity_id.is_empty() && kept.expose().ends_with(&suffix));
        Self {
            token: SecretString::new(token.to_owned()),
            expires_ms: wall_ms() + MAX_SESSION_MS,
            csrf_token: kept
                .cloned()
                .unwrap_or_else(|| SecretString::new(format!("{}{suffix}", random_text().expose()))),
            user: user.chars().take(MAX_NAME_CHARS).collect(),
            owns_token,
        }
    }

    /// Decrypts the session of a request. `None` if it has none of this vault, or the node is sealed.
    pub fn of(core: &Core, head: &Parts) -> Option<Self> {
        let sealed = URL_SAFE_NO_PAD.decode(SESSION.get(head)?).ok()?;
        let plain = core.barrier().ok()?.open_value(kind::CONSOLE_SESSION, CONTEXT, &sealed).ok()?;
        Self::from_bytes(&plain).ok()
    }

    /// Returns the encrypted session, as the value of its cookie.
    ///
    /// # Errors
    /// The node is sealed, or the token is too long for a cookie.
    pub fn encrypt(&self, core: &Core) -> Result<String, ApiError> {
        let sealed =
            core.barrier()?.seal_value(kind::CONSOLE_SESSION, CONTEXT, &self.to_bytes(Self::FEATURE_LEVEL)?);
        let value = URL_SAFE_NO_PAD.encode(sealed);
        if value.len() > MAX_COOKIE_BYTES {
            return Err(ApiError::invalid("This batch token is too long for a cookie. Use a service token."));
        }
        Ok(value)
    }

    /// Returns the token if the login has created it, also in a session that is too old.
    pub fn owned_token(&self) -> Option<&SecretString> {
        self.owns_token.then_some(&self.token)
    }

    /// Returns the user's token. `None` if the session is too old.
    pub fn token(&self) -> Option<&SecretString> {
        (wall_ms() < self.expires_ms).then_some(&self.token)
    }
}

/// Returns 192 random bits as a text for cookies and forms.
pub(super) fn random_text() -> SecretString {
    SecretString::new(URL_SAFE_NO_PAD.encode(random_array::<24>()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_session_has_no_token() {
        let mut session = Session::new("hvs.one", "ana", "", true, None);
        assert!(session.token().is_some());
        session.expires_ms -= MAX_SESSION_MS;
        assert!(session.token().is_none());
    }

    #[test]
    fn only_the_same_entity_keeps_the_csrf_token() {
        for (first, second, is_kept) in
            [("a", "a", true), ("a", "b", false), ("a", "", false), ("", "", false)]
        {
            let previous = Session::new("hvs.one", "ana", first, true, None);
            let next = Session::new("hvs.two", "ana", second, true, Some(&previous));
            assert_eq!(next.csrf_token.ct_eq(previous.csrf_token.expose()), is_kept, "{first} {second}");
        }
    }

    #[test]
    fn a_cookie_is_found_by_its_whole_name() {
        let line = "theme=gr\u{fc}n; keystead_session_old=1; keystead_session=2".as_bytes();
        let request = http::Request::get("/ui/").header("cookie", line).body(()).unwrap();
        assert_eq!(SESSION.get(&request.into_parts().0), Some("2"));
    }
}
