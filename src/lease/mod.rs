//! Leases: when tokens expire, and how they are revoked by prefix. [`secret`] has those of secrets.
//!
//! Each lease has a record at `lease/<path of the request that created it>/<id>`, so that all
//! leases of a path can be listed and revoked together. Another record, `due/<minute>/<id>`, says
//! when it expires. The leader reads the records of past minutes in the background. If a token was
//! renewed meanwhile, its record moves to the new minute, so a renewal itself is a single write.
//! The leases are never loaded as a whole, not even after an election.
//!
//! Revoking a prefix is a single small write, too: a `Revocation` invalidates all tokens that were
//! created below the prefix until then. Their records are deleted in the background.

pub mod secret;

use std::collections::BTreeMap;

use bincode::{Decode, Encode};
use keystead_storage::{Child, EncryptedState, FolderKey, RecordKey};

use self::secret::{SecretLease, Stage};
use super::{
    logical::record::record,
    token::{self, TokenHash, TokenRecord, Unsealed},
};
use crate::{
    barrier::MountId,
    logical::{ApiError, HandlerResult, ResponseBody},
    state::{Transaction, storage_error, tasks},
};

/// The name of the policy of wrapping tokens.
pub const WRAPPING_POLICY: &str = "response-wrapping";
/// Storage path of the record with the revoked path prefixes ([`Revocations`]).
pub const REVOCATIONS_PATH: [&str; 1] = ["revocations"];
/// The path of the record with the first minute that is not completely processed.
const PROGRESS_PATH: [&str; 1] = ["due-swept"];
/// Maximum number of revoked prefixes whose leases are being deleted.
const MAX_REVOCATIONS: usize = 1_024;
/// Maximum size of the revoked prefixes that are kept after their leases were deleted. They also
/// invalidate batch tokens, which have no records. That is enough for about 4,000.
const MAX_CLEARED_BYTES: usize = 256 << 10;
/// Maximum number of leases that a transaction revokes.
const MAX_LEASES: usize = 25;
/// Number of transactions at a time, by the minimum delay in minutes. More of them slow down other
/// writes, but clients must not create leases faster than the leader can delete them.
const PARALLEL_TRANSACTIONS: [(u64, usize); 4] = [(5, 64), (3, 32), (2, 16), (1, 4)];
/// Maximum number of revoked tokens of which a step deletes children or cubbyhole secrets.
const MAX_REVOKED_TOKENS: usize = 64;
/// Maximum number of minutes that a step processes.
const MAX_MINUTES: u64 = 5_000;
/// The progress is stored after this number of minutes even if no lease has expired.
const STORE_INTERVAL_MINUTES: u64 = 1_440;
/// Maximum number of leases that a step reads below a revoked prefix.
const MAX_READS: usize = 500;

/// What expires with a lease.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Lease {
    /// A token.
    Token(TokenHash),
}
record!(Lease, LEASE);

/// An entry of the expiry index: the lease that is due in the minute of its folder.
#[derive(Encode, Decode)]
pub struct DueLease(pub Lease);
record!(DueLease, DUE);

/// The first minute that is not completely processed.
#[derive(Encode, Decode)]
struct FirstMinute(u64);
record!(FirstMinute, DUE);

/// Followed by the id of an auth method, this stands for the method instead of a path prefix. The
/// path of a request cannot contain it.
const METHOD_PREFIX: &str = "auth//";

/// Followed by a prefix, this revokes only batch tokens. It replaces revocations that are forgotten.
const BATCH_PREFIX: &str = "batch//";

/// A revoked prefix.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
struct Revocation {
    prefix: String,
    at_ms: u64,
    /// Whether the records of all leases below the prefix are deleted.
    cleared: bool,
}

/// The revoked path prefixes that can still invalidate a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Revocations(Vec<Revocation>);
record!(Revocations, REVOCATIONS);

impl Revocations {
    /// Creates a list that revokes all tokens created until `at_ms`.
    ///
    /// None of them may have a record.
    pub fn all_tokens(at_ms: u64) -> Self {
        Self(vec![Revocation { prefix: "auth".to_owned(), at_ms, cleared: true }])
    }

    /// Returns the stored list, in which all tokens created until `at_ms` are revoked, too.
    ///
    /// Their records and leased secrets are deleted later.
    pub fn with_all_tokens(at_ms: u64, txn: &mut Transaction) -> Result<Self, ApiError> {
        let mut all = Self::load(txn)?;
        all.0.retain(|ended| ended.prefix != "auth");
        all.0.push(Revocation { prefix: "auth".to_owned(), at_ms, cleared: false });
        Ok(all)
    }

    /// Whether the revocation of a path prefix invalidates a token created at this path and time.
    pub fn covers(&self, path: &str, created_ms: u64) -> bool {
        self.0.iter().any(|ended| created_ms <= ended.at_ms && is_below(path, &ended.prefix))
    }

    /// Whether a token of an auth method is revoked because the method was disabled or moved since.
    pub fn covers_method(&self, method: MountId, created_ms: u64) -> bool {
        let ended = self.0.iter().filter(|ended| created_ms <= ended.at_ms);
        ended.filter_map(|ended| ended.prefix.strip_prefix(METHOD_PREFIX)).any(|id| id == method.to_string())
    }

    /// Whether a batch token is as old as a revocation that is no longer stored.
    pub fn covers_batch(&self, path: &str, created_ms: u64) -> bool {
        let ended = self.0.iter().filter(|ended| created_ms <= ended.at_ms);
        ended.filter_map(|ended| ended.prefix.strip_prefix(BATCH_PREFIX)).any(|prefix| is_below(path, prefix))
    }

    /// Notes that the records below a prefix are deleted. The prefix is removed, unless it can
    /// invalidate batch tokens.
    fn clear(&mut self, at: usize) {
        match is_below(&self.0[at].prefix, "auth") {
            true => self.0[at].cleared = true,
            false => drop(self.0.remove(at)),
        }
        self.forget_oldest();
    }

    /// Makes room without reviving a token: older batch tokens end with a forgotten revocation.
    ///
    /// The mount with most revocations loses its oldest one, so a client cannot end the tokens of others.
    fn forget_oldest(&mut self) {
        loop {
            let mut bytes = BTreeMap::<&str, usize>::new();
            for ended in self.0.iter().filter(|ended| ended.cleared) {
                *bytes.entry(wider_prefix(&ended.prefix)).or_default() += ended.prefix.len() + 24;
            }
            let is_full = bytes.values().sum::<usize>() > MAX_CLEARED_BYTES;
            let Some((wider, _)) = bytes.into_iter().max_by_key(|(_, bytes)| *bytes).filter(|_| is_full)
            else {
                return;
            };
            let prefix = format!("{BATCH_PREFIX}{wider}");
            let can_go = |ended: &Revocation| {
                ended.cleared && ended.prefix != prefix && wider_prefix(&ended.prefix) == wider
            };
            let Some(oldest) = self.0.iter().position(can_go) else { return };
            let at_ms = self.0.remove(oldest).at_ms;
            match self.0.iter_mut().find(|ended| ended.prefix == prefix) {
                Some(known) => known.at_ms = known.at_ms.max(at_ms),
                None => self.0.push(Revocation { prefix, at_ms, cleared: true }),
            }
        }
    }

    fn load(txn: &mut Transaction) -> Result<Self, ApiError> {
        Ok(txn.load(&REVOCATIONS_PATH)?.unwrap_or_default())
    }

    fn store(&self, txn: &mut Transaction) -> Result<(), ApiError> {
        txn.store(&REVOCATIONS_PATH, self)
    }
}

/// Revokes all tokens of an auth method that is disabled or moved.
///
/// They stay revoked if a restored snapshot contains the method.
pub(crate) fn revoke_method(method: MountId, txn: &mut Transaction) -> Result<(), ApiError> {
    let mut all = Revocations::load(txn)?;
    // The records of these tokens expire as usual.
    all.0.push(Revocation { prefix: format!("{METHOD_PREFIX}{method}"), at_ms: txn.now_ms(), cleared: true });
    all.forget_oldest();
    all.store(txn)
}

/// Undoes the last [`revoke_method`] because the auth method is restored.
pub(crate) fn restore_method(method: MountId, txn: &mut Transaction) -> Result<(), ApiError> {
    let mut all = Revocations::load(txn)?;
    let prefix = format!("{METHOD_PREFIX}{method}");
    if let Some(at) = all.0.iter().rposition(|ended| ended.prefix == prefix) {
        all.0.remove(at);
        all.store(txn)?;
    }
    Ok(())
}

/// Returns `auth/NAME` for a prefix below it, and `auth` for any other revocation.
fn wider_prefix(prefix: &str) -> &str {
    match prefix.strip_prefix("auth/").and_then(|below| below.split('/').next()) {
        None | Some("") => "auth",
        Some(name) => &prefix[.."auth/".len() + name.len()],
    }
}

/// Whether a path is `prefix` itself, or in that folder.
pub(crate) fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the lease id of a token. It contains the hash of the token, which is not secret.
pub fn token_lease_id(path: &str, hash: &TokenHash) -> String {
    format!("{}/h{}", path.trim_end_matches('/'), hex::encode(hash))
}

/// Returns the storage path of a lease, or of the folder with the leases below a prefix.
pub fn path_below(id: &str) -> Vec<String> {
    let segments = id.split('/').filter(|segment| !segment.is_empty()).map(str::to_owned);
    std::iter::once("lease".to_owned()).chain(segments).collect()
}

/// Returns the minute in which a lease expires, counted since the Unix epoch.
pub fn due_minute(expires_ms: u64) -> u64 {
    expires_ms / 60_000
}

/// Returns the storage path of the record from which the leader knows when a token expires.
pub fn due_path(minute: u64, hash: &TokenHash) -> Vec<String> {
    vec!["due".to_owned(), format!("{minute:010}"), hex::encode(hash)]
}

/// Returns the storage path of a wrapped response. `hash` is that of its wrapping token.
pub fn wrapped_path(hash: &TokenHash) -> Vec<String> {
    vec!["wrapped".to_owned(), hex::encode(hash)]
}

/// Deletes expired and revoked leases on the leader, and remembers its position among them.
///
/// A new leader continues from the last stored minute.
#[derive(Default)]
pub struct LeaseCleanup {
    position: Option<ExpiryPosition>,
    walk: Option<PrefixPosition>,
}

/// The position among the minutes with expiring leases.
struct ExpiryPosition {
    /// The next minute to process.
    next: u64,
    /// The last processed lease of this minute.
    after: Option<Child>,
    /// The minute that is stored.
    stored: u64,
}

/// The position among the leases below a revoked prefix.
struct PrefixPosition {
    revocation: Revocation,
    pending: Vec<(FolderKey, Option<Child>)>,
}

impl LeaseCleanup {
    /// Returns transactions that delete some expired or revoked leases, and whether more remain.
    ///
    /// The caller commits the transactions. `begin` starts one.
    pub(crate) fn next(
        &mut self,
        unsealed: &Unsealed,
        state: &dyn EncryptedState,
        begin: impl Fn() -> Transaction,
    ) -> Result<(Vec<Transaction>, bool), ApiError> {
        let mut txn = begin();
        let mut others = Vec::new();
        let revoked = token::revoked_with_data(&txn, MAX_REVOKED_TOKENS)?;
        for name in &revoked {
            let mut other = begin();
            token::delete_revoked(name, &mut other)?;
            others.push(other);
        }
        let mut expired = Vec::new();
        let mut found = revoke_expired(&mut self.position, &mut txn, &begin, &mut expired)?;
        others.append(&mut expired);
        others.push(txn);
        // Expiry can go on without end under load, so it must not keep revoked prefixes waiting.
        let mut txn = begin();
        found |= revoke_prefix_leases(&mut self.walk, unsealed, state, &mut txn)?;
        others.push(txn);
        others.retain(|txn| txn.write_count() > 0);
        Ok((others, found || !revoked.is_empty()))
    }

    /// Starts again with the leases below a revoked prefix, because a transaction failed.
    pub(crate) fn restart_walk(&mut self) {
        self.walk = None;
    }
}

/// Returns the lease of a token by its id, such as `auth/userpass/login/x/h..`.
pub(crate) fn find(id: &str, txn: &mut Transaction) -> Result<Option<Lease>, ApiError> {
    let path = path_below(id);
    if path.last().and_then(|name| secret::key_of(name)).is_some() { Ok(None) } else { txn.load(&path) }
}

/// Handles `sys/leases/revoke-prefix`: revokes a lease, or all leases below a prefix.
pub(crate) fn revoke_prefix(prefix: &str, txn: &mut Transaction) -> HandlerResult {
    if prefix.is_empty() {
        return Err(ApiError::invalid("missing prefix after revoke-prefix/"));
    }
    txn.mark_delete();
    if let Some(Lease::Token(hash)) = find(prefix, txn)?
        && let Some(record) = txn.load(&["token", &hex::encode(hash)])?
    {
        token::revoke(txn, hash, &record)?;
    }
    SecretLease::find(prefix, txn)?.map_or(Ok(()), |mut lease| lease.end(txn))?;
    revoke_below(prefix, txn)?;
    Ok(ResponseBody::NoContent)
}

/// Revokes all tokens and secrets that were created below a path prefix until now.
///
/// Their records are deleted later.
pub(crate) fn revoke_below(prefix: &str, txn: &mut Transaction) -> Result<(), ApiError> {
    let mut all = Revocations::load(txn)?;
    all.0.retain(|ended| ended.prefix != prefix);
    if all.0.iter().filter(|ended| !ended.cleared).count() >= MAX_REVOCATIONS {
        return Err(ApiError::Busy(
            "the leases of other prefixes are still being deleted; try again".to_owned(),
        ));
    }
    all.0.push(Revocation { prefix: prefix.to_owned(), at_ms: txn.now_ms(), cleared: false });
    txn.after_commit(tasks::wake);
    all.store(txn)
}

/// Revokes leases that expired in past minutes. Returns whether there may be more. If many are
/// overdue, adds further transactions to `others`.
fn revoke_expired(
    position: &mut Option<ExpiryPosition>,
    txn: &mut Transaction,
    begin: impl Fn() -> Transaction,
    others: &mut Vec<Transaction>,
) -> Result<bool, ApiError> {
    let now_ms = txn.now_ms();
    let present = due_minute(now_ms);
    let position = match position {
        Some(position) => position,
        None => {
            let stored = first_minute(present, txn)?;
            position.insert(ExpiryPosition { next: stored, after: None, stored })
        }
    };
    let until = present.min(position.next.saturating_add(MAX_MINUTES));
    while position.next < until {
        let folder = format!("{:010}", position.next);
        let again = position.after.is_some();
        let names = txn.more_names(MountId::VAULT, &["due", &folder], &mut position.after, MAX_LEASES)?;
        if !names.is_empty() {
            for name in names {
                expire(&folder, &name.name, now_ms, txn)?;
            }
            position.store(txn)?;
            let behind = present.saturating_sub(position.next);
            let parallel = PARALLEL_TRANSACTIONS
                .iter()
                .find(|(minutes, _)| behind >= *minutes)
                .map_or(1, |(_, count)| *count);
            while position.after.is_some() && others.len() + 1 < parallel {
                let mut other = begin();
                for name in
                    other.more_names(MountId::VAULT, &["due", &folder], &mut position.after, MAX_LEASES)?
                {
                    expire(&folder, &name.name, now_ms, &mut other)?;
                }
                others.push(other);
            }
            return Ok(true);
        }
        // The minute is done once a complete pass finds nothing. An earlier transaction may have
        // failed.
        if !again {
            position.next += 1;
        }
    }
    if position.next.saturating_sub(position.stored) >= STORE_INTERVAL_MINUTES {
        position.store(txn)?;
        return Ok(true);
    }
    Ok(position.next < present)
}

/// The first minute that is not completely processed.
fn first_minute(present: u64, txn: &mut Transaction) -> Result<u64, ApiError> {
    if let Some(FirstMinute(minute)) = txn.load(&PROGRESS_PATH)? {
        return Ok(minute);
    }
    let names = txn.list(MountId::VAULT, &["due"])?;
    let first = names.first().and_then(|name| name.name.parse().ok());
    Ok(first.unwrap_or(present).min(present))
}

impl ExpiryPosition {
    /// Stores the position for the next leader.
    fn store(&mut self, txn: &mut Transaction) -> Result<(), ApiError> {
        if self.stored != self.next {
            txn.store(&PROGRESS_PATH, &FirstMinute(self.next))?;
            self.stored = self.next;
        }
        Ok(())
    }
}

/// Revokes an expired lease, or moves it to the minute in which it expires now.
fn expire(folder: &str, name: &str, now_ms: u64, txn: &mut Transaction) -> Result<(), ApiError> {
    let filed = txn.load(&["due", folder, name])?;
    txn.delete(MountId::VAULT, &["due", folder, name])?;
    let Some(DueLease(Lease::Token(hash))) = filed else { return Ok(()) };
    let Some(mut record) = txn.load::<TokenRecord>(&["token", name])? else { return Ok(()) };
    match record.expires_ms {
        Some(end) if end > now_ms => {
            let minute = due_minute(end);
            record.due_minute = Some(minute);
            txn.store(&due_path(minute, &hash), &DueLease(Lease::Token(hash)))?;
            txn.store(&["token", name], &record)
        }
        None => Ok(()),
        Some(_) => {
            metrics::counter!("keystead_leases_expired_total").increment(1);
            token::revoke(txn, hash, &record)
        }
    }
}

/// Revokes some leases below a revoked prefix. Returns whether there may be more.
fn revoke_prefix_leases(
    walk: &mut Option<PrefixPosition>,
    unsealed: &Unsealed,
    state: &dyn EncryptedState,
    txn: &mut Transaction,
) -> Result<bool, ApiError> {
    let mut all = Revocations::load(txn)?;
    let Some(at) = all.0.iter().position(|ended| !ended.cleared) else {
        *walk = None;
        return Ok(false);
    };
    let first = all.0[at].clone();
    if walk.as_ref().is_none_or(|walk| walk.revocation != first) {
        let path = path_below(&first.prefix);
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        let folder = unsealed.barrier.seal_folder(MountId::VAULT, &path);
        let folder = folder.map_err(|error| ApiError::internal("building the path of a lease", &error))?;
        let folder = FolderKey::parse(folder)
            .map_err(|error| ApiError::internal("building the path of a lease", &error))?;
        *walk = Some(PrefixPosition { revocation: first.clone(), pending: vec![(folder, None)] });
    }
    let Some(PrefixPosition { pending, .. }) = walk else { return Ok(false) };
    let (mut read, mut ended) = (0, 0);
    while let Some((folder, after)) = pending.pop() {
        let page = state.children(&folder, after, MAX_LEASES).map_err(|error| storage_error(&error))?;
        if let (Some(last), true) = (page.last(), page.len() == MAX_LEASES) {
            pending.push((folder.clone(), Some(last.clone())));
        }
        for Child { segment, folder: is_folder } in page {
            let invalid = |error| ApiError::internal("listing leases", &error);
            if is_folder {
                pending.push((folder.folder(&segment).map_err(invalid)?, None));
                continue;
            }
            let key = folder.child(&segment).map_err(invalid)?;
            read += 1;
            ended += usize::from(revoke_lease(&key, first.at_ms, unsealed, txn)?);
        }
        if ended > 0 || read >= MAX_READS {
            return Ok(true);
        }
    }
    all.clear(at);
    all.store(txn)?;
    *walk = None;
    Ok(true)
}

/// Revokes a lease that is not newer than the revocation. Returns whether it was.
fn revoke_lease(
    key: &RecordKey,
    at_ms: u64,
    unsealed: &Unsealed,
    txn: &mut Transaction,
) -> Result<bool, ApiError> {
    let invalid = |error: &dyn std::fmt::Display| ApiError::internal("listing leases", error);
    let (mount, path) = unsealed.barrier.open_path(key.as_bytes()).map_err(|error| invalid(&error))?;
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    // A log entry could not depend on all the leases that a step skips.
    if !txn.without_dependency(|txn| is_covered(&path, at_ms, txn))? {
        return Ok(false);
    }
    if let Some(key) = path.last().and_then(|name| secret::key_of(name)) {
        return SecretLease::load(key, txn)?.map_or(Ok(()), |mut lease| lease.end(txn)).map(|()| true);
    }
    let Some(Lease::Token(hash)) = txn.load(&path)? else { return Ok(false) };
    let Some(record) = txn.load::<TokenRecord>(&["token", &hex::encode(hash)])? else {
        txn.delete(mount, &path)?;
        return Ok(true);
    };
    if record.created_ms > at_ms {
        return Ok(false);
    }
    token::revoke(txn, hash, &record)?;
    Ok(true)
}

/// Whether a revocation at `at_ms` has yet to end the lease with this storage path.
fn is_covered(path: &[&str], at_ms: u64, txn: &mut Transaction) -> Result<bool, ApiError> {
    if let Some(key) = path.last().and_then(|name| secret::key_of(name)) {
        return Ok(SecretLease::load(key, txn)?.is_some_and(|lease| match lease.stage {
            Stage::Pending | Stage::Active => lease.issued_ms <= at_ms,
            Stage::Ended(ended_ms) => ended_ms < at_ms,
        }));
    }
    let Some(Lease::Token(hash)) = txn.load(path)? else { return Ok(false) };
    Ok(txn.load::<TokenRecord>(&token::path_of(hash))?.is_none_or(|record| record.created_ms <= at_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_revocation_revives_no_batch_token() {
        let mut all = Revocations::default();
        for at_ms in 1..=300 {
            all.0.push(Revocation {
                prefix: format!("auth/team/{at_ms}{}", "x".repeat(1_000)),
                at_ms,
                cleared: true,
            });
            all.forget_oldest();
        }
        assert!(
            all.0.len() < 300 && all.covers_batch("auth/team/1", 1) && !all.covers_batch("auth/team/1", 100)
        );
        assert!(!all.covers_batch("auth/other/login", 1));
    }
}
