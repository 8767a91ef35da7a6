//! Encoding of the items in the chunks of a snapshot: rows in the order of their keys, then applied
//! requests in the order of the log.
//!
//! An item is a tag byte and, for a row, `u32` length and bytes of the key, the version, and either
//! `u32` length and bytes of the value or the `u64` number of children. Items cross the boundaries
//! of chunks.

use bytes::{Buf, Bytes, BytesMut};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128_with_seed};

use crate::{
    error::StorageError,
    ids::Version,
    keys::MAX_KEY_BYTES,
    state::{
        Record,
        request_dedup::AppliedRequest,
        row::{Folder, Row, RowBody, RowRef},
    },
};

const TAG_RECORD: u8 = 1;
const TAG_FOLDER: u8 = 2;
const TAG_REQUEST: u8 = 3;

/// Maximum length of a tree key. Escaping can double it; the rest is the area and terminators.
const KEY_LIMIT: usize = 2 * MAX_KEY_BYTES + 1024;
/// Maximum size of an incomplete item. A larger one is damaged or an attack.
const ITEM_LIMIT: usize = 32 * 1024 * 1024;
/// Minimum number of bytes that are added to an incomplete item before it is parsed again.
const STEP_BYTES: usize = 512;

/// Element of a snapshot: a row of the state, or an applied request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Item {
    Row(Bytes, Row),
    Request(AppliedRequest),
}

/// Appends a row with its key to `out`, in the encoding of snapshots.
pub(crate) fn write_row<'a>(out: &mut Vec<u8>, key: &[u8], row: impl Into<RowRef<'a>>) {
    let row = row.into();
    let bytes = |out: &mut Vec<u8>, bytes: &[u8]| {
        let length = u32::try_from(bytes.len()).expect("keys and values are below 4 GiB");
        out.extend_from_slice(&length.to_be_bytes());
        out.extend_from_slice(bytes);
    };
    out.push(match row.body {
        RowBody::Value(_) => TAG_RECORD,
        RowBody::Children(_) => TAG_FOLDER,
    });
    bytes(out, key);
    out.extend_from_slice(&row.version.to_bytes());
    match row.body {
        RowBody::Value(value) => bytes(out, value),
        RowBody::Children(children) => out.extend_from_slice(&children.to_be_bytes()),
    }
}

/// Number, encoded size in bytes and checksum of all rows of a state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, bincode::Encode, bincode::Decode)]
pub(crate) struct RowTotals {
    pub rows: u64,
    pub bytes: u64,
    /// Sum of the XXH3 hashes of all rows.
    ///
    /// It detects accidental damage at a tenth of the cost of the digest, but no attack.
    pub sum: u128,
}

impl RowTotals {
    /// Adds a row to the totals.
    pub(crate) fn add<'a>(&mut self, key: &[u8], row: impl Into<RowRef<'a>>) {
        let row = row.into();
        self.rows += 1;
        self.bytes += row_bytes(key, row);
        self.sum = self.sum.wrapping_add(quick_hash(key, row));
    }

    /// Removes a row from the totals.
    pub(crate) fn remove<'a>(&mut self, key: &[u8], row: impl Into<RowRef<'a>>) {
        let row = row.into();
        self.rows -= 1;
        self.bytes -= row_bytes(key, row);
        self.sum = self.sum.wrapping_sub(quick_hash(key, row));
    }
}

/// Hashes a row with XXH3. Each part is the seed of the next one.
fn quick_hash(key: &[u8], row: RowRef<'_>) -> u128 {
    let Version { generation, index } = row.version;
    let seed = xxh3_64_with_seed(key, index) ^ u64::from(generation);
    match row.body {
        RowBody::Value(value) => xxh3_128_with_seed(value, seed),
        // The highest bit of the seed differs from that of records.
        RowBody::Children(children) => xxh3_128_with_seed(&children.to_be_bytes(), seed ^ (1 << 63)),
    }
}

/// Number of bytes that [`write_row`] appends.
fn row_bytes(key: &[u8], row: RowRef<'_>) -> u64 {
    let body = match row.body {
        RowBody::Value(value) => 4 + value.len(),
        RowBody::Children(_) => 8,
    };
    (1 + 4 + key.len() + Version::BYTES + body) as u64
}

/// Returns the size in bytes of an applied request in a snapshot.
pub(super) fn request_bytes(request: &AppliedRequest) -> u64 {
    1 + request.encoded_bytes() as u64
}

/// Appends an applied request to `out`, in the encoding of snapshots.
pub(super) fn write_request(out: &mut Vec<u8>, request: &AppliedRequest) {
    out.push(TAG_REQUEST);
    request.encode(out);
}

/// Decodes the rows and requests in consecutive chunks of a snapshot.
///
/// Keys and values are slices of their chunk and keep it in memory.
#[derive(Default)]
pub(crate) struct Items {
    chunk: Bytes,
    /// Start of an item that continues in the current or the next chunk.
    partial: BytesMut,
}

impl Items {
    /// Adds the next chunk. All items of the previous chunk must have been taken.
    pub(crate) fn feed(&mut self, chunk: Bytes) {
        debug_assert!(self.chunk.is_empty());
        self.chunk = chunk;
    }

    /// Whether all bytes were decoded, so that no item is incomplete.
    pub(crate) fn is_empty(&self) -> bool {
        self.chunk.is_empty() && self.partial.is_empty()
    }

    /// Size in bytes of the incomplete item at the end.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.chunk.len() + self.partial.len()
    }

    /// Returns the next row or request; `None` if it needs another chunk.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if the bytes are invalid.
    pub(crate) fn next(&mut self) -> Result<Option<Item>, StorageError> {
        if !self.partial.is_empty() {
            return self.complete_partial();
        }
        let Some((item, used)) = parse(&self.chunk)? else {
            self.partial.extend_from_slice(&std::mem::take(&mut self.chunk));
            return Ok(None);
        };
        self.chunk.advance(used);
        Ok(Some(item))
    }

    /// Completes the item that started in an earlier chunk.
    fn complete_partial(&mut self) -> Result<Option<Item>, StorageError> {
        while !self.chunk.is_empty() {
            let before = self.partial.len();
            // The size of an item is only known after parsing its start.
            let more = before.max(STEP_BYTES).min(self.chunk.len());
            self.partial.extend_from_slice(&self.chunk[..more]);
            let whole = std::mem::take(&mut self.partial).freeze();
            if let Some((item, used)) = parse(&whole)? {
                self.chunk.advance(used - before);
                return Ok(Some(item));
            }
            self.chunk.advance(more);
            self.partial = whole.into();
        }
        // Even an empty slice would keep the chunk in memory.
        self.chunk = Bytes::new();
        if self.partial.len() > ITEM_LIMIT {
            return Err(bad("an item is too large"));
        }
        Ok(None)
    }
}

fn bad(why: &str) -> StorageError {
    StorageError::Damaged {
        what: format!("the snapshot cannot be read: {why}"),
        remedy: "nothing was changed; transfer it again".to_owned(),
    }
}

/// Parses the first item and returns it with its length; `None` if it is incomplete.
fn parse(bytes: &Bytes) -> Result<Option<(Item, usize)>, StorageError> {
    let Some((&tag, rest)) = bytes.split_first() else { return Ok(None) };
    let mut rest = rest;
    let item = match tag {
        TAG_RECORD | TAG_FOLDER => parse_row(tag, bytes, &mut rest)?,
        TAG_REQUEST => parse_request(&mut rest),
        _ => return Err(bad("unknown kind of item")),
    };
    Ok(item.map(|item| (item, bytes.len() - rest.len())))
}

fn parse_row(tag: u8, whole: &Bytes, rest: &mut &[u8]) -> Result<Option<Item>, StorageError> {
    let Some(length) = length(rest) else { return Ok(None) };
    if length == 0 || length > KEY_LIMIT {
        return Err(bad("a key has an invalid length"));
    }
    let Some(key) = take(rest, length) else { return Ok(None) };
    let Some(mut version) = take(rest, Version::BYTES) else { return Ok(None) };
    let version = Version { generation: version.get_u32(), index: version.get_u64() };
    let row = if tag == TAG_FOLDER {
        let Some(mut children) = take(rest, 8) else { return Ok(None) };
        Row::Folder(Folder { version, children: children.get_u64() })
    } else {
        let Some(value) = self::length(rest).and_then(|length| take(rest, length)) else {
            return Ok(None);
        };
        Row::Record(Record { version, value: whole.slice_ref(value) })
    };
    Ok(Some(Item::Row(whole.slice_ref(key), row)))
}

/// Copies the request, because it is kept longer than the chunk.
fn parse_request(bytes: &mut &[u8]) -> Option<Item> {
    let length = u32::from_be_bytes(bytes.get(28..32)?.try_into().ok()?) as usize;
    let mut whole = Bytes::copy_from_slice(take(bytes, 32 + length)?);
    AppliedRequest::decode(&mut whole).map(Item::Request)
}

fn length(bytes: &mut &[u8]) -> Option<usize> {
    take(bytes, 4).map(|b| u32::from_be_bytes([b[0], b[1], b[2], b[3]]) as usize)
}

fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Option<&'a [u8]> {
    let (taken, rest) = bytes.split_at_checked(count)?;
    *bytes = rest;
    Some(taken)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::RequestId;

    #[test]
    fn items_survive_any_division_into_chunks() {
        let version = Version { generation: 1, index: 5 };
        let row = |size: usize| Row::Record(Record { version, value: vec![1; size].into() });
        let rows = [
            (Bytes::from_static(b"ca"), row(0)),
            (Bytes::from_static(b"f1"), Row::Folder(Folder { version, children: 3 })),
            (Bytes::from_static(b"s1"), row(300)),
        ];
        let request =
            AppliedRequest { id: RequestId([3; 16]), version, response: Bytes::from_static(b"answer") };
        let mut bytes = Vec::new();
        let mut totals = RowTotals::default();
        for (key, row) in &rows {
            write_row(&mut bytes, key, row);
            totals.add(key, row);
            assert_eq!(totals.bytes, bytes.len() as u64);
        }
        write_request(&mut bytes, &request);
        assert_eq!(totals.bytes + request_bytes(&request), bytes.len() as u64);
        let mut expected: Vec<Item> = rows.into_iter().map(|(key, row)| Item::Row(key, row)).collect();
        expected.push(Item::Request(request));
        for size in [1, 2, 7, 64, 1000] {
            let mut items = Items::default();
            let mut found = Vec::new();
            for chunk in bytes.chunks(size) {
                items.feed(Bytes::copy_from_slice(chunk));
                while let Some(item) = items.next().expect("good") {
                    found.push(item);
                }
            }
            assert!(items.is_empty());
            assert_eq!(found, expected, "chunks of {size}");
        }
    }

    #[test]
    fn totals_depend_on_every_part_of_a_row() {
        let record = |generation, index, value: &'static [u8]| {
            let version = Version { generation, index };
            Row::Record(Record { version, value: Bytes::from_static(value) })
        };
        let folder = Row::Folder(Folder { version: Version { generation: 1, index: 5 }, children: 0 });
        let rows = [
            (b"ca", record(1, 5, &[0; 8])),
            (b"cb", record(1, 5, &[0; 8])),
            (b"ca", record(2, 5, &[0; 8])),
            (b"ca", record(1, 6, &[0; 8])),
            (b"ca", record(1, 5, &[0, 0, 0, 0, 0, 0, 0, 1])),
            (b"ca", folder),
        ];
        let mut seen = std::collections::BTreeSet::new();
        let mut all = RowTotals::default();
        for (key, row) in &rows {
            let mut one = RowTotals::default();
            one.add(*key, row);
            assert!(seen.insert(one.sum), "{row:?}");
            all.add(*key, row);
        }
        rows.iter().rev().for_each(|(key, row)| all.remove(*key, row));
        assert_eq!(all, RowTotals::default());
    }

    #[test]
    fn an_invalid_item_is_damage() {
        for bad in [&[9u8][..], &[TAG_RECORD, 0xff, 0xff, 0xff, 0xff], &[TAG_RECORD, 0, 0, 0, 0]] {
            let mut items = Items::default();
            items.feed(Bytes::from_static(bad));
            assert!(items.next().is_err(), "{bad:?}");
        }
    }
}
