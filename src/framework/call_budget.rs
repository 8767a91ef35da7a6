//! Limits the calls that clients without a token cause at another server, and that log no one in.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use keystead_limits::client_network;
use parking_lot::Mutex;

use crate::{
    logical::{ApiError, client_address},
    state::{FairQueue, preparing_client},
};

const WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of counted calls in a window: of one client address, and of all.
const MAX_PER_ADDRESS: usize = 40;
const MAX_IN_ALL: usize = 400;
/// Number of calls at a time. They can exceed the budget, because each is counted when it has ended.
const MAX_CALLS: usize = 16;

/// The calls of one mount that have used the vault's credentials at another server, without a login.
pub struct CallBudget {
    turns: Arc<FairQueue>,
    /// The start of the window, and the counted calls of each address.
    counted: Mutex<(Instant, HashMap<Option<IpAddr>, usize>)>,
}

impl Default for CallBudget {
    fn default() -> Self {
        Self { turns: FairQueue::new(MAX_CALLS), counted: Mutex::new((Instant::now(), HashMap::new())) }
    }
}

impl CallBudget {
    /// Makes a call in a preparation. It is counted unless `is_login` is true for its result.
    ///
    /// # Errors
    /// [`ApiError::Busy`] if the client, or all clients together, have used up the budget.
    pub async fn spend<T>(
        &self,
        call: impl Future<Output = T>,
        is_login: fn(&T) -> bool,
    ) -> Result<T, ApiError> {
        let client = preparing_client();
        let address = client_address::ip(&client).map(client_network);
        let _turn = self.turns.acquire(&client).await?;
        if !self.has_room(address) {
            metrics::counter!("keystead_login_calls_refused_total").increment(1);
            return Err(ApiError::Busy(
                "too many unfinished or failed logins; try again in ten seconds".to_owned(),
            ));
        }
        let result = call.await;
        if !is_login(&result) {
            *self.counted.lock().1.entry(address).or_default() += 1;
        }
        Ok(result)
    }

    fn has_room(&self, address: Option<IpAddr>) -> bool {
        let (start, counts) = &mut *self.counted.lock();
        if start.elapsed() >= WINDOW {
            *start = Instant::now();
            counts.clear();
        }
        // An address without a counted call always gets one, so that a flood locks no one else out.
        counts
            .get(&address)
            .is_none_or(|own| *own < MAX_PER_ADDRESS && counts.values().sum::<usize>() < MAX_IN_ALL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_calls_without_a_login_use_the_budget() {
        for (is_login, expected) in [(true, 100), (false, MAX_PER_ADDRESS)] {
            let (budget, mut calls) = (CallBudget::default(), 0);
            for _ in 0..100 {
                calls += usize::from(budget.spend(async { is_login }, |is_login| *is_login).await.is_ok());
            }
            assert_eq!(calls, expected);
        }
    }
}
