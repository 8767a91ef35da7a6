//! Storage for scheduled snapshots: a directory, or a bucket of an S3-compatible store.

use std::{
    error::Error,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::StreamExt as _;
use keystead_client::transport::Failure;
use object_store::{
    Certificate, ClientOptions, ObjectStore, ObjectStoreExt as _, RetryConfig, WriteMultipart,
    aws::{AmazonS3, AmazonS3Builder},
    path::Path as Key,
};

use super::Archive;
use crate::{
    backup::{BackupError, KeysteadMeta, read_meta},
    core::{
        pipeline::Upload,
        sys::cluster::snapshot_auto::{S3, Schedule, Target},
    },
};

/// Maximum number of parts of an upload in flight, each of [`PART_BYTES`].
const PARTS: usize = 2;
const PART_BYTES: usize = 8 << 20;
/// Number of bytes after which the free disk space is checked again.
const SPACE_CHECK_BYTES: u64 = 4 << 20;
/// Number of bytes at the start of a snapshot that contain its metadata.
const META_BYTES: u64 = 64 << 10;
/// Timeout for a store that does not respond, and for repeating one request.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);

/// The directory or S3 bucket in which a schedule stores its snapshots.
pub(in crate::node) struct SnapshotStore {
    location: Location,
    /// Name of the schedule.
    name: String,
    schedule: Schedule,
}

enum Location {
    Directory(PathBuf),
    Bucket { store: Arc<dyn ObjectStore>, prefix: String, name: String },
}

/// A stored snapshot that can be read as a local file.
pub(in crate::node) enum Fetched {
    /// The stored file itself.
    InPlace(PathBuf),
    /// A temporary copy, which is removed when this value is dropped.
    Copy(Upload),
}

impl Fetched {
    /// Path of the local file with the snapshot.
    pub fn path(&self) -> &Path {
        match self {
            Self::InPlace(path) => path,
            Self::Copy(copy) => copy.path(),
        }
    }
}

/// A stored snapshot in a listing.
struct StoredFile {
    file: String,
    created_ms: u64,
    bytes: u64,
}

impl SnapshotStore {
    /// Opens the storage of the schedule `name`, without contacting it.
    pub fn open(name: &str, schedule: &Schedule) -> Result<Self, String> {
        let location = match &schedule.target {
            Target::Local { .. } => Location::Directory(PathBuf::from(&schedule.path_prefix)),
            Target::S3(s3) => Location::Bucket {
                store: Arc::new(connect(s3)?),
                prefix: schedule.path_prefix.trim_matches('/').to_owned(),
                name: s3.bucket.clone(),
            },
        };
        Ok(Self { location, name: name.to_owned(), schedule: schedule.clone() })
    }

    /// Returns the file name for a snapshot that was created at this time.
    /// Schedules can share a directory, so the name of the schedule is part of it. It comes last,
    /// where it cannot be mistaken for part of another schedule's prefix.
    pub fn file(&self, created_ms: u64) -> String {
        format!("{}-{created_ms:013}-{}.snap", self.schedule.file_prefix, self.name)
    }

    /// Returns the URL of a stored file, for messages to the operator.
    pub fn url(&self, file: &str) -> String {
        match &self.location {
            Location::Directory(dir) => format!("file://{}", dir.join(file).display()),
            Location::Bucket { prefix, name, .. } => format!("s3://{name}/{}", key(prefix, file)),
        }
    }

    /// Stores a snapshot archive. The file gets its name when it is complete.
    /// `free_space` returns the free space of a directory in bytes, because the directory may be on
    /// the disk of the data directory.
    pub async fn put(
        &self,
        file: &str,
        archive: Archive,
        free_space: impl Fn(&Path) -> Result<u64, String> + Send + 'static,
    ) -> Result<(), String> {
        match &self.location {
            Location::Directory(dir) => {
                let dir = dir.clone();
                let file = file.to_owned();
                let put = tokio::task::spawn_blocking(move || put_file(&dir, &file, archive, free_space));
                put.await.map_err(|e| e.to_string())?
            }
            Location::Bucket { store, prefix, .. } => put_object(&**store, &key(prefix, file), archive).await,
        }
    }

    /// Returns a stored snapshot as a local file, and downloads it if it is in a bucket.
    /// A snapshot in a bucket is copied to `to`, as long as `free_space` (in bytes) is enough for
    /// the rest.
    pub async fn fetch(
        &self,
        file: &str,
        to: PathBuf,
        free_space: impl Fn() -> Result<u64, String>,
    ) -> Result<Fetched, String> {
        let (store, prefix) = match &self.location {
            Location::Directory(dir) => return Ok(Fetched::InPlace(dir.join(file))),
            Location::Bucket { store, prefix, .. } => (store, prefix),
        };
        let found = store.get(&key(prefix, file)).await.map_err(error_text)?;
        let mut left = found.meta.size;
        let mut looked_at = u64::MAX;
        let mut body = found.into_stream();
        let copy = Upload::at(to);
        let mut out = create(copy.path()).map_err(|e| e.to_string())?;
        while let Some(bytes) = body.next().await {
            let bytes = bytes.map_err(error_text)?;
            if looked_at - left >= SPACE_CHECK_BYTES {
                let room = free_space()?;
                if left > room {
                    return Err(format!(
                        "there is no room for a copy on this node's disk ({left} more bytes are needed, and {room} are free)"
                    ));
                }
                looked_at = left;
            }
            crate::state::blocking_if(true, || out.write_all(&bytes)).map_err(|e| e.to_string())?;
            left = left.saturating_sub(bytes.len() as u64);
        }
        Ok(Fetched::Copy(copy))
    }

    /// Removes the snapshots that the retention rules do not keep, after `newest` was stored.
    ///
    /// A file is removed only if its content says that it is from this cluster.
    /// Returns the other files that have names of this schedule.
    pub async fn remove_old(&self, newest: &KeysteadMeta) -> Result<Vec<String>, String> {
        let (mut own, mut others) = (Vec::new(), Vec::new());
        for found in self.list().await? {
            let is_own = found.created_ms == newest.created_ms
                || self.read_meta(&found).await?.is_some_and(|meta| {
                    // A restored copy of a vault has the id of the original, and another cluster id.
                    meta.vault_id == newest.vault_id && meta.cluster_id == newest.cluster_id
                });
            if is_own { own.push(found) } else { others.push(found.file) }
        }
        for file in self.surplus(own, newest.created_ms, newest.restored_ms) {
            tracing::info!(file, "an old scheduled snapshot is removed");
            self.remove(&file).await?;
        }
        Ok(others)
    }

    /// Reads the metadata of a stored file. `None` if it is not a snapshot that this release reads.
    async fn read_meta(&self, found: &StoredFile) -> Result<Option<KeysteadMeta>, String> {
        let meta = match &self.location {
            _ if found.bytes == 0 => return Ok(None),
            Location::Directory(dir) => {
                let path = dir.join(&found.file);
                let read = move || read_meta(fs::File::open(path).map_err(BackupError::Io)?);
                tokio::task::spawn_blocking(read).await.map_err(|e| e.to_string())?
            }
            Location::Bucket { store, prefix, .. } => {
                let start = store.get_range(&key(prefix, &found.file), 0..found.bytes.min(META_BYTES)).await;
                read_meta(&start.map_err(error_text)?[..])
            }
        };
        Ok(meta.ok().map(|meta| meta.keystead))
    }

    /// Removes one stored snapshot.
    pub async fn remove(&self, file: &str) -> Result<(), String> {
        match &self.location {
            Location::Directory(dir) => {
                let path = dir.join(file);
                let removed = tokio::task::spawn_blocking(move || fs::remove_file(path));
                removed.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
            }
            Location::Bucket { store, prefix, .. } => {
                store.delete(&key(prefix, file)).await.map_err(error_text)
            }
        }
    }

    /// Returns the files to remove. Those from before `restored_ms` count as one file of that time.
    fn surplus(&self, mut found: Vec<StoredFile>, newest_ms: u64, restored_ms: u64) -> Vec<String> {
        let Schedule { retain, retain_age_s, target, .. } = &self.schedule;
        found.sort_by_key(|found| std::cmp::Reverse(found.created_ms));
        let room = match target {
            Target::Local { max_space_bytes: 0 } | Target::S3(_) => u64::MAX,
            Target::Local { max_space_bytes } => *max_space_bytes,
        };
        let (mut bytes, mut newer) = (0_u64, 0);
        let surplus = found.into_iter().filter(|found| {
            let is_beyond_count = newer >= *retain;
            if found.created_ms >= restored_ms {
                (bytes, newer) = (bytes.saturating_add(found.bytes), newer + 1);
            }
            let age_s = newest_ms.saturating_sub(found.created_ms.max(restored_ms)) / 1000;
            let is_old = *retain_age_s > 0 && age_s > *retain_age_s;
            found.created_ms != newest_ms && (is_beyond_count || is_old || bytes > room)
        });
        surplus.map(|found| found.file).collect()
    }

    async fn list(&self) -> Result<Vec<StoredFile>, String> {
        let (file_prefix, name) = (&self.schedule.file_prefix, &self.name);
        match &self.location {
            Location::Directory(dir) => {
                let (dir, file_prefix, name) = (dir.clone(), file_prefix.clone(), name.clone());
                let listed = tokio::task::spawn_blocking(move || list_directory(&dir, &file_prefix, &name));
                listed.await.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
            }
            Location::Bucket { store, prefix, .. } => {
                let folder = (!prefix.is_empty()).then(|| Key::from(prefix.as_str()));
                let listed = store.list_with_delimiter(folder.as_ref()).await.map_err(error_text)?;
                let found = listed.objects.into_iter().filter_map(|object| {
                    let file = object.location.filename()?.to_owned();
                    let created_ms = created_ms(&file, file_prefix, name)?;
                    Some(StoredFile { file, created_ms, bytes: object.size })
                });
                Ok(found.collect())
            }
        }
    }
}

/// Parses the creation time in a file name.
/// `None` if the file does not belong to the schedule `name`.
fn created_ms(file: &str, file_prefix: &str, name: &str) -> Option<u64> {
    let number = file.strip_prefix(file_prefix)?.strip_prefix('-')?;
    let number = number.strip_suffix(".snap")?.strip_suffix(name)?.strip_suffix('-')?;
    (number.len() >= 13 && number.bytes().all(|byte| byte.is_ascii_digit())).then(|| number.parse().ok())?
}

fn key(prefix: &str, file: &str) -> Key {
    Key::from(format!("{prefix}/{file}"))
}

/// Returns the text of an error, with the cause of a failed TLS handshake, which the library omits.
fn error_text(error: object_store::Error) -> String {
    let mut causes = std::iter::successors(Some(&error as &(dyn Error + 'static)), |cause| {
        // `source` of an `io::Error` skips the error that it wraps.
        match (*cause).downcast_ref::<io::Error>() {
            Some(outer) => outer.get_ref().map(|inner| inner as &(dyn Error + 'static)),
            None => (*cause).source(),
        }
    });
    match causes.find_map(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(tls) => format!("{error}: {}", Failure::Tls(io::Error::other(tls.clone()))),
        None => error.to_string(),
    }
}

fn connect(s3: &S3) -> Result<AmazonS3, String> {
    let mut options = ClientOptions::new()
        .with_connect_timeout(STORE_TIMEOUT)
        // `with_timeout` would limit the whole transfer of a large snapshot.
        .with_timeout_disabled()
        .with_read_timeout(STORE_TIMEOUT)
        .with_allow_http(s3.disable_tls)
        // The library has other rules than the other connections to find the roots of the system.
        .with_no_system_certificates(true);
    for root in keystead_tls::system_roots() {
        options = options.with_root_certificate(Certificate::from_der(&root).map_err(error_text)?);
    }
    if !s3.ca_cert.is_empty() {
        let certificates = Certificate::from_pem_bundle(s3.ca_cert.as_bytes()).map_err(error_text)?;
        for certificate in certificates {
            options = options.with_root_certificate(certificate);
        }
    }
    let retry = RetryConfig { retry_timeout: STORE_TIMEOUT, ..RetryConfig::default() };
    let (secret, session) = s3.expose_secrets();
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&s3.bucket)
        .with_client_options(options)
        .with_retry(retry)
        .with_virtual_hosted_style_request(!s3.force_path_style && s3.endpoint.is_empty());
    if !s3.region.is_empty() {
        builder = builder.with_region(&s3.region);
    }
    if !s3.endpoint.is_empty() {
        let scheme = if s3.disable_tls { "http" } else { "https" };
        let endpoint = match s3.endpoint.contains("://") {
            true => s3.endpoint.clone(),
            false => format!("{scheme}://{}", s3.endpoint),
        };
        builder = builder.with_endpoint(endpoint);
    }
    if !s3.access_key_id.is_empty() {
        builder = builder.with_access_key_id(&s3.access_key_id).with_secret_access_key(secret);
    }
    if !session.is_empty() {
        builder = builder.with_token(session);
    }
    builder.build().map_err(error_text)
}

async fn put_object(store: &dyn ObjectStore, key: &Key, mut archive: Archive) -> Result<(), String> {
    let upload = store.put_multipart(key).await.map_err(error_text)?;
    let mut parts = WriteMultipart::new_with_chunk_size(upload, PART_BYTES);
    while let Some(chunk) = archive.recv().await {
        let sent = match chunk {
            Ok(chunk) => match parts.wait_for_capacity(PARTS).await {
                Ok(()) => {
                    parts.put(chunk);
                    Ok(())
                }
                Err(error) => Err(error_text(error)),
            },
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = sent {
            // An incomplete upload is useless and costs money.
            if let Err(error) = parts.abort().await {
                tracing::warn!(%error, "an incomplete upload cannot be removed from the store");
            }
            return Err(error);
        }
    }
    parts.finish().await.map(drop).map_err(error_text)
}

fn create(path: &Path) -> io::Result<fs::File> {
    OpenOptions::new().create_new(true).write(true).mode(0o600).open(path)
}

/// Writes an archive to `file` in `dir`, see [`SnapshotStore::put`]. Blocks until it is complete.
pub(in crate::node) fn put_file(
    dir: &Path,
    file: &str,
    mut archive: Archive,
    free_space: impl Fn(&Path) -> Result<u64, String>,
) -> Result<(), String> {
    let error_text = |error: io::Error| error.to_string();
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(error_text)?;
    let temporary = Upload::at(dir.join(format!("{file}.tmp")));
    let mut out = create(temporary.path()).map_err(error_text)?;
    let mut unlooked = SPACE_CHECK_BYTES;
    while let Some(chunk) = archive.blocking_recv() {
        let chunk = chunk.map_err(error_text)?;
        if unlooked >= SPACE_CHECK_BYTES {
            if free_space(dir)? < SPACE_CHECK_BYTES {
                return Err(format!(
                    "there is no room in {}, which is on the disk of this node's data: keep fewer snapshots, or store them elsewhere",
                    dir.display()
                ));
            }
            unlooked = 0;
        }
        out.write_all(&chunk).map_err(error_text)?;
        unlooked += chunk.len() as u64;
    }
    out.sync_all().map_err(error_text)?;
    fs::rename(temporary.path(), dir.join(file)).map_err(error_text)?;
    fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(error_text)
}

fn list_directory(dir: &Path, file_prefix: &str, name: &str) -> io::Result<Vec<StoredFile>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let file = entry.file_name().to_string_lossy().into_owned();
        if let Some(created_ms) = created_ms(&file, file_prefix, name) {
            found.push(StoredFile { file, created_ms, bytes: entry.metadata()?.len() });
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    fn store(retain: u64, retain_age_s: u64, max_space_bytes: u64) -> SnapshotStore {
        let schedule = Schedule {
            interval_s: 60,
            retain,
            retain_age_s,
            path_prefix: "/x".to_owned(),
            file_prefix: "k".to_owned(),
            test_restore: false,
            target: Target::Local { max_space_bytes },
        };
        SnapshotStore { location: Location::Directory("/x".into()), name: "daily".to_owned(), schedule }
    }

    fn found() -> Vec<StoredFile> {
        let file = |n: u64| format!("k-{:013}-daily.snap", n * 1000);
        let of = |n: u64| StoredFile { file: file(n), created_ms: n * 1000, bytes: 10 };
        (1..=5).map(of).collect()
    }

    #[test]
    fn retention_limits_count_age_and_space() {
        let left = |store: &SnapshotStore| 5 - store.surplus(found(), 5_000, 0).len();
        assert_eq!(left(&store(3, 0, 0)), 3);
        assert_eq!(left(&store(9, 1, 0)), 2, "the others are older than a second");
        assert_eq!(left(&store(9, 0, 25)), 2);
        assert_eq!(left(&store(1, 1, 5)), 1, "the newest stays");
        let gone = store(3, 0, 0).surplus(found(), 5_000, 0);
        assert_eq!(
            gone,
            ["k-0000000002000-daily.snap", "k-0000000001000-daily.snap"],
            "the oldest are removed"
        );
    }

    #[test]
    fn retention_starts_again_after_a_restore() {
        let removed = |store: SnapshotStore| store.surplus(found(), 5_000, 3_500).len();
        assert_eq!(removed(store(3, 0, 0)), 0, "only two snapshots are newer than the restore");
        assert_eq!(removed(store(9, 1, 0)), 0, "their age counts from the restore");
        assert_eq!(removed(store(2, 0, 0)), 3);
    }

    #[test]
    fn files_of_other_schedules_are_ignored() {
        for file in [
            "k-x-daily.snap",
            "k--daily.snap",
            "k-1-daily.snap",
            "other-1700000000000-daily.snap",
            "k-1700000000000-daily.snap.tmp",
            "k-1700000000000.snap",
            "k-1700000000000-hourly.snap",
            "k-1700000000000-not-daily.snap",
            "k-1700000000000-daily-not.snap",
            "k-more-1700000000000-daily.snap",
        ] {
            assert_eq!(created_ms(file, "k", "daily"), None, "{file}");
        }
        let ours = store(1, 0, 0).file(1_700_000_000_000);
        assert_eq!(ours, "k-1700000000000-daily.snap");
        assert_eq!(created_ms(&ours, "k", "daily"), Some(1_700_000_000_000));
    }

    #[tokio::test]
    async fn schedules_in_one_directory_remove_only_their_own_files() {
        let dir = tempfile::tempdir().unwrap();
        let of = |name: &str| SnapshotStore {
            location: Location::Directory(dir.path().into()),
            name: name.to_owned(),
            ..store(1, 0, 0)
        };
        let (daily, other) = (of("daily"), of("not-daily"));
        let [old, new] = [1_700_000_000_000, 1_700_000_000_001];
        let unnamed = "k-1700000000000.snap".to_owned();
        let meta = |created_ms, vault_id: &str, cluster_id: &str| {
            let mut meta = crate::backup::tests::meta(0);
            (meta.keystead.created_ms, meta.keystead.vault_id) = (created_ms, vault_id.to_owned());
            meta.keystead.cluster_id = cluster_id.to_owned();
            meta
        };
        let put = |file: String, meta: crate::backup::Meta| {
            let out = fs::File::create(dir.path().join(file)).unwrap();
            crate::backup::write(out, &[][..], &meta, crate::backup::tests::sign).unwrap();
        };
        for file in [daily.file(old), daily.file(new), other.file(old), other.file(new), unnamed.clone()] {
            put(file, meta(old, "v", "c"));
        }
        let mut foreign = [1, 2, 3].map(|n| daily.file(old - n));
        put(foreign[0].clone(), meta(old, "lost vault", "c"));
        put(foreign[1].clone(), meta(old, "v", "restored copy"));
        fs::write(dir.path().join(&foreign[2]), "notes").unwrap();
        let newest = KeysteadMeta { restored_ms: new, ..meta(new, "v", "c").keystead };
        let mut reported = daily.remove_old(&newest).await.unwrap();
        reported.sort();
        foreign.sort();
        assert_eq!(reported, foreign);
        let left = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
        let mut left: Vec<String> = left.map(|file| file.into_string().unwrap()).collect();
        left.sort();
        assert_eq!(left[..3], foreign);
        assert_eq!(left[3..], [other.file(old), unnamed, daily.file(new), other.file(new)]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn copy_needs_room_for_all_of_it() {
        let bucket = Arc::new(InMemory::new());
        let large = vec![7; 9 << 20];
        bucket.put(&key("p", "x"), large.clone().into()).await.unwrap();
        let location = Location::Bucket { store: bucket, prefix: "p".to_owned(), name: "b".to_owned() };
        let store = SnapshotStore { location, ..store(1, 0, 0) };
        let dir = tempfile::tempdir().unwrap();
        let to = dir.path().join("copy");
        let refused = store.fetch("x", to.clone(), || Ok((9 << 20) - 1)).await.err().unwrap();
        assert!(refused.contains("no room") && !to.exists(), "{refused}");
        let fetched = store.fetch("x", to.clone(), || Ok(9 << 20)).await.unwrap();
        assert!(fs::read(fetched.path()).unwrap() == large);
        drop(fetched);
        assert!(!to.exists());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn local_snapshot_leaves_reserved_space_free() {
        let dir = tempfile::tempdir().unwrap();
        let store = SnapshotStore { location: Location::Directory(dir.path().into()), ..store(1, 0, 0) };
        let stored = async |free_bytes: u64| {
            let (chunks, archive) = tokio::sync::mpsc::channel(9);
            for _ in 0..9 {
                chunks.send(Ok(vec![7; 1 << 20].into())).await.unwrap();
            }
            drop(chunks);
            let written = |dir: &Path| {
                let files = fs::read_dir(dir).unwrap();
                files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>()
            };
            let outcome = store.put("x", archive, move |dir| Ok(free_bytes - written(dir))).await;
            (outcome, written(dir.path()))
        };
        let (refused, left) = stored(11 << 20).await;
        assert!(refused.as_ref().is_err_and(|why| why.contains("keep fewer")) && left == 0, "{refused:?}");
        assert_eq!(stored(12 << 20).await, (Ok(()), 9 << 20));
    }

    #[tokio::test]
    async fn local_snapshot_is_read_without_a_copy() {
        let fetched = store(1, 0, 0).fetch("x", "/copy".into(), || Err("asked".to_owned())).await.unwrap();
        assert_eq!(fetched.path(), Path::new("/x/x"));
    }
}
