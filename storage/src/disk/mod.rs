//! The data directory and the disk below it.
//!
//! Read [`datadir`] first. [`files`] writes single files durably. [`watch`] reports a disk that is
//! full ([`space`]) or slow ([`sync_meter`]). [`fsync_failure`] handles the start after a failed
//! sync.

pub(crate) mod datadir;
pub(crate) mod files;
pub(crate) mod fsync_failure;
pub(crate) mod space;
pub(crate) mod sync_meter;
pub(crate) mod watch;
