//! The trait of auth methods, and the response to a login.

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use super::{Engine, EngineRequest, LoginLog, MountView, mfa};
use crate::{
    identity::Store,
    logical::{ApiError, HandlerResult, Logical, Request, ResponseBody},
    state::{MountEntry, Transaction},
    token::{self, LoginAlias, TokenRecord, TokenRequest, Unsealed},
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
///
/// It is stored while it waits for an MFA code, so a change needs a new version of that record.
#[derive(Encode, Decode)]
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

/// Ends a login whose credentials were accepted, and returns the response.
///
/// If the login needs an MFA code and has none, the response asks for it and has no token.
///
/// # Errors
/// When the entity is disabled, or the token is refused or cannot be written.
pub fn login_response(login: &EngineRequest<'_>, accepted: Login, view: &mut MountView) -> HandlerResult {
    mfa::begin(login, accepted, view)
}

/// Finds or creates the entity of a login, stores its metadata and groups, and issues the token.
///
/// As in Vault, the display name of the token starts with the path of the mount: `userpass-ana`.
///
/// # Errors
/// As [`login_response`].
pub(super) fn finish_login(
    request: &Request,
    mount: &MountEntry,
    accepted: Login,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> HandlerResult {
    let Login { alias, alias_metadata, groups, mut token } = accepted;
    let prefix = mount.path.trim_start_matches("auth/").trim_end_matches('/').replace('/', "-");
    let name = format!("{prefix}-{}", token.display_name);
    token.display_name = name.strip_suffix('-').unwrap_or(&name).to_owned();
    let mut store = Store::with_cache(txn, &unsealed.parsed);
    let entity = store
        .entity_for_alias(&mount.accessor, &alias)
        .inspect_err(|error| log_if_disabled(error, request, mount, &token.display_name))?;
    let login = LoginAlias { mount_accessor: mount.accessor.clone(), name: alias, metadata: alias_metadata };
    token.entity_id.clone_from(&entity.id);
    let identity = store.record_login(entity, &login, &groups)?;
    token.login_alias = Some(login);
    let issued = token::issue(txn, unsealed, token)?;
    let mut auth = Box::new(issued.auth());
    identity.add_policies(&mut auth);
    Ok(ResponseBody::Logical(Logical { auth: Some(auth), warnings: issued.warnings, ..Logical::default() }))
}

/// Logs the failure of the login of `name`, if the search for its entity has found a disabled one.
pub(super) fn log_if_disabled(error: &ApiError, request: &Request, mount: &MountEntry, name: &str) {
    if matches!(error, ApiError::Forbidden(_)) {
        LoginLog::at(request, &mount.path).failed(name, "entity", "the entity is disabled");
    }
}

/// Replaces the external groups that the entity of a token has through the mount of its login.
///
/// [`AuthMethod::renew`] calls it with the names that the identity server has now.
///
/// # Errors
/// When the state cannot be read.
pub fn renew_groups(
    _request: &EngineRequest<'_>,
    token: &TokenRecord,
    groups: &[String],
    view: &mut MountView,
) -> Result<(), ApiError> {
    view.identity().renew_groups(token, groups)
}
