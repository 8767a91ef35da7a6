//! Slow work before a transaction, such as a request to another server or a password check.
//!
//! A transaction must not wait, and it may run more than once. So the work is done before it:
//!
//! 1. The first run of the request authenticates, authorizes and audits it. Then the engine reads
//!    its configuration and returns a [`Preparation`] instead of a response.
//! 2. The node awaits the preparation, usually without locks, and for at most [`TIMEOUT`].
//! 3. The second run gets the result with [`Transaction::prepared`]. It depends on the records that
//!    the preparation was based on. If one of them has changed, the request is prepared again,
//!    on the leader and with locks on these records.
//!
//! [`Transaction::prepared`]: super::Transaction::prepared

use std::{any::Any, future::Future, time::Duration};

use keystead_storage::{RecordKey, Version};
use tokio::time::timeout;

use super::cpu_work::{self, CpuQueue};
use crate::logical::ApiError;

/// Maximum duration of a preparation, shorter than the timeout of a forwarded request.
const TIMEOUT: Duration = Duration::from_secs(45);

type Value = Box<dyn Any + Send + Sync>;
type Work = std::pin::Pin<Box<dyn Future<Output = Result<Value, ApiError>> + Send>>;

/// Slow work, such as a request to another server, that is awaited before the transaction.
pub struct Preparation {
    work: Work,
    /// The records that the work is based on.
    pub(super) reads: Vec<(RecordKey, Option<Version>)>,
    is_exclusive: bool,
}

/// The result of slow work that was done before a transaction, and the records it is based on.
pub struct Prepared {
    /// The result, of the type that the engine expects.
    pub(super) value: Value,
    /// The records on which it is based, with their versions.
    pub(super) reads: Vec<(RecordKey, Option<Version>)>,
}

impl Preparation {
    /// Requests slow `work` that is awaited before the transaction, which then gets its result.
    pub fn new<T: Send + Sync + 'static>(
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Self {
        let work = async { work.await.map(|value| Box::new(value) as Value) };
        Self { work: Box::pin(work), reads: Vec::new(), is_exclusive: false }
    }

    /// Requests CPU-heavy `work` that is done on a separate thread before the transaction.
    /// Client addresses take turns.
    pub fn on_cpu<T: Send + Sync + 'static>(
        queue: CpuQueue,
        client: &str,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Self {
        let client = client.to_owned();
        Self::new(async move { cpu_work::run(queue, &client, work).await? })
    }

    /// Makes the leader lock the records that the work is based on, as if the work wrote them.
    ///
    /// For work that creates a record. Of many equal requests, only the first then does the work.
    pub fn exclusive(self) -> Self {
        Self { is_exclusive: true, ..self }
    }

    /// Whether [`exclusive`](Self::exclusive) was called.
    pub fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    /// Returns the keys of the records that the work is based on.
    pub fn records(&self) -> impl Iterator<Item = &RecordKey> {
        self.reads.iter().map(|(key, _)| key)
    }

    /// Does the slow work and returns its result. Fails after 45 seconds.
    ///
    /// # Errors
    /// The error of the work, or [`ApiError::Busy`] if it takes too long.
    pub async fn run(self) -> Result<Prepared, ApiError> {
        let late = |_| ApiError::Busy("the request needed too long to prepare; try again".to_owned());
        let value = timeout(TIMEOUT, self.work).await.map_err(late)??;
        Ok(Prepared { value, reads: self.reads })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        barrier::MountId,
        core::{node::Node, test_replica::leader},
        logical::record::kind,
        state::{Transaction, seal_record},
    };

    #[tokio::test]
    async fn result_is_ignored_after_a_change_of_what_it_is_based_on() {
        let node = leader();
        let unsealed = node.node.unsealed().unwrap();
        let mount = MountId([5; 16]);
        let put = |name: &str| {
            let write = seal_record(&unsealed.barrier, mount, &[name], kind::ENGINE, b"x").unwrap();
            node.replica.shared.apply_writes(vec![write]);
        };
        let begin = || {
            let state = node.node.replica().unwrap().state();
            Transaction::new(Arc::clone(&unsealed.barrier), state, 0)
        };
        put("config");

        let mut first = begin();
        let suspended = first.prepare(|txn| {
            txn.get(mount, &["config"], kind::ENGINE)?;
            Ok(Preparation::new(async { Ok("answer") }))
        });
        assert!(matches!(suspended, ApiError::Busy(_)));
        let prepared = Arc::new(first.take_preparation().unwrap().run().await.unwrap());

        put("other");
        let mut second = begin();
        second.set_prepared(Some(Arc::clone(&prepared))).unwrap();
        assert_eq!(second.prepared::<&str>(), Ok("answer"));
        assert!(second.prepared::<u8>().is_err(), "it has another type");
        assert_eq!(second.reads_are_current(), Ok(true));
        put("config");
        assert_eq!(second.reads_are_current(), Ok(false), "the transaction depends on the configuration");

        let mut third = begin();
        third.set_prepared(Some(prepared)).unwrap();
        assert!(!third.is_prepared());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_work_is_given_up() {
        let endless = Preparation::new(std::future::pending::<Result<(), ApiError>>());
        assert!(matches!(endless.run().await, Err(ApiError::Busy(_))));
    }
}
