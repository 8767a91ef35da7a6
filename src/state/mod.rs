//! The encrypted state as the vault sees it: transactions, cached records, the mount table,
//! scheduled tasks.

mod blocking;
mod cpu_work;
pub mod external_changes;
mod mount_moves;
mod mounts;
mod parsed_cache;
mod preparation;
mod record_cache;
pub mod records;
pub mod restores;
pub mod tasks;
mod transaction;

pub use keystead_limits::FairQueue;

pub use self::{
    blocking::blocking_if,
    cpu_work::{CpuQueue, run as run_on_cpu},
    mount_moves::MountMove,
    mounts::{
        DEFAULT_LEASE_TTL_S, LeaseLimits, MOUNTS_PATH, MountCache, MountEntry, MountTable, PLUGIN_VERSION,
        TRIM_SLASHES, is_reserved,
    },
    parsed_cache::{Cacheable, ParsedCache},
    preparation::{Preparation, Prepared, is_preparing_public, preparing_client},
    record_cache::RecordCache,
    transaction::{
        ListEntry, ListingPermit, Transaction, open_any, open_response, record_key, seal_record,
        seal_vault_record, storage_error,
    },
};
