//! Health: a node is healthy if it can serve. Progress decides that, not heartbeats.
//!
//! Each node tries what its requests need ([`probe`]), and reports the result in every frame. The
//! leader also watches whether the log advances ([`progress`]). [`members`] makes one verdict of
//! both, which autopilot, the failure tolerance, [`safe_to_stop`], [`sites`] and the [`warnings`] share.

pub(crate) mod links;
pub(crate) mod members;
pub(crate) mod probe;
pub(crate) mod progress;
pub(crate) mod safe_to_stop;
pub(crate) mod sites;
pub(crate) mod warnings;
