//! Other names for the objects of an engine, such as the aliases and the id of a key.
//!
//! Unlike a [spelling](super::canonical), an alias is stored, and can change. The node that
//! receives a request replaces the alias before all else. Policies, quotas, audit entries and the
//! handler then see only the object's own name. If that node lags, the leader replaces the alias.

use super::{RequestContext, Route};
use crate::{
    core::{Core, registry},
    framework::{EngineRequest, MountView, Names},
    logical::{ApiError, Request, RequestPath},
    state::Transaction,
    token::Unsealed,
};

impl Core {
    /// Replaces the aliases in the path of a request.
    ///
    /// # Errors
    /// Those of a linearizable read, and [`ApiError::RateLimited`] for a quota of the new path.
    pub(super) async fn resolve_aliases(
        &self,
        request: &mut Request,
        context: &RequestContext,
        route: &Route,
    ) -> Result<(), ApiError> {
        if !route.is_engine_route() || !self.may_have_alias(request) {
            return Ok(());
        }
        let (unsealed, replica) = self.open()?;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        // Most requests have the name of an object that this node knows. They need not wait.
        if matches!(self.resolved_path(request, &unsealed, &mut txn), Ok(Names::Own)) {
            return Ok(());
        }
        drop((txn, unsealed, replica));
        let read = self
            .linearizable_read(request, context, |unsealed, txn| self.resolved_path(request, unsealed, txn));
        let path = match read.await {
            Ok(Names::Replaced(path)) => path,
            Ok(Names::Own | Names::Unknown) | Err(ApiError::LeaderOnly) => return Ok(()),
            Err(error) => return Err(error),
        };
        let path = RequestPath::from_decoded(path).map_err(|error| ApiError::invalid(error.to_string()))?;
        let alias = std::mem::replace(&mut request.path, path);
        self.check_rate_limit_of_new_path(request, alias.as_str())
    }

    fn resolved_path(
        &self,
        request: &Request,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<Names, ApiError> {
        let table = self.mounts.table(&unsealed.barrier, txn)?;
        let Some((mount, rest)) = table.route(request.path.as_str()) else { return Ok(Names::Unknown) };
        let Some(route) = registry::find_route(mount, rest, request.operation) else { return Ok(Names::Own) };
        let request = EngineRequest::new(request, rest, mount, self.lease_limits(), unsealed);
        route.resolve_aliases(&request, &mut MountView::for_request(&request, txn))
    }

    /// Whether the path of a request can have an alias, according to the mounts of this node.
    fn may_have_alias(&self, request: &Request) -> bool {
        let Ok(Some(mounts)) = self.cached_record(&self.mounts) else { return false };
        let Some((mount, rest)) = mounts.route(request.path.as_str()) else { return false };
        registry::find_route(mount, rest, request.operation).is_some_and(|route| route.has_aliases())
    }
}
