//! Access to private items of this module for the fuzz targets.

use bytes::Bytes;

use super::stream::{self, Items};
use crate::{
    error::StorageError,
    state::{request_dedup::AppliedRequest, row::Row},
};

pub(crate) use super::stream::Item;
pub(crate) use super::writer::SnapshotWriter;

/// Decodes the items of some chunks. Returns them with the size of the incomplete item at the end.
pub(crate) fn items(chunks: &[&[u8]]) -> Result<(Vec<Item>, usize), StorageError> {
    let mut items = Items::default();
    let mut found = Vec::new();
    for chunk in chunks {
        items.feed(Bytes::copy_from_slice(chunk));
        while let Some(item) = items.next()? {
            found.push(item);
        }
    }
    Ok((found, items.len()))
}

/// Encodes rows with their keys.
pub(crate) fn write_items(out: &mut Vec<u8>, rows: &[(&[u8], Row)]) {
    rows.iter().for_each(|(key, row)| stream::write_row(out, key, row));
}

/// Encodes an applied request.
pub(crate) fn write_request(out: &mut Vec<u8>, request: &AppliedRequest) {
    stream::write_request(out, request);
}
