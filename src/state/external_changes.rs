//! The switch that says whether this vault may change other systems.
//!
//! A copy of a vault has the leases and schedules of the original. With the switch off, it drops no
//! database user, rotates no password, changes no object of an HSM, and saves no scheduled snapshot.

use std::{io, path::PathBuf};

use bincode::{Decode, Encode};
use keystead_storage::{DataDir, Write, write_file_durably};

use super::{Transaction, seal_vault_record};
use crate::{
    barrier::Barrier,
    logical::{
        ApiError,
        record::{record, upgrade_needed},
    },
};

/// Storage path of the record [`Disabled`].
pub const PATH: [&str; 2] = ["config", "external-changes"];
/// The first feature level at which every node obeys the switch.
const FEATURE_LEVEL: u32 = 6;

/// What `status`, the console and the commands say while the switch is off.
pub const WARNING: &str = "External changes are disabled: this vault creates and revokes no database users, rotates \
    no passwords, creates and destroys no keys in an HSM, and saves no scheduled snapshots. If no other copy of \
    it is in use, run `keystead write sys/config/external-changes enabled=true`.";

/// The switch is off while this record exists.
#[derive(Encode, Decode)]
pub struct Disabled {
    /// Cluster time at which it was turned off, in milliseconds.
    pub since_ms: u64,
}
record!(Disabled);

/// Whether the vault may change other systems.
pub fn are_enabled(txn: &mut Transaction) -> Result<bool, ApiError> {
    Ok(txn.load::<Disabled>(&PATH)?.is_none())
}

/// Fails with [`refusal`] while the switch is off.
pub fn check(txn: &mut Transaction) -> Result<(), ApiError> {
    if are_enabled(txn)? { Ok(()) } else { Err(refusal()) }
}

/// Returns the error for a change of another system while the switch is off. A task then waits.
pub fn refusal() -> ApiError {
    ApiError::invalid(
        "this request would change another system, but external changes are disabled; if no other copy of this \
         vault is in use, run `keystead write sys/config/external-changes enabled=true`",
    )
}

/// Fails if a cluster at this feature level may have a node that would ignore the switch.
pub fn check_feature_level(level: u32) -> Result<(), ApiError> {
    if level < FEATURE_LEVEL { Err(upgrade_needed(level, FEATURE_LEVEL)) } else { Ok(()) }
}

/// Returns the write that turns the switch off. It must be committed before any background work.
pub fn disable(barrier: &Barrier, since_ms: u64) -> Result<Write, ApiError> {
    seal_vault_record(barrier, &PATH, &Disabled { since_ms })
}

/// A file that tells a pending restore or recovery to turn the switch off.
///
/// Both begin on a sealed node, which cannot write the record, and continue after a restart.
pub struct CopyMarker(PathBuf);

impl CopyMarker {
    /// Returns the marker of the snapshot that waits for its unseal keys.
    pub fn of_restore(dir: &DataDir) -> Self {
        Self(dir.snapshots_dir().join("restore-as-copy"))
    }

    /// Returns the marker of a recovery. Another recovery before the first unseal leaves it set.
    pub fn of_recovery(dir: &DataDir) -> Self {
        Self(dir.snapshots_dir().join("recover-as-copy"))
    }

    /// Whether the file exists, or may exist.
    pub fn is_set(&self) -> bool {
        self.0.try_exists().unwrap_or(true)
    }

    /// Creates the file durably, or removes it.
    pub fn set(&self, is_copy: bool) -> io::Result<()> {
        if is_copy {
            write_file_durably(&self.0, b"", 0o600).map_err(io::Error::other)
        } else if self.is_set() {
            std::fs::remove_file(&self.0)
        } else {
            Ok(())
        }
    }
}
