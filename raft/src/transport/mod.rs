//! The cluster port: connections between nodes, and the messages on them.
//!
//! Read [`frame`] and [`handshake`] first. [`conn`] and [`pool`] are the outgoing side; [`server`]
//! and [`incoming`] are the incoming side. [`network`] sends openraft's messages in the format of
//! [`wire`]. [`peers`] remembers the status and address of each other node.

pub(crate) mod conn;
pub(crate) mod frame;
pub(crate) mod handshake;
pub(crate) mod incoming;
pub(crate) mod network;
pub(crate) mod peers;
pub(crate) mod pool;
pub(crate) mod server;
pub(crate) mod wire;
