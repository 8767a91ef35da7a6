//! Keys of records and folders. A key is valid by construction.
//!
//! The first byte is the area:
//!
//! - `c`, then a name: an unencrypted record of the cluster.
//! - `s`, then the 16-byte uuid of a mount and one or more segments: an encrypted record. A
//!   segment is a big-endian `u16` length and as many (encrypted) bytes.
//! - `r`, then the 16-byte id of a restore and a `u64` sequence: a chunk of a restore. It belongs
//!   to no folder.
//!
//! The key of a folder is like that of an encrypted record, with zero or more segments. The module
//! `row` defines how keys are stored in the tree.

use bincode::de::{Decode, Decoder};
use bincode::enc::{Encode, Encoder};
use bincode::error::{DecodeError, EncodeError};
use bytes::Bytes;

/// First byte of the keys of unencrypted records.
pub(crate) const CLEAR: u8 = b'c';
/// First byte of the keys of encrypted records and folders.
pub(crate) const SEALED: u8 = b's';
/// First byte of the keys of restore chunks.
pub(crate) const RESTORE_CHUNK: u8 = b'r';
/// Maximum length of a key in bytes.
pub(crate) const MAX_KEY_BYTES: usize = 16 * 1024;

/// Length of the key of a mount's root folder in bytes: [`SEALED`] and the UUID of the mount.
pub(crate) const ROOT_BYTES: usize = 17;
/// Length of the key of a restore chunk.
const RESTORE_CHUNK_KEY_BYTES: usize = 1 + 16 + 8;

/// Error for bytes that are not a valid key, with the reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("invalid key: {0}")]
pub struct InvalidKey(pub(crate) &'static str);

/// Validated key of a record.
///
/// It may be a slice of a larger buffer, such as a log entry, and then keeps it in memory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RecordKey(Bytes);

impl RecordKey {
    /// Returns the key of the unencrypted record with this name.
    ///
    /// # Errors
    /// [`InvalidKey`] if the name is empty or too long.
    pub fn clear(name: &str) -> Result<Self, InvalidKey> {
        let mut bytes = Vec::with_capacity(1 + name.len());
        bytes.push(CLEAR);
        bytes.extend_from_slice(name.as_bytes());
        Self::parse(bytes)
    }

    /// Returns the key of the chunk with this sequence number in a restore.
    pub(crate) fn restore_chunk(restore: [u8; 16], sequence: u64) -> Self {
        let mut bytes = Vec::with_capacity(RESTORE_CHUNK_KEY_BYTES);
        bytes.push(RESTORE_CHUNK);
        bytes.extend_from_slice(&restore);
        bytes.extend_from_slice(&sequence.to_be_bytes());
        Self(bytes.into())
    }

    /// Validates the encoded key of a record.
    ///
    /// # Errors
    /// [`InvalidKey`] if the area is unknown, a name or segment is empty, a length does not fit, or
    /// the key is longer than 16 KiB.
    pub fn parse(bytes: impl Into<Bytes>) -> Result<Self, InvalidKey> {
        let bytes = bytes.into();
        if bytes.len() > MAX_KEY_BYTES {
            return Err(InvalidKey("longer than 16 KiB"));
        }
        match bytes.first() {
            Some(&CLEAR) if bytes.len() > 1 => Ok(Self(bytes)),
            Some(&CLEAR) => Err(InvalidKey("a clear record without a name")),
            Some(&RESTORE_CHUNK) if bytes.len() == RESTORE_CHUNK_KEY_BYTES => Ok(Self(bytes)),
            Some(&RESTORE_CHUNK) => Err(InvalidKey("a restore chunk with a key of the wrong length")),
            Some(&SEALED) if check_segments(&bytes)? > 0 => Ok(Self(bytes)),
            Some(&SEALED) => Err(InvalidKey("a sealed record without a segment")),
            _ => Err(InvalidKey("unknown area")),
        }
    }

    /// Returns the key of the folder with this record; `None` if the record is in no folder.
    pub fn parent(&self) -> Option<FolderKey> {
        self.split().map(|(folder, _)| folder)
    }

    /// Returns the encoded key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns folder and last path segment of an encrypted record; `None` for other records.
    pub fn split(&self) -> Option<(FolderKey, &[u8])> {
        (self.0[0] == SEALED).then(|| {
            let at = last_segment(&self.0).expect("a sealed record has a segment");
            (FolderKey(self.0.slice(..at)), &self.0[at + 2..])
        })
    }

    /// Returns the path segments of an encrypted record, outermost first; `None` for other records.
    pub(crate) fn segments(&self) -> Option<Segments<'_>> {
        (self.0[0] == SEALED).then(|| Segments(&self.0[ROOT_BYTES..]))
    }
}

/// Validated key of a folder, which contains records and other folders.
///
/// Like a [`RecordKey`], it may be a slice of a larger buffer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FolderKey(Bytes);

impl FolderKey {
    /// Returns the key of the root folder of the mount with this UUID.
    pub fn root(mount: [u8; 16]) -> Self {
        let mut bytes = Vec::with_capacity(ROOT_BYTES);
        bytes.push(SEALED);
        bytes.extend_from_slice(&mount);
        Self(bytes.into())
    }

    /// Validates the encoded key of a folder: the area, the UUID of a mount, and path segments.
    ///
    /// # Errors
    /// [`InvalidKey`] as for [`RecordKey::parse`], except that no segment is needed.
    pub fn parse(bytes: impl Into<Bytes>) -> Result<Self, InvalidKey> {
        let bytes = bytes.into();
        if bytes.len() > MAX_KEY_BYTES {
            return Err(InvalidKey("longer than 16 KiB"));
        }
        if bytes.first() != Some(&SEALED) {
            return Err(InvalidKey("a folder is in the sealed area"));
        }
        check_segments(&bytes)?;
        Ok(Self(bytes))
    }

    /// Returns the key of the record with this (encrypted) name in the folder.
    ///
    /// # Errors
    /// [`InvalidKey`] if the segment is empty or the key becomes too long.
    pub fn child(&self, segment: &[u8]) -> Result<RecordKey, InvalidKey> {
        RecordKey::parse(self.with(segment)?)
    }

    /// Returns the key of the subfolder with this (encrypted) name.
    ///
    /// # Errors
    /// [`InvalidKey`] if the segment is empty or the key becomes too long.
    pub fn folder(&self, segment: &[u8]) -> Result<FolderKey, InvalidKey> {
        FolderKey::parse(self.with(segment)?)
    }

    /// Returns the key of the folder that contains this one; `None` for the root of a mount.
    pub fn parent(&self) -> Option<FolderKey> {
        last_segment(&self.0).map(|at| FolderKey(self.0.slice(..at)))
    }

    /// Returns the encoded key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the number of path segments, which is 0 for the root of a mount.
    pub(crate) fn depth(&self) -> usize {
        self.segments().count()
    }

    /// Returns the path segments, outermost first.
    pub(crate) fn segments(&self) -> Segments<'_> {
        Segments(&self.0[ROOT_BYTES..])
    }

    fn with(&self, segment: &[u8]) -> Result<Vec<u8>, InvalidKey> {
        let length = u16::try_from(segment.len()).map_err(|_| InvalidKey("a segment is too long"))?;
        let mut bytes = Vec::with_capacity(self.0.len() + 2 + segment.len());
        bytes.extend_from_slice(&self.0);
        bytes.extend_from_slice(&length.to_be_bytes());
        bytes.extend_from_slice(segment);
        Ok(bytes)
    }
}

/// Iterator over the path segments of a valid key, outermost first.
pub(crate) struct Segments<'a>(&'a [u8]);

impl<'a> Iterator for Segments<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (length, rest) = self.0.split_first_chunk::<2>()?;
        let (segment, rest) = rest.split_at(u16::from_be_bytes(*length) as usize);
        self.0 = rest;
        Some(segment)
    }
}

/// Checks the uuid and the segments of a key, and returns the number of segments.
fn check_segments(bytes: &[u8]) -> Result<usize, InvalidKey> {
    let mut rest = bytes.get(ROOT_BYTES..).ok_or(InvalidKey("the uuid of the mount is truncated"))?;
    let mut count = 0;
    while !rest.is_empty() {
        let (length, tail) =
            rest.split_first_chunk::<2>().ok_or(InvalidKey("a segment length is truncated"))?;
        let length = u16::from_be_bytes(*length) as usize;
        if length == 0 {
            return Err(InvalidKey("an empty segment"));
        }
        rest = tail.get(length..).ok_or(InvalidKey("a segment is truncated"))?;
        count += 1;
    }
    Ok(count)
}

/// Offset of the last segment and its length field in a valid key.
fn last_segment(bytes: &[u8]) -> Option<usize> {
    let last = Segments(&bytes[ROOT_BYTES..]).last()?;
    Some(bytes.len() - last.len() - 2)
}

impl Encode for RecordKey {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0[..].encode(encoder)
    }
}

impl<Context> Decode<Context> for RecordKey {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let bytes = Vec::<u8>::decode(decoder)?;
        Self::parse(bytes).map_err(|e| DecodeError::OtherString(e.to_string()))
    }
}

impl Encode for FolderKey {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0[..].encode(encoder)
    }
}

impl<Context> Decode<Context> for FolderKey {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let bytes = Vec::<u8>::decode(decoder)?;
        Self::parse(bytes).map_err(|e| DecodeError::OtherString(e.to_string()))
    }
}

bincode::impl_borrow_decode!(RecordKey);
bincode::impl_borrow_decode!(FolderKey);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parents_of_records_and_folders() {
        let root = FolderKey::root([7; 16]);
        let app = root.folder(b"app").expect("valid");
        let record = app.child(b"db").expect("valid");
        assert_eq!(record.parent(), Some(app.clone()));
        assert_eq!(app.parent(), Some(root.clone()));
        assert_eq!(root.parent(), None);
        assert_eq!((root.depth(), app.depth()), (0, 1));
        assert_eq!(record.split().expect("sealed").1, b"db");
        assert_eq!(RecordKey::clear("seal").expect("valid").parent(), None);
    }

    #[test]
    fn invalid_keys_are_rejected() {
        let root = FolderKey::root([7; 16]);
        for bad in [vec![], vec![b'x', 1], vec![CLEAR], root.as_bytes().to_vec(), vec![SEALED; 5]] {
            assert!(RecordKey::parse(bad.clone()).is_err(), "{bad:?}");
        }
        assert!(root.child(b"").is_err());
        let mut cut = root.child(b"name").expect("valid").as_bytes().to_vec();
        cut.pop();
        assert!(RecordKey::parse(cut).is_err());
        assert!(root.child(&[1; MAX_KEY_BYTES]).is_err());
    }

    #[test]
    fn the_key_of_a_restore_chunk_has_restore_and_sequence() {
        let key = RecordKey::restore_chunk([3; 16], 258);
        assert_eq!(RecordKey::parse(key.as_bytes().to_vec()), Ok(key.clone()));
        assert_eq!(key.as_bytes()[..], [&[RESTORE_CHUNK][..], &[3; 16], &258_u64.to_be_bytes()].concat());
        assert_eq!(key.parent(), None);
        assert!(RecordKey::parse(key.as_bytes()[..24].to_vec()).is_err());
    }

    #[test]
    fn decoding_rejects_invalid_keys() {
        let config = bincode::config::standard();
        let bytes = bincode::encode_to_vec(vec![b'x', 1], config).expect("encodes");
        assert!(bincode::decode_from_slice::<RecordKey, _>(&bytes, config).is_err());
    }
}
