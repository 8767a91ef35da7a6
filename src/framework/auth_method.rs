//! The trait of auth methods, and the response to a login.

use super::{Engine, EngineRequest};
use crate::{
    barrier::MountId,
    logical::{
        error::ApiError,
        response::{Logical, ResponseBody},
    },
    state::transaction::Transaction,
    token::{self, TokenRecord, TokenRequest},
};

/// An auth method: an engine that issues tokens to clients that log in.
pub trait AuthMethod: Engine {
    /// Returns the role or user name of a login, for quotas. `None` if the request has none.
    ///
    /// # Errors
    /// When the state cannot be read.
    fn login_role(
        &self,
        login: &EngineRequest<'_>,
        txn: &mut Transaction,
    ) -> Result<Option<String>, ApiError>;

    /// Returns the token with the current settings of its role. The caller then renews it.
    ///
    /// # Errors
    /// [`ApiError::Invalid`] if the client could not log in any more.
    fn renew(
        &self,
        request: &EngineRequest<'_>,
        token: &TokenRecord,
        txn: &mut Transaction,
    ) -> Result<TokenRecord, ApiError>;

    /// Whether the method locks out users after failed logins.
    ///
    /// If so, it counts them with [`FailedLogins`](super::lockout::FailedLogins).
    fn has_lockout(&self) -> bool {
        false
    }

    /// Deletes a record of this method, such as a secret ID, if it has expired.
    ///
    /// `record` is the value in [`Lease::AuthRecord`].
    ///
    /// # Errors
    /// When the state cannot be read.
    ///
    /// [`Lease::AuthRecord`]: crate::lease::Lease::AuthRecord
    fn expire(&self, _mount: MountId, _record: &[String], _txn: &mut Transaction) -> Result<(), ApiError> {
        Ok(())
    }
}

/// Issues the token of a successful login and returns the response.
///
/// As in Vault, the display name of the token starts with the path of the mount: `userpass-ana`.
///
/// # Errors
/// When the token is refused or cannot be written.
pub fn login_response(
    login: &EngineRequest<'_>,
    mut token: TokenRequest,
    txn: &mut Transaction,
) -> Result<ResponseBody, ApiError> {
    let mount = login.mount.path.trim_start_matches("auth/").trim_end_matches('/').replace('/', "-");
    let name = format!("{mount}-{}", token.display_name);
    token.display_name = name.strip_suffix('-').unwrap_or(&name).to_owned();
    let issued = token::issue(txn, login.unsealed, token)?;
    let auth = Some(Box::new(issued.auth()));
    Ok(ResponseBody::Logical(Logical { auth, warnings: issued.warnings, ..Logical::default() }))
}
