//! The report at the end of a migration.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{CopyResult, Pass};
use crate::cli::{Document, Format, Outcome, Ui, output};

/// Maximum number of copied paths that the report names. A first run usually copies more.
const MAX_NAMED: usize = 200;

/// Report of a migration: the number of copied items, and each item that was not copied.
#[derive(Default)]
pub struct Report {
    rows: Vec<Row>,
    /// Path and reason of everything that the operator has to do.
    to_do: BTreeSet<(String, String)>,
    /// Path and text of the remarks that need no action.
    notes: BTreeSet<(String, String)>,
    /// The paths that were not copied before the final comparison.
    failed: BTreeSet<String>,
    /// The paths that `-force` has replaced, with their former difference.
    replaced: BTreeMap<String, String>,
    /// The copied paths, at most one more than [`MAX_NAMED`]. The target may have deleted them on purpose.
    added: Vec<String>,
    /// The keys of the source that this run has made exportable.
    made_exportable: BTreeSet<String>,
    done: u64,
}

/// Number of copied items for one mount, or for one kind of settings.
struct Row {
    kind: &'static str,
    path: String,
    copied: u64,
    unchanged: u64,
    failed: u64,
}

impl Report {
    /// Adds a row for a mount or a kind of settings, and returns its index.
    pub fn add_row(&mut self, kind: &'static str, path: &str) -> usize {
        self.rows.push(Row { kind, path: path.to_owned(), copied: 0, unchanged: 0, failed: 0 });
        self.rows.len() - 1
    }

    /// Counts the result for one item in a row. Returns the number of results in all rows.
    /// The final comparison counts nothing. It adds the differences that are not listed yet.
    pub fn add_result(&mut self, pass: Pass, row: usize, path: &str, result: CopyResult) -> u64 {
        let row = &mut self.rows[row];
        match result {
            CopyResult::Failed(reason) if pass == Pass::Compare && !self.failed.contains(path) => {
                self.add_to_do(path, reason);
            }
            _ if pass == Pass::Compare => {}
            CopyResult::Copied => {
                row.copied += 1;
                if self.added.len() <= MAX_NAMED {
                    self.added.push(path.to_owned());
                }
            }
            CopyResult::Replaced(difference) => {
                row.copied += 1;
                self.replaced.insert(path.to_owned(), difference);
            }
            CopyResult::Unchanged => row.unchanged += 1,
            CopyResult::Failed(reason) => {
                row.failed += 1;
                self.failed.insert(path.to_owned());
                self.add_to_do(path, reason);
            }
        }
        self.done += 1;
        self.done
    }

    /// Adds an item that the operator has to solve.
    pub fn add_to_do(&mut self, path: &str, reason: String) {
        self.to_do.insert((path.to_owned(), reason));
    }

    /// Adds a remark that needs no action.
    pub fn add_note(&mut self, path: &str, text: String) {
        self.notes.insert((path.to_owned(), text));
    }

    /// Adds a key of the source that was made exportable.
    pub fn add_made_exportable(&mut self, path: &str) {
        self.made_exportable.insert(path.to_owned());
    }

    /// Whether the operator has nothing left to do.
    pub fn is_complete(&self) -> bool {
        self.to_do.is_empty()
    }

    /// Prints the report.
    /// `is_complete` says whether the servers were compared and agree. `result` is the last line.
    pub fn print(mut self, ui: &mut Ui<'_>, format: Format, is_complete: bool, result: &str) -> Outcome {
        self.rows.retain(|row| row.copied + row.unchanged + row.failed > 0);
        if self.added.len() > MAX_NAMED {
            self.added.clear();
        }
        if format != Format::Table {
            return output::print(ui, format, self.document(is_complete));
        }
        let mut table = |header: &[&str], rows: Vec<Vec<String>>| {
            if !rows.is_empty() {
                ui.output(&format!("{}\n", output::table(header, &rows)));
            }
        };
        let row = |row: &Row| {
            let counts = [row.copied, row.unchanged, row.failed].map(|count| count.to_string());
            [row.kind.to_owned(), row.path.clone()].into_iter().chain(counts).collect()
        };
        table(&["Kind", "Path", "Copied", "Unchanged", "Not Copied"], self.rows.iter().map(row).collect());
        table(&["Added or Updated"], self.added.iter().map(|path| vec![path.clone()]).collect());
        let replaced = self.replaced.iter().map(|(path, difference)| vec![path.clone(), difference.clone()]);
        table(&["Replaced", "Former Difference"], replaced.collect());
        let exportable = self.made_exportable.iter().map(|path| vec![path.clone()]);
        table(&["Made Exportable in the Source"], exportable.collect());
        let issues = self.issues().map(|((path, reason), is_to_do)| {
            vec![path.clone(), if is_to_do { "yes" } else { "no" }.to_owned(), reason.clone()]
        });
        table(&["Not Copied", "To Do", "Reason"], issues.collect());
        ui.output(result);
        Ok(())
    }

    /// Returns the items to do and then the notes, each with whether it is an item to do.
    fn issues(&self) -> impl Iterator<Item = (&(String, String), bool)> {
        self.to_do.iter().map(|issue| (issue, true)).chain(self.notes.iter().map(|issue| (issue, false)))
    }

    fn document(&self, is_complete: bool) -> Document {
        let row = |row: &Row| {
            json!({
                "kind": row.kind, "path": row.path,
                "copied": row.copied, "unchanged": row.unchanged, "not_copied": row.failed,
            })
        };
        let issues = self.issues().map(
            |((path, reason), is_to_do)| json!({ "path": path, "reason": reason, "needs_operator": is_to_do }),
        );
        Document::object([
            ("complete", json!(is_complete)),
            ("copied", self.rows.iter().map(row).collect()),
            ("added", self.added.iter().map(String::as_str).collect()),
            ("replaced", self.replaced.keys().map(String::as_str).collect()),
            ("made_exportable", self.made_exportable.iter().map(String::as_str).collect()),
            ("not_copied", issues.collect()),
        ])
    }
}
