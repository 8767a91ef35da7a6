//! A client of the HTTP API of Keystead.

#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

pub mod environment;
pub mod transport;
