//! The replicated state: applying committed entries, and copying the state to other nodes.
//!
//! Read [`machine`] first; [`observer`] reacts to what it applies. The leader writes a snapshot to
//! a [`spool`], and the follower's [`snapshot_receiver`] installs it. [`verification`] compares the
//! states of the members.

pub(crate) mod machine;
pub(crate) mod observer;
pub(crate) mod snapshot_receiver;
pub(crate) mod spool;
pub(crate) mod verification;
