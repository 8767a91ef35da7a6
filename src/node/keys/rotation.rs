//! Replaces the root key and the keyring of an unsealed vault.
//!
//! One log entry contains the keyring, encrypted with the new root key, and the matching seal
//! configuration. The old root key does not decrypt them. So before the leader proposes the entry,
//! it sends the new root key to every unsealed member that it can reach. A member uses it when it
//! applies the entry. A member that did not receive it seals itself, until its seals or key holders
//! unseal it.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use keystead_raft::{Application as _, Consensus as _, Peer, ProposeOutcome, Replica};
use keystead_storage::{Check, Txn, Version, Write};
use parking_lot::Mutex;
use zeroize::Zeroizing;

use crate::{
    barrier::Keyring,
    logical::{ApiError, new_request_id},
    node::{VaultKeys, VaultNode},
    seal::{NewRootKey, SealConfig},
    secret::RootKey,
    state::records,
};

/// How long a new root key is kept without its log entry.
/// An election does not end this time, because the next leader may commit the entry of the previous
/// one.
const PENDING_TTL: Duration = Duration::from_secs(60);
/// Maximum number of such root keys: one for each of two successive leaders, and two in reserve.
const MAX_PENDING: usize = 4;
/// Maximum number of attempts if other changes of the keyring interfere.
const ATTEMPTS: usize = 8;
const FORMAT: u8 = 1;
/// `format[1] commitment[32] root key[32]`.
const LEN: usize = 1 + 32 + 32;

/// A change of the keyring that keeps the root key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyringChange {
    /// Add keys of the next term.
    Rotate,
    /// Store how often each key was used.
    StoreCounts,
}

/// New root keys from the leader that take effect when their log entry is applied.
#[derive(Default)]
pub struct PendingRoots(Mutex<Vec<Pending>>);

struct Pending {
    commitment: [u8; 32],
    root: RootKey,
    since: Instant,
}

impl PendingRoots {
    fn keep(&self, commitment: [u8; 32], root: RootKey, now: Instant) {
        let mut all = self.0.lock();
        all.retain(|pending| pending.commitment != commitment);
        if all.len() == MAX_PENDING {
            all.remove(0);
        }
        all.push(Pending { commitment, root, since: now });
    }

    fn take(&self, commitment: &[u8; 32]) -> Option<RootKey> {
        let mut all = self.0.lock();
        let at = all.iter().position(|pending| pending.commitment == *commitment)?;
        Some(all.swap_remove(at).root)
    }

    fn expire(&self, now: Instant) {
        self.0.lock().retain(|pending| now.duration_since(pending.since) < PENDING_TTL);
    }

    /// Removes all root keys that are still pending.
    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

/// Encodes a root key and its commitment (a hash) as a message to another node.
/// `keystead-raft` encrypts the message.
pub(in crate::node) fn encode(commitment: &[u8; 32], root: &RootKey) -> Zeroizing<Vec<u8>> {
    // Reserve the full length, because growing the buffer would leave the key in freed memory.
    let mut body = Zeroizing::new(Vec::with_capacity(LEN));
    body.push(FORMAT);
    body.extend_from_slice(commitment);
    body.extend_from_slice(root.expose());
    body
}

/// Decodes a root key from another node, and its commitment. `None` if the message is malformed.
pub(in crate::node) fn decode(body: &[u8]) -> Option<([u8; 32], RootKey)> {
    let (&FORMAT, rest) = body.split_first()? else { return None };
    let (commitment, root) = rest.split_first_chunk::<32>()?;
    Some((*commitment, RootKey::from_bytes(root.try_into().ok()?)))
}

impl VaultNode {
    /// Replaces the root key. False if the seal configuration no longer has `version`.
    /// Also false if the keyring has changed.
    ///
    /// # Errors
    /// If the change was not confirmed, as a text.
    /// After a loss of leadership, it may still take effect as a whole.
    pub(in crate::node) async fn replace_root(
        &self,
        new: NewRootKey,
        version: Version,
    ) -> Result<bool, String> {
        self.replace_root_with(new, version, Vec::new()).await
    }

    /// Replaces the root key like [`replace_root`](Self::replace_root), and commits `writes`, too.
    pub(in crate::node) async fn replace_root_with(
        &self,
        new: NewRootKey,
        version: Version,
        mut writes: Vec<Write>,
    ) -> Result<bool, String> {
        let replica = self.replica().ok_or("replication has stopped")?;
        let keys = self.keys.current().ok_or("this node is sealed")?;
        let (keyring_version, sealed) = records::keyring(&*replica.state())
            .map_err(|e| e.to_string())?
            .ok_or("the keyring is missing")?;
        let NewRootKey { config, root, failed_seals } = new;
        config.seals.iter().try_for_each(|seal| seal.kind().check_feature_level(replica.feature_level()))?;
        for (seal, fault) in &failed_seals {
            tracing::warn!(seal, %fault, "this seal cannot encrypt the new root key yet; the leader tries again");
        }
        let keyring = next_keyring(&keys, &sealed, replica.cluster_time_ms())?;
        let generation = config.root_generation;
        let keyring = keyring.seal(&root, config.vault_id, generation);
        let body = encode(&config.root_commitment, &root);
        let took = replica.distribute_root_key(&body).await;
        self.keep_root(config.root_commitment, root);
        let (config_key, keyring_key) = (records::seal_config_key(), records::keyring_key());
        writes.push(Write::Put { key: config_key.clone(), value: config.encode().into() });
        writes.push(Write::Put { key: keyring_key.clone(), value: keyring.into() });
        let txn = Txn {
            request_id: new_request_id(),
            checks: vec![
                Check::Record { key: config_key, version: Some(version) },
                Check::Record { key: keyring_key, version: Some(keyring_version) },
            ],
            writes,
            ..Txn::default()
        };
        match replica.propose(txn).await {
            Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => {
                metrics::counter!("keystead_root_rotations_total").increment(1);
                tracing::info!(generation, handed_to = ?took, "the root key was replaced");
                Ok(true)
            }
            Ok(ProposeOutcome::Conflict { .. }) => Ok(false),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Rotates the barrier key and the log key, or stores how often the current ones were used.
    ///
    /// # Errors
    /// 503 if other changes kept interfering. 500 if it failed or the outcome is unknown.
    pub(in crate::node) async fn change_keyring(&self, change: KeyringChange) -> Result<(), ApiError> {
        let failed = |e: &dyn std::fmt::Display| ApiError::internal("rotating the keyring", e);
        let _changing = self.keys.changing_keyring.lock().await;
        for _ in 0..ATTEMPTS {
            let (replica, keys) = self.replica_and_keys()?;
            let (config, _) = self.current_seal_config(keys.root())?;
            let found = records::keyring(&*replica.state()).map_err(|e| failed(&e))?;
            let (version, sealed) = found.ok_or_else(|| failed(&"the keyring is missing"))?;
            let keyring = match change {
                KeyringChange::Rotate => next_keyring(&keys, &sealed, replica.cluster_time_ms()),
                KeyringChange::StoreCounts => keyring_with_counts(&keys, &sealed),
            };
            let keyring = keyring.map_err(|e| failed(&e))?;
            let term = keyring.barrier_terms().last().map_or(0, |term| term.term);
            let key = records::keyring_key();
            let value = keyring.seal(keys.root(), config.vault_id, config.root_generation);
            let txn = Txn {
                request_id: new_request_id(),
                checks: vec![Check::Record { key: key.clone(), version: Some(version) }],
                writes: vec![Write::Put { key, value: value.into() }],
                ..Txn::default()
            };
            match replica.propose(txn).await {
                Ok(ProposeOutcome::Applied(_) | ProposeOutcome::Duplicate { .. }) => {
                    if change == KeyringChange::Rotate {
                        metrics::counter!("keystead_barrier_rotations_total").increment(1);
                        tracing::info!(term, "the barrier key was rotated");
                    }
                    return Ok(());
                }
                Ok(ProposeOutcome::Conflict { .. }) => {}
                Err(error) => return Err(failed(&error)),
            }
        }
        Err(ApiError::Busy("other changes of the keyring interfered; try again".to_owned()))
    }

    fn keep_root(&self, commitment: [u8; 32], root: RootKey) {
        self.keys.pending_roots.keep(commitment, root, Instant::now());
        let node = self.me.clone();
        self.runtime.spawn(async move {
            tokio::time::sleep(PENDING_TTL).await;
            if let Some(node) = node.upgrade() {
                node.keys.pending_roots.expire(Instant::now());
            }
        });
    }

    /// Stores a new root key from the leader `peer`, for the log entry that makes it valid.
    pub(in crate::node) fn take_root(&self, peer: &Peer, body: &[u8]) -> Result<(), String> {
        let (commitment, root) = decode(body).ok_or("the root key cannot be decoded")?;
        self.keep_root(commitment, root);
        tracing::debug!(from = peer.node_id, "received a new root key");
        Ok(())
    }

    /// Loads the keyring and the root key after a log entry or a snapshot has changed them.
    pub(in crate::node) fn reload_keys(&self) {
        // With concurrent calls, the last one reads the newest state.
        let _guard = self.keys.reloading.lock();
        let Some(replica) = self.replica() else { return };
        let (config, sealed) = match records::sealed_keys(&*replica.state()) {
            Ok(Some(found)) => (found.config, found.keyring),
            Ok(None) if !self.keys.is_unsealed() => return,
            Ok(None) => {
                return self.fence("the seal configuration or the keyring is missing after a change");
            }
            Err(error) => return self.fence(&format!("the keys cannot be read after a change: {error}")),
        };
        let Some(keys) = self.keys.current() else {
            return self.reload_provisional(&config, &sealed);
        };
        let reloaded = if config.root_generation == keys.root_generation() {
            keys.with_keyring(&sealed).map_err(|e| e.to_string())
        } else {
            match self.keys.pending_roots.take(&config.root_commitment) {
                Some(root) => config
                    .verify(&root)
                    .map_err(|e| e.to_string())
                    .and_then(|()| keys.with_root(&config, root, &sealed).map_err(|e| e.to_string())),
                None => return self.seal_after_missed_root(config.root_generation),
            }
        };
        let reloaded = reloaded.and_then(|reloaded| {
            Arc::new(reloaded).with_restored_token_key(&*replica.state()).map_err(|e| e.to_string())
        });
        match reloaded {
            Ok(reloaded) => {
                let replaced = reloaded.root_generation() != keys.root_generation();
                let mut current = self.keys.current.write();
                // The node may have been sealed in the meantime.
                if current.as_ref().is_some_and(|current| Arc::ptr_eq(current, &keys)) {
                    *current = Some(reloaded);
                }
                drop(current);
                if replaced {
                    replica.replace_root_key_channels();
                    tracing::info!(generation = config.root_generation, "this node has the new root key");
                }
            }
            Err(error) => self.fence(&format!("the keys cannot be opened after a change: {error}")),
        }
    }

    /// As [`reload_keys`](Self::reload_keys), for an unseal in progress.
    /// The unseal ends if the root key was replaced.
    fn reload_provisional(&self, config: &SealConfig, sealed: &[u8]) {
        let mut provisional = self.keys.provisional.write();
        let Some(keys) = provisional.take() else { return };
        if keys.root_generation() == config.root_generation {
            match keys.with_keyring(sealed) {
                Ok(reloaded) => *provisional = Some(Arc::new(reloaded)),
                Err(error) => {
                    drop(provisional);
                    self.fence(&format!("the keys cannot be opened after a change: {error}"));
                }
            }
        }
    }

    /// Makes the provisional keys available to requests, as the last step of an unseal.
    pub(in crate::node) fn publish_provisional_keys(
        &self,
        replica: &Replica,
        root_generation: u32,
    ) -> Result<(), ApiError> {
        // Under this lock, an entry that changes the keyring updates either the provisional keys or
        // the node's keys.
        let _guard = self.keys.reloading.lock();
        let mut current = self.keys.current.write();
        let provisional = self.keys.provisional.write().take();
        if let Some(reason) = self.fence_reason() {
            return Err(ApiError::Internal(format!("this node is fenced: {reason}")));
        }
        // Another unseal was faster, and its keys are up to date.
        if current.is_some() {
            return Ok(());
        }
        let Some(keys) = provisional.filter(|keys| keys.root_generation() == root_generation) else {
            let text = "the root key was replaced during the unseal; enter shares of the new one";
            return Err(ApiError::invalid(text));
        };
        *current = Some(keys.with_restored_token_key(&*replica.state())?);
        self.keys.missed_root_rotation.lock().take();
        Ok(())
    }

    /// Drops the keys, because the vault has a new root key, and starts the auto-unseal.
    fn seal_after_missed_root(&self, generation: u32) {
        let why = format!(
            "the root key was replaced (generation {generation}) while the leader could not reach this node: it is sealed until its seals or keys of that generation unseal it"
        );
        tracing::warn!("{why}");
        metrics::counter!("keystead_root_missed_total").increment(1);
        metrics::gauge!("vault_core_unsealed").set(0.0);
        *self.keys.missed_root_rotation.lock() = Some(why);
        self.drop_keys();
        if let Some(replica) = self.replica() {
            replica.replace_root_key_channels();
        }
        // The caller is the thread that applies log entries. It is not in the async runtime.
        let _runtime = self.runtime.enter();
        self.arc().spawn_auto_unseal();
    }
}

/// Returns the keyring with keys of the next term and current usage counts.
fn next_keyring(keys: &VaultKeys, sealed: &[u8], now_ms: u64) -> Result<Keyring, String> {
    let mut keyring = keyring_with_counts(keys, sealed)?;
    keyring.rotate(now_ms);
    Ok(keyring)
}

/// Returns the keyring with current usage counts.
fn keyring_with_counts(keys: &VaultKeys, sealed: &[u8]) -> Result<Keyring, String> {
    let mut keyring = keys.open_keyring(sealed).map_err(|e| e.to_string())?;
    for (term, encryptions) in keys.barrier().encryption_counts() {
        keyring.set_encryptions(term, encryptions);
    }
    Ok(keyring)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_handed_over_is_read_back_and_nothing_else_is() {
        let root = RootKey::random();
        let body = encode(&[7; 32], &root);
        let (commitment, read) = decode(&body).unwrap();
        assert!(commitment == [7; 32] && read.ct_eq(&root));
        for len in 0..body.len() {
            assert!(decode(&body[..len]).is_none(), "{len} bytes");
        }
        assert!(decode(&[&body[..], &[0]].concat()).is_none());
        assert!(decode(&[&[FORMAT + 1], &body[1..]].concat()).is_none());
    }

    #[test]
    fn pending_root_is_found_once_and_expires() {
        let (pending, start) = (PendingRoots::default(), Instant::now());
        let root = RootKey::random();
        pending.keep([1; 32], root.duplicate(), start);
        pending.keep([2; 32], RootKey::random(), start + PENDING_TTL / 2);
        assert!(pending.take(&[3; 32]).is_none());
        assert!(pending.take(&[1; 32]).unwrap().ct_eq(&root));
        assert!(pending.take(&[1; 32]).is_none());
        pending.keep([1; 32], root, start);
        pending.expire(start + PENDING_TTL);
        assert!(pending.take(&[1; 32]).is_none() && pending.take(&[2; 32]).is_some());
    }

    #[test]
    fn oldest_pending_root_is_dropped_first() {
        let pending = PendingRoots::default();
        for n in 0..=MAX_PENDING as u8 {
            pending.keep([n; 32], RootKey::random(), Instant::now());
        }
        assert!(pending.take(&[0; 32]).is_none() && pending.take(&[1; 32]).is_some());
    }
}
