//! Compatibility with Vault: independent clients, and comparisons with HashiCorp's `vault`. Read
//! `vaultrs` first.

mod compat;
mod hvac;
pub mod minio_guide;
mod proxy;
mod rust;
mod vaultrs;
