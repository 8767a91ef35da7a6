//! TLS and certificates of Keystead's two ports.
//!
//! The **cluster port** connects the nodes. It uses mutual TLS 1.3 (RFC 8446):
//! - [`ClusterCa`] is the built-in CA of a cluster. [`external_ca`] replaces it with a CA of the
//!   operator.
//! - [`NodeKey`] is a node's key pair. [`PeerName`] is the identity in its certificate.
//! - [`ClusterTls`] holds the rustls configurations. [`PeerPolicy`] decides which nodes may
//!   connect.
//!
//! The **API port** serves clients with TLS 1.2 and 1.3:
//! - [`ApiTls`] is the server side. It can replace its certificate while it serves.
//! - [`ClientTls`] is the client side, for the command line and for nodes that join a cluster.
//! - [`verify_client_chain`] verifies client certificates for the `cert` auth method.
//! - [`issue`] creates a CA and certificates for operators without a PKI.
//! - [`kes`] has the identities and API keys of clients of the KES API.
//! - [`Certificate`] has the fields of a certificate, to show them to an operator.
//!
//! # Guarantees
//! - The cluster port ignores the validity dates of certificates: a wrong clock cannot lock a
//!   cluster out. Membership is decided by the policy, in every handshake.
//! - The cluster port never resumes a session, so a removed node cannot reconnect with one.
//! - Private keys that this crate encodes are zeroized on drop.
//! - Every configuration names its [`CryptoProvider`]. The process-wide default is never used.

#![warn(unreachable_pub, unnameable_types)] // `pub` means that other crates can use the item
#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

mod api_client;
mod api_listener;
mod client_chain;
mod cluster_ca;
mod cluster_port;
mod error;
pub mod external_ca;
mod inspect;
pub mod issue;
pub mod kes;
mod keys;
mod node_key;
mod peer;
mod public_key;
mod renewal;
mod system_roots;

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

pub use api_client::ClientTls;
pub use api_listener::{ApiTls, ApiTlsFiles, FileVersions, MinVersion};
pub use client_chain::{ChainError, verify_client_chain};
pub use cluster_ca::ClusterCa;
pub use cluster_port::{ALPN, ClusterTls, PeerPolicy, channel_binding};
pub use error::{Error, Result};
pub use inspect::Certificate;
pub use keys::certificates_from_pem;
pub use node_key::NodeKey;
pub use peer::{ClusterId, NODE_ID_MAX_BYTES, PeerIdentity, PeerName, connected_peer, peer_identity};
pub use renewal::renew_from_s;
pub use system_roots::system_roots;

/// The cryptography provider behind every TLS configuration of this crate: aws-lc-rs.
/// It offers the hybrid post-quantum key exchange X25519MLKEM768 first.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}
