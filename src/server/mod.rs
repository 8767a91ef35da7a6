//! The server process, from reading the configuration to an orderly shutdown.
//!
//! - [`run`] starts a server from configuration files, or a development server (`-dev`).
//! - `start` opens the storage, binds the listeners and starts the
//!   [`VaultNode`](crate::node::VaultNode).
//! - [`diagnose`], [`recover`], [`rebuild`] and [`certificate_request`] are commands for a node whose
//!   server is stopped.
//! - [`kes`] is another kind of server: a replacement for the process of MinIO's KES.
//!
//! A server that cannot start logs the reason and the remedy.
//! At SIGTERM it transfers leadership, completes the requests in flight, and writes its state to
//! the disk.

pub mod certificate_request;
mod certificates;
mod cluster_certificate;
mod dev;
mod dev_kes;
pub mod diagnose;
pub mod kes;
mod listeners;
mod peers_file;
mod pod_labels;
pub mod rebuild;
pub mod recover;
mod restart_check;
mod sanitized_config;
mod service_manager;
mod start;
#[cfg(test)]
mod start_tests;
mod stop;

use std::{
    io::Write as _,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use keystead_storage::LogEngineName;

use crate::{
    client::Token,
    config::{self, LogFormat, LogLevel, ServerConfig},
    secret,
    telemetry::{self, log_file::LogFile, logging},
};

/// What a server without optimisation says about itself when it starts.
const BUILD_NOTICE: &str = match cfg!(debug_assertions) {
    true => "\n==> This development build is slow. `cargo build --release` makes a fast one.\n",
    false => "",
};

/// Arguments of the `server` command.
///
/// The root token of a development server is on the command line, so it is not treated as a secret.
#[derive(Clone)]
pub struct ServerArgs {
    /// Configuration files and directories, in the order of the flags.
    pub config: Vec<PathBuf>,
    /// Whether to run a development server.
    pub dev: bool,
    /// Number of nodes of a development cluster, at least 1.
    pub dev_nodes: u32,
    /// Engine of the Raft log of the development nodes.
    pub dev_log_engine: LogEngineName,
    /// Whether a single development node uses TLS.
    pub dev_tls: bool,
    /// Root token of the development server.
    pub dev_root_token_id: Option<String>,
    /// API address of the first development node, as `host:port`.
    pub dev_listen_address: Option<String>,
    /// Whether the development nodes also serve the KES API.
    pub dev_kes: bool,
    /// Address of the KES API of the first development node, as `host:port`.
    pub dev_kes_listen_address: Option<String>,
    /// Whether `~/.vault-token` stays unchanged, instead of containing the root token.
    pub dev_no_store_token: bool,
    /// Stores the root token of a development server for later commands.
    pub store_token: fn(&Token) -> Result<(), String>,
    /// Log level. Overrides the configuration.
    pub log_level: Option<String>,
    /// Log format. Overrides the configuration.
    pub log_format: Option<String>,
}

/// Why the server or an offline command such as `operator raft recover` failed, with the remedy.
#[derive(Debug)]
pub struct CommandError(pub String);

impl<E: std::fmt::Display> From<E> for CommandError {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

/// Refuses to run an offline command as root on the data of another user. The server could not read
/// the new files.
fn refuse_root(data_dir: &Path) -> Result<(), CommandError> {
    let owner = std::fs::metadata(data_dir).map_or(0, |about| about.uid());
    if owner == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(CommandError(format!(
        "{} belongs to the user {owner}, who could not read files of root: run this command as that user, for example \
         with `runuser -u keystead -- keystead ...`",
        data_dir.display()
    )))
}

/// Runs a server until it is stopped, and returns the exit code of the process.
pub fn run(args: ServerArgs) -> i32 {
    if args.dev && !args.config.is_empty() {
        let warning = "WARNING: -dev ignores -config, so no setting or restriction in those files applies.";
        drop(writeln!(std::io::stderr(), "{warning}"));
    }
    let outcome = runtime().and_then(|runtime| {
        let outcome = runtime.block_on(async {
            match (args.dev, args.dev_nodes) {
                (true, 1) => dev::single(&args).await,
                (true, _) => dev::cluster(&args).await,
                (false, _) => configured(&args).await,
            }
        });
        // The shutdown has waited for all tasks that matter.
        runtime.shutdown_timeout(std::time::Duration::from_secs(1));
        outcome
    });
    match outcome {
        Ok(()) => 0,
        Err(CommandError(text)) => {
            // If standard error is closed, there is still the exit code.
            drop(writeln!(std::io::stderr(), "{text}"));
            1
        }
    }
}

fn runtime() -> Result<tokio::runtime::Runtime, CommandError> {
    // At least two, because a disk that does not respond to writes of an audit file can block one
    // of them.
    let workers = std::thread::available_parallelism().map_or(2, |count| count.get().max(2));
    Ok(tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .thread_name("api")
        .enable_all()
        .build()?)
}

/// Runs a server with configuration files.
async fn configured(args: &ServerArgs) -> Result<(), CommandError> {
    let config = config::load_with_env(&args.config, |name| std::env::var(name).ok())
        .map_err(|e| CommandError(format!("error loading configuration: {e}")))?;
    prepare_process(args, &config)?;
    for warning in &config.warnings {
        tracing::warn!(key = warning.key, "{}", warning.text);
    }
    let server = start::Server::start(&config, start::DevSettings::from_environment()).await?;
    say(&server.banner(&config));
    say("==> Keystead server started! Log data will stream in below:\n");
    let checks = tokio::spawn(restart_check::watch(args.config.clone(), Arc::downgrade(&server.node)));
    let outcome = server.run(|| reload(args)).await;
    checks.abort();
    outcome
}

/// Applies settings that can change while the server runs: the log level.
/// Also reopens the log file, because an external log rotation may have moved it.
fn reload(args: &ServerArgs) {
    logging::reopen();
    match config::load_with_env(&args.config, |name| std::env::var(name).ok()) {
        Ok(config) if args.log_level.is_none() => {
            if let Err(error) = logging::reconfigure(config.log_level) {
                tracing::error!(error, "the log level was not changed");
            }
        }
        // The command line takes precedence.
        Ok(_) => {}
        Err(error) => {
            tracing::error!(%error, "the configuration cannot be read; nothing was changed")
        }
    }
}

/// Prepares the process once: log, metrics and memory.
fn prepare_process(args: &ServerArgs, config: &ServerConfig) -> Result<(), CommandError> {
    let level = match &args.log_level {
        Some(text) => LogLevel::parse(text).map_err(CommandError)?,
        None => config.log_level,
    };
    let format = match &args.log_format {
        Some(text) => LogFormat::parse(text).map_err(CommandError)?,
        None => config.log_format,
    };
    install_log(level, format, config)?;
    harden_process(!config.disable_mlock);
    telemetry::install_metrics(&config.telemetry)?;
    Ok(())
}

/// Keeps keys out of panic messages, swap and core dumps, and raises the limit of open files.
fn harden_process(mlock: bool) {
    std::panic::set_hook(Box::new(|panic| {
        report_panic(panic, |place| tracing::error!(place, "a task panicked"))
    }));
    if let Err(error) = raise_open_files() {
        tracing::warn!(%error, "the limit of open files cannot be raised");
    }
    secret::set_mlock(mlock);
    if mlock && !secret::can_lock() {
        tracing::warn!(
            "memory cannot be locked, so keys may be written to swap: allow it (LimitMEMLOCK=infinity in the systemd unit, or CAP_IPC_LOCK), or set disable_mlock on a machine without swap"
        );
    }
    if let Err(error) = secret::disable_core_dumps() {
        tracing::warn!(%error, "core dumps cannot be disabled: a crash may write keys to the disk");
    }
    let variable = keystead_drill::INSPECTABLE_VARIABLE;
    if std::env::var_os(variable).is_some() {
        tracing::warn!(
            "{variable} is set, so other processes of this user can read the keys; unset it outside of drills"
        );
    }
}

/// Returns the source location of a panic.
/// The message is not logged, because it may contain secrets.
fn panic_location(panic: &std::panic::PanicHookInfo<'_>) -> String {
    panic.location().map(ToString::to_string).unwrap_or_default()
}

/// Raises the soft limit of open files to the hard limit.
/// Each client connection needs a file descriptor, and the soft limit is low only for programs that
/// use `select`.
fn raise_open_files() -> std::io::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    }
    Ok(())
}

fn install_log(level: LogLevel, format: LogFormat, config: &ServerConfig) -> Result<(), CommandError> {
    let file = config.log_file.as_deref().map(|path| LogFile::open(path, config.log_rotation.clone()));
    let file =
        file.transpose().map_err(|e| CommandError(format!("the log cannot be opened: log_file: {e}")))?;
    logging::install(level, format, file).map_err(|e| CommandError(format!("the log cannot be opened: {e}")))
}

/// Prints a line to standard output.
/// Ignores errors, because a closed pipe must not stop the server.
fn say(text: &str) {
    let mut out = std::io::stdout().lock();
    drop(out.write_all(text.as_bytes()).and_then(|()| out.write_all(b"\n")).and_then(|()| out.flush()));
}

/// Counts a panic, and passes its source location to `log`, unless the panic is expected.
fn report_panic(panic: &std::panic::PanicHookInfo<'_>, log: impl FnOnce(String)) {
    if keystead_storage::is_panic_expected() {
        return;
    }
    log(panic_location(panic));
    metrics::counter!("keystead_panics").increment(1);
}

/// Returns a function that returns the current TLS configuration of a listener.
fn tls_source(tls: &Arc<keystead_tls::ApiTls>) -> crate::api::TlsSource {
    let tls = tls.clone();
    Arc::new(move || tls.server_config())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_writes_no_files_into_the_data_of_another_user() {
        let directory = tempfile::tempdir().unwrap();
        assert!(refuse_root(directory.path()).is_ok());
        let is_root = rustix::process::geteuid().is_root();
        if is_root {
            std::os::unix::fs::chown(directory.path(), Some(65_534), None).unwrap();
        }
        assert_eq!(refuse_root(directory.path()).is_err(), is_root);
    }

    #[test]
    fn panic_message_is_not_logged() {
        let reported = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let (own, seen) = (std::thread::current().id(), reported.clone());
        // Panics of other tests are handled as before.
        let former = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| match std::thread::current().id() == own {
            true => report_panic(panic, |place| seen.lock().push(place)),
            false => former(panic),
        }));
        let value = "canary-panic-3a6d";
        let panicked = std::panic::catch_unwind(|| panic!("cannot work with {value}"));
        assert!(panicked.is_err());
        let reported = reported.lock().clone();
        let [place] = &reported[..] else { panic!("{reported:?}") };
        assert!(place.contains("src/server/mod.rs:") && !place.contains("canary"), "{place}");
    }
}
