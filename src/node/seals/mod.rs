//! The auto seals of a node: their health, their copies of the root key, and seal migration.

pub(super) mod health;
pub(super) mod migration;
mod rewrap;
