//! Limits the bodies of requests without a valid token, so that they cost little memory.

use super::{Access, Caller, RequestContext, Route, UncheckedCall, routes};
use crate::{
    core::Core,
    logical::{ApiError, Request},
    state::Transaction,
};

/// Maximum length of a body without a valid token.
const MAX_BYTES: usize = 64 << 10;
/// The same limit for `auth/MOUNT/login`. A JWT of this length has about 5,000 ids of groups.
const MAX_LOGIN_BYTES: usize = 256 << 10;
/// The same limit for requests that may contain OpenPGP keys or CA certificates.
const MAX_BYTES_WITH_KEYS: usize = 2 << 20;
/// Maximum number of values and list items in a body without a valid token.
const MAX_VALUES: usize = 2_048;

/// Whether a body has so many values that only a client with a valid token may send it.
///
/// A parsed value needs up to 400 times the memory of its text. Each value of a JSON document, a
/// form or a list in a string follows one of the counted characters.
pub(crate) fn has_many_values(body: &[u8]) -> bool {
    body.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[' | b'&')).nth(MAX_VALUES).is_some()
}

impl Core {
    /// Whether a body of this length is too long for a client without a valid token.
    pub(crate) fn is_long_body(&self, request: &Request, context: &RequestContext, length: usize) -> bool {
        let path = request.path.as_str();
        let is_login = path.starts_with("auth/") && path.ends_with("/login");
        if length <= if is_login { MAX_LOGIN_BYTES } else { MAX_BYTES } {
            return false;
        }
        let route = routes::find_for(request);
        let takes_keys = match route.path {
            "sys/init" | "sys/storage/raft/join" => self.node.unsealed().is_none(),
            _ => route.access == Access::KeyShares && self.access(context, &route) == Access::OptionalToken,
        };
        !takes_keys || length > MAX_BYTES_WITH_KEYS
    }

    /// Checks that the client of a large body has a valid token, before the body takes memory.
    ///
    /// The pipeline checks the token again, together with the policies.
    ///
    /// # Errors
    /// [`ApiError::TooLarge`] on a path that needs no token. On other paths, the same error as for
    /// a small body. It is audited.
    pub(crate) async fn authenticate_large_body(
        &self,
        request: &Request,
        context: &RequestContext,
    ) -> Result<(), ApiError> {
        let route = routes::find_for(request);
        if route.access == Access::Public {
            return Err(too_large());
        }
        let (unsealed, replica) = self.open()?;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let call = UncheckedCall { core: self, request, context, route: &route, unsealed: &unsealed };
        if require_holder(&call, &mut txn).is_ok() {
            return Ok(());
        }
        drop(txn);
        // The token may be newer than the state of this node.
        self.authenticate_or_audit(request, context, &route).await
    }

    async fn authenticate_or_audit(
        &self,
        request: &Request,
        context: &RequestContext,
        route: &Route,
    ) -> Result<(), ApiError> {
        let checked = self.linearizable_read(request, context, |unsealed, txn| {
            let call = UncheckedCall { core: self, request, context, route, unsealed };
            let checked = require_holder(&call, txn);
            if let Err(error) = &checked {
                call.audit_request(&Caller::Anonymous, false, Some(error), txn)?;
            }
            checked
        });
        let error = match checked.await {
            Ok(()) => return Ok(()),
            Err(ApiError::LeaderOnly) => ApiError::Busy(
                "this node is behind the leader and cannot check the token; try again".to_owned(),
            ),
            Err(error) => error,
        };
        self.audit_response(request, context, &Err(error.clone()));
        context.audit.wait_written().await?;
        Err(error)
    }
}

fn require_holder(call: &UncheckedCall<'_>, txn: &mut Transaction) -> Result<(), ApiError> {
    match call.authenticate(txn)?.caller() {
        Caller::Holder(_) => Ok(()),
        Caller::Anonymous => Err(too_large()),
    }
}

fn too_large() -> ApiError {
    ApiError::TooLarge(format!(
        "http: request body too large: a request that needs no token may have {} KiB ({} KiB with a JWT, {} MiB \
         with PGP keys) and {MAX_VALUES} values",
        MAX_BYTES >> 10,
        MAX_LOGIN_BYTES >> 10,
        MAX_BYTES_WITH_KEYS >> 20
    ))
}
