//! Keys between nodes: the TLS keys of the cluster port, and the root key.
//!
//! [`accepted`] says which TLS keys the directory accepts, and [`rotation`] replaces them.
//! [`enrolment`] holds a certificate of an external CA until the node has joined.
//!
//! [`root_key_proof`] shows that a peer holds the root key. [`remote_unseal`] sends that key to a
//! sealed member, encrypted with [`root_key_transport`].

pub(crate) mod accepted;
pub(crate) mod enrolment;
pub(crate) mod remote_unseal;
pub(crate) mod root_key_proof;
pub(crate) mod root_key_transport;
pub(crate) mod rotation;
