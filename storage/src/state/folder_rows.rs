//! Derives the folder rows of a state from its records.

use bytes::Bytes;

use super::row::{self, Folder, Row};
use crate::{ids::Version, keys::FolderKey};

/// Computes the folders of a state and their numbers of children from its records in key order.
pub(crate) struct FolderRows {
    /// Version of all folders.
    version: Version,
    /// The folder of the last record and those above it, with the children counted so far.
    ///
    /// The outermost folder is the first.
    open: Vec<(FolderKey, u64)>,
    finished: Vec<(Bytes, Row)>,
}

impl FolderRows {
    /// Creates a computation that has seen no record. All folders get this version.
    pub(crate) fn new(version: Version) -> Self {
        Self { version, open: Vec::new(), finished: Vec::new() }
    }

    /// Counts the next record, which is a direct child of `folder`.
    pub(crate) fn add_record(&mut self, folder: FolderKey) {
        self.close_folders(|open| folder.as_bytes().starts_with(open.as_bytes()));
        let mut new = Vec::new();
        let mut next = Some(folder);
        while let Some(folder) = next.filter(|folder| self.open.last().is_none_or(|(last, _)| last != folder))
        {
            next = folder.parent();
            new.push(folder);
        }
        for folder in new.into_iter().rev() {
            self.count_child();
            self.open.push((folder, 0));
        }
        self.count_child();
    }

    /// Returns the folder rows that were completed since the last call, with their tree keys.
    pub(crate) fn take_finished(&mut self) -> Vec<(Bytes, Row)> {
        std::mem::take(&mut self.finished)
    }

    /// Returns the remaining folder rows after the last record, with their tree keys.
    pub(crate) fn finish(mut self) -> Vec<(Bytes, Row)> {
        self.close_folders(|_| false);
        self.finished
    }

    fn count_child(&mut self) {
        if let Some((_, children)) = self.open.last_mut() {
            *children += 1;
        }
    }

    fn close_folders(&mut self, stays_open: impl Fn(&FolderKey) -> bool) {
        while let Some((folder, children)) = self.open.pop_if(|(folder, _)| !stays_open(folder)) {
            let row = Row::Folder(Folder { version: self.version, children });
            self.finished.push((row::folder_key(&folder).into(), row));
        }
    }
}
