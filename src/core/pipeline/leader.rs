//! Requests on the leader: run, lock, propose.
//!
//! The first run of a request shows what it reads and writes. If no other request has locked those
//! records, its transaction is proposed at once. Otherwise it waits for the locks and runs again.
//! So no endpoint has to know which requests it could conflict with.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use keystead_raft::{Consensus, ProposeError, ProposeOutcome};

use super::{
    Action, MAX_RERUNS, NodeCall, RequestContext, Route, UncheckedCall, UseLimit,
    record_locks::Ticket,
    route::{NodeFn, TxnFn},
    single_flight::LeaderOutcome,
};
use crate::{
    core::Core,
    logical::{ApiError, HandlerResult, Operation, Request, Response, ResponseBody},
    secret::random_array,
    state::{ListingPermit, Preparation, Prepared, Transaction, blocking_if, open_response},
    token::Unsealed,
};

/// Maximum number of times that the slow work of one request is done.
const MAX_PREPARATIONS: usize = 256;
/// Maximum time for which repeated work on a processor keeps its records from changing.
const MAX_PROTECTION: Duration = Duration::from_secs(1);

impl Core {
    /// Runs a request if this node is the leader.
    ///
    /// If the same request is already in flight, waits for its outcome instead.
    ///
    /// # Cancel safety
    /// The request runs in a task of its own, which holds its locks until the end.
    pub(in crate::core) async fn run_as_leader(
        self: &Arc<Self>,
        request: Arc<Request>,
        context: Arc<RequestContext>,
        route: &Route,
    ) -> LeaderOutcome {
        let (first, waiter) = self.single_flight.enter(request.id);
        if let Some(first) = first {
            let (core, route) = (Arc::clone(self), *route);
            self.runtime.spawn(async move {
                let outcome = core
                    .run_once_as_leader(&request, &context, &route)
                    .await
                    .unwrap_or_else(LeaderOutcome::from);
                if let LeaderOutcome::Answered(result) = &outcome {
                    core.audit_response(&request, &context, result);
                }
                first.finish(outcome);
            });
        }
        match waiter.outcome().await {
            Some(outcome) => outcome,
            // The request panicked. It did so before it was proposed, because nothing after that
            // can panic.
            None => LeaderOutcome::Answered(Err(ApiError::Internal("internal error".to_owned()))),
        }
    }

    async fn run_once_as_leader(
        self: &Arc<Self>,
        request: &Request,
        context: &RequestContext,
        route: &Route,
    ) -> Result<LeaderOutcome, ApiError> {
        // A leader that is being sealed hands its leadership over. The next leader runs the
        // request.
        let Ok((unsealed, replica)) = self.open() else { return Ok(LeaderOutcome::NotLeader) };
        if !replica.leadership().borrow().is_self {
            return Ok(LeaderOutcome::NotLeader);
        }
        if request.retry
            && let Some(outcome) = stored_outcome(request, &unsealed, &*replica)?
        {
            return Ok(outcome);
        }
        let run = match route.action {
            Action::Read(run) | Action::LeaderRead(run) | Action::Write(run) => run,
            Action::Effect(run) => return self.run_effect(run, request, context, route).await,
            Action::Local(_) | Action::Node(_) => {
                tracing::warn!(
                    route = route.path,
                    "a peer forwarded a request that it should have handled itself"
                );
                return Err(ApiError::UnsupportedOperation { authenticated: false });
            }
        };
        let call = UncheckedCall { core: self, request, context, route, unsealed: &unsealed };
        run_transaction(&call, run, &*replica).await
    }

    /// Runs a request that changes the cluster and not the state.
    async fn run_effect(
        self: &Arc<Self>,
        run: NodeFn,
        request: &Request,
        context: &RequestContext,
        route: &Route,
    ) -> Result<LeaderOutcome, ApiError> {
        self.authorize_effect(request, context, route).await?;
        Ok(match run(NodeCall { core: self, request, context }).await {
            Err(ApiError::NoLeader) => LeaderOutcome::NotLeader,
            result => LeaderOutcome::Answered(
                result.map(|body| route.add_field_warnings(body, request, request.path.as_str())),
            ),
        })
    }
}

/// Runs a request in a transaction until it commits.
async fn run_transaction(
    call: &UncheckedCall<'_>,
    handler: TxnFn,
    replica: &dyn Consensus,
) -> Result<LeaderOutcome, ApiError> {
    let UncheckedCall { core, request, context, .. } = *call;
    let (mut ticket, mut turn) = (core.record_locks.ticket(), core.preparation_locks.ticket());
    let (mut permit, mut prepared) = (None, None);
    let mut token_turn = core.preparation_locks.ticket();
    let (mut conflicts, mut preparations) = (0, 0);
    while conflicts <= MAX_RERUNS {
        // The barrier key may have been rotated while the request waited.
        let Some(unsealed) = core.node.unsealed() else { return Ok(LeaderOutcome::NotLeader) };
        let call = &UncheckedCall { unsealed: &unsealed, ..*call };
        let mut txn = Transaction::begin(&unsealed.barrier, replica);
        txn.set_listing_permit(permit.as_ref());
        txn.set_prepared(prepared.clone())?;
        let result = blocking_if(request.operation == Operation::List, || {
            call.run(handler, UseLimit::Counted, &mut txn)
        });
        if txn.needs_newer_keys() && core.node.unsealed().is_none_or(|now| !Arc::ptr_eq(&now, &unsealed)) {
            continue;
        }
        if txn.needs_listing_permit() {
            ticket.release();
            permit = Some(ListingPermit::wait(&request.client_address).await?);
            continue;
        }
        if let Some(preparation) = txn.take_preparation() {
            core.check_may_call(&preparation)?;
            drop(txn);
            // An audit device has recorded the request before any work is done for it.
            context.audit.wait_written().await?;
            if preparations == MAX_PREPARATIONS {
                return Err(ApiError::Busy(
                    "the records of this request keep changing; try again".to_owned(),
                ));
            }
            let slow_work = prepare(core, request, preparation, prepared.is_some(), &mut ticket, &mut turn);
            if let Some(result) = Box::pin(slow_work).await? {
                (prepared, preparations) = (Some(Arc::new(result)), preparations + 1);
            }
            continue;
        }
        if result.is_err() && !txn.is_first_step() {
            txn.discard_writes();
        }
        // Only the last step counts the use of a token. Until then, that use starts no other steps.
        let used = if txn.is_first_step() { txn.discard_token_use() } else { Vec::new() };
        if !used.is_empty() && !token_turn.lock_or_enqueue(&core.preparation_locks.lock_set(&used, [], &used))
        {
            drop(txn);
            ticket.release();
            turn.release();
            token_turn.wait().await;
            continue;
        }
        // A request that changes nothing, such as a refused one, needs locks only after a conflict.
        let locks = core.record_locks.lock_set(txn.read_records(), txn.read_folders(), txn.written_records());
        let must_wait = needs_log_entry(call, &txn) && !ticket.lock_or_enqueue(&locks);
        context.audit.wait_written().await?;
        let has_new_key = txn.has_new_key;
        if must_wait {
            drop((txn, result));
            metrics::counter!("keystead_core_lock_waits_total").increment(1);
        } else if txn.is_first_step() {
            match Box::pin(commit_first_step(call, txn, replica)).await? {
                ControlFlow::Break(outcome) => return Ok(outcome),
                ControlFlow::Continue(None) => {}
                ControlFlow::Continue(Some(work)) => {
                    // Slow work must not keep locks, or the keys of a sealed node.
                    ticket.release();
                    drop(unsealed);
                    if has_new_key {
                        // A new password reaches the standby site before another system gets it.
                        lagging_standby_site(replica).await;
                    }
                    let result = work.run(&request.client_address).await;
                    if !replica.leadership().borrow().is_self {
                        return Ok(LeaderOutcome::NotLeader);
                    }
                    prepared = Some(Arc::new(result?));
                }
            }
        } else if let Some(outcome) = commit(call, txn, result, replica).await? {
            drop((ticket, turn, token_turn, permit, prepared, unsealed));
            return Ok(if has_new_key { confirm_new_key(outcome, replica).await } else { outcome });
        } else {
            // A record changed before it was locked, or by a restore, which takes no locks.
            metrics::counter!("keystead_core_conflicts_total").increment(1);
            conflicts += 1;
            if conflicts > 1 {
                core.clear_record_caches();
            }
            ticket.lock_or_enqueue(&locks);
        }
        ticket.wait().await;
    }
    tracing::error!(route = call.route.path, "a request kept conflicting although it held its locks");
    Err(ApiError::Busy("too many conflicting writes; try again".to_owned()))
}

/// Waits briefly until the standby site has a new key, and otherwise adds a warning to the response.
///
/// A client can repeat a write that was lost with the active site, but cannot get a lost key back.
async fn confirm_new_key(outcome: LeaderOutcome, replica: &dyn Consensus) -> LeaderOutcome {
    let LeaderOutcome::Answered(Ok(mut body)) = outcome else { return outcome };
    if let Some(site) = lagging_standby_site(replica).await {
        body = body.with_warnings(vec![format!(
            "The standby site {site} has not confirmed this key. Until it has caught up, the loss of the active \
             site also loses the key. See `keystead operator raft site list`."
        )]);
    }
    LeaderOutcome::Answered(Ok(body))
}

/// Waits briefly until the standby site has a new key. Logs and returns its name if it has not.
pub(in crate::core) async fn lagging_standby_site(replica: &dyn Consensus) -> Option<String> {
    let site = replica.wait_for_standby_site().await.err()?;
    tracing::warn!(site, "the standby site has not confirmed a new key");
    Some(site)
}

/// Does the slow work of a request. `None` if it had to wait for a lock, so the request must run again first.
///
/// `ticket` holds the locks on records, and `turn` those of exclusive preparations. `is_repeated` says
/// that a write has made an earlier result obsolete.
async fn prepare(
    core: &Core,
    request: &Request,
    preparation: Preparation,
    is_repeated: bool,
    ticket: &mut Ticket<'_>,
    turn: &mut Ticket<'_>,
) -> Result<Option<Prepared>, ApiError> {
    // Repeated work locks its records for a moment, unless it calls another server.
    let is_protected = is_repeated && preparation.is_on_cpu();
    let exclusive = is_protected || preparation.is_exclusive();
    let (turn_locks, record_locks) = {
        let based_on = |applies: bool| preparation.records().filter(move |_| applies);
        (
            core.preparation_locks.lock_set(based_on(exclusive), [], based_on(exclusive)),
            core.record_locks.lock_set(based_on(is_protected), [], []),
        )
    };
    if !turn.lock_or_enqueue(&turn_locks) {
        ticket.release();
        turn.wait().await;
        return Ok(None);
    }
    if !ticket.lock_or_enqueue(&record_locks) {
        ticket.wait().await;
        return Ok(None);
    }
    let mut work = std::pin::pin!(preparation.run(&request.client_address));
    if let Ok(result) = tokio::time::timeout(MAX_PROTECTION, work.as_mut()).await {
        return result.map(Some);
    }
    ticket.release();
    work.await.map(Some)
}

/// Whether a request has to go through the log.
///
/// The response to a retried write does, even if it changes nothing. An earlier attempt may still be
/// on its way through the network. It has to find its response there, and must not run on a newer
/// state.
fn needs_log_entry(call: &UncheckedCall<'_>, txn: &Transaction) -> bool {
    txn.write_count() > 0 || (call.request.retry && call.route.writes(call.request.operation))
}

/// Commits the writes of a request that then runs again. Returns the call that must come first.
async fn commit_first_step(
    call: &UncheckedCall<'_>,
    mut txn: Transaction,
    replica: &dyn Consensus,
) -> Result<ControlFlow<LeaderOutcome, Option<Preparation>>, ApiError> {
    let (mut work, _guards, report) = (txn.take_call(), txn.take_guards(), txn.take_reports());
    // A refused call must leave no intent.
    if let Some(work) = &mut work {
        call.core.check_may_call(work)?;
        work.admit(&call.request.client_address)?;
    }
    check_disk_space(call.request.operation, &txn, replica)?;
    // The id of the request belongs to the log entry with its response.
    let mut id = call.request.id;
    id.0 = random_array();
    let response = Response { id, result: Ok(ResponseBody::NoContent) };
    let entry = txn.into_entry(id, &response)?;
    match replica.propose(entry).await {
        Ok(ProposeOutcome::Applied(_)) => {
            report();
            Ok(ControlFlow::Continue(work))
        }
        // After a conflict, the next run repeats the step.
        other => Ok(leader_outcome(other, response, call.unsealed)?
            .map_or(ControlFlow::Continue(None), ControlFlow::Break)),
    }
}

/// Commits the transaction of a request. `None` if a record that it read has changed.
async fn commit(
    call: &UncheckedCall<'_>,
    mut txn: Transaction,
    result: HandlerResult,
    replica: &dyn Consensus,
) -> Result<Option<LeaderOutcome>, ApiError> {
    let UncheckedCall { request, context, unsealed, .. } = *call;
    if needs_log_entry(call, &txn) {
        if txn.write_count() > 0 {
            check_disk_space(request.operation, &txn, replica)?;
        }
        let response = Response { id: request.id, result };
        let (_guards, report) = (txn.take_guards(), txn.take_reports());
        let entry = txn.into_entry(request.id, &response)?;
        let outcome = replica.propose(entry).await;
        if let Ok(ProposeOutcome::Applied(version) | ProposeOutcome::Duplicate { version, .. }) = &outcome {
            context.audit.set_log_index(version.index);
        }
        if response.result.is_ok() && matches!(outcome, Ok(ProposeOutcome::Applied(_))) {
            report();
        }
        return leader_outcome(outcome, response, unsealed);
    }
    // Without writes no log entry proves that the reads were up to date. A read barrier after
    // them does: what has not changed until then was true when the leader passed the barrier.
    let Ok(barrier) = replica.read_barrier().await else { return Ok(Some(LeaderOutcome::NotLeader)) };
    if !txn.reads_are_current()? {
        return Ok(None);
    }
    if !replica.confirm_read(&barrier) {
        return Ok(Some(LeaderOutcome::NotLeader));
    }
    Ok(Some(LeaderOutcome::Answered(result)))
}

/// Refuses writes that need disk space while a disk is almost full.
fn check_disk_space(
    operation: Operation,
    txn: &Transaction,
    replica: &dyn Consensus,
) -> Result<(), ApiError> {
    let Some(shortage) = replica.disk_shortage() else { return Ok(()) };
    if shortage.accepts_deletes && (operation == Operation::Delete || txn.is_deletion()) {
        return Ok(());
    }
    metrics::counter!("keystead_core_writes_refused_disk_full_total").increment(1);
    Err(ApiError::DiskFull(shortage.to_string()))
}

/// The outcome of an earlier attempt at the same request, if the state has it.
fn stored_outcome(
    request: &Request,
    unsealed: &Unsealed,
    replica: &dyn Consensus,
) -> Result<Option<LeaderOutcome>, ApiError> {
    let state = replica.state();
    // The floor is read first. An id that is evicted between the two reads would otherwise seem
    // never applied.
    let floor = state.oldest_request_index();
    if let Some((_, sealed)) = state.request(request.id) {
        let response = open_response(&unsealed.barrier, request.id, &sealed)?;
        return Ok(Some(LeaderOutcome::Answered(response.result)));
    }
    let floor = floor.max(state.oldest_request_index());
    Ok((request.base_index < floor).then_some(LeaderOutcome::Answered(Err(ApiError::OutcomeUnknown))))
}

/// Converts the result of a proposed log entry.
///
/// `None` means that the request must run again, because another entry changed a record that it had
/// read.
fn leader_outcome(
    outcome: Result<ProposeOutcome, ProposeError>,
    response: Response,
    unsealed: &Unsealed,
) -> Result<Option<LeaderOutcome>, ApiError> {
    Ok(Some(match outcome {
        Ok(ProposeOutcome::Applied(_)) => LeaderOutcome::Answered(response.result),
        Ok(ProposeOutcome::Duplicate { response: sealed, .. }) => {
            LeaderOutcome::Answered(open_response(&unsealed.barrier, response.id, &sealed)?.result)
        }
        Ok(ProposeOutcome::Conflict { .. }) => return Ok(None),
        Err(ProposeError::NotLeader | ProposeError::Sealed) => LeaderOutcome::NotLeader,
        Err(ProposeError::Overloaded) => {
            ApiError::Busy("too many writes in flight; try again".to_owned()).into()
        }
        Err(error @ ProposeError::TooLarge { .. }) => {
            ApiError::TooLarge(format!("put failed due to value being too large: {error}")).into()
        }
        Err(error @ ProposeError::TooManyOperations { .. }) => ApiError::TooLarge(error.to_string()).into(),
        // Entries that are in flight when replication stops may have been committed.
        Err(ProposeError::Unknown | ProposeError::Stopped(_)) => LeaderOutcome::Unknown,
    }))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        barrier::MountId,
        core::test_replica::{cluster, leader, request},
        logical::record::kind,
        secret::SecretString,
        state::{record_key, seal_record},
    };

    #[tokio::test]
    async fn refused_request_waits_for_nothing() {
        let node = leader();
        let mut write = request(Operation::Update, "secret/data/a", r#"{"data":{}}"#);
        let (unsealed, _) = node.core.open().unwrap();
        let mounts = record_key(&unsealed.barrier, MountId::VAULT, &["mounts"]).unwrap();
        let mut ticket = node.core.record_locks.ticket();
        assert!(ticket.lock_or_enqueue(&node.core.record_locks.lock_set([&mounts], [], [&mounts])));
        write.token = Some(SecretString::new("invalid".to_owned()));
        let refused = tokio::time::timeout(Duration::from_secs(10), node.core.handle(write)).await;
        assert!(refused.expect("it does not wait").result.is_err());

        let mut asked = request(Operation::Read, "sys/ha/safe-to-stop", "{}");
        asked.token = None;
        assert!(node.core.handle(asked).await.result.is_err());
        assert_eq!(*node.node.heard.lock(), 0);
        node.read("sys/ha/safe-to-stop").await.unwrap();
        assert_eq!(*node.node.heard.lock(), 1);
    }

    #[tokio::test]
    async fn write_that_waits_across_a_key_rotation_succeeds() {
        let node = leader();
        node.write("secret/data/a", r#"{"data":{}}"#).await.unwrap();
        let (unsealed, _) = node.core.open().unwrap();
        let mounts = record_key(&unsealed.barrier, MountId::VAULT, &["mounts"]).unwrap();
        let mut ticket = node.core.record_locks.ticket();
        assert!(ticket.lock_or_enqueue(&node.core.record_locks.lock_set([&mounts], [], [&mounts])));
        let core = Arc::clone(&node.core);
        let waiting = tokio::spawn(async move {
            core.handle(request(Operation::Update, "secret/data/a", r#"{"data":{}}"#)).await
        });
        // This runtime has one thread, so the request runs until it waits for the lock.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        assert!(!waiting.is_finished());
        node.rotate_barrier_key();
        let (rotated, _) = node.core.open().unwrap();
        let mut txn = Transaction::begin(&rotated.barrier, &*node.replica);
        let mount =
            node.core.mounts.table(&rotated.barrier, &mut txn).unwrap().route("secret/").unwrap().0.id;
        let metadata = txn.get(mount, &["m", "a"], kind::KV2_META).unwrap().unwrap();
        let write = seal_record(&rotated.barrier, mount, &["m", "a"], kind::KV2_META, &metadata).unwrap();
        node.replica.shared.apply_writes(vec![write]);
        drop(ticket);
        waiting.await.unwrap().result.unwrap();
    }

    #[tokio::test]
    async fn read_with_keys_from_before_a_rotation_succeeds() {
        let (leader, standby) = cluster();
        leader.rotate_barrier_key();
        leader.write("secret/data/a", r#"{"data":{"n":1}}"#).await.unwrap();
        assert_eq!(standby.data("secret/data/a").await["data"]["n"], 1);
    }
}
