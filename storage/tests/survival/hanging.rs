//! Lets the disk hang at each access of the log, and checks that
//! [`DiskWatch`](keystead_storage::DiskWatch) detects it.

use std::{
    path::Path,
    sync::mpsc::{self, RecvTimeoutError},
    time::{Duration, Instant},
};

use keystead_chaos::{Faults, FileOp, Rule};
use keystead_storage::{DataDir, Done, LogEngineName, RaftLog, SegmentLog};

use crate::{
    script::{fill_segment, log_id, record, vote},
    writer,
};

/// Operations that hang.
const OPS: [FileOp; 7] = [
    FileOp::Open,
    FileOp::Write,
    FileOp::Truncate,
    FileOp::Sync,
    FileOp::Rename,
    FileOp::Unlink,
    FileOp::Mkdir,
];
/// Duration that a hanging operation must show. It is longer than a normal sync.
const SHOWS: Duration = Duration::from_millis(50);
/// Time limit for the detection.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(2);
/// Minimum number of disk accesses of a new segment, a truncation, a vote and a purge.
const LEAST: u64 = 15;
/// Number of rounds with fewer accesses that are repeated. With sled, the number varies from round to round.
const MAX_SHORT_ROUNDS: u32 = 3;

/// Reports the number of accesses at which the disk has hung.
///
/// # Errors
/// The first access at which it was not detected.
pub fn report(base: &Path, engine: LogEngineName) -> Result<String, String> {
    let faults = Faults::new(&base.join("faults")).map_err(|e| e.to_string())?;
    let dir = DataDir::open_with(writer::data(base), Some(engine)).map_err(|e| e.to_string())?;
    let log = SegmentLog::open(&dir).map_err(|e| e.to_string())?;
    let points = hang_everywhere(&dir, &log, &faults);
    // Closing the log may access the disk.
    faults.clear().map_err(|e| e.to_string())?;
    points.map(|points| format!("{points} points"))
}

/// Returns the number of accesses at which the disk has hung.
fn hang_everywhere(dir: &DataDir, log: &SegmentLog, faults: &Faults) -> Result<u64, String> {
    let (mut next, mut nth, mut short_rounds) = (1, 0, 0);
    loop {
        faults.set(&[Rule::on(&OPS).at("/data/").skip(nth).times(1).hangs()]).map_err(|e| e.to_string())?;
        let last = fill_segment(next, false);
        let records: Vec<_> = (next..=last).map(|index| record(index, false)).collect();
        let hangs = |what: &str, operation: &dyn Fn(Done)| {
            noticed(dir, faults, operation).map_err(|why| format!("{what}, point {nth}: {why}"))
        };
        let mut struck = hangs("append", &|done| log.append(records.clone(), done))?;
        struck |= hangs("truncate", &|done| log.truncate_after(Some(last - 1), done))?;
        struck |= hangs("vote", &|done| log.save_vote(vote(nth), done))?;
        struck |= hangs("purge", &|done| log.purge(log_id(last - 1), done))?;
        match struck {
            true => (next, nth) = (last, nth + 1),
            false if nth > LEAST => return Ok(nth),
            false if short_rounds < MAX_SHORT_ROUNDS => (next, short_rounds) = (last, short_rounds + 1),
            false => return Err(format!("it accessed the disk only {nth} times")),
        }
    }
}

/// Runs an operation and ends the fault when it is detected. Returns whether the disk has hung.
fn noticed(dir: &DataDir, faults: &Faults, operation: &dyn Fn(Done)) -> Result<bool, String> {
    let (sender, done) = mpsc::channel();
    operation(Box::new(move |result| drop(sender.send(result))));
    let mut hung = None;
    loop {
        match done.recv_timeout(POLL) {
            Ok(result) => return result.map(|()| hung.is_some()).map_err(|e| e.to_string()),
            Err(RecvTimeoutError::Disconnected) => return Err("its callback was dropped".to_owned()),
            Err(RecvTimeoutError::Timeout) => {}
        }
        if hung.is_none() && faults.fault_count(0).map_err(|e| e.to_string())? > 0 {
            hung = Some(Instant::now());
        }
        let Some(since) = hung else { continue };
        let shows = dir.disk().longest_sync() > SHOWS;
        if shows || since.elapsed() > WAIT_TIMEOUT {
            faults.clear().map_err(|e| e.to_string())?;
        }
        if !shows && since.elapsed() > WAIT_TIMEOUT {
            return Err("it was not detected".to_owned());
        }
    }
}
