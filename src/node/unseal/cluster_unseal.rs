//! `operator unseal -cluster`: key holders unseal one node, and it unseals the other members.
//!
//! The unsealed node lists the other members with the fingerprints of their keys, and the client
//! confirms this list. The node then sends the root key to exactly these processes. Until then, it
//! only keeps the list and its nonce in memory.

use std::time::{Duration, Instant};

use keystead_client::documents::{ClusterUnseal, SealState, UnsealCandidate};
use keystead_raft::{Consensus as _, MemberProbe, Peer, ProbeResult, Replica};
use subtle::ConstantTimeEq as _;

use crate::{
    core::node::Node as _,
    logical::{ApiError, uuid},
    node::{VaultNode, keys::rotation},
    state::records,
};

/// How long the client can confirm a list. Operators need time to compare fingerprints.
const OFFER_TTL: Duration = Duration::from_secs(300);
/// How long unreachable members are contacted again.
/// After a power failure they start at different times.
const UNREACHABLE_RETRY: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum time to wait until a member is unsealed. It then continues in the background.
const UNSEAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The sealed members that this node unseals when the client confirms the list with a nonce.
pub struct PendingClusterUnseal {
    nonce: String,
    /// The listed members. Empty until this node is unsealed.
    candidates: Vec<MemberProbe>,
    since: Instant,
}

impl PendingClusterUnseal {
    fn is_valid(&self, nonce: &str) -> bool {
        bool::from(self.nonce.as_bytes().ct_eq(nonce.as_bytes())) && self.since.elapsed() < OFFER_TTL
    }
}

fn invalid_nonce() -> ApiError {
    ApiError::invalid(
        "no list of members with this nonce can be confirmed: a list is valid once, for five minutes, on the node that \
         showed it",
    )
}

impl VaultNode {
    /// Returns a list of the other members, and a nonce to unseal them.
    /// While this node is still unsealing, it returns only the nonce.
    /// [`unseal_members_with_nonce`](Self::unseal_members_with_nonce) then returns the list.
    pub(in crate::node) async fn offer_members(&self) -> ClusterUnseal {
        let nonce = uuid::random();
        let offer =
            PendingClusterUnseal { nonce: nonce.clone(), candidates: Vec::new(), since: Instant::now() };
        *self.unseal.cluster_unseal.lock() = Some(offer);
        let members = match self.replica().filter(|_| self.keys.is_unsealed()) {
            Some(replica) => self.show_members(&replica, &nonce).await,
            None => Vec::new(),
        };
        ClusterUnseal { nonce, members }
    }

    /// Asks the other members for their state.
    /// The first result stays until the nonce expires, because the client must confirm exactly this
    /// list.
    async fn show_members(&self, replica: &Replica, nonce: &str) -> Vec<UnsealCandidate> {
        let candidates = reachable_candidates(replica).await;
        let mut current = self.unseal.cluster_unseal.lock();
        match current.as_mut().filter(|offer| offer.is_valid(nonce)) {
            Some(offer) if offer.candidates.is_empty() => {
                (offer.candidates, offer.since) = (candidates, Instant::now());
                offer.candidates.iter().map(candidate_row).collect()
            }
            Some(offer) => offer.candidates.iter().map(candidate_row).collect(),
            None => Vec::new(),
        }
    }

    /// Unseals the listed members that the client has confirmed by `nonce`. Returns each result.
    /// With an empty list of node ids it unseals none, returns the list of members, and the nonce
    /// stays valid. `None` means all listed members.
    ///
    /// # Errors
    /// 400 for an unknown or expired nonce, and for a node id that was not listed.
    pub(in crate::node) async fn unseal_members_with_nonce(
        &self,
        nonce: &str,
        node_ids: Option<Vec<String>>,
    ) -> Result<Vec<UnsealCandidate>, ApiError> {
        let (replica, keys) = self.replica_and_keys()?;
        if node_ids.as_ref().is_some_and(Vec::is_empty) {
            if !self.unseal.cluster_unseal.lock().as_ref().is_some_and(|offer| offer.is_valid(nonce)) {
                return Err(invalid_nonce());
            }
            return Ok(self.show_members(&replica, nonce).await);
        }
        let offer = self.take_offer(nonce)?;
        let listed = |id: &String| offer.candidates.iter().any(|candidate| candidate.member.node_id == *id);
        if let Some(unknown) = node_ids.iter().flatten().find(|id| !listed(id)) {
            let text = format!("member {unknown:?} was not shown: start again with the unseal keys");
            return Err(ApiError::invalid(text));
        }
        let config = records::seal_config(&*replica.state())
            .map_err(|e| ApiError::internal("reading the seal configuration", &e))?
            .ok_or(ApiError::Sealed)?;
        config.verify(keys.root()).map_err(|e| ApiError::internal("checking the root key", &e))?;
        let body = rotation::encode(&config.root_commitment, keys.root());
        let wanted = |id: &String| node_ids.as_ref().is_none_or(|ids| ids.contains(id));
        let opened = offer.candidates.iter().map(|candidate| async {
            match &candidate.result {
                ProbeResult::Sealed { boot_id, cluster_addr } if wanted(&candidate.member.node_id) => {
                    unseal_candidate(&replica, candidate, (*boot_id, cluster_addr), &body).await
                }
                _ => candidate_row(candidate),
            }
        });
        Ok(futures_util::future::join_all(opened).await)
    }

    fn take_offer(&self, nonce: &str) -> Result<PendingClusterUnseal, ApiError> {
        let mut current = self.unseal.cluster_unseal.lock();
        current.take_if(|offer| offer.is_valid(nonce)).ok_or_else(invalid_nonce)
    }

    /// Unseals this node with the root key that another, unsealed member has sent.
    ///
    /// # Errors
    /// The reason, as a text for that member.
    pub(in crate::node) async fn unseal_by_member(&self, peer: &Peer, body: &[u8]) -> Result<(), String> {
        let (commitment, root) = rotation::decode(body).ok_or("the root key cannot be decoded")?;
        let _guard = self.lifecycle.lock().await;
        if self.keys.is_unsealed() {
            return Ok(());
        }
        if let Some(reason) = self.fence_reason() {
            return Err(format!("it is fenced: {reason}"));
        }
        let replica = self.replica().ok_or("replication has stopped")?;
        let config = records::seal_config(&*replica.state()).map_err(|e| e.to_string())?;
        let config = config.ok_or("it has no seal configuration yet")?;
        if config.root_commitment != commitment {
            let generation = config.root_generation;
            return Err(format!(
                "its root key has generation {generation}, which is another one: it has not caught up yet"
            ));
        }
        config.verify(&root).map_err(|e| e.to_string())?;
        tracing::info!(by = peer.node_id, "another member unseals this node for the key holders");
        metrics::counter!("keystead_seal_opened_by_member_total").increment(1);
        self.unseal.forget_shares();
        self.unseal_and_wait(config, root).await.map_err(|error| error.to_string())?;
        match self.seal_status().sealed {
            true => Err("it is still unsealing".to_owned()),
            false => Ok(()),
        }
    }
}

/// Asks all other members for their state. Repeats this for a while if one is unreachable.
async fn reachable_candidates(replica: &Replica) -> Vec<MemberProbe> {
    let deadline = Instant::now() + UNREACHABLE_RETRY;
    loop {
        let candidates = replica.remote_unseal.probe_members().await;
        let all = candidates.iter().all(|candidate| !matches!(candidate.result, ProbeResult::Unreachable(_)));
        if all || Instant::now() >= deadline {
            return candidates;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn unseal_candidate(
    replica: &Replica,
    candidate: &MemberProbe,
    (boot_id, address): (u64, &str),
    body: &[u8],
) -> UnsealCandidate {
    let member = &candidate.member;
    let opened = replica.remote_unseal.unseal(member, boot_id, address, body, UNSEAL_TIMEOUT).await;
    let mut row = candidate_row(candidate);
    match opened {
        Ok(()) => {
            tracing::info!(member = member.node_id, address = row.cluster_address, "a member was unsealed");
            row.state = SealState::Unsealed;
        }
        Err(why) => {
            tracing::warn!(
                member = member.node_id,
                address = row.cluster_address,
                why,
                "a member was not unsealed"
            );
            row.why = why;
        }
    }
    row
}

fn candidate_row(candidate: &MemberProbe) -> UnsealCandidate {
    let member = &candidate.member;
    let (state, cluster_addr, why) = match &candidate.result {
        ProbeResult::Unsealed => (SealState::Unsealed, &member.cluster_addr, String::new()),
        ProbeResult::Sealed { cluster_addr, .. } => (SealState::Sealed, cluster_addr, String::new()),
        ProbeResult::Unreachable(why) | ProbeResult::Refused(why) => {
            (SealState::Unfit, &member.cluster_addr, why.clone())
        }
    };
    UnsealCandidate {
        node_id: member.node_id.clone(),
        cluster_address: cluster_addr.clone(),
        listed_address: member.cluster_addr.clone(),
        fingerprint: hex::encode(member.key.spki_sha256),
        state,
        why,
        ..UnsealCandidate::default()
    }
}
