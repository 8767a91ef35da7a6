//! Snapshots for followers: each is written once to a local file of encrypted records, from which
//! all followers are served.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use keystead_storage::{Applied, SnapshotFile, StateSnapshot, StorageError};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Time for which a snapshot is used for further followers.
/// A newer one starts closer to the end of the log.
const MAX_REUSE_AGE: Duration = Duration::from_secs(60);

type Spooled = Option<Result<Arc<SnapshotFile>, StorageError>>;

/// A snapshot of the state in a local file, from which it is sent to followers.
pub(crate) struct Spool {
    /// Metadata of the snapshot.
    pub meta: Applied,
    path: PathBuf,
    made: Instant,
    file: watch::Receiver<Spooled>,
}

impl Spool {
    /// Waits until the snapshot file can be read. It is still being written then.
    ///
    /// # Errors
    /// When the file could not be created.
    pub(crate) async fn file(&self) -> Result<Arc<SnapshotFile>, StorageError> {
        let mut file = self.file.clone();
        match file.wait_for(Option::is_some).await {
            Ok(done) => done.clone().expect("wait_for saw it"),
            Err(_) => Err(StorageError::Stopped { first: "the snapshot was abandoned".into() }),
        }
    }

    fn is_expired(&self, purged_index: u64) -> bool {
        match &*self.file.borrow() {
            // In use until the file exists or the writer has ended.
            None => self.file.has_changed().is_err(),
            Some(Err(_)) => true,
            Some(Ok(file)) => {
                let index = self.meta.log_id.as_ref().map_or(0, |id| id.index);
                let old = self.made.elapsed() > MAX_REUSE_AGE || index < purged_index;
                file.is_finished() && (old || !file.is_complete())
            }
        }
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        if !self.path.as_os_str().is_empty()
            && let Err(error) = std::fs::remove_file(&self.path)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove a snapshot file");
        }
    }
}

/// Keeps at most one current snapshot file for followers and removes expired ones.
pub(crate) struct Spools {
    dir: PathBuf,
    latest: Mutex<Option<Arc<Spool>>>,
}

impl Spools {
    /// Creates the store in `dir` and removes snapshot files of an earlier process.
    pub(crate) fn new(dir: PathBuf) -> Self {
        remove_leftovers(&dir);
        Self { dir, latest: Mutex::default() }
    }

    /// Returns the directory of the snapshot files.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the current snapshot if it can still be sent to a follower.
    /// It must be recent, and newer than `purged_index`, the last purged entry of the log.
    pub(crate) fn latest(&self, purged_index: u64) -> Option<Arc<Spool>> {
        let mut latest = self.latest.lock();
        if latest.as_ref().is_some_and(|spool| spool.is_expired(purged_index)) {
            *latest = None;
        }
        latest.clone()
    }

    /// Removes the current snapshot file if it is too old for further followers.
    pub(crate) fn remove_expired(&self) {
        let mut latest = self.latest.lock();
        if latest.as_ref().is_some_and(|spool| spool.is_expired(0)) {
            *latest = None;
        }
    }

    /// Returns a snapshot whose file cannot be read because of `error`.
    /// Senders get the error and retry.
    pub(crate) fn failed(&self, meta: Applied, error: StorageError) -> Arc<Spool> {
        let (_, file) = watch::channel(Some(Err(error)));
        Arc::new(Spool { meta, path: PathBuf::new(), made: Instant::now(), file })
    }

    /// Starts to write a snapshot of the state to a file, on another thread.
    pub(crate) fn start(&self, snapshot: StateSnapshot) -> Arc<Spool> {
        let meta = snapshot.meta().clone();
        let index = meta.log_id.as_ref().map_or(0, |id| id.index);
        let path =
            self.dir.join(format!("spool-{index}-{:016x}", crate::membership::identity::random_raft_id()));
        let (tx, file) = watch::channel(None);
        let spool = Arc::new(Spool { meta, path: path.clone(), made: Instant::now(), file });
        tokio::task::spawn_blocking(move || {
            let written = snapshot.begin_file(&path).and_then(|(file, writing)| {
                tx.send_replace(Some(Ok(Arc::new(file))));
                writing.run()
            });
            if let Err(error) = written {
                tracing::warn!(%error, "a snapshot for followers could not be written");
                tx.send_if_modified(|file| {
                    let unbegun = file.is_none();
                    if unbegun {
                        *file = Some(Err(error));
                    }
                    unbegun
                });
            }
        });
        *self.latest.lock() = Some(spool.clone());
        spool
    }
}

fn remove_leftovers(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else { return };
    for entry in entries.flatten() {
        if entry.file_name().to_string_lossy().starts_with("spool-")
            && let Err(error) = std::fs::remove_file(entry.path())
        {
            tracing::warn!(%error, path = %entry.path().display(), "cannot remove an old snapshot file");
        }
    }
}
