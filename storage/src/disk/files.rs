//! Durable writes, bounded reads and free space of single files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::error::StorageError;

/// Replaces a file atomically and syncs it. After a crash it has the old or the new content.
///
/// `mode` is the mode of a new file, such as `0o600`.
///
/// # Errors
/// [`StorageError::Full`] if there is no room: nothing was changed. [`StorageError::Io`] otherwise:
/// the old content stays, unless only the sync of the directory failed.
pub fn write_file_durably(path: &Path, bytes: &[u8], mode: u32) -> Result<(), StorageError> {
    let context = |step: &str| format!("{step} {}", path.display());
    let mut name = path
        .file_name()
        .ok_or_else(|| StorageError::io(context("write"), io::ErrorKind::InvalidInput.into()))?
        .to_owned();
    name.push(".tmp");
    let temporary = path.with_file_name(name);
    // A file that a crash left may have another mode.
    match fs::remove_file(&temporary) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            return Err(StorageError::io(context("write"), e));
        }
        _ => {}
    }
    let mut file = OpenOptions::new()
        .create_new(true)
        .write(true)
        .mode(mode)
        .open(&temporary)
        .map_err(|e| write_error(path, e))?;
    file.write_all(bytes).map_err(|e| {
        drop(fs::remove_file(&temporary)); // If this fails, the next write removes the file.
        write_error(path, e)
    })?;
    file.sync_all().map_err(|e| StorageError::io(context("sync"), e))?;
    fs::rename(&temporary, path).map_err(|e| StorageError::io(context("rename"), e))?;
    sync_dir(path.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// Converts the error of a failed write: a full disk can be retried, other errors cannot.
pub(crate) fn write_error(path: &Path, error: io::Error) -> StorageError {
    match is_full(&error) {
        true => {
            let free_bytes = free_bytes(path.parent().unwrap_or(path)).unwrap_or(0);
            StorageError::Full { path: path.to_owned(), free_bytes }
        }
        false => StorageError::io(format!("write {}", path.display()), error),
    }
}

/// Whether an I/O error means that the file system is full or a quota is used up.
pub(crate) fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Reads a file of at most `limit` bytes; `None` if it does not exist.
///
/// # Errors
/// [`StorageError::Io`] if it cannot be read, [`StorageError::TooLarge`] if it has more than
/// `limit` bytes.
pub fn read_file(path: &Path, limit: u64) -> Result<Option<Vec<u8>>, StorageError> {
    let context = || format!("read {}", path.display());
    let file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(StorageError::io(context(), e)),
    };
    let mut bytes = Vec::new();
    let read = file.take(limit + 1).read_to_end(&mut bytes).map_err(|e| StorageError::io(context(), e))?;
    if read as u64 > limit {
        let what = format!("{} in bytes", path.display());
        return Err(StorageError::TooLarge { what, size: read as u64, limit });
    }
    Ok(Some(bytes))
}

/// Reads a file like [`read_file`], but reports a file longer than `limit` bytes as damaged.
pub(crate) fn read_bounded(path: &Path, limit: u64) -> Result<Option<Vec<u8>>, StorageError> {
    read_file(path, limit).map_err(|error| match error {
        StorageError::TooLarge { .. } => {
            StorageError::damaged(format!("{} is longer than its maximum size", path.display()))
        }
        other => other,
    })
}

/// Syncs a directory, so that new files and renames in it survive a power failure.
pub(crate) fn sync_dir(path: &Path) -> Result<(), StorageError> {
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .map_err(|e| StorageError::io(format!("sync directory {}", path.display()), e))
}

/// Free bytes of a file system for an unprivileged process, and its size in bytes.
pub(crate) type FileSystem = (u64, u64);

/// Asks the kernel for the free space and the size of the file system at `path`.
pub(crate) fn statvfs(path: &Path) -> Result<FileSystem, StorageError> {
    let stat = rustix::fs::statvfs(path)
        .map_err(|e| StorageError::io(format!("free space of {}", path.display()), e.into()))?;
    Ok((stat.f_bavail.saturating_mul(stat.f_frsize), stat.f_blocks.saturating_mul(stat.f_frsize)))
}

/// Returns the free space of the file system at `path`, in bytes.
pub(crate) fn free_bytes(path: &Path) -> Result<u64, StorageError> {
    Ok(statvfs(path)?.0)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_file_is_replaced_atomically_with_its_mode() {
        let base = tempfile::tempdir().expect("tempdir");
        let path = base.path().join("identity");
        fs::write(base.path().join("identity.tmp"), "left over").expect("write");
        write_file_durably(&path, b"one", 0o600).expect("write");
        write_file_durably(&path, b"two", 0o600).expect("write");
        assert_eq!(read_file(&path, 3).expect("read"), Some(b"two".to_vec()));
        assert!(matches!(read_file(&path, 2), Err(StorageError::TooLarge { .. })));
        assert_eq!(read_file(&base.path().join("none"), 1).expect("read"), None);
        assert_eq!(fs::metadata(&path).expect("exists").permissions().mode() & 0o777, 0o600);
    }
}
