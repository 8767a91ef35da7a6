//! `operator drill`: practises failovers on a temporary cluster, or on a running one with `-live`.

mod page;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keystead_drill::measurement::{Measurement, RestoredSnapshot, Verdict, millis, precise_millis};
use keystead_drill::{Backup, Drill, Settings};
use keystead_raft::wall_ms;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use zeroize::Zeroizing;

use crate::{
    backup::{self, KeyRecords},
    cli::{Document, Error, Format, GoDuration, Invocation, Outcome, Session, exit, flags, output},
    config::{self, ListenerConfig, ServerConfig, StorageConfig, TlsVersion},
    logical::Timestamp,
};

/// Default limit for the age of a snapshot: a daily backup, and an hour to take it.
const MAX_RPO: Duration = Duration::from_secs(25 * 3_600);
/// Maximum time to wait until the live cluster has a new leader.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of writes to the live cluster before the change of the leader.
const WRITES_BEFORE_CHANGE: usize = 50;
/// How long writes to the live cluster continue after the change of the leader.
const WRITES_AFTER_CHANGE: Duration = Duration::from_secs(2);
/// Path to which the drill writes on the live cluster.
const LIVE_PATH: &str = "cubbyhole/keystead-drill";

/// Results of one run of `operator drill`. They are stored as a JSON file.
#[derive(Serialize, Deserialize)]
pub struct DrillRun {
    /// Start of the run, in seconds since the Unix epoch.
    pub started: i64,
    /// Version of Keystead that ran the drills.
    pub version: String,
    /// Whether the drill ran on a running cluster.
    pub live: bool,
    /// The drills in the order in which they ran.
    pub drills: Vec<Measurement>,
}

impl DrillRun {
    /// Creates a run that starts now. Each drill counts as aborted until it has a result.
    fn new(drills: &[Drill], settings: &Settings<'_>, live: bool) -> Self {
        let unfinished = |drill: &Drill| {
            let mut measured = Measurement::new(*drill, settings.max_rto(*drill));
            measured.stop(Verdict::Aborted, "the run ended before this drill had a result");
            measured
        };
        let (version, drills) =
            (env!("CARGO_PKG_VERSION").to_owned(), drills.iter().map(unfinished).collect());
        Self { started: i64::try_from(wall_ms() / 1_000).unwrap_or(i64::MAX), version, live, drills }
    }

    /// Returns when the run started, in RFC 3339.
    pub fn start_time(&self) -> String {
        Timestamp::from_unix(self.started).whole_seconds()
    }

    /// Returns the number of drills with this verdict.
    pub fn count(&self, verdict: Verdict) -> usize {
        self.drills.iter().filter(|drill| drill.verdict == verdict).count()
    }
}

flags! {
    /// Flags of `operator drill`.
    pub struct DrillFlags {
        config: Vec<PathBuf> =>
            "Configuration file of a server. The drill uses its timeouts, limits and TLS settings, and \
             nothing else of it.",
        dir: PathBuf = "drills" => "Directory for the results; drills by default.",
        live: bool =>
            "With leader-transfer: change the leader of the running cluster at -address, and measure it.",
        max_rto: Option<GoDuration> =>
            "Limit for the time without writes. By default 3s to 10s, depending on the drill, and 5m for \
             restore.",
        snapshot: Option<PathBuf> =>
            "With restore: a snapshot of your vault. Enter its unseal keys or break-glass keys at the \
             prompt, or on stdin.",
        max_rpo: Option<GoDuration> => "With -snapshot: limit for the age of the snapshot; 25h by default.",
        yes: bool => "Do not ask for confirmation.",
    }
}

/// Runs `operator drill`, which rehearses a failover and measures it.
/// The exit code is 0 if all drills passed, 2 if one failed, and 1 if one has no result.
pub fn run(invocation: &mut Invocation<'_, '_>, flags: &DrillFlags) -> Outcome {
    let directory = &flags.dir;
    if invocation.args == ["history"] {
        return history(invocation, directory);
    }
    let drills = named_drills(invocation, flags)?;
    let session = if flags.live { Some(confirm_live(invocation, flags)?) } else { None };
    let mut settings = settings(invocation, flags)?;
    let backup = flags.snapshot.as_ref().map(|file| open_backup(invocation, flags, file)).transpose()?;
    if let Some(Ok((snapshot, keys))) = &backup {
        settings.backup = Some(Backup { snapshot: snapshot.clone(), keys });
    }
    let (runtime, aborted) =
        catch_signals().map_err(|error| format!("cannot start the event loop: {error}"))?;
    let unwritable = |error: io::Error| {
        Error::new(format!("Error writing the results to {}: {error}", directory.display()))
    };
    let mut run = DrillRun::new(&drills, &settings, session.is_some());
    let json = create_files(directory, &run).map_err(unwritable)?;
    for (at, drill) in drills.into_iter().enumerate().take_while(|_| aborted.borrow().is_none()) {
        let mut measured = Measurement::new(drill, settings.max_rto(drill));
        match (&session, &backup) {
            (Some(session), _) => transfer_live(session, &mut measured, &aborted),
            (None, Some(Err(why))) if drill == Drill::Restore => measured.stop(Verdict::Failed, why),
            (None, _) => measured = rehearse(invocation, &runtime, drill, &settings, aborted.clone()),
        }
        run.drills[at] = measured;
        write(&json, &run).map_err(unwritable)?;
    }
    print(invocation, &run, &json)
}

/// Returns the drills in the arguments, and checks that the flags fit them.
fn named_drills(invocation: &mut Invocation<'_, '_>, flags: &DrillFlags) -> Outcome<Vec<Drill>> {
    let args = invocation.args.clone();
    if let Some(flag) = args.iter().find(|arg| arg.starts_with('-')) {
        return Err(Error::new(format!("Put {flag} before the names of the drills.")));
    }
    let mut drills = Vec::new();
    for name in &args {
        match name.as_str() {
            "all" => drills.extend(Drill::ALL),
            name => drills.push(name.parse::<Drill>()?),
        }
    }
    let problem = if drills.is_empty() {
        "Name a drill, or \"all\". With -help, the command lists the drills."
    } else if flags.live && drills != [Drill::LeaderTransfer] {
        "-live works only with the drill leader-transfer."
    } else if flags.snapshot.is_some() && !drills.contains(&Drill::Restore) {
        "-snapshot works only with the drill restore."
    } else if flags.max_rpo.is_some() && flags.snapshot.is_none() {
        "-max-rpo works only with -snapshot."
    } else {
        return Ok(drills);
    };
    Err(Error::new(problem))
}

/// Returns the settings of the temporary clusters.
fn settings<'a>(invocation: &mut Invocation<'_, '_>, flags: &DrillFlags) -> Outcome<Settings<'a>> {
    let binary = std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    let max_rto = flags.max_rto.and_then(GoDuration::unsigned);
    let mut settings = Settings { binary, max_rto, ..Settings::default() };
    if !flags.config.is_empty() {
        let environment = invocation.environment;
        let config =
            config::load_with_env(&flags.config, |name| environment.variable(name).map(str::to_owned));
        let config = config.map_err(|error| format!("error loading configuration: {error}"))?;
        take_settings(&config, &mut settings);
    }
    Ok(settings)
}

/// Adds those lines of a server configuration that influence a failover to the settings of a drill.
fn take_settings(config: &ServerConfig, settings: &mut Settings<'_>) {
    if let StorageConfig::Raft(raft) = &config.storage {
        let lines = &mut settings.storage_lines;
        lines.extend(raft.performance_multiplier.map(|factor| format!("performance_multiplier = {factor}")));
        lines.extend(raft.max_entry_size_bytes.map(|size| format!("max_entry_size = {size}")));
        lines.extend(raft.log_engine.map(|engine| format!("log_engine = \"{engine}\"")));
    }
    let tls = config.listeners.iter().find_map(|listener| match listener {
        ListenerConfig::Tcp(tcp) => tcp.tls.as_ref(),
        ListenerConfig::Unix(_) => None,
    });
    if let Some(tls) = tls {
        if tls.min_version == TlsVersion::Tls13 {
            settings.listener_lines.push("tls_min_version = \"tls13\"".to_owned());
        }
        if !tls.cipher_suites.is_empty() {
            settings.listener_lines.push(format!("tls_cipher_suites = \"{}\"", tls.cipher_suites.join(",")));
        }
    }
    let limit = config.default_max_request_duration.as_secs();
    settings.lines.push(format!("default_max_request_duration = \"{limit}s\""));
    let reads = format!("{:?}", config.linearizable_reads).to_ascii_lowercase();
    settings.lines.push(format!("linearizable_reads = \"{reads}\""));
}

/// A snapshot and its keys, or why the snapshot cannot be used. The drill then fails.
type OpenedBackup = Result<(RestoredSnapshot, Zeroizing<Vec<String>>), String>;

/// Reads the operator's snapshot, and asks for its keys.
fn open_backup(
    invocation: &mut Invocation<'_, '_>,
    flags: &DrillFlags,
    file: &Path,
) -> Outcome<OpenedBackup> {
    let max_age = flags.max_rpo.and_then(GoDuration::unsigned).unwrap_or(MAX_RPO);
    let (snapshot, threshold) = match inspect_backup(file, max_age) {
        Ok(found) => found,
        Err(why) => return Ok(Err(format!("the snapshot {} cannot be used: {why}", file.display()))),
    };
    let mut keys = Zeroizing::new(Vec::new());
    if !invocation.ui.is_interactive() {
        let input = invocation.ui.read_input().map_err(|error| format!("Cannot read the keys: {error}"))?;
        let words = std::str::from_utf8(&input).unwrap_or_default().split_whitespace();
        keys.extend(words.take(threshold.into()).map(str::to_owned));
    }
    while invocation.ui.is_interactive() && keys.len() < usize::from(threshold) {
        let question = format!("Key {} of {threshold} of the snapshot (will be hidden): ", keys.len() + 1);
        let key = invocation.ui.ask_hidden(&question, false);
        let key = key.map_err(|error| format!("Cannot ask for the keys: {error}"))?;
        keys.push(key.trim().to_owned());
    }
    if keys.is_empty() {
        return Err(Error::new(format!("Enter {threshold} keys of the snapshot on stdin, one per line.")));
    }
    Ok(Ok((snapshot, keys)))
}

/// Returns the age of a snapshot, and the number of keys that decrypt it.
fn inspect_backup(
    file: &Path,
    max_age: Duration,
) -> Result<(RestoredSnapshot, u8), Box<dyn std::error::Error>> {
    let mut records = KeyRecords::default();
    let read = backup::read(File::open(file)?, |item| {
        records.collect(&item);
        Ok(())
    })?;
    let config = records.seal_config()?;
    let (_, shares) = config.shamir().ok_or(
        "only its auto-unseal seals can decrypt it. Enable break-glass keys, or set test_restore for scheduled snapshots",
    )?;
    let created_ms = read.meta.keystead.created_ms;
    let snapshot = RestoredSnapshot {
        file: std::path::absolute(file)?.display().to_string(),
        created: Timestamp::from_unix(i64::try_from(created_ms / 1_000)?).whole_seconds(),
        age_s: wall_ms().saturating_sub(created_ms).div_ceil(1_000),
        max_age_s: max_age.as_secs(),
        secret_versions: None,
    };
    Ok((snapshot, shares.threshold))
}

/// Why the run must end, after a signal.
type Aborted = watch::Receiver<Option<String>>;

/// Starts the event loop. Signals then no longer end the process, so that a drill can clean up.
fn catch_signals() -> io::Result<(Runtime, Aborted)> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let (sender, aborted) = watch::channel(None);
    let signals = [
        ("SIGINT", SignalKind::interrupt()),
        ("SIGTERM", SignalKind::terminate()),
        ("SIGHUP", SignalKind::hangup()),
    ];
    for (name, kind) in signals {
        let _context = runtime.enter();
        let (mut signal, sender) = (signal(kind)?, sender.clone());
        tokio::spawn(async move {
            signal.recv().await;
            sender.send_replace(Some(format!("the run was stopped by {name}")));
        });
    }
    Ok((runtime, aborted))
}

/// Runs a drill on a temporary cluster.
fn rehearse(
    invocation: &mut Invocation<'_, '_>,
    runtime: &Runtime,
    drill: Drill,
    settings: &Settings<'_>,
    mut aborted: Aborted,
) -> Measurement {
    let mut progress = |step: &str| invocation.ui.progress(&format!("{drill}: {step}"));
    let abort = async {
        aborted.wait_for(Option::is_some).await.ok().and_then(|why| why.clone()).unwrap_or_default()
    };
    let measured = runtime.block_on(Box::pin(keystead_drill::run(drill, settings, &mut progress, abort)));
    invocation.ui.progress("");
    measured
}

/// Asks whether the leader of the running cluster may change, and returns its client.
fn confirm_live(invocation: &mut Invocation<'_, '_>, flags: &DrillFlags) -> Outcome<Session> {
    let session = invocation.session()?;
    let question = format!(
        "The leader of the cluster at {} hands over to another node. Continue? (yes/no): ",
        session.address()
    );
    if !flags.yes && !invocation.ask_yes_or_no(&question)? {
        return Err(Error::new("Nothing was changed."));
    }
    Ok(session)
}

/// Changes the leader of the running cluster while one client writes to the cubbyhole of its token.
fn transfer_live(session: &Session, measured: &mut Measurement, aborted: &Aborted) {
    let start = Instant::now();
    let written = write_during_transfer(session, start, measured, aborted);
    measured.evaluate_samples(millis(start.elapsed()));
    let checked = written.and_then(|()| {
        let found =
            session.read(LIVE_PATH, &[]).map_err(|error| format!("reading the test data failed: {error}"))?;
        let found = found.and_then(|secret| secret.data?.get("number")?.as_u64()).unwrap_or(0);
        let later = measured.samples.iter().skip(usize::try_from(found).unwrap_or(usize::MAX));
        measured.lost_writes = Some(later.filter(|sample| sample.2).count());
        Ok(())
    });
    let deleted =
        session.delete(LIVE_PATH, &[]).map_err(|error| format!("deleting the test data failed: {error}"));
    match (checked.and(deleted), aborted.borrow().is_some()) {
        (Ok(_), _) => measured.recovered_ms = measured.without_writes_ms,
        (Err(why), true) => measured.stop(Verdict::Aborted, why),
        (Err(why), false) => measured.stop(Verdict::Failed, why),
    }
    measured.decide();
}

/// Writes numbers from 1 on, and lets the leader step down in between.
fn write_during_transfer(
    session: &Session,
    start: Instant,
    measured: &mut Measurement,
    aborted: &Aborted,
) -> Result<(), String> {
    let mut transferred: Option<Duration> = None;
    loop {
        if let Some(why) = aborted.borrow().clone() {
            return Err(why);
        }
        let (number, sent) = (measured.samples.len() + 1, start.elapsed());
        let result = session.send("PUT", LIVE_PATH, Some(&json!({ "number": number })));
        let ended = start.elapsed();
        measured.samples.push((millis(ended), precise_millis(ended - sent), result.is_ok()));
        match (transferred, result) {
            (None, Err(error)) => return Err(format!("a write failed before the change: {error}")),
            (None, Ok(_)) if number == WRITES_BEFORE_CHANGE => {
                measured.fault_ms = Some(millis(ended));
                let stepped_down = session.send("PUT", "sys/step-down", None);
                stepped_down.map_err(|error| format!("the leader did not step down: {error}"))?;
                transferred = Some(start.elapsed());
            }
            (Some(at), Ok(_)) if ended > at + WRITES_AFTER_CHANGE => return Ok(()),
            (Some(at), Err(error)) if ended > at + NEW_LEADER_TIMEOUT => {
                return Err(format!("writes did not resume; see `operator members`: {error}"));
            }
            _ => {}
        }
    }
}

/// Writes the first files of a run under a new name. Returns the path of the JSON file.
fn create_files(directory: &Path, run: &DrillRun) -> io::Result<PathBuf> {
    fs::create_dir_all(directory)?;
    let name = run.start_time().replace(':', "");
    let mut json = directory.join(format!("{name}.json"));
    for number in 2_u32.. {
        match File::create_new(&json) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                json = directory.join(format!("{name}-{number}.json"));
            }
            created => {
                created?;
                break;
            }
        }
    }
    write(&json, run)?;
    Ok(json)
}

/// Replaces the JSON file and the HTML page of a run.
fn write(json: &Path, run: &DrillRun) -> io::Result<()> {
    let temporary = json.with_extension("tmp");
    for (extension, content) in [("html", page::render(run)), ("json", serde_json::to_string(run)?)] {
        fs::write(&temporary, content)?;
        fs::rename(&temporary, json.with_extension(extension))?;
    }
    Ok(())
}

/// Prints the results of a run.
fn print(invocation: &mut Invocation<'_, '_>, run: &DrillRun, json: &Path) -> Outcome {
    // `all` means all drills that this machine can run.
    let may_skip = invocation.args.iter().any(|name| name == "all");
    let (ui, format) = invocation.printer();
    let mut code = 0;
    if format == Format::Table {
        ui.output(&output::table(
            &COLUMNS,
            &run.drills.iter().map(|drill| row(run, drill)).collect::<Vec<_>>(),
        ));
        ui.output(&format!(
            "\nReport: {}\nData:   {}",
            json.with_extension("html").display(),
            json.display()
        ));
    } else {
        let printed = output::print(ui, format, document(run));
        code = invocation.report(printed);
    }
    for drill in &run.drills {
        for reason in &drill.reasons {
            let text = format!("{} {}: {reason}", drill.drill, page::verdict(drill.verdict));
            if drill.verdict == Verdict::Skipped {
                invocation.ui.warn(&text)
            } else {
                invocation.ui.error(&text)
            }
        }
    }
    let unfinished = run.count(Verdict::Aborted) > 0 || (run.count(Verdict::Skipped) > 0 && !may_skip);
    exit(if run.count(Verdict::Failed) > 0 { 2 } else { code.max(i32::from(unfinished)) })
}

const COLUMNS: [&str; 7] =
    ["Drill", "Verdict", "Without Writes", "Limit", "Data Lost", "Slowest Request", "Failed Requests"];

fn row(run: &DrillRun, drill: &Measurement) -> Vec<String> {
    vec![
        if run.live { format!("{} (live)", drill.drill) } else { drill.drill.clone() },
        page::verdict(drill.verdict).to_owned(),
        page::time(drill.without_writes_ms),
        page::time(Some(drill.max_without_writes_ms).filter(|limit| *limit > 0)),
        page::data_lost(drill),
        page::time(drill.slowest_ms),
        page::failed_requests(drill),
    ]
}

/// Converts a run to a document without its samples, which are in the file.
fn document(run: &DrillRun) -> Document {
    let drills: Vec<_> =
        run.drills.iter().map(|drill| Measurement { samples: Vec::new(), ..drill.clone() }).collect();
    let drills = serde_json::to_value(drills).unwrap_or_default();
    Document::object([
        ("started", json!(run.start_time())),
        ("version", json!(run.version)),
        ("live", json!(run.live)),
        ("drills", drills),
    ])
}

/// Prints the results of all runs in a directory, the oldest first.
fn history(invocation: &mut Invocation<'_, '_>, directory: &Path) -> Outcome {
    let files = fs::read_dir(directory)
        .map_err(|error| format!("There are no results in {}: {error}", directory.display()))?;
    let mut paths: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    paths.sort_by_key(|path| path.with_extension(""));
    let mut runs: Vec<DrillRun> = Vec::new();
    for path in paths {
        match fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(run) => runs.push(run),
            Err(error) => {
                invocation.ui.warn(&format!("The results in {} cannot be read: {error}", path.display()))
            }
        }
    }
    runs.sort_by_key(|run| run.started);
    let (ui, format) = invocation.printer();
    if format != Format::Table {
        let runs: Vec<_> = runs.iter().map(document).collect();
        return output::print(ui, format, Document::object([("runs", Document::List(runs))]));
    }
    let rows = runs.iter().flat_map(|run| {
        run.drills.iter().map(|drill| [vec![run.start_time(), run.version.clone()], row(run, drill)].concat())
    });
    ui.output(&output::table(
        &[&["Time", "Version"], COLUMNS.as_slice()].concat(),
        &rows.collect::<Vec<_>>(),
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_all_drills() {
        let help =
            super::super::COMMANDS.iter().find(|command| command.name == "operator drill").unwrap().about;
        for drill in Drill::ALL {
            let line = help.lines().find(|line| line.trim().starts_with(drill.name()));
            assert!(line.is_some_and(|line| line.contains(drill.fault())), "{drill}");
        }
    }
}
