//! `run`: starts a program with the fields of secrets as environment variables.
//!
//! The program replaces this process (`exec`). So it gets signals directly, its exit status is that
//! of the command, and no process with the credentials remains.

mod login;
mod variables;

use std::{
    io::{self, ErrorKind},
    os::unix::process::CommandExt as _,
    process,
};

use serde_json::{Map, Value};
use tokio::signal::unix::{SignalKind, signal};

use self::{login::LoginFlags, variables::Variables};
use super::{
    kv::SecretLocation,
    logical::{no_value, secret_path},
};
use crate::cli::{Command, Error, Invocation, Outcome, RequestError, RequestMode, Session, WithFlags, flags};

/// Definition of the `run` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "run",
    synopsis: "Starts a program with secrets as environment variables",
    arguments: "[options] -secret=PATH -- COMMAND [ARGUMENT...]",
    about: "Reads secrets, and starts COMMAND with one environment variable for each field. The variable \
            has the name of the field. If a secret cannot be read, COMMAND does not start. COMMAND does not \
            get VAULT_TOKEN or the variables of the login.\n\n    $ {program} run -secret=secret/app -- \
            ./server\n\nWith -method, the command logs in first, and revokes that token before COMMAND \
            starts:\n\n    $ {program} run -method=kubernetes -role=app -secret=secret/app -- ./server",
    takes_command: true,
    run: Some(&WithFlags(run)),
    ..Command::DEFAULT
}];

flags! {
    struct RunFlags {
        secret: Vec<String> => "Path of a secret, as for \"kv get\"; can be given more than once.",
        login: LoginFlags,
    }
}

fn run(invocation: &mut Invocation<'_, '_>, flags: &RunFlags) -> Outcome {
    let names: Vec<_> = flags.secret.iter().map(|name| secret_path(name)).collect();
    if names.is_empty() || names.iter().any(String::is_empty) {
        return Err(Error::new("-secret needs the path of a secret, such as -secret=secret/app"));
    }
    if invocation.request_mode != RequestMode::Send || invocation.http.wrap_ttl.is_some() {
        return Err(Error::new(
            "This command does not support -output-curl-string, -output-policy and -wrap-ttl. Use them with \"kv get\".",
        ));
    }
    if process::id() == 1 {
        exit_on_signal().map_err(|error| format!("Cannot install the signal handlers: {error}"))?;
    }
    let variables = login::with_session(invocation, &flags.login, names.len(), |session| {
        let mut variables = Variables::default();
        for name in &names {
            variables.add(name, read(session, name)?)?;
        }
        Ok(variables)
    })?;
    let (program, arguments) = invocation.args.split_first().expect("the parser requires a command");
    let mut command = process::Command::new(program);
    variables.apply_to(&mut command);
    Err(start_error(program, &command.args(arguments).exec()))
}

/// Returns the fields of the latest version of a secret. There is at least one.
fn read(session: &Session, name: &str) -> Outcome<Map<String, Value>> {
    let failed = |error: RequestError| {
        let lacks_token = error.status() == Some(403) && session.token().is_none();
        let advice = "There is no token. Set VAULT_TOKEN, or log in with -method.";
        Error::api(&format!("Error reading {name}"), &error)
            .with_advice(lacks_token.then(|| advice.to_owned()))
    };
    let unusable = |why: &str| Err(Error::new(format!("Cannot use {name}: {why}")).with_code(2));
    let location = SecretLocation::find(session, name.to_owned(), None).map_err(failed)?;
    let path = location.path("data");
    let secret = session.read(&path, &[]).map_err(failed)?.ok_or_else(|| no_value(&path))?;
    if secret.field("lease_id").is_some_and(|id| id != "") {
        return unusable("it has a lease, and would expire while the program runs. Read it in the program.");
    }
    let mut fields = secret.data.ok_or_else(|| no_value(&path))?;
    if location.versioned {
        let Some(Value::Object(data)) = fields.remove("data") else {
            return unusable(
                match fields.get("metadata").is_some_and(|version| version["destroyed"] == true) {
                    true => {
                        "its latest version is destroyed. Write a new one with \"kv put\" or \"kv rollback\"."
                    }
                    false => "its latest version is deleted. Restore it with \"kv undelete\".",
                },
            );
        };
        fields = data;
    }
    if fields.is_empty() {
        return unusable("it has no fields. Write them with \"kv put\".");
    }
    Ok(fields)
}

/// Returns the error for a program that did not start, with the exit code of a shell.
fn start_error(program: &str, error: &io::Error) -> Error {
    let (code, remedy) = match error.kind() {
        ErrorKind::NotFound => (127, "Check its name and PATH, and the first line of a script."),
        ErrorKind::ArgumentListTooLong => (126, "Pass fewer or smaller secrets."),
        _ => (126, "Check that it is an executable file."),
    };
    Error::new(format!("Cannot start {program:?}: {error}. {remedy}")).with_code(code)
}

/// Makes SIGINT and SIGTERM end this process, until `exec` removes the handlers.
///
/// The first process of a container gets only signals that it handles. Without this, a container
/// that is stopped while it waits for the vault would still start the program.
fn exit_on_signal() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        let mut signals = runtime.block_on(async { signal(kind) })?;
        runtime.spawn(async move {
            signals.recv().await;
            process::exit(128 + kind.as_raw_value());
        });
    }
    std::thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>())).map(drop)
}
