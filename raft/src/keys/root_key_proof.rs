//! Proof that both ends of a connection hold the root key.
//!
//! Each end sends `HMAC(K_peer; "keystead/v1/open-channel", role, exporter, client key hash, server
//! key hash, epoch)`. The TLS exporter (RFC 8446, section 7.5) binds the proof to the connection,
//! so that it cannot be relayed or replayed. The role prevents that a proof is sent back to its
//! sender.

use subtle::ConstantTimeEq as _;

use crate::application::Application;

const LABEL: &[u8] = b"keystead/v1/open-channel";

/// SHA-256 hashes of the public TLS keys of both ends of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyHashes {
    /// Key of the client.
    pub client: [u8; 32],
    /// Key of the server.
    pub server: [u8; 32],
}

/// The end of a connection that sends a proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The node that connected.
    Client,
    /// The node that accepted the connection.
    Server,
}

/// Computes the proof that one end of a connection sends; `None` while this node is sealed.
/// `exporter` is the secret of the TLS connection.
pub(crate) fn proof(
    application: &dyn Application,
    sender: End,
    exporter: &[u8; 32],
    key_hashes: &KeyHashes,
    epoch: u64,
) -> Option<[u8; 32]> {
    let role: &[u8] = match sender {
        End::Client => b"client",
        End::Server => b"server",
    };
    application.peer_mac(&[
        LABEL,
        role,
        exporter,
        &key_hashes.client,
        &key_hashes.server,
        &epoch.to_be_bytes(),
    ])
}

/// Returns whether `got` is the proof of the end `sender`. Compares in constant time.
pub(crate) fn verify(
    application: &dyn Application,
    sender: End,
    exporter: &[u8; 32],
    key_hashes: &KeyHashes,
    epoch: u64,
    got: &[u8],
) -> bool {
    let expected = proof(application, sender, exporter, key_hashes, epoch);
    expected.is_some_and(|expected| expected.ct_eq(got).into())
}
