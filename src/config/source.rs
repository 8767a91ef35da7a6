//! Finds, reads, parses and merges configuration files.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use zeroize::Zeroizing;

use super::error::{ConfigError, ConfigWarning, Location};
use super::hcl::{self, Item};
use super::section::Entry;

/// Maximum size of a file. It prevents reading a device or log file by mistake.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;

/// A parsed configuration file.
pub(super) struct File {
    path: Arc<Path>,
    items: Vec<Item>,
}

/// Reads and parses configuration files, and those in directories.
///
/// A directory means its `*.hcl` and `*.json` files, sorted by name.
pub(super) fn read(paths: &[PathBuf]) -> Result<Vec<File>, ConfigError> {
    if paths.is_empty() {
        let message = "no configuration; specify a file or directory with -config".to_owned();
        return Err(ConfigError::Incomplete { message });
    }
    let mut files = Vec::new();
    for path in paths {
        let is_directory = fs::metadata(path).map_err(|error| unreadable(path, error))?.is_dir();
        if !is_directory {
            files.push(read_file(path)?);
            continue;
        }
        let found = list(path).map_err(|error| unreadable(path, error))?;
        for path in found {
            files.push(read_file(&path)?);
        }
    }
    // As in Vault, an empty directory beside other files is no error.
    if files.is_empty() {
        let message = format!("{} contains no file whose name ends in .hcl or .json", paths[0].display());
        return Err(ConfigError::Incomplete { message });
    }
    Ok(files)
}

/// Merges the entries of all configuration files. Later files take precedence.
///
/// The `listener`, `key_hsm` and `user_lockout` blocks of all files are combined. Any other key
/// replaces that of an earlier file, including all its blocks.
pub(super) fn merge<'t>(files: &'t [File], warnings: &mut Vec<ConfigWarning>) -> Vec<Entry<'t>> {
    let mut merged: Vec<Entry<'t>> = Vec::new();
    for file in files {
        let entry = |item: &'t Item| Entry {
            key: &item.key,
            location: Location { file: Arc::clone(&file.path), line: item.line },
            value: &item.value,
        };
        let entries: Vec<_> = file.items.iter().map(entry).collect();
        let replaced = |old: &Entry<'_>| entries.iter().any(|new| same_setting(new.key, old.key));
        for old in merged.iter().filter(|old| replaced(old) && canonical(old.key) == "storage") {
            let text = format!("this {} is replaced by the one in {}", old.key, file.path.display());
            warnings.push(old.location.warning(old.key, &text));
        }
        merged.retain(|old| matches!(old.key, "listener" | "key_hsm" | "user_lockout") || !replaced(old));
        merged.extend(entries);
    }
    merged
}

fn same_setting(a: &str, b: &str) -> bool {
    canonical(a) == canonical(b)
}

/// Replaces an alias of a key.
fn canonical(key: &str) -> &str {
    match key {
        "backend" => "storage",
        "ha_backend" => "ha_storage",
        "hsm" => "seal",
        key => key,
    }
}

/// Lists the configuration files in a directory, without hidden files. Editors and Kubernetes
/// create such copies.
fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let hidden = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'));
        let wanted = path.extension().is_some_and(|extension| extension == "hcl" || extension == "json");
        if wanted && !hidden && fs::metadata(&path)?.is_file() {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

fn read_file(path: &Path) -> Result<File, ConfigError> {
    let bytes = read_bytes(path).map_err(|error| unreadable(path, error))?;
    let text = std::str::from_utf8(&bytes).map_err(|error| {
        let before = &bytes[..error.valid_up_to()];
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        let line = u32::try_from(line).unwrap_or(u32::MAX);
        Location { file: Arc::from(path), line }.error("this is not UTF-8 text")
    })?;
    parse(path, text)
}

/// Parses the text of a configuration file.
pub(super) fn parse(path: &Path, text: &str) -> Result<File, ConfigError> {
    let path: Arc<Path> = Arc::from(path);
    let items = hcl::parse(text)
        .map_err(|error| Location { file: Arc::clone(&path), line: error.line }.error(error.message))?;
    Ok(File { path, items })
}

/// Reads a file. The content is wiped when dropped, because it may contain private keys.
fn read_bytes(path: &Path) -> io::Result<Zeroizing<Vec<u8>>> {
    let file = fs::File::open(path)?;
    let expected = file.metadata()?.len().min(MAX_FILE_BYTES);
    // Allocate the memory once, because growing would leave copies.
    let capacity = usize::try_from(expected).unwrap_or(0) + 1;
    let mut bytes = Zeroizing::new(Vec::with_capacity(capacity));
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other("larger than 4 MiB, so it is not a configuration file"));
    }
    Ok(bytes)
}

fn unreadable(path: &Path, source: io::Error) -> ConfigError {
    ConfigError::Read { path: path.to_owned(), source }
}
