//! Keystead: a Raft-replicated clustered key vault that answers the Vault HTTP API.
//!
//! Reading order:
//! 1. [`secret`], [`seal`] and [`barrier`]: what is encrypted, and with which keys.
//! 2. [`framework`], [`engines`] and [`auth`]: endpoints and their records.
//! 3. [`core`]: the request pipeline. [`api`]: HTTP.
//! 4. [`node`]: init, unseal and join. [`server`]: the process.
//! 5. [`config`] and [`cli`]. [`client`] is the HTTP layer of the crate `keystead-client`.
//!
//! Replication, storage and the algorithms of keys are crates of their own; see `docs/design.md`.
//!
//! The binary calls only [`cli::main`]. The other public items are for the end-to-end tests.
//! Everything else is private, so that the compiler finds unused code.

#![allow(rustdoc::private_intra_doc_links)] // the documentation is built with --document-private-items

mod api;
mod audit;
mod auth;
mod backup;
pub mod barrier;
pub mod cli;
mod cloud;
pub mod config;
pub mod core;
mod engines;
mod framework;
mod identity;
mod lease;
mod logical;
mod node;
mod policy;
mod quota;
pub mod seal;
pub mod secret;
mod server;
mod state;
mod telemetry;
mod token;

#[cfg(test)]
mod layers_test;

pub use keystead_client::transport as client;
pub use logical::Operation;
#[cfg(debug_assertions)]
pub use node::set_feature_level_for_tests;
