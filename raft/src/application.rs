//! The interface that replication calls: signatures, access to keys, forwarded requests.

use bytes::Bytes;
use keystead_storage::RecordKey;
use zeroize::Zeroizing;

use crate::consensus::BoxFuture;

/// Result of checking the authentication tag of a Raft log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TagCheck {
    /// The tag is valid.
    Valid,
    /// The tag is invalid: the entry was forged or damaged.
    Invalid,
    /// This node is sealed and cannot check tags.
    Sealed,
}

/// Raft id and name of the authenticated cluster member that sent a message.
#[derive(Debug, Clone)]
pub struct Peer {
    /// Raft id of the sender.
    pub raft_id: u64,
    /// Configured name of the sender.
    pub node_id: String,
}

/// Callbacks from replication into the vault: keys, signatures, forwarded requests.
///
/// Only the methods that return a future may take long. The others are called on hot paths and
/// must not block.
pub trait Application: Send + Sync + 'static {
    /// Whether this node is unsealed.
    fn is_unsealed(&self) -> bool;
    /// Whether a listener certificate has expired or cannot be loaded at the next start.
    fn is_certificate_bad(&self) -> bool {
        false
    }
    /// Whether the vault uses auto-unseal and none of this node's seals works.
    fn are_seals_down(&self) -> bool {
        false
    }
    /// Whether the configuration, or a file named in it, cannot be used at the next start.
    fn is_configuration_bad(&self) -> bool {
        false
    }
    /// Tests the seals and the configuration now, so that the methods above are up to date.
    fn check_restart_readiness(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
    /// Newest term of the log key `K_log`; `None` while sealed.
    fn log_key_term(&self) -> Option<u32>;
    /// Computes the tag of a log entry with the log key of a term; `None` while sealed.
    fn sign_entry(&self, key_term: u32, signed: &[u8]) -> Option<[u8; 32]>;
    /// Checks the tag of a log entry.
    fn verify_entry(&self, key_term: u32, signed: &[u8], tag: &[u8; 32]) -> TagCheck;
    /// Computes the HMAC of length-prefixed parts with the key `K_peer`; `None` while sealed.
    fn peer_mac(&self, parts: &[&[u8]]) -> Option<[u8; 32]>;
    /// Computes the MAC of the directory with the key `K_directory`; `None` while sealed.
    fn directory_mac(&self, bytes: &[u8]) -> Option<[u8; 32]>;
    /// Called with the records that an entry changed, before the entry counts as applied.
    fn on_applied(&self, changed: &[RecordKey]);
    /// Called after a snapshot or a restore has replaced the whole state.
    /// The index is published as applied only afterwards.
    fn on_state_replaced(&self);
    /// Answers a request that another node forwarded to this leader.
    fn serve(&self, peer: Peer, request: Bytes) -> BoxFuture<'_, Bytes>;
    /// Stores the next root key, which the leader distributes before it replaces the present one.
    ///
    /// # Errors
    /// A text for the peer.
    fn receive_root_key(&self, peer: Peer, secret: &[u8]) -> Result<(), String>;
    /// Unseals this node with a root key from a member.
    ///
    /// # Errors
    /// A text for the peer.
    fn unseal(&self, peer: Peer, secret: Zeroizing<Vec<u8>>) -> BoxFuture<'_, Result<(), String>>;
    /// Certifies and pins a new TLS key of a member, on the leader.
    /// The request is a [`CertificateRequest`](crate::keys::accepted::CertificateRequest), the
    /// answer the certificate in DER.
    ///
    /// # Errors
    /// A text for the peer.
    fn certify(&self, peer: Peer, request: Bytes) -> BoxFuture<'_, Result<Bytes, String>>;
    /// Stops serving until the process is restarted, for the given reason.
    /// Replication has failed, or this node must not take part any more.
    fn fence(&self, reason: &str);
}
