//! The writer: executes a script and notes which steps it started and which were acknowledged.

use std::{
    fs::{File, OpenOptions},
    io::Write,
    path::{Path, PathBuf},
    sync::{
        Arc, Condvar, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use keystead_chaos::Faults;
use keystead_storage::{
    DataDir, EncryptedState, LogEngineName, LogId, Manifest, RaftLog, SegmentLog, SnapshotFile, StorageError,
    TreeState, write_file_durably,
};

use crate::{
    faulted::Plan,
    script::{Script, Step, log_id, record, vote},
};

/// The notes: lines `begin n`, `done n` and `failed n why`. Each is one write, so that a trace has
/// them in order.
struct Notes {
    file: File,
    outstanding: Mutex<usize>,
    failures: AtomicUsize,
    settled: Condvar,
}

impl Notes {
    fn line(&self, text: &str) {
        (&self.file).write_all(format!("{text}\n").as_bytes()).expect("the notes can be written");
    }

    fn end(&self, number: usize, result: &Result<(), StorageError>) {
        match result {
            Ok(()) => self.line(&format!("done {number}")),
            Err(error) => {
                self.failures.fetch_add(1, Ordering::SeqCst);
                self.line(&format!("failed {number} {error}"));
            }
        }
    }
}

/// Log and state of a data directory.
struct Open {
    log: SegmentLog,
    state: TreeState,
}

impl Open {
    fn new(data: &Path, engine: Option<LogEngineName>) -> Result<Self, StorageError> {
        let (log, state) = keystead_storage::open(&DataDir::open_with(data, engine)?)?;
        Ok(Self { log, state })
    }
}

pub struct Writer {
    base: PathBuf,
    script: Script,
    notes: Arc<Notes>,
    open: Option<Open>,
}

impl Writer {
    pub fn new(base: &Path, script: Script, engine: LogEngineName) -> Self {
        let file = OpenOptions::new().create(true).append(true).open(notes(base)).expect("notes");
        let notes = Notes {
            file,
            outstanding: Mutex::new(0),
            failures: AtomicUsize::new(0),
            settled: Condvar::new(),
        };
        let open = Open::new(&data(base), Some(engine)).expect("a new directory opens");
        Self { base: base.to_owned(), script, notes: notes.into(), open: Some(open) }
    }

    /// Executes all steps without waiting for their results.
    pub fn run(&mut self) {
        for number in 0..self.script.steps.len() {
            self.step(number);
        }
        self.settle();
        self.notes.line("end");
    }

    /// Executes the steps before the fault, activates it, and executes the rest. Then checks
    /// whether the storage still accepts operations.
    pub fn run_into(&mut self, faults: &Faults, plan: &Plan, before: usize) {
        for number in 0..before {
            self.step(number);
        }
        self.settle();
        faults.set(&plan.rules()).expect("rules");
        for number in before..self.script.steps.len() {
            // The log is not purged after a failed install.
            if self.notes.failures.load(Ordering::SeqCst) > 0 {
                break;
            }
            self.step(number);
            self.settle();
        }
        let struck = faults.fault_count(0).expect("counted");
        self.notes.line(&format!("struck {struck}"));
        if plan.healed || struck == 0 {
            faults.clear().expect("rules");
        }
        // A storage that failed acknowledges nothing any more; otherwise it continues.
        let position = self.script.steps.len();
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let open = self.open.as_ref();
        let last = open.map_or(0, |open| index(open.log.bounds().last));
        let applied = open.map_or(0, |open| index(open.state.applied().log_id));
        self.notes.line(&format!("then {last} {applied}"));
        self.script.steps.extend(Script::afterwards(last, applied));
        for number in position..self.script.steps.len() {
            self.step(number);
            self.settle();
        }
        let failure = |failure: Option<String>| failure.unwrap_or_default().replace('\n', " ");
        if let Some(open) = &self.open {
            self.notes.line(&format!("log-failure {}", failure(open.log.failure())));
            self.notes.line(&format!("state-failure {}", failure(open.state.failure())));
        }
        self.notes.line("end");
    }

    fn step(&mut self, number: usize) {
        let step = self.script.steps[number];
        // It would wait for the log forever.
        if step == Step::Flush && self.open.as_ref().is_some_and(|open| open.log.failure().is_some()) {
            return;
        }
        if matches!(step, Step::Purge { .. } | Step::Install { .. } | Step::Reopen | Step::Spool { .. }) {
            self.settle();
        }
        self.notes.line(&format!("begin {number}"));
        if step == Step::Reopen {
            self.open = None;
            let opened = Open::new(&data(&self.base), None);
            self.notes.end(number, &opened.as_ref().map(|_| ()).map_err(StorageError::clone));
            self.open = opened.ok();
            return;
        }
        let Some(Open { log, state }) = &self.open else {
            return self.notes.line(&format!("failed {number} it is not open"));
        };
        match step {
            Step::Append { from, until, stray } => {
                let records = (from..=until).map(|index| record(index, stray)).collect();
                log.append(records, self.done(number));
            }
            Step::Vote { term } => log.save_vote(vote(term), self.done(number)),
            Step::Truncate { after } => log.truncate_after(Some(after), self.done(number)),
            Step::Purge { up_to } => log.purge(log_id(up_to), self.done(number)),
            Step::Flush => state.flush(self.done(number)),
            Step::Apply { from, until } => {
                let entries = (from..=until).map(|index| self.script.entry(index)).collect();
                self.notes.end(number, &state.apply(entries).map(|_| ()));
                log.save_committed(log_id(until));
            }
            Step::Install { to } => self.notes.end(number, &self.install(state, to)),
            Step::Spool { number: name } => {
                let spooled =
                    state.snapshot().and_then(|taken| taken.write_file(&snapshot(&self.base, name)));
                self.notes.end(number, &spooled.map(|_| ()));
            }
            Step::File { number: content } => {
                let written = write_file_durably(&file(&self.base), content.to_string().as_bytes(), 0o600);
                self.notes.end(number, &written);
            }
            Step::Reopen => unreachable!("returned above"),
        }
    }

    /// Returns the callback of a queued step, which notes its result.
    fn done(&self, number: usize) -> keystead_storage::Done {
        let notes = Arc::clone(&self.notes);
        *notes.outstanding.lock().expect("not poisoned") += 1;
        Box::new(move |result| {
            notes.end(number, &result);
            *notes.outstanding.lock().expect("not poisoned") -= 1;
            notes.settled.notify_all();
        })
    }

    fn settle(&self) {
        let outstanding = self.notes.outstanding.lock().expect("not poisoned");
        drop(self.notes.settled.wait_while(outstanding, |count| *count > 0).expect("not poisoned"));
    }

    /// Creates a snapshot in another directory and installs it.
    fn install(&self, state: &TreeState, to: u64) -> Result<(), StorageError> {
        let elsewhere = tempfile::tempdir_in(&self.base).expect("tempdir");
        let donor = TreeState::open(&DataDir::open(elsewhere.path())?)?;
        donor.apply((1..=to).map(|index| self.script.entry(index)).collect())?;
        let file: SnapshotFile = donor.snapshot()?.write_file(&elsewhere.path().join("snapshot"))?;
        let mut installer = state.begin_install(Manifest::from_bytes(&file.manifest().to_bytes())?)?;
        for n in 0..file.manifest().chunks {
            installer.add_chunk(n, &file.read_chunk(n)?)?;
        }
        installer.finish()
    }
}

/// Path of the data directory.
pub fn data(base: &Path) -> PathBuf {
    base.join("watched/data")
}

/// Path of the notes.
pub fn notes(base: &Path) -> PathBuf {
    base.join("watched/notes")
}

/// Path of the file that is replaced.
pub fn file(base: &Path) -> PathBuf {
    data(base).join("identity")
}

/// Path of a snapshot.
pub fn snapshot(base: &Path, number: u64) -> PathBuf {
    data(base).join(format!("snapshots/{number}"))
}
