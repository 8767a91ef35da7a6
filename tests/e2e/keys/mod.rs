//! Keys that never leave the vault: the transit engine with real clients, faults and hostile input.

mod access;
mod clients;
mod cluster;
mod faults;
mod hsm;
mod input;
