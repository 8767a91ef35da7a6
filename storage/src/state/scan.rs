//! Listings: ranges of keys merged from the memtable and the tree.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::{Child, row, shared::SharedState};
use crate::{
    error::StorageError,
    keys::{FolderKey, RESTORE_CHUNK, RecordKey},
};

/// Number of keys that are read at a time.
const PAGE_KEYS: usize = 256;

/// Some keys of a range.
struct Page {
    keys: BTreeSet<Bytes>,
    /// Start of the next page; `None` at the end of the range.
    next: Option<Vec<u8>>,
}

/// Reads up to `limit` keys from the memtable and the tree, merged as far as both reach.
///
/// The memtable is read first. So a row that the flusher moves to the tree meanwhile is not missed.
fn read_page(
    shared: &SharedState,
    from: &[u8],
    end: Option<&[u8]>,
    limit: usize,
) -> Result<Page, StorageError> {
    let (mut changed, tree) = {
        let view = shared.view.read();
        (view.memtable.range(from, end, limit), Arc::clone(&view.tree))
    };
    let mut next = (changed.len() == limit).then(|| successor(&changed[limit - 1].0));
    let rows = tree.range(from, next.as_deref().or(end)).take(limit);
    let mut keys = rows.map(|row| row.map(|(key, _)| key)).collect::<Result<BTreeSet<_>, _>>()?;
    if keys.len() == limit {
        let last = keys.last().expect("the limit is not zero");
        next = Some(successor(last));
        changed.retain(|(key, _)| key <= last);
    }
    for (key, row) in changed {
        match row {
            Some(_) => keys.insert(key),
            None => keys.remove(&key),
        };
    }
    Ok(Page { keys, next })
}

/// Returns the first key after `key`.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns up to `limit` direct children of a folder that follow `after`, in key order.
///
/// The order is (segment, is a folder).
pub(crate) fn children(
    shared: &SharedState,
    folder: &FolderKey,
    after: Option<&Child>,
    limit: usize,
) -> Result<Vec<Child>, StorageError> {
    let prefix = row::children_prefix(folder);
    let end = row::prefix_end(&prefix);
    let mut from = after.map_or_else(|| prefix.clone(), |child| row::past_child(&prefix, child));
    let mut children = Vec::new();
    while children.len() < limit {
        let page = read_page(shared, &from, end.as_deref(), PAGE_KEYS.min(limit.saturating_add(1)))?;
        let mut past: Option<Vec<u8>> = None;
        for key in &page.keys {
            if past.as_deref().is_some_and(|past| key.as_ref() < past) {
                continue; // It is below a folder that is listed already.
            }
            if children.len() == limit {
                return Ok(children);
            }
            let child = row::parse_child(&key[prefix.len()..])?;
            past = Some(row::past_child(&prefix, &child));
            children.push(child);
        }
        match page.next {
            // If the last child is a folder whose keys go on after this page, the scan continues
            // after that folder.
            Some(next) => from = past.map_or(next.clone(), |past| past.max(next)),
            None => break,
        }
    }
    Ok(children)
}

/// Returns the keys of up to `limit` restore chunks in the state.
pub(crate) fn restore_chunks(shared: &SharedState, limit: usize) -> Result<Vec<RecordKey>, StorageError> {
    let (mut from, end) = (vec![RESTORE_CHUNK], [RESTORE_CHUNK + 1]);
    let mut chunks = Vec::new();
    while chunks.len() < limit {
        let page = read_page(shared, &from, Some(&end), PAGE_KEYS)?;
        for key in page.keys.iter().take(limit - chunks.len()) {
            let key = row::parse_record_key(key);
            chunks.push(key.map_err(|_| StorageError::damaged("a key of the state cannot be read"))?);
        }
        match page.next {
            Some(next) => from = next,
            None => break,
        }
    }
    Ok(chunks)
}
