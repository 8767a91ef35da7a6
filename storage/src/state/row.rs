//! Layout of the state in its tree: keys that sort as listings need them, and rows.
//!
//! The first byte of a key is its area:
//!
//! | area | rows |
//! |---|---|
//! | `c` | unencrypted records of the cluster |
//! | `f` | folders |
//! | `m` | the metadata of the state, one row |
//! | `r` | chunks of a restore |
//! | `s` | encrypted records |
//! | `w` | applied requests, for deduplication |
//!
//! The key of an encrypted record is `s`, the uuid of the mount, every folder segment escaped and
//! terminated by `00 01`, and the last segment escaped and terminated by `00 00`. Escaping turns
//! `00` into `00 FF`. So the children of a folder sort by (segment, is a folder), everything below
//! a folder is contiguous, and a listing skips a folder with one seek. The key of a folder is `f`,
//! the uuid, and its segments terminated by `00 01`.
//!
//! A row is format and kind in one byte, generation and index of its version as LEB128 numbers, the
//! body, and a `u32` CRC32 of all that.

use bytes::{Buf, Bytes};

use super::{Child, Record};
use crate::{
    error::StorageError,
    ids::Version,
    keys::{CLEAR, FolderKey, InvalidKey, RESTORE_CHUNK, ROOT_BYTES, RecordKey, SEALED},
};

/// First byte of the tree keys of folder rows.
pub(crate) const FOLDER: u8 = b'f';
/// First bytes of all tree keys that belong to snapshots and to the digest of the state.
pub(crate) const DATA_AREAS: [u8; 4] = [CLEAR, FOLDER, RESTORE_CHUNK, SEALED];

const FORMAT: u8 = 3;
const KIND_RECORD: u8 = 0;
const KIND_FOLDER: u8 = 1;
/// Maximum number of bytes before the body.
const HEADER_BYTES: usize = 1 + 5 + 10;
const CRC_BYTES: usize = 4;

/// Spare capacity for escape bytes. Encrypted segments look random, so one byte in 256 is escaped.
const ESCAPES: usize = 8;
const END_OF_RECORD: u8 = 0x00;
const END_OF_FOLDER: u8 = 0x01;
const PAST_FOLDER: u8 = 0x02;

/// Value in the tree of the state: a record or a folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Row {
    Record(Record),
    Folder(Folder),
}

/// Number of children of a folder, and the last change of its list of children.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Folder {
    /// The last write that added or removed a child.
    pub version: Version,
    /// Number of direct children.
    pub children: u64,
}

impl Row {
    /// Returns the version of the record, or of the folder's list of children.
    pub(crate) fn version(&self) -> Version {
        match self {
            Row::Record(record) => record.version,
            Row::Folder(folder) => folder.version,
        }
    }

    /// Copies the row, so that it does not keep its whole log entry in memory.
    pub(crate) fn to_owned_memory(&self) -> Self {
        match self {
            Row::Record(record) => {
                let value = Bytes::copy_from_slice(&record.value);
                Row::Record(Record { version: record.version, value })
            }
            Row::Folder(folder) => Row::Folder(*folder),
        }
    }

    /// Returns the approximate memory of a row and its key, in bytes.
    pub(crate) fn weight(key: &[u8], row: Option<&Row>) -> usize {
        let value = match row {
            Some(Row::Record(record)) => record.value.len(),
            _ => 0,
        };
        key.len() + value + 128
    }
}

/// A row that borrows its value from memory or from the tree.
#[derive(Clone, Copy)]
pub(crate) struct RowRef<'a> {
    pub version: Version,
    pub body: RowBody<'a>,
}

/// Value of a record, or number of children of a folder.
#[derive(Clone, Copy)]
pub(crate) enum RowBody<'a> {
    /// Value of a record.
    Value(&'a [u8]),
    /// Number of children of a folder.
    Children(u64),
}

impl<'a> From<&'a Row> for RowRef<'a> {
    fn from(row: &'a Row) -> Self {
        let body = match row {
            Row::Record(record) => RowBody::Value(&record.value),
            Row::Folder(folder) => RowBody::Children(folder.children),
        };
        Self { version: row.version(), body }
    }
}

impl From<RowRef<'_>> for Row {
    fn from(RowRef { version, body }: RowRef<'_>) -> Self {
        match body {
            RowBody::Value(value) => Row::Record(Record { version, value: Bytes::copy_from_slice(value) }),
            RowBody::Children(children) => Row::Folder(Folder { version, children }),
        }
    }
}

/// Converts the key of a record to its key in the tree.
pub(crate) fn record_key(key: &RecordKey) -> Vec<u8> {
    let bytes = key.as_bytes();
    let Some(segments) = key.segments() else { return bytes.to_vec() };
    let mut out = Vec::with_capacity(bytes.len() + ESCAPES);
    out.extend_from_slice(&bytes[..ROOT_BYTES]);
    for segment in segments {
        escape(&mut out, segment);
        out.extend([0, END_OF_FOLDER]);
    }
    // The last segment is the record's own.
    out.pop();
    out.push(END_OF_RECORD);
    out
}

/// Converts a key in the tree back to the key of a record.
///
/// # Errors
/// [`InvalidKey`] if the bytes are not the tree key of a record.
pub(crate) fn parse_record_key(key: &[u8]) -> Result<RecordKey, InvalidKey> {
    if key.first() != Some(&SEALED) {
        return RecordKey::parse(key.to_vec());
    }
    let bad = InvalidKey("wrong escape sequence");
    let (mount, mut rest) = key.split_at_checked(1 + 16).ok_or(bad)?;
    let mut out = Vec::with_capacity(key.len());
    out.extend_from_slice(mount);
    loop {
        let length_at = out.len();
        out.extend([0, 0]);
        let folder = loop {
            let plain = rest.iter().position(|byte| *byte == 0).ok_or(bad)?;
            out.extend_from_slice(&rest[..plain]);
            match rest[plain..] {
                [0, 0xff, ref later @ ..] => {
                    out.push(0);
                    rest = later;
                }
                [0, END_OF_RECORD] => break false,
                [0, END_OF_FOLDER, ref later @ ..] => {
                    rest = later;
                    break true;
                }
                _ => return Err(bad),
            }
        };
        let length = u16::try_from(out.len() - length_at - 2).map_err(|_| bad)?;
        out[length_at..length_at + 2].copy_from_slice(&length.to_be_bytes());
        if !folder {
            return RecordKey::parse(out);
        }
    }
}

/// Converts the key of a folder to its key in the tree.
pub(crate) fn folder_key(folder: &FolderKey) -> Vec<u8> {
    let mut out = children_prefix(folder);
    out[0] = FOLDER;
    out
}

/// Returns the prefix that the tree keys of all records in and below a folder share.
pub(crate) fn children_prefix(folder: &FolderKey) -> Vec<u8> {
    let mut out = Vec::with_capacity(folder.as_bytes().len() + ESCAPES);
    out.extend_from_slice(&folder.as_bytes()[..ROOT_BYTES]);
    for segment in folder.segments() {
        escape(&mut out, segment);
        out.extend([0, END_OF_FOLDER]);
    }
    out
}

/// Returns the first key after all keys with this prefix; `None` if no key can follow them.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let at = prefix.iter().rposition(|&b| b != 0xff)?;
    let mut end = prefix[..=at].to_vec();
    end[at] += 1;
    Some(end)
}

/// Decodes the name of a folder's direct child from the tree key of a record in or below it.
///
/// `suffix` is the key without the folder's prefix.
pub(crate) fn parse_child(suffix: &[u8]) -> Result<Child, StorageError> {
    let bad = || StorageError::damaged("a key of the state cannot be read");
    let mut segment = Vec::with_capacity(suffix.len());
    let mut bytes = suffix.iter();
    loop {
        match *bytes.next().ok_or_else(bad)? {
            0 => match *bytes.next().ok_or_else(bad)? {
                0xff => segment.push(0),
                END_OF_RECORD => return Ok(Child { segment, folder: false }),
                END_OF_FOLDER => return Ok(Child { segment, folder: true }),
                _ => return Err(bad()),
            },
            byte => segment.push(byte),
        }
    }
}

/// Returns the first tree key after a folder's child and everything below that child.
pub(crate) fn past_child(prefix: &[u8], child: &Child) -> Vec<u8> {
    let mut out = prefix.to_vec();
    escape(&mut out, &child.segment);
    out.extend([0, if child.folder { PAST_FOLDER } else { END_OF_FOLDER }]);
    out
}

fn escape(out: &mut Vec<u8>, segment: &[u8]) {
    for &byte in segment {
        out.push(byte);
        if byte == 0 {
            out.push(0xff);
        }
    }
}

/// Encodes a row as the tree stores it, with a checksum.
pub(crate) fn encode(row: &Row) -> Vec<u8> {
    let row = RowRef::from(row);
    let (kind, children);
    let body = match row.body {
        RowBody::Value(value) => {
            kind = KIND_RECORD;
            value
        }
        RowBody::Children(number) => {
            kind = KIND_FOLDER;
            children = number.to_be_bytes();
            &children
        }
    };
    let mut out = Vec::with_capacity(HEADER_BYTES + body.len() + CRC_BYTES);
    out.push(FORMAT << 4 | kind);
    put_number(&mut out, row.version.generation.into());
    put_number(&mut out, row.version.index);
    out.extend_from_slice(body);
    let crc = crc32fast::hash(&out);
    out.extend_from_slice(&crc.to_be_bytes());
    out
}

/// Decodes a row from the tree and verifies its checksum.
pub(crate) fn decode(bytes: &[u8]) -> Result<Row, StorageError> {
    let row = decode_unverified(bytes)?;
    let (covered, crc) = bytes.split_at(bytes.len() - CRC_BYTES);
    if crc32fast::hash(covered).to_be_bytes() != *crc {
        return Err(bad("wrong checksum"));
    }
    Ok(row.into())
}

/// Decodes a row from the tree without copying it and without verifying its checksum.
///
/// The caller compares the sum of all rows instead.
pub(crate) fn decode_unverified(bytes: &[u8]) -> Result<RowRef<'_>, StorageError> {
    let (covered, _) = bytes.split_last_chunk::<CRC_BYTES>().ok_or_else(|| bad("truncated"))?;
    let (first, mut body) = covered.split_first().ok_or_else(|| bad("truncated"))?;
    let (format, kind) = (first >> 4, first & 0xf);
    if format != FORMAT {
        return Err(bad(&format!("format {format}, this release knows {FORMAT}")));
    }
    let generation = take_number(&mut body).and_then(|number| u32::try_from(number).ok());
    let (Some(generation), Some(index)) = (generation, take_number(&mut body)) else {
        return Err(bad("no version"));
    };
    let body = match (kind, body.len()) {
        (KIND_RECORD, _) => RowBody::Value(body),
        (KIND_FOLDER, 8) => RowBody::Children(body.get_u64()),
        _ => return Err(bad("unknown kind")),
    };
    Ok(RowRef { version: Version { generation, index }, body })
}

fn bad(why: &str) -> StorageError {
    StorageError::damaged(format!("a row of the state cannot be read ({why})"))
}

/// Appends a number as LEB128, which has seven bits per byte.
///
/// The lowest bits are the first. The highest bit is set in all bytes but the last.
fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Reads a LEB128 number. Only the shortest encoding is valid.
fn take_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for shift in (0..u64::BITS).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        let group = u64::from(byte & 0x7f);
        if group << shift >> shift != group {
            return None;
        }
        number |= group << shift;
        if *byte < 0x80 {
            return (*byte != 0 || shift == 0).then_some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn segment() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![Just(0u8), Just(1), Just(2), Just(0xff), any::<u8>()], 1..6)
    }

    proptest! {
        #[test]
        fn keys_sort_as_listings_do(a in segment(), b in segment(), fa: bool, fb: bool) {
            let root = FolderKey::root([3; 16]);
            let key = |segment: &[u8], folder: bool| match folder {
                false => record_key(&root.child(segment).expect("valid")),
                true => record_key(&root.folder(segment).and_then(|f| f.child(b"x")).expect("valid")),
            };
            let (ka, kb) = (key(&a, fa), key(&b, fb));
            let (ca, cb) = (Child { segment: a, folder: fa }, Child { segment: b, folder: fb });
            prop_assert_eq!(ka.cmp(&kb), ca.cmp(&cb));
            prop_assert_eq!(parse_record_key(&ka).map(|key| record_key(&key)), Ok(ka.clone()));
            prop_assert!(parse_record_key(&ka[..ka.len() - 1]).is_err());
            let prefix = children_prefix(&root);
            let suffix = &ka[prefix.len()..];
            prop_assert_eq!(&parse_child(suffix).expect("a child"), &ca);
            prop_assert!(ka < past_child(&prefix, &ca));
            if ca < cb {
                prop_assert!(past_child(&prefix, &ca) <= kb);
            }
        }
    }

    #[test]
    fn every_flipped_bit_of_a_row_is_detected() {
        let version = Version { generation: 1, index: 9 };
        let record = Row::Record(Record { version, value: Bytes::from_static(b"value") });
        for row in [record, Row::Folder(Folder { version, children: 3 })] {
            let good = encode(&row);
            assert_eq!(decode(&good).expect("good"), row);
            for bit in 0..good.len() * 8 {
                let mut bad = good.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(decode(&bad).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn a_number_has_exactly_one_encoding() {
        for number in [0, 1, 0x7f, 0x80, 0x3fff, 0x4000, u64::from(u32::MAX), u64::MAX - 1, u64::MAX] {
            let mut bytes = Vec::new();
            put_number(&mut bytes, number);
            let mut rest = &bytes[..];
            assert_eq!((take_number(&mut rest), rest), (Some(number), &[][..]));
            for cut in 0..bytes.len() {
                assert_eq!(take_number(&mut &bytes[..cut]), None);
            }
        }
        for bad in [&[0x80, 0][..], &[0xff, 0x80, 0], &[0xff; 10], &[0x80; 10]] {
            assert_eq!(take_number(&mut &*bad), None, "{bad:?}");
        }
    }
}
