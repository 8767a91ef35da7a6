//! Creates, certifies and replaces the TLS keys of the cluster port and their CA.
//!
//! `keystead_raft` decides which step is next, so that all members can always connect to each
//! other. If a step fails, the current keys stay in use.
//!
//! `external_ca` is for clusters whose operator signs the certificates.

pub(super) mod external_ca;

use std::{
    sync::Weak,
    time::{Duration, Instant},
};

use bytes::Bytes;
use keystead_raft::{
    CertificateRequest, Consensus as _, Identity, KeyRotationStep, Peer, PinnedKey, Replica,
};
use keystead_storage::Write;
use keystead_tls::{ClusterCa, ClusterId, NodeKey, PeerName, peer_identity};
use parking_lot::RwLock;
use tokio::sync::watch;

use super::{CertificateExpiry, VaultKeys, VaultNode, membership::membership_error, sleep_while_running};
use crate::{
    logical::ApiError,
    state::records::{self, ClusterAuthority},
};

const INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time until a new key appears in the directory. Then another key is generated.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(10);
const EXTERNAL_CA: &str = "this cluster uses an external CA, which must sign new certificates: renew them with `keystead tls csr`, `sign` and `install`";

/// What this node knows about its certificates of the cluster port.
#[derive(Default)]
pub(super) struct ClusterTlsState {
    expiry: RwLock<Option<CertificateExpiry>>,
}

impl ClusterTlsState {
    /// Records when the certificates expire. `None` with the built-in CA.
    pub fn set_expiry(&self, expiry: Option<CertificateExpiry>) {
        *self.expiry.write() = expiry;
    }
}

/// A new TLS key that is not in use yet.
/// It is lost at a restart, and then another one is generated.
struct PreparedKey {
    key: NodeKey,
    cert_der: Vec<u8>,
    since: Instant,
}

/// Background task that replaces this node's TLS key when that is due.
/// The leader also replaces the CA.
pub(super) async fn maintain_keys(node: Weak<VaultNode>, mut stopping: watch::Receiver<bool>) {
    let (mut prepared, mut logged) = (None, String::new());
    loop {
        if !sleep_while_running(&mut stopping, INTERVAL).await {
            return;
        }
        let Some(node) = node.upgrade() else { return };
        let Some(replica) = node.replica().filter(|_| node.keys.is_unsealed()) else { continue };
        let own = node.maintain_own_key(&replica, &mut prepared).await;
        if let Err(error) = own.and(node.maintain_ca(&replica).await)
            && error != logged
        {
            tracing::warn!(
                error,
                "a TLS key of the cluster port was not replaced yet; the present one stays in use"
            );
            logged = error;
        }
    }
}

impl VaultNode {
    /// Returns when this node's cluster port certificates expire. `None` if they never do.
    /// That is so with the built-in CA. Also `None` before this node belongs to a cluster.
    pub fn certificate_expiry(&self) -> Option<CertificateExpiry> {
        *self.cluster_tls.expiry.read()
    }

    /// Returns the CA that signs the TLS certificates of the cluster port.
    /// After a recovery from lost quorum it is the CA of the old cluster, until a new one is
    /// written.
    pub(super) fn cluster_authority(&self, keys: &VaultKeys) -> Result<ClusterAuthority, ApiError> {
        let replica = self.replica().ok_or(ApiError::Sealed)?;
        let key = records::cluster_ca_key(keys.barrier())?;
        let record = replica
            .state()
            .get(&key)
            .map_err(|e| ApiError::internal("reading the cluster CA", &e))?
            .ok_or_else(|| ApiError::internal("reading the cluster CA", &"it is missing"))?;
        records::open_cluster_ca(keys.barrier(), &key, &record.value)
    }

    async fn maintain_own_key(
        &self,
        replica: &Replica,
        prepared: &mut Option<PreparedKey>,
    ) -> Result<(), String> {
        let directory = replica.directory();
        let Some(member) = directory.member(replica.raft_id()) else { return Ok(()) };
        let age_ms = replica.cluster_time_ms().saturating_sub(member.key.since_ms);
        metrics::gauge!("keystead_cluster_key_age_seconds").set(age_ms as f64 / 1_000.0);
        let ready = prepared.as_ref().map(|prepared| prepared.key.spki_sha256());
        match replica.tls_keys.next_step(ready.as_ref()) {
            KeyRotationStep::Idle => Ok(()),
            // The log entry that adds the key to the directory has not been applied yet.
            KeyRotationStep::Renew
                if prepared.as_ref().is_some_and(|ready| ready.since.elapsed() < DIRECTORY_TIMEOUT) =>
            {
                Ok(())
            }
            KeyRotationStep::Renew => {
                let key = NodeKey::generate().map_err(|e| e.to_string())?;
                let csr_der = key.csr_der(&member.node_id, member.raft_id).map_err(|e| e.to_string())?;
                let request = CertificateRequest { csr_der, known: member.pins() };
                let cert_der = if replica.leadership().borrow().is_self {
                    self.certify_key(&member.node_id, member.raft_id, request).await?
                } else {
                    replica.tls_keys.request_certificate(&request).await?
                };
                *prepared = Some(PreparedKey { key, cert_der, since: Instant::now() });
                Ok(())
            }
            KeyRotationStep::Switch if !replica.tls_keys.is_directory_on_all_disks() => Ok(()),
            KeyRotationStep::Switch => {
                if let Some(ready) = &*prepared {
                    // If the disk is full, the key stays prepared until it can be stored.
                    self.switch_key(replica, ready)?;
                }
                *prepared = None;
                Ok(())
            }
        }
    }

    /// Stores the new key in the identity file and uses it for new connections.
    fn switch_key(&self, replica: &Replica, ready: &PreparedKey) -> Result<(), String> {
        let directory = replica.directory();
        let next = directory.member(replica.raft_id()).and_then(|member| member.next_key);
        let by = next.ok_or("the key is no longer in the directory")?.ca_number;
        let (own, others): (Vec<_>, Vec<_>) = directory
            .authorities
            .iter()
            .map(|ca| (ca.number, ca.cert_der.clone()))
            .partition(|ca| ca.0 == by);
        let (_, ca_cert_der) = own.into_iter().next().ok_or("its CA was replaced")?;
        let others = others.into_iter().map(|(_, cert_der)| cert_der).collect();
        let dir = self.data_dir();
        let identity = Identity::load(&dir).map_err(|e| e.to_string())?;
        let mut identity = identity.ok_or("the identity is missing")?;
        identity.replace_key(&ready.key, ready.cert_der.clone(), ca_cert_der, others);
        identity.save(&dir).map_err(|e| e.to_string())?;
        replica.tls_keys.switch_key(&identity).map_err(|e| e.to_string())?;
        metrics::counter!("keystead_cluster_key_rotations_total").increment(1);
        let fingerprint = hex::encode(ready.key.spki_sha256());
        tracing::info!(fingerprint, "this node uses a new TLS key on the cluster port");
        Ok(())
    }

    /// Signs a member's new TLS key with the newest CA, and adds the key to the directory.
    async fn certify_key(
        &self,
        node_id: &str,
        raft_id: u64,
        request: CertificateRequest,
    ) -> Result<Vec<u8>, String> {
        let replica = self.replica().ok_or("replication has stopped")?;
        let keys = self.keys.current().ok_or("this node is sealed")?;
        let ClusterAuthority::BuiltIn { ca, next } =
            self.cluster_authority(&keys).map_err(|e| e.to_string())?
        else {
            return Err(EXTERNAL_CA.to_owned());
        };
        let ca = next.map_or(ca, |next| *next);
        let name = PeerName { cluster_id: ca.cluster_id(), node_id: node_id.to_owned(), raft_id };
        let cert_der = ca.sign_csr(&request.csr_der, &name).map_err(|e| e.to_string())?;
        let spki_sha256 = peer_identity(&cert_der).map_err(|e| e.to_string())?.spki_sha256;
        let directory = replica.directory();
        let by = directory.authorities.iter().find(|by| by.cert_der == ca.cert_der());
        let ca_number = by.ok_or("the CA is being replaced at the moment")?.number;
        let key = PinnedKey { spki_sha256, ca_number, since_ms: replica.cluster_time_ms() };
        replica.tls_keys.pin(raft_id, request.known, key).await.map_err(|e| e.to_string())?;
        tracing::info!(
            node_id,
            fingerprint = hex::encode(spki_sha256),
            "the next TLS key of a member was added to the directory"
        );
        Ok(cert_der)
    }

    /// Signs a new cluster port certificate for a member that has proved that it has the root key.
    pub(super) async fn certify_for(&self, peer: Peer, request: Bytes) -> Result<Bytes, String> {
        let request = CertificateRequest::decode(&request)?;
        self.certify_key(&peer.node_id, peer.raft_id, request).await.map(Bytes::from)
    }

    /// Replaces an old cluster CA, and later removes it. Only the leader does this.
    async fn maintain_ca(&self, replica: &Replica) -> Result<(), String> {
        let directory = replica.directory();
        let idle = directory.former_ca_is_unused();
        let due = directory.is_ca_due(replica.cluster_time_ms());
        if !replica.leadership().borrow().is_self || !(idle || due) {
            return Ok(());
        }
        let keys = self.keys.current().ok_or("this node is sealed")?;
        let done = if idle {
            self.remove_previous_ca(replica, &keys).await
        } else {
            self.replace_ca(replica, &keys).await
        };
        done.map_err(|error| error.to_string())
    }

    /// Creates the next CA and makes all members trust it. Each member then replaces its own key.
    async fn replace_ca(&self, replica: &Replica, keys: &VaultKeys) -> Result<(), ApiError> {
        let ClusterAuthority::BuiltIn { ca, next: None } = self.cluster_authority(keys)? else {
            return Err(ApiError::invalid("the CA is being replaced already, or it is an external one"));
        };
        let next = ClusterCa::generate(ClusterId(replica.directory().cluster_id));
        let next = next.map_err(|e| ApiError::internal("creating a CA", &e))?;
        let writes = vec![ca_record(keys, &[&ca, &next])?];
        replica.tls_keys.add_ca(ca.cert_der(), next.cert_der(), writes).await.map_err(membership_error)?;
        tracing::info!(
            "the cluster has a new CA in addition to the current one; every member gets a certificate from it"
        );
        Ok(())
    }

    async fn remove_previous_ca(&self, replica: &Replica, keys: &VaultKeys) -> Result<(), ApiError> {
        let ClusterAuthority::BuiltIn { next: Some(next), .. } = self.cluster_authority(keys)? else {
            return Ok(());
        };
        let writes = vec![ca_record(keys, &[&*next])?];
        replica.tls_keys.remove_former_ca(next.cert_der(), writes).await.map_err(membership_error)?;
        metrics::counter!("keystead_cluster_ca_rotations_total").increment(1);
        tracing::info!("the previous CA of the cluster port is no longer trusted");
        Ok(())
    }

    /// Requests that all members replace their TLS keys, and with `ca` also the CA.
    /// This continues in the background.
    pub(super) async fn replace_port_keys(&self, ca: bool) -> Result<(), ApiError> {
        let (replica, keys) = self.replica_and_keys()?;
        if !replica.leadership().borrow().is_self {
            return Err(ApiError::NoLeader);
        }
        if replica.directory().authorities.is_empty() {
            return Err(ApiError::invalid(EXTERNAL_CA));
        }
        if ca {
            return self.replace_ca(&replica, &keys).await;
        }
        let now_ms = replica.cluster_time_ms();
        replica.tls_keys.configure(|rotation| rotation.due_before_ms = now_ms).await.map_err(membership_error)
    }
}

/// Encrypts the record with the CA and its successor.
fn ca_record(keys: &VaultKeys, authorities: &[&ClusterCa]) -> Result<Write, ApiError> {
    let key = records::cluster_ca_key(keys.barrier())?;
    let private: Vec<_> = authorities.iter().map(|ca| ca.key_pkcs8_der()).collect();
    let parts: Vec<_> =
        authorities.iter().zip(&private).map(|(ca, private)| (ca.cert_der(), private.as_slice())).collect();
    let value = records::seal_cluster_ca(keys.barrier(), &key, &parts);
    Ok(Write::Put { key, value: value.into() })
}
