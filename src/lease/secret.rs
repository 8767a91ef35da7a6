//! The leases of secrets. `docs/design/leases.md` explains their life.
//!
//! The key of a lease is the random last segment of its id. It has these records:
//!
//! - `secret-lease/<key>`: the [`SecretLease`].
//! - `mount-lease/<mount>/<key>`: what its engine needs to renew and revoke the secret.
//! - `lease/<id>`: an empty entry beside the leases of tokens, for listings and prefixes.
//! - `token-lease/<hash>/<key>`: the link from its token, until the lease ends.
//! - `irrevocable-lease/<key>`: an empty entry while its revocation keeps failing.
//! - A task of its mount, which revokes the secret.

use bincode::{Decode, Encode};

use super::path_below;
use crate::{
    barrier::MountId,
    logical::{
        ApiError, Logical,
        record::{Record, kind, record},
    },
    quota::lease_count::{COUNTED, QuotaId},
    state::{
        LeaseLimits, Transaction,
        tasks::{self, Task, TaskId},
    },
    token::{self, TokenHash, TokenRecord, TokenType, Unsealed},
};

/// First part of the name of a lease's task. The second is its key.
pub const TASK: &str = "/lease";
/// Storage folder of all leases of secrets.
pub const ALL: &str = "secret-lease";
/// Storage folder with a folder of leases for each mount.
pub const BY_MOUNT: &str = "mount-lease";
/// Storage folder with a folder of leases for each token.
pub const BY_TOKEN: &str = "token-lease";
/// Storage folder of the leases whose revocation keeps failing.
pub const IRREVOCABLE: &str = "irrevocable-lease";
/// Maximum number of leases that one transaction changes.
pub const BATCH: usize = 25;
/// Storage folder of the [`Closing`] records, by mount.
const CLOSING: &str = "mount-closing";
/// Length of a key. The last segment of the lease id of a token is longer.
const KEY_LEN: usize = 24;
/// Number of failed revocations from which a lease is listed as irrevocable, as in Vault.
const MAX_FAILURES: u32 = 6;
/// Maximum number of characters of a stored error.
const MAX_ERROR_CHARS: usize = 500;

/// What an engine decides about a new lease.
#[derive(Debug, Clone, Default, Encode, Decode)]
pub struct LeaseTerms {
    /// Lifetime in seconds. 0 means the default of the mount.
    pub ttl_s: u64,
    /// Maximum lifetime with all renewals, in seconds. 0 means that of the mount, which always applies.
    pub max_ttl_s: u64,
    /// Whether clients can renew the lease.
    pub renewable: bool,
    /// Name of the other system that has the secret, such as a connection. Empty if there is none.
    ///
    /// A server that hangs delays only the leases and tasks with its name.
    pub server: String,
}

/// The stage in the life of a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Stage {
    /// Another system may be creating the secret. No client has it.
    Pending,
    /// A client has the secret.
    Active,
    /// The secret is being revoked, since this time in milliseconds.
    Ended(u64),
}

/// The lease of a secret. All times are milliseconds of cluster time.
#[derive(Debug, Clone, Encode, Decode)]
pub struct SecretLease {
    /// The lease id: the path of the request that created it, and its key.
    pub id: String,
    /// The mount that has issued the secret.
    pub mount: MountId,
    /// The terms of its creation or last renewal.
    pub terms: LeaseTerms,
    /// Whether it is pending, active or ended.
    pub stage: Stage,
    /// Time of the creation.
    pub issued_ms: u64,
    /// Time of the last renewal.
    pub renewed_ms: Option<u64>,
    /// Time of the expiry.
    pub expires_ms: u64,
    /// Time until which the call that creates the secret may take effect. 0 once it has ended.
    pub unsettled_until_ms: u64,
    /// The token with which the lease ends. For a batch token, that is its parent.
    pub token: Option<TokenHash>,
    /// The lease count quota that counts the lease.
    pub quota: Option<QuotaId>,
    /// The last failed revocation.
    pub failure: Option<Failure>,
    /// Expiry of the batch token that has requested the secret.
    batch_expires_ms: Option<u64>,
}
record!(SecretLease);

/// A failed revocation.
#[derive(Debug, Clone, Encode, Decode)]
pub struct Failure {
    /// Its time in milliseconds.
    pub at_ms: u64,
    /// The error of the engine.
    pub error: String,
    /// Number of all failures so far.
    count: u32,
}

/// A mount issues no leases until this time, because it is being disabled or moved.
#[derive(Encode, Decode)]
struct Closing(u64);
record!(Closing);

/// Returns the key in a lease id. `None` if it is not the id of a secret's lease.
pub fn key_of(id: &str) -> Option<&str> {
    id.rsplit('/').next().filter(|key| key.len() == KEY_LEN)
}

/// Refuses new leases of a mount until `until_ms`. `None` allows them again.
pub fn set_closing(mount: MountId, until_ms: Option<u64>, txn: &mut Transaction) -> Result<(), ApiError> {
    let path = [CLOSING, &mount.to_string()];
    match until_ms {
        Some(until_ms) => txn.store(&path, &Closing(until_ms)),
        None => txn.delete(MountId::VAULT, &path),
    }
}

/// Calls `visit` for each lease in a storage folder. The transaction does not depend on them.
pub fn for_each(
    folder: &[&str],
    txn: &mut Transaction,
    mut visit: impl FnMut(SecretLease),
) -> Result<(), ApiError> {
    let mut after = None;
    loop {
        for entry in txn.more_names(MountId::VAULT, folder, &mut after, 1_000)? {
            txn.without_dependency(|txn| SecretLease::load(&entry.name, txn))?
                .into_iter()
                .for_each(&mut visit);
        }
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Ends some leases of the token with this hash, in hexadecimal. Returns whether it had any.
pub fn end_some_of_token(hash: &str, txn: &mut Transaction) -> Result<bool, ApiError> {
    let entries = txn.some_names(MountId::VAULT, &[BY_TOKEN, hash], BATCH)?;
    for entry in &entries {
        SecretLease::load(&entry.name, txn)?.map_or(Ok(()), |mut lease| lease.end(txn))?;
    }
    Ok(!entries.is_empty())
}

impl SecretLease {
    /// Creates a pending lease for a request to `path`, without a token and without a lifetime.
    pub fn new(path: &str, mount: MountId, terms: &LeaseTerms, now_ms: u64) -> Self {
        Self {
            id: format!("{}/{}", path.trim_end_matches('/'), token::random_base62(KEY_LEN)),
            mount,
            terms: terms.clone(),
            stage: Stage::Pending,
            issued_ms: now_ms,
            renewed_ms: None,
            expires_ms: now_ms,
            unsettled_until_ms: 0,
            token: None,
            quota: None,
            failure: None,
            batch_expires_ms: None,
        }
    }

    /// Makes a new lease end with the token that requests it. Fails for the last use of a token.
    pub fn bind_to(&mut self, caller: &TokenRecord, hash: Option<TokenHash>) -> Result<(), ApiError> {
        (self.token, self.batch_expires_ms) = match caller.token_type {
            TokenType::Service if caller.uses_left == 1 => {
                return Err(ApiError::invalid(
                    "Secret cannot be returned; token had one use left, so leased credentials were immediately revoked.",
                ));
            }
            TokenType::Service => (hash, None),
            TokenType::Batch => (caller.parent, caller.expires_ms),
        };
        Ok(())
    }

    /// Reads the lease with this key.
    pub fn load(key: &str, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        txn.load(&[ALL, key])
    }

    /// Reads the lease with this id.
    pub fn find(id: &str, txn: &mut Transaction) -> Result<Option<Self>, ApiError> {
        let Some(key) = key_of(id) else { return Ok(None) };
        Ok(Self::load(key, txn)?.filter(|lease| lease.id == id))
    }

    /// The last segment of the id.
    pub fn key(&self) -> &str {
        self.id.rsplit_once('/').unwrap_or_default().1
    }

    /// The path of the request that created the lease.
    pub fn path(&self) -> &str {
        self.id.rsplit_once('/').unwrap_or_default().0
    }

    /// Whether the secret is being revoked.
    pub fn has_ended(&self) -> bool {
        matches!(self.stage, Stage::Ended(_))
    }

    /// Whether listings have the lease. A restore that revokes all tokens empties them.
    pub fn is_listed(&self, txn: &mut Transaction) -> Result<bool, ApiError> {
        Ok(txn.get(MountId::VAULT, &names(&path_below(&self.id)), kind::ENGINE)?.is_some())
    }

    /// Reads the record that the engine has stored with the lease.
    pub fn secret<T: Record>(&self, txn: &mut Transaction) -> Result<T, ApiError> {
        let found = txn.load(&[BY_MOUNT, &self.mount.to_string(), self.key()])?;
        found.ok_or_else(|| ApiError::Busy("the lease was deleted meanwhile".to_owned()))
    }

    /// Sets the expiry to `increment_s` from now, within all limits. Returns the fields for the client.
    ///
    /// 0 means the lifetime in the terms. Nothing is stored.
    pub fn extend(
        &mut self,
        increment_s: u64,
        limits: LeaseLimits,
        now_ms: u64,
    ) -> Result<Logical, ApiError> {
        let first_set = |seconds: u64, other: u64| if seconds == 0 { other } else { seconds };
        let max_s = first_set(self.terms.max_ttl_s, limits.max_s).min(limits.max_s);
        let left_s = max_s.saturating_sub(now_ms.saturating_sub(self.issued_ms) / 1_000);
        if left_s == 0 {
            return Err(ApiError::invalid("past the max TTL, cannot renew"));
        }
        let asked_s = first_set(increment_s, first_set(self.terms.ttl_s, limits.default_s));
        let mut warnings = Vec::new();
        let ttl_ms = token::limit_duration("TTL", asked_s, left_s, &mut warnings).saturating_mul(1_000);
        self.expires_ms = now_ms.saturating_add(ttl_ms).min(self.batch_expires_ms.unwrap_or(u64::MAX));
        Ok(Logical {
            lease_id: self.id.clone(),
            lease_duration_s: self.expires_ms.saturating_sub(now_ms).div_ceil(1_000),
            renewable: self.terms.renewable,
            warnings,
            ..Logical::default()
        })
    }

    /// Writes the engine's record and the indexes of a new lease, if its mount and its quota permit it.
    pub fn insert(
        &mut self,
        secret: &impl Record,
        unsealed: &Unsealed,
        txn: &mut Transaction,
    ) -> Result<(), ApiError> {
        let mount = self.mount.to_string();
        if txn.load(&[CLOSING, &mount])?.is_some_and(|Closing(until_ms)| until_ms > txn.now_ms()) {
            return Err(ApiError::Busy(
                "the mount issues no leases while it is being disabled or moved".to_owned(),
            ));
        }
        self.set_quota(unsealed.leases.check_secret(self.path(), txn)?, txn)?;
        if let Some(hash) = self.token {
            put_entry(&[BY_TOKEN, &hex::encode(hash), self.key()], txn)?;
        }
        put_entry(&names(&path_below(&self.id)), txn)?;
        txn.store(&[BY_MOUNT, &mount, self.key()], secret)
    }

    /// Stores the lease as active. Its task runs when the lease, its token or an ancestor expires.
    pub fn activate(&mut self, unsealed: &Unsealed, txn: &mut Transaction) -> Result<(), ApiError> {
        let (mut due_ms, mut next) = (self.expires_ms, self.token);
        for _ in 0..=token::MAX_ANCESTORS {
            let Some(hash) = next else { break };
            let Some(token) = token::find_by_hash(hash, unsealed, txn)?.filter(|token| !token.revoked) else {
                break;
            };
            (due_ms, next) = (due_ms.min(token.expires_ms.unwrap_or(u64::MAX)), token.parent);
        }
        self.stage = Stage::Active;
        self.schedule(due_ms, txn)
    }

    /// Ends the lease for good. Its task revokes the secret at once, also after earlier failures.
    pub fn end(&mut self, txn: &mut Transaction) -> Result<(), ApiError> {
        let now_ms = txn.now_ms();
        (self.stage, self.expires_ms) = (Stage::Ended(now_ms), self.expires_ms.min(now_ms));
        self.unlink_from_token(txn)?;
        // See `is_listed`.
        put_entry(&names(&path_below(&self.id)), txn)?;
        txn.after_commit(tasks::wake);
        self.schedule(now_ms - now_ms % 1_000, txn)
    }

    /// Deletes the lease of a revoked secret. If a late call can still create that, it is revoked again.
    pub fn finish(&mut self, txn: &mut Transaction) -> Result<(), ApiError> {
        if matches!(self.stage, Stage::Ended(at_ms) if at_ms < self.unsettled_until_ms) {
            self.stage = Stage::Ended(self.unsettled_until_ms);
            return self.schedule(self.unsettled_until_ms, txn);
        }
        self.delete(txn)
    }

    /// Stores why a revocation has failed.
    pub fn record_failure(&mut self, error: &ApiError, txn: &mut Transaction) -> Result<(), ApiError> {
        let count = self.failure.as_ref().map_or(1, |last| last.count.saturating_add(1));
        let error = error.to_string().chars().take(MAX_ERROR_CHARS).collect();
        self.failure = Some(Failure { at_ms: txn.now_ms(), error, count });
        if count == MAX_FAILURES {
            put_entry(&[IRREVOCABLE, self.key()], txn)?;
        }
        self.store(txn)
    }

    /// Lets another quota count the lease. The caller stores the lease.
    pub fn set_quota(&mut self, quota: Option<QuotaId>, txn: &mut Transaction) -> Result<(), ApiError> {
        if let Some(former) = std::mem::replace(&mut self.quota, quota) {
            txn.delete(MountId::VAULT, &[COUNTED, &hex::encode(former), self.key()])?;
        }
        quota.map_or(Ok(()), |quota| put_entry(&[COUNTED, &hex::encode(quota), self.key()], txn))
    }

    /// Deletes all records of the lease. It does not revoke the secret.
    pub fn delete(&mut self, txn: &mut Transaction) -> Result<(), ApiError> {
        self.set_quota(None, txn)?;
        self.unlink_from_token(txn)?;
        Task::take(self.mount, &TaskId::of(&[TASK, self.key()]), txn)?;
        if self.failure.is_some() {
            txn.delete(MountId::VAULT, &[IRREVOCABLE, self.key()])?;
        }
        txn.delete(MountId::VAULT, &names(&path_below(&self.id)))?;
        txn.delete(MountId::VAULT, &[BY_MOUNT, &self.mount.to_string(), self.key()])?;
        txn.delete(MountId::VAULT, &[ALL, self.key()])
    }

    /// Stores the lease, and sets the time of its task.
    pub fn schedule(&self, at_ms: u64, txn: &mut Transaction) -> Result<(), ApiError> {
        let mut task = Task::new(at_ms, vec![TASK.to_owned(), self.key().to_owned()], txn.now_ms());
        // Without a server, too, many leases must not delay the other tasks of the mount.
        task.queue = Some(self.terms.server.clone());
        task.schedule(self.mount, txn)?;
        self.store(txn)
    }

    /// Stores the lease. Its task keeps its time.
    pub fn store(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        txn.store(&[ALL, self.key()], self)
    }

    fn unlink_from_token(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        self.token
            .map_or(Ok(()), |hash| txn.delete(MountId::VAULT, &[BY_TOKEN, &hex::encode(hash), self.key()]))
    }
}

fn put_entry(path: &[&str], txn: &mut Transaction) -> Result<(), ApiError> {
    txn.put(MountId::VAULT, path, kind::ENGINE, Vec::new())
}

fn names(path: &[String]) -> Vec<&str> {
    path.iter().map(String::as_str).collect()
}
