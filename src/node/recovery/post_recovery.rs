//! Completes a recovery from lost quorum: creates the CA and the directory of the new cluster.
//!
//! The CA's private key is part of the encrypted state, so the offline recovery cannot create it.
//! Until the recovered node is unsealed, it uses a temporary certificate, and no other node can
//! join.
//!
//! This is a step of the unseal, so no request sees the one-time credentials that it revokes. The
//! identity is saved last. After a crash, the next unseal repeats the step.

use std::time::Duration;

use keystead_raft::{
    CaCertificate, Consensus as _, Directory, DirectoryMember, Identity, PinnedKey, ProposeOutcome, Replica,
    recovery::RecoveryNote,
};
use keystead_storage::{Check, Txn, Write};
use keystead_tls::{ClusterCa, ClusterId, PeerName};

use crate::{
    lease::{REVOCATIONS_PATH, Revocations},
    logical::{ApiError, time::rfc3339},
    node::{VaultKeys, VaultNode, sleep_while_running},
    state::{
        Transaction,
        external_changes::{self, CopyMarker},
        records::{self, ClusterAuthority},
        restores::{self, Recovery},
        seal_vault_record,
    },
};

/// Time between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

impl VaultNode {
    /// Completes a recovery, if there is one, with the keys of the unseal in progress.
    /// It waits until this node is the leader. Returns whether it has completed one.
    pub(in crate::node) async fn complete_recovery_before_serving(
        &self,
        replica: &Replica,
    ) -> Result<bool, ApiError> {
        let (mut stopping, mut logged) = (self.stopping.subscribe(), String::new());
        // A fenced node never gives its keys to requests.
        while self.recovery.is_incomplete() && self.fence_reason().is_none() {
            let keys = self.keys.signing().ok_or(ApiError::Sealed)?;
            let is_leader = replica.leadership().borrow().is_self;
            if is_leader {
                let Err(error) = self.complete_recovery(replica, &keys).await else {
                    self.recovery.set_incomplete(false);
                    return Ok(true);
                };
                if error.to_string() != logged {
                    logged = error.to_string();
                    tracing::warn!(
                        error = logged,
                        "this node stays sealed until its recovery is recorded; trying again"
                    );
                }
            }
            if !sleep_while_running(&mut stopping, RETRY_INTERVAL).await {
                return Err(ApiError::Sealed);
            }
        }
        Ok(false)
    }

    /// Stores the end of the old log, and thereby revokes all one-time credentials.
    async fn record_recovery(&self, replica: &Replica, keys: &VaultKeys, epoch: u64) -> Result<(), ApiError> {
        let note = RecoveryNote::load(&self.data_dir());
        let note = note.map_err(|e| ApiError::internal("reading the note of the recovery", &e))?;
        let RecoveryNote { last, last_ms, revoke_tokens } = note.unwrap_or_else(|| {
            let applied = replica.state().applied();
            let last = applied.log_id.unwrap_or_default();
            RecoveryNote {
                last: (last.term, last.index),
                last_ms: applied.cluster_time_ms,
                revoke_tokens: false,
            }
        });
        let (at_ms, node_id) = (replica.cluster_time_ms(), self.settings.node_id.clone());
        let recovery = Recovery { at_ms, node_id, last, last_ms, revoked_tokens: revoke_tokens };
        let mut writes = vec![seal_vault_record(keys.barrier(), &Recovery::PATH, &recovery)?];
        if revoke_tokens {
            let all = Revocations::with_all_tokens(
                at_ms,
                &mut Transaction::begin(&keys.unsealed().barrier, replica),
            )?;
            writes.push(seal_vault_record(keys.barrier(), &REVOCATIONS_PATH, &all)?);
        }
        // An older release writes no marker. But only its `-new-cluster` starts at the first epoch.
        let marker = CopyMarker::of_recovery(&self.settings.dir);
        if marker.is_set() || epoch == 1 {
            writes.push(external_changes::disable(keys.barrier(), at_ms)?);
        }
        commit(replica, Txn { writes, ..Txn::default() }).await?;
        marker.set(false).map_err(|e| ApiError::internal("completing the recovery of a copy", &e))?;
        metrics::counter!("keystead_recoveries_total").increment(1);
        tracing::warn!(
            last_index = last.1,
            last_time = rfc3339(last_ms),
            revoked_all_tokens = revoke_tokens,
            "the recovery has revoked all one-time credentials; writes after last_time may be lost"
        );
        Ok(())
    }

    async fn complete_recovery(&self, replica: &Replica, keys: &VaultKeys) -> Result<(), ApiError> {
        let failed = |context: &'static str| move |e: &dyn std::fmt::Display| ApiError::internal(context, e);
        let dir = self.data_dir();
        let identity = Identity::load(&dir).map_err(|e| failed("reading the identity")(&e))?;
        let mut identity = identity.ok_or_else(|| failed("reading the identity")(&"it is missing"))?;
        let cluster_id = ClusterId(identity.cluster_id);
        let ca = match self.cluster_authority(keys)? {
            ClusterAuthority::BuiltIn { ca, .. } if ca.cluster_id() == cluster_id => ca,
            _ => self.write_ca(replica, keys, &identity).await?,
        };
        self.record_recovery(replica, keys, identity.epoch).await?;
        let key = identity.key().map_err(|e| failed("the node's key")(&e))?;
        let (node_id, raft_id) = (identity.node_id.clone(), identity.raft_id);
        let csr = key.csr_der(&node_id, raft_id).map_err(|e| failed("the certificate request")(&e))?;
        let name = PeerName { cluster_id, node_id, raft_id };
        identity.cert_der = ca.sign_csr(&csr, &name).map_err(|e| failed("signing a certificate")(&e))?;
        identity.ca_cert_der = ca.cert_der().to_vec();
        identity.other_ca_certs_der.clear();
        identity.stand_in_ca = false;
        replica.tls_keys.replace_certificate(&identity).map_err(|e| failed("the new certificate")(&e))?;
        identity.save(&dir).map_err(|e| failed("saving the identity")(&e))?;
        self.cluster_tls.set_expiry(None);
        tracing::info!(cluster_id = %cluster_id, epoch = identity.epoch, "the recovered cluster has its CA: other nodes can join");
        Ok(())
    }

    /// Writes a new CA, the directory of the new cluster and the time of the recovery in one log entry.
    async fn write_ca(
        &self,
        replica: &Replica,
        keys: &VaultKeys,
        identity: &Identity,
    ) -> Result<ClusterCa, ApiError> {
        let ca = ClusterCa::generate(ClusterId(identity.cluster_id))
            .map_err(|e| ApiError::internal("creating the cluster CA", &e))?;
        let ca_key = records::cluster_ca_key(keys.barrier())?;
        let private = ca.key_pkcs8_der();
        let sealed =
            records::seal_cluster_ca(keys.barrier(), &ca_key, &[(ca.cert_der(), private.as_slice())]);
        let unreadable = |e: &dyn std::fmt::Display| ApiError::internal("reading the directory", e);
        let record = replica.state().get(&Directory::key()).map_err(|e| unreadable(&e))?;
        let record = record.ok_or_else(|| unreadable(&"it is missing"))?;
        let (directory, _) = Directory::decode(&record.value).map_err(|e| unreadable(&e))?;
        let since_ms = replica.cluster_time_ms();
        let key = identity.key().map_err(|e| ApiError::internal("the node's key", &e))?;
        let pinned = PinnedKey { spki_sha256: key.spki_sha256(), ca_number: 1, since_ms };
        let survivor = self.first_member(identity.raft_id, pinned);
        let authority = CaCertificate { number: 1, cert_der: ca.cert_der().to_vec(), since_ms };
        let directory = recovered_directory(directory, identity, survivor, authority);
        let directory = directory.encode(|signed| Ok::<_, ApiError>(keys.directory_mac(signed)))?;
        let txn = Txn {
            checks: vec![Check::Record { key: Directory::key(), version: Some(record.version) }],
            writes: vec![
                Write::Put { key: Directory::key(), value: directory },
                Write::Put { key: ca_key, value: sealed.into() },
                restores::of_vault(keys.barrier(), since_ms)?,
            ],
            ..Txn::default()
        };
        commit(replica, txn).await?;
        Ok(ca)
    }
}

async fn commit(replica: &Replica, txn: Txn) -> Result<(), ApiError> {
    match replica.propose(txn).await {
        Ok(ProposeOutcome::Applied(_)) => Ok(()),
        Ok(other) => Err(ApiError::Busy(format!("the log entry was not applied: {other:?}"))),
        Err(error) => Err(ApiError::Busy(format!("the log entry was not written: {error}"))),
    }
}

/// Returns the directory of the new cluster.
/// Its only member is the recovered node, even if the old cluster had removed it.
fn recovered_directory(
    directory: Directory,
    identity: &Identity,
    survivor: DirectoryMember,
    authority: CaCertificate,
) -> Directory {
    let mut directory = directory.adapted_to_cluster(identity.cluster_id, identity.epoch, identity.raft_id);
    directory.readmit(survivor);
    for member in &mut directory.members {
        member.key.ca_number = authority.number;
        if let Some(next) = &mut member.next_key {
            next.ca_number = authority.number;
        }
    }
    directory.authorities = vec![authority];
    directory
}

#[cfg(test)]
mod tests {
    use keystead_tls::NodeKey;

    use super::*;

    #[test]
    fn removed_node_can_be_recovered_as_the_only_member() {
        let key = NodeKey::generate().unwrap();
        let identity = Identity::new([8; 16], 2, "n3".into(), 3, &key, vec![1; 40], vec![2; 40], 1 << 20);
        let member = |raft_id: u64| DirectoryMember {
            raft_id,
            node_id: format!("n{raft_id}"),
            key: PinnedKey { spki_sha256: [1; 32], ca_number: 5, since_ms: 5 },
            next_key: None,
            cluster_addr: "127.0.0.1:8201".into(),
            api_addr: "https://127.0.0.1:8200".into(),
            voter: true,
            feature_level: 4,
            joined_ms: 5,
        };
        let members = (1..=3).map(member).collect();
        let mut former = Directory { cluster_id: [7; 16], epoch: 1, members, ..Directory::default() };
        assert!(former.remove(3));
        let authority = CaCertificate { number: 1, cert_der: vec![3; 40], since_ms: 6 };
        let founded = recovered_directory(former, &identity, member(3), authority);
        let [only] = founded.members.as_slice() else { panic!("{founded:?}") };
        assert_eq!((only.raft_id, only.voter, only.key.ca_number), (3, true, 1));
        assert_eq!((founded.cluster_id, founded.tombstones), ([8; 16], vec![1, 2]));
    }
}
