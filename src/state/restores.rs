//! When the vault or a mount last came back from an older state.
//!
//! A restored state can have deletions whose time has passed, or that were cancelled later. So each
//! waiting period starts again at this time. `docs/design/deletions.md` lists the deletions.

use bincode::{Decode, Encode};
use keystead_storage::Write;

use super::{Transaction, seal_vault_record};
use crate::{
    barrier::{Barrier, MountId},
    logical::{
        ApiError,
        record::{Record, record},
    },
};

const VAULT_PATH: [&str; 2] = ["core", "restored"];
/// The record of a mount is beside its tasks, where no request path reaches it.
pub(super) const MOUNT_PATH: [&str; 2] = [super::tasks::TASKS, "restored"];

#[derive(Encode, Decode)]
struct Restored {
    at_ms: u64,
}
record!(Restored);

/// The latest recovery from a lost quorum. Writes after its last entry may be lost.
#[derive(Encode, Decode)]
pub struct Recovery {
    /// Cluster time of the first unseal after it.
    pub at_ms: u64,
    /// The node whose log was kept.
    pub node_id: String,
    /// Term and index of the last entry of that log.
    pub last: (u64, u64),
    /// Cluster time of that entry.
    pub last_ms: u64,
    /// Whether all tokens were revoked.
    pub revoked_tokens: bool,
}
record!(Recovery);

impl Recovery {
    /// Storage path of the record.
    pub const PATH: [&str; 2] = ["core", "recovery"];
}

/// Returns the cluster time of the latest recovery from a lost quorum. 0 if there was none.
///
/// A one-time credential from before it is invalid, because the record of its use may be lost.
pub fn recovered_ms(txn: &mut Transaction) -> Result<u64, ApiError> {
    // The record is written only while no request runs.
    let found = txn.without_dependency(|txn| txn.load::<Recovery>(&Recovery::PATH))?;
    Ok(found.map_or(0, |recovery| recovery.at_ms))
}

/// Returns the write that records a snapshot restore or a recovery at the cluster time `at_ms`.
///
/// It must be committed together with the restored state, or before any background work.
pub fn of_vault(barrier: &Barrier, at_ms: u64) -> Result<Write, ApiError> {
    seal_vault_record(barrier, &VAULT_PATH, &Restored { at_ms })
}

/// Records that a disabled mount is enabled again.
pub fn record_for_mount(mount: MountId, txn: &mut Transaction) -> Result<(), ApiError> {
    let bytes = Restored { at_ms: txn.now_ms() }.to_bytes(txn.feature_level())?;
    txn.put(mount, &MOUNT_PATH, Restored::KIND, bytes)
}

/// Returns the cluster time of the latest snapshot restore or recovery. 0 if there was none.
pub fn latest_ms(txn: &mut Transaction) -> Result<u64, ApiError> {
    Ok(txn.load::<Restored>(&VAULT_PATH)?.map_or(0, |restored| restored.at_ms))
}

/// Like [`latest_ms`], but a restore of this mount counts, too.
pub fn latest_of_mount_ms(mount: MountId, txn: &mut Transaction) -> Result<u64, ApiError> {
    let own = txn.get(mount, &MOUNT_PATH, Restored::KIND)?.map(|bytes| Restored::from_bytes(&bytes));
    Ok(latest_ms(txn)?.max(own.transpose()?.map_or(0, |restored| restored.at_ms)))
}
