//! Other names for the objects of an engine, such as the aliases and the id of a key.
//!
//! Unlike a [spelling](super::canonical), an alias is stored, and can change. Each node that handles a
//! request replaces the alias first. Policies, quotas, audit entries and the handler then see the
//! object's own name. The path keeps the alias, so that a `deny` on it applies, too.

use super::{RequestContext, Route, UncheckedCall};
use crate::{
    core::{Core, registry},
    framework::{Access, EngineRoute, FindDenial, MountView},
    logical::{ApiError, Operation, Request, RequestPath},
    policy::{Acl, AclDecision},
    state::{MountEntry, MountTable, Transaction},
    token::Unsealed,
};

/// Returns the mount and the route of a path that can have aliases.
///
/// Without a route for this operation, another one of the path counts.
pub(in crate::core) fn route_with_aliases<'m>(
    mounts: &'m MountTable,
    path: &RequestPath,
    operation: Operation,
) -> Option<(&'m MountEntry, &'static EngineRoute)> {
    let (mount, rest) = mounts.route(path.as_str())?;
    let routes = || registry::routes(mount).iter();
    let route = registry::find_route(mount, rest, operation);
    let route = route.or_else(|| routes().find(|route| route.matches(rest, operation)))?;
    (route.has_aliases() && operation != Operation::List).then_some((mount, route))
}

/// Replaces the aliases in a path. Returns whether all its objects exist.
pub(in crate::core) fn resolve(
    path: &mut RequestPath,
    operation: Operation,
    mounts: &MountTable,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<bool, ApiError> {
    let Some((mount, route)) = route_with_aliases(mounts, path, operation) else { return Ok(true) };
    route.resolve_aliases(&mount.path, path, &mut MountView::new(mount, unsealed, txn))
}

/// Returns the mount and the rest of a path that needs a token, if its engine enforces further denials.
pub(in crate::core) fn mount_with_denials<'a>(
    mounts: &'a MountTable,
    path: &'a RequestPath,
) -> Option<(&'a MountEntry, &'a str, FindDenial)> {
    let (mount, rest) = mounts.route(path.as_str())?;
    let find = registry::engine(mount)?.denials()?;
    let route = registry::routes(mount).iter().find(|route| route.matches(rest, Operation::Read))?;
    (route.access != Access::Public).then_some((mount, rest, find))
}

/// Returns the `deny` that an engine applies to a path because of another name of its object.
pub(in crate::core) fn denial<'a>(
    acl: &'a Acl,
    path: &RequestPath,
    mounts: &MountTable,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<Option<AclDecision<'a>>, ApiError> {
    let Some((mount, rest, find)) = mount_with_denials(mounts, path) else { return Ok(None) };
    find(acl, mount, rest, &mut MountView::new(mount, unsealed, txn))
}

impl Core {
    /// Replaces the aliases in the path of a request, if its client has a valid token or credential.
    ///
    /// # Errors
    /// Those of a linearizable read.
    pub(super) async fn resolve_aliases(
        &self,
        request: &mut Request,
        context: &RequestContext,
        route: &Route,
    ) -> Result<(), ApiError> {
        let mounts = route.is_engine_route().then(|| self.cached_record(&self.mounts).ok().flatten());
        let may_have_alias =
            |mounts: &MountTable| route_with_aliases(mounts, &request.path, request.operation).is_some();
        if !mounts.flatten().is_some_and(|mounts| may_have_alias(&mounts)) {
            return Ok(());
        }
        let resolved = |unsealed: &Unsealed, txn: &mut Transaction| {
            let (mut path, mounts) = (request.path.clone(), self.mounts.table(&unsealed.barrier, txn)?);
            resolve(&mut path, request.operation, &mounts, unsealed, txn).map(|all_exist| (path, all_exist))
        };
        let (unsealed, replica) = self.open()?;
        let known = resolved(&unsealed, &mut Transaction::begin(&unsealed.barrier, &*replica));
        // Most requests have the name of an object that this node knows. They need not wait.
        if matches!(&known, Ok((path, true)) if *path == request.path) {
            return Ok(());
        }
        drop((unsealed, replica));
        let read = self.linearizable_read(request, context, |unsealed, txn| {
            // Other clients must not learn from a quota which name an alias has.
            match (UncheckedCall { core: self, request, context, route, unsealed }).authenticate(txn) {
                Ok(_) => resolved(unsealed, txn).map(|(path, _)| Some(path)),
                Err(_) => Ok(None),
            }
        });
        match read.await {
            Ok(Some(path)) => request.path = path,
            // The leader replaces the aliases for a node that lags. But that node may catch up and run
            // the request itself, so its rules must already ignore the case of the name.
            Ok(None) | Err(ApiError::LeaderOnly) => match known {
                Ok((path, _)) if path.folded_from().is_some() => request.path = path,
                _ => {}
            },
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
