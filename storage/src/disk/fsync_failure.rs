//! Recovery after a failed `fsync`.
//!
//! When the kernel cannot write a page, it reports the error once and then treats the page as
//! clean. Readers still get it from the page cache. So a node that is restarted after a failed sync
//! would read data that is not on the disk, build on it, and lose it with the next power failure.
//! Therefore a failed sync leaves a mark, and the next start drops the files from the page cache
//! before it reads them. Missing data then looks like a torn write, and is handled as one.
//!
//! The mark is written into the lock file and not synced: it must survive the process, but not the
//! machine, whose restart empties the page cache anyway.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use crate::error::StorageError;

const LOCK: &str = "LOCK";
const MARK: &[u8] = b"a sync failed\n";
/// Files and directories that a running node syncs.
const SYNCED: [&str; 3] = ["log", "state", "durable-tail"];

/// Records a failed `fsync` in the lock file, so that the next start bypasses the page cache.
pub(crate) fn mark(data: &Path) {
    let marked =
        OpenOptions::new().write(true).open(data.join(LOCK)).and_then(|mut lock| lock.write_all(MARK));
    if let Err(error) = marked {
        tracing::error!(%error, "cannot record a failed sync; restart the machine before this node is started again");
    }
}

/// Drops the data files from the page cache if a sync had failed before the restart.
///
/// Then removes the mark. `lock` is the open lock file.
///
/// # Errors
/// [`StorageError::Io`] if the disk still fails; the mark stays.
pub(crate) fn recover(data: &Path, lock: &File) -> Result<(), StorageError> {
    let context = |step: &str, path: &Path| format!("{step} {} after a failed sync", path.display());
    let path = data.join(LOCK);
    if lock.metadata().map_err(|e| StorageError::io(context("read", &path), e))?.len() == 0 {
        return Ok(());
    }
    tracing::warn!("a sync failed before the restart; the data files are read from the disk again");
    for path in SYNCED.map(|name| data.join(name)) {
        drop_from_page_cache(&path).map_err(|e| StorageError::io(context("read", &path), e))?;
    }
    lock.set_len(0).map_err(|e| StorageError::io(context("write", &path), e))
}

/// Writes the dirty pages of a file or directory and drops it from the page cache.
fn drop_from_page_cache(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(e) => return Err(e),
        Ok(metadata) if metadata.is_dir() => {
            return fs::read_dir(path)?.try_for_each(|entry| drop_from_page_cache(&entry?.path()));
        }
        Ok(_) => {}
    }
    let file = File::open(path)?;
    file.sync_data()?;
    Ok(fadvise(&file, 0, None, Advice::DontNeed)?)
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::Command;

    use super::*;

    /// Whether any page of a file is in the page cache, according to `fincore` of util-linux;
    /// `None` without that program.
    fn is_cached(path: &Path) -> Option<bool> {
        let output =
            Command::new("fincore").args(["--noheadings", "--bytes", "--output", "RES"]).arg(path).output();
        let text = String::from_utf8(output.ok()?.stdout).ok()?;
        text.trim().parse::<u64>().ok().map(|bytes| bytes > 0)
    }

    #[test]
    fn files_leave_the_page_cache_once_after_a_failed_sync() {
        let data = tempfile::tempdir().expect("tempdir");
        let lock = File::create(data.path().join(LOCK)).expect("create");
        let path = data.path().join("durable-tail");
        std::fs::write(&path, [7; 9000]).expect("write");
        File::open(&path).and_then(|file| file.sync_all()).expect("sync");
        recover(data.path(), &lock).expect("no mark");
        if is_cached(&path) != Some(true) {
            return keystead_chaos::skip("fincore of util-linux is missing, or does not see the page cache");
        }
        mark(data.path());
        recover(data.path(), &lock).expect("a good disk");
        let dropped = is_cached(&path) == Some(false);
        // Files of a tmpfs are only in memory.
        let tmpfs = rustix::fs::statfs(data.path()).expect("statfs").f_type == 0x0102_1994;
        assert!(dropped || tmpfs, "it is still cached");
        let mut bytes = Vec::new();
        File::open(&path).and_then(|mut file| file.read_to_end(&mut bytes)).expect("read");
        assert_eq!(bytes, [7; 9000]);
        recover(data.path(), &lock).expect("no mark any more");
        assert_eq!(is_cached(&path), Some(true), "it was dropped a second time");
    }

    #[test]
    fn the_mark_of_a_failed_sync_stays_until_the_next_start() {
        let data = tempfile::tempdir().expect("tempdir");
        let dir = crate::DataDir::open(data.path()).expect("new");
        drop(crate::open(&dir).expect("new"));
        drop(dir);
        mark(data.path());
        assert_eq!(std::fs::read(data.path().join(LOCK)).expect("read"), MARK);
        let dir = crate::DataDir::open(data.path()).expect("opens");
        assert_eq!(std::fs::read(data.path().join(LOCK)).expect("read"), b"");
        drop(crate::open(&dir).expect("whole"));
    }
}
