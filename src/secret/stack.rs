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

/// Like [`wiping_stack`], with room for any rare work on a key of the vault, such as a derivation.
pub fn wiping_deep_stack<R>(work: impl FnOnce() -> R) -> R {
    wiping_stack::<{ 128 << 10 }, R>(work)
}

/// Runs `work`, and returns whether it has left a copy of `key` on the stack.
#[cfg(test)]
pub fn leaves_on_stack(key: &[u8], work: &dyn Fn()) -> bool {
    use std::os::unix::fs::FileExt as _;
    /// Runs `work` below the frames of the search, and returns an address between them.
    #[inline(never)]
    fn run_deeper(work: &dyn Fn()) -> usize {
        let gap = black_box([0_u8; 16 << 10]);
        work();
        black_box(&gap).as_ptr().addr()
    }
    let mut stack = vec![0; 256 << 10];
    wiping_stack::<{ 512 << 10 }, _>(|| ());
    let start = run_deeper(work) - stack.len();
    std::fs::File::open("/proc/self/mem").unwrap().read_exact_at(&mut stack, start as u64).unwrap();
    stack.windows(key.len()).any(|bytes| bytes == key)
}
