//! The protocol by which a new node joins a cluster: its messages, and the leader's side.
//! [`joining`] is the side of the new node, and [`target`] its client for one address.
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

pub(super) mod joining;
pub(super) mod target;

use std::{sync::Arc, time::Instant};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use keystead_limits::LogRateLimiter;
use keystead_raft::{Consensus as _, DirectoryMember, Enrolment, PinnedKey, Replica};
use keystead_tls::{ClusterId, PeerName};
use parking_lot::{Mutex, RwLock};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use super::{
    JoinTarget, NodeSettings, VaultKeys, VaultNode, challenges::ChallengeIssuer, cluster_tls::external_ca,
    membership::membership_error,
};
use crate::{
    barrier::Mac,
    logical::{ApiError, json},
    state::records,
};

const ANSWER_TAG: &str = "keystead/v1/join-answer";
const REPLY_TAG: &str = "keystead/v1/join-reply";

/// The state of the join protocol, for this node as a new node and as the leader.
pub(super) struct JoinState {
    joining: Mutex<joining::Joining>,
    /// Nodes through which this node can join a cluster, from `retry_join` or `operator raft join`.
    targets: RwLock<Vec<Arc<JoinTarget>>>,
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
            cluster_search: tokio::sync::Mutex::default(),
            challenges: ChallengeIssuer::default(),
        })
    }

    /// Returns the nodes through which this node can join a cluster.
    pub fn targets(&self) -> Vec<Arc<JoinTarget>> {
        self.targets.read().clone()
    }
}

/// Fields of a join request ("answer" to a challenge) that its MAC covers.
pub(super) struct Answer<'a> {
    pub challenge: &'a [u8],
    pub leader_id: &'a str,
    pub node_id: &'a str,
    pub raft_id: u64,
    pub csr: &'a [u8],
    /// Certificate of an external CA. Empty if the leader has to sign one.
    pub certificate: &'a [u8],
    pub cluster_addr: &'a str,
    pub api_addr: &'a str,
    pub non_voter: bool,
    pub feature_level: u32,
}

impl Answer<'_> {
    pub fn mac(&self, keys: &VaultKeys) -> Mac {
        keys.join_mac(
            ANSWER_TAG,
            &[
                self.challenge,
                self.leader_id.as_bytes(),
                self.node_id.as_bytes(),
                &self.raft_id.to_be_bytes(),
                &Sha256::digest(self.csr),
                &Sha256::digest(self.certificate),
                self.cluster_addr.as_bytes(),
                self.api_addr.as_bytes(),
                &[u8::from(self.non_voter)],
                &self.feature_level.to_be_bytes(),
            ],
        )
    }
}

/// Fields of the leader's reply that its MAC covers.
struct Reply<'a> {
    pub challenge: &'a [u8],
    pub answer_mac: &'a [u8],
    pub certificate: &'a [u8],
    pub ca_certificate: &'a [u8],
    pub directory: &'a [u8],
    pub max_entry_size: &'a [u8],
}

impl Reply<'_> {
    pub fn mac(&self, keys: &VaultKeys) -> Mac {
        let parts = [
            self.challenge,
            self.answer_mac,
            self.certificate,
            self.ca_certificate,
            self.directory,
            self.max_entry_size,
        ];
        keys.join_mac(REPLY_TAG, &parts)
    }
}

/// Returns a text field of a message.
pub(super) fn text<'a>(map: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    map.get(name)?.as_str()
}

/// Returns a field of a message that is encoded in base64.
pub(super) fn bytes(map: &Map<String, Value>, name: &str) -> Option<Vec<u8>> {
    BASE64.decode(text(map, name)?).ok()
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
        Ok(json::into_object(json!({
            "challenge": BASE64.encode(self.join.challenges.issue(Instant::now())),
            "seal_config": BASE64.encode(config.encode()),
            "leader_id": format!("{:016x}", replica.raft_id()),
            "cluster_id": hex::encode(replica.directory().cluster_id),
        })))
    }

    /// Verifies that a new node has the root key (its answer to a challenge), and adds it.
    pub(super) async fn verify_join_answer(
        &self,
        body: Map<String, Value>,
    ) -> Result<Map<String, Value>, ApiError> {
        let (replica, keys) = self.replica_and_keys()?;
        let invalid = || ApiError::invalid("invalid answer given");
        let challenge: [u8; 32] =
            bytes(&body, "challenge").and_then(|c| c.try_into().ok()).ok_or_else(invalid)?;
        // Another leader may have issued the challenge, or it has expired. A new attempt helps, so
        // this is not a 400.
        let unknown = || ApiError::Busy("the challenge is unknown or expired; request another one".into());
        if !self.join.challenges.is_valid(&challenge, Instant::now()) {
            return Err(unknown());
        }
        let field = |name| text(&body, name).ok_or_else(invalid);
        let (node_id, cluster_addr, api_addr) =
            (field("server_id")?, field("cluster_addr")?, field("api_addr")?);
        let raft_id = u64::from_str_radix(field("raft_id")?, 16).map_err(|_| invalid())?;
        let csr = bytes(&body, "csr").ok_or_else(invalid)?;
        let external_certificate = bytes(&body, "certificate").ok_or_else(invalid)?;
        let mac = bytes(&body, "mac").ok_or_else(invalid)?;
        let non_voter = body.get("non_voter").and_then(Value::as_bool).unwrap_or(false);
        let level = |value: &Value| value.as_u64().and_then(|level| u32::try_from(level).ok());
        let feature_level = body.get("feature_level").and_then(level).ok_or_else(invalid)?;
        // The MAC does not cover this field, but the handshake repeats it.
        let oldest_level = body.get("oldest_level").and_then(level).ok_or_else(invalid)?;
        let plausible = !node_id.is_empty()
            && node_id.len() <= keystead_tls::NODE_ID_MAX_BYTES
            && cluster_addr.len() <= 512
            && api_addr.len() <= 512;
        let leader_id = format!("{:016x}", replica.raft_id());
        let answer = Answer {
            challenge: &challenge,
            leader_id: &leader_id,
            node_id,
            raft_id,
            csr: &csr,
            certificate: &external_certificate,
            cluster_addr,
            api_addr,
            non_voter,
            feature_level,
        };
        if !plausible || !answer.mac(&keys).verify(&mac) {
            metrics::counter!("keystead_join_false_answers").increment(1);
            static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
            if let Some(times) = LOG_LIMIT.check() {
                tracing::warn!(times, "join requests with a wrong MAC were refused");
            }
            return Err(invalid());
        }
        if !self.join.challenges.use_up(&challenge, Instant::now()) {
            return Err(unknown());
        }
        let authority = self.cluster_authority(&keys)?;
        let cluster_id = replica.directory().cluster_id;
        if matches!(&authority, records::ClusterAuthority::BuiltIn { ca, .. } if ca.cluster_id().0 != cluster_id)
        {
            return Err(ApiError::Busy("the recovered cluster has no CA yet; try again in a moment".into()));
        }
        let judged = replica.directory().check_release(feature_level, oldest_level);
        judged.map_err(|refusal| ApiError::invalid(refusal.to_string()))?;
        admit(&replica, &keys, &authority, &answer, &mac).await
    }
}

/// Adds a node that has proved that it has the root key. Returns the leader's reply to it.
async fn admit(
    replica: &Replica,
    keys: &VaultKeys,
    authority: &records::ClusterAuthority,
    answer: &Answer<'_>,
    answer_mac: &[u8],
) -> Result<Map<String, Value>, ApiError> {
    let (member, certificate) = certify_member(replica, authority, answer)?;
    let directory = replica.members.admit(member).await.map_err(membership_error)?;
    tracing::info!(node_id = answer.node_id, "a node joined the cluster");
    let directory = directory.encode(|signed| Ok::<_, ApiError>(keys.directory_mac(signed)))?;
    let max_entry_size = replica.max_entry_size().to_be_bytes();
    let ca_certificate = authority.cert_der();
    let reply = Reply {
        challenge: answer.challenge,
        answer_mac,
        certificate: &certificate,
        ca_certificate,
        directory: &directory,
        max_entry_size: &max_entry_size,
    };
    Ok(json::into_object(json!({
        "certificate": BASE64.encode(&certificate),
        "ca_certificate": BASE64.encode(ca_certificate),
        "directory": BASE64.encode(&directory),
        "max_entry_size": BASE64.encode(max_entry_size),
        "mac": BASE64.encode(reply.mac(keys).finish()),
    })))
}

/// Creates the certificate and the directory entry of a new member.
fn certify_member(
    replica: &Replica,
    authority: &records::ClusterAuthority,
    answer: &Answer<'_>,
) -> Result<(DirectoryMember, Vec<u8>), ApiError> {
    let known = replica.directory();
    let (node_id, raft_id) = (answer.node_id.to_owned(), answer.raft_id);
    let name = PeerName { cluster_id: ClusterId(known.cluster_id), node_id: node_id.clone(), raft_id };
    let certificate = external_ca::certify(authority, answer.csr, answer.certificate, &name)?;
    let identity = keystead_tls::peer_identity(&certificate);
    let spki_sha256 = identity.map_err(|_| ApiError::invalid("invalid answer given"))?.spki_sha256;
    let by = known.authorities.iter().find(|by| by.cert_der == authority.cert_der());
    let since_ms = replica.cluster_time_ms();
    let member = DirectoryMember {
        raft_id,
        node_id,
        key: PinnedKey { spki_sha256, ca_number: by.map_or(0, |by| by.number), since_ms },
        next_key: None,
        cluster_addr: answer.cluster_addr.to_owned(),
        api_addr: answer.api_addr.to_owned(),
        voter: !answer.non_voter,
        feature_level: answer.feature_level,
        joined_ms: since_ms,
    };
    Ok((member, certificate))
}
