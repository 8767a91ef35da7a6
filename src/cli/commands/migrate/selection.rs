//! The paths that `-path` selects.

use std::cell::Cell;

/// The selected items. A path that ends with a slash selects everything below it, any other path
/// selects one item. Without paths, everything is selected.
pub struct Selection {
    /// Each path, and whether it has selected an item.
    paths: Vec<(String, Cell<bool>)>,
}

impl Selection {
    /// Creates a selection from the values of `-path`.
    pub fn new(paths: &[&str]) -> Selection {
        let path = |path: &&str| (path.trim_start_matches('/').to_owned(), Cell::new(false));
        Selection { paths: paths.iter().map(path).collect() }
    }

    /// Whether there is no `-path`.
    pub fn is_everything(&self) -> bool {
        self.paths.is_empty()
    }

    /// Whether an item or a whole folder is selected. Marks the paths that select it as used.
    pub fn contains(&self, item: &str) -> bool {
        let mut is_selected = self.is_everything();
        for (path, is_used) in &self.paths {
            if path == item || path.ends_with('/') && item.starts_with(path.as_str()) {
                is_used.set(true);
                is_selected = true;
            }
        }
        is_selected
    }

    /// Whether an item is selected, or is a folder that can contain a selected item.
    pub fn reaches(&self, item: &str) -> bool {
        self.contains(item)
            || item.ends_with('/') && self.paths.iter().any(|(path, _)| path.starts_with(item))
    }

    /// Whether a `-path` names this item itself, and not one of its folders.
    pub fn names(&self, item: &str) -> bool {
        self.paths.iter().any(|(path, _)| path == item)
    }

    /// Returns the paths that have not selected an item.
    pub fn unused(&self) -> impl Iterator<Item = &str> {
        self.paths.iter().filter(|(_, is_used)| !is_used.get()).map(|(path, _)| path.as_str())
    }
}
