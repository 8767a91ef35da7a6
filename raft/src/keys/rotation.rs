//! Rotation of the TLS keys of the cluster port while the nodes stay connected (see
//! [`super::accepted`]).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use keystead_storage::{EncryptedState, Write};
use keystead_tls::{ClusterId, ClusterTls};

use super::accepted::{CertificateRequest, KeyRotationStep, trust_directory_cas};
use crate::{
    clock::ClusterClock,
    cluster_view::ClusterView,
    membership::{
        directory::{CaCertificate, Directory, DirectoryMember, KeyRotation, MembershipError, PinnedKey},
        directory_writer::DirectoryWriter,
        identity::Identity,
    },
    transport::{conn::Method, handshake::Channel, incoming::Connections, pool::Pool},
};

const INTERVAL: Duration = Duration::from_secs(1);
/// Time limit for a certificate from the leader.
const CERTIFY_TIMEOUT: Duration = Duration::from_secs(10);

/// TLS key of a member on the cluster port, and whether it is being replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberKey {
    /// Configured name of the node.
    pub node_id: String,
    /// Present key.
    pub key: PinnedKey,
    /// Next key, once it is pinned.
    pub next_key: Option<PinnedKey>,
    /// Whether the present key is to be replaced.
    pub due: bool,
    /// What the replacement waits for; empty if nothing delays it.
    pub waits_for: String,
}

/// TLS keys of all members on the cluster port, and the built-in CAs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterTlsKeys {
    /// Built-in CAs, the newest last; empty under an external CA.
    pub authorities: Vec<CaCertificate>,
    /// Keys of the members, by node id.
    pub members: Vec<MemberKey>,
}

/// Rotates the TLS keys and the built-in CA of the cluster port.
pub struct TlsKeys {
    /// Read-only view of the cluster.
    pub(crate) view: ClusterView,
    /// Writes the directory on the leader.
    pub(crate) directory: Arc<DirectoryWriter>,
    /// Replicated state.
    pub(crate) state: Arc<dyn EncryptedState>,
    /// TLS configuration of the cluster port.
    pub(crate) tls: Arc<ClusterTls>,
    /// Outgoing connections.
    pub(crate) pool: Arc<Pool>,
    /// Incoming connections.
    pub(crate) connections: Arc<Connections>,
    /// Cluster time.
    pub(crate) clock: Arc<ClusterClock>,
}

impl TlsKeys {
    /// Closes connections with replaced TLS keys, once a second until replication stops.
    /// Also flushes the directory to the disk. The leader drops old pins.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut known: BTreeMap<u64, [u8; 32]> = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let directory = self.view.directory.current();
            self.flush_directory();
            for member in &directory.members {
                let key = member.key.spki_sha256;
                // Calls in flight finish on their connection.
                if known.insert(member.raft_id, key).is_some_and(|before| before != key) {
                    self.pool.close(member.raft_id);
                }
            }
            known.retain(|id, _| directory.member(*id).is_some());
            self.connections.close_with_replaced_keys(&directory, self.view.local_node.raft_id);
            if self.view.is_unsealed_leader() {
                self.drop_replaced_keys(&directory).await;
            }
        }
    }

    async fn drop_replaced_keys(&self, directory: &Directory) {
        let own_key = self.tls.spki_sha256();
        let was_seen = |id: u64, key: &[u8; 32]| match self.view.is_local(id) {
            true => *key == own_key,
            false => self.view.peers.has_presented(id, key),
        };
        if !directory.clone().drop_replaced_keys(was_seen) {
            return;
        }
        match self.directory.change(|directory| Ok(directory.drop_replaced_keys(was_seen))).await {
            Ok(_) => tracing::info!("members use new keys; their old keys are refused"),
            Err(error) => tracing::debug!(%error, "old keys were not dropped yet"),
        }
    }

    /// Writes the directory to the disk, so that a restarted node accepts the new keys.
    fn flush_directory(&self) {
        if self.directory_index().is_some_and(|index| index > self.flushed_index()) {
            self.state.flush(Box::new(|result| {
                if let Err(error) = result {
                    tracing::debug!(%error, "the directory is not on disk yet");
                }
            }));
        }
    }

    /// Index of the applied entry that wrote the directory.
    fn directory_index(&self) -> Option<u64> {
        self.state.get(&Directory::key()).ok().flatten().map(|record| record.version.index)
    }

    /// Index up to which the state is on this node's disk.
    fn flushed_index(&self) -> u64 {
        self.state.flushed().map_or(0, |id| id.index)
    }

    /// Node ids of the members that may not have the present directory on disk.
    fn members_without_directory(&self) -> Vec<String> {
        let index = self.directory_index().unwrap_or(u64::MAX);
        let flushed = |id: u64| match self.view.is_local(id) {
            true => self.flushed_index(),
            false => self.view.peers.status(id).map_or(0, |peer| peer.flushed_index),
        };
        let directory = self.view.directory.current();
        let behind = directory.members.iter().filter(|member| flushed(member.raft_id) < index);
        behind.map(|member| member.node_id.clone()).collect()
    }

    /// What the replacement of a due key waits for.
    fn waits_for(&self, member: &DirectoryMember, without_directory: &[String]) -> String {
        let id = member.raft_id;
        if !self.view.is_local(id) && !self.view.peers.heard_within(id, INTERVAL * 5) {
            return "the member does not answer: start it again or remove it".to_owned();
        }
        if !self.view.is_local(id) && self.view.node_status(id).sealed {
            return "the member is sealed".to_owned();
        }
        if member.next_key.is_some() && !without_directory.is_empty() {
            return format!("{} to write the new key to disk, within a minute", without_directory.join(", "));
        }
        String::new()
    }

    /// Returns the rotation status of all members' keys. Only the leader knows that of the others.
    pub fn status(&self) -> ClusterTlsKeys {
        let (directory, without_directory) =
            (self.view.directory.current(), self.members_without_directory());
        let now_ms = self.clock.now_ms();
        let keys = directory.members.iter().map(|member| {
            let due = member.next_key.is_some() || directory.is_key_due(&member.key, now_ms);
            MemberKey {
                node_id: member.node_id.clone(),
                key: member.key,
                next_key: member.next_key,
                due,
                waits_for: if due { self.waits_for(member, &without_directory) } else { String::new() },
            }
        });
        let mut members: Vec<_> = keys.collect();
        members.sort_by(|a, b| a.node_id.cmp(&b.node_id));
        ClusterTlsKeys { authorities: directory.authorities.clone(), members }
    }

    /// Returns what this node must do next to replace its TLS key.
    /// `prepared` is the hash of the new key, if this node has generated one.
    pub fn next_step(&self, prepared: Option<&[u8; 32]>) -> KeyRotationStep {
        let (own, present) = (self.view.local_node.raft_id, self.tls.spki_sha256());
        self.view.directory.current().key_step(own, &present, prepared, self.clock.now_ms())
    }

    /// Returns whether every member has the newest member directory on disk.
    /// A node that restarts then accepts the new keys and CAs.
    pub fn is_directory_on_all_disks(&self) -> bool {
        self.members_without_directory().is_empty()
    }

    /// Requests the leader to certify and pin a new TLS key of this node.
    /// Returns the certificate in DER.
    ///
    /// # Errors
    /// A text; the request may be repeated.
    pub async fn request_certificate(&self, request: &CertificateRequest) -> Result<Vec<u8>, String> {
        let leader = self.view.leader().ok_or("no leader is known")?;
        let body = request.encode();
        let call = self.pool.call(leader, Channel::Requests, Method::Certify, &body, CERTIFY_TIMEOUT);
        call.await.map(|certificate| certificate.to_vec()).map_err(|error| error.to_string())
    }

    /// Pins a member's next TLS key in the member directory, if its pins are still `known`.
    /// Leader only.
    ///
    /// # Errors
    /// As `Directory::pin_next_key`.
    pub async fn pin(
        &self,
        raft_id: u64,
        known: ([u8; 32], Option<[u8; 32]>),
        key: PinnedKey,
    ) -> Result<(), MembershipError> {
        let change = |directory: &mut Directory| directory.pin_next_key(raft_id, known, key).map(|()| true);
        self.directory.change(change).await.map(drop)
    }

    /// Uses the TLS key, certificate and CAs of `identity` for new connections.
    ///
    /// # Errors
    /// As [`ClusterTls::new`]; the old key stays in use then.
    pub fn replace_certificate(&self, identity: &Identity) -> Result<(), keystead_tls::Error> {
        self.tls.replace_certificate(
            ClusterId(identity.cluster_id),
            &identity.authorities(),
            &identity.cert_der,
            identity.key()?,
        )
    }

    /// Replaces the TLS key of this node and closes its outgoing connections.
    /// Calls in flight finish first.
    ///
    /// # Errors
    /// As [`replace_certificate`](Self::replace_certificate).
    pub fn switch_key(&self, identity: &Identity) -> Result<(), keystead_tls::Error> {
        self.replace_certificate(identity)?;
        let directory = self.view.directory.current();
        trust_directory_cas(&self.tls, &directory, self.view.local_node.raft_id);
        for member in &directory.members {
            self.pool.close(member.raft_id);
        }
        Ok(())
    }

    /// Applies `change` to the rotation intervals and replicates the result.
    ///
    /// # Errors
    /// If this node does not lead, or the change is not committed.
    pub async fn configure(&self, change: impl Fn(&mut KeyRotation)) -> Result<(), MembershipError> {
        let written = self.directory.change(|directory| {
            let before = directory.key_rotation;
            change(&mut directory.key_rotation);
            Ok(directory.key_rotation != before)
        });
        written.await.map(drop)
    }

    /// Adds a new built-in CA, which all members trust beside the `present` one.
    /// Both are certificates in DER. The additional `writes` are part of the same transaction.
    ///
    /// # Errors
    /// [`MembershipError::Invalid`] when the CA is being replaced or is not `present`.
    pub async fn add_ca(
        &self,
        present: &[u8],
        cert_der: &[u8],
        writes: Vec<Write>,
    ) -> Result<(), MembershipError> {
        let since_ms = self.clock.now_ms();
        let added = self.directory.change_with(writes, |directory| {
            let [only] = directory.authorities.as_slice() else {
                return Err(MembershipError::Invalid("the CA is being replaced already".into()));
            };
            if only.cert_der != present {
                return Err(MembershipError::Invalid("the CA was replaced in the meantime".into()));
            }
            let number = only.number + 1;
            directory.authorities.push(CaCertificate { number, cert_der: cert_der.to_vec(), since_ms });
            Ok(true)
        });
        added.await.map(drop)
    }

    /// Removes the former built-in CA when all members have keys of the `newest` one.
    /// The additional `writes` are part of the same transaction.
    ///
    /// # Errors
    /// When the directory cannot be written.
    pub async fn remove_former_ca(&self, newest: &[u8], writes: Vec<Write>) -> Result<(), MembershipError> {
        let removed = self.directory.change_with(writes, |directory| {
            let is_unused = directory.former_ca_is_unused()
                && directory.authorities.last().is_some_and(|authority| authority.cert_der == newest);
            if is_unused {
                directory.authorities.remove(0);
            }
            Ok(is_unused)
        });
        removed.await.map(drop)
    }
}
