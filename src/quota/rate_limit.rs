//! Rate limit quotas (`sys/quotas/rate-limit` and `sys/quotas/config`).
//! Each node counts the requests that it receives.

use std::time::Instant;

use bincode::{Decode, Encode};
use keystead_limits::LogRateLimiter;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    MAX_QUOTAS,
    buckets::{Buckets, Limits},
    scope::{Scope, ScopeFields, most_specific},
};
use crate::{
    logical::{
        ApiError, HandlerResult, Operation, Request, ResponseBody,
        client_address::ip,
        fields::{Seconds, parse_value},
        json,
        record::record,
    },
    state::{MountTable, Transaction},
};

/// Storage path of the record with all rate limit quotas ([`RateLimits`]).
/// They are a single record, because every request depends on it.
pub const RATE_LIMITS_PATH: [&str; 1] = ["rate-limits"];
/// Paths without rate limits, unless an operator changes the list:
/// Vault's defaults, and the paths that health checks, key holders and other nodes need.
const DEFAULT_EXEMPT_PATHS: [&str; 11] = [
    "sys/generate-recovery-token/attempt",
    "sys/generate-recovery-token/update",
    "sys/generate-root/attempt",
    "sys/generate-root/update",
    "sys/health",
    "sys/livez",
    "sys/readyz",
    "sys/seal-status",
    "sys/storage/raft/bootstrap/*",
    "sys/unseal",
    "sys/unseal-members",
];
/// Maximum number of exempt paths in a list.
const MAX_EXEMPT: usize = 256;
/// Maximum interval in seconds: a year.
const MAX_INTERVAL_S: u64 = 31_536_000;

/// All rate limit quotas and their common settings.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub struct RateLimits {
    quotas: Vec<RateLimit>,
    /// The exempt paths, relative to a namespace and absolute.
    /// Both mean the same, because there are no namespaces.
    exempt: [Vec<String>; 2],
    /// Whether audit devices record rejected requests.
    audit: bool,
    /// Whether responses have the headers `x-ratelimit-*`.
    headers: bool,
}
record!(RateLimits, RATE_LIMITS);

#[derive(Debug, Clone, PartialEq, Encode, Decode)]
struct RateLimit {
    name: String,
    scope: Scope,
    rate: f64,
    interval_s: u64,
    block_interval_s: u64,
}

impl Default for RateLimits {
    fn default() -> Self {
        let exempt = [DEFAULT_EXEMPT_PATHS.map(str::to_owned).to_vec(), Vec::new()];
        Self { quotas: Vec::new(), exempt, audit: false, headers: false }
    }
}

impl RateLimits {
    fn load(txn: &mut Transaction) -> Result<Self, ApiError> {
        Ok(txn.load(&RATE_LIMITS_PATH)?.unwrap_or_default())
    }

    fn store(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        txn.store(&RATE_LIMITS_PATH, self)
    }

    /// Whether requests to `path` are exempt from all rate limits.
    pub(crate) fn exempts(&self, path: &str) -> bool {
        self.exempt.iter().flatten().any(|exempt| match exempt.strip_suffix('*') {
            Some(prefix) => path.starts_with(prefix),
            None => path == exempt,
        })
    }
}

impl RateLimit {
    fn limits(&self) -> Limits {
        Limits {
            requests: requests(self.rate),
            interval_ms: self.interval_s * 1_000,
            block_ms: self.block_interval_s * 1_000,
        }
    }

    fn to_json(&self) -> Value {
        json!({
            "block_interval": self.block_interval_s,
            "group_by": "ip",
            "inheritable": self.scope.path().is_empty(),
            "interval": self.interval_s,
            "name": self.name,
            "path": self.scope.path(),
            "rate": number(self.rate),
            "role": self.scope.role(),
            "secondary_rate": 0,
            "type": "rate-limit",
        })
    }
}

/// Returns the number of requests in an interval, rounded as in Vault, and at least one.
fn requests(rate: f64) -> u64 {
    // The cast saturates.
    (rate.round() as u64).max(1)
}

/// Returns a number as Vault shows it: without a fraction if it is whole.
fn number(rate: f64) -> Value {
    if rate.fract() == 0.0 && rate < 1e15 { json!(rate as u64) } else { json!(rate) }
}

/// Counts the requests that this node receives, and enforces rate limit quotas.
pub struct RateLimiter {
    buckets: Buckets,
    started: Instant,
}

impl Default for RateLimiter {
    /// Creates a limiter that has not counted any request.
    fn default() -> Self {
        Self { buckets: Buckets::default(), started: Instant::now() }
    }
}

/// The result of checking a request against the rate limit quotas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RateLimitDecision {
    /// No quota applies.
    Free,
    /// The role of the login decides which quota applies.
    /// It is in the body, which has not been read yet.
    ByRole,
    /// A quota applies.
    Limited {
        /// Whether the request is permitted.
        allowed: bool,
        /// Maximum number of requests in an interval.
        limit: u64,
        /// Number of requests that the client can still send in this interval.
        remaining: u64,
        /// Seconds until the next interval, or until the client is no longer blocked.
        reset_s: u64,
        /// Whether the response has the headers `x-ratelimit-*`.
        show_headers: bool,
    },
}

impl RateLimits {
    /// Returns the name of the quota that counts the requests to a path, other than logins.
    pub(crate) fn quota_name(&self, path: &str) -> Option<&str> {
        let quota = most_specific(&self.quotas, |quota| &quota.scope, path, None);
        quota.filter(|_| !self.exempts(path)).map(|quota| quota.name.as_str())
    }

    /// Whether the role of a login decides which quota applies to the request.
    pub(crate) fn needs_role(&self, request: &Request) -> bool {
        let path = request.path.as_str();
        request.operation == Operation::Update
            && self.quotas.iter().any(|quota| quota.scope.depends_on_role(path))
    }

    /// Whether audit devices record requests that exceed a rate limit.
    pub(crate) fn audits_refusals(&self) -> bool {
        self.audit
    }
}

impl RateLimiter {
    /// Counts a request against the rate limit quota that applies to it.
    /// `role` is the role of a login.
    pub(crate) fn count(
        &self,
        limits: &RateLimits,
        request: &Request,
        role: Option<&str>,
    ) -> RateLimitDecision {
        let path = request.path.as_str();
        let Some(quota) = most_specific(&limits.quotas, |quota| &quota.scope, path, role) else {
            return RateLimitDecision::Free;
        };
        // All clients of a Unix socket count as one.
        let client = ip(&request.client_address).unwrap_or([0; 4].into());
        let now_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let limits_of_quota = quota.limits();
        let usage = self.buckets.count(&quota.name, client, limits_of_quota, now_ms);
        if !usage.allowed {
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(quota = quota.name, %client, times, "clients exceed a rate limit quota");
            }
            metrics::counter!("keystead_quota_rate_limit_violations_total", "name" => quota.name.clone())
                .increment(1);
        }
        RateLimitDecision::Limited {
            allowed: usage.allowed,
            limit: limits_of_quota.requests,
            remaining: usage.remaining,
            reset_s: usage.reset_ms.div_ceil(1_000),
            show_headers: limits.headers,
        }
    }
}

/// Creates the error for a client that exceeds a rate limit quota.
pub fn rate_limit_error(request: &Request, retry_after_s: u64) -> ApiError {
    ApiError::RateLimited {
        // The name behind an alias is not for every client.
        path: request.path.with_aliases().unwrap_or(request.path.as_str()).to_owned(),
        retry_after_s: u32::try_from(retry_after_s).unwrap_or(u32::MAX),
    }
}

/// The fields of a rate limit quota, besides its scope.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct RateLimitFields {
    /// Number of requests that a client may send in an interval.
    rate: f64,
    /// Length of an interval. The default is one second.
    interval: Seconds,
    /// Time for which a client is refused after it has exceeded the rate.
    block_interval: Seconds,
    /// How requests are grouped. Only "ip" is supported.
    group_by: String,
    #[schemars(skip)]
    secondary_rate: Option<Value>,
}

/// The fields of `sys/quotas/config`.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ConfigFields {
    /// Whether audit devices record requests that exceed a rate limit.
    enable_rate_limit_audit_logging: Option<bool>,
    /// Whether responses have headers about the rate limit.
    enable_rate_limit_response_headers: Option<bool>,
    /// Paths without a rate limit.
    rate_limit_exempt_paths: Option<Vec<String>>,
    /// More paths without a rate limit. There are no namespaces, so all paths are absolute.
    absolute_rate_limit_exempt_paths: Option<Vec<String>>,
}

/// The names of the fields with exempt paths.
const EXEMPT_FIELDS: [&str; 2] = ["rate_limit_exempt_paths", "absolute_rate_limit_exempt_paths"];

/// Responds with the names of the rate limit quotas.
pub(crate) fn list(txn: &mut Transaction) -> HandlerResult {
    ResponseBody::keys(RateLimits::load(txn)?.quotas.into_iter().map(|quota| quota.name).collect())
}

/// Responds with a rate limit quota.
pub(crate) fn read(name: &str, txn: &mut Transaction) -> HandlerResult {
    let limits = RateLimits::load(txn)?;
    let quota = limits.quotas.iter().find(|quota| quota.name == name).ok_or(ApiError::NotFound)?;
    Ok(ResponseBody::data(json::into_object(quota.to_json())))
}

/// Deletes a rate limit quota.
pub(crate) fn delete(name: &str, txn: &mut Transaction) -> HandlerResult {
    let mut limits = RateLimits::load(txn)?;
    if let Some(at) = limits.quotas.iter().position(|quota| quota.name == name) {
        limits.quotas.remove(at);
        limits.store(txn)?;
    }
    Ok(ResponseBody::NoContent)
}

/// Creates or replaces a rate limit quota.
pub(crate) fn write(
    name: &str,
    fields: RateLimitFields,
    scope: &ScopeFields,
    mounts: &MountTable,
    txn: &mut Transaction,
) -> HandlerResult {
    let mut limits = RateLimits::load(txn)?;
    let found = limits.quotas.iter().position(|quota| quota.name == name);
    let quota = parse_quota(name, fields, scope, mounts)?;
    if let Some(other) = limits.quotas.iter().find(|other| other.name != name && other.scope == quota.scope) {
        return Err(duplicate_scope(&other.name));
    }
    match found {
        Some(at) => limits.quotas[at] = quota,
        None if limits.quotas.len() == MAX_QUOTAS => return Err(too_many_quotas()),
        None => limits.quotas.push(quota),
    }
    limits.quotas.sort_by(|a, b| a.name.cmp(&b.name));
    limits.store(txn)?;
    Ok(ResponseBody::NoContent)
}

fn parse_quota(
    name: &str,
    fields: RateLimitFields,
    scope: &ScopeFields,
    mounts: &MountTable,
) -> Result<RateLimit, ApiError> {
    let rate = Some(fields.rate).filter(|rate| rate.is_finite() && *rate > 0.0);
    let rate = rate.ok_or_else(|| ApiError::invalid("'rate' is invalid"))?;
    let seconds = |name: &str, sent: Seconds| {
        let sent = u64::try_from(sent.0).ok();
        let sent = sent.filter(|seconds| *seconds <= MAX_INTERVAL_S);
        sent.ok_or_else(|| ApiError::invalid(format!("'{name}' is invalid: it must be at most a year")))
    };
    if !matches!(fields.group_by.as_str(), "" | "ip") {
        return Err(ApiError::invalid("'group_by' is invalid: only \"ip\" is supported"));
    }
    if let Some(rate) = fields.secondary_rate.filter(|rate| rate != "")
        && parse_value::<f64>("secondary_rate", &rate)? > 0.0
    {
        return Err(ApiError::invalid(
            "'secondary_rate' is not supported: requests are grouped by \"ip\" only",
        ));
    }
    Ok(RateLimit {
        name: name.to_owned(),
        scope: Scope::parse(scope, mounts)?,
        rate,
        interval_s: seconds("interval", fields.interval)?.max(1),
        block_interval_s: seconds("block_interval", fields.block_interval)?,
    })
}

/// Creates the error for a quota with the same scope as the quota `name`.
pub(crate) fn duplicate_scope(name: &str) -> ApiError {
    ApiError::invalid(format!("quota rule with similar properties exists under the name \"{name}\""))
}

/// Creates the error for a new quota if the maximum number of quotas of its type exists.
pub(crate) fn too_many_quotas() -> ApiError {
    ApiError::invalid(format!("cannot create more than {MAX_QUOTAS} quotas of a type"))
}

/// Responds with the settings of all rate limit quotas.
pub(crate) fn read_config(txn: &mut Transaction) -> HandlerResult {
    let limits = RateLimits::load(txn)?;
    let [relative, absolute] = limits.exempt;
    Ok(ResponseBody::data(json::object([
        (EXEMPT_FIELDS[1], (!absolute.is_empty()).then_some(absolute).into()),
        ("enable_rate_limit_audit_logging", limits.audit.into()),
        ("enable_rate_limit_response_headers", limits.headers.into()),
        (EXEMPT_FIELDS[0], relative.into()),
    ])))
}

/// Changes the settings of all rate limit quotas.
///
/// Fields that the request does not have keep their values. Otherwise, a request that only enables
/// audit logging would remove the exemption for unsealing.
pub(crate) fn write_config(fields: ConfigFields, txn: &mut Transaction) -> HandlerResult {
    let mut limits = RateLimits::load(txn)?;
    limits.audit = fields.enable_rate_limit_audit_logging.unwrap_or(limits.audit);
    limits.headers = fields.enable_rate_limit_response_headers.unwrap_or(limits.headers);
    let sent = [fields.rate_limit_exempt_paths, fields.absolute_rate_limit_exempt_paths];
    for ((name, paths), exempt) in EXEMPT_FIELDS.into_iter().zip(sent).zip(&mut limits.exempt) {
        let Some(paths) = paths else { continue };
        if paths.len() > MAX_EXEMPT || paths.iter().any(|path| path.len() > 4_096) {
            return Err(ApiError::invalid(format!(
                "{name} can have at most {MAX_EXEMPT} paths of 4096 bytes"
            )));
        }
        let plain = |path: String| path.trim_start_matches('/').trim_start_matches("v1/").to_owned();
        *exempt = paths.into_iter().map(plain).collect();
    }
    limits.store(txn)?;
    Ok(ResponseBody::NoContent)
}

/// Updates the paths of rate limit quotas after a mount was moved from `from` to `to`.
pub(crate) fn rename_mount_in_quotas(from: &str, to: &str, txn: &mut Transaction) -> Result<(), ApiError> {
    let mut limits = RateLimits::load(txn)?;
    let mut moved = false;
    for quota in &mut limits.quotas {
        moved |= quota.scope.rename_mount(from, to);
    }
    if moved { limits.store(txn) } else { Ok(()) }
}
