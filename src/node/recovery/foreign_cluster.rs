//! Detects that the node at a `retry_join` address belongs to another cluster.
//!
//! The other cluster may be unrelated, for example because a node was initialized by mistake.
//! Then this node only logs an error, because only the operator knows which of the two vaults
//! contains the right data.
//!
//! Or both clusters descend from the same one by a recovery from lost quorum.
//! Members of the old cluster must not serve requests while the recovered one exists, so they are
//! fenced at the first contact. The other node proves with a MAC that it has the vault's keys. The
//! MAC covers a fresh challenge and the ids of both processes, so a recorded message cannot be
//! replayed. The message contains all clusters from which its sender's cluster descends. A cluster
//! that was restored from a snapshot descends from none, so it does not stop the original cluster.
//!
//! A server at a `retry_join` address of a recovered copy could pass its messages on to the
//! original cluster. So the sender also signs the address that it has called. If that is not an
//! address of this cluster, the receiver asks its members on the cluster port. A recovered member
//! never answers there again. If all answer, the claim is from a copy and fences no node.

use std::{
    collections::HashSet,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::join_all;
use keystead_client::documents::to_map;
use keystead_limits::LogRateLimiter;
use keystead_raft::{Directory, ProbeResult};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{
    barrier::Mac,
    logical::{ApiError, uuid},
    node::{
        JoinTarget, VaultKeys, VaultNode,
        join::{auto_join, messages::base64_bytes},
        sleep_while_running,
    },
    secret::random_array,
};

/// Time between two rounds of requests.
const ROUND: Duration = Duration::from_secs(5);
/// Timeout of one request.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that an unseal waits for the responses of other nodes before it serves requests.
const UNSEAL_WAIT: Duration = Duration::from_secs(1);
const CLAIM_TAG: &str = "keystead/v2/epoch-claim";
const ADDRESS_TAG: &str = "keystead/v2/epoch-address";
const ANSWER_TAG: &str = "keystead/v2/epoch-answer";
const EPOCH_PATH: &str = "/v1/sys/storage/raft/bootstrap/epoch";
/// Maximum number of ancestors in a message.
const MAX_ANCESTORS: usize = 1024;

/// The id of a cluster. Messages and the log show it as a UUID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
struct Id([u8; 16]);

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&uuid::format(&self.0))
    }
}

impl Serialize for Id {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl TryFrom<String> for Id {
    type Error = hex::FromHexError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        hex::FromHex::from_hex(text.replace('-', "")).map(Self)
    }
}

/// A cluster and the clusters that it descends from. Each message of this module has these fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    cluster_id: Id,
    epoch: u64,
    ancestors: Vec<Id>,
}

/// The response to an empty request.
#[derive(Serialize, Deserialize)]
struct Offer {
    #[serde(flatten)]
    lineage: Lineage,
    #[serde(with = "base64_bytes")]
    challenge: [u8; 32],
    process_id: String,
}

/// A lineage with its MAC. It is a part of a claim, and the response to one.
#[derive(Serialize, Deserialize)]
struct SignedLineage {
    #[serde(flatten)]
    lineage: Lineage,
    #[serde(with = "base64_bytes")]
    mac: Vec<u8>,
}

/// The request with which a node of another cluster answers an offer.
#[derive(Serialize, Deserialize)]
struct SignedClaim {
    #[serde(flatten)]
    signed: SignedLineage,
    #[serde(with = "base64_bytes")]
    challenge: [u8; 32],
    process_id: String,
    /// The challenge for the response.
    #[serde(with = "base64_bytes")]
    nonce: [u8; 32],
    /// The address that the sender has called.
    address: Option<String>,
    #[serde(default, with = "base64_bytes")]
    address_mac: Vec<u8>,
}

/// Relation of another cluster to this one.
#[derive(Debug, PartialEq, Eq)]
enum Relation {
    /// The other cluster is the same or an older one. The older one detects this itself.
    SameOrOlder,
    /// The other cluster descends from this one, which must stop.
    Descendant,
    /// Both clusters descend from the same one.
    Sibling,
    /// The clusters are unrelated.
    Unrelated,
}

impl Lineage {
    fn of(directory: &Directory) -> Self {
        let Directory { cluster_id, epoch, ancestors, .. } = directory;
        Self {
            cluster_id: Id(*cluster_id),
            epoch: *epoch,
            ancestors: ancestors.iter().copied().map(Id).collect(),
        }
    }

    fn relation(&self, theirs: &Self) -> Relation {
        let from = |ancestors: &[Id], of: &Id| ancestors.contains(of);
        if theirs.cluster_id == self.cluster_id || from(&self.ancestors, &theirs.cluster_id) {
            Relation::SameOrOlder
        } else if from(&theirs.ancestors, &self.cluster_id) {
            Relation::Descendant
        } else if theirs.ancestors.iter().any(|id| from(&self.ancestors, id)) {
            Relation::Sibling
        } else {
            Relation::Unrelated
        }
    }

    /// Whether this cluster was recovered from the one with this UUID.
    pub fn descends_from(&self, cluster_id: &str) -> bool {
        self.ancestors.iter().any(|id| id.to_string() == cluster_id)
    }
}

/// Fields that the MAC of a message covers in addition to the lineage.
#[derive(Clone, Copy)]
struct Exchange<'a> {
    /// The receiver's fresh challenge.
    challenge: &'a [u8],
    /// Process id of the sender.
    sender: &'a str,
    /// Process id of the receiver.
    receiver: &'a str,
}

impl Exchange<'_> {
    fn mac(&self, tag: &str, lineage: &Lineage, keys: &VaultKeys) -> Mac {
        let Lineage { cluster_id, epoch, ancestors } = lineage;
        let (sender, receiver) = (self.sender.as_bytes(), self.receiver.as_bytes());
        let ancestors: Vec<u8> = ancestors.iter().flat_map(|id| id.0).collect();
        let parts = [self.challenge, sender, receiver, &cluster_id.0, &epoch.to_be_bytes(), &ancestors];
        keys.cluster_message_mac(tag, &parts)
    }

    /// Returns the MAC of the address to which the sender has sent its claim.
    fn address_mac(&self, address: &str, keys: &VaultKeys) -> Mac {
        let parts = [self.challenge, self.sender.as_bytes(), self.receiver.as_bytes(), address.as_bytes()];
        keys.cluster_message_mac(ADDRESS_TAG, &parts)
    }

    /// Returns the lineage with its MAC.
    fn sign(&self, tag: &str, lineage: &Lineage, keys: &VaultKeys) -> SignedLineage {
        SignedLineage { lineage: lineage.clone(), mac: self.mac(tag, lineage, keys).finish().to_vec() }
    }

    /// Returns the lineage in a message. `None` if it is too long or its MAC is wrong.
    fn verified(&self, tag: &str, message: &SignedLineage, keys: &VaultKeys) -> Option<Lineage> {
        let SignedLineage { lineage, mac } = message;
        (lineage.ancestors.len() <= MAX_ANCESTORS && self.mac(tag, lineage, keys).verify(mac))
            .then(|| lineage.clone())
    }
}

/// A verified message of another cluster.
struct Claim {
    lineage: Lineage,
    /// The address that the sender has called. `None` if its MAC is wrong.
    address: Option<String>,
}

impl VaultNode {
    /// Starts the task that compares this cluster with that of each node in `retry_join`.
    pub(in crate::node) fn spawn_cluster_comparison(self: Arc<Self>) {
        if self.settings.retry_join.is_empty() && self.settings.auto_join.is_empty() {
            return;
        }
        let mut stopping = self.stopping.subscribe();
        let node = Arc::downgrade(&self);
        drop(self);
        tokio::spawn(async move {
            let mut logged = HashSet::new();
            loop {
                let Some(this) = node.upgrade() else { return };
                let keys = this.keys.current();
                for (address, theirs) in this.compare_epochs(keys.as_deref()).await {
                    if logged.insert((address.clone(), theirs.clone())) {
                        metrics::counter!("keystead_join_other_clusters").increment(1);
                        tracing::error!(
                            address,
                            theirs,
                            own = this.lineage().map(|own| own.cluster_id.to_string()),
                            "the node at a retry_join address belongs to another cluster; to join that one, stop this node, move its data directory away and start it again; otherwise correct retry_join"
                        );
                    }
                }
                drop(this);
                if !sleep_while_running(&mut stopping, ROUND).await {
                    return;
                }
            }
        });
    }

    /// Fences this node before it serves, if a `retry_join` node is in a newer, recovered cluster.
    /// Waits at most one second for `auto_join`, and one for other nodes.
    pub(in crate::node) async fn compare_epochs_before_serving(&self, keys: &VaultKeys) {
        drop(tokio::time::timeout(UNSEAL_WAIT, self.discover(auto_join::MEMBER_INTERVAL)).await);
        // Nodes that do not respond in time are contacted again later.
        drop(tokio::time::timeout(UNSEAL_WAIT, self.compare_epochs(Some(keys))).await);
    }

    /// Requests the cluster id from every `retry_join` address.
    /// Returns the addresses and ids of other clusters. With keys, both sides prove their lineage,
    /// and the older cluster is fenced.
    async fn compare_epochs(&self, keys: Option<&VaultKeys>) -> Vec<(String, String)> {
        let Some(own) = self.lineage() else { return Vec::new() };
        let targets = auto_join::with_discovered(self.settings.retry_join.clone(), &self.settings.auto_join);
        let asked = targets.iter().map(|target| async {
            // Only unsealed nodes respond.
            let offer: Offer = target.request_json("GET", EPOCH_PATH, None, TIMEOUT).await?;
            let theirs = offer.lineage.cluster_id;
            if theirs == own.cluster_id {
                return None;
            }
            if let Some(keys) = keys
                && let Some(proven) = self.exchange_lineages(target, &offer, &own, keys).await
            {
                self.fence_if_replaced(&own, &proven, &target.address);
            }
            Some((target.address.clone(), theirs.to_string()))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Sends this node's signed lineage to a node of another cluster, and returns its lineage.
    async fn exchange_lineages(
        &self,
        target: &JoinTarget,
        offer: &Offer,
        own: &Lineage,
        keys: &VaultKeys,
    ) -> Option<Lineage> {
        let (receiver, nonce) = (offer.process_id.as_str(), random_array());
        let exchange = Exchange { challenge: &offer.challenge, sender: &self.process_id, receiver };
        let claim = SignedClaim {
            signed: exchange.sign(CLAIM_TAG, own, keys),
            challenge: offer.challenge,
            process_id: self.process_id.clone(),
            nonce,
            address: Some(target.address.clone()),
            address_mac: exchange.address_mac(&target.address, keys).finish().to_vec(),
        };
        let body = Bytes::from(Value::Object(to_map(&claim)).to_string());
        let answer = target.request_json("PUT", EPOCH_PATH, Some(body), TIMEOUT).await?;
        let expected = Exchange { challenge: &nonce, sender: receiver, receiver: &self.process_id };
        expected.verified(ANSWER_TAG, &answer, keys)
    }

    fn lineage(&self) -> Option<Lineage> {
        let lineage = Lineage::of(&self.replica()?.directory());
        (lineage.cluster_id != Id([0; 16])).then_some(lineage)
    }

    fn fence_if_replaced(&self, own: &Lineage, theirs: &Lineage, address: &str) {
        let (own_id, theirs_id) = (own.cluster_id, theirs.cluster_id);
        let reason = match own.relation(theirs) {
            Relation::SameOrOlder | Relation::Unrelated => return,
            Relation::Descendant => format!(
                "cluster {own_id} (epoch {}) of this node lost its quorum and was replaced by cluster {theirs_id} (epoch {}), according to {address}. The data of this node is unchanged. If the other cluster is only a copy for a test, stop the copy, then restart and unseal this node. Only if the other cluster is in use instead of this one: stop this node, run `keystead operator raft rebuild -config=FILE` and start it again. That discards the writes that only this side has; add -keep to keep a copy",
                own.epoch, theirs.epoch
            ),
            Relation::Sibling => format!(
                "two recoveries were run for the same cluster: this node belongs to cluster {own_id} (epoch {}), and {address} to cluster {theirs_id} (epoch {}). The data of this node is unchanged. Decide which cluster to keep, and stop all nodes of the other one. Restart and unseal the nodes that you keep. To let the others join them, run `keystead operator raft rebuild -config=FILE -force` on the others, which discards their data",
                own.epoch, theirs.epoch
            ),
        };
        metrics::counter!("keystead_epoch_conflicts").increment(1);
        keystead_raft::Application::fence(self, &reason);
    }

    /// Tells a node of another cluster from which clusters this one was recovered (`.../epoch`).
    /// An empty request gets this node's lineage and a challenge. A request with a signed lineage
    /// gets this node's signed lineage.
    pub(in crate::node) fn answer_cluster_comparison(
        &self,
        body: &Map<String, Value>,
    ) -> Result<Map<String, Value>, ApiError> {
        let keys = self.keys.current().ok_or(ApiError::Sealed)?;
        let own = self.lineage().ok_or(ApiError::Sealed)?;
        if body.is_empty() {
            let challenge = self.recovery.challenges.issue(Instant::now());
            return Ok(to_map(&Offer { lineage: own, challenge, process_id: self.process_id.clone() }));
        }
        let Some((claim, answer)) = self.verify_claim(body, &own, &keys) else {
            metrics::counter!("keystead_epoch_false_claims").increment(1);
            return Err(ApiError::invalid("invalid claim given"));
        };
        if claim.address.as_deref().is_some_and(|address| self.is_own_address(address)) {
            self.fence_if_replaced(&own, &claim.lineage, "another node");
        } else if let Some(node) = self.me.upgrade()
            && matches!(own.relation(&claim.lineage), Relation::Descendant | Relation::Sibling)
        {
            tokio::spawn(async move { node.fence_unless_all_members_answer(&own, &claim).await });
        }
        Ok(to_map(&answer))
    }

    /// Whether the configuration of this node names `address`, as `api_addr` or in `retry_join`.
    fn is_own_address(&self, address: &str) -> bool {
        let same =
            |own: &String| own.trim_end_matches('/').eq_ignore_ascii_case(address.trim_end_matches('/'));
        same(&self.settings.api_addr) || self.settings.retry_join.iter().any(|target| same(&target.address))
    }

    /// Handles a claim that may have been relayed. A member that does not answer on the cluster
    /// port may be the recovered one, so the claim then counts.
    async fn fence_unless_all_members_answer(&self, own: &Lineage, claim: &Claim) {
        let Some(replica) = self.replica() else { return };
        let probes = replica.remote_unseal.probe_members().await;
        if probes
            .iter()
            .any(|probe| matches!(probe.result, ProbeResult::Unreachable(_) | ProbeResult::Refused(_)))
        {
            return self.fence_if_replaced(own, &claim.lineage, "another node");
        }
        metrics::counter!("keystead_epoch_false_claims").increment(1);
        static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
        if let Some(times) = LOG_LIMIT.check() {
            tracing::error!(
                theirs = claim.lineage.cluster_id.to_string(),
                through = claim.address,
                times,
                "a recovered copy of this cluster is running. This node continues to serve, because all its members answer and the message came through an unknown address. Stop the copy; for tests, recover with -new-cluster"
            );
        }
    }

    /// Verifies a signed lineage, and returns it with this node's response.
    /// `None` if the MAC is wrong, or if the challenge is unknown, expired or used.
    fn verify_claim(
        &self,
        body: &Map<String, Value>,
        own: &Lineage,
        keys: &VaultKeys,
    ) -> Option<(Claim, SignedLineage)> {
        let SignedClaim { signed, challenge, process_id, nonce, address, address_mac } =
            SignedClaim::deserialize(body).ok()?;
        let sender = process_id.as_str();
        let now = Instant::now();
        let claim = Exchange { challenge: &challenge, sender, receiver: &self.process_id };
        let theirs = self
            .recovery
            .challenges
            .is_valid(&challenge, now)
            .then(|| claim.verified(CLAIM_TAG, &signed, keys))??;
        let answer = Exchange { challenge: &nonce, sender: &self.process_id, receiver: sender };
        let answer = answer.sign(ANSWER_TAG, own, keys);
        let address = address.filter(|address| claim.address_mac(address, keys).verify(&address_mac));
        let claim = Claim { lineage: theirs, address };
        self.recovery.challenges.use_up(&challenge, now).then_some((claim, answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        barrier::Keyring,
        node::ClusterName,
        seal::{InitParams, init},
    };

    #[test]
    fn only_a_descendant_replaces_a_cluster() {
        let lineage = |id: u8, epoch, ancestors: &[u8]| Lineage {
            cluster_id: Id([id; 16]),
            epoch,
            ancestors: ancestors.iter().map(|id| Id([*id; 16])).collect(),
        };
        let old = lineage(1, 1, &[]);
        let recovered = lineage(2, 2, &[1]);
        let again = lineage(3, 3, &[1, 2]);
        let other_side = lineage(4, 2, &[1]);
        let restored_elsewhere = lineage(5, 9, &[]);
        for (ours, theirs, relation) in [
            (&old, &old, Relation::SameOrOlder),
            (&old, &recovered, Relation::Descendant),
            (&old, &again, Relation::Descendant),
            (&recovered, &old, Relation::SameOrOlder),
            (&again, &recovered, Relation::SameOrOlder),
            (&recovered, &other_side, Relation::Sibling),
            (&other_side, &again, Relation::Sibling),
            (&old, &restored_elsewhere, Relation::Unrelated),
            (&recovered, &restored_elsewhere, Relation::Unrelated),
        ] {
            assert_eq!(ours.relation(theirs), relation, "{ours:?} {theirs:?}");
        }
    }

    #[test]
    fn recorded_message_is_refused_in_other_exchanges() {
        let made = init(&InitParams { shares: 1, threshold: 1, now_ms: 1 }).unwrap();
        let cluster = ClusterName { id: String::new(), name: String::new() };
        let keys = VaultKeys::new(&made.seal_config, made.root_key, Keyring::generate(0), &cluster);
        let lineage = Lineage { cluster_id: Id([2; 16]), epoch: 2, ancestors: vec![Id([1; 16])] };
        let exchange = Exchange { challenge: &[7; 32], sender: "a", receiver: "b" };
        let claim = exchange.sign(CLAIM_TAG, &lineage, &keys);
        assert_eq!(exchange.verified(CLAIM_TAG, &claim, &keys), Some(lineage));
        for (other, tag) in [
            (Exchange { challenge: &[8; 32], ..exchange }, CLAIM_TAG),
            (Exchange { sender: "c", ..exchange }, CLAIM_TAG),
            (Exchange { receiver: "c", ..exchange }, CLAIM_TAG),
            (exchange, ANSWER_TAG),
        ] {
            assert_eq!(other.verified(tag, &claim, &keys), None);
        }
        let mut changed = SignedLineage::deserialize(&to_map(&claim)).unwrap();
        assert!(exchange.verified(CLAIM_TAG, &changed, &keys).is_some());
        changed.lineage.epoch = 3;
        assert_eq!(exchange.verified(CLAIM_TAG, &changed, &keys), None);
    }
}
