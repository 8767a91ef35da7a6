//! Reads on a node that is cut off from the quorum, if an operator has allowed them.
//!
//! They are the only reads that are not linearizable. The node checks tokens and policies as usual,
//! but in its own older state. It does not know what the other side has created, so it answers 503
//! where it would otherwise say that something does not exist.

use std::time::Duration;

use keystead_limits::LogRateLimiter;
use keystead_raft::CutOff;
use keystead_storage::units;

use super::{RequestContext, routes};
use crate::{
    core::{
        Core,
        cluster_settings::{READS_WITHOUT_QUORUM_PATH, ReadsWithoutQuorum},
        registry,
    },
    logical::{ApiError, HandlerResult, Request, ResponseBody},
    state::Transaction,
};

/// The endpoint that describes the mount of the path below it.
const MOUNT_INFO: &str = "sys/internal/ui/mounts/";

impl Core {
    /// Returns the state of this node and the setting, while it serves reads without a quorum.
    fn reads_without_quorum(&self) -> Option<(CutOff, ReadsWithoutQuorum)> {
        let replica = self.node.replica()?;
        let cut_off = replica.cut_off()?;
        let unsealed = self.node.unsealed()?;
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        // An error is logged where it occurs. The request then waits for a leader, as without the setting.
        let config: ReadsWithoutQuorum = txn.load(&READS_WITHOUT_QUORUM_PATH).ok()??;
        (cut_off.age < Duration::from_secs(config.max_age_s)).then_some((cut_off, config))
    }

    /// Returns for how much longer this node serves reads without a quorum; `None` if it does not.
    pub(in crate::core) fn time_left_without_quorum(&self) -> Option<Duration> {
        let (cut_off, config) = self.reads_without_quorum()?;
        let table = self.cached_record(&self.mounts).ok()??;
        let has_mount = table.secrets_engines().any(|mount| config.mounts.contains(&mount.id));
        has_mount.then(|| Duration::from_secs(config.max_age_s).saturating_sub(cut_off.age))
    }

    /// Explains why a request needs a leader, and why there is none.
    pub(super) fn why_no_leader(&self) -> String {
        let mut why = self.node.why_no_leader();
        if self.time_left_without_quorum().is_some() {
            why.push_str(
                " Until then, this node serves only reads of the mounts in sys/config/reads-without-quorum, and only if \
                 it knows the data and the token.",
            );
        }
        why
    }

    /// Returns the state of this node if it has no quorum, and may serve the request nevertheless.
    pub(super) fn may_read_without_quorum(
        &self,
        request: &Request,
        context: &RequestContext,
    ) -> Option<CutOff> {
        context.data_age.as_ref().filter(|_| request.wrap_ttl_s.is_none())?;
        let (cut_off, config) = self.reads_without_quorum()?;
        let table = self.cached_record(&self.mounts).ok()??;
        let named_mount = |path| table.route(path).filter(|(mount, _)| config.mounts.contains(&mount.id));
        let (route, path) = (routes::find_for(request), request.path.as_str());
        let is_allowed = if route.is_engine_route() {
            let (mount, rest) = named_mount(path)?;
            registry::find_route(mount, rest, request.operation)?.works_without_quorum
        } else {
            route.works_without_quorum
                && path.strip_prefix(MOUNT_INFO).is_none_or(|of| named_mount(of).is_some())
        };
        is_allowed.then_some(cut_off)
    }
}

/// Converts the result of a read from a state of this age to what the client may get.
pub(super) fn response(request: &Request, result: HandlerResult, age: Duration) -> HandlerResult {
    let result = match result {
        // The policies have decided, or the error is not about the state.
        Err(
            error
            @ (ApiError::PermissionDenied | ApiError::LeaderOnly | ApiError::Sealed | ApiError::Busy(_)),
        ) => Err(error),
        // With a credential, this error can mean that it is unknown.
        Err(error @ ApiError::Forbidden(_)) if request.credential.is_none() => Err(error),
        Ok(body) if is_complete(request, &body) => Ok(body),
        _ => Err(ApiError::NoLeader),
    };
    let outcome = if result.is_ok() { "served" } else { "refused" };
    metrics::counter!("keystead_core_reads_without_quorum_total", "result" => outcome).increment(1);
    static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
    if let Some(times) = LOG_LIMIT.check() {
        tracing::warn!(age_s = age.as_secs(), times, "this node answers reads without a quorum");
    }
    let age = units::duration(age);
    let warning = format!("This node has no quorum. Its data may lack the changes of the last {age}.");
    result.map(|body| body.with_warnings(vec![warning]))
}

/// Whether a response has all that the client asked for. An item of a batch can fail on its own.
fn is_complete(request: &Request, body: &ResponseBody) -> bool {
    match body {
        ResponseBody::NotFound(_) => false,
        ResponseBody::Logical(logical) if logical.status.is_some() => false,
        ResponseBody::Logical(_) if !request.data.contains_key("batch_input") => true,
        ResponseBody::Logical(logical) => {
            let items = logical.data.as_ref().and_then(|data| data.get("batch_results")?.as_array());
            items.into_iter().flatten().all(|item| item["error"].as_str().is_none_or(str::is_empty))
        }
        _ => true,
    }
}
