//! Quotas (`sys/quotas`): limits for the requests of clients and for the number of leases.
//!
//! If several quotas apply to a request, only the most specific one counts (see [`scope`]).
//!
//! - Rate limits ([`rate_limit`]) are counted by each node for itself, in memory.
//! - Lease counts ([`lease_count`]) are exact for the whole cluster. After the quotas have changed,
//!   the leader counts existing tokens again in the background ([`recount`]).

mod buckets;
pub mod lease_count;
pub mod rate_limit;
mod recount;
mod scope;

#[cfg(test)]
mod tests;

pub use lease_count::LeaseCounter;
pub(crate) use rate_limit::{RATE_LIMITS_PATH, RateLimiter};
pub(crate) use recount::Recount;
pub(crate) use scope::ScopeFields;

use crate::{logical::ApiError, state::Transaction};

/// Maximum number of quotas of each type: rate limits, lease counts.
const MAX_QUOTAS: usize = 512;
/// Maximum length of a quota name in bytes.
const MAX_NAME_BYTES: usize = 128;

/// Updates the paths of all quotas after a mount was moved from `from` to `to`.
///
/// # Errors
/// [`ApiError`] if the quotas cannot be read or written.
pub(crate) fn rename_mount_in_quotas(from: &str, to: &str, txn: &mut Transaction) -> Result<(), ApiError> {
    rate_limit::rename_mount_in_quotas(from, to, txn)?;
    lease_count::rename_mount_in_quotas(from, to, txn)
}

/// Checks the name of a quota.
/// As in Vault, it may contain letters, digits, underscores, and `-` and `.` between them.
pub(crate) fn check_name(name: &str) -> Result<(), ApiError> {
    let word = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
    let ends = name.bytes().next().is_some_and(word) && name.bytes().next_back().is_some_and(word);
    if ends && name.len() <= MAX_NAME_BYTES && name.bytes().all(|byte| word(byte) || b"-.".contains(&byte)) {
        return Ok(());
    }
    Err(ApiError::invalid("invalid quota name: use letters, digits, underscores, and - and . between them"))
}
