//! The section "Settings": the setup of a new vault, mounts and their records, and snapshots.

mod databases;
pub(super) mod mounts;
pub(super) mod records;
pub(super) mod setup;
pub(super) mod snapshots;
