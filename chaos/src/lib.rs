//! Test tools that start real Keystead clusters as processes and inject faults.
//!
//! Tests, benchmarks and failover drills use this crate. It treats the server as a black box: command
//! line, configuration file, HTTP API and signals. All processes listen on loopback and end when
//! the value that owns them is dropped. Every wait has a deadline.
//!
//! - **Clusters:** [`Builder`] starts a [`Cluster`] of [`Node`]s. [`Client`] sends requests and
//!   [`Cli`] runs commands. [`wait`] polls conditions.
//! - **Faults:** [`Faults`] (disk errors, clock steps), [`Net`] (network partitions),
//!   [`crash_images`] (what a power failure leaves on disk), and signals such as [`Node::kill`].
//! - **Checks:** [`Load`] verifies that no acknowledged write is lost, [`linearizability`] that a
//!   history is linearizable, [`scan`] and [`memory`] that no secret is on disk or in memory.
//! - **Drills:** [`drill`] measures the effect of one fault, for `keystead operator drill`.
//!   [`drill_result`] compares it with the limits.
//! - **Substitutes:** [`MockServer`] is a scripted HTTPS server, [`softhsm`] an HSM.

pub mod cli;
pub mod client;
pub mod cluster;
pub mod config;
#[cfg(feature = "linearizability")]
pub mod crash_images;
pub mod drill;
pub mod drill_result;
pub mod error;
pub mod faults;
#[cfg(feature = "linearizability")]
pub mod linearizability;
pub mod load;
pub mod memory;
pub mod mock_server;
pub mod net;
pub mod node;
pub mod pki;
pub mod ports;
pub mod process;
pub mod raw;
pub mod scan;
pub mod scratch;
pub mod skip;
pub mod small_disk;
pub mod softhsm;
pub mod stacks;
pub mod wait;

pub use cli::{Cli, Output};
pub use client::{Client, Response};
pub use cluster::{Builder, Cluster, Keys};
pub use config::NodeConfig;
pub use error::{Error, Result};
pub use faults::{Clock, Errno, Faults, FileOp, Rule};
pub use load::{History, Load};
pub use mock_server::MockServer;
pub use net::{Direction, Net};
pub use node::Node;
pub use pki::Pki;
pub use process::Process;
pub use skip::skip;
pub use small_disk::SmallDisk;
