//! Finds applied entries that the leader does not have.
//!
//! Raft rules them out, unless a member has returned to an old disk image and has then helped to elect a
//! leader. An index then names different entries on two nodes, so an entry is identified by term and index.

use std::ops::RangeInclusive;

use keystead_storage::{LogBounds, RaftLog, StorageError};

/// The identity of a log entry (Raft paper, section 5.3).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct EntryId {
    pub term: u64,
    pub index: u64,
}

/// Returns the last entry of `log` that another log can share, if that log has the entry `other`.
///
/// It is `other` itself if `log` has it, or has purged too much to tell. The function blocks.
pub(crate) fn last_possible_match(log: &dyn RaftLog, other: EntryId) -> Result<EntryId, StorageError> {
    search(log.bounds(), other, |index| {
        Ok(log.read(index, index + 1, 0)?.first().map(|entry| entry.log_id.term))
    })
}

/// Terms never fall within a log, so this is a binary search. `term_at` is `None` for a purged entry.
fn search(
    bounds: LogBounds,
    other: EntryId,
    term_at: impl Fn(u64) -> Result<Option<u64>, StorageError>,
) -> Result<EntryId, StorageError> {
    let purged = bounds.purged.unwrap_or_default();
    if other.index <= purged.index {
        return Ok(other);
    }
    let mut low = EntryId { term: purged.term.min(other.term), index: purged.index };
    let mut high = bounds.last.map_or(0, |last| last.index).min(other.index);
    while low.index < high {
        let index = high - (high - low.index) / 2;
        match term_at(index)? {
            Some(term) if term <= other.term => low = EntryId { term, index },
            Some(_) => high = index - 1,
            None => return Ok(other),
        }
    }
    Ok(low)
}

/// Tells the operator about the entries that only this node has.
pub(crate) fn describe(indexes: &RangeInclusive<u64>, leader: &str) -> String {
    format!(
        "this node has applied log entries that the leader {leader} does not have: at least the indexes {} to {}. The \
         cluster has lost these writes, as happens after a node has returned to an old disk image, and this node may \
         have their only copy. Stop it, and run `keystead operator raft rebuild -config=FILE -keep` before it starts again",
        indexes.start(),
        indexes.end()
    )
}

#[cfg(test)]
mod tests {
    use keystead_storage::LogId;

    use super::*;

    /// Searches a log whose entries have these terms, from the index 0 on.
    fn found(terms: &[u64], purged: Option<u64>, (term, index): (u64, u64)) -> (u64, u64) {
        let id = |index: u64| LogId { term: terms[index as usize], node: 0, index };
        let bounds = LogBounds { purged: purged.map(id), last: Some(id(terms.len() as u64 - 1)) };
        let found = search(bounds, EntryId { term, index }, |index| Ok(Some(id(index).term))).unwrap();
        (found.term, found.index)
    }

    const LOG: [u64; 8] = [0, 1, 1, 1, 3, 3, 3, 4];

    #[test]
    fn every_own_entry_matches() {
        for purged in (0..8).map(Some).chain([None]) {
            for entry in LOG.into_iter().zip(0..) {
                assert_eq!(found(&LOG, purged, entry), entry);
            }
        }
    }

    #[test]
    fn entry_of_another_history_does_not_match() {
        for (other, expected) in [((1, 4), (1, 3)), ((1, 30), (1, 3)), ((2, 3), (1, 3)), ((4, 8), (4, 7))] {
            assert_eq!(found(&LOG, None, other), expected);
        }
        assert_eq!(found(&LOG, Some(5), (1, 6)), (1, 5));
    }
}
