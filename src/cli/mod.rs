//! The command line, with the commands, flags, output and exit codes of Vault.
//!
//! - [`commands::all`] is the table of commands. To add one, see [`commands`].
//! - [`run`] finds the command, parses its flags ([`flags`]) and calls its function with an
//!   [`Invocation`].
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
mod flags;
mod help;
mod output;
mod prompt;
mod request_error;
mod request_preview;
mod secret;
mod session;
mod settings;
mod token_helper;
mod ui;

use std::ffi::OsString;

use keystead_client::environment;

use self::{
    environment::Environment,
    flags::{Flag, Kind, ParsedFlags},
    output::{Document, Format},
    request_error::RequestError,
    secret::Secret,
    session::Session,
    ui::Ui,
};
use crate::{
    client::{Cause, ClientError},
    seal,
};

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
    if let Err(error) = crate::secret::disable_core_dumps() {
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

/// The exit code of a command. `Err` means that the command stopped early, after printing an error.
type Outcome = Result<i32, i32>;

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
    /// Flags of this command.
    pub flags: &'static [Flag],
    /// Whether the command calls the API. It then also has the flags for connections.
    pub calls_api: bool,
    /// Whether the command has the flag `-format` although it does not call the API.
    pub has_format_flag: bool,
    /// Whether the arguments are `key=value` pairs, which may begin with a dash.
    pub takes_pairs: bool,
    /// Whether the arguments are files. Flags may also follow them.
    pub takes_files: bool,
    /// Exit code for invalid flags.
    pub usage_error_code: i32,
    /// The function that runs the command. `None` for a group.
    pub run: Option<fn(&mut Invocation<'_, '_>) -> Outcome>,
}

impl Command {
    /// Default values for a command: it calls the API, and has no specific flags.
    pub const DEFAULT: Command = Command {
        name: "",
        synopsis: "",
        arguments: "[options]",
        about: "",
        flags: &[],
        calls_api: true,
        has_format_flag: false,
        takes_pairs: false,
        takes_files: false,
        usage_error_code: 1,
        run: None,
    };

    fn all_flags(&self) -> Vec<Flag> {
        self.flags.iter().chain(self.shared_flags()).copied().collect()
    }

    /// Returns the flags that the command shares with other commands.
    fn shared_flags(&self) -> &'static [Flag] {
        match (self.calls_api, self.has_format_flag) {
            (true, _) => settings::HTTP_FLAGS,
            (false, true) => settings::FORMAT_FLAGS,
            (false, false) => &[],
        }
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
    /// Flags of the command line.
    pub flags: ParsedFlags,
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
    /// The exit code of the command, after printing the error.
    pub fn session(&mut self) -> Result<Session, i32> {
        Session::open(self).map_err(|why| self.fail(&why))
    }

    /// Checks the number of positional arguments.
    ///
    /// # Errors
    /// The exit code of the command, after printing the error.
    pub fn expect_args(&mut self, expected: usize) -> Result<(), i32> {
        let got = self.args.len();
        let problem = match got.cmp(&expected) {
            std::cmp::Ordering::Equal => return Ok(()),
            std::cmp::Ordering::Less => "Not enough",
            std::cmp::Ordering::Greater => "Too many",
        };
        Err(self.fail(&format!("{problem} arguments (expected {expected}, got {got})")))
    }

    /// Prints an error message to stderr, and returns exit code 1.
    pub fn fail(&mut self, text: &str) -> i32 {
        self.ui.error(text);
        1
    }

    /// Prints an API error after `context`, the failed operation. Returns the exit code, mostly 2.
    ///
    /// If the request was not sent because of `-output-curl-string` or `-output-policy`, prints the
    /// preview and returns 0.
    pub fn report_api_error(&mut self, context: &str, error: &RequestError) -> i32 {
        match error {
            RequestError::NotSent(text) => {
                self.ui.output(text);
                0
            }
            _ => {
                let context = if context.is_empty() { String::new() } else { format!("{context}: ") };
                self.ui.error(&format!("{context}{error}"));
                if let RequestError::Client(error) = error
                    && let Some(hint) = self.connection_hint(error)
                {
                    self.ui.error(&format!("\n{hint}"));
                }
                2
            }
        }
    }

    /// Returns the remedy for a server that does not respond or whose certificate is not accepted.
    fn connection_hint(&self, error: &ClientError) -> Option<String> {
        let program = self.program.command();
        let has_address = settings::ConnectionSettings { flags: &self.flags, environment: self.environment }
            .address()
            .is_some();
        Some(match error.known_cause()? {
            Cause::UnknownIssuer => {
                "Set -ca-cert or VAULT_CACERT to the file with the CA certificate of the server.".to_owned()
            }
            Cause::WrongName => "Use an address that the certificate names, or set -tls-server-name or \
                                 VAULT_TLS_SERVER_NAME to one of its names."
                .to_owned(),
            Cause::NotValidNow => format!(
                "Replace the certificate of the server, or correct the clock of this machine. Until then, \
                 `{program} status -tls-skip-verify` shows the state of the server."
            ),
            Cause::NoTls => "The server speaks HTTP: use an address that begins with http://.".to_owned(),
            Cause::NoHttps => {
                "This is not the port for clients. Use that of the API, normally 8200.".to_owned()
            }
            Cause::Refused if !has_address => "Is a server running? VAULT_ADDR is not set.".to_owned(),
            Cause::Refused => return None,
        })
    }

    /// Prints a success message, but only with table output.
    /// JSON and YAML output is empty without data. Returns exit code 0.
    pub fn success(&mut self, text: &str) -> i32 {
        if self.format == Format::Table {
            self.ui.output(text);
        }
        0
    }

    /// Prints a response in the requested format, and returns the exit code.
    fn print(&mut self, secret: Secret) -> i32 {
        secret.print(self.ui, self.format)
    }

    /// Prints a response, or the text `success` if it is empty. Returns the exit code.
    fn print_or_success(&mut self, response: Option<Secret>, success: &str) -> i32 {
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
    let Some(function) = command.run else {
        ui.error_plain(&help());
        if let Some(word) = line.arguments.first() {
            ui.error(&format!("\n{}", help::unknown_command(Some(command), word)));
        }
        return 1;
    };
    match invocation(command, program, line.arguments, environment, ui) {
        Ok(mut invocation) => function(&mut invocation).unwrap_or_else(|code| code),
        Err(()) => command.usage_error_code,
    }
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
    line
}

/// Parses the flags of a command. Prints an error if they are invalid.
fn invocation<'a, 'u>(
    command: &'static Command,
    program: Program,
    arguments: Vec<String>,
    environment: &'a Environment,
    ui: &'a mut Ui<'u>,
) -> Result<Invocation<'a, 'u>, ()> {
    let named = find_global_flag(&arguments, "format", true)
        .or_else(|| environment.non_empty("FORMAT").map(str::to_owned));
    let has_format = command.calls_api || command.has_format_flag;
    let format = if has_format { named.unwrap_or_default() } else { String::new() };
    let Some(format) = (if format.is_empty() { Some(Format::Table) } else { Format::parse(&format) }) else {
        let hint = flags::hint("", &format, &["table", "json", "yaml", "raw", "pretty"]);
        ui.error(&format!("Invalid output format: {}{hint}", format.to_ascii_lowercase()));
        return Err(());
    };
    let parse = if command.takes_files { ParsedFlags::parse_interspersed } else { ParsedFlags::parse };
    let mut flags = parse(&command.all_flags(), &arguments).map_err(|why| ui.error(&why))?;
    let args = std::mem::take(&mut flags.rest);
    warn_about_ignored_flags(command, &args, ui);
    if format == Format::Raw && !command.has_raw_format() {
        ui.error("This command does not support the -format=raw option.");
        return Err(());
    }
    let request_mode = if find_global_flag(&arguments, "output-curl-string", false).is_some() {
        RequestMode::PrintCurl
    } else if find_global_flag(&arguments, "output-policy", false).is_some() {
        RequestMode::PrintPolicy
    } else {
        RequestMode::Send
    };
    Ok(Invocation { ui, environment, program, flags, args, format, request_mode })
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

/// The flag `-field`, which prints only one field.
const FIELD: Flag = Flag::new("field", Kind::Text, "Print only this field, without a newline.");

#[cfg(test)]
mod tests;
