//! Reads the resource usage of processes from `/proc`.

use std::{fs, path::Path, time::Duration};

use crate::Result;

/// Threads of a node that write to sockets or standard error, but not to files.
const SOCKET_THREADS: [&str; 4] = ["keystead", "api", "raft", "log"];

/// CPU time, memory and written bytes of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// User and system CPU time.
    pub cpu: Duration,
    /// Bytes written to files.
    pub written: u64,
    /// Current resident memory in KiB.
    pub resident_kib: u64,
    /// The part of the resident memory that is not a mapped file, in KiB.
    pub anonymous_kib: u64,
    /// Maximum resident memory in KiB.
    pub peak_kib: u64,
}

/// Returns the resource usage of several processes.
pub fn of_processes(pids: &[u32]) -> Result<Vec<Usage>> {
    pids.iter().map(|pid| of_process(*pid)).collect()
}

/// Returns the resource usage of a process.
pub fn of_process(pid: u32) -> Result<Usage> {
    let place = format!("/proc/{pid}");
    let field = |file: &str, name: &str| -> Result<u64> {
        let text = fs::read_to_string(format!("{place}/{file}"))?;
        let line =
            text.lines().find_map(|line| line.strip_prefix(name)).ok_or(format!("{file}: no {name}"))?;
        Ok(line.trim().trim_end_matches(" kB").parse()?)
    };
    Ok(Usage {
        cpu: cpu(&format!("{place}/stat"))?,
        written: written(&place)?,
        resident_kib: field("status", "VmRSS:")?,
        anonymous_kib: field("status", "RssAnon:")?,
        peak_kib: field("status", "VmHWM:")?,
    })
}

/// Returns the bytes that a process wrote to files.
///
/// The kernel's `write_bytes` counts complete folios of the page cache, up to 2 MiB for a small
/// append. `wchar` is exact, but includes sockets. So the threads in [`SOCKET_THREADS`] are excluded.
fn written(place: &str) -> Result<u64> {
    let mut bytes = 0;
    for thread in fs::read_dir(format!("{place}/task"))? {
        let thread = thread?.path();
        let read = |file: &str| fs::read_to_string(thread.join(file));
        // The thread may have ended.
        let (Ok(name), Ok(io)) = (read("comm"), read("io")) else { continue };
        if !SOCKET_THREADS.contains(&name.trim()) {
            let count = io.lines().find_map(|line| line.strip_prefix("wchar:")).ok_or("io: no wchar")?;
            bytes += count.trim().parse::<u64>()?;
        }
    }
    Ok(bytes)
}

/// Returns the CPU time that this program has used.
pub fn own_cpu_time() -> Result<Duration> {
    cpu("/proc/self/stat")
}

fn cpu(file: &str) -> Result<Duration> {
    let text = fs::read_to_string(file)?;
    // The name in parentheses may contain spaces. utime and stime are fields 14 and 15.
    let fields = text.rsplit_once(')').ok_or("no name in stat")?.1;
    let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    Ok(from_ticks(ticks.sum::<std::result::Result<u64, _>>()?))
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// CPU time that the whole machine has used since its start, read at one moment.
pub struct Machine {
    busy: Duration,
}

impl Machine {
    /// Reads the CPU time of the whole machine from `/proc/stat`.
    pub fn now() -> Result<Self> {
        let text = fs::read_to_string("/proc/stat")?;
        let line = text.lines().next().ok_or("an empty /proc/stat")?;
        let ticks: Vec<u64> =
            line.split_whitespace().skip(1).map(str::parse).collect::<std::result::Result<_, _>>()?;
        // user, nice, system, irq, softirq, steal; without idle and iowait.
        let busy = [0, 1, 2, 5, 6, 7].iter().filter_map(|at| ticks.get(*at)).sum();
        Ok(Self { busy: from_ticks(busy) })
    }

    /// Returns the share of CPU time that other processes used since `self` was read, from 0 to 1.
    /// `measured` is the CPU time of the processes in the benchmark.
    pub fn others(&self, measured: Duration, elapsed: Duration) -> Result<f64> {
        let spent = Self::now()?.busy.saturating_sub(self.busy);
        let capacity = elapsed.as_secs_f64() * std::thread::available_parallelism()?.get() as f64;
        Ok((spent.saturating_sub(measured)).as_secs_f64() / capacity)
    }
}

/// Returns the disk space that a directory uses, in bytes.
pub fn disk_bytes(directory: &Path) -> Result<u64> {
    use std::os::unix::fs::MetadataExt as _;
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let found = entry.metadata()?;
        bytes += if found.is_dir() { disk_bytes(&entry.path())? } else { found.blocks() * 512 };
    }
    Ok(bytes)
}
