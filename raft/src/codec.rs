//! Binary encoding: big-endian integers and length-prefixed byte strings.
//!
//! Log entries and append requests use it directly, so that a decoded payload is a slice of the
//! received frame. Other messages use bincode through [`encode`] and [`decode`], which limit the
//! size.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Why a message or a file cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end too early.
    #[error("the bytes end too early")]
    Short,
    /// Bytes remain after the last field.
    #[error("{0} unexpected bytes at the end")]
    Trailing(usize),
    /// An unknown format, kind or tag, which a newer release may have written.
    #[error("unknown {0} {1}: this node is older than the one that wrote it, upgrade it")]
    Unknown(&'static str, u64),
    /// An invalid value.
    #[error("invalid {0}")]
    Invalid(&'static str),
}

/// Appends a byte string with its length before it: `length[4]`, then the bytes.
pub(crate) fn put_prefixed(out: &mut BytesMut, bytes: &[u8]) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Terms and indexes in messages must be below this number. Larger ones could overflow.
pub(crate) const TERM_AND_INDEX_LIMIT: u64 = 1 << 62;

/// Reads integers and byte strings from the front of a buffer, without copying them.
pub(crate) struct Reader(Bytes);

impl Reader {
    /// Creates a reader at the start of `bytes`.
    pub(crate) fn new(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the number of bytes that were not read yet.
    pub(crate) fn remaining(&self) -> usize {
        self.0.len()
    }

    fn need(&self, len: usize) -> Result<(), DecodeError> {
        if self.0.len() < len { Err(DecodeError::Short) } else { Ok(()) }
    }

    /// Reads one byte.
    pub(crate) fn u8(&mut self) -> Result<u8, DecodeError> {
        self.need(1)?;
        Ok(self.0.get_u8())
    }

    /// Reads a boolean. Only the bytes 0 and 1 are valid, so that every message has one encoding.
    pub(crate) fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(DecodeError::Invalid("flag")),
        }
    }

    /// Reads a big-endian `u32`.
    pub(crate) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.need(4)?;
        Ok(self.0.get_u32())
    }

    /// Reads a big-endian `u64`.
    pub(crate) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.need(8)?;
        Ok(self.0.get_u64())
    }

    /// Reads a Raft term or log index. Numbers from [`TERM_AND_INDEX_LIMIT`] on are an error.
    pub(crate) fn term_or_index(&mut self) -> Result<u64, DecodeError> {
        match self.u64()? {
            count if count < TERM_AND_INDEX_LIMIT => Ok(count),
            _ => Err(DecodeError::Invalid("count")),
        }
    }

    /// Reads the next `N` bytes.
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        self.need(N)?;
        let mut out = [0; N];
        self.0.copy_to_slice(&mut out);
        Ok(out)
    }

    /// Returns the next `len` bytes without copying them.
    pub(crate) fn bytes(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        self.need(len)?;
        Ok(self.0.split_to(len))
    }

    /// Returns a length-prefixed byte string without copying it.
    pub(crate) fn prefixed_bytes(&mut self) -> Result<Bytes, DecodeError> {
        let len = self.u32()? as usize;
        self.bytes(len)
    }

    /// Reads a length-prefixed UTF-8 string.
    pub(crate) fn string(&mut self) -> Result<String, DecodeError> {
        String::from_utf8(self.prefixed_bytes()?.to_vec()).map_err(|_| DecodeError::Invalid("UTF-8"))
    }

    /// Checks that the buffer has been read completely.
    pub(crate) fn finish(self) -> Result<(), DecodeError> {
        match self.0.len() {
            0 => Ok(()),
            left => Err(DecodeError::Trailing(left)),
        }
    }
}

/// Maximum size of a bincode message, in bytes.
const MESSAGE_LIMIT: usize = 4 << 20;

/// Encodes a message of the cluster port with bincode.
pub fn encode<T: bincode::Encode>(message: &T) -> Bytes {
    bincode::encode_to_vec(message, bincode::config::standard())
        .expect("our own message types always encode into memory")
        .into()
}

/// Decodes a message of the cluster port with bincode. Trailing bytes are an error.
pub fn decode<T: bincode::Decode<()>>(bytes: &[u8]) -> Result<T, DecodeError> {
    let config = bincode::config::standard().with_limit::<MESSAGE_LIMIT>();
    let (value, used) =
        bincode::decode_from_slice(bytes, config).map_err(|_| DecodeError::Invalid("message"))?;
    match bytes.len() - used {
        0 => Ok(value),
        left => Err(DecodeError::Trailing(left)),
    }
}
