//! Keys that never leave the vault: the transit engine with real clients, faults and hostile input.

mod access;
mod clients;
mod cluster;
mod faults;
pub mod hsm;
mod input;
