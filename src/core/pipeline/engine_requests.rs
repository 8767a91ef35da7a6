//! Requests for secrets engines and auth methods.

use super::{
    Access, Call, Caller, Route,
    routes::{self, ENGINE_ROUTES},
};
use crate::{
    core::{
        Core, registry,
        sys::{access::wrapping, catalog},
    },
    framework::{EngineRequest, EngineRoute, MountView, SecretLease, route::RawHttp},
    logical::{ApiError, HandlerResult, Operation, Request, RequestPath, fields::AnyFields},
    state::{MountTable, Transaction},
    token::{self, Unsealed},
};

/// Runs a request on the secrets engine or auth method that is mounted at its path.
pub(in crate::core) fn run_engine(call: &Call<'_>, _: AnyFields, txn: &mut Transaction) -> HandlerResult {
    let Call { core, request, unsealed, .. } = *call;
    let table = core.mounts.table(&unsealed.barrier, txn)?;
    let path = request.path.as_str();
    let (mount, rest) = table.route(path).ok_or_else(|| ApiError::NoRoute(path.to_owned()))?;
    if request.data.get("read_snapshot_id").is_some_and(|id| !id.is_null()) && !request.operation.writes() {
        return Err(ApiError::invalid("unable to lock snapshot: loaded snapshots not supported"));
    }
    let engine = registry::engine(mount).ok_or_else(|| catalog::missing_path(path))?;
    let caller = match call.caller.caller() {
        Caller::Holder(record) => Some(&**record),
        Caller::Anonymous => None,
    };
    if let (Some(record), Some(token)) = (caller, &request.token)
        && mount.path == "cubbyhole/"
        && wrapping::is_wrapping_token(record)
    {
        return core.read_response(request, token, unsealed, txn);
    }
    let lease_check = |lease: &SecretLease, txn: &mut Transaction| core.is_valid_lease(lease, unsealed, txn);
    let mut engine_request = EngineRequest::new(request, rest, mount, core.lease_limits(), unsealed);
    engine_request.caller = caller;
    engine_request.lease_check = Some(&lease_check);
    engine_request.acl = call.caller.acl();
    engine_request.api_addr = &core.settings.api_addr;
    engine_request.lockout = core.settings.user_lockouts.of(&mount.engine);
    let mut view = MountView::for_request(&engine_request, txn).for_engine(engine, &core.settings.key_hsms);
    engine.handle(&engine_request, &mut view)
}

/// Finds the route of the engine that is mounted at a path.
fn engine_route(
    mounts: &MountTable,
    path: &RequestPath,
    operation: Operation,
) -> Option<&'static EngineRoute> {
    let (mount, rest) = mounts.route(path.as_str())?;
    registry::find_route(mount, rest, operation)
}

/// Returns which callers may use a path below a mount. An unknown path needs a token.
pub(in crate::core) fn engine_access(
    mounts: &MountTable,
    path: &RequestPath,
    operation: Operation,
) -> Access {
    engine_route(mounts, path, operation).map_or(Access::Token, |route| route.access)
}

impl Core {
    /// Finds the route of a request. Below a mount, the engine's route says whether it writes.
    ///
    /// The mounts of this node may be outdated. That does no harm: the leader can run every read,
    /// and a read that writes runs again on the leader.
    pub(in crate::core) fn route_of(&self, request: &Request) -> Route {
        let route = routes::find_for(request);
        let mounts =
            route.is_engine_route().then(|| self.cached_record(&self.mounts).ok().flatten()).flatten();
        let of_engine = mounts.and_then(|mounts| engine_route(&mounts, &request.path, request.operation));
        of_engine.map_or(route, |of_engine| ENGINE_ROUTES[usize::from(of_engine.action.writes)])
    }

    /// Returns the parts of an HTTP request that the route of an engine takes unparsed.
    pub(crate) fn raw_http(&self, path: &RequestPath, operation: Operation) -> RawHttp {
        let is_own = path.as_str().starts_with("sys/");
        let mounts = if is_own { None } else { self.cached_record(&self.mounts).ok().flatten() };
        let route = mounts.and_then(|mounts| engine_route(&mounts, path, operation));
        route.map(|route| route.raw).unwrap_or_default()
    }

    /// Whether a request writes to a path that does not exist yet.
    ///
    /// It then needs the capability `create` instead of `update`.
    pub(in crate::core) fn creates(
        &self,
        request: &Request,
        route: &Route,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<bool, ApiError> {
        if request.operation != Operation::Update {
            return Ok(false);
        }
        if let Some(role) = request.path.as_str().strip_prefix(token::ROLES) {
            return Ok(token::TokenRole::load(role, txn)?.is_none());
        }
        if !route.is_engine_route() {
            return Ok(false);
        }
        let table = self.mounts.table(&unsealed.barrier, txn)?;
        let Some((mount, rest)) = table.route(request.path.as_str()) else { return Ok(false) };
        let Some(route) = registry::find_route(mount, rest, request.operation) else { return Ok(false) };
        let request = EngineRequest::new(request, rest, mount, self.lease_limits(), unsealed);
        route.creates(&request, &mut MountView::for_request(&request, txn))
    }
}
