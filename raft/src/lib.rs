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
//! 1. The interfaces: `consensus`, `application` and `replica`. `start` creates all parts.
//! 2. `log/` and `state/`: a write, from its proposal until it is applied.
//! 3. `leadership/`: elections, leadership transfer (Raft dissertation, section 3.10), and
//!    linearizable reads (section 6.4).
//! 4. `transport/`: the cluster port.
//! 5. `membership/`: the directory, changes of members (Raft paper, section 6), autopilot.
//! 6. `health/`: whether this node and the other members can serve.
//! 7. `keys/`: TLS keys of the cluster port, and the root key between nodes.
//! 8. [`recovery`] from a lost quorum.
//!
//! Sources: the [Raft paper](https://raft.github.io/raft.pdf) and [Ongaro's
//! dissertation](https://github.com/ongardie/dissertation).

#![warn(unreachable_pub, unnameable_types)] // `pub` means that other crates can use the item

mod application;
mod background;
mod clock;
mod cluster_view;
mod codec;
mod consensus;
#[cfg(test)]
mod fuzz_tests;
mod health;
mod keys;
mod leadership;
mod log;
mod membership;
pub mod recovery;
mod replica;
mod start;
mod state;
pub mod test_support;
mod timeouts;
mod transport;
mod types;

pub use application::{Application, Peer, TagCheck};
pub use clock::wall_ms;
pub use codec::DecodeError;
pub use consensus::{
    BoxFuture, Consensus, CutOff, DiskShortage, ForwardError, LeaderInfo, Leadership, MAX_LEADER_WAIT,
    ProposeError, ProposeOutcome, ReadBarrier, ReadError,
};
pub use health::members::{Problem, failure_tolerance};
pub use health::safe_to_stop::{RESTART_TEST_TIMEOUT, StopSafety};
pub use health::sites::{Lag, SiteState, SitesState};
pub use health::warnings::MemberWarnings;
pub use keys::accepted::{CertificateRequest, KeyRotationStep};
pub use keys::enrolment::{Enrolment, EnrolmentError, OwnCertificate};
pub use keys::remote_unseal::{MemberProbe, ProbeResult, RemoteUnseal};
pub use keys::rotation::{ClusterTlsKeys, MemberKey, TlsKeys};
pub use leadership::node_status::{LocalStatus, NodeStatus};
pub use leadership::transfer::{LeadershipTransfers, StepDownError};
pub use membership::autopilot::{Autopilot, AutopilotState, ServerState};
pub use membership::changes::{MemberView, Members};
pub use membership::directory::{
    AutopilotConfig, CaCertificate, Directory, DirectoryMember, KeyRotation, MembershipError, PinnedKey,
};
pub use membership::identity::{Identity, IdentityError, MAX_ENTRY_SIZE, MIN_ENTRY_SIZE, random_raft_id};
pub use membership::site_changes::SiteChanges;
pub use membership::sites::{SiteRoles, Sites, check_site_name};
pub use replica::Replica;
pub use start::{ReplicaConfig, StartError};
pub use state::verification::{MemberDigest, Verification, Verifier};
pub use timeouts::Timeouts;
pub use transport::handshake::{FEATURE_LEVEL, OLDEST_LEVEL};
pub use transport::peers::PeerStatus;
