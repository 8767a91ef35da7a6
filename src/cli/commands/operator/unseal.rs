//! `operator unseal`.

use std::io::ErrorKind;

use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{super::status::SealAndLeaderStatus, cluster_unseal, retry_rejected_key, wipe};
use crate::cli::{Flag, Format, Invocation, Kind, Outcome, RequestError, Session, ui::wrap};

pub const FLAGS: &[Flag] = &[
    Flag::new("reset", Kind::Bool, "Discard the keys entered so far."),
    Flag::new("migrate", Kind::Bool, "Use the key to migrate to another seal."),
    Flag::new("cluster", Kind::Bool, "Also unseal the other members after enough keys have been entered."),
    Flag::new("yes", Kind::Bool, "With -cluster, do not ask before unsealing the other members."),
];

const NO_KEY: &str = "No key was entered.";

pub fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    if invocation.args.len() > 1 {
        invocation.expect_args(1)?;
    }
    let session = invocation.session()?;
    if invocation.flags.bool("reset") {
        let status = put(&session, json!({"reset": true}));
        let status =
            status.map_err(|error| invocation.report_api_error("Error resetting unseal process", &error))?;
        let status = with_leader(invocation, &session, status)?;
        return Ok(status.print(invocation));
    }
    if invocation.flags.bool("cluster") {
        return cluster_unseal::run(invocation, &session);
    }
    let name = if invocation.args.is_empty() { key_name_of(&seal_status(&session)) } else { "" };
    // The exit code is 0 even if the node is still sealed, because the key was accepted.
    let status = enter(invocation, &session, name)?;
    let is_first = status.is_sealed() && status.progress().0 == 1;
    let code = status.print(invocation);
    if is_first && invocation.format == Format::Table {
        let program = invocation.program.command();
        invocation.ui.error_plain(&format!(
            "\nThis unseals only one node. After all nodes have joined, `{program} operator unseal -cluster` unseals them together."
        ));
    }
    Ok(code)
}

/// Returns the seal status of the node, or null if the node does not answer.
fn seal_status(session: &Session) -> Value {
    let status = session.preflight("sys/seal-status").ok();
    status.and_then(|response| serde_json::from_slice(&response.body).ok()).unwrap_or_default()
}

/// Tells a key holder who leaves the prompt how many keys the node has. Returns the exit code.
fn leave(invocation: &mut Invocation<'_, '_>, session: &Session) -> i32 {
    let status = seal_status(session);
    let text = match (status["progress"].as_u64(), status["t"].as_u64()) {
        (Some(entered @ 1..), Some(threshold)) => {
            format!("{entered} of {threshold} keys entered. The next key holder runs this command.")
        }
        _ => NO_KEY.to_owned(),
    };
    invocation.ui.error_plain(&text);
    cluster_unseal::STILL_SEALED
}

/// Returns the prompt's name for a key of this node: `Unseal Key` or `Break-Glass Key`.
pub fn key_name_of(status: &Value) -> &'static str {
    if status["break_glass"] == true { "Break-Glass Key" } else { "Unseal Key" }
}

/// Reads one key share from the argument or the prompt, and sends it to the node (`sys/unseal`).
/// `name` is the name of the key at the prompt.
pub fn enter(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    name: &str,
) -> Result<SealAndLeaderStatus, i32> {
    let status = retry_rejected_key(invocation, "Error unsealing", |invocation| {
        let key = read_key_or_leave(invocation, name)?.ok_or_else(|| leave(invocation, session))?;
        let flags = &invocation.flags;
        let mut body = json!({"key": key.trim(), "reset": false, "migrate": flags.bool("migrate")});
        if flags.bool("cluster") {
            body["cluster"] = true.into();
        }
        Ok(put(session, body))
    })?;
    with_leader(invocation, session, status)
}

fn put(session: &Session, body: Value) -> Result<Value, RequestError> {
    let response = session.raw_json("PUT", "sys/unseal", Some(&body));
    wipe(body);
    response
}

fn with_leader(
    invocation: &mut Invocation<'_, '_>,
    session: &Session,
    status: Value,
) -> Result<SealAndLeaderStatus, i32> {
    SealAndLeaderStatus::with_leader(status, session)
        .map_err(|(doing, error)| invocation.report_api_error(doing, &error))
}

/// Reads a key share from the arguments or the prompt. `name` is its name at the prompt.
/// As in Vault, `-` does not mean stdin.
pub fn read_key(invocation: &mut Invocation<'_, '_>, name: &str) -> Result<Zeroizing<String>, i32> {
    read_key_or_leave(invocation, name)?.ok_or_else(|| invocation.fail(NO_KEY))
}

/// Like [`read_key`], but returns `None` after Ctrl-C, an empty line or the end of the input.
fn read_key_or_leave(
    invocation: &mut Invocation<'_, '_>,
    name: &str,
) -> Result<Option<Zeroizing<String>>, i32> {
    if let Some(key) = invocation.args.first_mut() {
        return Ok(Some(Zeroizing::new(std::mem::take(key))));
    }
    if invocation.flags.bool("non-interactive") {
        return Err(invocation.fail("Cannot ask for the unseal key with -non-interactive set"));
    }
    match invocation.ui.ask_hidden(&format!("{name} (will be hidden): "), true) {
        Ok(key) => Ok(Some(key).filter(|key| !key.trim().is_empty())),
        Err(error) if error.kind() == ErrorKind::Interrupted => Ok(None),
        Err(error) => {
            let text = "An error occurred attempting to ask for the unseal key. The raw error message is shown below, but \
                        usually this is because you attempted to pipe a value into the unseal command or you are \
                        executing outside of a terminal (tty). You should run the unseal command from a terminal for \
                        maximum security. If this is not an option, the unseal key can be provided as the first argument \
                        to the unseal command. The raw error was:";
            Err(invocation.fail(&format!("{}\n\n{error}", wrap(text, 0))))
        }
    }
}
