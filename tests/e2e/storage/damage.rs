//! Random damage to a data directory. Opening the storage must report it with a remedy, or the
//! damage must be harmless. The storage must never panic or silently lose an acknowledged entry.

use std::{
    fs::{self, OpenOptions},
    io::Read as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Child,
    time::{Duration, Instant},
};

use crate::common::storage_writer::{EXIT_COMPLETE, EXIT_OPEN_FAILED, Random, fill, start_check};
use keystead_chaos::node::copy_directory;
use keystead_raft::Identity;
use keystead_storage::{DataDir, LogEngineName};
use keystead_tls::NodeKey;

/// Number of entries written to the data directory.
/// The log then has a third segment and still keeps the second.
const ENTRIES: u64 = 25_000;
/// Time limit for opening a damaged directory.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Number of concurrent checks.
const PARALLEL_CHECKS: u64 = 2;

/// Number of damaged copies to test.
fn images() -> u64 {
    crate::common::test_size(150, 150, 3_000)
}

/// Temporary directory, in memory if possible because each copy has some ten megabytes.
fn scratch() -> tempfile::TempDir {
    keystead_chaos::scratch::in_memory("keystead-damage-").unwrap()
}

/// Creates a data directory with a log, a state, a snapshot and an identity.
fn original(at: &Path, acknowledged: &Path, engine: LogEngineName) {
    let dir = DataDir::open_with(at, Some(engine)).unwrap();
    fill(&dir, acknowledged, 1, ENTRIES);
    let segments = fs::read_dir(dir.log_dir()).unwrap().count();
    assert!(segments > 1, "an older segment of the log can be damaged, too");
    let key = NodeKey::generate().unwrap();
    let identity = Identity::new([7; 16], 1, "n1".into(), 5, &key, vec![1; 500], vec![2; 500], 1 << 20);
    identity.save(at).unwrap();
    // Tells the check to expect an identity.
    let mut text = fs::read_to_string(acknowledged).unwrap();
    text.push_str("I\n");
    fs::write(acknowledged, text).unwrap();
}

/// All files below a directory except `LOCK`, sorted.
fn files(below: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(below).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else if path.file_name().unwrap() != "LOCK" {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Random offset of a non-zero byte if one is found in 50 tries.
/// Much of the newest log segment is preallocated zeros.
fn random_offset(random: &mut Random, bytes: &[u8]) -> usize {
    let mut at = 0;
    for _ in 0..50 {
        at = random.below(bytes.len() as u64) as usize;
        if bytes[at] != 0 {
            break;
        }
    }
    at
}

/// Damages one or two files and returns a description.
fn damage(image: &Path, random: &mut Random) -> String {
    let files = files(image);
    let of_log = |path: &Path| path.parent().is_some_and(|directory| directory.ends_with("log"));
    let of_state = |path: &Path| path.parent().is_some_and(|directory| directory.ends_with("tables"));
    let large: Vec<_> = files.iter().filter(|path| of_log(path) || of_state(path)).collect();
    let file = if random.one_in(2) {
        large[random.below(large.len() as u64) as usize].clone()
    } else {
        files[random.below(files.len() as u64) as usize].clone()
    };
    let name = file.strip_prefix(image).unwrap().display().to_string();
    let bytes = fs::read(&file).unwrap();
    let at = random_offset(random, &bytes);
    let open = || OpenOptions::new().write(true).open(&file).unwrap();
    match random.below(20) {
        0..8 if !bytes.is_empty() => {
            let bit = random.below(8);
            open().write_all_at(&[bytes[at] ^ 1 << bit], at as u64).unwrap();
            format!("{name}: bit {bit} of byte {at} flipped")
        }
        8..13 => {
            // Half of the cuts are close to the end of the written data.
            let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            let cut = if random.one_in(2) {
                random.below(2_000.min(end as u64 + 1))
            } else {
                random.below(end as u64 + 1)
            };
            let length = end as u64 - cut.min(end as u64);
            open().set_len(length).unwrap();
            format!("{name}: cut from {} to {length}", bytes.len())
        }
        13..16 if !bytes.is_empty() => {
            let from = at / 512 * 512;
            let length = 512.min(bytes.len() - from);
            open().write_all_at(&vec![0; length], from as u64).unwrap();
            format!("{name}: the sector at {from} zeroed")
        }
        16 if !bytes.is_empty() => {
            let from = at / 512 * 512;
            let sector: Vec<u8> = (0..512.min(bytes.len() - from)).map(|_| random.next() as u8).collect();
            open().write_all_at(&sector, from as u64).unwrap();
            format!("{name}: the sector at {from} overwritten")
        }
        17 => {
            let other = &files[random.below(files.len() as u64) as usize];
            let theirs = fs::read(other).unwrap();
            fs::write(&file, theirs).unwrap();
            fs::write(other, bytes).unwrap();
            format!("{name}: swapped with {}", other.strip_prefix(image).unwrap().display())
        }
        18 if file.parent() != Some(image) => {
            let directory = file.parent().unwrap();
            fs::remove_dir_all(directory).unwrap();
            format!("{}: removed", directory.strip_prefix(image).unwrap().display())
        }
        _ => {
            fs::remove_file(&file).unwrap();
            format!("{name}: removed")
        }
    }
}

/// Waits for a child process and returns its exit code and standard error.
/// The code is -1 after a timeout.
fn wait_for_exit(mut child: Child) -> (i32, String) {
    let deadline = Instant::now() + TIMEOUT;
    // The output is one or two lines, which fit into the pipe buffer.
    let status = loop {
        match child.try_wait().unwrap() {
            Some(status) => break status.code(),
            None if Instant::now() > deadline => {
                child.kill().unwrap();
                child.wait().unwrap();
                break None;
            }
            None => std::thread::sleep(Duration::from_millis(2)),
        }
    };
    let mut said = String::new();
    child.stderr.take().unwrap().read_to_string(&mut said).unwrap();
    (status.unwrap_or(-1), said)
}

#[derive(Default)]
struct Tally {
    whole: u64,
    refused: u64,
    /// Refused only because the durable end of the log is missing. All remaining data is intact.
    lost_tails: u64,
    faults: Vec<String>,
}

impl Tally {
    fn count(&mut self, seed: u64, how: &str, code: i32, said: &str) {
        let named =
            said.contains("keystead operator raft rebuild") || said.contains("run the release that wrote it");
        match code {
            _ if said.contains("PANIC") || said.contains("panicked") => {}
            EXIT_COMPLETE => return self.whole += 1,
            EXIT_OPEN_FAILED if named => {
                self.lost_tails += u64::from(said.contains("the log has lost"));
                return self.refused += 1;
            }
            _ => {}
        }
        self.faults.push(format!("image {seed}, {how}: exit {code}: {}", said.trim()));
    }
}

#[test]
#[ignore = "tests/run --all: takes long"]
fn damaged_files_are_reported_with_a_remedy() {
    damage_images(LogEngineName::Segments, images());
}

#[test]
fn damage_of_a_log_on_sled_is_reported_with_a_remedy() {
    damage_images(LogEngineName::Sled, images() / 3);
}

fn damage_images(engine: LogEngineName, images: u64) {
    let scratch = scratch();
    let (data, acknowledged) = (scratch.path().join("original"), scratch.path().join("acknowledged"));
    original(&data, &acknowledged, engine);
    let check = |image: &Path| wait_for_exit(start_check(image, &acknowledged));
    let copy = scratch.path().join("copy");
    copy_directory(&data, &copy).unwrap();
    let (code, said) = check(&copy);
    assert_eq!(code, EXIT_COMPLETE, "without damage: {said}");
    fs::remove_dir_all(&copy).unwrap();

    // Repeat a single copy: KEYSTEAD_DAMAGE_IMAGE=17 cargo test --test e2e damage:: -- --include-ignored
    let only: Option<u64> = std::env::var("KEYSTEAD_DAMAGE_IMAGE").ok().map(|seed| seed.parse().unwrap());
    let seeds: Vec<u64> = only.map_or_else(|| (0..images).collect(), |seed| vec![seed]);
    let mut tally = Tally::default();
    for some in seeds.chunks(PARALLEL_CHECKS as usize) {
        let running: Vec<_> = some
            .iter()
            .map(|seed| {
                let image = scratch.path().join(format!("image-{seed}"));
                copy_directory(&data, &image).unwrap();
                let how = damage(&image, &mut Random::new(*seed + 1_000));
                (*seed, how, start_check(&image, &acknowledged), image)
            })
            .collect();
        for (seed, how, child, image) in running {
            let (code, said) = wait_for_exit(child);
            if only.is_some() {
                eprintln!("{how}: exit {code}: {said}");
            }
            tally.count(seed, &how, code, &said);
            fs::remove_dir_all(image).unwrap();
        }
    }
    let Tally { whole, refused, lost_tails, faults } = tally;
    eprintln!(
        "{} images: {refused} refused, {lost_tails} of them for a lost tail alone; {whole} unharmed",
        seeds.len()
    );
    assert!(faults.is_empty(), "{} of {}:\n{}", faults.len(), seeds.len(), faults.join("\n"));
    let both = refused > 0 && lost_tails > 0 && whole > 0;
    assert!(only.is_some() || both, "the damage has every kind of outcome");
}
