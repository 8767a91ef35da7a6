//! The Raft log: from a proposal to a stored entry.
//!
//! [`proposer`] signs and proposes commands on the leader. [`entry`] is the format of an entry.
//! [`store`] connects openraft to the log on the disk. [`reversion`] and [`conflict`] handle the
//! consequences of a disk that has returned to an old image.

pub(crate) mod conflict;
pub(crate) mod entry;
pub(crate) mod proposer;
pub(crate) mod reversion;
pub(crate) mod store;
