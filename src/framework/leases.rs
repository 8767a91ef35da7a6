//! How an engine issues a secret with a lease. `docs/design/leases.md` explains the steps.

use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::{Instant, sleep_until};

use super::{EngineRequest, MountView};
use crate::{
    lease::secret::{self, LeaseTerms, SecretLease, Stage},
    logical::{ApiError, HandlerResult, Logical, ResponseBody, record::Record},
    state::{Preparation, Transaction, blocking_if},
    token::token_hash,
};

/// Time from the intent until the call that creates a secret is cancelled.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Time from the intent until a cancelled call has no more effect, in milliseconds.
pub const SETTLE_MS: u64 = 90_000;

/// A function that says whether a lease and its token are valid.
pub type LeaseCheck<'a> = &'a (dyn Fn(&SecretLease, &mut Transaction) -> Result<bool, ApiError> + Sync);

/// Why another system has not created a secret. The client gets the error inside.
#[derive(Debug, Clone)]
pub enum CallError {
    /// Nothing has changed, for example without a connection. The lease is deleted.
    NoEffect(ApiError),
    /// The call has ended, and may have done a part of its work. The lease is revoked.
    Failed(ApiError),
    /// The call may still be running. The lease is revoked now, and again when that is impossible.
    Unknown(ApiError),
}

/// A secret that another system has created.
#[derive(Clone)]
pub struct Created<R> {
    /// The data of the response.
    pub data: Map<String, Value>,
    /// The warnings of the response.
    pub warnings: Vec<String>,
    /// What the call has learned for the revocation. It replaces the record of the pending lease.
    pub secret: Option<R>,
}

/// The key of a pending lease, and the result of its call.
#[derive(Clone)]
struct Creation<R>(String, Result<Created<R>, CallError>);

impl MountView<'_> {
    /// Returns `data` with a new lease, for a secret that this transaction creates.
    ///
    /// `secret` is what the engine needs to renew and revoke it: see [`leased`](Self::leased).
    pub fn lease(
        &mut self,
        request: &EngineRequest<'_>,
        terms: &LeaseTerms,
        secret: &impl Record,
        data: Map<String, Value>,
    ) -> HandlerResult {
        let lease = self.new_lease(request, terms, secret)?;
        self.issue(request, lease, data)
    }

    /// Like [`lease`](Self::lease), for a secret that the future of `create` makes in another system.
    ///
    /// It commits a pending lease, awaits the future once, and runs the handler again. That run
    /// ignores its arguments, and responds with the future's data. The future is dropped after 30
    /// seconds, and the other system must give up its work within 60 more.
    pub fn lease_after_call<R, F>(
        &mut self,
        request: &EngineRequest<'_>,
        terms: &LeaseTerms,
        secret: &R,
        create: impl FnOnce(&SecretLease) -> F,
    ) -> HandlerResult
    where
        R: Record + Clone + Send + Sync + 'static,
        F: Future<Output = Result<Created<R>, CallError>> + Send + 'static,
    {
        if let Some(response) = self.complete_lease::<R>(request) {
            return response;
        }
        self.begin_external_change()?;
        let mut lease = self.new_lease(request, terms, secret)?;
        lease.extend(0, request.limits, self.now_ms())?;
        lease.unsettled_until_ms = self.now_ms() + SETTLE_MS;
        lease.schedule(lease.unsettled_until_ms, self.txn)?;
        let (key, call) = (lease.key().to_owned(), call_until(Instant::now() + CALL_TIMEOUT, create(&lease)));
        let call = Preparation::new(async { Ok(Creation(key, call.await)) }).at(&terms.server);
        Err(self.txn.commit_and_call(self.mount.id, call))
    }

    /// Returns the response in the run after [`lease_after_call`](Self::lease_after_call).
    ///
    /// A handler that calls it first stores the result even if its role was deleted meanwhile.
    pub fn complete_lease<R: Record + Clone + 'static>(
        &mut self,
        request: &EngineRequest<'_>,
    ) -> Option<HandlerResult> {
        self.try_prepared::<Creation<R>>().map(|creation| self.complete(request, creation))
    }

    /// Checks that the secret of a lease may be renewed or revoked now.
    pub fn begin_lease_change(&mut self, lease: &SecretLease) -> Result<(), ApiError> {
        // The result of a call that has ended is still stored.
        if lease.terms.server.is_empty() || self.txn.is_prepared(self.mount.id) {
            return Ok(());
        }
        self.begin_external_change()
    }

    /// Whether a lease with this server may have a record that `matches`. It reads all leases of the mount.
    pub fn has_leases_at<T: Record>(
        &mut self,
        server: &str,
        matches: impl Fn(T) -> bool,
    ) -> Result<bool, ApiError> {
        let (folder, mut leases) = ([secret::BY_MOUNT, &self.mount.id.to_string()], Vec::new());
        blocking_if(true, || {
            secret::for_each(&folder, self.txn, |lease| {
                leases.extend((lease.terms.server == server).then_some(lease))
            })?;
            Ok(leases.iter().any(|lease| {
                self.txn.without_dependency(|txn| lease.secret::<T>(txn)).ok().is_none_or(&matches)
            }))
        })
    }

    /// Reads a lease of the mount, in any stage.
    pub fn find_lease(&mut self, lease_id: &str) -> Result<Option<SecretLease>, ApiError> {
        Ok(SecretLease::find(lease_id, self.txn)?.filter(|lease| lease.mount == self.mount.id))
    }

    /// Reads the record that the engine has stored with a lease.
    pub fn leased<T: Record>(&mut self, lease: &SecretLease) -> Result<T, ApiError> {
        lease.secret(self.txn)
    }

    /// Replaces the record that the engine has stored with a lease.
    pub fn set_leased(&mut self, lease: &SecretLease, secret: &impl Record) -> Result<(), ApiError> {
        self.txn.store(&[secret::BY_MOUNT, &lease.mount.to_string(), lease.key()], secret)
    }

    /// Whether a lease is valid now. Its secret is revoked only a moment after its end.
    pub fn is_lease_valid(&mut self, request: &EngineRequest<'_>, lease_id: &str) -> Result<bool, ApiError> {
        let found = SecretLease::find(lease_id, self.txn)?.zip(request.lease_check);
        found.map_or(Ok(false), |(lease, check)| check(&lease, self.txn))
    }

    /// Whether a lease was issued [before the latest recovery](Self::is_before_recovery).
    pub fn is_lease_before_recovery(&mut self, lease_id: &str) -> Result<bool, ApiError> {
        SecretLease::find(lease_id, self.txn)?
            .map_or(Ok(false), |lease| self.is_before_recovery(lease.issued_ms))
    }

    fn new_lease(
        &mut self,
        request: &EngineRequest<'_>,
        terms: &LeaseTerms,
        secret: &impl Record,
    ) -> Result<SecretLease, ApiError> {
        let mut lease =
            SecretLease::new(request.original.path.as_str(), request.mount.id, terms, self.now_ms());
        if let Some(caller) = request.caller {
            let token = request.original.token.as_ref();
            lease.bind_to(caller, token.and_then(|token| token_hash(&request.unsealed.token_key, token)))?;
        }
        lease.insert(secret, request.unsealed, self.txn)?;
        Ok(lease)
    }

    /// Stores the result of the call of a pending lease.
    fn complete(
        &mut self,
        request: &EngineRequest<'_>,
        Creation(key, result): Creation<impl Record>,
    ) -> HandlerResult {
        let revoked = || ApiError::invalid("the lease was revoked while its secret was being created");
        let mut lease = SecretLease::load(&key, self.txn)?.ok_or_else(revoked)?;
        if !matches!(result, Err(CallError::Unknown(_))) {
            lease.unsettled_until_ms = 0;
        }
        let error = match result {
            Ok(created) if lease.stage == Stage::Pending => {
                if let Some(secret) = &created.secret {
                    self.set_leased(&lease, secret)?;
                }
                return Ok(self.issue(request, lease, created.data)?.with_warnings(created.warnings));
            }
            Ok(_) => lease.end(self.txn).map(|()| revoked())?,
            Err(CallError::NoEffect(error)) => lease.delete(self.txn).map(|()| error)?,
            Err(CallError::Failed(error) | CallError::Unknown(error)) => {
                lease.end(self.txn).map(|()| error)?
            }
        };
        self.keep_writes();
        Err(error)
    }

    fn issue(
        &mut self,
        request: &EngineRequest<'_>,
        mut lease: SecretLease,
        data: Map<String, Value>,
    ) -> HandlerResult {
        let fields = lease.extend(0, request.limits, self.now_ms())?;
        lease.activate(request.unsealed, self.txn)?;
        let engine = request.mount.engine.clone();
        self.after_commit(move || {
            metrics::counter!("keystead_secret_leases_issued_total", "engine" => engine).increment(1);
        });
        Ok(ResponseBody::Logical(Logical { data: Some(data), ..fields }))
    }
}

/// Awaits a call. It makes no further step after the deadline, also in a process that was paused.
pub async fn call_until<T>(
    deadline: Instant,
    call: impl Future<Output = Result<T, CallError>>,
) -> Result<T, CallError> {
    let (mut call, mut timer) = (Box::pin(call), Box::pin(sleep_until(deadline)));
    std::future::poll_fn(|context| {
        if timer.as_mut().poll(context).is_pending() && Instant::now() < deadline {
            return call.as_mut().poll(context);
        }
        let text = "the other server did not create the secret in time; check that server, and try again";
        Err(CallError::Unknown(ApiError::Internal(text.to_owned()))).into()
    })
    .await
}
