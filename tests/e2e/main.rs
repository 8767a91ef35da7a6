//! End-to-end tests: real clusters of real processes. Each folder has one subject.
//!
//! Run one module with `cargo test --test e2e restore::`, all with `tests/run --all`.
//! `CONTRIBUTING.md` explains which tests have `#[ignore]`.

#![allow(clippy::unwrap_used, clippy::print_stdout)] // a panic is the report, and skipped tests say so

mod common;

mod api;
mod backup;
mod certificates;
mod cli;
mod clients;
mod cluster;
mod console;
mod databases;
mod hostile;
mod keys;
mod logins;
mod object_stores;
mod operations;
mod seal;
mod security;
mod ssh;
mod storage;
