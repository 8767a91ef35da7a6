//! Secret bytes of any length, such as decrypted records.

use std::io::{self, Write};
use std::ops::Deref;

use bincode::{
    Decode, Encode,
    de::Decoder,
    enc::Encoder,
    error::{DecodeError, EncodeError},
};
use zeroize::{Zeroize, ZeroizeOnDrop};

/// Minimum capacity in bytes after the first write.
const MIN_CAPACITY_BYTES: usize = 512;

/// Secret bytes that are zeroized on drop.
///
/// `Zeroizing<Vec<u8>>` does the same, but byte by byte, which costs a read 4 % of its CPU time.
/// The memory is not locked, because the data also passes through unlocked buffers of HTTP and TLS.
#[derive(Clone, Default)]
pub struct SecretBytes(Vec<u8>);

impl SecretBytes {
    /// Returns the bytes, for a type that zeroizes them itself.
    pub(super) fn into_vec(mut self) -> Vec<u8> {
        std::mem::take(&mut self.0)
    }
}

impl Drop for SecretBytes {
    fn drop(&mut self) {
        wipe(&mut self.0);
    }
}

impl ZeroizeOnDrop for SecretBytes {}

impl Deref for SecretBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for SecretBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AsMut<[u8]> for SecretBytes {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl From<Vec<u8>> for SecretBytes {
    /// Takes ownership of `bytes` without a copy.
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl Encode for SecretBytes {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.encode(encoder)
    }
}

impl<C> Decode<C> for SecretBytes {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        Vec::decode(decoder).map(Self)
    }
}

bincode::impl_borrow_decode!(SecretBytes);

/// Appends to the bytes. Never fails.
impl Write for SecretBytes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let needed = self.0.len() + bytes.len();
        if needed > self.0.capacity() {
            // A vector that grows by itself leaves a copy in freed memory.
            let mut larger = Vec::with_capacity(needed.next_power_of_two().max(MIN_CAPACITY_BYTES));
            larger.extend_from_slice(&self.0);
            wipe(&mut self.0);
            self.0 = larger;
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Zeroizes the complete memory of a vector and empties it.
pub(super) fn wipe(bytes: &mut Vec<u8>) {
    bytes.as_mut_slice().zeroize();
    bytes.clear();
    bytes.spare_capacity_mut().zeroize();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wipe_empties_a_vector_and_keeps_its_capacity() {
        let mut bytes = vec![7; 40];
        bytes.truncate(3);
        wipe(&mut bytes);
        assert!(bytes.is_empty() && bytes.capacity() >= 40);
        // Safe code cannot read the spare capacity. `tests/e2e/security/memory.rs` shows that it is
        // zeroized.
    }

    #[test]
    fn writes_are_appended() {
        let text: Vec<u8> = (0..3_000_u32).map(|n| n as u8).collect();
        let mut bytes = SecretBytes::default();
        for part in text.chunks(7) {
            bytes.write_all(part).unwrap();
        }
        assert_eq!(*bytes, *text);
    }

    #[test]
    fn bytes_can_be_changed_in_place() {
        let mut bytes = SecretBytes::from(vec![1, 2, 3]);
        bytes.as_mut()[0] = 9;
        assert_eq!(*bytes.clone(), [9, 2, 3]);
    }
}
