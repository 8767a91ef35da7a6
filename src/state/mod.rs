//! The encrypted state as the vault sees it: transactions, cached records, the mount table,
//! scheduled tasks.

pub mod blocking;
mod cpu_work;
mod fair_queue;
pub mod mount_moves;
pub mod mounts;
pub mod parsed_cache;
pub mod preparation;
pub mod record_cache;
pub mod records;
pub mod tasks;
pub mod transaction;
