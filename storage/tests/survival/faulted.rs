//! Lets every kind of disk access fail at every point of every kind of step.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use keystead_chaos::{Errno, FileOp, Rule};
use keystead_storage::LogEngineName;

use crate::{
    model::{self, Notes},
    processes::{self, Child, Role},
    script::{Script, Step},
};

/// Paths whose accesses fail.
const DATA: &str = "watched/data/";
/// Delay of a late failure. The caller is waiting for the result by then.
const LATE: Duration = Duration::from_millis(50);

/// Number of failed runs whose files are kept.
const KEPT: usize = 3;
static FAILED: AtomicUsize = AtomicUsize::new(0);

/// A fault during a step.
#[derive(Clone, Debug)]
pub struct Plan {
    pub engine: LogEngineName,
    pub step: String,
    pub fault: String,
    /// Number of accesses that succeed before the fault.
    pub nth: u64,
    /// Whether the fault ends before the following steps.
    pub healed: bool,
}

/// Kinds of steps.
pub const STEPS: [&str; 9] =
    ["append", "vote", "apply", "purge", "truncate", "install", "spool", "file", "reopen"];
/// Kinds of faults.
pub const FAULTS: [&str; 7] =
    ["failed-write", "late-write", "short-write", "failed-sync", "late-sync", "full", "names"];
/// Combinations without effect: a vote and a truncation change no file names, and a start after a
/// normal end writes nothing.
pub const UNTOUCHED: [(&str, &str); 3] =
    [("vote", "names"), ("truncate", "names"), ("reopen", "short-write")];
/// Combinations without effect on sled, which keeps all segments in one file.
pub const UNTOUCHED_ON_SLED: [(&str, &str); 4] =
    [("append", "names"), ("vote", "names"), ("purge", "names"), ("truncate", "names")];
/// Number of accesses for which the disk is full.
const FULL: u64 = 3;

impl Plan {
    /// Parses the result of [`Plan::text`].
    pub fn parse(text: &str) -> Self {
        let parts: Vec<&str> = text.split(':').collect();
        let [engine, step, fault, nth, healed] = parts[..] else { panic!("{text} is not a plan") };
        Self {
            engine: engine.parse().expect("an engine"),
            step: step.to_owned(),
            fault: fault.to_owned(),
            nth: nth.parse().expect("a number"),
            healed: healed == "healed",
        }
    }

    pub fn text(&self) -> String {
        let Self { engine, step, fault, nth, healed } = self;
        format!("{engine}:{step}:{fault}:{nth}:{}", if *healed { "healed" } else { "broken" })
    }

    /// Returns the rules of the fault.
    pub fn rules(&self) -> Vec<Rule> {
        let at = |ops: &[FileOp]| Rule::on(ops).at(DATA).skip(self.nth);
        let writes = [FileOp::Write, FileOp::Truncate];
        match self.fault.as_str() {
            "failed-write" => vec![at(&writes).fails(Errno::IO)],
            "late-write" => vec![at(&writes).fails_after(LATE, Errno::IO)],
            "short-write" => {
                vec![
                    at(&[FileOp::Write]).times(1).short(7),
                    at(&[FileOp::Write]).skip(self.nth + 1).fails(Errno::IO),
                ]
            }
            // Only once: the kernel reports a lost page once, and then treats it as written.
            "failed-sync" => vec![at(&[FileOp::Sync]).times(1).fails(Errno::IO)],
            "late-sync" => vec![at(&[FileOp::Sync]).times(1).fails_after(LATE, Errno::IO)],
            "full" => {
                vec![
                    at(&[FileOp::Write, FileOp::Truncate, FileOp::Open, FileOp::Mkdir])
                        .times(FULL)
                        .fails(Errno::NOSPC),
                ]
            }
            "names" => {
                vec![at(&[FileOp::Open, FileOp::Rename, FileOp::Unlink, FileOp::Mkdir]).fails(Errno::IO)]
            }
            other => panic!("unknown fault: {other}"),
        }
    }

    /// Runs the steps. Returns whether the fault had an effect.
    pub fn run(&self) -> Result<bool, String> {
        let base = processes::base()?;
        let result = self.run_in(base.path());
        result.map_err(|why| {
            let files = if FAILED.fetch_add(1, Ordering::Relaxed) < KEPT {
                format!("\n  files: {}", base.keep().display())
            } else {
                String::new()
            };
            format!("{why}{files}\n  again: SURVIVAL_PLAN={} {}", self.text(), processes::AGAIN)
        })
    }

    fn run_in(&self, base: &std::path::Path) -> Result<bool, String> {
        let faults = processes::watched(base)?;
        let writer = Child::start(Role::Writer, base, &[("SURVIVAL_PLAN", self.text())], Some(&faults))?;
        let ended = writer.wait()?;
        let notes = processes::notes(base)?;
        let number = |word: &str| -> Vec<u64> {
            let text = notes.other.get(word).map_or("", String::as_str);
            text.split(' ').filter_map(|part| part.parse().ok()).collect()
        };
        let (mut script, before) = Script::before_fault(&self.step);
        let struck = match number("struck")[..] {
            [struck] => struck > 0,
            _ => true, // it died before it could say
        };
        if let [last, applied] = number("then")[..] {
            script.steps.extend(Script::afterwards(last, applied));
        }
        if !struck {
            return if notes.failed.is_empty() {
                Ok(false)
            } else {
                Err(format!("failed without a fault: {notes:?}"))
            };
        }
        self.check_refusals(&script, before, &notes)?;
        if !ended.success() {
            if !ended.aborted_by_design() {
                return Err(format!("the writer ended with {ended}"));
            }
            eprintln!("{}: it aborted: {ended}", self.text());
        }
        let variables = [("SURVIVAL_PLAN", self.text()), ("SURVIVAL_AGAIN", "1".to_owned())];
        let report = Child::start(Role::Reader, base, &variables, None)?.report()?;
        model::check(&script, &notes, &report).map_err(|why| format!("{why}\n  notes: {notes:?}"))?;
        Ok(true)
    }

    /// Checks that the log or the state acknowledges nothing after a failure, and names the
    /// failure. A disk that was only full for a while must not stop anything.
    fn check_refusals(&self, script: &Script, before: usize, notes: &Notes) -> Result<(), String> {
        let failed = |why: &str| Err(format!("{why}: {:?} {:?} {:?}", notes.failed, notes.done, notes.other));
        if self.fault == "full" {
            let waits = matches!(self.step.as_str(), "append" | "vote" | "apply" | "purge" | "truncate");
            return match waits && !notes.failed.is_empty() {
                true => failed("it did not wait for room"),
                false => Ok(()),
            };
        }
        let harmful = self.fault != "names" && self.step != "reopen";
        if harmful && notes.failed.is_empty() && notes.other.contains_key("struck") {
            return failed("the fault was not detected");
        }
        let of_log = |at: usize| {
            let step = script.steps[at];
            matches!(
                step,
                Step::Append { .. } | Step::Vote { .. } | Step::Truncate { .. } | Step::Purge { .. }
            )
        };
        let of_state = |at: usize| matches!(script.steps[at], Step::Install { .. } | Step::Flush);
        for (half, failure) in
            [(&of_log as &dyn Fn(usize) -> bool, "log-failure"), (&of_state, "state-failure")]
        {
            let Some(first) = notes.failed.keys().copied().find(|at| half(*at)) else { continue };
            if let Some(later) = notes.done.iter().find(|at| **at > first && half(**at)) {
                return failed(&format!("step {later} was acknowledged after {first} had failed"));
            }
            let opened = !notes.failed.values().any(|why| why.contains("it is not open"));
            if opened
                && notes.other.get(failure).is_none_or(|why| why.is_empty())
                && notes.other.contains_key("end")
            {
                return failed(&format!("no {failure} after step {first} had failed"));
            }
        }
        if notes.failed.keys().any(|at| *at < before) {
            return failed("a step failed before the fault");
        }
        Ok(())
    }
}
