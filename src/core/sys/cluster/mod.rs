//! Endpoints about the cluster: its members, the keys of its port, snapshots, and reads without a quorum.

pub mod cluster_tls_keys;
pub mod external_changes;
pub mod members;
pub mod nodes;
pub mod reads_without_quorum;
pub mod recovery;
pub mod sites;
pub mod snapshot_auto;
pub mod snapshots;
