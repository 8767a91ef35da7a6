//! Removes the copies of keys that ciphers leave on the stack.

use std::hint::black_box;

/// Calls `work`, then overwrites the `BYTES` of stack below this call, which `work` has used.
///
/// The result must not contain a key inline. `tests/e2e/security/memory.rs` searches for copies.
pub fn wiping_stack<const BYTES: usize, R>(work: impl FnOnce() -> R) -> R {
    #[inline(never)]
    fn call<R>(work: impl FnOnce() -> R) -> R {
        work()
    }
    /// Starts at the same stack depth as `call`, so it covers what `call` used.
    #[inline(never)]
    fn overwrite<const BYTES: usize>() {
        black_box(&mut [0_u8; BYTES]);
    }
    let result = call(work);
    overwrite::<BYTES>();
    result
}
