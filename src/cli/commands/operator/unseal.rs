//! `operator unseal`.

use std::io::ErrorKind;

use keystead_client::documents::{SealStatus, parse};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::{super::status::SealAndLeaderStatus, cluster_unseal, retry_rejected_key, wipe};
use crate::cli::{Context, Error, Format, Invocation, Outcome, RequestError, Session, exit, flags, ui::wrap};
use crate::{core::sys::status::UnsealFields, secret::SecretString};

const NO_KEY: &str = "No key was entered.";

flags! {
    /// Flags of `operator unseal`.
    pub struct UnsealFlags {
        reset: bool => "Discard the keys entered so far.",
        migrate: bool => "Use the key to migrate to another seal.",
        cluster: bool => "Also unseal the other members after enough keys have been entered.",
        yes: bool => "With -cluster, do not ask before unsealing the other members.",
    }
}

pub fn run(invocation: &mut Invocation<'_, '_>, flags: &UnsealFlags) -> Outcome {
    if invocation.args.len() > 1 {
        invocation.expect_args(1)?;
    }
    let session = invocation.session()?;
    if flags.reset {
        let status = put(&session, &UnsealFields { reset: true, ..UnsealFields::default() })
            .context("Error resetting unseal process")?;
        let status = with_leader(&session, status)?;
        return status.print(invocation);
    }
    if flags.cluster {
        return cluster_unseal::run(invocation, flags, &session);
    }
    let name = if invocation.args.is_empty() { key_name_of(&seal_status(&session)) } else { "" };
    // The exit code is 0 even if the node is still sealed, because the key was accepted.
    let status = enter(invocation, flags, &session, name)?;
    let is_first = status.seal.sealed && status.seal.progress == 1;
    let printed = status.print(invocation);
    let code = invocation.report(printed);
    if is_first && invocation.format == Format::Table {
        let program = invocation.program.command();
        invocation.ui.error_plain(&format!(
            "\nThis unseals only one node. After all nodes have joined, `{program} operator unseal -cluster` unseals them together."
        ));
    }
    exit(code)
}

/// Returns the seal status of the node, or an empty one if the node does not answer.
fn seal_status(session: &Session) -> SealStatus {
    let status = session.preflight("sys/seal-status").ok();
    status.and_then(|response| parse(&serde_json::from_slice(&response.body).ok()?).ok()).unwrap_or_default()
}

/// Tells a key holder who leaves the prompt how many keys the node has.
fn leave(invocation: &mut Invocation<'_, '_>, session: &Session) -> Error {
    let status = seal_status(session);
    let text = match (status.progress, status.threshold) {
        (entered @ 1.., threshold) => {
            format!("{entered} of {threshold} keys entered. The next key holder runs this command.")
        }
        _ => NO_KEY.to_owned(),
    };
    invocation.ui.error_plain(&text);
    Error::silent(cluster_unseal::STILL_SEALED)
}

/// Returns the prompt's name for a key of this node: `Unseal Key` or `Break-Glass Key`.
pub fn key_name_of(status: &SealStatus) -> &'static str {
    if status.break_glass { "Break-Glass Key" } else { "Unseal Key" }
}

/// Reads one key share from the argument or the prompt, and sends it to the node (`sys/unseal`).
/// `name` is the name of the key at the prompt.
pub fn enter(
    invocation: &mut Invocation<'_, '_>,
    flags: &UnsealFlags,
    session: &Session,
    name: &str,
) -> Outcome<SealAndLeaderStatus> {
    let status = retry_rejected_key(invocation, "Error unsealing", |invocation| {
        let key = read_key_or_leave(invocation, name)?.ok_or_else(|| leave(invocation, session))?;
        let (key, migrate, cluster) =
            (SecretString::new(key.trim().to_owned()), flags.migrate, flags.cluster);
        Ok(put(session, &UnsealFields { key, migrate, cluster, ..UnsealFields::default() }))
    })?;
    with_leader(session, status)
}

fn put(session: &Session, fields: &UnsealFields) -> Result<Value, RequestError> {
    let body = json!(fields);
    let response = session.raw_json("PUT", "sys/unseal", Some(&body));
    wipe(body);
    response
}

fn with_leader(session: &Session, status: Value) -> Outcome<SealAndLeaderStatus> {
    SealAndLeaderStatus::with_leader(status, session).map_err(|(doing, error)| Error::api(doing, &error))
}

/// Reads a key share from the arguments or the prompt. `name` is its name at the prompt.
/// As in Vault, `-` does not mean stdin.
pub fn read_key(invocation: &mut Invocation<'_, '_>, name: &str) -> Outcome<Zeroizing<String>> {
    read_key_or_leave(invocation, name)?.ok_or_else(|| Error::new(NO_KEY))
}

/// Like [`read_key`], but returns `None` after Ctrl-C, an empty line or the end of the input.
fn read_key_or_leave(invocation: &mut Invocation<'_, '_>, name: &str) -> Outcome<Option<Zeroizing<String>>> {
    if let Some(key) = invocation.args.first_mut() {
        return Ok(Some(Zeroizing::new(std::mem::take(key))));
    }
    if invocation.http.non_interactive {
        return Err(Error::new("Cannot ask for the unseal key with -non-interactive set"));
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
            Err(Error::new(format!("{}\n\n{error}", wrap(text, 0))))
        }
    }
}
