//! End-to-end tests: real clusters of real processes. Each module has one subject.
//!
//! Run one module with `cargo test --test e2e restore::`, everything with `tests/run`.

#![allow(clippy::unwrap_used, clippy::print_stdout)] // a panic is the report, and skipped tests say so

mod common;

mod access;
mod audit;
mod auto_unseal;
mod bad_start;
mod break_glass;
mod cli;
mod cluster;
mod cluster_unseal;
mod compat;
mod concurrency;
mod damage;
mod dev;
mod disk;
mod drill;
mod durability;
mod external_ca;
mod failover;
mod floods;
mod guards;
mod guide;
mod hostile;
mod hsm;
mod hsm_tokens;
mod http;
mod hvac;
mod join;
mod key_services;
mod kills;
mod leadership;
mod linearizable;
mod log_engine;
mod logging;
mod membership;
mod memory;
mod metrics;
mod migrate;
mod operations_commands;
mod operations_guide;
mod packages;
mod pgp;
mod power_cut;
mod proxy;
mod rebuild;
mod recover;
mod rekey;
mod restart;
mod restore;
mod routes;
mod secrecy;
mod security;
mod snapshot;
mod snapshot_auto;
mod unseal;
mod vaultrs;
