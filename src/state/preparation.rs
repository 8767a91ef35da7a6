//! Slow work before a transaction, such as a request to another server or a password check.
//!
//! A transaction must not wait, and it may run more than once. So the work is done before it:
//!
//! 1. The first run of the request authenticates, authorizes and audits it. Then the engine reads
//!    its configuration and returns a [`Preparation`] instead of a response.
//! 2. The node awaits the preparation, without a lock on any record, and for at most [`TIMEOUT`].
//! 3. The second run gets the result with [`Transaction::prepared`]. The result is bound to its mount,
//!    and to the records that it was based on. If one of them has changed, the request is prepared
//!    again, on the leader. Work on a processor then locks these records for up to a second.
//!
//! [`Transaction::prepared`]: super::Transaction::prepared

use std::{any::Any, collections::BTreeMap, future::Future, sync::Arc, time::Duration};

use keystead_limits::{FairPermit, FairSemaphore, client_network};
use keystead_storage::{RecordKey, Version};
use parking_lot::Mutex;
use tokio::time::timeout;

use super::cpu_work::{self, CpuQueue};
use crate::{
    barrier::MountId,
    logical::{ApiError, client_address},
};

/// Maximum duration of a preparation, shorter than the timeout of a forwarded request.
const TIMEOUT: Duration = Duration::from_secs(45);

/// Maximum number of unfinished preparations of one [`Pool`], and of one client address there.
///
/// Each keeps its request in memory, for as long as another server decides.
const MAX_PER_MOUNT: usize = 1_024;
const MAX_PER_ADDRESS: usize = 512;

/// Counts the unfinished preparations of each pool.
static UNFINISHED: Mutex<BTreeMap<Pool, Arc<FairSemaphore>>> = Mutex::new(BTreeMap::new());

/// A mount, whether the work is for its public routes, and the server that it calls.
///
/// A flood in one pool leaves room in the others.
type Pool = ([u8; 16], bool, String);

tokio::task_local! {
    static CLIENT: String;
    static IS_PUBLIC: bool;
}

/// Returns `address:port` of the client for which the calling preparation runs. Empty for a task.
pub fn preparing_client() -> String {
    CLIENT.try_with(String::clone).unwrap_or_default()
}

/// Whether the calling preparation runs for a route that needs no token.
pub fn is_preparing_public() -> bool {
    IS_PUBLIC.try_with(|is_public| *is_public).unwrap_or_default()
}

type Value = Box<dyn Any + Send + Sync>;
type Work = std::pin::Pin<Box<dyn Future<Output = Result<Value, ApiError>> + Send>>;

/// Slow work, such as a request to another server, that is awaited before the transaction.
pub struct Preparation {
    work: Work,
    /// The records that the work is based on.
    pub(super) reads: Vec<(RecordKey, Option<Version>)>,
    pub(super) mount: MountId,
    pub(super) is_public: bool,
    is_exclusive: bool,
    is_on_cpu: bool,
    server: String,
    permit: Option<FairPermit>,
}

/// The result of slow work that was done before a transaction, and the records it is based on.
pub struct Prepared {
    /// The result, of the type that the engine expects.
    pub(super) value: Value,
    /// The records on which it is based, with their versions.
    pub(super) reads: Vec<(RecordKey, Option<Version>)>,
    /// The mount whose engine has requested the work.
    pub(super) mount: MountId,
}

impl Preparation {
    /// Requests slow `work` that is awaited before the transaction, which then gets its result.
    pub fn new<T: Send + Sync + 'static>(
        work: impl Future<Output = Result<T, ApiError>> + Send + 'static,
    ) -> Self {
        let work = async { work.await.map(|value| Box::new(value) as Value) };
        Self {
            work: Box::pin(work),
            reads: Vec::new(),
            mount: MountId::VAULT,
            is_public: false,
            is_exclusive: false,
            is_on_cpu: false,
            server: String::new(),
            permit: None,
        }
    }

    /// Requests CPU-heavy `work` that is done on a separate thread before the transaction.
    /// Client addresses take turns.
    pub fn on_cpu<T: Send + Sync + 'static>(
        queue: CpuQueue,
        client: &str,
        work: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
    ) -> Self {
        let client = client.to_owned();
        Self::new(async move { cpu_work::run(queue, &client, work).await? }).only_on_cpu(true)
    }

    /// Makes the work wait for other such work that is based on the same records.
    ///
    /// For work that creates a record. Of many equal requests, only the first then does the work.
    pub fn exclusive(self) -> Self {
        Self { is_exclusive: true, ..self }
    }

    /// Names the server that the work calls, in a mount with several. Each has its own limit of unfinished work.
    pub fn at(self, server: &str) -> Self {
        Self { server: server.to_owned(), ..self }
    }

    /// Counts the work as unfinished from now on, so that [`run`](Self::run) does not refuse it.
    pub fn admit(&mut self, client: &str) -> Result<(), ApiError> {
        if self.permit.is_none() {
            self.permit = Some(admit((self.mount.0, self.is_public, self.server.clone()), client)?);
        }
        Ok(())
    }

    /// Whether [`exclusive`](Self::exclusive) was called.
    pub fn is_exclusive(&self) -> bool {
        self.is_exclusive
    }

    /// Whether the work calls no other server.
    pub fn is_on_cpu(&self) -> bool {
        self.is_on_cpu
    }

    /// Declares that the work only waits for [`run_on_cpu`](super::run_on_cpu), if that is true.
    pub fn only_on_cpu(self, is_on_cpu: bool) -> Self {
        Self { is_on_cpu, ..self }
    }

    /// Returns the keys of the records that the work is based on.
    pub fn records(&self) -> impl Iterator<Item = &RecordKey> {
        self.reads.iter().map(|(key, _)| key)
    }

    /// Does the slow work for the client at `address:port`. Fails after 45 seconds.
    ///
    /// # Errors
    /// The error of the work. [`ApiError::Busy`] if it takes too long, or too much work is unfinished.
    pub async fn run(mut self, client: &str) -> Result<Prepared, ApiError> {
        self.admit(client)?;
        let late = |_| ApiError::Busy("the request needed too long to prepare; try again".to_owned());
        let work = CLIENT.scope(client.to_owned(), IS_PUBLIC.scope(self.is_public, self.work));
        let value = timeout(TIMEOUT, work).await.map_err(late)??;
        Ok(Prepared { value, reads: self.reads, mount: self.mount })
    }
}

fn admit(pool: Pool, client: &str) -> Result<FairPermit, ApiError> {
    let mut unfinished = UNFINISHED.lock();
    unfinished.retain(|_, count| count.in_use() > 0);
    let count = unfinished.entry(pool).or_insert_with(|| FairSemaphore::new(MAX_PER_MOUNT, MAX_PER_ADDRESS));
    count.try_acquire(client_address::ip(client).map(client_network), 1).map_err(|_| {
        metrics::counter!("keystead_core_preparations_refused_total").increment(1);
        ApiError::Busy(
            "too many requests of this mount wait for slow work or another server; try again".to_owned(),
        )
    })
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
        first.get(mount, &["config"], kind::ENGINE).unwrap();
        first.get(mount, &["other"], kind::ENGINE).unwrap();
        first.unbind(mount, &["other"]).unwrap();
        let suspended = first.prepare(mount, |_| Ok(Preparation::new(async { Ok("answer") })));
        assert!(matches!(suspended, ApiError::Busy(_)));
        let prepared = Arc::new(first.take_preparation().unwrap().run("").await.unwrap());

        put("other");
        let mut second = begin();
        second.set_prepared(Some(Arc::clone(&prepared))).unwrap();
        assert_eq!(second.prepared::<&str>(mount), Some("answer"));
        assert!(!second.is_prepared(MountId([6; 16])), "it is of another mount");
        assert!(second.prepared::<u8>(mount).is_none(), "it has another type");
        assert_eq!(second.reads_are_current(), Ok(true));
        put("config");
        assert_eq!(second.reads_are_current(), Ok(false), "the transaction depends on the configuration");

        let mut third = begin();
        third.set_prepared(Some(prepared)).unwrap();
        assert!(!third.is_prepared(mount));
    }

    #[tokio::test]
    async fn flood_of_public_routes_leaves_room_for_other_work() {
        let (node, mount) = (leader(), MountId([8; 16]));
        let client = |number: usize| format!("10.0.{}.{}:1", number / 256, number % 256);
        let _flood: Vec<_> =
            (0..MAX_PER_MOUNT).map(|number| admit((mount.0, true, String::new()), &client(number))).collect();
        for is_public in [true, false] {
            let mut txn = Transaction::begin(&node.node.unsealed().unwrap().barrier, &*node.replica);
            txn.is_public = is_public;
            assert!(matches!(
                txn.prepare(mount, |_| Ok(Preparation::new(async { Ok(()) }))),
                ApiError::Busy(_)
            ));
            let result = txn.take_preparation().unwrap().run(&client(0)).await;
            assert_eq!(matches!(result, Err(ApiError::Busy(_))), is_public);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_work_is_given_up() {
        let endless = Preparation::new(std::future::pending::<Result<(), ApiError>>());
        assert!(matches!(endless.run("").await, Err(ApiError::Busy(_))));
    }
}
