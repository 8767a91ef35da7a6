//! A member whose log went back: its disk has returned to an older image.
//!
//! Raft assumes that a node keeps what it has acknowledged. Such a member could vote for a candidate
//! that lacks committed entries. So it takes no part in elections until it has the leader's last entry
//! from the moment of the discovery. The file `log-reversion` keeps that entry over a restart.
//!
//! Each heartbeat names the last entry that the member has acknowledged, and the leader's last index.
//! A conflict with a heartbeat therefore tells both nodes.
//!
//! A new leader does not know what a member acknowledged to an earlier one. But its heartbeats name the
//! last committed entry, and a node helps to elect no candidate that lacks it. That changes no election
//! while all nodes have kept their logs: such a candidate cannot win (Raft paper, section 5.4.1).

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use keystead_storage::{StorageError, write_file_durably};
use parking_lot::Mutex;

use crate::{
    membership::identity::{IdentityError, decode_file, encode_file},
    types::{RaftLogId, to_storage},
};

const FORMAT: u8 = 1;

/// Term and index of a log entry. A later term counts for more than any index (Raft paper, section 5.4.1).
type EntryId = (u64, u64);

/// The cluster id and the Raft id of a member. A rebuild or a recovery changes one of them.
pub(crate) type Owner = ([u8; 16], u64);

/// The entry that this node must have before it takes part in elections again.
pub(crate) struct LogReversion {
    path: PathBuf,
    owner: Owner,
    required: Mutex<Option<EntryId>>,
    /// The last committed entry that a leader has named since this node started.
    committed: Mutex<Option<RaftLogId>>,
    /// Held while the file changes. Readers of `required` must not wait for the disk.
    file: Mutex<()>,
}

impl LogReversion {
    /// Reads the file `log-reversion` of a data directory. One of another owner has no effect.
    ///
    /// # Errors
    /// If the file exists and cannot be read.
    pub(crate) fn load(data_dir: &Path, owner: Owner) -> Result<Self, IdentityError> {
        let path = data_dir.join("log-reversion");
        let required = match std::fs::read(&path) {
            Ok(bytes) => match decode_file::<(Owner, EntryId)>(&bytes, FORMAT, "format") {
                Ok((found, required)) => (found == owner).then_some(required),
                Err(source) => return Err(IdentityError::Damaged { path, source }),
            },
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(source) => return Err(IdentityError::Read { path, source }),
        };
        Ok(Self {
            path,
            owner,
            required: Mutex::new(required),
            committed: Mutex::default(),
            file: Mutex::default(),
        })
    }

    /// Returns whether this node must neither vote nor become a candidate.
    pub(crate) fn is_pending(&self) -> bool {
        self.required.lock().is_some()
    }

    /// Records the last committed entry that a leader names.
    pub(crate) fn record_committed(&self, entry: Option<RaftLogId>) {
        let mut committed = self.committed.lock();
        *committed = entry.max(*committed);
    }

    /// Returns the last committed entry that a leader has named. The next leader must have it.
    pub(crate) fn committed(&self) -> Option<RaftLogId> {
        *self.committed.lock()
    }

    /// Durably records that this node needs the leader's entry with this term and index. It blocks.
    ///
    /// # Errors
    /// If the file cannot be written. The node stays out of elections nevertheless.
    pub(crate) fn require(&self, entry: EntryId) -> Result<(), StorageError> {
        let _file = self.file.lock();
        let before = *self.required.lock();
        if before.is_none() {
            metrics::counter!("keystead_raft_log_reversions_total").increment(1);
            tracing::warn!(
                index = entry.1,
                "the log of this node went back, as after a return to an older disk image: it does not vote until the \
                 leader has sent the entries again"
            );
        }
        let required = before.map_or(entry, |before| before.max(entry));
        *self.required.lock() = Some(required);
        write_file_durably(&self.path, &encode_file(&(self.owner, required), FORMAT), 0o600)
    }

    /// Lets this node take part in elections again if `flushed`, its last entry on disk, suffices.
    pub(crate) fn end_if_caught_up(&self, flushed: Option<RaftLogId>) {
        let flushed = flushed.as_ref().map(to_storage).map(|id| (id.term, id.index));
        let Some(_file) = self.file.try_lock() else { return };
        if self.required.lock().take_if(|required| Some(*required) <= flushed).is_none() {
            return;
        }
        tracing::info!("this node has its lost log entries again, and votes");
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, "the file log-reversion was not removed; the next start does that");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::from_storage;

    const OWNER: Owner = ([7; 16], 9);

    fn entry(term: u64, index: u64) -> Option<RaftLogId> {
        Some(from_storage(&keystead_storage::LogId { term, node: 0, index }))
    }

    #[test]
    fn reversion_outlasts_a_restart_until_the_entry_is_there() {
        // A later leader may have a shorter log.
        for enough in [entry(3, 30), entry(4, 25)] {
            let dir = tempfile::tempdir().unwrap();
            let load = |owner| LogReversion::load(dir.path(), owner).unwrap();
            assert!(!load(OWNER).is_pending(), "an ordinary start");
            load(OWNER).require((3, 30)).unwrap();
            load(OWNER).require((3, 20)).unwrap();
            assert!(!load(([8; 16], 9)).is_pending(), "after a recovery");
            let reversion = load(OWNER);
            for short in [None, entry(2, 99), entry(3, 29)] {
                reversion.end_if_caught_up(short);
                assert!(reversion.is_pending(), "{short:?}");
            }
            reversion.end_if_caught_up(enough);
            assert!(!reversion.is_pending() && !load(OWNER).is_pending());
        }
    }
}
