//! `sys/quotas/*`, and the rate limits that every request is checked against.

use crate::{
    core::{
        Core,
        pipeline::{
            Access, Call, Caller, RequestContext, Route, UncheckedCall, canonical::canonical_path, reads,
            route, routes, writes,
        },
        registry,
    },
    framework::{EngineRequest, MountView},
    logical::{
        ApiError,
        Operation::{Delete, List, Read, Update},
        Request,
        fields::NoFields,
    },
    quota::{
        ScopeFields, check_name, lease_count,
        rate_limit::{self, RateLimitDecision, RateLimits, rate_limit_error},
    },
    state::{MountTable, Transaction},
};

/// The endpoints below `sys/quotas`.
pub(in crate::core) fn routes() -> Vec<Route> {
    let read_config = reads(|_, _: NoFields, txn| rate_limit::read_config(txn));
    let write_config = writes(|_, fields, txn| rate_limit::write_config(fields, txn));
    let mut routes = vec![
        route("sys/quotas/config", &[Read], Access::Token, read_config),
        route("sys/quotas/config", &[Update], Access::Token, write_config),
    ];
    let list = reads(|_, _: NoFields, txn| rate_limit::list(txn));
    let read = reads(|call, _: NoFields, txn| rate_limit::read(quota_name(call)?, txn));
    let write = writes(|call, (fields, scope), txn| {
        let mounts = call.core.mounts.table(&call.unsealed.barrier, txn)?;
        rate_limit::write(quota_name(call)?, fields, &canonical(scope, &mounts), &mounts, txn)
    });
    let delete = writes(|call, _: NoFields, txn| rate_limit::delete(quota_name(call)?, txn));
    routes.extend([
        route("sys/quotas/rate-limit", &[List], Access::Token, list),
        route("sys/quotas/rate-limit/*", &[Read], Access::Token, read),
        route("sys/quotas/rate-limit/*", &[Update], Access::Token, write),
        route("sys/quotas/rate-limit/*", &[Delete], Access::Token, delete),
    ]);
    let list = reads(|_, _: NoFields, txn| lease_count::list(txn));
    let read = reads(|call, _: NoFields, txn| lease_count::read(quota_name(call)?, txn));
    let write = writes(|call, (fields, scope), txn| {
        let mounts = call.core.mounts.table(&call.unsealed.barrier, txn)?;
        lease_count::write(quota_name(call)?, fields, &canonical(scope, &mounts), &mounts, txn)
    });
    let delete = writes(|call, _: NoFields, txn| lease_count::delete(quota_name(call)?, txn));
    routes.extend([
        route("sys/quotas/lease-count", &[List], Access::Token, list),
        route("sys/quotas/lease-count/*", &[Read], Access::Token, read),
        route("sys/quotas/lease-count/*", &[Update], Access::Token, write),
        route("sys/quotas/lease-count/*", &[Delete], Access::Token, delete),
    ]);
    routes.into_iter().map(Route::without_field_warnings).collect()
}

/// Returns the name in `sys/quotas/<type>/<name>`.
fn quota_name<'a>(call: &Call<'a>) -> Result<&'a str, ApiError> {
    let name = call.path_below("sys/quotas").split_once('/').map_or("", |(_, name)| name);
    check_name(name).map(|()| name)
}

/// Gives the path that a new quota applies to its canonical form.
fn canonical(mut scope: ScopeFields, mounts: &MountTable) -> ScopeFields {
    scope.path = canonical_path(scope.path.trim_start_matches('/'), Update, Some(mounts)).0.into_owned();
    scope
}

impl Core {
    /// Counts a request against its rate limit quota. Returns whether it is allowed.
    ///
    /// Called before the body of the request is read.
    pub fn check_rate_limit(&self, request: &Request) -> RateLimitDecision {
        // If the quotas cannot be read, the request fails later with the reason.
        let Some(limits) = self.cached_record(&self.rate_limits).ok().flatten() else {
            return RateLimitDecision::Free;
        };
        if limits.exempts(request.path.as_str()) {
            return RateLimitDecision::Free;
        }
        if limits.needs_role(request) {
            return RateLimitDecision::ByRole;
        }
        self.count_request(&limits, request, None)
    }

    /// Counts a login against the rate limit quota of its role.
    ///
    /// Called once the body is read, if [`Core::check_rate_limit`] returned
    /// [`RateLimitDecision::ByRole`]. A login that names no valid role counts as one without a
    /// role.
    pub fn check_rate_limit_by_role(&self, request: &Request) -> RateLimitDecision {
        let Some(limits) = self.cached_record(&self.rate_limits).ok().flatten() else {
            return RateLimitDecision::Free;
        };
        let role = self.role_of_login(request).unwrap_or_default();
        self.count_request(&limits, request, role.as_deref())
    }

    /// Counts a request again whose path had an alias, if another quota applies to its new path.
    ///
    /// # Errors
    /// [`ApiError::RateLimited`].
    pub(in crate::core) fn check_rate_limit_of_new_path(
        &self,
        request: &Request,
        old_path: &str,
    ) -> Result<(), ApiError> {
        let limits = self.cached_record(&self.rate_limits)?;
        if limits.is_none_or(|limits| limits.quota_name(old_path) == limits.quota_name(request.path.as_str()))
        {
            return Ok(());
        }
        match self.check_rate_limit(request) {
            RateLimitDecision::Limited { allowed: false, reset_s, .. } => {
                Err(rate_limit_error(request, reset_s))
            }
            _ => Ok(()),
        }
    }

    fn count_request(&self, limits: &RateLimits, request: &Request, role: Option<&str>) -> RateLimitDecision {
        let decision = self.rate_limiter.count(limits, request, role);
        if matches!(decision, RateLimitDecision::Limited { allowed: false, .. }) && limits.audits_refusals() {
            self.audit_refusal(request);
        }
        decision
    }

    fn role_of_login(&self, request: &Request) -> Result<Option<String>, ApiError> {
        let (unsealed, replica) = self.open()?;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let mounts = self.mounts.table(&unsealed.barrier, &mut txn)?;
        match mounts.route(request.path.as_str()) {
            Some((mount, path)) if registry::is_login(mount, path, request.operation) => {
                let login = EngineRequest::new(request, path, mount, self.lease_limits(), &unsealed);
                match registry::auth_method(mount) {
                    Some(method) => method.login_role(&login, &mut MountView::for_request(&login, &mut txn)),
                    None => Ok(None),
                }
            }
            _ => Ok(None),
        }
    }

    /// Sends the entry about a request that exceeds a quota to the audit devices, without waiting
    /// for them.
    fn audit_refusal(&self, request: &Request) {
        let Ok((unsealed, replica)) = self.open() else { return };
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        let (context, route) = (RequestContext::default(), routes::find_for(request));
        let call =
            UncheckedCall { core: self, request, context: &context, route: &route, unsealed: &unsealed };
        let refused = rate_limit_error(request, 0);
        if let Err(error) = call.audit_request(&Caller::Anonymous, false, Some(&refused), &mut txn) {
            tracing::warn!(%error, "a request that exceeds a quota could not be audited");
        }
    }
}
