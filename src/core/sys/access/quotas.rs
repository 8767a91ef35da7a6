//! `sys/quotas/*`, and the rate limits that every request is checked against.

use crate::{
    core::{
        Core,
        pipeline::{
            authorization::{Caller, UncheckedCall},
            canonical::canonical_path,
            context::RequestContext,
            route::{Access, Action, Call, FieldType, Route, route},
            routes,
        },
        registry,
    },
    framework::{EngineRequest, MountView},
    logical::{
        error::ApiError,
        request::{
            Operation::{self, Delete, List, Read, Update},
            Request,
        },
        response::ResponseBody,
    },
    quota::{
        check_name, lease_count,
        rate_limit::{self, RateLimitDecision, RateLimits, rate_limit_error},
    },
    state::{mounts::MountTable, transaction::Transaction},
};

/// The endpoints below `sys/quotas`.
pub(in crate::core) const ROUTES: &[Route] = &[
    route("sys/quotas/config", &[Read], Access::Token, Action::Read(config)),
    route("sys/quotas/config", &[Update], Access::Token, Action::Write(config)).fields(&[
        (FieldType::Boolean, &["enable_rate_limit_audit_logging", "enable_rate_limit_response_headers"]),
        (FieldType::Array, &["rate_limit_exempt_paths", "absolute_rate_limit_exempt_paths"]),
    ]),
    route("sys/quotas/rate-limit", &[List], Access::Token, Action::Read(rate_limits)),
    route("sys/quotas/rate-limit/", &[List], Access::Token, Action::Read(rate_limits)),
    route("sys/quotas/rate-limit/*", &[Read], Access::Token, Action::Read(rate_limits)),
    route("sys/quotas/rate-limit/*", &[Update, Delete], Access::Token, Action::Write(rate_limits)).fields(&[
        (FieldType::Number, &["rate"]),
        (FieldType::String, &["interval", "block_interval", "group_by", "path", "role"]),
        (FieldType::Boolean, &["inheritable"]),
    ]),
    route("sys/quotas/lease-count", &[List], Access::Token, Action::Read(lease_counts)),
    route("sys/quotas/lease-count/", &[List], Access::Token, Action::Read(lease_counts)),
    route("sys/quotas/lease-count/*", &[Read], Access::Token, Action::Read(lease_counts)),
    route("sys/quotas/lease-count/*", &[Update, Delete], Access::Token, Action::Write(lease_counts)).fields(
        &[
            (FieldType::Integer, &["max_leases"]),
            (FieldType::String, &["path", "role"]),
            (FieldType::Boolean, &["inheritable"]),
        ],
    ),
];

fn config(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    rate_limit::handle_config(call.request, txn)
}

fn rate_limits(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let name = quota_name(call, "sys/quotas/rate-limit")?;
    let mounts = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    rate_limit::handle_rate_limit(name, &quota_path(call, &mounts)?, call.request, &mounts, txn)
}

fn lease_counts(call: &Call<'_>, txn: &mut Transaction) -> Result<ResponseBody, ApiError> {
    let name = quota_name(call, "sys/quotas/lease-count")?;
    let mounts = call.core.mounts.table(&call.unsealed.barrier, txn)?;
    lease_count::handle_lease_count(name, &quota_path(call, &mounts)?, call.request, &mounts, txn)
}

fn quota_name<'a>(call: &Call<'a>, folder: &str) -> Result<&'a str, ApiError> {
    let name = call.path_below(folder);
    if call.request.operation != Operation::List {
        check_name(name)?;
    }
    Ok(name)
}

/// The canonical form of the path that a new quota applies to.
fn quota_path(call: &Call<'_>, mounts: &MountTable) -> Result<String, ApiError> {
    if call.request.operation != Operation::Update {
        return Ok(String::new());
    }
    let path = call.fields().text_or_empty("path")?;
    Ok(canonical_path(path.trim_start_matches('/'), Operation::Update, Some(mounts)).into_owned())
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
