//! Endpoints about the cluster: its members, the keys of its port, and snapshots.

pub mod cluster_tls_keys;
pub mod members;
pub mod nodes;
pub mod snapshot_auto;
pub mod snapshots;
