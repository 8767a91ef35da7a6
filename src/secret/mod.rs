//! Memory for keys and other secrets, and random numbers.
//!
//! - Keys have one type for each purpose, such as [`RootKey`]. They are in locked memory
//!   ([`Locked`]), which is never swapped to disk.
//! - [`SecretString`] and [`SecretBytes`] hold tokens and decrypted data.
//!
//! # Guarantees
//! - Secrets are zeroized on drop.
//! - Secrets cannot be printed with `{:?}` or compared with `==`. The tests of this module check
//!   it. Only `expose` returns the content, so all uses are easy to find.
//! - Core dumps are disabled ([`disable_core_dumps`]).
//!
//! # Limits
//! Copies can remain on the stack, in CPU registers, in the memory image of a suspended machine, and
//! in buffers of TLS and HTTP that received a share or token. `tests/e2e/security/memory.rs` searches the
//! memory of a sealed node for all keys.
#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

mod bytes;
#[cfg(test)]
mod comparison_tests;
mod entropy;
mod keys;
mod lock;
mod stack;
mod text;

pub use bytes::SecretBytes;
pub use entropy::{add_entropy, fill_key};
pub use keys::{BarrierKey, DerivedKey, Kek, LogKey, PathKey, PersistentKey, RootKey, ShareBytes};
pub use lock::{
    Locked, can_lock, disable_core_dumps, disable_core_dumps_until_exec, end_with_parent, mlock_failures,
    set_mlock,
};
#[cfg(test)]
pub(crate) use stack::leaves_on_stack;
pub(crate) use stack::{wiping_deep_stack, wiping_stack};
pub use text::SecretString;

/// Fills `bytes` from the operating system's random generator.
///
/// # Panics
/// When the operating system has no working generator. Nothing safe can be done without one, and on
/// Linux it cannot happen once the machine has booted.
pub fn fill_random(bytes: &mut [u8]) {
    getrandom::fill(bytes).expect("the operating system's random generator works");
}

/// Generates `length` random letters and digits, uniformly distributed.
pub(crate) fn random_base62(length: usize) -> String {
    const BASE62: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let mut text = String::with_capacity(length);
    let mut bytes = zeroize::Zeroizing::new([0u8; 64]);
    while text.len() < length {
        fill_random(&mut *bytes);
        // 248 is the largest multiple of 62 in a byte. Greater values would make the first
        // characters more likely.
        let letters = bytes.iter().filter(|byte| **byte < 248).map(|byte| BASE62[usize::from(byte % 62)]);
        text.extend(letters.take(length - text.len()).map(char::from));
    }
    text
}

/// Returns `N` random bytes for public values such as salts, nonces and ids.
/// Keys have their own `random` function.
///
/// # Panics
/// As [`fill_random`].
#[must_use]
pub fn random_array<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    fill_random(&mut bytes);
    bytes
}
