//! What a node does after a recovery from lost quorum, and when members have moved.

pub(super) mod address_discovery;
pub(super) mod foreign_cluster;
mod post_recovery;
