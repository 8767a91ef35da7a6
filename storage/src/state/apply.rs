//! Applying one command: stale and duplicate requests, checks, writes, folders.
//!
//! The result depends on nothing but the state and the log entry, so it is the same on every node.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::{
    Applied, Outcome, Record,
    memtable::RowChange,
    request_dedup::RequestDedup,
    row::{self, Folder, Row},
};
use crate::{
    error::StorageError,
    ids::{LogId, Version},
    keys::{FolderKey, RecordKey},
    txn::{Check, Command, Txn, Write},
};

/// Read access to the rows of the state, by their keys in the tree.
pub(crate) trait Rows {
    /// Returns the record or folder that is stored under a tree key.
    fn row(&self, key: &[u8]) -> Result<Option<Row>, StorageError>;

    /// Returns the folder that is stored under a tree key; `None` if there is none.
    fn folder(&self, key: &[u8]) -> Result<Option<Folder>, StorageError> {
        Ok(match self.row(key)? {
            Some(Row::Folder(folder)) => Some(folder),
            _ => None,
        })
    }
}

/// Outcome and row changes of a command, before they are added to the memtable.
pub(crate) struct Plan {
    pub outcome: Outcome,
    pub changes: Vec<RowChange>,
    /// Keys of the changed records, for the observer.
    pub changed: Vec<RecordKey>,
}

impl Plan {
    /// Returns a plan that reports an outcome and changes no rows.
    pub(crate) fn nothing(outcome: Outcome) -> Self {
        Self { outcome, changes: Vec::new(), changed: Vec::new() }
    }
}

/// Determines the outcome of a command and the rows that it changes.
///
/// Also advances the sequence and the time in `applied`, unless the command is stale.
pub(crate) fn plan(
    rows: &impl Rows,
    dedup: &RequestDedup,
    applied: &mut Applied,
    log_id: LogId,
    command: Command,
) -> Result<Plan, StorageError> {
    if let Some(outcome) = rejection(rows, dedup, applied, log_id, &command)? {
        return Ok(Plan::nothing(outcome));
    }
    let version = Version { generation: applied.generation, index: log_id.index };
    plan_writes(rows, version, command.txn)
}

/// Returns the outcome of a command that must have no effect; `None` for all others.
///
/// The command is stale, a duplicate, or one of its checks fails. Also advances the sequence and
/// the time in `applied`, unless the command is stale.
pub(crate) fn rejection(
    rows: &impl Rows,
    dedup: &RequestDedup,
    applied: &mut Applied,
    log_id: LogId,
    command: &Command,
) -> Result<Option<Outcome>, StorageError> {
    let sequence = (command.term, command.sequence);
    if command.term != log_id.term || sequence <= applied.last_sequence {
        return Ok(Some(Outcome::Stale));
    }
    applied.last_sequence = sequence;
    applied.cluster_time_ms = applied.cluster_time_ms.max(command.cluster_time_ms);
    let txn = &command.txn;
    if !txn.request_id.is_none()
        && let Some(first) = dedup.find(txn.request_id)
    {
        let (version, response) = (first.version, first.response.clone());
        return Ok(Some(Outcome::Duplicate { version, response }));
    }
    Ok(first_failed_check(rows, &txn.checks)?.map(|check| Outcome::Conflict { check }))
}

/// Returns the position of the first check of a transaction that fails.
pub(crate) fn first_failed_check(rows: &impl Rows, checks: &[Check]) -> Result<Option<usize>, StorageError> {
    for (at, check) in checks.iter().enumerate() {
        let (found, expected) = match check {
            Check::Record { key, version } => (rows.row(&row::record_key(key))?, version),
            Check::Children { folder, version } => (rows.row(&row::folder_key(folder))?, version),
        };
        if found.as_ref().map(Row::version) != *expected {
            return Ok(Some(at));
        }
    }
    Ok(None)
}

fn plan_writes(rows: &impl Rows, version: Version, txn: Txn) -> Result<Plan, StorageError> {
    let mut last_writes: BTreeMap<RecordKey, Option<Bytes>> = BTreeMap::new();
    for write in txn.writes {
        match write {
            Write::Put { key, value } => last_writes.insert(key, Some(value)),
            Write::Delete { key } => last_writes.insert(key, None),
        };
    }
    let mut plan = Plan::nothing(Outcome::Applied { version });
    let mut folders = FolderChanges::default();
    for (key, value) in last_writes {
        let row_key = row::record_key(&key);
        let before = rows.row(&row_key)?;
        if before.is_none() && value.is_none() {
            continue;
        }
        if before.is_some() != value.is_some()
            && let Some(parent) = key.parent()
        {
            folders.count_child(parent, value.is_some());
        }
        let row = value.map(|value| Row::Record(Record { version, value }));
        plan.changes.push(RowChange { key: row_key.into(), row, before });
        plan.changed.push(key);
    }
    folders.add_changes(rows, version, &mut plan.changes)?;
    Ok(plan)
}

/// Changes of the number of children per folder, the deepest folders first.
#[derive(Default)]
struct FolderChanges(BTreeMap<(Reverse<usize>, FolderKey), i64>);

impl FolderChanges {
    /// Counts a direct child that is added to `folder` or removed from it.
    fn count_child(&mut self, folder: FolderKey, added: bool) {
        *self.0.entry((Reverse(folder.depth()), folder)).or_default() += if added { 1 } else { -1 };
    }

    /// Appends the changed folder rows to `changes`, from the deepest folder upwards.
    ///
    /// A folder is a child of its parent as long as it has children itself. A folder that is
    /// emptied and filled again by one entry does not change its parent.
    fn add_changes(
        mut self,
        rows: &impl Rows,
        version: Version,
        changes: &mut Vec<RowChange>,
    ) -> Result<(), StorageError> {
        while let Some(((_, folder), delta)) = self.0.pop_first() {
            let key = row::folder_key(&folder);
            let before = rows.folder(&key)?;
            let old_count = before.map_or(0, |f| f.children);
            let children = old_count.checked_add_signed(delta).ok_or_else(|| {
                StorageError::damaged("a folder of the state counts fewer children than it has")
            })?;
            if (old_count == 0) != (children == 0)
                && let Some(parent) = folder.parent()
            {
                self.count_child(parent, old_count == 0);
            }
            if old_count > 0 || children > 0 {
                let row = (children > 0).then_some(Row::Folder(Folder { version, children }));
                changes.push(RowChange { key: key.into(), row, before: before.map(Row::Folder) });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::{ids::RequestId, state::request_dedup::AppliedRequest};

    #[derive(Default)]
    struct Memory(HashMap<Bytes, Row>);

    impl Rows for Memory {
        fn row(&self, key: &[u8]) -> Result<Option<Row>, StorageError> {
            Ok(self.0.get(key).cloned())
        }
    }

    struct State {
        rows: Memory,
        dedup: RequestDedup,
        applied: Applied,
        index: u64,
    }

    impl State {
        fn new() -> Self {
            let applied = Applied { generation: 1, ..Applied::default() };
            Self { rows: Memory::default(), dedup: RequestDedup::default(), applied, index: 0 }
        }

        fn apply(&mut self, txn: Txn) -> Outcome {
            let sequence = self.index + 1;
            self.apply_as(1, sequence, 0, txn)
        }

        fn apply_as(&mut self, term: u64, sequence: u64, cluster_time_ms: u64, txn: Txn) -> Outcome {
            self.index += 1;
            let log_id = LogId { term: 1, node: 1, index: self.index };
            let (id, response) = (txn.request_id, txn.response.clone());
            let command = Command { term, sequence, cluster_time_ms, txn, checkpoint: None };
            let plan = plan(&self.rows, &self.dedup, &mut self.applied, log_id, command).expect("good");
            for RowChange { key, row, .. } in plan.changes {
                match row {
                    Some(row) => self.rows.0.insert(key, row),
                    None => self.rows.0.remove(&key),
                };
            }
            if let (Outcome::Applied { version }, false) = (&plan.outcome, id.is_none()) {
                self.dedup.insert(AppliedRequest { id, version: *version, response });
            }
            plan.outcome
        }

        fn write(&mut self, writes: Vec<Write>) -> u64 {
            let outcome = self.apply(Txn { writes, ..Txn::default() });
            assert!(matches!(outcome, Outcome::Applied { .. }), "{outcome:?}");
            self.index
        }

        fn folder(&self, folder: &FolderKey) -> Option<(u64, u64)> {
            let found = self.rows.folder(&row::folder_key(folder)).expect("good");
            found.map(|f| (f.version.index, f.children))
        }
    }

    fn root() -> FolderKey {
        FolderKey::root([9; 16])
    }

    fn put(folder: &FolderKey, name: &str) -> Write {
        let key = folder.child(name.as_bytes()).expect("valid");
        Write::Put { key, value: Bytes::from_static(b"v") }
    }

    fn delete(folder: &FolderKey, name: &str) -> Write {
        Write::Delete { key: folder.child(name.as_bytes()).expect("valid") }
    }

    #[test]
    fn a_folder_version_changes_only_with_its_list_of_names() {
        let mut state = State::new();
        let app = root().folder(b"app").expect("valid");
        let made = state.write(vec![put(&app, "a")]);
        assert_eq!((state.folder(&app), state.folder(&root())), (Some((made, 1)), Some((made, 1))));
        state.write(vec![put(&app, "a")]);
        assert_eq!(state.folder(&app), Some((made, 1)), "the name was there");
        let more = state.write(vec![put(&app, "b")]);
        assert_eq!((state.folder(&app), state.folder(&root())), (Some((more, 2)), Some((made, 1))));
        let record = state.write(vec![put(&root(), "app")]);
        assert_eq!(state.folder(&root()), Some((record, 2)), "a record beside the folder of its name");
        let gone = state.write(vec![delete(&app, "a"), delete(&app, "b"), delete(&app, "never")]);
        assert_eq!((state.folder(&app), state.folder(&root())), (None, Some((gone, 1))));
        state.write(vec![delete(&root(), "app")]);
        assert_eq!(state.folder(&root()), None);
    }

    #[test]
    fn a_folder_refilled_by_one_entry_does_not_change_its_parent() {
        let mut state = State::new();
        let app = root().folder(b"app").expect("valid");
        let made = state.write(vec![put(&app, "a")]);
        let swapped = state.write(vec![delete(&app, "a"), put(&app, "b")]);
        assert_eq!(state.folder(&root()), Some((made, 1)));
        assert_eq!(state.folder(&app), Some((swapped, 1)), "but its names changed");
    }

    #[test]
    fn the_last_write_to_a_record_wins() {
        let mut state = State::new();
        state.write(vec![put(&root(), "a"), delete(&root(), "a")]);
        assert!(state.rows.0.is_empty());
        state.write(vec![delete(&root(), "a"), put(&root(), "a")]);
        assert_eq!(state.folder(&root()), Some((2, 1)));
    }

    #[test]
    fn a_failed_check_is_reported_by_position() {
        let mut state = State::new();
        let index = state.write(vec![put(&root(), "a")]);
        let version = Some(Version { generation: 1, index });
        let a = root().child(b"a").expect("valid");
        let b = root().child(b"b").expect("valid");
        let good = vec![
            Check::Record { key: a.clone(), version },
            Check::Record { key: b.clone(), version: None },
            Check::Children { folder: root(), version },
        ];
        let bad = [
            Check::Record { key: a, version: None },
            Check::Record { key: b, version },
            Check::Children { folder: root(), version: None },
        ];
        for check in bad {
            let checks = good.iter().cloned().chain([check]).collect();
            let outcome = state.apply(Txn { checks, writes: vec![put(&root(), "x")], ..Txn::default() });
            assert_eq!(outcome, Outcome::Conflict { check: 3 });
        }
        let outcome = state.apply(Txn { checks: good, writes: vec![put(&root(), "x")], ..Txn::default() });
        assert!(matches!(outcome, Outcome::Applied { .. }));
        assert_eq!(state.folder(&root()).expect("there").1, 2);
    }

    #[test]
    fn a_stale_command_has_no_effect() {
        let mut state = State::new();
        let txn = || Txn { writes: vec![put(&root(), "a")], ..Txn::default() };
        assert_eq!(state.apply_as(2, 5, 100, txn()), Outcome::Stale, "of another term");
        assert!(matches!(state.apply_as(1, 5, 100, txn()), Outcome::Applied { .. }));
        assert_eq!(state.apply_as(1, 5, 200, txn()), Outcome::Stale, "seen before");
        assert_eq!(state.apply_as(1, 4, 200, txn()), Outcome::Stale, "overtaken");
        assert_eq!(state.applied.cluster_time_ms, 100);
        assert!(matches!(state.apply_as(1, 6, 50, txn()), Outcome::Applied { .. }));
        assert_eq!(state.applied.cluster_time_ms, 100, "time never goes back");
    }

    #[test]
    fn a_request_takes_effect_once() {
        let mut state = State::new();
        let txn = |response: &'static str| Txn {
            request_id: RequestId([4; 16]),
            writes: vec![put(&root(), "a")],
            response: Bytes::from_static(response.as_bytes()),
            ..Txn::default()
        };
        assert!(matches!(state.apply(txn("first")), Outcome::Applied { .. }));
        let version = Version { generation: 1, index: 1 };
        let response = Bytes::from_static(b"first");
        assert_eq!(state.apply(txn("second")), Outcome::Duplicate { version, response });
        assert_eq!(state.folder(&root()), Some((1, 1)));
    }
}
