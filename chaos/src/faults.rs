//! Injects disk and clock faults into one process: failed, short and hanging writes and syncs, and
//! clock steps. Can also record all file changes.
//!
//! A small library is compiled with `cc` and preloaded (`LD_PRELOAD`) into the process, where it
//! intercepts calls of the C library. The rules can be changed while the process runs.
//!
//! ```no_run
//! # use keystead_chaos::{Errno, Faults, FileOp, Rule};
//! # fn main() -> keystead_chaos::Result<()> {
//! let faults = Faults::new("/tmp/faults-of-n1".as_ref())?;
//! let mut command = std::process::Command::new("keystead");
//! command.envs(faults.env());
//! // All syncs of the log hang ...
//! faults.set(&[Rule::on(&[FileOp::Sync]).at("/log/").hangs()])?;
//! // ... and now the third write from here fails, once.
//! faults.set(&[Rule::on(&[FileOp::Write]).at("/log/").skip(2).times(1).fails(Errno::NOSPC)])?;
//! assert_eq!(faults.fault_count(0)?, 0);
//! faults.clear()?;
//! # Ok(())
//! # }
//! ```
//!
//! For the nodes of a cluster: [`Faults::preload`], then [`Faults::of`].
//!
//! The Rust standard library uses the C library for all file operations. `rustix` does not: `statvfs` and file
//! locks are not intercepted. Its clocks are, because the vDSO functions are patched.

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

pub use rustix::io::Errno;

use crate::{Error, Node, NodeConfig, Result};

const SOURCE: &str = include_str!("../faults/faults.c");
/// Maximum number of fault rules of a process, as in `faults.c`.
const RULES: usize = 32;
const SEEN_AT: u64 = 64;
const STRUCK_AT: u64 = SEEN_AT + 8 * RULES as u64;
const CELL_BYTES: u64 = 4096;
/// Environment variable with the directory of the control files.
const DIRECTORY: &str = "CHAOS_FAULTS";

/// A kind of file operation, such as `fsync`, that a fault rule applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileOp {
    /// Opening a file that may be created or truncated.
    Open,
    /// Writing, with or without an offset.
    Write,
    /// Changing the length of a file, or reserving space.
    Truncate,
    /// `fsync` and `fdatasync` of files and directories.
    Sync,
    /// `sync_file_range`, which does not make data durable.
    Range,
    /// Renaming. Rules match the old path.
    Rename,
    /// Removing a file.
    Unlink,
    /// Creating a directory.
    Mkdir,
}

impl FileOp {
    /// Returns the bit of the operation in the rules of `faults.c`.
    pub(crate) fn bit(self) -> u32 {
        1 << match self {
            FileOp::Open => 0,
            FileOp::Write => 1,
            FileOp::Truncate => 2,
            FileOp::Sync => 3,
            FileOp::Range => 4,
            FileOp::Rename => 5,
            FileOp::Unlink => 6,
            FileOp::Mkdir => 7,
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Fail(Errno, Duration),
    Short(usize),
    Hang,
    Kill,
}

/// A fault rule: the file operations that it applies to, and their fault.
/// Only the first matching rule has an effect.
#[derive(Clone, Debug)]
pub struct Rule {
    ops: u32,
    path: String,
    skip: u64,
    times: u64,
    action: Action,
}

impl Rule {
    /// Creates a rule for these operations on all files. By default they fail with `EIO`.
    pub fn on(ops: &[FileOp]) -> Self {
        let ops = ops.iter().fold(0, |bits, op| bits | op.bit());
        Self {
            ops,
            path: String::new(),
            skip: 0,
            times: u64::MAX,
            action: Action::Fail(Errno::IO, Duration::ZERO),
        }
    }

    /// Limits the rule to files whose path contains this text.
    #[must_use]
    pub fn at(mut self, path: &str) -> Self {
        self.path = path.into();
        self
    }

    /// Lets the first `operations` matching operations succeed.
    #[must_use]
    pub fn skip(mut self, operations: u64) -> Self {
        self.skip = operations;
        self
    }

    /// Limits the fault to this number of file operations.
    #[must_use]
    pub fn times(mut self, operations: u64) -> Self {
        self.times = operations;
        self
    }

    /// Makes the matching file operations fail with this error.
    #[must_use]
    pub fn fails(self, error: Errno) -> Self {
        self.does(Action::Fail(error, Duration::ZERO))
    }

    /// Makes the matching file operations fail with this error after a delay.
    #[must_use]
    pub fn fails_after(self, time: Duration, error: Errno) -> Self {
        self.does(Action::Fail(error, time))
    }

    /// Makes matching writes short: they write and report only `bytes` bytes.
    #[must_use]
    pub fn short(self, bytes: usize) -> Self {
        self.does(Action::Short(bytes))
    }

    /// Makes the matching file operations hang until the rules are changed.
    /// Then they are executed.
    #[must_use]
    pub fn hangs(self) -> Self {
        self.does(Action::Hang)
    }

    /// Kills the process with SIGKILL at a matching file operation.
    #[must_use]
    pub fn kills(self) -> Self {
        self.does(Action::Kill)
    }

    fn does(mut self, action: Action) -> Self {
        self.action = action;
        self
    }

    fn line(&self) -> String {
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let (kind, argument, error) = match self.action {
            Action::Fail(error, after) => (1, ms(after), error.raw_os_error()),
            Action::Short(bytes) => (2, bytes as u64, 0),
            Action::Hang => (3, 0, 0),
            Action::Kill => (4, 0, 0),
        };
        let Self { ops, path, skip, times, .. } = self;
        format!("rule {ops} {skip} {times} {kind} {argument} {error} {path}\n")
    }
}

/// A system clock whose time can be changed for one process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Clock {
    /// The system clock.
    Realtime,
    /// The clock of timers.
    /// Kernel timeouts do not follow it: after a step forwards, locks and waits with a deadline
    /// last longer by the step.
    Monotonic,
    /// The clock that includes suspended time. Changing only this clock simulates a suspended machine.
    Boottime,
}

/// Disk and clock faults of one process and its restarts. Clones control the same faults.
#[derive(Clone)]
pub struct Faults {
    directory: PathBuf,
    library: PathBuf,
    cell: Arc<File>,
}

impl Faults {
    /// Creates the control files of a process in `directory`, without any fault.
    ///
    /// # Errors
    /// [`Error::Broken`] if the library does not compile, [`Error::Io`].
    pub fn new(directory: &Path) -> Result<Self> {
        let faults = Self::open(directory)?;
        faults.replace_lines("", "")?;
        Ok(faults)
    }

    /// Prepares a node for faults from its first start. Pass it to
    /// [`Builder::configure`](crate::Builder::configure).
    ///
    /// # Panics
    /// If [`new`](Self::new) fails.
    pub fn preload(_index: usize, config: &mut NodeConfig) {
        Self::of_config(config).expect("the fault library can be installed");
    }

    /// Returns the faults of a node. Without [`preload`](Self::preload), they work from the next
    /// start after the first call.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn of(node: &Node) -> Result<Self> {
        node.configure(Self::of_config)
    }

    fn of_config(config: &mut NodeConfig) -> Result<Self> {
        if let Some((_, directory)) = config.environment.iter().find(|(name, _)| name == DIRECTORY) {
            return Self::open(directory.as_ref());
        }
        let faults = Self::new(&config.data.with_file_name("faults"))?;
        config
            .environment
            .extend(faults.env().map(|(name, value)| (name.into(), value.display().to_string())));
        Ok(faults)
    }

    fn open(directory: &Path) -> Result<Self> {
        let io = || Error::io(format!("faults in {}", directory.display()));
        fs::create_dir_all(directory).map_err(io())?;
        let directory = directory.canonicalize().map_err(io())?;
        let cell = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(directory.join("cell"))
            .map_err(io())?;
        cell.set_len(CELL_BYTES).map_err(io())?;
        Ok(Self { directory, library: library()?, cell: cell.into() })
    }

    /// Returns the environment variables that load the fault library into the process at its start.
    pub fn env(&self) -> [(&'static str, OsString); 3] {
        [
            ("LD_PRELOAD", self.library.clone().into()),
            (DIRECTORY, self.directory.clone().into()),
            ("CHAOS_FAULTS_CLOCKS", "1".into()),
        ]
    }

    /// Replaces all fault rules and releases hanging operations.
    /// Takes effect with the next file operation.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn set(&self, rules: &[Rule]) -> Result<()> {
        assert!(rules.len() <= RULES, "at most {RULES} rules");
        let zeros = vec![0; 16 * RULES];
        self.cell.write_all_at(&zeros, SEEN_AT).map_err(Error::io("counters of the fault rules"))?;
        self.replace_lines("rule", &rules.iter().map(Rule::line).collect::<String>())
    }

    /// Removes all fault rules. Clocks and the trace are not affected.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn clear(&self) -> Result<()> {
        self.set(&[])
    }

    /// Returns how many file operations got the fault of the rule with the index `at`.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn fault_count(&self, at: usize) -> Result<u64> {
        self.word(STRUCK_AT + 8 * at as u64)
    }

    /// Returns how many operations matched the rule with the index `at`, with or without a fault.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn match_count(&self, at: usize) -> Result<u64> {
        self.word(SEEN_AT + 8 * at as u64)
    }

    /// Records all changes of files whose path contains this text.
    /// They are in the [`trace_file`](Self::trace_file).
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn trace(&self, path: &str) -> Result<()> {
        self.replace_lines("trace", &format!("trace {path}\n"))
    }

    /// Returns the path of the file in which the recorded file changes are.
    pub fn trace_file(&self) -> PathBuf {
        self.directory.join("trace")
    }

    /// Sets a clock of the process ahead of the real one by `ahead_ms` milliseconds.
    ///
    /// # Errors
    /// [`Error::Io`].
    pub fn set_ahead(&self, clock: Clock, ahead_ms: i64) -> Result<()> {
        let name = match clock {
            Clock::Realtime => "realtime",
            Clock::Monotonic => "monotonic",
            Clock::Boottime => "boottime",
        };
        self.replace_lines(name, &format!("{name} {}\n", ahead_ms * 1_000_000))
    }

    fn word(&self, offset: u64) -> Result<u64> {
        let mut bytes = [0; 8];
        self.cell.read_exact_at(&mut bytes, offset).map_err(Error::io("counters of the fault rules"))?;
        Ok(u64::from_ne_bytes(bytes))
    }

    /// Replaces the lines of the file `rules` that start with `prefix`. Then increments the
    /// generation, which the library watches.
    fn replace_lines(&self, prefix: &str, lines: &str) -> Result<()> {
        static WRITER: Mutex<()> = Mutex::new(());
        let _writer = WRITER.lock().unwrap_or_else(PoisonError::into_inner);
        let old = fs::read_to_string(self.directory.join("rules")).unwrap_or_default();
        let text =
            old.split_inclusive('\n').filter(|line| !line.starts_with(prefix)).collect::<String>() + lines;
        let new = self.directory.join("rules.new");
        fs::write(&new, text).map_err(Error::io("writing the fault rules"))?;
        fs::rename(&new, self.directory.join("rules")).map_err(Error::io("writing the fault rules"))?;
        let next = self.word(0)? + 1;
        self.cell.write_all_at(&next.to_ne_bytes(), 0).map_err(Error::io("writing the fault rules"))
    }
}

/// Returns the library. Compiles it if it does not exist beside this executable.
fn library() -> Result<PathBuf> {
    let program = std::env::current_exe().map_err(Error::io("path of this program"))?;
    let beside = program.parent().unwrap_or(Path::new("/tmp"));
    let sum = SOURCE.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| {
        (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3) // FNV-1a
    });
    let library = beside.join(format!("chaos-faults-{sum:016x}.so"));
    if library.is_file() {
        return Ok(library);
    }
    let scratch = tempfile::tempdir_in(beside).map_err(Error::io("directory to compile in"))?;
    let (source, made) = (scratch.path().join("faults.c"), scratch.path().join("faults.so"));
    fs::write(&source, SOURCE).map_err(Error::io("writing the source of the fault library"))?;
    let output = Command::new(std::env::var_os("CC").unwrap_or_else(|| "cc".into()))
        .args(["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-pthread", "-o"])
        .args([&made, &source])
        .output()
        .map_err(Error::io("running cc to compile the fault library: install a C compiler"))?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        return Err(Error::Broken(format!("cannot compile the fault library: {said}")));
    }
    fs::rename(&made, &library).map_err(Error::io("installing the fault library"))?;
    Ok(library)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a Python program with the faults. Returns whether it succeeded, and its output.
    /// Skips the test without Python.
    fn shell(faults: &Faults, line: &str) -> Option<(bool, String)> {
        let Ok(output) = Command::new("python3").args(["-c", line]).envs(faults.env()).output() else {
            crate::skip("python3 is not installed (apt-get install python3)");
            return None;
        };
        let said = [output.stdout, output.stderr].concat();
        Some((output.status.success(), String::from_utf8_lossy(&said).into_owned()))
    }

    fn faults() -> (tempfile::TempDir, Faults) {
        let directory = tempfile::tempdir().expect("tempdir");
        let faults = Faults::new(&directory.path().join("faults")).expect("compiles");
        (directory, faults)
    }

    #[test]
    fn only_the_selected_write_fails() {
        let (directory, faults) = faults();
        let file = directory.path().join("some-file");
        faults
            .set(&[Rule::on(&[FileOp::Write]).at("some-file").skip(1).times(1).fails(Errno::NOSPC)])
            .expect("set");
        let line = format!(
            "import os\nfd = os.open('{}', os.O_CREAT | os.O_WRONLY)\nfor n in range(4):\n  try: os.write(fd, b'x%d' % n)\n  except OSError as e: print(e)",
            file.display()
        );
        let Some((good, said)) = shell(&faults, &line) else { return };
        assert!(good && said.contains("No space left"), "{said}");
        assert_eq!(fs::read(&file).expect("written"), b"x0x2x3");
        assert_eq!((faults.fault_count(0).expect("read"), faults.match_count(0).expect("read")), (1, 4));
    }

    #[test]
    fn clocks_can_be_set_forwards_and_backwards() {
        let (_directory, faults) = faults();
        faults.set_ahead(Clock::Realtime, -3_600_000).expect("step");
        faults.set_ahead(Clock::Boottime, 60_000).expect("step");
        let Some((good, said)) = shell(
            &faults,
            "import time\nprint(time.time(), time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic())",
        ) else {
            return;
        };
        assert!(good, "{said}");
        let numbers: Vec<f64> = said.split_whitespace().filter_map(|n| n.parse().ok()).collect();
        let now = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_secs_f64();
        assert!((now - numbers[0] - 3600.0).abs() < 30.0, "{said}");
        assert!(numbers[1] > 59.0, "{said}");
    }
}
