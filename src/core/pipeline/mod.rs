//! The request pipeline, from a parsed request to its response.
//!
//! A request runs on the node that received it or on the leader, as its [`Action`] says. In each
//! case the steps are: authenticate, authorize, audit the request, run it, audit the response. The
//! types in [`authorization`] prove that no step was left out.
//!
//! Reading order: [`mod@route`] and [`routes`] (the table of endpoints), this file, [`authorization`], [`rights`].
//! Then `forward`, `leader` and `record_locks`, for requests that run on the leader.

pub(super) mod aliases;
mod authorization;
pub(crate) mod body_limit;
pub(crate) mod canonical;
mod context;
mod credentials;
pub(super) mod engine_requests;
mod forward;
pub(super) mod in_flight;
pub(super) mod leader;
pub(super) mod record_locks;
pub(super) mod request_metrics;
pub(crate) mod rights;
mod route;
pub mod routes;
pub(super) mod single_flight;
mod token_check;
mod without_quorum;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use keystead_raft::{BoxFuture, Consensus, CutOff, ReadBarrier, ReadError};

pub use self::route::{Access, Action, Route, RunsOn};
pub(crate) use self::{
    authorization::Caller,
    context::{DataAge, RequestContext, Upload},
};
pub(super) use self::{
    authorization::{Audited, UncheckedCall, UseLimit},
    context::MAX_UPLOADS,
    route::{Call, HandlerFuture, NodeCall, effect, local, on_node, reads, reads_on_leader, route, writes},
};
use self::{
    in_flight::InFlightRequest,
    route::{NodeFn, TxnFn},
};
use super::{
    Core,
    sys::{
        access::{auditing::RequestCompletion, wrapping},
        cluster::snapshots::is_upload,
        info, status,
    },
};
use crate::{
    logical::{ApiError, HandlerResult, Operation, Request, RequestPath, Response, ResponseBody},
    state::{ListingPermit, Transaction, blocking_if},
    token::Unsealed,
};

/// Maximum number of times that a request runs again after a conflict with another write.
pub(super) const MAX_RERUNS: usize = 32;

/// Why the state of this node is new enough for a read.
enum Freshness {
    /// It has every acknowledged write.
    Confirmed(ReadBarrier),
    /// This node has no quorum, and an operator has allowed reads from a state of this age.
    CutOff(CutOff),
}

impl Core {
    /// Runs a request and waits until an audit device has recorded it.
    ///
    /// # Cancel safety
    /// A write that has begun goes on when the future is dropped. Only its response is lost.
    pub async fn handle(self: &Arc<Self>, request: Request) -> Response {
        let (response, completion) = self.handle_request(request, RequestContext::default()).await;
        match completion.finish().await {
            Ok(()) => response,
            Err(error) => Response { id: response.id, result: Err(error) },
        }
    }

    /// Runs a request. The response may be sent only after [`RequestCompletion::finish`].
    ///
    /// The entry about a read may still be on its way to the audit devices while its response is
    /// rendered.
    pub(crate) async fn handle_request(
        self: &Arc<Self>,
        mut request: Request,
        context: RequestContext,
    ) -> (Response, RequestCompletion<'_>) {
        let started = Instant::now();
        self.resolve_path(&mut request);
        let route = self.route_of(&request);
        let (id, operation, path) = (request.id, request.operation, request.path.clone());
        let in_flight = InFlightRequest::new(&request);
        // Long listings do not wait for anything, and `sys/in-flight-req` lists itself.
        let list_at_start = operation == Operation::List || route.path == "sys/in-flight-req";
        let context = Arc::new(context);
        context.may_write.set(route.writes(operation));
        let running = self.run_request(request, &context, &route);
        let mut result = self.in_flight.track(in_flight, list_at_start, running).await;
        if let Ok(body) = &mut result {
            body.set_mount_type(&self.mount_type(&path, &route, body));
        }
        let result = result.map_err(|error| match error {
            ApiError::NoLeader | ApiError::LeaderOnly => ApiError::NoLeaderBecause(self.why_no_leader()),
            error => error,
        });
        let completion = RequestCompletion {
            core: self,
            audit: context.audit.take_pending(),
            started,
            operation,
            route: route.path,
            path,
            ok: result.is_ok(),
        };
        (Response { id, result }, completion)
    }

    /// Runs a request on the node that its route requires.
    async fn run_request(
        self: &Arc<Self>,
        mut request: Request,
        context: &Arc<RequestContext>,
        route: &Route,
    ) -> HandlerResult {
        if route.ignores_field_case {
            let fields = std::mem::take(&mut request.data).into_iter();
            request.data = fields.map(|(name, value)| (name.to_ascii_lowercase(), value)).collect();
        }
        if request.wrap_ttl_s.is_some() && route.refuses_wrapping(request.operation) {
            return Err(ApiError::invalid(wrapping::NOT_WRAPPED));
        }
        if let Some(run) = self.needs_no_authorization(&request, context, route) {
            return run(NodeCall { core: self, request: &request, context }).await;
        }
        if self.node.unsealed().is_none() {
            // Sealing a sealed node changes nothing, so it needs no token.
            return if route.path == status::SEAL_PATH {
                Ok(ResponseBody::NoContent)
            } else {
                Err(ApiError::Sealed)
            };
        }
        self.resolve_aliases(&mut request, context, route).await?;
        if let Some(with_aliases) = request.path.with_aliases() {
            self.check_rate_limit_of_new_path(&request, with_aliases)?;
        }
        self.add_node_name(&mut request, route);
        self.check_listener_token(&request, context, route).await?;
        match route.action {
            // Sealing this node closes the audit devices, so the response is audited before.
            Action::Local(run) => {
                let authorized = self.authorize_effect(&request, context, route).await;
                let result = authorized.map(|()| ResponseBody::NoContent);
                self.audit_response(&request, context, &result);
                result?;
                run(NodeCall { core: self, request: &request, context }).await
            }
            Action::Node(run) => self.run_on_node(run, &request, context, route).await,
            // The leader stores wrapped responses.
            Action::Read(run) if request.wrap_ttl_s.is_none() => {
                match self.run_read(run, &mut request, context, route).await {
                    Err(ApiError::LeaderOnly) => self.run_on_leader(request, context, route).await,
                    result => {
                        self.audit_response(&request, context, &result);
                        result
                    }
                }
            }
            Action::Read(_) | Action::LeaderRead(_) | Action::Write(_) | Action::Effect(_) => {
                self.run_on_leader(request, context, route).await
            }
        }
    }

    /// Returns the handler of a request that needs neither a token nor an audit entry.
    fn needs_no_authorization(
        &self,
        request: &Request,
        context: &RequestContext,
        route: &Route,
    ) -> Option<NodeFn> {
        match route.action {
            Action::Local(run) if route.access == Access::Public => Some(run),
            Action::Read(_) if route.path == info::METRICS_PATH && context.unauthenticated_metrics => {
                Some(&info::public_metrics)
            }
            // A node without a vault restores a snapshot for every client, as it creates a vault
            // for every client.
            Action::Effect(run) if is_upload(request) && self.node.allows_public_restore() => Some(run),
            _ => None,
        }
    }

    /// Runs a request on this node, outside of a transaction.
    async fn run_on_node(
        self: &Arc<Self>,
        run: NodeFn,
        request: &Request,
        context: &RequestContext,
        route: &Route,
    ) -> HandlerResult {
        let result = match self.authorize_effect(request, context, route).await {
            Ok(()) => run(NodeCall { core: self, request, context }).await,
            Err(error) => Err(error),
        };
        let result = result.map(|body| route.add_field_warnings(body, request, request.path.as_str()));
        self.audit_response(request, context, &result);
        result
    }

    /// Runs a read on this node. [`ApiError::LeaderOnly`] means that the leader has to run it.
    async fn run_read(
        &self,
        run: TxnFn,
        request: &mut Request,
        context: &RequestContext,
        route: &Route,
    ) -> HandlerResult {
        match self.read_once(run, request, context, route).await {
            // The canonical path was found with older mounts.
            Err(ApiError::Busy(_)) if self.resolve_path(request) => {
                self.read_once(run, request, context, route).await
            }
            result => result,
        }
    }

    async fn read_once(
        &self,
        run: TxnFn,
        request: &Request,
        context: &RequestContext,
        route: &Route,
    ) -> HandlerResult {
        let read = self.linearizable_read(request, context, |unsealed, txn| {
            let call = UncheckedCall { core: self, request, context, route, unsealed };
            call.run(run, UseLimit::LeaderOnly, txn)
        });
        let result = read.await;
        match context.data_age.as_ref().and_then(DataAge::get) {
            Some(age) => without_quorum::response(request, result, age),
            None => result,
        }
    }

    /// Authenticates, authorizes and audits a request in a linearizable read, without running it.
    pub(super) async fn authorize(
        &self,
        request: &Request,
        context: &RequestContext,
        route: &Route,
        use_limit: UseLimit,
    ) -> Result<(), ApiError> {
        self.linearizable_read(request, context, |unsealed, txn| {
            UncheckedCall { core: self, request, context, route, unsealed }.check(use_limit, txn).map(drop)
        })
        .await
    }

    /// Authenticates, authorizes and audits a request that runs outside of a transaction.
    ///
    /// An audit device has recorded it, and the use of a use-limited token is counted, when this
    /// returns.
    pub(super) async fn authorize_effect(
        self: &Arc<Self>,
        request: &Request,
        context: &RequestContext,
        route: &Route,
    ) -> Result<(), ApiError> {
        let authorized = self.authorize(request, context, route, UseLimit::LeaderOnly).await;
        if authorized != Err(ApiError::LeaderOnly) {
            context.audit.wait_written().await?;
            return authorized;
        }
        context.may_write.set(true);
        let authorized = self.authorize(request, context, route, UseLimit::CountedSeparately).await;
        context.audit.wait_written().await?;
        self.count_use(request).await?;
        authorized
    }

    /// Lets the leader count a use of a request's token, by a request of its own.
    fn count_use(self: &Arc<Self>, request: &Request) -> BoxFuture<'static, Result<(), ApiError>> {
        let core = Arc::clone(self);
        let path = RequestPath::from_decoded("auth/token/lookup-self".to_owned());
        let probe = path.map_err(|error| ApiError::invalid(error.to_string())).map(|path| {
            let mut probe = Request::new(Operation::Read, path);
            probe.token.clone_from(&request.token);
            probe.client_address.clone_from(&request.client_address);
            probe
        });
        Box::pin(async move {
            let probe = probe?;
            let route = routes::find(&probe.path, probe.operation);
            match core.run_on_leader(probe, &Arc::default(), &route).await {
                // The policies of a token need not allow this path. Its use is counted before they
                // are evaluated.
                Ok(_) | Err(ApiError::PermissionDenied) => Ok(()),
                Err(error) => Err(error),
            }
        })
    }

    /// Checks the token of a key holder where this listener requires one and the leader does not.
    async fn check_listener_token(
        &self,
        request: &Request,
        context: &RequestContext,
        route: &Route,
    ) -> Result<(), ApiError> {
        if route.access != Access::KeyShares || !context.token_required || !self.shares_suffice(route) {
            return Ok(());
        }
        let authorized = self.authorize(request, context, route, UseLimit::CountedSeparately).await;
        if let Err(error) = &authorized {
            self.audit_response(request, context, &Err(error.clone()));
            context.audit.wait_written().await?;
        }
        authorized
    }

    /// Runs `work` in a linearizable read. `work` may run more than once.
    ///
    /// It sees every write that was acknowledged before the request came in, at one point in time.
    /// [`ApiError::LeaderOnly`] means that `work` writes, that this node lags, or that the data
    /// keep changing. [`without_quorum`] has the one exception, which sets `context.data_age`.
    pub(super) async fn linearizable_read<T>(
        &self,
        request: &Request,
        context: &RequestContext,
        work: impl Fn(&Unsealed, &mut Transaction) -> Result<T, ApiError>,
    ) -> Result<T, ApiError> {
        let mut deadline = tokio::time::Instant::now() + self.settings.election_wait;
        let mut reruns = 0;
        let (mut permit, mut prepared) = (None, None);
        loop {
            let freshness = self.wait_for_state(request, context, deadline).await?;
            // After the wait, this node has the keys of every acknowledged write and batch token.
            let (unsealed, replica) = self.open()?;
            let time_ms = match &freshness {
                Freshness::Confirmed(barrier) => barrier.cluster_time_ms,
                Freshness::CutOff(cut_off) => cut_off.cluster_time_ms.max(replica.cluster_time_ms()),
            };
            let mut txn = Transaction::begin_at(&unsealed.barrier, &*replica, time_ms);
            txn.is_local_read = true;
            txn.set_listing_permit(permit.as_ref());
            txn.set_prepared(prepared.clone())?;
            let result = blocking_if(request.operation == Operation::List, || work(&unsealed, &mut txn));
            if txn.needs_listing_permit() {
                permit = Some(ListingPermit::wait(&request.client_address).await?);
                deadline = tokio::time::Instant::now() + self.settings.election_wait;
                continue;
            }
            if result.is_err() {
                txn.discard_writes();
            }
            let preparation = txn.take_preparation();
            // If a write has made slow work obsolete, the leader repeats the work.
            if txn.write_count() > 0 || (preparation.is_some() && prepared.is_some()) {
                metrics::counter!("keystead_core_reads_rerun_on_leader_total").increment(1);
                context.may_write.set(true);
                return Err(ApiError::LeaderOnly);
            }
            if let Some(preparation) = preparation {
                self.check_may_call(&preparation)?;
                // Slow work must not keep the keys of a sealed node in memory.
                drop((txn, unsealed, replica, result));
                // An audit device has recorded the request before any work is done for it.
                context.audit.wait_written().await?;
                prepared = Some(Arc::new(preparation.run(&request.client_address).await?));
                deadline = tokio::time::Instant::now() + self.settings.election_wait;
                continue;
            }
            let is_confirmed = || match &freshness {
                Freshness::Confirmed(barrier) => replica.confirm_read(barrier),
                Freshness::CutOff(_) => true,
            };
            if !txn.needs_newer_keys() && txn.reads_are_consistent()? && is_confirmed() {
                return result;
            }
            // The leader can lock what the request reads. Listings take long, so they go there sooner.
            reruns += 1;
            if reruns > if request.operation == Operation::List { 1 } else { MAX_RERUNS } {
                return Err(ApiError::LeaderOnly);
            }
            self.clear_record_caches();
        }
    }

    /// Waits until the state of this node is new enough for a request. After `deadline` it gives up.
    async fn wait_for_state(
        &self,
        request: &Request,
        context: &RequestContext,
        deadline: tokio::time::Instant,
    ) -> Result<Freshness, ApiError> {
        let mut has_failed = false;
        loop {
            if let Some(cut_off) = self.may_read_without_quorum(request, context) {
                context.data_age.iter().for_each(|age| age.set(cut_off.age));
                return Ok(Freshness::CutOff(cut_off));
            }
            if has_failed && tokio::time::Instant::now() >= deadline {
                return Err(ApiError::NoLeader);
            }
            let (_, replica) = self.open()?;
            match replica.read_barrier().await {
                Ok(barrier) => return Ok(Freshness::Confirmed(barrier)),
                Err(ReadError::Sealed) => return Err(ApiError::Sealed),
                Err(ReadError::Behind) => return Err(ApiError::LeaderOnly),
                Err(ReadError::NoLeader | ReadError::Timeout | ReadError::Stopped(_)) => has_failed = true,
            }
            wait_for_leader(&*replica, deadline).await;
        }
    }

    /// The type of the mount that handled a request. As in Vault, it is empty where no token is
    /// needed.
    fn mount_type(&self, path: &RequestPath, route: &Route, body: &ResponseBody) -> String {
        let is_login = route.is_engine_route()
            && matches!(body, ResponseBody::Logical(logical) if logical.auth.is_some());
        if is_login || matches!(route.access, Access::Public | Access::Login | Access::OptionalToken) {
            return String::new();
        }
        let table = self.cached_record(&self.mounts).ok().flatten();
        let mount = table.as_ref().and_then(|table| table.route(path.as_str()));
        mount.map(|(mount, _)| mount.type_name.clone()).unwrap_or_default()
    }
}

impl UncheckedCall<'_> {
    /// Checks, audits and runs the request in a transaction. A conflict may make it run again.
    pub(super) fn run(&self, handler: TxnFn, use_limit: UseLimit, txn: &mut Transaction) -> HandlerResult {
        let caller = self.check(use_limit, txn)?;
        let Self { core, request, route, unsealed, .. } = *self;
        let body = handler(&Call { core, request, caller: &caller, unsealed }, txn)?;
        let body = route.add_field_warnings(request.page()?.select(body)?, request, request.path.as_str());
        match request.wrap_ttl_s {
            Some(ttl_s) if use_limit == UseLimit::Counted => wrapping::wrap(body, ttl_s, self, &caller, txn),
            _ => Ok(body),
        }
    }

    /// Authenticates, authorizes and audits the request. A refused request is audited, too.
    fn check(&self, use_limit: UseLimit, txn: &mut Transaction) -> Result<Audited, ApiError> {
        self.core.check_path(self.request, self.unsealed, txn)?;
        let authenticated = match self.authenticate(txn) {
            Ok(authenticated) => authenticated,
            Err(error) => {
                self.audit_request(&Caller::Anonymous, false, Some(&error), txn)?;
                return Err(error);
            }
        };
        match use_limit {
            _ if !self.route.counts_use() => {}
            UseLimit::Counted => authenticated.count_use(self, txn)?,
            UseLimit::LeaderOnly if authenticated.has_use_limit() => return Err(ApiError::LeaderOnly),
            UseLimit::LeaderOnly | UseLimit::CountedSeparately => {}
        }
        let caller = authenticated.caller().clone();
        match authenticated.authorize(self, txn) {
            Ok(authorized) => authorized.audit(self, txn),
            Err(error) => {
                self.audit_request(&caller, false, Some(&error), txn)?;
                Err(error)
            }
        }
    }
}

/// Waits until the leadership changes, but at most 20 ms and not past the deadline.
pub(super) async fn wait_for_leader(replica: &dyn Consensus, deadline: tokio::time::Instant) {
    const MAX_WAIT: Duration = Duration::from_millis(20);
    let mut leadership = replica.leadership();
    let until = deadline.min(tokio::time::Instant::now() + MAX_WAIT);
    // The caller looks at the leadership again in any case. A closed channel reports no more
    // changes.
    if let Ok(Err(_)) = tokio::time::timeout_at(until, leadership.changed()).await {
        tokio::time::sleep_until(until).await;
    }
}
