//! A semaphore whose waiters are served in turns of their client addresses.
//!
//! A plain semaphore serves its waiters in the order of arrival, so that one client with many
//! requests keeps all others waiting. Here the client addresses take turns (round-robin). A new
//! client waits for one request of each other address.

use std::{
    collections::{HashMap, VecDeque},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{FairPermit, FairSemaphore, client_network};

/// Maximum number of waiting requests, of all clients.
const MAX_WAITING: usize = 4_096;
/// Maximum number of waiting requests of one client address.
const MAX_WAITING_PER_ADDRESS: usize = 512;
/// Maximum time that a request waits.
const MAX_WAIT: Duration = Duration::from_secs(30);

/// A request got no turn in a [`FairQueue`].
#[derive(Debug, thiserror::Error)]
#[error("too many requests of this kind at once; try again")]
pub struct QueueFull;

/// A semaphore with `permits` and a queue of waiting requests. Client addresses take turns.
pub struct FairQueue {
    waiting: Arc<FairSemaphore>,
    state: Mutex<State>,
}

struct State {
    free: usize,
    waiters: HashMap<Option<IpAddr>, VecDeque<oneshot::Sender<Permit>>>,
    /// Addresses with waiters, in the order of their turns.
    turns: VecDeque<Option<IpAddr>>,
}

impl State {
    /// Removes the waiter whose turn it is.
    fn next(&mut self) -> Option<oneshot::Sender<Permit>> {
        let address = self.turns.pop_front()?;
        let queue = self.waiters.get_mut(&address)?;
        let waiter = queue.pop_front();
        if queue.is_empty() {
            self.waiters.remove(&address);
        } else {
            self.turns.push_back(address);
        }
        waiter
    }
}

/// A permit of a [`FairQueue`] (a semaphore). Dropping it hands it to the next waiting request.
pub struct Permit(Arc<FairQueue>);

impl Drop for Permit {
    fn drop(&mut self) {
        loop {
            let next = {
                let mut state = self.0.state.lock();
                let Some(next) = state.next() else {
                    state.free += 1;
                    return;
                };
                next
            };
            if !next.is_closed() {
                // If the waiter has given up in this moment, the permit comes back, and is dropped
                // again.
                drop(next.send(Permit(Arc::clone(&self.0))));
                return;
            }
        }
    }
}

impl FairQueue {
    /// Creates a queue with this number of permits.
    pub fn new(permits: usize) -> Arc<Self> {
        let state = State { free: permits, waiters: HashMap::new(), turns: VecDeque::new() };
        Arc::new(Self {
            waiting: FairSemaphore::new(MAX_WAITING, MAX_WAITING_PER_ADDRESS),
            state: Mutex::new(state),
        })
    }

    /// Waits for a permit. `client` is the client's `address:port`. Client addresses take turns.
    ///
    /// # Errors
    /// If too many requests wait, or for too long.
    ///
    /// # Cancel safety
    /// A dropped future leaves the queue.
    pub async fn acquire(self: &Arc<Self>, client: &str) -> Result<Permit, QueueFull> {
        self.acquire_within(client, MAX_WAIT).await
    }

    /// Like [`acquire`](Self::acquire), with another time limit.
    pub async fn acquire_within(
        self: &Arc<Self>,
        client: &str,
        limit: Duration,
    ) -> Result<Permit, QueueFull> {
        let address =
            client.parse::<SocketAddr>().ok().map(|client| client_network(client.ip().to_canonical()));
        let _waiting: FairPermit = self.waiting.try_acquire(address, 1).map_err(|_| QueueFull)?;
        let (sender, permit) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if state.free > 0 {
                state.free -= 1;
                return Ok(Permit(Arc::clone(self)));
            }
            let queue = state.waiters.entry(address).or_default();
            queue.push_back(sender);
            if queue.len() == 1 {
                state.turns.push_back(address);
            }
        }
        match tokio::time::timeout(limit, permit).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(QueueFull),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{future::Future, pin::pin, task::Poll};

    use super::*;

    /// Polls once.
    async fn poll<F: Future>(future: std::pin::Pin<&mut F>) -> Poll<F::Output> {
        let mut future = future;
        std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context))).await
    }

    #[tokio::test]
    async fn new_client_waits_for_one_request_of_another() {
        let queue = FairQueue::new(1);
        let held = queue.acquire("10.0.0.1:1").await.unwrap_or_else(|_| panic!("a free permit"));
        let mut first: Vec<_> = (0..100).map(|_| Box::pin(queue.acquire("10.0.0.1:2"))).collect();
        for waiter in &mut first {
            assert!(poll(waiter.as_mut()).await.is_pending());
        }
        let mut other = pin!(queue.acquire("10.0.0.2:1"));
        assert!(poll(other.as_mut()).await.is_pending());
        drop(held);
        let Poll::Ready(Ok(permit)) = poll(first[0].as_mut()).await else { panic!("the first in the queue") };
        drop(permit);
        assert!(matches!(poll(other.as_mut()).await, Poll::Ready(Ok(_))));
    }

    #[tokio::test]
    async fn cancelled_waiter_passes_its_permit_on() {
        let queue = FairQueue::new(1);
        let held = queue.acquire("@").await.unwrap_or_else(|_| panic!("a free permit"));
        let mut last = pin!(queue.acquire("10.0.0.3:1"));
        {
            let (mut early, mut late) = (pin!(queue.acquire("@")), pin!(queue.acquire("10.0.0.2:1")));
            assert!(poll(early.as_mut()).await.is_pending());
            assert!(poll(late.as_mut()).await.is_pending());
            assert!(poll(last.as_mut()).await.is_pending());
            // `early` gets the permit but is never polled again.
            drop(held);
        }
        assert!(matches!(poll(last.as_mut()).await, Poll::Ready(Ok(_))));
        assert_eq!(queue.state.lock().free, 1);
        assert_eq!(queue.waiting.in_use(), 0);
    }

    #[tokio::test]
    async fn client_with_too_many_waiting_requests_is_refused() {
        let queue = FairQueue::new(0);
        let mut waiters: Vec<_> =
            (0..MAX_WAITING_PER_ADDRESS).map(|_| Box::pin(queue.acquire("10.0.0.1:1"))).collect();
        for waiter in &mut waiters {
            assert!(poll(waiter.as_mut()).await.is_pending());
        }
        assert!(queue.acquire("10.0.0.1:1").await.is_err());
        assert!(poll(pin!(queue.acquire("10.0.0.2:1"))).await.is_pending());
    }
}
