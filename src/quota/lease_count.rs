//! Lease count quotas (`sys/quotas/lease-count`), which limit the number of tokens and leased secrets.
//!
//! A token that a quota counts has a record in the folder of that quota. It is written and deleted
//! together with the other records of the token. The state knows the number of records in a folder,
//! so the count is exact and cheap to read, and two new tokens do not conflict. Tokens that are
//! being created are counted in the leader's memory.

use std::{collections::HashMap, sync::Arc};

use bincode::{Decode, Encode};
use keystead_limits::LogRateLimiter;
use keystead_storage::{RecordKey, Version};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::json;

use super::{
    MAX_QUOTAS,
    rate_limit::{duplicate_scope, too_many_quotas},
    scope::{Scope, ScopeFields, most_specific},
};
use crate::{
    barrier::MountId,
    logical::{ApiError, HandlerResult, ResponseBody, json, record::record},
    secret::random_array,
    state::{MountTable, Transaction, record_key},
    token::{TokenHash, TokenRecord, TokenType},
};

/// Path of the record with all lease count quotas.
const LEASE_QUOTAS_PATH: [&str; 1] = ["lease-quotas"];
/// Storage folder with a record for each token that a lease count quota counts, sorted by quota.
pub const COUNTED: &str = "lease-counted";

/// Random id of a lease count quota, and name of its subfolder.
pub type QuotaId = [u8; 8];

/// All lease count quotas of the vault.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LeaseQuotas {
    pub(crate) quotas: Vec<LeaseQuota>,
    /// The restore generation of the state when the ids were chosen. Each restore increases it.
    /// A restored snapshot may not contain the tokens that were counted, so the quotas get new ids,
    /// and all tokens are counted again.
    pub(crate) generation: u32,
    /// Whether every existing token is counted by the quota that applies to it.
    pub(crate) up_to_date: bool,
}
record!(LeaseQuotas, LEASE_QUOTAS);

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
/// A lease count quota: limits the number of tokens, for example those of one auth method.
pub(crate) struct LeaseQuota {
    id: QuotaId,
    name: String,
    scope: Scope,
    max_leases: u64,
}

impl LeaseQuotas {
    fn load(txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        txn.load(&LEASE_QUOTAS_PATH)
    }

    pub(crate) fn store(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        txn.store(&LEASE_QUOTAS_PATH, self)
    }

    /// Returns the same quotas with new ids, because a restore has replaced the state.
    pub(crate) fn with_new_ids(&self, generation: u32) -> Self {
        let quotas = self.quotas.iter().map(|quota| LeaseQuota { id: new_quota_id(), ..quota.clone() });
        Self { quotas: quotas.collect(), generation, up_to_date: false }
    }

    /// Whether there is a quota with this id, given in hexadecimal.
    pub(crate) fn contains(&self, id: &str) -> bool {
        self.quotas.iter().any(|quota| hex::encode(quota.id) == id)
    }

    fn applicable(&self, record: &TokenRecord) -> Option<&LeaseQuota> {
        // Root tokens are unlimited, so that an operator can always solve a problem.
        if record.is_root() {
            return None;
        }
        most_specific(&self.quotas, |quota| &quota.scope, &record.path, record.login_role())
    }

    /// Returns the id of the quota that counts the leases of the secrets from `path`.
    pub(crate) fn quota_for_secret(&self, path: &str) -> Option<QuotaId> {
        most_specific(&self.quotas, |quota| &quota.scope, path, None).map(|quota| quota.id)
    }

    /// Returns the id of the quota that counts a token. `None` if no quota applies to the token.
    /// It is also `None` if the auth method is disabled, which makes the token invalid.
    pub(crate) fn quota_for(&self, record: &TokenRecord, mounts: &MountTable) -> Option<QuotaId> {
        if record.mount.is_some_and(|mount| !mounts.has_auth(mount, &record.path)) {
            return None;
        }
        self.applicable(record).map(|quota| quota.id)
    }
}

/// Number of tokens under each quota whose transactions have not ended.
type PendingTokens = Arc<Mutex<HashMap<QuotaId, u64>>>;

/// Enforces lease count quotas when tokens are created.
#[derive(Default)]
pub struct LeaseCounter {
    cached: Mutex<Option<CachedQuotas>>,
    pending: PendingTokens,
}

#[derive(Clone)]
struct CachedQuotas {
    key: RecordKey,
    version: Option<Version>,
    /// `None` if the record does not exist.
    quotas: Option<Arc<LeaseQuotas>>,
}

/// Counts a new token for its quota while its transaction is in progress, until this is dropped.
pub struct PendingToken {
    quota: QuotaId,
    pending: PendingTokens,
}

impl Drop for PendingToken {
    fn drop(&mut self) {
        let mut pending = self.pending.lock();
        if let Some(count) = pending.remove(&self.quota)
            && count > 1
        {
            pending.insert(self.quota, count - 1);
        }
    }
}

impl LeaseCounter {
    /// Returns all lease count quotas. The transaction fails if they change before it commits.
    pub(crate) fn quotas(&self, txn: &mut Transaction) -> Result<Option<Arc<LeaseQuotas>>, ApiError> {
        let cached = self.cached.lock().clone();
        if let Some(cached) = cached
            && !txn.has_written(&cached.key)
            && txn.version(&cached.key)? == cached.version
        {
            return Ok(cached.quotas);
        }
        let key = record_key(txn.barrier(), MountId::VAULT, &LEASE_QUOTAS_PATH)?;
        let version = txn.version(&key)?;
        let quotas = LeaseQuotas::load(txn)?.map(Arc::new);
        if !txn.has_written(&key) {
            *self.cached.lock() = Some(CachedQuotas { key, version, quotas: quotas.clone() });
        }
        Ok(quotas)
    }

    /// Checks that a quota permits a new token. Returns the id of the quota if it counts the token.
    /// Batch tokens are limited but not counted.
    ///
    /// # Errors
    /// [`ApiError::TooManyLeases`] if the quota is exceeded.
    pub fn check(&self, record: &TokenRecord, txn: &mut Transaction) -> Result<Option<QuotaId>, ApiError> {
        let Some(quotas) = self.quotas(txn)? else { return Ok(None) };
        let Some(quota) = quotas.applicable(record) else { return Ok(None) };
        self.admit(quota, &record.path, record.token_type != TokenType::Batch, txn)
    }

    /// Like [`check`](Self::check), for the lease of a secret from `path`.
    pub fn check_secret(&self, path: &str, txn: &mut Transaction) -> Result<Option<QuotaId>, ApiError> {
        let Some(all) = self.quotas(txn)? else { return Ok(None) };
        let Some(quota) = most_specific(&all.quotas, |quota| &quota.scope, path, None) else {
            return Ok(None);
        };
        self.admit(quota, path, true, txn)
    }

    fn admit(
        &self,
        quota: &LeaseQuota,
        path: &str,
        is_counted: bool,
        txn: &mut Transaction,
    ) -> Result<Option<QuotaId>, ApiError> {
        let mut pending = self.pending.lock();
        let creating = pending.get(&quota.id).copied().unwrap_or(0);
        // A token that was just written may be counted twice for a moment. None is missed.
        if count(quota.id, txn)?.saturating_add(creating) >= quota.max_leases {
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                let max_leases = quota.max_leases;
                tracing::warn!(
                    quota = quota.name,
                    max_leases,
                    times,
                    "refused new leases: a lease count quota is exceeded"
                );
            }
            metrics::counter!("keystead_quota_lease_count_violations_total", "name" => quota.name.clone())
                .increment(1);
            return Err(ApiError::TooManyLeases { path: path.to_owned() });
        }
        if !is_counted {
            return Ok(None);
        }
        pending.insert(quota.id, creating + 1);
        drop(pending);
        txn.hold(PendingToken { quota: quota.id, pending: Arc::clone(&self.pending) });
        Ok(Some(quota.id))
    }
}

fn new_quota_id() -> QuotaId {
    random_array()
}

fn count(quota: QuotaId, txn: &Transaction) -> Result<u64, ApiError> {
    txn.count(MountId::VAULT, &[COUNTED, &hex::encode(quota)])
}

/// Path of the record by which a quota counts the token with this hash.
pub fn counted_path(quota: QuotaId, hash: &TokenHash) -> Vec<String> {
    vec![COUNTED.to_owned(), hex::encode(quota), hex::encode(hash)]
}

/// The fields of a lease count quota, besides its scope.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(crate) struct LeaseCountFields {
    /// Maximum number of leases.
    max_leases: u64,
}

/// Returns all lease count quotas, and the position of the one with this name.
fn find(name: &str, txn: &mut Transaction) -> Result<(LeaseQuotas, Option<usize>), ApiError> {
    let stored = LeaseQuotas::load(txn)?;
    let none = || LeaseQuotas { quotas: Vec::new(), generation: txn.generation(), up_to_date: true };
    let all = stored.unwrap_or_else(none);
    let found = all.quotas.iter().position(|quota| quota.name == name);
    Ok((all, found))
}

/// Responds with the names of the lease count quotas.
pub(crate) fn list(txn: &mut Transaction) -> HandlerResult {
    let quotas = LeaseQuotas::load(txn)?.into_iter().flat_map(|all| all.quotas);
    ResponseBody::keys(quotas.map(|quota| quota.name).collect())
}

/// Responds with a lease count quota and its count.
pub(crate) fn read(name: &str, txn: &mut Transaction) -> HandlerResult {
    let (all, found) = find(name, txn)?;
    quota_response(&all.quotas[found.ok_or(ApiError::NotFound)?], all.up_to_date, txn)
}

/// Deletes a lease count quota.
pub(crate) fn delete(name: &str, txn: &mut Transaction) -> HandlerResult {
    if let (mut all, Some(at)) = find(name, txn)? {
        all.quotas.remove(at);
        all.up_to_date = false;
        all.store(txn)?;
    }
    Ok(ResponseBody::NoContent)
}

/// Creates or changes a lease count quota.
pub(crate) fn write(
    name: &str,
    LeaseCountFields { max_leases }: LeaseCountFields,
    scope: &ScopeFields,
    mounts: &MountTable,
    txn: &mut Transaction,
) -> HandlerResult {
    let (mut all, found) = find(name, txn)?;
    if max_leases == 0 {
        return Err(ApiError::invalid("'max_leases' is invalid: it must be positive"));
    }
    let scope = Scope::parse(scope, mounts)?;
    if let Some(other) = all.quotas.iter().find(|other| other.name != name && other.scope == scope) {
        return Err(duplicate_scope(&other.name));
    }
    match found {
        Some(at) => {
            let quota = &mut all.quotas[at];
            if quota.scope != scope {
                all.up_to_date = false;
            }
            (quota.scope, quota.max_leases) = (scope, max_leases);
        }
        None if all.quotas.len() == MAX_QUOTAS => return Err(too_many_quotas()),
        None => {
            all.quotas.push(LeaseQuota { id: new_quota_id(), name: name.to_owned(), scope, max_leases });
            all.up_to_date = false;
        }
    }
    all.quotas.sort_by(|a, b| a.name.cmp(&b.name));
    all.store(txn)?;
    Ok(ResponseBody::NoContent)
}

fn quota_response(quota: &LeaseQuota, up_to_date: bool, txn: &Transaction) -> HandlerResult {
    let response = json!({
        "counter": count(quota.id, txn)?,
        "inheritable": quota.scope.path().is_empty(),
        "max_leases": quota.max_leases,
        "name": quota.name,
        "path": quota.scope.path(),
        "role": quota.scope.role(),
        "type": "lease-count",
    });
    let warning = "Quotas have changed. Existing leases are still being counted.";
    let warnings = if up_to_date { Vec::new() } else { vec![warning.to_owned()] };
    Ok(ResponseBody::data(json::into_object(response)).with_warnings(warnings))
}

/// Updates the paths of lease count quotas after a mount was moved from `from` to `to`.
pub(crate) fn rename_mount_in_quotas(from: &str, to: &str, txn: &mut Transaction) -> Result<(), ApiError> {
    let Some(mut all) = LeaseQuotas::load(txn)? else { return Ok(()) };
    let mut moved = false;
    for quota in &mut all.quotas {
        moved |= quota.scope.rename_mount(from, to);
    }
    if moved { all.store(txn) } else { Ok(()) }
}

/// Requests that all tokens are counted again, because an auth method was enabled or disabled.
///
/// # Errors
/// [`ApiError`] if the quotas cannot be read or written.
pub fn request_recount(txn: &mut Transaction) -> Result<(), ApiError> {
    match LeaseQuotas::load(txn)? {
        Some(all) if !all.quotas.is_empty() => LeaseQuotas { up_to_date: false, ..all }.store(txn),
        _ => Ok(()),
    }
}
