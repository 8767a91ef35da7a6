//! Derives keys from the root key, one for each purpose, with HKDF-SHA256 (RFC 5869).
//!
//! ```text
//! key = HKDF(ikm = root key, salt = vault id, info = "keystead/v1/<purpose>" || root generation [4])
//! ```
//!
//! So every vault and every root key generation has different keys.
//!
//! Two keys must survive a new root key: the one that hashes tokens, and the one that authenticates
//! the member directory, which nodes with the old and the new root key must read. They are derived
//! from the persistent key in the keyring, with generation 0.

use hkdf::Hkdf;
use sha2::Sha256;

use super::VaultId;
use crate::secret::{DerivedKey, PersistentKey, RootKey, wiping_deep_stack};

/// The purpose of a derived key. Marker types implement it, so that keys cannot be confused.
pub trait KeyPurpose {
    /// The purpose in the derivation. It must never be reused.
    const NAME: &'static str;
}

macro_rules! purpose {
    ($(#[$doc:meta])* $vis:vis $name:ident, $text:literal) => {
        $(#[$doc])*
        $vis enum $name {}
        impl KeyPurpose for $name {
            const NAME: &'static str = $text;
        }
    };
}

purpose! {
    /// Marks the key that authenticates a joining node's answer to the challenge.
    pub JoinMac, "join"
}
purpose! {
    /// Marks the key with which a node proves to other nodes that it has the root key.
    pub PeerMac, "peer"
}
purpose! {
    /// Marks the key that authenticates the seal configuration.
    pub SealConfigMac, "sealcfg"
}
purpose! {
    /// Marks the key that authenticates the member directory. Derived from the persistent key.
    pub DirectoryMac, "directory"
}
purpose! {
    /// Marks the key that hashes tokens to their storage ids. Derived from the persistent key.
    pub TokenHashing, "token"
}
purpose! {
    /// Marks the key that authenticates snapshot archives.
    pub SnapshotMac, "backup"
}
purpose! {
    /// Marks the key that encrypts the keyring.
    pub(super) KeyringSeal, "keyring"
}
purpose! {
    /// Not a key, but the public commitment to the root key.
    RootCommitment, "root-commitment"
}

/// Derives the key for the purpose `P` from the root key.
#[must_use]
pub fn derive<P: KeyPurpose>(root: &RootKey, vault_id: VaultId, root_generation: u32) -> DerivedKey<P> {
    DerivedKey::filled(|key| expand(root.expose(), vault_id, root_generation, P::NAME, key))
}

/// Derives the key for the purpose `P` from the persistent key, so that it survives a rekey.
#[must_use]
pub fn derive_persistent<P: KeyPurpose>(persistent: &PersistentKey, vault_id: VaultId) -> DerivedKey<P> {
    DerivedKey::filled(|key| expand(persistent.expose(), vault_id, 0, P::NAME, key))
}

/// Returns the public commitment to a root key. It identifies the key without revealing it.
///
/// HKDF-SHA256 is collision-resistant in its input key, so every root key has its own commitment.
#[must_use]
pub fn root_commitment(root: &RootKey, vault_id: VaultId, root_generation: u32) -> [u8; 32] {
    let mut commitment = [0; 32];
    expand(root.expose(), vault_id, root_generation, RootCommitment::NAME, &mut commitment);
    commitment
}

fn expand(ikm: &[u8; 32], vault_id: VaultId, root_generation: u32, purpose: &str, out: &mut [u8; 32]) {
    let generation = root_generation.to_be_bytes();
    wiping_deep_stack(|| {
        Hkdf::<Sha256>::new(Some(&vault_id.0), ikm)
            .expand_multi_info(&[b"keystead/v1/", purpose.as_bytes(), &generation], out)
            .expect("HKDF-SHA256 can derive up to 8160 bytes");
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root() -> RootKey {
        RootKey::from_bytes(&[0x11; 32])
    }

    #[test]
    fn derivation_is_stable() {
        // python3, RFC 5869 by hand: prk = hmac(b'\x22'*16, b'\x11'*32); hmac(prk, info + b'\x01')
        let join = derive::<JoinMac>(&root(), VaultId([0x22; 16]), 3);
        assert_eq!(
            hex::encode(join.expose()),
            "3318bd75220b7bb0ea57ddee76e4c3e5f5b9f105c6800831c3e3bbc2785ffbdf"
        );
        let commitment = root_commitment(&root(), VaultId([0x22; 16]), 3);
        assert_eq!(
            hex::encode(commitment),
            "4e5db55867f2d0d07f70e0a7129a39999a2e50d1a61559d24d810ece7da7125d"
        );
    }

    #[test]
    fn each_purpose_vault_and_generation_has_its_own_key() {
        let vault = VaultId([1; 16]);
        let keys = [
            *derive::<JoinMac>(&root(), vault, 1).expose(),
            *derive::<PeerMac>(&root(), vault, 1).expose(),
            *derive::<SealConfigMac>(&root(), vault, 1).expose(),
            *derive::<SnapshotMac>(&root(), vault, 1).expose(),
            *derive_persistent::<DirectoryMac>(&PersistentKey::from_bytes(root().expose()), vault).expose(),
            *derive_persistent::<TokenHashing>(&PersistentKey::from_bytes(root().expose()), vault).expose(),
            *derive::<KeyringSeal>(&root(), vault, 1).expose(),
            root_commitment(&root(), vault, 1),
            *derive::<JoinMac>(&root(), vault, 2).expose(),
            *derive::<JoinMac>(&root(), VaultId([2; 16]), 1).expose(),
            *derive::<JoinMac>(&RootKey::from_bytes(&[9; 32]), vault, 1).expose(),
        ];
        let distinct: std::collections::HashSet<_> = keys.iter().collect();
        assert_eq!(distinct.len(), keys.len());
    }
}
