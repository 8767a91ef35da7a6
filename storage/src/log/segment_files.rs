//! The engine `segments`: each segment is a file.
//!
//! A group of appends is one write and one `fdatasync`. The space of a segment is reserved when it
//! is created, so that a sync does not have to update the size of the file. Some files of removed
//! segments are reused: in blocks that were written before, a sync changes no metadata of the file
//! system and takes a third less time.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustix::fs::FallocateFlags;

use crate::{
    disk::{files, fsync_failure, space, sync_meter::SyncMeter},
    error::StorageError,
    log::{engine::LogEngine, segment::SEGMENT_BYTES},
};

const SUFFIX: &str = ".log";
/// Number of files that are kept for reuse: about as many as one purge removes.
const MAX_SPARES: usize = 4;
const SPARE: &str = "spare";

/// The log engine `segments`, which stores each segment in a file.
pub(crate) struct SegmentFiles {
    dir: PathBuf,
    files: RwLock<BTreeMap<u64, Arc<File>>>,
    spares: Mutex<Vec<SpareFile>>,
    meter: Arc<SyncMeter>,
}

/// The file of a removed segment, for reuse.
struct SpareFile {
    file: File,
    path: PathBuf,
}

/// Returns the path of the file that stores a segment.
pub(crate) fn segment_path(dir: &Path, segment: u64) -> PathBuf {
    dir.join(format!("{segment:020}{SUFFIX}"))
}

fn file_names(dir: &Path) -> Result<Vec<OsString>, StorageError> {
    let names = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.file_name())).collect());
    names.map_err(|e| StorageError::io(format!("read {}", dir.display()), e))
}

fn remove(path: &Path) -> Result<(), StorageError> {
    fs::remove_file(path).map_err(|e| StorageError::io(format!("remove {}", path.display()), e))
}

impl SegmentFiles {
    /// Opens all segment files in a directory and removes files that are not part of the log.
    ///
    /// These are spare files, and what an interrupted start of a segment left.
    pub(crate) fn open(dir: &Path) -> Result<Self, StorageError> {
        space::check_room_to_open(dir)?;
        let mut files = BTreeMap::new();
        for name in file_names(dir)? {
            let path = dir.join(&name);
            if path.extension().is_some_and(|extension| extension == SPARE || extension == "tmp") {
                remove(&path)?;
            }
            let number =
                name.to_str().and_then(|name| name.strip_suffix(SUFFIX)).and_then(|n| n.parse().ok());
            if let Some(number) = number.filter(|number| segment_path(dir, *number) == path) {
                let file = OpenOptions::new().read(true).write(true).open(&path);
                let file = file.map_err(|e| StorageError::io(format!("open {}", path.display()), e))?;
                files.insert(number, Arc::new(file));
            }
        }
        let (files, spares) = (RwLock::new(files), Mutex::default());
        Ok(Self { dir: dir.to_owned(), files, spares, meter: Arc::default() })
    }

    fn file(&self, segment: u64) -> Option<Arc<File>> {
        self.files.read().get(&segment).cloned()
    }

    fn sync_error(&self, segment: u64, error: io::Error) -> StorageError {
        fsync_failure::mark(self.dir.parent().unwrap_or(&self.dir));
        StorageError::io(format!("sync {}", self.path(segment).display()), error)
    }

    /// Reserves the space of a segment that ends at `end`, and syncs it.
    fn reserve_and_sync(&self, segment: u64, file: &File, end: u64) -> Result<(), StorageError> {
        if end < SEGMENT_BYTES
            && let Err(error) = rustix::fs::fallocate(file, FallocateFlags::empty(), 0, SEGMENT_BYTES)
        {
            // This only makes appends slower. If the disk fails, the sync returns the error.
            tracing::debug!(%error, segment, "cannot reserve space for the log");
        }
        file.sync_all().map_err(|e| self.sync_error(segment, e))
    }

    /// Creates the file of a segment.
    ///
    /// It gets its name when its header is on the disk. The two steps are measured separately,
    /// because together they may take as long as a sync that hangs.
    fn create_file(&self, segment: u64, header: &[u8]) -> Result<File, StorageError> {
        let path = self.path(segment);
        self.meter.timed(|| files::write_file_durably(&path, header, 0o600))?;
        self.meter.timed(|| {
            let file = OpenOptions::new().read(true).write(true).open(&path);
            let file = file.map_err(|e| StorageError::io(format!("open {}", path.display()), e))?;
            self.reserve_and_sync(segment, &file, header.len() as u64)?;
            Ok(file)
        })
    }

    /// Does the same as [`create_file`](Self::create_file) with a spare file.
    fn reuse_file(&self, spare: SpareFile, segment: u64, header: &[u8]) -> Result<File, StorageError> {
        let SpareFile { file, path } = spare;
        if let Err(error) = file.write_all_at(header, 0) {
            // If the disk is full, removing the file frees space. The first error is the one to
            // report.
            drop(fs::remove_file(&path));
            return Err(files::write_error(&path, error));
        }
        self.meter.timed(|| file.sync_data().map_err(|e| self.sync_error(segment, e)))?;
        self.meter.timed(|| {
            let renamed = fs::rename(&path, self.path(segment));
            renamed.map_err(|e| StorageError::io(format!("rename {}", path.display()), e))?;
            files::sync_dir(&self.dir)
        })?;
        Ok(file)
    }
}

impl LogEngine for SegmentFiles {
    fn meter(&self) -> &Arc<SyncMeter> {
        &self.meter
    }

    fn segments(&self) -> Vec<u64> {
        self.files.read().keys().copied().collect()
    }

    fn path(&self, segment: u64) -> PathBuf {
        segment_path(&self.dir, segment)
    }

    fn read_all(&self, segment: u64) -> Result<Bytes, StorageError> {
        let context = |e| StorageError::io(format!("read {}", self.path(segment).display()), e);
        let file = self.file(segment).ok_or_else(|| context(io::ErrorKind::NotFound.into()))?;
        let length = file.metadata().map_err(context)?.len();
        let mut bytes = vec![0; usize::try_from(length).expect("a segment fits into memory")];
        file.read_exact_at(&mut bytes, 0).map_err(context)?;
        Ok(bytes.into())
    }

    fn read(&self, segment: u64, offset: u64, length: usize) -> Result<Option<Bytes>, StorageError> {
        let Some(file) = self.file(segment) else { return Ok(None) };
        let mut bytes = vec![0; length];
        file.read_exact_at(&mut bytes, offset).map_err(|e| match e.kind() {
            io::ErrorKind::UnexpectedEof => {
                StorageError::damaged(format!("segment {segment} of the log is truncated"))
            }
            _ => StorageError::io(format!("read segment {segment} of the log"), e),
        })?;
        Ok(Some(bytes.into()))
    }

    fn resume(&self, segment: u64, end: u64, torn: bool) -> Result<(), StorageError> {
        let file = self.file(segment).expect("the segment was read before");
        if torn {
            let truncated = file.set_len(end);
            truncated
                .map_err(|e| StorageError::io(format!("truncate {}", self.path(segment).display()), e))?;
        }
        self.reserve_and_sync(segment, &file, end)?;
        files::sync_dir(&self.dir)
    }

    fn create(&self, segment: u64, header: &[u8]) -> Result<(), StorageError> {
        let spare = self.spares.lock().pop();
        let file = match spare {
            Some(spare) => self.reuse_file(spare, segment, header)?,
            None => self.create_file(segment, header)?,
        };
        self.files.write().insert(segment, Arc::new(file));
        Ok(())
    }

    fn append(&self, segment: u64, end: u64, bytes: &[u8]) -> Result<(), StorageError> {
        let file = self.file(segment).expect("the newest segment is open");
        self.meter.timed(|| {
            let written = file.write_all_at(bytes, end);
            written.map_err(|e| files::write_error(&self.path(segment), e))?;
            file.sync_data().map_err(|e| self.sync_error(segment, e))
        })
    }

    fn remove_before(&self, segment: u64, keep_spares: bool) -> Result<(), StorageError> {
        let removed = {
            let mut files = self.files.write();
            let kept = files.split_off(&segment);
            std::mem::replace(&mut *files, kept)
        };
        let mut spares = self.spares.lock();
        let unneeded = if keep_spares { Vec::new() } else { std::mem::take(&mut *spares) };
        for SpareFile { path, .. } in unneeded {
            self.meter.watched(|| remove(&path))?;
        }
        let before = spares.len();
        for (number, file) in removed {
            let path = self.path(number);
            // A reader may still use the file.
            let file = Arc::into_inner(file).filter(|_| keep_spares && spares.len() < MAX_SPARES);
            match file.filter(|file| file.metadata().is_ok_and(|found| found.len() == SEGMENT_BYTES)) {
                Some(file) => spares.push(self.meter.watched(|| SpareFile::take(file, &path))?),
                None => self.meter.watched(|| remove(&path))?,
            }
        }
        if spares.len() > before {
            // Before a spare file is written to, it must not be part of the log any more.
            self.meter.watched(|| files::sync_dir(&self.dir))?;
        }
        Ok(())
    }
}

impl SpareFile {
    /// Renames the file of a segment, so that it is not part of the log any more.
    fn take(file: File, path: &Path) -> Result<Self, StorageError> {
        let spare = path.with_extension(SPARE);
        fs::rename(path, &spare).map_err(|e| StorageError::io(format!("rename {}", path.display()), e))?;
        Ok(Self { file, path: spare })
    }
}

#[cfg(test)]
impl SegmentFiles {
    /// Replaces the open file of a segment.
    pub(crate) fn replace(&self, segment: u64, file: Arc<File>) -> Option<Arc<File>> {
        self.files.write().insert(segment, file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(dir: &Path) -> Vec<String> {
        let names = file_names(dir).expect("read").into_iter().map(|name| name.into_string().expect("UTF-8"));
        let mut names: Vec<_> = names.map(|name| name.trim_start_matches('0').to_owned()).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn a_file_is_not_reused_while_it_is_read_or_space_is_low() {
        let dir = tempfile::tempdir().expect("tempdir");
        let files = SegmentFiles::open(dir.path()).expect("new");
        let create = |segment| files.create(segment, b"header").expect("created");
        (1..=3).for_each(create);
        let reading = files.file(1);
        files.remove_before(2, true).expect("removed");
        assert_eq!(names(dir.path()), ["2.log", "3.log"]);
        files.remove_before(3, true).expect("removed");
        assert_eq!(names(dir.path()), ["2.spare", "3.log"]);
        create(4);
        assert_eq!(names(dir.path()), ["3.log", "4.log"]);
        drop(reading);
        files.remove_before(4, true).expect("removed");
        files.remove_before(4, false).expect("removed");
        assert_eq!(names(dir.path()), ["4.log"]);
    }

    #[test]
    fn reserving_space_is_optional() {
        let dir = tempfile::tempdir().expect("tempdir");
        let files = SegmentFiles::open(dir.path()).expect("new");
        files.create(1, b"header").expect("created");
        // A file that was opened read-only can be synced, but no space can be reserved in it.
        let read_only = File::open(files.path(1)).expect("open");
        files.reserve_and_sync(1, &read_only, 6).expect("synced");
    }
}
