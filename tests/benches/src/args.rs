//! Command line arguments.

use std::{path::PathBuf, time::Duration};

use crate::Result;

/// Command line arguments of the benchmark program.
pub struct Args {
    /// Measure for a shorter time and skip long benchmarks.
    pub quick: bool,
    /// Print JSON instead of a table.
    pub json: bool,
    /// Fail if a goal is missed.
    pub strict: bool,
    /// Duration of one measurement.
    pub window: Duration,
    /// Number of secrets or transit keys, if it differs from the default of a benchmark.
    pub secrets: Option<usize>,
    /// Number of tokens in the benchmarks of many tokens.
    pub tokens: u64,
    /// The server executable. By default the one beside this program.
    pub binary: PathBuf,
    /// Another server executable to compare with.
    pub against: Option<PathBuf>,
    /// The executable of HashiCorp Vault, to compare with.
    pub vault: Option<PathBuf>,
    names: Vec<String>,
}

impl Args {
    /// Parses the arguments after the program name.
    pub fn parse(mut words: impl Iterator<Item = String>) -> Result<Self> {
        let mut args = Self {
            quick: false,
            json: false,
            strict: false,
            window: Duration::ZERO,
            secrets: None,
            tokens: 100_000,
            binary: std::env::current_exe()?.with_file_name("keystead"),
            against: None,
            vault: None,
            names: Vec::new(),
        };
        while let Some(word) = words.next() {
            match word.as_str() {
                "--quick" => args.quick = true,
                "--strict" => args.strict = true,
                "--format=json" | "-format=json" => args.json = true,
                "--seconds" => {
                    args.window = Duration::from_secs_f64(words.next().ok_or("--seconds NUMBER")?.parse()?);
                }
                "--secrets" => args.secrets = Some(words.next().ok_or("--secrets NUMBER")?.parse()?),
                "--tokens" => args.tokens = words.next().ok_or("--tokens NUMBER")?.parse()?,
                "--binary" => args.binary = words.next().ok_or("--binary FILE")?.into(),
                "--against" => args.against = Some(words.next().ok_or("--against FILE")?.into()),
                "--vault" => args.vault = Some(words.next().ok_or("--vault FILE")?.into()),
                flag if flag.starts_with('-') => return Err(format!("unknown flag {flag}").into()),
                _ => args.names.push(word),
            }
        }
        if args.vault.is_none() && args.names.iter().any(|name| name.starts_with("production")) {
            return Err("the benchmark production compares with Vault: add --vault FILE".into());
        }
        if args.window.is_zero() {
            args.window = if args.quick { Duration::from_secs(1) } else { Duration::from_secs(5) };
        }
        Ok(args)
    }

    /// Returns whether the benchmark with this name is selected on the command line.
    pub fn wants(&self, name: &str) -> bool {
        self.names.is_empty() || self.names.iter().any(|part| name.contains(part.as_str()))
    }

    /// Returns whether a long benchmark is selected. With `--quick` its name must be given.
    pub fn wants_long(&self, name: &str) -> bool {
        self.wants(name) && !(self.quick && self.names.is_empty())
    }
}
