//! The data directory of a node: its lock, its format, and the removal of its data.

use std::cmp::Ordering;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::{
    files::{read_bounded, sync_dir, write_file_durably},
    fsync_failure,
    watch::DiskWatch,
};
use crate::{
    error::StorageError,
    log::{durable_tail::DurableTail, engine_name::LogEngineName},
};

/// Version number of the data directory's format. A release reads only its own.
///
/// The way to a new format is a snapshot.
pub const FORMAT: u32 = 6;
const FORMAT_LINE: &str = "keystead-data ";
const LOG_ENGINE_LINE: &str = "log-engine ";
const DURABLE_TAIL: &str = "durable-tail";
/// Files and directories that a node deletes to start empty, in the order of their removal.
///
/// Without an identity the others are not used, and without a format number none of them may exist.
const REMOVED: [&str; 11] = [
    "identity",
    "identity.tmp",
    "enrolment",
    "enrolment.tmp",
    "log",
    "state",
    "snapshots",
    "durable-tail",
    "durable-tail.tmp",
    "FORMAT",
    "initialising",
];

/// Files and directories (with a slash) by which the storage of Vault and OpenBao is recognized.
const VAULT_FILES: [&str; 4] = ["vault.db", "raft/raft.db", "raft.db", "core/"];

/// The data directory of a node, locked against other processes.
///
/// The lock is held until the last clone is dropped. An open log and an open state have a clone.
#[derive(Clone, Debug)]
pub struct DataDir {
    path: PathBuf,
    log_engine: LogEngineName,
    disk: Arc<DiskWatch>,
    _lock: Arc<File>,
}

impl DataDir {
    /// Opens and locks the directory. Creates it with mode 0700 if it does not exist.
    ///
    /// # Errors
    /// [`StorageError::InUse`] if another process uses it, [`StorageError::NewerFormat`] if a newer
    /// release wrote it, [`StorageError::Damaged`] if an older release wrote it or its format
    /// cannot be read.
    pub fn open(path: impl Into<PathBuf>) -> Result<Self, StorageError> {
        Self::open_with(path, None)
    }

    /// Opens and locks the directory. Its Raft log must use `log_engine`; `None` accepts any.
    ///
    /// A new directory gets the engine, or the default one.
    ///
    /// # Errors
    /// Those of [`open`](Self::open), and [`StorageError::OtherLogEngine`] if the log was written
    /// with another engine.
    pub fn open_with(
        path: impl Into<PathBuf>,
        log_engine: Option<LogEngineName>,
    ) -> Result<Self, StorageError> {
        let path = path.into();
        refuse_vault_data(&path)?;
        create_dir(&path)?;
        let lock = lock(&path)?;
        fsync_failure::recover(&path, &lock)?;
        let found = match read_format(&path).map_err(StorageError::read_error_to_damage)? {
            Some(found) => found,
            None => {
                let new = log_engine.unwrap_or_default();
                write_format(&path, new)?;
                new
            }
        };
        if let Some(configured) = log_engine.filter(|configured| *configured != found) {
            return Err(StorageError::OtherLogEngine { path, found, configured });
        }
        let disk = Arc::new(DiskWatch::new(&path)?);
        Self { path, log_engine: found, disk, _lock: Arc::new(lock) }.laid_out()
    }

    /// Returns the storage engine that the Raft log of this directory uses.
    pub fn log_engine(&self) -> LogEngineName {
        self.log_engine
    }

    /// Whether a log or a state of this directory is open, or another clone of this value exists.
    pub fn has_open_data(&self) -> bool {
        Arc::strong_count(&self._lock) > 1
    }

    fn laid_out(self) -> Result<Self, StorageError> {
        for sub in [self.log_dir(), self.state_dir(), self.snapshots_dir()] {
            create_dir(&sub)?;
        }
        sync_dir(&self.path)?;
        Ok(self)
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the directory with the Raft log.
    pub fn log_dir(&self) -> PathBuf {
        self.path.join("log")
    }

    /// Returns the path of the directory with the encrypted state.
    pub(crate) fn state_dir(&self) -> PathBuf {
        self.path.join("state")
    }

    /// Returns the path of the directory with snapshot files.
    ///
    /// A file that is not in use may be deleted.
    pub fn snapshots_dir(&self) -> PathBuf {
        self.path.join("snapshots")
    }

    /// Returns the path of the file with the newest acknowledged log entry and vote.
    pub(crate) fn durable_tail_file(&self) -> PathBuf {
        self.path.join(DURABLE_TAIL)
    }

    /// Returns the monitor of free space and hanging syncs on the disk of this directory.
    pub fn disk(&self) -> &Arc<DiskWatch> {
        &self.disk
    }
}

/// How long to wait for the lock.
///
/// A child process inherits open files, and with them the lock, until it executes its program.
const LOCK_WAIT: Duration = Duration::from_millis(250);

/// Locks an existing data directory, whatever its content.
fn lock(dir: &Path) -> Result<File, StorageError> {
    let path = dir.join("LOCK");
    let lock = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(|e| StorageError::io(format!("open {}", path.display()), e))?;
    let begun = Instant::now();
    loop {
        match lock.try_lock() {
            Ok(()) => return Ok(lock),
            Err(TryLockError::WouldBlock) if begun.elapsed() < LOCK_WAIT => {
                thread::sleep(Duration::from_millis(5));
            }
            Err(TryLockError::WouldBlock) => return Err(StorageError::InUse { path: dir.to_owned() }),
            Err(TryLockError::Error(e)) => {
                return Err(StorageError::io(format!("lock {}", path.display()), e));
            }
        }
    }
}

/// Removes the data of a stopped node from its data directory, which may be damaged.
#[derive(Debug)]
pub struct DataDirReset {
    path: PathBuf,
    _lock: File,
}

impl DataDirReset {
    /// Locks an existing data directory without opening the data in it.
    ///
    /// # Errors
    /// [`StorageError::InUse`] if a server uses it, [`StorageError::Io`] if it cannot be read,
    /// [`StorageError::VaultData`] or [`StorageError::NoDataDir`] if another program wrote it.
    pub fn lock(path: &Path) -> Result<Self, StorageError> {
        fs::read_dir(path).map_err(|e| StorageError::io(format!("read {}", path.display()), e))?;
        refuse_vault_data(path)?;
        // Directories of other programs can have a `log` or a `state`, too.
        let has_format =
            fs::read(path.join("FORMAT")).is_ok_and(|text| text.starts_with(FORMAT_LINE.as_bytes()));
        let has_identity = path.join("identity").is_file() && path.join("node-id").is_file();
        let is_own = has_format || has_identity || path.join(DURABLE_TAIL).exists();
        if !is_own && REMOVED.iter().any(|name| *name != "initialising" && path.join(name).exists()) {
            return Err(StorageError::NoDataDir { path: path.to_owned() });
        }
        Ok(Self { path: path.to_owned(), _lock: lock(path)? })
    }

    /// Returns the names of the files and directories to remove, with their sizes in bytes.
    pub fn contents(&self) -> Vec<(&'static str, u64)> {
        let found = REMOVED.iter().map(|name| (*name, self.path.join(name)));
        found.filter(|(_, path)| path.exists()).map(|(name, path)| (name, size_of(&path))).collect()
    }

    /// Removes identity, log, state and snapshots. `node-id` and unknown files stay.
    ///
    /// The identity is removed first and durably. So an interrupted removal never leaves a node
    /// that starts with a part of its data; the start reports that the removal must be repeated.
    ///
    /// # Errors
    /// [`StorageError::Io`]; the call can be repeated.
    pub fn run(&self) -> Result<(), StorageError> {
        for name in REMOVED {
            let path = self.path.join(name);
            let removed = match fs::symlink_metadata(&path) {
                Ok(about) if about.is_dir() => fs::remove_dir_all(&path),
                Ok(_) => fs::remove_file(&path),
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                Err(e) => Err(e),
            };
            removed.map_err(|e| StorageError::io(format!("remove {}", path.display()), e))?;
            sync_dir(&self.path)?;
        }
        Ok(())
    }
}

fn size_of(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| size_of(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |about| about.len()),
    }
}

fn create_dir(path: &Path) -> Result<(), StorageError> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|e| StorageError::io(format!("create directory {}", path.display()), e))
}

/// Resets the record of the newest acknowledged log entry and vote to an empty log.
///
/// Needed after the log was removed on purpose, because the next start would report lost data.
///
/// # Errors
/// [`StorageError::Io`].
pub fn reset_durable_tail(dir: &DataDir) -> Result<(), StorageError> {
    DurableTail::create(&dir.durable_tail_file())
}

/// Checks that a directory does not hold the storage of Vault or OpenBao. Writes nothing.
///
/// Such a directory would look empty, and a script that initializes it would overwrite the file
/// with the unseal keys of that vault. A node that already has its identity there starts.
///
/// # Errors
/// [`StorageError::VaultData`].
pub fn refuse_vault_data(dir: &Path) -> Result<(), StorageError> {
    match VAULT_FILES.into_iter().find(|name| dir.join(name).exists()) {
        Some(found) if !dir.join("identity").is_file() => {
            Err(StorageError::VaultData { path: dir.to_owned(), found })
        }
        _ => Ok(()),
    }
}

/// Returns the path of the log or the state, if one of the two directories has files.
pub fn find_data(dir: &Path) -> Option<PathBuf> {
    let has_files = |path: &PathBuf| fs::read_dir(path).is_ok_and(|mut entries| entries.next().is_some());
    ["log", "state"].map(|name| dir.join(name)).into_iter().find(has_files)
}

/// Checks the format of a data directory and returns its log engine; `None` for an unused one.
///
/// # Errors
/// [`StorageError::NewerFormat`] if a newer release wrote it, [`StorageError::Damaged`] if an older
/// release wrote it or its format cannot be read.
pub fn read_format(dir: &Path) -> Result<Option<LogEngineName>, StorageError> {
    refuse_vault_data(dir)?;
    let path = dir.join("FORMAT");
    let Some(bytes) = read_bounded(&path, 256)? else {
        if let Some(used) = find_data(dir).or(Some(dir.join("identity")).filter(|path| path.exists())) {
            let what = format!("{} is missing, but {} is there", path.display(), used.display());
            return Err(StorageError::damaged(what));
        }
        return Ok(None);
    };
    let text = String::from_utf8_lossy(&bytes);
    let mut lines = text.lines();
    let found = lines
        .next()
        .and_then(|line| line.strip_prefix(FORMAT_LINE)?.parse::<u32>().ok())
        .filter(|found| *found > 0)
        .ok_or_else(|| StorageError::damaged(format!("{} is not a format number", path.display())))?;
    match found.cmp(&FORMAT) {
        Ordering::Equal => {}
        Ordering::Greater => return Err(StorageError::NewerFormat { path, found, known: FORMAT }),
        Ordering::Less => {
            return Err(StorageError::Damaged {
                what: format!(
                    "an older release wrote {}: its format is {found}, and this release reads only {FORMAT}",
                    dir.display()
                ),
                remedy:
                    "run the release that wrote it, save a snapshot, and restore that into an empty data \
                         directory with this release"
                        .to_owned(),
            });
        }
    }
    let engine = lines.next().and_then(|line| line.strip_prefix(LOG_ENGINE_LINE)?.parse().ok());
    let unknown = || StorageError::damaged(format!("{} names no known log engine", path.display()));
    engine.ok_or_else(unknown).map(Some)
}

/// Writes the format of a new data directory.
fn write_format(dir: &Path, log_engine: LogEngineName) -> Result<(), StorageError> {
    // Before the format, so that every directory with a format has this file, and a missing one is
    // damage.
    DurableTail::create(&dir.join(DURABLE_TAIL))?;
    let text = format!("{FORMAT_LINE}{FORMAT}\n{LOG_ENGINE_LINE}{log_engine}\n");
    write_file_durably(&dir.join("FORMAT"), text.as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_second_process_cannot_open_the_directory() {
        let base = tempfile::tempdir().expect("tempdir");
        let path = base.path().join("data");
        let first = DataDir::open(&path).expect("free");
        assert!(matches!(DataDir::open(&path), Err(StorageError::InUse { .. })));
        let clone = first.clone();
        drop(first);
        assert!(matches!(DataDir::open(&path), Err(StorageError::InUse { .. })), "a clone keeps the lock");
        drop(clone);
        DataDir::open(&path).expect("free again");
    }

    #[test]
    fn a_new_directory_is_private() {
        let base = tempfile::tempdir().expect("tempdir");
        let path = base.path().join("a").join("data");
        let _dir = DataDir::open(&path).expect("free");
        assert_eq!(fs::metadata(&path).expect("exists").permissions().mode() & 0o777, 0o700);
        assert_eq!(fs::read(path.join("FORMAT")).expect("exists"), b"keystead-data 6\nlog-engine sled\n");
    }

    #[test]
    fn other_formats_are_rejected() {
        let base = tempfile::tempdir().expect("tempdir");
        fs::write(base.path().join("FORMAT"), "keystead-data 7\n").expect("write");
        let error = DataDir::open(base.path()).expect_err("newer");
        assert!(matches!(error, StorageError::NewerFormat { found: 7, known: 6, .. }), "{error}");
        fs::write(base.path().join("FORMAT"), "keystead-data 5\n").expect("write");
        let error = DataDir::open(base.path()).expect_err("older").to_string();
        assert!(error.contains("older release") && error.contains("save a snapshot"), "{error}");
        fs::write(base.path().join("FORMAT"), "something else").expect("write");
        assert!(matches!(DataDir::open(base.path()), Err(StorageError::Damaged { .. })));
    }

    #[test]
    fn a_new_directory_has_its_log_on_sled() {
        let base = tempfile::tempdir().expect("tempdir");
        assert_eq!(DataDir::open(base.path()).expect("new").log_engine(), LogEngineName::Sled);
    }

    #[test]
    fn a_directory_keeps_its_log_engine() {
        let base = tempfile::tempdir().expect("tempdir");
        let open = |engine| DataDir::open_with(base.path(), engine).map(|dir| dir.log_engine());
        assert_eq!(open(Some(LogEngineName::Segments)).expect("new"), LogEngineName::Segments);
        assert_eq!(open(None).expect("any"), LogEngineName::Segments);
        let error = open(Some(LogEngineName::Sled)).expect_err("another one").to_string();
        assert!(error.contains("raft rebuild") && error.contains("snapshot"), "{error}");
        fs::write(base.path().join("FORMAT"), "keystead-data 6\n").expect("write");
        assert!(open(None).expect_err("no engine").to_string().contains("names no known log engine"));
        fs::write(base.path().join("FORMAT"), "keystead-data 6\nlog-engine rocksdb\n").expect("write");
        assert!(matches!(open(None), Err(StorageError::Damaged { .. })));
    }

    #[test]
    fn data_without_a_format_is_damage() {
        let base = tempfile::tempdir().expect("tempdir");
        fs::write(base.path().join("FORMAT"), "keystead-data 0\n").expect("write");
        assert!(matches!(DataDir::open(base.path()), Err(StorageError::Damaged { .. })));
        fs::write(base.path().join("FORMAT"), [b'1'; 300]).expect("write");
        assert!(matches!(DataDir::open(base.path()), Err(StorageError::Damaged { .. })));
        fs::remove_file(base.path().join("FORMAT")).expect("remove");
        fs::write(base.path().join("identity"), "x").expect("write");
        let error = DataDir::open(base.path()).expect_err("no format").to_string();
        assert!(error.contains("FORMAT is missing") && error.contains("raft rebuild"), "{error}");
    }

    #[test]
    fn a_reset_keeps_the_node_id_and_unknown_files() {
        let base = tempfile::tempdir().expect("tempdir");
        let dir = DataDir::open(base.path()).expect("new");
        assert!(matches!(DataDirReset::lock(base.path()), Err(StorageError::InUse { .. })));
        drop(dir);
        for name in ["identity", "node-id", "lost", "log/1.log", "state/current"] {
            fs::write(base.path().join(name), "12345").expect("write");
        }
        let reset = DataDirReset::lock(base.path()).expect("free");
        assert!(reset.contents().contains(&("log", 5)), "{:?}", reset.contents());
        reset.run().expect("removed");
        drop(reset);
        let mut left: Vec<_> =
            fs::read_dir(base.path()).expect("read").map(|e| e.expect("entry").file_name()).collect();
        left.sort();
        assert_eq!(left, ["LOCK", "lost", "node-id"]);
        DataDir::open(base.path()).expect("as new");
    }
}
