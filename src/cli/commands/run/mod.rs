//! `run`: starts a program with the fields of secrets as environment variables.
//!
//! The program replaces this process (`exec`). So it gets signals directly, its exit status is that
//! of the command, and no process with the credentials remains. Only if a secret has a lease, this
//! process stays: the program is its [`child`], and it renews and revokes the [`leases`].

mod child;
mod leases;
mod login;
mod variables;

use std::{
    io::{self, ErrorKind},
    os::unix::process::CommandExt as _,
    process,
    sync::atomic::{AtomicBool, Ordering},
};

use serde_json::{Map, Value};
use tokio::signal::unix::{SignalKind, signal};

use self::{child::Child, leases::Lease, login::LoginFlags, variables::Variables};
use super::{
    kv::SecretLocation,
    logical::{no_value, secret_path},
};
use crate::cli::{
    Command, Error, Invocation, Outcome, RequestError, RequestMode, Session, Ui, WithFlags, exit, flags,
};

/// Definition of the `run` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "run",
    synopsis: "Starts a program with secrets as environment variables",
    arguments: "[options] -secret=PATH -- COMMAND [ARGUMENT...]",
    about: "Reads secrets, and starts COMMAND with one environment variable for each field. The variable \
            has the name of the field. If a secret cannot be read, COMMAND does not start. COMMAND does not \
            get VAULT_TOKEN or the variables of the login.\n\n    $ {program} run -secret=secret/app -- \
            ./server\n\nWith -method, the command logs in first, and revokes that token before COMMAND \
            starts:\n\n    $ {program} run -method=kubernetes -role=app -secret=secret/app -- ./server\n\n\
            If a secret has a lease, such as database/creds/app, the lease and the token are renewed while \
            COMMAND runs. The lease and the token of a login are revoked afterwards. COMMAND is stopped when \
            they cannot be renewed any more.",
    takes_command: true,
    run: Some(&WithFlags(run)),
    ..Command::DEFAULT
}];

/// Whether signals go to a child, so that [`exit_on_signal`] no longer applies.
static FORWARDS_SIGNALS: AtomicBool = AtomicBool::new(false);

flags! {
    struct RunFlags {
        secret: Vec<String> => "Path of a secret, as for \"kv get\"; can be given more than once.",
        rename: Vec<String> =>
            "Another name for the variable of a field, as FIELD=NAME or PATH:FIELD=NAME; can be given \
             more than once.",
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
    let variables = Variables::new(&flags.rename)?;
    if process::id() == 1 {
        exit_on_signal().map_err(|error| format!("Cannot install the signal handlers: {error}"))?;
    }
    let words = invocation.args.to_vec();
    let (program, arguments) = words.split_first().expect("the parser requires a command");
    let mut command = process::Command::new(program);
    command.args(arguments);
    let unstarted = login::with_session(invocation, &flags.login, names.len(), |session, ui| {
        let mut leases = Vec::new();
        let variables = read_all(session, ui, &names, variables, &mut leases);
        let outcome = match variables.map(|all| all.apply_to(&mut command)) {
            Ok(()) if leases.is_empty() => return Ok(Some(command)),
            Ok(()) => session.block_on(supervise(session, ui, command, &mut leases)),
            Err(error) => Err(error),
        };
        for warning in session.block_on(leases::revoke_all(session, &leases)) {
            ui.warn(&warning);
        }
        outcome.map(|()| None)
    })?;
    unstarted.map_or(Ok(()), |mut command| Err(start_error(program, &command.exec())))
}

/// Runs the program as a child, for as long as the leases and the token can be renewed.
async fn supervise(
    session: &Session,
    ui: &mut Ui<'_>,
    command: process::Command,
    leases: &mut Vec<Lease>,
) -> Outcome {
    leases.extend(Lease::of_token(session).await?);
    let program = command.get_program().to_string_lossy().into_owned();
    FORWARDS_SIGNALS.store(true, Ordering::Relaxed);
    let mut child = Child::start(command).map_err(|error| start_error(&program, &error))?;
    let reason = tokio::select! {
        code = child.wait() => return exit(code),
        reason = leases::keep_all(session, leases) => reason,
    };
    ui.error(&format!("Stopping {program:?}, because {reason}. Start the command again to get new secrets."));
    child.stop().await;
    exit(2)
}

/// Reads the secrets. Their leases are added to `leases`, also after an error.
fn read_all(
    session: &Session,
    ui: &mut Ui<'_>,
    names: &[String],
    mut variables: Variables,
    leases: &mut Vec<Lease>,
) -> Outcome<Variables> {
    for name in names {
        let fields = read(session, name, leases)?;
        if name.contains("/static-creds/") && fields.contains_key("ttl") {
            ui.warn(&format!(
                "WARNING! The password of {name} works only until its next rotation. Restart the program then."
            ));
        }
        variables.add(name, fields)?;
    }
    variables.check_renames()?;
    Ok(variables)
}

/// Returns the fields of the latest version of a secret. There is at least one.
fn read(session: &Session, name: &str, leases: &mut Vec<Lease>) -> Outcome<Map<String, Value>> {
    let failed = |error: RequestError| {
        let lacks_token = error.status() == Some(403) && session.token().is_none();
        let advice = "There is no token. Set VAULT_TOKEN, or log in with -method.";
        Error::api(&format!("Error reading {name}"), &error)
            .with_advice(lacks_token.then(|| advice.to_owned()))
    };
    let unusable = |why: &str| Err(Error::new(format!("Cannot use {name}: {why}")).with_code(2));
    let location = SecretLocation::find(session, name.to_owned(), None).map_err(failed)?;
    let (path, requested) = (location.path("data"), tokio::time::Instant::now());
    let secret = session.read(&path, &[]).map_err(failed)?.ok_or_else(|| no_value(&path))?;
    leases.extend(Lease::of_secret(name, &secret, requested));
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

/// Makes SIGINT and SIGTERM end this process, until the program starts.
///
/// The first process of a container gets only signals that it handles. Without this, a container
/// that is stopped while it waits for the vault would still start the program.
fn exit_on_signal() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    for kind in [SignalKind::interrupt(), SignalKind::terminate()] {
        let mut signals = runtime.block_on(async { signal(kind) })?;
        runtime.spawn(async move {
            signals.recv().await;
            if !FORWARDS_SIGNALS.load(Ordering::Relaxed) {
                process::exit(128 + kind.as_raw_value());
            }
        });
    }
    std::thread::Builder::new().spawn(move || runtime.block_on(std::future::pending::<()>())).map(drop)
}
