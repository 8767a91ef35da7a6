//! Runs commands of the command line.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use tokio::io::AsyncWriteExt as _;

use crate::{Error, Result};

/// Default time limit of a command.
const LIMIT: Duration = Duration::from_secs(60);

/// Exit code and output of a `keystead` command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Output {
    /// The exit code.
    pub code: i32,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Runs `keystead` commands with environment variables such as `VAULT_ADDR`.
#[derive(Clone)]
pub struct Cli {
    binary: PathBuf,
    home: PathBuf,
    variables: Vec<(String, String)>,
    limit: Duration,
}

impl Cli {
    /// Creates a runner for the program `binary`. Commands get only `PATH`, and `home` as `HOME`.
    pub fn new(binary: &Path, home: &Path) -> Self {
        Self { binary: binary.into(), home: home.into(), variables: Vec::new(), limit: LIMIT }
    }

    /// Sets the time limit of commands. The default is one minute.
    #[must_use]
    pub fn time_limit(mut self, limit: Duration) -> Self {
        self.limit = limit;
        self
    }

    /// Sets an environment variable of the commands.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<String>) -> Self {
        self.variables.push((name.into(), value.into()));
        self
    }

    /// Runs a command until it ends. `args` are the words after `keystead`.
    ///
    /// # Errors
    /// [`Error::Io`] if it cannot be started, [`Error::Timeout`] after the time limit.
    pub async fn run(&self, args: &[&str]) -> Result<Output> {
        self.run_with(args, b"").await
    }

    /// Runs a command that reads `input` from standard input.
    ///
    /// # Errors
    /// As [`run`](Self::run).
    pub async fn run_with(&self, args: &[&str], input: &[u8]) -> Result<Output> {
        let mut command = self.command(args);
        let name = format!("keystead {}", args.join(" "));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // A command that exceeds the time limit is killed.
        let mut command = tokio::process::Command::from(command);
        let work = async {
            let mut child = command.kill_on_drop(true).spawn()?;
            if let Some(mut stdin) = child.stdin.take() {
                // The command may end without reading its input.
                drop(stdin.write_all(input).await);
            }
            child.wait_with_output().await
        };
        let output = tokio::time::timeout(self.limit, work).await.map_err(|_| Error::Timeout(self.limit))?;
        let output = output.map_err(Error::io(name))?;
        Ok(Output {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Returns a command without running it, for callers that start it in another way.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).env_clear().env("HOME", &self.home);
        if self.home.is_dir() {
            // Relative output files then belong to the home directory.
            command.current_dir(&self.home);
        }
        if let Some(path) = std::env::var_os("PATH") {
            command.env("PATH", path);
        }
        command.envs(self.variables.iter().map(|(name, value)| (name, value)));
        command
    }
}
