//! Opens the log and the state of a data directory and checks that they match.

use crate::{
    disk::datadir::DataDir,
    error::StorageError,
    log::{RaftLog, SegmentLog},
    state::{interface::EncryptedState, tree_state::TreeState},
};

/// Opens the Raft log and the state of a data directory, and checks that they match.
///
/// Connects them, so that the state writes no entry to the disk before the log has it there.
///
/// # Errors
/// Those of [`SegmentLog::open`] and [`TreeState::open`]; [`StorageError::Damaged`] if the disk
/// cannot read a file, or if the log or the state has lost entries that the other one needs.
pub fn open(dir: &DataDir) -> Result<(SegmentLog, TreeState), StorageError> {
    let log = SegmentLog::open(dir).map_err(StorageError::read_error_to_damage)?;
    let state = TreeState::open(dir).map_err(StorageError::read_error_to_damage)?;
    let applied = state.applied().log_id;
    let purged = log.bounds().purged;
    if let Some(purged) = purged
        && applied.is_none_or(|applied| applied.index < purged.index)
    {
        let end =
            applied.map_or("is empty".to_owned(), |applied| format!("ends with entry {}", applied.index));
        let what = format!(
            "the state in {} has lost its tail: it {end}, but the log starts after entry {}",
            dir.state_dir().display(),
            purged.index
        );
        return Err(StorageError::damaged(what));
    }
    // A node votes before it applies its first entry.
    if applied.is_some() && log.vote().is_none() && log.bounds().last.is_none() {
        let what = format!("the log in {} is missing, but there is a state", dir.log_dir().display());
        return Err(StorageError::damaged(what));
    }
    state.set_durable_log(log.durable_index());
    Ok((log, state))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::LogId;
    use crate::log::LogEntry;
    use crate::state::{ApplyEntry, ApplyOp};

    fn id(index: u64) -> LogId {
        LogId { term: 1, node: 1, index }
    }

    /// Creates a log of ten entries, purged up to `purged`, and a state that has applied `applied`
    /// of them.
    fn create(dir: &DataDir, applied: u64, purged: u64) {
        let (log, state) = open(dir).expect("new");
        let records = (1..=10).map(|index| LogEntry { log_id: id(index), payload: vec![7; 9].into() });
        let wait = |start: &dyn Fn(crate::log::Done)| {
            let (sent, done) = std::sync::mpsc::channel();
            start(Box::new(move |result| sent.send(result).expect("the test waits")));
            done.recv().expect("called").expect("written");
        };
        let records: Vec<_> = records.collect();
        wait(&|done| log.append(records.clone(), done));
        wait(&|done| log.purge(id(purged), done));
        let entries = (1..=applied).map(|index| ApplyEntry { log_id: id(index), op: ApplyOp::Blank });
        state.apply(entries.collect()).expect("applied");
        wait(&|done| state.flush(done));
    }

    #[test]
    fn a_gap_between_state_and_log_is_damage() {
        let base = tempfile::tempdir().expect("tempdir");
        let dir = DataDir::open(base.path()).expect("new");
        create(&dir, 5, 5);
        drop(open(&dir).expect("they match"));
        let base = tempfile::tempdir().expect("tempdir");
        let dir = DataDir::open(base.path()).expect("new");
        create(&dir, 4, 5);
        let error = open(&dir).map(drop).expect_err("a gap between them").to_string();
        assert!(error.contains("ends with entry 4") && error.contains("raft rebuild"), "{error}");
    }

    #[test]
    fn a_file_that_the_disk_cannot_read_is_damaged() {
        let base = tempfile::tempdir().expect("tempdir");
        let dir = DataDir::open(base.path()).expect("new");
        drop(open(&dir).expect("new"));
        // Reading address 0 of this file is an input/output error.
        let fail = |name: &str| {
            std::fs::remove_file(base.path().join(name)).expect("remove");
            std::os::unix::fs::symlink("/proc/self/mem", base.path().join(name)).expect("link");
        };
        let assert_damaged = |error: StorageError, name: &str| {
            assert!(matches!(error, StorageError::Damaged { .. }), "{error}");
            let (error, what) = (error.to_string(), format!("{name}: Input/output error"));
            assert!(error.contains(&what) && error.contains("raft rebuild"), "{error}");
        };
        fail("durable-tail");
        assert_damaged(open(&dir).map(drop).expect_err("it cannot be read"), "durable-tail");
        drop(dir);
        fail("FORMAT");
        assert_damaged(DataDir::open(base.path()).expect_err("it cannot be read"), "FORMAT");
    }

    #[test]
    fn a_missing_log_is_damage_even_without_its_durable_tail() {
        let base = tempfile::tempdir().expect("tempdir");
        let dir = DataDir::open(base.path()).expect("new");
        create(&dir, 5, 3);
        std::fs::remove_dir_all(dir.log_dir()).expect("remove");
        std::fs::create_dir(dir.log_dir()).expect("make");
        let error = open(&dir).map(drop).expect_err("lost").to_string();
        assert!(error.contains("had acknowledged entry 10"), "{error}");
        crate::disk::datadir::reset_durable_tail(&dir).expect("write");
        let error = open(&dir).map(drop).expect_err("lost").to_string();
        assert!(error.contains("is missing"), "{error}");
    }
}
