//! Requests that the leader is executing. A second attempt with the same id waits for the outcome
//! of the first.
//!
//! A node that lost its connection to the leader sends the request again with the same id, perhaps
//! while the first attempt waits for its log entry. The state applies an id only once, but the
//! second attempt would read a state in which the first has taken effect.

use std::{collections::HashMap, sync::Arc};

use keystead_storage::RequestId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::logical::{ApiError, HandlerResult};

/// The outcome of a request that was sent to the leader.
#[derive(Debug, Clone)]
pub(in crate::core) enum LeaderOutcome {
    /// The leader handled it.
    Answered(HandlerResult),
    /// The node does not lead. It has not executed the request.
    NotLeader,
    /// The request may have been executed. The next leader knows.
    Unknown,
}

impl From<ApiError> for LeaderOutcome {
    fn from(error: ApiError) -> Self {
        Self::Answered(Err(error))
    }
}

/// The waiting attempts of each request, in the order of arrival.
type Waiting = HashMap<RequestId, Vec<oneshot::Sender<LeaderOutcome>>>;

/// Runs concurrent attempts at the same request only once. All attempts get the outcome.
#[derive(Default)]
pub(in crate::core) struct SingleFlight {
    running: Arc<Mutex<Waiting>>,
}

/// The first attempt at a request, which has to run it.
///
/// If it is dropped without an outcome, the waiting attempts get `None`.
pub(in crate::core) struct FirstAttempt {
    /// `None` after the end, because the id may then belong to a new attempt.
    running: Option<Arc<Mutex<Waiting>>>,
    id: RequestId,
}

/// An attempt at a request that waits for the outcome.
pub(in crate::core) struct AttemptWaiter(oneshot::Receiver<LeaderOutcome>);

impl SingleFlight {
    /// Registers an attempt at the request `id`. Only the first gets a [`FirstAttempt`], to run it.
    pub fn enter(&self, id: RequestId) -> (Option<FirstAttempt>, AttemptWaiter) {
        let (sender, receiver) = oneshot::channel();
        let mut running = self.running.lock();
        if let Some(waiting) = running.get_mut(&id) {
            waiting.retain(|waiting| !waiting.is_closed());
            waiting.push(sender);
            return (None, AttemptWaiter(receiver));
        }
        running.insert(id, vec![sender]);
        let first_attempt = FirstAttempt { running: Some(Arc::clone(&self.running)), id };
        (Some(first_attempt), AttemptWaiter(receiver))
    }

    #[cfg(test)]
    fn is_empty(&self) -> bool {
        self.running.lock().is_empty()
    }
}

impl FirstAttempt {
    /// Passes the outcome of the request to all waiting attempts.
    pub fn finish(mut self, outcome: LeaderOutcome) {
        let running = self.running.take();
        let mut waiting = running.and_then(|running| running.lock().remove(&self.id)).unwrap_or_default();
        let last = waiting.pop();
        for one in waiting {
            // The waiting attempt may have been dropped.
            drop(one.send(outcome.clone()));
        }
        if let Some(last) = last {
            drop(last.send(outcome));
        }
    }
}

impl Drop for FirstAttempt {
    fn drop(&mut self) {
        if let Some(running) = &self.running {
            running.lock().remove(&self.id);
        }
    }
}

impl AttemptWaiter {
    /// Waits for the outcome of the request. `None` means that the request panicked.
    ///
    /// # Cancel safety
    /// The request goes on when the future is dropped.
    pub async fn outcome(self) -> Option<LeaderOutcome> {
        self.0.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn second_attempt_gets_the_outcome_of_the_first() {
        let inflight = SingleFlight::default();
        let id = RequestId([1; 16]);
        let (first_attempt, first) = inflight.enter(id);
        let (none, second) = inflight.enter(id);
        assert!(none.is_none());
        first_attempt.unwrap().finish(LeaderOutcome::Unknown);
        assert!(matches!(first.outcome().await, Some(LeaderOutcome::Unknown)));
        assert!(matches!(second.outcome().await, Some(LeaderOutcome::Unknown)));
        assert!(inflight.is_empty());
        assert!(inflight.enter(id).0.is_some(), "a finished request can run again");
    }

    #[tokio::test]
    async fn panicked_request_has_no_outcome() {
        let inflight = SingleFlight::default();
        let (first_attempt, follower) = inflight.enter(RequestId([1; 16]));
        drop(first_attempt);
        assert!(follower.outcome().await.is_none());
        assert!(inflight.is_empty());
    }
}
