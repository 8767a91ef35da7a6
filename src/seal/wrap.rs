//! The wrapped root key: encrypted with a key-encryption key (KEK), with a commitment to that KEK.
//!
//! `enc || commit = HKDF-SHA256(ikm = KEK, salt = 32 random bytes, info = fields)` (RFC 5869), 32
//! bytes each. The fields are type tag, vault id, seal name, root key generation and wrap id. They
//! are also the AAD of the encryption with AES-256-GCM-SIV (RFC 8452).
//!
//! The commitment is checked before decryption. AES-GCM-SIV alone is not key-committing: an
//! attacker could create a ciphertext that decrypts to different root keys under two KEKs.

use aes_gcm_siv::aead::AeadInOut;
use aes_gcm_siv::{Aes256GcmSiv, KeyInit};
use hkdf::Hkdf;
use sha2::Sha256;
use subtle::ConstantTimeEq;
use zeroize::Zeroizing;

use crate::barrier::{Aad, VaultId};
use crate::secret::{Kek, RootKey, random_array, wiping_deep_stack};

const TYPE_TAG: &str = "keystead/v1/wrap";

/// The root key of one generation, encrypted with the KEK of one seal.
/// It is not secret: the seal configuration stores it.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct WrappedRootKey {
    /// Random id, so that one wrapped key cannot replace another one.
    pub wrap_id: [u8; 16],
    /// Name of the seal.
    pub seal_name: String,
    /// Generation of the root key.
    pub root_generation: u32,
    /// Random salt of the key derivation.
    pub salt: [u8; 32],
    /// Commitment to the KEK and the fields above.
    pub commit: [u8; 32],
    /// Nonce of AES-256-GCM-SIV.
    pub nonce: [u8; 12],
    /// The encrypted root key and the authentication tag.
    pub ciphertext: [u8; 48],
}

/// Why the root key could not be unwrapped.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum WrapError {
    /// The KEK is wrong, or a field was changed.
    #[error("the KEK does not belong to this wrap of the root key")]
    WrongKey,
    /// The KEK is right, but the ciphertext was changed.
    #[error("the wrapped root key is damaged")]
    Damaged,
}

impl WrappedRootKey {
    /// Encrypts the root key with `kek`, the KEK of the seal `seal_name`.
    #[must_use]
    pub fn seal(vault_id: VaultId, seal_name: &str, root_generation: u32, kek: &Kek, root: &RootKey) -> Self {
        let random = Randomness { wrap_id: random_array(), salt: random_array(), nonce: random_array() };
        wiping_deep_stack(|| Self::seal_with(random, vault_id, seal_name, root_generation, kek, root))
    }

    fn seal_with(
        random: Randomness,
        vault_id: VaultId,
        seal_name: &str,
        root_generation: u32,
        kek: &Kek,
        root: &RootKey,
    ) -> Self {
        let mut wrap = Self {
            wrap_id: random.wrap_id,
            seal_name: seal_name.to_owned(),
            root_generation,
            salt: random.salt,
            commit: [0; 32],
            nonce: random.nonce,
            ciphertext: [0; 48],
        };
        let fields = wrap.fields(vault_id);
        let keys = wrap.keys(&fields, kek);
        wrap.commit.copy_from_slice(&keys[32..]);
        let mut text = Zeroizing::new(*root.expose());
        let tag = cipher(&keys)
            .encrypt_inout_detached(&wrap.nonce.into(), &fields, text.as_mut_slice().into())
            .expect("32 bytes are below the limit of RFC 8452, 64 GiB");
        wrap.ciphertext[..32].copy_from_slice(&*text);
        wrap.ciphertext[32..].copy_from_slice(&tag);
        wrap
    }

    /// Decrypts the root key with `kek`.
    ///
    /// # Errors
    /// [`WrapError::WrongKey`] if the commitment does not match the KEK, the vault or a field;
    /// [`WrapError::Damaged`] if it matches, but the ciphertext was changed.
    pub fn open(&self, vault_id: VaultId, kek: &Kek) -> Result<RootKey, WrapError> {
        wiping_deep_stack(|| self.decrypt(vault_id, kek))
    }

    fn decrypt(&self, vault_id: VaultId, kek: &Kek) -> Result<RootKey, WrapError> {
        let fields = self.fields(vault_id);
        let keys = self.keys(&fields, kek);
        if !bool::from(keys[32..].ct_eq(&self.commit)) {
            return Err(WrapError::WrongKey);
        }
        let (text, tag) = self.ciphertext.split_last_chunk::<16>().expect("there are 48 bytes");
        let mut opened = Ok(());
        let root = RootKey::filled(|root| {
            root.copy_from_slice(text);
            opened = cipher(&keys).decrypt_inout_detached(
                &self.nonce.into(),
                &fields,
                root.as_mut_slice().into(),
                tag.into(),
            );
        });
        opened.map(|()| root).map_err(|_| WrapError::Damaged)
    }

    fn fields(&self, vault_id: VaultId) -> Vec<u8> {
        Aad::new(TYPE_TAG)
            .field(&vault_id.0)
            .field(self.seal_name.as_bytes())
            .u32(self.root_generation)
            .field(&self.wrap_id)
            .finish()
    }

    /// Derives the encryption key and the commitment from the KEK.
    fn keys(&self, fields: &[u8], kek: &Kek) -> Zeroizing<[u8; 64]> {
        let mut keys = Zeroizing::new([0; 64]);
        Hkdf::<Sha256>::new(Some(&self.salt), kek.expose())
            .expand(fields, &mut *keys)
            .expect("HKDF-SHA256 can derive up to 8160 bytes");
        keys
    }
}

/// The random values of a wrapped root key.
struct Randomness {
    wrap_id: [u8; 16],
    salt: [u8; 32],
    nonce: [u8; 12],
}

fn cipher(keys: &[u8; 64]) -> Aes256GcmSiv {
    Aes256GcmSiv::new_from_slice(&keys[..32]).expect("the encryption key has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    const VAULT: VaultId = VaultId([7; 16]);

    fn kek() -> Kek {
        Kek::from_bytes(&[0x22; 32])
    }

    fn root() -> RootKey {
        RootKey::from_bytes(&[0x11; 32])
    }

    fn fixed() -> WrappedRootKey {
        let random = Randomness { wrap_id: [1; 16], salt: [2; 32], nonce: [3; 12] };
        WrappedRootKey::seal_with(random, VAULT, "shamir", 4, &kek(), &root())
    }

    #[test]
    fn format_is_stable() {
        assert_eq!(
            hex::encode(fixed().commit),
            "d6a3fd022829f4302a5135391a1a5f0003242c9b2a758915db1b901ccc540396"
        );
        assert_eq!(
            hex::encode(fixed().ciphertext),
            "b8485b9fcc3e8e4680c67eba4cacd6d7c71b01ba53195938a87295920b726c37347c9540399991b80ed7c9a8d8fae641"
        );
    }

    #[test]
    fn wraps_of_the_same_key_differ() {
        let one = WrappedRootKey::seal(VAULT, "shamir", 1, &kek(), &root());
        let two = WrappedRootKey::seal(VAULT, "shamir", 1, &kek(), &root());
        assert!(one.open(VAULT, &kek()).unwrap().ct_eq(&root()));
        assert_ne!(one.wrap_id, two.wrap_id);
        assert_ne!(one.salt, two.salt);
        assert_ne!(one.ciphertext, two.ciphertext);
    }

    #[test]
    fn commitment_detects_another_kek_or_vault() {
        assert_eq!(fixed().open(VAULT, &Kek::from_bytes(&[0x23; 32])).err(), Some(WrapError::WrongKey));
        assert_eq!(fixed().open(VaultId([8; 16]), &kek()).err(), Some(WrapError::WrongKey));
    }

    #[test]
    fn changed_wrap_is_refused() {
        let refused = |change: &dyn Fn(&mut WrappedRootKey), expected: WrapError| {
            let mut wrap = fixed();
            change(&mut wrap);
            assert_eq!(wrap.open(VAULT, &kek()).err(), Some(expected));
        };
        for n in 0..16 {
            refused(&|wrap| wrap.wrap_id[n] ^= 1, WrapError::WrongKey);
        }
        for n in 0..32 {
            refused(&|wrap| wrap.salt[n] ^= 1, WrapError::WrongKey);
            refused(&|wrap| wrap.commit[n] ^= 1, WrapError::WrongKey);
        }
        for n in 0..12 {
            refused(&|wrap| wrap.nonce[n] ^= 1, WrapError::Damaged);
        }
        for n in 0..48 {
            refused(&|wrap| wrap.ciphertext[n] ^= 1, WrapError::Damaged);
        }
        refused(&|wrap| wrap.root_generation ^= 1, WrapError::WrongKey);
        refused(&|wrap| wrap.seal_name.push('x'), WrapError::WrongKey);
    }

    #[test]
    fn ciphertext_of_another_wrap_is_refused() {
        let (one, two) = (
            WrappedRootKey::seal(VAULT, "a", 1, &kek(), &root()),
            WrappedRootKey::seal(VAULT, "a", 1, &kek(), &root()),
        );
        let mixed = WrappedRootKey { ciphertext: two.ciphertext, nonce: two.nonce, ..one };
        assert_eq!(mixed.open(VAULT, &kek()).err(), Some(WrapError::Damaged));
    }

    #[test]
    fn work_with_the_keys_of_a_seal_leaves_no_copy_on_the_stack() {
        use crate::{
            barrier::{Mac, PeerMac, derive},
            seal::shamir::{combine, split},
            secret::leaves_on_stack,
        };
        let (vault, kek, root) = (VaultId([1; 16]), Kek::random(), RootKey::random());
        let wrap = WrappedRootKey::seal(vault, "shamir", 1, &kek, &root);
        let (points, peer) = (split(kek.expose(), 3, 2).unwrap(), derive::<PeerMac>(&root, vault, 1));
        assert!(leaves_on_stack(kek.expose(), &|| _ = std::hint::black_box([*kek.expose(); 64])));
        let steps: [(&str, &dyn Fn()); 5] = [
            ("seal", &|| drop(WrappedRootKey::seal(vault, "shamir", 1, &kek, &root))),
            ("open", &|| drop(wrap.open(vault, &kek))),
            ("combine", &|| drop(combine(&points))),
            ("derive", &|| drop(derive::<PeerMac>(&root, vault, 1))),
            ("mac", &|| drop(Mac::new(peer.expose(), "tag"))),
        ];
        for (step, work) in steps {
            for (name, key) in [("KEK", kek.expose()), ("root", root.expose()), ("derived", peer.expose())] {
                assert!(!leaves_on_stack(key, work), "{step} leaves the {name} key");
            }
        }
    }
}
