//! End-to-end tests: real clusters of real processes. Each folder has one subject.
//!
//! Run one module with `cargo test --test e2e restore::`, everything with `tests/run`.

#![allow(clippy::unwrap_used, clippy::print_stdout)] // a panic is the report, and skipped tests say so

mod common;

mod api;
mod backup;
mod cli;
mod clients;
mod cluster;
mod hostile;
mod operations;
mod seal;
mod security;
mod storage;
