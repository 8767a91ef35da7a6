//! Sends a request to the leader, and to the next one if the connection is lost.
//!
//! Every attempt has the same id, so the request is executed at most once.

use std::{sync::Arc, time::Duration};

use bincode::{Decode, Encode};
use bytes::Bytes;
use keystead_raft::{FEATURE_LEVEL, ForwardError};
use tokio::time::Instant;

use super::{RequestContext, Route, single_flight::LeaderOutcome, wait_for_leader};
use crate::{
    core::Core,
    logical::{
        ApiError, HandlerResult, Request, Response, ResponseBody,
        record::{Record, record},
    },
    secret::SecretBytes,
    state::Transaction,
};

/// Time for which a leader that lost its quorum looks for the outcome of a write.
/// If its process was only suspended, it finds the next leader in this time.
const WAIT_WITHOUT_QUORUM: Duration = Duration::from_secs(1);

/// The reply to a node that has forwarded a request.
#[derive(Encode, Decode)]
enum ForwardReply {
    /// An encoded [`Response`].
    Answered(SecretBytes),
    NotLeader,
    Unknown,
}
record!(ForwardReply);

impl Core {
    /// Runs a request on the leader, and on the next one if leadership changes.
    ///
    /// # Errors
    /// [`ApiError::NoLeader`] if no leader was found in time and nothing was executed.
    /// [`ApiError::OutcomeUnknown`] if the request may have been executed.
    pub(in crate::core) async fn run_on_leader(
        self: &Arc<Self>,
        mut request: Request,
        context: &Arc<RequestContext>,
        route: &Route,
    ) -> HandlerResult {
        let (_, replica) = self.open()?;
        request.base_index = replica.state().applied().log_id.map_or(0, |id| id.index);
        // A POST that was declared as a read may still write there, for example to create its key.
        let writes = route.writes(request.operation)
            || request.operation.writes()
            || context.may_write.is_set()
            || request.wrap_ttl_s.is_some()
            || self.may_count_use(&request, route);
        context.may_write.set(writes);
        let mut request = Arc::new(request);
        let mut context = Arc::clone(context);
        let mut deadline = Instant::now() + self.settings.election_wait;
        loop {
            let (_, replica) = match self.open() {
                Ok(open) => open,
                Err(_) if request.retry => return Err(ApiError::OutcomeUnknown),
                Err(error) => return Err(error),
            };
            let leadership = replica.leadership().borrow().clone();
            let outcome = match leadership.leader {
                _ if leadership.is_self => {
                    self.run_as_leader(Arc::clone(&request), Arc::clone(&context), route).await
                }
                Some(leader) if request.no_forward => {
                    let location = format!("{}{}", leader.api_addr.trim_end_matches('/'), request.uri);
                    return Ok(ResponseBody::Redirect { location });
                }
                Some(_) => {
                    let frame = Bytes::from_owner(request.encode(replica.feature_level())?);
                    match replica.forward(frame, self.settings.forward_deadline).await {
                        Ok(reply) => decode_reply(&reply)?,
                        Err(ForwardError::Lost(_)) => LeaderOutcome::Unknown,
                        Err(ForwardError::NoLeader | ForwardError::NotSent(_) | ForwardError::Refused(_)) => {
                            LeaderOutcome::NotLeader
                        }
                    }
                }
                None => LeaderOutcome::NotLeader,
            };
            match outcome {
                // This attempt did nothing, but an earlier one may have executed the request.
                LeaderOutcome::Answered(Err(error)) if request.retry && error.is_safe_to_retry() => {}
                LeaderOutcome::Answered(result) => return result,
                LeaderOutcome::NotLeader => {}
                LeaderOutcome::Unknown => {
                    metrics::counter!("keystead_core_unknown_outcomes_total").increment(1);
                    if !request.retry {
                        let isolated = leadership.is_self
                            && replica.leadership().borrow().has_lost_quorum(leadership.term);
                        let wait = if isolated { WAIT_WITHOUT_QUORUM } else { self.settings.unknown_wait };
                        deadline = Instant::now() + wait;
                        request = Arc::new(as_retry(&request)?);
                        context =
                            Arc::new(RequestContext { memory: context.memory.clone(), ..Default::default() });
                    }
                }
            }
            let leaderless = request.retry && replica.leadership().borrow().is_leaderless();
            if leaderless || Instant::now() >= deadline {
                let unknown = request.retry && writes;
                return Err(if unknown { ApiError::OutcomeUnknown } else { ApiError::NoLeader });
            }
            wait_for_leader(&*replica, deadline).await;
        }
    }

    /// Whether the leader may count a use of the request's token, which is a write.
    /// Only a token that this node knows to have no limit rules that out.
    fn may_count_use(&self, request: &Request, route: &Route) -> bool {
        let Some(token) = request.token.as_ref().filter(|_| route.counts_use()) else { return false };
        let Ok((unsealed, replica)) = self.open() else { return true };
        let found =
            self.lookup_token(token, &unsealed, &mut Transaction::begin(&unsealed.barrier, &*replica));
        !matches!(found, Ok(Some(record)) if record.uses_left == 0)
    }

    /// Handles a request that the node `peer` has forwarded. Returns an encoded [`ForwardReply`].
    ///
    /// # Cancel safety
    /// The request continues on the runtime of the vault.
    pub async fn handle_forwarded(self: &Arc<Self>, frame: Bytes, peer: &str) -> Bytes {
        let (core, peer) = (Arc::clone(self), peer.to_owned());
        let reply = self.runtime.spawn(async move { core.execute_forwarded(&frame, &peer).await }).await;
        // After a panic, or if the response cannot be encoded, the request may have been executed.
        let reply = reply.unwrap_or(ForwardReply::Unknown);
        Bytes::from_owner(reply.to_bytes(self.feature_level()).unwrap_or_default())
    }

    fn feature_level(&self) -> u32 {
        self.node.replica().map_or(0, |replica| replica.feature_level())
    }

    async fn execute_forwarded(self: &Arc<Self>, frame: &[u8], peer: &str) -> ForwardReply {
        let reply = match Request::decode(frame) {
            Ok(mut request) => {
                self.resolve_path(&mut request);
                let id = request.id;
                let route = self.route_of(&request);
                let context = Arc::<RequestContext>::default();
                let outcome = match self.resolve_aliases(&mut request, &context, &route).await {
                    Ok(()) => self.run_as_leader(Arc::new(request), context, &route).await,
                    Err(ApiError::Sealed | ApiError::NoLeader) => LeaderOutcome::NotLeader,
                    Err(error) => error.into(),
                };
                match outcome {
                    LeaderOutcome::Answered(result) => {
                        Response { id, result }.encode(self.feature_level()).map(ForwardReply::Answered)
                    }
                    LeaderOutcome::NotLeader => Ok(ForwardReply::NotLeader),
                    LeaderOutcome::Unknown => Ok(ForwardReply::Unknown),
                }
            }
            Err(error) => {
                tracing::warn!(peer, "a forwarded request could not be read");
                let response = Response { id: keystead_storage::RequestId::NONE, result: Err(error) };
                response.encode(self.feature_level()).map(ForwardReply::Answered)
            }
        };
        reply.unwrap_or(ForwardReply::Unknown)
    }
}

/// Copies a request that may have been executed, for the next attempt.
fn as_retry(request: &Request) -> Result<Request, ApiError> {
    let mut retry = Request::decode(&request.encode(FEATURE_LEVEL)?)?;
    retry.path.clone_from(&request.path);
    retry.retry = true;
    Ok(retry)
}

fn decode_reply(reply: &[u8]) -> Result<LeaderOutcome, ApiError> {
    match ForwardReply::from_bytes(reply) {
        Ok(ForwardReply::Answered(bytes)) => Ok(LeaderOutcome::Answered(Response::decode(&bytes)?.result)),
        Ok(ForwardReply::NotLeader) => Ok(LeaderOutcome::NotLeader),
        // The leader may have executed the request before it sent a reply that cannot be decoded.
        Ok(ForwardReply::Unknown) | Err(_) => Ok(LeaderOutcome::Unknown),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::{
        core::{
            test_replica::{Fault, cluster, request},
            tests::token::{make, root},
        },
        logical::{ApiError, Operation},
        secret::SecretString,
    };

    /// The status 503 tells a client to repeat the request, which a used token no longer permits.
    #[tokio::test]
    async fn lost_answer_to_a_read_that_writes_is_an_unknown_outcome() {
        for (path, num_uses, wrap_ttl_s, expected) in [
            ("auth/token/lookup-self", 1, None, true),
            ("sys/storage/raft/autopilot/state", 1, None, true),
            ("auth/token/lookup-self", 0, Some(60), true),
            ("sys/storage/raft/autopilot/state", 0, None, false),
        ] {
            let (leader, standby) = cluster();
            let token = make(&root(&leader), json!({ "policies": "root", "num_uses": num_uses })).await.token;
            let mut read = request(Operation::Read, path, "{}");
            (read.token, read.wrap_ttl_s) = (Some(SecretString::new(token)), wrap_ttl_s);
            // The leader runs the request. After that, the standby is cut off.
            let cut_off = std::iter::repeat_with(|| Fault::NotLeader).take(10_000);
            standby.replica.forward_faults.lock().extend([Fault::LandedUnknown].into_iter().chain(cut_off));
            let error = standby.core.handle(read).await.result.unwrap_err();
            assert_eq!(error == ApiError::OutcomeUnknown, expected, "{path} {num_uses}: {error}");
        }
    }
}
