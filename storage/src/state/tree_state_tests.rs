//! Tests of the state through its public interface.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proptest::prelude::*;

use super::*;
use crate::{
    snapshot::{SnapshotReader, restore_chunks::RestoreChunks},
    state::request_dedup::AppliedRequest,
    txn::{Command, RestoreCommit, Txn, Write},
};

fn open(path: &Path) -> TreeState {
    TreeState::open(&DataDir::open(path).expect("free")).expect("good")
}

fn root() -> FolderKey {
    FolderKey::root([9; 16])
}

/// Returns the key for a path like `a/b/c`.
fn key(path: &str) -> RecordKey {
    let (folders, name) = path.rsplit_once('/').unwrap_or(("", path));
    let folder = folders
        .split('/')
        .filter(|s| !s.is_empty())
        .fold(root(), |folder, segment| folder.folder(segment.as_bytes()).expect("valid"));
    folder.child(name.as_bytes()).expect("valid")
}

fn put(path: &str, value: impl Into<Bytes>) -> Write {
    Write::Put { key: key(path), value: value.into() }
}

fn delete(path: &str) -> Write {
    Write::Delete { key: key(path) }
}

fn id(index: u64) -> LogId {
    LogId { term: 1, node: 1, index }
}

fn entry(index: u64, txn: Txn) -> ApplyEntry {
    let command = Command { term: 1, sequence: index, cluster_time_ms: index, txn, checkpoint: None };
    ApplyEntry { log_id: id(index), op: ApplyOp::Command(command) }
}

fn write(index: u64, writes: Vec<Write>) -> ApplyEntry {
    let mut request_id = [0; 16];
    request_id[..8].copy_from_slice(&index.to_be_bytes());
    let response = Bytes::copy_from_slice(&index.to_be_bytes());
    entry(index, Txn { request_id: RequestId(request_id), writes, response, ..Txn::default() })
}

fn checkpoint(index: u64, of: Option<(u64, [u8; 32])>) -> ApplyEntry {
    let mark = Some(CheckpointMark { of });
    let txn = Txn::default();
    let command = Command { term: 1, sequence: index, cluster_time_ms: index, txn, checkpoint: mark };
    ApplyEntry { log_id: id(index), op: ApplyOp::Command(command) }
}

/// Writes and deletes of a few names, which depend only on the index.
fn busy(index: u64) -> ApplyEntry {
    let n = index.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
    let path = format!("f{}/g{}/{}", n % 5, n % 3, n % 17);
    match n % 7 {
        0 => write(index, vec![delete(&path), put(&format!("x{}", n % 4), vec![n as u8; 40])]),
        1 => ApplyEntry { log_id: id(index), op: ApplyOp::Membership(vec![n as u8; 9].into()) },
        2 => write(index, vec![put(&path, vec![n as u8; 100_000])]),
        _ => write(index, vec![put(&path, vec![n as u8; 50])]),
    }
}

fn flush(state: &TreeState) {
    let (sender, receiver) = mpsc::channel();
    state.flush(Box::new(move |result| sender.send(result).expect("the test waits")));
    receiver.recv().expect("done is called").expect("flush");
}

fn names(children: &[Child]) -> Vec<String> {
    let name = |c: &Child| String::from_utf8_lossy(&c.segment).into_owned() + if c.folder { "/" } else { "" };
    children.iter().map(name).collect()
}

/// Returns all records of a mount.
fn contents(state: &TreeState) -> BTreeMap<RecordKey, Record> {
    fn walk(state: &TreeState, folder: &FolderKey, out: &mut BTreeMap<RecordKey, Record>) {
        for child in state.children(folder, None, usize::MAX).expect("list") {
            if child.folder {
                walk(state, &folder.folder(&child.segment).expect("valid"), out);
            } else {
                let key = folder.child(&child.segment).expect("valid");
                let record = state.get(&key).expect("read").expect("listed");
                out.insert(key, record);
            }
        }
    }
    let mut out = BTreeMap::new();
    walk(state, &root(), &mut out);
    out
}

#[test]
fn flushed_rows_are_read_from_the_cache() {
    let base = tempfile::tempdir().expect("tempdir");
    let state = open(base.path());
    let cached = |path: &str| state.shared.cached(&crate::state::row::record_key(&key(path)));
    let large = vec![0; 20_000];
    state.apply(vec![write(1, vec![put("a", "1"), put("b", "1"), put("c", large)])]).expect("applied");
    flush(&state);
    let row = cached("a").expect("cached").expect("not deleted");
    assert_eq!(row.version().index, 1);
    assert_eq!(cached("c"), None, "it is too large");
    state.apply(vec![write(2, vec![put("a", "2"), delete("b")])]).expect("applied");
    flush(&state);
    assert_eq!((cached("a").expect("cached").map(|row| row.version().index), cached("b")), (Some(2), None));
}

#[test]
fn large_row_is_cached_from_its_first_read_until_it_changes() {
    let base = tempfile::tempdir().expect("tempdir");
    let state = open(base.path());
    for index in 1..=2 {
        state.apply(vec![write(index, vec![put("a", vec![0; 200_000])])]).expect("applied");
        flush(&state);
        assert_eq!(state.get(&key("a")).expect("read").expect("stored").version.index, index);
        assert!(state.shared.cached(&row::record_key(&key("a"))).is_some());
    }
}

/// Returns the digest after comparing it with all rows.
fn scrubbed(state: &TreeState) -> [u8; 32] {
    state.snapshot().expect("free").verify().expect("the digest that followed the changes")
}

#[test]
fn applied_records_are_readable_before_and_after_the_flush() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    let large = vec![5; 300_000];
    let writes = vec![put("app/db", "one"), put("app/large", large.clone()), put("app/x/y", "two")];
    state.apply(vec![write(1, writes)]).expect("apply");
    let clear = RecordKey::clear("seal").expect("valid");
    let value = Bytes::from_static(b"config");
    let put_clear = Write::Put { key: clear.clone(), value: value.clone() };
    state.apply(vec![write(2, vec![put_clear])]).expect("apply");
    let check = |state: &TreeState| {
        let version = Version { generation: 1, index: 1 };
        let record = state.get(&key("app/db")).expect("read").expect("there");
        assert_eq!(record, Record { version, value: Bytes::from_static(b"one") });
        assert_eq!(state.get(&key("app/large")).expect("read").expect("there").value, large);
        assert_eq!(state.get(&clear).expect("read").expect("there").value, value);
        assert_eq!(state.get(&key("app/none")).expect("read"), None);
        let app = root().folder(b"app").expect("valid");
        assert_eq!(names(&state.children(&app, None, 10).expect("list")), ["db", "large", "x/"]);
        assert_eq!(state.children_version(&app).expect("read"), Some(version));
        assert_eq!(state.applied().log_id, Some(id(2)));
        assert_eq!(state.applied().cluster_time_ms, 2);
    };
    check(&state);
    flush(&state);
    assert_eq!(state.flushed(), Some(id(2)));
    check(&state);
    drop(state);
    check(&open(dir.path()));
}

#[test]
fn entries_out_of_order_are_rejected() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    state.apply(vec![busy(1), busy(2)]).expect("apply");
    assert!(state.apply(vec![busy(2)]).is_err());
    assert!(state.apply(vec![busy(4)]).is_err());
    state.apply(vec![busy(3)]).expect("a refusal changes nothing");
}

#[test]
fn the_digest_does_not_depend_on_batching() {
    let digests: Vec<[u8; 32]> = [1usize, 7, 400]
        .into_iter()
        .map(|size| {
            let dir = tempfile::tempdir().expect("tempdir");
            let state = open(dir.path());
            let entries: Vec<_> = (1..=400).map(busy).collect();
            for (n, some) in entries.chunks(size).enumerate() {
                state.apply(some.to_vec()).expect("apply");
                if size == 7 && n % 10 == 0 {
                    flush(&state);
                }
            }
            scrubbed(&state)
        })
        .collect();
    assert_eq!(digests[0], digests[1]);
    assert_eq!(digests[0], digests[2]);
}

#[test]
fn applying_again_after_a_crash_gives_the_same_state() {
    let whole = tempfile::tempdir().expect("tempdir");
    let expected = open(whole.path());
    expected.apply((1..=300).map(busy).collect()).expect("apply");
    let dir = tempfile::tempdir().expect("tempdir");
    let mut applied = 0;
    for durable in [40u64, 41, 170, 300] {
        let state = open(dir.path());
        assert_eq!(state.applied().log_id.map_or(0, |id| id.index), state.flushed().map_or(0, |id| id.index));
        assert!(state.applied().log_id.is_none_or(|id| id.index <= applied));
        let from = state.applied().log_id.map_or(1, |id| id.index + 1);
        state.set_durable_log(Arc::new(move || durable));
        for index in from..=300 {
            state.apply(vec![busy(index)]).expect("apply");
            if index == durable {
                flush(&state);
                applied = index;
            }
        }
        // The state is closed with the rest in memory. The log does not have these entries on the
        // disk, so the state may not either.
    }
    let state = open(dir.path());
    assert_eq!(state.applied(), expected.applied());
    assert_eq!(contents(&state), contents(&expected));
    assert_eq!(scrubbed(&state), scrubbed(&expected));
}

#[test]
fn the_state_on_disk_is_never_ahead_of_the_log() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    let durable = Arc::new(AtomicU64::new(0));
    let cell = Arc::clone(&durable);
    state.set_durable_log(Arc::new(move || cell.load(Ordering::Acquire)));
    let (sender, receiver) = mpsc::channel();
    state.apply(vec![busy(1)]).expect("apply");
    state.flush(Box::new(move |result| sender.send(result).expect("the test waits")));
    assert!(receiver.recv_timeout(Duration::from_millis(50)).is_err());
    assert_eq!(state.flushed(), None);
    durable.store(1, Ordering::Release);
    receiver.recv().expect("done is called").expect("flush");
    assert_eq!(state.flushed(), Some(id(1)));
}

#[test]
fn applied_requests_survive_a_restart() {
    let dir = tempfile::tempdir().expect("tempdir");
    let request = |n: u64| RequestId(u128::from(n).to_be_bytes());
    let recorded = |n: u64| {
        entry(n, Txn { request_id: request(n), response: vec![n as u8; 1 << 20].into(), ..Txn::default() })
    };
    let state = open(dir.path());
    state.apply((1..=20).map(recorded).collect()).expect("apply");
    let digest = scrubbed(&state);
    let check = |state: &TreeState| {
        assert_eq!(state.oldest_request_index(), 5);
        assert_eq!(state.request(request(4)), None);
        let version = Version { generation: 1, index: 5 };
        assert_eq!(state.request(request(5)), Some((version, vec![5; 1 << 20].into())));
    };
    check(&state);
    drop(state);
    let state = open(dir.path());
    check(&state);
    assert_eq!(scrubbed(&state), digest);
    let again = entry(21, Txn { request_id: request(20), ..Txn::default() });
    let outcomes = state.apply(vec![again]).expect("apply");
    assert!(matches!(&outcomes[..], [Outcome::Duplicate { version, .. }] if version.index == 20));
}

struct Watcher {
    state: std::sync::Weak<TreeState>,
    seen: Mutex<Vec<(u64, usize)>>,
    replaced: AtomicBool,
    mismatch: AtomicU64,
}

impl Observer for Watcher {
    fn applied(&self, log_id: LogId, changed: &[RecordKey]) {
        let state = self.state.upgrade().expect("alive");
        assert!(state.applied().log_id < Some(log_id), "published before it was observed");
        for key in changed {
            let record = state.get(key).expect("read").expect("visible when observed");
            assert_eq!(record.version.index, log_id.index);
        }
        self.seen.lock().push((log_id.index, changed.len()));
    }

    fn replaced(&self, applied: &Applied) {
        let state = self.state.upgrade().expect("alive");
        assert!(state.applied().log_id < applied.log_id, "published before it was observed");
        self.replaced.store(true, Ordering::Release);
    }

    fn digest_mismatch(&self, index: u64) {
        self.mismatch.store(index, Ordering::Release);
    }
}

#[test]
fn an_applied_entry_does_not_stay_in_memory() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    let frame = Bytes::from(vec![7; 4096]);
    let txn = Txn {
        request_id: RequestId([1; 16]),
        writes: vec![put("a/b", frame.slice(..1000))],
        response: frame.slice(1000..1200),
        ..Txn::default()
    };
    state.apply(vec![entry(1, txn)]).expect("apply");
    assert!(!frame.is_unique(), "the memtable has the value until it is on the disk");
    flush(&state);
    // The flusher calls back before it frees the memory.
    let deadline = Instant::now() + Duration::from_secs(10);
    while !frame.is_unique() {
        assert!(Instant::now() < deadline, "something small still keeps all of an entry in memory");
        std::thread::yield_now();
    }
}

fn watched(path: &Path) -> (Arc<TreeState>, Arc<Watcher>) {
    let state = Arc::new(open(path));
    let watcher = Arc::new(Watcher {
        state: Arc::downgrade(&state),
        seen: Mutex::default(),
        replaced: AtomicBool::new(false),
        mismatch: AtomicU64::new(0),
    });
    state.set_observer(watcher.clone());
    (state, watcher)
}

#[test]
fn a_change_is_visible_before_it_is_observed_and_published() {
    let dir = tempfile::tempdir().expect("tempdir");
    let (state, watcher) = watched(dir.path());
    let blank = ApplyEntry { log_id: id(2), op: ApplyOp::Blank };
    state.apply(vec![write(1, vec![put("a", "1"), put("b", "2")]), blank]).expect("apply");
    assert_eq!(*watcher.seen.lock(), [(1, 2), (2, 0)]);
}

#[test]
fn a_checkpoint_with_another_digest_is_reported() {
    let dir = tempfile::tempdir().expect("tempdir");
    let (state, watcher) = watched(dir.path());
    state.apply(vec![busy(1), checkpoint(2, None), busy(3)]).expect("apply");
    flush(&state);
    let (index, digest) = state.newest_checkpoint().expect("a checkpoint was passed");
    assert_eq!(index, 2);
    state.apply(vec![checkpoint(4, Some((2, digest)))]).expect("apply");
    flush(&state);
    assert_eq!(watcher.mismatch.load(Ordering::Acquire), 0);
    drop((state, watcher));
    let (state, watcher) = watched(dir.path());
    assert_eq!(state.newest_checkpoint().map(|(index, _)| index), Some(4), "kept over a restart");
    state.apply(vec![checkpoint(5, Some((2, [1; 32])))]).expect("apply");
    flush(&state);
    let deadline = Instant::now() + Duration::from_secs(10);
    while watcher.mismatch.load(Ordering::Acquire) != 2 {
        assert!(Instant::now() < deadline, "not reported");
        thread::yield_now();
    }
}

#[test]
fn after_a_failure_the_state_is_stopped() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    state.shared.fail(&StorageError::io("sync", std::io::Error::other("the disk is gone")));
    assert!(state.failure().expect("stopped").contains("the disk is gone"));
    assert!(matches!(state.apply(vec![busy(1)]), Err(StorageError::Stopped { .. })));
    let (sender, receiver) = mpsc::channel();
    state.flush(Box::new(move |result| sender.send(result).expect("the test waits")));
    assert!(receiver.recv().expect("done is called").is_err());
}

/// Installs a snapshot in another state.
fn install(file: &crate::SnapshotFile, to: &TreeState) -> Result<(), StorageError> {
    let manifest = Manifest::from_bytes(&file.manifest().to_bytes())?;
    let mut installer = to.begin_install(manifest)?;
    for n in 0..file.manifest().chunks {
        assert_eq!(installer.next_chunk(), n);
        installer.add_chunk(n, &file.read_chunk(n)?)?;
    }
    installer.finish()
}

#[test]
fn a_snapshot_during_writes_is_the_state_at_its_index() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    // Enough keys for several pages of a listing, on the disk and in the memtable.
    let many = |index: u64, value: u64| {
        let writes = (0..100).map(|n| put(&format!("m{}/{n}", index % 30), value.to_be_bytes().to_vec()));
        write(index, writes.collect())
    };
    state.apply((1..=60).map(|i| many(i, i)).collect()).expect("apply");
    flush(&state);
    state.apply((61..=80).map(|i| many(i, i)).chain((81..=200).map(busy)).collect()).expect("apply");
    let expected = contents(&state);
    let snapshot = state.snapshot().expect("free");
    assert_eq!(snapshot.meta().log_id, Some(id(200)));
    assert!(matches!(state.snapshot(), Err(StorageError::Busy { .. })));

    let stop = AtomicBool::new(false);
    let path = dir.path().join("snapshots").join("one");
    let file = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut index = 200;
            while !stop.load(Ordering::Acquire) || index < 300 {
                index += 1;
                let gone = (0..100).map(|n| delete(&format!("m{}/{n}", index % 30))).collect();
                let new = match index % 3 {
                    0 => write(index, gone),
                    1 => many(index, index),
                    _ => busy(index),
                };
                state.apply(vec![new]).expect("apply");
            }
        });
        let file = snapshot.write_file(&path);
        stop.store(true, Ordering::Release);
        writer.join().expect("writes go on");
        file.expect("spool")
    });
    assert_ne!(contents(&state), expected);

    let other_dir = tempfile::tempdir().expect("tempdir");
    let (other, watcher) = watched(other_dir.path());
    other.apply(vec![write(1, vec![put("only/here", "x")])]).expect("apply");
    install(&file, &other).expect("install");
    assert!(watcher.replaced.load(Ordering::Acquire));
    let check = |other: &TreeState| {
        assert_eq!(contents(other), expected);
        assert_eq!(other.applied().log_id, Some(id(200)));
        assert_eq!(other.flushed(), Some(id(200)));
        assert_eq!(scrubbed(other), file.manifest().digest);
    };
    check(&other);
    drop((other, watcher));
    let other = open(other_dir.path());
    check(&other);
    other.apply(vec![busy(201)]).expect("it goes on from there");
    scrubbed(&other);
}

#[test]
fn a_snapshot_with_too_many_requests_is_rejected() {
    let mut stream = Vec::new();
    for number in 0..=crate::state::request_dedup::MAX_REQUESTS as u128 {
        let id = RequestId((number + 1).to_be_bytes());
        let response = Bytes::new();
        crate::snapshot::fuzz::write_request(
            &mut stream,
            &AppliedRequest { id, version: Version::default(), response },
        );
    }
    let chunks: Vec<&[u8]> = stream.chunks(crate::CHUNK_BYTES).collect();
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    let manifest = Manifest {
        chunks: chunks.len() as u64,
        bytes: stream.len() as u64,
        rows: crate::state::request_dedup::MAX_REQUESTS as u64 + 1,
        ..Manifest::default()
    };
    let mut installer = state.begin_install(manifest).expect("started");
    let result = (0..).zip(&chunks).try_for_each(|(n, chunk)| installer.add_chunk(n, chunk));
    let error = result.expect_err("too many requests").to_string();
    assert!(error.contains("more requests"), "{error}");
}

#[test]
fn a_manifest_with_impossible_numbers_is_rejected() {
    let mut manifest = Manifest::default();
    assert!(Manifest::from_bytes(&manifest.to_bytes()).is_ok());
    manifest.dedup.first = u64::MAX;
    assert!(Manifest::from_bytes(&manifest.to_bytes()).is_err());
    manifest.dedup = Default::default();
    manifest.dedup.evicted_index = u64::MAX;
    assert!(Manifest::from_bytes(&manifest.to_bytes()).is_err());
}

/// The digest was computed differently in format 1.
#[test]
fn a_snapshot_with_another_digest_or_format_is_refused() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    state.apply((1..=100).map(busy).collect()).expect("apply");
    let path = dir.path().join("snapshots/one");
    let file = state.snapshot().expect("free").write_file(&path).expect("spool");
    let written = std::fs::read(&path).expect("read");
    let chunks = 10 + file.manifest().to_bytes().len()..written.len() - 32;
    let with = |format: u8, digest: [u8; 32]| {
        let manifest = Manifest { digest, ..file.manifest().clone() }.to_bytes();
        let mut hasher = blake3::Hasher::new();
        hasher.update(&manifest);
        for n in 0..file.manifest().chunks {
            hasher.update(blake3::hash(&file.read_chunk(n).expect("a chunk")).as_bytes());
        }
        let (header, chunks) = (&written[..10], &written[chunks.clone()]);
        let mut bytes = [header, &manifest, chunks, hasher.finalize().as_bytes()].concat();
        bytes[5] = format;
        let mut reader = SnapshotReader::begin(&bytes[..])?;
        let mut items = 0;
        while reader.next_item()?.is_some() {
            items += 1;
        }
        Ok::<u64, StorageError>(items)
    };
    let (rows, digest) = (file.manifest().rows, file.manifest().digest);
    assert_eq!(with(2, digest).expect("as it was written"), rows);
    assert!(with(2, [7; 32]).expect_err("another digest").to_string().contains("digest"));
    assert!(with(1, digest).expect_err("an older format").to_string().contains("its format is 1"));
    assert!(matches!(with(3, digest), Err(StorageError::NewerFormat { found: 3, known: 2, .. })));
}

#[test]
fn a_bad_snapshot_changes_nothing() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    state.apply((1..=100).map(busy).collect()).expect("apply");
    let file = state.snapshot().expect("free").write_file(&dir.path().join("snapshots/one")).expect("spool");
    let chunks: Vec<Bytes> = (0..file.manifest().chunks).map(|n| file.read_chunk(n).expect("read")).collect();
    assert!(chunks.len() > 2, "the test needs some chunks");

    let other_dir = tempfile::tempdir().expect("tempdir");
    let other = open(other_dir.path());
    other.apply((1..=9).map(busy).collect()).expect("apply");
    let (before, digest) = (contents(&other), scrubbed(&other));
    let attempt = |manifest: Manifest, chunks: &[Bytes]| {
        let mut installer = other.begin_install(manifest)?;
        assert!(other.begin_install(Manifest::default()).is_err(), "one at a time");
        for (n, chunk) in (0..).zip(chunks) {
            installer.add_chunk(n, chunk)?;
        }
        installer.finish()
    };
    let good = file.manifest().clone();
    let mut changed = chunks.clone();
    let mut bytes = changed[1].to_vec();
    bytes[30_000] ^= 1;
    changed[1] = bytes.into();
    let mut swapped = chunks.clone();
    swapped.swap(0, 1);
    let wrong_time = {
        let mut manifest = good.clone();
        manifest.meta.cluster_time_ms += 1;
        manifest
    };
    for (what, manifest, chunks) in [
        ("truncated", &good, &chunks[..chunks.len() - 1]),
        ("changed", &good, &changed[..]),
        ("swapped", &good, &swapped[..]),
        ("another manifest", &wrong_time, &chunks[..]),
    ] {
        let error = attempt(manifest.clone(), chunks).expect_err(what);
        assert!(matches!(error, StorageError::Damaged { .. }), "{what}: {error}");
        assert_eq!((contents(&other), scrubbed(&other)), (before.clone(), digest), "{what}");
    }
    attempt(good.clone(), &chunks).expect("the good one");
    assert_eq!(contents(&other), contents(&state));
    other.apply(vec![busy(101)]).expect("apply");
    attempt(good, &chunks).expect("one that is not newer");
    assert_eq!(other.applied().log_id, Some(id(101)), "changes nothing");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn listings_agree_with_a_model(
        steps in prop::collection::vec(
            (prop::collection::vec(prop_oneof![Just("a"), Just("b"), Just("a\0"), Just("a\0\u{1}"), Just("c")], 1..4),
             any::<bool>(), 0u8..8),
            1..60,
        ),
        page in 1usize..5,
    ) {
        let dir = tempfile::tempdir().expect("tempdir");
        let state = open(dir.path());
        let mut model: std::collections::BTreeSet<Vec<&str>> = Default::default();
        for (index, (path, keep, flushes)) in (1..).zip(&steps) {
            let joined = path.join("/");
            let step = if *keep { put(&joined, "v") } else { delete(&joined) };
            if *keep { model.insert(path.clone()); } else { model.remove(path); }
            state.apply(vec![write(index, vec![step])]).expect("apply");
            if *flushes == 0 { flush(&state); }
        }
        for folder in [&[][..], &["a"], &["a\0"], &["a", "b"]] {
            let mut expected: Vec<Child> = model
                .iter()
                .filter(|path| path.len() > folder.len() && path.starts_with(folder))
                .map(|path| Child {
                    segment: path[folder.len()].as_bytes().to_vec(),
                    folder: path.len() > folder.len() + 1,
                })
                .collect();
            expected.sort();
            expected.dedup();
            let at = folder.iter().fold(root(), |f, s| f.folder(s.as_bytes()).expect("valid"));
            prop_assert_eq!(&state.children(&at, None, usize::MAX).expect("list"), &expected);
            prop_assert_eq!(state.children_version(&at).expect("read").is_some(), !expected.is_empty());
            let mut paged: Vec<Child> = Vec::new();
            loop {
                let more = state.children(&at, paged.last().cloned(), page).expect("list");
                if more.is_empty() { break; }
                prop_assert!(more.len() <= page);
                paged.extend(more);
            }
            prop_assert_eq!(paged, expected);
        }
        scrubbed(&state);
    }
}

#[test]
fn a_missing_pointer_is_damage_unless_the_state_is_new() {
    let dir = tempfile::tempdir().expect("tempdir");
    drop(open(dir.path()));
    let pointer = dir.path().join("state/current");
    std::fs::remove_file(&pointer).expect("remove");
    let state = open(dir.path());
    state.apply((1..=10).map(busy).collect()).expect("apply");
    let before = contents(&state);
    drop(state);
    let kept = std::fs::read(&pointer).expect("read");
    std::fs::remove_file(&pointer).expect("remove");
    let opened = DataDir::open(dir.path()).and_then(|dir| TreeState::open(&dir));
    let error = opened.map(drop).expect_err("no pointer").to_string();
    assert!(error.contains("state/current is missing") && error.contains("raft rebuild"), "{error}");
    std::fs::write(&pointer, kept).expect("write");
    assert!(contents(&open(dir.path())) == before, "nothing was touched");
}

/// Returns log entries with the chunks of a restore, from `index` on, and its commit.
fn restore_entries(index: u64, restore: u8, records: &[(&str, Vec<u8>)]) -> (Vec<ApplyEntry>, RestoreCommit) {
    let mut chunks = RestoreChunks::new([restore; 16], 70_000);
    let mut writes = Vec::new();
    for (path, value) in records {
        chunks.add(&key(path), Bytes::from(value.clone()));
        writes.extend(std::iter::from_fn(|| chunks.next_chunk()));
    }
    let (last, commit) = chunks.finish();
    writes.extend(last);
    (writes.into_iter().zip(index..).map(|(chunk, index)| write(index, vec![chunk])).collect(), commit)
}

fn restore_commit(index: u64, commit: &RestoreCommit) -> ApplyEntry {
    let mut request_id = [0xaa; 16];
    request_id[..8].copy_from_slice(&index.to_be_bytes());
    let restore_commit = Some(Box::new(commit.clone()));
    entry(index, Txn { request_id: RequestId(request_id), restore_commit, ..Txn::default() })
}

#[test]
fn an_empty_restore_keeps_clear_records() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    let clear = RecordKey::clear("directory").expect("valid");
    let put_clear = Write::Put { key: clear.clone(), value: "now".into() };
    state.apply(vec![write(1, vec![put_clear, put("old/x", "old")])]).expect("apply");
    let (entries, commit) = restore_entries(2, 5, &[]);
    let at = 2 + entries.len() as u64;
    state.apply(entries).expect("apply");
    let commit = RestoreCommit { keep: vec![clear.clone()], ..commit };
    let outcomes = state.apply(vec![restore_commit(at, &commit)]).expect("apply");
    assert!(matches!(outcomes[..], [Outcome::Applied { .. }]), "{outcomes:?}");
    assert_eq!(state.get(&clear).expect("read").expect("kept").value, "now");
    scrubbed(&state);
}

#[test]
fn a_restore_replaces_the_state_except_for_kept_records() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    let clear = RecordKey::clear("directory").expect("valid");
    let put_clear = Write::Put { key: clear.clone(), value: "now".into() };
    let gone = RecordKey::clear("gone").expect("valid");
    let tokens = [put("token/both", "present"), put("token/new", "present"), put("old/x", "old")];
    state.apply(vec![write(1, tokens.into_iter().chain([put_clear]).collect())]).expect("apply");
    let records = [
        ("app/b/large", vec![7; 200_000]),
        ("app/a", b"a".to_vec()),
        ("token/both", b"then".to_vec()),
        ("token/spent", b"then".to_vec()),
        ("app/b/\0", b"b".to_vec()),
        ("x", b"x".to_vec()),
    ];
    let (entries, commit) = restore_entries(2, 5, &records);
    let at = 2 + entries.len() as u64;
    assert!(entries.len() > 2, "a value larger than a chunk runs over its end");
    // Writing the chunks twice has no further effect, and readers do not see them.
    state.apply(entries.clone()).expect("apply");
    assert_eq!(contents(&state).len(), 3);
    assert_eq!(state.restore_chunks(9).expect("list").len(), entries.len());
    let intersect = vec![root().folder(b"token").expect("valid")];
    let commit = RestoreCommit { keep: vec![clear.clone(), gone.clone()], intersect, ..commit };
    let stale = Check::Record { key: key("x"), version: None };
    let snapshot = state.snapshot().expect("free");
    let outcomes = state.apply(vec![restore_commit(at, &commit)]).expect("apply");
    let version = Version { generation: 2, index: at };
    assert_eq!(outcomes, [Outcome::Applied { version }]);
    assert!(
        matches!(snapshot.verify(), Err(StorageError::Busy { .. })),
        "a snapshot of the old state is abandoned"
    );
    let check = |state: &TreeState| {
        let found = contents(state);
        let first = Version { generation: 1, index: 1 };
        let due = |path, version, value: &[u8]| {
            (key(path), Record { version, value: Bytes::copy_from_slice(value) })
        };
        let due = [
            due("app/a", version, b"a"),
            due("app/b/\0", version, b"b"),
            due("app/b/large", version, &[7; 200_000]),
            due("token/both", first, b"present"),
            due("x", version, b"x"),
        ];
        assert_eq!(found, due.into_iter().collect());
        assert_eq!(state.get(&clear).expect("read").expect("kept").value, "now");
        assert_eq!(state.get(&gone).expect("read"), None);
        assert_eq!(state.restore_chunks(9).expect("list"), []);
        assert_eq!(state.children_version(&root()).expect("read"), Some(version));
        assert_eq!(state.applied().generation, 2);
        assert!(!state.validate(std::slice::from_ref(&stale)).expect("read"));
        scrubbed(state);
    };
    check(&state);
    let digest = scrubbed(&state);
    // The applied requests are kept, and the folders have the right number of children.
    let again = state.apply(vec![restore_commit(at + 1, &commit)]).expect("apply");
    assert!(matches!(again[..], [Outcome::Conflict { check: 0 }]), "{again:?}");
    let remembered = entry(
        at + 2,
        match &restore_commit(at, &commit).op {
            ApplyOp::Command(command) => command.txn.clone(),
            _ => panic!("not a command"),
        },
    );
    let again = state.apply(vec![remembered]).expect("apply");
    assert!(matches!(again[..], [Outcome::Duplicate { version: found, .. }] if found == version));
    drop(state);
    let state = open(dir.path());
    check(&state);
    let deletes = contents(&state).into_keys().map(|key| Write::Delete { key }).collect();
    state.apply(vec![write(at + 3, deletes)]).expect("apply");
    assert_eq!(state.children_version(&root()).expect("read"), None, "every folder went with its last child");
    assert_ne!(scrubbed(&state), digest);
}

#[test]
fn a_restore_commit_that_does_not_match_changes_nothing() {
    let dir = tempfile::tempdir().expect("tempdir");
    let state = open(dir.path());
    let (entries, good) = restore_entries(1, 5, &[("app/large", vec![7; 200_000]), ("x", b"x".to_vec())]);
    let at = 1 + entries.len() as u64;
    state.apply(entries).expect("apply");
    let (twice, repeated) = restore_entries(at, 6, &[("x", b"x".to_vec()), ("x", b"x".to_vec())]);
    state.apply(twice).expect("apply");
    let before = (contents(&state), scrubbed(&state));
    let bad = [
        RestoreCommit { records: good.records + 1, ..good.clone() },
        RestoreCommit { chunks: good.chunks - 1, ..good.clone() },
        RestoreCommit { chunks: good.chunks + 1, ..good.clone() },
        RestoreCommit { digest: [1; 32], ..good.clone() },
        RestoreCommit { restore: [4; 16], ..good.clone() },
        repeated,
    ];
    let mut index = at + 1;
    for bad in &bad {
        let outcomes = state.apply(vec![restore_commit(index, bad)]).expect("apply");
        assert_eq!(outcomes, [Outcome::Conflict { check: 0 }], "{bad:?}");
        index += 1;
    }
    assert_eq!((contents(&state), state.applied().generation), (before.0, 1));
    let outcomes = state.apply(vec![restore_commit(index, &good)]).expect("apply");
    assert!(matches!(outcomes[..], [Outcome::Applied { .. }]));
    assert_eq!(contents(&state).len(), 2);
}
