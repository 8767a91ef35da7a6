//! The vault of a node: the request pipeline, the endpoints of the vault itself, background work.
//!
//! Reading order: [`pipeline`] (the way of a request), `sys` (the endpoints below `sys/` and
//! `auth/token/`), [`registry`] (all secrets engines and auth methods), `background` (what the
//! leader does without a request). [`node`] and [`membership`] are what the vault asks of its node.

pub(crate) mod background;
mod cluster_settings;
mod initial_records;
pub(crate) mod membership;
pub(crate) mod node;
pub mod pipeline;
pub(crate) mod registry;
mod settings;
pub(crate) mod sys;

#[cfg(test)]
pub(crate) mod test_replica;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Weak};

use keystead_raft::Consensus;
use keystead_storage::RecordKey;
use parking_lot::Mutex;

pub use self::{
    background::Progress,
    initial_records::{initial_writes, root_token_writes},
    settings::Settings,
    sys::status::{API_VERSION, BUILD_DATE, VERSION},
};
use self::{
    background::reencrypt::Reencryption,
    cluster_settings::{ALLOW_LIST_PATH, CORS_PATH, CorsConfig},
    node::Node,
    pipeline::{
        MAX_UPLOADS, in_flight::InFlightRequests, record_locks::RecordLocks, request_metrics::RequestMetrics,
        single_flight::SingleFlight,
    },
};
use crate::{
    audit::{AUDIT_PATH, AuditTable, Broker},
    barrier::Barrier,
    config::AllowList,
    lease::{LeaseCleanup, REVOCATIONS_PATH, Revocations},
    logical::{ApiError, record::Record},
    policy::PolicyCache,
    quota::{RATE_LIMITS_PATH, RateLimiter, Recount, rate_limit::RateLimits},
    state::{LeaseLimits, MountCache, Preparation, RecordCache, Transaction},
    token::Unsealed,
};

/// The vault of one node: runs requests, and holds the caches that they need.
pub struct Core {
    /// This value, for slow work that a handler starts.
    this: Weak<Self>,
    node: Arc<dyn Node>,
    settings: Settings,
    /// Requests run on this runtime. The cluster port, where forwarded requests come in, has
    /// another one.
    runtime: tokio::runtime::Handle,

    // Cached records. Each is dropped when a log entry changes it.
    mounts: MountCache,
    revocations: RecordCache<Revocations>,
    policies: PolicyCache,
    audit_table: RecordCache<AuditTable>,
    cors: RecordCache<CorsConfig>,
    allow_list: RecordCache<AllowList>,
    rate_limits: RecordCache<RateLimits>,

    // Requests in progress.
    audit: Broker,
    rate_limiter: RateLimiter,
    request_metrics: RequestMetrics,
    in_flight: InFlightRequests,
    single_flight: SingleFlight,
    record_locks: RecordLocks,
    /// The locks of exclusive preparations. No write waits for them.
    preparation_locks: RecordLocks,
    uploads: Arc<tokio::sync::Semaphore>,

    // Positions of the leader's background work.
    lease_sweep: tokio::sync::Mutex<LeaseCleanup>,
    lease_review: tokio::sync::Mutex<background::LeaseReview>,
    recount: tokio::sync::Mutex<Recount>,
    reencryption: tokio::sync::Mutex<Reencryption>,
    running_tasks: background::RunningTasks,
    /// The gauges that engines have reported last.
    engine_gauges: Mutex<Vec<metrics::Key>>,

    /// Warnings of the configuration, for `sys/seal-status`.
    warnings: Mutex<Vec<String>>,
}

impl Core {
    /// Creates the vault of a node. Its requests run on the current runtime.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn new(node: Arc<dyn Node>, settings: Settings) -> Arc<Self> {
        let audit = Broker::new(settings.node_id.clone(), settings.audit.clone());
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            node,
            settings,
            runtime: tokio::runtime::Handle::current(),
            mounts: MountCache::default(),
            revocations: RecordCache::new(&REVOCATIONS_PATH),
            policies: PolicyCache::default(),
            audit_table: RecordCache::new(&AUDIT_PATH),
            cors: RecordCache::new(&CORS_PATH),
            allow_list: RecordCache::new(&ALLOW_LIST_PATH),
            rate_limits: RecordCache::new(&RATE_LIMITS_PATH),
            audit,
            rate_limiter: RateLimiter::default(),
            request_metrics: RequestMetrics::new(),
            in_flight: InFlightRequests::default(),
            single_flight: SingleFlight::default(),
            record_locks: RecordLocks::default(),
            preparation_locks: RecordLocks::default(),
            uploads: Arc::new(tokio::sync::Semaphore::new(MAX_UPLOADS)),
            lease_sweep: tokio::sync::Mutex::default(),
            lease_review: tokio::sync::Mutex::default(),
            recount: tokio::sync::Mutex::default(),
            reencryption: tokio::sync::Mutex::default(),
            running_tasks: background::RunningTasks::default(),
            engine_gauges: Mutex::default(),
            warnings: Mutex::default(),
        })
    }

    /// Drops the cached copies of changed records.
    ///
    /// Called for every applied entry, before its index is published as applied.
    pub fn invalidate(&self, changed: &[RecordKey]) {
        self.mounts.invalidate(changed);
        self.revocations.invalidate(changed);
        self.policies.invalidate(changed);
        self.audit_table.invalidate(changed);
        self.cors.invalidate(changed);
        self.allow_list.invalidate(changed);
        self.rate_limits.invalidate(changed);
        if let Some(unsealed) = self.node.unsealed() {
            unsealed.parsed.invalidate(changed);
        }
    }

    /// Replaces the warnings in the response of `sys/seal-status`.
    pub fn set_warnings(&self, warnings: Vec<String>) {
        *self.warnings.lock() = warnings;
    }

    /// Drops all caches and closes the audit devices, after the node was sealed.
    pub fn close(&self) {
        self.clear_caches();
        self.audit.close();
    }

    /// Drops all cached records.
    ///
    /// Called after the node was sealed or unsealed, and after a snapshot replaced the state. Audit
    /// devices that the new state has, too, stay open.
    pub fn clear_caches(&self) {
        self.clear_record_caches();
        self.allow_list.clear();
        self.rate_limits.clear();
        self.policies.clear();
        if let Some(unsealed) = self.node.unsealed() {
            unsealed.parsed.clear();
        }
        if let Ok(mut sweep) = self.lease_sweep.try_lock() {
            *sweep = LeaseCleanup::default();
        }
        // A step in progress finds out by its checks that the records have changed.
        if let Ok(mut reencryption) = self.reencryption.try_lock() {
            *reencryption = Reencryption::default();
        }
    }

    /// Drops the caches of the records that every request depends on.
    fn clear_record_caches(&self) {
        self.mounts.clear();
        self.revocations.clear();
        self.policies.refresh();
        self.audit_table.clear();
        self.cors.clear();
    }

    /// Refuses work that calls another system in a drill, which may have the copy of a real vault.
    fn check_may_call(&self, work: &Preparation) -> Result<(), ApiError> {
        match self.settings.in_drill && !work.is_on_cpu() {
            true => Err(ApiError::invalid("a node of a drill calls no other system")),
            false => Ok(()),
        }
    }

    /// The lease limits of mounts without their own.
    fn lease_limits(&self) -> LeaseLimits {
        LeaseLimits { default_s: self.settings.default_lease_ttl_s, max_s: self.settings.max_lease_ttl_s }
    }

    /// Returns the keys and the replica of this node.
    ///
    /// # Errors
    /// [`ApiError::Sealed`].
    fn open(&self) -> Result<(Arc<Unsealed>, Arc<dyn Consensus>), ApiError> {
        let unsealed = self.node.unsealed().ok_or(ApiError::Sealed)?;
        let replica = self.node.replica().ok_or(ApiError::Sealed)?;
        Ok((unsealed, replica))
    }

    /// Returns the name of this node in the configuration.
    pub(crate) fn node_id(&self) -> String {
        self.node.node_id()
    }

    /// Returns the barrier, for a front end that encrypts data of its own.
    ///
    /// # Errors
    /// [`ApiError::Sealed`].
    pub(crate) fn barrier(&self) -> Result<Arc<Barrier>, ApiError> {
        self.node.unsealed().map(|unsealed| Arc::clone(&unsealed.barrier)).ok_or(ApiError::Sealed)
    }

    /// Returns a record as this node has applied it, for decisions before a request runs.
    ///
    /// `None` if there is no such record, and while this node is sealed.
    fn cached_record<T: Record>(&self, cache: &RecordCache<T>) -> Result<Option<Arc<T>>, ApiError> {
        if let Some(known) = cache.cached() {
            return Ok(known);
        }
        let Ok((unsealed, replica)) = self.open() else { return Ok(None) };
        let mut txn = Transaction::begin(&unsealed.barrier, &*replica);
        cache.get(&unsealed.barrier, &mut txn)
    }
}
