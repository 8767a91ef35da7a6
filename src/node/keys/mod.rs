//! The keys of an unsealed node.
//!
//! [`VaultKeys`] are the keys, and [`KeyState`] holds the ones in use. `rotation` replaces them.

pub(super) mod rotation;

use std::sync::Arc;

use keystead_storage::EncryptedState;
use parking_lot::{Mutex, MutexGuard, RwLock};

use super::restore::token_key::RestoredTokenKey;
use crate::{
    backup::SealedSums,
    barrier::{
        Barrier, DirectoryMac, JoinMac, Keyring, KeyringError, Mac, PeerMac, SnapshotMac, VaultId, derive,
        derive_persistent,
    },
    logical::ApiError,
    quota::LeaseCounter,
    seal::SealConfig,
    secret::{DerivedKey, RootKey},
    state::ParsedCache,
    token::{TokenCache, TokenKey, Unsealed},
};

/// The keys that this node has, and the locks for their changes.
///
/// The order of the locks is `reloading`, `current`, `provisional`.
#[derive(Default)]
pub(super) struct KeyState {
    /// The keys for requests. `None` while this node is sealed.
    current: RwLock<Option<Arc<VaultKeys>>>,
    /// Keys of an initialization, a join or an unseal in progress.
    /// They sign and verify replication messages, but no request can use them.
    provisional: RwLock<Option<Arc<VaultKeys>>>,
    /// New root keys that the leader has sent. A log entry makes one of them the current root key.
    pending_roots: rotation::PendingRoots,
    /// Warning that this node was sealed because it missed a new root key.
    /// The next unseal removes it.
    missed_root_rotation: Mutex<Option<String>>,
    /// Held while keys are reloaded after a log entry has changed them.
    reloading: Mutex<()>,
    /// Held during a change of the keyring, so that concurrent rotations do not conflict.
    changing_keyring: tokio::sync::Mutex<()>,
}

impl KeyState {
    /// Returns the keys for requests. `None` while this node is sealed.
    pub fn current(&self) -> Option<Arc<VaultKeys>> {
        self.current.read().clone()
    }

    /// Returns the part of the current keys that `core` uses.
    pub fn unsealed(&self) -> Option<Arc<Unsealed>> {
        self.current.read().as_ref().map(|keys| keys.unsealed().clone())
    }

    /// Whether this node has keys for requests.
    pub fn is_unsealed(&self) -> bool {
        self.current.read().is_some()
    }

    /// Returns the keys that sign replication messages: the current or the provisional ones.
    pub fn signing(&self) -> Option<Arc<VaultKeys>> {
        self.current.read().clone().or_else(|| self.provisional.read().clone())
    }

    /// Sets or drops the keys of an initialization, a join or an unseal in progress.
    pub fn set_provisional(&self, keys: Option<Arc<VaultKeys>>) {
        *self.provisional.write() = keys;
    }

    /// Keeps log entries from reloading the keys until the guard is dropped.
    pub fn pause_reloads(&self) -> MutexGuard<'_, ()> {
        self.reloading.lock()
    }

    /// Returns a warning if this node is sealed because it missed a new root key.
    pub fn missed_rotation_warning(&self) -> Option<String> {
        self.missed_root_rotation.lock().clone()
    }

    /// Drops all keys.
    pub fn clear(&self) {
        self.current.write().take();
        self.provisional.write().take();
        self.pending_roots.clear();
    }
}

/// The root key and all keys derived from it. They are zeroized when the last reference is dropped.
pub struct VaultKeys {
    vault_id: VaultId,
    root_generation: u32,
    root: RootKey,
    join: DerivedKey<JoinMac>,
    peer: DerivedKey<PeerMac>,
    directory: DerivedKey<DirectoryMac>,
    unsealed: Arc<Unsealed>,
}

impl VaultKeys {
    /// Derives all keys of an unsealed node from the root key and its keyring.
    pub fn new(config: &SealConfig, root: RootKey, keyring: Keyring, cluster: &ClusterName) -> Self {
        Self::of(config.vault_id, config.root_generation, root, keyring, cluster)
    }

    fn of(
        vault_id: VaultId,
        generation: u32,
        root: RootKey,
        keyring: Keyring,
        cluster: &ClusterName,
    ) -> Self {
        let lasting = keyring.persistent_key();
        let token_key = TokenKey::new(&derive_persistent(lasting, vault_id));
        let directory = derive_persistent(lasting, vault_id);
        let unsealed = Unsealed {
            barrier: Arc::new(Barrier::new(vault_id, keyring)),
            vault_id,
            cluster_id: cluster.id.clone(),
            cluster_name: cluster.name.clone(),
            token_key,
            tokens: TokenCache::default(),
            parsed: ParsedCache::default(),
            leases: LeaseCounter::default(),
        };
        Self {
            vault_id,
            root_generation: generation,
            join: derive(&root, vault_id, generation),
            peer: derive(&root, vault_id, generation),
            directory,
            root,
            unsealed: Arc::new(unsealed),
        }
    }

    /// Returns the keys and caches that requests can use.
    pub fn unsealed(&self) -> &Arc<Unsealed> {
        &self.unsealed
    }

    /// Returns the barrier, which encrypts and decrypts values and paths.
    pub fn barrier(&self) -> &Barrier {
        &self.unsealed.barrier
    }

    /// Returns the root key. It is needed to encrypt copies of it.
    pub fn root(&self) -> &RootKey {
        &self.root
    }

    /// Generation of the root key. Each replacement of the root key increases it.
    pub fn root_generation(&self) -> u32 {
        self.root_generation
    }

    /// Decrypts a keyring record with the root key.
    ///
    /// # Errors
    /// [`KeyringError`] if it was not encrypted with this root key.
    pub fn open_keyring(&self, sealed: &[u8]) -> Result<Keyring, KeyringError> {
        Keyring::open(sealed, &self.root, self.vault_id, self.root_generation)
    }

    /// Returns the same keys with a new keyring, which is given in encrypted form.
    ///
    /// # Errors
    /// [`KeyringError`] if it was not encrypted with this root key.
    pub fn with_keyring(&self, sealed: &[u8]) -> Result<Self, KeyringError> {
        let keyring = self.open_keyring(sealed)?;
        let root = self.root.duplicate();
        Ok(Self::of(self.vault_id, self.root_generation, root, keyring, &self.cluster()))
    }

    /// Returns the keys after the root key was replaced by `root`.
    /// `sealed` is the encrypted keyring.
    ///
    /// # Errors
    /// [`KeyringError`] if the keyring was not encrypted with `root`.
    pub fn with_root(&self, config: &SealConfig, root: RootKey, sealed: &[u8]) -> Result<Self, KeyringError> {
        let keyring = Keyring::open(sealed, &root, self.vault_id, config.root_generation)?;
        Ok(Self::new(config, root, keyring, &self.cluster()))
    }

    /// Returns the same keys with the token key of a restored snapshot, if the state has one.
    ///
    /// # Errors
    /// If its record cannot be read.
    pub fn with_restored_token_key(
        self: Arc<Self>,
        state: &dyn EncryptedState,
    ) -> Result<Arc<Self>, ApiError> {
        let Some(restored) = RestoredTokenKey::load(state, self.barrier())? else { return Ok(self) };
        let (root, keyring) = (self.root.duplicate(), self.barrier().keyring().duplicate());
        let mut keys = Self::of(self.vault_id, self.root_generation, root, keyring, &self.cluster());
        let unsealed = Arc::get_mut(&mut keys.unsealed).expect("new keys are not shared");
        unsealed.token_key = TokenKey::restored(&restored.key, restored.since_ms);
        Ok(Arc::new(keys))
    }

    fn cluster(&self) -> ClusterName {
        let old = &self.unsealed;
        ClusterName { id: old.cluster_id.clone(), name: old.cluster_name.clone() }
    }

    /// Returns the MAC of a replication message, under the key `K_peer`.
    pub fn peer_mac(&self, parts: &[&[u8]]) -> [u8; 32] {
        mac(self.peer.expose(), "keystead/v1/peer", parts)
    }

    /// Returns the MAC of the encoded list of members (directory), under the key `K_directory`.
    pub fn directory_mac(&self, bytes: &[u8]) -> [u8; 32] {
        mac(self.directory.expose(), "keystead/v1/directory", &[bytes])
    }

    /// Authenticates the checksums of a snapshot archive with a key derived from the root key.
    pub fn sign_snapshot_checksums(&self, sums: &[u8]) -> SealedSums {
        let key = derive::<SnapshotMac>(&self.root, self.vault_id, self.root_generation);
        SealedSums::new(&key, self.vault_id, self.root_generation, sums)
    }

    /// Starts the MAC of a message about the clusters of this vault.
    /// Its key stays the same after a rekey, because the receiver may have missed one.
    pub fn cluster_message_mac(&self, message: &str, parts: &[&[u8]]) -> Mac {
        parts.iter().fold(Mac::new(self.directory.expose(), message), |mac, part| mac.field(part))
    }

    /// Starts the MAC of a message of the join protocol, under the key `K_join`.
    /// The caller finishes or verifies it.
    pub fn join_mac(&self, message: &str, parts: &[&[u8]]) -> Mac {
        parts.iter().fold(Mac::new(self.join.expose(), message), |mac, part| mac.field(part))
    }
}

fn mac(key: &[u8], tag: &str, parts: &[&[u8]]) -> [u8; 32] {
    parts.iter().fold(Mac::new(key, tag), |mac, part| mac.field(part)).finish()
}

/// Id and name of a cluster, as shown by `sys/seal-status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterName {
    /// Id, as a UUID.
    pub id: String,
    /// Name that the operator chose.
    pub name: String,
}
