//! Secrets engines, one file or folder for each.
//!
//! They are built from [`crate::framework`], and listed in [`crate::core::registry`].
//! `CONTRIBUTING.md` has a complete example.

pub mod cubbyhole;
pub mod database;
#[cfg(test)]
pub mod example;
pub mod identity;
pub mod kv_v1;
pub mod kv_v2;
pub mod pki;
pub mod ssh;
pub mod tools;
pub mod totp;
pub mod transit;
