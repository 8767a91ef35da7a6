//! The log of the process: text or JSON on standard error, and in a file if one is configured.
//!
//! A separate thread writes the lines.
//! If it cannot keep up, lines are dropped and counted, so that no request and no election waits
//! for the log.

use std::{
    collections::BTreeMap,
    io::{self, Write},
    sync::{
        OnceLock,
        mpsc::{SyncSender, TrySendError, sync_channel},
    },
};

use parking_lot::Mutex;
use tracing::{Level, Metadata, level_filters::LevelFilter};
use tracing_subscriber::{
    Layer as _, Registry, filter::Targets, fmt::MakeWriter, layer::SubscriberExt as _, reload,
    util::SubscriberInitExt as _,
};

use super::log_file::LogFile;
use crate::config::{LogFormat, LogLevel};

/// Maximum number of lines that wait to be written.
const QUEUE_LINES: usize = 8192;

/// Length of the priority at the start of each line. Only systemd's journal reads it.
const PRIORITY_BYTES: usize = 3;

/// A message to the writing thread.
enum Message {
    /// A line with its priority.
    Line(Vec<u8>),
    /// Open the log file again, because an external log rotation may have moved it.
    Reopen,
}

/// Queue of the thread that writes the log.
#[derive(Clone)]
struct LineQueue(SyncSender<Message>);

impl LineQueue {
    fn start(mut file: Option<LogFile>) -> io::Result<Self> {
        let (tx, rx) = sync_channel(QUEUE_LINES);
        let skipped = if writes_to_journal() { 0 } else { PRIORITY_BYTES };
        std::thread::Builder::new().name("log".into()).spawn(move || {
            // Errors are ignored, because they cannot be logged.
            while let Ok(message) = rx.recv() {
                match message {
                    Message::Line(line) => {
                        drop(io::stderr().write_all(&line[skipped..]));
                        if let Some(file) = &mut file {
                            drop(file.write(&line[PRIORITY_BYTES..]));
                        }
                    }
                    Message::Reopen => {
                        if let Some(file) = &mut file {
                            drop(file.reopen());
                        }
                    }
                }
            }
        })?;
        Ok(Self(tx))
    }

    fn line(&self, priority: [u8; PRIORITY_BYTES]) -> Line {
        let mut bytes = Vec::with_capacity(256);
        bytes.extend_from_slice(&priority);
        Line { lines: self.clone(), bytes }
    }
}

/// Whether standard error is systemd's journal. Its variable has the device and the inode.
fn writes_to_journal() -> bool {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(io::stderr()).is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// The priority of `sd-daemon(3)`.
fn priority(level: Level) -> [u8; PRIORITY_BYTES] {
    match level {
        Level::ERROR => *b"<3>",
        Level::WARN => *b"<4>",
        Level::INFO => *b"<6>",
        _ => *b"<7>",
    }
}

/// The line of one log event. Dropping it sends it to the writing thread.
struct Line {
    lines: LineQueue,
    bytes: Vec<u8>,
}

impl Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let line = std::mem::take(&mut self.bytes);
        if let Err(TrySendError::Full(_)) = self.lines.0.try_send(Message::Line(line)) {
            metrics::counter!("keystead_log_lines_dropped").increment(1);
        }
    }
}

impl<'a> MakeWriter<'a> for LineQueue {
    type Writer = Line;

    fn make_writer(&'a self) -> Line {
        self.line(priority(Level::INFO))
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Line {
        self.line(priority(*metadata.level()))
    }
}

/// Subsystems with their own log level: the crates of this program.
const SUBSYSTEMS: [&str; 4] = ["keystead", "keystead_raft", "keystead_storage", "keystead_tls"];

/// Changes log levels while the process runs.
struct LevelControl {
    handle: reload::Handle<Targets, Registry>,
    lines: LineQueue,
    levels: Mutex<Levels>,
}

struct Levels {
    configured: LogLevel,
    of: BTreeMap<&'static str, LogLevel>,
}

static CONTROL: OnceLock<LevelControl> = OnceLock::new();

impl Levels {
    fn new(configured: LogLevel) -> Self {
        Self { configured, of: SUBSYSTEMS.into_iter().map(|part| (part, configured)).collect() }
    }

    fn set(&mut self, part: Option<&str>, level: LogLevel) -> Result<(), String> {
        match part {
            None => self.of.values_mut().for_each(|of| *of = level),
            Some(part) => *self.of.get_mut(part).ok_or("there is no such part of the log")? = level,
        }
        Ok(())
    }

    fn filter(&self) -> Targets {
        // Libraries only log warnings. openraft is silent unless the level is `trace`, because it
        // warns of every missed heartbeat and would fill the disk while a peer is down. The most
        // verbose level is the smallest one.
        let all = filter_of(self.of.values().copied().min().unwrap_or(self.configured));
        let library = if all >= LevelFilter::TRACE { LevelFilter::DEBUG } else { LevelFilter::OFF };
        Targets::new()
            .with_default(LevelFilter::WARN.min(all))
            .with_target("openraft", library)
            .with_targets(self.of.iter().map(|(part, level)| (*part, filter_of(*level))))
    }
}

fn filter_of(level: LogLevel) -> LevelFilter {
    match level {
        LogLevel::Trace => LevelFilter::TRACE,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Warn => LevelFilter::WARN,
        LogLevel::Error => LevelFilter::ERROR,
    }
}

/// Returns the subsystems and their log levels. Empty before the log is installed.
pub fn levels() -> Vec<(String, String)> {
    let Some(control) = CONTROL.get() else { return Vec::new() };
    let levels = control.levels.lock();
    levels.of.iter().map(|(part, level)| ((*part).to_owned(), level.as_str().to_owned())).collect()
}

/// Changes the log level of one subsystem, or of all. Without `level`, the configured one applies.
///
/// # Errors
/// If the subsystem or the level is unknown, or if there is no log.
pub fn set_level(part: Option<&str>, level: Option<&str>) -> Result<(), String> {
    let control = CONTROL.get().ok_or("the log has not been installed")?;
    let mut levels = control.levels.lock();
    let level = match level {
        Some(text) => LogLevel::parse(text)?,
        None => levels.configured,
    };
    levels.set(part, level)?;
    control.handle.reload(levels.filter()).map_err(|error| error.to_string())
}

/// Opens the log file again, because an external log rotation may have moved it.
pub fn reopen() {
    if let Some(control) = CONTROL.get() {
        // If the queue is full, the next signal reopens the file.
        drop(control.lines.0.try_send(Message::Reopen));
    }
}

/// Changes the configured log level, and the current level of all subsystems.
///
/// # Errors
/// If there is no log.
pub fn reconfigure(level: LogLevel) -> Result<(), String> {
    if let Some(control) = CONTROL.get() {
        control.levels.lock().configured = level;
    }
    set_level(None, None)
}

/// Installs the log of this process: on standard error, and in `file` if there is one.
///
/// # Errors
/// If the writing thread cannot be started, or if a log is installed already.
pub fn install(level: LogLevel, format: LogFormat, file: Option<LogFile>) -> io::Result<()> {
    let lines = LineQueue::start(file)?;
    let queue = lines.clone();
    let levels = Levels::new(level);
    let (filter, handle) = reload::Layer::new(levels.filter());
    let layer = tracing_subscriber::fmt::layer().with_writer(lines).with_ansi(false);
    let layer = match format {
        LogFormat::Json => layer.json().flatten_event(true).boxed(),
        LogFormat::Text => layer.boxed(),
    };
    tracing_subscriber::registry().with(layer.with_filter(filter)).try_init().map_err(io::Error::other)?;
    // `try_init` succeeds only once per process, so the cell is empty.
    drop(CONTROL.set(LevelControl { handle, lines: queue, levels: Mutex::new(levels) }));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_drops_lines_and_does_not_block() {
        let (tx, rx) = sync_channel(2);
        let lines = LineQueue(tx);
        let log = |n: u8| lines.make_writer().write_all(&[n]).unwrap();
        let queued = || {
            let numbers = rx.try_iter().map(|message| match message {
                Message::Line(line) => line[PRIORITY_BYTES],
                Message::Reopen => panic!("no line"),
            });
            numbers.collect::<Vec<_>>()
        };
        (0..100).for_each(log);
        assert_eq!(queued(), [0, 1]);
        log(100);
        assert_eq!(queued(), [100], "the queue has room again");
    }

    #[test]
    fn levels_are_changed_for_one_subsystem_or_all() {
        let mut levels = Levels::new(LogLevel::Info);
        assert!(!levels.filter().would_enable("keystead_raft", &tracing::Level::DEBUG));
        levels.set(Some("keystead_raft"), LogLevel::Debug).unwrap();
        assert!(levels.filter().would_enable("keystead_raft", &tracing::Level::DEBUG));
        assert!(!levels.filter().would_enable("keystead_tls", &tracing::Level::DEBUG));
        assert!(!levels.filter().would_enable("openraft", &tracing::Level::ERROR));
        levels.set(None, LogLevel::Error).unwrap();
        assert!(!levels.filter().would_enable("keystead", &tracing::Level::WARN));
        assert!(levels.set(Some("nosuch"), LogLevel::Info).is_err());
    }
}
