//! The endpoints of the vault itself, below `sys/` and `auth/token/`.
//!
//! Each module has its rows of the route table, and the functions that handle them.

pub mod access;
pub mod catalog;
pub mod cluster;
pub(super) mod deletions;
pub(super) mod health;
mod host;
pub(super) mod info;
pub(super) mod mount_settings;
pub(super) mod mounts;
pub mod seal;
pub mod status;
pub(super) mod tools;
