//! Test tools that inject faults into real Keystead clusters and check the effect.
//!
//! The clusters come from [`keystead_drill`]. This crate exports them again, and adds what only
//! tests need. It is not part of the server's binary.
//!
//! - **Faults:** [`Faults`] (disk errors, clock steps), [`crash_images`] (what a power failure
//!   leaves on disk), [`raw`] (malformed requests).
//! - **Checks:** [`linearizability`] verifies that a history is linearizable, [`scan`] and
//!   [`memory`] that no secret is on disk or in memory.
//! - **Substitutes:** [`MockServer`] is a scripted HTTPS server.

pub mod crash_images;
mod faults;
pub mod linearizability;
pub mod memory;
pub mod mock_server;
pub mod raw;
pub mod scan;
pub mod scratch;
mod skip;
pub mod stacks;

pub use keystead_drill::{
    Builder, CertFiles, Cli, Client, Cluster, Direction, Error, Load, Node, NodeConfig, Output, Pki, Process,
    Response, Result, SmallDisk, client, cluster, load, node, ports, process, sites, softhsm, wait,
};

pub use faults::{Clock, Errno, Faults, FileOp, Rule};
pub use mock_server::MockServer;
pub use skip::skip;
