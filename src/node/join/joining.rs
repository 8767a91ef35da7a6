//! The join protocol on the node that joins, and `operator raft join`.
//!
//! [`join`](super) describes the protocol.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::join_all;
use keystead_client::documents::to_map;
use keystead_limits::LogRateLimiter;
use keystead_raft::{Directory, Enrolment, Identity, OLDEST_LEVEL, random_raft_id};
use keystead_tls::NodeKey;
use serde::Deserialize as _;
use serde_json::{Map, Value, json};
use tokio::task::AbortHandle;

use super::{
    JoinState,
    messages::{Answer, Challenge, Reply},
    target::{Obstacle, reasons},
};
use crate::{
    client::{Cause, ClientError, HttpResponse},
    core::node::JoinRequest,
    logical::ApiError,
    node::{
        JoinTarget, VaultKeys, VaultNode, cluster_tls::external_ca::ExternalCertificate, feature_level,
        forget_enrolment, sleep_while_running,
    },
    seal::SealConfig,
};

/// Time between two attempts of a new node to contact or join a cluster.
pub(in crate::node) const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of clusters that a joining node remembers.
const MAX_OFFERS: usize = 8;
/// How long an offer is remembered that came through `operator raft join`.
/// That command needs no token, so an offer of a node that is gone must not prevent an
/// initialization for long.
const MANUAL_OFFER_TTL: Duration = Duration::from_secs(60);
/// Maximum number of addresses that a node remembers from `operator raft join`.
pub(in crate::node) const MAX_TARGETS: usize = 8;
/// Maximum time to wait for a challenge.
/// A member without a leader waits five seconds for one, and then responds with the reason.
const ASK_TIMEOUT: Duration = Duration::from_secs(7);

/// State of a node before it joins a cluster: its Raft id and TLS key, and the clusters it found.
/// Failed attempts reuse the Raft id and the key.
pub struct Joining {
    raft_id: u64,
    key: Arc<NodeKey>,
    /// Certificate of an external CA for this node, if it was installed.
    enrolled: Option<ExternalCertificate>,
    /// Seal configurations that members have sent, with the time of the latest response.
    offers: Vec<(SealConfig, Instant)>,
    /// Whether the addresses come from `operator raft join` instead of `retry_join`.
    manual: bool,
    /// Task that requests challenges from these addresses.
    asking: Option<AbortHandle>,
    /// Whether to join as a non-voter.
    non_voter: bool,
    /// Why the latest attempt to join failed.
    last_error: Option<String>,
}

impl Joining {
    /// Creates the state with a new Raft id and TLS key, or with those of an external CA enrolment.
    pub fn new(non_voter: bool, enrolment: Option<&Enrolment>) -> Result<Self, keystead_tls::Error> {
        let (raft_id, key) = match enrolment {
            Some(enrolment) => (enrolment.raft_id, enrolment.key()?),
            None => (random_raft_id(), NodeKey::generate()?),
        };
        let enrolled = enrolment.and_then(ExternalCertificate::of);
        Ok(Self {
            raft_id,
            key: Arc::new(key),
            enrolled,
            offers: Vec::new(),
            manual: false,
            asking: None,
            non_voter,
            last_error: None,
        })
    }

    fn configs_at(&self, now: Instant) -> Vec<SealConfig> {
        let counts = |heard: Instant| !self.manual || now.saturating_duration_since(heard) < MANUAL_OFFER_TTL;
        self.offers.iter().filter(|(_, heard)| counts(*heard)).map(|(config, _)| config.clone()).collect()
    }

    fn offer(&mut self, config: SealConfig, now: Instant) {
        if let Some((_, heard)) = self.offers.iter_mut().find(|(known, _)| *known == config) {
            *heard = now;
            return;
        }
        self.offers.retain(|(known, _)| known.vault_id != config.vault_id);
        if self.offers.len() == MAX_OFFERS {
            let oldest = self.offers.iter().enumerate().min_by_key(|(_, (_, heard))| *heard);
            let oldest = oldest.map_or(0, |(at, _)| at);
            self.offers.remove(oldest);
        }
        static LOG_LIMIT: LogRateLimiter = LogRateLimiter::new();
        if LOG_LIMIT.check().is_some() {
            tracing::info!("found a cluster to join; enter its unseal keys on this node");
        }
        self.offers.push((config, now));
    }
}

impl JoinState {
    /// Returns the Raft id, the TLS key and the external certificate of this new node.
    pub fn credentials(&self) -> (u64, Arc<NodeKey>, Option<ExternalCertificate>) {
        let joining = self.joining.lock();
        (joining.raft_id, joining.key.clone(), joining.enrolled.clone())
    }

    /// Returns the seal configurations of the clusters that this node can join.
    pub fn offered_configs(&self) -> Vec<SealConfig> {
        self.joining.lock().configs_at(Instant::now())
    }

    /// Returns how to undo a wrong `operator raft join`, to append to error messages, or nothing.
    pub fn remedy(&self) -> &'static str {
        match self.joining.lock().manual {
            true => "; start this node again to make it forget a vault that `operator raft join` named",
            false => "",
        }
    }

    /// Records why this node cannot join a cluster. Logs the reason when it changes.
    pub fn record_error(&self, error: String) {
        // "8 s ago" and "9 s ago" are the same reason.
        let kind = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        let mut joining = self.joining.lock();
        if joining.last_error.as_deref().map(kind) != Some(kind(&error)) {
            tracing::warn!(error, "cannot join yet; will retry");
        }
        joining.last_error = Some(error);
    }

    /// Why the latest attempt to join a cluster failed. `None` if none has failed.
    pub fn last_error(&self) -> Option<String> {
        self.joining.lock().last_error.clone()
    }
}

/// Why an attempt to join through one address failed.
enum JoinFailure {
    /// A later attempt, or another address, may succeed.
    Retry(Obstacle),
    /// Trying again does not help, because this node cannot use the reply.
    Permanent(String),
}

/// A member's response to a request for a challenge.
pub(super) struct ChallengeResponse {
    challenge: [u8; 32],
    leader_id: String,
    config: SealConfig,
}

impl VaultNode {
    /// Starts the task that requests join challenges until this node belongs to a cluster.
    /// Does nothing if the task runs already.
    pub(in crate::node) fn spawn_challenge_requests(self: Arc<Self>) {
        if self.join.is_alone() {
            return;
        }
        let mut joining = self.join.joining.lock();
        if joining.asking.as_ref().is_some_and(|asking| !asking.is_finished()) {
            return;
        }
        let node = Arc::downgrade(&self);
        let mut stopping = self.stopping.subscribe();
        let asking = tokio::spawn(async move {
            let mut logged = None;
            loop {
                let Some(node) = node.upgrade() else { return };
                if node.replica().is_some() {
                    return;
                }
                node.ask_for_clusters().await;
                let obstacle = node.join_obstacle();
                if obstacle != logged {
                    if let Some(reason) = &obstacle {
                        tracing::warn!("{reason}");
                    }
                    logged = obstacle;
                }
                drop(node);
                if !sleep_while_running(&mut stopping, JOIN_RETRY_INTERVAL).await {
                    return;
                }
            }
        });
        joining.asking = Some(asking.abort_handle());
    }

    /// Requests a challenge from every known address once, to learn which clusters can be joined.
    /// The responses contain the seal configurations of the clusters.
    pub(super) async fn ask_for_clusters(&self) {
        let targets = self.join.targets();
        join_all(targets.iter().map(|target| self.ask(target))).await;
        if targets.iter().all(|target| target.has_no_cluster()) {
            // All nodes of a cluster that this node found before have lost their data.
            self.join.joining.lock().offers.clear();
        }
        self.move_superseded_snapshot_away();
    }

    async fn ask(&self, target: &JoinTarget) {
        let asked = tokio::time::timeout(ASK_TIMEOUT, self.request_challenge(target)).await;
        let asked = asked.unwrap_or_else(|_| {
            Err(Obstacle::Unreachable(format!("no answer within {} s", ASK_TIMEOUT.as_secs())))
        });
        if let Ok(offer) = &asked {
            self.join.joining.lock().offer(offer.config.clone(), Instant::now());
        }
        target.record(asked.map(drop));
    }

    pub(super) async fn request_challenge(&self, target: &JoinTarget) -> Result<ChallengeResponse, Obstacle> {
        let body = json!({ "server_id": self.settings.node_id });
        let data = match put(target, "/v1/sys/storage/raft/bootstrap/challenge", &body).await {
            Err(Obstacle::Refused(why)) => return Err(self.classify_refusal(target, why).await),
            other => other?,
        };
        let offer = Challenge::deserialize(&data).ok().and_then(
            |Challenge { challenge, leader_id, seal_config, .. }| {
                Some(ChallengeResponse {
                    challenge,
                    leader_id,
                    config: SealConfig::decode(&seal_config).ok()?,
                })
            },
        );
        offer.ok_or_else(|| Obstacle::Closed("the challenge cannot be understood".to_owned()))
    }

    /// Tries each known address once to join the cluster that has `config`. False if none works.
    ///
    /// # Errors
    /// If trying again does not help.
    pub(in crate::node) async fn try_to_join(
        &self,
        config: &SealConfig,
        keys: &VaultKeys,
    ) -> Result<bool, String> {
        if self.has_data_to_replace() {
            return Err("this node still has the data from before a forced restore; restart it".to_owned());
        }
        let mut targets = self.join.targets();
        // An address that did not respond last time may take long to time out, so it is the last
        // one.
        targets.sort_by_key(|target| !target.sent_challenge());
        let mut obstacles = Vec::new();
        for target in &targets {
            match self.join_through(target, config, keys).await {
                Ok(()) => {
                    self.join.joining.lock().last_error = None;
                    return Ok(true);
                }
                Err(JoinFailure::Permanent(text)) => return Err(text),
                Err(JoinFailure::Retry(obstacle)) => obstacles.push((target.address.as_str(), obstacle)),
            }
        }
        self.join.record_error(reasons(&obstacles));
        Ok(false)
    }

    async fn join_through(
        &self,
        target: &JoinTarget,
        config: &SealConfig,
        keys: &VaultKeys,
    ) -> Result<(), JoinFailure> {
        let offer = self.request_challenge(target).await.map_err(JoinFailure::Retry)?;
        let same = offer.config.vault_id == config.vault_id
            && offer.config.root_commitment == config.root_commitment;
        if !same {
            let text = "that node belongs to another vault than the unseal keys, or its root key is newer";
            return Err(JoinFailure::Retry(Obstacle::Closed(text.to_owned())));
        }
        let (raft_id, key, enrolled) = self.join.credentials();
        let non_voter = self.join.joining.lock().non_voter;
        let certificate =
            enrolled.as_ref().map_or(&[][..], |enrolled| enrolled.certificate.cert_der.as_slice());
        let settings = &self.settings;
        let csr = key
            .csr_der(&settings.node_id, raft_id)
            .map_err(|e| JoinFailure::Permanent(format!("certificate request: {e}")))?;
        let mut answer = Answer {
            challenge: offer.challenge,
            node_id: settings.node_id.clone(),
            raft_id,
            csr,
            certificate: certificate.to_vec(),
            cluster_addr: settings.cluster_addr.clone(),
            api_addr: settings.api_addr.clone(),
            non_voter,
            feature_level: feature_level(),
            oldest_level: OLDEST_LEVEL,
            mac: Vec::new(),
        };
        answer.mac = answer.expected_mac(&offer.leader_id, keys).finish().to_vec();
        let body = Value::from(to_map(&answer));
        let data = put(target, "/v1/sys/storage/raft/bootstrap/answer", &body).await;
        let data = data.map_err(JoinFailure::Retry)?;
        self.accept_reply(target, &data, &answer, keys, (&key, enrolled.as_ref())).await
    }

    /// Verifies the leader's reply, stores the identity and starts replication.
    async fn accept_reply(
        &self,
        target: &JoinTarget,
        data: &Map<String, Value>,
        answer: &Answer,
        keys: &VaultKeys,
        (key, enrolled): (&NodeKey, Option<&ExternalCertificate>),
    ) -> Result<(), JoinFailure> {
        let false_leader = || {
            metrics::counter!("keystead_join_false_replies").increment(1);
            let text = "the reply is not from a node that holds this vault's root key; check leader_api_addr and its CA";
            JoinFailure::Retry(Obstacle::Closed(text.to_owned()))
        };
        let reply = Reply::deserialize(data).map_err(|_| false_leader())?;
        if !reply.expected_mac(answer, keys).verify(&reply.mac) {
            return Err(false_leader());
        }
        let Reply { certificate, ca_certificate, directory, max_entry_size, .. } = reply;
        if let Some(enrolled) = enrolled {
            enrolled.check_join_response(&certificate, &ca_certificate).map_err(JoinFailure::Permanent)?;
        }
        let (directory, _) = Directory::decode(&directory).map_err(|_| false_leader())?;
        let others = directory.authorities.iter().filter(|other| other.cert_der != ca_certificate);
        let others = others.map(|other| other.cert_der.clone()).collect();
        let mut identity = Identity::new(
            directory.cluster_id,
            directory.epoch,
            self.settings.node_id.clone(),
            answer.raft_id,
            key,
            certificate,
            ca_certificate,
            u64::from_be_bytes(max_entry_size),
        );
        identity.other_ca_certs_der = others;
        let refused = |e: &dyn std::fmt::Display| JoinFailure::Permanent(e.to_string());
        identity.save(&self.data_dir()).map_err(|e| refused(&e))?;
        forget_enrolment(&self.data_dir());
        self.start_replica(Arc::new(identity), Some(directory)).await.map_err(|e| refused(&e))?;
        tracing::info!(through = target.address, "this node has joined the cluster");
        Ok(())
    }
}

impl VaultNode {
    /// Handles `operator raft join`. True if the other node responded, or this node is a member.
    /// The address is remembered. The join itself needs the unseal keys.
    pub(in crate::node) async fn join_manually(&self, request: JoinRequest) -> Result<bool, ApiError> {
        if let Some(replica) = self.replica() {
            // Like Vault. The address is not contacted: this endpoint needs no token, so anyone
            // could make a member connect to any address.
            return replica.warnings.refusal().map_or(Ok(true), |why| Err(join_failed(&why)));
        }
        if !self.settings.retry_join.is_empty() || !self.settings.auto_join.is_empty() {
            return Err(join_failed(
                "this node is configured with retry_join and joins as soon as it has the unseal keys of the cluster",
            ));
        }
        if !request.auto_join.is_empty() {
            return Box::pin(self.join_by_search(request)).await;
        }
        if request.leader_api_addr.is_empty() {
            return Err(join_failed("failed to get raft challenge: leader_api_addr is missing"));
        }
        let target = JoinTarget::new(&request.leader_api_addr, &request).map_err(ApiError::invalid)?;
        self.join_named(Arc::new(target), &request).await
    }

    /// Requests a challenge from the node of an `operator raft join`, and remembers that node.
    pub(super) async fn join_named(
        &self,
        target: Arc<JoinTarget>,
        request: &JoinRequest,
    ) -> Result<bool, ApiError> {
        let first = self.request_challenge(&target).await;
        if let (Err(obstacle), false) = (&first, request.retry) {
            return Err(join_failed(&format!(
                "failed to get raft challenge: {}",
                reasons(&[(&target.address, obstacle.clone())])
            )));
        }
        target.record(first.as_ref().map(drop).map_err(Clone::clone));
        if !add_target(&mut self.join.targets.write(), target) {
            return Err(join_failed(&format!(
                "{MAX_TARGETS} other nodes were named already, and this one does not answer. Try again when it does, or start this node again to make it forget the others"
            )));
        }
        {
            let mut joining = self.join.joining.lock();
            (joining.non_voter, joining.manual) = (request.non_voter, true);
            if let Ok(offer) = &first {
                joining.offer(offer.config.clone(), Instant::now());
            }
        }
        self.arc().spawn_challenge_requests();
        Ok(first.is_ok())
    }
}

/// Returns the error of `operator raft join`, with Vault's prefix.
pub(super) fn join_failed(why: &str) -> ApiError {
    ApiError::Internal(format!("failed to join raft cluster: {why}"))
}

/// Adds the node of an `operator raft join`, unless the list is full.
/// That command needs no token, so anyone can name nodes. A node that responds therefore replaces
/// one that does not, or the oldest one.
fn add_target(targets: &mut Vec<Arc<JoinTarget>>, target: Arc<JoinTarget>) -> bool {
    let answers = |target: &JoinTarget| target.sent_challenge();
    if let Some(known) = targets.iter_mut().find(|known| known.address == target.address) {
        // The TLS settings may have changed. Replace them only by settings that work.
        if answers(&target) {
            *known = target;
        }
        return true;
    }
    if targets.len() >= MAX_TARGETS {
        if !answers(&target) {
            return false;
        }
        let silent = targets.iter().position(|known| !answers(known));
        targets.remove(silent.unwrap_or(0));
    }
    targets.push(target);
    true
}

/// Sends a request of the join protocol, and returns the `data` of the response.
/// An error response becomes [`Obstacle::Refused`].
async fn put(target: &JoinTarget, path: &str, body: &Value) -> Result<Map<String, Value>, Obstacle> {
    let body = Bytes::from(body.to_string());
    let response = target.request("PUT", path, Some(body)).await;
    let HttpResponse { status, body, .. } = response.map_err(|e| unreachable(&e))?;
    let other = |what: &str| Obstacle::Unreachable(format!("{what}; is this the API of a Keystead node?"));
    let parsed: Value = serde_json::from_slice(&body).map_err(|_| other("the answer is not JSON"))?;
    if status.is_success() {
        return match parsed.get("data") {
            Some(Value::Object(data)) => Ok(data.clone()),
            _ => Err(other("the answer has no data")),
        };
    }
    let errors = parsed.get("errors").and_then(Value::as_array).cloned().unwrap_or_default();
    let errors: Vec<&str> = errors.iter().filter_map(Value::as_str).collect();
    Err(Obstacle::Refused(errors.join("; ")))
}

/// Converts a failed request. For an untrusted certificate, the text names the option that helps.
pub(in crate::node) fn unreachable(error: &ClientError) -> Obstacle {
    let remedy = match error.known_cause() {
        Some(Cause::UnknownIssuer) => "leader_ca_cert_file must contain its CA certificate",
        Some(Cause::WrongName) => "set leader_tls_servername to one of its names",
        Some(Cause::NotValidNow) => "replace it, or correct this machine's clock",
        _ => return Obstacle::Unreachable(error.cause()),
    };
    Obstacle::Untrusted(format!("{} ({remedy})", error.cause()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(address: &str, answers: bool) -> Arc<JoinTarget> {
        let target = JoinTarget::with_tls(address, &keystead_tls::ClientTls::default()).unwrap();
        target.record(if answers { Ok(()) } else { Err(Obstacle::Empty) });
        Arc::new(target)
    }

    #[test]
    fn target_that_answers_replaces_one_that_does_not() {
        let strangers: Vec<_> = (1..=MAX_TARGETS).map(|n| format!("http://127.0.0.1:{n}")).collect();
        let mut targets = Vec::new();
        for address in &strangers {
            assert!(add_target(&mut targets, target(address, false)));
        }
        assert!(!add_target(&mut targets, target("http://127.0.0.1:99", false)), "there is no room");
        assert!(add_target(&mut targets, target(&strangers[3], false)), "it was added before");
        let own = ["http://127.0.0.1:101", "http://127.0.0.1:102"];
        for address in own {
            assert!(add_target(&mut targets, target(address, true)));
        }
        // TLS settings that do not work do not replace working ones.
        assert!(add_target(&mut targets, target(own[0], false)));
        assert!(targets.iter().filter(|target| target.sent_challenge()).count() == 2);
        assert_eq!(targets.len(), MAX_TARGETS);
        // Targets that others name do not prevent adding one that answers.
        for n in 201..=200 + MAX_TARGETS {
            assert!(add_target(&mut targets, target(&format!("http://127.0.0.1:{n}"), true)));
        }
        assert!(add_target(&mut targets, target(own[0], true)));
        assert!(targets.len() == MAX_TARGETS && targets.iter().any(|target| target.address == own[0]));
    }

    #[test]
    fn manual_offer_expires() {
        let config = || {
            let params = crate::seal::InitParams { shares: 1, threshold: 1, now_ms: 1 };
            crate::seal::init(&params).unwrap().seal_config
        };
        let mut joining = Joining::new(false, None).unwrap();
        let now = Instant::now();
        joining.offer(config(), now);
        assert_eq!(joining.configs_at(now + MANUAL_OFFER_TTL * 9).len(), 1, "it came through retry_join");
        joining.manual = true;
        assert_eq!(joining.configs_at(now + MANUAL_OFFER_TTL / 2).len(), 1);
        assert!(joining.configs_at(now + MANUAL_OFFER_TTL).is_empty());
        // An offer that is repeated stays, however many others arrive.
        let own = config();
        for n in 0..3 * MAX_OFFERS {
            joining.offer(own.clone(), now + Duration::from_millis(2 * n as u64));
            joining.offer(config(), now + Duration::from_millis(2 * n as u64 + 1));
        }
        let configs = joining.configs_at(now);
        assert!(configs.len() == MAX_OFFERS && configs.contains(&own));
    }
}
