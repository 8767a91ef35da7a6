//! No call uses more stack than its caller wipes.

use std::{fs::File, hint::black_box, os::unix::fs::FileExt};

use keystead_keys::*;

use crate::{TestKey, options};

const PAINTED_BYTES: usize = 2 * SLOW_STACK_BYTES;
const PAINT: u8 = 0xa5;

/// Returns how deep `work` has written into the stack.
fn stack_bytes(work: &dyn Fn()) -> usize {
    #[inline(never)]
    fn paint() -> usize {
        black_box(&mut [PAINT; PAINTED_BYTES]).as_ptr().addr()
    }
    let (memory, mut stack) = (File::open("/proc/self/mem").unwrap(), vec![0; PAINTED_BYTES]);
    let bottom = paint();
    work();
    memory.read_exact_at(&mut stack, bottom as u64).unwrap();
    PAINTED_BYTES - stack.iter().position(|byte| *byte != PAINT).unwrap()
}

#[test]
fn calls_stay_within_the_wiped_stack() {
    for key_type in KeyType::ALL {
        let derived = key_type.supports_derivation();
        let convergent = key_type.supports_associated_data();
        let key = TestKey::new(KeyOptions { derived, convergent, ..options(key_type) }).unwrap();
        let used = stack_bytes(&|| {
            HashAlgorithm::ALL[1..].iter().for_each(|hash| drop(key.hmac(*hash, b"a").unwrap()));
            if key_type.supports_encryption() {
                let options = CipherOptions { context: b"c", ..Default::default() };
                key.decrypt(&key.encrypt(&[0; 150], &options).unwrap(), &options).unwrap();
            }
        });
        assert!(
            used <= if key_type.is_asymmetric() { SLOW_STACK_BYTES } else { STACK_BYTES },
            "{key_type}: {used}"
        );
        let used = stack_bytes(&|| {
            TestKey::restore(&key.backup()).unwrap();
            if key_type.supports_signing() {
                key.sign(b"a", &SignOptions { context: b"c", ..Default::default() }).unwrap();
            }
            if !matches!(key_type, KeyType::Rsa3072 | KeyType::Rsa4096) {
                StoredVersion::generate(key_type, 32, 0).unwrap();
            }
        });
        assert!(used <= SLOW_STACK_BYTES, "{key_type}: {used}");
    }
}
