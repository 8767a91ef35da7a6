//! Replication between Keystead nodes: Raft, the cluster port, membership.
//!
//! The vault proposes transactions through [`Consensus`], and replication calls the vault through
//! [`Application`]. [`Replica`] implements `Consensus` for one node. This crate sees only encrypted
//! records, and it is the only one that uses openraft.
//!
//! # Guarantees
//! - An acknowledged write survives as long as a majority of the disks does. It is applied once,
//!   even if the request is repeated.
//! - Reads with a barrier are linearizable on every unsealed node, leader or standby.
//! - At most one leader per term serves requests (Raft paper, section 5.2).
//! - Every node applies the same entries in the same order. A node whose state differs stops
//!   itself.
//! - A log entry counts only with a tag of the vault's log key, and only in its own cluster, epoch
//!   and term.
//! - Sealed nodes replicate and vote. They serve no requests and hand leadership over.
//!
//! # Terms
//! - *Raft id*: random id of a data directory. A node draws a new one when it joins with an empty data directory,
//!   so an old vote never counts twice.
//! - *Node id*: the configured name of a node. It stays when the data directory is replaced.
//! - *Epoch*: number of recoveries from lost quorum. Nodes of different epochs refuse each other.
//! - *Directory*: the replicated list of members with their TLS keys and addresses. Raft's
//!   membership follows it.
//! - *Cluster time*: a clock that all nodes share and that never goes backwards. Leases and tokens
//!   expire by it.
//! - *Fence*: stops a node for good after a failure that makes its state unreliable.
//!
//! # Reading order
//! - Interfaces: [`consensus`], [`application`], [`replica`], and [`start`], which creates all
//!   parts.
//! - A write: [`proposer`], [`entry`], [`log_store`], [`state_machine`], [`state_observer`].
//! - A read: [`read_index`] (Raft dissertation, section 6.4).
//! - The cluster port: [`frame`], [`handshake`], [`conn`], [`pool`], [`server`], [`network`],
//!   [`wire`].
//! - Leadership: [`leadership`], [`leadership_transfer`] (dissertation, section 3.10),
//!   [`node_status`].
//! - Members: [`directory`], [`members`], [`reconciler`] (Raft paper, section 6), [`autopilot`],
//!   [`safe_to_stop`].
//! - Operation: [`tls_keys`], [`remote_unseal`], [`verification`], [`warnings`], [`recovery`].
//!
//! Sources: the [Raft paper](https://raft.github.io/raft.pdf) and [Ongaro's
//! dissertation](https://github.com/ongardie/dissertation).

mod application;
mod autopilot;
mod background;
mod clock;
mod cluster_view;
mod codec;
mod conn;
mod connections;
mod consensus;
mod directory;
mod directory_keys;
mod directory_writer;
mod enrolment;
mod entry;
mod frame;
#[cfg(test)]
mod fuzz_tests;
mod handshake;
mod identity;
mod key_transport;
mod leadership;
mod leadership_transfer;
mod log_store;
mod members;
mod network;
mod node_status;
mod peers;
mod pool;
mod proposer;
mod read_index;
mod reconciler;
pub mod recovery;
mod remote_unseal;
mod replica;
mod root_key_proof;
mod safe_to_stop;
mod server;
mod snapshot_receiver;
mod spool;
mod start;
mod state_machine;
mod state_observer;
pub mod test_support;
mod tls_keys;
mod types;
mod verification;
mod warnings;
mod wire;

pub use application::{Application, Peer, TagCheck};
pub use autopilot::{AutopilotState, ServerState};
pub use clock::wall_ms;
pub use consensus::{
    BoxFuture, Consensus, DiskShortage, ForwardError, LeaderInfo, Leadership, MAX_LEADER_WAIT, ProposeError,
    ProposeOutcome, ReadBarrier, ReadError,
};
pub use directory::{
    AutopilotConfig, CaCertificate, Directory, DirectoryMember, KeyRotation, MembershipError, PinnedKey,
};
pub use directory_keys::{CertificateRequest, KeyRotationStep};
pub use enrolment::{Enrolment, EnrolmentError, OwnCertificate};
pub use handshake::{FEATURE_LEVEL, OLDEST_LEVEL};
pub use identity::{ClusterParams, Identity, IdentityError, MAX_ENTRY_SIZE, MIN_ENTRY_SIZE, random_raft_id};
pub use leadership_transfer::StepDownError;
pub use members::MemberView;
pub use remote_unseal::{MemberProbe, ProbeResult};
pub use replica::Replica;
pub use safe_to_stop::{RESTART_TEST_TIMEOUT, StopSafety};
pub use start::{ReplicaConfig, StartError};
pub use tls_keys::{ClusterTlsKeys, MemberKey};
pub use verification::{MemberDigest, Verification};
