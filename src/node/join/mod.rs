//! The protocol by which a new node joins a cluster, and the leader's side of it.
//! [`messages`] has what is sent. [`joining`] is the side of the new node, and [`target`] its client
//! for one address. [`auto_join`] finds addresses in a cloud.
//!
//! 1. A node without a cluster requests a challenge from every `retry_join` address. The response
//!    contains the seal configuration, so that the node can check key shares or use its seals.
//! 2. With the root key it answers a fresh challenge. The answer contains a certificate request and
//!    a MAC under `K_join`.
//! 3. The leader adds the node to the directory and replies with its certificate. The reply has a
//!    MAC over both messages, which the node verifies before it stores anything.
//!
//! Neither side decrypts data of the other one before the MAC is verified.
//! A challenge is valid once, for a minute.

pub(super) mod auto_join;
pub(super) mod joining;
pub(super) mod messages;
pub(super) mod target;

use std::{sync::Arc, time::Instant};

use keystead_client::documents::to_map;
use keystead_limits::LogRateLimiter;
use keystead_raft::{Consensus as _, DirectoryMember, Enrolment, PinnedKey, Replica};
use keystead_tls::{ClusterId, PeerName};
use parking_lot::{Mutex, RwLock};
use serde::Deserialize as _;
use serde_json::{Map, Value};

use self::messages::{Answer, Challenge, Reply};
use super::{
    JoinTarget, NodeSettings, VaultKeys, VaultNode, challenges::ChallengeIssuer, cluster_tls::external_ca,
    membership::membership_error,
};
use crate::{logical::ApiError, state::records};

/// The state of the join protocol, for this node as a new node and as the leader.
pub(super) struct JoinState {
    joining: Mutex<joining::Joining>,
    /// Nodes through which this node can join a cluster, from `retry_join` or `operator raft join`.
    targets: RwLock<Vec<Arc<JoinTarget>>>,
    /// The searches for more such nodes, from `retry_join`.
    discoveries: Vec<Arc<auto_join::Discovery>>,
    /// Start of the latest search for `operator raft join`. It is locked during a search.
    requested_search: tokio::sync::Mutex<Option<Instant>>,
    /// Task that repeats the search of the latest `operator raft join -retry`.
    repeated_search: Mutex<Option<tokio::task::AbortHandle>>,
    /// Held while a request with an unseal key searches for a cluster.
    cluster_search: tokio::sync::Mutex<()>,
    /// Issuer of the challenges for new nodes.
    challenges: ChallengeIssuer,
}

impl JoinState {
    /// Creates the state with a new Raft id and TLS key, or with those of an external CA enrolment.
    pub fn new(settings: &NodeSettings, enrolment: Option<&Enrolment>) -> Result<Self, keystead_tls::Error> {
        Ok(Self {
            joining: Mutex::new(joining::Joining::new(settings.non_voter, enrolment)?),
            targets: RwLock::new(settings.retry_join.clone()),
            discoveries: settings.auto_join.clone(),
            requested_search: tokio::sync::Mutex::default(),
            repeated_search: Mutex::default(),
            cluster_search: tokio::sync::Mutex::default(),
            challenges: ChallengeIssuer::default(),
        })
    }

    /// Returns the nodes through which this node can join a cluster.
    pub fn targets(&self) -> Vec<Arc<JoinTarget>> {
        auto_join::with_discovered(self.targets.read().clone(), &self.discoveries)
    }

    /// Whether this node knows no other node, and searches for none.
    fn is_alone(&self) -> bool {
        self.targets.read().is_empty() && self.discoveries.is_empty()
    }
}

impl VaultNode {
    /// Returns a random challenge and the seal configuration to a node that wants to join.
    pub(super) async fn issue_challenge(&self) -> Result<Map<String, Value>, ApiError> {
        let (replica, keys) = self.replica_and_keys()?;
        let config = self.seal_configs()?.pop().ok_or(ApiError::Sealed)?;
        // A holder of break-glass keys who can reach this port must not get the data while a seal
        // works.
        let config = config.for_joining_node(!self.settings.seals.can_open(&config), keys.root());
        metrics::counter!("keystead_join_challenges").increment(1);
        Ok(to_map(&Challenge {
            challenge: self.join.challenges.issue(Instant::now()),
            seal_config: config.encode(),
            leader_id: format!("{:016x}", replica.raft_id()),
            cluster_id: hex::encode(replica.directory().cluster_id),
        }))
    }

    /// Verifies that a new node has the root key (its answer to a challenge), and adds it.
    pub(super) async fn verify_join_answer(
        &self,
        body: Map<String, Value>,
    ) -> Result<Map<String, Value>, ApiError> {
        let (replica, keys) = self.replica_and_keys()?;
        let invalid = || ApiError::invalid("invalid answer given");
        let answer = Answer::deserialize(&body).map_err(|_| invalid())?;
        // Another leader may have issued the challenge, or it has expired. A new attempt helps, so
        // this is not a 400.
        let unknown = || ApiError::Busy("the challenge is unknown or expired; request another one".into());
        if !self.join.challenges.is_valid(&answer.challenge, Instant::now()) {
            return Err(unknown());
        }
        let plausible = (1..=keystead_tls::NODE_ID_MAX_BYTES).contains(&answer.node_id.len())
            && answer.cluster_addr.len() <= 512
            && answer.api_addr.len() <= 512;
        let leader_id = format!("{:016x}", replica.raft_id());
        if !plausible || !answer.expected_mac(&leader_id, &keys).verify(&answer.mac) {
            metrics::counter!("keystead_join_false_answers").increment(1);
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(times, "join requests with a wrong MAC were refused");
            }
            return Err(invalid());
        }
        if !self.join.challenges.use_up(&answer.challenge, Instant::now()) {
            return Err(unknown());
        }
        let authority = self.cluster_authority(&keys)?;
        let cluster_id = replica.directory().cluster_id;
        if matches!(&authority, records::ClusterAuthority::BuiltIn { ca, .. } if ca.cluster_id().0 != cluster_id)
        {
            return Err(ApiError::Busy("the recovered cluster has no CA yet; try again in a moment".into()));
        }
        let judged = replica.directory().check_release(answer.feature_level, answer.oldest_level);
        judged.map_err(|refusal| ApiError::invalid(refusal.to_string()))?;
        admit(&replica, &keys, &authority, &answer).await
    }
}

/// Adds a node that has proved that it has the root key. Returns the leader's reply to it.
async fn admit(
    replica: &Replica,
    keys: &VaultKeys,
    authority: &records::ClusterAuthority,
    answer: &Answer,
) -> Result<Map<String, Value>, ApiError> {
    let (member, certificate) = certify_member(replica, authority, answer)?;
    let directory = replica.members.admit(member).await.map_err(membership_error)?;
    tracing::info!(node_id = answer.node_id, "a node joined the cluster");
    let directory = directory.encode(|signed| Ok::<_, ApiError>(keys.directory_mac(signed)))?;
    let mut reply = Reply {
        certificate,
        ca_certificate: authority.cert_der().to_vec(),
        directory: directory.into(),
        max_entry_size: replica.max_entry_size().to_be_bytes(),
        mac: Vec::new(),
    };
    reply.mac = reply.expected_mac(answer, keys).finish().to_vec();
    Ok(to_map(&reply))
}

/// Creates the certificate and the directory entry of a new member.
fn certify_member(
    replica: &Replica,
    authority: &records::ClusterAuthority,
    answer: &Answer,
) -> Result<(DirectoryMember, Vec<u8>), ApiError> {
    let known = replica.directory();
    let (node_id, raft_id) = (answer.node_id.clone(), answer.raft_id);
    let name = PeerName { cluster_id: ClusterId(known.cluster_id), node_id: node_id.clone(), raft_id };
    let certificate = external_ca::certify(authority, &answer.csr, &answer.certificate, &name)?;
    let identity = keystead_tls::peer_identity(&certificate);
    let spki_sha256 = identity.map_err(|_| ApiError::invalid("invalid answer given"))?.spki_sha256;
    let by = known.authorities.iter().find(|by| by.cert_der == authority.cert_der());
    let since_ms = replica.cluster_time_ms();
    let member = DirectoryMember {
        raft_id,
        node_id,
        key: PinnedKey { spki_sha256, ca_number: by.map_or(0, |by| by.number), since_ms },
        next_key: None,
        cluster_addr: answer.cluster_addr.clone(),
        api_addr: answer.api_addr.clone(),
        voter: !answer.non_voter,
        feature_level: answer.feature_level,
        joined_ms: since_ms,
    };
    Ok((member, certificate))
}
