//! The command line, with the commands, flags, output and exit codes of Vault.
//!
//! - [`commands::all`] is the table of commands. To add one, see [`commands`].
//! - [`run`] finds the command, parses its flags ([`flags`]) and calls its function with an
//!   [`Invocation`] and the struct of its flags. The function returns an [`Error`], which
//!   [`Invocation::report`] prints.
//! - A command prints only through [`ui::Ui`] and calls a server only through [`session::Session`],
//!   so that tests can run whole command lines in the test process.
//! - [`output`] formats results as tables, JSON or YAML.
//!
//! Exit codes: 0 for success, 1 for an error of the command line, 2 for an error of the server, 127
//! for an unknown command.

#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test, a panic is the report

mod commands;
mod confirm;
mod data;
mod duration;
mod envelope;
mod error;
mod flags;
mod help;
mod output;
mod prompt;
mod request_error;
mod request_preview;
mod response;
mod session;
mod settings;
mod token_helper;
mod ui;

use std::ffi::OsString;

use keystead_client::environment;
use serde_json::{Map, Value};

use self::{
    duration::GoDuration,
    envelope::Envelope,
    environment::Environment,
    error::{Context, Error, Outcome, exit},
    flags::{CommaList, Flag, Flags, flags},
    output::{Document, Format},
    request_error::RequestError,
    session::Session,
    settings::{ConnectionSettings, HttpFlags, OutputFlags},
    ui::Ui,
};
use crate::seal;

/// Runs the command line of this process, and returns its exit code.
pub fn main(args: Vec<OsString>) -> i32 {
    // An internal mode of this program: a process that calls PKCS#11 modules. It needs a socket
    // from its parent.
    if args.len() == 2 && args[1] == seal::HELPER_ROLE {
        return seal::serve_helper();
    }
    let environment = Environment::from_process();
    let mut ui = Ui::from_process(&environment);
    // Commands handle key shares, tokens and root keys, which a core dump would write to disk.
    let disabled = match args.get(1).is_some_and(|command| command == "run") {
        true => crate::secret::disable_core_dumps_until_exec(),
        false => crate::secret::disable_core_dumps(),
    };
    if let Err(error) = disabled {
        ui.warn(&format!("Cannot disable core dumps: a crash may write secrets to disk ({error})"));
    }
    let mut texts = Vec::with_capacity(args.len());
    for (at, arg) in args.into_iter().enumerate() {
        match arg.into_string() {
            Ok(text) => texts.push(text),
            Err(_) => {
                ui.error(&format!(
                    "Argument {at} is not valid UTF-8; write the value to a file and use @file"
                ));
                return 1;
            }
        }
    }
    let code = run(&texts, &environment, &mut ui);
    ui.finish(code)
}

/// The name with which this program was started. Messages and `version` use it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    /// Started as `keystead`.
    Keystead,
    /// Started as `vault`, through a link or a copy.
    Vault,
    /// Started as `bao`, through a link or a copy.
    Bao,
    /// Started as `kes`, through a link or a copy. It has only the commands of the group `kes`.
    Kes,
}

impl Program {
    fn from_arg0(arg0: Option<&String>) -> Program {
        let name = arg0.and_then(|arg0| arg0.rsplit('/').next()).unwrap_or_default();
        match name {
            "vault" => Program::Vault,
            "bao" => Program::Bao,
            "kes" => Program::Kes,
            _ => Program::Keystead,
        }
    }

    /// Returns the command name of this program: `keystead`, `vault`, `bao` or `kes`.
    pub fn command(self) -> &'static str {
        match self {
            Program::Keystead => "keystead",
            Program::Vault => "vault",
            Program::Bao => "bao",
            Program::Kes => "kes",
        }
    }
}

/// What to do with the API requests of a command: send or print them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestMode {
    /// Send the requests.
    Send,
    /// Print the first request as a curl command (`-output-curl-string`).
    PrintCurl,
    /// Print the policy that the first request requires (`-output-policy`).
    PrintPolicy,
}

/// Definition of a command, or of a group of commands.
struct Command {
    /// Full name, such as `kv put`.
    pub name: &'static str,
    /// Description of one line for lists of commands.
    pub synopsis: &'static str,
    /// Arguments in the usage line, such as `[options] PATH [K=V...]`.
    pub arguments: &'static str,
    /// Help text. Long lines are wrapped. Indent examples. `{program}` is the name of the program.
    pub about: &'static str,
    /// Whether the command calls the API. It then also has the flags for connections.
    pub calls_api: bool,
    /// Whether the command has the flag `-format` although it does not call the API.
    pub has_format_flag: bool,
    /// Whether the arguments are `key=value` pairs, which may begin with a dash.
    pub takes_pairs: bool,
    /// Whether the arguments are files. Flags may also follow them.
    pub takes_files: bool,
    /// Whether the arguments are the command line of another program. It must follow `--`.
    pub takes_command: bool,
    /// Whether flags after the first argument are meant for another program.
    pub passes_flags: bool,
    /// Exit code for invalid flags.
    pub usage_error_code: i32,
    /// The function that runs the command, in [`WithFlags`] or [`NoFlags`]. `None` for a group.
    pub run: Option<&'static dyn Action>,
}

impl Command {
    /// Default values for a command: it calls the API, and has no specific flags.
    pub const DEFAULT: Command = Command {
        name: "",
        synopsis: "",
        arguments: "[options]",
        about: "",
        calls_api: true,
        has_format_flag: false,
        takes_pairs: false,
        takes_files: false,
        takes_command: false,
        passes_flags: false,
        usage_error_code: 1,
        run: None,
    };

    /// Returns the flags of this command alone.
    fn own_flags(&self) -> Vec<Flag> {
        self.run.map(|action| action.flags()).unwrap_or_default()
    }

    /// Returns the flags that the command shares with other commands.
    fn shared_flags(&self) -> Vec<Flag> {
        match (self.calls_api, self.has_format_flag) {
            (true, _) => flags::describe(&mut HttpFlags::default()),
            (false, true) => flags::describe(&mut OutputFlags::default()),
            (false, false) => Vec::new(),
        }
    }

    fn all_flags(&self) -> Vec<Flag> {
        [self.own_flags(), self.shared_flags()].concat()
    }
}

/// The function of a command, whatever the type of its flags.
trait Action {
    /// Returns the flags that the function takes.
    fn flags(&self) -> Vec<Flag>;
    /// Parses the arguments in `invocation`, and calls the function.
    fn run(&self, command: &Command, invocation: &mut Invocation<'_, '_>) -> Outcome;
}

/// The function of a command with flags. `F` is a struct from [`flags!`].
struct WithFlags<F>(fn(&mut Invocation<'_, '_>, &F) -> Outcome);

impl<F: Flags + Default> Action for WithFlags<F> {
    fn flags(&self) -> Vec<Flag> {
        flags::describe(&mut F::default())
    }

    fn run(&self, command: &Command, invocation: &mut Invocation<'_, '_>) -> Outcome {
        let mut flags = F::default();
        parse(command, invocation, Some(&mut flags))?;
        self.0(invocation, &flags)
    }
}

/// The function of a command that has only shared flags.
struct NoFlags(fn(&mut Invocation<'_, '_>) -> Outcome);

impl Action for NoFlags {
    fn flags(&self) -> Vec<Flag> {
        Vec::new()
    }

    fn run(&self, command: &Command, invocation: &mut Invocation<'_, '_>) -> Outcome {
        parse(command, invocation, None)?;
        self.0(invocation)
    }
}

/// A command line after parsing, with everything that the function of the command needs.
struct Invocation<'a, 'u> {
    /// Input and output.
    pub ui: &'a mut Ui<'u>,
    /// Environment variables of the command.
    pub environment: &'a Environment,
    /// Name with which the program was started.
    pub program: Program,
    /// The shared flags. They have their default values if the command does not call the API.
    pub http: HttpFlags,
    /// Positional arguments.
    pub args: Vec<String>,
    /// Output format.
    pub format: Format,
    /// What to do with API requests.
    pub request_mode: RequestMode,
}

impl<'u> Invocation<'_, 'u> {
    /// Creates the client for the server of the command. It does not connect yet.
    ///
    /// # Errors
    /// If an address, a file or a variable is invalid.
    pub fn session(&self) -> Outcome<Session> {
        Ok(Session::open(self)?)
    }

    /// Returns the connection settings from the shared flags and the environment.
    fn settings(&self) -> ConnectionSettings<'_> {
        ConnectionSettings { flags: &self.http, environment: self.environment }
    }

    /// Checks the number of positional arguments.
    ///
    /// # Errors
    /// If there are more or fewer.
    pub fn expect_args(&self, expected: usize) -> Outcome {
        let got = self.args.len();
        let problem = match got.cmp(&expected) {
            std::cmp::Ordering::Equal => return Ok(()),
            std::cmp::Ordering::Less => "Not enough",
            std::cmp::Ordering::Greater => "Too many",
        };
        Err(Error::new(format!("{problem} arguments (expected {expected}, got {got})")))
    }

    /// Parses the `key=value` pairs after the first argument.
    fn pairs(&mut self) -> Outcome<Map<String, Value>> {
        let pairs = data::parse(self.args.get(1..).unwrap_or_default(), self.ui);
        pairs.map_err(|why| Error::new(format!("Failed to parse K=V data: {why}")))
    }

    /// Prints a success message, but only with table output.
    /// JSON and YAML output is empty without data. It never fails.
    pub fn success(&mut self, text: &str) -> Outcome {
        if self.format == Format::Table {
            self.ui.output(text);
        }
        Ok(())
    }

    /// Prints a response in the requested format.
    fn print(&mut self, secret: Envelope) -> Outcome {
        secret.print(self.ui, self.format)
    }

    /// Prints a response, or the text `success` if it is empty.
    fn print_or_success(&mut self, response: Option<Envelope>, success: &str) -> Outcome {
        match response {
            Some(secret) => self.print(secret),
            None => self.success(success),
        }
    }

    /// Returns the output stream and the format, for functions that print a result.
    pub fn printer(&mut self) -> (&mut Ui<'u>, Format) {
        (&mut *self.ui, self.format)
    }
}

/// A command line before its flags are parsed.
struct CommandLine {
    command: Option<&'static Command>,
    unknown: bool,
    arguments: Vec<String>,
    help: bool,
    version: bool,
    completion: bool,
    early_flags: bool,
}

/// Runs a command line, and returns its exit code. `args` begins with the name of the program.
fn run(args: &[String], environment: &Environment, ui: &mut Ui<'_>) -> i32 {
    let program = Program::from_arg0(args.first());
    let mut line = split(args.get(1..).unwrap_or_default());
    if program == Program::Kes && !line.version {
        line = split(&[&["kes".to_owned()], &args[1..]].concat());
    }
    if line.version {
        ui.output(&commands::version::line(program));
        return 0;
    }
    if line.completion {
        ui.output(&commands::completion::install_hint(program.command()));
        return 0;
    }
    let Some(command) = line.command else {
        let usage = help::top_level(program);
        if line.help && !line.unknown {
            ui.output(&usage);
            return 0;
        }
        ui.error_plain(&usage);
        if let Some(word) = line.arguments.first() {
            ui.error(&format!("\n{}", help::unknown_command(None, word)));
        }
        return 127;
    };
    let help = || help::command_help(program, command);
    if line.help {
        ui.output(&help());
        return 0;
    }
    if line.early_flags {
        let front = "Invalid flags before the subcommand. If these flags are for\n\
                     the subcommand, please put them after the subcommand.\n";
        ui.error_plain(&format!("{front}\n{}", help()));
        return 1;
    }
    let Some(action) = command.run else {
        ui.error_plain(&help());
        if let Some(word) = line.arguments.first() {
            ui.error(&format!("\n{}", help::unknown_command(Some(command), word)));
        }
        return 1;
    };
    let mut invocation = Invocation {
        ui,
        environment,
        program,
        http: HttpFlags::default(),
        args: line.arguments,
        format: Format::Table,
        request_mode: RequestMode::Send,
    };
    let outcome = action.run(command, &mut invocation);
    invocation.report(outcome)
}

fn split(args: &[String]) -> CommandLine {
    let mut line = CommandLine {
        command: None,
        unknown: false,
        arguments: Vec::new(),
        help: false,
        version: false,
        completion: false,
        early_flags: false,
    };
    let mut found_at = None;
    for (at, arg) in args.iter().enumerate() {
        match arg.as_str() {
            "--" => break,
            "-autocomplete-install" | "-autocomplete-uninstall" if found_at.is_none() => {
                line.completion = true;
            }
            "-h" | "-help" | "--help" => line.help = true,
            _ if found_at.is_some() => {}
            "-v" | "-version" | "--version" => line.version = true,
            _ if arg.starts_with('-') => line.early_flags = true,
            "" => {}
            _ => found_at = Some(at),
        }
    }
    let Some(at) = found_at else { return line };
    let words = &args[at..];
    // Prefer the longest name: "kv put" to "kv".
    let named = |command: &&Command| {
        let name: Vec<_> = command.name.split(' ').collect();
        words.len() >= name.len() && name.iter().zip(words).all(|(name, word)| name == word)
    };
    line.command = commands::all().filter(named).max_by_key(|command| command.name.len());
    line.unknown = line.command.is_none();
    line.arguments = words[line.command.map_or(0, |command| command.name.split(' ').count())..].to_vec();
    // If `--` is missing, a `-h` for the other program must not end this one with success.
    if line.command.is_some_and(|command| command.takes_command || command.passes_flags) {
        line.help &= line.arguments.iter().take_while(|arg| *arg != "--").all(|arg| arg.starts_with('-'));
    }
    line
}

/// Moves the flags from the arguments of `invocation` to `own` and to the fields of `invocation`.
fn parse(command: &Command, invocation: &mut Invocation<'_, '_>, own: Option<&mut dyn Flags>) -> Outcome {
    let invalid = |text: String| Error::new(text).with_code(command.usage_error_code);
    let arguments = std::mem::take(&mut invocation.args);
    let named = find_global_flag(&arguments, "format", true)
        .or_else(|| invocation.environment.non_empty("FORMAT").map(str::to_owned));
    let has_format = (command.calls_api || command.has_format_flag) && !command.takes_command;
    let format = if has_format { named.unwrap_or_default() } else { String::new() };
    let Some(format) = (if format.is_empty() { Some(Format::Table) } else { Format::parse(&format) }) else {
        let hint = flags::hint("", &format, &["table", "json", "yaml", "raw", "pretty"]);
        return Err(invalid(format!("Invalid output format: {}{hint}", format.to_ascii_lowercase())));
    };
    let mut table = Vec::new();
    if let Some(own) = own {
        own.add_to(&mut table);
    }
    if command.calls_api {
        invocation.http.add_to(&mut table);
    } else if command.has_format_flag {
        invocation.http.output.add_to(&mut table);
    }
    let parse = if command.takes_files { flags::parse_interspersed } else { flags::parse };
    invocation.args = parse(&mut table, &arguments).map_err(invalid)?;
    if command.takes_command {
        let follows_dashes = arguments.iter().nth_back(invocation.args.len()).is_some_and(|arg| arg == "--");
        if invocation.args.is_empty() || !follows_dashes {
            let usage = format!("{} {} {}", invocation.program.command(), command.name, command.arguments);
            return Err(invalid(format!("The options must be followed by -- and a command: {usage}")));
        }
    } else if !command.passes_flags {
        warn_about_ignored_flags(command, &invocation.args, invocation.ui);
    }
    if format == Format::Raw && !command.has_raw_format() {
        return Err(invalid("This command does not support the -format=raw option.".to_owned()));
    }
    invocation.format = format;
    invocation.request_mode = if find_global_flag(&arguments, "output-curl-string", false).is_some() {
        RequestMode::PrintCurl
    } else if find_global_flag(&arguments, "output-policy", false).is_some() {
        RequestMode::PrintPolicy
    } else {
        RequestMode::Send
    };
    Ok(())
}

impl Command {
    fn has_raw_format(&self) -> bool {
        self.name == "read"
    }
}

/// Returns the value of a flag that is allowed at any position, even after the arguments.
fn find_global_flag(arguments: &[String], name: &str, with_value: bool) -> Option<String> {
    let mut found = None;
    let mut arguments = arguments.iter().take_while(|argument| *argument != "--");
    while let Some(argument) = arguments.next() {
        let body = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-'));
        let Some(rest) = body.and_then(|body| body.strip_prefix(name)) else { continue };
        match (rest, rest.strip_prefix('=')) {
            ("", _) if with_value => found = arguments.next().cloned().or(found),
            ("", _) => found = Some(String::new()),
            (_, Some(value)) if with_value => found = Some(value.to_owned()),
            (_, Some(value)) if flags::parse_bool(value) == Ok(true) => found = Some(String::new()),
            _ => {}
        }
    }
    found
}

/// Warns about flags after the first argument, which are ignored.
/// Key-value pairs that begin with a dash and the flags of [`find_global_flag`] are allowed there.
fn warn_about_ignored_flags(command: &Command, args: &[String], ui: &mut Ui<'_>) {
    let global = |arg: &str| {
        let name = arg.trim_start_matches('-').split('=').next().unwrap_or_default();
        matches!(name, "format" | "output-curl-string" | "output-policy")
    };
    let late: Vec<_> = args
        .iter()
        .filter(|arg| arg.starts_with('-') && *arg != "-" && !global(arg))
        .filter(|arg| !(command.takes_pairs && arg.contains('=')))
        .map(String::as_str)
        .collect();
    if !late.is_empty() {
        ui.warn(&format!(
            "Command flags must be provided before positional arguments. The following arguments will not be \
             parsed as flags: [{}]",
            late.join(",")
        ));
    }
    if command.takes_pairs && args.iter().skip(1).any(|arg| arg.starts_with("-format=")) {
        ui.warn("WARNING! The argument -format=... after the path is also stored as data with the key \"-format\".");
    }
}

/// Help text of `-field`.
const FIELD: &str = "Print only this field, without a newline.";

flags! {
    /// Flags of a command that has only `-field`.
    struct FieldFlags {
        field: Option<String> => FIELD,
    }
}

#[cfg(test)]
mod tests;
