//! Encryption of a root key to the node that receives it.
//!
//! TLS and the allocator leave copies of a payload in freed buffers, where a memory dump of a
//! sealed node would show it. A root key therefore crosses the cluster port encrypted once more.
//! The receiver offers a fresh X25519 key, uses it once and forgets it, so the buffers of both
//! nodes hold ciphertext that no key opens. Mutual TLS authenticates the two nodes.
//!
//! The construction is that of HPKE's base mode (RFC 9180): ephemeral X25519, HKDF-SHA256,
//! AES-256-GCM. The HPKE of rustls is not used because it leaves the plaintext in freed memory.

use std::collections::VecDeque;

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral},
    error::Unspecified,
    hkdf::{HKDF_SHA256, Salt},
    rand::SystemRandom,
};
use parking_lot::Mutex;
use zeroize::Zeroizing;

use super::root_key_proof::KeyHashes;

const LABEL: &[u8] = b"keystead/v1/root-key-transport";
const KEY_LEN: usize = 32;
const TAG_LEN: usize = 16;
/// Offered keys per connection that wait for their message. An older one is forgotten.
const MAX_OFFERED: usize = 4;

type PublicKey = [u8; KEY_LEN];

fn fresh_key() -> Result<(EphemeralPrivateKey, PublicKey), Unspecified> {
    let private = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new())?;
    let public = private.compute_public_key()?.as_ref().try_into().map_err(|_| Unspecified)?;
    Ok((private, public))
}

/// Derives the AES key of one message.
/// Inputs are the X25519 agreement, both public keys and the identities of the TLS session.
fn message_key(
    own: EphemeralPrivateKey,
    peer: &PublicKey,
    [receiver, sender]: [&PublicKey; 2],
    key_hashes: &KeyHashes,
) -> Result<LessSafeKey, Unspecified> {
    agree_ephemeral(own, UnparsedPublicKey::new(&X25519, peer), Unspecified, |shared| {
        let secret = Salt::new(HKDF_SHA256, &[]).extract(shared);
        let info = [LABEL, receiver, sender, &key_hashes.client, &key_hashes.server];
        Ok(LessSafeKey::new(UnboundKey::from(secret.expand(&info, &AES_256_GCM)?)))
    })
}

/// The nonce of a key that encrypts one message.
fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Encrypts a root key to the X25519 public key that the receiving node offered.
/// The message is `receiver key[32] sender key[32] ciphertext tag[16]`.
///
/// # Errors
/// When `receiver` is not a valid X25519 key.
pub fn encrypt(receiver: &[u8], key_hashes: &KeyHashes, secret: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let receiver: &PublicKey = receiver.try_into().map_err(|_| Unspecified)?;
    let (private, sender) = fresh_key()?;
    let key = message_key(private, receiver, [receiver, &sender], key_hashes)?;
    // The full capacity at once: growing would leave the secret in freed memory.
    let mut message = Vec::with_capacity(2 * KEY_LEN + secret.len() + TAG_LEN);
    message.extend_from_slice(receiver);
    message.extend_from_slice(&sender);
    message.extend_from_slice(secret);
    let tag = key.seal_in_place_separate_tag(only_nonce(), Aad::empty(), &mut message[2 * KEY_LEN..])?;
    message.extend_from_slice(tag.as_ref());
    Ok(message)
}

/// X25519 keys that this node has offered on a connection, each for one encrypted message.
#[derive(Default)]
pub(crate) struct OfferedKeys(Mutex<VecDeque<(EphemeralPrivateKey, PublicKey)>>);

impl OfferedKeys {
    /// Generates an X25519 key pair, keeps its private key for one message, returns the public key.
    /// Only the four newest private keys are kept.
    ///
    /// # Errors
    /// When the generator of the operating system fails.
    pub(crate) fn offer(&self) -> Result<PublicKey, Unspecified> {
        let (private, public) = fresh_key()?;
        let mut offered = self.0.lock();
        if offered.len() == MAX_OFFERED {
            offered.pop_front();
        }
        offered.push_back((private, public));
        Ok(public)
    }

    /// Decrypts a message of [`encrypt`] and deletes the private key that it was encrypted to.
    ///
    /// # Errors
    /// When the message was not encrypted to an offered key in this session.
    pub(crate) fn decrypt(
        &self,
        key_hashes: &KeyHashes,
        message: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>, Unspecified> {
        let (receiver, rest) = message.split_first_chunk::<KEY_LEN>().ok_or(Unspecified)?;
        let (sender, ciphertext) = rest.split_first_chunk::<KEY_LEN>().ok_or(Unspecified)?;
        let private = {
            let mut offered = self.0.lock();
            let at = offered.iter().position(|(_, public)| public == receiver).ok_or(Unspecified)?;
            offered.remove(at).ok_or(Unspecified)?.0
        };
        let key = message_key(private, sender, [receiver, sender], key_hashes)?;
        let mut secret = Zeroizing::new(ciphertext.to_vec());
        let len = key.open_in_place(only_nonce(), Aad::empty(), &mut secret)?.len();
        secret.truncate(len);
        Ok(secret)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENDS: KeyHashes = KeyHashes { client: [1; 32], server: [2; 32] };

    #[test]
    fn message_decrypts_once() {
        let keys = OfferedKeys::default();
        let message = encrypt(&keys.offer().unwrap(), &ENDS, b"root key").unwrap();
        assert!(!message.windows(8).any(|window| window == b"root key"));
        assert_eq!(**keys.decrypt(&ENDS, &message).unwrap(), *b"root key");
        assert!(keys.decrypt(&ENDS, &message).is_err());
    }

    #[test]
    fn changed_message_or_session_is_refused() {
        let keys = OfferedKeys::default();
        let other = KeyHashes { client: [3; 32], ..ENDS };
        let message = encrypt(&keys.offer().unwrap(), &ENDS, b"root key").unwrap();
        assert!(keys.decrypt(&other, &message).is_err());
        for at in 0..message.len() {
            let mut message = encrypt(&keys.offer().unwrap(), &ENDS, b"root key").unwrap();
            message[at] ^= 1;
            assert!(keys.decrypt(&ENDS, &message).is_err(), "byte {at}");
        }
        assert!(encrypt(&[0; 31], &ENDS, b"root key").is_err());
    }

    #[test]
    fn only_the_newest_offered_keys_are_kept() {
        let keys = OfferedKeys::default();
        let oldest = keys.offer().unwrap();
        let newer = [(); MAX_OFFERED].map(|()| keys.offer().unwrap());
        assert!(keys.decrypt(&ENDS, &encrypt(&oldest, &ENDS, b"key").unwrap()).is_err());
        assert!(newer.iter().all(|key| keys.decrypt(&ENDS, &encrypt(key, &ENDS, b"key").unwrap()).is_ok()));
    }
}
