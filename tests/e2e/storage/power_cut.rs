//! Power failures during acknowledged writes.
//!
//! The tests shut down an ext4 file system on a loop device with `EXT4_IOC_SHUTDOWN`, which
//! discards everything that was not synced. Then they mount it again. The storage must open, and
//! every acknowledged write must be present.
//!
//! This needs root, loop devices, e2fsprogs and python3 (for the ioctl). Without them the tests are
//! skipped. Disks that ignore cache flushes are not simulated.

use crate::common::digests;
use crate::common::three_nodes;
use crate::common::{is_installed, test_size};
use std::{
    io::Read as _,
    path::{Path, PathBuf},
    process::{Child, Command},
    time::{Duration, Instant},
};

use crate::common::storage_writer::{Acknowledged, EXIT_COMPLETE, Random, start_check, start_writer};
use keystead_chaos::{
    load::{Load, WriteOutcome},
    skip,
};
use keystead_storage::{DataDir, LogEngineName};

const DEVICE_BYTES: u64 = 2 << 30;
/// Time limit for a process to notice the lost disk or to open it.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time limit in seconds for a system tool.
const TOOL_SECONDS: &str = "60";
const POLL: Duration = Duration::from_millis(2);
/// `_IOR('X', 125, __u32)`: the kernel's `EXT4_IOC_SHUTDOWN`.
const SHUTDOWN: &str = "import fcntl, os, struct, sys
fcntl.ioctl(os.open(sys.argv[1], os.O_RDONLY), 0x8004587D, struct.pack('I', int(sys.argv[2])))";

/// Mode of the file system shutdown.
#[derive(Debug, Clone, Copy)]
enum Cut {
    /// The journal is flushed first, as if the power failed a moment later.
    LogFlush = 1,
    /// Nothing is written after the shutdown.
    NoLogFlush = 2,
}

/// An ext4 file system on a loop device. It is removed on drop.
struct Device {
    directory: tempfile::TempDir,
    node: String,
}

fn run(program: &str, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", TOOL_SECONDS, program]).args(args);
    let output = command.output().map_err(|error| format!("{program}: {error}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(format!("{program} {args:?}: {}", text(&output.stderr))),
    }
}

fn shown(path: &Path) -> &str {
    path.to_str().unwrap()
}

impl Device {
    fn new() -> Result<Self, String> {
        let directory = tempfile::Builder::new().prefix("keystead-power-").tempdir().unwrap();
        let image = directory.path().join("image");
        std::fs::File::create(&image).and_then(|file| file.set_len(DEVICE_BYTES)).unwrap();
        std::fs::create_dir(directory.path().join("mount")).unwrap();
        run("mkfs.ext4", &["-q", "-F", shown(&image)])?;
        let node = run("losetup", &["--find", "--show", shown(&image)])?;
        let device = Self { directory, node };
        device.mount()?;
        Ok(device)
    }

    /// Creates the device. Skips the test and returns `None` if that is not possible.
    fn or_skip() -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            skip("a loop device for power failures needs root");
            return None;
        }
        if !is_installed("python3", "python3") || !is_installed("mkfs.ext4", "e2fsprogs") {
            return None;
        }
        let made = Self::new();
        if let Err(why) = &made {
            skip(&format!("no file system can be cut off here: {why}"));
        }
        made.ok()
    }

    fn root(&self) -> PathBuf {
        self.directory.path().join("mount")
    }

    fn mount(&self) -> Result<(), String> {
        run("mount", &["-t", "ext4", &self.node, shown(&self.root())]).map(drop)
    }

    fn cut(&self, cut: Cut) {
        run("python3", &["-c", SHUTDOWN, shown(&self.root()), &(cut as u32).to_string()]).unwrap();
    }

    /// Unmounts and mounts the file system like a restarted machine. No process may use it.
    fn power_on(&self) {
        let deadline = Instant::now() + TIMEOUT;
        while let Err(why) = run("umount", &[shown(&self.root())]) {
            assert!(Instant::now() < deadline, "{why}");
            std::thread::sleep(POLL * 10);
        }
        self.mount().unwrap();
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        // A failed test may have left a process that uses the file system.
        for (program, args) in [("umount", ["-l", shown(&self.root())]), ("losetup", ["-d", &self.node])] {
            if let Err(why) = run(program, &args) {
                eprintln!("{why}");
            }
        }
    }
}

/// Waits for a process and returns its exit code and standard error.
/// The code is -1 after a timeout or a signal.
fn wait_for_exit(mut child: Child) -> (i32, String) {
    let deadline = Instant::now() + TIMEOUT;
    let code = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status.code().unwrap_or(-1);
        }
        if Instant::now() > deadline {
            child.kill().unwrap();
            child.wait().unwrap();
            break -1;
        }
        std::thread::sleep(POLL);
    };
    let mut said = String::new();
    child.stderr.take().unwrap().read_to_string(&mut said).unwrap();
    (code, said)
}

/// Runs a writer until it has a random number of acknowledgements, then cuts the power.
fn write_and_cut(device: &Device, acknowledged: &Path, seed: u64, cut: Cut) {
    let mut random = Random::new(seed);
    let before = Acknowledged::read(acknowledged).lines;
    let due = before + 1 + random.below(400) as usize;
    let mut writer = start_writer(&device.root().join("data"), acknowledged, seed);
    let deadline = Instant::now() + TIMEOUT;
    while Acknowledged::read(acknowledged).lines < due {
        if let Some(status) = writer.try_wait().unwrap() {
            let (_, said) = wait_for_exit(writer);
            panic!("the writer ended by itself, {status}: {said}");
        }
        assert!(Instant::now() < deadline, "{:?}", Acknowledged::read(acknowledged));
        std::thread::sleep(POLL);
    }
    device.cut(cut);
    let (code, said) = wait_for_exit(writer);
    let failure = Acknowledged::read(acknowledged).failure;
    assert!(code == 0 && failure.is_some(), "the writer did not notice: exit {code}, {failure:?}: {said}");
}

/// Number of power failures for the storage test and for the cluster test.
fn cuts() -> (u64, u64) {
    test_size((4, 2), (10, 2), (50, 10))
}

fn cut_of(n: u64) -> Cut {
    if n.is_multiple_of(2) { Cut::NoLogFlush } else { Cut::LogFlush }
}

#[test]
fn acknowledged_storage_writes_survive_a_power_failure() {
    cut_storage(LogEngineName::Segments, cuts().0);
}

#[test]
fn acknowledged_storage_writes_survive_a_power_failure_on_sled() {
    cut_storage(LogEngineName::Sled, cuts().0);
}

fn cut_storage(engine: LogEngineName, cuts: u64) {
    let Some(device) = Device::or_skip() else { return };
    let acknowledged = device.directory.path().join("acknowledged");
    drop(DataDir::open_with(device.root().join("data"), Some(engine)).unwrap());
    for n in 0..cuts {
        write_and_cut(&device, &acknowledged, n + 1, cut_of(n));
        device.power_on();
        let (code, said) = wait_for_exit(start_check(&device.root().join("data"), &acknowledged));
        assert_eq!(code, EXIT_COMPLETE, "after cut {n}, {:?}: {said}", cut_of(n));
        assert!(!said.contains("PANIC"), "{said}");
    }
    let found = Acknowledged::read(&acknowledged);
    eprintln!("{cuts} cuts, {} entries, {} acknowledgements", found.last, found.lines);
}

#[tokio::test]
async fn acknowledged_writes_survive_a_power_failure_of_all_nodes() {
    let Some(device) = Device::or_skip() else { return };
    let root = device.root();
    let builder = three_nodes().configure(move |at, config| config.data = root.join(format!("n{at}")));
    let cluster = Box::pin(builder.ready()).await.unwrap();
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client()).collect();
    let load = Load::start(&clients, 4, Duration::from_millis(5));
    let mut random = Random::new(7);
    for n in 0..cuts().1 {
        load.wait_for_writes(50 + random.below(200) as usize).await.unwrap();
        device.cut(cut_of(n));
        // Writes that a node acknowledges after it has lost its disk are checked too.
        tokio::time::sleep(Duration::from_millis(random.below(500))).await;
        cluster.kill_together(&[0, 1, 2]).unwrap();
        device.power_on();
        Box::pin(cluster.start_and_unseal_together(&[0, 1, 2])).await.unwrap();
    }
    let history = load.stop().await;
    eprintln!("{} cuts, {} writes acknowledged", cuts().1, history.count(WriteOutcome::Acknowledged));
    Box::pin(history.check(&cluster, &[0, 1, 2])).await.unwrap();
    digests::assert_equal(&cluster).await;
    drop(cluster);
}
