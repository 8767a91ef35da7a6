//! The digest of the state: an additive set hash over all rows, so that a change updates it without
//! reading the others.
//!
//! It is LtHash with 1,024 lanes of 16 bits (Bellare and Micciancio 1997; Lewi et al. 2019). Each
//! row is hashed with BLAKE3 over type tag, length and bytes of the key, version and value. From
//! that hash follow 2 KiB, which are added to the lanes, or subtracted when the row is removed. The
//! digest at a log index is BLAKE3 over the lanes, the running hash of all applied requests, and
//! the metadata of the state.

use aes::cipher::array::Array;
use aes::cipher::consts::U16;
use aes::cipher::typenum::Unsigned;
use aes::cipher::{BlockCipherEncBackend, BlockCipherEncClosure, BlockCipherEncrypt, BlockSizeUser, KeyInit};
use aes::{Aes256Enc, Block};

use super::{
    Applied,
    row::{RowBody, RowRef},
};
use crate::{codec, snapshot::RowTotals};

const LANES: usize = 1024;
/// Number of lanes in an AES block.
const BLOCK_LANES: usize = 8;

/// Homomorphic set hash of rows (LtHash), which is updated row by row in any order.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct LtHash(Box<[u16; LANES]>);

impl Default for LtHash {
    fn default() -> Self {
        Self(Box::new([0; LANES]))
    }
}

impl LtHash {
    /// Adds a row to the set hash.
    pub(crate) fn add<'a>(&mut self, key: &[u8], row: impl Into<RowRef<'a>>) {
        self.add_hash(&hash(key, row.into()));
    }

    /// Not generic, so that AES is compiled in this crate and not in each one that reads a snapshot.
    fn add_hash(&mut self, hash: &[u8; blake3::OUT_LEN]) {
        self.change(hash, u16::wrapping_add);
    }

    /// Removes a row from the set hash, to which it was added before.
    pub(crate) fn remove<'a>(&mut self, key: &[u8], row: impl Into<RowRef<'a>>) {
        self.change(&hash(key, row.into()), u16::wrapping_sub);
    }

    /// Adds or subtracts the 2 KiB that belong to the hash of a row.
    ///
    /// They are the output of AES-256 in counter mode with the hash as key. Like BLAKE3's own
    /// extendable output, they cannot be chosen by an attacker; without AVX-512 that would take ten
    /// times as long.
    fn change(&mut self, hash: &[u8; blake3::OUT_LEN], by: impl Fn(u16, u16) -> u16) {
        Aes256Enc::new(hash.into()).encrypt_with_backend(Change { lanes: &mut self.0, by });
    }

    /// Encodes the 1,024 lanes of the set hash as little-endian numbers.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|lane| lane.to_le_bytes()).collect()
    }

    /// Decodes a set hash; `None` if the length is wrong.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut lanes = Self::default();
        let (chunks, rest) = bytes.as_chunks::<2>();
        if chunks.len() != LANES || !rest.is_empty() {
            return None;
        }
        for (lane, bytes) in lanes.0.iter_mut().zip(chunks) {
            *lane = u16::from_le_bytes(*bytes);
        }
        Some(lanes)
    }
}

/// Set hash, number, size and checksum of all rows of a state.
#[derive(Clone, Default)]
pub(crate) struct RowSum {
    pub lanes: LtHash,
    pub totals: RowTotals,
}

impl RowSum {
    /// Adds a row to the set hash and the totals.
    pub(crate) fn add<'a>(&mut self, key: &[u8], row: impl Into<RowRef<'a>>) {
        let row = row.into();
        self.lanes.add(key, row);
        self.totals.add(key, row);
    }

    /// Removes a row from the set hash and the totals.
    pub(crate) fn remove<'a>(&mut self, key: &[u8], row: impl Into<RowRef<'a>>) {
        let row = row.into();
        self.lanes.remove(key, row);
        self.totals.remove(key, row);
    }
}

/// Digest and row totals that a complete read of the state must result in.
#[derive(Clone, Copy)]
pub(crate) struct ExpectedRows {
    pub digest: [u8; 32],
    pub totals: RowTotals,
}

/// Returns the digest of a state: BLAKE3 over its rows, applied requests and metadata.
pub(crate) fn digest(lanes: &LtHash, dedup_hash: &[u8; 32], applied: &Applied) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(b"keystead/v1/state\0");
    hasher.update(&lanes.to_bytes());
    hasher.update(dedup_hash);
    hasher.update(&codec::encode(1, &applied.fields()));
    hasher.finalize().into()
}

/// Returns the hash of a row, from which its change of the lanes follows.
fn hash(key: &[u8], row: RowRef<'_>) -> [u8; blake3::OUT_LEN] {
    let (tag, length, value) = match row.body {
        RowBody::Value(value) => (b"keystead/v1/record\0", value.len() as u64, value),
        RowBody::Children(children) => (b"keystead/v1/folder\0", children, &[][..]),
    };
    let parts = [
        &tag[..],
        &(key.len() as u64).to_be_bytes(),
        key,
        &row.version.to_bytes(),
        &length.to_be_bytes(),
        value,
    ];
    // One call, because the hasher would copy short parts block by block.
    blake3::hash(&parts.concat()).into()
}

/// Applies the key stream to the lanes, in as many parallel blocks as the processor supports.
struct Change<'a, F> {
    lanes: &'a mut [u16; LANES],
    by: F,
}

impl<F> BlockSizeUser for Change<'_, F> {
    type BlockSize = U16;
}

impl<F: Fn(u16, u16) -> u16> BlockCipherEncClosure for Change<'_, F> {
    #[inline(always)]
    fn call<B: BlockCipherEncBackend<BlockSize = U16>>(self, backend: &B) {
        let Self { lanes, by } = self;
        let counter = |number: usize| {
            let mut block = Block::default();
            block[8..].copy_from_slice(&(number as u64).to_be_bytes());
            block
        };
        let change = |lanes: &mut [u16; BLOCK_LANES], block: &Block| {
            for (lane, bytes) in lanes.iter_mut().zip(block.as_chunks::<2>().0) {
                *lane = by(*lane, u16::from_le_bytes(*bytes));
            }
        };
        let mut number = 0;
        let mut groups = lanes.as_chunks_mut().0.chunks_exact_mut(B::ParBlocksSize::USIZE);
        for group in &mut groups {
            let mut blocks = Array::<Block, B::ParBlocksSize>::from_fn(|n| counter(number + n));
            backend.encrypt_par_blocks_inplace(&mut blocks);
            group.iter_mut().zip(&blocks).for_each(|(lanes, block)| change(lanes, block));
            number += blocks.len();
        }
        for lanes in groups.into_remainder() {
            let mut block = counter(number);
            backend.encrypt_block_inplace(&mut block);
            change(lanes, &block);
            number += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{
        ids::Version,
        state::{Record, row::Row},
    };

    fn row(index: u64, value: &'static [u8]) -> Row {
        let version = Version { generation: 1, index };
        Row::Record(Record { version, value: Bytes::from_static(value) })
    }

    #[test]
    fn the_order_of_changes_does_not_matter() {
        let (mut a, mut b) = (LtHash::default(), LtHash::default());
        a.add(b"c1", &row(1, b"x"));
        a.add(b"c2", &row(2, b"y"));
        b.add(b"c2", &row(2, b"y"));
        b.add(b"c3", &row(3, b"z"));
        b.add(b"c1", &row(1, b"x"));
        assert!(a != b);
        b.remove(b"c3", &row(3, b"z"));
        assert!(a == b);
        assert!(LtHash::from_bytes(&a.to_bytes()) == Some(b));
    }

    /// Compares the first and the last block with OpenSSL, for a key of NIST (FIPS 197, appendix
    /// C.3).
    #[test]
    fn the_key_stream_matches_openssl() {
        let mut lanes = LtHash::default();
        lanes.change(&std::array::from_fn(|n| n as u8), u16::wrapping_add);
        let bytes = lanes.to_bytes();
        assert_eq!(
            bytes[..16],
            [0xf2, 0x90, 0x00, 0xb6, 0x2a, 0x49, 0x9f, 0xd0, 0xa9, 0xf3, 0x9a, 0x6a, 0xdd, 0x2e, 0x77, 0x80]
        );
        assert_eq!(
            bytes[127 * 16..],
            [0xfc, 0x6a, 0xde, 0x44, 0xca, 0x59, 0x89, 0x4d, 0x1c, 0x7b, 0xc5, 0xb6, 0xf9, 0xf8, 0xe3, 0x99]
        );
    }

    #[test]
    fn the_digest_depends_on_key_version_and_value() {
        let of = |key: &[u8], row: Row| {
            let mut lanes = LtHash::default();
            lanes.add(key, &row);
            digest(&lanes, &[0; 32], &Applied::default())
        };
        let base = of(b"c1", row(1, b"x"));
        assert_ne!(base, of(b"c2", row(1, b"x")));
        assert_ne!(base, of(b"c1", row(2, b"x")));
        assert_ne!(base, of(b"c1", row(1, b"y")));
        let moved = Applied { cluster_time_ms: 1, ..Applied::default() };
        assert_ne!(
            digest(&LtHash::default(), &[0; 32], &moved),
            digest(&LtHash::default(), &[0; 32], &Applied::default())
        );
    }
}
