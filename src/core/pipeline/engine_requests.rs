//! Requests for secrets engines and auth methods.

use super::{
    authorization::Caller,
    route::{Call, Route},
};
use crate::{
    core::{
        Core, registry,
        sys::{access::wrapping, catalog},
    },
    framework::EngineRequest,
    logical::{
        error::ApiError,
        fields::Fields,
        request::{Operation, Request},
        response::ResponseBody,
    },
    state::transaction::Transaction,
    token::{self, Unsealed},
};

/// Runs a request on the secrets engine or auth method that is mounted at its path.
pub(in crate::core) fn run_engine(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let Call { core, request, unsealed, .. } = *call;
    let table = core.mounts.table(&unsealed.barrier, txn)?;
    let path = request.path.as_str();
    let (mount, rest) = table.route(path).ok_or_else(|| ApiError::NoRoute(path.to_owned()))?;
    if Fields(&request.data).value("read_snapshot_id").is_some() && !request.operation.writes() {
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
    let mut engine_request = EngineRequest::new(request, rest, mount, core.lease_limits(), unsealed);
    engine_request.caller = caller;
    engine_request.lockout = core.settings.user_lockouts.of(&mount.engine);
    engine.handle(&engine_request, txn)
}

impl Core {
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
        if !route.is_mounted() {
            return Ok(false);
        }
        let table = self.mounts.table(&unsealed.barrier, txn)?;
        let Some((mount, rest)) = table.route(request.path.as_str()) else { return Ok(false) };
        let Some(engine) = registry::engine(mount) else { return Ok(false) };
        let request = EngineRequest::new(request, rest, mount, self.lease_limits(), unsealed);
        let exists = engine.exists(&request, txn)?;
        Ok(exists == Some(false))
    }

    /// Whether the path of a request is a login path of an auth method.
    pub(in crate::core) fn is_login_path(
        &self,
        request: &Request,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<bool, ApiError> {
        let table = self.mounts.table(&unsealed.barrier, txn)?;
        let found = table.route(request.path.as_str());
        Ok(found.is_some_and(|(mount, rest)| registry::is_login(mount, rest, request.operation)))
    }
}
