//! Failover drills for `keystead operator drill`, and the local clusters on which they run.
//!
//! The crate treats the server as a black box: command line, configuration file, HTTP API and
//! signals. All processes listen on loopback and end when the value that owns them is dropped.
//! Every wait has a deadline. Benchmarks and tests start their clusters with it, too.
//!
//! - **Drills:** [`run`] measures the effect of the fault of a [`Drill`]. The [`Measurement`]
//!   compares it with the limits.
//! - **Clusters:** [`Builder`] starts a [`Cluster`] of [`Node`]s. [`Client`] sends requests and
//!   [`Cli`] runs commands. [`wait`] polls conditions. [`softhsm`] provides an HSM.
//! - **Faults:** [`Net`] (network partitions), [`SmallDisk`] (a full disk), and signals such as
//!   [`Node::kill`].
//! - **Checks:** [`Load`] verifies that no acknowledged write is lost.
//!
//! This crate is part of the server's binary. Tools that only tests need belong to `chaos/`.

mod cli;
pub mod client;
pub mod cluster;
mod config;
mod error;
mod exercise;
pub mod load;
pub mod measurement;
mod net;
pub mod node;
mod pki;
pub mod ports;
pub mod process;
pub mod sites;
mod small_disk;
pub mod softhsm;
pub mod wait;

pub use cli::{Cli, Output};
pub use client::{Client, Response};
pub use cluster::{Builder, Cluster, Keys};
pub use config::NodeConfig;
pub use error::{Error, Result};
pub use exercise::{Backup, DRILL_NODE, Drill, Settings, run};
pub use load::{History, Load};
pub use measurement::Measurement;
pub use net::{Direction, INSPECTABLE_VARIABLE, Net};
pub use node::Node;
pub use pki::{CertFiles, Pki};
pub use process::Process;
pub use small_disk::SmallDisk;
