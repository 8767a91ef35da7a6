//! The trait of auth methods, and the response to a login.

use std::collections::BTreeMap;

use super::{Engine, EngineRequest, MountView};
use crate::{
    logical::{ApiError, HandlerResult, Logical, ResponseBody},
    token::{self, TokenRecord, TokenRequest},
};

/// An auth method: an engine that issues tokens to clients that log in.
pub trait AuthMethod: Engine {
    /// Returns the role or user name of a login, for quotas. `None` if the request has none.
    ///
    /// # Errors
    /// When the state cannot be read.
    fn login_role(&self, login: &EngineRequest<'_>, view: &mut MountView)
    -> Result<Option<String>, ApiError>;

    /// Returns the token with the current settings of its role. The caller then renews it.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if the client could not log in any more.
    fn renew(
        &self,
        request: &EngineRequest<'_>,
        token: &TokenRecord,
        view: &mut MountView,
    ) -> Result<TokenRecord, ApiError>;

    /// Whether the method locks out users after failed logins.
    ///
    /// If so, it counts them with [`FailedLogins`](super::lockout::FailedLogins).
    fn has_lockout(&self) -> bool {
        false
    }
}

/// A client whose credentials an auth method has accepted.
pub struct Login {
    /// The name of the client at this mount. All logins with one alias belong to one entity.
    pub alias: String,
    /// What the auth method knows about the client, such as claims. Policy templates can use it.
    pub alias_metadata: BTreeMap<String, String>,
    /// The names of the client's groups at the identity server.
    pub groups: Vec<String>,
    /// The token for the client.
    pub token: TokenRequest,
}

impl Login {
    /// Creates a login without metadata and groups.
    pub fn new(alias: impl Into<String>, token: TokenRequest) -> Self {
        Self { alias: alias.into(), alias_metadata: BTreeMap::new(), groups: Vec::new(), token }
    }
}

/// Issues the token of a successful login and returns the response.
///
/// As in Vault, the display name of the token starts with the path of the mount: `userpass-ana`.
///
/// # Errors
/// When the token is refused or cannot be written.
pub fn login_response(login: &EngineRequest<'_>, accepted: Login, view: &mut MountView) -> HandlerResult {
    let mut token = accepted.token;
    let mount = login.mount.path.trim_start_matches("auth/").trim_end_matches('/').replace('/', "-");
    let name = format!("{mount}-{}", token.display_name);
    token.display_name = name.strip_suffix('-').unwrap_or(&name).to_owned();
    let issued = token::issue(view.txn, login.unsealed, token)?;
    let auth = Some(Box::new(issued.auth()));
    Ok(ResponseBody::Logical(Logical { auth, warnings: issued.warnings, ..Logical::default() }))
}
