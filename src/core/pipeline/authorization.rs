//! Authentication and authorization of requests.
//!
//! Each step returns a type that only this step can make: [`Authenticated`], [`Authorized`],
//! [`Audited`]. A function that takes [`Audited`] cannot run for a request that skipped a step.

use std::sync::Arc;

use super::{Access, RequestContext, Route, engine_requests::engine_access, rights};
use crate::{
    core::{Core, sys::access::wrapping},
    logical::{ApiError, Credential, Operation, Request},
    policy::{Acl, AclRequest},
    state::Transaction,
    token::{self, TokenRecord, TokenType, Unsealed},
};

/// A request before its checks, with the vault and the keys that they need.
///
/// After the checks it becomes a [`Call`](super::Call) of its handler.
#[derive(Clone, Copy)]
pub struct UncheckedCall<'a> {
    /// The vault of this node.
    pub core: &'a Core,
    /// The request of the client.
    pub request: &'a Request,
    /// What this node keeps about the request.
    pub context: &'a RequestContext,
    /// The route of the request.
    pub route: &'a Route,
    /// The keys of the vault.
    pub unsealed: &'a Unsealed,
}

/// The sender of a request: the holder of a token, or an anonymous client.
#[derive(Clone)]
pub enum Caller {
    /// A client whose token was not needed.
    Anonymous,
    /// The holder of a token, or of a credential that the record stands for.
    Holder(Arc<TokenRecord>),
}

/// Where the use of a use-limited token (`num_uses`) is counted: in this transaction or elsewhere.
///
/// Counting a use needs a write, and so does response wrapping. Only the leader can do them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UseLimit {
    /// This node cannot write. It refuses a use-limited token with [`ApiError::LeaderOnly`].
    LeaderOnly,
    /// The transaction of the request counts the use.
    Counted,
    /// Another request counts the use.
    CountedSeparately,
}

/// Proof that the token of a request is valid, or that its route needs none.
pub struct Authenticated {
    caller: Caller,
    /// Which callers may use the route, according to the configuration and the mounts.
    access: Access,
}

/// Proof that the policies allow a request.
pub struct Authorized {
    caller: Caller,
    access: Access,
    acl: Option<Arc<Acl>>,
    sudo: bool,
    /// Whether the request writes to a path that does not exist yet.
    ///
    /// False if neither the policies nor an audit device need to know.
    creates: bool,
}

/// Proof that the audit devices have the entry about a request.
pub struct Audited {
    caller: Caller,
    access: Access,
    acl: Option<Arc<Acl>>,
    sudo: bool,
}

/// Message for requests that key holders authorize with their shares, if the configuration wants a
/// token, too.
const TOKEN_NEEDED: &str = "permission denied: this needs a token whose policies allow it. Operators without such a \
                            token can set enable_unauthenticated_access = [\"generate-root\", \"rekey\"] at the top \
                            level of the configuration file of every server, restart and unseal the servers, and \
                            remove the option afterwards";

/// The error for a request without permission. For key holders, who may have no token left, it
/// names the option that helps.
fn refused(route: &Route, error: ApiError) -> ApiError {
    if route.access == Access::KeyShares { ApiError::Forbidden(TOKEN_NEEDED.to_owned()) } else { error }
}

/// Counts a request that policies do not allow, and returns its error.
fn denied(route: &Route) -> ApiError {
    metrics::counter!("keystead_core_denied_total").increment(1);
    refused(route, ApiError::PermissionDenied)
}

impl UncheckedCall<'_> {
    /// Checks the credential of the request, or its token if its route needs one.
    ///
    /// # Errors
    /// [`ApiError::unauthenticated`] without a token, [`ApiError::InvalidToken`] for one that is not
    /// valid.
    pub fn authenticate(&self, txn: &mut Transaction) -> Result<Authenticated, ApiError> {
        let Self { core, request, context, route, unsealed } = *self;
        // A node of this cluster has proved its identity with its certificate.
        if request.internal {
            return Ok(Authenticated { caller: Caller::Anonymous, access: Access::ClusterMember });
        }
        let access = match core.access(context, route) {
            Access::OfEngine => {
                let mounts = core.mounts.table(&unsealed.barrier, txn)?;
                engine_access(&mounts, &request.path, request.operation)
            }
            other => other,
        };
        if let Some(credential) = &request.credential {
            let caller = Caller::Holder(Arc::new(self.check_credential(credential, txn)?));
            return Ok(Authenticated { caller, access });
        }
        let caller = match (access, &request.token) {
            (Access::Public | Access::Login, _) | (Access::OptionalToken, None) => Caller::Anonymous,
            (_, None) => return Err(refused(route, ApiError::unauthenticated())),
            (_, Some(token)) => match core.lookup_token(token, unsealed, txn)? {
                Some(record) if record.admits(&request.client_address) => Caller::Holder(record),
                // Clients send their saved token, which a restore may have ended. The key shares are
                // enough here.
                _ if access == Access::OptionalToken && route.access == Access::KeyShares => {
                    Caller::Anonymous
                }
                Some(_) => return Err(refused(route, ApiError::unauthenticated())),
                None => return Err(refused(route, ApiError::InvalidToken)),
            },
        };
        Ok(Authenticated { caller, access })
    }
}

impl Core {
    /// Returns which callers may use a route, after applying the configuration.
    ///
    /// [`Access::KeyShares`] becomes `OptionalToken` or `Token`.
    pub(in crate::core) fn access(&self, context: &RequestContext, route: &Route) -> Access {
        match route.access {
            Access::KeyShares if self.shares_suffice(route) && !context.token_required => {
                Access::OptionalToken
            }
            Access::KeyShares => Access::Token,
            other => other,
        }
    }

    /// Whether key shares are enough to use a route (`enable_unauthenticated_access`).
    pub(in crate::core) fn shares_suffice(&self, route: &Route) -> bool {
        let enabled = self.settings.unauthenticated_access;
        match route.path.starts_with("sys/generate-root/") {
            true => enabled.generate_root,
            false => enabled.rekey,
        }
    }
}

impl Authenticated {
    /// Returns the sender of the request: the holder of a token, or an anonymous client.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Whether the token has a limited number of uses.
    pub fn has_use_limit(&self) -> bool {
        matches!(&self.caller, Caller::Holder(record) if record.uses_left > 0)
    }

    /// Counts a use of a use-limited token, even if the request fails. The last use ends the token.
    ///
    /// # Errors
    /// If the record cannot be written.
    pub fn count_use(&self, call: &UncheckedCall<'_>, txn: &mut Transaction) -> Result<(), ApiError> {
        let (Caller::Holder(record), Some(token)) = (&self.caller, &call.request.token) else {
            return Ok(());
        };
        if record.token_type == TokenType::Batch || record.uses_left == 0 {
            return Ok(());
        }
        // Counting this use would revoke the wrapping token, and so delete its response. The
        // handler reads the response first, and then revokes the token.
        if wrapping::reads_response(record, call.request) {
            return Ok(());
        }
        let Some(hash) = token::token_hash(&call.unsealed.token_key, token) else { return Ok(()) };
        token::consume_use(txn, hash, record)?;
        txn.keep_token_use();
        Ok(())
    }

    /// Checks a request against the policies of the caller's token.
    ///
    /// # Errors
    /// [`ApiError::PermissionDenied`].
    pub fn authorize(self, call: &UncheckedCall<'_>, txn: &mut Transaction) -> Result<Authorized, ApiError> {
        let UncheckedCall { core, request, route, unsealed, .. } = *call;
        let Self { caller, access } = self;
        let record = match (access, &caller) {
            (Access::Token | Access::Sudo, Caller::Holder(record)) => record,
            _ if request.internal
                || matches!(access, Access::Public | Access::Login | Access::OptionalToken) =>
            {
                return Ok(Authorized { caller, access, acl: None, sudo: false, creates: false });
            }
            _ => return Err(ApiError::PermissionDenied),
        };
        if let Some(Credential::Kes(kes)) = request.credential.as_deref() {
            if access == Access::Sudo || !call.kes_allows(kes, record, txn)? {
                return Err(denied(route));
            }
            let creates = core.is_audited(unsealed, txn)? && core.creates(request, route, unsealed, txn)?;
            return Ok(Authorized { caller, access, acl: None, sudo: false, creates });
        }
        let acl = core.policies.acl(record, unsealed, txn)?;
        if acl.is_entity_refused {
            metrics::counter!("keystead_core_denied_total").increment(1);
            return Err(refused(route, ApiError::unauthenticated()));
        }
        // A root token may create and update. Audit entries say which it was.
        let writes = request.operation == Operation::Update;
        let matters = writes && (!acl.is_root() || core.is_audited(unsealed, txn)?);
        let creates = matters && core.creates(request, route, unsealed, txn)?;
        let Request { operation, path, data, wrap_ttl_s, .. } = request;
        let asked = AclRequest { operation: *operation, creates, path, data, wrap_ttl_s: *wrap_ttl_s };
        // A request to an engine already depends on the mounts. Others must not conflict with them.
        let mounts = txn.without_dependency(|txn| core.mounts.table(&unsealed.barrier, txn))?;
        let decision = rights::decide(&acl, &asked, &mounts);
        if request.credential.is_some() && !record.entity_id.is_empty() {
            // The entity of an access key can only restrict it.
            let own = TokenRecord {
                policies: record.policies.clone(),
                ..TokenRecord::for_credential(String::new(), 0)
            };
            if !rights::decide(&*core.policies.acl(&own, unsealed, txn)?, &asked, &mounts).allowed() {
                return Err(denied(route));
            }
        }
        if !decision.allowed() || (access == Access::Sudo && !decision.sudo) {
            return Err(denied(route));
        }
        Ok(Authorized { caller, access, sudo: decision.sudo, acl: Some(acl), creates })
    }
}

impl Authorized {
    /// Sends the entry about the request to the audit devices.
    ///
    /// The caller must wait until one of them has recorded it before it changes anything.
    ///
    /// # Errors
    /// If the table of audit devices cannot be read.
    pub fn audit(self, call: &UncheckedCall<'_>, txn: &mut Transaction) -> Result<Audited, ApiError> {
        call.audit_request(&self.caller, self.creates, None, txn)?;
        Ok(Audited { caller: self.caller, access: self.access, acl: self.acl, sudo: self.sudo })
    }
}

impl Audited {
    /// Returns the sender of the request: the holder of a token, or an anonymous client.
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns the policies that have allowed the request. `None` if it needed no ACL policy.
    pub fn acl(&self) -> Option<&Acl> {
        self.acl.as_deref()
    }

    /// Whether the request is a login.
    pub fn is_login(&self) -> bool {
        self.access == Access::Login
    }

    /// Whether the caller's policies grant `sudo` on the path.
    pub fn has_sudo(&self) -> bool {
        self.sudo
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::{
        config::UnauthenticatedAccess,
        core::{
            Settings,
            test_replica::{TestNode, cluster, cluster_with, request},
            tests::token::{Client, make, root},
        },
        secret::SecretString,
    };

    #[tokio::test]
    async fn invalid_token_differs_from_missing_token() {
        let (leader, standby) = cluster();
        let root = root(&leader);
        let revoked = make(&root, json!({ "ttl": "1h" })).await;
        revoked.write("auth/token/revoke-self", json!({})).await.unwrap();
        let used_up = make(&root, json!({ "num_uses": 1 })).await;
        used_up.me().await.unwrap();
        let expired = make(&root, json!({ "ttl": "1s" })).await;
        leader.replica.shared.advance(Duration::from_secs(2));
        for node in [&leader, &standby] {
            for (operation, path) in [
                (Operation::Read, "secret/data/a"),
                (Operation::Update, "secret/data/a"),
                (Operation::Read, "auth/token/lookup-self"),
                (Operation::Read, "sys/internal/ui/mounts/secret"),
                (Operation::Update, "sys/seal"),
            ] {
                for token in ["hvs.unknown", "hvb.unknown", &revoked.token, &used_up.token, &expired.token] {
                    let client = Client { node, token: token.to_owned() };
                    let refused = client.call(operation, path, json!({})).await;
                    assert_eq!(refused, Err(ApiError::InvalidToken), "{path} {token}");
                }
                let mut anonymous = request(operation, path, "{}");
                anonymous.token = None;
                let refused = node.core.handle(anonymous).await.result;
                assert_eq!(refused, Err(ApiError::unauthenticated()), "{path}");
            }
        }
    }

    #[tokio::test]
    async fn request_without_needed_token_counts_no_use() {
        let (leader, standby) = cluster();
        for node in [&leader, &standby] {
            let once = make(&root(node), json!({ "policies": "root", "num_uses": 1 })).await;
            for path in [
                "sys/internal/ui/mounts/secret/app",
                "sys/internal/ui/mounts",
                "sys/internal/ui/namespaces",
                "sys/internal/specs/openapi",
                "sys/health",
            ] {
                once.read(path).await.unwrap();
            }
            assert_eq!(once.me().await.unwrap()["num_uses"], 0, "this is its only use");
            assert_eq!(once.me().await, Err(ApiError::InvalidToken));
        }
    }

    /// Sends a request for a rekey or a root token. True if it reached the key holders, false if it
    /// was refused.
    async fn passes(node: &TestNode, path: &str, token: Option<&str>, token_required: bool) -> bool {
        let mut request = request(Operation::Update, path, "{}");
        request.token = token.map(|token| SecretString::new(token.to_owned()));
        let context = RequestContext { token_required, ..RequestContext::default() };
        match node.core.handle_request(request, context).await.0.result {
            Err(ApiError::Invalid(text)) => {
                assert_eq!(text, "there are no shares here");
                true
            }
            Err(ApiError::Forbidden(text)) => {
                assert!(text.contains("enable_unauthenticated_access"), "{text}");
                false
            }
            other => panic!("{path}: {other:?}"),
        }
    }

    #[tokio::test]
    async fn shares_need_a_token_unless_the_configuration_says_otherwise() {
        let closed = UnauthenticatedAccess::default();
        let rekey = UnauthenticatedAccess { rekey: true, ..closed };
        let generate_root = UnauthenticatedAccess { generate_root: true, ..closed };
        for access in [closed, rekey, generate_root] {
            let settings = Settings { unauthenticated_access: access, ..Settings::default() };
            let (leader, standby) = cluster_with(&settings);
            let root = root(&leader);
            let policy = r#"path "sys/rekey/*" { capabilities = ["update"] }
                            path "sys/generate-root/*" { capabilities = ["update"] }"#;
            root.write("sys/policies/acl/holder", json!({ "policy": policy })).await.unwrap();
            let holder = make(&root, json!({ "policies": "holder" })).await;
            let other = make(&root, json!({ "policies": "default" })).await;
            for node in [&leader, &standby] {
                for (path, open) in
                    [("sys/rekey/init", access.rekey), ("sys/generate-root/attempt", access.generate_root)]
                {
                    // The second column is a listener with `disable_unauthed_*`.
                    for (token, wanted, passed) in [
                        (None, false, open),
                        (Some("hvs.ended"), false, open),
                        (Some("hvs.ended"), true, false),
                        (Some(other.token.as_str()), false, open),
                        (Some(other.token.as_str()), true, false),
                        (Some(holder.token.as_str()), false, true),
                        (Some(holder.token.as_str()), true, true),
                    ] {
                        assert_eq!(
                            passes(node, path, token, wanted).await,
                            passed,
                            "{path} {token:?} {wanted}"
                        );
                    }
                }
            }
        }
    }
}
