//! Random keys from several sources: the operating system, and seals with their own generator.

use hkdf::Hkdf;
use parking_lot::Mutex;
use sha2::Sha256;
use zeroize::Zeroizing;

use super::{Locked, fill_random, wiping_deep_stack};

const STIR_TAG: &[u8] = b"keystead/v1/entropy-pool";
const KEY_TAG: &[u8] = b"keystead/v1/entropy";

/// Accumulator of all bytes passed to [`add_entropy`]. [`fill_key`] mixes it into each new key.
static POOL: Mutex<Option<Locked<Zeroizing<[u8; 32]>>>> = Mutex::new(None);

/// Mixes random bytes from another source, such as an HSM, into all keys generated later.
///
/// Keys never become weaker, even if an attacker chose the bytes.
pub fn add_entropy(bytes: &[u8]) {
    let mut pool = POOL.lock();
    let mut next = Locked::new(Zeroizing::new([0; 32]));
    let former = pool.as_ref().map(|pool| &pool.expose()[..]);
    wiping_deep_stack(|| {
        let extracted = Hkdf::<Sha256>::new(former, bytes);
        extracted.expand(STIR_TAG, &mut next.expose_mut()[..]).expect("HKDF-SHA256 can derive 32 bytes");
    });
    *pool = Some(next);
}

/// Fills a key with random bytes of the operating system, mixed with those of [`add_entropy`].
///
/// HKDF-SHA256 (RFC 5869) combines the two, with the random bytes of the operating system as salt.
/// One good source is enough.
///
/// # Panics
/// As [`fill_random`].
pub fn fill_key(key: &mut [u8]) {
    fill_random(key);
    let pool = POOL.lock();
    if let Some(pool) = &*pool {
        wiping_deep_stack(|| {
            let extracted = Hkdf::<Sha256>::new(Some(&*key), &pool.expose()[..]);
            extracted.expand(KEY_TAG, key).expect("keys are shorter than 8160 bytes");
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn additional_entropy_changes_keys_of_any_length() {
        for _ in 0..3 {
            let mut former = [0; 64];
            fill_key(&mut former);
            add_entropy(b"the same bytes again");
            let pool = *POOL.lock().as_ref().unwrap().expose().clone();
            add_entropy(b"the same bytes again");
            assert_ne!(pool, **POOL.lock().as_ref().unwrap().expose(), "equal bytes change the pool again");
            let mut key = [0; 64];
            fill_key(&mut key);
            assert!(key != former && key[..32] != key[32..]);
        }
        let mut long = vec![0; 255 * 32];
        fill_key(&mut long);
        assert!(long.chunks(32).all(|part| part != [0; 32]));
    }
}
